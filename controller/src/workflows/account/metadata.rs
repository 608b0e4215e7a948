//! The display names, labels and protections that tenants give their resources. They are stored in
//! each resource's row, and so end with it.

use drover_proto::v1::{OperationKind, ResourceMetadata};
use drover_types::{Reason, Rejection, TenantId};

use crate::model::{
    DomainRecord, FloatingAddressRecord, ImageRecord, NetworkRecord, OperationRecord,
    PlacementGroupRecord, ResourceKind, ResourceRow, SharedFirewallRecord, SshKeyRecord,
    VolumeRecord, World, is_primary,
};
use crate::store::{Table, Txn, View, Write};
use crate::workflows::base::checks::check_resource_etag;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Changes the metadata of one of the tenant's resources.
pub(crate) fn update(
    cx: &Context<'_>,
    view: &View,
    (tenant, name): (&str, &str),
    etag: &str,
    change: impl FnOnce(&mut ResourceMetadata),
) -> Result<(Txn, ResourceMetadata), Refusal> {
    let missing = || Refusal::NotFound { name: name.to_owned() };
    let resource = cx.world.own(view, tenant, name).ok_or_else(missing)?;
    check_resource_etag(&resource, etag)?;
    let mut metadata = resource.metadata().clone();
    change(&mut metadata);
    let txn = Txn::new().term_is(cx.term);
    let txn = match &resource {
        _ if metadata == *resource.metadata() => return Ok((txn, metadata)),
        ResourceRow::Domain(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::Volume(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::Network(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::FloatingAddress(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::Image(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::SshKey(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::SharedFirewall(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::PlacementGroup(row) => txn.unchanged(row).put(&row.value),
        ResourceRow::Plan(_) | ResourceRow::Location(_) => return Err(missing()),
    };
    Ok((attach(cx, view, txn, (tenant, name), Some(&metadata))?, metadata))
}

/// Gives validated metadata to the tenant's resource with this name, which must be the only one of
/// its kind that the transaction writes.
pub(crate) fn attach(
    cx: &Context<'_>,
    view: &View,
    txn: Txn,
    (tenant, name): (&str, &str),
    given: Option<&ResourceMetadata>,
) -> Result<Txn, Refusal> {
    use ResourceKind as K;
    let Some((given, kind)) = given.zip(ResourceKind::of(name)) else { return Ok(txn) };
    let tenant = TenantId::bare(tenant);
    if tenant.is_empty() {
        return Err(Rejection::new("set", "none for a resource without a tenant")
            .at("metadata")
            .into());
    }
    if given.reinstall_protection && kind != K::Domain {
        let field = "metadata.reinstall_protection";
        return Err(Rejection::new(true, "false, except for a domain").at(field).into());
    }
    let mut same = cx.world.all_own(view, tenant, kind);
    same.retain(|other| other.display_name() == given.display_name);
    if kind == K::FloatingAddress {
        // Customers' tools treat primary and floating addresses as two kinds.
        let own = txn.records::<FloatingAddressRecord>().any(|row| is_primary(&row));
        same.retain(|other| matches!(other, ResourceRow::FloatingAddress(row) if is_primary(&row.value) == own));
    }
    if let Some(other) = same.first().filter(|_| same.iter().all(|one| one.name() != name)) {
        let name = format!("{} with the name {:?}", other.name(), given.display_name);
        return Err(Refusal::AlreadyExists { name });
    }
    let stored = || Some(given.clone()).filter(|it| *it != ResourceMetadata::default());
    Ok(match kind {
        K::Domain => txn.amend(|row: &mut DomainRecord| row.metadata = stored().map(Box::new)),
        K::Volume => txn.amend(|row: &mut VolumeRecord| {
            row.owner.iter_mut().for_each(|owner| owner.metadata = stored());
        }),
        K::Network => txn.amend(|row: &mut NetworkRecord| row.metadata = stored()),
        K::FloatingAddress => txn.amend(|row: &mut FloatingAddressRecord| row.metadata = stored()),
        K::Image => txn.amend(|row: &mut ImageRecord| row.metadata = stored()),
        K::SshKey => txn.amend(|row: &mut SshKeyRecord| {
            row.metadata = stored();
            if let Some(key) = row.ssh_key.as_mut().filter(|_| !given.display_name.is_empty()) {
                key.display_name.clone_from(&given.display_name);
            }
        }),
        K::SharedFirewall => txn.amend(|row: &mut SharedFirewallRecord| row.metadata = stored()),
        K::PlacementGroup => txn.amend(|row: &mut PlacementGroupRecord| row.metadata = stored()),
        K::Plan | K::Location | K::Operation => txn,
    })
}

/// Refuses a tenant's transaction that deletes or reinstalls a protected resource, whichever call
/// made it.
pub(crate) fn check_protections(
    cx: &Context<'_>,
    view: &View,
    tenant: &str,
    txn: &Txn,
) -> Result<(), Refusal> {
    const TABLES: [(Table, ResourceKind); 7] = [
        (Table::Volumes, ResourceKind::Volume),
        (Table::Networks, ResourceKind::Network),
        (Table::FloatingAddresses, ResourceKind::FloatingAddress),
        (Table::Images, ResourceKind::Image),
        (Table::SshKeys, ResourceKind::SshKey),
        (Table::SharedFirewalls, ResourceKind::SharedFirewall),
        (Table::PlacementGroups, ResourceKind::PlacementGroup),
    ];
    let deleted = txn.writes().iter().filter_map(|write| {
        let Write::Delete { table, key } = write else { return None };
        let (_, kind) = TABLES.iter().find(|(known, _)| known.number() == *table)?;
        Some((format!("{}/{}", kind.collection(), key.rsplit('/').next()?), true))
    });
    let operations = txn.records::<OperationRecord>().filter_map(|it| match it.kind() {
        OperationKind::DeleteDomain => Some((it.target, true)),
        OperationKind::ReinstallDomain => Some((it.target, false)),
        _ => None,
    });
    for (name, is_deletion) in deleted.chain(operations) {
        let Some(resource) = cx.world.own(view, tenant, &name) else { continue };
        let threat = match resource.metadata() {
            own if is_deletion && own.delete_protection => "deletion",
            own if !is_deletion && own.reinstall_protection => "reinstallation",
            _ => continue,
        };
        return Err(protected(name, &resource, threat));
    }
    Ok(())
}

/// Refuses a tenant's request to replace the data of its protected volume. The transaction does not
/// show that, because an operation may replace the data in a later step.
pub(crate) fn check_overwrite(world: &World, tenant: &str, volume: &str) -> Result<(), Refusal> {
    match world.named(volume) {
        Some(own @ ResourceRow::Volume(_))
            if own.tenant() == tenant && own.metadata().delete_protection =>
        {
            Err(protected(volume.to_owned(), &own, "the loss of its data"))
        }
        _ => Ok(()),
    }
}

fn protected(name: String, resource: &ResourceRow<'_>, threat: &str) -> Refusal {
    let shown = resource.display_name();
    let message = format!("{shown:?} is protected against {threat}: turn the protection off first");
    Refusal::for_everyone(name, Reason::Protected, message)
}
