//! An index from a group, such as a node or a domain, to the keys of its rows.

use std::borrow::Borrow;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

/// Keys of one table's rows, by their group. Cheap to clone.
///
/// A group is a sorted vector: most are tiny, and a change has to copy a shared group anyway.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Index<G: Ord, K: Ord>(RedBlackTreeMapSync<G, Vec<K>>);

impl<G: Ord, K: Ord> Default for Index<G, K> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<G: Ord + Clone, K: Ord + Clone> Index<G, K> {
    /// Adds a key to the group.
    pub(super) fn put(&mut self, group: G, key: K) {
        match self.0.get_mut(&group) {
            Some(keys) => {
                if let Err(at) = keys.binary_search(&key) {
                    keys.insert(at, key);
                }
            }
            None => self.0.insert_mut(group, vec![key]),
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
        if let Ok(at) = keys.binary_search_by(|stored| stored.borrow().cmp(key)) {
            keys.remove(at);
        }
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

    /// The groups that have keys, in sorted order.
    pub(super) fn groups(&self) -> impl Iterator<Item = &G> {
        self.0.keys()
    }

    /// The group's keys in sorted order.
    pub(super) fn of<H>(&self, group: &H) -> impl Iterator<Item = &K>
    where
        G: Borrow<H>,
        H: Ord + ?Sized,
    {
        self.slice(group).iter()
    }

    /// Like [`Index::of`].
    pub(super) fn slice<H>(&self, group: &H) -> &[K]
    where
        G: Borrow<H>,
        H: Ord + ?Sized,
    {
        self.0.get(group).map_or(&[], Vec::as_slice)
    }
}

impl Index<String, String> {
    /// Adds or removes a key, unless the group is empty.
    pub(super) fn set(&mut self, group: &str, key: &str, is_added: bool) {
        match is_added {
            _ if group.is_empty() => {}
            true => self.put(group.to_owned(), key.to_owned()),
            false => self.remove(group, key),
        }
    }
}
