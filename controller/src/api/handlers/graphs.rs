//! Handler of `drover.v1.MetricsService`, and the transfer of a history after a migration.
//!
//! Each agent keeps the histories of its domains, so the controller stores nothing.

use std::time::Duration;

use drover_proto::agent::v1::history_service_client::HistoryServiceClient;
use drover_proto::agent::v1::{FetchHistoryRequest, GetHistoryRequest, OfferHistoryRequest};
use drover_proto::v1::metrics_service_server::MetricsService;
use drover_proto::v1::{DomainState, GetMetricsRequest, Metrics, MetricsRange, NodeState};
use drover_types::{DomainId, NodeId, Reason};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::api::errors::invalid;
use crate::api::pipeline::follower_reads::is_unknown_method;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{DomainRecord, NodeRecord, tenant_of};
use crate::workflows::Refusal;

/// The deadline for reading a history, including the connection to the node.
const READ_WAIT: Duration = Duration::from_secs(5);
/// The deadline for a transfer between two nodes.
const FETCH_WAIT: Duration = Duration::from_secs(15);

#[tonic::async_trait]
impl MetricsService for Service {
    async fn get_metrics(
        &self,
        request: Request<GetMetricsRequest>,
    ) -> Result<Response<Metrics>, Status> {
        let GetMetricsRequest { name, range } = request.into_inner();
        let id = validate::domain("name", &name)?;
        let step = MetricsRange::try_from(range)
            .map_err(|_| invalid("range", &range.to_string(), "LIVE, HOUR, DAY or MONTH"))?
            .step();
        let view = self.read().await?;
        let domain = view.get::<DomainRecord>(id.as_str()).ok_or(Refusal::NotFound { name })?.value;
        let Some(node) = view.get::<NodeRecord>(&domain.node) else {
            let step = prost_types::Duration::try_from(step).ok();
            return Ok(Response::new(Metrics { step, ..Metrics::default() }));
        };
        let unavailable = |reason, why: &str| {
            Refusal::precondition(
                id.name(),
                reason,
                format!("the metrics of {} are on nodes/{}, {why}", id.name(), domain.node),
            )
        };
        if node.value.state() != NodeState::Ready {
            return Err(unavailable(Reason::NodeLost, "which is unreachable").into());
        }
        let request = GetHistoryRequest {
            domain_uid: domain.uid.clone(),
            tenant: tenant_of(&domain).to_owned(),
            range,
        };
        let read = async { self.history_client(&domain.node).await?.get_history(request).await };
        match timeout(READ_WAIT, read).await {
            Ok(Err(status)) if is_unknown_method(&status) => {
                let why = "whose agent is too old to record them: upgrade it";
                Err(unavailable(Reason::AgentTooOld, why).into())
            }
            Ok(Err(status)) if status.code() == Code::Unavailable => {
                let why = format!("which is unreachable: {}", status.message());
                Err(unavailable(Reason::NodeLost, &why).into())
            }
            Ok(response) => response.map(|metrics| Response::new(metrics.into_inner())),
            Err(_) => Err(unavailable(Reason::NodeLost, "which is not responding").into()),
        }
    }
}

impl Service {
    pub(super) async fn history_client(
        &self,
        node: &str,
    ) -> Result<HistoryServiceClient<Channel>, Status> {
        Ok(HistoryServiceClient::new(self.connect_agent(node).await?))
    }

    /// Makes the domain's node fetch the history that node `from` offers. On success that node
    /// deletes its copy, so this also succeeds if the domain has been deleted.
    pub(crate) async fn move_history(
        &self,
        from: &NodeId,
        offer: OfferHistoryRequest,
    ) -> Result<(), Status> {
        let id = DomainId::from_name(&offer.domain)
            .map_err(|_| invalid("domain", &offer.domain, "domains/{id}"))?;
        let view = self.read().await?;
        let domain = view.get::<DomainRecord>(id.as_str()).map(|row| row.value);
        let Some(domain) = domain.filter(|domain| {
            domain.uid == offer.domain_uid && domain.state() != DomainState::Deleting
        }) else {
            return Ok(());
        };
        let is_elsewhere = !domain.node.is_empty() && domain.node != from.as_str();
        let Some(source) = view.get::<NodeRecord>(from.as_str()).filter(|_| is_elsewhere) else {
            return Err(Status::failed_precondition(format!("{} has no new node", id.name())));
        };
        let request = FetchHistoryRequest {
            domain_uid: offer.domain_uid,
            tenant: tenant_of(&domain).to_owned(),
            address: source.value.address,
            token: offer.token,
        };
        let fetch = async { self.history_client(&domain.node).await?.fetch_history(request).await };
        let silent =
            |_| Status::deadline_exceeded(format!("nodes/{} did not respond", domain.node));
        timeout(FETCH_WAIT, fetch).await.map_err(silent)?.map(drop)
    }
}
