//! Endpoints for other members and their tools. `etcd_peer` handles raft traffic, which uses
//! `/raft` and paths below it.
//!
//! Once clients need credentials, a caller without a peer certificate gets no more here than from
//! etcd (ADR 50).

use std::fmt::Display;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt;
use http::header::{ACCEPT_LANGUAGE, AUTHORIZATION, HeaderMap, HeaderValue};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use prost::Message;

use super::client::version;
use super::member::ServedMember;
use crate::rpc::TokenKind;
use etcd_base::pb::Renewals;
use etcd_base::pb::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveResponse, ResponseHeader,
};
use etcd_base::pb::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use etcd_base::types::{BoxError, LeaseId, MemberId};
use etcd_core::machine::{APPLY_LEVEL, ApplyError};
use etcd_core::membership::{ChangeRejected, MembershipError};
use etcd_core::mvcc::MvccError;
use etcd_http::listener::Bound;
use etcd_http::listener::IncomingBody;
use etcd_http::listener::{Audience, RemoteEnd, RouteTable, Serving, serve_http};
use etcd_member::node::{
    BACKUPS_REPORT_URI, DRAIN_PATH, LEARNER_HASH_QUERY, LIVE_LEASES_PATH, LOGOUT_PATH, NodeError,
    PROOF_PATH, ProofKey, REPORT_PATH, UnknownSender, WITNESS_PATH,
};
use etcd_peer::{Peers, RESTORE_ID, SnapshotBody};
use etcd_platform::logging::RateLimit;
use etcd_platform::net::Url;
use etcd_platform::net::origins::may_be_from_page;
use etcd_platform::net::response::{HttpResponse, JSON, error, method_not_allowed, not_found, ok};
use etcd_platform::tls;

/// State of the peer endpoints.
pub struct PeerEndpoints<M> {
    pub member: M,
    /// Handles raft traffic.
    pub peers: Peers,
    /// The version this server is compatible with, such as `3.7.1`.
    pub server_version: &'static str,
    pub token_kind: TokenKind,
    /// Whether clients need a certificate, which protects the data even without authentication.
    pub clients_need_certificates: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Version,
    Members,
    HashKv,
    DowngradeEnabled,
    KeepAlive,
    KeepManyAlive,
    KeepLiveAlive,
    LeaseLeft,
    Raft,
    Promote,
    ApplyLevel,
    Proof,
    Logout,
    Report,
    Drain,
    Witness,
    Repair,
}

/// Who may use a route without a peer certificate.
#[derive(Clone, Copy)]
enum Callers {
    Anyone,
    /// Anyone, because etcd's members can prove nothing. But nobody if clients need credentials and
    /// the cluster has no other member.
    AnyPeer,
    /// Only members, if clients need credentials or a web page may be calling.
    Members,
    /// Only members and the root role, if authentication is enabled.
    MembersAndRoot,
}

