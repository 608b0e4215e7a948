//! Migrates [`FakeVm`]s over real TCP connections: whatever happens to a connection, the guest runs
//! on one side at most, and its memory is complete.

#![allow(clippy::unwrap_used)] // helpers of tests are tests

mod common;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::proxy::{FaultKind, LinkFault, Proxy, cut_first_connection, with_fault};
use common::{FakeVm, RunningVms, Workload, shape};
use drover_hv::migratable::{MigratableVm, RestorePurpose};
use drover_hv::migration::{
    ControlError, DestinationConfig, DestinationControl, DestinationOutcome, Extensions, Handover,
    Incoming, MigrationError, MigrationLimits, SourceConfig, SourceControl, SourceOutcome, policy,
    remove_handover, source,
};
use drover_proto::agent::v1::{MigrationProgress, ObservedMigration};
use tempfile::TempDir;

const EPOCH: u64 = 5;
/// Connections of a migration, unless a test says otherwise.
const CONNECTIONS: u16 = 3;
/// Timeout for each step.
const TEST_TIMEOUT: Duration = Duration::from_secs(40);
const FEW_PAGES: Workload = Workload { written_pages: 64, pause: Duration::from_micros(50) };
/// The guest writes to all of its memory, slowly enough for the migration to converge.
const ALL_PAGES: Workload =
    Workload { written_pages: common::PAGES, pause: Duration::from_micros(50) };
/// The guest writes faster than the migration can send with a low bandwidth limit.
const TOO_FAST: Workload = Workload { written_pages: common::PAGES, pause: Duration::ZERO };

fn limits() -> MigrationLimits {
    policy::limits(None, shape().memory_bytes, 0).unwrap()
}

/// A destination on a thread of its own.
struct Destination {
    address: String,
    control: DestinationControl,
    thread: std::thread::JoinHandle<(FakeVm, DestinationOutcome, Vec<MigrationProgress>)>,
}

fn destination(running_vms: &RunningVms, change: impl FnOnce(&mut FakeVm)) -> Destination {
    destination_with(running_vms, CONNECTIONS, change)
}

fn destination_with(
    running_vms: &RunningVms,
    connections: u16,
    change: impl FnOnce(&mut FakeVm),
) -> Destination {
    let incoming = Incoming::bind("127.0.0.1:0").unwrap();
    let address = incoming.address().to_owned();
    let control = DestinationControl::new(EPOCH).unwrap();
    let mut vm = FakeVm::new(running_vms, FEW_PAGES);
    change(&mut vm);
    let its_control = control.clone();
    let thread = std::thread::spawn(move || {
        let (migration_id, token) = ("m".into(), "secret".into());
        let config = DestinationConfig {
            migration_id,
            token,
            shape: shape(),
            connections,
            extensions: Extensions::ALL,
            based_disks: Vec::new(),
        };
        let mut seen = Vec::new();
        let mut observer = |observed: &ObservedMigration| seen.push(observed.progress());
        let outcome = incoming.run(&mut vm, &config, &its_control, &mut observer);
        (vm, outcome, seen)
    });
    Destination { address, control, thread }
}

fn config(address: &str, dir: &TempDir) -> SourceConfig {
    SourceConfig {
        migration_id: "m".into(),
        token: "secret".into(),
        address: address.into(),
        to_epoch: EPOCH,
        limits: limits(),
        connections: CONNECTIONS,
        // The guests' data is so regular that no limit would hold it back.
        extensions: Extensions { compress: false, ..Extensions::ALL },
        uses_sendfile: true,
        state_dir: dir.path().into(),
        shape: shape(),
    }
}

fn send(vm: &mut FakeVm, config: &SourceConfig) -> (SourceOutcome, ObservedMigration) {
    let mut last = ObservedMigration::default();
    let mut observer = |observed: &ObservedMigration| last = observed.clone();
    let outcome = source::run(vm, config, vec![], &SourceControl::new(), &mut observer);
    (outcome, last)
}

