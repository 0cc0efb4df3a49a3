//! The handshake between members: request headers, and the interpretation of error responses.

use std::io;

use http::header::HeaderName;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};

use etcd_base::types::{ClusterId, MemberId};
use etcd_platform::net::{ConnectError, ConnectErrorKind, ResponseBody};
use etcd_platform::tls::TlsFailure;

pub(super) const SERVER_FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(super) const SERVER_VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(super) const CLUSTER_VERSION_MIN: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(super) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(super) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
/// Sent by a member that has no record of having participated in the cluster.
pub(super) const IS_NEW: HeaderName = HeaderName::from_static("x-etcd-new-member");
/// The size of the database in a snapshot request, or an estimate.
pub(super) const SNAPSHOT_BYTES: HeaderName = HeaderName::from_static("x-etcd-snapshot-bytes");
/// In the response to a probe: a number that grows while the member works on a snapshot.
pub(super) const SNAPSHOT_PROGRESS: HeaderName =
    HeaderName::from_static("x-etcd-snapshot-progress");
pub(super) const RAFT_TO: HeaderName = HeaderName::from_static("x-raft-to");

/// The oldest cluster version this member is compatible with.
pub(super) const OLDEST_CLUSTER_VERSION: &str = "3.0.0";

pub(super) const INCOMPATIBLE_VERSION: &str = "incompatible version";
pub(super) const CLUSTER_MISMATCH: &str = "cluster ID mismatch";
/// The data of two members has diverged.
pub(super) const OTHER_DATA: &str = "restore ID mismatch";
/// The data of two members has diverged, and the responder has a leader.
pub(super) const OTHER_DATA_THAN_CLUSTER: &str = "restore ID mismatch with the running cluster";
pub(super) const REMOVED_SENDER: &str = "cannot process message from removed member";

/// Why a request to another member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerError {
    /// This member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The other member does not know this one (yet).
    #[error("peer {peer} failed to find local node {local}")]
    NotKnown { peer: MemberId, local: MemberId },
    #[error("{INCOMPATIBLE_VERSION}")]
    IncompatibleVersion,
    #[error("{CLUSTER_MISMATCH}")]
    OtherCluster,
    /// This member was restored from another snapshot than the other one, or not at all.
    #[error("{OTHER_DATA}")]
    OtherData { has_leader: bool },
    #[error("unexpected http status {0}: {1}")]
    Status(StatusCode, String),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Maximum size of a response that is read.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 10;

impl From<&PeerError> for ConnectError {
    fn from(error: &PeerError) -> Self {
        let kind = match error {
            PeerError::Io(error) => ConnectErrorKind::of(error),
            // A reverse proxy reports its own connection's failure as text.
            PeerError::Status(_, body)
                if ["x509", "tls:", "alert"].iter().any(|it| body.contains(it)) =>
            {
                ConnectErrorKind::Tls(TlsFailure::Other)
            }
            PeerError::Status(_, body) if body.ends_with("EOF") => ConnectErrorKind::Closed,
            _ => ConnectErrorKind::Other,
        };
        Self::new(kind, error.to_string())
    }
}

/// Whether a response comes from a member of this cluster, and not from whatever else listens at a
/// peer URL.
pub(super) fn is_from<B>(response: &Response<B>, cluster: ClusterId) -> bool {
    let named = response.headers().get(CLUSTER_ID);
    named.is_some_and(|id| *id == cluster.to_string())
}

impl PeerError {
    /// The meaning of an error response whose body has yet to be read.
    pub(super) async fn read(response: Response<ResponseBody>, cluster: ClusterId) -> Self {
        let (head, body) = response.into_parts();
        let text = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let text = text.map(|text| text.to_bytes()).unwrap_or_default();
        Self::of(&Response::from_parts(head, text), cluster)
    }

    /// The meaning of an error response.
    ///
    /// etcd returns 403 to removed members, but also if a request reached the wrong member. The
    /// latter must not stop this member, so the body decides.
    pub(super) fn of(response: &Response<impl AsRef<[u8]>>, cluster: ClusterId) -> Self {
        let text = String::from_utf8_lossy(response.body().as_ref());
        match response.status() {
            StatusCode::PRECONDITION_FAILED if text.trim_end() == INCOMPATIBLE_VERSION => {
                Self::IncompatibleVersion
            }
            StatusCode::PRECONDITION_FAILED if text.trim_end() == CLUSTER_MISMATCH => {
                Self::OtherCluster
            }
            status if !is_from(response, cluster) => {
                Self::Status(status, text.trim_end().to_owned())
            }
            StatusCode::GONE => Self::Removed,
            StatusCode::FORBIDDEN if text.contains(REMOVED_SENDER) => Self::Removed,
            StatusCode::PRECONDITION_FAILED if text.trim_end() == OTHER_DATA => {
                Self::OtherData { has_leader: false }
            }
            StatusCode::PRECONDITION_FAILED if text.trim_end() == OTHER_DATA_THAN_CLUSTER => {
                Self::OtherData { has_leader: true }
            }
            status => Self::Status(status, text.trim_end().to_owned()),
        }
    }
}
