//! What a pass looks at: what has changed, and what waits for time to pass.
//!
//! A new leader looks at everything once. From then on each changed row and each report with news puts
//! on the agenda whatever may have to act on it. [`plan`](super::plan) finds the same steps with it as by
//! looking at everything: the simulations compare the two in each of their passes.

use std::collections::BTreeSet;

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{DomainState, DrainState, NodeState, OperationKind, SnapshotState};
use drover_types::{DomainId, NodeId};

use super::plan::moves_many;
use crate::model::{
    DomainRecord, GarbageRecord, ImageRecord, News, NodeRecord, Observed, OperationRecord, Rows,
    SnapshotRecord, VolumeRecord, World, is_settled,
};
use crate::store::{Change, ChangeSet, Versioned};

/// What the next pass looks at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agenda {
    /// Everything.
    pub(super) all: bool,
    /// What waits for a deadline or a lease: operations, domains that are not settled, nodes, garbage.
    pub(super) time: bool,
    /// Drains and balances.
    pub(super) drains: bool,
    /// Operations that make volumes.
    pub(super) makers: bool,
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) domains: BTreeSet<DomainId>,
    /// Volumes that no domain has.
    pub(super) volumes: BTreeSet<String>,
    pub(super) snapshots: BTreeSet<String>,
    pub(super) garbage: BTreeSet<String>,
    /// Images whose rows are compared with all reports.
    pub(super) images: BTreeSet<String>,
    /// Nodes whose images are compared with all rows.
    pub(super) image_nodes: BTreeSet<NodeId>,
    /// Nodes that may have copies of volumes that they should not have.
    pub(super) strays: BTreeSet<NodeId>,
}

impl Agenda {
    /// Everything there is.
    #[must_use]
    pub fn everything() -> Self {
        Self { all: true, time: true, ..Self::default() }
    }

