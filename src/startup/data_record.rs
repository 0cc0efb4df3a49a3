//! The record of where a unit's member has its data, which keeps the unit from serving other data
//! while its keys are elsewhere (ADR 62).
//!
//! The packaged units keep the record outside the data directory. Other servers have none. Data
//! that has vanished from the recorded file system was deleted or renamed on purpose, and the
//! member starts as etcd does, unless it would found a second cluster beside its peers. Data that
//! has vanished with its file system was lost. A record that cannot be written does not stop the
//! member.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use procfs::process::{MountInfo, Process};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::Refusal;
use etcd_base::disk::{RealDisk, parent_of};
use etcd_base::types::{BoxError, ClusterId, MemberId, RestoreId};
use etcd_config::diagnostics::contradictions::Expected;
use etcd_config::{Config, host_root};
use etcd_datadir::migration::{StoredMember, may_have_keys, summarize};
use etcd_member::node::{NodeHandle, RepairRequest};
use etcd_pki::files::{self, FileAccess};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_storage::{store, wal};

/// How often a member looks whether it has got its first key, or has got or lost its peers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct DataRecord {
    /// A host that was made from an image has served nothing.
    machine_id: String,
    place: Place,
    owner: Owner,
    /// An index that the member has applied. A copy whose WAL ends earlier is outdated.
    index: u64,
    has_keys: bool,
    has_peers: bool,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Place {
    /// Without symbolic links.
    data_dir: PathBuf,
    dedicated_wal_dir: Option<PathBuf>,
    /// `None`: the mounts are unknown.
    mounted: Option<Mounted>,
    /// See [`volume_created`].
    volume_created: Option<Duration>,
}

/// What a mount or an unmount changes about a path. Unlike the number of a device, it survives a
/// reboot and a new file system, and unlike the mount point, it is the same inside a sandbox.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Mounted {
    path_in_file_system: PathBuf,
    shares_file_system_with_record: bool,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Owner {
    cluster_id: u64,
    member_id: u64,
    restore_id: Option<u64>,
}

impl Owner {
    fn new(cluster_id: ClusterId, member_id: MemberId, restore_id: Option<RestoreId>) -> Self {
        Self {
            cluster_id: cluster_id.0,
            member_id: member_id.0,
            restore_id: restore_id.filter(|id| id.is_of_snapshot()).map(|id| id.0),
        }
    }
}

/// Resolves the symbolic links in the part of a path that exists.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = path.ancestors().find_map(|parent| {
        let rest = path.strip_prefix(parent).ok()?;
        Some(parent.canonicalize().ok()?.iter().chain(rest).collect())
    });
    resolved.unwrap_or(path)
}

fn mount_of<'a>(mounts: &'a [MountInfo], path: &Path) -> Option<&'a MountInfo> {
    let above = mounts.iter().filter(|it| path.starts_with(&it.mount_point));
    above.max_by_key(|it| it.mount_point.components().count())
}

/// Where the root of the data's own volume is mounted. A file system in memory is no volume, since
/// it is meant to be empty after a reboot.
fn volume_root<'a>(mounts: &'a [MountInfo], path: &Path, record: &Path) -> Option<&'a Path> {
    let mount = mount_of(mounts, path)?;
    if mount.majmin == mount_of(mounts, record)?.majmin
        || matches!(&*mount.fs_type, "tmpfs" | "ramfs")
    {
        return None;
    }
    let is_visible = |root: &MountInfo| {
        let top = mount_of(mounts, &root.mount_point);
        top.is_some_and(|it| it.majmin == root.majmin && it.root == "/")
    };
    let mut same = mounts.iter().filter(|it| it.majmin == mount.majmin);
    let root = same.find(|it| is_visible(it))?;
    Some(root.mount_point.as_path())
}

/// When the data's volume was formatted, since 1970: the birth time of its root directory, which no
/// deletion changes. The ID from `statfs` would not do, because on XFS it is the device's number.
fn volume_created(data_dir: &Path, record: &Path) -> Option<Duration> {
    let mounts = Process::myself().ok()?.mountinfo().ok()?;
    let root = volume_root(&mounts.0, &data_dir.join("member"), &resolved(record))?;
    let created = root.metadata().ok()?.created().ok()?;
    created.duration_since(UNIX_EPOCH).ok()
}

