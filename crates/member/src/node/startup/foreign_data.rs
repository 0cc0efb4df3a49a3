//! Detects data of another etcd installation before a new member is bootstrapped.

use std::path::Path;

use crate::node::error::{StartError, failed};
use crate::node::startup::error::{UnavailableData, UnusableData};
use crate::node::startup::migration::find;
use etcd_base::disk::{Access, Disk};
use etcd_storage::store::{Mark, Store, database_path};

/// Subdirectories of the data directory in which distributions' etcd packages keep a member.
const OTHER_PACKAGES_DIRECTORIES: [&str; 2] = ["default", "default.etcd"];

/// Refuses to start a new member on top of or next to data that is not from this server: migrating
/// it requires a tool, not a guess.
pub fn reject_foreign_data(disk: &dyn Disk, member_dir: &Path) -> Result<(), StartError> {
    let data_dir = member_dir.parent().unwrap_or(member_dir);
    let beside = OTHER_PACKAGES_DIRECTORIES.map(|name| data_dir.join(name).join("member"));
    for other in std::iter::once(member_dir).chain(beside.iter().map(|path| &**path)) {
        if Store::exists(disk, other) {
            // There is no foreign data next to a member of this server, nor below one.
            return Ok(());
        }
        let unusable = match find(disk, other)? {
            Mark::None | Mark::Native => continue,
            // It is migrated when the member starts.
            Mark::Database if other == member_dir => return Ok(()),
            Mark::InProgress => {
                let data_dir = data_dir.to_owned();
                return Err(failed(UnavailableData::RestoreInProgress { data_dir }));
            }
            Mark::Interrupted if has_lost_database(disk, other) => UnusableData::EmptyDatabase {
                member_dir: other.to_owned(),
            },
            Mark::Interrupted => UnusableData::InterruptedRestore {
                member_dir: other.to_owned(),
            },
            Mark::Database => UnusableData::OtherPackage {
                member_dir: other.to_owned(),
                own_member_dir: member_dir.to_owned(),
            },
        };
        return Err(unusable.into());
    }
    Ok(())
}

/// The mark of a restore is durable before anything else is written, so an empty file beside others
/// is not one.
fn has_lost_database(disk: &dyn Disk, member_dir: &Path) -> bool {
    let files = |name: &str| disk.names(&member_dir.join(name)).unwrap_or_default().len();
    let file = disk.open(&database_path(member_dir), Access::Read);
    file.and_then(|it| it.size()).is_ok_and(|bytes| bytes == 0) && files("snap") + files("wal") > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::disk::SimulatedDisk;

    #[test]
    fn only_data_in_another_place_has_to_be_moved() {
        let own = Path::new("/data/member");
        let other = "/data/default/member";
        for (at, text) in [
            (own.to_str(), None),
            (Some(other), Some("mv /data/default/member")),
        ] {
            let disk = SimulatedDisk::new();
            let path = Path::new(at.unwrap_or_default()).join("snap/db");
            disk.put(&path, &[7; 4096]).unwrap();
            let rejected = reject_foreign_data(&disk, own).err();
            let rejected = rejected.map(|error| error.to_string());
            assert_eq!(rejected.is_some(), text.is_some(), "{rejected:?}");
            assert!(text.is_none_or(|text| rejected.unwrap_or_default().contains(text)));
        }
    }

    #[test]
    fn an_empty_database_beside_a_log_is_not_an_interrupted_restore() {
        let (disk, own) = (SimulatedDisk::new(), Path::new("/data/member"));
        let reason = || reject_foreign_data(&disk, own).unwrap_err().to_string();
        disk.put(&own.join("snap/db"), &[]).unwrap();
        assert!(reason().contains("was interrupted"), "{}", reason());
        disk.put(&own.join("wal/0.wal"), &[7]).unwrap();
        assert!(reason().contains("snap/db is empty"), "{}", reason());
    }
}