#[test]
fn a_running_machine_is_migrated() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let there = destination(&running_vms, |_| {});
    let (outcome, last) = send(&mut vm, &config(&there.address, &dir));
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (mut moved, outcome, seen) = there.thread.join().unwrap();
    std::assert_matches!(outcome, DestinationOutcome::Running);
    assert!(moved.is_running() && !vm.is_running());
    assert_eq!((moved.announced, moved.restores), (1, 2), "a rehearsal, then the state");
    assert_eq!((moved.traffic_redirected, vm.announced), (1, 0));
    // Both machines are on this host's monotonic clock: the pause is measured from PAUSED on.
    let Some(RestorePurpose::LiveMigration { paused_at }) = moved.restored_for else {
        panic!("restored for {:?}", moved.restored_for)
    };
    let stopped_at = vm.paused_at.unwrap();
    assert!(paused_at >= stopped_at, "the guest's clocks would go ahead of the time");

    moved.pause().unwrap();
    assert!(moved.writes() >= vm.writes(), "the guest's counter went back");
    // Since then the guest has written only to its first pages.
    let hot = (FEW_PAGES.written_pages * 4096) as usize;
    assert_eq!(moved.contents()[hot..], vm.contents()[hot..]);
    assert!(moved.memory_at_pause == vm.memory_at_pause, "a page was lost");

    let handover = Handover { migration_id: "m".into(), to_epoch: EPOCH };
    assert_eq!(Handover::read(dir.path()).unwrap(), Some(handover));
    assert_eq!(last.progress(), MigrationProgress::Succeeded);
    let report = last.report.unwrap();
    assert_eq!(report.stop_reason, "CONVERGED");
    assert!(report.pause_us > 0 && report.pause_us <= report.total_us, "{report:?}");
    assert!(report.rounds >= 2 && report.zero_pages > common::PAGES / 2, "{report:?}");
    use MigrationProgress::{Copying, Listening, Ready, Succeeded};
    assert_eq!(seen, [Listening, Listening, Copying, Ready, Succeeded]);
}

#[test]
fn a_step_that_outlasts_the_idle_timeout_does_not_fail_the_migration() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let workload = Workload { pause: Duration::from_millis(10), ..FEW_PAGES };
    let mut vm = FakeVm::running(&running_vms, workload);
    vm.dirty_log_delay = drover_hv::migration::IDLE_TIMEOUT + Duration::from_secs(1);
    let there = destination(&running_vms, |_| {});
    let (outcome, _) = send(&mut vm, &config(&there.address, &dir));
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    assert!(there.thread.join().unwrap().0.memory_at_pause == vm.memory_at_pause);
}

/// On a saturated host, a thread of low priority would miss the destination's deadline for it.
#[test]
fn the_handshake_runs_at_normal_priority() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = config(&listener.local_addr().unwrap().to_string(), &dir);
    let source = rustix::thread::gettid();
    let nice = move || rustix::process::getpriority_process(Some(source)).unwrap();
    let before = nice();
    let destination = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0]).unwrap();
        nice()
    });
    send(&mut vm, &config);
    assert_eq!(destination.join().unwrap(), before);
}

/// The destination's memory matches the paused source, even if restoring the state then fails.
#[test]
fn destination_memory_matches_the_paused_source() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    for _ in 0..5 {
        let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
        let there = destination(&running_vms, |vm| vm.fail_restore = true);
        let (outcome, _) = send(&mut vm, &config(&there.address, &dir));
        // The restore fails after the last page was received, and the source resumes the guest.
        assert!(
            matches!(outcome, SourceOutcome::Failed(MigrationError::Aborted(_))),
            "{outcome:?}"
        );
        let (copy, outcome, _) = there.thread.join().unwrap();
        std::assert_matches!(outcome, DestinationOutcome::Failed(_));
        assert!(vm.is_running() && !copy.is_running());
        vm.pause().unwrap();
        let hot = (FEW_PAGES.written_pages * 4096) as usize;
        assert_eq!(copy.contents()[hot..], vm.contents()[hot..]);
        assert_eq!(Handover::read(dir.path()).unwrap(), None);
    }
}

