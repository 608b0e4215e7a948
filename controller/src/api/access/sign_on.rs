//! Single sign-on for billing systems: one-time links that open one domain, or all resources of a
//! tenant, in the web UI.
//!
//! The link's secret is exchanged for a token with the tenant's permissions. Both become invalid
//! together with the token that created the link.

use drover_proto::Method;
use tonic::Status;

use super::caller::Identity;
use super::refusals;
use super::rights::declaration;
use crate::model::{ConsoleRecord, TokenRecord};
use crate::store::View;
use crate::workflows::Now;
use crate::workflows::tenant_tokens::descends_from_link;
use crate::workflows::tokens::{Validity, validity};

pub(in crate::api) fn is_valid(view: &View, link: &ConsoleRecord, now: Now) -> bool {
    let maker = view.get::<TokenRecord>(&link.made_by);
    let may = link.made_by.is_empty()
        || maker.is_some_and(|row| validity(&row.value, now) == Validity::Valid);
    may && now.clock_ms < link.expire_clock_ms
}

/// The link's domain as `domains/{id}`; empty for a link to a whole tenant.
pub(in crate::api) fn domain_name(link: &ConsoleRecord) -> String {
    if link.domain.is_empty() { String::new() } else { link.domain_id().name() }
}

/// The error for a call that a tenant may make, but not through this sign-on link.
pub(in crate::api) fn restriction(identity: &Identity, method: Method) -> Option<Status> {
    match (identity, method) {
        // Otherwise a session could extend itself indefinitely.
        (Identity::Console(_), Method::CreateConsoleLink) => Some(refusals::link_from_link()),
        // Billing can redeem its own links, and must not download disks with them.
        (Identity::Console(_), Method::ReadSnapshot) => Some(refusals::backup_from_link()),
        (Identity::Token(token), Method::ReadSnapshot) if descends_from_link(token) => {
            Some(refusals::backup_from_link())
        }
        (Identity::Console(link), _)
            if !link.domain.is_empty() && declaration(method).is_account_wide =>
        {
            Some(refusals::beyond_link(method))
        }
        _ => None,
    }
}
