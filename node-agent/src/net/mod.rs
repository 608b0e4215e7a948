//! Domain networking: each interface is a persistent tap attached to a bridge.
//!
//! A tap is named after its domain's uid ([`tap_name`]) and has the full uid as its alias, which
//! identifies the owner and detects name collisions. The agent creates the tap, the VMM opens it by
//! name, and the agent removes it with the domain.

pub(crate) mod bridge_checks;
pub(crate) mod dhcp;
pub mod firewall;
pub(crate) mod floating;
pub mod flush_guard;
pub(crate) mod guest_routes;
pub(crate) mod host_firewall;
mod ioctl;
mod kernel_tables;
pub(crate) mod metadata;
mod monitor;
mod netlink;
mod packet;
pub mod routing;
mod tap_socket;
mod tools;
pub(crate) mod uplink;
mod vlan;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use drover_host_addresses::by_interface;
use drover_proto::v1::NetworkInterface;
use drover_types::{INTERFACES_MAX, MacAddress, ManagedBridge, Vlan};

use crate::error::Error;
pub use monitor::TapMonitor;
pub use tap_socket::close_all as close_tap_sockets;
use vlan::Membership;

/// Name prefix of the agent's taps.
const TAP_PREFIX: &str = "dv";
/// Characters of the uid in a tap's name: `dvXXXXXXXX-N` fits Linux's limit of 15.
const UID_CHARS: usize = 8;

/// The name of the tap of a domain's interface `index`.
pub fn tap_name(uid: &str, index: usize) -> String {
    let short: String = uid.chars().filter(|c| *c != '-').take(UID_CHARS).collect();
    format!("{TAP_PREFIX}{short}-{index}")
}

/// The names of a domain's taps, in the order of its interfaces.
pub(crate) fn tap_names(uid: &str, interfaces: &[NetworkInterface]) -> Vec<String> {
    (0..interfaces.len()).map(|index| tap_name(uid, index)).collect()
}

/// The part of the uid that is in the name of an agent's tap; `None` for any other interface.
fn uid_part(name: &str) -> Option<&str> {
    let (uid, index) = name.strip_prefix(TAP_PREFIX)?.split_once('-')?;
    let ours = uid.len() == UID_CHARS
        && uid.bytes().all(|b| b.is_ascii_hexdigit())
        && !index.is_empty()
        && index.bytes().all(|b| b.is_ascii_digit());
    ours.then_some(uid)
}

/// Makes the bridge if it does not exist, and brings it up. An existing one keeps its ports and
/// addresses.
pub fn ensure_bridge(name: &str) -> Result<(), Error> {
    if !exists(name) {
        ioctl::add_bridge(name).map_err(fail("create the bridge", name))?;
        // The host gets no address on the guest network unless the operator assigns one.
        disable_ipv6(name);
        tracing::info!(
            bridge = name,
            "created the bridge; add an uplink to connect it to other nodes"
        );
    } else if !is_bridge(name) {
        return Err(Error::Flag {
            flag: "--bridge",
            reason: format!("interface {name} is not a bridge; specify a bridge or an unused name"),
        });
    }
    disable_link_local_learning(name);
    ioctl::set_up(name).map_err(fail("bring up", name))
}

/// The MTU of each bridge on the host.
pub(crate) fn bridge_mtus() -> BTreeMap<String, u32> {
    let names = ioctl::interfaces().unwrap_or_default().into_iter();
    let bridges = names.filter(|name| uid_part(name).is_none() && is_bridge(name));
    bridges
        .filter_map(|name| Some((name.clone(), read_attribute(&name, "mtu").parse().ok()?)))
        .collect()
}

/// The addresses of all interfaces.
pub(crate) fn all_addresses() -> io::Result<Vec<IpAddr>> {
    Ok(by_interface()?.into_iter().map(|(_, address)| address.addr()).collect())
}

/// The addresses of the matching interfaces; empty on error.
fn addresses(is_wanted: impl Fn(&str) -> bool) -> Vec<IpAddr> {
    let all = by_interface().unwrap_or_default().into_iter();
    all.filter(|(name, _)| is_wanted(name)).map(|(_, address)| address.addr()).collect()
}

