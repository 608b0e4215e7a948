//! One guest tries to reach the provider's networks, and to fill the kernel's tables, while another
//! must be served.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};

use drover_proto::agent::v1::{ClosedRanges, Hosts};
use drover_proto::v1::{Firewall, FirewallProtocol, FirewallRule, SourceCheck};
use etherparse::PacketBuilder;
use rustix::net::{AddressFamily, SocketType, ipproto, socket};

use super::host_software::STATEFUL_RULE;
use super::nat::{CLIENT_OCTETS, PUBLIC, ask, nat_interface};
use super::*;
use RoutePlace::{Local, Remote};

/// More than fill the kernel's default of 4 MiB.
const DATAGRAMS: u16 = 5000;

impl Site {
    /// Gives each node the addresses of all, as the controller does.
    fn send_hosts(&self) {
        let own = |n| [format!("10.0.{n}.2"), format!("fd00:{n}::2")];
        let addresses = (0..self.nodes.len()).flat_map(own).collect();
        let hosts = Hosts { addresses, ..Hosts::default() };
        for node in &self.nodes {
            let hosts = hosts.clone();
            node.run(move |runtime, agent| runtime.block_on(agent.firewalls.set_hosts(&hosts)));
        }
    }
}

impl Namespace {
    fn apply(&self, guest: &Guest, nic: NetworkInterface, assigned: AssignedInterface) {
        let guard = DomainFirewall {
            interfaces: vec![NetworkInterface { mac: guest.mac().to_string(), ..nic }],
            assigned: vec![assigned],
            firewall: Firewall { source_check: SourceCheck::On.into(), ..Firewall::default() },
            ..DomainFirewall::default()
        };
        let guards = [(guest.uid(), guard)].into();
        self.run(move |runtime, agent| runtime.block_on(agent.firewalls.apply(&guards)).unwrap());
    }

    fn connects(&self, to: SocketAddr, wait: Duration) -> bool {
        self.run(move |_, _| TcpStream::connect_timeout(&to, wait).is_ok())
    }

    /// Sends only the first, or only the second fragment of many datagrams.
    fn send_incomplete(&self, from: Ipv4Addr, to: SocketAddr, is_first: bool) {
        let IpAddr::V4(address) = to.ip() else { unreachable!() };
        let (socket, mut packet) = (self.raw(ipproto::RAW), Vec::new());
        let builder = PacketBuilder::ipv4(from.octets(), address.octets(), 9).udp(9, to.port());
        builder.write(&mut packet, &[0; 1000]).unwrap();
        socket.set_broadcast(true).unwrap();
        packet[6..8].copy_from_slice(if is_first { &[0x20, 0] } else { &[0, 126] });
        for id in 1..=DATAGRAMS {
            packet[4..6].copy_from_slice(&(id + u16::from(is_first) * DATAGRAMS).to_be_bytes());
            socket.send_to(&packet, (address, 0)).unwrap();
        }
    }

    fn reassembly_bytes(&self) -> u64 {
        let both = "awk '/^FRAG/ { sum += $5 } END { print sum }' /proc/thread-self/net/sockstat*";
        self.sh(both).trim().parse().unwrap()
    }

