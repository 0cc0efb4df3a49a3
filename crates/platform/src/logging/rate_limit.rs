//! Rate-limits log lines that clients or peers can trigger at will.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum interval between lines about the same subject.
const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of subjects with lines in one interval. Others may be able to invent subjects,
/// and journald would drop unrelated lines if there were thousands.
const SUBJECTS_MAX: usize = 100;

/// Allows one line per subject and interval.
#[derive(Debug)]
pub struct RateLimit<K> {
    /// When the last line about each subject was logged, and how many have been suppressed since.
    subjects: Mutex<BTreeMap<K, (Instant, u64)>>,
}

impl<K: Ord> Default for RateLimit<K> {
    fn default() -> Self {
        Self {
            subjects: Mutex::default(),
        }
    }
}

impl<K: Ord> RateLimit<K> {
    /// Whether to log a line now. Returns the number of lines about this subject suppressed since
    /// the last one.
    pub fn allow(&self, subject: K, now: Instant) -> Option<u64> {
        let mut subjects = self.subjects.lock();
        let is_recent = |last: Instant| now.duration_since(last) < INTERVAL;
        if let Some((last, suppressed)) = subjects.get_mut(&subject) {
            if is_recent(*last) {
                *suppressed += 1;
                return None;
            }
            *last = now;
            return Some(std::mem::take(suppressed));
        }
        if subjects.len() >= SUBJECTS_MAX {
            subjects.retain(|_, (last, _)| is_recent(*last));
        }
        if subjects.len() >= SUBJECTS_MAX {
            return None;
        }
        subjects.insert(subject, (now, 0));
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_logged_once_per_interval() {
        let limit = RateLimit::default();
        let start = Instant::now();
        let allowed = ["a", "a", "a", "b"].map(|subject| limit.allow(subject, start));
        assert_eq!(allowed, [Some(0), None, None, Some(0)]);
        let allowed = ["a", "a", "b"].map(|subject| limit.allow(subject, start + INTERVAL));
        assert_eq!(allowed, [Some(2), None, Some(0)]);
    }

    #[test]
    fn the_number_of_subjects_is_bounded() {
        let limit = RateLimit::default();
        let start = Instant::now();
        let allowed = (0..1_000).filter(|subject| limit.allow(*subject, start).is_some());
        assert_eq!(allowed.count(), SUBJECTS_MAX);
        assert_eq!(limit.allow(1_000, start + INTERVAL), Some(0));
    }
}
