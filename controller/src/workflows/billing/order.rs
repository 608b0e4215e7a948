//! Orders: a plan, a location and add-ons become a new domain, in one transaction.
//!
//! The plan's CPU cap, disk limits and packet limit are copied into the domain's specification, where
//! staff can change them for one domain. Its provider rules and its backup and failover policies are
//! read from the plan version that the contract names.

use std::collections::BTreeSet;

use drover_proto::v1::{AddOns, Contract, Disk, DomainSpec, Plan, RestartPolicy};
use drover_types::{
    DiskBytes, FieldError, FloatingAddressId, LocationId, MemoryBytes, PlanId, Rejection,
};
use jiff::tz::Offset;

use super::plan;
use super::supply::Supply;
use crate::model::{FloatingAddressRecord, NodeRecord, PlanRecord, World};
use crate::scheduler::LOCATION_LABEL;
use crate::store::Versioned;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::network::{Addressing, floating};

pub(crate) const PRIMARY_FIELD: &str = "primary_addresses";

/// A customer's validated choices, in addition to the plan.
#[derive(Clone, Debug, Default)]
pub struct Choices {
    /// `locations/{id}`, or empty for the plan's first.
    pub location: String,
    /// `networks/{id}`, or empty for that of the location or the plan.
    pub network: String,
    /// Resources in addition to the plan's.
    pub add_ons: AddOns,
    /// The first interface gets no IPv4 address.
    pub without_ipv4: bool,
    /// The first interface gets no IPv6 address.
    pub without_ipv6: bool,
    /// The tenant's own, as `floatingAddresses/{id}`.
    pub primary_addresses: Vec<String>,
}

impl Choices {
    pub(super) fn is_without(&self, ipv6: bool) -> bool {
        if ipv6 { self.without_ipv6 } else { self.without_ipv4 }
    }

    fn has_public_interface(&self) -> bool {
        !(self.without_ipv4 && self.without_ipv6)
    }
}

/// A plan with the choices and their defaults applied.
#[derive(Debug)]
pub struct Order<'a> {
    pub(super) plan: &'a Plan,
    pub(super) choices: Choices,
    /// The memory and disk size, including add-ons.
    pub(super) sizes: (u64, u64),
}

impl<'a> Order<'a> {
    /// Applies the defaults.
    ///
    /// # Errors
    /// The location does not exist or does not sell the plan, no network is set, or the add-ons make
    /// the domain too large.
    pub fn new(world: &World, plan: &'a Plan, mut choices: Choices) -> Result<Self, Refusal> {
        if choices.location.is_empty() {
            choices.location = plan.locations.first().cloned().unwrap_or_default();
        }
        let mut location = None;
        if let Some(id) = LocationId::in_name(&choices.location) {
            let missing = || Refusal::NotFound { name: choices.location.clone() };
            location = world.sales.locations.get(id).ok_or_else(missing)?.value.location.as_ref();
            if !plan::is_sold_in(plan, &choices.location) {
                let expected =
                    format!("a location that sells {}: {}", plan.name, plan.locations.join(", "));
                return Err(Rejection::new(&choices.location, expected).at("location").into());
            }
        }
        let sizes = sizes(plan, choices.add_ons)?;
        if !choices.has_public_interface() {
            return Ok(Self { plan, choices, sizes });
        }
        // A location's network would give a NAT plan a dedicated address.
        let location = location.filter(|_| plan.nat_ports == 0);
        let defaults =
            location.map(|location| &location.network).into_iter().chain([&plan.network]);
        let network = [&choices.network].into_iter().chain(defaults).find(|name| !name.is_empty());
        let Some(network) = network.cloned() else {
            let expected = format!("networks/{{id}}, because {} has no default network", plan.name);
            return Err(Rejection::new("", expected).at("network").into());
        };
        Ok(Self { plan, choices: Choices { network, ..choices }, sizes })
    }

    /// The domain's specification, without its interface.
    #[must_use]
    pub fn spec(&self, image: &str) -> DomainSpec {
        let (memory_bytes, size_bytes) = self.sizes;
        let (pool, image) = (self.plan.pool.clone(), image.to_owned());
        let mut spec = DomainSpec {
            vcpus: self.plan.vcpus,
            memory_bytes,
            disks: vec![Disk { pool, size_bytes, image, ..Disk::default() }],
            on_crash: RestartPolicy::Restart.into(),
            location: self.choices.location.clone(),
            ..DomainSpec::default()
        };
        add_limits(&mut spec, self.plan);
        spec
    }

