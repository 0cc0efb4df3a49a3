//! `etcd cluster secure`: moves a plaintext cluster to TLS in two rolling restarts.
//!
//! A member is first *prepared*: it gets certificates, so that it can connect to peers with either scheme. Once all are, each
//! one switches its peer URL to https. A run takes this host as far as the others allow, and never waits for an operator.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::api::{self, Api, deadline, label};
use super::arguments::Secure;
use super::data;
use super::enrollment::{Inviter, are_active, contact, known_names};
use super::host::{Host, Outcome};
use super::network::{authority_of, connected_clients};
use super::recover::others;
use super::service::{self, AGENT, MEMBER};
use super::settings::{Changes, initial_cluster, membership_settings, url_list, with_tls};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::{ClientLoad, ClientsRequest};
use etcd_client::Client;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{Channel, ClusterMember, HostDetails, HostKey, PkiState, Token, names};
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_platform::tls;

/// The lease that a host holds while it restarts its member. Granting an ID that exists fails, so it is a lock that needs no key.
const RESTART_LEASE: i64 = 0x6574_6364_2d74_6c73;
const RESTART_LEASE_SECONDS: i64 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const CAS_WITH_TOKEN: &str =
    "pass CAs on the first member only: the others get them with the token";

pub(super) async fn run(host: &Host, options: Secure) -> Outcome {
    let token = options.token.read()?;
    host.begin()?;
    service::require(&[MEMBER, AGENT]).await?;
    let config = host.service_config()?.config;
    let (own, others) = membership(&config)?;
    let supplied = options.authorities.import(host)?;
    let prepare = prepare_settings(host, &config);
    let is_prepared = match host.store.load()? {
        Some(state)
            if token
                .as_ref()
                .is_some_and(|it| !it.belongs_to(&state.registry)) =>
        {
            if !others.iter().chain([&own]).all(is_plaintext) {
                return Err("the token belongs to another cluster than this host's CAs".into());
            }
            if supplied.is_some() {
                return Err(CAS_WITH_TOKEN.into());
            }
            adopt(
                host,
                token.as_ref().ok_or("the token is missing")?,
                &state,
                &own,
            )
            .await?;
            false
        }
        Some(state)
            if supplied
                .as_ref()
                .map(|it| are_active(&state, it))
                .transpose()?
                == Some(false) =>
        {
            return Err("this cluster has other CAs: replace them with etcd cert rotate-ca".into());
        }
        Some(_) => host.enrolled()?.own()?.details.prepared,
        None => {
            let details = check_plaintext(host, &config, &own, &others, options.close_plaintext)?;
            host.plan(&prepare)?;
            let key = host.host_key()?;
            if let Some(token) = &token {
                if supplied.is_some() {
                    return Err(CAS_WITH_TOKEN.into());
                }
                let inviter = contact(token, &key, &details).await?;
                require_same_cluster(&inviter, &own)?;
                host.enroll(&inviter, token, &key, &details).await?;
            } else {
                for other in &others {
                    let address = other.peer_urls.first().map_or("", |url| authority_of(url));
                    if Box::pin(Channel::connect(address, &key)).await.is_ok() {
                        let name = label(other);
                        return Err(format!("{name} has already created the CAs: pass its token, or one from etcd cluster invite there").into());
                    }
                }
                host.create_pki(&details, supplied).await?;
            }
            false
        }
    };
    host.run_agent().await?;
    if !is_prepared {
        restart_in_turn(host, &config, &prepare, None).await?;
        host.change_pki("tell the other hosts that this one is prepared", |state| {
            state.describe(|it| it.prepared = true)
        })
        .await?;
    }
    host.announce().await?;

    let state = host.store.load()?;
    let is_ready = |member: &&ClusterMember| {
        let mut hosts = state.iter().flat_map(|it| it.registry.current_hosts());
        hosts.any(|(_, it)| {
            it.prepared
                && member
                    .peer_urls
                    .iter()
                    .any(|url| authority_of(url) == it.peer_address)
        })
    };
    let unprepared: Vec<_> = others
        .iter()
        .filter(|it| !is_ready(it))
        .map(label)
        .collect();
    host.report.field("unprepared", unprepared.clone());
    if !unprepared.is_empty() {
        let names = unprepared.join(", ");
        if options.close_plaintext {
            return Err(format!("run etcd cluster secure TOKEN on {names} first").into());
        }
        host.report.line(format_args!("Next, run etcd cluster secure TOKEN on {names}. Then run etcd cluster secure here again."));
        host.report.line("If a member has created CAs too, use only one of the two tokens: it replaces the other CAs.");
        let is_first = state
            .as_ref()
            .map_or(token.is_none(), |it| it.registry.hosts.len() == 1);
        return if is_first {
            host.offer_token("secure", unprepared.len()).await
        } else {
            Ok(())
        };
    }
    let listening = config
        .listen
        .client_urls
        .iter()
        .chain(&config.listen.client_http_urls);
    let open: Vec<_> = listening.filter(|url| !url.is_tls()).cloned().collect();
    if options.close_plaintext && !open.is_empty() {
        name_plaintext_clients(host, &open).await;
    }
    switch(host, &config, &own, &others, options.close_plaintext).await?;
    say_what_remains(host, options.close_plaintext)
}

