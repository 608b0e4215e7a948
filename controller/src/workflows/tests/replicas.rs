//! Replicas: their placement, restarts from them, migrations and drains. The model test in
//! `tests/model` follows their content.

use drover_proto::agent::v1::ObservedVolume;
use drover_proto::v1::{
    Disk, DomainSpec, DomainState, FailoverMode, FailoverPolicy, GroupRule, OperationState,
    PlacementRules, PoolKind, PoolState, PowerState, ReplicaPolicy, ReplicaStatus, VolumeState,
};
use drover_types::{DomainId, NodeId, VolumeId};

use super::harness::{MIB, limits, new_domain, split};
use super::obedient::{HOUR_MS, Obedient, policy};
use super::overdue::{doctor, watch};
use crate::model::{DomainRecord, EventRecord, VolumeRecord};
use crate::scheduler::{Limit, Resources, count_replicated_stock};
use crate::store::Txn;
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::replica::{desired, health};
use crate::workflows::duration;
use crate::workflows::node::dead;
use crate::workflows::node::drain::begin_drain;
use crate::workflows::node::failover::health::FailoverHealth;
use crate::workflows::node::failover::rebuild::{rebuild_node, rebuild_node_with};
use crate::workflows::overdue::OverdueMonitor;

const MINUTE_MS: u64 = 60_000;

fn replicated(spec: &mut DomainSpec) {
    let interval = Some(duration(MINUTE_MS));
    spec.replica = Some(Box::new(ReplicaPolicy { interval, ..Default::default() }));
    spec.failover = Some(FailoverPolicy { mode: FailoverMode::Rebuild.into(), priority: 0 });
}

/// Nodes whose pool `ssd` is ZFS.
fn zfs(nodes: &[&'static str]) -> Obedient {
    let mut cluster = Obedient::new(nodes);
    cluster.sim.pools.values_mut().for_each(|pools| pools[1].set_kind(PoolKind::Zfs));
    cluster.work();
    cluster
}

/// `web` runs on `a`, and has its replica on `b`. Neither pool has space for a second copy.
fn protected(nodes: &[&'static str]) -> Obedient {
    let mut cluster = zfs(nodes);
    cluster.domain("web", "a", "ssd", |spec| {
        replicated(spec);
        spec.disks[0].size_bytes = 3000 * MIB;
    });
    assert!(cluster.sim.domain("web").lease_confirmed && holders(&cluster, "web") == ["b"]);
    cluster
}

/// The nodes that have a complete round.
fn holders<'a>(cluster: &'a Obedient, id: &str) -> Vec<&'a str> {
    let uid = cluster.sim.domain(id).uid;
    let nodes = cluster.sim.replicas.iter().filter(|(_, all)| {
        all.iter().any(|one| one.domain_uid == uid && !one.volume_uids.is_empty())
    });
    nodes.map(|(node, _)| node.as_str()).collect()
}

fn status(cluster: &Obedient) -> ReplicaStatus {
    health::status(&cluster.sim.context(&cluster.sim.world()), &cluster.sim.domain("web")).unwrap()
}

#[track_caller]
fn assert_at(cluster: &Obedient, node: &str, state: DomainState) {
    let domain = cluster.sim.domain("web");
    assert_eq!((domain.node.as_str(), domain.state()), (node, state), "{}", domain.state_reason);
}

fn change(cluster: &mut Obedient, edit: impl FnOnce(&mut DomainRecord)) {
    let mut domain = cluster.sim.domain("web");
    edit(&mut domain);
    assert!(cluster.sim.commit(&Txn::new().put(&domain)));
    cluster.work();
}

fn fence(cluster: &mut Obedient, node: &'static str) {
    cluster.lose(node);
    cluster.wait(55_000);
}

fn declare_dead(cluster: &mut Obedient) {
    cluster.sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted("a"), true)?, ()))).unwrap();
    cluster.work();
}

