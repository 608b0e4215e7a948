//! The lifecycle of domains, nodes and operations.

use drover_proto::agent::v1::ObservedState as S;
use drover_proto::agent::v1::assignment::Role;
use drover_proto::v1::{DomainState, ExitReason, NodeState, OperationState, PowerState};
use drover_types::{DomainId, NodeId, Reason};

use super::harness::{MIB, Observe, SimCluster, ended, hello, new_domain, split};
use crate::model::{DomainRecord, OperationRecord};
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::node::registry::{self, delete_node, set_cordon};

fn start(sim: &mut SimCluster, id: &str) -> Result<OperationRecord, Refusal> {
    let id = DomainId::trusted(id);
    sim.with(|cx| start_domain(cx, &id, false).map(split))
}

fn stop(sim: &mut SimCluster, id: &str, grace_ms: u64) -> Result<OperationRecord, Refusal> {
    let id = DomainId::trusted(id);
    sim.with(|cx| stop_domain(cx, &id, grace_ms).map(split))
}

fn delete(sim: &mut SimCluster, id: &str, force: bool) -> Result<OperationRecord, Refusal> {
    let id = DomainId::trusted(id);
    sim.with(|cx| delete_domain(cx, &id, "", force).map(split))
}

fn outcome(sim: &SimCluster, operation: &OperationRecord) -> (OperationState, String) {
    ended(&sim.operation(&operation.id))
}

#[test]
fn a_domain_is_created_stopped_started_and_deleted() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let create = sim.create("vm", "a").unwrap();
    assert_eq!(sim.domain("vm").state(), DomainState::Pending);
    assert!(sim.assignment("a", "vm").is_some() && sim.assignment("b", "vm").is_none());
    sim.report("a", vec![sim.observed("vm", 1, S::Starting)]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Starting);
    sim.report("a", vec![sim.observed("vm", 1, S::Running)]);
    sim.settle();
    assert_eq!(outcome(&sim, &create).0, OperationState::Succeeded);

    let stop = stop(&mut sim, "vm", 5_000).unwrap();
    let Some(Role::Owner(owner)) = sim.assignment("a", "vm").unwrap().role else { panic!() };
    assert_eq!((owner.power(), owner.grace_period.unwrap().seconds), (PowerState::Stopped, 5));
    sim.report("a", vec![sim.observed("vm", 1, S::Stopping)]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Stopping);
    let off = sim.observed("vm", 1, S::Stopped).because(ExitReason::Shutdown, "");
    sim.report("a", vec![off.clone()]);
    sim.settle();
    assert_eq!(outcome(&sim, &stop).0, OperationState::Succeeded);
    assert_eq!(sim.domain("vm").last_exit(), ExitReason::Shutdown);

    let start = start(&mut sim, "vm").unwrap();
    assert_eq!(sim.domain("vm").epoch, 2, "a start is a new epoch");
    sim.report("a", vec![off]);
    sim.settle();
    assert_eq!(outcome(&sim, &start).0, OperationState::Running, "that was the life before");
    sim.report("a", vec![sim.observed("vm", 2, S::Running)]);
    sim.settle();
    assert_eq!(outcome(&sim, &start).0, OperationState::Succeeded);

    let refusal = delete(&mut sim, "vm", false).unwrap_err();
    assert!(refusal.to_string().contains("stop it first"), "{refusal}");
    let delete = delete(&mut sim, "vm", true).unwrap();
    assert!(sim.assignment("a", "vm").is_none());
    sim.settle();
    assert_eq!(outcome(&sim, &delete).0, OperationState::Running, "it is still there");
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(outcome(&sim, &delete).0, OperationState::Succeeded);
    assert!(sim.view().get::<DomainRecord>("vm").is_none());
}

/// I7: an invalid kernel rolls the creation back and reports the cause.
#[test]
fn a_create_that_fails_leaves_nothing() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let create = sim.create("vm", "a").unwrap();
    let failed = sim.observed("vm", 1, S::Failed);
    let failed = failed.because(ExitReason::Error, "/boot/vmlinuz: no such file");
    sim.report("a", vec![failed]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Deleting);
    assert!(sim.assignment("a", "vm").is_none());
    std::assert_matches!(sim.create("vm", "a"), Err(Refusal::Busy { .. }));
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(outcome(&sim, &create), (OperationState::Failed, "START_FAILED".into()));
    let message = sim.operation(&create.id).error.unwrap().message;
    assert_eq!(message, "/boot/vmlinuz: no such file");
    assert!(sim.view().get::<DomainRecord>("vm").is_none());
    sim.create("vm", "a").unwrap();
}

