//! Orphans: domains on a node that the controllers have no record of, for example after lost
//! writes.
//!
//! An agent reports a domain that is missing from its desired state as `unassigned` and leaves it
//! untouched. The leader releases it if a record shows that it has moved or was deleted. A missing
//! record is no such evidence (I4): the domain stays until an operator adopts or deletes it.

use drover_proto::agent::v1::{Assignment, ObservedDomain, ObservedState};
use drover_proto::v1::{
    DomainSpec, DomainState, EventSeverity, NetworkInterface, NodeState, PowerState, VolumeState,
};
use drover_types::{DomainId, NodeId, Reason, VolumeId};

use super::recovery;
use crate::model::{DeletedDomainRecord, DomainRecord, Observed, VolumeRecord, World};
use crate::scheduler::listed;
use crate::store::{Txn, View};
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::Context;
use crate::workflows::base::ownership;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::ledger;
use crate::workflows::storage::garbage::gone_volume;
use crate::workflows::storage::unknown_data;

/// The maximum number of orphans named in one event.
const NAMED_MAX: usize = 20;

/// A node's unassigned domains.
pub(crate) struct Unassigned<'a> {
    /// The uids of domains that the agent must stop and remove.
    pub(crate) released: Vec<String>,
    pub(crate) orphans: Vec<&'a ObservedDomain>,
}

/// Classifies the unassigned domains in the node's last report as released or orphaned.
pub(crate) fn classify<'a>(
    world: &World,
    view: &View,
    observed: &'a Observed,
    node: &NodeId,
) -> Unassigned<'a> {
    // An operator has declared that nothing runs on a dead node.
    let is_dead = world.nodes.get(node).is_some_and(|row| row.value.state() == NodeState::Dead);
    let domains = observed.nodes.get(node).into_iter().flat_map(|report| report.unassigned());
    let (released, mut orphans): (Vec<_>, Vec<_>) = domains.partition(|domain| {
        is_dead
            || match record_of(world, domain) {
                Some(record) => !is_lost_migration(world, observed, node, record, domain),
                None => was_deleted(view, domain),
            }
    });
    // The agent has not inspected these yet.
    orphans.retain(|domain| domain.state() != ObservedState::Unspecified);
    Unassigned {
        released: released.into_iter().map(|domain| domain.uid.clone()).collect(),
        orphans,
    }
}

fn record_of<'a>(world: &'a World, domain: &ObservedDomain) -> Option<&'a DomainRecord> {
    let has_uid = |record: &&DomainRecord| record.uid == domain.uid;
    let Ok(id) = DomainId::from_name(&domain.name) else {
        // An agent that has just started reports only the uid.
        return world.domains.values().map(|row| &row.value).find(has_uid);
    };
    [id, deletion_id(domain)]
        .iter()
        .filter_map(|id| world.domains.get(id))
        .map(|row| &row.value)
        .find(has_uid)
}

fn was_deleted(view: &View, domain: &ObservedDomain) -> bool {
    let mut ids = DomainId::from_name(&domain.name).into_iter().chain([deletion_id(domain)]);
    ids.any(|id| view.get::<DeletedDomainRecord>(&ledger::key(id.as_str(), &domain.uid)).is_some())
}

/// The name under which an orphan is deleted: its own may have been reused.
fn deletion_id(orphan: &ObservedDomain) -> DomainId {
    DomainId::trusted(&format!("orphan-{}", orphan.uid))
}

/// Whether this copy may be newer than the record, which places the domain on another node.
fn is_lost_migration(
    world: &World,
    observed: &Observed,
    node: &NodeId,
    record: &DomainRecord,
    copy: &ObservedDomain,
) -> bool {
    let at_owner = observed.domain(&record.node, &record.uid);
    // Two guests must never run (I1), so the record decides between them.
    if at_owner.is_some_and(|owner| owner.state() == ObservedState::Running)
        || record.node == node.as_str()
        || record.state() == DomainState::Deleting
    {
        return false;
    }
    // Each failed start on the recorded node raises the record's epoch, so the disks count too.
    let owner_lacks_disks = || {
        record.left_on.is_empty()
            && world.volumes_of(record).any(|volume| {
                let is_on = |node| {
                    observed
                        .volume(node, &volume.value.uid)
                        .is_some_and(|report| report.state() == VolumeState::Ready)
                };
                is_on(node.as_str()) && !is_on(&record.node)
            })
    };
    match copy.state() {
        ObservedState::Unspecified => true,
        ObservedState::Running => copy.epoch >= record.epoch || owner_lacks_disks(),
        _ => copy.epoch > record.epoch_max && !is_migration_remainder(copy),
    }
}

/// The event that reports new orphans.
pub(crate) fn announce(cx: &Context<'_>, node: &NodeId, orphans: &[&ObservedDomain]) -> Txn {
    let names = listed(orphans.iter().map(|domain| domain.name.clone()), NAMED_MAX, ", ");
    let message = format!(
        "the controllers have no record of {names} on this node; left untouched. See vpsctl doctor"
    );
    Txn::new().term_is(cx.term).put(&cx.event(
        EventSeverity::Error,
        node.name(),
        Reason::OrphanFound,
        message,
    ))
}

