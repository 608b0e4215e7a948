//! Guests that share a public address. Guest `id` has `100.64.0.id` and 20 ports from `10000 + 100 id`.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use drover_identity::{Identity, Peer, PeerIdentity, Verified};
use drover_proto::agent::v1::nat_service_server::NatService;
use drover_proto::agent::v1::{ListNatConnectionsRequest, NatForward, NatMapping};
use drover_proto::v1::{
    Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule,
};
use etherparse::PacketBuilder;
use etherparse::checksum::Sum16BitWords;
use rustix::net::{AddressFamily, Protocol, SocketType, ipproto};
use tokio_stream::wrappers::TcpListenerStream;

use super::host_software::STATEFUL_RULE;
use super::*;
use RoutePlace::{Arriving, Leaving, Local, Remote};

pub(super) const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
pub(super) const CLIENT_OCTETS: [u8; 4] = [198, 51, 100, 1];
const CONNECTIONS_MAX: u32 = 200;

pub(super) fn nat_interface(id: u8) -> NetworkInterface {
    let addresses = vec![format!("100.64.0.{id}")];
    NetworkInterface { bridge: "dvrouted".into(), addresses, ..Default::default() }
}

impl Site {
    /// The shared address arrives at node 0.
    pub(super) fn with_nat(count: usize) -> Self {
        let site = Self::new(count);
        site.point_upstream_to(0);
        site.upstream.sh("nft 'table ip leaks { chain c { type filter hook prerouting priority 0;
            ip saddr 100.64.0.0/10 counter; }; }'");
        site
    }

    pub(super) fn nat_guest(&self, id: u8, n: usize) -> Guest {
        let guest = self.guest(id, n, nat_interface(id));
        guest.namespace.sh(&format!(
            "ip addr add 100.64.0.{id} dev eth0; ip route add default via 169.254.0.1 dev eth0 onlink"
        ));
        guest
    }

    fn check_no_leak(&self) {
        assert!(self.upstream.sh("nft list table ip leaks").contains("packets 0 "));
    }

    /// Runs the agents' tasks, which otherwise stand still, until a command succeeds on node `n`.
    fn run_agents_until(&self, n: usize, condition: &str) {
        let is_done = Arc::new(AtomicBool::new(false));
        std::thread::scope(|scope| {
            for (index, node) in self.nodes.iter().enumerate() {
                let (is_done, condition) = (is_done.clone(), condition.to_owned());
                let wait = async move {
                    let deadline = Instant::now() + 2 * ARRIVAL;
                    while !is_done.load(Ordering::Relaxed) {
                        assert!(Instant::now() < deadline, "never: {condition}");
                        tokio::time::sleep(Duration::from_millis(20)).await;
                        if index == n {
                            let output = Command::new("sh").args(["-c", &condition]).output();
                            is_done.store(output.unwrap().status.success(), Ordering::Relaxed);
                        }
                    }
                };
                scope.spawn(|| node.run(|runtime, _| runtime.block_on(wait)));
            }
        });
    }
}

impl Guest {
    pub(super) fn port(&self, offset: u16) -> SocketAddr {
        (PUBLIC, 10_000 + 100 * u16::from(self.id) + offset).into()
    }

    /// The first port leads to `tcp/22`, and the second to `udp/53`.
    pub(super) fn shared(&self, place: RoutePlace, peer: &str, via: &str) -> Route {
        let port = |offset| u32::from(self.port(offset).port());
        let mut route = self.route(place, peer, via);
        route.prefixes[0].prefix = format!("{PUBLIC}/32");
        route.nat = Some(NatMapping {
            private_address: format!("100.64.0.{}", self.id),
            public_address: PUBLIC.to_string(),
            first_port: port(0),
            last_port: port(19),
            forwards: vec![
                NatForward { udp: false, public_port: port(0), guest_port: 22 },
                NatForward { udp: true, public_port: port(1), guest_port: 53 },
            ],
            max_connections: CONNECTIONS_MAX,
            source_agent_address: format!("10.0.{peer}.2:7401"),
        });
        route
    }

    pub(super) fn udp(&self, port: u16) -> UdpSocket {
        self.namespace.run(move |_, _| UdpSocket::bind(("0.0.0.0", port)).unwrap())
    }

