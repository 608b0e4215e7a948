//! Compares the diagnosis and the rules in `Domain.interface_firewalls` with real packets.
//!
//! The node's desired state goes through the agent's firewall and router into nftables. The node, its
//! guests, the internet and a neighbour in the private network each have a network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::mpsc;

use drover_agent::net::firewall::{DomainFirewall, Firewalls};
use drover_agent::net::routing::{Router, RoutingConfig};
use drover_agent::net::tap_name;
use drover_proto::v1::{
    DomainSpec, Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule,
    NatSettings, Network, NetworkInterface, NetworkMode, PortForward, ProviderRules, Routing,
    SharedFirewall, SharedRule, SourceCheck, Upstream,
};
use drover_types::{ManagedBridge, NetworkId, NodeId, Remote};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, ipproto};
use rustix::thread::UnshareFlags;

use super::super::rules::{Effect, evaluate};
use super::super::*;
use crate::model::{NetworkRecord, NodeRecord, ResourceRow, SharedFirewallRecord};
use crate::store::{Txn, Versioned};
use crate::workflows::engine::desired::desired;
use FirewallProtocol::{Icmp, Tcp, Udp};

const SEEDS: u64 = 12;
const ARRIVAL: Duration = Duration::from_secs(20);
/// The kernel delivers a packet through veths within the call that sends it, once it knows the
/// neighbours.
const NO_ARRIVAL: Duration = Duration::from_millis(60);
const SHARED_ADDRESS: &str = "203.0.113.200";
/// The last two are in private ranges.
const INTERNET: [&str; 6] =
    ["198.51.100.1", "198.51.100.130", "2001:db8:c::1", "2001:db8:d::1", "10.99.0.1", "fd99::1"];
const NEIGHBOUR: [&str; 3] = ["10.7.0.100", "10.7.0.200", "fd07::100"];
const SERVICES: [(FirewallProtocol, u16); 5] =
    [(Tcp, 22), (Tcp, 80), (Tcp, 5432), (Udp, 53), (Icmp, 0)];
/// The networks of each guest. Guest `n` has the host number `n + 1` in each.
const GUESTS: [&[&str]; 6] = [
    &["nat"],
    &["nat", "private"],
    &["bridged"],
    &["routed"],
    &["private"],
    &["routed", "private"],
];

/// A thread in a network namespace of its own. The threads that it starts are in it too.
struct Namespace {
    work: mpsc::SyncSender<Box<dyn FnOnce() + Send>>,
    thread_id: i32,
}

impl Namespace {
    fn new() -> Self {
        let (work, queue) = mpsc::sync_channel::<Box<dyn FnOnce() + Send>>(1);
        std::thread::spawn(|| queue.into_iter().for_each(|work| work()));
        let mut namespace = Self { work, thread_id: 0 };
        namespace.thread_id = namespace.run(|| {
            let flags = UnshareFlags::NEWNET | UnshareFlags::NEWNS | UnshareFlags::FS;
            // SAFETY: the thread keeps sharing its file descriptors.
            unsafe { rustix::thread::unshare_unsafe(flags) }.unwrap();
            rustix::thread::gettid().as_raw_nonzero().get()
        });
        namespace.sh("mount --make-rprivate /; mount -t sysfs sysfs /sys; ip link set lo up
            cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad; echo 0 0 >ipv4/ping_group_range");
        namespace
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = mpsc::sync_channel(1);
        self.work.send(Box::new(move || drop(done.send(work())))).unwrap();
        result.recv().unwrap()
    }

    fn sh(&self, script: &str) {
        let own = script.to_owned();
        let output = self.run(move || Command::new("sh").args(["-ec", &own]).output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn link(&self, name: &str, other: &Self, other_name: &str) {
        let id = other.thread_id;
        self.sh(&format!("ip link add {name} up type veth peer name {other_name} netns {id}"));
        other.sh(&format!("ip link set {other_name} up"));
    }

    /// Offers all services on these addresses, until the test's process ends.
    fn serve(&self, addresses: Vec<IpAddr>) {
        self.run(|| {
            for address in addresses {
                for (_, port) in SERVICES.into_iter().filter(|(protocol, _)| *protocol == Tcp) {
                    let listener = TcpListener::bind((address, port)).unwrap();
                    std::thread::spawn(move || listener.incoming().for_each(drop));
                }
                let socket = UdpSocket::bind((address, 53)).unwrap();
                std::thread::spawn(move || {
                    while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
                        let _ = socket.send_to(b"answer", from);
                    }
                });
            }
        });
    }

    /// Makes all attempts at once, and returns those whose outcome is not the expected one.
    fn surprises(&self, attempts: Vec<Attempt>) -> Vec<Attempt> {
        self.run(|| {
            let spawn = |attempt: Attempt| {
                std::thread::spawn(move || {
                    (attempt.is_answered() != attempt.is_open).then_some(attempt)
                })
            };
            let threads: Vec<_> = attempts.into_iter().map(spawn).collect();
            threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
        })
    }
}

/// A new connection, and whether the product shows it as allowed.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    protocol: FirewallProtocol,
    from: IpAddr,
    to: SocketAddr,
    is_open: bool,
}

impl Attempt {
    fn is_answered(self) -> bool {
        let (family, icmp, echo_request) = match self.from {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, 8),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, 128),
        };
        let kind = if self.protocol == Tcp { SocketType::STREAM } else { SocketType::DGRAM };
        let socket =
            rustix::net::socket(family, kind, (self.protocol == Icmp).then_some(icmp)).unwrap();
        let wait = Some(if self.is_open { ARRIVAL } else { NO_ARRIVAL });
        for timeout in [Timeout::Send, Timeout::Recv] {
            set_socket_timeout(&socket, timeout, wait).unwrap();
        }
        rustix::net::bind(&socket, &SocketAddr::new(self.from, 0)).unwrap();
        let is_connected = rustix::net::connect(&socket, &self.to).is_ok();
        if self.protocol == Tcp {
            return is_connected;
        }
        let socket = UdpSocket::from(socket);
        socket.send(&[echo_request, 0, 0, 0, 0, 0, 0, 1]).unwrap();
        socket.recv(&mut [0; 64]).is_ok()
    }
}

