//! Gives a migration its share of the link, as the agent does through the VMM's API.

use std::time::Instant;

use drover_copy::budget::{Budget, INTERVAL, Usage, interface_payload};
use drover_hv::migration::Pacing;

/// Follows one direction of `eth0` until the process exits.
pub(crate) fn follow(pacing: Pacing, direction: &'static str) {
    let read = move || interface_payload("eth0", direction).unwrap();
    std::thread::spawn(move || {
        let (mut budget, mut usage) = (Budget::default(), Usage::default());
        let mut before = (Instant::now(), read(), pacing.transferred_bytes());
        loop {
            std::thread::sleep(INTERVAL);
            let now = (Instant::now(), read(), pacing.transferred_bytes());
            (usage.bytes, usage.is_urgent) = (now.2.saturating_sub(before.2), pacing.is_urgent());
            budget.measure(now.0 - before.0, now.1.saturating_sub(before.1), &[usage]);
            usage.share = budget.divide(0, now.0 - before.0, &[usage])[0];
            pacing.set_share(usage.share);
            before = now;
        }
    });
}
