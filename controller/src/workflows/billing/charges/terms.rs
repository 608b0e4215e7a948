//! The prices and quantities that apply to a tenant's resources now.

use std::collections::BTreeSet;

use drover_proto::store::v1::ChargeTerms;
use drover_proto::v1::{
    BackupState, ChargeItem, DomainState, NodeState, OperationKind, Price, SnapshotState, Tenant,
    VolumeState,
};
use drover_types::{LocationId, NodeId, is_ipv6_text};

use super::loss::{is_lost, node_of};
use crate::model::{
    BackupRecord, ChargeRecord, DomainRecord, FloatingAddressRecord, ImageRecord, NodeRecord,
    ResourceKind, ResourceRow, SnapshotRecord, TenantRecord, VolumeRecord, World, content_of,
    is_part_of_domain, number, provider_addresses, size_price, tenant_in_id, tenant_of,
    volume_tenant,
};
use crate::store::{Change, View};
use crate::workflows::base::time::millis;

/// The quantity of one unit: a GiB, or one of something that is counted.
pub(super) const UNIT: u64 = 1 << 30;

/// A resource that has a price.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Billable {
    /// The key of its row of charges.
    pub key: String,
    pub display_name: String,
    /// `locations/{id}`, or empty.
    pub location: String,
    pub terms: Vec<ChargeTerms>,
    /// 0 for snapshots and backups, which no restore finds again.
    pub create_ms: i64,
    /// It is still being created.
    pub is_pending: bool,
    /// The id of the node that it depends on, or empty.
    pub node: String,
    /// That node is LOST.
    pub is_unreachable: bool,
}

/// The prefix of the keys of a tenant's charges. A later tenant with this id has another.
pub(crate) fn account_key(world: &World, id: &str) -> Option<String> {
    let tenant = world.sales.tenants.get(id)?.value.tenant.as_ref()?;
    Some(format!("{id} {} ", tenant.create_time.as_ref().map_or(0, millis)))
}

pub(super) fn row_key(account: &str, name: &str, number: u64) -> String {
    format!("{account}{name} {number}")
}

/// The tenant with this key, unless it was deleted.
pub(super) fn tenant_with<'a>(world: &'a World, account: &str) -> Option<&'a Tenant> {
    let (id, _) = account.split_once(' ')?;
    account_key(world, id).filter(|own| own == account)?;
    world.sales.tenants.get(id)?.value.tenant.as_ref()
}

pub(super) fn is_ordered_by_tenant(domain: &DomainRecord) -> bool {
    domain.contract.as_ref().is_some_and(|contract| contract.ordered_by_tenant)
}

pub(super) fn of_account(world: &World, view: &View, account: &str) -> Vec<Billable> {
    use ResourceKind as K;
    let Some((id, _)) = account.split_once(' ').filter(|_| tenant_with(world, account).is_some())
    else {
        return Vec::new();
    };
    let kinds = [K::Domain, K::Volume, K::FloatingAddress, K::Image].into_iter();
    let resources = kinds.flat_map(|kind| world.all_own(view, id, kind));
    resources.flat_map(|resource| of_resource(world, account, &resource)).collect()
}

/// The accounts that need a sync because of a row that differs between two worlds; `None` for all.
pub(crate) fn changed_accounts(worlds: [&World; 2], change: &Change) -> Option<BTreeSet<String>> {
    if change.is::<NodeRecord>() {
        let is_alive = |state| !matches!(state, NodeState::Dead | NodeState::Unspecified);
        let [was, is] = worlds.map(|world| world.node_state(&change.key));
        if is_alive(was) != is_alive(is) && was != NodeState::Unspecified {
            return None;
        }
        if (was == NodeState::Lost) == (is == NodeState::Lost) {
            return Some(BTreeSet::new());
        }
        let (world, node) = (worlds[1], NodeId::trusted(&change.key));
        let of_domains = world.owned(&node).map(|row| tenant_of(&row.value));
        let of_volumes = world.left_on(&node).map(|row| volume_tenant(&row.value));
        return Some(
            of_domains.chain(of_volumes).filter_map(|id| account_key(world, id)).collect(),
        );
    }
    if change.is::<ChargeRecord>() {
        // Traffic can reach the spending limit.
        let account: String = change.key.split_inclusive(' ').take(2).collect();
        let has_limit =
            tenant_with(worlds[1], &account).is_some_and(|it| !it.spending_limit.is_empty());
        return Some(has_limit.then_some(account).into_iter().collect());
    }
    let [before, after] = worlds.map(|world| {
        if change.is::<TenantRecord>() {
            let account = account_key(world, &change.key);
            return Vec::from_iter(account.map(|key| (tenant_with(world, &key), Vec::new(), key)));
        }
        // A domain is lost with its disks.
        let volume = world.volumes.get(&change.key).filter(|_| change.is::<VolumeRecord>());
        let holder = volume.and_then(|row| world.resource(ResourceKind::Domain, &row.value.domain));
        let charged = |resource: ResourceRow<'_>| {
            let account = account_key(world, resource.tenant())?;
            let billables = of_resource(world, &account, &resource);
            (!billables.is_empty()).then_some((None, billables, account))
        };
        billed_resource(world, change).into_iter().chain(holder).filter_map(charged).collect()
    });
    let is_changed = before != after;
    let accounts = before.into_iter().chain(after).map(|(_, _, account)| account);
    Some(accounts.filter(|_| is_changed).collect())
}

