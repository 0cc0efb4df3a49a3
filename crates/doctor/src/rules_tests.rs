//! Each test seeds one fault and expects exactly one finding for it, with a fix.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::*;
use crate::facts::seconds_now;
use crate::prometheus::Metrics;
use etcd_base::pb::archivepb::BackupDetails;
use etcd_base::pb::inspectpb::{Backup, Setting, SettingsResponse};
use etcd_client::Probe;

thread_local! {
    /// The codes that the faults of the running test have caused.
    static REPORTED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

fn healthy(endpoint: &str, member_id: u64) -> EndpointFacts {
    let header = pb::ResponseHeader {
        cluster_id: 1,
        member_id,
        ..Default::default()
    };
    let status = pb::StatusResponse {
        header: Some(header),
        version: "3.7.1".to_owned(),
        leader: 1,
        raft_index: 5000,
        raft_applied_index: 5000,
        raft_term: 2,
        db_size: 1_000_000,
        db_size_in_use: 900_000,
        db_size_quota: 2_000_000_000,
        ..Default::default()
    };
    EndpointFacts {
        endpoint: endpoint.to_owned(),
        given: true,
        probe: Probe {
            speaks_tls: Some(false),
            ..Probe::default()
        },
        status: Some(status),
        read_seconds: Some(0.001),
        clock_ahead_seconds: Some(0.3),
        metrics: Some(Metrics::new(String::new())),
        ..EndpointFacts::default()
    }
}

fn member_of(id: u64) -> pb::Member {
    pb::Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: vec![format!("http://10.0.0.{id}:2379")],
        peer_ur_ls: vec![format!("http://10.0.0.{id}:2380")],
        ..pb::Member::default()
    }
}

fn cluster_of_three() -> Facts {
    let endpoints = (1..=3)
        .map(|id| healthy(&format!("http://10.0.0.{id}:2379"), id))
        .collect();
    Facts {
        endpoints,
        members: (1..=3).map(member_of).collect(),
        ..Facts::default()
    }
}

fn certificate(seconds_left: i64) -> Certificate {
    Certificate {
        subject: "CN=etcd".to_owned(),
        seconds_left,
        seconds_until_valid: -1,
        names: vec!["etcd.example".to_owned()],
    }
}

/// Switches the second endpoint to TLS and gives it a certificate.
fn with_certificate(facts: &mut Facts, certificate: Certificate) -> &mut EndpointFacts {
    let endpoint = &mut facts.endpoints[1];
    endpoint.endpoint = "https://10.0.0.2:2379".to_owned();
    endpoint.uses_tls = true;
    endpoint.probe.speaks_tls = Some(true);
    endpoint.certificate = Some(certificate);
    endpoint
}

fn status(facts: &mut Facts, index: usize) -> &mut pb::StatusResponse {
    facts.endpoints[index].status.as_mut().unwrap()
}

fn down(facts: &mut Facts, index: usize, why: ConnectErrorKind) {
    let endpoint = &mut facts.endpoints[index];
    endpoint.status = None;
    endpoint.probe = Probe {
        unreachable: Some(ConnectError::new(why, "dial tcp")),
        ..Probe::default()
    };
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(diagnose(&cluster_of_three()), []);
}

/// Breaks a healthy cluster and expects exactly these findings.
fn seeded(codes: &[&str], fault: impl FnOnce(&mut Facts)) {
    let mut facts = cluster_of_three();
    fault(&mut facts);
    let findings = diagnose(&facts);
    let found: Vec<_> = findings
        .iter()
        .map(|finding| finding.code.to_string())
        .collect();
    assert_eq!(found, codes, "{findings:#?}");
    REPORTED.with_borrow_mut(|reported| reported.extend(found));
    let fix = |finding: &Diagnostic| finding.fix.as_ref().unwrap().to_string();
    assert!(findings.iter().all(|finding| !fix(finding).is_empty()));
    // From here it can never be seen that nothing is left to lose.
    for destructive in [
        "force-new",
        "restore",
        "`rm ",
        "delete its",
        "member remove",
    ] {
        let advised = findings.iter().find(|it| fix(it).contains(destructive));
        let is_safe = advised.is_none_or(|finding| finding.code == Code::MemberUnstarted);
        assert!(is_safe, "{advised:?}");
    }
}

