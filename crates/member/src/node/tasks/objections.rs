//! Warns, or stops this member, when other members reject it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::node::error::{Exclusion, Failure};
use crate::node::tasks::inbox::Inbox;
use etcd_base::types::MemberId;
use etcd_core::reaction::rejection::Standing;
use etcd_platform::logging::RateLimit;

/// The verdict also depends on the membership, which may change while objections stand.
const INTERVAL: Duration = Duration::from_millis(100);

/// Ends when it has stopped the member.
pub(crate) async fn run(inbox: Arc<Inbox>, rejoin_advice: String) {
    let (mut objectors, warnings) = (inbox.objectors.subscribe(), RateLimit::default());
    let members = loop {
        let ids = Vec::from_iter(
            objectors
                .borrow_and_update()
                .iter()
                .map(MemberId::to_string),
        );
        let members = ids.join(", ");
        match inbox.standing() {
            Standing::Accepted => {
                let _ = objectors.changed().await;
                continue;
            }
            Standing::Disputed if warnings.allow((), Instant::now()).is_some() => tracing::warn!(
                "remote-peer-ids" = members,
                fix = "compare the members with etcdctl endpoint status, and replace the one that was restored alone or has lost its data; \
                       without a quorum, run etcd cluster recover on a member with the right data, or restore all with the same program",
                "members that are no quorum reject the data of this member"
            ),
            Standing::Disputed => {}
            Standing::Diverged => break members,
        }
        tokio::time::sleep(INTERVAL).await;
    };
    let _ = inbox.failures.send(Failure::from(Exclusion::Diverged {
        members,
        rejoin_advice,
    }));
}
