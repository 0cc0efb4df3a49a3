//! Which client certificates the operator has meant for browsers. Only these name the user of a
//! JSON request (ADR 28).

use std::collections::BTreeSet;

use parking_lot::Mutex;

use etcd_config::{Config, host_root};
use etcd_http::listener::RemoteEnd;
use etcd_pki::PkiStore;

pub(super) struct BrowserCertificates {
    /// `--browser-cert-cn`.
    names: Vec<String>,
    /// Records what `etcd cert issue` has issued each certificate for.
    store: PkiStore,
    /// The serial numbers and names that were found there. The kind of a certificate never changes.
    issued: Mutex<BTreeSet<(String, String)>>,
}

impl BrowserCertificates {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            names: config.http.browser_names.clone(),
            store: PkiStore::below(&host_root()),
            issued: Mutex::default(),
        }
    }

    pub(super) fn contains(&self, remote: &RemoteEnd) -> bool {
        let (Some(name), Some(serial)) = (&remote.common_name, &remote.serial) else {
            return false;
        };
        if self.names.iter().any(|it| it == "*" || **it == **name) {
            return true;
        }
        let wanted = (serial.to_string(), name.to_string());
        if self.issued.lock().contains(&wanted) {
            return true;
        }
        let registry = self.store.registry().unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot look up a browser certificate");
            None
        });
        let found = registry.and_then(|mut it| it.certificates.remove(&wanted.0));
        let is_browser = found.is_some_and(|it| it.kind == "browser" && it.name == wanted.1);
        self.issued.lock().extend(is_browser.then_some(wanted));
        is_browser
    }
}
