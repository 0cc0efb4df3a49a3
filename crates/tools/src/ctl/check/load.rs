//! The write load of a check, its latencies, and the cleanup afterwards.

use std::time::{Duration, Instant};

use rand::RngExt;
use tokio::sync::mpsc;

use crate::global::GlobalFlags;
use crate::global::Spec;
use crate::print::say;
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Flag, Invocation};
use etcd_client::{Client, Deadline, Error, prefix_end};

pub(super) const AUTO_COMPACT: Flag =
    Flag::bool("auto-compact", "compact the history after the check");
pub(super) const AUTO_DEFRAG: Flag =
    Flag::bool("auto-defrag", "defragment the members after the check");

/// Timeout for each clean-up step.
pub(super) const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of clients for each load.
pub(super) const CLIENTS: [usize; 4] = [50, 200, 500, 1000];

/// The load that `--load` names: one of these amounts, and the number of clients.
pub(super) fn load(invocation: &Invocation, amounts: [u64; 4]) -> Result<(u64, usize), Failure> {
    let name = invocation.flags.text("load");
    let at = match name.as_str() {
        "s" | "small" => 0,
        "m" | "medium" => 1,
        "l" | "large" => 2,
        "xl" | "xLarge" => 3,
        _ => {
            let message = format!("unknown load option {name}");
            return Err(Failure::new(code::BAD_FEATURE, message));
        }
    };
    Ok((amounts[at], CLIENTS[at]))
}

/// Requires that there are no keys under a prefix. `quotes` surround the suggested command.
pub(super) async fn must_be_empty(
    client: &Client,
    prefix: &[u8],
    quotes: &str,
) -> Result<(), Failure> {
    let request = pb::RangeRequest {
        key: prefix.to_vec().into(),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        ..Default::default()
    };
    if client.range(request, None).await?.kvs.is_empty() {
        return Ok(());
    }
    let quoted = quote(prefix);
    let plain = etcd_platform::diagnostic::shell_operands(&[prefix]);
    let remove = format!("{quotes}etcdctl del --prefix {plain}{quotes}");
    let message = format!("prefix {quoted} has keys. Delete with {remove} first");
    Err(Failure::new(code::INVALID_INPUT, message))
}

/// Creates the clients of a check and returns the prefix it writes under, which must be empty.
pub(super) async fn prepare(
    invocation: &mut Invocation,
    clients: usize,
    quotes: &str,
) -> Result<(Spec, Vec<Client>, Vec<u8>), Failure> {
    let (spec, _) = invocation.spec().await?;
    let mut connected = Vec::new();
    for _ in 0..clients {
        connected.push(spec.connect().await?);
    }
    let prefix = invocation.flags.bytes("prefix");
    must_be_empty(&connected[0], &prefix, quotes).await?;
    Ok((spec, connected, prefix))
}

/// Makes puts of random keys under a prefix.
pub(super) fn puts(
    prefix: &[u8],
    key_bytes: usize,
    value_bytes: usize,
) -> impl Fn() -> pb::PutRequest + use<> {
    let prefix = prefix.to_vec();
    let value = bytes::Bytes::from(vec![0; value_bytes]);
    move || pb::PutRequest {
        key: random_key(&prefix, key_bytes).into(),
        value: value.clone(),
        ..Default::default()
    }
}

/// A random key under the prefix, zero-padded to this width.
pub(super) fn random_key(prefix: &[u8], width: usize) -> Vec<u8> {
    let mut key = prefix.to_vec();
    let mut number = rand::rng().random_range(0..i64::MAX as u64) << 1;
    while number >= 0x80 {
        key.push(number as u8 | 0x80);
        number >>= 7;
    }
    key.push(number as u8);
    key.resize(prefix.len() + width, 0);
    key
}

/// How long a put took, or why it failed.
pub(super) type Put = Result<Duration, Error>;

/// Starts one task per client to make the puts sent to the channel.
pub(super) fn writers(
    clients: &[Client],
) -> (mpsc::Sender<pb::PutRequest>, mpsc::UnboundedReceiver<Put>) {
    let (requests, receiver) = mpsc::channel::<pb::PutRequest>(clients.len());
    let receiver = std::sync::Arc::new(tokio::sync::Mutex::new(receiver));
    let (results, made) = mpsc::unbounded_channel();
    for client in clients {
        let (client, receiver, results) = (client.clone(), receiver.clone(), results.clone());
        tokio::spawn(async move {
            loop {
                let next = receiver.lock().await.recv().await;
                let Some(request) = next else { return };
                let start = Instant::now();
                let put = client.put(request, None).await;
                if results.send(put.map(|_| start.elapsed())).is_err() {
                    return;
                }
            }
        });
    }
    (requests, made)
}

