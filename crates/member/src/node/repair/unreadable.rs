//! Tells a bad sector from a temporary I/O error, such as during the failover of a storage path,
//! which may hit all members at once.

use std::time::{Duration, Instant};

/// How long blocks must stay unreadable before a member that can still serve restarts for them.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(60);

/// What consecutive scrubs have found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum UnreadableBlocks {
    #[default]
    None,
    /// No scrub can confirm them before this time.
    Until(Instant),
    NeedsScrub,
    Confirmed,
}

impl UnreadableBlocks {
    pub(crate) fn scrubbed(&mut self, has_any: bool, now: Instant) {
        *self = match self.at(now) {
            _ if !has_any => Self::None,
            Self::None => Self::Until(now + CONFIRMATION_DELAY),
            Self::NeedsScrub => Self::Confirmed,
            state => state,
        };
    }

    pub(crate) fn at(self, now: Instant) -> Self {
        match self {
            Self::Until(due) if now >= due => Self::NeedsScrub,
            state => state,
        }
    }

    /// Shortens a pause that would delay the second scrub.
    pub(crate) fn limit(self, pause: Duration, now: Instant) -> Duration {
        match self {
            Self::Until(due) => pause.min(due.saturating_duration_since(now)),
            _ => pause,
        }
    }

    pub(crate) fn may_be_temporary(self) -> bool {
        matches!(self, Self::Until(_) | Self::NeedsScrub)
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
            (0, true, UnreadableBlocks::Until(at(60))),
            (60, false, UnreadableBlocks::None),
            (70, true, UnreadableBlocks::Until(at(130))),
            (129, true, UnreadableBlocks::Until(at(130))),
            (130, true, UnreadableBlocks::Confirmed),
            (131, true, UnreadableBlocks::Confirmed),
        ] {
            blocks.scrubbed(has_any, at(seconds));
            assert_eq!(blocks, expected, "after {seconds} s");
        }
        let (blocks, pause) = (UnreadableBlocks::Until(at(60)), Duration::from_secs(32));
        let woken = at(31) + blocks.limit(pause, at(31));
        assert_eq!(
            (woken, blocks.at(woken)),
            (at(60), UnreadableBlocks::NeedsScrub)
        );
    }
}
