//! The requests of a corrupt member to the others, on their peer ports. Upstream etcd responds
//! with 404.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use serde::{Deserialize, Serialize};

use crate::node::proof::ProofKey;
use etcd_base::types::{ClusterId, MemberId, RestoreId};
use etcd_core::membership::{Member, Membership, Votes};
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::full_disk::{self, Necessity, VoterReport};
use etcd_peer::{RESTORE_ID, name_directories, restore_id_header};
use etcd_platform::net::{HttpClient, ResponseBody, Url};

pub(crate) const REPAIR_PATH: &str = "/members/repair/";
/// `record/MAIN/SUB` returns a record, preceded by its CRC32C.
pub(crate) const RECORD: &str = "record/";
/// Returns a snapshot in the native format.
pub(crate) const DATABASE: &str = "database";
/// Returns a [`DiskHealth`].
pub(crate) const HEALTH: &str = "health";
/// Takes a `Replacement`, and returns the members. Can be repeated.
pub(crate) const REPLACE: &str = "replace";

pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const FROM: HeaderName = HeaderName::from_static("x-server-from");
/// With a database: raft's term at its sender, and a lower bound of its size.
pub(crate) const TERM: HeaderName = HeaderName::from_static("x-etcd-raft-term");
pub(crate) const DATABASE_BYTES: HeaderName = HeaderName::from_static("x-etcd-database-bytes");

/// More than any record takes.
const RESPONSE_BYTES_MAX: usize = 2 << 30;
pub(crate) const MEMBERS_BYTES_MAX: usize = 1 << 20;
/// A member that takes longer to report its health counts as unreachable.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// What others need to know before they leave the cluster for a while.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskHealth {
    pub(crate) is_full: bool,
    pub(crate) is_corrupt: bool,
    /// False for upstream etcd, which knows none of these requests.
    pub(crate) can_repair: bool,
    pub(crate) is_leader: bool,
    pub(crate) has_witness: bool,
    pub(crate) can_use_witness: bool,
    /// Without the member that asks, this one is not connected to a majority of the voters.
    pub(crate) needs_sender: bool,
    /// The voters that it is connected to. Upstream etcd does not say.
    pub(crate) connected: Option<Vec<u64>>,
}

pub(crate) fn number(headers: &HeaderMap, name: &HeaderName, radix: u32) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, radix).ok()
}

/// Sends requests in the name of a member.
#[derive(Clone)]
pub(crate) struct RepairClient {
    http: HttpClient,
    member_id: MemberId,
    /// This member leads, and the witness would vote for the other one.
    pub(crate) has_eligible_partner: bool,
    headers: HeaderMap,
}

impl RepairClient {
    pub(crate) fn new(
        http: HttpClient,
        (cluster_id, member_id): (ClusterId, MemberId),
        restore_id: Option<RestoreId>,
    ) -> Self {
        let ids = [
            (CLUSTER_ID, cluster_id.to_string()),
            (FROM, member_id.to_string()),
        ];
        let value = |(name, text)| Some((name, HeaderValue::try_from(text).ok()?));
        let ids = ids.into_iter().filter_map(value);
        Self {
            http,
            member_id,
            has_eligible_partner: false,
            headers: ids
                .chain([(RESTORE_ID, restore_id_header(restore_id))])
                .collect(),
        }
    }

    /// For requests for data, which a member with another history must not serve.
    pub(crate) fn naming(mut self, ids: &DirectoryIds) -> Self {
        name_directories(&mut self.headers, ids);
        self
    }

