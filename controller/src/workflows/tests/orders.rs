//! Orders and plan changes: the plan's limits, IPv6 prefixes and add-ons.

use drover_proto::agent::v1::{Hello, UsageEntry};
use drover_proto::v1::{
    AddOns, ChangePlanResponse, Consumed, DiskLimits, FailoverMode, FailoverPolicy, FirewallAction,
    FirewallRule, Network, Plan, ProviderRules, Quota, RestoreAsDomain, Tenant, TrafficAction,
    TrafficThreshold,
};
use drover_types::{BackupId, DomainId, NodeId, PlanId, TenantId};

use super::harness::{MIB, SimCluster, hello, new_domain};
use super::locations::{define, label};
use super::obedient::{Obedient, policy};
use super::routed_addresses::{add, call, refused, routed, set_quota};
use super::version_gates::assert_gate;
use crate::model::{ImageRecord, TENANT_LABEL};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::backup::{manage, recreate};
use crate::workflows::billing::change_plan::{PlanChange, change_plan};
use crate::workflows::billing::order::{Choices, Order};
use crate::workflows::billing::{address, contract, ledger, plan, tenant};
use crate::workflows::domain::create::NewDomain;
use crate::workflows::network::Addressing;
use crate::workflows::node::registry;

/// The `Hello` of an agent that supports everything that a plan can need.
pub(super) fn current_agent(name: &str) -> Hello {
    Hello {
        machine_version: 3,
        network_version: 2,
        supports_failover: true,
        uplinks: vec!["eth0".into()],
        ..hello(name, "boot-1")
    }
}

pub(super) fn register(sim: &mut SimCluster, name: &str, hello: &Hello) {
    let id = NodeId::trusted(name);
    call(sim, |cx| Ok(registry::register(cx, &id, hello)?.unwrap_or_default())).unwrap();
}

/// Adds the image that orders use.
pub(super) fn add_image(sim: &mut SimCluster) {
    let image = ImageRecord {
        id: "debian".into(),
        digest: "d".repeat(64),
        size_bytes: MIB,
        ..Default::default()
    };
    assert!(sim.commit(&Txn::new().put(&image)));
}

/// A routed network with IPv6 prefixes of this length, and IPv4 unless `subnet` is empty.
pub(super) fn with_prefixes(subnet: &str, ipv6_subnet: &str, length: u32) -> Network {
    let mut network = Network { ipv6_subnet: ipv6_subnet.into(), ..routed(subnet) };
    network.routing.get_or_insert_default().ipv6_prefix_length = length;
    network
}

pub(super) fn small(id: &str) -> Plan {
    Plan {
        name: format!("plans/{id}"),
        vcpus: 1,
        memory_bytes: 256 * MIB,
        disk_bytes: 8 * MIB,
        network: "networks/net".into(),
        ..Plan::default()
    }
}

fn plan_id(given: &Plan) -> PlanId {
    PlanId::from_name(&given.name).unwrap()
}

pub(super) fn sell(sim: &mut SimCluster, given: &Plan) -> Plan {
    sim.with(|cx| plan::create(cx, &plan_id(given), given)).unwrap()
}

pub(super) fn order(
    sim: &mut SimCluster,
    id: &str,
    plan: &Plan,
    choices: &Choices,
) -> Result<(), String> {
    call(sim, |cx| {
        let order = Order::new(cx.world, plan, choices.clone())?;
        let mut new = new_domain(id, None);
        new.spec = order.spec("images/debian");
        new.spec.labels.insert(TENANT_LABEL.into(), "acme".into());
        Ok(order.place(cx, new)?.txn)
    })
}

/// Nodes `a` and `b`, the tenant `acme`, and the routed network `net` with /64 prefixes.
fn shop() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    let sim = &mut cluster.sim;
    for node in ["a", "b"] {
        register(sim, node, &current_agent(node));
    }
    add_image(sim);
    add(sim, "net", &with_prefixes("192.0.2.0/29", "2001:db8:1::/48", 64)).unwrap();
    sim.with(|cx| tenant::create(cx, &TenantId::trusted("acme"), &Tenant::default())).unwrap();
    cluster
}

fn change(
    cluster: &mut Obedient,
    plan: &Plan,
    add_ons: Option<AddOns>,
    keep_disk: bool,
) -> Result<ChangePlanResponse, String> {
    cluster.work();
    let (view, mut answer) = (cluster.sim.view(), ChangePlanResponse::default());
    call(&mut cluster.sim, |cx| {
        let change = PlanChange { add_ons, keep_disk, ..PlanChange::to(plan) };
        let txn;
        (txn, answer) = change_plan(cx, &view, &DomainId::trusted("vps"), change)?;
        Ok(txn)
    })?;
    Ok(answer)
}

