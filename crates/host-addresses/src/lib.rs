//! The IP addresses of this machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use drover_types::ManagedBridge;
use if_addrs::IfAddr;
use ipnet::IpNet;

/// Each interface's name with one of its addresses, which keeps its prefix length.
pub fn by_interface() -> io::Result<Vec<(String, IpNet)>> {
    let all = if_addrs::get_if_addrs()?.into_iter().filter_map(|interface| {
        let length = match &interface.addr {
            IfAddr::V4(address) => address.prefixlen,
            IfAddr::V6(address) => address.prefixlen,
        };
        let address = IpNet::new(interface.ip(), length).ok()?;
        Some((interface.name, address))
    });
    Ok(all.collect())
}

/// The addresses at which guests could reach this machine, in the order of the interfaces.
///
/// The gateway addresses of routed networks are not a machine's own. A bridge's ports, such as the
/// veths that come and go with containers, receive nothing at their addresses.
pub fn reachable() -> io::Result<Vec<IpAddr>> {
    reachable_beside(&[Ipv4Addr::UNSPECIFIED.into()])
}

/// Like [`reachable`], but only of the interfaces on which a server listens with one of these addresses.
pub fn reachable_beside(listening: &[IpAddr]) -> io::Result<Vec<IpAddr>> {
    let all = by_interface()?;
    let listens_on = |name: &String| {
        let mut own = all.iter().filter(|(other, _)| other == name);
        listening.iter().any(IpAddr::is_unspecified)
            || own.any(|(_, address)| listening.contains(&address.addr()))
    };
    let is_port = |name: &str| Path::new("/sys/class/net").join(name).join("brport").exists();
    let found = all.iter().filter(|(name, address)| {
        let is_own = !address.addr().is_loopback() && ManagedBridge::from_name(name).is_none();
        is_own && listens_on(name) && !is_port(name)
    });
    Ok(found.map(|(_, address)| address.addr()).collect())
}
