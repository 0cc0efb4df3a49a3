//! The rules that turn facts into findings. Each checks one thing; thresholds are etcd's
//! recommendations.

use super::backups;
use super::certificate::Certificate;
use super::collector::{FindingCollector, member_name};
use super::facts::{DAY_SECONDS, EndpointFacts, Facts};
use super::quorum::LAG_ENTRIES_MAX;
use super::setup::{self, CERTIFICATE_DAYS_MIN};
use super::storage::{alarms, space};
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::counted;
use etcd_client::{Endpoint, Error};
use etcd_core::membership::{Votes, majority};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Severity, Subject};
use etcd_platform::net::{ConnectError, ConnectErrorKind};
use etcd_platform::tls::{TlsFailure, VerificationError};

/// Larger differences affect leases and certificates. Clocks are read to the second.
const CLOCK_SKEW_SECONDS_MAX: f64 = 2.0;

/// Limits for the 99th percentile of disk syncs, backend commits and peer round trips.
const FSYNC_SECONDS_MAX: f64 = 0.010;
const COMMIT_SECONDS_MAX: f64 = 0.025;
const ROUND_TRIP_SECONDS_MAX: f64 = 0.050;

/// With fewer values, one slow sync after a start would be 1 % of them.
const OBSERVATIONS_MIN: f64 = 100.0;

/// The latest minor version of etcd 3.
const NEWEST_MINOR: u64 = 7;

/// Limit for a linearizable read of one key.
const READ_SECONDS_MAX: f64 = 0.100;

/// All findings, most severe first, except that a cause precedes its consequence.
pub fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut collector = FindingCollector {
        subject: Subject::Cluster,
        findings: Vec::new(),
    };
    let drills = facts.drills();
    for id in &drills {
        collector.subject = Subject::Named(member_name(facts, *id));
        collector.warning(
            Code::Drill,
            "this standby is in a drill, and receives no writes from production",
            Fix::citing(
                "to end the drill, run `{}` on its host",
                &[&["etcd", "cluster", "end-drill"]],
            ),
        );
    }
    for (index, endpoint) in facts.endpoints.iter().enumerate() {
        if endpoint.status.is_none()
            && endpoint
                .advertised_by
                .is_some_and(|id| drills.contains(&id))
        {
            continue;
        }
        collector.subject = Subject::named(&endpoint.endpoint);
        connection(facts, endpoint, &mut collector);
        if let Some(id) = endpoint.member_id() {
            let mut earlier = facts.endpoints[..index].iter();
            if let Some(first) = earlier.find(|first| first.member_id() == Some(id)) {
                // Findings about this member have already been reported.
                same_member(first, endpoint, &mut collector);
                continue;
            }
        }
        if let Some(status) = &endpoint.status {
            member(endpoint, status, &mut collector);
            space(facts, endpoint, status, &mut collector);
        }
        settings(facts, endpoint, &mut collector);
        latency(endpoint, &mut collector);
        clock(endpoint, &mut collector);
    }
    if let Some((file, certificate)) = &facts.client_certificate {
        collector.subject = Subject::named(file);
        let fix = "get a new client certificate and pass it with --cert and --key";
        validity(certificate, "the client certificate", fix, &mut collector);
    }
    collector.findings.extend(setup::diagnose(facts));
    collector.findings.extend(super::peers::diagnose(facts));
    alarms(facts, &mut collector);
    only_learners(facts, &mut collector);
    quorum(facts, &mut collector);
    members(facts, &mut collector);
    differences(facts, &mut collector);
    collector.findings.extend(backups::diagnose(facts));
    collector.findings.extend(super::hosts::diagnose(facts));
    collector.findings.extend(super::keys::diagnose(facts));
    collector.findings.extend(super::learners::diagnose(facts));
    collector.findings.extend(super::disks::diagnose(facts));
    collector.findings.extend(super::tenants::diagnose(facts));
    collector.findings.extend(super::witness::diagnose(facts));
    collector.findings.extend(super::upkeep::diagnose(facts));
    collector.findings.extend(super::settings::diagnose(facts));
    let mut findings = collector.findings;
    super::managed::advise(facts, &mut findings);
    let has_contradiction = findings
        .iter()
        .any(|it| it.code == Code::SettingsContradictData);
    // Lost quorum is the outage itself, and wrong settings are a cause. The rest are details.
    findings.sort_by_key(|finding| match finding.code {
        Code::QuorumLost => (Severity::Critical, 0),
        Code::SettingsContradictData | Code::ClientUrlOnPeerPort | Code::MemberUnstarted => {
            (Severity::Warning, 0)
        }
        Code::DifferentClusters if has_contradiction => (Severity::Warning, 1),
        _ => (finding.severity, 2),
    });
    findings
}