#[rustfmt::skip]
const ROUTES: RouteTable<(Route, Callers)> = RouteTable(&[
    // etcd's routes.
    ("/version", (Route::Version, Callers::Anyone)),
    ("/members", (Route::Members, Callers::Anyone)),
    ("/members/hashkv", (Route::HashKv, Callers::AnyPeer)),
    // A caller that is neither root nor a member gets status 403 here, where etcd sends 500.
    ("/members/promote/*", (Route::Promote, Callers::MembersAndRoot)),
    ("/downgrade/enabled", (Route::DowngradeEnabled, Callers::Anyone)),
    ("/leases", (Route::KeepAlive, Callers::AnyPeer)),
    ("/leases/internal", (Route::LeaseLeft, Callers::AnyPeer)),
    ("/raft", (Route::Raft, Callers::AnyPeer)),
    ("/raft/probing", (Route::Raft, Callers::Anyone)),
    ("/raft/snapshot", (Route::Raft, Callers::AnyPeer)),
    // Opens only for the IDs of other members, and tells a removed member to stop.
    ("/raft/stream/*", (Route::Raft, Callers::Anyone)),
    // Variants of those.
    ("/raft/snapshot/native", (Route::Raft, Callers::AnyPeer)),
    (Renewals::PATH, (Route::KeepManyAlive, Callers::AnyPeer)),
    (LIVE_LEASES_PATH, (Route::KeepLiveAlive, Callers::AnyPeer)),
    // Additional routes. Release 0.7.0 takes a member without the first for one of apply level 0.
    ("/members/apply-level", (Route::ApplyLevel, Callers::Anyone)),
    (PROOF_PATH, (Route::Proof, Callers::Anyone)),
    // Only whoever has a token can end it.
    (LOGOUT_PATH, (Route::Logout, Callers::Anyone)),
    // A few flags, for callers that can prove nothing: `etcd cluster repair`, and a member that
    // waits for disk space with its ports closed.
    ("/members/repair/health", (Route::Repair, Callers::Anyone)),
    ("/members/repair/record/*", (Route::Repair, Callers::Members)),
    ("/members/repair/database", (Route::Repair, Callers::Members)),
    ("/members/repair/replace", (Route::Repair, Callers::Members)),
    (REPORT_PATH, (Route::Report, Callers::Members)),
    (DRAIN_PATH, (Route::Drain, Callers::Members)),
    ("/members/farewell/*", (Route::Drain, Callers::Members)),
    (WITNESS_PATH, (Route::Witness, Callers::Members)),
]);

/// The paths that a peer listener serves.
pub fn patterns() -> Vec<&'static str> {
    ROUTES.patterns()
}

/// How long a request that needs no proof waits for the confirmation of one.
const EARLY_PROOF_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of a request body.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Serves other members until shutdown.
pub fn serve_peers<M: ServedMember>(
    bound: Bound,
    serving: &Serving,
    tls: Option<Arc<tls::Server>>,
    endpoints: Arc<PeerEndpoints<M>>,
) {
    tracing::info!(address = bound.local(), "serving peer traffic");
    let response = move |remote: &Arc<RemoteEnd>, request: Request<IncomingBody>| {
        let (endpoints, remote) = (endpoints.clone(), remote.clone());
        async move { route(&endpoints, &remote, request).await }
    };
    serve_http(bound, serving, Audience::Peers, tls, response);
}

/// Serves other members while this one is being repaired, before its node has started: it only
/// confirms its own requests.
pub fn serve_proofs(bound: Bound, serving: &Serving, tls: Option<Arc<tls::Server>>) {
    let response = |_: &Arc<RemoteEnd>, request: Request<IncomingBody>| {
        std::future::ready(match request.uri().path() {
            PROOF_PATH => ProofKey::own().confirm(request.headers()),
            _ => error(
                StatusCode::SERVICE_UNAVAILABLE,
                "this member is being repaired",
            ),
        })
    };
    serve_http(bound, serving, Audience::Peers, tls, response);
}

pub(super) async fn route<M, B>(
    endpoints: &PeerEndpoints<M>,
    remote: &RemoteEnd,
    request: Request<B>,
) -> HttpResponse
where
    M: ServedMember,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let Some((route, callers)) = ROUTES.find(request.uri().path()) else {
        return not_found();
    };
    let (member, headers) = (&endpoints.member, request.headers());
    // Raft's streams carry keys, and a GET opens them. In some browsers, a script can pass for a
    // program at the listener, but it cannot remove this header. No member sends it.
    if route == Route::Raft && headers.contains_key(ACCEPT_LANGUAGE) {
        return error(StatusCode::FORBIDDEN, "only members may use this route");
    }
    // A listener only asks for certificates that it verifies.
    if remote.common_name.is_none() {
        if matches!(callers, Callers::AnyPeer)
            && clients_need_credentials(endpoints)
            && member.is_only_member()
        {
            // With status 403, a member of etcd that is being added would exit as if removed.
            let text = "this cluster has no other member: run etcdctl member add first";
            return marked(member, error(StatusCode::PRECONDITION_FAILED, text));
        }
        let is_suspect = matches!(callers, Callers::Members)
            && may_be_from_page(&request, |host| is_own_host(member, host));
        let authorized = if is_suspect {
            Box::pin(member.verify_sender(headers))
                .await
                .map_err(Unauthorized::NoMember)
        } else {
            authorize(endpoints, callers, headers).await
        };
        if let Err(reason) = authorized {
            return forbidden(member, remote, route, &reason);
        }
        // The first request of a member of release 0.7.0 that has connected. Its proof must be
        // known before it fetches a value.
        if route == Route::ApplyLevel {
            let confirming = authorize(endpoints, Callers::Members, headers);
            let _ = tokio::time::timeout(EARLY_PROOF_TIMEOUT, confirming).await;
        }
    }
    let request = request.map(|body| endpoints.peers.without_pauses(body));
    let response = respond(endpoints, route, request).await;
    response.unwrap_or_else(|rejection| rejection)
}

