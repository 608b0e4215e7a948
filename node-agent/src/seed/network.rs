//! Generates cloud-init's `network-config` in netplan format (version 2).
//!
//! Depending on the distribution, cloud-init passes it to netplan unchanged (Ubuntu, Debian 12 and
//! later) or renders it for ifupdown (Debian 11, Alpine), systemd-networkd, sysconfig or
//! NetworkManager. These constraints come from the sources of cloud-init 20.4.1, 22.4.2, 25.1.4 and
//! 26.1:
//!
//! - **Names.** Until 22.1 the ifupdown renderer uses the entry's key as the interface name; later
//!   versions match by MAC address. Entries therefore use udev's name. `set-name` does not work: it
//!   renames at every boot, but the rest is rendered once per instance, with the earlier name.
//! - **An IPv4 gateway inside the subnet** is a default route. One **outside** needs `gateway4`,
//!   the only form that ifupdown and networkd mark as on-link. netplan does not mark it, but
//!   accepts it given a link route to the gateway. That route needs a `via`, or the ifupdown
//!   renderer fails. It also needs `scope`, which cloud-init's own schema rejects, because
//!   netplan makes a route with a `via` global, and systemd-networkd before 251 (Ubuntu 22.04)
//!   keeps that scope, through which no gateway is reachable.
//! - **An IPv6 gateway** uses `gateway6`. Until 22.4 the ifupdown renderer turns a route to `::/0`
//!   into `::/64`, and in all versions it omits the interface of a link-local gateway. cloud-init
//!   has announced the removal of both keys; `vendor_data.rs` has a fallback. A second route with
//!   a higher metric would crash the NetworkManager renderer of 25.1 and 26.1.
//! - Without netplan, `gateway4` and `gateway6` make cloud-init log a deprecation from 22.4 on.
//! - 22.x writes all routes for networkd into one section, of which the last gateway counts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_proto::v1::InterfaceModel;
use drover_types::{ADDRESSES_MAX, FieldError, INTERFACES_MAX, MacAddress, Mtu};
use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::at_most;
use crate::net::guest_routes::GuestRoute;

/// Maximum number of name servers per interface.
pub(super) const NAME_SERVERS_MAX: usize = 8;

/// One interface of the domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The zero-based interface index. The VMM assigns PCI slots from 1, and udev derives names
    /// from them.
    pub place: usize,
    /// The PCI slot of an interface that was added later, or 0.
    pub slot: u32,
    /// The PCI bus. On a bus other than 0, `slot` is exact.
    pub pci_bus: u32,
    /// The network card.
    pub model: InterfaceModel,
    /// How many interfaces before it have another card.
    pub other_cards: usize,
    /// Whether the guest discovers the interface through XenStore instead of PCI.
    pub by_xen: bool,
    /// The MAC address, by which the guest matches the interface.
    pub mac: MacAddress,
    /// The network's MTU, if it has one.
    pub mtu: Option<Mtu>,
    /// Whether it is in a private network, whose tenant can change its addresses and routes.
    pub is_private: bool,
    /// The routes of its network, and the one to the metadata service. The gateway of a default
    /// route is also among the interface's gateways.
    pub routes: Vec<GuestRoute>,
    /// Its address configuration.
    pub addressing: Addressing,
}

/// The address configuration of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Addressing {
    /// DHCP for IPv4, and router advertisements for IPv6.
    Dhcp,
    /// Static configuration.
    Static {
        /// The interface's addresses; at least one.
        addresses: Vec<IpNet>,
        /// At most one default gateway per IP version. It may be outside the subnet, as with routed
        /// /32 addresses.
        gateways: Vec<IpAddr>,
        /// DNS servers.
        name_servers: Vec<IpAddr>,
        /// The host drops packets from other addresses, such as those that SLAAC would add.
        anti_spoofing: bool,
    },
}

/// The route to a gateway that an interface has without further configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Subnet,
    LinkLocal,
    Missing,
}

impl Route {
    pub(super) fn to(gateway: IpAddr, addresses: &[IpNet]) -> Self {
        match gateway {
            _ if addresses.iter().any(|prefix| prefix.contains(&gateway)) => Self::Subnet,
            IpAddr::V6(six) if six.is_unicast_link_local() => Self::LinkLocal,
            _ => Self::Missing,
        }
    }
}

/// The first address of each IP version, and the others.
pub(super) fn split_addresses(addresses: &[IpNet]) -> (Vec<IpNet>, Vec<IpNet>) {
    let mut seen = [false; 2];
    addresses.iter().partition(|prefix| {
        !std::mem::replace(&mut seen[usize::from(prefix.addr().is_ipv6())], true)
    })
}

/// Checks all interfaces; the error names the field as in `interfaces[0].mac`.
pub(super) fn validate(interfaces: &[Interface]) -> Result<(), FieldError> {
    at_most("interfaces", interfaces.len(), INTERFACES_MAX, "")?;
    for (index, interface) in interfaces.iter().enumerate() {
        let field = format!("interfaces[{index}]");
        let before = &interfaces[..index];
        if before.iter().any(|other| other.mac == interface.mac) {
            let accepted = "a MAC address that no other interface of the domain uses";
            return Err(FieldError::new(format!("{field}.mac"), interface.mac, accepted));
        }
        if interface.place >= INTERFACES_MAX || before.iter().any(|b| b.place == interface.place) {
            let accepted = format!("a unique index below {INTERFACES_MAX}");
            return Err(FieldError::new(format!("{field}.place"), interface.place, accepted));
        }
        interface.validate(&field)?;
    }
    Ok(())
}

