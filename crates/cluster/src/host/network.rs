//! This host's addresses, and whether other members' ports are reachable.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

use etcd_platform::net::{Address, Url, dial, resolve};

const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interfaces of container and VM networks, which other hosts cannot reach.
const HOST_ONLY: [&str; 7] = [
    "docker", "br-", "virbr", "podman", "cni", "flannel", "lxdbr",
];

/// Why this host has no address for a member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OwnAddressError {
    #[error("cannot list this host's addresses ({0}): pass --address")]
    Interfaces(nix::Error),
    #[error("this host has no network address: pass --address")]
    Missing,
    /// Each address with the name of its interface.
    #[error(
        "this host has several addresses; pass the one that the other members should use:{}",
        choices(.0)
    )]
    Ambiguous(Vec<(IpAddr, String)>),
    #[error("there is no route to {}", .0.join(" or "))]
    NoRoute(Vec<String>),
    #[error("{address} does not lead to this host ({source}): correct --address")]
    Unreachable { address: String, source: io::Error },
    #[error(
        "{address} does not lead to this host (another host accepts the connection): correct \
         --address"
    )]
    Foreign { address: String },
}

fn choices(candidates: &[(IpAddr, String)]) -> String {
    let lines = candidates.iter();
    let lines = lines.map(|(address, name)| format!("\n  --address {address}    ({name})"));
    lines.collect()
}

/// `host:port`, with brackets around an IPv6 address.
pub(crate) fn authority(host: &str, port: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// `host:port` of a URL.
pub(crate) fn authority_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest)
}

pub(crate) fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

/// The only address at which other hosts can reach this one. IPv6 only counts if there is no IPv4.
pub(crate) fn only_address() -> Result<IpAddr, OwnAddressError> {
    let interfaces = getifaddrs().map_err(OwnAddressError::Interfaces)?;
    let usable = interfaces.filter_map(|it| {
        let is_host_only = HOST_ONLY
            .iter()
            .any(|prefix| it.interface_name.starts_with(prefix));
        let address = it
            .address
            .filter(|_| it.flags.contains(InterfaceFlags::IFF_UP) && !is_host_only)?;
        let v4 = address
            .as_sockaddr_in()
            .map(|it| it.ip())
            .filter(|it| !it.is_link_local());
        let v6 = address
            .as_sockaddr_in6()
            .map(|it| it.ip())
            .filter(|it| !it.is_unicast_link_local());
        let address = v4
            .map(IpAddr::V4)
            .or(v6.map(IpAddr::V6))
            .filter(|it| !it.is_loopback())?;
        Some((address, it.interface_name))
    });
    let mut candidates: Vec<_> = usable.collect();
    if candidates.iter().any(|(address, _)| address.is_ipv4()) {
        candidates.retain(|(address, _)| address.is_ipv4());
    }
    match candidates[..] {
        [] => Err(OwnAddressError::Missing),
        [(address, _)] => Ok(address),
        _ => Err(OwnAddressError::Ambiguous(candidates)),
    }
}

/// Resolves `host:port` to socket addresses.
async fn socket_addresses(address: &str) -> io::Result<Vec<SocketAddr>> {
    match Address::parse(address).map_err(io::Error::other)? {
        Address::Tcp(host, port) => resolve(&host, port).await,
        Address::Unix(_) => Ok(Vec::new()),
    }
}

/// The address from which this host connects to the first `host:port` that resolves and has a
/// route.
pub(crate) async fn source_address(remotes: &[String]) -> Option<IpAddr> {
    let mut lookups: FuturesUnordered<_> = remotes.iter().map(|it| socket_addresses(it)).collect();
    while let Some(found) = lookups.next().await {
        if let Some(source) = source_for(found.unwrap_or_default()) {
            return Some(source);
        }
    }
    None
}

/// Returns the source address for the first of `remotes` that has a route. Connecting a UDP socket
/// sends no packet.
fn source_for(remotes: Vec<SocketAddr>) -> Option<IpAddr> {
    remotes.into_iter().find_map(|remote| {
        let socket = UdpSocket::bind(if remote.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// Listens where a member with this `host:port` will, to test connections to it. Behind NAT, that
/// is the address from which this host connects to `remotes`. `None`: something listens there
/// already.
pub(crate) async fn listen(address: &str, remotes: &[String]) -> Option<TcpListener> {
    let (host, port) = address.rsplit_once(':')?;
    let is_literal = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    // Debian resolves the host's own name to a loopback address.
    let resolved = socket_addresses(address).await.unwrap_or_default();
    let is_usable = |it: &IpAddr| (is_literal || !it.is_loopback()) && is_local(*it);
    let local = resolved.iter().map(SocketAddr::ip).find(is_usable);
    let ip = match local {
        Some(ip) => ip,
        None => source_address(remotes).await?,
    };
    let listener = TcpListener::bind((ip, port.parse().ok()?)).ok()?;
    listener.set_nonblocking(true).ok().map(|()| listener)
}

/// Fails unless a member could listen on `host:port`.
pub(crate) async fn require_free(address: &str) -> io::Result<()> {
    let resolved = socket_addresses(address).await?;
    TcpListener::bind(&resolved[..]).map(drop)
}

/// Fails unless `host:port` leads to this host.
pub(crate) async fn require_own(address: &str) -> Result<(), OwnAddressError> {
    let unreachable = |source| OwnAddressError::Unreachable {
        address: address.to_owned(),
        source,
    };
    let resolved = socket_addresses(address).await.map_err(unreachable)?;
    if resolved.iter().any(|it| is_local(it.ip())) {
        return Ok(());
    }
    let listener = listen(address, &[address.to_owned()]).await;
    let url = format!("https://{address}");
    reach(&[url]).await.map_err(unreachable)?;
    if listener.is_some_and(|it| it.accept().is_err()) {
        let address = address.to_owned();
        return Err(OwnAddressError::Foreign { address });
    }
    Ok(())
}

/// Connects to the first of a member's URLs that accepts, or returns the last error.
pub(crate) async fn reach(urls: &[String]) -> io::Result<()> {
    let mut last = io::Error::other("it has no URL");
    for url in urls {
        let url = Url::parse(url).map_err(io::Error::other)?;
        let address = url.address().map_err(io::Error::other)?;
        match dial(&address, None, DIAL_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The addresses that are connected to one of these ports.
pub(crate) fn connected_clients(listening: &[Url]) -> BTreeSet<String> {
    let ports = listening
        .iter()
        .filter_map(|url| url.host_port()?.1.parse().ok());
    let ports: Vec<u16> = ports.collect();
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()]
        .into_iter()
        .flat_map(Result::unwrap_or_default);
    let open = sockets.filter(|it| {
        it.state != procfs::net::TcpState::Listen && ports.contains(&it.local_address.port())
    });
    open.map(|it| it.remote_address.ip().to_canonical().to_string())
        .collect()
}
