//! Makes the in-process gRPC call for a JSON request.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use tokio::time::Instant;
use tonic::Status;

use super::call_limits::CallLimits;
use super::requests::{RequestBody, Requests, many, one};
use super::responses::Responses;
use crate::grpc::GrpcBody;
use etcd_accounting::{Clients, Connection};
use etcd_base::pb::schema;

pub(super) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Makes a gRPC call for the client of this connection, with this name in its certificate if that
/// identifies it.
pub type GrpcCall = Box<
    dyn Fn(
            Connection,
            Option<Arc<str>>,
            Request<RequestBody>,
        ) -> Pin<Box<dyn Future<Output = Response<GrpcBody>> + Send>>
        + Send
        + Sync,
>;

/// What all calls share.
pub(super) struct Calls {
    pub(super) call: GrpcCall,
    pub(super) clients: Option<Arc<Clients>>,
    pub(super) limits: Arc<CallLimits>,
    /// Maximum length of the text of a message.
    pub(super) text_bytes_max: usize,
}

pub(super) struct Call {
    pub(super) method: &'static schema::Method,
    pub(super) connection: Connection,
    /// Name in the client's certificate, if it identifies the caller.
    pub(super) common_name: Option<Arc<str>>,
    pub(super) metadata: HeaderMap,
    pub(super) deadline: Option<Instant>,
    /// Whether the body is that of an HTTP request: it is received before a single response, and is
    /// not dropped during a stream.
    pub(super) reads_all: bool,
}

impl Calls {
    /// Begins a call as soon as its first message is there. Errors are those of the request.
    pub(super) async fn begin<B>(&self, call: Call, body: B) -> Result<Responses, Status>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    {
        let Call {
            method,
            connection,
            common_name,
            mut metadata,
            deadline,
            reads_all,
        } = call;
        let prepare = async {
            let mut requests = Requests::new(body, method.request, self.text_bytes_max);
            requests.sender = self.clients.clone().map(|it| (it, connection.clone()));
            let first = requests.next().await.transpose();
            let messages = if method.has_many_requests {
                many(first?, requests, reads_all)
            } else {
                if reads_all {
                    requests.discard().await;
                }
                one(first?)
            };
            let mut permit = std::pin::pin!(
                self.limits
                    .take(connection.address().map(|remote| remote.ip()))
            );
            let permit = match permit.as_mut().now_or_never() {
                Some(permit) => permit,
                // Its client may have given up meanwhile, and sent its next write.
                None => {
                    let permit = permit.await;
                    if connection.has_input_ended() {
                        return Err(Status::cancelled("context canceled"));
                    }
                    permit
                }
            };
            Ok::<_, Status>((messages, permit))
        };
        let (messages, permit) = match deadline {
            None => prepare.await?,
            Some(deadline) => {
                let prepared = tokio::time::timeout_at(deadline, prepare).await;
                let left = deadline.saturating_duration_since(Instant::now());
                let (Ok(prepared), false) = (prepared, left.is_zero()) else {
                    return Err(Status::deadline_exceeded("context deadline exceeded"));
                };
                metadata.insert("grpc-timeout", timeout_header(left));
                prepared?
            }
        };
        metadata.insert(CONTENT_TYPE, GRPC);
        let mut request = Request::new(messages);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(method.path);
        *request.headers_mut() = metadata;
        let response = (self.call)(connection, common_name, request).await;
        Ok(Responses::new(method, response, permit))
    }
}

/// A deadline in gRPC's format, which allows eight digits.
fn timeout_header(left: Duration) -> HeaderValue {
    const DIGITS_END: u128 = 100_000_000;
    let milliseconds = left.as_millis() + 1;
    let text = if milliseconds < DIGITS_END {
        format!("{milliseconds}m")
    } else {
        format!("{}S", (milliseconds / 1000).min(DIGITS_END - 1))
    };
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("1m"))
}
