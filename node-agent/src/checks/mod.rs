//! `CheckService`: the `vpsctl doctor` checks of this node, its pools and its connectivity to other
//! nodes.

mod ceph;
mod cpu;
mod features;
mod host;
mod pools;
mod zfs;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_identity::{Dialer, ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::check_service_client::CheckServiceClient;
use drover_proto::agent::v1::check_service_server::CheckService;
use drover_proto::agent::v1::{CheckHostRequest, ProbeRequest, ProbeResponse};
use drover_proto::v1::{Finding, GetMachineReportRequest, ListFindingsResponse, MachineReport};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use crate::cluster::certificates::Certificates;
use crate::domain::NodeContext;
use crate::error::blocking;
use crate::lease::watchdog::Watchdog;
use crate::meter::now_us;
use crate::net::routing::{self, RoutingStatus};
use crate::net::{bridge_checks, host_firewall};
use crate::storage::PoolFlag;
pub use ceph::CephChecks;

/// The controller waits 8 s for all checks of a node, so slower ones must not hold up the rest.
const WAIT_MAX: Duration = Duration::from_secs(6);
const PROBE_TIME: Duration = Duration::from_secs(5);
/// More than the largest MTU.
const PADDING_BYTES: usize = 128 << 10;
const PROBES_MAX: usize = 16;
static LISTENERS: Semaphore = Semaphore::const_new(PROBES_MAX);

/// The `CheckService` implementation and the state that it inspects.
#[derive(Debug)]
pub struct Checks {
    /// The node.
    pub context: Arc<NodeContext>,
    /// Its certificate and connections.
    pub certificates: Certificates,
    /// The pools configured with `--pool`.
    pub pools: Vec<PoolFlag>,
    /// The checks of those that are in Ceph.
    pub ceph: CephChecks,
    /// The watchdog configured with `--watchdog`.
    pub watchdog: Option<Watchdog>,
    /// The state of routed and private networks.
    pub routing: tokio::sync::watch::Receiver<RoutingStatus>,
}

#[tonic::async_trait]
impl CheckService for Checks {
    async fn check_host(
        &self,
        request: Request<CheckHostRequest>,
    ) -> Result<Response<ListFindingsResponse>, Status> {
        let peers = request.into_inner().peers.into_iter().take(PROBES_MAX);
        let probes: JoinSet<_> = peers
            .map(|(name, address)| network(self.certificates.dialer.clone(), name, address))
            .collect();
        let credentials = self.certificates.credentials.borrow().clone();
        let (routing, flags) = (self.routing.borrow().clone(), self.pools.clone());
        let uplinks = routing.uplinks.clone();
        let filtered = bridge_checks::filtered_bridges(&self.context.bridge, &self.context.taps);
        let (bridges, host, formats, pools, rules, ceph, vmm) = tokio::join!(
            self.run_blocking("bridge", move |context| {
                let routes = !routing.uplinks.is_empty();
                let bridges = bridge_checks::check(&context.bridge, &context.taps, routes);
                [bridges, routing::checks::check(&routing)].concat()
            }),
            self.run_blocking("host", move |context| {
                let mut findings = host::check(context, credentials.as_deref());
                findings.extend(context.numa.finding());
                [findings, cpu::check(&context.smt)].concat()
            }),
            self.run_blocking("image-formats", |_| vec![host::image_formats()]),
            self.run_blocking("pool", move |context| pools::check(&flags, &context.storage.view())),
            within(WAIT_MAX, "host-firewall", host_firewall::check(&uplinks, &filtered)),
            self.ceph.run(),
            vmm_program(&self.context.vmm)
        );
        let mut findings = [bridges, host, formats, pools, rules, ceph].concat();
        findings.extend(self.watchdog.as_ref().map(Watchdog::finding));
        findings.push(vmm);
        findings.extend(probes.join_all().await);
        Ok(Response::new(ListFindingsResponse { findings }))
    }

