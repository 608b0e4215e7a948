//! Hot plug: attaches disks to a running domain and detaches them.
//!
//! The rows are updated first: an attached volume is added to the domain's disks, and a detached
//! one is marked and left out of the desired state. The operation then waits until the VMM has
//! attached or released the disk, and reverts the rows on failure. If the guest reacts late, the
//! agent reconciles the VMM's disks with the rows.

use drover_proto::v1::{
    DomainSpec, DomainState, EventSeverity, OperationError, OperationKind, OperationState,
    Platform, PowerState,
};
use drover_types::{DISKS_MAX, DomainId, MachineVersion, Reason, Rejection};

use super::changes::DomainUpdate;
use super::uefi::disks_of_guest;
use crate::model::{DomainRecord, FIRST_HOT_PLUG_SLOT, VolumeRecord, is_at_rest, serial_of};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    error, hold, new_operation, resource_is_gone, state_after,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{discard, not_saved};

/// PCI slots for disks. Built-in devices and [`low_slots`] come before them, and the seed disk after.
pub(crate) const SLOTS: std::ops::RangeInclusive<u32> = FIRST_HOT_PLUG_SLOT..=30;
/// The seed disk's slot.
pub(super) const SEED_SLOT: u32 = 31;
/// The hot-plug timeout, which allows for a busy guest or a brief agent outage.
pub(crate) const PLUG_WAIT_MS: i64 = 60_000;

/// The rescue disk, the entropy device, the guest agent's port and the balloon.
const BUILT_IN_DEVICES: usize = 4;

/// The machine version whose limits apply to the disks. Xen's disk names allow no further slots.
fn disk_version(spec: &DomainSpec, machine: MachineVersion) -> MachineVersion {
    if spec.platform() == Platform::Xen { MachineVersion::FIRST } else { machine }
}

/// The further slots of machine version 6, which are used only when all others are taken. They follow
/// the devices without a slot of their own, which begin at slot 2 and skip those of other interfaces.
fn low_slots(spec: &DomainSpec, machine: MachineVersion) -> std::ops::Range<u32> {
    let unplaced = spec.interfaces.iter().filter(|nic| nic.has_default_slot());
    let devices = BUILT_IN_DEVICES + unplaced.map(|nic| 1 + nic.slot_gap as usize).sum::<usize>();
    let mut free = (2..).filter(|slot| spec.interfaces.iter().all(|nic| nic.root_slot() != *slot));
    let first = u32::from(disk_version(spec, machine).first_hot_plug_slot());
    free.nth(devices).unwrap_or(first).max(first)..FIRST_HOT_PLUG_SLOT
}

/// The specification with the interfaces that the guest's machine still has.
fn running_spec(domain: &DomainRecord) -> DomainSpec {
    let interfaces = crate::model::removed_interfaces::with_removed(domain);
    let platform = domain.spec.as_ref().map_or(0, |spec| spec.platform);
    DomainSpec { interfaces, platform, ..DomainSpec::default() }
}

/// The most disks that a guest can have, and the remedy if a newer machine version allows more. The
/// UEFI variables need a slot too.
fn limit(spec: &DomainSpec, machine: MachineVersion, is_rescued: bool) -> (usize, Option<String>) {
    let version = disk_version(spec, machine);
    let is_free = |slot: &u32| spec.interfaces.iter().all(|nic| nic.root_slot() != *slot);
    let slots = SLOTS.chain(low_slots(spec, machine)).filter(is_free).count();
    let beside_seed = version.block_disks_max() - 1 - usize::from(is_rescued);
    let is_old = !version.has_many_disks() && spec.platform() != Platform::Xen;
    let remedy = is_old.then(|| format!("machine version 6 allows {DISKS_MAX}"));
    (version.disks_max().min(beside_seed).min(slots - 1), remedy)
}

/// Like [`limit`], for a domain that exists.
pub(crate) fn disks_max(domain: &DomainRecord, is_rescued: bool) -> (usize, Option<String>) {
    limit(&running_spec(domain), domain.machine_version.into(), is_rescued)
}

/// Refuses a new domain whose disks are too many, together with `further` ones that it is to get.
pub(crate) fn check_new_disks(
    cx: &Context<'_>,
    spec: &DomainSpec,
    further: usize,
) -> Result<(), Refusal> {
    let (most, remedy) = limit(spec, cx.world.machine_version(), false);
    let count = disks_of_guest(&spec.disks) + further;
    if count <= most {
        return Ok(());
    }
    let remedy = remedy.map(|text| format!(" ({text})")).unwrap_or_default();
    Err(Rejection::new(count.to_string(), format!("at most {most}{remedy}"))
        .at("domain.spec.disks")
        .into())
}

