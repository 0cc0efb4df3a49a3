//! Errors that wait a bounded time for the member's own reaction to their cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::read::{Read, ReadResponse};
use super::services::Services;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_core::machine::{ApplyError, Response};
use etcd_http::grpc::Context;
use etcd_member::node::NodeError;

/// Less than the default timeout of `etcdctl`.
const DELAY_MAX: Duration = Duration::from_secs(3);
const ALARM_INTERVAL: Duration = Duration::from_millis(5);
const REPAIR_INTERVAL: Duration = Duration::from_millis(250);

impl Services {
    /// As with etcd, a write that has exceeded the quota fails once the alarm is active.
    pub(super) async fn fail_write(&self, error: NodeError) -> Result<Response, NodeError> {
        if matches!(error, NodeError::Apply(ApplyError::NoSpace)) {
            let is_alarm_due = || {
                let view = self.node.view();
                view.has_exceeded_quota && !view.alarms.is_raised(AlarmType::Nospace)
            };
            let began = Instant::now();
            while is_alarm_due() && began.elapsed() < DELAY_MAX {
                sleep(ALARM_INTERVAL).await;
            }
        }
        Err(error)
    }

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
