//! Statements add up to what each customer has had.
//!
//! The test measures the times and multiplies the prices itself. It does not know when within a step
//! a resource came or went, so each amount has two bounds, which are equal unless that step crossed
//! the end of one of the resource's hours. Amounts are in millionths.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::Method as M;
use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::{ChargeItem as Item, Consumed};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Invariant::Accounts;
use super::{Listing, ensure, is_in_plan, listing};
use crate::billing::{items, text};
use crate::model::cluster::{Cluster, POLL_INTERVAL};
use crate::model::expected::{Customer, Disk, Model};
use crate::model::sim::Target;
use crate::model::{GIB, HOUR, START, number};
use crate::service::PATIENCE;

/// A run's steps stay within March.
const MONTH: &str = "2027-03";
const MONTH_HOURS: u64 = 31 * 24;
const MONTH_END: u64 = START - START % HOUR + MONTH_HOURS * HOUR;
/// A saved state may know only a time that is this much earlier.
const STATE_AGE: u64 = 600;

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

/// A resource's name and identity.
type Resource = (String, (u32, String));

impl Holding {
    fn resource(&self) -> Resource {
        (self.subject.1.clone(), self.identity.clone())
    }

    fn as_ordered(&self, model: &Model) -> Self {
        if self.subject.2 != Item::Plan {
            return self.clone();
        }
        let price = &model.plan(&model.vpses[&self.subject.1])["price"];
        let price = ["hourly", "monthly"].map(|field| money(&text(&price[field])));
        Self { price, ..self.clone() }
    }

    fn cap(&self) -> u64 {
        per_gib(self.price[1], self.quantity)
    }

    fn cost(&self, hours: u64) -> u64 {
        per_gib(self.price[0] * hours, self.quantity).min(self.cap())
    }
}

/// The nodes that the resources depend on.
#[derive(Clone, Default)]
struct Places {
    /// The node of each domain, volume and snapshot.
    nodes: BTreeMap<String, String>,
    /// The state of each node.
    states: BTreeMap<String, String>,
}

impl Places {
    async fn read(cluster: &Cluster) -> Self {
        let mut places = Self::default();
        for (name, node) in listing(cluster, M::ListNodes).await {
            places.states.insert(name, text(&node["state"]));
        }
        for method in [M::ListDomains, M::ListVolumes] {
            for (name, resource) in listing(cluster, method).await {
                places.nodes.insert(name, text(&resource["node"]));
            }
        }
        for (name, snapshot) in listing(cluster, M::ListSnapshots).await {
            let node = places.nodes.get(&text(&snapshot["domain"])).cloned();
            places.nodes.insert(name, node.unwrap_or_default());
        }
        places
    }

    fn node(&self, holding: &Holding) -> Option<&String> {
        self.nodes.get(&holding.subject.1)
    }

    fn state(&self, node: Option<&String>) -> &str {
        node.and_then(|node| self.states.get(node)).map_or("", String::as_str)
    }

    fn is_unreachable(&self, holding: &Holding) -> bool {
        self.state(self.node(holding)) == "NODE_STATE_LOST"
    }
}

