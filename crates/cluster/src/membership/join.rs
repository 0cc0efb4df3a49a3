//! `etcd cluster join`.

use crate::api::{self, Api, deadline, label};
use crate::arguments::Join;
use crate::arguments::replace_option;
use crate::backup::ArchiveRequest;
use crate::backup::archiving::{Archiving, ArchivingHost};
use crate::cert::enrollment::{Enrollment, Inviter, contact, judge};
use crate::data;
use crate::host::network::{OwnAddressError, authority_of, listen, reach, source_address};
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{
    Changes, address_settings, initial_cluster, membership_settings, peer_url,
};
use crate::host::{Host, Outcome};
use crate::local_status::JOINING;
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps};
use crate::settings::apply::{advise_backups, catch_up as take_settings, keep_own_lines};
use crate::settings::member::prepare_start;
use crate::settings::values::server_changes;
use crate::standby::{self, STANDBY};
use crate::status::gather;
use crate::variables::METRICS;
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::Client;
use etcd_config::{Config, SETTINGS_FILE, ServiceConfig};
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{ClusterMember, Error, HostDetails, HostKey, Token};

pub(crate) struct JoinPlan {
    config: Config,
    details: HostDetails,
    /// `None`: the host is enrolled, and only gets `names`.
    enrollment: Option<Enrollment>,
    names: Vec<String>,
    inherited: Vec<(String, String)>,
    members: Vec<ClusterMember>,
    is_standby: bool,
    role: Role,
    archiving: Option<Archiving>,
}

/// What this host's member is before the command.
enum Role {
    Outsider {
        replaced: Option<ClusterMember>,
        has_unused_data: bool,
    },
    Learner,
    Voter,
}