fn parsed(addresses: &[impl AsRef<str>]) -> Vec<IpAddr> {
    addresses.iter().map(|text| text.as_ref().parse().unwrap()).collect()
}

fn network(id: &str) -> Network {
    let (mode, bridge, subnet, ipv6_subnet) = match id {
        "bridged" => (NetworkMode::Bridged, "br0", "192.0.2.0/24", "2001:db8:b::/64"),
        "routed" => (NetworkMode::Routed, "dvrouted", "203.0.113.0/25", "2001:db8:100::/48"),
        "nat" => (NetworkMode::Routed, "dvrouted", "100.64.0.0/24", ""),
        _ => (NetworkMode::Private, "dvp7", "10.7.0.0/24", "fd07::/64"),
    };
    let routing = Routing {
        upstream: Upstream::Static.into(),
        node: "nodes/a".into(),
        ipv6_prefix_length: 64,
        ..Routing::default()
    };
    let addresses = vec![SHARED_ADDRESS.into()];
    Network {
        name: NetworkId::name_of(id),
        mode: mode.into(),
        bridge: bridge.into(),
        subnet: subnet.into(),
        ipv6_subnet: ipv6_subnet.into(),
        routing: (mode == NetworkMode::Routed).then_some(routing),
        nat: (id == "nat").then_some(NatSettings {
            addresses,
            first_port: 10_000,
            ports_per_domain: 1000,
        }),
        ..Network::default()
    }
}

fn interface(id: &str, host: usize, index: usize) -> NetworkInterface {
    let network = network(id);
    let ipv4 = format!("{}.{host}", network.subnet.rsplit_once('.').unwrap().0);
    let ipv6 = match id {
        "bridged" => Some(format!("2001:db8:b::{host}")),
        "routed" => Some(format!("2001:db8:100:{host}::1")),
        "nat" => None,
        _ => Some(format!("fd07::{host}")),
    };
    let is_routed = network.routing.is_some();
    NetworkInterface {
        mac: format!("52:54:00:00:0{index}:0{host}"),
        nat: crate::model::nat::range_in(&network, &ipv4).map(Box::new),
        addresses: [ipv4].into_iter().chain(ipv6).collect(),
        prefix_length: if is_routed { 32 } else { 24 },
        ipv6_prefix_length: 64,
        ipv6_prefixes: Vec::from_iter(
            (id == "routed").then(|| format!("2001:db8:100:{host}::/64")),
        ),
        network: network.name,
        bridge: network.bridge,
        ..NetworkInterface::default()
    }
}

