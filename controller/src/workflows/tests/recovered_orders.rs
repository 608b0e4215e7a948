//! The resources and charges of tenants after a restore from an older backup.

use drover_proto::store::v1::VolumeOwner;
use drover_proto::v1::{
    Contract, Disk, FloatingAddress, Plan, Price, PriceList, ResourceMetadata, SharedFirewall,
};
use drover_types::{FloatingAddressId, Month, PlanId};

use super::charges::record;
use super::harness::SimCluster;
use super::recovery::{converge, delete, restore};
use super::routed_addresses::{add, call, cluster, create, routed};
use crate::model::{ResourceKind as K, ResourceRow, SharedFirewallRecord, VolumeRecord};
use crate::store::Txn;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::charges::{self, price_list, statement};
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::plan;
use crate::workflows::network::floating::{self, Change};

const JANUARY: Month = Month(2027 * 12);

/// On 31 January at 00:00, acme has had the domain `old` for an hour. Everything costs 1 an hour.
fn shop() -> SimCluster {
    let mut sim = cluster();
    sim.now.wall_ms = JANUARY.span_ms().end - 25 * HOUR_MS;
    assert!(sim.commit(&Txn::new().put(&ledger::state(&sim.view(), sim.now))));
    add(&mut sim, "net", &routed("192.0.2.0/24")).unwrap();
    let price = Some(Price { hourly: "1".into(), monthly: String::new() });
    let small = Plan { name: "plans/small".into(), price: price.clone(), ..Plan::default() };
    sim.with(|cx| plan::create(cx, &PlanId::trusted("small"), &small)).unwrap();
    let prices = PriceList { volume: price.clone(), ipv4_address: price, ..PriceList::default() };
    let view = sim.view();
    call(&mut sim, |cx| price_list::set(cx, &view, &prices, "")).unwrap();
    order(&mut sim, "old", "a");
    wait(&mut sim, 1);
    sim
}

fn named(name: &str) -> ResourceMetadata {
    let labels = [("role".into(), name.into())].into();
    ResourceMetadata { display_name: name.into(), labels, ..ResourceMetadata::default() }
}

fn order(sim: &mut SimCluster, id: &str, node: &str) {
    create(sim, (id, "acme", node), "net", &[]).unwrap();
    converge(sim);
    let mut domain = sim.domain(id);
    let contract = Contract { plan: "plans/small".into(), plan_version: 1, ..Contract::default() };
    (domain.contract, domain.metadata) = (Some(contract.into()), Some(named(id).into()));
    assert!(sim.commit(&Txn::new().put(&domain)));
}

fn allocate(sim: &mut SimCluster, id: &str, domain: &str) {
    let given = FloatingAddress {
        network: "networks/net".into(),
        tenant: "tenants/acme".into(),
        address: "192.0.2.99".into(),
        domain: format!("domains/{domain}"),
        ..FloatingAddress::default()
    };
    call(sim, |cx| floating::create(cx, &FloatingAddressId::trusted(id), &given)).unwrap();
}

fn assign(sim: &mut SimCluster, id: &str, domain: &str) {
    let change = Change { domain: Some(domain.into()), ..Change::default() };
    call(sim, |cx| floating::update(cx, &FloatingAddressId::trusted(id), "", &change)).unwrap();
    converge(sim);
}

fn wait(sim: &mut SimCluster, hours: u64) {
    converge(sim);
    record(sim);
    sim.pass_time(hours * HOUR_MS.unsigned_abs());
    converge(sim);
    record(sim);
}

/// The number, name and metadata of each of acme's resources.
fn listed(sim: &SimCluster) -> Vec<(u64, String, ResourceMetadata)> {
    let (world, view) = (sim.world(), sim.view());
    let kinds = [K::Domain, K::Volume, K::FloatingAddress, K::SharedFirewall].into_iter();
    let rows = kinds.flat_map(|kind| world.all_own(&view, "acme", kind));
    rows.map(|row| (row.number(), row.name(), row.metadata().clone())).collect()
}

