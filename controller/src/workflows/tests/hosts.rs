//! Hosts that are gone for good, that are maintained, that are busy; and what they say after a restore.

use drover_proto::agent::v1::{ObservedDomain, ObservedState as S};
use drover_proto::v1::{
    BalancePolicy, ClusterPolicy, DomainState, DomainUsage, NodeState, OperationState, PowerState,
    VolumeState,
};

use super::disks::{garbage, says, volume};
use super::lab::{Lab, limits, split};
use super::{disks, shared};
use crate::model::{CLUSTER_KEY, ClusterRecord, DomainRecord, NodeRecord};
use crate::scheduler::Strategy;
use crate::store::Txn;
use crate::workflows::balance::set_policy;
use crate::workflows::drain::{begin_drain, end_maintenance};
use crate::workflows::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::volumes::detach_volume;
use crate::workflows::{Refusal, dead, delete_domain};
use drover_types::{DomainId, NodeId, VolumeId};

/// Nothing is heard of the node any more, and the others go on.
pub(super) fn falls_silent(lab: &mut Lab, node: &str) {
    lab.observe(node, |seen| seen.connected = false);
    lab.pass_time(lab.settings.lease_ms + 1);
    for other in ["a", "b", "c"].iter().filter(|other| **other != node) {
        if lab.world().nodes.contains_key(&NodeId::trusted(other)) {
            lab.beat(other);
        }
    }
    lab.settle();
}

pub(super) fn declare(lab: &mut Lab, node: &str, is_off: bool) -> Result<(), Refusal> {
    let id = NodeId::trusted(node);
    lab.with(|cx| dead::declare(cx, &id, is_off).map(|txn| (txn, ())))
}

pub(super) fn readmit(lab: &mut Lab, node: &str) -> Result<(), Refusal> {
    let id = NodeId::trusted(node);
    lab.with(|cx| dead::readmit(cx, &id).map(|txn| (txn, ())))
}

#[test]
fn only_a_person_frees_the_domains_of_a_lost_host() {
    let mut lab = Lab::with_nodes(&["a", "b"]);
    lab.running("vm", "a");
    let heard = declare(&mut lab, "a", true).unwrap_err().to_string();
    assert!(heard.contains("is heard"), "{heard}");
    falls_silent(&mut lab, "a");
    assert_eq!(
        (lab.node("a").state(), lab.domain("vm").state()),
        (NodeState::Lost, DomainState::Lost)
    );
    assert!(matches!(declare(&mut lab, "a", false), Err(Refusal::Invalid { .. })));

    declare(&mut lab, "a", true).unwrap();
    lab.settle();
    let vm = lab.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state()), ("b", DomainState::Starting));
    assert!(vm.epoch > 1 && lab.assignment("b", "vm").is_some());
    let runs = lab.observed("vm", vm.epoch, S::Running);
    lab.report("b", vec![runs]);
    lab.settle();
    assert_eq!(lab.domain("vm").state(), DomainState::Running);

    // It is back, and still runs its copy: it is told to run nothing, and takes no part.
    let old = lab.observed("vm", 1, S::Running);
    lab.hello("a", "boot-1");
    lab.report("a", vec![old]);
    lab.settle();
    assert_eq!(lab.node("a").state(), NodeState::Dead);
    assert!(lab.desired("a").is_empty() && lab.domain("vm").node == "b");
    lab.report("a", vec![]);
    readmit(&mut lab, "a").unwrap();
    lab.settle();
    assert_eq!(lab.node("a").state(), NodeState::Ready);
    assert!(readmit(&mut lab, "a").is_err());
}

/// The disks on the dead host may be the only copy: nobody removes them, and they come back with it.
#[test]
fn disks_of_a_dead_host_are_kept() {
    let mut lab = disks::running();
    let before = volume(&lab);
    falls_silent(&mut lab, "a");
    declare(&mut lab, "a", true).unwrap();
    lab.settle();
    let vm = lab.domain("vm");
    assert_eq!(
        (vm.node.as_str(), vm.state(), vm.left_on),
        ("b", DomainState::Failed, vec!["a".to_owned()])
    );
    assert!(vm.state_reason.contains("restore a backup onto it"), "{}", vm.state_reason);
    assert_eq!(volume(&lab).state(), VolumeState::Failed);

    lab.hello("a", "boot-2");
    says(&mut lab, "a", VolumeState::Ready);
    lab.settle();
    assert!(garbage(&lab).is_empty() && lab.level("a").garbage.is_empty());
    readmit(&mut lab, "a").unwrap();
    lab.settle();
    let vm = lab.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state(), vm.left_on), ("a", DomainState::Stopped, vec![]));
    assert_eq!((volume(&lab).state(), volume(&lab).uid), (VolumeState::Ready, before.uid));
    assert!(garbage(&lab).is_empty());
}