fn require_same_cluster(inviter: &Inviter, own: &ClusterMember) -> Outcome {
    if inviter
        .members
        .iter()
        .any(|it| it.id == own.id && it.peer_urls == own.peer_urls)
    {
        return Ok(());
    }
    Err("the token belongs to another cluster than this member".into())
}

/// Replaces this host's CAs with those of a host that began at the same time. No member depends on either yet.
async fn adopt(host: &Host, token: &Token, state: &PkiState, own: &ClusterMember) -> Outcome {
    let details = HostDetails {
        prepared: false,
        ..state.own()?.details.clone()
    };
    let key = HostKey::generate()?;
    let inviter = contact(token, &key, &details).await?;
    require_same_cluster(&inviter, own)?;
    if !state.registry.certificates.is_empty() {
        host.report.note("this host's CAs are replaced: issue the applications' credentials again, into new directories");
    }
    host.stop(AGENT).await?;
    let set_aside = async { Ok(host.store.set_keys_aside(&data::suffix("secure"))?) };
    host.step("set this host's own CAs aside", set_aside)
        .await?;
    host.enroll(&inviter, token, &key, &details).await
}

fn stored(config: &Config) -> Outcome<StoredMember> {
    Ok(data::stored(config)?
        .ok_or("this host has no member with data: use etcd cluster init or join")?)
}

fn membership(config: &Config) -> Outcome<(ClusterMember, Vec<ClusterMember>)> {
    let stored = stored(config)?;
    let own = stored
        .membership
        .member(stored.member_id)
        .ok_or("this member has been removed from its cluster")?;
    Ok((api::member(own.to_wire()), others(&stored)))
}

fn is_plaintext(member: &ClusterMember) -> bool {
    member
        .peer_urls
        .iter()
        .any(|url| url.starts_with("http://"))
}

/// Checks that there is something to secure, and returns this host's details.
fn check_plaintext(
    host: &Host,
    config: &Config,
    own: &ClusterMember,
    others: &[ClusterMember],
    close: bool,
) -> Outcome<HostDetails> {
    let mut client_urls = config
        .cluster
        .advertise_client_urls
        .iter()
        .filter(|url| !url.is_unix());
    let problem = if others.is_empty() {
        "this is a single member: use etcd cluster init, which keeps its data"
    } else if close {
        "run etcd cluster secure without --close-plaintext first"
    } else if !is_plaintext(own)
        || config.listen.client_urls.iter().any(Url::is_tls) && !host.is_configured(config)
    {
        "this member already uses TLS with certificates of its own, which this command would replace"
    } else if own.is_learner {
        "this member is a learner: promote or remove it first"
    } else if let (Some(peer_url), Some(client_url)) = (own.peer_urls.first(), client_urls.next()) {
        let registered = own.peer_urls.iter().flat_map(|url| Url::parse(url));
        return Ok(HostDetails {
            name: config.member.name.clone(),
            peer_address: authority_of(peer_url).to_owned(),
            client_url: with_tls(client_url),
            names: known_names(config)
                .into_iter()
                .chain(registered.map(|url| url.host().to_owned()))
                .collect(),
            prepared: false,
        });
    } else {
        "this member advertises no TCP URL to clients: set ETCD_ADVERTISE_CLIENT_URLS"
    };
    Err(problem.into())
}

