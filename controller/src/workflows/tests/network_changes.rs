//! Changes to networks, the order of allocation, the address history, and a network's nodes.

use drover_proto::agent::v1::{Hello, ObservedState};
use drover_proto::v1::{
    FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, Network, NetworkInterface,
    ProviderRules,
};
use drover_types::{DomainId, NetworkId, NodeId};

use super::harness::{SimCluster, hello, limits, new_domain, split};
use crate::model::DomainRecord;
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::migration::migrate_domain;
use crate::workflows::network::{self, Addressing, history};
use crate::workflows::node::registry;

const LAN: &str = "networks/lan";

fn lan() -> Network {
    Network {
        subnet: "10.0.0.0/24".into(),
        gateway: "10.0.0.1".into(),
        bridge: "br7".into(),
        ..Network::default()
    }
}

fn texts(items: &[&str]) -> Vec<String> {
    items.iter().map(|item| (*item).to_owned()).collect()
}

/// The nodes `a` and `b` with current agents, and the network.
fn cluster(network: &Network) -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    for name in ["a", "b"] {
        set_network_version(&mut sim, name, 1);
    }
    add(&mut sim, "lan", network).unwrap();
    sim
}

fn set_network_version(sim: &mut SimCluster, name: &str, network_version: u32) {
    let (id, hello) = (NodeId::trusted(name), Hello { network_version, ..hello(name, "boot-1") });
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
}

fn add(sim: &mut SimCluster, id: &str, network: &Network) -> Result<(), Refusal> {
    sim.with(|cx| {
        let network = network::with_whole_subnet(cx, network.clone());
        Ok((network::create(cx, &NetworkId::trusted(id), &network)?, ()))
    })
}

fn change(sim: &mut SimCluster, edit: impl FnOnce(&mut Network)) -> Result<(), Refusal> {
    let edited = |stored: &Network| {
        let mut network = stored.clone();
        edit(&mut network);
        Ok(network)
    };
    sim.with(|cx| Ok((network::update(cx, &NetworkId::trusted("lan"), "", edited)?, ())))
}

fn create_with(
    sim: &mut SimCluster,
    id: &str,
    mut nic: NetworkInterface,
) -> Result<NetworkInterface, Refusal> {
    sim.with(|cx| {
        let mut addressing = Addressing::new(cx);
        addressing.interface("nic", &mut nic)?;
        let mut new = NewDomain { addresses: addressing.finish(), ..new_domain(id, Some("a")) };
        new.spec.interfaces = vec![nic.clone()];
        Ok((network::admit(cx, create_domain(cx, &new)?.txn)?, ()))
    })?;
    Ok(nic)
}

fn requesting(addresses: &[&str]) -> NetworkInterface {
    NetworkInterface { network: LAN.into(), addresses: texts(addresses), ..Default::default() }
}

/// Creates a domain and returns its address.
fn create(sim: &mut SimCluster, id: &str) -> String {
    create_with(sim, id, requesting(&[])).unwrap().addresses.remove(0)
}

fn run(sim: &mut SimCluster, id: &str) {
    create(sim, id);
    let domain = sim.observed(id, 1, ObservedState::Running);
    sim.report("a", vec![domain]);
    sim.settle();
}

fn delete(sim: &mut SimCluster, id: &str) {
    let domain = sim.domain(id);
    let txn = Txn::new().delete::<DomainRecord>(id);
    sim.with(|cx| Ok((history::note_deletion(cx, txn, &domain), ()))).unwrap();
    sim.pass_time(2_000);
}

fn edit_domain(sim: &mut SimCluster, id: &str, edit: impl FnOnce(&mut DomainRecord)) {
    let mut domain = sim.domain(id);
    edit(&mut domain);
    sim.with(|cx| Ok((network::admit(cx, Txn::new().put(&domain))?, ()))).unwrap();
}

#[test]
fn the_address_that_has_been_free_longest_is_used_first() {
    let ranges = texts(&["10.0.0.10-10.0.0.11", "10.0.0.20-10.0.0.21"]);
    let mut sim = cluster(&Network { ranges, ..lan() });
    let first = ["p", "q", "r"].map(|id| create(&mut sim, id));
    assert_eq!(first, ["10.0.0.10", "10.0.0.11", "10.0.0.20"]);
    for id in ["q", "r", "p"] {
        delete(&mut sim, id);
    }
    let second = ["s", "t", "u", "v"].map(|id| create(&mut sim, id));
    assert_eq!(second, ["10.0.0.21", "10.0.0.11", "10.0.0.20", "10.0.0.10"]);
}

