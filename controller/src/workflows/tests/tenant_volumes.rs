//! A tenant's volume that is attached to a domain on another node, or by the operation that creates
//! either of them.

use drover_proto::store::v1::PendingAttachment;
use drover_proto::v1::{Disk, DomainState, OperationState, RestoreAsDomain, Tenant, VolumeState};
use drover_types::{BackupId, DomainId, NodeId, SnapshotId, TenantId, VolumeId};

use super::harness::{MIB, limits, new_domain, split};
use super::obedient::Obedient;
use crate::model::{OperationRecord, VolumeRecord, volume_tenant};
use crate::workflows::Refusal;
use crate::workflows::account::volume;
use crate::workflows::backup::restore::restore_backup;
use crate::workflows::backup::{manage, recreate};
use crate::workflows::billing::tenant;
use crate::workflows::domain::attach::{AttachOptions, attach_volume};
use crate::workflows::domain::create::{NewDomain, create_domain, for_order};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::snapshot::{create_snapshot, restore_with_restart};
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::node::{drain::begin_drain, registry::set_cordon};
use crate::workflows::storage::volumes::{NewVolume, delete_volume};

/// Begins to copy `data` from node a to `vm` on node b. Returns its row before, and the operation.
fn begin_move() -> (Obedient, VolumeRecord, String) {
    let (mut cluster, acme, id) =
        (Obedient::new(&["a", "b"]), TenantId::trusted("acme"), VolumeId::trusted("data"));
    cluster.sim.raise_version();
    cluster.sim.with(|cx| tenant::create(cx, &acme, &Tenant::default())).unwrap();
    cluster
        .domain("vm", "b", "ssd", |spec| drop(spec.labels.insert("tenant".into(), "acme".into())));
    let new = NewVolume {
        id: id.clone(),
        pool: "ssd".into(),
        size_bytes: 1 << 30,
        image: String::new(),
        node: Some(NodeId::trusted("a")),
        domain: None,
    };
    let view = cluster.sim.view();
    cluster.sim.with(|cx| volume::create(cx, &view, &acme, new.clone(), "").map(split)).unwrap();
    cluster.work();
    let (before, vm) = (cluster.volume("data"), DomainId::trusted("vm"));
    cluster
        .sim
        .with(|cx| Ok((attach_volume(cx, &id, &vm, &AttachOptions::default(), "")?, ())))
        .unwrap();
    let deleted = cluster.sim.with(|cx| Ok((delete_volume(cx, &id, "")?, ())));
    std::assert_matches!(deleted, Err(Refusal::Busy { .. }));
    let operation = cluster.sim.domain("vm").operation;
    (cluster, before, operation)
}

#[test]
fn an_interrupted_move_leaves_the_volume_where_it_was() {
    for lost in [None, Some("a"), Some("b")] {
        let (mut cluster, before, operation) = begin_move();
        let sim = &mut cluster.sim;
        match lost {
            None => sim.cancel(&operation).unwrap(),
            Some(node) => {
                sim.observe(node, |seen| seen.connected = false);
                sim.pass_time(sim.settings.lease_ms + 1);
                sim.beat(if node == "a" { "b" } else { "a" });
            }
        }
        sim.settle();
        let expected = lost.map_or(OperationState::Cancelled, |_| OperationState::Failed);
        assert_eq!(sim.operation(&operation).state(), expected, "{lost:?}");
        let world = sim.world();
        assert_eq!(world.volume_copies().count(), 0);
        assert!(world.garbage.values().all(|row| row.value.volume_uid != before.uid));
        assert_eq!(cluster.volume("data"), before);
    }
}

/// Nodes a and b, and the tenant `acme`.
fn cluster() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.sim.raise_version();
    cluster
        .sim
        .with(|cx| tenant::create(cx, &TenantId::trusted("acme"), &Tenant::default()))
        .unwrap();
    cluster
}

