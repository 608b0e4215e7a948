//! Moving averages of the load that a node's agent reports, and how long the node has been contended.

use std::mem;
use std::time::Duration;

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{DomainUsage, NodeUsage};

use super::report_entries::ReportEntries;
use crate::scheduler::{Bottleneck, CONTENDED_LEVEL, Demand, LASTING_MAX, MeasuredLoad, NodeLoad};

/// The time constants of [`MeasuredLoad`]'s averages, in seconds.
const NOW_SECONDS: f64 = 20.0;
const USUAL_SECONDS: f64 = 900.0;
/// While a node's cores are less busy than this, vCPUs wait for other reasons than a lack of cores, such
/// as their NUMA node, and a migration would not help.
const WAIT_COUNTS_ABOVE: f64 = 0.5;
/// A node whose tasks usually stall for this share of the time is avoided, in percent.
const MEMORY_PRESSURE_PERCENT: f64 = 10.0;
const IO_PRESSURE_PERCENT: f64 = 50.0;
/// The agent's default.
const VCPUS_PER_CORE: f64 = 4.0;
/// A longer gap between reports is no evidence of contention in between.
const GAP_MAX_MS: u64 = 15_000;

/// The load of one node and its domains.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LoadHistory {
    taken_ms: u64,
    /// Sorted by domain uid; `None` while the guest does not run here.
    domains: Vec<(String, Option<Average>)>,
    /// The host's own load, without its domains.
    host: Average,
    /// The stalls for memory and for I/O, in percent.
    pressure: Average,
    node: NodeLoad,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Average {
    load: MeasuredLoad,
    /// The seconds that it covers.
    age: f64,
    /// The last value of the guest's traffic counter.
    sent_bytes: u64,
}

impl Average {
    fn take(&mut self, sample: [f64; 2], seconds: f64) {
        self.age += seconds;
        let MeasuredLoad { now, usual } = &mut self.load;
        for (average, period) in [(now, NOW_SECONDS), (usual, USUAL_SECONDS)] {
            // A young average is the plain mean, so that a guest that has just arrived counts in full.
            let plain = if self.age > 0.0 { seconds / self.age } else { 1.0 };
            let weight = plain.max(seconds / (seconds + period));
            for (value, sample) in average.0.iter_mut().zip(sample) {
                *value += (sample - *value) * weight;
            }
        }
    }

    fn take_usage(&mut self, usage: &DomainUsage, counts_wait: bool, seconds: f64) {
        let wait = if counts_wait { usage.cpu_wait_millicores() } else { 0 };
        let cores = (f64::from(usage.cpu_millicores) + f64::from(wait)) / 1000.0;
        let mut rate = 0.0;
        if seconds > 0.0 {
            let before = mem::replace(&mut self.sent_bytes, usage.net_tx_bytes);
            rate = usage.net_tx_bytes.saturating_sub(before) as f64 / seconds;
        }
        self.take([cores, rate], seconds);
    }
}

impl LoadHistory {
    /// Adds a report. `are_others`: the set of domains may have changed.
    pub(super) fn take(
        &mut self,
        (usage, domains): (&NodeUsage, &ReportEntries<ObservedDomain>),
        are_others: bool,
        now_ms: u64,
    ) {
        if are_others {
            let before = mem::take(&mut self.domains);
            let average = |uid: &str| (uid.to_owned(), find(&before, uid).copied());
            self.domains = domains.keys().map(average).collect();
        }
        let before_ms = mem::replace(&mut self.taken_ms, now_ms);
        let passed_ms = if before_ms == 0 { 0 } else { now_ms.saturating_sub(before_ms) };
        let seconds = passed_ms as f64 / 1000.0;
        let (cores, used) = (f64::from(usage.cpu_cores), f64::from(usage.cpu_millicores) / 1000.0);
        let by_domains = domains.values().filter_map(|reported| reported.usage);
        let by_domains: f64 =
            by_domains.map(|usage| f64::from(usage.cpu_millicores) / 1000.0).sum();
        // The node's figure is sampled at timer ticks, and misses guests that run between them.
        let counts_wait = used.max(by_domains) >= cores * WAIT_COUNTS_ABOVE;
        let mut sum = MeasuredLoad::default();
        for ((_, average), reported) in self.domains.iter_mut().zip(domains.values()) {
            // A VMM that receives a guest, or has handed it over, does not show the guest's load.
            let runs = reported.state() == ObservedState::Running;
            let Some(usage) = reported.usage.as_ref().filter(|_| runs) else {
                *average = None;
                continue;
            };
            let seconds = if average.is_some() { seconds } else { 0.0 };
            let average = average
                .get_or_insert(Average { sent_bytes: usage.net_tx_bytes, ..Average::default() });
            average.take_usage(usage, counts_wait, seconds);
            sum += average.load;
        }
        // The domains' figures lag behind the node's, so a sample can be negative, but no sum is.
        self.host.take([used - by_domains, 0.0], seconds);
        let mut host = MeasuredLoad::default();
        host += self.host.load;
        sum += host;
        let contention = usage.contention.unwrap_or_default();
        let stalls = [contention.memory_pressure_percent(), contention.io_pressure_percent()];
        self.pressure.take(stalls.map(f64::from), seconds);
        let [memory, io] = self.pressure.load.usual.0;
        self.node.stalls_on = (memory > MEMORY_PRESSURE_PERCENT)
            .then_some("memory")
            .or_else(|| (io > IO_PRESSURE_PERCENT).then_some("I/O"));
        self.node.capacity = Demand([cores, contention.uplink_bytes_per_second() as f64]);
        self.node.measured = sum;
        let passed = Duration::from_millis(passed_ms.min(GAP_MAX_MS));
        self.node.contended_for = match self.node.busiest().1 > CONTENDED_LEVEL {
            true => (self.node.contended_for + passed).min(LASTING_MAX),
            false => self.node.contended_for.saturating_sub(passed),
        };
    }

