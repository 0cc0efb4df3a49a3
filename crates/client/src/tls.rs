//! TLS configuration for client connections.
//!
//! Files are read when the configuration is built, so a wrong path is reported before any request.
//! Plaintext connections need none of this.

use super::error::Error;
use etcd_platform::tls::{Client, ClientOptions, TlsError};
use std::path::PathBuf;
use std::sync::Arc;

/// The TLS options of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    pub cert: String,
    pub key: String,
    /// CA bundle to verify servers with; empty: the system's.
    pub cacert: String,
    /// Name expected in server certificates instead of the endpoint's host.
    pub server_name: String,
    /// Plaintext unless an endpoint or a file says otherwise.
    pub insecure_transport: bool,
    /// Accept any server certificate.
    pub insecure_skip_verify: bool,
}

impl TlsOptions {
    /// Builds the configuration; `None`: plaintext.
    pub fn load(&self) -> Result<Option<Arc<Client>>, Error> {
        let files = [&self.cert, &self.key, &self.cacert, &self.server_name];
        let wanted = files.iter().any(|text| !text.is_empty());
        if !wanted && self.insecure_transport && !self.insecure_skip_verify {
            return Ok(None);
        }
        self.build().map(Some)
    }

    /// Builds the configuration even if nothing asks for TLS.
    pub(super) fn build(&self) -> Result<Arc<Client>, Error> {
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        let certificate = match (path(&self.cert), path(&self.key)) {
            (None, None) => None,
            (Some(cert), Some(key)) => Some((cert, key)),
            (cert, key) => {
                let (cert, key) = (cert.unwrap_or_default(), key.unwrap_or_default());
                return Err(local(TlsError::HalfPair { cert, key }));
            }
        };
        let options = ClientOptions {
            trusted_ca_file: path(&self.cacert),
            certificate,
            server_name: Some(self.server_name.clone()).filter(|name| !name.is_empty()),
            insecure_skip_verify: self.insecure_skip_verify,
            ..ClientOptions::default()
        };
        Client::load(options).map_err(local)
    }
}

fn local(error: TlsError) -> Error {
    Error::Local(error.to_string())
}
