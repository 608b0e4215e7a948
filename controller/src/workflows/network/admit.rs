//! The network checks that apply to the transaction of every API call.

use drover_types::Reason;

use super::{floating, history, overlap, private, shared_addresses};
use crate::model::{DomainRecord, NetworkNeeds, OperationRecord, tenant_of};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Checks that the controllers and each changed domain's nodes support its new network settings, and
/// records the addresses that it gains and loses. The scheduler has checked a new domain's node.
///
/// # Errors
/// An agent is too old, a node is not in an added network, a private network belongs to
/// another tenant, the subnets of two interfaces would overlap, or a domain would lose or give away a
/// primary address.
pub fn admit(cx: &Context<'_>, mut txn: Txn) -> Result<Txn, Refusal> {
    for domain in txn.records::<DomainRecord>().collect::<Vec<_>>() {
        let before = cx.world.domains.get(&domain.id()).map(|row| &row.value);
        private::check_members(cx.world, before, &domain)?;
        check_subnets(cx, &txn, before, &domain)?;
        shared_addresses::check_domain(cx.world, &domain)?;
        let Some(before) = before else { continue };
        check_nodes(cx, before, &domain)?;
        txn = history::note_change(cx, txn, before, &domain);
        txn = floating::primary::follow(cx, txn, before, &domain)?;
        if tenant_of(before) != tenant_of(&domain) {
            txn = floating::take_all(cx, txn, before).amend(|written: &mut DomainRecord| {
                if written.id == domain.id {
                    written.floating_addresses.clear();
                }
            });
        }
    }
    Ok(txn)
}

fn check_subnets(
    cx: &Context<'_>,
    txn: &Txn,
    before: Option<&DomainRecord>,
    now: &DomainRecord,
) -> Result<(), Refusal> {
    let count =
        |domain: &DomainRecord| domain.spec.as_ref().map_or(0, |spec| spec.interfaces.len());
    let checked = overlap::check_domain(cx.world, before, now, |index| match before {
        None => format!("domain.spec.interfaces[{index}].network"),
        Some(before) if count(before) <= index => "interface.network".to_owned(),
        Some(_) => "network".to_owned(),
    });
    // The interfaces in a backup are not new, and an overlap must not make its data unreachable.
    let restores =
        || txn.records::<OperationRecord>().any(|operation| !operation.backup.is_empty());
    match checked {
        Err(error) if !restores() => Err(error.into()),
        _ => Ok(()),
    }
}

pub(super) fn check_nodes(
    cx: &Context<'_>,
    before: &DomainRecord,
    now: &DomainRecord,
) -> Result<(), Refusal> {
    let [had, has] = [before, now].map(|domain| NetworkNeeds::of(cx.world, cx.observed, domain));
    let needs = has.beyond(&had);
    let nodes = now.migration.iter().map(|migration| &migration.to).chain([&now.node]);
    for node in nodes.filter_map(|node| cx.node(node)) {
        if let Some(why) = needs.unmet_by(&node.value, cx.observed) {
            let subject = node.value.name();
            let message = format!("{subject} {why}");
            return Err(Refusal::precondition(subject, Reason::WrongState, message));
        }
    }
    Ok(())
}
