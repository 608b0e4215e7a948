//! `vpsctl network`.

use clap::{Args, Subcommand};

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

A domain in a network:
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan")]
    Create(Box<CreateNetworkArgs>),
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
pub(crate) struct CreateNetworkArgs {
    #[command(flatten)]
    pub(crate) name: NetworkName,
    /// The subnet, such as 10.0.0.0/24 or 2001:db8::/64
    #[arg(
        long,
        value_name = "SUBNET",
        value_parser = parse::subnet,
        required_unless_present = "ipv6_subnet"
    )]
    pub(crate) subnet: Option<String>,
    /// The default gateway. If it is outside the subnet, each address is routed individually
    /// [default: none]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::interface_address)]
    pub(crate) gateway: Option<String>,
    /// DNS server (up to 4), repeated or comma-separated. Its address is never assigned to a domain
    #[arg(long, value_name = "ADDRESS", value_parser = parse::name_server, value_delimiter = ',')]
    pub(crate) dns: Vec<String>,
    /// MTU for the guests, from 1280 to 9216. The nodes' bridges must support it [default: none, so
    /// guests use 1500]
    #[arg(long, value_name = "BYTES")]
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
    #[arg(long, value_name = "ADDRESS", value_parser = parse::ipv6_address)]
    pub(crate) ipv6_gateway: Option<String>,
    /// First IPv6 address to assign
    #[arg(long, value_name = "ADDRESS", value_parser = parse::ipv6_address)]
    pub(crate) ipv6_first: Option<String>,
    /// Last IPv6 address to assign
    #[arg(long, value_name = "ADDRESS", value_parser = parse::ipv6_address)]
    pub(crate) ipv6_last: Option<String>,
    /// The bridge on the nodes [default: the agent's --bridge]
    #[arg(long, value_name = "BRIDGE")]
    pub(crate) bridge: Option<String>,
}
