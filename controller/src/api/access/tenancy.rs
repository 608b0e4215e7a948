//! Tenant separation.
//!
//! A domain belongs to the tenant named by its `tenant` label. A tenant's calls are served from a
//! [`View`] and a [`World`] without other tenants' domains, snapshots, operations and private
//! images, so those are indistinguishable from resources that do not exist.
//! [`redact`](super::redact) and [`redact_errors`](super::redact_errors) remove internal details.
//! Only the view hides networks and floating addresses; see [`tenant_networks`](super::tenant_networks).

use std::sync::Arc;

use drover_proto::Method;
use drover_proto::v1::{OperationKind, Plan, Role};
use drover_types::{DomainId, SnapshotId, TenantId};
use tonic::Status;

use super::caller::{Caller, Identity, current, role};
use super::out_of_service;
use super::rights::is_read;
use crate::api::errors::invalid;
pub(in crate::api) use crate::api::validate::SEPARATOR;
use crate::model::{
    BackupRecord, DomainRecord, FloatingAddressRecord, ImageRecord, NetworkRecord, OperationRecord,
    Rows, SnapshotRecord, TENANT_LABEL, TenantRecord, World, content_of, tenant_of,
};
use crate::session::ClusterSnapshot;
use crate::store::{Table, Txn, Versioned, View, Write};
use crate::workflows::domain::snapshot::is_for_provider_backup;
use crate::workflows::storage::{image, image_versions};
use crate::workflows::{self, Refusal};

/// The resources that a tenant token can access.
struct Scope {
    tenant: String,
    /// For a sign-on link to one domain: the id and uid of its domain.
    only: Option<(DomainId, String)>,
}

fn scope_of(caller: &Caller) -> Option<Scope> {
    match &caller.identity {
        Identity::Token(token) if token.role() == Role::Tenant => {
            Some(Scope { tenant: token.tenant.clone(), only: None })
        }
        Identity::Console(link) => {
            let only =
                (!link.domain.is_empty()).then(|| (link.domain_id(), link.domain_uid.clone()));
            Some(Scope { tenant: link.tenant.clone(), only })
        }
        _ => None,
    }
}

fn scope() -> Option<Scope> {
    current().and_then(|caller| scope_of(&caller))
}

/// The id of the tenant whose token the caller has.
pub(in crate::api) fn tenant() -> Option<String> {
    scope().map(|scope| scope.tenant)
}

pub(in crate::api) fn is_tenant() -> bool {
    scope().is_some()
}

/// Like [`tenant`], for changes to resources of the tenant as a whole, which a sign-on link for one
/// domain may not make.
pub(in crate::api) fn whole_tenant() -> Result<Option<String>, Refusal> {
    match scope() {
        Some(Scope { only: Some(_), .. }) => Err(Refusal::Forbidden {
            field: "name".into(),
            message:
                "a sign-on link cannot change networks, addresses or images: use a tenant token"
                    .into(),
        }),
        scope => Ok(scope.map(|scope| scope.tenant)),
    }
}

fn owns(scope: &Scope, domain: &DomainRecord) -> bool {
    // An empty tenant id must not match unlabelled domains.
    let is_reached =
        scope.only.as_ref().map_or(!scope.tenant.is_empty(), |(_, uid)| *uid == domain.uid);
    is_reached && tenant_of(domain) == scope.tenant
}

/// A suspended or terminated domain is read-only for its tenant.
pub(in crate::api) fn check_in_service(domain: &DomainRecord) -> Result<(), Refusal> {
    if is_tenant() { workflows::check_in_service(domain) } else { Ok(()) }
}

/// Refuses a tenant's transaction that changes a domain that is out of service, or a provider's
/// snapshot.
pub(in crate::api) fn check_change(world: &World, txn: &Txn) -> Result<(), Refusal> {
    if !is_tenant() {
        return Ok(());
    }
    out_of_service::check(world, txn)?;
    for write in txn.writes() {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = write;
        if matches!(write, Write::Delete { .. })
            && *table == Table::Snapshots.number()
            && is_for_provider_backup(key)
        {
            let message = format!(
                "snapshots/{key} belongs to a provider backup: only the provider can delete it"
            );
            return Err(Refusal::Forbidden { field: "name".into(), message });
        }
    }
    Ok(())
}

