//! Firewalls that several domains of a tenant share.
//!
//! Their rules are not copied into the domains' rows. The desired state merges them, so a change is
//! one small write, and a label selector needs no bookkeeping.

use drover_proto::v1::{
    DomainState, FirewallTargets, ResourceMetadata, ResourceReference, SharedRule,
};
use drover_types::{FIREWALL_RULES_MAX, Reason, Rejection, SharedFirewallId, TenantId};

use super::{claim_id, metadata};
use crate::model::{
    DomainRecord, ResourceRow, SharedFirewallRecord, World, shared_firewall, tenant_in_id,
    tenant_of,
};
use crate::store::{Txn, Versioned, View};
use crate::workflows::base::checks::check_resource_etag;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

pub(crate) const SELECTORS_MAX: usize = 16;
pub(crate) const DOMAINS_MAX: usize = 1000;
/// The addresses in all rules of a firewall or domain, which keeps a row below about 100 KiB.
pub(crate) const REMOTES_MAX: usize = 2048;

/// A validated change.
#[derive(Debug, Default)]
pub(crate) struct FirewallChange {
    pub rules: Option<Vec<SharedRule>>,
    pub apply_to: FirewallTargets,
    pub remove_from: FirewallTargets,
}

pub(crate) fn create(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    given: Option<&ResourceMetadata>,
    change: &FirewallChange,
) -> Result<(Txn, ResourceReference), Refusal> {
    let (txn, id) = claim_id(cx, &cx.world.accounts.firewalls, tenant, "shared firewalls")?;
    let create_time = Some(timestamp(cx.now.wall_ms));
    let blank = SharedFirewallRecord { id, create_time, ..SharedFirewallRecord::default() };
    let row = Versioned::unsaved(changed(cx.world, blank, change)?);
    let created = ResourceRow::SharedFirewall(&row).reference();
    let txn = metadata::attach(
        cx,
        view,
        Txn::new().put(&row.value).and(txn),
        (tenant.as_str(), &created.name),
        given,
    )?;
    Ok((txn, created))
}

pub(crate) fn update(
    cx: &Context<'_>,
    name: &str,
    change: &FirewallChange,
    etag: &str,
) -> Result<(Txn, ResourceReference), Refusal> {
    let row = known(cx.world, name)?;
    check_resource_etag(&ResourceRow::SharedFirewall(row), etag)?;
    let record = changed(cx.world, row.value.clone(), change)?;
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&record);
    Ok((txn, ResourceRow::SharedFirewall(row).reference()))
}

pub(crate) fn delete(cx: &Context<'_>, name: &str) -> Result<(Txn, ResourceReference), Refusal> {
    let row = known(cx.world, name)?;
    let user = cx.world.domains_of(tenant_in_id(&row.value.id)).find(|domain| {
        domain.value.state() != DomainState::Deleting && cx.world.applies(&row.value, &domain.value)
    });
    if let Some(user) = user.map(ResourceRow::Domain) {
        let message =
            format!("the firewall still applies to {:?}: remove it first", user.display_name());
        return Err(Refusal::for_everyone(name.to_owned(), Reason::FirewallInUse, message));
    }
    let txn =
        Txn::new().term_is(cx.term).unchanged(row).delete::<SharedFirewallRecord>(&row.value.id);
    Ok((txn, ResourceRow::SharedFirewall(row).reference()))
}

fn known<'a>(world: &'a World, name: &str) -> Result<&'a Versioned<SharedFirewallRecord>, Refusal> {
    let row = SharedFirewallId::in_name(name).and_then(|id| world.accounts.firewalls.get(id));
    row.ok_or_else(|| Refusal::NotFound { name: name.to_owned() })
}

/// Whether the firewall's tenant still has the domain.
pub(crate) fn is_current(world: &World, firewall: &str, domain: &ResourceReference) -> bool {
    let row = world.named(&domain.name);
    row.is_some_and(|row| row.number() == domain.number && row.tenant() == tenant_in_id(firewall))
}

fn changed(
    world: &World,
    mut record: SharedFirewallRecord,
    FirewallChange { rules, apply_to, remove_from }: &FirewallChange,
) -> Result<SharedFirewallRecord, Refusal> {
    let (id, firewall) = (&record.id, record.firewall.get_or_insert_default());
    if let Some(rules) = rules {
        firewall.rules.clone_from(rules);
    }
    firewall.domains.retain(|domain| is_current(world, id, domain));
    for (targets, is_added) in [(remove_from, false), (apply_to, true)] {
        for name in &targets.domains {
            let domain = world.named(name).map(|row| row.reference());
            let domain = domain.filter(|domain| is_current(world, id, domain));
            let domain = domain.ok_or_else(|| Refusal::NotFound { name: name.clone() })?;
            firewall.domains.retain(|other| *other != domain);
            firewall.domains.extend(is_added.then_some(domain));
        }
        for selector in &targets.label_selectors {
            firewall.label_selectors.retain(|other| other != selector);
            firewall.label_selectors.extend(is_added.then(|| selector.clone()));
        }
    }
    for (field, count, max) in [
        ("apply_to.domains", firewall.domains.len(), DOMAINS_MAX),
        ("apply_to.label_selectors", firewall.label_selectors.len(), SELECTORS_MAX),
    ] {
        if count > max {
            return Err(Rejection::new(count, format!("at most {max} for one firewall"))
                .at(field)
                .into());
        }
    }
    Ok(record)
}

/// Refuses a transaction that gives a domain more rules than one firewall can have, whichever call
/// made it. A transfer or a backup turns them into the domain's own.
pub(crate) fn check_rule_counts(cx: &Context<'_>, txn: &Txn) -> Result<(), Refusal> {
    if let Some(written) = txn.records::<SharedFirewallRecord>().next() {
        let after = cx.world.whole().after(txn);
        let mut domains = after.domains_of(tenant_in_id(&written.id));
        return domains.try_for_each(|row| check_rule_count([cx.world, &after], &row.value));
    }
    let mut domains = txn.records::<DomainRecord>();
    match cx.world.accounts.firewalls.is_empty() {
        true => Ok(()),
        false => domains.try_for_each(|domain| check_rule_count([cx.world; 2], &domain)),
    }
}

/// The numbers of rules, and of their addresses.
fn rule_counts(world: &World, domain: &DomainRecord) -> [usize; 2] {
    let own = domain.spec.iter().flat_map(|spec| &spec.firewall).flat_map(|own| &own.rules);
    let shared = world.firewalls_of(domain).into_iter();
    let shared = shared.flat_map(|row| &shared_firewall(&row.value).rules).flat_map(|it| &it.rule);
    own.chain(shared)
        .fold([0, 0], |[rules, remotes], rule| [rules + 1, remotes + rule.remotes.len()])
}

fn check_rule_count([before, after]: [&World; 2], domain: &DomainRecord) -> Result<(), Refusal> {
    let had =
        || before.domains.get(&domain.id()).map_or([0; 2], |row| rule_counts(before, &row.value));
    let limits = [(FIREWALL_RULES_MAX, "rules"), (REMOTES_MAX, "addresses")];
    for (at, (count, (max, what))) in rule_counts(after, domain).into_iter().zip(limits).enumerate()
    {
        if count > max && count > had()[at] {
            let message = format!(
                "{} would have {count} {what} in all its firewalls, and can have {max}",
                domain.id().name()
            );
            return Err(Refusal::Quota { subject: TenantId::name_of(tenant_of(domain)), message });
        }
    }
    Ok(())
}