/// The resource under which a changed row is charged. Snapshots and backups count for their domain.
fn billed_resource<'a>(world: &'a World, change: &Change) -> Option<ResourceRow<'a>> {
    let key = change.key.as_str();
    let (kind, id) = if change.is::<DomainRecord>() {
        (ResourceKind::Domain, key)
    } else if change.is::<VolumeRecord>() {
        (ResourceKind::Volume, key)
    } else if change.is::<ImageRecord>() {
        (ResourceKind::Image, key)
    } else if change.is::<FloatingAddressRecord>() {
        (ResourceKind::FloatingAddress, key)
    } else if change.is::<SnapshotRecord>() {
        let snapshot = world.snapshots.get(key).filter(|row| row.value.backup.is_empty())?;
        (ResourceKind::Domain, snapshot.value.domain.as_str())
    } else if change.is::<BackupRecord>() {
        let backup = world.backups.get(key).filter(|row| content_of(&row.value).by_tenant)?;
        return world.resource(ResourceKind::Domain, &content_of(&backup.value).domain);
    } else {
        return None;
    };
    world.resource(kind, id)
}

fn priced(item: ChargeItem, price: Option<&Price>, quantity: u64) -> Vec<ChargeTerms> {
    let terms = |price: &Price| ChargeTerms {
        item: item.into(),
        price: Some(price.clone()),
        quantity,
        ..ChargeTerms::default()
    };
    price.filter(|_| quantity > 0).map(terms).into_iter().collect()
}

/// The resource, and with a domain also its snapshots and backups.
fn of_resource(world: &World, account: &str, resource: &ResourceRow<'_>) -> Vec<Billable> {
    let (prices, is_lost, mut all) = (world.prices(), is_lost(world, resource), Vec::new());
    let (terms, is_pending) = match resource {
        ResourceRow::Domain(row) => {
            let domain = &row.value;
            let is_terminated = domain.contract.iter().any(|own| own.terminate_time.is_some());
            if is_terminated || domain.state() == DomainState::Deleting {
                return all;
            }
            all = copies_of(world, account, domain, is_lost);
            let operation = world.operation(&domain.operation_id());
            (
                of_domain(world, domain),
                operation.is_some_and(|it| it.kind() == OperationKind::CreateDomain),
            )
        }
        ResourceRow::Volume(row) if row.value.state() != VolumeState::Failed => (
            priced(ChargeItem::Volume, prices.volume.as_ref(), row.value.size_bytes),
            row.value.state() == VolumeState::Creating,
        ),
        ResourceRow::FloatingAddress(row) if is_part_of_domain(&row.value) => return all,
        ResourceRow::FloatingAddress(row) => match &row.value.floating_address {
            Some(it) if it.ipv6 => {
                (priced(ChargeItem::Ipv6Address, prices.ipv6_address.as_ref(), UNIT), false)
            }
            _ => (priced(ChargeItem::Ipv4Address, prices.ipv4_address.as_ref(), UNIT), false),
        },
        ResourceRow::Image(row) => {
            let ImageRecord { size_bytes, allocated_bytes, operation, .. } = &row.value;
            let bytes = *if *allocated_bytes == 0 { size_bytes } else { allocated_bytes };
            (priced(ChargeItem::Snapshot, prices.snapshot.as_ref(), bytes), !operation.is_empty())
        }
        _ => return all,
    };
    if !terms.is_empty() && !is_lost {
        let key = row_key(account, &resource.name(), resource.number());
        let create_ms = resource.create_time().as_ref().map_or(0, millis);
        all.push(Billable { key, terms, create_ms, is_pending, ..Billable::default() });
    }
    all.retain(|billable| !billable.terms.is_empty());
    let node = node_of(world, resource);
    for billable in &mut all {
        // Backups are on their target.
        if billable.terms.iter().all(|terms| terms.item() != ChargeItem::Backup) {
            node.clone_into(&mut billable.node);
            billable.is_unreachable = !node.is_empty() && world.node_state(node) == NodeState::Lost;
        }
        billable.display_name = resource.display_name().to_owned();
        billable.location = world.location(resource).map(LocationId::name_of).unwrap_or_default();
    }
    all
}

