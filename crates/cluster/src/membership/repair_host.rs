//! Repairs an enrolled host: its PKI after `/etc` was restored, its settings after they were
//! overwritten, and its address.
//!
//! The member's data is the authority on its identity and address. Settings that agree with the
//! data are left as the operator has set them.

use std::net::IpAddr;

use super::join;
use crate::api::{self, Api};
use crate::arguments::{Repair, TokenSource};
use crate::backup::ARCHIVER;
use crate::cert::enrollment::{Enrollment, contact, known_names};
use crate::data;
use crate::host::network::{self, authority, authority_of, is_local};
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{Changes, peer_url, url_list};
use crate::host::{Host, Outcome};
use crate::plan::Steps;
use crate::settings::values::server_changes;
use crate::variables::METRICS;
use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_config::diagnostics::{pitfalls, quota};
use etcd_pki::{ClusterMember, Error, HostDetails, HostIdentity, HostKey, PkiState, synchronize};
use etcd_platform::net::Url;
use etcd_storage::store;

const ADVERTISED: &str = "ETCD_ADVERTISE_CLIENT_URLS";

pub(crate) struct HostRepair {
    member: ClusterMember,
    details: HostDetails,
    pki: PkiRepair,
    /// `None`: the settings agree with the data.
    changes: Option<Changes>,
    has_archiver: bool,
}

enum PkiRepair {
    None,
    /// The others have changes that this host has missed.
    Merge(PkiState),
    /// The others reject the key in `/etc`, but accept the saved identity.
    Adopt(PkiState),
    Enroll(Enrollment),
}

/// `None`: the host is not enrolled, or its data does not name the members.
pub(crate) async fn plan(host: &Host, options: &Repair) -> Outcome<Option<HostRepair>> {
    let config = host.service_config()?.config;
    let identity = HostIdentity::load(&host.root)?;
    let is_enrolled =
        identity.is_some() || host.store.directory().exists() || options.token.is_some();
    let stored = data::stored(&config).ok().flatten();
    let members: Vec<_> = stored
        .iter()
        .flat_map(|it| it.membership.members())
        .map(|it| api::member(it.to_wire()))
        .collect();
    let own = members.iter().find(|it| {
        stored
            .as_ref()
            .is_some_and(|stored| stored.member_id.0 == it.id)
    });
    // A plaintext peer URL means that `etcd cluster init` or `secure` has not finished.
    let Some(own) = own.filter(|it| it.peer_urls.iter().all(|url| url.starts_with("https://")))
    else {
        if options.address.is_some() || options.token.is_some() {
            return Err("--address and --token need a member with readable data that was set up with etcd cluster. Otherwise, run \
                        etcdctl member update, and change its settings"
                .into());
        }
        return Ok(None);
    };
    let known = host.store.load().ok().flatten();
    let has_own_certificates = config.peer_tls.auto_tls
        || config.peer_tls.cert_file.is_some() && !host.is_configured(&config);
    if has_own_certificates {
        if options.address.is_some() || options.token.is_some() {
            return Err("this member has certificates of your own: run etcdctl member update, and change its settings".into());
        }
        return Ok(None);
    }
    if !is_enrolled {
        return Err("this member needs certificates, but has none. If its cluster was set up with etcd cluster, add --token - <<< TOKEN with a token \
                    from etcd cluster invite; otherwise restore its TLS settings"
            .into());
    }
    let details = wanted_details(&config, own, known.as_ref(), options.address.as_deref())?;
    check_address(&config, &details, options.address.is_some()).await?;
    let (pki, state) = plan_pki(host, known, identity, options.token.as_deref(), &details).await?;
    let registered = state
        .as_ref()
        .map(|it| wanted_details(&config, own, Some(it), options.address.as_deref()));
    let details = registered.transpose()?.unwrap_or(details);

    let is_misconfigured = !host.is_configured(&config)
        || config.member.name != details.name
        || !advertises(&config, &details);
    let mut settings = None;
    if is_misconfigured {
        reject_yaml(&config)?;
        let mut lost = Vec::new();
        if !host.is_configured(&config) {
            lost = host.lost_settings()?;
            let planned = host.edit_settings(&server_changes(&lost.iter().cloned().collect()))?;
            require_room(&planned.config, own.is_learner)?;
            host.report.note("only the variables that were set for the cluster are restored: etcd cluster set shows how this host differs");
        }
        let moved = moved(&config, &details)?;
        let mut changes = join::settings(
            host,
            &moved,
            &details,
            &members_without(&members, own),
            &lost,
        )?;
        if host.is_configured(&config) {
            // The first advertised URL has the old address, so only the others are kept.
            let others = config
                .cluster
                .advertise_client_urls
                .iter()
                .skip(1)
                .map(Url::to_string);
            let urls = url_list([details.client_url.clone()].into_iter().chain(others));
            changes.retain(|(name, _)| *name != ADVERTISED);
            changes.push((ADVERTISED, urls));
        }
        if moved.listen.metrics_urls != config.listen.metrics_urls {
            changes.push((
                METRICS,
                url_list(moved.listen.metrics_urls.iter().map(Url::to_string)),
            ));
        }
        settings = Some(changes);
    }
    Ok(Some(HostRepair {
        member: own.clone(),
        details,
        pki,
        changes: settings,
        has_archiver: service::is_started(ARCHIVER).await?,
    }))
}

