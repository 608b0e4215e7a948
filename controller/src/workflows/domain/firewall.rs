//! Changes the part of a domain's firewall that belongs to its owner.

use drover_proto::v1::{DomainSpec, Firewall};
use drover_types::DomainId;

use super::update::{Fields, update_domain};
use crate::model::ResourceRow;
use crate::store::Txn;
use crate::workflows::base::checks::{check_resource_etag, known_domain};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Takes the default actions and the rules from the validated `given`. Every other setting is the
/// provider's, and stays as it is.
///
/// # Errors
/// The domain does not exist, the etag is stale, or a controller is too old.
pub fn set_firewall(
    cx: &Context<'_>,
    id: &DomainId,
    given: &Firewall,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = known_domain(cx, id)?;
    check_resource_etag(&ResourceRow::Domain(row), etag)?;
    let stored = row.value.spec.as_ref().and_then(|spec| spec.firewall.clone());
    let firewall = Firewall {
        incoming: given.incoming,
        outgoing: given.outgoing,
        rules: given.rules.clone(),
        ..stored.unwrap_or_default()
    };
    let spec = DomainSpec { firewall: Some(firewall), ..DomainSpec::default() };
    update_domain(cx, id, &spec, Fields { firewall: true, ..Fields::default() }, "")
}
