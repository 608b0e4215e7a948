//! Handlers of `drover.v1.DiagnosisService`.

use drover_proto::v1::diagnosis_service_server::DiagnosisService;
use drover_proto::v1::{Diagnosis, GetDiagnosisRequest};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl DiagnosisService for Service {
    async fn get_diagnosis(
        &self,
        _request: Request<GetDiagnosisRequest>,
    ) -> Result<Response<Diagnosis>, Status> {
        Err(Status::unimplemented("GetDiagnosis"))
    }
}
