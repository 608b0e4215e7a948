//! Drains and balances.

use drover_proto::agent::v1::{
    MigrationProgress as P, MigrationRole, ObservedState as S, ShutdownPolicy,
};
use drover_proto::v1::{
    DomainState, DrainPolicy, DrainState, MoveState, OperationState, PlannedMove, PowerState,
};
use drover_types::{NodeId, Reason};

use super::cold_migrations;
use super::harness::{MIB, Observe, SimCluster, ended, limits, new_domain, split};
use crate::model::OperationRecord;
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::create_domain;
use crate::workflows::migration::retry::ATTEMPTS_MAX;
use crate::workflows::node::balance::{begin_balance, propose_balance};
use crate::workflows::node::drain::{STALL_WAIT_MS, begin_drain, planned_move, propose_drain};
use crate::workflows::node::shutdown::{self, Next};

fn drain(sim: &mut SimCluster, node: &str) -> Result<OperationRecord, Refusal> {
    let id = NodeId::trusted(node);
    sim.with(|cx| begin_drain(cx, &id, &limits(), Some(3_600_000), false).map(split))
}

fn moves(sim: &SimCluster, drain: &OperationRecord) -> Vec<PlannedMove> {
    sim.operation(&drain.id).moves.into_iter().filter_map(|row| row.r#move).collect()
}

fn states(sim: &SimCluster, drain: &OperationRecord) -> Vec<MoveState> {
    moves(sim, drain).iter().map(PlannedMove::state).collect()
}

/// Three domains on `a`, with free capacity on `b` and `c`.
fn sim() -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    let ids = ["vm1", "vm2", "vm3"];
    for id in ids {
        sim.create(id, "a").unwrap();
    }
    let all = ids.map(|id| sim.observed(id, 1, S::Running)).to_vec();
    sim.report("a", all);
    sim.settle();
    sim
}

/// Makes all agents apply their desired state. Migrations to `broken` fail.
fn agents_work(sim: &mut SimCluster, broken: Option<&str>) {
    for node in ["a", "b", "c"] {
        let mut said = Vec::new();
        for assignment in sim.desired(node) {
            let id = assignment.name.trim_start_matches("domains/").to_owned();
            let migration = sim.domain(&id).migration;
            let (role, of) = match &migration {
                None => (None, String::new()),
                Some(m) if m.from == node => (Some(MigrationRole::Source), m.id.clone()),
                Some(m) => (Some(MigrationRole::Destination), m.id.clone()),
            };
            let fails = migration
                .as_ref()
                .is_some_and(|m| broken.is_some_and(|to| to == m.to || to == ANY_NODE));
            let told = assignment.outgoing.is_some();
            let domain = |state| sim.observed(&id, assignment.epoch, state);
            said.push(match role {
                None => domain(S::Running),
                Some(role @ MigrationRole::Source) if told && fails => {
                    domain(S::Running).migrating(&of, role, P::Failed)
                }
                Some(role @ MigrationRole::Source) if told => {
                    domain(S::HandedOver).migrating(&of, role, P::Succeeded)
                }
                Some(MigrationRole::Source) => domain(S::Running),
                Some(role) => {
                    let m = migration.as_ref().unwrap();
                    let other_told = m.address == "b:4000";
                    let progress = if other_told && !fails { P::Succeeded } else { P::Listening };
                    let state = if other_told && !fails { S::Running } else { S::Incoming };
                    domain(state).migrating(&of, role, progress)
                }
            });
        }
        sim.report(node, said);
    }
    sim.pass_time(500);
    sim.settle();
}

#[test]
fn drain_moves_two_domains_at_a_time_and_awaits_confirmation() {
    let mut sim = sim();
    let operation = drain(&mut sim, "a").unwrap();
    assert_eq!(moves(&sim, &operation).len(), 3);
    let node = sim.node("a");
    assert!(node.cordoned && node.drain_state() == DrainState::Draining);
    sim.settle();
    let moving = states(&sim, &operation).iter().filter(|s| **s == MoveState::Moving).count();
    assert_eq!(moving, 2, "a link of 1 Gbit/s carries two");
    for _ in 0..12 {
        agents_work(&mut sim, None);
    }
    let done = sim.operation(&operation.id);
    assert_eq!(done.state(), OperationState::Succeeded, "{done:?}");
    assert_eq!(states(&sim, &operation), [MoveState::Moved; 3]);
    assert_eq!(sim.node("a").drain_state(), DrainState::Drained);
    assert!(sim.desired("a").is_empty());
    for id in ["vm1", "vm2", "vm3"] {
        assert_eq!(sim.domain(id).epoch, 2);
    }
}

