//! Creation, lookup, rotation and revocation of API tokens.
//!
//! Tokens have their own table, which older controllers replicate without interpreting it. Until
//! TLS is required, such a controller accepts calls without a token; afterwards it cannot be a
//! member. Tokens therefore need no version gate unless they have a custom rate limit.
//!
//! The table also holds the [sessions](super::sessions) of staff and the
//! [tokens that tenants create](super::tenant_tokens). Both have limits of their own.
//!
//! Only a revocation passes to a token's descendants. Expiry and the end of a session do not: a billing
//! token outlives the session that created it, and customers' tokens outlive the billing token.

mod lineage;
mod revocation;
mod rotation;
#[cfg(test)]
mod tests;

use drover_proto::v1::Role;
use drover_types::{Reason, TenantId, TokenId};
use prost_types::Timestamp;

use self::lineage::Lineage;
pub use self::lineage::{descendants, identity, maker};
pub use self::revocation::{Revoked, revoke};
pub(super) use self::rotation::successor;
pub use self::rotation::{Rotation, rotate};
use super::Now;
use super::base::context::Context;
use super::base::refusal::Refusal;
use super::base::time::timestamp;
use crate::model::{CLUSTER_KEY, TokenRecord};
use crate::store::{Txn, Versioned, View};

/// The maximum number of tokens created by staff, including expired and revoked ones.
pub const TOKENS_MAX: usize = 10_000;
/// How long a token that expired or was revoked is still listed.
const KEPT_MS: i64 = 30 * 24 * 3_600_000;
/// How long an ended session is kept, so that its browser gets a specific error.
const SESSION_KEPT_MS: i64 = 3_600_000;

/// The parameters of a new token.
#[derive(Clone, Debug)]
pub struct NewToken {
    /// Its id.
    pub id: TokenId,
    /// SHA-256 of the token, in hexadecimal.
    pub hash: String,
    /// Its role.
    pub role: Role,
    /// Its tenant; only with [`Role::Tenant`].
    pub tenant: Option<TenantId>,
    /// The time until expiry, if any.
    pub lifetime_ms: Option<i64>,
    /// The rate limit; 0 selects the role's default.
    pub calls_per_second: u32,
    /// A tenant can order with it.
    pub may_order: bool,
    /// The person or token that creates it.
    pub creator: String,
    /// The hash of the caller's token, or of the token behind its sign-on link; empty without one.
    pub made_by: String,
}

impl NewToken {
    /// The token's row, and the guards under which it may be written.
    pub(super) fn record(
        &self,
        cx: &Context<'_>,
        view: &View,
    ) -> Result<(Txn, TokenRecord), Refusal> {
        let mut txn = Txn::new().term_is(cx.term).absent::<TokenRecord>(&self.hash);
        let mut ancestors = Vec::new();
        if let Some(maker) = maker(view, &self.made_by)? {
            // A concurrent revocation must not miss the new token.
            txn = txn.unchanged(&maker);
            ancestors = Lineage::load(view).below(&maker.value)?;
        }
        let (expire_time, expire_clock_ms) = expiry(cx, self.lifetime_ms);
        let record = TokenRecord {
            hash: self.hash.clone(),
            id: self.id.to_string(),
            role: self.role.into(),
            tenant: self.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
            create_time: Some(timestamp(cx.now.wall_ms)),
            expire_time,
            expire_clock_ms,
            ancestors,
            calls_per_second: self.calls_per_second,
            may_order: self.may_order,
            creator: self.creator.clone(),
            ..TokenRecord::default()
        };
        Ok((txn, record))
    }
}

/// The end of a lifetime that begins now, by the wall clock and the cluster clock.
fn expiry(cx: &Context<'_>, lifetime_ms: Option<i64>) -> (Option<Timestamp>, i64) {
    // 0 would mean that it does not expire.
    lifetime_ms.map_or((None, 0), |ms| {
        (
            Some(timestamp(cx.now.wall_ms.saturating_add(ms))),
            cx.clock_ms().saturating_add(ms).max(1),
        )
    })
}

/// Whether a token is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// The token is accepted.
    Valid,
    /// The token was revoked.
    Revoked,
    /// The token has expired.
    Expired,
}

/// Whether the token is accepted now. Either clock ends it: the cluster clock stands still while all
/// controllers are down, and the wall clock can be set back.
#[must_use]
pub fn validity(token: &TokenRecord, now: Now) -> Validity {
    let is_past = token.expire_time.is_some_and(|time| time.seconds < now.wall_ms / 1000);
    match token {
        token if token.revoke_time.is_some() => Validity::Revoked,
        token if is_past || token.expire_clock_ms != 0 && token.expire_clock_ms <= now.clock_ms => {
            Validity::Expired
        }
        _ => Validity::Valid,
    }
}