pub(crate) async fn plan(host: &Host, options: Join) -> Outcome<JoinPlan> {
    let token = options
        .token
        .read()?
        .ok_or("the token is missing: run etcd cluster invite on a member, and here the command that it prints")?;
    host.begin()?;
    service::require(&[MEMBER, AGENT]).await?;
    let service = host.service_config()?;
    let stored = data::stored(&service.config)?;
    let journaled = host.read_journal::<Vec<(String, String)>>(JOINING)?;
    // A cluster of two has no quorum without the member that an interrupted join has left stopped.
    let is_unfinished = journaled.is_some()
        && host.is_configured(&service.config)
        && !service::is_ready(MEMBER).await?;
    let resumed = stored
        .as_ref()
        .filter(|stored| is_unfinished && !stored.is_unused);
    let (mut inherited, mut enrollment) = (journaled.unwrap_or_default(), None);
    let replace = options.replace.as_deref();
    let (details, members) = match host.store.load()? {
        Some(state) if token.belongs_to(&state.registry) => {
            let state = host.enrolled()?;
            let details = state.own()?.details.clone();
            options.identity.check_unchanged(&details)?;
            // After a recovery or a replacement, only the others know that this host is out.
            if let Some(address) = token.addresses.first()
                && let Err(Error::Removed) =
                    Box::pin(etcd_pki::synchronize(&host.store, address)).await
            {
                return Err(Error::Removed.into());
            }
            let members = match resumed {
                Some(stored) => {
                    let members = stored.membership.members();
                    members
                        .map(|member| api::member(member.to_wire()))
                        .collect()
                }
                None => Api::new(host, &state).members().await?,
            };
            (details, members)
        }
        Some(_) => {
            return Err(
                "this host belongs to another cluster: run etcd cluster leave first".into(),
            );
        }
        None => {
            host.require_unrestricted()?;
            host.require_accessible_pki()?;
            require_unused(&service.config, stored.as_ref())?;
            let source = source_address(&token.addresses).await;
            let detect = || source.ok_or_else(|| OwnAddressError::NoRoute(token.addresses.clone()));
            let details = options.identity.details(&service.config, detect)?;
            let key = host.host_key()?;
            let inviter = preflight(host, &token, &key, &details, replace).await?;
            inherited = inherit(host, &service, &inviter, &details)?;
            let members = inviter.members.clone();
            enrollment = Some(Enrollment {
                inviter,
                token,
                key,
            });
            (details, members)
        }
    };

    // Read the data again after listing the members, because an interrupted join may have left the
    // member starting.
    let stored = data::stored(&service.config)?;
    let own = members
        .iter()
        .find(|it| it.peer_urls.contains(&peer_url(&details)));
    let has_joined = own
        .zip(stored.as_ref())
        .is_some_and(|(own, it)| own.id == it.member_id.0 && !it.is_unused);
    let role = if has_joined && own.is_some_and(|own| !own.is_learner) {
        Role::Voter
    } else if has_joined || resumed.is_some() {
        Role::Learner
    } else {
        require_unused(&service.config, stored.as_ref())?;
        let replaced = find_replaced(&members, &details, replace)?.cloned();
        if let Some(dead) = &replaced {
            require_dead(dead, &details).await?;
        }
        let has_unused_data = stored.is_some() || !host.is_configured(&service.config);
        Role::Outsider {
            replaced,
            has_unused_data,
        }
    };
    match &role {
        Role::Voter if options.learner => {
            return Err(
                "this member is a voter: run etcd cluster leave, then join with --learner".into(),
            );
        }
        Role::Outsider { replaced, .. } if options.learner => {
            let limit = |settings: &[(String, String)]| {
                settings
                    .iter()
                    .find(|it| it.0 == "ETCD_MAX_LEARNERS")
                    .and_then(|it| it.1.parse().ok())
            };
            let own_limit = limit(&inherited).unwrap_or(service.config.learners_max());
            let limit = enrollment.as_ref().map_or(own_limit, |it| {
                own_limit.min(limit(&it.inviter.settings).unwrap_or(1))
            });
            standby::require_place(
                limit,
                members
                    .iter()
                    .filter(|it| Some(*it) != replaced.as_ref() && Some(*it) != own),
            )?;
        }
        _ => {}
    }
    // The request that added a learner decides whether the leader promotes it, so a repeated
    // command cannot change `--learner`.
    let is_added = matches!(role, Role::Learner)
        || own.is_some_and(|it| it.is_learner && it.name.is_empty()) && enrollment.is_none();
    if is_added && options.learner != host.read_journal::<()>(STANDBY)?.is_some() {
        let how = if options.learner { "without" } else { "with" };
        return Err(format!("this host has joined {how} --learner: repeat that command, or run etcd cluster leave first. etcdctl member promote makes a standby a voter").into());
    }
    let mut archiving = None;
    if let Some(location) = options.backup_to {
        let writer = match role {
            Role::Outsider { .. } => ArchivingHost::Joining,
            Role::Learner | Role::Voter => ArchivingHost::Member {
                config: &service.config,
                is_replaced: false,
            },
        };
        let request = ArchiveRequest {
            location,
            lines: Vec::new(),
            is_named_here: true,
            allows_unencrypted: options.allow_unencrypted,
        };
        archiving = Some(Archiving::plan(host, request, writer).await?);
    }
    Ok(JoinPlan {
        config: service.config,
        details,
        enrollment,
        names: options.identity.san,
        inherited,
        members,
        is_standby: options.learner,
        role,
        archiving,
    })
}

impl Plan for JoinPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let Self {
            config, details, ..
        } = self;
        match &self.enrollment {
            Some(enrollment) => {
                steps.then(async { host.write_journal(JOINING, &self.inherited) });
                steps.enroll(enrollment, details);
            }
            None => steps.add_names(&self.names),
        }
        steps.run_agent();
        if let Role::Outsider {
            replaced,
            has_unused_data,
        } = &self.role
        {
            steps.then(async { keep_own_lines(host, self.archiving.is_some()) });
            if let Some(archiving) = &self.archiving {
                steps.then(archiving.check_enrolled(host));
            }
            steps.then(async {
                if !self.is_standby {
                    return host.clear_journal(STANDBY);
                }
                require_no_witness(host, config, &self.members).await?;
                host.write_journal(STANDBY, &())
            });
            if let Some(dead) = replaced {
                self.remove(dead, steps);
            }
            if *has_unused_data {
                steps.set_aside_unused(config, "join");
            }
            self.become_learner(steps)?;
        } else if !host.is_configured(config) {
            // The host has already joined, but its settings have been overwritten since.
            steps.configure(
                settings(host, config, details, &self.members, &host.lost_settings()?)?,
                true,
            )?;
        }
        steps.then(prepare_start(host));
        steps.await_turn_if_outdated();
        steps.start_member();
        if self.is_standby {
            steps.then(catch_up(host, config, details, true));
        } else if !matches!(self.role, Role::Voter) {
            steps.change(
                "catch up and become a voting member",
                catch_up(host, config, details, false),
            );
        }
        steps.wait_for(MEMBER);
        steps.announce();
        steps.then(async { host.clear_journal(JOINING) });
        if let Some(archiving) = &self.archiving {
            archiving.list(host, steps)?;
        }
        steps.then(take_settings(host));
        if self.is_standby {
            return Ok(steps.confirm(format!(
                "Member {} is a standby. etcd cluster status shows its lag.",
                details.name
            )));
        }
        steps.conclude(async { Ok(host.describe_member(details)) });
        steps.then(advise_backups(host));
        steps.then(warn_of_two_voters(host, config));
        Ok(())
    }
}