#[test]
fn drain_moves_as_many_domains_at_a_time_as_the_observed_speed_allows() {
    for (seconds, expected) in [(2, 3), (20, 2), (200, 1)] {
        let mut sim = sim();
        let report = drover_proto::v1::MigrationReport {
            from_node: "nodes/a".into(),
            pages_sent: 1,
            bytes_sent: 2_000_000_000,
            total_us: seconds * 1_000_000,
            ..Default::default()
        };
        sim.commit(&Txn::new().put(&OperationRecord {
            id: "earlier".into(),
            state: OperationState::Succeeded.into(),
            create_time: Some(Default::default()),
            finish_time: Some(Default::default()),
            migration: Some(report),
            ..Default::default()
        }));
        let operation = drain(&mut sim, "a").unwrap();
        sim.settle();
        let moving = states(&sim, &operation).iter().filter(|s| **s == MoveState::Moving).count();
        assert_eq!(moving, expected, "2 GB in {seconds} s");
    }
}

#[test]
fn drain_waits_for_leftover_domains() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let stray = drover_proto::agent::v1::ObservedDomain {
        uid: "nobody-knows".into(),
        state: S::Running.into(),
        ..Default::default()
    };
    sim.report("a", vec![stray]);
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    assert!(sim.operation(&operation.id).status_message.contains("waiting for the agent"));
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
}

/// The drain plan and a rejected migration give the same reason.
#[test]
fn nothing_moves_from_a_host_that_does_not_answer() {
    let mut sim = cold_migrations::stopped();
    sim.create("runs", "a").unwrap();
    let there = [sim.observed("vm", 1, S::Stopped), sim.observed("runs", 1, S::Running)];
    sim.report("a", there.to_vec());
    sim.settle();
    sim.pass_time(sim.settings.lease_ms + 1);
    sim.beat("b");
    sim.settle();
    let a = NodeId::trusted("a");
    let plan = {
        let world = sim.world();
        propose_drain(&sim.context(&world), &a, &limits()).unwrap()
    };
    assert_eq!(plan.expected_time.as_secs(), 0);
    let lines: Vec<_> = plan.moves.iter().map(|line| planned_move(line, &a)).collect();
    assert_eq!(lines.len(), 2);
    for line in lines {
        assert_eq!((line.state(), line.to_node.as_str()), (MoveState::Blocked, ""), "{line:?}");
        let refused = sim.migrate(line.domain.trim_start_matches("domains/"), "b").unwrap_err();
        for text in [line.reason, refused.to_string()] {
            assert!(text.contains("nodes/a is unreachable"), "{text}");
        }
    }

    // The drain waits for the node, and continues when it returns.
    let operation = drain(&mut sim, "a").unwrap();
    sim.pass_time(2 * STALL_WAIT_MS.unsigned_abs());
    sim.beat("b");
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    sim.report("a", there.to_vec());
    sim.settle();
    assert_eq!(states(&sim, &operation), [MoveState::Moving; 2]);
}

/// An incoming domain counts as being on the node.
#[test]
fn drain_waits_for_incoming_migrations() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let migration = sim.migrate("vm", "b").unwrap();
    let operation = drain(&mut sim, "b").unwrap();
    sim.report("b", vec![]);
    sim.settle();
    // The agent has acknowledged the migration but not started it.
    sim.report("b", vec![]);
    sim.settle();
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.state(), OperationState::Running);
    assert!(stored.status_message.contains("migrations that still involve the node"), "{stored:?}");
    let after = u64::try_from(STALL_WAIT_MS).unwrap() + 1;
    for _ in 0..2 {
        sim.pass_time(after / 2);
        sim.beat("a");
        sim.beat("b");
        sim.settle();
    }
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running, "it is progress");
    sim.cancel(&migration.id).unwrap();
    sim.settle();
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(sim.node("b").drain_state(), DrainState::Drained);
}

/// Neither a stale report nor a disconnected agent confirms a drain.
#[test]
fn confirmation_requires_a_current_report() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let before = sim.state.revision();
    let operation = drain(&mut sim, "a").unwrap();
    sim.report_knowing("a", before, vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    sim.report("a", vec![]);
    sim.observe("a", |seen| seen.connected = false);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    sim.observe("a", |seen| seen.connected = true);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
}

