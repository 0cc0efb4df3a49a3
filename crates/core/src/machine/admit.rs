//! Decides whether a request may be applied at all, with etcd's checks in etcd's order.

use super::apply_level::rules;
use super::{ApplyError, Command, Machine};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{AlarmType, PutRequest, RequestHeader, RequestOp, TxnRequest};

/// Assumed overhead of a put besides key and value.
const PUT_OVERHEAD_BYTES: i64 = 256;
/// Assumed size of a lease.
const LEASE_BYTES: i64 = 64;

/// The assumed size of a command; 0 if the storage quota never rejects it.
pub fn cost_bytes(command: &Command) -> i64 {
    match command {
        Command::Put(put) => put_cost_bytes(put),
        Command::Txn(txn) => txn_cost_bytes(txn),
        Command::LeaseGrant(_) => LEASE_BYTES,
        _ => 0,
    }
}

fn put_cost_bytes(put: &PutRequest) -> i64 {
    put.key.len() as i64 + put.value.len() as i64 + PUT_OVERHEAD_BYTES
}

/// The more expensive branch counts.
fn txn_cost_bytes(txn: &TxnRequest) -> i64 {
    branch_cost_bytes(&txn.success).max(branch_cost_bytes(&txn.failure))
}

fn branch_cost_bytes(ops: &[RequestOp]) -> i64 {
    ops.iter()
        .map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put_cost_bytes(put),
            Some(Request::RequestTxn(txn)) => txn_cost_bytes(txn),
            _ => 0,
        })
        .sum()
}

impl Machine {
    /// Rejects commands that alarms or missing permissions forbid. Otherwise returns whether the
    /// command exceeds the quota: it is applied nevertheless, so that members with different quotas
    /// stay consistent.
    pub(super) fn admit(
        &self,
        header: RequestHeader,
        command: &Command,
    ) -> Result<bool, ApplyError> {
        if self.alarms.is_raised(AlarmType::Corrupt) && is_stopped_by_corruption(command) {
            return Err(ApplyError::Corrupt);
        }
        let cost_bytes = cost_bytes(command);
        if cost_bytes > 0 && self.alarms.is_raised(AlarmType::Nospace) {
            return Err(ApplyError::NoSpace);
        }
        if self.auth.is_enabled() {
            self.check_rights(rules(&header), &header.into(), command)?;
        }
        let quota = self.config.quota_bytes.filter(|_| cost_bytes > 0);
        let exceeds = |bytes| quota.is_some_and(|quota| bytes + cost_bytes >= quota);
        Ok(exceeds(self.size_bytes) && exceeds(self.counted_bytes()))
    }
}

fn is_stopped_by_corruption(command: &Command) -> bool {
    matches!(
        command,
        Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Range(_)
            | Command::Compaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseRevoke(_)
    )
}
