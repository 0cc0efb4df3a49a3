//! The gRPC services of the proxy: which calls it forwards, and which it handles itself.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use hashbrown::HashMap;
use http::{Request, Response};
use http_body::Body;
use tonic::Status;

use super::encoded::{Encoded, Requests};
use super::kv::Kv;
use super::members::Members;
use super::routes::Route;
use super::upstream::Upstream;
use super::watch::{Hubs, Watching};
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::schema::METHODS;
use etcd_core::auth::Right;
use etcd_http::grpc::{
    Call, Context, FromStream, GrpcBody, MessageSource, Messages, Method, reject, server_stream,
    stream, unary, unknown_method,
};
use etcd_platform::logging::GoDuration;
use etcd_platform::metrics;

type Running = Pin<Box<dyn Future<Output = Response<GrpcBody>> + Send>>;

/// Methods that are not in the schema, and whether they have a stream of responses.
const HEALTH: [(&str, bool); 3] = [
    ("/grpc.health.v1.Health/Check", false),
    ("/grpc.health.v1.Health/List", false),
    ("/grpc.health.v1.Health/Watch", true),
];

/// All services. Cheap to clone.
#[derive(Clone)]
pub(super) struct Services(Arc<Inner>);

struct Inner {
    /// With each method, whether it has a stream.
    routes: HashMap<&'static str, (Route, Method, bool)>,
    upstream: Arc<Upstream>,
    kv: Arc<Kv>,
    hubs: Hubs,
    members: Arc<Members>,
    /// Whether every call is logged.
    logs_calls: bool,
}

/// Size allowed for a message in addition to the request it contains.
const REQUEST_OVERHEAD_BYTES: usize = 512 << 10;
/// The operations of a request. The proxy does not know the members' limit, which is usually lower.
const PROXIED_ITEMS_MAX: usize = 1 << 18;

impl Services {
    pub(super) fn new(kv: Kv, members: Arc<Members>, logs_calls: bool) -> Self {
        let receive_bytes_max = kv.upstream.send_bytes_max + REQUEST_OVERHEAD_BYTES;
        let known = METHODS.iter().map(|method| {
            let is_stream = method.has_many_requests || method.has_many_responses;
            (method.path, is_stream)
        });
        let routes = known.chain(HEALTH).filter_map(|(path, is_stream)| {
            let method = Method {
                path,
                counters: metrics::global().grpc.method(path)?,
                receive_bytes_max,
                items_max: PROXIED_ITEMS_MAX,
                // Left to the cluster.
                right: Right::Nothing,
            };
            Some((path, (Route::of(path), method, is_stream)))
        });
        Self(Arc::new(Inner {
            routes: routes.collect(),
            upstream: kv.upstream.clone(),
            hubs: Hubs::start(&kv.upstream, kv.namespace.0.len()),
            kv: Arc::new(kv),
            members,
            logs_calls,
        }))
    }

    /// Maximum size of a request message.
    pub(super) fn message_bytes_max(&self) -> usize {
        self.0.upstream.send_bytes_max + REQUEST_OVERHEAD_BYTES
    }

    /// Whether a unary call would be sent at once.
    pub(super) fn is_connected(&self) -> bool {
        self.0.upstream.client.ready().now_or_never().is_some()
    }

    /// Handles an HTTP/2 request from `remote` (`None` for a Unix socket).
    pub(super) fn call<B>(&self, remote: Option<SocketAddr>, request: Request<B>) -> Running
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
    {
        let path = request.uri().path();
        let Some((route, method, is_stream)) = self.0.routes.get(path).copied() else {
            let has_service = |service: &str| {
                let mut paths = self.0.routes.keys();
                paths.any(|path| path.split('/').nth(1) == Some(service))
            };
            return Box::pin(std::future::ready(unknown_method(
                &request.into_parts().0,
                has_service,
            )));
        };
        if route == Route::Unscoped && !self.0.kv.namespace.is_everything() {
            // With this code, clients use what they would with upstream etcd.
            let text = format!(
                "grpc-proxy: {path} is not available with --namespace; connect to a member"
            );
            return Box::pin(std::future::ready(reject(Status::unimplemented(text))));
        }
        match Call::begin(request, remote, None, method) {
            Ok(call) => self.run(route, is_stream, call),
            Err(response) => Box::pin(std::future::ready(response)),
        }
    }

