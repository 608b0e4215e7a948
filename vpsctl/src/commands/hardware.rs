//! `vpsctl domain remove-interface` and `vpsctl domain set-system`.

use drover_proto::v1::{
    Firmware, GuestSystem, RemoveInterfaceRequest, SetSystemRequest, SystemSettings,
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
    args::{Detach, SystemArgs},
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
    args: &SystemArgs,
    (boot_from_cd, clear_tpm): (bool, bool),
    detach: &Detach,
) -> Result<(), Error> {
    let domain = domain::get(context, &name).await?;
    let spec = domain.spec.unwrap_or_default();
    let system = match args {
        SystemArgs { guest: None, firmware: None, tpm: None } if !clear_tpm => {
            domain.suggested_system.ok_or_else(|| {
                let id = short(&name);
                Error::Usage(format!(
                    "no ISO in {id} needs other settings: give --guest, --firmware or --tpm"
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
