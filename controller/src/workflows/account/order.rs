//! Connects an ordered domain to the tenant's other resources, in the order's own transaction.

use drover_proto::v1::{FirewallTargets, Network, NetworkInterface, OrderDomainRequest, Plan};
use drover_types::{LocationId, TenantId};

use super::firewall::{self, FirewallChange};
use super::{metadata, order_volumes, placement_group};
use crate::model::{DomainRecord, ResourceRow, World};
use crate::store::View;
use crate::workflows::base::checks::check_in_service;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::order::Order;
use crate::workflows::billing::plan::is_sold_in;
use crate::workflows::domain::create::NewDomain;
use crate::workflows::domain::password;
use crate::workflows::network::interface::is_public;

/// A validated order.
pub(crate) struct TenantOrder<'a> {
    pub request: &'a OrderDomainRequest,
    pub root_password_hash: Option<&'a str>,
    pub is_by_tenant: bool,
}

pub(crate) fn place(
    cx: &Context<'_>,
    view: &View,
    resolved: &Order<'_>,
    mut new: NewDomain,
    order: &TenantOrder<'_>,
) -> Result<AcceptedOperation, Refusal> {
    let (request, name) = (order.request, new.id.name());
    let tenant = TenantId::bare(&request.tenant);
    let own = [
        &request.private_networks,
        &request.shared_firewalls,
        &request.primary_addresses,
        &request.volumes,
    ];
    for name in own.into_iter().flatten() {
        cx.world.own(view, tenant, name).ok_or_else(|| Refusal::NotFound { name: name.clone() })?;
    }
    let private = request.private_networks.iter().cloned();
    new.spec.interfaces =
        private.map(|network| NetworkInterface { network, ..Default::default() }).collect();
    let group = match request.placement_group.as_str() {
        "" => None,
        group => Some(placement_group::join(cx.world, tenant, group, &mut new.spec)?),
    };
    let volumes = order_volumes::check(cx, &request.volumes, &new.spec.location)?;
    // On another node, the volumes' data has to be copied.
    let only = order_volumes::preferred_node(&volumes);
    let near = only.is_some().then(|| resolved.place(cx, NewDomain { only, ..new.clone() }));
    let accepted = near.and_then(Result::ok).map_or_else(|| resolved.place(cx, new), Ok)?;
    let AcceptedOperation { mut txn, operation } = order_volumes::attach(cx, accepted, &volumes)?;
    let mut seeded = Ok(());
    if order.is_by_tenant || group.is_some() || order.root_password_hash.is_some() {
        txn = txn.amend(|domain: &mut DomainRecord| {
            domain.contract.get_or_insert_default().ordered_by_tenant = order.is_by_tenant;
            placement_group::soften(domain.spec.get_or_insert_default(), group.unwrap_or_default());
            if let Some(hash) = order.root_password_hash {
                seeded = password::add_to_seed(cx, domain, password::ROOT, hash);
            }
        });
    }
    seeded?;
    txn = metadata::attach(cx, view, txn, (tenant, &name), request.metadata.as_ref())?;
    if !request.shared_firewalls.is_empty() {
        let world = &cx.world.whole().after(&txn);
        let apply_to = FirewallTargets { domains: vec![name], ..FirewallTargets::default() };
        let change = FirewallChange { apply_to, ..FirewallChange::default() };
        for shared in &request.shared_firewalls {
            txn = txn.and(firewall::update(&Context { world, ..*cx }, shared, &change, "")?.0);
        }
    }
    Ok(AcceptedOperation { txn, operation })
}

/// The order's location, by default that of its volumes or primary addresses.
pub(crate) fn location(cx: &Context<'_>, view: &View, request: &OrderDomainRequest) -> String {
    let of_resource =
        |name: &String| match cx.world.own(view, TenantId::bare(&request.tenant), name)? {
            ResourceRow::Volume(row) => order_volumes::location_of(cx, &row.value.node),
            ResourceRow::FloatingAddress(row) => LocationId::in_name(&row.value.location)
                .filter(|id| cx.world.sales.locations.contains_key(*id)),
            _ => None,
        };
    let mut names = request.volumes.iter().chain(&request.primary_addresses);
    match request.location.as_str() {
        "" => names.find_map(of_resource).map(LocationId::name_of).unwrap_or_default(),
        given => given.to_owned(),
    }
}

/// The network from which a domain can get a floating address of an IP version.
pub(crate) fn network_for<'a>(
    world: &World,
    domain: &'a DomainRecord,
    ipv6: bool,
) -> Option<&'a String> {
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces).filter(|nic| is_public(nic));
    let mut names = nics.flat_map(|nic| {
        [&nic.network].into_iter().chain(nic.from_other_networks.iter().map(|other| &other.network))
    });
    names.find(|name| {
        world.network(name).is_some_and(|network| match ipv6 {
            true => !network.ipv6_subnet.is_empty(),
            false => !network.subnet.is_empty() && network.nat.is_none(),
        })
    })
}

/// The network for a tenant's unassigned floating address: one that its domains in the location can
/// use, or else that of its next order there.
pub(crate) fn floating_network<'a>(
    world: &'a World,
    tenant: &'a str,
    location: &str,
    ipv6: bool,
) -> Option<&'a String> {
    let mut domains = world.domains_of(tenant).map(|row| &row.value).filter(|domain| {
        check_in_service(domain).is_ok()
            && world.location_of(domain) == LocationId::in_name(location)
    });
    domains
        .find_map(|domain| network_for(world, domain, ipv6))
        .or_else(|| default_network(world, location))
}

/// The network on the same segment whose IPv6 prefixes have the length that the orderable plans in a
/// location promise. A primary address takes the place of that prefix.
pub(crate) fn with_plans_prefix<'a>(
    world: &'a World,
    name: &'a String,
    location: &str,
) -> &'a String {
    let Some(own) = world.network(name) else { return name };
    let plans = world.sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.filter(|plan| plan.orderable() && is_sold_in(plan, location));
    let lengths: Vec<u32> = plans.map(Plan::ipv6_prefix_length).collect();
    let is_sold = |network: &&Network| {
        !network.ipv6_subnet.is_empty()
            && network.routing.iter().any(|routing| lengths.contains(&routing.ipv6_prefix_length))
    };
    // A plan without a length sells the network's own.
    if lengths.contains(&0) || is_sold(&own) {
        return name;
    }
    let others = world.addresses.networks_on(own.into());
    others.filter_map(|id| world.network(&id.name())).find(is_sold).map_or(name, |it| &it.name)
}

/// The network from which tenants' orders in a location get their addresses.
fn default_network<'a>(world: &'a World, location: &str) -> Option<&'a String> {
    let row = world.sales.locations.get(LocationId::bare(location));
    let own = row.and_then(|row| row.value.location.as_ref()).map(|own| &own.network);
    let plans = world.sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.filter(|plan| plan.orderable() && is_sold_in(plan, location));
    let names = plans.flat_map(|plan| own.into_iter().chain([&plan.network]));
    // A NAT network has only IPv6 addresses to offer.
    let has_nat = |name: &&String| world.network(name).is_some_and(|own| own.nat.is_some());
    names.filter(|name| !name.is_empty()).min_by_key(has_nat)
}
