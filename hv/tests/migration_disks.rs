//! Migrates [`FakeVm`]s with disks over real TCP connections, while the guest writes to the disks.
//! Whatever happens, one side has the disks as the guest left them, and only that side can write to
//! them.

#![allow(clippy::unwrap_used)] // helpers of tests are tests

mod common;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use common::disk::{self, DISK_BYTES, content, file};
use common::{FakeVm, RunningVms, Workload};
use drover_hv::migratable::{MigratableDisk, MigratableVm, Shape};
use drover_hv::migration::{
    DestinationConfig, DestinationControl, DestinationOutcome, Extensions, Handover, Incoming,
    MigrationError, SourceConfig, SourceControl, SourceOutcome, policy, source,
};
use drover_hv::virtio::blk::{Volume, VolumeError};
use drover_proto::agent::v1::ObservedMigration;
use drover_proto::v1::{MigrationPhase, MigrationReport};
use drover_proto::vmm::v1::ReplicaProgress;
use tempfile::TempDir;

const EPOCH: u64 = 5;
/// Connections of a migration.
const CONNECTIONS: u16 = 3;
const WORKLOAD: Workload = Workload { written_pages: 64, pause: Duration::from_micros(300) };
/// Timeout for each step.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The directories of two nodes, and one that both can access.
struct Nodes {
    dir: TempDir,
    running_vms: RunningVms,
}

impl Nodes {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        for name in ["here", "there", "both", "state"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        Self { dir, running_vms: RunningVms::default() }
    }

    fn path(&self, node: &str, name: &str) -> PathBuf {
        self.dir.path().join(node).join(name)
    }

    /// A root disk and a read-only one. Those of the destination have old content.
    fn local(&self, node: &str) -> Vec<MigratableDisk> {
        let old = if node == "here" { 0x11 } else { 0xee };
        let (root, seed) = (self.path(node, "root"), self.path(node, "seed"));
        file(&root, old);
        file(&seed, old ^ 1);
        let incoming = node != "here";
        vec![disk::disk(&root, false, false, incoming), disk::disk(&seed, true, false, incoming)]
    }

    fn shared(&self, incoming: bool) -> Vec<MigratableDisk> {
        vec![disk::disk(&self.path("both", "root"), false, true, incoming)]
    }

    fn source(&self, disks: Vec<MigratableDisk>) -> FakeVm {
        FakeVm::running_with_disks(&self.running_vms, WORKLOAD, disks)
    }

    fn destination(&self, disks: Vec<MigratableDisk>) -> Destination {
        self.destination_with(disks, Extensions::ALL, Vec::new())
    }

    fn destination_with(
        &self,
        disks: Vec<MigratableDisk>,
        extensions: Extensions,
        based_disks: Vec<String>,
    ) -> Destination {
        let incoming = Incoming::bind("127.0.0.1:0").unwrap();
        let address = incoming.address().to_owned();
        let control = DestinationControl::new(EPOCH).unwrap();
        let mut vm = FakeVm::with_disks(&self.running_vms, WORKLOAD, disks);
        let its_control = control.clone();
        let thread = std::thread::spawn(move || {
            let (migration_id, token) = ("m".into(), "secret".into());
            let (shape, connections) = (vm.shape(), CONNECTIONS);
            let config = DestinationConfig {
                migration_id,
                token,
                shape,
                connections,
                extensions,
                based_disks,
            };
            let outcome = incoming.run(&mut vm, &config, &its_control, &mut |_| {});
            (vm, outcome)
        });
        Destination { address, control, thread }
    }

    fn config(&self, address: &str, shape: Shape) -> SourceConfig {
        SourceConfig {
            migration_id: "m".into(),
            token: "secret".into(),
            address: address.into(),
            to_epoch: EPOCH,
            limits: policy::limits(None, shape.memory_bytes, shape.disk_bytes()).unwrap(),
            connections: CONNECTIONS,
            // The guests' data is so regular that no limit would hold it back.
            extensions: Extensions { compress: false, ..Extensions::ALL },
            uses_sendfile: true,
            state_dir: self.dir.path().join("state"),
            shape,
        }
    }