impl Mounted {
    fn of(data_dir: &Path, record: &Path) -> Option<Self> {
        let (member_dir, record) = (data_dir.join("member"), resolved(record));
        // This triggers an automount.
        let _ = member_dir.try_exists();
        let mounts = Process::myself().ok()?.mountinfo().ok()?;
        Self::among(&mounts.0, &member_dir, &record)
    }

    fn among(mounts: &[MountInfo], path: &Path, record: &Path) -> Option<Self> {
        let mount = mount_of(mounts, path)?;
        let below = path.strip_prefix(&mount.mount_point).ok()?;
        Some(Self {
            path_in_file_system: Path::new(&mount.root).iter().chain(below).collect(),
            shares_file_system_with_record: mount.majmin == mount_of(mounts, record)?.majmin,
        })
    }
}

impl Place {
    fn of(config: &Config, record: &Path) -> Self {
        let data_dir = resolved(&config.member.data_dir);
        Self {
            mounted: Mounted::of(&data_dir, record),
            volume_created: volume_created(&data_dir, record),
            dedicated_wal_dir: config.member.dedicated_wal_dir.as_deref().map(resolved),
            data_dir,
        }
    }

    /// Whether its path still leads to the same file system.
    fn is_visible(&self, record: &Path) -> bool {
        let both = self
            .mounted
            .clone()
            .zip(Mounted::of(&self.data_dir, record));
        both.is_none_or(|(then, now)| then == now)
    }

    /// Whether its volume has been formatted again, or replaced by another.
    fn is_on_new_volume(&self, record: &Path) -> bool {
        let now = volume_created(&self.data_dir, record);
        let both = self.volume_created.zip(now);
        both.is_some_and(|(then, now)| then != now)
    }

    fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    fn wal_dir(&self) -> PathBuf {
        let dedicated = self.dedicated_wal_dir.clone();
        dedicated.unwrap_or_else(|| self.member_dir().join("wal"))
    }

    fn has_database(&self) -> bool {
        let member_dir = self.member_dir();
        let paths = [
            store::locate(&RealDisk, &member_dir),
            store::database_path(&member_dir),
        ];
        paths.iter().any(|it| !matches!(it.try_exists(), Ok(false)))
    }

    fn may_have_keys(&self) -> bool {
        may_have_keys(&self.wal_dir())
    }

    fn read(&self, config: &Config) -> Result<Option<(Owner, StoredMember)>, BoxError> {
        let (member_dir, wal_dir) = (self.member_dir(), self.wal_dir());
        let Some(stored) = summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max())?
        else {
            return Ok(None);
        };
        let metadata = wal::metadata(&RealDisk, &wal_dir)?;
        let owner = Owner::new(metadata.cluster_id, metadata.node_id, metadata.restore_id);
        Ok(Some((owner, stored)))
    }
}

fn machine_id() -> String {
    let id = std::fs::read_to_string(host_root().join("etc/machine-id"));
    id.unwrap_or_default().trim().to_owned()
}

impl DataRecord {
    fn load(path: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = etcd_base::disk::read_file(&RealDisk, path)? else {
            return Ok(None);
        };
        let record: Self = serde_json::from_slice(&bytes)?;
        Ok(Some(record).filter(|it| it.machine_id == machine_id()))
    }

    fn save(&self, path: &Path) -> Result<(), BoxError> {
        let access = FileAccess::of(parent_of(path))?.with_mode(0o644);
        files::write(path, serde_json::to_string_pretty(self)? + "\n", access)?;
        Ok(())
    }

    /// Whether the member may serve `own` in place of the recorded data, which has reached `index`.
    fn is_succeeded_by(&self, own: &Place, index: u64, config: &Config) -> bool {
        match own.read(config) {
            // It gets the keys from its cluster, or fails.
            Ok(None) => {
                config.cluster.join_existing && Expected::of(config).may_name_others()
                    || matches!(
                        RepairRequest::load(&RealDisk, &own.member_dir()),
                        Ok(Some(
                            RepairRequest::Manual { replace: true } | RepairRequest::Replacement(_)
                        ))
                    )
            }
            Ok(Some((owner, stored))) => {
                let (last_index, last_term) = stored.last_entry;
                // The entries of a restore have the first term.
                let is_restored = last_term <= 1
                    || owner.restore_id.is_some() && owner.restore_id != self.owner.restore_id;
                own.may_have_keys() && (is_restored || owner == self.owner && last_index >= index)
            }
            // The start reports or repairs that.
            Err(_) => true,
        }
    }
}

