//! Updates the rows of a domain and its volumes from the report of the node that has it.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{AssignedDisk, Assignment};
use drover_proto::v1::{
    Boot, Disk, DomainSpec, DomainState, EventSeverity, PowerState, VolumeState,
};
use drover_types::{DomainId, ImageId, Reason, VolumeId};

use super::reports::{
    ReportedDomain, ReportedDomains, is_absent, is_unconfirmed, mark_absent, warning,
};
use super::{metadata, resources};
use crate::model::{
    AgentFeature, Collection, DomainRecord, SnapshotRecord, VolumeRecord, is_rescued,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::ownership;
use crate::workflows::base::time::{ms, timestamp};
use crate::workflows::domain::rescue_seed;

/// The writes that make the rows agree with the report; empty when they do.
pub(super) fn adopt(
    cx: &Context<'_>,
    all: &ReportedDomains<'_>,
    found: &ReportedDomain<'_>,
) -> Txn {
    let Ok(id) = DomainId::from_name(found.name()) else { return Txn::new() };
    let (uid, row) = (&found.report.uid, cx.world.domains.get(&id));
    match row {
        Some(row) if row.value.uid != *uid => {
            let is_deleted =
                is_unconfirmed(cx, &row.value) && !all.contains_key(row.value.uid.as_str());
            // Otherwise both exist, and this one stays on its node as an orphan.
            return if is_deleted { forget(cx, row) } else { Txn::new() };
        }
        // An old copy on a node that returns late.
        Some(row) if !is_unconfirmed(cx, &row.value) && found.epoch() <= row.value.epoch => {
            return Txn::new();
        }
        _ => {}
    }
    let mut domain = row.map(|row| row.value.clone()).unwrap_or_else(|| DomainRecord {
        id: id.as_str().to_owned(),
        uid: uid.clone(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        desired_power: PowerState::Running.into(),
        state: DomainState::Lost.into(),
        has_dotted_image_names: true,
        ..DomainRecord::default()
    });
    ownership::found(&mut domain, found.node, found.epoch(), found.greatest);
    domain.left_on.retain(|node| node != found.node.as_str());
    let mut txn = Txn::new();
    match &found.report.assignment {
        Some(assignment) => {
            let own = rescue_seed::revert(assignment, &domain);
            let is_old_agent =
                !cx.world.supports(found.node.as_str(), AgentFeature::WholeContracts);
            take_assignment(&mut domain, &own, is_old_agent);
            txn = write_volumes(cx, all, &domain, assignment);
            if let Some(stored) = &assignment.recovery {
                metadata::separate_firewalls(cx.world, &mut domain, stored);
            }
            txn = txn.and(resources::restore(cx, all, &mut domain, assignment));
        }
        None if found.runs() => {
            domain.set_desired_power(PowerState::Running);
            metadata::infer(&mut domain);
        }
        None => {}
    }
    let (node, now) = (found.node.name(), metadata::summary(cx.world, &domain));
    let Some(row) = row else {
        let message = format!("found on {node}, and not in the backup: {now}");
        let event = warning(cx, &domain, Reason::DomainFound, message);
        return txn.absent::<DomainRecord>(id.as_str()).put(&domain).put(&event);
    };
    let before = metadata::summary(cx.world, &row.value);
    if before != now {
        let message = format!(
            "the backup has \"{before}\", but the state on {node} is \"{now}\" and applies: compare it with \
             the billing system"
        );
        txn = txn.put(&warning(cx, &domain, Reason::ContractRecovered, message));
    }
    if row.value == domain { txn } else { txn.unchanged(row).put(&domain) }
}

/// Removes the rows of a deleted domain whose name was reused, and no data. The new domain gets its
/// row in a later transaction: an overwritten row would pass the old domain's operations on to the
/// new tenant (I8).
fn forget(cx: &Context<'_>, row: &Versioned<DomainRecord>) -> Txn {
    let mut txn = Txn::new().unchanged(row).delete::<DomainRecord>(row.value.id.clone());
    for snapshot in cx.world.snapshots_of(&row.value) {
        txn = txn.delete::<SnapshotRecord>(snapshot.value.id.clone());
    }
    for volume in
        cx.world.volumes_of(&row.value).filter(|volume| volume.value.domain == row.value.id)
    {
        txn = match volume.value.owner {
            Some(_) => txn.put(&detached(cx, &volume.value, &row.value.node)),
            None => txn.delete::<VolumeRecord>(volume.value.id.clone()),
        };
    }
    let message = "it was deleted after the backup, and another domain has its name".to_owned();
    txn.put(&cx.event(
        EventSeverity::Warning,
        row.value.id().name(),
        Reason::DomainNotFound,
        message,
    ))
}

fn take_assignment(domain: &mut DomainRecord, assignment: &Assignment, is_old_agent: bool) {
    match &assignment.role {
        Some(Role::Owner(owner)) => {
            domain.desired_power = owner.power;
            domain.boot_from_cd = owner.boot_from_cd;
            domain.start_generation = domain.start_generation.max(owner.start_generation);
            let grace =
                owner.grace_period.and_then(|grace| std::time::Duration::try_from(grace).ok());
            domain.grace_ms = ms(grace.unwrap_or_default());
            if !owner.end_at_reboot {
                (domain.next_vcpus, domain.next_memory_bytes) = (0, 0);
            }
        }
        // The controllers were lost at the end of a live migration.
        Some(Role::Incoming(_)) => domain.set_desired_power(PowerState::Running),
        None => return,
    }
    if domain.generation_id != assignment.generation_id {
        take_firmware(domain, assignment);
    }
    domain.generation_id.clone_from(&assignment.generation_id);
    domain.instance_id.clone_from(&assignment.instance_id);
    domain.password_hashes.clone_from(&assignment.password_hashes);
    domain.ignores_user_data_passwords = assignment.ignores_user_data_passwords;
    domain.seed_slot = assignment.seed_slot;
    domain.seed_bus = assignment.seed_bus;
    domain.cpu.clone_from(&assignment.cpu);
    domain.cpu_name.clone_from(&assignment.cpu_name);
    domain.machine_version = assignment.machine_version;
    domain.boot_size = assignment.boot_size;
    domain.clock_offset_seconds = assignment.clock_offset_seconds;
    domain.lease_generation = assignment.lease_generation;
    let memory = assignment.memory.as_ref().map(|_| domain.id().memory_volume().to_string());
    domain.memory_volume = memory.unwrap_or_default();
    if assignment.rescue != is_rescued(domain) {
        domain.rescue_image = if assignment.rescue { "unknown".into() } else { String::new() };
    }
    if let Some(mut spec) = assignment.spec.clone() {
        // An assignment lacks labels and placement rules, and may override the boot method and the
        // port speed.
        let existing = domain.spec.take();
        domain.removed_interfaces =
            crate::model::removed_interfaces::take_removed(&mut spec.interfaces);
        let rest = existing.clone().unwrap_or_default();
        if let Some(firewall) = spec.firewall.as_mut().filter(|_| domain.contract.is_some()) {
            firewall.bits_per_second = rest.firewall.map_or(0, |firewall| firewall.bits_per_second);
        }
        let order = spec.boot.as_ref().map_or(0, |boot| boot.order);
        let boot = existing.map_or_else(|| spec.boot.clone(), |existing| existing.boot);
        // An older agent does not store the location.
        if is_old_agent && spec.location.is_empty() {
            spec.location = rest.location;
        }
        domain.spec = Some(DomainSpec {
            labels: rest.labels,
            placement: rest.placement,
            boot: boot.map(|boot| Boot { order, ..boot }),
            ..spec
        });
    }
    match &assignment.recovery {
        Some(stored) => metadata::apply(domain, stored, is_old_agent),
        None => metadata::infer(domain),
    }
}

/// The disks were reinstalled or restored after the backup, so its firmware may be another system's.
fn take_firmware(domain: &mut DomainRecord, assignment: &Assignment) {
    let Some(spec) = &mut domain.spec else { return };
    let assigned = assignment.spec.as_ref().and_then(|spec| spec.boot.as_ref());
    domain.firmware = assigned.map_or(0, |boot| boot.firmware);
    domain.has_booted_directly &= domain.firmware == 0;
    domain.firmware_reason.clear();
    // An assignment also names a firmware that was only detected.
    let is_detected = assignment.direct_command_line.is_some()
        || spec.boot.as_ref().is_some_and(|boot| !boot.command_line.is_empty());
    let chosen = if is_detected { 0 } else { domain.firmware };
    if chosen != 0 || spec.boot.is_some() {
        spec.boot.get_or_insert_default().firmware = chosen;
    }
}

fn write_volumes(
    cx: &Context<'_>,
    all: &ReportedDomains<'_>,
    domain: &DomainRecord,
    assignment: &Assignment,
) -> Txn {
    let id = domain.id();
    let [rescue, memory] = [id.rescue_volume(), id.memory_volume()]
        .map(|id| Disk { volume: id.name(), ..Disk::default() });
    let own = domain.spec.iter().flat_map(|spec| &spec.disks);
    let disks = assignment.rescue.then_some(&rescue).into_iter().chain(own).zip(&assignment.disks);
    let disks = disks.chain(assignment.memory.iter().map(|assigned| (&memory, assigned)));
    let mut volumes: Vec<_> =
        disks.filter_map(|(disk, assigned)| volume(cx, domain, disk, assigned)).collect();
    if let Some((disk, hash)) = volumes.first_mut().zip(rescue_seed::password_hash(assignment)) {
        disk.rescue_password_hash.clone_from(hash);
    }
    if let Some(stored) = &assignment.recovery {
        volumes.iter_mut().for_each(|volume| metadata::restore_owner(cx.world, volume, stored));
    }

    let mut txn = Txn::new();
    let before =
        cx.world.domains.get(&id).into_iter().flat_map(|row| cx.world.volumes_of(&row.value));
    for stored in before.map(|row| &row.value).filter(|stored| stored.domain == domain.id) {
        if volumes.iter().any(|volume| volume.id == stored.id) {
            continue;
        }
        let name = stored.name();
        txn = match name == rescue.volume || name == memory.volume || VolumeId::is_medium(&name) {
            true => txn.delete::<VolumeRecord>(stored.id.clone()),
            false => txn.put(&detached(cx, stored, &domain.node)),
        };
    }
    for volume in &volumes {
        let stored = cx.world.volumes.get(&volume.id);
        if !stored.is_some_and(|stored| {
            stored.value == *volume || is_taken(cx, all, &stored.value, domain)
        }) {
            txn = txn.put(volume);
        }
    }
    txn
}

/// Whether the volume is attached to another existing domain. A node's outdated assignment may
/// still list it.
fn is_taken(
    cx: &Context<'_>,
    all: &ReportedDomains<'_>,
    volume: &VolumeRecord,
    domain: &DomainRecord,
) -> bool {
    let owner = cx.world.domains.get(&volume.domain_id()).map(|row| &row.value);
    owner.is_some_and(|owner| {
        owner.id != domain.id
            && (all.contains_key(owner.uid.as_str()) || !is_unconfirmed(cx, owner))
    })
}

/// A volume that was detached after the backup, on the node that reports it.
fn detached(cx: &Context<'_>, volume: &VolumeRecord, otherwise: &str) -> VolumeRecord {
    let mut nodes = cx.world.nodes.keys().map(|node| node.as_str());
    let node = nodes.find(|node| cx.observed.holds(node, &volume.uid)).unwrap_or(otherwise);
    VolumeRecord {
        domain: String::new(),
        node: node.to_owned(),
        last_tenant: cx.world.owner(Collection::Domains, &volume.domain).to_owned(),
        slot: 0,
        detaching: false,
        ..volume.clone()
    }
}

fn volume(
    cx: &Context<'_>,
    domain: &DomainRecord,
    disk: &Disk,
    assigned: &AssignedDisk,
) -> Option<VolumeRecord> {
    let id = VolumeId::in_name(&disk.volume)?.to_owned();
    let stored = cx.world.volumes.get(&id).map(|row| &row.value);
    let stored = stored.filter(|stored| stored.uid == assigned.volume_uid).cloned();
    let mut volume = stored.unwrap_or_else(|| VolumeRecord {
        id,
        uid: assigned.volume_uid.clone(),
        image: ImageId::in_name(&disk.image).unwrap_or_default().to_owned(),
        create_time: domain.create_time,
        ..VolumeRecord::default()
    });
    volume.domain.clone_from(&domain.id);
    volume.node.clear();
    volume.pool.clone_from(&assigned.pool);
    let reported =
        cx.observed.volume(&domain.node, &volume.uid).map_or(0, |report| report.size_bytes);
    volume.size_bytes = volume.size_bytes.max(disk.size_bytes).max(reported);
    volume.serial.clone_from(&assigned.serial);
    (volume.slot, volume.detaching) = (assigned.slot, false);
    volume.temporary |= disk.read_only && volume.id == domain.id().backup_volume().as_str();
    volume.temporary |= disk.cdrom && VolumeId::is_medium(&disk.volume);
    // The guest may have written to it since.
    volume.blank = false;
    if is_absent(cx, &domain.node, &volume) {
        return Some(mark_absent(volume));
    }
    volume.set_state(VolumeState::Ready);
    volume.state_reason.clear();
    Some(volume)
}
