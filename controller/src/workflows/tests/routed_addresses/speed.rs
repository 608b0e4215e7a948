//! Measures address allocation in nearly full networks, against empty ones:
//!
//! ```text
//! cargo test -p drover-controller --lib allocation_speed -- --ignored --nocapture
//! ```

use std::hint::black_box;
use std::time::Instant;

use drover_proto::v1::{AddressHolder, DomainSpec};
use drover_types::{InterfaceAddress, Subnet};

use super::*;
use crate::model::{AddressRecord, World};
use crate::store::State;

const SLOTS: u128 = 65_536;
const ROUNDS: usize = 21;
const ALLOCATIONS: u32 = 2_000;

/// Domains hold the first `used` addresses or prefixes, and the `released` after them were given back.
fn world(sim: &SimCluster, subnet: Subnet, used: u128, released: u128) -> World {
    let host_bits = if subnet.is_ipv4() { 0 } else { 64 };
    let first = |slot: u128| {
        InterfaceAddress::from_number(subnet.addresses().start() + (slot << host_bits))
            .unwrap()
            .to_string()
    };
    let prefix = |slot| (host_bits > 0).then(|| format!("{}/64", first(slot)));
    let mut txn = Txn::new();
    for slot in 0..used {
        let (addresses, ipv6_prefixes) = (vec![first(slot)], prefix(slot).into_iter().collect());
        let nic = NetworkInterface {
            bridge: "dvrouted".into(),
            addresses,
            ipv6_prefixes,
            ..Default::default()
        };
        let spec = Some(DomainSpec { interfaces: vec![nic], ..DomainSpec::default() });
        txn = txn.put(&DomainRecord { id: format!("d{slot}"), spec, ..DomainRecord::default() });
    }
    for slot in used..used + released {
        let address = prefix(slot).unwrap_or_else(|| first(slot));
        let holder =
            Some(AddressHolder { address, network: "networks/net".into(), ..Default::default() });
        txn = txn.put(&AddressRecord {
            id: slot.to_string(),
            holder,
            bridge: "dvrouted".into(),
            vlan: 0,
        });
    }
    let mut state: State = sim.state.clone();
    state.apply(sim.term, &txn, |_, _| {});
    World::load(&state.into())
}

/// The microseconds to complete one interface and build its guards.
fn measure(sim: &SimCluster, world: &World) -> f64 {
    let (cx, start) = (sim.context(world), Instant::now());
    for _ in 0..ALLOCATIONS {
        let mut nic = NetworkInterface { network: "networks/net".into(), ..Default::default() };
        let mut addressing = Addressing::new(&cx);
        addressing.interface("nic", &mut nic).unwrap();
        drop(black_box((nic, addressing.finish())));
    }
    start.elapsed().as_secs_f64() * 1e6 / f64::from(ALLOCATIONS)
}

/// The median and the quartiles.
fn spread(values: impl Iterator<Item = f64>) -> String {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|quarter| values[values.len() * quarter / 4]);
    format!("{median:.2} ({low:.2} to {high:.2})")
}

#[test]
#[ignore = "a benchmark"]
fn allocation_speed() {
    println!("median (quartiles) of {ROUNDS} alternating rounds of {ALLOCATIONS} allocations");
    for (subnet, used, released) in [
        ("10.0.0.0/16", SLOTS - 100, 0),
        ("10.0.0.0/16", SLOTS - 100, 100),
        ("2001:db8::/32", SLOTS, 0),
    ] {
        let mut sim = cluster();
        add(&mut sim, "net", &routed(subnet)).unwrap();
        let worlds = [sim.world(), world(&sim, subnet.parse().unwrap(), used, released)];
        let rounds = [(); ROUNDS].map(|()| worlds.each_ref().map(|world| measure(&sim, world)));
        println!(
            "{subnet}, {used} used, {released} released: empty {} us, full {} us, ratio {}",
            spread(rounds.iter().map(|[empty, _]| *empty)),
            spread(rounds.iter().map(|[_, full]| *full)),
            spread(rounds.iter().map(|[empty, full]| full / empty)),
        );
    }
}
