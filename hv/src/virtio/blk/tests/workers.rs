//! Tests of a device with a backend and a worker for each queue.

use super::*;

#[test]
fn a_pause_and_a_reset_wait_for_every_backend() {
    let (mut bench, gate) = gated();
    for queue in 0..QUEUES {
        bench.put(queue, queue as u16, TestRequest { kind: FLUSH_KIND, ..Default::default() });
        bench.driver.kick(queue);
    }
    wait_until("both have begun", || gate.submitted() == 2);
    for in_flight in [2, 1] {
        let error = bench.driver.device.pause_within(Duration::from_millis(5)).unwrap_err();
        assert_eq!(error.in_flight, in_flight);
        bench.driver.write(0x14, &[0]);
        assert_ne!(bench.driver.status(), 0);
        gate.release(0, Ok(()));
    }
    wait_until("the reset is done", || bench.driver.status() == 0);
}

#[test]
fn a_queue_is_served_while_the_lock_of_another_is_held() {
    let mut bench = Bench::new(backends()[0]);
    let core = Arc::clone(&bench.driver.device.core);
    for (locked, served) in [(0, 1), (1, 0)] {
        let _turn = core.enter(locked);
        bench.put(served, 0, TestRequest { kind: OUT, output: &[1; 512], ..Default::default() });
        bench.driver.kick(served);
        assert_eq!((bench.driver.wait_used(served), bench.status(0)), ((0, 1), OK));
    }
}

#[test]
fn a_violation_in_one_queue_stops_the_others() {
    let (mut bench, gate) = gated();
    let _ = bench.driver.wiring.raised(0);
    bench.driver.descriptor(1, 0, (BUFFERS, 1, 0, 0));
    bench.driver.offer(1, 0);
    bench.driver.kick(1);
    wait_until("the configuration interrupt", || bench.driver.wiring.raised(0) > 0);
    assert!(bench.needs_reset());
    bench.put(0, 1, TestRequest { kind: FLUSH_KIND, ..Default::default() });
    bench.driver.kick(0);
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(gate.held(), 0);
}

/// The two queues write alternate sectors of one host block, and a whole block each.
#[test]
fn concurrent_queues_lose_no_write_across_pauses() {
    let file = file(SECTORS);
    let volume = Arc::new(Volume::open(file.path(), false).unwrap().uncached_in_large_blocks());
    let mut bench = Bench::with_volume(file, volume, backends()[0]);
    let writes = [(0, 512), (1, 512), (8, 4096), (16, 4096)];
    let mut expected = contents(SECTORS);
    for round in 0..=u8::MAX {
        for (slot, (sector, bytes)) in writes.into_iter().enumerate() {
            let output = &mut expected[sector * 512..][..bytes];
            output.fill(round);
            let write = TestRequest { kind: OUT, sector: sector as u64, output, room: 0 };
            bench.put(slot % QUEUES, slot as u16, write);
            bench.driver.kick(slot % QUEUES);
        }
        if round % 3 == 0 {
            bench.driver.device.pause().unwrap();
            bench.driver.device.resume();
        }
        (0..writes.len()).for_each(|slot| _ = bench.driver.wait_used(slot % QUEUES));
        assert!(bench.on_disk() == expected, "round {round}");
        wait_until("notifications are on", || (0..2).all(|q| bench.driver.is_kick_requested(q)));
    }
}

/// The helper thread signals each of these requests, and the ring must listen again every time.
#[test]
fn a_reset_finishes_with_several_discards_in_flight() {
    let ranges = range(0, 8, 0);
    for which in backends() {
        let mut bench = Bench::new(which);
        for _ in 0..20 {
            bench.put(0, 0, TestRequest { kind: DISCARD, output: &ranges, ..Default::default() });
            (0..100).for_each(|_| bench.driver.offer(0, 0));
            bench.driver.kick(0);
            bench.driver.wait_used(0);
            assert_eq!(bench.driver.start(ALL), 15);
        }
    }
}
