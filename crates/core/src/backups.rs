//! The latest report of each archiver: a last-writer-wins map, which members merge in any order.
//!
//! Entries have ages instead of times, so neither archivers nor members need synchronised clocks. A
//! forgotten backup leaves a tombstone, or the next merge would bring it back.

use std::cmp::{Ordering, Reverse};

use etcd_base::pb::archivepb::{BackupDetails, ReportRequest};
use etcd_base::pb::inspectpb::Backup;
use etcd_base::secrets::without_secrets;
use etcd_base::types::MemberId;

/// The file in the member's directory that has the table.
pub const FILE_NAME: &str = "backup-reports";
/// Entries kept, including tombstones. Those with the oldest reports are dropped.
pub const ENTRIES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 255;
const KEYS_BYTES_MAX: usize = 80;
/// Longer errors and locations are truncated.
pub const ERROR_BYTES_MAX: usize = 1024;
/// Ages that differ by less are taken to be the same: they have been in transit.
pub const TOLERANCE_MILLISECONDS: u64 = 5_000;
/// The name of the archiver that is expected after a restore.
const UNKNOWN: &str = "unknown";

/// Why a report was not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectedReport {
    #[error(
        "etcdserver: the name of an archiver must have 1 to {NAME_BYTES_MAX} bytes and no control characters"
    )]
    InvalidName,
    #[error(
        "etcdserver: no archiver with this name has reported: etcdctl doctor lists stale archivers"
    )]
    UnknownArchiver,
}

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BackupTable(Vec<Backup>);

fn key(backup: &Backup) -> (&str, bool) {
    (&backup.archiver, backup.is_snapshot_only)
}

