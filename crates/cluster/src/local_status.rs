//! `etcd cluster status --local`: what a script needs to know before it changes this host (ADR 64).
//!
//! It succeeds in every state, so that no script has to parse an error.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::host::network::authority_of;
use crate::host::restore_journal::{self, Phase};
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::{data, package, standby};
use etcd_config::Config;
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_pki::PkiState;

/// The journal entry of an unfinished join, with the inherited settings.
pub(crate) const JOINING: &str = "join";

#[derive(Clone, Copy, PartialEq)]
enum HostState {
    Fresh,
    Initializing,
    Joining,
    Member,
    DataLost,
    Removed,
    Clone,
    Restoring,
    Drill,
    Misconfigured,
    Unmanaged,
    OtherEtcd,
}

impl HostState {
    /// The name for scripts, and the explanation for operators.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Fresh => (
                "fresh",
                "This host has no data, and can found or join a cluster.",
            ),
            Self::Initializing => (
                "initializing",
                "etcd cluster init has not finished: repeat it.",
            ),
            Self::Joining => ("joining", "etcd cluster join has not finished: repeat it."),
            Self::Member => ("member", "This host is a member of a cluster."),
            Self::DataLost => (
                "data-lost",
                "This host has the cluster's keys, but no data: mount its disk, or run etcd cluster join - <<< TOKEN --replace NAME.",
            ),
            Self::Removed => (
                "removed",
                "This host has been removed from its cluster: run etcd cluster leave --force.",
            ),
            Self::Clone => (
                "clone",
                "This host is a copy of a member that runs elsewhere: run etcd cluster repair.",
            ),
            Self::Restoring => (
                "restoring",
                "etcd cluster restore or recover has not finished: repeat it.",
            ),
            Self::Drill => (
                "drill",
                "This host is in a drill: run etcd cluster end-drill.",
            ),
            Self::Misconfigured => (
                "misconfigured",
                "This host's settings, certificates and data do not fit together: run etcd config check --unit, and then etcd cluster repair.",
            ),
            Self::Unmanaged => (
                "unmanaged",
                "This host's member was not set up with etcd cluster: run etcd cluster init or secure to keep its data, or etcd cluster leave --force to set it aside.",
            ),
            Self::OtherEtcd => (
                "other-etcd",
                "This host has another etcd: see /usr/share/doc/etcd-server/migration.md.",
            ),
        }
    }
}

pub(super) async fn run(host: &Host) -> Outcome {
    let report = &host.report;
    for name in ["cluster_id", "member_id", "name", "address"] {
        report.field(name, Value::Null);
    }
    for name in ["healthy", "has_quorum", "restart_pending"] {
        report.field(name, false);
    }
    report.field("members", json!([]));
    let (name, explanation) = match inspect(host).await {
        Ok(state) => (state.texts().0, state.texts().1.to_owned()),
        Err(error) => (
            HostState::Misconfigured.texts().0,
            format!("This host cannot be inspected: {error}"),
        ),
    };
    report.line(format_args!("state: {name}\n{explanation}"));
    report.field("state", name);
    Ok(report.field(
        "explanation",
        etcd_base::secrets::without_secrets(&explanation),
    ))
}

async fn inspect(host: &Host) -> Outcome<HostState> {
    let pki = host.store.load()?;
    if pki.is_none() && package::has_other_etcd(host).await? {
        return Ok(HostState::OtherEtcd);
    }
    let config = host.service_config()?.config;
    let stored = data::stored(&config)?;
    // An error counts as a pending restart, because the process may have just exited.
    if package::is_restart_pending(host, &config)
        .await
        .unwrap_or(true)
    {
        host.report.field("restart_pending", true);
        host.report
            .line("A restart is pending: the program or the settings have changed.");
    }
    if let Some(pki) = &pki {
        let own = &pki.own()?.details;
        host.report.field("name", &*own.name);
        host.report.field("address", host_of(&own.peer_address));
    }
    let used = stored.as_ref().filter(|stored| !stored.is_unused);
    let mut is_listed = true;
    if let Some(stored) = used {
        is_listed = describe_cluster(host, &config, stored).await?;
    }
    let state = classify(host, &config, pki.as_ref(), used)?;
    Ok(match state {
        HostState::Member | HostState::DataLost if Box::pin(host.original()).await.is_some() => {
            HostState::Clone
        }
        HostState::Member if !is_listed => HostState::Removed,
        state => state,
    })
}