/// A domain without rules. Behind NAT, its first ports lead to 22, 80 and 53.
fn domain(number: usize) -> DomainRecord {
    let nics =
        GUESTS[number].iter().enumerate().map(|(index, id)| interface(id, number + 1, index));
    let interfaces: Vec<_> = nics.collect();
    let forwards = interfaces[0].nat.iter().flat_map(|range| {
        [(1, 80, false), (2, 53, true)].map(|(offset, guest_port, udp)| PortForward {
            public_port: range.first_port + offset,
            guest_port,
            udp,
        })
    });
    let spec = DomainSpec {
        port_forwards: forwards.collect(),
        interfaces,
        labels: [("tenant".to_owned(), "acme".to_owned())].into(),
        ..DomainSpec::default()
    };
    DomainRecord {
        id: format!("vps{number}"),
        uid: format!("0000000{number}-6c6f-4d3b-8f1e-0c6f7a9b2d11"),
        node: "a".into(),
        state: DomainState::Running.into(),
        spec: Some(spec),
        ..DomainRecord::default()
    }
}

fn interfaces(domain: &DomainRecord) -> &[NetworkInterface] {
    &domain.spec.as_ref().unwrap().interfaces
}

fn random_rules(random: &mut StdRng, most: usize, actions: &[&str]) -> Vec<FirewallRule> {
    let services =
        ["", "tcp", "tcp 22", "tcp 20-80 22", "tcp 5432", "udp", "udp 53", "icmp", "gre"];
    let remotes = [
        "",
        "",
        "",
        "0.0.0.0/0",
        "::/0",
        "198.51.100.0/25 10.7.0.128/25 10.0.0.0/8",
        "198.51.100.130/32 2001:db8:c::/48",
        "10.7.0.100/32 fd00::/8",
    ];
    let count = random.random_range(0..=most);
    let rule = |_| {
        let parts = [actions, &["", "", "out"], &services, &remotes];
        parts.map(|choices| *choices.choose(random).unwrap()).join(" ") + ";"
    };
    super::rules(&(0..count).map(rule).collect::<String>())
}

/// The rows with random own, shared and provider rules. Seed 0 has no rules.
fn world(seed: u64) -> World {
    let random = &mut StdRng::seed_from_u64(seed);
    let most = |count| if seed == 0 { 0 } else { count };
    let provider_rules = |random: &mut StdRng| {
        Some(ProviderRules { rules: random_rules(random, most(1), &["accept", "drop"]) })
    };
    let node = NodeRecord { id: "a".into(), state: NodeState::Ready.into(), ..Default::default() };
    let mut txn = Txn::new().put(&node);
    for id in ["bridged", "routed", "nat", "private"] {
        let network = Some(Network { provider_rules: provider_rules(random), ..network(id) });
        txn = txn.put(&NetworkRecord { id: id.into(), network, ..NetworkRecord::default() });
    }
    for id in ["acme--a", "acme--b"] {
        let rules = random_rules(random, 3, &["accept"]).into_iter();
        let rules =
            rules.map(|rule| SharedRule { rule: Some(rule), ..Default::default() }).collect();
        let members = (0..GUESTS.len()).filter(|_| seed != 0 && random.random_bool(0.4));
        let reference =
            |number| ResourceRow::Domain(&Versioned::unsaved(domain(number))).reference();
        let domains = members.map(reference).collect();
        let firewall = Some(SharedFirewall { rules, domains, ..SharedFirewall::default() });
        txn = txn.put(&SharedFirewallRecord { id: id.into(), firewall, ..Default::default() });
    }
    for mut domain in (0..GUESTS.len()).map(domain) {
        let [incoming, outgoing] =
            [0.4, 0.2].map(|chance| match seed != 0 && random.random_bool(chance) {
                true => FirewallAction::Drop.into(),
                false => FirewallAction::Accept.into(),
            });
        let rules = random_rules(random, most(4), &["accept", "drop"]);
        let source_check = SourceCheck::On.into();
        let spec = domain.spec.get_or_insert_default();
        spec.firewall =
            Some(Firewall { source_check, incoming, outgoing, rules, ..Firewall::default() });
        spec.provider_rules = provider_rules(random);
        txn = txn.put(&domain);
    }
    World::default().after(&txn)
}

