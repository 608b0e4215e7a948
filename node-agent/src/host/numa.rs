//! Automatic NUMA placement. A VMM that fits into one NUMA node runs on that node's CPUs and prefers
//! its memory; a larger one is left to the kernel.
//!
//! Memory is only preferred, because a strict binding would invoke the OOM killer while other NUMA
//! nodes have free memory.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use drover_proto::v1::Finding;
use drover_types::format_size;
use drover_vmm_api::config::DomainConfig;
use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// A NUMA node that has both CPUs and memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NumaNode {
    id: u32,
    cpus: CpuSet,
    /// The memory that domains may be allocated.
    capacity_bytes: u64,
    allocated_bytes: u64,
    allocated_vcpus: u32,
}

impl NumaNode {
    /// Reads a node from sysfs, with only the CPUs in `allowed`.
    fn read(root: &Path, id: u32, allowed: &CpuSet) -> Option<Self> {
        let read = |name| fs::read_to_string(root.join(format!("node{id}/{name}"))).ok();
        let mut cpus = CpuSet::new();
        for range in read("cpulist")?.trim().split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let range = first.parse::<usize>().ok()?..=last.parse().ok()?;
            let usable = range.filter(|cpu| *cpu < CpuSet::MAX_CPU && allowed.is_set(*cpu));
            usable.for_each(|cpu| cpus.set(cpu));
        }
        let meminfo = read("meminfo")?;
        let kib: u64 =
            meminfo.split_once("MemTotal:")?.1.split_whitespace().next()?.parse().ok()?;
        let node =
            Self { id, cpus, capacity_bytes: kib << 10, allocated_bytes: 0, allocated_vcpus: 0 };
        (kib > 0 && cpus.count() > 0).then_some(node)
    }

    fn fits(&self, vcpus: u32, memory_bytes: u64) -> bool {
        vcpus <= self.cpus.count() && self.allocated_bytes + memory_bytes <= self.capacity_bytes
    }

    /// Orders nodes by vCPUs per CPU, because idle CPUs of one node cannot help another.
    fn load(&self) -> (u32, u64) {
        (self.allocated_vcpus * 1000 / self.cpus.count(), self.allocated_bytes)
    }

    /// Binds the calling process. Safe to call between `fork` and `exec`.
    pub(crate) fn bind_caller(&self) -> io::Result<()> {
        let mask = [1u64 << self.id];
        // SAFETY: the kernel reads one bit less than the given number, which is the whole mask. If
        // the call fails, memory is still allocated on the node of the CPU that touches it.
        unsafe {
            libc::syscall(libc::SYS_set_mempolicy, libc::MPOL_PREFERRED, mask.as_ptr(), 65usize)
        };
        Ok(sched_setaffinity(None, &self.cpus)?)
    }
}

/// The host's NUMA nodes and their allocations. The default has none, and places nothing.
#[derive(Debug, Clone, Default)]
pub struct NumaPlacer(Arc<Mutex<Vec<NumaNode>>>);

/// One VMM's share of a NUMA node, which is released when dropped.
#[derive(Debug)]
pub(crate) struct NumaPlacement {
    placer: NumaPlacer,
    index: usize,
    vcpus: u32,
    memory_bytes: u64,
}

impl NumaPlacer {
    /// Reads the host's topology, and divides its allocatable memory among the NUMA nodes.
    pub fn detect(capacity_bytes: u64) -> Self {
        let allowed = sched_getaffinity(None).unwrap_or_default();
        Self::read(Path::new("/sys/devices/system/node"), &allowed, capacity_bytes)
    }

    fn read(root: &Path, allowed: &CpuSet, capacity_bytes: u64) -> Self {
        let mut nodes: Vec<_> =
            (0..u64::BITS).filter_map(|id| NumaNode::read(root, id, allowed)).collect();
        let total: u64 = nodes.iter().map(|node| node.capacity_bytes).sum();
        for node in &mut nodes {
            node.capacity_bytes =
                (capacity_bytes as f64 * (node.capacity_bytes as f64 / total as f64)) as u64;
        }
        if nodes.len() > 1 { Self(Arc::new(nodes.into())) } else { Self::default() }
    }

