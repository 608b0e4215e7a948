//! Real packets through nodes, guests and an upstream router, each in a network namespace.
//!
//! A guest has a veth to every node in place of a tap, and uses one of them at a time. The upstream
//! router has a link to each node, and drops packets whose source it does not route to that link.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::mpsc;

use drover_proto::agent::v1::{AssignedInterface, Overlay, RoutedPrefix, TunnelEndpoint};
use drover_proto::v1::NetworkInterface;
use drover_types::MacAddress;
use drover_vmm_api::announce::frames;
use tokio::runtime::Runtime;

use super::*;
use crate::net::firewall::{DomainFirewall, Firewalls, parse_allowed_port};
use crate::net::tests::own_network;
use crate::net::{attach, ioctl, tap_name};

mod host_software;
mod nat;
mod tenants;

const CLIENT: &str = "198.51.100.1";
const CLIENT6: &str = "2001:db8:c::1";
const ARRIVAL: Duration = Duration::from_secs(10);
/// The kernel delivers a packet through veths within the call that sends it, once it knows the
/// neighbours.
const NO_ARRIVAL: Duration = Duration::from_millis(150);

#[derive(Default)]
struct Agent {
    router: Option<Router>,
    firewalls: Firewalls,
}

type Work = Box<dyn FnOnce(&Runtime, &mut Agent) + Send>;

/// A thread in a network namespace of its own.
struct Namespace {
    work: mpsc::SyncSender<Work>,
    thread_id: i32,
}