impl Interface {
    fn validate(&self, field: &str) -> Result<(), FieldError> {
        let Addressing::Static { addresses, gateways, name_servers, .. } = &self.addressing else {
            return Ok(());
        };
        if addresses.is_empty() {
            let accepted = "at least one, or DHCP";
            return Err(FieldError::new(format!("{field}.addresses"), "", accepted));
        }
        at_most(&format!("{field}.addresses"), addresses.len(), ADDRESSES_MAX, "")?;
        for (index, gateway) in gateways.iter().enumerate() {
            let same = |other: &IpAddr| other.is_ipv4() == gateway.is_ipv4();
            if gateways[..index].iter().any(same) || !addresses.iter().any(|p| same(&p.addr())) {
                return Err(FieldError::new(
                    format!("{field}.gateways[{index}]"),
                    gateway,
                    "at most one gateway per IP version, and only if the interface has an address \
                     of that version",
                ));
            }
        }
        at_most(&format!("{field}.name_servers"), name_servers.len(), NAME_SERVERS_MAX, "")
    }

    /// The routes that its gateways do not express.
    pub(super) fn further_routes(&self) -> impl Iterator<Item = &GuestRoute> {
        self.routes.iter().filter(|route| !route.is_default())
    }

    /// The name that udev derives from the PCI slot. Xen interfaces keep their kernel names before
    /// udev 253; later systems match them by MAC address.
    fn name(&self) -> String {
        if self.by_xen {
            return format!("eth{}", self.place);
        }
        match (self.pci_bus, self.slot) {
            (0, 0) => format!("enp0s{}", self.place + 1),
            (bus, slot) => format!("enp{bus}s{slot}"),
        }
    }
}

/// The content of `network-config`.
pub(super) fn config(interfaces: &[Interface]) -> Value {
    let ethernets = interfaces.iter().map(|interface| {
        let mut ethernet = Map::new();
        ethernet.insert("match".into(), json!({ "macaddress": interface.mac.to_string() }));
        ethernet.extend(interface.mtu.map(|mtu| ("mtu".into(), mtu.bytes().into())));
        match &interface.addressing {
            Addressing::Dhcp => {
                ethernet.insert("dhcp4".into(), true.into());
            }
            Addressing::Static { addresses, gateways, name_servers, anti_spoofing } => {
                // Without an IPv6 gateway, the default route comes from router advertisements.
                let needs_router = addresses.iter().any(|prefix| prefix.addr().is_ipv6())
                    && !gateways.iter().any(IpAddr::is_ipv6);
                if *anti_spoofing && !needs_router {
                    ethernet.insert("accept-ra".into(), false.into());
                }
                ethernet.insert("dhcp4".into(), false.into());
                ethernet
                    .insert("addresses".into(), addresses.iter().map(IpNet::to_string).collect());
                add_routes(&mut ethernet, interface, addresses, gateways);
                if !name_servers.is_empty() {
                    let servers: Vec<String> = name_servers.iter().map(IpAddr::to_string).collect();
                    ethernet.insert("nameservers".into(), json!({ "addresses": servers }));
                }
            }
        }
        (interface.name(), Value::Object(ethernet))
    });
    json!({ "version": 2, "ethernets": ethernets.collect::<Map<_, _>>() })
}

/// Whether the gateway is written as `gateway4` or `gateway6`, instead of as a route.
pub(super) fn needs_gateway_key(gateway: IpAddr, addresses: &[IpNet]) -> bool {
    gateway.is_ipv6() || Route::to(gateway, addresses) == Route::Missing
}

fn add_routes(
    ethernet: &mut Map<String, Value>,
    interface: &Interface,
    addresses: &[IpNet],
    gateways: &[IpAddr],
) {
    let further = interface.further_routes().map(|route| {
        let to = route.destination.to_string();
        match route.gateway {
            Some(gateway) => json!({ "to": to, "via": gateway }),
            None => json!({ "to": to, "via": Ipv4Addr::UNSPECIFIED, "scope": "link" }),
        }
    });
    let mut routes: Vec<Value> = further.collect();
    for gateway in gateways {
        let text = gateway.to_string();
        let is_neighbour = Route::to(*gateway, addresses) != Route::Missing;
        let (key, host_bits, nowhere) = match gateway {
            IpAddr::V4(_) => ("gateway4", 32, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            IpAddr::V6(_) => ("gateway6", 128, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
        };
        if !needs_gateway_key(*gateway, addresses) {
            routes.push(json!({ "to": "0.0.0.0/0", "via": text }));
            continue;
        }
        if !is_neighbour {
            let to = format!("{text}/{host_bits}");
            routes.push(json!({ "to": to, "via": nowhere.to_string(), "scope": "link" }));
        }
        ethernet.insert(key.into(), text.into());
    }
    if !routes.is_empty() {
        ethernet.insert("routes".into(), routes.into());
    }
}
