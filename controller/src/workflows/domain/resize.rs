//! Resizes a domain. Disk sizes and limits change immediately, and so do vCPUs and memory if
//! [`hot_add`] allows it. Otherwise they change at the next cold start.
//!
//! A guest reboot normally keeps the VMM. While a new size is pending, the agent makes the VMM exit
//! at the next reboot (`Owner.end_at_reboot`), and `power` restarts the domain with the new size.
//! Older VMMs do not support this; the operation then reports that a stop and start are needed.
//!
//! The node reserves capacity for the larger of the two sizes.
//!
//! After growing a volume, the agent asks the guest to grow its filesystem. The operation waits up
//! to a minute for this. Its final message reports the result, or the commands to run in the guest.

use drover_proto::agent::v1::{FilesystemGrowth, ObservedDisk};
use drover_proto::v1::{
    Disk, DiskBus, DiskResize, DomainState, GuestSystem, OperationKind, OperationState, VolumeState,
};
use drover_types::{DomainId, Reason, format_size};

use super::changes::DomainUpdate;
use super::hot_add::{self, GROW_WAIT_MS};
use super::restart;
use crate::model::{
    DomainRecord, OperationRecord, VolumeRecord, is_at_rest, is_rescued, needs, serial_of,
    size_price,
};
use crate::scheduler::{PoolNeeds, Resources, vcpus};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, continued, end, error, hold, new_operation, shorten_deadline,
};
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{not_saved, volume_at};

/// How long a guest may take to grow its filesystem before the operation ends without it.
const FILESYSTEM_WAIT_MS: i64 = 60_000;

/// The requested size. A value of 0 keeps the current one.
#[derive(Clone, Debug, Default)]
pub struct Resize {
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory size in bytes.
    pub memory_bytes: u64,
    /// Each disk at most once.
    pub disks: Vec<DiskResize>,
    /// A hot-add alone does not keep the domain busy. Programs that change a plan wait for its
    /// operation only if a disk grows.
    pub in_background: bool,
}

/// Changes a domain's vCPUs, memory or disks.
///
/// # Errors
/// The domain or disk does not exist; the domain is busy, saved or in a transitional state; a disk
/// would shrink; or the node lacks capacity.
pub fn resize_domain(
    cx: &Context<'_>,
    id: &DomainId,
    resize: &Resize,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    not_saved(&row.value)?;
    let rests = is_at_rest(&row.value);
    let runs = row.value.state() == DomainState::Running && row.value.migration.is_none();
    if !rests && !runs {
        let accepted = "only a RUNNING, STOPPED or FAILED domain can be resized";
        return Err(wrong_state(id, &row.value, accepted));
    }
    let mut domain = row.value.clone();
    let spec = domain.spec.get_or_insert_default();
    // Requesting the current value cancels a pending change.
    if resize.vcpus != 0 {
        domain.next_vcpus = if resize.vcpus == spec.vcpus { 0 } else { resize.vcpus };
    }
    if resize.memory_bytes != 0 {
        let same = resize.memory_bytes == spec.memory_bytes;
        domain.next_memory_bytes = if same { 0 } else { resize.memory_bytes };
    }
    let may_grow = runs && has_next_size(&domain) && hot_add::is_supported(&domain);
    let boot_size = hot_add::plan(&domain).ok().filter(|_| may_grow);
    if rests || boot_size.is_some() {
        take_next(&mut domain);
        domain.boot_size = boot_size;
    }
    if size_price::previous(&row.value).is_none() {
        // A return to an earlier size must not revive its price.
        size_price::forget_previous(&mut domain);
    } else if let Some(previous) = size_price::previous_mut(&mut domain) {
        previous.awaits_hot_add |= boot_size.is_some();
    }
    let (grown, more) = disks(cx, &mut domain, &resize.disks)?;

    let mut operation = new_operation(cx, OperationKind::ResizeDomain, id.name(), GROW_WAIT_MS);
    let mut txn = Txn::new();
    for (stored, volume) in &grown {
        txn = txn.unchanged(stored).put(volume);
    }
    let before = needs(&row.value);
    let after = needs(&domain);
    let grows = after.less(before);
    if grows != Resources::default() || !more.is_empty() {
        txn = reserve_more(cx, txn, &row.value, grows, &more)?;
        txn = super::replica::place::reserve_growth(cx, txn, &row.value, more)?;
    }
    if grown.is_empty() && (boot_size.is_none() || resize.in_background) {
        end(&mut operation, OperationState::Succeeded, None, cx.now);
        if boot_size.is_some() {
            operation.status_message = format!("is growing to {}", size_of(&domain));
        } else if resize.vcpus != 0 || resize.memory_bytes != 0 {
            operation.status_message = describe_size_change(cx, &domain);
        }
        let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
        return Ok(AcceptedOperation { txn, operation });
    }
    operation.status_message = format!("waiting for nodes/{}", domain.node);
    Ok(hold(cx, txn, row, domain, operation))
}