impl Namespace {
    fn new() -> Self {
        let ((work, queue), (started, thread_id)) =
            (mpsc::sync_channel::<Work>(1), mpsc::sync_channel(1));
        std::thread::spawn(move || {
            own_network();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let (runtime, mut agent) = (runtime.unwrap(), Agent::default());
            started.send(rustix::thread::gettid().as_raw_nonzero().get()).unwrap();
            queue.into_iter().for_each(|work| work(&runtime, &mut agent));
        });
        let namespace = Self { work, thread_id: thread_id.recv().unwrap() };
        namespace.sh("ip link set lo up; echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad");
        namespace
    }

    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Runtime, &mut Agent) -> T + Send + 'static,
    ) -> T {
        let (done, result) = mpsc::sync_channel(1);
        self.work
            .send(Box::new(move |runtime, agent| drop(done.send(work(runtime, agent)))))
            .unwrap();
        result.recv().unwrap()
    }

    fn sh(&self, script: &str) -> String {
        let own = script.to_owned();
        let output = self.run(move |_, _| Command::new("sh").args(["-ec", &own]).output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn link(&self, name: &str, other: &Self, other_name: &str) {
        let id = other.thread_id;
        self.sh(&format!("ip link add {name} up type veth peer name {other_name} netns {id}"));
        other.sh(&format!("ip link set {other_name} up"));
    }

    fn socket(&self, address: &str) -> UdpSocket {
        let address: IpAddr = address.parse().unwrap();
        self.run(move |_, _| UdpSocket::bind((address, 0)).unwrap())
    }

    /// Runs the node's router, and returns its status.
    fn router(&self, work: impl AsyncFnOnce(&mut Router) + Send + 'static) -> RoutingStatus {
        self.run(|runtime, agent| {
            let router = agent.router.as_mut().unwrap();
            runtime.block_on(work(router));
            router.status().borrow().clone()
        })
    }

    fn route(&self, routes: Vec<Route>) {
        let status = self.router(async |router| router.set_routes(routes, &BTreeSet::new()).await);
        assert_eq!(status.error, "");
    }

    fn tick(&self) -> RoutingStatus {
        self.router(async |router| {
            router.doubt_tables();
            router.tick().await;
        })
    }
}

fn sends(from: &UdpSocket, to: &UdpSocket, bytes: usize, wait: Duration) -> bool {
    from.send_to(&vec![7; bytes], to.local_addr().unwrap()).unwrap();
    to.set_read_timeout(Some(wait)).unwrap();
    // A late packet of another size is skipped.
    std::iter::from_fn(|| to.recv(&mut [0; 2048]).ok()).any(|length| length == bytes)
}

/// No small packet is lost in either direction. One that fills an MTU of 1500 may be, to path MTU
/// discovery.
#[track_caller]
fn exchange(one: &UdpSocket, other: &UdpSocket) {
    let bytes = if one.local_addr().unwrap().is_ipv4() { 1472 } else { 1452 };
    for (from, to, direction) in [(one, other, "arrives"), (other, one, "returns")] {
        assert!(sends(from, to, 10, ARRIVAL), "nothing {direction}");
        let is_delivered = sends(from, to, bytes, NO_ARRIVAL) || sends(from, to, bytes, ARRIVAL);
        assert!(is_delivered, "no large packet {direction}");
    }
}

#[track_caller]
fn blocked(from: &UdpSocket, to: &UdpSocket) {
    assert!(!sends(from, to, 10, NO_ARRIVAL));
}

struct Site {
    upstream: Namespace,
    nodes: Vec<Namespace>,
    dir: tempfile::TempDir,
}

impl Site {
    /// Node `n` is called `n`, and has the address `10.0.n.2`.
    fn new(count: usize) -> Self {
        let upstream = Namespace::new();
        upstream.sh(&format!(
            "ip addr add {CLIENT} dev lo; ip addr add {CLIENT6} dev lo; cd /proc/sys/net
             echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding ipv4/conf/default/rp_filter
             nft 'table ip6 t {{ chain c {{ type filter hook prerouting priority 0;
                 ip6 saddr 2001:db8:100::/48 fib saddr . iif oif missing drop; }}; }}'"
        ));
        let nodes = (0..count).map(|_| Namespace::new()).collect();
        let site = Self { upstream, nodes, dir: tempfile::tempdir().unwrap() };
        for (n, node) in site.nodes.iter().enumerate() {
            node.link("eth0", &site.upstream, &format!("n{n}"));
            site.upstream.sh(&format!(
                "ip addr add 10.0.{n}.1/24 dev n{n}; ip addr add fd00:{n}::1/64 dev n{n}"
            ));
            node.sh(&format!(
                "ip addr add 10.0.{n}.2/24 dev eth0; ip route add default via 10.0.{n}.1
                 ip addr add fd00:{n}::2/64 dev eth0; ip route add default via fd00:{n}::1"
            ));
            site.start_agent(n);
            node.tick();
            let endpoint =
                |n| TunnelEndpoint { address: format!("10.0.{n}.2"), ..Default::default() };
            let others = (0..count).filter(|other| *other != n);
            let nodes = others.map(|other| (other.to_string(), endpoint(other))).collect();
            let peers = Peers { nodes };
            assert_eq!(node.router(async |router| router.set_peers(peers).await).error, "");
        }
        site
    }

    fn start_agent(&self, n: usize) {
        self.start_agent_with(n, &["eth0".into()]);
    }

    fn start_agent_with(&self, n: usize, uplinks: &[String]) {
        let config = RoutingConfig {
            uplinks: uplinks.to_vec(),
            management_networks: vec!["10.9.0.0/16".parse().unwrap()],
            tunnel_address: [10, 0, n as u8, 2].into(),
            wireguard_key: None,
            state_file: self.dir.path().join(n.to_string()),
        };
        self.nodes[n].run(|_, agent| {
            let firewalls = Firewalls::new("br0", &[parse_allowed_port("udp/67").unwrap()], true)
                .with_uplinks(&config.uplinks);
            *agent = Agent { router: Some(Router::new(config)), firewalls };
        });
    }

    /// Replaces the node's `eth0` with a bridge of that name.
    fn bridge_uplink(&self, n: usize) {
        self.nodes[n].sh(&format!(
            "mac=$(cat /sys/class/net/eth0/address); ip addr flush eth0; ip link set eth0 down
             ip link set eth0 name port0 up; ip link add eth0 address $mac up type bridge mcast_snooping 0
             ip link set port0 master eth0
             ip addr add 10.0.{n}.2/24 dev eth0; ip route add default via 10.0.{n}.1
             ip addr add fd00:{n}::2/64 dev eth0; ip route add default via fd00:{n}::1
             until grep -qx up /sys/class/net/eth0/operstate; do sleep 0.02; done"
        ));
    }

    fn point_upstream_to(&self, n: usize) {
        self.upstream.sh(&format!(
            "ip route replace 203.0.113.0/24 via 10.0.{n}.2; ip route replace 2001:db8:100::/48 via fd00:{n}::2"
        ));
    }

    /// A guest on node `n` with `203.0.113.{id}`, and two addresses in `2001:db8:100:{id}::/64`.
    fn routed_guest(&self, id: u8, n: usize) -> Guest {
        let guest = self.guest(
            id,
            n,
            NetworkInterface {
                bridge: "dvrouted".into(),
                addresses: vec![format!("203.0.113.{id}"), format!("2001:db8:100:{id}::1")],
                ipv6_prefixes: vec![format!("2001:db8:100:{id}::/64")],
                ipv6_gateway: "fe80::1".into(),
                ..NetworkInterface::default()
            },
        );
        guest.namespace.sh(&format!(
            "ip addr add 203.0.113.{id} dev eth0; ip route add default via 169.254.0.1 dev eth0 onlink
             for host in 1 beef; do ip addr add 2001:db8:100:{id}::$host/64 dev eth0; done
             ip route add default via fe80::1 dev eth0"
        ));
        guest
    }

    fn guest(&self, id: u8, n: usize, nic: NetworkInterface) -> Guest {
        let guest = Guest { namespace: Namespace::new(), id };
        let nic = NetworkInterface { mac: guest.mac().to_string(), ..nic };
        guest
            .namespace
            .sh(&format!("ip link add eth0 address {} up type bridge mcast_snooping 0", nic.mac));
        for (n, node) in self.nodes.iter().enumerate() {
            let (uid, nic, tap) = (guest.uid(), nic.clone(), tap_name(&guest.uid(), 0));
            node.link(&tap, &guest.namespace, &format!("n{n}"));
            guest.namespace.sh(&format!("echo 1 >/proc/sys/net/ipv6/conf/n{n}/disable_ipv6"));
            node.run(move |runtime, agent| {
                let floating_addresses = vec!["203.0.113.200".into()];
                let assigned = vec![AssignedInterface { floating_addresses, ..Default::default() }];
                let guard = DomainFirewall {
                    interfaces: vec![nic.clone()],
                    assigned,
                    ..Default::default()
                };
                runtime.block_on(agent.firewalls.apply(&[(uid, guard)].into())).unwrap();
                crate::net::disable_ipv6(&tap);
                attach(&tap, &nic.bridge, None).and_then(|()| ioctl::set_up(&tap)).unwrap();
            });
            node.sh(&format!(
                "until grep -qx 3 /sys/class/net/{}/brport/state; do sleep 0.02; done",
                tap_name(&guest.uid(), 0)
            ));
        }
        guest.move_to(n);
        guest
    }
}

