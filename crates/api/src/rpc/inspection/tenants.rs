//! The load by client, and the quotas of prefixes.

use tonic::Status;

use crate::rpc::services::Services;
use crate::rpc::status;
use etcd_base::keys::prefix_end;
use etcd_base::pb::inspectpb::{
    ClientsRequest, ClientsResponse, Quota, QuotasRequest, QuotasResponse,
};
use etcd_core::auth::{Access, Caller};
use etcd_http::grpc::Context;

impl Services {
    pub(in crate::rpc) async fn clients(
        &self,
        context: &Context,
        _: ClientsRequest,
    ) -> Result<ClientsResponse, Status> {
        self.admit_learner(context)?;
        self.caller(context).await?;
        Ok(self.node.clients().report())
    }

    pub(in crate::rpc) async fn quotas(
        &self,
        context: &Context,
        _: QuotasRequest,
    ) -> Result<QuotasResponse, Status> {
        self.check_call(context)?;
        self.node.read_index().await?;
        let caller = self.caller(context).await?;
        self.node
            .view()
            .auth
            .readable(&caller)
            .map_err(status::of)?;
        Ok(QuotasResponse {
            header: self.header(),
            quotas: self.readable_quotas(&caller),
            auto_compaction: Some(self.node.has_auto_compaction()),
            storage_quota_bytes: self
                .limits
                .quota_bytes
                .map_or(0, |bytes| bytes.max(0) as u64),
        })
    }

    /// The quotas of the prefixes that the caller may read entirely.
    pub(super) fn readable_quotas(&self, caller: &Caller) -> Vec<Quota> {
        let view = self.node.view();
        let quotas = view.quotas.iter().flat_map(|quotas| quotas.iter());
        let readable = quotas.filter(|(quota, _)| {
            view.auth
                .check(
                    caller,
                    Access::Read,
                    &quota.prefix,
                    &prefix_end(&quota.prefix),
                )
                .is_ok()
        });
        let shown = readable.map(|(quota, usage)| Quota {
            prefix: quota.prefix.clone(),
            keys: quota.keys,
            bytes: quota.bytes,
            history_bytes: quota.bytes.map(|_| quota.history_bytes),
            usage: Some(usage),
        });
        shown.collect()
    }
}
