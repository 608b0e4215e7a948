//! Private networks. A network is one Ethernet segment without a router, and its subnets are the
//! ranges from which it allocates addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use drover_proto::v1::{
    CreateNetworkRequest, DeleteNetworkRequest, Network, NetworkMode, Resource, Route,
    UpdateNetworkRequest,
};
use drover_types::{AddressRange, InterfaceAddress, Subnet};

use super::api::{Api, Command};
use super::catalog::NETWORK_ZONE;
use super::collections::show;
use super::error::{Error, Result};
use super::input::{Body, Key, Labels, check};
use super::json::{EMPTY, Json, NULL, time};
use super::resource::{Page, ids, mask, metadata, named, network, new_name, spec};
use super::scan::Scan;
use super::server_actions::Attachment;
use super::{actions, server_actions};

pub(super) const NO_VSWITCH: &str = "this provider has no vSwitches";

input! {
    Create {
        name: String,
        labels: Labels,
        ip_range: String,
        subnets: Vec<NewSubnet>,
        routes: Vec<NewRoute>,
        expose_routes_to_vswitch: bool,
    }
    NewSubnet { r#type: String, ip_range: String, network_zone: String, gateway: String, vswitch_id: u64 }
    NewRoute { destination: String, gateway: String }
    IpRange { ip_range: String }
}

impl From<NewRoute> for Route {
    fn from(NewRoute { destination, gateway }: NewRoute) -> Self {
        Self { destination, gateway }
    }
}

fn parse(text: &str) -> Result<Subnet> {
    let subnet = text
        .parse::<Subnet>()
        .ok()
        .filter(|resource| resource.is_ipv4() && resource.prefix_length() <= 30);
    subnet.ok_or_else(|| {
        Error::invalid("ip_range", "expected an IPv4 subnet from /8 to /30, such as 10.0.1.0/24")
    })
}

/// The first and last host address.
fn hosts(subnet: Subnet) -> [String; 2] {
    let (first, last) = subnet.addresses().into_inner();
    [first + 1, last - 1].map(|number| {
        InterfaceAddress::from_number(number)
            .map(|resource| resource.to_string())
            .unwrap_or_default()
    })
}

/// The allocation ranges that are the hosts of a subnet.
fn subnets(network: &Network) -> Vec<Subnet> {
    let subnet = |range: &String| {
        let ends = range
            .parse::<AddressRange>()
            .ok()?
            .ends()
            .map(|ip| ip.to_string().parse().map(Ipv4Addr::to_bits));
        let [Ok(first), Ok(last)] = ends else { return None };
        let text =
            format!("{}/{}", Ipv4Addr::from_bits(first - 1), (last - first + 2).leading_zeros());
        parse(&text).ok().filter(|subnet| hosts(*subnet).join("-") == *range)
    };
    network.ranges.iter().filter_map(subnet).collect()
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    let render_network = |resource: &Resource| {
        let (network, metadata) = (network(resource), metadata(resource));
        let gateway = parse(&network.subnet).ok().map(|all| hosts(all)[0].clone());
        let subnets = subnets(network).into_iter().map(|subnet| {
            object! {
                r#type: "cloud",
                ip_range: subnet.to_string(),
                network_zone: NETWORK_ZONE,
                gateway: gateway,
                vswitch_id: NULL,
            }
        });
        let routes = network
            .routes
            .iter()
            .map(|route| object! {destination: route.destination, gateway: route.gateway});
        object! {
            id: resource.number,
            name: metadata.display_name,
            created: time(resource.create_time),
            labels: metadata.labels,
            protection: object! {delete: metadata.delete_protection},
            ip_range: if network.subnet.is_empty() { &network.ipv6_subnet } else { &network.subnet },
            subnets: Vec::from_iter(subnets),
            servers: ids(resource, "domains/"),
            routes: Vec::from_iter(routes),
            load_balancers: EMPTY,
            expose_routes_to_vswitch: false,
        }
    };
    page.resources.iter().map(render_network).collect()
}

/// The allocation range of a new subnet. The default is the first free /24.
fn new_range(network: &Network, given: &NewSubnet) -> Result<String> {
    let is_plain = matches!(given.r#type.as_str(), "cloud" | "server") && given.vswitch_id == 0;
    check(is_plain, "type", "expected cloud")?;
    check(
        given.network_zone == NETWORK_ZONE,
        "network_zone",
        &format!("expected {NETWORK_ZONE}, the only zone"),
    )?;
    check(given.gateway.is_empty(), "gateway", "it cannot be chosen: add a route instead")?;
    let (all, others) = (parse(&network.subnet)?, subnets(network));
    let is_free = |new: &Subnet| {
        all.overlaps(*new)
            && all.prefix_length() <= new.prefix_length()
            && !others.iter().any(|other| other.overlaps(*new))
    };
    let chosen = if given.ip_range.is_empty() {
        let starts = all.addresses().step_by(256).filter_map(InterfaceAddress::from_number);
        starts.filter_map(|start| parse(&format!("{start}/24")).ok()).find(is_free)
    } else {
        Some(parse(&given.ip_range)?).filter(is_free)
    };
    let refusal =
        || Error::invalid("ip_range", &format!("expected a part of {all} that no subnet has"));
    Ok(hosts(chosen.ok_or_else(refusal)?).join("-"))
}

/// The address for a new interface: the requested one, or else a free one in the requested subnet.
pub(super) async fn choose_address(
    api: &Api,
    resource: &Resource,
    given: &Attachment,
) -> Result<String> {
    let mut allowed = subnets(network(resource));
    if let Some(subnet) = given.ip_range.as_deref().map(parse).transpose()? {
        check(allowed.contains(&subnet), "ip_range", "expected a subnet of the network")?;
        let is_inside = given.ip.iter().all(|ip| ip.parse().is_ok_and(|ip| subnet.contains(ip)));
        check(is_inside, "ip", "expected an address in ip_range")?;
        allowed = vec![subnet];
    }
    if let Some(ip) = &given.ip {
        return Ok(ip.clone());
    }
    let mut used: BTreeSet<_> =
        given.alias_ips.iter().chain(&network(resource).reserved).cloned().collect();
    let mut scan = Scan::all(api, "domains");
    while let Some(page) = scan.next().await? {
        let nics = page.resources.iter().flat_map(|server| &spec(server).interfaces);
        used.extend(
            nics.filter(|nic| nic.network == resource.name).flat_map(|nic| nic.addresses.clone()),
        );
    }
    let ends = allowed.iter().map(|subnet| subnet.addresses().into_inner());
    let all =
        ends.flat_map(|(first, last)| first + 1..last).filter_map(InterfaceAddress::from_number);
    let free = all.map(|ip| ip.to_string()).find(|ip| !used.contains(ip));
    free.ok_or_else(|| Error::new("no_subnet_available", "no address is free: add a subnet"))
}

pub(super) async fn create(api: &Api, tenant: &str, given: Create) -> Result<Json> {
    check(!given.expose_routes_to_vswitch, "expose_routes_to_vswitch", NO_VSWITCH)?;
    check(given.subnets.len() <= 50, "subnets", "expected at most 50")?;
    let (name, [gateway, _]) = (new_name("networks", tenant), hosts(parse(&given.ip_range)?));
    let mut network = Network {
        name: name.clone(),
        mode: NetworkMode::Private.into(),
        subnet: given.ip_range,
        // Clients expect that no server has this address.
        reserved: vec![gateway],
        // For an interface that is added after the first boot.
        dhcp: true,
        routes: given.routes.into_iter().map(Route::from).collect(),
        ..Network::default()
    };
    for subnet in &given.subnets {
        network.ranges.push(new_range(&network, subnet)?);
    }
    let metadata = named(given.name, given.labels)?;
    api.change::<()>(CreateNetworkRequest {
        network: Some(network),
        metadata,
        ..Default::default()
    })
    .await?;
    show(api, &name).await
}

pub(super) async fn run(api: &Api, resource: &Resource, action: &str, body: Body) -> Result<Json> {
    let mut request = UpdateNetworkRequest {
        network: Some(Network { name: resource.name.clone(), ..Network::default() }),
        update_mask: mask(["ranges"]),
        ..Default::default()
    };
    match action {
        "add_subnet" => {
            let subnet: NewSubnet = body.parse()?;
            // Concurrent requests would choose the same free range.
            if subnet.ip_range.is_empty() {
                request.etag.clone_from(&resource.etag);
            }
            request.add_ranges.push(new_range(network(resource), &subnet)?);
        }
        "delete_subnet" => {
            let subnet = parse(&body.parse::<IpRange>()?.ip_range)?;
            if !subnets(network(resource)).contains(&subnet) {
                return Err(Error::missing("subnet", &subnet));
            }
            request.remove_ranges.push(hosts(subnet).join("-"));
        }
        "add_route" => {
            request.update_mask = mask(["routes"]);
            request.add_routes.push(body.parse::<NewRoute>()?.into());
        }
        "delete_route" => {
            let route: Route = body.parse::<NewRoute>()?.into();
            if !network(resource).routes.contains(&route) {
                return Err(Error::missing("route", &route.destination));
            }
            request.update_mask = mask(["routes"]);
            request.remove_routes.push(route);
        }
        "change_ip_range" => {
            let subnet = body.parse::<IpRange>()?.ip_range;
            let ([gateway, _], mut reserved) =
                (hosts(parse(&subnet)?), network(resource).reserved.clone());
            reserved.push(gateway);
            request.network = Some(Network {
                name: resource.name.clone(),
                subnet,
                reserved,
                ..Network::default()
            });
            request.update_mask = mask(["subnet", "reserved"]);
            request.etag.clone_from(&resource.etag);
        }
        _ => return Err(Error::unknown_path()),
    }
    Ok(actions::response(&api.act(Command::on(resource, action), request).await?))
}

pub(super) async fn delete(api: &Api, resource: &Resource) -> Result<()> {
    for id in ids(resource, "domains/") {
        let detached = async {
            api.finish(
                &server_actions::detach(api, &api.find("servers", &Key::Id(id)).await?, resource)
                    .await?,
            )
            .await
        };
        // Clients do not always wait for a server's deletion.
        detached
            .await
            .or_else(|error| if error.code == "not_found" { Ok(()) } else { Err(error) })?;
    }
    api.change(DeleteNetworkRequest { name: resource.name.clone(), ..Default::default() }).await
}
