//! Address allocation: uniqueness per bridge, concurrent requests, and release on deletion.

use std::collections::BTreeSet;

use drover_proto::agent::v1::Hello;
use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{InterfaceAddress, NetworkId, NodeId};
use proptest::prelude::*;
use prost::Message as _;

use super::harness::{SimCluster, hello, new_domain, split};
use crate::model::{DomainRecord, NetworkRecord, NodeRecord, World};
use crate::store::{Change, ChangeSet, Txn, Write};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::network::{self, Addressing};
use crate::workflows::node::{addresses, registry};

fn sim() -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let network = Network {
        subnet: "10.0.0.0/29".into(),
        gateway: "10.0.0.1".into(),
        last_address: "10.0.0.4".into(),
        name_servers: vec!["9.9.9.9".into()],
        bridge: "br7".into(),
        ..Network::default()
    };
    make(&mut sim, "lan", &network).unwrap();
    sim
}

fn make(sim: &mut SimCluster, id: &str, network: &Network) -> Result<(), Refusal> {
    let id = NetworkId::trusted(id);
    sim.with(|cx| Ok((network::create(cx, &id, network)?, ())))
}

fn of_ipv4(subnet: &str, gateway: &str) -> Network {
    Network { subnet: subnet.into(), gateway: gateway.into(), ..Network::default() }
}

fn interface(address: &str) -> NetworkInterface {
    let network = "networks/lan".into();
    NetworkInterface { network, ..by_hand("", address) }
}

fn by_hand(bridge: &str, address: &str) -> NetworkInterface {
    let addresses = if address.is_empty() { vec![] } else { vec![address.to_owned()] };
    NetworkInterface { bridge: bridge.into(), addresses, ..NetworkInterface::default() }
}

/// Allocates addresses and creates the domain from one snapshot, as the API does.
fn decide(
    cx: &Context<'_>,
    id: &str,
    nics: &mut [NetworkInterface],
) -> Result<AcceptedOperation, Refusal> {
    let mut addressing = Addressing::new(cx);
    for nic in nics.iter_mut() {
        addressing.interface("nic", nic)?;
    }
    let mut new = NewDomain { addresses: addressing.finish(), ..new_domain(id, Some("a")) };
    (new.spec.vcpus, new.spec.memory_bytes) = (0, 1);
    new.spec.interfaces = nics.to_vec();
    create_domain(cx, &new)
}

fn create(
    sim: &mut SimCluster,
    id: &str,
    nic: NetworkInterface,
) -> Result<NetworkInterface, Refusal> {
    let mut nics = [nic];
    sim.with(|cx| decide(cx, id, &mut nics).map(split))?;
    let [nic] = nics;
    Ok(nic)
}

fn refused(sim: &mut SimCluster, nic: NetworkInterface) -> String {
    create(sim, "refused", nic).unwrap_err().to_string()
}

fn remove(sim: &mut SimCluster, id: &str) {
    assert!(sim.commit(&Txn::new().delete::<DomainRecord>(id)));
}

fn shown(sim: &SimCluster, id: &str) -> Network {
    let world = sim.world();
    network::present(&world, &world.networks[id])
}

#[test]
fn each_domain_gets_an_address_of_its_own_until_none_is_left() {
    let mut sim = sim();
    let first = create(&mut sim, "one", interface("")).unwrap();
    assert_eq!(first.addresses, ["10.0.0.2"], "the gateway's is not given away");
    assert_eq!((first.prefix_length, first.gateway.as_str()), (29, "10.0.0.1"));
    assert_eq!((first.bridge.as_str(), &first.name_servers[..]), ("br7", &["9.9.9.9".into()][..]));

    let asked = create(&mut sim, "three", interface("10.0.0.4")).unwrap();
    assert_eq!(asked.addresses, ["10.0.0.4"]);
    for taken in ["10.0.0.4", "10.0.0.1", "10.0.0.5", "10.0.1.2", "web"] {
        let refused = refused(&mut sim, interface(taken));
        assert!(refused.contains("nic.addresses[0]") && refused.contains(taken), "{refused}");
    }
    assert_eq!(create(&mut sim, "two", interface("")).unwrap().addresses, ["10.0.0.3"]);
    let none_left = refused(&mut sim, interface(""));
    assert!(none_left.contains("no address left from 10.0.0.1 to 10.0.0.4"), "{none_left}");

    let network = shown(&sim, "lan");
    assert_eq!((network.addresses_used, network.addresses_total), (3, 3));
    let refused = sim
        .with(|cx| Ok((network::delete(cx, &NetworkId::trusted("lan"), "")?, ())))
        .unwrap_err()
        .to_string();
    assert!(refused.contains("domains/one, domains/three, domains/two"), "{refused}");

    remove(&mut sim, "three");
    assert_eq!(create(&mut sim, "four", interface("")).unwrap().addresses, ["10.0.0.4"]);
}

