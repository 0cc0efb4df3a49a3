//! `etcd cluster status`: the facts of `etcdctl doctor` as a table, from the members' peer ports.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::data;
use super::host::{Host, Outcome};
use super::peers::PeerPorts;
use etcd_base::go::escape_controls;
use etcd_base::go::{GoDuration, HumanBytes};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::Backup;
use etcd_cli::counted;
use etcd_config::diagnostics::pitfalls::lost_settings;
use etcd_core::membership::Member;
use etcd_doctor::{self as doctor, EndpointFacts, Facts, member_label};
use etcd_member::node::BackupTable;
use etcd_platform::diagnostic::{Code, Diagnostic, Severity};

const COLUMNS: [&str; 10] = [
    "name",
    "role",
    "links_out",
    "links_in",
    "clock",
    "release",
    "certificates",
    "registry",
    "disk",
    "backup",
];
const ARCHIVER_COLUMNS: [&str; 6] = [
    "archiver",
    "kind",
    "location",
    "encryption",
    "recovery_point",
    "verified",
];

pub(super) async fn run(host: &Host) -> Outcome {
    let config = host.service_config()?.config;
    let stored = data::stored(&config)?
        .ok_or("this host's member has no data: run this command on a member")?;
    let peers = PeerPorts::new(host, &config)?;
    let mut members = peers.members(&stored).await;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let facts = gather(&peers, &members).await;
    let rows = facts
        .members
        .iter()
        .map(|it| (row(&facts, it), numbers(&facts, it.id)));
    table(host, "hosts", COLUMNS, rows.collect());
    let mut backups: Vec<_> = backups(&facts)
        .active()
        .filter(|it| it.version > 0)
        .map(archiver_row)
        .collect();
    backups.sort_by(|one, other| one.0.cmp(&other.0));
    if backups.is_empty() {
        host.report.field("archivers", json!([]));
    } else {
        host.report.line("");
        table(host, "archivers", ARCHIVER_COLUMNS, backups);
    }
    let (tolerated, voters) = (
        facts.tolerated_failures(),
        members.iter().filter(|it| !it.is_learner).count(),
    );
    // Withheld reports do not show the witness.
    let has_witness = facts.has_witness() || stored.membership.witness().is_some();
    host.report.field("tolerated_failures", tolerated);
    host.report.line(match tolerated {
        None => "\nThe cluster has no quorum.".to_owned(),
        Some(0) if voters == 2 && !has_witness => "\nThe cluster tolerates no failure: two members need each other for a quorum. Add a third.".to_owned(),
        Some(0) => "\nThe cluster tolerates no failure.".to_owned(),
        Some(count) => format!("\nThe cluster tolerates {}.", counted(count, "failure")),
    });
    for learner in facts
        .members
        .iter()
        .filter(|it| it.is_learner && !it.awaits_promotion)
    {
        let name = escape_controls(&member_label(learner)).into_owned();
        host.report.line(match facts.learner_lag(learner.id) {
            Some((revisions, seconds)) => format!(
                "Learner {name} is {} and {seconds} s behind.",
                counted(revisions, "revision")
            ),
            None => format!("No reachable voter knows the lag of learner {name}."),
        });
    }
    if let Some(witness) = stored.membership.witness() {
        let location = witness.peer_urls.join(",");
        host.report
            .line(format_args!("Its witness is at {location}."));
        host.report.field("witness", location);
    }
    if !members.iter().any(|it| it.id == stored.member_id.0) {
        host.report
            .note("this host is no longer a member: run etcd cluster leave --force");
    } else if let Some(address) = Box::pin(host.original()).await {
        host.report.note(format!(
            "this host is a clone of the member at {address}: run etcd cluster repair"
        ));
    } else if host.store.directory().exists() && config.peer_tls.cert_file.is_none() {
        host.report
            .note(lost_settings(&config.settings).to_string());
    }
    if let Some(reason) = peers.refusal.get() {
        host.report.note(format!(
            "members that withhold their status are shown as upstream: {reason}"
        ));
    }
    for finding in problems(&facts, has_witness) {
        host.report.note(finding.to_string());
    }
    Ok(())
}

/// Each row has its cells, and an object with further fields for JSON.
fn table<const N: usize>(
    host: &Host,
    name: &str,
    columns: [&str; N],
    rows: Vec<([String; N], Value)>,
) {
    let cells = rows.iter().map(|(cells, _)| cells.clone().map(Value::from));
    host.report.table(name, columns, cells.collect());
    let objects = rows.into_iter().map(|(cells, mut object)| {
        for (column, cell) in columns.into_iter().zip(cells) {
            object[column] = cell.into();
        }
        object
    });
    host.report.field(name, objects.collect::<Vec<_>>());
}

