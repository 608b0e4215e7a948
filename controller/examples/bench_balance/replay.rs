//! Replays a trace on a packed cluster with one balancer.

use std::ops::AddAssign;
use std::time::Duration;

use drover_controller::workflows::domain::delete::delete_domain;
use drover_controller::workflows::migration::migrate_domain;
use drover_fleet::{Load, Workload};
use drover_proto::v1::MigrationLimits;
use drover_types::DomainId;

use crate::trace::{Guest, SAMPLE, Trace};
use crate::virtual_cluster::{GB, START_MS, VirtualCluster, host, vps};
use crate::{Result, hbal};

const TICK: Duration = Duration::from_secs(10);
/// The guests fill this share of the cluster's vCPUs.
const ALLOCATED: f64 = 0.76;
/// Drover's default, which `hbal` gets too.
const MOVES_PER_HOUR: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Balancer {
    Off,
    Drover,
    Hbal,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Score {
    /// The node-hours with a demand above 90 % of the cores.
    pub(crate) overload_hours: f64,
    pub(crate) migrations: usize,
    pub(crate) terabytes: f64,
}

impl AddAssign for Score {
    fn add_assign(&mut self, other: Self) {
        self.overload_hours += other.overload_hours;
        self.migrations += other.migrations;
        self.terabytes += other.terabytes;
    }
}

pub(crate) fn replay(trace: &Trace, nodes: u32, balancer: Balancer) -> Result<Score> {
    let vcpus: u32 = trace.guests.iter().map(|guest| guest.vcpus).sum();
    let cores = ((f64::from(vcpus) / 4.0 / ALLOCATED / f64::from(nodes)).ceil() as u32).max(2);
    let hosts = (0..nodes).map(|n| host(&format!("host{n:03}"), cores));
    let mut cluster = VirtualCluster::new(hosts, TICK);
    if balancer == Balancer::Drover {
        cluster.balance_on();
    }
    let start_ms = START_MS + cluster.elapsed.as_millis() as u64;
    let (mut score, mut moves) = (Score::default(), Vec::<Duration>::new());
    for sample in 0..trace.samples() {
        for (index, guest) in trace.guests.iter().enumerate() {
            if guest.life.start == sample {
                cluster.create(
                    (&name(index), None),
                    vps(guest.vcpus),
                    workload(guest, start_ms),
                )?;
            }
            let id = (guest.life.end <= sample).then(|| DomainId::trusted(&name(index)));
            // A domain that is being migrated goes afterwards.
            let row = id.as_ref().and_then(|id| cluster.world.domains.get(id));
            if let Some(id) = id.filter(|_| row.is_some_and(|row| row.value.operation.is_empty())) {
                cluster.begin(|cx| delete_domain(cx, &id, "", true))?;
            }
        }
        for tick in 0..SAMPLE.as_secs() / TICK.as_secs() {
            cluster.step();
            let overloaded = cluster.levels().into_iter().filter(|level| *level > 0.9).count();
            score.overload_hours += overloaded as f64 * TICK.as_secs_f64() / 3600.0;
            moves.retain(|at| cluster.elapsed - *at < Duration::from_hours(1));
            // `hbal` is asked as soon as the sample's loads apply.
            let may_move = cluster.world.operations.is_empty() && moves.len() < MOVES_PER_HOUR;
            if balancer == Balancer::Hbal && tick == 1 && may_move {
                let guest = |id: &DomainId| {
                    id.as_str()[2..].parse().ok().and_then(|n: usize| trace.guests.get(n))
                };
                let demand = |id: &DomainId| {
                    guest(id).map_or(0.0, |one| millicores(one, sample) as f64 / 1000.0)
                };
                if let Some((id, to)) = hbal::next_move(&cluster.world, cores, demand)? {
                    let limits = MigrationLimits::default();
                    cluster.begin(|cx| migrate_domain(cx, &id, Some(&to), &limits))?;
                    moves.push(cluster.elapsed);
                }
            }
        }
    }
    score.migrations = cluster.migrations().len();
    score.terabytes = cluster.fleet.migrated_bytes() as f64 / 1e12;
    Ok(score)
}

fn name(index: usize) -> String {
    format!("vm{index:05}")
}

fn millicores(guest: &Guest, sample: usize) -> u64 {
    (guest.percent[sample].min(100.0) * 10.0 * f64::from(guest.vcpus)) as u64
}

fn workload(guest: &Guest, start_ms: u64) -> Workload {
    let samples = (0..guest.percent.len()).map(|sample| millicores(guest, sample)).collect();
    Workload {
        cpu_millicores: Load::series(start_ms, SAMPLE.as_millis() as u64, samples),
        data_bytes: Some((u64::from(guest.vcpus) * 12 * GB).into()),
        ..Workload::default()
    }
}
