//! The desired state of each node. It is always derived from the rows, so the two cannot diverge.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    AssignedDisk, Assignment, Desired, DesiredPart, Garbage, Incoming, Outgoing, Owner, Route,
    VolumeSource, WantedBase, WantedReplica, WantedSnapshot, WantedSnapshotPart, WantedVolume,
};
use drover_proto::v1::{
    Boot, Disk, DomainSpec, DomainState, FirewallAction, FirewallDirection, FirewallRule,
    NodeState, SnapshotState, VolumeState,
};
use drover_types::{DomainId, ManagedBridge, NodeId};
use prost::Message as _;

use crate::model::bases::base_on;
use crate::model::replicas::has_replica_on;
use crate::model::{
    AgentFeature, DomainRecord, Migration, MigrationStage, SnapshotPart, SnapshotRecord,
    VolumeRecord, World, has_memory, has_routes, is_isolated, is_paravirtual, is_rescued,
    is_withdrawn, on_node, serial,
};
use crate::store::Versioned;
use crate::workflows::backup::{jobs, target};
use crate::workflows::base::time::duration;
use crate::workflows::billing::traffic::lower_limit;
use crate::workflows::domain::resize::has_next_size;
use crate::workflows::domain::snapshot::{relocate, transfer};
use crate::workflows::domain::{replica, rescue_seed};
use crate::workflows::migration::bases;
use crate::workflows::node::failover::blocklist;
use crate::workflows::node::recovery::{metadata, resources};
use crate::workflows::routing::subnets;
use crate::workflows::storage::image_copies;

/// The desired state of one domain on a node.
#[derive(Default)]
struct Part {
    assignment: Option<Assignment>,
    volumes: Vec<WantedVolume>,
    routes: Vec<Route>,
    replica: Option<WantedReplica>,
    bases: Vec<WantedBase>,
}

impl Part {
    /// A canonical encoding, for hashing.
    fn encoded(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.assignment.is_some())];
        if let Some(assignment) = &self.assignment {
            bytes.extend(assignment.encode_length_delimited_to_vec());
        }
        for volume in &self.volumes {
            bytes.extend(volume.encode_length_delimited_to_vec());
        }
        for route in &self.routes {
            bytes.extend(route.encode_length_delimited_to_vec());
        }
        bytes.extend(
            self.replica.iter().flat_map(|replica| replica.encode_length_delimited_to_vec()),
        );
        bytes.extend(self.bases.iter().flat_map(|base| base.encode_length_delimited_to_vec()));
        bytes
    }
}

/// Derives the node's complete desired state. Its session adds the term and sequence number.
#[must_use]
pub fn desired(world: &World, node: &NodeId) -> Desired {
    let mut level = Desired::default();
    for (_, row) in domains_with_part(world, node) {
        let part = part(world, node, &row.value);
        level.domains.extend(part.assignment);
        level.volumes.extend(part.volumes);
        level.routes.extend(part.routes);
        level.replicas.extend(part.replica);
        level.bases.extend(part.bases);
    }
    let rest = with_snapshots(world, node, non_domain_state(world, node));
    level.volumes.extend(rest.volumes);
    let DesiredPart { snapshots, garbage, jobs, kernel, images, copy_bandwidth_max, .. } = rest;
    Desired { snapshots, garbage, jobs, kernel, images, copy_bandwidth_max, ..level }
}

/// The domains that the node runs or forwards to, and then those of which it only holds a copy.
fn domains_with_part<'a>(
    world: &'a World,
    node: &'a NodeId,
) -> impl Iterator<Item = (&'a DomainId, &'a Versioned<DomainRecord>)> {
    let based = world.bases_on(node).filter(|(_, row)| {
        !has_replica_on(&row.value, node.as_str()) && has_copy_on(&row.value, node)
    });
    let others = world.replicas_on(node).chain(based);
    world
        .desired_domains(node)
        .chain(others.filter(|(id, _)| world.desired_domain(node, id).is_none()))
}

/// Whether the node holds a replica or bases of the domain's disks.
fn has_copy_on(domain: &DomainRecord, node: &NodeId) -> bool {
    has_replica_on(domain, node.as_str()) || base_on(domain, node.as_str()).is_some()
}

