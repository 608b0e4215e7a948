//! Isolation during migrations, and on nodes with older agents.

use drover_proto::v1::FirewallAction;
use drover_types::{DomainId, Reason};

use super::harness::SimCluster;
use super::routed_addresses::set_network_version;
use super::version_gates::assert_gate;
use crate::model::is_isolated;
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::Refusal;
use crate::workflows::billing::isolation;

/// The domain `vm` on node `a`, whose agent supports isolation. The agent of `b` does not.
fn cluster() -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    set_network_version(&mut sim, "a", 3);
    set_network_version(&mut sim, "b", 2);
    sim.running("vm", "a");
    sim
}

fn isolate(sim: &mut SimCluster) -> Result<(), Refusal> {
    sim.with(|cx| isolation::isolate(cx, &DomainId::trusted("vm"), "spam")).map(drop)
}

#[test]
fn isolation_is_gated() {
    assert_gate(cluster(), ClusterVersion::SelfService, |cx, _| {
        Ok(isolation::isolate(cx, &DomainId::trusted("vm"), "spam")?.0)
    });
}

#[test]
fn both_ends_of_a_migration_must_isolate() {
    let mut sim = cluster();
    sim.migrate("vm", "b").unwrap();
    let refused = isolate(&mut sim);
    std::assert_matches!(refused, Err(Refusal::Precondition { reason: Reason::AgentTooOld, .. }));
    set_network_version(&mut sim, "b", 3);
    isolate(&mut sim).unwrap();
    for node in ["a", "b"] {
        let assignment = sim.assignment(node, "vm").unwrap();
        assert!(assignment.isolated, "{node}");
        assert!(assignment.recovery.unwrap().contract.unwrap().isolation.is_some(), "{node}");
    }
}

#[test]
fn an_isolated_domain_does_not_migrate_to_an_older_agent() {
    let mut sim = cluster();
    isolate(&mut sim).unwrap();
    let refusal = sim.migrate("vm", "b").unwrap_err().to_string();
    assert!(refusal.contains("does not support isolation: upgrade its agent"), "{refusal}");
    sim.with(|cx| isolation::end(cx, &DomainId::trusted("vm"))).unwrap();
    assert!(!is_isolated(&sim.domain("vm")) && !sim.assignment("a", "vm").unwrap().isolated);
    sim.migrate("vm", "b").unwrap();
}

#[test]
fn a_downgraded_agent_still_blocks_new_connections() {
    let mut sim = cluster();
    let mut domain = sim.domain("vm");
    domain.spec.get_or_insert_default().interfaces = vec![Default::default(); 2];
    sim.commit(&Txn::new().put(&domain));
    isolate(&mut sim).unwrap();
    let interfaces = sim.assignment("a", "vm").unwrap().interfaces;
    let rules = interfaces.iter().flat_map(|nic| &nic.provider_rules);
    assert_eq!(Vec::from_iter(rules.map(|rule| rule.action())), [FirewallAction::Drop; 4]);
}
