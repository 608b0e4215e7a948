//! The network that `--routed` asks for, and the agent settings that it needs. No I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_proto::v1::{Network, NetworkMode, Routing, Upstream};
use drover_types::{AddressRange, InterfaceAddress, NetworkId, NodeId, Subnet};

use super::{
    args::RoutedArgs,
    host::AGENT_ENV,
    network::HostNetwork,
    plan::{FAILOVER_HOOK, UPLINKS},
};
use crate::{
    args::UpstreamKind,
    error::Error,
    out::human::{enum_name, short},
    parse,
};

const DEFAULT_NETWORK: &str = "public";
/// The API's limit.
const NAME_SERVERS_MAX: usize = 4;

/// Checks that the agent's environment file, existing or planned, has the settings that the flags
/// need.
pub(super) fn check_agent_env(
    args: &RoutedArgs,
    host: &HostNetwork,
    agent_env: &str,
) -> Result<(), Error> {
    if !args.is_given() {
        return Ok(());
    }
    // As in systemd, the last assignment counts.
    let value = |name: &str| {
        let mut assignments = agent_env.lines().filter_map(|line| line.split_once('='));
        let last = assignments.rfind(|(key, _)| key.trim() == name);
        last.map_or("", |(_, value)| value.trim().trim_matches(['"', '\'']))
    };
    let edit = |name: &str, wanted: &str| {
        Err(Error::Conflict(format!(
            "this command does not change {AGENT_ENV} again: set {name}={wanted} in it, run \
             systemctl restart drover-agent, and repeat this command"
        )))
    };
    let uplinks: Vec<_> = value(UPLINKS).split(',').filter(|name| !name.is_empty()).collect();
    if args.uplinks.iter().any(|name| !uplinks.contains(&name.as_str())) {
        return edit(UPLINKS, &args.uplinks.join(","));
    }
    match (uplinks.is_empty(), host.uplinks.is_empty()) {
        (true, true) => {
            return Err(Error::Usage(
                "cannot detect the interface of the default route: set --uplink".into(),
            ));
        }
        (true, false) => return edit(UPLINKS, &host.uplinks.join(",")),
        (false, _) => {}
    }
    let hook = value(FAILOVER_HOOK);
    if let Some(wanted) = args.failover_hook.as_ref().filter(|path| path.as_os_str() != hook) {
        return edit(FAILOVER_HOOK, &wanted.to_string_lossy());
    }
    if hook.is_empty() && matches!(args.upstream, Some(UpstreamKind::Failover)) {
        return Err(Error::Usage(
            "--upstream failover needs --failover-hook: see /usr/share/drover/failover".into(),
        ));
    }
    Ok(())
}

/// The network for the subnets in `--routed`, if there are any. `node` is this machine's node id.
pub(super) fn network(
    args: &RoutedArgs,
    host: &HostNetwork,
    node: &str,
    is_first_machine: bool,
) -> Result<Option<Network>, Error> {
    if args.subnets.is_empty() {
        return Ok(None);
    }
    let name = match &args.network_name {
        Some(name) => name.clone(),
        None if is_first_machine => NetworkId::name_of(DEFAULT_NETWORK),
        None => parse::network(&format!("{DEFAULT_NETWORK}-{node}")).map_err(|_| {
            Error::Usage("the node's name is too long for a network's: set --network-name".into())
        })?,
    };
    let upstream = args.upstream.map_or(Upstream::Static, Upstream::from);
    let mut routing = Routing { upstream: upstream.into(), ..Routing::default() };
    // A failover subnet may lead to another server now, so its node is left to the hook.
    if upstream == Upstream::Static {
        routing.node = NodeId::name_of(node);
    }
    let mut network =
        Network { name, mode: NetworkMode::Routed.into(), dhcp: true, ..Network::default() };
    for subnet in args.subnets.iter().flat_map(|text| text.parse::<Subnet>()) {
        let (field, length) = if subnet.is_ipv4() {
            (&mut network.subnet, 32)
        } else {
            routing.ipv6_prefix_length = ipv6_prefix_length(subnet, upstream);
            (&mut network.ipv6_subnet, routing.ipv6_prefix_length)
        };
        if !std::mem::replace(field, subnet.to_string()).is_empty() {
            return Err(Error::Usage(
                "--routed takes one IPv4 and one IPv6 subnet: add others later with vpsctl network \
                 create --mode routed"
                    .into(),
            ));
        }
        network.blocked.extend(blocked(subnet, length, host)?.iter().map(ToString::to_string));
    }
    network.name_servers = name_servers(&network, host);
    Ok(Some(Network { routing: Some(routing), ..network }))
}