#[test]
fn unacknowledged_create_times_out() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let create = sim.create("vm", "a").unwrap();
    for _ in 0..40 {
        sim.pass_time(10_000);
        sim.settle();
    }
    assert_eq!(outcome(&sim, &create), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    // The agent reconnects and removes the domain, and then the row is deleted.
    assert!(sim.desired("a").is_empty());
    sim.hello("a", "boot-1");
    sim.settle();
    assert!(sim.view().get::<DomainRecord>("vm").is_none());
}

#[test]
fn cancelled_create_is_rolled_back() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let create = sim.create("vm", "a").unwrap();
    sim.cancel(&create.id).unwrap();
    sim.settle();
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(outcome(&sim, &create), (OperationState::Cancelled, "CANCELLED".into()));
    assert!(sim.view().get::<DomainRecord>("vm").is_none());
    std::assert_matches!(sim.cancel(&create.id), Err(Refusal::Precondition { .. }));
}

#[test]
fn a_guest_that_powers_itself_off_stays_off_and_one_that_crashes_says_why() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("off", "a");
    sim.running("bad", "a");
    let off = sim.observed("off", 1, S::Stopped).because(ExitReason::Shutdown, "");
    let bad = sim.observed("bad", 1, S::Failed).because(ExitReason::Crash, "panic: oh no");
    sim.report("a", vec![off, bad]);
    sim.settle();
    let off = sim.domain("off");
    assert_eq!((off.state(), off.desired_power()), (DomainState::Stopped, PowerState::Stopped));
    let bad = sim.domain("bad");
    assert_eq!((bad.state(), bad.state_reason.as_str()), (DomainState::Failed, "panic: oh no"));
    assert!(sim.events().contains(&"DOMAIN_CRASHED".into()));
}

#[test]
fn a_start_that_fails_does_not_start_later() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    let off = sim.observed("vm", 1, S::Stopped).because(ExitReason::Shutdown, "");
    sim.report("a", vec![off]);
    sim.settle();
    let start = start(&mut sim, "vm").unwrap();
    let failed = sim.observed("vm", 2, S::Failed).because(ExitReason::Error, "no such file");
    sim.report("a", vec![failed]);
    sim.settle();
    assert_eq!(outcome(&sim, &start), (OperationState::Failed, "START_FAILED".into()));
    assert_eq!(sim.domain("vm").desired_power(), PowerState::Stopped);
}

#[test]
fn a_node_is_lost_after_a_lease_and_found_again() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    sim.pass_time(15_000);
    sim.beat("b");
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Ready, "not before the lease is over");
    sim.pass_time(1);
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Lost);
    assert_eq!(sim.domain("vm").state(), DomainState::Lost);
    assert_eq!(sim.domain("vm").state_reason, "nodes/a is unreachable");
    assert_eq!(sim.domain("vm").node, "a", "nobody else is given it");
    std::assert_matches!(stop(&mut sim, "vm", 0), Err(Refusal::Precondition { .. }));

    sim.hello("a", "boot-1");
    sim.report("a", vec![sim.observed("vm", 1, S::Running)]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    assert_eq!(sim.domain("vm").epoch, 1);
    let events = sim.events();
    for reason in ["NODE_LOST", "DOMAIN_LOST", "NODE_READY", "DOMAIN_FOUND"] {
        assert!(events.contains(&reason.into()), "{reason} in {events:?}");
    }
}

/// A new leader has no reports yet, which does not mean that nodes are lost.
#[test]
fn a_new_leader_waits_a_full_lease() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.pass_time(100_000);
    sim.term += 1;
    sim.forget_reports();
    sim.leader_since_ms = sim.now.mono_ms;
    sim.settle();
    sim.pass_time(15_000);
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Ready);
    sim.pass_time(1);
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Lost);
}

