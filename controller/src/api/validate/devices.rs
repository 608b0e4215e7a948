//! Validates the kinds, addresses and identifiers of a domain's devices.

use drover_proto::v1::{Disk, DiskBus, DomainSpec, InterfaceModel, NetworkInterface};
use drover_types::{DISKS_MAX, INTERFACES_MAX, SERIAL_BYTES_MAX};

use super::super::errors::{excerpt, invalid};
use super::domain::policy;
use super::firewall::at_most;
use crate::workflows::Refusal;

/// The highest PCI bus of a machine.
const PCI_BUS_MAX: u32 = 63;
/// The highest slot of a PCI bus.
const SLOT_MAX: u32 = 31;

/// Validates and normalises the devices of a new domain.
pub(super) fn new(spec: &mut DomainSpec) -> Result<(), Refusal> {
    for (index, disk) in spec.disks.iter().enumerate() {
        let field = |name: &str| format!("domain.spec.disks[{index}].{name}");
        disk_bus(&field("bus"), disk.bus, disk.has_bus())?;
        serial(&field("serial"), disk, &spec.disks[..index])?;
    }
    for (index, nic) in spec.interfaces.iter().enumerate() {
        interface_device(&format!("domain.spec.interfaces[{index}]"), nic)?;
    }
    for disk in &mut spec.disks {
        (disk.bus, disk.next_bus) = (disk.bus().stored().into(), 0);
    }
    for nic in &mut spec.interfaces {
        (nic.model, nic.next_model) = (nic.model().stored().into(), 0);
    }
    if !spec.smbios_uuid.is_empty() {
        // SMBIOS reserves both values for a machine without a UUID.
        let uuid = uuid::Uuid::try_parse(&spec.smbios_uuid).ok();
        let Some(uuid) = uuid.filter(|uuid| !uuid.is_nil() && !uuid.is_max()) else {
            let expected =
                "a UUID such as 324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87, not all 0 or all f";
            return Err(invalid("domain.spec.smbios_uuid", &excerpt(&spec.smbios_uuid), expected));
        };
        spec.smbios_uuid = uuid.to_string();
    }
    Ok(())
}

/// Validates a bus. `has_bus` is false for a CD and for the UEFI variables.
pub(in crate::api) fn disk_bus(field: &str, bus: i32, has_bus: bool) -> Result<(), Refusal> {
    policy::<DiskBus>(field, bus)?;
    match DiskBus::try_from(bus) {
        Ok(bus) if !has_bus && !bus.is_virtio() => {
            Err(invalid(field, bus.as_str_name(), "the default for a CD or the UEFI variables"))
        }
        _ => Ok(()),
    }
}

fn serial(field: &str, disk: &Disk, before: &[Disk]) -> Result<(), Refusal> {
    let is_printable = disk.serial.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    let expected = if disk.serial.is_empty() {
        return Ok(());
    } else if !disk.has_bus() {
        "none for a CD or the UEFI variables".to_owned()
    } else if disk.serial.len() > SERIAL_BYTES_MAX || !is_printable {
        format!("at most {SERIAL_BYTES_MAX} printable ASCII characters")
    } else if before.iter().any(|other| other.serial == disk.serial) {
        "a serial number that no other disk of the domain has".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid(field, &excerpt(&disk.serial), &expected))
}

/// Validates the model and PCI bus of an interface. `holder` is its path in the request.
pub(in crate::api) fn interface_device(
    holder: &str,
    nic: &NetworkInterface,
) -> Result<(), Refusal> {
    policy::<InterfaceModel>(&format!("{holder}.model"), nic.model)?;
    let (name, value, expected) = match nic.pci_bus {
        0 => return Ok(()),
        bus if bus > PCI_BUS_MAX => ("pci_bus", bus, format!("0 to {PCI_BUS_MAX}")),
        _ if nic.slot > SLOT_MAX => ("slot", nic.slot, format!("0 to {SLOT_MAX} with a pci_bus")),
        _ if nic.slot_gap != 0 => ("slot_gap", nic.slot_gap, "0 with a pci_bus".to_owned()),
        _ => return Ok(()),
    };
    Err(invalid(&format!("{holder}.{name}"), &value.to_string(), &expected))
}

/// Validates lists of buses and of models, each with its field in the request.
pub(in crate::api) fn device_kinds(
    (bus_field, buses): (&str, &[i32]),
    (model_field, models): (&str, &[i32]),
) -> Result<(), Refusal> {
    // One more for the UEFI variables.
    at_most(bus_field, buses.len(), DISKS_MAX + 1)?;
    at_most(model_field, models.len(), INTERFACES_MAX)?;
    buses.iter().try_for_each(|bus| policy::<DiskBus>(bus_field, *bus))?;
    models.iter().try_for_each(|model| policy::<InterfaceModel>(model_field, *model))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validated(change: impl FnOnce(&mut DomainSpec)) -> Result<DomainSpec, String> {
        let cd = Disk { cdrom: true, ..Disk::default() };
        let store = Disk { uefi_variables: true, ..Disk::default() };
        let mut spec = DomainSpec {
            disks: vec![Disk::default(), Disk::default(), cd, store],
            interfaces: vec![NetworkInterface::default()],
            ..DomainSpec::default()
        };
        change(&mut spec);
        new(&mut spec).map(|()| spec).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn virtio_and_pending_kinds_are_not_stored() {
        let explicit = validated(|spec| {
            spec.disks.iter_mut().for_each(|disk| disk.set_bus(DiskBus::Virtio));
            spec.disks[0].set_next_bus(DiskBus::Sata);
            spec.interfaces[0].set_model(InterfaceModel::Virtio);
            spec.interfaces[0].set_next_model(InterfaceModel::E1000);
        });
        assert_eq!(explicit.unwrap(), validated(|_| {}).unwrap());
        let spec = validated(|spec| spec.smbios_uuid = "324E6EAFD1D14BF6BF41B9BB6C91FB87".into());
        assert_eq!(spec.unwrap().smbios_uuid, "324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87");
    }

    #[test]
    fn an_invalid_device_names_its_field() {
        type Change = fn(&mut DomainSpec);
        let cases: [(Change, &str); 12] = [
            (|spec| spec.disks[0].bus = 9, "disks[0].bus"),
            (|spec| spec.disks[2].set_bus(DiskBus::Sata), "disks[2].bus"),
            (|spec| spec.disks[3].set_bus(DiskBus::Scsi), "disks[3].bus"),
            (|spec| spec.disks[0].serial = "x".repeat(21), "disks[0].serial"),
            (|spec| spec.disks[0].serial = "a\n".into(), "disks[0].serial"),
            (|spec| spec.disks[2].serial = "cd".into(), "disks[2].serial"),
            (|spec| spec.disks.iter_mut().for_each(|it| it.serial = "a".into()), "disks[1].serial"),
            (|spec| spec.interfaces[0].model = 9, "interfaces[0].model"),
            (|spec| spec.interfaces[0].pci_bus = 64, "interfaces[0].pci_bus"),
            (
                |spec| (spec.interfaces[0].pci_bus, spec.interfaces[0].slot) = (63, 32),
                "interfaces[0].slot",
            ),
            (|spec| spec.smbios_uuid = "web1".into(), "smbios_uuid"),
            (|spec| spec.smbios_uuid = uuid::Uuid::nil().to_string(), "smbios_uuid"),
        ];
        for (change, field) in cases {
            let refusal = validated(change).unwrap_err();
            assert!(refusal.starts_with(&format!("domain.spec.{field}: ")), "{refusal}");
        }
    }
}
