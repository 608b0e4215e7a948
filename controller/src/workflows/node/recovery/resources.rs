//! The volumes, floating addresses and shared firewalls of a domain: stored on its node, and taken back
//! from there after a restore. Their numbers depend on their creation times, so clients find them again.

use drover_proto::agent::v1::recovery_resource::Kind;
use drover_proto::agent::v1::{Assignment, RecoveryMetadata, RecoveryResource};
use drover_proto::v1::{FloatingAddress, ResourceReference, SharedFirewall};

use super::reports::ReportedDomains;
use crate::model::{
    AddressUser, DomainRecord, FloatingAddressRecord, HeldFloatingAddress, ResourceRow,
    SharedFirewallRecord, VolumeRecord, World, domain_number, shared_firewall,
};
use crate::store::Txn;
use crate::workflows::base::context::Context;

/// The resources that the domain's node stores with its assignment.
pub(crate) fn of(world: &World, domain: &DomainRecord) -> Vec<RecoveryResource> {
    let described = |row: ResourceRow<'_>, kind| RecoveryResource {
        id: row.key().1.to_owned(),
        create_time: row.create_time(),
        metadata: Some(row.metadata().clone()).filter(|own| *own != Default::default()),
        kind: Some(kind),
        ..RecoveryResource::default()
    };
    let volumes = world.disks_of(domain).filter(|(_, row)| row.value.owner.is_some());
    let volumes = volumes.map(|(_, row)| {
        described(ResourceRow::Volume(row), Kind::VolumeUid(row.value.uid.clone()))
    });
    let addresses =
        world.floating_addresses_of(domain).filter(|row| row.value.withdrawing_nodes.is_empty());
    let addresses = addresses.map(|row| {
        let kind = Kind::FloatingAddress(row.value.floating_address.clone().unwrap_or_default());
        let (location, number) = (row.value.location.clone(), row.value.number);
        RecoveryResource { location, number, ..described(ResourceRow::FloatingAddress(row), kind) }
    });
    let firewalls = world.firewalls_of(domain).into_iter().map(|row| {
        let SharedFirewall { rules, domains, label_selectors } = shared_firewall(&row.value);
        let named = domains.iter().filter(|named| named.number == domain_number(domain));
        let firewall = SharedFirewall {
            rules: rules.clone(),
            domains: named.cloned().collect(),
            label_selectors: label_selectors.clone(),
        };
        described(ResourceRow::SharedFirewall(row), Kind::SharedFirewall(firewall))
    });
    volumes.chain(addresses).chain(firewalls).collect()
}

/// Gives a tenant's volume its creation time and metadata back.
pub(super) fn restore_volume(volume: &mut VolumeRecord, stored: &RecoveryMetadata) {
    let kind = Some(Kind::VolumeUid(volume.uid.clone()));
    let resource = stored.resources.iter().find(|resource| resource.kind == kind);
    if let Some((resource, owner)) = resource.zip(volume.owner.as_mut()) {
        volume.create_time = resource.create_time;
        owner.metadata.clone_from(&resource.metadata);
    }
}

/// Writes the rows of floating addresses and firewalls that differ from the node's. The caller writes
/// the domain's.
pub(super) fn restore(
    cx: &Context<'_>,
    all: &ReportedDomains<'_>,
    domain: &mut DomainRecord,
    assignment: &Assignment,
) -> Txn {
    // Agents before 0.5.0 store neither the time nor the resources.
    match assignment.recovery.as_ref().filter(|stored| stored.create_time.is_some()) {
        Some(stored) => {
            addresses(cx, all, domain, assignment, stored).and(firewalls(cx.world, domain, stored))
        }
        None => Txn::new(),
    }
}

fn floating_addresses(
    stored: &RecoveryMetadata,
) -> impl Iterator<Item = (&RecoveryResource, &FloatingAddress)> {
    stored.resources.iter().filter_map(|resource| match &resource.kind {
        Some(Kind::FloatingAddress(floating)) => Some((resource, floating)),
        _ => None,
    })
}

