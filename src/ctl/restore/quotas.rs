//! Checks a plan against prefix quotas before anything is written. Otherwise a restore could delete keys and then get stuck.

use tonic::Code;

use super::cluster::Connected;
use super::plan::{Remedy, RestorePlan};
use etcd_base::go::{HumanBytes, quote};
use etcd_base::pb::inspectpb::{Quota, QuotasRequest};
use etcd_cli::exit::Failure;
use etcd_client::Error;

/// What a record adds to its key and value, at least. Errors are therefore certain.
const RECORD_BYTES_MIN: u64 = 8;

pub(super) async fn check(cluster: &Connected, plan: &RestorePlan) -> Result<(), Failure> {
    let quotas = match cluster
        .client
        .quotas(QuotasRequest {}, cluster.deadline())
        .await
    {
        Ok(response) => response.quotas,
        // That server has no quotas.
        Err(Error::Rpc {
            code: Code::Unimplemented,
            ..
        }) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    match quotas
        .iter()
        .find_map(|quota| Some((quota, shortage(quota, plan)?)))
    {
        None => Ok(()),
        Some((quota, shortage)) => Err(Failure::error(format!(
            "nothing was written: the prefix {} would need {shortage}; raise its quota with `etcdctl quota set`",
            quote(&quota.prefix)
        ))),
    }
}

fn shortage(quota: &Quota, plan: &RestorePlan) -> Option<String> {
    let usage = quota.usage.unwrap_or_default();
    let (mut keys, mut live, mut written) = (0, 0, 0);
    let writes = plan
        .differences
        .iter()
        .filter(|it| it.is_write() && it.key.starts_with(&quota.prefix));
    for write in writes {
        let record = |value_bytes: usize| (write.key.len() + value_bytes) as u64 + RECORD_BYTES_MIN;
        let after = (write.remedy != Remedy::Delete).then(|| record(write.value.len()));
        let before = write.seen_value_bytes.map(record);
        keys += i64::from(after.is_some()) - i64::from(before.is_some());
        live += after.unwrap_or(0) as i64 - before.unwrap_or(0) as i64;
        written += after.unwrap_or(0);
    }
    let exceeds = |used: u64, growth: i64, limit: Option<u64>| {
        let needed = used.saturating_add_signed(growth);
        limit
            .filter(|limit| growth > 0 && needed > *limit)
            .map(|_| needed)
    };
    let stored_max = quota
        .bytes
        .map(|bytes| bytes.saturating_add(quota.history_bytes()));
    let keys = exceeds(usage.keys, keys, quota.keys).map(|keys| format!("{keys} keys"));
    let live =
        exceeds(usage.live_bytes, live, quota.bytes).map(|bytes| HumanBytes(bytes).to_string());
    let stored = exceeds(
        usage.live_bytes + usage.history_bytes,
        written as i64,
        stored_max,
    );
    keys.or(live)
        .or(stored.map(|bytes| format!("{} including history", HumanBytes(bytes))))
}
