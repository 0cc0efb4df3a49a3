//! The default connection on a host that `etcd cluster` has set up: to its own member, as the user
//! `root`.

use std::fs::File;

use etcd_cli::Invocation;
use etcd_client::{Endpoint, TlsOptions};
use etcd_config::host_root;
use etcd_pki::{PkiStore, names};

/// Any of these means that the caller has chosen how to connect.
const CHOSEN: [&str; 6] = [
    "cacert",
    "cert",
    "key",
    "discovery-srv",
    "insecure-transport",
    "insecure-skip-tls-verify",
];

/// The endpoints and TLS files, if the caller can read them and has not asked for another cluster
/// or other files.
pub(crate) fn connection(
    invocation: &Invocation,
    given: &[String],
) -> Option<(Vec<String>, TlsOptions)> {
    if CHOSEN.iter().any(|flag| invocation.flags.is_given(flag)) {
        return None;
    }
    let store = PkiStore::below(&host_root());
    File::open(store.path(names::ADMIN_KEY)).ok()?;
    let endpoints = if invocation.flags.is_given("endpoints") {
        let registry = store.registry().ok()??;
        let is_member = |text: &String| {
            let authority = Endpoint::parse(text).authority;
            let mut hosts = registry.current_hosts();
            !text.starts_with("http://")
                && hosts.any(|(_, it)| Endpoint::parse(&it.client_url).authority == authority)
        };
        given.iter().all(is_member).then(|| given.to_vec())?
    } else {
        let environment = std::fs::read_to_string(store.path(names::ENVIRONMENT)).ok()?;
        let mut lines = environment.lines();
        vec![
            lines
                .find_map(|line| line.strip_prefix("ETCDCTL_ENDPOINTS="))?
                .to_owned(),
        ]
    };
    let path = |name| store.path(name).display().to_string();
    let tls = TlsOptions {
        cacert: path(names::SERVER_CA),
        cert: path(names::ADMIN_CERT),
        key: path(names::ADMIN_KEY),
        ..TlsOptions::default()
    };
    Some((endpoints, tls))
}
