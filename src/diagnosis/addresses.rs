//! Compares the URLs that a member advertises with its listeners and with the addresses of its
//! host.

use std::net::{IpAddr, SocketAddr};

use super::host::{ip, is_local, local_addresses};
use super::joining;
use super::peers::DIAGNOSIS_TIMEOUT;
use super::state::{LeaderHistory, MemberState};
use etcd_base::disk::RealDisk;
use etcd_config::{Config, InitialCluster};
use etcd_datadir::migration::summarize;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::net::{Url, dial, url};

const PEER_OPTIONS: [&str; 2] = ["initial-advertise-peer-urls", "listen-peer-urls"];
const CLIENT_OPTIONS: [&str; 2] = ["advertise-client-urls", "listen-client-urls"];
/// Each option that advertises URLs, with the option that has to serve them.
const URL_OPTIONS: [[&str; 2]; 2] = [PEER_OPTIONS, CLIENT_OPTIONS];

fn port(url: &Url) -> Option<u16> {
    url.host_port().filter(|_| !url.is_unix())?.1.parse().ok()
}

/// `new` is written as in a URL.
fn with_new_host(urls: &[Url], old: &str, new: &str) -> Option<String> {
    let replaced = Vec::from_iter(urls.iter().map(|url| match url.host_port() {
        Some((current, port)) if current == old => url.with_host(new, port),
        _ => url.clone(),
    }));
    (replaced != urls).then(|| url::join(&replaced))
}

/// The steps that replace the host `old` in all of the member's own URLs.
fn replace_host(config: &Config, old: &str, new: &str) -> Fix {
    let options = URL_OPTIONS
        .as_flattened()
        .iter()
        .chain(&["listen-client-http-urls", "listen-metrics-urls"]);
    let steps = options.filter_map(|option| {
        let urls = with_new_host(config.settings.urls(option), old, new)?;
        Some(config.settings.assign(option, &urls))
    });
    steps.collect()
}

fn in_url(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

/// The fix for a member that is to listen on `old`, which its host does not have.
pub(crate) fn foreign_address(config: &Config, old: &str) -> Fix {
    if let Some(Diagnostic {
        text,
        fix: Some(fix),
        ..
    }) = copied_settings(config)
    {
        return fix.explained(format!("{text};"));
    }
    let (cluster, local) = (&config.cluster, local_addresses());
    let listed = InitialCluster::parse(&cluster.initial_cluster);
    let listed = listed.iter().flat_map(|it| it.urls_of(&config.member.name));
    let own = listed
        .flatten()
        .chain(&cluster.advertise_peer_urls)
        .chain(&cluster.advertise_client_urls);
    let named = own.filter(|url| is_local(url)).find_map(ip);
    let has_moved = cluster
        .advertise_peer_urls
        .iter()
        .any(|url| url.host() == old);
    let is_alike = |it: &&IpAddr| !it.is_loopback() && it.is_ipv6() == old.contains(':');
    // A mistyped listener must not move to an address that may be public.
    let new = match Vec::from_iter(local.iter().filter(is_alike))[..] {
        [only] if has_moved => named.or(Some(*only)),
        _ => named,
    };
    let fix = match new {
        Some(new) if config.is_enrolled() && has_moved => move_enrolled(&new.to_string()),
        Some(new) => move_manually(config, old, &in_url(new)),
        None if config.is_enrolled() && has_moved => {
            "run etcd cluster repair --address with an address of this host".into()
        }
        None => format!(
            "replace {old} with an address of this host in the member's URLs, and check again"
        )
        .into(),
    };
    let local = Vec::from_iter(local.iter().map(ToString::to_string)).join(", ");
    // `etcd cluster repair` recognizes a clone by itself.
    let condition = if has_moved && !config.is_enrolled() {
        let new = new.map_or("another address".to_owned(), |it| it.to_string());
        format!(
            "if this host has changed from {old} to {new} for good, and is no clone of a host that still has the old address"
        )
    } else {
        format!("unless the interface of {old} is still down")
    };
    fix.only(condition).explained(format!(
        "{old} is not an address of this host, which has {local};"
    ))
}

/// The update comes last, because the quorum for it may need this member.
fn move_manually(config: &Config, old: &str, new: &str) -> Fix {
    let update = || {
        let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
        let stored = summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max()).ok()??;
        let own = stored.membership.member(stored.member_id)?;
        let urls = Vec::from_iter(own.peer_urls.iter().flat_map(|url| Url::parse(url)));
        let members = Vec::from_iter(stored.membership.members().cloned());
        let arguments = ["update", &stored.member_id.to_string()];
        joining::at_other_member(
            config,
            &members,
            &arguments,
            &with_new_host(&urls, old, new)?,
        )
    };
    replace_host(config, old, new)
        .then(config.settings.restart())
        .then(update().unwrap_or_default())
}

