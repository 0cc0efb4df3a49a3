//! Compares the end of the log with the database, and decides when a log that lacks applied entries
//! may continue (ADR 43).
//!
//! A member applies only what its log has. Its own database therefore proves that such a log has
//! lost its end, as in a copy of a running member, and with it perhaps a vote. That matters only if
//! there are other members. Another member's database proves nothing, and counts as a snapshot from
//! the leader.

use crate::node::error::{Diagnosis, StartError, failed};
use crate::node::settings::{AutoRepair, Settings};
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::error::UnavailableData;
use etcd_base::disk::Disk;
use etcd_base::pb::raftpb::{Entry, EntryType, HardState};
use etcd_core::membership::{ConfigurationChange, Membership};
use etcd_core::raft::CoreError;
use etcd_datadir::migration::snap_file;
use etcd_storage::store::Loaded;
use etcd_storage::wal::{Recovered, Wal, WalSnapshot};

fn is_foreign(database: &Loaded, log: &Recovered) -> bool {
    database
        .owner
        .is_some_and(|owner| owner != log.metadata.node_id)
}

/// Whether the database is known not to predate the restore that the log continues, if any.
fn is_of_same_restore(database: &Loaded, log: &Recovered) -> bool {
    database.restore_id == log.metadata.restore_id.filter(|id| id.is_of_snapshot())
}

/// Whether the files may be a copy of one member, and no other can depend on what its log has lost
/// after `log`.
pub(super) fn may_lose_end(settings: &Settings, database: &Loaded, log: &Recovered) -> bool {
    let own = log.metadata.node_id.0;
    let adds_itself = |entry: &Entry| {
        let change = ConfigurationChange::decode(&entry.data);
        matches!(change, Ok((_, ConfigurationChange::Add(member))) if member.id == own)
    };
    let mut changes = log.entries.iter().filter(|entry| {
        entry.index > database.applied_index && entry.entry_type() == EntryType::EntryConfChange
    });
    let conf_state = &database.conf_state;
    let mut members = conf_state.voters.iter().chain(&conf_state.learners);
    // Until the first election, the lost part may list further initial members.
    let last_term = log.entries.last().map_or(0, |entry| entry.term);
    let is_alone = database.applied_term.max(last_term) > BOOTSTRAP_TERM
        && members.all(|id| *id == own)
        && changes.all(adds_itself);
    // With `--force-new-cluster`, etcd 3.7.5 refuses to start if the database is ahead of the WAL.
    settings.force_new_cluster
        || is_alone && is_of_same_restore(database, log) && settings.auto_repair >= AutoRepair::Data
}

/// Makes a log that lacks the last entry of the database continue after it, if that is safe.
/// Returns whether it did.
pub(super) fn continue_after(
    disk: &dyn Disk,
    settings: &Settings,
    wal: &mut Wal,
    (log, at): (&Recovered, &WalSnapshot),
    database: &Loaded,
) -> Result<bool, StartError> {
    let (applied, term) = (database.applied_index, database.applied_term);
    let commit = log.hard_state.commit.max(at.index);
    let is_ahead = applied > commit
        && term_at(log, at, applied) != Some(term)
        && term_at(log, at, commit).is_some_and(|committed| committed <= term);
    if !is_ahead {
        return Ok(false);
    }
    let (own, conf_state) = (log.metadata.node_id.0, &database.conf_state);
    let is_of_cluster = (conf_state.voters.contains(&own) || conf_state.learners.contains(&own))
        && is_of_same_restore(database, log);
    let last_index = log.entries.last().map_or(at.index, |entry| entry.index);
    if is_foreign(database, log) && is_of_cluster {
        tracing::warn!(
            "consistent-index" = applied,
            "last-index" = last_index,
            "the database is another member's: the write-ahead log continues after it"
        );
    } else if may_lose_end(settings, database, log) {
        tracing::warn!(
            "consistent-index" = applied,
            "last-index" = last_index,
            "the write-ahead log ends before the database, as in a copy of a running member: any later writes are lost"
        );
    } else {
        return Ok(false);
    }
    let mut state = log.hard_state.clone();
    if state.term < term {
        (state.term, state.vote) = (term, 0);
    }
    record_snapshot(disk, settings, wal, &state, database)?;
    state.commit = applied;
    wal.append(Some(&state), &[])?;
    wal.sync()?;
    Ok(true)
}