/// The client ports serve plaintext and TLS side by side.
fn prepare_settings(host: &Host, config: &Config) -> Changes {
    let both =
        |urls: &[Url]| url_list(urls.iter().flat_map(|url| [url.to_string(), with_tls(url)]));
    let mut changes = host.tls_settings();
    changes.push(("ETCD_LISTEN_CLIENT_URLS", both(&config.listen.client_urls)));
    changes.push((
        "ETCD_LISTEN_CLIENT_HTTP_URLS",
        both(&config.listen.client_http_urls),
    ));
    changes.push((
        "ETCD_ADVERTISE_CLIENT_URLS",
        url_list(
            config
                .cluster
                .advertise_client_urls
                .iter()
                .map(Url::to_string),
        ),
    ));
    changes
}

async fn switch(
    host: &Host,
    config: &Config,
    own: &ClusterMember,
    others: &[ClusterMember],
    close: bool,
) -> Outcome {
    let secured = |urls: &[Url]| url_list(urls.iter().map(with_tls));
    let urls: Vec<_> = own.peer_urls.iter().map(with_tls).collect();
    let mut changes = vec![("ETCD_LISTEN_PEER_URLS", secured(&config.listen.peer_urls))];
    if !config.listen.peer_urls.iter().all(Url::is_tls) {
        let others = others.iter().map(|it| {
            (
                label(it),
                it.peer_urls.iter().map(with_tls).collect::<Vec<_>>(),
            )
        });
        let all: Vec<_> = others
            .chain([(config.member.name.clone(), urls.clone())])
            .collect();
        changes.extend(membership_settings(
            &urls,
            initial_cluster(all.iter().map(|(name, urls)| (&**name, &urls[..]))),
            "existing",
        ));
    }
    if close {
        changes.push((
            "ETCD_LISTEN_CLIENT_URLS",
            secured(&config.listen.client_urls),
        ));
        changes.push((
            "ETCD_LISTEN_CLIENT_HTTP_URLS",
            secured(&config.listen.client_http_urls),
        ));
        changes.push((
            "ETCD_ADVERTISE_CLIENT_URLS",
            secured(&config.cluster.advertise_client_urls),
        ));
    }
    restart_in_turn(
        host,
        config,
        &changes,
        is_plaintext(own).then_some((own.id, &urls[..])),
    )
    .await
}