/// A /64 for each interface if the subnet has several, and otherwise a 65,536th of the subnet.
fn ipv6_prefix_length(subnet: Subnet, upstream: Upstream) -> u32 {
    match u32::from(subnet.prefix_length()) {
        _ if upstream == Upstream::OnLink => 128,
        ..64 => 64,
        length => (length + 16).min(128),
    }
}

/// The prefixes of `length` bits in the subnet that contain an address that the host's link uses.
fn blocked(subnet: Subnet, length: u32, host: &HostNetwork) -> Result<Vec<AddressRange>, Error> {
    let mut used = host.gateways.clone();
    for &(address, link_length) in &host.addresses {
        used.push(address);
        // The network and broadcast addresses of the link.
        if let (IpAddr::V4(address), ..=30) = (address, link_length) {
            let (bits, host_bits) = (address.to_bits(), u32::MAX >> link_length);
            let ends = [bits & !host_bits, bits | host_bits];
            used.extend(ends.map(|end| IpAddr::from(Ipv4Addr::from_bits(end))));
        }
    }
    let prefix = |address: IpAddr| {
        let inside = InterfaceAddress::try_from(address).ok().filter(|it| subnet.contains(*it))?;
        let text = match address {
            IpAddr::V4(_) => address.to_string(),
            IpAddr::V6(_) => {
                let first = inside.number() & (u128::MAX << (128 - length));
                // The subnet's anycast address is never assigned, and the API rejects it by itself.
                if length == 128 && !subnet.interface_addresses().contains(&first) {
                    return None;
                }
                format!("{}/{length}", Ipv6Addr::from_bits(first))
            }
        };
        text.parse().ok()
    };
    let blocked = AddressRange::merged(used.into_iter().filter_map(prefix).collect());
    if blocked.iter().any(|range| range.numbers() == subnet.addresses()) {
        return Err(Error::Usage(format!(
            "--routed: this host uses all of {subnet}: name a subnet with addresses for guests, or \
             remove its addresses from the host's interfaces"
        )));
    }
    Ok(blocked)
}

/// The host's name servers that guests can use: remote ones, of an IP version of the network.
fn name_servers(network: &Network, host: &HostNetwork) -> Vec<String> {
    let is_usable = |server: &InterfaceAddress| {
        let subnet = if server.is_ipv4() { &network.subnet } else { &network.ipv6_subnet };
        let is_link_local = matches!(server.ip(), IpAddr::V4(ip) if ip.is_link_local())
            || server.is_ipv6_link_local();
        let is_own = host.addresses.iter().any(|(own, _)| *own == server.ip());
        !subnet.is_empty() && !is_link_local && !is_own
    };
    let servers = host.name_servers.iter().flat_map(|ip| InterfaceAddress::try_from(*ip));
    servers.filter(is_usable).take(NAME_SERVERS_MAX).map(|server| server.to_string()).collect()
}

/// Whether an existing network routes the wanted subnets in the wanted way.
pub(super) fn is_same(found: &Network, wanted: &Network) -> bool {
    let (Some(has), Some(wants)) = (&found.routing, &wanted.routing) else { return false };
    let fits = |has: &str, wants: &str| wants.is_empty() || has == wants;
    has.upstream == wants.upstream
        && fits(&has.node, &wants.node)
        && fits(&found.subnet, &wanted.subnet)
        && fits(&found.ipv6_subnet, &wanted.ipv6_subnet)
}

