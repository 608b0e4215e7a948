//! `vpsctl network`.

use std::time::SystemTime;

use drover_proto::v1::{
    CreateNetworkRequest, DeleteNetworkRequest, GetNetworkRequest, ListAddressHoldersRequest,
    ListFloatingAddressesRequest, ListNetworksRequest, NatSettings, Network, NetworkMode, Routing,
    SetAliasAddressesRequest, UpdateNetworkRequest, UpdatePortForwardsRequest, Upstream,
    domain_action_service_client::DomainActionServiceClient,
    floating_address_service_client::FloatingAddressServiceClient,
    network_service_client::NetworkServiceClient,
};
use drover_types::{AddressPool, AddressRange, is_ipv6_text};
use prost_types::FieldMask;
use tonic::Code;

use super::{Context, all_pages, call, firewall::retried, request_id};
use crate::{
    args::{CreateNetworkArgs, ModeArgs, NetworkCommand, NetworkSettings, SetNetworkArgs, Switch},
    error::Error,
    out::{
        human::{enum_name, plural, short},
        json, pages,
    },
    parse::change_node_labels,
};

pub(super) async fn run(context: &Context, command: NetworkCommand) -> Result<(), Error> {
    match command {
        NetworkCommand::Create(args) => {
            let unencrypted = args.mode.unencrypted;
            let network = network_from_args(*args)?;
            match network.mode() {
                _ if !network.routes.is_empty() => require_cloud(context, true).await?,
                _ if network.nat.is_some() => require_nat(context).await?,
                NetworkMode::Routed | NetworkMode::Private => require_modes(context).await?,
                _ => require_support(context, has_newer_settings(&network)).await?,
            }
            let request = CreateNetworkRequest {
                unencrypted,
                network: Some(network),
                request_id: request_id(),
                metadata: None,
            };
            let network = call!(context, NetworkServiceClient::create_network, request)?;
            context.answer(|| json::object(&network), || created(&network))
        }
        NetworkCommand::Set(args) => {
            let network =
                update(context, &args.name.network, |network| set(network, &args)).await?;
            context
                .answer(|| json::object(&network), || pages::network(&network, SystemTime::now()))
        }
        NetworkCommand::Aliases { network, domain, mut addresses } => {
            if addresses.len() > 1 && addresses.iter().any(String::is_empty) {
                return Err(Error::Usage("give either addresses or none".into()));
            }
            addresses.retain(|address| !address.is_empty());
            let request = SetAliasAddressesRequest {
                name: domain,
                request_id: request_id(),
                network: network.clone(),
                addresses,
                etag: String::new(),
            };
            let domain = call!(context, DomainActionServiceClient::set_alias_addresses, request)?;
            let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
            let own = nics.filter(|nic| nic.network == network).map(|nic| nic.addresses.join(" "));
            let text = format!("{} has {}\n", short(&domain.name), own.collect::<String>());
            context.answer(|| json::object(&domain), || text)
        }
        NetworkCommand::History { address, port, at } => {
            let request = ListAddressHoldersRequest {
                address,
                port: port.unwrap_or_default(),
                time: at,
                ..Default::default()
            };
            let holders =
                all_pages!(context, NetworkServiceClient::list_address_holders, request, holders);
            if holders.is_empty() {
                eprintln!(
                    "no holder is on record; vpsctl cluster policy show has the retention period"
                );
            }
            context.answer(|| json::array(&holders), || pages::address_holders(&holders))
        }
        NetworkCommand::List => {
            let request = ListNetworksRequest::default();
            let networks =
                all_pages!(context, NetworkServiceClient::list_networks, request, networks);
            let page = || pages::networks(&networks, SystemTime::now());
            context.answer(|| json::array(&networks), page)
        }
        NetworkCommand::Show(name) => {
            let request = GetNetworkRequest { name: name.network };
            let network = call!(context, NetworkServiceClient::get_network, request)?;
            let page = || pages::network(&network, SystemTime::now());
            context.answer(|| json::object(&network), page)
        }
        NetworkCommand::Delete(name) => {
            let request = DeleteNetworkRequest {
                name: name.network.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, NetworkServiceClient::delete_network, request)?;
            context.gone(&name.network, &format!("{} is deleted", short(&name.network)))
        }
    }
}