    /// Creates the domain. `new` has the validated specification from [`Self::spec`], and may have
    /// interfaces that name only a private network.
    ///
    /// # Errors
    /// No addresses or no capacity are left, or the domain cannot be created.
    pub fn place(
        &self,
        cx: &Context<'_>,
        mut new: NewDomain,
    ) -> Result<AcceptedOperation, Refusal> {
        let Choices { location, network, add_ons, .. } = &self.choices;
        let (primary, mut addressing) = (self.primary_addresses(cx.world)?, Addressing::new(cx));
        let mut public = None;
        if self.choices.has_public_interface() {
            let nodes = nodes_in(cx.world, LocationId::in_name(location));
            let supply = Supply::find(cx, network, self.plan.ipv6_prefix_length(), nodes)?;
            public = Some(supply.interface(cx, &mut addressing, &self.choices, &primary)?);
        }
        for nic in &mut new.spec.interfaces {
            addressing.interface("private_networks", nic)?;
        }
        new.spec.interfaces.splice(..0, public);
        new.addresses = addressing.finish();
        let accepted = create_with_contract(cx, new, self.plan, *add_ons, 0)?;
        let txn = floating::primary::give_to_new(cx, PRIMARY_FIELD, accepted.txn, &primary)?;
        Ok(AcceptedOperation { txn, ..accepted })
    }

    fn primary_addresses<'w>(
        &self,
        world: &'w World,
    ) -> Result<Vec<&'w Versioned<FloatingAddressRecord>>, Refusal> {
        let (mut rows, mut versions) = (Vec::new(), BTreeSet::new());
        for name in &self.choices.primary_addresses {
            let row = world.floating_addresses.get(FloatingAddressId::bare(name));
            let row = row.ok_or_else(|| Refusal::NotFound { name: name.clone() })?;
            let expected = match row.value.floating_address.as_ref().filter(|it| it.primary) {
                None => "a primary address: assign a floating one after the order",
                Some(it) if !versions.insert(it.ipv6) => "at most one address of each IP version",
                Some(it) if self.choices.is_without(it.ipv6) => {
                    "an IP version that the order does not omit"
                }
                Some(_) => {
                    rows.push(row);
                    continue;
                }
            };
            return Err(Rejection::new(name, expected).at(PRIMARY_FIELD).into());
        }
        Ok(rows)
    }
}

/// Whether an order of the plan in this location gets no address of an IP version.
pub(crate) fn lacks_ip_version(world: &World, plan: &Plan, location: &str, ipv6: bool) -> bool {
    let choices = Choices { location: location.to_owned(), ..Choices::default() };
    let Ok(order) = Order::new(world, plan, choices) else { return false };
    world.network(&order.choices.network).is_some_and(|network| match ipv6 {
        // The plan's prefix may come from another network.
        true => network.ipv6_subnet.is_empty() && plan.ipv6_prefix_length() == 0,
        false => network.subnet.is_empty(),
    })
}

/// Adds an IPv6 prefix of this length to the first interface of a new domain, as an order does.
pub(crate) fn add_prefix(
    cx: &Context<'_>,
    new: &mut NewDomain,
    length: u32,
) -> Result<(), Refusal> {
    let Some(nic) = new.spec.interfaces.first_mut() else { return Ok(()) };
    let nodes = nodes_in(cx.world, LocationId::in_name(&new.spec.location));
    let supply = Supply::find(cx, &nic.network, length, nodes)?;
    let mut addressing = Addressing::new(cx);
    supply.add_prefix(cx, &mut addressing, nic)?;
    new.addresses = std::mem::take(&mut new.addresses).and(addressing.finish());
    Ok(())
}