struct Guest {
    namespace: Namespace,
    id: u8,
}

impl Guest {
    fn uid(&self) -> String {
        format!("000000{:02x}-6c6f-4d3b-8f1e-0c6f7a9b2d11", self.id)
    }

    fn mac(&self) -> MacAddress {
        MacAddress::from_bytes([0x52, 0x54, 0, 0, 0, self.id])
    }

    /// Does what a VMM does at the end of a migration.
    fn move_to(&self, n: usize) {
        self.namespace.sh(&format!(
            "for port in $(ls /sys/class/net/eth0/brif); do ip link set $port nomaster; done
             ip link set n{n} master eth0
             until grep -qx up /sys/class/net/eth0/operstate; do sleep 0.02; done"
        ));
        let rarp = frames(self.mac(), &[]).remove(0);
        self.namespace.run(move |_, _| packet::send(&format!("n{n}"), &rarp).unwrap());
    }

    fn route(&self, place: RoutePlace, peer: &str, via: &str) -> Route {
        let prefixes =
            [format!("203.0.113.{}/32", self.id), format!("2001:db8:100:{}::/64", self.id)];
        Route {
            domain_uid: self.uid(),
            mac: self.mac().to_string(),
            place: place.into(),
            peer: peer.into(),
            prefixes: prefixes
                .map(|prefix| RoutedPrefix {
                    prefix,
                    via: via.into(),
                    held_since_seconds: 100,
                    announce: 0,
                })
                .into(),
            ..Route::default()
        }
    }

