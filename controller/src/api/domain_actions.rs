//! Handlers of `drover.v1.DomainActionService`.

use drover_proto::v1::domain_action_service_server::DomainActionService;
use drover_proto::v1::{
    Domain, EjectMediumRequest, EnterRescueRequest, EnterRescueResponse, InsertMediumRequest,
    Operation, RestartDomainRequest, SetFirewallRequest, SetHostNameRequest, SetHostNameResponse,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl DomainActionService for Service {
    async fn restart_domain(
        &self,
        _request: Request<RestartDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        Err(Status::unimplemented("RestartDomain"))
    }

    async fn enter_rescue(
        &self,
        _request: Request<EnterRescueRequest>,
    ) -> Result<Response<EnterRescueResponse>, Status> {
        Err(Status::unimplemented("EnterRescue"))
    }

    async fn insert_medium(
        &self,
        _request: Request<InsertMediumRequest>,
    ) -> Result<Response<Operation>, Status> {
        Err(Status::unimplemented("InsertMedium"))
    }

    async fn eject_medium(
        &self,
        _request: Request<EjectMediumRequest>,
    ) -> Result<Response<Operation>, Status> {
        Err(Status::unimplemented("EjectMedium"))
    }

    async fn set_firewall(
        &self,
        _request: Request<SetFirewallRequest>,
    ) -> Result<Response<Domain>, Status> {
        Err(Status::unimplemented("SetFirewall"))
    }

    async fn set_host_name(
        &self,
        _request: Request<SetHostNameRequest>,
    ) -> Result<Response<SetHostNameResponse>, Status> {
        Err(Status::unimplemented("SetHostName"))
    }
}
