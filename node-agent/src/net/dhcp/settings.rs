//! The addresses and options that one interface is offered.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_proto::v1::NetworkInterface;
use drover_types::MacAddress;
use ipnet::{IpNet, Ipv4Net};

use crate::net::guest_routes::GuestRoute;
pub(super) use crate::net::tap_socket::SERVER_MAC;

/// Each route takes up to 9 bytes, and an answer must fit into one frame of an encrypted network.
const ROUTES_MAX: usize = 64;
/// The link-local address that follows from [`SERVER_MAC`].
pub(super) const SERVER_IPV6: Ipv6Addr =
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0x64, 0x72ff, 0xfe6f, 0x7672);
/// Long, so that a stopped agent does not affect guests.
pub(super) const LEASE_SECONDS: u32 = 7 * 86_400;
/// Short, so that guests soon learn of a changed network.
pub(super) const RENEW_SECONDS: u32 = 3600;
pub(super) const REBIND_SECONDS: u32 = 2 * RENEW_SECONDS;

/// The parsed settings of an interface.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) mac: [u8; 6],
    /// DHCPv4 can assign only one address: the first. Each has its prefix length.
    pub(super) ipv4: Option<(Ipv4Addr, u8)>,
    pub(super) ipv6: Vec<(Ipv6Addr, u8)>,
    pub(super) gateway: Option<Ipv4Addr>,
    pub(super) ipv6_gateway: Option<Ipv6Addr>,
    /// Further IPv4 routes. The gateway of one on the link is 0.0.0.0.
    pub(super) routes: Vec<(Ipv4Net, Ipv4Addr)>,
    pub(super) name_servers: Vec<Ipv4Addr>,
    pub(super) ipv6_name_servers: Vec<Ipv6Addr>,
    pub(super) mtu: Option<u16>,
    pub(super) host_name: String,
}

impl Settings {
    /// `None` if the interface has no valid MAC address.
    pub(super) fn of(nic: &NetworkInterface, host_name: &str) -> Option<Self> {
        let (mut ipv4, mut ipv6) = (None, Vec::new());
        for text in &nic.addresses {
            let other = nic.from_other_networks.iter().find(|other| other.address == *text);
            let length = |own: u32, most: u32| {
                other.map_or(own, |other| other.prefix_length).clamp(1, most) as u8
            };
            match text.parse() {
                Ok(IpAddr::V4(address)) => {
                    ipv4.get_or_insert_with(|| (address, length(nic.prefix_length, 32)));
                }
                Ok(IpAddr::V6(address)) => {
                    ipv6.push((address, length(nic.ipv6_prefix_length, 128)))
                }
                Err(_) => {}
            }
        }
        Some(Self {
            mac: nic.mac.parse::<MacAddress>().ok()?.bytes(),
            ipv4,
            ipv6,
            gateway: nic.gateway.parse().ok(),
            ipv6_gateway: nic.ipv6_gateway.parse().ok(),
            routes: Vec::new(),
            name_servers: nic.name_servers.iter().flat_map(|text| text.parse()).collect(),
            ipv6_name_servers: nic.name_servers.iter().flat_map(|text| text.parse()).collect(),
            mtu: u16::try_from(nic.mtu).ok().filter(|mtu| *mtu != 0),
            host_name: host_name.to_owned(),
        })
    }

    /// Adds the routes that DHCPv4 can express.
    pub(super) fn with_routes(self, routes: &[GuestRoute]) -> Self {
        let ipv4 = routes.iter().filter_map(|route| match (route.destination, route.gateway) {
            (IpNet::V4(to), Some(IpAddr::V4(gateway))) => Some((to, gateway)),
            (IpNet::V4(to), None) => Some((to, Ipv4Addr::UNSPECIFIED)),
            _ => None,
        });
        Self { routes: ipv4.take(ROUTES_MAX).collect(), ..self }
    }
}
