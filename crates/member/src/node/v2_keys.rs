//! The keys of the v2 API that a new member has received from upstream etcd, and cannot keep.
//!
//! Only the log and the leader's snapshot show them all: the v2 API may be switched off, or need a
//! password. A file has their names, because a restart does not apply every entry again.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::settings::Settings;
use etcd_base::disk::{Disk, read_file, replace_file};
use etcd_base::pb::raftpb::{Entry, Snapshot};
use etcd_core::machine::V2Change;
use etcd_datadir::migration::{Rejection, V2Keys, received_v2_keys};

/// The file's name in the member's directory.
const FILE: &str = "v2-keys";

pub(crate) struct ReceivedV2Keys {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `None`: they no longer matter.
    keys: Mutex<Option<V2Keys>>,
}

impl ReceivedV2Keys {
    pub(crate) fn open(disk: Arc<dyn Disk>, settings: &Settings) -> io::Result<Self> {
        let path = settings.member_dir.join(FILE);
        let bootstrap = settings.bootstrap.as_ref();
        let is_founder = bootstrap.is_some_and(|it| it.is_new_cluster);
        // A read replica replaces no member.
        let keys = if settings.drops_v2_keys || settings.is_read_replica || is_founder {
            None
        } else {
            let stored = read_file(&*disk, &path)?.map(|it| serde_json::from_slice(&it));
            let damaged = |error| io::Error::other(format!("{}: {error}", path.display()));
            Some(stored.transpose().map_err(damaged)?.unwrap_or_default())
        };
        Ok(Self {
            disk,
            path,
            keys: Mutex::new(keys),
        })
    }

    pub(crate) fn are_followed(&self) -> bool {
        self.keys.lock().is_some()
    }

    pub(crate) fn follow_entry(&self, entry: &Entry) {
        if let Some(change) = V2Change::of_entry(entry) {
            self.update(|keys| keys.apply(change));
        }
    }

    pub(crate) fn follow_snapshot(&self, snapshot: &Snapshot) {
        self.update(|keys| *keys = received_v2_keys(snapshot));
    }

    fn update(&self, change: impl FnOnce(&mut V2Keys)) {
        let mut keys = self.keys.lock();
        let Some(keys) = keys.as_mut() else { return };
        let before = keys.clone();
        change(keys);
        let save = || replace_file(&*self.disk, &self.path, &serde_json::to_vec(&*keys)?);
        if *keys != before
            && let Err(error) = save()
        {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot record the names of the v2 keys");
        }
    }

    pub(crate) fn check(&self) -> Result<(), Rejection> {
        let keys = self.keys.lock();
        keys.as_ref().map_or(Ok(()), |keys| keys.check(false))
    }

    /// Stops following them.
    pub(crate) fn forget(&self) {
        *self.keys.lock() = None;
        // Usually there is none.
        if matches!(read_file(&*self.disk, &self.path), Ok(Some(_))) {
            let _ = self.disk.remove_file(&self.path);
        }
    }
}