/// A learner neither lists the members nor notices that the leader is gone.
fn only_learners(facts: &Facts, collector: &mut FindingCollector) {
    let mut statuses = (facts.endpoints.iter())
        .filter_map(|it| it.status.as_ref())
        .peekable();
    if statuses.peek().is_some() && statuses.all(|status| status.is_learner) {
        collector.subject = Subject::Cluster;
        collector.warning(
            Code::OnlyLearners,
            "only learners have responded, so leader, quorum and members were not examined",
            "add a voting member to --endpoints. If all voters are lost, see \"Failover\" in \
             /usr/share/doc/etcd-server/sites.md",
        );
    }
}

fn connection(all: &Facts, facts: &EndpointFacts, collector: &mut FindingCollector) {
    let endpoint = Endpoint::parse(&facts.endpoint);
    let authority = &endpoint.authority;
    if let Some(why) = &facts.probe.unreachable {
        return unreachable(all, facts, why, collector);
    }
    // `client-url-on-peer-port` explains why it does not respond.
    let mut members = all.members.iter();
    if facts.status.is_none()
        && members.any(|member| {
            facts.advertised_by == Some(member.id) && setup::is_peer_port(member, &facts.endpoint)
        })
    {
        return;
    }
    match facts.probe.speaks_tls {
        Some(true) if !facts.uses_tls => {
            return collector.critical(
                Code::WrongScheme,
                "the server requires TLS, but the endpoint does not use it",
                format!("use https://{authority} and pass --cacert"),
            );
        }
        Some(false) if facts.uses_tls => {
            return collector.critical(
                Code::WrongScheme,
                "the server does not use TLS, but the endpoint does",
                format!(
                    "use http://{authority} without --cacert, --cert and --key, or configure the \
                     server with certificates"
                ),
            );
        }
        // A member that waits for a leader accepts connections, too.
        None if !facts.probe.is_silent => collector.critical(
            Code::NotEtcd,
            "the server at this address speaks neither TLS nor HTTP",
            "correct the port: 2379 is for clients, 2380 for peers",
        ),
        _ => {}
    }
    certificate(facts, endpoint.server_name(), collector);
    respond(all, facts, collector);
    advertised_elsewhere(all, facts, collector);
}

/// The reason a connection fails determines the fix.
fn unreachable(
    all: &Facts,
    facts: &EndpointFacts,
    why: &ConnectError,
    collector: &mut FindingCollector,
) {
    let (code, fix) = match why.kind {
        ConnectErrorKind::Refused => (
            Code::EndpointRefused,
            Fix::citing(
                "nothing is listening: start etcd (`{}`), or correct the port",
                &[&["systemctl", "status", "etcd"]],
            ),
        ),
        ConnectErrorKind::NoResponse => (
            Code::EndpointTimeout,
            "the host does not respond: correct the address, start the host, or open the port in \
             the firewall"
                .into(),
        ),
        ConnectErrorKind::UnknownHost => (
            Code::EndpointUnknownHost,
            "correct the host name or its DNS records".into(),
        ),
        _ => (
            Code::EndpointUnreachable,
            "correct the address, or check the network between the two hosts".into(),
        ),
    };
    if facts.given {
        let problem = format!("the endpoint cannot be reached: {why}");
        return collector.critical(code, problem, fix);
    }
    match facts.advertised_by.filter(|id| all.is_up(*id)) {
        Some(id) => {
            let name = member_name(all, id);
            collector.warning(
                Code::AdvertisedUnreachable,
                format!("{name} advertises this address, which cannot be reached from here: {why}"),
                "set --advertise-client-urls to an address clients can reach, or open its port \
                 in the firewall",
            );
        }
        None => {
            let problem = format!("the member cannot be reached: {why}");
            collector.critical(Code::MemberDown, problem, fix);
        }
    }
}

