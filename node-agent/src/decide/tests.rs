//! Table-driven tests of the decisions. `rules` checks the invariants for all inputs.

mod live;
mod rules;

use super::*;
use crate::desired::Disk;
use crate::state::records::{Handover, OutgoingRecord, Run};
use drover_proto::v1::{DiskLimits, DomainSpec};

const NOW: u64 = 1_000_000;
const M: &str = "migration-1";
const MEMORY: &str = "volume-1";

// On-disk records.

fn record() -> DomainRecord {
    DomainRecord { epoch: 5, start_generation: Some(1), ..DomainRecord::default() }
}

/// A VMM was started under epoch 5 and has run the guest.
fn ran() -> DomainRecord {
    let run = Run { epoch: 5, pid: Some(9), ran: true, ..Run::default() };
    DomainRecord { run: Some(run), ..record() }
}

/// A VMM was started to receive migration `id` under epoch 5.
fn waits(id: &str) -> DomainRecord {
    let run = Run { epoch: 5, incoming: Some(id.into()), pid: Some(9), ..Run::default() };
    DomainRecord { run: Some(run), start_generation: None, ..record() }
}

/// A VMM that ran the guest under epoch 5 has ended.
fn ended(reason: EndReason) -> DomainRecord {
    let end = End {
        epoch: 5,
        incoming: None,
        ran: true,
        reason,
        detail: String::new(),
        ordered: false,
        handover: None,
        clock_offset_seconds: None,
    };
    DomainRecord { end: Some(end), ..record() }
}

fn with_end(mut record: DomainRecord, change: impl FnOnce(&mut End)) -> DomainRecord {
    change(record.end.as_mut().unwrap());
    record
}

/// A VMM that handed the guest over to epoch 6 has ended.
fn handed_over() -> DomainRecord {
    with_end(ended(EndReason::Killed), |end| {
        end.handover = Some(Handover { migration_id: M.into(), to_epoch: 6 });
    })
}

// VMM states.

fn live(state: VmmState) -> Vmm {
    let handed_to = if state == VmmState::HandedOver { 6 } else { 0 };
    Vmm::Live { state, migration: None, handed_to }
}

fn migrating(state: VmmState, role: MigrationRole, progress: MigrationProgress) -> Vmm {
    let handed_to = if state == VmmState::HandedOver { 6 } else { 0 };
    Vmm::Live { state, migration: Some(Migration { id: M.into(), role, progress }), handed_to }
}

fn silent() -> Vmm {
    Vmm::Unresponsive { since_ms: NOW - 1000, handed_to: 0 }
}

// Desired states.

fn assigned(epoch: u64, role: Role) -> DesiredDomain {
    let spec = DomainSpec::default();
    let name = "domains/web".into();
    DesiredDomain::Assigned(Box::new(DomainAssignment {
        priority: 0,
        name,
        epoch,
        spec,
        role,
        disks: Vec::new(),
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
        lease_generation: 0,
        cause: Default::default(),
    }))
}

fn owner(running: bool) -> Owner {
    let power = if running { Power::Running } else { Power::Stopped };
    Owner {
        power,
        grace: Duration::from_secs(60),
        start_generation: 1,
        end_at_reboot: false,
        boot_from_cd: false,
        outgoing: None,
    }
}

fn run(epoch: u64) -> DesiredDomain {
    assigned(epoch, Role::Owner(owner(true)))
}

fn stop(epoch: u64) -> DesiredDomain {
    assigned(epoch, Role::Owner(owner(false)))
}

fn with_memory(mut desired: DesiredDomain) -> DesiredDomain {
    if let DesiredDomain::Assigned(assigned) = &mut desired {
        let (volume, pool, serial) = (MEMORY.into(), "main".into(), String::new());
        let limits = DiskLimits::default();
        assigned.memory = Some(Disk {
            volume,
            pool,
            read_only: false,
            limits,
            serial,
            slot: None,
            uefi_variables: false,
            xen_device: String::new(),
            copied: false,
            cd_drive: None,
            bus: Default::default(),
            guest_serial: String::new(),
        });
    }
    desired
}

