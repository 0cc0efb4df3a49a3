//! The proxy's settings, validated in etcd's order and with etcd's error messages.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::namespace::Namespace;
use crate::error::ProxyError;
use etcd_cli::Flags;
use etcd_client::TlsOptions;
use etcd_http::listener::{Access, Http2Settings};
use etcd_platform::net::{Address, Url};
use etcd_platform::tls::{self, Protocol, Version};

/// How clients are served.
pub(super) struct Listen {
    pub(super) address: Address,
    /// `--listen-addr` as it was given.
    pub(super) text: String,
    pub(super) tls: Option<Arc<tls::Server>>,
    pub(super) metrics: Option<Url>,
    pub(super) http2: Http2Settings,
    /// Which hosts and web pages are served.
    pub(super) access: Access,
    pub(super) serves_json: bool,
}

/// Checks that need neither files nor a network.
pub(super) fn check(flags: &Flags) -> Result<(), ProxyError> {
    let prefix = flags.text("resolver-prefix");
    let ttl = flags.int("resolver-ttl");
    if !prefix.is_empty() && ttl < 1 {
        return Err(ProxyError::ResolverTtl(ttl));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(ProxyError::EmptyFlag {
            flag: "resolver-prefix",
        });
    }
    let advertised = flags.text("advertise-client-url");
    if !prefix.is_empty() && advertised.is_empty() {
        return Err(ProxyError::EmptyFlag {
            flag: "advertise-client-url",
        });
    }
    if flags.bool("auto-tls") && flags.uint("self-signed-cert-validity") == 0 {
        return Err(ProxyError::NoValidity);
    }
    protocol(flags).map(drop)
}

fn protocol(flags: &Flags) -> Result<Protocol, ProxyError> {
    let min = flags.text("tls-min-version");
    let max = flags.text("tls-max-version");
    let version = |flag, text: &str| match text {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(Version::Tls12)),
        "TLS1.3" => Ok(Some(Version::Tls13)),
        text => Err(ProxyError::TlsVersion {
            flag,
            version: text.to_owned(),
        }),
    };
    let version_min = version("tls-min-version", &min)?.unwrap_or_default();
    let version_max = version("tls-max-version", &max)?;
    if version_max.is_some_and(|version_max| version_min > version_max) {
        return Err(ProxyError::TlsVersionOrder { min, max });
    }
    let cipher_suites = flags.list("listen-cipher-suites");
    if version_min == Version::Tls13 && !cipher_suites.is_empty() {
        return Err(ProxyError::CipherSuitesWithTls13);
    }
    for suite in &cipher_suites {
        tls::check_cipher_suite(suite)?;
    }
    Ok(Protocol {
        cipher_suites,
        version_min,
        version_max,
    })
}

pub(super) fn listen(flags: &Flags) -> Result<Listen, ProxyError> {
    let text = flags.text("listen-addr");
    let address = Address::parse(&text).map_err(ProxyError::listen_address)?;
    let metrics = match flags.text("metrics-addr").as_str() {
        "" => None,
        url => Some(Url::parse(url).map_err(|error| ProxyError::MetricsUrl {
            url: url.to_owned(),
            source: error,
        })?),
    };
    let interval = flags.duration("grpc-keepalive-interval");
    let (whitelist, advertised) = (
        flags.list("host-whitelist"),
        flags.text("advertise-client-url"),
    );
    let advertised = Address::parse(advertised.rsplit("://").next().unwrap_or_default());
    let names = advertised
        .iter()
        .chain([&address])
        .map(Address::server_name);
    let access = Access::new(&whitelist, &flags.list("cors"), names);
    Ok(Listen {
        tls: listen_tls(flags, &address)?,
        address,
        text,
        metrics,
        access,
        serves_json: flags.bool("enable-grpc-gateway"),
        http2: Http2Settings {
            concurrent_streams_max: u32::try_from(flags.uint("max-concurrent-streams"))
                .unwrap_or(u32::MAX),
            keepalive_interval: Some(interval).filter(|interval| !interval.is_zero()),
            keepalive_timeout: keepalive_timeout(flags, "grpc-keepalive-timeout"),
            ..Http2Settings::default()
        },
    })
}

/// As in grpc-go, 0 stands for the default.
pub(super) fn keepalive_timeout(flags: &Flags, name: &str) -> Duration {
    match flags.duration(name) {
        Duration::ZERO => Duration::from_secs(20),
        timeout => timeout,
    }
}

fn listen_tls(flags: &Flags, address: &Address) -> Result<Option<Arc<tls::Server>>, ProxyError> {
    let file =
        |name| Some(PathBuf::from(flags.text(name))).filter(|path| !path.as_os_str().is_empty());
    let (cert, key, ca) = (file("cert-file"), file("key-file"), file("trusted-ca-file"));
    let (cert_file, key_file) = match (cert, key) {
        (None, None) if ca.is_none() && !flags.bool("auto-tls") => return Ok(None),
        (None, None) if ca.is_none() => {
            let directory = PathBuf::from(flags.text("data-dir")).join("fixtures/proxy");
            let years = u32::try_from(flags.uint("self-signed-cert-validity"));
            let hosts = [address.server_name().to_owned()];
            let made = tls::self_signed(&directory, &hosts, years.unwrap_or(u32::MAX), true)?;
            (made.cert_file, made.key_file)
        }
        (cert, key) => (cert.unwrap_or_default(), key.unwrap_or_default()),
    };
    let empty = |path: &PathBuf| path.as_os_str().is_empty();
    if empty(&cert_file) || empty(&key_file) {
        let error = tls::TlsError::HalfPair {
            cert: cert_file,
            key: key_file,
        };
        return Err(error.into());
    }
    let server = tls::Server::load(tls::ServerOptions {
        usage: "client",
        cert_file,
        key_file,
        client_cert_auth: ca.is_some(),
        trusted_ca_file: ca,
        crl_file: file("client-crl-file"),
        protocol: protocol(flags)?,
        ..Default::default()
    });
    Ok(Some(server?))
}

/// TLS towards the cluster. A certificate with a name would make all clients the user of that name.
pub(super) fn cluster_tls(flags: &Flags) -> Result<TlsOptions, ProxyError> {
    let cert = flags.text("cert");
    if !cert.is_empty() {
        let file = etcd_base::disk::read_named_file(cert.as_ref()).map_err(|source| {
            ProxyError::OpenCertificate {
                path: PathBuf::from(&cert),
                source,
            }
        })?;
        // What is wrong with a file is found when it is used.
        let found = tls::certificate(&file).ok();
        let name = found.and_then(|found| tls::common_name(&found.item));
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            return Err(ProxyError::NamedCertificate {
                name,
                path: cert.into(),
            });
        }
    }
    Ok(TlsOptions {
        cert,
        key: flags.text("key"),
        cacert: flags.text("cacert"),
        server_name: String::new(),
        insecure_transport: true,
        insecure_skip_verify: flags.bool("insecure-skip-tls-verify"),
    })
}

pub(super) fn namespace(flags: &Flags) -> Namespace {
    Namespace(Bytes::from(flags.bytes("namespace")))
}
