//! Routes, forwarding, subnet moves and overlays. [`site`] checks throughout that each guest is
//! reachable.

mod conversion;
mod guests;
mod nat;
mod site;

use drover_proto::agent::v1::{Hello, JobState, Overlay, Peers, Route, RoutePlace};
use drover_proto::v1::{
    DrainState, Network, NetworkInterface, NetworkMode, OperationState, Upstream,
};
use drover_types::{DomainId, NetworkId, NodeId};

use self::site::{FORWARD_SECONDS, NODES, Site};
use super::harness::{SimCluster, ended, limits, split};
use crate::api::handlers::routing_health;
use crate::model::{HeldFloatingAddress, NetworkRecord};
use crate::store::Txn;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::network;
use crate::workflows::node::{drain, registry};
use crate::workflows::routing::forwarding_nodes;

/// The node's routes for the domain, as "place peer: prefix announcement via node".
fn shown(site: &Site, node: &str, domain: &str) -> String {
    let uid = site.sim.domain(domain).uid;
    let routes = site.sim.level(node).routes.into_iter().filter(|one| one.domain_uid == uid);
    let mut words = Vec::new();
    for route in routes {
        words.extend([format!("{:?}", route.place()), route.peer.clone()]);
        for prefix in &route.prefixes {
            words.push(prefix.prefix.clone());
            words.extend((prefix.announce != 0).then(|| format!("{:?}", prefix.announce())));
            words.extend((!prefix.via.is_empty()).then(|| format!("via {}", prefix.via)));
        }
        words.extend((route.quiet_seconds != 0).then(|| "until quiet".to_owned()));
    }
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

fn only_route(site: &Site, node: &str) -> Route {
    let [route] = site.sim.level(node).routes.try_into().unwrap();
    route
}

/// A site with the running domain `p` on node `a`.
fn with_guest(upstream: Upstream) -> Site {
    let mut site = Site::new(upstream);
    site.create("p", Some("a")).unwrap();
    site
}

/// Migrates a domain until its owner has changed.
fn migrate(site: &mut Site, id: &str, to: &str) {
    site.sim.migrate(id, to).unwrap();
    site.until(|site| site.sim.domain(id).node == to && site.sim.domain(id).migration.is_none());
}

fn count(site: &Site, reason: &str) -> usize {
    site.sim.events().iter().filter(|event| *event == reason).count()
}

fn findings(site: &Site, node: &str) -> String {
    let (world, node) = (site.sim.world(), site.sim.node(node));
    let mut all = routing_health::cluster_findings(&world);
    all.extend(routing_health::node_findings(&world, &site.sim.observed, &node));
    all.into_iter().map(|finding| finding.message).collect::<Vec<_>>().join("; ")
}

#[test]
fn a_bgp_prefix_is_announced_by_both_nodes_before_the_source_withdraws_it() {
    let mut site = with_guest(Upstream::Bgp);
    assert_eq!(shown(&site, "a", "p"), "Local 192.0.2.1/32 Bgp");
    site.sim.migrate("p", "b").unwrap();
    assert_eq!(shown(&site, "a", "p"), "Leaving b 192.0.2.1/32 Bgp");
    assert_eq!(shown(&site, "b", "p"), "Arriving a 192.0.2.1/32 via a");

    site.errors.insert("b", "nft failed".into());
    site.wait(20);
    assert_eq!(shown(&site, "a", "p"), "Remote b 192.0.2.1/32 Bgp");
    assert_eq!(shown(&site, "b", "p"), "Local 192.0.2.1/32 Bgp via a");
    assert!(only_route(&site, "a").epoch < only_route(&site, "b").epoch);
    assert_eq!(forwarding_nodes(&site.sim.world(), &site.sim.domain("p")), ["nodes/a"]);
    assert!(findings(&site, "b").ends_with("not in force: nft failed"));

    site.errors.clear();
    site.wait(5);
    assert_eq!(shown(&site, "a", "p"), "Remote b 192.0.2.1/32 Bgp");
    site.wait(2);
    assert_eq!(shown(&site, "a", "p"), "Remote b 192.0.2.1/32 until quiet");
    assert_eq!(shown(&site, "b", "p"), "Local 192.0.2.1/32 Bgp");
    site.wait(u64::from(FORWARD_SECONDS) + 1);
    assert_eq!((shown(&site, "a", "p"), site.sim.domain("p").forwarders), (String::new(), vec![]));
}

#[test]
fn guests_stay_reachable_through_consecutive_migrations_with_every_upstream() {
    for upstream in [Upstream::Static, Upstream::Failover, Upstream::Bgp, Upstream::OnLink] {
        for seed in 0..4 {
            let mut site = with_guest(upstream);
            site.seed = seed;
            site.allow_forwarding();
            for to in ["b", "c", "a", "b"] {
                migrate(&mut site, "p", to);
                site.wait(seed * 2);
            }
            site.until(|site| {
                site.sim.domain("p").forwarders.is_empty() && site.network().forwarders.is_empty()
            });
            let rest = NODES.map(|node| shown(&site, node, "p"));
            let expected = match upstream {
                Upstream::Static => ["Remote b 192.0.2.1/32", "Local 192.0.2.1/32 via a", ""],
                Upstream::Bgp => ["", "Local 192.0.2.1/32 Bgp", ""],
                Upstream::OnLink => ["", "Local 192.0.2.1/32 OnLink", ""],
                _ => ["", "Local 192.0.2.1/32", ""],
            };
            assert_eq!(rest, expected, "{upstream:?} {seed}");
        }
    }
}

#[test]
fn a_cancelled_migration_leaves_no_forwarder() {
    let mut site = with_guest(Upstream::OnLink);
    site.copies_slowly = true;
    let operation = site.sim.migrate("p", "b").unwrap().id;
    site.wait(3);
    site.sim.cancel(&operation).unwrap();
    assert_eq!(site.finish(&operation).state(), OperationState::Cancelled);
    assert_eq!(NODES.map(|node| shown(&site, node, "p")), ["Local 192.0.2.1/32 OnLink", "", ""]);
}

#[test]
fn routes_follow_a_stopped_domain_with_a_greater_epoch() {
    let mut site = with_guest(Upstream::Bgp);
    site.sim.with(|cx| stop_domain(cx, &DomainId::trusted("p"), 0).map(split)).unwrap();
    site.wait(2);
    let before = only_route(&site, "a");
    site.sim.migrate("p", "b").unwrap();
    let after = only_route(&site, "b");
    assert_eq!([before.place(), after.place()], [RoutePlace::Local; 2]);
    assert!(after.epoch > before.epoch && site.sim.level("a").routes.is_empty());
}

#[test]
fn a_route_lists_ipv6_prefixes_and_floating_addresses() {
    let mut site = Site::new(Upstream::Bgp);
    let nic = NetworkInterface {
        network: "networks/net".into(),
        bridge: "dvrouted".into(),
        addresses: ["192.0.2.1", "2001:db8:0:5::1", "2001:db8::9"].map(String::from).into(),
        ipv6_prefixes: vec!["2001:db8:0:5::/64".into()],
        ..NetworkInterface::default()
    };
    site.create_with("p", Some("a"), nic).unwrap();
    let mut domain = site.sim.domain("p");
    let (address, network) = ("192.0.2.99".into(), "networks/net".into());
    domain.floating_addresses.push(HeldFloatingAddress { address, network, ..Default::default() });
    assert!(site.sim.commit(&Txn::new().put(&domain)));
    let prefixes: Vec<_> = only_route(&site, "a").prefixes.into_iter().map(|p| p.prefix).collect();
    assert_eq!(prefixes, ["192.0.2.1/32", "2001:db8:0:5::/64", "2001:db8::9/128", "192.0.2.99/32"]);
    let assigned = site.sim.assignment("a", "p").unwrap().interfaces;
    assert_eq!(assigned[0].floating_addresses, ["192.0.2.99"]);
}

#[test]
fn a_lost_forwarder_is_no_return_path_and_a_dead_one_is_removed() {
    let mut site = with_guest(Upstream::Bgp);
    site.errors.insert("b", "nft failed".into());
    migrate(&mut site, "p", "b");
    assert_eq!(shown(&site, "b", "p"), "Local 192.0.2.1/32 Bgp via a");
    site.lose("a");
    assert_eq!(shown(&site, "b", "p"), "Local 192.0.2.1/32 Bgp");
    let id = NodeId::trusted("a");
    let refusal = site.sim.with(|cx| Ok((registry::delete_node(cx, &id, "")?, ()))).unwrap_err();
    assert!(refusal.to_string().contains("still forwards traffic"), "{refusal}");
    site.declare_dead("a");
    site.wait(1);
    assert_eq!(site.sim.domain("p").forwarders, []);
    site.sim.with(|cx| Ok((registry::delete_node(cx, &id, "")?, ()))).unwrap();
}

#[test]
fn a_drain_moves_a_failover_network_to_one_node_and_ends_after_the_forwarding() {
    let mut site = Site::new(Upstream::Failover);
    // Best fit alone would choose `c`, which has capacity for only two of the three.
    site.register("c", |hello| hello.capacity.as_mut().unwrap().vcpus = 2);
    for id in ["p", "q", "r"] {
        site.create(id, None).unwrap();
        assert_eq!(site.sim.domain(id).node, "a");
    }
    site.hook = JobState::Running;
    let drain = site.drain("a");
    site.until(|site| !site.calls.is_empty());
    assert_eq!(["p", "q", "r"].map(|id| site.sim.domain(id).node), ["b"; 3]);
    assert_eq!(shown(&site, "b", "p"), "Local 192.0.2.1/32 via a");
    site.wait(20);
    let status = site.sim.operation(&drain).status_message;
    assert!(status.contains("for the failover hook to move networks/net to nodes/b"), "{status}");

    site.hook = JobState::Succeeded;
    site.wait(2);
    assert_eq!(shown(&site, "a", "p"), "Remote b 192.0.2.1/32 until quiet");
    assert_eq!(site.sim.node("a").drain_state(), DrainState::Draining);
    assert_eq!(site.finish(&drain).state(), OperationState::Succeeded);
    assert_eq!((site.subnets_node(), site.calls.len()), ("nodes/b".into(), 1));
    assert_eq!((site.sim.level("a").routes, count(&site, "SUBNETS_MOVED")), (vec![], 1));
}

#[test]
fn a_failing_hook_is_retried_with_backoff_and_shown() {
    let mut site = with_guest(Upstream::Failover);
    site.hook = JobState::Failed;
    let drain = site.drain("a");
    site.until(|site| site.calls.len() == 4);
    let gaps = site.calls.windows(2).map(|pair| (pair[1].2 - pair[0].2) / 5000);
    assert_eq!(gaps.collect::<Vec<_>>(), [1, 2, 4]);
    assert_eq!(count(&site, "FAILOVER_HOOK_FAILED"), 1);
    let error = "failed on nodes/b: the token has expired";
    assert!(site.sim.operation(&drain).status_message.contains(error));
    assert!(findings(&site, "a").contains(error));

    site.hook = JobState::Succeeded;
    assert_eq!(site.finish(&drain).state(), OperationState::Succeeded);
    assert_eq!(findings(&site, "a"), "");
}

#[test]
fn an_operator_who_moves_the_subnets_manually_unblocks_the_drain() {
    let mut site = with_guest(Upstream::Failover);
    site.hook = JobState::Failed;
    let drain = site.drain("a");
    site.until(|site| site.calls.len() == 2);
    site.wait(1);
    site.upstream = "b".into();
    let on_b = |stored: &Network| {
        let mut network = stored.clone();
        network.routing.as_mut().unwrap().node = "nodes/b".into();
        Ok(network)
    };
    site.sim
        .with(|cx| Ok((network::update(cx, &NetworkId::trusted("net"), "", on_b)?, ())))
        .unwrap();
    assert_eq!(site.finish(&drain).state(), OperationState::Succeeded);
    assert_eq!((site.calls.len(), site.network().subnet_move), (2, None));
}

fn change_network(site: &mut Site, id: &str, change: impl Fn(Network) -> Network) {
    let (id, change) = (NetworkId::trusted(id), |stored: &Network| Ok(change(stored.clone())));
    site.sim.with(|cx| Ok((network::update(cx, &id, "", change)?, ()))).unwrap();
}

#[test]
fn an_added_subnet_is_brought_to_the_networks_node() {
    let mut site = with_guest(Upstream::Failover);
    change_network(&mut site, "net", |stored| Network {
        ipv6_subnet: "2001:db8::/56".into(),
        ..stored
    });
    site.until(|site| site.calls.len() == 1 && site.network().subnet_move.is_none());
    assert_eq!((site.subnets_node(), site.network().forwarders), ("nodes/a".into(), Vec::new()));
}

#[test]
fn a_floating_address_brings_its_networks_rules_and_a_higher_precedence() {
    let mut site = with_guest(Upstream::Bgp);
    let other = Network { subnet: "198.51.100.0/24".into(), ..site.network().network.unwrap() };
    site.add_network("other", other);
    let mut domain = site.sim.domain("p");
    domain.floating_addresses.push(HeldFloatingAddress {
        address: "198.51.100.9".into(),
        network: "networks/other".into(),
        since_ms: 1_893_456_000_000,
        ..Default::default()
    });
    assert!(site.sim.commit(&Txn::new().put(&domain)));
    // From 2020 to 2030.
    assert_eq!(only_route(&site, "a").prefixes[1].held_since_seconds, 3653 * 86_400);
    let rules = drover_proto::v1::ProviderRules { rules: vec![Default::default()] };
    change_network(&mut site, "other", |stored| Network {
        provider_rules: Some(rules.clone()),
        ..stored
    });
    assert_eq!(site.sim.assignment("a", "p").unwrap().interfaces[0].provider_rules, rules.rules);
}

#[test]
fn a_call_on_a_lost_node_blocks_others_until_its_time_limit_across_leaders() {
    let mut site = with_guest(Upstream::Failover);
    site.hook = JobState::Running;
    migrate(&mut site, "p", "b");
    site.until(|site| site.calls.len() == 1);
    migrate(&mut site, "p", "c");
    site.lose("b");
    site.sim.another_leader(3_600_000);
    site.sim.pass_time(280_000);
    site.hook = JobState::Succeeded;
    site.up.clone().into_iter().for_each(|node| site.sim.beat(node));
    site.wait(5);
    assert_eq!(site.calls.len(), 1);
    site.until(|site| site.subnets_node() == "nodes/c");
    assert!(site.calls[1].2 - site.calls[0].2 > 300_000);
    assert_eq!(site.network().move_generation, 2);
}

#[test]
fn the_hook_runs_again_on_the_original_node_after_an_abandoned_call() {
    let mut site = with_guest(Upstream::Failover);
    (site.hook, site.hook_moves_anyway) = (JobState::Failed, true);
    migrate(&mut site, "p", "b");
    site.until(|site| site.upstream == "b");
    site.hook_moves_anyway = false;
    migrate(&mut site, "p", "a");
    site.wait(30);
    assert_eq!(shown(&site, "b", "p"), "Remote a 192.0.2.1/32");
    site.hook = JobState::Succeeded;
    site.until(|site| site.network().forwarders.is_empty());
    assert_eq!((site.upstream.as_str(), site.network().subnet_move), ("a", None));
}

#[test]
fn subnets_stay_on_a_tie_and_on_a_lost_node_but_follow_restarted_guests() {
    let mut site = with_guest(Upstream::Failover);
    site.create("q", Some("b")).unwrap();
    site.wait(5);
    assert_eq!((site.calls.len(), shown(&site, "a", "q")), (0, "Remote b 192.0.2.2/32".into()));

    let mut site = with_guest(Upstream::Failover);
    site.create("q", None).unwrap();
    site.lose("a");
    assert!(site.calls.is_empty() && findings(&site, "b").contains("which is not READY"));
    site.declare_dead("a");
    site.until(|site| site.subnets_node() == "nodes/b" && site.network().forwarders.is_empty());
    assert_eq!(["p", "q"].map(|id| site.sim.domain(id).node), ["b"; 2]);
}

#[test]
fn a_static_network_blocks_a_drain_and_names_the_remedy() {
    let mut site = with_guest(Upstream::Static);
    let plan = |sim: &SimCluster| {
        let (world, id) = (sim.world(), NodeId::trusted("a"));
        let plan = drain::propose_drain(&sim.context(&world), &id, &limits());
        plan.unwrap().moves.remove(0)
    };
    let remedy = "vpsctl network set net --allow-forwarding true";
    assert!(site.sim.migrate("p", "b").unwrap_err().to_string().contains(remedy));
    assert!(plan(&site.sim).is_blocked() && plan(&site.sim).reason.contains(remedy));

    site.allow_forwarding();
    assert!(plan(&site.sim).reason.contains("a will keep forwarding its traffic"));
    let drain = site.drain("a");
    let drain = site.finish(&drain);
    assert_eq!(ended(&drain), (OperationState::Failed, "BLOCKED".into()));
    let remedy = "networks/net to domains/p: have the upstream router";
    assert!(drain.error.unwrap().message.contains(remedy) && findings(&site, "a").contains(remedy));
}

#[test]
fn a_node_needs_a_current_agent_an_uplink_and_a_hook() {
    let mut site = with_guest(Upstream::Failover);
    let mut refusal = |change: fn(&mut Hello)| {
        site.register("b", change);
        site.sim.migrate("p", "b").unwrap_err().to_string()
    };
    assert!(refusal(|hello| hello.network_version = 1).contains("upgrade its agent"));
    assert!(refusal(|hello| hello.uplinks.clear()).contains("--uplink"));
    assert!(refusal(|hello| hello.has_failover_hook = false).contains("--failover-hook"));
    site.register("b", |hello| hello.tunnel.as_mut().unwrap().address = "2001:db8::b".into());
    assert!(findings(&site, "a").contains("nodes/b an IPv6 one"));
}

#[test]
fn an_overlay_spans_the_nodes_of_its_members_and_of_their_migrations() {
    let mut site = Site::new(Upstream::Bgp);
    let (bridge, mode) = (String::from("dvp7"), NetworkMode::Private.into());
    let network = Network { bridge: bridge.clone(), mode, encrypted: true, ..Network::default() };
    site.add_network("inner", network);
    let nic = NetworkInterface { network: "networks/inner".into(), bridge, ..Default::default() };
    site.create_with("p", Some("a"), nic.clone()).unwrap();
    site.create_with("q", Some("b"), nic).unwrap();
    let overlays = |site: &Site, node| site.sim.world().overlays(&NodeId::trusted(node)).overlays;
    let with = |nodes: &[&str]| {
        let nodes = nodes.iter().map(ToString::to_string).collect();
        vec![Overlay { vni: 7, encrypted: true, nodes }]
    };
    assert_eq!(NODES.map(|node| overlays(&site, node)), [with(&["b"]), with(&["a"]), vec![]]);

    site.register("c", |hello| hello.tunnel.as_mut().unwrap().wireguard_key.clear());
    assert!(site.sim.migrate("q", "c").unwrap_err().to_string().contains("wireguard-tools"));
    site.register("c", |_| {});
    site.sim.observe("c", |seen| seen.bridge_mtus = [("br0".to_owned(), 1500)].into());
    let operation = site.sim.migrate("q", "c").unwrap().id;
    assert_eq!(
        [overlays(&site, "a"), overlays(&site, "c")],
        [with(&["b", "c"]), with(&["a", "b"])]
    );
    site.finish(&operation);
    assert_eq!(NODES.map(|node| overlays(&site, node)), [with(&["c"]), vec![], with(&["a"])]);

    // A restore forgets the network. Only its owner gets its segment back.
    assert!(site.sim.commit(&Txn::new().delete::<NetworkRecord>("inner")));
    let id = NetworkId::trusted("inner");
    assert_eq!(site.sim.world().forgotten_bridge(&id, "tenants/other"), None);
    let again =
        Network { subnet: "10.0.0.0/24".into(), mode, encrypted: true, ..Network::default() };
    site.sim.with(|cx| Ok((network::create(cx, &id, &again)?, ()))).unwrap();
    assert_eq!(overlays(&site, "a"), with(&["c"]));
}

#[test]
fn peers_exist_only_while_a_network_needs_tunnels() {
    let mut site = Site::new(Upstream::Bgp);
    let peers = |site: &Site| site.sim.world().peers(&NodeId::trusted("a"));
    assert_eq!(Vec::from_iter(peers(&site).nodes.into_keys()), ["b", "c"]);
    assert!(site.sim.commit(&Txn::new().delete::<NetworkRecord>("net")));
    assert_eq!(peers(&site), Peers::default());
}
