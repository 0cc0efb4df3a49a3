//! The buckets of a file, and their rows.

use bytes::Bytes;

use super::page::{BUCKET_BYTES, LeafElement, u64_at};
use super::rows::{Root, Walk};
use super::{BboltError, File, Rows};

/// A bucket in a [`File`].
#[derive(Clone, Debug)]
pub struct Bucket(pub(super) Root);

impl File {
    pub fn buckets(&self) -> Result<Vec<(Bytes, Bucket)>, BboltError> {
        let mut walk = Walk::new(self, Root::Page(self.meta.root));
        let mut buckets = Vec::new();
        while walk.advance()? {
            let element = walk.current()?;
            if !element.is_bucket {
                return Err(walk.corrupt("a row is outside any bucket"));
            }
            let name = Bytes::copy_from_slice(element.key);
            buckets.push((name, bucket_at(&walk, &element)?));
        }
        Ok(buckets)
    }

    /// Finds a bucket.
    pub fn find_bucket(&self, name: &str) -> Result<Option<Bucket>, BboltError> {
        let mut buckets = self.buckets()?.into_iter();
        Ok(buckets
            .find(|(known, _)| known == name)
            .map(|(_, bucket)| bucket))
    }

    /// The rows of a bucket in ascending key order.
    pub fn rows(&self, bucket: &Bucket) -> Rows<'_> {
        self.rows_from(bucket, &[])
    }

    /// The rows of a bucket from the first key >= `from`.
    pub fn rows_from(&self, bucket: &Bucket, from: &[u8]) -> Rows<'_> {
        Rows::new(self, bucket.0.clone(), from)
    }

    /// Reads every tree and returns the number of pages in use, including the two meta pages.
    pub fn pages_in_use(&self) -> Result<u64, BboltError> {
        let mut walk = Walk::new(self, Root::Page(self.meta.root));
        let mut pages = 2;
        while walk.advance()? {}
        pages += walk.pages;
        for (_, bucket) in self.buckets()? {
            let mut walk = Walk::new(self, bucket.0);
            while walk.advance()? {}
            pages += walk.pages;
        }
        Ok(pages)
    }

    /// Whether a bucket has a branch page with one child, as in files of earlier releases. All rows
    /// can be read, but bbolt panics when it deletes below that page.
    pub fn has_single_child_branch(&self) -> Result<bool, BboltError> {
        for (_, bucket) in self.buckets()? {
            let mut walk = Walk::new(self, bucket.0);
            while walk.advance()? {}
            if walk.saw_single_child {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn bucket_at(walk: &Walk<'_>, entry: &LeafElement<'_>) -> Result<Bucket, BboltError> {
    let root = u64_at(entry.value, 0);
    let root = root.filter(|_| entry.value.len() >= BUCKET_BYTES);
    Ok(Bucket(match root {
        None => return Err(walk.corrupt("a bucket is truncated")),
        Some(0) => Root::Inline {
            inside: walk.page(),
            page: Bytes::copy_from_slice(&entry.value[BUCKET_BYTES..]),
        },
        Some(root) => Root::Page(root),
    }))
}
