//! When a change was made, as an interval: clocks disagree or jump, and entries of upstream members
//! carry no time.
//!
//! No single clock is trusted. Bounds span what the archiver's and all members' clocks read, so
//! they hold as long as one of these is right. Two observations narrow them: barriers, which prove
//! that an entry was committed after one and before the next, and the proposer's timestamp, which
//! counts only where it fits between these and after the entries before it. If all clocks are
//! stepped together, as on a single machine, the archiver records the times in between as
//! uncertain. Times that a step has repeated stay uncertain until retention deletes the log file
//! with the step.
//!
//! Three errors of a clock go undetected:
//! * A member's clock is wrong only while a running archiver is disconnected, and the timestamps
//!   stay in order.
//! * A clock is stepped by less than a second. The other members measure that only after 4 seconds.
//! * A clock is stepped during a barrier that takes more than a second. Only the next barrier shows
//!   it.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use etcd_base::pb::archivepb::BarrierResponse;

/// A restore to a time may lack changes made this shortly before it, if they may also have been
/// made after it.
pub(crate) const TOLERANCE_MILLISECONDS: i64 = 1000;
/// By how much a timestamp may precede the commit of its entry and still count as its time.
const COMMIT_MILLISECONDS_MAX: i64 = 250;

/// An interval in milliseconds since 1970, ends included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeBounds {
    pub earliest: i64,
    pub latest: i64,
}

/// The time of a barrier, or of the entries between two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Observed {
    pub(super) bounds: TimeBounds,
    /// By how much the clocks disagreed, at most.
    pub(super) skew: i64,
}

impl Observed {
    /// The time of a barrier, given what the archiver's clock read before and after it. That clock
    /// may have been stepped in between.
    pub(super) fn of_barrier(
        readings: [i64; 2],
        round_trip: i64,
        response: &BarrierResponse,
    ) -> Self {
        let [before, after] = readings;
        let own = TimeBounds {
            earliest: before.min(after.saturating_sub(round_trip)),
            latest: after.max(before.saturating_add(round_trip)),
        };
        // An upstream member does not report its time.
        if response.time_milliseconds == 0 {
            return Self {
                bounds: own,
                skew: 0,
            };
        }
        let member = response.time_milliseconds;
        let slowest = member.saturating_sub_unsigned(response.peers_behind_milliseconds);
        let fastest = member.saturating_add_unsigned(response.peers_ahead_milliseconds);
        let proved = fastest
            .max(own.earliest)
            .saturating_sub(slowest.min(own.latest));
        Self {
            bounds: TimeBounds {
                earliest: own.earliest.min(slowest.saturating_sub(round_trip)),
                latest: own.latest.max(fastest.saturating_add(round_trip)),
            },
            // Clocks count as equal unless they provably differ. If they do, the round trip may
            // hide more.
            skew: match proved {
                ..=0 => 0,
                _ => proved.saturating_add(own.latest - own.earliest),
            },
        }
    }

    /// The bounds of an entry that was observed like this. `stamp`: its proposer's time; 0: none.
    /// `floor`: the earliest time of the entry before it.
    pub(super) fn narrow(self, stamp: i64, floor: i64) -> TimeBounds {
        let latest = self.bounds.latest;
        let floor = floor.max(self.bounds.earliest).min(latest);
        if stamp == 0 {
            return TimeBounds {
                earliest: floor,
                latest,
            };
        }
        let low = stamp.saturating_sub(self.skew);
        let high = stamp.saturating_add(self.skew);
        if low > latest || high.saturating_add(COMMIT_MILLISECONDS_MAX) < floor {
            // Either this clock is wrong or the one that set the floor.
            return TimeBounds {
                earliest: self.bounds.earliest.min(latest),
                latest,
            };
        }
        TimeBounds {
            earliest: low.max(floor),
            latest: high.max(floor).min(latest),
        }
    }
}

/// The nearest time that can be represented.
pub fn at_millisecond(milliseconds: i64) -> Timestamp {
    Timestamp::from_millisecond(milliseconds.max(0)).unwrap_or(Timestamp::MAX)
}

/// Rounds down to a second.
pub(super) fn second_before(milliseconds: i64) -> Timestamp {
    at_millisecond(milliseconds - milliseconds.rem_euclid(1000))
}

/// Rounds up to a second.
pub(super) fn second_after(milliseconds: i64) -> Timestamp {
    second_before(milliseconds.saturating_add(999))
}

/// A local time as `--at` reads it.
pub fn local(time: Timestamp) -> String {
    in_zone(time, TimeZone::system())
}

fn in_zone(time: Timestamp, zone: TimeZone) -> String {
    let time = time.to_zoned_datetime(zone.clone());
    // The hour after the end of daylight saving time occurs twice.
    if zone
        .to_ambiguous_zoned_datetime(time.datetime())
        .is_ambiguous()
    {
        time.strftime("%Y-%m-%d %H:%M:%S%:z").to_string()
    } else {
        time.strftime("%Y-%m-%d %H:%M:%S").to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(bounds: TimeBounds) -> (i64, i64) {
        (bounds.earliest, bounds.latest)
    }

    #[test]
    fn a_barrier_spans_all_clocks() {
        let observed = |time_milliseconds, behind, ahead| {
            let response = BarrierResponse {
                time_milliseconds,
                peers_behind_milliseconds: behind,
                peers_ahead_milliseconds: ahead,
                ..BarrierResponse::default()
            };
            let observed = Observed::of_barrier([10_000, 10_010], 10, &response);
            (pair(observed.bounds), observed.skew)
        };
        assert_eq!(observed(0, 0, 0), ((10_000, 10_010), 0));
        assert_eq!(observed(10_010, 0, 0), ((10_000, 10_020), 0));
        assert_eq!(observed(4_000, 0, 0), ((3_990, 10_010), 6_010));
        assert_eq!(observed(15_011, 0, 0), ((10_000, 15_021), 5_011));
        assert_eq!(observed(10_005, 300, 700), ((9_695, 10_715), 1_010));
    }

    #[test]
    fn a_timestamp_counts_only_where_it_is_plausible() {
        let narrowed = |stamp, floor, skew| {
            let bounds = TimeBounds {
                earliest: 10_000,
                latest: 20_000,
            };
            pair(Observed { bounds, skew }.narrow(stamp, floor))
        };
        assert_eq!(narrowed(15_000, 0, 0), (15_000, 15_000));
        assert_eq!(narrowed(15_000, 0, 400), (14_600, 15_400));
        // Proposed shortly before the barrier that it missed.
        assert_eq!(narrowed(9_900, 0, 0), (10_000, 10_000));
        // From an upstream member.
        assert_eq!(narrowed(0, 12_000, 0), (12_000, 20_000));
        for (stamp, floor) in [(9_000, 0), (21_000, 0), (15_000, 18_000)] {
            assert_eq!(narrowed(stamp, floor, 0), (10_000, 20_000));
        }
    }

    #[test]
    fn a_local_time_that_occurs_twice_has_its_offset() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let text = |utc: &str| in_zone(utc.parse().unwrap(), berlin.clone());
        assert_eq!(text("2026-10-25T00:30:00Z"), "2026-10-25 02:30:00+02:00");
        assert_eq!(text("2026-10-25T02:30:00Z"), "2026-10-25 03:30:00");
    }
}