fn with_everything() -> Plan {
    let rule = FirewallRule { action: FirewallAction::Drop.into(), ..FirewallRule::default() };
    Plan {
        pool: "ceph".into(),
        bits_per_second: 1_000_000,
        provider_rules: Some(ProviderRules { rules: vec![rule] }),
        cpu_cap_percent: Some(50),
        disk_limits: Some(DiskLimits { requests_per_second: 500, ..DiskLimits::default() }),
        packets_per_second: Some(9000),
        ipv6_prefix_length: Some(56),
        backup: policy(24).map(|policy| *policy),
        failover: Some(FailoverPolicy { mode: FailoverMode::Restart.into(), priority: 0 }),
        traffic_resets_on_order_day: Some(true),
        ..small("all")
    }
}

/// Checks that the desired state of node `a` enforces all of [`with_everything`].
#[track_caller]
fn assert_enforced(sim: &SimCluster, plan: &Plan) {
    let level = sim.level("a");
    let assignment = &level.domains[0];
    let spec = assignment.spec.as_ref().unwrap();
    let firewall = spec.firewall.as_ref().unwrap();
    assert_eq!((firewall.bits_per_second, firewall.packets_per_second), (1_000_000, 9000));
    assert_eq!((spec.cpu_cap_percent, assignment.disks[0].limits), (50, plan.disk_limits));
    assert_eq!(assignment.interfaces[0].provider_rules, plan.provider_rules.clone().unwrap().rules);
    assert!(spec.interfaces[0].ipv6_prefixes.contains(&"2001:db8:2::/56".to_owned()), "{spec:?}");
    assert!(format!("{:?}", level.routes).contains("2001:db8:2::/56"), "{:?}", level.routes);
    assert_ne!(assignment.lease_generation, 0);
    let domain = sim.domain("vps");
    assert_eq!(sim.world().backup_policy(&domain), plan.backup.as_ref());
    // The simulation begins on 14 November.
    assert_eq!(domain.contract.unwrap().traffic_reset_day, 14);
}

#[test]
fn the_first_desired_state_has_everything_that_was_sold() {
    let mut sim = shop().sim;
    add(&mut sim, "wide", &with_prefixes("", "2001:db8:2::/48", 56)).unwrap();
    let plan = sell(&mut sim, &with_everything());
    let add_ons = AddOns { memory_bytes: 128 * MIB, disk_bytes: 2 * MIB, ipv4_addresses: 2 };
    order(&mut sim, "vps", &plan, &Choices { add_ons, ..Choices::default() }).unwrap();

    // No reconcile pass has run.
    assert_enforced(&sim, &plan);
    let level = sim.level("a");
    let spec = level.domains[0].spec.as_ref().unwrap();
    assert_eq!((spec.memory_bytes, level.volumes[0].size_bytes), (384 * MIB, 10 * MIB));
    let nic = &spec.interfaces[0];
    assert_eq!(nic.addresses, ["192.0.2.0", "192.0.2.1", "192.0.2.2", "2001:db8:2::1"]);
    assert_eq!((nic.ipv6_prefixes.len(), nic.ipv6_prefix_length), (1, 56));
    assert_eq!(sim.world().sales.used_by("acme").0[..5], [1, 1, 384 * MIB, 10 * MIB, 3]);
}

#[test]
fn a_disk_that_grows_at_once_is_charged_at_once_unless_the_plan_is_cheaper() {
    for (disk_bytes, monthly, waits) in [(8, "9", true), (16, "9", false), (16, "1", true)] {
        let priced = |id, monthly: &str| Plan {
            price: Some(drover_proto::v1::Price { hourly: String::new(), monthly: monthly.into() }),
            pool: "ceph".into(),
            ..small(id)
        };
        let mut cluster = shop();
        cluster.sim.raise_version();
        let old = sell(&mut cluster.sim, &priced("old", "5"));
        // A guest loses memory only at a restart.
        let new = Plan {
            memory_bytes: 128 * MIB,
            disk_bytes: disk_bytes * MIB,
            ..priced("new", monthly)
        };
        let new = sell(&mut cluster.sim, &new);
        order(&mut cluster.sim, "vps", &old, &Choices::default()).unwrap();
        assert_eq!(change(&mut cluster, &new, None, false).unwrap().price_awaits_size, waits);
    }
}