/// I3: error details stay bounded regardless of the number of blocked domains.
#[test]
fn a_large_drain_that_is_blocked_ends() {
    let done = blocked_drain(40, 2, 800);
    let message = done.error.unwrap().message;
    assert!(message.contains("and 780 more") && message.len() < 2_000, "{message}");
    let reason = &done.moves[0].r#move.as_ref().unwrap().reason;
    assert!(reason.contains("and 34 more") && reason.len() < 1_000, "{reason}");

    let done = blocked_drain(40, 60, 1300);
    assert_eq!(done.moves.len(), 1300);
    let reason = &done.moves[0].r#move.as_ref().unwrap().reason;
    assert!(reason.ends_with("(cut)"), "{reason}");
}

/// A drain of the first of these nodes, with domains that are too large for every other one.
fn blocked_drain(nodes: usize, name_bytes: usize, domains: usize) -> OperationRecord {
    let names: Vec<String> = (0..nodes).map(|n| format!("n{n:0name_bytes$}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut sim = SimCluster::with_nodes(&names);
    let id = NodeId::trusted(names[0]);
    let ids: Vec<String> = (0..domains).map(|n| format!("{}-{n:04}", "d".repeat(58))).collect();
    for id in &ids {
        let mut row = crate::model::DomainRecord {
            id: id.clone(),
            uid: format!("uid-of-{id}"),
            spec: Some(new_domain(id, None).spec),
            node: names[0].to_owned(),
            epoch: 1,
            epoch_max: 1,
            ..Default::default()
        };
        row.spec.as_mut().unwrap().memory_bytes = 8192 * MIB;
        row.set_state(DomainState::Running);
        row.set_desired_power(PowerState::Running);
        assert!(sim.commit(&Txn::new().put(&row)));
    }
    let here: Vec<_> = ids.iter().map(|id| sim.observed(id, 1, S::Running)).collect();
    sim.report(names[0], here);
    sim.settle();
    let operation =
        sim.with(|cx| begin_drain(cx, &id, &limits(), Some(3_600_000), false).map(split));
    let operation = operation.unwrap();
    sim.settle();
    sim.pass_time(u64::try_from(STALL_WAIT_MS).unwrap());
    for name in &names {
        sim.beat(name);
    }
    sim.settle();
    let done = sim.operation(&operation.id);
    assert_eq!(ended(&done), (OperationState::Failed, "BLOCKED".into()));
    done
}

/// A plan that exceeds the row size limit is rejected up front, since it could never finish.
#[test]
fn oversized_drain_is_rejected() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    for n in 0..6_000 {
        let mut row = crate::model::DomainRecord {
            id: format!("{}-{n:04}", "d".repeat(58)),
            node: "a".into(),
            ..Default::default()
        };
        row.set_state(DomainState::Running);
        assert!(sim.commit(&Txn::new().put(&row)));
    }
    let refusal = drain(&mut sim, "a").unwrap_err();
    std::assert_matches!(refusal, Refusal::Precondition { reason: Reason::TooManyDomains, .. });
}

/// I3: domains with maximum-size rows move in small batches, interleaved with other drains.
#[test]
fn large_drain_does_not_starve_others() {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    sim.running("vm", "b");
    let ids = sim.large(60, "a", DomainState::Stopped);
    let large = drain(&mut sim, "a").unwrap();
    let small = drain(&mut sim, "b").unwrap();
    for _ in 0..2 {
        for step in sim.pass() {
            assert!(sim.commit(&step.txn));
        }
    }
    let begun = states(&sim, &large).iter().filter(|state| **state == MoveState::Moving).count();
    assert!((1..60).contains(&begun), "{begun} at once");
    assert_eq!(states(&sim, &small), [MoveState::Moving]);
    sim.settle();
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&large.id).state(), OperationState::Succeeded);
    assert!(ids.iter().all(|id| sim.domain(id).node == "c"));
}

#[test]
fn a_second_drain_of_the_node_names_the_first() {
    let mut sim = sim();
    let first = drain(&mut sim, "a").unwrap();
    assert_eq!(
        drain(&mut sim, "a").unwrap_err(),
        Refusal::Busy { name: "nodes/a".into(), operation: first.id, cancellable: true }
    );
}

