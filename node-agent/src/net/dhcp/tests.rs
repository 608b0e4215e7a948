//! The answers to well-formed and damaged requests, and the server on a real tap. The lab's
//! `vlans` scenario uses a real client.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use dhcproto::v4::{DhcpOption as Option4, MessageType as Kind4, OptionCode as Code4};
use dhcproto::v6::{DhcpOption as Option6, MessageType as Kind6, OptionCode as Code6};
use dhcproto::{Decodable, Encodable, v4, v6};
use drover_proto::agent::v1::AssignedInterface;
use drover_proto::v1::DomainSpec;
use etherparse::PacketBuilder;

use super::*;
use crate::net::firewall::{DomainFirewall, Firewalls};
use crate::net::tests::{open_tap, own_network};
use crate::net::{ensure_bridge, ensure_taps, remove_taps};

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 0xa];
const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 8);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

fn nic() -> NetworkInterface {
    NetworkInterface {
        mac: "52:54:00:00:00:0a".into(),
        addresses: vec![ADDRESS.to_string(), "2001:db8::5".into()],
        prefix_length: 32,
        gateway: GATEWAY.to_string(),
        ipv6_prefix_length: 64,
        ipv6_gateway: "fe80::1".into(),
        name_servers: vec!["192.0.2.53".into(), "2001:db8::53".into()],
        mtu: 1450,
        ..NetworkInterface::default()
    }
}

fn settings() -> Settings {
    Settings::of(&nic(), "web1").unwrap()
}

fn ipv6(text: &str) -> Ipv6Addr {
    text.parse().unwrap()
}

fn frame4(payload: &[u8]) -> Vec<u8> {
    let (headers, mut frame) = (PacketBuilder::ethernet2(MAC, [0xff; 6]), Vec::new());
    headers.ipv4([0; 4], [255; 4], 64).udp(68, 67).write(&mut frame, payload).unwrap();
    frame
}

fn frame6(payload: &[u8]) -> Vec<u8> {
    let (headers, mut frame) =
        (PacketBuilder::ethernet2(MAC, [0x33, 0x33, 0, 1, 0, 2]), Vec::new());
    let headers = headers.ipv6(ipv6("fe80::a").octets(), ipv6("ff02::1:2").octets(), 1);
    headers.udp(546, 547).write(&mut frame, payload).unwrap();
    frame
}

fn solicitation() -> Vec<u8> {
    let (headers, mut frame) =
        (PacketBuilder::ethernet2(MAC, [0x33, 0x33, 0, 0, 0, 2]), Vec::new());
    let headers = headers.ipv6([0; 16], ipv6("ff02::2").octets(), 255);
    headers.icmpv6_raw(router::SOLICITATION, 0, [0; 4]).write(&mut frame, &[]).unwrap();
    frame
}

fn message4(kind: Kind4, client: Ipv4Addr, options: &[Option4]) -> Vec<u8> {
    let mut message = v4::Message::new_with_id(7, client, NONE, NONE, NONE, &MAC);
    for option in options.iter().cloned().chain([Option4::MessageType(kind)]) {
        message.opts_mut().insert(option);
    }
    message.to_vec().unwrap()
}

fn message6(kind: Kind6, listed: &[&str]) -> Vec<u8> {
    let address = |text: &&str| {
        let (addr, opts) = (ipv6(text), v6::DhcpOptions::new());
        Option6::IAAddr(v6::IAAddr { addr, preferred_life: 0, valid_life: 0, opts })
    };
    let association = v6::IANA { id: 9, t1: 0, t2: 0, opts: listed.iter().map(address).collect() };
    let mut message = v6::Message::new_with_id(kind, [1, 2, 3]);
    message.set_opts(
        [Option6::ClientId(vec![7; 10]), Option6::IANA(association)].into_iter().collect(),
    );
    message.to_vec().unwrap()
}

/// The reply, and its IP destination.
fn ask4(settings: &Settings, message: &[u8]) -> Option<(v4::Message, [u8; 4])> {
    let frame = answer(settings, &frame4(message))?;
    Some((v4::Message::from_bytes(&frame[42..]).unwrap(), frame[30..34].try_into().unwrap()))
}

fn ask6(message: &[u8]) -> v6::Message {
    v6::Message::from_bytes(&answer(&settings(), &frame6(message)).unwrap()[62..]).unwrap()
}

