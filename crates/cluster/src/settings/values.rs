//! A host's values of the cluster's variables, and those that it accepts from another host.

use std::path::Path;

use crate::backup::ArchiveRequest;
use crate::host::settings::Changes;
use crate::host::{Host, Outcome};
use crate::variables::{
    COMPRESS, GOOGLE_KEY_FILE, METRICS, OWN_ADDRESS, RETENTION, at_address, of_backups, of_server,
};
use crate::{arguments, data, standby};
use etcd_archive::storage::is_bucket;
use etcd_config::Config;
use etcd_pki::{Variables, names};
use etcd_platform::net::url;
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE, WINDOW_VARIABLE};

/// The values with which the archiver uses the machine's own identity.
const INSTANCE: [(&str, &str); 3] = [
    ("AWS_METADATA_ENDPOINT", "http://169.254.169.254"),
    ("GCE_METADATA_HOST", "169.254.169.254"),
    (
        "AZURE_MSI_ENDPOINT",
        "http://169.254.169.254/metadata/identity/oauth2/token",
    ),
];
/// The variables that send requests elsewhere than to a provider.
const ENDPOINTS: [&str; 5] = [
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "GOOGLE_BASE_URL",
    "AZURE_STORAGE_ENDPOINT",
];

impl Host {
    /// This host's value of every variable that is the cluster's.
    pub(crate) fn own_variables(&self) -> Outcome<Variables> {
        let (service, backups) = (self.service_config()?, self.backup_variables()?);
        let backups = Variables::from_iter(backups);
        let server = of_server().map(|(name, _)| (name, service.variable(name)));
        let backups = of_backups().map(|name| (name, backups.get(name).map(String::as_str)));
        let owned = |(name, value): (&str, Option<&str>)| {
            (name.to_owned(), value.unwrap_or_default().to_owned())
        };
        Ok(server.chain(backups).map(owned).collect())
    }

    /// The cluster's values of the server's variables that this host does not set, for an
    /// `etcd.conf` that was overwritten.
    pub(crate) fn lost_settings(&self) -> Outcome<Vec<(String, String)>> {
        let (own, state) = (self.own_variables()?, self.store.load().ok().flatten());
        let mut lost = Vec::new();
        for (name, value) in state.iter().flat_map(|it| it.settings.committed()) {
            let value = self.localized(&name, &value)?;
            if own.get(&name).is_some_and(String::is_empty)
                && self.check_value(&name, &value, "").is_ok()
            {
                lost.push((name, value));
            }
        }
        Ok(lost)
    }

    /// Turns this host's value into the cluster's.
    pub(crate) fn generalized(&self, name: &str, value: &str) -> Outcome<String> {
        Ok(match name {
            IDENTITY_VARIABLE if value == self.cluster_key_path() => names::ARCHIVE_KEY.to_owned(),
            METRICS if let Some(state) = self.store.load()? => value.replace(
                &at_address(name, OWN_ADDRESS, &state.own()?.details),
                OWN_ADDRESS,
            ),
            _ => value.to_owned(),
        })
    }

    /// Turns the cluster's value into this host's.
    pub(crate) fn localized(&self, name: &str, value: &str) -> Outcome<String> {
        Ok(match name {
            IDENTITY_VARIABLE if value == names::ARCHIVE_KEY => self.cluster_key_path(),
            METRICS if let Some(state) = self.store.load()? => {
                at_address(name, value, &state.own()?.details)
            }
            _ => value.to_owned(),
        })
    }

    /// Like [`Self::check_value`], and for the combinations that result with the host's `own`.
    pub(super) fn check_values(&self, values: &Variables, own: &Variables) -> Outcome {
        for (name, value) in values {
            self.check_value(name, value, &own[name])?;
        }
        let merged = |name: &str| values.get(name).unwrap_or(&own[name]);
        let set = |name: &&str| !merged(name).is_empty();
        if let Some(identity) = INSTANCE.map(|it| it.0).into_iter().find(set)
            && let Some(endpoint) = ENDPOINTS
                .into_iter()
                .filter(set)
                .find(|it| [identity, it].iter().any(|it| *merged(it) != own[*it]))
        {
            return Err(format!("{endpoint} would receive the credentials of {identity}: set both in each host's backup.conf first").into());
        }
        let mut counts = RETENTION.into_iter().filter(|name| name.contains("_KEEP_"));
        if counts.all(|name| merged(name).parse() == Ok(0)) {
            return Err("ETCD_BACKUP_KEEP_*: all are 0, so nothing would be kept".into());
        }
        Ok(())
    }

