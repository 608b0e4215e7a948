//! What a node is told (`Desired`): derived from the store's rows each time, so that it cannot drift
//! from them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    AssignedDisk, Assignment, DesiredPart, Garbage, Incoming, Outgoing, Owner, VolumeSource,
    WantedSnapshot, WantedSnapshotPart, WantedVolume,
};
use drover_proto::v1::{
    Boot, Disk, DomainSpec, DomainState, NodeState, SnapshotState, VolumeState,
};
use prost::Message as _;

use super::billing::traffic::lower_limit;
use super::recovery::metadata;
use super::resize::has_next_size;
use super::snapshot::transfer;
use crate::model::{
    DomainRecord, Migration, MigrationStage, SnapshotPart, SnapshotRecord, VolumeRecord, World,
    has_memory, is_rescued, serial,
};
use crate::store::Versioned;
use drover_types::{DomainId, NodeId};

/// All that a node shall have and run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Level {
    /// In the order of the domains' ids. A VMM of a domain that is not listed is ended there.
    pub domains: Vec<Assignment>,
    /// The domains' volumes, and those on the node that no domain has.
    pub volumes: Vec<WantedVolume>,
    /// Snapshots that lie there, or are to be taken there.
    pub snapshots: Vec<WantedSnapshot>,
    /// Volumes, images and snapshots to be removed.
    pub garbage: Vec<Garbage>,
}

/// What a node is told of one domain.
#[derive(Default)]
struct Part {
    assignment: Option<Assignment>,
    volumes: Vec<WantedVolume>,
}

impl Part {
    /// The same bytes for the same part, and others for any other.
    fn encoded(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.assignment.is_some())];
        if let Some(assignment) = &self.assignment {
            bytes.extend(assignment.encode_length_delimited_to_vec());
        }
        for volume in &self.volumes {
            bytes.extend(volume.encode_length_delimited_to_vec());
        }
        bytes
    }
}

/// Derives what the node is told.
#[must_use]
pub fn desired(world: &World, node: &NodeId) -> Level {
    let mut level = Level::default();
    for row in world.concerning(node) {
        let part = part(world, node, &row.value);
        level.domains.extend(part.assignment);
        level.volumes.extend(part.volumes);
    }
    let rest = rest(world, node);
    level.volumes.extend(rest.volumes);
    Level { snapshots: rest.snapshots, garbage: rest.garbage, ..level }
}

/// What a node was told last, domain by domain: it is derived again only where a row has changed. Of each part
/// a digest is kept: the parts themselves would take more memory than the rows.
#[derive(Default)]
pub struct Derived {
    parts: BTreeMap<DomainId, (Option<Basis>, u64)>,
    digests: RandomState,
    /// All but the domains.
    rest: Option<Level>,
    /// The world's revision at the last look.
    seen: u64,
}

/// Tells whether a row that a [`Part`] is made of has changed: each change has a greater revision than all
/// before.
#[derive(Clone, Copy, PartialEq)]
struct Basis {
    newest: u64,
    rows: usize,
}

impl Derived {
    /// What the node is told at the world's revision; None when that is what it was told last.
    pub fn next(&mut self, world: &World, node: &NodeId) -> Option<Level> {
        self.changes(world, node).map(|_| desired(world, node))
    }

    /// What differs from what the node was told last; None when nothing does.
    pub fn changes(&mut self, world: &World, node: &NodeId) -> Option<Vec<DesiredPart>> {
        let rest = rest(world, node);
        let (is_first, mut parts) = (self.rest.is_none(), Vec::new());
        if self.rest.as_ref() != Some(&rest) {
            self.rest = Some(rest.clone());
            let Level { domains, volumes, snapshots, garbage } = rest;
            let key = String::new();
            parts.push(DesiredPart { key, domains, volumes, garbage, snapshots });
        }
        let seen = std::mem::replace(&mut self.seen, world.revision);
        let changed = world.told().since(node, seen).filter(|_| !is_first);
        if let Some(changed) = changed {
            for id in changed {
                match world.concerning_id(node, id) {
                    Some(row) => parts.extend(self.derive(world, node, id, row)),
                    None if self.parts.remove(id).is_some() => parts.push(gone(id)),
                    None => {}
                }
            }
            return (!parts.is_empty()).then_some(parts);
        }
        let mut count = 0;
        for (id, row) in world.concerning_by_id(node) {
            count += 1;
            parts.extend(self.derive(world, node, id, row));
        }
        if self.parts.len() > count {
            let here: BTreeSet<&DomainId> =
                world.concerning_by_id(node).map(|(id, _)| id).collect();
            self.parts.retain(|id, _| {
                let is_here = here.contains(id);
                if !is_here {
                    parts.push(gone(id));
                }
                is_here
            });
        }
        (is_first || !parts.is_empty()).then_some(parts)
    }