/// Clients that take their endpoints from the member list would reach another member.
fn advertised_elsewhere(all: &Facts, facts: &EndpointFacts, collector: &mut FindingCollector) {
    let (Some(expected), Some(actual)) = (facts.advertised_by, facts.member_id()) else {
        return;
    };
    if expected != actual {
        let [expected, actual] = [expected, actual].map(|id| member_name(all, id));
        collector.warning(
            Code::AdvertisedElsewhere,
            format!("{expected} advertises this address, but {actual} responds there"),
            "correct --advertise-client-urls of the member that does not listen there, and \
             restart it",
        );
    }
}

/// Two endpoints that lead to the same member.
fn same_member(first: &EndpointFacts, second: &EndpointFacts, collector: &mut FindingCollector) {
    if first.given && second.given {
        collector.notice(
            Code::SameMember,
            format!("it points to the same member as {}", first.endpoint),
            "list each member once; otherwise the client cannot fail over when this one fails",
        );
    }
}

fn certificate(facts: &EndpointFacts, host: &str, collector: &mut FindingCollector) {
    let before = collector.findings.len();
    if let Some(certificate) = &facts.certificate {
        let fix = "renew the server's certificate (--cert-file); etcd reloads it without a \
                   restart. After etcd cluster init or join, see systemctl status etcd-pki; if \
                   the CA expires, run etcd cert rotate-ca";
        validity(certificate, "the server's certificate", fix, collector);
    }
    let is_valid = collector.findings.len() == before;
    let Some(why) = facts.probe.verification_error.as_ref().filter(|_| is_valid) else {
        return;
    };
    if let VerificationError::NotForHost(_) = why {
        let certificate = facts.certificate.as_ref();
        let names = certificate.map_or(String::new(), |it| it.names.join(", "));
        collector.critical(
            Code::CertificateName,
            format!("the server's certificate is for {names}, not for {host}"),
            // Without a trusted connection, it is unknown how the host was set up.
            Fix::from(format!(
                "add {host} to its subject alternative names, or use one of those"
            ))
            .remarking(
                Fix::citing(
                    "if the member's host was set up with etcd cluster, run `{}` there",
                    &[&["etcd", "cluster", "init", "--san", host]],
                )
                .to_string(),
            ),
        );
    } else {
        collector.critical(
            Code::CertificateUntrusted,
            format!("the server's certificate is not trusted: {why}"),
            "pass the CA that signed it with --cacert",
        );
    }
}

fn validity(certificate: &Certificate, what: &str, fix: &str, collector: &mut FindingCollector) {
    let days = certificate.seconds_left.div_euclid(DAY_SECONDS);
    let (name, wait_seconds) = (&certificate.subject, certificate.seconds_until_valid);
    if certificate.seconds_left < 0 {
        let problem = format!("{what} ({name}) expired {} ago", counted(-days, "day"));
        collector.critical(Code::CertificateExpired, problem, fix);
    } else if wait_seconds > 0 {
        collector.critical(
            Code::CertificateNotYetValid,
            format!(
                "{what} ({name}) only becomes valid in {}",
                counted(wait_seconds, "second")
            ),
            "wait, or correct the clock of this machine or of the one that issued it",
        );
    } else if days < CERTIFICATE_DAYS_MIN {
        let problem = format!("{what} ({name}) expires in {}", counted(days, "day"));
        collector.warning(Code::CertificateExpiresSoon, problem, fix);
    }
}

