//! Tests that no state is reported prematurely: the controller relies on each as a guarantee.

use super::*;
use crate::decide::{Growth, Migration, VmmHistory};
use crate::desired::{DesiredDomain, DomainAssignment, Owner};
use crate::state::records::{OutgoingRecord, Run};
use drover_proto::v1::{DiskLimits, DomainSpec};
use std::time::Duration;

const M: &str = "migration-1";

fn record(ran: bool, incoming: Option<&str>) -> DomainRecord {
    let incoming = incoming.map(str::to_owned);
    let run = Run { epoch: 6, incoming, pid: Some(9), ran, ..Run::default() };
    DomainRecord { epoch: 6, start_generation: Some(1), run: Some(run), ..DomainRecord::default() }
}

fn ended(ran: bool, reason: EndReason) -> End {
    let detail = "why".into();
    End {
        epoch: 6,
        incoming: None,
        ran,
        reason,
        detail,
        ordered: false,
        handover: None,
        clock_offset_seconds: None,
    }
}

fn owner(outgoing: Option<Outgoing>) -> DesiredDomain {
    let power = Power::Running;
    let owner = Owner {
        power,
        grace: Duration::ZERO,
        start_generation: 1,
        end_at_reboot: false,
        boot_from_cd: false,
        outgoing,
    };
    assigned(Role::Owner(owner))
}

fn assigned(role: Role) -> DesiredDomain {
    let spec = DomainSpec::default();
    let (name, disks) = ("domains/web".into(), Vec::new());
    DesiredDomain::Assigned(Box::new(DomainAssignment {
        priority: 0,
        lease_generation: 0,
        name,
        epoch: 6,
        spec,
        role,
        disks,
        rescue: false,
        generation_id: None,
        memory: None,
        seed_slot: None,
        seed_bus: Default::default(),
        instance_id: String::new(),
        password_hashes: Default::default(),
        ignores_user_data_passwords: false,
        cpu: None,
        cpu_name: None,
        boot_size: None,
        machine_version: drover_types::MachineVersion::FIRST,
        tenant: String::new(),
        clock_offset_seconds: 0,
        cpu_credits_full_seconds: 0,
        direct_command_line: None,
        metadata_address: None,
        cause: Default::default(),
    }))
}

fn send(cancel: bool) -> DesiredDomain {
    owner(Some(Outgoing {
        migration_id: M.into(),
        address: String::new(),
        token: String::new(),
        to_epoch: 7,
        limits: None,
        cancel,
    }))
}

fn receive() -> DesiredDomain {
    assigned(Role::Incoming { migration_id: M.into(), token: String::new() })
}

fn report_for(
    record: &DomainRecord,
    vmm: Vmm,
    status: Option<VmmStatus>,
    desired: &DesiredDomain,
) -> ObservedDomain {
    with_disks(&Disks::Ready, record, vmm, status, desired)
}

fn with_disks(
    disks: &Disks,
    record: &DomainRecord,
    vmm: Vmm,
    status: Option<VmmStatus>,
    desired: &DesiredDomain,
) -> ObservedDomain {
    let history = &VmmHistory::default();
    let (record, vmm) = (Some(record), &vmm);
    let (memory, live_disks) = (disks, &[]);
    let facts =
        Facts { record, vmm, desired, history, disks, memory, live_disks, plugged: &[], now_ms: 0 };
    observe(facts, status.as_ref(), None, None).unwrap()
}

/// A wait for disks is reported under the epoch of the pending start.
#[test]
fn unready_disks_are_reported() {
    let to_start = DomainRecord { run: None, ..record(false, None) };
    let waits = Disks::Waiting("waiting for disk 0: copying the image, 40 %".into());
    let fails = Disks::Failed("disk 0: its data is not there".into());
    let say = |disks: &Disks, desired: &DesiredDomain| {
        with_disks(disks, &to_start, Vmm::Gone, None, desired)
    };
    let told = say(&waits, &owner(None));
    assert_eq!((told.state(), told.epoch), (ObservedState::Starting, 6));
    assert!(told.state_reason.ends_with("copying the image, 40 %"));
    let told = say(&fails, &owner(None));
    assert_eq!(told.state(), ObservedState::Failed);
    assert_eq!(told.state_reason, "disk 0: its data is not there");
    // On a destination, the migration fails only once a disk has failed.
    let told = say(&waits, &receive());
    assert_eq!((told.state(), told.migration), (ObservedState::Incoming, None));
    let told = say(&fails, &receive());
    assert_eq!(told.state(), ObservedState::Incoming);
    let migration = told.migration.unwrap();
    assert_eq!(migration.progress(), MigrationProgress::Failed);
    assert!(migration.error.contains("its data is not there"));
    // Disk readiness does not affect the state of a running VMM.
    let (vmm, status) = running();
    let told = with_disks(&fails, &record(true, None), vmm, status, &owner(None));
    assert_eq!(told.state(), ObservedState::Running);
}