/// Tracks the desired state last sent to a node, so that only changed domains are derived again. It
/// keeps digests, because the parts would take more memory than the rows.
#[derive(Default)]
pub struct DesiredTracker {
    parts: BTreeMap<DomainId, (Option<Basis>, u64)>,
    digests: RandomState,
    /// The digest of the desired state other than domains.
    rest: Option<u64>,
    /// The digest of the node's snapshots. Each domain with backups keeps one, so they are derived
    /// again only after a change.
    snapshots: u64,
    /// The store revision at the last call.
    seen: u64,
}

/// Detects changes to the rows that a [`Part`] is derived from: any write raises the newest
/// revision.
#[derive(Clone, Copy, PartialEq)]
struct Basis {
    newest: u64,
    rows: usize,
}

impl DesiredTracker {
    /// The node's current desired state; `None` if it is unchanged since the last call.
    pub fn next(&mut self, world: &World, node: &NodeId) -> Option<Desired> {
        self.changes(world, node).map(|_| desired(world, node))
    }

    /// The parts that changed since the last call; `None` if there are none.
    pub fn changes(&mut self, world: &World, node: &NodeId) -> Option<Vec<DesiredPart>> {
        let rest = non_domain_state(world, node);
        let (is_first, mut parts) = (self.rest.is_none(), Vec::new());
        let seen = std::mem::replace(&mut self.seen, world.revision);
        if is_first || world.desired_revisions().snapshots(node) > seen {
            let snapshots = with_snapshots(world, node, DesiredPart::default());
            self.snapshots = self.digests.hash_one(snapshots.encode_to_vec());
        }
        let digest = self.digests.hash_one((rest.encode_to_vec(), self.snapshots));
        if self.rest.replace(digest) != Some(digest) {
            parts.push(with_snapshots(world, node, rest));
        }
        let changed = world.desired_revisions().since(node, seen).filter(|_| !is_first);
        if let Some(changed) = changed {
            for id in changed {
                let copied = || world.domains.get(id).filter(|row| has_copy_on(&row.value, node));
                match world.desired_domain(node, id).or_else(copied) {
                    Some(row) => parts.extend(self.derive(world, node, id, row)),
                    None if self.parts.remove(id).is_some() => parts.push(empty_part(id)),
                    None => {}
                }
            }
            return (!parts.is_empty()).then_some(parts);
        }
        let mut count = 0;
        for (id, row) in domains_with_part(world, node) {
            count += 1;
            parts.extend(self.derive(world, node, id, row));
        }
        if self.parts.len() > count {
            let here: BTreeSet<&DomainId> =
                domains_with_part(world, node).map(|(id, _)| id).collect();
            self.parts.retain(|id, _| {
                let is_here = here.contains(id);
                if !is_here {
                    parts.push(empty_part(id));
                }
                is_here
            });
        }
        (is_first || !parts.is_empty()).then_some(parts)
    }

    /// A domain's part of the desired state, if it has changed.
    fn derive(
        &mut self,
        world: &World,
        node: &NodeId,
        id: &DomainId,
        row: &Versioned<DomainRecord>,
    ) -> Option<DesiredPart> {
        let basis = basis(world, row);
        let stored = self.parts.get_mut(id);
        if basis.is_some() && stored.as_ref().is_some_and(|(stored, _)| *stored == basis) {
            return None;
        }
        let part = part(world, node, &row.value);
        let digest = self.digests.hash_one(part.encoded());
        let is_same = stored.as_ref().is_some_and(|stored| stored.1 == digest);
        match stored {
            Some(stored) => *stored = (basis, digest),
            None => drop(self.parts.insert(id.clone(), (basis, digest))),
        }
        let domains = part.assignment.into_iter().collect();
        let (key, volumes, routes) = (id.as_str().to_owned(), part.volumes, part.routes);
        let replicas = part.replica.into_iter().collect();
        (!is_same).then(|| DesiredPart {
            key,
            domains,
            volumes,
            routes,
            replicas,
            bases: part.bases,
            ..DesiredPart::default()
        })
    }
}

/// The empty part, which removes a domain from the desired state.
fn empty_part(id: &DomainId) -> DesiredPart {
    DesiredPart { key: id.as_str().to_owned(), ..DesiredPart::default() }
}