/// How the server responds to calls.
fn respond(all: &Facts, facts: &EndpointFacts, collector: &mut FindingCollector) {
    let connection = facts.connection_error.as_ref();
    if let Some(connection) = connection
        && let ConnectErrorKind::Tls(TlsFailure::CertificateRejected { is_revoked }) =
            connection.kind
    {
        let (code, problem) = match &all.client_certificate {
            None => (
                Code::ClientCertificateMissing,
                "the server requires a client certificate, but none is given".to_owned(),
            ),
            Some((file, _)) => (
                Code::ClientCertificateRejected,
                format!("the server rejects the certificate in {file}: {connection}"),
            ),
        };
        let is_accepted = |it: &EndpointFacts| it.connection_error.is_none() && it.error.is_none();
        let fix = if is_revoked {
            Fix::citing(
                "get a new certificate; in a cluster of `{}`, repeat the application's `{}` \
                 command",
                &[&["etcd", "cluster"], &["etcd", "cert", "issue"]],
            )
        } else if all.client_certificate.is_some() && all.endpoints.iter().any(is_accepted) {
            "other members accept this certificate, so compare this member's --trusted-ca-file \
             and allowed names with theirs"
                .into()
        } else {
            "pass --cert and --key of a certificate signed by the CA in the server's \
             --trusted-ca-file"
                .into()
        };
        collector.critical(code, problem, fix);
    } else if let Some(rejection) = rejection(facts) {
        collector.critical(
            Code::CredentialsRejected,
            format!("the server rejects this user: {rejection}"),
            Fix::citing(
                "check --user, the password, and the user's roles with `{}`",
                &[&["etcdctl", "user", "get", "NAME", "--detail"]],
            ),
        );
    } else if facts.error.iter().chain(&facts.read_error).any(needs_user) {
        collector.critical(
            Code::CredentialsNeeded,
            "authentication is enabled, but no user is given",
            "pass --user name[:password]",
        );
    } else if let Some(error) = &facts.error
        && facts.probe.verification_error.is_none()
    {
        let connection = connection.map_or("", |it| &it.text);
        collector.critical(
            Code::NoAnswer,
            format!("the server accepts connections but does not respond: {error} {connection}"),
            Fix::citing(
                "check its status and log (`{}`, `{}`): it waits for a leader until a majority \
                 of the members is up, and a hanging disk blocks all responses",
                &[
                    &["systemctl", "status", "etcd"],
                    &["journalctl", "-u", "etcd"],
                ],
            ),
        );
    }
}

/// The server's error if it knows the user but denies access. Lacking permission for some key is
/// not a problem.
fn rejection(facts: &EndpointFacts) -> Option<&Error> {
    let is_about_login =
        |error: &&Error| matches!(error, Error::Etcd { text, .. } if text.contains("auth"));
    let error = facts
        .error
        .as_ref()
        .filter(|error| is_about_login(error) || is_denied(error));
    let read_error = facts.read_error.as_ref().filter(is_about_login);
    facts.login_error.as_ref().or(error).or(read_error)
}

/// Whether the server has responded with these words of etcd, whose calls differ in the prefix.
fn says(error: &Error, words: &str) -> bool {
    matches!(error, Error::Etcd { text, .. } | Error::Rpc { text, .. } if text.contains(words))
}

fn needs_user(error: &Error) -> bool {
    says(error, "user name is empty")
}

fn is_denied(error: &Error) -> bool {
    says(error, "permission denied")
}

/// Read errors that say nothing about the cluster.
fn is_about_the_user(facts: &EndpointFacts, error: &Error) -> bool {
    needs_user(error) || is_denied(error) || rejection(facts).is_some()
}

fn member(facts: &EndpointFacts, status: &pb::StatusResponse, collector: &mut FindingCollector) {
    if status.leader == 0 {
        collector.critical(
            Code::NoLeader,
            "the member has no leader: writes and linearizable reads fail",
            "start members until a majority is up, and check that they can reach each other's \
             peer URLs",
        );
    } else if let Some(error) = &facts.read_error
        && !is_about_the_user(facts, error)
        // Learners serve no linearizable reads.
        && !status.is_learner
    {
        collector.critical(
            Code::ReadFailed,
            format!("a linearizable read failed: {error}"),
            "check that a majority of the members is up, and the network between them",
        );
    }
    let behind = status.raft_index.saturating_sub(status.raft_applied_index);
    if behind > LAG_ENTRIES_MAX {
        collector.warning(
            Code::ApplyLag,
            format!("{behind} committed entries have not been applied yet"),
            "the member is overloaded: check for slow disks and expensive requests",
        );
    }
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    if downgrade.enabled {
        collector.notice(
            Code::DowngradeActive,
            format!("a downgrade to {} is in progress", downgrade.target_version),
            Fix::citing(
                "finish it by starting all members with that version, or run `{}`",
                &[&["etcdctl", "downgrade", "cancel"]],
            ),
        );
    }
}