    fn send(&self, vm: &mut FakeVm, address: &str) -> (SourceOutcome, MigrationReport) {
        let config = self.config(address, vm.shape());
        send(vm, &config)
    }

    fn handed_over(&self) -> bool {
        Handover::read(&self.dir.path().join("state")).unwrap().is_some()
    }
}

struct Destination {
    address: String,
    control: DestinationControl,
    thread: std::thread::JoinHandle<(FakeVm, DestinationOutcome)>,
}

fn send(vm: &mut FakeVm, config: &SourceConfig) -> (SourceOutcome, MigrationReport) {
    let mut last = MigrationReport::default();
    let mut observer = |seen: &ObservedMigration| last = seen.report.clone().unwrap_or_default();
    let outcome = source::run(vm, config, vec![], &SourceControl::new(), &mut observer);
    (outcome, last)
}

fn is_locked(path: &Path) -> bool {
    matches!(Volume::open(path, true), Err(VolumeError::Busy { .. }))
}

/// Asserts that the guest runs and writes, with its disks open and no writes tracked.
fn assert_works(vm: &mut FakeVm) {
    assert!(vm.is_running());
    for disk in vm.disks() {
        assert!(disk.volume.is_open() && !disk.volume.tracker().is_on());
    }
    let (before, deadline) = (vm.writes(), Instant::now() + TEST_TIMEOUT);
    while vm.writes() == before {
        assert!(Instant::now() < deadline, "the guest does not write");
        std::thread::yield_now();
    }
}

#[test]
fn disks_migrate_while_the_guest_writes() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let (outcome, report) = nodes.send(&mut vm, &there.address);
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (mut moved, outcome) = there.thread.join().unwrap();
    std::assert_matches!(outcome, DestinationOutcome::Running);
    assert!(moved.is_running() && !vm.is_running());
    // Only the destination can write to the disks.
    let writes = moved.writes();
    assert_works(&mut moved);
    assert!(moved.writes() > writes);
    for name in ["root", "seed"] {
        assert!(!is_locked(&nodes.path("here", name)) && is_locked(&nodes.path("there", name)));
    }
    assert!(vm.disks().iter().all(|disk| disk.volume.write_at(&[0; 512], 0).is_err()));
    assert_eq!(content(&nodes.path("here", "seed")), content(&nodes.path("there", "seed")));

    assert_eq!(report.disk_bytes_total, 2 * DISK_BYTES);
    assert!(report.disk_bytes_sent > 0 && report.disk_zero_bytes > DISK_BYTES, "{report:?}");
    assert!(report.disk_rounds >= 2 && report.bytes_sent > report.disk_bytes_sent, "{report:?}");
}

#[test]
fn the_most_disks_of_a_machine_migrate() {
    // One more for the UEFI variables.
    const DISKS: usize = drover_types::BLOCK_DISKS_MAX + 1;
    let nodes = Nodes::new();
    let disks = |node: &str| {
        let open = |number: usize| {
            // Only the first and the last are copied, to save time.
            let is_shared = (1..DISKS - 1).contains(&number);
            let path = nodes.path(if is_shared { "both" } else { node }, &format!("{number:020}"));
            if node == "here" || !is_shared {
                file(&path, if is_shared { 0 } else { node.len() as u8 });
            }
            disk::disk(&path, is_shared, is_shared, node != "here")
        };
        (0..DISKS).map(open).collect()
    };
    let mut vm = nodes.source(disks("here"));
    let there = nodes.destination(disks("there"));
    let (outcome, _) = nodes.send(&mut vm, &there.address);
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (moved, _) = there.thread.join().unwrap();
    assert!(moved.disks().iter().map(|disk| disk.volume.is_open()).eq([true; DISKS]));
    // The destination has recorded its disks before it opened the shared ones.
    let copied = [0, DISKS - 1].map(|index| vm.disks_at_pause[index].clone());
    assert!(moved.disks_at_pause == copied, "a block was lost");
}