#[test]
fn a_recent_order_keeps_its_ids_and_is_charged_from_its_creation() {
    let mut sim = shop();
    let backup = sim.state.clone();
    wait(&mut sim, 2);
    delete(&mut sim, "old");
    order(&mut sim, "new", "a");
    sim.pass_time(1_000);
    allocate(&mut sim, "ip", "new");
    let (mut domain, create_time) = (sim.domain("new"), Some(timestamp(sim.now.wall_ms)));
    let disk = Disk { volume: "volumes/acme--data".into(), size_bytes: 1 << 30, ..Disk::default() };
    domain.spec.get_or_insert_default().disks.push(disk);
    let volume = VolumeRecord {
        id: "acme--data".into(),
        uid: "data".into(),
        domain: "new".into(),
        size_bytes: 1 << 30,
        create_time,
        owner: Some(
            VolumeOwner {
                tenant: "acme".into(),
                metadata: Some(named("data")),
                prefer_scsi: false,
            }
            .into(),
        ),
        ..VolumeRecord::default()
    };
    let own = ResourceRow::Domain(&sim.world().domains[&domain.id()]).reference();
    let firewall = SharedFirewallRecord {
        id: "acme--web".into(),
        metadata: Some(named("web")),
        create_time,
        firewall: Some(SharedFirewall { domains: vec![own], ..SharedFirewall::default() }),
    };
    assert!(sim.commit(&Txn::new().put(&domain).put(&volume).put(&firewall)));
    wait(&mut sim, 23);
    let before = listed(&sim);

    restore(&mut sim, backup, false);
    let mut after = listed(&sim);
    after.retain(|(_, name, _)| name != "domains/old");
    assert_eq!((after.len(), after), (4, before));
    assert_eq!(
        sim.assignment("a", "new").unwrap().interfaces[0].floating_addresses,
        ["192.0.2.99"]
    );
    assert_eq!(sim.domain("new").spec.unwrap().firewall.unwrap_or_default(), Default::default());

    wait(&mut sim, 2);
    let world = sim.world();
    let account = charges::account_key(&world, "acme").unwrap();
    let hours = |month| {
        let statement = statement::of(&sim.context(&world), &sim.view(), &account, month);
        let lines =
            statement.lines.into_iter().filter(|line| !line.resource.starts_with("volumes"));
        let lines = lines.map(|line| format!("{} {}", line.resource, line.hours));
        (statement.complete, Vec::from_iter(lines).join(", "))
    };
    let january = "domains/new 22, domains/old 1, floatingAddresses/ip 22";
    assert_eq!(hours(JANUARY), (true, january.into()));
    assert_eq!(
        hours(Month(JANUARY.0 + 1)),
        (false, "domains/new 5, floatingAddresses/ip 5".into())
    );
}

#[test]
fn a_floating_address_stays_with_the_domain_that_has_it() {
    for is_replaced in [false, true] {
        let mut sim = shop();
        allocate(&mut sim, "ip", "old");
        order(&mut sim, "other", "b");
        let backup = sim.state.clone();
        if is_replaced {
            assign(&mut sim, "ip", "");
            call(&mut sim, |cx| floating::delete(cx, &FloatingAddressId::trusted("ip"), ""))
                .unwrap();
            delete(&mut sim, "old");
            allocate(&mut sim, "second", "other");
        } else {
            assign(&mut sim, "ip", "domains/other");
        }
        restore(&mut sim, backup, false);
        let held = ["old", "other"].map(|id| sim.domain(id).floating_addresses.len());
        let rows = sim.world().floating_addresses;
        let holders = rows.values().map(|row| floating::present(row).domain);
        assert_eq!((held, Vec::from_iter(holders)), ([0, 1], vec!["domains/other".into()]));
    }
}
