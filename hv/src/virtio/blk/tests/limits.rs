//! Tests of rate limits: they are never exceeded, waiting queues can use all of them, and no queue
//! starves.

use std::time::Instant;

use drover_vmm_api::config::DiskLimits;
use proptest::prelude::*;

use super::super::limits::{Cost, Throttle};
use super::*;

const SECOND: u128 = 1_000_000_000;
/// Maximum simulated wake-up latency, which is less than the throttle compensates for.
const LATE_MS_MAX: u64 = 50;

/// A request that was begun: the time since the start, and its cost.
struct StartedRequest {
    queue: usize,
    at: Duration,
    cost: Cost,
}

/// Drains pre-filled queues through a throttle as the device does, with the wake-up latencies in
/// `late`.
fn run(limits: DiskLimits, mut queues: Vec<Vec<Cost>>, late: &[u64]) -> Vec<StartedRequest> {
    let start = Instant::now();
    let mut throttle = Throttle::default();
    throttle.set(limits, start);
    let mut begun = Vec::new();
    let mut late = late.iter().cycle().map(|ms| Duration::from_millis(*ms));
    let mut turn = |throttle: &mut Throttle, queue: usize, now: Instant| {
        let waiting: &mut Vec<Cost> = &mut queues[queue];
        while let Some(cost) = waiting.first().copied() {
            if !throttle.take(queue, cost, now) {
                return;
            }
            waiting.remove(0);
            begun.push(StartedRequest { queue, at: now - start, cost });
        }
        throttle.stop_waiting(queue, now);
    };
    for queue in 0..3 {
        turn(&mut throttle, queue, start);
    }
    let mut now = start;
    for _ in 0..10_000 {
        let Some(until) = throttle.deadline() else { break };
        now = until.max(now) + late.next().unwrap();
        let queue = throttle.first().expect("a queue is due at the deadline");
        turn(&mut throttle, queue, now);
    }
    assert!(throttle.deadline().is_none(), "a queue waits for ever");
    assert!(queues.iter().all(Vec::is_empty));
    begun
}

fn requests(bytes: &[u64]) -> Vec<Cost> {
    bytes.iter().map(|bytes| Cost { requests: 1, bytes: *bytes }).collect()
}

/// The earliest start of a request after `before` tokens were taken from an initially full bucket.
fn earliest_ns(before: u64, cost: u64, rate: u64, burst: u64) -> u128 {
    let needed = (before + cost.min(burst)).saturating_sub(burst);
    (u128::from(needed) * SECOND).div_ceil(u128::from(rate))
}

fn queues() -> impl Strategy<Value = Vec<Vec<Cost>>> {
    let queue = prop::collection::vec(1u64..200_000, 0..40).prop_map(|bytes| requests(&bytes));
    prop::collection::vec(queue, 3)
}

fn late() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(0..LATE_MS_MAX, 1..10)
}

proptest! {
    /// Both limits hold at every moment, for any requests and delays of the worker.
    #[test]
    fn limits_are_never_exceeded(
        queues in queues(),
        late in late(),
        iops in 1u64..3000,
        iops_burst in 1u64..50,
        bytes_per_second in 10_000u64..50_000_000,
        bytes_burst in 1u64..500_000,
    ) {
        let limits = DiskLimits { iops, iops_burst, bytes_per_second, bytes_burst };
        let (mut requests, mut bytes) = (0, 0);
        for StartedRequest { at, cost, .. } in run(limits, queues, &late) {
            let earliest = earliest_ns(requests, cost.requests, iops, iops_burst)
                .max(earliest_ns(bytes, cost.bytes, bytes_per_second, bytes_burst));
            prop_assert!(at.as_nanos() >= earliest, "at {at:?}, not before {earliest} ns");
            requests += cost.requests;
            bytes += cost.bytes;
        }
    }

    /// Waiting queues can use all of the limit: each request begins at its earliest time plus the
    /// worker's delay, and the delays do not add up.
    #[test]
    fn waiting_queues_get_the_whole_limit(
        queues in queues(),
        late in late(),
        rate in 10_000u64..50_000_000,
        burst in 1u64..500_000,
        by_bytes in any::<bool>(),
    ) {
        let limits = if by_bytes {
            DiskLimits { bytes_per_second: rate, bytes_burst: burst, ..DiskLimits::default() }
        } else {
            DiskLimits { iops: rate / 1000, iops_burst: 1, ..DiskLimits::default() }
        };
        let mut before = 0;
        // Each queue can be delayed once.
        let late_ns = u128::from(3 * LATE_MS_MAX) * SECOND / 1000;
        for StartedRequest { at, cost, .. } in run(limits, queues, &late) {
            let earliest = if by_bytes {
                earliest_ns(before, cost.bytes, rate, burst)
            } else {
                earliest_ns(before, 1, rate / 1000, 1)
            };
            prop_assert!(at.as_nanos() <= earliest + late_ns, "{at:?}, might at {earliest} ns");
            before += if by_bytes { cost.bytes } else { 1 };
        }
    }
}

