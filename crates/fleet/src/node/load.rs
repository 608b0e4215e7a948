//! Turns the guests' workloads into the usage that a node measures.
//!
//! A saturated node divides its cores in proportion to the guests' demands. Each guest waits for the
//! rest of its demand.

use std::time::Duration;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{AssignedDisk, Assignment, UsageEntry};
use drover_proto::v1::{Consumed, Contention, DomainUsage, NodeUsage};

use super::migration::scale;
use super::{Node, VmmState};
use crate::workload::Workloads;

/// Memory pressure rises from 0 to 100 percent as the use goes from this share to all memory.
const PRESSURE_FROM: f64 = 0.95;

/// The last sample of a guest's load, and its counters in this VMM.
#[derive(Clone, Debug, Default)]
pub(super) struct GuestLoad {
    pub(super) booted_ms: u64,
    pub(super) resident_bytes: u64,
    measured_ms: u64,
    demand_millicores: u64,
    used_millicores: u64,
    tx_bytes: u64,
    rx_bytes: u64,
    /// The usage that has not been booked yet.
    consumed: Consumed,
}

impl GuestLoad {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { booted_ms: now_ms, measured_ms: now_ms, ..Self::default() }
    }

    pub(super) fn report(&self, with_uptime: bool) -> DomainUsage {
        let uptime = Duration::from_secs(self.measured_ms.saturating_sub(self.booted_ms) / 1000);
        DomainUsage {
            cpu_millicores: self.used_millicores as u32,
            cpu_wait_millicores: Some((self.demand_millicores - self.used_millicores) as u32),
            memory_resident_bytes: self.resident_bytes,
            net_tx_bytes: self.tx_bytes,
            net_rx_bytes: self.rx_bytes,
            uptime: uptime.try_into().ok().filter(|_| with_uptime),
            ..DomainUsage::default()
        }
    }
}

/// The last sample of a node's load.
#[derive(Debug, Default)]
pub(crate) struct NodeLoad {
    pub(crate) cpu_demand_millicores: u64,
    /// The bytes of migrations and copies since the last sample.
    pub(crate) transfer_tx_bytes: u64,
    pub(crate) transfer_rx_bytes: u64,
    measured_ms: u64,
    resident_bytes: u64,
    tx_bytes_per_second: u64,
    rx_bytes_per_second: u64,
}

impl Node {
    /// Samples the workloads, and counts them for the time since the last sample.
    pub(crate) fn measure(&mut self, workloads: &Workloads, now_ms: u64) {
        let (mut demand, mut resident_bytes, mut tx, mut rx) = (0, 0, 0, 0);
        for (uid, assignment) in &self.desired.domains {
            let (Some(spec), workload) = (&assignment.spec, workloads.of(&assignment.name)) else {
                continue;
            };
            let state = self.vmms.get(uid).map(|vmm| vmm.state);
            let is_owned = state.is_none() && matches!(assignment.role, Some(Role::Owner(_)));
            let runs = state == Some(VmmState::Running);
            if let Some(data) =
                workload.data_bytes.as_ref().filter(|_| self.is_on && (runs || is_owned))
            {
                self.fill_disks(assignment, data.at(now_ms));
            }
            let Some(vmm) = self.vmms.get_mut(uid) else { continue };
            let load = &mut vmm.load;
            if !runs {
                (load.demand_millicores, load.measured_ms) = (0, now_ms);
                continue;
            }
            load.demand_millicores = workload.demand_millicores(spec, now_ms);
            load.resident_bytes = workload.resident_bytes_at(spec, now_ms);
            let ms = now_ms.saturating_sub(load.measured_ms);
            let rates = [&workload.tx_bytes_per_second, &workload.rx_bytes_per_second]
                .map(|rate| rate.at(now_ms));
            let [sent, received] = rates.map(|rate| scale(rate, ms, 1000));
            load.tx_bytes += sent;
            load.rx_bytes += received;
            load.consumed.net_out_bytes += sent;
            load.consumed.net_in_bytes += received;
            load.consumed.running_ms += ms;
            load.consumed.vcpu_ms += ms * u64::from(spec.vcpus);
            load.consumed.memory_mib_ms += ms * (spec.memory_bytes >> 20);
            demand += load.demand_millicores;
            resident_bytes += load.resident_bytes;
            (tx, rx) = (tx + rates[0], rx + rates[1]);
        }
        let supply = demand.min(u64::from(self.spec.cores) * 1000);
        for load in self.vmms.values_mut().map(|vmm| &mut vmm.load) {
            load.used_millicores = scale(load.demand_millicores, supply, demand);
            load.consumed.cpu_ms +=
                load.used_millicores * now_ms.saturating_sub(load.measured_ms) / 1000;
            load.measured_ms = now_ms;
        }
        let load = &mut self.load;
        (load.cpu_demand_millicores, load.resident_bytes) = (demand, resident_bytes);
        let ms = now_ms.saturating_sub(std::mem::replace(&mut load.measured_ms, now_ms));
        if ms > 0 {
            let link = self.spec.link_bytes_per_second.unwrap_or(u64::MAX);
            let rate = |guests: u64, bytes: &mut u64| {
                link.min(guests + scale(std::mem::take(bytes), 1000, ms))
            };
            load.tx_bytes_per_second = rate(tx, &mut load.transfer_tx_bytes);
            load.rx_bytes_per_second = rate(rx, &mut load.transfer_rx_bytes);
        }
    }