    /// What the node is told of a domain, if that is something else than before.
    fn derive(
        &mut self,
        world: &World,
        node: &NodeId,
        id: &DomainId,
        row: &Versioned<DomainRecord>,
    ) -> Option<DesiredPart> {
        let basis = basis(world, row);
        let held = self.parts.get_mut(id);
        if basis.is_some() && held.as_ref().is_some_and(|(held, _)| *held == basis) {
            return None;
        }
        let part = part(world, node, &row.value);
        let digest = self.digests.hash_one(part.encoded());
        let is_same = held.as_ref().is_some_and(|held| held.1 == digest);
        match held {
            Some(held) => *held = (basis, digest),
            None => drop(self.parts.insert(id.clone(), (basis, digest))),
        }
        let domains = part.assignment.into_iter().collect();
        let (key, volumes) = (id.as_str().to_owned(), part.volumes);
        (!is_same).then(|| DesiredPart { key, domains, volumes, ..DesiredPart::default() })
    }
}

/// Nothing of the domain is wanted any more.
fn gone(id: &DomainId) -> DesiredPart {
    DesiredPart { key: id.as_str().to_owned(), ..DesiredPart::default() }
}

/// None while a volume is being made: the node is told who has its image, which other rows say.
fn basis(world: &World, row: &Versioned<DomainRecord>) -> Option<Basis> {
    let mut basis = Basis { newest: row.mod_revision.max(world.told().all()), rows: 1 };
    for volume in world.volumes_of(&row.value) {
        if volume.value.state() == VolumeState::Creating {
            return None;
        }
        basis.newest = basis.newest.max(volume.mod_revision);
        basis.rows += 1;
    }
    Some(basis)
}

/// What a node is told beside the domains.
fn rest(world: &World, node: &NodeId) -> Level {
    // A node that was declared dead and is back removes nothing before a person has readmitted it.
    let takes_part = !is_dead(world, node);
    let garbage = world.garbage_on(node).map(|row| Garbage {
        pool: row.value.pool.clone(),
        volume_uid: row.value.volume_uid.clone(),
        image_digest: row.value.image_digest.clone(),
        snapshot_uid: row.value.snapshot_uid.clone(),
        shared_uid: row.value.shared_uid.clone(),
    });
    Level {
        domains: Vec::new(),
        volumes: world
            .left_on(node)
            .map(|volume| owned(world, node, &volume.value))
            .chain(transfer::source_volumes(world, node))
            .collect(),
        snapshots: world.snapshots_on(node).map(|row| snapshot(&row.value)).collect(),
        garbage: garbage.filter(|_| takes_part).collect(),
    }
}

fn is_dead(world: &World, node: &NodeId) -> bool {
    world.nodes.get(node).is_some_and(|row| row.value.state() == NodeState::Dead)
}

fn part(world: &World, node: &NodeId, domain: &DomainRecord) -> Part {
    if is_dead(world, node) {
        return Part::default();
    }
    // A migration's destination removes earlier copies of the volumes before it is told.
    let clears = |m: &Migration| m.stage() == MigrationStage::Clearing && m.to == node.as_str();
    if domain.migration.as_deref().is_some_and(clears) {
        return Part::default();
    }
    if let Some(source) = copied_from(world, domain, node) {
        let copies = world.volumes_of(domain).map(|volume| {
            let here = wanted(world, node, &volume.value);
            match stays(domain, &volume.value) {
                true => here,
                false => WantedVolume { create: true, copy_from: source.clone(), ..here },
            }
        });
        return Part { assignment: None, volumes: copies.collect() };
    }
    let Some(mut assignment) = assignment(domain, node.as_str()) else { return Part::default() };
    assignment.trace_parent = world.span_of(&domain.operation);
    let comes = matches!(assignment.role, Some(Role::Incoming(_)));
    // A volume that is being detached is the domain's until the guest has released it.
    let (stay, go): (Vec<_>, Vec<_>) =
        world.disks_of(domain).partition(|(_, volume)| !volume.value.detaching);
    assignment.disks.extend(stay.into_iter().map(|(disk, row)| assigned(disk, &row.value)));
    let goes = |disk: &Disk| go.iter().any(|(other, _)| *other == Some(disk));
    assignment.spec.iter_mut().for_each(|spec| spec.disks.retain(|disk| !goes(disk)));
    assignment.rescue = world.rescue_of(domain).is_some();
    if assignment.rescue {
        // The rescue disk is `xvda`, and the domain's own follow it.
        assignment.disks.iter_mut().for_each(|disk| disk.xen_device.clear());
    }
    let memory = world.memory_of(domain).filter(|_| !comes);
    assignment.memory = memory.map(|volume| assigned(None, &volume.value));
    let volumes = world.volumes_of(domain).map(|volume| match comes {
        true => arriving(world, node, domain, &volume.value),
        false => owned(world, node, &volume.value),
    });
    let volumes = volumes.chain(transfer::destination_volumes(world, domain));
    Part { assignment: Some(assignment), volumes: volumes.collect() }
}