/// Makes the resize of a stopped domain also start it.
pub(crate) fn then_start(accepted: AcceptedOperation) -> AcceptedOperation {
    let AcceptedOperation { txn, mut operation } = accepted;
    operation.starts_domain = true;
    match operation.pending_size {
        // It does not hold the domain until that has moved.
        Some(_) => {
            let txn = txn.without::<OperationRecord>(&operation.id).put(&operation);
            AcceptedOperation { txn, operation }
        }
        None => continued(AcceptedOperation { txn, operation }, |_| {}),
    }
}

/// Whether a vCPU or memory change is pending.
pub(crate) fn has_next_size(domain: &DomainRecord) -> bool {
    domain.next_vcpus != 0 || domain.next_memory_bytes != 0
}

/// Whether the pending size cannot be applied to the guest as it runs.
pub(crate) fn needs_restart(domain: &DomainRecord) -> bool {
    let can_hot_add = hot_add::is_supported(domain) && hot_add::plan(domain).is_ok();
    !is_at_rest(domain) && !can_hot_add
}

/// Formats the domain's current vCPUs and memory.
pub(super) fn size_of(domain: &DomainRecord) -> String {
    let spec = domain.spec.as_ref();
    let (count, bytes) = spec.map_or((0, 0), |spec| (spec.vcpus, spec.memory_bytes));
    format!("{} and {}", vcpus(count), format_size(bytes))
}

/// Describes when the requested vCPUs and memory take effect.
fn describe_size_change(cx: &Context<'_>, domain: &DomainRecord) -> String {
    if !has_next_size(domain) {
        return format!("now has {}", size_of(domain));
    }
    let next = [
        (domain.next_vcpus != 0).then(|| vcpus(domain.next_vcpus)),
        (domain.next_memory_bytes != 0).then(|| format_size(domain.next_memory_bytes)),
    ];
    let next = next.into_iter().flatten().collect::<Vec<_>>().join(" and ");
    let reported = cx.observed.domain(&domain.node, &domain.uid);
    let limit = hot_add::plan(domain).err().filter(|_| hot_add::is_supported(domain));
    let limit = limit.map(|limit| format!(" ({limit})")).unwrap_or_default();
    match reported.is_some_and(|reported| reported.can_end_at_reboot) {
        true => format!("{next} after the next start or reboot{limit}"),
        false => format!(
            "{next} after the next stop and start; a reboot inside the guest keeps the old size"
        ),
    }
}

/// Applies the pending size.
pub(crate) fn take_next(domain: &mut DomainRecord) {
    let Some(spec) = &mut domain.spec else { return };
    if domain.next_vcpus != 0 {
        spec.vcpus = std::mem::take(&mut domain.next_vcpus);
    }
    if domain.next_memory_bytes != 0 {
        spec.memory_bytes = std::mem::take(&mut domain.next_memory_bytes);
    }
}

type Grown<'a> = Vec<(&'a Versioned<VolumeRecord>, VolumeRecord)>;

