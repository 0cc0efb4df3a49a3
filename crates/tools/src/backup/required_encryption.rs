//! Finds the role that requires encrypted backups in a snapshot, which needs no quorum (ADR 52).

use std::path::Path;

use etcd_base::disk::RealDisk;
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::Bucket;

pub(super) fn requires_encryption(snapshot: &Path) -> Result<bool, BboltError> {
    let file = File::open(&RealDisk, snapshot)?;
    let name = ENCRYPTION_ROLE.as_bytes();
    let Some(roles) = file.find_bucket(Bucket::AuthRoles.name())? else {
        return Ok(false);
    };
    let mut rows = file.rows_from(&roles, name);
    Ok(rows.next()?.is_some_and(|(key, _)| key == name))
}
