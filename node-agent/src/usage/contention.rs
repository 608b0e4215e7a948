//! Contention for the node's cores, memory, disks and uplink, averaged over about ten seconds.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use drover_proto::v1::Contention;
use tokio::time::Instant;

use super::cpu_wait::{self, VcpuThreads};
use crate::net::uplink::Port;

/// The time between samples, each of which reads one file per vCPU.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);
/// The time constant of the averages, which is that of the kernel's `avg10` for pressures.
const SMOOTHING: Duration = Duration::from_secs(10);

/// An exponential moving average that starts at its first value.
#[derive(Clone, Copy, Debug, Default)]
struct Average(Option<f64>);

impl Average {
    /// Without a value, the average stays as it is.
    fn add(&mut self, value: Option<f64>, elapsed: Duration) {
        let Some(value) = value else { return };
        let weight = 1.0 - (-elapsed.div_duration_f64(SMOOTHING)).exp();
        self.0 = Some(self.0.map_or(value, |before| before + (value - before) * weight));
    }
}

/// Measures contention from sample to sample.
#[derive(Debug, Default)]
pub(crate) struct ContentionSampler {
    sampled: Option<Instant>,
    measures_cpu_wait: bool,
    /// By process id.
    vmms: BTreeMap<u32, (VcpuThreads, Average)>,
    memory_pressure: Option<f32>,
    io_pressure: Option<f32>,
    ports: BTreeMap<String, Port>,
    /// Received and sent bytes per second.
    traffic: [Average; 2],
}

impl ContentionSampler {
    /// Reads the counters in `proc`, and blocks meanwhile. `vmms` has each VMM's process id and
    /// [CPU limit](cpu_wait::cpu_limit).
    pub(crate) fn sample(
        &mut self,
        now: Instant,
        proc: &Path,
        vmms: &BTreeMap<u32, Option<u32>>,
        ports: BTreeMap<String, Port>,
    ) {
        let elapsed = self.sampled.map_or(INTERVAL, |then| now.duration_since(then));
        if elapsed < super::INTERVAL_MIN {
            return;
        }
        self.sampled = Some(now);
        self.measures_cpu_wait = cpu_wait::is_supported(proc);
        self.vmms.retain(|pid, _| vmms.contains_key(pid));
        for (pid, limit) in vmms.iter().filter(|_| self.measures_cpu_wait) {
            let (threads, wait) = self.vmms.entry(*pid).or_default();
            wait.add(threads.sample(&proc.join(format!("{pid}/task")), elapsed, *limit), elapsed);
        }
        self.memory_pressure = pressure(&proc.join("pressure/memory"));
        self.io_pressure = pressure(&proc.join("pressure/io"));
        let before = std::mem::replace(&mut self.ports, ports);
        for (direction, traffic) in self.traffic.iter_mut().enumerate() {
            // The counter of a port that has just appeared covers more than this interval.
            let growth = self.ports.iter().filter_map(|(name, port)| {
                port.bytes[direction].checked_sub(before.get(name)?.bytes[direction])
            });
            let bytes = growth.reduce(u64::saturating_add);
            traffic.add(bytes.map(|bytes| bytes as f64 / elapsed.as_secs_f64()), elapsed);
        }
        if self.ports.is_empty() {
            self.traffic = Default::default();
        }
    }

    /// A VMM's `cpu_wait_millicores`. `None` until it has been sampled twice.
    pub(crate) fn cpu_wait(&self, pid: u32) -> Option<u32> {
        let (_, Average(wait)) = self.vmms.get(&pid)?;
        wait.map(|wait| wait.round() as u32)
    }

    /// The contention of the node that runs these VMMs.
    pub(crate) fn node(&self, pids: &[u32]) -> Contention {
        let waits = pids.iter().filter_map(|pid| self.cpu_wait(*pid));
        let [received, sent] = self.traffic.map(|rate| rate.0.map(|rate| rate.round() as u64));
        let speed: Option<u64> = self.ports.values().map(|port| port.bytes_per_second).sum();
        Contention {
            cpu_wait_millicores: self.measures_cpu_wait.then(|| waits.sum()),
            memory_pressure_percent: self.memory_pressure,
            io_pressure_percent: self.io_pressure,
            uplink_rx_bytes_per_second: received,
            uplink_tx_bytes_per_second: sent,
            uplink_bytes_per_second: speed.filter(|speed| *speed > 0),
        }
    }
}

/// The `some avg10` of a PSI file. `None` if the kernel lacks PSI or was booted without it.
pub(crate) fn pressure(file: &Path) -> Option<f32> {
    let text = fs::read_to_string(file).ok()?;
    text.strip_prefix("some avg10=")?.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::cpu_wait::tests::thread;
    use super::*;

    #[test]
    fn waits_are_smoothed_and_summed_and_pressures_are_passed_on() {
        let (dir, mut sampler) = (tempfile::tempdir().unwrap(), ContentionSampler::default());
        let (proc, start) = (dir.path(), Instant::now());
        let vmms = BTreeMap::from([(10, None), (20, None)]);
        sampler.sample(start, proc, &vmms, BTreeMap::new());
        assert_eq!(sampler.node(&[10, 20]), Contention::default(), "a kernel without counters");

        thread(proc, "self", "agent", [1, 1]);
        fs::create_dir(proc.join("pressure")).unwrap();
        let psi = "some avg10=12.50 avg60=1.46 avg300=1.50 total=20347254\n\
                   full avg10=0.01 avg60=0.38 avg300=0.48 total=12043448\n";
        fs::write(proc.join("pressure/io"), psi).unwrap();
        for (round, waited, expected) in
            [(1, 0, None), (2, 2500, Some(500)), (3, 5000, Some(500)), (4, 5000, Some(303))]
        {
            thread(proc, "10/task/11", "vcpu0", [0, waited]);
            thread(proc, "20/task/21", "vcpu0", [0, waited]);
            sampler.sample(start + INTERVAL * round, proc, &vmms, BTreeMap::new());
            assert_eq!(sampler.cpu_wait(10), expected);
        }
        let expected = Contention {
            cpu_wait_millicores: Some(606),
            io_pressure_percent: Some(12.5),
            ..Contention::default()
        };
        assert_eq!(sampler.node(&[10, 20]), expected);
        assert_eq!(sampler.node(&[]).cpu_wait_millicores, Some(0));
    }

    #[test]
    fn new_ports_and_reset_counters_add_no_traffic() {
        let (mut sampler, mut now) = (ContentionSampler::default(), Instant::now());
        let mut sample = |ports: &[(&str, u64, Option<u64>)]| {
            let ports = ports.iter().map(|&(name, bytes, bytes_per_second)| {
                (name.to_owned(), Port { bytes: [bytes, 2 * bytes], bytes_per_second })
            });
            now += INTERVAL;
            sampler.sample(now, Path::new("/nonexistent"), &BTreeMap::new(), ports.collect());
            let node = sampler.node(&[]);
            let traffic = node.uplink_rx_bytes_per_second.zip(node.uplink_tx_bytes_per_second);
            (traffic, node.uplink_bytes_per_second)
        };
        let steady = Some((100, 200));
        assert_eq!(sample(&[("a", 1000, Some(9))]), (None, Some(9)));
        assert_eq!(sample(&[("a", 1500, Some(9)), ("b", 90_000, Some(9))]), (steady, Some(18)));
        assert_eq!(sample(&[("a", 2000, Some(9)), ("b", 0, None)]), (steady, None));
        assert_eq!(sample(&[]), (None, None));
    }
}