/// A queue of large requests does not starve beside queues of small ones.
#[test]
fn large_requests_do_not_starve() {
    let limits =
        DiskLimits { bytes_per_second: 1 << 20, bytes_burst: 1 << 20, ..DiskLimits::default() };
    let queues = vec![requests(&[4096; 400]), requests(&[1 << 20; 3]), requests(&[4096; 400])];
    let begun = run(limits, queues, &[0]);
    let last_large = begun.iter().rposition(|begun| begun.queue == 1).unwrap();
    let small_before = begun[..last_large].iter().filter(|begun| begun.queue == 0).count();
    assert!(small_before < 400, "all of queue 0 went before the large ones");
    // The small requests do not wait for all of the large ones either.
    let first_small = begun.iter().position(|begun| begun.queue == 2).unwrap();
    assert!(first_small < last_large);
}

/// An idle hour allows one burst, not more.
#[test]
fn idle_time_allows_one_burst() {
    let start = Instant::now();
    let mut throttle = Throttle::default();
    throttle.set(DiskLimits { iops: 100, iops_burst: 7, ..DiskLimits::default() }, start);
    for hours in 1..4 {
        let now = start + Duration::from_secs(hours * 3600);
        let cost = Cost { requests: 1, bytes: 512 };
        let begun = (0..20).filter(|_| throttle.take(0, cost, now)).count();
        assert_eq!(begun, 7);
        assert_eq!(throttle.deadline(), Some(now + Duration::from_millis(10)));
        // The guest's queue has no request after all.
        throttle.stop_waiting(0, now);
        assert_eq!(throttle.deadline(), None);
    }
    // Setting the limits again allows no further burst.
    let now = start + Duration::from_secs(4 * 3600);
    let cost = Cost { requests: 1, bytes: 0 };
    assert_eq!((0..20).filter(|_| throttle.take(0, cost, now)).count(), 7);
    throttle.set(DiskLimits { iops: 100, iops_burst: 7, ..DiskLimits::default() }, now);
    assert!(!throttle.take(0, cost, now));
}

/// The largest values do not make the arithmetic panic.
#[test]
fn extreme_limits_work() {
    let start = Instant::now();
    let most = u64::MAX;
    for (rate, burst) in [(1, most), (most, 1), (most, most), (1, 1)] {
        let mut throttle = Throttle::default();
        let limits = DiskLimits {
            iops: rate,
            iops_burst: burst,
            bytes_per_second: rate,
            bytes_burst: burst,
        };
        throttle.set(limits, start);
        for seconds in [0, 1, 1 << 30] {
            let now = start + Duration::from_secs(seconds);
            for _ in 0..3 {
                throttle.take(0, Cost { requests: most, bytes: most }, now);
            }
        }
    }
}

fn limit(bench: &Bench, limits: DiskLimits) {
    bench
        .driver
        .device
        .with(|blk: &mut Blk, _| blk.volume.set_limits(limits, Instant::now()))
        .unwrap();
}

fn read(sector: u64) -> TestRequest<'static> {
    TestRequest { kind: IN, sector, room: 512, ..TestRequest::default() }
}

const ONE_EACH_HOUR: DiskLimits =
    DiskLimits { iops: 0, iops_burst: 0, bytes_per_second: 1, bytes_burst: 3600 };

