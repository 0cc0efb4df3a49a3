//! `etcd cluster leave`.

use crate::api::{Api, deadline, label};
use crate::backup::{ARCHIVER, TIMER};
use crate::host::network::authority_of;
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{Changes, membership_settings, unset};
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use crate::settings::{Scope, Survey};
use crate::variables::{self, METRICS};
use crate::{data, standby};
use etcd_base::pb::inspectpb::BackupsRequest;
use etcd_client::Client;
use etcd_config::Config;
use etcd_pki::{ClusterMember, Error, PkiState, Variables, files, synchronize};
use etcd_platform::net::Url;

const RESULT: &str = "This host is not a member of a cluster.";

pub(crate) struct LeavePlan {
    config: Config,
    changes: Changes,
    /// The variables of `backup.conf` that have the cluster's values.
    backups: Vec<&'static str>,
    departure: Departure,
}

enum Departure {
    /// There is no cluster to leave.
    None,
    /// An enrollment was interrupted, so there are only files.
    Unenrolled,
    Forced,
    Agreed(Box<Removal>),
}

struct Removal {
    state: PkiState,
    members: Vec<ClusterMember>,
    /// This host's member, or `None` if it has been removed already.
    member: Option<ClusterMember>,
}

pub(crate) async fn plan(host: &Host, force: bool) -> Outcome<LeavePlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    data::check_movable(&config)?;
    let mut changes = if host.is_configured(&config) {
        standalone_settings(host, &config)
    } else {
        Changes::new()
    };
    // Lines that stayed would count as the operator's in the next cluster.
    let (own, state) = (host.own_variables()?, host.store.load().ok().flatten());
    let committed = state.map(|it| it.settings.committed()).unwrap_or_default();
    let is_of_cluster = |name: &&str| committed.get(*name) == Some(&own[*name]);
    let server = variables::of_server().map(|(name, _)| name);
    changes.extend(unset(&Vec::from_iter(server.filter(is_of_cluster))));
    let backups = Vec::from_iter(variables::of_backups().filter(is_of_cluster));
    let original = if force {
        Box::pin(host.original()).await
    } else {
        None
    };
    if original.is_some() {
        changes.extend(unset(&["ETCD_NAME"]));
    }
    let departure = if force {
        if standby::is_in_drill(host).unwrap_or(false) {
            host.report.warn(standby::cost_of_leaving(host));
        }
        host.report.note(match original {
            Some(address) => format!("the cluster was not contacted, and the member at {address} is not affected"),
            None => "the cluster was not contacted. If it still lists this member, use etcd cluster join - <<< TOKEN --replace NAME, or etcdctl member remove there".to_owned(),
        });
        Departure::Forced
    } else if let Some(state) = host.store.load()? {
        Departure::Agreed(Box::new(plan_removal(host, &config, state).await?))
    } else if data::stored(&config)?.is_some_and(|it| !it.is_unused) {
        return Err("this member was not set up with etcd cluster: run etcdctl member remove, then etcd cluster leave --force".into());
    } else if host.store.directory().exists() {
        Departure::Unenrolled
    } else {
        Departure::None
    };
    Ok(LeavePlan {
        config,
        changes,
        backups,
        departure,
    })
}

impl Plan for LeavePlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let pki = host.store.directory();
        let discarded = files::with_suffix(pki, ".discarded");
        match &self.departure {
            Departure::None => {
                if discarded.exists() {
                    steps.change("delete this host's copy of the CA keys", async move {
                        Ok(files::remove(&discarded)?)
                    });
                }
                return Ok(host.report.line(RESULT));
            }
            Departure::Agreed(removal) => removal.list(host, steps)?,
            Departure::Unenrolled | Departure::Forced => {}
        }
        for unit in [TIMER, MEMBER, AGENT] {
            steps.set_enabled(unit, false);
        }
        for unit in [TIMER, ARCHIVER, AGENT] {
            steps.stop(unit);
        }
        steps.stop_member();
        // A removed member exits with an error. This fails if the unit is not loaded.
        steps.then(async { Ok(drop(service::systemctl(&["reset-failed", MEMBER]).await)) });
        // The record would keep the former member from starting alone.
        let record = self.config.settings.data_record();
        steps.then(async move { Ok(record.into_iter().try_for_each(files::remove)?) });
        steps.set_aside(&self.config, "leave");
        steps.configure(self.changes.clone(), false)?;
        steps.then(async { host.clear_journal("") });
        if matches!(self.departure, Departure::Forced) {
            steps.then(async { host.write_journal(super::callers::LEFT, &()) });
        }
        steps.forget_cluster_backups(&self.backups)?;
        if pki.exists() && matches!(self.departure, Departure::Forced) {
            // These may be the only copies of the CA keys.
            let aside = data::aside(pki, &data::suffix("leave"));
            let what = format!("move {} to {}", pki.display(), aside.display());
            steps.change(what, async move { Ok(files::rename(pki, &aside)?) });
        } else if pki.exists() {
            let what = "delete this host's certificates and its copy of the CA keys";
            steps.change(what, async move {
                files::remove(&discarded)?;
                files::rename(pki, &discarded)?;
                Ok(files::remove(&discarded)?)
            });
        }
        steps.confirm(RESULT);
        Ok(())
    }
}

