//! Detects this machine's addresses and routes, and checks its ports and interfaces. Changes nothing.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
};

use serde::Deserialize;

use super::{
    host::{Host, run_json},
    plan::Target,
};
use crate::error::Error;

#[derive(Deserialize)]
struct Route {
    dev: Option<String>,
    gateway: Option<IpAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Interface {
    ifname: String,
    addr_info: Vec<Address>,
}

/// `ip` prints an empty object for each address that its filter excludes.
#[derive(Deserialize)]
struct Address {
    local: Option<IpAddr>,
    prefixlen: Option<u32>,
}

/// The parts of the host's network configuration that routed mode depends on.
#[derive(Debug, Default)]
pub(super) struct HostNetwork {
    /// The interface of the preferred default route of each IP version, without duplicates.
    pub(super) uplinks: Vec<String>,
    pub(super) gateways: Vec<IpAddr>,
    /// The host's addresses and their prefix lengths.
    pub(super) addresses: Vec<(IpAddr, u32)>,
    pub(super) name_servers: Vec<IpAddr>,
}

impl HostNetwork {
    pub(super) async fn inspect(host: &Host) -> Result<Self, Error> {
        let mut found = Self::default();
        for family in ["-4", "-6"] {
            let routes: Vec<Route> =
                run_json("ip", &["-json", family, "route", "show", "default"]).await?;
            found.gateways.extend(routes.iter().filter_map(|route| route.gateway));
            found.uplinks.extend(routes.into_iter().next().and_then(|route| route.dev));
        }
        found.uplinks.dedup();
        let interfaces: Vec<Interface> = run_json("ip", &["-json", "address", "show"]).await?;
        let addresses = interfaces.iter().flat_map(|interface| &interface.addr_info);
        found.addresses = addresses.filter_map(|it| it.local.zip(it.prefixlen)).collect();
        // With systemd-resolved, the second file names only its stub on the loopback interface.
        let files = ["/run/systemd/resolve/resolv.conf", "/etc/resolv.conf"];
        let text = files.iter().find_map(|path| host.read(path).ok()).unwrap_or_default();
        let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver"));
        found.name_servers =
            servers.filter_map(|rest| rest.split_whitespace().next()?.parse().ok()).collect();
        Ok(found)
    }
}

/// The address from which this machine reaches the controllers or, in a new cluster, its gateway.
pub(super) async fn detect_address(target: Target<'_>) -> Option<IpAddr> {
    if let Target::Existing(token) = target {
        let resolved =
            token.controllers.iter().filter_map(|address| address.to_socket_addrs().ok());
        return resolved.flatten().find_map(source_address);
    }
    for family in ["-4", "-6"] {
        let routes: Vec<Route> =
            run_json("ip", &["-json", family, "route", "show", "default"]).await.ok()?;
        let show = ["-json", family, "address", "show", "up", "scope", "global", "primary"];
        let interfaces: Vec<Interface> = run_json("ip", &show).await.ok()?;
        if let Some(address) =
            choose(&interfaces, routes.first().and_then(|route| route.dev.as_deref()))
        {
            return Some(address);
        }
    }
    None
}

/// Connecting a UDP socket looks up the route without sending a packet.
fn source_address(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The first address of the default route's interface or, without that route, the only address.
fn choose(interfaces: &[Interface], uplink: Option<&str>) -> Option<IpAddr> {
    let mut addresses = interfaces
        .iter()
        .filter(|interface| uplink.is_none_or(|name| name == interface.ifname))
        .flat_map(|interface| interface.addr_info.iter().filter_map(|address| address.local));
    let first = addresses.next()?;
    (uplink.is_some() || addresses.next().is_none()).then_some(first)
}

pub(super) fn check_address(address: IpAddr, target: Target<'_>) -> Result<(), Error> {
    let is_local =
        |peer: &String| peer.parse().is_ok_and(|peer: SocketAddr| peer.ip().is_loopback());
    let has_remote_peers =
        matches!(target, Target::Existing(token) if !token.controllers.iter().all(is_local));
    if address.is_unspecified()
        || address.is_multicast()
        || address.is_loopback() && has_remote_peers
    {
        return Err(Error::Usage(format!(
            "other machines cannot connect to {address}: set --address to an address that they can reach"
        )));
    }
    if address.is_loopback() {
        eprintln!(
            "warning: {address} is a loopback address, so no other machine can join this cluster"
        );
    }
    Ok(())
}

pub(super) fn check_port(address: IpAddr, port: u16) -> Result<(), Error> {
    TcpListener::bind((address, port)).map(drop).map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => Error::Conflict(format!(
            "port {port} on {address} is in use: stop the program that `ss -ltnp sport = {port}` shows"
        )),
        _ => Error::Usage(format!(
            "cannot listen on {address}: {error}. Set --address to an address of this machine"
        )),
    })
}

/// A node that `routes` for its guests needs no bridge.
pub(super) fn check_bridge(host: &Host, name: &str, routes: bool) -> Result<(), Error> {
    const MANUAL: &str = "/usr/share/doc/vpsctl/hosts.md";
    const RENTED: &str = "On a rented server, use routed mode instead: --routed SUBNET";
    let exists = host.exists(&format!("/sys/class/net/{name}"));
    if !exists && !routes {
        eprintln!(
            "warning: the bridge {name} does not exist. The agent will create it without an uplink, so \
             guests can reach only each other. To connect them, add {name} to this host's network \
             configuration: see {MANUAL}. {RENTED}"
        );
    } else if exists && !host.exists(&format!("/sys/class/net/{name}/bridge")) {
        return Err(Error::Usage(format!(
            "the interface {name} is not a Linux bridge: create one as described in {MANUAL}, and set \
             --bridge. {RENTED}"
        )));
    }
    Ok(())
}

pub(super) fn check_uplink(host: &Host, name: &str) -> Result<(), Error> {
    let path = format!("/sys/class/net/{name}");
    if !host.exists(&path) {
        return Err(Error::Usage(format!(
            "the interface {name} does not exist: set --uplink to one that `ip link` shows"
        )));
    }
    if ["brport", "bonding_slave"].iter().any(|file| host.exists(&format!("{path}/{file}"))) {
        return Err(Error::Usage(format!(
            "the interface {name} is part of a bridge or bond: set --uplink to that bridge or bond"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_chosen_only_if_it_is_unambiguous() {
        let json = r#"[{"addr_info": [{}]},
            {"ifname": "docker0", "addr_info": [{"local": "172.17.0.1"}]},
            {"ifname": "eno1", "addr_info": [{}, {"local": "10.0.0.1"}]}]"#;
        let interfaces: Vec<Interface> = serde_json::from_str(json).unwrap();
        assert_eq!(choose(&interfaces, Some("eno1")), "10.0.0.1".parse().ok());
        assert_eq!(choose(&interfaces[2..], None), "10.0.0.1".parse().ok());
        assert_eq!(choose(&interfaces, None), None);
    }
}
