//! Prices, shared firewalls and placement groups, and indexes of what each tenant owns.

use std::sync::LazyLock;

use drover_proto::v1::{Firewall, FirewallAction, FirewallDirection, PriceList, SharedFirewall};
use drover_types::{DomainId, LabelSelector, TenantId};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::index::Index;
use super::resources::{NO_METADATA, domain_number};
use super::{
    DomainRecord, NetworkRecord, PlacementGroupRecord, PriceListRecord, Rows, SharedFirewallRecord,
    TENANT_LABEL, VolumeRecord, World, tenant_of,
};
use crate::store::Versioned;

/// The key of the only [`PriceListRecord`].
pub(crate) const PRICES_KEY: &str = "prices";

/// The part of the [`World`] for tenants that order for themselves.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Accounts {
    pub prices: Option<Versioned<PriceListRecord>>,
    pub firewalls: Rows<String, SharedFirewallRecord>,
    pub groups: Rows<String, PlacementGroupRecord>,
    /// The parsed label selectors of each firewall.
    selectors: RedBlackTreeMapSync<String, Vec<LabelSelector>>,
    /// Ids by tenant id.
    pub(super) volumes: Index<String, String>,
    pub(super) networks: Index<String, String>,
    pub(super) images: Index<String, String>,
    /// The ids of the volumes that have `copy_of`.
    copies: RedBlackTreeSetSync<String>,
}

impl Accounts {
    pub(super) fn change_firewall(
        &mut self,
        id: &str,
        row: Option<Versioned<SharedFirewallRecord>>,
    ) {
        let Some(row) = row else {
            self.selectors.remove_mut(id);
            self.firewalls.remove_mut(id);
            return;
        };
        let texts = shared_firewall(&row.value).label_selectors.iter();
        self.selectors.insert_mut(id.to_owned(), texts.flat_map(|text| text.parse()).collect());
        self.firewalls.insert_mut(id.to_owned(), row);
    }

    pub(super) fn change_network(
        &mut self,
        before: Option<&NetworkRecord>,
        now: Option<&NetworkRecord>,
    ) {
        for (record, is_added) in
            before.map(|it| (it, false)).into_iter().chain(now.map(|it| (it, true)))
        {
            let tenant = record.network.as_ref().map_or("", |network| &network.tenant);
            self.networks.set(TenantId::bare(tenant), &record.id, is_added);
        }
    }

    pub(super) fn index_volume(&mut self, volume: &VolumeRecord, is_added: bool) {
        self.volumes.set(volume_tenant(volume), &volume.id, is_added);
        match is_added {
            _ if volume.copy_of.is_empty() => {}
            true => self.copies.insert_mut(volume.id.clone()),
            false => drop(self.copies.remove_mut(&volume.id)),
        }
    }
}

/// The id of the tenant of a volume that outlives its domains; empty for other volumes.
pub(crate) fn volume_tenant(volume: &VolumeRecord) -> &str {
    volume.owner.as_ref().map_or("", |owner| &owner.tenant)
}

/// The tenant in an id of the form `{tenant}--{name}`.
pub(crate) fn tenant_in_id(id: &str) -> &str {
    id.split_once("--").map_or("", |(tenant, _)| tenant)
}

pub(crate) fn shared_firewall(record: &SharedFirewallRecord) -> &SharedFirewall {
    static EMPTY: LazyLock<SharedFirewall> = LazyLock::new(SharedFirewall::default);
    record.firewall.as_ref().unwrap_or(&EMPTY)
}

/// The rows whose ids begin with `{tenant}--`.
pub(crate) fn rows_of<'a, T>(rows: &'a Rows<String, T>, tenant: &str) -> Vec<&'a Versioned<T>> {
    if rows.is_empty() {
        return Vec::new();
    }
    // '.' follows '-'.
    rows.range(format!("{tenant}--")..format!("{tenant}-.")).map(|(_, row)| row).collect()
}

