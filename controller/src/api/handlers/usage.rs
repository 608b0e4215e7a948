//! Handlers of `drover.v1.UsageService`: hourly and monthly usage, and traffic periods.

use std::ops::Bound;
use std::time::Duration;

use drover_proto::v1::usage_service_server::UsageService;
use drover_proto::v1::{
    ExportRequest, ExportResponse, GetUsageRequest, GetUsageResponse, ListMonthlyUsageRequest,
    ListMonthlyUsageResponse, ListTrafficPeriodsRequest, ListTrafficPeriodsResponse, MonthlyUsage,
};
use drover_types::{DomainId, Reason};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tonic_types::ErrorDetails;

use super::console::Outputs;
use crate::api::access::{redact, tenancy};
use crate::api::errors::{invalid, with};
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{DomainRecord, LedgerPageRecord, disk_bytes, tenant_name};
use crate::session::ClusterSnapshot;
use crate::workflows::billing::{ledger, periods};
use crate::workflows::{Now, Refusal};

const HOURS_DEFAULT: u32 = 24;
const HOURS_MAX: u32 = 168;
/// Send timeout. An export pins a snapshot of the store, so its client must keep reading.
const SEND_WAIT: Duration = Duration::from_secs(60);

#[tonic::async_trait]
impl UsageService for Service {
    type ExportStream = Outputs<ExportResponse>;

    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let request = request.into_inner();
        if !request.tenant.is_empty() {
            validate::tenant_id("tenant", &request.tenant)?;
        }
        let expected = "the cursor of an export with the same tenant";
        let after = page::after(&request.cursor, &filter(&request))
            .map_err(|_| invalid("cursor", &request.cursor, expected))?;
        let (cluster, now) = (self.cluster_snapshot().await?, self.hub.now());
        if !after.is_empty() && after < ledger::state(&cluster.view, now).dropped {
            let message = "cursor: the records after this cursor have expired; use an empty \
                 cursor to start at the oldest record";
            return Err(with(
                tonic::Code::OutOfRange,
                message.into(),
                Reason::CursorTooOld,
                ErrorDetails::new(),
            ));
        }
        let (responses, stream) = mpsc::channel(2);
        tokio::spawn(async move {
            // Reserve a slot for the error, or an aborted export would look complete.
            let Ok(last_word) = responses.reserve().await else { return };
            if let Err(status) = export(cluster, now, &request, after, &responses).await {
                last_word.send(Err(status));
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn get_usage(
        &self,
        request: Request<GetUsageRequest>,
    ) -> Result<Response<GetUsageResponse>, Status> {
        let request = request.into_inner();
        let id = validate::domain("name", &request.name)?;
        let hours = match request.hours {
            0 => HOURS_DEFAULT,
            hours @ 1..=HOURS_MAX => hours,
            hours => {
                return Err(
                    invalid("hours", &hours.to_string(), &format!("at most {HOURS_MAX}")).into()
                );
            }
        };
        let (cluster, now) = (self.cluster_snapshot().await?, self.hub.now());
        let domain = &cluster
            .world
            .domains
            .get(&id)
            .ok_or_else(|| Refusal::NotFound { name: id.name() })?
            .value;
        let records = ledger::last_hours(&cluster.world, &cluster.view, domain, hours.into(), now)
            .map_err(damaged)?;
        let month = Some(month(&cluster, domain, now));
        Ok(Response::new(redact::usage(GetUsageResponse { records, month })))
    }

    async fn list_monthly_usage(
        &self,
        request: Request<ListMonthlyUsageRequest>,
    ) -> Result<Response<ListMonthlyUsageResponse>, Status> {
        let request = request.into_inner();
        let (size, after) =
            (page::size(request.page_size), page::after(&request.page_token, "month")?);
        let (cluster, now) = (self.cluster_snapshot().await?, self.hub.now());
        let rows = cluster
            .world
            .domains
            .range((Bound::Excluded(DomainId::trusted(&after)), Bound::Unbounded));
        let (usage, next_page_token) = page::fill(
            rows,
            size,
            "month",
            |(id, _)| id.to_string(),
            |(_, row)| month(&cluster, &row.value, now),
        );
        Ok(Response::new(ListMonthlyUsageResponse { usage, next_page_token }))
    }

    async fn list_traffic_periods(
        &self,
        request: Request<ListTrafficPeriodsRequest>,
    ) -> Result<Response<ListTrafficPeriodsResponse>, Status> {
        let id = validate::domain("name", &request.get_ref().name)?;
        let ClusterSnapshot { view, world, .. } = self.cluster_snapshot().await?;
        let row = world.domains.get(&id).ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        let tenant = tenancy::tenant();
        let periods = periods::list(&world, &view, &row.value, tenant.as_deref(), self.hub.now());
        let periods = periods.into_iter().map(redact::traffic_period).collect();
        Ok(Response::new(ListTrafficPeriodsResponse { periods }))
    }
}

fn filter(request: &ExportRequest) -> String {
    format!("usage of {}", request.tenant)
}

/// Sends the pages after `after`. The last message holds the cursor for the next export.
async fn export(
    cluster: ClusterSnapshot,
    now: Now,
    request: &ExportRequest,
    mut after: String,
    responses: &mpsc::Sender<Result<ExportResponse, Status>>,
) -> Result<(), Status> {
    let ClusterSnapshot { view, world, .. } = &cluster;
    let send = |records: ExportResponse, after: &str, open| {
        let response =
            ExportResponse { cursor: page::token(&filter(request), after), open, ..records };
        async {
            let sent = responses.send_timeout(Ok(response), SEND_WAIT).await;
            sent.map_err(|_| {
                Status::deadline_exceeded(
                    "the client did not read the export for a minute: resume from the last cursor",
                )
            })
        }
    };
    let wanted = |mut page: ExportResponse| {
        if !request.tenant.is_empty() {
            page.records.retain(|record| record.tenant == request.tenant);
            page.tenant_records.retain(|record| record.tenant == request.tenant);
        }
        page
    };
    while let Some(page) = view.list::<LedgerPageRecord>("", &after, 1).pop() {
        let records = wanted(ledger::read_all(&page.value).map_err(damaged)?);
        after = page.value.id;
        match records == ExportResponse::default() && !responses.is_closed() {
            true => tokio::task::yield_now().await,
            false => send(records, &after, false).await?,
        }
    }
    let mut keys =
        if request.include_open { ledger::keys_after(world, view, "") } else { Vec::new() };
    while let Some(last) = keys.last() {
        send(wanted(ledger::open(world, view, &keys, now)), &after, true).await?;
        keys = ledger::keys_after(world, view, last);
    }
    send(ExportResponse::default(), &after, false).await
}

fn month(cluster: &ClusterSnapshot, domain: &DomainRecord, now: Now) -> MonthlyUsage {
    let period = periods::current(&cluster.world, &cluster.view, domain, now);
    let volumes = cluster
        .world
        .disks_of(domain)
        .filter_map(|(_, row)| cluster.observed.volume(&domain.node, &row.value.uid));
    MonthlyUsage {
        domain: domain.id().name(),
        tenant: tenant_name(domain),
        external_id: domain.external_id.clone(),
        consumed: Some(ledger::month_so_far(&cluster.view, domain, now)),
        traffic_bytes: period.traffic_bytes,
        traffic_limit_bytes: period.traffic_limit_bytes,
        traffic_start_time: period.start_time,
        traffic_reset_time: period.end_time,
        disk_bytes: disk_bytes(domain),
        disk_allocated_bytes: volumes
            .map(|reported| reported.allocated_bytes)
            .fold(0, u64::saturating_add),
    }
}

pub(super) fn damaged(error: std::io::Error) -> Status {
    Status::data_loss(format!("cannot read stored usage records: {error}"))
}
