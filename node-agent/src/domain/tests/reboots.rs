//! A reboot with a pending resize makes the VMM exit, and the controller starts it again.

use super::*;

fn to_resize(host: &Host, behaviour: &str, epoch: u64) -> Assignment {
    let mut assignment = Assignment { spec: Some(host.spec(behaviour)), ..host.run(epoch) };
    if let Some(assignment::Role::Owner(owner)) = &mut assignment.role {
        owner.end_at_reboot = true;
    }
    assignment
}

/// SetOnReboot is sent on request, once per agent process, and can be reverted.
#[test]
fn a_vmm_is_told_what_to_do_at_a_reboot() {
    let host = Host::new();
    let agent = host.agent();
    let says = ["SetOnReboot"];
    agent.wish(&host, vec![host.run(3)]);
    let can = |domains: &[ObservedDomain]| domains[0].can_end_at_reboot;
    agent.until("it can be told", can);
    agent.wish(&host, vec![to_resize(&host, "", 3)]);
    host.until_told(|told| told == ["SetOnReboot false", "SetOnReboot true"], &says);
    drop(agent);
    let agent = host.agent();
    agent.wish(&host, vec![to_resize(&host, "", 3)]);
    host.until_told(|told| told.len() == 3 && told[2] == "SetOnReboot true", &says);
    agent.wish(&host, vec![host.run(3)]);
    host.until_told(|told| told.len() == 4 && told[3] == "SetOnReboot false", &says);
}

/// The agent reports the reboot and waits for the controller to start the domain.
#[test]
fn a_guest_that_reboots_is_started_anew_by_the_controller() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![Assignment { spec: Some(host.spec("reboots")), ..host.run(3) }]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![to_resize(&host, "reboots", 3)]);
    let domain = agent.until_state(ObservedState::Stopped);
    assert_eq!((domain.exit_reason(), domain.epoch), (ExitReason::Reboot, 3));
    drop(agent);
    let agent = host.agent();
    agent.wish(&host, vec![to_resize(&host, "reboots", 3)]);
    assert_eq!(agent.until_state(ObservedState::Stopped).exit_reason(), ExitReason::Reboot);
    let spec = DomainSpec { memory_bytes: 128 << 20, ..host.spec("") };
    agent.wish(&host, vec![saved::started(Assignment { spec: Some(spec), ..host.run(4) })]);
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 4);
    let config = drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    assert_eq!(config.memory_bytes, 128 << 20);
}

/// The report shows when an older VMM does not support SetOnReboot.
#[test]
fn an_old_vmm_is_reported_as_such() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![to_resize(&host, "old-vmm", 3)]);
    host.until_told(|told| !told.is_empty(), &["SetOnReboot"]);
    // Use a new epoch to get a report made after the call.
    agent.wish(&host, vec![to_resize(&host, "old-vmm", 4)]);
    let domain = agent.until("the next epoch", |domains| domains[0].epoch == 4).remove(0);
    assert_eq!((domain.can_end_at_reboot, domain.state_reason.as_str()), (false, ""));
    assert_eq!(host.until_told(|_| true, &["SetOnReboot"]), ["SetOnReboot true"], "told once");
}
