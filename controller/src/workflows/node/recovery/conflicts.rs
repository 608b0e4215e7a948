//! Addresses, external ids and volumes that two rows claim after a restore (I8, I9).
//!
//! A domain that was deleted after the backup has a row again, while its resources may have gone to
//! another customer. The domain that a node reports keeps them.

use std::collections::BTreeSet;

use drover_proto::v1::{EventSeverity, NetworkInterface};
use drover_types::{DomainId, NetworkId, Reason, VolumeId, is_ipv6_text};

use super::reports::{ReportedDomains, is_unconfirmed, warning};
use crate::model::{AddressUser, DomainRecord, EventRecord, ip_addresses, is_at_rest, tenant_of};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::network::Addressing;

/// The resources of the domains that the awaited nodes report.
pub(super) struct Claims<'a> {
    cx: Context<'a>,
    domains: BTreeSet<&'a str>,
    macs: BTreeSet<&'a str>,
    /// Pairs of tenant and external id.
    external_ids: BTreeSet<(&'a str, &'a str)>,
    /// Needs no guards: no call allocates addresses while nodes are awaited.
    addressing: Addressing<'a>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(cx: &Context<'a>, found: &ReportedDomains<'_>) -> Self {
        let rows = cx.world.domains.values().map(|row| &row.value);
        let rows: Vec<_> = rows
            .filter(|row| found.contains_key(row.uid.as_str()) && is_unconfirmed(cx, row))
            .collect();
        let sold = rows.iter().filter(|row| !row.external_id.is_empty());
        Self {
            cx: *cx,
            domains: rows.iter().map(|row| row.id.as_str()).collect(),
            macs: rows.iter().flat_map(|row| interfaces(row)).map(|nic| nic.mac.as_str()).collect(),
            external_ids: sold.map(|row| (tenant_of(row), row.external_id.as_str())).collect(),
            addressing: Addressing::new(cx),
        }
    }

    /// Returns the writes that remove resources claimed by other domains from this row, if any.
    pub(super) fn release(&mut self, row: &Versioned<DomainRecord>) -> Txn {
        let (mut domain, mut changes) = (row.value.clone(), Vec::new());
        let Some(spec) = &mut domain.spec else { return Txn::new() };
        spec.disks.retain(|disk| {
            let volume = self.cx.world.volumes.get(VolumeId::bare(&disk.volume));
            let is_others = volume.is_some_and(|volume| volume.value.domain != domain.id);
            changes.extend(is_others.then(|| format!("{} is detached", disk.volume)));
            !is_others
        });
        domain.floating_addresses.retain(|held| {
            let mut own = self.cx.world.floating_addresses_of(&row.value);
            let is_own = own.any(|floating| floating.value.id == held.id);
            changes.extend((!is_own).then(|| format!("{} is unassigned", held.address)));
            is_own
        });
        if !self.domains.contains(domain.id.as_str()) {
            spec.interfaces.retain_mut(|nic| self.renumber(&row.value, nic, &mut changes));
            if self.external_ids.contains(&(tenant_of(&row.value), row.value.external_id.as_str()))
            {
                domain.external_id.clear();
                changes.push("its external id is removed".to_owned());
            }
        }
        if changes.is_empty() {
            return Txn::new();
        }
        let kept: BTreeSet<String> = ip_addresses(&domain).cloned().collect();
        if let Some(contract) = &mut domain.contract {
            contract.reverse_dns.retain(|address, _| kept.contains(address));
        }
        let message = format!(
            "a domain that was found after the restore uses its resources: {}",
            changes.join("; ")
        );
        Txn::new().unchanged(row).put(&domain).put(&warning(
            &self.cx,
            &domain,
            Reason::ResourcesReassigned,
            message,
        ))
    }

    /// Replaces or removes the interface's claimed addresses. Returns false if that leaves none:
    /// the interface must go then, as anti-spoofing does not check the IP source of an interface
    /// without addresses.
    fn renumber(
        &mut self,
        domain: &DomainRecord,
        nic: &mut NetworkInterface,
        changes: &mut Vec<String>,
    ) -> bool {
        let mut blank = NetworkInterface::default();
        if is_at_rest(domain)
            && self.macs.contains(nic.mac.as_str())
            && self.addressing.interface("", &mut blank).is_ok()
        {
            changes.push(format!("{} is replaced by {}", nic.mac, blank.mac));
            nic.mac = blank.mac;
        }
        let had_none = nic.addresses.is_empty();
        for address in std::mem::take(&mut nic.addresses) {
            let is_claimed = holders(&self.cx, nic, &address, true)
                .iter()
                .any(|id| self.domains.contains(id.as_str()));
            if !is_claimed {
                nic.addresses.push(address);
                continue;
            }
            let other = nic.from_other_networks.iter().position(|other| other.address == address);
            let network = other.map_or(&nic.network, |at| &nic.from_other_networks[at].network);
            match NetworkId::from_name(network)
                .ok()
                .and_then(|id| self.addressing.another(nic, &id, None, is_ipv6_text(&address)).ok())
            {
                Some(new) => {
                    changes.push(format!("{address} is replaced by {}", new.address));
                    nic.addresses.push(new.address.clone());
                    if let Some(other) = other {
                        nic.from_other_networks[other] = new;
                    }
                }
                None if is_at_rest(domain) => {
                    changes.push(format!("{address} is removed"));
                    nic.from_other_networks.retain(|other| other.address != address);
                }
                // A running guest cannot lose its interface: see `unresolved`.
                None => nic.addresses.push(address),
            }
        }
        crate::workflows::network::prefixes::update(self.cx.world, nic);
        had_none || !nic.addresses.is_empty()
    }
}

/// An error event if the domain still shares an address: both holders exist, so an operator has to
/// choose.
pub(super) fn unresolved(cx: &Context<'_>, domain: &DomainRecord) -> Option<EventRecord> {
    let mut addresses =
        interfaces(domain).flat_map(|nic| nic.addresses.iter().map(move |address| (nic, address)));
    addresses.find_map(|(nic, address)| {
        let other =
            holders(cx, nic, address, false).into_iter().find(|id| id.as_str() != domain.id)?;
        let message = format!(
            "{} has {address} too: remove the address from one of them, or delete one",
            other.name()
        );
        Some(cx.event(EventSeverity::Error, domain.id().name(), Reason::AddressConflict, message))
    })
}

fn interfaces(domain: &DomainRecord) -> impl Iterator<Item = &NetworkInterface> {
    domain.spec.iter().flat_map(|spec| &spec.interfaces)
}

/// The domains that have the address in an interface, and `with_floating` as a floating address.
fn holders(
    cx: &Context<'_>,
    nic: &NetworkInterface,
    address: &str,
    with_floating: bool,
) -> Vec<DomainId> {
    let Ok(address) = address.parse() else { return Vec::new() };
    let holder = |user: &AddressUser| match user {
        AddressUser::Floating(id) => {
            let floating =
                cx.world.floating_addresses.get(id.as_str())?.value.floating_address.as_ref();
            DomainId::from_name(&floating?.domain).ok().filter(|_| with_floating)
        }
        user => user.domain().cloned(),
    };
    cx.world.addresses.users(nic.into(), address).iter().filter_map(holder).collect()
}
