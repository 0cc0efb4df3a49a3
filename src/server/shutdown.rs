//! The one way in which a running member stops: leadership transfer, drain, threads, peers.

use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::announce;
use super::exit::Stop;
use super::listeners::Serving;
use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_http::listener::Shutdown;
use etcd_member::node::{Failure, NodeHandle, Running};
use etcd_platform::logging;
use etcd_platform::metrics;
use etcd_platform::systemd::Notifier;

/// As in etcd, clients have the request timeout to finish their calls when the process stops. This
/// limit keeps the stop within the unit's `TimeoutStopSec=` if the election timeout is long, and
/// below the 20 s for which a Go client waits for a connection.
const CLIENT_DRAIN_MAX: Duration = Duration::from_secs(15);
/// Interval for checking for calls and writes during a drain.
const SILENCE_POLL: Duration = Duration::from_millis(10);
/// Time for a removed member to send the responses to the last entries that it has applied.
const LAST_RESPONSES_GRACE: Duration = Duration::from_millis(200);
/// Timeout for draining the calls of a member that is about to be removed.
const REMOVAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Before a removal, calls count as drained after this time without any.
const CALLS_PAUSE: Duration = Duration::from_millis(50);
/// A drained member that has not been removed after this time serves clients again.
const REMOVAL_MAX: Duration = Duration::from_secs(5);
/// After a leadership transfer this member keeps running for this time, because others send
/// requests here until they know the new leader.
const LEADERSHIP_TRANSFER_GRACE: Duration = Duration::from_millis(200);
/// How long a stop during a downgrade waits for the replay. Below the unit's `TimeoutStopSec=`.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for checking whether the replay has ended.
const REPLAY_POLL: Duration = Duration::from_millis(10);

/// Why a running member stops.
pub(super) enum StopCause {
    Requested,
    /// Its data is sound, so it stops as if requested, and then reports this.
    Orderly(Stop),
    /// Nothing is flushed: a restart can trust only what is on disk.
    Failed(Stop),
}

/// Returns whether a downgrade is enabled. `replay_end`: the commit index at the start.
pub(super) async fn stop(
    cause: StopCause,
    (running, replay_end): (Running, u64),
    serving: &Serving,
    notifier: &Notifier,
    config: &Config,
) -> Result<bool, Stop> {
    let node = running.handle.clone();
    let error = match cause {
        StopCause::Requested => None,
        StopCause::Orderly(stop) => Some(stop),
        StopCause::Failed(stop) => {
            // The others would only miss this member after an election timeout.
            transfer_leadership(&node).await;
            return Err(stop);
        }
    };
    let is_downgrading = || node.view().membership.downgrade().enabled;
    // The older etcd may apply the entries that are left differently.
    let replayed = async {
        while is_downgrading() && node.status().applied_index < replay_end {
            tokio::time::sleep(REPLAY_POLL).await;
        }
    };
    let _ = tokio::time::timeout(REPLAY_TIMEOUT, replayed).await;
    notifier.stopping("stopping");
    announce::closing(config, "closing etcd server");
    leave_service(&node, serving, running.removed.clone()).await;
    let stopped = tokio::task::spawn_blocking(move || running.try_stop()).await;
    serving.finish_peers().await;
    serving.finish_sampler().await;
    let stopped = stopped
        .unwrap_or_else(|panic| Err(Failure::new("stop", panic)))
        .map_err(Stop::Ended);
    if stopped.is_ok() {
        announce::closing(config, "closed etcd server");
    }
    error.map_or(stopped, Err)?;
    // Entries are applied until the threads have stopped.
    Ok(is_downgrading())
}