/// Begins to create a volume, and with `attach` to attach it to `vm`. Returns the operation.
fn create_volume(cluster: &mut Obedient, id: &str, node: &str, attach: bool) -> String {
    let new = NewVolume {
        id: VolumeId::trusted(id),
        pool: "ssd".into(),
        size_bytes: 1 << 30,
        image: String::new(),
        node: Some(NodeId::trusted(node)),
        domain: None,
    };
    let view = cluster.sim.view();
    let begun = cluster.sim.with(|cx| {
        let begun = volume::create(cx, &view, &TenantId::trusted("acme"), new.clone(), "")?;
        let vm = DomainId::trusted("vm");
        Ok(split(if attach { volume::with_attachment(cx, begun, &vm)? } else { begun }))
    });
    begun.unwrap().id
}

/// Orders `vm` on node b, with the volumes `near` on b and `far` on a. Returns the operation.
fn order(cluster: &mut Obedient, leave_stopped: bool) -> String {
    let attachments = [("near", "b"), ("far", "a")].map(|(id, node)| {
        create_volume(cluster, id, node, false);
        cluster.work();
        let volume_uid = cluster.volume(id).uid;
        PendingAttachment { volume: id.into(), volume_uid, ..PendingAttachment::default() }
    });
    let mut new = new_domain("vm", Some("b"));
    new.leave_stopped = leave_stopped;
    new.spec.labels.insert("tenant".into(), "acme".into());
    new.spec.disks = vec![Disk { pool: "ssd".into(), size_bytes: 8 * MIB, ..Disk::default() }];
    let begun = cluster.sim.with(|cx| {
        let mut begun = create_domain(cx, &new)?;
        begun.txn =
            begun.txn.amend(|it: &mut OperationRecord| it.attachments = attachments.to_vec());
        Ok(split(for_order(begun)))
    });
    begun.unwrap().id
}

/// Also lets time pass, which the copy of a detached volume needs.
fn settle(cluster: &mut Obedient) {
    (0..4).for_each(|_| cluster.wait(100));
}

fn disks(cluster: &Obedient) -> Vec<String> {
    let disks = cluster.sim.domain("vm").spec.unwrap().disks;
    disks.into_iter().skip(1).map(|disk| disk.volume).collect()
}

#[test]
fn an_order_attaches_its_volumes_before_the_first_start() {
    for (leave_stopped, state) in [(false, DomainState::Running), (true, DomainState::Stopped)] {
        let mut cluster = cluster();
        let operation = order(&mut cluster, leave_stopped);
        let deleted =
            cluster.sim.with(|cx| Ok((delete_volume(cx, &VolumeId::trusted("far"), "")?, ())));
        std::assert_matches!(deleted, Err(Refusal::Busy { .. }));
        for _ in 0..50 {
            cluster.sim.pass_time(100);
            cluster.round();
            let is_stopped = cluster.sim.domain("vm").state() == DomainState::Stopped;
            assert!(is_stopped || disks(&cluster).len() == 2);
        }
        assert_eq!(cluster.sim.operation(&operation).state(), OperationState::Succeeded);
        assert_eq!(disks(&cluster), ["volumes/near", "volumes/far"]);
        assert_eq!(cluster.sim.domain("vm").state(), state);
    }
}

#[test]
fn a_failed_order_leaves_its_volumes_detached() {
    for cancels in [false, true] {
        let mut cluster = cluster();
        let operation = order(&mut cluster, false);
        let before = ["near", "far"].map(|id| cluster.volume(id));
        for _ in 0..50 {
            if cluster.sim.world().volume_copies().count() == 0 {
                cluster.round();
            }
        }
        assert_eq!(disks(&cluster), ["volumes/near"]);
        cluster.fleet.faults.migrations = drover_fleet::Outcome::Held;
        match cancels {
            true => cluster.sim.cancel(&operation).unwrap(),
            false => cluster.lose("a"),
        }
        settle(&mut cluster);
        let expected = if cancels { OperationState::Cancelled } else { OperationState::Failed };
        assert_eq!(cluster.sim.operation(&operation).state(), expected);
        assert_eq!((cluster.sim.domain_count(), cluster.sim.world().volumes.size()), (0, 2));
        for old in before {
            let now = cluster.volume(&old.id);
            assert_eq!((now.state(), now.domain.as_str()), (VolumeState::Ready, ""));
            assert_eq!((now.uid, now.node), (old.uid, old.node));
        }
    }
}

