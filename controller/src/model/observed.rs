//! The agents' latest reports. They are kept in the leader's memory and never stored.
//!
//! Full and incremental reports are merged into one observation per node. It reflects a row only if
//! the agent had received that row's revision: see [`NodeObservation::acked_revision`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use drover_proto::agent::v1::{
    ObservedBase, ObservedDomain, ObservedImage, ObservedJob, ObservedPool, ObservedSnapshot,
    ObservedVolume, Report,
};
use drover_proto::v1::{DomainSpec, NodeUsage, PoolState, VolumeState};
use drover_types::NodeId;
use rpds::RedBlackTreeMapSync;

use super::bases::have_updates_changed;
use super::load_history::LoadHistory;
use super::progress::Transfers;
use super::replicas::ReportedReplicas;
use super::report_entries::{Keyed, ReportEntries};
use super::session_attempts::SessionAttempts;
use super::{DesiredRevisions, DomainRecord, GarbageRecord, VolumeRecord};
use crate::scheduler::MeasuredLoad;

/// The last report of one node's agent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObservation {
    /// A session is open.
    pub connected: bool,
    /// The time of the last contact, in milliseconds of the leader's monotonic clock.
    pub last_seen_ms: u64,
    /// The time of the last heartbeat, on the same clock. It does not make the report more recent.
    pub heartbeat_ms: u64,
    /// The agent has reported since the session opened, so `domains` is complete.
    pub reported: bool,
    /// The store revision that the agent had received when it reported. The report does not reflect
    /// later writes.
    pub acked_revision: u64,
    /// Resource usage of the whole host.
    pub usage: NodeUsage,
    /// The node's wall clock in Unix seconds; 0 if not reported.
    pub wall_seconds: i64,
    /// Whether the node encrypts migrations; `None` before its first report.
    pub(crate) encryption: Option<super::migration_encryption::NodeEncryption>,
    /// The IP addresses of the node.
    pub host_addresses: Vec<String>,
    /// The MTU of each of the node's bridges.
    pub bridge_mtus: BTreeMap<String, u32>,
    /// The bridges that filter VLANs.
    pub vlan_bridges: Vec<String>,
    /// The uids of the domains to which the node has stopped receiving traffic to forward.
    pub quiet_domains: BTreeSet<String>,
    /// Why the routes, tunnels or firewall rules of `acked_revision` are not in force; empty if
    /// they are. Like `quiet_domains` and `jobs`, it is examined periodically.
    pub routing_error: String,
    /// The uids of the domains whose new outgoing connections NAT has recently dropped.
    pub nat_limited_domains: BTreeSet<String>,
    /// All domains on the node, by uid.
    pub domains: ReportEntries<ObservedDomain>,
    /// The node's pools, by id. The first is the default pool.
    pub pools: ReportEntries<ObservedPool>,
    /// All volumes in the node's pools, by uid.
    pub volumes: ReportEntries<ObservedVolume>,
    /// All images in the node's pools.
    pub images: Vec<ObservedImage>,
    /// All existing or expected snapshot parts in the node's pools, by uid.
    pub snapshots: ReportEntries<ObservedSnapshot>,
    /// The node's jobs. They are examined periodically, so their changes queue no work.
    pub jobs: Vec<ObservedJob>,
    /// The replicas that it holds or should hold.
    pub(crate) replicas: ReportedReplicas,
    /// Its bases, sorted by volume uid.
    pub(crate) bases: Arc<[ObservedBase]>,
    /// The averages of its load.
    pub(crate) load: Arc<LoadHistory>,
    /// The uids of the domains that it reports as unassigned.
    pub(crate) unassigned_uids: BTreeSet<String>,
    /// The progress of its volume copies and migrations.
    pub(crate) transfers: Transfers,
    /// Why the agent asks for no new domains.
    pub fault: String,
    pub(crate) attempts: SessionAttempts,
}

