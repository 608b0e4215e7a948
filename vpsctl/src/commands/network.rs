//! `vpsctl network`.

use std::time::SystemTime;

use drover_proto::v1::{
    CreateNetworkRequest, DeleteNetworkRequest, GetNetworkRequest, ListNetworksRequest, Network,
    network_service_client::NetworkServiceClient,
};
use drover_types::AddressPool;

use super::{Context, all_pages, call, request_id};
use crate::{
    args::{CreateNetworkArgs, NetworkCommand},
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: NetworkCommand) -> Result<(), Error> {
    match command {
        NetworkCommand::Create(args) => {
            let request = CreateNetworkRequest {
                network: Some(network_from_args(*args)),
                request_id: request_id(),
            };
            let network = call!(context, NetworkServiceClient::create_network, request)?;
            context.answer(|| json::object(&network), || created(&network))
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

fn network_from_args(args: CreateNetworkArgs) -> Network {
    Network {
        name: args.name.network,
        subnet: args.subnet.unwrap_or_default(),
        gateway: args.gateway.unwrap_or_default(),
        name_servers: args.dns,
        mtu: args.mtu.unwrap_or_default(),
        first_address: args.first.unwrap_or_default(),
        last_address: args.last.unwrap_or_default(),
        ipv6_subnet: args.ipv6_subnet.unwrap_or_default(),
        ipv6_gateway: args.ipv6_gateway.unwrap_or_default(),
        ipv6_first_address: args.ipv6_first.unwrap_or_default(),
        ipv6_last_address: args.ipv6_last.unwrap_or_default(),
        bridge: args.bridge.unwrap_or_default(),
        ..Network::default()
    }
}
