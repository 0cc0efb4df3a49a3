//! Serves the metrics `etcd_backup_*` of one archiver. Members of this server export them from the
//! archivers' reports, but upstream etcd cannot.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::{Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use super::error::{ArchiverError, InvalidMetricsAddress};
use etcd_base::pb::archivepb::ReportRequest;
use etcd_platform::metrics::{encode_text, global};
use etcd_platform::net::Origins;

/// Further connections wait until one of these has ended.
const CONNECTIONS_MAX: usize = 64;
/// Time for a request and its response.
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// Pause after a failed `accept`, as without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const FOREIGN_PAGE: &str =
    "a web page of this origin may not read these metrics: open them by the host's IP address\n";

/// Parses `PORT` or `ADDRESS:PORT`.
pub fn metrics_address(text: &str) -> Result<SocketAddr, InvalidMetricsAddress> {
    let port = text.trim_start_matches(':').parse();
    let address = port.map(|port| (Ipv4Addr::UNSPECIFIED, port).into());
    let address = address.or_else(|_| text.parse());
    address.map_err(|_| InvalidMetricsAddress(text.to_owned()))
}

pub(super) async fn listen(address: &str) -> Result<TcpListener, ArchiverError> {
    let address = metrics_address(address)?;
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| ArchiverError::Metrics { address, source })
}

/// Runs forever.
pub(super) async fn serve(listener: TcpListener, report: impl Fn() -> ReportRequest) {
    let origins = Origins::new(&[], []);
    let respond = |request: http::Request<hyper::body::Incoming>| {
        let mut response = Response::new(String::new());
        if !origins.admits(&request, false) {
            *response.status_mut() = StatusCode::FORBIDDEN;
            *response.body_mut() = FOREIGN_PAGE.to_owned();
        } else if request.uri().path() == "/metrics" {
            let text_format = header::HeaderValue::from_static("text/plain; version=0.0.4");
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_TYPE, text_format);
            *response.body_mut() = text(report());
        } else {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        std::future::ready(Ok::<_, Infallible>(response))
    };
    let accepted = stream::repeat(()).then(|()| listener.accept());
    let serving = accepted.for_each_concurrent(CONNECTIONS_MAX, async |accepted| {
        let Ok((socket, _)) = accepted else {
            return sleep(ACCEPT_PAUSE).await;
        };
        let connection = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(socket), service_fn(respond));
        // A failure concerns only that client.
        let _ = timeout(REQUEST_MAX, connection).await;
    });
    serving.await
}

fn text(report: ReportRequest) -> String {
    let metrics = global();
    let kind = ["continuous"];
    let seconds = |age: Option<u64>| age.map_or(f64::INFINITY, |age| age as f64 / 1000.0);
    metrics.backup_archivers.with(&kind).set(1);
    let failing = metrics.backup_failing.with(&kind);
    failing.set(i64::from(!report.error.is_empty()));
    let recovery_point_age = metrics.backup_recovery_point_age.with(&kind);
    recovery_point_age.set(seconds(report.recovery_point_age_milliseconds));
    let snapshot_age = metrics.backup_snapshot_age.with(&kind);
    snapshot_age.set(seconds(report.snapshot_age_milliseconds));
    let details = report.details.unwrap_or_default();
    if let age @ Some(_) = details.verification_age_milliseconds {
        let verification_age = metrics.backup_verification_age.with(&kind);
        verification_age.set(seconds(age));
        let failed = metrics.backup_verification_failing.with(&kind);
        failed.set(i64::from(!details.verification_error.is_empty()));
    }
    let mut families = metrics.gather();
    families
        .retain(|it| it.name().starts_with("etcd_backup_") || it.name().starts_with("process_"));
    let mut text = String::new();
    encode_text(&families, &mut text);
    text
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_rebound_web_page_gets_no_metrics() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let asking = async {
            for (agent, status) in [("Prometheus/3.0", "200"), ("Mozilla/5.0 Gecko/1", "403")] {
                let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
                let request = format!(
                    "GET /metrics HTTP/1.1\r\nHost: any.example\r\nAccept-Language: en\r\nUser-Agent: {agent}\r\n\r\n"
                );
                socket.write_all(request.as_bytes()).await.unwrap();
                let mut response = String::new();
                socket.read_to_string(&mut response).await.unwrap();
                assert_eq!(response.split(' ').nth(1), Some(status), "{agent}");
            }
        };
        tokio::select! {
            () = serve(listener, ReportRequest::default) => unreachable!(),
            () = asking => {}
        }
    }
}
