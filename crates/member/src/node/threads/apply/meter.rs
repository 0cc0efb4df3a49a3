//! Metrics and log lines about applying requests.

use std::time::{Duration, Instant};

use prost::Message;

use etcd_base::pb::etcdserverpb::InternalRaftRequest;
use etcd_base::pb::raftpb::Entry;
use etcd_base::pb::text::Redacted;
use etcd_core::machine::{ApplyError, Command, KeySpaceError, Response};
use etcd_core::mvcc::Operations;
use etcd_core::quota;
use etcd_platform::logging::GoDuration;
use etcd_platform::metrics::{self, Request};

/// Measurements of the apply thread.
pub(crate) struct ApplyMeter {
    /// Requests that take longer are logged.
    slow_after: Duration,
    /// Operations already counted in metrics.
    counted: Operations,
}

/// A request being applied.
pub(crate) struct Measured {
    kind: Request,
    began: Instant,
}

impl ApplyMeter {
    pub(crate) fn new(slow_after: Duration) -> Self {
        Self {
            slow_after,
            counted: Operations::default(),
        }
    }

    /// Starts timing a command.
    pub(crate) fn begin(command: &Command) -> Measured {
        Measured {
            kind: command.into(),
            began: Instant::now(),
        }
    }

    /// Ends measuring with the result, and returns the time taken.
    pub(crate) fn end(
        &self,
        measured: &Measured,
        entry: &Entry,
        result: &Result<Response, ApplyError>,
    ) -> Duration {
        let took = measured.began.elapsed();
        // This is normal if several clients compact.
        let compacted = ApplyError::Mvcc(KeySpaceError::Compacted);
        let failure = result.as_ref().err().filter(|error| **error != compacted);
        metrics::global().observe_apply(measured.kind, failure.is_none(), took.as_secs_f64());
        if took > self.slow_after {
            metrics::global().slow_apply.inc();
            tracing::warn!(
                took = %GoDuration::from(took),
                "expected-duration" = %GoDuration::from(self.slow_after),
                prefix = "",
                request = request_text(entry),
                response = response_text(result),
                error = result.as_ref().err().map(tracing::field::display),
                "apply request took too long"
            );
        }
        if let Some(error) = failure.filter(|_| !is_guarded(entry)) {
            tracing::warn!(
                took = %GoDuration::from(took),
                request = request_text(entry),
                response = response_text(result),
                %error,
                "failed to apply request"
            );
        }
        took
    }

    /// Adds the latest key operations to the metrics.
    pub(crate) fn count(&mut self, operations: Operations) {
        let before = std::mem::replace(&mut self.counted, operations);
        let metrics = metrics::global();
        for (counter, now, then) in [
            (&metrics.puts, operations.puts, before.puts),
            (&metrics.deletes, operations.deletes, before.deletes),
            (&metrics.ranges, operations.ranges, before.ranges),
            (&metrics.txns, operations.txns, before.txns),
        ] {
            if now != then {
                counter.add(now - then);
            }
        }
        metrics.put_bytes.set(operations.put_bytes as i64);
    }
}

/// Whether it is a transaction that was meant to fail if it exceeds a quota; the member that
/// proposed it reports that.
fn is_guarded(entry: &Entry) -> bool {
    let request = InternalRaftRequest::decode(entry.data.clone()).unwrap_or_default();
    matches!(&request.command, Some(Command::Txn(txn)) if quota::is_guarded(txn))
}

/// Decodes the request again: this is rare, and applying has consumed it.
fn request_text(entry: &Entry) -> String {
    let request = InternalRaftRequest::decode(entry.data.clone()).unwrap_or_default();
    Redacted(&request).to_string()
}

fn response_text(result: &Result<Response, ApplyError>) -> String {
    let bytes = result.as_ref().ok().and_then(Response::encoded_len);
    bytes.map_or_else(String::new, |bytes| format!("size:{bytes}"))
}
