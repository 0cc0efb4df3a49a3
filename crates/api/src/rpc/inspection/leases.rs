//! Paginated lease details, which etcd only returns one lease at a time.

use futures_util::future::try_join_all;
use tonic::Status;

use crate::rpc::services::Services;
use etcd_base::pb::inspectpb::{Lease, LeasesRequest, LeasesResponse};
use etcd_base::types::LeaseId;
use etcd_core::auth::{Access, Caller};
use etcd_http::grpc::Context;
use etcd_member::node::NodeError;

/// Number of leases in a response.
const LEASES: usize = 20;
/// Maximum number of keys listed for each.
const KEYS_MAX: usize = 20;
/// Number of leases looked at in one step; writes wait meanwhile.
const STEP_LEASES: usize = 1_000;

struct Listed {
    id: LeaseId,
    keys: usize,
    ttl_seconds: i64,
}

impl Services {
    /// Lists leases whose keys the caller may read.
    pub(in crate::rpc) async fn leases(
        &self,
        context: &Context,
        request: LeasesRequest,
    ) -> Result<LeasesResponse, Status> {
        let caller = self.caller(context).await?;
        let mut all = self.readable_leases(caller).await?;
        if request.by_keys {
            all.sort_by_key(|lease| (std::cmp::Reverse(lease.keys), lease.id))
        } else {
            // Only the leader knows about renewals. Elsewhere, those come first that need most of
            // them.
            all.sort_by_cached_key(|lease| {
                let left = self
                    .node
                    .leases
                    .time_to_live(lease.id)
                    .filter(|_| self.leads());
                (left.map_or(lease.ttl_seconds, |(left, _)| left), lease.id)
            })
        }
        let skip = usize::try_from(request.skip).unwrap_or(usize::MAX);
        let page = all.iter().skip(skip).take(LEASES);
        let leases = page.map(async |listed| {
            let left = self.node.leases.left(listed.id, true).await?;
            // Without one, the lease has just ended.
            Ok(left.map(|mut left| {
                left.keys.sort_unstable();
                Lease {
                    id: listed.id.0,
                    granted_ttl: left.granted_seconds,
                    ttl: left.seconds,
                    keys: left.keys.len() as u64,
                    first_keys: Vec::from_iter(left.keys.iter().take(KEYS_MAX).cloned()),
                    last_key: left.keys.pop().unwrap_or_default(),
                }
            }))
        });
        let leases: Result<Vec<_>, NodeError> = try_join_all(leases).await;
        Ok(LeasesResponse {
            header: self.header(),
            leases: leases?.into_iter().flatten().collect(),
            total: all.len() as u64,
        })
    }

    async fn readable_leases(&self, caller: Caller) -> Result<Vec<Listed>, NodeError> {
        let (mut all, mut next) = (Vec::new(), Some(LeaseId(i64::MIN)));
        while let Some(first) = next {
            let caller = caller.clone();
            let step = self.node.storage.ask(move |machine| {
                let mut leases = machine.leases().iter_from(first);
                let some: Vec<_> = leases.by_ref().take(STEP_LEASES).collect();
                let next = leases.next().map(|(id, _)| id);
                let some = some.into_iter().filter(|(_, lease)| {
                    let checked = machine.check_leases(&caller, Access::Read, [*lease]);
                    checked.is_ok()
                });
                let listed = some.map(|(id, lease)| Listed {
                    id,
                    keys: lease.keys.len(),
                    ttl_seconds: lease.ttl_seconds,
                });
                (listed.collect::<Vec<_>>(), next)
            });
            let (some, rest) = step.await?;
            all.extend(some);
            next = rest;
        }
        Ok(all)
    }

    fn leads(&self) -> bool {
        self.node.status().role == etcd_member::node::Role::Leader
    }
}
