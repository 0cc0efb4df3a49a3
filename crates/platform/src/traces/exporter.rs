//! The OTLP exporter, with a log line when the collector fails or recovers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use opentelemetry_otlp::WithTonicConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use tonic::transport::Endpoint;

use super::target::{self, TargetError};
use crate::net::{Address, dial};

/// OpenTelemetry's default for an export.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why the export of spans cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("cannot export traces to {address}: {source}")]
    Exporter {
        address: String,
        source: opentelemetry_otlp::ExporterBuildError,
    },
    #[error("tracing is already started")]
    Twice,
}

#[derive(Debug)]
pub(super) struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    address: String,
    is_failing: AtomicBool,
}

impl Exporter {
    /// As in etcd, the connection has no TLS.
    pub(super) fn new(address: &str) -> Result<Self, TraceError> {
        let collector = target::parse(address)?;
        // Proxies in front of a collector route by `:authority`.
        let named = match &collector {
            Address::Tcp(host, _) if !host.is_empty() => format!("http://{collector}").parse().ok(),
            _ => None,
        };
        let endpoint = named.unwrap_or_else(|| Endpoint::from_static("http://localhost"));
        let connect = tower::service_fn(move |_: http::Uri| {
            let collector = collector.clone();
            async move { dial(&collector, None, TIMEOUT).await.map(TokioIo::new) }
        });
        let otlp = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(
                endpoint
                    .timeout(TIMEOUT)
                    .connect_with_connector_lazy(connect),
            )
            .build();
        Ok(Self {
            otlp: otlp.map_err(|source| TraceError::Exporter {
                address: address.to_owned(),
                source,
            })?,
            address: address.to_owned(),
            is_failing: AtomicBool::new(false),
        })
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exported = self.otlp.export(batch).await;
        let was_failing = self.is_failing.swap(exported.is_err(), Ordering::Relaxed);
        match (&exported, was_failing) {
            (Err(error), false) => tracing::warn!(
                address = self.address,
                %error,
                "cannot export traces; spans are dropped until the collector is reachable"
            ),
            (Ok(()), true) => tracing::info!(address = self.address, "exporting traces again"),
            _ => {}
        }
        exported
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.otlp.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