/// Requests over the limit stay in their queue, in order. A change of the limits applies to them at
/// once.
#[test]
fn requests_over_the_limit_stay_in_their_queue() {
    let (mut bench, gate) = gated();
    limit(&bench, ONE_EACH_HOUR);
    // Eight sectors are more than the burst: the first request is begun and leaves a debt.
    bench.put(0, 0, TestRequest { room: 4096, ..read(0) });
    for slot in 1..4 {
        bench.put(0, slot, read(slot.into()));
    }
    bench.driver.kick(0);
    wait_until("the first is in flight", || gate.submitted() == 1);
    gate.release_all();
    assert_eq!(bench.driver.wait_used(0), (0, 4097));
    // Neither a pause nor more kicks change that.
    bench.driver.device.pause_within(Duration::ZERO).unwrap();
    bench.driver.device.resume();
    bench.driver.kick(0);
    // A flush on another queue is not delayed. When it is done, the worker has read both queues.
    bench.put(1, 8, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    bench.driver.kick(1);
    wait_until("the flush is in flight", || gate.submitted() == 1);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Flush)));
    gate.release_all();
    assert_eq!(bench.driver.wait_used(1), (32, 1));
    assert_eq!((gate.held(), bench.driver.used(0)), (0, None));

    limit(&bench, DiskLimits::default());
    wait_until("the others are in flight", || gate.submitted() == 3);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Read { offset: 512, .. })));
    assert!(gate.is(1, |operation| matches!(operation, Operation::Read { offset: 1024, .. })));
    assert!(gate.is(2, |operation| matches!(operation, Operation::Read { offset: 1536, .. })));
    gate.release_all();
    for slot in 1..4 {
        assert_eq!(bench.driver.wait_used(0), (slot * 4, 513));
    }
}

/// A flush stays behind the writes of its queue.
#[test]
fn order_within_a_queue_is_kept() {
    let (mut bench, gate) = gated();
    limit(&bench, ONE_EACH_HOUR);
    bench.put(0, 0, TestRequest { room: 4096, ..read(0) });
    bench.put(0, 1, TestRequest { kind: OUT, output: &[7; 512], ..TestRequest::default() });
    bench.put(0, 2, TestRequest { kind: FLUSH_KIND, ..TestRequest::default() });
    bench.driver.kick(0);
    wait_until("the first is in flight", || gate.submitted() == 1);
    gate.release_all();
    bench.driver.wait_used(0);
    bench.driver.device.pause_within(Duration::ZERO).unwrap();
    assert_eq!(gate.held(), 0);
    bench.driver.device.resume();
    limit(&bench, DiskLimits::default());
    wait_until("both are in flight", || gate.submitted() == 2);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Write { .. })));
    assert!(gate.is(1, |operation| matches!(operation, Operation::Flush)));
    gate.release_all();
}

/// A reset drops the queues that wait for the limit, and the disk works afterwards.
#[test]
fn a_reset_drops_waiting_queues() {
    let (mut bench, gate) = gated();
    limit(&bench, ONE_EACH_HOUR);
    bench.put(0, 0, TestRequest { room: 4096, ..read(0) });
    bench.put(0, 1, read(1));
    bench.driver.kick(0);
    wait_until("the first is in flight", || gate.submitted() == 1);
    gate.release_all();
    bench.driver.wait_used(0);
    assert_eq!(bench.driver.start(ALL), 15);
    limit(&bench, DiskLimits::default());
    bench.put(1, 0, read(5));
    bench.driver.kick(1);
    wait_until("the new one is in flight", || gate.submitted() == 1);
    assert!(gate.is(0, |operation| matches!(operation, Operation::Read { offset: 2560, .. })));
    gate.release_all();
    assert_eq!((bench.driver.wait_used(1), bench.driver.used(0)), ((0, 513), None));
}

/// In real time: at a limit of 1000 requests a second, 200 take 200 ms, on two queues and without
/// further kicks.
#[test]
fn limits_hold_in_real_time() {
    for which in backends() {
        let mut bench = Bench::new(which);
        limit(&bench, DiskLimits { iops: 1000, iops_burst: 1, ..DiskLimits::default() });
        for queue in 0..2 {
            bench.put(queue, queue as u16, read(3));
            for _ in 1..100 {
                bench.driver.offer(queue, queue as u16 * 4);
            }
        }
        let began = Instant::now();
        bench.driver.kick(0);
        bench.driver.kick(1);
        for _ in 0..100 {
            bench.driver.wait_used(0);
            bench.driver.wait_used(1);
        }
        let took = began.elapsed();
        // The bucket began to fill before the clock was read.
        assert!(took >= Duration::from_millis(190), "{which:?}: {took:?}");
        println!("{which:?}: 200 requests at 1000 a second took {took:?}");
        wait_until("notifications are on", || (0..2).all(|q| bench.driver.is_kick_requested(q)));
    }
}

#[test]
fn a_queue_whose_turn_began_earlier_gets_the_tokens_that_are_left() {
    let (mut throttle, start, cost) = (Throttle::default(), Instant::now(), requests(&[512])[0]);
    throttle.set(DiskLimits { iops: 1, iops_burst: 2, ..DiskLimits::default() }, start);
    assert!(throttle.take(1, cost, start + Duration::from_millis(1)));
    assert!(throttle.take(0, cost, start));
    assert!(!throttle.take(0, cost, start));
}
