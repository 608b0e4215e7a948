//! Exactly the VPSes whose plan promises a replica have one, and a restart from it loses only the
//! last writes.

use drover_proto::Method;

use super::Invariant::Replicas;
use super::{Listing, ensure, find_guest, listing};
use crate::model::cluster::Cluster;
use crate::model::expected::{Customer, Model};
use crate::model::sim::Content;

/// The interval of the plan `mirrored`.
pub(in crate::model) const INTERVAL: u64 = 60;

/// The contents that a disk's replica may have: those of the last interval before the guest's last
/// write, unless the content was replaced or has changed its owner since.
#[derive(Clone, Debug, Default)]
pub(in crate::model) struct RecentWrites {
    owner: Customer,
    current: Content,
    /// Each with the time at which it was overwritten.
    earlier: Vec<(Content, u64)>,
}

impl RecentWrites {
    pub(super) fn note(&mut self, owner: &Customer, old: Content, new: &str, now: u64) {
        let continues = self.owner == *owner && self.current == old;
        self.earlier.retain(|(_, time)| continues && now <= time + INTERVAL);
        self.earlier.push((old, now));
        (self.owner, self.current) = (owner.clone(), new.to_owned());
    }

    /// Whether a disk that should hold `expected` may return with `found`.
    pub(super) fn allow(&self, owner: &Customer, expected: &str, found: &str) -> bool {
        let is_recent = self.earlier.iter().any(|(content, _)| content == found);
        found == expected || self.owner == *owner && self.current == expected && is_recent
    }
}

pub(in crate::model) async fn check(cluster: &Cluster, model: &Model, domains: &Listing) {
    let nodes = listing(cluster, Method::ListNodes).await;
    if nodes.values().any(|node| node["state"] != "NODE_STATE_READY") {
        return;
    }
    for (name, vps) in model.vpses.iter().filter(|(_, vps)| model.is_replicated(vps)) {
        let Some((node, guest)) = find_guest(cluster, &vps.uid) else { continue };
        let other = cluster.nodes.iter().find(|other| other.id != node.id).unwrap();
        let status = &domains[name]["replica"];
        let is_closed = other.is_filling || nodes[&other.name()]["cordoned"] == true;
        if !node.has_disks_of(guest) || is_closed && status["error"].is_string() {
            continue;
        }
        let round = other.replicas.get(&vps.uid).cloned().unwrap_or_default();
        let mut disks = guest.disks().filter(|(disk, _)| !disk.read_only);
        let has_all = disks.all(|(_, disk)| round.volumes.contains_key(&disk.volume_uid));
        ensure!(Replicas, has_all && status["node"] == other.name(), "{name} has {status}");
        let age = status["ageSeconds"].as_u64();
        let is_consistent = (status["ready"] == true) == age.is_some_and(|age| age <= INTERVAL);
        ensure!(Replicas, is_consistent, "{name} has {status}");
    }
    // A restored cluster deletes no replica that it does not know, and a tenant's volume may need one.
    if model.was_restored || model.has_lost_volumes_node {
        return;
    }
    for uid in cluster.nodes.iter().flat_map(|node| node.replicas.keys()) {
        let vps = model.vpses.values().find(|vps| vps.uid == *uid);
        let is_needed = vps.is_some_and(|vps| {
            model.is_replicated(vps) || vps.disks.iter().any(|disk| disk.is_cut_off)
        });
        ensure!(Replicas, is_needed, "the replica of {uid} was not deleted");
    }
}