fn problems(facts: &Facts, has_witness: bool) -> Vec<Diagnostic> {
    let mut findings = doctor::diagnose(facts);
    // Drop the findings that depend on client ports, because this command contacts none.
    findings.retain(|it| !matches!(it.code, Code::AdvertisedUnreachable | Code::OnlyLearners));
    findings.retain(|it| it.severity != Severity::Notice);
    if has_witness && facts.tolerated_failures().is_some() {
        findings.retain(|it| it.code != Code::QuorumLost);
    }
    findings
}

pub(super) async fn gather(peers: &PeerPorts, members: &[Member]) -> Facts {
    Facts {
        endpoints: join_all(members.iter().map(|it| ask(peers, it))).await,
        members: members.iter().map(Member::to_wire).collect(),
        ..Facts::default()
    }
}

async fn ask(peers: &PeerPorts, member: &Member) -> EndpointFacts {
    let (report, probed) = tokio::join!(peers.report(member), peers.probe(member));
    let clock_ahead_seconds = report.as_ref().ok().and_then(|(_, ahead)| *ahead);
    let facts = doctor::endpoint_facts(&(member.clone(), report.map(|(report, _)| report)));
    EndpointFacts {
        is_upstream: facts.status.is_none() && probed.is_ok(),
        clock_ahead_seconds,
        read_seconds: probed.is_ok().then_some(0.0),
        ..facts
    }
}

