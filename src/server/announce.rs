//! etcd's log lines about starting and stopping the process.

use etcd_config::Config;
use etcd_member::node::NodeHandle;
use etcd_platform::logging::{self, HumanBytes, Level, Line};

/// The name of the component with a quota.
const QUOTA_NAME: &str = "v3-applier";

/// Logs whether there is existing data, and repeats the warnings about the configuration, as etcd
/// does.
pub(super) fn initializing(config: &Config) {
    let (directory_type, text) = if config.member.member_dir().exists() {
        ("member", "server has already been initialized")
    } else {
        ("empty", "Initialize and start etcd server")
    };
    logging::emit(
        Line::info(text)
            .display("data-dir", config.member.data_dir.display())
            .with("dir-type", directory_type),
    );
    for warning in &config.warnings {
        logging::emit(warning.clone());
    }
}

/// Logs that the options for the first start are ignored because the member has data.
pub(super) fn initial_cluster_ignored(config: &Config) {
    let options = [
        "initial-cluster",
        "initial-cluster-state",
        "initial-cluster-token",
        "discovery",
        "discovery-srv",
        "discovery-token",
    ];
    let is_given = |option: &&'static str| config.settings.is_set(option);
    let ignored: Vec<_> = options.into_iter().filter(is_given).collect();
    if !ignored.is_empty() {
        let line = Line::info("bootstrap options are ignored: the member already has data");
        logging::emit(line.list("options", &ignored));
    }
}

/// Logged once the member's data is open and its threads are running.
pub(super) fn starting(config: &Config, node: &NodeHandle) {
    if config.auth_token == "simple" {
        // etcd always warns. Without authentication, the member issues no tokens.
        let level = if node.is_auth_enabled() {
            Level::Warn
        } else {
            Level::Info
        };
        logging::emit(
            Line::warn("simple token is not cryptographically signed").journal_level(level),
        );
    }
    quota(config);
    let identity = node.identity();
    let membership = &node.view().membership;
    let line = Line::info("starting etcd server")
        .display("local-member-id", identity.member_id)
        .with("local-server-version", config.cluster.reported_version);
    let line = match membership.version() {
        Some(version) => line
            .display("cluster-id", identity.cluster_id)
            .with("cluster-version", version.trim_end_matches(".0")),
        None => line.with("cluster-version", "to_be_decided"),
    };
    logging::emit(line);
}

fn quota(config: &Config) {
    let line = match config.storage.quota_bytes {
        None => {
            let given = config.settings.int("quota-backend-bytes");
            Line::info("disabled backend quota")
                .with("quota-name", QUOTA_NAME)
                .with("quota-size-bytes", given)
        }
        Some(bytes) => Line::info(if config.storage.quota_is_default {
            "enabled backend quota with default value"
        } else {
            "enabled backend quota"
        })
        .with("quota-name", QUOTA_NAME)
        .with("quota-size-bytes", bytes)
        .display("quota-size", HumanBytes(bytes)),
    };
    logging::emit(line);
}

/// Logs `closing etcd server` and `closed etcd server`.
pub(super) fn closing(config: &Config, text: &'static str) {
    logging::emit(
        Line::info(text)
            .with("name", config.member.name.as_str())
            .display("data-dir", config.member.data_dir.display())
            .list("advertise-peer-urls", &config.cluster.advertise_peer_urls)
            .list(
                "advertise-client-urls",
                &config.cluster.advertise_client_urls,
            ),
    );
}

/// Logged when this member has been removed from the cluster.
pub(super) fn removed() {
    tracing::warn!(
        error = "the member has been permanently removed from the cluster",
        "server error"
    );
    tracing::warn!("data-dir used by this member must be removed");
}
