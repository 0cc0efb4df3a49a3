//! Decides when to copy the database to a smaller file, and how much free disk space that requires.
//!
//! All members compact at the same time, so a copy that fills the disk would stop all of them.

use std::time::{Duration, Instant};

use etcd_storage::store::{Size, StoreError};

/// The pause after a copy, as a multiple of its duration.
const PAUSES: u32 = 9;
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// A copy is expected to need this much more than estimated.
const MARGIN: f64 = 1.25;
/// A fresh file takes at most this multiple of its content.
const OVERHEAD_MAX: f64 = 4.0;
/// Keeps the fixed size of a small file out of the overhead.
const FIXED_BYTES: u64 = 8 << 20;

/// The overhead is first estimated from a copy of this much.
const SAMPLE_BYTES: u64 = 64 << 20;

pub(super) struct ShrinkPolicy {
    /// Disk space that a copy leaves for the log and for checkpoints.
    reserve_bytes: u64,
    wal_segment_bytes: u64,
    gain_bytes_min: u64,
    /// Size of a fresh file per byte of content, as of the last copy. It depends on how records fit
    /// into pages.
    overhead: f64,
    /// The overhead of the beginning of the first copy since startup. It only decides whether a
    /// copy is worthwhile.
    sampled_overhead: Option<f64>,
    not_before: Instant,
}

impl ShrinkPolicy {
    /// The log allocates a whole segment at once.
    pub(super) fn new(wal_segment_bytes: u64, gain_bytes_min: u64, now: Instant) -> Self {
        Self {
            reserve_bytes: 2 * wal_segment_bytes,
            wal_segment_bytes,
            gain_bytes_min,
            overhead: 1.0,
            sampled_overhead: None,
            not_before: now,
        }
    }

    /// On a nearly full disk with this much free space, the log needs little, and a copy is the
    /// only way to get more.
    pub(super) fn limit_reserve(&mut self, free_bytes: Option<u64>) {
        let limit = free_bytes.map_or(u64::MAX, |free_bytes| free_bytes / 2);
        self.reserve_bytes = limit.min(2 * self.wal_segment_bytes);
    }

    fn copy_bytes(&self, size: Size) -> f64 {
        size.in_use_bytes as f64 * self.overhead
    }

    /// Whether a copy would free more than half of the file, and much.
    pub(super) fn is_due(&self, size: Size, now: Instant) -> bool {
        now >= self.not_before && self.is_worthwhile(size)
    }

    fn is_worthwhile(&self, size: Size) -> bool {
        let overhead = self.overhead.max(self.sampled_overhead.unwrap_or(1.0));
        size.allocated_bytes
            > 2 * (size.in_use_bytes as f64 * overhead) as u64 + self.gain_bytes_min
    }

    /// Whether the first copy since startup, which has the size `sample` so far, turns out not to
    /// be worthwhile.
    pub(super) fn is_futile(&mut self, size: Size, sample: Size) -> bool {
        if self.sampled_overhead.is_some() || sample.in_use_bytes < SAMPLE_BYTES {
            return false;
        }
        let overhead = sample.allocated_bytes as f64 / (sample.in_use_bytes + FIXED_BYTES) as f64;
        self.sampled_overhead = Some(overhead.min(OVERHEAD_MAX));
        !self.is_worthwhile(size)
    }

    /// The free space that a copy requires.
    pub(super) fn required_bytes(&self, size: Size) -> u64 {
        (self.copy_bytes(size) * MARGIN) as u64 + self.reserve_bytes
    }

    /// Rejects a copy without room for it and the reserve. `free_bytes`: `None` if unknown.
    pub(super) fn require_space(
        &self,
        size: Size,
        free_bytes: Option<u64>,
    ) -> Result<(), StoreError> {
        self.require((self.copy_bytes(size) * MARGIN) as u64, free_bytes)
    }

    /// Aborts a copy that has reached the reserve. The next one is expected to be larger.
    pub(super) fn admit_step(&mut self, free_bytes: Option<u64>) -> Result<(), StoreError> {
        let admitted = self.require(0, free_bytes);
        if admitted.is_err() {
            self.overhead = OVERHEAD_MAX.min(self.overhead * MARGIN);
        }
        admitted
    }

