//! Listening sockets, bound to a URL or inherited from the service manager.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, UnixListener};

use etcd_base::go::os_error_text;
use etcd_platform::net::{Address, Stream, keep_alive};
use etcd_platform::systemd::InheritedListener;

/// Listening failed; the text is upstream etcd's.
#[derive(Debug, thiserror::Error)]
#[error(
    "listen {} {address}: {step}: {}",
    network(address),
    os_error_text(source)
)]
pub struct BindError {
    pub address: Address,
    /// What has failed, such as `bind`.
    pub step: &'static str,
    pub source: io::Error,
}

fn network(address: &Address) -> &'static str {
    match address {
        Address::Tcp(..) => "tcp",
        Address::Unix(_) => "unix",
    }
}

/// A listening socket. Connections queue in it until it is served.
#[derive(Debug)]
pub struct Bound {
    pub(super) socket: Listening,
    local: String,
}

#[derive(Debug)]
pub(super) enum Listening {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Maximum length of the accept queue; the kernel may impose a lower limit.
const BACKLOG: u32 = 4096;

/// With `reuse_port`, several processes can listen on the port and share its connections.
pub fn bind(address: &Address, reuse_port: bool) -> Result<Bound, BindError> {
    match address {
        Address::Tcp(host, port) => bind_tcp(host, *port, reuse_port),
        Address::Unix(path) => bind_unix(path),
    }
}

fn bind_tcp(host: &str, port: u16, reuse_port: bool) -> Result<Bound, BindError> {
    let failed = |step, source| BindError {
        address: Address::Tcp(host.to_owned(), port),
        step,
        source,
    };
    let no_address = || io::Error::from(io::ErrorKind::InvalidInput);
    // Not left to a resolver: without /etc/hosts there is no localhost.
    let ip: IpAddr = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.parse().map_err(|_| failed("lookup", no_address()))?,
    };
    let listen = |ip| listen_tcp(SocketAddr::new(ip, port), reuse_port);
    let socket = match ip {
        // Listening on all addresses includes both families if available.
        ip if ip.is_unspecified() => {
            listen(Ipv6Addr::UNSPECIFIED.into()).or_else(|error| match error.raw_os_error() {
                Some(libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT | libc::EADDRNOTAVAIL) => {
                    listen(Ipv4Addr::UNSPECIFIED.into())
                }
                _ => Err(error),
            })
        }
        ip => listen(ip),
    };
    let socket = socket.map_err(|error| failed("bind", error))?;
    Bound::tcp(socket).map_err(|error| failed("setsockopt", error))
}

