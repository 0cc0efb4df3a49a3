//! The members of a restored cluster.

use super::recover::settle_removals;
use crate::api::{self, label};
use crate::data;
use crate::host::restore_journal::Progress;
use crate::host::settings::peer_url;
use crate::host::{Host, Outcome};
use etcd_config::{Config, InitialCluster};
use etcd_pki::ClusterMember;

pub(crate) fn members_of(cluster: &str) -> Outcome<Vec<ClusterMember>> {
    let parsed = InitialCluster::parse(cluster)?;
    let members = parsed.members().iter().map(|(name, urls)| ClusterMember {
        name: name.clone(),
        peer_urls: urls.iter().map(ToString::to_string).collect(),
        ..ClusterMember::default()
    });
    Ok(members.collect())
}

/// The current members: from the data if it is readable, otherwise from the PKI, otherwise from the
/// settings. `is_alone`: only this host's member is restored, so the others' roles do not matter.
pub(crate) async fn current_members(
    host: &Host,
    config: &Config,
    is_alone: bool,
) -> Outcome<Vec<ClusterMember>> {
    let mut stored = data::stored(config).unwrap_or_else(|error| {
        host.report.note(format!(
            "the members are taken from the configuration: {error}"
        ));
        None
    });
    if let Some(stored) = &mut stored {
        settle_removals(host, config, stored).await?;
    }
    if let Some(stored) =
        stored.filter(|it| it.membership.member(it.member_id).is_some() && !it.is_unused)
    {
        let members = stored
            .membership
            .members()
            .filter(|it| !it.is_learner || it.id == stored.member_id.0);
        for learner in stored
            .membership
            .members()
            .filter(|it| it.is_learner && it.id != stored.member_id.0)
        {
            host.report.note(format!(
                "the learner at {} is left out: let it join again",
                learner.peer_urls.join(",")
            ));
        }
        // Members publish their names once they have a quorum, which an earlier restore may not
        // have reached.
        let configured = members_of(&config.cluster.initial_cluster).unwrap_or_default();
        let members = members.map(|it| {
            let member = api::member(it.to_wire());
            let name = match configured
                .iter()
                .find(|known| known.peer_urls == it.peer_urls)
            {
                _ if it.id == stored.member_id.0 => config.member.name.clone(),
                Some(known) if it.name.is_empty() => known.name.clone(),
                _ => label(&member),
            };
            ClusterMember { name, ..member }
        });
        return Ok(members.collect());
    }
    let (cluster, may_list_learners) = match host.store.load()? {
        Some(state) => {
            let hosts = state
                .registry
                .current_hosts()
                .map(|(_, it)| format!("{}={}", it.name, peer_url(it)));
            (hosts.collect::<Vec<_>>().join(","), true)
        }
        // The founders of a cluster are all voters.
        None => (
            config.cluster.initial_cluster.clone(),
            config.cluster.join_existing,
        ),
    };
    let members = members_of(&cluster)?;
    // A standby needs a raised limit. The backup cannot tell the roles either: since its time,
    // hosts may have joined, been promoted, or returned as standbys.
    if may_list_learners && config.learners_max() > 1 && members.len() > 1 && !is_alone {
        return Err(format!(
            "without its data, this host cannot tell voters from standbys and read replicas, which \
             ETCD_MAX_LEARNERS={} allows. Begin the restore on a voter that has its data, or list \
             only the voters with --initial-cluster NAME=URL,… This host knows {cluster}",
            config.learners_max()
        )
        .into());
    }
    Ok(members)
}

pub(crate) fn own_member(config: &Config, progress: &Progress) -> Outcome<ClusterMember> {
    let (name, cluster) = (&config.member.name, &progress.cluster);
    let own = members_of(cluster)?
        .into_iter()
        .find(|member| member.name == *name);
    Ok(own.ok_or_else(|| format!("this member, {name}, is not in {cluster}"))?)
}
