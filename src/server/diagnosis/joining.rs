//! The next step for a member that is to join a running cluster, given that cluster's members.

use super::addresses::is_local;
use etcd_config::{Config, InitialCluster, shell_word};
use etcd_core::membership::Member;
use etcd_platform::net::{Url, url};

/// The entry that the cluster keeps for this member, if no process has used it yet.
pub(crate) fn reserved_entry<'a>(config: &Config, members: &'a [Member]) -> Option<&'a Member> {
    members
        .iter()
        .find(|member| !member.is_published() && has_own_url(config, member))
}

fn has_own_url(config: &Config, member: &Member) -> bool {
    let mut own = config.cluster.advertise_peer_urls.iter();
    own.any(|url| member.peer_urls.contains(&url.to_string()))
}

/// A member's name. One that was added has none until it starts, but the settings may list it.
pub(super) fn name_of(config: &Config, member: &Member) -> String {
    if !member.name.is_empty() {
        return member.name.clone();
    }
    let listed = InitialCluster::parse(&config.cluster.initial_cluster);
    let mut listed = listed.iter().flat_map(InitialCluster::members);
    let found = listed.find(|(_, urls)| {
        urls.iter()
            .any(|url| member.peer_urls.contains(&url.to_string()))
    });
    found.map_or_else(|| format!("{:x}", member.id), |(name, _)| name.clone())
}

/// The value of `--initial-cluster` that describes these members.
pub(super) fn initial_cluster<'a>(
    config: &Config,
    members: impl IntoIterator<Item = &'a Member>,
) -> String {
    let mut pairs = Vec::new();
    for member in members {
        let name = if has_own_url(config, member) {
            config.member.name.clone()
        } else {
            name_of(config, member)
        };
        pairs.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    pairs.sort();
    pairs.join(",")
}

/// The settings with which this member uses its [`reserved_entry`].
pub(crate) fn settings_instruction(config: &Config, members: &[Member]) -> String {
    let settings = &config.settings;
    let list = settings.instruction("initial-cluster", &initial_cluster(config, members));
    if config.cluster.join_existing {
        return list;
    }
    format!(
        "{list}, {}",
        settings.instruction("initial-cluster-state", "existing")
    )
}

/// How to get a [`reserved_entry`]. Returns `None` if the cluster has never had a leader.
pub(crate) fn admission_instruction(config: &Config, members: &[Member]) -> Option<String> {
    let name = &config.member.name;
    let is_own = |member: &&Member| member.name == *name || has_own_url(config, member);
    let host = members
        .iter()
        .find(|member| member.is_published() && !member.is_learner && !is_own(member))?;
    let (endpoint, word) = (shell_word(host.client_urls.first()?), shell_word(name));
    let urls = shell_word(&url::join(&config.cluster.advertise_peer_urls));
    // The other host may have upstream's etcdctl, which lacks some of these commands.
    let is_loopback = Url::parse(&host.client_urls[0])
        .is_ok_and(|url| url.is_loopback() || matches!(url.host(), "0.0.0.0" | "::"));
    let place = if is_loopback { &host.name } else { "this host" };
    let run = |arguments: String| {
        format!(
            "on {place}, run `ETCDCTL_ENDPOINTS={endpoint} etcdctl member {arguments} --peer-urls={urls}`"
        )
    };
    let Some(known) = members.iter().find(is_own) else {
        // By default, a cluster accepts one learner at a time.
        let pending = members
            .iter()
            .find(|member| member.name.is_empty() || member.awaits_promotion);
        return Some(match pending {
            Some(added) => format!(
                "first the member that was added at {} has to join; if that URL is wrong, correct it with etcdctl member update {:x} --peer-urls=URL",
                added.peer_urls.join(","),
                added.id
            ),
            None => run(format!("add {word} --promote")),
        });
    };
    let known_urls = known.peer_urls.join(",");
    let is_here = Url::parse(&known_urls).is_ok_and(|url| is_local(&url));
    Some(if known.is_published() {
        format!(
            "{} has already run at {known_urls}; if that is another host, correct --name and the URLs here; if its data \
             still exists, mount it or correct --data-dir; if too few members are left for a quorum, run etcd cluster \
             recover on one that has data; otherwise, to replace it {}",
            known.name,
            run(format!("replace {:x} {word}", known.id))
        )
    } else if is_here && !config.cluster.advertise_peer_urls.iter().any(is_local) {
        format!(
            "the cluster expects {name} at {known_urls}, so write that in --initial-advertise-peer-urls and --initial-cluster, and restart etcd"
        )
    } else {
        format!(
            "the cluster expects {name} at {known_urls}; to correct that, {}",
            run(format!("update {:x}", known.id))
        )
    })
}
