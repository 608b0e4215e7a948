//! Handlers of `drover.v1.DoctorService`. The leader checks the controllers and delegates host
//! checks to each node's agent.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use drover_proto::agent::v1::check_service_client::CheckServiceClient;
use drover_proto::agent::v1::{CheckHostRequest, ProbeRequest};
use drover_proto::v1::doctor_service_server::DoctorService;
use drover_proto::v1::{
    Finding, GetMachineReportRequest, ListFindingsRequest, ListFindingsResponse, MachineReport,
    Member, NodeState,
};
use drover_types::{HostPort, MachineVersion, NodeId, format_size};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};

use super::{network_health, object_health, routing_health};
use crate::api::errors::Fault;
use crate::api::pipeline::member_checks::check_clock;
use crate::api::pipeline::present;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{CLUSTER_KEY, NodeRecord, OvercommittedMemory, World};
use crate::raft::TICK;
use crate::session::{ClusterSnapshot, run_blocking};
use crate::store::{MemberStatus, Role, Status as RaftStatus};
use crate::workflows::billing::charges::audit;
use crate::workflows::node::orphans;
use crate::workflows::storage::{space, unknown_data};
use crate::workflows::{Refusal, overdue};

const AGENT_WAIT: Duration = Duration::from_secs(8);
/// A member that lags must replicate at least one entry within this many Raft ticks.
const PROGRESS_TICKS: u32 = 30;
/// Each node probes this many successors in name order. All pairs would be a million probes in a
/// large cluster.
const PEERS: usize = 3;
/// Unknown volumes and snapshots that are listed for one node.
const UNKNOWN_MAX: usize = 100;
/// Nodes that are checked while the cluster has no leader.
const NODES_WITHOUT_LEADER_MAX: usize = 64;

#[tonic::async_trait]
impl DoctorService for Service {
    async fn list_findings(
        &self,
        request: Request<ListFindingsRequest>,
    ) -> Result<Response<ListFindingsResponse>, Status> {
        let node = request.into_inner().node;
        if !self.leads() && node.is_empty() {
            let findings = self.check_without_leader().await?;
            return Ok(Response::new(ListFindingsResponse { findings }));
        }
        let cluster = self.cluster_snapshot().await?;
        let world = cluster.world.clone();
        let (subject, mut findings) = if node.is_empty() {
            (
                CLUSTER_KEY.to_owned(),
                [
                    self.check_cluster(&world),
                    run_blocking(|| self.protection_findings(&cluster)),
                    overdue::findings(&cluster.view, &run_blocking(|| self.overdue_work(&cluster))),
                    network_health::cluster_findings(&cluster),
                    routing_health::cluster_findings(&world),
                    crate::workflows::billing::location::findings(&world),
                    run_blocking(|| object_health::cluster_findings(&cluster, self.hub.now())),
                    run_blocking(|| audit::findings(&self.context(&cluster), &cluster.view)),
                    self.member_findings().await,
                    self.check_progress().await,
                ]
                .concat(),
            )
        } else {
            let id = validate::node("node", &node)?;
            let row = world.nodes.get(&id).ok_or_else(|| Refusal::NotFound { name: id.name() })?;
            let host = self.check_node(&row.value, peers(&world, &id)).await;
            (
                id.name(),
                [
                    host,
                    network_health::node_findings(&cluster, &row.value),
                    routing_health::node_findings(&world, &cluster.observed, &row.value),
                    check_memory(&cluster, &row.value).into_iter().collect(),
                    world.paravirtual_kernel_finding(&row.value).into_iter().collect(),
                    check_orphans(&cluster, &id),
                    space::findings(&self.context(&cluster), &id),
                    object_health::node_findings(&cluster, &row.value),
                ]
                .concat(),
            )
        };
        findings.iter_mut().for_each(|finding| finding.subject.clone_from(&subject));
        Ok(Response::new(ListFindingsResponse { findings }))
    }

    async fn get_machine_report(
        &self,
        request: Request<GetMachineReportRequest>,
    ) -> Result<Response<MachineReport>, Status> {
        let request = request.into_inner();
        if request.node.is_empty() {
            let name = format!("controllers/{}", self.member);
            let files = drover_telemetry::support::files().into_iter().collect();
            return Ok(Response::new(MachineReport { name, files }));
        }
        let id = validate::node("node", &request.node)?;
        let ask = async {
            let channel = self.connect_agent(id.as_str()).await?;
            CheckServiceClient::new(channel).get_machine_report(request).await
        };
        let silent = |_| Status::unavailable("the agent does not respond to the controller");
        let report = tokio::time::timeout(AGENT_WAIT, ask).await.map_err(silent)??.into_inner();
        Ok(Response::new(MachineReport { name: id.name(), ..report }))
    }
}

