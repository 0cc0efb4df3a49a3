//! Decides which calls fail, and models what a failed sync loses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use libc::{EDQUOT, EIO, EMFILE, ENOSPC};

use crate::seccomp::{Call, Response};

const PAGE_BYTES: u64 = 4096;
/// Calls that change a file, whose failure must be reported.
const WRITES: &[&str] = &[
    "write",
    "writev",
    "pwrite",
    "pwritev",
    "copy_file_range",
    "fsync",
    "sync_file_range",
    "fallocate",
    "ftruncate",
    "mkdir",
    "link",
    "rename",
];

/// One kind of call on one file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Site {
    pub call: &'static str,
    pub file: String,
}

impl Site {
    pub(crate) fn errors(&self) -> &'static [i32] {
        match self.call {
            "open" => &[EIO, EMFILE],
            "create" => &[EIO, EMFILE, ENOSPC, EDQUOT],
            _ if self.is_write() => &[EIO, ENOSPC, EDQUOT],
            _ => &[EIO],
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        WRITES.contains(&self.call)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The call with this number at a site fails. If the fault persists, so do all later calls that
    /// can have this error.
    Error {
        site: Site,
        number: u64,
        errno: i32,
        persists: bool,
    },
    /// The host lacks what etcd does not need, so the operation must succeed.
    Unsupported(BTreeSet<&'static str>),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error {
                site,
                number,
                errno,
                persists,
            } => {
                let errno = nix::errno::Errno::from_raw(*errno);
                let mode = if *persists { "from" } else { "at" };
                write!(
                    f,
                    "{errno:?} {mode} {} {number} of {}",
                    site.call, site.file
                )
            }
            Self::Unsupported(features) => write!(f, "without {features:?}"),
        }
    }
}

/// The feature that a call needs, and its error on a host without it.
fn feature(call: &Call) -> Option<(&'static str, i32)> {
    let has_flag = |at: usize, flag: i32| call.arguments[at] as i32 & flag == flag;
    let is_read_only = || {
        call.descriptor_field("flags:", 8)
            .is_some_and(|it| it & 3 == 0)
    };
    Some(match call.name {
        "sync_file_range" | "copy_file_range" => (call.name, libc::ENOSYS),
        "fallocate" | "preadv2" | "link" | "symlink" => (call.name, libc::EOPNOTSUPP),
        "fcntl" => ("OFD locks", libc::EINVAL),
        "open" if has_flag(2, libc::O_DIRECT) => ("O_DIRECT", libc::EINVAL),
        "open" if has_flag(2, libc::O_TMPFILE) => ("O_TMPFILE", libc::EOPNOTSUPP),
        "rename" if call.number == libc::SYS_renameat2 && call.arguments[4] != 0 => {
            ("RENAME_NOREPLACE", libc::EINVAL)
        }
        // SMB.
        "rename" if is_open(call, call.destination.as_ref()?) => {
            ("renames over open files", libc::EACCES)
        }
        // NFS.
        "flock" if has_flag(1, libc::LOCK_EX) && call.path.is_file() && is_read_only() => {
            ("exclusive locks of read-only files", libc::EBADF)
        }
        _ => return None,
    })
}

fn is_open(call: &Call, path: &Path) -> bool {
    let descriptors = call.process.join("fd").read_dir().into_iter().flatten();
    let mut files = descriptors.flatten().flat_map(|it| it.path().read_link());
    files.any(|file| file == path)
}

/// What the disk has of the pages of a file that were written since its last sync.
struct Writeback {
    file: File,
    dirty: BTreeMap<u64, Vec<u8>>,
    /// Those of a failed sync. Linux marks them clean, so they stay lost unless they are written
    /// again.
    lost: BTreeMap<u64, Vec<u8>>,
}

#[derive(Default)]
pub(crate) struct Injector {
    root: PathBuf,
    fault: Option<Fault>,
    /// Calls count from the first one on a file whose name contains this; `None`: not yet.
    pub armed_by: Option<&'static str>,
    pub calls: BTreeMap<Site, u64>,
    pub features: BTreeSet<&'static str>,
    pub fired_at: Option<Instant>,
    /// The failed call was repeated before any other on its file, and succeeded.
    pub was_retried: bool,
    awaits_retry: bool,
    files: BTreeMap<u64, Writeback>,
}

impl Injector {
    pub(crate) fn new(root: &Path, fault: Option<Fault>) -> Self {
        Self {
            root: root.to_owned(),
            fault,
            ..Self::default()
        }
    }

    pub(crate) fn decide(&mut self, call: &Call) -> Response {
        let Some(site) = self.site(call) else {
            return Response::Run;
        };
        let errno = self.error(call, &site);
        let is_sync = ["fsync", "sync_file_range"].contains(&call.name);
        if matches!(self.fault, Some(Fault::Error { .. })) {
            match errno {
                _ if is_sync => self.sync(call, errno.is_some()),
                None => drop(self.write(call)),
                Some(_) => {}
            }
        }
        match errno {
            Some(errno) => Response::Fail(errno),
            None if is_sync => Response::Skip,
            None => Response::Run,
        }
    }

