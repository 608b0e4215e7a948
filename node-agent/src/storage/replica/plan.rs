//! The pure decisions about replicas. The rules:
//!
//! - The newest complete round is deleted only after a newer one is complete, or as garbage.
//! - A replica does not change while volumes are created from it, so they all get the same round.
//! - A source keeps the snapshots that the replica's node has, and none once replication has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::agent::v1::{Desired, WantedReplica, assignment};
use drover_storage::pool::VolumeId;
use drover_storage::zfs::replica::{ReplicaContents, ReplicaSnapshot, Round};
use uuid::Uuid;

/// The backoff after failures. A transfer starts again from its beginning, so it is costly.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The controller knows a round's age only to two seconds, and must see that it follows the transfer.
pub(super) const NEW_OWNER_DELAY: Duration = Duration::from_secs(3);

/// The part of the desired state that concerns replicas, by domain uid.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct DesiredReplicas {
    /// False before the controller's first message.
    is_known: bool,
    pub(super) wanted: BTreeMap<Uuid, WantedReplica>,
    /// With the pool's id.
    pub(super) garbage: BTreeSet<(Uuid, String)>,
    /// The ids of incoming live migrations.
    pub(super) incoming: BTreeMap<Uuid, String>,
    /// Replicas from which volumes are being created.
    creating: BTreeSet<Uuid>,
    /// A migration's destination owns the domain shortly before it becomes the source.
    assigned: BTreeSet<Uuid>,
}

/// Background work on a domain's replica in one pool.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ReplicaWork {
    Pull(WantedReplica),
    Delete(ReplicaContents),
}

impl DesiredReplicas {
    pub(super) fn new(desired: &Desired) -> Self {
        let uid = |text: &str| text.parse::<Uuid>().ok();
        let wanted = desired.replicas.iter();
        let garbage = desired.garbage.iter();
        let incoming = desired.domains.iter().filter_map(|domain| match &domain.role {
            Some(assignment::Role::Incoming(it)) => {
                Some((uid(&domain.uid)?, it.migration_id.clone()))
            }
            _ => None,
        });
        let creating = desired.volumes.iter().filter(|volume| volume.create);
        Self {
            is_known: true,
            wanted: wanted.filter_map(|it| Some((uid(&it.domain_uid)?, it.clone()))).collect(),
            garbage: garbage
                .filter_map(|it| Some((uid(&it.replica_domain_uid)?, it.pool.clone())))
                .collect(),
            incoming: incoming.collect(),
            assigned: desired.domains.iter().filter_map(|it| uid(&it.uid)).collect(),
            creating: creating.filter_map(|it| uid(&it.replica.as_ref()?.domain_uid)).collect(),
        }
    }

    pub(super) fn in_pool(&self, domain: Uuid, pool: &str) -> Option<&WantedReplica> {
        self.wanted.get(&domain).filter(|wanted| wanted.pool == pool)
    }

    pub(super) fn is_paused(&self, domain: Uuid) -> bool {
        !self.is_known || self.incoming.contains_key(&domain) || self.creating.contains(&domain)
    }

    pub(super) fn work(
        &self,
        domain: Uuid,
        pool: &str,
        have: &ReplicaContents,
    ) -> Option<ReplicaWork> {
        if self.is_paused(domain) {
            return None;
        }
        let is_in_replica = |snapshot: &ReplicaSnapshot| have.zvols.contains(&snapshot.zvol);
        if let Some(wanted) = self.in_pool(domain, pool) {
            if wanted.is_source {
                // The volumes have taken over the snapshots of this node's former replica.
                let (snapshots, on_volumes) =
                    have.snapshots.iter().cloned().partition(is_in_replica);
                let rest = ReplicaContents { snapshots, zvols: have.zvols.clone() };
                let is_unused = !rest.zvols.is_empty() && !Vec::is_empty(&on_volumes);
                return is_unused.then_some(ReplicaWork::Delete(rest));
            }
            let is_idle = self.assigned.contains(&domain)
                || wanted.peer_address.is_empty()
                || wanted.volume_uids.is_empty();
            return (!is_idle).then(|| ReplicaWork::Pull(wanted.clone()));
        }
        let mut obsolete = have.clone();
        if !self.garbage.contains(&(domain, pool.to_owned())) {
            obsolete.snapshots.retain(|snapshot| !is_in_replica(snapshot));
            obsolete.zvols.clear();
        }
        (obsolete != ReplicaContents::default()).then_some(ReplicaWork::Delete(obsolete))
    }
}

impl ReplicaWork {
    /// Whether the domain was transferred since the `last` work.
    pub(super) fn is_for_new_owner(&self, last: &Self) -> bool {
        matches!((self, last), (Self::Pull(new), Self::Pull(old)) if new.owner_generation != old.owner_generation)
    }

