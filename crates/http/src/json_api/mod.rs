//! The JSON API below `/v3/`, as etcd's gRPC gateway serves it.
//!
//! A request becomes a call of the same services that serve gRPC, within this process, so
//! permissions, limits, metrics and log lines are the same. Flow: `Gateway::response` → `routes`
//! (path to rpc) → `requests` (text to messages: `decode`) → the call → `responses` (messages to
//! text: `encode`). Texts are translated directly to and from encoded messages by the tables in
//! `pb::schema`; no message is ever built in memory, and long responses are translated while they
//! are sent.
//!
//! The token identifies the caller. A client certificate counts only if the operator has meant it
//! for a browser: a reverse proxy would lend its own to every visitor. Browsers add it to requests
//! that any web page can make, so the browser must also mark the request as made by a page of this
//! server: the console.
//!
//! Deliberately absent: descriptions of the API (Swagger), compressed responses, and headers that
//! replace the method.

mod body;
mod call_limits;
mod calls;
mod decode;
mod download;
mod encode;
mod errors;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
mod headers;
mod requests;
mod responses;
mod routes;
mod websocket;

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;

use http::{HeaderName, Method, Request, StatusCode, Uri};
use http_body_util::{Either, Full};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;
use tonic::Status;

use crate::listener::IncomingBody;
use crate::listener::RemoteEnd;
use call_limits::CallLimits;
pub use calls::GrpcCall;
use calls::{Call, Calls};
use errors::{not_found, reject};
use etcd_accounting::Clients;
use etcd_platform::net::origins::SEC_FETCH_SITE;
use etcd_platform::net::response::{HttpResponse, error};
#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::{read_json, read_websocket};
pub use routes::paths;
use routes::{Routes, routes};

/// The body of a native or a translated gRPC call. With one type for both, each method is compiled
/// once.
pub type CallBody = Either<IncomingBody, requests::RequestBody>;

/// Marks a call that a gateway has translated, whose connection has the gateway's certificate and
/// not the caller's.
pub const TRANSLATED: HeaderName = HeaderName::from_static("grpcgateway-accept");
const NAMED_CERTIFICATE: &str = "CommonName of client sending a request against gateway will be ignored and not used as expected";
const BROWSER_ADVICE: &str = "If only a browser has this client certificate, add its common name to `ETCD_BROWSER_CERT_CN`, or issue one with \
     `etcd cert issue --for browser`. Never do that for a reverse proxy.";

/// Serves requests below `/v3/`.
pub type JsonApi = Box<
    dyn Fn(
            Arc<RemoteEnd>,
            Request<IncomingBody>,
        ) -> Pin<Box<dyn Future<Output = HttpResponse> + Send>>
        + Send
        + Sync,
>;

pub type CertificateCheck = Box<dyn Fn(&RemoteEnd) -> bool + Send + Sync>;

/// What the API needs of the server.
pub struct Backend {
    /// Makes a gRPC call.
    pub call: GrpcCall,
    /// Counts the text of requests while it arrives. A proxy has no memory budget.
    pub clients: Option<Arc<Clients>>,
    /// Maximum size of a request message.
    pub message_bytes_max: usize,
    /// Maximum number of concurrent calls of a client.
    pub calls_max: u32,
    /// Whether the name in a client's certificate would identify it to gRPC.
    pub certificates_name_users: Box<dyn Fn() -> bool + Send + Sync>,
    pub has_browser_certificate: CertificateCheck,
}

/// Creates the handler of requests.
pub fn json_api(backend: Backend) -> JsonApi {
    let gateway = Arc::new(Gateway {
        calls: Arc::new(Calls {
            // Base64 takes a third more, and there are names and spaces.
            text_bytes_max: backend.message_bytes_max.saturating_mul(2),
            call: backend.call,
            clients: backend.clients,
            limits: CallLimits::new(backend.calls_max),
        }),
        routes: routes(),
        certificates_name_users: backend.certificates_name_users,
        has_browser_certificate: backend.has_browser_certificate,
    });
    Box::new(move |remote, request| Box::pin(gateway.clone().respond(remote, request)))
}

struct Gateway {
    calls: Arc<Calls>,
    routes: Routes,
    certificates_name_users: Box<dyn Fn() -> bool + Send + Sync>,
    has_browser_certificate: CertificateCheck,
}

impl Gateway {
    /// Serves a request whose path begins with `/v3/` or, as in old versions, `/v3beta/`.
    async fn respond(
        self: Arc<Self>,
        remote: Arc<RemoteEnd>,
        mut request: Request<IncomingBody>,
    ) -> HttpResponse {
        let name = remote.common_name.clone();
        let name = name.filter(|name| !name.is_empty() && (self.certificates_name_users)());
        let is_own_page = request
            .headers()
            .get(SEC_FETCH_SITE)
            .is_some_and(|by| by == "same-origin");
        match &name {
            Some(_) if !is_own_page => return error(StatusCode::BAD_REQUEST, NAMED_CERTIFICATE),
            Some(_) if !(self.has_browser_certificate)(&remote) => {
                let text = format!("{NAMED_CERTIFICATE}\n{BROWSER_ADVICE}");
                return error(StatusCode::BAD_REQUEST, text);
            }
            _ => {}
        }
        let method = self.routes.get(&*route(request.uri())).copied();
        if let Some(response) = websocket::upgrade(&self.calls, method, &remote, &mut request) {
            return response;
        }
        let Some(method) = method else {
            return reject(&not_found());
        };
        if request.method() != Method::POST {
            return reject(&Status::unimplemented("Method Not Allowed"));
        }
        let timeout = match headers::timeout(request.headers()) {
            Ok(timeout) => timeout,
            Err(status) => return reject(&status),
        };
        let may_be_form = download::may_be_form(method, &request);
        let (parts, body) = request.into_parts();
        let body = requests::checked(body, parts.version);
        let body = if may_be_form {
            let form = match download::read_form(body).await {
                Ok(form) => form,
                Err(status) => return reject(&status),
            };
            if let Some(token) = download::token(&form) {
                return download::begin(&self.calls, &remote, name, &token).await;
            }
            Either::Left(Full::new(form))
        } else {
            Either::Right(body)
        };
        let call = Call {
            method,
            connection: remote.connection.clone(),
            common_name: name,
            metadata: headers::metadata(&parts.headers),
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            reads_all: true,
        };
        match self.calls.begin(call, body).await {
            Ok(responses) => body::respond(responses).await,
            Err(status) => reject(&status),
        }
    }
}

/// The path below `/v3/`, with escapes undone.
fn route(uri: &Uri) -> Cow<'_, str> {
    let path = uri.path();
    let path = path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/"));
    percent_decode_str(path.unwrap_or_default()).decode_utf8_lossy()
}