#[test]
fn the_history_names_the_holder_at_each_time() {
    let mut sim = cluster(&Network { ranges: texts(&["10.0.0.10"]), ..lan() });
    let start = sim.now.wall_ms;
    create(&mut sim, "old");
    sim.pass_time(10_000);
    edit_domain(&mut sim, "old", |domain| {
        domain.spec.as_mut().unwrap().labels.insert("tenant".into(), "acme".into());
    });
    sim.pass_time(10_000);
    delete(&mut sim, "old");
    sim.pass_time(8_000);
    sim.beat("a");
    create(&mut sim, "new");
    let at = |seconds: Option<i64>| {
        let (address, time) = ("10.0.0.10".parse().unwrap(), seconds.map(|s| start + s * 1000));
        let holders = history::holders(&sim.world(), &sim.view(), address, time);
        holders
            .iter()
            .map(|holder| format!("{} {}", holder.domain, holder.tenant))
            .collect::<Vec<_>>()
    };
    assert_eq!(at(None), ["domains/new ", "domains/old tenants/acme", "domains/old "]);
    assert_eq!(at(Some(5)), ["domains/old "]);
    assert_eq!(at(Some(15)), ["domains/old tenants/acme"]);
    assert!(at(Some(-5)).is_empty() && at(Some(25)).is_empty());
    assert_eq!(at(Some(3600)), ["domains/new "]);
}

#[test]
fn reserved_addresses_need_a_request_and_blocked_ones_are_refused() {
    let (reserved, blocked) = (texts(&["10.0.0.2"]), texts(&["10.0.0.3"]));
    let mut sim = cluster(&Network { reserved, blocked, ..lan() });
    assert_eq!(create(&mut sim, "p"), "10.0.0.4");
    create_with(&mut sim, "q", requesting(&["10.0.0.2"])).unwrap();
    let refusal = create_with(&mut sim, "r", requesting(&["10.0.0.3"])).unwrap_err().to_string();
    assert!(refusal.contains("not blocked in networks/lan"), "{refusal}");
    change(&mut sim, |network| network.blocked.clear()).unwrap();
    assert_eq!(create(&mut sim, "r"), "10.0.0.3");
}

#[test]
fn an_address_comes_with_its_fixed_mac_address() {
    let macs = [("10.0.0.2".to_owned(), "02:00:00:00:00:02".to_owned())].into();
    let mut sim = cluster(&Network { macs, ..lan() });
    let other =
        |addresses| NetworkInterface { mac: "02:00:00:00:00:09".into(), ..requesting(addresses) };
    let refusal = create_with(&mut sim, "p", other(&["10.0.0.2"])).unwrap_err().to_string();
    assert!(refusal.contains("needs 02:00:00:00:00:02"), "{refusal}");
    assert_eq!(create_with(&mut sim, "p", other(&[])).unwrap().addresses, ["10.0.0.3"]);
    assert_eq!(create_with(&mut sim, "q", requesting(&[])).unwrap().mac, "02:00:00:00:00:02");
}

#[test]
fn a_routed_subnet_yields_all_its_addresses() {
    let mut sim = cluster(&Network { subnet: "203.0.113.8/29".into(), ..lan() });
    let got: Vec<_> = (0..8).map(|n| create(&mut sim, &format!("d{n}"))).collect();
    assert_eq!(got, (8..16).map(|n| format!("203.0.113.{n}")).collect::<Vec<_>>());
    create_with(&mut sim, "ninth", requesting(&[])).unwrap_err();
}

#[test]
fn private_subnets_may_repeat_in_other_vlans_but_public_ones_not() {
    let mut sim = cluster(&Network { vlan: 100, ..lan() });
    assert_eq!(sim.world().version(), ClusterVersion::Networks);
    add(&mut sim, "same", &Network { vlan: 100, ..lan() }).unwrap_err();
    add(&mut sim, "other", &Network { vlan: 200, ..lan() }).unwrap();
    let in_other = NetworkInterface { network: "networks/other".into(), ..requesting(&[]) };
    let other = create_with(&mut sim, "q", in_other).unwrap();
    assert_eq!((other.vlan, &other.addresses[0]), (200, &create(&mut sim, "p")));
    let public = |vlan| Network { subnet: "192.0.1.0/24".into(), vlan, ..Network::default() };
    add(&mut sim, "public", &public(1)).unwrap();
    add(&mut sim, "twin", &public(2)).unwrap_err();
}