#[test]
fn new_volumes_are_attached_in_turn_from_any_node() {
    for stops in [false, true] {
        let mut cluster = cluster();
        cluster.domain("vm", "b", "ssd", |spec| {
            drop(spec.labels.insert("tenant".into(), "acme".into()))
        });
        if stops {
            cluster.sim.with(|cx| stop_domain(cx, &DomainId::trusted("vm"), 0).map(split)).unwrap();
        }
        let operations = [("one", "b"), ("two", "b"), ("far", "a")]
            .map(|(id, node)| create_volume(&mut cluster, id, node, true));
        settle(&mut cluster);
        for operation in operations {
            let operation = cluster.sim.operation(&operation);
            assert_eq!(operation.state(), OperationState::Succeeded, "{operation:?}");
        }
        assert_eq!(disks(&cluster), ["volumes/one", "volumes/two", "volumes/far"]);
    }
}

#[test]
fn a_new_volume_is_deleted_if_its_domain_was_replaced() {
    let mut cluster = cluster();
    let create = |cluster: &mut Obedient| {
        cluster.domain("vm", "b", "ssd", |spec| {
            drop(spec.labels.insert("tenant".into(), "acme".into()))
        });
    };
    create(&mut cluster);
    let operation = create_volume(&mut cluster, "data", "a", true);
    cluster.up.remove("a");
    cluster
        .sim
        .with(|cx| delete_domain(cx, &DomainId::trusted("vm"), "", true).map(split))
        .unwrap();
    cluster.work();
    create(&mut cluster);
    cluster.up.insert("a");
    settle(&mut cluster);
    assert_eq!(cluster.sim.operation(&operation).error.unwrap().reason, "NOT_FOUND");
    assert!(disks(&cluster).is_empty() && !cluster.sim.world().volumes.contains_key("data"));
}

#[test]
fn a_new_volume_is_deleted_if_its_hot_plug_is_not_confirmed() {
    let mut cluster = cluster();
    cluster
        .domain("vm", "b", "ssd", |spec| drop(spec.labels.insert("tenant".into(), "acme".into())));
    let operation = create_volume(&mut cluster, "data", "b", true);
    for _ in 0..20 {
        if cluster.sim.domain("vm").operation != operation {
            cluster.round();
        }
    }
    assert_eq!(disks(&cluster), ["volumes/data"]);
    cluster.lose("b");
    cluster.wait(60_000);
    settle(&mut cluster);
    assert_eq!(cluster.sim.operation(&operation).error.unwrap().reason, "DEADLINE_EXCEEDED");
    assert!(disks(&cluster).is_empty() && !cluster.sim.world().volumes.contains_key("data"));
    assert_eq!(cluster.sim.domain("vm").operation, "");
}

#[test]
fn a_restore_replaces_a_tenants_volume_only_if_the_request_names_it() {
    let (mut cluster, snapshot) = (cluster(), SnapshotId::trusted("monday"));
    cluster
        .domain("vm", "b", "ssd", |spec| drop(spec.labels.insert("tenant".into(), "acme".into())));
    create_volume(&mut cluster, "data", "b", true);
    settle(&mut cluster);
    let vm = DomainId::trusted("vm");
    cluster.sim.with(|cx| create_snapshot(cx, &snapshot, &vm).map(split)).unwrap();
    cluster.work();
    let backup = BackupId::trusted(&cluster.back_up("vm").backup);
    let system = vm.disk_volume(0);
    let uids = |cluster: &Obedient| [system.as_str(), "data"].map(|id| cluster.volume(id).uid);
    for is_backup in [false, true] {
        let restore = |cluster: &mut Obedient, named: &[String]| {
            cluster.sim.with(|cx| match is_backup {
                true => restore_backup(cx, &backup, true, named).map(split),
                false => restore_with_restart(cx, &snapshot, named).map(split),
            })
        };
        let unknown = restore(&mut cluster, &["volumes/other".to_owned()]);
        std::assert_matches!(unknown, Err(Refusal::Invalid { .. }));
        for named in [vec![], vec!["volumes/data".to_owned()]] {
            let before = uids(&cluster);
            let operation = restore(&mut cluster, &named).unwrap().id;
            settle(&mut cluster);
            assert_eq!(cluster.sim.operation(&operation).state(), OperationState::Succeeded);
            let after = uids(&cluster);
            assert_ne!(after[0], before[0]);
            assert_eq!(after[1] == before[1], named.is_empty(), "backup: {is_backup}");
        }
    }
}

