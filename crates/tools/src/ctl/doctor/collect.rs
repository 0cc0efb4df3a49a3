//! Collects the facts for a diagnosis from the endpoints of a cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::global::Spec;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::{BackupsRequest, SettingsRequest, SpaceRequest};
use etcd_cli::exit::Failure;
use etcd_client::{Client, ClientConfig, Credentials, Deadline, Endpoint, Error, probe};
use etcd_doctor::prometheus::{Metrics, page};
use etcd_doctor::{
    Certificate, EndpointFacts, Facts, named_with_size, peers_to_probe, seconds_now,
};
use etcd_platform::tls;

/// Timeout for all queries to one endpoint.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries the endpoints of a client, and those of all members they list.
pub(crate) async fn collect(spec: &Spec, timeout: Duration) -> Result<Facts, Failure> {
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
    if let Some(responding) =
        endpoints.find(|endpoint| endpoint.status.as_ref().is_some_and(is_voter))
        && let Some((client, _)) = quiet_client(&spec.at(&responding.endpoint), tls, timeout).await
    {
        let deadline = || Some(tokio::time::Instant::now() + timeout);
        let request = pb::MemberListRequest {
            linearizable: false,
        };
        if let Ok(response) = client.member_list(request, deadline()).await {
            facts.members = response.members;
        }
        if let Ok(response) = client.alarm(pb::AlarmRequest::default(), deadline()).await {
            facts.alarms = response.alarms;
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
    facts.exclude_drills();
    Ok(facts)
}

/// Verifies the certificates on peer ports with the client's CAs.
pub(super) async fn probe_peers(spec: &Spec, facts: &mut Facts) -> Result<(), Failure> {
    let peers = peers_to_probe(facts);
    if peers.is_empty() {
        return Ok(());
    }
    let ca_file = Some(&spec.tls.cacert).filter(|it| !it.is_empty());
    let tls = tls::Client::load(tls::ClientOptions {
        trusted_ca_file: ca_file.map(Into::into),
        ..Default::default()
    });
    let tls = &tls.map_err(Failure::error)?;
    let probes = peers.into_iter().map(|(id, url)| async move {
        let found = probe(&Endpoint::parse(&url), Some(tls)).await;
        (id, url, found)
    });
    facts.peers = join_all(probes).await;
    Ok(())
}

/// The prefix that uses the most space, with its size; `None` if the member does not report it.
async fn largest_prefix(client: &Client, deadline: Deadline) -> Option<String> {
    let space = client.space(SpaceRequest {}, deadline).await.ok()?;
    space.largest.as_ref().map(named_with_size)
}

fn authority(text: &str) -> String {
    Endpoint::parse(text).authority
}

/// The first client URL of every member not covered by the given endpoints: other clients will use
/// it.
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

/// Queries a client's only endpoint.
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
    // A port can serve both, as it does during etcd cluster secure.
    if !facts.uses_tls
        && facts.probe.speaks_tls == Some(true)
        && serves_plaintext(&spec, timeout).await
    {
        (facts.probe.speaks_tls, facts.probe.verification_error) = (Some(false), None);
        facts.certificate = None;
    }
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

async fn serves_plaintext(spec: &Spec, timeout: Duration) -> bool {
    let config = ClientConfig {
        credentials: Credentials::None,
        ..spec.clone().quiet().client
    };
    let ask = async {
        Client::connect_once(config)
            .await?
            .status(pb::StatusRequest {}, None)
            .await
    };
    matches!(
        tokio::time::timeout(timeout, ask).await,
        Ok(Ok(_) | Err(Error::Etcd { .. }))
    )
}

/// A client without log output, as its failures are reported as facts; and why the login failed, if
/// it did.
async fn quiet_client(
    spec: &Spec,
    tls: Option<Arc<tls::Client>>,
    timeout: Duration,
) -> Option<(Client, Option<Error>)> {
    let mut config = spec.clone().quiet().config().ok()?;
    config.tls = tls;
    config.dial_timeout = timeout;
    match Client::connect(config.clone()).await {
        Ok(client) => Some((client, None)),
        Err(error) => {
            let rejected = matches!(error, Error::Etcd { .. }).then_some(error);
            config.credentials = Credentials::None;
            Some((Client::connect(config).await.ok()?, rejected))
        }
    }
}

async fn ask_client(client: &Client, facts: &mut EndpointFacts, deadline: Deadline) {
    match client.status(pb::StatusRequest {}, deadline).await {
        Ok(status) => facts.status = Some(status),
        Err(error) => {
            facts.error = Some(error);
            facts.connection_error = client.last_connection_error();
            return;
        }
    }
    // Before the read, which uses up the deadline if there is no leader. Upstream etcd lacks the
    // calls.
    if let Ok(response) = client.backups(BackupsRequest {}, deadline).await {
        facts.backups = response.backups;
    }
    facts.settings = client.settings(SettingsRequest {}, deadline).await.ok();
    let start = Instant::now();
    match client.get("health", deadline).await {
        Ok(_) => facts.read_seconds = Some(start.elapsed().as_secs_f64()),
        Err(error) => facts.read_error = Some(error),
    }
}

async fn ask_http(endpoint: &Endpoint, tls: Option<Arc<tls::Client>>, facts: &mut EndpointFacts) {
    let before = seconds_now();
    let Ok(response) = page(endpoint, tls).await else {
        return;
    };
    let after = seconds_now();
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    let date = response.headers().get(http::header::DATE);
    let date = date.and_then(|date| parser.parse_timestamp(date).ok());
    facts.clock_ahead_seconds = date.map(|date| clock_ahead(date.as_second(), before, after));
    facts.metrics = Some(Metrics::new(response.into_body()));
}

/// The part of the difference that the round trip does not explain, in seconds.
fn clock_ahead(date: i64, sent: f64, received: f64) -> f64 {
    // The date has a resolution of one second: on average half a second has passed.
    let date = date as f64 + 0.5;
    date - date.max(sent).min(received)
}

#[cfg(test)]
mod tests {
    use super::clock_ahead;

    #[test]
    fn a_slow_response_is_not_clock_skew() {
        let ahead = [90, 100, 107, 118].map(|date| clock_ahead(date, 100.0, 108.0));
        assert_eq!(ahead, [-9.5, 0.0, 0.0, 10.5]);
    }
}
