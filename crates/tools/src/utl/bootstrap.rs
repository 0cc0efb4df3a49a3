//! The members of the cluster that a snapshot is restored for, validated like a server does at its
//! first start.

use etcd_base::types::{BoxError, ClusterId, MemberId};
use etcd_config::InitialCluster;
use etcd_core::membership::{Member, cluster_id};
use etcd_platform::net::url;

use etcd_platform::logging::log;

/// The term of the entries that bootstrap a cluster.
pub(super) const TERM: u64 = 1;

/// A cluster to be bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NewCluster {
    pub(super) cluster_id: ClusterId,
    /// The ID of this member.
    pub(super) own: MemberId,
    /// All members, sorted by ID.
    pub(super) members: Vec<Member>,
    /// Former members, if the cluster keeps its ID.
    pub(super) removed: Vec<MemberId>,
    /// The raft term to continue from.
    pub(super) term: u64,
}

/// Parses and validates the flags that describe the cluster.
pub(super) fn new_cluster(
    name: &str,
    initial_cluster: &str,
    token: &str,
    advertised: &str,
) -> Result<NewCluster, BoxError> {
    let advertised = url::parse_list(advertised)?;
    let cluster = InitialCluster::parse(initial_cluster)?;
    cluster.check_advertised(name, &advertised, &log)?;
    cluster.check_duplicates()?;
    let members = cluster.with_ids(token)?;
    let own = members.iter().find(|member| member.name == name);
    Ok(NewCluster {
        cluster_id: cluster_id(members.iter().map(|member| MemberId(member.id))),
        own: MemberId(own.map_or(0, |member| member.id)),
        members,
        removed: Vec::new(),
        term: TERM,
    })
}