#[test]
fn a_failed_move_is_tried_elsewhere() {
    let mut sim = sim();
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    let broken = moves(&sim, &operation)[0].to_node.trim_start_matches("nodes/").to_owned();
    for _ in 0..30 {
        agents_work(&mut sim, Some(&broken));
    }
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    for line in moves(&sim, &operation) {
        assert_ne!(line.to_node, format!("nodes/{broken}"));
    }
}

#[test]
fn a_domain_that_fails_everywhere_is_left_running_and_reported() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    for _ in 0..200 {
        for node in ["a", "b"] {
            let said = sim.desired(node).into_iter().map(|assignment| {
                let m = sim.domain("vm").migration;
                let of = m.map(|m| m.id).unwrap_or_default();
                let told = assignment.outgoing.is_some();
                match (node, told) {
                    ("a", false) => sim.observed("vm", 1, S::Running),
                    ("a", true) => sim.observed("vm", 1, S::Running).migrating(
                        &of,
                        MigrationRole::Source,
                        P::Failed,
                    ),
                    _ => sim.observed("vm", assignment.epoch, S::Incoming).migrating(
                        &of,
                        MigrationRole::Destination,
                        P::Listening,
                    ),
                }
            });
            let said = said.collect();
            sim.report(node, said);
        }
        sim.pass_time(1000);
        sim.settle();
    }
    let done = sim.operation(&operation.id);
    assert_eq!(ended(&done), (OperationState::Failed, "BLOCKED".into()));
    assert_eq!(done.moves[0].attempts, ATTEMPTS_MAX);
    let message = done.error.unwrap().message;
    assert!(message.contains("domains/vm"), "{message}");
    let reason = &done.moves[0].r#move.as_ref().unwrap().error;
    assert!(reason.contains("connection broke"), "{reason}");
    let node = sim.node("a");
    assert!(node.cordoned && node.drain_state() == DrainState::Incomplete);
    assert_eq!(sim.domain("vm").node, "a");
}

#[test]
fn unplaceable_and_pinned_domains_are_reported() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("big", "a");
    let mut stay = new_domain("stay", Some("a"));
    stay.spec.set_drain_policy(DrainPolicy::Stay);
    sim.with(|cx| create_domain(cx, &stay).map(split)).unwrap();
    let mut filler = new_domain("filler", Some("b"));
    filler.spec.memory_bytes = 4000 * MIB;
    sim.with(|cx| create_domain(cx, &filler).map(split)).unwrap();
    let here = ["big", "stay"].map(|id| sim.observed(id, 1, S::Running)).to_vec();
    sim.report("a", here);
    sim.report("b", vec![sim.observed("filler", 1, S::Running)]);
    sim.settle();
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    assert_eq!(states(&sim, &operation), [MoveState::Blocked; 2]);
    let reasons: Vec<_> = moves(&sim, &operation).into_iter().map(|line| line.reason).collect();
    assert!(reasons[0].contains("free 160 MiB on b"), "{reasons:?}");
    assert!(reasons[1].contains("STAY"), "{reasons:?}");
    for _ in 0..3 {
        sim.pass_time(u64::try_from(STALL_WAIT_MS).unwrap() / 2);
        sim.beat("a");
        sim.beat("b");
        sim.settle();
    }
    let done = sim.operation(&operation.id);
    assert_eq!(ended(&done), (OperationState::Failed, "BLOCKED".into()));
    assert!(done.error.unwrap().message.contains("domains/stay"));
}

#[test]
fn a_cancelled_drain_finishes_what_moves_and_keeps_the_cordon() {
    let mut sim = sim();
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    sim.cancel(&operation.id).unwrap();
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    for _ in 0..8 {
        agents_work(&mut sim, None);
    }
    let done = sim.operation(&operation.id);
    assert_eq!(ended(&done), (OperationState::Cancelled, "CANCELLED".into()));
    let mut after = states(&sim, &operation);
    after.sort_by_key(|state| *state as i32);
    assert_eq!(after, [MoveState::Planned, MoveState::Moved, MoveState::Moved]);
    assert!(sim.node("a").cordoned);
}