#[test]
fn a_wrong_token_is_refused_and_the_source_is_still_accepted() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let there = destination(&running_vms, |_| {});
    let wrong = SourceConfig { token: "guess".into(), ..config(&there.address, &dir) };
    let (outcome, _) = send(&mut vm, &wrong);
    let SourceOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.to_string(), "the destination refused: this migration is not expected here");
    let mut garbage = TcpStream::connect(&there.address).unwrap();
    garbage.write_all(&[0xee; 5000]).unwrap();
    let _ = garbage.read_to_end(&mut Vec::new());
    assert!(vm.is_running());
    let (outcome, _) = send(&mut vm, &config(&there.address, &dir));
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    std::assert_matches!(there.thread.join().unwrap().1, DestinationOutcome::Running);
}

#[test]
fn a_different_shape_is_refused_before_the_copy() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let there = destination(&running_vms, |_| {});
    let mut wrong = config(&there.address, &dir);
    wrong.shape.cpu_features[0].bits = 7;
    let (outcome, last) = send(&mut vm, &wrong);
    let SourceOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
    assert!(error.to_string().contains("CPUID 0x7.0 ebx lacks bits 0x00000004"), "{error}");
    assert_eq!(last.report.unwrap().pages_sent, 0);
    assert!(vm.is_running());
    std::assert_matches!(there.thread.join().unwrap().1, DestinationOutcome::Failed(_));
}

#[test]
fn a_guest_that_writes_too_fast_stays_at_the_source() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, TOO_FAST);
    let there = destination(&running_vms, |_| {});
    let mut tight = config(&there.address, &dir);
    tight.limits.downtime = Duration::from_millis(10);
    tight.limits.rounds_max = 3;
    tight.limits.no_throttle = true;
    tight.limits.bandwidth_max = 20 << 20;
    let (outcome, last) = send(&mut vm, &tight);
    let SourceOutcome::Failed(MigrationError::Limits(why)) = outcome else { panic!("{outcome:?}") };
    assert!(why.contains("3 rounds (limits.rounds_max)"), "{why}");
    let report = last.report.unwrap();
    assert_eq!((report.stop_reason.as_str(), report.pause_us), ("ROUNDS", 0));
    assert!(vm.is_running());
    let (_, outcome, _) = there.thread.join().unwrap();
    assert!(
        matches!(outcome, DestinationOutcome::Failed(MigrationError::Aborted(_))),
        "{outcome:?}"
    );
}

/// The same guest migrates if throttling is allowed. A failed migration lifts the throttle.
#[test]
fn a_busy_guest_is_throttled_and_migrates() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, TOO_FAST);
    let there = destination(&running_vms, |_| {});
    let mut slow = config(&there.address, &dir);
    slow.limits.bandwidth_max = 20 << 20;
    let (control, slowed_down) = (SourceControl::new(), Arc::clone(&vm.slowed_down));
    let canceller = control.clone();
    let mut observer = |observed: &ObservedMigration| {
        if observed.report.as_ref().is_some_and(|report| report.throttle_percent > 0) {
            assert!(slowed_down.load(Ordering::SeqCst) > 0 || !observed.error.is_empty());
            let _ = canceller.cancel();
        }
    };
    let outcome = source::run(&mut vm, &slow, vec![], &control, &mut observer);
    std::assert_matches!(outcome, SourceOutcome::Failed(MigrationError::Cancelled));
    assert_eq!(vm.slowed_down.load(Ordering::SeqCst), 0);
    there.thread.join().unwrap();

    let there = destination(&running_vms, |_| {});
    let mut slow = config(&there.address, &dir);
    slow.limits.bandwidth_max = 100 << 20;
    let (outcome, last) = send(&mut vm, &slow);
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    assert!(last.report.unwrap().throttle_percent > 0);
    assert_eq!(vm.slowed_down.load(Ordering::SeqCst), 0);
    there.thread.join().unwrap();
}

