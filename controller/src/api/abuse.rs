//! Handlers of `drover.v1.AbuseService`.

use drover_proto::v1::abuse_service_server::AbuseService;
use drover_proto::v1::{
    Contract, EndIsolationRequest, FindAbuseSourceRequest, FindAbuseSourceResponse,
    IsolateDomainRequest, ListTopSendersRequest, ListTopSendersResponse,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl AbuseService for Service {
    async fn find_abuse_source(
        &self,
        _request: Request<FindAbuseSourceRequest>,
    ) -> Result<Response<FindAbuseSourceResponse>, Status> {
        Err(Status::unimplemented("FindAbuseSource"))
    }

    async fn list_top_senders(
        &self,
        _request: Request<ListTopSendersRequest>,
    ) -> Result<Response<ListTopSendersResponse>, Status> {
        Err(Status::unimplemented("ListTopSenders"))
    }

    async fn isolate_domain(
        &self,
        _request: Request<IsolateDomainRequest>,
    ) -> Result<Response<Contract>, Status> {
        Err(Status::unimplemented("IsolateDomain"))
    }

    async fn end_isolation(
        &self,
        _request: Request<EndIsolationRequest>,
    ) -> Result<Response<Contract>, Status> {
        Err(Status::unimplemented("EndIsolation"))
    }
}