impl Service {
    /// Checks the members and the hosts that this controller can reach, from its own rows.
    async fn check_without_leader(&self) -> Result<Vec<Finding>, Status> {
        let world = self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?.world;
        let members = self.store.status().members;
        let away =
            members.iter().filter(|member| !member.reachable).map(|member| member.address.as_str());
        let message = format!(
            "the cluster has no leader; controller {} cannot reach: {}",
            self.member,
            Vec::from_iter(away).join(", ")
        );
        let advice = "guests keep running, except those with automatic restart. Start enough controllers for a \
                      quorum; if they are permanently lost, see drover-controller restore --help. After a reboot, \
                      see drover-agent start-local --help";
        let cluster = [Finding::new("members", message).fail(advice)]
            .into_iter()
            .chain(self.member_findings().await);
        let host = async |node: &NodeRecord| {
            let checks = self.ask_agent(&node.id, BTreeMap::new()).await.unwrap_or_else(|status| {
                vec![
                    Finding::new("agent", status.message())
                        .fail("check systemctl status drover-agent on the node"),
                ]
            });
            Vec::from_iter(
                checks.into_iter().map(|check| Finding { subject: node.id().name(), ..check }),
            )
        };
        let nodes = world
            .nodes
            .values()
            .map(|row| &row.value)
            .filter(|node| node.state() != NodeState::Dead);
        let hosts: Vec<_> = nodes.take(NODES_WITHOUT_LEADER_MAX).map(host).collect();
        let cluster = Vec::from_iter(
            cluster.map(|finding| Finding { subject: CLUSTER_KEY.into(), ..finding }),
        );
        Ok([cluster, futures::future::join_all(hosts).await.concat()].concat())
    }

    fn check_cluster(&self, world: &World) -> Vec<Finding> {
        let members: Vec<_> = self
            .store
            .status()
            .members
            .iter()
            .map(|member| present::member(member, world))
            .collect();
        let is_closed = self.mtls.links.policy().closed;
        let mut findings = vec![
            Finding::new("members", format!("controllers: {}", members.len())).warn_if(
                members.len() < 3,
                "run three controllers to tolerate one failure: vpsctl join-command --role both",
            ),
            Finding::new(
                "tls",
                if is_closed {
                    "TLS and tokens are required"
                } else {
                    "TLS and tokens are not required: any client that reaches the API has full \
                     access"
                },
            )
            .warn_if(!is_closed, "require TLS and tokens: vpsctl cluster require-tls --help"),
            check_capacity(world),
            check_machine_version(world),
            crate::workflows::network::conflicts_finding(world),
            self.history_finding(&self.store.view()),
        ];
        let newest = members.iter().map(|member| member.version).max().unwrap_or_default();
        findings.extend(members.iter().flat_map(|member| check_member(member, newest)));
        let foreign = self.hub.foreign_nodes().join(", ");
        if !foreign.is_empty() {
            let message = format!(
                "rejected nodes that belong to another cluster of the same name: {foreign}"
            );
            let advice = "if this controller started on an empty data directory, stop it and see \
                          drover-controller restore --help, or vpsctl cluster member replace --help";
            findings.push(Finding::new("agent", message).fail(advice));
        }
        findings
    }

    /// Finds members that answer heartbeats but do not replicate: they do not count towards a
    /// quorum for writes.
    async fn check_progress(&self) -> Vec<Finding> {
        let before = self.store.status();
        for _ in 0..PROGRESS_TICKS {
            if stalled(&before, &self.store.status()).is_empty() {
                break;
            }
            tokio::time::sleep(TICK).await;
        }
        stalled(&before, &self.store.status())
    }

