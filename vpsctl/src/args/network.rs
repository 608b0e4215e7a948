//! `vpsctl network`.

use clap::{Args, Subcommand};
use drover_types::AddressRange;
use prost_types::Timestamp;

use super::Switch;
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network: an IP address range for domains, and the bridge they attach to
    #[command(after_help = "\
Examples:
  vpsctl network create lan --subnet 10.0.0.0/24 --gateway 10.0.0.1 --dns 10.0.0.53
  vpsctl network create dmz --subnet 192.0.2.0/24 --first 192.0.2.100 --last 192.0.2.199 \\
      --bridge br-dmz

Dual stack, with an IPv4 and an IPv6 address per interface:
  vpsctl network create dual --subnet 198.51.100.0/24 --gateway 198.51.100.1 \\
      --ipv6-subnet 2001:db8::/64 --ipv6-gateway fe80::1

Individually routed addresses, with a gateway outside the subnet:
  vpsctl network create single --subnet 203.0.113.8/29 --gateway 10.0.0.1

A VLAN that reaches only some nodes, with DHCP:
  vpsctl network create fra --subnet 10.5.0.0/24 --vlan 100 --node-label site=fra --dhcp on

A domain in a network:
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan")]
    Create(Box<CreateNetworkArgs>),
    /// Change a network. Its domains keep their addresses
    #[command(after_help = "\
Examples:
  vpsctl network set lan --add-range 10.0.0.200-10.0.0.250
  vpsctl network set lan --block 10.0.0.66 --dns 9.9.9.9,1.1.1.1
  vpsctl network set lan --mac 10.0.0.70=02:00:00:1a:2b:3c

The value none removes a gateway, name servers, MTU, node labels or a fixed MAC address. The bridge,
VLAN and subnets cannot be changed, but a missing IPv4 or IPv6 subnet can be added.")]
    Set(Box<SetNetworkArgs>),
    /// List the domains that have or had an IP address
    #[command(after_help = "\
Example:
  vpsctl network history 192.0.2.100 --at 2026-11-03T14:05:00+01:00")]
    History {
        /// An IPv4 or IPv6 address
        #[arg(value_parser = parse::interface_address)]
        address: String,
        /// List only the holders at this time. Without an offset, it is UTC
        #[arg(long, value_name = "TIME", value_parser = parse::time)]
        at: Option<Timestamp>,
    },
    /// List networks and their address usage
    List,
    /// Show one network
    Show(NetworkName),
    /// Delete a network that no domain uses
    Delete(NetworkName),
}

#[derive(Args, Debug)]
pub(crate) struct NetworkName {
    /// The network, such as lan or networks/lan
    #[arg(value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: String,
}

#[derive(Args, Debug)]
#[command(mut_arg("subnet", |arg| arg.required_unless_present("ipv6_subnet")))]
pub(crate) struct CreateNetworkArgs {
    #[command(flatten)]
    pub(crate) name: NetworkName,
    #[command(flatten)]
    pub(crate) settings: NetworkSettings,
    /// The bridge on the nodes [default: the agent's --bridge]
    #[arg(long, value_name = "BRIDGE")]
    pub(crate) bridge: Option<String>,
    /// The VLAN, 1 to 4094, on a bridge that filters VLANs [default: none]
    #[arg(long, value_name = "ID", value_parser = parse::vlan)]
    pub(crate) vlan: Option<u32>,
}

#[derive(Args, Debug)]
pub(crate) struct SetNetworkArgs {
    #[command(flatten)]
    pub(crate) name: NetworkName,
    #[command(flatten)]
    pub(crate) settings: NetworkSettings,
    /// Add to the ranges that are assigned
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    #[arg(conflicts_with_all = ["first", "last", "ipv6_first", "ipv6_last"])]
    pub(crate) add_range: Vec<AddressRange>,
    /// End the reservation of these addresses
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) unreserve: Vec<AddressRange>,
    /// Allow these addresses again
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) unblock: Vec<AddressRange>,
}

// An empty string stands for `none`.
#[derive(Args, Debug)]
pub(crate) struct NetworkSettings {
    /// The subnet, such as 10.0.0.0/24 or 2001:db8::/64
    #[arg(long, value_name = "SUBNET", value_parser = parse::subnet)]
    pub(crate) subnet: Option<String>,
    /// The default gateway. If it is outside the subnet, each address is routed individually
    /// [default: none]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(parse::interface_address))]
    pub(crate) gateway: Option<String>,
    /// DNS server (up to 4), repeated or comma-separated. Its address is never assigned to a domain
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(parse::name_server), value_delimiter = ',')]
    pub(crate) dns: Vec<String>,
    /// MTU for the guests, from 1280 to 9216. The nodes' bridges must support it [default: none, so
    /// guests use 1500]
    #[arg(long, value_name = "BYTES", value_parser = parse::or_none(parse::number))]
    pub(crate) mtu: Option<u32>,
    /// First address to assign [default: the subnet's first usable address]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::interface_address)]
    pub(crate) first: Option<String>,
    /// Last address to assign [default: the subnet's last usable address]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::interface_address)]
    pub(crate) last: Option<String>,
    /// IPv6 subnet for dual stack: each interface gets an address from both subnets
    #[arg(long, value_name = "SUBNET", value_parser = parse::ipv6_subnet)]
    pub(crate) ipv6_subnet: Option<String>,
    /// The IPv6 gateway; a link-local address such as fe80::1 is always on-link
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(parse::ipv6_address))]
    pub(crate) ipv6_gateway: Option<String>,
    /// First IPv6 address to assign
    #[arg(long, value_name = "ADDRESS", value_parser = parse::ipv6_address)]
    pub(crate) ipv6_first: Option<String>,
    /// Last IPv6 address to assign
    #[arg(long, value_name = "ADDRESS", value_parser = parse::ipv6_address)]
    pub(crate) ipv6_last: Option<String>,
    /// All ranges of an IP version to assign, instead of its first and last address, such as
    /// 10.0.0.10-10.0.0.19,10.0.0.64/26
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) range: Vec<AddressRange>,
    /// Assign these addresses or ranges only on request
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) reserve: Vec<AddressRange>,
    /// Do not assign these addresses or ranges, even on request
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) block: Vec<AddressRange>,
    /// The MAC address that goes with an IP address, as some data centres require; may be repeated
    #[arg(long, value_name = "ADDRESS=MAC", value_parser = parse::fixed_mac)]
    pub(crate) mac: Vec<(String, String)>,
    /// Only nodes with all these labels are connected to the network [default: all nodes that have
    /// the bridge]
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::or_none(parse::node_label))]
    pub(crate) node_label: Vec<String>,
    /// Let the agents answer DHCPv4, DHCPv6 and router solicitations [default: off]
    #[arg(long, value_name = "on|off")]
    pub(crate) dhcp: Option<Switch>,
}