/// Returns the node whose replica is used, if any.
fn rebuild(cluster: &mut Obedient) -> String {
    let listed = cluster.sim.with(|cx| rebuild_node(cx, &NodeId::trusted("a"))).unwrap();
    cluster.work();
    listed[0].replica_node.clone()
}

fn drain(cluster: &mut Obedient, node: &str, maintenance: bool) -> String {
    let node = NodeId::trusted(node);
    let begun =
        cluster.sim.with(|cx| begin_drain(cx, &node, &limits(), None, maintenance).map(split));
    cluster.work();
    begun.unwrap().id
}

#[test]
fn rounds_write_no_row_and_only_the_replicas_node_may_read() {
    let mut cluster = protected(&["a", "b", "c"]);
    let before = cluster.sim.world().domains;
    (0..5).for_each(|_| cluster.wait(MINUTE_MS));
    cluster.wait(20_000);
    assert_eq!((cluster.sim.world().domains, status(&cluster).age_seconds), (before, Some(20)));
    let readers = desired::readers(&cluster.sim.world(), &NodeId::trusted("a"));
    std::assert_matches!(&readers[..], [one] if one.node == "b" && one.volume_uid == cluster.volume("web-0").uid);
    assert!(cluster.sim.level("c").replicas.is_empty() && cluster.sim.desired("b").is_empty());
}

#[test]
fn a_domain_restarts_from_its_replica_as_soon_as_its_node_is_fenced() {
    let mut cluster = protected(&["a", "b"]);
    let old = cluster.volume("web-0").uid;
    cluster.sim.pools.get_mut("b").unwrap()[1].set_state(PoolState::Filling);
    cluster.wait(40_000);
    fence(&mut cluster, "a");
    assert_at(&cluster, "b", DomainState::Running);
    let event =
        cluster.sim.view().all::<EventRecord>().find(|row| row.value.reason == "REPLICA_RESTORED");
    assert_eq!(event.unwrap().value.data["lost_seconds"], "40");
    assert!(!cluster.sim.domain("web").lease_confirmed, "it has nowhere to restart");

    cluster.reconnect("a");
    let world = cluster.sim.world();
    assert!(world.volume_by_uid(&old).unwrap().value.node == "a" && world.garbage.is_empty());
    assert!(cluster.sim.domain("web").lease_confirmed && holders(&cluster, "web") == ["a"]);
}

#[test]
fn an_old_replica_is_reported_and_starts_only_on_request() {
    let mut cluster = protected(&["a", "b"]);
    cluster.replica_error = "out of space";
    cluster.wait(MINUTE_MS);
    let monitor = &mut OverdueMonitor::default();
    assert_eq!(watch(&mut cluster.sim, monitor, "replicas"), "");
    cluster.wait(58 * MINUTE_MS);
    assert!(watch(&mut cluster.sim, monitor, "replicas").contains("nodes/b: out of space"));
    let totals = health::ReplicaHealth::of(&cluster.sim.context(&cluster.sim.world()));
    assert!(status(&cluster).ready && (totals.late, totals.age_max_seconds) == (1, 59 * 60));
    cluster.wait(MINUTE_MS);
    assert!(!status(&cluster).ready && !cluster.sim.domain("web").lease_confirmed);
    fence(&mut cluster, "a");
    assert_at(&cluster, "a", DomainState::Lost);
    declare_dead(&mut cluster);
    assert_at(&cluster, "b", DomainState::Failed);
    assert_eq!(rebuild(&mut cluster), "nodes/b");
    assert_at(&cluster, "b", DomainState::Running);
}