/// Settings that the member itself finds to contradict its data.
fn settings(all: &Facts, facts: &EndpointFacts, collector: &mut FindingCollector) {
    let pages = facts.metrics.iter();
    let mut options = Vec::from_iter(
        pages.flat_map(|page| page.active_labels("etcd_server_contradicted_settings", "option")),
    );
    if options.iter().any(|option| option == "initial-cluster") {
        options.retain(|option| option == "initial-cluster" || !option.starts_with("initial-"));
    }
    for option in options {
        if option == "cluster-version-max" {
            collector.warning(
                Code::WayBackClosed,
                "the cluster has a newer version than its --cluster-version-max: rollback to the \
                 older version is not possible",
                Fix::citing(
                    "lower the version with `{}`, or remove the option",
                    &[&["etcdctl", "downgrade", "enable"]],
                ),
            );
            continue;
        }
        let reason = match (&*option, all.members.len()) {
            ("initial-cluster", 1) => {
                "it lists other members, but this member is a single-member cluster"
            }
            ("initial-cluster", _) => {
                "it lists other members or peer URLs, and applies only at the first start"
            }
            _ => "it may be a member of the wrong cluster",
        };
        collector.warning(
            Code::SettingsContradictData,
            format!("its --{option} contradicts its data: {reason}"),
            Fix::citing(
                "`{}` on its machine shows the details and the fix",
                &[&["systemctl", "status", "etcd"]],
            ),
        );
    }
}

fn latency(facts: &EndpointFacts, collector: &mut FindingCollector) {
    let read_seconds = facts.read_seconds.unwrap_or_default();
    if read_seconds > READ_SECONDS_MAX {
        collector.warning(
            Code::SlowRead,
            format!("a linearizable read took {:.0} ms", read_seconds * 1000.0),
            "check the load, and the network to and between the members",
        );
    }
    let Some(metrics) = &facts.metrics else {
        return;
    };
    let mut check = |metric: &str, limit: f64, code, what: &str, fix: &str| {
        let histogram = metrics.histogram(metric);
        let seconds = histogram.quantile(0.99);
        let is_telling = histogram.count() >= OBSERVATIONS_MIN;
        if let Some(seconds) = seconds.filter(|seconds| is_telling && *seconds > limit) {
            let problem = format!("1 % of {what} take at least {:.0} ms", seconds * 1000.0);
            collector.warning(code, problem, fix);
        }
    };
    let disk = "give etcd a dedicated fast disk (SSD)";
    check(
        "etcd_disk_wal_fsync_duration_seconds",
        FSYNC_SECONDS_MAX,
        Code::SlowFsync,
        "WAL fsyncs",
        disk,
    );
    check(
        "etcd_disk_backend_commit_duration_seconds",
        COMMIT_SECONDS_MAX,
        Code::SlowCommit,
        "backend commits",
        disk,
    );
    check(
        "etcd_network_peer_round_trip_time_seconds",
        ROUND_TRIP_SECONDS_MAX,
        Code::SlowPeers,
        "peer round trips",
        "reduce the network latency between the members, or raise --heartbeat-interval and \
         --election-timeout",
    );
}

fn clock(facts: &EndpointFacts, collector: &mut FindingCollector) {
    let ahead = facts.clock_ahead_seconds.unwrap_or_default();
    let difference = ahead.abs();
    if difference > CLOCK_SKEW_SECONDS_MAX {
        let direction = if ahead > 0.0 { "ahead of" } else { "behind" };
        collector.warning(
            Code::ClockSkew,
            format!("its clock is {difference:.0} s {direction} this machine's"),
            Fix::citing(
                "enable time synchronisation on both (`{}`)",
                &[&["timedatectl", "set-ntp", "true"]],
            ),
        );
    }
}

