//! Self-signed certificates for `--auto-tls`, created once and kept in the data directory.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P521_SHA512,
};

use super::{SelfSignedError, TlsError};
use etcd_base::disk::{RealDisk, create_dir_all, open_or_create};

/// Paths of a self-signed certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfSigned {
    pub cert_file: PathBuf,
    /// Readable only by its owner.
    pub key_file: PathBuf,
}

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns the certificate in `directory` (such as `<data-dir>/fixtures/client`). If there is none,
/// creates one for these hosts (without ports), valid for `validity_years` times 365 days. With
/// `for_clients`, it is also valid as a client certificate.
///
/// Unlike etcd's, it is not marked as a CA: Go trusts a certificate listed in the trust file either
/// way, whereas webpki and others reject a CA as a server certificate.
pub fn self_signed(
    directory: &Path,
    hosts: &[String],
    validity_years: u32,
    for_clients: bool,
) -> Result<SelfSigned, TlsError> {
    if validity_years == 0 {
        let error = SelfSignedError::Validity;
        tracing::warn!(%error, "cannot generate cert");
        return Err(error.into());
    }
    let made = SelfSigned {
        cert_file: directory.join("cert.pem"),
        key_file: directory.join("key.pem"),
    };
    if made.cert_file.exists() && made.key_file.exists() {
        return Ok(made);
    }
    create_dir_all(&RealDisk, directory).map_err(unwritable(directory))?;
    let (cert, key) =
        generate(hosts, validity_years, for_clients).map_err(SelfSignedError::Generate)?;
    write(&made.key_file, &key, 0o600)?;
    write(&made.cert_file, &cert, 0o644)?;
    tracing::info!(path = %made.cert_file.display(), "created cert file");
    tracing::info!(path = %made.key_file.display(), "created key file");
    Ok(made)
}

fn generate(
    hosts: &[String],
    validity_years: u32,
    for_clients: bool,
) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "etcd");
    params.not_before = std::time::SystemTime::now().into();
    params.not_after = params.not_before + DAY * 365 * validity_years;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    if for_clients {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    tracing::warn!(
        "certificate-validity-bound-not-after" = %params.not_after,
        "automatically generate certificates"
    );
    let key = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512)?;
    let certificate = params.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), SelfSignedError> {
    let mut options = fs::OpenOptions::new();
    options.write(true).truncate(true).mode(mode);
    let file = open_or_create(path, &options);
    let written = file.and_then(|mut file| {
        // One of the files may be left over, with another mode.
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())
    });
    written.map_err(unwritable(path))
}

fn unwritable(path: &Path) -> impl FnOnce(io::Error) -> SelfSignedError {
    let path = path.to_owned();
    |source| SelfSignedError::Write { path, source }
}
