//! Diagnoses a file that is not a valid snapshot, and suggests a fix.
//!
//! The problem usually surfaces during a restore, and most such files are recoverable: they are
//! compressed or only partly copied.

use std::path::{Path, PathBuf};

use etcd_archive::PathError;
use etcd_base::disk::{Access, Disk, RealDisk};
use etcd_storage::bbolt::{BboltError, File, has_sha256};

/// The magic numbers of other file formats, their names, and the command that unpacks them to
/// standard output.
const PACKED: [(&[u8], &str, &str); 5] = [
    (b"\x1f\x8b", "gzip", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (b"\xfd7zXZ\0", "xz", "xz -dc"),
    (b"BZh", "bzip2", "bzip2 -dc"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
];
/// The magic number of a zip archive. RKE's has the cluster's state beside the snapshot.
const ZIP: &[u8] = b"PK\x03\x04";
/// The magic number of this server's database.
const NATIVE: &[u8] = b"etcdst";
/// The magic number in the first page of a bbolt file.
const BBOLT: (usize, &[u8]) = (16, &[0xed, 0xda, 0x0c, 0xed]);
/// The magic number of a tar archive.
const TAR: (usize, &[u8]) = (257, b"ustar");
/// Number of leading bytes examined.
const HEAD_BYTES: usize = 4096;

/// Why a file cannot be used as a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSnapshot {
    #[error(transparent)]
    Unreadable(#[from] PathError),
    #[error(transparent)]
    Bbolt(BboltError),
    #[error("{} {content}", path.display())]
    Other { path: PathBuf, content: Content },
}

/// What a file is instead of a snapshot. The texts continue its name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Content {
    #[error("is a directory: specify the snapshot file in it")]
    Directory,
    #[error(
        "is not a regular file, and a snapshot must be read several times: save it to a file first"
    )]
    Stream,
    #[error("is empty, perhaps because a disk was full: use another snapshot")]
    Empty,
    #[error(
        "has no trailing checksum. If it is a copied database, --skip-hash-check accepts it; if it is a snapshot, it is \
         truncated: copy it again"
    )]
    NoChecksum,
    #[error("is compressed with {program}: unpack it first (`{unpack} FILE >snapshot.db`)")]
    Compressed {
        program: &'static str,
        unpack: &'static str,
    },
    #[error("is encrypted: decrypt it first (`age -d -i KEY FILE >snapshot.db`)")]
    Encrypted,
    #[error("is a tar archive: extract the snapshot first (`tar -xf FILE`)")]
    Tar,
    #[error("is a zip archive: extract the snapshot first (`unzip FILE`)")]
    Zip,
    #[error(
        "is the database of a member, not a snapshot. `etcdutl snapshot restore --skip-hash-check` accepts it; `etcdutl \
         snapshot save --data-dir` also includes the member's WAL"
    )]
    NativeDatabase,
    #[error("is truncated or damaged ({reason}): copy it again, or use another snapshot")]
    Damaged { reason: String },
    #[error("begins with zeros: its content was lost, as in a power failure. Use another snapshot")]
    Zeros,
    #[error("is text, perhaps an error message that was saved instead of a snapshot")]
    Text,
    #[error("is not an etcd snapshot")]
    Unknown,
}

/// Fails if the file cannot be used as a snapshot, or as a database, which need not end in a
/// checksum.
pub(super) fn check(path: &Path, needs_checksum: bool) -> Result<(), InvalidSnapshot> {
    let found = path.metadata();
    let found = found.map_err(|error| PathError::new("stat", path, error))?;
    let content = if found.is_dir() {
        Content::Directory
    } else if !found.is_file() {
        Content::Stream
    } else if found.len() == 0 {
        Content::Empty
    } else {
        match File::open(&RealDisk, path) {
            Ok(_) if needs_checksum && !has_sha256(found.len()) => Content::NoChecksum,
            Ok(_) => return Ok(()),
            Err(BboltError::NotADatabase { reason, .. }) => {
                let mut head = [0; HEAD_BYTES];
                let file = RealDisk.open(path, Access::Read);
                let read = file.and_then(|file| file.read_at(&mut head, 0));
                let read = read.map_err(|error| PathError::new("read", path, error))?;
                recognize(&head[..read], reason)
            }
            Err(other) => return Err(InvalidSnapshot::Bbolt(other)),
        }
    };
    Err(InvalidSnapshot::Other {
        path: path.to_owned(),
        content,
    })
}

/// What a file that begins like this is. `reason`: why it could not be opened as a bbolt file.
fn recognize(head: &[u8], reason: String) -> Content {
    let has =
        |(at, magic): (usize, &[u8])| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    match PACKED.iter().find(|(magic, ..)| head.starts_with(magic)) {
        Some((_, program, unpack)) => Content::Compressed { program, unpack },
        None if head.starts_with(b"age-encryption.org/") => Content::Encrypted,
        None if head.starts_with(ZIP) => Content::Zip,
        None if has(TAR) => Content::Tar,
        None if head.starts_with(NATIVE) => Content::NativeDatabase,
        None if has(BBOLT) => Content::Damaged { reason },
        None if head.iter().all(|byte| *byte == 0) => Content::Zeros,
        None if head.iter().all(is_text) => Content::Text,
        None => Content::Unknown,
    }
}