fn running() -> (Vmm, Option<VmmStatus>) {
    let vmm = Vmm::Live { state: VmmState::Running, migration: None::<Migration>, handed_to: 0 };
    (vmm, Some(VmmStatus { state: VmmState::Running.into(), ..VmmStatus::default() }))
}

fn progress(observed: &ObservedDomain) -> Option<MigrationProgress> {
    observed.migration.as_deref().map(ObservedMigration::progress)
}

/// A destination whose VMM went away before the guest ran never looks as if it had run.
#[test]
fn a_destination_that_never_ran_is_not_reported_as_having_run() {
    let waiting = record(false, Some(M));
    for vmm in [Vmm::Gone, Vmm::Unresponsive { since_ms: 0, handed_to: 0 }] {
        assert_eq!(report_for(&waiting, vmm, None, &receive()).state(), ObservedState::Incoming);
    }
    let exited = Vmm::Live { state: VmmState::Exited, migration: None, handed_to: 0 };
    assert_eq!(report_for(&waiting, exited, None, &receive()).state(), ObservedState::Incoming);

    let mut gone = DomainRecord { run: None, ..waiting };
    gone.end = Some(End { incoming: Some(M.into()), ..ended(false, EndReason::Killed) });
    let observed = report_for(&gone, Vmm::Gone, None, &receive());
    assert_eq!(progress(&observed), Some(MigrationProgress::Failed));
    assert_eq!(observed.migration.unwrap().error, "why");
    gone.end = Some(End { incoming: Some(M.into()), ..ended(true, EndReason::Crash) });
    let observed = report_for(&gone, Vmm::Gone, None, &receive());
    assert_eq!(progress(&observed), Some(MigrationProgress::Succeeded));
}

/// FAILED guarantees that the guest stays on the source. It is not reported while the VMM may still
/// be migrating, or before its exit is recorded.
#[test]
fn a_source_reports_failure_only_if_handover_is_impossible() {
    let told = |pid| DomainRecord {
        outgoing: Some(OutgoingRecord { migration_id: M.into(), error: None, pid: Some(pid) }),
        ..record(true, None)
    };
    for desired in [send(false), send(true)] {
        for vmm in [Vmm::Gone, Vmm::Unresponsive { since_ms: 0, handed_to: 0 }] {
            for record in [told(9), told(8), record(true, None)] {
                let observed = report_for(&record, vmm.clone(), None, &desired);
                assert_eq!(progress(&observed), Some(MigrationProgress::Unspecified));
            }
        }
        let (vmm, status) = running();
        let observed = report_for(&told(9), vmm, status, &desired);
        assert_eq!(progress(&observed), Some(MigrationProgress::Unspecified));
        let (vmm, status) = running();
        let observed = report_for(&told(8), vmm, status, &desired);
        assert_eq!(progress(&observed), Some(MigrationProgress::Failed), "another VMM");
    }
    let (vmm, status) = running();
    assert_eq!(progress(&report_for(&record(true, None), vmm, status, &send(false))), None);
    let (vmm, status) = running();
    let observed = report_for(&record(true, None), vmm, status, &send(true));
    assert_eq!(progress(&observed), Some(MigrationProgress::Failed), "cancelled before it began");

    let mut gone = DomainRecord { run: None, ..told(9) };
    gone.end = Some(ended(true, EndReason::Crash));
    let observed = report_for(&gone, Vmm::Gone, None, &send(false));
    assert_eq!(progress(&observed), Some(MigrationProgress::Failed));
    let handover = Handover { migration_id: M.into(), to_epoch: 7 };
    gone.end = Some(End { handover: Some(handover), ..ended(true, EndReason::HostRebooted) });
    for desired in [send(false), send(true), DesiredDomain::Unknown] {
        let observed = report_for(&gone, Vmm::Gone, None, &desired);
        assert_eq!(progress(&observed), Some(MigrationProgress::HandedOver));
        assert_eq!(observed.state(), ObservedState::HandedOver);
    }
}