#[test]
fn a_routed_address_is_offered_with_a_route_to_its_gateway() {
    let (offer, to) = ask4(&settings(), &message4(Kind4::Discover, NONE, &[])).unwrap();
    assert_eq!((offer.xid(), offer.yiaddr(), to), (7, ADDRESS, ADDRESS.octets()));
    let routes = [("192.0.2.1/32", NONE), ("0.0.0.0/0", GATEWAY)];
    for option in [
        Option4::MessageType(Kind4::Offer),
        Option4::ServerIdentifier(GATEWAY),
        Option4::SubnetMask(Ipv4Addr::BROADCAST),
        Option4::Router(vec![GATEWAY]),
        Option4::ClasslessStaticRoute(routes.map(|(to, via)| (to.parse().unwrap(), via)).into()),
        Option4::DomainNameServer(vec![Ipv4Addr::new(192, 0, 2, 53)]),
        Option4::InterfaceMtu(1450),
        Option4::Hostname("web1".into()),
    ] {
        assert_eq!(offer.opts().get((&option).into()), Some(&option));
    }
}

#[test]
fn a_private_guest_is_offered_its_routes_and_the_metadata_service() {
    let route =
        |destination: String| drover_proto::v1::Route { destination, gateway: "10.9.0.2".into() };
    let mut routes = Vec::from_iter((0..99).map(|last| route(format!("10.100.0.{last}/32"))));
    routes.push(route("0.0.0.0/0".into()));
    let addresses = vec!["10.9.0.7".into()];
    let nic =
        NetworkInterface { addresses, prefix_length: 24, gateway: String::new(), routes, ..nic() };
    let routes = guest_routes::of(std::slice::from_ref(&nic), Some(Ipv4Addr::new(192, 0, 2, 254)));
    let settings = Settings::of(&nic, "web1").unwrap().with_routes(&routes[0]);
    let discover = message4(Kind4::Discover, NONE, &[]);
    assert!(answer(&settings, &frame4(&discover)).unwrap().len() <= 1280);
    let (offer, bastion) = (ask4(&settings, &discover).unwrap().0, Ipv4Addr::new(10, 9, 0, 2));
    assert_eq!(offer.opts().get(Code4::Router), Some(&Option4::Router(vec![bastion])));
    let Some(Option4::ClasslessStaticRoute(routes)) = offer.opts().get(Code4::ClasslessStaticRoute)
    else {
        panic!("{offer:?}")
    };
    let first = [("192.0.2.254/32", NONE), ("0.0.0.0/0", bastion), ("10.100.0.0/32", bastion)];
    assert_eq!(routes[..3], first.map(|(to, via)| (to.parse().unwrap(), via)));
    assert_eq!(routes.len(), 64);
}

#[test]
fn a_guest_with_one_ip_version_gets_no_gateway_of_the_other() {
    let only = |address: &str| {
        Settings::of(&NetworkInterface { addresses: vec![address.into()], ..nic() }, "").unwrap()
    };
    let requests = [frame4(&message4(Kind4::Discover, NONE, &[])), solicitation()];
    let answered = |settings| requests.each_ref().map(|frame| answer(&settings, frame).is_some());
    assert_eq!(answered(only("203.0.113.8")), [true, false]);
    assert_eq!(answered(only("2001:db8::5")), [false, true]);
}

#[test]
fn only_the_assigned_address_is_acknowledged() {
    let other = Ipv4Addr::new(203, 0, 113, 9);
    for (client, options, expected) in [
        (NONE, vec![Option4::RequestedIpAddress(ADDRESS)], Some((Kind4::Ack, ADDRESS))),
        (ADDRESS, vec![], Some((Kind4::Ack, ADDRESS))),
        (NONE, vec![Option4::RequestedIpAddress(other)], Some((Kind4::Nak, Ipv4Addr::BROADCAST))),
        (other, vec![], Some((Kind4::Nak, Ipv4Addr::BROADCAST))),
        (ADDRESS, vec![Option4::ServerIdentifier(other)], None),
    ] {
        let reply = ask4(&settings(), &message4(Kind4::Request, client, &options));
        let found = reply.map(|(reply, to)| (reply.opts().msg_type().unwrap(), to.into()));
        assert_eq!(found, expected, "{client} {options:?}");
    }
    let nested = Settings { mac: [2; 6], ..settings() };
    assert!(ask4(&nested, &message4(Kind4::Discover, NONE, &[])).is_none());
}

