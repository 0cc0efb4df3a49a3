//! `etcd cluster init`.

use std::time::Duration;

use super::callers;
use crate::api::{Api, deadline};
use crate::arguments::Init;
use crate::backup::ARCHIVER;
use crate::backup::archive_key;
use crate::backup::archiving::{Archiving, ArchivingHost};
use crate::cert::enrollment::are_active;
use crate::data;
use crate::host::network;
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{
    CLUSTER_STATE, Changes, address_settings, initial_cluster, membership_settings, peer_url,
};
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use crate::settings::Scope;
use crate::settings::apply::advise_backups;
use crate::settings::rollout::Rollout;
use crate::settings::values::{archive_request, is_standby, server_changes};
use crate::variables::METRICS;
use etcd_base::go::GoDuration;
use etcd_base::pb::etcdserverpb as pb;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{Authority, ClusterMember, HostDetails, PkiState, Variables, random_hex};
use etcd_platform::net::Url;
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE, WINDOW_VARIABLE};

/// The token is for a cluster of three.
const TOKEN_USES: usize = 2;
/// How long a new cluster keeps its history.
const RETENTION: Duration = Duration::from_secs(8 * 3600);
const ENABLE_AUTH: &str = "create the user root and enable authentication";

pub(crate) struct InitPlan {
    config: Config,
    details: HostDetails,
    pki: Pki,
    /// The package's member has the same cluster ID on every host, so it is replaced with one that
    /// has a random token.
    replaces_member: bool,
    is_serving: bool,
    changes: Changes,
    /// Whether authentication is disabled. This is assumed unless the member already serves with
    /// TLS and can be asked.
    lacks_auth: bool,
    /// The settings that the options ask for.
    rollout: Option<Rollout>,
    /// Whether they stay on this host: on a standby, or during an upgrade.
    is_local: bool,
    /// This host's own archive, if they do.
    archiving: Option<Archiving>,
    has_archiver: bool,
    token_uses: usize,
}

enum Pki {
    /// Creates the PKI with the operator's CAs, or else with generated ones.
    Create(Option<Box<(Authority, Authority)>>),
    AddNames(Vec<String>),
}

