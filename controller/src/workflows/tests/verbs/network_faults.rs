//! A disconnected interface that the agent cannot repair.

use super::*;

#[test]
fn a_network_fault_is_a_condition_with_one_event_at_each_end() {
    let mut lab = running();
    let healthy = lab.observed("vm", 1, S::Running);
    let before = lab.events().len();
    for error in ["bridge br0 does not exist", "bridge br0 is down"] {
        report(&mut lab, ObservedDomain { network_error: error.into(), ..healthy.clone() });
        assert_eq!(lab.domain("vm").state_reason, format!("network is down: {error}"));
    }
    report(&mut lab, healthy);
    assert_eq!(lab.domain("vm").state_reason, "");
    assert_eq!(lab.events()[before..], ["DOMAIN_NETWORK_DOWN", "DOMAIN_NETWORK_RESTORED"]);
}
