//! Moves snapshots to the node and the pools of their domain, in the background.
//!
//! The domain's node copies one snapshot at a time, newest first. Each copy starts as a clone of the
//! next newer snapshot or of the disk itself, and only differing blocks are written, so the
//! snapshots share blocks as they did before. One transaction then switches the row to the copies
//! and turns the old parts into garbage. A failure leaves the snapshot where it is, and is retried.
//!
//! Snapshots stay on a node in maintenance, because their domain returns there.

use drover_proto::agent::v1::{
    Reader, SnapshotCopy, VolumeSource, WantedSnapshot, WantedSnapshotPart,
};
use drover_proto::store::v1::SnapshotRelocation;
use drover_proto::v1::{EventSeverity, SnapshotState};
use drover_types::{DomainId, NodeId, Reason};

use super::{check_pool, source_node};
use crate::model::{
    AgentFeature, DomainRecord, SnapshotPart, SnapshotRecord, World, snapshot_garbage,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::placement::reserve;
use crate::workflows::storage::garbage::discard_copies;
use crate::workflows::storage::space;

/// A copy fails after this long without progress. It may wait behind other domains' copies.
const STALL_MS: i64 = 60 * 60_000;
const RETRY_MS: i64 = 5 * 60_000;

/// The pool in which a part belongs: that of its disk, if the domain still has the disk.
fn pool_for<'a>(domain: &'a DomainRecord, part: &'a SnapshotPart) -> &'a str {
    let mut disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    let disk = disks.find(|disk| disk.volume_id() == Some(part.volume_id()));
    disk.map_or(&part.pool, |disk| &disk.pool)
}

/// The snapshot's domain, if the snapshot should follow it.
fn destination<'a>(
    world: &'a World,
    snapshot: &SnapshotRecord,
) -> Option<&'a Versioned<DomainRecord>> {
    let row = world.same_domain(&snapshot.domain, &snapshot.domain_uid)?;
    let domain = &row.value;
    let is_elsewhere = snapshot.node != domain.node && snapshot.node != domain.home;
    let has_other_pool = snapshot.parts.iter().any(|part| part.pool != pool_for(domain, part));
    let follows = (is_elsewhere || has_other_pool)
        && snapshot.state() == SnapshotState::Ready
        && world.supports(&domain.node, AgentFeature::SnapshotRelocation);
    follows.then_some(row)
}

/// Whether a snapshot is to follow its domain, and both nodes are reachable.
pub(crate) fn may_leave(cx: &Context<'_>, snapshot: &SnapshotRecord) -> bool {
    let domain = destination(cx.world, snapshot).map(|row| &row.value);
    domain.is_some_and(|domain| {
        domain.left_on.is_empty() && !cx.is_lost(&domain.node) && !cx.is_lost(&snapshot.node)
    })
}

/// The reason why a snapshot cannot follow its domain, if there is a lasting one.
pub(crate) fn obstacle(cx: &Context<'_>, snapshot: &SnapshotRecord) -> Option<String> {
    let Some(row) = cx.world.same_domain(&snapshot.domain, &snapshot.domain_uid) else {
        return Some("its domain no longer exists: delete it".into());
    };
    let node = &row.value.node;
    if snapshot.state() == SnapshotState::Failed {
        Some("it has failed: repair its pool, or delete it".into())
    } else if cx.is_lost(node) {
        Some(format!("its domain is on nodes/{node}, which is unreachable"))
    } else if !row.value.left_on.is_empty() {
        Some("its domain has disks on a dead node".into())
    } else if !cx.world.supports(node, AgentFeature::SnapshotRelocation) {
        Some(format!("the agent of nodes/{node} is too old to copy it: upgrade it"))
    } else {
        None
    }
}

/// Begins, follows or abandons the snapshot's move.
pub(super) fn step(cx: &Context<'_>, row: &Versioned<SnapshotRecord>) -> Option<Txn> {
    let domain = destination(cx.world, &row.value);
    match (&row.value.relocation, domain) {
        (None, None) => None,
        (None, Some(_)) => Some(set(row, Some(SnapshotRelocation::default()))),
        (Some(_), None) => Some(discard_copies(cx, set(row, None), &row.value)),
        (Some(stored), Some(domain)) if stored.to.is_empty() => begin(cx, row, domain),
        (Some(stored), Some(domain)) => follow(cx, row, stored, domain),
    }
}

fn set(row: &Versioned<SnapshotRecord>, relocation: Option<SnapshotRelocation>) -> Txn {
    Txn::new().unchanged(row).put(&SnapshotRecord { relocation, ..row.value.clone() })
}