    fn local(&self) -> Route {
        self.route(RoutePlace::Local, "", "")
    }

    /// Returns a check that the client and this guest reach each other in both IP versions.
    fn connect(&self, site: &Site) -> impl Fn() + use<> {
        let own = [format!("203.0.113.{}", self.id), format!("2001:db8:100:{}::beef", self.id)];
        let pairs = [(CLIENT, &own[0]), (CLIENT6, &own[1])]
            .map(|(client, own)| (site.upstream.socket(client), self.namespace.socket(own)));
        move || pairs.iter().for_each(|(client, own)| exchange(client, own))
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn routed_guests_reach_the_uplink_and_each_other_and_nothing_else() {
    let site = Site::new(1);
    let (node, management) = (&site.nodes[0], Namespace::new());
    node.link("mgmt0", &management, "eth0");
    node.sh("ip addr add 10.8.0.1/24 dev mgmt0");
    management.sh("ip addr add 10.8.0.2/24 dev eth0; ip route add default via 10.8.0.1");
    site.point_upstream_to(0);
    site.upstream.sh("ip addr add 10.9.0.1 dev lo; ip route add 10.8.0.0/24 via 10.0.0.2");
    let (a, b) = (site.routed_guest(1, 0), site.routed_guest(2, 0));
    let mut with_floating = a.local();
    with_floating
        .prefixes
        .push(RoutedPrefix { prefix: "203.0.113.200/32".into(), ..Default::default() });
    node.route(vec![with_floating, b.local()]);
    a.connect(&site)();
    let (own, client) = (a.namespace.socket("203.0.113.1"), site.upstream.socket(CLIENT));
    exchange(&own, &b.namespace.socket("203.0.113.2"));
    exchange(&a.namespace.socket("2001:db8:100:1::1"), &b.namespace.socket("2001:db8:100:2::1"));
    a.namespace.sh("ip addr add 203.0.113.200 dev eth0");
    exchange(&client, &a.namespace.socket("203.0.113.200"));
    assert_eq!(site.upstream.sh("ip neigh | grep -c 52:54:00 || true").trim(), "0");

    for (namespace, address) in
        [(&management, "10.8.0.2"), (&site.upstream, "10.9.0.1"), (node, "10.0.0.2")]
    {
        blocked(&own, &namespace.socket(address));
    }
    blocked(&client, &management.socket("10.8.0.2"));
    a.namespace.sh("ip addr add 203.0.113.2 dev eth0; ip addr add 2001:db8:100:2::5/128 dev eth0");
    blocked(&a.namespace.socket("203.0.113.2"), &client);
    blocked(&a.namespace.socket("2001:db8:100:2::5"), &site.upstream.socket(CLIENT6));

    // An imported guest keeps its subnet mask and its gateway.
    b.namespace.sh("ip -4 addr flush eth0; ip addr add 203.0.113.2/24 dev eth0; ip route add default via 203.0.113.254");
    b.connect(&site)();
    exchange(&b.namespace.socket("203.0.113.2"), &site.upstream.socket(CLIENT));
    // A packet for an unassigned address is not sent back.
    client.send_to(b"x", "203.0.113.99:9").unwrap();
    assert!(
        node.sh("nft list chain inet drover_routing forward")
            .contains("\"eth0\" counter packets 2 ")
    );

    // Forwarding stays on without the flag, and so does its filter.
    site.start_agent_with(0, &[]);
    node.sh("nft flush ruleset");
    assert!(node.tick().error.contains("no --uplink"));
    blocked(&client, &management.socket("10.8.0.2"));
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn an_uplink_can_be_a_bridge() {
    let site = Site::new(2);
    let (gateway, other) = (&site.nodes[0], Namespace::new());
    gateway.link("lan0", &other, "eth0");
    other.sh("ip addr add 10.8.0.2/24 dev eth0; ip route add default via 10.8.0.1");
    gateway.sh("ip addr add 10.8.0.1/24 dev lan0");
    site.bridge_uplink(0);
    site.point_upstream_to(0);
    site.upstream.sh("ip route add 10.8.0.0/24 via 10.0.0.2");
    let guest = site.routed_guest(1, 1);
    // A domain that was left on a dead node is no error of this one.
    let stranded = Guest { namespace: Namespace::new(), id: 2 }.route(RoutePlace::Remote, "9", "");
    gateway.route(vec![guest.route(RoutePlace::Remote, "1", ""), stranded]);
    site.nodes[1].route(vec![guest.route(RoutePlace::Local, "", "0")]);
    guest.connect(&site)();
    blocked(&site.upstream.socket(CLIENT), &other.socket("10.8.0.2"));
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn traffic_follows_a_migration_and_the_upstream_switch_without_an_agent() {
    let site = Site::new(3);
    let [source, destination, third] = &site.nodes[..] else { unreachable!() };
    site.point_upstream_to(0);
    let guest = site.routed_guest(1, 0);
    source.route(vec![guest.local()]);
    let is_reachable = guest.connect(&site);
    is_reachable();

    destination.route(vec![guest.route(RoutePlace::Arriving, "0", "0")]);
    source.route(vec![guest.route(RoutePlace::Leaving, "1", "")]);
    is_reachable();
    // The first attempt is aborted. An agent that restarts leaves the guest where it is.
    for n in [1, 0, 1] {
        guest.move_to(n);
        is_reachable();
        site.start_agent(0);
        assert_eq!([source.tick().error, destination.tick().error], ["", ""]);
        is_reachable();
    }
    destination.route(vec![guest.route(RoutePlace::Local, "", "0")]);
    source.route(vec![guest.route(RoutePlace::Remote, "1", "")]);
    is_reachable();

    // The guest moves on before the first node has learned of it.
    third.route(vec![guest.route(RoutePlace::Arriving, "1", "0")]);
    destination.route(vec![guest.route(RoutePlace::Leaving, "2", "0")]);
    guest.move_to(2);
    is_reachable();
    third.route(vec![guest.route(RoutePlace::Local, "", "0")]);
    source.route(vec![Route { quiet_seconds: 3, ..guest.route(RoutePlace::Remote, "2", "") }]);
    destination.route(Vec::new());
    source.router(async |router| {
        router.waiting.values_mut().for_each(|(_, since)| *since -= ARRIVAL)
    });
    is_reachable();
    assert_eq!(source.tick().quiet_domains, [""; 0]);

    site.point_upstream_to(2);
    let deadline = Instant::now() + 2 * ARRIVAL;
    while source.tick().quiet_domains != [guest.uid()] {
        assert!(Instant::now() < deadline, "the forwarding never becomes quiet");
        is_reachable();
        std::thread::sleep(Duration::from_millis(200));
    }
    source.route(Vec::new());
    is_reachable();
    assert_eq!(source.sh("ip route show proto 74; ip neigh show nud permanent; bridge fdb | grep -e sticky -e dst || true"), "");
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn addresses_are_announced_and_everything_is_repaired() {
    let site = Site::new(1);
    let (node, guest) = (&site.nodes[0], site.routed_guest(1, 0));
    let announced = |upstream: Upstream, epoch| {
        let mut route = Route { epoch, ..guest.local() };
        route.prefixes[1].prefix = "2001:db8:100:1::beef/128".into();
        route.prefixes.iter_mut().for_each(|prefix| prefix.set_announce(upstream));
        node.route(vec![route]);
        node.sh("ip route show table 7400; ip -6 route show table 7400")
    };
    announced(Upstream::Bgp, 1);
    let table = announced(Upstream::Bgp, 2);
    assert!(
        table.lines().count() == 2 && table.matches("metric 3999999898").count() == 2,
        "{table}"
    );
    assert_eq!(announced(Upstream::OnLink, 2), "");
    site.upstream.sh("ip route add 203.0.113.0/24 dev n0; ip route add 2001:db8:100::/48 dev n0");
    let is_reachable = guest.connect(&site);
    is_reachable();

    let tap = tap_name(&guest.uid(), 0);
    node.sh("ip link del dvrouted; ip link del dvx1; ip neigh flush proxy; nft flush ruleset");
    site.upstream.sh("ip neigh flush all");
    assert_eq!(node.tick().error, "");
    node.run(move |_, _| {
        attach(&tap, "dvrouted", None).and_then(|()| ioctl::set_up(&tap)).unwrap()
    });
    node.sh(&format!(
        "until grep -qx 3 /sys/class/net/{}/brport/state; do sleep 0.02; done",
        tap_name(&guest.uid(), 0)
    ));
    assert_eq!(node.tick().error, "");
    is_reachable();
    assert!(node.sh("nft list tables").contains("inet drover_routing"));
    // udev leaves an address alone if its type is "set".
    assert_eq!(node.sh("cat /sys/class/net/dvrouted/addr_assign_type"), "3\n");
    node.sh("ip link set dvrouted address 72:00:00:00:00:01");
    node.tick();
    is_reachable();
    node.sh("ip link set eth0 down; ip link set eth0 name eth1");
    assert_eq!(node.tick().error, "uplink eth0 does not exist");
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn private_networks_with_equal_subnets_stay_apart() {
    let site = Site::new(3);
    for (n, node) in site.nodes.iter().enumerate() {
        let nodes =
            Vec::from_iter((0..3).filter(|other| *other != n).map(|other| other.to_string()));
        let overlays =
            [7, 8].map(|vni| Overlay { vni, encrypted: false, nodes: nodes.clone() }).into();
        assert_eq!(
            node.router(async |router| router.set_overlays(Overlays { overlays }).await).error,
            ""
        );
    }
    // The first address is also that of a node.
    let guests = [
        (1, 7, 0, "10.0.0.2"),
        (2, 7, 1, "10.0.0.3"),
        (3, 8, 0, "10.0.0.2"),
        (4, 8, 2, "10.0.0.3"),
    ];
    let guests = guests.map(|(id, vni, n, address)| {
        let nic = NetworkInterface {
            bridge: format!("dvp{vni}"),
            addresses: vec![address.into()],
            ..Default::default()
        };
        let guest = site.guest(id, n, nic);
        guest
            .namespace
            .sh(&format!("ip link set eth0 mtu 1450; ip addr add {address}/24 dev eth0"));
        let socket = guest.namespace.run(move |_, _| UdpSocket::bind((address, 9)).unwrap());
        (guest, socket)
    });
    let [(_, a1), (moving, a2), (_, b1), (_, b2)] = &guests;
    for n in [1, 2, 0] {
        moving.move_to(n);
        for (from, to, other) in [(a1, a2, b2), (a2, a1, b1), (b1, b2, a2)] {
            assert!(sends(from, to, 1422, ARRIVAL));
            other.set_nonblocking(true).unwrap();
            assert!(other.recv(&mut [0; 8]).is_err());
            other.set_nonblocking(false).unwrap();
        }
    }
    // A guest reaches neither its node nor the uplink, even with the bridge's MAC address.
    let mac = site.nodes[0].sh("cat /sys/class/net/dvp7/address");
    moving.namespace.sh(&format!(
        "ip neigh add 10.0.0.9 dev eth0 lladdr {}; ip route add default via 10.0.0.9",
        mac.trim()
    ));
    blocked(a2, &site.upstream.socket(CLIENT));
    // Only nodes may send into a tunnel.
    site.upstream
        .socket(CLIENT)
        .send_to(&[8, 0, 0, 0, 0, 0, 7, 0], ("10.0.0.2", VXLAN_PORT))
        .unwrap();
    assert!(
        site.nodes[0]
            .sh("nft list chain inet drover_routing input")
            .contains("7411 } counter packets 1 ")
    );

    // Frames for an unknown address would be copied to every node.
    moving.namespace.sh("ip neigh add 10.0.0.8 dev eth0 lladdr 52:54:00:00:00:99");
    let received = || {
        let count = site.nodes[2].sh("cat /sys/class/net/dvx7/statistics/rx_packets");
        count.trim().parse::<f64>().unwrap()
    };
    let (before, start) = (received(), Instant::now());
    (0..3000).for_each(|_| drop(a2.send_to(b"x", "10.0.0.8:9")));
    let copies = received() - before;
    assert!(
        copies > 0.0 && copies < start.elapsed().as_secs_f64().mul_add(200.0, 420.0),
        "{copies}"
    );
    assert!(sends(a2, a1, 10, ARRIVAL));

    // A network that the controller omits stays until its taps are gone.
    let node = &site.nodes[0];
    node.router(async |router| router.set_overlays(Overlays::default()).await);
    assert!(sends(b1, b2, 10, ARRIVAL));
    node.sh("for tap in $(ls /sys/class/net/dvp8/brif | grep -e -0); do ip link del $tap; done");
    node.tick();
    assert_eq!(node.sh("ls /sys/class/net | grep -e dvp -e dvx"), "dvp7\ndvx1\ndvx7\n");
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn an_isolated_guest_migrates_unreachable_and_is_reachable_when_the_isolation_ends() {
    let site = Site::new(2);
    for (n, node) in site.nodes.iter().enumerate() {
        let overlays = vec![Overlay { vni: 7, encrypted: false, nodes: vec![(1 - n).to_string()] }];
        node.router(async |router| router.set_overlays(Overlays { overlays }).await);
    }
    let [(private, inside), (neighbour, other)] = [2, 3].map(|id| {
        let address = format!("10.7.0.{id}");
        let addresses = vec![address.clone()];
        let nic = NetworkInterface { bridge: "dvp7".into(), addresses, ..Default::default() };
        let guest = site.guest(id, 0, nic);
        guest.namespace.sh(&format!("ip addr add {address}/24 dev eth0"));
        let socket = guest.namespace.socket(&address);
        (guest, socket)
    });
    site.point_upstream_to(0);
    let routed = site.routed_guest(1, 0);
    site.nodes[0].route(vec![routed.local()]);
    let (own, client) = (routed.namespace.socket("203.0.113.1"), site.upstream.socket(CLIENT));
    let paths = [(&own, &client), (&client, &own), (&inside, &other), (&other, &inside)];
    assert!(paths.iter().all(|(from, to)| sends(from, to, 10, ARRIVAL)));
    let set = |guard: fn() -> DomainFirewall| {
        for node in &site.nodes {
            let guards = [routed.uid(), private.uid()].map(|uid| (uid, guard())).into();
            node.run(move |runtime, agent| {
                runtime.block_on(agent.firewalls.apply(&guards)).unwrap()
            });
        }
    };

    set(DomainFirewall::isolated);
    paths.iter().for_each(|(from, to)| blocked(from, to));
    site.nodes[1].route(vec![routed.route(RoutePlace::Arriving, "0", "0")]);
    site.nodes[0].route(vec![routed.route(RoutePlace::Leaving, "1", "")]);
    routed.move_to(1);
    private.move_to(1);
    site.nodes[1].route(vec![routed.route(RoutePlace::Local, "", "0")]);
    site.nodes[0].route(vec![routed.route(RoutePlace::Remote, "1", "")]);
    paths.iter().for_each(|(from, to)| blocked(from, to));

    set(|| DomainFirewall { interfaces: vec![Default::default()], ..Default::default() });
    // A resolution that has used up its attempts meanwhile would drop the next packet too.
    for guest in [&routed, &private, &neighbour] {
        guest.namespace.sh("ip neigh flush all");
    }
    assert!(paths.iter().all(|(from, to)| sends(from, to, 10, ARRIVAL)));
}
