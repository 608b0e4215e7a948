//! Tests of each kind of request, and of unusual and invalid descriptor chains.

use super::*;

#[test]
fn every_request_type_works() {
    for which in backends() {
        let mut bench = Bench::new(which);
        let before = contents(SECTORS);
        assert_eq!(bench.read(0, 1), before[..512], "{which:?}");
        assert_eq!(bench.read(60, 4), before[60 * 512..]);

        let data: Vec<u8> = (0..1024u32).map(|at| (at * 3) as u8).collect();
        let write = TestRequest { kind: OUT, sector: 5, output: &data, room: 0 };
        assert_eq!(bench.ask(write), (OK, 1));
        assert_eq!(bench.read(5, 2), data);
        assert_eq!(bench.ask(TestRequest { kind: FLUSH_KIND, ..TestRequest::default() }), (OK, 1));
        assert_eq!(bench.on_disk()[5 * 512..7 * 512], data);

        let zeroes = [range(0, 2, 0), range(8, 1, 1), range(9, 0, 0)].concat();
        let ask = TestRequest { kind: WRITE_ZEROES, output: &zeroes, ..TestRequest::default() };
        assert_eq!(bench.ask(ask), (OK, 1));
        assert_eq!(bench.read(0, 2), [0; 1024]);
        assert_eq!(bench.read(8, 1), [0; 512]);
        assert_eq!(bench.read(9, 1), before[9 * 512..10 * 512]);

        let discard = range(32, 16, 0);
        let ask = TestRequest { kind: DISCARD, output: &discard, ..TestRequest::default() };
        assert_eq!(bench.ask(ask).0, OK);
        assert_eq!(bench.on_disk()[32 * 512..48 * 512], [0; 16 * 512]);
        assert_eq!(bench.on_disk().len(), SECTORS * 512, "the file keeps its length");

        let id = TestRequest { kind: GET_ID, room: 20, ..TestRequest::default() };
        assert_eq!(bench.ask(id), (OK, 21));
        assert_eq!(bench.room(0, 20), b"root-1\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        assert_eq!(bench.ask(TestRequest { room: 3, ..id }), (OK, 4));
        assert_eq!(bench.room(0, 3), b"roo");
        assert_eq!(bench.ask(TestRequest { room: 64, ..id }), (OK, 20));
        wait_until("an interrupt", || bench.driver.interrupts(0) > 0);
    }
}

#[test]
fn config_space_describes_the_volume() {
    let bench = Bench::new(BackendKind::ThreadBackend);
    let config = bench.config();
    let word = |at: usize| u32::from_le_bytes(config[at..at + 4].try_into().unwrap());
    assert_eq!((word(0), word(4)), (SECTORS as u32, 0));
    assert_eq!((word(12), word(20)), (254, 512), "seg_max, blk_size");
    assert_eq!(config[34..36], [QUEUES as u8, 0]);
    assert_eq!((word(36), word(40), word(44)), (DISCARD_SECTORS_MAX, 16, 1));
    assert_eq!((word(48), word(52), config[56]), (ZERO_SECTORS_MAX, 16, 1));
    let offered = 1 << 2 | 1 << 6 | FLUSH | 1 << 12 | 1 << 13 | 1 << 14;
    assert_eq!(bench.driver.offered() & 0xff_ffff, offered);

    for queues in [1, 3, 8] {
        let (file, memory) = (file(1), memory::create(MEMORY_BYTES).unwrap());
        let volume = Volume::open(file.path(), false).unwrap();
        let blk = Blk::new(Arc::new(volume), "", queues as u32, memory).unwrap();
        assert_eq!(crate::virtio::VirtioDevice::queue_sizes(&blk).len(), queues);
    }
}

#[test]
fn windows_is_offered_one_range_for_each_discard() {
    let (file, memory) = (file(1), memory::create(MEMORY_BYTES).unwrap());
    let mut blk = Blk::new(open(&file, false), "", 1, memory).unwrap();
    blk.offer_single_discard_range();
    assert_eq!(crate::virtio::VirtioDevice::config(&blk)[40..44], [1, 0, 0, 0]);
}

/// Header, data and status may be split across descriptors at any offset.
#[test]
fn chains_may_be_split_anywhere() {
    for which in backends() {
        let mut bench = Bench::new(which);
        let data: Vec<u8> = (0..512u32).map(|at| (at * 5) as u8).collect();
        bench.write(0, 0, TestRequest { kind: OUT, sector: 3, output: &data, room: 0 });
        let driver = &mut bench.driver;
        // Header in three parts, the last of which runs on into the data.
        let mut header = [0; 16];
        driver.memory.read_slice(&mut header, GuestAddress(BUFFERS)).unwrap();
        driver.memory.write_slice(&header[9..], GuestAddress(BUFFERS + OUTPUT - 7)).unwrap();
        driver.descriptor(0, 0, (BUFFERS, 4, NEXT, 1));
        driver.descriptor(0, 1, (BUFFERS + 4, 5, NEXT, 2));
        driver.descriptor(0, 2, (BUFFERS + OUTPUT - 7, 7 + 100, NEXT, 3));
        driver.descriptor(0, 3, (BUFFERS + OUTPUT + 100, 412, NEXT, 4));
        driver.descriptor(0, 4, (BUFFERS + STATUS, 1, WRITE, 0));
        driver.offer(0, 0);
        driver.kick(0);
        driver.wait_used(0);
        assert_eq!(bench.status(0), OK);
        assert_eq!(bench.on_disk()[3 * 512..4 * 512], data);

        // Data and status share one buffer.
        bench.write(0, 0, TestRequest { kind: IN, sector: 3, ..TestRequest::default() });
        bench.driver.descriptor(0, 1, (BUFFERS + ROOM, 513, WRITE, 0));
        bench.driver.offer(0, 0);
        bench.driver.kick(0);
        assert_eq!(bench.driver.wait_used(0), (0, 513));
        let room = bench.room(0, 513);
        assert_eq!((&room[..512], room[512]), (&data[..], OK));
    }
}

/// A chain without a status byte stops the device until the guest resets it.
#[test]
fn malformed_chains_stop_the_device() {
    let mut bench = Bench::new(BackendKind::ThreadBackend);
    type Violation = fn(&mut TestDriver);
    let crimes: [Violation; 5] = [
        // No byte for the status.
        |d| d.descriptor(0, 0, (BUFFERS, 16, 0, 0)),
        // Half a header.
        |d| {
            d.descriptor(0, 0, (BUFFERS, 8, NEXT, 1));
            d.descriptor(0, 1, (BUFFERS + 64, 1, WRITE, 0));
        },
        // A readable descriptor after a writable one.
        |d| {
            d.descriptor(0, 0, (BUFFERS, 16, NEXT, 1));
            d.descriptor(0, 1, (BUFFERS + 64, 1, WRITE | NEXT, 2));
            d.descriptor(0, 2, (BUFFERS + 128, 512, 0, 0));
        },
        // A loop.
        |d| {
            d.descriptor(0, 0, (BUFFERS, 16, NEXT, 1));
            d.descriptor(0, 1, (BUFFERS + 64, 8, WRITE | NEXT, 0));
        },
        // A buffer that is longer than memory.
        |d| {
            d.descriptor(0, 0, (BUFFERS, 16, NEXT, 1));
            d.descriptor(0, 1, (BUFFERS, u32::MAX, WRITE, 0));
        },
    ];
    for (number, crime) in crimes.into_iter().enumerate() {
        assert_eq!(bench.driver.start(ALL), 15);
        crime(&mut bench.driver);
        bench.driver.offer(0, 0);
        bench.driver.kick(0);
        wait_until(&format!("crime {number} is noticed"), || bench.needs_reset());
        assert_eq!(bench.driver.used(0), None);
    }
    assert_eq!(bench.driver.start(ALL), 15);
    assert_eq!(bench.read(1, 1), contents(2)[512..]);
    assert_eq!(bench.on_disk(), contents(SECTORS));
}

#[test]
fn invalid_requests_fail_without_an_effect() {
    for which in backends() {
        let mut bench = Bench::new(which);
        let sectors = SECTORS as u64;
        let data = [9; 1024];
        let read = |sector, room| TestRequest { kind: IN, sector, room, ..TestRequest::default() };
        let write = |sector, output| TestRequest { kind: OUT, sector, output, room: 0 };
        let cases = [
            (IOERR, read(sectors, 512)),
            (IOERR, read(sectors - 1, 1024)),
            (IOERR, read(u64::MAX, 512)),
            (IOERR, read(1 << 55, 512)),
            (IOERR, read(0, 511)),
            (IOERR, TestRequest { output: &data, ..read(0, 512) }),
            (IOERR, write(sectors - 1, &data)),
            (IOERR, write(0, &data[..100])),
            (IOERR, TestRequest { room: 512, ..write(0, &data) }),
            (IOERR, TestRequest { kind: GET_ID, ..TestRequest::default() }),
            (UNSUPP, TestRequest { kind: 2, ..TestRequest::default() }),
            (
                UNSUPP,
                TestRequest {
                    kind: 0xffff_ffff,
                    output: &data,
                    room: 512,
                    ..TestRequest::default()
                },
            ),
        ];
        for (status, ask) in cases {
            let written = u32::from(ask.room == 0);
            assert_eq!(bench.ask(ask), (status, written), "{which:?} {ask:?}");
        }
        let ranges = [
            (DISCARD, IOERR, range(sectors, 1, 0)),
            (DISCARD, IOERR, range(u64::MAX, 2, 0)),
            (DISCARD, IOERR, range(0, u32::MAX, 0)),
            (DISCARD, UNSUPP, range(0, 1, 1)),
            (DISCARD, IOERR, range(0, 1, 0)[..15].to_vec()),
            (DISCARD, IOERR, Vec::new()),
            (DISCARD, IOERR, range(0, 1, 0).repeat(17)),
            (DISCARD, IOERR, [range(0, 1, 0), range(sectors, 1, 0)].concat()),
            (WRITE_ZEROES, UNSUPP, range(0, 1, 2)),
            (WRITE_ZEROES, IOERR, range(1, SECTORS as u32, 0)),
        ];
        for (kind, status, output) in ranges {
            let ask = TestRequest { kind, output: &output, ..TestRequest::default() };
            assert_eq!(bench.ask(ask), (status, 1), "{which:?} {ask:?}");
        }
        // An empty request at the end of the volume succeeds.
        assert_eq!(bench.ask(read(sectors, 0)), (OK, 1));
        assert_eq!(bench.on_disk(), contents(SECTORS));
        assert!(!bench.needs_reset());
    }
}

/// Requests of features that were not negotiated are refused, and so are too large requests.
#[test]
fn limits_hold_on_a_large_volume() {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(4 << 30).unwrap();
    let mut bench = Bench::with(file, false, |volume| make(BackendKind::ThreadBackend, volume));
    for (kind, sectors, expected) in [
        (DISCARD, DISCARD_SECTORS_MAX, OK),
        (DISCARD, DISCARD_SECTORS_MAX + 1, IOERR),
        (WRITE_ZEROES, ZERO_SECTORS_MAX + 1, IOERR),
    ] {
        let output = range(0, sectors, 0);
        let ask = TestRequest { kind, output: &output, ..TestRequest::default() };
        assert_eq!(bench.ask(ask).0, expected, "{ask:?}");
    }
    // The request uses the same buffer several times.
    let part = 1 << 20;
    let parts = (REQUEST_BYTES_MAX / part) as u16;
    bench.write(0, 0, TestRequest { kind: IN, ..TestRequest::default() });
    for index in 1..=parts + 1 {
        let buffer = (BUFFERS + 0x10_0000, part as u32, WRITE | NEXT, index + 1);
        bench.driver.descriptor(0, index, buffer);
    }
    bench.driver.descriptor(0, parts + 2, (BUFFERS + STATUS, 1, WRITE, 0));
    bench.driver.offer(0, 0);
    bench.driver.kick(0);
    assert_eq!(bench.driver.wait_used(0), (0, 0));
    assert_eq!(bench.status(0), IOERR);

    assert_eq!(bench.driver.start(VERSION_1), 15);
    for kind in [DISCARD, WRITE_ZEROES] {
        let output = range(0, 1, 0);
        let ask = TestRequest { kind, output: &output, ..TestRequest::default() };
        assert_eq!(bench.ask(ask), (UNSUPP, 1));
    }
}

#[test]
fn an_indirect_table_may_have_1024_entries() {
    const TABLE: u64 = BUFFERS + OUTPUT;
    // Reads into buffers of 32 bytes, and into a last one for the rest of the volume.
    let read = |bench: &mut Bench, entries: u64| {
        bench.write(0, 0, TestRequest { kind: IN, ..TestRequest::default() });
        let small_bytes = 32 * (entries - 3);
        let mut chain = vec![(BUFFERS, 16, NEXT)];
        chain
            .extend((0..small_bytes).step_by(32).map(|at| (BUFFERS + ROOM + at, 32, WRITE | NEXT)));
        let rest = SECTORS as u64 * 512 - small_bytes;
        chain.push((BUFFERS + ROOM + small_bytes, rest, WRITE | NEXT));
        chain.push((BUFFERS + STATUS, 1, WRITE));
        for ((address, length, flags), index) in chain.into_iter().zip(0u64..) {
            let descriptor = [address, length | u64::from(flags) << 32 | (index + 1) << 48];
            bench.driver.memory.write_obj(descriptor, GuestAddress(TABLE + 16 * index)).unwrap();
        }
        bench.driver.descriptor(0, 0, (TABLE, 16 * entries as u32, INDIRECT, 0));
        bench.driver.offer(0, 0);
        bench.driver.kick(0);
    };
    for which in backends() {
        let mut bench = Bench::new(which);
        read(&mut bench, 1024);
        assert_eq!(bench.driver.wait_used(0), (0, SECTORS as u32 * 512 + 1), "{which:?}");
        assert!(bench.room(0, SECTORS * 512) == contents(SECTORS), "{which:?}");
        read(&mut bench, 1025);
        wait_until("the longer chain stops the device", || bench.needs_reset());
    }
}

#[test]
fn a_job_may_have_more_buffers_than_a_system_call_takes() {
    for which in backends() {
        let (file, mut data) = (file(SECTORS), vec![0u8; 5 * 512]);
        let parts = data
            .iter_mut()
            .map(|byte| libc::iovec { iov_base: std::ptr::from_mut(byte).cast(), iov_len: 1 });
        let operation =
            Operation::Read { offset: 0, buffers: backend::Buffers::new(parts.collect()) };
        let completion = backend::Completion {
            began: std::time::Instant::now(),
            ticket: 0,
            moved_bytes: 5 * 512,
            changes: Vec::new(),
            written: Vec::new(),
        };
        let (mut executor, mut done) = (make(which, &open(&file, false)), Vec::new());
        // SAFETY: `data` outlives the backend.
        unsafe { executor.start(Job { operation, completion }) };
        executor.reclaim_deferred_work();
        wait_until("the read", || {
            executor.submit();
            executor.finished(&mut done);
            !done.is_empty()
        });
        assert!(done[0].result.is_ok() && data == contents(5), "{which:?}");
    }
}

#[test]
fn a_read_only_disk_is_read_only() {
    for which in backends() {
        let mut bench = Bench::with(file(SECTORS), true, |volume| make(which, volume));
        let offered = bench.driver.offered();
        assert_ne!(offered & 1 << VIRTIO_BLK_F_RO, 0);
        assert_eq!(offered & (1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES), 0);
        let data = [1; 512];
        let ask = TestRequest { kind: OUT, sector: 0, output: &data, room: 0 };
        assert_eq!(bench.ask(ask), (IOERR, 1));
        let zero = range(0, 1, 0);
        let ask = TestRequest { kind: WRITE_ZEROES, output: &zero, ..TestRequest::default() };
        assert_eq!(bench.ask(ask), (UNSUPP, 1));
        assert_eq!(bench.ask(TestRequest { kind: FLUSH_KIND, ..TestRequest::default() }), (OK, 1));
        assert_eq!(bench.read(0, SECTORS as u32), contents(SECTORS));
    }
}

/// A flush is completed when the volume is flushed, not when another request is completed.
#[test]
fn a_flush_is_completed_after_the_volume_is_flushed() {
    let (mut bench, gate) = gated();
    let data = [1; 512];
    bench.put(0, 0, TestRequest { kind: OUT, sector: 0, output: &data, room: 0 });
    bench.put(0, 1, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("both are in flight", || gate.submitted() == 2);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Write { durable: false, .. })));
    assert!(gate.is(1, |operation| matches!(operation, Operation::Flush)));
    gate.release(0, Ok(()));
    assert_eq!(bench.driver.wait_used(0).0, 0);
    assert_eq!((bench.driver.used(0), bench.status(1)), (None, 0xff), "not flushed yet");
    gate.release(0, Ok(()));
    assert_eq!((bench.driver.wait_used(0).0, bench.status(1)), (4, OK));

    // A failed flush reports an error.
    bench.put(0, 1, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("it is in flight", || gate.submitted() == 1 && gate.held() == 1);
    gate.release(0, Err(std::io::Error::from_raw_os_error(libc::EIO)));
    assert_eq!((bench.driver.wait_used(0), bench.status(1)), ((4, 1), IOERR));
}

