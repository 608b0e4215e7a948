//! Common request checks: the resource exists, its etag matches, and its state allows the request.

use drover_proto::v1::DomainState;
use drover_types::{DomainId, NodeId, OperationId, Reason, TenantId};

use super::cancel::{is_cancellable, target};
use super::context::Context;
use super::refusal::Refusal;
use crate::model::{
    DomainRecord, HASHED_ETAG_PREFIX, NodeRecord, ResourceRow, TenantRecord, World,
    is_out_of_service,
};
use crate::store::Versioned;

/// The etag of a row.
#[must_use]
pub fn etag(mod_revision: u64) -> String {
    format!("{mod_revision:x}")
}

/// Refuses an etag that is not the row's. An empty one is accepted.
pub(crate) fn check_etag(name: &str, given: &str, mod_revision: u64) -> Result<(), Refusal> {
    let etag = etag(mod_revision);
    if given.is_empty() || given == etag {
        return Ok(());
    }
    Err(Refusal::Changed { name: name.to_owned(), given: given.to_owned(), etag })
}

/// Like [`check_etag`], but also accepts the etag that tenants get.
pub(crate) fn check_resource_etag(resource: &ResourceRow<'_>, given: &str) -> Result<(), Refusal> {
    if !given.starts_with(HASHED_ETAG_PREFIX) {
        return check_etag(&resource.name(), given, resource.mod_revision());
    }
    match resource.hashed_etag() {
        etag if etag == given => Ok(()),
        etag => Err(Refusal::Changed { name: resource.name(), given: given.to_owned(), etag }),
    }
}

/// Looks up a node, or returns `NotFound`.
pub(crate) fn known_node<'a>(
    cx: &Context<'a>,
    id: &NodeId,
) -> Result<&'a Versioned<NodeRecord>, Refusal> {
    cx.world.nodes.get(id).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Looks up a domain, or returns `NotFound`.
pub(crate) fn known_domain<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    cx.world.domains.get(id).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Looks up a domain, and returns `Busy` if an operation is in progress on it.
pub(crate) fn require_idle_domain<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    let row = known_domain(cx, id)?;
    if row.value.operation.is_empty() {
        return Ok(row);
    }
    Err(busy(cx, id.name(), &row.value.operation))
}

/// The error for a resource that an operation holds, including whether that can be cancelled.
pub(crate) fn busy(cx: &Context<'_>, name: String, operation: &str) -> Refusal {
    let stored = cx.world.operation(&OperationId::trusted(operation));
    let cancellable = stored.is_some_and(|stored| is_cancellable(stored, target(cx, stored)));
    Refusal::Busy { name, operation: operation.to_owned(), cancellable }
}

/// The next step for a request that needs an unreachable node.
pub(crate) fn lost_node_hint(node: &str) -> String {
    format!(
        "wait until nodes/{node} is reachable or, if it is permanently powered off, run vpsctl \
         node declare-dead {node} --is-off {node}"
    )
}

/// The error for a domain whose state does not allow the request. `accepted` describes the remedy.
pub(crate) fn wrong_state(id: &DomainId, domain: &DomainRecord, accepted: &str) -> Refusal {
    let state = domain.state().as_str_name().trim_start_matches("DOMAIN_STATE_");
    // A domain in these states cannot be stopped, which is the step that most callers suggest.
    let accepted = match domain.state() {
        DomainState::Lost => &lost_node_hint(&domain.node),
        DomainState::Deleting => "a domain that is being deleted cannot be changed",
        _ => accepted,
    };
    let why = match domain.state_reason.as_str() {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };
    Refusal::precondition(
        id.name(),
        Reason::WrongState,
        format!("{} is {state}{why}: {accepted}", id.name()),
    )
}

/// Like [`wrong_state`], with a remedy that tenants can apply. They do not get the state's reason.
pub(crate) fn must_stop(id: &DomainId, domain: &DomainRecord, remedy: &str) -> Refusal {
    let refusal = wrong_state(id, domain, remedy);
    if matches!(domain.state(), DomainState::Lost | DomainState::Deleting) {
        return refusal;
    }
    let state = domain.state().as_str_name().trim_start_matches("DOMAIN_STATE_");
    refusal.for_tenants(format!("{} is {state}: {remedy}", id.name()))
}

/// Refuses a domain that is suspended or terminated.
///
/// # Errors
/// The domain is suspended or terminated.
pub fn check_in_service(domain: &DomainRecord) -> Result<(), Refusal> {
    let Some(contract) = domain.contract.as_ref().filter(|_| is_out_of_service(domain)) else {
        return Ok(());
    };
    let subject = domain.id().name();
    let (reason, message) = match &contract.suspension {
        Some(stored) if contract.terminate_time.is_none() => (
            Reason::Suspended,
            format!("{subject} is suspended ({}): billing must unsuspend it first", stored.reason),
        ),
        _ => (
            Reason::Terminated,
            format!("{subject} is terminated: billing must undo the termination first"),
        ),
    };
    Err(Refusal::precondition(subject, reason, message))
}

/// Refuses a domain whose disks are incomplete because it is being imported.
pub(crate) fn check_not_importing(domain: &DomainRecord) -> Result<(), Refusal> {
    if !crate::model::is_importing(domain) {
        return Ok(());
    }
    let subject = domain.id().name();
    let message = format!(
        "{subject} is being imported: finish the import (run vpsctl domain import again), or \
         delete the domain"
    );
    Err(Refusal::precondition(subject, Reason::WrongState, message))
}

/// Looks up a tenant.
///
/// # Errors
/// Returns `NotFound` if the tenant does not exist.
pub fn known_tenant<'a>(
    world: &'a World,
    id: &TenantId,
) -> Result<&'a Versioned<TenantRecord>, Refusal> {
    world.sales.tenants.get(id.as_str()).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Checks that the domain's node, and the destination of its migration, can run this specification.
pub(crate) fn require_hardware(cx: &Context<'_>, domain: &DomainRecord) -> Result<(), Refusal> {
    let needs = crate::model::HardwareNeeds::of_settings(domain);
    let nodes = domain.migration.iter().map(|migration| &migration.to).chain([&domain.node]);
    for node in nodes.filter_map(|node| cx.node(node)) {
        let id = node.value.id();
        if let Some(why) =
            needs.unmet_by(&node.value, cx.observed.nodes.get(&id).map(AsRef::as_ref))
        {
            let message = format!("{}: {why}", id.name());
            let refusal = Refusal::precondition(id.name(), Reason::WrongState, message);
            return Err(refusal.for_tenants(
                "the server's host does not support this yet: ask the provider".into(),
            ));
        }
    }
    Ok(())
}