/// The volumes that grow, and the additional bytes needed in each pool.
fn disks<'a>(
    cx: &Context<'a>,
    domain: &mut DomainRecord,
    wanted: &[DiskResize],
) -> Result<(Grown<'a>, PoolNeeds), Refusal> {
    let (mut grown, mut more) = (Vec::new(), PoolNeeds::new());
    let Some(spec) = &mut domain.spec else { return Ok((grown, more)) };
    for (index, resize) in wanted.iter().enumerate() {
        let stored = volume_at(cx, &spec.disks, &format!("disks[{index}].disk"), resize.disk)?;
        let Some(disk) = spec.disks.get_mut(resize.disk as usize) else { continue };
        if let Some(limits) = resize.limits {
            disk.limits = (limits != Default::default()).then_some(limits);
        }
        let has = stored.value.size_bytes;
        if resize.size_bytes == 0 || resize.size_bytes == has {
            continue;
        }
        if disk.uefi_variables {
            return Err(Refusal::Invalid {
                field: format!("disks[{index}].size_bytes"),
                value: resize.size_bytes.to_string(),
                expected: format!(
                    "{has}: volumes/{} stores UEFI variables and cannot be resized",
                    stored.value.id
                ),
            });
        }
        if resize.size_bytes < has {
            return Err(Refusal::Invalid {
                field: format!("disks[{index}].size_bytes"),
                value: resize.size_bytes.to_string(),
                expected: format!(
                    "at least {has}, the current size of volumes/{}: volumes cannot shrink",
                    stored.value.id
                ),
            });
        }
        if stored.value.state() == VolumeState::Failed {
            let name = stored.value.name();
            return Err(Refusal::Precondition {
                message: format!(
                    "{name} is FAILED ({}) and cannot be resized: reinstall the disk first",
                    stored.value.state_reason
                )
                .into(),
                subject: name,
                reason: Reason::WrongState,
            });
        }
        disk.size_bytes = resize.size_bytes;
        *more.entry(stored.value.pool.clone()).or_default() += resize.size_bytes - has;
        grown
            .push((stored, VolumeRecord { size_bytes: resize.size_bytes, ..stored.value.clone() }));
    }
    Ok((grown, more))
}

/// Waits for the agent to add vCPUs, memory or an interface to the guest.
fn await_hardware(update: &mut DomainUpdate<'_>) {
    let mut message = format!("waiting for nodes/{} to change the hardware", update.domain.node);
    if !update.domain.state_reason.is_empty() {
        message = format!("{message}: {}", update.domain.state_reason);
    }
    let has_failed = !update.domain.state_reason.is_empty() && hot_add::stops_waiting(update);
    if !has_failed && !update.is_overdue(0) {
        return update.status(message);
    }
    let message =
        format!("timed out {message}. The agent keeps retrying; a stop and start also applies it");
    update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
}

/// Ends the operation when the node reports that the guest, its volumes and their filesystems have
/// grown.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    if crate::model::awaits_hot_add(update.cx.observed, &update.domain) {
        return await_hardware(update);
    }
    let is_known = update.cx.observed.knows(&update.domain.node, update.row.mod_revision);
    if !update.domain.removed_interfaces.is_empty() && !is_known {
        return await_hardware(update);
    }
    let node = update.domain.node.clone();
    let (world, row, observed) = (update.cx.world, update.row, update.cx.observed);
    // Failed volumes cannot be resized, so do not wait for them.
    let there = |volume: &&Versioned<VolumeRecord>| volume.value.state() != VolumeState::Failed;
    let mut waits = world.volumes_of(&row.value).filter(there).filter_map(|volume| {
        let reported = observed.volume(&node, &volume.value.uid);
        let has = reported.map_or(0, |reported| reported.size_bytes);
        (has < volume.value.size_bytes).then_some((volume, reported))
    });
    let Some((volume, reported)) = waits.next() else { return await_filesystems(update) };
    let name = volume.value.name();
    let reason = reported.map_or("", |reported| reported.state_reason.as_str());
    if !reason.is_empty() && volume.value.state() == VolumeState::Ready {
        let message = format!("nodes/{node}: {name}: {reason} (the agent keeps retrying)");
        return update.end(OperationState::Failed, Some(error(Reason::VolumeFailed, message)));
    }
    if update.is_overdue(0) {
        let message = format!(
            "nodes/{node} has not confirmed the resize of {name}; the volume will grow when the \
             agent reconnects"
        );
        return update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
    }
    let lost = if update.cx.is_lost(&node) { " (unreachable)" } else { "" };
    update.status(format!("growing {name} on nodes/{node}{lost}"));
}