struct Site {
    node: Namespace,
    internet: Namespace,
    neighbour: Namespace,
    guests: Vec<Namespace>,
    /// Used on the node's thread.
    agent: std::sync::Arc<parking_lot::Mutex<(Firewalls, Router)>>,
    _folder: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let [node, internet, neighbour] = [(); 3].map(|()| Namespace::new());
        node.link("eth0", &internet, "routed");
        node.link("eth1", &internet, "bridged");
        node.link("tunnel", &neighbour, "eth0");
        node.sh(
            "for bridge in br0 dvp7; do ip link add $bridge up type bridge mcast_snooping 0; done
            ip link set eth1 master br0; ip link set tunnel master dvp7
            ip addr add 198.18.0.2/24 dev eth0; ip route add default via 198.18.0.1
            ip addr add 2001:db8:f::2/64 dev eth0; ip route add default via 2001:db8:f::1",
        );
        internet.sh(&format!(
            "for address in {}; do ip addr add $address dev lo; done
             ip addr add 198.18.0.1/24 dev routed; ip route add 203.0.113.0/24 via 198.18.0.2
             ip addr add 2001:db8:f::1/64 dev routed; ip route add 2001:db8:100::/48 via 2001:db8:f::2
             ip addr add 192.0.2.254/24 dev bridged; ip addr add 2001:db8:b::ff/64 dev bridged
             echo 1 >/proc/sys/net/ipv4/conf/all/arp_announce",
            INTERNET.join(" ")
        ));
        let [first, second, ipv6] = NEIGHBOUR;
        neighbour.sh(&format!("for address in {first}/24 {second}/24 {ipv6}/64; do ip addr add $address dev eth0; done"));
        internet.serve(parsed(&INTERNET));
        neighbour.serve(parsed(&NEIGHBOUR));
        let folder = tempfile::tempdir().unwrap();
        let config = RoutingConfig {
            uplinks: vec!["eth0".into()],
            management_networks: Vec::new(),
            tunnel_address: [198, 18, 0, 2].into(),
            wireguard_key: None,
            state_file: folder.path().join("routing"),
        };
        let agent = node.run(|| (Firewalls::new("br0", &[], true), Router::new(config)));
        let agent = std::sync::Arc::new(agent.into());
        let guests: Vec<_> = GUESTS.iter().map(|_| Namespace::new()).collect();
        let site = Self { node, internet, neighbour, guests, agent, _folder: folder };
        // The router removes a private bridge without taps, and creates the routed one.
        site.connect_guests(|nic| nic.bridge != "dvrouted");
        site.apply(&World::default());
        site.connect_guests(|nic| nic.bridge == "dvrouted");
        site.node.sh("for state in /sys/class/net/*/brport/state; do
            timeout 20 sh -c \"until grep -qx 3 $state; do sleep 0.02; done\"; done");
        site
    }

    fn connect_guests(&self, is_chosen: fn(&NetworkInterface) -> bool) {
        for (guest, domain) in self.guests.iter().zip((0..).map(domain)) {
            for (index, nic) in
                interfaces(&domain).iter().enumerate().filter(|(_, nic)| is_chosen(nic))
            {
                let (tap, name) = (tap_name(&domain.uid, index), format!("eth{index}"));
                self.node.link(&tap, guest, &name);
                self.node.sh(&format!("ip link set {tap} master {}", nic.bridge));
                let mut script = format!("ip link set {name} address {}\n", nic.mac);
                for address in parsed(&nic.addresses) {
                    let length = if address.is_ipv4() { nic.prefix_length } else { 64 };
                    script += &format!("ip addr add {address}/{length} dev {name}\n");
                }
                let gateways: &[&str] = match &*nic.bridge {
                    "br0" => &["192.0.2.254", "2001:db8:b::ff"],
                    "dvrouted" => &["169.254.0.1 onlink", "fe80::1"],
                    _ => &[],
                };
                for gateway in gateways {
                    script += &format!("ip route add default dev {name} via {gateway}\n");
                }
                guest.sh(&script);
                guest.serve(parsed(&nic.addresses));
            }
        }
    }

    /// Gives the agent the node's desired state.
    fn apply(&self, world: &World) {
        let (desired, agent) = (desired(world, &NodeId::trusted("a")), self.agent.clone());
        let guards = desired.domains.into_iter().map(|assignment| {
            let DomainSpec { interfaces, firewall, .. } = assignment.spec.unwrap();
            let (firewall, assigned) = (firewall.unwrap_or_default(), assignment.interfaces);
            (
                assignment.uid,
                DomainFirewall { interfaces, firewall, assigned, ..Default::default() },
            )
        });
        let guards: BTreeMap<_, _> = guards.collect();
        self.node.run(move || {
            let (firewalls, router) = &mut *agent.lock();
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                firewalls.apply(&guards).await.unwrap();
                router.set_routes(desired.routes, &BTreeSet::new()).await;
                router.tick().await;
            });
            assert_eq!(router.status().borrow().error, "");
        });
    }
}

