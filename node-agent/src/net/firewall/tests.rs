//! Sends real frames through two taps on a bridge, in a private network namespace. The test acts as
//! both guests.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::process::Command as Program;
use std::time::{Duration, Instant};

use drover_proto::agent::v1::AssignedInterface;
use drover_proto::v1::{
    Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, NetworkInterface,
    SourceCheck,
};

use super::*;
use crate::net::tests::{open_tap, own_network};
use crate::net::{ensure_bridge, ensure_taps, tap_name};

mod isolation;
mod segment;

const A: &str = "aaaaaaaa-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const B: &str = "bbbbbbbb-6c6f-4d3b-8f1e-0c6f7a9b2d22";
const MAC_A: [u8; 6] = [0x52, 0x54, 0, 0, 0, 0xa];
const MAC_B: [u8; 6] = [0x52, 0x54, 0, 0, 0, 0xb];
const IP_A: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 10);
const IP_B: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 11);
const HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const SYN: u8 = 2;
const ACK: u8 = 16;

fn guard(mac: &str, addresses: &[&str], firewall: Firewall) -> DomainFirewall {
    let interface = NetworkInterface {
        mac: mac.into(),
        addresses: addresses.iter().map(|text| (*text).to_owned()).collect(),
        ipv6_gateway: "fe80::1".into(),
        ..NetworkInterface::default()
    };
    DomainFirewall { interfaces: vec![interface], firewall, ..DomainFirewall::default() }
}

fn checked() -> Firewall {
    Firewall { source_check: SourceCheck::On.into(), ..Firewall::default() }
}

fn frame(to: [u8; 6], from: [u8; 6], kind: u16, body: &[u8]) -> Vec<u8> {
    let mut frame = [&to[..], &from[..], &kind.to_be_bytes()[..], body].concat();
    frame.resize(frame.len().max(60), 0);
    frame
}

fn arp(from: [u8; 6], says: [u8; 6], ip: Ipv4Addr) -> Vec<u8> {
    let body =
        [&[0, 1, 8, 0, 6, 4, 0, 1][..], &says[..], &ip.octets()[..], &[0; 6][..], &ip.octets()[..]];
    frame([0xff; 6], from, 0x0806, &body.concat())
}

fn ipv4(macs: ([u8; 6], [u8; 6]), ips: (Ipv4Addr, Ipv4Addr), protocol: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(20 + body.len()).unwrap().to_be_bytes();
    let mut head = [0x45, 0, length[0], length[1], 0, 0, 0, 0, 64, protocol, 0, 0].to_vec();
    head.extend(ips.0.octets().into_iter().chain(ips.1.octets()));
    let sum: u32 = head.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    head[10..12].copy_from_slice(&sum.to_be_bytes());
    frame(macs.1, macs.0, 0x0800, &[head, body.to_vec()].concat())
}

fn tcp(ports: (u16, u16), flags: u8) -> Vec<u8> {
    let mut body = [ports.0.to_be_bytes(), ports.1.to_be_bytes()].concat();
    body.extend([0, 0, 0, 1, 0, 0, 0, 0, 0x50, flags, 0xff, 0xff, 0, 0, 0, 0]);
    body
}

fn udp(ports: (u16, u16)) -> Vec<u8> {
    [ports.0.to_be_bytes(), ports.1.to_be_bytes(), [0, 8], [0, 0]].concat()
}

/// A router advertisement (134) or a neighbour advertisement (136) for `target`.
fn icmpv6(from: &str, kind: u8, target: &str) -> Vec<u8> {
    let ip = |text: &str| text.parse::<std::net::Ipv6Addr>().unwrap().octets();
    let body = [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &ip(target)[..]].concat();
    let head = [&[0x60, 0, 0, 0, 0, 24, 58, 255][..], &ip(from)[..], &ip("ff02::1")[..]].concat();
    frame([0x33, 0x33, 0, 0, 0, 1], MAC_A, 0x86dd, &[head, body].concat())
}

/// A domain's end of its tap. Frames have a virtio-net header of 10 bytes.
struct End(File);

