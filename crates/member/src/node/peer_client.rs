//! [`PeerClient`]: HTTP requests to other members, outside of raft.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use prost::Message;
use tokio::sync::watch;

use crate::node::error::NodeError;
use crate::node::observer::Observer;
use crate::node::proof::ProofKey;
use crate::node::repair::protocol::RepairClient;
use etcd_base::pb::inspectpb::MemberReport;
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::membership::Member;
use etcd_platform::net::{ConnectError, HttpClient, HttpOptions, Url};

/// Where other members ask for the status report.
pub const REPORT_PATH: &str = "/members/report";
/// Omits the metrics, which would be most of an idle cluster's traffic.
pub const BACKUPS_REPORT_URI: &str = "/members/report?backups";
/// Maximum size of a response. The longest are lists of a lease's keys.
const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// Delay before the same leader is asked again.
const RETRY: Duration = Duration::from_millis(50);

pub(crate) struct PeerClient {
    observer: Arc<Observer>,
    http: HttpClient,
    options: HttpOptions,
}

impl PeerClient {
    pub(crate) fn new(observer: Arc<Observer>, options: HttpOptions) -> Self {
        Self {
            observer,
            http: HttpClient::new(options.clone()),
            options,
        }
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.observer.identity.cluster_id
    }

    pub(crate) fn repair_client(&self) -> RepairClient {
        let identity = &self.observer.identity;
        let ids = (identity.cluster_id, identity.member_id);
        let mut client = RepairClient::new(self.http.clone(), ids, identity.restore_id);
        let witness = self.observer.raft_status.witness();
        client.has_eligible_partner =
            self.observer.is_leader() && witness.is_some_and(|it| !it.is_single_copy);
        client
    }

    /// Sends a request to a member, trying its URLs in turn until one responds.
    pub(crate) async fn ask(
        &self,
        member: &Member,
        request: &Request<Bytes>,
    ) -> io::Result<Response<Bytes>> {
        let limit = self.observer.request_timeout;
        self.ask_with(&self.http, member, request, limit).await
    }

    /// Like [`Self::ask`], for a request whose response may take longer than peers are otherwise
    /// silent.
    pub(crate) async fn ask_slow(
        &self,
        member: &Member,
        request: &Request<Bytes>,
        limit: Duration,
    ) -> io::Result<Response<Bytes>> {
        let http = HttpClient::new(HttpOptions {
            pause_max: limit,
            ..self.options.clone()
        });
        self.ask_with(&http, member, request, limit).await
    }

    async fn ask_with(
        &self,
        http: &HttpClient,
        member: &Member,
        request: &Request<Bytes>,
        limit: Duration,
    ) -> io::Result<Response<Bytes>> {
        let mut outcome = Err(io::Error::other("it has no peer URL"));
        for url in &member.peer_urls {
            let mut request = request.clone();
            ProofKey::own().sign(request.headers_mut(), self.observer.identity.member_id, url);
            let url = Url::parse(url).map_err(io::Error::other)?;
            let asking = http.ask(&url, request, RESPONSE_BYTES_MAX);
            outcome = tokio::time::timeout(limit, asking)
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Sends a request to the leader, and repeats it until a response is final, because the leader
    /// may change. One that has been partitioned does not respond, so there is no waiting for it
    /// once another is sought.
    pub(crate) async fn ask_leader(
        &self,
        request: &Request<Bytes>,
        is_final: impl Fn(StatusCode) -> bool,
    ) -> Result<Response<Bytes>, NodeError> {
        let asking = async {
            let path = request.uri().path();
            loop {
                let leader = self.leader_member().await?;
                let changes = self.observer.raft_status.leader_changes();
                let asking = self.ask(&leader, request);
                let Some(response) = while_leading(leader.id, changes, asking).await else {
                    continue;
                };
                match response {
                    Ok(result) if is_final(result.status()) => return Ok(result),
                    Ok(result) => {
                        tracing::debug!(path, status = %result.status(), "response of the leader is not final")
                    }
                    Err(error) => tracing::debug!(path, %error, "failed to reach the leader"),
                }
                let changes = self.observer.raft_status.leader_changes();
                while_leading(leader.id, changes, tokio::time::sleep(RETRY)).await;
            }
        };
        let late = || match self.observer.status().leader {
            0 => NodeError::NoLeader,
            _ => NodeError::Timeout,
        };
        tokio::time::timeout(self.observer.request_timeout, asking)
            .await
            .unwrap_or_else(|_| Err(late()))
    }

    pub(crate) async fn ask_for_report(
        &self,
        member: &Member,
        uri: &'static str,
    ) -> Result<MemberReport, ConnectError> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static(uri);
        let response = self.ask(member, &request).await?;
        match response.status() {
            StatusCode::OK => MemberReport::decode(response.into_body())
                .map_err(|error| ConnectError::other(error.to_string())),
            _ => Ok(MemberReport::default()),
        }
    }

    /// Waits until there is a leader that is a known member.
    async fn leader_member(&self) -> Result<Member, NodeError> {
        let mut changes = self.observer.raft_status.leader_changes();
        loop {
            let id = *changes.borrow_and_update();
            let membership = self.observer.published.load().membership.clone();
            if let Some(leader) = membership.member(MemberId(id)) {
                return Ok(leader.clone());
            }
            // The entry that added it may not be applied here yet.
            let _ = tokio::time::timeout(RETRY, changes.changed()).await;
        }
    }
}

pub(crate) fn protobuf_request(path: &'static str, message: &impl Message) -> Request<Bytes> {
    let mut request = Request::new(Bytes::from(message.encode_to_vec()));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(path);
    let protobuf = HeaderValue::from_static("application/protobuf");
    request.headers_mut().insert(CONTENT_TYPE, protobuf);
    request
}

/// The response of a leader; `None` if it is no longer the leader before it responds.
pub(crate) async fn while_leading<R>(
    leader: u64,
    mut changes: watch::Receiver<u64>,
    asking: impl Future<Output = R>,
) -> Option<R> {
    let replaced = async {
        let _ = changes.wait_for(|id| *id != leader).await;
    };
    tokio::select! {
        response = asking => Some(response),
        () = replaced => None,
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_request_to_a_replaced_leader_is_abandoned() {
        let (leader, changes) = watch::channel(1);
        let responded = while_leading(1, changes.clone(), ready("yes")).await;
        assert_eq!(responded, Some("yes"));
        let asking = tokio::spawn(while_leading(1, changes, pending::<()>()));
        leader.send_replace(0);
        assert_eq!(asking.await.unwrap(), None);
    }
}
