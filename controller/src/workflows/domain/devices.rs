//! The kinds of a domain's disks and network cards.
//!
//! The specification describes the guest's machine, which must stay the same through migrations,
//! saves and upgrades. A change therefore waits in `next_bus` or `next_model` until a cold start.
//!
//! The kinds depend on the drivers of the system on the first disk. So those of all devices return
//! with that disk, and none with another disk.

use drover_proto::v1::{
    Disk, DiskBus, DomainSpec, GuestSystem, InterfaceModel, NetworkInterface, Platform,
    RestoredSystem,
};
use drover_types::{FieldError, MachineVersion};

use crate::model::{DomainRecord, VolumeRecord, has_memory, is_at_rest, scsi_serial};
use crate::workflows::base::checks::require_hardware;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// When a device joins the guest's machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    HotPlug,
    NextStart,
}

/// Refuses the settings of a new domain that its platform or machine version lacks.
pub(super) fn check_new(cx: &Context<'_>, spec: &DomainSpec) -> Result<(), Refusal> {
    let version = cx.world.machine_version();
    let check = |is_set: bool, field: String, value: &str| match is_set {
        true => check(spec.platform(), version, (&format!("domain.spec.{field}"), value)),
        false => Ok(()),
    };
    for (index, disk) in spec.disks.iter().enumerate() {
        check(disk.bus != 0, format!("disks[{index}].bus"), disk.bus().as_str_name())?;
        check(!disk.serial.is_empty(), format!("disks[{index}].serial"), &disk.serial)?;
    }
    for (index, nic) in spec.interfaces.iter().enumerate() {
        check(nic.model != 0, format!("interfaces[{index}].model"), nic.model().as_str_name())?;
        check(nic.pci_bus != 0, format!("interfaces[{index}].pci_bus"), &nic.pci_bus.to_string())?;
    }
    match spec.smbios_uuid.as_str() {
        "" => Ok(()),
        uuid => check_version(version, ("domain.spec.smbios_uuid", uuid)),
    }
}

fn check(platform: Platform, version: MachineVersion, asked: (&str, &str)) -> Result<(), Refusal> {
    match platform {
        Platform::Xen => refuse(asked, "a Xen guest has only Xen's devices"),
        _ => check_version(version, asked),
    }
}

fn check_version(version: MachineVersion, asked: (&str, &str)) -> Result<(), Refusal> {
    if version.has_device_choice() {
        return Ok(());
    }
    let why = format!(
        "this needs machine version 7, and the domain gets version {version}: upgrade the nodes, \
         and run vpsctl cluster policy set machine-version=7"
    );
    refuse(asked, &why)
}

fn refuse((field, value): (&str, &str), why: &str) -> Result<(), Refusal> {
    Err(FieldError::new(field, value, format!("the default, because {why}")).into())
}

/// Checks a domain that has just been given a device of machine version 7. `asked` is the request's
/// field for it, with its value.
pub(super) fn admit(
    cx: &Context<'_>,
    domain: &DomainRecord,
    arrival: Arrival,
    asked: (&str, &str),
) -> Result<(), Refusal> {
    let current = MachineVersion::from(domain.machine_version);
    let permitted = cx.world.machine_version().max(current);
    let next = cx.world.next_machine_version(cx.observed, domain).min(permitted);
    check(domain.spec.as_ref().map(DomainSpec::platform).unwrap_or_default(), next, asked)?;
    require_hardware(cx, domain)?;
    if arrival == Arrival::HotPlug && !current.has_device_choice() {
        return refuse(
            asked,
            &format!("the guest runs machine version {current}: restart it first"),
        );
    }
    Ok(())
}

/// Puts a volume that prefers virtio-scsi on that bus, if the guest can use it. The guest must not
/// have the disk yet.
pub(super) fn prefer_scsi(cx: &Context<'_>, domain: &mut DomainRecord, volume: &VolumeRecord) {
    let Some(serial) = scsi_serial(volume) else { return };
    let (mut after, name) = (domain.clone(), volume.name());
    let spec = after.spec.get_or_insert_default();
    if !can_use_scsi(spec) {
        return;
    }
    let Some(disk) = spec.disks.iter_mut().find(|disk| disk.volume == name) else { return };
    (disk.bus, disk.next_bus, disk.serial) = (DiskBus::Scsi.into(), 0, serial);
    let is_off = is_at_rest(domain) && !has_memory(domain);
    let arrival = if is_off { Arrival::NextStart } else { Arrival::HotPlug };
    if admit(cx, &after, arrival, ("bus", DiskBus::Scsi.as_str_name())).is_ok() {
        *domain = after;
    }
}

/// Only a Linux that boots from a virtio disk can be expected to have the driver, and the domain must
/// still fit on a paravirtual node if it has opted in.
fn can_use_scsi(spec: &DomainSpec) -> bool {
    spec.guest_system() == GuestSystem::Unspecified
        && spec.disk_bus() != DiskBus::Sata
        && !spec.paravirtual
}