/// A source that is being stopped after its handover is never reported as running.
#[test]
fn an_unresponsive_source_still_reports_its_handover() {
    let silent = Vmm::Unresponsive { since_ms: 0, handed_to: 7 };
    for desired in [send(false), DesiredDomain::Absent, DesiredDomain::Unknown] {
        let observed = report_for(&record(true, None), silent.clone(), None, &desired);
        assert_eq!(observed.state(), ObservedState::HandedOver);
    }
}

/// Each exit reason maps to the matching reported state.
#[test]
fn exit_reasons_map_to_states() {
    use ObservedState::{Failed, Stopped};
    for (reason, state, exit) in [
        (EndReason::Shutdown, Stopped, ExitReason::Shutdown),
        (EndReason::Reboot, Stopped, ExitReason::Reboot),
        (EndReason::Crash, Failed, ExitReason::Crash),
        (EndReason::Killed, Failed, ExitReason::Killed),
        (EndReason::Error, Failed, ExitReason::Error),
        (EndReason::HostRebooted, Stopped, ExitReason::Killed),
    ] {
        let end = Some(ended(true, reason));
        let record = DomainRecord { run: None, end, ..record(true, None) };
        let observed = report_for(&record, Vmm::Gone, None, &owner(None));
        assert_eq!((observed.state(), observed.exit_reason()), (state, exit), "{reason:?}");
        assert_eq!(observed.state_reason, "why");
    }
}

/// The controller waits for the growth result, so none is reported until the guest has been
/// notified of the latest disk size.
#[test]
fn filesystem_growth_refers_to_the_latest_disk_size() {
    use FilesystemGrowth::{Asking, Grown, NotGrown, Unspecified};
    let disk = |size_bytes| LiveDisk {
        volume: "v".into(),
        serial: "root".into(),
        slot: None,
        limits: DiskLimits::default(),
        size_bytes,
    };
    let growth = |outcome| Growth { disk_bytes: 2, outcome };
    let grown = || growth(Some(Ok("/ has 2 GiB now".into())));
    for (what, told, growth, volume, expected, words) in [
        ("has not grown", Some(2), None, 2, Unspecified, ""),
        ("not told yet", Some(1), None, 2, Asking, ""),
        ("another agent's disk", None, None, 2, Asking, ""),
        ("told", Some(2), Some(growth(None)), 2, Asking, ""),
        ("has grown", Some(2), Some(grown()), 2, Grown, "/ has 2 GiB now"),
        ("could not", Some(2), Some(growth(Some(Err("why".into())))), 2, NotGrown, "why"),
        ("has grown, and its volume again", Some(2), Some(grown()), 3, Asking, ""),
    ] {
        let history = &VmmHistory {
            applied_disks: told.map(|size| vec![disk(size)]),
            growth: growth.map(|growth| ("root".to_owned(), growth)).into_iter().collect(),
            ..VmmHistory::default()
        };
        let (record, (vmm, status)) = (record(true, None), running());
        let root = DiskStatus { serial: "root".into(), ..DiskStatus::default() };
        let status = VmmStatus { disks: vec![root], ..status.unwrap() };
        let live_disks = &[disk(2)];
        let facts = Facts {
            record: Some(&record),
            vmm: &vmm,
            desired: &owner(None),
            history,
            disks: &Disks::Ready,
            memory: &Disks::Ready,
            live_disks,
            plugged: &status.disks,
            now_ms: 0,
        };
        let mut observed = observe(facts, Some(&status), None, None).unwrap();
        note_newer_sizes(&mut observed, live_disks, &BTreeMap::from([("v", volume)]));
        let said = &observed.disks[0];
        assert_eq!((said.growth(), said.growth_message.as_str()), (expected, words), "{what}");
    }
}

#[test]
fn text_is_short_and_clean() {
    let text = shorten(format!("a\u{1b}[31m\nb{}", "x".repeat(2000)));
    assert!(text.starts_with("a [31m b") && text.chars().count() == REASON_CHARS_MAX);
}
