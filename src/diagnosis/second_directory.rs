//! Detects a `member` directory both in a directory and in the subdirectory where a distribution's
//! etcd keeps it.
//!
//! On a host that has had a package up to 0.3.0, one of the two may hold the data, and the other an
//! empty cluster that a service has bootstrapped.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use etcd_base::disk::RealDisk;
use etcd_config::{Config, host_root};
use etcd_datadir::migration::summarize;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_storage::store::database_path;
use etcd_storage::wal;

/// The subdirectories of Debian's and Fedora's packages.
const NESTED: [&str; 2] = ["default", "default.etcd"];

pub(crate) struct SecondDirectory {
    pub(crate) member_dir: PathBuf,
    pub(crate) contents: String,
    pub(crate) problem: Diagnostic,
}

impl SecondDirectory {
    /// Ignores a member that no client has written to, such as the one that Debian's package
    /// starts.
    pub(crate) fn find(config: &Config) -> Option<Self> {
        let [own, wal_dir] = config.member.canonical_dirs();
        let data_dir = own.parent()?;
        let (other, (contents, _)) = nested_names()
            .map(|name| {
                if data_dir.ends_with(name) {
                    data_dir.with_file_name("member")
                } else {
                    data_dir.join(name).join("member")
                }
            })
            // The setting may name the member directory instead of its parent.
            .chain(data_dir.ends_with("member").then(|| data_dir.to_owned()))
            .filter_map(|it| it.canonicalize().ok().filter(|it| *it != own))
            .find_map(|it| {
                Some((
                    it.clone(),
                    describe(config, &it, &it.join("wal")).filter(|it| it.1)?,
                ))
            })?;
        let text = format!(
            "there are two data directories: the configured {} has {}, but {} has {contents}",
            own.display(),
            describe(config, &own, &wal_dir).map_or("no data".to_owned(), |it| it.0),
            other.display()
        );
        let fix = config
            .settings
            .assign("data-dir", &other.parent()?.to_string_lossy())
            .only("to serve the second")
            .remarking("rename the member directory that is obsolete");
        Some(Self {
            member_dir: other,
            contents,
            problem: Diagnostic::warning(Code::SecondDataDirectory, text).with_fix(fix),
        })
    }
}

fn nested_names() -> impl Iterator<Item = &'static str> {
    // A file of settings makes it the directory of an instance of etcd@.service.
    let is_instance = |name: &&str| host_root().join(format!("etc/etcd/{name}.conf")).exists();
    NESTED.into_iter().filter(move |name| !is_instance(name))
}

/// What a member directory holds, and whether clients may have written to it. It may be in use, so
/// nothing is locked.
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
        format!("cluster {cluster} up to Raft index {index} ({usage} client writes, {database})");
    Some((text, !stored.is_unused))
}