/// Whether a name is that of one of this member's peer URLs.
fn is_own_host(member: &impl ServedMember, host: &str) -> bool {
    let own = member
        .members()
        .into_iter()
        .find(|it| it.id == member.member_id().0);
    let mut urls = own
        .iter()
        .flat_map(|it| &it.peer_urls)
        .flat_map(|url| Url::parse(url));
    urls.any(|url| url.host().eq_ignore_ascii_case(host))
}

fn clients_need_credentials<M: ServedMember>(endpoints: &PeerEndpoints<M>) -> bool {
    endpoints.clients_need_certificates || endpoints.member.may_require_login()
}

#[derive(Debug, thiserror::Error)]
enum Unauthorized {
    #[error(transparent)]
    NoMember(UnknownSender),
    #[error(
        "there is no token of the root role (run etcdctl member promote at the leader), and {0}"
    )]
    NeitherRootNorMember(UnknownSender),
}

async fn authorize<M: ServedMember>(
    endpoints: &PeerEndpoints<M>,
    callers: Callers,
    headers: &HeaderMap,
) -> Result<(), Unauthorized> {
    let member = &endpoints.member;
    match callers {
        Callers::Members if clients_need_credentials(endpoints) => {
            Box::pin(member.verify_sender(headers))
                .await
                .map_err(Unauthorized::NoMember)
        }
        Callers::MembersAndRoot if member.may_require_login() => {
            if let Some(token) = headers.get(AUTHORIZATION)
                && Box::pin(member.is_root(&endpoints.token_kind, token)).await
            {
                return Ok(());
            }
            let verified = Box::pin(member.verify_sender(headers)).await;
            verified.map_err(Unauthorized::NeitherRootNorMember)
        }
        Callers::Anyone | Callers::AnyPeer | Callers::Members | Callers::MembersAndRoot => Ok(()),
    }
}

fn forbidden(
    member: &impl ServedMember,
    remote: &RemoteEnd,
    route: Route,
    reason: &Unauthorized,
) -> HttpResponse {
    static LINES: LazyLock<RateLimit<u8>> = LazyLock::new(RateLimit::default);
    let text = format!("{reason}; or use mutual TLS between the members");
    // Members poll for reports, also while they join or leave, and work without them.
    if route != Route::Report && LINES.allow(route as u8, Instant::now()).is_some() {
        tracing::warn!(
            "remote-addr" = etcd_platform::net::address_text(remote.address()),
            error = text,
            "rejected a request on the peer port"
        );
    }
    let mut response = marked(member, error(StatusCode::FORBIDDEN, text));
    // By these IDs, a cloned host recognizes its original.
    if let Ok(id) = HeaderValue::try_from(member.member_id().to_string()) {
        response.headers_mut().insert("x-server-from", id);
    }
    response
}

