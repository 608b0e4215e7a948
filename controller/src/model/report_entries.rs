//! A sorted collection of the domains, volumes, snapshots or pools that an agent reports.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use drover_proto::agent::v1::{ObservedDomain, ObservedPool, ObservedSnapshot, ObservedVolume};

/// A report entry with a unique key.
pub trait Keyed: Clone {
    /// Its uid, or the id of a pool.
    fn key(&self) -> &str;
}

impl Keyed for ObservedDomain {
    fn key(&self) -> &str {
        &self.uid
    }
}

impl Keyed for ObservedVolume {
    fn key(&self) -> &str {
        &self.uid
    }
}

impl Keyed for ObservedSnapshot {
    fn key(&self) -> &str {
        &self.uid
    }
}

impl Keyed for ObservedPool {
    fn key(&self) -> &str {
        &self.id
    }
}

/// Entries sorted by key. A vector keeps a hundred thousand entries compact while a thousand nodes
/// report every second. Most reports change none of them, so snapshots share it.
#[derive(Clone, Debug, PartialEq)]
pub struct ReportEntries<T>(Arc<Vec<T>>);

impl<T> Default for ReportEntries<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Keyed> ReportEntries<T> {
    /// The entry with this key.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.0.binary_search_by(|one| one.key().cmp(name)).ok().and_then(|at| self.0.get(at))
    }

    /// Whether an entry with this key exists.
    #[must_use]
    pub fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// All keys in sorted order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(Keyed::key)
    }

    /// All entries, in the order of their keys.
    pub fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    /// Whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Merges a full report, or an incremental one with the removed keys in `gone`. Returns the
    /// changed keys.
    pub(super) fn take(
        &mut self,
        reported: Vec<T>,
        gone: Option<&[String]>,
        replace: impl Fn(&mut T, T) -> bool,
    ) -> BTreeSet<String> {
        let Some(gone) = gone else { return self.replace(reported, replace) };
        let mut changed = BTreeSet::new();
        for one in reported {
            let key = one.key().to_owned();
            let is_other = match self.0.binary_search_by(|stored| stored.key().cmp(&key)) {
                Ok(at) => replace(&mut Arc::make_mut(&mut self.0)[at], one),
                Err(at) => {
                    let entries = Arc::make_mut(&mut self.0);
                    entries.reserve_exact(1);
                    entries.insert(at, one);
                    true
                }
            };
            if is_other {
                changed.insert(key);
            }
        }
        for key in gone {
            if let Ok(at) = self.0.binary_search_by(|stored| stored.key().cmp(key)) {
                Arc::make_mut(&mut self.0).remove(at);
                changed.insert(key.clone());
            }
        }
        changed
    }

    /// Replaces all entries. Returns the keys that were added, removed, or changed according to
    /// `replace`.
    fn replace(
        &mut self,
        mut reported: Vec<T>,
        replace: impl Fn(&mut T, T) -> bool,
    ) -> BTreeSet<String> {
        reported.sort_by(|a, b| a.key().cmp(b.key()));
        let (mut changed, mut new) = (BTreeSet::new(), Vec::new());
        let mut reported = reported.into_iter().peekable();
        let entries = Arc::make_mut(&mut self.0);
        entries.retain_mut(|stored| {
            let is_other = loop {
                match reported.peek().map(|one| one.key().cmp(stored.key())) {
                    Some(Ordering::Less) => new.extend(reported.next()),
                    Some(Ordering::Equal) => break reported.next().map(|one| replace(stored, one)),
                    Some(Ordering::Greater) | None => break None,
                }
            };
            if is_other != Some(false) {
                changed.insert(stored.key().to_owned());
            }
            is_other.is_some()
        });
        new.extend(reported);
        if !new.is_empty() {
            changed.extend(new.iter().map(|one| one.key().to_owned()));
            entries.reserve_exact(new.len());
            entries.append(&mut new);
            entries.sort_by(|a, b| a.key().cmp(b.key()));
            // Keep one entry if an agent reports a key twice.
            entries.dedup_by(|a, b| a.key() == b.key());
        }
        changed
    }
}
