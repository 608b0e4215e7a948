//! A NAT network on rented servers, whose guests share one public address.

use std::net::{Ipv4Addr, SocketAddr};

use super::{FORWARD_SECONDS, Landlord};
use crate::guests::Guest;
use crate::{Cluster, Error, Result};

/// The network's id.
pub const NETWORK: &str = "nat";
/// The shared address.
pub const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 120);
/// The guests' public prefixes come from this subnet.
const IPV6_SUBNET: &str = "2001:db8:7400:f00::/56";

/// Creates the network in the rented topology. The shared address is a failover address, which
/// first arrives at `node`.
pub fn create_network(cluster: &Cluster, node: &str) -> Result<()> {
    Landlord::of(cluster.lab()).route_subnet(&format!("{PUBLIC}/32"), node)?;
    Landlord::of(cluster.lab()).route_subnet(IPV6_SUBNET, node)?;
    let line = format!(
        "network create {NETWORK} --mode routed --upstream failover --node {node} \
         --subnet 100.64.0.0/24 --nat-address {PUBLIC} --ipv6-subnet {IPV6_SUBNET} \
         --forward-seconds {FORWARD_SECONDS}"
    );
    cluster.vpsctl().run_line(&line).map(drop)
}

/// A guest with busybox that has the network's range with this number, from 1.
pub fn guest(name: &str, number: u8) -> Guest {
    let routed = Some((NETWORK.to_owned(), Ipv4Addr::new(100, 64, 0, number)));
    Guest { routed, ..Guest::with_busybox(name, 200 + number) }
}

/// Forwards the port at `offset` in a domain's range to a TCP port of its guest, and returns it.
pub fn forward(cluster: &Cluster, domain: &str, offset: u16, port: u16) -> Result<SocketAddr> {
    let shown = cluster.vpsctl().json(&["domain", "show", domain])?;
    let first = shown["nat"]["first_port"].as_u64().and_then(|port| u16::try_from(port).ok());
    let public = first.ok_or_else(|| Error::other(format!("no port range: {shown:#}")))? + offset;
    let line = format!("port-forward add {domain} tcp/{port} --public-port {public}");
    cluster.vpsctl().run_line(&line).map(|_| (PUBLIC, public).into())
}
