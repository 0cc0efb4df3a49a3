//! The serving status for gRPC's health service.

use tokio::sync::watch;

use etcd_base::pb::health::health_check_response::ServingStatus;

pub(super) struct Serving(watch::Sender<ServingStatus>);

impl Serving {
    pub(super) fn new() -> Self {
        let serving = Self(watch::Sender::default());
        serving.set_serving(true);
        serving
    }

    pub(super) fn set_serving(&self, serving: bool) {
        if serving {
            tracing::info!(
                service = "",
                status = "SERVING",
                "grpc service status changed"
            );
            self.0.send_replace(ServingStatus::Serving);
        } else {
            let reason = "defrag is active";
            tracing::warn!(
                service = "",
                status = "NOT_SERVING",
                reason,
                "grpc service status changed"
            );
            self.0.send_replace(ServingStatus::NotServing);
        }
    }

    pub(super) fn now(&self) -> ServingStatus {
        *self.0.borrow()
    }

    pub(super) fn changes(&self) -> watch::Receiver<ServingStatus> {
        self.0.subscribe()
    }
}
