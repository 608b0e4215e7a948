//! Divides one direction of a node's link among its copies, and leaves other traffic its share.
//!
//! The copies pace themselves, so the operator's traffic shaping stays as it is. Every [`INTERVAL`]
//! the budget compares the interface's counter with the copies' own. The difference is other
//! traffic, and the highest total is the link's capacity: a port's nominal speed says nothing about
//! a limit at the switch.
//!
//! Without other traffic the copies are unlimited. Otherwise they leave it room to grow by a third.
//! If the link is full nevertheless, that traffic may want more than it shows, and the copies fall
//! back to their minimum. This also empties their send buffers, which would keep the link's queue full.
//!
//! Behind such a queue, a new stream stays too slow to be noticed. Unlimited copies that fill the link
//! therefore leave a short gap every two seconds.

use std::time::Duration;

/// The time between two decisions.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// The headers of Ethernet, IPv4 and TCP with timestamps.
const HEADER_BYTES: u64 = 66;
/// Less other traffic is ignored: these bytes per second, or this part of the link, which covers the
/// longer headers of IPv6 and VLANs.
const NOISE: f64 = (1 << 20) as f64;
const NOISE_SHARE: f64 = 0.02;
/// A higher total counts as a higher capacity from this factor on.
const CAPACITY_STEP: f64 = 1.05;
/// Other traffic may grow by this factor before it competes with the copies.
const HEADROOM: f64 = 1.3;
/// The same as a part of the link, for little traffic.
const HEADROOM_SHARE: f64 = 0.06;
/// The part of its capacity at which the link counts as full.
const FULL_SHARE: f64 = 0.97;
/// A gap begins when the link has been full for this long. The copies then get the first part of the
/// link, until its use has fallen to the second.
const GAP_PAUSE: Duration = Duration::from_millis(1400);
const GAP_SHARES: [f64; 2] = [0.5, 0.85];
/// The part of the link that the copies always get, so that a drain of a busy node ends.
const SHARE_MIN: f64 = 0.1;
/// The same in bytes per second, for a link that has never been busy.
const TOTAL_MIN: f64 = (4 << 20) as f64;
/// The part of the link for a guest that would otherwise be throttled.
const URGENT_SHARE: f64 = 0.5;
/// The rate that the other copies keep meanwhile, and that an idle copy may add, in bytes per second.
const TRICKLE: u64 = 512 << 10;
/// Limited copies cannot reveal a higher capacity, so the limit is lifted for an interval now and
/// then. The pause doubles while that finds nothing.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(8);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(16);

/// The payload that a network interface has counted in one direction, `rx` or `tx`. Packets are of
/// any size with segmentation offload, so their headers are no fixed share of the bytes. Blocks.
#[must_use]
pub fn interface_payload(interface: &str, direction: &str) -> Option<u64> {
    let read = |unit: &str| -> Option<u64> {
        let path = format!("/sys/class/net/{interface}/statistics/{direction}_{unit}");
        std::fs::read_to_string(path).ok()?.trim().parse().ok()
    };
    let packets = read("packets")?;
    Some(read("bytes")?.saturating_sub(packets * HEADER_BYTES))
}

/// A copy's measurements from the last interval.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// The bytes that it transferred.
    pub bytes: u64,
    /// The share that it had.
    pub share: Share,
    /// It is a migration whose guest writes about as fast as it is copied.
    pub is_urgent: bool,
}

/// A copy's limits for the next interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Share {
    /// 0 for no limit.
    pub bytes_per_second: u64,
    /// It would get more if it were urgent.
    pub is_partial: bool,
}

/// The state of one direction, for as long as it has copies.
#[derive(Debug)]
pub struct Budget {
    /// The highest rate that the interface has shown.
    capacity: f64,
    /// The rate that other traffic leaves; `None` if the copies need not yield.
    spare: Option<f64>,
    /// For how long the link has been full.
    full_time: Duration,
    probe_pause: Duration,
    /// Zero during a probe.
    until_probe: Duration,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            capacity: 0.0,
            full_time: Duration::ZERO,
            spare: None,
            probe_pause: PROBE_PAUSE_MIN,
            until_probe: Duration::ZERO,
        }
    }
}

