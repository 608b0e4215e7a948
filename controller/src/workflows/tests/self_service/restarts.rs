//! Restarts, alone and around a reinstall or a snapshot restore.

use drover_proto::v1::{Contract, Disk, PowerState, Suspension};
use drover_types::SnapshotId;

use super::*;
use crate::model::ImageVersion;
use crate::workflows::domain::media::insert_medium;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_and_start};
use crate::workflows::domain::restart::restart_domain;
use crate::workflows::domain::snapshot::{create_snapshot, delete_snapshot, restore_with_restart};

fn reinstall(cluster: &mut Obedient, name: &str) -> Result<OperationRecord, Reason> {
    let seed = CloudInit { host_name: "new".into(), ..CloudInit::default() };
    let reinstall =
        Reinstall { image: Some(image(name)), cloud_init: Some(seed), ..<_>::default() };
    cluster.begin(|cx, id| Ok(reinstall_and_start(cx, id, &reinstall)?.accepted))
}

fn monday() -> SnapshotId {
    SnapshotId::trusted("monday")
}

#[test]
fn a_restart_ends_running_under_a_new_epoch() {
    let mut cluster = cluster();
    for is_stopped in [false, true] {
        if is_stopped {
            cluster.stop();
        }
        let epoch = cluster.vm().epoch;
        cluster.run(|cx, id| restart_domain(cx, id, 60_000, false));
        assert_eq!((cluster.vm().state(), cluster.vm().epoch), (DomainState::Running, epoch + 1));
    }
}

#[test]
fn a_guest_that_shuts_down_after_its_restart_has_timed_out_starts_again() {
    let mut cluster = cluster();
    let epoch = cluster.vm().epoch;
    let restart = cluster.begin(|cx, id| restart_domain(cx, id, 60_000, false)).unwrap();
    assert!(cluster.sim.world().should_run(&cluster.vm()));
    cluster.sim.pass_time(3_600_000);
    cluster.sim.settle();
    assert_eq!(cluster.sim.operation(&restart.id).state(), OperationState::Failed);
    cluster.reconnect("a");
    let mut stopped = cluster.sim.observed("vm", epoch, ObservedState::Stopped);
    stopped.set_exit_reason(drover_proto::v1::ExitReason::Shutdown);
    cluster.sim.report("a", vec![stopped]);
    cluster.sim.settle();
    assert_eq!(cluster.vm().desired_power(), PowerState::Running);
    assert!(cluster.vm().epoch > epoch);
}

#[test]
fn a_hard_reset_ends_the_grace_period_of_a_restart() {
    let mut cluster = cluster();
    let first = cluster.begin(|cx, id| restart_domain(cx, id, 3_600_000, false)).unwrap();
    let again = cluster.begin(|cx, id| restart_domain(cx, id, 1000, false));
    assert_eq!((again, cluster.vm().grace_ms), (Err(Reason::OperationRunning), 3_600_000));
    let forced = cluster.begin(|cx, id| restart_domain(cx, id, 0, false)).unwrap();
    assert_eq!((&forced.id, cluster.vm().grace_ms), (&first.id, 0));
    cluster.assert_ends(&first, SUCCEEDED);
}

#[test]
fn a_boot_from_cd_is_checked_before_the_stop_and_applies_once() {
    let mut cluster = cluster();
    let from_cd = |cx: &Context<'_>, id: &DomainId| restart_domain(cx, id, 0, true);
    assert_eq!(cluster.begin(from_cd), Err(Reason::InvalidField), "machine version 1");
    cluster.edit(|vm| vm.machine_version = 4);
    let mut node = cluster.sim.node("a");
    node.machine_version = 4;
    assert!(cluster.sim.commit(&Txn::new().put(&node)));
    let policy = drover_proto::v1::ClusterPolicy { machine_version: 4, ..Default::default() };
    let row = crate::model::ClusterRecord { policy: Some(policy), ..Default::default() };
    assert!(cluster.sim.commit(&Txn::new().put(&row)));
    assert_eq!(cluster.begin(from_cd), Err(Reason::WrongState), "the drives are empty");
    assert_eq!(cluster.vm().state(), DomainState::Running);

    cluster.run(|cx, id| insert_medium(cx, id, &image("installer"), 1));
    let restart = cluster.begin(from_cd).unwrap();
    cluster.round();
    assert!(cluster.vm().boot_from_cd);
    cluster.assert_ends(&restart, SUCCEEDED);
    assert!(!cluster.vm().boot_from_cd);
}

