//! Requests to the members' peer ports, with this member's own credentials. They work on every
//! cluster, whatever its clients need.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use prost::Message;

use super::host::{Host, Outcome};
use etcd_base::disk::RealDisk;
use etcd_base::pb::inspectpb::MemberReport;
use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_config::peer_http_options;
use etcd_config::{SETTINGS_FILE, ServiceConfig};
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_doctor::seconds_now;
use etcd_member::node::{ProofKey, REPORT_PATH, WITNESS_PATH, WitnessCommand, dependent_voters};
use etcd_pki::names;
use etcd_platform::net::{
    ConnectError, ConnectErrorKind, ForwardProxies, HttpClient, HttpOptions, Url,
};
use etcd_storage::wal;

const TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct PeerPorts {
    pub(super) http: HttpClient,
    options: HttpOptions,
    /// The environment of the member, whose proxies lead to its peers. Those of a command's caller
    /// are usually meant for downloads.
    variables: Arc<Vec<(String, String)>>,
    /// Stands in for a peer certificate while this host's member runs.
    proof: Option<(Arc<ProofKey>, MemberId)>,
    pub(super) metadata: Option<wal::Metadata>,
    /// Why a member has withheld its report.
    pub(super) refusal: OnceLock<String>,
    pub(super) timeout: Duration,
}

/// Why a member has made no linearizable read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("{}", .0.text)]
    Unreachable(ConnectError),
    /// The body of the member's response.
    #[error("{}", String::from_utf8_lossy(.0).trim())]
    Rejected(Bytes),
}

fn client(options: HttpOptions, variables: &[(String, String)]) -> HttpClient {
    let variable = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.clone());
    let proxies = ForwardProxies::from_variables(variable);
    HttpClient::new(HttpOptions {
        idle_timeout: Some(IDLE_TIMEOUT),
        proxies: Some(proxies.into()),
        ..options
    })
}

impl PeerPorts {
    pub(super) fn new(host: &Host, config: &Config) -> Outcome<Self> {
        let mut config = config.clone();
        let tls = &mut config.peer_tls;
        // The settings of an enrolled host may have been overwritten.
        if tls.cert_file.is_none() && !tls.auto_tls && host.store.path(names::PEER_CERT).exists() {
            [tls.cert_file, tls.key_file, tls.trusted_ca_file] =
                [names::PEER_CERT, names::PEER_KEY, names::PEER_CA]
                    .map(|it| Some(host.store.path(it)));
        }
        // An unreadable key is ignored: most clusters need no proof of membership, and the others
        // say so when they refuse a request.
        let key = ProofKey::load(&RealDisk, &config.member.member_dir());
        let metadata = wal::metadata(&RealDisk, &config.member.wal_dir()).ok();
        let options = peer_http_options(&config)?;
        let settings = std::fs::read(host.path(SETTINGS_FILE)).unwrap_or_default();
        let variables = ServiceConfig::variables(&host.root, &settings).unwrap_or_default();
        Ok(Self {
            proof: key
                .ok()
                .flatten()
                .map(Arc::new)
                .zip(metadata.map(|it| it.node_id)),
            metadata,
            refusal: OnceLock::new(),
            http: client(options.clone(), &variables),
            variables: Arc::new(variables),
            options,
            timeout: TIMEOUT,
        })
    }