/// Cancelling takes effect at once in the middle of a slow copy, and the next attempt succeeds.
#[test]
fn a_cancelled_migration_can_be_repeated() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let there = destination(&running_vms, |_| {});
    let mut slow = config(&there.address, &dir);
    slow.limits.bandwidth_max = 1 << 20;
    let control = SourceControl::new();
    let canceller = control.clone();
    let mut cancelled_at = None;
    let mut observer = |observed: &ObservedMigration| {
        if observed.report.as_ref().is_some_and(|r| r.pages_sent > 0) && cancelled_at.is_none() {
            canceller.cancel().unwrap();
            cancelled_at = Some(std::time::Instant::now());
        }
    };
    let outcome = source::run(&mut vm, &slow, vec![], &control, &mut observer);
    std::assert_matches!(outcome, SourceOutcome::Failed(MigrationError::Cancelled));
    assert!(cancelled_at.unwrap().elapsed() < Duration::from_secs(1));
    assert!(vm.is_running());
    std::assert_matches!(there.thread.join().unwrap().1, DestinationOutcome::Failed(_));

    let there = destination(&running_vms, |_| {});
    let (outcome, _) = send(&mut vm, &config(&there.address, &dir));
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (mut moved, _, _) = there.thread.join().unwrap();
    moved.pause().unwrap();
    let hot = (FEW_PAGES.written_pages * 4096) as usize;
    assert_eq!(moved.contents()[hot..], vm.contents()[hot..]);
}

/// The connection is cut after every possible reply of the destination, and in the middle of pages:
/// either the source runs, or it has handed the guest over; never both.
#[test]
fn a_cut_connection_leaves_the_guest_on_one_side() {
    let dir = TempDir::new().unwrap();
    // Reply sizes in bytes: WELCOME 13, REHEARSED 12, ROUND_ACK 32 each, READY 12, RUNNING 12.
    let mut endings = std::collections::BTreeSet::new();
    let mut traffic_redirected = 0;
    let cuts = (0..15).map(|n| (u64::MAX, 12 * n + 1));
    let middles = [100, 5000, 300_000, 900_000].map(|bytes| (bytes, u64::MAX));
    for (to_destination_max, to_source_max) in cuts.chain(middles) {
        let running_vms = RunningVms::default();
        let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
        let there = destination(&running_vms, |_| {});
        let proxy = cut_first_connection(&there.address, to_destination_max, to_source_max);
        let (outcome, _) = send(&mut vm, &config(&proxy.address, &dir));
        match outcome {
            SourceOutcome::Succeeded => {
                endings.insert("moved");
                std::assert_matches!(there.thread.join().unwrap().1, DestinationOutcome::Running);
            }
            SourceOutcome::Failed(_) => {
                endings.insert("stayed");
                assert!(vm.is_running());
                assert_eq!(Handover::read(dir.path()).unwrap(), None);
                // A destination that is READY waits for the controller, which ends it.
                there.control.end();
                let (never, outcome, _) = there.thread.join().unwrap();
                std::assert_matches!(outcome, DestinationOutcome::Failed(_));
                assert!(
                    vm.announced >= never.traffic_redirected,
                    "the network still sends the guest's frames to the destination"
                );
                traffic_redirected += never.traffic_redirected;
            }
            SourceOutcome::HandedOver(_) => {
                endings.insert("handed over");
                assert!(!vm.is_running());
                assert!(Handover::read(dir.path()).unwrap().is_some());
                // The controller chooses the destination, which may already be running.
                match there.control.take_over(EPOCH + 1) {
                    Ok(()) | Err(ControlError::NotReady) => {}
                    Err(other) => panic!("{other}"),
                }
                let (moved, outcome, _) = there.thread.join().unwrap();
                std::assert_matches!(outcome, DestinationOutcome::Running);
                assert!(moved.is_running());
            }
            SourceOutcome::Broken(error) => panic!("{error}"),
        }
        remove_handover(dir.path()).unwrap();
    }
    assert!(traffic_redirected > 0, "no connection was cut during the pause");
    assert!(endings.contains("stayed") && endings.contains("handed over"), "{endings:?}");
}