    /// The time until the same work is due again, after an attempt that took `duration`.
    pub(super) fn pause(&self, failures: u32, duration: Duration) -> Duration {
        match (self, failures) {
            (Self::Pull(wanted), 0) => {
                Duration::from_secs(wanted.interval_seconds.into()).saturating_sub(duration)
            }
            _ => (RETRY_MIN * (1 << failures.saturating_sub(1).min(8))).min(RETRY_MAX),
        }
    }
}

/// The snapshots of the newest complete round, ordered by volume. Empty if there is none.
pub(super) fn complete_round(have: &ReplicaContents) -> Vec<&ReplicaSnapshot> {
    let mut rounds = BTreeMap::<Round, BTreeMap<VolumeId, &ReplicaSnapshot>>::new();
    for snapshot in &have.snapshots {
        rounds.entry(snapshot.name.round).or_default().insert(snapshot.name.volume, snapshot);
    }
    let newest = rounds.into_iter().rfind(|(round, parts)| parts.len() == round.volume_count);
    newest.map(|(_, parts)| parts.into_values().collect()).unwrap_or_default()
}

/// The newest snapshot that was taken of a volume, even in an incomplete round.
pub(super) fn newest_of(have: &ReplicaContents, volume: VolumeId) -> Option<&ReplicaSnapshot> {
    have.snapshots.iter().filter(|it| it.name.volume == volume).max_by_key(|it| it.name.round)
}

/// Source: the newest snapshot on a volume that the other node has too.
pub(super) fn common_base(have: &ReplicaContents, volume: VolumeId, known: &[u64]) -> Option<u64> {
    let mut snapshots = have.snapshots.iter();
    snapshots.rfind(|it| it.is_on(volume) && known.contains(&it.guid)).map(|it| it.guid)
}

/// Replica: everything but the newest complete round and the bases of the next one.
pub(super) fn superseded(have: &ReplicaContents, volumes: &[VolumeId]) -> ReplicaContents {
    let complete = complete_round(have);
    let bases = volumes.iter().filter_map(|volume| newest_of(have, *volume));
    let kept: Vec<u64> = bases.chain(complete.iter().copied()).map(|it| it.guid).collect();
    let mut obsolete = all_except(have, &kept);
    if complete.is_empty() {
        // A zvol whose snapshot an operator has deleted still has the data.
        obsolete.zvols.clear();
    }
    obsolete
}

/// The snapshots with other GUIDs, and the zvols that have only those.
pub(super) fn all_except(have: &ReplicaContents, guids: &[u64]) -> ReplicaContents {
    let (kept, snapshots): (Vec<_>, Vec<_>) =
        have.snapshots.iter().cloned().partition(|it| guids.contains(&it.guid));
    let zvols = have.zvols.iter().filter(|zvol| kept.iter().all(|it| it.zvol != **zvol));
    ReplicaContents { snapshots, zvols: zvols.cloned().collect() }
}

#[cfg(test)]
mod tests {
    use drover_proto::agent::v1::{Assignment, Garbage, Incoming, ReplicaSource, WantedVolume};
    use drover_storage::zfs::replica::SnapshotName;

    use super::*;

    const DOMAIN: Uuid = Uuid::from_u128(9);

    fn volume(number: u64) -> VolumeId {
        Uuid::from_u128(number.into()).into()
    }

    /// A domain with two disks. The digits of a GUID are its round and its volume. A snapshot with
    /// an empty zvol name is on its volume.
    fn contents(snapshots: &[(u64, &str)], zvols: &[&str]) -> ReplicaContents {
        let snapshots = snapshots.iter().map(|&(guid, zvol)| {
            // The clock runs backwards.
            let (sequence, volume) = (guid / 10, volume(guid % 10));
            let wall_seconds = 100 - sequence as i64;
            let round = Round { sequence, epoch: 1, wall_seconds, volume_count: 2 };
            let zvol =
                if zvol.is_empty() { format!("drover_volume_{volume}") } else { zvol.into() };
            let name = SnapshotName { domain: DOMAIN, round, volume };
            ReplicaSnapshot { name, zvol, guid, bytes: 512, is_last: true }
        });
        let zvols = zvols.iter().map(ToString::to_string).collect();
        ReplicaContents { snapshots: snapshots.collect(), zvols }
    }

    fn wanted() -> WantedReplica {
        WantedReplica {
            domain_uid: DOMAIN.to_string(),
            pool: "zfs".into(),
            peer_address: "a:1".into(),
            volume_uids: vec![volume(1).to_string()],
            interval_seconds: 60,
            ..WantedReplica::default()
        }
    }

