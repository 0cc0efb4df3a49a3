//! `etcd cluster join`.

use std::collections::BTreeSet;
use std::time::Instant;

use super::api::{self, Api, deadline, label};
use super::arguments::Join;
use super::data;
use super::enrollment::{Inviter, contact, judge};
use super::host::{Host, Outcome};
use super::network::{authority_of, listen, reach, source_address};
use super::service::{self, AGENT, MEMBER};
use super::settings::{
    Changes, INHERITED, METRICS, address_settings, initial_cluster, membership_settings, peer_url,
};
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::Client;
use etcd_config::{Config, ServiceConfig};
use etcd_datadir::migration::StoredMember;
use etcd_pki::{ClusterMember, Error, HostDetails, HostKey, PkiState, Token};

/// The journal entry with the inherited settings.
const JOURNAL: &str = "join";

pub(super) async fn run(host: &Host, options: Join) -> Outcome {
    let token = options
        .token
        .read()?
        .ok_or("the token is missing: create one with etcd cluster invite on a member")?;
    host.begin()?;
    service::require(&[MEMBER, AGENT]).await?;
    let service = host.service_config()?;
    let stored = data::stored(&service.config)?;
    if let Some(location) = &options.backup_to {
        host.plan_backup(location)?;
    }
    let replace = options.replace.as_deref();
    let (details, members) = match host.store.load()? {
        Some(state) if token.belongs_to(&state.registry) => {
            let state = host.enrolled()?;
            let details = state.own()?.details.clone();
            options.identity.check_unchanged(&details)?;
            let add = |state: &mut PkiState| {
                state.describe(|it| it.names.extend(options.identity.san.clone()))
            };
            host.change_pki("add the names to this host's certificates", add)
                .await?;
            // After a recovery or a replacement, only the others know that this host is out.
            if let (Some(address), false) = (token.addresses.first(), host.is_dry_run())
                && let Err(Error::Removed) =
                    Box::pin(etcd_pki::synchronize(&host.store, address)).await
            {
                return Err(Error::Removed.into());
            }
            // A cluster of two has no quorum without the member that an interrupted join has left stopped.
            let is_unfinished = host
                .read_journal::<Vec<(String, String)>>(JOURNAL)?
                .is_some();
            if is_unfinished
                && stored.as_ref().is_some_and(|it| !it.is_unused)
                && host.is_configured(&service.config)
            {
                host.run_agent().await?;
                host.start_member(false).await?;
            }
            (details, Api::new(host, &state).members().await?)
        }
        Some(_) => {
            return Err(
                "this host belongs to another cluster: run etcd cluster leave first".into(),
            );
        }
        None => {
            require_unused(&service.config, stored.as_ref())?;
            let source = source_address(&token.addresses).await;
            let detect = || {
                source
                    .map(|it| it.to_string())
                    .ok_or_else(|| format!("there is no route to {}", token.addresses.join(" or ")))
            };
            let details = options.identity.details(&service.config, detect)?;
            let key = host.host_key()?;
            let inviter = preflight(host, &token, &key, &details, replace).await?;
            let inherited = inherit(&service, &inviter, &details);
            host.plan(&settings(
                host,
                &service.config,
                &details,
                &inviter.members,
                &inherited,
            )?)?;
            host.write_journal(JOURNAL, &inherited)?;
            host.enroll(&inviter, &token, &key, &details).await?;
            (details, inviter.members)
        }
    };
    host.run_agent().await?;

    // After the member list, because an interrupted join may have left the member starting.
    let stored = data::stored(&service.config)?;
    let own = members
        .iter()
        .find(|it| it.peer_urls.contains(&peer_url(&details)));
    let has_joined = own
        .zip(stored.as_ref())
        .is_some_and(|(own, it)| own.id == it.member_id.0 && !it.is_unused);
    if !has_joined {
        require_unused(&service.config, stored.as_ref())?;
        become_learner(host, &service.config, &details, &members, replace).await?;
    }
    // Its settings may have been overwritten since.
    let mut is_changed = false;
    if has_joined && !host.is_configured(&service.config) {
        let plan = host.plan(&settings(host, &service.config, &details, &members, &[])?)?;
        is_changed = host.configure(plan, true).await?;
    }
    host.start_member(is_changed).await?;
    if !has_joined || own.is_some_and(|it| it.is_learner) {
        host.step(
            "catch up and become a voting member",
            catch_up(host, &service.config, &details),
        )
        .await?;
    }
    host.wait_for(MEMBER).await?;
    host.announce().await?;
    host.clear_journal(JOURNAL)?;
    if let Some(location) = &options.backup_to {
        // Only an enrolled host knows whether the cluster has an archive key.
        if !host.is_dry_run() || host.store.load()?.is_some() {
            host.check_backup(location, &BTreeSet::new()).await?;
        }
        host.archive_to(location).await?;
    }
    host.describe_member(&details);
    if !host.is_dry_run() {
        let members = Api::new(host, &host.store.state()?).members().await?;
        let has_witness = data::stored(&host.service_config()?.config)?
            .is_some_and(|it| it.membership.witness().is_some());
        if members.iter().filter(|it| !it.is_learner).count() == 2 && !has_witness {
            host.report.note("two members tolerate no failure: if either is down, so is the cluster. Add a third, or a witness");
        }
    }
    Ok(())
}

