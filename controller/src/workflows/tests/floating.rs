//! Floating addresses.

use drover_proto::agent::v1::ObservedState;
use drover_proto::v1::{FloatingAddress, FloatingAddressState as State, Network, Quota};
use drover_types::{DomainId, FloatingAddressId, NetworkId, NodeId};

use super::harness::SimCluster;
use super::routed_addresses::{
    add, call, cluster, create, delete, delete_tenant, holders, private, refused, routed,
    set_network_version, set_quota, set_tenant, shown,
};
use crate::model::{DomainRecord, EventRecord, LedgerPageRecord};
use crate::store::Txn;
use crate::workflows::billing::{address, ledger};
use crate::workflows::network;
use crate::workflows::network::floating::{self, Change};
use crate::workflows::node::dead;

const ADDRESS: &str = "192.0.2.2";

/// acme's running domains `one` on `a` and `two` on `b`. `one` has the floating address `ip`.
fn sim() -> SimCluster {
    let mut sim = cluster();
    let network = Network { ipv6_subnet: "2001:db8::/48".into(), ..routed("192.0.2.0/24") };
    add(&mut sim, "net", &network).unwrap();
    for (id, node) in [("one", "a"), ("two", "b")] {
        create(&mut sim, (id, "acme", node), "net", &[]).unwrap();
        let domain = sim.observed(id, 1, ObservedState::Running);
        sim.report(node, vec![domain]);
        sim.settle();
    }
    allocate(&mut sim, "ip", &for_domain("one")).unwrap();
    sim.pass_time(1_000);
    sim
}

fn request() -> FloatingAddress {
    FloatingAddress {
        network: "networks/net".into(),
        tenant: "tenants/acme".into(),
        ..Default::default()
    }
}

fn for_domain(id: &str) -> FloatingAddress {
    FloatingAddress { domain: format!("domains/{id}"), ..request() }
}

fn allocate(sim: &mut SimCluster, id: &str, given: &FloatingAddress) -> Result<(), String> {
    call(sim, |cx| floating::create(cx, &FloatingAddressId::trusted(id), given))
}

fn assign(sim: &mut SimCluster, id: &str, domain: &str) -> Result<(), String> {
    let change = Change { domain: Some(domain.into()), ..Change::default() };
    call(sim, |cx| floating::update(cx, &FloatingAddressId::trusted(id), "", &change))
}

fn release(sim: &mut SimCluster, id: &str) -> Result<(), String> {
    call(sim, |cx| floating::delete(cx, &FloatingAddressId::trusted(id), ""))
}

fn get(sim: &SimCluster, id: &str) -> FloatingAddress {
    floating::present(&sim.world().floating_addresses[id])
}

/// The state of `ip` once the workflows are at rest, and the nodes whose guests may use it.
fn settled(sim: &mut SimCluster) -> (State, Vec<&'static str>) {
    sim.settle();
    let has = |node: &&str| {
        let mut nics = sim.desired(node).into_iter().flat_map(|assignment| assignment.interfaces);
        nics.any(|nic| nic.floating_addresses.iter().any(|address| address == ADDRESS))
    };
    (get(sim, "ip").state(), ["a", "b"].into_iter().filter(has).collect())
}

#[test]
fn the_next_holder_waits_until_the_previous_node_has_applied_the_withdrawal() {
    let mut sim = sim();
    assert_eq!(settled(&mut sim), (State::Assigned, vec!["a"]));
    assign(&mut sim, "ip", "domains/two").unwrap();
    sim.beat("b");
    assert_eq!(settled(&mut sim), (State::Moving, vec![]));
    assert!(get(&sim, "ip").state_reason.contains("nodes/a"));
    sim.observe("a", |seen| seen.routing_error = "nft failed".into());
    sim.beat("a");
    assert_eq!(settled(&mut sim), (State::Moving, vec![]));
    sim.observe("a", |seen| seen.routing_error.clear());
    assert_eq!(settled(&mut sim), (State::Assigned, vec!["b"]));
    assert_eq!(holders(&sim, ADDRESS), ["domains/two has 192.0.2.2", "domains/one had 192.0.2.2"]);
}

