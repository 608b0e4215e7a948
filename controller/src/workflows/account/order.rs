//! Connects an ordered domain to the tenant's other resources, in the order's own transaction.

use drover_proto::v1::{FirewallTargets, NetworkInterface, OrderDomainRequest};
use drover_types::{LocationId, TenantId};

use super::firewall::{self, FirewallChange};
use super::{metadata, placement_group};
use crate::model::{DomainRecord, World};
use crate::store::View;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::order::Order;
use crate::workflows::billing::plan::is_sold_in;
use crate::workflows::domain::create::NewDomain;
use crate::workflows::domain::password;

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
    for name in request.private_networks.iter().chain(&request.shared_firewalls) {
        cx.world.own(view, tenant, name).ok_or_else(|| Refusal::NotFound { name: name.clone() })?;
    }
    let private = request.private_networks.iter().cloned();
    new.spec.interfaces =
        private.map(|network| NetworkInterface { network, ..Default::default() }).collect();
    let group = match request.placement_group.as_str() {
        "" => None,
        group => Some(placement_group::join(cx.world, tenant, group, &mut new.spec)?),
    };
    let AcceptedOperation { mut txn, operation } = resolved.place(cx, new)?;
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
            txn = txn.and(firewall::update(&Context { world, ..*cx }, shared, &change)?.0);
        }
    }
    Ok(AcceptedOperation { txn, operation })
}

/// The network from which tenants' orders in a location get their addresses.
pub(crate) fn default_network<'a>(world: &'a World, location: &str) -> Option<&'a String> {
    let row = world.sales.locations.get(LocationId::bare(location));
    let own = row.and_then(|row| row.value.location.as_ref()).map(|own| &own.network);
    let plans = world.sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.filter(|plan| plan.orderable() && is_sold_in(plan, location));
    let names = plans.flat_map(|plan| own.into_iter().chain([&plan.network]));
    // A NAT network has only IPv6 addresses to offer.
    let has_nat = |name: &&String| world.network(name).is_some_and(|own| own.nat.is_some());
    names.filter(|name| !name.is_empty()).min_by_key(has_nat)
}