/// The disk on the dead node is newer than any backup.
#[test]
fn a_disk_that_is_replaced_or_detached_returns_with_its_node() {
    for is_replaced in [true, false] {
        let mut lab = disks::running();
        let before = volume(&lab);
        falls_silent(&mut lab, "a");
        declare(&mut lab, "a", true).unwrap();
        lab.settle();
        let (vm, disk) = (DomainId::trusted("vm"), VolumeId::trusted("vm-0"));
        if is_replaced {
            lab.with(|cx| reinstall_domain(cx, &vm, &Reinstall::default()).map(split)).unwrap();
            says(&mut lab, "b", VolumeState::Ready);
        } else {
            lab.with(|cx| detach_volume(cx, &disk, "").map(|txn| (txn, ()))).unwrap();
        }
        lab.settle();

        lab.hello("a", "boot-2");
        lab.report("a", vec![]);
        readmit(&mut lab, "a").unwrap();
        lab.settle();
        let kept = lab.world().volume_by_uid(&before.uid).expect("a row").value.clone();
        assert_eq!((kept.node.as_str(), kept.domain.as_str()), ("a", ""));
        assert_eq!(kept.state(), VolumeState::Ready);
        assert!(VolumeId::parse(&kept.id).is_ok(), "{}", kept.id);
        assert!(garbage(&lab).is_empty(), "{:?}", garbage(&lab));
    }
}

/// Deleted while its host is dead: its name is free at once, and its disks go when the host is back.
#[test]
fn a_domain_of_a_dead_host_can_be_deleted() {
    let mut lab = disks::running();
    falls_silent(&mut lab, "a");
    declare(&mut lab, "a", true).unwrap();
    lab.settle();
    let id = DomainId::trusted("vm");
    lab.with(|cx| delete_domain(cx, &id, "", false).map(split)).unwrap();
    lab.report("b", vec![]);
    lab.settle();
    assert_eq!(lab.domain_count(), 0);
    assert!(garbage(&lab).iter().any(|id| id.starts_with("a/")), "{:?}", garbage(&lab));
    assert!(lab.level("a").garbage.is_empty(), "not before a person has readmitted it");
}

#[test]
fn a_domain_in_a_shared_pool_starts_elsewhere() {
    let mut lab = shared::running();
    falls_silent(&mut lab, "a");
    declare(&mut lab, "a", true).unwrap();
    lab.settle();
    let vm = lab.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state()), ("b", DomainState::Starting));
    assert_eq!(volume(&lab).state(), VolumeState::Ready);
}

#[test]
fn domains_come_home_after_a_maintenance() {
    let mut lab = Lab::with_nodes(&["a", "b"]);
    for id in ["one", "two"] {
        lab.create(id, "a").unwrap();
        let off = lab.observed(id, 1, S::Stopped);
        lab.report("a", vec![off]);
        let mut row = lab.domain(id);
        row.set_state(DomainState::Stopped);
        row.set_desired_power(PowerState::Stopped);
        row.operation.clear();
        assert!(lab.commit(&Txn::new().put(&row)));
    }
    lab.report("a", vec![]);
    lab.settle();
    let a = NodeId::trusted("a");
    let end = |lab: &mut Lab| {
        lab.with(|cx| end_maintenance(cx, &a, &limits(), "kernel", false).map(split))
    };
    let refused = end(&mut lab).unwrap_err().to_string();
    assert!(refused.contains("is not in maintenance"), "{refused}");
    lab.with(|cx| begin_drain(cx, &a, &limits(), 60_000, Strategy::BestFit, true).map(split))
        .unwrap();
    for _ in 0..3 {
        lab.settle();
        lab.report("a", vec![]);
    }
    assert_eq!((lab.domain("one").node.as_str(), lab.domain("one").home.as_str()), ("b", "a"));
    assert!(lab.node("a").in_maintenance);

    let home = end(&mut lab).unwrap();
    assert_eq!(home.moves.len(), 2);
    lab.settle();
    assert_eq!(lab.operation(&home.id).state(), OperationState::Succeeded);
    for id in ["one", "two"] {
        assert_eq!((lab.domain(id).node.as_str(), lab.domain(id).home.as_str()), ("a", ""));
    }
    let node = lab.node("a");
    assert!(!node.in_maintenance && !node.cordoned && node.maintenance_run == "kernel");
}

fn uses(lab: &Lab, id: &str, millicores: u32) -> ObservedDomain {
    let usage = DomainUsage { cpu_millicores: millicores, ..DomainUsage::default() };
    let domain = lab.domain(id);
    ObservedDomain { usage: Some(usage), ..lab.observed(id, domain.epoch, S::Running) }
}

