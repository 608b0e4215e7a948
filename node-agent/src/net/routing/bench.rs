//! `make bench-addresses`: the time to connect one more routed domain on a node with 1,000, against
//! one with 10. It covers what the agent does to the host's network before it starts a VMM: the
//! domain's routes, firewall rules and tap.

use std::collections::BTreeMap;

use drover_proto::agent::v1::{AssignedInterface, RoutedPrefix};
use drover_proto::v1::{
    FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, NetworkInterface,
};

use super::*;
use crate::net::firewall::{DomainFirewall, Firewalls};
use crate::net::tests::own_network;
use crate::net::{ensure_taps, remove_taps};

const RUNS: usize = 15;

fn domain(number: usize, has_rule: bool) -> (DomainFirewall, Route) {
    let (high, low) = (number / 250, number % 250 + 1);
    let (mac, address) =
        (format!("52:54:00:00:{high:02x}:{low:02x}"), format!("198.18.{high}.{low}"));
    let prefix = format!("2001:db8:{:x}::", number + 1);
    let nic = NetworkInterface {
        mac: mac.clone(),
        bridge: ManagedBridge::Routed.to_string(),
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
    let assigned = vec![AssignedInterface { provider_rules, ..AssignedInterface::default() }];
    (DomainFirewall { interfaces: vec![nic], assigned, ..DomainFirewall::default() }, route)
}

/// The milliseconds for routes, rules and the tap in each run. Needs a thread of its own.
async fn measure(count: usize, has_rule: bool) -> Vec<[f64; 3]> {
    let domain = |number| domain(number, has_rule);
    crate::net::ensure_bridge("up0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut router = Router::new(RoutingConfig {
        uplinks: vec!["up0".into()],
        management_networks: Vec::new(),
        tunnel_address: [10, 0, 0, 1].into(),
        wireguard_key: None,
        state_file: dir.path().join("routing"),
    });
    let (mut firewalls, none) = (Firewalls::new("br0", &[], true), BTreeSet::new());
    let (mut guards, mut routes) = (BTreeMap::new(), Vec::new());
    router.tick().await;
    for (guard, route) in (0..count).map(domain) {
        ensure_taps(&route.domain_uid, &guard.interfaces, "br0", "host1", false).unwrap();
        guards.insert(route.domain_uid.clone(), guard);
        routes.push(route);
    }
    let start = Instant::now();
    firewalls.apply(&guards).await.unwrap();
    println!(
        "  {count} domains: all rules at once, as after a restart, take {:.1?}",
        start.elapsed()
    );
    let mut runs = Vec::new();
    for (guard, route) in (count..count + RUNS).map(domain) {
        router.set_routes(routes.clone(), &none).await;
        let (uid, more) = (route.domain_uid.clone(), [routes.clone(), vec![route]].concat());
        guards.insert(uid.clone(), guard.clone());
        let start = Instant::now();
        router.set_routes(more, &none).await;
        let routed = Instant::now();
        firewalls.apply(&guards).await.unwrap();
        let filtered = Instant::now();
        ensure_taps(&uid, &guard.interfaces, "br0", "host1", false).unwrap();
        let times = [routed - start, filtered - routed, filtered.elapsed()];
        runs.push(times.map(|time| time.as_secs_f64() * 1000.0));
        assert_eq!(router.status().borrow().error, "");
        remove_taps(&uid).unwrap();
        guards.remove(&uid);
        firewalls.forget(&uid).await;
    }
    runs
}

fn quartiles(values: impl Iterator<Item = f64>) -> String {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|quarter| values[values.len() * quarter / 4]);
    format!("{median:.1} ({low:.1} to {high:.1})")
}

#[test]
#[ignore = "a benchmark"]
fn one_more_domain() {
    for has_rule in [false, true] {
        println!("{}:", if has_rule { "with a provider rule" } else { "with anti-spoofing only" });
        compare(has_rule);
    }
}

fn compare(has_rule: bool) {
    let [few, many] = [10, 1000].map(|count| {
        let node = std::thread::spawn(move || {
            assert!(own_network());
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(measure(count, has_rule))
        });
        let runs = node.join().unwrap();
        let [routes, rules, tap] =
            [0, 1, 2].map(|step| quartiles(runs.iter().map(|run| run[step])));
        println!("  {count} domains, ms: routes {routes}, rules {rules}, tap {tap}");
        Vec::from_iter(runs.iter().map(|run| run.iter().sum::<f64>()))
    });
    println!("  1000 / 10: {}", quartiles(many.iter().zip(few).map(|(many, few)| many / few)));
}