impl Budget {
    /// Takes the payload that the interface and the copies have counted in the last interval.
    pub fn measure(&mut self, elapsed: Duration, interface_bytes: u64, copies: &[Usage]) {
        let rate = |bytes: u64| bytes as f64 / elapsed.as_secs_f64();
        let own = rate(copies.iter().map(|copy| copy.bytes).sum());
        let total = rate(interface_bytes);
        let has_grown = total > self.capacity * CAPACITY_STEP;
        self.capacity = self.capacity.max(total);
        if has_grown {
            self.probe_pause = PROBE_PAUSE_MIN;
        }
        if !self.until_probe.is_zero() {
            self.until_probe = self.until_probe.saturating_sub(elapsed);
        } else if !has_grown {
            self.until_probe = self.probe_pause;
            self.probe_pause = (2 * self.probe_pause).min(PROBE_PAUSE_MAX);
        }
        let others = total - own;
        let full_share = if self.full_time < GAP_PAUSE { FULL_SHARE } else { GAP_SHARES[1] };
        let is_full = total >= self.capacity * full_share;
        self.full_time =
            if is_full && !has_grown { self.full_time + elapsed } else { Duration::ZERO };
        let reserved = match total >= self.capacity * FULL_SHARE {
            true => self.capacity,
            false => (others * HEADROOM).max(others + self.capacity * HEADROOM_SHARE),
        };
        let spare = (self.capacity - reserved).max(self.capacity * SHARE_MIN);
        let yields =
            others >= NOISE.max(self.capacity * NOISE_SHARE) && !self.until_probe.is_zero();
        if others >= self.capacity * GAP_SHARES[0] {
            self.full_time = Duration::ZERO;
        }
        let gap = (self.full_time >= GAP_PAUSE).then_some(self.capacity * GAP_SHARES[0]);
        self.spare = yields.then_some(spare).or(gap).map(|spare| spare.max(TOTAL_MIN));
    }

    /// The share of each copy. `limit` is the operator's, or 0. The first urgent copy gets nearly all.
    #[must_use]
    pub fn divide(&self, limit: u64, elapsed: Duration, copies: &[Usage]) -> Vec<Share> {
        let urgent = copies.iter().position(|copy| copy.is_urgent);
        let floor = if urgent.is_some() { self.capacity * URGENT_SHARE } else { 0.0 };
        let spare = self.spare.map(|spare| spare.max(floor) as u64);
        let total = [spare, Some(limit).filter(|limit| *limit > 0)].into_iter().flatten().min();
        let count = copies.len() as u64;
        let is_partial = count > 1 || total.is_some_and(|total| total != limit);
        let rates = match (urgent, total) {
            (None, None) => vec![0; copies.len()],
            (None, Some(total)) => fill(total, elapsed, copies),
            (Some(first), total) => {
                let trickle =
                    total.map_or(TRICKLE, |total| TRICKLE.min(total / (8 * count)).max(1));
                let mut rates = vec![trickle; copies.len()];
                rates[first] =
                    total.map_or(0, |total| total.saturating_sub(trickle * (count - 1)).max(1));
                rates
            }
        };
        let share = |(index, bytes_per_second)| Share {
            bytes_per_second,
            is_partial: is_partial && urgent != Some(index),
        };
        rates.into_iter().enumerate().map(share).collect()
    }
}

