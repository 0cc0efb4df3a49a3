//! Rules about the certificates on the peer ports of upstream members. Members of this server
//! verify their peers themselves, with the peer CA and their own DNS, and report the result as a
//! pitfall.

use super::facts::Facts;
use super::prometheus::Metrics;
use etcd_client::Probe;
use etcd_platform::diagnostic::{Code, Diagnostic, Subject};
use etcd_platform::tls::{self, SignatureError, VerificationError};

/// Whether a member runs this server; `None` if it has no metrics to tell by.
fn is_ours(facts: &Facts, id: u64) -> Option<bool> {
    let mut pages = facts.member_metrics().into_iter();
    let (_, metrics): (_, &Metrics) = pages.find(|(it, _)| it.member_id() == Some(id))?;
    Some(
        !metrics
            .active_labels("etcd_server_build_info", "release")
            .is_empty(),
    )
}

/// The peer URLs to probe, each with its member's ID.
pub fn peers_to_probe(facts: &Facts) -> Vec<(u64, String)> {
    let members = facts.members.iter().filter(|member| {
        facts.members.len() > 1
            && !member.client_ur_ls.is_empty()
            && is_ours(facts, member.id) != Some(true)
    });
    let urls = members.flat_map(|it| it.peer_ur_ls.iter().map(|url| (it.id, url.clone())));
    urls.filter(|(_, url)| url.starts_with("https://"))
        .collect()
}

/// Why this server rejects a certificate, whichever CA it is given.
fn rejection(error: &VerificationError) -> Option<String> {
    match error {
        // The peer CA is usually not the client's, even if it has the same name.
        VerificationError::UnknownAuthority(
            None | Some((SignatureError::NotAuthority | SignatureError::WrongKey, _)),
        ) => None,
        error => Some(error.to_string()),
    }
}

/// `--peer-auto-tls` verifies nothing.
fn is_automatic(probe: &Probe) -> bool {
    let certificate = probe.certificate.as_deref();
    certificate.is_some_and(|it| tls::is_issued_by(it, it))
}

pub(super) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut members = facts.members.iter();
    let is_verified_by_member = members.any(|it| is_ours(facts, it.id) == Some(true));
    let (mut findings, mut unverified) = (Vec::new(), Vec::new());
    for (id, url, probe) in facts.peers.iter().filter(|it| !is_automatic(&it.2)) {
        if let Some(reason) = probe.verification_error.as_ref().and_then(rejection) {
            let problem = format!(
                "members that run this server will reject the certificate of this peer port: \
                 {reason}"
            );
            let fix = "replace the certificate before you migrate a member";
            let finding =
                Diagnostic::warning(Code::PeerCertificate, problem).about(Subject::named(url));
            findings.push(finding.with_fix(fix));
        } else if (probe.certificate.is_none() || probe.verification_error.is_some())
            && is_ours(facts, *id) == Some(false)
        {
            unverified.push(url.as_str());
        }
    }
    if !unverified.is_empty() && !is_verified_by_member {
        let problem = "the peer certificates cannot be verified from here: that needs the peer \
                       CA and access to the peer ports";
        let fix = "before you migrate a member, run etcd config check with its settings on its \
                   host";
        let finding = Diagnostic::notice(Code::PeersUnverified, problem)
            .about(Subject::named(unverified.join(", ")));
        findings.push(finding.with_fix(fix));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::facts::EndpointFacts;
    use super::*;
    use etcd_base::pb::etcdserverpb as pb;

    #[test]
    fn only_a_certain_rejection_needs_attention() {
        let found = |page: &str, error: Option<VerificationError>| {
            let mut facts = Facts::default();
            for (id, page) in [(1, ""), (2, page)] {
                facts.members.push(pb::Member {
                    id,
                    peer_ur_ls: vec![format!("https://n{id}:2380")],
                    client_ur_ls: vec![format!("https://n{id}:2379")],
                    ..pb::Member::default()
                });
                let header = pb::ResponseHeader {
                    member_id: id,
                    ..Default::default()
                };
                facts.endpoints.push(EndpointFacts {
                    status: Some(pb::StatusResponse {
                        header: Some(header),
                        ..Default::default()
                    }),
                    metrics: Some(Metrics::new(page.to_owned())),
                    ..EndpointFacts::default()
                });
            }
            let probe = Probe {
                certificate: Some(Vec::new()),
                verification_error: error,
                ..Probe::default()
            };
            let peers = peers_to_probe(&facts).into_iter();
            facts.peers = peers.map(|(id, url)| (id, url, probe.clone())).collect();
            Vec::from_iter(diagnose(&facts).iter().map(|it| it.code.to_string()))
        };
        let ours = "etcd_server_build_info{release=\"1\"} 1\n";
        let unknown = || Some(VerificationError::UnknownAuthority(None));
        let unfit = || Some(VerificationError::UnhandledCriticalExtension);
        assert_eq!(found("", None), [""; 0]);
        assert_eq!(found("", unknown()), ["peers-unverified"]);
        assert_eq!(found(ours, unknown()), [""; 0]);
        assert_eq!(found("", unfit()), ["peer-certificate"; 2]);
        assert_eq!(found(ours, unfit()), ["peer-certificate"]);
    }
}