#[test]
fn a_destination_that_is_not_ready_does_not_take_over() {
    let control = DestinationControl::new(EPOCH).unwrap();
    assert_eq!(control.take_over(EPOCH + 1), Err(ControlError::NotReady));
}

#[test]
fn a_state_directory_that_cannot_be_written_fails_before_the_pause() {
    let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
    let mut vm = FakeVm::running(&running_vms, FEW_PAGES);
    let there = destination(&running_vms, |_| {});
    let mut wrong = config(&there.address, &dir);
    wrong.state_dir = dir.path().join("is/not/there");
    let (outcome, last) = send(&mut vm, &wrong);
    std::assert_matches!(outcome, SourceOutcome::Failed(MigrationError::Handover(_)));
    assert_eq!(last.report.unwrap().pause_us, 0);
    assert!(vm.is_running());
    there.thread.join().unwrap();
}

/// With any number of connections, the destination's memory matches the paused source. The lower of
/// the two sides' limits applies; older VMMs support one connection.
#[test]
fn memory_is_complete_with_any_number_of_connections() {
    let dir = TempDir::new().unwrap();
    for (here, to_destination_max, made) in [(1, 1, 1), (4, 1, 1), (1, 4, 1), (4, 2, 2), (4, 4, 4)]
    {
        for _ in 0..3 {
            let running_vms = RunningVms::default();
            let mut vm = FakeVm::running(&running_vms, ALL_PAGES);
            let there = destination_with(&running_vms, to_destination_max, |_| {});
            let proxy = uncut(&there.address);
            let mut config = config(&proxy.address, &dir);
            config.connections = here;
            config.limits.downtime = Duration::from_secs(1);
            let (outcome, _) = send(&mut vm, &config);
            std::assert_matches!(outcome, SourceOutcome::Succeeded);
            let (moved, outcome, _) = there.thread.join().unwrap();
            std::assert_matches!(outcome, DestinationOutcome::Running);
            assert!(moved.memory_at_pause == vm.memory_at_pause, "a page was lost");
            assert_eq!(proxy.made.load(Ordering::SeqCst), made, "{here} and {to_destination_max}");
            remove_handover(dir.path()).unwrap();
        }
    }
}

fn uncut(to: &str) -> Proxy {
    cut_first_connection(to, u64::MAX, u64::MAX)
}

/// When any connection ends, the attempt fails and the guest stays at the source. The next attempt
/// succeeds.
#[test]
fn the_end_of_any_connection_fails_the_attempt() {
    let dir = TempDir::new().unwrap();
    // JOIN has 29 bytes, its reply 12. How many pages each connection carries is random.
    let there = [1, 28, 30, 5000, 300_000].map(|bytes| (bytes, u64::MAX));
    let back = [1, 11].map(|bytes| (u64::MAX, bytes));
    let mut in_the_middle = 0;
    for (to_destination_max, to_source_max) in there.into_iter().chain(back) {
        for connection in 1..usize::from(CONNECTIONS) {
            let running_vms = RunningVms::default();
            let mut vm = FakeVm::running(&running_vms, ALL_PAGES);
            let there = destination(&running_vms, |_| {});
            let fault =
                LinkFault { connection, to_destination_max, to_source_max, kind: FaultKind::Cut };
            let proxy = with_fault(&there.address, fault);
            let began = Instant::now();
            let (outcome, _) = send(&mut vm, &config(&proxy.address, &dir));
            let there = there.thread.join().unwrap();
            let late = to_destination_max >= 30 && to_source_max == u64::MAX;
            if late && matches!(outcome, SourceOutcome::Succeeded) {
                std::assert_matches!(there.1, DestinationOutcome::Running);
                assert!(there.0.memory_at_pause == vm.memory_at_pause, "a page was lost");
            } else {
                assert!(matches!(outcome, SourceOutcome::Failed(_)), "{fault:?}: {outcome:?}");
                in_the_middle += u32::from(late);
                assert!(
                    began.elapsed() < TEST_TIMEOUT / 4,
                    "{fault:?}: the fault was noticed too late"
                );
                assert!(vm.is_running());
                assert!(matches!(there.1, DestinationOutcome::Failed(_)), "{:?}", there.1);
                let again = destination(&running_vms, |_| {});
                let (outcome, _) = send(&mut vm, &config(&again.address, &dir));
                std::assert_matches!(outcome, SourceOutcome::Succeeded);
                let (moved, _, _) = again.thread.join().unwrap();
                assert!(moved.memory_at_pause == vm.memory_at_pause, "a page was lost");
            }
            remove_handover(dir.path()).unwrap();
        }
    }
    assert!(in_the_middle > 0, "no connection was cut in the middle of pages");
}