/// `None` while a volume is being created, because its image sources depend on other rows.
fn basis(world: &World, row: &Versioned<DomainRecord>) -> Option<Basis> {
    let mut basis =
        Basis { newest: row.mod_revision.max(world.desired_revisions().all()), rows: 1 };
    let mut nics = row.value.spec.iter().flat_map(|spec| &spec.interfaces);
    if has_routes(&row.value) || nics.any(|nic| ManagedBridge::is_private(&nic.bridge)) {
        basis.newest = basis.newest.max(world.desired_revisions().routes());
    }
    for volume in world.volumes_of(&row.value) {
        if volume.value.state() == VolumeState::Creating {
            return None;
        }
        basis.newest = basis.newest.max(volume.mod_revision);
        basis.rows += 1;
    }
    let firewalls = world.firewalls_of(&row.value).into_iter().map(|row| row.mod_revision);
    for revision in
        firewalls.chain(world.floating_addresses_of(&row.value).map(|it| it.mod_revision))
    {
        basis.newest = basis.newest.max(revision);
        basis.rows += 1;
    }
    Some(basis)
}

/// Adds the snapshots that are on the node.
fn with_snapshots(world: &World, node: &NodeId, mut rest: DesiredPart) -> DesiredPart {
    let own = world.snapshots_on(node).map(|row| snapshot(&row.value));
    rest.snapshots = own.chain(rest.snapshots).collect();
    rest
}

/// The desired state other than domains and their snapshots: detached volumes, incoming snapshots,
/// garbage, jobs and the kernel.
fn non_domain_state(world: &World, node: &NodeId) -> DesiredPart {
    // A dead node that reconnects removes nothing until an administrator readmits it.
    let takes_part = !is_dead(world, node);
    let garbage =
        world.garbage_on(node).filter(|row| !is_withdrawn(&row.value)).map(|row| Garbage {
            pool: row.value.pool.clone(),
            volume_uid: row.value.volume_uid.clone(),
            image_digest: row.value.image_digest.clone(),
            snapshot_uid: row.value.snapshot_uid.clone(),
            shared_uid: row.value.shared_uid.clone(),
            replica_domain_uid: row.value.replica_domain_uid.clone(),
        });
    DesiredPart {
        key: String::new(),
        domains: Vec::new(),
        volumes: world
            .left_on(node)
            .map(|volume| owned(world, node, &volume.value))
            .chain(transfer::source_volumes(world, node))
            .collect(),
        snapshots: relocate::wanted(world, node),
        garbage: garbage.filter(|_| takes_part).collect(),
        jobs: [
            jobs::desired(world, node),
            blocklist::desired(world, node),
            subnets::desired(world, node),
        ]
        .concat(),
        routes: Vec::new(),
        replicas: Vec::new(),
        bases: Vec::new(),
        images: image_copies::wanted(world, node),
        copy_bandwidth_max: world.nodes.get(node).map_or(0, |row| row.value.copy_bandwidth_max),
        kernel: world
            .nodes
            .get(node)
            .filter(|row| is_paravirtual(&row.value))
            .and_then(|_| world.paravirtual_kernel()),
    }
}

fn is_dead(world: &World, node: &NodeId) -> bool {
    world.nodes.get(node).is_some_and(|row| row.value.state() == NodeState::Dead)
}

/// Routes are in the domain's part, so that they change in the same message as its owner.
fn part(world: &World, node: &NodeId, domain: &DomainRecord) -> Part {
    if is_dead(world, node) {
        return Part::default();
    }
    let replica = replica::desired::wanted(world, node, domain);
    let bases = bases::wanted(world, node, domain);
    if has_copy_on(domain, node) && world.desired_domain(node, &domain.id()).is_none() {
        return Part { replica, bases, ..Part::default() };
    }
    Part {
        routes: world.routes(node, domain),
        replica,
        bases,
        ..assignment_and_volumes(world, node, domain)
    }
}

