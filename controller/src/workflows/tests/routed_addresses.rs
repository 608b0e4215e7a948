//! The addresses of routed and private networks.

mod speed;

use drover_proto::agent::v1::{Hello, TunnelEndpoint};
use drover_proto::v1::{
    AddAddressRequest, Network, NetworkInterface, NetworkMode, Quota, Routing, Tenant, Upstream,
    Verdict,
};
use drover_types::{DomainId, ManagedBridge, NetworkId, NodeId, TenantId};

use super::harness::{SimCluster, hello, new_domain};
use crate::api::validate;
use crate::model::{DomainRecord, NetworkRecord, SubnetMove, TENANT_LABEL};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::{address, admission, tenant};
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::network::{self, Addressing, history};
use crate::workflows::node::registry;

/// The nodes `a` and `b` with current agents, and the tenants `acme` and `bob`.
pub(super) fn cluster() -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    for name in ["a", "b"] {
        set_network_version(&mut sim, name, 2);
    }
    for id in ["acme", "bob"] {
        sim.with(|cx| tenant::create(cx, &TenantId::trusted(id), &Tenant::default())).unwrap();
    }
    sim
}

pub(super) fn set_network_version(sim: &mut SimCluster, name: &str, network_version: u32) {
    let address = format!("10.9.0.{}", name.as_bytes()[0]);
    let tunnel = Some(TunnelEndpoint { address, wireguard_key: String::new() });
    let hello =
        Hello { network_version, tunnel, uplinks: vec!["eth0".into()], ..hello(name, "boot-1") };
    let id = NodeId::trusted(name);
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
}