/// The names of the interfaces that have this address.
fn interfaces_with(address: IpAddr) -> io::Result<Vec<String>> {
    let all = by_interface()?.into_iter();
    Ok(all.filter(|(_, own)| own.addr() == address).map(|(name, _)| name).collect())
}

/// Creates a domain's taps and attaches them to their bridges. Idempotent. `node` is used in error
/// messages, and `multi_queue` marks the taps that have several queues. Returns the tap names in
/// interface order.
pub fn ensure_taps(
    uid: &str,
    interfaces: &[NetworkInterface],
    default_bridge: &str,
    node: &str,
    multi_queue: &[bool],
) -> Result<Vec<String>, Error> {
    let mut names = Vec::with_capacity(interfaces.len());
    for (index, interface) in interfaces.iter().enumerate() {
        let name = tap_name(uid, index);
        names.push(name.clone());
        let is_multi_queue = multi_queue.get(index) == Some(&true);
        if interface.is_removed() {
            ensure_tap(&name, uid, None, &interface.mac, is_multi_queue)?;
            continue;
        }
        let bridge = bridge_for(interface, default_bridge);
        if ManagedBridge::is_private(bridge) {
            routing::links::ensure_private_bridge(bridge)
                .map_err(fail("create the bridge", bridge))?;
        }
        if !is_bridge(bridge) {
            return Err(Error::Unavailable(format!(
                "interfaces[{index}].bridge: {bridge}: no such bridge on node {node}"
            )));
        }
        let vlan = Vlan::optional(interface.vlan).map_err(|why| {
            Error::Domain(why.at(format!("interfaces[{index}].vlan")).to_string())
        })?;
        if vlan.is_some() && !filters_vlans(bridge) {
            return Err(Error::Unavailable(format!(
                "interfaces[{index}].vlan: bridge {bridge} on node {node} does not filter VLANs"
            )));
        }
        ensure_tap(&name, uid, Some((bridge, vlan)), &interface.mac, is_multi_queue)?;
    }
    // The taps of interfaces that were removed before this start.
    for name in (interfaces.len()..INTERFACES_MAX).map(|index| tap_name(uid, index)) {
        if read_attribute(&name, "ifalias") == uid {
            remove_tap(&name).map_err(fail("remove the tap", &name))?;
        }
    }
    Ok(names)
}

fn bridge_for<'a>(interface: &'a NetworkInterface, default_bridge: &'a str) -> &'a str {
    if interface.bridge.is_empty() { default_bridge } else { &interface.bridge }
}

fn ensure_tap(
    name: &str,
    uid: &str,
    segment: Option<(&str, Option<Vlan>)>,
    guest_mac: &str,
    is_multi_queue: bool,
) -> Result<(), Error> {
    // The flag is fixed when a tap is created, but depends on the domain's vCPUs at each start.
    if read_attribute(name, "ifalias") == uid && has_multiple_queues(name) != is_multi_queue {
        remove_tap(name).map_err(fail("remove the tap", name))?;
    }
    let fresh = !exists(name);
    if fresh {
        ioctl::add_tap(name, is_multi_queue).map_err(fail("create the tap", name))?;
    }
    let result = configure_tap(name, uid, segment, guest_mac, fresh);
    if result.is_err() && fresh {
        // Roll back, and report the original error.
        let _ = remove_tap(name);
    }
    result
}

