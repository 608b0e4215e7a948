//! Stock: the number of further orders of each plan that would succeed in each location.
//!
//! It applies the filters of an order without placing one, so each plan costs one look at each node.

use std::collections::BTreeMap;

use drover_proto::v1::{Contract, Plan, Stock};
use drover_types::{LocationId, NodeId, PlanId, Rejection};

use super::order::{Choices, Order};
use super::plan;
use super::supply::Supply;
use crate::model::NodeRecord;
use crate::scheduler::{ClusterView, Limit, Resources, count_replicated_stock, count_stock};
use crate::workflows::base::context::Context;
use crate::workflows::base::placement::NodeNeeds;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::{Addressing, FreeAddresses};

/// The most pairs of plans and locations in one response, which then stays below 4 MiB.
const ROWS_MAX: usize = 20_000;

/// Lists the stock of one plan or all, in `choices.location` or wherever they are sold.
///
/// # Errors
/// The plan, location or network does not exist, or the list would be too long.
pub fn list(
    cx: &Context<'_>,
    only: Option<&PlanId>,
    choices: &Choices,
) -> Result<Vec<Stock>, Refusal> {
    let world = cx.world;
    let one = only.map(|id| plan::get(world, id, 0)).transpose()?;
    let all = world.sales.plans.values().filter(|_| one.is_none());
    let plans = one.iter().chain(all.filter_map(|row| row.value.versions.last()));
    if !choices.network.is_empty() && world.network(&choices.network).is_none() {
        return Err(Refusal::NotFound { name: choices.network.clone() });
    }
    let locations = nodes_by_location(cx, &choices.location)?;
    let pairs = plans.flat_map(|plan| {
        let sold = locations.iter().filter(|(name, _)| plan::is_sold_in(plan, name));
        sold.map(move |(name, nodes)| (plan, name, nodes))
    });
    let pairs: Vec<_> = pairs.take(ROWS_MAX + 1).collect();
    if pairs.len() > ROWS_MAX {
        let expected = format!("plans/{{id}}, because the list would exceed {ROWS_MAX} entries");
        return Err(Rejection::new("", expected).at("plan").into());
    }
    let view = cx.cluster_view();
    let mut counter =
        Counter { cx: *cx, view: &view, addressing: Addressing::new(cx), free: BTreeMap::new() };
    let stock = pairs.into_iter().map(|(plan, location, nodes)| {
        let choices = Choices { location: location.clone(), ..choices.clone() };
        let (count, limit) = counter.count(plan, choices, nodes);
        Stock {
            plan: plan.name.clone(),
            location: location.clone(),
            available: u32::try_from(count).unwrap_or(u32::MAX),
            limited_by: limit.into(),
        }
    });
    Ok(stock.collect())
}

/// For each plan's name, the locations in which an order would succeed now.
///
/// # Errors
/// There are too many plans and locations.
pub fn locations_by_plan(cx: &Context<'_>) -> Result<BTreeMap<String, Vec<String>>, Refusal> {
    let mut plans = BTreeMap::<_, Vec<_>>::new();
    for Stock { plan, location, available, .. } in list(cx, None, &Choices::default())? {
        plans.entry(plan).or_default().extend((available > 0).then_some(location));
    }
    Ok(plans)
}

type Nodes<'a> = Vec<(&'a NodeId, &'a NodeRecord)>;

/// The nodes of `only` or of every location, by its name. A cluster without locations has all under
/// the empty name.
fn nodes_by_location<'a>(
    cx: &Context<'a>,
    only: &str,
) -> Result<BTreeMap<String, Nodes<'a>>, Refusal> {
    let sales = &cx.world.sales;
    let name = |id: &str| LocationId::name_of(id);
    let mut all: BTreeMap<_, _> = sales.locations.keys().map(|id| (name(id), Vec::new())).collect();
    if all.is_empty() {
        all.insert(String::new(), Vec::new());
    }
    all.retain(|name, _| only.is_empty() || name == only);
    if all.is_empty() {
        return Err(Refusal::NotFound { name: only.to_owned() });
    }
    for (id, row) in &cx.world.nodes {
        let location = sales.location_of(&row.value).map(name).unwrap_or_default();
        if let Some(nodes) = all.get_mut(&location) {
            nodes.push((id, &row.value));
        }
    }
    Ok(all)
}

struct Counter<'a> {
    cx: Context<'a>,
    view: &'a ClusterView,
    addressing: Addressing<'a>,
    /// The pools that were counted, by network and whether they are IPv4.
    free: BTreeMap<(&'a str, bool), FreeAddresses>,
}

impl Counter<'_> {
    /// The number of orders that would succeed, and the value of `limited_by`.
    fn count(&mut self, plan: &Plan, choices: Choices, nodes: &Nodes<'_>) -> (u64, &'static str) {
        let cx = &self.cx;
        let order = match Order::new(cx.world, plan, choices) {
            Ok(order) => order,
            Err(Refusal::Invalid { field, .. }) if field == "add_ons.memory_bytes" => {
                return (0, "memory");
            }
            Err(Refusal::Invalid { field, .. }) if field == "add_ons.disk_bytes" => {
                return (0, "disk");
            }
            Err(_) => return (0, "addresses"),
        };
        let Choices { network, add_ons, .. } = &order.choices;
        let records = nodes.iter().map(|(_, node)| *node);
        let Ok(supply) = Supply::find(cx, network, plan.ipv6_prefix_length(), records) else {
            return (0, "addresses");
        };
        let addresses = supply.count(add_ons.ipv4_addresses, |network, pool| {
            let counted = self.free.entry((&network.name, pool.is_ipv4()));
            *counted.or_insert_with(|| self.addressing.count_free(network, pool))
        });
        let mut spec = order.spec("");
        spec.interfaces.push(supply.template());
        let contract =
            Contract { plan: plan.name.clone(), plan_version: plan.version, ..Contract::default() };
        let features = NodeNeeds::of(cx.world, &spec, Some(&contract));
        let usable = nodes.iter().filter(|(_, node)| features.unmet_by(cx, node).is_none());
        let (memory_bytes, disk_bytes) = order.sizes;
        let needs = Resources { vcpus: plan.vcpus, memory_bytes };
        let is_replicated = plan.replica.is_some_and(|policy| policy.interval.is_some());
        let count = if is_replicated { count_replicated_stock } else { count_stock };
        match count(self.view, usable.map(|(id, _)| *id), needs, (&plan.pool, disk_bytes)) {
            (count, _) if addresses < count => (addresses, "addresses"),
            (count, Limit::Nodes) => (count, "nodes"),
            (count, Limit::Vcpus) => (count, "vcpus"),
            (count, Limit::Memory) => (count, "memory"),
            (count, Limit::Disk) => (count, "disk"),
        }
    }
}