#[test]
fn a_replica_that_is_not_ready_is_used_only_if_it_is_newer_than_the_backup() {
    for is_newer in [true, false] {
        let mut cluster = zfs(&["a", "b"]);
        cluster.domain("web", "a", "ssd", |spec| {
            replicated(spec);
            spec.backup = policy(0);
        });
        cluster.back_up("web");
        cluster.wait(if is_newer { MINUTE_MS } else { 0 });
        cluster.replica_error = "out of space";
        cluster.wait(2 * HOUR_MS);
        fence(&mut cluster, "a");
        assert_at(&cluster, "b", DomainState::Running);
        assert_eq!(cluster.sim.events().contains(&"REPLICA_RESTORED".into()), is_newer);
    }
}

#[test]
fn a_replica_of_replaced_or_transferred_content_never_starts() {
    let changes: [fn(&mut Obedient); 2] = [
        |cluster| {
            let volume = VolumeRecord { uid: "reinstalled".into(), ..cluster.volume("web-0") };
            assert!(cluster.sim.commit(&Txn::new().put(&volume)));
        },
        |cluster| {
            let now = cluster.sim.now.clock_ms;
            change(cluster, |domain| domain.transfer_clock_ms = now);
        },
    ];
    for replace in changes {
        let mut cluster = protected(&["a", "b"]);
        // The row still has the replica as ready.
        cluster.lose("a");
        replace(&mut cluster);
        cluster.wait(55_000);
        assert_at(&cluster, "a", DomainState::Lost);
        declare_dead(&mut cluster);
        assert_eq!((rebuild(&mut cluster).as_str(), holders(&cluster, "web")), ("", vec!["b"]));
    }
}

#[test]
fn the_age_limit_ignores_the_outage_and_a_new_leader_finishes_the_restart() {
    let mut cluster = protected(&["a", "b"]);
    cluster.up.remove("a");
    cluster.sim.pass_time(5 * HOUR_MS);
    cluster.sim.load(cluster.sim.state.clone());
    cluster.reconnect("b");
    cluster.copies = VolumeState::Creating;
    cluster.wait(16_000);
    cluster.wait(55_000);
    assert_at(&cluster, "b", DomainState::Failed);
    cluster.sim.load(cluster.sim.state.clone());
    cluster.sim.settle();
    cluster.copies = VolumeState::Ready;
    cluster.reconnect("b");
    assert_at(&cluster, "b", DomainState::Running);
}

#[test]
fn a_failed_restart_keeps_the_replica_and_the_domain_returns_to_its_disks() {
    let mut cluster = protected(&["a", "b"]);
    let uid = cluster.volume("web-0").uid;
    cluster.copies = VolumeState::Failed;
    fence(&mut cluster, "a");
    assert_at(&cluster, "b", DomainState::Failed);
    assert!(doctor(&mut cluster.sim, "failover").contains("no rebuild has succeeded"));
    cluster.reconnect("a");
    assert_eq!(holders(&cluster, "web"), ["b"]);
    let disk = ObservedVolume { uid, pool: "ssd".into(), ..Default::default() };
    cluster.sim.volumes.insert("a".into(), vec![disk]);
    cluster.sim.report("a", Vec::new());
    cluster.sim.settle();
    cluster.work();
    assert_at(&cluster, "a", DomainState::Running);
    assert!(status(&cluster).ready);
}

#[test]
fn a_replica_is_deleted_with_its_policy_but_not_while_it_may_be_the_only_copy() {
    let mut cluster = protected(&["a", "b"]);
    cluster.lose("a");
    change(&mut cluster, |domain| domain.spec.as_mut().unwrap().replica = None);
    cluster.wait(HOUR_MS);
    assert_eq!(holders(&cluster, "web"), ["b"]);
    cluster.reconnect("a");
    let world = cluster.sim.world();
    assert!(cluster.sim.replicas["b"].is_empty() && world.garbage.is_empty());
    assert_eq!(world.load_of(&NodeId::trusted("b")), None);
}

