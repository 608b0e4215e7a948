//! The agent's own refusals of unencrypted migrations, and of guests on a CPU with vulnerable SMT.

use super::*;

/// The assignment as a controller gives it for an unencrypted migration.
fn unencrypted(mut assignment: Assignment) -> Assignment {
    assignment.outgoing.iter_mut().for_each(|outgoing| outgoing.token = "t".into());
    if let Some(assignment::Role::Incoming(incoming)) = &mut assignment.role {
        incoming.token = "t".into();
    }
    assignment
}

fn refusal(agent: &Agent) -> String {
    agent.until_progress(MigrationProgress::Failed).migration.unwrap().error
}

#[test]
fn a_source_sends_unencrypted_memory_only_with_encryption_off() {
    let mut host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    let mut outgoing = unencrypted(host.outgoing(3, "copy", false));
    agent.wish(&host, vec![outgoing.clone()]);
    assert!(refusal(&agent).contains("DROVER_MIGRATION_ENCRYPTION=off"));
    assert!(!std::fs::read_to_string(&host.files().log).unwrap().contains("StartMigration"));
    drop(agent);

    host.migration_encryption = false;
    let agent = host.agent();
    outgoing.outgoing.as_mut().unwrap().migration_id = "m2".into();
    agent.wish(&host, vec![outgoing]);
    host.until_told(|lines| lines == ["allow_unencrypted=true"], &["allow_unencrypted"]);
    assert!(agent.block_on(agent.node.report(false)).unwrap().allows_unencrypted_migrations);
}

#[test]
fn a_destination_does_not_listen_for_unencrypted_memory() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![unencrypted(host.incoming(4))]);
    assert!(refusal(&agent).contains("would not be encrypted"));
}

#[test]
fn a_vmm_that_would_ignore_the_key_does_not_get_it() {
    let host = Host::new();
    let (agent, spec) = (host.agent(), Some(host.spec("no-encryption")));
    agent.wish(&host, vec![Assignment { spec: spec.clone(), ..host.run(3) }]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![Assignment { spec, ..host.outgoing(3, "copy", false) }]);
    assert!(refusal(&agent).contains("too old to encrypt"));
}

#[test]
fn vulnerable_smt_stops_no_guest_but_delays_each_start() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    let sysfs = host.dir.path().join("cpu");
    crate::host::smt::tests::write_sysfs(&sysfs, &[("mds", "Vulnerable; SMT vulnerable")]);
    let report = agent.block_on(agent.node.report(false)).unwrap();
    assert!(report.cpu_fault.is_some() && report.domains[0].state() == ObservedState::Running);

    agent.wish(&host, vec![]);
    agent.until_nothing();
    agent.wish(&host, vec![host.run(4)]);
    let waits = |domains: &[ObservedDomain]| {
        domains.iter().any(|domain| domain.state_reason.contains("nosmt"))
    };
    agent.until("the reason", waits);
    assert!(host.record().run.is_none());
    std::fs::write(sysfs.join("smt/control"), "off").unwrap();
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 4);
}