impl JoinPlan {
    fn remove<'a>(&'a self, dead: &'a ClusterMember, steps: &mut Steps<'a>) {
        let (host, name) = (steps.host, label(dead));
        // Update the PKI first, because a repeated command cannot find the member once it is
        // removed.
        steps.change_pki(format!("stop trusting the host of {name}"), |state| {
            let key = state.host_key.id().to_owned();
            let is_dead = |it: &HostDetails| {
                dead.peer_urls
                    .iter()
                    .any(|url| authority_of(url) == it.peer_address)
            };
            state
                .registry
                .remove_hosts(|id, it| id != key && is_dead(it));
        });
        steps.change(format!("remove member {name}"), async {
            others(host)?.remove_member(dead.id, &self.members).await
        });
        steps.note("the replaced host had the CA keys. If others can get at its disk, run etcd cert rotate-ca");
    }

    fn become_learner<'a>(&'a self, steps: &mut Steps<'a>) -> Outcome {
        let (host, urls) = (steps.host, [peer_url(&self.details)]);
        let is_added = |member: &ClusterMember| member.peer_urls == urls && member.name.is_empty();
        if !self.members.iter().any(is_added) {
            steps.change(format!("add {} as a learner", urls[0]), async move {
                let add =
                    async |client: &Client| add_learner(client, &urls, !self.is_standby).await;
                others(host)?
                    .call("for the cluster to accept a learner", add)
                    .await
            });
        }
        let changes = |members: &[ClusterMember]| {
            settings(host, &self.config, &self.details, members, &self.inherited)
        };
        let expected = host.edit_settings(&changes(&self.members)?)?.summary();
        steps.expect(expected, async move {
            // Another host may have joined in the meantime.
            let members = others(host)?.members().await?;
            host.configure(&changes(&members)?, true).await.map(drop)
        });
        Ok(())
    }
}

fn others(host: &Host) -> Outcome<Api<'_>> {
    Ok(Api::of_others(host, &host.store.state()?).with_long_timeout())
}

async fn warn_of_two_voters(host: &Host, config: &Config) -> Outcome {
    let members = Api::new(host, &host.store.state()?).members().await?;
    let has_witness = data::stored(config)?.is_some_and(|it| it.membership.witness().is_some());
    if members.iter().filter(|it| !it.is_learner).count() == 2 && !has_witness {
        host.report.note("two members tolerate no failure: if either is down, so is the cluster. Add a third, or a witness");
    }
    Ok(())
}

/// Fails if the cluster has a witness. The check uses the peer ports, so this host must be enrolled
/// already.
async fn require_no_witness(host: &Host, config: &Config, members: &[ClusterMember]) -> Outcome {
    let voters = members.iter().filter(|it| !it.is_learner);
    let voters = Vec::from_iter(voters.map(|it| Member {
        id: it.id,
        peer_urls: it.peer_urls.clone(),
        ..Member::default()
    }));
    if gather(&PeerPorts::new(host, config)?, &voters)
        .await
        .has_witness()
    {
        return Err("a cluster with a witness can have no standby: remove the witness and repeat this command, or run etcd cluster leave here".into());
    }
    Ok(())
}

