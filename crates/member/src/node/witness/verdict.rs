//! Keeps the verdict of a failed test on the member's own disk, because an unfit store may lose it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::conditions;
use super::error::WitnessError;
use super::object::{WitnessObject, witness_test_name};
use crate::node::observer::Observer;
use etcd_base::disk::{Disk, RealDisk, read_file, replace_file};
use etcd_base::types::MemberId;
use futures_util::future::try_join_all;

fn path(member_dir: &Path, witness: u64) -> PathBuf {
    let name = format!("witness-{witness:x}.unfit");
    member_dir.join(name)
}

/// `None`: the store has passed.
pub(super) async fn save(
    member_dir: &Path,
    witness: u64,
    verdict: Option<String>,
) -> io::Result<()> {
    let path = path(member_dir, witness);
    let directory = member_dir.to_owned();
    let saved = tokio::task::spawn_blocking(move || match verdict {
        Some(verdict) => replace_file(&RealDisk, &path, verdict.as_bytes()),
        None if !path.exists() => Ok(()),
        None => (RealDisk.remove_file(&path)).and_then(|()| RealDisk.sync_dir(&directory)),
    });
    saved.await.map_err(io::Error::other)?
}

/// The verdict on this member's disk, or else one that either member has recorded in the store.
pub(super) async fn recall(
    observer: &Observer,
    member_dir: &Path,
    object: &WitnessObject,
) -> Result<Option<WitnessError>, WitnessError> {
    let path = path(member_dir, object.id);
    let saved = read_file(&RealDisk, &path);
    if let Some(saved) = saved.map_err(|error| WitnessError::VerdictFile {
        path,
        source: Arc::new(error),
    })? {
        return Ok(Some(WitnessError::Verdict(
            String::from_utf8_lossy(&saved).into_owned(),
        )));
    }
    let membership = observer.view().membership.clone();
    let recorded = membership.voters().map(|member| async {
        let name = witness_test_name(observer.identity.cluster_id, MemberId(member.id));
        conditions::recorded_failure(&object.location, &name, &object.name).await
    });
    Ok(try_join_all(recorded).await?.into_iter().flatten().next())
}
