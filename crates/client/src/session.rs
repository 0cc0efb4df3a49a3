//! A lease kept alive for as long as its holder lives; locks and elections attach their keys to it.

use super::lease::Renewer;
use super::{Client, Error};
use etcd_base::pb::etcdserverpb::LeaseGrantRequest;
use etcd_platform::logging::Line;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Default TTL of a session's lease.
pub const TTL_SECONDS_DEFAULT: i64 = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaseState {
    Live,
    /// Not renewed within its TTL. It may still exist, because an election extends all leases.
    Overdue,
    Gone,
}

/// A lease and the task that keeps it alive. Once it is dropped, the lease runs out.
pub struct Session {
    client: Client,
    lease: i64,
    state: watch::Receiver<LeaseState>,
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
        let (reported, state) = watch::channel(LeaseState::Live);
        let renewing = tokio::spawn(keep_renewing(renewer, reported));
        Ok(Self {
            client: client.clone(),
            lease: granted.id,
            state,
            _renewing: AbortOnDropHandle::new(renewing),
        })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Completes when the lease is gone, or has not been renewed within its TTL.
    pub async fn lost(&self) {
        self.state_besides(LeaseState::Live).await;
    }

    /// Whether the lease is live. After an outage, waits for a renewal to show that.
    pub(super) async fn is_live(&self) -> bool {
        self.state_besides(LeaseState::Overdue).await == LeaseState::Live
    }

    async fn state_besides(&self, other: LeaseState) -> LeaseState {
        let mut states = self.state.clone();
        let state = states.wait_for(|state| *state != other).await;
        state.map_or(LeaseState::Gone, |state| *state)
    }
}

/// Goes on while the lease is overdue, so that a candidate keeps its place through an outage.
async fn keep_renewing(mut renewer: Renewer, state: watch::Sender<LeaseState>) {
    loop {
        let expires = renewer.expires;
        let mut renewal = std::pin::pin!(renewer.next());
        let response = match tokio::time::timeout_at(expires, &mut renewal).await {
            Ok(response) => response,
            Err(_) => {
                state.send_replace(LeaseState::Overdue);
                renewal.await
            }
        };
        if response.is_none() {
            state.send_replace(LeaseState::Gone);
            return;
        }
        state.send_replace(LeaseState::Live);
    }
}