fn assignment_and_volumes(world: &World, node: &NodeId, domain: &DomainRecord) -> Part {
    if domain.failover.is_some() {
        return Part::default();
    }
    // The destination must remove earlier copies before it receives the assignment.
    let clears = |m: &Migration| m.stage() == MigrationStage::Clearing && m.to == node.as_str();
    if domain.migration.as_deref().is_some_and(clears) {
        return Part::default();
    }
    let migration = domain.migration.as_deref();
    let changes_pool =
        |volume: &VolumeRecord| migration.is_some_and(|m| m.new_uids.contains_key(&volume.uid));
    if let Some(source) = copied_from(world, domain, node) {
        let copies = world.volumes_of(domain).map(|row| &row.value).map(|volume| {
            let here = wanted(world, node, &on_node(migration, volume, node.as_str()));
            let copy_source = changes_pool(volume).then(|| VolumeSource {
                pool: volume.pool.clone(),
                volume_uid: volume.uid.clone(),
                snapshot_uid: String::new(),
            });
            match stays(domain, volume) {
                true => here,
                false => WantedVolume {
                    create: true,
                    copy_from: source.clone(),
                    copy_source,
                    replica: replica::desired::migration_source(world, domain, volume),
                    similar_image: similar_image(world, node, domain, volume),
                    bandwidth_max: migration
                        .and_then(|m| m.limits)
                        .map_or(0, |limits| limits.bandwidth_max),
                    ..here
                },
            }
        });
        return Part { volumes: copies.collect(), ..Part::default() };
    }
    let Some(mut assignment) = assignment(domain, node.as_str()) else { return Part::default() };
    assignment.interfaces = world.assigned_interfaces(domain);
    if let Some(Role::Owner(owner)) = &mut assignment.role {
        owner.end_at_reboot |= world.unmitigated_by(domain).is_some();
    }
    if let Some(spec) = assignment.spec.as_mut().filter(|_| !world.firewalls_of(domain).is_empty())
    {
        let own = spec.firewall.clone().unwrap_or_default();
        assignment.recovery.get_or_insert_default().own_firewall = Some(own);
        world.merge_firewalls(domain, &mut spec.firewall);
    }
    for (_, row) in world.disks_of(domain).filter(|(_, row)| row.value.owner.is_some()) {
        assignment.recovery.get_or_insert_default().tenant_volumes.push(row.value.uid.clone());
    }
    assignment.recovery.get_or_insert_default().resources = resources::of(world, domain);
    for removed in domain.removed_interfaces.iter().rev() {
        if !assignment.interfaces.is_empty() {
            let index = assignment.interfaces.len().min(removed.index as usize);
            assignment.interfaces.insert(index, Default::default());
        }
    }
    assignment.guest_metadata = world.guest_metadata(domain);
    for nic in assignment.spec.iter_mut().flat_map(|spec| &mut spec.interfaces) {
        // A route through the interface itself lets it forward. The agent does not give it to the guest.
        if let Some(network) = world.network(&nic.network) {
            nic.routes.clone_from(&network.routes);
        }
    }
    if assignment.isolated {
        block_new_connections(&mut assignment);
    }
    assignment.trace_parent = world.span_of(&domain.operation);
    let comes = matches!(assignment.role, Some(Role::Incoming(_)));
    // A volume that is being detached is the domain's until the guest has released it.
    let (stay, go): (Vec<_>, Vec<_>) =
        world.disks_of(domain).partition(|(_, volume)| !volume.value.detaching);
    assignment.disks.extend(stay.into_iter().map(|(disk, row)| AssignedDisk {
        copied: changes_pool(&row.value),
        ..assigned(disk, &on_node(migration, &row.value, node.as_str()))
    }));
    let goes = |disk: &Disk| go.iter().any(|(other, _)| *other == Some(disk));
    assignment.spec.iter_mut().for_each(|spec| spec.disks.retain(|disk| !goes(disk)));
    if let Some(disk) = world.rescue_of(domain) {
        assignment.rescue = true;
        rescue_seed::apply(&mut assignment, &disk.value.rescue_password_hash);
        // Otherwise a rescue system would escape the plan's I/O limits.
        if let [rescue, first, ..] = &mut assignment.disks[..] {
            rescue.limits = first.limits;
        }
        // The rescue disk is `xvda`, and the domain's own follow it.
        assignment.disks.iter_mut().for_each(|disk| disk.xen_device.clear());
    }
    let memory = world.memory_of(domain).filter(|_| !comes);
    assignment.memory = memory.map(|volume| assigned(None, &volume.value));
    let volumes = world.volumes_of(domain).map(|row| on_node(migration, &row.value, node.as_str()));
    let volumes = volumes.map(|volume| match comes {
        true => arriving(world, node, domain, &volume),
        false => owned(world, node, &volume),
    });
    let volumes = volumes.chain(transfer::destination_volumes(world, domain));
    Part { assignment: Some(assignment), volumes: volumes.collect(), ..Part::default() }
}