#[test]
fn a_reinstall_installs_the_version_that_its_stable_name_had_and_starts() {
    let mut cluster = cluster();
    cluster.sim.raise_version();
    let publish = |cluster: &mut Obedient, number: u64| {
        let version = ImageVersion { entry: "alma".into(), number, ..Default::default() };
        let id = format!("alma-20260101-{number}");
        let image = ImageRecord { id, size_bytes: MIB, version: Some(version), ..<_>::default() };
        assert!(cluster.sim.commit(&Txn::new().put(&image)));
    };
    publish(&mut cluster, 1);
    let old = cluster.volume("vm-0");
    let operation = reinstall(&mut cluster, "alma").unwrap();
    assert_eq!((cluster.volume("vm-0"), cluster.vm().grace_ms), (old, 0), "it has not stopped yet");
    publish(&mut cluster, 2);
    cluster.assert_ends(&operation, SUCCEEDED);
    assert_eq!(cluster.volume("vm-0").image, "alma-20260101-1");
    assert_eq!(cluster.assigned().spec.unwrap().cloud_init.unwrap().host_name, "new");
    assert_eq!(cluster.vm().state(), DomainState::Running);

    cluster.stop();
    let operation = reinstall(&mut cluster, "alma").unwrap();
    cluster.assert_ends(&operation, SUCCEEDED);
    assert_eq!(cluster.volume("vm-0").image, "alma-20260101-2");
    assert_eq!(cluster.vm().state(), DomainState::Running);
}

#[test]
fn a_guest_with_a_disk_that_stays_may_shut_down() {
    let mut cluster = cluster();
    cluster.edit(|vm| vm.spec.as_mut().unwrap().disks.push(Disk::default()));
    reinstall(&mut cluster, "debian").unwrap();
    assert_eq!(cluster.vm().grace_ms, 60_000);
}

#[test]
fn a_reinstall_that_cannot_work_does_not_stop_the_guest() {
    let mut cluster = cluster();
    let before = cluster.vm();
    assert_eq!(reinstall(&mut cluster, "large"), Err(Reason::InvalidField));
    assert_eq!(reinstall(&mut cluster, "none"), Err(Reason::NotFound));
    assert_eq!(cluster.vm(), before);
}

#[test]
fn a_change_that_is_refused_or_cancelled_halfway_leaves_the_guest_running_unchanged() {
    let mut cluster = cluster();
    cluster.run(|cx, id| create_snapshot(cx, &monday(), id));
    let (disk, seed) = (cluster.volume("vm-0"), cluster.vm().spec);

    let cancelled = reinstall(&mut cluster, "debian").unwrap();
    cluster.sim.cancel(&cancelled.id).unwrap();
    cluster.assert_ends(&cancelled, (OperationState::Cancelled, "CANCELLED"));

    let restore = cluster.begin(|cx, _| restore_with_restart(cx, &monday(), &[])).unwrap();
    cluster.sim.with(|cx| Ok((delete_snapshot(cx, &monday(), "")?, ()))).unwrap();
    cluster.assert_ends(&restore, (OperationState::Failed, "NOT_FOUND"));

    let without_image = reinstall(&mut cluster, "debian").unwrap();
    assert!(cluster.sim.commit(&Txn::new().delete::<ImageRecord>("debian")));
    cluster.assert_ends(&without_image, (OperationState::Failed, "NOT_FOUND"));

    let vm = cluster.vm();
    assert_eq!((vm.state(), vm.spec, cluster.volume("vm-0")), (DomainState::Running, seed, disk));
}

