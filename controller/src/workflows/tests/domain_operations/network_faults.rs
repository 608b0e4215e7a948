//! A disconnected interface that the agent cannot repair.

use super::*;

#[test]
fn a_network_fault_is_a_condition_with_one_event_at_each_end() {
    let mut sim = running();
    let healthy = sim.observed("vm", 1, S::Running);
    let before = sim.events().len();
    for error in ["bridge br0 does not exist", "bridge br0 is down"] {
        report(&mut sim, ObservedDomain { network_error: error.into(), ..healthy.clone() });
        assert_eq!(sim.domain("vm").state_reason, format!("network is down: {error}"));
    }
    report(&mut sim, healthy);
    assert_eq!(sim.domain("vm").state_reason, "");
    assert_eq!(sim.events()[before..], ["DOMAIN_NETWORK_DOWN", "DOMAIN_NETWORK_RESTORED"]);
}