/// Applies settings and a new peer URL while all other members are healthy and no other host does the same.
async fn restart_in_turn(
    host: &Host,
    config: &Config,
    changes: &Changes,
    update: Option<(u64, &[String])>,
) -> Outcome {
    let plan = host.plan(changes)?;
    let restarts = !plan.is_empty() || update.is_some() || host.needs_restart()?;
    let state = host.store.load()?;
    let api = state.as_ref().map(|state| Api::new(host, state));
    let is_running = service::is_ready(MEMBER).await?;
    let restart = async {
        if restarts && is_running && !host.is_dry_run() {
            wait_for_others(host, config).await?;
        }
        if let Some((id, urls)) = update {
            host.step(
                format!("change the member's peer URL to {}", urls.join(",")),
                async {
                    // Others cannot open streams to this member until it has restarted, so it should not lead.
                    if let (true, Some(state)) = (is_running, &state) {
                        Box::pin(resign_leadership(host, state, config)).await?;
                    }
                    host.request_restart()?;
                    api.as_ref()
                        .ok_or("this host is not enrolled")?
                        .update_member(id, urls)
                        .await
                },
            )
            .await?;
        }
        let is_changed = host.configure(plan, true).await?;
        host.start_member(is_changed).await?;
        host.wait_for(MEMBER).await
    };
    // A member that is down has to return first, and the first host has no competitor: no host has a token yet.
    let lock = state
        .as_ref()
        .map(|state| Api::of_others(host, state).with_long_timeout());
    let Some(lock) =
        lock.filter(|it| restarts && is_running && !it.is_empty() && !host.is_dry_run())
    else {
        return Box::pin(restart).await;
    };
    let (own, others) = membership(config)?;
    // A shorter TTL would be raised to the minimum, which depends on the election timeout.
    let seconds =
        RESTART_LEASE_SECONDS.max(2 * i64::try_from(config.raft.election_timeout.as_secs() + 1)?);
    let ttl = seconds + i64::try_from(others.iter().filter(|it| it.id < own.id).count())?;
    lock.call("for another host to finish its restart", async |client| {
        acquire(client, ttl).await
    })
    .await?;
    let keep_alive = async {
        loop {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let _ = lock
                .call("for a quorum", async |client| {
                    client.keep_alive_once(RESTART_LEASE, deadline()).await
                })
                .await;
        }
    };
    let outcome = tokio::select! {
        outcome = Box::pin(restart) => outcome,
        never = Box::pin(keep_alive) => never,
    };
    // If this fails, the lease expires.
    let revoke = async |client: &Client| {
        client
            .lease_revoke(pb::LeaseRevokeRequest { id: RESTART_LEASE }, deadline())
            .await
    };
    let _ = tokio::time::timeout(PROBE_TIMEOUT, lock.call("for a quorum", revoke)).await;
    outcome
}

/// Each host uses another TTL, by which it recognizes the lease of its own interrupted run.
async fn acquire(client: &Client, ttl: i64) -> Result<(), etcd_client::Error> {
    let id = RESTART_LEASE;
    let Err(rejected) = client
        .lease_grant(pb::LeaseGrantRequest { id, ttl }, deadline())
        .await
    else {
        return Ok(());
    };
    let held = client
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }, deadline())
        .await?;
    match held.granted_ttl == ttl {
        true => client.keep_alive_once(id, deadline()).await.map(drop),
        false if held.granted_ttl > 0 => {
            Err(etcd_client::Error::Local("it has the turn".to_owned()))
        }
        false => Err(rejected),
    }
}

async fn resign_leadership(host: &Host, state: &PkiState, config: &Config) -> Outcome {
    let (own, others) = membership(config)?;
    let client = api::connect(&host.store, &state.own()?.details.client_url).await?;
    let status = client.status(pb::StatusRequest {}, deadline()).await?;
    // Preferably to a member that has switched, so that it does not move again.
    let voters = others.iter().filter(|it| !it.is_learner);
    if let Some(next) = voters
        .min_by_key(|it| is_plaintext(it))
        .filter(|_| status.leader == own.id)
    {
        client
            .move_leader(pb::MoveLeaderRequest { target_id: next.id }, deadline())
            .await?;
    }
    Ok(())
}