    /// Tries the URLs of one member in turn. A request with a body is a POST.
    pub(crate) async fn send(
        &self,
        urls: &[String],
        path: &str,
        body: Bytes,
    ) -> io::Result<Response<ResponseBody>> {
        let mut outcome = Err(io::Error::other("it has no peer URL"));
        for url in urls {
            let method = if body.is_empty() {
                Method::GET
            } else {
                Method::POST
            };
            let request = Request::builder()
                .method(method)
                .uri(format!("{REPAIR_PATH}{path}"));
            let mut request = request
                .body(Full::new(body.clone()))
                .map_err(io::Error::other)?;
            request.headers_mut().clone_from(&self.headers);
            ProofKey::own().sign(request.headers_mut(), self.member_id, url);
            outcome = self
                .http
                .send(&Url::parse(url).map_err(io::Error::other)?, request)
                .await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Like `send`, but reads the whole response.
    pub(crate) async fn ask(
        &self,
        urls: &[String],
        path: &str,
        body: Bytes,
    ) -> io::Result<Response<Bytes>> {
        collect(self.send(urls, path, body).await?).await
    }

    /// `None` if the member is unreachable.
    pub(crate) async fn health_of(&self, member: &Member) -> Option<DiskHealth> {
        let asking = self.ask(&member.peer_urls, HEALTH, Bytes::new());
        let response = tokio::time::timeout(HEALTH_TIMEOUT, asking)
            .await
            .ok()?
            .ok()?;
        match response.status() {
            StatusCode::OK => serde_json::from_slice(response.body()).ok(),
            // The response of etcd, but also of any web server at the URL of a dead member.
            StatusCode::NOT_FOUND => self.is_in_cluster(member).await.then(DiskHealth::default),
            _ => None,
        }
    }

    async fn is_in_cluster(&self, member: &Member) -> bool {
        let urls = member.peer_urls.iter().flat_map(|url| Url::parse(url));
        let checks = urls.map(|url| async move {
            let asking = self.http.get(&url, "/members", MEMBERS_BYTES_MAX);
            let response = tokio::time::timeout(HEALTH_TIMEOUT, asking).await;
            matches!(response, Ok(Ok(it)) if it.headers().get(CLUSTER_ID) == self.headers.get(CLUSTER_ID))
        });
        join_all(checks).await.contains(&true)
    }

    fn wins_witness(&self, health: &DiskHealth) -> bool {
        health.can_use_witness && (health.is_leader || self.has_eligible_partner)
    }

    /// Whether the cluster needs this member although its disk is full. `own`: its report, if it is
    /// running.
    pub(crate) async fn necessity(
        &self,
        membership: &Membership,
        own: Option<VoterReport>,
    ) -> Necessity {
        let is_asked =
            |id| id != self.member_id && own.as_ref().is_none_or(|it| it.connected.contains(&id));
        let asked = membership.voters().filter(|it| is_asked(MemberId(it.id)));
        let asked =
            asked.map(|it| async move { Some((MemberId(it.id), self.health_of(it).await?)) });
        let healths: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        let voters = membership.voter_ids();
        let reports = healths.iter().map(|(id, health)| VoterReport {
            id: *id,
            is_full: health.is_full,
            is_leader: health.is_leader,
            connected: match &health.connected {
                Some(ids) => ids.iter().copied().map(MemberId).collect(),
                None => healths.iter().map(|(id, _)| *id).collect(),
            },
            wins_witness: self.wins_witness(health),
        });
        let reports: Vec<_> = own.into_iter().chain(reports).collect();
        full_disk::necessity(self.member_id, &voters, &reports)
    }

    /// Whether the other voters have a quorum of members that are `wanted` and report a health that
    /// is `accepted`. Also returns whether one of those can help with a repair.
    pub(crate) async fn others_have_quorum(
        &self,
        membership: &Membership,
        wanted: impl Fn(MemberId) -> bool,
        accepted: impl Fn(&DiskHealth) -> bool,
    ) -> (bool, bool) {
        let others = membership.voters().filter(|it| it.id != self.member_id.0);
        let asked = others
            .filter(|it| wanted(MemberId(it.id)))
            .map(|it| self.health_of(it));
        let mut healths: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        healths.retain(accepted);
        let votes = Votes::new(healths.len(), membership.voters().count())
            .with_witness(healths.iter().any(|it| self.wins_witness(it)));
        (
            votes.have_quorum(),
            healths.iter().any(|health| health.can_repair),
        )
    }
}

pub(crate) async fn collect(response: Response<ResponseBody>) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    Ok(Response::from_parts(
        head,
        body.map_err(io::Error::other)?.to_bytes(),
    ))
}
