//! Groups of a tenant's domains that run on different nodes.
//!
//! A domain can join only on a node without another member. The stored rule is soft, because a hard
//! one would let a tenant block the drain of every node (I6).

use drover_proto::v1::{DomainSpec, GroupRule, ResourceMetadata, ResourceReference};
use drover_types::{DomainId, PlacementGroupId, Reason, TenantId};

use super::{claim_id, metadata};
use crate::model::{PlacementGroupRecord, ResourceRow, World, tenant_in_id, tenant_of};
use crate::store::{Txn, Versioned, View};
use crate::workflows::base::checks::require_idle_domain;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::transfer::leave_placement_group;

const MEMBERS_MAX: usize = 10;

pub(crate) fn create(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    given: Option<&ResourceMetadata>,
) -> Result<(Txn, ResourceReference), Refusal> {
    let (txn, id) = claim_id(cx, &cx.world.accounts.groups, tenant, "placement groups")?;
    let create_time = Some(timestamp(cx.now.wall_ms));
    let row = Versioned::unsaved(PlacementGroupRecord { id, create_time, metadata: None });
    let created = ResourceRow::PlacementGroup(&row).reference();
    let txn = metadata::attach(
        cx,
        view,
        Txn::new().put(&row.value).and(txn),
        (tenant.as_str(), &created.name),
        given,
    )?;
    Ok((txn, created))
}

pub(crate) fn delete(cx: &Context<'_>, name: &str) -> Result<(Txn, ResourceReference), Refusal> {
    let row = known(cx.world, name)?;
    let mut txn =
        Txn::new().term_is(cx.term).unchanged(row).delete::<PlacementGroupRecord>(&row.value.id);
    for member in cx.world.members_of(&row.value.id) {
        let mut domain = member.value.clone();
        leave_placement_group(cx.world, &mut domain);
        txn = txn.unchanged(member).put(&domain);
    }
    Ok((txn, ResourceRow::PlacementGroup(row).reference()))
}

/// Moves a domain into the group with this name, or out of its group if the name is empty.
pub(crate) fn set(
    cx: &Context<'_>,
    id: &DomainId,
    name: &str,
) -> Result<(Txn, ResourceReference), Refusal> {
    let row = require_idle_domain(cx, id)?;
    let (mut domain, reference) = (row.value.clone(), ResourceRow::Domain(row).reference());
    let current = cx.world.group_of(&domain).map(|group| ResourceRow::PlacementGroup(group).name());
    if current.unwrap_or_default() == name {
        return Ok((Txn::new(), reference));
    }
    leave_placement_group(cx.world, &mut domain);
    if !name.is_empty() {
        let group =
            join(cx.world, tenant_of(&row.value), name, domain.spec.get_or_insert_default())?;
        soften(domain.spec.get_or_insert_default(), group);
        if let Some(other) =
            cx.world.members_of(group).find(|other| other.value.node == domain.node)
        {
            let message = format!(
                "the server is on the same host as {:?}: order a new server in the group instead",
                ResourceRow::Domain(other).display_name()
            );
            return Err(Refusal::for_everyone(id.name(), Reason::SameNode, message));
        }
    }
    Ok((Txn::new().term_is(cx.term).unchanged(row).put(&domain), reference))
}

/// Adds a hard rule for the tenant's group to a specification, and returns the group's id.
pub(super) fn join<'a>(
    world: &'a World,
    tenant: &str,
    name: &str,
    spec: &mut DomainSpec,
) -> Result<&'a str, Refusal> {
    let id = &known(world, name)?.value.id;
    if tenant_in_id(id) != tenant {
        return Err(Refusal::NotFound { name: name.to_owned() });
    }
    if world.members_of(id).count() >= MEMBERS_MAX {
        let message = format!("a placement group can have {MEMBERS_MAX} servers");
        return Err(Refusal::Quota { subject: name.to_owned(), message });
    }
    let rule = GroupRule { group: id.clone(), ..GroupRule::default() };
    spec.placement.get_or_insert_default().groups.push(rule);
    Ok(id)
}

pub(super) fn soften(spec: &mut DomainSpec, id: &str) {
    let rules = spec.placement.iter_mut().flat_map(|rules| &mut rules.groups);
    rules.filter(|rule| rule.group == id).for_each(|rule| rule.soft = true);
}

fn known<'a>(world: &'a World, name: &str) -> Result<&'a Versioned<PlacementGroupRecord>, Refusal> {
    let row = PlacementGroupId::in_name(name).and_then(|id| world.accounts.groups.get(id));
    row.ok_or_else(|| Refusal::NotFound { name: name.to_owned() })
}
