//! The node's part of `vpsctl doctor`. Without it, the controller would advise upgrading the agent.

use drover_proto::agent::v1::check_service_server::CheckService;
use drover_proto::agent::v1::{CheckHostRequest, ProbeRequest, ProbeResponse};
use drover_proto::v1::{Finding, GetMachineReportRequest, ListFindingsResponse, MachineReport};
use tonic::{Request, Response};

use super::{Answer, Service};

#[tonic::async_trait]
impl CheckService for Service {
    async fn check_host(&self, _: Request<CheckHostRequest>) -> Answer<ListFindingsResponse> {
        let findings = vec![Finding::new("agent", "the node is simulated, and runs no guests")];
        Ok(Response::new(ListFindingsResponse { findings }))
    }

    async fn get_machine_report(
        &self,
        _: Request<GetMachineReportRequest>,
    ) -> Answer<MachineReport> {
        self.simulated("it has no host to describe")
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Answer<ProbeResponse> {
        let wall_us = crate::agent::now_ms() * 1000;
        Ok(Response::new(ProbeResponse { wall_us, ..ProbeResponse::default() }))
    }
}