fn save(epoch: u64) -> DesiredDomain {
    let owner = Owner { power: Power::Saved, ..owner(true) };
    with_memory(assigned(epoch, Role::Owner(owner)))
}

fn start_again(generation: u64) -> DesiredDomain {
    assigned(5, Role::Owner(Owner { start_generation: generation, ..owner(true) }))
}

fn send(cancel: bool) -> DesiredDomain {
    let outgoing = Outgoing {
        migration_id: M.into(),
        address: "10.0.0.2:1".into(),
        token: "t".into(),
        to_epoch: 6,
        limits: None,
        cancel,
    };
    assigned(5, Role::Owner(Owner { outgoing: Some(outgoing), ..owner(true) }))
}

fn receive(epoch: u64) -> DesiredDomain {
    assigned(epoch, Role::Incoming { migration_id: M.into(), token: "t".into() })
}

fn on_crash(mut desired: DesiredDomain, policy: RestartPolicy) -> DesiredDomain {
    if let DesiredDomain::Assigned(assigned) = &mut desired {
        assigned.spec.on_crash = policy.into();
    }
    desired
}

fn on_reboot(mut desired: DesiredDomain, policy: RestartPolicy) -> DesiredDomain {
    if let DesiredDomain::Assigned(assigned) = &mut desired {
        assigned.spec.on_reboot = policy.into();
    }
    desired
}

fn history() -> VmmHistory {
    VmmHistory {
        ended_ms: NOW,
        on_reboot: OnReboot::Configured { ends: false },
        ..VmmHistory::default()
    }
}

fn ask(
    record: impl Into<Option<DomainRecord>>,
    vmm: Vmm,
    desired: DesiredDomain,
    history: VmmHistory,
) -> Action {
    ask_with(&Disks::Ready, record.into(), &vmm, &desired, &history)
}

fn ask_with(
    disks: &Disks,
    record: Option<DomainRecord>,
    vmm: &Vmm,
    desired: &DesiredDomain,
    history: &VmmHistory,
) -> Action {
    decide(Facts { disks, ..facts(record.as_ref(), vmm, desired, history) })
}

/// Facts for a domain whose disks are ready and match those of its VMM.
fn facts<'a>(
    record: Option<&'a DomainRecord>,
    vmm: &'a Vmm,
    desired: &'a DesiredDomain,
    history: &'a VmmHistory,
) -> Facts<'a> {
    Facts {
        record,
        vmm,
        desired,
        history,
        disks: &Disks::Ready,
        memory: &Disks::Ready,
        live_disks: &[],
        plugged: &[],
        now_ms: NOW,
    }
}