fn set_default_bridge(sim: &mut SimCluster, bridge: &str) {
    let hello = Hello { default_bridge: bridge.into(), ..hello("a", "boot-1") };
    let id = NodeId::trusted("a");
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
}

#[test]
fn the_default_bridge_is_one_bridge_under_both_spellings() {
    // An older agent reports no name.
    for (reported, name) in [("xenbr0", "xenbr0"), ("", "br0")] {
        for (of_network, typed) in [("", name), (name, "")] {
            let mut sim = SimCluster::with_nodes(&["a"]);
            set_default_bridge(&mut sim, reported);
            let on = |bridge: &str| Network {
                bridge: bridge.into(),
                ..of_ipv4("10.0.0.0/24", "10.0.0.1")
            };
            make(&mut sim, "lan", &on(of_network)).unwrap();
            make(&mut sim, "overlapping", &on(typed)).unwrap_err();
            create(&mut sim, "old", by_hand(typed, "10.0.0.2")).unwrap();
            assert_eq!(create(&mut sim, "new", interface("")).unwrap().addresses, ["10.0.0.3"]);
            assert!(refused(&mut sim, by_hand(typed, "10.0.0.3")).contains("domains/new has"));
            create(&mut sim, "elsewhere", by_hand("br9", "10.0.0.3")).unwrap();
        }
    }
}

#[test]
fn an_address_that_already_has_two_holders_is_reported() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    create(&mut sim, "one", by_hand("", "10.0.0.2")).unwrap();
    create(&mut sim, "two", by_hand("br9", "10.0.0.2")).unwrap();
    assert_eq!(sim.world().addresses.conflicts().count(), 0);
    set_default_bridge(&mut sim, "br9");
    let finding = format!("{:?}", network::conflicts_finding(&sim.world()));
    assert!(finding.contains("domains/one and domains/two"), "{finding}");
    remove(&mut sim, "two");
    assert_eq!(sim.world().addresses.conflicts().count(), 0);
}

/// Allocation skips the name servers of all networks on the bridge, and manually assigned
/// addresses.
#[test]
fn allocation_skips_addresses_used_on_the_bridge() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let lan = Network {
        name_servers: vec!["10.0.0.1".into(), "10.0.0.3".into()],
        ..of_ipv4("10.0.0.0/29", "10.0.0.2")
    };
    make(&mut sim, "lan", &lan).unwrap();
    let dmz = Network { name_servers: vec!["10.0.0.4".into()], ..of_ipv4("10.0.1.0/24", "") };
    make(&mut sim, "dmz", &dmz).unwrap();
    create(&mut sim, "by-hand", by_hand("", "10.0.0.5")).unwrap();
    create(&mut sim, "elsewhere", by_hand("br1", "10.0.0.6")).unwrap();

    let network = shown(&sim, "lan");
    assert_eq!((network.addresses_used, network.addresses_total), (1, 2));
    assert_eq!(create(&mut sim, "one", interface("")).unwrap().addresses, ["10.0.0.6"]);
    assert!(refused(&mut sim, interface("")).contains("no address left"));
    // A name server's address can be requested explicitly.
    assert_eq!(create(&mut sim, "dns", interface("10.0.0.3")).unwrap().addresses, ["10.0.0.3"]);
}

#[test]
fn an_address_that_a_domain_has_is_refused_and_names_it() {
    let mut sim = sim();
    create(&mut sim, "one", interface("")).unwrap();
    create(&mut sim, "six", by_hand("br7", "2001:db8::6")).unwrap();
    for (address, domain) in [("10.0.0.2", "domains/one"), ("2001:DB8:0::6", "domains/six")] {
        let refused = refused(&mut sim, by_hand("br7", address));
        assert!(refused.contains(&format!("{domain} has this one")), "{refused}");
        create(&mut sim, &format!("{}-elsewhere", &domain[8..]), by_hand("br8", address)).unwrap();
    }
    let twice = NetworkInterface {
        addresses: vec!["10.9.0.1".into(), " 10.9.0.1".into()],
        ..by_hand("br7", "")
    };
    assert!(refused(&mut sim, twice).contains("this domain has this one"));

    let mac = "52-54-00-AB-00-01";
    let typed = NetworkInterface { mac: mac.into(), ..by_hand("", "") };
    assert_eq!(create(&mut sim, "mac", typed.clone()).unwrap().mac, "52:54:00:ab:00:01");
    assert!(refused(&mut sim, typed).contains("domains/mac has this one"));
}

