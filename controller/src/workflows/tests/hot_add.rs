//! Adding vCPUs, memory and interfaces to running guests.

use drover_proto::agent::v1::{Hello, ObservedDomain, ObservedState};
use drover_proto::v1::{
    BootSize, Contract, ExitReason, Network, NetworkInterface, OperationState, Plan, Price,
};
use drover_types::{DomainId, NetworkId, NodeId};

use super::harness::{MIB, Observe as _, SimCluster, hello, new_domain, split};
use super::orders::{self, current_agent};
use super::routed_addresses::{self, add, call, private, refused, routed};
use crate::model::{OperationRecord, TENANT_LABEL, size_price};
use crate::store::Txn;
use crate::workflows::billing::change_plan::{PlanChange, change_plan};
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::domain::hot_add::add_interface;
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::start::start_domain;
use crate::workflows::network::{self, Addressing, overlap::overlaps};
use crate::workflows::node::registry;

/// Registers a node that supports machine version 3.
pub(super) fn register(sim: &mut SimCluster, node: &str) {
    let (id, hello) =
        (NodeId::trusted(node), Hello { machine_version: 3, ..hello(node, "boot-1") });
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    sim.observe(node, |seen| seen.connected = true);
    sim.report(node, vec![]);
}

/// A new cluster, in which `vm` runs on `a` with one vCPU and 256 MiB.
fn cluster() -> SimCluster {
    let mut sim = SimCluster::new();
    register(&mut sim, "a");
    register(&mut sim, "b");
    sim.running("vm", "a");
    sim
}

fn resize(sim: &mut SimCluster, vcpus: u32, mib: u64) -> OperationRecord {
    let resize = Resize { vcpus, memory_bytes: mib * MIB, ..Resize::default() };
    sim.with(|cx| resize_domain(cx, &DomainId::trusted("vm"), &resize).map(split)).unwrap()
}

fn report(sim: &mut SimCluster, vcpus: u32, mib: u64, interface_count: u32) {
    let running = sim.observed("vm", 1, ObservedState::Running);
    sim.report(
        "a",
        vec![ObservedDomain { vcpus, memory_bytes: mib * MIB, interface_count, ..running }],
    );
    sim.settle();
}

#[test]
fn a_resize_waits_for_the_vmm_and_a_migration_keeps_the_boot_size() {
    let mut sim = cluster();
    let operation = resize(&mut sim, 2, 512).id;
    report(&mut sim, 1, 256, 0);
    sim.migrate("vm", "b").unwrap_err();
    report(&mut sim, 2, 512, 0);
    assert_eq!(sim.operation(&operation).state(), OperationState::Succeeded);
    sim.migrate("vm", "b").unwrap();
    sim.report("b", vec![]);
    sim.settle();
    let boot_size = BootSize { vcpus: 1, memory_bytes: 256 * MIB, memory_additions: 1 };
    assert_eq!(sim.assignment("b", "vm").unwrap().boot_size, Some(boot_size));
}

#[test]
fn a_background_resize_leaves_the_domain_idle_but_delays_migration() {
    let mut sim = cluster();
    let resize = Resize { vcpus: 2, in_background: true, ..Resize::default() };
    sim.with(|cx| resize_domain(cx, &DomainId::trusted("vm"), &resize).map(split)).unwrap();
    assert_eq!(sim.domain("vm").operation, "");
    assert!(sim.migrate("vm", "b").unwrap_err().to_string().contains("hardware is being added"));
    report(&mut sim, 2, 256, 0);
    sim.migrate("vm", "b").unwrap();
}

/// Reports that the guest still has its first size, because the new VMM does not start.
fn fail_to_grow(sim: &mut SimCluster) {
    let running = sim.observed("vm", 1, ObservedState::Running);
    let state_reason = "the new VMM has exited".to_owned();
    let guest = ObservedDomain { vcpus: 1, memory_bytes: 256 * MIB, state_reason, ..running };
    sim.report("a", vec![guest]);
    sim.settle();
}

/// The current and the next size.
fn sizes(sim: &SimCluster) -> [(u32, u64); 2] {
    let domain = sim.domain("vm");
    let spec = domain.spec.unwrap();
    [(spec.vcpus, spec.memory_bytes / MIB), (domain.next_vcpus, domain.next_memory_bytes / MIB)]
}

#[test]
fn a_guest_that_fails_to_grow_keeps_its_size_and_can_migrate() {
    let mut sim = cluster();
    let operation = resize(&mut sim, 2, 512).id;
    fail_to_grow(&mut sim);
    assert_eq!(sizes(&sim), [(2, 512), (0, 0)]);
    sim.pass_time(75_000);
    sim.beat("b");
    fail_to_grow(&mut sim);
    let error = sim.operation(&operation).error.unwrap();
    assert!(error.message.contains("the new VMM has exited"), "{error:?}");
    assert_eq!(sizes(&sim), [(1, 256), (2, 512)]);
    sim.migrate("vm", "b").unwrap();
}