/// Creates a domain that is billed by a version of a plan (the newest when 0), with the sizes and
/// addresses of its own specification. The plan's limits apply where that has none. A `reset_day`
/// of 0 leaves the traffic reset day to the plan.
///
/// # Errors
/// There is no such plan or version, or the domain cannot be created.
pub fn create_domain_on(
    cx: &Context<'_>,
    mut new: NewDomain,
    (id, version): (&PlanId, u32),
    add_ons: AddOns,
    reset_day: u32,
) -> Result<AcceptedOperation, Refusal> {
    if reset_day > 31 {
        let expected = "a day of the month from 1 to 31, or 0";
        return Err(Rejection::new(reset_day, expected)
            .at("domain.contract.traffic_reset_day")
            .into());
    }
    let plan = plan::get(cx.world, id, version)?;
    add_limits(&mut new.spec, &plan);
    create_with_contract(cx, new, &plan, add_ons, reset_day)
}

fn create_with_contract(
    cx: &Context<'_>,
    new: NewDomain,
    plan: &Plan,
    add_ons: AddOns,
    reset_day: u32,
) -> Result<AcceptedOperation, Refusal> {
    let contract = Contract {
        plan: plan.name.clone(),
        plan_version: plan.version,
        bits_per_second: plan.bits_per_second,
        add_ons: stored(add_ons),
        traffic_reset_day: match reset_day {
            0 => traffic_reset_day(plan, cx.now.wall_ms / 1000),
            day => day,
        },
        ..Contract::default()
    };
    let accepted = create_domain(cx, &NewDomain { contract: Some(contract), ..new })?;
    let txn = accepted.txn.present::<PlanRecord>(PlanId::bare(&plan.name));
    Ok(AcceptedOperation { txn, ..accepted })
}

/// Gives a specification those limits of the plan that it does not have itself.
pub(crate) fn add_limits(spec: &mut DomainSpec, plan: &Plan) {
    spec.paravirtual |= plan.paravirtual();
    spec.cpu_credits = spec.cpu_credits.or(plan.cpu_credits);
    if spec.cpu_cap_percent == 0 {
        spec.cpu_cap_percent = plan.cpu_cap_percent();
    }
    if let Some(disk) = spec.disks.first_mut() {
        disk.limits = disk.limits.or(plan.disk_limits);
    }
    let own = spec.firewall.as_ref().map_or(0, |firewall| firewall.packets_per_second);
    if own == 0 && plan.packets_per_second() != 0 {
        spec.firewall.get_or_insert_default().packets_per_second = plan.packets_per_second();
    }
}

/// The memory and disk size of a plan with add-ons.
pub(crate) fn sizes(plan: &Plan, add_ons: AddOns) -> Result<(u64, u64), FieldError> {
    let memory_bytes = plan.memory_bytes.saturating_add(add_ons.memory_bytes);
    let disk_bytes = plan.disk_bytes.saturating_add(add_ons.disk_bytes);
    let refuse = |field: &str, more: u64, total: Rejection| {
        let expected = format!("a size whose sum with the plan's is {}", total.accepted);
        FieldError::new(field, more, expected)
    };
    if add_ons.memory_bytes != 0 {
        MemoryBytes::try_from(memory_bytes)
            .map_err(|why| refuse("add_ons.memory_bytes", add_ons.memory_bytes, why))?;
    }
    if add_ons.disk_bytes != 0 {
        DiskBytes::try_from(disk_bytes)
            .map_err(|why| refuse("add_ons.disk_bytes", add_ons.disk_bytes, why))?;
    }
    Ok((memory_bytes, disk_bytes))
}

/// Empty add-ons are not stored, because they would raise the cluster version.
pub(super) fn stored(add_ons: AddOns) -> Option<AddOns> {
    (add_ons != AddOns::default()).then_some(add_ons)
}

/// The contract's `traffic_reset_day` for an order at this Unix time.
pub(super) fn traffic_reset_day(plan: &Plan, order_seconds: i64) -> u32 {
    let time = jiff::Timestamp::from_second(order_seconds).unwrap_or_default();
    let day = Offset::UTC.to_datetime(time).day().unsigned_abs();
    if plan.traffic_resets_on_order_day() { day.into() } else { 0 }
}

/// The nodes of the location with this id, or else all.
pub(super) fn nodes_in<'a>(
    world: &'a World,
    location: Option<&'a str>,
) -> impl Iterator<Item = &'a NodeRecord> {
    let is_inside = move |node: &&NodeRecord| {
        location.is_none_or(|id| node.labels.get(LOCATION_LABEL).is_some_and(|own| own == id))
    };
    world.nodes.values().map(|row| &row.value).filter(is_inside)
}
