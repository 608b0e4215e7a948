//! Disk copies of real files, with threads that write as the block device does.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::NamedTempFile;

use super::*;
use crate::migratable::MigratableDisk;
use crate::virtio::blk::tracker::BLOCK_BYTES;

const MIB: u64 = 1 << 20;

/// A volume that begins with `data_bytes` of data, and the target of its copy.
struct Disk {
    file: NamedTempFile,
    target: NamedTempFile,
    attached: MigratableDisk,
}

impl Disk {
    fn new(bytes: u64, data_bytes: u64) -> Self {
        let [file, target] = [(); 2].map(|()| NamedTempFile::new().unwrap());
        file.as_file().write_all_at(&vec![1; data_bytes as usize], 0).unwrap();
        [&file, &target].iter().for_each(|file| file.as_file().set_len(bytes).unwrap());
        let volume = Arc::new(Volume::open(file.path(), false).unwrap());
        let attached =
            MigratableDisk { volume, serial: String::new(), shared: false, zeroed: false };
        Self { file, target, attached }
    }

    fn volume(&self) -> &Volume {
        &self.attached.volume
    }

    fn write(&self, offset: u64, bytes: u64, value: u8) {
        self.volume().tracker().mark(offset, bytes);
        self.volume().write_at(&vec![value; bytes as usize], offset).unwrap();
        self.volume().tracker().mark(offset, bytes);
    }

    fn discard(&self, offset: u64, bytes: u64) {
        self.volume().tracker().mark_hole(offset, bytes);
        self.volume().clear(offset, bytes).unwrap();
        self.volume().tracker().mark_hole(offset, bytes);
    }

    fn write_randomly(&self, random: &mut StdRng) {
        let sectors = self.volume().bytes() / 512;
        let kind = random.random_range(0..200);
        let length = random.random_range(1..if kind == 0 { sectors } else { 300 });
        let (offset, bytes) = (random.random_range(0..=sectors - length) * 512, length * 512);
        match kind {
            0..20 => self.discard(offset, bytes),
            20..40 => self.write(offset, bytes, 0),
            _ => self.write(offset, bytes, random.random()),
        }
    }

    fn descriptors(&self) -> [std::os::fd::OwnedFd; 2] {
        [&self.file, &self.target].map(|file| file.reopen().unwrap().into())
    }
}

fn read(file: &NamedTempFile) -> Vec<u8> {
    std::fs::read(file.path()).unwrap()
}

fn start(disks: &[&Disk]) -> Arc<DiskCopy> {
    let files = disks.iter().flat_map(|disk| disk.descriptors()).collect();
    let attached: Vec<_> = disks.iter().map(|disk| disk.attached.clone()).collect();
    let copy = DiskCopy::new("id".into());
    copy.start(Transfer::all(files, &attached).unwrap()).unwrap();
    copy
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Waits until the copy has converged or ended.
fn converge(copy: &DiskCopy) -> DiskCopyProgress {
    wait_until(|| copy.progress.borrow().stage() != DiskCopyStage::Copying);
    copy.progress.borrow().clone()
}

fn outcome(copy: &DiskCopy) -> DiskCopyProgress {
    wait_until(|| copy.has_ended());
    copy.progress.borrow().clone()
}

/// Sets the flag when it is dropped, so that a failed assertion ends the writers.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// The writers use the page cache without a break, so they are faster than the copy.
#[test]
fn the_copy_equals_all_disks_at_the_pause() {
    for seed in 0..4 {
        let disks = [Disk::new(12 * MIB, 6 * MIB), Disk::new(5 * MIB + 512, MIB)];
        let (running, stop, writes) = (RwLock::new(()), AtomicBool::new(false), AtomicU64::new(0));
        let writer = |number: u64| {
            let mut random = StdRng::seed_from_u64(seed * 10 + number);
            while !stop.load(Ordering::SeqCst) {
                let disk = &disks[random.random_range(0..disks.len())];
                let _in_flight = running.read();
                if disk.volume().tracker().is_at_limit(Instant::now()) {
                    std::thread::sleep(Duration::from_millis(1));
                    continue;
                }
                disk.write_randomly(&mut random);
                writes.fetch_add(1, Ordering::SeqCst);
            }
        };
        let write_more = |count| {
            let before = writes.load(Ordering::SeqCst);
            wait_until(|| writes.load(Ordering::SeqCst) > before + count);
        };
        let at_pause = std::thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            for number in 0..2 {
                scope.spawn(move || writer(number));
            }
            let copy = start(&[&disks[0], &disks[1]]);
            assert_eq!(converge(&copy).stage(), DiskCopyStage::Converged, "seed {seed}");
            write_more(seed * 10);
            let paused = running.write();
            copy.finish();
            assert_eq!(outcome(&copy).stage(), DiskCopyStage::Complete, "seed {seed}");
            let at_pause = disks.each_ref().map(|disk| read(&disk.file));
            drop(paused);
            write_more(20);
            at_pause
        });
        for (disk, at_pause) in disks.iter().zip(at_pause) {
            assert!(read(&disk.target) == at_pause, "seed {seed}");
            assert!(!disk.volume().tracker().is_on());
        }
    }
}