fn version(backup: &Backup) -> (u64, u64) {
    (backup.version, backup.member_id)
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

fn truncate(text: &mut String) {
    let end = (0..=ERROR_BYTES_MAX.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    *text = text[..end.unwrap_or(0)].to_owned();
}

impl BackupTable {
    /// All entries, including tombstones, latest first.
    pub fn all(&self) -> &[Backup] {
        &self.0
    }

    /// The backups that have not been forgotten.
    pub fn active(&self) -> impl Iterator<Item = &Backup> {
        self.0.iter().filter(|backup| !backup.is_forgotten)
    }

    /// The backup of a kind with the newest recovery point.
    pub fn best(&self, is_snapshot_only: bool) -> Option<&Backup> {
        let of_kind = self
            .active()
            .filter(|it| it.is_snapshot_only == is_snapshot_only);
        of_kind.min_by_key(|it| it.recovery_point_age_milliseconds.unwrap_or(u64::MAX))
    }

    /// Adds the entries of another copy.
    pub fn merge(&mut self, backups: impl IntoIterator<Item = Backup>) {
        for mut backup in backups.into_iter().filter(|it| is_valid_name(&it.archiver)) {
            truncate(&mut backup.error);
            if let Some(details) = &mut backup.details {
                truncate(&mut details.location);
                if details.timeline.len() > NAME_BYTES_MAX {
                    details.timeline.clear();
                }
                truncate(&mut details.verification_error);
                if details.keys.len() > KEYS_BYTES_MAX {
                    details.keys.clear();
                }
            }
            let Some(known) = self.0.iter_mut().find(|known| key(known) == key(&backup)) else {
                self.0.push(backup);
                self.trim();
                continue;
            };
            let replaces = match version(&backup).cmp(&version(known)) {
                // The same report. A clock that stood still or went back must not make it look
                // recent.
                Ordering::Equal => {
                    let age = backup.report_age_milliseconds;
                    age.saturating_sub(known.report_age_milliseconds) > TOLERANCE_MILLISECONDS
                }
                order => order.is_gt(),
            };
            if replaces {
                *known = backup;
                self.trim();
            }
        }
    }

    fn trim(&mut self) {
        if self
            .0
            .iter()
            .any(|it| !it.is_snapshot_only && it.version > 0)
        {
            self.0.retain(|it| it.version > 0);
        }
        self.0.sort_by_key(|it| Reverse(version(it)));
        self.0.truncate(ENTRIES_MAX);
    }

    /// Lets time pass.
    pub fn age(&mut self, milliseconds: u64) {
        for backup in &mut self.0 {
            let ages = [
                Some(&mut backup.report_age_milliseconds),
                backup.recovery_point_age_milliseconds.as_mut(),
                backup.snapshot_age_milliseconds.as_mut(),
                backup
                    .details
                    .as_mut()
                    .and_then(|it| it.verification_age_milliseconds.as_mut()),
            ];
            for age in ages.into_iter().flatten() {
                *age = age.saturating_add(milliseconds);
            }
        }
    }

    /// Counts a continuous backup without a recovery point, until any continuous archiver reports
    /// or it is forgotten.
    pub fn expect_archiver(&mut self) {
        self.merge([Backup {
            archiver: UNKNOWN.to_owned(),
            ..Backup::default()
        }]);
    }

    /// Accepts a report at `member`, whose wall clock says `unix_milliseconds`.
    pub fn accept(
        &mut self,
        report: &ReportRequest,
        member: MemberId,
        unix_milliseconds: u64,
    ) -> Result<(), RejectedReport> {
        if report.forget {
            return self.forget(&report.archiver, member, unix_milliseconds);
        }
        if !is_valid_name(&report.archiver) {
            return Err(RejectedReport::InvalidName);
        }
        let previous = self
            .0
            .iter()
            .find(|it| key(it) == (&*report.archiver, report.is_snapshot_only));
        let previous = previous.filter(|it| it.is_running());
        let keys = |details: &BackupDetails| {
            let other = previous.filter(|it| !it.may_be_at(&details.location));
            let other = other.filter(|it| it.is_encrypted() == Some(true));
            let other = other.and_then(|it| it.key_sets().next());
            other.map_or(details.keys.clone(), |other| {
                format!("{} {other}", details.keys)
            })
        };
        self.merge([Backup {
            archiver: report.archiver.clone(),
            is_snapshot_only: report.is_snapshot_only,
            version: self.next_version(unix_milliseconds),
            member_id: member.0,
            recovery_point_age_milliseconds: if report.is_snapshot_only {
                report.snapshot_age_milliseconds
            } else {
                report.recovery_point_age_milliseconds
            },
            snapshot_age_milliseconds: report.snapshot_age_milliseconds,
            error: without_secrets(&report.error).into_owned(),
            is_recovery_key_unverified: report.is_recovery_key_unverified,
            details: report.details.as_ref().map(|details| BackupDetails {
                location: without_secrets(&details.location).into_owned(),
                verification_error: without_secrets(&details.verification_error).into_owned(),
                keys: keys(details),
                timeline: details.timeline.clone(),
                ..*details
            }),
            ..Backup::default()
        }]);
        Ok(())
    }

    /// Forgets the archivers that have gone with their members, if the one that sends `report`
    /// continues their archive.
    pub fn forget_succeeded(
        &mut self,
        report: &ReportRequest,
        is_member: impl Fn(MemberId) -> bool,
        (member, unix_milliseconds): (MemberId, u64),
    ) -> Result<(), RejectedReport> {
        let is_working =
            report.error.is_empty() && report.recovery_point_age_milliseconds.is_some();
        let Some(details) = report
            .details
            .as_ref()
            .filter(|_| is_working && !report.is_snapshot_only)
        else {
            return Ok(());
        };
        let gone = self.active().filter(|it| {
            it.details.is_some()
                && it.may_be_at(&details.location)
                && !it.is_running()
                && !is_member(MemberId(it.member_id))
        });
        for archiver in Vec::from_iter(gone.map(|it| it.archiver.clone())) {
            self.forget(&archiver, member, unix_milliseconds)?;
        }
        Ok(())
    }

    /// Forgets the backups of an archiver; all if its name is empty.
    fn forget(
        &mut self,
        archiver: &str,
        member: MemberId,
        unix_milliseconds: u64,
    ) -> Result<(), RejectedReport> {
        let named = self
            .0
            .iter()
            .filter(|it| archiver.is_empty() || it.archiver == archiver);
        let named: Vec<_> = named.cloned().collect();
        if named.is_empty() && !archiver.is_empty() {
            return Err(RejectedReport::UnknownArchiver);
        }
        for backup in named.into_iter().filter(|it| !it.is_forgotten) {
            self.merge([Backup {
                archiver: backup.archiver,
                is_snapshot_only: backup.is_snapshot_only,
                version: self.next_version(unix_milliseconds),
                member_id: member.0,
                is_forgotten: true,
                ..Backup::default()
            }]);
        }
        Ok(())
    }

    /// A hybrid logical clock: above every known version, and usually above those that have not
    /// arrived yet.
    fn next_version(&self, unix_milliseconds: u64) -> u64 {
        let latest = self.0.first().map_or(0, |it| it.version);
        unix_milliseconds.max(latest.saturating_add(1))
    }

    pub fn has_same_reports(&self, other: &Self) -> bool {
        self.0.iter().map(version).eq(other.0.iter().map(version))
    }

    /// Whether continuous archivers have only made progress since `earlier`, which has been aged to
    /// the same time. Losing such an update makes a backup look somewhat older, never better.
    pub fn is_routine_update_of(&self, earlier: &Self) -> bool {
        let is_progress = |now: Option<u64>, before: Option<u64>| match (now, before) {
            (Some(now), Some(before)) => now.saturating_sub(before) <= TOLERANCE_MILLISECONDS,
            _ => now == before,
        };
        self.0.iter().all(|now| {
            let before = earlier.0.iter().find(|before| key(before) == key(now));
            before.is_some_and(|before| {
                version(before) == version(now)
                    || !now.is_snapshot_only
                        && now.is_forgotten == before.is_forgotten
                        && now.is_recovery_key_unverified == before.is_recovery_key_unverified
                        && now.is_encrypted() == before.is_encrypted()
                        && now.verification_error() == before.verification_error()
                        && is_progress(
                            now.recovery_point_age_milliseconds,
                            before.recovery_point_age_milliseconds,
                        )
                        && is_progress(
                            now.snapshot_age_milliseconds,
                            before.snapshot_age_milliseconds,
                        )
            })
        })
    }
}