/// Records `state`, and then that the database replaces the entries of the log.
pub(crate) fn record_snapshot(
    disk: &dyn Disk,
    settings: &Settings,
    wal: &mut Wal,
    state: &HardState,
    database: &Loaded,
) -> Result<(), StartError> {
    let mut membership = Membership::default();
    for row in &database.buckets {
        membership.restore(row.bucket, &row.key, &row.value);
    }
    let at = (database.applied_index, database.applied_term);
    let (dir, conf_state) = (settings.member_dir.join("snap"), &database.conf_state);
    // Tools that read the log begin at the newest snapshot record that has such a file.
    snap_file::write(disk, &dir, at, conf_state.clone(), membership.to_tree())
        .map_err(|error| failed(UnavailableData::io("write to", &dir, error)))?;
    wal.append(Some(state), &[])?;
    Ok(wal.append_snapshot(at.0, at.1, conf_state)?)
}

/// Fails if a log that was read from `at` has lost entries. The database may be the only evidence.
pub(crate) fn check_intact(
    log: &Recovered,
    at: &WalSnapshot,
    database: Option<&Loaded>,
) -> Result<(), StartError> {
    let own = database.filter(|database| !is_foreign(database, log));
    check_log(log, at, own.map_or(0, |it| it.applied_index).max(at.index))?;
    own.map_or(Ok(()), |database| check_term(log, at, database))
}

/// Fails if the log has another entry in the place of the database's last one.
pub(super) fn check_term(
    log: &Recovered,
    at: &WalSnapshot,
    database: &Loaded,
) -> Result<(), StartError> {
    let (applied, term) = (database.applied_index, database.applied_term);
    let may_differ = applied > log.hard_state.commit.max(at.index) || is_foreign(database, log);
    match term_at(log, at, applied) {
        Some(found) if may_differ && found != term => {
            let cause = format!(
                "the state is applied up to entry {applied} of term {term}, which has term {found} in the raft log"
            );
            Err(StartError::Corrupt(Diagnosis::rebuild(cause, ": ")))
        }
        _ => Ok(()),
    }
}

/// Fails unless a log that was read from `at` has everything that is known to be committed after
/// the entry `applied`.
pub(crate) fn check_log(log: &Recovered, at: &WalSnapshot, applied: u64) -> Result<(), StartError> {
    let last_index = log.entries.last().map_or(at.index, |entry| entry.index);
    let commit = log.hard_state.commit;
    let is_unapplied = |mark: &&WalSnapshot| mark.index > applied && mark.index <= commit;
    let mut marks = log.snapshots.iter().filter(is_unapplied);
    // A snapshot from the leader has replaced the entries before it.
    let replaced = marks.find(|mark| term_at(log, at, mark.index) != Some(mark.term));
    let error = match replaced {
        _ if applied > last_index => CoreError::AppliedBeyondLog {
            applied,
            last_index,
        },
        Some(mark) => CoreError::AppliedBelowLog {
            applied,
            snapshot_index: mark.index,
        },
        None if commit > last_index => CoreError::CommitBeyondLog { commit, last_index },
        None => return Ok(()),
    };
    let diagnosis = Diagnosis::new(error.without_remedy(), error);
    Err(StartError::Corrupt(diagnosis))
}

/// The term of an entry in a log that was read from `at`.
pub(crate) fn term_at(log: &Recovered, at: &WalSnapshot, index: u64) -> Option<u64> {
    match index.checked_sub(at.index)? {
        0 => Some(at.term),
        distance => Some(log.entries.get(distance as usize - 1)?.term),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::test_support::settings;
    use etcd_base::types::RestoreId;

    #[test]
    fn a_database_from_before_a_restore_is_no_copy() {
        let settings = Settings {
            auto_repair: AutoRepair::Data,
            ..settings(Path::new("/data"))
        };
        let mut log = Recovered::default();
        let mut database = Loaded {
            applied_index: 18,
            applied_term: 2,
            ..Loaded::default()
        };
        database.conf_state.voters.push(log.metadata.node_id.0);
        assert!(may_lose_end(&settings, &database, &log));
        log.metadata.restore_id = Some(RestoreId(7));
        assert!(!may_lose_end(&settings, &database, &log));
        database.restore_id = log.metadata.restore_id;
        assert!(may_lose_end(&settings, &database, &log));
    }
}