#[test]
fn a_change_reaches_running_domains_except_for_the_mtu() {
    let mut sim = cluster(&lan());
    run(&mut sim, "p");
    assert_eq!(sim.world().version(), ClusterVersion::Initial);
    let refusal = change(&mut sim, |network| network.gateway = "10.0.0.2".into()).unwrap_err();
    assert!(refusal.to_string().contains("domains/p has this one"), "{refusal}");
    change(&mut sim, |network| {
        (network.gateway, network.mtu) = ("10.0.0.254".into(), 1400);
        network.name_servers = texts(&["9.9.9.9"]);
    })
    .unwrap();
    sim.settle();
    let nic = sim.assignment("a", "p").unwrap().spec.unwrap().interfaces.remove(0);
    assert_eq!((nic.gateway.as_str(), nic.mtu), ("10.0.0.254", 0));
    assert_eq!((nic.addresses, nic.name_servers), (texts(&["10.0.0.2"]), texts(&["9.9.9.9"])));
}

#[test]
fn a_large_cluster_places_a_domain_only_on_a_node_in_its_network() {
    let names = Vec::from_iter((10..50).map(|number| format!("n{number}")));
    let mut sim = SimCluster::with_nodes(&Vec::from_iter(names.iter().map(String::as_str)));
    add(&mut sim, "lan", &lan()).unwrap();
    for name in names.iter().filter(|name| *name != "n33") {
        sim.observe(name, |seen| seen.bridge_mtus = [("br0".to_owned(), 1500)].into());
    }
    // For the second domain, that node is also the best fit.
    for id in ["p", "q"] {
        let mut new = new_domain(id, None);
        new.spec.interfaces = vec![NetworkInterface { network: LAN.into(), ..Default::default() }];
        sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        assert_eq!(sim.domain(id).node, "n33");
    }
}

#[test]
fn a_domain_moves_only_to_nodes_in_its_network() {
    let mut sim = cluster(&Network { vlan: 100, ..lan() });
    run(&mut sim, "p");
    let refusal = |sim: &mut SimCluster| {
        let id = DomainId::trusted("p");
        sim.with(|cx| migrate_domain(cx, &id, None, &limits()).map(split)).unwrap_err();
        sim.migrate("p", "b").unwrap_err().to_string()
    };
    sim.observe("b", |seen| seen.bridge_mtus = [("br0".to_owned(), 1500)].into());
    assert!(refusal(&mut sim).contains("has no bridge br7"));
    sim.observe("b", |seen| seen.bridge_mtus = [("br7".to_owned(), 1500)].into());
    assert!(refusal(&mut sim).contains("does not filter VLANs on bridge br7"));
    sim.observe("b", |seen| seen.vlan_bridges = texts(&["br7"]));
    change(&mut sim, |network| network.node_labels = texts(&["site=fra"])).unwrap();
    assert!(refusal(&mut sim).contains("lacks the label site=fra"));
    change(&mut sim, |network| network.node_labels.clear()).unwrap();
    set_network_version(&mut sim, "b", 0);
    assert!(refusal(&mut sim).contains("upgrade its agent"));
    set_network_version(&mut sim, "b", 1);
    sim.migrate("p", "b").unwrap();
}

#[test]
fn a_domains_provider_rules_come_before_its_networks() {
    let rules = |action: FirewallAction| ProviderRules {
        rules: vec![FirewallRule {
            direction: FirewallDirection::Outgoing.into(),
            action: action.into(),
            protocol: FirewallProtocol::Tcp.into(),
            ports: texts(&["25"]),
            ..FirewallRule::default()
        }],
    };
    let mut sim = cluster(&lan());
    run(&mut sim, "p");
    let block = |network: &mut Network| network.provider_rules = Some(rules(FirewallAction::Drop));
    set_network_version(&mut sim, "a", 0);
    assert!(change(&mut sim, block).unwrap_err().to_string().contains("upgrade its agent"));
    set_network_version(&mut sim, "a", 1);
    change(&mut sim, block).unwrap();
    edit_domain(&mut sim, "p", |domain| {
        domain.spec.as_mut().unwrap().provider_rules = Some(rules(FirewallAction::Accept));
    });
    let assigned = sim.assignment("a", "p").unwrap().interfaces.remove(0).provider_rules;
    let actions: Vec<_> = assigned.iter().map(FirewallRule::action).collect();
    assert_eq!(actions, [FirewallAction::Accept, FirewallAction::Drop]);
}
