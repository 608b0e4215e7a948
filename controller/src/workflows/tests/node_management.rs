//! Dead nodes, maintenance, load balancing, and node recovery after a restore.

use drover_proto::agent::v1::{ObservedDomain, ObservedState as S};
use drover_proto::v1::{
    BalancePolicy, ClusterPolicy, DomainState, DomainUsage, NodeState, OperationState, PowerState,
    VolumeState,
};
use drover_types::{DomainId, NodeId, VolumeId};

use super::disks::{self, garbage, says, volume};
use super::harness::{SimCluster, hello, limits, split};
use super::shared_pools;
use crate::model::{CLUSTER_KEY, ClusterRecord, DomainRecord, NodeRecord, ResourceRow};
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::charges;
use crate::workflows::domain::attach::detach_volume;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::node::drain::{begin_drain, end_maintenance};
use crate::workflows::node::policy::set_policy;
use crate::workflows::node::{dead, registry};

/// Lets the node's lease expire while the other nodes keep reporting.
pub(super) fn falls_silent(sim: &mut SimCluster, node: &str) {
    sim.observe(node, |seen| seen.connected = false);
    sim.pass_time(sim.settings.lease_ms + 1);
    for other in ["a", "b", "c"].iter().filter(|other| **other != node) {
        if sim.world().nodes.contains_key(&NodeId::trusted(other)) {
            sim.beat(other);
        }
    }
    sim.settle();
}

pub(super) fn declare(sim: &mut SimCluster, node: &str, is_off: bool) -> Result<(), Refusal> {
    let id = NodeId::trusted(node);
    sim.with(|cx| dead::declare(cx, &id, is_off).map(|txn| (txn, ())))
}

pub(super) fn readmit(sim: &mut SimCluster, node: &str) -> Result<(), Refusal> {
    let id = NodeId::trusted(node);
    sim.with(|cx| dead::readmit(cx, &id).map(|txn| (txn, ())))
}

#[test]
fn failover_requires_declaring_the_node_dead() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let heard = declare(&mut sim, "a", true).unwrap_err().to_string();
    assert!(heard.contains("is still reachable"), "{heard}");
    falls_silent(&mut sim, "a");
    assert_eq!(
        (sim.node("a").state(), sim.domain("vm").state()),
        (NodeState::Lost, DomainState::Lost)
    );
    std::assert_matches!(declare(&mut sim, "a", false), Err(Refusal::Invalid { .. }));

    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    let vm = sim.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state()), ("b", DomainState::Starting));
    assert!(vm.epoch > 1 && sim.assignment("b", "vm").is_some());
    let runs = sim.observed("vm", vm.epoch, S::Running);
    sim.report("b", vec![runs]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Running);

    // The node returns with the guest still running. It stays DEAD, with an empty desired state.
    let old = sim.observed("vm", 1, S::Running);
    sim.hello("a", "boot-1");
    sim.report("a", vec![old]);
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Dead);
    assert!(sim.desired("a").is_empty() && sim.domain("vm").node == "b");
    sim.report("a", vec![]);
    readmit(&mut sim, "a").unwrap();
    sim.settle();
    assert_eq!(sim.node("a").state(), NodeState::Ready);
    assert!(readmit(&mut sim, "a").is_err());
}

/// Disks on a dead node may be the only copy, so they are kept for its return.
#[test]
fn disks_of_a_dead_host_are_kept() {
    let mut sim = disks::running();
    let before = volume(&sim);
    falls_silent(&mut sim, "a");
    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    let vm = sim.domain("vm");
    assert_eq!(
        (vm.node.as_str(), vm.state(), vm.left_on),
        ("b", DomainState::Failed, vec!["a".to_owned()])
    );
    assert!(vm.state_reason.contains("restore a backup onto it"), "{}", vm.state_reason);
    assert_eq!(volume(&sim).state(), VolumeState::Failed);

    sim.hello("a", "boot-2");
    says(&mut sim, "a", VolumeState::Ready);
    sim.settle();
    assert!(garbage(&sim).is_empty() && sim.level("a").garbage.is_empty());
    readmit(&mut sim, "a").unwrap();
    sim.settle();
    let vm = sim.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state(), vm.left_on), ("a", DomainState::Stopped, vec![]));
    assert_eq!((volume(&sim).state(), volume(&sim).uid), (VolumeState::Ready, before.uid));
    assert!(garbage(&sim).is_empty());
}

