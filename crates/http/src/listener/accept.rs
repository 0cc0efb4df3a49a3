//! Accepts connections up to a limit until the server stops.
//!
//! A connection holds a slot of its [`Audience`] from before its first byte until its task ends.
//! Without a free slot, the listener keeps one accepted connection waiting, evicts an idle one, and
//! leaves the others in the kernel's queue. Protocol detection and the TLS handshake run in the
//! connection's task, so a silent client never blocks the listener.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use http::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::bind::Bound;
use super::connection::{Http2Settings, RemoteEnd, run_http2};
use super::eviction::Eviction;
use super::http1::{Idle, run_http1};
use super::relay::relay;
use super::request_body::IncomingBody;
use super::san::verify_client_address;
use super::shutdown::Shutdown;
use super::sniff::{Protocol, sniff};
use super::socket::{Io, Socket};
use etcd_accounting::{cancellable, competing_polls};
use etcd_platform::logging::RateLimit;
use etcd_platform::metrics;
use etcd_platform::net::response::HttpResponse;
use etcd_platform::net::{Origins, Stream};
use etcd_platform::tls;

/// Connection limits by audience. Clients that use up theirs do not affect probes, scrapes and
/// other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Shared by all client listeners.
    pub clients: usize,
    /// Shared by all listeners for metrics and health.
    pub metrics: usize,
    /// Shared by all peer listeners.
    pub peers: usize,
}

/// State shared by all listeners of a server.
#[derive(Clone)]
pub struct Serving {
    pub shutdown: Shutdown,
    /// Free connection slots, by [`Audience`].
    slots: [Arc<Semaphore>; 3],
    evictions: [Eviction; 3],
    /// How long a peer may be silent before and between requests.
    peer_timeout: Duration,
    /// Limits log lines about failed handshakes.
    rejections: Arc<RateLimit<String>>,
    /// The socket to which listeners relay PKI connections.
    pki_agent: Option<Arc<Path>>,
    /// The web pages that [`serve_http`] admits.
    origins: Arc<Origins>,
}

impl Serving {
    /// Creates the state with these connection limits; further connections wait.
    pub fn new(slots: ConnectionLimits) -> Self {
        let semaphore = |slots: usize| Arc::new(Semaphore::new(slots.min(Semaphore::MAX_PERMITS)));
        Self {
            shutdown: Shutdown::default(),
            slots: [slots.clients, slots.metrics, slots.peers].map(semaphore),
            evictions: Default::default(),
            peer_timeout: PEER_TIMEOUT_DEFAULT,
            rejections: Arc::default(),
            pki_agent: None,
            origins: Arc::default(),
        }
    }

    /// Sets `--raft-read-timeout`.
    pub fn with_peer_timeout(self, peer_timeout: Duration) -> Self {
        Self {
            peer_timeout,
            ..self
        }
    }

    pub fn with_origins(self, origins: Arc<Origins>) -> Self {
        Self { origins, ..self }
    }

    /// As in etcd, only peer listeners close idle connections.
    fn idle(&self, audience: Audience) -> Idle {
        match audience {
            Audience::Peers => Idle::TimesOut(self.peer_timeout),
            Audience::Clients | Audience::Metrics => Idle::StaysOpen,
        }
    }

    /// Has its listeners relay PKI connections to a Unix socket.
    pub fn with_pki_agent(self, socket: &Path) -> Self {
        Self {
            pki_agent: Some(socket.into()),
            ..self
        }
    }

    /// Creates a state that shares the connection limits, but is shut down separately.
    pub fn apart(&self) -> Self {
        Self {
            shutdown: Shutdown::default(),
            ..self.clone()
        }
    }
}

/// Who a listener is for.
#[derive(Clone, Copy, Debug)]
pub enum Audience {
    Clients,
    /// Monitoring: metrics and health checks.
    Metrics,
    Peers,
}

impl Audience {
    /// The kind of listener, as metrics name it.
    fn listener(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Metrics => "metrics",
            Self::Peers => "peer",
        }
    }
}

/// A connection whose protocol is known.
pub struct Opened {
    pub is_http2: bool,
    pub io: Io,
}