/// Adopts an orphan, or with `discard` deletes it or the unknown data with this uid.
///
/// # Errors
/// The node reports no such orphan, or adopting it would collide with another domain.
pub(crate) fn resolve(
    cx: &Context<'_>,
    view: &View,
    node: &NodeId,
    uid: &str,
    discard: bool,
) -> Result<Txn, Refusal> {
    known_node(cx, node)?;
    let refuse = |reason, message| Refusal::precondition(node.name(), reason, message);
    let unknown = unknown_data::find(cx.world, cx.observed, node);
    if let Some(data) = unknown.into_iter().find(|data| data.uid == uid) {
        if !discard {
            let message = format!("{} can only be deleted, not adopted", data.description);
            return Err(refuse(Reason::OrphanConflict, message));
        }
        let event =
            cx.event(EventSeverity::Warning, node.name(), Reason::OrphanDeleted, data.description);
        return Ok(Txn::new().term_is(cx.term).put(&data.garbage).put(&event));
    }
    let orphans = classify(cx.world, view, cx.observed, node).orphans;
    let Some(orphan) = orphans.into_iter().find(|domain| domain.uid == uid) else {
        let message = format!(
            "uid: {} reports no orphan with this uid; vpsctl doctor lists them",
            node.name()
        );
        return Err(refuse(Reason::NoOrphan, message));
    };
    check_only_copy(cx, node, uid)?;
    let orphan = &mut orphan.clone();
    if let Some(record) = record_of(cx.world, orphan) {
        if discard || record.migration.is_some() {
            let message = format!(
                "{} is recorded on nodes/{}: adopt it when no migration of it is in progress, then delete it if needed",
                orphan.name, record.node
            );
            return Err(refuse(Reason::OrphanConflict, message));
        }
        *orphan =
            ObservedDomain { epoch: orphan.epoch.max(record.epoch_max + 1), ..orphan.clone() };
    }
    if discard {
        return Ok(delete(cx, node, orphan));
    }
    let problem = match orphan.assignment.as_deref() {
        _ if is_migration_remainder(orphan) => Some("it is left over from a migration".to_owned()),
        None => Some("the node has no configuration for it".to_owned()),
        Some(assignment) => conflict(cx.world, assignment),
    };
    match problem {
        None => Ok(recovery::adopt_orphan(cx, node, orphan)),
        Some(problem) => {
            let other = format!("To delete the orphan: vpsctl node orphan delete {node} {uid}");
            let message = format!("{} cannot be adopted: {problem}. {other}", orphan.name);
            Err(refuse(Reason::OrphanConflict, message))
        }
    }
}

fn is_migration_remainder(orphan: &ObservedDomain) -> bool {
    matches!(orphan.state(), ObservedState::Incoming | ObservedState::HandedOver)
}

/// Refuses to resolve one of two copies while the other one runs: a record with their uid releases
/// both.
fn check_only_copy(cx: &Context<'_>, node: &NodeId, uid: &str) -> Result<(), Refusal> {
    let runs_on = |node: &NodeId| {
        cx.observed
            .domain(node.as_str(), uid)
            .is_some_and(|copy| copy.state() == ObservedState::Running)
    };
    match cx.observed.nodes.keys().find(|other| runs_on(other) && !runs_on(node)) {
        None => Ok(()),
        Some(other) => Err(Refusal::precondition(
            node.name(),
            Reason::OrphanConflict,
            format!("this orphan runs on {}: adopt or delete it there", other.name()),
        )),
    }
}

/// Finds a name, volume or address of the orphan that was given to another domain since.
fn conflict(world: &World, orphan: &Assignment) -> Option<String> {
    let id = DomainId::trusted(DomainId::bare(&orphan.name));
    if world.domains.get(&id).is_some_and(|row| row.value.uid != orphan.uid) {
        return Some("another domain has its name; delete that one first".into());
    }
    let spec = orphan.spec.as_ref()?;
    let ids = spec.disks.iter().filter_map(|disk| VolumeId::in_name(&disk.volume));
    for volume in ids.filter_map(|id| world.volumes.get(id)).map(|row| &row.value) {
        let is_free = volume.domain.is_empty()
            && orphan.disks.iter().any(|disk| disk.volume_uid == volume.uid);
        if !is_free && volume.domain != id.as_str() {
            return Some(format!(
                "volumes/{} is in use elsewhere; detach or delete it first",
                volume.id
            ));
        }
    }
    let collides = |other: &NetworkInterface| {
        spec.interfaces.iter().any(|own| {
            let same_segment = world.addresses.is_same_segment(own.into(), other.into());
            own.mac == other.mac
                || same_segment
                    && own.addresses.iter().any(|address| other.addresses.contains(address))
        })
    };
    let (holder, _) =
        world.domains.iter().filter(|(other, _)| **other != id).find(|(_, row)| {
            row.value.spec.iter().flat_map(|spec| &spec.interfaces).any(collides)
        })?;
    Some(format!("{} has one of its addresses; free that address first", holder.name()))
}

/// Gives the orphan a record in state DELETING, so that the deletion survives a change of leader.
fn delete(cx: &Context<'_>, node: &NodeId, orphan: &ObservedDomain) -> Txn {
    let mut domain = DomainRecord {
        id: deletion_id(orphan).to_string(),
        uid: orphan.uid.clone(),
        spec: Some(DomainSpec::default()),
        state: DomainState::Deleting.into(),
        desired_power: PowerState::Stopped.into(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..DomainRecord::default()
    };
    ownership::assign(&mut domain, node);
    let event =
        cx.event(EventSeverity::Warning, node.name(), Reason::OrphanDeleted, orphan.name.clone());
    let txn = Txn::new().term_is(cx.term).put(&domain).put(&event);
    let disks = orphan.assignment.iter().flat_map(|last| last.disks.iter().chain(&last.memory));
    disks.filter(|disk| cx.world.volume_by_uid(&disk.volume_uid).is_none()).fold(
        txn,
        |txn, disk| {
            let volume = VolumeRecord {
                uid: disk.volume_uid.clone(),
                pool: disk.pool.clone(),
                ..VolumeRecord::default()
            };
            txn.put(&gone_volume(cx, node.as_str(), &volume))
        },
    )
}
