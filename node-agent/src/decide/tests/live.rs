//! Decisions about disk updates of a running VMM, and about saving and restoring a guest.

use super::*;
use crate::state::records::SaveRecord;

fn ask_about(
    live_disks: &[LiveDisk],
    memory: &Disks,
    record: DomainRecord,
    vmm: &Vmm,
    desired: &DesiredDomain,
    history: &VmmHistory,
) -> Action {
    decide(Facts { live_disks, memory, ..facts(Some(&record), vmm, desired, history) })
}

#[test]
fn disk_changes_are_sent_to_the_vmm() {
    use Action::*;
    let disk = |bytes| LiveDisk {
        volume: MEMORY.into(),
        serial: "root".into(),
        slot: None,
        limits: DiskLimits::default(),
        size_bytes: bytes,
    };
    let told = |disks: &[LiveDisk]| VmmHistory { applied_disks: Some(disks.to_vec()), ..history() };
    let sends = migrating(VmmState::Running, MigrationRole::Source, MigrationProgress::Copying);
    let came =
        migrating(VmmState::Running, MigrationRole::Destination, MigrationProgress::Succeeded);
    let runs = live(VmmState::Running);
    for (what, vmm, desired, history, expected) in [
        ("told nothing yet", &runs, run(5), history(), UpdateDisks),
        ("told all", &runs, run(5), told(&[disk(2)]), Nothing),
        ("it has grown", &runs, run(5), told(&[disk(1)]), UpdateDisks),
        ("came in", &came, run(5), told(&[disk(1)]), UpdateDisks),
        ("is leaving", &sends, run(5), told(&[disk(1)]), Nothing),
        ("is to leave", &runs, send(false), told(&[disk(1)]), StartMigration),
        ("is to stop", &runs, stop(5), told(&[disk(1)]), PowerButton),
        ("is another's", &live(VmmState::HandedOver), run(5), told(&[disk(1)]), Nothing),
        ("has ended", &live(VmmState::Exited), run(5), told(&[disk(1)]), Nothing),
    ] {
        let action = ask_about(&[disk(2)], &Disks::Ready, ran(), vmm, &desired, &history);
        assert_eq!(action, expected, "{what}");
    }
    assert_eq!(ask(ran(), live(VmmState::Running), run(5), history()), Nothing, "it has none");
}

/// With a resize pending, the VMM exits when the guest reboots, and the controller triggers the
/// next start.
#[test]
fn a_resized_domain_is_started_anew_by_the_controller() {
    use Action::*;
    let resized = |epoch, start_generation| {
        let owner = Owner { end_at_reboot: true, start_generation, ..owner(true) };
        assigned(epoch, Role::Owner(owner))
    };
    let told = |on_reboot| VmmHistory { on_reboot, ..history() };
    let (ends, restarts) =
        (OnReboot::Configured { ends: true }, OnReboot::Configured { ends: false });
    for (what, desired, history, expected) in [
        ("not told yet", run(5), told(OnReboot::Unconfigured), SetOnReboot(false)),
        ("resized", resized(5, 1), told(restarts), SetOnReboot(true)),
        ("resized, told", resized(5, 1), told(ends), Nothing),
        ("resized back", run(5), told(ends), SetOnReboot(false)),
        ("its policy is to stop", on_reboot(run(5), RestartPolicy::Stop), told(ends), Nothing),
        ("an old VMM", resized(5, 1), told(OnReboot::Unsupported), Nothing),
        ("is to leave", send(false), told(OnReboot::Unconfigured), StartMigration),
    ] {
        assert_eq!(ask(ran(), live(VmmState::Running), desired, history), expected, "{what}");
    }
    let rebooted = || ended(EndReason::Reboot);
    check(vec![
        ("rebooted", Some(rebooted()), Vmm::Gone, resized(5, 1), Nothing),
        ("rebooted, started by the controller", Some(rebooted()), Vmm::Gone, run(6), Start),
        ("rebooted, resized again", Some(rebooted()), Vmm::Gone, resized(6, 2), Start),
        ("rebooted, resized back", Some(rebooted()), Vmm::Gone, run(5), Start),
        ("host rebooted", Some(ended(EndReason::HostRebooted)), Vmm::Gone, resized(5, 1), Start),
    ]);
}

