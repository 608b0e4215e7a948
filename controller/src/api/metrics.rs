//! The controller's Prometheus metrics. Every member reports its own state; only the leader reports
//! cluster-wide metrics.

use std::collections::BTreeMap;

use drover_proto::v1::{DomainState, NodeState, OperationKind};
use drover_telemetry::metrics::Scrape;

use crate::api::pipeline::service::Service;
use crate::model::World;
use crate::monitoring::{COMMITS, OPERATIONS, PAUSES, readiness, word};

/// Collects this member's current metrics.
pub async fn read(service: Service) -> Scrape {
    let (mut scrape, status) = (Scrape::default(), service.store.status());
    let leads = status.leader == Some(status.member);
    COMMITS.announce([]);
    PAUSES.announce([]);
    for kind in (1..).map_while(|number| OperationKind::try_from(number).ok()) {
        for state in ["succeeded", "failed"] {
            OPERATIONS.announce([&word(kind.as_str_name()), state]);
        }
    }
    scrape.add("drover_raft_leader", "1 if this controller is the leader", &[], leads);
    scrape.add(
        "drover_raft_ready",
        "1 if this controller is a voter and has caught up with the leader",
        &[],
        readiness::is_ready(&service.store).await,
    );
    scrape.add(
        "drover_raft_term",
        "Current Raft term; increases with each election",
        &[],
        status.term as f64,
    );
    scrape.add(
        "drover_store_revision",
        "Latest store revision applied by this controller",
        &[],
        status.revision as f64,
    );
    if let Some(disk) =
        status.members.iter().find(|member| member.id == status.member).and_then(|own| own.disk)
    {
        scrape.add(
            "drover_store_disk_free_bytes",
            "Free space on the filesystem of the data directory",
            &[],
            disk.free_bytes as f64,
        );
    }
    if let Some(authority) = service.mtls.authority() {
        scrape.add(
            "drover_authority_certificate_validity_seconds",
            "Time until the CA certificate in --tls-dir expires",
            &[],
            authority.expires_in().as_secs_f64(),
        );
        scrape.add(
            "drover_root_certificate_validity_seconds",
            "Time until the first root certificate in --tls-dir expires",
            &[],
            authority.root_expires_in().as_secs_f64(),
        );
    }
    if let Some(left) = service.mtls.web_expires_in() {
        scrape.add(
            "drover_web_certificate_validity_seconds",
            "Time until the certificate in --web-tls-dir expires",
            &[],
            left.as_secs_f64(),
        );
    }
    if leads {
        let expiring = crate::workflows::tokens::expiring(&service.store.view(), service.hub.now());
        scrape.add(
            "drover_tokens_expiring",
            "Tokens of staff and billing systems that are in use and expire within 14 days",
            &[],
            expiring.len() as f64,
        );
    }
    if leads && let Ok(cluster) = service.hub.cluster_snapshot(&service.store) {
        for member in &status.members {
            scrape.add(
                "drover_raft_member_reachable",
                "1 if the leader can reach the member",
                &[("drover_member_id", &member.id.to_string())],
                member.reachable,
            );
        }
        scrape.add(
            "drover_cluster_history_utilization_ratio",
            "Stored operations and request ids, as a fraction of --history-max",
            &[],
            service.history_ratio(&cluster.view),
        );
        scrape.add(
            "drover_cluster_failing_webhooks",
            "Webhooks with a delivery that has failed five times or was abandoned",
            &[],
            crate::workflows::webhook::failing(&cluster.view, service.hub.now().clock_ms).len()
                as f64,
        );
        service.protection_metrics(&cluster, &mut scrape);
        nodes(&mut scrape, &cluster.world);
        domains(&mut scrape, &cluster.world);
        crate::api::handlers::network_health::metrics(&mut scrape, &cluster.world);
        crate::api::handlers::routing_health::metrics(&mut scrape, &cluster.world);
    }
    scrape
}

fn nodes(scrape: &mut Scrape, world: &World) {
    for (id, row) in &world.nodes {
        let (node, own) = (&row.value, ("drover_node_name", id.as_str()));
        for state in [NodeState::Ready, NodeState::Lost, NodeState::Dead] {
            scrape.add(
                "drover_node_status",
                "1 for the node's current state",
                &[own, ("drover_node_state", &word(state.as_str_name()))],
                node.state() == state,
            );
        }
        let (capacity, load) = (node.capacity.unwrap_or_default(), world.load_of(id));
        let reserved = load.map(|load| load.reserved).unwrap_or_default();
        scrape.add(
            "drover_node_cordoned",
            "1 if the node is cordoned and accepts no new domains",
            &[own],
            node.cordoned,
        );
        scrape.add(
            "drover_node_impaired",
            "1 if the node is connected, but has a fault and accepts no new domains",
            &[own],
            !node.fault.is_empty(),
        );
        scrape.add(
            "drover_node_domains",
            "Domains assigned to the node",
            &[own],
            load.map_or(0, |load| load.owned),
        );
        scrape.add("drover_node_vcpu_limit", "Allocatable vCPUs", &[own], capacity.vcpus);
        scrape.add(
            "drover_node_vcpu_reserved",
            "vCPUs allocated to domains",
            &[own],
            reserved.vcpus,
        );
        scrape.add(
            "drover_node_memory_limit_bytes",
            "Allocatable memory",
            &[own],
            capacity.memory_bytes as f64,
        );
        scrape.add(
            "drover_node_memory_reserved_bytes",
            "Memory allocated to domains",
            &[own],
            reserved.memory_bytes as f64,
        );
    }
}

fn domains(scrape: &mut Scrape, world: &World) {
    let mut counts: BTreeMap<_, u32> =
        (1..).map_while(|number| Some((DomainState::try_from(number).ok()?, 0))).collect();
    for row in world.domains.values() {
        *counts.entry(row.value.state()).or_default() += 1;
    }
    for (state, count) in counts {
        scrape.add(
            "drover_cluster_domains",
            "Domains in each state",
            &[("drover_domain_state", &word(state.as_str_name()))],
            count,
        );
    }
    scrape.add(
        "drover_cluster_active_operations",
        "Operations in progress",
        &[],
        world.operations.size() as f64,
    );
}
