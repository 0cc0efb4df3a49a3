//! Distributed tracing: exports spans to an OpenTelemetry collector with OTLP over gRPC.
//!
//! Each gRPC call is a [`CallSpan`], which continues the caller's `traceparent`. While a unary
//! call's handler runs, its span is the [`Parent`] of what the handler waits for.
//!
//! Invariants: without [`start`], each function here only reads one static; requests never wait for
//! the collector, and spans that exceed the SDK's queue of 2,048 are dropped. Spans contain neither
//! keys nor values.

mod exporter;
mod target;

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span, SpanBuilder, SpanKind, Status, TraceContextExt, TracerProvider};
use opentelemetry::{Context, ContextGuard, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use tonic::Code;

pub use exporter::TraceError;
pub use target::TargetError;

/// How long a stopping member waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A longer header is ignored: each span in the exporter's queue has a copy of `tracestate`.
const TRACE_HEADER_BYTES_MAX: usize = 4096;

static TRACING: OnceLock<(SdkTracerProvider, SdkTracer)> = OnceLock::new();

#[derive(Clone, Debug)]
pub struct TraceOptions {
    /// The collector, as a gRPC target.
    pub address: String,
    pub service_name: String,
    /// May be empty.
    pub instance_id: String,
    /// For calls without a `traceparent`; others are sampled if their caller's span is.
    pub samples_per_million: u32,
}

/// Why no collector can be at this address, if so.
pub fn check_address(address: &str) -> Result<(), TargetError> {
    target::parse(address).map(drop)
}

/// Starts to export spans. Needs a runtime; does not wait for a connection.
pub fn start(options: &TraceOptions) -> Result<(), TraceError> {
    let mut resource = Resource::builder().with_service_name(options.service_name.clone());
    if !options.instance_id.is_empty() {
        let id = KeyValue::new("service.instance.id", options.instance_id.clone());
        resource = resource.with_attribute(id);
    }
    let ratio = Sampler::TraceIdRatioBased(f64::from(options.samples_per_million) / 1e6);
    // The SDK takes the settings of its batches from `OTEL_BSP_*`.
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter::Exporter::new(&options.address)?)
        .with_sampler(Sampler::ParentBased(Box::new(ratio)))
        .with_resource(resource.build())
        .build();
    let tracer = provider.tracer("etcd");
    let set = TRACING.set((provider, tracer));
    set.map_err(|_| TraceError::Twice)
}

/// Exports the remaining spans, if the collector takes them soon.
pub async fn flush() {
    if let Some((provider, _)) = TRACING.get() {
        let _ = tokio::task::spawn_blocking(|| provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await;
    }
}

pub fn is_enabled() -> bool {
    TRACING.get().is_some()
}

/// The span of a sampled call.
pub struct CallSpan(Box<Context>);

impl CallSpan {
    /// `path` is `/package.Service/Method`. `None` if the call is not sampled.
    #[inline]
    pub fn begin(
        path: &'static str,
        headers: &HeaderMap,
        remote: Option<SocketAddr>,
    ) -> Option<Self> {
        Self::sample(&TRACING.get()?.1, path, headers, remote)
    }

    fn sample(
        tracer: &SdkTracer,
        path: &'static str,
        headers: &HeaderMap,
        remote: Option<SocketAddr>,
    ) -> Option<Self> {
        let caller =
            TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers));
        let name = path.trim_start_matches('/');
        let builder = SpanBuilder::from_name(name).with_kind(SpanKind::Server);
        let mut span = builder.start_with_context(tracer, &caller);
        if !span.is_recording() {
            return None;
        }
        let (service, method) = name.split_once('/').unwrap_or_default();
        span.set_attributes([
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", service),
            KeyValue::new("rpc.method", method),
        ]);
        span.set_attributes(remote.map(|it| KeyValue::new("client.address", it.ip().to_string())));
        Some(Self(Box::new(caller.with_span(span))))
    }

    /// Makes it the [`Parent::current`] of this thread until the result is dropped.
    pub fn enter(&self) -> ContextGuard {
        Context::clone(&self.0).attach()
    }

    pub fn end(&self, code: Code) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", code as i64));
        // OpenTelemetry's conventions count the other codes as errors of the client.
        use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
        if [
            Unknown,
            DeadlineExceeded,
            Unimplemented,
            Internal,
            Unavailable,
            DataLoss,
        ]
        .contains(&code)
        {
            span.set_status(Status::error(code.description()));
        }
        span.end();
    }
}

/// A sampled span, to which others can be added.
pub struct Parent(Context);

impl Parent {
    /// The span of the call whose handler is running.
    #[inline]
    pub fn current() -> Option<Self> {
        TRACING.get()?;
        Context::map_current(|current| current.has_active_span().then(|| Self(current.clone())))
    }

    /// Adds a span that has ended.
    pub fn child(&self, name: &'static str, start: SystemTime, end: SystemTime) -> Option<Self> {
        let builder = SpanBuilder::from_name(name).with_start_time(start);
        let mut span = builder.start_with_context(&TRACING.get()?.1, &self.0);
        span.end_with_timestamp(end);
        Some(Self(
            Context::new().with_remote_span_context(span.span_context().clone()),
        ))
    }
}

/// A child of the current span, which ends when this is dropped.
pub struct Waiting(Box<(Parent, &'static str, SystemTime)>);

impl Waiting {
    pub fn begin(name: &'static str) -> Option<Self> {
        Some(Self(Box::new((
            Parent::current()?,
            name,
            SystemTime::now(),
        ))))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let (parent, name, start) = &*self.0;
        parent.child(name, *start, SystemTime::now());
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let text = self.0.get(key)?.to_str().ok();
        text.filter(|text| text.len() <= TRACE_HEADER_BYTES_MAX)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}
