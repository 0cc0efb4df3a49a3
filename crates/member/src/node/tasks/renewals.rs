//! On a follower: merges the keep-alives of all streams into few requests to the leader (ADR 21).
//!
//! A batch gets one attempt. Its callers retry for themselves, so nothing is retried for one who
//! has gone.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::node::messages::Renewal;
use crate::node::observer::Observer;
use crate::node::peer_client::{PeerClient, protobuf_request, while_leading};
use etcd_base::pb::Renewals;
use etcd_base::types::MemberId;

/// Where the leader serves merged [`Renewals`], without waiting for any log entry.
pub const LIVE_LEASES_PATH: &str = "/leases/live";

/// Maximum number of callers that wait for a batch. Further ones ask the leader themselves.
pub(crate) const RENEWALS_WAITING_MAX: usize = 16_384;
/// A caller with more leases asks the leader itself.
pub(crate) const LEASES_PER_CALLER_MAX: usize = 100;
/// Maximum number of leases in a request.
const LEASES_PER_BATCH_MAX: usize = 1000;
/// How long a batch waits for the response to the previous one.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(5);

/// Runs until the member stops.
pub(crate) async fn run(
    observer: Arc<Observer>,
    client: Arc<PeerClient>,
    renewals: mpsc::Receiver<Renewal>,
) {
    let unsupported = Mutex::new(None);
    merge(renewals, |leases| {
        ask_leader(&observer, &client, &unsupported, leases)
    })
    .await;
}

/// `unsupported` has the last leader and term that lacked the path, as upstream etcd does.
async fn ask_leader(
    observer: &Observer,
    client: &PeerClient,
    unsupported: &Mutex<Option<(u64, u64)>>,
    leases: Vec<i64>,
) -> Option<Vec<i64>> {
    let status = observer.status();
    let leadership = Some((status.leader, status.term));
    if *unsupported.lock() == leadership {
        return None;
    }
    let membership = observer.view().membership.clone();
    let leader = membership.member(MemberId(status.leader))?;
    let ttls = Vec::new();
    let request = protobuf_request(LIVE_LEASES_PATH, &Renewals { leases, ttls });
    let asking = while_leading(
        leader.id,
        observer.raft_status.leader_changes(),
        client.ask(leader, &request),
    );
    let response = tokio::time::timeout(observer.election_timeout, asking).await;
    let response = response.ok()??.ok()?;
    match response.status() {
        StatusCode::OK => Some(Renewals::decode(response.into_body()).ok()?.ttls),
        StatusCode::NOT_FOUND => {
            *unsupported.lock() = leadership;
            None
        }
        _ => None,
    }
}

async fn merge<F>(mut renewals: mpsc::Receiver<Renewal>, ask: impl Fn(Vec<i64>) -> F)
where
    F: Future<Output = Option<Vec<i64>>>,
{
    let mut in_flight = FuturesUnordered::new();
    let mut delay = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    let mut may_send = true;
    loop {
        tokio::select! {
            Some(()) = in_flight.next() => may_send |= in_flight.is_empty(),
            () = &mut delay, if !may_send => may_send = true,
            first = renewals.recv(), if may_send => {
                let Some(first) = first else { return };
                in_flight.push(renew(take_batch(first, &mut renewals), &ask));
                // A full batch gains nothing from waiting.
                may_send = renewals.len() >= LEASES_PER_BATCH_MAX;
                delay.as_mut().reset(Instant::now() + BATCH_DELAY_MAX);
            }
        }
    }
}

fn take_batch(first: Renewal, renewals: &mut mpsc::Receiver<Renewal>) -> Vec<Renewal> {
    let mut count = first.leases.len();
    let mut batch = vec![first];
    while count + LEASES_PER_CALLER_MAX <= LEASES_PER_BATCH_MAX
        && let Ok(next) = renewals.try_recv()
    {
        count += next.leases.len();
        batch.push(next);
    }
    batch
}

