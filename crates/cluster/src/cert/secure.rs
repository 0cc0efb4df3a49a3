//! `etcd cluster secure`: moves a plaintext cluster to TLS in two rolling restarts.
//!
//! A member is first *prepared*: it gets certificates, so that it can connect to peers with either
//! scheme. Once all are, each one switches its peer URL to https. A run takes this host as far as
//! the others allow, and never waits for an operator.

use std::net::SocketAddr;

use super::enrollment::{Enrollment, are_active, contact, known_names};
use super::restart::{Restart, is_plaintext, membership};
use crate::api::{self, deadline, label};
use crate::arguments::Secure;
use crate::data;
use crate::host::network::{authority_of, connected_clients};
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{Changes, initial_cluster, membership_settings, url_list, with_tls};
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps, execute};
use etcd_base::pb::inspectpb::{ClientLoad, ClientsRequest};
use etcd_config::Config;
use etcd_pki::{Authority, Channel, ClusterMember, HostDetails, HostKey, Token};
use etcd_platform::net::Url;

const CAS_WITH_TOKEN: &str =
    "pass CAs on the first member only: the others get them with the token";

/// The first stage of `secure`. The [`Switch`] is planned afterwards, because only an enrolled host
/// knows whether the others are prepared.
pub(crate) struct Preparation {
    details: HostDetails,
    pki: Pki,
    /// `None`: the member is prepared.
    restart: Option<Restart>,
    close_plaintext: bool,
}

enum Pki {
    Keep,
    Create(Option<Box<(Authority, Authority)>>),
    Enroll(Enrollment),
    /// Replaces this host's CAs with those of a host that began at the same time. No member depends
    /// on either yet.
    Adopt(Enrollment),
}

enum Switch {
    /// Other members are not prepared yet. The first host offers them a token with `token_uses`
    /// uses.
    Postponed {
        token_uses: Option<usize>,
    },
    Restart {
        restart: Box<Restart>,
        close: bool,
    },
}

pub(crate) async fn plan(host: &Host, options: Secure) -> Outcome<Preparation> {
    let token = options.token.read()?;
    host.begin()?;
    service::require(&[MEMBER, AGENT]).await?;
    let config = host.service_config()?.config;
    let (own, others) = membership(&config)?;
    let supplied = options.authorities.import(host)?;
    let (details, pki) = match (host.store.load()?, token) {
        (Some(state), Some(token)) if !token.belongs_to(&state.registry) => {
            if !others.iter().chain([&own]).all(is_plaintext) {
                return Err("the token belongs to another cluster than this host's CAs".into());
            }
            if supplied.is_some() {
                return Err(CAS_WITH_TOKEN.into());
            }
            let details = HostDetails {
                prepared: false,
                ..state.own()?.details.clone()
            };
            let enrollment = plan_enrollment(token, HostKey::generate()?, &details, &own).await?;
            if !state.registry.certificates.is_empty() {
                host.report.note("this host's CAs are replaced: issue the applications' credentials again, into new directories");
            }
            (details, Pki::Adopt(enrollment))
        }
        (Some(state), _) => {
            if let Some(supplied) = &supplied
                && !are_active(&state, supplied)?
            {
                return Err(
                    "this cluster has other CAs: replace them with etcd cert rotate-ca".into(),
                );
            }
            (host.enrolled()?.own()?.details.clone(), Pki::Keep)
        }
        (None, token) => {
            let details = check_plaintext(host, &config, &own, &others, options.close_plaintext)?;
            host.require_unrestricted()?;
            host.require_accessible_pki()?;
            let key = host.host_key()?;
            let pki = match token {
                Some(_) if supplied.is_some() => return Err(CAS_WITH_TOKEN.into()),
                Some(token) => Pki::Enroll(plan_enrollment(token, key, &details, &own).await?),
                None => {
                    require_first(&others, &key).await?;
                    Pki::Create(supplied.map(Box::new))
                }
            };
            (details, pki)
        }
    };
    let mut restart = None;
    if !details.prepared {
        let changes = prepare_settings(host, &config)?;
        restart = Some(Box::pin(Restart::plan(host, config, changes, None)).await?);
    }
    Ok(Preparation {
        details,
        pki,
        restart,
        close_plaintext: options.close_plaintext,
    })
}

