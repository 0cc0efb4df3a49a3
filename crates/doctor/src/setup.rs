//! Rules about how the members are set up: addresses, certificates and settings.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::finding::{Finding, Severity};
use super::prometheus::Metrics;
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::Endpoint;
use etcd_config::diagnostics::Pitfall;

/// Certificates should be renewed before fewer days are left.
pub(super) const CERTIFICATE_DAYS_MIN: i64 = 30;

pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let mut findings = addresses(&facts.members);
    let mut seen = Vec::new();
    for endpoint in &facts.endpoints {
        if let Some(metrics) = &endpoint.metrics
            && !seen.contains(&endpoint.member_id())
        {
            seen.push(endpoint.member_id());
            findings.extend(reported(&endpoint.endpoint, metrics));
            findings.extend(second_directory(endpoint, metrics));
        }
    }
    // Each member knows only the certificates that its own clients present.
    for (_, metrics) in facts.member_metrics() {
        for finding in application_certificates(metrics).chain(superseded_certificates(metrics)) {
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    findings
}

fn warning(code: &'static str, subject: &str, problem: String, fix: &str) -> Finding {
    Finding {
        severity: Severity::Warning,
        code,
        subject: subject.to_owned(),
        problem,
        fix: fix.to_owned(),
    }
}

/// Whether an address is one at which the member serves other members.
pub fn is_peer_port(member: &pb::Member, url: &str) -> bool {
    let authority = |url: &str| Endpoint::parse(url).authority;
    member
        .peer_ur_ls
        .iter()
        .any(|peer| authority(peer) == authority(url))
}

fn addresses(members: &[pb::Member]) -> Vec<Finding> {
    let fix = "set ETCD_ADVERTISE_CLIENT_URLS to the member's own address and client port, and restart it";
    let mut findings = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let (name, own) = (&member.name, &member.client_ur_ls);
        if let Some(url) = own.iter().find(|url| is_peer_port(member, url)) {
            let problem = format!("member {name} advertises its peer port, {url}, to clients");
            findings.push(warning("client-url-on-peer-port", name, problem, fix));
        }
        for url in own {
            let sharing = |it: &&pb::Member| it.client_ur_ls.contains(url);
            let names: Vec<_> = members[index..]
                .iter()
                .filter(sharing)
                .map(|it| &*it.name)
                .collect();
            if names.len() > 1 && !members[..index].iter().any(|it| sharing(&it)) {
                let problem = format!(
                    "members {} all advertise this client URL, so endpoint health --cluster can report a dead member as healthy",
                    names.join(", ")
                );
                findings.push(warning("shared-client-url", url, problem, fix));
            }
        }
    }
    findings
}

fn reported(endpoint: &str, metrics: &Metrics) -> Vec<Finding> {
    let codes = metrics.active_labels("etcd_server_configuration_problems", "code");
    let present = Pitfall::ALL
        .into_iter()
        .filter(|it| codes.iter().any(|code| code == it.code()));
    let problems = present.filter_map(|it| {
        Some(warning(
            it.code(),
            endpoint,
            it.summary()?.to_owned(),
            it.advice(),
        ))
    });
    let usages = metrics.active_labels("etcd_tls_files_rejected", "usage");
    let rejected = usages.iter().map(|usage| {
        let problem = format!(
            "it failed to reload its {usage} certificate files and would not survive a restart"
        );
        let fix = "systemctl status etcd on its host names the file and the cause";
        warning("certificate-reload-failed", endpoint, problem, fix)
    });
    problems.chain(rejected).collect()
}