fn begin(
    cx: &Context<'_>,
    row: &Versioned<SnapshotRecord>,
    domain: &Versioned<DomainRecord>,
) -> Option<Txn> {
    let (domain, to) = (&domain.value, &domain.value.node);
    let is_busy =
        !domain.operation.is_empty() || domain.migration.is_some() || domain.failover.is_some();
    if is_busy || cx.is_lost(to) || !domain.left_on.is_empty() {
        return None;
    }
    let siblings: Vec<_> = cx.world.visible_snapshots_of(domain).collect();
    if siblings.iter().flat_map(|row| &row.value.relocation).any(|stored| !stored.to.is_empty()) {
        return None;
    }
    let is_due = |row: &&Versioned<SnapshotRecord>| {
        row.value
            .relocation
            .as_ref()
            .is_some_and(|relocation| relocation.deadline_clock_ms <= cx.clock_ms())
            && source_node(cx, &row.value, to).is_some()
    };
    siblings
        .into_iter()
        .filter(is_due)
        .max_by_key(|row| row.create_revision)
        .filter(|next| next.value.id == row.value.id)?;

    let source = source_node(cx, &row.value, to)?;
    let mut parts = row.value.parts.clone();
    for part in &mut parts {
        let pool = pool_for(domain, part).to_owned();
        let stays = pool == part.pool && (source == to || cx.world.is_shared(&pool, source, to));
        if !stays {
            if let Err(why) = check_pool(cx, domain, &pool) {
                return Some(fail(cx, row, why.to_string()));
            }
            (part.uid, part.pool) = (cx.ids.uuid(), pool);
        }
    }
    let copies = parts.iter().zip(&row.value.parts).filter(|(new, old)| new.uid != old.uid);
    let needs = space::part_needs(copies.map(|(new, _)| new));
    if let Err(why) = space::check_lasting(cx, (domain.name(), "the snapshot"), to, &needs, None) {
        return Some(fail(cx, row, why.to_string()));
    }
    let deadline_clock_ms = cx.clock_ms() + STALL_MS;
    let relocation =
        Some(SnapshotRelocation { to: to.clone(), parts, deadline_clock_ms, ..Default::default() });
    let snapshot = SnapshotRecord { node: source.to_owned(), relocation, ..row.value.clone() };
    Some(reserve(Txn::new().unchanged(row).put(&snapshot), cx.node(to)?))
}

/// The old and the new form of each part that is copied.
fn copies(snapshot: &SnapshotRecord) -> impl Iterator<Item = (&SnapshotPart, &SnapshotPart)> {
    let new = snapshot.relocation.iter().flat_map(|relocation| &relocation.parts);
    snapshot.parts.iter().zip(new).filter(|(old, new)| old.uid != new.uid)
}

fn follow(
    cx: &Context<'_>,
    row: &Versioned<SnapshotRecord>,
    stored: &SnapshotRelocation,
    domain: &Versioned<DomainRecord>,
) -> Option<Txn> {
    let (snapshot, to) = (&row.value, &stored.to);
    if *to != domain.value.node {
        return Some(discard_copies(cx, set(row, Some(SnapshotRelocation::default())), snapshot));
    }
    let (mut is_complete, mut copied_bytes) = (true, 0_u64);
    for (_, new) in copies(snapshot) {
        let seen = cx.observed.snapshot(to, &new.uid);
        match seen.map(|seen| (seen.state(), seen)) {
            Some((SnapshotState::Ready, _)) => {
                copied_bytes = copied_bytes.wrapping_add(new.size_bytes)
            }
            Some((SnapshotState::Failed, seen)) => {
                return Some(fail(cx, row, format!("nodes/{to}: {}", seen.state_reason)));
            }
            _ => is_complete = false,
        }
        copied_bytes = copied_bytes.wrapping_add(seen.map_or(0, |seen| seen.copied_bytes));
    }
    if is_complete {
        // A restore may be reading the old parts.
        return domain
            .value
            .operation
            .is_empty()
            .then(|| switch(cx, row, stored).unchanged(domain));
    }
    if let Some(node) = [to, &snapshot.node].into_iter().find(|node| cx.is_lost(node)) {
        return Some(fail(cx, row, format!("nodes/{node} is unreachable")));
    }
    if cx.clock_ms() < stored.deadline_clock_ms {
        return None;
    }
    let node = NodeId::trusted(to);
    let others = cx.world.snapshots_copied_by(&node);
    let parts = others
        .flat_map(|row| copies(&row.value))
        .filter_map(|(_, new)| cx.observed.snapshot(to, &new.uid));
    let copied_bytes = parts.fold(copied_bytes, |sum, seen| sum.wrapping_add(seen.copied_bytes));
    if copied_bytes == stored.copied_bytes {
        return Some(fail(cx, row, format!("nodes/{to} made no progress for an hour")));
    }
    let deadline_clock_ms = cx.clock_ms() + STALL_MS;
    Some(set(row, Some(SnapshotRelocation { deadline_clock_ms, copied_bytes, ..stored.clone() })))
}

