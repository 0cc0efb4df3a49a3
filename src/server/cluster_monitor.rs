//! Repeats the diagnosis while a member runs. A healthy member asks no other member anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::drills;
use super::problems::{ProblemSource, Problems};
use crate::diagnosis::{self, LeaderHistory, MemberState, addresses};
use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_core::membership::Member;
use etcd_member::node::NodeHandle;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{ConnectErrorKind, HttpClient};

/// How often the member's state is compared with that of the last diagnosis.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a diagnosis that has found something is repeated, because other hosts change too.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(5);
/// A member or a leader that is absent for a shorter time is not reported, as during a restart.
const ABSENCE_GRACE: Duration = Duration::from_secs(3);

/// Waits until the member's view of its cluster is as current as it can get: the member is ready,
/// or it has replayed its log and finds no leader.
pub(super) async fn settled(node: &NodeHandle, ready: &CancellationToken) {
    let began = Instant::now();
    while tokio::time::timeout(POLL_INTERVAL / 10, ready.cancelled())
        .await
        .is_err()
    {
        let status = node.status();
        let is_new = status.term <= 1 && node.view().membership.members().count() > 1;
        if status.leader == 0
            && status.applied_index >= status.commit_index
            && (is_new || began.elapsed() >= ABSENCE_GRACE)
        {
            return;
        }
    }
}

pub(super) async fn run(
    config: Arc<Config>,
    node: NodeHandle,
    http: HttpClient,
    problems: Problems,
    ready: CancellationToken,
) {
    let (mut last_connected, mut began) = (BTreeMap::new(), Instant::now());
    let (mut diagnosed, mut due) = (None, None);
    loop {
        settled(&node, &ready).await;
        let (view, identity) = (node.view(), node.identity());
        let (membership, has_keys) = (view.membership.clone(), view.mvcc.revision() > 1);
        drop(view);
        let others = membership.members().map(|member| MemberId(member.id));
        last_connected =
            BTreeMap::from_iter(others.filter(|id| *id != identity.member_id).map(|id| {
                let [is_dialable, _] = node.peers().links(id);
                let earlier = last_connected.get(&id).copied().unwrap_or(began);
                (id, if is_dialable { Instant::now() } else { earlier })
            }));
        began = Instant::now();
        let absent = last_connected
            .iter()
            .filter(|(_, time)| time.elapsed() >= ABSENCE_GRACE);
        let mut state = MemberState {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            // Members publish their client URLs through the leader.
            history: if membership.members().any(Member::is_published) {
                LeaderHistory::HadLeader
            } else {
                LeaderHistory::NeverHadLeader
            },
            unconnected: absent.map(|(id, _)| *id).collect(),
            membership,
        };
        let current = Some((state.clone(), has_keys, ready.is_cancelled()));
        if diagnosed != current || due.is_some_and(|due| due <= began) {
            let drills = drills::diagnose(&config, &mut state).await;
            let mut found = if identity.cluster_id.is_drill() {
                Vec::new()
            } else {
                addresses::problems(&config, Some(&state), &[]).await
            };
            found.extend(diagnosis::diagnose(&config, &http, &state, has_keys).await);
            if found.is_empty() {
                found.extend(
                    state
                        .unconnected
                        .iter()
                        .filter_map(|id| rejected_by(&node, *id)),
                );
            }
            found.extend(drills);
            found.sort_by_key(Diagnostic::rank);
            let is_healthy = found.is_empty() && state.unconnected.is_empty();
            due = (!is_healthy).then(|| Instant::now() + DIAGNOSIS_INTERVAL);
            problems.replace(ProblemSource::Cluster, found);
            diagnosed = current;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A member of the same cluster that responds, but accepts no Raft stream.
fn rejected_by(node: &NodeHandle, id: MemberId) -> Option<Diagnostic> {
    let error = node
        .peers()
        .dial_error(id)
        .filter(|error| error.kind == ConnectErrorKind::Other)?;
    let name = node.view().membership.member(id)?.name.clone();
    Some(
        Diagnostic::warning(
            Code::PeerUnreachable,
            format!("this member has no Raft connection to {name}: {error}"),
        )
        .with_fix(format!(
            "check the status and the journal of etcd on {name}"
        )),
    )
}
