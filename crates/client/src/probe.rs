//! Probing an endpoint: is it reachable, does it speak TLS, and with which certificate?

use super::endpoint::Endpoint;
use etcd_platform::net::{ConnectError, ForwardProxies, Stream};
use etcd_platform::tls::{self, VerificationError};
use rustls::pki_types::CertificateDer;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The result of probing an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Why it cannot be connected to; `None`: it can.
    pub unreachable: Option<ConnectError>,
    /// Whether it speaks TLS; `None`: neither TLS nor any other known protocol.
    pub speaks_tls: Option<bool>,
    /// Whether it accepts connections but sends nothing, like a server that has yet to start
    /// serving.
    pub is_silent: bool,
    /// Its certificate in DER.
    pub certificate: Option<Vec<u8>>,
    /// Why the certificate is rejected; `None`: it is accepted, or there is none.
    pub verification_error: Option<VerificationError>,
}

/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes an endpoint. `tls`: how the client would verify its certificate.
pub async fn probe(endpoint: &Endpoint, tls: Option<&tls::Client>) -> Probe {
    if let Err(error) = connect(endpoint).await {
        return Probe {
            unreachable: Some(error),
            ..Probe::default()
        };
    }
    let mut found = Probe::default();
    let chain = certificates_of(endpoint).await;
    if let [certificate, ..] = chain.as_slice() {
        found.speaks_tls = Some(true);
        found.certificate = Some(certificate.to_vec());
        if let Some(tls) = tls {
            found.verification_error = tls.check(endpoint.server_name(), &chain).err();
        }
    } else {
        match probe_http(endpoint).await {
            // A TLS server also reports errors in plain HTTP, but its handshake was tried first.
            Some(words) if &words == b"HTTP/" => found.speaks_tls = Some(false),
            words => found.is_silent = words.is_none(),
        }
    }
    found
}

async fn connect(endpoint: &Endpoint) -> Result<Stream, ConnectError> {
    let proxies = ForwardProxies::from_environment();
    let address = endpoint.dialable()?;
    let connected = proxies.dial(address, STEP_TIMEOUT).await;
    connected.map_err(|error| match error.kind() {
        ErrorKind::TimedOut => ConnectError {
            address: ConnectError::of(&error).address,
            ..ConnectError::no_response()
        },
        _ => error.into(),
    })
}

/// The certificate chain an endpoint presents, leaf first, without verifying it.
async fn certificates_of(endpoint: &Endpoint) -> Vec<CertificateDer<'static>> {
    let handshake = async {
        let accepting_any = tls::ClientOptions {
            insecure_skip_verify: true,
            ..Default::default()
        };
        let tls = tls::Client::load(accepting_any).ok()?;
        let stream = connect(endpoint).await.ok()?;
        Some(tls.presented_chain(endpoint.server_name(), stream).await)
    };
    timeout(STEP_TIMEOUT, handshake)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// How a server responds to a plain HTTP request; `None`: not at all. It may also close the
/// connection at once.
async fn probe_http(endpoint: &Endpoint) -> Option<[u8; 5]> {
    let exchange = async {
        let mut head = [0; 5];
        if let Ok(mut stream) = connect(endpoint).await {
            let request = b"GET /version HTTP/1.0\r\nHost: probe\r\n\r\n";
            stream.write_all(request).await.ok();
            stream.read_exact(&mut head).await.ok();
        }
        head
    };
    timeout(STEP_TIMEOUT, exchange).await.ok()
}