fn move_enrolled(address: &str) -> Fix {
    Fix::run(&["etcd", "cluster", "repair", "--address", address])
}

/// The finding that the settings were copied from another member.
pub(crate) fn copied_settings(config: &Config) -> Option<Diagnostic> {
    let listed = InitialCluster::parse(&config.cluster.initial_cluster).ok()?;
    let [advertised] = &config.cluster.advertise_peer_urls[..] else {
        return None;
    };
    let (other, _) = listed
        .members()
        .iter()
        .find(|(_, urls)| urls.contains(advertised))?;
    let (own, own_urls) = listed
        .members()
        .iter()
        .find(|(_, urls)| urls.iter().all(is_local))?;
    if ip(advertised).is_none() || advertised.is_loopback() || is_local(advertised) {
        return None;
    }
    let text = format!(
        "--initial-advertise-peer-urls has the address of {other}, but this host has that of {own}"
    );
    let settings = &config.settings;
    let new = in_url(ip(own_urls.first()?)?);
    let mut fix = settings
        .assign("name", own)
        .then(replace_host(config, advertised.host(), &new))
        .then(settings.restart());
    if config.member.member_dir().exists() {
        fix = fix.only(format!(
            "if only the settings are copied from {other}, and not its data"
        ));
    }
    Some(
        Diagnostic::warning(Code::WrongAddress, text)
            .with_fix(fix)
            .about(settings.subject(&[PEER_OPTIONS[0]])),
    )
}

/// `released` has the addresses of a running member that will stop before these settings apply.
pub(crate) async fn problems(
    config: &Config,
    state: Option<&MemberState>,
    released: &[SocketAddr],
) -> Vec<Diagnostic> {
    // In a container, the advertised ports are often mapped to others.
    if config.settings.unit().is_none() {
        return Vec::new();
    }
    if let Some(problem) = copied_settings(config) {
        return vec![problem];
    }
    let mut problems: Vec<Diagnostic> = Vec::new();
    let dialed = dialed_urls(config, state);
    let has_worked = state.is_some_and(|it| it.history == LeaderHistory::HadLeader);
    for url in &dialed {
        let unserved = Box::pin(unserved(config, url, PEER_OPTIONS, released, has_worked)).await;
        problems.extend(unserved.or_else(|| left_behind(config, url)));
    }
    // One URL is enough. A name or another address may lead to a proxy, or to this host by NAT.
    let is_unreachable =
        state.is_some() && problems.len() == dialed.len() && dialed.iter().all(is_local);
    let mut problems = Vec::from_iter(
        problems
            .into_iter()
            .map(|it| it.critical_if(is_unreachable)),
    );
    let options @ [advertise, _] = CLIENT_OPTIONS;
    let own = state.and_then(|it| it.membership.member(it.member_id));
    let urls = config.settings.urls(advertise).iter();
    for url in urls.filter(|_| config.settings.is_set(advertise)) {
        // Otherwise the URL may never have worked, and no client may depend on it.
        let is_in_use = own.is_some_and(|it| it.client_urls.contains(&url.to_string()))
            && is_local(url)
            && is_released(url, released);
        problems.extend(Box::pin(unserved(config, url, options, released, is_in_use)).await);
    }
    problems
}

/// A new client URL of which the check cannot tell whether it leads to this member. A start stores
/// it, so a URL behind NAT or a name is reported only once.
pub(crate) fn unverified_client_url(config: &Config, state: &MemberState) -> Option<Diagnostic> {
    let ([option, _], settings) = (CLIENT_OPTIONS, &config.settings);
    let stored = &state.membership.member(state.member_id)?.client_urls;
    let is_reachable = |url: &String| Url::parse(url).is_ok_and(|url| !url.is_loopback());
    let is_known =
        |url: &&Url| stored.contains(&url.to_string()) || is_local(url) && port(url).is_some();
    let url = settings.urls(option).iter().find(|url| !is_known(url))?;
    stored.iter().any(is_reachable).then(|| {
        let text = format!(
            "--{option} has the new URL {url}, and the check cannot tell whether that leads other hosts to this member"
        );
        let fix = settings.assign(option, &stored.join(","));
        let fix = fix.only("unless the change is intended");
        Diagnostic::warning(Code::WrongAddress, text).with_fix(fix).about(settings.subject(&[option]))
    })
}

