//! A lease kept alive for as long as its holder lives; locks and elections attach their keys to it.

use super::lease::Renewer;
use super::{Client, Error};
use etcd_base::pb::etcdserverpb::LeaseGrantRequest;
use etcd_platform::logging::Line;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Default TTL of a session's lease.
pub const TTL_SECONDS_DEFAULT: i64 = 60;

/// A lease and the task that keeps it alive. Once it is dropped, the lease runs out.
pub struct Session {
    client: Client,
    lease: i64,
    lost: CancellationToken,
    _renewing: AbortOnDropHandle<()>,
}

impl Session {
    /// Grants a lease and keeps it alive.
    pub async fn start(client: &Client, ttl_seconds: i64) -> Result<Self, Error> {
        let ttl = match ttl_seconds {
            1.. => ttl_seconds,
            _ => {
                let line = Line::warn("WithTTL(): TTL should be > 0, preserving current TTL")
                    .with("current-session-ttl", TTL_SECONDS_DEFAULT);
                client.logger().log(line);
                TTL_SECONDS_DEFAULT
            }
        };
        let granted = client
            .lease_grant(LeaseGrantRequest { ttl, id: 0 }, None)
            .await?;
        let renewer = Renewer::granted(client, granted.id, granted.ttl);
        let lost = CancellationToken::new();
        let renewing = tokio::spawn(keep_renewing(renewer, lost.clone()));
        Ok(Self {
            client: client.clone(),
            lease: granted.id,
            lost,
            _renewing: AbortOnDropHandle::new(renewing),
        })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Completes when the lease is gone or could not be renewed.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

/// Goes on after the lease has to be considered lost: an election extends all leases, and a command
/// that runs under a lock is not stopped.
async fn keep_renewing(mut renewer: Renewer, lost: CancellationToken) {
    let _gone = lost.clone().drop_guard();
    loop {
        let expires = renewer.expires;
        let mut renewal = std::pin::pin!(renewer.next());
        let response = match tokio::time::timeout_at(expires, &mut renewal).await {
            Ok(response) => response,
            Err(_) => {
                lost.cancel();
                renewal.await
            }
        };
        if response.is_none() {
            return;
        }
    }
}