#[test]
fn a_plan_change_applies_and_reports_the_limits() {
    let mut cluster = shop();
    let plain = sell(&mut cluster.sim, &Plan { pool: "ceph".into(), ..small("plain") });
    let plan = sell(&mut cluster.sim, &with_everything());
    order(&mut cluster.sim, "vps", &plain, &Choices::default()).unwrap();
    refused(change(&mut cluster, &plan, None, false), "ipv6_prefix_length of 56");
    add(&mut cluster.sim, "wide", &with_prefixes("", "2001:db8:2::/48", 56)).unwrap();
    let answer = change(&mut cluster, &plan, None, false).unwrap();
    let fields = "bits_per_second backup failover provider_rules cpu_cap_percent disk_limits \
                  packets_per_second ipv6_prefix_length traffic_resets_on_order_day";
    assert_eq!(answer.changed_now.join(" "), fields);
    assert_eq!(answer.added_addresses, ["2001:db8:2::1"]);
    cluster.work();
    assert_enforced(&cluster.sim, &plan);

    // An exception survives a change that keeps this limit.
    let mut domain = cluster.sim.domain("vps");
    domain.spec.get_or_insert_default().cpu_cap_percent = 80;
    assert!(cluster.sim.commit(&Txn::new().put(&domain)));
    assert_eq!(change(&mut cluster, &plan, None, false).unwrap().changed_now, [""; 0]);
    assert_eq!(cluster.sim.domain("vps").spec.unwrap().cpu_cap_percent, 80);

    change(&mut cluster, &plain, None, false).unwrap();
    let domain = cluster.sim.domain("vps");
    let spec = domain.spec.unwrap();
    assert_eq!((spec.cpu_cap_percent, spec.disks[0].limits), (0, None));
    assert_eq!(spec.firewall.unwrap().packets_per_second, 0);
    assert_eq!(spec.interfaces[0].ipv6_prefixes.len(), 2, "prefixes are never taken away");
    assert_eq!(domain.contract.unwrap().traffic_reset_day, 0);
}

#[test]
fn a_plan_change_does_not_report_backups_that_the_agent_cannot_make() {
    let mut cluster = shop();
    let plain = sell(&mut cluster.sim, &small("plain"));
    let backup = policy(24).map(|policy| *policy);
    let plan = sell(&mut cluster.sim, &Plan { backup, ..small("safe") });
    for node in ["a", "b"] {
        let old = Hello { supports_failover: false, ..current_agent(node) };
        register(&mut cluster.sim, node, &old);
    }
    order(&mut cluster.sim, "vps", &plain, &Choices::default()).unwrap();
    assert_eq!(change(&mut cluster, &plan, None, false).unwrap().changed_now, [""; 0]);
}

#[test]
fn a_restored_domain_gets_only_the_prefix_of_its_plan() {
    let mut cluster = shop();
    add(&mut cluster.sim, "wide", &with_prefixes("", "2001:db8:2::/48", 56)).unwrap();
    let backup = policy(0).map(|policy| *policy);
    let plan = Plan { ipv6_prefix_length: Some(56), backup, ..small("wide") };
    let plan = sell(&mut cluster.sim, &plan);
    order(&mut cluster.sim, "vps", &plan, &Choices::default()).unwrap();
    cluster.work();
    let id = BackupId::trusted(&cluster.back_up("vps").backup);
    call(&mut cluster.sim, |cx| {
        let how = RestoreAsDomain { new_identity: true, ..RestoreAsDomain::default() };
        let backup = &manage::complete(cx.world, &id)?.value;
        let (_, mut spec) = recreate::request(cx.world, backup, &how)?;
        let mut addressing = Addressing::new(cx);
        addressing.interface_from("interface", &mut spec.interfaces[0], |pool| {
            assert!(!recreate::uses_pool(cx.world, backup, false, 0, pool));
            recreate::uses_pool(cx.world, backup, true, 0, pool)
        })?;
        let new = NewDomain { spec, addresses: addressing.finish(), ..new_domain("copy", None) };
        Ok(recreate::recreate(cx, backup, new, true)?.txn)
    })
    .unwrap();
    let spec = cluster.sim.domain("copy").spec.unwrap();
    assert_eq!(spec.interfaces[0].ipv6_prefixes, ["2001:db8:2:100::/56"]);
}