#[test]
fn a_migrating_holder_needs_both_of_its_nodes() {
    let mut sim = sim();
    sim.migrate("one", "b").unwrap();
    assign(&mut sim, "ip", "domains/two").unwrap();
    assert_eq!(sim.world().floating_addresses["ip"].value.withdrawing_nodes, ["a", "b"]);
    sim.beat("a");
    assert_eq!(settled(&mut sim), (State::Moving, vec![]));
    sim.beat("b");
    assert_eq!(settled(&mut sim), (State::Assigned, vec!["b"]));
}

#[test]
fn a_lost_node_holds_the_address_until_it_is_declared_dead() {
    let mut sim = sim();
    sim.observe("a", |seen| seen.connected = false);
    assign(&mut sim, "ip", "domains/two").unwrap();
    sim.pass_time(60_000);
    sim.beat("b");
    assert_eq!(settled(&mut sim), (State::Moving, vec![]));
    sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted("a"), true)?, ()))).unwrap();
    assert_eq!(settled(&mut sim), (State::Assigned, vec!["b"]));
}

#[test]
fn several_addresses_reach_one_domain_up_to_its_limit() {
    let mut sim = sim();
    let ids: Vec<String> = (0..15).map(|index| format!("ip{index}")).collect();
    for id in &ids {
        allocate(&mut sim, id, &for_domain("one")).unwrap();
    }
    for id in ids.iter().map(String::as_str).chain(["ip"]) {
        assign(&mut sim, id, "domains/two").unwrap();
    }
    refused(allocate(&mut sim, "more", &for_domain("two")), "fewer than 16");
    sim.beat("a");
    sim.settle();
    assert_eq!(sim.domain("two").floating_addresses.len(), 16);
}

#[test]
fn an_address_outlives_its_holder_and_the_domain_it_was_moving_to() {
    let mut sim = sim();
    allocate(&mut sim, "second", &for_domain("two")).unwrap();
    assign(&mut sim, "second", "domains/one").unwrap();
    delete(&mut sim, "one");
    sim.report("a", vec![]);
    sim.beat("b");
    assert_eq!(settled(&mut sim), (State::Unassigned, vec![]));
    assert_eq!(get(&sim, "second").state(), State::Unassigned);
    assert_eq!(holders(&sim, ADDRESS), ["domains/one had 192.0.2.2"]);

    delete(&mut sim, "two");
    let delete_network =
        |sim: &mut SimCluster| call(sim, |cx| network::delete(cx, &NetworkId::trusted("net"), ""));
    refused(delete_network(&mut sim), "in use by floatingAddresses/ip, floatingAddresses/second");
    refused(delete_tenant(&mut sim, "acme"), "still has floating addresses (2)");
    release(&mut sim, "ip").unwrap();
    release(&mut sim, "second").unwrap();
    delete_network(&mut sim).unwrap();
    delete_tenant(&mut sim, "acme").unwrap();
}

#[test]
fn an_address_stays_with_its_tenant() {
    let mut sim = sim();
    set_tenant(&mut sim, "one", "bob").unwrap();
    assert_eq!(sim.domain("one").floating_addresses, []);
    refused(release(&mut sim, "ip"), "is MOVING");
    sim.beat("a");
    assert_eq!(settled(&mut sim), (State::Unassigned, vec![]));
    refused(assign(&mut sim, "ip", "domains/one"), "a domain of tenants/acme");
    assign(&mut sim, "ip", "domains/two").unwrap();
    refused(release(&mut sim, "ip"), "unassign it first");
}

/// Recovery writes domains without the checks of an API call.
#[test]
fn an_address_is_withdrawn_if_a_restore_finds_another_owner() {
    let edits: [fn(&mut DomainRecord); 2] = [
        |one| drop(one.spec.get_or_insert_default().labels.insert("tenant".into(), "bob".into())),
        |one| one.spec.get_or_insert_default().interfaces[0].addresses[0] = ADDRESS.into(),
    ];
    for (edit, why) in
        edits.into_iter().zip(["a domain of tenants/acme", "before a cluster restore"])
    {
        let mut sim = sim();
        let mut one = sim.domain("one");
        edit(&mut one);
        assert!(sim.commit(&Txn::new().put(&one)));
        assert_eq!(settled(&mut sim), (State::Moving, vec![]));
        refused(assign(&mut sim, "ip", "domains/one"), why);
    }
}

