//! Rules about how the members are set up: addresses, certificates and settings.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::prometheus::Metrics;
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::Endpoint;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// Certificates should be renewed before fewer days are left.
pub(super) const CERTIFICATE_DAYS_MIN: i64 = 30;

const CHECK: &str = "run etcd config check --unit on its host for the details";

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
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

fn warning(
    code: Code,
    subject: &str,
    problem: impl Into<String>,
    fix: impl Into<Fix>,
) -> Diagnostic {
    Diagnostic::warning(code, problem)
        .about(Subject::named(subject))
        .with_fix(fix)
}

/// Whether an address is one at which the member serves other members.
pub fn is_peer_port(member: &pb::Member, url: &str) -> bool {
    let authority = |url: &str| Endpoint::parse(url).authority;
    member
        .peer_ur_ls
        .iter()
        .any(|peer| authority(peer) == authority(url))
}

fn addresses(members: &[pb::Member]) -> Vec<Diagnostic> {
    let fix = "set ETCD_ADVERTISE_CLIENT_URLS to the member's own address and client port, and \
               restart it";
    let mut findings = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let (name, own) = (&member.name, &member.client_ur_ls);
        if let Some(url) = own.iter().find(|url| is_peer_port(member, url)) {
            let problem = format!("member {name} advertises its peer port, {url}, to clients");
            findings.push(warning(Code::ClientUrlOnPeerPort, name, problem, fix));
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
                    "members {} all advertise this client URL, so endpoint health --cluster can \
                     report a dead member as healthy",
                    names.join(", ")
                );
                findings.push(warning(Code::SharedClientUrl, url, problem, fix));
            }
        }
    }
    findings
}

fn reported(endpoint: &str, metrics: &Metrics) -> Vec<Diagnostic> {
    let codes = metrics.active_labels("etcd_server_configuration_problems", "code");
    let problems = codes
        .iter()
        .filter_map(|name| pitfall(Code::named(name), endpoint));
    let usages = metrics.active_labels("etcd_tls_files_rejected", "usage");
    let rejected = usages.iter().map(|usage| {
        let problem = format!(
            "it failed to reload its {usage} certificate files and would not survive a restart"
        );
        let fix = "systemctl status etcd on its host names the file and the cause";
        warning(Code::CertificateReloadFailed, endpoint, problem, fix)
    });
    problems.chain(rejected).collect()
}

/// A problem of which the member exports only the code.
fn pitfall(code: Code, endpoint: &str) -> Option<Diagnostic> {
    let problem = match code {
        // Other rules know the details of these.
        Code::ClientUrlOnPeerPort | Code::SharedClientUrl | Code::SecondDataDirectory => {
            return None;
        }
        Code::CertificateRejected => "clients or other members will reject one of its certificates",
        Code::PeerPortOpen => {
            "its peer port accepts the certificates of applications, which bypasses all \
             permissions"
        }
        Code::PeerPortUnauthenticated => {
            "clients need credentials, but its peer port accepts anyone, which bypasses all \
             permissions"
        }
        Code::PeerRejected => {
            "it rejects the certificate or the names of a running peer, or the peer rejects its \
             own"
        }
        Code::PeerScheme => "its peer TLS settings do not match the peer URLs in the membership",
        Code::SettingsNotRead => {
            "a file with ETCD_* settings is not an EnvironmentFile of its unit"
        }
        _ => "it reports a problem of its settings that this release cannot describe",
    };
    let fix = match code {
        Code::PeerPortUnauthenticated => {
            "run etcd cluster secure, or set --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file and use only https:// peer URLs"
        }
        _ => CHECK,
    };
    Some(warning(code, endpoint, problem, fix))
}

fn second_directory(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Diagnostic> {
    let (labels, _) = metrics
        .samples("etcd_server_second_data_directory")
        .find(|it| it.1 > 0.0)?;
    let header = endpoint.status.as_ref()?.header.as_ref()?;
    let problem = format!(
        "it serves cluster {:x} at revision {}, but its host also has {}, with {}",
        header.cluster_id,
        header.revision,
        labels.get("path")?,
        labels.get("contents")?
    );
    Some(warning(
        Code::SecondDataDirectory,
        &endpoint.endpoint,
        problem,
        CHECK,
    ))
}

fn not_deployed(metrics: &Metrics) -> impl Iterator<Item = String> {
    let labels = |name| metrics.active_labels("etcd_tls_superseded_certificate_in_use", name);
    let names = labels("name").into_iter().zip(labels("certain"));
    names.filter_map(|(name, certain)| (certain == "true").then_some(name))
}

fn superseded_certificates(metrics: &Metrics) -> impl Iterator<Item = Diagnostic> {
    not_deployed(metrics).map(|subject| {
        let problem = "a client still presents a certificate that has been issued again";
        let fix = "deploy the new credentials to all instances of the application, and restart \
                   them";
        Diagnostic::notice(Code::CertificateNotDeployed, problem)
            .about(Subject::named(subject))
            .with_fix(fix)
    })
}

fn application_certificates(metrics: &Metrics) -> impl Iterator<Item = Diagnostic> {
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
            "deploy its new credentials, and restart it".into()
        } else {
            Fix::citing(
                "on a member: {}, or {} if it is unused",
                &[
                    &["etcd", "cert", "issue", &name, "--for", &kind, "--renew"],
                    &["etcd", "cert", "revoke", &name],
                ],
            )
        };
        Some(warning(Code::ApplicationCertificate, &name, problem, fix))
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
        assert!(diagnose(&facts)[0].text.starts_with("members a, c, d all"));
    }

    #[test]
    fn exported_problems_become_findings() {
        let expiry = |name: &str, days: f64| {
            let at = seconds_now() + days * 86_400.0;
            format!(
                "etcd_tls_application_certificate_expiry_timestamp_seconds{{kind=\"pem\",name=\"{name}\"}} {at}\n"
            )
        };
        let page = "etcd_server_configuration_problems{code=\"peer-port-open\"} 1\n\
                    etcd_server_configuration_problems{code=\"of-next-year\"} 1\n\
                    etcd_tls_files_rejected{usage=\"peer\"} 1\n";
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
            "of-next-year e",
            "certificate-reload-failed e",
            "application-certificate old",
            "application-certificate soon",
        ];
        assert_eq!(found(&facts), expected);
    }
}
