//! Checks a plan against prefix quotas before anything is written. Otherwise a restore could delete
//! keys and then get stuck.

use super::plan::{RestoreAction, RestorePlan};
use crate::past::Writable;
use etcd_base::go::{HumanBytes, quote};
use etcd_base::pb::inspectpb::Quota;
use etcd_cli::exit::Failure;

/// Bounds for what a record adds to its key and value. Growth is underestimated, so that no restore
/// that fits is rejected.
const RECORD_BYTES_MIN: u64 = 8;
const RECORD_BYTES_MAX: u64 = 56;

pub(super) async fn check(cluster: &impl Writable, plan: &RestorePlan) -> Result<(), Failure> {
    let quotas = cluster.quotas().await?;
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
        .filter(|it| it.is_write() && it.key().starts_with(&quota.prefix));
    for write in writes {
        let record =
            |value_bytes: usize, overhead: u64| (write.key().len() + value_bytes) as u64 + overhead;
        let is_deletion = write.action == RestoreAction::Delete;
        let after = (!is_deletion).then(|| record(write.value().len(), RECORD_BYTES_MIN));
        let overhead = if is_deletion {
            RECORD_BYTES_MAX
        } else {
            RECORD_BYTES_MIN
        };
        let before = write
            .seen
            .as_ref()
            .map(|_| record(write.seen_value_bytes, overhead));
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

#[cfg(test)]
mod tests {
    use super::super::plan::{Difference, Wanted, WriteStatus};
    use super::*;
    use crate::past::StateOrigin;
    use etcd_base::pb::KeyValueFields;
    use etcd_base::pb::inspectpb::Usage;

    #[test]
    fn deletions_of_small_keys_make_room_for_their_whole_records() {
        let pair = |bytes| KeyValueFields {
            value: vec![0; bytes].into(),
            ..KeyValueFields::default()
        };
        let write = |action, value_bytes, seen_value_bytes: Option<usize>| Difference {
            wanted: Wanted::always("a".into(), Some(pair(value_bytes))),
            action,
            seen: seen_value_bytes.map(pair),
            seen_value_bytes: seen_value_bytes.unwrap_or(0),
            written_revision: 0,
            merged: None,
            is_lease_gone: false,
            status: WriteStatus::Pending,
        };
        // A hundred leased records of 25 bytes each.
        let quota = Quota {
            bytes: Some(2500),
            history_bytes: Some(1 << 20),
            usage: Some(Usage {
                keys: 100,
                live_bytes: 2500,
                ..Usage::default()
            }),
            ..Quota::default()
        };
        let fits = |value_bytes| {
            let mut plan = RestorePlan::new(StateOrigin {
                kind: "file",
                revision: 0,
                time: None,
            });
            plan.differences = vec![write(RestoreAction::Delete, 0, Some(0)); 100];
            plan.differences
                .push(write(RestoreAction::Create, value_bytes, None));
            shortage(&quota, &plan).is_none()
        };
        assert_eq!([2400, 10_000].map(fits), [true, false]);
    }
}