/// Load that lasts is evened out, within the budget, and what has moved stays.
#[test]
fn a_policy_balances_what_lasts_and_then_rests() {
    let mut lab = Lab::with_nodes(&["a", "b"]);
    for id in ["one", "two", "three"] {
        lab.create(id, "a").unwrap();
    }
    let balance = BalancePolicy { enabled: true, moves_per_hour: 1, ..BalancePolicy::default() };
    let policy = ClusterPolicy { balance: Some(balance), ..ClusterPolicy::default() };
    let pass = |lab: &mut Lab| {
        lab.pass_time(10_000 - lab.now.mono_ms % 10_000);
        let busy = ["one", "two", "three"].map(|id| uses(lab, id, 4000)).to_vec();
        lab.report("a", busy);
        lab.report("b", vec![]);
        lab.settle();
    };
    lab.with(|cx| set_policy(cx, &policy, "").map(|txn| (txn, ()))).unwrap();
    let balances = |lab: &Lab| lab.events().iter().filter(|e| *e == "BALANCE_STARTED").count();
    for _ in 0..11 {
        pass(&mut lab);
    }
    assert_eq!(balances(&lab), 0, "two minutes are not over");
    for _ in 0..3 {
        pass(&mut lab);
    }
    assert_eq!(balances(&lab), 1);
    let moving: Vec<DomainRecord> = lab
        .view()
        .all::<DomainRecord>()
        .map(|row| row.value)
        .filter(|domain| domain.migration.is_some())
        .collect();
    assert_eq!(moving.len(), 1);
    let reason = &moving[0].placement.as_ref().unwrap().reason;
    assert!(reason.starts_with("a uses 75 % of its CPU, b 0 %"), "{reason}");
    // Whatever becomes of it, the hour's budget is spent.
    lab.pass_time(700_000);
    for _ in 0..20 {
        pass(&mut lab);
    }
    assert_eq!(balances(&lab), 1);
}

/// The rows are from a backup: since then `vm` has moved to `b`, `new` was made there, and `old` deleted.
#[test]
fn after_a_restore_the_agents_say_what_runs_where() {
    let mut lab = Lab::with_nodes(&["a", "b"]);
    for id in ["vm", "old"] {
        lab.running(id, "a");
    }
    let mut moved = lab.observed("vm", 7, S::Running);
    let mut told = lab.assignment("a", "vm").unwrap();
    told.epoch = 7;
    moved.assignment = Some(Box::new(told.clone()));
    let uid = "11111111-0000-4000-8000-000000000009".to_owned();
    told.uid.clone_from(&uid);
    (told.name, told.epoch) = ("domains/new".into(), 3);
    let new = ObservedDomain {
        uid,
        name: "domains/new".into(),
        epoch: 3,
        state: S::Running.into(),
        assignment: Some(Box::new(told)),
        ..ObservedDomain::default()
    };
    for node in ["a", "b"] {
        let row = NodeRecord { awaited: true, ..lab.node(node) };
        assert!(lab.commit(&Txn::new().put(&row)));
    }
    let cluster = ClusterRecord { restored: true, ..ClusterRecord::default() };
    assert!(lab.commit(&Txn::new().absent::<ClusterRecord>(CLUSTER_KEY).put(&cluster)));
    lab.forget_reports();
    lab.leader_since_ms = lab.now.mono_ms;
    // Only `a` has spoken: nothing is decided.
    lab.hello("a", "boot-1");
    lab.pass_time(12_000);
    lab.report("a", vec![]);
    assert!(lab.pass().is_empty());
    assert_eq!(lab.domain("vm").node, "a");

    let mut hello = super::lab::hello("b", "boot-1");
    hello.can_recover = false;
    let b = NodeId::trusted("b");
    let old_agent = lab.with(|cx| {
        Ok((crate::workflows::nodes::register(cx, &b, &hello)?.unwrap_or_default(), ()))
    });
    assert!(old_agent.unwrap_err().to_string().contains("too old"));
    hello.can_recover = true;
    lab.with(|cx| Ok((crate::workflows::nodes::register(cx, &b, &hello)?.unwrap_or_default(), ())))
        .unwrap();
    let now_ms = lab.now.mono_ms;
    lab.observe("b", |seen| (seen.connected, seen.heard_ms) = (true, now_ms));
    lab.report("b", vec![moved, new]);
    lab.settle();
    let vm = lab.domain("vm");
    assert_eq!((vm.node.as_str(), vm.epoch, vm.state()), ("b", 7, DomainState::Running));
    let new = lab.domain("new");
    assert_eq!((new.node.as_str(), new.epoch, new.state()), ("b", 3, DomainState::Running));
    assert_eq!(new.spec.unwrap().vcpus, 1);
    let old = lab.domain("old");
    assert_eq!((old.state(), old.desired_power()), (DomainState::Stopped, PowerState::Stopped));
    assert!(!lab.node("a").awaited && !lab.node("b").awaited);
    assert!(lab.assignment("b", "new").is_some());

    // A node that the backup does not know may have something, too.
    let late = super::lab::hello("c", "boot-1");
    let c = NodeId::trusted("c");
    lab.with(|cx| Ok((crate::workflows::nodes::register(cx, &c, &late)?.unwrap_or_default(), ())))
        .unwrap();
    assert!(lab.node("c").awaited);
}
