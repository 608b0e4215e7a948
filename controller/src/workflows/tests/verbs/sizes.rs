//! When a resized domain has its new size, and what its owner is told of that.

use super::*;
use drover_proto::agent::v1::FilesystemGrowth as Growth;

/// The agent says that the domain runs, and that its VMM can end at a reboot.
fn runs(lab: &mut Lab) {
    let epoch = lab.domain("vm").epoch;
    let said = ObservedDomain { can_end_at_reboot: true, ..lab.observed("vm", epoch, S::Running) };
    report(lab, said);
}

fn message(lab: &Lab, operation: &OperationRecord) -> String {
    lab.operation(&operation.id).status_message
}

fn ends_at_reboot(lab: &Lab) -> bool {
    let Some(Role::Owner(owner)) = lab.assignment("a", "vm").unwrap().role else { panic!() };
    owner.end_at_reboot
}

fn to_1_gib() -> Resize {
    Resize { vcpus: 2, memory_bytes: GIB, disks: vec![] }
}

fn size(lab: &Lab) -> (u32, u64) {
    let spec = lab.domain("vm").spec.unwrap();
    (spec.vcpus, spec.memory_bytes)
}

#[test]
fn a_guest_that_reboots_gets_its_new_size() {
    let mut lab = running();
    runs(&mut lab);
    assert!(!ends_at_reboot(&lab));
    let begun = resize(&mut lab, to_1_gib()).unwrap();
    assert_eq!(outcome(&lab, &begun), DONE);
    assert_eq!(message(&lab, &begun), "2 vCPUs and 1 GiB from the next start or reboot on");
    assert!(ends_at_reboot(&lab) && size(&lab) == (1, 256 * MIB));

    // An agent that does not know of the new size yet may start the domain by itself.
    let rebooted = lab.observed("vm", 1, S::Stopped).because(ExitReason::Reboot, "");
    let before = lab.state.revision() - 1;
    lab.report_knowing("a", before, vec![rebooted.clone()]);
    lab.settle();
    assert_eq!(lab.domain("vm").epoch, 1);
    report(&mut lab, rebooted.clone());
    let domain = lab.domain("vm");
    assert_eq!((domain.epoch, domain.start_generation), (2, 2));
    assert_eq!((domain.state(), size(&lab)), (DomainState::Starting, (2, GIB)));
    assert!(!ends_at_reboot(&lab) && lab.events().contains(&"DOMAIN_RESTARTED".into()));
    // The run before says nothing of this one.
    report(&mut lab, rebooted);
    assert_eq!(lab.domain("vm").epoch, 2);
    runs(&mut lab);
    assert_eq!(lab.domain("vm").state(), DomainState::Running);
}

/// So does one whose host has rebooted: each start has the new size.
#[test]
fn a_host_that_reboots_starts_it_with_its_new_size() {
    let mut lab = running();
    runs(&mut lab);
    resize(&mut lab, to_1_gib()).unwrap();
    lab.hello("a", "boot-2");
    assert_eq!((lab.domain("vm").epoch, size(&lab)), (2, (2, GIB)));
}

/// Its policy is to stop when it reboots: it gets the size with its next start.
#[test]
fn a_guest_that_stops_at_a_reboot_stays_off() {
    let mut lab = running();
    let mut domain = lab.domain("vm");
    domain.spec.as_mut().unwrap().set_on_reboot(RestartPolicy::Stop);
    assert!(lab.commit(&Txn::new().put(&domain)));
    runs(&mut lab);
    resize(&mut lab, to_1_gib()).unwrap();
    says(&mut lab, S::Stopped, ExitReason::Reboot);
    assert_eq!((lab.domain("vm").state(), size(&lab)), (DomainState::Stopped, (1, 256 * MIB)));
    start(&mut lab, false);
    assert_eq!(size(&lab), (2, GIB));
}