/// Undoes what `init`, `join` and `secure` have set. Without certificates, a member may only listen
/// on loopback.
fn standalone_settings(host: &Host, config: &Config) -> Changes {
    // Ports that the operator has chosen are kept.
    let loopback = |urls: &[Url], default| match urls.iter().find_map(Url::host_port) {
        Some((_, port)) if port != default => format!("http://localhost:{port}"),
        _ => String::new(),
    };
    let client_url = loopback(&config.listen.client_urls, "2379");
    let managed =
        host.tls_settings()
            .into_iter()
            .chain(membership_settings(&[], String::new(), ""));
    let mut changes: Changes = managed.map(|(name, _)| (name, String::new())).collect();
    changes.extend(unset(&[
        "ETCD_INITIAL_CLUSTER_TOKEN",
        "ETCD_LISTEN_CLIENT_HTTP_URLS",
        METRICS,
    ]));
    changes.extend([
        (
            "ETCD_LISTEN_PEER_URLS",
            loopback(&config.listen.peer_urls, "2380"),
        ),
        ("ETCD_LISTEN_CLIENT_URLS", client_url.clone()),
        ("ETCD_ADVERTISE_CLIENT_URLS", client_url),
    ]);
    changes
}

async fn plan_removal(host: &Host, config: &Config, state: PkiState) -> Outcome<Removal> {
    let own = state.own()?;
    let api = Api::of_others(host, &state);
    if api.is_empty() {
        return Err("this is the only member, so leaving ends the cluster: pass --force to set its data aside".into());
    }
    let (mut members, mut member) = (Vec::new(), None);
    if !own.removed {
        members = api
            .members()
            .await
            .map_err(|error| format!("{error}. If the cluster is gone, pass --force"))?;
        let is_own = |url: &String| authority_of(url) == own.details.peer_address;
        // Match by ID if possible, because another host may have reused the address.
        let id = data::stored(config)
            .ok()
            .flatten()
            .filter(|it| !it.is_unused)
            .map(|it| it.member_id.0);
        member = members
            .iter()
            .find(|it| id.map_or(it.peer_urls.iter().any(is_own), |id| id == it.id))
            .cloned();
    }
    if let Some(voter) = member.as_ref().filter(|member| !member.is_learner) {
        api.require_removable(voter.id, &members).await?;
        require_other_archiver(host, &api, voter.id).await?;
    }
    Ok(Removal {
        state,
        members,
        member,
    })
}

/// Fails if the backups would end with this host.
async fn require_other_archiver(host: &Host, api: &Api<'_>, own: u64) -> Outcome {
    if host.backup_location()?.is_none() || !service::is_started(ARCHIVER).await? {
        return Ok(());
    }
    let survey = Survey::of(host, &Variables::new(), Scope::Cluster).await?;
    let mut others = survey.hosts.iter().skip(1);
    if others.any(|it| it.settings.is_archiving) {
        return Ok(());
    }
    // During an upgrade, some hosts cannot be asked, but their archivers report to the members.
    if !survey.outdated.is_empty() {
        let list =
            async |client: &Client| client.backups(BackupsRequest::default(), deadline()).await;
        let reports = api.call("for a member", list).await?.backups;
        if reports
            .iter()
            .any(|it| it.is_running() && !it.is_snapshot_only && it.member_id != own)
        {
            return Ok(());
        }
    }
    Err("no other host runs an archiver, so the backups would end: run etcd cluster set ETCD_BACKUP_TO=LOCATION first. To end them on \
         purpose, run systemctl stop etcd-backup"
        .into())
}

impl Plan for Removal {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        if let Some(member) = &self.member {
            let what = format!("remove member {} from the cluster", label(member));
            let api = Api::of_others(host, &self.state);
            steps.change(what, async move {
                api.remove_member(member.id, &self.members).await
            });
        }
        let key = self.state.host_key.id();
        steps.change_pki("remove this host from the PKI", move |state| {
            state.registry.remove_hosts(|id, _| id == key)
        });
        steps.then(inform_others(host, &self.state));
        Ok(())
    }
}

async fn inform_others(host: &Host, state: &PkiState) -> Outcome {
    let mut errors = Vec::new();
    for (_, other) in state
        .registry
        .current_hosts()
        .filter(|(id, _)| *id != state.host_key.id())
    {
        match Box::pin(synchronize(&host.store, &other.peer_address)).await {
            Ok(_) | Err(Error::Removed) => return Ok(()),
            Err(error) => errors.push(error.to_string()),
        }
    }
    Err(format!(
        "no other host knows yet that this one has left ({}): repeat this command, or pass --force",
        errors.join("; ")
    )
    .into())
}