/// Summarizes a new network. Points out a gateway outside the subnet, which may be a typo.
fn created(network: &Network) -> String {
    let count = match network.addresses_total {
        total if network.nat.is_some() => plural(total as usize, "port range"),
        1 => "1 address".to_owned(),
        u32::MAX => "over 4 billion addresses".to_owned(),
        total => format!("{total} addresses"),
    };
    let mut text = format!("{} is created: {count} available\n", short(&network.name));
    for (subnet, gateway) in
        [(&network.subnet, &network.gateway), (&network.ipv6_subnet, &network.ipv6_gateway)]
    {
        let pool = AddressPool::new(subnet, gateway, "", "");
        if network.routing.is_none() && pool.is_ok_and(|pool| pool.is_routed_singly()) {
            text.push_str(&format!(
                "addresses are routed individually, because the gateway {gateway} is outside \
                 {subnet}\n"
            ));
        }
    }
    text
}

/// Fails if a newer setting `is_used` and the controllers would ignore it without an error.
pub(super) async fn require_support(context: &Context, is_used: bool) -> Result<(), Error> {
    if !is_used {
        return Ok(());
    }
    let request = ListAddressHoldersRequest::default();
    is_implemented(call!(context, NetworkServiceClient::list_address_holders, request))
}

/// Fails if the controllers predate routed and private networks, and would create a bridged one.
pub(crate) async fn require_modes(context: &Context) -> Result<(), Error> {
    let request = ListFloatingAddressesRequest { page_size: 1, ..Default::default() };
    is_implemented(call!(context, FloatingAddressServiceClient::list_floating_addresses, request))
}

/// Fails if the controllers predate NAT, and would route the private subnet instead.
async fn require_nat(context: &Context) -> Result<(), Error> {
    let request = UpdatePortForwardsRequest::default();
    is_implemented(call!(context, NetworkServiceClient::update_port_forwards, request))
}

/// Fails if the controllers predate primary addresses, routes and volumes in an order, which they would
/// ignore.
pub(super) async fn require_cloud(context: &Context, is_used: bool) -> Result<(), Error> {
    if !is_used {
        return Ok(());
    }
    let request = SetAliasAddressesRequest::default();
    is_implemented(call!(context, DomainActionServiceClient::set_alias_addresses, request))
}