impl Plan for Preparation {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match &self.pki {
            Pki::Keep => {}
            Pki::Create(supplied) => steps.create_pki(&self.details, supplied.as_deref()),
            Pki::Enroll(enrollment) => steps.enroll(enrollment, &self.details),
            Pki::Adopt(enrollment) => {
                steps.stop(AGENT);
                steps.change("set this host's own CAs aside", async {
                    Ok(host.store.set_keys_aside(&data::suffix("secure"))?)
                });
                steps.enroll(enrollment, &self.details);
            }
        }
        steps.run_agent();
        if let Some(restart) = &self.restart {
            restart.list(host, steps)?;
            steps.change_pki("tell the other hosts that this one is prepared", |state| {
                state.describe(|it| it.prepared = true)
            });
        }
        steps.announce();
        steps.conclude(execute(host, plan_switch(host, self)));
        Ok(())
    }
}

async fn plan_switch(host: &Host, preparation: &Preparation) -> Outcome<Switch> {
    let (config, close) = (host.service_config()?.config, preparation.close_plaintext);
    let (own, others) = membership(&config)?;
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
        if close {
            return Err(format!("run etcd cluster secure - <<< TOKEN on {names} first").into());
        }
        host.report.line(format_args!("Next, run etcd cluster secure - <<< TOKEN on {names}. Then run etcd cluster secure here again."));
        host.report.line("If a member has created CAs too, use only one of the two tokens: it replaces the other CAs.");
        let is_first = state
            .as_ref()
            .map_or(matches!(preparation.pki, Pki::Create(_)), |it| {
                it.registry.hosts.len() == 1
            });
        return Ok(Switch::Postponed {
            token_uses: is_first.then_some(unprepared.len()),
        });
    }
    let listening = config
        .listen
        .client_urls
        .iter()
        .chain(&config.listen.client_http_urls);
    let open: Vec<_> = listening.filter(|url| !url.is_tls()).cloned().collect();
    if close && !open.is_empty() {
        name_plaintext_clients(host, &open).await;
    }
    let urls: Vec<_> = own.peer_urls.iter().map(with_tls).collect();
    let changes = switch_settings(&config, &urls, &others, close);
    let update = is_plaintext(&own).then_some((own.id, urls));
    let restart = Box::new(Box::pin(Restart::plan(host, config, changes, update)).await?);
    Ok(Switch::Restart { restart, close })
}

impl Plan for Switch {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match self {
            Self::Postponed { token_uses } => {
                token_uses.map_or(Ok(()), |uses| steps.offer_token("secure", uses))
            }
            Self::Restart { restart, close } => {
                restart.list(host, steps)?;
                Ok(steps.conclude(async { say_what_remains(host, *close) }))
            }
        }
    }
}

async fn plan_enrollment(
    token: Token,
    key: HostKey,
    details: &HostDetails,
    own: &ClusterMember,
) -> Outcome<Enrollment> {
    let inviter = contact(&token, &key, details).await?;
    let is_own = |member: &ClusterMember| member.id == own.id && member.peer_urls == own.peer_urls;
    if !inviter.members.iter().any(is_own) {
        return Err("the token belongs to another cluster than this member".into());
    }
    Ok(Enrollment {
        inviter,
        token,
        key,
    })
}

async fn require_first(others: &[ClusterMember], key: &HostKey) -> Outcome {
    for other in others {
        let address = other.peer_urls.first().map_or("", |url| authority_of(url));
        if Box::pin(Channel::connect(address, key)).await.is_ok() {
            let name = label(other);
            return Err(format!("{name} has already created the CAs: pass its token, or one from etcd cluster invite there").into());
        }
    }
    Ok(())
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

/// Returns the settings with which the client ports serve both plaintext and TLS.
fn prepare_settings(host: &Host, config: &Config) -> Outcome<Changes> {
    let both =
        |urls: &[Url]| url_list(urls.iter().flat_map(|url| [url.to_string(), with_tls(url)]));
    let mut changes = host.tls_changes()?;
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
    Ok(changes)
}

fn switch_settings(
    config: &Config,
    urls: &[String],
    others: &[ClusterMember],
    close: bool,
) -> Changes {
    let secured = |urls: &[Url]| url_list(urls.iter().map(with_tls));
    let mut changes = vec![("ETCD_LISTEN_PEER_URLS", secured(&config.listen.peer_urls))];
    if !config.listen.peer_urls.iter().all(Url::is_tls) {
        let others = others.iter().map(|it| {
            (
                label(it),
                it.peer_urls.iter().map(with_tls).collect::<Vec<_>>(),
            )
        });
        let all: Vec<_> = others
            .chain([(config.member.name.clone(), urls.to_vec())])
            .collect();
        changes.extend(membership_settings(
            urls,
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
    changes
}

/// Reports the clients that may still use plaintext. TLS shares their ports, so a client is left
/// out only if its user name matches an issued certificate.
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
