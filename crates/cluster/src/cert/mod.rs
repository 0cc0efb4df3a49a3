//! A cluster's certificates: `etcd cert`, the enrollment of hosts, and `etcd cluster secure`.

pub(crate) mod agent;
pub(crate) mod certificates;
pub(crate) mod enrollment;
pub(crate) mod issue;
pub(crate) mod password;
pub(crate) mod permissions;
mod restart;
pub(crate) mod rotate;
pub(crate) mod secure;