impl HostRepair {
    pub(crate) fn repairs_pki(&self) -> bool {
        !matches!(self.pki, PkiRepair::None)
    }

    /// Lists the host's repair around the `data` steps, which need working settings. The steps that
    /// need a running member come last.
    pub(crate) fn list_around<'a>(&'a self, data: Steps<'a>, steps: &mut Steps<'a>) -> Outcome {
        let (host, details) = (steps.host, &self.details);
        if self.changes.is_some() || self.repairs_pki() {
            // A running agent would register the host with the old settings, and its sandbox may
            // still hold a directory that was replaced.
            steps.stop(AGENT);
        }
        self.list_pki(steps);
        let mut is_changed = host.needs_restart()?;
        if let Some(changes) = &self.changes {
            is_changed |= steps.configure(changes.clone(), true)?;
        }
        let what = format!(
            "register this host as {} at {}",
            details.name, details.peer_address
        );
        steps.change_pki(what, |state| state.describe(|it| it.clone_from(details)));
        steps.run_agent();
        steps.append(data);
        steps.await_turn_if_outdated();
        steps.start_member();
        let urls = [peer_url(details)];
        if !self.member.peer_urls.contains(&urls[0]) {
            // Raft works even if only this member can open connections, so this member counts
            // towards the quorum for the update.
            steps.change(
                format!("change the member's peer URL to {}", urls[0]),
                async move {
                    let api = Api::new(host, &host.store.state()?);
                    api.update_member(self.member.id, &urls).await
                },
            );
            steps.note("applications that list the old address need the new one: repeat their etcd cert issue commands");
        }
        steps.wait_for(MEMBER);
        steps.announce();
        if is_changed && self.has_archiver {
            steps.stop(ARCHIVER);
            steps.start(ARCHIVER);
        }
        steps.conclude(async { Ok(host.describe_member(details)) });
        Ok(())
    }

    fn list_pki<'a>(&'a self, steps: &mut Steps<'a>) {
        let (store, suffix) = (&steps.host.store, data::suffix("repair"));
        match &self.pki {
            PkiRepair::None => {}
            PkiRepair::Merge(fetched) => {
                steps.change("fetch the PKI changes that this host has missed", async {
                    Ok(store.update(etcd_pki::now(), |state| state.merge_from(fetched))?)
                });
            }
            PkiRepair::Adopt(fetched) => {
                steps.change(
                    "restore this host's current key, and fetch the CAs",
                    async move {
                        store.set_keys_aside(&suffix)?;
                        Ok(store.adopt(fetched)?)
                    },
                );
            }
            PkiRepair::Enroll(enrollment) => {
                steps.then(async move { Ok(store.set_keys_aside(&suffix)?) });
                steps.enroll(enrollment, &self.details);
                let (key, address) = (enrollment.key.id(), &self.details.peer_address);
                steps.change_pki("stop trusting this host's former keys", move |state| {
                    state
                        .registry
                        .remove_hosts(|id, it| id != key && it.peer_address == *address)
                });
            }
        }
    }
}