/// The error is the response that rejects the request.
async fn respond<M: ServedMember>(
    endpoints: &PeerEndpoints<M>,
    route: Route,
    request: Request<SnapshotBody>,
) -> Result<HttpResponse, HttpResponse> {
    let member = &endpoints.member;
    Ok(match route {
        Route::Version => version(member, endpoints.server_version, &request),
        Route::Members => {
            check_method(&request, "GET")?;
            let mut response = members(member);
            // Upstream etcd never sends this request.
            if request.headers().contains_key(RESTORE_ID) {
                endpoints.peers.describe_history(response.headers_mut());
            }
            response
        }
        Route::HashKv => hash_kv(member, request).await?,
        Route::Drain => drain(member, &request.map(drop)).await?,
        Route::Repair => {
            let (head, body) = request.into_parts();
            let body = read(Request::new(body)).await?;
            Box::pin(member.serve_repair(Request::from_parts(head, body))).await
        }
        Route::Witness => {
            check_method(&request, "POST")?;
            check_cluster(member, &request)?;
            let command = serde_json::from_slice(&read(request).await?).map_err(malformed)?;
            let done = Box::pin(member.command_witness(command)).await;
            let result = done.map_err(|reason| error(StatusCode::CONFLICT, reason))?;
            ok(HeaderValue::from_static("text/plain"), result)
        }
        Route::ApplyLevel => ok(JSON, APPLY_LEVEL.to_string()),
        Route::Proof => ProofKey::own().confirm(request.headers()),
        Route::Logout => {
            check_method(&request, "POST")?;
            let token = request.headers().get(AUTHORIZATION).cloned();
            let token = token.ok_or_else(|| error(StatusCode::BAD_REQUEST, "there is no token"))?;
            let ended = Box::pin(member.log_out(&token)).await;
            ended.map_err(|reason| error(StatusCode::SERVICE_UNAVAILABLE, reason))?;
            ok(JSON, "{}")
        }
        Route::Report => match request.uri().path_and_query() {
            Some(uri) if uri == BACKUPS_REPORT_URI => {
                ok(PROTOBUF, member.backups_report().encode_to_vec())
            }
            _ => ok(PROTOBUF, member.report().encode_to_vec()),
        },
        Route::DowngradeEnabled => downgrade_enabled(member, &request.map(drop)).await?,
        Route::KeepAlive => keep_alive(member, decode(request).await?).await?,
        Route::KeepManyAlive => renewed(member.keep_alive(&decode_leases(request).await?).await)?,
        Route::KeepLiveAlive => {
            renewed(member.keep_live_alive(&decode_leases(request).await?).await)?
        }
        Route::LeaseLeft => lease_left(member, decode(request).await?).await?,
        Route::Promote => promote(member, &request.map(drop)).await?,
        Route::Raft => endpoints.peers.serve(request).await,
    })
}

fn check_method<B>(request: &Request<B>, allowed: &'static str) -> Result<(), HttpResponse> {
    if request.method() == allowed {
        Ok(())
    } else {
        Err(method_not_allowed(Some(allowed)))
    }
}

fn check_cluster<B>(member: &impl ServedMember, request: &Request<B>) -> Result<(), HttpResponse> {
    let named = request.headers().get("x-etcd-cluster-id");
    let own = member.cluster_id().to_string();
    if named.is_none_or(|id| id.is_empty() || id.as_bytes() == own.as_bytes()) {
        Ok(())
    } else {
        Err(error(
            StatusCode::PRECONDITION_FAILED,
            "cluster ID mismatch",
        ))
    }
}

fn marked(member: &impl ServedMember, mut response: HttpResponse) -> HttpResponse {
    if let Ok(id) = HeaderValue::try_from(member.cluster_id().to_string()) {
        response.headers_mut().insert("x-etcd-cluster-id", id);
    }
    response
}

fn members(member: &impl ServedMember) -> HttpResponse {
    let mut all = member.members();
    all.sort_by_key(|member| member.id);
    let text = serde_json::to_string(&all).unwrap_or_default();
    marked(member, ok(JSON, text + "\n"))
}

#[derive(serde::Deserialize)]
struct HashRequest {
    #[serde(default)]
    revision: i64,
}