fn require_unused(config: &Config, stored: Option<&StoredMember>) -> Outcome {
    if stored.is_some_and(|it| !it.is_unused) {
        let directory = config.member.member_dir();
        return Err(format!(
            "this host's member has data in {}. If it is no longer needed, set it aside with etcd cluster leave --force. To enable \
             TLS on a member of the token's cluster, run etcd cluster secure TOKEN",
            directory.display()
        )
        .into());
    }
    data::check_movable(config)
}

/// The member to remove first, after checking that the new one fits in.
fn find_replaced<'a>(
    members: &'a [ClusterMember],
    own: &HostDetails,
    replace: Option<&str>,
) -> Outcome<Option<&'a ClusterMember>> {
    let is_named = |it: &&ClusterMember| {
        Some(&*it.name) == replace || Some(&*format!("{:x}", it.id)) == replace
    };
    let replaced = members.iter().find(is_named);
    // A learner that has not started is the one that an interrupted join has added.
    let others = members
        .iter()
        .filter(|it| Some(*it) != replaced && !(it.is_learner && it.name.is_empty()));
    for member in others {
        let name = label(member);
        if member
            .peer_urls
            .iter()
            .any(|url| authority_of(url) == own.peer_address)
        {
            let address = &own.peer_address;
            return Err(format!("member {name} has the address {address}: correct --address, or pass --replace {name} if it is dead").into());
        }
        if member.name == own.name {
            return Err(format!(
                "a member is already named {name}: pass --name, or --replace {name} if it is dead"
            )
            .into());
        }
    }
    Ok(replaced)
}

async fn require_dead(member: &ClusterMember, own: &HostDetails) -> Outcome {
    let is_here = member
        .peer_urls
        .iter()
        .any(|url| authority_of(url) == own.peer_address);
    if !is_here && reach(&member.peer_urls).await.is_ok() {
        let name = label(member);
        return Err(format!("member {name} is running: join without --replace, then run etcd cluster leave on {name}").into());
    }
    Ok(())
}

