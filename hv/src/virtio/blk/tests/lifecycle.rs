//! Tests of pause, reset, drop, state and growth of the device, and of its limits.

use super::*;

/// The kernel writes guest memory without `vm-memory`. The device has to mark these pages dirty for
/// live migration.
#[test]
fn pages_that_were_read_into_are_dirty() {
    for which in backends() {
        let mut bench = Bench::new(which);
        let memory = bench.driver.memory.clone();
        let region = memory.iter().next().unwrap();
        bench.write(0, 0, TestRequest { kind: IN, room: 9 * 512, ..TestRequest::default() });
        // Before the offer, because a device that is awake takes a request without a kick.
        std::ops::Deref::deref(region).bitmap().reset();
        bench.driver.offer(0, 0);
        bench.driver.kick(0);
        bench.driver.wait_used(0);
        let dirty =
            |at: u64| std::ops::Deref::deref(region).bitmap().dirty_at((BUFFERS + at) as usize);
        assert!(dirty(STATUS), "{which:?}");
        assert_eq!([dirty(OUTPUT), dirty(ROOM - 1)], [false, false]);
        assert_eq!([0, 0x1000, 0x2000].map(|at| dirty(ROOM + at)), [true, true, false]);
    }
}

/// A pause waits for requests in flight. Then they are in the used rings, and nothing changes until
/// the device is resumed.
#[test]
fn a_pause_waits_for_requests_in_flight() {
    let (mut bench, gate) = gated();
    for slot in 0..3 {
        bench.put(0, slot, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    }
    bench.driver.kick(0);
    wait_until("all are in flight", || gate.submitted() == 3);
    let done = Mutex::new(false);
    let calls = gate.calls();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            bench.driver.device.pause().unwrap();
            *done.lock().unwrap() = true;
        });
        wait_until("somebody waits for them", || gate.calls() > calls);
        for _ in 0..3 {
            // Give a faulty pause time to return early.
            std::thread::sleep(Duration::from_millis(2));
            assert!(!*done.lock().unwrap(), "paused with requests in flight");
            gate.release(0, Ok(()));
        }
    });
    assert_eq!(gate.held(), 0);
    for slot in 0..3 {
        assert_eq!(bench.driver.used(0), Some((slot * 4, 513)));
    }
    bench.put(0, 0, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    bench.driver.kick(0);
    assert_eq!((gate.held(), bench.driver.used(0)), (0, None));
    bench.driver.device.resume();
    wait_until("the request to continue", || gate.held() == 1);
    gate.release_all();
    bench.driver.wait_used(0);
}

/// A pause times out if the host's disk hangs, and the device keeps running.
#[test]
fn a_pause_has_a_time_limit() {
    let (mut bench, gate) = gated();
    bench.put(0, 0, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.submitted() == 1);
    let error = bench.driver.device.pause_within(Duration::from_millis(20)).unwrap_err();
    assert_eq!(error.to_string(), "virtio-blk: 1 requests are still in flight after 20ms");
    gate.release_all();
    assert_eq!(bench.driver.wait_used(0), (0, 513));
    bench.driver.device.pause().unwrap();
}

