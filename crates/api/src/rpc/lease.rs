//! The Lease service.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use http_body::Body;
use prost::Message;
use tonic::Status;

use super::audit::Outcome;
use super::caller::Credentials;
use super::listing::Listing;
use super::services::Services;
use etcd_base::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use etcd_base::types::LeaseId;
use etcd_core::auth::{Access, Right};
use etcd_core::machine::Command;
use etcd_http::grpc::{Context, FromStream, MessageSource, Messages};
use etcd_member::node::LeaseLeft;
use etcd_platform::metrics;

/// Number of leases renewed at once. Their IDs must fit into a request to the leader.
const RENEWALS_MAX: usize = 1000;

impl Services {
    pub(super) async fn lease_grant(
        &self,
        context: &Context,
        mut request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.id == 0 {
            request.id = self.new_lease_id();
        }
        let grant = Command::LeaseGrant(request);
        self.check_quota(&grant).await?;
        let granted: LeaseGrantResponse = self.propose(context, grant).await?;
        self.node
            .leases
            .claim(&context.meter, &[LeaseId(granted.id)]);
        Ok(granted)
    }

    pub(super) fn new_lease_id(&self) -> i64 {
        loop {
            match self.node.next_request_id() & i64::MAX as u64 {
                0 => {}
                id => return id as i64,
            }
        }
    }

    pub(super) async fn lease_revoke(
        &self,
        context: &Context,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        self.propose(context, Command::LeaseRevoke(request)).await
    }

    pub(super) async fn lease_time_to_live(
        &self,
        context: &Context,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let caller = self.caller(context).await?;
        if request.keys {
            let lease = Some(LeaseId(request.id));
            self.node
                .leases
                .check_permissions(&caller, Access::Read, lease)
                .await?;
        }
        let left = self.node.leases.left(LeaseId(request.id), request.keys);
        let left = left.await?.unwrap_or(LeaseLeft {
            seconds: -1,
            ..LeaseLeft::default()
        });
        Ok(LeaseTimeToLiveResponse {
            header: self.header(),
            id: request.id,
            ttl: left.seconds,
            granted_ttl: left.granted_seconds,
            keys: left.keys,
        })
    }

    pub(super) async fn lease_leases(
        &self,
        context: &Context,
        _: LeaseLeasesRequest,
    ) -> Result<EncodedLeases, Status> {
        let caller = self.caller(context).await?;
        self.node
            .leases
            .check_permissions(&caller, Access::Read, None)
            .await?;
        let read = self.node.begin_read(&context.meter).await?;
        let (node, header) = (self.node.clone(), self.header());
        let leases = read.step(move |_| {
            let leases = node.leases.by_expiry().map(|id| LeaseStatus { id: id.0 });
            let response = LeaseLeasesResponse {
                header,
                leases: leases.collect(),
            };
            response.encode_to_vec()
        });
        Ok(EncodedLeases(leases.await?))
    }

    /// Requests that arrive together are handled together, because a follower has to ask the leader
    /// each time, and the leader the other members.
    pub(super) fn lease_keep_alive<B>(
        self: &Arc<Self>,
        context: &Context,
        requests: Messages<B>,
    ) -> Result<impl MessageSource + use<B>, Status>
    where
        B: Body<Data = Bytes> + Unpin + Send,
    {
        self.admit_renewals(context)?;
        let start = Some((self.clone(), Credentials::of(context), requests));
        let responses = futures_util::stream::unfold(start, |state| async move {
            let (services, credentials, mut requests) = state?;
            let batch = requests.next_batch(RENEWALS_MAX).await;
            let responses = services.keep_alive(&credentials, batch).await;
            let is_last = responses.last()?.is_err();
            let next = (!is_last).then_some((services, credentials, requests));
            Some((futures_util::stream::iter(responses), next))
        });
        Ok(FromStream::new(responses.flatten()))
    }

    /// Renews leases up to the first error.
    async fn keep_alive(
        &self,
        credentials: &Credentials,
        requests: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ) -> Vec<Result<LeaseKeepAliveResponse, Status>> {
        let (mut leases, mut rejected) = (Vec::with_capacity(requests.len()), None);
        for request in requests {
            match self.may_keep_alive(credentials, request).await {
                Ok(lease) => leases.push(lease),
                Err(status) => {
                    rejected = Some(Err(status));
                    break;
                }
            }
        }
        if leases.is_empty() {
            return rejected.into_iter().collect();
        }
        // Take the header first: its revision must not be one at which a lease was already gone.
        let header = self.header();
        let mut responses = Vec::with_capacity(leases.len() + 1);
        match self.node.leases.keep_alive(&leases).await {
            Ok(ttls) => {
                self.node.leases.claim(&credentials.meter, &leases);
                let renewed = leases.iter().zip(ttls);
                responses.extend(
                    renewed
                        .map(|(&LeaseId(id), ttl)| Ok(LeaseKeepAliveResponse { header, id, ttl })),
                );
                responses.extend(rejected);
            }
            Err(error) => responses.push(Err(error.into())),
        }
        responses
    }

    async fn may_keep_alive(
        &self,
        credentials: &Credentials,
        request: Result<LeaseKeepAliveRequest, Status>,
    ) -> Result<LeaseId, Status> {
        let lease = match request {
            Ok(request) => LeaseId(request.id),
            Err(status) => {
                if status.code() != tonic::Code::Cancelled {
                    let labels = ["lease-keepalive", "receive"];
                    metrics::global().stream_failures.with(&labels).inc();
                }
                return Err(status);
            }
        };
        if self.node.is_auth_enabled() {
            // Users and tokens may have changed since the last message. Boxed for the same reason
            // as in `node::leases`.
            let checked = async {
                let caller = self.identify(credentials, Right::User).await?;
                let checked =
                    self.node
                        .leases
                        .check_permissions(&caller, Access::Write, Some(lease));
                Ok::<_, Status>(checked.await?)
            };
            let request = LeaseKeepAliveRequest { id: lease.0 };
            Box::pin(checked)
                .await
                .inspect_err(|status| self.audit_message(credentials, &request, Err(status)))?;
        }
        Ok(lease)
    }
}

/// The list of all leases. Encoded on a thread for long reads, since there may be a million.
pub(super) struct EncodedLeases(Vec<u8>);

impl Outcome for EncodedLeases {}

impl Listing for EncodedLeases {
    fn encoded(self) -> Vec<u8> {
        self.0
    }
}
