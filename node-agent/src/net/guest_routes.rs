//! The routes that a guest is given beside its gateways, by its seed and by DHCP, and the sources from
//! which it may forward packets. Does no I/O.
//!
//! In an assignment, an interface has all routes of its private network. Those through its own
//! addresses make it a gateway.

use std::net::{IpAddr, Ipv4Addr};

use drover_proto::v1::NetworkInterface;
use drover_types::ManagedBridge;
use ipnet::IpNet;

/// A route in a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestRoute {
    /// The subnet that it leads to.
    pub destination: IpNet,
    /// A neighbour of the interface; `None` if the destination is on the link.
    pub gateway: Option<IpAddr>,
}

impl GuestRoute {
    /// Whether it is the default route of its IP version.
    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }
}

/// The routes of each interface, the most important first. A destination has at most one route, and
/// an interface's gateway takes precedence over a network's default route.
pub(crate) fn of(
    interfaces: &[NetworkInterface],
    metadata: Option<Ipv4Addr>,
) -> Vec<Vec<GuestRoute>> {
    let has_gateway = |nic: &NetworkInterface, is_ipv4: bool| {
        let gateway = if is_ipv4 { &nic.gateway } else { &nic.ipv6_gateway };
        !gateway.is_empty() && subnet(nic, is_ipv4).is_some()
    };
    // The agent intercepts requests on their way to a router, but one in a private network may be down.
    let has_router = (interfaces.iter())
        .any(|nic| has_gateway(nic, true) && !ManagedBridge::is_private(&nic.bridge));
    let mut metadata = metadata.filter(|_| !has_router);
    let mut taken: Vec<IpNet> = Vec::new();
    let routes_of = |nic: &NetworkInterface| {
        let mut routes = Vec::new();
        if let Some(address) = metadata.take_if(|_| subnet(nic, true).is_some()) {
            routes.push(GuestRoute { destination: IpAddr::V4(address).into(), gateway: None });
        }
        for (destination, gateway) in parsed(nic) {
            let (route, is_ipv4) =
                (GuestRoute { destination, gateway: Some(gateway) }, gateway.is_ipv4());
            let is_reachable = subnet(nic, is_ipv4).is_some_and(|own| own.contains(&gateway));
            let is_superseded = taken.contains(&destination)
                || route.is_default() && interfaces.iter().any(|nic| has_gateway(nic, is_ipv4));
            if is_reachable && !is_superseded && !has_address(nic, gateway) {
                taken.push(destination);
                routes.push(route);
            }
        }
        routes.sort_by_key(|route| (route.gateway.is_some(), !route.is_default()));
        routes
    };
    interfaces.iter().map(routes_of).collect()
}

/// The destinations of the routes through this interface. A destination that is wider than the
/// network excludes it, so that a NAT gateway cannot send as one of its neighbours.
pub(super) fn forwarded_sources(nic: &NetworkInterface) -> Vec<IpNet> {
    let mut sources = Vec::new();
    let is_private = ManagedBridge::is_private(&nic.bridge);
    for (destination, gateway) in parsed(nic).filter(|(_, to)| is_private && has_address(nic, *to))
    {
        let inside = subnet(nic, gateway.is_ipv4());
        let Some(mut part) = inside.filter(|own| *own != destination && destination.contains(own))
        else {
            sources.push(destination);
            continue;
        };
        while let Some(whole) = part.supernet().filter(|_| part != destination) {
            let halves = whole.subnets(part.prefix_len()).into_iter().flatten();
            sources.extend(halves.filter(|half| *half != part));
            part = whole;
        }
    }
    sources
}

/// The valid routes, each as its destination and its gateway.
fn parsed(nic: &NetworkInterface) -> impl Iterator<Item = (IpNet, IpAddr)> {
    nic.routes.iter().filter_map(|route| {
        let (to, gateway): (IpNet, IpAddr) =
            (route.destination.parse().ok()?, route.gateway.parse().ok()?);
        (to.addr().is_ipv4() == gateway.is_ipv4()).then_some((to.trunc(), gateway))
    })
}

fn addresses(nic: &NetworkInterface) -> impl Iterator<Item = IpAddr> {
    nic.addresses.iter().filter_map(|text| text.parse().ok())
}

fn has_address(nic: &NetworkInterface, address: IpAddr) -> bool {
    addresses(nic).any(|own| own == address)
}

/// The subnet of the interface's first address of an IP version, if a network has assigned one.
fn subnet(nic: &NetworkInterface, is_ipv4: bool) -> Option<IpNet> {
    let address = addresses(nic).find(|address| address.is_ipv4() == is_ipv4)?;
    let length = if is_ipv4 { nic.prefix_length } else { nic.ipv6_prefix_length };
    let length = u8::try_from(length).ok().filter(|length| *length != 0 && !nic.is_removed())?;
    Some(IpNet::new(address, length).ok()?.trunc())
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Route;

    use super::*;

    fn private(address: &str, routes: &[(&str, &str)]) -> NetworkInterface {
        let route =
            |(to, via): &(&str, &str)| Route { destination: (*to).into(), gateway: (*via).into() };
        NetworkInterface {
            bridge: ManagedBridge::Private(5).to_string(),
            addresses: vec![address.into()],
            prefix_length: 24,
            routes: routes.iter().map(route).collect(),
            ..NetworkInterface::default()
        }
    }

    fn shown(interfaces: &[NetworkInterface]) -> Vec<String> {
        let text = |route: &GuestRoute| match route.gateway {
            Some(gateway) => format!("{} via {gateway}", route.destination),
            None => route.destination.to_string(),
        };
        let all = of(interfaces, Some(Ipv4Addr::new(192, 0, 2, 254)));
        all.iter().map(|routes| Vec::from_iter(routes.iter().map(text)).join(", ")).collect()
    }

    #[test]
    fn a_default_route_applies_only_to_a_guest_without_a_gateway() {
        let routes = [
            ("10.100.0.0/16", "10.9.0.3"),
            ("0.0.0.0/0", "10.9.0.2"),
            ("10.101.0.0/16", "10.9.0.7"),
            ("10.102.0.0/16", "10.8.0.1"),
            ("::/0", "10.9.0.2"),
        ];
        let (nic, second) =
            (private("10.9.0.7", &routes), private("10.8.0.7", &[("0.0.0.0/0", "10.8.0.1")]));
        let alone = "192.0.2.254/32, 0.0.0.0/0 via 10.9.0.2, 10.100.0.0/16 via 10.9.0.3";
        assert_eq!(shown(&[nic.clone(), second]), [alone, ""]);
        let public = |address: &str| NetworkInterface {
            addresses: vec![address.into()],
            prefix_length: 24,
            gateway: "203.0.113.1".into(),
            ipv6_prefix_length: 64,
            ..NetworkInterface::default()
        };
        assert_eq!(
            shown(&[public("203.0.113.7"), nic.clone()]),
            ["", "10.100.0.0/16 via 10.9.0.3"]
        );
        assert_eq!(shown(&[public("2001:db8::7"), nic]), ["", alone]);
    }
}
