//! Handler of `drover.v1.DiagnosisService`. It gathers the [`Facts`] about a domain from the rows, the
//! node's report, its agent and the guest agent. The checks in `server` and `network` are pure.
//!
//! Customers read the texts, so these use no internal terms. They never include a state reason, which
//! can name a node, or any text from the guest.

mod nat;
mod network;
mod rules;
mod server;
#[cfg(test)]
mod tests;

use std::time::Duration;

use drover_proto::agent::v1::{
    AssignedInterface, GetSymptomsRequest, ObservedDomain, ObservedPool, Symptoms,
};
use drover_proto::v1::diagnosis_service_server::DiagnosisService;
use drover_proto::v1::{
    Diagnosis, DiagnosisCheck, DomainState, GetDiagnosisRequest, Guest, InterfaceFirewall,
    NodeState, OperationKind, Remedy, Verdict,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::guest;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{DomainRecord, Observed, World, has_routes, tenant_of};
use crate::workflows::Refusal;
use crate::workflows::network::overlap::{Overlap, overlaps};
use rules::Probe;

/// The deadline for the node's agent.
const AGENT_WAIT: Duration = Duration::from_secs(3);
/// The deadline for the guest agent, which many guests do not have.
const GUEST_WAIT: Duration = Duration::from_secs(2);

/// Everything that is known about a domain.
#[derive(Clone, Debug, Default)]
struct Facts {
    domain: DomainRecord,
    is_node_lost: bool,
    operation: Option<OperationKind>,
    /// The node's last report of the domain.
    report: Option<ObservedDomain>,
    /// The pools that hold its disks.
    pools: Vec<ObservedPool>,
    /// It needs routes, and those of its node are not in force.
    has_routing_error: bool,
    /// Its shared address arrives at no working node.
    is_ingress_down: bool,
    /// NAT has recently dropped its new outgoing connections.
    is_nat_limited: bool,
    /// As the agent receives them. May be shorter than the interfaces.
    interfaces: Vec<AssignedInterface>,
    /// The rules in force on each interface.
    firewalls: Vec<InterfaceFirewall>,
    /// A shared firewall names or selects it, even if it has no public interface.
    has_shared_firewalls: bool,
    overlaps: Vec<Overlap>,
    /// The plan's bandwidth before any threshold, or 0 for no limit.
    plan_bits_per_second: Option<u64>,
    /// `None` if the agent is too old or did not respond.
    symptoms: Option<Symptoms>,
    /// `None` if no guest agent responded.
    guest: Option<Guest>,
}

#[tonic::async_trait]
impl DiagnosisService for Service {
    async fn get_diagnosis(
        &self,
        request: Request<GetDiagnosisRequest>,
    ) -> Result<Response<Diagnosis>, Status> {
        let request = request.into_inner();
        let id = validate::domain("name", &request.name)?;
        let mut facts = {
            let cluster = self.cluster_snapshot().await?;
            let row = cluster.world.domains.get(&id);
            let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
            Facts::of(&cluster.world, &cluster.observed, &row.value)
        };
        let probe = Probe::new(&request, &facts.domain)?;
        (facts.symptoms, facts.guest) =
            tokio::join!(self.symptoms(&facts), self.guest_details(&request.name, &facts));
        Ok(Response::new(Diagnosis { checks: diagnose(&facts, probe), port: probe.port.into() }))
    }
}

impl Service {
    async fn symptoms(&self, facts: &Facts) -> Option<Symptoms> {
        let domain = &facts.domain;
        if facts.is_node_lost || !(facts.is_running() || domain.state() == DomainState::Failed) {
            return None;
        }
        let (domain_uid, tenant) = (domain.uid.clone(), tenant_of(domain).to_owned());
        let request = GetSymptomsRequest { domain_uid, tenant };
        let read = async { self.history_client(&domain.node).await?.get_symptoms(request).await };
        Some(timeout(AGENT_WAIT, Box::pin(read)).await.ok()?.ok()?.into_inner())
    }

    async fn guest_details(&self, name: &str, facts: &Facts) -> Option<Guest> {
        if !facts.is_running() {
            return None;
        }
        timeout(GUEST_WAIT, Box::pin(self.call_guest(name, guest::get()))).await.ok()?.ok()?.guest
    }
}

impl Facts {
    /// The facts that the controller has without asking the node.
    fn of(world: &World, observed: &Observed, domain: &DomainRecord) -> Self {
        let node = domain.node_id();
        let seen = observed.nodes.get(&node);
        let pools = world.volumes_of(domain).filter_map(|row| seen?.pools.get(&row.value.pool));
        let operation = world.operations.get(&domain.operation_id());
        Self {
            domain: domain.clone(),
            is_node_lost: domain.state() == DomainState::Lost
                || world.nodes.get(&node).is_some_and(|row| row.value.state() != NodeState::Ready),
            operation: operation.map(|row| row.value.kind()),
            report: observed.domain(&domain.node, &domain.uid).cloned(),
            pools: pools.cloned().collect(),
            has_routing_error: has_routes(domain)
                && seen.is_some_and(|seen| !seen.routing_error.is_empty()),
            is_nat_limited: seen.is_some_and(|seen| seen.nat_limited_domains.contains(&domain.uid)),
            is_ingress_down: nat::is_ingress_down(world, observed, domain),
            interfaces: world.assigned_interfaces(domain),
            firewalls: world.interface_firewalls(domain),
            has_shared_firewalls: !world.firewalls_of(domain).is_empty(),
            overlaps: overlaps(world, domain, None),
            plan_bits_per_second: world.sales.plan_of(domain).map(|plan| plan.bits_per_second),
            symptoms: None,
            guest: None,
        }
    }

    fn is_running(&self) -> bool {
        !self.is_node_lost
            && matches!(self.domain.state(), DomainState::Running | DomainState::Migrating)
    }

    fn uptime(&self) -> Duration {
        let uptime = self.report.as_ref().and_then(|report| report.usage?.uptime);
        uptime.and_then(|uptime| uptime.try_into().ok()).unwrap_or_default()
    }
}

/// Runs all checks that apply. Among results with the same verdict, a cause precedes its effects.
fn diagnose(facts: &Facts, probe: Probe) -> Vec<DiagnosisCheck> {
    let (forward, probe) = nat::port_forward(facts, probe);
    let outcomes = [
        ("account", server::account(facts)),
        ("isolation", server::isolation(facts)),
        ("host", server::host(facts)),
        ("storage", server::storage(facts)),
        ("operation", server::operation(facts)),
        ("boot", server::boot(facts)),
        ("power", server::power(facts)),
        ("rescue", server::rescue(facts)),
        ("medium", server::medium(facts)),
        ("address", network::address(facts, probe)),
        ("shared_address", nat::shared_address(facts)),
        ("port_forward", forward),
        ("subnets", network::subnets(facts)),
        ("guest_network", network::guest_network(facts)),
        ("provider_firewall", network::provider_firewall(facts, probe)),
        ("provider_outgoing", network::provider_outgoing(facts, probe)),
        ("firewall", network::firewall(facts, probe)),
        ("cpu_credits", server::cpu_credits(facts)),
        ("steal_time", server::steal_time(facts)),
        ("bandwidth", network::bandwidth(facts)),
        ("rate_limit", network::rate_limit(facts)),
    ];
    let named = |(name, outcome): (&str, Outcome)| {
        Some(DiagnosisCheck { check: name.to_owned(), ..outcome? })
    };
    let mut checks: Vec<_> = outcomes.into_iter().filter_map(named).collect();
    checks.sort_by_key(|check| match check.verdict() {
        Verdict::Error => 0,
        Verdict::Warning => 1,
        Verdict::Unspecified => 2,
        Verdict::Ok => 3,
    });
    checks
}

/// The result of a check, without its name. `None` if the check does not apply.
type Outcome = Option<DiagnosisCheck>;

/// A recommended action, as a sentence and for programs.
type Advice<'a> = (&'a str, Remedy);

const NO_ADVICE: Advice<'static> = ("", Remedy::Unspecified);
const ASK_PROVIDER: Advice<'static> = ("Contact your provider.", Remedy::ContactProvider);

fn outcome(verdict: Verdict, message: &str, (advice, remedy): Advice<'_>) -> Outcome {
    Some(DiagnosisCheck {
        verdict: verdict.into(),
        message: message.to_owned(),
        advice: advice.to_owned(),
        remedy: remedy.into(),
        ..DiagnosisCheck::default()
    })
}

fn passed(message: &str) -> Outcome {
    outcome(Verdict::Ok, message, NO_ADVICE)
}

fn unknown(message: &str) -> Outcome {
    outcome(Verdict::Unspecified, message, ("Try again in a minute.", Remedy::Unspecified))
}

fn warning(message: &str, advice: Advice<'_>) -> Outcome {
    outcome(Verdict::Warning, message, advice)
}

fn error(message: &str, advice: Advice<'_>) -> Outcome {
    outcome(Verdict::Error, message, advice)
}
