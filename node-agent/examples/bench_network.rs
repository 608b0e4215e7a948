//! The agent's part of `make bench-native`. It sets a node up with the agent's own code, in private
//! network namespaces, takes one measurement, and prints it as JSON.

#![allow(clippy::unwrap_used, reason = "a failed measurement ends with a panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Instant;

use clap::Parser;
use drover_agent::net::firewall::{DomainFirewall, Firewalls};
use drover_agent::net::routing::{INTERVAL, Router, RoutingConfig};
use drover_agent::net::{ensure_bridge, ensure_taps, tap_name};
use drover_proto::agent::v1::{
    AssignedInterface, ClosedRanges, NatForward, NatMapping, Route, RoutePlace, RoutedPrefix,
};
use drover_proto::v1::{
    Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, NetworkInterface,
    SourceCheck, Upstream,
};
use drover_types::{ManagedBridge, ROUTED_GATEWAY};
use serde_json::{Value, json};

/// The number of domains whose median time is one measurement.
const ADDED: usize = 15;
const IPERF_PORT: u32 = 5201;

#[derive(Parser)]
enum Measurement {
    /// Add the routes, rules and tap of one more routed domain.
    Connect {
        domains: usize,
        #[arg(long)]
        provider_rule: bool,
    },
    /// Run iperf3 between a guest and a client beyond the node's uplink.
    Tcp {
        #[arg(long)]
        routed: bool,
        #[arg(long, requires = "routed")]
        nat: bool,
        /// The guest opens the connection.
        #[arg(long)]
        outgoing: bool,
    },
}

fn main() {
    let measurement = Measurement::parse();
    // SAFETY: the call takes no pointers, and no other thread exists yet.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    sh("mount --make-rprivate /; mount -t sysfs sysfs /sys; mount -t tmpfs tmpfs /run
        ip netns add client; ip link add eth0 up type veth peer name eth0 netns client
        ip -n client link set eth0 up");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let result = match measurement {
        Measurement::Connect { domains, provider_rule } => {
            runtime.block_on(connect(domains, provider_rule))
        }
        Measurement::Tcp { routed, nat, outgoing } => runtime.block_on(tcp(routed, nat, outgoing)),
    };
    println!("{result}");
}

