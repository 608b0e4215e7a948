//! No grant, lock or home outlives its operation, and a drained node holds no data.

use drover_controller::model::MigrationStage;
use drover_types::NodeId;

use super::Invariant::{Drains, Marks};
use super::ensure;
use crate::model::cluster::Cluster;

/// Checks a settled cluster, which has no operation in progress.
pub(in crate::model) fn check(cluster: &Cluster) {
    let world = cluster.world();
    // A restored cluster changes nothing until all nodes have reported.
    if world.awaited().next().is_some() {
        return;
    }
    for domain in world.domains.values().map(|row| &row.value) {
        let id = &domain.id;
        ensure!(Marks, domain.operation.is_empty(), "{id} is locked by {}", domain.operation);
        let is_read = domain.bases.iter().any(|base| !base.operation.is_empty())
            || domain.migration.iter().any(|it| it.stage() == MigrationStage::ColdCopying);
        ensure!(Marks, !is_read, "another node may still read the disks of {id}");
        let home = world.nodes.get(&NodeId::trusted(&domain.home)).map(|row| &row.value);
        let may_return = home.is_some_and(|node| {
            node.in_maintenance || world.clock_ms < node.return_deadline_clock_ms
        });
        ensure!(Marks, domain.home.is_empty() || may_return, "{id} has the home {}", domain.home);
    }
    for volume in world.volumes.values().map(|row| &row.value) {
        ensure!(Marks, volume.copy_of.is_empty(), "{} is still being copied", volume.copy_of);
    }
    for snapshot in world.snapshots.values().map(|row| &row.value) {
        ensure!(Marks, snapshot.transfer.is_none(), "{} is still being copied", snapshot.id);
    }
    for node in world.nodes.values().map(|row| &row.value) {
        ensure!(Marks, node.drain_operation.is_empty(), "{} is locked by a drain", node.id);
    }
}

/// Checks a node whose ordinary drain has just succeeded. Later, an automatic restart may use it as
/// the last resort.
pub(in crate::model) fn check_drained(cluster: &Cluster, name: &str) {
    let (world, node) = (cluster.world(), NodeId::from_name(name).unwrap());
    let domains = world.concerning(&node).map(|row| row.value.name());
    let volumes = world.left_on(&node).map(|row| row.value.name());
    let snapshots = world.snapshots_on(&node).map(|row| row.value.name());
    let left: Vec<_> = domains.chain(volumes).chain(snapshots).collect();
    ensure!(Drains, left.is_empty(), "{name} still has {left:?}");
}
