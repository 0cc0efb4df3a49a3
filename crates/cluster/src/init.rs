//! `etcd cluster init`.

use std::time::Duration;

use super::api::{Api, deadline};
use super::arguments::Init;
use super::backup::ARCHIVER;
use super::enrollment::are_active;
use super::host::{Host, Outcome};
use super::service::{self, AGENT, MEMBER};
use super::settings::{
    CLUSTER_STATE, Changes, METRICS, address_settings, initial_cluster, membership_settings,
    peer_url,
};
use super::{backup_key, data, network};
use etcd_base::go::GoDuration;
use etcd_base::pb::etcdserverpb as pb;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{HostDetails, PkiState, random_hex};
use etcd_platform::net::Url;

/// The token is for a cluster of three.
const TOKEN_USES: usize = 2;

pub(super) async fn run(host: &Host, options: Init) -> Outcome {
    let recovery_keys = backup_key::recovery_keys(&options.backup_recipient)?;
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
        network::require_own(&details.peer_address).await?;
    }
    if network::is_loopback(Url::parse(&details.client_url)?.host()) {
        host.report.note("the member's address is a loopback address, so other hosts can neither join nor connect");
    }
    let keeps_data = stored.as_ref().is_some_and(|it| !it.is_unused);
    let mut changes = option_settings(options.metrics, options.history_retention);
    if !is_configured {
        changes.extend(first_settings(host, &config, &details, keeps_data)?);
    }
    let plan = host.plan(&changes)?;
    if let Some(location) = &options.backup_to {
        host.check_backup(location, &recovery_keys).await?;
    }
    if !is_configured && keeps_data {
        name_affected_clients(host, &config);
    } else if !is_configured {
        data::check_movable(&config)?;
    }

    match state {
        None => host.create_pki(&details, supplied).await?,
        Some(_) => {
            let add = |state: &mut PkiState| {
                state.describe(|it| it.names.extend(options.identity.san.clone()))
            };
            host.change_pki("add the names to this host's certificates", add)
                .await?;
        }
    }
    host.run_agent().await?;
    // The package's member has the same cluster ID on every host, so it is replaced with one that has a random token.
    if !is_configured && !keeps_data {
        host.set_aside_unused(&config, "init").await?;
    }
    let is_changed = host.configure(plan, true).await?;
    host.start_member(is_changed).await?;
    host.wait_for(MEMBER).await?;
    let members = if host.is_dry_run() && !(is_configured && service::is_ready(MEMBER).await?) {
        host.step("create the user root and enable authentication", async {
            Ok(())
        })
        .await
        .map(|()| 1)?
    } else {
        finish_cluster(host, &details).await?
    };
    host.configure(
        host.plan(&vec![(CLUSTER_STATE, "existing".to_owned())])?,
        false,
    )
    .await?;
    match &options.backup_to {
        Some(location) => {
            if !recovery_keys.is_empty() && !host.has_archive_key()? {
                host.introduce_archive_key(&recovery_keys).await?;
            }
            host.archive_to(location).await?;
            if !recovery_keys.is_empty() {
                host.require_encryption().await?;
            }
        }
        // A running archiver has the plaintext URL.
        None if is_changed && service::is_started(ARCHIVER).await? => {
            host.stop(ARCHIVER).await?;
            host.start(ARCHIVER).await?;
        }
        None => {}
    }
    host.describe_member(&details);
    // A repetition must not replace a token that has expired or was revoked.
    let has_invited = host
        .store
        .load()?
        .is_some_and(|it| !it.registry.invitations.is_empty());
    host.offer_token(
        "join",
        if members == 1 && !has_invited {
            TOKEN_USES
        } else {
            0
        },
    )
    .await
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
        "this member has lost its data: run etcd cluster join TOKEN --replace NAME if its cluster is running, otherwise etcd cluster restore"
    } else {
        return Ok(());
    };
    Err(problem.into())
}

fn option_settings(metrics: Option<String>, retention: Option<Duration>) -> Changes {
    let mut changes = Vec::from_iter(metrics.map(|url| (METRICS, url)));
    if let Some(retention) = retention {
        changes.push(("ETCD_AUTO_COMPACTION_MODE", "periodic".to_owned()));
        changes.push((
            "ETCD_AUTO_COMPACTION_RETENTION",
            GoDuration::from(retention).to_string(),
        ));
    }
    changes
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
    changes.extend(host.tls_settings());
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
        "the data is kept. Every client needs https:// and credentials from etcd cert issue NAME --prefix PREFIX; {which}"
    ));
    host.report.field("clients", clients);
}

/// Registers the peer URL and enables authentication. Returns the number of members.
async fn finish_cluster(host: &Host, details: &HostDetails) -> Outcome<usize> {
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
        return Ok(members.len());
    }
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
    host.step("create the user root and enable authentication", async {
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
    .await?;
    Ok(members.len())
}