#[test]
fn without_a_gateway_the_server_is_another_address_of_the_subnet() {
    for (own, server) in [(1, 2), (9, 1)] {
        let ipv4 = Some((Ipv4Addr::new(10, 0, 0, own), 24));
        let settings = Settings { ipv4, gateway: None, ..settings() };
        let (offer, _) = ask4(&settings, &message4(Kind4::Discover, NONE, &[])).unwrap();
        let expected = Option4::ServerIdentifier(Ipv4Addr::new(10, 0, 0, server));
        assert_eq!(offer.opts().get(Code4::ServerIdentifier), Some(&expected));
        assert_eq!(offer.opts().get(Code4::Router), None);
    }
}

#[test]
fn a_renewal_ends_the_lease_of_a_removed_ipv6_address() {
    let lifetimes = |reply: &v6::Message| {
        let Some(Option6::IANA(association)) = reply.opts().get(Code6::IANA) else { panic!() };
        let lifetime = |option: &Option6| match option {
            Option6::IAAddr(address) => (address.addr.to_string(), address.valid_life > 0),
            other => panic!("{other:?}"),
        };
        association.opts.iter().map(lifetime).collect::<BTreeMap<_, _>>()
    };
    let advertised = ask6(&message6(Kind6::Solicit, &[]));
    assert_eq!((advertised.msg_type(), advertised.xid()), (Kind6::Advertise, [1, 2, 3]));
    assert_eq!(lifetimes(&advertised), [("2001:db8::5".into(), true)].into());
    let renewed = ask6(&message6(Kind6::Renew, &["2001:db8::6"]));
    assert_eq!(
        lifetimes(&renewed),
        [("2001:db8::5".into(), true), ("2001:db8::6".into(), false)].into()
    );
    for (listed, status) in
        [("2001:db8::5", v6::Status::Success), ("2001:db8::6", v6::Status::NotOnLink)]
    {
        let expected = Option6::StatusCode(v6::StatusCode { status, msg: String::new() });
        assert_eq!(
            ask6(&message6(Kind6::Confirm, &[listed])).opts().get(Code6::StatusCode),
            Some(&expected)
        );
    }
}

#[test]
fn only_a_link_local_gateway_is_advertised_as_a_router() {
    for (gateway, is_router) in [("fe80::1", true), ("2001:db8::1", false)] {
        let settings = Settings { ipv6_gateway: Some(ipv6(gateway)), ..settings() };
        let frame = answer(&settings, &solicitation()).unwrap();
        assert_eq!(
            (frame[22..38] == ipv6(gateway).octets(), frame[60..62] != [0, 0]),
            (is_router, is_router)
        );
    }
    assert_eq!(answer(&Settings { ipv6: Vec::new(), ..settings() }, &solicitation()), None);
}

/// Damages valid requests, and appends options of every code with random lengths (I6).
#[test]
fn no_request_panics_or_gets_an_oversized_answer() {
    let runs = std::env::var("DROVER_FUZZ_RUNS").map_or(60_000, |runs| runs.parse().unwrap());
    let (settings, mut state, mut answered) = (settings(), 1_u64, 0);
    let mut below = |limit: usize| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % limit
    };
    for run in 0..runs {
        let is_ipv4 = run % 2 == 0;
        let mut message = match is_ipv4 {
            true => message4(Kind4::Request, ADDRESS, &[Option4::ClientIdentifier(vec![1; 7])]),
            false => message6(Kind6::Renew, &["2001:db8::5", "2001:db8::6"]),
        };
        message.truncate(message.len() - usize::from(is_ipv4));
        for _ in 0..below(6) {
            let (code, length) = (below(if is_ipv4 { 256 } else { 30 }) as u8, below(40));
            message.extend(if is_ipv4 {
                vec![code, length as u8]
            } else {
                vec![0, code, 0, length as u8]
            });
            message.extend((0..length).map(|_| [0, 1, 5, 255][below(4)]));
        }
        let mut frame = if is_ipv4 { frame4(&message) } else { frame6(&message) };
        for _ in 0..below(4) {
            let place = below(frame.len());
            frame[place] = below(256) as u8;
        }
        if below(16) == 0 {
            frame.truncate(below(frame.len()));
        }
        if let Some(reply) = answer(&settings, &frame) {
            assert!(reply.len() <= 1280, "run {run}");
            answered += 1;
        }
    }
    assert!(answered > runs / 4, "{answered} of {runs} were answered");
}

