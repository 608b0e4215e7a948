//! `vpsctl network`.

use clap::{Args, Subcommand, ValueEnum, value_parser};
use drover_proto::v1::{NetworkMode, Route, Upstream};
use drover_types::AddressRange;
use prost_types::Timestamp;

use super::Switch;
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a bridged, routed or private network, from which domains get IP addresses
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

A subnet that the hosting provider routes to one node, which needs an uplink (DROVER_UPLINKS):
  vpsctl network create public --mode routed --node host1 --subnet 203.0.113.8/29 \\
      --ipv6-subnet 2001:db8:0:5::/64 --ipv6-prefix-length 80 --dhcp on

Routed addresses that the nodes announce with BGP:
  vpsctl network create anywhere --mode routed --upstream bgp --subnet 198.51.100.0/24

Private addresses that share the ports of a public one (NAT):
  vpsctl network create nat --mode routed --upstream on-link --subnet 100.64.0.0/16 \\
      --nat-address 203.0.113.7

A tenant's private network:
  vpsctl network create backend --mode private --tenant acme --subnet 10.0.0.0/24

A domain in a network:
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan")]
    Create(Box<CreateNetworkArgs>),
    /// Change a network. Its domains keep their addresses
    #[command(after_help = "\
Examples:
  vpsctl network set lan --add-range 10.0.0.200-10.0.0.250
  vpsctl network set lan --block 10.0.0.66 --dns 9.9.9.9,1.1.1.1
  vpsctl network set lan --mac 10.0.0.70=02:00:00:1a:2b:3c
  vpsctl network set backend --route 0.0.0.0/0=10.0.0.1
  vpsctl network set backend --encrypted
  vpsctl network set public --node host2 --allow-forwarding true

The value none removes a gateway, name servers, MTU, node labels or a fixed MAC address. The mode,
upstream, bridge, VLAN and subnets cannot be changed, but a missing IPv4 or IPv6 subnet can be added.")]
    Set(Box<SetNetworkArgs>),
    /// Replace a domain's alias addresses in a private network. It keeps its first address
    #[command(after_help = "\
Examples:
  vpsctl network aliases backend db1 10.0.0.100 10.0.0.101
  vpsctl network aliases backend db1 none")]
    Aliases {
        /// A private network
        #[arg(value_parser = parse::network)]
        network: String,
        /// A domain with an interface in it
        #[arg(value_parser = parse::domain)]
        domain: String,
        /// Free addresses of the network, or none to remove all aliases
        #[arg(required = true, value_name = "ADDRESS", value_parser = parse::or_none(parse::interface_address))]
        addresses: Vec<String>,
    },
    /// List the domains that have or had an IP address
    #[command(after_help = "\
Example:
  vpsctl network history 192.0.2.100 --at 2026-11-03T14:05:00+01:00")]
    History {
        /// An IPv4 or IPv6 address
        #[arg(value_parser = parse::interface_address)]
        address: String,
        /// Of a shared address, only the holders of this port
        #[arg(long, value_parser = value_parser!(u32).range(1..=65535))]
        port: Option<u32>,
        /// List only the holders at this time. Without an offset, it is UTC
        #[arg(long, value_name = "TIME", value_parser = parse::time)]
        at: Option<Timestamp>,
    },
    /// List networks and their address usage
    List,
    /// Show one network
    #[command(alias = "get")]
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
    #[command(flatten)]
    pub(crate) mode: ModeArgs,
}

const ROUTED: &str = "Routed networks";
const NAT: &str = "NAT in routed networks";
const PRIVATE: &str = "Private networks";