async fn hash_kv(
    member: &impl ServedMember,
    request: Request<SnapshotBody>,
) -> Result<HttpResponse, HttpResponse> {
    check_method(&request, "GET")?;
    check_cluster(member, &request)?;
    // Upstream etcd would stop all writes for a mismatch.
    if member.is_read_replica() && request.uri().query() != Some(LEARNER_HASH_QUERY) {
        return Err(error(
            StatusCode::BAD_REQUEST,
            "a read replica takes no part in corruption checks",
        ));
    }
    let body = read(request).await?;
    let asked: HashRequest = serde_json::from_slice(&body).map_err(malformed)?;
    let hash = member.hash_kv(asked.revision).await.map_err(|reason| {
        let reason = match reason {
            // Upstream etcd looks for these texts.
            NodeError::Read(MvccError::Compacted) => {
                "mvcc: required revision has been compacted".to_owned()
            }
            NodeError::Read(MvccError::FutureRevision) => {
                "mvcc: required revision is a future revision".to_owned()
            }
            other => other.to_string(),
        };
        tracing::warn!(
            "requested-revision" = asked.revision,
            error = reason,
            "failed to get hashKV"
        );
        error(StatusCode::BAD_REQUEST, reason)
    });
    let (hash, revision) = hash?;
    // A caller that has yet to apply this compaction would take the hash for corruption.
    if hash.legacy_hash.is_some() {
        return Err(error(
            StatusCode::BAD_REQUEST,
            "a compaction changes the hash of a revision that deletes all keys",
        ));
    }
    let mut text = serde_json::json!({
        "header": { "revision": revision },
        "hash": hash.hash,
        "compact_revision": hash.compact_revision,
        "hash_revision": hash.revision,
    });
    // Upstream etcd omits zero values.
    if let Some(fields) = text.as_object_mut() {
        fields.retain(|_, value| *value != 0);
    }
    Ok(marked(member, ok(JSON, text.to_string())))
}

