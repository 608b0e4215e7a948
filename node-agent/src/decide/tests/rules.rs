//! Invariants that must hold for every combination of inputs.

use super::*;

/// Every combination of record, VMM and assignment, against the rules that keep a domain in one
/// place (I1) and alive (I4).
#[test]
fn no_combination_breaks_the_rules() {
    use MigrationProgress as P;
    use MigrationRole::{Destination, Source};
    use VmmState::*;
    let mut records = vec![None, Some(record()), Some(ran()), Some(waits(M)), Some(waits("old"))];
    for reason in [
        EndReason::Shutdown,
        EndReason::Reboot,
        EndReason::Crash,
        EndReason::Killed,
        EndReason::Error,
        EndReason::HostRebooted,
        EndReason::Interrupted,
        EndReason::Saved,
    ] {
        records.push(Some(ended(reason)));
        records.push(Some(with_end(ended(reason), |end| end.ordered = true)));
        records.push(Some(with_end(ended(reason), |end| end.incoming = Some(M.into()))));
        records.push(Some(with_end(ended(reason), |end| {
            end.handover = Some(Handover { migration_id: M.into(), to_epoch: 6 });
        })));
    }
    let mut vmms = vec![Vmm::Gone, silent(), Vmm::Unresponsive { since_ms: 0, handed_to: 6 }];
    for state in [Unspecified, Running, Paused, Incoming, HandedOver, Exited] {
        vmms.push(live(state));
        for progress in [P::Listening, P::Copying, P::Ready, P::HandedOver, P::Succeeded, P::Failed]
        {
            for role in [Source, Destination] {
                vmms.push(migrating(state, role, progress));
            }
        }
    }
    let mut wanteds =
        vec![DesiredDomain::Unknown, DesiredDomain::Absent, DesiredDomain::Invalid("x".into())];
    for epoch in 4..=8 {
        wanteds.extend([run(epoch), stop(epoch), receive(epoch), save(epoch)]);
        wanteds.push(on_crash(run(epoch), RestartPolicy::Restart));
    }
    wanteds.extend([send(false), send(true), start_again(2)]);
    wanteds.push(assigned(5, Role::Owner(Owner { end_at_reboot: true, ..owner(true) })));
    let quit = VmmHistory { quit_ms: Some(0), button_ms: Some(0), ..history() };
    let histories = [history(), quit, VmmHistory { killed: true, ..history() }];

    let mut count = 0;
    for record in &records {
        for vmm in &vmms {
            for desired in &wanteds {
                for history in &histories {
                    for disks in &[Disks::Ready, Disks::Waiting("w".into())] {
                        let record = record.as_ref();
                        let facts = Facts {
                            record,
                            vmm,
                            desired,
                            history,
                            disks,
                            memory: disks,
                            live_disks: &[],
                            plugged: &[],
                            now_ms: NOW,
                        };
                        hold_the_rules(facts, &decide(facts));
                        count += 1;
                    }
                }
            }
        }
    }
    assert!(count > 160_000, "{count}");
}

fn hold_the_rules(facts: Facts<'_>, action: &Action) {
    let context = || format!("{facts:?} -> {action:?}");
    let epoch = facts.desired.assigned().map(|assigned| assigned.epoch);
    let handed_over = facts
        .record
        .and_then(|record| record.end.as_ref())
        .and_then(|end| end.handover.as_ref())
        .map(|handover| handover.to_epoch);
    // Recording a pending start has the same preconditions as starting.
    let runs_guest = matches!(
        action,
        Action::Start | Action::StartIncoming | Action::TakeOver | Action::AwaitDisks
    );
    let ends = matches!(action, Action::Quit | Action::Kill | Action::Remove);
    if runs_guest {
        // Requires an assignment whose epoch is not stale.
        let epoch = epoch.unwrap_or_else(|| panic!("{}", context()));
        assert!(facts.record.is_none_or(|record| epoch >= record.epoch), "{}", context());
        if *facts.vmm == Vmm::Gone {
            assert!(handed_over.is_none_or(|to| epoch > to), "{}", context());
        }
    }
    if matches!(action, Action::Start | Action::StartIncoming) {
        assert_eq!(*facts.disks, Disks::Ready, "{}", context());
    }
    if matches!(action, Action::Start | Action::StartIncoming | Action::AwaitDisks) {
        // The previous VMM must be gone and its exit recorded.
        assert_eq!(*facts.vmm, Vmm::Gone, "{}", context());
        assert!(facts.record.is_none_or(|record| record.run.is_none()), "{}", context());
    }
    if let (Action::TakeOver, Vmm::Live { state: VmmState::HandedOver, handed_to, .. }) =
        (action, facts.vmm)
    {
        assert!(epoch > Some(*handed_to), "{}", context());
    }
    if ends {
        // Stopping requires a valid, accepted desired state from a controller.
        assert!(
            !matches!(facts.desired, DesiredDomain::Unknown | DesiredDomain::Invalid(_)),
            "{}",
            context()
        );
        if let (Some(epoch), Some(record)) = (epoch, facts.record) {
            assert!(epoch >= record.epoch, "{}", context());
        }
    }
    if *action == Action::Remove {
        assert_eq!(
            (facts.desired, facts.vmm),
            (&DesiredDomain::Absent, &Vmm::Gone),
            "{}",
            context()
        );
    }
    // A running guest that should run here is never stopped.
    let run_epoch = facts.record.and_then(|r| r.run.as_ref()).map(|run| run.epoch);
    let runs = matches!(facts.vmm, Vmm::Live { state: VmmState::Running, .. });
    if runs && facts.desired.owner().is_some_and(Owner::runs) && epoch == run_epoch {
        assert!(!ends, "{}", context());
    }
    // Conversely, VMM API calls require a responsive VMM.
    if matches!(
        action,
        Action::Quit
            | Action::PowerButton
            | Action::UpdateDisks
            | Action::SetOnReboot(_)
            | Action::AttachDisk(_)
            | Action::DetachDisk(_)
            | Action::Save
            | Action::TakeOver
            | Action::StartMigration
            | Action::CancelMigration
            | Action::PrepareIncoming
    ) {
        assert!(matches!(facts.vmm, Vmm::Live { .. }), "{}", context());
    }
    if let Action::WaitUntil(at) = action {
        assert!(*at > NOW, "{}", context());
    }
}
