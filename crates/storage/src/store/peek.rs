//! Reads a database that is in use.

use std::path::Path;

use super::pages::{Pages, catalog};
use super::{Loaded, StoreError, location, tables};
use etcd_base::disk::{Access, Disk};

/// The last checkpoint of a member's database, without its revisions. Takes no lock, and may fail
/// while the file is written.
pub fn peek(disk: &dyn Disk, member_dir: &Path) -> Result<Loaded, StoreError> {
    let path = location::locate(disk, member_dir);
    let file = disk.open(&path, Access::Read);
    let file = file.map_err(|error| StoreError::io(&path, error))?;
    let pages = Pages::new(file.into(), &path)?;
    let lost = || pages.corrupt("its last checkpoint cannot be read");
    let pairs = |tree| pages.pairs(tree, &mut Vec::new())?.ok_or_else(lost);
    let commit = pages.last_commit()?.ok_or_else(lost)?;
    let tables = catalog(pairs(commit.data)?).ok_or_else(lost)?;
    let table = |name: &[u8]| pairs(*tables.get(name).ok_or_else(lost)?);
    let about = table(b"about")?;
    tables::load(&pages, &about, &table(b"buckets")?, None)
}
