//! Log lines about slow requests: `request stats` for unary calls (for all of them at debug level),
//! and `apply request took too long` for reads, even though they are served from a view and not
//! applied.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::ZonedDateTime;
use prost::Message;
use tonic::Status;

use super::audit::Outcome;
use super::kv_response::{DeleteResponsePieces, TxnResponsePieces};
use super::read::ReadResponse;
use super::services::Services;
use etcd_accounting::CallStage;
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, PutResponse, RangeRequest, TxnRequest,
};
use etcd_base::pb::text::Redacted;
use etcd_http::grpc::Context;
use etcd_platform::logging::GoDuration;
use etcd_platform::metrics::{self, Request};
use etcd_platform::net::address_text;

/// Logs the calls of one method.
pub(super) struct Slow {
    pub(super) services: Arc<Services>,
    pub(super) path: &'static str,
}

/// Request and response sizes in a log line. Only KV calls have them.
pub(super) struct Sizes {
    requests: i64,
    request_bytes: i64,
    responses: i64,
    response_bytes: i64,
    content: String,
}

impl Default for Sizes {
    fn default() -> Self {
        let content = String::new();
        Self {
            requests: -1,
            request_bytes: -1,
            responses: -1,
            response_bytes: -1,
            content,
        }
    }
}

impl Slow {
    /// Logs a call if it was slow. Takes the request in encoded form and only decodes it if needed.
    pub(super) fn log<R>(
        self,
        context: &Context,
        took: Duration,
        request: Bytes,
        response: Option<&R>,
        sizes: fn(Bytes, Option<&R>) -> Sizes,
    ) {
        if tracing::enabled!(tracing::Level::DEBUG)
            || took > self.services.limits.warning_unary_duration
        {
            self.emit(context, took, &sizes(request, response));
        }
    }

    fn emit(self, context: &Context, took: Duration, sizes: &Sizes) {
        // Other calls do not mark their stages, or mostly wait for a lock.
        let is_kv = self.path.starts_with("/etcdserverpb.KV/");
        let is_basic = self.path.starts_with("/etcdserverpb.");
        let times = context
            .meter
            .times()
            .filter(|it| is_kv || is_basic && it.in_raft().is_some());
        let sync = times.map(|it| {
            it.in_raft()
                .map_or(Duration::ZERO, |it| self.services.node.sync_time(&it))
        });
        let spent = |stage| times.map(|it| it.spent(stage));
        let raft = spent(CallStage::Raft)
            .zip(sync)
            .map(|(all, sync)| all.saturating_sub(sync));
        let text = |time: Option<Duration>| time.map(|it| GoDuration::from(it).to_string());
        let now = ZonedDateTime::now();
        let started = now.checked_sub(took).unwrap_or(now);
        macro_rules! emit {
            ($level:ident) => {
                tracing::$level!(
                    "start time" = go_time(&started),
                    "time spent" = %GoDuration::from(took),
                    remote = address_text(context.remote),
                    "response type" = self.path,
                    "request count" = sizes.requests,
                    "request size" = sizes.request_bytes,
                    "response count" = sizes.responses,
                    "response size" = sizes.response_bytes,
                    "request content" = sizes.content,
                    "admission time" = text(spent(CallStage::Admission)),
                    "raft time" = text(raft),
                    "sync time" = text(sync),
                    "apply time" = text(spent(CallStage::Apply)),
                    "cold read time" = text(spent(CallStage::ColdRead)),
                    "response time" = text(spent(CallStage::Response)),
                    "request stats"
                )
            };
        }
        if tracing::enabled!(tracing::Level::DEBUG) {
            emit!(debug)
        } else {
            emit!(warn)
        }
    }
}

/// A time in the format of the log's `ts`.
fn go_time(time: &ZonedDateTime) -> String {
    let text = time.strftime("%Y-%m-%dT%H:%M:%S.%6f").to_string();
    match time.offset().seconds() {
        0 => text + "Z",
        _ => text + &time.strftime("%z").to_string(),
    }
}

fn bytes(message: Option<&impl Message>) -> i64 {
    message.map_or(0, |message| message.encoded_len() as i64)
}

pub(super) fn other<R>(_: Bytes, _: Option<&R>) -> Sizes {
    Sizes::default()
}

pub(super) fn range(request: Bytes, response: Option<&ReadResponse>) -> Sizes {
    let request = RangeRequest::decode(request).unwrap_or_default();
    Sizes {
        requests: 0,
        request_bytes: bytes(Some(&request)),
        responses: response.map_or(0, |response| response.about.count),
        response_bytes: response.map_or(0, |response| response.encoded_len() as i64),
        content: Redacted(&request).to_string(),
    }
}

pub(super) fn put(request: Bytes, response: Option<&PutResponse>) -> Sizes {
    let request = PutRequest::decode(request).unwrap_or_default();
    Sizes {
        requests: 1,
        request_bytes: bytes(Some(&request)),
        responses: 0,
        response_bytes: bytes(response),
        content: Redacted(&request).to_string(),
    }
}

pub(super) fn delete_range(request: Bytes, response: Option<&DeleteResponsePieces>) -> Sizes {
    let request = DeleteRangeRequest::decode(request).unwrap_or_default();
    Sizes {
        requests: 0,
        request_bytes: bytes(Some(&request)),
        responses: response.map_or(0, DeleteResponsePieces::deleted),
        response_bytes: response.map_or(0, |response| response.encoded_len() as i64),
        content: Redacted(&request).to_string(),
    }
}

pub(super) fn txn(request: Bytes, response: Option<&TxnResponsePieces>) -> Sizes {
    let request = TxnRequest::decode(request).unwrap_or_default();
    let (mut requests, mut request_bytes) = (0, 0);
    if let Some(response) = response {
        let ops = if response.outcomes().first() == Some(&true) {
            &request.success
        } else {
            &request.failure
        };
        requests = ops.len() as i64;
        request_bytes = ops.iter().map(|op| op.encoded_len() as i64).sum();
    }
    Sizes {
        requests,
        request_bytes,
        responses: 0,
        response_bytes: response.map_or(0, |response| response.encoded_len() as i64),
        content: Redacted(&request).to_string(),
    }
}

/// Logs a read that took `took`, which is longer than `expected`.
pub(super) fn log_read(
    kind: Request,
    took: Duration,
    expected: Duration,
    request: impl Display,
    result: &Result<ReadResponse, Status>,
) {
    let response = result.as_ref().map(|outcome| {
        let pairs = outcome.about.pairs.iter();
        let counts = pairs.map(|pairs| format!("range_response_count:{pairs}"));
        let (counts, bytes) = (counts.collect::<Vec<_>>().join(" "), outcome.stored_len());
        match kind {
            Request::Range => format!("{counts} size:{bytes}"),
            _ => format!("responses:<{counts}> size:{bytes}"),
        }
    });
    let prefix = match kind {
        Request::Range => "read-only range ",
        _ => "read-only txn ",
    };
    metrics::global().slow_apply.inc();
    let error = response.as_ref().err().map(|status| {
        // The store's text, not the one sent to clients.
        let text = status.message();
        text.strip_prefix("etcdserver: ").unwrap_or(text)
    });
    tracing::warn!(
        took = %GoDuration::from(took),
        "expected-duration" = %GoDuration::from(expected),
        prefix,
        request = request.to_string(),
        response = response.as_deref().unwrap_or_default(),
        error,
        "apply request took too long"
    );
}
