//! The rules about the backups that have reported.

use std::time::Duration;

use super::facts::Facts;
use etcd_base::go::GoDuration;
use etcd_base::go::escape_controls;
use etcd_base::pb::inspectpb::Backup;
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_core::backups::BackupTable;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Severity, Subject, shell_word};

/// Limits for the age of a recovery point, as in `packaging/monitoring/etcd.rules.yml`.
pub const CONTINUOUS_MILLISECONDS_MAX: u64 = 2 * 60 * 1000;
const SNAPSHOT_MILLISECONDS_MAX: u64 = 2 * 3600 * 1000;
/// The timer verifies daily.
const VERIFICATION_MILLISECONDS_MAX: u64 = 3 * 24 * 3600 * 1000;

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut table = BackupTable::default();
    table.merge(facts.endpoints.iter().flat_map(|it| it.backups.clone()));
    let mut findings: Vec<_> = table.active().filter_map(|it| judge(it, &table)).collect();
    findings.extend(table.active().filter_map(|it| lost(it, &table, facts)));
    findings.extend(table.active().filter_map(unverified));
    findings.extend(table.active().filter_map(|it| unencrypted(it, &table)));
    findings.extend(table.active().filter_map(verification));
    findings.sort_by_key(|finding| finding.subject.to_string());
    findings
}

pub(super) fn subject(backup: &Backup) -> String {
    let kind = if backup.is_snapshot_only {
        "snapshot"
    } else {
        "continuous"
    };
    format!("{kind} backup on {}", escape_controls(&backup.archiver))
}

fn lost(backup: &Backup, table: &BackupTable, facts: &Facts) -> Option<Diagnostic> {
    let is_orphan = |backup: &Backup| {
        let mut members = facts.members.iter();
        backup.member_id != 0 && members.len() > 0 && members.all(|it| it.id != backup.member_id)
    };
    // A script on another host may report to another member next time, but only in an hour.
    let may_continue = backup.is_snapshot_only && backup.is_running() && !facts.is_enrolled();
    let (severity, rest) = if table.active().all(is_orphan) && !may_continue {
        (Severity::Warning, ", and no other backup remains")
    } else {
        (!backup.is_running()).then_some((Severity::Notice, ""))?
    };
    is_orphan(backup).then(|| {
        let problem =
            format!("it last reported to a member that has since been removed or replaced{rest}");
        let fix = "a new host does not inherit backups: see /usr/share/doc/etcd-server/backup.md";
        Diagnostic::new(severity, Code::ArchiverLost, problem)
            .about(Subject::named(subject(backup)))
            .with_fix(fix)
    })
}

fn unencrypted(backup: &Backup, table: &BackupTable) -> Option<Diagnostic> {
    let encrypted = table.active().find(|it| it.is_encrypted() == Some(true))?;
    let (severity, state) = match backup.is_encrypted() {
        Some(true) => return None,
        Some(false) => (Severity::Warning, "it is not encrypted"),
        None => (
            Severity::Notice,
            "its reports do not say whether it is encrypted",
        ),
    };
    backup.is_running().then(|| {
        let problem = format!("{state}, although the {} is", subject(encrypted));
        let fix = Fix::from("upgrade that host if necessary, and set the keys in its backup.conf")
            .remarking(format!(
                "members refuse unencrypted archivers while the role {ENCRYPTION_ROLE} exists"
            ));
        Diagnostic::new(severity, Code::BackupUnencrypted, problem)
            .about(Subject::named(subject(backup)))
            .with_fix(fix)
    })
}

/// The other running archivers that may write to the same location.
pub(super) fn neighbours<'a>(
    backup: &'a Backup,
    table: &'a BackupTable,
) -> impl Iterator<Item = &'a Backup> {
    table.active().filter(move |it| {
        let is_shared = backup
            .details
            .as_ref()
            .is_none_or(|own| it.may_be_at(&own.location));
        is_shared && !it.is_snapshot_only && it.archiver != backup.archiver && it.is_running()
    })
}