async fn leave_service(node: &NodeHandle, serving: &Serving, removed: watch::Receiver<bool>) {
    let is_leader = || node.status().leader == node.identity().member_id.0;
    let was_leader = is_leader();
    // Must come first: requests that arrive in the meantime wait for the next leader.
    let grace = if transfer_leadership(node).await {
        LEADERSHIP_TRANSFER_GRACE
    } else {
        Duration::ZERO
    };
    let timeout = node.request_timeout().min(CLIENT_DRAIN_MAX);
    let own = node.identity().member_id.0;
    let is_only_voter = node.view().membership.voters().all(|voter| voter.id == own);
    let drained = async {
        serving.drain_clients(is_only_voter);
        let release_if_removed = async {
            if last_responses(node, removed).await.is_ok() {
                serving.end_keep_alives();
                node.stop_consensus();
            }
            std::future::pending().await
        };
        tokio::select! {
            () = serving.finish_clients(timeout) => {}
            () = release_if_removed => {}
        }
    };
    tokio::join!(drained, tokio::time::sleep(grace));
    // A follower can be elected during its drain.
    if !was_leader && is_leader() && transfer_leadership(node).await {
        tokio::time::sleep(LEADERSHIP_TRANSFER_GRACE).await;
    }
    serving.finish_metrics().await;
    node.witness.release().await;
}

/// Drains clients to other members before this one is removed, and reports when their calls have
/// ended. They may return if it is not removed.
pub(super) async fn drain(clients: Shutdown, done: oneshot::Sender<()>) {
    clients.start_drain();
    let _ = tokio::time::timeout(REMOVAL_DRAIN_TIMEOUT, silence(CALLS_PAUSE)).await;
    let _ = done.send(());
    tokio::time::sleep(REMOVAL_MAX).await;
    clients.end_drain();
}

/// Resolves when this member has been removed, and has answered the writes that it knows to be
/// committed. It never learns the outcome of the others, so their clients should try another member
/// at once.
async fn last_responses(
    node: &NodeHandle,
    mut removed: watch::Receiver<bool>,
) -> Result<(), watch::error::RecvError> {
    removed.wait_for(|removed| *removed).await?;
    let committed = node.status().commit_index;
    while node.status().applied_index < committed {
        tokio::time::sleep(SILENCE_POLL).await;
    }
    tokio::time::sleep(LAST_RESPONSES_GRACE).await;
    Ok(())
}

/// Resolves after this time without new calls and pending writes.
async fn silence(length: Duration) {
    let metrics = metrics::global();
    let (mut calls, mut since) = (0, Instant::now());
    while since.elapsed() < length {
        let begun = metrics.grpc.unary_started();
        if begun != calls || metrics.proposals_pending.get() > 0 {
            (calls, since) = (begun, Instant::now());
        }
        tokio::time::sleep(SILENCE_POLL).await;
    }
}

/// Transfers leadership if this member is the leader and another one can take it. Returns whether
/// it did.
async fn transfer_leadership(node: &NodeHandle) -> bool {
    let own = node.identity().member_id;
    let leader = MemberId(node.status().leader);
    if leader != own {
        tracing::info!(
            "local-member-id" = %own,
            "current-leader-member-id" = %leader,
            "skipped leadership transfer; local server is not leader"
        );
        return false;
    }
    let membership = node.view().membership.clone();
    let voters = membership.voters().map(|voter| MemberId(voter.id));
    let others: Vec<_> = voters.filter(|voter| *voter != own).collect();
    if others.is_empty() {
        tracing::info!(
            "local-member-id" = %own,
            "current-leader-member-id" = %leader,
            "skipped leadership transfer for single voting member cluster"
        );
        return false;
    }
    let is_connected = |voter: &MemberId| node.peers().connected_since(*voter).is_some();
    if !others.iter().any(is_connected) {
        tracing::warn!(
            "local-member-id" = %own,
            error = "etcdserver: unhealthy cluster",
            "leadership transfer failed"
        );
        return false;
    }
    let began = Instant::now();
    let outcome = node.members.transfer_to_any().await;
    match &outcome {
        Ok(next) => tracing::info!(
            "local-member-id" = %own,
            "old-leader-member-id" = %leader,
            "new-leader-member-id" = %next,
            took = %logging::GoDuration::from(began.elapsed()),
            "leadership transfer finished"
        ),
        Err(error) => {
            tracing::warn!("local-member-id" = %own, %error, "leadership transfer failed");
        }
    }
    outcome.is_ok()
}