#[test]
fn a_domain_waits_for_its_replicas_node_although_another_has_capacity() {
    let mut cluster = protected(&["a", "b", "c"]);
    cluster.domain("resident", "b", "ssd", |spec| spec.memory_bytes = 4000 * MIB);
    let health = FailoverHealth::of(&cluster.sim.context(&cluster.sim.world()));
    assert_eq!(health.unplaceable, Some((NodeId::trusted("a"), 1)));
    fence(&mut cluster, "a");
    cluster.lose("b");
    declare_dead(&mut cluster);
    assert_at(&cluster, "a", DomainState::Lost);
}

#[test]
fn a_rebuild_recovers_the_disks_that_the_replica_has_and_none_can_be_detached_before() {
    let mut cluster = zfs(&["a", "b", "c"]);
    cluster.domain("web", "a", "ssd", |spec| {
        replicated(spec);
        spec.disks = vec![spec.disks[0].clone(); 3];
    });
    cluster.replica_error = "out of space";
    let added = VolumeRecord { uid: "not copied yet".into(), ..cluster.volume("web-2") };
    assert!(cluster.sim.commit(&Txn::new().put(&added)));
    cluster.wait(MINUTE_MS);
    fence(&mut cluster, "a");
    declare_dead(&mut cluster);
    assert_at(&cluster, "b", DomainState::Failed);
    let detach = |cluster: &mut Obedient, id| {
        cluster.sim.with(|cx| Ok((detach_volume(cx, &VolumeId::trusted(id), "")?, ())))
    };
    assert!(detach(&mut cluster, "web-1").unwrap_err().to_string().contains("the only copy"));
    assert_eq!(rebuild(&mut cluster), "nodes/b");
    let states = ["web-0", "web-1", "web-2"].map(|id| cluster.volume(id).state());
    assert_eq!(states, [VolumeState::Ready, VolumeState::Ready, VolumeState::Failed]);
    detach(&mut cluster, "web-2").unwrap();
}

#[test]
fn an_attached_volume_needs_space_for_its_replica() {
    let mut cluster = protected(&["a", "b"]);
    change(&mut cluster, |domain| domain.set_desired_power(PowerState::Stopped));
    for (mib, fits) in [(100_000, false), (100, true)] {
        let [id, uid, node, domain] = ["data", "data", "a", ""].map(String::from);
        let volume = VolumeRecord {
            id,
            uid,
            node,
            domain,
            size_bytes: mib * MIB,
            ..cluster.volume("web-0")
        };
        assert!(cluster.sim.commit(&Txn::new().put(&volume)));
        let (id, web, how) =
            (VolumeId::trusted("data"), DomainId::trusted("web"), AttachOptions::default());
        let refusal =
            cluster.sim.with(|cx| Ok((attach_volume(cx, &id, &web, &how, "")?, ()))).err();
        assert_eq!(
            refusal.map(|why| why.to_string().contains("its replica")),
            (!fits).then_some(true)
        );
    }
}

#[test]
fn a_full_pool_accepts_a_migration_only_onto_a_complete_replica() {
    for error in ["", "out of space"] {
        let mut cluster = zfs(&["a", "b"]);
        cluster.replica_error = error;
        cluster.domain("web", "a", "ssd", replicated);
        cluster.sim.pools.get_mut("b").unwrap()[1].set_state(PoolState::Filling);
        cluster.work();
        assert_eq!(cluster.sim.migrate("web", "b").is_ok(), error.is_empty());
    }
}

#[test]
fn a_drain_moves_two_replicas_at_a_time() {
    let (mut cluster, ids) = (zfs(&["a", "b", "c"]), ["p", "q", "r", "s", "t"]);
    cluster.lose("c");
    ids.into_iter().for_each(|id| cluster.domain(id, "a", "ssd", replicated));
    cluster.reconnect("c");
    cluster.replica_error = "slow";
    let id = drain(&mut cluster, "b", false);
    cluster.wait(MINUTE_MS);
    let replicas = cluster.sim.level("b").replicas;
    assert_eq!(replicas.iter().filter(|one| !one.peer_address.is_empty()).count(), 3);
    cluster.replica_error = "";
    cluster.work();
    assert_eq!(cluster.sim.operation(&id).state(), OperationState::Succeeded);
    assert_eq!(ids.map(|id| holders(&cluster, id)), [["c"]; 5]);
}

