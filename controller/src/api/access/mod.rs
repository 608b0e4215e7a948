//! Authentication and authorisation of API calls.
//!
//! These are the rules. `pipeline/gate.rs` and the handlers apply them.
//!
//! - [`rights`]: each method's roles, auditing and idempotency
//! - `bearer`: the token of a request
//! - `privileged`: values that only administrators and operators may set
//! - `redact`, `redact_errors`: the response fields and errors that each role receives
//! - `stream_limits`: limits on a tenant's concurrent streams
//! - `response_budget`: limits on the memory of unread responses
//! - `caller`: the caller of the current request
//! - `rate_limits`: call rates per token, and per address for the calls that need no token
//! - `sign_on`: one-time links to the web UI
//! - `audit_buffer`: audit entries that wait to be written
//! - `command`: the metadata of calls from the Hetzner-compatible API
//! - `ordering`: tenants that order for themselves
//! - `out_of_service`: suspended and terminated domains are read-only for their tenants
//! - `tenancy`: tenant separation
//! - `tenant_images`: a tenant's own images
//! - `tenant_networks`: a tenant's own networks and floating addresses

mod admin;
pub(super) mod audit_buffer;
pub(super) mod bearer;
pub(super) mod caller;
pub(crate) mod command;
pub(super) mod ordering;
mod out_of_service;
pub(super) mod privileged;
mod rate_limits;
pub(super) mod redact;
pub(super) mod redact_errors;
pub(super) mod refusals;
mod response_budget;
pub mod rights;
pub(super) mod sign_on;
mod stream_limits;
pub(super) mod tenancy;
pub(super) mod tenant_images;
pub(super) mod tenant_networks;

pub(super) use self::admin::admin_token;
pub use self::admin::take_admin_token;
pub use self::bearer::{TOKEN_PREFIX, hash};
pub(super) use self::rate_limits::{RateLimits, limited};
pub(super) use self::response_budget::ResponseBudget;
pub(crate) use self::response_budget::{Reservation, Share};
pub(super) use self::stream_limits::{Permit, StreamLimits};
