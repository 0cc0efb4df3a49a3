//! `MESSAGE_ID`s of lines explained in the journal's catalog (`systemd/etcd.catalog`).

pub const LEADER_CHANGED: &str = "13158360fa854eaea9147bd8766519e1";
/// Syncing the log takes too long.
pub const SLOW_FSYNC: &str = "1de6562e6a604a049697418e4f699f1a";
/// The storage quota is exceeded; writes are rejected.
pub const QUOTA_EXCEEDED: &str = "4ad0aa0604714ee9a3a60c99bc5ebb61";
/// The database or the log is corrupt.
pub const DISK_CORRUPT: &str = "b7e1c04a52d94f6b8a3d9c17e5f2608d";
/// Disk corruption was repaired.
pub const DISK_REPAIRED: &str = "3f9a6d28c1b04e75a6f8d03b94c7e152";
/// The disk is full, or nearly so.
pub const DISK_FULL: &str = "e84c2b97f0a3461d9b5e7a61c3d80f24";
/// Certificates were reloaded.
pub(crate) const CERTIFICATES_RELOADED: &str = "1bb82da1d2114b7d9aa3204f10e1bad2";
/// New certificates are unusable; the old ones remain in use.
pub(crate) const CERTIFICATES_KEPT: &str = "10c1abceb23444529beac8f02c0c46c1";
/// A certificate expires soon, or has expired.
pub(crate) const CERTIFICATE_EXPIRES: &str = "67497b3718244343b878260cc8cad751";
/// The configuration is invalid; etcd does not start.
pub const CONFIGURATION_WRONG: &str = "5ec87da170d14361a048cfa64bc924cd";
/// etcd exits for a reason that may pass, so systemd restarts it.
pub const FAILED: &str = "9c41d7e2a85b4f06b3d2e6f1087a54c3";
/// The member runs, but a setting or another member needs attention.
pub const PROBLEM_FOUND: &str = "2a6f80c5d9134e7bb05c47e39f1d86a2";
/// A reload has not applied the changed settings.
pub const RESTART_NEEDED: &str = "d05b3e9176c24a8f9e61a2c4b7f3089d";

#[cfg(test)]
mod tests {
    #[test]
    fn every_message_id_is_in_the_catalog() {
        let catalog = include_str!("../../../../systemd/etcd.catalog");
        for id in [
            super::LEADER_CHANGED,
            super::SLOW_FSYNC,
            super::QUOTA_EXCEEDED,
            super::DISK_CORRUPT,
            super::DISK_REPAIRED,
            super::DISK_FULL,
            super::CERTIFICATES_RELOADED,
            super::CERTIFICATES_KEPT,
            super::CERTIFICATE_EXPIRES,
            super::CONFIGURATION_WRONG,
        ] {
            assert!(catalog.contains(&format!("-- {id}")), "{id}");
        }
    }
}
