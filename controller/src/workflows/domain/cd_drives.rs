//! A domain's CD drives and its boot from them.
//!
//! A medium's drive is stored in `Disk.cd_drive`, so it stays the same while the other drive
//! changes. Older controllers would drop that field, so a medium gets a drive only if the caller
//! names one, or once the domain has machine version 4, which has already raised the cluster version.
//! A medium without a drive is a read-only disk.

use drover_proto::v1::{Disk, DomainSpec, Platform};
use drover_types::{CD_DRIVES, MachineVersion, Reason};

use crate::model::{DomainRecord, has_memory, is_rescued};
use crate::version::ClusterVersion;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// The field and value that put the CD drives first, for [`check_bootable`].
pub(super) const CD_FIRST: (&str, &str) = ("domain.spec.boot.order", "BOOT_ORDER_CD_FIRST");

/// Whether the domain's machine version has CD drives and a clock offset, and the cluster can store
/// them. After a restore from an older backup it may not.
pub(super) fn has_pc_devices(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    MachineVersion::from(domain.machine_version).has_pc_devices()
        && cx.world.version() >= ClusterVersion::Imports
}

/// The first empty drive, or 0 if all hold a medium.
fn first_empty(disks: &[Disk]) -> u32 {
    let is_empty = |drive: &u32| disks.iter().all(|disk| disk.cd_drive != *drive);
    (1..=u32::from(CD_DRIVES)).find(is_empty).unwrap_or(0)
}

/// Before a boot, puts media that have no drive into the empty ones.
pub(super) fn fill(cx: &Context<'_>, domain: &mut DomainRecord) {
    if !has_pc_devices(cx, domain) {
        return;
    }
    let disks = &mut domain.spec.get_or_insert_default().disks;
    for index in 0..disks.len() {
        if disks[index].cdrom && disks[index].cd_drive == 0 {
            disks[index].cd_drive = first_empty(disks);
        }
    }
}

/// The drive for a medium that is being attached, or 0 for none. `wanted` is 0 for any.
///
/// # Errors
/// The wanted drive is not empty.
pub(super) fn choose(cx: &Context<'_>, domain: &DomainRecord, wanted: u32) -> Result<u32, Refusal> {
    let disks = domain.spec.as_ref().map_or(&[][..], |spec| &spec.disks);
    if wanted == 0 {
        return Ok(if has_pc_devices(cx, domain) { first_empty(disks) } else { 0 });
    }
    match disks.iter().find(|disk| disk.cd_drive == wanted) {
        None => Ok(wanted),
        Some(medium) => Err(Refusal::Invalid {
            field: "cd_drive".into(),
            value: wanted.to_string(),
            expected: format!("an empty drive: detach {} first", medium.volume),
        }),
    }
}

/// Checks that a domain with this specification and machine version can boot from a CD. `field` is
/// the request's field that asks for it, and `value` its value.
pub(super) fn check_bootable(
    spec: &DomainSpec,
    version: MachineVersion,
    (field, value): (&str, &str),
) -> Result<(), Refusal> {
    let obstacle = if spec.platform() == Platform::Xen {
        "a Xen guest has no CD drives".to_owned()
    } else if spec.boot.as_ref().is_some_and(|boot| !boot.kernel.is_empty()) {
        "the domain boots a kernel on its node".to_owned()
    } else if !version.has_pc_devices() {
        format!(
            "booting from a CD needs machine version 4, and the domain gets version {version}: \
             upgrade the nodes, and run vpsctl cluster policy set machine-version=4"
        )
    } else {
        return Ok(());
    };
    let expected = format!("the default, because {obstacle}");
    Err(Refusal::Invalid { field: field.into(), value: value.into(), expected })
}

/// Makes the boot that has just been prepared try the CD drives first.
pub(super) fn boot_once(domain: &mut DomainRecord) -> Result<(), Refusal> {
    let (name, spec) = (domain.id().name(), domain.spec.clone().unwrap_or_default());
    check_bootable(&spec, domain.machine_version.into(), ("boot_from_cd", "true"))?;
    if domain.cpu.as_ref().is_some_and(|cpu| cpu.is_paravirtual()) {
        let expected = "false, because the domain's node is paravirtual".into();
        return Err(Refusal::Invalid {
            field: "boot_from_cd".into(),
            value: "true".into(),
            expected,
        });
    }
    let (reason, obstacle) = if has_memory(domain) {
        (Reason::Saved, "it is saved: add --discard-saved".to_owned())
    } else if is_rescued(domain) {
        (Reason::Rescued, "it is in rescue mode: end the rescue first".to_owned())
    } else if spec.disks.iter().all(|disk| disk.cd_drive == 0) {
        let remedy = format!("vpsctl domain cdrom {} IMAGE", domain.id);
        (Reason::WrongState, format!("its CD drives are empty: insert an ISO with {remedy}"))
    } else {
        domain.boot_from_cd = true;
        return Ok(());
    };
    let message = format!("{name} cannot boot from a CD, because {obstacle}");
    Err(Refusal::precondition(name, reason, message.clone()).for_tenants(message))
}