/// Compares the responding voters with the required majority.
fn quorum(facts: &Facts, collector: &mut FindingCollector) {
    let voters = facts.members.iter().filter(|member| !member.is_learner);
    let all = voters.clone().count();
    let up = voters.filter(|member| facts.is_up(member.id)).count();
    let (spare, majority) = (Votes::new(up, all).spare(), majority(all));
    // The witness has findings of its own.
    if all == 0 || facts.has_witness() && facts.has_leader() {
        return;
    }
    collector.subject = Subject::Cluster;
    if spare.is_none() {
        let mut learners = facts.members.iter().filter(|member| member.is_learner);
        let (section, guide) = if up == 0 && learners.any(|learner| !learner.awaits_promotion) {
            ("Failover", "sites.md")
        } else {
            ("Recovering from quorum loss", "clusters.md")
        };
        // A member that continues without the others forms a second cluster if they still run.
        collector.critical(
            Code::QuorumLost,
            format!("only {up} of {all} voting members respond; {majority} are required"),
            format!(
                "start the others, and check that the members reach each other's peer URLs. Only \
                 if their machines are permanently lost: see \"{section}\" in \
                 /usr/share/doc/etcd-server/{guide}"
            ),
        );
    } else if spare == Some(0) && up < all {
        collector.warning(
            Code::QuorumAtRisk,
            format!(
                "{up} of {all} voting members respond: the cluster tolerates no further failure"
            ),
            if facts.is_enrolled() {
                Fix::citing(
                    "start the members that are down; if a machine is permanently lost: `{} <<< \
                     TOKEN --replace NAME`",
                    &[&["etcd", "cluster", "join", "-"]],
                )
            } else {
                Fix::citing(
                    "start the members that are down; if a machine is permanently lost: `{}`",
                    &[&["etcdctl", "member", "replace"]],
                )
            },
        );
    }
    if all.is_multiple_of(2) && !facts.has_witness() {
        collector.notice(
            Code::EvenMembers,
            match all {
                2 => "2 voting members tolerate no failure: if either is down, so is the cluster"
                    .to_owned(),
                _ => format!(
                    "{all} voting members tolerate no more failures than {}",
                    all - 1
                ),
            },
            if all == 2 {
                Fix::citing(
                    "add a member; without a third host: `{}`",
                    &[&["etcd", "cluster", "witness", "add"]],
                )
            } else {
                "add a member".into()
            },
        );
    } else if all == 1 {
        collector.notice(
            Code::SingleMember,
            "it has a single member: if its machine fails, the cluster is down",
            "add two members to tolerate one failure",
        );
    }
}

fn members(facts: &Facts, collector: &mut FindingCollector) {
    let is_loopback = |url: &&String| {
        let endpoint = Endpoint::parse(url);
        let host = endpoint.server_name();
        host == "localhost" || host == "::1" || host.starts_with("127.")
    };
    let mut urls = facts.members.iter().flat_map(|member| &member.client_ur_ls);
    let all_local = urls.all(|url| is_loopback(&url));
    for member in &facts.members {
        let id = member.id;
        collector.subject = Subject::Named(member_name(facts, id));
        if member.name.is_empty() {
            let urls = member.peer_ur_ls.join(", ");
            collector.warning(
                Code::MemberUnstarted,
                format!("it was added ({urls}) but never started"),
                Fix::citing(
                    "start it, or run `{}`",
                    &[&["etcdctl", "member", "remove", &format!("{id:x}")]],
                ),
            );
        } else if member.client_ur_ls.is_empty() && !member.is_learner && !facts.is_up(id) {
            collector.warning(
                Code::MemberUnstarted,
                format!(
                    "it has never joined the cluster, which expects it at {}",
                    member.peer_ur_ls.join(", ")
                ),
                Fix::citing(
                    "`{}` on any member shows the reason and the fix",
                    &[&["systemctl", "status", "etcd"]],
                ),
            );
        } else if member.is_learner && !member.awaits_promotion {
            collector.notice(
                Code::Learner,
                "it is a learner and does not vote",
                Fix::citing(
                    "run `{}` once it has caught up, unless it is a standby or a read replica",
                    &[&["etcdctl", "member", "promote", &format!("{id:x}")]],
                ),
            );
        }
        if let Some(url) = member.client_ur_ls.iter().find(is_loopback)
            && !all_local
        {
            collector.warning(
                Code::AdvertisedLoopback,
                format!("it advertises {url}, which clients on other machines cannot use"),
                "set --advertise-client-urls to an address other machines can reach",
            );
        }
    }
}

