//! Why a proxy cannot start. The texts are etcd's.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use etcd_base::go::{path_error, quote};
use etcd_base::types::BoxError;
use etcd_http::listener::BindError;
use etcd_platform::tls::TlsError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProxyError {
    #[error("invalid resolver-ttl {0}")]
    ResolverTtl(i64),
    /// Another flag needs this one.
    #[error("invalid {flag} \"\"")]
    EmptyFlag { flag: &'static str },
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    NoValidity,
    #[error(
        "{flag} is invalid: unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)",
        quote(version)
    )]
    TlsVersion { flag: &'static str, version: String },
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersionOrder { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CipherSuitesWithTls13,
    #[error("{}", path_error("open", path, source))]
    OpenCertificate { path: PathBuf, source: io::Error },
    /// All clients would be the user of that name.
    #[error("cert has non empty Common Name ({name}): {path}")]
    NamedCertificate { name: String, path: PathBuf },
    #[error("cannot parse {url:?}: {source}")]
    MetricsUrl {
        url: String,
        source: etcd_platform::net::UrlError,
    },
    /// The gRPC proxy's address is malformed, or does not resolve.
    #[error("listen tcp: {0}")]
    ListenAddress(BoxError),
    #[error("failed to validate listen address: {0}")]
    GatewayAddress(String),
    #[error("failed to resolve listen host: {0}")]
    UnknownListenHost(String),
    #[error("error parsing endpoint {0:?}")]
    Endpoint(String),
    #[error("failed to resolve endpoint host: {0}")]
    UnknownEndpointHost(String),
    #[error(
        "SRV or endpoint ({host}:{port}->{ip}:{port}) should not resolve to the gateway listen addr ({listen_addr})"
    )]
    EndpointIsGateway {
        host: String,
        port: u16,
        ip: IpAddr,
        listen_addr: String,
    },
    #[error("no endpoints found")]
    NoEndpoints,
    #[error("failed to start the relay: {0}")]
    Relay(io::Error),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Client(#[from] etcd_client::Error),
    #[error(transparent)]
    Closed(#[from] tokio::sync::AcquireError),
}

impl ProxyError {
    pub(crate) fn listen_address(error: impl Into<BoxError>) -> Self {
        Self::ListenAddress(error.into())
    }
}