/// The copies match the source at the time of the pause. The test repeats because the copy races
/// with the guest's writes.
#[test]
fn copied_disks_match_the_paused_source() {
    for _ in 0..8 {
        let nodes = Nodes::new();
        let mut vm = nodes.source(nodes.local("here"));
        let there = nodes.destination(nodes.local("there"));
        let (outcome, _) = nodes.send(&mut vm, &there.address);
        std::assert_matches!(outcome, SourceOutcome::Succeeded);
        let (moved, _) = there.thread.join().unwrap();
        assert_eq!(vm.disks_at_pause.len(), 2);
        assert!(vm.disks_at_pause == moved.disks_at_pause, "a block was lost");
        assert!(vm.memory_at_pause == moved.memory_at_pause, "a page was lost");
        assert!(vm.disks_at_pause[0].len() as u64 == DISK_BYTES);
    }
}

/// Whatever the base holds, and whichever side is of an older release, the copy is exact.
#[test]
fn a_base_saves_the_equal_blocks_and_causes_no_wrong_byte() {
    use rand::{RngExt, SeedableRng};
    let old = Extensions::default();
    for seed in 0..12 {
        let (nodes, mut random) = (Nodes::new(), rand::rngs::SmallRng::seed_from_u64(seed));
        let (offered, accepted) = [(old, Extensions::ALL), (Extensions::ALL, old)]
            .get(seed as usize)
            .copied()
            .unwrap_or((Extensions::ALL, Extensions::ALL));
        let mut data = vec![0; DISK_BYTES as usize];
        random.fill(&mut data[..DISK_BYTES as usize * 3 / 4]);
        let mut base = data.clone();
        for _ in 0..40 {
            let (at, length) =
                (random.random_range(0..data.len() - 9000), random.random_range(1..9000));
            match random.random_range(0..4) {
                0 => base[at] ^= 1,
                1 => base[at..at + length].fill(0),
                2 => data[at..at + length].fill(0),
                _ => random.fill(&mut base[at..at + length]),
            }
        }
        let (here, there) = (nodes.path("here", "root"), nodes.path("there", "root"));
        std::fs::write(&here, &data).unwrap();
        std::fs::write(&there, &base).unwrap();
        // The last seeds have a partial copy, and a source with a hole where the base has data.
        for path in
            [&there, &here].into_iter().skip((seed % 2) as usize).take(usize::from(seed >= 8))
        {
            let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
            file.set_len(DISK_BYTES / 3).and_then(|()| file.set_len(DISK_BYTES)).unwrap();
        }
        let is_written = seed % 3 == 0;
        let mut vm = nodes.source(vec![disk::disk(&here, !is_written, false, false)]);
        let disks = vec![disk::disk(&there, !is_written, false, true)];
        let destination = nodes.destination_with(disks, accepted, vec!["root".into()]);
        let config =
            SourceConfig { extensions: offered, ..nodes.config(&destination.address, vm.shape()) };
        let (outcome, report) = send(&mut vm, &config);
        assert!(matches!(outcome, SourceOutcome::Succeeded), "{seed}: {outcome:?}");
        let moved = destination.thread.join().unwrap().0;
        assert!(vm.disks_at_pause == moved.disks_at_pause, "{seed}: a byte is wrong");
        assert_eq!(report.disk_reused_bytes > DISK_BYTES / 8, seed >= 2, "{seed}: {report:?}");
        if (2..8).contains(&seed) && !is_written {
            let differ =
                data.chunks(4096).zip(base.chunks(4096)).filter(|(one, other)| one != other);
            assert!(report.disk_bytes_sent <= differ.count() as u64 * 4096, "{seed}: {report:?}");
        }
    }
}