impl NodeObservation {
    /// Merges a report and returns its changes.
    ///
    /// A full report mostly repeats the previous one, so unchanged entries are compared but not
    /// copied.
    pub fn take(&mut self, mut report: Report, acked_revision: u64, now_ms: u64) -> ReportChanges {
        let (session_changed, knew) = (self.session_state(), self.acked_revision);
        self.last_seen_ms = now_ms;
        self.reported = true;
        self.acked_revision = acked_revision;
        self.usage = report.usage.unwrap_or_default();
        self.wall_seconds = report.wall_seconds;
        self.encryption = Some((&report).into());
        self.host_addresses = super::machine_addresses(&report.host_addresses);
        self.bridge_mtus = report.bridge_mtus;
        self.vlan_bridges = report.vlan_bridges;
        self.jobs = report.jobs;
        self.quiet_domains = report.quiet_domains.into_iter().collect();
        self.nat_limited_domains = report.nat_limited_domains.into_iter().collect();
        self.routing_error = report.routing_error;
        self.fault = report.fault;
        if acked_revision > 0 {
            self.attempts.note_acknowledgement();
        }
        let gone = report.only_changes.then_some(report.gone.as_slice());
        let has_loads = gone.is_none() || !report.domains.is_empty();
        let replicas = ReportedReplicas::new(report.replicas, report.wall_seconds);
        let replicas_before = mem::replace(&mut self.replicas, replicas);
        report.bases.sort_by(|a, b| a.volume_uid.cmp(&b.volume_uid));
        let bases_before = mem::replace(&mut self.bases, report.bases.into());
        self.transfers.take_bases(&self.bases, now_ms);
        let changes = ReportChanges {
            base_updates: have_updates_changed(&bases_before, &self.bases),
            replicas: self.replicas.changes(&replicas_before),
            session_changed: self.session_state() != session_changed,
            acked_since: self.acked_since(knew),
            domains: self.domains.take(report.domains, gone, replace_domain),
            volumes: self.volumes.take(report.volumes, gone, replace_volume),
            snapshots: self.snapshots.take(report.snapshots, gone, replace_any),
            images: !report.same_images && replace_any(&mut self.images, report.images),
            pools: !self.pools.take(report.pools, None, replace_pool).is_empty(),
        };
        for uid in &changes.volumes {
            self.transfers.take_volume(uid, self.volumes.get(uid), now_ms);
        }
        for uid in &changes.snapshots {
            self.transfers.take_snapshot(uid, self.snapshots.get(uid), now_ms);
        }
        for uid in &changes.domains {
            self.transfers.take_domain(uid, self.domains.get(uid), now_ms);
            match self.domains.get(uid).is_some_and(|domain| domain.unassigned) {
                true => self.unassigned_uids.insert(uid.clone()),
                false => self.unassigned_uids.remove(uid),
            };
        }
        if has_loads || !changes.domains.is_empty() || self.domains.is_empty() {
            let are_others = !changes.domains.is_empty();
            Arc::make_mut(&mut self.load).take((&self.usage, &self.domains), are_others, now_ms);
        }
        changes
    }

    /// The differences from an earlier observation.
    #[must_use]
    pub fn changes(&self, before: &Self) -> ReportChanges {
        ReportChanges {
            session_changed: self.session_state() != before.session_state(),
            acked_since: self.acked_since(before.acked_revision),
            domains: changed(&before.domains, &self.domains),
            volumes: changed(&before.volumes, &self.volumes),
            snapshots: changed(&before.snapshots, &self.snapshots),
            replicas: self.replicas.changes(&before.replicas),
            base_updates: have_updates_changed(&before.bases, &self.bases),
            images: self.images != before.images,
            pools: self.pools != before.pools,
        }
    }

    /// The domains on the node that its desired state does not list, such as orphans.
    pub(crate) fn unassigned(&self) -> impl Iterator<Item = &ObservedDomain> {
        self.unassigned_uids.iter().filter_map(|uid| self.domains.get(uid))
    }

    /// The last known specs of unassigned domains, whose addresses and memory remain in use.
    pub(crate) fn unassigned_specs(&self) -> impl Iterator<Item = &DomainSpec> {
        self.unassigned().filter_map(|domain| domain.assignment.as_ref()?.spec.as_ref())
    }

    /// Whether the report lists the content of the node's pools.
    pub(crate) fn has_scanned_pools(&self) -> bool {
        !self.pools.is_empty()
            && self.pools.values().all(|pool| pool.state() != PoolState::Unspecified)
    }

    fn session_state(&self) -> (bool, bool) {
        (self.connected, self.reported)
    }

    /// The start of the newly acknowledged revisions, if any.
    fn acked_since(&self, before: u64) -> Option<u64> {
        (self.acked_revision != before).then_some(before.min(self.acked_revision))
    }

    /// Clears everything that was observed before the host rebooted.
    pub fn forget(&mut self) {
        self.domains.clear();
        self.unassigned_uids.clear();
        self.pools.clear();
        self.volumes.clear();
        self.images.clear();
        self.snapshots.clear();
        self.jobs.clear();
        self.replicas = ReportedReplicas::default();
        self.bases = Arc::default();
        self.quiet_domains.clear();
        self.nat_limited_domains.clear();
        self.routing_error.clear();
        self.fault.clear();
        self.load = Arc::default();
        self.transfers = Transfers::default();
    }
}

