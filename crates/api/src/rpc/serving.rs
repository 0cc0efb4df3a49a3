//! The serving status for gRPC's health service.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use etcd_base::pb::health::health_check_response::ServingStatus;

pub(super) struct Serving {
    status: watch::Sender<ServingStatus>,
    suspension: Mutex<Weak<Suspension>>,
}

/// The status is NOT_SERVING while this exists.
pub(super) struct Suspension(watch::Sender<ServingStatus>);

impl Drop for Suspension {
    fn drop(&mut self) {
        serve(&self.0);
    }
}

fn serve(status: &watch::Sender<ServingStatus>) {
    tracing::info!(
        service = "",
        status = "SERVING",
        "grpc service status changed"
    );
    status.send_replace(ServingStatus::Serving);
}

impl Serving {
    pub(super) fn new() -> Self {
        let status = watch::Sender::default();
        serve(&status);
        Self {
            status,
            suspension: Mutex::default(),
        }
    }

    /// For the duration of a defragmentation. Concurrent ones share the suspension.
    pub(super) fn suspend(&self) -> Arc<Suspension> {
        let mut current = self.suspension.lock();
        current.upgrade().unwrap_or_else(|| {
            tracing::warn!(
                service = "",
                status = "NOT_SERVING",
                reason = "defrag is active",
                "grpc service status changed"
            );
            self.status.send_replace(ServingStatus::NotServing);
            let suspension = Arc::new(Suspension(self.status.clone()));
            *current = Arc::downgrade(&suspension);
            suspension
        })
    }

    pub(super) fn now(&self) -> ServingStatus {
        *self.status.borrow()
    }

    pub(super) fn changes(&self) -> watch::Receiver<ServingStatus> {
        self.status.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serving_resumes_after_the_last_suspension() {
        let serving = Serving::new();
        let (first, second) = (serving.suspend(), serving.suspend());
        drop(first);
        assert_eq!(serving.now(), ServingStatus::NotServing);
        drop(second);
        assert_eq!(serving.now(), ServingStatus::Serving);
    }
}
