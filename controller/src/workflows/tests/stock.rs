//! Stock is exact: in random clusters, as many orders succeed as it reports, and no more.

use std::collections::BTreeSet;

use drover_proto::agent::v1::{Hello, ObservedPool};
use drover_proto::v1::{AddOns, Network, NodeCapacity, Plan, PoolState, Stock};
use drover_types::{NodeId, PlanId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::{MIB, SimCluster};
use super::locations::{define, label};
use super::obedient::Obedient;
use super::orders::{add_image, current_agent, order, register, sell, small, with_prefixes};
use super::routed_addresses::add;
use crate::workflows::billing::order::Choices;
use crate::workflows::billing::stock;
use crate::workflows::node::registry::set_cordon;

const SEEDS: u64 = 40;
const LOCATIONS: [&str; 2] = ["ams", "fra"];

fn add_node(sim: &mut SimCluster, name: &str, shared_mib: u64, random: &mut StdRng) {
    let pool = |id: &str, mib: u64, overcommit| ObservedPool {
        id: id.into(),
        size_bytes: mib * MIB,
        overcommit,
        state: PoolState::Ready.into(),
        ..ObservedPool::default()
    };
    let mut pools = vec![pool("ssd", random.random_range(10..60), random.random_range(1.0..2.0))];
    if random.random_ratio(1, 8) {
        pools[0].set_state(PoolState::Filling);
    }
    if random.random_ratio(3, 4) {
        pools.push(ObservedPool { shared_uid: "rbd".into(), ..pool("ceph", shared_mib, 1.5) });
    }
    sim.pools.insert(name.into(), pools);
    sim.hello(name, "boot-1");
    let capacity = NodeCapacity {
        vcpus: random.random_range(2..8),
        memory_bytes: random.random_range(512..2048) * MIB,
        ..NodeCapacity::default()
    };
    // Some agents support no CPU caps.
    let machine_version = if random.random_ratio(1, 5) { 1 } else { 3 };
    register(
        sim,
        name,
        &Hello { capacity: Some(capacity), machine_version, ..current_agent(name) },
    );
    label(sim, name, LOCATIONS[random.random_range(0..2)]);
    if random.random_ratio(1, 8) {
        sim.with(|cx| set_cordon(cx, &NodeId::trusted(name), true)).unwrap();
    }
}

fn add_networks(sim: &mut SimCluster, random: &mut StdRng) {
    let subnet = format!("192.0.2.0/{}", random.random_range(27..30));
    let reserved = vec![format!("192.0.2.{}", random.random_range(0..8))];
    let ipv6 = format!("2001:db8:1::/{}", random.random_range(59..63));
    add(sim, "net", &Network { reserved, ..with_prefixes(&subnet, &ipv6, 64) }).unwrap();
    for (id, subnet) in [("wide", "2001:db8:2::/55"), ("wider", "2001:db8:3::/54")] {
        let node_labels = Vec::from_iter(random.random_ratio(1, 3).then(|| "location=fra".into()));
        add(sim, id, &Network { node_labels, ..with_prefixes("", subnet, 56) }).unwrap();
    }
    let gateway = "10.0.0.1".into();
    add(sim, "lan", &Network { subnet: "10.0.0.0/29".into(), gateway, ..Network::default() })
        .unwrap();
}

fn random_plan(id: &str, random: &mut StdRng) -> Plan {
    Plan {
        vcpus: random.random_range(1..3),
        memory_bytes: random.random_range(128..640) * MIB,
        disk_bytes: random.random_range(4..20) * MIB,
        pool: ["", "ssd", "ceph"][random.random_range(0..3)].into(),
        cpu_cap_percent: random.random_ratio(1, 3).then_some(50),
        ipv6_prefix_length: [None, None, Some(64), Some(56)][random.random_range(0..4)],
        ..small(id)
    }
}

/// Orders one plan until it is sold out, and returns what its stock was.
fn sell_out(seed: u64) -> Stock {
    let (mut sim, random) = (SimCluster::new(), &mut StdRng::seed_from_u64(seed));
    let shared_mib = random.random_range(20..80);
    for name in ["a", "b", "c", "d"] {
        add_node(&mut sim, name, shared_mib, random);
    }
    sim.settle();
    add_image(&mut sim);
    add_networks(&mut sim, random);
    let mut choices = Choices::default();
    if random.random_ratio(3, 4) {
        define(&mut sim, "ams", if random.random() { "networks/lan" } else { "" });
        define(&mut sim, "fra", "");
        choices.location = format!("locations/{}", LOCATIONS[random.random_range(0..2)]);
    }
    let [earlier, plan] = ["earlier", "plan"].map(|id| sell(&mut sim, &random_plan(id, random)));
    for n in 0..random.random_range(0..3) {
        // It need not fit.
        drop(order(&mut sim, &format!("earlier{n}"), &earlier, &choices));
    }
    if random.random() {
        choices.add_ons = AddOns {
            memory_bytes: random.random_range(0..128) * MIB,
            disk_bytes: random.random_range(0..4) * MIB,
            ipv4_addresses: random.random_range(0..3),
        };
    }
    let count = |sim: &SimCluster| {
        let (world, id) = (sim.world(), PlanId::trusted("plan"));
        stock::list(&sim.context(&world), Some(&id), &choices).unwrap().remove(0)
    };
    let stock = count(&sim);
    for left in (0..stock.available).rev() {
        assert_eq!(
            order(&mut sim, &format!("vps{left}"), &plan, &choices),
            Ok(()),
            "{seed}: {stock:?}"
        );
        assert_eq!(count(&sim).available, left, "{seed}: {stock:?}");
    }
    assert!(order(&mut sim, "more", &plan, &choices).is_err(), "{seed}: {stock:?}");
    stock
}

#[test]
fn exactly_the_available_orders_succeed() {
    let sold: Vec<Stock> = (0..SEEDS).map(sell_out).collect();
    let limits: BTreeSet<_> =
        sold.iter().filter(|stock| stock.available > 0).map(|stock| &stock.limited_by).collect();
    assert_eq!(Vec::from_iter(limits), ["addresses", "disk", "memory", "vcpus"]);
}

#[test]
fn addresses_with_a_fixed_mac_address_are_counted_once_for_it() {
    let mut sim = Obedient::new(&["a"]).sim;
    add_image(&mut sim);
    let macs = [("10.0.0.2", "1"), ("10.0.0.3", "1"), ("10.0.0.4", "1"), ("10.0.0.5", "2")];
    let macs = macs.map(|(address, last)| (address.to_owned(), format!("02:00:00:00:00:0{last}")));
    add(
        &mut sim,
        "net",
        &Network { subnet: "10.0.0.0/29".into(), macs: macs.into(), ..Network::default() },
    )
    .unwrap();
    let plan = sell(&mut sim, &Plan { disk_bytes: MIB, pool: "ssd".into(), ..small("small") });
    let stock = stock::list(&sim.context(&sim.world()), None, &Choices::default()).unwrap();
    let ordered = (0..)
        .take_while(|n| order(&mut sim, &format!("vps{n}"), &plan, &Choices::default()).is_ok());
    assert_eq!((stock[0].available, ordered.count()), (4, 4));
}
