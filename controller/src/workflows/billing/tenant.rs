//! Tenants and their quotas.

use drover_proto::v1::Tenant;
use drover_types::{Reason, TenantId};

use super::{address, external_id, ssh_key};
use crate::model::{
    Amounts, Collection, ConsoleRecord, DomainRecord, PlacementGroupRecord, ResourceKind,
    SharedFirewallRecord, TenantRecord, TokenRecord, VolumeRecord, World, rows_of, tenant_of,
};
use crate::store::{Txn, View};
use crate::workflows::base::checks::{check_etag, etag, known_tenant};
use crate::workflows::base::context::Context;
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::network::private;
use crate::workflows::storage::image;

/// The tenant's API representation.
#[must_use]
pub fn present(world: &World, record: &TenantRecord) -> Tenant {
    let used = Some(world.sales.used_by(&record.id).into());
    Tenant { used, etag: etag(record.edition), ..record.tenant.clone().unwrap_or_default() }
}

/// Creates a tenant from a validated request. It owns any domains that already have its label.
///
/// # Errors
/// Its id or its external id is taken.
pub fn create(cx: &Context<'_>, id: &TenantId, given: &Tenant) -> Result<(Txn, Tenant), Refusal> {
    if known_tenant(cx.world, id).is_ok() {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let tenant = Tenant {
        create_time: Some(timestamp(cx.now.wall_ms)),
        used: None,
        etag: String::new(),
        ..given.clone()
    };
    let record = TenantRecord {
        id: id.to_string(),
        tenant: Some(tenant),
        edition: 1,
        token_hashes: Vec::new(),
    };
    let txn = Txn::new().absent::<TenantRecord>(id.as_str()).put(&record).term_is(cx.term);
    let txn =
        external_id::claim(cx, txn, (Collection::Tenants, id.as_str()), "", &given.external_id)?;
    Ok((txn, present(cx.world, &record)))
}

/// Updates a tenant.
///
/// # Errors
/// The tenant does not exist, or the etag is stale.
pub fn update(
    cx: &Context<'_>,
    id: &TenantId,
    etag: &str,
    change: impl FnOnce(&mut Tenant),
) -> Result<(Txn, Tenant), Refusal> {
    let row = known_tenant(cx.world, id)?;
    check_etag(&id.name(), etag, row.value.edition)?;
    let mut record = TenantRecord { edition: row.value.edition + 1, ..row.value.clone() };
    change(record.tenant.get_or_insert_default());
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&record);
    Ok((txn, present(cx.world, &record)))
}