    async fn get_machine_report(
        &self,
        _request: Request<GetMachineReportRequest>,
    ) -> Result<Response<MachineReport>, Status> {
        let files = drover_telemetry::support::files().into_iter().collect();
        Ok(Response::new(MachineReport { files, ..MachineReport::default() }))
    }

    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let mut answer = ProbeResponse { wall_us: now_us(), ..ProbeResponse::default() };
        if request.get_ref().listen {
            let permit = LISTENERS
                .try_acquire()
                .map_err(|_| Status::resource_exhausted("too many probes at once"))?;
            let listener = TcpListener::bind(&self.context.migration_listen).await;
            let listener = listener.map_err(|error| {
                Status::failed_precondition(format!(
                    "cannot listen on DROVER_MIGRATION_ADDRESS: {error}"
                ))
            })?;
            answer.migration_address = listener.local_addr()?.to_string();
            tokio::spawn(
                async move { drop((timeout(PROBE_TIME, listener.accept()).await, permit)) },
            );
        }
        Ok(Response::new(answer))
    }
}

impl Checks {
    async fn run_blocking(
        &self,
        check: &str,
        work: impl FnOnce(&NodeContext) -> Vec<Finding> + Send + 'static,
    ) -> Vec<Finding> {
        let context = self.context.clone();
        let failed = |error| {
            let finding = Finding::new(check, format!("the check failed: {error}"));
            vec![finding.fail("see journalctl -u drover-agent")]
        };
        let work = async { blocking(move || Ok(work(&context))).await.unwrap_or_else(failed) };
        within(WAIT_MAX, check, work).await
    }
}

/// The findings of `work`, or an error for `check` alone if they take too long.
async fn within(
    limit: Duration,
    check: &str,
    work: impl Future<Output = Vec<Finding>>,
) -> Vec<Finding> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        let message = format!("the check timed out after {} s", limit.as_secs());
        vec![Finding::new(check, message).fail(
            "try again; if this persists, check the node for high load (top) or a hung disk (dmesg)",
        )]
    })
}

/// Checks that the installed VMM runs. Every start, incoming migration and hot-add needs it.
async fn vmm_program(path: &Path) -> Finding {
    let mut command = Command::new(path);
    let failure =
        match timeout(PROBE_TIME, command.arg("--version").kill_on_drop(true).output()).await {
            Ok(Ok(output)) if output.status.success() => {
                return Finding::new("vmm", String::from_utf8_lossy(&output.stdout).trim());
            }
            Ok(Ok(output)) => output.status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {PROBE_TIME:?}"),
        };
    Finding::new("vmm", format!("{} does not run: {failure}", path.display()))
        .fail("reinstall the agent's package; running guests are not affected")
}

/// Probes both connections that a migration needs: to the peer's agent and to its migration
/// address.
async fn network(dialer: Dialer, name: String, address: String) -> Finding {
    let (found, deadline) =
        (|message| Finding::new("network", message), Instant::now() + PROBE_TIME);
    let probe = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Status::unknown(error.to_string()))?;
        let channel = dialer.connect(&endpoint, ExpectedPeer::AnyNode, TlsMode::TlsFirst).await;
        let mut client = CheckServiceClient::new(
            channel.map_err(|error| Status::unavailable(with_causes(&error)))?,
        );
        client.probe(ProbeRequest { padding: vec![0; PADDING_BYTES].into(), listen: true }).await
    };
    let target = match timeout_at(deadline, probe)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
    {
        Ok(answer) => answer.into_inner().migration_address,
        Err(status) if status.code() == Code::Unimplemented => {
            return found(format!(
                "can reach {name}, whose agent is too old for the migration port check"
            ));
        }
        Err(status) => {
            return found(format!("cannot reach {name} at {address}: {}", status.message())).fail(
                "open that port between the nodes, and use the same MTU on all nodes and \
                     switches",
            );
        }
    };
    match timeout_at(deadline, TcpStream::connect(&target)).await {
        Ok(Ok(_)) => found(format!("can reach {name}")),
        _ => found(format!("cannot migrate to {name}: {target} is unreachable"))
            .fail("open the TCP ports of net.ipv4.ip_local_port_range between the nodes' migration addresses"),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    #[tokio::test]
    async fn a_check_that_hangs_is_named_in_an_error() {
        let found = within(Duration::ZERO, "pool", std::future::pending()).await;
        let found = found.iter().map(|finding| (&*finding.check, finding.verdict()));
        assert!(found.eq([("pool", Verdict::Error)]));
    }
}