#[test]
fn networks_on_one_bridge_do_not_overlap() {
    let mut sim = sim();
    let on = |bridge: &str, subnet: &str| Network { bridge: bridge.into(), ..of_ipv4(subnet, "") };
    let refused = make(&mut sim, "two", &on("br7", "10.0.0.0/16")).unwrap_err().to_string();
    assert!(refused.starts_with("network.subnet: \"10.0.0.0/16\""), "{refused}");
    assert!(refused.contains("networks/lan has 10.0.0.0/29"), "{refused}");
    make(&mut sim, "two", &on("br7", "10.0.1.0/24")).unwrap();
    make(&mut sim, "three", &on("", "10.0.0.0/16")).unwrap();
    let six = Network { ipv6_subnet: "2001:db8::/64".into(), ..on("br7", "") };
    make(&mut sim, "six", &six).unwrap();
    let refused = make(&mut sim, "seven", &six).unwrap_err().to_string();
    assert!(refused.starts_with("network.ipv6_subnet"), "{refused}");
}

#[test]
fn an_interface_gets_an_address_of_both_ip_versions() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let both = Network {
        ipv6_subnet: "2001:db8::/64".into(),
        ipv6_gateway: "fe80::1".into(),
        name_servers: vec!["2001:db8::1".into()],
        ..of_ipv4("203.0.113.8/29", "198.51.100.1")
    };
    make(&mut sim, "lan", &both).unwrap();
    let one = create(&mut sim, "one", interface("")).unwrap();
    assert_eq!(one.addresses, ["203.0.113.9", "2001:db8::2"]);
    assert_eq!((one.prefix_length, one.gateway.as_str()), (32, "198.51.100.1"));
    assert_eq!((one.ipv6_prefix_length, one.ipv6_gateway.as_str()), (64, "fe80::1"));
    let two = create(&mut sim, "two", interface("2001:db8::80")).unwrap();
    assert_eq!(two.addresses, ["203.0.113.10", "2001:db8::80"]);
    let network = shown(&sim, "lan");
    assert_eq!((network.addresses_used, network.addresses_total), (2, 6));
    assert_eq!(network.ipv6_last_address, "2001:db8::ffff:ffff:ffff:ffff");

    let six = Network { ipv6_subnet: "2001:db8:6::/64".into(), ..Network::default() };
    make(&mut sim, "six", &six).unwrap();
    let nic = NetworkInterface { network: "networks/six".into(), ..by_hand("", "") };
    let three = create(&mut sim, "three", nic).unwrap();
    assert_eq!(three.addresses, ["2001:db8:6::1"]);
    assert_eq!((three.prefix_length, three.ipv6_prefix_length), (0, 64));
    let network = shown(&sim, "six");
    assert_eq!((network.addresses_used, network.addresses_total), (1, u32::MAX));
}

/// Two callers who looked at the same rows must not both be accepted, whether or not they
/// chose the address.
#[test]
fn two_creates_at_once_do_not_get_the_same_address() {
    let typed = NetworkInterface { mac: "52:54:00:00:00:01".into(), ..by_hand("", "") };
    for (one, two) in [
        (interface(""), interface("")),
        (interface(""), by_hand("br7", "10.0.0.2")),
        (by_hand("br7", "10.0.0.6"), by_hand("br7", "10.0.0.6")),
        (by_hand("", "10.9.0.1"), by_hand("", "10.9.0.1")),
        (typed.clone(), typed),
    ] {
        let mut sim = sim();
        let world = sim.world();
        let begun = |id, nic: &NetworkInterface| {
            decide(&sim.context(&world), id, &mut [nic.clone()]).unwrap().txn
        };
        // Drop the node guard, so that only the address guards can reject the second transaction.
        let (first, second) = (begun("one", &one), without_node(&begun("two", &two)));
        assert!(sim.commit(&first));
        assert!(!sim.commit(&second), "{one:?} {two:?}");
    }
}

