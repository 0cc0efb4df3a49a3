//! TLS configuration of listeners, which is replaced when its files change.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ProducesTickets};
use rustls::sign::SingleCertAndKey;
use tokio::sync::watch;

use super::certificate::{Certificate, Purpose};
use super::chain::Trust;
use super::files::Watched;
use super::presented::{Presentation, Presented};
use super::reload::{TlsParts, TlsSources};
use super::tickets::VerifiedTickets;
use super::verify::{Allowed, ClientVerifier};
use super::{Protocol, Rejection, TlsError};
use crate::environment::Environment;
use crate::logging::message_id;
use crate::metrics;

/// Options of one kind of listener.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// `client` or `peer`: identifies the listeners in logs and metrics.
    pub usage: &'static str,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// CAs of clients. Setting this makes client certificates mandatory.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether client certificates are mandatory. Without a CA file, the system's CAs verify them.
    pub client_cert_auth: bool,
    /// Certificate revocation list in DER or PEM.
    pub crl_file: Option<PathBuf>,
    /// Common names accepted in client certificates; empty: all.
    pub allowed_common_names: Vec<String>,
    /// Host names for one of which a client certificate must be valid; empty: all.
    pub allowed_host_names: Vec<String>,
    /// Whether a client certificate must be valid for the address the client connects from.
    pub verify_client_address: bool,
    pub protocol: Protocol,
}

impl ServerOptions {
    /// Whether clients must present a certificate.
    pub(crate) fn requires_certificates(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }
}

/// Information about a certificate in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFact {
    pub file: PathBuf,
    pub subject: String,
    /// End of validity as Unix time.
    pub not_after: i64,
}

/// A TLS configuration that follows changes of its files.
pub struct Server {
    options: ServerOptions,
    environment: Environment,
    files: Watched,
    current: ArcSwap<Loaded>,
    /// Why the files as they are now are not in use.
    rejected: Mutex<Option<String>>,
    /// A file could not be opened, which may end without a change of the file.
    needs_retry: AtomicBool,
    /// The serial numbers of the CRL in use, for open connections.
    revoked: watch::Sender<HashSet<Vec<u8>>>,
    /// The CAs in use, for open connections. `None` until they change, which spares each connection
    /// a second verification.
    changed_trust: watch::Sender<Option<Trust>>,
    presented: Presented,
}

struct Loaded {
    provider: Arc<CryptoProvider>,
    certificate: Arc<SingleCertAndKey>,
    client_verifier: Option<Arc<ClientVerifier>>,
    /// New with each reload, which thereby ends all sessions.
    ticket_keys: Arc<dyn ProducesTickets>,
    certificates: Vec<CertificateFact>,
    revoked: HashSet<Vec<u8>>,
    parts: TlsParts,
}

/// Interval for checking files without new connections.
const POLL: Duration = Duration::from_secs(1);
/// How long before expiry to warn about a certificate, and how many checks lie between warnings.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 3600);
const EXPIRY_CHECK_POLLS: u64 = 24 * 3600;

impl Server {
    /// Loads the files. Fails if a listener could not start with them.
    pub fn load(options: ServerOptions) -> Result<Arc<Self>, TlsError> {
        Self::load_in(options, Environment::Process)
    }

    /// `environment` says where the system's CAs are.
    pub(super) fn load_in(
        options: ServerOptions,
        environment: Environment,
    ) -> Result<Arc<Self>, TlsError> {
        let mut paths = vec![options.cert_file.clone(), options.key_file.clone()];
        paths.extend(options.trusted_ca_file.clone());
        paths.extend(options.crl_file.clone());
        let files = Watched::new(paths);
        let (loaded, _) = Loaded::read(&options, &environment, TlsParts::default())?;
        let server = Self {
            options,
            environment,
            files,
            revoked: watch::Sender::new(loaded.revoked.clone()),
            changed_trust: watch::Sender::new(None),
            current: ArcSwap::from_pointee(loaded),
            presented: Presented::default(),
            rejected: Mutex::default(),
            needs_retry: AtomicBool::default(),
        };
        server.publish_expiry(&[]);
        Ok(Arc::new(server))
    }

