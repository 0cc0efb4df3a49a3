//! Ranks accounts by the time used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use super::accounts::{Account, AccountKey, Count, Source};
use etcd_base::pb::inspectpb::ClientLoad;

const ROWS_MAX: usize = 100;
/// Connections with less than this part of all time are combined by user and host, so that many
/// short ones add up.
const OWN_ROW_PART: u64 = 20;
/// An estimate for the kernel, TLS and HTTP/2, which do not work within a call.
const NANOSECONDS_PER_BYTE: u64 = 1;

/// Returns the rows, and the number of further ones. `shares` has the account, size and stall time
/// of each share of the memory budget.
pub(super) fn rows(
    accounts: Vec<(AccountKey, Arc<Account>)>,
    shares: &[(Arc<Account>, u64, Duration)],
) -> (Vec<ClientLoad>, u64) {
    let mut memory = HashMap::new();
    for (account, bytes, stalled) in shares {
        let sum: &mut (u64, Duration) = memory.entry(Arc::as_ptr(account)).or_default();
        *sum = (sum.0 + bytes, sum.1.max(*stalled));
    }
    let loads: Vec<_> = accounts
        .into_iter()
        .map(|(name, account)| {
            let memory = memory.get(&Arc::as_ptr(&account)).copied();
            (load(&name, &account, memory.unwrap_or_default()), name)
        })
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
    // A stalled client uses no time, and must not be left out for that.
    let rank = |row: &ClientLoad| Reverse((row.used_microseconds, row.watchers + row.leases));
    rows.sort_by_key(|row| {
        (
            Reverse(if row.stalled_milliseconds > 0 {
                row.memory_bytes
            } else {
                0
            }),
            rank(row),
        )
    });
    let left_out = rows.len().saturating_sub(ROWS_MAX);
    rows.truncate(ROWS_MAX);
    rows.sort_by_key(rank);
    (rows, left_out as u64)
}

fn load(
    (user, source): &AccountKey,
    account: &Account,
    (bytes, stalled): (u64, Duration),
) -> ClientLoad {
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
        memory_bytes: bytes + account.backlog_bytes.load(Ordering::Relaxed),
        stalled_milliseconds: stalled.as_millis() as u64,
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
    row.memory_bytes += load.memory_bytes;
    row.stalled_milliseconds = row.stalled_milliseconds.max(load.stalled_milliseconds);
}