    async fn check_node(&self, node: &NodeRecord, peers: BTreeMap<String, String>) -> Vec<Finding> {
        let id = &node.id;
        if node.state() == NodeState::Dead {
            return vec![
                Finding::new("agent", "the node was declared dead").warn_if(
                    true,
                    &format!("vpsctl node readmit {id}, or vpsctl node delete {id}"),
                ),
            ];
        }
        if node.state() == NodeState::Lost {
            let advice = format!(
                "check systemctl status drover-agent on the node; if it was reinstalled: vpsctl \
                 node token {id} --replace; if it is permanently off: vpsctl node declare-dead \
                 {id}"
            );
            return vec![Finding::new("agent", &node.state_reason).fail(&advice)];
        }
        let own = drover_telemetry::VERSION;
        let mut findings = vec![
            Finding::new(
                "version",
                format!(
                    "agent {} on Linux {}; the leader runs {own}",
                    node.agent_version, node.kernel_version
                ),
            )
            .warn_if(
                node.agent_version != own,
                "finish the upgrade: agents first, then controllers",
            ),
        ];
        match self.ask_agent(id, peers).await {
            Ok(more) => findings.extend(more),
            Err(status) if status.code() == Code::Unimplemented => {
                findings.push(
                    Finding::new("agent", "the agent is too old to check its host")
                        .warn_if(true, "upgrade the agent"),
                );
            }
            Err(status) => findings.push(Finding::new("network", status.message()).fail(&format!(
                "allow the controllers to connect to {}, or set DROVER_ADVERTISE on the node",
                node.address
            ))),
        }
        findings
    }

    async fn ask_agent(
        &self,
        node: &str,
        peers: BTreeMap<String, String>,
    ) -> Result<Vec<Finding>, Status> {
        let deadline = Instant::now() + AGENT_WAIT;
        let silent = |_| Status::deadline_exceeded("the agent does not respond to the controller");
        let channel = timeout_at(deadline, self.connect_agent(node)).await.map_err(silent)??;
        let mut agent = CheckServiceClient::new(channel);
        let now = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        let before = now();
        let probed = timeout_at(deadline, agent.probe(ProbeRequest::default())).await;
        let there = probed.map_err(silent)??.get_ref().wall_us as f64 / 1e6;
        let clock = check_clock("the node's", [before, there, now()]);
        let checks = match timeout_at(deadline, agent.check_host(CheckHostRequest { peers })).await
        {
            Ok(answer) => answer?.into_inner().findings,
            // The network works: the agent responded to the probe.
            Err(_) => {
                let seconds = AGENT_WAIT.as_secs();
                let late =
                    format!("the agent responds, but its host checks timed out after {seconds} s");
                vec![Finding::new("agent", late).fail(
                    "try again; if this persists, check the \
                     node for high load (top) or a hung disk (dmesg)",
                )]
            }
        };
        Ok([vec![clock], checks].concat())
    }
}

fn stalled(before: &RaftStatus, now: &RaftStatus) -> Vec<Finding> {
    let finding = |member: &MemberStatus| {
        let (id, goal) = (member.id, before.applied_index);
        let index = member.index.filter(|index| member.reachable && *index < goal)?;
        before.members.iter().find(|earlier| earlier.id == id && earlier.index == Some(index))?;
        let advice = format!(
            "check its log and disk; if it still lags, stop it and run: vpsctl cluster member \
             replace {id}"
        );
        let message = format!("controller {id} is not replicating: at log entry {index} of {goal}");
        // A new member makes no visible progress while it receives its snapshot.
        Some(
            Finding::new("members", message)
                .warn_if(true, &advice)
                .fail_if(member.role != Role::Learner, &advice),
        )
    };
    now.members.iter().filter_map(finding).collect()
}

fn check_memory(cluster: &ClusterSnapshot, node: &NodeRecord) -> Option<Finding> {
    let seen = cluster.observed.nodes.get(&node.id())?;
    let memory = OvercommittedMemory::of(node, seen)?;
    let message =
        format!("memory is overcommitted, with {} available", format_size(memory.available_bytes));
    let advice = "domains migrate only to nodes with free memory: add a node, or stop domains";
    Some(Finding::new("overcommit", message).warn_if(memory.shortfall_bytes().is_some(), advice))
}

