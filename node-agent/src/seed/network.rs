//! The network that cloud-init sets up: `network-config`, in netplan's form (version 2).
//!
//! Which file cloud-init writes depends on the distribution. netplan's (Ubuntu, Debian from 12 on) is
//! `network-config` as it is; those for ifupdown (Debian 11, Alpine), systemd-networkd, sysconfig and
//! NetworkManager are made from it. What follows was seen with the sources of cloud-init 20.4.1,
//! 22.4.2, 25.1.4 and 26.1:
//!
//! - **Names.** Until 22.1 ifupdown's file names a card as its entry in `network-config` is called;
//!   later versions look for the card with this MAC address. So an entry is called as udev calls the
//!   card. `set-name` is no way: it renames cards at each boot, but the rest is set up only once an
//!   instance, under the name that the card had then.
//! - **An IPv4 gateway in the address's subnet** is a default route. For one **outside** ifupdown and
//!   networkd need `gateway4`: only then they mark the route as on-link. netplan does not mark that
//!   one, but takes it where a link route leads to the gateway. Such a route needs a `via`, without
//!   which cloud-init fails to write ifupdown's file.
//! - **An IPv6 gateway** is `gateway6`: until 22.4 a route to `::/0` becomes one to `::/64` in
//!   ifupdown's file, and in every version one by a link-local gateway lacks its card there.
//!   cloud-init has announced the removal of `gateway6`, for which `vendor_data.rs` has a fallback. A second
//!   route with a higher metric is none: it crashes the NetworkManager renderer of 25.1 and 26.1.
//! - Without netplan, `gateway4` and `gateway6` make cloud-init log a deprecation from 22.4 on.
//! - 22.x writes all routes for networkd into one section, of which the last gateway counts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_types::{ADDRESSES_MAX, FieldError, INTERFACES_MAX, MacAddress};
use serde_json::{Map, Value, json};

use super::at_most;

/// Most name servers of an interface.
pub(super) const NAME_SERVERS_MAX: usize = 8;

/// One interface of the domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Its place among all interfaces of the domain, from 0: the VMM puts them into the PCI slots
    /// from 1 on, after which udev names them.
    pub place: usize,
    /// The guest finds it in Xen's store, and not in a PCI slot.
    pub by_xen: bool,
    /// By which the domain finds it.
    pub mac: MacAddress,
    /// How it gets its addresses.
    pub addressing: Addressing,
}

/// How an interface gets its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Addressing {
    /// Asks for an IPv4 address; IPv6 comes from routers' advertisements.
    Dhcp,
    /// They are given here.
    Static {
        /// At least one.
        addresses: Vec<Prefix>,
        /// The way out: at most one of IPv4 and one of IPv6. It may lie outside of the addresses'
        /// subnets, as where each domain has a single address.
        gateways: Vec<IpAddr>,
        /// Who resolves names.
        name_servers: Vec<IpAddr>,
        /// The host drops packets from other addresses, such as those that SLAAC would add.
        anti_spoofing: bool,
    },
}

/// An address and how many of its bits are its subnet's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefix {
    /// The interface's own.
    pub address: IpAddr,
    /// At most 32 for IPv4, 128 for IPv6.
    pub bits: u8,
}

impl Prefix {
    /// Whether another address lies in the same subnet.
    fn contains(&self, other: IpAddr) -> bool {
        let bits = u32::from(self.bits);
        match (self.address, other) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                let differ = own.to_bits() ^ other.to_bits();
                differ.leading_zeros() >= bits
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                let differ = own.to_bits() ^ other.to_bits();
                differ.leading_zeros() >= bits
            }
            _ => false,
        }
    }
}

/// Checks all interfaces; the error names the field as in `interfaces[0].mac`.
pub(super) fn validate(interfaces: &[Interface]) -> Result<(), FieldError> {
    at_most("interfaces", interfaces.len(), INTERFACES_MAX, "")?;
    for (index, interface) in interfaces.iter().enumerate() {
        let field = format!("interfaces[{index}]");
        let before = &interfaces[..index];
        if before.iter().any(|other| other.mac == interface.mac) {
            let accepted = "one that no other interface of the domain has";
            return Err(FieldError::new(format!("{field}.mac"), interface.mac, accepted));
        }
        if interface.place >= INTERFACES_MAX || before.iter().any(|b| b.place == interface.place) {
            let accepted = format!("one of its own below {INTERFACES_MAX}");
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
        for (index, prefix) in addresses.iter().enumerate() {
            let bits_max = if prefix.address.is_ipv4() { 32 } else { 128 };
            if prefix.bits > bits_max {
                return Err(FieldError::new(
                    format!("{field}.addresses[{index}]"),
                    format!("{}/{}", prefix.address, prefix.bits),
                    format!("a prefix of at most {bits_max} bits"),
                ));
            }
        }
        for (index, gateway) in gateways.iter().enumerate() {
            let same = |other: &IpAddr| other.is_ipv4() == gateway.is_ipv4();
            if gateways[..index].iter().any(same) || !addresses.iter().any(|p| same(&p.address)) {
                return Err(FieldError::new(
                    format!("{field}.gateways[{index}]"),
                    gateway,
                    "one gateway of IPv4 and one of IPv6, each with an address of its kind",
                ));
            }
        }
        at_most(&format!("{field}.name_servers"), name_servers.len(), NAME_SERVERS_MAX, "")
    }

    /// As udev calls it in a guest: a card in this slot of the first PCI bus. It renames none of Xen's before
    /// version 253; later ones are found by their addresses alone.
    fn name(&self) -> String {
        if self.by_xen {
            return format!("eth{}", self.place);
        }
        format!("enp0s{}", self.place + 1)
    }
}

/// The content of `network-config`.
pub(super) fn config(interfaces: &[Interface]) -> Value {
    let ethernets = interfaces.iter().map(|interface| {
        let mut ethernet = Map::new();
        ethernet.insert("match".into(), json!({ "macaddress": interface.mac.to_string() }));
        match &interface.addressing {
            Addressing::Dhcp => {
                ethernet.insert("dhcp4".into(), true.into());
            }
            Addressing::Static { addresses, gateways, name_servers, anti_spoofing } => {
                // Without an IPv6 gateway, the default route comes from router advertisements.
                let needs_router = addresses.iter().any(|prefix| prefix.address.is_ipv6())
                    && !gateways.iter().any(IpAddr::is_ipv6);
                if *anti_spoofing && !needs_router {
                    ethernet.insert("accept-ra".into(), false.into());
                }
                ethernet.insert("dhcp4".into(), false.into());
                let cidr = |p: &Prefix| format!("{}/{}", p.address, p.bits);
                ethernet.insert("addresses".into(), addresses.iter().map(cidr).collect());
                add_gateways(&mut ethernet, addresses, gateways);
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

fn add_gateways(ethernet: &mut Map<String, Value>, addresses: &[Prefix], gateways: &[IpAddr]) {
    let mut routes = Vec::new();
    for gateway in gateways {
        let text = gateway.to_string();
        let is_neighbour = addresses.iter().any(|prefix| prefix.contains(*gateway))
            || matches!(gateway, IpAddr::V6(six) if six.is_unicast_link_local());
        let (key, host_bits, nowhere) = match gateway {
            IpAddr::V4(_) => ("gateway4", 32, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            IpAddr::V6(_) => ("gateway6", 128, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
        };
        if is_neighbour && gateway.is_ipv4() {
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
