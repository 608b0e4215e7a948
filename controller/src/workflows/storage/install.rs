//! The effect of an image's details on the domains that are installed from it, and the image that a
//! volume came from. That image is known by its digest, because its name may be reused.

use drover_proto::v1::{
    Boot, Disk, DomainSpec, EventSeverity, Firmware, GuestSystem, ImageDetails, ImageKind, Platform,
};
use drover_types::{DomainId, ImageId, Reason};

use super::image_versions;
use crate::model::{AgentFeature, DomainRecord, ImageRecord, VolumeRecord, World};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// The `os_family` of each guest system that needs special treatment.
pub const OS_FAMILIES: [(&str, GuestSystem); 3] = [
    ("windows", GuestSystem::Windows),
    ("freebsd", GuestSystem::Freebsd),
    ("other", GuestSystem::Other),
];

const UNKNOWN_DIGEST: &str = "unknown";

pub(crate) fn guest_system(details: &ImageDetails) -> GuestSystem {
    let known = OS_FAMILIES.iter().find(|(family, _)| *family == details.os_family);
    known.map_or(GuestSystem::Unspecified, |(_, system)| *system)
}

/// The image with this id or stable name, as the source of a new volume.
///
/// # Errors
/// The image does not exist, is being captured or is retired.
pub(crate) fn source<'a>(cx: &Context<'a>, id: &str) -> Result<&'a ImageRecord, Refusal> {
    let name = ImageId::name_of(id);
    match image_versions::resolve(cx.world, id) {
        Some(image) if !image.operation.is_empty() => {
            let message = format!("{name} is still being captured: wait until it is complete");
            Err(Refusal::for_everyone(name, Reason::WrongState, message))
        }
        Some(image) if !image.retired => Ok(image),
        None if image_versions::of(cx.world, id).next().is_none() => {
            Err(Refusal::NotFound { name })
        }
        _ => Err(Refusal::Precondition {
            message: format!("{name} is retired: choose another image").into(),
            subject: name,
            reason: Reason::ImageRetired,
        }),
    }
}

/// The digest of the image that a volume was installed from.
pub(crate) fn origin_digest(world: &World, row: &Versioned<VolumeRecord>) -> String {
    let VolumeRecord { image, origin_digest, image_digest, .. } = &row.value;
    if !origin_digest.is_empty() || image.is_empty() {
        return origin_digest.clone();
    }
    // An older release has written the row. Its `image_digest` may be that of a restored backup.
    let revision = if image_digest.is_empty() { row.mod_revision } else { row.create_revision };
    match digest_at(world, image, revision) {
        UNKNOWN_DIGEST if !image_digest.is_empty() => image_digest.clone(),
        digest => digest.to_owned(),
    }
}

/// The digest of the image with this id if it existed at this revision, or one that no image has.
pub(crate) fn digest_at<'a>(world: &'a World, id: &str, revision: u64) -> &'a str {
    match world.images.get(id) {
        Some(row) if row.create_revision <= revision => &row.value.digest,
        _ if id.is_empty() => "",
        _ => UNKNOWN_DIGEST,
    }
}

/// The image with this id and digest. A catalogue's version is succeeded by the entry's current one.
pub(crate) fn origin<'a>(world: &'a World, id: &str, digest: &str) -> Option<&'a ImageRecord> {
    let found = image_versions::or_successor(world, id);
    found.filter(|image| image.version.is_some() || image.digest == digest)
}

/// The image that a volume was installed from, or its successor.
pub(crate) fn origin_of<'a>(
    world: &'a World,
    row: &Versioned<VolumeRecord>,
) -> Option<&'a ImageRecord> {
    origin(world, &row.value.image, &origin_digest(world, row))
}

fn image_of<'a>(cx: &Context<'a>, disk: &Disk) -> Option<&'a ImageRecord> {
    image_versions::resolve(cx.world, ImageId::in_name(&disk.image)?)
}

/// Whether the domain's guest system and firmware can follow its first disk.
pub(crate) fn boots_any_system(spec: &DomainSpec) -> bool {
    spec.platform() != Platform::Xen && !names_kernel(spec)
}

/// Whether the spec selects a way to boot that excludes firmware.
fn names_kernel(spec: &DomainSpec) -> bool {
    spec.boot.as_ref().is_some_and(|boot| {
        [&boot.kernel, &boot.initramfs, &boot.command_line].iter().any(|value| !value.is_empty())
    })
}

