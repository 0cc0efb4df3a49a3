//! Gathers facts about the cluster. Facts that cannot be determined are left out; the rules handle missing ones.

use super::certificate::Certificate;
use crate::client::{Client, Credentials, Deadline, Endpoint, Error, Probe, probe};
use crate::ctl::exit::Failure;
use crate::ctl::global::Spec;
use crate::ctl::prometheus::{Metrics, page};
use crate::go::HumanBytes;
use crate::pb::etcdserverpb as pb;
use crate::pb::inspectpb::{Backup, BackupsRequest, SpaceRequest, UsageEntry};
use crate::tls;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Time limit for all queries to one endpoint.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Usage of the quota that is worth a warning.
const QUOTA_PERCENT_WARNING: u64 = 80;

/// Everything known about the cluster.
#[derive(Default)]
pub(super) struct Facts {
    /// The given endpoints, followed by those of members not covered by them.
    pub endpoints: Vec<EndpointFacts>,
    /// The members; empty if unknown.
    pub members: Vec<pb::Member>,
    /// The raised alarms.
    pub alarms: Vec<pb::AlarmMember>,
    /// The client certificate in use, and its file.
    pub client_certificate: Option<(String, Certificate)>,
    /// What takes most of a database that is nearly full.
    pub largest_prefix: Option<String>,
}

impl Facts {
    /// Whether a member responds at any endpoint.
    pub(super) fn answers(&self, id: u64) -> bool {
        self.endpoints.iter().any(|it| it.member_id() == Some(id))
    }

    /// Whether a member takes part in the cluster. One that cannot be reached from here may well do.
    pub(super) fn is_up(&self, id: u64) -> bool {
        self.answers(id)
            || self
                .is_connected(id)
                .unwrap_or_else(|| self.has_unseen_quorum())
    }

    /// Whether the members that respond are connected to another one; `None`: they do not say.
    fn is_connected(&self, id: u64) -> Option<bool> {
        let pages = self.endpoints.iter().filter_map(|it| it.metrics.as_ref());
        let id = format!("{id:x}");
        let known =
            pages.filter_map(|page| page.value_of("etcd_network_active_peers", "Remote", &id));
        known
            .map(|active| active > 0.0)
            .reduce(|one, other| one || other)
    }

    /// Whether there is a leader although fewer voters than it needs respond here.
    fn has_unseen_quorum(&self) -> bool {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let (all, responding) = voters.fold((0, 0), |(all, responding), voter| {
            (all + 1, responding + usize::from(self.answers(voter.id)))
        });
        self.has_leader() && responding <= all / 2
    }

    /// Whether any member knows a leader.
    pub(super) fn has_leader(&self) -> bool {
        let mut statuses = self.endpoints.iter().filter_map(|it| it.status.as_ref());
        statuses.any(|status| status.leader != 0)
    }
}

/// Everything known about one endpoint.
#[derive(Clone, Default)]
pub(super) struct EndpointFacts {
    /// As given by the user, or as advertised by its member.
    pub endpoint: String,
    /// Whether the user gave it.
    pub given: bool,
    /// The member that advertises it as a client URL.
    pub advertised_by: Option<u64>,
    /// Whether the client uses TLS with it.
    pub uses_tls: bool,
    pub probe: Probe,
    /// Its certificate.
    pub certificate: Option<Certificate>,
    pub status: Option<pb::StatusResponse>,
    /// Why the status could not be read.
    pub error: Option<String>,
    /// Why the login failed.
    pub login_error: Option<String>,
    /// Why no connection could be made.
    pub connection_error: Option<String>,
    /// Duration of a linearizable read.
    pub read_seconds: Option<f64>,
    /// Why the read failed.
    pub read_error: Option<String>,
    /// How far its clock is ahead of the local one.
    pub clock_ahead_seconds: Option<f64>,
    pub metrics: Option<Metrics>,
    /// What it knows about the cluster's backups.
    pub backups: Vec<Backup>,
}