fn verification(backup: &Backup) -> Option<Diagnostic> {
    let age = backup.verification_age_milliseconds()?;
    if let Some(error) = backup.verification_error() {
        let problem = format!(
            "its verification failed {} ago: {}",
            span(age),
            escape_controls(error)
        );
        let fix = Fix::citing(
            "on that host, see `{}`, remove the cause, and run `{}`",
            &[
                &["journalctl", "-u", "etcd-archive-verify"],
                &["systemctl", "start", "etcd-archive-verify"],
            ],
        );
        let finding = Diagnostic::critical(Code::BackupVerificationFailed, problem)
            .about(Subject::named(subject(backup)));
        return Some(finding.with_fix(fix));
    }
    (age > VERIFICATION_MILLISECONDS_MAX && backup.is_running()).then(|| {
        let problem = format!("it was last verified {} ago", span(age));
        let fix = Fix::citing(
            "on that host, see `{}`",
            &[&[
                "systemctl",
                "status",
                "etcd-archive-verify.timer",
                "etcd-archive-verify",
            ]],
        );
        Diagnostic::warning(Code::BackupVerificationOverdue, problem)
            .about(Subject::named(subject(backup)))
            .with_fix(fix)
    })
}

fn unverified(backup: &Backup) -> Option<Diagnostic> {
    let (source, delay) = if backup.is_snapshot_only {
        ("--from=/var/lib/etcd-backup/FILE", "with the next snapshot")
    } else {
        ("--from=LOCATION", "within 5 minutes")
    };
    let problem = "it is encrypted, and has never been verified with one of its recovery keys; if \
                   they are lost together with the hosts, so is the backup";
    let identity = "--identity=RECOVERY-KEY-FILE";
    let fix = Fix::run(&["etcdutl", "backup", "verify", source, identity])
        .remarking(format!("this warning then ends {delay}"));
    let finding = Diagnostic::warning(Code::BackupKeyUnverified, problem)
        .about(Subject::named(subject(backup)));
    backup
        .is_recovery_key_unverified
        .then(|| finding.with_fix(fix))
}

fn judge(backup: &Backup, table: &BackupTable) -> Option<Diagnostic> {
    let age_max = if backup.is_snapshot_only {
        SNAPSHOT_MILLISECONDS_MAX
    } else {
        CONTINUOUS_MILLISECONDS_MAX
    };
    let is_current = |it: &Backup| {
        it.recovery_point_age_milliseconds
            .is_some_and(|age| age <= age_max)
    };
    // Snapshots are no substitute for a continuous backup, however recent one happens to be.
    let mut substitutes = table
        .active()
        .filter(|it| backup.is_snapshot_only || !it.is_snapshot_only);
    let is_failing = !backup.error.is_empty();
    let (severity, code) = if is_current(backup) {
        is_failing.then_some((Severity::Warning, Code::BackupFailing))?
    } else if !substitutes.any(is_current) {
        (Severity::Critical, Code::BackupStale)
    } else if backup.is_snapshot_only && !is_failing {
        // Such as a host that has changed to continuous backups.
        (Severity::Notice, Code::ArchiverStale)
    } else {
        (Severity::Warning, Code::ArchiverStale)
    };
    // The console shows what stands between backticks as a command, even inside of quotes.
    let name = Some(backup.archiver.as_str()).filter(|name| shell_word(name) == *name);
    let archiver = format!("--archiver={}", name.unwrap_or("NAME"));
    let forget = Fix::run(&["etcdctl", "snapshot", "report", "--forget", &archiver])
        .only("if this backup was decommissioned");
    let (subject, problem, first_step) = match backup.version {
        0 => (
            Subject::Cluster,
            "it was restored from an archive, and no archiver has reported since".to_owned(),
            Fix::from("start the archiver"),
        ),
        _ => (
            Subject::named(subject(backup)),
            problem(backup, code == Code::ArchiverStale),
            Fix::citing(
                "on that host, see `{}` and `{}`",
                &[
                    &["systemctl", "status", "etcd-backup"],
                    &["journalctl", "-u", "etcd-backup"],
                ],
            ),
        ),
    };
    let finding = Diagnostic::new(severity, code, problem).about(subject);
    Some(finding.with_fix(first_step.remarking(forget.to_string())))
}

fn problem(backup: &Backup, has_substitute: bool) -> String {
    let mut text = match backup.recovery_point_age_milliseconds {
        Some(age) => format!("its newest recovery point is {} old", span(age)),
        None => "it has no recovery point".to_owned(),
    };
    if has_substitute {
        text += " (another backup is current)";
    }
    if !backup.is_snapshot_only && backup.report_age_milliseconds > Backup::SILENCE_MILLISECONDS_MAX
    {
        let silence = span(backup.report_age_milliseconds);
        text = format!("{text}; the archiver has not reported for {silence}");
    }
    if !backup.error.is_empty() {
        text = format!("{text}; its last error: {}", escape_controls(&backup.error));
    }
    text
}

fn span(milliseconds: u64) -> GoDuration {
    // Go's durations end at 292 years.
    GoDuration::from(Duration::from_secs(
        (milliseconds / 1000).min(u32::MAX.into()),
    ))
}