/// When one connection stops passing bytes without an error, the attempt fails after the timeout,
/// and the guest stays at the source.
#[test]
fn a_silent_connection_fails_the_attempt() {
    // Pages are assigned to connections at random, and a stall goes unnoticed if the connection
    // carries none after its JOIN (29 bytes). Hence the retries.
    for _ in 0..20 {
        let (running_vms, dir) = (RunningVms::default(), TempDir::new().unwrap());
        let mut vm = FakeVm::running(&running_vms, ALL_PAGES);
        let there = destination(&running_vms, |_| {});
        let (connection, kind) = (1, FaultKind::Silent);
        let fault = LinkFault { connection, to_destination_max: 30, to_source_max: u64::MAX, kind };
        let proxy = with_fault(&there.address, fault);
        let began = Instant::now();
        let (outcome, _) = send(&mut vm, &config(&proxy.address, &dir));
        let (moved, there, _) = there.thread.join().unwrap();
        if matches!(outcome, SourceOutcome::Succeeded) {
            assert!(moved.memory_at_pause == vm.memory_at_pause, "a page was lost");
            continue;
        }
        std::assert_matches!(outcome, SourceOutcome::Failed(_));
        assert!(began.elapsed() < TEST_TIMEOUT && vm.is_running());
        std::assert_matches!(there, DestinationOutcome::Failed(_));
        return;
    }
    panic!("no connection became silent in the middle of pages");
}

