//! Tests of interrupt and notification moderation on deep queues.

use std::time::Instant;

use super::super::moderation::{DELAY_MAX, DELAY_MIN, Moderation};
use super::*;

fn with_depth(depth: u16) -> (Moderation, Instant) {
    let mut moderation = Moderation::default();
    (0..depth).for_each(|_| moderation.begin_transfer());
    (moderation, Instant::now())
}

#[test]
fn completions_share_an_interrupt_only_while_many_requests_are_in_flight() {
    let (mut moderation, now) = with_depth(40);
    let signalled = (0..40).rev().filter(|_| {
        moderation.end_transfer(Duration::ZERO);
        !moderation.delays_interrupt(now)
    });
    assert_eq!(Vec::from_iter(signalled), [24, 12, 6, 3, 2, 1, 0]);
}

#[test]
fn the_delay_follows_the_latency_of_the_disk() {
    let micros = Duration::from_micros;
    for (latency, expected) in [(100, DELAY_MIN), (800, micros(200)), (1_000_000, DELAY_MAX)] {
        let (mut moderation, now) = with_depth(200);
        (0..100).for_each(|_| moderation.end_transfer(micros(latency)));
        assert!(moderation.polls(now));
        assert!((moderation.deadline().unwrap() - now).abs_diff(expected) < micros(1));
    }
}

#[test]
fn a_shallow_queue_is_never_delayed() {
    let (mut moderation, now) = with_depth(4);
    moderation.end_transfer(Duration::ZERO);
    assert!(!moderation.delays_interrupt(now) && !moderation.polls(now));
    assert_eq!(moderation.deadline(), None);
}

#[test]
fn flushes_do_not_make_a_queue_deep() {
    let (mut bench, gate) = gated();
    let core = Arc::clone(&bench.driver.device.core);
    let mut shard = core.enter(0).unwrap();
    (0..8).for_each(|slot| {
        bench.put(0, slot, TestRequest { kind: FLUSH_KIND, ..Default::default() })
    });
    shard.turn(&core, crate::virtio::Event::Queue(0), Instant::now());
    assert_eq!((gate.held(), shard.device.deadline()), (8, None));
    assert!(bench.driver.is_kick_requested(0));
}

/// The gate's requests stand for ones that take very long.
#[test]
fn slow_requests_hold_up_neither_an_interrupt_nor_a_new_request() {
    let (mut bench, gate) = gated();
    let read = || TestRequest { kind: IN, room: 512, ..TestRequest::default() };
    (0..8).for_each(|slot| bench.put(0, slot, read()));
    bench.driver.kick(0);
    wait_until("all are in flight", || gate.submitted() == 8);
    gate.release(0, Ok(()));
    wait_until("an interrupt", || bench.driver.interrupts(0) > 0);
    bench.put(0, 0, read());
    bench.driver.kick_if_requested(0);
    wait_until("the new request begins", || gate.held() == 8);
    wait_until("notifications are on", || bench.driver.is_kick_requested(0));
    gate.release_all();
}
