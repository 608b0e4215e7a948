//! Tests of requests that are completed at once: when they are submitted, or by the worker itself.

use std::time::Instant;

use drover_test_skip::{Requirement, skip};

use super::backend::{Buffers, Completion, wait_readable};
use super::*;

const DEADLINE: Duration = Duration::from_secs(10);
const KIB: u32 = 1 << 10;

/// A chain with one large buffer, which every chain shares.
fn put_large(bench: &mut Bench, queue: usize, bytes: u32) {
    bench.write(queue, 0, TestRequest { kind: IN, ..TestRequest::default() });
    let buffer = (BUFFERS + 0x8_0000, bytes, WRITE | NEXT, 2);
    bench.driver.descriptor(queue, 1, buffer);
    bench.driver.descriptor(queue, 2, (BUFFERS + STATUS, 1, WRITE, 0));
    bench.driver.offer(queue, 0);
}

/// A sparse volume on a backend that completes jobs only when told to.
fn gated_large(sectors: u64) -> (Bench, Gate) {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(sectors * 512).unwrap();
    let gate = Gate::default();
    (Bench::with(file, false, |_| gate.backend()), gate)
}

/// Jobs that are completed when they are submitted are returned to the guest in the same turn,
/// without an event of the backend.
#[test]
fn jobs_completed_at_once_are_returned_in_the_same_turn() {
    let (mut bench, gate) = gated();
    gate.state.lock().unwrap().is_open = true;
    // All requests are available when the device reads the queue.
    bench.driver.device.pause().unwrap();
    for slot in 0..3 {
        bench.put(0, slot, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    }
    bench.driver.device.resume();
    for slot in 0..3 {
        assert_eq!(bench.driver.wait_used(0), (slot * 4, 513));
    }
    assert_eq!(gate.state.lock().unwrap().done_max, 3);
}

/// Large requests are returned one by one, so that the driver can use the first while the others
/// are copied.
#[test]
fn large_requests_do_not_wait_for_each_other() {
    let (mut bench, gate) = gated_large(1 << 11);
    gate.state.lock().unwrap().is_open = true;
    put_large(&mut bench, 0, 512 * KIB);
    for _ in 1..8 {
        bench.driver.offer(0, 0);
    }
    bench.driver.kick(0);
    for _ in 0..8 {
        assert_eq!(bench.driver.wait_used(0), (0, 512 * KIB + 1));
    }
    assert_eq!(gate.state.lock().unwrap().done_max, 1);
}

/// A throttled queue continues when its requests are completed within a turn.
#[test]
fn throttled_queues_continue_within_a_turn() {
    let (mut bench, gate) = gated_large(1 << 15);
    // Every request uses the same buffer of 1 MiB.
    let part = 1 << 20;
    let parts = 16u16;
    bench.write(0, 0, TestRequest { kind: IN, ..TestRequest::default() });
    for index in 1..=parts {
        bench.driver.descriptor(0, index, (BUFFERS + 0x8_0000, part, WRITE | NEXT, index + 1));
    }
    bench.driver.descriptor(0, parts + 1, (BUFFERS + STATUS, 1, WRITE, 0));
    let bound = (IN_FLIGHT_BYTES_MAX / (u64::from(part) * u64::from(parts))) as usize / QUEUES;
    for _ in 0..=bound {
        bench.driver.offer(0, 0);
    }
    bench.driver.kick(0);
    wait_until("the in-flight limit is reached", || gate.submitted() == bound);
    for _ in 0..bound {
        gate.release_untold(0, Ok(()));
    }
    bench.driver.kick(0);
    wait_until("the last request begins", || gate.held() == 1);
    gate.release_all();
    (0..=bound).for_each(|_| _ = bench.driver.wait_used(0));
}

fn read_job(room: &mut [u8], offset: u64) -> Job {
    let buffer = libc::iovec { iov_base: room.as_mut_ptr().cast(), iov_len: room.len() };
    let completion = Completion {
        began: Instant::now(),
        ticket: 0,
        moved_bytes: room.len() as u64,
        changes: Vec::new(),
        written: Vec::new(),
    };
    Job { operation: Operation::Read { offset, buffers: Buffers::new(vec![buffer]) }, completion }
}

/// Waits for all jobs, as a pause does.
fn drain(backend: &mut UringBackend) -> usize {
    let deadline = Instant::now() + DEADLINE;
    let mut done = Vec::new();
    while backend.in_flight() > 0 {
        assert!(Instant::now() < deadline, "{} are still in flight", backend.in_flight());
        backend.submit();
        backend.finished(&mut done);
        if backend.in_flight() > 0 {
            wait_readable(backend.fd(), DEADLINE);
        }
    }
    assert!(done.iter().all(|done| done.result.is_ok()));
    done.len()
}

/// The thread that pauses the device holds its lock, so that the worker cannot take further
/// deferred reads. The backend submits those to the ring, and waits only for the one that the
/// worker has begun.
#[test]
#[ignore = "needs io_uring"]
fn a_pause_waits_only_for_the_read_that_the_worker_has_begun() {
    let file = file(SECTORS);
    let volume = open(&file, false);
    let Ok(backend) = UringBackend::new(&volume, 8) else { return skip(Requirement::IoUring) };
    let mut backend = backend.with_deferred_cached_reads();
    let bytes = SECTORS * 512;
    let mut rooms = [vec![0; bytes], vec![0; bytes]];
    let mut deferred = Vec::new();
    for room in &mut rooms {
        // SAFETY: the buffers live until both jobs are completed.
        unsafe { backend.start(read_job(room, 0)) };
        deferred.extend((deferred.is_empty()).then(|| backend.take_deferred_work()).flatten());
    }
    assert!(backend.has_deferred_work());
    assert_eq!((deferred.len(), backend.in_flight()), (1, 2));
    backend.reclaim_deferred_work();
    assert!(!backend.has_deferred_work() && backend.take_deferred_work().is_none());
    let mut done = Vec::new();
    wait_until("the ring has done the second", || {
        backend.submit();
        backend.finished(&mut done);
        done.len() == 1
    });
    assert_eq!(backend.in_flight(), 1);
    let worker = std::thread::spawn(move || deferred.into_iter().for_each(|work| work()));
    assert_eq!(drain(&mut backend), 1);
    worker.join().unwrap();
    assert!(rooms.iter().all(|room| *room == contents(SECTORS)));

    // After the pause, reads are deferred to the worker again.
    // SAFETY: as above.
    unsafe { backend.start(read_job(&mut rooms[0], 0)) };
    backend.take_deferred_work().unwrap()();
    let mut done = Vec::new();
    backend.finished(&mut done);
    assert_eq!((done.len(), backend.in_flight()), (1, 0));
}

/// Only reads of cached pages are deferred to the worker; others go through the ring.
#[test]
fn only_cached_reads_are_deferred() {
    let file = file(SECTORS);
    let volume = open(&file, false);
    let bytes = SECTORS as u64 * 512;
    assert!(volume.is_cached(0, bytes) && volume.is_cached(4095, 2));
    assert!(!volume.is_cached(0, bytes + 4096), "there is no page behind the end");
    assert!(!volume.is_cached(0, 0));
    let sparse = NamedTempFile::new().unwrap();
    sparse.as_file().set_len(bytes).unwrap();
    let volume = open(&sparse, false);
    assert!(!volume.is_cached(0, 4096), "nobody has read it");
}
