//! A client of an etcd cluster: the connection layer of all commands.
//!
//! ```text
//! Client ── call (deadlines, retries, tokens) ── Balancer (round-robin, failover) ── Connection (HTTP/2, TLS)
//!   ├── api       every unary call by name
//!   ├── watch     watches that resume after a lost connection without gaps or duplicates
//!   ├── lease     keep-alive streams
//!   └── session, locks   locks and elections, built on leases and transactions
//! ```
//!
//! Retries follow etcd's rules: reads are retried while the server is unavailable, writes only if
//! they were certainly not sent. A call without a deadline waits until an endpoint is reachable.
//!
//! Deliberately absent: a cache, automatic membership discovery, output formatting.

#![forbid(unsafe_code)]

mod api;
mod balancer;
mod call;
mod codec;
mod connection;
mod discovery;
mod endpoint;
mod error;
mod forward;
mod lease;
mod locks;
mod probe;
pub mod read_ahead;
mod request_body;
mod session;
mod tls;
mod watch;

pub use call::within;
pub use discovery::{discover_endpoints, discover_records};
pub use endpoint::Endpoint;
pub use error::{Error, text};
pub use forward::ForwardedBody;
pub use locks::Candidate;
pub use probe::{Probe, probe};
pub use request_body::RequestBody;
pub use session::{Session, TTL_SECONDS_DEFAULT};
pub use tls::TlsOptions;
pub use watch::Watcher;

pub use etcd_base::keys::{ALL_KEYS, prefix_end};

use balancer::Balancer;
use etcd_platform::logging::Logger;
use etcd_platform::net::{ConnectError, ConnectErrorKind};
use std::sync::Arc;
use std::time::Duration;

/// Shortest timeout for the first connection: it covers a server that is being restarted and a name
/// server that does not respond, which scripts expect calls without a deadline to survive.
const FIRST_CONNECTION_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// When a call times out; `None`: never.
pub type Deadline = Option<tokio::time::Instant>;

/// Client options.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    pub endpoints: Vec<String>,
    /// Timeout for the initial login and, with a minimum, for the first connection; zero: none.
    pub dial_timeout: Duration,
    /// Inactivity after which connections with open calls are pinged.
    pub keepalive_time: Duration,
    /// How long to wait for a ping's acknowledgement before closing the connection.
    pub keepalive_timeout: Duration,
    /// Largest request.
    pub request_bytes_max: usize,
    /// Largest response message.
    pub response_bytes_max: usize,
    /// `None`: plaintext.
    pub tls: Option<Arc<etcd_platform::tls::Client>>,
    /// `None`: connections are direct.
    pub proxies: Option<Arc<etcd_platform::net::ForwardProxies>>,
    pub credentials: Credentials,
    pub logger: Logger,
}

impl ClientConfig {
    /// Default limit for requests.
    pub const REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;
    /// Default limit for responses.
    pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
}

/// How the client identifies itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials, or only the client certificate.
    #[default]
    None,
    /// User name and password; tokens are fetched and renewed as needed.
    Password { user: String, password: String },
    /// A token, used as given.
    Token(String),
}

/// A client; clones share its connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    config: ClientConfig,
    balancer: Arc<Balancer>,
    token: parking_lot::Mutex<Option<String>>,
}

impl Client {
    /// Creates a client. Connects only if there is a user to log in.
    pub async fn connect(config: ClientConfig) -> Result<Self, Error> {
        Self::create(config, false).await
    }

    /// Creates a client with a single connection to the only endpoint, or fails with the cause. It
    /// never reconnects, so all calls reach the same process.
    pub async fn connect_once(config: ClientConfig) -> Result<Self, Error> {
        Self::create(config, true).await
    }

    /// Completes once a client of [`Client::connect_once`] has lost its connection.
    pub async fn closed(&self) {
        self.inner.balancer.closed().await
    }