/// Limits the harm if the agent of an isolated domain's node is downgraded: it ignores `isolated`,
/// but applies these rules.
fn block_new_connections(assignment: &mut Assignment) {
    let drops = [FirewallDirection::Outgoing, FirewallDirection::Incoming].map(|direction| {
        let (direction, action) = (direction.into(), FirewallAction::Drop.into());
        FirewallRule { direction, action, ..FirewallRule::default() }
    });
    let count = assignment.spec.as_ref().map_or(0, |spec| spec.interfaces.len());
    assignment.interfaces.resize_with(count, Default::default);
    assignment.interfaces.iter_mut().for_each(|nic| nic.provider_rules = drops.to_vec());
}

/// The source agent's address, if the node is the destination of the domain's cold migration.
fn copied_from(world: &World, domain: &DomainRecord, node: &NodeId) -> Option<String> {
    let m = domain.migration.as_ref().filter(|m| m.to == node.as_str())?;
    if m.stage() != MigrationStage::ColdCopying || domain.state() == DomainState::Deleting {
        return None;
    }
    let source = world.nodes.get(&m.source_id());
    Some(source.map(|row| row.value.address.clone()).unwrap_or_default())
}

fn snapshot(snapshot: &SnapshotRecord) -> WantedSnapshot {
    let part = |part: &SnapshotPart| WantedSnapshotPart {
        uid: part.uid.clone(),
        volume_uid: part.volume_uid.clone(),
        pool: part.pool.clone(),
        copy_from: None,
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
            // The volume predates stored serial numbers.
            "" => serial(&volume.uid),
            stored => stored.to_owned(),
        },
        slot: volume.slot,
        uefi_variables: disk.is_some_and(|disk| disk.uefi_variables),
        xen_device: disk.map(|disk| disk.xen_device.clone()).unwrap_or_default(),
        copied: false,
        cd_drive: disk.map_or(0, |disk| disk.cd_drive),
        bus: disk.map_or(0, |disk| disk.bus),
        guest_serial: disk.map(|disk| disk.serial.clone()).unwrap_or_default(),
    }
}

fn owned(world: &World, node: &NodeId, volume: &VolumeRecord) -> WantedVolume {
    let mut create = volume.state() == VolumeState::Creating;
    if !volume.copy_of.is_empty() {
        let here = wanted(world, node, volume);
        let Some(source) = world.volumes.get(&volume.copy_of).map(|row| &row.value) else {
            return here;
        };
        let holder = world.nodes.get(&source.node_id());
        let copy_from = holder.map(|row| row.value.address.clone()).unwrap_or_default();
        let (pool, volume_uid) = (source.pool.clone(), source.uid.clone());
        let copy_source = Some(VolumeSource { pool, volume_uid, snapshot_uid: String::new() });
        return WantedVolume {
            create: create && !copy_from.is_empty(),
            copy_from,
            copy_source,
            ..here
        };
    }
    let mut backup = None;
    if create && !volume.backup.is_empty() {
        backup =
            world.backups.get(&volume.backup).and_then(|row| target::location(world, &row.value));
        // Without a source that it understands, an agent would create a blank volume.
        create = backup.is_some() && world.supports(node.as_str(), AgentFeature::Backups);
    }
    create &= volume.replica.is_none() || world.supports(node.as_str(), AgentFeature::Replicas);
    // Match by digest, because the image name may have been reused.
    let images =
        world.images.values().filter(|row| create && row.value.digest == volume.image_digest);
    let holders: BTreeSet<&String> = images.flat_map(|row| &row.value.nodes).collect();
    let addresses = holders.into_iter().filter_map(|node| world.nodes.get(&NodeId::trusted(node)));
    WantedVolume {
        create,
        backup_disk: if backup.is_some() { volume.backup_disk.clone() } else { String::new() },
        backup,
        replica: volume.replica.as_deref().filter(|_| create).cloned(),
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

/// The desired volume on a live migration's destination: either a new volume to copy into, or a
/// shared volume that is opened after the source closes it.
fn arriving(
    world: &World,
    node: &NodeId,
    domain: &DomainRecord,
    volume: &VolumeRecord,
) -> WantedVolume {
    let stage = domain.migration.as_ref().map(|m| m.stage());
    let create = stage == Some(MigrationStage::Preparing) && !stays(domain, volume);
    let replica = replica::desired::migration_source(world, domain, volume);
    let similar_image = similar_image(world, node, domain, volume);
    WantedVolume { create, replica, similar_image, ..wanted(world, node, volume) }
}

/// Set if a migration's destination may create the volume from a base or an image.
fn similar_image(
    world: &World,
    node: &NodeId,
    domain: &DomainRecord,
    volume: &VolumeRecord,
) -> Option<String> {
    let migration = domain.migration.as_deref().filter(|m| m.uses_bases);
    let pool = &on_node(Some(migration?), volume, node.as_str()).pool;
    let is_local = world.shared_uid(node.as_str(), pool).is_empty();
    (is_local && domain.replication.is_none()).then(|| bases::similar_image(volume))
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

/// A domain's assignment without its disks; `None` if the domain does not belong on the node.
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
        boot_from_cd: domain.boot_from_cd,
    })
}