/// The destination's share of its link slows the source, which then compresses.
#[test]
fn a_slow_migration_is_compressed_if_both_sides_agree() {
    for compress in [true, false] {
        let nodes = Nodes::new();
        let (here, there) = (nodes.path("here", "root"), nodes.path("there", "root"));
        std::fs::write(&here, b"all work".repeat(DISK_BYTES as usize / 8)).unwrap();
        file(&there, 0);
        let mut vm = nodes.source(vec![disk::disk(&here, true, false, false)]);
        let disks = vec![disk::disk(&there, true, false, true)];
        let destination =
            nodes.destination_with(disks, Extensions { compress, ..Extensions::ALL }, Vec::new());
        let share = drover_copy::budget::Share { bytes_per_second: 8 << 20, is_partial: false };
        destination.control.pacing.set_share(share);
        let config = nodes.config(&destination.address, vm.shape());
        let (outcome, report) =
            send(&mut vm, &SourceConfig { connections: 1, extensions: Extensions::ALL, ..config });
        std::assert_matches!(outcome, SourceOutcome::Succeeded);
        let moved = destination.thread.join().unwrap().0;
        assert!(
            vm.disks_at_pause == moved.disks_at_pause
                && vm.memory_at_pause == moved.memory_at_pause
        );
        assert_eq!(report.compression_saved_bytes > DISK_BYTES / 8, compress, "{report:?}");
        assert!(compress || report.total_us > 500_000, "the rate was exceeded: {report:?}");
    }
}

/// A shared volume is not copied, and only one side has it open at a time.
#[test]
fn a_shared_disk_is_not_copied() {
    let nodes = Nodes::new();
    let path = nodes.path("both", "root");
    file(&path, 0x11);
    let mut vm = nodes.source(nodes.shared(false));
    let there = nodes.destination(nodes.shared(true));
    let (outcome, report) = nodes.send(&mut vm, &there.address);
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (mut moved, outcome) = there.thread.join().unwrap();
    std::assert_matches!(outcome, DestinationOutcome::Running);
    assert_works(&mut moved);
    assert!(is_locked(&path) && !vm.disks()[0].volume.is_open());
    assert_eq!((report.disk_bytes_total, report.disk_bytes_sent, report.disk_rounds), (0, 0, 0));
    drop(vm);
    assert!(is_locked(&path), "the source released the destination's lock");
}

/// Cancelling takes effect at once in the first pass over a disk, which may take hours, and the
/// next attempt succeeds.
#[test]
fn a_cancelled_migration_with_disks_can_be_repeated() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let mut slow = nodes.config(&there.address, vm.shape());
    slow.limits.bandwidth_max = 200 << 10;
    let control = SourceControl::new();
    let canceller = control.clone();
    let (mut cancelled_at, mut phases) = (None, Vec::new());
    let mut observer = |observed: &ObservedMigration| {
        let report = observed.report.clone().unwrap_or_default();
        phases.push(report.phase());
        if report.disk_bytes_sent > 0 && cancelled_at.is_none() {
            canceller.cancel().unwrap();
            cancelled_at = Some(Instant::now());
        }
    };
    let outcome = source::run(&mut vm, &slow, vec![], &control, &mut observer);
    std::assert_matches!(outcome, SourceOutcome::Failed(MigrationError::Cancelled));
    assert!(cancelled_at.unwrap().elapsed() < Duration::from_secs(1));
    assert!(phases.contains(&MigrationPhase::CopyingDisks), "{phases:?}");
    assert_works(&mut vm);
    let (never, outcome) = there.thread.join().unwrap();
    std::assert_matches!(outcome, DestinationOutcome::Failed(_));
    drop(never);
    assert!(!is_locked(&nodes.path("there", "root")), "the destination still locks its volume");

    let there = nodes.destination(nodes.local("there"));
    let (outcome, _) = nodes.send(&mut vm, &there.address);
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    let (moved, _) = there.thread.join().unwrap();
    assert!(vm.disks_at_pause == moved.disks_at_pause, "a block was lost");
}

