//! The file with the directory IDs that a member knows. The rules are in
//! `etcd_core::reaction::directory_ids`.
//!
//! A member without this file can start: it names no random ID, and so contradicts nobody.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::node::settings::{Identity, Settings};
use etcd_base::disk::{Disk, read_file, replace_file};
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::reaction::directory_ids::{Acquaintances, DirectoryIds, UNNAMED};

const NAME: &str = "directory-ids";

/// How far a member's log has come.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum LogAge {
    Empty,
    /// It has only the entries of a bootstrap or a restore.
    Founded,
    Led,
}

/// The default, which the simulation uses, has no ID and no file.
#[derive(Default)]
pub(crate) struct KnownDirectories {
    known: Mutex<Acquaintances>,
    /// Locked during a write.
    file: Mutex<Option<IdFile>>,
}

struct IdFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    owner: (ClusterId, MemberId),
    content: Option<DirectoryIds>,
}

/// The checksum covers the owner, so that the file of a replaced member is not its successor's.
fn encode((cluster, member): (ClusterId, MemberId), ids: &DirectoryIds) -> String {
    let checksum = crc32c::crc32c(format!("{cluster} {member} {ids}").as_bytes());
    format!("{checksum:08x} {ids}\n")
}

/// `None`: the file is missing, corrupt, or another member's.
pub(crate) fn load(
    disk: &dyn Disk,
    member_dir: &Path,
    owner: (ClusterId, MemberId),
) -> Option<DirectoryIds> {
    let text = String::from_utf8(read_file(disk, &member_dir.join(NAME)).ok()??).ok()?;
    let ids = DirectoryIds::parse(text.trim_end_matches('\n').split_once(' ')?.1);
    (encode(owner, &ids) == text).then_some(ids)
}

impl IdFile {
    fn write(&mut self, ids: DirectoryIds) -> io::Result<()> {
        if self.content.as_ref() == Some(&ids) {
            return Ok(());
        }
        let text = encode(self.owner, &ids);
        // After a failure too, or each message would try again.
        self.content = Some(ids);
        let written = replace_file(&*self.disk, &self.path, text.as_bytes());
        written.inspect_err(|error| {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                fix = "make room on the disk, and restart the member",
                "failed to save the directory IDs of the members"
            );
        })
    }
}

impl KnownDirectories {
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        settings: &Settings,
        identity: &Identity,
        age: LogAge,
    ) -> Self {
        let (member, owner) = (
            identity.member_id,
            (identity.cluster_id, identity.member_id),
        );
        let content = load(&**disk, &settings.member_dir, owner);
        // The file may have outlasted the log and the database.
        let stored = content.clone().filter(|_| settings.bootstrap.is_none());
        let own = match (&stored, age) {
            (Some(stored), _) => stored.of(member),
            (None, LogAge::Empty) => None,
            (None, LogAge::Founded) => Some(rand::random::<u64>().max(UNNAMED + 1)),
            (None, LogAge::Led) => Some(UNNAMED),
        };
        let is_drawn = stored.is_none() && age == LogAge::Founded;
        let settled = (age == LogAge::Led).then(|| stored.unwrap_or_default());
        let mut known = Acquaintances::new(member, own, settled);
        let mut file = IdFile {
            disk: disk.clone(),
            path: settings.member_dir.join(NAME),
            owner,
            content,
        };
        // A member must start on a full disk too, but not name an ID that it may forget.
        if file.write(known.to_store()).is_err() && is_drawn {
            known = Acquaintances::new(member, None, None);
        }
        Self {
            known: Mutex::new(known),
            file: Mutex::new(Some(file)),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Acquaintances> {
        self.known.lock()
    }

    /// Returns when the file has all that is known now.
    pub(crate) async fn save(self: &Arc<Self>) {
        let is_saved = self.file.try_lock().is_some_and(|file| {
            (file.as_ref()).is_none_or(|it| it.content == Some(self.lock().to_store()))
        });
        if is_saved {
            return;
        }
        let directories = self.clone();
        let _ = tokio::task::spawn_blocking(move || {
            let mut file = directories.file.lock();
            let ids = directories.lock().to_store();
            file.as_mut().map(|file| file.write(ids))
        })
        .await;
    }
}
