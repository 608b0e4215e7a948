//! For each node, the revision at which its desired state last changed, and the domains that
//! changed recently.

use std::collections::BTreeSet;

use drover_types::{DomainId, NodeId};
use rpds::{ListSync, RedBlackTreeMapSync};

/// The number of recent domain changes kept per node. At twice as many, the older half is dropped.
const RECENT: usize = 32;

/// The last revision that may have changed each node's desired state. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct DesiredRevisions {
    all: u64,
    routes: u64,
    peers: u64,
    hosts: u64,
    nodes: RedBlackTreeMapSync<NodeId, Changes>,
}

/// The recent changes for one node.
#[derive(Clone, Debug, Default)]
struct Changes {
    /// The last revision.
    last: u64,
    /// The last revision that may have changed the snapshots on the node.
    snapshots: u64,
    /// Domains that have changed after this revision are all in `recent`.
    complete_after: u64,
    /// The newest first.
    recent: ListSync<(u64, DomainId)>,
}

impl DesiredRevisions {
    /// The last revision that may have affected all nodes.
    #[must_use]
    pub fn all(&self) -> u64 {
        self.all
    }

    /// The last revision at which a network or node may have changed the routes of some domains.
    #[must_use]
    pub fn routes(&self) -> u64 {
        self.routes
    }

    /// The last revision that may have changed the tunnel peers.
    #[must_use]
    pub fn peers(&self) -> u64 {
        self.peers.max(self.all)
    }

    /// The last revision that may have changed the addresses of machines and segments.
    #[must_use]
    pub fn hosts(&self) -> u64 {
        self.hosts.max(self.all)
    }

    /// The last revision that may have changed this node's desired state.
    #[must_use]
    pub fn changed(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |changes| changes.last).max(self.all)
    }

    /// The last revision that may have changed the snapshots on this node.
    #[must_use]
    pub fn snapshots(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |changes| changes.snapshots).max(self.all)
    }

    /// The node's domains that may have changed since `revision`; `None` if that is no longer
    /// known.
    #[must_use]
    pub fn since(&self, node: &NodeId, revision: u64) -> Option<BTreeSet<&DomainId>> {
        if revision < self.all {
            return None;
        }
        let Some(changes) = self.nodes.get(node) else { return Some(BTreeSet::new()) };
        let newer = changes.recent.iter().take_while(|(changed, _)| *changed > revision);
        (revision >= changes.complete_after).then(|| newer.map(|(_, id)| id).collect())
    }

    /// Records a change that may affect every domain on every node.
    pub(super) fn change_all(&mut self, revision: u64) {
        self.all = revision;
    }

    /// Records a change of routes that did not change their domains' rows.
    pub(super) fn change_routes(&mut self, revision: u64) {
        self.routes = revision;
    }

    /// Records a change of the tunnel peers.
    pub(super) fn change_peers(&mut self, revision: u64) {
        self.peers = revision;
    }

    /// Records a change of the addresses of machines or segments.
    pub(super) fn change_hosts(&mut self, revision: u64) {
        self.hosts = revision;
    }

    /// Records a change of one domain on the node.
    pub(super) fn change_domain(&mut self, node: &NodeId, domain: &DomainId, revision: u64) {
        let changes = self.node_mut(node);
        changes.last = revision;
        changes.recent.push_front_mut((revision, domain.clone()));
        if changes.recent.len() > 2 * RECENT {
            let kept: Vec<_> = changes.recent.iter().take(RECENT).cloned().collect();
            changes.complete_after = changes.recent.iter().nth(RECENT).map_or(0, |(at, _)| *at);
            changes.recent = kept.into_iter().collect();
        }
    }

    /// Records a change of a snapshot on the node.
    pub(super) fn change_snapshots(&mut self, node: &NodeId, revision: u64) {
        self.node_mut(node).snapshots = revision;
    }

    /// Records a change on the node that affects no domain.
    pub(super) fn change_rest(&mut self, node: &NodeId, revision: u64) {
        self.node_mut(node).last = revision;
    }

    /// Records a change that may affect every domain on the node.
    pub(super) fn change_node(&mut self, node: &NodeId, revision: u64) {
        let changes = self.node_mut(node);
        (changes.last, changes.complete_after) = (revision, revision);
        changes.recent = ListSync::default();
    }

    fn node_mut(&mut self, node: &NodeId) -> &mut Changes {
        if !self.nodes.contains_key(node) {
            self.nodes.insert_mut(node.clone(), Changes::default());
        }
        // The entry was inserted above if it was missing.
        self.nodes.get_mut(node).unwrap_or_else(|| unreachable!())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_known_for_a_while() {
        let (node, other) = (NodeId::trusted("host1"), NodeId::trusted("host2"));
        let mut desired_revisions = DesiredRevisions::default();
        let name = |number: u64| DomainId::trusted(&format!("vm{number}"));
        (1..=100)
            .for_each(|revision| desired_revisions.change_domain(&node, &name(revision), revision));
        let since = |desired_revisions: &DesiredRevisions, revision| {
            desired_revisions
                .since(&node, revision)
                .map(|ids| ids.into_iter().cloned().collect::<Vec<_>>())
        };
        assert_eq!(since(&desired_revisions, 98), Some(vec![name(100), name(99)]));
        assert_eq!(since(&desired_revisions, 100), Some(vec![]));
        assert_eq!(since(&desired_revisions, 1), None);
        assert_eq!((desired_revisions.changed(&node), desired_revisions.changed(&other)), (100, 0));
        // Any result must be complete.
        let oldest =
            (0..100).find(|revision| desired_revisions.since(&node, *revision).is_some()).unwrap();
        assert_eq!(desired_revisions.since(&node, oldest).unwrap().len() as u64, 100 - oldest);
        desired_revisions.change_node(&node, 101);
        assert_eq!(
            (since(&desired_revisions, 100), since(&desired_revisions, 101)),
            (None, Some(vec![]))
        );
        desired_revisions.change_all(102);
        assert_eq!(
            (desired_revisions.since(&other, 101), desired_revisions.changed(&other)),
            (None, 102)
        );
    }
}
