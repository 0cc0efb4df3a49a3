//! What each member reports about its host, for `etcd cluster status`, and the rules about links
//! and registries.

use super::facts::{EndpointFacts, Facts};
use super::prometheus::Metrics;
use etcd_base::pb::etcdserverpb as pb;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

const REGISTRY_VERSION: &str = "etcd_tls_registry_version";

impl Facts {
    /// The endpoint at which a member responds.
    pub(crate) fn endpoint_of(&self, id: u64) -> Option<&EndpointFacts> {
        self.endpoints.iter().find(|it| it.member_id() == Some(id))
    }

    pub fn metrics_of(&self, id: u64) -> Option<&Metrics> {
        self.endpoint_of(id)?.metrics.as_ref()
    }

    /// Whether the hosts were set up with `etcd cluster`.
    pub(super) fn is_enrolled(&self) -> bool {
        self.newest_registry().is_some()
    }

    fn newest_registry(&self) -> Option<f64> {
        let pages = self.member_metrics().into_iter();
        pages
            .filter_map(|(_, it)| it.value(REGISTRY_VERSION))
            .reduce(f64::max)
    }

    /// How many changes a member's PKI registry lacks; `None`: it has none, or does not report it.
    pub fn registry_lag(&self, id: u64) -> Option<u64> {
        Some((self.newest_registry()? - self.metrics_of(id)?.value(REGISTRY_VERSION)?) as u64)
    }

    /// The other members that a member cannot open connections to, and those that open none to it.
    /// `None`: it does not report them.
    pub fn broken_links(&self, id: u64) -> Option<[Vec<&pb::Member>; 2]> {
        // Upstream etcd and isolated members have no series.
        let metrics = self.metrics_of(id)?;
        metrics.value("etcd_network_peer_links")?;
        Some(["out", "in"].map(|direction| {
            let works = |it: &pb::Member| {
                let remote = format!("{:x}", it.id);
                metrics
                    .samples("etcd_network_peer_links")
                    .any(|(labels, value)| {
                        value != 0.0
                            && labels.get("Remote").as_ref() == Some(&remote)
                            && labels.get("direction").is_some_and(|it| it == direction)
                    })
            };
            self.members
                .iter()
                .filter(|it| it.id != id && !works(it))
                .collect()
        }))
    }
}

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut findings = Vec::new();
    for member in &facts.members {
        let mut warn = |code, problem, fix: Fix| {
            findings.push(
                Diagnostic::warning(code, problem)
                    .about(Subject::named(format!(
                        "member {} ({:x})",
                        member.name, member.id
                    )))
                    .with_fix(fix),
            );
        };
        if facts.registry_lag(member.id).is_some_and(|lag| lag > 0) {
            warn(
                Code::RegistryStale,
                "its PKI registry lacks changes that other hosts have, so it may accept revoked \
                 certificates"
                    .to_owned(),
                Fix::citing(
                    "hosts synchronize every 15 s; if this persists, run `{}` on that host",
                    &[&["etcd", "cluster", "repair"]],
                ),
            );
        }
        let agent = facts
            .metrics_of(member.id)
            .and_then(|it| it.value("etcd_tls_agent_running"));
        // A drill stops it on purpose.
        if agent == Some(0.0) && !facts.drills().contains(&member.id) {
            warn(
                Code::PkiServiceStopped,
                "etcd-pki.service does not run on its host, which therefore renews no \
                 certificates and misses revocations"
                    .to_owned(),
                Fix::citing(
                    "run `{}` on that host; `{}` shows why it has stopped",
                    &[
                        &["etcd", "cluster", "repair"],
                        &["journalctl", "-u", "etcd-pki"],
                    ],
                ),
            );
        }
        let [outbound, inbound] = facts.broken_links(member.id).unwrap_or_default();
        // The other end of a broken outbound link reports it, or is down.
        for other in inbound.iter().filter(|it| !outbound.contains(it)) {
            warn(
                Code::LinkOneWay,
                format!(
                    "it can connect to {0}, but {0} cannot connect to it",
                    other.name
                ),
                "open its peer port in the firewall, and check its peer URL".into(),
            );
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_registries_and_one_way_links_are_found() {
        let link = |id, direction| {
            format!("etcd_network_peer_links{{Remote=\"{id}\",direction=\"{direction}\"}} 1\n")
        };
        let found = |pages: [String; 2]| {
            let endpoints = (1..).zip(pages).map(|(member_id, page)| EndpointFacts {
                status: Some(pb::StatusResponse {
                    header: Some(pb::ResponseHeader {
                        member_id,
                        ..Default::default()
                    }),
                    ..Default::default()
                }),
                metrics: Some(Metrics::new(page)),
                ..Default::default()
            });
            let members = (1..=3).map(|id| pb::Member {
                id,
                ..Default::default()
            });
            let facts = Facts {
                endpoints: endpoints.collect(),
                members: members.collect(),
                ..Default::default()
            };
            let findings = diagnose(&facts).into_iter();
            findings
                .map(|it| format!("{} {}", it.code, it.subject))
                .collect::<Vec<_>>()
        };
        let both = |id| link(id, "out") + &link(id, "in");
        let registry = |version| format!("{REGISTRY_VERSION} {version}\n");
        assert_eq!(
            found([both(2) + &registry(7), both(1) + &registry(7)]),
            [""; 0]
        );
        assert_eq!(
            found([registry(7), registry(6)]),
            ["registry-stale member  (2)"]
        );
        assert_eq!(
            found([link(2, "out"), link(1, "in")]),
            ["link-one-way member  (1)"]
        );
    }
}
