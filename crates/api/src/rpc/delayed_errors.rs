//! Errors that wait a bounded time for the member's own reaction to their cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::read::{Read, ReadResponse};
use super::services::Services;
use etcd_http::grpc::Context;

/// Less than the default timeout of `etcdctl`.
const DELAY_MAX: Duration = Duration::from_secs(3);
const REPAIR_INTERVAL: Duration = Duration::from_millis(250);

impl Services {
    /// Repeats a read that has met a corrupt value, while another member may still supply a copy.
    pub(super) async fn retry_read(
        self: &Arc<Self>,
        context: &Context,
        request: &impl Read,
        mut error: Status,
    ) -> Result<ReadResponse, Status> {
        let began = Instant::now();
        while self.is_repairable(&error) && began.elapsed() < DELAY_MAX {
            sleep(REPAIR_INTERVAL).await;
            error = match self.respond(context, request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
        }
        Err(self.unless_repairable(error))
    }

    /// The error of a corrupt value advises deleting its key, which is wrong while a copy may
    /// exist.
    pub(super) fn unless_repairable(&self, error: Status) -> Status {
        if self.is_repairable(&error) {
            Status::unavailable(
                "etcdserver: a value is damaged on disk, and a member that may have a copy does \
                 not respond: try again, or use another endpoint",
            )
        } else {
            error
        }
    }

    fn is_repairable(&self, error: &Status) -> bool {
        error.code() == Code::DataLoss && self.node.repairs.expects_repair()
    }
}