/// The slot of a new domain's disk, which leaves out the slots of its interfaces.
pub(super) fn slot_at(spec: &DomainSpec, index: usize) -> u32 {
    let is_free = |slot: &u32| spec.interfaces.iter().all(|nic| nic.root_slot() != *slot);
    SLOTS.chain(low_slots(spec, MachineVersion::LATEST)).filter(is_free).nth(index).unwrap_or(0)
}

/// Finds a free disk slot. Prefers one after all used slots, so that the guest enumerates the disk
/// last; otherwise reuses a vacated slot.
pub(super) fn free_slot(cx: &Context<'_>, domain: &DomainRecord) -> u32 {
    let last = cx.world.volumes_of(domain).map(|row| row.value.slot).max().unwrap_or(0);
    let behind = SLOTS.filter(|slot| *slot > last);
    let slot = behind.chain(SLOTS).find(|slot| !is_taken(cx, domain, *slot));
    slot.or_else(|| free_low_slot(cx, domain)).unwrap_or(0)
}

/// A free one of the [`low_slots`]. The highest is furthest from the built-in devices.
fn free_low_slot(cx: &Context<'_>, domain: &DomainRecord) -> Option<u32> {
    let slots = low_slots(&running_spec(domain), domain.machine_version.into());
    slots.rev().find(|slot| !is_taken(cx, domain, *slot))
}

/// Whether a disk or an interface of the domain has this slot.
pub(super) fn is_taken(cx: &Context<'_>, domain: &DomainRecord, slot: u32) -> bool {
    cx.world.volumes_of(domain).any(|row| row.value.slot == slot)
        || crate::model::removed_interfaces::with_removed(domain)
            .iter()
            .chain(crate::model::removed_interfaces::parked(domain))
            .any(|nic| nic.root_slot() == slot)
}

/// Looks up a domain for an attach or detach, and returns whether it is running.
///
/// # Errors
/// The domain does not exist, or is busy, saved, starting or stopping.
pub(crate) fn owner<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<(&'a Versioned<DomainRecord>, bool), Refusal> {
    let row = require_idle_domain(cx, id)?;
    let domain = &row.value;
    not_saved(domain)?;
    if is_at_rest(domain) {
        return Ok((row, false));
    }
    let runs = domain.state() == DomainState::Running
        && domain.migration.is_none()
        && domain.desired_power() == PowerState::Running;
    if !runs {
        return Err(wrong_state(id, domain, "wait until it is RUNNING, or stop it first"));
    }
    Ok((row, true))
}

/// Checks that a disk can be detached while the domain runs.
///
/// # Errors
/// The guest boots from it, or it has no slot of its own.
pub(super) fn check_detachable(
    domain: &DomainRecord,
    volume: &VolumeRecord,
    place: usize,
) -> Result<(), Refusal> {
    let boot = domain.spec.as_ref().and_then(|spec| spec.boot.as_ref());
    let boots_from_disk = boot.is_none_or(|boot| boot.kernel.is_empty());
    let (subject, name) = (volume.name(), domain.name());
    let refuse = |reason, why: String| Err(Refusal::precondition(subject.clone(), reason, why));
    if place == 0 && boots_from_disk {
        return refuse(
            Reason::BootDisk,
            format!("{name} boots from {subject}: stop the domain first"),
        );
    }
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    if disks.clone().any(|disk| disk.uefi_variables && disk.volume == subject) {
        let why = format!("{subject} stores the UEFI variables of {name}: stop the domain first");
        return refuse(Reason::UefiVariables, why);
    }
    if volume.slot == 0 {
        let why = "was attached without hot-plug support";
        return refuse(Reason::NoSlot, format!("{subject} {why}: stop {name} first"));
    }
    Ok(())
}

/// Writes the desired state, and begins the operation that waits for it.
pub(super) fn begin(
    cx: &Context<'_>,
    kind: OperationKind,
    (row, volume): (&Versioned<VolumeRecord>, VolumeRecord),
    owner: &Versioned<DomainRecord>,
    domain: DomainRecord,
) -> Txn {
    let target = domain.name();
    let mut operation = new_operation(cx, kind, target, PLUG_WAIT_MS);
    operation.volume.clone_from(&volume.id);
    operation.status_message = format!("waiting for nodes/{}", domain.node);
    hold(cx, Txn::new().unchanged(row).put(&volume), owner, domain, operation).txn
}

