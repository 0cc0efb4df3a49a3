//! A part of the history, between two times or revisions.

use super::clock::TimeBounds;
use super::name::SnapshotName;

/// One end of a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    Revision(i64),
    /// Milliseconds since 1970.
    Time(i64),
}

/// Both ends are included. `None`: as far as the history goes.
///
/// A bound of 0 for the time of a change is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period {
    pub since: Option<Moment>,
    pub until: Option<Moment>,
}

impl Period {
    /// Whether a change is certainly earlier.
    pub fn begins_after(&self, revision: i64, time: TimeBounds) -> bool {
        match self.since {
            None => false,
            Some(Moment::Revision(first)) => revision < first,
            Some(Moment::Time(since)) => time.latest != 0 && time.latest < since,
        }
    }

    /// Whether a change is certainly later.
    pub fn ends_before(&self, revision: i64, time: TimeBounds) -> bool {
        match self.until {
            None => false,
            Some(Moment::Revision(last)) => revision > last,
            Some(Moment::Time(until)) => time.earliest > until,
        }
    }

    /// Whether a change that is neither earlier nor later may still lie outside.
    pub fn is_undecided(&self, time: TimeBounds) -> bool {
        let may_follow = |until| time.latest == 0 || time.latest > until;
        matches!(self.since, Some(Moment::Time(since)) if time.earliest < since)
            || matches!(self.until, Some(Moment::Time(until)) if may_follow(until))
    }

    pub fn has_times(&self) -> bool {
        let ends = [self.since, self.until];
        ends.iter().any(|it| matches!(it, Some(Moment::Time(_))))
    }

    /// Whether a snapshot has none of its changes.
    pub(super) fn follows(&self, snapshot: &SnapshotName) -> bool {
        match self.since {
            None => false,
            // The empty store has revision 1.
            Some(Moment::Revision(first)) => snapshot.revision < first.max(2),
            Some(Moment::Time(since)) => snapshot.time.as_millisecond() < since,
        }
    }

    /// Whether it has ended by a revision, and by a time.
    pub(super) fn ends_by(&self, revision: i64, time: i64) -> bool {
        match self.until {
            None => false,
            Some(Moment::Revision(last)) => last <= revision,
            Some(Moment::Time(until)) => until <= time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_outside_inside_or_undecided() {
        let period = Period {
            since: Some(Moment::Time(10_000)),
            until: Some(Moment::Time(20_000)),
        };
        let place = |earliest, latest| match (TimeBounds { earliest, latest }) {
            time if period.begins_after(0, time) => "before",
            time if period.ends_before(0, time) => "after",
            time if period.is_undecided(time) => "undecided",
            _ => "inside",
        };
        for (earliest, latest, expected) in [
            (9_999, 9_999, "before"),
            (0, 9_999, "before"),
            (10_000, 10_000, "inside"),
            (9_999, 10_500, "undecided"),
            (8_000, 10_500, "undecided"),
            (0, 0, "undecided"),
            (20_000, 20_000, "inside"),
            (15_000, 0, "undecided"),
            (15_000, 21_000, "undecided"),
            (19_999, 20_001, "undecided"),
            (20_001, 0, "after"),
        ] {
            assert_eq!(place(earliest, latest), expected, "{earliest} {latest}");
        }
    }
}