pub(crate) async fn plan(host: &Host, options: Init) -> Outcome<InitPlan> {
    let recovery_keys = archive_key::recovery_keys(&options.backup_recipient)?;
    host.begin()?;
    service::require(&[MEMBER, AGENT]).await?;
    let config = host.service_config()?.config;
    let (stored, supplied) = (data::stored(&config)?, options.authorities.import(host)?);
    let is_configured = host.is_configured(&config);
    let state = host.store.load()?.map(|_| host.enrolled()).transpose()?;
    let details = match &state {
        Some(state) => {
            options.identity.check_unchanged(&state.own()?.details)?;
            if supplied
                .as_ref()
                .map(|it| are_active(state, it))
                .transpose()?
                == Some(false)
            {
                return Err(
                    "this cluster has other CAs: replace them with etcd cert rotate-ca".into(),
                );
            }
            state.own()?.details.clone()
        }
        None => options.identity.details(&config, network::only_address)?,
    };
    check_start_state(&config, state.as_ref(), stored.as_ref(), is_configured)?;
    if state.is_none() {
        host.require_unrestricted()?;
        host.require_accessible_pki()?;
        network::require_own(&details.peer_address).await?;
    }
    if network::is_loopback(Url::parse(&details.client_url)?.host()) {
        host.report.note("the member's address is a loopback address, so other hosts can neither join nor connect");
    }
    let keeps_data = stored.as_ref().is_some_and(|it| !it.is_unused);
    let replaces_member = !is_configured && !keeps_data;
    let compacts = ["auto-compaction-retention", "auto-compaction-mode"];
    let compacts = compacts.iter().any(|name| config.settings.is_set(name));
    let values = option_values(&options, replaces_member && !compacts);
    let (mut rollout, mut changes, mut is_local, mut archiving) = (None, Vec::new(), false, None);
    if !values.is_empty() {
        let scope = match is_configured && is_standby(host)? {
            true => Scope::ThisHost,
            false if replaces_member => Scope::NewCluster,
            false => Scope::Cluster,
        };
        let planned = Rollout::plan(host, values, recovery_keys, scope).await?;
        is_local = scope == Scope::ThisHost || !planned.survey.outdated.is_empty();
        let mut values = planned.values.clone();
        for (name, value) in &mut values {
            *value = host.localized(name, value)?;
        }
        // A member that restarts anyway gets its lines at once.
        if is_local || !is_configured {
            changes = server_changes(&values);
        }
        if is_local {
            host.report.note("the options change only this host, because it is a standby or other hosts run an earlier release: see etcd cluster set");
        }
        let request = archive_request(&values, &host.own_variables()?, true);
        if let Some(request) = request.filter(|_| is_local && options.backup_to.is_some()) {
            let (config, is_replaced) = (&config, false);
            let writer = ArchivingHost::Member {
                config,
                is_replaced,
            };
            archiving = Some(Archiving::plan(host, request, writer).await?);
        }
        rollout = Some(planned);
    }
    if !is_configured {
        changes.extend(first_settings(host, &config, &details, keeps_data)?);
    }
    if replaces_member {
        data::check_movable(&config)?;
    } else if !is_configured {
        name_affected_clients(host, &config);
    }
    // After an interrupted command, the member may still run with settings that differ from the
    // file's.
    let is_serving =
        !replaces_member && !host.needs_restart()? && service::is_ready(MEMBER).await?;
    let mut lacks_auth = true;
    if let Some(state) = state.as_ref().filter(|_| is_configured && is_serving) {
        let api = Api::new(host, state);
        lacks_auth = !api.is_auth_enabled().await?;
        if lacks_auth {
            require_tls_only(&api.members().await?)?;
        }
    }
    let is_alone = stored.is_none_or(|stored| stored.membership.members().count() <= 1);
    if state.is_none() && !options.new_cluster {
        Box::pin(callers::reject(host, &config, &details, replaces_member)).await?;
    }
    // A repetition must not replace a token that has expired or was revoked.
    let has_invited = state
        .as_ref()
        .is_some_and(|state| !state.registry.invitations.is_empty());
    Ok(InitPlan {
        pki: match state {
            None => Pki::Create(supplied.map(Box::new)),
            Some(_) => Pki::AddNames(options.identity.san),
        },
        config,
        details,
        replaces_member,
        is_serving,
        changes,
        lacks_auth,
        rollout,
        is_local,
        archiving,
        has_archiver: service::is_started(ARCHIVER).await?,
        token_uses: if is_alone && !has_invited {
            TOKEN_USES
        } else {
            0
        },
    })
}

impl Plan for InitPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match &self.pki {
            Pki::Create(supplied) => steps.create_pki(&self.details, supplied.as_deref()),
            Pki::AddNames(names) => steps.add_names(names),
        }
        steps.run_agent();
        if self.replaces_member {
            steps.set_aside_unused(&self.config, "init");
        }
        if host.edit_settings(&self.changes)?.summary().is_some() || host.needs_restart()? {
            steps.await_turn();
        }
        let is_changed = steps.reconfigure(self.changes.clone(), self.is_serving)?;
        let expected = self.lacks_auth.then(|| ENABLE_AUTH.to_owned());
        steps.expect(expected, finish_cluster(host, &self.details));
        steps.configure(vec![(CLUSTER_STATE, "existing".to_owned())], false)?;
        // Restart the archiver, which may still use the member's plaintext URL.
        if is_changed && self.has_archiver {
            steps.stop(ARCHIVER);
            steps.start(ARCHIVER);
        }
        match &self.rollout {
            Some(rollout) if self.is_local => {
                let mut switch = Steps::new(host);
                if let Some(archiving) = &self.archiving {
                    archiving.list(host, &mut switch)?;
                }
                rollout.list_around(switch, steps);
            }
            Some(rollout) => rollout.list(host, steps)?,
            None => {}
        }
        steps.conclude(async { Ok(host.describe_member(&self.details)) });
        steps.then(advise_backups(host));
        steps.offer_token("join", self.token_uses)
    }
}

