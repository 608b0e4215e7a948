//! Saving and resuming domains, including failed and cancelled saves.

use super::*;

#[test]
fn domain_is_saved_and_resumed() {
    let mut sim = running();
    let generation = sim.domain("vm").generation_id;
    let begun = save(&mut sim);
    let made = volume(&sim, "vm-memory").unwrap();
    assert_eq!(made.size_bytes, (256 + 64) * MIB);
    let assignment = sim.assignment("a", "vm").unwrap();
    assert_eq!(assignment.memory.unwrap().volume_uid, made.uid);
    assert_eq!((assignment.disks.len(), power(&sim)), (1, PowerState::Saved));
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun).0, OperationState::Running);
    says(&mut sim, S::Stopped, ExitReason::Saved);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert_eq!(sim.domain("vm").state(), DomainState::Saved);
    // The domain stays SAVED after repeated reports and a host reboot.
    says(&mut sim, S::Stopped, ExitReason::Saved);
    sim.hello("a", "boot-2");
    report_nothing(&mut sim);
    assert_eq!(sim.domain("vm").state(), DomainState::Saved);
    assert_eq!((power(&sim), sim.domain("vm").epoch), (PowerState::Saved, 1));

    // Its disks and size cannot change while it is saved.
    assert_eq!(reason(reinstall(&mut sim, 0, None)), "SAVED");
    assert_eq!(reason(rescue(&mut sim)), "SAVED");
    assert_eq!(reason(resize(&mut sim, Resize { vcpus: 2, ..Resize::default() })), "SAVED");
    assert_eq!(reason(ask(&mut sim, save_domain)), "WRONG_STATE");

    let begun = start(&mut sim, false);
    assert_eq!((power(&sim), sim.domain("vm").epoch), (PowerState::Running, 2));
    assert!(sim.assignment("a", "vm").unwrap().memory.is_some());
    // Reports of the previous run are ignored.
    says_under(&mut sim, 1, S::Stopped, ExitReason::Saved);
    assert!(volume(&sim, "vm-memory").is_some());
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert!(volume(&sim, "vm-memory").is_none());
    assert_eq!(garbage(&sim), [made.uid]);
    let domain = sim.domain("vm");
    assert_eq!((domain.generation_id, domain.memory_volume.as_str()), (generation, ""));
    assert!(sim.assignment("a", "vm").unwrap().memory.is_none());
}

#[test]
fn a_slow_save_or_resume_continues_while_it_makes_progress() {
    let copy_for_an_hour = |sim: &mut SimCluster, state, transfers_memory| {
        let observed = sim.observed("vm", sim.domain("vm").epoch, state);
        report(sim, ObservedDomain { transfers_memory, ..observed });
        for _ in 0..360 {
            sim.pass_time(10_000);
            sim.beat("a");
            sim.settle();
        }
    };
    let mut sim = running();
    let begun = save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    copy_for_an_hour(&mut sim, S::Paused, true);
    // The VMM exits, and a new leader has no report yet.
    says(&mut sim, S::Stopping, ExitReason::Unspecified);
    sim.another_leader(0);
    sim.forget_reports();
    sim.settle();
    says(&mut sim, S::Stopped, ExitReason::Saved);
    assert_eq!(outcome(&sim, &begun), DONE);

    let begun = start(&mut sim, false);
    copy_for_an_hour(&mut sim, S::Starting, true);
    assert_eq!(outcome(&sim, &begun).0, OperationState::Running);
    copy_for_an_hour(&mut sim, S::Starting, false);
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
}

/// An unresponsive agent may have begun the restore, so a cancellation could lose the saved state.
#[test]
fn resume_cannot_be_cancelled() {
    let mut sim = running();
    save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Saved);
    let begun = start(&mut sim, false);
    let refused = sim.cancel(&begun.id).unwrap_err().to_string();
    assert!(refused.contains("restored only once"), "{refused}");
    sim.pass_time(60 * 60_000);
    sim.settle();
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    assert_eq!(power(&sim), PowerState::Running);
    assert!(sim.assignment("a", "vm").unwrap().memory.is_some());
    sim.hello("a", "boot-1");
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    assert!(volume(&sim, "vm-memory").is_none());
}

/// A pending memory change applies at the next boot, not on resume.
#[test]
fn saved_domain_resumes_with_its_previous_size() {
    let mut sim = running();
    resize(&mut sim, Resize { memory_bytes: GIB, ..Resize::default() }).unwrap();
    save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Saved);
    start(&mut sim, false);
    let domain = sim.domain("vm");
    assert_eq!((domain.spec.unwrap().memory_bytes, domain.next_memory_bytes), (256 * MIB, GIB));
    // An unreadable saved state is kept until it is explicitly discarded.
    says(&mut sim, S::Failed, ExitReason::Error);
    assert_eq!(sim.domain("vm").state(), DomainState::Failed);
    assert!(volume(&sim, "vm-memory").is_some());
    start(&mut sim, true);
    assert!(volume(&sim, "vm-memory").is_none());
    let domain = sim.domain("vm");
    assert_eq!((domain.spec.unwrap().memory_bytes, domain.next_memory_bytes), (GIB, 0));
}

