//! Whether this member and the peers that are running accept each other's certificates and names.
//!
//! A member that rejects its peers still works while they run upstream etcd and accept it, so
//! without this check a migration would only fail at its last member. Every verdict is that of the
//! code that handles real connections.
//!
//! A peer's client certificate cannot be seen from here. It is taken to be the one on its peer
//! port, unless something shows that there are two. What is certain is an error; what is not is a
//! warning.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use procfs::net::TcpState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_core::membership::Membership;
use etcd_http::listener::verify_client_address;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{ConnectErrorKind, HttpClient, HttpOptions, Stream, Url};
use etcd_platform::tls::{self, CertificateDer};

/// For each of the three steps with a peer: connecting, its response and its names, and its names
/// with other addresses.
const PEER_STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// Further addresses that are connected to the peer port are not tried.
const SOURCES_MAX: usize = 16;
const RESPONSE_BYTES_MAX: usize = 4096;

pub(crate) struct PeerCheck {
    http: HttpClient,
    /// `None` if the peer port sees no certificates that the check could see.
    listener: Option<Arc<tls::Server>>,
    ports: Vec<u16>,
}

/// The peer URLs of the other members.
pub(crate) fn peer_urls(own: MemberId, membership: &Membership) -> Vec<Url> {
    let witness = membership.witness().map(|it| it.id);
    let members = membership.members();
    let others = members.filter(|it| it.id != own.0 && Some(it.id) != witness);
    let texts = others.flat_map(|it| &it.peer_urls);
    texts.flat_map(|text| Url::parse(text)).collect()
}

fn rejection(is_certain: bool, text: String, fix: &str) -> Diagnostic {
    Diagnostic::warning(Code::PeerRejected, text)
        .with_fix(fix)
        .critical_if(is_certain)
}

impl PeerCheck {
    pub(crate) fn new(
        config: &Config,
        options: HttpOptions,
        listener: Option<Arc<tls::Server>>,
    ) -> Self {
        let urls = config.listen.peer_urls.iter();
        Self {
            http: HttpClient::new(options),
            listener: listener.filter(|_| config.peer_tls.client_cert_file.is_none()),
            ports: urls
                .filter_map(|url| url.host_port()?.1.parse().ok())
                .collect(),
        }
    }

    /// Checks all peers at the same time. Those that do not respond are left to `diagnosis`.
    pub(crate) async fn problems(&self, urls: &[Url]) -> Vec<Diagnostic> {
        let checks: Vec<_> = urls
            .iter()
            .filter(|url| url.is_tls())
            .map(|url| self.check(url))
            .collect();
        join_all(checks).await.into_iter().flatten().collect()
    }

    async fn check(&self, url: &Url) -> Vec<Diagnostic> {
        let mut stream = match bounded(Box::pin(self.http.connect(url))).await {
            Ok(stream) => stream,
            Err(error) => return Vec::from_iter(failed(url, &error)),
        };
        let inbound = self.check_as_client(url, &stream);
        let (inbound, response) = tokio::join!(inbound, bounded(ask_version(url, &mut stream)));
        let outbound = match response {
            Ok(()) => None,
            Err(error) if tls::is_end_of_stream(&error) => Some(rejection(
                false,
                format!(
                    "the peer {url} closes the connection after the handshake, as it does if this member's certificate is not \
                     valid for the address that it connects from"
                ),
                "look for `rejected connection` in the peer's log",
            )),
            Err(error) => failed(url, &error),
        };
        outbound.into_iter().chain(inbound).collect()
    }