impl End {
    fn open(uid: &str) -> Self {
        let tap = open_tap(&tap_name(uid, 0));
        rustix::io::ioctl_fionbio(&tap, true).unwrap();
        Self(tap)
    }

    fn send(&mut self, frame: &[u8]) {
        self.0.write_all(&[&[0; 10], frame].concat()).unwrap();
    }

    /// Whether this exact frame arrives. `mark` is a sentinel that was sent after it and always
    /// arrives.
    fn gets(&mut self, frame: &[u8], mark: &[u8]) -> bool {
        let deadline = Instant::now() + Duration::from_secs(10);
        // The kernel may strip the padding of short frames.
        let bare = |frame: &[u8]| {
            let end = frame.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            frame[..end].to_vec()
        };
        let mut seen = false;
        let mut buffer = [0; 2048];
        loop {
            match self.0.read(&mut buffer) {
                Ok(length) if bare(&buffer[10..length]) == bare(mark) => return seen,
                Ok(length) => seen |= bare(&buffer[10..length]) == bare(frame),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
            }
            assert!(Instant::now() < deadline, "nothing comes any more");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Waits until frames get through, which can take a while after a tap is opened, even in the
/// forwarding state.
fn wait_open(from: &mut End, to: &mut End, mac: [u8; 6]) {
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut buffer = [0; 2048];
    loop {
        from.send(&arp(mac, mac, Ipv4Addr::UNSPECIFIED));
        std::thread::sleep(Duration::from_millis(5));
        let mut came = false;
        while let Ok(length) = to.0.read(&mut buffer) {
            came |= length > 22 && buffer[16..22] == mac;
        }
        if came {
            return;
        }
        assert!(Instant::now() < deadline, "no frame gets through");
    }
}

struct Net {
    runtime: tokio::runtime::Runtime,
    firewalls: Firewalls,
    a: End,
    b: End,
    marks: u8,
}

impl Net {
    fn new() -> Self {
        own_network();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        ensure_bridge("br0").unwrap();
        for (uid, mac) in [(A, "52:54:00:00:00:0a"), (B, "52:54:00:00:00:0b")] {
            let interface = NetworkInterface { mac: mac.into(), ..NetworkInterface::default() };
            ensure_taps(uid, &[interface], "br0", "host1", &[]).unwrap();
        }
        let ports = [parse_allowed_port("udp/67").unwrap()];
        let mut firewalls = Firewalls::new("br0", &ports, true);
        let open = BTreeMap::from([(A.to_owned(), guard("", &[], Firewall::default()))]);
        runtime.block_on(firewalls.apply(&open)).unwrap();
        let (mut a, mut b) = (End::open(A), End::open(B));
        for uid in [A, B] {
            // A port forwards once it has a carrier and the bridge has learned of it.
            let state = format!("/sys/class/net/{}/brport/state", tap_name(uid, 0));
            let deadline = Instant::now() + Duration::from_secs(10);
            while std::fs::read_to_string(&state).unwrap().trim() != "3" {
                assert!(Instant::now() < deadline, "{state}");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        wait_open(&mut a, &mut b, MAC_A);
        wait_open(&mut b, &mut a, MAC_B);
        Self { runtime, firewalls, a, b, marks: 0 }
    }

    fn apply(&mut self, uid: &str, guard: DomainFirewall) {
        let wanted = BTreeMap::from([(uid.to_owned(), guard)]);
        self.runtime.block_on(self.firewalls.apply(&wanted)).unwrap();
    }

    fn set_hosts(&mut self, hosts: &Hosts) {
        self.runtime.block_on(self.firewalls.set_hosts(hosts));
    }

    /// Whether a frame from A reaches B.
    fn passes(&mut self, frame: &[u8]) -> bool {
        self.marks += 1;
        let mark = arp(MAC_A, MAC_A, Ipv4Addr::UNSPECIFIED);
        let mark = [&mark[..], &[self.marks]].concat();
        self.a.send(frame);
        self.a.send(&mark);
        self.b.gets(frame, &mark)
    }

    fn dropped(&mut self, uid: &str) -> DropCounters {
        self.runtime.block_on(self.firewalls.refresh());
        self.firewalls.dropped(uid)
    }
}

fn in_own_network(test: impl FnOnce(Net) + Send + 'static) {
    std::thread::spawn(|| test(Net::new())).join().unwrap();
}

const TO_B: ([u8; 6], [u8; 6]) = (MAC_A, MAC_B);

#[test]
#[ignore = "needs root, for network namespaces"]
fn spoofed_source_addresses_are_dropped() {
    in_own_network(|mut net| {
        let own = ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, 80), SYN));
        let other_mac =
            ipv4(([0x52, 0x54, 0, 0, 0, 0xc], MAC_B), (IP_A, IP_B), 6, &tcp((1000, 80), SYN));
        let other_ip = ipv4(TO_B, (HOST, IP_B), 6, &tcp((1000, 80), SYN));
        let foreign = [
            other_mac,
            other_ip,
            arp(MAC_A, MAC_A, HOST),
            arp(MAC_A, MAC_B, IP_A),
            // As a DHCP server.
            ipv4(TO_B, (IP_A, IP_B), 17, &udp((67, 68))),
            ipv4(TO_B, (Ipv4Addr::UNSPECIFIED, IP_B), 17, &udp((1, 2))),
            // A VLAN-tagged frame and a non-IP frame.
            frame(MAC_B, MAC_A, 0x8100, &[0, 5, 8, 0]),
            frame(MAC_B, MAC_A, 0x88cc, &[1, 2, 3]),
            icmpv6("fe80::a", 134, "::"),
            icmpv6("fe80::1", 136, "fe80::a"),
            icmpv6("fe80::a", 136, "fe80::1"),
            icmpv6("fe80::a", 136, "2001:db8::1"),
            icmpv6("2001:db8::1", 136, "fe80::a"),
        ];
        for frame in &foreign {
            assert!(net.passes(frame), "before it is checked: {frame:x?}");
        }
        net.apply(A, guard("52:54:00:00:00:0a", &["10.0.0.10", "2001:db8::a"], checked()));
        for (index, frame) in foreign.iter().enumerate() {
            assert!(!net.passes(frame), "{index}: {frame:x?}");
        }
        for frame in [
            own,
            arp(MAC_A, MAC_A, IP_A),
            arp(MAC_A, MAC_A, Ipv4Addr::UNSPECIFIED),
            // The RARP announcement that the VMM sends after a migration.
            [&frame([0xff; 6], MAC_A, 0x8035, &[0, 1, 8, 0])[..], &[7]].concat(),
            ipv4(TO_B, (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST), 17, &udp((68, 67))),
            icmpv6("fe80::a", 136, "fe80::a"),
            icmpv6("2001:db8::a", 136, "2001:db8::a"),
        ] {
            assert!(net.passes(&frame), "its own: {frame:x?}");
        }
        assert_eq!(net.dropped(A).foreign, foreign.len() as u64);
        // Without assigned IP addresses, only the MAC address is enforced.
        net.apply(A, guard("52:54:00:00:00:0a", &[], checked()));
        assert!(!net.passes(&foreign[0]) && net.passes(&foreign[1]));
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_gateway_forwards_only_from_the_destinations_of_its_routes() {
    in_own_network(|mut net| {
        let member = |addresses: &[&str], routes: &[(&str, &str)]| {
            let mut guard = guard("52:54:00:00:00:0a", addresses, Firewall::default());
            let nic = &mut guard.interfaces[0];
            (nic.bridge, nic.prefix_length) = (ManagedBridge::Private(5).to_string(), 24);
            nic.routes.extend(routes.iter().map(|(to, via)| drover_proto::v1::Route {
                destination: (*to).into(),
                gateway: (*via).into(),
            }));
            guard
        };
        let sources = ["10.100.3.4", "203.0.113.9", "10.0.0.12", "10.0.0.200"];
        let mut passing = |guard| {
            net.apply(A, guard);
            let claim = arp(MAC_A, MAC_A, Ipv4Addr::new(10, 100, 3, 4));
            assert!(!net.passes(&claim), "ARP is only for its own addresses");
            let from = |source: &str| ipv4(TO_B, (source.parse().unwrap(), IP_B), 17, &udp((1, 2)));
            sources.map(|source| net.passes(&from(source)))
        };
        let routes = [("10.100.0.0/16", "10.0.0.10"), ("0.0.0.0/0", "10.0.0.12")];
        assert_eq!(passing(member(&["10.0.0.10"], &[])), [false; 4]);
        assert_eq!(passing(member(&["10.0.0.10"], &routes)), [true, false, false, false]);
        // An alias address brings the default route with it.
        let both = member(&["10.0.0.10", "10.0.0.12"], &routes);
        assert_eq!(passing(both), [true, true, true, false]);
        let inside = member(&["10.0.0.10"], &[("10.0.0.192/26", "10.0.0.10")]);
        assert_eq!(passing(inside), [false, false, false, true]);
        assert_eq!(passing(member(&["10.0.0.10"], &[])), [false; 4]);
    });
}

fn rule(
    direction: FirewallDirection,
    action: FirewallAction,
    protocol: FirewallProtocol,
    ports: &[&str],
    remotes: &[&str],
) -> FirewallRule {
    FirewallRule {
        direction: direction.into(),
        action: action.into(),
        protocol: protocol.into(),
        ip_protocol: String::new(),
        ports: ports.iter().map(|text| (*text).to_owned()).collect(),
        remotes: remotes.iter().map(|text| (*text).to_owned()).collect(),
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn unmatched_traffic_is_dropped_but_replies_pass() {
    use FirewallAction::{Accept, Drop};
    use FirewallDirection::{Incoming, Outgoing};
    use FirewallProtocol::{Icmp, Tcp, Udp};
    in_own_network(|mut net| {
        let rules = vec![
            rule(
                Incoming,
                Drop,
                FirewallProtocol::Unspecified,
                &[],
                &["10.0.0.99", "2001:db8::/32"],
            ),
            rule(Incoming, Accept, Tcp, &["80", "8000-8010", "8005"], &[]),
            rule(Incoming, Accept, Udp, &["53"], &["10.0.0.0/24", "10.0.0.8/30"]),
            rule(Incoming, Accept, Icmp, &[], &["10.0.0.10/32"]),
            rule(Outgoing, Drop, Tcp, &["25"], &[]),
        ];
        let firewall = Firewall { incoming: Drop.into(), rules, ..checked() };
        net.apply(B, guard("52:54:00:00:00:0b", &["10.0.0.11"], firewall));
        let to_b = |protocol, body: &[u8]| ipv4(TO_B, (IP_A, IP_B), protocol, body);
        for (passes, frame) in [
            (true, to_b(6, &tcp((1000, 80), SYN))),
            (true, to_b(6, &tcp((1000, 8003), SYN))),
            (false, to_b(6, &tcp((1000, 22), SYN))),
            (true, to_b(6, &tcp((1000, 22), SYN | ACK))),
            (true, to_b(6, &tcp((1000, 22), ACK))),
            (true, to_b(17, &udp((1000, 53)))),
            (false, to_b(17, &udp((1000, 54)))),
            (true, to_b(1, &[8, 0, 0, 0])),
            (false, ipv4(TO_B, (Ipv4Addr::new(10, 0, 0, 99), IP_B), 6, &tcp((1000, 80), SYN))),
            (false, ipv4(TO_B, (Ipv4Addr::new(10, 0, 0, 12), IP_B), 1, &[8, 0, 0, 0])),
            (false, to_b(47, &[0, 0])),
        ] {
            assert_eq!(net.passes(&frame), passes, "{frame:x?}");
        }
        // B receives replies to its own requests, but may not send mail.
        let from_b = |protocol, body: &[u8]| ipv4((MAC_B, MAC_A), (IP_B, IP_A), protocol, body);
        let answer = to_b(17, &udp((5000, 6000)));
        assert!(!net.passes(&answer));
        let mark = arp(MAC_B, MAC_B, Ipv4Addr::UNSPECIFIED);
        for (passes, frame) in
            [(true, from_b(17, &udp((6000, 5000)))), (false, from_b(6, &tcp((1000, 25), SYN)))]
        {
            net.b.send(&frame);
            net.b.send(&mark);
            assert_eq!(net.a.gets(&frame, &mark), passes, "{frame:x?}");
        }
        assert!(net.passes(&answer));
        assert_eq!(net.dropped(B).denied, 7);
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn rate_limits_are_enforced_and_drops_counted() {
    in_own_network(|mut net| {
        let firewall = Firewall { packets_per_second: 10, bits_per_second: 64_000, ..checked() };
        net.apply(A, guard("52:54:00:00:00:0a", &["10.0.0.10"], firewall));
        let frame = ipv4(TO_B, (IP_A, IP_B), 17, &udp((1, 2)));
        for _ in 0..500 {
            net.a.send(&frame);
        }
        let over = net.dropped(A).over;
        assert!((300..=436).contains(&over), "{over} of 500, with 64 at once");
    });
}

/// A domain cannot reach host services that listen on all addresses, but the host can reach the
/// domain.
#[test]
#[ignore = "needs root, for network namespaces"]
fn a_domain_reaches_no_port_of_the_host() {
    in_own_network(|mut net| {
        let ip = |arguments: &[&str]| {
            assert!(
                Program::new("ip").args(arguments).status().unwrap().success(),
                "{arguments:?}"
            );
        };
        ip(&["address", "add", "10.0.0.1/24", "dev", "br0"]);
        net.runtime.block_on(net.firewalls.refresh());
        assert_eq!(net.firewalls.own_addresses(), [HOST]);
        ip(&["link", "set", "lo", "up"]);
        ensure_bridge("management").unwrap();
        ip(&["address", "add", "192.0.2.1/24", "dev", "management"]);
        ip(&["neigh", "replace", "10.0.0.10", "lladdr", "52:54:00:00:00:0a", "dev", "br0"]);
        let text = std::fs::read_to_string("/sys/class/net/br0/address").unwrap();
        let bytes = text.trim().parse::<drover_types::MacAddress>().unwrap().bytes();
        let to_host = (MAC_A, bytes);
        let listeners = ["0.0.0.0:7401", "0.0.0.0:67"].map(|address| {
            let socket = std::net::UdpSocket::bind(address).unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            socket
        });
        let server = std::net::TcpListener::bind("0.0.0.0:7401").unwrap();
        server.set_nonblocking(true).unwrap();
        let hears = |index: usize| listeners[index].recv(&mut [0; 9]).is_ok();
        // B has no firewall, so its frames are not marked.
        for (from, open) in [(false, true), (true, false)] {
            for host in [HOST, Ipv4Addr::new(192, 0, 2, 1)] {
                let end = if from { &mut net.a } else { &mut net.b };
                let source = if from { (IP_A, host) } else { (IP_B, host) };
                end.send(&ipv4(to_host, source, 17, &udp((1, 7401))));
                let expected = open && host == HOST;
                assert_eq!(hears(0), expected, "{host} from a domain with a guard: {from}");
            }
        }
        net.a.send(&ipv4(to_host, (IP_A, HOST), 17, &udp((68, 67))));
        assert!(hears(1), "DHCP");
        let syn = ipv4(to_host, (IP_A, HOST), 6, &tcp((1000, 7401), SYN));
        let mark = ipv4(to_host, (IP_A, HOST), 17, &udp((68, 67)));
        net.a.send(&syn);
        net.a.send(&mark);
        assert!(hears(1));
        let mut buffer = [0; 2048];
        while let Ok(length) = net.a.0.read(&mut buffer) {
            let is_answer = length > 44 && buffer[22..24] == [8, 0] && buffer[33] == 6;
            assert!(!is_answer, "the host answers: {:x?}", &buffer[10..length]);
        }
        // The host receives the domain's reply to its request.
        let asks = std::net::UdpSocket::bind("10.0.0.1:5353").unwrap();
        asks.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        asks.send_to(b"x", "10.0.0.10:53").unwrap();
        net.a.send(&ipv4(to_host, (IP_A, HOST), 17, &udp((53, 5353))));
        assert!(asks.recv(&mut [0; 9]).is_ok());
    });
}

/// B acts as another node with an address on the guest network.
#[test]
#[ignore = "needs root, for network namespaces"]
fn a_domain_reaches_no_port_of_another_host() {
    in_own_network(|mut net| {
        let to_b = |protocol, body: &[u8]| ipv4(TO_B, (IP_A, IP_B), protocol, body);
        // The last is of a connection from before the host joined.
        let asks = [
            to_b(6, &tcp((1000, 22), SYN)),
            to_b(6, &tcp((1000, 40_000), SYN)),
            to_b(17, &udp((1000, 7401))),
            to_b(6, &tcp((1000, 7401), ACK)),
        ];
        assert!(asks.iter().all(|frame| net.passes(frame)));
        let addresses = ["10.0.0.11", "fe80::b"].map(String::from).into();
        net.set_hosts(&Hosts { addresses, ..Hosts::default() });
        assert!(!asks.iter().any(|frame| net.passes(frame)));
        let answers = [to_b(17, &udp((53, 5353))), to_b(6, &tcp((22, 1000), SYN | ACK))];
        assert!(!answers.iter().any(|frame| net.passes(frame)));
        for frame in [
            to_b(1, &[8, 0, 0, 0]),
            to_b(6, &tcp((22, 40_000), SYN | ACK)),
            to_b(17, &udp((68, 67))),
            ipv4(TO_B, (IP_A, HOST), 6, &tcp((1000, 22), SYN)),
        ] {
            assert!(net.passes(&frame), "{frame:x?}");
        }
        for (protocol, body) in
            [(17, udp((5353, 53))), (6, tcp((1000, 22), SYN)), (6, tcp((7401, 1000), ACK))]
        {
            net.b.send(&ipv4((MAC_B, MAC_A), (IP_B, IP_A), protocol, &body));
        }
        let mark = arp(MAC_B, MAC_B, Ipv4Addr::UNSPECIFIED);
        net.b.send(&mark);
        net.a.gets(&mark, &mark);
        assert!(answers.iter().all(|frame| net.passes(frame)), "the host has asked");
        assert!(!asks.iter().any(|frame| net.passes(frame)));
        // The same after the tables were made again.
        assert!(Program::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
        net.runtime.block_on(net.firewalls.refresh());
        assert!(!asks.iter().any(|frame| net.passes(frame)));
        net.set_hosts(&Hosts::default());
        assert!(asks.iter().all(|frame| net.passes(frame)));
    });
}

/// The rules are reinstalled after a restart of the host firewall flushes them.
#[test]
#[ignore = "needs root, for network namespaces"]
fn rules_are_restored_after_a_flush_and_removed_with_their_domain() {
    in_own_network(|mut net| {
        net.apply(A, guard("52:54:00:00:00:0a", &["10.0.0.10"], checked()));
        let foreign = arp(MAC_A, MAC_A, HOST);
        assert!(!net.passes(&foreign));
        assert!(Program::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
        assert!(net.passes(&foreign));
        net.runtime.block_on(net.firewalls.refresh());
        assert!(!net.passes(&foreign));
        assert!(Program::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
        net.apply(B, guard("52:54:00:00:00:0b", &["10.0.0.11"], checked()));
        assert!(!net.passes(&foreign), "made again with the next change");

        // A restarted agent has not yet received its assignments.
        let mut next = Firewalls::new("br0", &[], true);
        net.runtime.block_on(next.refresh());
        assert!(!net.passes(&foreign), "what an earlier process has made stays");

        for uid in [A, B] {
            net.runtime.block_on(net.firewalls.forget(uid));
        }
        let left =
            Program::new("nft").args(["list", "table", "bridge", "drover"]).output().unwrap();
        let left = String::from_utf8(left.stdout).unwrap();
        assert!(!left.contains("aaaaaaaa") && !left.contains("bbbbbbbb"), "{left}");
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_private_bridge_is_listed_while_it_exists_or_a_domain_needs_it() {
    in_own_network(|mut net| {
        let is_listed = |net: &mut Net| {
            net.runtime.block_on(net.firewalls.refresh());
            let set = Program::new("nft").arg("list set inet drover bridges").output().unwrap();
            String::from_utf8(set.stdout).unwrap().contains("dvp7")
        };
        let mut private = guard("52:54:00:00:00:0b", &["10.0.0.11"], checked());
        private.interfaces[0].bridge = "dvp7".into();
        for _ in 0..2 {
            net.apply(B, private.clone());
            assert!(is_listed(&mut net));
            ensure_bridge("dvp7").unwrap();
            net.runtime.block_on(net.firewalls.forget(B));
            assert!(is_listed(&mut net));
            assert!(
                Program::new("ip").args(["link", "delete", "dvp7"]).status().unwrap().success()
            );
            assert!(!is_listed(&mut net));
        }
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn the_table_of_an_earlier_release_stays_until_the_desired_rules_arrive() {
    in_own_network(|mut net| {
        let earlier = "flush ruleset
            table bridge drover { chain old { type filter hook prerouting priority 0; arp saddr ip 10.0.0.1 drop; }; }";
        net.runtime.block_on(nft(earlier)).unwrap();
        net.runtime.block_on(Firewalls::new("br0", &[], true).refresh());
        assert!(!net.passes(&arp(MAC_A, MAC_A, HOST)));
    });
}

/// All interfaces have their addresses, limits and counters in the same sets.
#[test]
#[ignore = "needs root, for network namespaces"]
fn the_elements_of_one_interface_do_not_apply_to_another() {
    in_own_network(|mut net| {
        let own = |id: &str, ipv4: &str, firewall| {
            let ipv6 = format!("2001:db8::{id}");
            let mut guard = guard(&format!("52:54:00:00:00:0{id}"), &[ipv4, ipv4, &ipv6], firewall);
            guard.interfaces[0].ipv6_prefixes =
                [56, 64].map(|bits| format!("2001:db8:{id}::/{bits}")).into();
            guard
        };
        net.apply(A, own("a", "10.0.0.10", checked()));
        net.apply(B, own("b", "10.0.0.11", checked()));
        let foreign = [
            ipv4((MAC_B, [0xff; 6]), (IP_A, IP_B), 6, &tcp((1, 2), SYN)),
            ipv4(TO_B, (IP_B, HOST), 6, &tcp((1, 2), SYN)),
            arp(MAC_A, MAC_A, IP_B),
            arp(MAC_A, MAC_B, IP_A),
            icmpv6("2001:db8::b", 128, "::"),
            icmpv6("2001:db8:b::7", 128, "::"),
            icmpv6("2001:db8:a:100::7", 128, "::"),
            icmpv6("2001:db8::a", 136, "2001:db8::b"),
        ];
        foreign.iter().for_each(|frame| assert!(!net.passes(frame), "{frame:x?}"));
        assert!(net.passes(&icmpv6("2001:db8:a:ff::7", 128, "::")));

        net.apply(B, own("b", "10.0.0.11", Firewall { bits_per_second: 64_000, ..checked() }));
        let large = ipv4(TO_B, (IP_A, IP_B), 17, &[udp((1, 2)), vec![1; 1000]].concat());
        (0..500).for_each(|_| net.a.send(&large));
        let (of_a, of_b) = (net.dropped(A), net.dropped(B));
        // A rebuild of the table would have reset the counter.
        assert_eq!((of_a.foreign, of_a.over, of_b.foreign), (foreign.len() as u64, 0, 0));
        assert!((150..=245).contains(&of_b.over), "{of_b:?}");
    });
}

#[test]
fn ports_of_the_host_have_a_protocol() {
    assert_eq!(parse_allowed_port(" UDP/53").unwrap().to_string(), "udp/53");
    for text in ["53", "udp/0", "icmp/1", "tcp/http", ""] {
        assert!(parse_allowed_port(text).is_err(), "{text}");
    }
}

fn outgoing(action: FirewallAction, protocol: FirewallProtocol, ports: &[&str]) -> FirewallRule {
    FirewallRule {
        direction: FirewallDirection::Outgoing.into(),
        action: action.into(),
        protocol: protocol.into(),
        ports: ports.iter().map(|port| (*port).to_owned()).collect(),
        ..FirewallRule::default()
    }
}

fn guard_of_a(firewall: Firewall, assigned: AssignedInterface) -> DomainFirewall {
    DomainFirewall {
        assigned: vec![assigned],
        ..guard("52:54:00:00:00:0a", &["10.0.0.10"], firewall)
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_domain_cannot_override_provider_rules() {
    use {FirewallAction::*, FirewallProtocol::Tcp};
    in_own_network(|mut net| {
        let to_port = |port, flags| ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, port), flags));
        let rules = vec![outgoing(Accept, Tcp, &["25"]), outgoing(Drop, Tcp, &["465"])];
        let provider_rules = vec![
            outgoing(Accept, Tcp, &["465", "587"]),
            outgoing(Drop, Tcp, &["25", "465", "587"]),
        ];
        let assigned = AssignedInterface { provider_rules, ..AssignedInterface::default() };
        net.apply(A, guard_of_a(Firewall { rules, ..checked() }, assigned));
        assert!(!net.passes(&to_port(25, SYN)), "the provider's drop is final");
        assert!(!net.passes(&to_port(465, SYN)), "the provider's accept is not");
        assert!(net.passes(&to_port(587, SYN)) && net.passes(&to_port(80, SYN)));

        // The fragment ends before the flags, and the frame's padding continues the header.
        let mut fragment = ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, 25), ACK));
        (fragment[17], fragment[20]) = (28, 0x20);
        assert!(!net.passes(&fragment));
        assert_eq!(net.dropped(A).denied, 3);

        net.apply(A, guard_of_a(checked(), AssignedInterface::default()));
        assert!(net.passes(&to_port(25, SYN)));
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn an_interface_with_its_own_rules_keeps_anti_spoofing() {
    in_own_network(|mut net| {
        let from = |address| ipv4(TO_B, (address, IP_B), 6, &tcp((1000, 80), SYN));
        let shared = Firewall { outgoing: FirewallAction::Drop.into(), ..checked() };
        for firewall in [None, Some(Firewall::default()), None] {
            let is_open = firewall.is_some();
            let assigned = AssignedInterface { firewall, ..AssignedInterface::default() };
            net.apply(A, guard_of_a(shared.clone(), assigned));
            assert_eq!(net.passes(&from(IP_A)), is_open);
            assert!(!net.passes(&from(Ipv4Addr::new(192, 0, 2, 99))));
        }
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn rules_match_any_ip_protocol() {
    in_own_network(|mut net| {
        let other = outgoing(FirewallAction::Accept, FirewallProtocol::Other, &[]);
        let rules =
            ["gre", "253"].map(|name| FirewallRule { ip_protocol: name.into(), ..other.clone() });
        let firewall =
            Firewall { rules: rules.into(), outgoing: FirewallAction::Drop.into(), ..checked() };
        net.apply(A, guard_of_a(firewall, AssignedInterface::default()));
        for (protocol, passes) in [(47, true), (253, true), (50, false), (132, false)] {
            assert_eq!(
                net.passes(&ipv4(TO_B, (IP_A, IP_B), protocol, &[1; 20])),
                passes,
                "{protocol}"
            );
        }
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn dhcp_requests_that_the_agent_answers_reach_no_other_server() {
    in_own_network(|mut net| {
        let ips = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
        let request = ipv4((MAC_A, [0xff; 6]), ips, 17, &udp((68, 67)));
        for dhcp in [false, true] {
            net.apply(
                A,
                guard_of_a(
                    checked(),
                    AssignedInterface {
                        dhcp,
                        provider_rules: Vec::new(),
                        ..AssignedInterface::default()
                    },
                ),
            );
            assert_eq!(net.passes(&request), !dhcp);
        }
    });
}