#[test]
fn add_ons_survive_a_plan_change_and_can_be_changed() {
    let mut cluster = shop();
    let plan = sell(&mut cluster.sim, &small("small"));
    let large = sell(&mut cluster.sim, &Plan { disk_bytes: 16 * MIB, ..small("large") });
    let add_ons = AddOns { memory_bytes: 128 * MIB, disk_bytes: 2 * MIB, ipv4_addresses: 1 };
    order(&mut cluster.sim, "vps", &plan, &Choices { add_ons, ..Choices::default() }).unwrap();
    assert_eq!(change(&mut cluster, &large, None, false).unwrap().changed_now, ["disk_bytes"]);
    let spec = cluster.sim.domain("vps").spec.unwrap();
    assert_eq!((spec.memory_bytes, spec.disks[0].size_bytes), (384 * MIB, 18 * MIB));

    let smaller = Some(AddOns { disk_bytes: 0, ..add_ons });
    refused(change(&mut cluster, &large, smaller, false), "add_ons.disk_bytes");
    change(&mut cluster, &large, smaller, true).unwrap();
    assert_eq!(cluster.volume("vps-0").size_bytes, 18 * MIB);

    let set = |cluster: &mut Obedient, ipv4_addresses| {
        change(cluster, &large, Some(AddOns { ipv4_addresses, ..add_ons }), true)
    };
    let before = cluster.sim.domain("vps");
    refused(set(&mut cluster, 8), "no address left");
    set_quota(&mut cluster.sim, Quota { ipv4_addresses: Some(5), ..Quota::default() });
    refused(set(&mut cluster, 5), "quota.ipv4_addresses");
    assert_eq!(cluster.sim.domain("vps"), before);
    assert_eq!(
        set(&mut cluster, 4).unwrap().added_addresses,
        ["192.0.2.2", "192.0.2.3", "192.0.2.4"]
    );

    // The customer chooses one address to give up, and the newest goes as well.
    let id = DomainId::trusted("vps");
    cluster.sim.with(|cx| address::set_reverse_dns(cx, &id, "192.0.2.4", "a.example")).unwrap();
    call(&mut cluster.sim, |cx| address::remove(cx, &id, "192.0.2.1")).unwrap();
    assert_eq!(set(&mut cluster, 2).unwrap().released_addresses, ["192.0.2.4"]);
    assert!(cluster.sim.domain("vps").contract.unwrap().reverse_dns.is_empty());
    assert_eq!(set(&mut cluster, 0).unwrap().released_addresses, ["192.0.2.3", "192.0.2.2"]);
}

#[test]
fn the_location_chooses_the_node_the_network_and_the_prefix() {
    let mut cluster = shop();
    let sim = &mut cluster.sim;
    for (node, id, number) in [("a", "fra", 2), ("b", "ams", 3)] {
        let node_labels = vec![format!("location={id}")];
        let wide = with_prefixes("", &format!("2001:db8:{number}::/48"), 56);
        add(sim, &format!("{id}-wide"), &Network { node_labels, ..wide }).unwrap();
        label(sim, node, id);
    }
    add(sim, "ams", &routed("198.51.100.0/24")).unwrap();
    define(sim, "ams", "networks/ams");
    define(sim, "fra", "");
    let only_in = |id: &str, locations: &[&str]| {
        let locations = locations.iter().map(|id| format!("locations/{id}")).collect();
        Plan { locations, ipv6_prefix_length: Some(56), ..small(id) }
    };
    let (both, local) =
        (sell(sim, &only_in("both", &["ams", "fra"])), sell(sim, &only_in("local", &["fra"])));
    let at = |id: &str| Choices { location: format!("locations/{id}"), ..Choices::default() };
    order(sim, "vps", &both, &Choices::default()).unwrap();
    order(sim, "other", &both, &at("fra")).unwrap();
    for (id, node, addresses) in [
        ("vps", "b", ["198.51.100.0", "2001:db8:3::1"]),
        ("other", "a", ["192.0.2.0", "2001:db8:2::1"]),
    ] {
        let domain = sim.domain(id);
        assert_eq!(domain.node, node);
        assert_eq!(domain.spec.unwrap().interfaces[0].addresses, addresses);
    }
    refused(order(sim, "third", &local, &at("ams")), "a location that sells plans/local");
    refused(change(&mut cluster, &local, None, false), "a plan that is sold in locations/ams");
}