/// The transaction without the guard on its node's capacity.
fn without_node(txn: &Txn) -> Txn {
    use crate::store::{Guard, Record as _};
    let nodes = crate::model::NodeRecord::TABLE.number();
    let is_node =
        |guard: &&Guard| matches!(guard, Guard::Revision { table, .. } if *table == nodes);
    let guards = txn.guards().iter().filter(|guard| !is_node(guard));
    let guarded = guards.fold(Txn::new(), |all, guard| all.guard(guard.clone()));
    txn.writes().iter().fold(guarded, |all, write| all.write(write.clone()))
}

/// A network's row as commit ebf75c0 stored it: `lan`, 10.78.0.0/24, its gateway and name server,
/// both in the subnet, and the addresses from 10.78.0.2 on.
const OLD_ROW: &[u8] = b"\x0a\x03lan\x12K\
    \x0a\x0cnetworks/lan\
    \x12\x0c10.78.0.0/24\
    \x1a\x0910.78.0.1\
    \x22\x0910.78.0.3\
    *\x0910.78.0.2\
    R\x0c\x08\x80\x8b\x8c\xca\x06\x10\x80\xca\xb5\xee\x01\
    \x18\x05";

#[test]
fn legacy_network_record_still_works() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let old = NetworkRecord::decode(OLD_ROW).unwrap();
    assert_eq!(old.encode_to_vec(), OLD_ROW, "nothing in the row is unknown");
    // That release allowed overlapping networks.
    let other = NetworkRecord { id: "dmz".into(), ..old.clone() };
    assert!(sim.commit(&Txn::new().put(&old).put(&other)));

    let nic = create(&mut sim, "one", interface("")).unwrap();
    assert_eq!(nic.addresses, ["10.78.0.2"]);
    assert_eq!((nic.prefix_length, nic.gateway.as_str()), (24, "10.78.0.1"));
    let dmz = NetworkInterface { network: "networks/dmz".into(), ..by_hand("", "") };
    assert_eq!(create(&mut sim, "two", dmz).unwrap().addresses, ["10.78.0.4"]);
    let network = shown(&sim, "lan");
    assert_eq!(
        (network.first_address.as_str(), network.last_address.as_str()),
        ("10.78.0.2", "10.78.0.254")
    );
    assert_eq!((network.addresses_used, network.addresses_total), (2, 252));
}

/// One change of a history.
#[derive(Clone, Debug)]
enum Step {
    MakeNetwork(usize, usize),
    RemoveNetwork(usize),
    Create(usize, Vec<Nic>),
    /// Both decided from the same rows.
    CreateTwo(usize, Nic, usize, Nic),
    Remove(usize),
}

#[derive(Clone, Copy, Debug)]
enum Nic {
    Chosen(usize),
    Typed(usize, usize),
}

const BRIDGES: [&str; 2] = ["", "br1"];
const TYPED: [&str; 5] = ["10.0.0.1", "10.0.0.2", "10.0.0.5", "2001:db8::2", "10.1.0.1"];

/// The networks available to a generated history: small subnets, some overlapping.
fn some_network(index: usize) -> Network {
    let servers = |servers: &[&str]| servers.iter().map(|server| (*server).to_owned()).collect();
    let network = match index / 2 {
        0 => Network { name_servers: servers(&["10.0.0.2"]), ..of_ipv4("10.0.0.0/29", "10.0.0.1") },
        1 => Network { name_servers: servers(&["10.0.0.5"]), ..of_ipv4("10.0.0.4/30", "10.1.0.1") },
        2 => Network {
            ipv6_subnet: "2001:db8::/126".into(),
            ipv6_gateway: "fe80::1".into(),
            ..of_ipv4("10.0.0.8/31", "")
        },
        _ => Network {
            ipv6_subnet: "2001:db8::/64".into(),
            ipv6_gateway: "2001:db8::1".into(),
            name_servers: servers(&["2001:db8::3", "10.0.0.6"]),
            ..Network::default()
        },
    };
    Network { bridge: BRIDGES[index % 2].into(), ..network }
}

impl Nic {
    fn message(self) -> NetworkInterface {
        match self {
            Self::Chosen(network) => NetworkInterface {
                network: format!("networks/n{network}"),
                ..NetworkInterface::default()
            },
            Self::Typed(bridge, address) => by_hand(BRIDGES[bridge], TYPED[address]),
        }
    }
}