    /// Connects to the guest's SSH port.
    fn accept_from(&self, client: &Namespace) -> Connection {
        Connection::open(client, self.port(0), &self.namespace.listen("0.0.0.0", 22))
    }

    fn dial(&self, server: &TcpListener) -> Connection {
        let connection = Connection::open(&self.namespace, server.local_addr().unwrap(), server);
        self.check_outgoing(connection.0[1].peer_addr().unwrap());
        connection
    }

    #[track_caller]
    fn check_outgoing(&self, source: SocketAddr) {
        assert!((self.port(2)..=self.port(19)).contains(&source), "{source}");
    }

    /// The command that prints the remaining time of each outgoing connection on a line.
    fn list_connections(&self) -> String {
        let (tap, first) = (tap_name(&self.uid(), 0), self.port(0).port());
        let map = format!("out-{tap}-{PUBLIC}-{first}-{}", first + 19);
        format!("nft list map bridge drover_nat {map} | sed -n 's/.*expires //p'")
    }
}

impl Namespace {
    pub(super) fn listen(&self, address: &'static str, port: u16) -> TcpListener {
        self.run(move |_, _| TcpListener::bind((address, port)).unwrap())
    }

    /// A raw socket, which receives packets with their IP header.
    pub(super) fn raw(&self, protocol: Protocol) -> UdpSocket {
        let open =
            move || rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(protocol));
        self.run(move |_, _| open().unwrap().into())
    }

    fn serve_nat(&self) {
        self.router(async |router| {
            let listener = tokio::net::TcpListener::bind("0.0.0.0:7401").await.unwrap();
            let service = router.serve_nat(Dialer::plain());
            let server = tonic::transport::Server::builder().add_service(service);
            tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        });
    }
}

/// The client's and the server's end.
struct Connection([TcpStream; 2]);

impl Connection {
    fn open(client: &Namespace, to: SocketAddr, server: &TcpListener) -> Self {
        let client = client.run(move |_, _| TcpStream::connect_timeout(&to, ARRIVAL)).unwrap();
        Self([client, server.accept().unwrap().0])
    }

    /// Sends several full packets each way.
    fn send(&self) {
        self.0.iter().for_each(|mut end| end.write_all(&[7; 5000]).unwrap());
    }

    fn receive(&self) {
        for mut end in &self.0 {
            end.set_read_timeout(Some(ARRIVAL)).unwrap();
            end.read_exact(&mut [0; 5000]).unwrap();
        }
    }

    fn check(&self) {
        self.send();
        self.receive();
    }
}

fn receive(socket: &UdpSocket, wait: Duration) -> Option<(Vec<u8>, SocketAddr)> {
    let mut bytes = [0; 8192];
    socket.set_read_timeout(Some(wait)).unwrap();
    socket.recv_from(&mut bytes).ok().map(|(length, from)| (bytes[..length].to_vec(), from))
}

/// Sends a request and a reply, small and in fragments. Returns the source that the server saw.
#[track_caller]
pub(super) fn ask(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) -> SocketAddr {
    let deliver = |from: &UdpSocket, to, socket, bytes| {
        // Path MTU discovery may cost the first attempts.
        [NO_ARRIVAL, NO_ARRIVAL, ARRIVAL].into_iter().find_map(|wait| {
            from.send_to(&vec![7; bytes], to).unwrap();
            let mut all = std::iter::from_fn(|| receive(socket, wait));
            all.find(|(data, _)| data.len() == bytes).map(|(_, source)| source)
        })
    };
    let source = deliver(client, to, server, 10).expect("no request arrives");
    assert_eq!(deliver(server, source, client, 10), Some(to));
    assert_eq!(deliver(client, to, server, 4000), Some(source));
    assert_eq!(deliver(server, source, client, 4000), Some(to));
    source
}

