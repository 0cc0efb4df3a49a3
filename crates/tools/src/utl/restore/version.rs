//! Whether this server can take over the snapshot of a newer etcd.

use std::path::Path;

use etcd_base::disk::RealDisk;
use etcd_base::types::BoxError;
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::Bucket;

use crate::utl::edited::KEY_BUCKET;
use crate::utl::etcd_version::parse;

/// The newest version that this server implements.
const OWN: (u64, u64) = (3, 7);
/// Its successor is known to change no encoding, so anything new in it would be a bucket or a
/// field.
const NEXT: (u64, u64) = (3, 8);
/// The rows of the buckets `meta` and `cluster` in etcd 3.7.
const FIELDS: [&str; 8] = [
    "clusterVersion",
    "confState",
    "consistent_index",
    "downgrade",
    "finishedCompactRev",
    "scheduledCompactRev",
    "storageVersion",
    "term",
];

/// Rejects a snapshot that may hold what this server would drop or misread. Otherwise the first
/// leader lowers the cluster version.
pub(super) fn check_version(path: &Path) -> Result<(), BoxError> {
    // The checksum or the import says what is wrong with a file that cannot be read.
    let Ok((version, unknown)) = read(path) else {
        return Ok(());
    };
    let text = format!("{}.{}", version.0, version.1);
    let reason = match unknown.first() {
        _ if version == OWN => return Ok(()),
        _ if version > NEXT => "its format".to_owned(),
        Some(part) => part.clone(),
        None => {
            log(Line::warn(
                "the snapshot is of a newer etcd; the restored cluster lowers its version to 3.7",
            )
            .with("snapshot-version", text));
            return Ok(());
        }
    };
    Err(format!(
        "the snapshot is of etcd {text}, and this server does not know {reason}: restore it with etcd {text}, downgrade that \
         cluster to 3.7 with etcdctl downgrade enable, and save a new snapshot"
    )
    .into())
}

/// The version of a snapshot, but at least [`OWN`], and its parts that etcd 3.7 does not have.
fn read(path: &Path) -> Result<((u64, u64), Vec<String>), BboltError> {
    let file = File::open(&RealDisk, path)?;
    let (mut version, mut unknown) = (OWN, Vec::new());
    for (name, bucket) in file.buckets()? {
        let name = String::from_utf8_lossy(&name);
        if name == Bucket::Meta.name() || name == Bucket::Cluster.name() {
            let mut rows = file.rows(&bucket);
            while let Some((key, value)) = rows.next()? {
                let key = String::from_utf8_lossy(key);
                if let ("clusterVersion" | "storageVersion", Ok(found)) =
                    (&*key, parse(&String::from_utf8_lossy(value)))
                {
                    version = version.max((found.major, found.minor));
                } else if !FIELDS.contains(&&*key) {
                    unknown.push(format!("the field {key:?}"));
                }
            }
        } else if name != KEY_BUCKET && !Bucket::ALL.iter().any(|known| known.name() == name) {
            unknown.push(format!("the bucket {name:?}"));
        }
    }
    Ok((version, unknown))
}
