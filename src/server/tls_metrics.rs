//! Metrics of certificates that the listeners do not report themselves.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use parking_lot::Mutex;

use etcd_config::Config;
use etcd_pki::{PkiStore, Stage, names};
use etcd_platform::{metrics, tls};

/// Exports the expiry of the certificates that `etcd cert issue` has created.
pub(super) fn register(config: &Config, listeners: Vec<Arc<tls::Server>>) {
    // The operator may have replaced either with a bundle.
    let ca_files = [
        (&config.client_tls, names::CLIENT_CA),
        (&config.peer_tls, names::PEER_CA),
    ];
    let directory = ca_files.into_iter().find_map(|(tls, name)| {
        tls.trusted_ca_file
            .as_deref()
            .filter(|it| it.ends_with(name))
            .and_then(Path::parent)
    });
    let store = directory.map(|it| PkiStore::new(it.to_owned()));
    if let Some(store) = store.as_ref().filter(|it| trusts_client_ca(config, it)) {
        let is_ignored = !store.is_crl(config.client_tls.crl_file.as_deref());
        metrics::global()
            .cluster_crl_ignored
            .with(&[])
            .set(is_ignored.into());
    }
    if config.is_enrolled() {
        let agent = etcd_config::host_root().join(etcd_pki::AGENT_SOCKET);
        metrics::global().on_gather(move |metrics| {
            let is_stopped = matches!(
                try_connect(&agent),
                Err(Errno::ENOENT | Errno::ECONNREFUSED)
            );
            metrics.agent_running.with(&[]).set((!is_stopped).into());
        });
    }
    let exported = Mutex::new(Vec::<[String; 2]>::new());
    metrics::global().on_gather(move |metrics| {
        let Some(Ok(Some(registry))) = store.as_ref().map(PkiStore::registry) else {
            return;
        };
        let version = i64::try_from(registry.version()).unwrap_or(i64::MAX);
        metrics.registry_version.with(&[]).set(version);
        let trusted = registry.before(Stage::Retired).count();
        metrics
            .client_authorities
            .with(&[])
            .set(i64::try_from(trusted).unwrap_or(i64::MAX));
        let active = registry.active_archive_key().map(|(id, _)| id);
        let replaced = registry
            .archive_keys
            .iter()
            .filter(|(id, _)| Some(*id) < active);
        metrics
            .replaced_archive_keys
            .set_ones(replaced.map(|(_, it)| vec![it.id.clone()]));
        let mut exported = exported.lock();
        for [name, kind] in exported.drain(..) {
            metrics
                .application_certificate_expiry
                .remove(&[&kind, &name]);
        }
        let presented = |serial: &str| listeners.iter().find_map(|it| it.presentation(serial));
        let mut superseded = Vec::new();
        for issued in registry.newest_certificates() {
            let mut not_after = issued.not_after;
            for (serial, other, is_in_use) in registry.presented_beside(issued, presented) {
                // A renewal may have a shorter validity.
                let is_superseded =
                    (&other.generation, other.created) <= (&issued.generation, issued.created);
                if is_in_use && (is_superseded || other.not_after > etcd_pki::now()) {
                    not_after = not_after.min(other.not_after);
                }
                if is_superseded {
                    superseded.push(vec![
                        is_in_use.to_string(),
                        other.name.clone(),
                        serial.clone(),
                    ]);
                }
            }
            let series = metrics
                .application_certificate_expiry
                .with(&[&issued.kind, &issued.name]);
            series.set(not_after);
            exported.push([issued.name.clone(), issued.kind.clone()]);
        }
        metrics
            .superseded_certificates
            .retain(|it| superseded.iter().any(|labels| labels == it));
        metrics.superseded_certificates.set_ones(superseded);
    });
}

/// Does not wait for a listener that hangs.
fn try_connect(path: &Path) -> nix::Result<()> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(socket.as_raw_fd(), &UnixAddr::new(path)?)
}

fn trusts_client_ca(config: &Config, store: &PkiStore) -> bool {
    let options = tls::ServerOptions {
        trusted_ca_file: config.client_tls.trusted_ca_file.clone(),
        ..tls::ServerOptions::default()
    };
    tls::shared_authority(&options, &store.path(names::CLIENT_CA)).is_some()
}
