//! TLS for connections opened by this program, to other members or to servers.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificate::Purpose;
use super::defect::FileError;
use super::error::HandshakeError;
use super::files::{Watched, system_trust, warn};
use super::reload::{TlsParts, TlsSources};
use super::verify::{Allowed, ChainRecorder, LazyTrust, NamedVerifier, ServerVerifier};
use super::{Protocol, TlsError, TlsFailure, VerificationError, handshake_error_text};
use crate::environment::Environment;

/// Options of outgoing connections.
#[derive(Clone, Debug, Default)]
pub struct ClientOptions {
    /// CAs to verify servers with; `None`: the system's.
    pub trusted_ca_file: Option<PathBuf>,
    /// Client certificate and key, in case the server requests them.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name expected in the server's certificate, if it is not the host name.
    pub server_name: Option<String>,
    /// A name that is accepted in the server's certificate besides the expected one.
    pub alternative_name: Option<String>,
    /// Accepts any server certificate.
    pub insecure_skip_verify: bool,
    /// Common names accepted in the server's certificate; empty: all.
    pub allowed_common_names: Vec<String>,
    /// Host names accepted in the server's certificate; empty: all.
    pub allowed_host_names: Vec<String>,
    pub protocol: Protocol,
}

/// A configuration for outgoing connections. Its files are read again when they change.
#[derive(Debug)]
pub struct Client {
    options: ClientOptions,
    environment: Environment,
    files: Watched,
    /// For the thread that checks the files.
    this: Weak<Self>,
    current: ArcSwap<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    config: Arc<ClientConfig>,
    verifier: Arc<ServerVerifier>,
    parts: TlsParts,
    /// What cannot be read of the system's CAs, once they have been needed.
    broken_in_system: Arc<OnceLock<Vec<FileError>>>,
}

impl Client {
    /// Reads the files.
    pub fn load(options: ClientOptions) -> Result<Arc<Self>, TlsError> {
        Self::load_in(options, Environment::Process)
    }

    /// Reads the files; `environment` says where the system's CAs are.
    pub(crate) fn load_in(
        options: ClientOptions,
        environment: Environment,
    ) -> Result<Arc<Self>, TlsError> {
        let mut paths: Vec<_> = options.trusted_ca_file.iter().cloned().collect();
        if let Some((cert, key)) = &options.certificate {
            paths.extend([cert.clone(), key.clone()]);
        }
        let files = Watched::new(paths);
        let (loaded, _) = Loaded::read(&options, &environment, None)?;
        Ok(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            options,
            environment,
            files,
            current: ArcSwap::from_pointee(loaded),
        }))
    }

    /// The configuration for the next handshake, from the current files.
    pub fn config(&self) -> Arc<ClientConfig> {
        self.files.check(|| {
            let parts = self.current.load().parts.clone();
            let errors = match Loaded::read(&self.options, &self.environment, Some(parts)) {
                Ok((loaded, errors)) => {
                    self.current.store(Arc::new(loaded));
                    errors
                }
                Err(error) => vec![error],
            };
            for error in errors {
                tracing::error!(
                    %error,
                    "failed to reload TLS files for outgoing connections; the previous ones remain in use"
                );
            }
        });
        self.current.load().config.clone()
    }

    /// Performs the handshake with a server that was dialled by this name; `protocol` is the one to
    /// negotiate, such as `h2`. Errors have the text of Go's library.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
        protocol: &str,
    ) -> io::Result<TlsStream<S>> {
        if let Some(client) = self.this.upgrade() {
            self.files
                .check_in_background(move || drop(client.config()))
                .await;
        }
        let (written, mut config) = (self.server_name(host), self.current.load().config.clone());
        // rustls drops a final dot, and rejects names that Go accepts, such as `node.1`. Those are
        // not sent to the server.
        let name = ServerName::try_from(written.to_owned());
        if name.is_err() || written.ends_with('.') {
            let verifier = NamedVerifier::new(self.current.load().verifier.clone(), written);
            let mut config = Arc::make_mut(&mut config).dangerous();
            config.set_certificate_verifier(Arc::new(verifier));
        }
        let name = name.unwrap_or(ServerName::from(std::net::Ipv4Addr::UNSPECIFIED));
        let connector = TlsConnector::from(config);
        let connector = connector.with_alpn(vec![protocol.as_bytes().to_vec()]);
        let connected = connector.connect(name, stream).await;
        connected.map_err(|error| {
            let mut text = handshake_error_text(&error);
            // The authority may be the one that could not be read.
            let failure = TlsFailure::of_handshake(&error);
            let loaded = self.current.load();
            let in_system = loaded.broken_in_system.get().into_iter().flatten();
            if failure == Some(TlsFailure::UnknownAuthority)
                && let Some(broken) = in_system.chain(loaded.parts.broken()).next()
            {
                text = format!("{text}; skipped {}", broken.defect.at(&broken.path));
            }
            io::Error::new(error.kind(), HandshakeError { failure, text })
        })
    }

    /// The certificates that a server presents, leaf first and not verified. They are also returned
    /// if the handshake then fails, as it does in TLS 1.2 if the server rejects this client.
    pub async fn presented_chain<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
    ) -> Vec<CertificateDer<'static>> {
        let loaded = self.current.load_full();
        let recorder = Arc::new(ChainRecorder::new(&loaded.verifier));
        let mut config = ClientConfig::clone(&loaded.config);
        config
            .dangerous()
            .set_certificate_verifier(recorder.clone());
        let name = ServerName::try_from(self.server_name(host).to_owned());
        let name = name.unwrap_or(ServerName::from(std::net::Ipv4Addr::UNSPECIFIED));
        let connector = TlsConnector::from(Arc::new(config));
        let connector = connector.with_alpn(vec![b"h2".to_vec()]);
        drop(connector.connect(name, stream).await);
        recorder.chain.get().cloned().unwrap_or_default()
    }

    /// Verifies a certificate chain, leaf first, as a handshake would.
    pub fn check(
        &self,
        host: &str,
        certificates: &[CertificateDer<'_>],
    ) -> Result<(), VerificationError> {
        let [own, others @ ..] = certificates else {
            return Err(VerificationError::Unfit("no certificate".to_owned()));
        };
        let verifier = self.current.load().verifier.clone();
        verifier.check(self.server_name(host), own, others, UnixTime::now())
    }

    /// The name expected in the server's certificate.
    fn server_name<'a>(&'a self, host: &'a str) -> &'a str {
        self.options.server_name.as_deref().unwrap_or(host)
    }
}

