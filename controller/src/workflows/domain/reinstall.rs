//! Reinstalls a disk of a stopped domain from an image. `restart` stops a running one first.
//!
//! The transaction that accepts the operation already names the new content (`storage/content.rs`).
//! An intact old volume stays until the node has created the new one, and returns if that fails
//! (`undo.rs`).

use drover_proto::store::v1::PendingReinstall;
use drover_proto::v1::{
    CloudInit, EventSeverity, OperationKind, OperationState, Platform, RestoredSystem, VolumeState,
};
use drover_types::{DomainId, ImageId, Reason};

use super::changes::DomainUpdate;
use super::create::warn_of_user_data;
use super::restart::{self, Change, Prepared, Restart};
use super::{devices, password, rescue, system, uefi, undo};
use crate::model::{DomainRecord, ImageRecord, VolumeRecord, image_names, is_rescued};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_not_importing, known_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, FILL_WAIT_MS, error, new_operation};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{
    MIB, NewContent, refill, replace_content, resting, volume_at,
};
use crate::workflows::storage::{image_copies, install, space, stranded};

/// The parameters of a reinstall.
#[derive(Clone, Debug, Default)]
pub struct Reinstall {
    /// The index of the disk.
    pub disk: u32,
    /// Defaults to the disk's original image.
    pub image: Option<ImageId>,
    /// Use the image's content, but keep the disk's reference to its original image.
    pub keep_image: bool,
    /// Validated host name, keys and user data for cloud-init. Empty fields keep their current
    /// values.
    pub cloud_init: Option<CloudInit>,
    /// The crypt(3) hash of root's new password.
    pub root_password_hash: Option<String>,
    /// Remove the current SSH keys.
    pub clear_ssh_keys: bool,
    /// Remove the current user data.
    pub clear_user_data: bool,
    /// With `keep_image` and disk 0, the validated settings of the system in the image. Not for
    /// [`reinstall_and_start`].
    pub system: Option<RestoredSystem>,
}

/// Overwrites a disk with an image.
///
/// # Errors
/// The domain, disk or image does not exist; the domain is busy or not stopped; its node is lost;
/// or the image is larger than the disk.
pub fn reinstall_domain(
    cx: &Context<'_>,
    id: &DomainId,
    reinstall: &Reinstall,
) -> Result<AcceptedOperation, Refusal> {
    let row = resting(cx, id)?;
    Ok(prepare(cx, &row.value, reinstall)?.accept(cx, row))
}

/// Like [`reinstall_domain`], but stops a running domain first, and starts the domain afterwards.
///
/// # Errors
/// Also if the domain is suspended, or a controller is too old.
pub fn reinstall_and_start(
    cx: &Context<'_>,
    id: &DomainId,
    reinstall: &Reinstall,
) -> Result<Restart, Refusal> {
    let domain = &known_domain(cx, id)?.value;
    let disks = domain.spec.as_ref().map_or(&[][..], |spec| &spec.disks);
    let volume = volume_at(cx, disks, "disk", reinstall.disk)?;
    let pending = PendingReinstall {
        disk: reinstall.disk,
        // Resolved now, among the images that the caller may use.
        image: source(cx, volume, reinstall.image.as_ref())?.id.clone(),
        keep_image: reinstall.keep_image,
        cloud_init: reinstall.cloud_init.clone(),
        root_password_hash: reinstall.root_password_hash.clone().unwrap_or_default(),
        clear_ssh_keys: reinstall.clear_ssh_keys,
        clear_user_data: reinstall.clear_user_data,
    };
    restart::with_change(cx, id, Change::Reinstall(pending))
}

/// Decides [`reinstall_and_start`] for a stopped domain. A new system ends a rescue, so that the
/// domain boots it.
pub(super) fn prepare_pending(
    cx: &Context<'_>,
    before: &DomainRecord,
    pending: &PendingReinstall,
) -> Result<Prepared, Refusal> {
    let reinstall = Reinstall {
        disk: pending.disk,
        image: Some(ImageId::trusted(&pending.image)),
        keep_image: pending.keep_image,
        cloud_init: pending.cloud_init.clone(),
        root_password_hash: Some(pending.root_password_hash.clone())
            .filter(|hash| !hash.is_empty()),
        clear_ssh_keys: pending.clear_ssh_keys,
        clear_user_data: pending.clear_user_data,
        system: None,
    };
    let mut prepared = prepare(cx, before, &reinstall)?;
    if is_rescued(before) && pending.disk == 0 && !pending.keep_image {
        prepared.txn = rescue::leave(cx, prepared.txn, &mut prepared.domain);
    }
    Ok(prepared)
}