async fn downgrade_enabled<B>(
    member: &impl ServedMember,
    request: &Request<B>,
) -> Result<HttpResponse, HttpResponse> {
    check_method(request, "GET")?;
    let response = match member.linearizable_read().await {
        Ok(()) => ok(
            HeaderValue::from_static("text/plain"),
            member.is_downgrading().to_string(),
        ),
        Err(reason) => {
            let text = format!("failed linearized read: {reason}");
            error(StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    };
    Ok(marked(member, response))
}

const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");
const LEASE_NOT_FOUND: &str = "lease not found";

/// Reads and decodes the protobuf body of a POST request.
async fn decode<Q: Message + Default>(request: Request<SnapshotBody>) -> Result<Q, HttpResponse> {
    if request.method() != Method::POST {
        return Err(method_not_allowed(None));
    }
    Q::decode(read(request).await?).map_err(malformed)
}

fn malformed<E>(_: E) -> HttpResponse {
    error(StatusCode::BAD_REQUEST, "error unmarshalling request")
}

fn failed(reason: impl Display) -> HttpResponse {
    error(StatusCode::BAD_REQUEST, reason)
}

async fn keep_alive(
    member: &impl ServedMember,
    asked: LeaseKeepAliveRequest,
) -> Result<HttpResponse, HttpResponse> {
    let ttls = member.keep_alive(&[LeaseId(asked.id)]).await;
    let ttl = ttls.map_err(failed)?.first().copied().unwrap_or_default();
    if ttl == 0 {
        return Err(error(StatusCode::NOT_FOUND, LEASE_NOT_FOUND));
    }
    let response = LeaseKeepAliveResponse {
        header: None,
        id: asked.id,
        ttl,
    };
    Ok(ok(PROTOBUF, response.encode_to_vec()))
}

async fn decode_leases(request: Request<SnapshotBody>) -> Result<Vec<LeaseId>, HttpResponse> {
    let asked: Renewals = decode(request).await?;
    Ok(asked.leases.into_iter().map(LeaseId).collect())
}

fn renewed(ttls: Result<Vec<i64>, impl Display>) -> Result<HttpResponse, HttpResponse> {
    let ttls = ttls.map_err(failed)?;
    let leases = Vec::new();
    Ok(ok(PROTOBUF, Renewals { leases, ttls }.encode_to_vec()))
}

async fn lease_left(
    member: &impl ServedMember,
    asked: LeaseInternalRequest,
) -> Result<HttpResponse, HttpResponse> {
    let asked = asked.lease_time_to_live_request.unwrap_or_default();
    let left = member.lease_left(LeaseId(asked.id), asked.keys).await;
    let left = left.map_err(|reason| error(StatusCode::INTERNAL_SERVER_ERROR, reason))?;
    let left = left.ok_or_else(|| error(StatusCode::NOT_FOUND, LEASE_NOT_FOUND))?;
    let left = LeaseTimeToLiveResponse {
        header: Some(ResponseHeader::default()),
        id: asked.id,
        ttl: left.seconds,
        granted_ttl: left.granted_seconds,
        keys: left.keys,
    };
    let response = LeaseInternalResponse {
        lease_time_to_live_response: Some(left),
    };
    Ok(ok(PROTOBUF, response.encode_to_vec()))
}

async fn read(request: Request<SnapshotBody>) -> Result<Bytes, HttpResponse> {
    let frames = request.into_body().map_ok(http_body::Frame::data);
    let body = Limited::new(StreamBody::new(frames), BODY_BYTES_MAX)
        .collect()
        .await;
    body.map(|body| body.to_bytes()).map_err(|reason| {
        if reason.is::<http_body_util::LengthLimitError>() {
            error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large")
        } else {
            error(StatusCode::BAD_REQUEST, "error reading body")
        }
    })
}

/// Serves a drain request, which upstream etcd never sends.
async fn drain<B>(
    member: &impl ServedMember,
    request: &Request<B>,
) -> Result<HttpResponse, HttpResponse> {
    check_method(request, "POST")?;
    check_cluster(member, request)?;
    let rest = request.uri().path().strip_prefix(DRAIN_PATH);
    match rest.unwrap_or_default() {
        "" => member.drain_own_clients().await,
        leaving => {
            let id = leaving.strip_prefix('/').and_then(|id| id.parse().ok());
            let leaving = id.map(MemberId).ok_or_else(not_found)?;
            member.pause_writes_for_removal(leaving).await;
        }
    }
    Ok(marked(member, ok(JSON, "{}")))
}

/// Promotes a learner on behalf of a member that does not lead.
async fn promote<B>(
    member: &impl ServedMember,
    request: &Request<B>,
) -> Result<HttpResponse, HttpResponse> {
    check_method(request, "POST")?;
    let path = request.uri().path();
    let id = path.strip_prefix("/members/promote/").unwrap_or_default();
    let Ok(learner) = id.parse().map(MemberId) else {
        let text = format!("member {id} not found in cluster");
        return Ok(marked(member, error(StatusCode::NOT_FOUND, text)));
    };
    let Err(rejected) = member
        .promote(learner, request.headers().get(AUTHORIZATION))
        .await
    else {
        return Ok(members(member));
    };
    tracing::warn!("member-id" = %learner, error = %rejected, "failed to promote a member");
    let response = match &rejected {
        NodeError::Apply(ApplyError::Membership(MembershipError::IdNotFound)) => {
            error(StatusCode::NOT_FOUND, rejected)
        }
        NodeError::Apply(ApplyError::Membership(
            MembershipError::NotLearner | MembershipError::TooManyForWitness,
        ))
        | NodeError::ChangeRejected(ChangeRejected::LearnerNotReady) => {
            error(StatusCode::PRECONDITION_FAILED, rejected)
        }
        _ => {
            let mut response = ok(JSON, r#"{"message":"Internal Server Error"}"#);
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
    };
    Ok(marked(member, response))
}