    /// Whether everything is on it, so that no change adds to it.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.all
    }

    /// Some time has passed: what waits for it is looked at.
    pub fn pass_time(&mut self) {
        self.time = true;
    }

    /// Whether there is nothing to look at.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds what another agenda has.
    pub fn add(&mut self, other: Self) {
        self.all |= other.all;
        self.time |= other.time;
        self.drains |= other.drains;
        self.makers |= other.makers;
        self.nodes.extend(other.nodes);
        self.domains.extend(other.domains);
        self.volumes.extend(other.volumes);
        self.snapshots.extend(other.snapshots);
        self.garbage.extend(other.garbage);
        self.images.extend(other.images);
        self.image_nodes.extend(other.image_nodes);
        self.strays.extend(other.strays);
    }

    /// Takes in the changes that have led from one picture of the rows to the next.
    pub fn see_rows(&mut self, before: &World, set: &ChangeSet, now: &World) {
        if self.all {
            return;
        }
        for change in &set.changes {
            let key = change.key.as_str();
            if change.is::<DomainRecord>() {
                let id = DomainId::trusted(key);
                let rows = [before.domains.get(&id), now.domains.get(&id)];
                self.see_domain(now, rows.map(|row| row.map(|row| &row.value)));
                self.domains.insert(id);
            } else if let Some(operation) = change.record::<OperationRecord>() {
                self.domains.extend(DomainId::from_name(&operation.target));
                self.drains |= moves_many(&operation) || !operation.parent.is_empty();
                self.makers |= operation.kind() == OperationKind::CreateVolume;
            } else if change.is::<VolumeRecord>() {
                for row in [before, now].into_iter().filter_map(|world| world.volumes.get(key)) {
                    self.see_volume(&row.value);
                }
            } else if change.is::<SnapshotRecord>() {
                for row in [before, now].into_iter().filter_map(|world| world.snapshots.get(key)) {
                    self.domains.insert(DomainId::trusted(&row.value.domain));
                }
                self.snapshots.insert(key.to_owned());
            } else if change.is::<GarbageRecord>() {
                self.see_garbage(now, change);
            } else if change.is::<ImageRecord>() {
                self.images.insert(key.to_owned());
            } else if change.is::<NodeRecord>() {
                let id = NodeId::trusted(key);
                self.see_node(now, &id, before.nodes.get(&id), now.nodes.get(&id));
            }
        }
    }

    fn see_domain(&mut self, now: &World, rows: [Option<&DomainRecord>; 2]) {
        for row in rows.into_iter().flatten() {
            self.snapshots.extend(now.snapshots_of(row).map(|row| row.value.id.clone()));
        }
        // Where it was or went a copy of its volumes may be left.
        if let [Some(before), Some(now)] = rows
            && (before.node != now.node || before.migration.is_some() != now.migration.is_some())
        {
            let ends = before.migration.iter().chain(&now.migration).flat_map(|m| [&m.from, &m.to]);
            let nodes = ends.chain([&before.node, &now.node]);
            self.strays.extend(nodes.map(|node| NodeId::trusted(node)));
        }
    }

    fn see_volume(&mut self, volume: &VolumeRecord) {
        if !volume.domain.is_empty() {
            self.domains.insert(DomainId::trusted(&volume.domain));
        }
        if !volume.node.is_empty() {
            self.volumes.insert(volume.id.clone());
            self.makers = true;
        }
    }

    fn see_garbage(&mut self, now: &World, change: &Change) {
        self.garbage.insert(change.key.clone());
        let node = change.key.split_once('/').map_or("", |(node, _)| node);
        let node = NodeId::trusted(node);
        // A migration to the node may wait for it.
        self.unsettled_on(now, &node);
        self.strays.insert(node);
    }

    fn unsettled_on(&mut self, now: &World, node: &NodeId) {
        let open = now.concerning(node).filter(|row| !is_settled(&row.value));
        self.domains.extend(open.map(|row| DomainId::trusted(&row.value.id)));
    }

    fn see_node(
        &mut self,
        now: &World,
        id: &NodeId,
        before: Option<&Versioned<NodeRecord>>,
        after: Option<&Versioned<NodeRecord>>,
    ) {
        // Each domain that is placed there counts it up, and nothing waits for that.
        let row = |row: Option<&Versioned<NodeRecord>>| {
            row.map(|row| NodeRecord { placement_generation: 0, ..row.value.clone() })
        };
        if row(before) == row(after) {
            return;
        }
        if before.is_none() || after.is_none() {
            self.images.extend(now.images.keys().cloned());
        }
        // Copies on a node that was declared dead are let be until it takes part again.
        let is_dead = |row: Option<&Versioned<NodeRecord>>| {
            row.is_none_or(|row| row.value.state() == NodeState::Dead)
        };
        if is_dead(before) != is_dead(after) {
            self.strays.insert(id.clone());
        }
        self.drains = true;
        self.nodes.insert(id.clone());
        self.domains.extend(now.concerning(id).map(|row| DomainId::trusted(&row.value.id)));
        self.volumes.extend(now.left_on(id).map(|row| row.value.id.clone()));
        self.snapshots.extend(now.snapshots_on(id).map(|row| row.value.id.clone()));
        self.garbage.extend(now.garbage_on(id).map(|row| row.value.id.clone()));
    }

    /// Takes in what a node's report says that the one before did not.
    pub fn see_news(&mut self, world: &World, observed: &Observed, node: &NodeId, news: &News) {
        if self.all || news.is_empty() {
            return;
        }
        let drains =
            |row: &Versioned<NodeRecord>| row.value.drain_state() != DrainState::Unspecified;
        self.drains |= world.nodes.get(node).is_some_and(drains);
        if news.standing || news.learned.is_some() {
            let since = news.learned.filter(|_| !news.standing);
            self.see_standing(world, observed, node, since);
        }
        for uid in &news.domains {
            let name = observed.domain(node.as_str(), uid).map_or("", |domain| &domain.name);
            let row = world.by_uid(node, uid, name);
            self.domains.extend(row.map(|row| DomainId::trusted(&row.value.id)));
        }
        for uid in &news.volumes {
            let Some(row) = world.volume_by_uid(uid) else { continue };
            self.see_volume(&row.value);
            let domain = world.domains.get(&DomainId::trusted(&row.value.domain));
            if domain.is_some_and(|row| row.value.node != node.as_str()) {
                self.strays.insert(node.clone());
            }
        }
        if !news.volumes.is_empty() || !news.snapshots.is_empty() || news.images {
            self.garbage.extend(world.garbage_on(node).map(|row| row.value.id.clone()));
        }
        if !news.snapshots.is_empty() {
            for row in world.snapshots_on(node) {
                self.snapshots.insert(row.value.id.clone());
                if row.value.state() == SnapshotState::Creating {
                    self.domains.insert(DomainId::trusted(&row.value.domain));
                }
            }
        }
        if news.images {
            self.image_nodes.insert(node.clone());
        }
        if news.pools {
            self.nodes.insert(node.clone());
        }
    }

    /// The node's session has opened or closed, or its agent knows more rows than before, those that have changed
    /// `since` a revision: what it does not report counts now.
    fn see_standing(
        &mut self,
        world: &World,
        observed: &Observed,
        node: &NodeId,
        since: Option<u64>,
    ) {
        let Some(seen) = observed.nodes.get(node) else { return };
        match since.and_then(|since| world.told().since(node, since)) {
            Some(changed) => self.domains.extend(changed.into_iter().cloned()),
            None => {
                let is_open = |row: &&Versioned<DomainRecord>| {
                    let said = seen.domains.get(&row.value.uid);
                    !is_settled(&row.value) || !is_expected(&row.value, said)
                };
                let open = world.concerning(node).filter(is_open);
                self.domains.extend(open.map(|row| DomainId::trusted(&row.value.id)));
            }
        }
        self.garbage.extend(world.garbage_on(node).map(|row| row.value.id.clone()));
        if seen.snapshots.values().any(|part| part.state() == SnapshotState::Failed) {
            self.snapshots.extend(world.snapshots_on(node).map(|row| row.value.id.clone()));
        }
        self.makers = true;
        self.image_nodes.insert(node.clone());
        self.nodes.insert(node.clone());
    }

    /// The rows of a table that are on the agenda, in their order.
    pub(super) fn rows<'a, K: Ord, T>(
        &'a self,
        keys: &'a BTreeSet<K>,
        rows: &'a Rows<K, T>,
    ) -> Box<dyn Iterator<Item = (&'a K, &'a Versioned<T>)> + 'a> {
        match self.all {
            true => Box::new(rows.iter()),
            false => Box::new(keys.iter().filter_map(|key| rows.get_key_value(key))),
        }
    }
}

/// Whether a node reports of a settled domain what its row says, however old the report.
fn is_expected(domain: &DomainRecord, said: Option<&ObservedDomain>) -> bool {
    let runs = domain.state() == DomainState::Running;
    said.is_some_and(|said| match said.state() {
        ObservedState::Running => runs,
        ObservedState::Stopped | ObservedState::Failed => !runs,
        _ => false,
    })
}
