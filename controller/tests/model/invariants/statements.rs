//! Statements add up to what each customer has had.
//!
//! The test measures the times and multiplies the prices itself. It does not know when within a step
//! a resource came or went, so each amount has two bounds, which are equal unless that step crossed
//! the end of one of the resource's hours. Amounts are in millionths.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::Method as M;
use drover_proto::v1::ChargeItem as Item;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Invariant::Accounts;
use super::{Listing, ensure};
use crate::billing::{items, text};
use crate::model::cluster::{Cluster, POLL_INTERVAL};
use crate::model::expected::{Customer, Model};
use crate::model::{GIB, HOUR, number};
use crate::service::PATIENCE;

/// A run stays within March.
const MONTH_HOURS: u64 = 31 * 24;

/// A tenant's id, a resource's name, and what is charged.
type Subject = (String, String, Item);

/// One item of one resource, at one price and quantity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holding {
    subject: Subject,
    /// Differs between resources with the same name.
    identity: (u32, String),
    plan: String,
    /// Bytes, or a count times [`GIB`].
    quantity: u64,
    /// By the hour, and for a month.
    price: [u64; 2],
    is_sold: bool,
}

impl Holding {
    fn cap(&self) -> u64 {
        per_gib(self.price[1], self.quantity)
    }

    fn cost(&self, hours: u64) -> u64 {
        per_gib(self.price[0] * hours, self.quantity).min(self.cap())
    }
}

#[derive(Default)]
pub(in crate::model) struct Charges {
    /// The time of the last check, and the holdings then.
    checked: u64,
    held: BTreeSet<Holding>,
    /// The least and the most seconds of each holding.
    seconds: BTreeMap<Holding, [u64; 2]>,
}

impl Charges {
    pub(in crate::model) async fn check(
        &mut self,
        cluster: &Cluster,
        model: &Model,
        floating: &Listing,
    ) {
        let mut held = BTreeSet::new();
        for customer in model.tenants.values() {
            held.extend(holdings(cluster, model, customer, floating).await);
        }
        await_stored(cluster, &held).await;
        self.check_limit(model, &held);
        let passed = model.now - std::mem::replace(&mut self.checked, model.now);
        for holding in held.union(&self.held) {
            let [least, most] = self.seconds.entry(holding.clone()).or_default();
            *least += passed * u64::from(held.contains(holding) && self.held.contains(holding));
            *most += passed;
        }
        self.held = held;

        let billed = billed(cluster).await;
        // A restore forgets the changes after its state, and a wrong clock misdates them.
        if model.was_restored || model.has_clock_jumped {
            return;
        }
        let [least, most] = [0, 1].map(|bound| self.expected(model, bound));
        for subject in billed.keys().chain(least.keys()) {
            let (amount, bounds) = (billed.get(subject), least.get(subject)..=most.get(subject));
            ensure!(
                Accounts,
                bounds.contains(&amount),
                "{subject:?} costs {amount:?}, not {bounds:?}"
            );
        }
    }

    /// A tenant's own call does not raise the cost of a month above its spending limit.
    fn check_limit(&self, model: &Model, held: &BTreeSet<Holding>) {
        let tenant = &model.last_caller;
        let Some(limit) = model.spending_limits.get(tenant).and_then(Value::as_str) else { return };
        let [before, now] = [&self.held, held].map(|held| {
            let own = held.iter().filter(|one| one.subject.0 == *tenant && !one.is_sold);
            own.map(|one| one.cost(MONTH_HOURS)).sum::<u64>()
        });
        ensure!(Accounts, now <= before.max(money(limit)), "{tenant} spends {now}, above {limit}");
    }

    fn expected(&self, model: &Model, bound: usize) -> BTreeMap<Subject, u64> {
        // After a change of price or size, the highest cap applies to the parts together.
        let mut resources = BTreeMap::<_, (u64, u64)>::new();
        for (holding, seconds) in &self.seconds {
            let (sum, cap) = resources.entry((&holding.subject, &holding.identity)).or_default();
            *sum += holding.cost(seconds[bound].div_ceil(HOUR).max(1));
            *cap = holding.cap().max(*cap);
        }
        let mut amounts = BTreeMap::new();
        for ((subject, _), (sum, cap)) in resources {
            *amounts.entry(subject.clone()).or_default() += sum.min(cap);
        }
        let price = money(&text(&model.prices["trafficPerGib"]));
        for (tenant, name, bytes) in &model.excess_traffic {
            let subject = (tenant.clone(), name.clone(), Item::Traffic);
            *amounts.entry(subject).or_default() += per_gib(price, *bytes);
        }
        amounts
    }
}

/// The amounts in the statements, whose totals must be the sums of their lines.
async fn billed(cluster: &Cluster) -> BTreeMap<Subject, u64> {
    let mut amounts = BTreeMap::new();
    for statement in cluster.list("billing", M::ListStatements).await {
        let (tenant, mut sums) = (text(&statement["tenant"]).replace("tenants/", ""), [0, 0]);
        for line in items(&statement["lines"]) {
            let item = Item::from_str_name(&text(&line["item"])).unwrap();
            let amount = money(&text(&line["amount"]));
            *amounts.entry((tenant.clone(), text(&line["resource"]), item)).or_default() += amount;
            sums = [sums[0] + amount, sums[1] + amount * u64::from(line["soldByProvider"] != true)];
        }
        let totals = ["total", "orderedTotal"].map(|field| money(&text(&statement[field])));
        ensure!(Accounts, totals == sums, "the lines do not add up: {statement}");
    }
    amounts
}