impl EndpointFacts {
    /// The id of the member that responds.
    pub(super) fn member_id(&self) -> Option<u64> {
        Some(self.status.as_ref()?.header?.member_id)
    }

    /// Whether writes will soon be refused.
    pub(super) fn is_nearly_full(&self) -> bool {
        let status = self.status.as_ref();
        let unsigned = |bytes| u64::try_from(bytes).unwrap_or(0);
        status.is_some_and(|status| {
            is_nearly_full(unsigned(status.db_size), unsigned(status.db_size_quota))
        })
    }
}

/// Whether so much of the quota is used that a warning is due.
pub fn is_nearly_full(size: u64, quota: u64) -> bool {
    quota > 0 && size >= quota / 100 * QUOTA_PERCENT_WARNING
}

/// Queries the endpoints of a client, and those of all members they list.
pub(super) async fn gather(spec: &Spec, timeout: Duration) -> Result<Facts, Failure> {
    let timeout = timeout.min(ENDPOINT_TIMEOUT);
    let tls = spec.config()?.tls;
    let mut facts = Facts {
        endpoints: ask_all(spec, &spec.client.endpoints, true, timeout).await,
        ..Facts::default()
    };
    if !spec.tls.cert.is_empty() {
        let file = spec.tls.cert.clone();
        facts.client_certificate = Certificate::read(&file).map(|certificate| (file, certificate));
    }
    // A learner does not list the members.
    let is_voter = |status: &pb::StatusResponse| !status.is_learner;
    let mut endpoints = facts.endpoints.iter();
    if let Some(answering) =
        endpoints.find(|endpoint| endpoint.status.as_ref().is_some_and(is_voter))
        && let Some((client, _)) = quiet_client(&spec.at(&answering.endpoint), tls, timeout).await
    {
        let deadline = || Some(tokio::time::Instant::now() + timeout);
        let request = pb::MemberListRequest {
            linearizable: false,
        };
        if let Ok(answer) = client.member_list(request, deadline()).await {
            facts.members = answer.members;
        }
        if let Ok(answer) = client.alarm(pb::AlarmRequest::default(), deadline()).await {
            facts.alarms = answer.alarms;
        }
        if facts.endpoints.iter().any(EndpointFacts::is_nearly_full) {
            facts.largest_prefix = largest_prefix(&client, deadline()).await;
        }
    }
    let unnamed = ask_all(spec, &unnamed(&facts), false, timeout).await;
    facts.endpoints.extend(unnamed);
    for endpoint in &mut facts.endpoints {
        let own = authority(&endpoint.endpoint);
        let is_own = |url: &String| authority(url) == own;
        let mut members = facts.members.iter();
        let found = members.find(|member| member.client_ur_ls.iter().any(is_own));
        endpoint.advertised_by = found.map(|member| member.id);
    }
    Ok(facts)
}

/// The prefix that takes most, with its size; `None` if the member cannot tell.
async fn largest_prefix(client: &Client, deadline: Deadline) -> Option<String> {
    let space = client.space(SpaceRequest {}, deadline).await.ok()?;
    space.largest.as_ref().map(named_with_size)
}

/// A prefix as findings name it.
pub(super) fn named_with_size(prefix: &UsageEntry) -> String {
    let taken = prefix.usage.unwrap_or_default();
    let size = HumanBytes(taken.live_bytes + taken.history_bytes);
    match prefix.name.is_empty() {
        true => format!("keys of different prefixes ({size})"),
        false => format!("{} ({size})", prefix.name.escape_ascii()),
    }
}

fn authority(text: &str) -> String {
    Endpoint::parse(text).authority
}

/// The first client URL of every member not covered by the given endpoints: other clients will use it.
fn unnamed(facts: &Facts) -> Vec<String> {
    let given = facts.endpoints.iter().map(|it| authority(&it.endpoint));
    let given: Vec<_> = given.collect();
    let is_given = |url: &String| given.contains(&authority(url));
    let members = facts.members.iter();
    let unnamed = members.filter(|member| !member.client_ur_ls.iter().any(is_given));
    unnamed
        .filter_map(|member| member.client_ur_ls.first().cloned())
        .collect()
}