#[test]
fn a_cancelled_migration_leaves_the_replica() {
    let mut cluster = protected(&["a", "b"]);
    let before = cluster.sim.level("b").replicas;
    let operation = cluster.sim.migrate("web", "b").unwrap();
    let level = cluster.sim.level("b");
    assert!(level.volumes[0].replica.is_some() && level.replicas == before);
    cluster.sim.cancel(&operation.id).unwrap();
    cluster.work();
    assert_at(&cluster, "a", DomainState::Running);
    assert!(status(&cluster).ready && cluster.sim.level("b").replicas == before);
}

#[test]
fn a_drain_prefers_the_replicas_node_and_replication_reverses() {
    for (nodes, maintenance, holder) in [
        (&["a", "b"][..], false, "a"),
        (&["a", "b", "c"], true, "a"),
        (&["a", "b", "c"], false, "c"),
    ] {
        let mut cluster = protected(nodes);
        // The fullest node would otherwise be the best fit.
        cluster.domain("resident", nodes[nodes.len() - 1], "ssd", |_| {});
        change(&mut cluster, |domain| domain.set_desired_power(PowerState::Stopped));
        let id = drain(&mut cluster, "a", maintenance);
        let operation = cluster.sim.operation(&id);
        assert_eq!(operation.state(), OperationState::Succeeded, "{operation:?}");
        assert_eq!(operation.status_message.contains("stay on it: 1"), holder == "a");
        assert_at(&cluster, "b", DomainState::Stopped);
        assert!(status(&cluster).ready && holders(&cluster, "web") == [holder]);
    }
}

#[test]
fn a_drained_nodes_replica_protects_its_domain_until_the_next_is_complete() {
    for source_fails in [false, true] {
        let mut cluster = protected(&["a", "b", "c"]);
        cluster.replica_error = "connection reset";
        let id = drain(&mut cluster, "b", false);
        cluster.wait(5 * MINUTE_MS);
        assert!(cluster.sim.operation(&id).status_message.contains("waiting for replicas"));
        assert!(status(&cluster).ready && holders(&cluster, "web") == ["b"]);
        if source_fails {
            fence(&mut cluster, "a");
            assert_at(&cluster, "b", DomainState::Running);
        }
        cluster.replica_error = "";
        cluster.work();
        assert_eq!(cluster.sim.operation(&id).state(), OperationState::Succeeded);
        assert!(status(&cluster).ready && holders(&cluster, "web") == ["c"]);
    }
}

#[test]
fn a_replica_outlasts_a_reboot_and_is_replaced_after_a_longer_loss() {
    let mut cluster = protected(&["a", "b", "c"]);
    cluster.lose("b");
    cluster.wait(9 * MINUTE_MS);
    assert!(status(&cluster).node == "nodes/b" && !cluster.sim.domain("web").lease_confirmed);
    cluster.wait(MINUTE_MS);
    assert!(status(&cluster).node == "nodes/c" && cluster.sim.domain("web").lease_confirmed);
    cluster.reconnect("b");
    assert_eq!(holders(&cluster, "web"), ["c"]);
}

#[test]
fn replicas_spread_within_the_placement_rules() {
    let member = |together| {
        move |spec: &mut DomainSpec| {
            replicated(spec);
            let groups = vec![GroupRule { group: "shop".into(), together, ..Default::default() }];
            spec.placement = Some(PlacementRules { groups, ..Default::default() });
        }
    };
    let mut cluster = zfs(&["a", "b", "c"]);
    ["one", "two"].into_iter().for_each(|id| cluster.domain(id, "a", "ssd", member(true)));
    cluster.domain("free", "a", "ssd", replicated);
    assert_eq!(["one", "two", "free"].map(|id| holders(&cluster, id)), [["b"], ["b"], ["c"]]);

    let mut cluster = zfs(&["a", "b", "c"]);
    cluster.domain("resident", "c", "ssd", |spec| spec.memory_bytes = 2048 * MIB);
    cluster.domain("one", "b", "ssd", member(false));
    cluster.domain("two", "a", "ssd", member(false));
    assert_eq!(holders(&cluster, "two"), ["c"]);
}

