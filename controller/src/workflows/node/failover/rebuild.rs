//! Replaces disks that were left on a lost node from the domain's replica or newest backup. The old
//! disks become detached volumes on that node (`storage/stranded.rs`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{EventSeverity, FailoverMode, NodeState, OperationKind, RebuiltDomain};
use drover_types::{DomainId, NodeId, Reason};

use super::home;
use crate::model::replicas::has_replica_on;
use crate::model::{
    AgentFeature, DomainRecord, OperationRecord, VolumeRecord, World, content_of, is_at_rest,
};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::backup::{manage, restore, source};
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};
use crate::workflows::domain::replica::{self, Round};
use crate::workflows::storage::stranded::is_left_behind;

/// The domain's data disks that are on a lost node.
pub(super) fn stranded<'a>(world: &'a World, domain: &'a DomainRecord) -> Vec<&'a VolumeRecord> {
    source::data_disks(world, domain, |volume| is_left_behind(domain, volume))
}

/// Whether a domain that is leaving its lost node is rebuilt without a request.
pub(crate) fn is_automatic(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    cx.world.failover_policy(domain).mode() == FailoverMode::Rebuild
        && source::obstacle(cx, domain).is_none()
}

/// Lists the domains whose disks are on a dead node. The transaction marks as many as it can hold
/// for a rebuild, and is empty once all are marked.
///
/// # Errors
/// The node does not exist, or was not declared dead.
pub fn rebuild_node(cx: &Context<'_>, id: &NodeId) -> Result<(Txn, Vec<RebuiltDomain>), Refusal> {
    rebuild_node_with(cx, id, false)
}

/// Like [`rebuild_node`]. With `allows_earlier`, a replica may predate its domain's transfer.
pub(crate) fn rebuild_node_with(
    cx: &Context<'_>,
    id: &NodeId,
    allows_earlier: bool,
) -> Result<(Txn, Vec<RebuiltDomain>), Refusal> {
    if known_node(cx, id)?.value.state() != NodeState::Dead {
        let message = format!(
            "{} was not declared dead, so its guests may still run: if it is powered off, run vpsctl \
             node declare-dead {id} first",
            id.name()
        );
        return Err(Refusal::precondition(id.name(), Reason::NodeNotDead, message));
    }
    let (mut txn, mut domains) = (Txn::new().term_is(cx.term), Vec::new());
    for (name, row) in &cx.world.domains {
        let domain = &row.value;
        // A domain for which no node has capacity yet is still on the dead node.
        let disks = match domain.node == id.as_str() {
            true => source::data_disks(cx.world, domain, |volume| {
                cx.world.shared_uid(&domain.node, &volume.pool).is_empty()
            }),
            false if domain.left_on.iter().any(|node| node == id.as_str()) => {
                stranded(cx.world, domain)
            }
            false => continue,
        };
        if disks.is_empty() {
            continue;
        }
        let mut domain = domain.clone();
        if allows_earlier && source::replica(cx, &domain).is_none() {
            let transfer_ms = domain.transfer_clock_ms;
            domain
                .replication
                .iter_mut()
                .for_each(|stored| stored.accepted_transfer_ms = transfer_ms);
        }
        let domain = &domain;
        let round = source::replica(cx, domain)
            .filter(|round| [id.as_str(), round.node].contains(&domain.node.as_str()));
        let backup = source::newest(cx, domain, &disks).ok().filter(|_| round.is_none());
        let backup = backup.as_ref().filter(|backup| !manage::is_superseded(cx, backup));
        if (backup.is_some() || round.is_some())
            && !domain.rebuild
            && !is_restoring(cx.world, domain)
            && txn.bytes() < TXN_BYTES_ENOUGH
        {
            txn = txn.unchanged(row).put(&DomainRecord { rebuild: true, ..domain.clone() });
        }
        domains.push(RebuiltDomain {
            domain: name.name(),
            backup: backup.map(|backup| backup.name()).unwrap_or_default(),
            backup_time: round
                .map(|round| timestamp(round.wall_ms(cx)))
                .or_else(|| content_of(backup?).time),
            replica_node: round.map(|round| NodeId::name_of(round.node)).unwrap_or_default(),
        });
    }
    Ok((txn, domains))
}

fn is_restoring(world: &World, domain: &DomainRecord) -> bool {
    let operation = world.operation(&domain.operation_id());
    operation.is_some_and(|operation| operation.kind() == OperationKind::RestoreBackup)
}

