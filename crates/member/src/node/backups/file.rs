//! The file that persists backup status across restarts: a CRC-32C of the rest, the wall-clock time
//! to which the ages refer, and a `BackupsResponse`.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use prost::Message;

use etcd_base::disk::{Access, Disk, replace_file};
use etcd_base::pb::inspectpb::BackupsResponse;
use etcd_core::backups::BackupTable;
pub(super) use etcd_core::backups::FILE_NAME as NAME;

/// More than the size of a full table.
const BYTES_MAX: usize = 128 << 10;

/// The table as of `now`; empty if there is no file.
pub(super) fn load(disk: &dyn Disk, dir: &Path, now: Timestamp) -> io::Result<BackupTable> {
    let file = match disk.open(&dir.join(NAME), Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BackupTable::default()),
        opened => opened?,
    };
    let mut bytes = vec![0; file.size()?.min(BYTES_MAX as u64) as usize];
    let length = file.read_at(&mut bytes, 0)?;
    bytes.truncate(length);
    let (time, mut table) =
        decode(&bytes).ok_or_else(|| io::Error::other("the file is damaged"))?;
    // If the clock has gone back, the other members correct the ages.
    table.age(u64::try_from(now.as_millisecond().saturating_sub(time)).unwrap_or(0));
    Ok(table)
}

fn decode(bytes: &[u8]) -> Option<(i64, BackupTable)> {
    let (checksum, content) = bytes.split_first_chunk()?;
    if u32::from_le_bytes(*checksum) != crc32c::crc32c(content) {
        return None;
    }
    let (time, message) = content.split_first_chunk()?;
    let mut table = BackupTable::default();
    table.merge(BackupsResponse::decode(message).ok()?.backups);
    Some((i64::from_le_bytes(*time), table))
}

/// Replaces the file atomically.
pub(super) fn save(
    disk: &dyn Disk,
    dir: &Path,
    table: &BackupTable,
    now: Timestamp,
) -> io::Result<()> {
    let backups = table.all().to_vec();
    let mut content = now.as_millisecond().to_le_bytes().to_vec();
    content.extend(BackupsResponse { backups }.encode_to_vec());
    let bytes = [&crc32c::crc32c(&content).to_le_bytes()[..], &content].concat();
    replace_file(disk, &dir.join(NAME), &bytes)
}
