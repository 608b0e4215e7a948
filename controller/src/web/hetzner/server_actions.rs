//! The actions of a server.

use drover_proto::v1::{
    AddInterfaceRequest, ChangePlanRequest, CloudInit, DeleteDomainRequest, EjectMediumRequest,
    EndRescueRequest, EnterRescueRequest, EnterRescueResponse, InsertMediumRequest,
    NetworkInterface, ReinstallDomainRequest, RemoveInterfaceRequest, Resource,
    RestartDomainRequest, SetAliasAddressesRequest, SetGuestPasswordRequest,
    SetPlacementGroupRequest, SetScheduledBackupsRequest, StartDomainRequest, StopDomainRequest,
};

use super::api::{Api, Command};
use super::error::{Error, Result};
use super::input::{Body, Key, check};
use super::json::Json;
use super::resource::{domain, non_empty, spec, ssh_key};
use super::server_order::new_password;
use super::servers::{backup_window, status};
use super::{actions, addresses, networks};
use crate::api::handlers::password_hash::generate_password;

/// Terraform makes ten requests at a time.
const ADDRESS_TRIES_MAX: u32 = 10;

input! {
    Rebuild { image: Key, user_data: Option<String> }
    ChangeType { server_type: Key, upgrade_disk: bool }
    Rescue { r#type: Option<String>, ssh_keys: Vec<Key> }
    Iso { iso: Key }
    Group { placement_group: Key }
    Attachment { network: Key, ip: Option<String>, alias_ips: Vec<String>, ip_range: Option<String> }
    Aliases { network: Key, alias_ips: Vec<String> }
    Backups { backup_window: String }
    Detachment { network: Key }
}

pub(super) async fn delete(api: &Api, server: &Resource) -> Result<Json> {
    let request =
        DeleteDomainRequest { name: server.name.clone(), force: true, ..Default::default() };
    let action = api.act(Command::on(server, "delete_server"), request).await?;
    // Older clients do not poll this action, and use the server's name or volumes at once.
    api.allow_time(&action).await;
    Ok(actions::response(&action))
}

pub(super) async fn run(api: &Api, server: &Resource, action: &str, body: Body) -> Result<Json> {
    let (name, command) = (server.name.clone(), Command::on(server, action));
    let begun = match action {
        "rebuild" => return rebuild(api, server, body.parse()?).await,
        "enable_rescue" => return rescue(api, server, body.parse()?).await,
        "change_dns_ptr" => return addresses::set_name(api, server, body.parse()?).await,
        "reset_password" => {
            body.expect_empty()?;
            let password = generate_password()?;
            let request = SetGuestPasswordRequest {
                name,
                user: "root".into(),
                password: password.clone(),
                ..Default::default()
            };
            return Ok(actions::response(&api.act(command, request).await?)
                .and("root_password", &password));
        }
        "change_type" => {
            let ChangeType { server_type, upgrade_disk } = body.parse()?;
            let plan = api.find("server_types", &server_type).await?.name;
            // Clients power a server off for this action, and expect it to run afterwards.
            let (keep_disk, start) = (!upgrade_disk, status(server) == "off");
            let request = ChangePlanRequest { name, plan, keep_disk, start, ..Default::default() };
            api.act(Command::on(server, "change_server_type"), request).await
        }
        "attach_iso" => {
            let image = api.find("isos", &body.parse::<Iso>()?.iso).await?.name;
            api.act(command, InsertMediumRequest { name, image, ..Default::default() }).await
        }
        "add_to_placement_group" => {
            let placement_group =
                api.find("placement_groups", &body.parse::<Group>()?.placement_group).await?.name;
            api.act(
                command,
                SetPlacementGroupRequest { name, placement_group, ..Default::default() },
            )
            .await
        }
        "attach_to_network" => attach(api, server, body.parse()?).await,
        "detach_from_network" => {
            detach(api, server, &api.find("networks", &body.parse::<Detachment>()?.network).await?)
                .await
        }
        "change_alias_ips" => {
            let Aliases { network, alias_ips } = body.parse_object()?;
            let network =
                interface(server, &api.find("networks", &network).await?)?.network.clone();
            let request = SetAliasAddressesRequest {
                name,
                network,
                addresses: alias_ips,
                ..Default::default()
            };
            api.act(command, request).await
        }
        "enable_backup" => {
            let window = body.parse::<Backups>()?.backup_window;
            check(window.is_empty(), "backup_window", "the provider chooses it: omit this field")?;
            without_arguments(api, server, action).await
        }
        _ => {
            body.expect_empty()?;
            without_arguments(api, server, action).await
        }
    };
    Ok(actions::response(&begun?))
}

async fn without_arguments(api: &Api, server: &Resource, action: &str) -> Result<Resource> {
    let command = match action {
        "poweron" => "start_server",
        "poweroff" => "stop_server",
        "shutdown" => "shutdown_server",
        "reboot" => "reboot_server",
        "reset" => "reset_server",
        other => other,
    };
    let (name, command, is_off) =
        (server.name.clone(), Command::on(server, command), status(server) == "off");
    // As on a physical server, an inserted ISO is tried first.
    let boot_from_cd = !domain(server).media.is_empty()
        && domain(server).rescue_image.is_empty()
        && drover_types::MachineVersion::from(domain(server).machine_version).has_pc_devices();
    let force = matches!(action, "poweroff" | "reset");
    match action {
        "poweron" if matches!(status(server), "running" | "starting" | "initializing") => {
            api.confirm(command).await
        }
        "poweron" => {
            api.act(command, StartDomainRequest { name, boot_from_cd, ..Default::default() }).await
        }
        "poweroff" | "shutdown" if is_off => api.confirm(command).await,
        "poweroff" | "shutdown" => {
            api.act(command, StopDomainRequest { name, force, ..Default::default() }).await
        }
        "reboot" | "reset" => {
            api.act(
                command,
                RestartDomainRequest { name, force, boot_from_cd, ..Default::default() },
            )
            .await
        }
        "disable_rescue" if domain(server).rescue_image.is_empty() => api.confirm(command).await,
        "disable_rescue" => {
            api.act(
                command,
                EndRescueRequest { name, allow_restart: !is_off, ..Default::default() },
            )
            .await
        }
        "detach_iso" => {
            let drive = domain(server).media.first().map_or(0, |medium| medium.drive);
            api.act(command, EjectMediumRequest { name, drive, ..Default::default() }).await
        }
        "remove_from_placement_group" => {
            api.act(command, SetPlacementGroupRequest { name, ..Default::default() }).await
        }
        "enable_backup" if backup_window(server).is_some() => api.confirm(command).await,
        "disable_backup" if backup_window(server).is_none() => api.confirm(command).await,
        "enable_backup" | "disable_backup" => {
            let enabled = action == "enable_backup";
            api.act(command, SetScheduledBackupsRequest { name, enabled, ..Default::default() })
                .await
        }
        "request_console" => {
            Err(Error::unsupported("the console is available only in the provider's web UI"))
        }
        _ => Err(Error::unknown_path()),
    }
}

fn keys_of(server: &Resource) -> &[String] {
    spec(server).cloud_init.as_ref().map_or(&[], |seed| &seed.ssh_authorized_keys)
}

async fn rebuild(api: &Api, server: &Resource, given: Rebuild) -> Result<Json> {
    let image = api.find("images", &given.image).await?;
    let password = new_password(!keys_of(server).is_empty(), &image)?;
    let request = ReinstallDomainRequest {
        name: server.name.clone(),
        image: image.name,
        clear_user_data: given.user_data.is_some(),
        cloud_init: given
            .user_data
            .map(|user_data| CloudInit { user_data, ..CloudInit::default() }),
        root_password: password.clone(),
        allow_restart: status(server) != "off",
        ..Default::default()
    };
    let action = api.act(Command::on(server, "rebuild_server"), request).await?;
    Ok(actions::response(&action).and("root_password", &non_empty(&password)))
}

async fn rescue(api: &Api, server: &Resource, given: Rescue) -> Result<Json> {
    check(given.r#type.is_none_or(|kind| kind == "linux64"), "type", "expected linux64")?;
    let keys = api.find_all("ssh_keys", &given.ssh_keys).await?;
    let are_own = keys
        .iter()
        .all(|key| keys_of(server).iter().any(|own| own.trim() == ssh_key(key).public_key.trim()));
    check(
        are_own,
        "ssh_keys",
        "a rescue system has only the keys that the server was created with",
    )?;
    let request = EnterRescueRequest { name: server.name.clone(), ..Default::default() };
    let (action, answer) =
        api.act_for::<EnterRescueResponse>(Command::on(server, "enable_rescue"), request).await?;
    Ok(actions::response(&action).and("root_password", &answer.password))
}

fn interface<'a>(server: &'a Resource, network: &Resource) -> Result<&'a NetworkInterface> {
    let found = spec(server).interfaces.iter().find(|nic| nic.network == network.name);
    found.ok_or_else(|| {
        Error::new("server_not_attached_to_network", "the server is not attached to this network")
    })
}