fn listen_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.is_ipv6() && address.ip().is_unspecified() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    // Go sets it on every listener; without it, the port would be in use for up to a minute after a
    // restart.
    socket.set_reuseaddr(true)?;
    if reuse_port {
        socket.set_reuseport(true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn bind_unix(path: &PathBuf) -> Result<Bound, BindError> {
    let local = path.display().to_string();
    let failed = |step, source| BindError {
        address: Address::Unix(path.clone()),
        step,
        source,
    };
    // Only remove a socket left by the previous run, never another file.
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
        fs::remove_file(path).map_err(|error| failed("remove", error))?;
    }
    let socket = UnixListener::bind(path).map_err(|error| failed("bind", error))?;
    Ok(Bound {
        socket: Listening::Unix(socket),
        local,
    })
}

impl Bound {
    fn tcp(socket: TcpListener) -> io::Result<Self> {
        keep_alive(&socket)?;
        Ok(Self {
            local: socket.local_addr()?.to_string(),
            socket: Listening::Tcp(socket),
        })
    }

    /// Adopts a socket from the service manager.
    pub fn inherited(listener: InheritedListener) -> io::Result<Self> {
        match listener {
            InheritedListener::Tcp(socket) => {
                socket.set_nonblocking(true)?;
                Self::tcp(TcpListener::from_std(socket)?)
            }
            InheritedListener::Unix(socket) => {
                socket.set_nonblocking(true)?;
                let address = socket.local_addr()?;
                let local = address.as_pathname().map(|path| path.display().to_string());
                let socket = UnixListener::from_std(socket)?;
                Ok(Self {
                    socket: Listening::Unix(socket),
                    local: local.unwrap_or_default(),
                })
            }
        }
    }

    /// Another handle of the same socket, which can be served and dropped while this one keeps the
    /// port open.
    pub fn try_clone(&self) -> io::Result<Self> {
        let descriptor = self.as_fd().try_clone_to_owned()?;
        Self::inherited(match self.socket {
            Listening::Tcp(_) => InheritedListener::Tcp(descriptor.into()),
            Listening::Unix(_) => InheritedListener::Unix(descriptor.into()),
        })
    }

    /// Whether it listens on `address` and can be used instead of binding it.
    pub fn is_at(&self, address: &Address) -> bool {
        match (&self.socket, address) {
            (Listening::Tcp(socket), Address::Tcp(host, port)) => {
                let host = if host == "localhost" {
                    "127.0.0.1"
                } else {
                    host
                };
                let Ok(local) = socket.local_addr() else {
                    return false;
                };
                let same = host.parse().is_ok_and(|ip: IpAddr| {
                    ip == local.ip() || ip.is_unspecified() && local.ip().is_unspecified()
                });
                same && local.port() == *port
            }
            (Listening::Unix(_), Address::Unix(path)) => path.display().to_string() == self.local,
            _ => false,
        }
    }

    /// The actual address, including the assigned port if 0 was requested.
    pub fn local(&self) -> &str {
        &self.local
    }

    /// Makes the kernel close accepted connections whose data stays unacknowledged for this long.
    pub fn set_write_timeout(&self, timeout: Duration) -> io::Result<()> {
        if let Listening::Tcp(socket) = &self.socket {
            let milliseconds = timeout.as_millis().min(i32::MAX as u128) as u32;
            setsockopt(socket, sockopt::TcpUserTimeout, &milliseconds)?;
        }
        Ok(())
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<Stream> {
        match &self.socket {
            Listening::Tcp(socket) => {
                let (stream, _) = socket.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Stream::Tcp(stream))
            }
            Listening::Unix(socket) => Ok(Stream::Unix(socket.accept().await?.0)),
        }
    }
}

impl AsFd for Bound {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Listening::Tcp(socket) => socket.as_fd(),
            Listening::Unix(socket) => socket.as_fd(),
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;

    use super::*;

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp(host.to_owned(), port)
    }

    fn port(bound: &Bound) -> u16 {
        bound.local().rsplit_once(':').unwrap().1.parse().unwrap()
    }

    #[tokio::test]
    async fn a_port_in_use_fails_with_the_upstream_error_unless_shared() {
        let first = bind(&tcp("localhost", 0), false).unwrap();
        let first_port = port(&first);
        let error = bind(&tcp("127.0.0.1", first_port), false).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("listen tcp 127.0.0.1:{first_port}: bind: address already in use")
        );
        assert!(
            first.is_at(&tcp("localhost", first_port))
                && first.is_at(&tcp("127.0.0.1", first_port))
        );
        assert!(!first.is_at(&tcp("127.0.0.1", first_port - 1)));

        let one = bind(&tcp("127.0.0.1", 0), true).unwrap();
        bind(&tcp("127.0.0.1", port(&one)), true).unwrap();
    }

    #[tokio::test]
    async fn the_wildcard_address_covers_ipv4_and_ipv6() {
        let all = bind(&tcp("0.0.0.0", 0), false).unwrap();
        let port = port(&all);
        let near = tokio::net::TcpStream::connect(("127.0.0.1", port))
            .await
            .unwrap();
        let far = all.accept().await.unwrap();
        assert_eq!(
            far.remote().unwrap().port(),
            near.local_addr().unwrap().port()
        );
        assert!(all.is_at(&tcp("0.0.0.0", port)));
    }

    #[tokio::test]
    async fn a_stale_socket_file_is_replaced_and_other_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.sock");
        let address = Address::Unix(path.clone());
        drop(bind(&address, false).unwrap());
        assert!(path.exists());
        let again = bind(&address, false).unwrap();
        assert!(again.is_at(&address));
        drop(again);
        fs::remove_file(&path).unwrap();
        fs::write(&path, "precious").unwrap();
        let error = bind(&address, false).unwrap_err().to_string();
        assert!(error.ends_with("bind: address already in use"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }

    #[tokio::test]
    async fn an_inherited_socket_accepts_connections() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let bound = Bound::inherited(InheritedListener::Tcp(socket)).unwrap();
        assert_eq!(bound.local(), address.to_string());
        bound.set_write_timeout(Duration::from_secs(5)).unwrap();
        let _near = tokio::net::TcpStream::connect(address).await.unwrap();
        let Stream::Tcp(far) = bound.accept().await.unwrap() else {
            panic!("a TCP port");
        };
        assert!(getsockopt(&far, sockopt::KeepAlive).unwrap());
        assert_eq!(getsockopt(&far, sockopt::TcpKeepIdle).unwrap(), 30);
        assert_eq!(getsockopt(&far, sockopt::TcpUserTimeout).unwrap(), 5000);
    }
}