/// Fails if the member would ignore the variables that a repair writes.
pub(super) fn reject_yaml(config: &Config) -> Outcome {
    match pitfalls::yaml_on_enrolled_host(&config.settings) {
        Some(problem) => Err(problem.to_string().into()),
        None => Ok(()),
    }
}

/// Fails if the quota has been lost with the other settings, and the data exceeds the default.
fn require_room(config: &Config, is_learner: bool) -> Outcome {
    let peeked = store::peek(&RealDisk, &config.member.member_dir());
    let problem = peeked
        .ok()
        .and_then(|it| quota::problem(config, it.content_bytes, is_learner));
    match problem.filter(|it| it.is_critical()) {
        Some(problem) => Err(format!("{problem}, and repeat this command").into()),
        None => Ok(()),
    }
}

fn members_without(members: &[ClusterMember], own: &ClusterMember) -> Vec<ClusterMember> {
    members
        .iter()
        .filter(|it| it.id != own.id)
        .cloned()
        .collect()
}

fn advertises(config: &Config, details: &HostDetails) -> bool {
    let url = peer_url(details);
    config
        .cluster
        .advertise_peer_urls
        .iter()
        .any(|it| it.to_string() == url)
        && config.listen.peer_urls.iter().any(Url::is_tls)
}

fn wanted_details(
    config: &Config,
    own: &ClusterMember,
    state: Option<&PkiState>,
    address: Option<&str>,
) -> Outcome<HostDetails> {
    let recorded = state
        .and_then(|it| it.own().ok())
        .map(|it| it.details.clone());
    let mut details = recorded.unwrap_or_else(|| HostDetails {
        name: config.member.name.clone(),
        names: known_names(config),
        ..HostDetails::default()
    });
    let mut urls = own.peer_urls.iter();
    let peer = urls
        .clone()
        .find(|url| authority_of(url) == details.peer_address)
        .or(urls.next());
    let peer = Url::parse(peer.ok_or("this member has no peer URL")?)?;
    let client = [&details.client_url]
        .into_iter()
        .chain(&own.client_urls)
        .find_map(|url| Url::parse(url).ok());
    let client = client.ok_or("this member has never served clients: repeat etcd cluster join")?;
    let address = address.unwrap_or(peer.host());
    let at = |url: &Url| authority(address, url.host_port().unwrap_or_default().1);
    if details.peer_address != at(&peer) {
        let old = Url::parse(&peer_url(&details))
            .ok()
            .filter(|it| !network::is_loopback(it.host()));
        details
            .names
            .retain(|name| old.as_ref().is_none_or(|old| old.host() != name));
        (details.peer_address, details.client_url) =
            (at(&peer), format!("https://{}", at(&client)));
    }
    details.names.insert(address.to_owned());
    // A name in intact settings is the operator's choice.
    if config.is_enrolled() && config.settings.is_set("name") {
        details.name.clone_from(&config.member.name);
    } else if state.is_none() && !own.name.is_empty() {
        details.name.clone_from(&own.name);
    }
    Ok(HostDetails {
        prepared: true,
        ..details
    })
}

/// Whether this host does not have the IP address in a URL.
fn is_foreign(url: &Url) -> bool {
    url.host()
        .parse::<IpAddr>()
        .is_ok_and(|it| !it.is_unspecified() && !is_local(it))
}

async fn check_address(config: &Config, details: &HostDetails, is_given: bool) -> Outcome {
    let url = Url::parse(&peer_url(details))?;
    // Behind NAT, the member listens on another address than it advertises.
    let was_own = config
        .listen
        .peer_urls
        .iter()
        .any(|it| it.host() == url.host());
    if !is_given && was_own && is_foreign(&url) {
        let candidates = match network::only_address() {
            Ok(address) => format!("pass --address {address}"),
            Err(error) => error.to_string(),
        };
        return Err(format!(
            "this host no longer has the address {}: {candidates}",
            url.host()
        )
        .into());
    }
    if is_given && !advertises(config, details) {
        network::require_own(&details.peer_address).await?;
    }
    Ok(())
}

