//! Applies changes of networks and floating addresses to a domain.

use super::changes::DomainUpdate;
use crate::model::{has_memory, is_at_rest};
use crate::workflows::network::{floating, refresh};

/// A busy domain is left alone until its operation has ended.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    drop_foreign(update);
    let domain = &mut update.domain;
    if domain.operation.is_empty() && domain.migration.is_none() {
        let is_cold = is_at_rest(domain) && !has_memory(domain);
        if is_cold {
            domain.removed_interfaces.clear();
        }
        refresh::interfaces(update.cx.world, domain, is_cold);
    }
}

fn drop_foreign(update: &mut DomainUpdate<'_>) {
    let (cx, stored) = (update.cx, update.row);
    for row in cx.world.floating_addresses_of(&stored.value) {
        if floating::is_foreign(cx.world, &row.value, &stored.value) && !update.is_removed() {
            let mut record = row.value.clone();
            update
                .domain
                .floating_addresses
                .retain(|floating_address| floating_address.id != record.id);
            update.write(|txn| {
                floating::take(&cx, txn, &mut record, &stored.value).unchanged(row).put(&record)
            });
        }
    }
}