#[test]
fn a_host_that_rebooted_starts_its_domains_again_under_a_new_epoch() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    sim.running("off", "a");
    let off = sim.observed("off", 1, S::Stopped).because(ExitReason::Shutdown, "");
    sim.report("a", vec![sim.observed("vm", 1, S::Running), off]);
    sim.settle();
    sim.hello("a", "boot-2");
    let domain = sim.domain("vm");
    assert_eq!((domain.epoch, domain.state()), (2, DomainState::Starting));
    assert_eq!(sim.assignment("a", "vm").unwrap().epoch, 2, "the first level says so already");
    assert_eq!(sim.domain("off").epoch, 1, "what was off stays off");
    let old = sim.observed("vm", 1, S::Stopped).because(ExitReason::Killed, "host rebooted");
    sim.report("a", vec![old]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Starting);
    sim.report("a", vec![sim.observed("vm", 2, S::Running)]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    assert!(sim.events().contains(&"DOMAIN_RESTARTED".into()));
}

#[test]
fn another_machine_under_a_known_name_is_refused() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let mut other = hello("a", "boot-1");
    other.node_uid = "another".into();
    let id = NodeId::trusted("a");
    let refusal = sim
        .with(|cx| Ok((registry::register(cx, &id, &other)?.unwrap_or_default(), ())))
        .unwrap_err();
    assert!(refusal.to_string().contains("vpsctl node delete a"), "{refusal}");
}

#[test]
fn a_domain_larger_than_every_node_is_refused_with_each_reason() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let mut new = new_domain("vm", None);
    new.spec.memory_bytes = 8192 * MIB;
    let refusal = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    let text = refusal.to_string();
    assert!(text.contains("a: needs 8 GiB of memory, 4 GiB of 4 GiB free"), "{text}");
    assert!(text.contains("b: needs 8 GiB"), "{text}");
    assert!(sim.world().domains.is_empty() && sim.world().operations.is_empty());
}

/// Two creations decided on the same snapshot cannot both reserve the remaining capacity.
#[test]
fn capacity_is_not_reserved_twice() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let world = sim.world();
    let (one, two) = {
        let cx = sim.context(&world);
        let begin = |id| create_domain(&cx, &new_domain(id, None)).unwrap().txn;
        (begin("one"), begin("two"))
    };
    assert!(sim.commit(&one));
    assert!(!sim.commit(&two));
}

#[test]
fn node_with_domains_cannot_be_deleted() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    let id = NodeId::trusted("a");
    let refusal = sim.with(|cx| Ok((delete_node(cx, &id, "")?, ()))).unwrap_err();
    assert!(refusal.to_string().contains("domains/vm"), "{refusal}");
    let refusal = sim.with(|cx| Ok((delete_node(cx, &id, "old")?, ()))).unwrap_err();
    std::assert_matches!(refusal, Refusal::Changed { .. });
}

#[test]
fn node_cannot_be_deleted_until_its_agent_disconnects() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let id = NodeId::trusted("a");
    let refusal = sim.with(|cx| Ok((delete_node(cx, &id, "")?, ()))).unwrap_err();
    std::assert_matches!(refusal, Refusal::Precondition { reason: Reason::NodeConnected, .. });
    sim.observe("a", |seen| seen.connected = false);
    sim.with(|cx| Ok((delete_node(cx, &id, "")?, ()))).unwrap();
}

#[test]
fn cordoned_node_rejects_new_domains() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let id = NodeId::trusted("a");
    sim.with(|cx| set_cordon(cx, &id, true)).unwrap();
    let refusal = sim.create("vm", "a").unwrap_err();
    assert!(refusal.to_string().contains("a: cordoned"), "{refusal}");
    sim.with(|cx| set_cordon(cx, &id, false)).unwrap();
    sim.create("vm", "a").unwrap();
}

/// Migrating a stopped domain without disks only updates its row.
#[test]
fn a_stopped_domain_moves_at_once() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let off = sim.observed("vm", 1, S::Stopped).because(ExitReason::Shutdown, "");
    sim.report("a", vec![off]);
    sim.settle();
    let migrate = sim.migrate("vm", "b").unwrap();
    assert_eq!(outcome(&sim, &migrate).0, OperationState::Succeeded);
    let domain = sim.domain("vm");
    assert_eq!((domain.node.as_str(), domain.epoch), ("b", 2));
    assert!(sim.assignment("a", "vm").is_none() && sim.assignment("b", "vm").is_some());
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
}

#[test]
fn new_leader_resumes_operations() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let create = sim.create("vm", "a").unwrap();
    for expected in 1..=2 {
        sim.term += 1;
        sim.settle();
        assert_eq!(sim.operation(&create.id).resumed_count, expected);
    }
    sim.settle();
    assert_eq!(sim.operation(&create.id).resumed_count, 2, "once a leader");
}