#[test]
fn a_suspension_prevents_the_change_and_the_domain_starts_after_it() {
    let mut cluster = cluster();
    let disk = cluster.volume("vm-0");
    let operation = reinstall(&mut cluster, "debian").unwrap();
    let suspended = Contract { suspension: Some(Suspension::default()), ..Contract::default() };
    cluster.edit(|vm| vm.contract = Some(Box::new(suspended)));
    cluster.assert_ends(&operation, (OperationState::Failed, "SUSPENDED"));
    assert_eq!((cluster.vm().state(), cluster.volume("vm-0")), (DomainState::Stopped, disk));
    cluster.edit(|vm| vm.contract = Some(Box::default()));
    cluster.work();
    assert_eq!(cluster.vm().state(), DomainState::Running);
}

#[test]
fn a_stop_that_a_lost_node_never_confirms_is_withdrawn() {
    let mut cluster = cluster();
    let disk = cluster.volume("vm-0");
    let operation = reinstall(&mut cluster, "debian").unwrap();
    cluster.lose("a");
    cluster.wait(10 * 60_000);
    cluster.assert_ends(&operation, (OperationState::Failed, "DEADLINE_EXCEEDED"));
    assert_eq!(cluster.vm().desired_power(), PowerState::Running);
    cluster.reconnect("a");
    assert_eq!((cluster.vm().state(), cluster.volume("vm-0")), (DomainState::Running, disk));
}

#[test]
fn a_snapshot_restore_keeps_the_power_state_also_from_another_node() {
    for (state, is_elsewhere) in
        [(DomainState::Running, false), (DomainState::Running, true), (DomainState::Stopped, false)]
    {
        let mut cluster = cluster();
        cluster.run(|cx, id| create_snapshot(cx, &monday(), id));
        if state == DomainState::Stopped {
            cluster.stop();
        }
        if is_elsewhere {
            let mut snapshot = cluster.sim.world().snapshots["monday"].value.clone();
            snapshot.node = "b".into();
            cluster.fleet.node_mut("b").assumes_data = true;
            // The snapshot's copy to the domain's node never finishes.
            cluster.copies = VolumeState::Creating;
            assert!(cluster.sim.commit(&Txn::new().put(&snapshot)));
        }
        let uid = cluster.volume("vm-0").uid;
        cluster.run(|cx, _| restore_with_restart(cx, &monday(), &[]));
        assert_eq!(cluster.vm().state(), state);
        assert_ne!(cluster.volume("vm-0").uid, uid);
    }
}

#[test]
fn a_reinstall_from_an_unreachable_image_is_refused() {
    let mut cluster = cluster();
    cluster.lose("b");
    let (id, digest, nodes) = ("far".into(), "f".repeat(64), vec!["b".into()]);
    let far = ImageRecord { id, digest, nodes, size_bytes: MIB, ..ImageRecord::default() };
    assert!(cluster.sim.commit(&Txn::new().put(&far)));
    let before = cluster.vm();
    assert_eq!(reinstall(&mut cluster, "far"), Err(Reason::NodeLost));
    assert_eq!(cluster.vm(), before);
}

#[test]
fn a_guest_starts_without_a_command_when_its_hosts_fault_has_ended() {
    let mut cluster = cluster();
    let host = cluster.fleet.node_mut("a");
    host.power_off();
    host.power_on();
    host.fault = "pool ssd is missing".into();
    cluster.sim.hello("a", "boot-2");
    cluster.wait(3_600_000);
    let vm = cluster.vm();
    assert_eq!(
        (vm.state(), vm.state_reason.as_str()),
        (DomainState::Starting, "pool ssd is missing")
    );
    cluster.fleet.node_mut("a").fault.clear();
    cluster.wait(1000);
    assert_eq!(cluster.vm().state(), DomainState::Running);
}
