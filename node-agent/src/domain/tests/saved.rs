//! Tests of saving and restoring a guest, including crashes in between.

use super::*;

const MEMORY: &str = "0193f2a7-7e3c-7000-8000-000000000001";

fn memory() -> WantedVolume {
    WantedVolume { uid: MEMORY.into(), ..volume(true) }
}

fn with_memory(host: &Host, behaviour: &str, assignment: Assignment) -> Assignment {
    let disk =
        AssignedDisk { volume_uid: MEMORY.into(), pool: "main".into(), ..Default::default() };
    Assignment { spec: Some(host.spec(behaviour)), memory: Some(disk), ..assignment }
}

fn to_save(host: &Host, behaviour: &str, epoch: u64) -> Assignment {
    with_memory(host, behaviour, host.owner(epoch, PowerState::Saved))
}

/// Adds an operator's start request to the assignment.
pub(super) fn started(mut assignment: Assignment) -> Assignment {
    if let Some(assignment::Role::Owner(owner)) = &mut assignment.role {
        owner.start_generation += 1;
    }
    assignment
}

fn running(host: &Host, agent: &Agent, behaviour: &str) {
    let spec = Some(host.spec(behaviour));
    agent.wish(host, vec![Assignment { spec, ..host.run(3) }]);
    agent.until_state(ObservedState::Running);
}

/// The guest is saved once its memory volume exists, and restored once under the next epoch. Later
/// starts boot normally.
#[test]
fn a_guest_is_saved_and_restored_once() {
    let host = Host::new();
    let agent = host.agent();
    running(&host, &agent, "");
    agent.wish(&host, vec![to_save(&host, "", 3)]);
    agent.until_state(ObservedState::Running);
    agent.wish_with(&host, vec![to_save(&host, "", 3)], vec![memory()]);
    let domain = agent.until_state(ObservedState::Stopped);
    assert_eq!(domain.exit_reason(), ExitReason::Saved);
    assert_eq!((domain.save_error.as_str(), domain.state_reason.as_str()), ("", ""));
    drop(agent);

    let agent = host.agent();
    let again = |epoch| with_memory(&host, "", host.run(epoch));
    agent.wish_with(&host, vec![again(4)], vec![memory()]);
    agent.until_state(ObservedState::Running);
    let config = || drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    assert!(config().restore.is_some() && config().disks.is_empty());
    assert_eq!(host.record().restored.as_deref(), Some(MEMORY));

    // The consumed state is not restored again, even though its volume is still assigned.
    kill(&host);
    agent.until_state(ObservedState::Failed);
    agent.wish(&host, vec![started(again(4))]);
    agent.until_state(ObservedState::Running);
    assert!(config().restore.is_none());
}

/// After a failed save the guest keeps running. The save is retried only with another volume.
#[test]
fn a_guest_keeps_running_after_a_failed_save() {
    let host = Host::new();
    let agent = host.agent();
    running(&host, &agent, "save-fails");
    let said = |domains: &[ObservedDomain]| {
        domains[0].state() == ObservedState::Running
            && domains[0].save_error.ends_with("Save: the memory volume: the state does not fit")
    };
    let order = || vec![to_save(&host, "save-fails", 3)];
    agent.wish_with(&host, order(), vec![WantedVolume { create: false, ..memory() }]);
    agent.until("no volume", |domains| domains[0].save_error.contains("its data is missing"));
    agent.wish_with(&host, order(), vec![memory()]);
    agent.until("the error", said);
    drop(agent);
    let agent = host.agent();
    agent.wish_with(&host, order(), vec![memory()]);
    agent.until("the error again", said);
    agent.wish(&host, vec![Assignment { spec: Some(host.spec("save-fails")), ..host.run(3) }]);
    agent.until("no error", |domains| domains[0].save_error.is_empty());
    assert_eq!(host.until_told(|_| true, &["Save "]).len(), 1);
}

/// A save survives an agent crash and does not block the domain's task.
#[test]
fn a_save_survives_an_agent_crash() {
    let host = Host::new();
    let agent = host.agent();
    running(&host, &agent, "save-slowly");
    let order = || vec![to_save(&host, "save-slowly", 3)];
    agent.wish_with(&host, order(), vec![memory()]);
    agent.until_state(ObservedState::Paused);
    let error = agent.block_on(async { agent.quiescer.try_lock(UID).map(drop) }).unwrap_err();
    assert!(error.to_string().contains(UID), "{error}");
    drop(agent);
    let agent = host.agent();
    agent.wish_with(&host, order(), vec![memory()]);
    host.until_told(|told| told.len() == 2, &["Save "]);
    std::fs::write(host.files().out.join("saved"), "").unwrap();
    let domain = agent.until_state(ObservedState::Stopped);
    assert_eq!(domain.exit_reason(), ExitReason::Saved);
}

#[test]
fn a_corrupt_saved_state_is_reported() {
    let host = Host::new();
    let agent = host.agent();
    let assignment = with_memory(&host, "no-state", host.run(1));
    agent.wish_with(&host, vec![assignment], vec![memory()]);
    let domain = agent.until_state(ObservedState::Failed);
    assert_eq!(domain.state_reason, "restore: the saved memory: is damaged");
    // The operator discards it.
    let anew = Assignment { spec: Some(host.spec("no-state")), ..host.run(1) };
    agent.wish(&host, vec![started(anew)]);
    agent.until_state(ObservedState::Running);
}
