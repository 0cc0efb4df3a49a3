//! Adds the witness of `ETCD_WITNESS`.

use std::sync::Arc;
use std::time::Duration;

use crate::node::observer::Observer;
use crate::node::witness::changes::Witness;

/// How often the leader tries to add the witness of its settings.
const INTERVAL: Duration = Duration::from_secs(3);
/// After a failure, which costs requests to the store.
const RETRY: Duration = Duration::from_secs(30);

/// Adds it whenever this member leads two voters without one. Never ends.
pub(crate) async fn run(observer: Arc<Observer>, witness: Arc<Witness>, url: String) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let membership = observer.view().membership.clone();
        let is_there = membership
            .witness()
            .is_some_and(|it| it.peer_urls == [url.trim_end_matches('/')]);
        if observer.is_leader()
            && !is_there
            && membership.voters().count() > 1
            && let Err(error) = witness.add(&url).await
        {
            if error.is_final() {
                tracing::error!(%error, "cannot add the witness of ETCD_WITNESS, and will not try again");
                return std::future::pending().await;
            }
            tracing::warn!(%error, "cannot add the witness of ETCD_WITNESS");
            tokio::time::sleep(RETRY).await;
        }
    }
}
