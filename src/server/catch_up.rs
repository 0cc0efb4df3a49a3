//! What the status line says about a member that receives a snapshot or catches up.

use std::time::{Duration, Instant};

use etcd_base::go::GoDuration;
use etcd_member::node::NodeHandle;

/// A smaller lag is normal under load.
const CATCH_UP_ENTRIES_MIN: u64 = 1000;

pub(super) struct CatchUp {
    entries_min: u64,
    /// The largest lag of this catch-up, and when it was seen.
    peak: Option<(u64, Instant)>,
}

impl CatchUp {
    /// Until a member is ready, any lag is what it waits for.
    pub(super) fn new(is_ready: bool) -> Self {
        Self {
            entries_min: if is_ready { CATCH_UP_ENTRIES_MIN } else { 1 },
            peak: None,
        }
    }

    pub(super) fn text(&mut self, node: &NodeHandle) -> Option<String> {
        if let Some(transfer) = node.peers().incoming_snapshot() {
            self.peak = None;
            return Some(format!("receiving {transfer}"));
        }
        let has_leader = node.status().leader != 0;
        let lag = if has_leader {
            node.entries_behind_leader()
        } else {
            0
        };
        self.lag_text(lag, Instant::now())
    }

    /// There is no remaining time unless the member is faster than the writes.
    fn lag_text(&mut self, lag: u64, now: Instant) -> Option<String> {
        self.peak
            .take_if(|(peak, _)| lag >= *peak || lag < self.entries_min);
        if lag < self.entries_min {
            return None;
        }
        let (peak, since) = *self.peak.get_or_insert((lag, now));
        let mut text = format!("catching up {lag} entries");
        if lag < peak {
            let seconds = (now - since).as_secs_f64() * lag as f64 / (peak - lag) as f64;
            let left = Duration::from_secs((seconds.ceil() as u32).into());
            text += &format!(" ETA {}", GoDuration::from(left));
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_from_the_ground_gained() {
        let (mut catch_up, began) = (CatchUp::new(true), Instant::now());
        for (seconds, lag, text) in [
            (0, 8000, Some("catching up 8000 entries")),
            (10, 9000, Some("catching up 9000 entries")),
            (20, 8000, Some("catching up 8000 entries ETA 1m20s")),
            (30, 999, None),
            (40, 2000, Some("catching up 2000 entries")),
        ] {
            let now = began + Duration::from_secs(seconds);
            assert_eq!(catch_up.lag_text(lag, now).as_deref(), text);
        }
    }
}