fn check_start_state(
    config: &Config,
    state: Option<&PkiState>,
    stored: Option<&StoredMember>,
    is_configured: bool,
) -> Outcome {
    let members = stored.map_or(0, |it| it.membership.members().count());
    let has_other_hosts = state.is_some_and(|it| it.registry.current_hosts().count() > 1);
    let mut urls = config
        .listen
        .peer_urls
        .iter()
        .chain(&config.cluster.advertise_client_urls);
    let problem = if state.is_none() && is_configured {
        "the member uses /etc/etcd/pki/cluster, but the CAs are missing there: restore that directory, or run etcd cluster leave --force"
    } else if members > 1 && !is_configured {
        "this member belongs to a cluster with other members: move it to TLS with etcd cluster secure"
    } else if has_other_hosts && !is_configured {
        "this host has begun to join a cluster: repeat etcd cluster join, or run etcd cluster leave --force"
    } else if is_configured && urls.any(|url| !url.is_tls() && !url.is_unix()) {
        "this member still uses plaintext: finish with etcd cluster secure --close-plaintext"
    } else if is_configured && stored.is_none() && config.cluster.join_existing {
        "this member has lost its data: run etcd cluster join - <<< TOKEN --replace NAME if its cluster is running, otherwise etcd cluster restore"
    } else {
        return Ok(());
    };
    Err(problem.into())
}

/// The options as arguments of `etcd cluster set`. `compacts` says that the default retention
/// applies.
fn option_values(options: &Init, compacts: bool) -> Variables {
    let retention = options.history_retention.or(compacts.then_some(RETENTION));
    let values = [
        (METRICS, options.metrics.clone()),
        (
            "ETCD_AUTO_COMPACTION_MODE",
            retention.map(|_| "periodic".to_owned()),
        ),
        (
            "ETCD_AUTO_COMPACTION_RETENTION",
            retention.map(|it| GoDuration::from(it).to_string()),
        ),
        (LOCATION_VARIABLE, options.backup_to.clone()),
        (WINDOW_VARIABLE, options.backup_window.clone()),
        (
            UNENCRYPTED_VARIABLE,
            options.allow_unencrypted.then(|| "true".to_owned()),
        ),
    ];
    let given = values.into_iter();
    Variables::from_iter(given.filter_map(|(name, value)| Some((name.to_owned(), value?))))
}

fn first_settings(
    host: &Host,
    config: &Config,
    details: &HostDetails,
    keeps_data: bool,
) -> Outcome<Changes> {
    let urls = [peer_url(details)];
    let cluster = initial_cluster([(&*details.name, &urls[..])]);
    let mut changes = address_settings(config, details)?;
    changes.extend(membership_settings(
        &urls,
        cluster,
        if keeps_data { "existing" } else { "new" },
    ));
    if !keeps_data {
        changes.push(("ETCD_INITIAL_CLUSTER_TOKEN", random_hex()));
    }
    changes.extend(host.tls_changes()?);
    Ok(changes)
}

fn name_affected_clients(host: &Host, config: &Config) {
    let clients = Vec::from_iter(network::connected_clients(&config.listen.client_urls));
    let which = if clients.is_empty() {
        "none is connected now".to_owned()
    } else {
        format!("those connected now are at {}", clients.join(", "))
    };
    host.report.note(format!(
        "{} https:// and credentials from etcd cert issue NAME --prefix PREFIX; {which}",
        host.tense(
            "the data is kept. Every client needs",
            "the data would be kept. Every client would need"
        )
    ));
    host.report.field("clients", clients);
}

/// Registers the peer URL and enables authentication.
async fn finish_cluster(host: &Host, details: &HostDetails) -> Outcome {
    let api = Api::new(host, &host.store.state()?);
    let (members, urls) = (api.members().await?, [peer_url(details)]);
    if let [only] = &members[..]
        && only.peer_urls != urls
    {
        host.step(
            format!("change the member's peer URL to {}", urls[0]),
            api.update_member(only.id, &urls),
        )
        .await?;
    }
    if api.is_auth_enabled().await? {
        return Ok(());
    }
    require_tls_only(&members)?;
    enable_auth(host, &api).await
}

pub(crate) async fn enable_auth(host: &Host, api: &Api<'_>) -> Outcome {
    host.step(ENABLE_AUTH, async {
        api.add_user("root", None).await?;
        api.grant_role("root", "root").await?;
        api.call("for a quorum", async |client| {
            client
                .auth_enable(pb::AuthEnableRequest {}, deadline())
                .await
                .map(drop)
        })
        .await
    })
    .await
}

/// Fails if a member still serves plaintext clients, which authentication would lock out.
pub(crate) fn require_tls_only(members: &[ClusterMember]) -> Outcome {
    if let Some(member) = members
        .iter()
        .find(|it| it.client_urls.iter().any(|url| url.starts_with("http://")))
    {
        let name = &member.name;
        return Err(format!(
            "{name} still serves plaintext clients: run etcd cluster secure --close-plaintext there"
        )
        .into());
    }
    Ok(())
}