/// The machine of the user reaches one of three members.
#[test]
fn a_cluster_seen_through_one_endpoint() {
    let through_one = |facts: &mut Facts| {
        for index in [1, 2] {
            down(facts, index, ConnectErrorKind::Refused);
            facts.endpoints[index].given = false;
            facts.endpoints[index].advertised_by = Some(index as u64 + 1);
        }
    };
    // There is a leader, so a majority is up.
    seeded(&["advertised-unreachable"; 2], through_one);
    // The member reports which peers are connected.
    let peers = |second, third| {
        let name = "etcd_network_active_peers";
        let peer = |id, value| format!("{name}{{Local=\"1\",Remote=\"{id}\"}} {value}\n");
        Some(Metrics::new(peer(2, second) + &peer(3, third)))
    };
    seeded(&["advertised-unreachable"; 2], |facts| {
        through_one(facts);
        facts.endpoints[0].metrics = peers(1, 1);
    });
    let one_down = ["member-down", "advertised-unreachable", "quorum-at-risk"];
    seeded(&one_down, |facts| {
        through_one(facts);
        facts.endpoints[0].metrics = peers(1, 0);
    });
    let lost = ["quorum-lost", "no-leader", "member-down", "member-down"];
    seeded(&lost, |facts| {
        through_one(facts);
        status(facts, 0).leader = 0;
    });
}

#[test]
fn faults_of_connections() {
    for (why, code) in [
        (ConnectErrorKind::Refused, "endpoint-refused"),
        (ConnectErrorKind::NoResponse, "endpoint-timeout"),
        (ConnectErrorKind::UnknownHost, "endpoint-unknown-host"),
        (ConnectErrorKind::Other, "endpoint-unreachable"),
    ] {
        seeded(&[code, "quorum-at-risk"], |facts| down(facts, 2, why));
    }
    seeded(&["member-down", "quorum-at-risk"], |facts| {
        down(facts, 2, ConnectErrorKind::Refused);
        facts.endpoints[2].given = false;
    });
    seeded(&["wrong-scheme", "quorum-at-risk"], |facts| {
        facts.endpoints[1].probe.speaks_tls = Some(true);
        facts.endpoints[1].status = None;
    });
    seeded(&["wrong-scheme", "quorum-at-risk"], |facts| {
        facts.endpoints[1].uses_tls = true;
        facts.endpoints[1].status = None;
    });
    seeded(&["not-etcd", "quorum-at-risk"], |facts| {
        facts.endpoints[1].probe.speaks_tls = None;
        facts.endpoints[1].status = None;
    });
    // Like a member that waits for a leader.
    seeded(&["no-answer", "quorum-at-risk"], |facts| {
        facts.endpoints[1].probe.speaks_tls = None;
        facts.endpoints[1].probe.is_silent = true;
        facts.endpoints[1].status = None;
        facts.endpoints[1].error = Some(Error::DeadlineExceeded);
    });
    seeded(&["no-answer", "quorum-at-risk"], |facts| {
        facts.endpoints[1].status = None;
        facts.endpoints[1].error = Some(Error::DeadlineExceeded);
    });
    seeded(&["credentials-needed", "quorum-at-risk"], |facts| {
        facts.endpoints[1].status = None;
        facts.endpoints[1].error = Some(Error::from_reason("etcdserver: user name is empty"));
    });
    seeded(&["credentials-needed"], |facts| {
        facts.endpoints[1].read_error = Some(Error::from_reason("etcdserver: user name is empty"));
    });
    seeded(&["credentials-rejected"], |facts| {
        facts.endpoints[1].login_error = Some(Error::from_reason(
            "etcdserver: authentication failed, invalid user ID or password",
        ));
        facts.endpoints[1].read_error = Some(Error::from_reason("etcdserver: user name is empty"));
    });
    // A user without permission for the key is still logged in.
    seeded(&[], |facts| {
        facts.endpoints[1].read_error = Some(Error::from_reason("etcdserver: permission denied"));
    });
}

