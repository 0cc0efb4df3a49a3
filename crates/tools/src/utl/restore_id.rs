//! The restore ID, with which members verify that they were restored from the same data.
//!
//! It is computed from what is restored, so that all members that restore the same snapshot with
//! the same options have the same one without coordination. What describes a member or its progress
//! instead of the data is left out: copies of one state saved by two members are equal.

use twox_hash::XxHash3_128;

use etcd_base::types::{BoxError, RestoreId, Revision};
use etcd_storage::bbolt::{File, RowSource};
use etcd_storage::store::{Bucket, Frozen};

use super::edited::KEY_BUCKET;

/// Buckets that a restore replaces, or that record a member's progress.
const NOT_DATA: [Bucket; 3] = [Bucket::Members, Bucket::MembersRemoved, Bucket::Meta];

/// The restore ID for a restore of `file` with these options.
pub(super) fn of(
    file: &File,
    bumped: Option<Revision>,
    disable_auth: bool,
) -> Result<RestoreId, BoxError> {
    identity(bumped, disable_auth, |bucket, data| {
        let Some(found) = file.find_bucket(bucket)? else {
            return Ok(());
        };
        let mut rows = file.rows(&found);
        while let Some((key, value)) = rows.next()? {
            data.row(bucket, key, value);
        }
        Ok(())
    })
}

/// The restore ID of a point in an archive, whichever snapshot it was reached from. Sizes stand for
/// values, which take seconds to read: a history never has two for one revision.
pub(super) fn of_state(
    state: &Frozen,
    bumped: Option<Revision>,
    disable_auth: bool,
) -> Result<RestoreId, BoxError> {
    identity(bumped, disable_auth, |bucket, data| {
        if bucket == KEY_BUCKET {
            return Ok(state.revisions(&mut |row| {
                data.row(bucket, &row.revision.to_key(), row.key);
                data.add(&[u8::from(row.tombstone)]);
                data.add(&row.record_bytes.to_be_bytes());
            })?);
        }
        Ok(state.rows(bucket, &mut |key, value| {
            data.row(bucket, key, value);
            Ok(())
        })??)
    })
}

/// `read` passes on the rows of a bucket.
fn identity(
    bumped: Option<Revision>,
    disable_auth: bool,
    read: impl Fn(&'static str, &mut Data) -> Result<(), BoxError>,
) -> Result<RestoreId, BoxError> {
    let mut data = Data {
        hash: XxHash3_128::new(),
        bucket: "",
    };
    for bucket in buckets() {
        read(bucket, &mut data)?;
    }
    if let Some(bumped) = bumped {
        data.add(&bumped.to_key());
    }
    if disable_auth {
        data.add(b"disable-auth");
    }
    // 0 means that there was no restore.
    Ok(RestoreId((data.hash.finish_128() as u64).max(1)))
}

fn buckets() -> impl Iterator<Item = &'static str> {
    let data = Bucket::ALL.into_iter();
    let data = data.filter(|bucket| !NOT_DATA.contains(bucket));
    data.map(|bucket| bucket.name()).chain([KEY_BUCKET])
}

/// What is hashed. The ID guards against mistakes, not forgery, so a fast hash is enough.
struct Data {
    hash: XxHash3_128,
    /// The bucket of the last row. One without rows is as good as none.
    bucket: &'static str,
}

impl Data {
    fn row(&mut self, bucket: &'static str, key: &[u8], value: &[u8]) {
        if self.bucket != bucket {
            self.add(bucket.as_bytes());
            self.bucket = bucket;
        }
        for part in [key, value] {
            self.add(&(part.len() as u64).to_be_bytes());
            self.add(part);
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hash.write(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::utl::edited::{Edited, write_file};
    use crate::utl::{bootstrap, restore};
    use etcd_base::disk::{Disk, RealDisk, SimulatedDisk};
    use etcd_member::node::{Settings, StartError};
    use etcd_member::test_support::settings;
    use etcd_storage::store::{BucketWrite, Unfinished};

    fn snapshot() -> File {
        let packed: &[u8] = include_bytes!("../../../storage/src/bbolt/testdata/snapshot.db.gz");
        let mut content = Vec::new();
        let mut packed = flate2::read::GzDecoder::new(packed);
        packed.read_to_end(&mut content).unwrap();
        File::from_bytes("snapshot.db", content.into()).unwrap()
    }

    /// A copy of a file with one row changed.
    fn edited(write: BucketWrite) -> File {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let original = snapshot();
        let mut edited = Edited::new(&original).unwrap();
        edited.write(write);
        write_file(&edited, &path).unwrap();
        File::open(&RealDisk, &path).unwrap()
    }

    #[test]
    fn the_restore_id_depends_only_on_the_data() {
        let id = |file: &File| of(file, None, false).unwrap();
        let original = id(&snapshot());
        let later = BucketWrite::put(Bucket::Meta, "consistent_index", vec![9; 8]);
        assert_eq!(id(&edited(later)), original);
        let other = BucketWrite::put(Bucket::Lease, "12345678", "lease");
        let ids = [
            original,
            id(&edited(other)),
            of(&snapshot(), None, true).unwrap(),
            of(&snapshot(), Some(Revision::new(198, 0)), false).unwrap(),
            of(&snapshot(), Some(Revision::new(199, 0)), false).unwrap(),
        ];
        for (place, id) in ids.iter().enumerate() {
            assert!(!ids[..place].contains(id), "{place}");
        }
    }

    /// Restores the snapshot to a directory.
    fn restore(disk: &Arc<dyn Disk>, directory: &Path, disable_auth: bool) {
        let url = "http://localhost:2380";
        let cluster = format!("default={url}");
        let new_cluster = bootstrap::new_cluster("default", &cluster, "etcd-cluster", url).unwrap();
        let member_dir = &directory.join("member");
        let _mark = Unfinished::mark(disk.clone(), member_dir).unwrap();
        let member = restore::NewMember {
            new_cluster: &new_cluster,
            bumped: &Default::default(),
            origin: None,
            member_dir,
            wal_dir: &member_dir.join("wal"),
            wal_options: crate::utl::tests::SMALL_WAL,
            disable_auth,
        };
        let verify = || Ok(());
        member.write(&snapshot(), verify, disk).unwrap();
    }

    #[test]
    fn a_database_and_a_log_start_together_or_not_at_all() {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        let [bootstrapped, restored, other] = ["/founded", "/restored", "/other"].map(Path::new);
        restore(&disk, restored, false);
        restore(&disk, other, true);
        let start = |data: &Path, log: &Path| {
            let settings = Settings {
                wal_dir: log.join("member/wal"),
                ..settings(data)
            };
            etcd_member::node::open(&disk, &settings).map(drop)
        };
        for directory in [bootstrapped, restored, other] {
            start(directory, directory).unwrap();
        }
        for (data, log) in [
            (restored, bootstrapped),
            (bootstrapped, restored),
            (restored, other),
            (other, restored),
        ] {
            let rejected = start(data, log).unwrap_err();
            let text = rejected.to_string();
            assert!(matches!(rejected, StartError::Rejected(_)), "{text}");
            assert!(text.contains("do not belong together"), "{text}");
        }
    }
}