#[test]
fn a_cordon_ends_a_failing_background_resize_and_a_late_success_is_kept() {
    let mut sim = cluster();
    let resize = Resize { vcpus: 2, in_background: true, ..Resize::default() };
    sim.with(|cx| resize_domain(cx, &DomainId::trusted("vm"), &resize).map(split)).unwrap();
    fail_to_grow(&mut sim);
    assert_eq!(sizes(&sim), [(2, 256), (0, 0)]);
    sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted("a"), true)).unwrap();
    sim.pass_time(1000);
    fail_to_grow(&mut sim);
    assert_eq!(sizes(&sim), [(1, 256), (2, 0)]);
    report(&mut sim, 2, 256, 0);
    assert_eq!(sizes(&sim), [(2, 256), (0, 0)]);
    sim.migrate("vm", "b").unwrap();
}

/// Puts `vm` on a plan that costs 1, and changes to one with this size that costs 2.
fn change_priced_plan(sim: &mut SimCluster, vcpus: u32, mib: u64) {
    let priced = |id: &str, monthly: &str| Plan {
        price: Some(Price { hourly: String::new(), monthly: monthly.into() }),
        network: String::new(),
        ..orders::small(id)
    };
    sim.raise_version();
    let old = orders::sell(sim, &priced("old", "1"));
    let new = orders::sell(sim, &Plan { vcpus, memory_bytes: mib * MIB, ..priced("new", "2") });
    let mut domain = sim.domain("vm");
    domain.contract =
        Some(Box::new(Contract { plan: old.name, plan_version: 1, ..Contract::default() }));
    assert!(sim.commit(&Txn::new().put(&domain)));
    let (view, change) = (sim.view(), PlanChange { keep_disk: true, ..PlanChange::to(&new) });
    let answer = sim.with(|cx| change_plan(cx, &view, &DomainId::trusted("vm"), change)).unwrap();
    assert!(answer.price_awaits_size);
}

fn monthly_price(sim: &SimCluster) -> String {
    let (world, domain) = (sim.world(), sim.domain("vm"));
    size_price::charged(&domain, world.sales.plan_of(&domain)).price.unwrap().monthly
}

#[test]
fn an_upgrade_raises_the_price_only_when_the_guest_has_grown() {
    let mut sim = cluster();
    change_priced_plan(&mut sim, 2, 256);
    fail_to_grow(&mut sim);
    assert_eq!(monthly_price(&sim), "1");
    sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted("a"), true)).unwrap();
    sim.pass_time(1000);
    fail_to_grow(&mut sim);
    assert_eq!((sizes(&sim), monthly_price(&sim).as_str()), ([(1, 256), (2, 0)], "1"));
    report(&mut sim, 2, 256, 0);
    assert_eq!(monthly_price(&sim), "2");

    let mut sim = cluster();
    change_priced_plan(&mut sim, 2, 256);
    report(&mut sim, 2, 256, 0);
    assert_eq!(monthly_price(&sim), "2");
}

#[test]
fn a_downgrade_changes_the_price_at_the_next_start() {
    let mut sim = cluster();
    change_priced_plan(&mut sim, 1, 128);
    report(&mut sim, 1, 256, 0);
    assert_eq!(monthly_price(&sim), "1");
    let stopped = sim.observed("vm", 1, ObservedState::Stopped);
    sim.report("a", vec![stopped.because(ExitReason::Shutdown, "")]);
    sim.settle();
    sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
    assert_eq!(monthly_price(&sim), "2");
}

#[test]
fn a_size_that_cannot_be_added_waits_for_a_cold_start() {
    for (vcpus, mib) in [(5, 512), (1, 512), (3, 600), (2, 384)] {
        let mut sim = cluster();
        resize(&mut sim, 2, 512);
        report(&mut sim, 2, 512, 0);
        assert!(resize(&mut sim, vcpus, mib).status_message.contains("after the next"));
        let size = |sim: &SimCluster| {
            sim.domain("vm").spec.map(|spec| (spec.vcpus, spec.memory_bytes / MIB))
        };
        assert_eq!(size(&sim), Some((2, 512)));
        let stopped = sim.observed("vm", 1, ObservedState::Stopped);
        sim.report("a", vec![stopped.because(ExitReason::Shutdown, "")]);
        sim.settle();
        sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
        assert_eq!((size(&sim), sim.domain("vm").boot_size), (Some((vcpus, mib)), None));
    }
}