/// Begins the next rebuild, by priority, on a node that is below its limit. Otherwise advances a
/// domain that was not rebuilt.
pub(crate) fn step(cx: &Context<'_>) -> Option<MovesStep> {
    let world = cx.world;
    let rows: Vec<_> = world.unsettled().filter_map(|id| world.domains.get(id)).collect();
    let mut restoring: BTreeMap<&str, u32> = BTreeMap::new();
    for row in rows.iter().filter(|row| is_restoring(world, &row.value)) {
        *restoring.entry(&row.value.node).or_default() += 1;
    }
    let may_begin = |row: &&Versioned<DomainRecord>| {
        let domain = &row.value;
        domain.rebuild
            && domain.operation.is_empty()
            && domain.failover.is_none()
            && !cx.is_lost(&domain.node)
            && (!has_replica_on(domain, &domain.node) || replica::is_reporting(cx, &domain.node))
            && restoring
                .get(domain.node.as_str())
                .is_none_or(|count| *count < world.failover_limits().starts_per_node)
    };
    let rank = |row: &&Versioned<DomainRecord>| {
        (!row.value.was_running, Reverse(world.failover_policy(&row.value).priority))
    };
    let (row, txn) = match rows.iter().copied().filter(may_begin).min_by_key(rank) {
        Some(row) => (row, begin(cx, row)),
        None => rows.into_iter().find_map(|row| Some((row, home::step(cx, row)?)))?,
    };
    let id: DomainId = row.value.id();
    let step = Step { subject: id.name(), txn };
    Some(MovesStep { step, claimed: BTreeSet::from([id]) })
}

/// One attempt. After a failure, the domain waits for its node or for an operator.
fn begin(cx: &Context<'_>, row: &Versioned<DomainRecord>) -> Txn {
    let mut domain = DomainRecord { rebuild: false, ..row.value.clone() };
    let unmarked = Txn::new().term_is(cx.term).unchanged(row).put(&domain);
    let disks = stranded(cx.world, &row.value);
    if disks.is_empty() || !is_at_rest(&domain) {
        return unmarked;
    }
    let starts = |operation: &mut OperationRecord| operation.starts_domain = row.value.was_running;
    if let Some(round) = source::replica(cx, &row.value).filter(|round| round.node == domain.node) {
        domain.replication.get_or_insert_default().lost_seconds =
            lost_seconds(cx, &row.value, round);
        let disks = Vec::from_iter(disks.into_iter().filter(|disk| round.has(cx, &domain, disk)));
        return restore::replace_from_replica(cx, row, domain, &disks).txn.amend(starts);
    }
    // Only after a node was declared dead can an operator have requested the rebuild.
    let backup = match domain.left_on.iter().any(|node| cx.is_dead(node)) {
        true => source::newest(cx, &domain, &disks),
        false => source::recent(cx, &domain, &disks),
    };
    let begun = match backup {
        Err(why) => Err(why),
        Ok(_) if !cx.world.supports(&domain.node, AgentFeature::Backups) => {
            Err(format!("nodes/{} {}", domain.node, AgentFeature::Backups.missing()))
        }
        Ok(ref backup) => {
            let pairs = disks
                .into_iter()
                .filter_map(|volume| Some((restore::disk_for(backup, volume)?, volume)));
            let begun =
                restore::replace(cx, backup, row, domain.clone(), &pairs.collect::<Vec<_>>());
            begun.map_err(|refusal| refusal.to_string())
        }
    };
    match begun {
        Ok(begun) => begun.txn.amend(starts),
        Err(why) => {
            let (subject, message) = (domain.id().name(), format!("cannot be rebuilt: {why}"));
            unmarked.put(&cx.event(EventSeverity::Error, subject, Reason::RestoreFailed, message))
        }
    }
}

/// The time from the start of the round until the domain's old node fell silent. A leader that never
/// had its reports knows only when it was marked as lost or dead, which is later.
fn lost_seconds(cx: &Context<'_>, domain: &DomainRecord, round: Round<'_>) -> u32 {
    let silence_ms = domain.left_on.last().and_then(|node| {
        let marked = cx.node(node)?.value.state_time.map(|time| cx.now.wall_ms - millis(&time));
        replica::silence_ms(cx, node).or(marked)
    });
    round.age_seconds.saturating_sub(u32::try_from(silence_ms.unwrap_or(0) / 1000).unwrap_or(0))
}