/// The connection is cut after each reply of the destination, and in the middle of blocks.
#[test]
fn a_cut_connection_leaves_the_disks_on_one_side() {
    let mut endings = std::collections::BTreeSet::new();
    // Reply sizes in bytes: WELCOME 15, ROUND_ACK 32 each, REHEARSED, READY and RUNNING 12.
    let cuts = (0..18).map(|n| (u64::MAX, 12 * n + 1));
    let middles = [100, 5000, 200_000, 1_500_000].map(|bytes| (bytes, u64::MAX));
    for (to_destination_max, to_source_max) in cuts.chain(middles) {
        for shared in [false, true] {
            let nodes = Nodes::new();
            file(&nodes.path("both", "root"), 0x11);
            let disks = |node: &str| match shared {
                true => nodes.shared(node != "here"),
                false => nodes.local(node),
            };
            let mut vm = nodes.source(disks("here"));
            let there = nodes.destination(disks("there"));
            let proxy = common::proxy::cut_first_connection(
                &there.address,
                to_destination_max,
                to_source_max,
            );
            let (outcome, _) = nodes.send(&mut vm, &proxy.address);
            match outcome {
                SourceOutcome::Succeeded => {
                    endings.insert("moved");
                    let (mut moved, outcome) = there.thread.join().unwrap();
                    std::assert_matches!(outcome, DestinationOutcome::Running);
                    assert_works(&mut moved);
                }
                SourceOutcome::Failed(_) => {
                    endings.insert("stayed");
                    assert_works(&mut vm);
                    assert!(!nodes.handed_over());
                    there.control.end();
                    let (never, outcome) = there.thread.join().unwrap();
                    std::assert_matches!(outcome, DestinationOutcome::Failed(_));
                    let closed = never.disks().iter().all(|disk| !disk.volume.is_open());
                    assert!(!shared || closed, "the destination opened a disk of the source");
                }
                SourceOutcome::HandedOver(_) => {
                    assert!(!vm.is_running() && nodes.handed_over());
                    assert!(vm.disks().iter().all(|disk| !disk.volume.is_open()));
                    // The controller chooses the destination, which may already be running.
                    let _ = there.control.take_over(EPOCH + 1);
                    let (mut moved, outcome) = there.thread.join().unwrap();
                    std::assert_matches!(outcome, DestinationOutcome::Running);
                    assert_works(&mut moved);
                    assert!(
                        shared || vm.disks_at_pause == moved.disks_at_pause,
                        "a block was lost"
                    );
                    // The source could have taken over only after locking its disks.
                    let locked = vm.disks()[0].volume.reopen();
                    assert_eq!(locked.is_err(), shared, "two VMMs can write the volume");
                    endings.insert("handed over");
                }
                SourceOutcome::Broken(error) => panic!("{error}"),
            }
        }
    }
    assert!(endings.len() == 3, "{endings:?}");
}

/// Disks that do not match are refused before the copy, and the destination's volumes are
/// unchanged.
#[test]
fn mismatched_disks_are_refused() {
    type Change = fn(&mut Shape);
    let cases: [(Change, &str); 4] = [
        (|s| s.disks[0].bytes += 512, "disks[0].bytes: 6291968; accepted: 6291456"),
        (|s| s.disks[1].serial = "x".into(), "disks[1].serial: \"x\"; accepted: \"seed\""),
        (|s| s.disks[1].shared = true, "disks[1].shared: true; accepted: false"),
        (|s| drop(s.disks.pop()), "disks: 1; accepted: 2"),
    ];
    for (change, why) in cases {
        let nodes = Nodes::new();
        let mut vm = nodes.source(nodes.local("here"));
        let there = nodes.destination(nodes.local("there"));
        let before = content(&nodes.path("there", "root"));
        let mut config = nodes.config(&there.address, vm.shape());
        change(&mut config.shape);
        let (outcome, report) = send(&mut vm, &config);
        let SourceOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
        assert_eq!(error.to_string(), format!("the destination refused: {why}"));
        assert_eq!((report.disk_bytes_sent, report.pages_sent), (0, 0));
        assert_works(&mut vm);
        there.thread.join().unwrap();
        assert!(
            content(&nodes.path("there", "root")) == before,
            "the destination's volume was changed"
        );
    }
}

