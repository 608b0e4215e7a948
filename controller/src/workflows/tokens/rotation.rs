//! Gives a token a new secret. It keeps its name, its permissions and its descendants.
//!
//! The caller learns the new secret, so its token becomes the parent. Otherwise the holder of a
//! leaked token could escape its revocation by rotating another one.

use drover_types::Reason;

use super::lineage::{Lineage, identity, maker};
use super::{expiry, is_session};
use crate::model::{ConsoleRecord, TokenRecord};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};

/// The parameters of a rotation.
#[derive(Clone, Debug)]
pub struct Rotation {
    /// SHA-256 of the new secret, in hexadecimal.
    pub hash: String,
    /// The time until expiry; by default, the lifetime of the previous secret.
    pub lifetime_ms: Option<i64>,
    /// As in [`super::NewToken`].
    pub creator: String,
    /// As in [`super::NewToken`].
    pub made_by: String,
}

/// Rotates a token that staff have issued. An expired one becomes valid again.
///
/// # Errors
/// The token is revoked, a session, a tenant's own, or an ancestor of the caller's.
pub fn rotate(
    cx: &Context<'_>,
    view: &View,
    row: &Versioned<TokenRecord>,
    rotation: &Rotation,
) -> Result<(Txn, TokenRecord), Refusal> {
    if is_session(&row.value) {
        return Err(refuse(&row.value, "is a session: revoke it, and sign in again"));
    }
    if !row.value.origin.is_empty() {
        return Err(refuse(&row.value, "was created by a tenant: only that tenant can rotate it"));
    }
    let (txn, record) = successor(cx, view, row, rotation)?;
    Ok((Txn::new().put(&record).and(txn), record))
}

fn refuse(token: &TokenRecord, problem: &str) -> Refusal {
    let message = format!("{} {problem}", token.name());
    Refusal::precondition(token.name(), Reason::TokenNotRotatable, message.clone())
        .for_tenants(message)
}

/// The token's new row, which the caller writes, and the other writes of a rotation.
pub(in crate::workflows) fn successor(
    cx: &Context<'_>,
    view: &View,
    row: &Versioned<TokenRecord>,
    rotation: &Rotation,
) -> Result<(Txn, TokenRecord), Refusal> {
    let old = &row.value;
    if old.revoke_time.is_some() {
        return Err(refuse(old, "is revoked: create a new token"));
    }
    let lineage = Lineage::load(view);
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).absent::<TokenRecord>(&rotation.hash);
    let (ancestors, creator) = match maker(view, &rotation.made_by)? {
        Some(maker) if maker.value.hash == old.hash => (lineage.ancestors(old), &old.creator),
        Some(maker) => {
            txn = txn.unchanged(&maker);
            (lineage.below(&maker.value)?, &rotation.creator)
        }
        None => (Vec::new(), &rotation.creator),
    };
    if ancestors.iter().any(|ancestor| ancestor == identity(old)) {
        let problem = "has created the caller's token: rotate it with its own secret";
        return Err(refuse(old, problem));
    }
    let issued = old.rotate_time.or(old.create_time).unwrap_or_default();
    let previous_ms = old.expire_time.map(|end| millis(&end) - millis(&issued));
    let (expire_time, expire_clock_ms) = expiry(cx, rotation.lifetime_ms.or(previous_ms));
    let record = TokenRecord {
        hash: rotation.hash.clone(),
        uid: identity(old).to_owned(),
        rotate_time: Some(timestamp(cx.now.wall_ms)),
        last_use_time: None,
        expire_time,
        expire_clock_ms,
        ancestors,
        creator: creator.clone(),
        ..old.clone()
    };
    txn = txn.delete::<TokenRecord>(&old.hash);
    // Links that do not fit end early, which costs their users a click in the billing system.
    for link in view.all::<ConsoleRecord>().filter(|link| link.value.made_by == old.hash) {
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        let made_by = record.hash.clone();
        txn = txn.unchanged(&link).put(&ConsoleRecord { made_by, ..link.value.clone() });
    }
    Ok((txn, record))
}
