//! Parsers for firewall services, remote addresses and rates, built on `drover_types`.

use drover_proto::v1::FirewallProtocol;
use drover_types::{IpProtocol, PortRange, Remote};

use super::{accepted, split_unit};

const SERVICE_SYNTAX: &str = "expected tcp, udp, icmp, any, another protocol such as gre or esp, or \
    ip/NUMBER; tcp and udp can have ports, as in tcp/80,443";

/// A protocol with its ports.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Service {
    pub(crate) protocol: FirewallProtocol,
    /// With `FirewallProtocol::Other`.
    pub(crate) ip_protocol: String,
    pub(crate) ports: Vec<String>,
}

/// `tcp/80,443`, `udp/53`, `icmp`, `gre`, `ip/47`, `any`.
pub(crate) fn service(text: &str) -> Result<Service, String> {
    let (protocol, ports) = text.trim().split_once('/').unwrap_or_else(|| (text.trim(), ""));
    let (number, ports) = match protocol.to_ascii_lowercase().as_str() {
        "any" | "all" => (None, ports),
        "ping" => (Some(IpProtocol(1)), ports),
        "ip" => (Some(ports.parse().map_err(|e| accepted(&e))?), ""),
        // A bare number, such as 22, is more likely meant as a port.
        name => match name.parse().ok().filter(|_| name.parse::<u8>().is_err()) {
            None => return Err(SERVICE_SYNTAX.into()),
            named => (named, ports),
        },
    };
    let (protocol, ip_protocol) = match number {
        None => (FirewallProtocol::Unspecified, String::new()),
        Some(IpProtocol(1 | 58)) => (FirewallProtocol::Icmp, String::new()),
        Some(IpProtocol(6)) => (FirewallProtocol::Tcp, String::new()),
        Some(IpProtocol(17)) => (FirewallProtocol::Udp, String::new()),
        Some(other) => (FirewallProtocol::Other, other.to_string()),
    };
    let has_ports = matches!(protocol, FirewallProtocol::Tcp | FirewallProtocol::Udp);
    if !ports.is_empty() && !has_ports {
        return Err("only tcp and udp have ports".into());
    }
    let port = |text: &str| {
        text.parse::<PortRange>().map(|port| port.to_string()).map_err(|e| accepted(&e))
    };
    let ports = ports.split(',').filter(|text| !text.trim().is_empty()).map(port);
    Ok(Service { protocol, ip_protocol, ports: ports.collect::<Result<_, _>>()? })
}

/// The owner of provider rules, as its full name.
pub(crate) fn rule_owner(text: &str) -> Result<String, String> {
    match text.split_once('/') {
        Some(("networks", _)) => super::network(text),
        Some(("plans", _)) => super::plan(text),
        Some(("domains", _)) => super::domain(text),
        _ => Err("expected networks/NAME, plans/NAME or domains/NAME".into()),
    }
}

/// An address or a subnet.
pub(crate) fn remote(text: &str) -> Result<String, String> {
    text.parse::<Remote>().map(|remote| remote.to_string()).map_err(|e| accepted(&e))
}

/// `200Mbit`, `1.5Gbit/s`, `10Gbps`, `125MB/s` or `off`, in bits a second. Prefixes are decimal,
/// and a capital `B` means bytes.
pub(crate) fn bandwidth(text: &str) -> Result<u64, String> {
    let expected = || "a rate such as 200Mbit, 1Gbit or 125MB/s is expected, or off".to_owned();
    if is_off(text) {
        return Ok(0);
    }
    let (number, unit) = split_unit(text);
    // `MBPS` is `Mbps` in capitals.
    let is_bytes = ["B", "B/s", "B/S", "Bps"].iter().any(|end| unit.ends_with(end));
    let unit = unit.to_ascii_lowercase();
    let unit = unit.strip_suffix("/s").or_else(|| unit.strip_suffix("ps")).unwrap_or(&unit);
    let (prefix, bits_each) = match unit.split_once('b') {
        Some((prefix, "yte" | "ytes")) => (prefix, 8.0),
        Some((prefix, "")) if is_bytes => (prefix, 8.0),
        Some((prefix, "" | "it" | "its")) => (prefix, 1.0),
        _ => return Err(expected()),
    };
    let factor = match prefix {
        "" => 1.0,
        "k" => 1e3,
        "m" => 1e6,
        "g" => 1e9,
        _ => return Err(expected()),
    };
    let number: f64 = number.trim().parse().map_err(|_| expected())?;
    let bits = (number * factor * bits_each).round();
    // Floats lose integer precision above 2^53, far beyond any real bandwidth.
    match (1.0..9e15).contains(&bits) {
        true => Ok(bits as u64),
        false => Err(expected()),
    }
}

/// A number, or `off`.
pub(crate) fn packets(text: &str) -> Result<u64, String> {
    if is_off(text) {
        return Ok(0);
    }
    let expected = |_| "expected a number of packets per second, or off".to_owned();
    text.trim().parse().map_err(expected)
}

fn is_off(text: &str) -> bool {
    ["off", "none", "0"].contains(&text.trim().to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_have_a_protocol_and_ports() {
        let tcp = service("TCP/80, 443,8000:8010").unwrap();
        assert_eq!(
            (tcp.protocol, tcp.ports.join(" ").as_str()),
            (FirewallProtocol::Tcp, "80 443 8000-8010")
        );
        assert_eq!(service("any").unwrap().protocol, FirewallProtocol::Unspecified);
        for (text, name) in [("GRE", "gre"), ("ip/50", "esp"), ("ip/253", "253"), ("ip/6", "")] {
            assert_eq!(service(text).unwrap().ip_protocol, name);
        }
        for bad in ["80", "ip/256", "gre/80", "http", "icmp/8", "tcp/http", "udp/0", ""] {
            assert!(service(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rates_are_decimal_bits() {
        for (text, bits) in [
            ("200Mbit", 200_000_000),
            ("1.5 Gbit/s", 1_500_000_000),
            ("10Gbps", 10_000_000_000),
            ("64000bit", 64_000),
            ("125MB/s", 1_000_000_000),
            ("125 MBps", 1_000_000_000),
            ("1 MByte/s", 8_000_000),
            ("125Mb/s", 125_000_000),
            ("100MBit", 100_000_000),
            ("100MBPS", 100_000_000),
            ("off", 0),
        ] {
            assert_eq!(bandwidth(text), Ok(bits), "{text}");
        }
        for bad in ["200", "200MiB", "fast", "-1Mbit", "NaNbit", ""] {
            assert!(bandwidth(bad).is_err(), "{bad}");
        }
        assert_eq!((packets("5000"), packets("Off")), (Ok(5000), Ok(0)));
    }
}