#[test]
fn a_disk_that_its_readmitted_node_lacks_stays_free() {
    let mut sim = disks::running();
    let are_free = |sim: &SimCluster| {
        let world = sim.world();
        let domain = ResourceRow::Domain(world.domains.values().next().unwrap());
        let volume = ResourceRow::Volume(world.volumes.values().next().unwrap());
        [domain, volume].map(|row| charges::is_lost(&world, &row))
    };
    assert_eq!(are_free(&sim), [false; 2]);
    falls_silent(&mut sim, "a");
    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    sim.hello("a", "boot-2");
    sim.volumes.remove("a");
    sim.report("a", vec![]);
    readmit(&mut sim, "a").unwrap();
    sim.settle();
    assert_eq!((sim.node("a").state(), sim.domain("vm").left_on), (NodeState::Ready, vec![]));
    assert_eq!(are_free(&sim), [true; 2]);
}

/// The disk on the dead node is newer than any backup.
#[test]
fn a_disk_that_is_replaced_or_detached_returns_with_its_node() {
    for is_replaced in [true, false] {
        let mut sim = disks::running();
        let before = volume(&sim);
        falls_silent(&mut sim, "a");
        declare(&mut sim, "a", true).unwrap();
        sim.settle();
        let (vm, disk) = (DomainId::trusted("vm"), VolumeId::trusted("vm-0"));
        if is_replaced {
            disks::add_image_copy(&mut sim, "b");
            sim.with(|cx| reinstall_domain(cx, &vm, &Reinstall::default()).map(split)).unwrap();
            says(&mut sim, "b", VolumeState::Ready);
        } else {
            sim.with(|cx| detach_volume(cx, &disk, "").map(|txn| (txn, ()))).unwrap();
        }
        sim.settle();

        sim.hello("a", "boot-2");
        sim.report("a", vec![]);
        readmit(&mut sim, "a").unwrap();
        sim.settle();
        let kept = sim.world().volume_by_uid(&before.uid).expect("a row").value.clone();
        assert_eq!((kept.node.as_str(), kept.domain.as_str()), ("a", ""));
        assert_eq!(kept.state(), VolumeState::Ready);
        assert!(VolumeId::parse(&kept.id).is_ok(), "{}", kept.id);
        assert!(garbage(&sim).is_empty(), "{:?}", garbage(&sim));
    }
}

/// The name is freed immediately, and the disks are removed when the node returns.
#[test]
fn a_domain_of_a_dead_host_can_be_deleted() {
    let mut sim = disks::running();
    falls_silent(&mut sim, "a");
    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    let id = DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", false).map(split)).unwrap();
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.domain_count(), 0);
    assert!(garbage(&sim).iter().any(|id| id.starts_with("a/")), "{:?}", garbage(&sim));
    assert!(sim.level("a").garbage.is_empty(), "not before a person has readmitted it");
}

#[test]
fn a_domain_in_a_shared_pool_starts_elsewhere() {
    let mut sim = shared_pools::running();
    falls_silent(&mut sim, "a");
    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    let vm = sim.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state()), ("b", DomainState::Starting));
    assert_eq!(volume(&sim).state(), VolumeState::Ready);
}

#[test]
fn domains_migrate_back_after_maintenance() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    for id in ["one", "two"] {
        sim.create(id, "a").unwrap();
        let off = sim.observed(id, 1, S::Stopped);
        sim.report("a", vec![off]);
        let mut row = sim.domain(id);
        row.set_state(DomainState::Stopped);
        row.set_desired_power(PowerState::Stopped);
        row.operation.clear();
        assert!(sim.commit(&Txn::new().put(&row)));
    }
    sim.report("a", vec![]);
    sim.settle();
    let a = NodeId::trusted("a");
    let end = |sim: &mut SimCluster| {
        sim.with(|cx| end_maintenance(cx, &a, &limits(), "kernel", false).map(split))
    };
    let refused = end(&mut sim).unwrap_err().to_string();
    assert!(refused.contains("is not in maintenance"), "{refused}");
    sim.with(|cx| begin_drain(cx, &a, &limits(), Some(60_000), true).map(split)).unwrap();
    for _ in 0..3 {
        sim.settle();
        sim.report("a", vec![]);
    }
    assert_eq!((sim.domain("one").node.as_str(), sim.domain("one").home.as_str()), ("b", "a"));
    assert!(sim.node("a").in_maintenance);

    let home = end(&mut sim).unwrap();
    assert_eq!(home.moves.len(), 2);
    sim.settle();
    assert_eq!(sim.operation(&home.id).state(), OperationState::Succeeded);
    for id in ["one", "two"] {
        assert_eq!((sim.domain(id).node.as_str(), sim.domain(id).home.as_str()), ("a", ""));
    }
    let node = sim.node("a");
    assert!(!node.in_maintenance && !node.cordoned && node.maintenance_run == "kernel");
}

fn uses(sim: &SimCluster, id: &str, millicores: u32) -> ObservedDomain {
    let usage = DomainUsage { cpu_millicores: millicores, ..DomainUsage::default() };
    let domain = sim.domain(id);
    ObservedDomain { usage: Some(usage), ..sim.observed(id, domain.epoch, S::Running) }
}