/// Whether the caller may see a backup. A tenant must have owned its domain at the time, and own it
/// now. `world` is the caller's part.
pub(in crate::api) fn sees_backup(world: &World, backup: &BackupRecord) -> bool {
    let Some(scope) = scope() else { return true };
    let content = content_of(backup);
    let domain = world.same_domain(&content.domain, &content.domain_uid);
    domain.is_some_and(|row| owns(&scope, &row.value) && world.is_owners_backup(backup, &row.value))
}

/// Enforces a limit of the domain's plan. Staff are exempt.
pub(in crate::api) fn check_plan(
    world: &World,
    domain: &DomainRecord,
    what: &str,
    limit: fn(&Plan) -> Option<u32>,
    stored: u64,
) -> Result<(), Refusal> {
    match world.sales.plan_of(domain).and_then(limit) {
        Some(limit) if is_tenant() && stored >= limit.into() => {
            let subject = domain.id().name();
            Err(Refusal::Quota {
                message: format!("the plan of {subject} limits {what} to {limit}"),
                subject,
            })
        }
        _ => Ok(()),
    }
}

/// The rows that the caller may see.
pub(in crate::api) fn view(view: View) -> View {
    // A billing system offers customers the images that it can list.
    if role() == Some(Role::Billing) {
        let is_shown = shows_image(&view, None);
        return view.only(Arc::new(move |table, row| {
            table != Table::Images.number() || is_shown(&row.read::<ImageRecord>().value)
        }));
    }
    let Some(tenant) = scope() else { return view };
    let (all, tenant_id) = (view.clone(), tenant.tenant.clone());
    let is_shown = shows_image(&view, Some(tenant_id.clone()));
    let owner = tenant.only.is_none().then(|| TenantId::name_of(&tenant_id));
    let unfiltered = view.clone();
    let own =
        move |id: &str| all.get::<DomainRecord>(id).filter(|domain| owns(&tenant, &domain.value));
    view.only(Arc::new(move |table, row| match table {
        _ if table == Table::Domains.number() => {
            own(&row.read::<DomainRecord>().value.id).is_some()
        }
        _ if table == Table::Snapshots.number() => {
            let snapshot = row.read::<SnapshotRecord>().value;
            let domain = own(&snapshot.domain).filter(|_| !snapshot.transferred);
            domain.is_some_and(|domain| domain.value.uid == snapshot.domain_uid)
        }
        _ if table == Table::Operations.number() => {
            let operation = row.read::<OperationRecord>();
            if owner.is_some() && has_begun(&unfiltered, &tenant_id, &operation) {
                return true;
            }
            let target = DomainId::in_name(&operation.value.target);
            // Hide operations on an earlier domain with the same name, and of earlier tenants.
            target.and_then(&own).is_some_and(|domain| {
                operation.create_revision >= domain.create_revision
                    && !precedes_transfer(&unfiltered, &operation.value, &domain.value)
            })
        }
        _ if table == Table::Images.number() => is_shown(&row.read::<ImageRecord>().value),
        _ if table == Table::Networks.number() => {
            let network = row.read::<NetworkRecord>().value.network;
            owner.is_some() && network.map(|network| network.tenant) == owner
        }
        _ if table == Table::FloatingAddresses.number() => {
            let floating = row.read::<FloatingAddressRecord>().value.floating_address;
            owner.is_some() && floating.map(|floating| floating.tenant) == owner
        }
        // Tenants cannot call the methods that return other rows.
        _ => true,
    }))
}

/// Whether this tenant, and not an earlier one with its id, has begun the operation.
fn has_begun(all: &View, tenant: &str, operation: &Versioned<OperationRecord>) -> bool {
    operation.value.action.as_ref().is_some_and(|action| action.tenant == tenant)
        && all
            .get::<TenantRecord>(tenant)
            .is_some_and(|row| row.create_revision <= operation.create_revision)
}

/// Whether the operation began before the domain's last transfer. Only the upload and verification
/// of a backup can outlast a transfer.
fn precedes_transfer(all: &View, operation: &OperationRecord, domain: &DomainRecord) -> bool {
    let transfer_ms = domain.transfer_clock_ms;
    let is_of_later_backup = || {
        let backup = all.get::<BackupRecord>(&operation.backup);
        backup.is_some_and(|row| content_of(&row.value).transfer_clock_ms == transfer_ms)
    };
    match operation.kind() {
        _ if transfer_ms == 0 => false,
        OperationKind::CreateBackup | OperationKind::VerifyBackup => !is_of_later_backup(),
        _ => (1..=transfer_ms).contains(&operation.finish_clock_ms),
    }
}