fn switch(cx: &Context<'_>, row: &Versioned<SnapshotRecord>, stored: &SnapshotRelocation) -> Txn {
    let SnapshotRecord { id, node: from, domain, .. } = &row.value;
    let (node, parts) = (stored.to.clone(), stored.parts.clone());
    let message = format!("snapshots/{id} from nodes/{from} to nodes/{node}");
    let event =
        cx.event(EventSeverity::Info, DomainId::name_of(domain), Reason::SnapshotMoved, message);
    let moved = SnapshotRecord { node, parts, relocation: None, ..row.value.clone() };
    copies(&row.value).fold(Txn::new().unchanged(row).put(&moved).put(&event), |txn, (old, _)| {
        txn.put(&snapshot_garbage(from, cx.world.shared_uid(from, &old.pool), old))
    })
}

fn fail(cx: &Context<'_>, row: &Versioned<SnapshotRecord>, error: String) -> Txn {
    let SnapshotRecord { id, node, domain, relocation, .. } = &row.value;
    let mut txn = discard_copies(cx, Txn::new(), &row.value);
    if relocation.as_ref().is_none_or(|relocation| relocation.error != error) {
        let message = format!("snapshots/{id} stays on nodes/{node} for now: {error}");
        let subject = DomainId::name_of(domain);
        txn = txn.put(&cx.event(
            EventSeverity::Warning,
            subject,
            Reason::SnapshotMoveFailed,
            message,
        ));
    }
    let deadline_clock_ms = cx.clock_ms() + RETRY_MS;
    txn.and(set(row, Some(SnapshotRelocation { deadline_clock_ms, error, ..Default::default() })))
}

/// The copies in a node's desired state.
pub(crate) fn wanted(world: &World, node: &NodeId) -> Vec<WantedSnapshot> {
    let source = |part: &SnapshotPart| VolumeSource {
        pool: part.pool.clone(),
        volume_uid: part.volume_uid.clone(),
        snapshot_uid: part.uid.clone(),
    };
    let wanted = |row: &Versioned<SnapshotRecord>| {
        let address = &world.nodes.get(&row.value.node_id())?.value.address;
        let domain = world.same_domain(&row.value.domain, &row.value.domain_uid);
        let domain = &domain.filter(|domain| domain.value.node == node.as_str())?.value;
        let mut newer: Vec<_> = world.visible_snapshots_of(domain).collect();
        newer.retain(|other| {
            other.value.node == node.as_str() && other.create_revision > row.create_revision
        });
        newer.sort_by_key(|other| other.create_revision);
        let base = |part: &SnapshotPart| {
            let mut parts = newer.iter().flat_map(|other| &other.value.parts);
            let similar =
                parts.find(|other| (&other.volume, &other.pool) == (&part.volume, &part.pool));
            similar.map(source).or_else(|| {
                let volume =
                    &world.volumes_of(domain).find(|row| row.value.id == part.volume)?.value;
                let (pool, volume_uid) = (volume.pool.clone(), volume.uid.clone());
                Some(VolumeSource { pool, volume_uid, snapshot_uid: String::new() })
            })
        };
        let parts = copies(&row.value).map(|(old, new)| WantedSnapshotPart {
            uid: new.uid.clone(),
            volume_uid: new.volume_uid.clone(),
            pool: new.pool.clone(),
            copy_from: Some(SnapshotCopy {
                address: address.clone(),
                source: Some(source(old)),
                size_bytes: old.size_bytes,
                base: base(new),
            }),
        });
        Some(WantedSnapshot {
            domain_uid: domain.uid.clone(),
            parts: parts.collect(),
            create: false,
        })
    };
    world.snapshots_copied_by(node).filter_map(wanted).filter(|one| !one.parts.is_empty()).collect()
}

/// The volumes on this node whose snapshots other nodes may read.
pub(crate) fn readers(world: &World, node: &NodeId) -> Vec<Reader> {
    let mut readers = Vec::new();
    for snapshot in world.outgoing_snapshots(node).map(|row| &row.value) {
        let Some(SnapshotRelocation { to, .. }) = &snapshot.relocation else { continue };
        let reader =
            |old: &SnapshotPart| Reader { volume_uid: old.volume_uid.clone(), node: to.clone() };
        readers.extend(copies(snapshot).map(|(old, _)| reader(old)));
    }
    readers
}
