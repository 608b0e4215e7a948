//! Floating IPs, and the calls that primary IPs share with them.

use std::time::Duration;

use drover_proto::Method;
use drover_proto::v1::{
    CreateFloatingAddressRequest, DeleteFloatingAddressRequest, FloatingAddress,
    FloatingAddressState, GetFloatingAddressRequest, Resource, ResourceMetadata,
    SetReverseDnsRequest, UpdateFloatingAddressRequest,
};
use drover_types::is_ipv6_text;

use super::api::{Api, Command};
use super::collections::show;
use super::error::{Error, Result};
use super::input::{Body, Key, Labels, check};
use super::json::{Json, time};
use super::primary_ips::is_primary;
use super::resource::{Page, floating, ids, mask, metadata, new_name, non_empty};
use super::{actions, catalog};

/// The previous holder's node normally withdraws an address within a second.
const MOVE_POLLS: u32 = 120;
const MOVE_PAUSE: Duration = Duration::from_millis(250);

input! {
    Create {
        r#type: String,
        name: String,
        description: String,
        labels: Labels,
        home_location: Option<Key>,
        server: Option<Key>,
    }
    Assign { server: Key }
    ReverseName { ip: String, dns_ptr: String }
}

/// Clients parse an IPv6 address as a prefix.
pub(super) fn as_ip(address: &str) -> String {
    if is_ipv6_text(address) { format!("{address}/128") } else { address.to_owned() }
}

pub(super) fn version(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ipv6" } else { "ipv4" }
}

pub(super) fn reverse_names(names: &[(&str, &str)]) -> Vec<Json> {
    names.iter().map(|(ip, name)| object! {ip: ip, dns_ptr: name}).collect()
}

pub(super) async fn set_name(api: &Api, server: &Resource, given: ReverseName) -> Result<Json> {
    let (name, address, host_name) = (server.name.clone(), given.ip, given.dns_ptr);
    let request = SetReverseDnsRequest { name, address, host_name, ..Default::default() };
    Ok(actions::response(&api.act(Command::on(server, "change_dns_ptr"), request).await?))
}

/// Sets the name that is stored with the address.
pub(super) async fn set_own_name(
    api: &Api,
    row: &Resource,
    given: ReverseName,
) -> Result<Resource> {
    let own = &floating(row).address;
    check(given.ip.parse::<std::net::IpAddr>() == own.parse(), "ip", &format!("expected {own}"))?;
    let named = FloatingAddress { reverse_dns: given.dns_ptr, ..Default::default() };
    let command = if is_primary(row) { "change_primary_ip_dns_ptr" } else { "change_dns_ptr" };
    api.act(Command::on(row, command), update(row, "reverse_dns", named)).await
}

pub(super) fn render_floating(page: &Page) -> Vec<Json> {
    let render_address = |resource: &Resource| {
        let (FloatingAddress { address, ipv6, reverse_dns, .. }, metadata) =
            (floating(resource), metadata(resource));
        let named =
            (!ipv6 || !reverse_dns.is_empty()).then_some((address.as_str(), reverse_dns.as_str()));
        object! {
            id: resource.number,
            name: metadata.display_name,
            description: non_empty(&metadata.description),
            created: time(resource.create_time),
            labels: metadata.labels,
            protection: object! {delete: metadata.delete_protection},
            r#type: version(*ipv6),
            ip: as_ip(address),
            dns_ptr: reverse_names(named.as_slice()),
            blocked: false,
            server: ids(resource, "domains/").first(),
            home_location: catalog::location(catalog::location_of(page, resource)),
        }
    };
    page.resources.iter().map(render_address).collect()
}

pub(super) async fn create(api: &Api, tenant: &str, given: Create) -> Result<Json> {
    check(matches!(given.r#type.as_str(), "ipv4" | "ipv6"), "type", "expected ipv4 or ipv6")?;
    let server = api.find_all("servers", given.server.as_slice()).await?.pop().unwrap_or_default();
    let home = catalog::find_location(api, given.home_location.as_ref(), "").await;
    let unplaced =
        |error: Error| Error::invalid_choice(["server", "home_location"], &error.message);
    let home =
        home.map_err(|error| if error.code == "not_found" { unplaced(error) } else { error })?;
    let name = new_name("floatingAddresses", tenant);
    let Create { name: display_name, description, labels, .. } = given;
    let request = CreateFloatingAddressRequest {
        floating_address: Some(FloatingAddress {
            name: name.clone(),
            ipv6: given.r#type == "ipv6",
            domain: server.name.clone(),
            ..FloatingAddress::default()
        }),
        location: home,
        metadata: Some(ResourceMetadata {
            display_name,
            description,
            labels,
            ..Default::default()
        }),
        ..Default::default()
    };
    let action = match server.name.is_empty() {
        true => match api.change::<()>(request).await {
            Err(error) if error.is_about("location") => return Err(unplaced(error)),
            created => created.map(|()| None)?,
        },
        false => Some(api.act(Command::on(&server, "assign_floating_ip"), request).await?),
    };
    Ok(show(api, &name).await?.and("action", &action.as_ref().map(actions::render_action)))
}

pub(super) fn update(
    resource: &Resource,
    path: &str,
    given: FloatingAddress,
) -> UpdateFloatingAddressRequest {
    let floating_address = Some(FloatingAddress { name: resource.name.clone(), ..given });
    UpdateFloatingAddressRequest {
        floating_address,
        update_mask: mask([path]),
        ..Default::default()
    }
}

/// Gives the address to the server with this name, or to none, and waits until that is in effect.
pub(super) async fn assign(api: &Api, resource: &Resource, server: &str) -> Result<Resource> {
    let verb = if server.is_empty() { "unassign" } else { "assign" };
    let name = &format!("{verb}_{}_ip", if is_primary(resource) { "primary" } else { "floating" });
    let request = update(
        resource,
        "domain",
        FloatingAddress { domain: server.to_owned(), ..Default::default() },
    );
    let command = Command {
        server: non_empty(server).unwrap_or(&floating(resource).domain),
        ..Command::on(resource, name)
    };
    let (action, mut now) = api.act_for::<FloatingAddress>(command, request).await?;
    for _ in 0..MOVE_POLLS {
        if now.state() != FloatingAddressState::Moving {
            return Ok(action);
        }
        tokio::time::sleep(MOVE_PAUSE).await;
        now = api
            .read(Method::GetFloatingAddress, &GetFloatingAddressRequest { name: now.name })
            .await?;
    }
    Err(Error::new(
        "unavailable",
        "the address will move as soon as its previous host has withdrawn it",
    ))
}

pub(super) async fn run(api: &Api, resource: &Resource, action: &str, body: Body) -> Result<Json> {
    let begun = match action {
        "assign" => {
            assign(api, resource, &api.find("servers", &body.parse::<Assign>()?.server).await?.name)
                .await
        }
        "unassign" => {
            body.expect_empty()?;
            assign(api, resource, "").await
        }
        "change_dns_ptr" => set_own_name(api, resource, body.parse()?).await,
        _ => Err(Error::unknown_path()),
    };
    Ok(actions::response(&begun?))
}

pub(super) async fn delete(api: &Api, resource: &Resource) -> Result<()> {
    if floating(resource).state() != FloatingAddressState::Unassigned {
        assign(api, resource, "").await?;
    }
    api.change(DeleteFloatingAddressRequest { name: resource.name.clone(), ..Default::default() })
        .await
}
