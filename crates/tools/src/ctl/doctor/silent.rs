//! Explains a given endpoint that does not respond, and therefore cannot report on itself.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::global::Spec;
use etcd_client::Endpoint;
use etcd_config::{ServiceConfig, host_root};
use etcd_doctor::EndpointFacts;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};
use etcd_platform::net::{HttpClient, HttpOptions};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Puts the causes that it finds before the other findings.
pub(super) async fn explain(
    spec: &Spec,
    endpoints: &[EndpointFacts],
    findings: &mut Vec<Diagnostic>,
) {
    let mut silent = endpoints
        .iter()
        .filter(|facts| facts.given && facts.status.is_none());
    for facts in silent.clone() {
        let mut own = findings
            .iter_mut()
            .filter(|finding| finding.subject == Subject::named(&facts.endpoint));
        if let Some(finding) = own.find(|finding| finding.code == Code::NoAnswer)
            && Box::pin(is_peer_port(spec, &facts.endpoint)).await == Some(true)
        {
            finding.text = "this is the peer port of a member, which serves no clients".to_owned();
            finding.fix = Some(
                "use the client port, by default 2379; if the member advertises this URL, \
                 correct its ETCD_ADVERTISE_CLIENT_URLS"
                    .into(),
            );
        }
    }
    if silent.any(|facts| is_of_local_service(&facts.endpoint)) {
        findings.splice(
            0..0,
            timeout(QUERY_TIMEOUT, local_service()).await.ok().flatten(),
        );
    }
}

async fn is_peer_port(spec: &Spec, endpoint: &str) -> Option<bool> {
    let endpoint = Endpoint::parse(endpoint);
    let tls = endpoint.tls(spec.tls.load().ok()?).ok()?;
    let url = endpoint.url(tls.is_some()).ok()?;
    let http = HttpClient::new(HttpOptions {
        tls,
        dial_timeout: QUERY_TIMEOUT,
        pause_max: QUERY_TIMEOUT,
        ..HttpOptions::default()
    });
    let response = timeout(
        QUERY_TIMEOUT,
        http.get(&url, "/members", RESPONSE_BYTES_MAX),
    )
    .await;
    Some(
        response
            .ok()?
            .ok()?
            .headers()
            .contains_key("x-etcd-cluster-id"),
    )
}

fn is_of_local_service(endpoint: &str) -> bool {
    let endpoint = Endpoint::parse(endpoint);
    let host = endpoint.server_name();
    let is_local = host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| UdpSocket::bind((address, 0)).is_ok());
    // The settings may be invalid, or unreadable for this user.
    let is_advertised = || {
        let service = ServiceConfig::read(&host_root(), None);
        let mut urls = service
            .iter()
            .flat_map(|service| &service.config.cluster.advertise_client_urls);
        urls.any(|url| url.authority() == endpoint.authority)
    };
    is_local && endpoint.authority.ends_with(":2379") || is_advertised()
}

/// The diagnosis of a member that has not started is only in the status line of its unit.
async fn local_service() -> Option<Diagnostic> {
    let mut command = Command::new("systemctl");
    command.args([
        "show",
        "--property=ActiveState,Job,StatusText",
        "etcd.service",
    ]);
    let status = loop {
        let output = command.kill_on_drop(true).output().await.ok()?;
        let output = String::from_utf8_lossy(&output.stdout);
        let property = |prefix| output.lines().find_map(|line| line.strip_prefix(prefix));
        let state = match property("ActiveState=")? {
            // A start waits for the units that it needs.
            "inactive" if property("Job=").is_some_and(|job| !job.is_empty()) => "activating",
            state => state,
        };
        match (state, property("StatusText=")?) {
            // Each automatic restart clears the status.
            ("activating", "") | ("deactivating", _) => sleep(QUERY_TIMEOUT / 50).await,
            ("activating" | "failed", status) if !status.is_empty() => break status.to_owned(),
            _ => return None,
        }
    };
    let fix = Fix::citing(
        "follow this advice; `{}` has the details",
        &[&["journalctl", "-u", "etcd", "-p", "warning"]],
    );
    let finding = Diagnostic::critical(Code::ServiceNotReady, status)
        .about(Subject::named("etcd.service on this host"));
    Some(finding.with_fix(fix))
}