fn row(facts: &Facts, member: &pb::Member) -> [String; 10] {
    let id = member.id;
    let endpoint = facts
        .endpoints
        .iter()
        .find(|it| it.advertised_by == Some(id));
    let metrics = facts.metrics_of(id);
    let statuses = facts.endpoints.iter().filter_map(|it| it.status.as_ref());
    let leader = statuses
        .max_by_key(|it| (it.raft_term, it.leader))
        .map(|it| it.leader);
    let role = match endpoint {
        Some(endpoint) if endpoint.probe.unreachable.is_some() && facts.is_healthy(id) => {
            "UNREACHABLE"
        }
        Some(endpoint) if endpoint.probe.unreachable.is_some() => "DOWN",
        _ if member.is_learner => "learner",
        _ if !facts.is_healthy(id) => "UNHEALTHY",
        _ if leader == Some(id) => "leader",
        _ if leader.is_none() => "voter",
        _ => "follower",
    };
    let [outbound, inbound] = match facts.broken_links(id) {
        None => [None, None],
        Some(links) => links.map(|broken| {
            let names: Vec<_> = broken.into_iter().map(member_label).collect();
            Some(if names.is_empty() {
                "ok".to_owned()
            } else {
                format!("NOT {}", names.join(","))
            })
        }),
    };
    // Smaller offsets are within the error of the measurement.
    let clock = |ahead: f64| {
        if ahead.abs() < 1.5 {
            "ok".to_owned()
        } else {
            format!("{ahead:+.0}s")
        }
    };
    let release =
        metrics.and_then(|it| it.active_labels("etcd_server_build_info", "release").pop());
    let certificate = endpoint.and_then(|it| it.certificate.as_ref());
    let registry = |lag| {
        if lag == 0 {
            "current".to_owned()
        } else {
            format!("{lag} BEHIND")
        }
    };
    let cells = [
        Some(member_label(member)),
        Some(role.to_owned()),
        outbound,
        inbound,
        endpoint.and_then(|it| it.clock_ahead_seconds).map(clock),
        release.or_else(|| endpoint?.is_upstream.then(|| "upstream".to_owned())),
        certificate.map(|it| format!("{}d", it.seconds_left.div_euclid(86_400))),
        facts.registry_lag(id).map(registry),
        disk(facts, id),
        backup(facts, id).as_ref().map(recovery_point),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

fn disk(facts: &Facts, id: u64) -> Option<String> {
    let metrics = facts.metrics_of(id)?;
    let is_set = |name| metrics.value(name).is_some_and(|it| it > 0.0);
    let free = HumanBytes(metrics.value("etcd_disk_free_bytes")? as u64);
    let problems = [
        ("etcd_disk_damaged_values", "DAMAGED, "),
        ("etcd_disk_damaged_files", "DAMAGED, "),
        ("etcd_disk_full", "FULL, "),
        ("etcd_disk_space_low", "LOW, "),
    ];
    let problem = problems.into_iter().find(|(name, _)| is_set(name));
    Some(format!(
        "{}{free} free",
        problem.map_or("", |(_, text)| text)
    ))
}

/// The values behind the texts of a member's row.
fn numbers(facts: &Facts, id: u64) -> Value {
    let endpoint = facts
        .endpoints
        .iter()
        .find(|it| it.advertised_by == Some(id));
    let certificate = endpoint.and_then(|it| it.certificate.as_ref());
    let free = facts
        .metrics_of(id)
        .and_then(|it| it.value("etcd_disk_free_bytes"));
    let age = backup(facts, id).and_then(|it| it.recovery_point_age_milliseconds);
    json!({
        "clock_ahead_seconds": endpoint.and_then(|it| it.clock_ahead_seconds),
        "certificate_seconds_left": certificate.map(|it| it.seconds_left),
        "registry_lag": facts.registry_lag(id),
        "lag_revisions": facts.learner_lag(id).map(|it| it.0),
        "lag_seconds": facts.learner_lag(id).map(|it| it.1),
        "disk_free_bytes": free.map(|it| it as u64),
        "recovery_point_age_seconds": age.map(seconds),
    })
}

fn backups(facts: &Facts) -> BackupTable {
    let mut table = BackupTable::default();
    table.merge(facts.endpoints.iter().flat_map(|it| it.backups.clone()));
    table
}

/// Returns the backup with the newest recovery point among the archivers that report to member
/// `id`.
fn backup(facts: &Facts, id: u64) -> Option<Backup> {
    let table = backups(facts);
    let own = table.active().filter(|it| it.member_id == id);
    own.min_by_key(|it| it.recovery_point_age_milliseconds.unwrap_or(u64::MAX))
        .cloned()
}

fn seconds(milliseconds: u64) -> u64 {
    milliseconds / 1000
}

fn span(milliseconds: u64) -> GoDuration {
    std::time::Duration::from_secs(seconds(milliseconds)).into()
}

fn recovery_point(backup: &Backup) -> String {
    let age = backup.recovery_point_age_milliseconds;
    let age = age.map_or("none".to_owned(), |age| format!("{} old", span(age)));
    if backup.error.is_empty() {
        age
    } else {
        format!("FAILING, {age}")
    }
}

fn archiver_row(backup: &Backup) -> ([String; 6], Value) {
    let verification_age = backup.verification_age_milliseconds();
    let verified = match (verification_age, backup.verification_error()) {
        (Some(age), Some(_)) => format!("FAILED, {} ago", span(age)),
        (Some(age), None) => format!("{} ago", span(age)),
        (None, _) if backup.details.is_some() => "never".to_owned(),
        (None, _) => "-".to_owned(),
    };
    let cells = [
        backup.archiver.as_str(),
        if backup.is_snapshot_only {
            "snapshot"
        } else {
            "continuous"
        },
        backup.details.as_ref().map_or("-", |it| &it.location),
        backup
            .is_encrypted()
            .map_or("-", |it| if it { "age" } else { "none" }),
        &recovery_point(backup),
        &verified,
    ]
    .map(|cell| cell.replace('\n', "\\n"));
    let values = json!({
        "encrypted": backup.is_encrypted(),
        "error": Some(&backup.error).filter(|it| !it.is_empty()),
        "report_age_seconds": seconds(backup.report_age_milliseconds),
        "recovery_point_age_seconds": backup.recovery_point_age_milliseconds.map(seconds),
        "snapshot_age_seconds": backup.snapshot_age_milliseconds.map(seconds),
        "verification_age_seconds": verification_age.map(seconds),
        "verification_error": backup.verification_error(),
    });
    (cells, values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_withholds_its_report_and_serves_with_the_witness_has_a_quorum() {
        let members = [1, 2].map(|id| pb::Member {
            id,
            ..pb::Member::default()
        });
        let serving = EndpointFacts {
            advertised_by: Some(2),
            is_upstream: true,
            read_seconds: Some(0.0),
            ..EndpointFacts::default()
        };
        let mut facts = Facts {
            endpoints: vec![serving],
            members: members.into(),
            ..Facts::default()
        };
        let is_lost = |facts: &Facts, has_witness| {
            let findings = problems(facts, has_witness);
            findings.iter().any(|it| it.code == Code::QuorumLost)
        };
        assert!(!is_lost(&facts, true) && is_lost(&facts, false));
        facts.endpoints[0].is_upstream = false;
        facts.endpoints[0].read_seconds = None;
        assert!(is_lost(&facts, true));
    }
}
