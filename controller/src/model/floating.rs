//! The rows of floating addresses, and their indexes.

use drover_proto::v1::FloatingAddress;
use rpds::RedBlackTreeSetSync;

use super::index::Index;
use super::{DomainRecord, FloatingAddressRecord, World};
use crate::store::Versioned;

/// The ids of floating addresses.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FloatingIndex {
    /// By the uid of the domain that has or gets the address.
    by_domain: Index<String, String>,
    /// By `tenants/{id}`.
    pub(super) by_tenant: Index<String, String>,
    /// Those that a node has yet to withdraw.
    moving: RedBlackTreeSetSync<String>,
}

impl World {
    /// The floating addresses that the domain has or is about to get.
    pub fn floating_addresses_of<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a Versioned<FloatingAddressRecord>> {
        self.floating.by_domain.of(&domain.uid).filter_map(|id| self.floating_addresses.get(id))
    }

    /// The number of floating addresses of `tenants/{id}`.
    #[must_use]
    pub fn floating_address_count(&self, tenant: &str) -> usize {
        self.floating.by_tenant.of(tenant).count()
    }

    /// The floating addresses of `tenants/{id}`.
    pub fn floating_addresses_owned_by<'a>(
        &'a self,
        tenant: &'a str,
    ) -> impl Iterator<Item = &'a FloatingAddressRecord> {
        let ids = self.floating.by_tenant.of(tenant);
        ids.filter_map(|id| self.floating_addresses.get(id)).map(|row| &row.value)
    }

    /// The floating addresses of `tenants/{id}` that no domain's row lists.
    pub fn unassigned_floating_addresses<'a>(
        &'a self,
        tenant: &'a str,
    ) -> impl Iterator<Item = &'a FloatingAddress> {
        self.floating_addresses_owned_by(tenant)
            .filter(|record| record.domain_uid.is_empty() || !record.withdrawing_nodes.is_empty())
            .filter_map(|record| record.floating_address.as_ref())
    }

    /// The floating addresses that a node has yet to withdraw.
    pub fn moving_floating_addresses(
        &self,
    ) -> impl Iterator<Item = &Versioned<FloatingAddressRecord>> {
        self.floating.moving.iter().filter_map(|id| self.floating_addresses.get(id))
    }

    pub(super) fn put_floating_address(&mut self, row: Versioned<FloatingAddressRecord>) {
        let record = &row.value;
        if !record.domain_uid.is_empty() {
            self.floating.by_domain.put(record.domain_uid.clone(), record.id.clone());
        }
        if let Some(tenant) = tenant_of(record) {
            self.floating.by_tenant.put(tenant.clone(), record.id.clone());
        }
        if !record.withdrawing_nodes.is_empty() {
            self.floating.moving.insert_mut(record.id.clone());
        }
        self.addresses.put_floating(record);
        if !is_part_of_domain(record) {
            self.sales.count_floating_address(record, true);
        }
        self.floating_addresses.insert_mut(record.id.clone(), row);
    }

    pub(super) fn remove_floating_address(
        &mut self,
        id: &str,
    ) -> Option<Versioned<FloatingAddressRecord>> {
        let row = self.floating_addresses.get(id)?.clone();
        self.floating_addresses.remove_mut(id);
        self.floating.by_domain.remove(&row.value.domain_uid, id);
        if let Some(tenant) = tenant_of(&row.value) {
            self.floating.by_tenant.remove(tenant, id);
        }
        self.floating.moving.remove_mut(id);
        self.addresses.remove_floating(&row.value);
        if !is_part_of_domain(&row.value) {
            self.sales.count_floating_address(&row.value, false);
        }
        Some(row)
    }
}

pub(crate) fn is_primary(record: &FloatingAddressRecord) -> bool {
    record.floating_address.as_ref().is_some_and(|floating| floating.primary)
}

/// Whether it is an assigned primary address, which counts as one of its domain's own.
pub(crate) fn is_part_of_domain(record: &FloatingAddressRecord) -> bool {
    is_primary(record) && !record.domain_uid.is_empty()
}

fn tenant_of(record: &FloatingAddressRecord) -> Option<&String> {
    record
        .floating_address
        .as_ref()
        .map(|floating| &floating.tenant)
        .filter(|name| !name.is_empty())
}
