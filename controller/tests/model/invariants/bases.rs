//! A base belongs to a current disk of a VPS, and does not outlive a change of that VPS's owner.

use super::Invariant::Bases;
use super::{ensure, find_guest};
use crate::model::cluster::Cluster;
use crate::model::expected::Model;

/// The node, volume and tenant of each base after the last step.
#[derive(Clone, Debug, Default)]
pub(in crate::model) struct SeenBases(
    Vec<(&'static str, String, crate::model::expected::Customer)>,
);

impl SeenBases {
    pub(in crate::model) fn check(&mut self, cluster: &Cluster, model: &Model) {
        let before = std::mem::take(&mut self.0);
        // A node that is off, or a restored cluster, may hide the domain that a base belongs to.
        if model.was_restored || cluster.nodes.iter().any(|node| node.is_off) {
            return;
        }
        for (node, uid) in
            cluster.nodes.iter().flat_map(|node| node.bases.iter().map(move |uid| (node, uid)))
        {
            let vps = model.vpses.values().find(|vps| {
                let guest = find_guest(cluster, &vps.uid).filter(|(other, _)| other.id != node.id);
                guest.is_some_and(|(_, guest)| {
                    guest.disks().any(|(_, disk)| disk.volume_uid == *uid)
                })
            });
            ensure!(
                Bases,
                vps.is_some(),
                "{} keeps a base of {uid}, which no other node uses",
                node.id
            );
            let owner = &vps.unwrap().owner;
            let was_others =
                before.iter().any(|seen| (seen.0, &seen.1) == (node.id, uid) && seen.2 != *owner);
            ensure!(Bases, !was_others, "the base of {uid} has survived a transfer");
            self.0.push((node.id, uid.clone(), owner.clone()));
        }
    }
}
