//! Determines the oldest version of etcd that can read a member's log.

use std::path::Path;

use semver::Version;

use super::etcd_version::{FIRST_NOTED, parse};
use etcd_base::disk::RealDisk;
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_core::machine::{Command, Request};
use etcd_storage::wal::{self, WalError};

/// The texts are etcd's, with its spelling.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnreadableLog {
    #[error("failed to get the lastest snapshot: {0}")]
    Snapshots(WalError),
    #[error("failed to read wal: {0}")]
    Entries(WalError),
}

/// Reads the entries after the last snapshot and returns the version they require.
pub(super) fn of_log(dir: &Path) -> Result<Option<Version>, UnreadableLog> {
    let snapshots = wal::valid_snapshots(&RealDisk, dir).map_err(UnreadableLog::Snapshots)?;
    let last = snapshots
        .into_iter()
        .max_by_key(|mark| mark.index)
        .unwrap_or_default();
    let log = wal::read(&RealDisk, dir, &last).map_err(UnreadableLog::Entries)?;
    Ok(of_entries(&log.entries))
}

/// Only one request in the log was added after 3.5: the one used in tests of downgrades.
fn of_entries(entries: &[Entry]) -> Option<Version> {
    let version = |entry: &Entry| match EntryType::try_from(entry.entry_type) {
        Ok(EntryType::EntryNormal) => of_request(&Request::of_entry(entry)?.command),
        Ok(EntryType::EntryConfChangeV2) => Some(Version::new(3, 4, 0)),
        _ => Some(Version::new(3, 0, 0)),
    };
    entries.iter().filter_map(version).max()
}

fn of_request(command: &Command) -> Option<Version> {
    let Command::DowngradeVersionTest(test) = command else {
        return None;
    };
    let version = parse(&test.ver).into_iter();
    version.chain([FIRST_NOTED]).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::{DowngradeVersionTestRequest, PutRequest, RequestHeader};

    #[test]
    fn a_log_requires_the_highest_version_of_its_entries() {
        let entry = |command| Entry {
            data: Request {
                header: RequestHeader::default(),
                command,
            }
            .to_data(),
            ..Entry::default()
        };
        let plain = entry(Command::Put(PutRequest::default()));
        assert_eq!(of_entries(std::slice::from_ref(&plain)), None);
        let test = DowngradeVersionTestRequest {
            ver: "3.7.0".to_owned(),
        };
        let newer = entry(Command::DowngradeVersionTest(test));
        let new_cluster = Entry {
            entry_type: EntryType::EntryConfChange as i32,
            ..Entry::default()
        };
        let version = of_entries(&[newer, new_cluster, plain]);
        assert_eq!(
            version.map(|version| version.to_string()),
            Some("3.7.0".to_owned())
        );
    }
}
