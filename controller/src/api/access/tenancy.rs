//! A tenant sees its own domains and nothing else.
//!
//! A domain is the tenant's whom its label `tenant` names. Calls with a tenant's token are served from a [`View`] and
//! a [`World`] that lack the other domains, their snapshots and operations, and others' private images. So a name of
//! another tenant is missing in the same way as one that nobody has. Errors are reworded here to name nothing else;
//! [`redact`](super::redact) selects the fields of responses.

use std::collections::HashMap;
use std::sync::Arc;

use drover_proto::v1::{Plan, Role};
use drover_types::{DomainId, SnapshotId};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::caller::{Caller, Identity, current, role};
use super::rights::is_read;
use crate::api::errors::{ERROR_DOMAIN, invalid, with};
use crate::api::guest::STOPPED_HINT;
use crate::model::{
    DomainRecord, ImageRecord, OperationRecord, Rows, SnapshotRecord, TENANT_LABEL, World,
    domain_id, tenant_of,
};
use crate::session::Picture;
use crate::store::{Table, Txn, Versioned, View, Write};
use crate::workflows::billing::contract;
use crate::workflows::{Refusal, image};

/// Behind a tenant's id in the ids of its snapshots. No tenant's id has it, so that two tenants never want the same.
pub(in crate::api) const SEPARATOR: &str = "--";

/// What a tenant's token reaches.
struct Scope {
    tenant: String,
    /// Of a console link: the one domain, and its uid.
    only: Option<(DomainId, String)>,
}

