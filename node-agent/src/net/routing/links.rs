//! The bridges and tunnel devices of routed and private networks, and the sysctls that routing needs.
//! All calls block, and are idempotent.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

use drover_proto::agent::v1::Overlay;
use drover_types::{MacAddress, ManagedBridge, ROUTED_GATEWAY, ROUTED_IPV6_GATEWAY};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use super::plan::Mac;
use super::{ENCRYPTED_VXLAN_PORT, VXLAN_PORT};
use crate::net::netlink::Netlink;
use crate::net::{
    attribute, bridge_of, disable_ipv6, exists, index_of, ioctl, is_up, ports_of, read_attribute,
    uid_part,
};

/// The VXLAN device through which nodes forward routed traffic.
pub(super) const ROUTED_TUNNEL: &str = "dvx1";
pub(super) const WIREGUARD: &str = "dvwg";
/// The routed bridge's address. It is the same on all nodes, so guests' caches survive a migration.
pub(super) const GATEWAY_MAC: Mac = [0x02, 0x64, 0x76, 0, 0, 1];
const TUNNEL_PREFIX: &str = "dvx";
/// A bridge drops a frame that exceeds a port's MTU without any notice. With this one the tunnel
/// gets the frame, and reports the path's MTU to its sender or fragments it.
const LARGEST_MTU: u32 = 9216;

pub(super) fn tunnel_name(vni: u32) -> String {
    format!("{TUNNEL_PREFIX}{vni}")
}

/// The VXLAN network identifier of one of the agent's tunnels.
pub(super) fn vni_of(name: &str) -> Option<u32> {
    name.strip_prefix(TUNNEL_PREFIX)?.parse().ok()
}

/// The smallest MTU of these interfaces.
pub(super) fn smallest_mtu(names: &[String]) -> Option<u32> {
    names.iter().filter_map(|name| read_attribute(name, "mtu").parse().ok()).min()
}

/// Creates the routed bridge and its tunnel, and turns forwarding on.
pub(super) fn ensure_routed(uplinks: &[String], local: IpAddr) -> io::Result<()> {
    let bridge = &ManagedBridge::Routed.to_string();
    if !exists(bridge) {
        // udev replaces a random address, even if another one is set a moment later.
        let kind = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]);
        create_with(bridge, vec![kind, LinkAttribute::Address(GATEWAY_MAC.to_vec())])?;
    }
    if read_attribute(bridge, "address") != MacAddress::from_bytes(GATEWAY_MAC).to_string() {
        ioctl::set_mac(bridge, GATEWAY_MAC)?;
    }
    set(attribute(bridge, "bridge/multicast_snooping"), "0")?;
    ensure_tunnel(1, bridge, local, VXLAN_PORT)?;
    // A frame is passed on if its guest has left this node too.
    for (flag, value) in [("hairpin_mode", "1"), ("unicast_flood", "0"), ("multicast_flood", "0")] {
        set(attribute(ROUTED_TUNNEL, &format!("brport/{flag}")), value)?;
    }
    ensure_up(bridge, smallest_mtu(uplinks).unwrap_or(1500))?;
    // Guests that keep a subnet mask or gateway from elsewhere get an answer for every address.
    for flag in ["forwarding", "proxy_arp", "proxy_arp_pvlan"] {
        sysctl(&format!("ipv4/conf/{bridge}/{flag}"), "1")?;
    }
    sysctl(&format!("ipv4/conf/{bridge}/rp_filter"), "2")?;
    ensure_address(bridge, ROUTED_GATEWAY.into(), 32)?;
    if Path::new("/proc/sys/net/ipv6").exists() {
        forward_ipv6(bridge)?;
        ensure_address(bridge, ROUTED_IPV6_GATEWAY.into(), 64)?;
    }
    sysctl(&format!("ipv4/neigh/{bridge}/proxy_delay"), "0")?;
    for uplink in uplinks {
        for name in ["ipv4/conf/{}/forwarding", "ipv6/conf/{}/proxy_ndp"] {
            sysctl(&name.replace("{}", uplink), "1")?;
        }
        for family in ["ipv4", "ipv6"] {
            sysctl(&format!("{family}/neigh/{uplink}/proxy_delay"), "0")?;
        }
    }
    Ok(())
}

/// IPv6 forwarding is global, and would end the autoconfiguration of the node's own interfaces.
fn forward_ipv6(bridge: &str) -> io::Result<()> {
    let read = |name: &str| fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{name}"));
    if read("all/forwarding")?.trim() == "0" {
        for name in ioctl::interfaces()?.into_iter().chain(["default".to_owned()]) {
            if read(&format!("{name}/accept_ra")).is_ok_and(|value| value.trim() == "1") {
                sysctl(&format!("ipv6/conf/{name}/accept_ra"), "2")?;
            }
        }
    }
    for (name, value) in [("accept_ra", "0"), ("disable_ipv6", "0"), ("forwarding", "1")] {
        sysctl(&format!("ipv6/conf/{bridge}/{name}"), value)?;
    }
    sysctl("ipv6/conf/all/forwarding", "1")?;
    sysctl("ipv6/conf/all/proxy_ndp", "1")
}

/// Lets a tap of the routed bridge exchange frames only with the node and the tunnel.
pub(in crate::net) fn isolate(tap: &str) -> io::Result<()> {
    for flag in ["unicast_flood", "multicast_flood", "broadcast_flood"] {
        set(attribute(tap, &format!("brport/{flag}")), "0")?;
    }
    set(attribute(tap, "brport/isolated"), "1")
}