/// Repeats a request until a frame of the same EtherType and IP protocol arrives.
async fn exchange(tap: &mut std::fs::File, request: &[u8]) {
    let deadline = Instant::now() + Duration::from_secs(10);
    let protocol = if request[12] == 8 { 23 } else { 20 };
    let mut reply = [0; 2048];
    loop {
        tap.write_all(&[&[0; 10], request].concat()).unwrap();
        sleep(Duration::from_millis(20)).await;
        while let Ok(length) = tap.read(&mut reply) {
            let frame = &reply[10..length];
            if frame[6..12] == settings::SERVER_MAC
                && (frame[12], frame[protocol]) == (request[12], request[protocol])
            {
                return;
            }
        }
        assert!(Instant::now() < deadline, "no answer to {request:?}");
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_tap_is_served_after_a_flood_a_replacement_and_during_isolation() {
    let serve = async || {
        ensure_bridge("br0").unwrap();
        let spec = Some(DomainSpec { interfaces: vec![nic()], ..DomainSpec::default() });
        let interfaces = vec![AssignedInterface {
            dhcp: true,
            provider_rules: Vec::new(),
            ..AssignedInterface::default()
        }];
        let assignment = Assignment { uid: UID.into(), spec, interfaces, ..Assignment::default() };
        let (_task, view) = watch::channel(DomainView { pid: Some(1), ..DomainView::default() });
        let mut servers = DhcpServers::default();
        servers.serve(&assignment, &view);
        let discover = frame4(&message4(Kind4::Discover, NONE, &[]));
        for is_isolated in [false, true] {
            if is_isolated {
                let guards = [(UID.to_owned(), DomainFirewall::isolated())].into();
                Firewalls::new("br0", &[], true).apply(&guards).await.unwrap();
            }
            let mut tap = open_tap(&ensure_taps(UID, &[nic()], "br0", "host1", &[]).unwrap()[0]);
            rustix::io::ioctl_fionbio(&tap, true).unwrap();
            exchange(&mut tap, &discover).await;
            let before = ANSWERED.load(Ordering::Relaxed);
            (0..10_000).for_each(|_| tap.write_all(&[&[0; 10], &discover[..]].concat()).unwrap());
            exchange(&mut tap, &frame6(&message6(Kind6::Solicit, &[]))).await;
            assert!(ANSWERED.load(Ordering::Relaxed) - before < 100, "the flood was queued");
            exchange(&mut tap, &solicitation()).await;
            drop(tap);
            // A child that another test has forked may hold the descriptor until exec.
            let deadline = Instant::now() + Duration::from_secs(10);
            while let Err(error) = remove_taps(UID) {
                assert!(Instant::now() < deadline, "{error}");
                sleep(Duration::from_millis(5)).await;
            }
        }
    };
    let run = move || {
        own_network();
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(serve());
    };
    std::thread::spawn(run).join().unwrap();
}

/// Each input is sent as a frame, and as the payload of a request for each IP version.
#[test]
fn fuzz_dhcp() {
    let options = [Option4::RequestedIpAddress(ADDRESS), Option4::ClientIdentifier(vec![1; 7])];
    let ipv4 = [Kind4::Discover, Kind4::Request, Kind4::Inform];
    let ipv6 = [Kind6::Solicit, Kind6::Renew, Kind6::Confirm];
    let mut seeds = vec![solicitation()];
    seeds.extend(ipv4.map(|kind| message4(kind, NONE, &options)));
    seeds.extend(ipv6.map(|kind| message6(kind, &["2001:db8::5", "2001:db8::6"])));
    seeds.extend([frame4(&seeds[1]), frame6(&seeds[4])]);
    let settings = settings();
    drover_fuzz::run("dhcp", seeds, |input| {
        for frame in [input, &frame4(input), &frame6(input)] {
            assert!(answer(&settings, frame).is_none_or(|reply| reply.len() <= 1280));
        }
    });
}
