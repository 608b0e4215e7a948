//! A guest's use of resources over time.

use std::collections::HashMap;
use std::sync::Arc;

use drover_proto::v1::DomainSpec;

/// A quantity that depends on the fleet's time. A number converts to a constant load.
#[derive(Clone)]
pub struct Load(Arc<dyn Fn(u64) -> u64 + Send + Sync>);

impl Load {
    /// A function of the time in milliseconds, as passed to [`crate::Fleet::advance`].
    pub fn from_fn(at: impl Fn(u64) -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(at))
    }

    /// Samples that each last `step_ms`, from `start_ms` on. The first and the last also apply
    /// before and after the series.
    pub fn series(start_ms: u64, step_ms: u64, samples: Vec<u64>) -> Self {
        Self::from_fn(move |now_ms| {
            let index = now_ms.saturating_sub(start_ms) / step_ms.max(1);
            samples.get(index as usize).or_else(|| samples.last()).copied().unwrap_or_default()
        })
    }

    /// The value at this time.
    pub fn at(&self, now_ms: u64) -> u64 {
        self.0(now_ms)
    }
}

impl From<u64> for Load {
    fn from(value: u64) -> Self {
        Self::from_fn(move |_| value)
    }
}

impl Default for Load {
    fn default() -> Self {
        0.into()
    }
}

/// A guest's demand for resources. The default is an idle guest that has touched all its memory.
#[derive(Clone, Default)]
pub struct Workload {
    /// CPU demand, in thousandths of a core. The domain's vCPUs and CPU cap limit it.
    pub cpu_millicores: Load,
    /// Resident memory, up to the domain's size. Default: all of it.
    pub resident_bytes: Option<Load>,
    /// The data on its writable disks, which share it in proportion to their sizes. Default: what
    /// the volumes were created with.
    pub data_bytes: Option<Load>,
    /// Outgoing traffic.
    pub tx_bytes_per_second: Load,
    /// Incoming traffic.
    pub rx_bytes_per_second: Load,
    /// Its live migrations do not converge with a `limits.downtime` below this.
    pub downtime_ms: u64,
}

impl Workload {
    pub(crate) fn demand_millicores(&self, spec: &DomainSpec, now_ms: u64) -> u64 {
        let cap = Some(spec.cpu_cap_percent * 10).filter(|cap| *cap != 0).unwrap_or(u32::MAX);
        self.cpu_millicores.at(now_ms).min(cap.min(spec.vcpus * 1000).into())
    }

    pub(crate) fn resident_bytes_at(&self, spec: &DomainSpec, now_ms: u64) -> u64 {
        self.resident_bytes.as_ref().map_or(u64::MAX, |load| load.at(now_ms)).min(spec.memory_bytes)
    }
}

/// The workloads of a fleet's domains.
#[derive(Default)]
pub(crate) struct Workloads {
    pub(crate) by_id: HashMap<String, Workload>,
    pub(crate) default: Workload,
}

impl Workloads {
    pub(crate) fn of(&self, domain: &str) -> &Workload {
        self.by_id.get(domain_id(domain)).unwrap_or(&self.default)
    }
}

/// Accepts both `web` and `domains/web`.
pub(crate) fn domain_id(domain: &str) -> &str {
    domain.strip_prefix("domains/").unwrap_or(domain)
}
