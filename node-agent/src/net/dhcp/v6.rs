//! DHCPv6 (RFC 8415), for addresses and name servers. Routes come from router advertisements.

use std::net::Ipv6Addr;

use dhcproto::v6::{
    CLIENT_PORT, DhcpOption, DhcpOptions, IAAddr, IANA, Message, MessageType, OptionCode,
    SERVER_PORT, Status, StatusCode,
};
use dhcproto::{Decodable, Encodable};
use etherparse::PacketBuilder;

use super::settings::{
    LEASE_SECONDS, REBIND_SECONDS, RENEW_SECONDS, SERVER_IPV6, SERVER_MAC, Settings,
};

/// Bounds a reply, which lists the client's former addresses, to the minimum MTU.
const CLIENT_ADDRESSES_MAX: usize = 16;

/// The frame that answers a client's message, if any.
pub(super) fn answer(settings: &Settings, client: Ipv6Addr, message: &[u8]) -> Option<Vec<u8>> {
    if settings.ipv6.is_empty() {
        return None;
    }
    let request = Message::from_bytes(&reduce(message)?).ok()?;
    let option = |code| request.opts().get(code);
    // A DUID of the type "link-layer address", for Ethernet.
    let server = DhcpOption::ServerId([&[0, 3, 0, 1], &SERVER_MAC[..]].concat());
    if option(OptionCode::ServerId).is_some_and(|chosen| *chosen != server) {
        return None;
    }
    let association = match option(OptionCode::IANA) {
        Some(DhcpOption::IANA(association)) => Some(association),
        _ => None,
    };
    let is_own = |address: &Ipv6Addr| settings.ipv6.iter().any(|(own, _)| own == address);
    let listed =
        association.iter().flat_map(|association| association.opts.iter()).filter_map(|option| {
            match option {
                DhcpOption::IAAddr(listed) => Some(listed.addr),
                _ => None,
            }
        });
    let former: Vec<_> = listed.filter(|address| !is_own(address)).collect();
    let status = |status| DhcpOption::StatusCode(StatusCode { status, msg: String::new() });

    let mut reply = Message::new_with_id(MessageType::Reply, request.xid());
    let mut options = vec![server];
    options.extend(option(OptionCode::ClientId).cloned());
    match request.msg_type() {
        MessageType::Solicit => {
            options.push(lease(settings, association?.id, &[]));
            if option(OptionCode::RapidCommit).is_some() {
                options.push(DhcpOption::RapidCommit);
            } else {
                reply.set_msg_type(MessageType::Advertise);
                // The client need not wait for other servers.
                options.push(DhcpOption::Preference(u8::MAX));
            }
        }
        MessageType::Request => options.push(lease(settings, association?.id, &[])),
        MessageType::Renew | MessageType::Rebind => {
            options.push(lease(settings, association?.id, &former))
        }
        MessageType::Confirm if !former.is_empty() => options.push(status(Status::NotOnLink)),
        MessageType::Confirm | MessageType::Release | MessageType::Decline => {
            options.push(status(Status::Success))
        }
        MessageType::InformationRequest => {}
        _ => return None,
    }
    if !settings.ipv6_name_servers.is_empty() {
        options.push(DhcpOption::DomainNameServers(settings.ipv6_name_servers.clone()));
    }
    reply.set_opts(options.into_iter().collect());
    let headers = PacketBuilder::ethernet2(SERVER_MAC, settings.mac).ipv6(
        SERVER_IPV6.octets(),
        client.octets(),
        64,
    );
    let mut frame = Vec::new();
    headers.udp(SERVER_PORT, CLIENT_PORT).write(&mut frame, &reply.to_vec().ok()?).ok()?;
    Some(frame)
}

/// Grants all of the interface's addresses, and ends the lease of the `former` ones.
fn lease(settings: &Settings, id: u32, former: &[Ipv6Addr]) -> DhcpOption {
    let own = settings.ipv6.iter().map(|(address, _)| (*address, LEASE_SECONDS));
    let all = own.chain(former.iter().map(|address| (*address, 0))).map(|(addr, life)| {
        DhcpOption::IAAddr(IAAddr {
            addr,
            preferred_life: life,
            valid_life: life,
            opts: DhcpOptions::new(),
        })
    });
    DhcpOption::IANA(IANA { id, t1: RENEW_SECONDS, t2: REBIND_SECONDS, opts: all.collect() })
}

/// Keeps only the options that the server needs, if they have a valid length. `dhcproto` 0.15 panics
/// on several malformed options.
fn reduce(message: &[u8]) -> Option<Vec<u8>> {
    let (header, rest) = message.split_at_checked(4)?;
    let (mut reduced, mut kept) = (header.to_vec(), Vec::new());
    for (code, value) in options(rest) {
        if kept.contains(&code) {
            continue;
        }
        match (code, value.len()) {
            // The client's and the server's identifier, and rapid commit.
            (1 | 2, 3..=130) | (14, 0) => put(&mut reduced, code, value),
            // An identity association, with its addresses but without their options.
            (3, 12..) => {
                let mut association = value[..12].to_vec();
                let addresses =
                    options(&value[12..]).filter(|(code, value)| *code == 5 && value.len() >= 24);
                for (code, address) in addresses.take(CLIENT_ADDRESSES_MAX) {
                    put(&mut association, code, &address[..24]);
                }
                put(&mut reduced, code, &association);
            }
            _ => continue,
        }
        kept.push(code);
    }
    Some(reduced)
}

/// The code and value of each option, up to the first incomplete one.
fn options(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let (&[a, b, c, d], rest) = bytes.split_first_chunk()?;
        let value;
        (value, bytes) = rest.split_at_checked(u16::from_be_bytes([c, d]).into())?;
        Some((u16::from_be_bytes([a, b]), value))
    })
}

fn put(bytes: &mut Vec<u8>, code: u16, value: &[u8]) {
    bytes.extend([&code.to_be_bytes()[..], &(value.len() as u16).to_be_bytes(), value].concat());
}