/// Creates a private network's bridge, on which the node has no address.
pub(in crate::net) fn ensure_private_bridge(bridge: &str) -> io::Result<()> {
    if !is_up(bridge) {
        ioctl::add_bridge(bridge)?;
        disable_ipv6(bridge);
        set(attribute(bridge, "bridge/multicast_snooping"), "0")?;
    }
    ensure_up(bridge, LARGEST_MTU)
}

/// Creates a private network's bridge and tunnel. `local` is the tunnel's source address.
pub(super) fn ensure_private(overlay: &Overlay, local: IpAddr) -> io::Result<()> {
    let bridge = ManagedBridge::Private(overlay.vni).to_string();
    ensure_private_bridge(&bridge)?;
    let port = if overlay.encrypted { ENCRYPTED_VXLAN_PORT } else { VXLAN_PORT };
    ensure_tunnel(overlay.vni, &bridge, local, port)
}

fn ensure_tunnel(vni: u32, bridge: &str, local: IpAddr, port: u16) -> io::Result<()> {
    // These settings cannot be changed, so the alias records them.
    let (name, settings) = (&tunnel_name(vni), format!("drover {local} {port}"));
    if read_attribute(name, "ifalias") != settings {
        remove(name)?;
        let local = match local {
            IpAddr::V4(address) => InfoVxlan::Local(address),
            IpAddr::V6(address) => InfoVxlan::Local6(address),
        };
        let learns = InfoVxlan::Learning(name != ROUTED_TUNNEL);
        let data = InfoData::Vxlan(vec![InfoVxlan::Id(vni), local, InfoVxlan::Port(port), learns]);
        create(name, vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(data)])?;
        disable_ipv6(name);
        fs::write(attribute(name, "ifalias"), settings)?;
    }
    if bridge_of(name).is_none() {
        ioctl::set_mtu(name, LARGEST_MTU.cast_signed())?;
        ioctl::join_bridge(bridge, name)?;
    }
    ensure_up(name, LARGEST_MTU)
}

/// Creates the WireGuard device with its address. Returns whether it is new, and so has no peers.
pub(super) fn ensure_wireguard(address: IpAddr, prefix_length: u8, mtu: u32) -> io::Result<bool> {
    let is_new = !exists(WIREGUARD);
    if is_new {
        create(WIREGUARD, vec![LinkInfo::Kind(InfoKind::Wireguard)])?;
    }
    sysctl(&format!("ipv6/conf/{WIREGUARD}/disable_ipv6"), "0")?;
    ensure_up(WIREGUARD, mtu)?;
    ensure_address(WIREGUARD, address, prefix_length)?;
    Ok(is_new)
}

/// Fails if the kernel has no WireGuard. Creating a device loads the module.
pub(super) fn probe_wireguard() -> io::Result<()> {
    const PROBE: &str = "dvwgprobe";
    if Path::new("/sys/module/wireguard").exists() {
        return Ok(());
    }
    create(PROBE, vec![LinkInfo::Kind(InfoKind::Wireguard)])?;
    remove(PROBE)
}

/// Removes the agent's bridges and tunnels other than `wanted`. A bridge stays until its taps are gone.
pub(super) fn remove_others(wanted: &BTreeSet<String>) -> io::Result<()> {
    for name in ioctl::interfaces()?.into_iter().filter(|name| !wanted.contains(name)) {
        let is_unused = match ManagedBridge::from_name(&name) {
            Some(_) => !has_taps(&name),
            None => name == WIREGUARD || vni_of(&name).is_some(),
        };
        if is_unused {
            remove(&name)?;
        }
    }
    Ok(())
}

pub(super) fn has_taps(bridge: &str) -> bool {
    ports_of(bridge).iter().any(|port| uid_part(port).is_some())
}

fn create(name: &str, info: Vec<LinkInfo>) -> io::Result<()> {
    create_with(name, vec![LinkAttribute::LinkInfo(info)])
}

fn create_with(name: &str, attributes: Vec<LinkAttribute>) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.attributes = attributes;
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    Netlink::open()?
        .request(Message::NewLink(link), NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)
        .map(drop)
}

fn remove(name: &str) -> io::Result<()> {
    let Ok(index) = index_of(name) else { return Ok(()) };
    let mut link = LinkMessage::default();
    link.header.index = index;
    Netlink::open()?.request(Message::DelLink(link), NLM_F_ACK).map(drop)
}

fn ensure_up(name: &str, mtu: u32) -> io::Result<()> {
    if ioctl::mtu(name)? != mtu.cast_signed() {
        ioctl::set_mtu(name, mtu.cast_signed())?;
    }
    if is_up(name) { Ok(()) } else { ioctl::set_up(name) }
}

fn ensure_address(name: &str, address: IpAddr, prefix_length: u8) -> io::Result<()> {
    let mut message = AddressMessage::default();
    (message.header.index, message.header.prefix_len) = (index_of(name)?, prefix_length);
    match address {
        IpAddr::V4(_) => {
            (message.header.family, message.header.scope) =
                (AddressFamily::Inet, AddressScope::Link);
        }
        IpAddr::V6(_) => {
            message.header.family = AddressFamily::Inet6;
            message.header.flags = AddressHeaderFlags::NoDad;
        }
    }
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
    match Netlink::open()?.request(Message::NewAddress(message), flags) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other.map(drop),
    }
}

/// A sysctl is absent if its interface is, or has no IPv6.
fn sysctl(name: &str, value: &str) -> io::Result<()> {
    match set(Path::new("/proc/sys/net").join(name), value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Writes a kernel setting only if it differs, because some writes flush caches.
fn set(path: impl AsRef<Path>, value: &str) -> io::Result<()> {
    let path = path.as_ref();
    let written = fs::read_to_string(path)
        .and_then(|current| if current.trim() == value { Ok(()) } else { fs::write(path, value) });
    written.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