async fn renew<F>(mut batch: Vec<Renewal>, ask: &impl Fn(Vec<i64>) -> F)
where
    F: Future<Output = Option<Vec<i64>>>,
{
    batch.retain(|renewal| !renewal.responder.is_closed());
    let leases = batch.iter().flat_map(|renewal| &renewal.leases);
    let leases: Vec<_> = leases.map(|lease| lease.0).collect();
    let count = leases.len();
    if count == 0 {
        return;
    }
    let Some(ttls) = ask(leases).await.filter(|ttls| ttls.len() == count) else {
        return;
    };
    let mut ttls = ttls.into_iter();
    for renewal in batch {
        let own: Vec<_> = ttls.by_ref().take(renewal.leases.len()).collect();
        if !own.contains(&0) {
            let _ = renewal.responder.send(own);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use futures_util::future::join_all;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    use super::*;
    use etcd_base::types::LeaseId;

    /// Callers come and go, while the leader is slow, fails or sends nonsense. The TTL of a lease
    /// is its ID.
    #[tokio::test(start_paused = true)]
    async fn callers_get_their_own_ttls_and_nothing_is_sent_for_those_who_have_gone() {
        let reached = RefCell::new(BTreeSet::new());
        let reach =
            |path, is_reached: bool| reached.borrow_mut().extend(is_reached.then_some(path));
        for seed in 0..100 {
            let random = RefCell::new(StdRng::seed_from_u64(seed));
            let below = |end: u64| random.borrow_mut().random_range(0..end);
            let ttl = |lease: i64| if lease % 97 == 0 { 0 } else { lease };
            let [unsent, failed] = [(); 2].map(|()| RefCell::new(BTreeSet::new()));
            let (unsent, failed) = (&unsent, &failed);
            let ask = |leases: Vec<i64>| async move {
                assert!(leases.len() <= LEASES_PER_BATCH_MAX, "seed {seed}");
                reach("full", leases.len() > 900);
                for lease in &leases {
                    assert!(
                        unsent.borrow_mut().remove(lease),
                        "seed {seed}: {lease} is sent late or twice"
                    );
                }
                sleep(Duration::from_millis(below(12))).await;
                if below(5) == 0 {
                    failed.borrow_mut().extend(leases);
                    return (below(2) == 0).then(Vec::new);
                }
                Some(leases.into_iter().map(ttl).collect())
            };
            let (sender, renewals) = mpsc::channel(RENEWALS_WAITING_MAX);
            let callers = (0..200).map(|caller| {
                let sender = sender.clone();
                async move {
                    sleep(Duration::from_millis(below(1 + seed))).await;
                    let count_max = if below(4) == 0 {
                        LEASES_PER_CALLER_MAX
                    } else {
                        2
                    };
                    let ids = (0..=below(count_max as u64) as i64).map(|at| caller * 1000 + at);
                    unsent.borrow_mut().extend(ids.clone());
                    let (responder, response) = oneshot::channel();
                    let leases = ids.clone().map(LeaseId).collect();
                    assert!(sender.try_send(Renewal { leases, responder }).is_ok());
                    let patience = if below(3) == 0 { below(8) } else { 10_000 };
                    let ttls: Vec<_> = ids.clone().map(ttl).collect();
                    match timeout(Duration::from_millis(patience), response).await {
                        Ok(Ok(own)) => {
                            assert!(own == ttls && !own.contains(&0), "seed {seed}");
                            reach("renewed", true);
                        }
                        Ok(Err(_)) if failed.borrow().contains(&(caller * 1000)) => {
                            reach("failed", true)
                        }
                        Ok(Err(_)) => {
                            assert!(ttls.contains(&0), "seed {seed}: failed because of another");
                            reach("expired", true);
                        }
                        Err(_) => {
                            assert!(patience < 10_000, "seed {seed}: no response");
                            ids.for_each(|id| reach("gone", unsent.borrow_mut().remove(&id)));
                        }
                    }
                }
            });
            let callers = join_all(callers);
            drop(sender);
            tokio::join!(callers, merge(renewals, ask));
        }
        let paths = ["expired", "failed", "full", "gone", "renewed"];
        assert_eq!(reached.into_inner(), BTreeSet::from(paths));
    }
}