/// Fails unless this host is a member on which no other command is unfinished.
pub(crate) fn require_member(host: &Host) -> Outcome {
    let config = host.service_config()?.config;
    let used = data::stored(&config)?.filter(|stored| !stored.is_unused);
    match classify(host, &config, host.store.load()?.as_ref(), used.as_ref())? {
        HostState::Member => Ok(()),
        state => Err(state.texts().1.into()),
    }
}

/// `used`: the member's data, unless it is that of the empty member that the package starts.
fn classify(
    host: &Host,
    config: &Config,
    pki: Option<&PkiState>,
    used: Option<&StoredMember>,
) -> Outcome<HostState> {
    let has_entry = |name| Outcome::Ok(host.read_journal::<Value>(name)?.is_some());
    if standby::is_in_drill(host)? {
        return Ok(HostState::Drill);
    }
    if has_entry(standby::RECOVERY)?
        || restore_journal::latest(host)?.is_some_and(|restore| restore.phase != Phase::Done)
    {
        return Ok(HostState::Restoring);
    }
    let is_configured = host.is_configured(config);
    let Some(pki) = pki else {
        // Such settings may belong to data on a disk that is not mounted.
        let expects_data =
            config.settings.is_set("initial-cluster") || config.cluster.join_existing;
        let has_database_only = data::metadata(config).is_none()
            && data::has_files(&config.member.member_dir().join("snap"));
        return Ok(
            match (
                is_configured,
                used.is_some() || expects_data || has_database_only,
            ) {
                (true, _) => HostState::Misconfigured,
                (_, true) => HostState::Unmanaged,
                _ => HostState::Fresh,
            },
        );
    };
    let is_alone = pki.registry.current_hosts().count() == 1
        && used.is_none_or(|stored| stored.membership.members().count() == 1);
    let has_plaintext = config
        .cluster
        .advertise_client_urls
        .iter()
        .any(|url| !url.is_tls() && !url.is_unix());
    Ok(if pki.own()?.removed {
        HostState::Removed
    } else if has_entry(JOINING)? {
        HostState::Joining
    } else if is_alone && pki.registry.invitations.is_empty() && !config.cluster.join_existing {
        HostState::Initializing
    } else if !is_configured {
        HostState::Misconfigured
    } else if has_plaintext {
        HostState::Unmanaged
    } else if used.is_none() {
        HostState::DataLost
    } else {
        HostState::Member
    })
}

/// Reports the members, and returns whether this host's is among them.
async fn describe_cluster(host: &Host, config: &Config, stored: &StoredMember) -> Outcome<bool> {
    let (report, peers) = (&host.report, PeerPorts::new(host, config)?);
    let members = peers.members(stored).await;
    let health = join_all(
        members
            .iter()
            .map(async |member| peers.probe(member).await.is_ok()),
    )
    .await;
    let describe = |(member, is_healthy): (&Member, &bool)| {
        let peer_address = member.peer_urls.first().map_or("", |url| authority_of(url));
        json!({
            "id": format!("{:x}", member.id),
            "name": member.name,
            "peer_address": peer_address,
            "address": host_of(peer_address),
            "learner": member.is_learner,
            "healthy": is_healthy,
        })
    };
    report.field(
        "members",
        Vec::from_iter(members.iter().zip(&health).map(describe)),
    );
    if let Some(wal) = peers.metadata {
        report.line(format_args!(
            "member {} of cluster {}",
            wal.node_id, wal.cluster_id
        ));
        report.field("cluster_id", wal.cluster_id.to_string());
        report.field("member_id", wal.node_id.to_string());
    }
    let own = members
        .iter()
        .position(|member| member.id == stored.member_id.0);
    report.field("has_quorum", health.contains(&true));
    report.field(
        "healthy",
        own.is_some_and(|own| health[own]) && service::is_ready(MEMBER).await?,
    );
    Ok(own.is_some())
}

/// The host of `host:port`, as `--address` takes it.
fn host_of(address: &str) -> &str {
    address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']'])
}