/// Waits until the open charges in the store are these. The leader writes them in real time, so the
/// clocks must not move before.
async fn await_stored(cluster: &Cluster, held: &BTreeSet<Holding>) {
    let terms = |one: &Holding| {
        (one.subject.clone(), one.plan.clone(), one.quantity, one.price, one.is_sold)
    };
    let (expected, deadline) =
        (BTreeSet::from_iter(held.iter().map(terms)), Instant::now() + PATIENCE);
    loop {
        let mut open = BTreeSet::new();
        for row in cluster.charges() {
            let key: Vec<_> = row.id.split(' ').collect();
            for charge in row.charges.into_iter().filter(|charge| charge.since_ms != 0) {
                let terms = charge.terms.unwrap();
                let subject = (key[0].to_owned(), key[2].to_owned(), terms.item());
                let price = terms.price.map(|it| [money(&it.hourly), money(&it.monthly)]).unwrap();
                open.insert((subject, terms.plan, terms.quantity, price, terms.sold_by_provider));
            }
        }
        if open == expected {
            return;
        }
        let (extra, free) = (Vec::from_iter(&open - &expected), Vec::from_iter(&expected - &open));
        ensure!(Accounts, Instant::now() < deadline, "charged for {extra:?}, and not for {free:?}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Everything that a customer pays for now.
async fn holdings(
    cluster: &Cluster,
    model: &Model,
    customer: &Customer,
    floating: &Listing,
) -> Vec<Holding> {
    let holding =
        |name: &str, identity: &dyn ToString, item: Item, price: &Value, quantity| Holding {
            subject: (customer.tenant.clone(), name.to_owned(), item),
            identity: (customer.serial, identity.to_string()),
            plan: String::new(),
            quantity,
            price: ["hourly", "monthly"].map(|field| money(&text(&price[field]))),
            is_sold: false,
        };
    let owns = |name: &str| model.owner_of(name) == Some(customer);
    let is_charged = |name: &str| owns(name) && model.vpses[name].deletion.is_none();
    let (prices, mut all) = (&model.prices, Vec::new());
    for (name, vps) in model.vpses.iter().filter(|(name, _)| is_charged(name)) {
        let (plan, is_sold) = (vps.product.plan.clone(), !vps.is_ordered_by_tenant);
        let price = &model.plan(vps)["price"];
        all.push(Holding { plan, is_sold, ..holding(name, &vps.uid, Item::Plan, price, GIB) });
        let addresses = vps.addresses.iter().flat_map(items);
        let more = addresses.filter(|address| text(address).starts_with("10.0.0.")).skip(1).count();
        let more =
            holding(name, &vps.uid, Item::Ipv4Address, &prices["ipv4Address"], more as u64 * GIB);
        all.push(Holding { is_sold, ..more });
    }
    let disks = model.vpses.values().flat_map(|vps| &vps.disks).chain(model.detached.values());
    for disk in disks.filter(|disk| owns(&disk.volume)) {
        // A volume that was left on a dead node is free.
        let volume = || cluster.ok("admin", M::GetVolume, json!({"name": disk.volume}));
        if disk.is_cut_off && volume().await["state"] == "VOLUME_STATE_FAILED" {
            continue;
        }
        all.push(holding(
            &disk.volume,
            &disk.serial,
            Item::Volume,
            &prices["volume"],
            disk.size_bytes,
        ));
    }
    for (name, address) in floating.iter().filter(|(name, _)| owns(name)) {
        all.push(holding(
            name,
            &address["createTime"],
            Item::Ipv4Address,
            &prices["ipv4Address"],
            GIB,
        ));
    }
    for (name, image) in model.images.iter().filter(|(name, _)| owns(name)) {
        all.push(holding(
            name,
            &image.serial,
            Item::Snapshot,
            &prices["snapshot"],
            image.size_bytes,
        ));
    }
    // These sizes come from the tenant's lists, because the model has no disks for UEFI variables.
    for (list, item, price, has_any) in [
        (
            M::ListSnapshots,
            Item::Snapshot,
            "snapshot",
            model.snapshots.keys().any(|name| owns(name)),
        ),
        (M::ListBackups, Item::Backup, "backup", model.backups.keys().any(|name| owns(name))),
    ] {
        let listed = if has_any { cluster.list(&customer.tenant, list).await } else { Vec::new() };
        for copy in listed.iter().filter(|copy| item == Item::Snapshot || copy["byTenant"] == true)
        {
            if text(&copy["state"]).ends_with("_READY") && is_charged(&text(&copy["domain"])) {
                let bytes =
                    items(&copy["disks"]).iter().map(|disk| number(&disk["sizeBytes"])).sum();
                all.push(holding(&text(&copy["name"]), &copy["uid"], item, &prices[price], bytes));
            }
        }
    }
    all.retain(|one| one.quantity > 0 && one.price != [0, 0]);
    all
}

fn money(decimal: &str) -> u64 {
    let (whole, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
    format!("{whole}{fraction:0<6}").parse().unwrap()
}

fn per_gib(price: u64, bytes: u64) -> u64 {
    (price * bytes + GIB / 2) / GIB
}
