//! Checks that requests share: the resource exists, is as the caller saw it, and no operation holds
//! it.

use drover_proto::v1::DomainState;

use super::cancel::{is_cancellable, target};
use super::context::Context;
use super::refusal::Refusal;
use crate::model::{DomainRecord, NodeRecord};
use crate::store::Versioned;
use drover_types::{DomainId, NodeId, OperationId};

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

/// A node's row, if there is such a node.
pub(crate) fn known_node<'a>(
    cx: &Context<'a>,
    id: &NodeId,
) -> Result<&'a Versioned<NodeRecord>, Refusal> {
    cx.world.nodes.get(id).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// A domain's row, if there is such a domain.
pub(crate) fn known_domain<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    cx.world.domains.get(id).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// A domain's row, if no operation holds the domain.
pub(super) fn free_domain<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    let row = known_domain(cx, id)?;
    if row.value.operation.is_empty() {
        return Ok(row);
    }
    Err(busy(cx, id.name(), &row.value.operation))
}

/// The refusal for a resource that an operation holds. It says whether a cancel would be accepted.
pub(super) fn busy(cx: &Context<'_>, name: String, operation: &str) -> Refusal {
    let held = cx.world.operation(&OperationId::trusted(operation));
    let cancellable = held.is_some_and(|held| is_cancellable(held, target(cx, held)));
    Refusal::Busy { name, operation: operation.to_owned(), cancellable }
}

/// The next step for a request that needs an unreachable node.
pub(super) fn lost_node_hint(node: &str) -> String {
    format!(
        "wait until nodes/{node} is back or, if its host is off for good, run vpsctl node declare-dead {node} \
         --is-off {node}"
    )
}

/// The refusal for a domain whose state does not allow the request; `accepted` is what would.
pub(super) fn wrong_state(id: &DomainId, domain: &DomainRecord, accepted: &str) -> Refusal {
    let state = domain.state().as_str_name().trim_start_matches("DOMAIN_STATE_");
    // A domain in these states cannot be stopped, which is the step that most callers suggest.
    let accepted = match domain.state() {
        DomainState::Lost => &lost_node_hint(&domain.node),
        DomainState::Deleting => "it is too late for this",
        _ => accepted,
    };
    let why = match domain.state_reason.as_str() {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };
    Refusal::Precondition {
        subject: id.name(),
        reason: "WRONG_STATE",
        message: format!("{} is {state}{why}: {accepted}", id.name()),
    }
}
