//! The simulated nodes, with the real agent's intervals.

use std::time::Duration;

use drover_fleet::{Agent, AgentOptions, Fleet, Load, NodeSpec, PoolSpec, SharedFleet, Workload};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::{Error, Result};

pub(super) const CLUSTER_ID: &str = "scale";
/// Usage reporting interval of a real agent with a hundred domains.
const USAGE_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between reports of a domain's metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// The time over which early bookings are spread.
const BOOKING_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The simulated agents, which run until this is dropped.
pub(super) struct Agents {
    fleet: SharedFleet,
    agents: Vec<Agent>,
}

impl Agents {
    pub(super) fn start(runtime: &Runtime, controllers: &[String], count: usize) -> Result<Self> {
        let _entered = runtime.enter();
        let fleet = SharedFleet::new(Fleet::new(0));
        fleet.lock().set_default_workload(Workload {
            // A light load that differs in every sample.
            cpu_millicores: Load::from_fn(|now_ms| now_ms / 1000 % 97),
            tx_bytes_per_second: 3500.into(),
            ..Workload::default()
        });
        let (mut agents, mut address) = (Vec::new(), String::new());
        for number in 0..count {
            let id = node_id(number);
            let mut spec = NodeSpec::new(&id, 64, 1 << 40).with_pool(PoolSpec::new("ssd", 1 << 44));
            (spec.hello.cluster_id, spec.hello.address) = (CLUSTER_ID.into(), address.clone());
            // The benchmarks use only bridged networks.
            (spec.hello.network_version, spec.hello.tunnel) = (0, None);
            fleet.lock().add_node(spec);
            // Backups are added offline. Their snapshots would otherwise be reported as lost.
            fleet.lock().node_mut(&id).assumes_data = true;
            // All nodes share the first one's port, which saves a thousand file descriptors.
            if number == 0 {
                let served = drover_fleet::serve(&fleet, &id);
                address = served.map_err(|e| Error::other(format!("no free port: {e}")))?;
            }
            let options = AgentOptions {
                controllers: controllers.to_vec(),
                report_interval: Duration::from_secs(1),
                sample_interval: METRICS_INTERVAL,
                booking_interval: Some(USAGE_INTERVAL),
                phase: number as f64 / count as f64,
            };
            agents.push(Agent::start(&fleet, &id, options));
        }
        Ok(Self { fleet, agents })
    }

    /// Makes `count` agents book their usage early, so that each domain has a meter.
    pub(super) async fn book_usage(&self, count: usize) -> Result<()> {
        let mut waits = Vec::new();
        for agent in self.agents.iter().take(count) {
            waits.push((agent.status.clone(), agent.status.borrow().bookings));
            agent.book_usage();
            sleep(BOOKING_TIME.div_f64(count as f64)).await;
        }
        let all = async {
            for (mut status, before) in waits {
                drop(status.wait_for(|status| status.bookings > before).await);
            }
        };
        let limit = 2 * USAGE_INTERVAL;
        let booked = timeout(limit, all).await;
        booked.map_err(|_| Error::Timeout { what: "usage".into(), seconds: limit.as_secs() })
    }

    /// Waits until the nodes have `count` domains.
    pub(super) async fn wait_running(&self, count: usize, limit: Duration) -> Result<()> {
        let running =
            || self.fleet.lock().nodes().iter().map(|node| node.records.len()).sum::<usize>();
        let all_run = async {
            while running() < count {
                sleep(POLL_INTERVAL).await;
            }
        };
        let what = || format!("{count} domains ({} run)", running());
        let waited = timeout(limit, all_run).await;
        waited.map_err(|_| Error::Timeout { what: what(), seconds: limit.as_secs() })
    }
}

/// An agent's node.
pub(super) fn node_name(number: usize) -> String {
    format!("nodes/{}", node_id(number))
}

fn node_id(number: usize) -> String {
    format!("host{number:04}")
}
