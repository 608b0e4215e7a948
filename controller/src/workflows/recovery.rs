//! After a restore: the rows learn from the agents what has become of the domains since the backup.
//!
//! The backup is older than what runs. Domains have moved, were made and deleted, and have greater epochs than
//! the rows say. A node that were told what the rows have would end guests that the rows do not know there. So
//! each node is **awaited** at first (`NodeRecord.awaited`): its agent is told nothing, and says in full what is
//! on the node, with the assignments that it was given last. Nothing else is decided until all nodes have
//! spoken, as only then it is known where each domain is (I1). One that is gone for good has to be declared dead.
//!
//! Then the rows take over what the agents say:
//!
//! - A domain belongs to the node that runs it, or has run it under the greatest epoch.
//! - One that the backup does not know gets its row from its assignment.
//! - One that no node has was deleted since, or has never run: it stays stopped until somebody decides.
//!
//! A node that registers later, and that the backup does not know either, is awaited likewise.

use std::collections::BTreeMap;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{AssignedDisk, Assignment, ObservedDomain, ObservedState};
use drover_proto::v1::{DomainSpec, DomainState, EventSeverity, PowerState, VolumeState};

use super::context::{Context, Step, timestamp};
use super::{nodes, ownership};
use crate::model::{DomainRecord, NodeRecord, VolumeRecord, World, is_at_rest};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use drover_types::{DomainId, NodeId};

/// How long a new leader waits for nodes that the backup does not know.
const OTHERS_WAIT_MS: u64 = 10_000;

/// The nodes that have yet to say what is on them.
pub fn awaited(world: &World) -> impl Iterator<Item = (&NodeId, &Versioned<NodeRecord>)> {
    world.awaited().filter_map(|id| world.nodes.get_key_value(id))
}

/// What can be done while nodes are awaited: all steps there are; None when none is awaited.
pub(super) fn steps(cx: &Context<'_>) -> Option<Vec<Step>> {
    awaited(cx.world).next()?;
    let seen: Vec<Step> =
        cx.world.nodes.iter().filter_map(|(id, row)| nodes::step(cx, id, row)).collect();
    let has_spoken = |(id, _): (&NodeId, _)| {
        cx.observed.nodes.get(id).is_some_and(|seen| seen.connected && seen.reported)
    };
    let waits = cx.now.mono_ms.saturating_sub(cx.leader_since_ms) < OTHERS_WAIT_MS;
    if !seen.is_empty() || waits || !awaited(cx.world).all(has_spoken) {
        return Some(seen);
    }
    Some(vec![take_over(cx)])
}

/// Where a domain is, as far as the agents say.
struct Found<'a> {
    node: &'a NodeId,
    said: &'a ObservedDomain,
    /// The greatest that anybody has reported.
    greatest: u64,
}

fn rank(said: &ObservedDomain) -> (u8, u64) {
    use ObservedState::{Failed, Paused, Running, Starting, Stopped, Stopping};
    let runs = match said.state() {
        Running | Paused | Starting | Stopping => 2,
        Stopped | Failed => 1,
        // Between two nodes: it goes on where another state says so.
        _ => 0,
    };
    (runs, said.epoch)
}

fn found<'a>(cx: &Context<'a>) -> BTreeMap<&'a str, Found<'a>> {
    let mut found: BTreeMap<&str, Found<'_>> = BTreeMap::new();
    for (node, seen) in cx.observed.nodes.iter().filter(|(id, _)| cx.world.nodes.contains_key(*id))
    {
        for said in seen.domains.values() {
            let uid = said.uid.as_str();
            let outgoing = said.assignment.as_ref().and_then(|told| told.outgoing.as_ref());
            let here = said.epoch.max(outgoing.map_or(0, |outgoing| outgoing.to_epoch));
            let held = found.get(uid);
            let greatest = held.map_or(0, |held| held.greatest).max(here);
            let (node, said) = match held {
                Some(held) if rank(held.said) >= rank(said) => (held.node, held.said),
                _ => (node, said),
            };
            found.insert(uid, Found { node, said, greatest });
        }
    }
    found
}

/// Takes over as much as one transaction holds; at last, no node is awaited any more.
fn take_over(cx: &Context<'_>) -> Step {
    let mut txn = Txn::new().term_is(cx.term);
    let found = found(cx);
    for (uid, found) in &found {
        if txn.bytes() > TXN_BYTES_ENOUGH {
            return Step { subject: "recovery".into(), txn };
        }
        txn = adopt(cx, txn, uid, found);
    }
    let lost = |row: &&Versioned<DomainRecord>| {
        !found.contains_key(row.value.uid.as_str()) && !is_at_rest(&row.value)
    };
    for row in cx.world.domains.values().filter(lost) {
        if txn.bytes() > TXN_BYTES_ENOUGH {
            return Step { subject: "recovery".into(), txn };
        }
        let mut domain = row.value.clone();
        domain.set_desired_power(PowerState::Stopped);
        domain.set_state(DomainState::Stopped);
        domain.state_reason =
            "no node has it since the cluster was restored: it was deleted after the \
                               backup, or had never run. Start it, or delete it"
                .into();
        let subject = format!("domains/{}", domain.id);
        let event = cx.event(
            EventSeverity::Warning,
            subject,
            "DOMAIN_NOT_FOUND",
            domain.state_reason.clone(),
        );
        txn = txn.unchanged(row).put(&domain).put(&event);
    }
    if !txn.is_empty() {
        return Step { subject: "recovery".into(), txn };
    }
    for (id, row) in awaited(cx.world) {
        let node = NodeRecord { awaited: false, ..row.value.clone() };
        let event = cx.event(
            EventSeverity::Info,
            id.name(),
            "NODE_RECOVERED",
            "what it has is known again".into(),
        );
        txn = txn.unchanged(row).put(&node).put(&event);
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
    }
    Step { subject: "recovery".into(), txn }
}

