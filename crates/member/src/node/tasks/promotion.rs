//! Promotes learners that were added to become voters, once they have caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::node::members::Members;
use crate::node::observer::Observer;
use etcd_base::types::MemberId;
use etcd_core::membership::Member;

/// Interval at which learners are looked at.
const INTERVAL: Duration = Duration::from_secs(1);

/// A follower asks the leader after this many intervals, and again after as many.
const ASKING_INTERVALS: u32 = 4;

/// Never ends.
pub(crate) async fn run(observer: Arc<Observer>, members: Arc<Members>) {
    // For how many intervals each learner has been running.
    let mut waited: BTreeMap<u64, u32> = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let membership = observer.view().membership.clone();
        let learners = membership
            .members()
            .filter(|it| it.awaits_promotion && membership.has_room_for_voter());
        let before = std::mem::take(&mut waited);
        for member in learners {
            let id = MemberId(member.id);
            let is_promoted = if observer.is_leader() {
                // Otherwise it is not ready, or the others are not.
                members.promote_if_ready(id).await.is_ok()
            } else if is_running(&observer, member) {
                let intervals = before.get(&member.id).map_or(1, |count| count + 1);
                waited.insert(member.id, intervals);
                intervals.is_multiple_of(ASKING_INTERVALS)
                    && ask_leader(&observer, &members, member, intervals == ASKING_INTERVALS).await
            } else {
                false
            };
            if is_promoted {
                tracing::info!(
                    "member-id" = %id,
                    name = member.name,
                    "promoted the learner: it has caught up"
                );
            }
        }
    }
}

fn is_running(observer: &Observer, learner: &Member) -> bool {
    let id = MemberId(learner.id);
    let is_connected = id == observer.id() || observer.is_connected(id);
    is_connected && !learner.client_urls.is_empty() && observer.status().leader != 0
}

/// A leader that runs upstream etcd promotes no learner by itself. With authentication, it only
/// does so for a client with the role root.
async fn ask_leader(
    observer: &Observer,
    members: &Members,
    learner: &Member,
    is_first: bool,
) -> bool {
    let id = MemberId(learner.id);
    let asked = members.promote_learner(id, None).await;
    if is_first
        && observer.view().auth.is_enabled()
        && let Err(error) = &asked
    {
        tracing::warn!(
            "member-id" = %id,
            %error,
            fix = format!("if the leader runs upstream etcd: etcdctl member promote {id}"),
            "the leader has not promoted the learner"
        );
    }
    asked.is_ok()
}