/// The differences between a node's report and its previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportChanges {
    /// The node's session has opened or closed.
    pub session_changed: bool,
    /// The agent has acknowledged the desired-state changes since this revision.
    pub acked_since: Option<u64>,
    /// The uids of changed domains.
    pub domains: BTreeSet<String>,
    /// The uids of changed volumes.
    pub volumes: BTreeSet<String>,
    /// The uids of changed snapshot parts.
    pub snapshots: BTreeSet<String>,
    /// The uids of the domains whose replicas have changed.
    pub replicas: BTreeSet<String>,
    /// An update of one of the node's bases has ended.
    pub base_updates: bool,
    /// The node's images have changed.
    pub images: bool,
    /// The node's pools have changed.
    pub pools: bool,
}

impl ReportChanges {
    /// Whether nothing has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn changed<T: Keyed + PartialEq>(
    before: &ReportEntries<T>,
    now: &ReportEntries<T>,
) -> BTreeSet<String> {
    let gone = before.keys().filter(|name| !now.contains_key(name));
    let other = now.values().filter(|one| before.get(one.key()) != Some(one));
    gone.chain(other.map(Keyed::key)).map(str::to_owned).collect()
}

/// Replaces the value, and returns whether it changed.
fn replace_any<T: PartialEq>(current: &mut T, reported: T) -> bool {
    let is_other = *current != reported;
    if is_other {
        *current = reported;
    }
    is_other
}

/// Usage does not count as a change, because no step waits for it.
fn replace_domain(current: &mut ObservedDomain, reported: ObservedDomain) -> bool {
    current.usage = reported.usage;
    replace_any(current, reported)
}

fn replace_volume(current: &mut ObservedVolume, reported: ObservedVolume) -> bool {
    current.allocated_bytes = reported.allocated_bytes;
    current.copy.clone_from(&reported.copy);
    replace_any(current, reported)
}

fn replace_pool(current: &mut ObservedPool, reported: ObservedPool) -> bool {
    current.used_bytes = reported.used_bytes;
    replace_any(current, reported)
}

/// The last reports of all nodes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// By node. Nodes that have not contacted this leader are missing.
    pub nodes: RedBlackTreeMapSync<NodeId, Arc<NodeObservation>>,
    /// The revision at which each node's desired state last changed, if known. An agent that has
    /// acknowledged that revision is up to date with all later ones too.
    pub desired_revisions: Option<DesiredRevisions>,
}

/// A node's report of one domain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DomainReport<'a> {
    /// The node has not reported since the row was written.
    Unknown,
    /// The node has received the row's revision and does not report the domain.
    Absent,
    /// The domain is on the node, in this state.
    Present(&'a ObservedDomain),
}

