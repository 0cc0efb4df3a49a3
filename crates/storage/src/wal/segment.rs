//! Segment files: their names, which of them are needed, and how they are opened.

use std::io;
use std::path::{Path, PathBuf};

use super::error::{WalError, io_error};
use etcd_base::disk::{Access, Disk, DiskFile, with_suffix};

/// The name of a segment: its sequence number, and the lowest index that its entries may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) sequence: u64,
    pub(super) first_index: u64,
}

impl Name {
    /// Parses a file name; `None` if it is not a segment.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (sequence, first_index) = name.strip_suffix(".wal")?.split_once('-')?;
        let number = |digits: &str| {
            let hexadecimal = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
            hexadecimal
                .then(|| u64::from_str_radix(digits, 16).ok())
                .flatten()
        };
        Some(Self {
            sequence: number(sequence)?,
            first_index: number(first_index)?,
        })
    }

    pub(super) fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.to_string())
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.sequence, self.first_index)
    }
}

/// The segments in a directory, in sequence. Other files are ignored.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<Name>, WalError> {
    let names = match disk.names(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(io_error("list", dir))?,
    };
    let mut segments = names
        .iter()
        .filter_map(|name| Name::parse(name))
        .collect::<Vec<_>>();
    segments.sort_unstable();
    Ok(segments)
}

/// Whether a running member has the log open. It locks the segments that it needs, but upstream
/// etcd briefly unlocks a new one.
pub fn is_in_use(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    for name in list(disk, dir)?.iter().rev().take(2) {
        let path = name.path(dir);
        let file = disk.open(&path, Access::Read);
        let is_locked = file.and_then(|file| file.is_locked());
        if is_locked.map_err(io_error("test the lock of", &path))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Durably adds a suffix to the names of all segments, oldest first, so that what remains is never
/// a complete log.
pub fn set_aside(disk: &dyn Disk, dir: &Path, suffix: &str) -> Result<(), WalError> {
    for name in list(disk, dir)? {
        let path = name.path(dir);
        let renamed = disk.rename(&path, &with_suffix(&path, suffix));
        renamed.map_err(io_error("rename", &path))?;
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
    }
    Ok(())
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) name: Name,
    pub(super) file: Box<dyn DiskFile>,
}

/// Opens segments in the given order.
pub(super) fn open_all(
    disk: &dyn Disk,
    dir: &Path,
    names: &[Name],
    access: Access,
) -> Result<Vec<Segment>, WalError> {
    let open = |name: &Name| {
        let path = name.path(dir);
        let file = disk.open(&path, access).map_err(io_error("open", &path))?;
        Ok(Segment { name: *name, file })
    };
    names.iter().map(open).collect()
}

/// The segments needed to continue from the snapshot at `index`: from the latest one that may
/// contain the next entry up to the last, without gaps.
pub(super) fn needed(dir: &Path, segments: &[Name], index: u64) -> Result<Vec<Name>, WalError> {
    let missing = |missing| WalError::MissingSegment {
        dir: dir.to_owned(),
        missing,
    };
    let Some(first) = segments.first() else {
        return Err(WalError::NotFound {
            dir: dir.to_owned(),
        });
    };
    let Some(start) = segments.iter().rposition(|name| name.first_index <= index) else {
        return Err(missing(format!(
            "that holds entry {index}, before {first},"
        )));
    };
    let needed = segments.get(start..).unwrap_or_default();
    match gap(needed) {
        None => Ok(needed.to_vec()),
        Some(after) => Err(missing(format!(
            "{:016x}-*.wal",
            after.sequence.wrapping_add(1)
        ))),
    }
}

/// The segments after the last gap. Earlier ones were being deleted when the process ended.
pub(super) fn contiguous(segments: &[Name]) -> &[Name] {
    let mut contiguous = segments;
    while let Some(after) = gap(contiguous) {
        let start = contiguous
            .iter()
            .position(|name| *name == after)
            .map_or(1, |at| at + 1);
        contiguous = contiguous.get(start..).unwrap_or_default();
    }
    contiguous
}

/// The last segment before the first gap.
fn gap(segments: &[Name]) -> Option<Name> {
    let neighbours = segments.iter().zip(segments.iter().skip(1));
    let mut gaps = neighbours.filter(|(a, b)| a.sequence.checked_add(1) != Some(b.sequence));
    gaps.next().map(|(before, _)| *before)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[(u64, u64)]) -> Vec<Name> {
        names
            .iter()
            .map(|&(sequence, first_index)| Name {
                sequence,
                first_index,
            })
            .collect()
    }

    #[test]
    fn segment_names_round_trip() {
        let name = Name {
            sequence: 0x1f,
            first_index: 1 << 60,
        };
        assert_eq!(name.to_string(), "000000000000001f-1000000000000000.wal");
        assert_eq!(Name::parse(&name.to_string()), Some(name));
        for other in [
            "0.tmp",
            "1-2.wal",
            "000000000000001f-1000000000000000.wal.broken",
            ".wal",
        ] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
        assert_eq!(Name::parse("+00000000000001f-1000000000000000.wal"), None);
    }

    #[test]
    fn needed_segments_are_selected_or_reported_missing() {
        let dir = Path::new("/w");
        let all = names(&[(3, 10), (4, 20), (5, 30), (7, 40)]);
        let needs = |index| needed(dir, &all[..3], index).map_err(|error| error.to_string());
        assert_eq!(needs(19), Ok(names(&[(3, 10), (4, 20), (5, 30)])));
        assert_eq!(needs(20), Ok(names(&[(4, 20), (5, 30)])));
        assert_eq!(needs(99), Ok(names(&[(5, 30)])));
        assert!(
            needs(9)
                .unwrap_err()
                .contains("holds entry 9, before 0000000000000003-")
        );
        let gap = needed(dir, &all, 35).unwrap_err().to_string();
        assert!(
            gap.contains("segment 0000000000000006-*.wal is missing"),
            "{gap}"
        );
        assert_eq!(needed(dir, &all, 40).unwrap(), names(&[(7, 40)]));
        assert_eq!(contiguous(&all), names(&[(7, 40)]));
        assert_eq!(contiguous(&all[..3]), &all[..3]);
        assert!(contiguous(&[]).is_empty());
    }
}