/// The error of a member whose unit has served keys that are elsewhere now.
pub(crate) fn refusal(config: &Config) -> Option<Refusal> {
    let settings = &config.settings;
    let path = settings.data_record()?;
    let own = Place::of(config, path);
    let has_own_keys = || own.has_database() && own.may_have_keys();
    let error = |text: String, fix: Fix| {
        let purpose = if has_own_keys() {
            "to serve the data that is there"
        } else {
            "to start empty on purpose"
        };
        let remark = format!("{purpose}, stop etcd and delete {}", path.display());
        Diagnostic::critical(Code::DataElsewhere, text).with_fix(fix.remarking(remark))
    };
    let record = match DataRecord::load(path) {
        Ok(record) => record?,
        Err(_) if has_own_keys() => return None,
        Err(reason) => {
            let text = format!("cannot read where this unit has its keys: {reason}");
            let fix = "check that the data directory is the right one, and is mounted";
            return Some(Refusal::transient(error(text, fix.into())));
        }
    };
    let old = &record.place;
    let old_dir = old.data_dir.display();
    if !old.is_visible(path) {
        let text = format!(
            "this unit has served keys from {old_dir}, which is on another file system now"
        );
        let fix = "mount their disk there, or unmount what hides them";
        // A restart succeeds once the disk is mounted.
        return (record.has_keys && !record.is_succeeded_by(&own, record.index, config))
            .then(|| Refusal::transient(error(text, fix.into())));
    }
    if record.has_keys
        && old.is_on_new_volume(path)
        && !own.has_database()
        && !record.is_succeeded_by(&own, record.index, config)
    {
        let text = format!(
            "this unit has served keys from {old_dir}, whose volume has been formatted or replaced"
        );
        let fix = "mount the old volume there, restore a backup, or replace this member if others have the keys";
        return Some(Refusal::transient(error(text, fix.into())));
    }
    // The first member of a grown cluster lists only itself, so it has nobody to ask. A member of
    // `etcd cluster` has such settings only while `init` founds a cluster.
    if record.has_keys
        && record.has_peers
        && !config.cluster.join_existing
        && !config.is_enrolled()
        && !Expected::of(config).may_name_others()
        && !old.has_database()
        && !own.has_database()
        && !record.is_succeeded_by(&own, record.index, config)
    {
        let text = format!(
            "this unit has served keys from {old_dir} together with other members, but has no data now, and would start a second cluster"
        );
        let fix = "put the data back, or list all members in the initial cluster and run etcd cluster repair --replace";
        return Some(Refusal::lasting(error(text, fix.into())));
    }
    if resolved(&old.data_dir) == own.data_dir || !old.has_database() || !old.may_have_keys() {
        return None;
    }
    // The record is behind while the member runs, and after a crash.
    let stored = old.read(config).ok().flatten();
    let index = match &stored {
        Some((owner, stored)) if *owner == record.owner => stored.last_entry.0,
        _ => record.index,
    };
    if record.is_succeeded_by(&own, index, config) {
        return None;
    }
    let text = format!(
        "this unit has served keys from {old_dir}, but its data directory is now {}, which {}",
        own.data_dir.display(),
        if has_own_keys() {
            "has other or older data"
        } else {
            "has none"
        }
    );
    let mut fix = settings.assign("data-dir", &old.data_dir.to_string_lossy());
    if old.dedicated_wal_dir != own.dedicated_wal_dir {
        fix = fix.then(settings.assign("wal-dir", &old.wal_dir().to_string_lossy()));
    }
    let expected = Expected::of(config);
    let alone = stored.and_then(|(_, it)| expected.alone_by_mistake(it.member_id, &it.membership));
    if alone.is_some() {
        fix = fix
            .remarking("with that data it stays a cluster of its own, and joins no other member");
    }
    // A restart could find a copy that is still incomplete.
    let problem = error(text, fix).about(settings.subject(&["data-dir"]));
    Some(Refusal::lasting(problem))
}

/// Keeps the record of a running member.
#[derive(Clone)]
pub(crate) struct Recorder {
    node: NodeHandle,
    /// The file and what it says of the data, unless the member has no record.
    target: Option<Arc<Mutex<(PathBuf, Place)>>>,
}