fn require_unused(config: &Config, stored: Option<&StoredMember>) -> Outcome {
    if stored.is_some_and(|it| !it.is_unused) {
        let directory = config.member.member_dir();
        return Err(format!(
            "this host's member has data in {}. If it is no longer needed, set it aside with etcd cluster leave --force. To enable \
             TLS on a member of the token's cluster, run etcd cluster secure - <<< TOKEN",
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
            return Err(format!("member {name} has the address {address}: correct --address, or pass {} if it is dead", replace_option(&name)).into());
        }
        if member.name == own.name {
            return Err(format!(
                "a member is already named {name}: pass --name, or {} if it is dead",
                replace_option(&name)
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

/// Checks the token, the names, the clocks and the connections to and from all members. Changes
/// nothing.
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
        let address = member.peer_urls.first().map_or("", |url| authority_of(url));
        // A second dead member is acceptable while the cluster has a quorum. A member counts as
        // dead only if the inviter cannot reach it either.
        if replaced.is_some()
            && reach(&member.peer_urls).await.is_err()
            && Box::pin(etcd_pki::check(&inviter.address, token, key, address))
                .await?
                .callback_error
                .is_some()
        {
            host.report.note(format!(
                "member {name} is unreachable too: start or replace it next"
            ));
            continue;
        }
        for urls in [&member.peer_urls, &member.client_urls] {
            reach(urls).await.map_err(|error| {
                format!("cannot connect to member {name} ({error}): open that port, or pass {} if it is dead", replace_option(&name))
            })?;
        }
        if address != inviter.address {
            match Box::pin(etcd_pki::check(address, token, key, &own.peer_address)).await {
                Ok(checked) => judge(&name, &checked, own)?,
                // The member's host may have no agent, or may not know the token yet.
                Err(error @ (Error::Unreachable(_) | Error::Invalid(_))) => {
                    host.report.note(format!("the clock of {name} and its connection to this host were not checked: {error}"));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(inviter)
}

/// Fails unless the inviter can reach this host's client port, which commands on other hosts will
/// use.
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
fn inherit(
    host: &Host,
    service: &ServiceConfig,
    inviter: &Inviter,
    own: &HostDetails,
) -> Outcome<Vec<(String, String)>> {
    let host_of = |address: &str| format!("//{}:", address.rsplit_once(':').unwrap_or_default().0);
    let mut inherited = inviter.settings.clone();
    inherited.retain(|(name, _)| service.variable(name).is_none());
    for (name, value) in &mut inherited {
        if name == METRICS {
            *value = value.replace(&host_of(&inviter.address), &host_of(&own.peer_address));
        }
        host.check_value(name, value, "").map_err(|error| {
            format!("this host cannot take a setting of the cluster. {error}. Set it in {SETTINGS_FILE}, and repeat this command")
        })?;
    }
    Ok(inherited)
}

pub(crate) fn settings(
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
    changes.extend(host.tls_changes()?);
    changes.extend(server_changes(&inherited.iter().cloned().collect()));
    Ok(changes)
}

async fn add_learner(
    client: &Client,
    urls: &[String],
    promote: bool,
) -> Result<(), etcd_client::Error> {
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
        promote,
    };
    client.member_add(request, deadline()).await.map(drop)
}

/// Waits until the leader has promoted the learner, or a standby is ready.
async fn catch_up(host: &Host, config: &Config, own: &HostDetails, is_standby: bool) -> Outcome {
    let (api, url) = (Api::of_others(host, &host.store.state()?), peer_url(own));
    let mut wait = service::StartWait::begin();
    loop {
        let members = api.members().await?;
        let member = members.iter().find(|it| it.peer_urls.contains(&url));
        let member = member.ok_or(
            "the learner has been removed: run etcd cluster leave --force, then join again",
        )?;
        if is_standby && service::is_ready(MEMBER).await? {
            return Ok(());
        }
        // Ask the member itself too: it learns of its promotion after the leader, and rejects most
        // requests until then.
        let serves =
            async || api::members(&api::connect(&host.store, &own.client_url).await?).await;
        if !member.is_learner && Box::pin(serves()).await.is_ok() {
            return Ok(());
        }
        // With several learners allowed, another host may have been added since the settings were
        // written.
        if member.name.is_empty() && data::stored(config)?.is_none() {
            let changes = settings(host, config, own, &members, &[])?;
            if host.configure(&changes, true).await? {
                host.start_member().await?;
            }
        }
        host.check_start(MEMBER, &mut wait).await?;
    }
}
