//! Tells a bad sector from a temporary I/O error, such as during the failover of a storage path, which may hit all members at once.

use std::time::{Duration, Instant};

/// How long blocks must stay unreadable before a member that can still serve restarts for them.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(60);

/// What consecutive scrubs have found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum UnreadableBlocks {
    #[default]
    None,
    Since(Instant),
    Confirmed,
}

impl UnreadableBlocks {
    pub(crate) fn scrubbed(&mut self, has_any: bool, now: Instant) {
        *self = match *self {
            _ if !has_any => Self::None,
            Self::None => Self::Since(now),
            state if state.needs_scrub(now) => Self::Confirmed,
            state => state,
        };
    }

    pub(crate) fn needs_scrub(self, now: Instant) -> bool {
        matches!(self, Self::Since(since) if now >= since + CONFIRMATION_DELAY)
    }

    pub(crate) fn may_be_temporary(self) -> bool {
        matches!(self, Self::Since(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_scrub_confirms_unreadable_blocks() {
        let (mut blocks, start) = (UnreadableBlocks::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (seconds, has_any, expected) in [
            (0, true, UnreadableBlocks::Since(at(0))),
            (60, false, UnreadableBlocks::None),
            (70, true, UnreadableBlocks::Since(at(70))),
            (129, true, UnreadableBlocks::Since(at(70))),
            (130, true, UnreadableBlocks::Confirmed),
            (131, true, UnreadableBlocks::Confirmed),
        ] {
            blocks.scrubbed(has_any, at(seconds));
            assert_eq!(blocks, expected, "after {seconds} s");
        }
    }
}
