//! Changes the settings that depend on a domain's operating system: guest system, firmware, TPM and
//! the kinds of its devices.

use drover_proto::store::v1::PendingSystem;
use drover_proto::v1::{
    Boot, DomainSpec, Firmware, GuestSystem, ImageDetails, Platform, SystemSettings,
};
use drover_types::{DomainId, NodeId};

use super::restart::{self, Change, Prepared, Restart};
use super::start::{self, StartOptions};
use super::{devices, uefi};
use crate::model::{DomainRecord, World};
use crate::workflows::base::checks::require_hardware;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{NewContent, replace_content};
use crate::workflows::storage::install;

/// Stops the domain if it runs, changes the validated settings, and starts it.
///
/// # Errors
/// The domain is busy, suspended or saved, or cannot have these settings on its node.
pub fn set_system(
    cx: &Context<'_>,
    id: &DomainId,
    pending: PendingSystem,
) -> Result<Restart, Refusal> {
    restart::with_change(cx, id, Change::SetSystem(pending))
}

/// Decides the change and the start of a stopped domain.
pub(super) fn prepare(
    cx: &Context<'_>,
    before: &DomainRecord,
    pending: &PendingSystem,
) -> Result<Prepared, Refusal> {
    let mut domain = before.clone();
    let fields = ["system.guest_system", "system.firmware", "system.tpm"];
    let system = pending.system.unwrap_or_default();
    let bus = ("system.disk_bus", system.disk_bus());
    devices::switch(cx, &mut domain, bus, ("system.interface_model", system.interface_model()))?;
    apply(cx, &mut domain, system, fields)?;
    let options = StartOptions { discard_saved: false, from_cd: pending.boot_from_cd };
    let mut prepared = start::prepare(cx, &domain, options)?;
    if let Some(volume) = uefi::tpm_volume(cx, before).filter(|_| pending.clear_tpm) {
        (prepared.txn, _) =
            replace_content(cx, prepared.txn, &mut prepared.domain, volume, NewContent::Blank);
        prepared.domain.tpm_cleared_clock_ms = before.transfer_clock_ms;
    }
    Ok(prepared)
}

/// Whether the request chooses a disk bus or network card, and changes nothing else.
#[must_use]
pub fn changes_only_devices(domain: &DomainRecord, pending: &PendingSystem) -> bool {
    let system = pending.system.unwrap_or_default();
    let rest = SystemSettings { disk_bus: 0, interface_model: 0, ..system };
    rest != system && !pending.clear_tpm && domain.spec.iter().all(|spec| settings(spec) == rest)
}

/// The settings that leave a specification unchanged.
pub(crate) fn settings(spec: &DomainSpec) -> SystemSettings {
    let firmware = spec.boot.as_ref().map_or(0, |boot| boot.firmware);
    SystemSettings { guest_system: spec.guest_system, firmware, tpm: spec.tpm, ..<_>::default() }
}

/// Changes the guest system, firmware and TPM of a stopped domain. `fields` has their names in the request.
pub(super) fn apply(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    system: SystemSettings,
    fields: [&str; 3],
) -> Result<(), Refusal> {
    let spec = domain.spec.get_or_insert_default();
    let (before, boot) = (settings(spec), spec.boot.clone().unwrap_or_default());
    let refuse = |field: &str, value: &str, expected: String| {
        Err(Refusal::Invalid { field: field.into(), value: value.into(), expected })
    };
    if spec.platform() == Platform::Xen && system.guest_system() != GuestSystem::Unspecified {
        let expected = "no guest system with PLATFORM_XEN, which supports only Linux".into();
        return refuse(fields[0], system.guest_system().as_str_name(), expected);
    }
    let obstacle = match system.firmware() {
        Firmware::Unspecified => None,
        _ if !install::boots_any_system(spec) => {
            Some("the domain has a kernel, a kernel command line or PLATFORM_XEN".to_owned())
        }
        firmware => {
            let node = NodeId::trusted(&domain.node);
            let lacks = cx.world.without_machine(firmware, Platform::Unspecified).remove(&node);
            lacks.map(|why| format!("{} {why}", node.name()))
        }
    };
    if let Some(obstacle) = obstacle {
        let expected = format!("FIRMWARE_UNSPECIFIED, because {obstacle}");
        return refuse(fields[1], system.firmware().as_str_name(), expected);
    }
    spec.boot = Some(Boot { firmware: system.firmware, ..boot });
    (spec.guest_system, spec.tpm) = (system.guest_system, system.tpm);
    if !before.tpm {
        admit_tpm(cx, spec, fields[2], false)?;
    }
    if system.firmware != before.firmware {
        forget_detected_firmware(domain);
    }
    require_hardware(cx, domain)
}