#[test]
fn a_recreated_volume_belongs_to_its_tenant_unless_the_restore_fails() {
    let mut cluster = cluster();
    cluster
        .domain("vm", "b", "ssd", |spec| drop(spec.labels.insert("tenant".into(), "acme".into())));
    create_volume(&mut cluster, "data", "b", true);
    settle(&mut cluster);
    let backup = BackupId::trusted(&cluster.back_up("vm").backup);
    for (copies, count) in [(VolumeState::Failed, 1), (VolumeState::Ready, 2)] {
        cluster.copies = copies;
        let begun = cluster.sim.with(|cx| {
            let backup = &manage::complete(cx.world, &backup)?.value;
            let (_, spec) = recreate::request(cx.world, backup, &RestoreAsDomain::default())?;
            let new = NewDomain { spec, ..new_domain("copy", None) };
            recreate::recreate(cx, backup, new, true).map(split)
        });
        begun.unwrap();
        settle(&mut cluster);
        let world = cluster.sim.world();
        let owned = world.volumes.values().filter(|row| volume_tenant(&row.value) == "acme");
        assert_eq!((owned.count(), cluster.sim.domain_count()), (count, count), "{copies:?}");
    }
    assert!(cluster.sim.domain("copy").spec.unwrap().disks[1].volume.starts_with("volumes/acme--"));
}

/// Begins to drain node a, which has the detached volume `data`. Returns the operation.
fn drain_with_volume(cluster: &mut Obedient, maintenance: bool) -> String {
    create_volume(cluster, "data", "a", false);
    settle(cluster);
    let a = NodeId::trusted("a");
    cluster.sim.with(|cx| begin_drain(cx, &a, &limits(), None, maintenance).map(split)).unwrap().id
}

#[test]
fn only_an_ordinary_drain_moves_a_detached_volume() {
    for (maintenance, node) in [(false, "b"), (true, "a")] {
        let mut cluster = cluster();
        let operation = drain_with_volume(&mut cluster, maintenance);
        let before = cluster.volume("data");
        settle(&mut cluster);
        assert_eq!(cluster.sim.operation(&operation).state(), OperationState::Succeeded);
        let after = cluster.volume("data");
        assert_eq!(after, VolumeRecord { node: node.into(), uid: after.uid.clone(), ..before });
        assert_eq!(cluster.sim.world().volumes.size(), 1);
    }
}

#[test]
fn a_cancelled_drain_discards_its_copy_of_a_volume() {
    let mut cluster = cluster();
    let operation = drain_with_volume(&mut cluster, false);
    let before = cluster.volume("data");
    cluster.sim.settle();
    assert_eq!(cluster.sim.world().volume_copies().count(), 1);
    cluster.sim.cancel(&operation).unwrap();
    cluster.sim.settle();
    assert_eq!(cluster.sim.operation(&operation).state(), OperationState::Cancelled);
    assert_eq!((cluster.sim.world().volumes.size(), cluster.volume("data")), (1, before));
}

#[test]
fn a_drain_fails_while_a_detached_volume_cannot_leave() {
    let mut cluster = cluster();
    cluster.sim.with(|cx| set_cordon(cx, &NodeId::trusted("b"), true)).unwrap();
    let operation = drain_with_volume(&mut cluster, false);
    settle(&mut cluster);
    let error = cluster.sim.operation(&operation).error.unwrap();
    assert!(error.message.contains("volumes/data: no other node"), "{error:?}");
}