#[test]
fn faults_of_certificates() {
    seeded(&["certificate-expired"], |facts| {
        with_certificate(facts, certificate(-3 * DAY_SECONDS));
    });
    seeded(&["certificate-not-yet-valid"], |facts| {
        let early = Certificate {
            seconds_until_valid: 60,
            ..certificate(400 * DAY_SECONDS)
        };
        with_certificate(facts, early);
    });
    seeded(&["certificate-expires-soon"], |facts| {
        with_certificate(facts, certificate(10 * DAY_SECONDS));
    });
    seeded(&["certificate-name"], |facts| {
        let endpoint = with_certificate(facts, certificate(400 * DAY_SECONDS));
        let text = "certificate is valid for 10.0.0.1, not 10.0.0.2";
        endpoint.probe.verification_error = Some(VerificationError::NotForHost(text.to_owned()));
    });
    seeded(&["certificate-untrusted"], |facts| {
        let endpoint = with_certificate(facts, certificate(400 * DAY_SECONDS));
        endpoint.probe.verification_error = Some(VerificationError::UnknownAuthority(None));
    });
    let alerted = |facts: &mut Facts| {
        let endpoint = with_certificate(facts, certificate(400 * DAY_SECONDS));
        endpoint.status = None;
        endpoint.error = Some(Error::DeadlineExceeded);
        endpoint.connection_error = Some(ConnectError::new(
            ConnectErrorKind::Tls(TlsFailure::CertificateRejected { is_revoked: false }),
            "remote error: tls: certificate required",
        ));
    };
    seeded(&["client-certificate-missing", "quorum-at-risk"], alerted);
    seeded(
        &["client-certificate-rejected", "quorum-at-risk"],
        |facts| {
            alerted(facts);
            let own = certificate(400 * DAY_SECONDS);
            facts.client_certificate = Some(("client.crt".to_owned(), own));
        },
    );
    seeded(&["certificate-expired"], |facts| {
        facts.client_certificate = Some(("client.crt".to_owned(), certificate(-DAY_SECONDS)));
    });
}