type Row = (&'static str, Option<DomainRecord>, Vmm, DesiredDomain, Action);

fn check(rows: Vec<Row>) {
    for (what, record, vmm, desired, expected) in rows {
        assert_eq!(ask(record, vmm, desired, history()), expected, "{what}");
    }
}

#[test]
fn the_owner_runs_or_stops_it() {
    use Action::*;
    use VmmState::*;
    let restart = RestartPolicy::Restart;
    let many = DomainRecord { crash_restarts: CRASH_RESTARTS_MAX, ..ended(EndReason::Crash) };
    let twice = DomainRecord { crash_restarts: 2, ..ended(EndReason::Crash) };
    let ordered = with_end(ended(EndReason::Shutdown), |end| end.ordered = true);
    let in_6 = |reason| DomainRecord { epoch: 6, ..ended(reason) };
    let never_ran = with_end(ended(EndReason::Error), |end| end.ran = false);
    let came_and_ended = DomainRecord { start_generation: None, ..ended(EndReason::Shutdown) };
    check(vec![
        ("new", None, Vmm::Gone, run(5), Start),
        ("new, to be stopped", None, Vmm::Gone, stop(5), RecordAssignment),
        ("known, never started", Some(record()), Vmm::Gone, run(5), Start),
        ("known, stopped", Some(record()), Vmm::Gone, stop(5), Nothing),
        ("stopped, new epoch", Some(record()), Vmm::Gone, stop(6), RecordAssignment),
        ("runs", Some(ran()), live(Running), run(5), Nothing),
        ("paused by hand", Some(ran()), live(Paused), run(5), Nothing),
        ("starts", Some(waits("x")), silent(), run(5), WaitUntil(NOW + 59_000)),
        ("hangs", Some(ran()), silent(), run(5), Nothing),
        ("runs, later epoch", Some(ran()), live(Running), run(6), RecordAssignment),
        ("runs, started again", Some(ran()), live(Running), start_again(2), RecordAssignment),
        (
            "came in",
            Some(DomainRecord { start_generation: None, ..ran() }),
            live(Running),
            run(5),
            RecordAssignment,
        ),
        ("to stop", Some(ran()), live(Running), stop(5), PowerButton),
        ("to stop, hangs", Some(ran()), silent(), stop(5), WaitUntil(NOW + 9000)),
        ("guest gone", Some(ran()), live(Exited), run(5), Nothing),
        ("VMM gone", Some(ran()), Vmm::Gone, run(5), RecordEnd),
        ("VMM gone, stopped", Some(ran()), Vmm::Gone, stop(5), RecordEnd),
        ("shut down", Some(ended(EndReason::Shutdown)), Vmm::Gone, run(5), Nothing),
        (
            "shut down, started again",
            Some(ended(EndReason::Shutdown)),
            Vmm::Gone,
            start_again(2),
            Start,
        ),
        // The guest shut itself down just as a save was cancelled; no start was requested.
        (
            "shut down, new epoch",
            Some(ended(EndReason::Shutdown)),
            Vmm::Gone,
            run(6),
            RecordAssignment,
        ),
        ("shut down, epoch written", Some(in_6(EndReason::Shutdown)), Vmm::Gone, run(6), Nothing),
        ("rebooted, new epoch", Some(ended(EndReason::Reboot)), Vmm::Gone, run(6), Start),
        ("crashed, new epoch", Some(ended(EndReason::Crash)), Vmm::Gone, run(6), Start),
        ("stopped on order, to run", Some(ordered), Vmm::Gone, run(5), Start),
        (
            "shut down right after it came",
            Some(came_and_ended),
            Vmm::Gone,
            run(5),
            RecordAssignment,
        ),
        (
            "rebooted, restart",
            Some(ended(EndReason::Reboot)),
            Vmm::Gone,
            on_reboot(run(5), restart),
            Start,
        ),
        ("rebooted", Some(ended(EndReason::Reboot)), Vmm::Gone, run(5), Start),
        (
            "rebooted, stop",
            Some(ended(EndReason::Reboot)),
            Vmm::Gone,
            on_reboot(run(5), RestartPolicy::Stop),
            Nothing,
        ),
        ("crashed", Some(ended(EndReason::Crash)), Vmm::Gone, run(5), Nothing),
        (
            "crashed, stop",
            Some(ended(EndReason::Crash)),
            Vmm::Gone,
            on_crash(run(5), RestartPolicy::Stop),
            Nothing,
        ),
        (
            "crashed, restart",
            Some(ended(EndReason::Crash)),
            Vmm::Gone,
            on_crash(run(5), restart),
            WaitUntil(NOW + 1000),
        ),
        (
            "crashed thrice",
            Some(twice),
            Vmm::Gone,
            on_crash(run(5), restart),
            WaitUntil(NOW + 4000),
        ),
        ("crashed too often", Some(many.clone()), Vmm::Gone, on_crash(run(5), restart), Nothing),
        (
            "crashed too often, started again",
            Some(many),
            Vmm::Gone,
            on_crash(start_again(2), restart),
            Start,
        ),
        ("killed", Some(ended(EndReason::Killed)), Vmm::Gone, run(5), Nothing),
        (
            "killed, restart",
            Some(ended(EndReason::Killed)),
            Vmm::Gone,
            on_crash(run(5), restart),
            WaitUntil(NOW + 1000),
        ),
        ("could not start", Some(never_ran), Vmm::Gone, on_crash(run(5), restart), Nothing),
        ("host rebooted", Some(ended(EndReason::HostRebooted)), Vmm::Gone, run(5), Start),
        (
            "host rebooted, stopped",
            Some(ended(EndReason::HostRebooted)),
            Vmm::Gone,
            stop(5),
            Nothing,
        ),
        ("start interrupted", Some(ended(EndReason::Interrupted)), Vmm::Gone, run(5), Start),
    ]);
}

#[test]
fn migrations_take_their_steps_once() {
    use Action::*;
    use MigrationProgress as P;
    use MigrationRole::{Destination, Source};
    use VmmState::*;
    let begun = DomainRecord {
        outgoing: Some(OutgoingRecord { migration_id: M.into(), error: None, pid: Some(9) }),
        ..ran()
    };
    let copying = || migrating(Running, Source, P::Copying);
    let waiting = |progress| migrating(Incoming, Destination, progress);
    let tried = with_end(ended(EndReason::Killed), |end| end.incoming = Some(M.into()));
    let interrupted = with_end(ended(EndReason::Interrupted), |end| end.incoming = Some(M.into()));
    let anew = assigned(7, Role::Owner(Owner { start_generation: 2, ..owner(true) }));
    check(vec![
        // Source.
        ("to send", Some(ran()), live(Running), send(false), StartMigration),
        ("begun on disk", Some(begun.clone()), live(Running), send(false), Nothing),
        ("begun in the VMM", Some(ran()), copying(), send(false), Nothing),
        (
            "failed",
            Some(begun.clone()),
            migrating(Running, Source, P::Failed),
            send(false),
            Nothing,
        ),
        ("cancel", Some(begun.clone()), copying(), send(true), CancelMigration),
        ("cancel before it began", Some(ran()), live(Running), send(true), Nothing),
        (
            "cancel too late",
            Some(begun),
            migrating(HandedOver, Source, P::HandedOver),
            send(true),
            Nothing,
        ),
        ("handed over", Some(ran()), live(HandedOver), run(5), Nothing),
        ("handed over, to stop", Some(ran()), live(HandedOver), stop(5), Nothing),
        ("handed over, the other's epoch", Some(ran()), live(HandedOver), run(6), Nothing),
        ("handed over, given back", Some(ran()), live(HandedOver), run(7), TakeOver),
        ("handed over, given back stopped", Some(ran()), live(HandedOver), stop(7), Quit),
        ("handed over, started anew", Some(ran()), live(HandedOver), anew, Quit),
        ("handed over, not listed", Some(ran()), live(HandedOver), DesiredDomain::Absent, Quit),
        ("handed over and gone", Some(handed_over()), Vmm::Gone, run(5), Nothing),
        (
            "handed over and gone, the other's epoch",
            Some(handed_over()),
            Vmm::Gone,
            run(6),
            Nothing,
        ),
        ("handed over and gone, given back", Some(handed_over()), Vmm::Gone, run(7), Start),
        // Destination.
        ("to receive", None, Vmm::Gone, receive(5), StartIncoming),
        ("waits", Some(waits(M)), live(Incoming), receive(5), PrepareIncoming),
        ("listens", Some(waits(M)), waiting(P::Listening), receive(5), Nothing),
        ("failed here", Some(waits(M)), waiting(P::Failed), receive(5), Nothing),
        ("waits for another", Some(waits("old")), live(Incoming), receive(5), Quit),
        (
            "runs, not owner yet",
            Some(waits(M)),
            migrating(Running, Destination, P::Succeeded),
            receive(5),
            Nothing,
        ),
        (
            "runs here already",
            Some(ran()),
            live(Running),
            receive(6),
            Refuse(
                "cannot receive the migration: the domain already runs on this node with epoch 5"
                    .into(),
            ),
        ),
        ("tried and ended", Some(tried.clone()), Vmm::Gone, receive(5), Nothing),
        ("tried, interrupted", Some(interrupted), Vmm::Gone, receive(5), StartIncoming),
        ("tried, next one", Some(tried), Vmm::Gone, receive(6), StartIncoming),
        ("comes back to where it was", Some(ran()), live(HandedOver), receive(7), Quit),
        ("comes back, VMM gone", Some(handed_over()), Vmm::Gone, receive(7), StartIncoming),
        ("owner, COMMIT on its way", Some(waits(M)), waiting(P::Ready), run(5), Nothing),
        ("owner by decision", Some(waits(M)), waiting(P::Ready), run(6), TakeOver),
        ("owner by decision, nothing in it", Some(waits(M)), waiting(P::Copying), run(6), Quit),
        ("owner by decision, stopped", Some(waits(M)), waiting(P::Ready), stop(6), Quit),
    ]);
}

/// No VMM is started without all disks of its domain; nothing else waits for them.
#[test]
fn a_domain_starts_when_its_disks_are_ready() {
    use Action::*;
    use VmmState::*;
    let other_start = DomainRecord { start_generation: Some(7), ..record() };
    let came = DomainRecord { start_generation: None, ..record() };
    // The pending start is recorded first, so that the reported wait belongs to this epoch and
    // start generation.
    let rows: Vec<Row> = vec![
        ("new", None, Vmm::Gone, run(5), AwaitDisks),
        ("written down", Some(record()), Vmm::Gone, run(5), Nothing),
        ("written for an older epoch", Some(record()), Vmm::Gone, run(6), AwaitDisks),
        ("written for another start", Some(other_start), Vmm::Gone, run(5), AwaitDisks),
        ("host rebooted", Some(ended(EndReason::HostRebooted)), Vmm::Gone, run(5), AwaitDisks),
        ("started again", Some(ended(EndReason::Shutdown)), Vmm::Gone, start_again(2), AwaitDisks),
        ("shut down", Some(ended(EndReason::Shutdown)), Vmm::Gone, run(5), Nothing),
        ("crashed", Some(ended(EndReason::Crash)), Vmm::Gone, run(5), Nothing),
        ("handed over", Some(handed_over()), Vmm::Gone, run(6), Nothing),
        ("handed over, given back", Some(handed_over()), Vmm::Gone, run(7), AwaitDisks),
        ("to stop", None, Vmm::Gone, stop(5), RecordAssignment),
        ("no longer wanted", Some(record()), Vmm::Gone, DesiredDomain::Absent, Remove),
        ("runs", Some(ran()), live(Running), run(5), Nothing),
        ("runs, to stop", Some(ran()), live(Running), stop(5), PowerButton),
        ("to receive", None, Vmm::Gone, receive(5), AwaitDisks),
        ("to receive, written down", Some(came), Vmm::Gone, receive(5), Nothing),
        ("waits for its guest", Some(waits(M)), live(Incoming), receive(5), PrepareIncoming),
    ];
    for disks in [Disks::Waiting("copying".into()), Disks::Failed("gone".into())] {
        for (what, record, vmm, desired, expected) in &rows {
            let action = ask_with(&disks, record.clone(), vmm, desired, &history());
            assert_eq!(action, *expected, "{what}, {disks:?}");
        }
    }
    // The recorded pending start proceeds once the disks are ready.
    assert_eq!(ask(record(), Vmm::Gone, run(5), history()), Start);
    assert_eq!(ask(record(), Vmm::Gone, receive(5), history()), StartIncoming);
}

#[test]
fn unknown_domains_are_kept_and_absent_ones_are_removed() {
    use Action::*;
    use VmmState::*;
    for vmm in [live(Running), live(Incoming), live(HandedOver), silent()] {
        assert_eq!(ask(ran(), vmm, DesiredDomain::Unknown, history()), Nothing);
    }
    check(vec![
        ("unknown, gone", Some(ran()), Vmm::Gone, DesiredDomain::Unknown, RecordEnd),
        (
            "unknown, ended",
            Some(ended(EndReason::HostRebooted)),
            Vmm::Gone,
            DesiredDomain::Unknown,
            Nothing,
        ),
        (
            "unclear",
            Some(ran()),
            live(Running),
            DesiredDomain::Invalid("why".into()),
            Refuse("why".into()),
        ),
        ("absent, runs", Some(ran()), live(Running), DesiredDomain::Absent, Quit),
        ("absent, hangs", Some(ran()), silent(), DesiredDomain::Absent, WaitUntil(NOW + 9000)),
        ("absent, waits", Some(waits(M)), live(Incoming), DesiredDomain::Absent, Quit),
        ("absent, ended", Some(ended(EndReason::Crash)), Vmm::Gone, DesiredDomain::Absent, Remove),
        ("absent, handed over", Some(handed_over()), Vmm::Gone, DesiredDomain::Absent, Remove),
        ("absent, nothing known", None, Vmm::Gone, DesiredDomain::Absent, Remove),
        ("absent, without a record", None, live(Running), DesiredDomain::Absent, Quit),
    ]);
}

/// Each stage of a stop has a timeout.
#[test]
fn a_stop_escalates_from_power_button_to_kill() {
    use Action::*;
    let at = |history: VmmHistory| ask(ran(), live(VmmState::Running), stop(5), history);
    let pressed = |ago: u64| VmmHistory { button_ms: Some(NOW - ago), ..history() };
    assert_eq!(at(history()), PowerButton);
    assert_eq!(at(pressed(10_000)), WaitUntil(NOW + 50_000));
    assert_eq!(at(pressed(60_000)), Quit);
    let quit = |ago: u64| VmmHistory { quit_ms: Some(NOW - ago), ..pressed(70_000) };
    assert_eq!(at(quit(1000)), WaitUntil(NOW + 9000));
    assert_eq!(at(quit(10_000)), Kill);
    assert_eq!(at(VmmHistory { killed: true, ..quit(10_000) }), Nothing);
    let at_once = assigned(5, Role::Owner(Owner { grace: Duration::ZERO, ..owner(false) }));
    assert_eq!(ask(ran(), live(VmmState::Running), at_once, history()), Quit);
    // A start requested during a graceful shutdown takes effect after the guest has stopped.
    let again = ask(ran(), live(VmmState::Running), start_again(2), pressed(1000));
    assert_eq!(again, Nothing);
    // The guest has stopped: the VMM gets time to write its exit record.
    let exited = |ago| VmmHistory { exited_ms: Some(NOW - ago), ..history() };
    let gone = |ago| ask(ran(), live(VmmState::Exited), run(5), exited(ago));
    assert_eq!((gone(0), gone(10_000)), (WaitUntil(NOW + 10_000), Kill));
}

#[test]
fn a_stop_cancels_a_migration_first_and_once() {
    let mut desired = send(false);
    if let DesiredDomain::Assigned(assigned) = &mut desired
        && let Role::Owner(owner) = &mut assigned.role
    {
        owner.power = Power::Stopped;
    }
    let copying =
        || migrating(VmmState::Running, MigrationRole::Source, MigrationProgress::Copying);
    assert_eq!(ask(ran(), copying(), desired.clone(), history()), Action::CancelMigration);
    let told = VmmHistory { cancelled: Some(M.into()), ..history() };
    assert_eq!(ask(ran(), copying(), send(true), told.clone()), Action::Nothing);
    assert_eq!(ask(ran(), copying(), desired, told), Action::PowerButton);
}

#[test]
fn a_restoring_vmm_is_killed_only_when_it_stalls() {
    let after_progress = |ago_ms: u64| {
        let transfer = Some(Transfer { mib: 70_000, at_ms: NOW - ago_ms });
        let vmm = Vmm::Unresponsive { since_ms: NOW - 60_000, handed_to: 0 };
        ask(waits(M), vmm, run(5), VmmHistory { transfer, ..history() })
    };
    assert_eq!(after_progress(59_000), Action::WaitUntil(NOW + 1000));
    assert_eq!(after_progress(60_000), Action::Kill);
}

#[test]
fn an_unresponsive_vmm_is_killed_only_if_its_guest_never_ran() {
    let long_ago = || Vmm::Unresponsive { since_ms: NOW - 60_000, handed_to: 0 };
    assert_eq!(ask(waits(M), long_ago(), receive(5), history()), Action::Kill);
    assert_eq!(ask(waits(M), long_ago(), run(5), history()), Action::Kill);
    let killed = VmmHistory { killed: true, ..history() };
    assert_eq!(ask(waits(M), long_ago(), run(5), killed), Action::Nothing);
    assert_eq!(ask(ran(), long_ago(), run(5), history()), Action::Nothing);
}

#[test]
fn take_over_is_sent_once() {
    let told = |epoch| VmmHistory { taken_over: Some(epoch), ..history() };
    let ready =
        || migrating(VmmState::Incoming, MigrationRole::Destination, MigrationProgress::Ready);
    assert_eq!(ask(waits(M), ready(), run(6), told(6)), Action::Nothing);
    assert_eq!(ask(waits(M), ready(), run(7), told(6)), Action::TakeOver);
    assert_eq!(ask(ran(), live(VmmState::HandedOver), run(7), told(7)), Action::Nothing);
}

#[test]
fn prepare_incoming_is_not_repeated() {
    let failed = VmmHistory { prepare_failed: Some((M.into(), "no".into())), ..history() };
    assert_eq!(ask(waits(M), live(VmmState::Incoming), receive(5), failed), Action::Nothing);
    let told = VmmHistory { prepared: Some(M.into()), ..history() };
    assert_eq!(ask(waits(M), live(VmmState::Incoming), receive(5), told), Action::Nothing);
}

#[test]
fn a_guest_without_a_lease_is_killed_only_if_it_may_have_run_elsewhere() {
    let again =
        |power| assigned(7, Role::Owner(Owner { power, start_generation: 2, ..owner(true) }));
    let incoming = assigned(7, Role::Incoming { migration_id: M.into(), token: String::new() });
    let decision = |vmm: &Vmm, desired: &DesiredDomain, lease_expired| {
        let history = VmmHistory { lease_expired, ..VmmHistory::default() };
        decide(Facts {
            record: Some(&ran()),
            vmm,
            desired,
            history: &history,
            disks: &Disks::Ready,
            memory: &Disks::Ready,
            live_disks: &[],
            plugged: &[],
            now_ms: NOW,
        })
    };
    for vmm in [live(VmmState::Running), live(VmmState::HandedOver), silent()] {
        let moved = [again(Power::Running), again(Power::Stopped), incoming.clone()];
        for desired in moved.iter().chain([&DesiredDomain::Absent]) {
            assert_eq!(decision(&vmm, desired, true), Action::Kill, "{vmm:?} {desired:?}");
            assert_ne!(decision(&vmm, desired, false), Action::Kill, "{vmm:?} {desired:?}");
        }
        for desired in [run(5), run(7), stop(5), DesiredDomain::Unknown] {
            assert_eq!(decision(&vmm, &desired, true), decision(&vmm, &desired, false));
        }
    }
}