/// A reset ends when no request is in flight, because the guest may then reuse the buffers. Until
/// then the guest reads a status other than 0. Requests that the reset drops raise no interrupt.
#[test]
fn a_reset_ends_when_no_request_is_in_flight() {
    let (mut bench, gate) = gated();
    for slot in 0..2 {
        bench.put(0, slot, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    }
    bench.driver.kick(0);
    wait_until("they are in flight", || gate.submitted() == 2);
    bench.driver.write(0x14, &[0]);
    for _ in 0..2 {
        assert_ne!(bench.driver.status(), 0);
        // Writes to the registers during the reset are ignored.
        bench.driver.write(0x14, &[1]);
        bench.driver.write(0x14, &[0]);
        gate.release(0, Ok(()));
        wait_until("the result is dropped", || gate.state.lock().unwrap().queues[0].1.is_empty());
    }
    wait_until("the reset is done", || bench.driver.status() == 0);
    assert_eq!((bench.driver.used(0), bench.status(0), bench.status(1)), (None, 0xff, 0xff));
    assert_eq!(bench.driver.start(ALL), 15);
    bench.put(0, 0, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.held() == 1);
    gate.release_all();
    assert_eq!(bench.driver.wait_used(0), (0, 513));
}

/// A machine can be paused, and migrated, during a reset.
#[test]
fn a_pause_ends_a_reset() {
    let (mut bench, gate) = gated();
    bench.put(0, 0, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.submitted() == 1);
    bench.driver.write(0x14, &[0]);
    let error = bench.driver.device.pause_within(Duration::from_millis(20)).unwrap_err();
    assert_eq!(error.in_flight, 1);
    assert_ne!(bench.driver.status(), 0);
    gate.release_all();
    bench.driver.device.pause().unwrap();
    assert_eq!(bench.driver.status(), 0);
    bench.driver.device.resume();
    assert_eq!(bench.driver.start(ALL), 15);
}

/// A driver that makes the same chain available again and again gets at most as many requests in
/// flight as the queue has entries.
#[test]
fn requests_in_flight_are_bounded_by_the_queue() {
    let (mut bench, gate) = gated();
    bench.put(0, 0, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    for _ in 1..256 {
        bench.driver.offer(0, 0);
    }
    bench.driver.kick(0);
    wait_until("the queue is full", || gate.held() == 256);
    bench.driver.offer(0, 0);
    bench.driver.kick(0);
    wait_until("the guest is found out", || bench.needs_reset());
    assert_eq!(gate.held(), 256);
    gate.release_all();
    assert_eq!(bench.driver.start(ALL), 15);
}

/// If the kernel cannot accept a request, the device retries without a kick.
#[test]
fn failed_submissions_are_retried() {
    let (mut bench, gate) = gated();
    gate.state.lock().unwrap().refusals = 3;
    bench.put(0, 0, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it was submitted", || gate.submitted() == 1);
    assert_eq!(gate.state.lock().unwrap().refusals, 0);
    gate.release_all();
    assert_eq!(bench.driver.wait_used(0), (0, 1));
}

#[test]
fn the_state_requires_a_volume_of_the_same_size() {
    for which in backends() {
        let mut bench = Bench::new(which);
        bench.read(0, 1);
        bench.driver.device.pause().unwrap();
        bench.put(1, 2, TestRequest { kind: IN, sector: 7, room: 512, ..TestRequest::default() });
        let state = bench.driver.state();

        let memory = bench.driver.memory.clone();
        let new = |sectors, read_only| {
            let make = |volume: &Arc<Volume>| make(which, volume);
            Bench::unstarted(file(sectors), read_only, make, Some(memory.clone()))
        };
        let mut moved = new(SECTORS, false);
        moved.driver.device.pause().unwrap();
        moved.driver.device.restore(1, &state).unwrap();
        assert_eq!(moved.driver.state(), state);
        moved.driver.seen = bench.driver.seen.clone();
        moved.driver.device.resume();
        assert_eq!(moved.driver.wait_used(1), (8, 513));
        assert_eq!(moved.room(2, 512), contents(8)[7 * 512..]);

        let error = new(SECTORS + 1, false).driver.device.restore(1, &state).unwrap_err();
        assert_eq!(error.to_string(), "state: blk sectors is 64; accepted: 65");
        assert!(new(SECTORS, true).driver.device.restore(1, &state).is_err());
    }
}

/// No request writes into memory after the device was dropped.
#[test]
fn a_device_can_be_dropped_with_requests_in_flight() {
    for which in backends() {
        let mut bench = Bench::new(which);
        for slot in 0..8 {
            bench.put(
                0,
                slot,
                TestRequest { kind: IN, room: 0x1_0000 / 4, ..TestRequest::default() },
            );
        }
        bench.driver.kick(0);
        let Bench { driver, file } = bench;
        drop(driver);
        Volume::open(file.path(), false).unwrap();
    }
}

/// All requests of a full queue are completed, also when the io_uring has fewer entries.
#[test]
fn a_full_queue_is_completed() {
    for which in backends() {
        let mut bench = Bench::new(which);
        bench.put(0, 0, TestRequest { kind: IN, room: 4096, ..TestRequest::default() });
        for _ in 1..256 {
            bench.driver.offer(0, 0);
        }
        bench.driver.kick(0);
        for _ in 0..256 {
            assert_eq!(bench.driver.wait_used(0), (0, 4097), "{which:?}");
        }
        assert_eq!(bench.room(0, 4096), contents(8));
    }
}

/// The number of bytes in flight is bounded, so that a pause does not wait for everything that a
/// guest can put into its queues. Throttled queues continue by themselves.
#[test]
fn bytes_in_flight_are_bounded() {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(REQUEST_BYTES_MAX).unwrap();
    let gate = Gate::default();
    let mut bench = Bench::with(file, false, |_| gate.backend());
    // All requests use the same chain and buffer.
    let part = 1 << 20;
    let parts = (REQUEST_BYTES_MAX / part) as u16;
    for queue in 0..2 {
        bench.write(queue, 0, TestRequest { kind: IN, ..TestRequest::default() });
        for index in 1..=parts {
            let buffer = (BUFFERS + 0x8_0000, part as u32, WRITE | NEXT, index + 1);
            bench.driver.descriptor(queue, index, buffer);
        }
        bench.driver.descriptor(queue, parts + 1, (BUFFERS + STATUS, 1, WRITE, 0));
        for _ in 0..10 {
            bench.driver.offer(queue, 0);
        }
        bench.driver.kick(queue);
    }
    let bound = (IN_FLIGHT_BYTES_MAX / REQUEST_BYTES_MAX) as usize;
    wait_until("the in-flight limit is reached", || gate.held() >= bound);
    for _ in 0..20 {
        wait_until("another request begins", || gate.held() > 0);
        gate.release(0, Ok(()));
    }
    for queue in 0..2 {
        for _ in 0..10 {
            bench.driver.wait_used(queue);
        }
    }
    assert!(gate.state.lock().unwrap().held_max <= bound);
}

/// When the volume grows, the guest is notified and can use the new size at once. A volume that has
/// shrunk is refused and changes nothing.
#[test]
fn a_disk_grows_while_the_guest_runs() {
    for which in backends() {
        let mut bench = Bench::new(which);
        let capacity = |bench: &Bench| u64::from_le_bytes(bench.config()[..8].try_into().unwrap());
        let generation = |bench: &Bench| {
            let mut byte = [0];
            bench.driver.device.read_window(0x15, &mut byte);
            byte[0]
        };
        let grow =
            |bench: &Bench| bench.driver.device.with(|blk: &mut Blk, i| blk.grow(i)).unwrap();
        let ask = TestRequest { kind: IN, sector: 64, room: 512, ..TestRequest::default() };
        assert_eq!(bench.ask(ask), (IOERR, 0));
        let before = generation(&bench);
        let _ = bench.driver.wiring.raised(0);
        assert_eq!(grow(&bench).unwrap(), (64 * 512, 64 * 512));
        assert_eq!((generation(&bench), bench.driver.wiring.raised(0)), (before, 0));

        bench.file.as_file().set_len(100 * 512).unwrap();
        assert_eq!(grow(&bench).unwrap(), (64 * 512, 100 * 512));
        assert_eq!((capacity(&bench), bench.driver.wiring.raised(0)), (100, 1));
        assert_ne!(generation(&bench), before);
        assert_eq!(bench.read(64, 36), [0; 36 * 512]);
        assert_eq!(bench.ask(TestRequest { sector: 100, ..ask }), (IOERR, 0));

        for (bytes, said) in
            [(99 * 512, "has shrunk from 51200 to 50688 bytes"), (101 * 512 + 1, "has 51713 bytes")]
        {
            bench.file.as_file().set_len(bytes).unwrap();
            let error = grow(&bench).unwrap_err().to_string();
            assert_eq!(error, format!("{}: {said}", bench.file.path().display()));
            assert_eq!(capacity(&bench), 100);
        }
        // The state has the new length and requires it at the destination.
        let state = bench.driver.state();
        let memory = bench.driver.memory.clone();
        let make = |volume: &Arc<Volume>| make(which, volume);
        let moved = Bench::unstarted(file(100), false, make, Some(memory));
        moved.driver.device.restore(1, &state).unwrap();
    }
}

/// The tracker records a write when it begins and again when it ends, successful or not, because a
/// migration may have read the block in between.
#[test]
fn writes_are_tracked_when_they_begin_and_end() {
    let gate = Gate::default();
    let mut volume = None;
    let mut bench = Bench::with(file(SECTORS), false, |its| {
        volume = Some(Arc::clone(its));
        gate.backend()
    });
    let volume = volume.unwrap();
    let blocks = || volume.tracker().take(volume.bytes()).next_run(0);
    volume.tracker().start(volume.bytes());
    let zeroes = [0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0];
    bench.put(0, 0, TestRequest { kind: OUT, output: &[1; 512], ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.held() == 1);
    let first = Some((0, tracker::BLOCK_BYTES));
    assert_eq!([blocks(), blocks()], [first, None]);
    gate.release(0, Err(std::io::Error::from_raw_os_error(libc::EIO)));
    bench.driver.wait_used(0);
    assert_eq!([blocks(), blocks()], [first, None], "it may have been written by part");
    for (slot, kind, output) in [(1, DISCARD, &zeroes[..]), (2, WRITE_ZEROES, &zeroes[..])] {
        bench.put(0, slot, TestRequest { kind, output, ..TestRequest::default() });
        bench.driver.kick(0);
        wait_until("it is in flight", || gate.held() == 1);
        assert_eq!(blocks(), first);
        gate.release_all();
        bench.driver.wait_used(0);
        assert_eq!(blocks(), first);
    }
    bench.put(0, 3, TestRequest { kind: IN, room: 512, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.held() == 1);
    gate.release_all();
    bench.driver.wait_used(0);
    assert_eq!(blocks(), None);
}
