//! Revokes a token with everything that it has created.
//!
//! A billing token can have more descendants than fit in one transaction. They are revoked first, so
//! an interrupted revocation leaves the token itself valid, and can be repeated.

use std::collections::BTreeSet;

use drover_proto::store::v1::EnrolmentRecord;

use super::lineage::{Lineage, identity};
use super::{Validity, revoke_row, validity};
use crate::model::{ConsoleRecord, TokenRecord};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::base::context::Context;

/// The valid credentials that one transaction of a revocation ends.
#[derive(Clone, Debug, Default)]
pub struct Revoked {
    /// The token itself, if this is the last transaction.
    pub token: Option<TokenRecord>,
    /// The names of its descendants.
    pub descendants: Vec<String>,
    /// Sign-on links and their sessions.
    pub links: u32,
    /// Join tokens that could still be used.
    pub join_tokens: u32,
}

/// The next transaction of a revocation. This is idempotent.
pub fn revoke(cx: &Context<'_>, view: &View, root: &Versioned<TokenRecord>) -> (Txn, Revoked) {
    let lineage = Lineage::load(view);
    let descendants = lineage.descendants(&root.value);
    let family: BTreeSet<_> =
        descendants.iter().chain([&root]).map(|row| identity(&row.value)).collect();
    let (mut txn, mut revoked) = (Txn::new(), Revoked::default());
    let is_full = |txn: &Txn| txn.bytes() > TXN_BYTES_ENOUGH;

    let is_affected =
        |token: &EnrolmentRecord| token.used_by.is_empty() && family.contains(&*token.made_by);
    for row in view.all::<EnrolmentRecord>().filter(|row| is_affected(&row.value)) {
        if is_full(&txn) {
            break;
        }
        revoked.join_tokens += u32::from(cx.clock_ms() <= row.value.expire_clock_ms);
        txn = txn.unchanged(&row).delete::<EnrolmentRecord>(&row.value.hash);
    }

    // Expired tokens are revoked too, because a rotation would renew them.
    let is_valid = |token: &TokenRecord| validity(token, cx.now) == Validity::Valid;
    let mut ended = BTreeSet::new();
    for row in descendants {
        if is_full(&txn) {
            break;
        }
        if is_valid(&row.value) {
            ended.insert(&row.value.hash);
            revoked.descendants.push(row.value.name());
        }
        txn = txn.and(revoke_row(cx, row).0);
    }
    if !is_full(&txn) {
        ended.extend(is_valid(&root.value).then_some(&root.value.hash));
        let (own, token) = revoke_row(cx, root);
        // The audit log names the first token that is written.
        (txn, revoked.token) = (own.and(txn), Some(token));
    }

    // A link is valid only while the token that created it is.
    for row in view.all::<ConsoleRecord>().filter(|row| ended.contains(&row.value.made_by)) {
        revoked.links += u32::from(cx.clock_ms() < row.value.expire_clock_ms);
    }
    (txn, revoked)
}