    /// Verifies the peer as the peer port does when the peer connects.
    fn check_as_client<'a>(
        &'a self,
        url: &'a Url,
        stream: &Stream,
    ) -> impl Future<Output = Option<Diagnostic>> + use<'a> {
        let chain = match stream {
            Stream::Tls(secure) => secure.get_ref().1.peer_certificates().map(<[_]>::to_vec),
            _ => None,
        };
        let address = stream.remote().map(|it| it.ip().to_canonical());
        async move { self.verify(url, &chain?, address).await }
    }

    async fn verify(
        &self,
        url: &Url,
        chain: &[CertificateDer<'static>],
        address: Option<IpAddr>,
    ) -> Option<Diagnostic> {
        let listener = self.listener.as_ref()?;
        let own = chain.first()?;
        let text = |reason: &dyn Display| {
            format!("this member will reject connections from the peer {url}: {reason}")
        };
        if let Err(reason) = listener.check_client(chain)? {
            let fix = "replace the peer's certificate, unless it connects with a separate client certificate";
            return Some(rejection(
                tls::is_for_clients(own),
                text(&reason.to_string()),
                fix,
            ));
        }
        let address = address.filter(|_| listener.verifies_client_address())?;
        let verify = |address| timeout(PEER_STEP_TIMEOUT, verify_client_address(own, address));
        let (mut is_certain, reason) = match verify(address).await {
            Ok(verified) => (true, verified.err()?.to_string()),
            Err(_) => (
                false,
                "the names in its certificate are not resolved in time".to_owned(),
            ),
        };
        // A peer may connect from another address than the one it listens on. Only a running member
        // shows which.
        let ports = self.ports.clone();
        let sources = tokio::task::spawn_blocking(move || sources(&ports)).await;
        match sources.ok().flatten() {
            None => is_certain = false,
            Some(sources) if sources.contains(&address) => {}
            Some(sources) => {
                let tried: Vec<_> = sources.into_iter().take(SOURCES_MAX).map(verify).collect();
                let tried = join_all(tried).await;
                if tried.iter().any(|it| matches!(it, Ok(Ok(())))) {
                    return None;
                }
                is_certain &= tried.iter().all(Result::is_ok);
            }
        }
        let fix = "add the address that the peer connects from to its certificate, or correct this host's DNS or /etc/hosts";
        Some(rejection(is_certain, text(&reason), fix))
    }
}

async fn bounded<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = timeout(PEER_STEP_TIMEOUT, step).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// With TLS 1.3, a peer only rejects a certificate after the handshake.
async fn ask_version(url: &Url, stream: &mut Stream) -> io::Result<()> {
    let host = if url.is_unix() {
        "localhost"
    } else {
        url.authority()
    };
    let request = format!("GET /version HTTP/1.1\r\nHost: {host}\r\n\r\n");
    // If this fails, reading says why.
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = stream.flush().await;
    // Not up to the end of the stream: etcd may take seconds to close it.
    match stream.read(&mut vec![0; RESPONSE_BYTES_MAX]).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// `None` if the peer is down and has nothing to verify.
fn failed(url: &Url, error: &io::Error) -> Option<Diagnostic> {
    let reason = tls::handshake_error_text(error);
    // The kind of all errors of TLS itself, and of none of the network.
    if error.kind() == io::ErrorKind::InvalidData {
        let (text, fix) = if matches!(ConnectErrorKind::of(error), ConnectErrorKind::Tls(failure) if failure.is_remote())
        {
            (
                format!("the peer {url} rejects this member: {reason}"),
                "correct this member's peer certificate or TLS settings, or the CA file of that peer; the peer's log has the reason",
            )
        } else {
            (
                format!("this member rejects the peer {url}: {reason}"),
                "replace the peer's certificate, or correct the CA file and the allowed names for peers",
            )
        };
        return Some(rejection(true, text, fix));
    }
    None
}

/// The addresses that are or just were connected to these ports; `None` if nothing listens on them.
fn sources(ports: &[u16]) -> Option<BTreeSet<IpAddr>> {
    let tables = [procfs::net::tcp(), procfs::net::tcp6()];
    let sockets = tables.into_iter().flat_map(Result::unwrap_or_default);
    let (listening, connected): (Vec<_>, Vec<_>) = sockets
        .filter(|it| ports.contains(&it.local_address.port()))
        .partition(|it| it.state == TcpState::Listen);
    let addresses = connected
        .iter()
        .map(|it| it.remote_address.ip().to_canonical());
    (!listening.is_empty()).then(|| addresses.collect())
}
