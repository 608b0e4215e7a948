//! Locations: the sites in which domains are sold. The scheduler's `Rules` keep domains in them.
//!
//! A domain without a location stays in its node's location, unless staff name the destination.
//! VPSes that were sold before locations existed must not change their site.

use std::collections::BTreeMap;

use drover_proto::v1::{Finding, Location, NodeState};
use drover_types::{LocationId, Reason, format_size};

use super::order::nodes_in;
use super::plan::check_network;
use crate::model::{LocationRecord, World};
use crate::scheduler::{LOCATION_LABEL, listed};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_etag, etag};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

/// The most locations in a cluster.
pub const LOCATIONS_MAX: usize = 256;
/// The most domains or plans named in a message.
const NAMED_MAX: usize = 10;

fn find<'a>(world: &'a World, id: &LocationId) -> Result<&'a Versioned<LocationRecord>, Refusal> {
    world.sales.locations.get(id.as_str()).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// The locations in their API form.
#[must_use]
pub fn present<'a>(
    world: &World,
    rows: impl Iterator<Item = &'a Versioned<LocationRecord>>,
) -> Vec<Location> {
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for id in world.nodes.values().filter_map(|row| row.value.labels.get(LOCATION_LABEL)) {
        *counts.entry(id).or_default() += 1;
    }
    let present = |row: &Versioned<LocationRecord>| Location {
        node_count: counts.get(row.value.id.as_str()).copied().unwrap_or_default(),
        etag: etag(row.mod_revision),
        ..row.value.location.clone().unwrap_or_default()
    };
    rows.map(present).collect()
}

/// Creates a location from a validated request.
///
/// # Errors
/// Its id is taken, its network does not exist, or the cluster has too many locations.
pub fn create(cx: &Context<'_>, id: &LocationId, given: &Location) -> Result<Txn, Refusal> {
    if find(cx.world, id).is_ok() {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    if cx.world.sales.locations.size() >= LOCATIONS_MAX {
        let message = format!("the cluster has {LOCATIONS_MAX} locations: delete one first");
        return Err(Refusal::Quota { subject: id.name(), message });
    }
    let txn = Txn::new().absent::<LocationRecord>(id.as_str());
    write(cx, txn, id, given, Some(timestamp(cx.now.wall_ms)))
}

/// Replaces a location's display name and network.
///
/// # Errors
/// The location or network does not exist, or the etag is stale.
pub fn update(
    cx: &Context<'_>,
    id: &LocationId,
    given: &Location,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = find(cx.world, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let create_time = row.value.location.as_ref().and_then(|location| location.create_time);
    write(cx, Txn::new().unchanged(row), id, given, create_time)
}

fn write(
    cx: &Context<'_>,
    txn: Txn,
    id: &LocationId,
    given: &Location,
    create_time: Option<prost_types::Timestamp>,
) -> Result<Txn, Refusal> {
    check_network(cx.world, "location.network", &given.network)?;
    if cx.world.network(&given.network).is_some_and(|network| network.nat.is_some()) {
        let expected = "a network without NAT: set a NAT network in the plans that sell it";
        return Err(
            drover_types::FieldError::new("location.network", &given.network, expected).into()
        );
    }
    let location = Location {
        name: id.name(),
        display_name: given.display_name.clone(),
        network: given.network.clone(),
        create_time,
        ..Location::default()
    };
    let record = LocationRecord { id: id.to_string(), location: Some(location) };
    Ok(txn.term_is(cx.term).put(&record))
}

/// Deletes a location. Its nodes keep their label.
///
/// # Errors
/// The location does not exist or is in use, or the etag is stale.
pub fn delete(cx: &Context<'_>, id: &LocationId, etag: &str) -> Result<Txn, Refusal> {
    let (row, name, sales) = (find(cx.world, id)?, id.name(), &cx.world.sales);
    check_etag(&name, etag, row.mod_revision)?;
    let plans = sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.filter(|plan| plan.locations.contains(&name)).map(|plan| plan.name.clone());
    let message = match (sales.located_in(&name), listed(plans, NAMED_MAX, ", ")) {
        (0, plans) if plans.is_empty() => {
            let txn = Txn::new().term_is(cx.term).unchanged(row);
            return Ok(txn.delete::<LocationRecord>(id.as_str()));
        }
        (0, plans) => format!("{name} still sells {plans}: change their locations first"),
        (count, _) => {
            format!(
                "{name} still has domains ({count}): change their location or delete them first"
            )
        }
    };
    Err(Refusal::precondition(name, Reason::LocationInUse, message))
}

/// Reports domains outside their location, and whether each location can drain any of its nodes.
#[must_use]
pub fn findings(world: &World) -> Vec<Finding> {
    let mut findings = Vec::new();
    let outside = world.domains.iter().filter_map(|(id, row)| {
        let location = LocationId::in_name(&row.value.spec.as_ref()?.location)?;
        let node = &world.nodes.get(&row.value.node_id())?.value;
        let is_inside = node.labels.get(LOCATION_LABEL).is_some_and(|own| own == location);
        (!is_inside).then(|| format!("{} (on nodes/{}, not in {location})", id.name(), node.id))
    });
    let outside = listed(outside, NAMED_MAX, ", ");
    if !outside.is_empty() {
        let advice = format!(
            "move them with vpsctl domain migrate NAME, or correct their nodes' label {LOCATION_LABEL}"
        );
        let message = format!("domains are outside their location: {outside}");
        findings.push(Finding::new("locations", message).warn_if(true, &advice));
    }
    findings.extend(world.sales.locations.keys().map(|id| capacity_finding(world, id)));
    findings
}

/// Whether the memory of a location's domains fits without its largest node.
fn capacity_finding(world: &World, id: &str) -> Finding {
    let (mut allocated, mut sizes) = (0, Vec::new());
    for node in nodes_in(world, Some(id)) {
        let load = world.load_of(&node.id());
        allocated += load.map_or(0, |load| load.reserved.memory_bytes);
        if node.state() == NodeState::Ready && !node.cordoned {
            sizes.push(node.capacity.unwrap_or_default().memory_bytes);
        }
    }
    let advice = format!("add or uncordon a node with the label {LOCATION_LABEL}={id}");
    let Some(largest) = sizes.iter().max() else {
        let message = format!("locations/{id} has no node that accepts domains");
        return Finding::new("locations", message).warn_if(true, &advice);
    };
    let rest = sizes.iter().copied().fold(0, u64::saturating_add) - largest;
    let message = format!(
        "{} of memory is allocated in locations/{id}; without its largest node it has {}",
        format_size(allocated),
        format_size(rest)
    );
    Finding::new("locations", message).warn_if(allocated > rest, &advice)
}