#[track_caller]
fn lost(from: &UdpSocket, to: SocketAddr, socket: &UdpSocket) {
    from.send_to(b"lost", to).unwrap();
    assert!(std::iter::from_fn(|| receive(socket, NO_ARRIVAL)).all(|(data, _)| data != b"lost"));
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn guests_on_two_nodes_share_an_on_link_address() {
    let site = Site::with_nat(2);
    site.bridge_uplink(0);
    site.upstream.sh(&format!("ip route add {PUBLIC} dev n0"));
    site.nodes.iter().for_each(|node| drop(node.sh(STATEFUL_RULE)));
    let (a, b, routed) = (site.nat_guest(1, 0), site.nat_guest(2, 1), site.routed_guest(3, 1));
    let mut ingress = vec![a.shared(Local, "", ""), b.shared(Remote, "1", "")];
    ingress.iter_mut().for_each(|route| route.prefixes[0].set_announce(Upstream::OnLink));
    site.nodes[0].route(ingress);
    site.nodes[1].route(vec![b.shared(Local, "", "0"), routed.local()]);
    site.upstream
        .sh("ip route add 203.0.113.3 via 10.0.1.2; ip route add 100.64.0.0/24 via 10.0.0.2");

    let (server, client) = (site.upstream.listen(CLIENT, 80), site.upstream.socket(CLIENT));
    for guest in [&a, &b] {
        guest.dial(&server).check();
        // The tunnel's MTU must be discovered again, through a forwarded port.
        for end in [&guest.namespace, &site.upstream] {
            end.sh("ip route flush cache");
        }
        for from in [&site.upstream, &a.namespace, &b.namespace, &routed.namespace] {
            guest.accept_from(from).check();
        }
        let (own, service) = (guest.udp(5000), guest.udp(53));
        assert_eq!(ask(&client, guest.port(1), &service), client.local_addr().unwrap());
        let source = ask(&own, client.local_addr().unwrap(), &client);
        guest.check_outgoing(source);
        let other = site.upstream.socket(CLIENT);
        lost(&other, source, &own);
        assert_eq!(ask(&own, other.local_addr().unwrap(), &other), source);
    }
    for from in [&client, &b.udp(0)] {
        lost(from, ([100, 64, 0, 1], 53).into(), &a.udp(53));
    }
    for node in &site.nodes {
        let flows = "grep -E '^ipv4 .* (tcp|udp) ' /proc/thread-self/net/nf_conntrack";
        assert_eq!(node.sh(&format!("{flows} | grep -v 'dst=100.64.0.1 sport' || true")), "");
    }
    a.accept_from(&site.nodes[0]).check();
    site.check_no_leak();
}

/// Veths skip the checksums of ordinary sockets, but not those of raw ones.
#[test]
#[ignore = "needs root, for network namespaces"]
fn pings_and_icmp_errors_are_translated_with_valid_checksums() {
    let site = Site::with_nat(1);
    let (guest, private) = (site.nat_guest(1, 0), [100, 64, 0, 1]);
    site.nodes[0].route(vec![guest.shared(Local, "", "")]);
    let [inside, outside] = [&guest.namespace, &site.upstream];
    let answer = |side: &Namespace, packet: &[u8], protocol| {
        let (socket, to) = (side.raw(protocol), <[u8; 4]>::try_from(&packet[16..20]).unwrap());
        side.raw(ipproto::RAW).send_to(packet, SocketAddr::from((to, 0))).unwrap();
        receive(&socket, ARRIVAL).unwrap().0.split_off(20)
    };
    let is_valid = |bytes: &[u8]| Sum16BitWords::new().add_slice(bytes).ones_complement() == 0;
    let check_error = |side, packet: &[u8], kind: u8, ports: std::ops::Range<usize>| {
        let error = answer(side, packet, ipproto::ICMP);
        let quoted = &error[8..];
        assert!(error[0] == kind && is_valid(&error) && is_valid(&quoted[..20]), "{error:?}");
        assert_eq!((&quoted[12..20], &quoted[ports.clone()]), (&packet[12..20], &packet[ports]));
    };
    let outgoing = |hops| PacketBuilder::ipv4(private, CLIENT_OCTETS, hops);
    let incoming = || PacketBuilder::ipv4(CLIENT_OCTETS, PUBLIC.octets(), 9);

    let [mut ping, mut expiring] = [Vec::new(), Vec::new()];
    outgoing(9).icmpv4_echo_request(77, 1).write(&mut ping, b"ping").unwrap();
    let reply = answer(inside, &ping, ipproto::ICMP);
    assert!(reply[0] == 0 && is_valid(&reply) && reply[4..] == ping[24..], "{reply:?}");
    outgoing(1).icmpv4_echo_request(78, 1).write(&mut expiring, b"ping").unwrap();
    check_error(inside, &expiring, 11, 24..28);

    // Nothing listens, and a wrong checksum would get no answer.
    for (side, builder) in [
        (inside, outgoing(9).udp(5000, 9)),
        (inside, outgoing(9).udp(53, 9)),
        (outside, incoming().udp(9, guest.port(1).port())),
    ] {
        let mut packet = Vec::new();
        builder.write(&mut packet, b"data").unwrap();
        check_error(side, &packet, 3, 20..24);
        packet[26..28].fill(0);
        check_error(side, &packet, 3, 20..24);
    }
    for (side, builder, port) in [(inside, outgoing(9), 9), (outside, incoming(), 10_100)] {
        let mut packet = Vec::new();
        builder.tcp(5000, port, 1, 1000).syn().write(&mut packet, &[]).unwrap();
        let reset = answer(side, &packet, ipproto::TCP);
        assert_eq!(reset[..4], [port, 5000].map(u16::to_be_bytes).concat());
    }

    // Neither another protocol nor a truncated header passes.
    for protocol in [ipproto::GRE, ipproto::TCP, ipproto::UDP] {
        let receiver = outside.raw(protocol);
        inside.raw(protocol).send_to(b"1234", (CLIENT, 0)).unwrap();
        assert_eq!(receive(&receiver, NO_ARRIVAL), None);
    }
    site.check_no_leak();
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn connections_in_both_directions_survive_migrations() {
    let site = Site::with_nat(2);
    site.nodes.iter().for_each(Namespace::serve_nat);
    let guest = site.nat_guest(1, 0);
    let route = |n: usize, place| {
        site.nodes[n].route(vec![guest.shared(place, &(1 - n).to_string(), ["", "0"][n])]);
    };
    route(0, Local);
    let mut open = vec![guest.accept_from(&site.upstream)];
    let (own, client) = (guest.udp(0), site.upstream.socket(CLIENT));
    let source = ask(&own, client.local_addr().unwrap(), &client);
    for (from, to) in [(0, 1), (1, 0)] {
        // With 10 of 18 ports taken, some connections do not get their first choice.
        let server = site.upstream.listen(CLIENT, 0);
        open.push(guest.dial(&server));
        route(to, Arriving);
        route(from, Leaving);
        let count = format!("{} | wc -l", guest.list_connections());
        site.run_agents_until(to, &format!("[ $({count}) = {} ]", open.len()));
        let late = Vec::from_iter((0..9).map(|_| guest.dial(&server)));

        // No agent runs here. The early copy suffices for older connections, and the others wait.
        guest.move_to(to);
        open.iter().for_each(Connection::check);
        late.iter().for_each(Connection::send);
        lost(&guest.udp(0), client.local_addr().unwrap(), &client);
        assert_eq!(site.nodes[to].sh(&count).trim(), open.len().to_string());
        let held = "nft list set bridge drover_nat held";
        site.nodes[to].sh(&format!("{held} | grep -E 'expires [0-9]+s'"));

        route(from, Remote);
        site.run_agents_until(to, &format!("! {held} | grep expires"));
        late.iter().for_each(Connection::receive);
        open.extend(late);
        route(to, Local);
        assert_eq!(ask(&own, client.local_addr().unwrap(), &client), source);
    }
    let code_for = |node: &'static str| {
        let request = ListNatConnectionsRequest { domain_uid: guest.uid(), interface: 0 };
        let mut request = tonic::Request::new(request);
        let identity = Identity::node("cluster", node, "uid");
        let identity =
            PeerIdentity::Machine(Verified { identity, key: String::new(), not_after: 0 });
        request.extensions_mut().insert(Peer { address: source, identity });
        site.nodes[1].run(|runtime, agent| {
            let call = agent.router.as_ref().unwrap().nat.exports.list_nat_connections(request);
            runtime.block_on(call).err().map(|status| status.code())
        })
    };
    assert_eq!(["0", "2"].map(code_for), [None, Some(tonic::Code::PermissionDenied)]);

    // The ingress node changes, and both agents restart.
    site.point_upstream_to(1);
    site.nodes[1].route(vec![guest.shared(Remote, "0", "")]);
    site.nodes[0].route(vec![guest.shared(Local, "", "1")]);
    for (n, node) in site.nodes.iter().enumerate() {
        site.start_agent(n);
        assert_eq!(node.tick().error, "");
    }
    open.iter().for_each(Connection::check);
    assert!(!site.nodes[1].sh("nft list maps bridge").contains("map out-"));
    site.check_no_leak();
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_flood_fills_only_the_guests_own_maps_and_is_reported() {
    let site = Site::with_nat(1);
    let (node, a, b) = (&site.nodes[0], site.nat_guest(1, 0), site.nat_guest(2, 0));
    node.route(vec![a.shared(Local, "", ""), b.shared(Local, "", "")]);
    let (server, client) = (site.upstream.listen(CLIENT, 80), site.upstream.socket(CLIENT));
    let connections = |guest: &Guest| node.sh(&guest.list_connections());
    let established = a.dial(&server);
    (0..2000).for_each(|n| drop(client.send_to(b"x", a.port(n % 20))));
    assert!(connections(&a).lines().count() == 1 && connections(&a).contains('h'));
    assert_eq!(node.tick().nat_limited_domains, [""; 0]);

    for socket in (0..100).map(|_| a.udp(0)) {
        (1000..11_000).for_each(|port| drop(socket.send_to(b"x", (CLIENT, port))));
    }
    assert_eq!(connections(&a).lines().count(), CONNECTIONS_MAX as usize);
    assert_eq!(node.tick().nat_limited_domains, [a.uid()]);
    established.check();
    a.accept_from(&site.upstream).check();

    // The neighbour is unaffected. A connection that either end closes or resets expires soon.
    for (end, is_reset) in [(0, false), (1, false), (0, true), (1, true)] {
        let connection = b.dial(&server);
        connection.check();
        let mut ends = Vec::from(connection.0);
        let linger = is_reset.then_some(Duration::ZERO);
        rustix::net::sockopt::set_socket_linger(ends.remove(end), linger).unwrap();
        let error = ends[0].read(&mut [0]).err().map(|error| error.kind());
        assert_eq!(error, is_reset.then_some(ErrorKind::ConnectionReset));
    }
    assert!(!connections(&b).is_empty() && !connections(&b).contains('h'), "{}", connections(&b));

    a.namespace.sh("ip link set n0 down");
    (0..3).for_each(|_| drop(node.tick()));
    assert!(connections(&a).is_empty() && !connections(&b).is_empty());
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn firewalls_apply_and_lost_tables_fail_closed() {
    let site = Site::with_nat(1);
    let (node, guest) = (&site.nodes[0], site.nat_guest(1, 0));
    node.route(vec![guest.shared(Local, "", "")]);
    let (own, service, client) = (guest.udp(0), guest.udp(53), site.upstream.socket(CLIENT));
    let remote = client.local_addr().unwrap();
    let open = [guest.accept_from(&site.upstream), guest.dial(&site.upstream.listen(CLIENT, 80))];
    for family in ["netdev", "bridge"] {
        node.sh(&format!("nft delete table {family} drover_nat"));
        lost(&client, guest.port(1), &service);
        own.send_to(b"x", remote).unwrap();
        assert_eq!(node.tick().error, "");
        open.iter().for_each(Connection::check);
    }
    node.sh("ip link del dvrouted");
    node.tick();
    let tap = tap_name(&guest.uid(), 0);
    node.run(move |_, _| {
        attach(&tap, "dvrouted", None).and_then(|()| ioctl::set_up(&tap)).unwrap()
    });
    assert_eq!(node.tick().error, "");
    open.iter().for_each(Connection::check);

    let set = |guard: DomainFirewall| {
        let guards = [(guest.uid(), guard)].into();
        node.run(move |runtime, agent| runtime.block_on(agent.firewalls.apply(&guards)).unwrap());
    };
    let rule = |direction: FirewallDirection,
                action: FirewallAction,
                protocol: FirewallProtocol,
                port: u16| FirewallRule {
        direction: direction.into(),
        action: action.into(),
        protocol: protocol.into(),
        ports: vec![port.to_string()],
        ..Default::default()
    };
    let banned = site.upstream.socket(CLIENT);
    let port = banned.local_addr().unwrap().port();
    let provider_rules =
        vec![rule(FirewallDirection::Outgoing, FirewallAction::Drop, FirewallProtocol::Udp, port)];
    let rules =
        vec![rule(FirewallDirection::Incoming, FirewallAction::Accept, FirewallProtocol::Tcp, 22)];
    set(DomainFirewall {
        interfaces: vec![NetworkInterface { mac: guest.mac().to_string(), ..nat_interface(1) }],
        firewall: Firewall { incoming: FirewallAction::Drop.into(), rules, ..Default::default() },
        assigned: vec![AssignedInterface { provider_rules, ..Default::default() }],
        ..Default::default()
    });
    guest.accept_from(&site.upstream).check();
    let source = ask(&own, remote, &client);
    lost(&client, guest.port(1), &service);
    blocked(&own, &banned);
    guest.namespace.sh(&format!("ip addr add {PUBLIC} dev eth0"));
    lost(&guest.namespace.socket(&PUBLIC.to_string()), remote, &client);
    set(DomainFirewall::isolated());
    lost(&own, remote, &client);
    lost(&client, source, &own);
    site.check_no_leak();
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_ranges_new_holder_inherits_no_connection() {
    let site = Site::with_nat(1);
    let (node, old, new) = (&site.nodes[0], site.nat_guest(1, 0), site.nat_guest(2, 0));
    let mut invalid = new.shared(Local, "", "");
    invalid.nat.as_mut().unwrap().forwards[0].public_port = old.port(0).port().into();
    let routes = vec![invalid, old.shared(Local, "", "")];
    let status = node.router(async |router| router.set_routes(routes, &BTreeSet::new()).await);
    assert!(status.error.contains("nat.forwards"), "{}", status.error);
    let (before, after, client) = (old.udp(5000), new.udp(5000), site.upstream.socket(CLIENT));
    let remote = client.local_addr().unwrap();
    let source = ask(&before, remote, &client);

    // The old holder keeps running, as after the restore of a cluster.
    let mut route = Route { nat: old.shared(Local, "", "").nat, ..new.shared(Local, "", "") };
    route.nat.as_mut().unwrap().private_address = "100.64.0.2".into();
    let unassigned = [old.uid()].into();
    let status = node.router(async move |router| router.set_routes(vec![route], &unassigned).await);
    assert_eq!(status.error, "");
    lost(&client, source, &after);
    lost(&client, source, &before);
    lost(&before, remote, &client);
    old.check_outgoing(ask(&after, remote, &client));

    node.route(Vec::new());
    assert!(!node.sh("nft list tables").contains("drover_nat"));
    site.check_no_leak();
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn only_open_connections_take_ports_and_a_boot_ends_them() {
    let site = Site::with_nat(1);
    let (node, guest) = (&site.nodes[0], site.nat_guest(1, 0));
    // The kernel counts a removed connection for another second.
    let mut route = guest.shared(Local, "", "");
    route.nat.as_mut().unwrap().max_connections = 1000;
    node.route(vec![route]);
    let server = site.upstream.listen(CLIENT, 80);
    let began = Instant::now();
    for first_to_close in [0, 1].into_iter().flat_map(|end| [end; 100]) {
        let mut ends = Vec::from(guest.dial(&server).0);
        drop(ends.remove(first_to_close));
        assert_eq!(ends[0].read(&mut [0]).unwrap(), 0);
    }
    println!("200 connections took {:?}", began.elapsed());

    // A half-closed connection keeps its port, and still receives.
    let open = Vec::from_iter((0..18).map(|_| guest.dial(&server)));
    let [client, peer] = &open[0].0;
    client.shutdown(std::net::Shutdown::Write).unwrap();
    // The full time remains until the kernel's next tick.
    let times = node.sh(&guest.list_connections());
    let is_due = |time: &str| time.starts_with("3m5") || time.starts_with("4m ");
    assert!(times.lines().any(is_due), "{times}");
    let to = server.local_addr().unwrap();
    let refused = guest.namespace.run(move |_, _| TcpStream::connect_timeout(&to, 2 * ARRIVAL));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::HostUnreachable);
    (&*peer).write_all(b"late").unwrap();
    (&*client).read_exact(&mut [0; 4]).unwrap();
    open[1..].iter().for_each(Connection::check);

    for (starts, connections) in [(1, 18), (1, 18), (2, 0)] {
        let counts = [(guest.uid(), starts)].into();
        node.router(async move |router| router.note_boots(BootCounter::Starts, counts).await);
        assert_eq!(node.sh(&guest.list_connections()).lines().count(), connections);
    }
    site.check_no_leak();
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn full_sized_packets_pass_the_tunnel() {
    let site = Site::with_nat(2);
    let guest = site.nat_guest(1, 1);
    site.nodes[0].route(vec![guest.shared(Remote, "1", "")]);
    site.nodes[1].route(vec![guest.shared(Local, "", "0")]);
    // Like a container, the guest has an MTU of 1500, and the server gets no ICMP errors.
    let deaf = "nft 'table ip deaf { chain c { type filter hook input priority 0; ip protocol icmp drop; }; }'";
    site.upstream.sh(deaf);
    guest.dial(&site.upstream.listen(CLIENT, 80)).check();
    site.upstream.sh("nft delete table ip deaf");

    guest.namespace.sh("ip link set eth0 mtu 1450");
    let (client, service) = (site.upstream.socket(CLIENT), guest.udp(53));
    let remote = ask(&client, guest.port(1), &service);
    let (inside, mut stray) = (guest.namespace.raw(ipproto::RAW), Vec::new());
    PacketBuilder::ipv4([100, 64, 0, 1], [198, 51, 100, 99], 9)
        .udp(9, 9)
        .write(&mut stray, &[])
        .unwrap();
    // A later fragment. The kernel gives each copy another id.
    stray[4..8].copy_from_slice(&[0, 0, 0, 2]);
    for (from, to, socket) in [(&client, guest.port(1), &service), (&service, remote, &client)] {
        // Path MTU discovery may cost the first one.
        from.send_to(&[7; 1452], to).unwrap();
        receive(socket, NO_ARRIVAL);
        // Stray fragments use up the guest's allowance, which full-sized datagrams must not need.
        for _ in 0..3000 {
            inside.send_to(&stray, (CLIENT, 0)).unwrap();
        }
        for count in 0..10_000 {
            from.send_to(&[7; 1452], to).unwrap();
            assert!(receive(socket, ARRIVAL).is_some(), "datagram {count} to {to} is lost");
        }
    }

    // The second fragment overtakes the first.
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4(CLIENT_OCTETS, PUBLIC.octets(), 9);
    builder.udp(9, guest.port(1).port()).write(&mut packet, &[7; 24]).unwrap();
    for (flags, part) in [([0, 2], 36..52), ([0x20, 0], 20..36)] {
        let fragment = [&packet[..4], &[1, 1], &flags, &packet[8..20], &packet[part]].concat();
        site.upstream.raw(ipproto::RAW).send_to(&fragment, (PUBLIC, 0)).unwrap();
    }
    assert_eq!(receive(&service, ARRIVAL).unwrap().0, [7; 24]);
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_udp_socket_has_one_public_port_for_all_peers() {
    let site = Site::with_nat(1);
    let guest = site.nat_guest(1, 0);
    site.nodes[0].route(vec![guest.shared(Local, "", "")]);
    let peers = [site.upstream.socket(CLIENT), site.upstream.socket(CLIENT)];
    let sockets = Vec::from_iter((5000..5015).map(|port| guest.udp(port)));
    let source = |socket: &UdpSocket, peer: &UdpSocket| {
        socket.send_to(b"x", peer.local_addr().unwrap()).unwrap();
        receive(peer, ARRIVAL).unwrap().1
    };
    let first = Vec::from_iter(sockets.iter().map(|socket| source(socket, &peers[0])));
    for (socket, expected) in sockets.iter().zip(first).rev() {
        assert_eq!(source(socket, &peers[1]), expected);
    }
}
