//! Maintenance of nodes that run controllers.

use drover_types::NodeId;

use super::harness::{SimCluster, limits, split};
use crate::store::{MemberStatus, Role, Txn};
use crate::workflows::Refusal;
use crate::workflows::node::{drain::begin_drain, quorum};

/// One controller on each of these machines, of which `down` is unreachable.
fn controllers(hosts: &[&str], down: &str) -> Vec<MemberStatus> {
    let member = |(id, host): (u64, &&str)| MemberStatus {
        id,
        address: format!("{host}:7400"),
        reachable: *host != down,
        role: Role::Follower,
        ..MemberStatus::default()
    };
    (1..).zip(hosts).map(member).collect()
}

fn check(sim: &SimCluster, node: &str, members: &[MemberStatus]) -> Result<Txn, Refusal> {
    quorum::check(&sim.world(), &NodeId::trusted(node), members)
}

#[test]
fn an_unreachable_controller_prevents_the_maintenance_of_the_others() {
    let sim = SimCluster::with_nodes(&["a", "b", "c", "d"]);
    let members = controllers(&["a", "b", "c"], "c");
    let refusal = check(&sim, "a", &members).unwrap_err().to_string();
    assert!(refusal.contains("controller 3 is unreachable"), "{refusal}");
    assert!(check(&sim, "c", &members).is_ok() && check(&sim, "d", &members).is_ok());
    assert!(check(&sim, "a", &controllers(&["a", "b", "c", "d", "e"], "c")).is_ok());
    assert!(check(&sim, "a", &controllers(&["a"], "")).is_ok());
}

#[test]
fn the_nodes_of_three_controllers_enter_maintenance_one_at_a_time() {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    let members = controllers(&["a", "b", "c"], "");
    let concurrent = check(&sim, "b", &members).unwrap().put(&sim.node("b"));
    let a = NodeId::trusted("a");
    sim.with(|cx| begin_drain(cx, &a, &limits(), None, true).map(split)).unwrap();
    assert!(!sim.commit(&concurrent));
    let refusal = check(&sim, "b", &members).unwrap_err().to_string();
    assert!(refusal.contains("nodes/a, which is in maintenance"), "{refusal}");
    assert!(check(&sim, "a", &members).is_ok());
}