fn configure_tap(
    name: &str,
    uid: &str,
    segment: Option<(&str, Option<Vlan>)>,
    guest_mac: &str,
    fresh: bool,
) -> Result<(), Error> {
    if fresh {
        fs::write(attribute(name, "ifalias"), uid).map_err(fail("set the alias", name))?;
        disable_ipv6(name);
    } else {
        let owner = fs::read_to_string(attribute(name, "ifalias")).unwrap_or_default();
        if owner.trim() != uid {
            return Err(Error::Domain(format!(
                "interface {name} already exists and belongs to {:?}, not to domain {uid}",
                owner.trim()
            )));
        }
    }
    // A bridge adopts the lowest MAC address of its ports. A high address keeps the bridge's own
    // stable as domains start and stop. With another address, the tap served another interface.
    let current = read_attribute(name, "address");
    if let Some(mac) =
        port_mac(guest_mac).filter(|mac| MacAddress::from_bytes(*mac).to_string() != current)
    {
        disconnect(name).map_err(fail("disconnect", name))?;
        ioctl::set_mac(name, mac).map_err(fail("set the address", name))?;
    }
    let Some((bridge, vlan)) = segment else {
        return disconnect(name).map_err(fail("disconnect", name));
    };
    let mtu = ioctl::mtu(bridge).map_err(fail("read the MTU", bridge))?;
    ioctl::set_mtu(name, mtu).map_err(fail("set the MTU", name))?;
    match bridge_of(name) {
        // A tap that is down may have been left half attached.
        Some(current) if current == bridge && is_up(name) => {}
        Some(current) => {
            ioctl::leave_bridge(&current, name).map_err(fail("leave its bridge", name))?;
            attach(name, bridge, vlan).map_err(fail("join the bridge", name))?;
        }
        None => attach(name, bridge, vlan).map_err(fail("join the bridge", name))?,
    }
    ioctl::set_up(name).map_err(fail("bring up", name))
}

/// Takes a tap down before it leaves its bridge, because the host itself would get its frames.
fn disconnect(tap: &str) -> io::Result<()> {
    if is_up(tap) {
        ioctl::set_down(tap)?;
    }
    bridge_of(tap).map_or(Ok(()), |bridge| ioctl::leave_bridge(&bridge, tap))
}

/// Adds a tap to a bridge. A routed tap and one with a VLAN are left down, because they reach the
/// wrong ports until they are configured.
fn attach(tap: &str, bridge: &str, vlan: Option<Vlan>) -> io::Result<()> {
    disable_link_local_learning(bridge);
    if ManagedBridge::is_routed(bridge) {
        ioctl::set_down(tap)?;
        ioctl::join_bridge(bridge, tap)?;
        return routing::links::isolate(tap);
    }
    let Some(vlan) = vlan else { return ioctl::join_bridge(bridge, tap) };
    ioctl::set_down(tap)?;
    ioctl::join_bridge(bridge, tap)?;
    vlan::isolate(tap, &Membership::initial(bridge), vlan)
}

/// The first of a domain's taps that the spanning tree protocol still blocks, and its bridge.
pub(crate) fn blocked_by_stp(taps: &[String]) -> Option<(&str, String)> {
    const FORWARDING: &str = "3";
    taps.iter().find_map(|tap| {
        let bridge = bridge_of(tap).filter(|bridge| runs_stp(bridge))?;
        (read_attribute(tap, "brport/state") != FORWARDING).then_some((tap.as_str(), bridge))
    })
}

fn runs_stp(bridge: &str) -> bool {
    !matches!(read_attribute(bridge, "bridge/stp_state").as_str(), "" | "0")
}

/// Whether a bridge keeps its VLANs apart.
pub(crate) fn filters_vlans(bridge: &str) -> bool {
    read_attribute(bridge, "bridge/vlan_filtering") == "1"
}

/// Whether the address is on a loopback interface, as in routed fabrics. Packets for it may then
/// arrive on any interface.
pub fn is_on_loopback(address: std::net::IpAddr) -> bool {
    interfaces_with(address).map_or(true, |names| names.iter().any(|name| name == "lo"))
}

/// Removes all taps of a domain. They must not be open.
pub fn remove_taps(uid: &str) -> Result<(), Error> {
    for name in ioctl::interfaces().map_err(fail("list interfaces", "network"))? {
        if uid_part(&name).is_some() && name.starts_with(&tap_name(uid, 0)[..UID_CHARS + 3]) {
            let owner = fs::read_to_string(attribute(&name, "ifalias")).unwrap_or_default();
            // A tap without an alias was left by a crash right after its creation.
            if owner.trim().is_empty() || owner.trim() == uid {
                remove_tap(&name).map_err(fail("remove the tap", &name))?;
            }
        }
    }
    Ok(())
}

