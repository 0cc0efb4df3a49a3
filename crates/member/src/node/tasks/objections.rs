//! Warns, or stops this member, when other members reject it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::node::error::{Exclusion, Failure};
use crate::node::tasks::inbox::Inbox;
use etcd_base::types::MemberId;
use etcd_core::reaction::rejection::Standing;
use etcd_platform::logging::RateLimit;

/// How long the other members get to confirm a removal.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The verdict also depends on the membership, which may change while objections stand.
const INTERVAL: Duration = Duration::from_millis(100);

/// Ends when it has stopped the member.
pub(crate) async fn run(inbox: Arc<Inbox>, own: MemberId, rejoin_advice: String) {
    let (mut objections, warnings) = (inbox.objections.subscribe(), RateLimit::default());
    let mut suspended_at = None;
    let failure = loop {
        let ids: Vec<_> = objections
            .borrow_and_update()
            .keys()
            .map(MemberId::to_string)
            .collect();
        let (members, standing) = (ids.join(", "), inbox.standing(own));
        suspended_at.take_if(|_| standing != Standing::Suspended);
        match standing {
            Standing::Accepted => {
                let _ = objections.changed().await;
                continue;
            }
            Standing::Disputed if warnings.allow((), Instant::now()).is_some() => tracing::warn!(
                "remote-peer-ids" = members,
                fix = "compare the members with etcdctl endpoint status, and replace the one that was restored alone or has lost its data",
                "members that are no quorum reject the data of this member"
            ),
            Standing::Suspended
                if suspended_at.get_or_insert_with(Instant::now).elapsed()
                    >= CONFIRMATION_TIMEOUT =>
            {
                break Failure::orderly(format!(
                    "the member has been permanently removed from the cluster, according to {members}, but no quorum confirms \
                     that. If the cluster was recovered without this member, stop this one; if --force-new-cluster was a \
                     mistake, stop the member that used it"
                ));
            }
            Standing::Disputed | Standing::Suspended => {}
            Standing::Removed => {
                inbox.removed.send_replace(true);
                return;
            }
            Standing::Diverged => {
                break Failure::from(Exclusion::Diverged {
                    cause: format!(
                        "the data of this member has diverged from that of a quorum of its cluster ({members}): "
                    ),
                    remedy: rejoin_advice,
                });
            }
        }
        tokio::time::sleep(INTERVAL).await;
    };
    let _ = inbox.failures.send(failure);
}
