//! The units of the package etcd-tools.

pub(super) const ARCHIVER: &str = "etcd-archiver.service";
pub(super) const READER: &str = "etcd-archiver-reader.service";
pub(super) const VERIFICATION: &str = "etcd-archiver-verify.service";
pub(super) const STATE_DIRECTORY: &str = "/var/lib/etcd-archiver";