#[cfg(test)]
mod tests {
    use super::super::facts::EndpointFacts;
    use super::*;
    use etcd_base::pb::archivepb::BackupDetails;

    fn continuous(archiver: &str, seconds: u64) -> Backup {
        Backup {
            archiver: archiver.to_owned(),
            version: 1,
            report_age_milliseconds: seconds * 1000,
            recovery_point_age_milliseconds: Some(seconds * 1000),
            details: Some(BackupDetails::default()),
            ..Backup::default()
        }
    }

    fn hourly(archiver: &str, seconds: u64) -> Backup {
        Backup {
            is_snapshot_only: true,
            ..continuous(archiver, seconds)
        }
    }

    /// Each backup is known to another member.
    fn found(backups: &[Backup]) -> Vec<Diagnostic> {
        let endpoints = backups.iter().map(|backup| EndpointFacts {
            backups: vec![backup.clone()],
            ..EndpointFacts::default()
        });
        diagnose(&Facts {
            endpoints: endpoints.collect(),
            ..Facts::default()
        })
    }

    #[test]
    fn each_kind_has_its_limit_and_the_best_archiver_counts() {
        let (stale, fresh) = (continuous("a", 121), continuous("b", 120));
        let failing = Backup {
            error: "503".to_owned(),
            ..fresh.clone()
        };
        let empty = Backup {
            recovery_point_age_milliseconds: None,
            ..fresh.clone()
        };
        let forgotten = Backup {
            version: 2,
            is_forgotten: true,
            ..stale.clone()
        };
        let unverified = Backup {
            is_recovery_key_unverified: true,
            ..continuous("b", 5)
        };
        let undetailed = Backup {
            details: None,
            ..continuous("b", 5)
        };
        let detailed = |archiver, is_encrypted, hours: u64, error: &str| Backup {
            details: Some(BackupDetails {
                is_encrypted,
                verification_age_milliseconds: Some(hours * 3_600_000),
                verification_error: error.to_owned(),

                ..BackupDetails::default()
            }),
            ..continuous(archiver, 5)
        };
        for (backups, expected) in [
            (vec![detailed("a", false, 72, "")], ""),
            (
                vec![detailed("a", true, 73, "")],
                "Warning backup-verification-overdue continuous backup on a",
            ),
            (
                vec![detailed("a", true, 0, "gap")],
                "Critical backup-verification-failed continuous backup on a",
            ),
            (
                vec![detailed("a", true, 0, ""), detailed("b", false, 0, "")],
                "Warning backup-unencrypted continuous backup on b",
            ),
            (
                vec![detailed("a", true, 0, ""), undetailed],
                "Notice backup-unencrypted continuous backup on b",
            ),
            (
                vec![unverified],
                "Warning backup-key-unverified continuous backup on b",
            ),
            (vec![], ""),
            (vec![fresh.clone(), hourly("a", 7200)], ""),
            (vec![forgotten, stale.clone()], ""),
            (
                vec![failing],
                "Warning backup-failing continuous backup on b",
            ),
            (vec![empty], "Critical backup-stale continuous backup on b"),
            (
                vec![stale.clone(), hourly("b", 0)],
                "Critical backup-stale continuous backup on a",
            ),
            (
                vec![stale, fresh.clone()],
                "Warning archiver-stale continuous backup on a",
            ),
            (
                vec![hourly("a", 7201)],
                "Critical backup-stale snapshot backup on a",
            ),
            (
                vec![hourly("b", 7201), fresh],
                "Notice archiver-stale snapshot backup on b",
            ),
        ] {
            let findings = found(&backups).into_iter();
            let lines = findings.map(|it| format!("{:?} {} {}", it.severity, it.code, it.subject));
            assert_eq!(lines.collect::<String>(), expected, "{backups:?}");
        }
    }

    #[test]
    fn archiver_texts_are_escaped() {
        let backup = Backup {
            error: "PUT \"é\": \x1b[2J\n\u{202e}".to_owned(),
            ..continuous("a`; echo `", 3723)
        };
        let finding = found(&[backup]).remove(0);
        assert_eq!(
            finding.text,
            r#"its newest recovery point is 1h2m3s old; the archiver has not reported for 1h2m3s; its last error: PUT "é": \x1b[2J\n\u202e"#
        );
        assert!(
            finding
                .fix
                .unwrap()
                .to_string()
                .ends_with("`etcdctl snapshot report --forget --archiver=NAME`")
        );
    }
}