    /// Chooses the least loaded node that a new VMM fits into.
    pub(crate) fn place(&self, vcpus: u32, memory_bytes: u64) -> Option<NumaPlacement> {
        self.allocate(vcpus, memory_bytes, |node| node.fits(vcpus, memory_bytes))
    }

    /// Accounts for a VMM that an earlier agent process has placed.
    pub(crate) fn find(&self, pid: u32, vcpus: u32, memory_bytes: u64) -> Option<NumaPlacement> {
        let cpus = sched_getaffinity(Some(Pid::from_raw(pid.try_into().ok()?)?)).ok()?;
        self.allocate(vcpus, memory_bytes, |node| node.cpus == cpus)
    }

    fn allocate(
        &self,
        vcpus: u32,
        memory_bytes: u64,
        is_eligible: impl Fn(&NumaNode) -> bool,
    ) -> Option<NumaPlacement> {
        let mut nodes = self.0.lock();
        let eligible = nodes.iter_mut().enumerate().filter(|(_, node)| is_eligible(node));
        let (index, node) = eligible.min_by_key(|(_, node)| node.load())?;
        node.allocated_vcpus += vcpus;
        node.allocated_bytes += memory_bytes;
        Some(NumaPlacement { placer: self.clone(), index, vcpus, memory_bytes })
    }

    /// For `vpsctl doctor`: the allocation of each NUMA node, if placement is active.
    pub(crate) fn finding(&self) -> Option<Finding> {
        let describe = |node: &NumaNode| {
            let (id, vcpus, memory) =
                (node.id, node.allocated_vcpus, format_size(node.allocated_bytes));
            format!("NUMA node {id} has {memory} and {vcpus} vCPUs allocated")
        };
        let nodes: Vec<String> = self.0.lock().iter().map(describe).collect();
        (!nodes.is_empty()).then(|| Finding::new("numa", nodes.join("; ")))
    }
}

impl NumaPlacement {
    pub(crate) fn node(&self) -> NumaNode {
        self.placer.0.lock()[self.index]
    }

    /// The placement of a successor: on the node that holds the guest's memory, if it still fits.
    pub(crate) fn resized(self, config: &DomainConfig) -> Option<Self> {
        let (placer, id) = (self.placer.clone(), self.node().id);
        drop(self);
        let DomainConfig { vcpus, memory_bytes, .. } = *config;
        placer.allocate(vcpus, memory_bytes, |node| node.id == id && node.fits(vcpus, memory_bytes))
    }
}

impl Drop for NumaPlacement {
    fn drop(&mut self) {
        let node = &mut self.placer.0.lock()[self.index];
        node.allocated_vcpus -= self.vcpus;
        node.allocated_bytes -= self.memory_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_spread_over_the_nodes_that_they_fit_into() {
        let root = tempfile::tempdir().unwrap();
        // Node 1 has only memory, like a CXL expander.
        for (id, cpus) in ["0-1,4-5", "", "2,3,6-7"].into_iter().enumerate() {
            let dir = root.path().join(format!("node{id}"));
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("cpulist"), format!("{cpus}\n")).unwrap();
            fs::write(dir.join("meminfo"), format!("Node {id} MemTotal:   9437184 kB\n")).unwrap();
        }
        let mut allowed = CpuSet::new();
        (0..8).for_each(|cpu| allowed.set(cpu));
        let placer = NumaPlacer::read(root.path(), &allowed, 16 << 30);
        let sizes = [(4, 1), (1, 6), (1, 4), (5, 1), (1, 4), (1, 2)];
        let placed = sizes.map(|(vcpus, gib)| placer.place(vcpus, gib << 30));
        let ids = placed.map(|placed| placed.map(|placed| placed.node().id));
        assert_eq!(ids, [Some(0), Some(2), Some(0), None, None, Some(2)]);
        assert!(placer.place(4, 8 << 30).is_some(), "the placements were released");
    }
}
