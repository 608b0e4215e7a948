//! Which token has created which.
//!
//! A token stores the [identities](identity) of all its ancestors, and its parent is the nearest one
//! that still has a row. A token therefore keeps its place when the tokens in between expire or their
//! names are reused.

use std::collections::{BTreeMap, BTreeSet};

use drover_types::Reason;

use crate::model::{CLUSTER_KEY, TokenRecord};
use crate::store::{Versioned, View};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::millis;

type Row = Versioned<TokenRecord>;

/// Bounds the size of a row.
const ANCESTORS_MAX: usize = 64;

/// Tells a token from every other, also from a later one with its name. A rotation keeps it.
#[must_use]
pub fn identity(token: &TokenRecord) -> &str {
    if token.uid.is_empty() { &token.hash } else { &token.uid }
}

/// The row of the token with which a call creates a credential; `None` for an empty hash.
///
/// # Errors
/// The token was revoked or rotated after the call was admitted.
pub fn maker(view: &View, hash: &str) -> Result<Option<Row>, Refusal> {
    let row = view.get::<TokenRecord>(hash).filter(|row| row.value.revoke_time.is_none());
    if row.is_none() && !hash.is_empty() {
        let message = "the caller's token has just been revoked or rotated".to_owned();
        return Err(Refusal::precondition(CLUSTER_KEY.into(), Reason::TokenRevoked, message));
    }
    Ok(row)
}

/// All tokens, as a forest.
pub(super) struct Lineage {
    by_identity: BTreeMap<String, Row>,
    /// Identities by `tokens/{id}`.
    by_name: BTreeMap<String, String>,
}

impl Lineage {
    pub(super) fn load(view: &View) -> Self {
        let rows = view.all::<TokenRecord>().map(|row| (identity(&row.value).to_owned(), row));
        let by_identity: BTreeMap<_, _> = rows.collect();
        let by_name = by_identity.iter().map(|(key, row)| (row.value.name(), key.clone()));
        Self { by_name: by_name.collect(), by_identity }
    }

    fn parent(&self, token: &TokenRecord) -> Option<&Row> {
        if !token.ancestors.is_empty() || !token.uid.is_empty() {
            return token.ancestors.iter().find_map(|key| self.by_identity.get(key));
        }
        // Releases before 0.6.0 stored the creator's name. One token has a name at a time, so its
        // present holder is the creator unless it is the younger one.
        let created = |token: &TokenRecord| token.create_time.as_ref().map(millis);
        let named = self.by_name.get(&token.creator).and_then(|key| self.by_identity.get(key));
        named
            .filter(|row| row.value.hash != token.hash && created(&row.value) <= created(token))
            .or_else(|| self.by_identity.get(&token.origin))
    }

    /// The identities of a token's ancestors, the nearest first.
    pub(super) fn ancestors(&self, token: &TokenRecord) -> Vec<String> {
        let mut seen = BTreeSet::from([identity(token)]);
        std::iter::successors(self.parent(token), |row| self.parent(&row.value))
            .map(|row| identity(&row.value))
            .take_while(|key| seen.insert(*key))
            .map(str::to_owned)
            .collect()
    }

    /// The ancestors of a token that `maker` creates.
    pub(super) fn below(&self, maker: &TokenRecord) -> Result<Vec<String>, Refusal> {
        let mut ancestors = self.ancestors(maker);
        ancestors.insert(0, identity(maker).to_owned());
        if ancestors.len() > ANCESTORS_MAX {
            let message = format!(
                "{} descends from {ANCESTORS_MAX} tokens, which is the limit: replace tokens with \
                 vpsctl token rotate, or use the token in the controllers' --admin-token-file",
                maker.name()
            );
            return Err(Refusal::precondition(maker.name(), Reason::TooManyTokens, message));
        }
        Ok(ancestors)
    }

    /// The tokens that descend from this one. Each comes before its parent.
    pub(super) fn descendants(&self, root: &TokenRecord) -> Vec<&Row> {
        let mut children: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
        for row in self.by_identity.values().filter(|row| row.value.hash != root.hash) {
            if let Some(parent) = self.parent(&row.value) {
                children.entry(identity(&parent.value)).or_default().push(row);
            }
        }
        let mut found = children.remove(identity(root)).unwrap_or_default();
        let mut next = 0;
        while let Some(row) = found.get(next) {
            let more = children.remove(identity(&row.value)).unwrap_or_default();
            found.extend(more);
            next += 1;
        }
        found.reverse();
        found
    }
}

/// The tokens that a revocation of this one revokes too.
#[must_use]
pub fn descendants(view: &View, root: &TokenRecord) -> Vec<Row> {
    Lineage::load(view).descendants(root).into_iter().cloned().collect()
}