/// Deletes a tenant with its private networks, firewalls, placement groups, SSH keys and sign-on
/// links, and revokes its tokens, because the id may be reused.
///
/// # Errors
/// The tenant does not exist or still has domains, volumes or floating addresses, or the etag is stale.
pub fn delete(cx: &Context<'_>, view: &View, id: &TenantId, etag: &str) -> Result<Txn, Refusal> {
    let row = known_tenant(cx.world, id)?;
    check_etag(&id.name(), etag, row.value.edition)?;
    if let count @ 1.. = cx.world.sales.used_by(id.as_str()).domains() {
        let message = format!(
            "{} still has domains ({count}), terminated ones included: delete them first",
            id.name()
        );
        return Err(Refusal::precondition(id.name(), Reason::TenantInUse, message));
    }
    if let count @ 1.. = cx.world.floating_address_count(&id.name()) {
        let message =
            format!("{} still has floating addresses ({count}): delete them first", id.name());
        return Err(Refusal::precondition(id.name(), Reason::TenantInUse, message));
    }
    if let count @ 1.. = cx.world.all_own(view, id.as_str(), ResourceKind::Volume).len() {
        let message = format!("{} still has volumes ({count}): delete them first", id.name());
        return Err(Refusal::precondition(id.name(), Reason::TenantInUse, message));
    }
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).delete::<TenantRecord>(id.as_str());
    for firewall in rows_of(&cx.world.accounts.firewalls, id.as_str()) {
        txn = txn.delete::<SharedFirewallRecord>(&firewall.value.id);
    }
    for group in rows_of(&cx.world.accounts.groups, id.as_str()) {
        txn = txn.delete::<PlacementGroupRecord>(&group.value.id);
    }
    let mut txn = ssh_key::delete_all(view, private::delete_all(cx.world, txn, &id.name()), id);
    for link in view.all::<ConsoleRecord>().filter(|row| row.value.tenant == id.as_str()) {
        txn = txn.delete::<ConsoleRecord>(link.value.id);
    }
    for token in view
        .all::<TokenRecord>()
        .filter(|row| row.value.tenant == id.as_str() && row.value.revoke_time.is_none())
    {
        let (revoke_time, revoke_clock_ms) = (Some(timestamp(cx.now.wall_ms)), cx.clock_ms());
        txn = txn.unchanged(&token).put(&TokenRecord {
            revoke_time,
            revoke_clock_ms,
            ..token.value.clone()
        });
    }
    // Its detached volumes must not match a later tenant with the same id.
    for volume in cx.world.volumes.values().filter(|row| row.value.last_tenant == id.as_str()) {
        let last_tenant = format!("{id} (deleted)");
        txn = txn.unchanged(volume).put(&VolumeRecord { last_tenant, ..volume.value.clone() });
    }
    Ok(image::disown(cx, txn, id))
}

/// Announces the reverse DNS names that a domain loses when it leaves its tenant.
pub(super) fn withdraw_reverse_dns(
    cx: &Context<'_>,
    txn: Txn,
    before: Option<&DomainRecord>,
    domain: &DomainRecord,
) -> Txn {
    let Some(before) = before.filter(|before| tenant_of(before) != tenant_of(domain)) else {
        return txn;
    };
    let is_kept = |ip: &String| domain.contract.iter().any(|own| own.reverse_dns.contains_key(ip));
    let named = before.contract.iter().flat_map(|contract| contract.reverse_dns.keys());
    named
        .filter(|ip| !is_kept(ip))
        .fold(txn, |txn, ip| txn.put(&address::reverse_dns_event(cx, before, ip, "")))
}

/// Checks what a transaction adds to a domain against its tenant's quota.
pub(super) fn use_quota(
    cx: &Context<'_>,
    txn: Txn,
    before: Option<&DomainRecord>,
    domain: &DomainRecord,
) -> Result<Txn, Refusal> {
    let id = tenant_of(domain);
    let Some(row) = cx.world.sales.tenants.get(id) else { return Ok(txn) };
    let had = before.filter(|before| tenant_of(before) == id).map(Amounts::of).unwrap_or_default();
    let has = Amounts::of(domain);
    // The tenant's own volumes are counted before they are attached.
    let disks = cx.world.disks_of(domain).map(|(_, row)| &row.value);
    let attached = disks.filter(|volume| volume.owner.is_some() && volume.domain.is_empty());
    let mut counted = Amounts::disk(attached.map(|volume| volume.size_bytes).sum());
    // So are its primary addresses.
    for record in txn
        .records::<crate::model::FloatingAddressRecord>()
        .filter(|it| it.domain_uid == domain.uid)
    {
        let stored = cx.world.floating_addresses.get(&record.id).map(|row| &row.value);
        let unassigned = stored.filter(|stored| stored.domain_uid.is_empty());
        if unassigned.iter().flat_map(|it| &it.floating_address).any(|it| it.primary && !it.ipv6) {
            counted =
                Amounts(std::array::from_fn(|at| counted.0[at] + Amounts::IPV4_ADDRESS.0[at]));
        }
    }
    quota::check(
        cx.world,
        id,
        Amounts(std::array::from_fn(|at| has.0[at].saturating_sub(had.0[at] + counted.0[at]))),
    )?;
    Ok(if has == had { txn } else { txn.unchanged(row).put(&row.value) })
}