/// A VMM of an earlier release restarts its guest by itself, as large as it was.
#[test]
fn a_vmm_that_cannot_end_at_a_reboot_is_to_be_stopped() {
    let mut lab = running();
    let begun = resize(&mut lab, to_1_gib()).unwrap();
    let said = message(&lab, &begun);
    assert!(said.starts_with("2 vCPUs and 1 GiB from the next start on: stop it first"), "{said}");
    says(&mut lab, S::Running, ExitReason::Unspecified);
    let reason = lab.domain("vm").state_reason;
    assert!(reason.starts_with("stop and start it for its new size"), "{reason}");
    // Taken back.
    let same = Resize { vcpus: 1, memory_bytes: 256 * MIB, disks: vec![] };
    let begun = resize(&mut lab, same).unwrap();
    assert_eq!(message(&lab, &begun), "has 1 vCPU and 256 MiB");
    says(&mut lab, S::Running, ExitReason::Unspecified);
    assert_eq!(lab.domain("vm").state_reason, "");
}

fn to_3_gib(lab: &mut Lab) -> OperationRecord {
    let disks = vec![DiskResize { size_bytes: 3 * GIB, ..DiskResize::default() }];
    let begun = resize(lab, Resize { disks, ..Resize::default() }).unwrap();
    volumes(lab, VolumeState::Ready);
    begun
}

/// The agent says what became of the filesystem on the domain's disk.
fn grows(lab: &mut Lab, growth: Growth, growth_message: &str) {
    let serial = lab.assignment("a", "vm").unwrap().disks[0].serial.clone();
    let growth_message = growth_message.into();
    let disk = ObservedDisk { serial, detaching: false, growth: growth.into(), growth_message };
    let said = lab.observed("vm", 1, S::Running);
    report(lab, ObservedDomain { disks: vec![disk], disks_known: true, ..said });
}

#[test]
fn a_grown_disk_waits_for_its_filesystem() {
    let by_hand = "type in the guest: growpart /dev/vda 1 && resize2fs /dev/vda1, or reboot it, \
                   and cloud-init grows the filesystem";
    for (growth, said, expected) in [
        (Growth::Grown, "/ has 3 GiB now", "/ has 3 GiB now".to_owned()),
        (Growth::Unspecified, "", format!("volumes/vm-0 has 3 GiB; {by_hand}")),
        (
            Growth::NotGrown,
            "no agent runs",
            format!(
                "volumes/vm-0 has 3 GiB, its filesystem has not grown: no agent runs; {by_hand}"
            ),
        ),
    ] {
        let mut lab = running();
        let begun = to_3_gib(&mut lab);
        grows(&mut lab, Growth::Asking, "");
        assert_eq!(outcome(&lab, &begun).0, OperationState::Running);
        grows(&mut lab, growth, said);
        assert_eq!((outcome(&lab, &begun), message(&lab, &begun)), (DONE, expected));
        assert!(lab.domain("vm").operation.is_empty());
    }
}

/// I3: a guest that never says, and one that has stopped meanwhile.
#[test]
fn a_grown_disk_does_not_wait_for_long() {
    let mut lab = running();
    let begun = to_3_gib(&mut lab);
    for _ in 0..6 {
        grows(&mut lab, Growth::Asking, "");
        assert_eq!(outcome(&lab, &begun).0, OperationState::Running);
        lab.pass_time(10_000);
    }
    lab.pass_time(1);
    grows(&mut lab, Growth::Asking, "");
    assert_eq!(outcome(&lab, &begun), DONE);
    assert!(message(&lab, &begun).contains("is still growing"), "{}", message(&lab, &begun));

    let mut lab = running();
    let begun = to_3_gib(&mut lab);
    grows(&mut lab, Growth::Asking, "");
    says(&mut lab, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&lab, &begun), DONE);
    assert!(message(&lab, &begun).contains("when the guest boots"), "{}", message(&lab, &begun));
}