impl Loaded {
    /// Returns the errors of the `previous` parts that have kept their content.
    fn read(
        options: &ClientOptions,
        environment: &Environment,
        previous: Option<TlsParts>,
    ) -> Result<(Self, Vec<TlsError>), TlsError> {
        let provider = options.protocol.provider()?;
        let algorithms = provider.signature_verification_algorithms;
        let is_first = previous.is_none();
        let mut parts = previous.unwrap_or_default();
        let mut errors = parts.update(&TlsSources {
            pair: (options.certificate.as_ref()).map(|(cert, key)| (&**cert, &**key)),
            authorities: (options.trusted_ca_file.as_deref())
                .filter(|_| !options.insecure_skip_verify)
                .map(Some),
            revocations: None,
            purpose: Purpose::Server,
            provider: &provider,
            version_max: options.protocol.version_max,
            environment,
        });
        // The error of the CA file takes precedence.
        if let Some(error) = errors.pop_if(|_| is_first) {
            return Err(error);
        }
        // Parsing the system's CAs takes longer than the rest of a member's start, and most members
        // never need them.
        let given = parts.trust.clone().map(|it| it.value);
        let broken_in_system = Arc::new(OnceLock::new());
        let system = {
            let environment = environment.clone();
            let provider = provider.clone();
            let kept = broken_in_system.clone();
            move || {
                let mut broken = Vec::new();
                let trust = system_trust(Purpose::Server, &provider, &environment, &mut broken);
                warn(kept.get_or_init(|| broken));
                trust
            }
        };
        let trust = (!options.insecure_skip_verify)
            .then(|| LazyTrust::new(Box::new(move || given.unwrap_or_else(system))));
        let verifier = Arc::new(ServerVerifier {
            trust,
            alternative_name: options.alternative_name.clone(),
            allowed: Allowed::new(&options.allowed_common_names, &options.allowed_host_names)?,
            algorithms,
        });
        let versions = options.protocol.versions();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)
            .map_err(TlsError::Protocol)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match &parts.key {
            Some(key) => builder
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.value.clone()))),
            None => builder.with_no_client_auth(),
        };
        // Every new connection must verify the certificate again.
        config.resumption = Resumption::disabled();
        let loaded = Self {
            config: Arc::new(config),
            verifier,
            parts,
            broken_in_system,
        };
        Ok((loaded, errors))
    }
}