/// Requests a bus for the disks that `is_chosen` selects. Their present bus cancels a pending change.
pub(super) fn request_bus(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    is_chosen: impl Fn(&Disk) -> bool,
    (field, bus): (&str, DiskBus),
) -> Result<(), Refusal> {
    let disks = domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    for disk in disks.filter(|disk| disk.has_bus() && is_chosen(disk)) {
        disk.next_bus = if disk.bus() == bus.stored() { 0 } else { bus.explicit().into() };
    }
    match bus.is_virtio() {
        true => Ok(()),
        false => admit(cx, domain, Arrival::NextStart, (field, bus.as_str_name())),
    }
}

/// Like [`request_bus`], for network cards.
pub(super) fn request_model(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    is_chosen: impl Fn(&NetworkInterface) -> bool,
    (field, model): (&str, InterfaceModel),
) -> Result<(), Refusal> {
    let nics = domain.spec.iter_mut().flat_map(|spec| &mut spec.interfaces);
    for nic in nics.filter(|nic| is_chosen(nic)) {
        nic.next_model = if nic.model() == model.stored() { 0 } else { model.explicit().into() };
    }
    match model.is_virtio() {
        true => Ok(()),
        false => admit(cx, domain, Arrival::NextStart, (field, model.as_str_name())),
    }
}

/// Changes all disks and interfaces of a stopped domain, unless their kind is given as unspecified.
pub(super) fn switch(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    bus: (&str, DiskBus),
    model: (&str, InterfaceModel),
) -> Result<(), Refusal> {
    if bus.1 != DiskBus::Unspecified {
        request_bus(cx, domain, |_| true, bus)?;
    }
    if model.1 != InterfaceModel::Unspecified {
        request_model(cx, domain, |_| true, model)?;
        if let Some(nic) = domain.parked_interface.as_mut().and_then(|it| it.interface.as_mut()) {
            nic.set_model(model.1.stored());
        }
    }
    take_next(domain);
    Ok(())
}

/// Applies the pending changes.
pub(super) fn take_next(domain: &mut DomainRecord) {
    let Some(spec) = &mut domain.spec else { return };
    for disk in spec.disks.iter_mut().filter(|disk| disk.next_bus != 0) {
        (disk.bus, disk.next_bus) = (disk.next_bus().stored().into(), 0);
    }
    for nic in spec.interfaces.iter_mut().filter(|nic| nic.next_model != 0) {
        (nic.model, nic.next_model) = (nic.next_model().stored().into(), 0);
    }
}

/// Copies the devices that [`restore`] reads. There are none if all are virtio.
pub(super) fn save(spec: &DomainSpec, saved: &mut DomainSpec) {
    if spec.disks.iter().all(|disk| disk.bus == 0)
        && spec.interfaces.iter().all(|nic| nic.model == 0)
    {
        return;
    }
    let disk = |of: &Disk| Disk { volume: of.volume.clone(), bus: of.bus, ..Disk::default() };
    let nic = |of: &NetworkInterface| NetworkInterface {
        mac: of.mac.clone(),
        model: of.model,
        ..NetworkInterface::default()
    };
    saved.disks = spec.disks.iter().filter(|disk| disk.has_bus()).map(disk).collect();
    saved.interfaces = spec.interfaces.iter().map(nic).collect();
}

/// Gives the devices the kinds with which a restored system ran. One that it did not have follows
/// the first, unless it [prefers SCSI](prefer_scsi). Pending changes were meant for the replaced
/// system, and are dropped.
pub(super) fn restore(spec: &mut DomainSpec, saved: &DomainSpec) {
    for disk in spec.disks.iter_mut().filter(|disk| disk.has_bus()) {
        let same = saved.disks.iter().find(|old| old.volume == disk.volume);
        let stays = disk.bus() == DiskBus::Scsi && !disk.serial.is_empty() && can_use_scsi(saved);
        let default = if stays { DiskBus::Scsi } else { saved.disk_bus() };
        (disk.bus, disk.next_bus) = (same.map_or(default, Disk::bus).stored().into(), 0);
    }
    for nic in &mut spec.interfaces {
        let same = saved.interfaces.iter().find(|old| old.mac == nic.mac);
        let model = same.map_or_else(|| saved.interface_model(), NetworkInterface::model);
        (nic.model, nic.next_model) = (model.stored().into(), 0);
    }
}

/// Like [`restore`], for a client's own backup, which lists the kinds in the devices' order.
pub(super) fn restore_listed(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    system: &RestoredSystem,
) -> Result<(), Refusal> {
    let spec = domain.spec.get_or_insert_default();
    let disks = spec.disks.iter().filter(|disk| disk.has_bus()).zip(&system.disk_buses);
    let nics = spec.interfaces.iter().zip(&system.interface_models);
    let saved = DomainSpec {
        disks: disks.map(|(disk, &bus)| Disk { bus, ..disk.clone() }).collect(),
        interfaces: nics.map(|(nic, &model)| NetworkInterface { model, ..nic.clone() }).collect(),
        ..DomainSpec::default()
    };
    restore(spec, &saved);
    if let Some(bus) = system.disk_buses().find(|bus| !bus.is_virtio()) {
        admit(cx, domain, Arrival::NextStart, ("system.disk_buses", bus.as_str_name()))?;
    }
    if let Some(model) = system.interface_models().find(|model| !model.is_virtio()) {
        admit(cx, domain, Arrival::NextStart, ("system.interface_models", model.as_str_name()))?;
    }
    Ok(())
}