fn of_domain(world: &World, domain: &DomainRecord) -> Vec<ChargeTerms> {
    let (prices, plan) = (world.prices(), world.sales.plan_of(domain));
    let charged = size_price::charged(domain, plan);
    let add_ons = charged.add_ons.unwrap_or_default();
    let more_ipv4 = provider_addresses(domain).filter(|address| !is_ipv6_text(address)).skip(1);
    let mut all = priced(ChargeItem::Plan, charged.price.as_ref(), UNIT);
    all.iter_mut().for_each(|terms| terms.plan.clone_from(&charged.plan));
    all.extend(priced(ChargeItem::Memory, prices.memory.as_ref(), add_ons.memory_bytes));
    all.extend(priced(ChargeItem::Volume, prices.volume.as_ref(), add_ons.disk_bytes));
    all.extend(priced(
        ChargeItem::Ipv4Address,
        prices.ipv4_address.as_ref(),
        more_ipv4.count() as u64 * UNIT,
    ));
    // A policy that staff have given the domain replaces the plan's.
    let has_backups = domain.contract.as_ref().is_some_and(|contract| contract.scheduled_backups)
        && domain.spec.as_ref().is_none_or(|spec| spec.backup.is_none());
    let backup_price = plan.and_then(|plan| plan.backup_price.as_ref()).filter(|_| has_backups);
    all.extend(priced(ChargeItem::ScheduledBackups, backup_price, UNIT));
    let earns_allowance = prices.hourly_traffic_allowance()
        && !prices.traffic_per_gib.is_empty()
        && is_ordered_by_tenant(domain);
    all.extend(plan.filter(|plan| earns_allowance && plan.traffic_bytes != 0).map(|plan| {
        ChargeTerms {
            item: ChargeItem::Traffic.into(),
            quantity: plan.traffic_bytes,
            hourly_allowance: true,
            ..ChargeTerms::default()
        }
    }));
    all.iter_mut().for_each(|terms| terms.sold_by_provider = !is_ordered_by_tenant(domain));
    all
}

/// The snapshots and backups that the domain's tenant has made. Snapshots are lost with their domain.
fn copies_of(world: &World, account: &str, domain: &DomainRecord, is_lost: bool) -> Vec<Billable> {
    let (prices, mut all) = (world.prices(), Vec::new());
    let mut add = |name: String, uid: &str, terms, is_pending| {
        let key = row_key(account, &name, number(&name, uid.as_bytes()));
        all.push(Billable { key, terms, is_pending, ..Billable::default() });
    };
    for snapshot in world.visible_snapshots_of(domain).map(|row| &row.value) {
        let is_own = !snapshot.transferred && tenant_in_id(&snapshot.id) == tenant_of(domain);
        if is_own && !is_lost && snapshot.state() != SnapshotState::Failed {
            let bytes = snapshot.parts.iter().map(|part| part.size_bytes).sum();
            let terms = priced(ChargeItem::Snapshot, prices.snapshot.as_ref(), bytes);
            let is_pending = snapshot.state() == SnapshotState::Creating;
            add(snapshot.name(), &snapshot.uid, terms, is_pending);
        }
    }
    let backups =
        prices.backup.iter().flat_map(|_| world.backups.summaries(&domain.id, &domain.uid));
    for summary in backups.filter(|summary| summary.by_tenant) {
        let (backup, is_pending) = (summary.read().value, summary.state == BackupState::Creating);
        if (is_pending || summary.state == BackupState::Ready)
            && world.is_owners_backup(&backup, domain)
        {
            let bytes = content_of(&backup).disks.iter().map(|disk| disk.size_bytes).sum();
            let terms = priced(ChargeItem::Backup, prices.backup.as_ref(), bytes);
            add(backup.name(), "", terms, is_pending);
        }
    }
    all
}
