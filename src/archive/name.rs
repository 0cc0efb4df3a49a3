//! Names of the files in an archive. They say all that is needed to choose among them, so none has to be read for that.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::types::{ClusterId, RestoreId};

/// How times are written, always in UTC.
const TIME: &str = "%Y%m%dT%H%M%SZ";

/// A history in which entries follow each other: it begins with a cluster, or with a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChainId {
    pub cluster_id: ClusterId,
    pub restore_id: RestoreId,
}

impl ChainId {
    pub fn parse(text: &str) -> Option<Self> {
        let (cluster, restore) = text.split_once('-')?;
        let id = Self {
            cluster_id: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
            restore_id: RestoreId(u64::from_str_radix(restore, 16).ok()?),
        };
        (id.to_string() == text).then_some(id)
    }

    /// Whether both may name the same history. A member that joined through etcd in Go does not know the restore.
    pub fn is_like(self, other: Self) -> bool {
        let knows_no_restore = [self, other]
            .map(|id| id.restore_id)
            .contains(&RestoreId::ANY);
        self == other || self.cluster_id == other.cluster_id && knows_no_restore
    }
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster_id, self.restore_id)
    }
}

/// Whether a top-level directory of an archive holds a timeline.
pub fn is_timeline(directory: &str) -> bool {
    ChainId::parse(directory).is_some()
}

/// A snapshot in etcd's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotName {
    pub chain: ChainId,
    /// Every change in it was made by then.
    pub time: Timestamp,
    pub revision: i64,
    /// The last entry whose effects it has.
    pub index: u64,
    /// Whether it stays until somebody removes it.
    pub is_kept: bool,
}

/// A file with log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogName {
    pub chain: ChainId,
    /// The time of the last entry.
    pub time: Timestamp,
    pub first_index: u64,
    pub last_index: u64,
}

/// The name of any file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Snapshot(SnapshotName),
    Log(LogName),
}

impl Name {
    /// Parses a path below the archive's directory; `None`: the archive has no such files.
    pub fn parse(path: &str) -> Option<Self> {
        let (chain, name) = path.split_once('/')?;
        let chain = ChainId::parse(chain)?;
        let (time, rest) = name.strip_prefix("etcd-")?.split_once('-')?;
        let time = DateTime::strptime(TIME, time).ok()?;
        let time = time.to_zoned(TimeZone::UTC).ok()?.timestamp();
        if let Some(range) = rest.strip_prefix("entries") {
            let (first, last) = range.strip_suffix(".log.gz")?.split_once('-')?;
            return Some(Self::Log(LogName {
                chain,
                time,
                first_index: first.parse().ok()?,
                last_index: last.parse().ok()?,
            }));
        }
        let rest = rest.strip_prefix("rev")?.strip_suffix(".db")?;
        let (rest, is_kept) = match rest.strip_suffix("-kept") {
            Some(rest) => (rest, true),
            None => (rest, false),
        };
        let (revision, index) = rest.split_once("-entry")?;
        Some(Self::Snapshot(SnapshotName {
            chain,
            time,
            revision: revision.parse().ok()?,
            index: index.parse().ok()?,
            is_kept,
        }))
    }

    pub fn chain(&self) -> ChainId {
        match self {
            Self::Snapshot(snapshot) => snapshot.chain,
            Self::Log(log) => log.chain,
        }
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (chain, time) = (self.chain, self.time.strftime(TIME));
        let (revision, index) = (self.revision, self.index);
        let kept = if self.is_kept { "-kept" } else { "" };
        write!(f, "{chain}/etcd-{time}-rev{revision}-entry{index}{kept}.db")
    }
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (chain, time) = (self.chain, self.time.strftime(TIME));
        let (first, last) = (self.first_index, self.last_index);
        write!(f, "{chain}/etcd-{time}-entries{first}-{last}.log.gz")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        let chain = ChainId {
            cluster_id: ClusterId(0xcdf8_1819_4e3a_8c32),
            restore_id: RestoreId(0),
        };
        let time = "2026-12-23T10:15:30Z".parse().unwrap();
        let snapshot = SnapshotName {
            chain,
            time,
            revision: 100,
            index: 123,
            is_kept: false,
        };
        let kept = SnapshotName {
            is_kept: true,
            ..snapshot
        };
        let log = LogName {
            chain,
            time,
            first_index: 124,
            last_index: 200,
        };
        for (name, text) in [
            (Name::Snapshot(snapshot), "rev100-entry123.db"),
            (Name::Snapshot(kept), "rev100-entry123-kept.db"),
            (Name::Log(log), "entries124-200.log.gz"),
        ] {
            let text = format!("cdf818194e3a8c32-0/etcd-20261223T101530Z-{text}");
            assert_eq!(Name::parse(&text), Some(name));
            let written = match name {
                Name::Snapshot(snapshot) => snapshot.to_string(),
                Name::Log(log) => log.to_string(),
            };
            assert_eq!(written, text);
            assert_eq!(Name::parse(&format!("{text}.part")), None);
        }
        assert_eq!(Name::parse("etcd-20261223T101530Z-rev100.db"), None);
        assert_eq!(Name::parse("notes/todo.txt"), None);
    }

    #[test]
    fn a_member_that_does_not_know_of_a_restore_is_no_stranger() {
        let id = |cluster, restore| ChainId {
            cluster_id: ClusterId(cluster),
            restore_id: restore,
        };
        assert!(id(1, RestoreId(5)).is_like(id(1, RestoreId::ANY)));
        assert!(!id(1, RestoreId(5)).is_like(id(1, RestoreId(0))));
        assert!(!id(1, RestoreId(5)).is_like(id(2, RestoreId::ANY)));
    }
}
