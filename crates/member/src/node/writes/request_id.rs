//! IDs for requests and leases, unique across members and restarts.

use std::sync::atomic::{AtomicU64, Ordering};

use etcd_base::types::MemberId;

/// Number of bits below the member ID: 40 for the start time in milliseconds, and 8 more for the
/// counter.
const SUFFIX_BITS: u32 = 48;

/// Generates IDs from the member's low 16 bits, the start time and a counter. This is etcd's
/// layout, so IDs from both implementations never collide in a cluster.
#[derive(Debug)]
pub(crate) struct RequestIds {
    prefix: u64,
    suffix: AtomicU64,
}

/// Whether a request has an ID of this member, or of one with the same prefix.
pub(crate) fn is_from(member: MemberId, id: u64) -> bool {
    (id ^ member.0 << SUFFIX_BITS) >> SUFFIX_BITS == 0
}

impl RequestIds {
    /// Generates IDs for a process started at this Unix time in milliseconds.
    pub(crate) fn new(member: MemberId, started_unix_milliseconds: u64) -> Self {
        let suffix = (started_unix_milliseconds & ((1 << 40) - 1)) << 8;
        Self {
            prefix: member.0 << SUFFIX_BITS,
            suffix: AtomicU64::new(suffix),
        }
    }

    pub(crate) fn next(&self) -> u64 {
        let suffix = self.suffix.fetch_add(1, Ordering::Relaxed) + 1;
        self.prefix | (suffix & ((1 << SUFFIX_BITS) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_consist_of_member_time_and_counter() {
        let ids = RequestIds::new(MemberId(0xabcd_1234), 0x01_0203_0405);
        assert_eq!(ids.next(), 0x1234_0102_0304_0501);
        assert_eq!(ids.next(), 0x1234_0102_0304_0502);
    }
}
