//! Handlers of `drover.v1.AbuseService`: tracing reports to customers, and isolating domains.

use std::io;

use drover_proto::v1::abuse_service_server::AbuseService;
use drover_proto::v1::{
    AbuseSource, AddressHolder, Contract, EndIsolationRequest, FindAbuseSourceRequest,
    FindAbuseSourceResponse, IsolateDomainRequest, Isolation, ListTopSendersRequest,
    ListTopSendersResponse, Sender, UsageRecord,
};
use drover_types::{DomainId, InterfaceAddress, TenantId};
use prost_types::Timestamp;
use tonic::{Request, Response, Status};

use super::usage::damaged;
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate::{self, at};
use crate::model::World;
use crate::session::ClusterSnapshot;
use crate::workflows::billing::ledger::HOUR_MS;
use crate::workflows::billing::{hourly, isolation};
use crate::workflows::network::history;
use crate::workflows::{Now, Refusal, millis, timestamp};

const SENDERS_DEFAULT: u32 = 20;
const SENDERS_MAX: u32 = 100;
/// The holders of a shared address that are listed without a port. Each costs a read of the ledger.
const SHARERS_MAX: usize = 100;
/// A caller's clock may be this far ahead. A later time usually has the wrong time zone.
const CLOCK_SKEW_MS: i64 = 5 * 60_000;

#[tonic::async_trait]
impl AbuseService for Service {
    async fn find_abuse_source(
        &self,
        request: Request<FindAbuseSourceRequest>,
    ) -> Result<Response<FindAbuseSourceResponse>, Status> {
        let request = request.into_inner();
        let address: InterfaceAddress = request.address.parse().map_err(at("address"))?;
        let (cluster, now) = (self.cluster_snapshot().await?, self.hub.now());
        let time_ms = past_time_ms(request.time, now)?;
        let mut holders = history::holders(&cluster.world, &cluster.view, address, Some(time_ms));
        holders.retain(history::port_filter(request.port)?);
        let sharers = holders.iter().filter(|holder| holder.nat.is_some()).count();
        if sharers > SHARERS_MAX {
            let expected = format!("the source port, because {sharers} domains shared {address}");
            return Err(invalid("port", &request.port.to_string(), &expected).into());
        }
        let sources = read_ledger(move || {
            let source = |holder| source(&cluster, holder, time_ms / HOUR_MS, now);
            holders.into_iter().map(source).collect()
        });
        Ok(Response::new(FindAbuseSourceResponse { sources: sources.await? }))
    }

    async fn list_top_senders(
        &self,
        request: Request<ListTopSendersRequest>,
    ) -> Result<Response<ListTopSendersResponse>, Status> {
        let request = request.into_inner();
        let count = match request.count {
            0 => SENDERS_DEFAULT,
            count @ 1..=SENDERS_MAX => count,
            count => {
                let expected = format!("at most {SENDERS_MAX}");
                return Err(invalid("count", &count.to_string(), &expected).into());
            }
        };
        let (ClusterSnapshot { view, world, .. }, now) =
            (self.cluster_snapshot().await?, self.hub.now());
        let hour = past_time_ms(request.time, now)? / HOUR_MS;
        let start = timestamp(hour * HOUR_MS);
        if hourly::has_expired(&view, hour, now) {
            let expected = "a more recent time: the usage records of this hour have expired";
            return Err(invalid("time", &start.to_string(), expected).into());
        }
        let senders = read_ledger(move || {
            let records = hourly::top_senders(&world, &view, hour, count as usize, now)?;
            Ok(records.into_iter().map(|record| sender(&world, record)).collect())
        });
        Ok(Response::new(ListTopSendersResponse { hour: Some(start), senders: senders.await? }))
    }

    async fn isolate_domain(
        &self,
        request: Request<IsolateDomainRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let reason = &drover_types::to_line(&request.reason);
        if reason.is_empty() {
            let expected = "a non-empty reason, which is shown to the tenant";
            return Err(invalid("reason", "", expected).into());
        }
        let contract = self.answer_once(&call, |cx, _| isolation::isolate(cx, &id, reason));
        Ok(Response::new(contract.await?))
    }

    async fn end_isolation(
        &self,
        request: Request<EndIsolationRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        Ok(Response::new(self.answer_once(&call, |cx, _| isolation::end(cx, &id)).await?))
    }
}

/// The requested time in Unix milliseconds. The default is now.
fn past_time_ms(time: Option<Timestamp>, now: Now) -> Result<i64, Refusal> {
    let Some(time) = time else { return Ok(now.wall_ms) };
    let time_ms = millis(&time);
    if (0..=now.wall_ms + CLOCK_SKEW_MS).contains(&time_ms) {
        return Ok(time_ms.min(now.wall_ms));
    }
    let now = timestamp(now.wall_ms / 1000 * 1000);
    let expected = format!("a time from 1970 until now, which is {now}; check the time zone");
    Err(invalid("time", &time.to_string(), &expected))
}

/// Keeps the decompression of pages off the threads that serve other calls.
async fn read_ledger<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let read = tokio::task::spawn_blocking(read).await;
    read.map_err(|error| Status::internal(error.to_string()))?.map_err(damaged)
}

fn source(
    cluster: &ClusterSnapshot,
    holder: AddressHolder,
    hour: i64,
    now: Now,
) -> io::Result<AbuseSource> {
    let tenant = cluster.world.sales.tenants.get(TenantId::bare(&holder.tenant));
    let tenant = tenant.and_then(|row| row.value.tenant.clone());
    // A tenant that was created after the holder released the address only shares the name.
    let created_ms =
        tenant.as_ref().and_then(|tenant| tenant.create_time.as_ref()).map_or(0, millis);
    let tenant = tenant.filter(|_| holder.end_time.is_none_or(|end| created_ms <= millis(&end)));
    let tenant = tenant.unwrap_or_default();
    let domain = (holder.domain.as_str(), holder.domain_uid.as_str());
    let (exists, isolation) = present_state(&cluster.world, domain);
    Ok(AbuseSource {
        tenant_display_name: tenant.display_name,
        tenant_external_id: tenant.external_id,
        hour: Some(timestamp(hour * HOUR_MS)),
        consumed: hourly::of_domain(&cluster.view, domain, hour, now)?,
        exists,
        isolation,
        holder: Some(holder),
    })
}

fn sender(world: &World, record: UsageRecord) -> Sender {
    let (exists, isolation) = present_state(world, (&record.domain, &record.domain_uid));
    let used = record.consumed.unwrap_or_default();
    Sender {
        domain: record.domain,
        tenant: record.tenant,
        external_id: record.external_id,
        net_out_bytes: used.net_out_bytes,
        net_in_bytes: used.net_in_bytes,
        exists,
        isolation,
    }
}

/// Whether the domain still exists, and its isolation.
fn present_state(world: &World, (name, uid): (&str, &str)) -> (bool, Option<Isolation>) {
    let row = world.same_domain(DomainId::bare(name), uid);
    (row.is_some(), row.and_then(|row| row.value.contract.as_ref()?.isolation.clone()))
}
