//! The physical ports that connect the node to the network, with their counters and speeds.
//!
//! Bridges, VLANs and bonds are resolved to their ports: a bridge does not count the frames that it
//! forwards for guests, and a VLAN shares its port with others.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::path::Path;

use super::uid_part;

/// The kernel lists routes in the order of their destinations, so the default route is among the
/// first. A node that runs BGP may have a million more.
const ROUTES_MAX: usize = 16;
const BYTES_PER_MEGABIT: u64 = 125_000;

/// A network card's port that is in use.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Port {
    /// The counters of received and sent bytes.
    pub(crate) bytes: [u64; 2],
    /// `None` if the driver reports no speed, as virtio's usually does.
    pub(crate) bytes_per_second: Option<u64>,
}

/// The ports below the `configured` uplinks, or else below the interface of the IPv4 default route,
/// or else below the guests' `bridge`. Blocks.
pub(crate) fn ports(configured: &[String], bridge: &str) -> BTreeMap<String, Port> {
    let routed = || default_route(BufReader::new(File::open("/proc/net/route").ok()?));
    let uplinks = match configured {
        [] => &[routed().unwrap_or_else(|| bridge.to_owned())],
        configured => configured,
    };
    uplinks.iter().flat_map(|name| ports_below(Path::new("/sys/class/net"), name)).collect()
}

/// The ports that carry an address's traffic. For an address on the loopback device, as with BGP, they
/// are those of the default route. Blocks.
pub(crate) fn ports_of(address: IpAddr) -> Vec<String> {
    let holders = super::interfaces_with(address).unwrap_or_default().into_iter();
    let holder = holders.filter(|_| !address.is_loopback());
    let below = |name: String| match ports(std::slice::from_ref(&name), "") {
        found if !found.is_empty() => found.into_keys().collect(),
        _ if name == "lo" => ports(&[], "").into_keys().collect(),
        // A virtual interface, such as a veth, counts for itself.
        _ => vec![name],
    };
    holder.take(1).flat_map(below).collect()
}

/// The payload that these ports have received and sent. Blocks.
pub(crate) fn counters(ports: &[String]) -> Option<[u64; 2]> {
    let read = drover_copy::budget::interface_payload;
    let each = ports.iter().filter_map(|port| Some([read(port, "rx")?, read(port, "tx")?]));
    each.reduce(|sum, bytes| [sum[0] + bytes[0], sum[1] + bytes[1]])
}

/// The interface of the default route with the lowest metric.
fn default_route(table: impl BufRead) -> Option<String> {
    table.lines().take(ROUTES_MAX).map_while(Result::ok).find_map(|line| {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            // An unreachable route has `*` instead of an interface.
            [name, "00000000", _, _, _, _, _, "00000000", ..] if name != "*" => Some(name.into()),
            _ => None,
        }
    })
}

/// The recursion ends, because the kernel allows no cycles among stacked interfaces.
fn ports_below(interfaces: &Path, name: &str) -> Vec<(String, Port)> {
    let interface = interfaces.join(name);
    if interface.join("device").exists() {
        return Vec::from_iter(read_port(&interface).map(|port| (name.to_owned(), port)));
    }
    let entries = fs::read_dir(interface).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_prefix("lower_")?.to_owned()))
        .filter(|lower| uid_part(lower).is_none())
        .flat_map(|lower| ports_below(interfaces, &lower))
        .collect()
}

/// `None` for a port that adds no capacity: one without a link, or a bond's standby port.
fn read_port(interface: &Path) -> Option<Port> {
    let text = |attribute| fs::read_to_string(interface.join(attribute)).unwrap_or_default();
    let number = |attribute| text(attribute).trim().parse::<u64>().ok();
    if number("carrier") != Some(1) || text("bonding_slave/state").trim() == "backup" {
        return None;
    }
    // An unknown speed is -1 or 0.
    let megabits = number("speed").filter(|speed| *speed > 0);
    Some(Port {
        bytes: [number("statistics/rx_bytes")?, number("statistics/tx_bytes")?],
        bytes_per_second: megabits.map(|speed| speed.saturating_mul(BYTES_PER_MEGABIT)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_is_the_first_usable_one_without_a_prefix() {
        let header = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\n";
        let route = |name, mask| format!("{name}\t00000000\t010200C0\t0003\t0\t0\t0\t{mask}\t0\n");
        let others = [header, &route("wg0", "00000080"), &route("*", "00000000")].concat();
        assert_eq!(default_route(others.as_bytes()), None);
        let all = [others, route("br0", "00000000"), route("eth1", "00000000")].concat();
        assert_eq!(default_route(all.as_bytes()).as_deref(), Some("br0"));
    }

    #[test]
    fn bridges_vlans_and_bonds_resolve_to_their_active_ports() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        for link in ["br0/lower_bond0.7", "br0/lower_tap0", "bond0.7/lower_bond0", "tap0/carrier"] {
            write(link, "1");
        }
        for (name, carrier, state, speed) in [
            ("eth0", "1", "active", "10000"),
            ("eth1", "1", "backup", "10000"),
            ("eth2", "0", "active", "-1"),
            ("eth3", "1", "active", "-1"),
        ] {
            write(&format!("bond0/lower_{name}"), "");
            for (attribute, text) in [
                ("device", ""),
                ("carrier", carrier),
                ("bonding_slave/state", state),
                ("speed", speed),
                ("statistics/rx_bytes", "5"),
                ("statistics/tx_bytes", "6"),
            ] {
                write(&format!("{name}/{attribute}"), text);
            }
        }
        let port = |name: &str, bytes_per_second| {
            (name.to_owned(), Port { bytes: [5, 6], bytes_per_second })
        };
        assert_eq!(
            BTreeMap::from_iter(ports_below(dir.path(), "br0")),
            BTreeMap::from([port("eth0", Some(1_250_000_000)), port("eth3", None)])
        );
        assert_eq!(ports_below(dir.path(), "absent"), []);
    }
}
