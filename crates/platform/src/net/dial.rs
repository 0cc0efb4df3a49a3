//! Connects to network addresses.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Address, ConnectError, ConnectErrorKind, Stream, resolve};
use etcd_base::go::os_error_text;

/// Inactivity after which the kernel checks whether the other side still exists. Otherwise a client
/// whose machine is gone would keep its connection and watchers for hours.
const KEEP_ALIVE_SECONDS: u32 = 30;
/// The interval between the kernel's nine probes, as in Go.
const KEEP_ALIVE_PROBE_SECONDS: u32 = 15;
/// Time after which the next address of a host is tried too.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Makes the kernel detect dead connections. Accepted connections inherit the option from their
/// listener.
pub fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &KEEP_ALIVE_SECONDS)?;
    setsockopt(socket, sockopt::TcpKeepInterval, &KEEP_ALIVE_PROBE_SECONDS)?;
    Ok(())
}

/// Connects, optionally from a specific local address. Errors have the text of Go's library;
/// timeouts are of kind `TimedOut`.
pub async fn dial(
    address: &Address,
    from: Option<IpAddr>,
    time_limit: Duration,
) -> io::Result<Stream> {
    match address {
        Address::Tcp(host, port) => Ok(Stream::Tcp(dial_tcp(host, *port, from, time_limit).await?)),
        Address::Unix(path) => {
            let connected = timeout(time_limit, UnixStream::connect(path)).await;
            let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let failed = |error| unreachable(address.clone(), &error);
            connected.map(Stream::Unix).map_err(failed)
        }
    }
}

async fn dial_tcp(
    host: &str,
    port: u16,
    from: Option<IpAddr>,
    time_limit: Duration,
) -> io::Result<TcpStream> {
    let deadline = Instant::now() + time_limit;
    let host = if host.is_empty() { "localhost" } else { host };
    let failed = |kind, reason: &str| {
        let text = format!("dial tcp: lookup {host}: {reason}");
        let error = ConnectError::new(ConnectErrorKind::UnknownHost, text);
        io::Error::new(kind, error.at(Address::Tcp(host.to_owned(), port)))
    };
    let addresses = match timeout_at(deadline, resolve(host, port)).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(error)) => return Err(failed(kind(&error), &os_error_text(&error))),
        Err(_) => return Err(failed(io::ErrorKind::TimedOut, "i/o timeout")),
    };
    let none = failed(io::ErrorKind::NotFound, "no such host");
    connect_any(addresses, from, deadline)
        .await
        .unwrap_or(Err(none))
}

/// Happy Eyeballs (RFC 8305): an address that does not respond delays the next one only briefly.
/// Fails with the error of the last address; `None`: there is none.
async fn connect_any(
    addresses: Vec<SocketAddr>,
    from: Option<IpAddr>,
    deadline: Instant,
) -> Option<io::Result<TcpStream>> {
    let last = *addresses.last()?;
    let (mut untried, mut attempts) = (interleaved(addresses), FuturesUnordered::new());
    let mut failure = None;
    loop {
        attempts.extend(untried.pop_front().map(async |address| {
            let connected = timeout_at(deadline, connect(address, from)).await;
            let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            (address, connected)
        }));
        let left = deadline.saturating_duration_since(Instant::now());
        let share = left / u32::try_from(untried.len() + 1).unwrap_or(u32::MAX);
        let ended = tokio::select! {
            ended = attempts.next() => ended,
            () = sleep(ATTEMPT_DELAY.min(share)), if !untried.is_empty() => continue,
        };
        match ended {
            Some((_, Ok(stream))) => return Some(Ok(stream)),
            Some((address, Err(error))) if address == last => {
                failure = Some(Err(unreachable(address.into(), &error)));
            }
            Some(_) => {}
            None => return failure,
        }
    }
}

