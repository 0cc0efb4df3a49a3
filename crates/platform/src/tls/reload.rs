//! The parts of a TLS configuration. Each is reloaded by itself, so that one unusable file does not
//! hold back a revocation.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;

use super::certificate::Purpose;
use super::chain::Trust;
use super::defect::FileError;
use super::signature::ML_DSA_SCHEMES;
use super::{TlsError, Version, files};
use crate::environment::Environment;

/// The content of a file, and the certificates in it that cannot be read.
#[derive(Clone, Debug)]
pub(super) struct TlsPart<T> {
    pub(super) value: T,
    broken: Vec<FileError>,
}

/// A part is missing if the options do not ask for it.
#[derive(Clone, Debug, Default)]
pub(super) struct TlsParts {
    pub(super) key: Option<TlsPart<Arc<CertifiedKey>>>,
    pub(super) trust: Option<TlsPart<Trust>>,
    pub(super) revoked: Option<TlsPart<HashSet<Vec<u8>>>>,
}

/// Where the parts come from.
pub(super) struct TlsSources<'a> {
    pub(super) pair: Option<(&'a Path, &'a Path)>,
    /// The inner `None` stands for the system's CAs.
    pub(super) authorities: Option<Option<&'a Path>>,
    pub(super) revocations: Option<&'a Path>,
    pub(super) purpose: Purpose,
    pub(super) provider: &'a CryptoProvider,
    pub(super) version_max: Option<Version>,
    pub(super) environment: &'a Environment,
}

impl TlsParts {
    /// Replaces each part that can be read. Returns the errors of the others, which stay as they
    /// are.
    pub(super) fn update(&mut self, from: &TlsSources<'_>) -> Vec<TlsError> {
        let TlsSources {
            purpose, provider, ..
        } = *from;
        let key = from.pair.map(|(cert, key)| {
            update(&mut self.key, |broken| {
                let pair = files::certified_key(cert, key, provider, broken)?;
                let needs_tls13 = pair.key.choose_scheme(&ML_DSA_SCHEMES).is_some();
                if needs_tls13 && from.version_max == Some(Version::Tls12) {
                    return Err(TlsError::KeyNeedsTls13 {
                        key: key.to_owned(),
                    });
                }
                Ok(Arc::new(pair))
            })
        });
        let trust = from.authorities.map(|file| {
            update(&mut self.trust, |broken| match file {
                Some(file) => files::trust(file, purpose, provider, broken),
                None => Ok(files::system_trust(
                    purpose,
                    provider,
                    from.environment,
                    broken,
                )),
            })
        });
        let revoked = (from.revocations)
            .map(|file| update(&mut self.revoked, |_| files::revoked_serials(file)));
        let results = [key, trust, revoked].into_iter().flatten();
        results.filter_map(Result::err).collect()
    }

    /// The certificates that cannot be read, while others of their file are used.
    pub(super) fn broken(&self) -> impl Iterator<Item = &FileError> {
        let trust = self.trust.iter().flat_map(|it| &it.broken);
        trust.chain(self.key.iter().flat_map(|it| &it.broken))
    }
}

fn update<T>(
    part: &mut Option<TlsPart<T>>,
    read: impl FnOnce(&mut Vec<FileError>) -> Result<T, TlsError>,
) -> Result<(), TlsError> {
    let mut broken = Vec::new();
    let value = read(&mut broken)?;
    if let Some(before) = part {
        files::newly_broken(&broken, &before.broken)?;
    }
    files::warn(&broken);
    *part = Some(TlsPart { value, broken });
    Ok(())
}
