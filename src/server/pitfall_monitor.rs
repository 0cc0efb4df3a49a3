//! Reports the pitfalls in the settings of a running member, and exports them as a metric.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::cluster_monitor::settled;
use super::problems::{ProblemSource, Problems};
use crate::diagnosis::peer_check::{PeerCheck, peer_urls};
use crate::diagnosis::second_directory::SecondDirectory;
use etcd_config::diagnostics::pitfalls;
use etcd_config::{Config, unread_files_of_this_process};
use etcd_member::node::NodeHandle;
use etcd_platform::diagnostic::Code;
use etcd_platform::metrics;

/// Certificates expire and files are replaced, so the check is repeated.
const INTERVAL: Duration = Duration::from_secs(60);
/// How soon the check is repeated after a change of the membership or of authentication.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// A rejection during a change of certificates must not be reported for long after it.
const INTERVAL_WHILE_REJECTED: Duration = Duration::from_secs(5);

pub(super) async fn run(
    config: Arc<Config>,
    node: NodeHandle,
    peers: PeerCheck,
    problems: Problems,
    ready: CancellationToken,
) {
    settled(&node, &ready).await;
    let find = {
        let config = config.clone();
        move || SecondDirectory::find(&config)
    };
    // Once, because it reads both WALs.
    let mut second = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    loop {
        settled(&node, &ready).await;
        let id = node.identity().member_id;
        let membership = node.view().membership.clone();
        let is_auth_enabled = node.is_auth_enabled();
        let open_port =
            pitfalls::peer_port_without_authentication(&config).filter(|_| is_auth_enabled);
        let mut rejections = peers.problems(&peer_urls(id, &membership)).await;
        rejections.retain(|it| it.is_critical());
        let check = {
            let (config, membership) = (config.clone(), membership.clone());
            move || {
                pitfalls::diagnose(
                    &config,
                    Some((id, &membership)),
                    &unread_files_of_this_process(),
                )
            }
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
        let codes = found.iter().map(|it| vec![it.code.name().to_owned()]);
        metrics::global().configuration_problems.set_ones(codes);
        let is_rejected = found
            .iter()
            .any(|problem| matches!(problem.code, Code::PeerRejected | Code::CertificateRejected));
        let interval = if is_rejected || !ready.is_cancelled() {
            INTERVAL_WHILE_REJECTED
        } else {
            INTERVAL
        };
        problems.replace(ProblemSource::Pitfalls, found);
        let checked = Instant::now();
        while checked.elapsed() < interval
            && node.is_auth_enabled() == is_auth_enabled
            && node.view().membership == membership
        {
            tokio::time::sleep(CHANGE_INTERVAL).await;
        }
    }
}