/// The VMM's disks converge on the assignment: extra disks are detached first, then missing ones
/// are attached once ready.
#[test]
fn disks_are_attached_and_detached() {
    use Action::*;
    let (record, runs, desired) = (ran(), live(VmmState::Running), run(5));
    let disk = |serial: &str, slot| LiveDisk {
        volume: serial.into(),
        serial: serial.into(),
        slot,
        limits: DiskLimits::default(),
        size_bytes: 1,
    };
    let has = |serial: &str, slot, detaching| DiskStatus { serial: serial.into(), slot, detaching };
    let own = [disk("root", Some(16)), disk("data", Some(17))];
    let (root, data) = (has("root", 16, false), has("data", 17, false));
    let going = || has("old", 18, true);
    let seed = has(SEED_SERIAL, 31, false);
    let told = VmmHistory { applied_disks: Some(own.to_vec()), ..history() };
    let asked = |ms| VmmHistory { detach_ms: Some(ms), ..told.clone() };
    let again = NOW + 1;
    let waits = Disks::Waiting("w".into());
    for (what, plugged, disks, history, expected) in [
        ("all", vec![&root, &data, &seed], &Disks::Ready, told.clone(), Nothing),
        ("one is missing", vec![&root, &seed], &Disks::Ready, told.clone(), AttachDisk(1)),
        ("it is not here", vec![&root, &seed], &waits, told.clone(), Nothing),
        ("too much", vec![&has("old", 18, false)], &Disks::Ready, told.clone(), {
            DetachDisk("old".into())
        }),
        ("asked by another", vec![&going()], &Disks::Ready, told.clone(), {
            DetachDisk("old".into())
        }),
        ("asked", vec![&going()], &Disks::Ready, asked(again - 10_000), WaitUntil(again)),
        ("asked long ago", vec![&going()], &Disks::Ready, asked(NOW - 10_000), {
            DetachDisk("old".into())
        }),
        ("it may stay", vec![&root, &has("data", 17, true)], &Disks::Ready, told.clone(), {
            AttachDisk(1)
        }),
        ("from the start", vec![&root, &data, &has("old", 0, false)], &Disks::Ready, told, Nothing),
    ] {
        let plugged: Vec<_> = plugged.into_iter().cloned().collect();
        let action = decide(Facts {
            record: Some(&record),
            vmm: &runs,
            desired: &desired,
            history: &history,
            disks,
            memory: &Disks::Ready,
            live_disks: &own,
            plugged: &plugged,
            now_ms: NOW,
        });
        assert_eq!(action, expected, "{what}");
    }
    // A disk without a slot was attached at boot, and older VMMs do not report it.
    let old = [disk("root", None)];
    let told = VmmHistory { applied_disks: Some(old.to_vec()), ..history() };
    let action = ask_about(&old, &Disks::Ready, ran(), &runs, &run(5), &told);
    assert_eq!(action, Nothing);
}

fn failed(memory: &str, epoch: u64, start_generation: u64) -> DomainRecord {
    let (memory, error) = (memory.into(), "too small".into());
    DomainRecord { save: Some(SaveRecord { memory, epoch, start_generation, error }), ..ran() }
}