/// Commits a decision after the checks that apply to every API call.
pub(super) fn call(
    sim: &mut SimCluster,
    decide: impl FnOnce(&Context<'_>) -> Result<Txn, Refusal>,
) -> Result<(), String> {
    let result = sim.with(|cx| Ok((network::admit(cx, admission::admit(cx, decide(cx)?)?)?, ())));
    result.map_err(|refusal| refusal.to_string())
}

#[track_caller]
pub(super) fn refused<T: std::fmt::Debug>(result: Result<T, String>, part: &str) {
    let message = result.unwrap_err();
    assert!(message.contains(part), "{message}");
}

pub(super) fn routed(subnet: &str) -> Network {
    let routing = Some(Routing { upstream: Upstream::Bgp.into(), ..Routing::default() });
    Network {
        mode: NetworkMode::Routed.into(),
        subnet: subnet.into(),
        routing,
        ..Network::default()
    }
}

pub(super) fn private(tenant: &str) -> Network {
    let (subnet, tenant) = ("10.0.0.0/24".into(), format!("tenants/{tenant}"));
    Network { mode: NetworkMode::Private.into(), subnet, tenant, ..Network::default() }
}

pub(super) fn add(sim: &mut SimCluster, id: &str, given: &Network) -> Result<(), String> {
    call(sim, |cx| {
        let valid = network::with_whole_subnet(cx, validate::network(Some(given))?);
        network::create(cx, &NetworkId::trusted(id), &valid)
    })
}

pub(super) fn shown(sim: &SimCluster, id: &str) -> Network {
    let world = sim.world();
    network::present(&world, &world.networks[id])
}

/// Creates a domain of the tenant on the node, with one interface and any requested address.
pub(super) fn create(
    sim: &mut SimCluster,
    (id, tenant, node): (&str, &str, &str),
    network: &str,
    requested: &[&str],
) -> Result<NetworkInterface, String> {
    let addresses = requested.iter().map(|text| (*text).to_owned()).collect();
    let mut nic = NetworkInterface {
        network: format!("networks/{network}"),
        addresses,
        ..Default::default()
    };
    call(sim, |cx| {
        let mut addressing = Addressing::new(cx);
        addressing.interface("nic", &mut nic)?;
        let mut new = NewDomain { addresses: addressing.finish(), ..new_domain(id, Some(node)) };
        (new.spec.vcpus, new.spec.memory_bytes) = (0, 1);
        new.spec.interfaces = vec![nic.clone()];
        new.spec.labels.insert(TENANT_LABEL.into(), tenant.into());
        Ok(create_domain(cx, &new)?.txn)
    })?;
    Ok(nic)
}

/// Creates a domain in `net`, and returns its address.
fn next(sim: &mut SimCluster, id: &str) -> Result<String, String> {
    Ok(create(sim, (id, "acme", "a"), "net", &[])?.addresses.remove(0))
}

pub(super) fn delete(sim: &mut SimCluster, id: &str) {
    let domain = sim.domain(id);
    call(sim, |cx| Ok(history::note_deletion(cx, Txn::new().delete::<DomainRecord>(id), &domain)))
        .unwrap();
    sim.pass_time(2_000);
}

pub(super) fn set_tenant(sim: &mut SimCluster, id: &str, tenant: &str) -> Result<(), String> {
    let mut domain = sim.domain(id);
    domain.spec.get_or_insert_default().labels.insert(TENANT_LABEL.into(), tenant.into());
    call(sim, |_| Ok(Txn::new().put(&domain)))
}

pub(super) fn set_quota(sim: &mut SimCluster, quota: Quota) {
    let id = TenantId::trusted("acme");
    sim.with(|cx| tenant::update(cx, &id, "", |stored| stored.quota = Some(quota))).unwrap();
}

pub(super) fn delete_tenant(sim: &mut SimCluster, id: &str) -> Result<(), String> {
    let view = sim.view();
    call(sim, |cx| tenant::delete(cx, &view, &TenantId::trusted(id), ""))
}

/// Newest first.
pub(super) fn holders(sim: &SimCluster, address: &str) -> Vec<String> {
    let all = history::holders(&sim.world(), &sim.view(), address.parse().unwrap(), None);
    let line = |stored: drover_proto::v1::AddressHolder| {
        let tense = if stored.end_time.is_some() { "had" } else { "has" };
        format!("{} {tense} {}", stored.domain, stored.address)
    };
    all.into_iter().map(line).collect()
}

fn set_name(sim: &mut SimCluster, id: &str, of: &str) -> Result<(), String> {
    call(sim, |cx| Ok(address::set_reverse_dns(cx, &DomainId::trusted(id), of, "mail.example")?.0))
}

#[test]
fn every_address_of_a_routed_subnet_is_given_out_as_a_host_route() {
    for (subnet, count) in [("192.0.2.8/32", 1), ("192.0.2.8/31", 2), ("192.0.2.8/30", 4)] {
        let mut sim = cluster();
        add(&mut sim, "net", &routed(subnet)).unwrap();
        for index in 0..count {
            let nic = create(&mut sim, (&format!("d{index}"), "acme", "a"), "net", &[]).unwrap();
            assert_eq!(nic.addresses, [format!("192.0.2.{}", 8 + index)]);
            assert_eq!(
                (&*nic.bridge, nic.prefix_length, &*nic.gateway),
                ("dvrouted", 32, "169.254.0.1")
            );
        }
        refused(next(&mut sim, "more"), "no address left");
        let network = shown(&sim, "net");
        assert_eq!((network.addresses_used, network.addresses_total), (count, count));
        refused(add(&mut sim, "other", &routed("192.0.2.0/24")), "overlaps no other routed one");
    }
}

#[test]
fn a_network_that_would_not_work_is_refused_or_shows_what_runs_out() {
    let mut sim = cluster();
    refused(add(&mut sim, "net", &routed("10.9.0.0/24")), "nodes/a has 10.9.0.97");
    let with_gateway = Network { gateway: "10.0.0.1".into(), ..private("acme") };
    refused(add(&mut sim, "inner", &with_gateway), "network.gateway");
    let (blocked, ipv6_subnet) = (vec!["10.9.0.97-10.9.0.98".into()], "2001:db8::/64".into());
    add(&mut sim, "net", &Network { blocked, ipv6_subnet, ..routed("10.9.0.0/24") }).unwrap();
    assert_eq!(shown(&sim, "net").addresses_total, 1);
    next(&mut sim, "p").unwrap();
    refused(next(&mut sim, "q"), "each interface takes a /64");
}

#[test]
fn no_change_lets_a_network_assign_the_address_of_a_node() {
    let mut sim = cluster();
    let ranges = vec!["10.9.0.200-10.9.0.210".into()];
    let blocked = vec!["10.9.0.97".into()];
    add(&mut sim, "net", &Network { ranges, blocked, ..routed("10.9.0.0/24") }).unwrap();
    let mut change = |edit: fn(&mut Network)| {
        let edited = |stored: &Network| {
            let mut network = stored.clone();
            edit(&mut network);
            Ok(network)
        };
        call(&mut sim, |cx| network::update(cx, &NetworkId::trusted("net"), "", edited))
    };
    refused(change(|net| net.ranges.push("10.9.0.90-10.9.0.99".into())), "nodes/b has 10.9.0.98");
    change(|net| net.ranges.push("10.9.0.90-10.9.0.97".into())).unwrap();
    refused(change(|net| net.blocked.clear()), "nodes/a has 10.9.0.97");
}

#[test]
fn doctor_reports_a_node_that_joins_with_the_address_of_a_guest() {
    for mode in [NetworkMode::Routed, NetworkMode::Unspecified] {
        let mut sim = cluster();
        let mut network = Network { ranges: vec!["10.9.0.99".into()], ..routed("10.9.0.0/24") };
        network.routing.take_if(|_| mode != NetworkMode::Routed);
        add(&mut sim, "net", &Network { mode: mode.into(), ..network }).unwrap();
        next(&mut sim, "web").unwrap();
        let finding = |sim: &SimCluster| network::conflicts_finding(&sim.world());
        assert_eq!(finding(&sim).verdict(), Verdict::Ok);
        set_network_version(&mut sim, "c", 2);
        assert_eq!(finding(&sim).verdict(), Verdict::Error);
        assert_eq!(finding(&sim).message, "domains/web has 10.9.0.99, the address of nodes/c");
    }
}

#[test]
fn prefixes_are_whole_and_avoid_reserved_and_blocked_addresses() {
    let mut sim = cluster();
    let network = Network {
        ranges: vec!["2001:db8::/62".into(), "2001:db8:0:8::-2001:db8:0:9::5".into()],
        reserved: vec!["2001:db8:0:1::77".into()],
        blocked: vec!["2001:db8:0:2:ffff::/80".into()],
        ..routed("2001:db8::/48")
    };
    add(&mut sim, "net", &network).unwrap();
    let nic = create(&mut sim, ("one", "acme", "a"), "net", &[]).unwrap();
    assert_eq!((&*nic.addresses[0], &*nic.ipv6_prefixes[0]), ("2001:db8::1", "2001:db8::/64"));
    assert_eq!((nic.ipv6_prefix_length, &*nic.ipv6_gateway), (64, "fe80::1"));
    assert_eq!(next(&mut sim, "two").unwrap(), "2001:db8:0:3::1");
    assert_eq!(next(&mut sim, "three").unwrap(), "2001:db8:0:8::1");
    refused(next(&mut sim, "four"), "no address left");
    let network = shown(&sim, "net");
    assert_eq!((network.addresses_used, network.addresses_total), (3, 3));

    let mut request =
        |requested: &[&str]| create(&mut sim, ("four", "acme", "a"), "net", requested);
    refused(request(&["2001:db8:0:3::beef"]), "in a free /64: domains/two has");
    refused(request(&["2001:db8:0:2::1"]), "not blocked");
    refused(request(&["2001:db8:0:9::1"]), "expected an address from");
    refused(request(&["2001:db8:0:1::1", "2001:db8:0:1::2"]), "this domain has");
    let nic = request(&["2001:db8:0:1::"]).unwrap();
    assert_eq!(
        (&*nic.addresses[0], &*nic.ipv6_prefixes[0]),
        ("2001:db8:0:1::1", "2001:db8:0:1::/64")
    );
}

#[test]
fn the_prefix_that_is_free_longest_returns_first_and_any_address_finds_its_holders() {
    let mut sim = cluster();
    add(&mut sim, "net", &routed("2001:db8::/62")).unwrap();
    for id in ["d0", "d1", "d2"] {
        next(&mut sim, id).unwrap();
    }
    delete(&mut sim, "d2");
    delete(&mut sim, "d0");
    let given = ["x", "y", "z"].map(|id| next(&mut sim, id).unwrap());
    assert_eq!(given, ["2001:db8:0:3::1", "2001:db8:0:2::1", "2001:db8::1"]);
    for address in ["2001:db8:0:2::1", "2001:db8:0:2:dead::beef"] {
        let expected = ["domains/y has 2001:db8:0:2::/64", "domains/d2 had 2001:db8:0:2::/64"];
        assert_eq!(holders(&sim, address), expected);
    }
    assert_eq!(holders(&sim, "2001:db8:0:4::1"), [""; 0]);
}

#[test]
fn a_removed_address_takes_its_prefix_and_names_along() {
    let mut sim = cluster();
    add(&mut sim, "net", &routed("2001:db8::/48")).unwrap();
    let mut single = routed("2001:db8:1::/64");
    single.routing.get_or_insert_default().ipv6_prefix_length = 128;
    add(&mut sim, "single", &single).unwrap();
    next(&mut sim, "web").unwrap();
    let idle = DomainRecord { operation: String::new(), ..sim.domain("web") };
    assert!(sim.commit(&Txn::new().put(&idle)));
    let id = DomainId::trusted("web");
    for (network, requested) in [("", "2001:db8:0:7::53"), ("networks/single", "")] {
        let request = AddAddressRequest {
            network: network.into(),
            address: requested.into(),
            ipv6: true,
            ..Default::default()
        };
        call(&mut sim, |cx| Ok(address::add(cx, &id, &request)?.0)).unwrap();
    }
    let prefixes =
        |sim: &SimCluster| sim.domain("web").spec.unwrap().interfaces.remove(0).ipv6_prefixes;
    assert_eq!(prefixes(&sim), ["2001:db8::/64", "2001:db8:0:7::/64", "2001:db8:1::1/128"]);
    for address in ["2001:db8::25", "2001:DB8:0:7::25", "2001:db8:0:7::53"] {
        set_name(&mut sim, "web", address).unwrap();
    }
    refused(set_name(&mut sim, "web", "2001:db8:1::2"), "one of the domain's addresses");

    call(&mut sim, |cx| address::remove(cx, &id, "2001:db8:0:7::53")).unwrap();
    assert_eq!(prefixes(&sim), ["2001:db8::/64", "2001:db8:1::1/128"]);
    assert!(sim.domain("web").contract.unwrap().reverse_dns.keys().eq(["2001:db8::25"]));
    assert_eq!(holders(&sim, "2001:db8:0:7::9"), ["domains/web had 2001:db8:0:7::/64"]);
}

#[test]
fn the_previous_node_of_a_network_becomes_a_forwarder() {
    let mut sim = cluster();
    let at = |node: &str| Network {
        routing: Some(Routing { node: format!("nodes/{node}"), ..Routing::default() }),
        ..routed("192.0.2.0/29")
    };
    refused(add(&mut sim, "net", &at("typo")), "nodes/typo does not exist");
    add(&mut sim, "net", &at("a")).unwrap();
    let mut set = |node: &str| -> Result<Vec<String>, String> {
        let change = |stored: &Network| {
            validate::network_update(stored, &at(node), &["routing.node".into()])
        };
        call(&mut sim, |cx| network::update(cx, &NetworkId::trusted("net"), "", change))?;
        Ok(sim.world().networks["net"]
            .value
            .forwarders
            .iter()
            .map(|old| old.node.clone())
            .collect())
    };
    refused(set("typo"), "nodes/typo does not exist");
    assert_eq!(set("a").unwrap(), [""; 0]);
    assert_eq!(set("b").unwrap(), ["a"]);
    assert_eq!(set("a").unwrap(), ["b"]);

    let subnet_move =
        Some(SubnetMove { to: "b".into(), error: "HTTP 409".into(), ..SubnetMove::default() });
    let record = NetworkRecord { subnet_move, ..sim.world().networks["net"].value.clone() };
    assert!(sim.commit(&Txn::new().put(&record)));
    let routing = shown(&sim, "net").routing.unwrap();
    assert_eq!((&*routing.next_node, &*routing.hook_error), ("nodes/b", "HTTP 409"));
}

#[test]
fn private_networks_overlap_and_admit_only_their_tenant() {
    let mut sim = cluster();
    add(&mut sim, "public", &routed("10.0.0.0/24")).unwrap();
    let bridges = ["acme", "bob"].map(|id| {
        add(&mut sim, id, &private(id)).unwrap();
        let nic = create(&mut sim, (id, id, "a"), id, &[]).unwrap();
        assert_eq!((&*nic.addresses[0], nic.prefix_length, nic.mtu), ("10.0.0.1", 24, 1450));
        nic.bridge
    });
    assert!(bridges[0] != bridges[1] && bridges.iter().all(|name| ManagedBridge::is_private(name)));
    refused(create(&mut sim, ("spy", "bob", "a"), "acme", &[]), "interfaces[0].network");
    refused(set_tenant(&mut sim, "acme", "bob"), "the private networks/acme");
    refused(add(&mut sim, "typo", &private("typo")), "tenants/typo does not exist");
}

#[test]
fn private_addresses_are_not_counted_recorded_or_named() {
    let mut sim = cluster();
    set_quota(
        &mut sim,
        Quota { ipv4_addresses: Some(0), private_networks: Some(1), ..Quota::default() },
    );
    add(&mut sim, "net", &private("acme")).unwrap();
    refused(
        add(&mut sim, "second", &private("acme")),
        "quota.private_networks of tenants/acme is 1",
    );
    let address = next(&mut sim, "web").unwrap();
    refused(set_name(&mut sim, "web", &address), "outside private networks");
    assert_eq!(holders(&sim, &address), [""; 0]);
    delete(&mut sim, "web");
    assert_eq!(holders(&sim, &address), [""; 0]);
}

#[test]
fn a_tenant_has_16_private_networks_by_default_which_end_with_it() {
    let mut sim = cluster();
    add(&mut sim, "bob", &private("bob")).unwrap();
    for index in 0..16 {
        add(&mut sim, &format!("net{index}"), &private("acme")).unwrap();
    }
    refused(add(&mut sim, "more", &private("acme")), "is 16: 16 in use");
    delete_tenant(&mut sim, "acme").unwrap();
    assert!(sim.world().networks.keys().eq(["bob"]));
}

/// The nodes have 10.9.0.97 and 10.9.0.98.
#[test]
fn no_guest_gets_the_address_of_a_node() {
    let ranges = vec!["10.9.0.97-10.9.0.99".to_owned()];
    let bridged = Network { subnet: "10.9.0.0/24".into(), ranges, ..Network::default() };
    let mut sim = cluster();
    add(&mut sim, "net", &bridged).unwrap();
    refused(create(&mut sim, ("asks", "acme", "a"), "net", &["10.9.0.98"]), "a node has this one");
    assert_eq!(next(&mut sim, "first").unwrap(), "10.9.0.99");
    refused(next(&mut sim, "second"), "no address left");

    let mut sim = cluster();
    let reserved = vec!["10.9.0.97-10.9.0.98".to_owned()];
    add(&mut sim, "net", &Network { reserved, ..routed("10.9.0.0/24") }).unwrap();
    refused(create(&mut sim, ("asks", "acme", "a"), "net", &["10.9.0.98"]), "a node has this one");
}