/// Without the FLUSH feature, writes are durable when they are completed.
#[test]
fn without_flush_writes_are_durable_at_once() {
    let (mut bench, gate) = gated();
    let discard_only = VERSION_1 | 1 << VIRTIO_BLK_F_DISCARD;
    assert_eq!(bench.driver.start(discard_only), 15);
    let data = [1; 512];
    let discard = range(0, 1, 0);
    bench.put(0, 0, TestRequest { kind: OUT, sector: 0, output: &data, room: 0 });
    bench.put(0, 1, TestRequest { kind: DISCARD, output: &discard, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("both are in flight", || gate.held() == 2);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Write { durable: true, .. })));
    assert!(gate.is(1, |operation| matches!(operation, Operation::Discard { durable: true, .. })));
    gate.release_all();

    for which in backends() {
        let mut bench = Bench::new(which);
        assert_eq!(bench.driver.start(discard_only), 15);
        bench.put(0, 0, TestRequest { kind: OUT, sector: 0, output: &data, room: 0 });
        bench.put(0, 1, TestRequest { kind: DISCARD, sector: 0, output: &range(1, 1, 0), room: 0 });
        bench.driver.kick(0);
        bench.driver.wait_used(0);
        bench.driver.wait_used(0);
        assert_eq!((bench.status(0), bench.status(1)), (OK, OK));
        assert_eq!(bench.on_disk()[..1024], [[1; 512], [0; 512]].concat());
    }
}