/// Statistics of all puts.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) took: Vec<Duration>,
    pub(super) errors: std::collections::BTreeMap<String, usize>,
    pub(super) total: Duration,
}

impl Summary {
    pub(super) fn add(&mut self, put: Put) {
        match put {
            Ok(took) => self.took.push(took),
            Err(error) => *self.errors.entry(error.to_string()).or_default() += 1,
        }
    }

    pub(super) fn per_second(&self) -> f64 {
        self.took.len() as f64 / self.total.as_secs_f64().max(f64::EPSILON)
    }

    pub(super) fn slowest_seconds(&self) -> f64 {
        let slowest = self.took.iter().max().copied();
        slowest.unwrap_or_default().as_secs_f64()
    }

    pub(super) fn deviation_seconds(&self) -> f64 {
        let count = self.took.len().max(1) as f64;
        let took = self.took.iter().map(Duration::as_secs_f64);
        let mean = took.clone().sum::<f64>() / count;
        let squares = took.map(|took| (took - mean).powi(2));
        (squares.sum::<f64>() / count).sqrt()
    }

    /// Prints the errors and returns whether there were any.
    pub(super) fn report_errors(&self) -> Result<bool, Failure> {
        if self.errors.is_empty() {
            return Ok(false);
        }
        say("FAIL: too many errors")?;
        for (error, count) in &self.errors {
            say(format_args!("FAIL: ERROR({error}) -> {count}"))?;
        }
        Ok(true)
    }
}

pub(super) fn clean_up_deadline() -> Deadline {
    Some(tokio::time::Instant::now() + CLEAN_UP_TIMEOUT)
}

/// Deletes the written keys and returns the revision of the deletion.
pub(super) async fn delete_all(
    client: &Client,
    prefix: &[u8],
    deadline: Deadline,
) -> Result<i64, Error> {
    let request = pb::DeleteRangeRequest {
        key: prefix.to_vec().into(),
        range_end: prefix_end(prefix).into(),
        prev_kv: false,
    };
    let deleted = client.delete_range(request, deadline).await?;
    Ok(deleted.header.unwrap_or_default().revision)
}

/// Compacts and defragments if requested.
pub(super) async fn compact_and_defragment(
    invocation: &Invocation,
    client: &Client,
    revision: Option<i64>,
) -> Result<(), Failure> {
    if let Some(revision) = revision.filter(|_| invocation.flags.bool("auto-compact")) {
        say(format_args!("Compacting with revision {revision}"))?;
        let request = pb::CompactionRequest {
            revision,
            physical: true,
        };
        client.compact(request, clean_up_deadline()).await?;
        say(format_args!("Compacted with revision {revision}"))?;
    }
    if invocation.flags.bool("auto-defrag") {
        for endpoint in client.endpoints() {
            let quoted = quote(endpoint);
            say(format_args!("Defragmenting {quoted}"))?;
            let (one, request) = (client.at(endpoint)?, pb::DefragmentRequest {});
            // Without a timeout, where etcd gives up after 30 s.
            one.defragment(request, None).await?;
            say(format_args!("Defragmented {quoted}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_counts_what_succeeded() {
        let mut summary = Summary {
            total: Duration::from_secs(2),
            ..Default::default()
        };
        for milliseconds in [100, 300] {
            summary.add(Ok(Duration::from_millis(milliseconds)));
        }
        summary.add(Err(Error::DeadlineExceeded));
        assert_eq!(summary.per_second(), 1.0);
        assert_eq!(summary.slowest_seconds(), 0.3);
        assert!((summary.deviation_seconds() - 0.1).abs() < 1e-9);
        assert_eq!(summary.errors["context deadline exceeded"], 1);
    }

    #[test]
    fn keys_have_the_prefix_and_the_width() {
        let key = random_key(b"p/", 256);
        assert!(key.starts_with(b"p/") && key.len() == 258);
        assert_ne!(key, random_key(b"p/", 256));
    }
}