fn some_nic() -> impl Strategy<Value = Nic> {
    prop_oneof![
        3 => (0..4_usize).prop_map(Nic::Chosen),
        1 => (0..2_usize, 0..TYPED.len()).prop_map(|(bridge, address)| Nic::Typed(bridge, address)),
    ]
}

fn some_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..4_usize, 0..8_usize).prop_map(|(id, network)| Step::MakeNetwork(id, network)),
        1 => (0..4_usize).prop_map(Step::RemoveNetwork),
        4 => (0..9_usize, prop::collection::vec(some_nic(), 1..3))
            .prop_map(|(id, nics)| Step::Create(id, nics)),
        2 => (0..9_usize, some_nic(), 0..9_usize, some_nic())
            .prop_map(|(a, of_a, b, of_b)| Step::CreateTwo(a, of_a, b, of_b)),
        3 => (0..9_usize).prop_map(Step::Remove),
    ]
}

/// A cluster, with a `World` that is updated incrementally as in the driver.
struct History {
    sim: SimCluster,
    kept: World,
}

impl History {
    /// Commits an accepted request's transaction, if its guards hold.
    fn commit(&mut self, decided: Result<Txn, Refusal>) {
        let Ok(txn) = decided else { return };
        if !self.sim.commit(&txn) {
            return;
        }
        let change = |write: &Write| match write.clone() {
            Write::Put { table, key, value } => Change { table, key, value: Some(value) },
            Write::Delete { table, key } => Change { table, key, value: None },
        };
        let changes = txn.writes().iter().map(change).collect();
        self.kept.apply(&ChangeSet { revision: self.sim.state.revision(), changes });
    }

    fn take(&mut self, step: Step) {
        let world = self.sim.world();
        let cx = self.sim.context(&world);
        let create = |id: usize, nics: &[Nic]| -> Result<Txn, Refusal> {
            let mut nics: Vec<_> = nics.iter().map(|nic| nic.message()).collect();
            let begun = decide(&cx, &format!("d{id}"), &mut nics)?;
            nics.iter().for_each(|nic| check_chosen(&world, nic));
            Ok(without_node(&begun.txn))
        };
        let network = |id: usize| NetworkId::trusted(&format!("n{id}"));
        let decided = match step {
            Step::MakeNetwork(id, index) => {
                vec![network::create(&cx, &network(id), &some_network(index))]
            }
            Step::RemoveNetwork(id) => vec![network::delete(&cx, &network(id), "")],
            Step::Create(id, nics) => vec![create(id, &nics)],
            Step::CreateTwo(a, of_a, b, of_b) => vec![create(a, &[of_a]), create(b, &[of_b])],
            Step::Remove(id) => vec![Ok(Txn::new().delete::<DomainRecord>(format!("d{id}")))],
        };
        decided.into_iter().for_each(|txn| self.commit(txn));
    }

    fn check(&self) {
        let world = self.sim.world();
        assert_eq!(self.kept.addresses, world.addresses, "the index has drifted from the rows");
        let mut seen = BTreeSet::new();
        let specs = world.domains.values().filter_map(|row| row.value.spec.as_ref());
        for nic in specs.flat_map(|spec| &spec.interfaces) {
            for address in &nic.addresses {
                let address: InterfaceAddress = address.parse().unwrap();
                assert!(seen.insert((&nic.bridge, address)), "{address} is used twice: {nic:?}");
            }
        }
    }
}

