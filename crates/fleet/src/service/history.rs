//! Graphs and symptoms. They are computed from the domain's workload for the whole range, so even a
//! new domain has a history.

use drover_proto::agent::v1::history_service_server::HistoryService;
use drover_proto::agent::v1::{
    ExportHistoryRequest, ExportHistoryResponse, FetchHistoryRequest, FetchHistoryResponse,
    GetHistoryRequest, GetSymptomsRequest, Symptoms,
};
use drover_proto::v1::{Metrics, MetricsPoint};
use tonic::{Request, Response};

use super::{Answer, Service};

const PACKET_BYTES: u64 = 800;
/// The period that `Symptoms` covers.
const SYMPTOM_SECONDS: u64 = 300;

#[tonic::async_trait]
impl HistoryService for Service {
    async fn get_history(&self, request: Request<GetHistoryRequest>) -> Answer<Metrics> {
        let (range, fleet) = (request.get_ref().range(), self.fleet.lock());
        let mut metrics = Metrics { step: range.step().try_into().ok(), ..Metrics::default() };
        let assignment = fleet.node(&self.node).assignment(&request.get_ref().domain_uid);
        let Some((name, spec)) = assignment.and_then(|one| Some((&one.name, one.spec.as_ref()?)))
        else {
            return Ok(Response::new(metrics));
        };
        let (workload, step) = (fleet.workloads.of(name), range.step().as_secs());
        let point = |index: u64| {
            let (seconds, ms) = ((index * step).cast_signed(), index * step * 1000);
            let (sent, received) =
                (workload.tx_bytes_per_second.at(ms), workload.rx_bytes_per_second.at(ms));
            MetricsPoint {
                time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
                cpu_percent: workload.demand_millicores(spec, ms) as f64
                    / f64::from(10 * spec.vcpus),
                memory_bytes: workload.resident_bytes_at(spec, ms),
                net_in_bytes_per_second: received,
                net_out_bytes_per_second: sent,
                net_in_packets_per_second: received / PACKET_BYTES,
                net_out_packets_per_second: sent / PACKET_BYTES,
                ..MetricsPoint::default()
            }
        };
        let end = fleet.now_ms / 1000 / step + 1;
        metrics.points = (end.saturating_sub(range.intervals().into())..end).map(point).collect();
        Ok(Response::new(metrics))
    }

    async fn get_symptoms(&self, request: Request<GetSymptomsRequest>) -> Answer<Symptoms> {
        let fleet = self.fleet.lock();
        let assignment = fleet.node(&self.node).assignment(&request.get_ref().domain_uid);
        let workload = fleet.workloads.of(assignment.map_or("", |one| &one.name));
        let [sent_frames, received_frames] =
            [&workload.tx_bytes_per_second, &workload.rx_bytes_per_second]
                .map(|rate| rate.at(fleet.now_ms) * SYMPTOM_SECONDS / PACKET_BYTES);
        Ok(Response::new(Symptoms { sent_frames, received_frames, ..Symptoms::default() }))
    }

    async fn fetch_history(&self, _: Request<FetchHistoryRequest>) -> Answer<FetchHistoryResponse> {
        self.simulated("it stores no history")
    }

    async fn export_history(
        &self,
        _: Request<ExportHistoryRequest>,
    ) -> Answer<ExportHistoryResponse> {
        self.simulated("it stores no history")
    }
}