#[test]
fn a_drain_past_its_deadline_stops_nothing() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    let id = NodeId::trusted("a");
    let operation =
        sim.with(|cx| begin_drain(cx, &id, &limits(), Some(5_000), false).map(split)).unwrap();
    sim.settle();
    sim.pass_time(5_001);
    sim.beat("a");
    sim.settle();
    let done = sim.operation(&operation.id);
    assert_eq!(ended(&done), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    assert_eq!(sim.domain("vm").node, "a");
    assert!(sim.assignment("a", "vm").is_some());
}

/// The new leader resumes the drain.
#[test]
fn a_drain_survives_a_change_of_leader() {
    let mut sim = sim();
    let operation = drain(&mut sim, "a").unwrap();
    sim.settle();
    agents_work(&mut sim, None);
    sim.term += 1;
    sim.leader_since_ms = sim.now.mono_ms;
    sim.forget_reports();
    sim.settle();
    for name in ["a", "b", "c"] {
        sim.hello(name, "boot-1");
    }
    for _ in 0..12 {
        agents_work(&mut sim, None);
    }
    let done = sim.operation(&operation.id);
    assert_eq!((done.state(), done.resumed_count), (OperationState::Succeeded, 1));
}

#[test]
fn a_balance_moves_what_it_proposed() {
    let mut sim = sim();
    let busy = ["vm1", "vm2", "vm3"].map(|id| {
        let mut domain = sim.observed(id, 1, S::Running);
        domain.usage =
            Some(drover_proto::v1::DomainUsage { cpu_millicores: 4000, ..Default::default() });
        domain
    });
    sim.report("a", busy.to_vec());
    let operation =
        sim.with(|cx| begin_balance(cx, &propose_balance(cx, 5), &limits()).map(split)).unwrap();
    assert_eq!(operation.moves.len(), 2, "one stays");
    let again = sim.with(|cx| begin_balance(cx, &propose_balance(cx, 5), &limits()).map(split));
    std::assert_matches!(again, Err(Refusal::Busy { .. }));
    for _ in 0..12 {
        sim.settle();
        agents_work(&mut sim, None);
    }
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    let on: Vec<_> = ["vm1", "vm2", "vm3"].map(|id| sim.domain(id).node).to_vec();
    let distinct: std::collections::BTreeSet<_> = on.iter().collect();
    assert_eq!(distinct.len(), 3, "{on:?}");
}

/// As the `broken` node of `agents_work`: every migration fails.
const ANY_NODE: &str = "*";

/// Drains `a`, which runs one domain, during a temporary `fault`. Returns how the drain ended.
fn drain_during(fault: fn(&mut SimCluster), host_shuts_down: bool) -> (OperationState, String) {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    sim.running("vm", "a");
    if host_shuts_down {
        let (id, policy) = (NodeId::trusted("a"), ShutdownPolicy::Migrate);
        sim.with(|cx| match shutdown::next(cx, &id, policy, &limits(), 480_000)? {
            Next::Commit(txn) => Ok((txn, ())),
            other => panic!("{other:?}"),
        })
        .unwrap();
    } else {
        drain(&mut sim, "a").unwrap();
    }
    let operation = sim.node("a").drain_operation;
    fault(&mut sim);
    (0..200).for_each(|_| agents_work(&mut sim, None));
    ended(&sim.operation(&operation))
}

#[test]
fn a_host_shutdown_retries_destinations_that_failed() {
    let fault = |sim: &mut SimCluster| (0..400).for_each(|_| agents_work(sim, Some(ANY_NODE)));
    assert_eq!(drain_during(fault, false), (OperationState::Failed, "BLOCKED".into()));
    assert_eq!(drain_during(fault, true).0, OperationState::Succeeded);
}

#[test]
fn a_host_shutdown_waits_for_unreachable_destinations() {
    let fault = |sim: &mut SimCluster| {
        for _ in 0..12 {
            sim.pass_time(16_000);
            sim.report("a", vec![sim.observed("vm", 1, S::Running)]);
            sim.settle();
        }
        sim.hello("b", "boot-1");
        sim.hello("c", "boot-1");
    };
    assert_eq!(drain_during(fault, false), (OperationState::Failed, "BLOCKED".into()));
    assert_eq!(drain_during(fault, true).0, OperationState::Succeeded);
}

#[test]
fn a_host_shutdown_stops_retrying_at_its_deadline() {
    let fault = |sim: &mut SimCluster| (0..1000).for_each(|_| agents_work(sim, Some(ANY_NODE)));
    assert_eq!(drain_during(fault, true), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
}
