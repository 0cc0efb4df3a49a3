//! The next step for a member that is to join a running cluster, given that cluster's members.

use std::path::Path;

use super::host::is_local;
use etcd_config::{Config, InitialCluster, member_command};
use etcd_core::membership::Member;
use etcd_platform::diagnostic::Fix;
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
pub(crate) fn use_entry(config: &Config, members: &[Member]) -> Fix {
    let settings = &config.settings;
    let list = settings.assign("initial-cluster", &initial_cluster(config, members));
    if config.cluster.join_existing {
        return list;
    }
    list.then(settings.assign("initial-cluster-state", "existing"))
}

/// The `etcdctl member` command with this member's `peer_urls`, for another member of its cluster.
pub(super) fn at_other_member(
    config: &Config,
    members: &[Member],
    arguments: &[&str],
    peer_urls: &str,
) -> Option<Fix> {
    let host = members
        .iter()
        .find(|member| member.is_published() && !member.is_learner && !is_own(config, member))?;
    let endpoint = host.client_urls.first()?;
    let command = member_command(endpoint, arguments, peer_urls);
    // Only if necessary, because the other host may have upstream's etcdctl, which lacks some of
    // these commands.
    let is_loopback = Url::parse(endpoint)
        .is_ok_and(|url| url.is_loopback() || matches!(url.host(), "0.0.0.0" | "::"));
    Some(if is_loopback {
        format!("on {}, {command}", host.name).into()
    } else {
        command
    })
}

fn is_own(config: &Config, member: &Member) -> bool {
    member.name == config.member.name || has_own_url(config, member)
}

/// How to get a [`reserved_entry`]. Returns `None` if the cluster has never had a leader.
pub(crate) fn admission(config: &Config, members: &[Member]) -> Option<Fix> {
    let (name, settings) = (&config.member.name, &config.settings);
    let urls = url::join(&config.cluster.advertise_peer_urls);
    let run = |arguments: &[&str]| at_other_member(config, members, arguments, &urls);
    let add = run(&["add", name, "--promote"])?;
    let Some(known) = members.iter().find(|member| is_own(config, member)) else {
        // By default, a cluster accepts one learner at a time.
        let pending = members
            .iter()
            .find(|member| member.name.is_empty() || member.awaits_promotion);
        return Some(pending.map_or(add, |added| {
            format!(
                "first the member that was added at {} has to join; if that URL is wrong, correct it with etcdctl member update {:x} --peer-urls=URL",
                added.peer_urls.join(","),
                added.id
            ).into()
        }));
    };
    let (id, known_urls) = (format!("{:x}", known.id), known.peer_urls.join(","));
    let is_here = Url::parse(&known_urls).is_ok_and(|url| is_local(&url));
    Some(if known.is_published() {
        let [name_option, data_dir] = ["name", "data-dir"].map(|option| settings.spelling(option));
        let known = &known.name;
        settings
            .stop()
            .then(run(&["replace", &id, name])?)
            .only(format!("if the data that {known} had in that cluster is lost for good, and the others have a quorum"))
            .explained(format!(
                "{known} has already run at {known_urls}; if that is another host, correct {name_option} and the URLs here; if its \
                 data still exists, mount it or correct {data_dir}; if too few members are left for a quorum, run etcd cluster \
                 recover on one that has data;"
            ))
    } else if is_here && !config.cluster.advertise_peer_urls.iter().any(is_local) {
        settings
            .assign("initial-advertise-peer-urls", &known_urls)
            .then(settings.assign("initial-cluster", &initial_cluster(config, members)))
            .then(settings.restart())
            .explained(format!("the cluster expects {name} at {known_urls}, so"))
    } else {
        run(&["update", &id])?.explained(format!(
            "the cluster expects {name} at {known_urls}; to correct that,"
        ))
    })
}

/// For a member with this directory that has been removed from its cluster.
pub(crate) fn rejoin(member_dir: &Path) -> Fix {
    format!(
        "if force-new-cluster on another member was a mistake, stop that one and start this one again; otherwise, to rejoin \
         as a new member, move {} away, run etcdctl member add, and start it with the settings that the command prints",
        member_dir.display()
    )
    .into()
}

/// The same on an enrolled host, where `etcdctl member` would leave the PKI behind.
pub(crate) fn rejoin_enrolled() -> Fix {
    Fix::run(&["etcd", "cluster", "leave", "--force"])
        .then("run etcd cluster join with a new token")
        .only("to rejoin")
}

/// The remedies for an enrolled host whose data does not fit its cluster. They are alternatives, of
/// which some discard data, so a person has to choose.
pub(crate) fn replace_enrolled() -> Fix {
    "if this member's data is lost or has diverged, run `etcd cluster repair --replace`; to finish a join, repeat \
     `etcd cluster join`; if the members with data are too few for a quorum, run `etcd cluster recover` on one \
     of them; if the cluster was recovered without this member, run `etcd cluster leave --force`; to roll \
     back the whole cluster, run `etcd cluster restore`"
        .into()
}
