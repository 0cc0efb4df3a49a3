//! Reads certificates, keys, CAs and revocation lists, and detects changed files.

use etcd_base::disk::read_named_file;
use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate::{Certificate, Purpose, without_zeros};
use super::chain::Trust;
use super::defect::{Cause, FileError, PemDefect, TlsFile};
use super::{TlsError, pem};
use crate::environment::Environment;

/// How long a handshake waits for a check of the files, because a file system can hang.
pub(super) const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a version of a file. Includes the change time, because copying can preserve the
/// modification time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

/// Files that are read again when one of them changes.
#[derive(Debug)]
pub(super) struct Watched {
    paths: Vec<PathBuf>,
    /// Stamps as of the last attempt to read them.
    seen: Mutex<Vec<Option<Stamp>>>,
    /// When the last background check began. Locked until it ends.
    checked: Arc<tokio::sync::Mutex<Instant>>,
    /// The background check has exceeded its timeout, so nobody else waits for it.
    is_stalled: AtomicBool,
}

impl Watched {
    /// Files as they are now, about to be read.
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        let seen = Mutex::new(stamps(&paths));
        Self {
            paths,
            seen,
            checked: Arc::new(Instant::now().into()),
            is_stalled: AtomicBool::default(),
        }
    }

    /// Waits for a check that begins after this call, because the caller's peer may already reject
    /// the previous certificate. Concurrent callers share one `check`, which runs on another
    /// thread.
    pub(super) async fn check_in_background(&self, check: impl FnOnce() + Send + 'static) {
        let is_hanging =
            self.is_stalled.load(Ordering::Relaxed) && self.checked.try_lock().is_err();
        if self.paths.is_empty() || is_hanging {
            return;
        }
        self.is_stalled.store(false, Ordering::Relaxed);
        let called = Instant::now();
        let checking = async {
            let mut checked = self.checked.clone().lock_owned().await;
            if *checked <= called {
                let check = move || {
                    *checked = Instant::now();
                    check();
                };
                // Fails only while the runtime shuts down.
                let _ = tokio::task::spawn_blocking(check).await;
            }
        };
        if tokio::time::timeout(RELOAD_TIMEOUT, checking)
            .await
            .is_err()
        {
            self.is_stalled.store(true, Ordering::Relaxed);
        }
    }

    /// Reloads the files if one has changed since the last attempt.
    pub(super) fn check(&self, read: impl FnOnce()) {
        let mut seen = self.seen.lock();
        let now = stamps(&self.paths);
        if *seen != now {
            *seen = now;
            read();
        }
    }

    /// Reloads the files even if they have not changed.
    pub(super) fn read_again<T>(&self, read: impl FnOnce() -> T) -> T {
        let mut seen = self.seen.lock();
        *seen = stamps(&self.paths);
        read()
    }
}