    /// Masks the parts of a name that differ between runs.
    fn site(&self, call: &Call) -> Option<Site> {
        let file = call.path.strip_prefix(&self.root).ok()?.to_str()?;
        if file.ends_with(" (deleted)") {
            return None;
        }
        let words = file.split_inclusive(|it: char| !it.is_ascii_alphanumeric());
        let words = words.map(
            |word| match word.trim_start_matches(char::is_alphanumeric) {
                end if word.contains(|it: char| it.is_numeric() || it.is_uppercase()) => {
                    format!("#{end}")
                }
                _ => word.to_owned(),
            },
        );
        let creates = call.name == "open" && call.arguments[2] as i32 & libc::O_CREAT != 0;
        Some(Site {
            call: if creates { "create" } else { call.name },
            file: words.collect(),
        })
    }

    fn error(&mut self, call: &Call, current: &Site) -> Option<i32> {
        if !current.file.contains(self.armed_by?) {
            return None;
        }
        self.armed_by = Some("");
        let count = self.calls.entry(current.clone()).or_default();
        *count += 1;
        let needed = feature(call);
        self.features.extend(needed.map(|it| it.0));
        let errno = match self.fault.as_ref()? {
            Fault::Unsupported(features) => needed.filter(|it| features.contains(it.0))?.1,
            Fault::Error {
                site,
                number,
                errno,
                ..
            } if (site, *number) == (current, *count) => {
                self.awaits_retry = true;
                *errno
            }
            Fault::Error {
                errno,
                persists: true,
                ..
            } => (self.fired_at.is_some() && current.errors().contains(errno)).then_some(*errno)?,
            Fault::Error { site, .. } => {
                if site.file == current.file && current.is_write() && self.awaits_retry {
                    // Repeating a sync recovers nothing.
                    self.was_retried = site == current && !current.call.contains("sync");
                    self.awaits_retry = false;
                }
                return None;
            }
        };
        self.fired_at.get_or_insert_with(Instant::now);
        Some(errno)
    }

    fn write(&mut self, call: &Call) -> Option<()> {
        let [_, address, count, offset, ..] = call.arguments;
        let vector_bytes = || {
            let vectors = call.memory(address, 16 * count as usize)?;
            let numbers = vectors
                .as_chunks()
                .0
                .iter()
                .map(|it| u64::from_ne_bytes(*it));
            Some(numbers.skip(1).step_by(2).sum())
        };
        let (offset, bytes) = match call.name {
            "pwrite" => (offset, count),
            "pwritev" => (offset, vector_bytes()?),
            "write" => (call.descriptor_field("pos:", 10)?, count),
            "writev" => (call.descriptor_field("pos:", 10)?, vector_bytes()?),
            "ftruncate" => (address, 0),
            _ => return None,
        };
        let file = File::options()
            .read(true)
            .write(true)
            .open(call.descriptor())
            .ok()?;
        let pages = self
            .files
            .entry(file.metadata().ok()?.ino())
            .or_insert(Writeback {
                file,
                dirty: BTreeMap::new(),
                lost: BTreeMap::new(),
            });
        if call.name == "ftruncate" {
            pages.dirty.split_off(&offset.div_ceil(PAGE_BYTES));
            pages.lost.split_off(&offset.div_ceil(PAGE_BYTES));
            return None;
        }
        for page in offset / PAGE_BYTES..(offset + bytes).div_ceil(PAGE_BYTES) {
            let stored = pages.lost.remove(&page).unwrap_or_else(|| {
                let mut stored = vec![0; PAGE_BYTES as usize];
                let _ = pages.file.read_at(&mut stored, page * PAGE_BYTES);
                stored
            });
            pages.dirty.entry(page).or_insert(stored);
        }
        Some(())
    }

    fn sync(&mut self, call: &Call, fails: bool) {
        let inode = call.descriptor().metadata().map(|it| it.ino());
        if let Some(pages) = inode.ok().and_then(|inode| self.files.get_mut(&inode)) {
            if fails {
                pages.lost.append(&mut pages.dirty);
            }
            pages.dirty.clear();
        }
    }

    /// Evicts the page cache, as a reboot does.
    pub(crate) fn reboot(&mut self) {
        for Writeback { file, lost, .. } in std::mem::take(&mut self.files).into_values() {
            let size = file.metadata().unwrap().len();
            for (page, stored) in lost {
                let bytes = size.saturating_sub(page * PAGE_BYTES).min(PAGE_BYTES);
                file.write_all_at(&stored[..bytes as usize], page * PAGE_BYTES)
                    .unwrap();
            }
        }
    }
}