/// Waits until every other voter completes a linearizable read. The peer port offers one without authentication.
async fn wait_for_others(host: &Host, config: &Config) -> Outcome {
    let tls = tls::Client::load(tls::ClientOptions {
        trusted_ca_file: Some(host.store.path(names::PEER_CA)),
        certificate: Some((
            host.store.path(names::PEER_CERT),
            host.store.path(names::PEER_KEY),
        )),
        ..tls::ClientOptions::default()
    })?;
    let http = HttpClient::new(HttpOptions {
        tls: Some(tls),
        dial_timeout: PROBE_TIMEOUT,
        pause_max: PROBE_TIMEOUT,
        ..HttpOptions::default()
    });
    let probe = async |member: &ClusterMember| -> Outcome {
        let url = Url::parse(member.peer_urls.first().ok_or("it has no peer URL")?)?;
        let response = http.get(&url, "/downgrade/enabled", 4096).await?;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(response.body()).trim().into())
        }
    };
    let began = Instant::now();
    loop {
        // Read again, because the others' URLs change.
        let (_, mut voters) = membership(config)?;
        voters.retain(|it| !it.is_learner);
        let problems = voters
            .iter()
            .map(async |it| Some(format!("{} ({})", label(it), probe(it).await.err()?)));
        let problems: Vec<_> = join_all(problems).await.into_iter().flatten().collect();
        if problems.is_empty() {
            if voters.len() == 1 {
                host.report
                    .note("a cluster of two has no quorum while a member restarts");
            }
            return Ok(());
        }
        let problems = problems.join(", ");
        if began.elapsed() >= host.timeout() {
            return Err(format!(
                "a restart could lose quorum, because not all members are healthy: {problems}"
            )
            .into());
        }
        host.report.waiting(format!("for {problems}"));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Both kinds of clients share the ports. Those with a certificate are known to the member by its name.
async fn name_plaintext_clients(host: &Host, listening: &[Url]) {
    let mut clients = connected_clients(listening);
    let loads = async {
        let client = api::connect(
            &host.store,
            &host.store.state().ok()?.own().ok()?.details.client_url,
        )
        .await
        .ok()?;
        Some(
            client
                .clients(ClientsRequest {}, deadline())
                .await
                .ok()?
                .clients,
        )
    };
    let loads = Box::pin(loads).await.unwrap_or_default();
    let is_at = |load: &ClientLoad, address: &str| {
        let of_one = load
            .address
            .parse::<SocketAddr>()
            .map(|it| it.ip().to_canonical().to_string());
        of_one.as_deref().unwrap_or(&load.address) == address
    };
    let issued = host
        .store
        .registry()
        .ok()
        .flatten()
        .unwrap_or_default()
        .certificates;
    let has_certificate = |load: &ClientLoad| issued.values().any(|it| it.name == load.user);
    clients.retain(|address| {
        let mut own = loads.iter().filter(|it| is_at(it, address)).peekable();
        own.peek().is_none() || !own.all(has_certificate)
    });
    let clients = Vec::from_iter(clients);
    host.report.note(if clients.is_empty() {
        "no plaintext client is connected now".to_owned()
    } else {
        format!(
            "plaintext clients are cut off; those not known to have a certificate are at {}",
            clients.join(", ")
        )
    });
    host.report.field("clients", clients);
}

fn say_what_remains(host: &Host, is_closed: bool) -> Outcome {
    let config = host.service_config()?.config;
    let (_, others) = membership(&config)?;
    let plaintext: Vec<_> = others
        .iter()
        .filter(|it| is_plaintext(it))
        .map(label)
        .collect();
    let serves_plaintext =
        |it: &&ClusterMember| it.client_urls.iter().any(|url| url.starts_with("http://"));
    let open: Vec<_> = others.iter().filter(serves_plaintext).map(label).collect();
    let is_open = !is_closed
        && config
            .listen
            .client_urls
            .iter()
            .any(|url| !url.is_tls() && !url.is_unix());
    host.report.line(if !plaintext.is_empty() {
        format!("Next, run etcd cluster secure on {}.", plaintext.join(", "))
    } else if is_open {
        "All members use TLS between them, and still serve plaintext clients. Give applications credentials with etcd cert issue, \
         then run etcd cluster secure --close-plaintext on each member."
            .to_owned()
    } else if !open.is_empty() {
        format!("Next, run etcd cluster secure --close-plaintext on {}.", open.join(", "))
    } else {
        "All members use TLS only. If authentication is still disabled, enable it with etcd cluster init.".to_owned()
    });
    host.report.field("plaintext_peers", plaintext);
    Ok(())
}
