//! The rules about keys that a rotation has left in use.

use super::backups::{neighbours, subject};
use super::facts::Facts;
use etcd_base::pb::inspectpb::Backup;
use etcd_core::backups::BackupTable;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut table = BackupTable::default();
    table.merge(facts.endpoints.iter().flat_map(|it| it.backups.clone()));
    let running = table.active().filter(|it| it.is_running());
    let findings = running.filter_map(|it| outdated(it, facts).or_else(|| differing(it, &table)));
    findings.chain(unfinished_rotation(facts)).collect()
}

fn ids(keys: &str) -> Option<Vec<&str>> {
    let keys = keys
        .strip_prefix('k')
        .filter(|it| it.chars().all(|c| c.is_ascii_hexdigit() || c == '.'))?;
    Some(keys.split('.').collect())
}

fn outdated(backup: &Backup, facts: &Facts) -> Option<Diagnostic> {
    let pages = facts.member_metrics().into_iter();
    let replaced: Vec<_> = pages
        .flat_map(|(_, it)| it.active_labels("etcd_backup_key_replaced", "key"))
        .collect();
    let mut keys = backup.key_sets().filter_map(|it| Some(ids(it)?[0]));
    let key = keys.find(|key| replaced.iter().any(|it| it == key))?;
    let problem = format!(
        "an archiver there still encrypts with the archive key {key}, which has been rotated, so \
         the old keys read new changes"
    );
    let fix = "restart that archiver with the current /etc/etcd/pki/cluster/archive.key";
    let finding = Diagnostic::warning(Code::BackupKeyOutdated, problem)
        .about(Subject::named(subject(backup)));
    Some(finding.with_fix(fix))
}

fn differing(backup: &Backup, table: &BackupTable) -> Option<Diagnostic> {
    fn sorted(backup: &Backup) -> Option<Vec<&str>> {
        let mut ids = ids(backup.key_sets().next()?)?;
        ids.sort_unstable();
        Some(ids)
    }
    let own = sorted(backup)?;
    let other = neighbours(backup, table).find(|it| sorted(it).is_some_and(|it| it != own))?;
    let problem = format!(
        "it encrypts to the keys {}, and the {} to others, at the same location",
        own.join(", "),
        subject(other)
    );
    let fix = "give all archivers the same identity file and ETCD_BACKUP_RECIPIENTS, and restart \
               them";
    let finding =
        Diagnostic::warning(Code::BackupKeysDiffer, problem).about(Subject::named(subject(backup)));
    Some(finding.with_fix(fix))
}

fn unfinished_rotation(facts: &Facts) -> Option<Diagnostic> {
    let mut pages = facts.member_metrics().into_iter();
    let is_unfinished = pages.any(|(_, it)| {
        it.value("etcd_tls_client_cas")
            .is_some_and(|count| count > 1.0)
    });
    is_unfinished.then(|| {
        let problem = "a CA rotation is unfinished, so whoever has the old CA's key can still \
                       authenticate as root";
        let fix = Fix::citing(
            "deploy new credentials to the applications, then run `{}`",
            &[&["etcd", "cert", "rotate-ca", "--finish"]],
        );
        Diagnostic::warning(Code::CaRotationUnfinished, problem)
            .about(Subject::Cluster)
            .with_fix(fix)
    })
}