/// The agent from which the node copies the volumes of a domain that moves there while it is stopped.
fn copied_from(world: &World, domain: &DomainRecord, node: &NodeId) -> Option<String> {
    let m = domain.migration.as_ref().filter(|m| m.to == node.as_str())?;
    if m.stage() != MigrationStage::ColdCopying || domain.state() == DomainState::Deleting {
        return None;
    }
    let source = world.nodes.get(&NodeId::trusted(&m.from));
    Some(source.map(|row| row.value.address.clone()).unwrap_or_default())
}

fn snapshot(snapshot: &SnapshotRecord) -> WantedSnapshot {
    let part = |part: &SnapshotPart| WantedSnapshotPart {
        uid: part.uid.clone(),
        volume_uid: part.volume_uid.clone(),
        pool: part.pool.clone(),
    };
    WantedSnapshot {
        domain_uid: snapshot.domain_uid.clone(),
        parts: snapshot.parts.iter().map(part).collect(),
        create: snapshot.state() == SnapshotState::Creating,
    }
}

fn assigned(disk: Option<&Disk>, volume: &VolumeRecord) -> AssignedDisk {
    AssignedDisk {
        volume_uid: volume.uid.clone(),
        pool: volume.pool.clone(),
        read_only: disk.is_some_and(|disk| disk.read_only),
        limits: disk.and_then(|disk| disk.limits),
        serial: match volume.serial.as_str() {
            // Made before volumes had serials of their own.
            "" => serial(&volume.uid),
            held => held.to_owned(),
        },
        slot: volume.slot,
        uefi_variables: disk.is_some_and(|disk| disk.uefi_variables),
        xen_device: disk.map(|disk| disk.xen_device.clone()).unwrap_or_default(),
    }
}

fn owned(world: &World, node: &NodeId, volume: &VolumeRecord) -> WantedVolume {
    let create = volume.state() == VolumeState::Creating;
    // By its digest: what the volume is said to be made of may be another one's name.
    let images =
        world.images.values().filter(|row| create && row.value.digest == volume.image_digest);
    let holders: BTreeSet<&String> = images.flat_map(|row| &row.value.nodes).collect();
    let addresses = holders.into_iter().filter_map(|node| world.nodes.get(&NodeId::trusted(node)));
    WantedVolume {
        create,
        image_digest: volume.image_digest.clone(),
        image_size_bytes: volume.image_size_bytes,
        image_sources: addresses.map(|row| row.value.address.clone()).collect(),
        snapshot: (create && !volume.snapshot_part.is_empty()).then(|| VolumeSource {
            pool: volume.pool.clone(),
            volume_uid: volume.snapshot_volume_uid.clone(),
            snapshot_uid: volume.snapshot_part.clone(),
        }),
        ..wanted(world, node, volume)
    }
}

/// A volume of a domain that migrates to the node: a blank one, which the migration fills, or one in a
/// shared pool, which is opened when the source has closed it.
fn arriving(
    world: &World,
    node: &NodeId,
    domain: &DomainRecord,
    volume: &VolumeRecord,
) -> WantedVolume {
    let stage = domain.migration.as_ref().map(|m| m.stage());
    let create = stage == Some(MigrationStage::Preparing) && !stays(domain, volume);
    WantedVolume { create, ..wanted(world, node, volume) }
}

/// Whether a migration leaves the volume in its place, in a pool that both nodes share.
fn stays(domain: &DomainRecord, volume: &VolumeRecord) -> bool {
    let migration = domain.migration.iter();
    migration.flat_map(|m| &m.shared_volumes).any(|uid| *uid == volume.uid)
}

