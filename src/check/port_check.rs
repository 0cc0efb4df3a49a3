//! Whether a member could listen on its URLs once the running member has stopped.
//!
//! Addresses are bound as in a start. For those that the running member or its socket unit holds,
//! the result is predicted: binding them would fail, or with `SO_REUSEPORT` take connections away
//! from the member. So it is for privileged ports if the unit has the capability for them, which
//! this process loses when it changes its user.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::{fs, io};

use procfs::net::{TcpNetEntry, TcpState};

use super::running_unit::RunningUnit;
use crate::startup::sockets::{ListenError, bind_all, client_ports};
use etcd_base::disk::{Access, Disk, RealDisk};
use etcd_config::Config;
use etcd_datadir::migration::{self, Rejection};
use etcd_http::listener::{self, BindError};
use etcd_platform::net::{Address, Url};

const PRIVILEGED_PORTS: std::ops::Range<u16> = 1..1024;

/// The errors with which a start would fail to listen.
pub(super) fn errors(config: &Config, unit: &RunningUnit, is_privileged: bool) -> Vec<ListenError> {
    let wanted = wanted(config);
    let held = held(config, unit);
    let mut errors = Vec::new();
    let mut rest = config.clone();
    for (option, urls, is_client) in [
        ("listen-peer-urls", &mut rest.listen.peer_urls, false),
        ("listen-client-urls", &mut rest.listen.client_urls, true),
        (
            "listen-client-http-urls",
            &mut rest.listen.client_http_urls,
            true,
        ),
        ("listen-metrics-urls", &mut rest.listen.metrics_urls, false),
    ] {
        urls.retain(|url| {
            let Ok(address) = url.address() else {
                return true;
            };
            let Some(socket) = socket_address(&address) else {
                // A start replaces a socket that is left, even one in use.
                return !is_socket_file(&address);
            };
            let is_inherited =
                is_client && unit.activated.iter().any(|it| dual_stack(*it) == socket);
            let holders = || held.iter().filter(|it| overlap(it.address, socket));
            let is_released = holders().next().is_some() && holders().all(|it| it.is_released);
            let uses_capability = is_privileged && PRIVILEGED_PORTS.contains(&socket.port());
            if !is_inherited && !is_released && !uses_capability {
                return true;
            }
            let is_repeated = wanted.iter().filter(|it| overlap(**it, socket)).count() > 1;
            let is_taken = !is_inherited && holders().any(|it| !it.is_released);
            let error = if (is_repeated || is_taken) && !config.listen.reuse_port {
                Some(io::Error::from_raw_os_error(libc::EADDRINUSE))
            } else if is_inherited {
                None
            } else {
                host_error(&address)
            };
            let failed = error.map(|source| BindError {
                address,
                step: "bind",
                source,
            });
            errors.extend(failed.map(|source| ListenError::Bind { option, source }));
            false
        });
    }
    // All sockets are open at the same time, as in a start.
    let listen = &rest.listen;
    let peer = bind_all("listen-peer-urls", &listen.peer_urls, listen.reuse_port);
    let client = client_ports(&rest);
    let metrics = bind_all(
        "listen-metrics-urls",
        &listen.metrics_urls,
        listen.reuse_port,
    );
    errors.extend(
        [peer.err(), client.err(), metrics.err()]
            .into_iter()
            .flatten(),
    );
    errors
}

/// The addresses on which the running member listens.
pub(super) fn released(config: &Config, unit: &RunningUnit) -> Vec<SocketAddr> {
    let sockets = held(config, unit)
        .into_iter()
        .filter(|socket| socket.is_released);
    sockets.map(|socket| socket.address).collect()
}

/// The TCP sockets of a start. Client URLs with the same address share one.
fn wanted(config: &Config) -> Vec<SocketAddr> {
    let listen = &config.listen;
    let clients = listen.client_urls.iter().chain(&listen.client_http_urls);
    let clients: BTreeMap<_, _> = clients
        .flat_map(Url::address)
        .map(|it| (it.to_string(), it))
        .collect();
    let others = listen.peer_urls.iter().chain(&listen.metrics_urls);
    let all = others.flat_map(Url::address).chain(clients.into_values());
    all.filter_map(|it| socket_address(&it)).collect()
}

/// A listening socket of any process.
struct Held {
    address: SocketAddr,
    /// Whether it is closed when the member stops.
    is_released: bool,
}

fn held(config: &Config, unit: &RunningUnit) -> Vec<Held> {
    let listening = listening();
    let is_of_unit = |it: &TcpNetEntry| unit.sockets.contains(&it.inode);
    // The user is the last resort, because the instances of a template unit share it.
    let user = if listening.iter().any(is_of_unit) {
        None
    } else {
        owner_of_locked_data(config).or(unit.hidden_user)
    };
    let held = listening.iter().map(|it| Held {
        address: it.local_address,
        is_released: (is_of_unit(it) || Some(it.uid) == user)
            && !unit.activated.contains(&it.local_address),
    });
    held.collect()
}

fn owner_of_locked_data(config: &Config) -> Option<u32> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let runs = is_in_use(&member_dir)
        || matches!(
            migration::lock(&RealDisk, &member_dir, &wal_dir),
            Err(Rejection::InUse(_))
        );
    runs.then_some(fs::metadata(&member_dir).ok()?.uid())
}

/// Whether a running process holds the lock on a file in the directory.
fn is_in_use(directory: &Path) -> bool {
    let names = RealDisk.names(directory).unwrap_or_default();
    names.iter().any(|name| {
        let file = RealDisk.open(&directory.join(name), Access::Write);
        file.is_ok_and(|file| matches!(file.try_lock(), Ok(false)))
    })
}

fn listening() -> Vec<TcpNetEntry> {
    let tables = [procfs::net::tcp(), procfs::net::tcp6()];
    let sockets = tables.into_iter().flat_map(Result::unwrap_or_default);
    let listening = sockets.filter(|socket| socket.state == TcpState::Listen);
    listening.collect()
}

/// Why no port can be bound on the IP address.
fn host_error(address: &Address) -> Option<io::Error> {
    let Address::Tcp(host, _) = address else {
        return None;
    };
    let bound = listener::bind(&Address::Tcp(host.clone(), 0), false);
    bound.err().map(|failed| failed.source)
}

fn is_socket_file(address: &Address) -> bool {
    let Address::Unix(path) = address else {
        return false;
    };
    fs::metadata(path).is_ok_and(|found| found.file_type().is_socket())
}

/// What [`listener::bind`] binds for a TCP address.
fn socket_address(address: &Address) -> Option<SocketAddr> {
    let Address::Tcp(host, port) = address else {
        return None;
    };
    let ip: IpAddr = match host.as_str() {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.parse().ok()?,
    };
    Some(dual_stack(SocketAddr::new(ip, *port)))
}

/// To a member, `0.0.0.0` means the same as `::`.
fn dual_stack(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    address
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers =
        |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    let (a, b) = (one.ip().to_canonical(), other.ip().to_canonical());
    one.port() == other.port() && (covers(a, b) || covers(b, a))
}