fn sh(script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

async fn node(is_routed: bool) -> (Router, Firewalls) {
    let uplinks = Vec::from_iter(is_routed.then(|| "eth0".into()));
    let firewalls = Firewalls::new("br0", &[], true).with_uplinks(&uplinks);
    let mut router = Router::new(RoutingConfig {
        uplinks,
        management_networks: Vec::new(),
        tunnel_address: [198, 51, 100, 2].into(),
        wireguard_key: None,
        state_file: "/run/routing".into(),
    });
    router.tick().await;
    (router, firewalls)
}

fn domain(number: usize, has_rule: bool, bridge: &str) -> (DomainFirewall, Route) {
    let (high, low) = (number / 250, number % 250 + 1);
    let (mac, address) =
        (format!("52:54:00:00:{high:02x}:{low:02x}"), format!("198.18.{high}.{low}"));
    let prefix = format!("2001:db8:{:x}::", number + 1);
    let nic = NetworkInterface {
        mac: mac.clone(),
        bridge: bridge.into(),
        addresses: vec![address.clone(), format!("{prefix}1")],
        ipv6_prefixes: vec![format!("{prefix}/64")],
        ..NetworkInterface::default()
    };
    let announced =
        |prefix| RoutedPrefix { prefix, announce: Upstream::Bgp.into(), ..RoutedPrefix::default() };
    let route = Route {
        domain_uid: format!("{number:08x}-6c6f-4d3b-8f1e-0c6f7a9b2d11"),
        mac,
        place: RoutePlace::Local.into(),
        prefixes: [format!("{address}/32"), format!("{prefix}/64")].map(announced).into(),
        ..Route::default()
    };
    let no_mail = FirewallRule {
        direction: FirewallDirection::Outgoing.into(),
        action: FirewallAction::Drop.into(),
        protocol: FirewallProtocol::Tcp.into(),
        ports: vec!["25".into()],
        ..FirewallRule::default()
    };
    let provider_rules = Vec::from_iter(has_rule.then_some(no_mail));
    let closed_ranges = ManagedBridge::is_routed(bridge).then(ClosedRanges::default);
    let assigned =
        vec![AssignedInterface { provider_rules, closed_ranges, ..AssignedInterface::default() }];
    let firewall = Firewall { source_check: SourceCheck::On.into(), ..Firewall::default() };
    (
        DomainFirewall { interfaces: vec![nic], assigned, firewall, ..DomainFirewall::default() },
        route,
    )
}

async fn connect(count: usize, has_rule: bool) -> Value {
    let (mut router, mut firewalls) = node(true).await;
    let (mut guards, mut routes, mut runs) = (BTreeMap::new(), Vec::new(), Vec::new());
    for number in 0..count + ADDED {
        let (guard, route) = domain(number, has_rule, &ManagedBridge::Routed.to_string());
        let uid = route.domain_uid.clone();
        let add_tap = || ensure_taps(&uid, &guard.interfaces, "br0", "host1", &[]).unwrap();
        guards.insert(uid.clone(), guard.clone());
        routes.push(route);
        if number + 1 < count {
            add_tap();
            continue;
        }
        let (routes, start) = (routes.clone(), Instant::now());
        router.set_routes(routes, &BTreeSet::new()).await;
        let routed = Instant::now();
        firewalls.apply(&guards).await.unwrap();
        let filtered = Instant::now();
        add_tap();
        let times = [start.elapsed(), routed - start, filtered - routed, filtered.elapsed()];
        runs.extend((number >= count).then_some(times));
        assert_eq!(router.status().borrow().error, "");
    }
    let [all, routes, rules, tap] = [0, 1, 2, 3].map(|step| {
        runs.sort_by_key(|times| times[step]);
        runs[ADDED / 2][step].as_secs_f64() * 1e3
    });
    json!({ "ms": all, "routes_ms": routes, "rules_ms": rules, "tap_ms": tap })
}

/// Puts the guest behind NAT, and returns the public address and port of its iperf3 server.
fn share_address(route: &mut Route, private: &str) -> (&'static str, u32) {
    let (public, first_port) = ("203.0.113.7", 10_000);
    route.prefixes[0].prefix = format!("{public}/32");
    route.nat = Some(NatMapping {
        private_address: private.into(),
        public_address: public.into(),
        first_port,
        last_port: first_port + 999,
        forwards: vec![NatForward { udp: false, public_port: first_port, guest_port: IPERF_PORT }],
        ..NatMapping::default()
    });
    (public, first_port)
}

/// A veth takes the place of the guest's tap.
async fn tcp(is_routed: bool, is_nat: bool, is_outgoing: bool) -> Value {
    let bridge = if is_routed { ManagedBridge::Routed.to_string() } else { "br0".into() };
    let (guard, mut route) = domain(0, false, &bridge);
    let (uid, nic) = (route.domain_uid.clone(), &guard.interfaces[0]);
    let (tap, mac, address) = (tap_name(&uid, 0), &nic.mac, &nic.addresses[0]);
    ensure_bridge("br0").unwrap();
    sh(&format!(
        "ip netns add guest; ip link add {tap} type veth peer name eth0 address {mac} netns guest
         ip link set {tap} alias {uid}; ip -n guest link set eth0 up
         ip -n guest addr add {address} dev eth0; ip -n client addr add 198.51.100.1/24 dev eth0"
    ));
    sh(&match is_routed {
        true => format!(
            "ip addr add 198.51.100.2/24 dev eth0; ip route add default via 198.51.100.1
             ip -n client route add default via 198.51.100.2
             ip -n guest route add default via {ROUTED_GATEWAY} dev eth0 onlink"
        ),
        false => "ip link set eth0 master br0
            for side in guest client; do ip -n $side route add default dev eth0; done"
            .into(),
    });
    let (mut router, mut firewalls) = node(is_routed).await;
    firewalls.apply(&[(uid.clone(), guard.clone())].into()).await.unwrap();
    ensure_taps(&uid, &guard.interfaces, "br0", "host1", &[]).unwrap();
    let guest = if is_nat { share_address(&mut route, address) } else { (&**address, IPERF_PORT) };
    router.set_routes(Vec::from_iter(is_routed.then_some(route)), &BTreeSet::new()).await;
    assert_eq!(router.status().borrow().error, "");
    let (client, server, (address, port), keys) = match is_outgoing {
        true => ("guest", "client", ("198.51.100.1", IPERF_PORT), ["out_gbit", "in_gbit"]),
        false => ("client", "guest", guest, ["in_gbit", "out_gbit"]),
    };
    let mut result = json!({});
    for (key, flag) in keys.into_iter().zip(["", "--reverse"]) {
        let script = format!(
            "ip netns exec {server} timeout 20 iperf3 --server --one-off >/dev/null &
             timeout 10 sh -c 'until ip netns exec {server} ss -ltn | grep -q {IPERF_PORT}; do sleep 0.02; done'
             ip netns exec {client} timeout 20 iperf3 --client {address} --port {port} --time 2 --affinity 0,1 --json {flag}; wait"
        );
        let mut iperf = tokio::task::spawn_blocking(move || sh(&script));
        let output = loop {
            tokio::select! {
                output = &mut iperf => break output.unwrap(),
                () = tokio::time::sleep(INTERVAL) => { router.tick().await; }
            }
        };
        let output: Value = serde_json::from_slice(&output).unwrap();
        result[key] =
            (output["end"]["sum_received"]["bits_per_second"].as_f64().unwrap() / 1e9).into();
    }
    result
}