fn wanted(world: &World, node: &NodeId, volume: &VolumeRecord) -> WantedVolume {
    WantedVolume {
        uid: volume.uid.clone(),
        pool: volume.pool.clone(),
        size_bytes: volume.size_bytes,
        shared_uid: world.shared_uid(node.as_str(), &volume.pool).to_owned(),
        ..WantedVolume::default()
    }
}

/// What a node is told of a domain, but for its disks; None when nothing of the domain shall be there.
#[must_use]
pub fn assignment(domain: &DomainRecord, node: &str) -> Option<Assignment> {
    if domain.state() == DomainState::Deleting {
        return None;
    }
    let Some(m) = &domain.migration else {
        return (domain.node == node).then(|| assign(domain, domain.epoch, owner(domain), None));
    };
    if m.stage() == MigrationStage::ColdCopying {
        let stays = domain.node == node;
        return stays.then(|| assign(domain, domain.epoch, owner(domain), None));
    }
    if m.from == node {
        return Some(assign(domain, m.from_epoch, owner(domain), outgoing(m)));
    }
    if m.to != node {
        return None;
    }
    Some(match m.stage() {
        MigrationStage::Granted => assign(domain, m.granted_epoch, owner(domain), None),
        MigrationStage::Settling => assign(domain, domain.epoch, owner(domain), None),
        _ => {
            let incoming = Incoming { migration_id: m.id.clone(), token: m.token.clone() };
            assign(domain, m.to_epoch, Role::Incoming(incoming), None)
        }
    })
}

fn owner(domain: &DomainRecord) -> Role {
    Role::Owner(Owner {
        power: domain.desired_power,
        grace_period: Some(duration(domain.grace_ms)),
        start_generation: domain.start_generation,
        end_at_reboot: has_next_size(domain),
    })
}

/// What the source is told, from the moment when the destination listens until the migration is over:
/// an agent that restarts meanwhile knows what its VMM was told.
fn outgoing(m: &Migration) -> Option<Outgoing> {
    let begins = matches!(m.stage(), MigrationStage::Clearing | MigrationStage::Preparing);
    (!begins).then(|| Outgoing {
        migration_id: m.id.clone(),
        address: m.address.clone(),
        token: m.token.clone(),
        to_epoch: m.to_epoch,
        limits: m.limits,
        cancel: m.stage() == MigrationStage::Cancelling,
    })
}

fn assign(domain: &DomainRecord, epoch: u64, role: Role, outgoing: Option<Outgoing>) -> Assignment {
    // Labels are for people and billing: no node needs them.
    let mut spec = domain.spec.clone().map(|spec| DomainSpec {
        labels: BTreeMap::new(),
        placement: None,
        ..spec
    });
    let port_speed = domain.contract.as_ref().map_or(0, |contract| contract.bits_per_second);
    if let Some(spec) = spec.as_mut().filter(|_| port_speed != 0) {
        let firewall = spec.firewall.get_or_insert_default();
        firewall.bits_per_second = lower_limit(firewall.bits_per_second, port_speed);
    }
    // A guest that goes on needs the kind of machine that it was booted in. So does, at the next start, a
    // system that was never booted otherwise: it may know its network interface by its place there.
    let goes_on = matches!(role, Role::Incoming(_)) || has_memory(domain);
    if let Some(spec) = spec.as_mut()
        && domain.firmware != 0
        && (goes_on || stays_with_firmware(domain, spec))
    {
        spec.boot = Some(Boot { firmware: domain.firmware, ..Boot::default() });
    }
    Assignment {
        uid: domain.uid.clone(),
        name: format!("domains/{}", domain.id),
        epoch,
        spec,
        outgoing,
        role: Some(role),
        disks: Vec::new(),
        rescue: false,
        recovery: Some(metadata::of(domain)),
        memory: None,
        seed_slot: domain.seed_slot,
        instance_id: domain.instance_id.clone(),
        password_hashes: domain.password_hashes.clone(),
        cpu: domain.cpu.clone(),
        operation: domain.operation.clone(),
        trace_parent: String::new(),
        generation_id: domain.generation_id.clone(),
    }
}

/// Whether the domain's disks decide how it is booted, and have had it booted by firmware alone.
fn stays_with_firmware(domain: &DomainRecord, spec: &DomainSpec) -> bool {
    let is_chosen = |boot: &Boot| !boot.kernel.is_empty() || boot.firmware != 0;
    !spec.boot.as_ref().is_some_and(is_chosen) && !domain.has_booted_directly && !is_rescued(domain)
}

/// Milliseconds as protobuf has them.
#[must_use]
pub fn duration(ms: u64) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(ms / 1000).unwrap_or(i64::MAX),
        nanos: i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0),
    }
}
