//! Detects a `member` directory both in a directory and in its subdirectory `default`, where Debian's etcd keeps it.
//!
//! The packages up to 0.3.0 moved data between the two, after which a service could bootstrap an empty cluster at the old path.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Stop;
use etcd_base::disk::RealDisk;
use etcd_config::diagnostics::{Pitfall, ProblemKind};
use etcd_config::{Config, Problem, host_root};
use etcd_datadir::migration::summarize;
use etcd_storage::store::database_path;
use etcd_storage::wal;

pub(super) struct SecondDirectory {
    pub(super) member_dir: PathBuf,
    pub(super) contents: String,
    pub(super) problem: Problem,
}

impl SecondDirectory {
    /// Ignores a member that no client has written to, such as the one that Debian's package starts.
    pub(super) fn find(config: &Config) -> Option<Self> {
        // Then `default` belongs to etcd@default.service.
        if host_root().join("etc/etcd/default.conf").exists() {
            return None;
        }
        let [own, wal_dir] = config.member.canonical_dirs();
        let data_dir = own.parent()?;
        let other = if data_dir.ends_with("default") {
            data_dir.with_file_name("member")
        } else {
            data_dir.join("default/member")
        };
        let other = other.canonicalize().ok().filter(|it| *it != own)?;
        let (contents, _) = describe(config, &other, &other.join("wal")).filter(|it| it.1)?;
        let text = format!(
            "the configured {} has {}, but {} has {contents}",
            own.display(),
            describe(config, &own, &wal_dir).map_or("no data".to_owned(), |it| it.0),
            other.display()
        );
        let fix = format!(
            "to serve the second, set the data directory to {}; rename the member directory that is obsolete",
            other.parent()?.display()
        );
        Some(Self {
            member_dir: other,
            contents,
            problem: Problem::of_kind(
                ProblemKind::Pitfall(Pitfall::SecondDataDirectory),
                text,
                fix,
            ),
        })
    }
}

/// Refuses to bootstrap in the parent of Debian's directory, as after `systemctl revert` has deleted the packages' drop-in.
pub(super) fn reject_bootstrap(config: &Config) -> Result<(), Stop> {
    let member = &config.member;
    if member.member_dir().exists()
        || !member.data_dir.join("default").exists()
        || config.settings.is_explicit("data-dir")
    {
        return Ok(());
    }
    SecondDirectory::find(config).map_or(Ok(()), |it| {
        Err(Stop::Configuration(it.problem.to_string()))
    })
}

/// What a member directory holds, and whether clients may have written to it. It may be in use, so nothing is locked.
fn describe(config: &Config, member_dir: &Path, wal_dir: &Path) -> Option<(String, bool)> {
    let file = database_path(member_dir).metadata().ok()?;
    let modified = jiff::Timestamp::from_second(file.mtime()).ok()?;
    let database = format!("a database of {} bytes, modified {modified}", file.len());
    let stored = summarize(&RealDisk, member_dir, wal_dir, config.learners_max());
    let (Ok(Some(stored)), Ok(metadata)) = (stored, wal::metadata(&RealDisk, wal_dir)) else {
        return Some((format!("{database}, and no readable WAL"), true));
    };
    let usage = if stored.is_unused { "no" } else { "with" };
    let (cluster, index) = (metadata.cluster_id, stored.last_entry.0);
    let text =
        format!("cluster {cluster} up to Raft index {index} ({usage} client writes; {database})");
    Some((text, !stored.is_unused))
}
