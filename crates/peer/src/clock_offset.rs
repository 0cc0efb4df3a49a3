//! The wall-clock offset to another member, as far as a probe can prove it.

use std::time::Duration;

use jiff::Timestamp;

/// Lower bounds of how far other clocks are from this member's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset {
    pub behind: Duration,
    pub ahead: Duration,
}

impl ClockOffset {
    /// The other member read `remote` at some point of a round trip that ended at `local`.
    pub(super) fn of_probe(round_trip: Duration, local: Timestamp, remote: Timestamp) -> Self {
        let difference = local.duration_since(remote);
        let distance = difference.unsigned_abs();
        if difference.is_negative() {
            Self {
                ahead: distance,
                ..Self::default()
            }
        } else {
            Self {
                behind: distance.saturating_sub(round_trip),
                ..Self::default()
            }
        }
    }

    /// The larger offset in each direction.
    pub(super) fn widen(self, other: Self) -> Self {
        Self {
            behind: self.behind.max(other.behind),
            ahead: self.ahead.max(other.ahead),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_offset_excludes_the_round_trip_time() {
        let at = |milliseconds| Timestamp::from_millisecond(milliseconds).unwrap();
        let probe =
            |remote| ClockOffset::of_probe(Duration::from_millis(100), at(5_000), at(remote));
        let offset = |behind, ahead| ClockOffset {
            behind: Duration::from_millis(behind),
            ahead: Duration::from_millis(ahead),
        };
        for remote in [4_900, 4_950, 5_000] {
            assert_eq!(probe(remote), offset(0, 0));
        }
        assert_eq!(probe(3_000), offset(1_900, 0));
        assert_eq!(probe(5_007), offset(0, 7));
        assert_eq!(probe(3_000).widen(probe(5_007)), offset(1_900, 7));
    }
}
