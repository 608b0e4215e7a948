//! Handlers of `drover.v1.MetricsService`.

use drover_proto::v1::metrics_service_server::MetricsService;
use drover_proto::v1::{GetMetricsRequest, Metrics};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl MetricsService for Service {
    async fn get_metrics(
        &self,
        _request: Request<GetMetricsRequest>,
    ) -> Result<Response<Metrics>, Status> {
        Err(Status::unimplemented("GetMetrics"))
    }
}
