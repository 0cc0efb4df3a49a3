//! Keeps this member out of a cluster in which upstream etcd 3.4 or older runs.
//!
//! Those versions panic at the entry with which a member publishes itself, and again at each of
//! their starts.

use std::time::Duration;

use futures_util::future::join_all;

use super::Refusal;
use crate::diagnosis::peer_check::peer_urls;
use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_datadir::migration::summarize;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_storage::store::Store;

/// A peer that is silent for longer counts as stopped.
const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 4096;
pub(crate) const FIX: &str =
    "upgrade all members to etcd 3.5 first, or stop all of them and then migrate each in place";

/// Before the data is converted, so that etcd 3.4 can still start on it.
pub(crate) async fn reject_migration(
    config: &Config,
    options: &HttpOptions,
) -> Result<(), Refusal> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    if Store::exists(&RealDisk, &member_dir) || config.cluster.force_new {
        return Ok(());
    }
    // The migration itself reports data that it cannot read.
    let Ok(Some(stored)) = summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max())
    else {
        return Ok(());
    };
    let peers = peer_urls(stored.member_id, &stored.membership);
    let found = find(&HttpClient::new(options.clone()), &peers).await;
    // A restart succeeds once those peers have stopped.
    let problem =
        found.map(|text| Diagnostic::critical(Code::StartFailed, format!("{text}: {FIX}")));
    problem.map(Refusal::transient).map_or(Ok(()), Err)
}

/// Describes the first peer that runs such a version.
pub(crate) async fn find(http: &HttpClient, peers: &[Url]) -> Option<String> {
    let probes = peers.iter().map(|url| async move {
        let response = Box::pin(http.get(url, "/version", RESPONSE_BYTES_MAX));
        let response = tokio::time::timeout(TIMEOUT, response).await.ok()?.ok()?;
        let versions: serde_json::Value = serde_json::from_slice(response.body()).ok()?;
        let version = semver::Version::parse(versions.get("etcdserver")?.as_str()?).ok()?;
        ((version.major, version.minor) < (3, 5)).then_some((url, version))
    });
    let (url, version) = join_all(probes).await.into_iter().flatten().next()?;
    Some(format!(
        "the member at {url} runs etcd {version}, which would crash in a cluster with this server"
    ))
}