/// Removes the agent's taps that belong to no domain in `uids`, and returns their names.
pub fn remove_leftover_taps(uids: &[String]) -> Result<Vec<String>, Error> {
    let known: Vec<String> = uids.iter().map(|uid| tap_name(uid, 0)).collect();
    let mut removed = Vec::new();
    for name in ioctl::interfaces().map_err(fail("list interfaces", "network"))? {
        let Some(part) = uid_part(&name) else { continue };
        let belongs = known.iter().any(|tap| uid_part(tap) == Some(part));
        if !belongs && attribute(&name, "tun_flags").exists() {
            // Another process may hold it open, which must not prevent the agent from starting.
            match remove_tap(&name) {
                Ok(()) => removed.push(name),
                Err(error) => {
                    tracing::warn!(tap = name, %error, "cannot remove a tap that belongs to no domain");
                }
            }
        }
    }
    Ok(removed)
}

fn fail(action: &'static str, name: &str) -> impl FnOnce(io::Error) -> Error {
    let name = name.to_owned();
    move |source| Error::Net { action, name, source }
}

fn attribute(name: &str, attribute: &str) -> PathBuf {
    PathBuf::from("/sys/class/net").join(name).join(attribute)
}

/// Empty if the interface or the attribute does not exist.
fn read_attribute(name: &str, which: &str) -> String {
    fs::read_to_string(attribute(name, which)).unwrap_or_default().trim().to_owned()
}

fn index_of(name: &str) -> io::Result<u32> {
    read_attribute(name, "ifindex").parse().map_err(|_| io::ErrorKind::NotFound.into())
}

fn has_multiple_queues(tap: &str) -> bool {
    let flags = i32::from_str_radix(read_attribute(tap, "tun_flags").trim_start_matches("0x"), 16);
    flags.is_ok_and(|flags| flags & libc::IFF_MULTI_QUEUE != 0)
}

fn remove_tap(name: &str) -> io::Result<()> {
    ioctl::remove_tap(name, has_multiple_queues(name))
}

fn is_up(name: &str) -> bool {
    let flags = i32::from_str_radix(read_attribute(name, "flags").trim_start_matches("0x"), 16);
    flags.is_ok_and(|flags| flags & libc::IFF_UP != 0)
}

fn exists(name: &str) -> bool {
    attribute(name, "ifindex").exists()
}

fn is_bridge(name: &str) -> bool {
    !name.contains('/') && attribute(name, "bridge").is_dir()
}

/// The IPv4 addresses of these interfaces.
pub fn ipv4_addresses(interfaces: &[String]) -> Vec<String> {
    let all = addresses(|name| interfaces.iter().any(|own| own == name));
    all.iter().filter(|address| address.is_ipv4()).map(ToString::to_string).collect()
}

fn ports_of(bridge: &str) -> Vec<String> {
    let ports = fs::read_dir(attribute(bridge, "brif")).into_iter().flatten().flatten();
    ports.map(|port| port.file_name().to_string_lossy().into_owned()).collect()
}

/// The ports of a bridge that are not taps.
fn uplinks_of(bridge: &str) -> Vec<String> {
    let is_tap = |name: &str| uid_part(name).is_some() || attribute(name, "tun_flags").exists();
    ports_of(bridge).into_iter().filter(|name| !is_tap(name)).collect()
}

fn bridge_of(name: &str) -> Option<String> {
    let link = fs::read_link(attribute(name, "brport/bridge")).ok()?;
    Some(link.file_name()?.to_string_lossy().into_owned())
}

/// Disables the node's own IPv6 on a tap or bridge. The sysctl is absent on kernels without IPv6.
fn disable_ipv6(name: &str) {
    let path = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
    if let Err(err) = fs::write(&path, "1")
        && err.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(interface = name, %err, "cannot disable IPv6");
    }
}

/// Frames for link-local addresses, such as LLDP's, skip the firewall. If the bridge learned from
/// them, a guest could draw the traffic for another MAC address to its own tap.
fn disable_link_local_learning(bridge: &str) {
    if let Err(err) = fs::write(attribute(bridge, "bridge/no_linklocal_learn"), "1") {
        tracing::warn!(bridge, %err, "cannot disable learning from link-local frames");
    }
}

/// Derives a tap's MAC address from the guest's. The first byte makes it locally administered and
/// numerically high.
fn port_mac(guest_mac: &str) -> Option<[u8; 6]> {
    let mut mac = guest_mac.parse::<MacAddress>().ok()?.bytes();
    mac[0] = 0xfe;
    Some(mac)
}

#[cfg(test)]
pub(crate) mod tests;
