//! The variables that are the cluster's, and the values that a host accepts from another.

use std::path::Path;
use std::sync::LazyLock;

use crate::arguments;
use crate::host::{Host, Outcome};
use etcd_archive::storage::is_bucket;
use etcd_config::cluster_options;
use etcd_config::options::Opt;
use etcd_pki::{HostDetails, Variables, names};
use etcd_platform::net::url;
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE, WINDOW_VARIABLE};

pub(crate) const METRICS: &str = "ETCD_LISTEN_METRICS_URLS";
pub(super) const GOOGLE_KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
pub(super) const GOOGLE_KEY_FILE: &str = "GOOGLE_SERVICE_ACCOUNT";
const COMPRESS: &str = "ETCD_BACKUP_COMPRESS";
/// Stands for each host's own address in [`METRICS`].
const OWN_ADDRESS: &str = "//HOST:";

/// What to keep, wherever the backups are.
const RETENTION: [&str; 5] = [
    WINDOW_VARIABLE,
    "ETCD_BACKUP_KEEP_HOURLY",
    "ETCD_BACKUP_KEEP_DAILY",
    "ETCD_BACKUP_KEEP_WEEKLY",
    COMPRESS,
];
const ARCHIVE: [&str; 4] = [
    LOCATION_VARIABLE,
    UNENCRYPTED_VARIABLE,
    IDENTITY_VARIABLE,
    RECIPIENTS_VARIABLE,
];
/// The stores' other variables stay the host's, because some of them make the archiver run a
/// program or send a file.
pub(super) const STORE: [&str; 35] = [
    "AWS_METADATA_ENDPOINT",
    "GCE_METADATA_HOST",
    "AZURE_MSI_ENDPOINT",
    "AWS_TOKEN",
    "AWS_REQUEST_PAYER",
    "GOOGLE_BEARER_TOKEN",
    "AZURE_STORAGE_ACCESS_KEY",
    "AZURE_STORAGE_SAS_KEY",
    "AZURE_STORAGE_TOKEN",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ALLOW_HTTP",
    "AWS_CA_BUNDLE",
    "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
    "AWS_CHECKSUM_ALGORITHM",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
    GOOGLE_KEY,
    GOOGLE_KEY_FILE,
    "GOOGLE_BASE_URL",
    "GOOGLE_ALLOW_HTTP",
    "AZURE_STORAGE_ACCOUNT_NAME",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "AZURE_TENANT_ID",
    "AZURE_ALLOW_HTTP",
];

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

static SERVER: LazyLock<Vec<(String, &Opt)>> =
    LazyLock::new(|| Vec::from_iter(cluster_options().map(|it| (it.variable(), it))));

/// The variables of `etcd.conf`, with their options.
pub(crate) fn of_server() -> impl Iterator<Item = (&'static str, &'static Opt)> {
    SERVER.iter().map(|(name, option)| (&**name, *option))
}

/// The variables of `backup.conf`.
pub(crate) fn of_backups() -> impl Iterator<Item = &'static str> {
    RETENTION.into_iter().chain(ARCHIVE).chain(STORE)
}

/// Whether a variable says where the archive is or how to access it. These only change together.
pub(super) fn is_of_archive(name: &str) -> bool {
    ARCHIVE.contains(&name) || STORE.contains(&name)
}

/// The text by which a value is shown and compared: as the server understands it, and only a digest
/// of a secret.
pub(super) fn canonical(name: &str, value: &str) -> String {
    if let Some((_, option)) = of_server().find(|it| it.0 == name) {
        let default = option.default_value();
        let parsed = option.kind.parse(value, &default).ok();
        let parsed = parsed.filter(|_| !value.is_empty());
        return parsed.unwrap_or(default).to_string();
    }
    if value.is_empty()
        || !["_KEY", "_TOKEN", "_SECRET"]
            .iter()
            .any(|it| name.ends_with(it))
    {
        return value.to_owned();
    }
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, value.as_bytes());
    format!("(digest {})", hex::encode(&digest.as_ref()[..4]))
}

/// The cluster's value of one of the server's variables, for the host with these details.
pub(crate) fn at_address(name: &str, value: &str, details: &HostDetails) -> String {
    match details.peer_address.rsplit_once(':') {
        Some((address, _)) if name == METRICS => {
            value.replace(OWN_ADDRESS, &format!("//{address}:"))
        }
        _ => value.to_owned(),
    }
}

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

    /// Fails unless another host may choose this value. `own` is the present one, which the operator
    /// has chosen. The server's parser checks the types of its options later.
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