/// Replaces the stable names in a new domain's spec, and applies the details of its system: the
/// image of the first disk or, if that is blank, of the first CD. Unknown images are left for the
/// later checks.
///
/// # Errors
/// The first disk is smaller than the image's minimum.
pub fn apply_to_new(cx: &Context<'_>, spec: &mut DomainSpec) -> Result<(), Refusal> {
    for disk in &mut spec.disks {
        if let Some(image) = image_of(cx, disk) {
            disk.image = image.name();
        }
    }
    let first = spec.disks.iter().position(|disk| !disk.cdrom);
    let installed = first.and_then(|index| image_of(cx, &spec.disks[index]));
    let cd = || image_of(cx, spec.disks.iter().find(|disk| disk.cdrom)?);
    let Some(image) = installed.or_else(cd) else { return Ok(()) };
    let Some(details) = &image.details else { return Ok(()) };
    if let Some(index) = first {
        let (size_bytes, least) = (&mut spec.disks[index].size_bytes, details.disk_bytes_min);
        if *size_bytes == 0 && (installed.is_none() || least > image.size_bytes) {
            *size_bytes = least;
        }
        if (1..least).contains(size_bytes) {
            return Err(Refusal::Invalid {
                field: format!("domain.spec.disks[{index}].size_bytes"),
                value: size_bytes.to_string(),
                expected: format!("at least {least}, the minimum disk of images/{}", image.id),
            });
        }
    }
    if spec.platform() != Platform::Xen {
        for disk in spec.disks.iter_mut().filter(|disk| disk.has_bus() && disk.bus == 0) {
            disk.bus = details.disk_bus;
        }
        for nic in spec.interfaces.iter_mut().filter(|nic| nic.model == 0) {
            nic.model = details.interface_model;
        }
    }
    if !boots_any_system(spec) {
        return Ok(());
    }
    if spec.guest_system == 0 {
        spec.set_guest_system(guest_system(details));
    }
    if details.firmware != 0 && spec.boot.as_ref().is_none_or(|boot| boot.firmware == 0) {
        spec.boot.get_or_insert_default().firmware = details.firmware;
    }
    Ok(())
}

/// The guest system and firmware after this image is reinstalled on the domain's first disk. Settings
/// that came from the disk's previous image are dropped.
///
/// # Errors
/// The disk is smaller than the image's minimum, or the node cannot run the new system.
pub(crate) fn system_after(
    cx: &Context<'_>,
    domain: &DomainRecord,
    row: &Versioned<VolumeRecord>,
    image: &ImageRecord,
) -> Result<(GuestSystem, Firmware), Refusal> {
    let disk = &row.value;
    let refuse = |expected| {
        let value = image.name();
        Err(Refusal::Invalid { field: "image".into(), value, expected })
    };
    let new = image.details.clone().unwrap_or_default();
    if disk.size_bytes < new.disk_bytes_min {
        return refuse(format!(
            "an image that fits the {} bytes of volumes/{}: this one needs a disk of {} (resize the \
             disk first)",
            disk.size_bytes, disk.id, new.disk_bytes_min
        ));
    }
    let spec = domain.spec.clone().unwrap_or_default();
    let mut system = spec.guest_system();
    let mut firmware = spec.boot.as_ref().map(Boot::firmware).unwrap_or_default();
    if (new.firmware != 0 || guest_system(&new) != GuestSystem::Unspecified)
        && cx.node(&domain.node).is_some_and(|node| crate::model::is_paravirtual(&node.value))
    {
        return refuse(
            "a Linux image that needs no firmware, because the node is paravirtual".into(),
        );
    }
    if !boots_any_system(&spec) {
        return Ok((system, firmware));
    }
    let origin = origin_of(cx.world, row);
    // An image that was deleted, or is a previous tenant's, may have brought any of the settings.
    let is_unknown = origin.is_none() && !origin_digest(cx.world, row).is_empty();
    let old = origin.and_then(|old| old.details.clone()).unwrap_or_default();
    if is_unknown || !new.os_family.is_empty() || system == guest_system(&old) {
        system = guest_system(&new);
    }
    if is_unknown || new.firmware != 0 || firmware == old.firmware() {
        firmware = new.firmware();
    }
    let excluded = cx.world.without_machine(new.firmware(), Platform::Unspecified);
    if new.firmware() != Firmware::Unspecified && excluded.contains_key(&domain.node_id()) {
        return refuse("an image whose firmware is installed on the domain's node".into());
    }
    let is_old =
        cx.node(&domain.node).is_some_and(|node| !AgentFeature::FreeBsd.is_on(&node.value));
    if guest_system(&new) == GuestSystem::Freebsd && is_old {
        return refuse("another system than FreeBSD, until the node's agent is upgraded".into());
    }
    Ok((system, firmware))
}

/// Adds a warning event for each ISO that is used as a disk, and each disk image that is used as a
/// CD. Neither is refused, because hybrid ISOs boot from a disk, and such requests were always
/// accepted.
pub(crate) fn warn_of_kinds(cx: &Context<'_>, id: &DomainId, disks: &[Disk], txn: Txn) -> Txn {
    let warnings = disks.iter().filter_map(|disk| {
        let advice = match (image_of(cx, disk)?.kind(), disk.cdrom) {
            (ImageKind::Iso, false) => {
                "is an ISO: to run its installer, give the domain a blank disk and insert it as a CD"
            }
            (ImageKind::Disk, true) => "is a disk image, not an ISO: install it on a disk",
            _ => return None,
        };
        let message = format!("{} {advice}", disk.image);
        Some(cx.event(EventSeverity::Warning, id.name(), Reason::ImageKindMismatch, message))
    });
    warnings.fold(txn, |txn, event| txn.put(&event))
}