    fn run<B>(&self, route: Route, is_stream: bool, call: Call<B>) -> Running
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
    {
        let (inner, path) = (self.0.clone(), call.method.path);
        macro_rules! unary {
            (|$context:ident, $request:ident| $result:expr) => {{
                let logs_calls = inner.logs_calls;
                Box::pin(unary(
                    call,
                    |_| {},
                    async move |$context: &Context, $request: Encoded| $result.await,
                    move |context, took, _, outcome| {
                        if logs_calls {
                            log(path, context, took, outcome.is_some());
                        }
                    },
                ))
            }};
        }
        macro_rules! keys {
            ($request:ident $response:ident) => {
                unary!(|context, request| {
                    let headers = &context.headers;
                    inner.kv.call::<$request, $response>(path, headers, request)
                })
            };
        }
        match route {
            Route::Forwarded | Route::Unscoped if is_stream => {
                streams(call, |context, requests| {
                    let body = tonic::body::Body::new(Requests::new(requests, Box::new(Ok)));
                    Ok(FromStream::new(inner.upstream.stream(
                        path,
                        &context.headers,
                        body,
                    )))
                })
            }
            Route::MemberList if inner.members.are_proxies() => {
                unary!(|context, _request| async {
                    let request = MemberListRequest::default();
                    let of_cluster = inner.upstream.ask(path, &context.headers, &request);
                    inner.members.list(of_cluster).await
                })
            }
            Route::Forwarded | Route::Unscoped | Route::MemberList => {
                unary!(|context, request| inner.step_forwarded(path, context, request))
            }
            Route::Range => keys!(RangeRequest RangeResponse),
            Route::Put => keys!(PutRequest PutResponse),
            Route::DeleteRange => keys!(DeleteRangeRequest DeleteRangeResponse),
            Route::Txn => keys!(TxnRequest TxnResponse),
            Route::TimeToLive => unary!(|context, request| async {
                let outcome = inner.step_forwarded(path, context, request).await?;
                let namespace = &inner.kv.namespace;
                namespace
                    .translated::<LeaseTimeToLiveResponse>(outcome.0)
                    .map(Encoded)
            }),
            Route::RangeStream => Box::pin(server_stream(
                call,
                std::future::pending(),
                async move |context: &Context, request: Encoded| {
                    (inner.kv.clone()).range_stream(path, &context.headers, request)
                },
            )),
            Route::Watch => inner.watch(call),
        }
    }
}

/// Runs a call with a stream of requests.
fn streams<B, S>(
    call: Call<B>,
    handler: impl FnOnce(&Context, Messages<B>) -> Result<S, Status>,
) -> Running
where
    B: Body<Data = Bytes> + Unpin,
    S: MessageSource + 'static,
{
    Box::pin(std::future::ready(stream(
        call,
        std::future::pending(),
        handler,
    )))
}

impl Inner {
    fn watch<B: Body<Data = Bytes> + Unpin + Send + 'static>(&self, call: Call<B>) -> Running {
        let (path, namespace) = (call.method.path, self.kv.namespace.clone());
        if let Some(hub) = self.hubs.of(&call.context.headers) {
            return streams(call, |_, requests| {
                Ok(Watching::new(hub, namespace, requests))
            });
        }
        streams(call, |context, requests| {
            let inward = namespace.clone();
            let translate = Box::new(move |request| inward.translated::<WatchRequest>(request));
            let body = tonic::body::Body::new(Requests::new(requests, translate));
            let responses = self
                .upstream
                .stream(path, &context.headers, body)
                .resumable();
            Ok(FromStream::new(responses.map(move |response| {
                namespace
                    .translated::<WatchResponse>(response?.0)
                    .map(Encoded)
            })))
        })
    }

    async fn step_forwarded(
        &self,
        path: &'static str,
        context: &Context,
        request: Encoded,
    ) -> Result<Encoded, Status> {
        let response = self
            .upstream
            .unary(path, &context.headers, &request.0)
            .await?;
        Ok(Encoded(response))
    }
}

fn log(path: &str, context: &Context, took: Duration, succeeded: bool) {
    let remote = context.remote.map(|remote| remote.to_string());
    tracing::info!(
        "grpc.method" = path,
        "peer.address" = remote,
        "grpc.duration" = %GoDuration::from(took),
        succeeded,
        "finished call"
    );
}
