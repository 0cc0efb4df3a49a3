//! Diagnoses a cluster from its members' reports: the findings of `etcdctl doctor`, except for
//! problems of the client's machine and network.

use super::certificate::Certificate;
use super::facts::{EndpointFacts, Facts, named_with_size, seconds_now};
use super::rules::diagnose;
use crate::prometheus::Metrics;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::{self, MemberReport, UsageEntry};
use etcd_client::Probe;
use etcd_core::membership::Member;
use etcd_platform::diagnostic::Code;
use etcd_platform::net::ConnectError;

const EXPIRY: &str = "etcd_tls_certificate_expiry_timestamp_seconds";
const FSYNC: &str = "etcd_disk_wal_fsync_duration_seconds";
/// Findings that the largest prefix explains.
const ABOUT_SPACE: [Code; 2] = [Code::QuotaHigh, Code::AlarmNospace];

/// Findings about members and their reports, or why there is none. `largest` is the prefix that
/// uses the most space, if that may be named.
pub fn judge(
    reports: &[(Member, Result<MemberReport, ConnectError>)],
    alarms: Vec<pb::AlarmMember>,
    largest: Option<&UsageEntry>,
) -> Vec<inspectpb::Finding> {
    let facts = Facts {
        endpoints: reports.iter().map(endpoint_facts).collect(),
        members: reports.iter().map(|(member, _)| member.to_wire()).collect(),
        peers: Vec::new(),
        alarms,
        client_certificate: None,
        largest_prefix: largest.map(named_with_size),
    };
    let findings = diagnose(&facts)
        .into_iter()
        .map(|found| inspectpb::Finding {
            severity: found.severity.name().to_owned(),
            code: found.code.to_string(),
            subject: found.subject.to_string(),
            problem: found.text,
            fix: found.fix.unwrap_or_default().to_string(),
            prefix: largest
                .filter(|_| ABOUT_SPACE.contains(&found.code))
                .map(|largest| largest.name.clone())
                .unwrap_or_default(),
        });
    findings.collect()
}

/// The time that 99 % of a member's fsyncs stay below.
pub fn fsync_seconds(report: &MemberReport) -> Option<f64> {
    let metrics = Metrics::new(report.metrics.clone());
    metrics.histogram(FSYNC).quantile(0.99)
}

pub fn endpoint_facts(
    (member, report): &(Member, Result<MemberReport, ConnectError>),
) -> EndpointFacts {
    let url = member.client_urls.first().or(member.peer_urls.first());
    let url = url.cloned().unwrap_or_default();
    let uses_tls = url.starts_with("https");
    let mut facts = EndpointFacts {
        endpoint: url,
        advertised_by: Some(member.id),
        uses_tls,
        probe: Probe {
            speaks_tls: Some(uses_tls),
            ..Probe::default()
        },
        ..EndpointFacts::default()
    };
    match report {
        Ok(report) => {
            let metrics = Metrics::new(report.metrics.clone());
            facts.certificate = next_to_expire(&metrics);
            facts.status.clone_from(&report.status);
            facts.metrics = Some(metrics);
            facts.backups.clone_from(&report.backups);
            facts.settings.clone_from(&report.settings);
        }
        Err(reason) => facts.probe.unreachable = Some(reason.clone()),
    }
    facts
}

/// The certificate for clients that expires first.
fn next_to_expire(metrics: &Metrics) -> Option<Certificate> {
    let certificates = metrics.samples(EXPIRY).filter_map(|(labels, expires)| {
        let subject = labels.get("subject")?;
        let is_for_clients = labels.get("usage")? == "client";
        is_for_clients.then(|| Certificate {
            subject,
            seconds_left: (expires - seconds_now()) as i64,
            seconds_until_valid: 0,
            names: Vec::new(),
        })
    });
    certificates.min_by_key(|certificate| certificate.seconds_left)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id,
            name: format!("n{id}"),
            client_urls: vec![format!("https://10.0.0.{id}:2379")],
            peer_urls: vec![format!("https://10.0.0.{id}:2380")],
            ..Member::default()
        }
    }

    fn report(id: u64, db_size: i64) -> MemberReport {
        let status = pb::StatusResponse {
            header: Some(pb::ResponseHeader {
                cluster_id: 7,
                member_id: id,
                ..pb::ResponseHeader::default()
            }),
            version: "3.7.1".to_owned(),
            storage_version: "3.7.0".to_owned(),
            leader: 1,
            db_size,
            db_size_in_use: db_size,
            db_size_quota: 1_000_000,
            ..pb::StatusResponse::default()
        };
        MemberReport {
            status: Some(status),
            ..MemberReport::default()
        }
    }

    fn codes(findings: &[inspectpb::Finding]) -> Vec<&str> {
        findings.iter().map(|it| it.code.as_str()).collect()
    }

    #[test]
    fn lost_quorum_is_the_first_finding() {
        let mut leaderless = report(1, 1);
        leaderless.status.as_mut().unwrap().leader = 0;
        let down = |id| (member(id), Err(ConnectError::no_response()));
        let reports = [(member(1), Ok(leaderless)), down(2), down(3)];
        assert_eq!(
            codes(&judge(&reports, Vec::new(), None)),
            ["quorum-lost", "no-leader", "member-down", "member-down"]
        );
    }

    #[test]
    fn member_reports_yield_the_findings_of_doctor() {
        let mut reports: Vec<(_, Result<_, ConnectError>)> =
            (1..=3).map(|id| (member(id), Ok(report(id, 1)))).collect();
        assert_eq!(judge(&reports, Vec::new(), None), []);

        reports[1].1 = Err(ConnectError::no_response());
        let found = judge(&reports, Vec::new(), None);
        assert_eq!(codes(&found), ["member-down", "quorum-at-risk"]);

        let soon = seconds_now() + 3.5 * 24.0 * 3600.0;
        let mut expiring = report(2, 900_000);
        expiring.metrics = format!(
            "{EXPIRY}{{file=\"a,b\",subject=\"CN=x,O=y\",usage=\"client\"}} {soon}\n\
             {EXPIRY}{{file=\"p\",subject=\"CN=p\",usage=\"peer\"}} 1\n"
        );
        reports[1].1 = Ok(expiring);
        let largest = UsageEntry {
            name: "/events/".into(),
            usage: None,
        };
        let found = judge(&reports, Vec::new(), Some(&largest));
        assert_eq!(codes(&found), ["certificate-expires-soon", "quota-high"]);
        assert!(found[0].problem.contains("(CN=x,O=y) expires in 3 days"));
        assert!(found[1].problem.contains("; most of it is in /events/"));
        assert_eq!(
            (&found[0].prefix[..], &found[1].prefix[..]),
            (&b""[..], &b"/events/"[..])
        );
    }
}