    /// Returns a copy with another timeout, for requests that may outlast the usual limit on a
    /// peer's silence.
    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        let options = HttpOptions {
            pause_max: timeout,
            ..self.options.clone()
        };
        Self {
            http: client(options, &self.variables),
            timeout,
            ..self.clone()
        }
    }

    async fn get(&self, member: &Member, path: &str) -> Result<Response<Bytes>, ConnectError> {
        self.ask(member, Request::get(path), Bytes::new()).await
    }

    pub(super) async fn command_witness(
        &self,
        member: &Member,
        command: &WitnessCommand,
    ) -> Outcome<String> {
        let response = self
            .ask(
                member,
                Request::post(WITNESS_PATH),
                serde_json::to_vec(command)?.into(),
            )
            .await;
        let response = response.map_err(|error| {
            format!("this host's member is unreachable ({error}): see systemctl status etcd")
        })?;
        match response.status() {
            StatusCode::OK => Ok(String::from_utf8_lossy(response.body()).into_owned()),
            StatusCode::NOT_FOUND => {
                Err("this host's member runs upstream etcd: restart it".into())
            }
            _ => Err(String::from_utf8_lossy(response.body()).trim().into()),
        }
    }

    async fn ask(
        &self,
        member: &Member,
        head: http::request::Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, ConnectError> {
        let request = head
            .body(body)
            .map_err(|error| ConnectError::other(error.to_string()))?;
        let mut outcome = Err(ConnectError::other("it has no peer URL"));
        for url in &member.peer_urls {
            let mut request = request.clone();
            if let Some((key, own)) = &self.proof {
                key.sign(request.headers_mut(), *own, url);
            }
            let url = Url::parse(url).map_err(|error| ConnectError::other(error.to_string()))?;
            outcome = match tokio::time::timeout(
                self.timeout,
                Box::pin(self.http.ask(&url, request, RESPONSE_BYTES_MAX)),
            )
            .await
            {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(ConnectError::new(
                    ConnectErrorKind::NoResponse,
                    format!("no answer within {} s", self.timeout.as_secs()),
                )),
            };
        }
        outcome
    }

    /// Has a member make a linearizable read. Returns how many seconds its clock is ahead.
    pub(super) async fn probe(&self, member: &Member) -> Result<f64, ProbeError> {
        let sent = seconds_now();
        let response = self.get(member, "/downgrade/enabled").await;
        let response = response.map_err(ProbeError::Unreachable)?;
        if response.status().is_success() {
            return Ok(clock_ahead(&response, sent).unwrap_or(0.0));
        }
        Err(ProbeError::Rejected(response.into_body()))
    }

    /// Like [`Self::probe`]. etcd 3.4 offers no read on its peer port, so it counts as healthy if
    /// it responds.
    pub(super) async fn probe_any_version(&self, member: &Member) -> Result<f64, ProbeError> {
        let sent = seconds_now();
        let response = self.get(member, "/version").await;
        let response = response.map_err(ProbeError::Unreachable)?;
        if version_field(&response, "etcdserver").is_some_and(|it| it.starts_with("3.4.")) {
            return Ok(clock_ahead(&response, sent).unwrap_or(0.0));
        }
        self.probe(member).await
    }

    /// `None`: the member is unreachable.
    pub(super) async fn cluster_version(&self, member: &Member) -> Option<String> {
        version_field(&self.get(member, "/version").await.ok()?, "etcdcluster")
    }

    /// A member's report, which is empty for upstream etcd, and how many seconds its clock is
    /// ahead.
    pub(super) async fn report(
        &self,
        member: &Member,
    ) -> Result<(MemberReport, Option<f64>), ConnectError> {
        let sent = seconds_now();
        let response = self.get(member, REPORT_PATH).await?;
        let ahead = clock_ahead(&response, sent);
        let report = match response.status() {
            StatusCode::OK => MemberReport::decode(response.into_body())
                .map_err(|error| ConnectError::other(error.to_string()))?,
            StatusCode::FORBIDDEN => {
                let reason = String::from_utf8_lossy(response.body());
                self.refusal.get_or_init(|| reason.trim().to_owned());
                MemberReport::default()
            }
            _ => MemberReport::default(),
        };
        Ok((report, ahead))
    }

    /// See [`dependent_voters`]. Empty unless a report has been withheld, because reports tell
    /// more. That happens while this host runs upstream etcd, which has no proof of membership.
    pub(super) async fn dependents(&self, stored: &StoredMember) -> Vec<u64> {
        match self.metadata.filter(|_| self.refusal.get().is_some()) {
            Some(metadata) => Box::pin(dependent_voters(self.http.clone(), stored, metadata)).await,
            None => Vec::new(),
        }
    }

    /// The cluster ID and member ID of what runs at a member's peer URL.
    pub(super) async fn identify(&self, member: &Member) -> Option<(u64, u64)> {
        let response = self.get(member, REPORT_PATH).await.ok()?;
        if response.status() == StatusCode::FORBIDDEN {
            let id =
                |name| u64::from_str_radix(response.headers().get(name)?.to_str().ok()?, 16).ok();
            return id("x-etcd-cluster-id").zip(id("x-server-from"));
        }
        let header = MemberReport::decode(response.into_body())
            .ok()?
            .status?
            .header?;
        Some((header.cluster_id, header.member_id))
    }

    /// Fails if this member has been removed, or the cluster was recovered without it.
    pub(super) async fn require_membership(&self, stored: &StoredMember) -> Outcome {
        if self
            .members(stored)
            .await
            .iter()
            .any(|it| it.id == stored.member_id.0)
        {
            return Ok(());
        }
        Err("this host's member is no longer in its cluster: run etcd cluster leave --force, then etcd cluster join - <<< TOKEN".into())
    }

    /// The members according to a quorum, or else to this member's data.
    pub(super) async fn members(&self, stored: &StoredMember) -> Vec<Member> {
        let asked = stored.membership.members().map(|member| {
            Box::pin(async move {
                self.probe(member).await?;
                let response = self.get(member, "/members").await?;
                Outcome::<Vec<Member>>::Ok(serde_json::from_slice(response.body())?)
            })
        });
        let asked: Vec<_> = asked.collect();
        if !asked.is_empty()
            && let Ok((members, _)) = futures_util::future::select_ok(asked).await
        {
            return members;
        }
        stored.membership.members().cloned().collect()
    }
}

fn version_field(response: &Response<Bytes>, name: &str) -> Option<String> {
    let versions: serde_json::Value = serde_json::from_slice(response.body()).ok()?;
    Some(versions.get(name)?.as_str()?.to_owned())
}

/// Returns how many seconds the responder's clock is ahead, as the smallest offset that fits the
/// `Date` header.
fn clock_ahead(response: &Response<Bytes>, sent: f64) -> Option<f64> {
    let date = response.headers().get(http::header::DATE)?;
    let date = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(date)
        .ok()?;
    // The header has a resolution of one second.
    let date = date.as_second() as f64;
    Some((date - seconds_now()).max(0.0) + (date + 1.0 - sent).min(0.0))
}