/// I3: drain rows are large, so a new leader resumes them in batches.
#[test]
fn new_leader_resumes_large_operations() {
    let mut sim = SimCluster::new();
    let large = "x".repeat(10_000);
    for n in 0..200 {
        let row = OperationRecord {
            id: format!("00000000-0000-4000-9000-{n:012}"),
            state: OperationState::Running.into(),
            status_message: large.clone(),
            ..OperationRecord::default()
        };
        assert!(sim.commit(&Txn::new().put(&row)));
    }
    sim.settle();
    let rows: Vec<_> = sim.view().all::<OperationRecord>().collect();
    assert_eq!(rows.len(), 200);
    assert!(rows.iter().all(|row| row.value.resumed_count == 1 && row.value.term == 1));
}

/// I3: registration must succeed even if the restarts do not fit in its transaction. The agent
/// restarts the remaining domains under their current epoch.
#[test]
fn a_host_with_many_large_rows_registers_after_a_reboot() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let ids = sim.large(40, "a", DomainState::Running);
    sim.hello("a", "boot-2");
    assert_eq!(sim.node("a").boot_id, "boot-2");
    let epochs: Vec<u64> = ids.iter().map(|id| sim.domain(id).epoch).collect();
    assert!(epochs.contains(&2) && epochs.contains(&1), "{epochs:?}");
    let ended = |sim: &SimCluster, id: &String| {
        sim.observed(id, 1, S::Stopped).because(ExitReason::Killed, "host a rebooted")
    };
    let report: Vec<_> = ids.iter().map(|id| ended(&sim, id)).collect();
    sim.report("a", report);
    sim.settle();
    assert!(ids.iter().all(|id| sim.domain(id).state() == DomainState::Starting));
    let report = ids.iter().zip(&epochs).map(|(id, epoch)| sim.observed(id, *epoch, S::Running));
    let report = report.collect();
    sim.report("a", report);
    sim.settle();
    for id in &ids {
        let domain = sim.domain(id);
        assert_eq!((domain.state(), domain.boot_id.as_str()), (DomainState::Running, "boot-2"));
    }
}

#[test]
fn a_placement_keeps_a_bounded_number_of_reasons() {
    let names: Vec<String> = (0..60).map(|n| format!("n{n:02}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut sim = SimCluster::with_nodes(&names);
    sim.create("asked", "n59").unwrap();
    assert_eq!(sim.domain("asked").placement.unwrap().rejected, []);
    for name in &names[..59] {
        let id = NodeId::trusted(name);
        sim.with(|cx| set_cordon(cx, &id, true)).unwrap();
    }
    sim.with(|cx| create_domain(cx, &new_domain("any", None)).map(split)).unwrap();
    let placement = sim.domain("any").placement.unwrap();
    assert_eq!((placement.node.as_str(), placement.rejected.len()), ("nodes/n59", 2));
}

/// A forced stop cuts short the grace period of a stop in progress.
#[test]
fn graceful_stop_can_be_forced() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    let first = stop(&mut sim, "vm", 3_600_000).unwrap();
    let grace = |sim: &SimCluster| {
        let Some(Role::Owner(owner)) = sim.assignment("a", "vm").unwrap().role else { panic!() };
        owner.grace_period.unwrap().seconds
    };
    assert_eq!(grace(&sim), 3600);
    let refusal = stop(&mut sim, "vm", 5_000).unwrap_err();
    assert!(refusal.to_string().contains("wait for it (it cannot be cancelled)"), "{refusal}");
    let hurried = stop(&mut sim, "vm", 0).unwrap();
    assert_eq!((hurried.id.as_str(), grace(&sim)), (first.id.as_str(), 0));
    assert_eq!(stop(&mut sim, "vm", 0).unwrap().id, first.id, "once more changes nothing");
    // The deadline is shortened to that of a forced stop.
    sim.pass_time(60_001);
    sim.beat("a");
    sim.settle();
    assert_eq!(outcome(&sim, &first), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    sim.report("a", vec![sim.observed("vm", 1, S::Stopped)]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);

    // A forced stop does not preempt other kinds of operation.
    let begun = start(&mut sim, "vm").unwrap();
    let refusal = stop(&mut sim, "vm", 0).unwrap_err();
    let busy = Refusal::Busy { name: "domains/vm".into(), operation: begun.id, cancellable: true };
    assert_eq!(refusal, busy);
    assert!(refusal.to_string().contains("cancel it"), "{refusal}");
}