impl Observed {
    /// The node's report of the domain `uid`, whose row was last written at `mod_revision`.
    #[must_use]
    pub fn side(&self, node_id: &str, uid: &str, mod_revision: u64) -> DomainReport<'_> {
        let Some(node) = self.nodes.get(&NodeId::trusted(node_id)) else {
            return DomainReport::Unknown;
        };
        match node.domains.get(uid) {
            Some(domain) => DomainReport::Present(domain),
            None if self.knows(node_id, mod_revision) => DomainReport::Absent,
            None => DomainReport::Unknown,
        }
    }

    /// Whether the node's latest report reflects `revision`.
    #[must_use]
    pub fn knows(&self, node: &str, revision: u64) -> bool {
        let id = NodeId::trusted(node);
        self.nodes.get(&id).is_some_and(|node| {
            let is_current = || {
                self.desired_revisions
                    .as_ref()
                    .is_some_and(|t| node.acked_revision >= t.changed(&id))
            };
            node.reported && (node.acked_revision >= revision || is_current())
        })
    }

    /// Whether the node has confirmed the removal: its report reflects `mod_revision`, the garbage
    /// row's last write, and no longer lists the data.
    #[must_use]
    pub fn is_without(&self, garbage: &GarbageRecord, mod_revision: u64) -> bool {
        let Some(node) = self.nodes.get(&garbage.node_id()) else { return false };
        self.knows(&garbage.node, mod_revision)
            && !node.volumes.contains_key(&garbage.volume_uid)
            && !node.snapshots.contains_key(&garbage.snapshot_uid)
&& node.replicas.get((&garbage.replica_domain_uid, &garbage.pool)).is_none()
// An agent lists the replicas of a pool only after it has scanned it.
&& (garbage.replica_domain_uid.is_empty() || node.has_scanned_pools())
            && !node.images.iter().any(|image| image.digest == garbage.image_digest)
    }

    /// Returns a node's observation for modification, creating it if necessary.
    pub fn node_mut(&mut self, id: &NodeId) -> &mut NodeObservation {
        if !self.nodes.contains_key(id) {
            self.nodes.insert_mut(id.clone(), Arc::default());
        }
        // The entry was inserted above if it was missing.
        Arc::make_mut(self.nodes.get_mut(id).unwrap_or_else(|| unreachable!()))
    }

    /// A node's latest report of a volume, regardless of revision.
    #[must_use]
    pub fn volume(&self, node: &str, uid: &str) -> Option<&ObservedVolume> {
        self.nodes.get(&NodeId::trusted(node))?.volumes.get(uid)
    }

    /// Whether the node's latest report has the volume's data. A node also reports a volume that it
    /// should have but lacks, as FAILED.
    pub(crate) fn holds(&self, node: &str, uid: &str) -> bool {
        self.volume(node, uid).is_some_and(|report| report.state() != VolumeState::Failed)
    }

    /// The data that a copy of this node's volume writes: its used space if known, otherwise its size.
    pub(crate) fn data_bytes(&self, node: &str, volume: &VolumeRecord) -> u64 {
        let Some(reported) = self.volume(node, &volume.uid) else { return volume.size_bytes };
        // 0 also stands for a volume that has not been measured. It cannot hold more than its pool.
        let pool =
            self.nodes.get(&NodeId::trusted(node)).and_then(|seen| seen.pools.get(&reported.pool));
        match (reported.allocated_bytes, pool.filter(|pool| pool.size_bytes > 0)) {
            (0, Some(pool)) if pool.used_bytes > 0 || volume.size_bytes > pool.size_bytes => {
                pool.used_bytes.min(volume.size_bytes)
            }
            (0, _) => volume.size_bytes,
            (bytes, _) => bytes.min(volume.size_bytes),
        }
    }

    /// A domain's load, as last reported by its node.
    pub(crate) fn load_of(&self, domain: &DomainRecord) -> MeasuredLoad {
        let seen = self.nodes.get(&domain.node_id());
        seen.map(|seen| seen.load.domain(&domain.uid)).unwrap_or_default()
    }

    /// A node's latest report of a snapshot part, regardless of revision.
    #[must_use]
    pub fn snapshot(&self, node: &str, part: &str) -> Option<&ObservedSnapshot> {
        self.nodes.get(&NodeId::trusted(node))?.snapshots.get(part)
    }

    /// A node's latest report of a job.
    #[must_use]
    pub fn job(&self, node: &str, id: &str) -> Option<&ObservedJob> {
        self.nodes.get(&NodeId::trusted(node))?.jobs.iter().find(|job| job.id == id)
    }

    /// A node's latest report of a domain, regardless of revision.
    #[must_use]
    pub fn domain(&self, node: &str, uid: &str) -> Option<&ObservedDomain> {
        self.nodes.get(&NodeId::trusted(node))?.domains.get(uid)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::DomainUsage;

    use super::*;

    /// For any sequence of full or incremental reports, the observation equals the latest state,
    /// and the returned changes equal the difference.
    #[test]
    fn a_report_replaces_the_one_before() {
        let (mut seen, mut random) = (NodeObservation::default(), 1_u32);
        let mut by_changes = NodeObservation::default();
        let mut dice = |sides: u32| {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (random >> 16) % sides
        };
        for now_ms in 1..500 {
            let mut domains = Vec::new();
            for uid in (0..8).filter(|_| dice(4) > 0).collect::<Vec<u32>>() {
                let usage = DomainUsage { cpu_millicores: dice(100), ..DomainUsage::default() };
                let place = dice(u32::try_from(domains.len()).unwrap() + 1) as usize;
                let domain = ObservedDomain {
                    uid: uid.to_string(),
                    epoch: u64::from(dice(3)),
                    usage: Some(usage),
                    ..ObservedDomain::default()
                };
                domains.insert(place, domain);
            }
            let before = seen.clone();
            let changes =
                seen.take(Report { domains: domains.clone(), ..Report::default() }, 1, now_ms);
            let reported: BTreeMap<_, _> =
                domains.into_iter().map(|d| (d.uid.clone(), d)).collect();
            let is_new = |domain: &&ObservedDomain| before.domains.get(&domain.uid) != Some(domain);
            let gone = before.domains.keys().filter(|uid| !reported.contains_key(*uid));
            let report = Report {
                domains: reported.values().filter(is_new).cloned().collect(),
                gone: gone.map(str::to_owned).collect(),
                only_changes: now_ms > 1,
                ..Report::default()
            };
            assert_eq!(by_changes.take(report, 1, now_ms), changes);
            assert_eq!(by_changes.domains, seen.domains);
            assert!(seen.domains.values().eq(reported.values()));
            let before: BTreeMap<_, _> =
                before.domains.values().map(|d| (d.uid.clone(), d.clone())).collect();
            let epoch = |domains: &BTreeMap<String, ObservedDomain>, uid: &String| {
                domains.get(uid).map(|domain| domain.epoch)
            };
            let uids: BTreeSet<_> = before.keys().chain(reported.keys()).cloned().collect();
            let other = uids.into_iter().filter(|uid| epoch(&before, uid) != epoch(&reported, uid));
            assert_eq!(changes.domains, other.collect());
        }
    }
}
