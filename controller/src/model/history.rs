//! An index of all retained operations, active or finished, in creation order.

use std::ops::Bound;

use drover_types::OperationId;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use smol_str::SmolStr;

/// An operation's sort key: the revision that created it, and its id.
pub type HistoryKey = (u64, OperationId);

/// An index of the operations' rows, which stay in the store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    targets: RedBlackTreeMapSync<HistoryKey, SmolStr>,
    by_target: RedBlackTreeSetSync<(SmolStr, HistoryKey)>,
    revisions: RedBlackTreeMapSync<OperationId, u64>,
}

impl History {
    pub(crate) fn count(&self) -> usize {
        self.targets.size()
    }

    /// Iterates over all operations, oldest first.
    pub fn oldest(&self) -> impl Iterator<Item = &OperationId> {
        self.targets.keys().map(|(_, id)| id)
    }

    /// Iterates over the operations before `end`, newest first.
    pub fn before(&self, end: HistoryKey) -> impl Iterator<Item = &HistoryKey> {
        self.targets.range((Bound::Unbounded, Bound::Excluded(end))).rev().map(|(key, _)| key)
    }

    /// Iterates over the operations on `target` from revision `since` up to `end`, newest first.
    pub fn on(
        &self,
        target: &str,
        since: u64,
        end: HistoryKey,
    ) -> impl Iterator<Item = &HistoryKey> + use<'_> {
        let start = (since, OperationId::trusted("")).min(end.clone());
        self.by_target.range((target.into(), start)..(target.into(), end)).rev().map(|(_, key)| key)
    }

    /// Iterates over all operations on `target`, newest first.
    pub fn all_on(&self, target: &str) -> impl Iterator<Item = &OperationId> + use<'_> {
        self.on(target, 0, (u64::MAX, OperationId::trusted(""))).map(|(_, id)| id)
    }

    pub(super) fn put(&mut self, key: HistoryKey, target: &str) {
        let target = SmolStr::new(target);
        self.revisions.insert_mut(key.1.clone(), key.0);
        self.by_target.insert_mut((target.clone(), key.clone()));
        self.targets.insert_mut(key, target);
    }

    pub(super) fn remove(&mut self, id: &OperationId) {
        let Some(key) = self.revisions.get(id).map(|revision| (*revision, id.clone())) else {
            return;
        };
        let target = self.targets.get(&key).cloned().unwrap_or_default();
        self.revisions.remove_mut(id);
        self.targets.remove_mut(&key);
        self.by_target.remove_mut(&(target, key));
    }
}