fn addresses(
    cx: &Context<'_>,
    all: &ReportedDomains<'_>,
    domain: &mut DomainRecord,
    assignment: &Assignment,
    stored: &RecoveryMetadata,
) -> Txn {
    let (world, mut txn, mut ids) = (cx.world, Txn::new(), Vec::new());
    let had = std::mem::take(&mut domain.floating_addresses);
    for (resource, floating) in floating_addresses(stored) {
        let Some(network) = world.network(&floating.network) else { continue };
        let record = FloatingAddressRecord {
            id: resource.id.clone(),
            floating_address: Some(floating.clone()),
            domain_uid: domain.uid.clone(),
            withdrawing_nodes: Vec::new(),
            bridge: network.bridge.clone(),
            vlan: network.vlan,
            metadata: resource.metadata.clone(),
            location: resource.location.clone(),
            number: resource.number,
        };
        let rivals = rivals(world, &record);
        if rivals.iter().any(|rival| rival.domain_uid != domain.uid && is_held(cx, all, rival)) {
            continue;
        }
        for rival in rivals.iter().filter(|rival| rival.id != record.id) {
            txn = txn.delete::<FloatingAddressRecord>(rival.id.clone());
        }
        if !rivals.contains(&&record) {
            txn = txn.put(&record);
        }
        let mut nics = (0..).zip(&assignment.interfaces);
        let nic = nics.find(|(_, nic)| nic.floating_addresses.contains(&floating.address));
        let before =
            had.iter().find(|held| held.id == record.id && held.address == floating.address);
        domain.floating_addresses.extend(nic.map(|(interface, _)| HeldFloatingAddress {
            id: record.id.clone(),
            address: floating.address.clone(),
            network: floating.network.clone(),
            interface,
            since_ms: before.map_or(cx.now.wall_ms, |held| held.since_ms),
        }));
        ids.push(record.id);
        ids.extend(rivals.iter().map(|rival| rival.id.clone()));
    }
    for row in world.floating_addresses_of(domain).filter(|row| !ids.contains(&row.value.id)) {
        if row.value.withdrawing_nodes.is_empty() {
            let mut record =
                FloatingAddressRecord { domain_uid: String::new(), ..row.value.clone() };
            record.floating_address.get_or_insert_default().domain.clear();
            txn = txn.put(&record);
        }
    }
    txn
}

/// The stored rows with this record's id or address.
fn rivals<'a>(world: &'a World, record: &FloatingAddressRecord) -> Vec<&'a FloatingAddressRecord> {
    let address = record.floating_address.as_ref().and_then(|it| it.address.parse().ok());
    let users =
        address.into_iter().flat_map(|address| world.addresses.users(record.into(), address));
    let ids = users.filter_map(|user| match user {
        AddressUser::Floating(id) if id.as_str() != record.id => Some(id.to_string()),
        _ => None,
    });
    let rows = ids.chain([record.id.clone()]).filter_map(|id| world.floating_addresses.get(&id));
    rows.map(|row| &row.value).collect()
}

/// Whether the row's domain really has the address: its node confirms that, or is not being recovered.
fn is_held(cx: &Context<'_>, all: &ReportedDomains<'_>, record: &FloatingAddressRecord) -> bool {
    let Some(floating) = &record.floating_address else { return false };
    let Some(found) = all.get(record.domain_uid.as_str()) else {
        let holder = cx.world.named(&floating.domain);
        return matches!(holder, Some(ResourceRow::Domain(row)) if !super::is_unconfirmed(cx, &row.value));
    };
    let mut stored = found.report.assignment.iter().flat_map(|assignment| &assignment.recovery);
    stored.any(|stored| floating_addresses(stored).any(|(_, own)| own.address == floating.address))
}

/// Creates the firewalls that the backup lacks, and applies the node's to the domain. The rules of a
/// firewall in the backup stay, because nodes may disagree about them.
fn firewalls(world: &World, domain: &DomainRecord, stored: &RecoveryMetadata) -> Txn {
    let own = ResourceReference { name: domain.id().name(), number: domain_number(domain) };
    let (mut txn, mut ids) = (Txn::new(), Vec::new());
    for resource in &stored.resources {
        let Some(Kind::SharedFirewall(firewall)) = &resource.kind else { continue };
        ids.push(&resource.id);
        let Some(row) = world.accounts.firewalls.get(&resource.id) else {
            txn = txn.put(&SharedFirewallRecord {
                id: resource.id.clone(),
                metadata: resource.metadata.clone(),
                create_time: resource.create_time,
                firewall: Some(firewall.clone()),
            });
            continue;
        };
        let is_needed = !firewall.domains.is_empty() || !world.applies(&row.value, domain);
        if is_needed && !shared_firewall(&row.value).domains.contains(&own) {
            let mut record = row.value.clone();
            record.firewall.get_or_insert_default().domains.push(own.clone());
            txn = txn.put(&record);
        }
    }
    for row in world.firewalls_of(domain).into_iter().filter(|row| !ids.contains(&&row.value.id)) {
        let mut record = row.value.clone();
        record.firewall.get_or_insert_default().domains.retain(|named| *named != own);
        if record != row.value {
            txn = txn.put(&record);
        }
    }
    txn
}
