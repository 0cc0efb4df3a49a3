//! Exports how far each permanent learner is behind. Every voter measures it, so that a new leader
//! still knows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::node::observer::Observer;
use crate::node::peer_client::{BACKUPS_REPORT_URI, PeerClient};
use etcd_base::types::MemberId;
use etcd_core::learner_lag::LearnerLag;
use etcd_core::membership::Member;
use etcd_platform::metrics;

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Never ends.
pub(crate) async fn run(observer: Arc<Observer>, client: Arc<PeerClient>) {
    let metrics = metrics::global();
    let began = Instant::now();
    let mut lags = BTreeMap::<String, LearnerLag>::new();
    loop {
        sleep(INTERVAL).await;
        let membership = observer.view().membership.clone();
        let revision = observer.view().mvcc.revision();
        let learners = Vec::from_iter(
            membership
                .members()
                .filter(|it| it.is_learner && !it.awaits_promotion && observer.is_voter()),
        );
        let seconds = began.elapsed().as_secs();
        let responses = join_all(
            learners
                .iter()
                .map(|it| revision_of(&observer, &client, it)),
        )
        .await;
        let mut before = std::mem::take(&mut lags);
        for (learner, response) in learners.into_iter().zip(responses) {
            let id = MemberId(learner.id);
            let label = MemberId(learner.id).to_string();
            let mut lag = before.remove(&label).unwrap_or_default();
            metrics
                .learner_connected
                .with(&[&label])
                .set(observer.is_connected(id).into());
            if let Some((revisions, seconds)) = lag.observe(revision, seconds, response) {
                metrics.learner_lag_revisions.with(&[&label]).set(revisions);
                metrics
                    .learner_lag_seconds
                    .with(&[&label])
                    .set(seconds.cast_signed());
            }
            lags.insert(label, lag);
        }
        for family in [
            &metrics.learner_connected,
            &metrics.learner_lag_revisions,
            &metrics.learner_lag_seconds,
            &metrics.learner_hash_mismatch,
        ] {
            family.retain(|labels| lags.contains_key(&labels[0]));
        }
    }
}

async fn revision_of(observer: &Observer, client: &PeerClient, learner: &Member) -> Option<i64> {
    // Only a connected member is known to have this cluster's history.
    observer.connected_since(MemberId(learner.id))?;
    let report = timeout(TIMEOUT, client.ask_for_report(learner, BACKUPS_REPORT_URI)).await;
    Some(report.ok()?.ok()?.status?.header?.revision)
}