#[test]
fn an_update_keeps_absent_settings_and_removes_zero_ones() {
    let mut sim = shop().sim;
    define(&mut sim, "fra", "");
    let first =
        sell(&mut sim, &Plan { locations: vec!["locations/fra".into()], ..with_everything() });
    let mut update = |given: &Plan, clears| {
        sim.with(|cx| plan::update(cx, &plan_id(given), given, clears, "")).unwrap()
    };
    let from_old_client = Plan { pool: "ceph".into(), bits_per_second: 1_000_000, ..small("all") };
    let second = update(&from_old_client, false);
    assert_eq!(second, Plan { version: 2, etag: "2".into(), ..first });
    let zeros =
        Plan { cpu_cap_percent: Some(0), disk_limits: Some(DiskLimits::default()), ..small("all") };
    let third = update(&zeros, true);
    assert_eq!((third.cpu_cap_percent, third.disk_limits, third.locations), (None, None, vec![]));
    assert_eq!(third.packets_per_second, Some(9000));
}

#[test]
fn limits_and_add_ons_are_gated_and_plain_orders_are_not() {
    let given = Plan { packets_per_second: Some(9000), ..small("small") };
    assert_gate(shop().sim, ClusterVersion::SelfService, |cx, _| {
        Ok(plan::create(cx, &plan_id(&given), &given)?.0)
    });
    let mut cluster = shop();
    let plan = sell(&mut cluster.sim, &Plan { cpu_cap_percent: Some(0), ..small("small") });
    order(&mut cluster.sim, "vps", &plan, &Choices::default()).unwrap();
    change(&mut cluster, &plan, Some(AddOns::default()), false).unwrap();
    assert!(cluster.sim.world().version() < ClusterVersion::SelfService);
    let add_ons = Some(AddOns { ipv4_addresses: 1, ..AddOns::default() });
    assert_gate(cluster.sim, ClusterVersion::SelfService, |cx, view| {
        let change = PlanChange { add_ons, ..PlanChange::to(&plan) };
        Ok(change_plan(cx, view, &DomainId::trusted("vps"), change)?.0)
    });
}

#[test]
fn a_plan_change_crosses_thresholds_again_only_with_another_allowance() {
    let mut cluster = shop();
    let metered = |id, traffic_bytes, suspend_percent| {
        let slow = TrafficThreshold {
            percent: 100,
            action: TrafficAction::Slow.into(),
            bits_per_second: 64_000,
        };
        let suspend = TrafficThreshold {
            percent: suspend_percent,
            action: TrafficAction::Suspend.into(),
            bits_per_second: 0,
        };
        Plan { traffic_bytes, thresholds: vec![slow, suspend], ..small(id) }
    };
    let [plan, stricter, large] =
        [("one", 1000, 150), ("stricter", 1000, 120), ("large", 9000, 150)]
            .map(|(id, bytes, percent)| sell(&mut cluster.sim, &metered(id, bytes, percent)));
    order(&mut cluster.sim, "vps", &plan, &Choices::default()).unwrap();
    let entry = UsageEntry {
        domain: "domains/vps".into(),
        domain_uid: cluster.sim.domain("vps").uid,
        hour: ledger::hour_of(cluster.sim.now),
        consumed: Some(Consumed { net_out_bytes: 1600, ..Consumed::default() }),
    };
    let view = cluster.sim.view();
    call(&mut cluster.sim, |cx| ledger::add(cx, &view, &[entry])).unwrap();
    cluster.sim.with(|cx| contract::unsuspend(cx, &DomainId::trusted("vps"))).unwrap();

    let address = Some(AddOns { ipv4_addresses: 1, ..AddOns::default() });
    // The response's two fields, whether the domain is suspended, and the threshold events so far.
    for (next, expected) in [
        (&plan, (false, 0, false, 2)),
        (&stricter, (true, 0, true, 3)),
        (&large, (false, 0, false, 3)),
        (&plan, (true, 64_000, true, 5)),
        (&plan, (false, 0, true, 5)),
    ] {
        let answer = change(&mut cluster, next, address, false).unwrap();
        let is_suspended = cluster.sim.domain("vps").contract.unwrap().suspension.is_some();
        let events = cluster.sim.events().iter().filter(|is| *is == "TRAFFIC_THRESHOLD").count();
        assert_eq!(
            (answer.suspends_for_traffic, answer.reduced_bits_per_second, is_suspended, events),
            expected
        );
    }
    let (domain, world) = (cluster.sim.domain("vps"), cluster.sim.world());
    let hours = ledger::last_hours(&world, &cluster.sim.view(), &domain, 1, cluster.sim.now);
    assert_eq!(hours.unwrap()[0].provisioned.as_ref().unwrap().add_ons, address);
}
