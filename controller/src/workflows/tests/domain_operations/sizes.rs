//! The time at which a resize takes effect, and its status messages.

use drover_proto::agent::v1::FilesystemGrowth as Growth;

use super::*;

/// Reports the domain as running in a VMM that can exit on reboot.
fn runs(sim: &mut SimCluster) {
    let epoch = sim.domain("vm").epoch;
    let said = ObservedDomain { can_end_at_reboot: true, ..sim.observed("vm", epoch, S::Running) };
    report(sim, said);
}

fn message(sim: &SimCluster, operation: &OperationRecord) -> String {
    sim.operation(&operation.id).status_message
}

fn ends_at_reboot(sim: &SimCluster) -> bool {
    let Some(Role::Owner(owner)) = sim.assignment("a", "vm").unwrap().role else { panic!() };
    owner.end_at_reboot
}

fn to_1_gib() -> Resize {
    Resize { vcpus: 2, memory_bytes: GIB, ..Resize::default() }
}

fn size(sim: &SimCluster) -> (u32, u64) {
    let spec = sim.domain("vm").spec.unwrap();
    (spec.vcpus, spec.memory_bytes)
}

#[test]
fn a_guest_that_reboots_gets_its_new_size() {
    let mut sim = running();
    runs(&mut sim);
    assert!(!ends_at_reboot(&sim));
    let begun = resize(&mut sim, to_1_gib()).unwrap();
    assert_eq!(outcome(&sim, &begun), DONE);
    assert_eq!(message(&sim, &begun), "2 vCPUs and 1 GiB after the next start or reboot");
    assert!(ends_at_reboot(&sim) && size(&sim) == (1, 256 * MIB));

    // An agent that does not know of the new size yet may start the domain by itself.
    let rebooted = sim.observed("vm", 1, S::Stopped).because(ExitReason::Reboot, "");
    let before = sim.state.revision() - 1;
    sim.report_knowing("a", before, vec![rebooted.clone()]);
    sim.settle();
    assert_eq!(sim.domain("vm").epoch, 1);
    report(&mut sim, rebooted.clone());
    let domain = sim.domain("vm");
    assert_eq!((domain.epoch, domain.start_generation), (2, 2));
    assert_eq!((domain.state(), size(&sim)), (DomainState::Starting, (2, GIB)));
    assert!(!ends_at_reboot(&sim) && sim.events().contains(&"DOMAIN_RESTARTED".into()));
    // Reports of the previous run are ignored.
    report(&mut sim, rebooted);
    assert_eq!(sim.domain("vm").epoch, 2);
    runs(&mut sim);
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
}

/// Every start applies the pending size, including one after a host reboot.
#[test]
fn a_host_that_reboots_starts_it_with_its_new_size() {
    let mut sim = running();
    runs(&mut sim);
    resize(&mut sim, to_1_gib()).unwrap();
    sim.hello("a", "boot-2");
    assert_eq!((sim.domain("vm").epoch, size(&sim)), (2, (2, GIB)));
}

/// With a stop-on-reboot policy, the new size applies at the next start.
#[test]
fn a_guest_that_stops_at_a_reboot_stays_off() {
    let mut sim = running();
    let mut domain = sim.domain("vm");
    domain.spec.as_mut().unwrap().set_on_reboot(RestartPolicy::Stop);
    assert!(sim.commit(&Txn::new().put(&domain)));
    runs(&mut sim);
    resize(&mut sim, to_1_gib()).unwrap();
    says(&mut sim, S::Stopped, ExitReason::Reboot);
    assert_eq!((sim.domain("vm").state(), size(&sim)), (DomainState::Stopped, (1, 256 * MIB)));
    start(&mut sim, false);
    assert_eq!(size(&sim), (2, GIB));
}

/// An older VMM reboots its guest in place, with the old size.
#[test]
fn older_vmm_needs_a_stop_and_start_to_resize() {
    let mut sim = running();
    let begun = resize(&mut sim, to_1_gib()).unwrap();
    let said = message(&sim, &begun);
    assert!(said.starts_with("2 vCPUs and 1 GiB after the next stop and start"), "{said}");
    says(&mut sim, S::Running, ExitReason::Unspecified);
    let reason = sim.domain("vm").state_reason;
    assert!(reason.starts_with("stop and start the domain to apply its new size"), "{reason}");
    // Revert the pending change.
    let same = Resize { vcpus: 1, memory_bytes: 256 * MIB, ..Resize::default() };
    let begun = resize(&mut sim, same).unwrap();
    assert_eq!(message(&sim, &begun), "now has 1 vCPU and 256 MiB");
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(sim.domain("vm").state_reason, "");
}

fn to_3_gib(sim: &mut SimCluster) -> OperationRecord {
    let disks = vec![DiskResize { size_bytes: 3 * GIB, ..DiskResize::default() }];
    let begun = resize(sim, Resize { disks, ..Resize::default() }).unwrap();
    volumes(sim, VolumeState::Ready);
    begun
}

/// Reports the status of the filesystem resize on the domain's disk.
fn grows(sim: &mut SimCluster, growth: Growth, growth_message: &str) {
    let serial = sim.assignment("a", "vm").unwrap().disks[0].serial.clone();
    let growth_message = growth_message.into();
    let disk = ObservedDisk { serial, detaching: false, growth: growth.into(), growth_message };
    let said = sim.observed("vm", 1, S::Running);
    report(sim, ObservedDomain { disks: vec![disk], disks_known: true, ..said });
}

#[test]
fn a_grown_disk_waits_for_its_filesystem() {
    let by_hand = "run in the guest: growpart /dev/vda 1 && resize2fs /dev/vda1, or reboot the \
                   guest so that cloud-init grows the filesystem";
    for (growth, said, expected) in [
        (Growth::Grown, "/ has 3 GiB now", "/ has 3 GiB now".to_owned()),
        (Growth::Unspecified, "", format!("volumes/vm-0 is now 3 GiB; {by_hand}")),
        (
            Growth::NotGrown,
            "no agent runs",
            format!(
                "volumes/vm-0 is now 3 GiB, but its filesystem has not grown: no agent runs; {by_hand}"
            ),
        ),
    ] {
        let mut sim = running();
        let begun = to_3_gib(&mut sim);
        grows(&mut sim, Growth::Asking, "");
        assert_eq!(outcome(&sim, &begun).0, OperationState::Running);
        grows(&mut sim, growth, said);
        assert_eq!((outcome(&sim, &begun), message(&sim, &begun)), (DONE, expected));
        assert!(sim.domain("vm").operation.is_empty());
    }
}

/// I3: covers a guest that never responds, and one that stops during the resize.
#[test]
fn a_grown_disk_does_not_wait_for_long() {
    let mut sim = running();
    let begun = to_3_gib(&mut sim);
    for _ in 0..6 {
        grows(&mut sim, Growth::Asking, "");
        assert_eq!(outcome(&sim, &begun).0, OperationState::Running);
        sim.pass_time(10_000);
    }
    sim.pass_time(1);
    grows(&mut sim, Growth::Asking, "");
    assert_eq!(outcome(&sim, &begun), DONE);
    assert!(message(&sim, &begun).contains("is still growing"), "{}", message(&sim, &begun));

    let mut sim = running();
    let begun = to_3_gib(&mut sim);
    grows(&mut sim, Growth::Asking, "");
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert!(message(&sim, &begun).contains("when the guest boots"), "{}", message(&sim, &begun));
}