/// Divides `total` evenly, except that copies which do not use their shares pass them on. A copy
/// that compares its disk with a base sends little.
fn fill(total: u64, elapsed: Duration, copies: &[Usage]) -> Vec<u64> {
    let demand = |copy: &Usage| {
        let used = (copy.bytes as f64 / elapsed.as_secs_f64().max(0.001)) as u64;
        let has_unused = used < copy.share.bytes_per_second / 2;
        if has_unused { used * 3 + TRICKLE } else { u64::MAX }
    };
    let mut order = Vec::from_iter(copies.iter().map(demand).zip(0..));
    order.sort_unstable();
    let (mut rates, mut left) = (vec![0; copies.len()], total);
    for ((demand, index), waiting) in order.into_iter().zip((1..=copies.len() as u64).rev()) {
        rates[index] = if waiting == 1 { left } else { demand.min(left / waiting) }.max(1);
        left = left.saturating_sub(rates[index]);
    }
    rates
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: f64 = 125e6;

    /// Simulates a minute on a link that TCP divides by connections. The copies have 8 each, and the
    /// customer one. Returns the customer's and each copy's part of the link after the first 5 s.
    fn simulate(customer_max: f64, limit: u64, copies: &[(f64, bool)]) -> (f64, Vec<f64>) {
        let (mut budget, mut usages) = (Budget::default(), vec![Usage::default(); copies.len()]);
        let mut sums = vec![0.0; copies.len() + 1];
        for tick in 0..260 {
            let wanted = usages.iter().zip(copies).map(|(usage, (max, _))| {
                let share = usage.share.bytes_per_second as f64;
                (if share == 0.0 { *max } else { share.min(*max) }, 8.0)
            });
            let wanted = Vec::from_iter(wanted.chain([(customer_max, 1.0)]));
            let at = |level: f64| wanted.iter().map(move |(max, weight)| max.min(level * weight));
            let mut levels = (1..=1000).rev().map(|step| LINK * f64::from(step) / 1000.0);
            let level = levels.find(|level| at(*level).sum::<f64>() <= LINK).unwrap();
            let rates = Vec::from_iter(at(level));
            for (index, rate) in rates.iter().enumerate() {
                sums[index] += if tick >= 20 { rate / LINK / 240.0 } else { 0.0 };
                if let Some(usage) = usages.get_mut(index) {
                    (usage.bytes, usage.is_urgent) = ((rate / 4.0) as u64, copies[index].1);
                }
            }
            budget.measure(INTERVAL, (rates.iter().sum::<f64>() / 4.0) as u64, &usages);
            let shares = budget.divide(limit, INTERVAL, &usages);
            usages.iter_mut().zip(shares).for_each(|(usage, share)| usage.share = share);
        }
        (sums.pop().unwrap(), sums)
    }

    const GREEDY: (f64, bool) = (LINK, false);

    #[test]
    fn copies_use_what_customers_leave() {
        let total = |customer| {
            let (customer, copies) = simulate(customer, 0, &[GREEDY; 2]);
            (customer, copies.iter().sum::<f64>())
        };
        assert!(total(0.0).1 > 0.9);
        let (customer, copies) = total(LINK);
        assert!(customer > 0.8 && copies > 0.1, "{customer} {copies}");
        let (customer, copies) = total(0.2 * LINK);
        assert!(customer > 0.19 && copies > 0.7, "{customer} {copies}");
    }

    #[test]
    fn the_limit_covers_all_copies_and_unused_shares_are_passed_on() {
        let (_, copies) = simulate(0.0, 25_000_000, &[GREEDY, (1e6, false), GREEDY]);
        let total = copies.iter().sum::<f64>();
        assert!(
            (0.17..=0.201).contains(&total) && (copies[0] - copies[2]).abs() < 0.01,
            "{copies:?}"
        );
    }

    #[test]
    fn an_urgent_copy_gets_the_whole_budget() {
        let copies = [GREEDY, (LINK, true), (LINK, true)];
        assert!(simulate(0.0, 0, &copies).1[1] > 0.9);
        assert!((0.45..0.6).contains(&simulate(LINK, 0, &copies).1[1]));
        let usages = copies.map(|(_, is_urgent)| Usage { is_urgent, ..Usage::default() });
        let shares = Budget::default().divide(0, INTERVAL, &usages);
        assert_eq!(Vec::from_iter(shares.iter().map(|it| it.is_partial)), [true, false, true]);
    }
}