/// The source's instructions. They are sent from when the destination listens until the migration
/// ends, so that a restarted agent receives them again.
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
        interfaces: crate::model::removed_interfaces::with_removed(domain),
        ..spec
    });
    let port_speed = domain.contract.as_ref().map_or(0, |contract| contract.bits_per_second);
    if let Some(spec) = spec.as_mut().filter(|_| port_speed != 0) {
        let firewall = spec.firewall.get_or_insert_default();
        firewall.bits_per_second = lower_limit(firewall.bits_per_second, port_speed);
    }
    // A resumed guest needs the machine type that it booted in. So does a system that has only ever
    // booted through firmware: it may identify its network interface by PCI address.
    let goes_on = matches!(role, Role::Incoming(_)) || has_memory(domain);
    let mut direct_command_line = None;
    if let Some(spec) = spec.as_mut()
        && domain.firmware != 0
        && (goes_on || stays_with_firmware(domain, spec))
    {
        let own = spec.boot.take().unwrap_or_default();
        spec.boot = Some(Boot { firmware: domain.firmware, order: own.order, ..Boot::default() });
        let has_drives =
            drover_types::MachineVersion::from(domain.machine_version).has_pc_devices();
        direct_command_line = (has_drives && own.firmware == 0).then_some(own.command_line);
    }
    Assignment {
        guest_metadata: None,
        uid: domain.uid.clone(),
        name: domain.name(),
        epoch,
        spec,
        outgoing,
        role: Some(role),
        disks: Vec::new(),
        interfaces: Vec::new(),
        rescue: false,
        recovery: Some(metadata::of(domain)),
        memory: None,
        seed_slot: domain.seed_slot,
        seed_bus: domain.seed_bus,
        instance_id: domain.instance_id.clone(),
        password_hashes: domain.password_hashes.clone(),
        ignores_user_data_passwords: domain.ignores_user_data_passwords,
        cpu: domain.cpu.clone(),
        cpu_name: domain.cpu_name.clone(),
        machine_version: domain.machine_version,
        boot_size: domain.boot_size,
        lease_generation: domain.lease_generation,
        operation: domain.operation.clone(),
        trace_parent: String::new(),
        generation_id: domain.generation_id.clone(),
        clock_offset_seconds: domain.clock_offset_seconds,
        cpu_credits_full_seconds: domain.cpu_credits_full_seconds,
        direct_command_line,
        isolated: is_isolated(domain),
    }
}

/// Whether the boot method is auto-detected and the domain has only ever booted through firmware.
fn stays_with_firmware(domain: &DomainRecord, spec: &DomainSpec) -> bool {
    let is_chosen = |boot: &Boot| !boot.kernel.is_empty() || boot.firmware != 0;
    !spec.boot.as_ref().is_some_and(is_chosen) && !domain.has_booted_directly && !is_rescued(domain)
}