/// The filter for the images that a tenant, or else a billing system, can read. Their lists omit
/// hidden and retired images and old versions, except to the owner, who needs to manage its quota.
fn shows_image(all: &View, tenant: Option<String>) -> impl Fn(&ImageRecord) -> bool + use<> {
    let listed =
        current().filter(|caller| caller.method == Method::ListImages).map(|_| all.clone());
    move |image| {
        let is_listed = |all: &View| {
            tenant.as_ref().is_some_and(|id| !id.is_empty() && *id == image.owner)
                || !(image.hidden || image.retired || image_versions::is_superseded(all, image))
        };
        image::is_offered(image, tenant.as_ref().unwrap_or(&image.owner))
            && listed.as_ref().is_none_or(is_listed)
    }
}

/// The part of the world that the caller may see. `None` means all of it.
pub(in crate::api) fn world(world: &World) -> Option<World> {
    let tenant = scope()?;
    let ids = match &tenant.only {
        Some((id, _)) => [id.clone()].into(),
        None => world.labelled(&format!("{TENANT_LABEL}={}", tenant.tenant)),
    };
    let rows = ids.iter().filter_map(|id| world.domains.get(id));
    let own: Vec<&Versioned<DomainRecord>> = rows.filter(|row| owns(&tenant, &row.value)).collect();
    let snapshots = own.iter().flat_map(|row| world.snapshots_of(&row.value));
    let snapshots = snapshots.filter(|row| !row.value.transferred);
    let mut seen = world.clone();
    seen.whole = Some(Arc::new(world.clone()));
    seen.snapshots = snapshots.map(|row| (row.value.id.clone(), row.clone())).collect();
    seen.domains = own.iter().map(|row| (row.value.id(), (*row).clone())).collect();
    // Reads find images in the view, and so avoid this scan.
    let offered =
        world.images.iter().filter(|(_, row)| image::is_offered(&row.value, &tenant.tenant));
    seen.images = match current().is_some_and(|caller| is_read(caller.method)) {
        true => Rows::default(),
        false => offered.map(|(id, row)| (id.clone(), row.clone())).collect(),
    };
    Some(seen)
}

pub(in crate::api) fn cluster_snapshot(cluster: ClusterSnapshot) -> ClusterSnapshot {
    match world(&cluster.world) {
        Some(world) => {
            ClusterSnapshot { world, view: view(cluster.view), observed: cluster.observed }
        }
        None => cluster,
    }
}

/// The error that ends a tenant's stream once its domain is reassigned, suspended, terminated or
/// deleted.
pub(in crate::api) fn lost(caller: &Caller, all: &View) -> Option<Status> {
    let (tenant, stored) = (scope_of(caller)?, caller.held.get()?);
    let row = all.get::<DomainRecord>(stored.id.as_str());
    match row.filter(|row| row.value.uid == stored.uid && owns(&tenant, &row.value)) {
        Some(row) => workflows::check_in_service(&row.value).err().map(Status::from),
        None => Some(Refusal::NotFound { name: stored.id.name() }.into()),
    }
}

/// The row key for a request id. Each tenant has its own namespace.
pub(in crate::api) fn request_key(request_id: &str) -> String {
    let request_id = request_id.to_ascii_lowercase();
    match tenant() {
        Some(tenant) if !request_id.is_empty() => format!("{tenant}/{request_id}"),
        _ => request_id,
    }
}

/// Rejects ids outside the tenant's namespace: a conflict would reveal another tenant's snapshot.
pub(in crate::api) fn check_snapshot(id: &SnapshotId) -> Result<(), Refusal> {
    let Some(tenant) = tenant() else { return Ok(()) };
    let prefix = format!("{tenant}{SEPARATOR}");
    if id.as_str().starts_with(&prefix) {
        return Ok(());
    }
    let expected =
        format!("snapshots/{prefix}… (a tenant's snapshot names start with the tenant id)");
    Err(invalid("name", &id.name(), &expected))
}

/// Rejects filters on fields that are hidden from tenants.
pub(in crate::api) fn check_filter(field: &str, is_set: bool) -> Result<(), Refusal> {
    match is_set && tenant().is_some() {
        true => Err(invalid(field, "a filter", "no filter when using a tenant token")),
        false => Ok(()),
    }
}