#[test]
fn faults_of_members() {
    seeded(&["quorum-lost", "no-leader", "no-leader"], |facts| {
        down(facts, 2, ConnectErrorKind::Refused);
        facts.endpoints.pop();
        facts.members.extend([member_of(4), member_of(5)]);
        for index in 0..2 {
            status(facts, index).leader = 0;
        }
    });
    seeded(&[], |facts| {
        status(facts, 2).is_learner = true;
        facts.endpoints[2].read_error = Some(Error::from_reason(
            "etcdserver: rpc not supported for learner",
        ));
    });
    seeded(&["read-failed"], |facts| {
        facts.endpoints[0].read_error = Some(Error::from_reason("etcdserver: request timed out"));
    });
    seeded(&["settings-contradict-data"], |facts| {
        let metric = "etcd_server_contradicted_settings";
        let text =
            format!("{metric}{{option=\"name\"}} 0\n{metric}{{option=\"initial-cluster\"}} 1\n");
        facts.endpoints[0].metrics = Some(Metrics::new(text));
    });
    seeded(
        &["settings-contradict-data", "different-clusters"],
        |facts| {
            let metric =
                |option| format!("etcd_server_contradicted_settings{{option=\"{option}\"}} 1\n");
            let text = metric("initial-advertise-peer-urls") + &metric("initial-cluster");
            facts.endpoints[0].metrics = Some(Metrics::new(text));
            status(facts, 0).header.as_mut().unwrap().cluster_id = 2;
        },
    );
    seeded(&["client-url-on-peer-port"], |facts| {
        facts.members[2].client_ur_ls = facts.members[2].peer_ur_ls.clone();
        facts.endpoints.push(EndpointFacts {
            endpoint: facts.members[2].peer_ur_ls.concat(),
            advertised_by: Some(3),
            error: Some(Error::DeadlineExceeded),
            ..EndpointFacts::default()
        });
    });
    seeded(&["way-back-closed"], |facts| {
        let text = "etcd_server_contradicted_settings{option=\"cluster-version-max\"} 1\n";
        facts.endpoints[0].metrics = Some(Metrics::new(text.to_owned()));
    });
    seeded(&["apply-lag"], |facts| {
        status(facts, 0).raft_applied_index = 3000
    });
    seeded(&["member-behind"], |facts| {
        status(facts, 0).raft_index = 3000;
        status(facts, 0).raft_applied_index = 3000;
    });
    seeded(&["version-skew"], |facts| {
        status(facts, 2).version = "3.6.0".to_owned()
    });
    seeded(&["way-back-open"], |facts| {
        for index in 0..3 {
            status(facts, index).version = "3.5.0".to_owned();
            status(facts, index).storage_version = "3.5.0".to_owned();
        }
    });
    seeded(&["leader-disagreement"], |facts| {
        status(facts, 2).leader = 2
    });
    seeded(&["different-clusters"], |facts| {
        let header = status(facts, 2).header.as_mut().unwrap();
        header.cluster_id = 7;
    });
    seeded(&["downgrade-active"], |facts| {
        status(facts, 0).downgrade_info = Some(pb::DowngradeInfo {
            enabled: true,
            target_version: "3.6.0".to_owned(),
        });
    });
    seeded(
        &["member-unstarted", "quorum-at-risk", "even-members"],
        |facts| {
            facts.members.push(pb::Member {
                name: String::new(),
                ..member_of(4)
            });
        },
    );
    seeded(&["learner"], |facts| {
        facts.members.push(pb::Member {
            is_learner: true,
            ..member_of(4)
        });
    });
    seeded(&["only-learners"], |facts| {
        facts.endpoints.truncate(1);
        facts.members.clear();
        status(facts, 0).is_learner = true;
    });
    seeded(&["advertised-elsewhere"], |facts| {
        facts.endpoints[1].advertised_by = Some(3);
    });
    seeded(&["advertised-unreachable"], |facts| {
        let other = facts.endpoints[0].clone();
        facts.endpoints.push(EndpointFacts {
            endpoint: "http://192.0.2.1:2379".to_owned(),
            given: false,
            advertised_by: Some(1),
            ..other
        });
        down(facts, 3, ConnectErrorKind::NoResponse);
    });
    seeded(&["same-member"], |facts| {
        let again = facts.endpoints[0].clone();
        facts.endpoints.push(again);
    });
    seeded(&["advertised-loopback"], |facts| {
        facts.members[1].client_ur_ls = vec!["http://localhost:2379".to_owned()];
    });
    seeded(&["single-member"], |facts| {
        facts.members.truncate(1);
        facts.endpoints.truncate(1);
    });
}