pub(super) fn is_implemented<T>(probe: Result<T, Error>) -> Result<(), Error> {
    match probe {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => Err(Error::Local(
            "the controllers do not support this setting: upgrade them first".into(),
        )),
        Ok(_) | Err(Error::Refused(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

fn has_newer_settings(network: &Network) -> bool {
    let lists = [&network.ranges, &network.reserved, &network.blocked, &network.node_labels];
    network.vlan != 0
        || network.dhcp
        || !network.macs.is_empty()
        || lists.iter().any(|list| !list.is_empty())
}

/// Reads a network, and writes the fields that `change` names.
pub(super) async fn update(
    context: &Context,
    name: &str,
    change: impl Fn(&mut Network) -> Result<Vec<&'static str>, Error>,
) -> Result<Network, Error> {
    retried(async || {
        let request = GetNetworkRequest { name: name.to_owned() };
        let mut network = call!(context, NetworkServiceClient::get_network, request)?;
        let paths = change(&mut network)?.into_iter().map(str::to_owned).collect();
        let request = UpdateNetworkRequest {
            etag: network.etag.clone(),
            network: Some(network),
            update_mask: Some(FieldMask { paths }),
            request_id: request_id(),
            ..Default::default()
        };
        call!(context, NetworkServiceClient::update_network, request)
    })
    .await
}

fn network_from_args(args: CreateNetworkArgs) -> Result<Network, Error> {
    let mut network = Network {
        name: args.name.network,
        bridge: args.bridge.unwrap_or_default(),
        vlan: args.vlan.unwrap_or_default(),
        ..Network::default()
    };
    apply_mode(&mut network, args.mode)?;
    apply(&mut network, &args.settings)?;
    Ok(network)
}

/// Applies `--mode` and its flags, and rejects the flags of other modes.
fn apply_mode(network: &mut Network, args: ModeArgs) -> Result<(), Error> {
    use NetworkMode::{Bridged, Private, Routed};
    let mode = NetworkMode::from(args.mode);
    for (flag, is_given, needed) in [
        ("--bridge", !network.bridge.is_empty(), Bridged),
        ("--vlan", network.vlan != 0, Bridged),
        ("--upstream", args.upstream.is_some(), Routed),
        ("--node", args.node.is_some(), Routed),
        ("--allow-forwarding", args.allow_forwarding, Routed),
        ("--ipv6-prefix-length", args.ipv6_prefix_length.is_some(), Routed),
        ("--forward-seconds", args.forward_seconds.is_some(), Routed),
        ("--nat-address", !args.nat_address.is_empty(), Routed),
        ("--tenant", args.tenant.is_some(), Private),
        ("--encrypted", args.encrypted, Private),
        ("--unencrypted", args.unencrypted, Private),
        ("--allow-any-source", args.allow_any_source, Private),
        ("--route", !args.route.is_empty(), Private),
    ] {
        if is_given && mode != needed {
            let needed = enum_name(needed.as_str_name(), "NETWORK_MODE_");
            return Err(Error::Usage(format!("{flag} applies only to --mode {needed}")));
        }
    }
    match mode {
        NetworkMode::Unspecified | Bridged => return Ok(()),
        Routed => {
            let upstream = args.upstream.map_or(Upstream::Static, Upstream::from);
            if upstream == Upstream::Static && args.node.is_none() {
                return Err(Error::Usage(
                    "a static upstream needs --node, the node to which it routes the subnets: set \
                     that, or choose another --upstream"
                        .into(),
                ));
            }
            network.nat = (!args.nat_address.is_empty()).then(|| NatSettings {
                addresses: args.nat_address,
                first_port: args.nat_first_port.unwrap_or_default(),
                ports_per_domain: args.nat_ports.unwrap_or_default(),
            });
            network.routing = Some(Routing {
                upstream: upstream.into(),
                node: args.node.unwrap_or_default(),
                allow_forwarding: args.allow_forwarding,
                ipv6_prefix_length: args.ipv6_prefix_length.unwrap_or_default(),
                forward_seconds: args.forward_seconds.unwrap_or_default(),
                ..Routing::default()
            });
        }
        Private => {
            network.tenant = args.tenant.unwrap_or_default();
            network.encrypted = args.encrypted;
            network.allow_any_source = args.allow_any_source;
            network.routes = args.route;
            // cloud-init does not configure an interface that is added to a running guest.
            network.dhcp = true;
        }
    }
    network.set_mode(mode);
    Ok(())
}

/// Applies the flags of `network set` for routed and private networks, and returns their fields.
fn set_mode(network: &mut Network, args: &SetNetworkArgs) -> Result<Vec<&'static str>, Error> {
    use NetworkMode::{Private, Routed};
    let mut paths = Vec::new();
    for (flag, is_given, path, needed) in [
        ("--node", args.node.is_some(), "routing.node", Routed),
        ("--allow-forwarding", args.allow_forwarding.is_some(), "routing.allow_forwarding", Routed),
        ("--forward-seconds", args.forward_seconds.is_some(), "routing.forward_seconds", Routed),
        ("--allow-any-source", args.allow_any_source.is_some(), "allow_any_source", Private),
        ("--route", !args.route.is_empty(), "routes", Private),
        ("--encrypted", args.encrypted, "encrypted", Private),
        ("--unencrypted", args.unencrypted, "encrypted", Private),
    ] {
        if is_given && network.mode() != needed {
            let needed = enum_name(needed.as_str_name(), "NETWORK_MODE_");
            return Err(Error::Usage(format!("{flag} applies only to a {needed} network")));
        }
        paths.extend(is_given.then_some(path));
    }
    if let Some(routing) = &mut network.routing {
        if let Some(node) = &args.node {
            routing.node.clone_from(node);
        }
        routing.allow_forwarding = args.allow_forwarding.unwrap_or(routing.allow_forwarding);
        routing.forward_seconds = args.forward_seconds.unwrap_or(routing.forward_seconds);
    }
    for route in &args.route {
        let count = network.routes.len();
        network.routes.retain(|stored| stored.destination != route.destination);
        if !route.gateway.is_empty() {
            network.routes.push(route.clone());
        } else if network.routes.len() == count {
            return Err(Error::Usage(format!("the network has no route to {}", route.destination)));
        }
    }
    network.encrypted = args.encrypted || network.encrypted && !args.unencrypted;
    network.allow_any_source = args.allow_any_source.unwrap_or(network.allow_any_source);
    Ok(paths)
}

/// Applies the flags of `network set`, and returns the fields that they name.
fn set(network: &mut Network, args: &SetNetworkArgs) -> Result<Vec<&'static str>, Error> {
    change_node_labels(&mut network.node_labels, &[], &args.unset_node_label);
    let mut paths = apply(network, &args.settings)?;
    if !args.unset_node_label.is_empty() && args.settings.node_label.is_empty() {
        paths.push("node_labels");
    }
    paths.extend(set_mode(network, args)?);
    if !args.add_nat_address.is_empty() {
        network.nat.get_or_insert_default().addresses.extend_from_slice(&args.add_nat_address);
        paths.push("nat.addresses");
    }
    if !args.add_range.is_empty() {
        let mut ranges = parsed(&network.ranges);
        // Without ranges of its IP version, a network has one from its first to its last address.
        for (first, last) in [
            (&network.first_address, &network.last_address),
            (&network.ipv6_first_address, &network.ipv6_last_address),
        ] {
            let implicit = format!("{first}-{last}").parse::<AddressRange>().ok();
            ranges.extend(
                implicit.filter(|own| {
                    has_version(&args.add_range, *own) && !has_version(&ranges, *own)
                }),
            );
        }
        network.ranges = texts([ranges, args.add_range.clone()].concat());
        paths.push("ranges");
    }
    for (path, list, removed) in [
        ("reserved", &mut network.reserved, &args.unreserve),
        ("blocked", &mut network.blocked, &args.unblock),
    ] {
        for gap in removed {
            *list = texts(parsed(list).into_iter().flat_map(|range| range.without(*gap)).collect());
            paths.push(path);
        }
    }
    if paths.is_empty() {
        return Err(Error::Usage("nothing to change: see vpsctl network set --help".into()));
    }
    Ok(paths)
}

/// Applies the flags that `create` and `set` share, and returns the fields that they name.
fn apply(network: &mut Network, settings: &NetworkSettings) -> Result<Vec<&'static str>, Error> {
    let mut paths = Vec::new();
    for (path, field, given) in [
        ("subnet", &mut network.subnet, &settings.subnet),
        ("gateway", &mut network.gateway, &settings.gateway),
        ("first_address", &mut network.first_address, &settings.first),
        ("last_address", &mut network.last_address, &settings.last),
        ("ipv6_subnet", &mut network.ipv6_subnet, &settings.ipv6_subnet),
        ("ipv6_gateway", &mut network.ipv6_gateway, &settings.ipv6_gateway),
        ("ipv6_first_address", &mut network.ipv6_first_address, &settings.ipv6_first),
        ("ipv6_last_address", &mut network.ipv6_last_address, &settings.ipv6_last),
    ] {
        let Some(given) = given else { continue };
        let is_ranged = |range: &AddressRange| range.is_ipv4() != is_ipv6_text(given);
        if path.ends_with("_address") && settings.range.iter().any(is_ranged) {
            return Err(Error::Usage(
                "--range replaces the first and last address: omit those".into(),
            ));
        }
        field.clone_from(given);
        paths.push(path);
    }
    if !settings.dns.is_empty() {
        network.name_servers =
            settings.dns.iter().filter(|item| !item.is_empty()).cloned().collect();
        paths.push("name_servers");
    }
    if !settings.node_label.is_empty() {
        // The word `none` is parsed as an empty label.
        if settings.node_label.iter().any(String::is_empty) {
            network.node_labels.clear();
        }
        change_node_labels(&mut network.node_labels, &settings.node_label, &[]);
        paths.push("node_labels");
    }
    network
        .ranges
        .retain(|range| range.parse().is_ok_and(|range| !has_version(&settings.range, range)));
    for (path, list, added) in [
        ("ranges", &mut network.ranges, &settings.range),
        ("reserved", &mut network.reserved, &settings.reserve),
        ("blocked", &mut network.blocked, &settings.block),
    ] {
        if !added.is_empty() {
            *list = texts([parsed(list), added.clone()].concat());
            paths.push(path);
        }
    }
    network.macs.extend(settings.mac.iter().cloned());
    network.macs.retain(|_, mac| !mac.is_empty());
    network.mtu = settings.mtu.unwrap_or(network.mtu);
    network.dhcp = settings.dhcp.map_or(network.dhcp, |switch| matches!(switch, Switch::On));
    let others = [
        ("macs", !settings.mac.is_empty()),
        ("mtu", settings.mtu.is_some()),
        ("dhcp", settings.dhcp.is_some()),
    ];
    paths.extend(others.into_iter().filter(|(_, is_given)| *is_given).map(|(path, _)| path));
    Ok(paths)
}

fn has_version(ranges: &[AddressRange], like: AddressRange) -> bool {
    ranges.iter().any(|range| range.is_ipv4() == like.is_ipv4())
}

fn parsed(texts: &[String]) -> Vec<AddressRange> {
    texts.iter().flat_map(|text| text.parse()).collect()
}

fn texts(ranges: Vec<AddressRange>) -> Vec<String> {
    AddressRange::merged(ranges).iter().map(ToString::to_string).collect()
}