fn check_orphans(cluster: &ClusterSnapshot, node: &NodeId) -> Vec<Finding> {
    let found = orphans::classify(&cluster.world, &cluster.view, &cluster.observed, node);
    let findings = found.orphans.into_iter().map(|orphan| {
        let (name, uid) = (&orphan.name, &orphan.uid);
        let state = format!("{:?}", orphan.state()).to_lowercase();
        let advice = format!(
            "keep it with vpsctl node orphan adopt {node} {uid}, or use delete in place of adopt"
        );
        Finding::new(
            "orphans",
            format!("the controllers have no record of {name} ({state}) on this node"),
        )
        .fail(&advice)
    });
    let unknown = unknown_data::find(&cluster.world, &cluster.observed, node);
    let warnings = unknown.into_iter().take(UNKNOWN_MAX).map(|data| {
        let advice =
            format!("if it is no longer needed: vpsctl node orphan delete {node} {}", data.uid);
        Finding::new("orphans", format!("the controllers have no record of {}", data.description))
            .warn_if(true, &advice)
    });
    findings.chain(warnings).collect()
}

fn check_member(member: &Member, newest: u32) -> Vec<Finding> {
    let Member { id, address, .. } = member;
    if !member.reachable || !member.refusal.is_empty() {
        let why = if member.refusal.is_empty() { "unreachable" } else { &member.refusal };
        let advice = format!(
            "start it; if its log reports lost or diverged data, or its disk is gone: vpsctl cluster member replace {id}"
        );
        return vec![
            Finding::new("members", format!("controller {id} at {address}: {why}")).fail(&advice),
        ];
    }
    vec![
        Finding::new(
            "disk",
            format!(
                "controller {id} has {} of free disk space",
                format_size(member.disk_free_bytes)
            ),
        )
        .fail_if(member.disk_low, "free up or enlarge the disk that holds its data directory"),
        Finding::new(
            "version",
            format!("controller {id} supports cluster version {}", member.version),
        )
        .warn_if(member.version < newest, "upgrade it to match the other controllers"),
        Finding::new("members", format!("controller {id} advertises {address}"))
            .warn_if(!HostPort::is_connectable(address), "restart it with --advertise HOST:PORT"),
    ]
}

/// Suggests the newest machine version once all nodes support it.
fn check_machine_version(world: &World) -> Finding {
    let current = world.machine_version();
    let nodes = world.nodes.values().map(|row| MachineVersion::from(row.value.machine_version));
    let possible = nodes.min().unwrap_or_default().min(MachineVersion::LATEST);
    let advice = format!(
        "when you no longer need to roll back the last upgrade: vpsctl cluster policy set \
         machine-version={possible}"
    );
    Finding::new("machine-version", format!("domains start with machine version {current}"))
        .warn_if(current < possible, &advice)
}

/// Whether the domains' memory fits without the largest node.
fn check_capacity(world: &World) -> Finding {
    let open = world
        .nodes
        .values()
        .map(|row| &row.value)
        .filter(|node| node.state() == NodeState::Ready && !node.cordoned);
    let sizes: Vec<u64> = open.map(|node| node.capacity.unwrap_or_default().memory_bytes).collect();
    let rest =
        sizes.iter().copied().fold(0, u64::saturating_add) - sizes.iter().max().unwrap_or(&0);
    let allocated: u64 = world
        .nodes
        .keys()
        .filter_map(|id| world.load_of(id))
        .map(|load| load.reserved.memory_bytes)
        .sum();
    let message = format!(
        "{} of memory is allocated; without its largest node the cluster has {}",
        format_size(allocated),
        format_size(rest)
    );
    Finding::new("capacity", message)
        .warn_if(allocated > rest, "add or uncordon a node, so that any one node can be drained")
}

fn peers(world: &World, node: &NodeId) -> BTreeMap<String, String> {
    let ring = world
        .nodes
        .iter()
        .filter(|(id, _)| *id > node)
        .chain(world.nodes.iter().filter(|(id, _)| *id < node));
    let ready = ring.filter(|(_, row)| row.value.state() == NodeState::Ready);
    ready.take(PEERS).map(|(id, row)| (id.name(), row.value.address.clone())).collect()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    #[test]
    fn a_reachable_member_that_does_not_advance_is_an_error() {
        let at = |index| {
            let member = MemberStatus {
                id: 2,
                reachable: true,
                index: Some(index),
                role: Role::Follower,
                ..MemberStatus::default()
            };
            RaftStatus {
                member: 1,
                leader: Some(1),
                term: 2,
                revision: 9,
                applied_index: 18,
                members: vec![member],
            }
        };
        assert_eq!(stalled(&at(13), &at(13))[0].verdict(), Verdict::Error);
        assert_eq!(stalled(&at(13), &at(14)), []);
        assert_eq!(stalled(&at(18), &at(18)), []);
    }
}