#[derive(Clone, Default)]
pub(in crate::model) struct Charges {
    /// The time of the last check, and the holdings then.
    checked: u64,
    held: BTreeSet<Holding>,
    places: Places,
    /// The seconds that each holding on a LOST node had when that was lost.
    at_loss: BTreeMap<Holding, [u64; 2]>,
    /// The same at the prices of the plans that were ordered, which spending limits count.
    ordered: Vec<Holding>,
    /// The least and the most seconds of each holding.
    seconds: BTreeMap<Holding, [u64; 2]>,
    /// The earliest and the latest time of each resource's creation.
    created: BTreeMap<Resource, [u64; 2]>,
    /// The charges in the state that the cluster was restored from in this step.
    pub(in crate::model) restored: Option<Box<Self>>,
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
        let places = Places::read(cluster).await;
        await_stored(cluster, &held, &places).await;
        let ordered = Vec::from_iter(held.iter().map(|holding| holding.as_ordered(model)));
        self.check_limit(model, &ordered);
        self.ordered = ordered;
        for holding in &held {
            self.created.entry(holding.resource()).or_insert([self.checked, model.now]);
        }
        let earlier = self.restored.as_deref().unwrap_or(&*self).clone();
        let slack = if self.restored.is_some() { STATE_AGE } else { 0 };
        match self.restored.take() {
            Some(saved) => self.count_restore(*saved, &held, cluster, model.now),
            None => self.count(&held, model.now),
        }
        self.count_outages(&earlier, (&held, &places), model.now - self.checked, slack);
        (self.held, self.places, self.checked) = (held, places, model.now);
        self.compare(model, &statements(cluster).await);
    }

    /// Lets the month end. Its statements must then be right, and must not change any more.
    pub(in crate::model) async fn check_month_end(
        &mut self,
        cluster: &mut Cluster,
        model: &Model,
        target: &Target,
    ) {
        self.count(&self.held.clone(), MONTH_END);
        let deadline = Instant::now() + PATIENCE;
        cluster.pass_to(MONTH_END + HOUR, target).await;
        let complete = loop {
            match statements(cluster).await {
                all if all.iter().all(|one| one["complete"] == true) => break all,
                all => ensure!(Accounts, Instant::now() < deadline, "not complete: {all:?}"),
            }
            sleep(POLL_INTERVAL).await;
        };
        self.compare(model, &complete);
        for (name, vps) in &model.vpses {
            let consumed = Some(Consumed { net_out_bytes: GIB, ..Consumed::default() });
            let (domain, domain_uid) = (name.clone(), vps.uid.clone());
            let hour = (MONTH_END / HOUR - 1).cast_signed();
            cluster
                .book(&cluster.nodes[0], UsageEntry { domain, domain_uid, hour, consumed })
                .await;
            cluster.call("billing", M::DeleteDomain, &json!({"name": name, "force": true})).await;
        }
        for tenant in model.tenants.keys() {
            let request = json!({"name": format!("tenants/{tenant}"), "externalId": tenant});
            cluster.call("billing", M::SetExternalId, &request).await;
        }
        let later = statements(cluster).await;
        ensure!(Accounts, later == complete, "{complete:?} has changed to {later:?}");
    }

    fn count(&mut self, held: &BTreeSet<Holding>, now: u64) {
        let passed = now - self.checked;
        for holding in held.union(&self.held) {
            let [least, most] = self.seconds.entry(holding.clone()).or_default();
            *least += passed * u64::from(held.contains(holding) && self.held.contains(holding));
            *most += passed;
        }
    }

    /// Takes back the time since the loss of a node, for each holding that has ended or moved before
    /// the node's return. A restored state may be `slack` seconds behind.
    fn count_outages(
        &mut self,
        earlier: &Self,
        (held, places): (&BTreeSet<Holding>, &Places),
        passed: u64,
        slack: u64,
    ) {
        self.at_loss.clear();
        for holding in held.union(&earlier.held) {
            let (was_on, is_held) = (earlier.places.node(holding), held.contains(holding));
            let exists = held.iter().any(|other| other.resource() == holding.resource());
            let is_in_place = exists && places.node(holding) == was_on;
            let is_unreachable = places.is_unreachable(holding);
            let is_back = is_in_place && !is_unreachable;
            let mut at_loss = earlier.at_loss.get(holding).copied().filter(|_| !is_back);
            let least_before = earlier.seconds.get(holding).map_or(0, |seconds| seconds[0]);
            let seconds = self.seconds.entry(holding.clone()).or_default();
            if let Some([least, most]) = at_loss.take_if(|_| !(is_held && is_in_place)) {
                *seconds = [least.saturating_sub(slack), most + passed * u64::from(is_held)];
            } else if !is_in_place
                && matches!(places.state(was_on), "NODE_STATE_LOST" | "NODE_STATE_DEAD")
            {
                // The loss and the move were both in this step.
                seconds[0] = seconds[0].min(least_before);
            }
            if is_held && is_unreachable {
                let now = [seconds[0].min(least_before), seconds[1]];
                self.at_loss.insert(holding.clone(), at_loss.unwrap_or(now));
            }
        }
    }

    /// Replaces the time since a saved state by the rules of the manual.
    fn count_restore(
        &mut self,
        saved: Self,
        held: &BTreeSet<Holding>,
        cluster: &Cluster,
        now: u64,
    ) {
        self.seconds = saved.seconds;
        let is_whole = cluster.nodes.iter().all(|node| !node.is_off);
        for holding in held.union(&saved.held) {
            let [least, most] = self.seconds.entry(holding.clone()).or_default();
            let exists = held.iter().any(|other| other.resource() == holding.resource());
            // Backups are not recovered from the nodes, but imported or verified afterwards.
            let is_backup = holding.subject.2 == Item::Backup;
            if saved.held.contains(holding) {
                *most += (now - saved.checked) * u64::from(exists || is_backup || !is_whole);
                *least = match exists && is_whole {
                    true => *least + self.checked - saved.checked,
                    false => least.saturating_sub(STATE_AGE),
                };
            } else if saved.created.contains_key(&holding.resource()) || is_backup {
                *most += now - self.checked;
            } else {
                let [earliest, latest] = self.created[&holding.resource()];
                (*least, *most) = (now - latest, now - earliest);
            }
        }
    }

    fn compare(&self, model: &Model, statements: &[Value]) {
        let billed = billed(statements);
        let [least, most] = [0, 1].map(|bound| self.expected(model, bound));
        for subject in billed.keys().chain(least.keys()) {
            let [amount, least, most] =
                [&billed, &least, &most].map(|all| all.get(subject).copied().unwrap_or_default());
            let is_right = (least..=most).contains(&amount);
            ensure!(Accounts, is_right, "{subject:?} costs {amount}, not {least} to {most}");
        }
    }

    /// A tenant's own call does not raise the cost of a month above its spending limit.
    fn check_limit(&self, model: &Model, ordered: &[Holding]) {
        let tenant = &model.last_caller;
        let Some(limit) = model.spending_limits.get(tenant).and_then(Value::as_str) else { return };
        let [before, now] = [&self.ordered[..], ordered].map(|held| {
            let own = held.iter().filter(|one| one.subject.0 == *tenant && !one.is_sold);
            own.map(|one| one.cost(MONTH_HOURS)).sum::<u64>()
        });
        ensure!(Accounts, now <= before.max(money(limit)), "{tenant} spends {now}, above {limit}");
    }

    fn expected(&self, model: &Model, bound: usize) -> BTreeMap<Subject, i64> {
        let hours = |seconds: u64| seconds.div_ceil(HOUR).max(1);
        // After a change of price or size, the highest cap applies to the parts together.
        let mut resources = BTreeMap::<_, (u64, u64)>::new();
        for (holding, seconds) in &self.seconds {
            let (sum, cap) = resources.entry((&holding.subject, &holding.identity)).or_default();
            *sum += holding.cost(hours(seconds[bound]));
            *cap = holding.cap().max(*cap);
        }
        let mut amounts = BTreeMap::new();
        let mut add =
            |subject: Subject, amount: i64| *amounts.entry(subject).or_default() += amount;
        for ((subject, _), (sum, cap)) in resources {
            add(subject.clone(), sum.min(cap).cast_signed());
        }
        let price = money(&text(&model.prices["trafficPerGib"]));
        for (sent, bytes) in &model.charged_traffic {
            let subject = (sent.tenant.clone(), sent.domain.clone(), Item::Traffic);
            let allowances = self.seconds.iter().filter(|(holding, _)| {
                sent.earns_allowance
                    && holding.subject == subject
                    && holding.identity == sent.identity
            });
            let earned = allowances.map(|(it, seconds)| it.quantity * hours(seconds[1 - bound]));
            let excess = bytes.saturating_sub(earned.sum::<u64>() / MONTH_HOURS);
            add(subject, per_gib(price, excess).cast_signed());
        }
        for (tenant, amount) in &model.credits {
            let subject = (tenant.replace("tenants/", ""), tenant.clone(), Item::Credit);
            add(subject, -money(amount).cast_signed());
        }
        amounts
    }
}

