//! DHCPv4 (RFC 2131).

use std::net::Ipv4Addr;

use dhcproto::v4::{
    CLIENT_PORT, DhcpOption, MAGIC, MIN_PACKET_SIZE, Message, MessageType, Opcode, OptionCode,
    SERVER_PORT,
};
use dhcproto::{Decodable, Encodable};
use etherparse::PacketBuilder;
use ipnet::Ipv4Net;

use super::settings::{LEASE_SECONDS, REBIND_SECONDS, RENEW_SECONDS, SERVER_MAC, Settings};

/// The fixed fields, up to the magic cookie.
const HEADER_BYTES: usize = 240;
const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// The frame that answers a client's message, if any.
pub(super) fn answer(settings: &Settings, message: &[u8]) -> Option<Vec<u8>> {
    let (address, prefix_length) = settings.ipv4?;
    let request = Message::from_bytes(&reduce(message)?).ok()?;
    if request.opcode() != Opcode::BootRequest
        || request.hlen() != 6
        || request.chaddr() != settings.mac
        || request.giaddr() != NONE
    {
        return None;
    }
    let mask = u32::MAX << (32 - prefix_length);
    let server = settings.gateway.unwrap_or_else(|| neighbour(address, mask));
    let option = |code| request.opts().get(code);
    let kind = match request.opts().msg_type()? {
        MessageType::Discover => MessageType::Offer,
        MessageType::Inform => MessageType::Ack,
        MessageType::Request => {
            let chosen = option(OptionCode::ServerIdentifier);
            if chosen.is_some_and(|chosen| *chosen != DhcpOption::ServerIdentifier(server)) {
                return None;
            }
            let wanted = match option(OptionCode::RequestedIpAddress) {
                Some(DhcpOption::RequestedIpAddress(wanted)) => *wanted,
                _ => request.ciaddr(),
            };
            if wanted == address { MessageType::Ack } else { MessageType::Nak }
        }
        _ => return None,
    };
    let has_lease = kind != MessageType::Nak && !request.opts().has_msg_type(MessageType::Inform);
    let client = if kind == MessageType::Ack { request.ciaddr() } else { NONE };
    let offered = if has_lease { address } else { NONE };
    let mut reply = Message::new_with_id(request.xid(), client, offered, NONE, NONE, &settings.mac);
    reply.set_opcode(Opcode::BootReply).set_flags(request.flags());

    let mut options = vec![DhcpOption::MessageType(kind), DhcpOption::ServerIdentifier(server)];
    // RFC 6842 requires the client's identifier in the reply.
    options.extend(option(OptionCode::ClientIdentifier).cloned());
    if has_lease {
        options.push(DhcpOption::AddressLeaseTime(LEASE_SECONDS));
        options.extend([DhcpOption::Renewal(RENEW_SECONDS), DhcpOption::Rebinding(REBIND_SECONDS)]);
    }
    if kind != MessageType::Nak {
        options.extend(configuration(settings, address, mask));
    }
    for option in options {
        reply.opts_mut().insert(option);
    }
    // RFC 2131, 4.1.
    let (to_mac, to) = match client {
        NONE if offered == NONE || request.flags().broadcast() => ([0xff; 6], Ipv4Addr::BROADCAST),
        NONE => (settings.mac, offered),
        client => (settings.mac, client),
    };
    let mut payload = reply.to_vec().ok()?;
    payload.resize(payload.len().max(MIN_PACKET_SIZE), 0);
    let headers =
        PacketBuilder::ethernet2(SERVER_MAC, to_mac).ipv4(server.octets(), to.octets(), 64);
    let mut frame = Vec::new();
    headers.udp(SERVER_PORT, CLIENT_PORT).write(&mut frame, &payload).ok()?;
    Some(frame)
}

/// Keeps only the options that the server needs, if they have a valid length. `dhcproto` 0.15 panics
/// on several malformed options.
fn reduce(message: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = message.split_at_checked(HEADER_BYTES)?;
    let mut reduced = header.ends_with(&MAGIC).then(|| header.to_vec())?;
    let mut kept = Vec::new();
    loop {
        let (code, length) = match *rest {
            [0, ..] => {
                rest = &rest[1..];
                continue;
            }
            [255, ..] | [_] | [] => break,
            [code, length, ..] => (code, usize::from(length)),
        };
        let option;
        (option, rest) = rest.split_at_checked(2 + length)?;
        // The message type, the requested address, the server and the client identifier.
        let is_needed = matches!((code, length), (53, 1) | (50 | 54, 4) | (61, 2..));
        // The decoder would join repeated options.
        if is_needed && !kept.contains(&code) {
            kept.push(code);
            reduced.extend(option);
        }
    }
    reduced.push(255);
    Some(reduced)
}

/// The server's address in a network without a gateway. It must be on the guest's link, and no
/// request for it gets past the tap.
fn neighbour(address: Ipv4Addr, mask: u32) -> Ipv4Addr {
    let (own, network) = (address.to_bits(), address.to_bits() & mask);
    match !mask {
        0 | 1 => own ^ 1,
        _ if own == network + 1 => own + 1,
        _ => network + 1,
    }
    .into()
}

fn configuration(settings: &Settings, address: Ipv4Addr, mask: u32) -> Vec<DhcpOption> {
    let mut options = vec![DhcpOption::SubnetMask(mask.into())];
    let default = settings.routes.iter().find(|(to, _)| to.prefix_len() == 0);
    let router = settings.gateway.or_else(|| default.map(|(_, gateway)| *gateway));
    options.extend(router.map(|router| DhcpOption::Router(vec![router])));
    let outside = settings.gateway.filter(|it| (it.to_bits() ^ address.to_bits()) & mask != 0);
    if outside.is_some() || !settings.routes.is_empty() {
        // A client that supports classless routes ignores the router option (RFC 3442).
        let routes = (outside.map(|gateway| (gateway.into(), NONE)).into_iter())
            .chain(settings.gateway.map(|gateway| (Ipv4Net::default(), gateway)))
            .chain(settings.routes.iter().copied());
        options.push(DhcpOption::ClasslessStaticRoute(routes.collect()));
    }
    if !settings.name_servers.is_empty() {
        options.push(DhcpOption::DomainNameServer(settings.name_servers.clone()));
    }
    if !settings.host_name.is_empty() {
        options.push(DhcpOption::Hostname(settings.host_name.clone()));
    }
    options.extend(settings.mtu.map(DhcpOption::InterfaceMtu));
    options
}
