//! `vpsctl network`.

use std::time::SystemTime;

use drover_proto::v1::{
    CreateNetworkRequest, DeleteNetworkRequest, GetNetworkRequest, ListAddressHoldersRequest,
    ListNetworksRequest, Network, UpdateNetworkRequest,
    network_service_client::NetworkServiceClient,
};
use drover_types::{AddressPool, AddressRange};
use prost_types::FieldMask;
use tonic::Code;

use super::{Context, all_pages, call, firewall::retried, request_id};
use crate::{
    args::{CreateNetworkArgs, NetworkCommand, NetworkSettings, SetNetworkArgs, Switch},
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: NetworkCommand) -> Result<(), Error> {
    match command {
        NetworkCommand::Create(args) => {
            let network = network_from_args(*args)?;
            require_support(context, has_newer_settings(&network)).await?;
            let request = CreateNetworkRequest { network: Some(network), request_id: request_id() };
            let network = call!(context, NetworkServiceClient::create_network, request)?;
            context.answer(|| json::object(&network), || created(&network))
        }
        NetworkCommand::Set(args) => {
            let network =
                update(context, &args.name.network, |network| set(network, &args)).await?;
            context
                .answer(|| json::object(&network), || pages::network(&network, SystemTime::now()))
        }
        NetworkCommand::History { address, at } => {
            let request = ListAddressHoldersRequest { address, time: at, ..Default::default() };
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
        1 => "1 address".to_owned(),
        u32::MAX => "over 4 billion addresses".to_owned(),
        total => format!("{total} addresses"),
    };
    let mut text = format!("{} is created: {count} available\n", short(&network.name));
    for (subnet, gateway) in
        [(&network.subnet, &network.gateway), (&network.ipv6_subnet, &network.ipv6_gateway)]
    {
        let pool = AddressPool::new(subnet, gateway, "", "");
        if pool.is_ok_and(|pool| pool.is_routed_singly()) {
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
    match call!(
        context,
        NetworkServiceClient::list_address_holders,
        ListAddressHoldersRequest::default()
    ) {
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
    apply(&mut network, &args.settings)?;
    Ok(network)
}

/// Applies the flags of `network set`, and returns the fields that they name.
fn set(network: &mut Network, args: &SetNetworkArgs) -> Result<Vec<&'static str>, Error> {
    let mut paths = apply(network, &args.settings)?;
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
        let is_ranged = |range: &AddressRange| range.is_ipv4() != given.contains(':');
        if path.ends_with("_address") && settings.range.iter().any(is_ranged) {
            return Err(Error::Usage(
                "--range replaces the first and last address: omit those".into(),
            ));
        }
        field.clone_from(given);
        paths.push(path);
    }
    for (path, list, given) in [
        ("name_servers", &mut network.name_servers, &settings.dns),
        ("node_labels", &mut network.node_labels, &settings.node_label),
    ] {
        if !given.is_empty() {
            *list = given.iter().filter(|item| !item.is_empty()).cloned().collect();
            paths.push(path);
        }
    }
    network
        .ranges
        .retain(|held| held.parse().is_ok_and(|held| !has_version(&settings.range, held)));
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