    fn require(&self, copy_bytes: u64, free_bytes: Option<u64>) -> Result<(), StoreError> {
        let needed_bytes = copy_bytes + self.reserve_bytes;
        match free_bytes.filter(|free_bytes| *free_bytes < needed_bytes) {
            Some(free_bytes) => Err(StoreError::NoRoomForCopy {
                needed_bytes,
                free_bytes,
            }),
            None => Ok(()),
        }
    }

    /// `size` is that of the new file.
    pub(super) fn copied(&mut self, size: Size, took: Duration, now: Instant) {
        let overhead = size.allocated_bytes as f64 / (size.in_use_bytes + FIXED_BYTES) as f64;
        self.overhead = overhead.clamp(1.0, OVERHEAD_MAX);
        self.sampled_overhead = Some(self.overhead);
        self.not_before = now + PAUSES * took;
    }

    pub(super) fn failed(&mut self, now: Instant) {
        self.not_before = now + RETRY_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const MIB: u64 = 1 << 20;
    const GAIN_BYTES_MIN: u64 = 64 << 20;
    const SEGMENT_BYTES: u64 = 64 * MIB;

    #[test]
    fn a_file_of_half_empty_pages_is_sampled_and_not_copied() {
        let now = Instant::now();
        let mut policy = ShrinkPolicy::new(SEGMENT_BYTES, GAIN_BYTES_MIN, now);
        let size = Size {
            allocated_bytes: 2_200 * MIB,
            in_use_bytes: 1_000 * MIB,
        };
        let sample = |in_use_bytes| Size {
            allocated_bytes: 2 * in_use_bytes,
            in_use_bytes,
        };
        let required_bytes = policy.required_bytes(size);
        assert!(policy.is_due(size, now) && !policy.is_futile(size, sample(MIB)));
        assert!(policy.is_futile(size, sample(SAMPLE_BYTES)));
        assert!(!policy.is_due(size, now));
        assert_eq!(policy.required_bytes(size), required_bytes);
    }

    /// A member on a volume of any size, whose fresh file has any overhead, while the log allocates
    /// segments.
    #[test]
    fn a_copy_never_takes_the_space_of_the_log_and_is_not_repeated_in_vain() {
        let (mut finished, mut abandoned) = (0, 0);
        for seed in 0..500 {
            let mut random = SmallRng::seed_from_u64(seed);
            let in_use_bytes = random.random_range(1..1_000) * MIB;
            let fresh_bytes = (in_use_bytes as f64 * random.random_range(1.0..3.0)) as u64;
            let mut size = Size {
                allocated_bytes: fresh_bytes + random.random_range(0..3_000) * MIB,
                in_use_bytes,
            };
            let free_bytes = random.random_range(0..3_000) * MIB;
            let mut now = Instant::now();
            let mut policy = ShrinkPolicy::new(SEGMENT_BYTES, GAIN_BYTES_MIN, now);
            let (mut copies, mut attempts) = (0, 0);
            for _ in 0..100 {
                now += RETRY_INTERVAL;
                if !policy.is_due(size, now)
                    || policy.require_space(size, Some(free_bytes)).is_err()
                {
                    continue;
                }
                attempts += 1;
                let mut copied = 0;
                while copied < fresh_bytes && policy.admit_step(Some(free_bytes - copied)).is_ok() {
                    copied += 8 * MIB;
                    assert!(free_bytes - copied > SEGMENT_BYTES, "seed {seed}");
                }
                if copied >= fresh_bytes {
                    size.allocated_bytes = fresh_bytes;
                    policy.copied(size, Duration::ZERO, now);
                    copies += 1;
                }
            }
            assert!(
                copies <= 1 && attempts <= 5,
                "seed {seed}: {copies} of {attempts}"
            );
            finished += copies;
            abandoned += attempts - copies;
        }
        assert!(finished > 50 && abandoned > 10, "{finished} {abandoned}");
    }
}