#[test]
fn the_holder_needs_an_interface_on_the_segment_and_a_current_agent() {
    let mut sim = sim();
    add(&mut sim, "lan", &Network { subnet: "10.1.0.0/24".into(), ..Network::default() }).unwrap();
    create(&mut sim, ("bridged", "acme", "b"), "lan", &[]).unwrap();
    refused(assign(&mut sim, "ip", "domains/bridged"), "on the bridge and VLAN of networks/net");

    assign(&mut sim, "ip", "domains/two").unwrap();
    set_network_version(&mut sim, "b", 1);
    sim.beat("a");
    assert_eq!(settled(&mut sim), (State::Unassigned, vec![]));
    refused(assign(&mut sim, "ip", "domains/two"), "upgrade its agent");
}

#[test]
fn an_address_is_allocated_and_counted_like_any_other() {
    let mut sim = sim();
    refused(create(&mut sim, ("new", "bob", "a"), "net", &[ADDRESS]), "floatingAddresses/ip has");
    refused(
        allocate(&mut sim, "taken", &FloatingAddress { address: "192.0.2.0".into(), ..request() }),
        "domains/one has",
    );
    add(&mut sim, "own", &private("acme")).unwrap();
    refused(
        allocate(&mut sim, "own", &FloatingAddress { network: "networks/own".into(), ..request() }),
        "BRIDGED or ROUTED",
    );
    assert_eq!(shown(&sim, "net").addresses_used, 3);

    set_quota(&mut sim, Quota { ipv4_addresses: Some(3), ..Quota::default() });
    refused(allocate(&mut sim, "more", &request()), "is 3: 3 in use");
    allocate(&mut sim, "six", &FloatingAddress { ipv6: true, ..for_domain("two") }).unwrap();
    assert_eq!(get(&sim, "six").address, "2001:db8:0:2::1");
    assert_eq!(holders(&sim, "2001:db8:0:2::1"), ["domains/two has 2001:db8:0:2::/64"]);
    let nic = create(&mut sim, ("new", "bob", "a"), "net", &[]).unwrap();
    assert_eq!(nic.addresses, ["192.0.2.3", "2001:db8:0:3::1"]);
}

#[test]
fn a_reverse_dns_name_has_events_from_its_start_to_the_release() {
    let mut sim = sim();
    allocate(
        &mut sim,
        "mail",
        &FloatingAddress { reverse_dns: "mail.example".into(), ..request() },
    )
    .unwrap();
    release(&mut sim, "mail").unwrap();
    let view = sim.view();
    let events = view.all::<EventRecord>().filter(|row| row.value.reason == "REVERSE_DNS_CHANGED");
    let data =
        events.map(|row| ["tenant", "address", "host_name"].map(|key| row.value.data[key].clone()));
    assert!(
        data.eq([["tenants/acme", "192.0.2.3", "mail.example"], ["tenants/acme", "192.0.2.3", ""]])
    );
}

#[test]
fn every_address_is_in_one_usage_record_of_each_hour() {
    let mut sim = sim();
    allocate(&mut sim, "spare", &request()).unwrap();
    allocate(&mut sim, "six", &FloatingAddress { ipv6: true, ..request() }).unwrap();
    let close = |sim: &mut SimCluster| loop {
        let txn = ledger::close(&sim.context(&sim.world()), &sim.view());
        if txn.is_empty() || !sim.commit(&txn) {
            break;
        }
    };
    close(&mut sim);
    let mut counts = Vec::new();
    for domain in ["domains/one", "domains/two"] {
        // In the second hour the address is between two domains.
        assign(&mut sim, "ip", domain).unwrap();
        sim.now.wall_ms += ledger::HOUR_MS;
        close(&mut sim);
        let page = sim.view().all::<LedgerPageRecord>().last().unwrap();
        let page = ledger::read_all(&page.value).unwrap();
        let [tenant] = &page.tenant_records[..] else { panic!("{page:?}") };
        let stored =
            page.records.iter().map(|record| record.provisioned.as_ref().unwrap().ipv4_addresses);
        counts.push((
            stored.sum::<u32>(),
            tenant.unassigned_ipv4_addresses,
            tenant.unassigned_ipv6_addresses,
        ));
    }
    assert_eq!(counts, [(3, 1, 1), (2, 2, 1)]);
}

#[test]
fn set_reverse_dns_names_the_call_for_a_floating_address() {
    let id = DomainId::trusted("one");
    let result =
        call(&mut sim(), |cx| Ok(address::set_reverse_dns(cx, &id, ADDRESS, "a.example")?.0));
    refused(result, "floatingAddresses/ip with UpdateFloatingAddress");
}
