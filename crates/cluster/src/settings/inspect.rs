//! What a host has of the cluster's settings, and whether it could take new values. Changes
//! nothing.

use serde::{Deserialize, Serialize};

use super::values::{archive_request, differ, is_standby, server_changes};
use crate::api::{self, deadline};
use crate::backup::ARCHIVER;
use crate::backup::archiving::{Archiving, ArchivingHost};
use crate::host::{Host, Outcome, network, service};
use crate::package;
use crate::variables::{self, METRICS, canonical, is_of_archive};
use etcd_base::disk::RealDisk;
use etcd_base::go::HumanBytes;
use etcd_base::pb::etcdserverpb::StatusRequest;
use etcd_base::settings::AutoCompaction;
use etcd_config::Config;
use etcd_config::diagnostics::protection;
use etcd_pki::{Variables, files};
use etcd_platform::net::Url;
use etcd_storage::store;
use etcd_tools::archive_keys::IDENTITY_VARIABLE;
use etcd_tools::backup::LOCATION_VARIABLE;

/// The Ansible role writes this file, which overrides `etcd.conf`.
pub(super) const ANSIBLE_FILE: &str = "/etc/etcd/config/ansible.conf";
/// A member starts with lower values, but then fails its clients or loses its leader.
const MINIMUMS: [(&str, u64); 5] = [
    ("heartbeat-interval", 10),
    ("election-timeout", 100),
    ("max-txn-ops", 8),
    ("max-request-bytes", 64 << 10),
    ("max-concurrent-streams", 16),
];
/// The room that a new quota must leave for writes.
const HEADROOM_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scope {
    Cluster,
    ThisHost,
    /// This host, whose member is about to be replaced with that of a new cluster.
    NewCluster,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HostSettings {
    /// As [`canonical`] texts, with a remark if a service lacks one. A standby omits its archive.
    pub(super) values: Variables,
    pub(crate) is_archiving: bool,
    pub(super) has_archive_key: bool,
    /// Whether the values that were checked, or the command's environment, change `backup.conf`.
    pub(super) changes_archive: bool,
    /// Whether the values that were checked need a restart of the member.
    pub(super) restarts: bool,
}

/// Fails unless this host could take `proposed`. `scope` is that of a command on this host.
pub(crate) async fn inspect(
    host: &Host,
    proposed: &Variables,
    scope: Option<Scope>,
) -> Outcome<HostSettings> {
    let (own, config) = (host.own_variables()?, host.service_config()?.config);
    let is_standby = is_standby(host)?;
    let is_shared = |name: &str| !(is_standby && is_of_archive(name));
    let mut values = Variables::new();
    for (name, value) in proposed.iter().filter(|(name, _)| is_shared(name)) {
        if !own.contains_key(name) {
            return Err(format!("{name} is no setting of the cluster in this release").into());
        }
        values.insert(name.clone(), host.localized(name, value)?);
    }
    host.check_values(&values, &own)?;
    let running = package::running_config(host).await;
    let planned = check_member(host, &values, &config).await?;
    let restarts = host.is_configured(&config)
        && service::is_started(service::MEMBER).await?
        && values
            .keys()
            .any(|name| differ(running.as_ref().unwrap_or(&config), &planned, name));
    let mut changes_archive = false;
    if variables::of_backups().any(|name| values.contains_key(name))
        && let Some(request) = archive_request(&values, &own, scope.is_some())
    {
        let (config, is_replaced) = (&config, scope == Some(Scope::NewCluster));
        let writer = ArchivingHost::Member {
            config,
            is_replaced,
        };
        changes_archive = Archiving::plan(host, request, writer).await?.differs;
    }

    let is_archiving = !own[LOCATION_VARIABLE].is_empty() && service::is_started(ARCHIVER).await?;
    let shown =
        |name: &str, value: &str| Outcome::Ok(canonical(name, &host.generalized(name, value)?));
    let mut values = Variables::new();
    for (name, option) in variables::of_server() {
        let of = |config: &Config| shown(name, &config.settings.get(option.name).value.to_string());
        let (mut value, running) = (of(&config)?, of(running.as_ref().unwrap_or(&config))?);
        if running != value {
            value += &format!(" (the member still runs with {running:?})");
        }
        values.insert(name.to_owned(), value);
    }
    for name in variables::of_backups().filter(|name| is_shared(name)) {
        let mut value = shown(name, &own[name])?;
        if name == LOCATION_VARIABLE && !value.is_empty() && !is_archiving {
            value += " (the archiver is not running)";
        }
        values.insert(name.to_owned(), value);
    }
    Ok(HostSettings {
        values,
        is_archiving,
        has_archive_key: !own[IDENTITY_VARIABLE].is_empty(),
        changes_archive,
        restarts,
    })
}

/// Returns the member's configuration with these values, unless they would not work.
pub(super) async fn check_member(
    host: &Host,
    values: &Variables,
    config: &Config,
) -> Outcome<Config> {
    let of_role = files::read(&host.path(ANSIBLE_FILE))?.unwrap_or_default();
    for (name, value) in etcd_config::variables(&of_role)? {
        if values.get(&name).is_some_and(|it| *it != value) {
            return Err(format!(
                "the Ansible role sets {name}: change or remove it in etcd_settings"
            )
            .into());
        }
    }
    let planned = host.edit_settings(&server_changes(values))?.config;
    let is_changed = |name| planned.settings.get(name).value != config.settings.get(name).value;
    if let Some(problem) = protection::errors(&planned).first() {
        return Err(format!("the member would not start: {problem}").into());
    }
    let (retention, suites) = (
        planned.settings.text("auto-compaction-retention"),
        planned.settings.texts("cipher-suites"),
    );
    if matches!(
        planned.auto_compaction,
        Ok(Some(AutoCompaction::Revisions(_)))
    ) && retention.parse::<u64>().is_err()
        && values
            .keys()
            .any(|name| name.starts_with("ETCD_AUTO_COMPACTION"))
    {
        return Err(format!("nothing would ever be compacted, because {retention} is no number of revisions: set the mode and the retention together").into());
    }
    if is_changed("cipher-suites")
        && !suites.is_empty()
        && !suites.iter().any(|it| it.contains("ECDSA"))
    {
        return Err("no client could connect with TLS 1.2, because the members have ECDSA keys: list a cipher suite for those".into());
    }
    for (name, minimum) in MINIMUMS {
        if is_changed(name) && planned.settings.uint(name) < minimum {
            return Err(format!(
                "the cluster would not work with that {name}: use at least {minimum}"
            )
            .into());
        }
    }
    if let Some(quota) = planned
        .storage
        .quota_bytes
        .filter(|_| is_changed("quota-backend-bytes"))
    {
        let size = database_bytes(host, config).await?;
        if quota < size + HEADROOM_BYTES {
            let (quota, size) = (HumanBytes(quota), HumanBytes(size));
            return Err(format!("a quota of {quota} would stop all writes, because the database has {size}: choose a larger one, in bytes").into());
        }
    }
    let port = |url: &Url| url.host_port().map(|(_, port)| port.to_owned());
    for url in planned
        .listen
        .metrics_urls
        .iter()
        .filter(|it| !it.is_unix())
    {
        let (address, mut current) = (url.authority(), config.listen.metrics_urls.iter());
        if !url.host().is_empty() && !current.any(|own| port(own) == port(url)) {
            network::require_free(address).await.map_err(|error| {
                format!("the member cannot listen on {address} ({error}): correct --metrics or {METRICS}")
            })?;
        }
    }
    Ok(planned)
}

async fn database_bytes(host: &Host, config: &Config) -> Outcome<u64> {
    if !service::is_ready(service::MEMBER).await? {
        // A member without readable data gets it from the others.
        let peeked = store::peek(&RealDisk, &config.member.member_dir());
        return Ok(peeked.map_or(0, |it| it.content_bytes));
    }
    let url = host.store.state()?.own()?.details.client_url.clone();
    let client = Box::pin(api::connect(&host.store, &url)).await?;
    let status = client.status(StatusRequest {}, deadline()).await?;
    Ok(u64::try_from(status.db_size)?)
}
