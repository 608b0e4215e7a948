//! The state of replicas, for the API, drains, overdue work and the metrics.

use drover_proto::store::v1::Replica;
use drover_proto::v1::{DomainState, ReplicaStatus};
use drover_types::NodeId;

use super::{Round, has_all_disks, interval_seconds, may_be_only_copy, place};
use crate::model::DomainRecord;
use crate::workflows::base::context::Context;
use crate::workflows::base::delay::Delay;

/// Outlasts an agent's restart, and a round that is repeated.
const PATIENCE_MS: i64 = 2 * 60_000;
/// A first copy of 2 TB at 1 Gbit/s takes five hours.
const FIRST_COPY_PATIENCE_MS: i64 = 6 * 60 * 60_000;

/// The part of the status that needs no reports.
pub(crate) fn stored_status(domain: &DomainRecord) -> Option<ReplicaStatus> {
    let stored = domain.replication.as_ref()?;
    let name = |replica: &Replica| replica.node_id().name();
    Some(ReplicaStatus {
        node: stored.target.as_ref().map(name).unwrap_or_default(),
        previous_node: stored.previous.as_ref().map(name).unwrap_or_default(),
        ready: stored.ready,
        ..ReplicaStatus::default()
    })
}

/// The status with the agents' figures.
pub(crate) fn status(cx: &Context<'_>, domain: &DomainRecord) -> Option<ReplicaStatus> {
    let target = domain.replication.as_ref()?.target.as_ref();
    let reported = target.and_then(|target| Some(cx.observed.replica(&target.node, domain)?.0));
    Some(ReplicaStatus {
        age_seconds: Round::newest(cx, domain).map(|round| round.age_seconds),
        sent_bytes: reported.map_or(0, |reported| reported.sent_bytes),
        copied_bytes: reported.map_or(0, |reported| reported.copied_bytes),
        error: error(cx, domain).unwrap_or_default(),
        ..stored_status(domain)?
    })
}

/// Why the replica is not being updated, or cannot replace the domain's disks.
fn error(cx: &Context<'_>, domain: &DomainRecord) -> Option<String> {
    let stored = domain.replication.as_ref()?;
    let Some(Replica { node, .. }) = &stored.target else {
        return Some("no node can hold the replica".into());
    };
    if let Some(lost) = [&domain.node, node].into_iter().find(|node| cx.is_lost(node)) {
        return Some(format!("nodes/{lost} is unreachable"));
    }
    if super::has_failed_pool(cx, domain, node) {
        return Some(format!("pool {} on nodes/{node} has failed", stored.pool));
    }
    match cx.observed.replica(node, domain).map(|(reported, _)| reported.error.as_str()) {
        None => Some(format!("nodes/{node} has not reported the replica")),
        Some("") if has_all_disks(cx, domain) => None,
        Some("") => Some(format!("a local disk is outside the replicated pool {}", stored.pool)),
        Some(error) => Some(format!("nodes/{node}: {error}")),
    }
}

/// Why the domain has no replica of the last two intervals.
fn lateness(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    let stored = domain.replication.as_ref().filter(|_| domain.state() != DomainState::Deleting)?;
    if let Some(why) = error(cx, domain) {
        return Some(Delay::waiting(why, PATIENCE_MS));
    }
    let Some(Round { age_seconds, .. }) = Round::newest(cx, domain) else {
        return Some(Delay::waiting("its first copy has not finished", FIRST_COPY_PATIENCE_MS));
    };
    (i64::from(age_seconds) > 2 * interval_seconds(stored))
        .then(|| Delay::waiting(format!("it is {} minutes old", age_seconds / 60), PATIENCE_MS))
}

/// Like [`lateness`], with each node's reason if none can hold the replica.
pub(crate) fn delay(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    let mut delay = lateness(cx, domain)?;
    if domain.replication.as_ref()?.target.is_none()
        && let Some(why) = place::obstacle(cx, domain)
    {
        delay.reason = format!("{}: {why}", delay.reason);
    }
    Some(delay)
}

/// The totals of all replicated domains.
#[derive(Debug, Default)]
pub(crate) struct ReplicaHealth {
    pub(crate) domains: usize,
    /// Those whose updates fail or are late. A first copy that is running does not count.
    pub(crate) late: usize,
    pub(crate) age_max_seconds: u32,
}

impl ReplicaHealth {
    /// Scans all domains.
    pub(crate) fn of(cx: &Context<'_>) -> Self {
        let mut health = Self::default();
        let domains = cx.world.domains.values().map(|row| &row.value);
        for domain in domains.filter(|domain| domain.replication.is_some()) {
            let age = Round::newest(cx, domain).map(|round| round.age_seconds);
            let is_first_copy = age.is_none() && error(cx, domain).is_none();
            health.domains += 1;
            health.late += usize::from(!is_first_copy && lateness(cx, domain).is_some());
            health.age_max_seconds = health.age_max_seconds.max(age.unwrap_or(0));
        }
        health
    }
}

/// The replicas on a node that is being drained.
#[derive(Debug, Default)]
pub(crate) struct DrainedReplicas {
    /// A description of each one that moves to another node.
    pub(crate) leaving: Vec<String>,
    /// One of those is being copied without an error.
    pub(crate) is_copying: bool,
    pub(crate) staying: usize,
}

impl DrainedReplicas {
    pub(crate) fn on(cx: &Context<'_>, node: &NodeId) -> Self {
        let is_vacated = cx.world.nodes.get(node).is_some_and(|row| place::is_vacated(&row.value));
        let mut replicas = Self::default();
        for (id, row) in cx.world.replicas_on(node) {
            let domain = &row.value;
            let lacks_node = domain.replication.iter().any(|stored| stored.lacks_node);
            // A node that is only reconnecting must not end the drain.
            let is_stuck = cx.is_lost(&domain.node)
                || super::is_reporting(cx, &domain.node) && may_be_only_copy(cx, domain);
            if !is_vacated || lacks_node || is_stuck {
                replicas.staying += 1;
                continue;
            }
            let why = error(cx, domain).map(|why| format!(" ({why})"));
            replicas.is_copying |= why.is_none();
            replicas.leaving.push(format!(
                "the replica of {}{}",
                id.name(),
                why.unwrap_or_default()
            ));
        }
        replicas
    }
}
