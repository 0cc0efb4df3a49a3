//! A listener whose requests all go to one handler: gRPC, JSON and pages alike.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};

use super::accept::{Audience, Opened, Serving, serve};
use super::bind::Bound;
use super::connection::{Http2Settings, RemoteEnd, run_http2};
use super::http1::{Idle, run_http1};
use super::request_body::IncomingBody;
use etcd_base::types::BoxError;
use etcd_platform::tls;

/// Serves HTTP/1 and HTTP/2 until shutdown: with TLS if it is configured, in plaintext otherwise.
pub fn serve_requests<A, F, B>(
    bound: Bound,
    serving: &Serving,
    audience: Audience,
    tls: Option<Arc<tls::Server>>,
    http2: Http2Settings,
    handler: A,
) where
    A: Fn(&Arc<RemoteEnd>, Request<IncomingBody>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (shutdown, http2, plain) = (serving.shutdown.clone(), Arc::new(http2), tls.is_none());
    let run = move |Opened { is_http2, io }, remote: Arc<RemoteEnd>| {
        let (handler, shutdown, http2) = (handler.clone(), shutdown.clone(), http2.clone());
        async move {
            let handler = |request| handler(&remote, request);
            if is_http2 {
                run_http2(io, &http2, &shutdown, &remote, handler).await
            } else {
                run_http1(io, Idle::StaysOpen, &shutdown, &remote, handler).await
            }
        }
    };
    serve(bound, serving, audience, plain, tls, run);
}
