//! Floating addresses, and primary ones: a server's first public address of each IP version.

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
use super::resource::{Page, domain, floating, ids, mask, metadata, new_name, non_empty, spec};
use super::scan::Scan;
use super::{actions, catalog};

pub(super) const PRIMARY_IS_FIXED: &str = "a primary IP is created and deleted with its server: use a floating IP for an address that outlives it";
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

pub(super) struct Primary<'a> {
    id: u64,
    /// An IPv4 address, or an IPv6 prefix.
    ip: String,
    is_ipv6: bool,
    is_blocked: bool,
    /// Addresses with their reverse DNS names.
    names: Vec<(&'a str, &'a str)>,
}

/// A server's IPv4 and IPv6 address. A shared address is omitted, because clients would connect to
/// its port 22.
pub(super) fn primary(resource: &Resource) -> [Option<Primary<'_>>; 2] {
    let contract = domain(resource).contract.as_ref();
    [false, true].map(|is_ipv6| {
        let mut public = spec(resource)
            .interfaces
            .iter()
            .filter(|nic| resource.references.iter().all(|own| own.name != nic.network));
        let (nic, address) = public.find_map(|nic| {
            let private = nic.nat.as_ref().map(|range| &range.private_address);
            let mut dedicated = nic.addresses.iter().filter(|own| Some(*own) != private);
            Some((nic, dedicated.find(|own| is_ipv6_text(own) == is_ipv6)?))
        })?;
        let all = contract
            .iter()
            .flat_map(|own| &own.reverse_dns)
            .map(|(ip, name)| (ip.as_str(), name.as_str()));
        let mut names: Vec<_> =
            all.filter(|(ip, _)| if is_ipv6 { is_ipv6_text(ip) } else { ip == address }).collect();
        if names.is_empty() && !is_ipv6 {
            names.push((address, ""));
        }
        Some(Primary {
            id: resource.number ^ u64::from(is_ipv6),
            ip: nic
                .ipv6_prefixes
                .first()
                .filter(|_| is_ipv6)
                .cloned()
                .unwrap_or_else(|| as_ip(address)),
            is_ipv6,
            is_blocked: contract.is_some_and(|own| own.isolation.is_some()),
            names,
        })
    })
}

impl Primary<'_> {
    /// Clients append `1` to a server's IPv6 prefix, which would turn a single address into another
    /// server's. Such an address is therefore omitted.
    pub(super) fn in_server(&self) -> Option<Json> {
        let json = object! {id: self.id, ip: self.ip, blocked: self.is_blocked};
        match self.is_ipv6 {
            true if self.ip.ends_with("/128") => None,
            true => Some(json.and("dns_ptr", &reverse_names(&self.names))),
            false => Some(json.and("dns_ptr", &self.names.first().map(|(_, name)| name))),
        }
    }
}

/// Clients parse an IPv6 address as a prefix.
fn as_ip(address: &str) -> String {
    if is_ipv6_text(address) { format!("{address}/128") } else { address.to_owned() }
}

fn version(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ipv6" } else { "ipv4" }
}

fn reverse_names(names: &[(&str, &str)]) -> Vec<Json> {
    names.iter().map(|(ip, name)| object! {ip: ip, dns_ptr: name}).collect()
}

pub(super) fn render_primary(page: &Page) -> Vec<Json> {
    let all = page.resources.iter().flat_map(|resource| {
        primary(resource).into_iter().flatten().map(move |address| (resource, address))
    });
    let render_address = |(resource, address): (&Resource, Primary<'_>)| {
        let location = catalog::location_of(page, resource);
        object! {
            id: address.id,
            name: format!("{}-{}", metadata(resource).display_name, version(address.is_ipv6)),
            created: time(resource.create_time),
            labels: Labels::new(),
            protection: object! {delete: false},
            r#type: version(address.is_ipv6),
            ip: address.ip,
            dns_ptr: reverse_names(&address.names),
            blocked: address.is_blocked,
            assignee_id: resource.number,
            assignee_type: "server",
            auto_delete: true,
            location: catalog::location(location),
            datacenter: catalog::datacenter(location, &page.related),
        }
    };
    all.map(render_address).collect()
}

pub(super) async fn set_name(api: &Api, server: &Resource, given: ReverseName) -> Result<Json> {
    let (name, address, host_name) = (server.name.clone(), given.ip, given.dns_ptr);
    let request = SetReverseDnsRequest { name, address, host_name, ..Default::default() };
    Ok(actions::response(&api.act(Command::on(server, "change_dns_ptr"), request).await?))
}

pub(super) async fn set_primary_name(api: &Api, id: &str, given: ReverseName) -> Result<Json> {
    let has_it =
        |server: &&Resource| primary(server).iter().flatten().any(|own| id.parse() == Ok(own.id));
    let mut scan = Scan::all(api, "domains");
    while let Some(page) = scan.next().await? {
        if let Some(server) = page.resources.iter().find(has_it) {
            return set_name(api, server, given).await;
        }
    }
    Err(Error::missing("primary_ip", &id))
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
    let home = catalog::find_location(api, given.home_location.as_ref(), "").await?;
    let name = new_name("floatingAddresses", tenant);
    let Create { name: display_name, description, labels, .. } = given;
    let request = CreateFloatingAddressRequest {
        floating_address: Some(FloatingAddress {
            name: name.clone(),
            network: spec(&server)
                .interfaces
                .first()
                .map(|nic| nic.network.clone())
                .unwrap_or_default(),
            ipv6: given.r#type == "ipv6",
            domain: server.name.clone(),
            ..FloatingAddress::default()
        }),
        location: non_empty(&home).unwrap_or(&server.location).to_owned(),
        metadata: Some(ResourceMetadata {
            display_name,
            description,
            labels,
            ..Default::default()
        }),
        ..Default::default()
    };
    let action = match server.name.is_empty() {
        true => api.change::<()>(request).await.map(|()| None)?,
        false => Some(api.act(Command::on(&server, "assign_floating_ip"), request).await?),
    };
    Ok(show(api, &name).await?.and("action", &action.as_ref().map(actions::render_action)))
}

fn update(resource: &Resource, path: &str, given: FloatingAddress) -> UpdateFloatingAddressRequest {
    let floating_address = Some(FloatingAddress { name: resource.name.clone(), ..given });
    UpdateFloatingAddressRequest {
        floating_address,
        update_mask: mask([path]),
        ..Default::default()
    }
}

/// Gives the address to the server with this name, or to none, and waits until that is in effect.
async fn assign(api: &Api, resource: &Resource, server: &str) -> Result<Resource> {
    let name = if server.is_empty() { "unassign_floating_ip" } else { "assign_floating_ip" };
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
        "change_dns_ptr" => {
            let (ReverseName { ip, dns_ptr }, own) = (body.parse()?, &floating(resource).address);
            check(ip.parse::<std::net::IpAddr>() == own.parse(), "ip", &format!("expected {own}"))?;
            let named = FloatingAddress { reverse_dns: dns_ptr, ..Default::default() };
            api.act(Command::on(resource, action), update(resource, "reverse_dns", named)).await
        }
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
