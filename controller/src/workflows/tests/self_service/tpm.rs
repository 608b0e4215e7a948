//! The TPM across changes of the system, restores and transfers.

use drover_proto::store::v1::PendingSystem;
use drover_proto::v1::{ClusterPolicy, Firmware, SystemSettings};
use drover_types::{NodeId, SnapshotId};

use super::*;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_and_start};
use crate::workflows::domain::set_system::set_system;
use crate::workflows::domain::snapshot::{create_snapshot, restore_with_restart};
use crate::workflows::node::{policy, registry};
use crate::workflows::tests::harness::hello;

/// The domain `win` has UEFI and a TPM.
fn with_tpm() -> Obedient {
    let mut cluster = cluster();
    for node in ["a", "b"] {
        let (id, mut hello) = (NodeId::trusted(node), hello(node, "boot-1"));
        (hello.machine_version, hello.supports_failover) = (5, true);
        cluster
            .sim
            .with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ())))
            .unwrap();
    }
    let latest = ClusterPolicy { machine_version: 5, ..Default::default() };
    cluster.sim.with(|cx| Ok((policy::set_policy(cx, &latest, "")?, ()))).unwrap();
    cluster.domain("win", "a", "ssd", |spec| {
        spec.boot =
            Some(drover_proto::v1::Boot { firmware: Firmware::Uefi.into(), ..<_>::default() });
        (spec.tpm, spec.disks[0].image) = (true, "images/debian".into());
    });
    cluster
}

#[track_caller]
fn run(
    cluster: &mut Obedient,
    call: impl FnOnce(&Context<'_>, &DomainId) -> Result<AcceptedOperation, Refusal>,
) {
    cluster.run(|cx, _| call(cx, &DomainId::trusted("win")));
}

fn change(cluster: &mut Obedient, firmware: Firmware, tpm: bool, clear_tpm: bool) {
    let system = Some(SystemSettings { firmware: firmware.into(), tpm, ..Default::default() });
    let pending = PendingSystem { system, clear_tpm, boot_from_cd: false };
    run(cluster, |cx, id| Ok(set_system(cx, id, pending)?.accepted));
}

/// The uid of the volume with the TPM's state.
fn state(cluster: &Obedient) -> String {
    let disks = cluster.sim.domain("win").spec.unwrap().disks;
    let disk = disks.iter().find(|disk| disk.uefi_variables).unwrap();
    cluster.volume(drover_types::VolumeId::bare(&disk.volume)).uid
}

#[test]
fn a_restored_system_has_the_tpm_that_it_had() {
    let (mut cluster, monday) = (with_tpm(), SnapshotId::trusted("monday"));
    let before = cluster.sim.domain("win").spec.unwrap();
    run(&mut cluster, |cx, id| create_snapshot(cx, &monday, id));
    change(&mut cluster, Firmware::Unspecified, false, false);
    run(&mut cluster, |cx, _| restore_with_restart(cx, &monday, &[]));
    let after = cluster.sim.domain("win").spec.unwrap();
    assert_eq!((after.tpm, after.tpm_id, after.boot), (true, before.tpm_id, before.boot));
}

#[test]
fn the_tpm_is_cleared_on_request_and_by_the_first_reinstall_after_a_transfer() {
    let mut cluster = with_tpm();
    let is_cleared_by_reinstall = |cluster: &mut Obedient| {
        let (before, how) =
            (state(cluster), Reinstall { image: Some(image("debian")), ..<_>::default() });
        run(cluster, |cx, id| Ok(reinstall_and_start(cx, id, &how)?.accepted));
        state(cluster) != before
    };
    assert!(!is_cleared_by_reinstall(&mut cluster));
    let transferred =
        DomainRecord { transfer_clock_ms: cluster.sim.now.clock_ms, ..cluster.sim.domain("win") };
    assert!(cluster.sim.commit(&Txn::new().put(&transferred)));
    assert!(is_cleared_by_reinstall(&mut cluster));
    assert!(!is_cleared_by_reinstall(&mut cluster));

    for clear_tpm in [false, true] {
        let before = state(&cluster);
        change(&mut cluster, Firmware::Uefi, true, clear_tpm);
        assert_eq!(state(&cluster) != before, clear_tpm);
    }
}