    /// Fails unless another host may choose this value. `own` is the present one, which the
    /// operator has chosen. The server's parser checks the types of its options later.
    pub(crate) fn check_value(&self, name: &str, value: &str, own: &str) -> Outcome {
        let path = Path::new(value);
        let is_log = || {
            let file = path.file_name().and_then(|it| it.to_str());
            path.parent() == Some(&self.path("/var/log/etcd"))
                && file.is_some_and(|it| arguments::name(it).is_ok())
        };
        let is_pem = path
            .extension()
            .is_some_and(|it| it == "crt" || it == "pem");
        let (is_valid, expected) = match name {
            _ if value.is_empty() || value == own => return Ok(()),
            "ETCD_AUDIT_LOG" => (
                matches!(value, "journal" | "systemd/journal") || is_log(),
                "journal or a file in /var/log/etcd, unless this host's etcd.conf names that file already",
            ),
            METRICS => (
                url::parse_list(value).is_ok_and(|urls| !urls.iter().any(url::Url::is_unix)),
                "a port or http:// and https:// URLs, unless this host's etcd.conf has that value already",
            ),
            LOCATION_VARIABLE => (
                is_bucket(value) || self.is_archive_directory(path),
                "an s3://, gs:// or az:// URL, or a directory in /srv, /mnt, /media or /backup, unless this host's backup.conf names it already",
            ),
            IDENTITY_VARIABLE if value == self.cluster_key_path() => return Ok(()),
            _ if let Some((_, usual)) = INSTANCE.iter().find(|it| it.0 == name) => (
                value.trim_end_matches('/') == *usual,
                "the provider's address, or be set in each host's backup.conf first",
            ),
            IDENTITY_VARIABLE | RECIPIENTS_VARIABLE | GOOGLE_KEY_FILE => {
                (false, "set in each host's backup.conf first")
            }
            "AWS_CA_BUNDLE" => (is_pem && path.is_absolute(), "a .crt or .pem file"),
            WINDOW_VARIABLE => (arguments::duration(value).is_ok(), "a duration such as 30d"),
            COMPRESS | UNENCRYPTED_VARIABLE => (value.parse::<bool>().is_ok(), "true or false"),
            _ if RETENTION.contains(&name) => (value.parse::<u16>().is_ok(), "a number"),
            _ => return Ok(()),
        };
        if is_valid {
            return Ok(());
        }
        Err(format!("{name} cannot be {value:?}: it must be {expected}").into())
    }
}

/// The variables of the server among `values`.
pub(crate) fn server_changes(values: &Variables) -> Changes {
    let known = of_server();
    Vec::from_iter(known.filter_map(|(name, _)| Some((name, values.get(name)?.clone()))))
}

/// Whether two configurations have different values of a variable.
pub(super) fn differ(one: &Config, other: &Config, name: &str) -> bool {
    let mut options = of_server().filter(|it| it.0 == name);
    options.any(|(_, it)| one.settings.get(it.name).value != other.settings.get(it.name).value)
}

pub(crate) fn is_standby(host: &Host) -> Outcome<bool> {
    let config = host.service_config()?.config;
    standby::is_standby(host, &config, data::stored(&config)?.as_ref())
}

/// The archive that a host has with these values, if any. `own` are its present ones.
pub(crate) fn archive_request(
    values: &Variables,
    own: &Variables,
    is_first: bool,
) -> Option<ArchiveRequest> {
    let value = |name: &str| values.get(name).or(own.get(name)).cloned();
    let known = of_backups().filter(|name| values.contains_key(*name));
    // A key that the operator has removed is not added again with another change.
    let names = known.chain([IDENTITY_VARIABLE]);
    Some(ArchiveRequest {
        location: value(LOCATION_VARIABLE).filter(|it| !it.is_empty())?,
        is_named_here: is_first && values.contains_key(LOCATION_VARIABLE),
        allows_unencrypted: value(UNENCRYPTED_VARIABLE)? == "true",
        lines: Vec::from_iter(names.filter_map(|name| Some((name, value(name)?)))),
    })
}