/// A guest that writes its disk faster than the migration can copy it stays at the source.
#[test]
fn a_guest_that_writes_its_disk_too_fast_stays_at_the_source() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let mut tight = nodes.config(&there.address, vm.shape());
    tight.limits.downtime = Duration::from_millis(10);
    tight.limits.rounds_max = 4;
    tight.limits.no_throttle = true;
    tight.limits.bandwidth_max = 10 << 20;
    let (outcome, report) = send(&mut vm, &tight);
    let SourceOutcome::Failed(MigrationError::Limits(why)) = outcome else { panic!("{outcome:?}") };
    assert!(why.contains("4 rounds (limits.rounds_max)"), "{why}");
    assert_eq!((report.stop_reason.as_str(), report.pause_us), ("ROUNDS", 0));
    assert_works(&mut vm);
    std::assert_matches!(there.thread.join().unwrap().1, DestinationOutcome::Failed(_));
}

/// The time limit also ends the first pass over a disk.
#[test]
fn the_time_limit_holds_within_a_pass() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let mut slow = nodes.config(&there.address, vm.shape());
    slow.limits.bandwidth_max = 1 << 20;
    slow.limits.total_time = Duration::from_millis(300);
    let began = Instant::now();
    let (outcome, report) = send(&mut vm, &slow);
    let SourceOutcome::Failed(MigrationError::Limits(why)) = outcome else { panic!("{outcome:?}") };
    assert!(why.contains("300ms (limits.total_time)"), "{why}");
    assert_eq!(report.stop_reason, "TIME");
    assert!(began.elapsed() < TEST_TIMEOUT / 3);
    assert_works(&mut vm);
    there.thread.join().unwrap();
}

/// A disk that cannot be read fails the migration, and the guest keeps running.
#[test]
fn a_read_error_fails_the_migration() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let seed = std::fs::OpenOptions::new().write(true).open(nodes.path("here", "seed")).unwrap();
    seed.set_len(DISK_BYTES / 2 - 512).unwrap();
    let (outcome, _) = nodes.send(&mut vm, &there.address);
    let SourceOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
    assert!(error.to_string().starts_with("disks[1]: reading the volume: "), "{error}");
    assert_works(&mut vm);
    let (_, outcome) = there.thread.join().unwrap();
    let DestinationOutcome::Failed(error) = outcome else { panic!("{outcome:?}") };
    assert!(
        error.to_string().contains("aborted the migration: disks[1]: reading the volume"),
        "{error}"
    );
}

/// A short message can describe a large hole, which takes a destination long to zero if its volume
/// may have old content. So the source sends a ROUND after at most 64 MiB of holes too.
#[test]
fn holes_are_confirmed_like_data() {
    let nodes = Nodes::new();
    let (here, there) = (nodes.path("here", "root"), nodes.path("there", "root"));
    // Sparse files of 160 MiB.
    for path in [&here, &there] {
        std::fs::File::create(path).unwrap().set_len(160 << 20).unwrap();
    }
    let mut disk = disk::disk(&here, true, false, false);
    disk.serial = "root".into();
    let mut vm = nodes.source(vec![disk]);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let destination = std::thread::spawn(move || disk_bytes_before_rounds(&listener));
    let (outcome, _) = nodes.send(&mut vm, &address);
    std::assert_matches!(outcome, SourceOutcome::Failed(_));
    assert_works(&mut vm);
    let told = destination.join().unwrap();
    assert!(told.len() >= 5 && told.iter().all(|bytes| *bytes <= 64 << 20), "{told:?}");
}