    fn neighbours(&self) -> usize {
        self.sh("ip neigh show nud all").lines().count()
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn routed_and_nat_guests_open_connections_to_no_private_range_without_an_exception() {
    let site = Site::with_nat(1);
    let (node, upstream) = (&site.nodes[0], &site.upstream);
    let (routed, shared) = (site.routed_guest(1, 0), site.nat_guest(2, 0));
    node.route(vec![routed.local(), shared.shared(Local, "", "")]);
    let servers = ["10.20.0.1", "172.16.0.1", "192.168.0.1", "100.127.0.1", "fd00:20::1"];
    let listeners = servers.map(|address| {
        upstream.sh(&format!("ip addr add {address} dev lo"));
        upstream.listen(address, 2049)
    });
    let routed_nic = NetworkInterface {
        bridge: "dvrouted".into(),
        addresses: vec!["203.0.113.1".into(), "2001:db8:100:1::1".into()],
        ipv6_prefixes: vec!["2001:db8:100:1::/64".into()],
        ..NetworkInterface::default()
    };
    for (guest, nic, count) in [(&routed, routed_nic, 5), (&shared, nat_interface(2), 4)] {
        let servers = || listeners[..count].iter().map(|server| server.local_addr().unwrap());
        let close = |exceptions| {
            let closed_ranges = Some(ClosedRanges { exceptions });
            node.apply(
                guest,
                nic.clone(),
                AssignedInterface { closed_ranges, ..Default::default() },
            );
        };
        assert!(servers().all(|server| guest.namespace.connects(server, ARRIVAL)));
        close(Vec::new());
        assert!(!servers().any(|server| guest.namespace.connects(server, NO_ARRIVAL)));
        let (own, private) = (guest.udp(53), upstream.socket("10.20.0.1"));
        blocked(&own, &private);
        let (client, outside) = (guest.udp(0), upstream.socket(CLIENT));
        ask(&client, outside.local_addr().unwrap(), &outside);

        // The provider's own machines can still be clients.
        let [ssh, dns] = match count {
            5 => [22, 53].map(|port| SocketAddr::from(([203, 0, 113, 1], port))),
            _ => [guest.port(0), guest.port(1)],
        };
        let _server = guest.namespace.listen("0.0.0.0", 22);
        upstream.sh("ip route replace 203.0.113.0/24 via 10.0.0.2 src 10.20.0.1");
        assert!(upstream.connects(ssh, ARRIVAL));
        ask(&private, dns, &own);
        blocked(&own, &upstream.socket("10.20.0.1"));

        let dhcp = node.run(|_, _| UdpSocket::bind("10.0.0.2:67").unwrap());
        assert!(count == 4 || sends(&client, &dhcp, 10, ARRIVAL), "a port that the node opens");

        close(vec![FirewallRule {
            protocol: FirewallProtocol::Tcp.into(),
            ports: vec!["2049".into()],
            remotes: vec!["10.20.0.0/24".into()],
            ..FirewallRule::default()
        }]);
        let [allowed, other] = [0, 1].map(|index| listeners[index].local_addr().unwrap());
        assert!(guest.namespace.connects(allowed, ARRIVAL));
        assert!(!guest.namespace.connects(other, NO_ARRIVAL));
        blocked(&client, &private);
        close(Vec::new());
        assert!(!guest.namespace.connects(allowed, NO_ARRIVAL));
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn incomplete_datagrams_of_routed_and_nat_guests_take_no_nodes_memory() {
    let site = Site::with_nat(2);
    site.nodes.iter().for_each(|node| drop(node.sh(STATEFUL_RULE)));
    let [on_ingress, neighbour, flooder] =
        [(1, 0), (2, 1), (3, 1)].map(|(id, n)| site.nat_guest(id, n));
    let routed = site.routed_guest(4, 1);
    let [at_ingress, at_home] = [(Remote, "1", ""), (Local, "", "0")].map(|(place, peer, via)| {
        [&neighbour, &flooder].map(|guest| guest.shared(place, peer, via)).to_vec()
    });
    site.nodes[0].route([at_ingress, vec![on_ingress.shared(Local, "", "")]].concat());
    site.nodes[1].route([at_home, vec![routed.local()]].concat());
    site.upstream.sh("ip route add 203.0.113.4 via 10.0.1.2");
    site.send_hosts();
    let client = site.upstream.socket(CLIENT);
    let others_are_served = || {
        for guest in [&on_ingress, &neighbour] {
            ask(&client, guest.port(1), &guest.udp(53));
            ask(&guest.udp(0), client.local_addr().unwrap(), &client);
        }
    };
    others_are_served();

    // The gateway, both nodes, their subnets, and the outside.
    let places =
        ["169.254.0.1", "10.0.0.2", "10.0.1.2", "10.0.1.255", "224.0.0.1", "198.51.100.99"];
    for (guest, own) in [(&flooder, [100, 64, 0, 3]), (&routed, [203, 0, 113, 4])] {
        for (place, is_first) in places.iter().flat_map(|place| [(place, true), (place, false)]) {
            let to = SocketAddr::new(place.parse().unwrap(), 9);
            guest.namespace.send_incomplete(own.into(), to, is_first);
            let used = site.nodes.iter().map(Namespace::reassembly_bytes).sum::<u64>();
            assert_eq!(used, 0, "from {own:?} to {to}");
        }
    }
    others_are_served();

    // Only a later fragment for a shared address must wait for its first, wherever it comes from.
    let (start, to) = (Instant::now(), flooder.port(1));
    for is_first in [true, false] {
        flooder.namespace.send_incomplete([100, 64, 0, 3].into(), to, is_first);
        routed.namespace.send_incomplete([203, 0, 113, 4].into(), to, is_first);
        site.upstream.send_incomplete([198, 51, 100, 9].into(), to, is_first);
    }
    let used = site.nodes[0].reassembly_bytes();
    assert!(used < (1 + start.elapsed().as_secs()) * (20 << 20), "{used}");
    others_are_served();
    let (service, mut packet) = (on_ingress.udp(53), Vec::new());
    let builder = PacketBuilder::ipv4(CLIENT_OCTETS, PUBLIC.octets(), 9);
    builder.udp(9, on_ingress.port(1).port()).write(&mut packet, &[7; 24]).unwrap();
    let is_reassembled = (1..100).any(|id| {
        for (flags, part) in [([0, 2], 36..52), ([0x20, 0], 20..36)] {
            let fragment =
                [&packet[..4], &[99, id], &flags, &packet[8..20], &packet[part]].concat();
            site.upstream.raw(ipproto::RAW).send_to(&fragment, (PUBLIC, 0)).unwrap();
        }
        service.set_read_timeout(Some(NO_ARRIVAL)).unwrap();
        service.recv(&mut [0; 99]).is_ok()
    });
    assert!(is_reassembled, "another sender's fragments still pass out of order");
}

/// The second node has no guest, so only its own rules protect it.
#[test]
#[ignore = "needs root, for network namespaces"]
fn a_bridged_guest_has_a_small_share_of_every_nodes_memory_neighbours_and_conntrack() {
    let site = Site::new(2);
    site.nodes[0].link("eth1", &site.nodes[1], "eth1");
    for (n, node) in site.nodes.iter().enumerate() {
        node.sh(&format!(
            "ip link add br0 address 02:00:00:00:00:0{n} up type bridge mcast_snooping 0
             ip link set eth1 master br0; ip addr add 192.0.2.10{n}/24 dev br0
             ip addr add fe80::f{n}/64 dev br0; {STATEFUL_RULE}"
        ));
    }
    let [flooder, neighbour] = [1, 2].map(|id| {
        let nic = NetworkInterface {
            bridge: "br0".into(),
            addresses: vec![format!("192.0.2.{id}")],
            ..NetworkInterface::default()
        };
        let guest = site.guest(id, 0, nic.clone());
        site.nodes[0].apply(&guest, nic, AssignedInterface::default());
        guest.namespace.sh("ip link del n1");
        guest.namespace.sh(&format!("ip addr add 192.0.2.{id}/24 dev eth0"));
        guest
    });
    let addresses = ["192.0.2.100", "192.0.2.101", "fe80::f0", "fe80::f1"].map(String::from).into();
    let hosts = Hosts { addresses, ..Hosts::default() };
    for node in &site.nodes {
        let hosts = hosts.clone();
        node.run(move |runtime, agent| {
            runtime.block_on(agent.firewalls.set_hosts(&hosts));
            runtime.block_on(agent.firewalls.refresh());
        });
    }
    let (own, other) =
        (flooder.namespace.socket("192.0.2.1"), neighbour.namespace.socket("192.0.2.2"));
    exchange(&own, &other);
    // The neighbour receives the broadcasts too, and its own kernel is not the subject here.
    neighbour.namespace.sh("echo 268435456 >/proc/sys/net/ipv4/ipfrag_high_thresh");
    let start = Instant::now();

    for n in [0, 1] {
        flooder.namespace.sh(&format!(
            "ip neigh replace 192.0.2.99 dev eth0 lladdr 02:00:00:00:00:0{n}
             ip route replace default via 192.0.2.99"
        ));
        for place in [&format!("192.0.2.10{n}"), "192.0.2.255", "224.0.0.1", "198.51.100.99"] {
            let to = SocketAddr::new(place.parse().unwrap(), 9);
            flooder.namespace.send_incomplete([192, 0, 2, 1].into(), to, true);
            assert!(site.nodes[n].reassembly_bytes() < 2 << 20, "{to}");
        }

        let (mac, node_mac) = (flooder.mac().bytes(), [2, 0, 0, 0, 0, n as u8]);
        let target = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xf0 + n as u16).octets();
        let frames = (0..DATAGRAMS).flat_map(|count| {
            let [mut solicitation, mut ping] = [Vec::new(), Vec::new()];
            let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 0, 0, count).octets();
            let builder = PacketBuilder::ethernet2(mac, node_mac).ipv6(source, target, 255);
            let body = [&target[..], &[1, 1], &mac].concat();
            builder.icmpv6_raw(135, 0, [0; 4]).write(&mut solicitation, &body).unwrap();
            let builder = PacketBuilder::ethernet2(mac, node_mac);
            let builder = builder.ipv4([192, 0, 2, 1], [192, 0, 2, 100 + n as u8], 9);
            builder.icmpv4_echo_request(count, 1).write(&mut ping, &[]).unwrap();
            [solicitation, ping]
        });
        let frames = Vec::from_iter(frames);
        // One socket, because closing one takes milliseconds.
        flooder.namespace.run(move |_, _| {
            let socket = socket(AddressFamily::PACKET, SocketType::RAW, None).unwrap();
            packet::bind(&socket, "n0", 0).unwrap();
            let socket = UdpSocket::from(socket);
            frames.iter().for_each(|frame| drop(socket.send(frame)));
        });
        let (node, seconds) = (&site.nodes[n], start.elapsed().as_secs() as usize + 1);
        assert!(node.neighbours() < 100, "{}", node.neighbours());
        let tracked = node.sh("grep -c icmp /proc/thread-self/net/nf_conntrack || true");
        assert!(tracked.trim().parse::<usize>().unwrap() <= 200 + 200 * seconds, "{tracked}");
        exchange(&node.socket(&format!("192.0.2.10{n}")), &other);
    }
    // Guests' fragments for each other have no limit.
    assert!((0..500).all(|_| sends(&own, &other, 2000, ARRIVAL)));
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_routed_guest_makes_its_node_resolve_few_neighbours() {
    let site = Site::new(1);
    let node = &site.nodes[0];
    node.sh("ip addr add 198.18.0.2/16 dev eth0; ip addr add 2001:db8:5::2/64 dev eth0");
    site.upstream.sh("ip addr add 198.18.0.1/16 dev n0; ip addr add 2001:db8:5::1/64 dev n0");
    site.point_upstream_to(0);
    let (scanner, neighbour) = (site.routed_guest(1, 0), site.routed_guest(2, 0));
    node.route(vec![scanner.local(), neighbour.local()]);
    let is_reachable = scanner.connect(&site);
    let start = Instant::now();
    for own in ["2001:db8:100:1::1", "203.0.113.1"] {
        let socket = scanner.namespace.socket(own);
        socket.set_nonblocking(true).unwrap();
        for count in 1000..1000 + DATAGRAMS {
            let [high, low] = count.to_be_bytes();
            let to = match own.contains(':') {
                true => IpAddr::from([0x2001, 0xdb8, 5, 0, 0, 0, 0, count]),
                false => IpAddr::from([198, 18, high, low]),
            };
            drop(socket.send_to(b"x", (to, 9)));
        }
    }
    // Each solicitation's multicast address takes an entry too.
    let bound = 300 + 40 * (start.elapsed().as_secs() as usize + 1);
    assert!((100..bound).contains(&node.neighbours()), "{}", node.neighbours());
    is_reachable();
    for (own, peer) in [("203.0.113.2", "198.18.0.1"), ("2001:db8:100:2::1", "2001:db8:5::1")] {
        exchange(&neighbour.namespace.socket(own), &site.upstream.socket(peer));
    }
}