async fn statements(cluster: &Cluster) -> Vec<Value> {
    let page = cluster.ok("billing", M::ListStatements, json!({"month": MONTH})).await;
    items(&page["statements"]).to_vec()
}

/// The amounts in the statements, whose totals must be the sums of their lines.
fn billed(statements: &[Value]) -> BTreeMap<Subject, i64> {
    let signed = |amount: &Value| match text(amount).strip_prefix('-') {
        Some(negative) => -money(negative).cast_signed(),
        None => money(&text(amount)).cast_signed(),
    };
    let mut amounts = BTreeMap::new();
    for statement in statements {
        let (tenant, mut sums) = (text(&statement["tenant"]).replace("tenants/", ""), [0, 0]);
        for line in items(&statement["lines"]) {
            let item = Item::from_str_name(&text(&line["item"])).unwrap();
            let amount = signed(&line["amount"]);
            *amounts.entry((tenant.clone(), text(&line["resource"]), item)).or_default() += amount;
            sums = [sums[0] + amount, sums[1] + amount * i64::from(line["soldByProvider"] != true)];
            ensure!(Accounts, text(&line["startTime"]).starts_with(MONTH), "misdated: {line}");
        }
        let totals = ["total", "orderedTotal"].map(|field| signed(&statement[field]));
        ensure!(Accounts, totals == sums, "the lines do not add up: {statement}");
    }
    amounts
}