/// Differences between members in values they should agree on.
fn differences(facts: &Facts, collector: &mut FindingCollector) {
    let endpoints = facts.endpoints.iter();
    let statuses = endpoints.filter_map(|it| Some((&it.endpoint, it.status.as_ref()?)));
    let statuses: Vec<_> = statuses.collect();
    let distinct = |of: &dyn Fn(&pb::StatusResponse) -> String| {
        let mut values: Vec<_> = statuses.iter().map(|(_, status)| of(status)).collect();
        values.sort();
        values.dedup();
        values
    };
    let clusters =
        distinct(&|status| format!("{:x}", status.header.unwrap_or_default().cluster_id));
    if clusters.len() > 1 {
        collector.subject = Subject::named("the endpoints");
        return collector.critical(
            Code::DifferentClusters,
            format!("they belong to different clusters: {}", clusters.join(", ")),
            "list endpoints of one cluster only",
        );
    }
    collector.subject = Subject::named("the members");
    let versions = distinct(&|status| status.version.clone());
    if versions.len() > 1 {
        collector.warning(
            Code::VersionSkew,
            format!("they run different versions: {}", versions.join(", ")),
            "finish the upgrade: the cluster has the features of its oldest member only",
        );
    }
    downgrade(&statuses, collector);
    let leaders = distinct(&|status| format!("{:x} in term {}", status.leader, status.raft_term));
    if leaders.len() > 1 && statuses.iter().all(|(_, status)| status.leader != 0) {
        collector.warning(
            Code::LeaderDisagreement,
            format!("they follow different leaders: {}", leaders.join(", ")),
            "run the check again; if this persists, check the network between the members for a \
             partition",
        );
    }
    let ahead = statuses.iter().map(|(_, status)| status.raft_index).max();
    for (endpoint, status) in &statuses {
        collector.subject = Subject::named(*endpoint);
        let behind = ahead.unwrap_or_default().saturating_sub(status.raft_index);
        if behind > LAG_ENTRIES_MAX {
            collector.warning(
                Code::MemberBehind,
                format!("it is {behind} entries behind"),
                "check its disk and network; it may still be catching up after a start",
            );
        }
    }
}

/// An older cluster version is what lets members roll back to that version of etcd.
fn downgrade(statuses: &[(&String, &pb::StatusResponse)], collector: &mut FindingCollector) {
    let minor = |text: &str| text.split('.').nth(1)?.parse::<u64>().ok();
    let minors = |of: fn(&pb::StatusResponse) -> &str| {
        statuses
            .iter()
            .filter_map(move |(_, status)| minor(of(status)))
    };
    // etcd 3.5 does not report which version it stores.
    let (Some(cluster), Some(oldest)) = (
        minors(|status| &status.storage_version).min(),
        minors(|status| &status.version).min(),
    ) else {
        return;
    };
    if cluster >= NEWEST_MINOR || cluster < oldest {
        return;
    }
    collector.notice(
        Code::WayBackOpen,
        format!(
            "the cluster has version 3.{cluster}: a rolling rollback to etcd 3.{cluster} is \
             still possible"
        ),
        format!(
            "to keep rollback possible, set --cluster-version-max=3.{cluster} on all upgraded \
             members before upgrading the last one; to finalize the upgrade, remove the option"
        ),
    );
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