/// While the destination waits for additional connections, other peers send a wrong token, an
/// invalid or used index, the wrong message, garbage or nothing. Each is refused or ignored, and
/// the migration continues.
#[test]
fn invalid_joins_are_rejected() {
    use drover_hv::migration::wire::{self, Hello, Join, MessageKind};
    let running_vms = RunningVms::default();
    let there = destination_with(&running_vms, 3, |_| {});
    let mut first = Peer::connect(&there.address);
    let (migration_id, token) = ("m".to_owned(), "secret".to_owned());
    let (to_epoch, shape) = (EPOCH, shape());
    let hello = Hello { migration_id, token, to_epoch, shape }.encode();
    first.0.write_all(&wire::header_with(MessageKind::Hello, hello.len(), 3)).unwrap();
    first.0.write_all(&hello).unwrap();
    let (header, _) = first.read();
    assert_eq!((header[4], wire::argument(&header)), (MessageKind::Welcome as u8, 3));

    let silent = Peer::connect(&there.address);
    let join = |id: &str, token: &str, index| {
        let join = Join { migration_id: id.into(), token: token.into(), index }.encode();
        let mut peer = Peer::connect(&there.address);
        peer.send(MessageKind::Join, &join);
        let (header, payload) = peer.read();
        (peer, header[4], payload)
    };
    let refused = |id, token, index| {
        let (_, kind, payload) = join(id, token, index);
        assert_eq!(kind, MessageKind::Refuse as u8, "{id} {token} {index}");
        wire::decode_reason(&payload).unwrap()
    };
    let unknown = "this migration is not expected here";
    assert_eq!(refused("m", "guess", 1), unknown);
    assert_eq!(refused("another", "secret", 1), unknown);
    assert_eq!(refused("m", "secret", 0), "index: 0; accepted: an unused index");
    assert_eq!(refused("m", "secret", 3), "index: 3; accepted: 1 to 2");
    assert_eq!(refused("m", "secret", u16::MAX), "index: 65535; accepted: 1 to 2");
    let mut loud = Peer::connect(&there.address);
    loud.send(MessageKind::Hello, &hello);
    assert_eq!(loud.read().0[4], MessageKind::Refuse as u8);
    let mut garbage = Peer::connect(&there.address);
    garbage.0.write_all(&[0xee; 64]).unwrap();

    let (second, kind, _) = join("m", "secret", 2);
    assert_eq!(kind, MessageKind::Joined as u8);
    assert_eq!(refused("m", "secret", 2), "index: 2; accepted: an unused index");
    let (third, kind, _) = join("m", "secret", 1);
    assert_eq!(kind, MessageKind::Joined as u8);
    // All connections have joined. The destination confirms a ROUND after which nothing was sent.
    let round = wire::encode_round(1, wire::TransferTotals::default());
    first.send(MessageKind::Round, &round);
    let (header, payload) = first.read();
    assert_eq!((header[4], payload), (MessageKind::RoundAck as u8, round));
    first.send(MessageKind::Abort, &wire::encode_reason("enough"));
    let (_, outcome, _) = there.thread.join().unwrap();
    let DestinationOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.to_string(), "the peer aborted the migration: enough");
    drop((silent, second, third));
}

/// The agent opens all connections before its VMM sends anything, however long that takes.
#[test]
fn connections_that_are_still_silent_are_kept_and_delay_no_other() {
    use drover_hv::migration::wire::{self, Hello, Join, MessageKind};
    let running_vms = RunningVms::default();
    let there = destination_with(&running_vms, 2, |_| {});
    let [mut first, mut second, mut other] = [(); 3].map(|()| Peer::connect(&there.address));
    other.send(MessageKind::Round, &wire::encode_round(1, wire::TransferTotals::default()));
    assert_eq!(other.read().0[4], MessageKind::Refuse as u8);

    let (migration_id, token) = ("m".to_owned(), "secret".to_owned());
    let join = Join { migration_id: migration_id.clone(), token: token.clone(), index: 1 };
    let hello = Hello { migration_id, token, to_epoch: EPOCH, shape: shape() }.encode();
    first.0.write_all(&wire::header_with(MessageKind::Hello, hello.len(), 2)).unwrap();
    first.0.write_all(&hello).unwrap();
    assert_eq!(first.read().0[4], MessageKind::Welcome as u8);
    second.send(MessageKind::Join, &join.encode());
    assert_eq!(second.read().0[4], MessageKind::Joined as u8);
    first.send(MessageKind::Abort, &wire::encode_reason("enough"));
    there.thread.join().unwrap();
}

/// A scripted source.
struct Peer(TcpStream);

impl Peer {
    fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        Self(stream)
    }

    fn send(&mut self, kind: drover_hv::migration::wire::MessageKind, payload: &[u8]) {
        self.0.write_all(&drover_hv::migration::wire::header(kind, payload.len())).unwrap();
        self.0.write_all(payload).unwrap();
    }

    fn read(&mut self) -> ([u8; 12], Vec<u8>) {
        let mut header = [0; 12];
        self.0.read_exact(&mut header).unwrap();
        let (_, length) = drover_hv::migration::wire::parse_header(header).unwrap();
        let mut payload = vec![0; length];
        self.0.read_exact(&mut payload).unwrap();
        (header, payload)
    }
}
