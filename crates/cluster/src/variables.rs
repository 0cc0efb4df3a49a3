//! The variables that are the cluster's (ADR 67).

use std::sync::LazyLock;

use etcd_config::cluster_options;
use etcd_config::options::Opt;
use etcd_pki::HostDetails;
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE, WINDOW_VARIABLE};

pub(crate) const METRICS: &str = "ETCD_LISTEN_METRICS_URLS";
pub(crate) const GOOGLE_KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
pub(crate) const GOOGLE_KEY_FILE: &str = "GOOGLE_SERVICE_ACCOUNT";
pub(crate) const COMPRESS: &str = "ETCD_BACKUP_COMPRESS";
/// Stands for each host's own address in [`METRICS`].
pub(crate) const OWN_ADDRESS: &str = "//HOST:";

/// What to keep, wherever the backups are.
pub(crate) const RETENTION: [&str; 5] = [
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
pub(crate) const STORE: [&str; 35] = [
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
pub(crate) fn is_of_archive(name: &str) -> bool {
    ARCHIVE.contains(&name) || STORE.contains(&name)
}

/// The text by which a value is shown and compared: as the server understands it, and only a digest
/// of a secret.
pub(crate) fn canonical(name: &str, value: &str) -> String {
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