#[test]
fn an_interface_needs_an_existing_bridge_and_gets_its_own_slot() {
    let mut sim = cluster();
    let add = |sim: &mut SimCluster, bridge: &str| {
        let nic = NetworkInterface { bridge: bridge.into(), ..Default::default() };
        sim.with(|cx| add_interface(cx, &DomainId::trusted("vm"), &nic).map(split))
    };
    assert!(add(&mut sim, "missing").unwrap_err().to_string().contains("interface.bridge"));
    for count in 1..=2 {
        let operation = add(&mut sim, "").unwrap().id;
        report(&mut sim, 1, 256, count);
        assert_eq!(sim.operation(&operation).state(), OperationState::Succeeded);
    }
    let interfaces = sim.domain("vm").spec.unwrap().interfaces;
    assert_eq!(Vec::from_iter(interfaces.iter().map(|nic| nic.slot)), [30, 29]);
}

/// acme's private networks `one` and `twin` have the same subnet, and `wide` includes that of `public`.
fn with_networks() -> SimCluster {
    let mut sim = routed_addresses::cluster();
    let tunnel = sim.node("a").tunnel;
    orders::register(&mut sim, "a", &Hello { tunnel, ..current_agent("a") });
    let own = |subnet: &str, ipv6_subnet: &str| Network {
        subnet: subnet.into(),
        ipv6_subnet: ipv6_subnet.into(),
        ..private("acme")
    };
    add(&mut sim, "public", &routed("172.16.5.0/24")).unwrap();
    for (id, network) in [
        ("one", own("10.0.0.0/24", "fd00::/64")),
        ("twin", own("10.0.0.0/24", "")),
        ("wide", own("172.16.0.0/16", "")),
        ("apart", own("10.0.1.0/24", "")),
    ] {
        add(&mut sim, id, &network).unwrap();
    }
    sim
}

fn nic(network: &str) -> NetworkInterface {
    NetworkInterface { network: format!("networks/{network}"), ..NetworkInterface::default() }
}

/// Creates acme's stopped domain `vm` in these networks.
fn create_in(sim: &mut SimCluster, networks: &[&str]) -> Result<(), String> {
    call(sim, |cx| {
        let mut new = NewDomain { leave_stopped: true, ..new_domain("vm", Some("a")) };
        let mut addressing = Addressing::new(cx);
        new.spec.interfaces = networks.iter().copied().map(nic).collect();
        new.spec.interfaces.iter_mut().try_for_each(|nic| addressing.interface("nic", nic))?;
        new.spec.labels.insert(TENANT_LABEL.into(), "acme".into());
        Ok(create_domain(cx, &NewDomain { addresses: addressing.finish(), ..new })?.txn)
    })?;
    let stopped = sim.observed("vm", 1, ObservedState::Stopped);
    sim.report("a", vec![stopped]);
    sim.settle();
    Ok(())
}

#[test]
fn no_change_makes_subnets_overlap_on_a_domain() {
    let (mut sim, id) = (with_networks(), DomainId::trusted("vm"));
    refused(create_in(&mut sim, &["one", "twin"]), "domain.spec.interfaces[1].network");
    create_in(&mut sim, &["public", "one"]).unwrap();
    let join = |sim: &mut SimCluster, network| {
        call(sim, |cx| Ok(add_interface(cx, &id, &nic(network))?.txn))
    };
    for network in ["twin", "one", "wide"] {
        refused(join(&mut sim, network), "do not overlap");
    }
    join(&mut sim, "apart").unwrap();
    let add_ipv6 = |sim: &mut SimCluster, subnet: &str| {
        let change =
            |stored: &Network| Ok(Network { ipv6_subnet: subnet.into(), ..stored.clone() });
        call(sim, |cx| network::update(cx, &NetworkId::trusted("apart"), "", change))
    };
    refused(add_ipv6(&mut sim, "fd00::/56"), "fd00::/64, which domains/vm has on interface 1");
    add_ipv6(&mut sim, "fd01::/64").unwrap();
    join(&mut sim, "public").unwrap();
}

#[test]
fn an_overlap_of_an_earlier_release_is_found_and_blocks_nothing_else() {
    let (mut sim, id) = (with_networks(), DomainId::trusted("vm"));
    create_in(&mut sim, &["one"]).unwrap();
    sim.with(|cx| add_interface(cx, &id, &nic("twin")).map(split)).unwrap();
    call(&mut sim, |cx| Ok(add_interface(cx, &id, &nic("apart"))?.txn)).unwrap();
    let found = overlaps(&sim.world(), &sim.domain("vm"), None);
    assert_eq!(Vec::from_iter(found.iter().flatten().map(|own| own.interface)), [0, 1]);
}