/// Checks that an allocated address is not reserved for another machine.
fn check_chosen(world: &World, nic: &NetworkInterface) {
    if nic.network.is_empty() {
        return;
    }
    let on_bridge = world.networks.values().filter_map(|row| row.value.network.as_ref());
    for network in on_bridge.filter(|network| network.bridge == nic.bridge) {
        let gateways = [&network.gateway, &network.ipv6_gateway];
        let mut reserved = gateways.into_iter().chain(&network.name_servers);
        assert!(!reserved.any(|address| nic.addresses.contains(address)), "{nic:?} {network:?}");
    }
    let is_edge = |address: &String| match address.as_str() {
        "10.0.0.0" | "10.0.0.7" | "2001:db8::" => true,
        // The first of 10.0.0.4/30, whose gateway is elsewhere, but not of 10.0.0.0/29.
        "10.0.0.4" => nic.prefix_length == 32,
        _ => false,
    };
    assert!(!nic.addresses.iter().any(is_edge), "{nic:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Addresses stay unique under sequential and concurrent changes, even with existing
    /// overlapping networks.
    #[test]
    fn no_address_has_two_users(
        overlapping in any::<bool>(),
        steps in prop::collection::vec(some_step(), 1..40),
    ) {
        let sim = SimCluster::with_nodes(&["a"]);
        let kept = sim.world();
        let mut history = History { sim, kept };
        if overlapping {
            let old = |id: &str, index| NetworkRecord {
                id: id.into(),
                network: Some(some_network(index)),
                address_generation: 1,
                ..NetworkRecord::default()
            };
            history.commit(Ok(Txn::new().put(&old("n0", 0)).put(&old("n1", 2))));
        }
        for step in steps {
            history.take(step);
            history.check();
        }
    }
}

#[test]
fn machines_stay_known_until_they_are_deleted_whoever_leads() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let knows = |sim: &SimCluster, address: &str| {
        sim.world().hosts().addresses.iter().any(|known| known == address)
    };
    let reported = ["192.0.2.2", "fe80::2", "127.0.0.1", "eth0"].map(String::from);
    sim.host_addresses.insert("b".into(), reported.into());
    sim.report("b", Vec::new());
    sim.pass_time(1);
    sim.settle();
    assert_eq!(sim.node("b").host_addresses, ["192.0.2.2", "fe80::2"]);
    let answer = |sim: &mut SimCluster, answers: &[(u64, Option<&str>)]| {
        let answers = answers.iter().map(|(id, own)| (*id, own.map(|own| vec![own.to_owned()])));
        let answers = answers.collect();
        sim.with(|cx| Ok((addresses::store_controllers(cx, &answers), ()))).unwrap();
    };
    answer(&mut sim, &[(1, Some("192.0.2.11")), (2, Some("192.0.2.12"))]);

    // Neither the node nor the second controller reaches the next leader.
    sim.another_leader(0);
    sim.pass_time(600_000);
    sim.settle();
    answer(&mut sim, &[(1, Some("192.0.2.11")), (2, None)]);
    assert!(["192.0.2.2", "fe80::2", "192.0.2.11", "192.0.2.12"].iter().all(|it| knows(&sim, it)));

    answer(&mut sim, &[(1, Some("192.0.2.11"))]);
    assert!(sim.commit(&Txn::new().delete::<NodeRecord>("b")));
    assert!(knows(&sim, "192.0.2.11") && !knows(&sim, "192.0.2.12") && !knows(&sim, "192.0.2.2"));
}

#[test]
fn a_segment_holds_its_ranges_gateways_and_assigned_addresses() {
    let mut sim = sim();
    let dual = Network {
        ipv6_subnet: "2001:db8::/120".into(),
        ipv6_gateway: "fe80::1".into(),
        ..of_ipv4("192.0.2.0/29", "198.51.100.1")
    };
    make(&mut sim, "dual", &dual).unwrap();
    let segments = |sim: &SimCluster| {
        let lines = sim.world().hosts().segments.into_iter().map(|segment| {
            [segment.bridges, segment.held, segment.repeated_addresses].map(|all| all.join(" "))
        });
        Vec::from_iter(lines)
    };
    create(&mut sim, "one", by_hand("br7", "10.9.9.9")).unwrap();
    let default = "192.0.2.1-192.0.2.6 198.51.100.1 2001:db8::1-2001:db8::ff fe80::1";
    let lan = "9.9.9.9 10.0.0.1-10.0.0.4 10.9.9.9";
    assert_eq!(segments(&sim), [[" br0", default, ""], ["br7", lan, ""]]);

    // An isolated segment may give a guest the address that a node has elsewhere.
    sim.host_addresses
        .insert("a".into(), ["10.0.0.1", "10.0.0.2", "192.0.2.3"].map(String::from).into());
    let one = sim.observed(
        "one",
        sim.domain("one").epoch,
        drover_proto::agent::v1::ObservedState::Running,
    );
    sim.report("a", vec![one]);
    sim.pass_time(1);
    sim.settle();
    create(&mut sim, "two", interface("10.0.0.2")).unwrap();
    create(&mut sim, "three", by_hand("", "192.0.2.3")).unwrap();
    assert_eq!(segments(&sim), [[" br0", default, ""], ["br7", lan, "10.0.0.2"]]);

    // An ordinary domain costs no message to all nodes.
    let before = sim.live.desired_revisions().hosts();
    create(&mut sim, "four", interface("")).unwrap();
    assert_eq!(sim.live.desired_revisions().hosts(), before);
}