fn second_directory(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Finding> {
    let (labels, _) = metrics
        .samples("etcd_server_second_data_directory")
        .find(|it| it.1 > 0.0)?;
    let (header, kind) = (
        endpoint.status.as_ref()?.header.as_ref()?,
        Pitfall::SecondDataDirectory,
    );
    let problem = format!(
        "it serves cluster {:x} at revision {}, but its host also has {}, with {}",
        header.cluster_id,
        header.revision,
        labels.get("path")?,
        labels.get("contents")?
    );
    Some(warning(
        kind.code(),
        &endpoint.endpoint,
        problem,
        kind.advice(),
    ))
}

fn not_deployed(metrics: &Metrics) -> impl Iterator<Item = String> {
    let labels = |name| metrics.active_labels("etcd_tls_superseded_certificate_in_use", name);
    let names = labels("name").into_iter().zip(labels("certain"));
    names.filter_map(|(name, certain)| (certain == "true").then_some(name))
}

fn superseded_certificates(metrics: &Metrics) -> impl Iterator<Item = Finding> {
    not_deployed(metrics).map(|subject| Finding {
        severity: Severity::Notice,
        code: "certificate-not-deployed",
        subject,
        problem: "a client still presents a certificate that has been issued again".to_owned(),
        fix: "deploy the new credentials to all instances of the application, and restart them"
            .to_owned(),
    })
}

fn application_certificates(metrics: &Metrics) -> impl Iterator<Item = Finding> {
    let samples = metrics.samples("etcd_tls_application_certificate_expiry_timestamp_seconds");
    samples.filter_map(|(labels, not_after)| {
        let (kind, name) = (labels.get("kind")?, labels.get("name")?);
        let days = ((not_after - seconds_now()) / 86_400.0).floor() as i64;
        let problem = match days {
            CERTIFICATE_DAYS_MIN.. => return None,
            0.. => format!("the application's certificate expires in {days} days"),
            _ => "the application's certificate has expired".to_owned(),
        };
        let fix = if not_deployed(metrics).any(|it| it == *name) {
            "deploy its new credentials, and restart it".to_owned()
        } else {
            format!("on a member: etcd cert issue {name} --for {kind} --renew, or etcd cert revoke {name} if it is unused")
        };
        Some(warning("application-certificate", &name, problem, &fix))
    })
}

#[cfg(test)]
mod tests {
    use super::super::facts::EndpointFacts;
    use super::*;

    fn found(facts: &Facts) -> Vec<String> {
        let findings = diagnose(facts).into_iter();
        findings
            .map(|it| format!("{} {}", it.code, it.subject))
            .collect()
    }

    #[test]
    fn client_urls_must_lead_to_their_own_member() {
        let member = |name: &str, client: &str| pb::Member {
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://{name}:2380")],
            client_ur_ls: vec![format!("http://{client}")],
            ..pb::Member::default()
        };
        let mut facts = Facts {
            members: vec![member("a", "a:2379"), member("b", "b:2379")],
            ..Facts::default()
        };
        assert_eq!(found(&facts), [""; 0]);
        facts.members.extend([
            member("c", "a:2379"),
            member("d", "a:2379"),
            member("e", "e:2380"),
        ]);
        assert_eq!(
            found(&facts),
            [
                "shared-client-url http://a:2379",
                "client-url-on-peer-port e"
            ]
        );
        assert!(
            diagnose(&facts)[0]
                .problem
                .starts_with("members a, c, d all")
        );
    }

    #[test]
    fn exported_problems_become_findings() {
        let expiry = |name: &str, days: f64| {
            let at = seconds_now() + days * 86_400.0;
            format!(
                "etcd_tls_application_certificate_expiry_timestamp_seconds{{kind=\"pem\",name=\"{name}\"}} {at}\n"
            )
        };
        let page = "etcd_server_configuration_problems{code=\"peer-port-open\"} 1\netcd_tls_files_rejected{usage=\"peer\"} 1\n";
        let page = [
            page,
            &expiry("old", -1.0),
            &expiry("soon", 29.5),
            &expiry("new", 30.5),
        ]
        .concat();
        let endpoint = EndpointFacts {
            endpoint: "e".to_owned(),
            metrics: Some(Metrics::new(page)),
            ..EndpointFacts::default()
        };
        let facts = Facts {
            endpoints: vec![endpoint.clone(), endpoint],
            ..Facts::default()
        };
        let expected = [
            "peer-port-open e",
            "certificate-reload-failed e",
            "application-certificate old",
            "application-certificate soon",
        ];
        assert_eq!(found(&facts), expected);
    }
}