/// The stamps of files; `None` for missing ones.
fn stamps(paths: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamp = |path: &PathBuf| {
        let meta = fs::metadata(path).ok()?;
        Some(Stamp {
            device: meta.dev(),
            inode: meta.ino(),
            bytes: meta.len(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        })
    };
    paths.iter().map(stamp).collect()
}

fn read(path: &Path, file: TlsFile) -> Result<Vec<u8>, TlsError> {
    read_named_file(path).map_err(|source| TlsError::Open {
        file,
        path: path.to_owned(),
        source,
    })
}

/// Reads a certificate chain and its key, and checks that they match. Adds to `broken` which of the
/// other certificates cannot be read.
pub(super) fn certified_key(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
    broken: &mut Vec<FileError>,
) -> Result<CertifiedKey, TlsError> {
    let in_cert = |defect| FileError::new(cert, TlsFile::Certificate, defect);
    let in_key = |defect| FileError::new(key, TlsFile::Key, defect);
    let (chain, defects) =
        pem::certificates(&read(cert, TlsFile::Certificate)?, None).map_err(in_cert)?;
    let end_entity = Certificate::parse(&chain[0].item);
    let end_entity =
        end_entity.map_err(|reason| in_cert(chain[0].defect(Cause::Certificate(reason))))?;
    let found = pem::private_key(&read(key, TlsFile::Key)?).map_err(in_key)?;
    let unsupported = found.unsupported();
    let private = provider.key_provider.load_private_key(found.item);
    let private = private.map_err(|_| in_key(unsupported))?;
    if private.public_key().as_deref() != Some(end_entity.public_key) {
        // The one that matches may be the one that is broken.
        return Err(match defects.first() {
            Some(defect) => in_cert(*defect).into(),
            None => TlsError::KeyMismatch {
                cert: cert.to_owned(),
                key: key.to_owned(),
            },
        });
    }
    broken.extend(defects.into_iter().map(in_cert));
    let chain = chain.into_iter().map(|found| found.item).collect();
    Ok(CertifiedKey::new(chain, private))
}

/// Reads a certificate chain, all of which must be readable, and a key.
pub fn read_pair(
    cert: &Path,
    key: &Path,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let in_cert = |defect| FileError::new(cert, TlsFile::Certificate, defect);
    let (chain, defects) =
        pem::certificates(&read(cert, TlsFile::Certificate)?, None).map_err(in_cert)?;
    if let Some(defect) = defects.first() {
        return Err(in_cert(*defect).into());
    }
    let found = pem::private_key(&read(key, TlsFile::Key)?);
    let found = found.map_err(|defect| FileError::new(key, TlsFile::Key, defect))?;
    Ok((chain.into_iter().map(|it| it.item).collect(), found.item))
}

/// Trusts the certificates in a file for a purpose. Adds to `broken` which of them cannot be read.
pub(super) fn trust(
    path: &Path,
    purpose: Purpose,
    provider: &CryptoProvider,
    broken: &mut Vec<FileError>,
) -> Result<Trust, TlsError> {
    let in_file = |defect| FileError::new(path, TlsFile::Authorities, defect);
    let file = read(path, TlsFile::Authorities)?;
    let (found, mut defects) = pem::certificates(&file, Some(purpose)).map_err(in_file)?;
    let mut trust = Trust::new(provider.signature_verification_algorithms);
    for one in found {
        let defect = |reason| one.defect(Cause::Certificate(reason));
        defects.extend(trust.add(one.item.clone()).map_err(defect).err());
    }
    let is_useless = trust.certificates().next().is_none();
    if let Some(defect) = defects.first().filter(|_| is_useless) {
        return Err(in_file(*defect).into());
    }
    broken.extend(defects.into_iter().map(in_file));
    Ok(trust)
}

/// What is broken in changed files, but was not before. They may be half written, so the former
/// ones should stay in use.
pub(super) fn newly_broken(now: &[FileError], before: &[FileError]) -> Result<(), FileError> {
    let mut new = now.iter().filter(|error| !before.contains(error));
    match new.next() {
        Some(error) if now.len() > before.len() => Err(error.clone()),
        _ => Ok(()),
    }
}

/// Logs which certificates cannot be read while others of their file are used.
pub(super) fn warn(broken: &[FileError]) {
    for error in broken {
        let reason = error.defect.at(&error.path);
        tracing::warn!(reason, "skipped a certificate that cannot be read");
    }
}

/// Trusts the system's CA certificates, from the files and directories used by Go's library.
/// Adds to `broken` which blocks cannot be read.
pub(super) fn system_trust(
    purpose: Purpose,
    provider: &CryptoProvider,
    environment: &Environment,
    broken: &mut Vec<FileError>,
) -> Trust {
    const BUNDLES: [&str; 6] = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/ca-bundle.pem",
        "/etc/pki/tls/cacert.pem",
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "/etc/ssl/cert.pem",
    ];
    const DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";
    let variable = |name| environment.get(name).filter(|text| !text.is_empty());
    let read = |path: PathBuf| Some((fs::read(&path).ok()?, path));
    let bundle = match variable("SSL_CERT_FILE") {
        Some(path) => read(path.into()),
        None => BUNDLES.iter().find_map(|path| read(path.into())),
    };
    let given = variable("SSL_CERT_DIR");
    // Beside a bundle, the default directories also hold certificates that nobody has chosen to
    // trust.
    let is_strict = given.is_none() && bundle.is_some();
    let directories = given.unwrap_or_else(|| DIRECTORIES.to_owned());
    let entries = directories
        .split(':')
        .filter_map(|path| fs::read_dir(path).ok());
    // Links within a directory, such as OpenSSL's hashes, only repeat its files. A pipe would
    // block.
    let is_alias = |path: &Path| fs::read_link(path).is_ok_and(|it| it.iter().count() == 1);
    let paths = entries.flatten().flatten().map(|entry| entry.path());
    let paths = paths.filter(|path| !is_alias(path) && path.is_file());
    let files = paths.filter_map(read).map(|file| (file, is_strict));
    let mut trust = Trust::new(provider.signature_verification_algorithms);
    for ((file, path), is_strict) in bundle.map(|file| (file, false)).into_iter().chain(files) {
        // A CA of clients can name any user, so none may count that Go ignores.
        let found = if is_strict || purpose == Purpose::Client {
            pem::plain_certificates(&file)
        } else {
            pem::any_certificates(&file, purpose)
        };
        for one in found {
            match one {
                // Distributions ship certificates that Go cannot parse either.
                Ok(certificate) => _ = trust.add(certificate),
                Err(defect) => broken.push(FileError::new(&path, TlsFile::Authorities, defect)),
            }
        }
    }
    trust
}

/// The serial numbers in certificate revocation lists in PEM or DER.
pub(super) fn revoked_serials(path: &Path) -> Result<HashSet<Vec<u8>>, TlsError> {
    let in_file = |defect| FileError::new(path, TlsFile::RevocationList, defect);
    let mut serials = HashSet::new();
    let file = read(path, TlsFile::RevocationList)?;
    for list in pem::revocation_lists(&file).map_err(in_file)? {
        let list = CertificateRevocationList::from_der(&list);
        let (_, list) = list.map_err(|_| in_file(PemDefect::of_file(Cause::CutOff)))?;
        let revoked = list.iter_revoked_certificates();
        serials.extend(revoked.map(|one| without_zeros(one.raw_serial()).to_vec()));
    }
    Ok(serials)
}
