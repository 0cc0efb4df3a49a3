//! Writes the database of a restored member in upstream etcd's format.

use std::path::Path;

use bytes::Bytes;
use serde_json::json;

use etcd_base::disk::StagedFile;
use etcd_base::types::{BoxError, Revision};
use etcd_storage::bbolt::{File, write_beside};
use etcd_storage::store::{Bucket, BucketWrite};

use super::bootstrap::NewCluster;
use super::bootstrap::TERM;
use super::edited::Edited;

/// Writes `db` into an existing directory; it still has to be installed under its name.
pub(super) fn write(
    file: &File,
    new_cluster: &NewCluster,
    bumped: Option<Revision>,
    auth: Option<BucketWrite>,
    snap_dir: &Path,
) -> Result<StagedFile, BoxError> {
    let (_, mut rows) = new_cluster.membership()?;
    rows.extend(auth);
    let edited = edited(file, new_cluster, rows, bumped)?;
    Ok(write_beside(&edited, &snap_dir.join("db"))?)
}

fn edited<'a>(
    file: &'a File,
    new_cluster: &NewCluster,
    rows: Vec<BucketWrite>,
    bumped: Option<Revision>,
) -> Result<Edited<'a>, BoxError> {
    let mut edited = Edited::new(file)?;
    edited.empty(Bucket::Members);
    edited.empty(Bucket::MembersRemoved);
    rows.into_iter().for_each(|row| edited.write(row));
    let meta = |key: &'static str, value: Vec<u8>| BucketWrite {
        bucket: Bucket::Meta,
        key: Bytes::from_static(key.as_bytes()),
        value: Some(value.into()),
    };
    let voters: Vec<_> = new_cluster.members.iter().map(|member| member.id).collect();
    let conf_state = json!({ "voters": voters, "auto_leave": false });
    edited.write(meta(
        "consistent_index",
        new_cluster.index().to_be_bytes().to_vec(),
    ));
    edited.write(meta("term", TERM.to_be_bytes().to_vec()));
    edited.write(meta("confState", conf_state.to_string().into_bytes()));
    if let Some(revision) = bumped {
        edited.raise_revision(revision);
    }
    Ok(edited)
}