/// The configuration without listeners on addresses that the host has lost.
fn moved(config: &Config, details: &HostDetails) -> Outcome<Config> {
    let (mut moved, new) = (config.clone(), Url::parse(&peer_url(details))?);
    let can_bind = new.host().parse().is_ok_and(is_local);
    let old = config.cluster.advertise_peer_urls.first().map(Url::host);
    let is_old = |url: &Url| {
        is_foreign(url)
            || config.is_enrolled() && Some(url.host()) == old && old != Some(new.host())
    };
    let listen = &mut moved.listen;
    listen.peer_urls.retain(|url| !is_old(url));
    listen.client_urls.retain(|url| !is_old(url));
    for url in listen
        .client_http_urls
        .iter_mut()
        .chain(&mut listen.metrics_urls)
        .filter(|url| is_old(url))
    {
        let port = url.host_port().unwrap_or_default().1.to_owned();
        *url = url.with_host(if can_bind { new.host() } else { "0.0.0.0" }, &port);
    }
    Ok(moved)
}

/// Decides how to repair the PKI. Also returns the repaired state, unless the repair is a new
/// enrollment.
async fn plan_pki(
    host: &Host,
    known: Option<PkiState>,
    identity: Option<HostIdentity>,
    token: Option<&str>,
    details: &HostDetails,
) -> Outcome<(PkiRepair, Option<PkiState>)> {
    let fetched = match &identity {
        Some(identity) => Box::pin(identity.fetch(known.as_ref().map(|it| &it.registry)))
            .await
            .ok(),
        None => None,
    };
    let is_same = |it: &PkiState| {
        fetched
            .as_ref()
            .is_none_or(|fetched| fetched.host_key.id() == it.host_key.id())
    };
    if let Some(known) = known.filter(|it| is_same(it) && it.own().is_ok_and(|it| !it.removed)) {
        let mut is_rejected = false;
        if let Some(fetched) = &fetched {
            if !known.registry.includes(&fetched.registry) {
                let mut merged = known;
                merged.merge_from(fetched)?;
                if merged.own()?.removed {
                    return Err(Error::Removed.into());
                }
                return Ok((PkiRepair::Merge(fetched.clone()), Some(merged)));
            }
        } else {
            for (_, other) in known
                .registry
                .current_hosts()
                .filter(|(id, _)| *id != known.host_key.id())
            {
                is_rejected |= matches!(
                    Box::pin(synchronize(&host.store, &other.peer_address)).await,
                    Err(Error::Removed)
                );
            }
        }
        if !is_rejected {
            return Ok((PkiRepair::None, Some(host.enrolled()?)));
        }
    }
    if let Some(fetched) = fetched {
        return Ok((PkiRepair::Adopt(fetched.clone()), Some(fetched)));
    }
    let source = TokenSource {
        token: token.map(str::to_owned),
        token_file: None,
    };
    let token = source.read()?.ok_or(
        "the other hosts are unreachable, or accept no key of this one. If etcd cluster status there still lists this member, add \
         --token - <<< TOKEN with a token from etcd cluster invite; if not, run etcd cluster leave --force",
    )?;
    let key = HostKey::generate()?;
    let _listener = network::listen(&details.peer_address, &token.addresses).await;
    let inviter = contact(&token, &key, details).await?;
    let id = data::stored(&host.service_config()?.config)?.map(|it| it.member_id.0);
    if !inviter.members.iter().any(|it| Some(it.id) == id) {
        return Err("this member is not in the token's cluster: run etcd cluster leave --force, then etcd cluster join".into());
    }
    Ok((
        PkiRepair::Enroll(Enrollment {
            inviter,
            token,
            key,
        }),
        None,
    ))
}
