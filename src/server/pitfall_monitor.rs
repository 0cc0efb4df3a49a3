//! Logs the pitfalls in the settings of a running member, and exports them as a metric.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::peer_check::{PeerCheck, peer_urls};
use super::second_directory::SecondDirectory;
use etcd_config::diagnostics::pitfalls;
use etcd_config::{Config, Problem, unread_files_of_this_process};
use etcd_member::node::NodeHandle;
use etcd_platform::metrics;
use etcd_platform::net::Url;

/// Certificates expire and files are replaced, so the check is repeated.
const INTERVAL: Duration = Duration::from_secs(60);
/// How soon the check is repeated after authentication has been enabled or disabled.
const AUTH_INTERVAL: Duration = Duration::from_secs(1);
/// A rejection during a change of certificates must not be reported for long after it.
const INTERVAL_WHILE_REJECTED: Duration = Duration::from_secs(5);

pub(super) async fn run(config: Config, node: NodeHandle, peers: PeerCheck) {
    let (config, mut known) = (Arc::new(config), Vec::new());
    let find = {
        let config = config.clone();
        move || SecondDirectory::find(&config)
    };
    // Once, because it reads both WALs.
    let mut second = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    loop {
        let (config, id) = (config.clone(), node.identity().member_id);
        let membership = node.view().membership.clone();
        let is_auth_enabled = node.is_auth_enabled();
        let open_port = pitfalls::unauthenticated_peer_port(&config).filter(|_| is_auth_enabled);
        let mut urls = peer_urls(id, &membership);
        urls.retain(Url::is_tls);
        let mut rejections = peers.problems(&urls).await;
        rejections.retain(|it| it.is_error);
        let interval = if rejections.is_empty() {
            INTERVAL
        } else {
            INTERVAL_WHILE_REJECTED
        };
        let check = move || {
            pitfalls::find(
                &config,
                Some((id, &membership)),
                &unread_files_of_this_process(),
            )
        };
        let mut found = tokio::task::spawn_blocking(check).await.unwrap_or_default();
        let open_port = open_port.filter(|it| !found.contains(it));
        found.extend(open_port);
        found.extend(rejections);
        second = second.filter(|it| it.member_dir.exists());
        found.extend(second.iter().map(|it| it.problem.clone()));
        let labels = second
            .iter()
            .map(|it| vec![it.contents.clone(), it.member_dir.display().to_string()]);
        metrics::global().second_data_directory.set_ones(labels);
        // A problem's text may contain the time.
        let key = |problem: &Problem| (problem.kind, problem.fix.clone());
        for Problem { text, fix, .. } in found.iter().filter(|it| !known.contains(&key(it))) {
            tracing::warn!(problem = text, fix, "found a configuration problem");
        }
        let codes = found.iter().map(|it| vec![it.kind.label().to_owned()]);
        metrics::global().configuration_problems.set_ones(codes);
        known = found.iter().map(key).collect();
        let checked = Instant::now();
        while checked.elapsed() < interval && node.is_auth_enabled() == is_auth_enabled {
            tokio::time::sleep(AUTH_INTERVAL).await;
        }
    }
}
