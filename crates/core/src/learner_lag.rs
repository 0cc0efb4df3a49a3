//! How far a learner is behind a voter, also while it is unreachable.

use std::collections::VecDeque;

/// With more samples, every other one is merged into its predecessor, which only overstates the
/// lag.
const SAMPLES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub struct LearnerLag {
    /// The revision that the learner has last reported.
    reported: Option<i64>,
    /// The voter's revisions that it lacks, with the second in which each was first seen.
    lacking: VecDeque<(i64, u64)>,
}

impl LearnerLag {
    /// Takes the voter's revision at a time, and the learner's response after that. Returns the lag
    /// in revisions and seconds, once the learner has responded.
    pub fn observe(
        &mut self,
        revision: i64,
        now_seconds: u64,
        response: Option<i64>,
    ) -> Option<(i64, u64)> {
        if self.lacking.len() == SAMPLES_MAX {
            self.lacking = self
                .lacking
                .make_contiguous()
                .as_chunks()
                .0
                .iter()
                .map(|[first, second]| (second.0, first.1))
                .collect();
        }
        if self.lacking.back().is_none_or(|it| it.0 < revision) {
            self.lacking.push_back((revision, now_seconds));
        }
        self.reported = response.or(self.reported);
        let reported = self.reported?;
        self.lacking.retain(|it| it.0 > reported);
        Some(self.lacking.front().map_or((0, 0), |it| {
            (revision.saturating_sub(reported), now_seconds - it.1)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_matches_a_complete_history() {
        use rand::{RngExt, SeedableRng};
        let (mut random, mut lag) = (rand::rngs::StdRng::seed_from_u64(1), LearnerLag::default());
        assert_eq!(lag.observe(1, 0, None), None);
        let (mut history, mut applied, mut overstated) = (vec![1], 1, 0);
        for second in 1..9000 {
            let revision = history[second - 1] + random.random_range(0..3);
            history.push(revision);
            let responds = !(500..8000).contains(&second);
            if responds {
                applied = revision.min(applied + random.random_range(0..20));
            }
            let (revisions, seconds) = lag
                .observe(revision, second as u64, responds.then_some(applied))
                .unwrap();
            let expected =
                second.saturating_sub(history.partition_point(|it| *it <= applied)) as u64;
            assert_eq!(revisions, revision - applied);
            assert!(
                seconds == expected
                    || second >= 8000 && (expected..expected + 20).contains(&seconds),
                "{second}"
            );
            assert!(lag.lacking.len() <= SAMPLES_MAX);
            overstated += u32::from(seconds > expected);
        }
        assert!(overstated > 0);
    }
}
