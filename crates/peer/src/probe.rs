//! Measures round-trip time and clock difference to another member, and checks that it accepts new
//! connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use tokio::time::{MissedTickBehavior, interval_at};

use super::clock_offset::ClockOffset;
use super::handshake::{PeerError, RESPONSE_BYTES_MAX};
use super::remote::Remote;
use etcd_base::go::GoDuration;
use etcd_platform::metrics;

pub(super) const PATH: &str = "/raft/probing";
/// Shorter than the 5 s after which idle connections are closed.
const INTERVAL: Duration = Duration::from_secs(4);
/// Larger clock differences are logged.
const DRIFT_MAX: SignedDuration = SignedDuration::from_secs(1);
/// A persistent problem is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// etcd's name for the connections used for raft messages.
const ROUND_TRIPPER: &str = "ROUND_TRIPPER_RAFT_MESSAGE";
/// Weight of a new measurement in the moving average.
const NEW_WEIGHT: f64 = 1.0 / 8.0;

/// Response body of `/raft/probing`.
#[derive(serde::Deserialize)]
struct Health<'a> {
    #[serde(rename = "OK")]
    ok: bool,
    #[serde(rename = "Now")]
    now: &'a str,
}

/// This member's response.
pub(super) fn health() -> String {
    format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", Timestamp::now())
}

fn read(health: &[u8]) -> Option<Timestamp> {
    let health: Health<'_> = serde_json::from_slice(health).ok()?;
    health.ok.then(|| health.now.parse().ok()).flatten()
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Measured {
    round_trip: Duration,
    /// How far the local clock is ahead.
    drift: SignedDuration,
}

impl Measured {
    /// Adds a measurement: the local and the remote time, and how long the request took.
    fn then(self, round_trip: Duration, local: Timestamp, remote: Timestamp) -> Self {
        let mean = match self.round_trip {
            Duration::ZERO => round_trip,
            mean => mean.mul_f64(1.0 - NEW_WEIGHT) + round_trip.mul_f64(NEW_WEIGHT),
        };
        let on_the_way = SignedDuration::try_from(mean / 2).unwrap_or_default();
        Self {
            round_trip: mean,
            drift: local.duration_since(remote) - on_the_way,
        }
    }
}

pub(super) async fn run(remote: Arc<Remote>) {
    let id = remote.id.to_string();
    let round_trips = metrics::global().peer_round_trip.with(&[&id]);
    let mut times = interval_at(tokio::time::Instant::now() + INTERVAL, INTERVAL);
    times.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut measured = Measured::default();
    let mut told: Option<Instant> = None;
    loop {
        tokio::select! {
            _ = times.tick() => {}
            () = remote.status.activation() => {
                // Only for the clock offset: a member that is still starting may be slow, or not
                // respond yet.
                let _ = ask(&remote).await;
                continue;
            }
        }
        let asked = Instant::now();
        let response = ask(&remote).await;
        if let Ok(now) = &response {
            measured = measured.then(asked.elapsed(), Timestamp::now(), *now);
            round_trips.observe_duration(measured.round_trip);
        }
        let url = remote.url();
        let on_new_connection = remote
            .local
            .streams
            .get(&url, PATH, RESPONSE_BYTES_MAX)
            .await;
        remote.status.probed(asked, on_new_connection.is_ok());
        let drift = measured.drift.abs();
        if response.is_ok() && drift <= DRIFT_MAX {
            told = None;
            continue;
        }
        if told.is_some_and(|told| told.elapsed() < LOG_INTERVAL) {
            continue;
        }
        told = Some(Instant::now());
        let rtt = GoDuration::from(measured.round_trip);
        match response {
            Ok(_) => tracing::warn!(
                "round-tripper-name" = ROUND_TRIPPER,
                "remote-peer-id" = id,
                "clock-drift" = %GoDuration::from(drift.unsigned_abs()),
                %rtt,
                "prober found high clock drift"
            ),
            Err(error) => tracing::warn!(
                "round-tripper-name" = ROUND_TRIPPER,
                "remote-peer-id" = id,
                %rtt,
                %error,
                "prober detected unhealthy status"
            ),
        }
    }
}

/// Returns the remote time, and records the clock offset.
async fn ask(remote: &Remote) -> Result<Timestamp, PeerError> {
    let url = remote.url();
    let posts = &remote.local.posts;
    let asked = Instant::now();
    let response = posts.get(&url, PATH, RESPONSE_BYTES_MAX).await?;
    match read(response.body()) {
        Some(now) if response.status() == StatusCode::OK => {
            let local = Timestamp::now();
            *remote.clock_offset.lock() = ClockOffset::of_probe(asked.elapsed(), local, now);
            Ok(now)
        }
        _ => Err(PeerError::of(&response, remote.local.settings.cluster_id)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_probe_responses_are_parsed() {
        let now = "1970-01-01T01:00:01.5+01:00";
        let handler = |ok| format!("{{\"OK\":{ok},\"Now\":\"{now}\"}}\n");
        let second_and_a_half = Timestamp::from_millisecond(1_500).unwrap();
        assert_eq!(read(handler(true).as_bytes()), Some(second_and_a_half));
        assert_eq!(read(handler(false).as_bytes()), None);
        assert!(read(health().as_bytes()).is_some());
    }

    #[test]
    fn clock_drift_excludes_network_latency() {
        let here = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(100);
        let there = here - SignedDuration::from_millis(2_050);
        let first = Measured::default().then(Duration::from_millis(100), here, there);
        let expected = Measured {
            round_trip: Duration::from_millis(100),
            drift: SignedDuration::from_secs(2),
        };
        assert_eq!(first, expected);
        let second = first.then(Duration::from_millis(900), here, there);
        assert_eq!(second.round_trip, Duration::from_millis(200));
    }
}
