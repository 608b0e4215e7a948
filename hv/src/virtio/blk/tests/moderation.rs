//! Tests of interrupt and notification moderation on deep queues.

use std::time::Instant;

use super::super::moderation::{DELAY_MAX, Moderation};
use super::*;

#[test]
fn completions_share_an_interrupt_only_while_many_requests_are_in_flight() {
    let (mut moderation, now) = (Moderation::default(), Instant::now());
    let signalled = (0..40).rev().filter(|in_flight| {
        moderation.count_completion(0);
        !moderation.delays_interrupt(0, *in_flight, now)
    });
    assert_eq!(Vec::from_iter(signalled), [24, 12, 6, 3, 2, 1, 0]);
    assert_eq!(moderation.deadline(), Some(now + DELAY_MAX));
}

#[test]
fn a_shallow_queue_is_never_delayed() {
    let (mut moderation, now) = (Moderation::default(), Instant::now());
    moderation.count_completion(0);
    assert!(!moderation.delays_interrupt(0, 3, now) && !moderation.polls(0, 3, now));
    assert_eq!(moderation.deadline(), None);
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