#[test]
fn guest_exit_fails_the_save() {
    let mut sim = running();
    let begun = save(&mut sim);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "NOT_RUNNING".into()));
    assert_eq!(
        (sim.domain("vm").state(), power(&sim)),
        (DomainState::Stopped, PowerState::Stopped)
    );
    assert!(volume(&sim, "vm-memory").is_none());

    // A guest whose host went down is restarted as usual.
    let mut sim = running();
    let begun = save(&mut sim);
    says(&mut sim, S::Stopped, ExitReason::Killed);
    assert_eq!(outcome(&sim, &begun).0, OperationState::Failed);
    assert_eq!(
        (sim.domain("vm").state(), power(&sim)),
        (DomainState::Starting, PowerState::Running)
    );
    assert!(volume(&sim, "vm-memory").is_none());
}

/// A cancelled save may still have completed: nothing is removed before the owner reports.
#[test]
fn aborted_save_loses_no_state() {
    type GiveUp = fn(&mut SimCluster, &OperationRecord);
    let cancel: GiveUp = |sim, begun| {
        sim.cancel(&begun.id).unwrap();
        sim.settle();
    };
    let error: GiveUp = |sim, _| {
        let mut domain = sim.observed("vm", 1, S::Running);
        domain.save_error = "no space".into();
        report(sim, domain);
    };
    let no_volume: GiveUp = |sim, _| {
        volumes(sim, VolumeState::Failed);
        says(sim, S::Running, ExitReason::Unspecified);
    };
    let deadline: GiveUp = |sim, _| {
        for _ in 0..40 {
            sim.pass_time(10_000);
            sim.beat("a");
            sim.beat("b");
            sim.settle();
        }
    };
    for (give_up, state, reason) in [
        (cancel, OperationState::Cancelled, "CANCELLED"),
        (error, OperationState::Failed, "SAVE_FAILED"),
        (no_volume, OperationState::Failed, "VOLUME_FAILED"),
        (deadline, OperationState::Failed, "DEADLINE_EXCEEDED"),
    ] {
        for was_saved in [false, true] {
            let mut sim = running();
            let begun = save(&mut sim);
            volumes(&mut sim, VolumeState::Ready);
            says(&mut sim, S::Running, ExitReason::Unspecified);
            give_up(&mut sim, &begun);
            assert_eq!(outcome(&sim, &begun), (state, reason.to_owned()));
            assert_eq!((power(&sim), sim.domain("vm").epoch), (PowerState::Running, 2));
            // The memory volume is kept, and conflicting operations are rejected.
            says_under(&mut sim, 1, S::Running, ExitReason::Unspecified);
            assert!(sim.assignment("a", "vm").unwrap().memory.is_some());
            assert!(sim.migrate("vm", "b").unwrap_err().to_string().contains("try again"));
            if was_saved {
                says_under(&mut sim, 1, S::Stopped, ExitReason::Saved);
                assert!(sim.assignment("a", "vm").unwrap().memory.is_some());
            }
            says(&mut sim, S::Running, ExitReason::Unspecified);
            assert!(volume(&sim, "vm-memory").is_none());
            assert_eq!(sim.domain("vm").state(), DomainState::Running);
        }
    }
}

/// The guest powers off during the cancellation. It stays off, and the saved state is discarded.
#[test]
fn guest_that_powers_off_during_an_aborted_save_stays_off() {
    let mut sim = running();
    let begun = save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    sim.cancel(&begun.id).unwrap();
    sim.settle();
    assert_eq!(outcome(&sim, &begun).0, OperationState::Cancelled);
    // A report of the previous run. The agent then adopts the new epoch without starting the guest.
    says_under(&mut sim, 1, S::Stopped, ExitReason::Shutdown);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(
        (sim.domain("vm").state(), power(&sim)),
        (DomainState::Stopped, PowerState::Stopped)
    );
    assert!(volume(&sim, "vm-memory").is_none());
}

#[test]
fn save_requires_pool_capacity() {
    let mut sim = running();
    let disks = vec![DiskResize { size_bytes: 10 * GIB, ..DiskResize::default() }];
    resize(&mut sim, Resize { disks, ..Resize::default() }).unwrap();
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    let refused = ask(&mut sim, save_domain).unwrap_err();
    assert!(refused.to_string().contains("needs 320 MiB in pool ssd, 0 B of"), "{refused}");
    assert_eq!(power(&sim), PowerState::Running);
}
