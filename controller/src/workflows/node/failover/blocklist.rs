//! Has a surviving node block the old nodes' Ceph clients before a domain gets a new epoch. A guest
//! that stands still may have writes in flight, which could otherwise arrive at any later time.
//!
//! Ceph blocklists the clients that the lost node recorded for a volume, not the node's addresses.
//! The node's other guests keep their disks, and no administrator has to lift the entry when it
//! returns. An NFS server cannot be made to refuse an old node's cached writes, so domains on NFS
//! never restart automatically.

use drover_proto::agent::v1::{FenceJob, FencedVolume, Job, JobState, job::Work};
use drover_proto::store::v1::Failover;
use drover_proto::v1::{EventSeverity, PoolState};
use drover_types::{NodeId, Reason};

use crate::model::{DomainRecord, EventRecord, VolumeRecord, World};
use crate::workflows::base::context::Context;

/// A node's own deadlines for Ceph commands end a job sooner.
const JOB_WAIT_MS: i64 = 3 * 60_000;
const RETRY_MS: i64 = 10_000;

/// The domain's volumes in pools that can be fenced.
pub(crate) fn fenced_volumes<'a>(
    world: &'a World,
    domain: &'a DomainRecord,
) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = world.volumes_of(domain).map(|row| &row.value);
    volumes.filter(|volume| world.can_fence(&domain.node, &volume.pool))
}

/// The fence jobs in a node's desired state.
pub(crate) fn desired(world: &World, node: &NodeId) -> Vec<Job> {
    let job = |domain: &DomainRecord| {
        let failover =
            domain.failover.as_ref().filter(|failover| failover.job_node == node.as_str())?;
        let volumes = fenced_volumes(world, domain).map(|volume| FencedVolume {
            uid: volume.uid.clone(),
            pool: volume.pool.clone(),
            shared_uid: world.shared_uid(&domain.node, &volume.pool).to_owned(),
        });
        let work =
            Work::Fence(FenceJob { nodes: failover.from.clone(), volumes: volumes.collect() });
        Some(Job { id: failover.job.clone(), work: Some(work), bytes_per_second: 0 })
    };
    world.failing_over().filter_map(|row| job(&row.value)).collect()
}

/// Starts, follows or repeats the domain's job. Returns the event of a failure.
pub(super) fn step(
    cx: &Context<'_>,
    domain: &DomainRecord,
    failover: &mut Failover,
) -> Option<EventRecord> {
    failover.fenced |= fenced_volumes(cx.world, domain).next().is_none();
    if failover.job.is_empty() {
        if !failover.fenced
            && cx.clock_ms() >= failover.job_clock_ms
            && let Some(node) = choose_node(cx, domain)
        {
            (failover.job, failover.job_node) = (cx.ids.uuid(), node.to_string());
            failover.job_clock_ms = cx.clock_ms() + JOB_WAIT_MS;
        }
        return None;
    }
    let node = &failover.job_node;
    let why = match cx.observed.job(node, &failover.job).map(|job| (job.state(), &job.error)) {
        Some((JobState::Succeeded, _)) => None,
        Some((JobState::Failed, error)) => Some(format!("nodes/{node}: {error}")),
        _ if cx.is_lost(node) => Some(format!("nodes/{node} is unreachable")),
        _ if cx.clock_ms() > failover.job_clock_ms => {
            Some(format!("nodes/{node} did not answer in time"))
        }
        _ => return None,
    };
    failover.fenced = why.is_none();
    failover.job.clear();
    failover.job_node.clear();
    failover.job_clock_ms = cx.clock_ms() + RETRY_MS;
    Some(cx.event(EventSeverity::Error, domain.id().name(), Reason::FenceFailed, why?))
}

/// A node that can use all of the pools. The choice varies, to spread the work and the retries.
fn choose_node<'a>(cx: &Context<'a>, domain: &DomainRecord) -> Option<&'a NodeId> {
    let is_able = |node: &&NodeId| {
        let seen = cx.observed.nodes.get(*node);
        !cx.is_lost(node.as_str())
            && fenced_volumes(cx.world, domain).all(|volume| {
                let pool = seen.and_then(|seen| seen.pools.get(&volume.pool));
                cx.world.is_shared(&volume.pool, &domain.node, node.as_str())
                    && pool.is_some_and(|pool| pool.can_fence && pool.state() != PoolState::Failed)
            })
    };
    let able: Vec<_> = cx.world.nodes.keys().filter(is_able).collect();
    let turn = domain.uid.bytes().map(u64::from).sum::<u64>() + cx.world.revision;
    able.get(usize::try_from(turn.checked_rem(able.len() as u64)?).ok()?).copied()
}
