//! Key prefixes, and how long it takes to count the keys under them.
//!
//! Servers do not report latencies by prefix. Counting the keys of a prefix uses the same index as
//! reading them, so the time it takes shows which prefixes are expensive, at the cost of one small
//! request each.

use bytes::Bytes;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etcd_base::pb::inspectpb::LevelRequest;
use etcd_base::pb::inspectpb::level_request::Order;
use etcd_client::{ALL_KEYS, Client, Deadline, prefix_end};
use serde::Serialize;
use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

/// Maximum number of prefixes examined, and shown.
const PREFIXES_MAX: usize = 100;
const SHOWN_MAX: usize = 10;

/// Number of slash-separated parts that form the prefix of a key.
const DEPTH: usize = 2;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A prefix and the result of counting its keys.
#[derive(Serialize)]
pub(super) struct Counted {
    prefix: String,
    keys: i64,
    seconds: f64,
}

/// Counts the keys of each prefix; slowest first.
pub(super) async fn slowest(client: &Client) -> Vec<Counted> {
    let prefixes = match largest(client).await {
        Some(largest) => largest,
        None => first(client).await,
    };
    let mut counted = Vec::new();
    for prefix in prefixes {
        let end = prefix_end(&prefix);
        let start = Instant::now();
        let request = RangeRequest {
            count_only: true,
            ..from(&prefix, &end)
        };
        let Some(response) = ask(client, request).await else {
            break;
        };
        counted.push(Counted {
            prefix: prefix.escape_ascii().to_string(),
            keys: response.count,
            seconds: start.elapsed().as_secs_f64(),
        });
    }
    counted.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    counted.truncate(SHOWN_MAX);
    counted
}

/// The prefixes with most keys; `None` if the server is upstream etcd, which does not report them.
async fn largest(client: &Client) -> Option<Vec<Vec<u8>>> {
    let level = async |prefix| {
        let request = LevelRequest {
            prefix,
            order: Order::Keys as i32,
            limit: SHOWN_MAX as u32,
            ..Default::default()
        };
        let rows = client.level(request, deadline()).await.ok()?.rows;
        let rows = rows.into_iter();
        let rows = rows.map(|row| (row.usage.unwrap_or_default().keys, row.name));
        Some(rows.collect::<Vec<_>>())
    };
    let mut found = Vec::new();
    for (keys, name) in level(Bytes::new()).await? {
        if name.len() > 1 && name.ends_with(b"/") {
            found.extend(level(name).await?)
        } else {
            found.push((keys, name))
        }
    }
    found.sort_by_key(|(keys, _)| Reverse(*keys));
    found.truncate(SHOWN_MAX);
    Some(found.into_iter().map(|(_, name)| name.to_vec()).collect())
}

/// The first prefixes in the order of their names.
async fn first(client: &Client) -> Vec<Vec<u8>> {
    let (mut prefixes, mut next) = (Vec::new(), b"\0".to_vec());
    while prefixes.len() < PREFIXES_MAX
        && let Some(prefix) = next_prefix(client, &next).await
    {
        next = prefix_end(&prefix);
        prefixes.push(prefix);
        if next == ALL_KEYS {
            break;
        }
    }
    prefixes
}

/// The prefix of the first key from this one on.
async fn next_prefix(client: &Client, key: &[u8]) -> Option<Vec<u8>> {
    let request = RangeRequest {
        limit: 1,
        keys_only: true,
        ..from(key, ALL_KEYS)
    };
    let first = ask(client, request).await?.kvs.into_iter().next()?;
    Some(prefix_of(&first.into_fields().key))
}

pub(super) fn draw(counted: &[Counted]) -> String {
    let mut out =
        "\nSLOWEST PREFIXES                                        KEYS      TIME\n".to_owned();
    for Counted {
        prefix,
        keys,
        seconds,
    } in counted
    {
        let milliseconds = seconds * 1000.0;
        let _ = writeln!(out, "{prefix:<50} {keys:>9}  {milliseconds:>5.1} ms");
    }
    out
}

/// Serializable, because monitoring a member should not add to the load of the leader.
fn from(key: &[u8], range_end: &[u8]) -> RangeRequest {
    RangeRequest {
        key: key.to_vec().into(),
        range_end: range_end.to_vec().into(),
        serializable: true,
        ..Default::default()
    }
}

async fn ask(client: &Client, request: RangeRequest) -> Option<RangeResponse> {
    client.range(request, deadline()).await.ok()
}

fn deadline() -> Deadline {
    Some(tokio::time::Instant::now() + TIMEOUT)
}

/// The key up to its second slash, not counting a leading one; a key with fewer slashes is its own
/// prefix.
fn prefix_of(key: &[u8]) -> Vec<u8> {
    let slashes = (1..key.len()).filter(|at| key[*at] == b'/');
    match slashes.take(DEPTH).last() {
        Some(at) => key[..=at].to_vec(),
        None => key.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_the_first_parts_of_keys() {
        assert_eq!(prefix_of(b"/registry/pods/default/a"), b"/registry/pods/");
        assert_eq!(prefix_of(b"app/x"), b"app/");
        assert_eq!(prefix_of(b"plain"), b"plain");
    }
}
