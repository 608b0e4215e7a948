//! Replicas: copies of a domain's local disks in the ZFS pool of another node.
//!
//! The domain's row names the replica's node, which then pulls a *round* in every interval. Rounds
//! are only reported, never stored: the row changes when the replica becomes ready or stops being so.
//!
//! - A round counts only if it has the uids of all current disks, and began after the domain's last
//!   transfer. A replica of replaced content therefore never starts. Only the rebuild of a dead node
//!   also takes a round that lacks a disk.
//! - A replica that has to move stays as `previous` until its successor is complete.
//! - Nothing changes while the domain's node is silent or its disks have failed, because the replica
//!   may be the only copy. The age limit thus applies to the time at which the node was lost.
//!
//! `place` chooses the node, `desired` derives the agents' instructions, and `health` reports.
//! `backup/source.rs` decides between a replica and a backup.

pub(crate) mod desired;
pub(crate) mod health;
pub(crate) mod place;

use drover_proto::store::v1::Replication;
use drover_proto::v1::{DomainState, EventSeverity, PoolState, ReplicaPolicy, VolumeState};
use drover_types::{NodeId, Reason};

use super::changes::DomainUpdate;
use crate::model::replicas::{replica_garbage, replicas_of};
use crate::model::{DomainRecord, VolumeRecord, is_importing};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use place::ReplicaPlacer;

const MAX_AGE_DEFAULT_SECONDS: i64 = 3600;
/// Ages are whole seconds, and a report takes time to arrive.
const AGE_ERROR_MS: i64 = 2000;

/// A complete round with at least one of a domain's current disks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round<'a> {
    pub(crate) node: &'a str,
    /// At the node's last report.
    pub(crate) age_seconds: u32,
    /// It has all replicated disks.
    is_whole: bool,
}

