//! Ranks accounts by the time used.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::accounts::{Account, AccountKey, Count, Source};
use etcd_base::pb::inspectpb::ClientLoad;

const ROWS_MAX: usize = 100;
/// Connections with less than this part of all time are combined by user and host, so that many short ones add up.
const OWN_ROW_PART: u64 = 20;
/// An estimate for the kernel, TLS and HTTP/2, which do not work within a call.
const NANOSECONDS_PER_BYTE: u64 = 1;

/// Returns the rows, and the number of further ones.
pub(super) fn rows(accounts: Vec<(AccountKey, Arc<Account>)>) -> (Vec<ClientLoad>, u64) {
    let loads: Vec<_> = accounts
        .into_iter()
        .map(|(name, account)| (load(&name, &account), name))
        .collect();
    let total: u64 = loads.iter().map(|(load, _)| load.used_microseconds).sum();
    let mut combined: BTreeMap<AccountKey, ClientLoad> = BTreeMap::new();
    for (load, (user, source)) in loads {
        let has_own_row = load.used_microseconds > total / OWN_ROW_PART;
        let source = if has_own_row { source } else { source.host() };
        let row = combined.entry((user, source));
        row.and_modify(|row| add(row, &load, source))
            .or_insert(load);
    }
    let mut rows: Vec<_> = combined.into_values().collect();
    rows.sort_by_key(|row| Reverse((row.used_microseconds, row.watchers + row.leases)));
    let left_out = rows.len().saturating_sub(ROWS_MAX);
    rows.truncate(ROWS_MAX);
    (rows, left_out as u64)
}

fn load((user, source): &AccountKey, account: &Account) -> ClientLoad {
    let recent = account.recent();
    let gauge = |gauge: &AtomicI64| gauge.load(Ordering::Relaxed).max(0) as u64;
    let transferred = recent[Count::ReceivedBytes as usize] + recent[Count::SentBytes as usize];
    ClientLoad {
        user: user.as_deref().unwrap_or_default().to_owned(),
        address: source.to_string(),
        connections: 1,
        requests: recent[Count::Requests as usize],
        received_bytes: recent[Count::ReceivedBytes as usize],
        sent_bytes: recent[Count::SentBytes as usize],
        used_microseconds: (recent[Count::UsedNanoseconds as usize]
            + transferred * NANOSECONDS_PER_BYTE)
            / 1000,
        delayed: recent[Count::Delayed as usize],
        rejected: recent[Count::Rejected as usize],
        watchers: gauge(&account.watchers),
        leases: gauge(&account.leases),
    }
}

fn add(row: &mut ClientLoad, load: &ClientLoad, source: Source) {
    row.address = source.to_string();
    row.connections += load.connections;
    row.requests += load.requests;
    row.received_bytes += load.received_bytes;
    row.sent_bytes += load.sent_bytes;
    row.used_microseconds += load.used_microseconds;
    row.delayed += load.delayed;
    row.rejected += load.rejected;
    row.watchers += load.watchers;
    row.leases += load.leases;
}
