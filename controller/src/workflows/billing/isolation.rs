//! Isolation of a domain from all networks, in response to abuse.
//!
//! Like suspension, it is a state of the contract and not an operation, so it can be set whatever
//! the domain is doing. The domain's desired state includes it on every node. The scheduler excludes
//! nodes with agents that are too old to enforce isolation.
//!
//! Those agents can block only new connections, which would be mistaken for isolation.

use drover_proto::v1::{Contract, Isolation};
use drover_types::{DomainId, Reason};

use super::contract::change;
use crate::model::{AgentFeature, DomainRecord};
use crate::store::Txn;
use crate::workflows::base::checks::known_domain;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

/// Isolates a domain, or updates the reason of its isolation.
///
/// # Errors
/// The domain does not exist or is being deleted, or its node's agent is too old.
pub fn isolate(cx: &Context<'_>, id: &DomainId, reason: &str) -> Result<(Txn, Contract), Refusal> {
    let (txn, contract) = change(cx, id, Reason::DomainIsolated, |domain| {
        let stored = &mut domain.contract.get_or_insert_default().isolation;
        let time =
            stored.as_ref().map_or_else(|| Some(timestamp(cx.now.wall_ms)), |stored| stored.time);
        *stored = Some(Isolation { reason: reason.to_owned(), time });
        reason.to_owned()
    })?;
    check_agents(cx, id, &known_domain(cx, id)?.value)?;
    Ok((txn, contract))
}

/// Ends a domain's isolation, if any.
///
/// # Errors
/// The domain does not exist, or is being deleted.
pub fn end(cx: &Context<'_>, id: &DomainId) -> Result<(Txn, Contract), Refusal> {
    change(cx, id, Reason::DomainIsolationEnded, |domain| {
        let stored = domain.contract.as_mut().and_then(|contract| contract.isolation.take());
        format!("isolation ended; its reason was: {}", stored.unwrap_or_default().reason)
    })
}

/// An older agent could only block new connections, which staff would mistake for isolation.
fn check_agents(cx: &Context<'_>, id: &DomainId, domain: &DomainRecord) -> Result<(), Refusal> {
    let ends = domain.migration.iter().flat_map(|migration| [&migration.from, &migration.to]);
    let mut nodes = ends.chain([&domain.node]).filter_map(|node| cx.node(node));
    let Some(old) = nodes.find(|row| !AgentFeature::Isolation.is_on(&row.value)) else {
        return Ok(());
    };
    let subject = old.value.name();
    let message = format!(
        "the agent of {subject} cannot isolate {}: upgrade it, migrate the domain to an upgraded \
         node, or suspend the domain",
        id.name()
    );
    Err(Refusal::precondition(subject, Reason::AgentTooOld, message))
}
