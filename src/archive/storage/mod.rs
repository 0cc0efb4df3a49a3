//! Where an archive is: in a directory or an object store.

mod bucket;
mod directory;
mod http;

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use self::bucket::CloudBucket;
use self::directory::Directory;
pub use self::directory::scratch_in;
use super::catalog::Catalog;
use crate::secrets::without_secrets;

/// See the module documentation.
#[derive(Clone, Debug)]
pub enum Place {
    Directory(Directory),
    Bucket(CloudBucket),
}

impl Place {
    /// Names a directory, or a bucket as in `s3://bucket/directory`, `gs://…` or `az://…`. It may be away.
    pub fn named(to: &str) -> Result<Self, String> {
        let to = to.trim();
        if let Some(bucket) = CloudBucket::open(to) {
            return bucket.map(Self::Bucket);
        }
        let path = to.strip_prefix("file://").unwrap_or(to);
        if path.contains("://") {
            let to = without_secrets(to);
            return Err(format!(
                "{to}: name a directory, or a URL that begins with s3://, gs:// or az://"
            ));
        }
        Directory::named(path).map(Self::Directory)
    }

    /// Names one that must be there if it is a directory.
    pub async fn open(from: &str) -> Result<Self, String> {
        let this = Self::named(from)?;
        if let Self::Directory(directory) = &this {
            let found = directory.prepare(false).await;
            found.map_err(|error| error.to_string())?;
        }
        Ok(this)
    }

    /// Creates a missing directory.
    pub async fn prepare(&self) -> io::Result<()> {
        match self {
            Self::Directory(directory) => directory.prepare(true).await,
            Self::Bucket(_) => Ok(()),
        }
    }

    /// Names and sizes of everything in the archive.
    pub async fn files(&self) -> Result<Vec<(String, u64)>, String> {
        match self {
            Self::Directory(directory) => directory.files().await,
            Self::Bucket(bucket) => bucket.files().await,
        }
    }

    /// Lists everything in the archive.
    pub async fn catalog(&self) -> Result<Catalog, String> {
        self.files().await.map(Catalog::new)
    }

    /// Writes a file.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), String> {
        match self {
            Self::Directory(directory) => directory.put(name, content).await,
            Self::Bucket(bucket) => bucket.put(name, content).await,
        }
    }

    /// Copies a file into the archive.
    pub async fn upload(&self, name: &str, from: &Path) -> Result<(), String> {
        match self {
            Self::Directory(directory) => directory.upload(name, from).await,
            Self::Bucket(bucket) => bucket.upload(name, from).await,
        }
    }

    /// Reads a file.
    pub async fn get(&self, name: &str) -> Result<Bytes, String> {
        match self {
            Self::Directory(directory) => directory.get(name).await,
            Self::Bucket(bucket) => bucket.get(name).await,
        }
    }

    /// Where a file can be read on this machine: where it is, or else at `copy`, to which it is copied.
    pub async fn local(&self, name: &str, copy: &Path) -> Result<PathBuf, String> {
        match self {
            Self::Directory(directory) => Ok(directory.path(name)),
            Self::Bucket(bucket) => {
                bucket.download(name, copy).await?;
                Ok(copy.to_owned())
            }
        }
    }

    /// Deletes files that are not needed any more, and what killed archivers left behind. Another archiver may have done so.
    pub async fn delete(&self, names: &[String]) -> Result<(), String> {
        match self {
            Self::Directory(directory) => directory.delete(names).await,
            Self::Bucket(bucket) => bucket.delete(names).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn a_directory_holds_an_archive_for_its_owner() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("srv/backup");
        let text = path.to_str().unwrap();
        assert!(Place::open(text).await.unwrap_err().contains(text));
        let place = Place::named(text).unwrap();
        place.prepare().await.unwrap();
        let name = "a-0/etcd-20261223T101530Z-rev5-entry5.db";
        fs::create_dir(path.join("lost+found")).unwrap();
        fs::write(path.join("notes"), "x").unwrap();
        let local = directory.path().join("local");
        fs::write(&local, "content").unwrap();
        place.upload(name, &local).await.unwrap();
        assert_eq!(place.get(name).await.unwrap(), "content");
        // What an archiver left behind that was killed.
        fs::write(path.join("a-0/.etcd-archive-123"), "x").unwrap();
        for (path, mode) in [(path.clone(), 0o700), (path.join(name), 0o600)] {
            let found = path.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(found, mode, "{}", path.display());
        }

        let again = Place::open(&format!("file://{text}")).await.unwrap();
        let catalog = again.catalog().await.unwrap();
        assert_eq!(catalog.chains[0].snapshots[0].to_string(), name);
        let unusable = catalog.unusable.iter().map(|(name, _)| name.as_str());
        assert_eq!(unusable.collect::<Vec<_>>(), ["notes"]);
        let surplus = [name.to_owned()];
        place.delete(&surplus).await.unwrap();
        place.delete(&surplus).await.unwrap();
        assert!(place.get(name).await.is_err());
    }

    #[tokio::test]
    async fn other_places_are_refused_without_their_secrets() {
        let refused = Place::named("ftp://u:secret@h/x").unwrap_err();
        assert!(refused.contains("name a directory") && !refused.contains("secret"));
        assert!(Place::named(" ").is_err());
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = file.path().to_str().unwrap();
        let refused = Place::open(text).await.unwrap_err();
        assert!(refused.contains("is no directory"), "{refused}");
        let refused = Place::named(text).unwrap().prepare().await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::NotADirectory);
    }
}