/// The attempts to reach an interface, each with the result of its diagnosis.
fn incoming(facts: &Facts, nic: &NetworkInterface, sources: &[IpAddr]) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for (from, own) in pairs(sources, nic) {
        let (to, services) = match &nic.nat {
            None => (own, SERVICES.to_vec()),
            Some(range) => {
                let port = |offset| u16::try_from(range.first_port + offset).unwrap();
                let services = [(Tcp, 0), (Tcp, 1), (Udp, 2), (Tcp, 2), (Udp, 9)];
                (range.address.parse().unwrap(), services.map(|(own, at)| (own, port(at))).to_vec())
            }
        };
        for (protocol, port) in services {
            let checks = diagnose(facts, Probe { protocol, port, source: Some(from) });
            let blocks = |check: &DiagnosisCheck| {
                ["address", "port_forward", "provider_firewall", "firewall"]
                    .contains(&&*check.check)
                    && check.verdict() != Verdict::Ok
            };
            let (to, is_open) = (SocketAddr::new(to, port), !checks.iter().any(blocks));
            attempts.push(Attempt { protocol, from, to, is_open });
        }
    }
    attempts
}

/// The attempts of a guest to reach others, each with the result of the rules that the API shows.
fn outgoing(shown: &InterfaceFirewall, nic: &NetworkInterface, remotes: &[IpAddr]) -> Vec<Attempt> {
    let layers =
        [(&shown.provider_rules, FirewallAction::Accept), (&shown.rules, shown.outgoing())];
    let attempts = pairs(remotes, nic).into_iter().flat_map(|(remote, from)| {
        SERVICES.map(|(protocol, port)| {
            let probe = Probe { protocol, port, source: Some(remote) };
            let is_closed = shown.private_ranges_closed
                && remote.to_string().parse().is_ok_and(Remote::is_private);
            let closed =
                is_closed.then_some((&shown.private_range_exceptions, FirewallAction::Drop));
            let is_open = layers.iter().chain(&closed).all(|(rules, default)| {
                let direction = FirewallDirection::Outgoing;
                evaluate(rules, *default, probe, direction, from.is_ipv4()) == Effect::Accepted
            });
            Attempt { protocol, from, to: SocketAddr::new(remote, port), is_open }
        })
    });
    attempts.collect()
}

/// Each remote address with the interface's address of the same IP version.
fn pairs(remotes: &[IpAddr], nic: &NetworkInterface) -> Vec<(IpAddr, IpAddr)> {
    let own = parsed(&nic.addresses);
    let pair = |remote: &IpAddr| {
        Some((*remote, *own.iter().find(|own| own.is_ipv4() == remote.is_ipv4())?))
    };
    remotes.iter().filter_map(pair).collect()
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn what_is_shown_agrees_with_real_packets_on_each_kind_of_network() {
    let site = Site::new();
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        let world = world(seed);
        site.apply(&world);
        for (guest, row) in site.guests.iter().zip(world.domains.values()) {
            let facts = Facts::of(&world, &Observed::default(), &row.value);
            for (nic, shown) in interfaces(&row.value).iter().zip(&facts.firewalls) {
                let (remote, addresses) = match ManagedBridge::is_private(&nic.bridge) {
                    true => (&site.neighbour, parsed(&NEIGHBOUR)),
                    false => (&site.internet, parsed(&INTERNET)),
                };
                let both = [
                    (remote, incoming(&facts, nic, &addresses)),
                    (guest, outgoing(shown, nic, &addresses)),
                ];
                for (direction, (origin, attempts)) in both.into_iter().enumerate() {
                    outcomes.extend(
                        attempts.iter().map(|one| (nic.network.clone(), direction, one.is_open)),
                    );
                    let surprises = origin.surprises(attempts);
                    assert!(surprises.is_empty(), "seed {seed}: {surprises:#?}\n{shown:#?}");
                }
            }
        }
    }
    assert_eq!(outcomes.len(), 16, "each network must pass and drop both ways: {outcomes:?}");
}
