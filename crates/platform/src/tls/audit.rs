//! Predicts from local files whether the other side of a connection will reject a certificate.
//! Unreadable files pass, because loading them reports that.

use std::path::Path;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate::{Certificate, Purpose};
use super::chain::Trust;
use super::server::ServerOptions;
use super::verify::Allowed;
use super::{Rejection, files, pem};
use crate::environment::Environment;

/// The CAs with which the other side verifies a server.
#[derive(Clone, Copy, Debug)]
pub enum Roots<'a> {
    File(&'a Path),
    System,
    Unknown,
}

fn chain_in(path: &Path) -> Vec<CertificateDer<'static>> {
    let file = etcd_base::disk::read_named_file(path).unwrap_or_default();
    let (found, _) = pem::certificates(&file, None).unwrap_or_default();
    found.into_iter().map(|it| it.item).collect()
}

fn parsed<'a>(chain: &'a [CertificateDer<'_>]) -> Vec<Certificate<'a>> {
    chain
        .iter()
        .flat_map(|der| Certificate::parse(der))
        .collect()
}

fn trust(roots: Roots<'_>, purpose: Purpose, provider: &CryptoProvider) -> Option<Trust> {
    match roots {
        Roots::File(path) => files::trust(path, purpose, provider, &mut Vec::new()).ok(),
        Roots::System => Some(files::system_trust(
            purpose,
            provider,
            &Environment::Process,
            &mut Vec::new(),
        )),
        Roots::Unknown => None,
    }
}

/// The reasons to reject a chain that apply to clients and servers alike.
fn defects(
    chain: &[Certificate<'_>],
    purpose: Purpose,
    roots: Roots<'_>,
    options: &ServerOptions,
) -> Vec<Rejection> {
    let (Some(own), Ok(provider)) = (chain.first(), options.protocol.provider()) else {
        return Vec::new();
    };
    let now = UnixTime::now();
    let mut found = Vec::new();
    if let Err(reason) = own.check(i64::try_from(now.as_secs()).unwrap_or(i64::MAX)) {
        found.push(reason.into());
    }
    if !own.is_for(purpose) {
        let usage = match purpose {
            Purpose::Client => "clientAuth",
            Purpose::Server => "serverAuth",
        };
        found.push(Rejection::Usage(usage));
    }
    if found.is_empty()
        && let Some(trust) = trust(roots, purpose, &provider)
        && let Err(reason) = trust.check(chain, purpose, now)
    {
        found.push(reason.into());
    }
    found
}

fn is_allowed(own: &Certificate<'_>, options: &ServerOptions) -> bool {
    let allowed = Allowed::new(&options.allowed_common_names, &options.allowed_host_names);
    allowed.map_or(true, |allowed| allowed.allows(own))
}

/// Why clients that connect to these hosts would reject a listener's certificate.
pub fn server_rejections(
    options: &ServerOptions,
    hosts: &[&str],
    roots: Roots<'_>,
) -> Vec<Rejection> {
    let chain = chain_in(&options.cert_file);
    let chain = parsed(&chain);
    let mut found = defects(&chain, Purpose::Server, roots, options);
    let mismatches = hosts
        .iter()
        .filter_map(|host| chain.first()?.check_name(host).err());
    found.extend(mismatches.map(Rejection::from));
    found
}

/// Why a listener with these options would reject a client certificate that connects from one of
/// these hosts.
pub fn client_rejections(
    cert_file: &Path,
    options: &ServerOptions,
    hosts: &[&str],
) -> Vec<Rejection> {
    let chain = chain_in(cert_file);
    let chain = parsed(&chain);
    let Some(own) = chain.first().filter(|_| options.requires_certificates()) else {
        return Vec::new();
    };
    let roots = options.trusted_ca_file.as_deref();
    let mut found = defects(
        &chain,
        Purpose::Client,
        roots.map_or(Roots::System, Roots::File),
        options,
    );
    let revoked = options.crl_file.as_deref().map(files::revoked_serials);
    let revoked = revoked.and_then(Result::ok).unwrap_or_default();
    if chain.iter().any(|it| revoked.contains(it.serial)) {
        found.push(Rejection::Revoked);
    }
    if !is_allowed(own, options) {
        found.push(Rejection::NotAllowed);
    }
    // Host names depend on the other side's DNS.
    let is_address = |host: &str| host.parse::<std::net::IpAddr>().is_ok();
    let listed = own.hosts();
    let is_checkable = !listed.is_empty() && listed.iter().all(|it| is_address(it));
    let sources: Vec<_> = hosts.iter().copied().filter(|it| is_address(it)).collect();
    let covers = |host: &&str| host.parse().is_ok_and(|it| own.has_source_address(it));
    if options.verify_client_address
        && is_checkable
        && !sources.is_empty()
        && !sources.iter().any(covers)
    {
        let sources = sources.into_iter().map(str::to_owned).collect();
        found.push(Rejection::SourceAddress { listed, sources });
    }
    found
}

/// Whether a certificate's extended key usage lets a client present it.
pub fn is_for_clients(certificate: &[u8]) -> bool {
    Certificate::parse(certificate).is_ok_and(|it| it.is_for(Purpose::Client))
}

/// The subject of a CA in `other` whose client certificates a listener with these options accepts
/// as well.
pub fn shared_authority(options: &ServerOptions, other: &Path) -> Option<String> {
    let algorithms = options
        .protocol
        .provider()
        .ok()?
        .signature_verification_algorithms;
    let (trusted, others) = (chain_in(options.trusted_ca_file.as_ref()?), chain_in(other));
    let (trusted, others) = (parsed(&trusted), parsed(&others));
    let is_accepted = |other: &&Certificate<'_>| {
        trusted.iter().any(|own| {
            own.public_key == other.public_key
                || (other.issuer == own.subject && other.check_signature(own, &algorithms).is_ok())
        })
    };
    others.iter().find(is_accepted).map(Certificate::subject)
}
