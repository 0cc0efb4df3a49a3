//! Compares the URLs that a member advertises with its listeners and with the addresses of its
//! host.

use std::net::{IpAddr, SocketAddr};

use super::peers::DIAGNOSIS_TIMEOUT;
use super::state::MemberState;
use etcd_config::diagnostics::ProblemKind;
use etcd_config::{Config, InitialCluster, Problem};
use etcd_platform::net::{Url, dial, url};

const PEER_OPTIONS: [&str; 2] = ["initial-advertise-peer-urls", "listen-peer-urls"];
const CLIENT_OPTIONS: [&str; 2] = ["advertise-client-urls", "listen-client-urls"];
/// Each option that advertises URLs, with the option that has to serve them.
const URL_OPTIONS: [[&str; 2]; 2] = [PEER_OPTIONS, CLIENT_OPTIONS];

/// The addresses of this host's interfaces, except for link-local ones.
pub(crate) fn local_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v6 = address.as_sockaddr_in6().map(|address| address.ip());
        let v6 = v6
            .filter(|address| !address.is_unicast_link_local())
            .map(IpAddr::V6);
        v6.or_else(|| Some(IpAddr::V4(address.as_sockaddr_in()?.ip())))
    });
    addresses.collect()
}

/// Whether the URL has an IP address at which other hosts reach this one. Names are not resolved.
pub(crate) fn is_local(url: &Url) -> bool {
    !url.is_loopback() && ip(url).is_some_and(|address| local_addresses().contains(&address))
}

fn ip(url: &Url) -> Option<IpAddr> {
    url.host().parse().ok()
}

fn port(url: &Url) -> Option<u16> {
    url.host_port().filter(|_| !url.is_unix())?.1.parse().ok()
}

/// The advice to replace the host `old` with that of `new` in all of the member's own URLs.
pub(crate) fn replace_host(config: &Config, old: &str, new: &Url) -> Option<String> {
    let (host, _) = new.authority().rsplit_once(':')?;
    let options = URL_OPTIONS
        .as_flattened()
        .iter()
        .chain(&["listen-client-http-urls", "listen-metrics-urls"]);
    let steps = options.filter_map(|option| {
        let urls = config.settings.urls(option);
        let replaced = Vec::from_iter(urls.iter().map(|url| match url.host_port() {
            Some((current, port)) if current == old => url.with_host(host, port),
            _ => url.clone(),
        }));
        (replaced != urls).then(|| config.settings.instruction(option, &url::join(&replaced)))
    });
    Some(Vec::from_iter(steps).join(", "))
}

/// The finding that the settings were copied from another member.
pub(crate) fn copied_settings(config: &Config) -> Option<Problem> {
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
    let fix = format!(
        "{}, {}, and restart etcd",
        config.settings.instruction("name", own),
        replace_host(config, advertised.host(), own_urls.first()?)?
    );
    Some(
        config
            .settings
            .advise(Problem::of_kind(ProblemKind::Setting, text, fix)),
    )
}

/// `released` has the addresses of a running member that will stop before these settings apply.
pub(crate) async fn problems(
    config: &Config,
    state: Option<&MemberState>,
    released: &[SocketAddr],
) -> Vec<Problem> {
    // In a container, the advertised ports are often mapped to others.
    if config.settings.unit().is_none() {
        return Vec::new();
    }
    if let Some(problem) = copied_settings(config) {
        return vec![problem];
    }
    let mut problems = Vec::new();
    let dialed = dialed_urls(config, state);
    for url in &dialed {
        let unserved = Box::pin(unserved(config, url, PEER_OPTIONS, released)).await;
        problems.extend(unserved.or_else(|| left_behind(config, url)));
    }
    // One URL is enough. A name or another address may lead to a proxy, or to this host by NAT.
    if state.is_some() && problems.len() == dialed.len() && dialed.iter().all(is_local) {
        problems.iter_mut().for_each(|it| it.is_error = true);
    }
    let options @ [advertise, _] = CLIENT_OPTIONS;
    let urls = config.settings.urls(advertise).iter();
    for url in urls.filter(|_| config.settings.is_set(advertise)) {
        problems.extend(Box::pin(unserved(config, url, options, released)).await);
    }
    problems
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
fn left_behind(config: &Config, url: &Url) -> Option<Problem> {
    let listener = config.listen.peer_urls.iter().find(|it| is_local(it))?;
    let is_gone = ip(url).is_some_and(|address| !local_addresses().contains(&address));
    (config.is_enrolled() && is_gone).then(|| {
        let text =
            format!("the other members connect to {url}, but this host no longer has that address");
        Problem::of_kind(
            ProblemKind::Setting,
            text,
            move_instruction(listener.host()),
        )
    })
}

/// The advice for an enrolled host that has a new address.
pub(crate) fn move_instruction(address: &str) -> String {
    format!("run `etcd cluster repair --address {address}`")
}

async fn unserved(
    config: &Config,
    url: &Url,
    [advertise, listen]: [&'static str; 2],
    released: &[SocketAddr],
) -> Option<Problem> {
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
    let fix = if covering.is_empty() {
        // A proxy may serve the URL, and the peer port as a client URL has a finding of its own.
        let is_released = released.iter().any(|address| {
            address.port() == number
                && (address.ip().is_unspecified() || Some(address.ip()) == ip(url))
        });
        if config
            .listen
            .peer_urls
            .iter()
            .chain(&config.listen.client_http_urls)
            .any(|listener| covers(&listener))
            || !is_released && !is_refused(url).await
        {
            return None;
        }
        let is_alike =
            |listener: &Url| port(listener) == Some(number) && listener.is_tls() == url.is_tls();
        if is_local(url) && listening.iter().all(is_alike) {
            settings.instruction(listen, &format!("{url},{}", url::join(listening)))
        } else if !settings.urls(advertise).contains(url) {
            format!("add that URL to --{listen}, or change it with etcdctl member update")
        } else {
            format!(
                "give --{advertise} and --{listen} the same scheme and port, on an address that other hosts can reach"
            )
        }
    } else if is_local(url)
        && covering
            .iter()
            .all(|listener| listener.is_tls() != url.is_tls())
    {
        format!(
            "use the same scheme in --{advertise} and --{listen}, which is https if the member has certificates"
        )
    } else {
        return None;
    };
    let origin = if settings.urls(advertise).contains(url) {
        format!(" of --{advertise}")
    } else {
        ", to which the other members connect".to_owned()
    };
    let text = format!(
        "nothing serves {url}{origin}, because --{listen} is {}",
        url::join(listening)
    );
    Some(settings.advise(Problem::of_kind(
        ProblemKind::Setting,
        text,
        fix + ", and restart etcd",
    )))
}

async fn is_refused(url: &Url) -> bool {
    let Ok(address) = url.address() else {
        return false;
    };
    let dialed = dial(&address, None, DIAGNOSIS_TIMEOUT).await;
    dialed.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}
