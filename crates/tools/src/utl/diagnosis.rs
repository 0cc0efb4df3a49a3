//! Diagnoses a file that is not a valid snapshot, and suggests a fix.
//!
//! The problem usually surfaces during a restore, and most such files are recoverable: they are
//! compressed or only partly copied.

use std::path::Path;

use etcd_base::disk::{Access, Disk, RealDisk};
use etcd_base::go::path_error;
use etcd_storage::bbolt::{BboltError, File, has_sha256};

/// The magic numbers of other file formats, their names, and the command that unpacks them to
/// standard output.
const PACKED: [(&[u8], &str, &str); 6] = [
    (b"\x1f\x8b", "gzip", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (b"\xfd7zXZ\0", "xz", "xz -dc"),
    (b"BZh", "bzip2", "bzip2 -dc"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
    (b"PK\x03\x04", "zip", "unzip -p"),
];
/// The magic number of this server's database.
const NATIVE: &[u8] = b"etcdst";
/// The magic number in the first page of a bbolt file.
const BBOLT: (usize, &[u8]) = (16, &[0xed, 0xda, 0x0c, 0xed]);
/// The magic number of a tar archive.
const TAR: (usize, &[u8]) = (257, b"ustar");
/// Number of leading bytes examined.
const HEAD_BYTES: usize = 4096;

/// Fails if the file cannot be used as a snapshot, or as a database, which need not end in a
/// checksum.
pub(super) fn check(path: &Path, needs_checksum: bool) -> Result<(), String> {
    let found = path.metadata();
    let found = found.map_err(|error| path_error("stat", path, &error))?;
    let wrong = |what: &str| Err(format!("{} {what}", path.display()));
    if found.is_dir() {
        return wrong("is a directory: specify the snapshot file in it");
    }
    if !found.is_file() {
        return wrong(
            "is not a regular file, and a snapshot must be read several times: save it to a file first",
        );
    }
    if found.len() == 0 {
        return wrong("is empty, perhaps because a disk was full: use another snapshot");
    }
    match File::open(&RealDisk, path) {
        Ok(_) if needs_checksum && !has_sha256(found.len()) => wrong(
            "has no trailing checksum. If it is a copied database, --skip-hash-check accepts it; if it is a snapshot, \
             it is truncated: copy it again",
        ),
        Ok(_) => Ok(()),
        Err(BboltError::NotADatabase { reason, .. }) => {
            let mut head = [0; HEAD_BYTES];
            let file = RealDisk.open(path, Access::Read);
            let read = file.and_then(|file| file.read_at(&mut head, 0));
            let read = read.map_err(|error| path_error("read", path, &error))?;
            wrong(&cause(&head[..read], &reason))
        }
        Err(other) => Err(other.to_string()),
    }
}

/// Why a file that begins like this is not a bbolt file; `reason`: what was noticed first.
fn cause(head: &[u8], reason: &str) -> String {
    let has =
        |(at, magic): (usize, &[u8])| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    if let Some((_, program, unpack)) = PACKED.iter().find(|(magic, ..)| head.starts_with(magic)) {
        return format!(
            "is compressed with {program}: unpack it first (`{unpack} FILE >snapshot.db`)"
        );
    }
    if head.starts_with(b"age-encryption.org/") {
        return "is encrypted: decrypt it first (`age -d -i KEY FILE >snapshot.db`)".to_owned();
    }
    if has(TAR) {
        return "is a tar archive: extract the snapshot first (`tar -xf FILE`)".to_owned();
    }
    if head.starts_with(NATIVE) {
        return "is the database of a member, not a snapshot. `etcdutl snapshot restore --skip-hash-check` accepts it; \
                `etcdutl snapshot save --data-dir` also includes the member's WAL"
            .to_owned();
    }
    if has(BBOLT) {
        return format!(
            "is truncated or damaged ({reason}): copy it again, or use another snapshot"
        );
    }
    if head.iter().all(|byte| *byte == 0) {
        return "begins with zeros: its content was lost, as in a power failure. Use another snapshot"
            .to_owned();
    }
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    if head.iter().all(is_text) {
        "is text, perhaps an error message that was saved instead of a snapshot".to_owned()
    } else {
        "is not an etcd snapshot".to_owned()
    }
}