/// The peer URLs to which other members connect. If none does, the port is safer closed.
fn dialed_urls(config: &Config, state: Option<&MemberState>) -> Vec<Url> {
    match state.and_then(|it| Some((it.membership.member(it.member_id)?, it))) {
        Some((_, state)) if state.membership.members().count() == 1 => Vec::new(),
        Some((own, _)) => own.peer_urls.iter().flat_map(|it| Url::parse(it)).collect(),
        None if config.settings.is_set(PEER_OPTIONS[0]) => {
            config.cluster.advertise_peer_urls.clone()
        }
        None => Vec::new(),
    }
}

/// The finding that an enrolled host listens on a new address, which the cluster does not know.
/// Behind NAT, `etcd cluster` would have made it listen on all addresses.
fn left_behind(config: &Config, url: &Url) -> Option<Diagnostic> {
    let listener = config.listen.peer_urls.iter().find(|it| is_local(it))?;
    let is_gone = ip(url).is_some_and(|address| !local_addresses().contains(&address));
    (config.is_enrolled() && is_gone).then(|| {
        let text =
            format!("the other members connect to {url}, but this host no longer has that address");
        Diagnostic::warning(Code::WrongAddress, text).with_fix(move_enrolled(listener.host()))
    })
}

fn is_released(url: &Url, released: &[SocketAddr]) -> bool {
    released.iter().any(|address| {
        Some(address.port()) == port(url)
            && (address.ip().is_unspecified() || Some(address.ip()) == ip(url))
    })
}

/// `is_in_use` says that the URL is right, because others already connect to it.
async fn unserved(
    config: &Config,
    url: &Url,
    [advertise, listen]: [&'static str; 2],
    released: &[SocketAddr],
    is_in_use: bool,
) -> Option<Diagnostic> {
    let (settings, number) = (&config.settings, port(url)?);
    let listening = settings.urls(listen);
    let covers = |listener: &&Url| {
        let is_wildcard = ip(listener).is_some_and(|address| address.is_unspecified());
        // A name, or an address behind NAT, may lead to any address of the host.
        let may_lead_here = !is_local(url) && listener.is_loopback() == url.is_loopback();
        port(listener) == Some(number)
            && (is_wildcard || listener.host() == url.host() || may_lead_here)
    };
    let covering = Vec::from_iter(listening.iter().filter(covers));
    let is_served = if covering.is_empty() {
        // A proxy may serve the URL, and the peer port as a client URL has a finding of its own.
        let mut others = config
            .listen
            .peer_urls
            .iter()
            .chain(&config.listen.client_http_urls);
        others.any(|listener| covers(&listener))
            || !is_released(url, released) && !is_refused(url).await
    } else {
        !is_local(url)
            || covering
                .iter()
                .any(|listener| listener.is_tls() == url.is_tls())
    };
    if is_served {
        return None;
    }
    let is_advertised = settings.urls(advertise).contains(url);
    // A stored URL in plaintext may never have worked, and serving it would open a way around TLS.
    let is_downgrade = !url.is_tls() && listening.iter().any(Url::is_tls);
    let is_alike =
        |listener: &Url| port(listener) == Some(number) && listener.is_tls() == url.is_tls();
    let [advertise_name, listen_name] = [advertise, listen].map(|option| settings.spelling(option));
    let is_right = covering.is_empty() && is_in_use && is_advertised && !is_downgrade;
    let fix = if is_local(url) && (is_right || listening.iter().all(is_alike)) {
        // The default is in plaintext.
        let kept = listening
            .iter()
            .filter(|it| !covers(it) && (settings.is_set(listen) || is_alike(it)));
        let urls = Vec::from_iter([url].into_iter().chain(kept).cloned());
        let serve = settings.assign(listen, &url::join(&urls));
        serve
            .only("if other hosts are to connect there")
            .remarking(format!("otherwise change {advertise_name}"))
    } else if !covering.is_empty() {
        format!("use the same scheme in {advertise_name} and {listen_name}, which is https if the member has certificates").into()
    } else if is_advertised {
        format!("give {advertise_name} and {listen_name} the same scheme and port, on an address that other hosts can reach").into()
    } else {
        format!("add that URL to {listen_name}, or change it with etcdctl member update").into()
    };
    let origin = if is_advertised {
        format!(" of --{advertise}")
    } else {
        ", to which the other members connect".to_owned()
    };
    let text = format!(
        "nothing serves {url}{origin}, because --{listen} is {}",
        url::join(listening)
    );
    let problem =
        Diagnostic::warning(Code::WrongAddress, text).with_fix(fix.then(settings.restart()));
    Some(
        problem
            .about(settings.subject(&[advertise, listen]))
            .critical_if(is_right && is_local(url)),
    )
}

async fn is_refused(url: &Url) -> bool {
    let Ok(address) = url.address() else {
        return false;
    };
    let dialed = dial(&address, None, DIAGNOSIS_TIMEOUT).await;
    dialed.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}