fn scope_of(caller: &Caller) -> Option<Scope> {
    match &caller.identity {
        Identity::Token(token) if token.role() == Role::Tenant => {
            Some(Scope { tenant: token.tenant.clone(), only: None })
        }
        Identity::Console(link) => {
            let only = Some((DomainId::trusted(&link.domain), link.domain_uid.clone()));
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

fn owns(scope: &Scope, domain: &DomainRecord) -> bool {
    // A token without a tenant would own what has none.
    let is_reached =
        scope.only.as_ref().map_or(!scope.tenant.is_empty(), |(_, uid)| *uid == domain.uid);
    is_reached && tenant_of(domain) == scope.tenant
}

/// A tenant may look at a domain that is suspended or terminated, and nothing more.
pub(in crate::api) fn check_in_service(domain: &DomainRecord) -> Result<(), Refusal> {
    if is_tenant() { contract::check_in_service(domain) } else { Ok(()) }
}

/// The same for each domain whose row, volumes or snapshots a transaction writes or deletes.
pub(in crate::api) fn check_change(world: &World, txn: &Txn) -> Result<(), Refusal> {
    if !is_tenant() {
        return Ok(());
    }
    for write in txn.writes() {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = write;
        let is = |other: Table| *table == other.number();
        let id = match key {
            id if is(Table::Domains) => Some(id),
            id if is(Table::Volumes) => world.volumes.get(id).map(|row| &row.value.domain),
            id if is(Table::Snapshots) => world.snapshots.get(id).map(|row| &row.value.domain),
            _ => None,
        };
        if let Some(row) = id.and_then(|id| world.domains.get(&DomainId::trusted(id))) {
            contract::check_in_service(&row.value)?;
        }
        if matches!(write, Write::Delete { .. })
            && is(Table::Snapshots)
            && is_for_provider_backup(key)
        {
            let message =
                format!("snapshots/{key} belongs to a backup by the provider, who deletes it");
            return Err(Refusal::Forbidden { field: "name".into(), message });
        }
    }
    Ok(())
}

/// Whether a snapshot is the temporary one of `vpsctl backup create`, run by staff.
pub(in crate::api) fn is_for_provider_backup(snapshot: &str) -> bool {
    snapshot.strip_prefix("backup-").is_some_and(|id| uuid::Uuid::try_parse(id).is_ok())
}

/// Refuses a tenant one more of something than its domain's plan allows. The provider's own do not need the plan.
pub(in crate::api) fn check_plan(
    world: &World,
    domain: &DomainRecord,
    what: &str,
    limit: fn(&Plan) -> Option<u32>,
    held: u64,
) -> Result<(), Refusal> {
    match world.sales.plan_of(domain).and_then(limit) {
        Some(limit) if is_tenant() && held >= limit.into() => {
            let subject = domain_id(domain).name();
            Err(Refusal::Quota {
                message: format!("the plan of {subject} allows no more {what} than {limit}"),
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
        let is_offered = |row: ImageRecord| image::is_offered(&row, &row.owner);
        return view.only(Arc::new(move |table, row| {
            table != Table::Images.number() || is_offered(row.read::<ImageRecord>().value)
        }));
    }
    let Some(tenant) = scope() else { return view };
    let (all, tenant_id) = (view.clone(), tenant.tenant.clone());
    let own =
        move |id: &str| all.get::<DomainRecord>(id).filter(|domain| owns(&tenant, &domain.value));
    view.only(Arc::new(move |table, row| match table {
        _ if table == Table::Domains.number() => {
            own(&row.read::<DomainRecord>().value.id).is_some()
        }
        _ if table == Table::Snapshots.number() => {
            let snapshot = row.read::<SnapshotRecord>().value;
            own(&snapshot.domain).is_some_and(|domain| domain.value.uid == snapshot.domain_uid)
        }
        _ if table == Table::Operations.number() => {
            let operation = row.read::<OperationRecord>();
            let target = operation.value.target.strip_prefix("domains/");
            // One of an earlier domain of this name is none of its own.
            target
                .and_then(&own)
                .is_some_and(|domain| operation.create_revision >= domain.create_revision)
        }
        _ if table == Table::Images.number() => {
            image::is_offered(&row.read::<ImageRecord>().value, &tenant_id)
        }
        // The calls that show other rows are not a tenant's.
        _ => true,
    }))
}

/// What decisions for the caller are made from. `None`: everything.
pub(in crate::api) fn world(world: &World) -> Option<World> {
    let tenant = scope()?;
    let ids = match &tenant.only {
        Some((id, _)) => [id.clone()].into(),
        None => world.labelled(&format!("{TENANT_LABEL}={}", tenant.tenant)),
    };
    let rows = ids.iter().filter_map(|id| world.domains.get(id));
    let own: Vec<&Versioned<DomainRecord>> = rows.filter(|row| owns(&tenant, &row.value)).collect();
    let snapshots = own.iter().flat_map(|row| world.snapshots_of(&row.value));
    let mut seen = world.clone();
    seen.snapshots = snapshots.map(|row| (row.value.id.clone(), row.clone())).collect();
    seen.domains = own.iter().map(|row| (domain_id(&row.value), (*row).clone())).collect();
    // Reads find images in the view, and so avoid this scan.
    let offered =
        world.images.iter().filter(|(_, row)| image::is_offered(&row.value, &tenant.tenant));
    seen.images = match current().is_some_and(|caller| is_read(caller.method)) {
        true => Rows::default(),
        false => offered.map(|(id, row)| (id.clone(), row.clone())).collect(),
    };
    Some(seen)
}

pub(in crate::api) fn picture(picture: Picture) -> Picture {
    match world(&picture.world) {
        Some(world) => Picture { world, view: view(picture.view), observed: picture.observed },
        None => picture,
    }
}

/// Why a stream that a tenant has open ends: its domain is another tenant's now, suspended, terminated or gone.
pub(super) fn lost(caller: &Caller, all: &View) -> Option<Status> {
    let (tenant, held) = (scope_of(caller)?, caller.held.get()?);
    let row = all.get::<DomainRecord>(held.id.as_str());
    match row.filter(|row| row.value.uid == held.uid && owns(&tenant, &row.value)) {
        Some(row) => contract::check_in_service(&row.value).err().map(Status::from),
        None => Some(Refusal::NotFound { name: held.id.name() }.into()),
    }
}

/// The key of a request's row: one tenant's request ids say nothing to another one.
pub(in crate::api) fn request_key(request_id: &str) -> String {
    let request_id = request_id.to_ascii_lowercase();
    match tenant() {
        Some(tenant) if !request_id.is_empty() => format!("{tenant}/{request_id}"),
        _ => request_id,
    }
}

/// Refuses an id that another tenant's snapshot may have: the answer would tell of it.
pub(in crate::api) fn check_snapshot(id: &SnapshotId) -> Result<(), Refusal> {
    let Some(tenant) = tenant() else { return Ok(()) };
    let prefix = format!("{tenant}{SEPARATOR}");
    if id.as_str().starts_with(&prefix) {
        return Ok(());
    }
    let expected = format!("snapshots/{prefix}…: a tenant's snapshots begin with its own id");
    Err(invalid("name", &id.name(), &expected))
}

/// Refuses filters by what tenants are not shown.
pub(in crate::api) fn check_filter(field: &str, is_set: bool) -> Result<(), Refusal> {
    match is_set && tenant().is_some() {
        true => Err(invalid(field, "a filter", "none with a tenant's token")),
        false => Ok(()),
    }
}

/// The error that a tenant or billing gets in place of a response with these headers. `None`: it gets the response.
pub(super) fn refusal(caller: &Caller, headers: &HeaderMap) -> Option<Status> {
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)?;
    match caller.identity.role()? {
        Role::Tenant => Some(reworded(&status)),
        Role::Billing if status.get_details_error_info()?.reason == "NO_ROOM" => {
            // Nodes and their free capacity follow the colon.
            let summary = status.message().split(": ").next().unwrap_or_default();
            let message = format!("{summary}: ask an operator to check the nodes' capacity");
            Some(with(status.code(), message, "NO_ROOM", ErrorDetails::new()))
        }
        _ => None,
    }
}

/// The same for an error at the end of a stream.
pub(super) fn trailers(caller: &Caller, trailers: HeaderMap) -> HeaderMap {
    let status = Status::from_header_map(&trailers).filter(|status| status.code() != Code::Ok);
    let (Some(_), Some(status)) = (scope_of(caller), status) else { return trailers };
    let mut reworded_trailers = HeaderMap::new();
    match reworded(&status).add_header(&mut reworded_trailers) {
        Ok(()) => reworded_trailers,
        Err(_) => HeaderMap::new(),
    }
}

/// Keeps the code, the reason and the tenant's own words; says nothing of nodes, room or others.
fn reworded(status: &Status) -> Status {
    let given = status.get_error_details();
    let reason = given.error_info().map(|info| info.reason.clone()).unwrap_or_default();
    let is_own = |name: &&String| name.starts_with("domains/") || name.starts_with("snapshots/");
    let resource = given.resource_info().map(|info| &info.resource_name);
    let violations = given.precondition_failure().map(|failure| &failure.violations);
    let subject = violations.and_then(|all| all.first()).map(|violation| &violation.subject);
    let name = resource.or(subject).filter(is_own).map_or("this", String::as_str);
    let is_named = matches!(status.code(), Code::NotFound)
        && resource
            .is_some_and(|name| !name.starts_with("nodes/") && !name.starts_with("volumes/"));
    if is_named || matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated) {
        return status.clone();
    }
    let message = match (status.code(), reason.as_str()) {
        (Code::PermissionDenied, _)
        | (_, "SUSPENDED" | "TERMINATED" | "QUOTA_EXCEEDED" | "TOO_MANY_STREAMS") => {
            status.message().to_owned()
        }
        (_, "HISTORY_FULL") => "too many changes were made recently: ask the provider".to_owned(),
        (_, "DISKS_LEFT") => format!(
            "the disks of {name} were lost with their host: restore a snapshot or reinstall it"
        ),
        (_, "NO_CLOUD_INIT" | "TOO_MANY_USERS") => status.message().to_owned(),
        (_, "AGENT_TOO_OLD") => format!("{name} does not support this yet: ask the provider"),
        (_, "NO_GUEST_AGENT") => {
            "no guest agent responds: install qemu-guest-agent or, to set a password, allow a restart"
                .to_owned()
        }
        (_, "WRONG_STATE") if status.message().contains(STOPPED_HINT) => {
            format!("{name} is not running: {STOPPED_HINT}")
        }
        (_, "SAVED") => format!("{name} is saved: start it, then stop it"),
        (_, "NODE_LOST" | "POOL_CLOSED" | "CLUSTER_VERSION") => {
            format!("{name} does not allow this now: try again later, or ask the provider")
        }
        (_, "OPERATION_RUNNING") => format!("something works on {name}: try again when it is done"),
        (_, "NO_ROOM") => format!("there is no room for {name} now: ask the provider"),
        (Code::AlreadyExists, _) => format!("{name} exists already"),
        (Code::FailedPrecondition, reason) if name != "this" && !reason.is_empty() => {
            format!("{name} does not allow this now ({reason}): look at its state")
        }
        (Code::FailedPrecondition | Code::Unavailable | Code::Aborted, _) => {
            "this cannot be done now: try again".to_owned()
        }
        (Code::DeadlineExceeded, _) => format!("{name} did not answer in time"),
        _ => "this could not be done: ask the provider".to_owned(),
    };
    let details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, HashMap::new());
    Status::with_error_details(status.code(), message, details)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whatever a refusal says to staff, a tenant's names no node, address or figure.
    #[test]
    fn refusals_are_reworded() {
        let secret = "nodes/host7 at 10.0.0.7 has 12 domains";
        let refuse = |reason| Refusal::Precondition {
            subject: "domains/web".into(),
            reason,
            message: secret.into(),
        };
        let gone = Refusal::NotFound { name: "nodes/host7".into() };
        for status in [
            Status::from(refuse("NODE_LOST")),
            Status::from(refuse("WRONG_STATE")),
            Status::from(gone),
            Status::unavailable(secret),
            Status::deadline_exceeded(secret),
            Status::internal(secret),
            Status::failed_precondition(secret),
        ] {
            let told = reworded(&status);
            assert_eq!(told.code(), status.code());
            let all = format!("{told:?} {:?}", told.get_error_details());
            assert!(!all.contains("host7") && !all.contains("10.0.0.7"), "{all}");
            assert!(!told.message().is_empty());
        }
        let own = Status::from(Refusal::NotFound { name: "domains/web".into() });
        assert_eq!(reworded(&own).message(), "there is no domains/web");
    }

    #[test]
    fn the_hint_for_a_stopped_domain_is_kept() {
        let refusal = Refusal::Precondition {
            subject: "domains/web".into(),
            reason: "WRONG_STATE",
            message: format!("domains/web is STOPPED; {STOPPED_HINT}"),
        };
        assert!(reworded(&refusal.into()).message().contains("--allow-restart"));
    }
}
