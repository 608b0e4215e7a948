//! Lease files through a VMM's life. The scripted VMM maps its file as the real one does.

use drover_vmm_api::lease::{Deadline, Lease};

use super::*;

fn leased(assignment: Assignment) -> Assignment {
    Assignment { lease_generation: 7, ..assignment }
}

fn in_an_hour() -> Deadline {
    Deadline::now().after(Duration::from_secs(3600))
}

fn lease_of(domain: &ObservedDomain) -> (u64, bool) {
    (domain.lease_generation, domain.lease_expired)
}

#[test]
fn a_start_waits_for_a_lease_which_outlives_the_agent() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![leased(host.owner(3, PowerState::Stopped))]);
    assert_eq!(lease_of(&agent.until_state(ObservedState::Stopped)), (7, false));
    agent.wish(&host, vec![leased(host.run(3))]);
    agent.until("the wait", |domains| domains[0].state_reason.contains("waiting for a lease"));
    assert_eq!(host.record().run, None);
    let first = in_an_hour();
    agent.node.leases.extend(first);
    assert_eq!(lease_of(&agent.until_state(ObservedState::Running)), (7, false));
    let file = Lease::open(&host.files().lease).unwrap();
    assert_eq!(file.deadline(), first);
    drop(agent);

    let agent = host.agent();
    assert_eq!(lease_of(&agent.until_state(ObservedState::Running)), (7, false));
    let second = in_an_hour();
    agent.node.leases.extend(second);
    assert_eq!(file.deadline(), first, "this session has not assigned the domain");
    agent.wish(&host, vec![leased(host.run(3))]);
    agent.node.leases.extend(second);
    assert_eq!(file.deadline(), second);

    agent.wish(&host, vec![host.run(3)]);
    assert_eq!(file.deadline(), Deadline::UNLIMITED);
    assert_eq!(lease_of(&agent.until_state(ObservedState::Running)), (0, false));
}

#[test]
fn a_guest_that_ran_elsewhere_is_killed_and_never_gets_a_lease() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![leased(host.run(3))]);
    agent.node.leases.extend(Deadline::PASSED);
    assert!(agent.until_state(ObservedState::Running).lease_expired);
    let (stale, pid) = (Lease::open(&host.files().lease).unwrap(), host.record().run.unwrap().pid);

    let mut again = leased(host.run(5));
    if let Some(assignment::Role::Owner(owner)) = &mut again.role {
        owner.start_generation = 2;
    }
    agent.wish(&host, vec![again]);
    agent.node.leases.extend(in_an_hour());
    agent.until("a new VMM with a lease", |domains| {
        (domains[0].epoch, domains[0].state(), lease_of(&domains[0]))
            == (5, ObservedState::Running, (7, false))
    });
    assert_ne!(host.record().run.unwrap().pid, pid);
    assert_eq!(stale.deadline(), Deadline::PASSED);
}

#[test]
fn an_old_vmm_is_not_reported_as_leased_and_starts_no_leased_guest() {
    let host = Host::new();
    let agent = host.agent();
    let old =
        |epoch, power| Assignment { spec: Some(host.spec("old")), ..host.owner(epoch, power) };
    agent.wish(&host, vec![old(3, PowerState::Running)]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![leased(old(4, PowerState::Running))]);
    agent.node.leases.extend(in_an_hour());
    let domain = agent.until("epoch 4", |domains| domains[0].epoch == 4).remove(0);
    assert_eq!((lease_of(&domain), domain.supports_pool_change), ((0, false), false));

    agent.wish(&host, vec![leased(old(4, PowerState::Stopped))]);
    agent.until_state(ObservedState::Stopped);
    agent.wish(&host, vec![leased(old(5, PowerState::Running))]);
    agent.node.leases.extend(in_an_hour());
    assert!(agent.until_state(ObservedState::Failed).state_reason.contains("--lease"));
}
