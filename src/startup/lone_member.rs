//! Keeps a member from serving alone although its settings list others (ADR 62).
//!
//! The package starts a member before its settings are written. Three such hosts would be three
//! healthy clusters, each with its own holder of a lock. A member with keys does serve, because its
//! clients need them, and adding the others needs a running member.

use crate::diagnosis::{self, LeaderHistory, MemberState};
use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_config::diagnostics::contradictions::Expected;
use etcd_core::membership::cluster_id;
use etcd_datadir::migration::{may_have_client_data, may_have_keys, summarize};
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{HttpClient, HttpOptions};
use etcd_storage::wal;

/// The error of a member that has always been alone, has never had a key, and lists others. It only
/// reads the WAL, so the member may be running, or be upstream etcd.
pub(crate) async fn refusal(config: &Config, options: &HttpOptions) -> Option<Diagnostic> {
    let read = tokio::task::spawn_blocking({
        let config = config.clone();
        move || find(&config)
    });
    let (problem, state, is_kept) = read.await.ok()??;
    if is_kept {
        return Some(problem);
    }
    // The next step depends on what the other hosts run.
    let http = HttpClient::new(options.clone());
    let found = diagnosis::diagnose(config, &http, &state, false).await;
    let step = found
        .into_iter()
        .find(|it| matches!(it.code, Code::WrongCluster | Code::ForceNewCluster));
    Some(step.map_or(problem, |step| step.critical_if(true)))
}

/// Also returns whether the advice must keep the data.
fn find(config: &Config) -> Option<(Diagnostic, MemberState, bool)> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let expected = Expected::of(config);
    let metadata = wal::metadata(&RealDisk, &wal_dir).ok()?;
    // This spares most members a second reading of their WAL.
    let is_founder = cluster_id([metadata.node_id]) == metadata.cluster_id;
    if !is_founder || !expected.may_name_others() {
        return None;
    }
    // Only clients fill a segment. Reading them all would keep up to 320 MB of memory for good.
    let files = wal_dir.read_dir().ok()?.flatten();
    let segments = files.filter(|it| it.path().extension().is_some_and(|end| end == "wal"));
    if segments.count() > 1 || may_have_keys(&wal_dir) {
        return None;
    }
    let stored = summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max()).ok()??;
    let history = LeaderHistory::of(&stored);
    let problem = expected.alone_by_mistake(stored.member_id, &stored.membership)?;
    let state = MemberState::new(
        metadata.cluster_id,
        stored.member_id,
        stored.membership,
        history,
    );
    // `etcd cluster` manages the data of an enrolled host.
    let is_kept = config.is_enrolled() || may_have_client_data(&wal_dir);
    Some((problem, state, is_kept))
}
