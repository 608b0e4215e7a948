//! HistoryService, for the controllers and other agents.

use std::time::Duration;

use drover_identity::{Dialer, ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::history_service_client::HistoryServiceClient;
use drover_proto::agent::v1::history_service_server::HistoryService;
use drover_proto::agent::v1::{
    ExportHistoryRequest, ExportHistoryResponse, FetchHistoryRequest, FetchHistoryResponse,
    GetHistoryRequest, GetSymptomsRequest, Symptoms,
};
use drover_proto::v1::Metrics;
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};

use super::file::{Content, FILE_BYTES};
use super::{Histories, now};
use crate::console::boot_problem;
use crate::desired::is_uid;
use crate::error::{Error, blocking};
use crate::state::records::AgentDirs;

const DISK_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for connecting to another agent and reading its file.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the histories and symptoms of the node's domains.
#[derive(Debug, Clone)]
pub struct HistoryServer {
    /// The node's histories.
    pub histories: Histories,
    /// The directories with the domains' serial logs.
    pub dirs: AgentDirs,
    /// Connects to other agents.
    pub dialer: Dialer,
}

#[tonic::async_trait]
impl HistoryService for HistoryServer {
    async fn get_history(
        &self,
        request: Request<GetHistoryRequest>,
    ) -> Result<Response<Metrics>, Status> {
        let range = request.get_ref().range();
        let GetHistoryRequest { domain_uid, tenant, .. } = request.into_inner();
        let metrics = self.histories.metrics(checked(domain_uid)?, tenant, range, now());
        on_disk(metrics).await.map(Response::new)
    }

    async fn fetch_history(
        &self,
        request: Request<FetchHistoryRequest>,
    ) -> Result<Response<FetchHistoryResponse>, Status> {
        let FetchHistoryRequest { domain_uid, tenant, address, token } = request.into_inner();
        let uid = checked(domain_uid)?;
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| {
            Status::invalid_argument(format!("address: {address:?}: expected HOST:PORT"))
        })?;
        let read = async {
            let channel = self.dialer.connect(&endpoint, ExpectedPeer::AnyNode, TlsMode::TlsFirst);
            let channel = channel.await.map_err(|error| {
                Status::unavailable(format!("{address}: {}", with_causes(&error)))
            })?;
            HistoryServiceClient::new(channel)
                .max_decoding_message_size(2 * FILE_BYTES)
                .export_history(ExportHistoryRequest { domain_uid: uid.clone(), token })
                .await
        };
        let silent = |_| Status::deadline_exceeded(format!("{address} is not responding"));
        let file = timeout(PEER_TIMEOUT, read).await.map_err(silent)??.into_inner().file;
        on_disk(self.histories.import(uid, tenant, Content(file.into()), now())).await?;
        Ok(Response::new(FetchHistoryResponse {}))
    }

    async fn export_history(
        &self,
        request: Request<ExportHistoryRequest>,
    ) -> Result<Response<ExportHistoryResponse>, Status> {
        let ExportHistoryRequest { domain_uid, token } = request.into_inner();
        let content = on_disk(self.histories.export(checked(domain_uid)?, token)).await?;
        let unknown = || Status::not_found("token: no history of this domain is offered with it");
        Ok(Response::new(ExportHistoryResponse { file: content.ok_or_else(unknown)?.0.into() }))
    }

    async fn get_symptoms(
        &self,
        request: Request<GetSymptomsRequest>,
    ) -> Result<Response<Symptoms>, Status> {
        let GetSymptomsRequest { domain_uid, tenant } = request.into_inner();
        let uid = checked(domain_uid)?;
        let mut symptoms = self.histories.symptoms(&uid, &tenant, now());
        let files = self.dirs.domain(&uid);
        let problem = blocking(move || Ok(boot_problem::find(&files, &tenant)));
        symptoms.set_boot_problem(on_disk(problem).await?);
        Ok(Response::new(symptoms))
    }
}

/// A uid becomes a part of paths.
fn checked(uid: String) -> Result<String, Status> {
    if is_uid(&uid) {
        return Ok(uid);
    }
    Err(Status::invalid_argument(format!("domain_uid: {uid:?}: expected a UUID")))
}

async fn on_disk<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Status> {
    let hung = |_| Status::deadline_exceeded("the node's state directory is not responding");
    timeout(DISK_TIMEOUT, work).await.map_err(hung)?.map_err(|e| Status::internal(e.to_string()))
}