/// Makes the next start detect the firmware again, unless one is chosen.
pub(super) fn forget_detected_firmware(domain: &mut DomainRecord) {
    domain.firmware = 0;
    domain.firmware_reason.clear();
}

/// Checks a TPM that is being switched on, and gives it an identity if it has none. A TPM outlasts a
/// change of the firmware, so a restored domain may have one without UEFI.
pub(super) fn admit_tpm(
    cx: &Context<'_>,
    spec: &mut DomainSpec,
    field: &str,
    is_restored: bool,
) -> Result<(), Refusal> {
    let expected = if !spec.tpm {
        return Ok(());
    } else if settings(spec).firmware() != Firmware::Uefi && !is_restored {
        "false, because a TPM needs UEFI: also set the firmware to UEFI"
    } else if !cx.world.machine_version().has_pc_timers() {
        "false, because a TPM needs machine version 5: upgrade the nodes, and run vpsctl cluster \
         policy set machine-version=5"
    } else {
        if spec.tpm_id.is_empty() {
            spec.tpm_id = cx.ids.uuid();
        }
        return Ok(());
    };
    Err(Refusal::Invalid { field: field.into(), value: "true".into(), expected: expected.into() })
}

/// The settings for installing the first ISO in the domain's drives that needs another guest system,
/// or names a bus or network card that the domain lacks.
#[must_use]
pub fn suggestion(world: &World, domain: &DomainRecord) -> Option<SystemSettings> {
    let spec = domain.spec.as_ref().filter(|spec| install::boots_any_system(spec))?;
    let mut media = spec.disks.iter().filter(|disk| disk.cdrom);
    media.find_map(|disk| {
        let image = world.images.get(disk.image_id()?.as_str())?;
        let details = image.value.details.as_ref()?;
        let is_other = ![GuestSystem::Unspecified, spec.guest_system()]
            .contains(&install::guest_system(details));
        let mut system = if is_other { for_system(world, domain, details) } else { settings(spec) };
        if world.machine_version().has_device_choice() {
            if details.disk_bus() != spec.disk_bus() {
                system.disk_bus = details.disk_bus;
            }
            if details.interface_model() != spec.interface_model() {
                system.interface_model = details.interface_model;
            }
        }
        Some(system).filter(|system| *system != settings(spec))
    })
}

/// The guest system, firmware and TPM for an ISO. Windows 11 installs only with UEFI and a TPM.
fn for_system(world: &World, domain: &DomainRecord, details: &ImageDetails) -> SystemSettings {
    let guest_system = install::guest_system(details);
    let is_windows = guest_system == GuestSystem::Windows;
    let firmware = match details.firmware() {
        Firmware::Unspecified if is_windows => Firmware::Uefi,
        chosen => chosen,
    };
    let has_emulator = world.nodes.get(&domain.node_id()).and_then(|row| row.value.capacity);
    let can_have_tpm =
        has_emulator.is_some_and(|it| it.tpm) && world.machine_version().has_pc_timers();
    SystemSettings {
        guest_system: guest_system.into(),
        firmware: firmware.into(),
        tpm: is_windows && firmware == Firmware::Uefi && can_have_tpm,
        ..SystemSettings::default()
    }
}