/// The cluster time at which the token expired or was revoked, if it is invalid.
fn ended_clock_ms(token: &TokenRecord, clock_ms: i64) -> Option<i64> {
    // A wrong wall clock must not delete a token.
    match validity(token, Now { clock_ms, wall_ms: 0, mono_ms: 0 }) {
        Validity::Valid => None,
        Validity::Revoked => Some(token.revoke_clock_ms),
        Validity::Expired => Some(token.expire_clock_ms),
    }
}

/// Whether the token has been invalid for long enough to be removed.
#[must_use]
pub fn is_obsolete(token: &TokenRecord, clock_ms: i64) -> bool {
    let kept_ms = if is_session(token) { SESSION_KEPT_MS } else { KEPT_MS };
    ended_clock_ms(token, clock_ms).is_some_and(|ended| clock_ms - ended > kept_ms)
}

/// The valid tokens of staff and billing systems that were used in the last 14 days, and expire in the
/// next 14. A token that was issued for less than four weeks is meant to expire.
pub(crate) fn expiring(view: &View, now: Now) -> Vec<TokenRecord> {
    const WARN_SECONDS: i64 = 14 * 86_400;
    let is_expiring = |token: &TokenRecord| {
        let [created, used, ends] = [token.create_time, token.last_use_time, token.expire_time];
        let (Some(created), Some(used), Some(ends)) = (created, used, ends) else { return false };
        let is_near = |seconds: i64| (seconds - now.wall_ms / 1000).abs() < WARN_SECONDS;
        ends.seconds - created.seconds >= 2 * WARN_SECONDS
            && is_near(used.seconds)
            && is_near(ends.seconds)
    };
    let tokens = view.all::<TokenRecord>().map(|row| row.value);
    let valid = tokens.filter(|token| validity(token, now) == Validity::Valid);
    valid.filter(|token| token.role() != Role::Tenant && is_expiring(token)).collect()
}

/// Whether the token is the session of a person who signed in through OpenID Connect.
#[must_use]
pub fn is_session(token: &TokenRecord) -> bool {
    !token.person.is_empty()
}

/// Finds a token by id with a linear scan. This is rare: authentication looks tokens up by hash.
#[must_use]
pub fn find(view: &View, id: &TokenId) -> Option<Versioned<TokenRecord>> {
    view.all::<TokenRecord>().find(|row| row.value.id == id.as_str())
}

/// The hash of the expired or revoked token that a new token with this id replaces.
///
/// The leader creates tokens serially, so the id needs no guard.
pub(super) fn replaced(
    cx: &Context<'_>,
    view: &View,
    id: &TokenId,
) -> Result<Option<String>, Refusal> {
    match find(view, id) {
        Some(stored) if validity(&stored.value, cx.now) == Validity::Valid => {
            Err(Refusal::AlreadyExists { name: id.name() })
        }
        stored => Ok(stored.map(|row| row.value.hash)),
    }
}

/// Creates a token, replacing an expired or revoked one with the same id.
///
/// # Errors
/// A valid token has this id, or the token limit is reached.
pub fn create(
    cx: &Context<'_>,
    view: &View,
    new: &NewToken,
) -> Result<(Txn, TokenRecord), Refusal> {
    let is_counted =
        |row: &Versioned<TokenRecord>| !is_session(&row.value) && row.value.origin.is_empty();
    let is_full = || {
        view.count::<TokenRecord>() >= TOKENS_MAX
            && view.all().filter(is_counted).count() >= TOKENS_MAX
    };
    let (mut txn, record) = new.record(cx, view)?;
    if let Some(hash) = replaced(cx, view, &new.id)? {
        txn = txn.delete::<TokenRecord>(hash);
    } else if is_full() {
        return Err(Refusal::precondition(
            CLUSTER_KEY.into(),
            Reason::TooManyTokens,
            format!(
                "the limit of {TOKENS_MAX} tokens is reached: revoke unused ones (vpsctl token \
                 revoke NAME); revoked and expired tokens count for another {} days",
                KEPT_MS / (24 * 3_600_000)
            ),
        ));
    }
    Ok((txn.put(&record), record))
}

/// Revokes one token without its descendants, unless it is revoked already.
pub fn revoke_row(cx: &Context<'_>, row: &Versioned<TokenRecord>) -> (Txn, TokenRecord) {
    if row.value.revoke_time.is_some() {
        return (Txn::new(), row.value.clone());
    }
    let revoked = TokenRecord {
        revoke_time: Some(timestamp(cx.now.wall_ms)),
        revoke_clock_ms: cx.clock_ms(),
        ..row.value.clone()
    };
    (Txn::new().term_is(cx.term).unchanged(row).put(&revoked), revoked)
}

/// Adds the revocation of these tokens to a transaction.
pub(super) fn revoke_all(
    cx: &Context<'_>,
    txn: Txn,
    rows: impl Iterator<Item = Versioned<TokenRecord>>,
) -> Txn {
    rows.fold(txn, |txn, row| txn.and(revoke_row(cx, &row).0))
}
