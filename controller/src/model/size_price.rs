//! A customer pays for the size that the guest has.
//!
//! A plan change replaces the contract at once, but its size may wait for a hot-add, a restart or a
//! migration, which can fail. The contract then keeps the previous price with its size. That price
//! applies while the domain has that size, so the code that applies a size need not know of prices.

use drover_proto::v1::{Plan, Price, SizePrice};

use super::DomainRecord;

/// The terms that are charged now. `plan` is the version in the domain's contract.
pub(crate) fn charged(domain: &DomainRecord, plan: Option<&Plan>) -> SizePrice {
    previous(domain).cloned().unwrap_or_else(|| ordered(domain, plan))
}

/// The terms of the contract, with the domain's current size.
pub(crate) fn ordered(domain: &DomainRecord, plan: Option<&Plan>) -> SizePrice {
    let contract = domain.contract.as_deref();
    let price = contract.and_then(|it| it.kept_price.as_ref()).or_else(|| plan?.price.as_ref());
    let (vcpus, memory_bytes) = size(domain);
    SizePrice {
        plan: contract.map(|it| it.plan.clone()).unwrap_or_default(),
        price: price.filter(|price| **price != Price::default()).cloned(),
        add_ons: contract.and_then(|it| it.add_ons),
        vcpus,
        memory_bytes,
        ..SizePrice::default()
    }
}

/// The terms before the last plan change, if they still apply.
pub(crate) fn previous(domain: &DomainRecord) -> Option<&SizePrice> {
    let previous = domain.contract.as_ref()?.previous_price.as_deref()?;
    let has_size = size(domain) == (previous.vcpus, previous.memory_bytes)
        && [0, first_disk_bytes(domain)].contains(&previous.disk_bytes);
    (has_size || previous.awaits_hot_add).then_some(previous)
}

/// The stored previous terms, whether they apply or not.
pub(crate) fn previous_mut(domain: &mut DomainRecord) -> Option<&mut SizePrice> {
    domain.contract.as_mut()?.previous_price.as_deref_mut()
}

/// Removes the previous terms.
pub(crate) fn forget_previous(domain: &mut DomainRecord) {
    if let Some(contract) = &mut domain.contract {
        contract.previous_price = None;
    }
}

/// The vCPUs and memory in the specification.
pub(crate) fn size(domain: &DomainRecord) -> (u32, u64) {
    domain.spec.as_ref().map_or((0, 0), |spec| (spec.vcpus, spec.memory_bytes))
}

pub(crate) fn first_disk_bytes(domain: &DomainRecord) -> u64 {
    domain.spec.as_ref().and_then(|spec| spec.disks.first()).map_or(0, |disk| disk.size_bytes)
}