#[derive(Args, Debug)]
pub(crate) struct ModeArgs {
    /// How the nodes connect the domains' interfaces
    #[arg(long, default_value = "bridged")]
    pub(crate) mode: ModeKind,
    /// How the upstream router finds the node for an address [default: static]
    #[arg(long, help_heading = ROUTED)]
    pub(crate) upstream: Option<UpstreamKind>,
    /// The node to which the upstream router sends the subnets; required for a static upstream
    #[arg(long, help_heading = ROUTED, value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// With a static upstream, let domains run on other nodes, to which --node forwards their traffic
    #[arg(long, help_heading = ROUTED)]
    pub(crate) allow_forwarding: bool,
    /// Length of the IPv6 prefix that each interface gets, 48 to 128 [default: 64, or 128 for on-link]
    #[arg(long, help_heading = ROUTED, value_name = "N", value_parser = value_parser!(u32).range(48..=128))]
    pub(crate) ipv6_prefix_length: Option<u32>,
    /// After addresses have moved, their previous node forwards traffic until none has arrived for
    /// this many seconds, 1 to 3600 [default: 30]
    #[arg(long, help_heading = ROUTED, value_name = "N", value_parser = value_parser!(u32).range(1..=3600))]
    pub(crate) forward_seconds: Option<u32>,
    /// A public IPv4 address whose ports the domains share (up to 16). --subnet must be private
    #[arg(long, help_heading = NAT, value_name = "ADDRESS", value_parser = parse::interface_address, value_delimiter = ',')]
    pub(crate) nat_address: Vec<String>,
    /// The lowest port to assign, at least 1024 [default: 10000]
    #[arg(long, help_heading = NAT, value_name = "PORT", requires = "nat_address", value_parser = value_parser!(u32).range(1..))]
    pub(crate) nat_first_port: Option<u32>,
    /// The ports of each domain, for incoming and outgoing connections, at least 20 [default: 1000]
    #[arg(long, help_heading = NAT, value_name = "N", requires = "nat_address", value_parser = value_parser!(u32).range(1..))]
    pub(crate) nat_ports: Option<u32>,
    /// The owner, whose domains can join the network [default: the token's tenant, otherwise the
    /// provider]
    #[arg(long, help_heading = PRIVATE, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// Encrypt traffic between nodes with WireGuard [default: as in vpsctl cluster policy]
    #[arg(long, help_heading = PRIVATE)]
    pub(crate) encrypted: bool,
    /// Neither encrypt nor authenticate traffic between nodes. Not for tenants
    #[arg(long, help_heading = PRIVATE, conflicts_with = "encrypted")]
    pub(crate) unencrypted: bool,
    /// Turn anti-spoofing off, so that a guest can be a router for the others
    #[arg(long, help_heading = PRIVATE)]
    pub(crate) allow_any_source: bool,
    /// Give the guests a route through one of them, such as 0.0.0.0/0=10.0.0.1; may be repeated
    #[arg(long, help_heading = PRIVATE, value_name = "SUBNET=GATEWAY", value_parser = route)]
    pub(crate) route: Vec<Route>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum ModeKind {
    /// To an Ethernet segment or VLAN that the nodes share
    Bridged,
    /// Each node routes its guests' addresses, as rented servers require
    Routed,
    /// To one tenant's VXLAN segment, whose subnet may overlap others
    Private,
}

impl From<ModeKind> for NetworkMode {
    fn from(kind: ModeKind) -> Self {
        match kind {
            ModeKind::Bridged => Self::Bridged,
            ModeKind::Routed => Self::Routed,
            ModeKind::Private => Self::Private,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum UpstreamKind {
    /// It always routes the subnets to one node
    Static,
    /// It routes the subnets to one node, and the agents' failover hook moves them to another
    Failover,
    /// The nodes' BGP daemons announce each address
    Bgp,
    /// It resolves each address on the uplink, where the nodes answer by proxy ARP or NDP
    OnLink,
}

impl From<UpstreamKind> for Upstream {
    fn from(kind: UpstreamKind) -> Self {
        match kind {
            UpstreamKind::Static => Self::Static,
            UpstreamKind::Failover => Self::Failover,
            UpstreamKind::Bgp => Self::Bgp,
            UpstreamKind::OnLink => Self::OnLink,
        }
    }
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
    /// Stop requiring this node label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_node_label: Vec<String>,
    /// End the reservation of these addresses
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) unreserve: Vec<AddressRange>,
    /// Allow these addresses again
    #[arg(long, value_name = "RANGE", value_parser = parse::address_range, value_delimiter = ',')]
    pub(crate) unblock: Vec<AddressRange>,
    /// The node to which the upstream router now sends the subnets
    #[arg(long, help_heading = ROUTED, value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// With a static upstream, let domains run on other nodes, to which --node forwards their traffic
    #[arg(long, help_heading = ROUTED, value_name = "BOOL")]
    pub(crate) allow_forwarding: Option<bool>,
    /// After addresses have moved, their previous node forwards traffic until none has arrived for
    /// this many seconds, 1 to 3600
    #[arg(long, help_heading = ROUTED, value_name = "N", value_parser = value_parser!(u32).range(1..=3600))]
    pub(crate) forward_seconds: Option<u32>,
    /// Begin to encrypt traffic between nodes with WireGuard, also while guests run. Not for tenants
    #[arg(long, help_heading = PRIVATE)]
    pub(crate) encrypted: bool,
    /// Stop encrypting and authenticating traffic between nodes. Not for tenants
    #[arg(long, help_heading = PRIVATE, conflicts_with = "encrypted")]
    pub(crate) unencrypted: bool,
    /// Turn anti-spoofing off, so that a guest can be a router for the others
    #[arg(long, help_heading = PRIVATE, value_name = "BOOL")]
    pub(crate) allow_any_source: Option<bool>,
    /// Add or replace a route through a guest, such as 0.0.0.0/0=10.0.0.1. The gateway none removes it
    #[arg(long, help_heading = PRIVATE, value_name = "SUBNET=GATEWAY", value_parser = route)]
    pub(crate) route: Vec<Route>,
    /// Share another public IPv4 address
    #[arg(long, help_heading = NAT, value_name = "ADDRESS", value_parser = parse::interface_address, value_delimiter = ',')]
    pub(crate) add_nat_address: Vec<String>,
}

// An empty string stands for `none`.
#[derive(Args, Debug)]
pub(crate) struct NetworkSettings {
    /// The subnet, such as 10.0.0.0/24 or 2001:db8::/64
    #[arg(long, value_name = "SUBNET", value_parser = parse::subnet)]
    pub(crate) subnet: Option<String>,
    /// The default gateway. If it is outside the subnet, each address is routed individually
    /// [default: none, or 169.254.0.1 in a routed network]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(parse::interface_address))]
    pub(crate) gateway: Option<String>,
    /// DNS server (up to 4), repeated or comma-separated. Its address is never assigned to a domain
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(parse::name_server), value_delimiter = ',')]
    pub(crate) dns: Vec<String>,
    /// MTU for the guests, from 1280 to 9216. The nodes' bridges must support it [default: none, so
    /// guests use 1500; in a private network 1370, or 1450 with --unencrypted]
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
    /// Only nodes with all these labels are connected to the network. Labels with other keys are kept;
    /// none removes all [default: all nodes that have the bridge]
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::or_none(parse::node_label))]
    pub(crate) node_label: Vec<String>,
    /// Let the agents answer DHCPv4, DHCPv6 and router solicitations [default: off, or on in a
    /// private network]
    #[arg(long, value_name = "on|off")]
    pub(crate) dhcp: Option<Switch>,
}

/// `SUBNET=GATEWAY`. The gateway `none` becomes empty.
fn route(text: &str) -> Result<Route, String> {
    let parts = text.split_once('=').filter(|(destination, _)| destination.contains('/'));
    let (destination, gateway) = parts.ok_or("use SUBNET=GATEWAY, such as 0.0.0.0/0=10.0.0.1")?;
    let gateway = parse::or_none(parse::interface_address)(gateway)?;
    Ok(Route { destination: destination.to_owned(), gateway })
}