    #[test]
    fn a_complete_round_stays_until_all_disks_of_a_newer_one_have_arrived() {
        let (volumes, zvols) = ([volume(1), volume(2)], ["a", "b"]);
        let all = [(11, "a"), (12, "b"), (21, "a"), (31, "a"), (32, "b")];
        let partial = contents(&all[..4], &zvols);
        assert_eq!(complete_round(&partial).iter().map(|it| it.guid).collect::<Vec<_>>(), [11, 12]);
        assert_eq!(superseded(&partial, &volumes), contents(&[(21, "a")], &[]));
        assert_eq!(superseded(&contents(&all, &zvols), &volumes), contents(&all[..3], &[]));
    }

    #[test]
    fn a_full_copy_replaces_the_old_zvol_only_when_its_round_is_complete() {
        let (volumes, zvols) = ([volume(3), volume(2)], ["a", "b", "c"]);
        let all = [(11, "a"), (12, "b"), (23, "c"), (22, "b")];
        assert_eq!(superseded(&contents(&all[..3], &zvols), &volumes), contents(&[], &[]));
        // An operator has deleted the first snapshot.
        assert_eq!(superseded(&contents(&all[1..3], &zvols), &volumes), contents(&[], &[]));
        assert_eq!(superseded(&contents(&all, &zvols), &volumes), contents(&all[..2], &["a"]));
    }

    #[test]
    fn the_base_is_the_newest_snapshot_of_the_volume_that_both_nodes_have() {
        let have = contents(&[(11, ""), (21, ""), (22, ""), (31, ""), (41, "a")], &["a"]);
        assert_eq!(common_base(&have, volume(1), &[11, 21, 22, 41]), Some(21));
        assert_eq!(common_base(&have, volume(2), &[11, 12]), None);
    }

    #[test]
    fn only_garbage_deletes_a_replica() {
        let have = contents(&[(11, "a"), (21, "")], &["a"]);
        let work = |desired: &Desired| DesiredReplicas::new(desired).work(DOMAIN, "zfs", &have);
        assert_eq!(DesiredReplicas::default().work(DOMAIN, "zfs", &have), None);
        let mut desired = Desired::default();
        assert_eq!(work(&desired), Some(ReplicaWork::Delete(contents(&[(21, "")], &[]))));
        let (pool, replica_domain_uid) = ("zfs".into(), DOMAIN.to_string());
        desired.garbage = vec![Garbage { pool, replica_domain_uid, ..Garbage::default() }];
        assert_eq!(work(&desired), Some(ReplicaWork::Delete(have.clone())));
        desired.replicas = vec![WantedReplica { peer_address: String::new(), ..wanted() }];
        assert_eq!(work(&desired), None);
    }

    #[test]
    fn a_new_source_deletes_its_replica_once_the_volumes_have_its_snapshots() {
        let replicas = vec![WantedReplica { is_source: true, ..wanted() }];
        let desired = DesiredReplicas::new(&Desired { replicas, ..Desired::default() });
        let work = |zvol| desired.work(DOMAIN, "zfs", &contents(&[(11, zvol)], &["a"]));
        assert_eq!(work("a"), None);
        assert_eq!(work(""), Some(ReplicaWork::Delete(contents(&[], &["a"]))));
    }

    #[test]
    fn rounds_pause_during_a_restart_or_migration() {
        let work =
            |desired| DesiredReplicas::new(&desired).work(DOMAIN, "zfs", &contents(&[], &[]));
        let pulls = || Desired { replicas: vec![wanted()], ..Desired::default() };
        assert_eq!(work(pulls()), Some(ReplicaWork::Pull(wanted())));
        let replica = Some(ReplicaSource { domain_uid: DOMAIN.to_string(), ..Default::default() });
        let volumes = vec![WantedVolume { create: true, replica, ..WantedVolume::default() }];
        assert_eq!(work(Desired { volumes, ..pulls() }), None);
        let owner = assignment::Role::Owner(Default::default());
        for role in [assignment::Role::Incoming(Incoming::default()), owner].map(Some) {
            let domains =
                vec![Assignment { uid: DOMAIN.to_string(), role, ..Assignment::default() }];
            assert_eq!(work(Desired { domains, ..pulls() }), None);
        }
    }

    #[test]
    fn rounds_keep_their_interval_and_failures_back_off() {
        let pause = |(failures, seconds)| {
            ReplicaWork::Pull(wanted()).pause(failures, Duration::from_secs(seconds)).as_secs()
        };
        assert_eq!([(0, 5), (0, 90), (1, 5), (3, 5), (999, 5)].map(pause), [55, 0, 2, 8, 60]);
    }
}
