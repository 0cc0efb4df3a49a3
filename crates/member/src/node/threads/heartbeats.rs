//! Detects that a leader sends its heartbeats late, which may cause its followers to start an
//! election.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use etcd_base::pb::raftpb::{Message, MessageType};
use etcd_base::types::MemberId;
use etcd_platform::logging::{GoDuration, RateLimit};
use etcd_platform::metrics;

/// Number of heartbeat intervals between two heartbeats to the same member from which the second
/// one is late.
const INTERVALS_MAX: u32 = 2;

/// When each member was last sent a heartbeat.
#[derive(Default)]
pub(crate) struct Heartbeats {
    sent: BTreeMap<u64, Instant>,
    lines: RateLimit<()>,
}

impl Heartbeats {
    /// Forgets the recorded heartbeats, because another leader sends the next ones.
    pub(crate) fn reset(&mut self) {
        self.sent.clear();
    }

    /// Counts and logs those among `messages` that are late.
    pub(crate) fn sending(&mut self, messages: &[Message], interval: Duration) {
        let heartbeats = messages
            .iter()
            .filter(|message| message.msg_type == MessageType::MsgHeartbeat as i32);
        for message in heartbeats {
            let now = Instant::now();
            let Some(exceeded) = self.exceeded(message.to, interval, now) else {
                continue;
            };
            metrics::global().heartbeat_send_failures.inc();
            if self.lines.allow((), now).is_some() {
                tracing::warn!(
                    to = %MemberId(message.to),
                    "heartbeat-interval" = %GoDuration::from(interval),
                    "expected-duration" = %GoDuration::from(interval * INTERVALS_MAX),
                    "exceeded-duration" = %GoDuration::from(exceeded),
                    "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
                );
            }
        }
    }

    /// By how much a heartbeat sent now is late, if it is.
    fn exceeded(&mut self, to: u64, interval: Duration, now: Instant) -> Option<Duration> {
        let last = self.sent.insert(to, now)?;
        now.duration_since(last)
            .checked_sub(interval * INTERVALS_MAX)
            .filter(|exceeded| !exceeded.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_is_late_after_two_intervals() {
        let mut heartbeats = Heartbeats::default();
        let start = Instant::now();
        let interval = Duration::from_millis(100);
        let mut at = |to, milliseconds| {
            let now = start + Duration::from_millis(milliseconds);
            let exceeded = heartbeats.exceeded(to, interval, now);
            exceeded.map(|exceeded| exceeded.as_millis())
        };
        assert_eq!(at(1, 0), None);
        assert_eq!(at(1, 200), None);
        assert_eq!(at(1, 401), Some(1));
        assert_eq!(at(2, 900), None, "the first one to this member");
        assert_eq!(at(1, 901), Some(300));
        heartbeats.reset();
        assert_eq!(
            heartbeats.exceeded(1, interval, start + 90 * interval),
            None
        );
    }
}