/// The source waits for the agents. It then sends only the tracked blocks of a disk that they have
/// copied, and all of a disk that they have not.
#[test]
fn a_disk_from_a_replica_gets_only_the_tracked_blocks() {
    for (copied_disks, expected) in [(vec!["root".to_owned()], 4096), (vec![], DISK_BYTES + 4096)] {
        let nodes = Nodes::new();
        file(&nodes.path("here", "root"), 0x11);
        let root = disk::disk(&nodes.path("here", "root"), true, false, false);
        root.volume.tracker().start(DISK_BYTES);
        root.volume.tracker().mark(0, 4096);
        let mut vm = nodes.source(vec![root]);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let config = nodes.config(&listener.local_addr().unwrap().to_string(), vm.shape());
        let destination = std::thread::spawn(move || disk_bytes_before_rounds(&listener));
        let control = SourceControl::new();
        control.set_replicated_disks(vec!["root".into()]);
        control.set_replica_progress(ReplicaProgress { sent_bytes: 7, ..Default::default() });
        let end = ReplicaProgress { finished: true, copied_disks, sent_bytes: 8 };
        let mut observer = |seen: &ObservedMigration| {
            if seen.report.as_ref().is_some_and(|report| report.disk_bytes_sent == 7) {
                control.set_replica_progress(end.clone());
            }
        };
        source::run(&mut vm, &config, vec![], &control, &mut observer);
        assert_eq!(destination.join().unwrap().iter().sum::<u64>(), expected);
    }
}

/// A blank destination has no replica, whatever the agents report.
#[test]
fn a_replicated_disk_is_copied_to_a_blank_destination() {
    let nodes = Nodes::new();
    let mut vm = nodes.source(nodes.local("here"));
    let there = nodes.destination(nodes.local("there"));
    let (control, copied_disks) = (SourceControl::new(), vec!["root".to_owned()]);
    control.set_replicated_disks(copied_disks.clone());
    control.set_replica_progress(ReplicaProgress { finished: true, copied_disks, sent_bytes: 0 });
    let config = nodes.config(&there.address, vm.shape());
    let outcome = source::run(&mut vm, &config, vec![], &control, &mut |_| {});
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    assert!(vm.disks_at_pause == there.thread.join().unwrap().0.disks_at_pause, "a block was lost");
}

/// A destination whose disk does not read as zeros. Returns the bytes of disk that it was sent
/// before each ROUND, and after the last.
fn disk_bytes_before_rounds(listener: &std::net::TcpListener) -> Vec<u64> {
    use drover_hv::migration::wire::{EXTENT_BYTES, header, parse_header};
    use drover_hv::migration::wire::{
        MessageKind, TransferTotals, decode_extents, decode_round, encode_welcome,
    };
    use std::io::{Read, Write};
    let (mut link, _) = listener.accept().unwrap();
    link.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let (mut told, mut now, mut all) = (Vec::new(), 0, TransferTotals::default());
    loop {
        let mut bytes = [0; 12];
        link.read_exact(&mut bytes).unwrap();
        let (kind, length) = parse_header(bytes).unwrap();
        let mut payload = vec![0; length];
        link.read_exact(&mut payload).unwrap();
        match kind {
            MessageKind::Hello => {
                let welcome = encode_welcome(&[false]);
                link.write_all(&header(MessageKind::Welcome, welcome.len())).unwrap();
                link.write_all(&welcome).unwrap();
            }
            MessageKind::Disk => {
                let count = u32::from_le_bytes(payload[..4].try_into().unwrap()) as usize;
                let table = &payload[4..4 + count * EXTENT_BYTES];
                let data = payload.len() - 4 - table.len();
                for extent in decode_extents(table, count, data).unwrap() {
                    now += extent.bytes;
                    all.disk_bytes += extent.bytes;
                }
            }
            MessageKind::Round => {
                assert_eq!(decode_round(&payload).unwrap().1, all);
                told.push(std::mem::take(&mut now));
                link.write_all(&header(MessageKind::RoundAck, payload.len())).unwrap();
                link.write_all(&payload).unwrap();
            }
            // Memory transfer has begun, so the disk is complete.
            _ => return [told, vec![now]].concat(),
        }
    }
}