    async fn create(config: ClientConfig, is_once: bool) -> Result<Self, Error> {
        if config.response_bytes_max < config.request_bytes_max
            && config.request_bytes_max != ClientConfig::REQUEST_BYTES_MAX
        {
            return Err(Error::Local(format!(
                "gRPC message recv limit ({} bytes) must be greater than send limit ({} bytes)",
                config.response_bytes_max, config.request_bytes_max
            )));
        }
        let token = match &config.credentials {
            Credentials::Token(token) => Some(token.clone()),
            _ => None,
        };
        let client = Self::new(config, token)?;
        let deadline = match client.inner.config.dial_timeout {
            Duration::ZERO => None,
            timeout => Some(tokio::time::Instant::now() + timeout),
        };
        if is_once {
            let connected = within(deadline, client.inner.balancer.connect_once()).await;
            connected.map_err(|_| {
                let text = "no response to a connection attempt";
                Error::Connect(ConnectError::new(ConnectErrorKind::NoResponse, text))
            })??;
        }
        client.log_in(deadline).await?;
        Ok(client)
    }

    pub fn endpoints(&self) -> &[String] {
        &self.inner.config.endpoints
    }

    /// Replaces the endpoints. Calls on connections to removed ones are interrupted.
    pub fn set_endpoints(&self, endpoints: &[String]) {
        let endpoints = endpoints.iter().map(|text| Endpoint::parse(text));
        self.inner.balancer.set_endpoints(endpoints.collect());
    }

    pub fn logger(&self) -> &Logger {
        &self.inner.config.logger
    }

    /// The error of the last failed connection attempt.
    pub fn last_connection_error(&self) -> Option<ConnectError> {
        let error = self.inner.balancer.last_error()?;
        let text = format!("connection error: desc = {:?}", error.text);
        Some(ConnectError { text, ..error })
    }

    /// Waits for the first connection, with a timeout, so that a wrong address is reported. Later
    /// on, calls without a deadline wait for the servers to return.
    pub async fn connected(&self) -> Result<(), Error> {
        let timeout = match self.inner.config.dial_timeout {
            Duration::ZERO => Duration::MAX,
            timeout => timeout.max(FIRST_CONNECTION_TIMEOUT_MIN),
        };
        let connected = tokio::time::timeout(timeout, self.inner.balancer.connected()).await;
        connected.map_err(|_| {
            let endpoints = self.inner.balancer.endpoints();
            let endpoints = endpoints.iter().map(|endpoint| endpoint.without_scheme());
            let endpoints: Vec<_> = endpoints.collect();
            Error::Unreachable {
                endpoints: endpoints.join(", "),
                seconds: timeout.as_secs(),
                reason: self.inner.balancer.last_error(),
            }
        })
    }

    /// A clone of this client, restricted to one endpoint.
    pub fn at(&self, endpoint: &str) -> Result<Self, Error> {
        let config = &self.inner.config;
        if matches!(config.endpoints.as_slice(), [only] if only == endpoint) {
            return Ok(self.clone());
        }
        self.at_with(ClientConfig {
            endpoints: vec![endpoint.to_owned()],
            ..config.clone()
        })
    }

    /// A client with other options and this one's token.
    pub fn at_with(&self, config: ClientConfig) -> Result<Self, Error> {
        let token = self.inner.token.lock().clone();
        Self::new(config, token)
    }

    fn new(config: ClientConfig, token: Option<String>) -> Result<Self, Error> {
        let endpoints = config.endpoints.iter().map(|text| Endpoint::parse(text));
        let endpoints: Vec<_> = endpoints.collect();
        let first = endpoints.first().ok_or(Error::NoEndpoints)?;
        let options = connection::ConnectionOptions {
            // The first endpoint determines it for all.
            tls: first.tls(config.tls.clone())?,
            proxies: config.proxies.clone(),
            keepalive_time: config.keepalive_time,
            keepalive_timeout: config.keepalive_timeout,
        };
        let inner = Inner {
            balancer: Arc::new(Balancer::new(endpoints, options)),
            token: parking_lot::Mutex::new(token),
            config,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }
}

#[cfg(test)]
mod tests;