async fn ask_all(
    spec: &Spec,
    endpoints: &[String],
    given: bool,
    timeout: Duration,
) -> Vec<EndpointFacts> {
    let asking = endpoints
        .iter()
        .map(|endpoint| ask(spec.at(endpoint), given, timeout));
    join_all(asking).await
}

/// Asks the only endpoint.
async fn ask(spec: Spec, given: bool, timeout: Duration) -> EndpointFacts {
    let text = spec.client.endpoints.concat();
    let endpoint = Endpoint::parse(&text);
    let tls = spec.tls.load().and_then(|tls| endpoint.tls(tls));
    let tls = tls.ok().flatten();
    let probe = probe(&endpoint, tls.as_deref()).await;
    let mut facts = EndpointFacts {
        endpoint: text,
        given,
        uses_tls: tls.is_some(),
        certificate: probe.certificate.as_deref().and_then(Certificate::parse),
        probe,
        ..EndpointFacts::default()
    };
    if facts.probe.unreachable.is_some() || facts.probe.speaks_tls == Some(!facts.uses_tls) {
        return facts;
    }
    if let Some((client, login_error)) = quiet_client(&spec, tls.clone(), timeout).await {
        facts.login_error = login_error;
        let deadline = Some(tokio::time::Instant::now() + timeout);
        ask_client(&client, &mut facts, deadline).await;
    }
    let fetch = ask_http(&endpoint, tls, &mut facts);
    // Servers with a separate address for metrics do not respond here.
    let _ = tokio::time::timeout(timeout, fetch).await;
    facts
}

/// A client without log output, as its failures are reported as facts; and why the login failed, if it did.
async fn quiet_client(
    spec: &Spec,
    tls: Option<Arc<tls::Client>>,
    timeout: Duration,
) -> Option<(Client, Option<String>)> {
    let mut config = spec.clone().quiet().config().ok()?;
    config.tls = tls;
    config.dial_timeout = timeout;
    match Client::connect(config.clone()).await {
        Ok(client) => Some((client, None)),
        Err(error) => {
            let refused = matches!(error, Error::Etcd { .. }).then(|| error.to_string());
            config.credentials = Credentials::None;
            Some((Client::connect(config).await.ok()?, refused))
        }
    }
}

async fn ask_client(client: &Client, facts: &mut EndpointFacts, deadline: Deadline) {
    match client.status(pb::StatusRequest {}, deadline).await {
        Ok(status) => facts.status = Some(status),
        Err(error) => {
            facts.error = Some(error.to_string());
            facts.connection_error = client.last_connection_error();
            return;
        }
    }
    // Before the read, which uses up the deadline if there is no leader. etcd and older releases lack the call.
    if let Ok(answer) = client.backups(BackupsRequest {}, deadline).await {
        facts.backups = answer.backups;
    }
    let start = Instant::now();
    match client.get("health", deadline).await {
        Ok(_) => facts.read_seconds = Some(start.elapsed().as_secs_f64()),
        Err(error) => facts.read_error = Some(error.to_string()),
    }
}

async fn ask_http(endpoint: &Endpoint, tls: Option<Arc<tls::Client>>, facts: &mut EndpointFacts) {
    let before = seconds_now();
    let Ok(answer) = page(endpoint, tls).await else {
        return;
    };
    let after = seconds_now();
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    let date = answer.headers().get(http::header::DATE);
    let date = date.and_then(|date| parser.parse_timestamp(date).ok());
    // The date has a resolution of one second: on average half a second has passed.
    facts.clock_ahead_seconds =
        date.map(|date| date.as_second() as f64 + 0.5 - (before + after) / 2.0);
    facts.metrics = Some(Metrics::new(answer.into_body()));
}

pub(super) fn seconds_now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}