async fn attach(api: &Api, server: &Resource, given: Attachment) -> Result<Resource> {
    let network = api.find("networks", &given.network).await?;
    if interface(server, &network).is_ok() {
        return Err(Error::new(
            "server_already_attached",
            "the server is attached to this network already",
        ));
    }
    let command = Command { server: &server.name, ..Command::on(&network, "attach_to_network") };
    let add = |addresses| {
        let interface = Some(NetworkInterface {
            network: network.name.clone(),
            addresses,
            ..Default::default()
        });
        api.act(
            command,
            AddInterfaceRequest { name: server.name.clone(), interface, ..Default::default() },
        )
    };
    if given.ip.is_none() && given.ip_range.is_none() && given.alias_ips.is_empty() {
        return add(Vec::new()).await;
    }
    let mut ip = networks::choose_address(api, &network, &given).await?;
    for _ in 0..ADDRESS_TRIES_MAX {
        let added = add([vec![ip.clone()], given.alias_ips.clone()].concat()).await;
        let Err(error) = added else { return added };
        // A parallel request may have taken the address.
        match networks::choose_address(api, &network, &given).await? {
            next if next == ip => return Err(error),
            next => ip = next,
        }
    }
    Err(Error::new("conflict", "other requests have taken the chosen addresses: try again"))
}

pub(super) async fn detach(api: &Api, server: &Resource, network: &Resource) -> Result<Resource> {
    let (name, mac) = (server.name.clone(), interface(server, network)?.mac.clone());
    let command = Command { server: &server.name, ..Command::on(network, "detach_from_network") };
    api.act(command, RemoveInterfaceRequest { name, mac, ..Default::default() }).await
}
