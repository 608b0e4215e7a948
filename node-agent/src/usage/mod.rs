//! The node's capacity and the resource usage of the node and its VMMs, read from `/proc`.
//!
//! Rates are measured between two samples at least [`INTERVAL_MIN`] apart, so that reports in
//! quick succession do not show noise. Contention has its own, longer interval.

pub(crate) mod contention;
pub(crate) mod cpu_wait;

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::{DomainUsage, NodeCapacity, NodeUsage};
use drover_proto::vmm::v1::VmmStatus;
use procfs::process::Process;
use procfs::{CpuTime, Current, CurrentSI, KernelStats, Meminfo};
use tokio::time::Instant;

use crate::host::firmware::HostFirmware;
use crate::storage::PoolFlag;

/// Shortest time over which a rate is measured.
pub const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Without `--memory-reserved`, the host reserves a tenth of its memory, but at least this much.
const MEMORY_RESERVED_MIN: u64 = 512 << 20;

/// The allocatable capacity: the cores, and the memory minus the reservation and ZFS's cache, each
/// times its overcommit ratio.
pub fn capacity(
    vcpu_overcommit: u32,
    memory_reserved: Option<u64>,
    memory_overcommit: f64,
    pools: &[PoolFlag],
    firmware: &HostFirmware,
) -> NodeCapacity {
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
    let total = Meminfo::current().map_or(0, |memory| memory.mem_total);
    let reserved = memory_reserved.unwrap_or_else(|| MEMORY_RESERVED_MIN.max(total / 10));
    let cache = pools.iter().any(PoolFlag::is_zfs).then(drover_storage::zfs::arc::limit_bytes);
    let reserved = reserved.saturating_add(cache.unwrap_or(0));
    NodeCapacity {
        vcpus: u32::try_from(cores).unwrap_or(u32::MAX).saturating_mul(vcpu_overcommit),
        memory_bytes: (total.saturating_sub(reserved) as f64 * memory_overcommit) as u64,
        bios: firmware.bios().is_ok(),
        uefi: firmware.uefi().is_ok(),
        tpm: std::path::Path::new(drover_vmm_api::host::SWTPM).is_file(),
        xen: drover_vmm_api::host::has_xen(),
    }
}

/// The usage that a VMM reports. The uptime is the guest's, and survives live migration.
pub(crate) fn of_status(status: &VmmStatus) -> DomainUsage {
    let uptime = Duration::from_millis(status.uptime_ms);
    DomainUsage {
        memory_resident_bytes: status.memory_allocated_bytes.min(status.memory_bytes),
        net_rx_bytes: status.net_rx_bytes,
        net_tx_bytes: status.net_tx_bytes,
        uptime: prost_types::Duration::try_from(uptime).ok(),
        cpu_credit_seconds: (status.cpu_credits.filter(|account| account.credits.is_some()))
            .and_then(|account| (account.balance_ms / 1000).try_into().ok()),
        ..DomainUsage::default()
    }
}

/// Measures the node and its VMMs from sample to sample.
#[derive(Debug, Default)]
pub struct Sampler {
    node: Rate,
    processes: BTreeMap<u32, Rate>,
}

/// CPU time at the last sample, and the rate found then.
#[derive(Debug, Default, Clone, Copy)]
struct Rate {
    last: Option<(Instant, u64)>,
    millicores: u32,
}

impl Rate {
    fn sample(&mut self, now: Instant, ticks: u64, ticks_per_second: u64) -> u32 {
        let Some((then, before)) = self.last else {
            self.last = Some((now, ticks));
            return 0;
        };
        let elapsed = now.duration_since(then);
        if elapsed >= INTERVAL_MIN {
            let used = ticks.saturating_sub(before).saturating_mul(1_000_000);
            let span = ticks_per_second.max(1) * u64::try_from(elapsed.as_millis()).unwrap_or(1);
            self.millicores = u32::try_from(used / span.max(1)).unwrap_or(u32::MAX);
            self.last = Some((now, ticks));
        }
        self.millicores
    }
}

impl Sampler {
    /// The node's usage now.
    pub fn node(&mut self, now: Instant) -> NodeUsage {
        let mut usage = NodeUsage::default();
        if let Ok(stats) = KernelStats::current() {
            usage.cpu_cores = u32::try_from(stats.cpu_time.len()).unwrap_or(u32::MAX);
            usage.cpu_millicores =
                self.node.sample(now, busy_ticks(&stats.total), procfs::ticks_per_second());
        }
        if let Ok(memory) = Meminfo::current() {
            usage.memory_total_bytes = memory.mem_total;
            usage.memory_used_bytes =
                memory.mem_total.saturating_sub(memory.mem_available.unwrap_or(0));
        }
        usage
    }

    /// Adds the CPU and memory usage of a VMM process to `usage`.
    pub fn process(&mut self, now: Instant, pid: u32, usage: &mut DomainUsage) {
        let Ok(stat) = Process::new(pid as i32).and_then(|process| process.stat()) else { return };
        let rate = self.processes.entry(pid).or_default();
        usage.cpu_millicores =
            rate.sample(now, stat.utime + stat.stime, procfs::ticks_per_second());
        // After an in-place upgrade, the process has not mapped all of its guest's pages yet.
        let mapped = stat.rss * procfs::page_size();
        usage.memory_resident_bytes = usage.memory_resident_bytes.max(mapped);
    }

    /// Forgets the processes that are not among `pids`.
    pub fn keep_only(&mut self, pids: &[u32]) {
        self.processes.retain(|pid, _| pids.contains(pid));
    }
}

/// All CPU time except idle and I/O wait. Guest time is already included in `user`.
fn busy_ticks(cpu: &CpuTime) -> u64 {
    let optional: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
    cpu.user + cpu.nice + cpu.system + optional
}

#[cfg(test)]
mod tests {
    use procfs::FromReadSI;

    use super::*;

    #[test]
    fn busy_time_excludes_idle_and_counts_guest_time_once() {
        let text = "cpu  10 1 5 1000 7 2 3 4 9 0\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = KernelStats::from_read(text.as_bytes(), procfs::current_system_info()).unwrap();
        assert_eq!(busy_ticks(&stats.total), 25);
    }

    #[test]
    fn a_rate_is_measured_over_an_interval() {
        let start = Instant::now();
        let mut rate = Rate::default();
        assert_eq!(rate.sample(start, 100, 100), 0);
        assert_eq!(rate.sample(start + Duration::from_secs(2), 300, 100), 1000);
        // Too soon: the previous rate is returned and the interval continues.
        assert_eq!(rate.sample(start + Duration::from_millis(2100), 400, 100), 1000);
        assert_eq!(rate.sample(start + Duration::from_secs(4), 350, 100), 250);
    }

    #[test]
    fn host_capacity_and_usage_are_plausible() {
        let capacity = capacity(4, Some(0), 1.0, &[], &HostFirmware::default());
        assert!(capacity.vcpus >= 4 && capacity.memory_bytes > 64 << 20);
        let node = Sampler::default().node(Instant::now());
        assert!(node.cpu_cores >= 1);
        assert!((1 << 20..capacity.memory_bytes).contains(&node.memory_used_bytes));
        let mut usage = DomainUsage::default();
        Sampler::default().process(Instant::now(), std::process::id(), &mut usage);
        assert!(usage.memory_resident_bytes > 1 << 20);
    }
}
