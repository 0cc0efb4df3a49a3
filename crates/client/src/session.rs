//! A lease kept alive for as long as this process lives; locks and elections attach their keys to it.

use super::{Client, Error};
use etcd_base::pb::etcdserverpb::LeaseGrantRequest;
use etcd_platform::logging::Line;
use tokio_util::sync::CancellationToken;

/// Default TTL of a session's lease.
pub const TTL_SECONDS_DEFAULT: i64 = 60;

/// A lease and the task that keeps it alive.
pub struct Session {
    client: Client,
    lease: i64,
    lost: CancellationToken,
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
        let mut responses = client.keep_alive(granted.id);
        let lost = CancellationToken::new();
        let report = lost.clone();
        tokio::spawn(async move {
            while responses.recv().await.is_some() {}
            report.cancel();
        });
        Ok(Self {
            client: client.clone(),
            lease: granted.id,
            lost,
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
