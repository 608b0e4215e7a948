//! Attaches volumes to a domain and detaches them.
//!
//! For a stopped domain this is one transaction. For a running one, `hotplug` waits for the guest.

use drover_proto::v1::{Disk, DiskBus, DiskLimits, EventSeverity, OperationKind, VolumeState};
use drover_types::{DomainId, ImageId, Reason, VolumeId, XenDisk};

use super::devices::{self, Arrival};
use super::{cd_drives, hotplug, replica, uefi, volume_move};
use crate::model::{DomainRecord, VolumeRecord, is_rescued, scsi_serial};
use crate::scheduler::PoolNeeds;
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_etag, check_not_importing, known_domain};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::volumes::{check_unused, known_volume};
use crate::workflows::storage::{content, space, stranded};

/// Options for attaching a volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct AttachOptions {
    /// The guest may not write to it.
    pub read_only: bool,
    /// Validated I/O limits.
    pub limits: Option<DiskLimits>,
    /// The volume is an installation ISO.
    pub cdrom: bool,
    /// The validated CD drive for it, or 0 for the first empty one.
    pub cd_drive: u32,
    /// If unspecified, a disk follows the first one.
    pub bus: DiskBus,
}

/// Attaches a volume as the last disk of a running or stopped domain on the same node.
///
/// # Errors
/// The volume or domain does not exist; the etag is stale; the volume is not READY or is in use;
/// the domain is busy, in a transitional state, on another node, or at its disk limit.
pub fn attach_volume(
    cx: &Context<'_>,
    id: &VolumeId,
    domain: &DomainId,
    how: &AttachOptions,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = known_volume(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    known_domain(cx, domain)?;
    check_unused(cx, id, row)?;
    attach_unused(cx, row, domain, how)
}

/// Like [`attach_volume`], for a detached volume that no other operation uses.
pub(crate) fn attach_unused(
    cx: &Context<'_>,
    row: &Versioned<VolumeRecord>,
    domain: &DomainId,
    how: &AttachOptions,
) -> Result<Txn, Refusal> {
    let id = row.value.id();
    let refuse = |reason, message| Err(Refusal::precondition(id.name(), reason, message));
    if row.value.state() != VolumeState::Ready {
        let message = format!("{} has failed: {}", id.name(), row.value.state_reason);
        return refuse(Reason::VolumeNotReady, message);
    }
    let (owner, runs) = hotplug::owner(cx, domain)?;
    check_owner(cx, &row.value, &owner.value)?;
    let bus = match how.bus {
        DiskBus::Virtio if scsi_serial(&row.value).is_some() => DiskBus::Virtio,
        bus => choose_bus(cx, &owner.value, runs, bus)?,
    };
    let (here, there) = (&row.value.node, &owner.value.node);
    if here != there && !cx.world.is_shared(&row.value.pool, here, there) {
        if cx.is_lost(here) {
            let message = format!(
                "{} is on nodes/{here}, which is unreachable: try again when the node is READY",
                id.name()
            );
            return refuse(Reason::OtherNode, message);
        }
        if row.value.owner.is_some() && !how.read_only && how.limits.is_none() {
            check_disk_count(&owner.value)?;
            return volume_move::begin(cx, row, owner, bus);
        }
        let message = format!(
            "{} is on nodes/{here}, but {} is on nodes/{there}: migrate the {}domain to \
             nodes/{here} first",
            id.name(),
            domain.name(),
            if runs { "" } else { "stopped " }
        );
        return refuse(Reason::OtherNode, message);
    }
    check_disk_count(&owner.value)?;
    let (mut record, mut volume) = (owner.value.clone(), row.value.clone());
    let cd_drive = if how.cdrom { cd_drives::choose(cx, &record, how.cd_drive)? } else { 0 };
    add_disk(cx, &mut record, &mut volume, &AttachOptions { cd_drive, bus, ..*how });
    let growth =
        PoolNeeds::from_iter((!how.cdrom).then(|| (volume.pool.clone(), volume.size_bytes)));
    space::check_attachment(cx, &owner.value, &growth)?;
    let reserve = |txn| replica::place::reserve_growth(cx, txn, &owner.value, growth);
    if runs {
        return reserve(hotplug::begin(
            cx,
            OperationKind::AttachVolume,
            (row, volume),
            owner,
            record,
        ));
    }
    let mut txn = attachment_txn(cx, row, &volume, owner, &record, Reason::VolumeAttached);
    if how.cdrom {
        txn = content::forget_blank(cx, txn, &owner.value);
    }
    reserve(txn)
}

/// Checks the requested bus. It becomes unspecified if the disk would get it anyway, because a stored
/// request needs cluster version 24.
fn choose_bus(
    cx: &Context<'_>,
    domain: &DomainRecord,
    runs: bool,
    bus: DiskBus,
) -> Result<DiskBus, Refusal> {
    if bus.is_virtio() {
        let first = domain.spec.as_ref().and_then(|spec| spec.system_disk());
        let is_default = first.is_none_or(|first| (first.bus, first.next_bus) == (0, 0));
        return Ok(if is_default { DiskBus::Unspecified } else { bus });
    }
    let mut after = domain.clone();
    after.spec.get_or_insert_default().disks.push(Disk { bus: bus.into(), ..Disk::default() });
    let arrival = if runs { Arrival::HotPlug } else { Arrival::NextStart };
    devices::admit(cx, &after, arrival, ("bus", bus.as_str_name()))?;
    Ok(bus)
}

/// A tenant's volume stays with its tenant, and in its location.
pub(crate) fn check_owner(
    cx: &Context<'_>,
    volume: &VolumeRecord,
    domain: &DomainRecord,
) -> Result<(), Refusal> {
    let location = |node: &str| cx.world.sales.location_of(&cx.node(node)?.value);
    let expected = match &volume.owner {
        Some(owner) if owner.tenant != crate::model::tenant_of(domain) => {
            "a domain of the volume's tenant"
        }
        Some(_) if location(&volume.node) != location(&domain.node) => {
            "a domain in the volume's location"
        }
        _ => return Ok(()),
    };
    Err(drover_types::Rejection::new(domain.name(), expected).at("domain").into())
}

/// Refuses a domain that can have no further disk.
pub(crate) fn check_disk_count(domain: &DomainRecord) -> Result<(), Refusal> {
    let (disks_max, remedy) = hotplug::disks_max(domain, is_rescued(domain));
    let count = domain.spec.as_ref().map_or(0, |spec| uefi::disks_of_guest(&spec.disks));
    if count < disks_max {
        return Ok(());
    }
    let subject = domain.name();
    let remedy =
        remedy.map(|text| format!("; {text}, from the domain's next start")).unwrap_or_default();
    let message =
        format!("{subject} already has the maximum of {count} disks: detach one first{remedy}");
    Err(Refusal::precondition(subject, Reason::TooManyDisks, message))
}

/// Makes a detached volume the domain's last disk. The caller writes both rows.
pub(crate) fn add_disk(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    volume: &mut VolumeRecord,
    how: &AttachOptions,
) {
    volume.slot = hotplug::free_slot(cx, domain);
    volume.domain.clone_from(&domain.id);
    volume.node.clear();
    // Another guest may have written to the volume.
    volume.blank = false;
    let spec = domain.spec.get_or_insert_default();
    let (bus, next_bus) = match spec.system_disk() {
        Some(first) if how.bus == DiskBus::Unspecified && !how.cdrom => (first.bus, first.next_bus),
        _ => (how.bus.stored().into(), 0),
    };
    let disks = &mut spec.disks;
    // If disks have explicit Xen names, the default name for this slot may be taken.
    let named: Vec<_> =
        disks.iter().filter_map(|disk| XenDisk::parse(&disk.xen_device).ok()).collect();
    let xen_device = XenDisk::first_free(&named).filter(|_| !named.is_empty());
    // Otherwise a tenant's volume would escape the plan's I/O limits.
    let of_plan = disks.first().filter(|_| volume.owner.is_some()).and_then(|first| first.limits);
    disks.push(Disk {
        xen_device: xen_device.map(|name| name.to_string()).unwrap_or_default(),
        volume: volume.name(),
        pool: volume.pool.clone(),
        size_bytes: volume.size_bytes,
        image: match volume.image.as_str() {
            "" => String::new(),
            image => ImageId::name_of(image),
        },
        read_only: how.read_only,
        limits: how.limits.or(of_plan),
        cdrom: how.cdrom,
        cd_drive: how.cd_drive,
        bus,
        next_bus,
        ..Disk::default()
    });
    if matches!(how.bus, DiskBus::Unspecified | DiskBus::Scsi) && !how.cdrom {
        devices::prefer_scsi(cx, domain, volume);
    }
}

/// Detaches a volume from a running or stopped domain. It stays on the node, unless it is an
/// attached backup or an ISO from InsertMedium.
///
/// # Errors
/// The volume does not exist or is not attached, the etag is stale, the domain is busy or being
/// imported, or the disk is the first of several or cannot be hot-unplugged.
pub fn detach_volume(cx: &Context<'_>, id: &VolumeId, etag: &str) -> Result<Txn, Refusal> {
    let row = known_volume(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let refuse = |reason, message| Err(Refusal::precondition(id.name(), reason, message));
    if row.value.domain.is_empty() {
        return refuse(Reason::NotAttached, format!("{} is not attached to a domain", id.name()));
    }
    let domain = row.value.domain_id();
    let (owner, runs) = hotplug::owner(cx, &domain)?;
    let place = check_removable(&owner.value, &row.value, runs)?;
    replica::check_detachable(cx, &owner.value, &row.value)?;
    let (mut record, name) = (owner.value.clone(), id.name());
    let mut volume = row.value.clone();
    volume.last_tenant = crate::model::tenant_of(&owner.value).to_owned();
    if runs {
        volume.detaching = true;
        return Ok(hotplug::begin(cx, OperationKind::DetachVolume, (row, volume), owner, record));
    }
    record.spec.get_or_insert_default().disks.remove(place);
    if volume.temporary {
        let event = cx.event(EventSeverity::Info, domain.name(), Reason::VolumeDetached, name);
        let txn = Txn::new().term_is(cx.term).unchanged(owner).put(&record).put(&event);
        return Ok(content::discard(cx, txn, &record.node, row));
    }
    volume.slot = 0;
    volume.domain.clear();
    // If the data was left on a dead node, the detached volume stays there. Other copies are removed.
    let holder = stranded::holder(cx, &owner.value, &row.value);
    holder.unwrap_or(&owner.value.node).clone_into(&mut volume.node);
    let txn = attachment_txn(cx, row, &volume, owner, &record, Reason::VolumeDetached);
    Ok(if holder.is_some() { content::discard_left(cx, txn, &row.value, holder) } else { txn })
}

/// Checks that the domain can do without this volume, and returns the index of its disk.
pub(super) fn check_removable(
    domain: &DomainRecord,
    volume: &VolumeRecord,
    runs: bool,
) -> Result<usize, Refusal> {
    check_not_importing(domain)?;
    let (name, owner) = (volume.name(), domain.name());
    let refuse = |reason, message| Err(Refusal::precondition(name.clone(), reason, message));
    let disks = domain.spec.as_ref().map_or(&[][..], |spec| &spec.disks);
    let Some(place) = disks.iter().position(|disk| disk.volume == name) else {
        let message = format!("{name} is the rescue disk of {owner}: end the rescue instead");
        return refuse(Reason::NotADisk, message);
    };
    if runs {
        hotplug::check_detachable(domain, volume, place)?;
    }
    // A domain that has only CDs can change the first, because firmware tries every drive.
    let only_media = disks.iter().all(|disk| disk.cd_drive != 0 || disk.uefi_variables);
    if place == 0 && disks.len() > 1 && !only_media {
        let message = format!("{name} is the first disk of {owner}: detach the others first");
        return refuse(Reason::FirstDisk, message);
    }
    Ok(place)
}

fn attachment_txn(
    cx: &Context<'_>,
    row: &Versioned<VolumeRecord>,
    volume: &VolumeRecord,
    owner: &Versioned<DomainRecord>,
    domain: &DomainRecord,
    reason: Reason,
) -> Txn {
    let (subject, message) = (domain.name(), volume.name());
    let event = cx.event(EventSeverity::Info, subject, reason, message);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(volume);
    txn.unchanged(owner).put(domain).put(&event)
}
