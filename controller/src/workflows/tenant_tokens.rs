//! The API tokens that tenants create for themselves.
//!
//! Such a token is never more powerful than the one that created it. It inherits that token's
//! expiry, rate limit and `origin`, and all tokens with one origin share the rate limit. The tenant's
//! row lists them, so that listing them does not scan the tokens of all tenants.

use drover_types::TenantId;

use super::base::checks::known_tenant;
use super::base::context::Context;
use super::base::refusal::Refusal;
use super::tokens::{self, NewToken, Rotation, Validity, validity};
use crate::model::{TenantRecord, TokenRecord};
use crate::store::{Txn, Versioned, View};

/// The maximum number of rows per tenant. A new token displaces the oldest invalid one.
const TOKENS_MAX: usize = 16;

/// The tokens that the tenant has created, oldest first.
#[must_use]
pub fn list(view: &View, tenant: &TenantId) -> Vec<Versioned<TokenRecord>> {
    let row = view.get::<TenantRecord>(tenant.as_str());
    let hashes = row.map(|row| row.value.token_hashes).unwrap_or_default();
    hashes.iter().filter_map(|hash| view.get(hash)).collect()
}

/// Whether the token was created in the session of a sign-on link, or descends from such a token.
#[must_use]
pub fn descends_from_link(token: &TokenRecord) -> bool {
    token.origin.starts_with("tenants/")
}

/// Creates a token. `parent` is the caller's token, or `None` in the session of a sign-on link.
///
/// # Errors
/// The tenant does not exist or has too many valid tokens, or a valid token has this id.
pub fn create(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    parent: Option<&TokenRecord>,
    new: &NewToken,
) -> Result<(Txn, TokenRecord), Refusal> {
    let owner = known_tenant(cx.world, tenant)?;
    let (txn, mut record) = new.record(cx, view)?;
    let mut txn = txn.unchanged(owner);
    inherit(&mut record, tenant, parent);
    let mut stored: Vec<_> = list(view, tenant).into_iter().map(|row| row.value).collect();
    if let Some(hash) = tokens::replaced(cx, view, &new.id)? {
        stored.retain(|token| token.hash != hash);
        txn = txn.delete::<TokenRecord>(hash);
    }
    if stored.len() >= TOKENS_MAX {
        let ended = stored.iter().position(|token| validity(token, cx.now) != Validity::Valid);
        let ended = ended.ok_or_else(|| Refusal::Quota {
            subject: tenant.name(),
            message: format!("an account can have {TOKENS_MAX} API tokens: revoke one first"),
        })?;
        txn = txn.delete::<TokenRecord>(stored.remove(ended).hash);
    }
    let token_hashes =
        stored.into_iter().map(|token| token.hash).chain([new.hash.clone()]).collect();
    let txn = txn.put(&record).put(&TenantRecord { token_hashes, ..owner.value.clone() });
    Ok((txn, record))
}

/// Rotates a token that the tenant has created. It gets the limits of a token that `parent` creates.
///
/// # Errors
/// The token is revoked, or `parent` descends from it.
pub fn rotate(
    cx: &Context<'_>,
    view: &View,
    row: &Versioned<TokenRecord>,
    parent: Option<&TokenRecord>,
    rotation: &Rotation,
) -> Result<(Txn, TokenRecord), Refusal> {
    let tenant = TenantId::trusted(&row.value.tenant);
    let owner = known_tenant(cx.world, &tenant)?;
    let (txn, mut record) = tokens::successor(cx, view, row, rotation)?;
    inherit(&mut record, &tenant, parent);
    let mut listed = owner.value.clone();
    for hash in listed.token_hashes.iter_mut().filter(|hash| **hash == row.value.hash) {
        hash.clone_from(&record.hash);
    }
    Ok((Txn::new().put(&record).and(txn).unchanged(owner).put(&listed), record))
}

fn inherit(token: &mut TokenRecord, tenant: &TenantId, parent: Option<&TokenRecord>) {
    let Some(parent) = parent else {
        (token.origin, token.calls_per_second) = (tenant.name(), 0);
        return;
    };
    token.origin = origin(parent).to_owned();
    token.calls_per_second = parent.calls_per_second;
    let ends_in_time = (1..=parent.expire_clock_ms).contains(&token.expire_clock_ms);
    if parent.expire_clock_ms != 0 && !ends_in_time {
        (token.expire_clock_ms, token.expire_time) = (parent.expire_clock_ms, parent.expire_time);
    }
}

/// The key of the rate limit that a token shares with those that a tenant has created with it.
#[must_use]
pub fn origin(token: &TokenRecord) -> &str {
    if token.origin.is_empty() { tokens::identity(token) } else { &token.origin }
}
