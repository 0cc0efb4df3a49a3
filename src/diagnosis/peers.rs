//! Asks another member which cluster it belongs to, and explains why it does not respond.

use std::time::Duration;

use futures_util::future::join_all;

use etcd_base::types::ClusterId;
use etcd_core::membership::Member;
use etcd_peer::question;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{ConnectError, ConnectErrorKind, HttpClient, Url};

/// How long the diagnosis waits for a member. It asks all members at the same time.
pub(crate) const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(crate) struct Peer {
    /// As this member's data or settings describe it.
    pub(super) member: Member,
    pub(super) response: Response,
}

pub(super) enum Response {
    Cluster(ClusterId, Vec<Member>),
    /// An HTTP server responds, but not as the peer port of etcd does.
    NoPeerPort,
    Failed(ConnectError),
}

pub(crate) async fn ask(http: &HttpClient, member: Member) -> Peer {
    let urls = Vec::from_iter(member.peer_urls.iter().flat_map(|url| Url::parse(url)));
    let responses = join_all(urls.iter().map(|url| ask_url(http, url)))
        .await
        .into_iter();
    let best = responses.min_by_key(|response| !matches!(response, Response::Cluster(..)));
    Peer {
        member,
        response: best.unwrap_or(Response::NoPeerPort),
    }
}

async fn ask_url(http: &HttpClient, url: &Url) -> Response {
    let asked = Box::pin(http.ask(url, question("/members"), RESPONSE_BYTES_MAX));
    let response = match tokio::time::timeout(DIAGNOSIS_TIMEOUT, asked).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Response::Failed(error.into()),
        Err(_) => return Response::Failed(ConnectError::no_response()),
    };
    let id = response.headers().get("x-etcd-cluster-id");
    let id = id.and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
    match (id, serde_json::from_slice(response.body())) {
        (Some(id), Ok(members)) => Response::Cluster(ClusterId(id), members),
        _ if response.status().is_server_error() => {
            Response::Failed(ConnectError::other(response.status().to_string()))
        }
        _ => Response::NoPeerPort,
    }
}

impl Peer {
    /// Why it has not responded as a member, if it has not.
    pub(crate) fn connection_problem(&self) -> Option<Diagnostic> {
        let (name, urls) = (&self.member.name, self.member.peer_urls.join(","));
        let (text, fix) = match &self.response {
            Response::Cluster(..) => return None,
            Response::NoPeerPort => (
                format!("{urls} is not the peer port of {name}"),
                "by default, members connect to port 2380, and clients to 2379".to_owned(),
            ),
            Response::Failed(error) => match error.kind {
                ConnectErrorKind::Refused => (
                    format!("{name} refuses connections at {urls}"),
                    format!(
                        "start etcd on {name}; if it fails or already runs, its status there says why"
                    ),
                ),
                ConnectErrorKind::UnknownHost => (
                    format!("the host name of {name} does not resolve: {error}"),
                    format!("add the host of {urls} to DNS or to /etc/hosts"),
                ),
                ConnectErrorKind::Tls(_) => (
                    format!("handshake with {name} FAILED: {error}"),
                    format!("run `etcd config check --unit` here and on {name}"),
                ),
                ConnectErrorKind::Closed => (
                    format!("handshake with {name} FAILED: {error}"),
                    format!(
                        "check that {name} serves {urls} with that scheme, and look for the reason in its journal"
                    ),
                ),
                ConnectErrorKind::NoResponse | ConnectErrorKind::Other => (
                    format!("{name} does not respond at {urls}: {error}"),
                    format!(
                        "check that the host of {name} runs, the routes of both hosts, and that no firewall blocks this port"
                    ),
                ),
            },
        };
        Some(Diagnostic::warning(Code::PeerUnreachable, text).with_fix(fix))
    }
}