/// Waits a limited time for the filesystems on the resized volumes to grow.
fn await_filesystems(update: &mut DomainUpdate<'_>) {
    let (cx, row) = (update.cx, update.row);
    let stored = cx.world.operations.get(&row.value.operation_id());
    let start_revision = stored.map_or(0, |stored| stored.create_revision);
    let reported =
        cx.observed.domain(&row.value.node, &row.value.uid).filter(|reported| reported.disks_known);
    let runs = update.domain.state() == DomainState::Running;
    let (mut words, mut waits) = (Vec::new(), false);
    // The volumes that grow were written together with the operation.
    let disks = cx.world.disks_of(&row.value).map(|(_, volume)| volume).enumerate();
    let seen: Vec<_> = cx.world.disks_of(&row.value).map(|(disk, _)| disk).collect();
    let hint = |place: usize| manual_resize_hint(&row.value, &seen[..=place]);
    for (place, volume) in disks.filter(|(_, volume)| volume.mod_revision >= start_revision) {
        let is_it = |disk: &&ObservedDisk| disk.serial == serial_of(&volume.value);
        let disk = reported.and_then(|reported| reported.disks.iter().find(is_it));
        let growth = disk.map_or(FilesystemGrowth::Unspecified, ObservedDisk::growth);
        let message = disk.map_or("", |disk| disk.growth_message.as_str());
        let has =
            format!("volumes/{} is now {}", volume.value.id, format_size(volume.value.size_bytes));
        words.push(match growth {
            _ if !runs => format!("{has}; cloud-init grows the filesystem when the guest boots"),
            // ATA has no way to announce a new size.
            _ if seen[place].is_some_and(|disk| disk.bus() == DiskBus::Sata)
                && !is_rescued(&row.value) =>
            {
                format!("{has}; the guest sees the new size of a SATA disk after a restart")
            }
            FilesystemGrowth::Grown => message.to_owned(),
            FilesystemGrowth::Asking => {
                waits = true;
                format!("{has}; the guest is still growing the filesystem on it")
            }
            FilesystemGrowth::NotGrown => {
                format!("{has}, but its filesystem has not grown: {message}; {}", hint(place))
            }
            FilesystemGrowth::Unspecified => {
                format!("{has}; {}", hint(place))
            }
        });
    }
    if waits {
        if let Some(operation) = &mut update.operation {
            shorten_deadline(&cx, operation, FILESYSTEM_WAIT_MS);
        }
        if !update.is_overdue(0) {
            return update.status("waiting for the guest to grow its filesystem");
        }
    }
    if words.is_empty() {
        let count = update.domain.spec.as_ref().map_or(0, |spec| spec.interfaces.len());
        let plural = if count == 1 { "" } else { "s" };
        words.push(format!("now has {}, with {count} interface{plural}", size_of(&update.domain)));
    }
    if has_next_size(&update.domain) {
        words.push(describe_size_change(&cx, &update.domain));
    }
    succeed(update, words.join("; "));
}

/// Ends the operation with a custom status message, or continues it with the start.
fn succeed(update: &mut DomainUpdate<'_>, message: String) {
    if restart::is_restart(update) && is_at_rest(&update.domain) {
        return restart::start_after(update, "the size has changed");
    }
    if let Some(operation) = &mut update.operation {
        end(operation, OperationState::Succeeded, None, update.cx.now);
        if !message.is_empty() {
            operation.status_message = message;
        }
    }
    update.domain.operation.clear();
}

/// The commands that grow the filesystem on the last of these disks, of which `None` is the rescue disk.
fn manual_resize_hint(domain: &DomainRecord, disks: &[Option<&Disk>]) -> String {
    let place = disks.len().saturating_sub(1);
    match domain.spec.as_ref().map(|spec| spec.guest_system()) {
        Some(GuestSystem::Windows) => return "extend the volume in Disk Management".into(),
        Some(GuestSystem::Freebsd) if place == 0 => {
            return "run in the guest: service growfs onestart".into();
        }
        Some(GuestSystem::Freebsd) => return "grow the filesystem with gpart and growfs".into(),
        Some(GuestSystem::Other) => return "grow the partition and filesystem in the guest".into(),
        _ => {}
    }
    let is_virtio = |disk: &Option<&Disk>| {
        disk.is_none_or(|disk| !disk.uefi_variables && (disk.bus == 0 || is_rescued(domain)))
    };
    let before = disks[..place].iter().filter(|disk| is_virtio(disk)).count();
    let letter = char::from(b'a' + u8::try_from(before % 26).unwrap_or_default());
    // Linux names SCSI and SATA disks in the order in which they respond.
    let (disk, naming) = match disks.last().is_none_or(is_virtio) {
        true => (format!("/dev/vd{letter}"), ""),
        false => ("/dev/sdX".to_owned(), ", with the disk's name from lsblk"),
    };
    let otherwise = match place {
        0 => "or reboot the guest so that cloud-init grows the filesystem".to_owned(),
        _ => format!("or resize2fs {disk} if the disk has no partitions"),
    };
    format!("run in the guest{naming}: growpart {disk} 1 && resize2fs {disk}1, {otherwise}")
}