impl Recorder {
    /// Replaces a record of other data, before clients can write to this.
    pub(crate) async fn start(config: &Config, node: NodeHandle) -> Self {
        let path = config.settings.data_record();
        let target = path.map(|path| (path.to_owned(), Place::of(config, path)));
        let recorder = Self { node, target: None };
        let Some((path, place)) = target else {
            return recorder;
        };
        // Until the member has replayed its WAL, the record knows more than it does.
        let is_current = matches!(DataRecord::load(&path), Ok(Some(it)) if it.place == place && it.owner == recorder.owner());
        let recorder = Self {
            target: Some(Arc::new(Mutex::new((path, place)))),
            ..recorder
        };
        if !is_current {
            recorder.save().await;
        }
        recorder
    }

    /// Updates the record when the member is ready, and when its keys or peers begin or end.
    pub(crate) async fn run(self, ready: CancellationToken) {
        ready.cancelled().await;
        let mut saved = None;
        while self.target.is_some() {
            let state = Some((self.has_keys(), self.has_peers()));
            if state != saved {
                self.save().await;
                saved = state;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn save(&self) {
        let Some(target) = self.target.clone() else {
            return;
        };
        let (owner, has_keys, has_peers) = (self.owner(), self.has_keys(), self.has_peers());
        let index = self.node.status().applied_index;
        let write = tokio::task::spawn_blocking(move || {
            let target = target.lock();
            let (path, place) = &*target;
            let record = DataRecord {
                machine_id: machine_id(),
                place: place.clone(),
                owner,
                index,
                has_keys,
                has_peers,
            };
            if let Err(error) = record.save(path) {
                tracing::warn!(%error, "failed to record the data directory; a start in another one may serve no keys");
            }
        });
        // It only fails while the runtime stops.
        let _ = write.await;
    }

    fn owner(&self) -> Owner {
        let identity = self.node.identity();
        Owner::new(identity.cluster_id, identity.member_id, identity.restore_id)
    }

    fn has_keys(&self) -> bool {
        self.node.view().mvcc.revision() > 1
    }

    /// A member that has been removed has none.
    fn has_peers(&self) -> bool {
        let membership = self.node.view().membership.clone();
        let own = membership.member(self.node.identity().member_id);
        own.is_some() && membership.members().count() > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each mount is a device, the directory of it that is mounted, and the mount point.
    fn mounted(mounts: &[&str]) -> Mounted {
        let lines = ["8:1 / /"].iter().chain(mounts);
        let parse = |it| MountInfo::from_line(&format!("1 1 {it} rw - ext4 none rw")).unwrap();
        let [data, record] = ["/var/lib/etcd/member", "/var/lib/etcd-units/etcd"].map(Path::new);
        Mounted::among(&Vec::from_iter(lines.map(parse)), data, record).unwrap()
    }

    #[test]
    fn a_missing_mount_is_noticed_but_a_sandbox_or_a_renumbered_disk_is_not() {
        let sandbox = "8:1 /var/lib/etcd /var/lib/etcd";
        assert_eq!(mounted(&[sandbox]), mounted(&[]));
        let disk = mounted(&["8:16 / /var/lib/etcd"]);
        assert_eq!(disk, mounted(&[sandbox, "8:32 / /var/lib/etcd"]));
        for mount in [
            "8:16 / /var/lib/etcd",
            "8:16 / /var/lib/etcd/member",
            "8:1 /srv/etcd /var/lib/etcd",
            "8:16 /var/lib/etcd /var/lib/etcd",
        ] {
            assert_ne!(mounted(&[mount]), mounted(&[]), "{mount}");
        }
    }

    #[test]
    fn only_a_disk_other_than_the_records_is_a_volume() {
        let root = |lines: &[&str]| {
            let lines = ["8:1 / / rw - ext4"].iter().chain(lines);
            let parse = |it| MountInfo::from_line(&format!("1 1 {it} none rw")).unwrap();
            let mounts = Vec::from_iter(lines.map(parse));
            let [data, record] = ["/srv/etcd/member", "/var/lib/etcd-units"].map(Path::new);
            volume_root(&mounts, data, record).map(Path::to_path_buf)
        };
        let (disk, sandbox) = ("8:16 / /srv rw - xfs", "8:16 /etcd /srv/etcd rw - xfs");
        assert_eq!(root(&[disk]), Some(PathBuf::from("/srv")));
        assert_eq!(root(&[disk, sandbox]), root(&[disk]));
        assert_eq!(root(&[disk, "0:9 / /srv rw - tmpfs", sandbox]), None);
        assert_eq!(root(&["0:9 / /srv rw - tmpfs"]), None);
        assert_eq!(root(&[]), None);
    }
}
