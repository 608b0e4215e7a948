//! Handler of `drover.agent.v1.MeterService`, which records the agents' usage batches and passes on
//! the histories of domains that have moved.

use std::time::Duration;

use drover_proto::USAGE_ENTRIES_MAX;
use drover_proto::agent::v1::meter_service_server::MeterService;
use drover_proto::agent::v1::{
    BookUsageRequest, BookUsageResponse, OfferHistoryRequest, OfferHistoryResponse,
};
use drover_types::{DomainId, is_request_id as is_uuid};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::run::Sessions;
use crate::api::errors::invalid;
use crate::workflows::billing::ledger;

const BOOK_WAIT: Duration = Duration::from_secs(10);

#[tonic::async_trait]
impl MeterService for Sessions {
    async fn book_usage(
        &self,
        request: Request<BookUsageRequest>,
    ) -> Result<Response<BookUsageResponse>, Status> {
        let node = self.caller(&request.get_ref().node, request.extensions().get())?;
        let mut batch = request.into_inner().batch.unwrap_or_default();
        if batch.entries.len() > USAGE_ENTRIES_MAX || !is_uuid(&batch.journal) {
            let expected = format!("a journal's UUID, and at most {USAGE_ENTRIES_MAX} entries");
            return Err(invalid("batch", &batch.journal, &expected).into());
        }
        // An agent retries a rejected batch forever, so drop invalid entries instead of failing.
        batch.entries.retain(|entry| {
            DomainId::from_name(&entry.domain).is_ok() && is_uuid(&entry.domain_uid)
        });
        self.service
            .decide(Instant::now() + BOOK_WAIT, |cx, view| {
                Ok((ledger::book(cx, view, &node, &batch)?, ()))
            })
            .await?;
        Ok(Response::new(BookUsageResponse {}))
    }

    async fn offer_history(
        &self,
        request: Request<OfferHistoryRequest>,
    ) -> Result<Response<OfferHistoryResponse>, Status> {
        let node = self.caller(&request.get_ref().node, request.extensions().get())?;
        self.service.move_history(&node, request.into_inner()).await?;
        Ok(Response::new(OfferHistoryResponse {}))
    }
}
