//! Runs a call: reads the request, runs its handler, sends the response, counts.
//!
//! A call is counted exactly once, as cancelled if it is dropped before its status is known. A
//! large unary request is only received once the memory budget has admitted its announced length,
//! and keeps that share until its handler returns.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Body;
use prost::Message;
use tokio::time::Sleep;
use tonic::{Code, Status};

use super::head::Head;
use super::items::count_items;
use super::messages::{Messages, decode_reason};
use super::response::{GrpcBody, GrpcResponse, MessageSource, Outgoing, SourceBody};
use etcd_accounting::{BacklogShare, Meter, RequestMemory, UNCOUNTED_BYTES_MAX};
use etcd_core::auth::Right;
use etcd_platform::metrics::GrpcMethod;
use etcd_platform::traces::CallSpan;

/// The text for an expired deadline.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// The memory of an item of a list, such as an operation, once it is decoded.
const DECODED_ITEM_BYTES: usize = 256;
/// The items of ordinary transactions are not counted.
const UNCOUNTED_ITEMS_MAX: usize = 1024;

/// Properties shared by all calls of a method.
#[derive(Clone, Copy)]
pub struct Method {
    pub path: &'static str,
    pub counters: &'static GrpcMethod,
    /// Maximum size of a request message.
    pub receive_bytes_max: usize,
    /// Maximum number of items in all lists of a unary request.
    pub items_max: usize,
    /// The right that the method requires.
    pub right: Right,
}

/// Information about a call besides its messages.
pub struct Context {
    pub headers: HeaderMap,
    pub remote: Option<SocketAddr>,
    /// The common name of the client's certificate, if it identifies a user.
    pub common_name: Option<Arc<str>>,
    /// The right that the method requires.
    pub right: Right,
    pub meter: Meter,
}

/// A call with valid headers.
pub struct Call<B> {
    pub context: Context,
    pub method: Method,
    messages: Messages<B>,
    head: Head,
    counted: Counted,
}

