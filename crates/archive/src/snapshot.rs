//! Snapshot file metadata, read before the snapshot is used.

use etcd_base::disk::RealDisk;
use etcd_base::types::{BoxError, Revision};
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::{ForeignRevisions, applied_index};

/// The last entry whose effects a snapshot has, and its revision.
pub fn index_and_revision(path: &std::path::Path) -> Result<(u64, i64), BoxError> {
    let file = File::open(&RealDisk, path)?;
    let index = applied_index(&file)?;
    let last = last_revision(&file)?.unwrap_or(1);
    // The last change may have been a deletion that was compacted.
    let (scheduled, finished) = ForeignRevisions::new(file)?.compact_marks()?;
    let compacted = scheduled.max(finished).unwrap_or(1);
    Ok((index, last.max(compacted)))
}

/// The highest revision with a row. Reads a few pages, however large the file is.
pub fn last_revision(file: &File) -> Result<Option<i64>, BboltError> {
    let Some(keys) = file.find_bucket("key")? else {
        return Ok(None);
    };
    let (mut last, mut beyond) = (0, i64::MAX);
    while last + 1 < beyond {
        let middle = last + (beyond - last) / 2;
        let mut rows = file.rows_from(&keys, &Revision::new(middle, 0).to_key());
        match rows.next()?.and_then(|(key, _)| Revision::from_key(key)) {
            Some((revision, _)) => last = revision.main,
            None => beyond = middle,
        }
    }
    Ok((last > 0).then_some(last))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn index_and_revision_are_read_from_an_upstream_snapshot() {
        let packed: &[u8] = include_bytes!("../../storage/src/bbolt/testdata/snapshot.db.gz");
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(packed)
            .read_to_end(&mut content)
            .unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        let (index, revision) = index_and_revision(file.path()).unwrap();
        assert!(index > 90, "{index}");
        assert_eq!(revision, 98);
    }
}