/// The `vpsctl` command that creates a network from [`network`].
pub(super) fn create_command(network: &Network) -> String {
    let routing = network.routing.clone().unwrap_or_default();
    let length = Some(routing.ipv6_prefix_length).filter(|length| *length != 0);
    let mut command = format!("vpsctl network create {} --mode routed", short(&network.name));
    for (flag, value) in [
        ("upstream", enum_name(routing.upstream().as_str_name(), "UPSTREAM_")),
        ("node", short(&routing.node).to_owned()),
        ("subnet", network.subnet.clone()),
        ("ipv6-subnet", network.ipv6_subnet.clone()),
        ("ipv6-prefix-length", length.map(|length| length.to_string()).unwrap_or_default()),
        ("block", network.blocked.join(",")),
        ("dns", network.name_servers.join(",")),
    ] {
        if !value.is_empty() {
            command += &format!(" --{flag} {value}");
        }
    }
    command + " --dhcp on"
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    fn rented_server() -> HostNetwork {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        HostNetwork {
            uplinks: vec!["eth0".into()],
            gateways: vec![ip("192.0.2.1"), ip("fe80::1")],
            addresses: vec![
                (ip("127.0.0.1"), 8),
                (ip("192.0.2.7"), 26),
                (ip("2001:db8:0:5::2"), 64),
            ],
            name_servers: ["127.0.0.53", "192.0.2.7", "198.51.100.53", "2001:db8::53"]
                .map(ip)
                .into(),
        }
    }

    fn flags(subnets: &[&str], upstream: Option<UpstreamKind>) -> RoutedArgs {
        let subnets = subnets.iter().map(ToString::to_string).collect();
        RoutedArgs { subnets, upstream, ..RoutedArgs::default() }
    }

    fn planned(subnets: &[&str], upstream: Option<UpstreamKind>) -> Result<Network, Error> {
        network(&flags(subnets, upstream), &rented_server(), "host2", false).map(Option::unwrap)
    }

    #[test]
    fn a_single_64_is_split_and_the_hosts_part_is_blocked() {
        let command =
            create_command(&planned(&["2001:db8:0:5::/64", "203.0.113.8/29"], None).unwrap());
        assert_eq!(
            command,
            "vpsctl network create public-host2 --mode routed --upstream static --node host2 \
             --subnet 203.0.113.8/29 --ipv6-subnet 2001:db8:0:5::/64 --ipv6-prefix-length 80 \
             --block 2001:db8:0:5::-2001:db8:0:5:0:ffff:ffff:ffff \
             --dns 198.51.100.53,2001:db8::53 --dhcp on"
        );
        Cli::try_parse_from(command.split(' ')).unwrap();
    }

    #[test]
    fn the_prefix_length_fits_the_subnet() {
        for (subnet, length) in
            [("2001:db8::/56", 64), ("2001:db8::/80", 96), ("2001:db8::/120", 128)]
        {
            let network = planned(&[subnet], None).unwrap();
            assert_eq!(network.name_servers, ["2001:db8::53"]);
            assert_eq!(network.routing.unwrap().ipv6_prefix_length, length, "{subnet}");
        }
    }

    #[test]
    fn the_links_own_addresses_are_blocked() {
        let network =
            planned(&["192.0.2.0/26", "2001:db8:0:5::/64"], Some(UpstreamKind::OnLink)).unwrap();
        let expected = ["192.0.2.0-192.0.2.1", "192.0.2.7", "192.0.2.63", "2001:db8:0:5::2"];
        assert_eq!(network.blocked, expected);
        assert_eq!(network.routing.unwrap().node, "");
    }

    #[test]
    fn unusable_subnets_are_rejected() {
        for (subnets, expected) in [
            (&["192.0.2.7/32"][..], "this host uses all of 192.0.2.7/32"),
            (&["203.0.113.0/29", "203.0.113.8/29"], "one IPv4 and one IPv6"),
        ] {
            let error = planned(subnets, None).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_subnet_that_leads_to_another_node_is_not_the_same_network() {
        let args = flags(&["203.0.113.8/29"], None);
        let first = network(&args, &rented_server(), "host1", true).unwrap().unwrap();
        assert!(is_same(&first, &first));
        assert!(!is_same(&first, &planned(&["203.0.113.8/29"], None).unwrap()));
    }

    #[test]
    fn an_existing_environment_file_must_have_an_uplink() {
        let check =
            |text| check_agent_env(&flags(&["203.0.113.8/29"], None), &rented_server(), text);
        check("DROVER_UPLINKS=\nDROVER_UPLINKS=\"bond0\"\n").unwrap();
        for text in ["", "#DROVER_UPLINKS=eth0\n", "DROVER_UPLINKS=eth0\nDROVER_UPLINKS=\n"] {
            let error = check(text).unwrap_err().to_string();
            assert!(error.contains("set DROVER_UPLINKS=eth0 in it"), "{error}");
        }
    }
}
