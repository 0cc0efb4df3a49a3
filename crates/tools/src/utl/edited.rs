//! A bbolt file with modified rows, as the source of a new file.
//!
//! bbolt files are not modified in place: changing a single row rewrites the file, which also
//! compacts it.

use std::collections::BTreeMap;
use std::io;

use super::member::compacted_until;
use etcd_base::types::Revision;
use etcd_storage::bbolt::{self, BboltError, File, RowSource, RowVisitor, SizeVisitor};
use etcd_storage::store::{Bucket, BucketWrite};

/// Name of the bucket of revisions.
pub(super) const KEY_BUCKET: &str = "key";

type Writes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A file with modifications.
pub(super) struct Edited<'a> {
    file: &'a File,
    buckets: BTreeMap<String, Option<bbolt::Bucket>>,
    emptied: Vec<&'static str>,
    writes: BTreeMap<&'static str, Writes>,
}

impl<'a> Edited<'a> {
    /// Starts without modifications.
    pub(super) fn new(file: &'a File) -> Result<Self, BboltError> {
        let named = |(name, bucket): (bytes::Bytes, _)| {
            // All of etcd's bucket names are valid text.
            (String::from_utf8_lossy(&name).into_owned(), Some(bucket))
        };
        Ok(Self {
            file,
            buckets: file.buckets()?.into_iter().map(named).collect(),
            emptied: Vec::new(),
            writes: BTreeMap::new(),
        })
    }

    /// Removes all rows of a bucket.
    pub(super) fn empty(&mut self, bucket: Bucket) {
        self.emptied.push(bucket.name());
        self.buckets.entry(bucket.name().to_owned()).or_default();
    }

    /// Writes or deletes a row.
    pub(super) fn write(&mut self, write: BucketWrite) {
        let value = write.value.map(|value| value.to_vec());
        self.put(write.bucket.name(), write.key.to_vec(), value);
    }

    /// Continues at this revision, with all earlier ones compacted.
    pub(super) fn raise_revision(&mut self, revision: Revision) {
        self.write_revision(&revision.to_key(), &[]);
        self.write(compacted_until(revision));
    }

    pub(super) fn write_revision(&mut self, key: &[u8], record: &[u8]) {
        self.put(KEY_BUCKET, key.to_vec(), Some(record.to_vec()));
    }

    fn put(&mut self, bucket: &'static str, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.buckets.entry(bucket.to_owned()).or_default();
        self.writes.entry(bucket).or_default().insert(key, value);
    }
}

impl RowSource for Edited<'_> {
    type Error = BboltError;

    fn buckets(&self) -> Vec<&str> {
        self.buckets.keys().map(String::as_str).collect()
    }

    fn sizes(&self, bucket: &str, row: &mut SizeVisitor<'_>) -> Result<(), BboltError> {
        let visited = self.rows(bucket, &mut |key, value| {
            row(key, value.len());
            Ok(())
        })?;
        debug_assert!(visited.is_ok());
        Ok(())
    }

    /// Merges the file's rows with the modified ones in key order.
    fn rows(&self, bucket: &str, row: &mut RowVisitor<'_>) -> Result<io::Result<()>, BboltError> {
        let nothing = Writes::new();
        let writes = self.writes.get(bucket).unwrap_or(&nothing);
        let mut writes = writes.iter().peekable();
        let found = self.buckets.get(bucket).and_then(Option::as_ref);
        let mut rows = found
            .filter(|_| !self.emptied.contains(&bucket))
            .map(|found| self.file.rows(found));
        let mut put = |key: &[u8], value: &Option<Vec<u8>>| match value {
            Some(value) => row(key, value),
            None => Ok(()),
        };
        while let Some((key, value)) = rows.as_mut().map_or(Ok(None), |rows| rows.next())? {
            let mut replaced = false;
            while let Some((other, written)) = writes.next_if(|(other, _)| other.as_slice() <= key)
            {
                replaced = other.as_slice() == key;
                if let Err(error) = put(other, written) {
                    return Ok(Err(error));
                }
            }
            if !replaced && let Err(error) = put(key, &Some(value.to_vec())) {
                return Ok(Err(error));
            }
        }
        Ok(writes.try_for_each(|(key, value)| put(key, value)))
    }
}

/// Writes a bbolt file.
#[cfg(test)]
pub(super) fn write_file<S: RowSource<Error: Send + Sync>>(
    source: &S,
    path: &std::path::Path,
) -> Result<(), etcd_base::types::BoxError> {
    Ok(bbolt::write_beside(source, path)?.install()?)
}