fn prepare(
    cx: &Context<'_>,
    before: &DomainRecord,
    reinstall: &Reinstall,
) -> Result<Prepared, Refusal> {
    let (&Reinstall { disk, keep_image, .. }, id) = (reinstall, &before.id());
    check_not_importing(before)?;
    if cx.is_lost(&before.node) {
        return Err(wrong_state(
            id,
            before,
            "its node is unreachable: try again when the node is READY",
        ));
    }
    let mut domain = before.clone();
    let disks = domain.spec.as_mut().map(|spec| &mut spec.disks);
    let volume = volume_at(cx, disks.as_ref().map_or(&[], |disks| disks), "disk", disk)?;
    let image = source(cx, volume, reinstall.image.as_ref())?;
    if image.size_bytes > volume.value.size_bytes {
        return Err(Refusal::Invalid {
            field: "image".into(),
            value: image.name(),
            expected: format!(
                "an image of at most {} bytes, the size of volumes/{}: this one has {} (resize the \
                 disk to {} or more first)",
                volume.value.size_bytes,
                volume.value.id,
                image.size_bytes,
                image.size_bytes.next_multiple_of(MIB)
            ),
        });
    }
    image_copies::check_reachable(cx.world, image)?;
    space::check_image(cx, before, (&volume.value.pool, 0), image)?;
    let content = [(volume.value.pool.clone(), space::image_bytes(image))].into();
    space::check_temporary(cx, before, &content, space::Temporary::Restore)?;
    let source = if keep_image { NewContent::Carrier(image) } else { NewContent::Image(image) };
    if let Some(disk) = disks.and_then(|disks| disks.get_mut(disk as usize))
        && !keep_image
    {
        disk.image = image.name();
    }
    let is_new_system = disk == 0 && !keep_image;
    // A blank disk has never booted, so its passwords are still to be set.
    if (is_new_system || reinstall.cloud_init.is_some()) && !(disk == 0 && volume.value.blank) {
        password::forget_all(&mut domain);
    }
    update_seed(cx, &mut domain, reinstall);
    let mut txn = Txn::new();
    if is_new_system {
        // With its own instance id, a restore of the earlier system also restores that one's seed.
        let clears = reinstall.clear_ssh_keys || reinstall.clear_user_data;
        if clears || reinstall.root_password_hash.is_some() {
            domain.instance_id = cx.ids.uuid();
        }
        let (guest_system, firmware) = install::system_after(cx, &domain, volume, image)?;
        system::reset(&mut domain, guest_system, firmware);
        let previous = install::origin_of(cx.world, volume).map(image_names::stable_id);
        domain.has_dotted_image_names |= previous != Some(image_names::stable_id(image));
        // Even a choice of the owner ends here, because the new system may lack its drivers.
        if domain.spec.iter().all(|spec| spec.platform() != Platform::Xen) {
            let details = image.details.clone().unwrap_or_default();
            let bus = ("image", details.disk_bus().explicit());
            devices::switch(cx, &mut domain, bus, ("image", details.interface_model().explicit()))?;
            for row in cx.world.volumes_of(before) {
                devices::prefer_scsi(cx, &mut domain, &row.value);
            }
        }
        let first = domain.spec.as_ref().and_then(|spec| spec.disks.get(..1));
        txn = install::warn_of_kinds(cx, id, first.unwrap_or_default(), txn);
    }
    // Otherwise these would keep the new system from starting.
    for (disk, row) in cx.world.disks_of(before) {
        if let Some(disk) = disk.filter(|disk| stranded::is_disposable(disk, &row.value))
            && is_new_system
            && row.value.state() == VolumeState::Failed
            && row.value.id != volume.value.id
        {
            txn = stranded::dispose(cx, txn, &mut domain, (disk, row));
        }
    }
    if let Some(hash) = &reinstall.root_password_hash {
        password::add_to_seed(cx, &mut domain, password::ROOT, hash)?;
    }
    let is_inherited = is_new_system && before.transfer_clock_ms > before.tpm_cleared_clock_ms;
    let tpm = uefi::tpm_volume(cx, before)
        .filter(|row| is_inherited && row.value.state() == VolumeState::Ready);
    let undo = undo::prepare(before, [volume].into_iter().chain(tpm).map(|row| &row.value));
    let replace = if undo.is_some() { refill } else { replace_content };
    let (mut txn, new) = replace(cx, txn, &mut domain, volume, source);
    if let Some(tpm) = tpm {
        (txn, _) = replace(cx, txn, &mut domain, tpm, NewContent::Blank);
        domain.tpm_cleared_clock_ms = before.transfer_clock_ms;
    }
    if let Some(restored) = &reinstall.system {
        txn = restore_system(cx, txn, &mut domain, &new, restored)?;
    }
    let mut operation = new_operation(cx, OperationKind::ReinstallDomain, id.name(), FILL_WAIT_MS);
    let message = format!("installing images/{} on volumes/{}", image.id, new.id);
    operation.status_message.clone_from(&message);
    operation.undo = undo;
    let event = cx.event(EventSeverity::Info, id.name(), Reason::DiskReinstalled, message);
    if reinstall.cloud_init.is_some() {
        txn = warn_of_user_data(cx, &domain, &mut operation, txn);
    }
    Ok(Prepared::new(txn.put(&event), domain, operation))
}

