//! `vpsctl domain remove-interface`, `vpsctl domain set-system`, and the choice of devices.

use drover_proto::v1::{
    Disk, DiskBus, DomainSpec, Firmware, GuestSystem, InterfaceModel, NetworkInterface,
    RemoveInterfaceRequest, SetSystemRequest, SystemSettings,
    domain_action_service_client::DomainActionServiceClient,
    domain_service_client::DomainServiceClient,
};
use drover_types::MacAddress;

use super::{
    Context, call,
    domain::{self, follow},
    request_id, self_service,
};
use crate::{
    args::{
        Detach, SystemArgs,
        devices::{DeviceArgs, Selected},
    },
    error::Error,
    out::human::short,
};

/// Fails if the controllers would ignore a flag that came with machine version 5.
pub(super) async fn require_support(context: &Context, flag: Option<&str>) -> Result<(), Error> {
    let Some(flag) = flag else { return Ok(()) };
    match is_supported(context).await? {
        true => Ok(()),
        false => Err(Error::Local(format!("{flag}: upgrade the controllers first"))),
    }
}

/// Whether the controllers know machine version 5.
pub(super) async fn is_supported(context: &Context) -> Result<bool, Error> {
    // The same tokens may make both calls, and only the second is as new as that version.
    Ok(!self_service::is_limited_to(context, "AddInterface", "RemoveInterface").await?)
}

/// `wanted` is the interface's MAC address or network.
pub(super) async fn remove_interface(
    context: &Context,
    name: String,
    wanted: &str,
    detach: &Detach,
) -> Result<(), Error> {
    let nics = domain::get(context, &name).await?.spec.unwrap_or_default().interfaces;
    let in_network =
        nics.iter().filter(|nic| !nic.network.is_empty() && short(&nic.network) == short(wanted));
    let mac = match (wanted.parse::<MacAddress>(), in_network.collect::<Vec<_>>().as_slice()) {
        (Ok(mac), _) => mac.to_string(),
        (_, [nic]) => nic.mac.clone(),
        _ => {
            let known = nics
                .iter()
                .map(|nic| format!("{} {}", nic.mac, short(&nic.network)).trim().to_owned());
            let known = if nics.is_empty() {
                "none".to_owned()
            } else {
                known.collect::<Vec<_>>().join(", ")
            };
            return Err(Error::Usage(format!(
                "\"{wanted}\" does not name exactly one interface of {}; it has: {known}",
                short(&name)
            )));
        }
    };
    let request = RemoveInterfaceRequest { name, request_id: request_id(), mac };
    let operation = call!(context, DomainServiceClient::remove_interface, request)?;
    follow(context, operation, detach).await
}

pub(super) async fn set_system(
    context: &Context,
    name: String,
    (args, devices): (&SystemArgs, DeviceArgs),
    (boot_from_cd, clear_tpm): (bool, bool),
    detach: &Detach,
) -> Result<(), Error> {
    let domain = domain::get(context, &name).await?;
    let spec = domain.spec.unwrap_or_default();
    let (bus, model) = (devices.bus(), devices.model());
    let system = match (args, bus, model) {
        (SystemArgs { guest: None, firmware: None, tpm: None }, None, None) if !clear_tpm => {
            domain.suggested_system.ok_or_else(|| {
                let id = short(&name);
                Error::Usage(format!(
                    "no ISO in {id} needs other settings: give --guest, --firmware, --tpm, --disk-bus \
                     or --interface-model"
                ))
            })?
        }
        _ => SystemSettings {
            guest_system: args.guest.map_or_else(|| spec.guest_system(), GuestSystem::from).into(),
            firmware: args
                .firmware
                .map_or_else(|| spec.boot.unwrap_or_default().firmware(), Firmware::from)
                .into(),
            tpm: args.tpm.unwrap_or(spec.tpm),
            disk_bus: bus.unwrap_or_default().into(),
            interface_model: model.unwrap_or_default().into(),
        },
    };
    let request = SetSystemRequest {
        name,
        request_id: request_id(),
        system: Some(system),
        boot_from_cd,
        clear_tpm,
    };
    let operation = call!(context, DomainActionServiceClient::set_system, request)?;
    follow(context, operation, detach).await
}

/// Whether a new domain has settings that controllers without machine version 7 would ignore.
pub(super) fn chooses_devices(spec: &DomainSpec) -> bool {
    !spec.smbios_uuid.is_empty()
        || spec.disks.iter().any(|disk| !disk.bus().is_virtio() || !disk.serial.is_empty())
        || spec.interfaces.iter().any(|nic| !nic.model().is_virtio() || nic.pci_bus != 0)
}

pub(super) fn has_pending_devices(spec: &DomainSpec) -> bool {
    spec.disks.iter().any(|disk| disk.next_bus != 0)
        || spec.interfaces.iter().any(|nic| nic.next_model != 0)
}

/// Lists the devices that change, with their new kinds, and returns the paths of the update.
pub(super) fn select_devices(
    spec: &mut DomainSpec,
    buses: &[Selected<DiskBus>],
    models: &[Selected<InterfaceModel>],
) -> Result<Vec<&'static str>, Error> {
    let mut paths = Vec::new();
    if !buses.is_empty() {
        let disks = select("--disk-bus", &spec.disks, buses, Disk::has_bus)?;
        spec.disks = disks.map(|(disk, bus)| Disk { bus: bus.into(), ..disk.clone() }).collect();
        paths.push("spec.disks.bus");
    }
    if !models.is_empty() {
        let nics = select("--interface-model", &spec.interfaces, models, |_| true)?;
        spec.interfaces = nics
            .map(|(nic, model)| NetworkInterface { model: model.into(), ..nic.clone() })
            .collect();
        paths.push("spec.interfaces.model");
    }
    Ok(paths)
}

/// Pairs devices with the last kind that is given for them.
fn select<'a, D, K: Copy>(
    flag: &str,
    devices: &'a [D],
    given: &'a [Selected<K>],
    has_choice: fn(&D) -> bool,
) -> Result<impl Iterator<Item = (&'a D, K)> + use<'a, D, K>, Error> {
    let count = devices.len();
    if let Some(index) = given.iter().filter_map(|(index, _)| *index).find(|index| *index >= count)
    {
        return Err(Error::Usage(format!("{flag}: {index}; accepted: a number below {count}")));
    }
    Ok(devices.iter().enumerate().filter_map(move |(own, device)| {
        let applies =
            |index: Option<usize>| index.map_or_else(|| has_choice(device), |index| index == own);
        given.iter().rfind(|(index, _)| applies(*index)).map(|(_, kind)| (device, *kind))
    }))
}
