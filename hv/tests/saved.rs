//! Saves a [`FakeVm`] to a file and restores it.

#![allow(clippy::unwrap_used)] // helpers of tests are tests

mod common;

use std::path::Path;
use std::time::{Duration, Instant};

use common::{FakeVm, PAGES, RunningVms, Workload, shape};
use drover_hv::memory::PAGE_BYTES;
use drover_hv::migratable::{MigratableVm, RestorePurpose};
use drover_hv::saved::{
    ROOM_BYTES, RestoreError, RestoreOutcome, SaveControl, SaveError, SaveOutcome, restore, save,
};
use drover_hv::virtio::blk::Volume;

const WORKLOAD: Workload = Workload { written_pages: PAGES, pause: Duration::from_micros(50) };
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn saved_state_file(directory: &tempfile::TempDir, bytes: u64) -> std::path::PathBuf {
    let path = directory.path().join("memory.raw");
    std::fs::File::create(&path).unwrap().set_len(bytes).unwrap();
    path
}

fn try_save(vm: &mut FakeVm, path: &Path) -> SaveOutcome {
    let shape = vm.shape();
    save(vm, &shape, path, &SaveControl::new())
}

fn try_restore(vm: &mut FakeVm, path: &Path) -> Result<RestoreOutcome, RestoreError> {
    let shape = vm.shape();
    restore(vm, &shape, path)
}

/// Whether the guest runs and writes.
fn guest_runs(vm: &FakeVm) -> bool {
    let (before, deadline) = (vm.writes(), Instant::now() + TEST_TIMEOUT);
    while vm.writes() < before + 10 {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::yield_now();
    }
    vm.is_running()
}

/// Memory and state are restored completely, but only once: a second VMM has to boot.
#[test]
fn a_saved_guest_is_restored_once() {
    let directory = tempfile::tempdir().unwrap();
    let path = saved_state_file(&directory, PAGES * PAGE_BYTES + ROOM_BYTES);
    let running_vms = RunningVms::default();
    let mut source = FakeVm::running(&running_vms, WORKLOAD);
    assert!(guest_runs(&source));
    let SaveOutcome::Saved(saved) = try_save(&mut source, &path) else { panic!("not saved") };
    assert!(!source.is_running());
    assert!(saved.pages > 0 && saved.pages < PAGES, "{saved:?}");

    let mut next = FakeVm::new(&running_vms, WORKLOAD);
    let Ok(RestoreOutcome::Restored(restored)) = try_restore(&mut next, &path) else {
        panic!("not restored")
    };
    assert_eq!((restored.pages, restored.bytes), (saved.pages, saved.bytes));
    assert!(next.contents() == source.contents());
    assert_eq!(next.writes(), source.writes());
    assert_eq!(next.restored_for, Some(RestorePurpose::File));
    next.resume().unwrap();
    assert!(guest_runs(&next));

    let mut third = FakeVm::new(&RunningVms::default(), WORKLOAD);
    assert_eq!(try_restore(&mut third, &path).unwrap(), RestoreOutcome::RestoredBefore);
    assert_eq!(third.restores, 0);
    assert!(third.contents().iter().all(|byte| *byte == 0));
}

/// When a save fails, the guest is resumed, and the file has no state that could be restored.
#[test]
fn the_guest_is_resumed_when_a_save_fails() {
    let directory = tempfile::tempdir().unwrap();
    let path = saved_state_file(&directory, 1 << 20);
    let mut vm = FakeVm::running(&RunningVms::default(), WORKLOAD);
    let SaveOutcome::Failed(error) = try_save(&mut vm, &path) else { panic!("saved") };
    assert!(matches!(error, SaveError::TooSmall { .. }), "{error}");
    assert!(guest_runs(&vm));
    let mut next = FakeVm::new(&RunningVms::default(), WORKLOAD);
    let error = try_restore(&mut next, &path).unwrap_err();
    assert!(matches!(error, RestoreError::Incomplete), "{error}");

    // The file is locked, does not exist, or is a directory.
    let path = saved_state_file(&directory, PAGES * PAGE_BYTES + ROOM_BYTES);
    let held = Volume::open(&path, false).unwrap();
    for path in [&path, &directory.path().join("nothing"), &directory.path().to_owned()] {
        let SaveOutcome::Failed(error) = try_save(&mut vm, path) else { panic!("saved") };
        assert!(error.to_string().starts_with("path: "), "{error}");
        assert!(guest_runs(&vm));
    }
    drop(held);

    // The save is cancelled before it begins.
    let control = SaveControl::new();
    assert!(control.cancel());
    let shape = vm.shape();
    let SaveOutcome::Failed(error) = save(&mut vm, &shape, &path, &control) else {
        panic!("saved")
    };
    assert!(matches!(error, SaveError::Cancelled), "{error}");
    assert!(guest_runs(&vm));
}

/// A state that one machine refuses can still be restored by another.
#[test]
fn a_refused_state_stays_usable() {
    let directory = tempfile::tempdir().unwrap();
    let path = saved_state_file(&directory, PAGES * PAGE_BYTES + ROOM_BYTES);
    let mut source = FakeVm::running(&RunningVms::default(), WORKLOAD);
    std::assert_matches!(try_save(&mut source, &path), SaveOutcome::Saved(_));

    let mut other = FakeVm::new(&RunningVms::default(), WORKLOAD);
    let larger = drover_hv::migratable::Shape { vcpus: 2, ..shape() };
    let error = restore(&mut other, &larger, &path).unwrap_err();
    assert!(matches!(error, RestoreError::Mismatch(_)), "{error}");

    let mut refuses = FakeVm::new(&RunningVms::default(), WORKLOAD);
    (refuses.fail_restore, refuses.restores) = (true, 1);
    let error = try_restore(&mut refuses, &path).unwrap_err();
    assert!(matches!(error, RestoreError::Machine(_)), "{error}");

    let mut next = FakeVm::new(&RunningVms::default(), WORKLOAD);
    std::assert_matches!(try_restore(&mut next, &path), Ok(RestoreOutcome::Restored(_)));
    assert!(next.contents() == source.contents());
}

/// The disks keep their content as of the pause, and a machine without them rejects the state.
#[test]
fn the_state_requires_the_disks() {
    let directory = tempfile::tempdir().unwrap();
    let path = saved_state_file(&directory, PAGES * PAGE_BYTES + ROOM_BYTES);
    let disk_path = directory.path().join("root");
    common::disk::file(&disk_path, 7);
    let disk = common::disk::disk(&disk_path, false, false, false);
    let running_vms = RunningVms::default();
    let mut vm = FakeVm::running_with_disks(&running_vms, WORKLOAD, vec![disk]);
    assert!(guest_runs(&vm));
    std::assert_matches!(try_save(&mut vm, &path), SaveOutcome::Saved(_));
    assert!(vm.disks_at_pause == [common::disk::content(&disk_path)]);

    let mut next = FakeVm::new(&running_vms, WORKLOAD);
    let error = try_restore(&mut next, &path).unwrap_err().to_string();
    assert!(error.contains("disks: 1; accepted: 0"), "{error}");
}