impl<'a> Round<'a> {
    /// The newest round with all replicated disks.
    pub(crate) fn newest(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<Self> {
        Self::best(cx, domain).filter(|round| round.is_whole)
    }

    /// The newest round on a reachable node. One that lacks a disk is the last choice.
    pub(crate) fn best(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<Self> {
        let reachable = replicas_of(domain).filter(|replica| !cx.is_lost(&replica.node));
        let rounds = reachable.filter_map(|replica| Self::on(cx, domain, &replica.node));
        rounds.min_by_key(|round| (!round.is_whole, round.age_seconds))
    }

    /// Whether the round has a copy of this disk.
    pub(crate) fn has(self, cx: &Context<'_>, domain: &DomainRecord, disk: &VolumeRecord) -> bool {
        let reported = cx.observed.replica(self.node, domain);
        reported.is_some_and(|(reported, _)| reported.volume_uids.contains(&disk.uid))
    }

    fn on(cx: &Context<'_>, domain: &DomainRecord, node: &'a str) -> Option<Self> {
        let (reported, age_seconds) = cx.observed.replica(node, domain)?;
        let has = |disk: &VolumeRecord| reported.volume_uids.contains(&disk.uid);
        let disks = || cx.world.replicated_disks(domain);
        let began_clock_ms = cx.clock_ms() - silence_ms(cx, node)? - i64::from(age_seconds) * 1000;
        let accepted_ms =
            domain.replication.as_ref().map_or(0, |stored| stored.accepted_transfer_ms);
        let is_owners = domain.transfer_clock_ms <= accepted_ms
            || began_clock_ms > domain.transfer_clock_ms + AGE_ERROR_MS;
        (disks().any(has) && is_owners && !has_failed_pool(cx, domain, node)).then(|| Self {
            node,
            age_seconds,
            is_whole: disks().all(has),
        })
    }

    /// When the round began, by the leader's clock.
    pub(crate) fn wall_ms(self, cx: &Context<'_>) -> i64 {
        cx.now.wall_ms - i64::from(self.age_seconds) * 1000
    }
}

/// The node of a replica that only staff may use, because it predates the domain's transfer.
pub(crate) fn before_transfer<'a>(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<&'a str> {
    let untransferred = DomainRecord { transfer_clock_ms: 0, ..domain.clone() };
    let mut nodes = replicas_of(domain).map(|replica| replica.node.as_str());
    nodes.find(|node| {
        domain.transfer_clock_ms != 0
            && !cx.is_lost(node)
            && Round::on(cx, &untransferred, node).is_some()
    })
}

/// Whether the node reports that it cannot use the pool of the domain's replica.
fn has_failed_pool(cx: &Context<'_>, domain: &DomainRecord, node: &str) -> bool {
    let (seen, stored) =
        (cx.observed.nodes.get(&NodeId::trusted(node)), domain.replication.as_ref());
    let pool = seen.zip(stored).and_then(|(seen, stored)| seen.pools.get(&stored.pool));
    pool.is_some_and(|pool| pool.state() == PoolState::Failed)
}

/// The time since the node's last report to this leader.
pub(crate) fn silence_ms(cx: &Context<'_>, node: &str) -> Option<i64> {
    let seen = cx.observed.nodes.get(&NodeId::trusted(node))?;
    Some(cx.now.mono_ms.saturating_sub(seen.last_seen_ms).cast_signed())
}

/// Whether the node is connected, and has opened its pools.
pub(crate) fn is_reporting(cx: &Context<'_>, node: &str) -> bool {
    let seen = cx.observed.nodes.get(&NodeId::trusted(node));
    !cx.is_lost(node)
        && seen.is_some_and(|seen| seen.connected && seen.reported && seen.has_scanned_pools())
}

/// Whether the replica allowed an automatic restart when the domain's node last reported.
pub(crate) fn is_ready(domain: &DomainRecord) -> bool {
    domain.replication.as_ref().is_some_and(|stored| stored.ready)
}

/// Whether all local data disks are in the replicated pool.
pub(crate) fn has_all_disks(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    cx.world.local_data_disks(domain).count() == cx.world.replicated_disks(domain).count()
}

fn interval_seconds(stored: &Replication) -> i64 {
    stored.policy.and_then(|policy| policy.interval).map_or(0, |interval| interval.seconds)
}

fn max_age_seconds(stored: &Replication) -> i64 {
    let given = stored.policy.and_then(|policy| policy.max_age).map(|age| age.seconds);
    given.unwrap_or_else(|| MAX_AGE_DEFAULT_SECONDS.max(3 * interval_seconds(stored)))
}

/// Whether the replica may be the only copy of the domain's data.
fn may_be_only_copy(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    !is_reporting(cx, &domain.node)
        || domain.failover.is_some()
        || !domain.left_on.is_empty()
        || cx.world.replicated_disks(domain).any(|disk| disk.state() == VolumeState::Failed)
}

/// Refuses to detach a failed disk that the replica has, because that would delete the copy.
pub(super) fn check_detachable(
    cx: &Context<'_>,
    domain: &DomainRecord,
    disk: &VolumeRecord,
) -> Result<(), Refusal> {
    let is_needed =
        disk.state() == VolumeState::Failed && cx.world.replica_policy(domain).is_some();
    match Round::best(cx, domain).filter(|round| is_needed && round.has(cx, domain, disk)) {
        None => Ok(()),
        Some(Round { node, .. }) => {
            let name = disk.name();
            let message = format!(
                "the replica on nodes/{node} may be the only copy of {name}: recover it with vpsctl \
                 node rebuild, or give it up with vpsctl domain set {} --replica off",
                domain.id
            );
            Err(Refusal::precondition(name, Reason::WrongState, message))
        }
    }
}

/// Starts, follows, moves or ends the domain's replication.
pub(crate) fn step(update: &mut DomainUpdate<'_>, placer: &mut ReplicaPlacer) {
    let (cx, row) = (update.cx, &update.row.value);
    let policy = cx.world.replica_policy(row).filter(|_| !is_importing(row));
    if policy.is_none() && row.replication.is_none() {
        return;
    }
    if update.is_removed() {
        // A tenant's volume outlives the domain. `doctor` lists a replica that stays for its sake.
        let has_own = cx.world.replicated_disks(row).any(|disk| disk.owner.is_some());
        if !(has_own && may_be_only_copy(&cx, row)) {
            discard_others(update, None);
        }
        return;
    }
    // A restored cluster may not know the plan version that has the policy.
    let lacks_plan = row.contract.as_ref().is_some_and(|contract| !contract.plan.is_empty())
        && cx.world.sales.plan_of(row).is_none()
        && row.spec.as_ref().is_some_and(|spec| spec.replica.is_none());
    let policy = policy.or_else(|| row.replication.as_ref().filter(|_| lacks_plan)?.policy);
    let is_reversed = update.domain.replication != row.replication;
    if row.state() == DomainState::Deleting || may_be_only_copy(&cx, row) || is_reversed {
        return;
    }
    let mut next = row.replication.as_deref().map(|stored| follow_reports(&cx, row, stored));
    if row.migration.is_none() {
        next = policy.and_then(|policy| arrange(&cx, row, policy, next, placer));
        discard_others(update, next.as_ref());
    }
    let became_ready = next.as_ref().is_some_and(|next| next.ready) && !is_ready(row);
    if let Some(round) = Round::newest(&cx, row).filter(|_| became_ready) {
        update.event(EventSeverity::Info, Reason::ReplicaReady, format!("on nodes/{}", round.node));
    }
    update.domain.replication = next.map(Box::new);
}

/// Updates `complete` and `ready`. An agent that has just started or connected changes neither.
fn follow_reports(cx: &Context<'_>, domain: &DomainRecord, stored: &Replication) -> Replication {
    let (mut next, mut is_ready) = (stored.clone(), false);
    for replica in next.target.iter_mut().chain(&mut next.previous) {
        if cx.is_lost(&replica.node) || has_failed_pool(cx, domain, &replica.node) {
            continue;
        }
        if cx.observed.replica(&replica.node, domain).is_none() {
            is_ready |= stored.ready && replica.complete;
            continue;
        }
        let round = Round::on(cx, domain, &replica.node).filter(|round| round.is_whole);
        let age = round.map(|round| i64::from(round.age_seconds));
        replica.complete = age.is_some();
        is_ready |= age.is_some_and(|age| age < max_age_seconds(stored));
    }
    Replication { ready: is_ready && has_all_disks(cx, domain), ..next }
}

/// Decides which nodes hold replicas; `None` if the domain has no local disk.
fn arrange(
    cx: &Context<'_>,
    domain: &DomainRecord,
    policy: ReplicaPolicy,
    stored: Option<Replication>,
    placer: &mut ReplicaPlacer,
) -> Option<Replication> {
    let pool = cx.world.local_data_disks(domain).next()?.pool.clone();
    let Some(stored) = stored.filter(|stored| stored.pool == pool) else {
        // The next pass chooses a node, and sees the garbage of an earlier pool.
        return Some(Replication { policy: Some(policy), pool, ..Replication::default() });
    };
    let mut next = Replication { policy: Some(policy), lost_seconds: 0, ..stored };
    for replica in [&mut next.target, &mut next.previous] {
        replica.take_if(|one| one.node == domain.node || cx.node(&one.node).is_none());
    }
    let stays = |replica: &Option<_>| replica.iter().any(|one| place::may_stay(cx, domain, one));
    if next.target.is_none() || !stays(&next.target) && stays(&next.previous) {
        std::mem::swap(&mut next.target, &mut next.previous);
    }
    let newest = Round::newest(cx, domain).map(|round| round.node);
    if next.target.as_ref().is_some_and(|target| Some(target.node.as_str()) == newest) {
        next.previous = None;
    }
    let is_queued = |old| placer.must_wait(cx, old);
    next.lacks_node = !stays(&next.target) && !next.target.as_ref().is_some_and(is_queued);
    if next.lacks_node
        && let Some(new) = placer.try_choose(cx, domain)
    {
        let old = next.target.replace(new).filter(|old| old.complete);
        (next.previous, next.lacks_node) = (next.previous.or(old), false);
    }
    Some(next)
}

/// Schedules the removal of the stored replicas that `next` does not have.
fn discard_others(update: &mut DomainUpdate<'_>, next: Option<&Replication>) {
    let (cx, domain) = (update.cx, &update.row.value);
    let Some(stored) = &domain.replication else { return };
    for old in replicas_of(domain).filter(|old| cx.node(&old.node).is_some()) {
        let mut kept = next.iter().flat_map(|next| next.target.iter().chain(&next.previous));
        if !kept.any(|one| one.node == old.node) {
            update.write(|txn| txn.put(&replica_garbage(&old.node, &stored.pool, &domain.uid)));
        }
    }
}

/// Makes the domain's old node the replica's, if the domain has arrived where its replica was. The
/// two share a snapshot, so the next round is incremental. After a restart from the replica, the
/// old node has no round of the new disks.
pub(crate) fn reverse(domain: &mut DomainRecord, old_node: &str, has_same_disks: bool) {
    let Some(stored) = domain.replication.as_deref_mut() else { return };
    stored.ready &= has_same_disks;
    for replica in stored.target.iter_mut().chain(&mut stored.previous) {
        replica.complete &= has_same_disks;
        if replica.node == domain.node {
            old_node.clone_into(&mut replica.node);
        }
    }
}