#[test]
fn faults_of_tenants() {
    let with = |codes: &[&str], text: &str| {
        seeded(codes, |facts| {
            facts.endpoints[1].backups.push(Backup {
                is_snapshot_only: true,
                archiver: "a".to_owned(),
                version: 1,
                recovery_point_age_milliseconds: Some(0),
                ..Backup::default()
            });
            facts.endpoints[1].metrics = Some(Metrics::new(text.to_owned()))
        });
    };
    let memory = |used, age| {
        format!(
            "etcd_server_admission_memory_budget_bytes 100\netcd_server_admission_memory_used_bytes {used}\n\
             etcd_server_admission_memory_exhausted_timestamp_seconds {}\n",
            seconds_now() - age
        )
    };
    with(&[], &memory(79, 700.0));
    with(&["memory-budget-exhausted"], &memory(81, 700.0));
    with(&["memory-budget-exhausted"], &memory(0, 500.0));
    with(
        &["audit-records-dropped"],
        "etcd_server_audit_records_dropped_total 1\n",
    );
    let quotas = |allotted: u64, share, compacts| {
        format!(
            "etcd_prefix_quota_allotted_bytes {allotted}\netcd_server_auto_compaction_enabled {compacts}\n\
             etcd_prefix_quota_usage_ratio{{limit=\"bytes_with_history\",prefix=\"/{{a}},b/\"}} {share}\n"
        )
    };
    with(&[], &quotas(1000, 0.1, 1));
    with(&["prefix-quota-high"], &quotas(1000, 0.9, 1));
    with(&["prefix-quota-without-compaction"], &quotas(1000, 0.1, 0));
    with(
        &[],
        &(quotas(1000, 0.1, 0) + "etcd_debugging_mvcc_compact_revision 5\n"),
    );
    with(
        &["prefix-quotas-exceed-storage"],
        &quotas(2_000_000_001, 0.1, 1),
    );
}

#[test]
fn faults_of_space_and_alarms() {
    seeded(&["quota-high"], |facts| {
        status(facts, 0).db_size = 1_800_000_000;
        status(facts, 0).db_size_in_use = 1_700_000_000;
    });
    seeded(&["quota-forecast"], |facts| {
        status(facts, 0).db_size = 1_000_000_000;
        status(facts, 0).db_size_in_use = 1_000_000_000;
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap();
        let start = now.as_secs() - 2 * DAY_SECONDS as u64;
        let metrics = format!("process_start_time_seconds {start}\n");
        facts.endpoints[0].metrics = Some(Metrics::new(metrics));
    });
    seeded(&["fragmented"], |facts| {
        status(facts, 0).db_size = 1_000_000_000
    });
    for (alarm, code) in [
        (pb::AlarmType::Nospace, "alarm-nospace"),
        (pb::AlarmType::Corrupt, "alarm-corrupt"),
    ] {
        seeded(&[code], |facts| {
            facts.alarms.push(pb::AlarmMember {
                member_id: 2,
                alarm: alarm as i32,
            });
        });
    }
}

#[test]
fn faults_of_time() {
    seeded(&["clock-skew"], |facts| {
        facts.endpoints[0].clock_ahead_seconds = Some(-30.0)
    });
    seeded(&["slow-read"], |facts| {
        facts.endpoints[0].read_seconds = Some(0.5)
    });
    for (metric, code) in [
        ("etcd_disk_wal_fsync_duration_seconds", "slow-fsync"),
        ("etcd_disk_backend_commit_duration_seconds", "slow-commit"),
        ("etcd_network_peer_round_trip_time_seconds", "slow-peers"),
    ] {
        seeded(&[code], |facts| {
            let text = format!(
                "{metric}_bucket{{le=\"0.008\"}} 10\n{metric}_bucket{{le=\"0.128\"}} 100\n\
                 {metric}_bucket{{le=\"+Inf\"}} 100\n"
            );
            facts.endpoints[0].metrics = Some(Metrics::new(text));
        });
    }
    // One of the first few syncs says nothing about the disk.
    seeded(&[], |facts| {
        let metric = "etcd_disk_wal_fsync_duration_seconds_bucket";
        let text = format!("{metric}{{le=\"0.008\"}} 98\n{metric}{{le=\"+Inf\"}} 99\n");
        facts.endpoints[0].metrics = Some(Metrics::new(text));
    });
}

