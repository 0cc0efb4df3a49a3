//! `etcd cluster leave`.

use super::api::{Api, label};
use super::backup::{ARCHIVER, TIMER};
use super::data;
use super::host::{Host, Outcome};
use super::network::authority_of;
use super::service::{self, AGENT, MEMBER};
use super::settings::{Changes, METRICS, membership_settings, unset};
use etcd_config::Config;
use etcd_pki::{Error, PkiState, files, synchronize};
use etcd_platform::net::Url;

pub(super) async fn run(host: &Host, force: bool) -> Outcome {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    data::check_movable(&config)?;
    let (pki, discarded) = (
        host.store.directory(),
        files::with_suffix(host.store.directory(), ".discarded"),
    );
    let mut changes = if host.is_configured(&config) {
        standalone_settings(host, &config)
    } else {
        Changes::new()
    };
    let original = if force {
        Box::pin(host.original()).await
    } else {
        None
    };
    if original.is_some() {
        changes.extend(unset(&["ETCD_NAME"]));
    }
    let plan = host.plan(&changes)?;
    if force {
        host.report.note(match original {
            Some(address) => format!("the cluster was not contacted, and the member at {address} is not affected"),
            None => "the cluster was not contacted. If it still lists this member, use etcd cluster join TOKEN --replace NAME, or etcdctl member remove there".to_owned(),
        });
    } else if let Some(state) = host.store.load()? {
        remove_member_and_host(host, &state).await?;
    } else if data::stored(&config)?.is_some_and(|it| !it.is_unused) {
        return Err("this member was not set up with etcd cluster: run etcdctl member remove, then etcd cluster leave --force".into());
    } else if !pki.exists() {
        if discarded.exists() {
            host.step("delete this host's copy of the CA keys", async {
                Ok(files::remove(&discarded)?)
            })
            .await?;
        }
        host.report.line("This host is not a member of a cluster.");
        return Ok(());
    }

    for unit in [TIMER, MEMBER, AGENT] {
        host.set_enabled(unit, false).await?;
    }
    for unit in [TIMER, ARCHIVER, AGENT] {
        host.stop(unit).await?;
    }
    host.stop_member().await?;
    host.set_aside(&config, "leave").await?;
    host.configure(plan, false).await?;
    host.clear_journal("")?;
    host.forget_cluster_key().await?;
    if pki.exists() && force {
        // These may be the only copies of the CA keys.
        let aside = files::with_suffix(pki, &data::suffix("leave"));
        host.step(
            format!("move {} to {}", pki.display(), aside.display()),
            async { Ok(files::rename(pki, &aside)?) },
        )
        .await?;
    } else if pki.exists() {
        host.step(
            "delete this host's certificates and its copy of the CA keys",
            async {
                files::remove(&discarded)?;
                files::rename(pki, &discarded)?;
                Ok(files::remove(&discarded)?)
            },
        )
        .await?;
    }
    if !host.is_dry_run() {
        host.report.line("This host is not a member of a cluster.");
    }
    Ok(())
}

/// Undoes what `init`, `join` and `secure` have set. Without certificates, a member may only listen on loopback.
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

/// Removes the member, and then the host.
async fn remove_member_and_host(host: &Host, state: &PkiState) -> Outcome {
    let own = state.own()?;
    let api = Api::of_others(host, state);
    if api.is_empty() {
        return Err("this is the only member, so leaving ends the cluster: pass --force to set its data aside".into());
    }
    if !own.removed {
        let members = api
            .members()
            .await
            .map_err(|error| format!("{error}. If the cluster is gone, pass --force"))?;
        let is_own = |url: &String| authority_of(url) == own.details.peer_address;
        // Another host may have reused the address.
        let id = data::stored(&host.service_config()?.config)
            .ok()
            .flatten()
            .filter(|it| !it.is_unused)
            .map(|it| it.member_id.0);
        if let Some(member) = members
            .iter()
            .find(|it| id.map_or(it.peer_urls.iter().any(is_own), |id| id == it.id))
        {
            host.step(
                format!("remove member {} from the cluster", label(member)),
                api.remove_member(member.id, &members),
            )
            .await?;
        }
        let key = state.host_key.id();
        host.change_pki("remove this host from the PKI", |state| {
            state.registry.remove_hosts(|id, _| id == key)
        })
        .await?;
    }
    if host.is_dry_run() {
        return Ok(());
    }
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