/// Each save request is attempted once and does not disturb operations in progress.
#[test]
fn a_guest_is_saved_once() {
    use Action::*;
    use VmmState::*;
    let sends = migrating(Running, MigrationRole::Source, MigrationProgress::Copying);
    let mut without = save(5);
    if let DesiredDomain::Assigned(assigned) = &mut without {
        assigned.memory = None;
    }
    check(vec![
        ("runs", Some(ran()), live(Running), save(5), Save),
        // Started by a previous agent process; the VMM recognises the repeated request.
        ("is being saved", Some(ran()), live(Paused), save(5), Save),
        ("later epoch", Some(ran()), live(Running), save(6), RecordAssignment),
        (
            "started again",
            Some(DomainRecord { start_generation: None, ..ran() }),
            live(Running),
            save(5),
            RecordAssignment,
        ),
        ("could not be", Some(failed(MEMORY, 5, 1)), live(Running), save(5), Nothing),
        ("another could not be", Some(failed("volume-0", 5, 1)), live(Running), save(5), Save),
        ("an earlier start could not be", Some(failed(MEMORY, 5, 0)), live(Running), save(5), Save),
        ("an earlier epoch could not be", Some(failed(MEMORY, 4, 1)), live(Running), save(5), Save),
        ("given no room", Some(ran()), live(Running), without, Nothing),
        ("is leaving", Some(ran()), sends, save(5), Nothing),
        ("hangs", Some(ran()), silent(), save(5), Nothing),
        ("is ending", Some(ran()), live(Exited), save(5), Nothing),
        ("has ended", Some(ran()), Vmm::Gone, save(5), RecordEnd),
        ("is saved", Some(ended(EndReason::Saved)), Vmm::Gone, save(5), Nothing),
        ("shut itself down", Some(ended(EndReason::Shutdown)), Vmm::Gone, save(5), Nothing),
        (
            "crashed",
            Some(ended(EndReason::Crash)),
            Vmm::Gone,
            on_crash(save(5), RestartPolicy::Restart),
            Nothing,
        ),
        ("host rebooted", Some(ended(EndReason::HostRebooted)), Vmm::Gone, save(5), Nothing),
        ("never ran", None, Vmm::Gone, save(5), RecordAssignment),
        ("given back", Some(ran()), live(HandedOver), save(7), TakeOver),
    ]);
    let runs = live(Running);
    let saving = VmmHistory { saving: true, ..history() };
    let again = VmmHistory { save_again_ms: NOW + 1, ..history() };
    for (what, memory, history, expected) in [
        ("no room yet", Disks::Waiting("w".into()), history(), Nothing),
        ("no room", Disks::Failed("f".into()), history(), Nothing),
        ("at it", Disks::Ready, saving.clone(), Nothing),
        ("not heard of", Disks::Ready, again, WaitUntil(NOW + 1)),
    ] {
        let action = ask_about(&[], &memory, ran(), &runs, &save(5), &history);
        assert_eq!(action, expected, "{what}");
    }
    // The desired state returns to running during the save, which is not aborted.
    assert_eq!(ask(ran(), live(Running), run(5), saving.clone()), Nothing);
    // Cancelled under a later epoch, which is adopted only after the save finishes.
    assert_eq!(ask(ran(), live(Running), run(6), saving), Nothing);
    assert_eq!(ask(ran(), live(Running), run(6), history()), RecordAssignment);
}

/// A restore waits for the memory volume, which is no longer needed afterwards.
#[test]
fn a_saved_guest_is_restored_once() {
    use Action::*;
    let start = |record: DomainRecord, memory: &Disks, desired: DesiredDomain| {
        ask_about(&[], memory, record, &Vmm::Gone, &with_memory(desired), &history())
    };
    let saved = || ended(EndReason::Saved);
    let waits = Disks::Waiting("w".into());
    let gone = Disks::Failed("f".into());
    let to_start = || DomainRecord { epoch: 6, ..record() };
    assert_eq!(start(saved(), &Disks::Ready, run(6)), Start);
    assert_eq!(start(saved(), &waits, run(6)), AwaitDisks);
    assert_eq!(start(to_start(), &waits, run(6)), Nothing);
    assert_eq!(start(to_start(), &gone, run(6)), Nothing);
    // The save completed although the desired state is running again.
    assert_eq!(start(saved(), &Disks::Ready, run(5)), Start);
    assert_eq!(ask(saved(), Vmm::Gone, run(5), history()), Start);
    // It crashed later: the saved state that it was restored from is consumed,
    // and may be removed any moment.
    let restored =
        || DomainRecord { restored: Some(MEMORY.into()), ..ended(EndReason::HostRebooted) };
    assert_eq!(start(restored(), &waits, run(5)), Start);
    assert_eq!(
        start(DomainRecord { restored: Some("volume-0".into()), ..saved() }, &waits, run(6)),
        AwaitDisks
    );
    // The save failed and the host went down, so the volume holds no state.
    let unsaved = DomainRecord { run: None, end: restored().end, ..failed(MEMORY, 5, 1) };
    assert_eq!(start(unsaved, &waits, run(5)), Start);
    // A migration destination does not use the memory volume.
    assert_eq!(start(record(), &waits, receive(6)), StartIncoming);
    // A failed restore is not retried automatically.
    let damaged = with_end(ended(EndReason::Error), |end| end.ran = false);
    assert_eq!(start(damaged, &Disks::Ready, on_crash(run(5), RestartPolicy::Restart)), Nothing);
}