    fn fill_disks(&self, assignment: &Assignment, data_bytes: u64) {
        let is_writable = |disk: &&AssignedDisk| !disk.read_only && !disk.uefi_variables;
        let disks = assignment.disks.iter().skip(assignment.rescue.into()).filter(is_writable);
        let size =
            |disk: &AssignedDisk| Some(self.desired.volumes.get(&disk.volume_uid)?.size_bytes);
        let total_bytes: u64 = disks.clone().filter_map(size).sum();
        for disk in disks {
            self.update_volume(&disk.volume_uid, |volume| {
                volume.allocated_bytes =
                    scale(volume.size_bytes, data_bytes.min(total_bytes), total_bytes);
            });
        }
    }

    pub(super) fn report_usage(&self) -> NodeUsage {
        let (load, spec) = (&self.load, &self.spec);
        let used_millicores = load.cpu_demand_millicores.min(u64::from(spec.cores) * 1000);
        let memory_share = load.resident_bytes as f64 / spec.memory_bytes.max(1) as f64;
        let pressure = ((memory_share - PRESSURE_FROM) / (1.0 - PRESSURE_FROM)).clamp(0.0, 1.0);
        NodeUsage {
            cpu_millicores: used_millicores as u32,
            memory_used_bytes: load.resident_bytes.min(spec.memory_bytes),
            cpu_cores: spec.cores,
            memory_total_bytes: spec.memory_bytes,
            contention: Some(Contention {
                cpu_wait_millicores: Some((load.cpu_demand_millicores - used_millicores) as u32),
                memory_pressure_percent: Some((100.0 * pressure) as _),
                io_pressure_percent: Some(0.0),
                uplink_rx_bytes_per_second: Some(load.rx_bytes_per_second),
                uplink_tx_bytes_per_second: Some(load.tx_bytes_per_second),
                uplink_bytes_per_second: spec.link_bytes_per_second,
            }),
        }
    }

    /// The usage of its VMMs since the last call, counted in the hour of the last sample.
    pub fn take_usage(&mut self) -> Vec<UsageEntry> {
        let hour = (self.load.measured_ms / 3_600_000).cast_signed();
        let used = self.vmms.iter_mut().filter(|(_, vmm)| vmm.load.consumed.running_ms > 0);
        let entries = used.map(|(uid, vmm)| UsageEntry {
            domain: self.records[uid].name.clone(),
            domain_uid: uid.clone(),
            hour,
            consumed: Some(std::mem::take(&mut vmm.load.consumed)),
        });
        entries.collect()
    }
}