/// The guest dirties a large disk as fast as it is allowed to. Only the marks are set, so that its
/// speed does not depend on the machine.
#[test]
fn the_last_round_is_small_however_fast_the_guest_writes() {
    const BYTES: u64 = 512 * MIB;
    // With this time, no limit lapses on a slow machine.
    let (began, disk) = (Instant::now(), Disk::new(BYTES, MIB));
    let (copy, tracker) = (start(&[&disk]), disk.volume().tracker());
    // Every second block, so that none is skipped as part of a large hole.
    let mut offsets = (0..BYTES).step_by(2 * BLOCK_BYTES as usize).cycle();
    let mut write = || {
        wait_until(|| !tracker.is_at_limit(began));
        tracker.mark(offsets.next().unwrap(), 1);
    };
    while copy.progress.borrow().stage() == DiskCopyStage::Copying {
        write();
    }
    for _ in 0..2048 {
        write();
        assert!(tracker.backlog() <= rounds::SHORT_ROUND_BYTES_MAX + BLOCK_BYTES);
    }
    copy.finish();
    assert_eq!(outcome(&copy).stage(), DiskCopyStage::Complete);
    assert!(!tracker.is_at_limit(Instant::now()));
}

/// Reading a terabyte of holes would exceed the test's deadline.
#[test]
fn holes_and_discards_are_neither_read_nor_allocated() {
    let disk = Disk::new(1 << 40, 8 * MIB);
    let copy = start(&[&disk]);
    converge(&copy);
    disk.discard(MIB + 512, (1 << 40) - 2 * MIB);
    copy.finish();
    assert_eq!(outcome(&copy).stage(), DiskCopyStage::Complete);
    let mut head = vec![9; 8 * MIB as usize];
    disk.target.as_file().read_exact_at(&mut head, 0).unwrap();
    assert_eq!(head.iter().position(|byte| *byte != 1), Some(MIB as usize + 512));
    assert!(head[MIB as usize + 512..].iter().all(|byte| *byte == 0));
    assert!(disk.target.as_file().metadata().unwrap().blocks() * 512 < 2 * MIB);
}

#[test]
fn a_write_after_the_pause_invalidates_the_copy() {
    let disk = Disk::new(MIB, MIB);
    let copy = start(&[&disk]);
    // The lock keeps the thread from completing the copy in between.
    let mut state = copy.state.lock();
    state.last_round = Some(state.take_written());
    disk.write(0, 512, 2);
    drop(state);
    assert_eq!(outcome(&copy).reason, "the guest resumed before the copy was complete");
}

/// The agent grows a volume before it tells the VMM, so the target may have the new size already.
#[test]
fn a_disk_may_grow_up_to_the_size_of_its_target() {
    for (target_bytes, stage) in
        [(2 * MIB, DiskCopyStage::Complete), (MIB, DiskCopyStage::Interrupted)]
    {
        let disk = Disk::new(MIB, MIB);
        disk.target.as_file().set_len(target_bytes).unwrap();
        let copy = start(&[&disk]);
        converge(&copy);
        disk.file.as_file().set_len(2 * MIB).unwrap();
        disk.volume().measure_again().unwrap();
        disk.write(MIB + 512, 512, 2);
        copy.finish();
        assert_eq!(outcome(&copy).stage(), stage);
        assert!(stage != DiskCopyStage::Complete || read(&disk.target) == read(&disk.file));
    }
}

#[test]
fn a_closed_stream_releases_the_guest_and_its_volumes() {
    let disk = Disk::new(MIB, MIB);
    let copy = start(&[&disk]);
    converge(&copy);
    drop(copy.progress());
    assert!(!disk.volume().tracker().is_on());
    // A migration now owns the tracker, and keeps its marks.
    disk.volume().tracker().start(MIB);
    disk.write(0, 512, 2);
    copy.finish();
    wait_until(|| Arc::strong_count(&disk.attached.volume) == 1);
    assert_eq!(outcome(&copy).stage(), DiskCopyStage::Interrupted);
    assert_eq!(disk.volume().tracker().backlog(), 4096);
}

#[test]
fn a_target_that_cannot_be_written_fails_only_the_copy() {
    let disk = Disk::new(MIB, MIB);
    let files = [&disk.file, &disk.target].map(|file| File::open(file.path()).unwrap().into());
    let transfers = Transfer::all(files.into(), std::slice::from_ref(&disk.attached)).unwrap();
    let copy = DiskCopy::new("id".into());
    copy.start(transfers).unwrap();
    assert_eq!(outcome(&copy).stage(), DiskCopyStage::Failed);
    assert!(!disk.volume().tracker().is_on());
}

#[test]
fn a_detached_volume_is_copied_unless_another_process_uses_it() {
    let disk = Disk::new(MIB, MIB);
    let error = Transfer::all(disk.descriptors().into(), &[]).unwrap_err();
    assert!(error.to_string().contains("locking a detached volume"), "{error}");
    disk.volume().close().unwrap();
    let copy = DiskCopy::new("id".into());
    copy.start(Transfer::all(disk.descriptors().into(), &[]).unwrap()).unwrap();
    converge(&copy);
    copy.finish();
    assert_eq!(outcome(&copy).stage(), DiskCopyStage::Complete);
    assert!(read(&disk.target) == read(&disk.file));
}