impl World {
    pub(crate) fn prices(&self) -> &PriceList {
        static FREE: LazyLock<PriceList> = LazyLock::new(PriceList::default);
        let row = self.accounts.prices.as_ref();
        row.and_then(|row| row.value.price_list.as_ref()).unwrap_or(&FREE)
    }

    pub(super) fn domain_ids_of(&self, tenant: &str) -> &[DomainId] {
        self.by_label.slice(&format!("{TENANT_LABEL}={tenant}"))
    }

    /// The domains of the tenant with this id.
    pub(crate) fn domains_of(
        &self,
        tenant: &str,
    ) -> impl Iterator<Item = &Versioned<DomainRecord>> + use<'_> {
        let ids = self.domain_ids_of(tenant).iter();
        ids.filter_map(|id| self.domains.get(id))
    }

    /// The members of a placement group.
    pub(crate) fn members_of<'a>(
        &'a self,
        group: &'a str,
    ) -> impl Iterator<Item = &'a Versioned<DomainRecord>> {
        let rows = self.by_group.of(group).filter_map(|id| self.domains.get(id));
        rows.filter(move |row| tenant_of(&row.value) == tenant_in_id(group))
    }

    /// The tenant's placement group that the domain is in.
    pub(crate) fn group_of(
        &self,
        domain: &DomainRecord,
    ) -> Option<&Versioned<PlacementGroupRecord>> {
        let mut own =
            super::apply::groups_of(domain).filter(|id| tenant_in_id(id) == tenant_of(domain));
        own.find_map(|id| self.accounts.groups.get(id))
    }

    /// Whether a shared firewall applies to a domain of its tenant.
    pub(crate) fn applies(&self, firewall: &SharedFirewallRecord, domain: &DomainRecord) -> bool {
        let (number, metadata) = (domain_number(domain), domain.metadata.as_deref());
        let mut selectors = self.accounts.selectors.get(&firewall.id).into_iter().flatten();
        shared_firewall(firewall).domains.iter().any(|named| named.number == number)
            || selectors.any(|selector| selector.matches(&metadata.unwrap_or(&NO_METADATA).labels))
    }

    /// The shared firewalls that apply to the domain.
    pub(crate) fn firewalls_of(
        &self,
        domain: &DomainRecord,
    ) -> Vec<&Versioned<SharedFirewallRecord>> {
        let mut rows = rows_of(&self.accounts.firewalls, tenant_of(domain));
        rows.retain(|row| self.applies(&row.value, domain));
        rows
    }

    /// Adds the domain's shared firewalls to a copy of its own.
    pub(crate) fn merge_firewalls(&self, domain: &DomainRecord, own: &mut Option<Firewall>) {
        for row in self.firewalls_of(domain) {
            let merged = own.get_or_insert_default();
            merged.set_incoming(FirewallAction::Drop);
            for rule in shared_firewall(&row.value).rules.iter().flat_map(|shared| &shared.rule) {
                if rule.direction() == FirewallDirection::Outgoing {
                    merged.set_outgoing(FirewallAction::Drop);
                }
                merged.rules.push(rule.clone());
            }
        }
    }

    /// The domain with its shared firewalls as a part of its own.
    pub(crate) fn with_merged_firewalls(&self, domain: &DomainRecord) -> DomainRecord {
        let mut merged = domain.clone();
        merged.spec.iter_mut().for_each(|spec| self.merge_firewalls(domain, &mut spec.firewall));
        merged
    }

    /// The volumes that are being copied to another node, each with its copy.
    pub(crate) fn volume_copies(&self) -> impl Iterator<Item = (&VolumeRecord, &VolumeRecord)> {
        self.accounts.copies.iter().filter_map(|id| {
            let copy = &self.volumes.get(id)?.value;
            Some((&self.volumes.get(&copy.copy_of)?.value, copy))
        })
    }
}