/// Sustained load is balanced within the hourly budget, and migrated domains are not moved again.
#[test]
fn policy_balances_sustained_load_within_its_budget() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    for id in ["one", "two", "three"] {
        sim.create(id, "a").unwrap();
    }
    let balance = BalancePolicy { enabled: true, moves_per_hour: 1, ..BalancePolicy::default() };
    let policy = ClusterPolicy { balance: Some(balance), ..ClusterPolicy::default() };
    let pass = |sim: &mut SimCluster| {
        sim.pass_time(10_000 - sim.now.mono_ms % 10_000);
        let busy = ["one", "two", "three"].map(|id| uses(sim, id, 1600)).to_vec();
        sim.report("a", busy);
        sim.report("b", vec![]);
        sim.settle();
    };
    sim.with(|cx| set_policy(cx, &policy, "").map(|txn| (txn, ()))).unwrap();
    let balances =
        |sim: &SimCluster| sim.events().iter().filter(|e| *e == "BALANCE_STARTED").count();
    for _ in 0..41 {
        pass(&mut sim);
    }
    assert_eq!(balances(&sim), 0, "seven minutes are not over");
    for _ in 0..3 {
        pass(&mut sim);
    }
    assert_eq!(balances(&sim), 1);
    let moving: Vec<DomainRecord> = sim
        .view()
        .all::<DomainRecord>()
        .map(|row| row.value)
        .filter(|domain| domain.migration.is_some())
        .collect();
    assert_eq!(moving.len(), 1);
    let reason = &moving[0].placement.as_ref().unwrap().reason;
    assert!(reason.starts_with("a is at 120 % of its CPU: this lowers it to 80 %"), "{reason}");
    // The attempt uses up the hourly budget regardless of its outcome.
    sim.pass_time(700_000);
    for _ in 0..20 {
        pass(&mut sim);
    }
    assert_eq!(balances(&sim), 1);
}

/// The rows are from a backup: since then `vm` has moved to `b`, `new` was made there, and `old`
/// deleted.
#[test]
fn restore_recovers_placement_from_agent_reports() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    for id in ["vm", "old"] {
        sim.running(id, "a");
    }
    let mut moved = sim.observed("vm", 7, S::Running);
    let mut told = sim.assignment("a", "vm").unwrap();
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
    sim.raise_version();
    for node in ["a", "b"] {
        let row = NodeRecord { awaited: true, ..sim.node(node) };
        assert!(sim.commit(&Txn::new().put(&row)));
    }
    let cluster = ClusterRecord { restored: true, ..ClusterRecord::default() };
    assert!(sim.commit(&Txn::new().absent::<ClusterRecord>(CLUSTER_KEY).put(&cluster)));
    sim.forget_reports();
    sim.leader_since_ms = sim.now.mono_ms;
    // Only `a` has reported, so recovery waits.
    sim.hello("a", "boot-1");
    sim.pass_time(12_000);
    sim.report("a", vec![]);
    assert!(sim.pass().is_empty());
    assert_eq!(sim.domain("vm").node, "a");

    let mut greeting = hello("b", "boot-1");
    greeting.can_recover = false;
    let b = NodeId::trusted("b");
    let old_agent =
        sim.with(|cx| Ok((registry::register(cx, &b, &greeting)?.unwrap_or_default(), ())));
    assert!(old_agent.unwrap_err().to_string().contains("too old"));
    greeting.can_recover = true;
    sim.with(|cx| Ok((registry::register(cx, &b, &greeting)?.unwrap_or_default(), ()))).unwrap();
    let now_ms = sim.now.mono_ms;
    sim.observe("b", |seen| (seen.connected, seen.last_seen_ms) = (true, now_ms));
    sim.report("b", vec![moved, new]);
    sim.settle();
    let vm = sim.domain("vm");
    assert_eq!((vm.node.as_str(), vm.epoch, vm.state()), ("b", 7, DomainState::Running));
    let new = sim.domain("new");
    assert_eq!((new.node.as_str(), new.epoch, new.state()), ("b", 3, DomainState::Running));
    assert_eq!(new.spec.unwrap().vcpus, 1);
    let old = sim.domain("old");
    assert_eq!((old.state(), old.desired_power()), (DomainState::Stopped, PowerState::Stopped));
    assert!(!sim.node("a").awaited && !sim.node("b").awaited);
    assert!(sim.assignment("b", "new").is_some());

    // A node that is not in the backup may also have domains.
    let late = hello("c", "boot-1");
    let c = NodeId::trusted("c");
    sim.with(|cx| Ok((registry::register(cx, &c, &late)?.unwrap_or_default(), ()))).unwrap();
    assert!(sim.node("c").awaited);
}
