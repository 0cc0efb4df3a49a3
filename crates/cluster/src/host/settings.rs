//! The `ETCD_*` variables that the commands set, and how they get into the unit's environment file.

use std::net::IpAddr;
use std::path::PathBuf;

use super::network::{authority, is_local};
use super::{Host, Outcome};
use etcd_config::{self as config, Config, SETTINGS_FILE, ServiceConfig};
use etcd_pki::files::{self, FileAccess};
use etcd_pki::{HostDetails, Stage, names, now};
use etcd_platform::net::Url;

/// Variables and their values; an empty one is unset.
pub(crate) type Changes = Vec<(&'static str, String)>;

pub(crate) const CLUSTER_STATE: &str = "ETCD_INITIAL_CLUSTER_STATE";

pub(crate) const CLIENT_CRL: &str = "ETCD_CLIENT_CRL_FILE";
/// The settings with which an operator can reject certificates of a trusted CA.
const RESTRICTIONS: [&str; 6] = [
    CLIENT_CRL,
    "ETCD_CLIENT_CERT_ALLOWED_CN",
    "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME",
    "ETCD_PEER_CRL_FILE",
    "ETCD_PEER_CERT_ALLOWED_CN",
    "ETCD_PEER_CERT_ALLOWED_HOSTNAME",
];

/// A validated new version of the environment file.
pub(crate) struct SettingsEdit {
    contents: Vec<u8>,
    /// The variables that change.
    changed: Vec<&'static str>,
    /// The member's configuration with it.
    pub(crate) config: Config,
}

impl SettingsEdit {
    /// Describes the edit for the command's list of steps. Returns `None` if nothing changes.
    pub(crate) fn summary(&self) -> Option<String> {
        match &self.changed[..] {
            [] => None,
            [name] => Some(format!("change {name} in {SETTINGS_FILE}")),
            names => Some(format!(
                "change {} settings in {SETTINGS_FILE}",
                names.len()
            )),
        }
    }
}

impl Host {
    pub(crate) fn service_config(&self) -> Outcome<ServiceConfig> {
        Ok(ServiceConfig::read(&self.root, None)?)
    }

    /// Whether the member is configured to use this host's PKI.
    pub(crate) fn is_configured(&self, config: &Config) -> bool {
        config.peer_tls.cert_file == Some(self.store.path(names::PEER_CERT))
    }

    /// Fails unless the changes would take effect and give a valid configuration.
    pub(crate) fn edit_settings(&self, changes: &Changes) -> Outcome<SettingsEdit> {
        let current = self.service_config()?;
        let differs = |service: &ServiceConfig, (name, value): &(&str, String)| {
            service.variable(name).unwrap_or_default() != value
        };
        let changes: Vec<_> = changes
            .iter()
            .filter(|change| differs(&current, change))
            .collect();
        let changed: Vec<_> = changes.iter().map(|(name, _)| *name).collect();
        let file = files::read(&self.path(SETTINGS_FILE))?.unwrap_or_default();
        if current.uses_config_file() && !changed.is_empty() {
            let text = format!(
                "etcd.service reads a YAML file, and this command writes variables: move the settings to {SETTINGS_FILE}"
            );
            return Err(text.into());
        }
        let edit = |file: &[u8], edits: &[_]| {
            config::edit(file, edits)
                .map_err(|reason| format!("cannot edit {SETTINGS_FILE}: {reason}"))
        };
        let edits = changes
            .iter()
            .map(|(name, value)| (*name, Some(&**value).filter(|it| !it.is_empty())));
        let mut contents = edit(&file, &edits.collect::<Vec<_>>())?;
        // An empty value overrides one from another file.
        let elsewhere = ServiceConfig::variables(&self.root, &contents)?;
        let is_set = |name: &str| {
            elsewhere
                .iter()
                .any(|(known, value)| known == name && !value.is_empty())
        };
        let unset = changes
            .iter()
            .filter(|(name, value)| value.is_empty() && is_set(name));
        contents = edit(
            &contents,
            &unset.map(|(name, _)| (*name, Some(""))).collect::<Vec<_>>(),
        )?;
        let planned = ServiceConfig::read(&self.root, Some(&contents));
        let planned = planned.map_err(|reason| format!("with the new settings, {reason}"))?;
        if let Some((name, _)) = changes.iter().find(|change| differs(&planned, change)) {
            let text = format!(
                "{name} in {SETTINGS_FILE} would have no effect: the unit does not read that file, or a later file \
                                overrides it. See systemctl cat etcd"
            );
            return Err(text.into());
        }
        let config = planned.config;
        config.auto_compaction.clone()?;
        Ok(SettingsEdit {
            contents,
            changed,
            config,
        })
    }

    /// Writes the file, and returns whether it changed. `restart`: whether a running member needs
    /// the new settings.
    pub(crate) async fn configure(&self, changes: &Changes, restart: bool) -> Outcome<bool> {
        let edit = self.edit_settings(changes)?;
        let Some(what) = edit.summary() else {
            return Ok(false);
        };
        self.step(what, async {
            if restart {
                self.request_restart()?;
            }
            self.replace_file(SETTINGS_FILE, &edit.contents, 0o640)
        })
        .await?;
        Ok(true)
    }

    /// Replaces a file's contents, following symbolic links and keeping the owner and mode. `mode`
    /// applies only to a new file.
    pub(crate) fn replace_file(&self, path: &str, contents: &[u8], mode: u32) -> Outcome {
        let path = self.path(path);
        let (path, access): (PathBuf, _) = match path.canonicalize() {
            Ok(target) => (target.clone(), FileAccess::of(&target)?),
            Err(_) => (
                path,
                FileAccess::of(&self.path("/etc/etcd/pki"))?.with_mode(mode),
            ),
        };
        Ok(files::write(&path, contents, access).map(drop)?)
    }

    /// Splits [`Self::tls_settings`] into the changes that would override one of the operator's
    /// [`RESTRICTIONS`], and the rest.
    fn split_tls_settings(&self) -> Outcome<(Changes, Changes)> {
        let service = self.service_config()?;
        let lifts = |(name, value): &(&str, String)| {
            RESTRICTIONS.contains(name)
                && service
                    .variable(name)
                    .is_some_and(|it| !it.is_empty() && it != value)
        };
        Ok(self.tls_settings().into_iter().partition(lifts))
    }

    /// Fails if enrolling this host would override one of the operator's [`RESTRICTIONS`], and so
    /// admit certificates that are rejected now.
    pub(crate) fn require_unrestricted(&self) -> Outcome {
        let names: Vec<_> = self
            .split_tls_settings()?
            .0
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(format!(
            "this command would replace {}, and so admit certificates that are rejected now if their CA stays trusted. Use CAs that have \
             signed none of those, such as generated ones, and remove that from {SETTINGS_FILE} first",
            names.join(" and ")
        )
        .into())
    }

    /// [`Self::tls_settings`], keeping the operator's restrictions. A member has only one client
    /// CRL, and needs the cluster's.
    pub(crate) fn tls_changes(&self) -> Outcome<Changes> {
        let (lifting, mut changes) = self.split_tls_settings()?;
        // Restrictions from before the enrollment were meant for other certificates, and may reject
        // the cluster's.
        if !self.is_configured(&self.service_config()?.config)
            && let Some((name, _)) = lifting.iter().find(|(name, _)| *name != CLIENT_CRL)
        {
            return Err(format!("{name} was not set for this cluster's certificates: remove it from {SETTINGS_FILE}, and repeat this command").into());
        }
        if let Some(crl) = lifting.into_iter().find(|(name, _)| *name == CLIENT_CRL) {
            let registry = self.store.registry().ok().flatten().unwrap_or_default();
            if registry
                .before(Stage::Retired)
                .any(|(_, it)| it.has_unknown_clients(now()))
            {
                return Err(format!(
                    "{CLIENT_CRL} names a CRL of your own, but the member needs the cluster's. If yours lists certificates of the imported \
                     client CA, run etcd cert rotate-ca on another member. Then remove that setting from {SETTINGS_FILE}"
                )
                .into());
            }
            changes.push(crl);
        }
        Ok(changes)
    }

    /// Mutual TLS with this host's PKI, on both ports.
    pub(crate) fn tls_settings(&self) -> Changes {
        let path = |name| self.store.path(name).display().to_string();
        let yes = || "true".to_owned();
        let mut changes = vec![
            ("ETCD_CERT_FILE", path(names::SERVER_CERT)),
            ("ETCD_KEY_FILE", path(names::SERVER_KEY)),
            ("ETCD_TRUSTED_CA_FILE", path(names::CLIENT_CA)),
            (CLIENT_CRL, path(names::REVOKED)),
            ("ETCD_CLIENT_CERT_AUTH", yes()),
            ("ETCD_PEER_CERT_FILE", path(names::PEER_CERT)),
            ("ETCD_PEER_KEY_FILE", path(names::PEER_KEY)),
            ("ETCD_PEER_TRUSTED_CA_FILE", path(names::PEER_CA)),
            ("ETCD_PEER_CLIENT_CERT_AUTH", yes()),
            // The peer CA only signs members, and a host's source address may differ from the one
            // that it advertises.
            ("ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION", yes()),
        ];
        changes.extend(unset(&[
            "ETCD_AUTO_TLS",
            "ETCD_CLIENT_CERT_FILE",
            "ETCD_CLIENT_KEY_FILE",
            "ETCD_CLIENT_CERT_ALLOWED_CN",
            "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME",
            "ETCD_PEER_AUTO_TLS",
            "ETCD_PEER_CLIENT_CERT_FILE",
            "ETCD_PEER_CLIENT_KEY_FILE",
            "ETCD_PEER_CRL_FILE",
            "ETCD_PEER_CERT_ALLOWED_CN",
            "ETCD_PEER_CERT_ALLOWED_HOSTNAME",
        ]));
        changes
    }
}

pub(crate) fn unset(names: &[&'static str]) -> Changes {
    names.iter().map(|name| (*name, String::new())).collect()
}

pub(crate) fn peer_url(details: &HostDetails) -> String {
    format!("https://{}", details.peer_address)
}

/// A plaintext TCP URL with the scheme https; others unchanged.
pub(crate) fn with_tls(url: impl ToString) -> String {
    url.to_string().replacen("http://", "https://", 1)
}

/// A list of URLs without duplicates.
pub(crate) fn url_list(urls: impl IntoIterator<Item = String>) -> String {
    let mut list = Vec::new();
    for url in urls {
        if !list.contains(&url) {
            list.push(url);
        }
    }
    list.join(",")
}

/// The name and URLs of a new member. It keeps listening where it did, with TLS.
pub(crate) fn address_settings(config: &Config, details: &HostDetails) -> Outcome<Changes> {
    let listen = |configured: &[Url], advertised: &str, keep_loopback: bool| -> Outcome<String> {
        let advertised = Url::parse(advertised)?;
        let (host, port) = advertised.host_port().unwrap_or_default();
        let address = |url: &Url| url.host().parse::<IpAddr>().ok();
        let on_port = |url: &&Url| url.host_port().is_some_and(|(_, it)| it == port);
        let is_wildcard = |url: &Url| address(url).is_some_and(|it| it.is_unspecified());
        if configured.iter().filter(on_port).any(is_wildcard) {
            return Ok(url_list(configured.iter().map(with_tls)));
        }
        // A host name, or an address behind NAT, cannot be bound.
        if !host.parse().is_ok_and(is_local) {
            let others = configured.iter().filter(|url| !on_port(url)).map(with_tls);
            let wildcard = authority(if host.contains(':') { "::" } else { "0.0.0.0" }, port);
            return Ok(url_list(others.chain([format!("https://{wildcard}")])));
        }
        let is_same = |url: &Url| url.host() == "localhost" && matches!(host, "127.0.0.1" | "::1");
        let kept = configured
            .iter()
            .filter(|url| !is_same(url) && (keep_loopback || url.host() != "localhost"));
        Ok(url_list(kept.map(with_tls).chain([advertised.to_string()])))
    };
    let listening = &config.listen;
    Ok(vec![
        ("ETCD_NAME", details.name.clone()),
        (
            "ETCD_LISTEN_PEER_URLS",
            listen(&listening.peer_urls, &peer_url(details), false)?,
        ),
        (
            "ETCD_LISTEN_CLIENT_URLS",
            listen(&listening.client_urls, &details.client_url, true)?,
        ),
        (
            "ETCD_LISTEN_CLIENT_HTTP_URLS",
            url_list(listening.client_http_urls.iter().map(with_tls)),
        ),
        ("ETCD_ADVERTISE_CLIENT_URLS", details.client_url.clone()),
    ])
}

/// Formats the members as `name=url,…`.
pub(crate) fn initial_cluster<'a>(
    members: impl IntoIterator<Item = (&'a str, &'a [String])>,
) -> String {
    let members = members.into_iter();
    url_list(members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))))
}

/// The bootstrap settings of a member of a running cluster. With `existing`, a member that has lost
/// its data fails to start, instead of bootstrapping an empty cluster that clients would trust.
pub(crate) fn membership_settings(
    own_urls: &[String],
    initial_cluster: String,
    state: &str,
) -> Changes {
    let mut changes = vec![
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", own_urls.join(",")),
        ("ETCD_INITIAL_CLUSTER", initial_cluster),
        (CLUSTER_STATE, state.to_owned()),
    ];
    changes.extend(unset(&[
        "ETCD_DISCOVERY",
        "ETCD_DISCOVERY_SRV",
        "ETCD_DISCOVERY_TOKEN",
        "ETCD_DISCOVERY_ENDPOINTS",
        "ETCD_FORCE_NEW_CLUSTER",
    ]));
    changes
}
