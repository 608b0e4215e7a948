//! Router advertisements (RFC 4861), which make guests use DHCPv6 and give them their routes.

use std::net::Ipv6Addr;

use etherparse::PacketBuilder;

use super::settings::{LEASE_SECONDS, SERVER_IPV6, SERVER_MAC, Settings};

pub(super) const SOLICITATION: u8 = 133;
const ADVERTISEMENT: u8 = 134;
/// Addresses and other settings come from DHCPv6.
const MANAGED_AND_OTHER: u8 = 0xc0;
/// A prefix is on the link, but is not for SLAAC, whose addresses anti-spoofing would drop.
const ON_LINK: u8 = 0x80;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// The advertisement for an interface that has IPv6 addresses.
///
/// Only a link-local address can be advertised as a router. Such a gateway is the source, without
/// its MAC address, so the guest asks the real router for that.
pub(super) fn advertisement(settings: &Settings) -> Option<Vec<u8>> {
    if settings.ipv6.is_empty() {
        return None;
    }
    let (source, lifetime_seconds) =
        match settings.ipv6_gateway.filter(Ipv6Addr::is_unicast_link_local) {
            // The longest that RFC 8319 allows, for the time that an agent is stopped.
            Some(gateway) => (gateway, u16::MAX),
            None => (SERVER_IPV6, 0),
        };
    // The reachable time and the retransmission timer are unspecified.
    let mut body = vec![0; 8];
    let mut option = |kind: u8, parts: &[&[u8]]| {
        let value = parts.concat();
        body.extend([kind, ((2 + value.len()) / 8) as u8]);
        body.extend(value);
    };
    let lease = LEASE_SECONDS.to_be_bytes();
    let mut prefixes: Vec<_> = (settings.ipv6.iter().filter(|(_, length)| *length < 128))
        .map(|(address, length)| (address.to_bits() & (u128::MAX << (128 - length)), *length))
        .collect();
    prefixes.sort_unstable();
    prefixes.dedup();
    for (prefix, length) in prefixes {
        option(3, &[&[length, ON_LINK], &lease, &lease, &[0; 4], &prefix.to_be_bytes()]);
    }
    if let Some(mtu) = settings.mtu {
        option(5, &[&[0; 2], &u32::from(mtu).to_be_bytes()]);
    }
    if !settings.ipv6_name_servers.is_empty() {
        // RFC 8106.
        let servers: Vec<u8> =
            settings.ipv6_name_servers.iter().flat_map(Ipv6Addr::octets).collect();
        option(25, &[&[0; 2], &lease, &servers]);
    }
    let [high, low] = lifetime_seconds.to_be_bytes();
    let headers = PacketBuilder::ethernet2(SERVER_MAC, ALL_NODES_MAC).ipv6(
        source.octets(),
        ALL_NODES.octets(),
        255,
    );
    let mut frame = Vec::new();
    headers
        .icmpv6_raw(ADVERTISEMENT, 0, [0, MANAGED_AND_OTHER, high, low])
        .write(&mut frame, &body)
        .ok()?;
    Some(frame)
}
