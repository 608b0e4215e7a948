//! The settings that come and go with the content of a domain's disks. See `fields`.

use drover_proto::v1::{Boot, DomainSpec, Firmware, GuestSystem, Platform};
use drover_types::{ImageId, MachineVersion, Reason, VolumeId};

use super::devices;
use super::fields::{Class, Classified};
use crate::model::{DomainRecord, VolumeRecord, needs_device_choice, paravirtual};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Whether the volume with this id holds the guest's system: it is the first disk that is no CD.
pub(crate) fn is_on(domain: &DomainRecord, volume: &str) -> bool {
    let mut disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    let first = disks.find(|disk| !disk.cdrom);
    first.is_some_and(|disk| VolumeId::in_name(&disk.volume) == Some(volume))
}

/// The settings that [`restore`] reads.
pub(super) fn settings(domain: &DomainRecord) -> DomainRecord {
    let mut saved = domain.only(&[Class::Content, Class::Seed]);
    if let Some(spec) = &domain.spec {
        devices::save(spec, saved.spec.get_or_insert_default());
    }
    saved
}

/// Gives a domain the settings that were saved with its restored system.
///
/// The seed of another instance would run its user data on the restored disk. That of the same
/// instance is current: it may have a newer host name or password.
pub(crate) fn restore(domain: &mut DomainRecord, saved: &DomainRecord) {
    if domain.instance_id != saved.instance_id {
        domain.copy_classes(saved, &[Class::Seed]);
    }
    let had_tpm = domain.spec.as_ref().is_some_and(|spec| spec.tpm);
    domain.copy_classes(saved, &[Class::Content]);
    if let Some(spec) = &mut domain.spec {
        devices::restore(spec, &saved.spec.clone().unwrap_or_default());
        // Snapshots of 0.4.0 do not record the TPM, and an unused one does no harm under UEFI.
        let is_uefi = spec.boot.as_ref().is_some_and(|boot| boot.firmware() == Firmware::Uefi);
        spec.tpm |= had_tpm && is_uefi;
        // The system is another domain's, whose TPM is not inherited.
        if spec.tpm && spec.tpm_id.is_empty() {
            spec.tpm_id.clone_from(&domain.uid);
        }
    }
}

/// Resets the settings of the previous system for a new one. The instance id changes only with the
/// seed, and the TPM stays.
pub(super) fn reset(domain: &mut DomainRecord, guest_system: GuestSystem, firmware: Firmware) {
    let boot = Some(Boot { firmware: firmware.into(), ..Boot::default() });
    let tpm = domain.spec.as_ref().is_some_and(|spec| spec.tpm);
    let new = DomainRecord {
        instance_id: domain.instance_id.clone(),
        tpm_cleared_clock_ms: domain.tpm_cleared_clock_ms,
        spec: Some(DomainSpec { guest_system: guest_system.into(), boot, tpm, ..<_>::default() }),
        ..<_>::default()
    };
    domain.copy_classes(&new, &[Class::Content]);
}

/// Refuses a restore whose system could not boot on the domain's node.
pub(crate) fn check_firmware(
    cx: &Context<'_>,
    domain: &DomainRecord,
    saved: &DomainRecord,
) -> Result<(), Refusal> {
    let firmware = |of: &DomainRecord| match of.spec.as_ref().and_then(|spec| spec.boot.as_ref()) {
        Some(boot) if boot.firmware != 0 => boot.firmware(),
        _ => of.firmware(),
    };
    let (node, mut restored) = (domain.node_id(), domain.clone());
    restore(&mut restored, saved);
    let obstacle = cx.node(&domain.node).and_then(|row| {
        let is_old = restored.spec.iter().any(needs_device_choice)
            && !MachineVersion::from(row.value.machine_version).has_device_choice();
        paravirtual::obstacle_on(&row.value, &restored)
            .or_else(|| is_old.then_some("does not support machine version 7"))
    });
    let why = obstacle.map(String::from).or_else(|| {
        let changed = Some(firmware(saved)).filter(|new| *new != firmware(domain))?;
        cx.world.without_machine(changed, Platform::Unspecified).remove(&node)
    });
    let Some(why) = why else { return Ok(()) };
    let subject = domain.id().name();
    let message = format!(
        "the restored system of {subject} could not boot, because {} {why}: migrate the domain first",
        node.name()
    );
    Err(Refusal::precondition(subject, Reason::WrongState, message))
}

/// Records the image that a disk's content was installed from, by its id and digest. `txn` writes
/// the volume, and the caller the domain.
pub(crate) fn set_origin(
    txn: Txn,
    domain: &mut DomainRecord,
    volume: &str,
    (image, digest): (&str, &str),
) -> Txn {
    let name = if image.is_empty() { String::new() } else { ImageId::name_of(image) };
    let disks = domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    for disk in disks.filter(|disk| VolumeId::in_name(&disk.volume) == Some(volume)) {
        disk.image.clone_from(&name);
    }
    txn.amend(|written: &mut VolumeRecord| {
        if written.id == volume {
            (written.image, written.origin_digest) = (image.to_owned(), digest.to_owned());
        }
    })
}