#[test]
fn faults_that_members_report() {
    let with = |code, text: &str| {
        seeded(&[code], |facts| {
            facts.endpoints[0].metrics = Some(Metrics::new(text.to_owned()))
        })
    };
    for code in [
        "certificate-rejected",
        "peer-port-open",
        "peer-port-unauthenticated",
        "peer-rejected",
        "peer-scheme",
        "settings-not-read",
    ] {
        let text = format!("etcd_server_configuration_problems{{code=\"{code}\"}} 1");
        with(code, &text);
    }
    with("drill", r#"etcd_server_drill{member="4"} 1"#);
    with(
        "learner-corrupt",
        r#"etcd_server_learner_hash_mismatch{member="4"} 1"#,
    );
    with(
        "certificate-not-deployed",
        r#"etcd_tls_superseded_certificate_in_use{certain="true",name="a",serial="1"} 1"#,
    );
    with("backup-none", "etcd_server_auto_compaction_enabled 1");
    seeded(&["backup-none", "history-uncompacted"], |facts| {
        let mvcc = [
            "compact_revision 0",
            "db_compaction_last 0",
            "current_revision 500",
            "keys_total 1",
        ];
        let page = mvcc
            .map(|it| format!("etcd_debugging_mvcc_{it}\n"))
            .concat()
            + "process_start_time_seconds 1\netcd_server_auto_compaction_enabled 0";
        facts.endpoints[0].metrics = Some(Metrics::new(page));
    });
    with(
        "second-data-directory",
        r#"etcd_server_second_data_directory{path="/a",contents="b"} 1"#,
    );
    with(
        "certificate-reload-failed",
        r#"etcd_tls_files_rejected{usage="peer"} 1"#,
    );
    with(
        "application-certificate",
        r#"etcd_tls_application_certificate_expiry_timestamp_seconds{kind="pem",name="a"} 1"#,
    );
    with(
        "link-one-way",
        r#"etcd_network_peer_links{Remote="2",direction="out"} 1"#,
    );
    with(
        "witness-rejects",
        r#"etcd_witness_state{state="vote_rejected"} 1"#,
    );
    with(
        "witness-unavailable",
        r#"etcd_witness_state{state="unavailable"} 1"#,
    );
    with(
        "single-copy",
        r#"etcd_witness_state{state="single_copy"} 1"#,
    );
    with("disk-damaged", "etcd_disk_damaged_values 1");
    with("disk-full", "etcd_disk_free_bytes 0\netcd_disk_full 1");
    with(
        "disk-filling",
        "etcd_disk_free_bytes 9\netcd_disk_space_low 1",
    );
    let repair = "etcd_disk_last_repair_timestamp_seconds{kind=\"values\"}";
    with("disk-repaired", &format!("{repair} {}", seconds_now()));
    with("ca-rotation-unfinished", "etcd_tls_client_cas 2");
    seeded(&["registry-stale"], |facts| {
        for (index, endpoint) in facts.endpoints[..2].iter_mut().enumerate() {
            let text = format!("etcd_tls_registry_version {index}");
            endpoint.metrics = Some(Metrics::new(text));
        }
    });
}

#[test]
fn faults_of_urls_and_peers() {
    seeded(&["client-url-on-peer-port"], |facts| {
        facts.members[0].client_ur_ls = member_of(1).peer_ur_ls;
    });
    seeded(&["shared-client-url"], |facts| {
        facts.members[1].client_ur_ls = member_of(1).client_ur_ls;
    });
    for (error, code) in [
        (
            VerificationError::UnknownAuthority(None),
            "peers-unverified",
        ),
        (
            VerificationError::UnhandledCriticalExtension,
            "peer-certificate",
        ),
    ] {
        let probe = Probe {
            verification_error: Some(error),
            ..Probe::default()
        };
        seeded(&[code], |facts| {
            facts.peers = vec![(1, "https://10.0.0.1:2380".to_owned(), probe)];
        });
    }
}

#[test]
fn faults_of_backups() {
    // Two current backups, the first of which gets the fault.
    let with = |code, fault: fn(&mut [Backup; 2])| {
        let mut backups = ["a", "b"].map(|archiver| Backup {
            archiver: archiver.to_owned(),
            version: 1,
            recovery_point_age_milliseconds: Some(0),
            details: Some(BackupDetails {
                is_encrypted: true,

                verification_age_milliseconds: Some(0),
                ..BackupDetails::default()
            }),
            ..Backup::default()
        });
        fault(&mut backups);
        seeded(&[code], |facts| facts.endpoints[0].backups = backups.into());
    };
    fn details(backup: &mut Backup) -> &mut BackupDetails {
        backup.details.as_mut().unwrap()
    }
    with("backup-failing", |[it, _]| it.error = "503".to_owned());
    with("archiver-lost", |[it, _]| {
        (it.member_id, it.report_age_milliseconds) = (9, 60_000)
    });
    with("archiver-stale", |[it, _]| {
        it.recovery_point_age_milliseconds = None
    });
    with("backup-stale", |[it, other]| {
        it.recovery_point_age_milliseconds = None;
        other.is_snapshot_only = true;
    });
    with("backup-key-unverified", |[it, _]| {
        it.is_recovery_key_unverified = true
    });

    let with_keys = |codes, keys: [&str; 2], metrics: &str| {
        let backups = ["a", "b"]
            .into_iter()
            .zip(keys)
            .map(|(archiver, keys)| Backup {
                archiver: archiver.to_owned(),
                version: 1,
                recovery_point_age_milliseconds: Some(0),
                details: Some(BackupDetails {
                    keys: keys.to_owned(),
                    ..BackupDetails::default()
                }),
                ..Backup::default()
            });
        seeded(codes, |facts| {
            facts.endpoints[0].backups = backups.collect();
            facts.endpoints[0].metrics = Some(Metrics::new(metrics.to_owned()));
        });
    };
    let replaced = "etcd_backup_key_replaced{key=\"0a\"} 1";
    with_keys(&[], ["k0b.01.02", "k0b.02.01"], replaced);
    with_keys(&["backup-keys-differ"; 2], ["k0b.01", "k0b.02"], replaced);
    with_keys(&["backup-key-outdated"], ["k0a.01", ""], replaced);
    with("backup-unencrypted", |[it, _]| {
        details(it).is_encrypted = false
    });
    with("backup-verification-failed", |[it, _]| {
        details(it).verification_error = "gap".to_owned()
    });
    with("backup-verification-overdue", |[it, _]| {
        details(it).verification_age_milliseconds = Some(73 * 3_600_000)
    });
}

fn reporting(facts: &mut Facts, index: usize, settings: &[(&str, &str)]) {
    let settings = settings.iter().map(|&(name, value)| Setting {
        name: name.to_owned(),
        value: value.to_owned(),
    });
    facts.endpoints[index].settings = Some(SettingsResponse {
        settings: settings.collect(),
        ..SettingsResponse::default()
    });
}

fn enroll(facts: &mut Facts, metrics: &str) {
    facts.endpoints[0].metrics = Some(Metrics::new(format!(
        "etcd_tls_registry_version 1\n{metrics}"
    )));
}

#[test]
fn faults_of_settings() {
    seeded(&[], |facts| {
        reporting(facts, 0, &[("A", "1"), ("OF_A_LATER_RELEASE", "1")]);
        reporting(facts, 1, &[("A", "1")]);
    });
    seeded(&["settings-differ"], |facts| {
        for (index, value) in ["1", "2\x1b", "1"].into_iter().enumerate() {
            reporting(facts, index, &[("A", value), ("B", "same")]);
        }
        assert_eq!(
            diagnose(facts)[0].text,
            r#"A differs: "1" on m1, m3; "2\x1b" on m2"#
        );
    });
    let unenforced = |facts: &mut Facts| {
        facts.endpoints[0]
            .settings
            .get_or_insert_default()
            .has_unenforced_permissions = true;
    };
    seeded(&["authentication-disabled"], unenforced);
    // The members still serve plaintext clients, so `etcd cluster secure` is unfinished.
    seeded(&[], |facts| {
        unenforced(facts);
        enroll(facts, "etcd_tls_agent_running 1");
    });
    seeded(&["pki-service-stopped"], |facts| {
        enroll(facts, "etcd_tls_agent_running 0")
    });
    seeded(&["drill"], |facts| {
        enroll(
            facts,
            "etcd_tls_agent_running 0\netcd_server_drill{member=\"1\"} 1",
        )
    });
}

#[test]
fn only_the_leaders_retention_compacts() {
    for (compacting, is_found) in [(0, false), (1, true)] {
        let mut facts = cluster_of_three();
        for (index, endpoint) in facts.endpoints.iter_mut().enumerate() {
            let mvcc = [
                "compact_revision 0",
                "db_compaction_last 0",
                "current_revision 500",
                "keys_total 1",
            ];
            let mvcc = mvcc
                .map(|it| format!("etcd_debugging_mvcc_{it}\n"))
                .concat();
            let is_on = u8::from(index == compacting);
            endpoint.metrics = Some(Metrics::new(format!(
                "{mvcc}process_start_time_seconds 1\netcd_server_auto_compaction_enabled {is_on}"
            )));
        }
        let mut findings = diagnose(&facts).into_iter();
        assert_eq!(
            findings.any(|it| it.code == Code::HistoryUncompacted),
            is_found
        );
    }
}

#[test]
fn the_loss_of_the_last_backup_is_urgent_and_only_managed_clusters_get_their_commands() {
    let mut facts = cluster_of_three();
    status(&mut facts, 0).db_size = 1_700_000_000;
    status(&mut facts, 0).db_size_in_use = 1_700_000_000;
    reporting(&mut facts, 0, &[("A", "1")]);
    reporting(&mut facts, 1, &[("A", "2")]);
    facts.endpoints[0].backups = vec![Backup {
        archiver: "gone".to_owned(),
        version: 1,
        member_id: 9,
        recovery_point_age_milliseconds: Some(0),
        ..Backup::default()
    }];
    let commands = |facts: &Facts| {
        let findings = diagnose(facts).into_iter();
        Vec::from_iter(findings.map(|it| {
            assert_eq!(it.severity, Severity::Warning);
            let fix = it.fix.unwrap().to_string();
            let assignment = fix.split_once("etcd cluster ").map_or("", |it| it.1);
            assignment.split('=').next().unwrap().to_owned()
        }))
    };
    assert_eq!(commands(&facts), [""; 3]);
    enroll(&mut facts, "");
    assert_eq!(
        commands(&facts),
        [
            "set ETCD_QUOTA_BACKEND_BYTES",
            "set ETCD_BACKUP_TO",
            "set A"
        ]
    );
}

/// The compatibility gate takes the codes of this tree from that list.
#[test]
fn the_listed_codes_are_those_that_faults_cause() {
    faults_of_connections();
    faults_of_certificates();
    faults_of_members();
    faults_of_tenants();
    faults_of_space_and_alarms();
    faults_of_time();
    faults_that_members_report();
    faults_of_urls_and_peers();
    faults_of_backups();
    faults_of_settings();
    let lines = include_str!("../../../tests/compat/probes/doctor.txt").lines();
    let listed: BTreeSet<_> = lines
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned)
        .collect();
    let reported = REPORTED.take();
    let differences: Vec<_> = listed.symmetric_difference(&reported).collect();
    assert!(
        differences.is_empty(),
        "these need both a fault here and a line in tests/compat/probes/doctor.txt: {differences:?}"
    );
}
