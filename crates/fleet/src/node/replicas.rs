//! Replicas, which a node pulls from the domain's node once in each interval. A round takes no time
//! and no space.

use std::collections::BTreeMap;

use drover_proto::agent::v1::{ObservedReplica, ReplicaSource, WantedReplica};

use super::{DesiredState, Node, Volume};

/// The newest complete round of a replica.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    /// By uid. Empty before the first round.
    pub volumes: BTreeMap<String, Volume>,
    pool: String,
    epoch: u64,
    wall_seconds: i64,
    error: String,
}

impl Node {
    /// Removes the replicas that are garbage, or whose domain this node now owns.
    pub(super) fn remove_replicas(&mut self, desired: &DesiredState) {
        self.replicas.retain(|uid, _| {
            match desired.replicas().find(|one| one.domain_uid == *uid) {
                Some(wanted) => !wanted.is_source,
                None => desired.garbage().all(|garbage| garbage.replica_domain_uid != *uid),
            }
        });
    }

    pub(crate) fn due_replicas(&self, now_ms: u64) -> Vec<WantedReplica> {
        let is_current = |wanted: &WantedReplica| {
            self.replicas.get(&wanted.domain_uid).is_some_and(|round| {
                let due_seconds = round.wall_seconds + i64::from(wanted.interval_seconds);
                round.volumes.keys().eq(&wanted.volume_uids)
                    && (now_ms / 1000).cast_signed() < due_seconds
            })
        };
        self.desired.replicas().filter(|one| !one.is_source && !is_current(one)).cloned().collect()
    }

    /// A source sends a round only if both nodes agree on it.
    pub(crate) fn serve_round(&self, asked: &WantedReplica, now_ms: u64) -> Option<Replica> {
        self.desired.replicas().find(|own| {
            own.is_source && own.epoch == asked.epoch && own.volume_uids == asked.volume_uids
        })?;
        let volumes = asked.volume_uids.iter().map(|uid| Some((uid.clone(), self.volume(uid)?)));
        Some(Replica {
            volumes: volumes.collect::<Option<_>>()?,
            epoch: asked.epoch,
            wall_seconds: (now_ms / 1000).cast_signed(),
            ..Replica::default()
        })
    }

    /// Stores a round, unless it has failed with `error`.
    pub(crate) fn store_round(
        &mut self,
        wanted: &WantedReplica,
        round: Option<Replica>,
        error: &str,
    ) {
        let replica = self.replicas.entry(wanted.domain_uid.clone()).or_default();
        if let Some(round) = round.filter(|_| error.is_empty()) {
            *replica = round;
        }
        (replica.pool, replica.error) = (wanted.pool.clone(), error.into());
    }

    pub(crate) fn read_replica(&self, source: &ReplicaSource) -> Result<Volume, String> {
        let replica = self.replicas.get(&source.domain_uid);
        let volume = replica.and_then(|replica| replica.volumes.get(&source.volume_uid));
        volume.cloned().ok_or_else(|| "the replica has no complete round".into())
    }

    pub(super) fn report_replicas(&self) -> Vec<ObservedReplica> {
        let report = |(uid, replica): (&String, &Replica)| ObservedReplica {
            domain_uid: uid.clone(),
            pool: replica.pool.clone(),
            volume_uids: replica.volumes.keys().cloned().collect(),
            epoch: replica.epoch,
            wall_seconds: replica.wall_seconds,
            error: replica.error.clone(),
            ..ObservedReplica::default()
        };
        self.replicas.iter().map(report).collect()
    }
}