/// A started call, which is counted when it ends in any way.
struct Counted {
    method: &'static GrpcMethod,
    started: Instant,
    code: Code,
    span: Option<CallSpan>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        let seconds = self.started.elapsed().as_secs_f64();
        self.method.handled(self.code, seconds);
        if let Some(span) = &self.span {
            span.end(self.code);
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Call<B> {
    /// Starts a call, or returns the response to invalid headers.
    pub fn begin(
        request: Request<B>,
        remote: Option<SocketAddr>,
        common_name: Option<Arc<str>>,
        method: Method,
    ) -> Result<Self, Response<GrpcBody>> {
        let (parts, body) = request.into_parts();
        let head = Head::read(&parts)?;
        method.counters.started.inc();
        let span = CallSpan::begin(method.path, &parts.headers, remote);
        Ok(Self {
            context: Context {
                headers: parts.headers,
                remote,
                common_name,
                right: method.right,
                meter: Meter::default(),
            },
            method,
            messages: Messages::new(body, head.gzip, method.receive_bytes_max, method.counters),
            head,
            counted: Counted {
                method: method.counters,
                started: Instant::now(),
                // This code is recorded if the client goes away and the call is dropped.
                code: Code::Cancelled,
                span,
            },
        })
    }

    /// Attaches a meter, which counts and limits the call.
    pub fn metered(mut self, meter: Meter) -> Self {
        self.messages.meter = meter.clone();
        self.context.meter = meter;
        self
    }
}

/// Receives a request within the memory budget, which must stay reserved until the call ends.
async fn receive<B: Body<Data = Bytes> + Unpin>(
    messages: &mut Messages<B>,
    (context, method): (&Context, &Method),
    identify: impl Fn(&Context),
) -> Result<(Bytes, Option<Box<RequestMemory>>, Option<Box<BacklogShare>>), Status> {
    messages.is_reserved = true;
    let announced = poll_fn(|cx| messages.poll_announced_bytes(cx)).await?;
    let (meter, mut memory, mut backlog) = (&context.meter, None, None);
    if announced > UNCOUNTED_BYTES_MAX {
        identify(context);
        // Boxed, so that small requests need no memory for it.
        memory = Some(Box::new(Box::pin(meter.expect_request(announced)).await?));
    }
    let encoded = poll_fn(|cx| {
        meter.await_client();
        messages.poll_encoded(cx)
    });
    let encoded = encoded
        .await
        .unwrap_or_else(|| Err(Status::unknown("EOF")))?;
    meter.await_member();
    // Decompression and decoding can expand a request, so the excess is charged too.
    let bytes = match encoded.len() {
        // An item takes at least two bytes.
        length if length <= 2 * UNCOUNTED_ITEMS_MAX => 0,
        ..=UNCOUNTED_BYTES_MAX => decoded_bytes(method, &encoded)?,
        length => length + decoded_bytes(method, &encoded)?,
    };
    if bytes > announced {
        identify(context);
        backlog = meter.hold_backlog(bytes - announced)?.map(Box::new);
    }
    Ok((encoded, memory, backlog))
}

fn decoded_bytes(method: &Method, encoded: &[u8]) -> Result<usize, Status> {
    match count_items(method.path, encoded) {
        ..=UNCOUNTED_ITEMS_MAX => Ok(0),
        items if items <= method.items_max => Ok(items * DECODED_ITEM_BYTES),
        items => Err(Status::invalid_argument(format!(
            "etcdserver: the request has {items} operations or other items, and at most {} are allowed; split it",
            method.items_max
        ))),
    }
}

/// The request of a server-streaming call. Anything else the client sends is discarded.
fn only<Q>(message: Option<Result<Q, Status>>) -> Result<Q, Status> {
    message.unwrap_or_else(|| {
        let text =
            "cardinality violation: received no request message from non-client-streaming RPC";
        Err(Status::internal(text))
    })
}

fn deadline(head: &Head) -> Option<Sleep> {
    // Treat a deadline that overflows the clock as none.
    tokio::time::Instant::now()
        .checked_add(head.timeout?)
        .map(tokio::time::sleep_until)
}

/// Runs a unary call. `identify` names the user to the meter before a large request is received.
/// `log` receives its duration, the encoded request and the response.
pub async fn unary<B, Q, R>(
    call: Call<B>,
    identify: impl Fn(&Context),
    handler: impl AsyncFnOnce(&Context, Q) -> Result<R, Status>,
    log: impl FnOnce(&Context, Duration, Bytes, Option<&R>),
) -> Response<GrpcBody>
where
    B: Body<Data = Bytes> + Unpin,
    Q: Message + Default,
    R: GrpcResponse,
{
    let Call {
        context,
        mut messages,
        head,
        mut counted,
        method,
    } = call;
    let deadline = deadline(&head);
    let mut kept = Bytes::new();
    let run = async {
        let (encoded, _memory, _backlog) =
            receive(&mut messages, (&context, &method), identify).await?;
        drop(messages);
        kept = encoded.clone();
        let request = Q::decode(encoded).map_err(|error| {
            let reason = decode_reason(&error);
            Status::internal(format!("grpc: error unmarshalling request: {reason}"))
        })?;
        handler(&context, request).await
    };
    let result = {
        // The future is pinned in place, because moving it would store it twice in the call's
        // future.
        let mut run = std::pin::pin!(run);
        let run = poll_fn(|cx| {
            let _entered = counted.span.as_ref().map(CallSpan::enter);
            context.meter.timed(|| run.as_mut().poll(cx))
        });
        match deadline {
            None => run.await,
            Some(deadline) => tokio::select! {
                biased;
                result = run => result,
                () = deadline => Err(Status::deadline_exceeded(DEADLINE_EXCEEDED)),
            },
        }
    };
    log(
        &context,
        counted.started.elapsed(),
        kept,
        result.as_ref().ok(),
    );
    let out = Outgoing::new(head.gzip, counted.method);
    match result.and_then(|response| GrpcBody::unary(response, out, &context.meter)) {
        Ok(body) => {
            counted.code = Code::Ok;
            respond(head, body)
        }
        Err(status) => {
            counted.method.sent_rejection();
            counted.code = status.code();
            head.reject(status)
        }
    }
}

/// Runs a server-streaming call.
pub async fn server_stream<B, Q, S, M, G>(
    call: Call<B>,
    guard: G,
    handler: impl AsyncFnOnce(&Context, Q) -> Result<S, Status>,
) -> Response<GrpcBody>
where
    B: Body<Data = Bytes> + Unpin,
    Q: Message + Default,
    S: Stream<Item = Result<M, Status>> + Send + 'static,
    M: Message,
    G: Future<Output = Status> + Send + 'static,
{
    let mut messages = call.messages;
    let run = async {
        let request = only(messages.next().await)?;
        // The stream may keep the request, whose fields are slices of its buffer.
        if messages.last_bytes > UNCOUNTED_BYTES_MAX {
            call.context.meter.keep(messages.last_bytes)?;
        }
        drop(messages);
        handler(&call.context, request).await
    };
    let source = run.await.map(FromStream::new);
    finish_stream(call.head, call.counted, call.context.meter, guard, source)
}

/// Runs a bidirectional streaming call. `handler` turns the requests into the source of responses.
pub fn stream<B, S, G>(
    call: Call<B>,
    guard: G,
    handler: impl FnOnce(&Context, Messages<B>) -> Result<S, Status>,
) -> Response<GrpcBody>
where
    B: Body<Data = Bytes> + Unpin,
    S: MessageSource + 'static,
    G: Future<Output = Status> + Send + 'static,
{
    let source = handler(&call.context, call.messages);
    finish_stream(call.head, call.counted, call.context.meter, guard, source)
}

fn finish_stream<S, G>(
    head: Head,
    mut counted: Counted,
    meter: Meter,
    guard: G,
    source: Result<S, Status>,
) -> Response<GrpcBody>
where
    S: MessageSource + 'static,
    G: Future<Output = Status> + Send + 'static,
{
    let source = match source {
        Ok(source) => source,
        Err(status) => {
            counted.code = status.code();
            return head.reject(status);
        }
    };
    let out = Outgoing::new(head.gzip, counted.method);
    let ended = move |code| {
        let mut counted = counted;
        counted.code = code;
    };
    let body = match deadline(&head) {
        None => GrpcBody::stream(SourceBody::new(source, guard, out, meter, ended)),
        Some(deadline) => {
            let guard = async move {
                tokio::select! {
                    status = guard => status,
                    () = deadline => Status::deadline_exceeded(DEADLINE_EXCEEDED),
                }
            };
            GrpcBody::stream(SourceBody::new(source, guard, out, meter, ended))
        }
    };
    respond(head, body)
}

fn respond(head: Head, body: GrpcBody) -> Response<GrpcBody> {
    let mut response = Response::new(body);
    if head.gzip {
        response
            .headers_mut()
            .insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
    response
        .headers_mut()
        .insert(CONTENT_TYPE, head.content_type);
    response
}

pin_project_lite::pin_project! {
    /// Adapts a stream of messages to [`MessageSource`].
    pub struct FromStream<S> {
        #[pin]
        responses: S,
    }
}

impl<S> FromStream<S> {
    pub fn new(responses: S) -> Self {
        Self { responses }
    }
}

impl<S, M> MessageSource for FromStream<S>
where
    S: Stream<Item = Result<M, Status>> + Send,
    M: Message,
{
    fn poll_messages(
        self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        out: &mut Outgoing,
    ) -> Poll<Result<(), Status>> {
        let mut responses = self.project().responses;
        while !out.is_full() {
            match std::task::ready!(responses.as_mut().poll_next(cx)) {
                Some(Ok(message)) => out.message(&message),
                Some(Err(status)) => return Poll::Ready(Err(status)),
                None => return Poll::Ready(Ok(())),
            }
        }
        Poll::Pending
    }
}