/// Waits until the open charges in the store are these. The leader writes them in real time, so the
/// clocks must not move before.
async fn await_stored(cluster: &Cluster, held: &BTreeSet<Holding>, places: &Places) {
    let terms = |one: &Holding| {
        (
            one.subject.clone(),
            one.plan.clone(),
            one.quantity,
            one.price,
            one.is_sold,
            places.is_unreachable(one),
        )
    };
    let (expected, deadline) =
        (BTreeSet::from_iter(held.iter().map(terms)), Instant::now() + PATIENCE);
    loop {
        let mut open = BTreeSet::new();
        for row in cluster.charges() {
            let key: Vec<_> = row.id.split(' ').collect();
            let is_unreachable = !row.unreachable_node.is_empty();
            for charge in row.charges.into_iter().filter(|charge| charge.since_ms != 0) {
                let terms = charge.terms.unwrap();
                let subject = (key[0].to_owned(), key[2].to_owned(), terms.item());
                let price =
                    terms.price.map_or([0, 0], |it| [money(&it.hourly), money(&it.monthly)]);
                open.insert((
                    subject,
                    terms.plan,
                    terms.quantity,
                    price,
                    terms.sold_by_provider,
                    is_unreachable,
                ));
            }
        }
        if open == expected && cluster.has_stored_its_clock() {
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
    let (prices, mut all, mut lost) = (&model.prices, Vec::new(), BTreeSet::new());
    for (name, vps) in model.vpses.iter().filter(|(name, _)| is_charged(name)) {
        for disk in &vps.disks {
            lost.extend(is_lost(cluster, disk).await.then_some(name));
        }
        if lost.contains(name) {
            continue;
        }
        let ((plan, price), is_sold) = (model.price(vps), !vps.is_ordered_by_tenant);
        all.push(Holding { plan, is_sold, ..holding(name, &vps.uid, Item::Plan, &price, GIB) });
        let addresses = vps.addresses.iter().flat_map(items);
        let more = addresses.filter(|address| text(address).starts_with("10.0.0.")).skip(1).count();
        let more =
            holding(name, &vps.uid, Item::Ipv4Address, &prices["ipv4Address"], more as u64 * GIB);
        all.push(Holding { is_sold, ..more });
        if vps.has_bought_backups && vps.policy.is_null() {
            let price = &model.plan(vps)["backupPrice"];
            all.push(Holding {
                is_sold,
                ..holding(name, &vps.uid, Item::ScheduledBackups, price, GIB)
            });
        }
        let allowance = model.plan(vps)["trafficBytes"].as_u64().filter(|_| !is_sold);
        all.extend(
            allowance.map(|bytes| holding(name, &vps.uid, Item::Traffic, &Value::Null, bytes)),
        );
    }
    let disks = model.vpses.values().flat_map(|vps| &vps.disks).chain(model.detached.values());
    for disk in disks.filter(|disk| owns(&disk.volume)) {
        if is_lost(cluster, disk).await {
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
    for (name, address) in floating.iter().filter(|(name, it)| owns(name) && !is_in_plan(it)) {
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
            let domain = text(&copy["domain"]);
            let is_lost = item == Item::Snapshot && lost.contains(&domain);
            if text(&copy["state"]).ends_with("_READY") && is_charged(&domain) && !is_lost {
                let bytes =
                    items(&copy["disks"]).iter().map(|disk| number(&disk["sizeBytes"])).sum();
                all.push(holding(&text(&copy["name"]), &copy["uid"], item, &prices[price], bytes));
            }
        }
    }
    all.retain(|one| one.quantity > 0 && (one.price != [0, 0] || one.subject.2 == Item::Traffic));
    all
}

/// Whether the disk is on a node that was declared dead, or was left there.
async fn is_lost(cluster: &Cluster, disk: &Disk) -> bool {
    let state = async |method, name| {
        cluster.ok("admin", method, json!({"name": name})).await["state"].clone()
    };
    disk.is_cut_off
        && (state(M::GetVolume, disk.volume.clone()).await == "VOLUME_STATE_FAILED"
            || state(M::GetNode, format!("nodes/{}", disk.node)).await == "NODE_STATE_DEAD")
}

fn money(decimal: &str) -> u64 {
    let (whole, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
    format!("{whole}{fraction:0<6}").parse().unwrap()
}

fn per_gib(price: u64, bytes: u64) -> u64 {
    (price * bytes + GIB / 2) / GIB
}
