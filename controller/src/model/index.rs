//! An index from a group, such as a node or a domain, to the keys of its rows.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

/// Keys of one table's rows, by their group. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Index<G: Ord, K: Ord>(RedBlackTreeMapSync<G, Arc<BTreeSet<K>>>);

impl<G: Ord, K: Ord> Default for Index<G, K> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<G: Ord + Clone, K: Ord + Clone> Index<G, K> {
    /// Adds a key to the group.
    pub(super) fn put(&mut self, group: G, key: K) {
        match self.0.get_mut(&group) {
            Some(keys) => drop(Arc::make_mut(keys).insert(key)),
            None => self.0.insert_mut(group, Arc::new(BTreeSet::from([key]))),
        }
    }

    /// Removes a key from the group.
    pub(super) fn remove<H, Q>(&mut self, group: &H, key: &Q)
    where
        G: Borrow<H>,
        H: Ord + ?Sized,
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        let Some(keys) = self.0.get_mut(group) else { return };
        Arc::make_mut(keys).remove(key);
        if keys.is_empty() {
            self.0.remove_mut(group);
        }
    }

    /// The keys of all groups that begin with `prefix`, group by group.
    pub(super) fn of_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a K>
    where
        G: Borrow<str>,
    {
        let groups = self.0.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let groups = groups.take_while(move |(group, _)| (*group).borrow().starts_with(prefix));
        groups.flat_map(|(_, keys)| keys.iter())
    }

    /// The number of the group's keys.
    pub(super) fn count(&self, group: &G) -> usize {
        self.0.get(group).map_or(0, |keys| keys.len())
    }

    /// The group's keys in sorted order.
    pub(super) fn of<H>(&self, group: &H) -> impl Iterator<Item = &K>
    where
        G: Borrow<H>,
        H: Ord + ?Sized,
    {
        self.0.get(group).into_iter().flat_map(|keys| keys.iter())
    }
}