#[test]
fn a_replica_follows_its_domains_location() {
    let mut cluster = protected(&["a", "b", "c"]);
    for id in ["a", "c"] {
        let mut node = cluster.sim.node(id);
        node.labels.insert("location".into(), "north".into());
        assert!(cluster.sim.commit(&Txn::new().put(&node)));
    }
    change(&mut cluster, |domain| {
        domain.spec.as_mut().unwrap().location = "locations/north".into()
    });
    assert_eq!(holders(&cluster, "web"), ["c"]);
}

#[test]
fn stock_and_creation_count_both_copies() {
    let mut cluster = zfs(&["a", "b", "c"]);
    // Two disks, and the reserve for backups.
    cluster.sim.pools.get_mut("b").unwrap()[1].size_bytes = 3072 * MIB;
    cluster.sim.pools.get_mut("c").unwrap()[1].set_kind(PoolKind::Lvm);
    cluster.work();
    for left in [2, 1, 0] {
        let (view, size_bytes) = (cluster.sim.cluster_view(), 1024 * MIB);
        let stock = count_replicated_stock(
            &view,
            view.nodes.keys(),
            Resources::default(),
            ("ssd", size_bytes),
        );
        assert_eq!(stock, (left, Limit::Disk));
        let mut new = new_domain(&format!("vm{left}"), None);
        new.spec.disks = vec![Disk { pool: "ssd".into(), size_bytes, ..Disk::default() }];
        replicated(&mut new.spec);
        let refusal = cluster.sim.with(|cx| create_domain(cx, &new).map(split)).err();
        assert_eq!(
            refusal.map(|why| why.to_string().contains("for the replica")),
            (left == 0).then_some(true)
        );
    }
}

#[test]
fn a_policy_without_zfs_is_reported() {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.sim.raise_version();
    cluster.domain("web", "a", "ssd", |_| {});
    change(&mut cluster, |domain| replicated(domain.spec.as_mut().unwrap()));
    let monitor = &mut OverdueMonitor::default();
    watch(&mut cluster.sim, monitor, "replicas");
    cluster.wait(3 * MINUTE_MS);
    assert!(watch(&mut cluster.sim, monitor, "replicas").contains("a: has no ZFS pool ssd"));
}

#[test]
fn staff_can_rebuild_from_a_replica_that_predates_a_transfer() {
    let mut cluster = protected(&["a", "b"]);
    cluster.lose("a");
    let now = cluster.sim.now.clock_ms;
    change(&mut cluster, |domain| domain.transfer_clock_ms = now);
    assert_eq!(cluster.sim.level("b").replicas[0].owner_generation, now);
    declare_dead(&mut cluster);
    assert_eq!(rebuild(&mut cluster), "");
    cluster.sim.with(|cx| rebuild_node_with(cx, &NodeId::trusted("a"), true)).unwrap();
    cluster.work();
    assert_at(&cluster, "b", DomainState::Running);
}

#[test]
fn a_replica_is_not_ready_while_its_pool_has_failed() {
    let mut cluster = protected(&["a", "b"]);
    for state in [PoolState::Failed, PoolState::Ready] {
        cluster.sim.pools.get_mut("b").unwrap()[1].set_state(state);
        cluster.wait(1000);
        let readiness = [status(&cluster).ready, cluster.sim.domain("web").lease_confirmed];
        assert_eq!(readiness, [state == PoolState::Ready; 2]);
    }
}