/// Checks the token, the names, the clocks and the connections to and from all members. Changes nothing.
async fn preflight(
    host: &Host,
    token: &Token,
    key: &HostKey,
    own: &HostDetails,
    replace: Option<&str>,
) -> Outcome<Inviter> {
    let listener = listen(&own.peer_address, &token.addresses).await;
    let inviter = contact(token, key, own).await?;
    let replaced = find_replaced(&inviter.members, own, replace)?;
    if listener.as_ref().is_some_and(|it| it.accept().is_err()) {
        return Err(format!(
            "{} leads to another host: correct --address",
            own.peer_address
        )
        .into());
    }
    check_client_port(&inviter, token, key, own).await?;
    match (replaced, replace) {
        (Some(member), _) => require_dead(member, own).await?,
        (None, Some(name)) => {
            let names: Vec<_> = inviter.members.iter().map(label).collect();
            return Err(format!(
                "there is no member {name} to replace; the members are {}",
                names.join(", ")
            )
            .into());
        }
        (None, None) => {}
    }
    if inviter
        .members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .any(|url| url.starts_with("http://"))
    {
        return Err("the cluster still uses plaintext between members: finish etcd cluster secure on all of them first".into());
    }
    for member in inviter
        .members
        .iter()
        .filter(|it| Some(*it) != replaced && !it.is_learner)
    {
        let name = label(member);
        for urls in [&member.peer_urls, &member.client_urls] {
            reach(urls).await.map_err(|error| {
                format!("cannot connect to member {name} ({error}): open that port, or pass --replace {name} if it is dead")
            })?;
        }
        let address = member.peer_urls.first().map_or("", |url| authority_of(url));
        if address != inviter.address {
            match Box::pin(etcd_pki::check(address, token, key, &own.peer_address)).await {
                Ok(checked) => judge(&name, &checked, own)?,
                // It may have no agent, or not know the token yet.
                Err(error @ (Error::Unreachable(_) | Error::Invalid(_))) => {
                    host.report.note(format!("the clock of {name} and its connection to this host were not checked: {error}"));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(inviter)
}

/// Other hosts run their commands against this member's client port.
async fn check_client_port(
    inviter: &Inviter,
    token: &Token,
    key: &HostKey,
    own: &HostDetails,
) -> Outcome {
    let address = authority_of(&own.client_url);
    let _listener = listen(address, &token.addresses).await;
    let checked = Box::pin(etcd_pki::check(&inviter.address, token, key, address)).await?;
    match checked.callback_error {
        None => Ok(()),
        Some(error) => Err(format!(
            "{} cannot connect to this host's client port at {address} ({error}): open that port",
            inviter.address
        )
        .into()),
    }
}

/// The cluster's settings that this host does not set itself.
fn inherit(service: &ServiceConfig, inviter: &Inviter, own: &HostDetails) -> Vec<(String, String)> {
    let host_of = |address: &str| format!("//{}:", address.rsplit_once(':').unwrap_or_default().0);
    let missing = inviter
        .settings
        .iter()
        .filter(|(name, _)| service.variable(name).is_none());
    let adapted = missing.map(|(name, value)| {
        if name == METRICS {
            (
                name.clone(),
                value.replace(&host_of(&inviter.address), &host_of(&own.peer_address)),
            )
        } else {
            (name.clone(), value.clone())
        }
    });
    adapted.collect()
}

pub(super) fn settings(
    host: &Host,
    config: &Config,
    own: &HostDetails,
    members: &[ClusterMember],
    inherited: &[(String, String)],
) -> Outcome<Changes> {
    let urls = [peer_url(own)];
    let others = members
        .iter()
        .filter(|it| it.peer_urls != urls && it.name != own.name);
    let others: Vec<_> = others.map(|it| (label(it), &it.peer_urls)).collect();
    let listed = others
        .iter()
        .map(|(name, urls)| (&**name, &urls[..]))
        .chain([(&*own.name, &urls[..])]);
    let mut changes = address_settings(config, own)?;
    changes.extend(membership_settings(
        &urls,
        initial_cluster(listed),
        "existing",
    ));
    changes.extend(host.tls_settings());
    let known = inherited.iter().filter_map(|(name, value)| {
        Some((INHERITED.into_iter().find(|it| it == name)?, value.clone()))
    });
    changes.extend(known);
    Ok(changes)
}

async fn become_learner(
    host: &Host,
    config: &Config,
    own: &HostDetails,
    members: &[ClusterMember],
    replace: Option<&str>,
) -> Outcome {
    let api = host
        .store
        .load()?
        .map(|state| Api::of_others(host, &state).with_long_timeout());
    // Only steps use it, and a dry run takes none.
    let api = || api.as_ref().ok_or("this host is not enrolled");
    let urls = [peer_url(own)];
    if let Some(dead) = find_replaced(members, own, replace)? {
        require_dead(dead, own).await?;
        // First, because a repeated command no longer finds the member.
        host.change_pki(
            format!("stop trusting the host of {}", label(dead)),
            |state| {
                let key = state.host_key.id().to_owned();
                let is_dead = |it: &HostDetails| {
                    dead.peer_urls
                        .iter()
                        .any(|url| authority_of(url) == it.peer_address)
                };
                state
                    .registry
                    .remove_hosts(|id, it| id != key && is_dead(it));
            },
        )
        .await?;
        host.step(format!("remove member {}", label(dead)), async {
            api()?.remove_member(dead.id, members).await
        })
        .await?;
        host.report.note("the replaced host had the CA keys. If others can get at its disk, run etcd cert rotate-ca");
    }
    if !host.is_configured(config) || data::stored(config)?.is_some_and(|it| it.is_unused) {
        host.set_aside_unused(config, "join").await?;
    }
    if !members
        .iter()
        .any(|it| it.peer_urls == urls && it.name.is_empty())
    {
        let add = async {
            api()?
                .call("for the cluster to accept a learner", async |client| {
                    add_learner(client, &urls).await
                })
                .await
        };
        host.step(format!("add {} as a learner", urls[0]), add)
            .await?;
    }
    let current = if host.is_dry_run() {
        members.to_vec()
    } else {
        api()?.members().await?
    };
    let inherited: Vec<_> = host.read_journal(JOURNAL)?.unwrap_or_default();
    host.configure(
        host.plan(&settings(host, config, own, &current, &inherited)?)?,
        true,
    )
    .await?;
    Ok(())
}

async fn add_learner(client: &Client, urls: &[String]) -> Result<(), etcd_client::Error> {
    let members = client
        .member_list(pb::MemberListRequest { linearizable: true }, deadline())
        .await?
        .members;
    if members.iter().any(|it| it.peer_ur_ls == urls) {
        return Ok(());
    }
    // A new member's first start needs the exact membership, so hosts join one at a time.
    if let Some(other) = members.iter().find(|it| it.awaits_promotion) {
        let (urls, id) = (other.peer_ur_ls.join(","), other.id);
        let text = format!(
            "{urls} is joining; if it has given up, run etcdctl member remove {id:x} on a member"
        );
        return Err(etcd_client::Error::Local(text));
    }
    let request = pb::MemberAddRequest {
        peer_ur_ls: urls.to_vec(),
        is_learner: true,
        promote: true,
    };
    client.member_add(request, deadline()).await.map(drop)
}

/// Waits until the leader has promoted the learner.
async fn catch_up(host: &Host, config: &Config, own: &HostDetails) -> Outcome {
    let (api, url) = (Api::of_others(host, &host.store.state()?), peer_url(own));
    let (began, mut shown) = (Instant::now(), Instant::now());
    loop {
        let members = api.members().await?;
        let member = members.iter().find(|it| it.peer_urls.contains(&url));
        let member = member.ok_or(
            "the learner has been removed: run etcd cluster leave --force, then join again",
        )?;
        // Its own view lags behind the leader's, and a learner rejects most requests.
        let serves =
            async || api::members(&api::connect(&host.store, &own.client_url).await?).await;
        if !member.is_learner && Box::pin(serves()).await.is_ok() {
            return Ok(());
        }
        // With several learners allowed, another host may have been added since the settings were written.
        if member.name.is_empty() && data::stored(config)?.is_none() {
            let plan = host.plan(&settings(host, config, own, &members, &[])?)?;
            if host.configure(plan, true).await? {
                host.start_member(true).await?;
            }
        }
        host.check_start(MEMBER, began, &mut shown).await?;
    }
}