/// Alternates between the address families, because usually a whole one is unreachable.
fn interleaved(mut addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let mut ordered = VecDeque::<SocketAddr>::new();
    while !addresses.is_empty() {
        let previous = ordered.back().map(SocketAddr::is_ipv4);
        let is_other = |it: &SocketAddr| Some(it.is_ipv4()) != previous;
        let at = addresses.iter().position(is_other).unwrap_or(0);
        ordered.push_back(addresses.remove(at));
    }
    ordered
}

async fn connect(address: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(from) = from {
        socket.bind((from, 0).into())?;
    }
    keep_alive(&socket)?;
    let stream = socket.connect(address).await?;
    // Messages are small, and each is waited for.
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn unreachable(address: Address, error: &io::Error) -> io::Error {
    let network = match address {
        Address::Tcp(..) => "tcp",
        Address::Unix(_) => "unix",
    };
    let text = match (error.kind(), error.raw_os_error()) {
        (io::ErrorKind::TimedOut, None) => format!("dial {network} {address}: i/o timeout"),
        _ => format!(
            "dial {network} {address}: connect: {}",
            os_error_text(error)
        ),
    };
    let failure = ConnectError::new(ConnectErrorKind::of(error), text);
    io::Error::new(kind(error), failure.at(address))
}

/// The kind of an error. A lack of descriptors or buffers, which has none, is `QuotaExceeded`.
fn kind(error: &io::Error) -> io::ErrorKind {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS) => io::ErrorKind::QuotaExceeded,
        _ => error.kind(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(100);

    #[tokio::test]
    async fn errors_match_upstream() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let nobody = Address::Tcp("127.0.0.1".to_owned(), port);
        let error = dial(&nobody, None, MOMENT).await.unwrap_err();
        let rejected = format!("dial tcp 127.0.0.1:{port}: connect: connection refused");
        assert_eq!(error.to_string(), rejected);
        let error = ConnectError::from(error);
        assert_eq!(error.kind, ConnectErrorKind::Refused);
        assert_eq!(error.address, Some(nobody));

        let nowhere = Address::Unix("/nowhere/etcd.sock".into());
        let error = dial(&nowhere, None, MOMENT).await.unwrap_err();
        let missing = "dial unix /nowhere/etcd.sock: connect: no such file or directory";
        assert_eq!(error.to_string(), missing);
    }

    #[tokio::test]
    async fn an_unresponsive_address_times_out() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // This listener accepts nothing: once one connection is waiting, the kernel ignores further
        // ones.
        let listener = socket.listen(0).unwrap();
        let port = listener.local_addr().unwrap().port();
        let busy = Address::Tcp("127.0.0.1".to_owned(), port);
        let mut waiting = Vec::new();
        let error = loop {
            match dial(&busy, None, MOMENT).await {
                Ok(stream) => waiting.push(stream),
                Err(error) => break error,
            }
            assert!(waiting.len() < 10, "the kernel takes them all");
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let text = format!("dial tcp 127.0.0.1:{port}: i/o timeout");
        assert_eq!(error.to_string(), text);

        // However long the timeout is, the next address gets its turn.
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = vec![listener.local_addr().unwrap(), other.local_addr().unwrap()];
        let connecting = connect_any(addresses, None, Instant::now() + Duration::from_secs(3600));
        let connected = timeout(Duration::from_secs(60), connecting).await.unwrap();
        let peer = connected.unwrap().unwrap().peer_addr().unwrap();
        assert_eq!(peer, other.local_addr().unwrap());
    }

    #[test]
    fn address_families_alternate() {
        let parsed = |text: &str| Vec::from_iter(text.split(' ').map(|it| it.parse().unwrap()));
        assert_eq!(
            interleaved(parsed("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4")),
            parsed("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3")
        );
    }

    #[tokio::test]
    async fn a_connection_comes_from_the_address_asked_for() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = Address::Tcp("127.0.0.1".to_owned(), port);
        let from = IpAddr::from([127, 0, 0, 2]);
        let near = dial(&address, Some(from), Duration::from_secs(5)).await;
        let (_far, remote) = listener.accept().await.unwrap();
        assert_eq!(remote.ip(), from);
        assert_eq!(near.unwrap().local(), Some(remote));
    }
}
