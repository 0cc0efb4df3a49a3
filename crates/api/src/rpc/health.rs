//! gRPC's health service. Only the server as a whole has a status.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::services::Services;
use super::status;
use etcd_base::pb::health::health_check_response::ServingStatus;
use etcd_base::pb::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use etcd_http::grpc::Context;

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status as i32,
    }
}

impl Services {
    pub(super) async fn health_check(
        &self,
        _: &Context,
        request: HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Status> {
        if !request.service.is_empty() {
            return Err(status::unknown_health_service());
        }
        Ok(response(self.serving.now()))
    }

    pub(super) async fn health_list(
        &self,
        _: &Context,
        _: HealthListRequest,
    ) -> Result<HealthListResponse, Status> {
        let statuses = HashMap::from([(String::new(), response(self.serving.now()))]);
        Ok(HealthListResponse { statuses })
    }

    pub(super) async fn health_watch(
        self: &Arc<Self>,
        context: &Context,
        request: HealthCheckRequest,
    ) -> Result<impl Stream<Item = Result<HealthCheckResponse, Status>> + Send + use<>, Status>
    {
        self.check_stream(context, self.node.is_read_replica())?;
        let states = if request.service.is_empty() {
            WatchStream::new(self.serving.changes()).left_stream()
        } else {
            // As far as the protocol is concerned, the service may be registered later.
            let unknown = futures_util::stream::iter([ServingStatus::ServiceUnknown]);
            unknown
                .chain(futures_util::stream::pending())
                .right_stream()
        };
        Ok(states.map(|status| Ok(response(status))))
    }
}