    /// The configuration for a single handshake, from the current files.
    pub async fn config(self: &Arc<Self>) -> Result<Arc<ServerConfig>, TlsError> {
        let server = self.clone();
        self.files.check_in_background(move || server.check()).await;
        self.current
            .load()
            .config(&self.options.protocol)
            .map(Arc::new)
    }

    /// Reloads the files if one has changed since the last attempt.
    pub fn check(&self) {
        self.files.check(|| {
            let _ = self.read_again(false);
        });
    }

    /// Reloads the files even if they have not changed. The previous content of an unusable one
    /// remains in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.files.read_again(|| self.read_again(false))
    }

    fn read_again(&self, is_retry: bool) -> Result<(), TlsError> {
        let usage = self.options.usage;
        let count = |result| metrics::global().tls_reloads.with(&[result, usage]).inc();
        let parts = self.current.load().parts.clone();
        let (loaded, errors) = Loaded::read(&self.options, &self.environment, parts)?;
        self.revoked.send_replace(loaded.revoked.clone());
        // Before the swap, so that no client of a new CA is compared with the former ones.
        if let (Some(before), Some(now)) = (&self.current.load().parts.trust, &loaded.parts.trust)
            && !before.value.certificates().eq(now.value.certificates())
        {
            self.changed_trust.send_replace(Some(now.value.clone()));
        }
        let former = self.current.swap(Arc::new(loaded));
        if former.certificates != self.current.load().certificates {
            self.publish_expiry(&former.certificates);
        }
        let is_unopened =
            |error: &TlsError| matches!(error, TlsError::Open { path, .. } if path.exists());
        self.needs_retry
            .store(errors.iter().any(is_unopened), Ordering::Relaxed);
        let text = Vec::from_iter(errors.iter().map(ToString::to_string)).join("; ");
        let rejected = Some(text).filter(|text| !text.is_empty());
        let before = std::mem::replace(&mut *self.rejected.lock(), rejected.clone());
        let gauge = metrics::global().tls_files_rejected.with(&[usage]);
        gauge.set(rejected.is_some().into());
        match &rejected {
            None => {
                self.warn_of_expiry(jiff::Timestamp::now().as_second());
                count("success");
                tracing::info!(
                    message_id = message_id::CERTIFICATES_RELOADED,
                    usage,
                    "cert-file" = %self.options.cert_file.display(), "reloaded TLS files");
            }
            Some(_) if is_retry && before == rejected => {}
            Some(error) => {
                count("failure");
                tracing::error!(
                    message_id = message_id::CERTIFICATES_KEPT,
                    usage,
                    %error,
                    "failed to reload TLS files; the previous ones remain in use");
            }
        }
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Resolves when a new CRL lists one of a client's certificates, or when their CA is no longer
    /// trusted. `None`: there is no certificate. The certificate counts as
    /// [connected](Self::presentation) while the future exists.
    pub fn revocation(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let chain: Vec<Vec<u8>> = chain?.iter().map(|der| der.to_vec()).collect();
        let serials: Vec<_> = parse_all(&chain)
            .iter()
            .map(|it| it.serial.to_vec())
            .collect();
        let (serial, connected) = (serials.first()?, UnixTime::now());
        let record = || {
            self.presented
                .record(serial, jiff::Timestamp::now().as_second())
        };
        let connection = self.options.crl_file.is_some().then(record);
        let (mut revoked, mut trust) = (self.revoked.subscribe(), self.changed_trust.subscribe());
        let usage = self.options.usage;
        // Boxed, so that connections without a certificate need no memory for it.
        Some(Box::pin(async move {
            let _connection = connection;
            let is_listed = |revoked: &HashSet<_>| serials.iter().any(|it| revoked.contains(it));
            let is_foreign = |trust: &Option<Trust>| {
                trust
                    .as_ref()
                    .is_some_and(|it| !still_trusts(it, &chain, connected))
            };
            let listed = async { revoked.wait_for(is_listed).await.is_ok() };
            let foreign = async { trust.wait_for(is_foreign).await.is_ok() };
            tokio::select! {
                true = listed => {
                    tracing::warn!(usage, "closing a connection whose certificate has been revoked");
                }
                true = foreign => {
                    tracing::warn!(usage, "closing a connection whose CA is no longer trusted");
                }
                else => {}
            }
        }))
    }

    /// The recent use of a client certificate. Only a listener with a CRL records it.
    pub fn presentation(&self, serial: &str) -> Option<Presentation> {
        self.presented
            .get(serial, jiff::Timestamp::now().as_second())
    }

    /// Verifies a client's chain, leaf first, as a handshake would. `None`: clients are not asked
    /// for one.
    pub fn check_client(&self, chain: &[CertificateDer<'_>]) -> Option<Result<(), Rejection>> {
        let verifier = self.current.load().client_verifier.clone()?;
        let (own, others) = chain.split_first()?;
        let verified = verifier.verify_client_cert(own, others, UnixTime::now());
        Some(verified.map(drop).map_err(Rejection::Handshake))
    }

    /// `client` or `peer`.
    pub fn usage(&self) -> &'static str {
        self.options.usage
    }

    /// Whether a client certificate must be valid for the address the client connects from.
    pub fn verifies_client_address(&self) -> bool {
        self.options.verify_client_address
    }

    /// Why the files as they are now are not in use, but earlier ones.
    pub fn rejected(&self) -> Option<String> {
        self.rejected.lock().clone()
    }

    /// All certificates in use: the server's own chain and the CAs of clients.
    pub fn certificates(&self) -> Vec<CertificateFact> {
        self.current.load().certificates.clone()
    }

    /// While it is polled, reloads changed files and warns about certificates that expire soon.
    pub async fn follow(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(POLL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for poll in 0..u64::MAX {
            ticks.tick().await;
            let server = self.clone();
            let check = move || {
                if server.needs_retry.load(Ordering::Relaxed) {
                    let _ = server.files.read_again(|| server.read_again(true));
                }
                server.check();
            };
            // Fails only while the runtime shuts down.
            let _ = tokio::task::spawn_blocking(check).await;
            if poll % EXPIRY_CHECK_POLLS == 0 {
                self.warn_of_expiry(jiff::Timestamp::now().as_second());
            }
        }
    }

    fn warn_of_expiry(&self, now: i64) {
        for fact in self.certificates() {
            let seconds = fact.not_after - now;
            if seconds < EXPIRY_WARNING.as_secs() as i64 {
                tracing::warn!(
                    message_id = message_id::CERTIFICATE_EXPIRES,
                    usage = self.options.usage,
                    file = %fact.file.display(),
                    subject = fact.subject,
                    "not-after" = fact.not_after,
                    "days-left" = seconds.div_euclid(24 * 3600),
                    "certificate expires soon or has expired"
                );
            }
        }
    }

    fn publish_expiry(&self, former: &[CertificateFact]) {
        let family = &metrics::global().certificate_expiry;
        let usage = self.options.usage;
        for fact in former {
            family.remove(&[&fact.file.to_string_lossy(), &fact.subject, usage]);
        }
        for fact in self.certificates() {
            family
                .with(&[&fact.file.to_string_lossy(), &fact.subject, usage])
                .set(fact.not_after);
        }
    }
}

impl Loaded {
    /// Updates `parts`, which are empty at first. Returns the errors of those that have kept their
    /// previous content.
    fn read(
        options: &ServerOptions,
        environment: &Environment,
        mut parts: TlsParts,
    ) -> Result<(Self, Vec<TlsError>), TlsError> {
        let ServerOptions {
            cert_file,
            key_file,
            trusted_ca_file,
            ..
        } = options;
        let half_pair = || TlsError::HalfPair {
            cert: cert_file.clone(),
            key: key_file.clone(),
        };
        if cert_file.as_os_str().is_empty() || key_file.as_os_str().is_empty() {
            return Err(half_pair());
        }
        let provider = options.protocol.provider()?;
        let verifies = options.requires_certificates();
        let is_first = parts.key.is_none();
        let mut errors = parts.update(&TlsSources {
            pair: Some((cert_file, key_file)),
            authorities: verifies.then_some(trusted_ca_file.as_deref()),
            revocations: options.crl_file.as_deref().filter(|_| verifies),
            purpose: Purpose::Client,
            provider: &provider,
            version_max: options.protocol.version_max,
            environment,
        });
        if is_first && !errors.is_empty() {
            return Err(errors.remove(0));
        }
        let key = parts.key.as_ref().ok_or_else(half_pair)?.value.clone();
        let mut certificates: Vec<_> = key
            .cert
            .iter()
            .filter_map(|der| fact(cert_file, der))
            .collect();
        let revoked = parts.revoked.clone().map(|it| it.value).unwrap_or_default();
        let mut client_verifier = None;
        if let Some(trust) = parts.trust.clone().map(|it| it.value) {
            if let Some(ca_file) = trusted_ca_file {
                certificates.extend(trust.certificates().filter_map(|der| fact(ca_file, der)));
            }
            let allowed = Allowed::new(&options.allowed_common_names, &options.allowed_host_names)?;
            let algorithms = provider.signature_verification_algorithms;
            let mut verifier = ClientVerifier::new(trust, revoked.clone(), allowed, algorithms);
            if trusted_ca_file.is_none() {
                verifier = verifier.without_hints();
            }
            client_verifier = Some(Arc::new(verifier));
        }
        let loaded = Self {
            provider,
            certificate: Arc::new(SingleCertAndKey::from(key)),
            client_verifier,
            ticket_keys: aws_lc_rs::Ticketer::new().map_err(TlsError::Protocol)?,
            certificates,
            revoked,
            parts,
        };
        // Versions and cipher suites that do not fit must fail now, not in each handshake.
        loaded.config(&options.protocol)?;
        Ok((loaded, errors))
    }

    /// A configuration for a single handshake, in which the client may resume a session.
    fn config(&self, protocol: &Protocol) -> Result<ServerConfig, TlsError> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&protocol.versions())
            .map_err(TlsError::Protocol)?;
        let keys = self.ticket_keys.clone();
        let verified = (self.client_verifier.clone())
            .map(|verifier| Arc::new(VerifiedTickets::new(keys.clone(), verifier)));
        let builder = match verified.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(self.certificate.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = verified.map_or(keys, |it| it as _);
        config.send_tls13_tickets = 1;
        Ok(config)
    }
}

fn parse_all(chain: &[Vec<u8>]) -> Vec<Certificate<'_>> {
    chain
        .iter()
        .flat_map(|der| Certificate::parse(der))
        .collect()
}

/// Whether the chain of an open connection leads to a trusted CA. The chain may have expired since
/// the handshake, and a renewed certificate of its CA may not have been valid yet at that time.
fn still_trusts(trust: &Trust, chain: &[Vec<u8>], connected: UnixTime) -> bool {
    let chain = parse_all(chain);
    let is_valid_at = |time| trust.check(&chain, Purpose::Client, time).is_ok();
    is_valid_at(connected) || is_valid_at(UnixTime::now())
}

fn fact(file: &std::path::Path, der: &CertificateDer<'_>) -> Option<CertificateFact> {
    let certificate = Certificate::parse(der).ok()?;
    Some(CertificateFact {
        file: file.to_owned(),
        subject: certificate.subject(),
        not_after: certificate.not_after,
    })
}