/// Succeeds when the domain's VMM has attached or released the disk, or when the domain has
/// stopped.
pub(crate) fn step(update: &mut DomainUpdate<'_>, kind: OperationKind) {
    match advance(update, kind == OperationKind::AttachVolume) {
        None => {}
        Some(Ok(())) => update.end(OperationState::Succeeded, None),
        Some(Err(why)) => update.end(state_after(&why), Some(why)),
    }
}

/// Completes or reverts the change of the operation's volume. `None` while the outcome is open.
pub(super) fn advance(
    update: &mut DomainUpdate<'_>,
    attaches: bool,
) -> Option<Result<(), OperationError>> {
    let id =
        update.operation.as_ref().map(|operation| operation.volume.clone()).unwrap_or_default();
    let Some(row) = update.cx.world.volumes.get(id.as_str()) else {
        return Some(Err(resource_is_gone()));
    };
    let serial = serial_of(&row.value);
    let node = update.domain.node.clone();
    let observed = update.cx.observed;
    let reported = observed.domain(&node, &update.domain.uid);
    let reported = reported.filter(|_| observed.knows(&node, update.row.mod_revision));
    let there = reported.filter(|reported| reported.disks_known).map(|reported| {
        let mut disks = reported.disks.iter();
        disks.find(|disk| disk.serial == serial).map(|disk| disk.detaching)
    });
    let rests = matches!(update.domain.state(), DomainState::Stopped | DomainState::Failed);
    let done = match there {
        _ if rests => true,
        Some(disk) if attaches => disk == Some(false),
        Some(disk) => disk.is_none(),
        None => false,
    };
    if done {
        succeed(update, row, attaches);
        return Some(Ok(()));
    }
    let trouble = reported.map_or("", |reported| reported.disk_error.as_str());
    let why = if !trouble.is_empty() {
        error(Reason::DiskFailed, format!("nodes/{node}: volumes/{id}: {trouble}"))
    } else if update.is_cancelled() {
        error(Reason::Cancelled, "cancelled on request")
    } else if update.is_overdue(0) {
        let what = match there {
            Some(Some(_)) if !attaches => {
                format!("the guest has not released volumes/{id}: check that it is unmounted")
            }
            _ => format!("nodes/{node} has not reported the change"),
        };
        error(Reason::DeadlineExceeded, format!("{what}; nothing was changed"))
    } else {
        let lost = if update.cx.is_lost(&node) { " (unreachable)" } else { "" };
        update.status(match (attaches, there) {
            (false, Some(Some(true))) => format!("waiting for the guest to release volumes/{id}"),
            _ => format!("waiting for nodes/{node}{lost}"),
        });
        return None;
    };
    fail(update, row, attaches, &why);
    Some(Err(why))
}

fn succeed(update: &mut DomainUpdate<'_>, row: &Versioned<VolumeRecord>, attaches: bool) {
    let name = row.value.name();
    if attaches {
        update.event(EventSeverity::Info, Reason::VolumeAttached, name);
    } else {
        release(update, row);
        update.event(EventSeverity::Info, Reason::VolumeDetached, name);
    }
}

/// Detaches the volume from the domain. It stays on the domain's node unless it is only a copy of a
/// backup or an ISO.
fn release(update: &mut DomainUpdate<'_>, row: &Versioned<VolumeRecord>) {
    let name = row.value.name();
    if let Some(spec) = &mut update.domain.spec {
        spec.disks.retain(|disk| disk.volume != name);
    }
    let ejects = update.operation.as_ref().is_some_and(|operation| operation.cd_drive != 0);
    let is_own_cd = || row.value.id().is_cd_of(&update.domain.id());
    if row.value.temporary || ejects && is_own_cd() {
        let (cx, node) = (update.cx, update.domain.node.clone());
        return update.write(|txn| discard(&cx, txn, &node, row));
    }
    let volume = VolumeRecord {
        domain: String::new(),
        node: update.domain.node.clone(),
        slot: 0,
        detaching: false,
        ..row.value.clone()
    };
    update.write(|txn| txn.unchanged(row).put(&volume));
}

fn fail(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<VolumeRecord>,
    attaches: bool,
    why: &OperationError,
) {
    let reason = match (why.reason == Reason::Cancelled, attaches) {
        (true, _) => Reason::VolumeChangeCancelled,
        (_, true) => Reason::VolumeAttachFailed,
        (_, false) => Reason::VolumeDetachFailed,
    };
    if attaches {
        release(update, row);
    } else {
        let volume = VolumeRecord { detaching: false, ..row.value.clone() };
        update.write(|txn| txn.unchanged(row).put(&volume));
    }
    update.event(EventSeverity::Warning, reason, why.message.clone());
}