const PEER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// Interval for evicting another connection while one waits for a slot.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after an error that persists for a while, such as too many open files.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between log lines about waiting connections, per listener.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Accepts connections of a listener until shutdown, determines their protocol and passes them to
/// `run`.
///
/// `plain` and `tls` determine which protocols the port accepts.
pub fn serve<R, F>(
    bound: Bound,
    serving: &Serving,
    audience: Audience,
    plain: bool,
    tls: Option<Arc<tls::Server>>,
    run: R,
) where
    R: Fn(Opened, Arc<RemoteEnd>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let serving = serving.clone();
    let tasks = serving.shutdown.tasks.clone();
    let mut connection_limit = ConnectionLimit {
        audience,
        slots: serving.slots[audience as usize].clone(),
        eviction: serving.evictions[audience as usize].clone(),
        last_warning: None,
    };
    // Connection pools connect long before their first request, and upstream waits for it unless a
    // handshake is due.
    let silence_max = match serving.idle(audience) {
        _ if !plain => Some(HANDSHAKE_TIMEOUT),
        Idle::TimesOut(timeout) => Some(timeout),
        Idle::StaysOpen => None,
    };
    tasks.spawn(async move {
        loop {
            let next = async {
                let stream = bound.accept().await?;
                let slot = connection_limit.slot(&stream).await;
                Ok::<_, io::Error>((stream, slot))
            };
            let next = tokio::select! {
                biased;
                () = serving.shutdown.closing() => return serving.shutdown.stall().await,
                next = next => next,
            };
            let (stream, slot) = match next {
                Ok(next) => next,
                Err(error) => {
                    tracing::warn!(address = bound.local(), %error, "failed to accept a connection");
                    tokio::time::sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let (tls, run, shutdown) = (tls.clone(), run.clone(), serving.shutdown.clone());
            let rejections = Rejections {
                audience,
                limit: serving.rejections.clone(),
            };
            let pki_agent = serving.pki_agent.clone();
            let eviction = connection_limit.eviction.of_connection(matches!(audience, Audience::Clients));
            serving.shutdown.tasks.spawn(cancellable(async move {
                let _place = slot;
                // Made in this task, which the memory budget cancels to close the connection.
                let remote = RemoteEnd {
                    eviction,
                    ..RemoteEnd::of(&stream)
                };
                let opened = tokio::select! {
                    // A client that sent its first request at once is rejected like any other.
                    biased;
                    // Before the first request there is nothing to finish.
                    () = shutdown.stopping() => None,
                    // Boxed, so that the state of the handshake does not stay in the task.
                    opened = Box::pin(open((stream, remote), silence_max, plain, tls.as_ref(), pki_agent.as_deref(), &rejections)) => opened,
                };
                let Some((opened, remote)) = opened else { return };
                let revoked = match (&opened.io, &tls) {
                    (Either::Right(stream), Some(tls)) => tls.revocation(stream.get_ref().1.peer_certificates()),
                    _ => None,
                };
                tokio::select! {
                    () = run(opened, Arc::new(remote)) => {}
                    Some(()) = OptionFuture::from(revoked) => {}
                    () = shutdown.close.cancelled() => {}
                }
            }));
        }
    });
}

/// Serves HTTP on a listener until shutdown: with TLS if it is configured, in plaintext otherwise.
/// Rejects web pages of other origins.
pub fn serve_http<A, F>(
    bound: Bound,
    serving: &Serving,
    audience: Audience,
    tls: Option<Arc<tls::Server>>,
    response: A,
) where
    A: Fn(&Arc<RemoteEnd>, Request<IncomingBody>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    let (shutdown, origins) = (serving.shutdown.clone(), serving.origins.clone());
    let (plain, idle) = (tls.is_none(), serving.idle(audience));
    let run = move |Opened { is_http2, io }, remote: Arc<RemoteEnd>| {
        let (response, shutdown, origins) = (response.clone(), shutdown.clone(), origins.clone());
        async move {
            let response =
                |request: Request<IncomingBody>| match origins.check(&request, remote.secure) {
                    Ok(()) => Either::Left(response(&remote, request)),
                    Err(rejection) => Either::Right(std::future::ready(rejection)),
                };
            if !is_http2 {
                run_http1(io, idle, &shutdown, &remote, response).await;
            } else if remote.secure {
                run_http2(io, &Http2Settings::default(), &shutdown, &remote, response).await;
            }
        }
    };
    serve(bound, serving, audience, plain, tls, run);
}

/// Limits the number of connections of a listener.
struct ConnectionLimit {
    audience: Audience,
    slots: Arc<Semaphore>,
    eviction: Eviction,
    /// When the last log line about a waiting connection was written.
    last_warning: Option<Instant>,
}

impl ConnectionLimit {
    /// Waits for a free connection slot.
    async fn slot(&mut self, stream: &Stream) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        let listener = self.audience.listener();
        metrics::global().connections_waited.with(&[listener]).inc();
        if self
            .last_warning
            .is_none_or(|last| last.elapsed() >= WAITING_LOG_INTERVAL)
        {
            self.last_warning = Some(Instant::now());
            tracing::warn!(
                listener,
                "remote-addr" = RemoteEnd::of(stream).text(),
                "connection limit reached, new connections wait; close idle clients or raise LimitNOFILE"
            );
        }
        let _shortage = self.eviction.shortage();
        let mut slot = std::pin::pin!(self.slots.clone().acquire_owned());
        loop {
            self.eviction.request();
            if let Ok(slot) = tokio::time::timeout(EVICTION_INTERVAL, &mut slot).await {
                // The semaphore is never closed.
                return slot.ok();
            }
        }
    }
}

/// Counts failed handshakes and logs some of them: a member that is rejected tries again ten times
/// per second.
struct Rejections {
    audience: Audience,
    limit: Arc<RateLimit<String>>,
}

impl Rejections {
    fn log(&self, remote: &RemoteEnd, server_name: &str, error: &io::Error) {
        let listener = self.audience.listener();
        metrics::global().handshakes_failed.with(&[listener]).inc();
        let text = tls::handshake_error_text(error);
        let address = remote.address().map(|address| address.ip());
        let kind = format!("{listener} {address:?} {text}");
        if self.limit.allow(kind, Instant::now()).is_none() {
            return;
        }
        let remote = remote.text();
        let names = tls::rejected_names(error);
        // One macro call per line, because the texts must be constant.
        macro_rules! line {
            ($level:ident, $message:literal) => {
                match &names {
                    Some((ips, dns)) => tracing::$level!(
                        "remote-addr" = remote,
                        "server-name" = server_name,
                        "ip-addresses" = ?ips,
                        "dns-names" = ?dns,
                        error = text,
                        $message
                    ),
                    None => tracing::$level!(
                        "remote-addr" = remote,
                        "server-name" = server_name,
                        error = text,
                        $message
                    ),
                }
            };
        }
        match (self.audience, tls::is_end_of_stream(error)) {
            (Audience::Peers, false) => line!(warn, "rejected connection on peer endpoint"),
            (Audience::Peers, true) => line!(debug, "rejected connection on peer endpoint"),
            (_, false) => line!(warn, "rejected connection on client endpoint"),
            (_, true) => line!(debug, "rejected connection on client endpoint"),
        }
    }
}

/// Detects the client's protocol and performs the TLS handshake if needed. `None`: the connection
/// is dropped.
async fn open(
    (mut stream, remote): (Stream, RemoteEnd),
    silence_max: Option<Duration>,
    plain: bool,
    tls: Option<&Arc<tls::Server>>,
    pki_agent: Option<&Path>,
    rejections: &Rejections,
) -> Option<(Opened, RemoteEnd)> {
    let sniffed = tokio::select! {
        biased;
        sniffed = sniff(&mut stream) => sniffed,
        () = remote.eviction.clone().requested() => return None,
        Some(()) = OptionFuture::from(silence_max.map(tokio::time::sleep)) => {
            if !plain {
                rejections.log(&remote, "", &io::ErrorKind::TimedOut.into());
            }
            return None;
        }
    };
    let (protocol, unread) = sniffed.ok()?;
    let end_of_stream = unread.is_empty();
    let socket = Socket {
        stream,
        unread,
        connection: remote.connection.clone(),
    };
    if let (Protocol::Pki, Some(agent)) = (protocol, pki_agent) {
        Box::pin(relay(socket, agent)).await;
        return None;
    }
    match (protocol, tls) {
        (Protocol::Tls, Some(tls)) => {
            let (stream, remote) = handshake(socket, remote, tls, rejections).await?;
            let opened = Opened {
                is_http2: stream.get_ref().1.alpn_protocol() == Some(b"h2"),
                io: Either::Right(Box::new(stream)),
            };
            Some((opened, remote))
        }
        (Protocol::Http1 | Protocol::Http2, _) if plain => {
            let opened = Opened {
                is_http2: protocol == Protocol::Http2,
                io: Either::Left(socket),
            };
            Some((opened, remote))
        }
        (_, Some(_)) => {
            let error = if end_of_stream {
                io::ErrorKind::UnexpectedEof.into()
            } else {
                tls::not_a_handshake()
            };
            rejections.log(&remote, "", &error);
            None
        }
        _ => None,
    }
}

async fn handshake(
    socket: Socket,
    mut remote: RemoteEnd,
    tls: &Arc<tls::Server>,
    rejections: &Rejections,
) -> Option<(TlsStream<Socket>, RemoteEnd)> {
    let mut server_name = String::new();
    let address = remote.address();
    let shaking = async {
        let start = LazyConfigAcceptor::new(Default::default(), socket).await?;
        start
            .client_hello()
            .server_name()
            .unwrap_or_default()
            .clone_into(&mut server_name);
        // Loaded as late as possible, so that recently changed files are used.
        let config = tls.config().await.map_err(io::Error::other)?;
        let stream = start.into_stream(config).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        if let Some(certificate) = certificates.and_then(|all| all.first())
            && let Some(address) = address.filter(|_| tls.verifies_client_address())
        {
            let verified = verify_client_address(certificate, address.ip()).await;
            verified.map_err(io::Error::other)?;
        }
        Ok::<_, io::Error>(stream)
    };
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, competing_polls(pin!(shaking))).await;
    match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(stream) => {
            remote.secure = true;
            let certificates = stream.get_ref().1.peer_certificates();
            let own = certificates.and_then(|all| all.first());
            remote.common_name = own.map(|own| tls::common_name(own).unwrap_or_default().into());
            remote.serial = own.and_then(tls::serial_number).map(Into::into);
            Some((stream, remote))
        }
        Err(error) => {
            rejections.log(&remote, &server_name, &error);
            None
        }
    }
}
