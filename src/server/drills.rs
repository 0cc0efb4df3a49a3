//! Finds out which members are in a drill (ADR 61).
//!
//! A drill keeps its peer port closed, so the other members read its metrics from the client port.
//! If `etcd_server_drill` cannot be read there, the member is reported as unreachable.

use futures_util::future::join_all;

use crate::diagnosis::MemberState;
use crate::diagnosis::peers::DIAGNOSIS_TIMEOUT;
use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_core::membership::Member;
use etcd_peer::question;
use etcd_pki::names;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_platform::{metrics, tls};

const METRICS_BYTES_MAX: usize = 4 << 20;

/// Exports the drills, and returns a problem for each. Their members no longer count as
/// unconnected.
pub(super) async fn diagnose(config: &Config, state: &mut MemberState) -> Vec<Diagnostic> {
    let asked = state.membership.members().map(async |member| {
        let is_absent = member.is_learner && state.unconnected.contains(&MemberId(member.id));
        let is_found =
            state.cluster_id.is_drill() || is_absent && is_in_drill(config, member).await;
        is_found.then(|| (MemberId(member.id), member.name.clone()))
    });
    let found = Vec::from_iter(join_all(asked).await.into_iter().flatten());
    let gauge = &metrics::global().drill;
    gauge.retain(|labels| found.iter().any(|(id, _)| id.to_string() == labels[0]));
    let mut problems = Vec::new();
    for (id, name) in found {
        gauge.with(&[&id.to_string()]).set(1);
        state.unconnected.retain(|other| *other != id);
        problems.push(
            Diagnostic::warning(
                Code::Drill,
                format!("the standby {name} is in a DRILL, and receives no writes from production"),
            )
            .with_fix(format!(
                "to end the drill, run `etcd cluster end-drill` on {name}"
            )),
        );
    }
    problems
}

async fn is_in_drill(config: &Config, learner: &Member) -> bool {
    let Some(http) = client(config) else {
        return false;
    };
    let sample = format!("etcd_server_drill{{member=\"{:x}\"}} 1", learner.id);
    for url in learner.client_urls.iter().flat_map(|url| Url::parse(url)) {
        let asked = Box::pin(http.ask(&url, question("/metrics"), METRICS_BYTES_MAX));
        if let Ok(Ok(response)) = tokio::time::timeout(DIAGNOSIS_TIMEOUT, asked).await {
            return String::from_utf8_lossy(response.body()).contains(&sample);
        }
    }
    false
}

fn client(config: &Config) -> Option<HttpClient> {
    let files = &config.client_tls;
    let certificate = match &config.peer_tls.cert_file {
        Some(peer) if config.is_enrolled() => Some((
            peer.with_file_name(names::ADMIN_CERT),
            peer.with_file_name(names::ADMIN_KEY),
        )),
        _ => (files
            .client_cert_file
            .clone()
            .zip(files.client_key_file.clone()))
        .or(files.cert_file.clone().zip(files.key_file.clone())),
    };
    let tls = tls::Client::load(tls::ClientOptions {
        certificate,
        // No setting names the CA of other members' client ports. The response only selects a
        // warning.
        insecure_skip_verify: true,
        ..tls::ClientOptions::default()
    });
    Some(HttpClient::new(HttpOptions {
        tls: Some(tls.ok()?),
        dial_timeout: DIAGNOSIS_TIMEOUT,
        pause_max: DIAGNOSIS_TIMEOUT,
        ..HttpOptions::default()
    }))
}
