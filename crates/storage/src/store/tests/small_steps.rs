//! Stores whose long operations take several steps even with little data.

use std::path::Path;
use std::sync::Arc;

use crate::store::paths::DatabasePaths;
use crate::store::steps::StepSizes;
use crate::store::{Loaded, Store, StoreError};
use etcd_base::disk::Disk;

pub(super) const SIZES: StepSizes = StepSizes {
    batch_bytes: 2_000,
    read_bytes: 2_000,
    plan_rows: 100,
    defragment_bytes: 2_000,
};

fn paths(disk: Arc<dyn Disk>, directory: &Path) -> DatabasePaths {
    let mut paths = DatabasePaths::new(disk, directory);
    paths.steps = SIZES;
    paths
}

pub(super) fn create(
    disk: Arc<dyn Disk>,
    directory: &Path,
    cache_bytes: usize,
) -> Result<Store, StoreError> {
    Store::create_at(paths(disk, directory), cache_bytes)
}

pub(super) fn open(
    disk: Arc<dyn Disk>,
    directory: &Path,
    cache_bytes: usize,
) -> Result<(Store, Loaded), StoreError> {
    Store::open_at(paths(disk, directory), cache_bytes)
}