/// Adds what makes the rows agree with what was found; nothing when they do.
fn adopt(cx: &Context<'_>, txn: Txn, uid: &str, found: &Found<'_>) -> Txn {
    let id = DomainId::from_name(&found.said.name).ok();
    let by_name = id.as_ref().and_then(|id| cx.world.domains.get(id));
    // Nearly every domain is found by its name: only one that is not there is looked for among all.
    let by_uid = by_name
        .filter(|row| row.value.uid == uid)
        .or_else(|| cx.world.domains.values().find(|row| row.value.uid == uid));
    // Of two domains of one name the newer one has it: the other was deleted before.
    let row = by_uid.or(by_name);
    let Some(id) = by_uid.map(|row| DomainId::trusted(&row.value.id)).or(id) else { return txn };
    let known = row.filter(|row| row.value.uid == uid).map(|row| row.value.clone());
    let is_new = known.is_none();
    let mut domain = known.unwrap_or_else(|| DomainRecord {
        id: id.as_str().to_owned(),
        uid: uid.to_owned(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        desired_power: PowerState::Running.into(),
        state: DomainState::Lost.into(),
        ..DomainRecord::default()
    });
    ownership::found(&mut domain, found.node, found.said.epoch, found.greatest);
    let mut volumes = Vec::new();
    if let Some(told) = &found.said.assignment {
        take_assignment(&mut domain, told);
        volumes = disks(cx, &domain, told, found.node);
    }
    let mut txn = txn;
    for volume in volumes {
        let held = cx.world.volumes.get(&volume.id);
        if held.is_some_and(|held| held.value == volume) {
            continue;
        }
        txn = match held {
            Some(held) => txn.unchanged(held),
            None => txn.absent::<VolumeRecord>(volume.id.clone()),
        };
        txn = txn.put(&volume);
    }
    if row.is_some_and(|row| row.value == domain) {
        return txn;
    }
    txn = match row {
        Some(row) => txn.unchanged(row),
        None => txn.absent::<DomainRecord>(id.as_str()),
    };
    if is_new {
        let message = format!("on {}: the backup does not know it", found.node.name());
        txn = txn.put(&cx.event(EventSeverity::Warning, id.name(), "DOMAIN_FOUND", message));
    }
    txn.put(&domain)
}

/// What the node was told of the domain is newer than the backup's row, or the same.
fn take_assignment(domain: &mut DomainRecord, told: &Assignment) {
    let Some(Role::Owner(owner)) = &told.role else { return };
    domain.desired_power = owner.power;
    domain.start_generation = domain.start_generation.max(owner.start_generation);
    domain.generation_id.clone_from(&told.generation_id);
    domain.instance_id.clone_from(&told.instance_id);
    domain.seed_slot = told.seed_slot;
    domain.cpu.clone_from(&told.cpu);
    if let Some(mut spec) = told.spec.clone() {
        // Nodes are not told these, nor how a domain is to boot that its firmware has booted.
        let held = domain.spec.take();
        let rest = held.clone().unwrap_or_default();
        // They are told a contract's port speed as the firewall's.
        if let Some(firewall) = spec.firewall.as_mut().filter(|_| domain.contract.is_some()) {
            firewall.bits_per_second = rest.firewall.map_or(0, |held| held.bits_per_second);
        }
        domain.spec = Some(DomainSpec {
            labels: rest.labels,
            placement: rest.placement,
            boot: held.map_or_else(|| spec.boot.clone(), |held| held.boot),
            ..spec
        });
    }
}

/// The rows of the domain's volumes, as they are on its node.
fn disks(
    cx: &Context<'_>,
    domain: &DomainRecord,
    told: &Assignment,
    node: &NodeId,
) -> Vec<VolumeRecord> {
    let own = told.disks.iter().skip(usize::from(told.rescue));
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks).zip(own);
    let record = |(disk, assigned): (&drover_proto::v1::Disk, &AssignedDisk)| {
        let id = disk.volume.strip_prefix("volumes/")?.to_owned();
        let held = cx.world.volumes.get(&id).map(|row| &row.value);
        let held = held.filter(|held| held.uid == assigned.volume_uid).cloned();
        let said = cx.observed.volume(node.as_str(), &assigned.volume_uid);
        let mut volume = held.unwrap_or_else(|| VolumeRecord {
            id,
            uid: assigned.volume_uid.clone(),
            image: disk.image.strip_prefix("images/").unwrap_or_default().to_owned(),
            create_time: domain.create_time,
            ..VolumeRecord::default()
        });
        volume.set_state(VolumeState::Ready);
        volume.state_reason.clear();
        volume.domain.clone_from(&domain.id);
        volume.node.clear();
        volume.pool.clone_from(&assigned.pool);
        volume.size_bytes = said.map_or(disk.size_bytes, |said| said.size_bytes);
        volume.serial.clone_from(&assigned.serial);
        volume.slot = assigned.slot;
        Some(volume)
    };
    disks.filter_map(record).collect()
}