/// Applies the settings that a client has kept with its backup of the first disk.
fn restore_system(
    cx: &Context<'_>,
    txn: Txn,
    domain: &mut DomainRecord,
    volume: &VolumeRecord,
    restored: &RestoredSystem,
) -> Result<Txn, Refusal> {
    devices::restore_listed(cx, domain, restored)?;
    if domain.spec.as_ref().is_some_and(install::boots_any_system) {
        let before = domain.clone();
        system::reset(domain, restored.guest_system(), restored.firmware());
        system::check_firmware(cx, &before, domain)?;
    }
    let image = ImageId::bare(&restored.image);
    if image == volume.image {
        return Ok(txn);
    }
    let digest = install::digest_at(cx.world, image, u64::MAX);
    Ok(system::set_origin(txn, domain, &volume.id, (image, digest)))
}

/// Clears and updates the cloud-init data. New data gets a new instance id; an existing system would
/// ignore it otherwise. Only a restore may also change that id, because cloud-init then regenerates
/// the SSH host keys.
fn update_seed(cx: &Context<'_>, domain: &mut DomainRecord, reinstall: &Reinstall) {
    if let Some(stored) = domain.spec.as_mut().and_then(|spec| spec.cloud_init.as_mut()) {
        if reinstall.clear_ssh_keys {
            stored.ssh_authorized_keys.clear();
        }
        if reinstall.clear_user_data {
            stored.user_data.clear();
            domain.ignores_user_data_passwords = false;
        }
    }
    let Some(CloudInit { host_name, ssh_authorized_keys, user_data }) = &reinstall.cloud_init
    else {
        return;
    };
    let seed_config = domain.spec.get_or_insert_default().cloud_init.get_or_insert_default();
    if !host_name.is_empty() {
        seed_config.host_name.clone_from(host_name);
    }
    if !ssh_authorized_keys.is_empty() {
        seed_config.ssh_authorized_keys.clone_from(ssh_authorized_keys);
    }
    if !user_data.is_empty() {
        seed_config.user_data.clone_from(user_data);
        domain.ignores_user_data_passwords = false;
    }
    domain.instance_id = cx.ids.uuid();
}

fn source<'a>(
    cx: &Context<'a>,
    row: &Versioned<VolumeRecord>,
    given: Option<&ImageId>,
) -> Result<&'a ImageRecord, Refusal> {
    if let Some(given) = given {
        return install::source(cx, given.as_str());
    }
    let volume = &row.value;
    let expected = match volume.image.as_str() {
        "" => format!("an image name, because volumes/{} was not created from an image", volume.id),
        _ => match install::origin_of(cx.world, row) {
            Some(image) => return install::source(cx, &image.id),
            None => format!(
                "another image's name (--image), because the image of volumes/{} was deleted or is \
                 private",
                volume.id
            ),
        },
    };
    Err(Refusal::Invalid { field: "image".into(), value: String::new(), expected })
}

/// Completes the reinstall when the node has created all pending volumes.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let (world, row) = (update.cx.world, update.row);
    let stored = update.operation.as_ref().and_then(|operation| operation.undo.clone());
    if stored.is_some_and(|stored| undo::settle(update, &stored) == Some(undo::Outcome::Undone)) {
        return;
    }
    let mut rest =
        world.volumes_of(&row.value).filter(|volume| volume.value.state() == VolumeState::Creating);
    let Some(volume) = rest.next() else {
        return restart::finish(update);
    };
    let name = volume.value.name();
    let reported = update.cx.observed.volume(&node, &volume.value.uid);
    let reason = reported.map_or("", |reported| reported.state_reason.as_str());
    let can_undo = update.operation.as_ref().is_some_and(|operation| operation.undo.is_some());
    if !can_undo && reported.is_some_and(|reported| reported.state() == VolumeState::Failed) {
        let message = format!("nodes/{node}: {name}: {reason} (the agent keeps retrying)");
        return update.end(OperationState::Failed, Some(error(Reason::VolumeFailed, message)));
    }
    if update.is_overdue(0) {
        let message = format!(
            "nodes/{node} did not create {name} in time: {} (the agent keeps retrying)",
            if reason.is_empty() { "no status reported" } else { reason }
        );
        return update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
    }
    let lost = if update.cx.is_lost(&node) { " (unreachable)" } else { "" };
    let how = if reason.is_empty() { "creating" } else { reason };
    update.status(format!("nodes/{node}{lost}: {name}: {how}"));
}