    /// The load of a node that can allocate this many vCPUs.
    pub(crate) fn node(&self, vcpus: u32) -> NodeLoad {
        let mut node = self.node;
        // An old agent reports no cores, so nobody has counted the time of its contention.
        if node.capacity[Bottleneck::Cpu] == 0.0 {
            let cores = f64::from(vcpus) / VCPUS_PER_CORE;
            node.capacity = Demand([cores, 0.0]);
            if node.measured.usual[Bottleneck::Cpu] > cores * CONTENDED_LEVEL {
                node.contended_for = Duration::from_secs_f64(self.host.age).min(LASTING_MAX);
            }
        }
        node
    }

    /// The load of the domain with this uid.
    pub(crate) fn domain(&self, uid: &str) -> MeasuredLoad {
        find(&self.domains, uid).map(|average| average.load).unwrap_or_default()
    }
}

fn find<'a>(domains: &'a [(String, Option<Average>)], uid: &str) -> Option<&'a Average> {
    let at = domains.binary_search_by(|(current, _)| current.as_str().cmp(uid)).ok()?;
    domains[at].1.as_ref()
}

#[cfg(test)]
mod tests {
    use drover_proto::agent::v1::Report;
    use drover_proto::v1::Contention;

    use super::*;
    use crate::model::NodeObservation;

    /// Reports one domain on a node with two cores and an uplink of 1,000 bytes per second.
    fn report(seen: &mut NodeObservation, second: u64, state: ObservedState, usage: DomainUsage) {
        let contention =
            Some(Contention { uplink_bytes_per_second: Some(1000), ..Default::default() });
        let node = NodeUsage { cpu_cores: 2, contention, ..Default::default() };
        let (uid, state, usage) = ("a".into(), state.into(), Some(usage));
        let domains = vec![ObservedDomain { uid, state, usage, ..Default::default() }];
        seen.take(Report { domains, usage: Some(node), ..Report::default() }, 1, second * 1000);
    }

    fn cpu(cpu_millicores: u32, wait: u32) -> DomainUsage {
        DomainUsage { cpu_millicores, cpu_wait_millicores: Some(wait), ..Default::default() }
    }

    /// Otherwise the balancer would move another guest there.
    #[test]
    fn the_load_of_a_migrated_guest_counts_immediately() {
        let mut seen = NodeObservation::default();
        report(&mut seen, 1, ObservedState::Incoming, cpu(10, 0));
        report(&mut seen, 60, ObservedState::Incoming, cpu(10, 0));
        assert_eq!(seen.load.domain("a"), MeasuredLoad::default());
        report(&mut seen, 61, ObservedState::Running, cpu(900, 0));
        assert_eq!(seen.load.domain("a").usual[Bottleneck::Cpu], 0.9);
    }

    #[test]
    fn waiting_is_demand_only_while_the_cores_are_busy() {
        for (usage, level) in [(cpu(2000, 1000), 1.5), (cpu(500, 1000), 0.25)] {
            let mut seen = NodeObservation::default();
            report(&mut seen, 1, ObservedState::Running, usage);
            assert_eq!(seen.load.node(8).busiest(), (Bottleneck::Cpu, level));
        }
    }

    #[test]
    fn traffic_is_a_rate_although_its_counter_is_reported_in_steps() {
        let mut seen = NodeObservation::default();
        for second in 1..=600 {
            let usage = DomainUsage { net_tx_bytes: 1 << 40 | (second / 10 * 9500), ..cpu(0, 0) };
            report(&mut seen, second, ObservedState::Running, usage);
        }
        let node = seen.load.node(8);
        assert_eq!(node.busiest().0, Bottleneck::Uplink);
        assert!((940.0..960.0).contains(&node.measured.usual[Bottleneck::Uplink]), "{node:?}");
    }

    #[test]
    fn separate_bursts_do_not_add_up() {
        let (mut seen, mut longest) = (NodeObservation::default(), Duration::ZERO);
        for second in 1..7200 {
            let usage = if second % 900 < 300 { cpu(2000, 6000) } else { cpu(1000, 0) };
            report(&mut seen, second, ObservedState::Running, usage);
            longest = longest.max(seen.load.node(8).contended_for);
        }
        assert!((300..400).contains(&longest.as_secs()), "{longest:?}");
    }
}
