//! The placement and expiry of the guest of `vpsctl node verify`.

use drover_proto::agent::v1::ObservedState;
use drover_proto::v1::{DomainState, DrainState};
use drover_types::TEST_GUEST_KERNEL;

use super::harness::{SimCluster, new_domain, split};
use crate::model::NodeRecord;
use crate::store::Txn;
use crate::workflows::domain::create::create_domain;

fn create(sim: &mut SimCluster, node: Option<&str>) -> bool {
    let mut new = new_domain("test", node);
    new.spec.boot.as_mut().unwrap().kernel = TEST_GUEST_KERNEL.into();
    if sim.with(|cx| create_domain(cx, &new).map(split)).is_err() {
        return false;
    }
    sim.report("a", vec![sim.observed("test", 1, ObservedState::Running)]);
    sim.settle();
    true
}

fn cordon(sim: &mut SimCluster, node: &str, drain_state: DrainState) {
    let node = NodeRecord { cordoned: true, drain_state: drain_state.into(), ..sim.node(node) };
    assert!(sim.commit(&Txn::new().put(&node)));
}

#[test]
fn only_a_test_guest_may_use_a_cordoned_node_and_only_on_request() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    cordon(&mut sim, "b", DrainState::Drained);
    cordon(&mut sim, "a", DrainState::Draining);
    assert!(!create(&mut sim, Some("a")));
    cordon(&mut sim, "a", DrainState::Unspecified);
    assert!(sim.create("other", "a").is_err());
    assert!(!create(&mut sim, None));
    assert!(create(&mut sim, Some("a")));
    sim.migrate("test", "b").unwrap();
}

#[test]
fn an_abandoned_test_guest_is_deleted() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    assert!(create(&mut sim, Some("a")));
    sim.running("other", "b");
    for expected in [DomainState::Running, DomainState::Deleting] {
        sim.pass_time(20 * 60_000);
        sim.beat("a");
        sim.beat("b");
        sim.settle();
        assert_eq!(sim.domain("test").state(), expected);
    }
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!((sim.domain_count(), sim.domain("other").state()), (1, DomainState::Running));
}
