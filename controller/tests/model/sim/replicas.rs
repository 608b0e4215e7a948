//! A node's replicas, which it pulls from the other node once in each interval.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{ObservedReplica, ReplicaSource, WantedReplica};

use super::storage::POOL;
use super::{Content, Node};

/// The newest complete round of a replica.
#[derive(Clone, Default)]
pub(in crate::model) struct Round {
    wall_seconds: i64,
    /// By the volume's uid.
    pub(in crate::model) contents: BTreeMap<String, Content>,
}

impl Node {
    pub(super) fn work_on_replicas(&mut self, peer: &Self, wall_seconds: i64) {
        for uid in self.desired.garbage.iter().map(|garbage| &garbage.replica_domain_uid) {
            if self.desired.replicas.iter().all(|wanted| wanted.domain_uid != *uid) {
                self.replicas.remove(uid);
            }
        }
        for wanted in &self.desired.replicas {
            let is_current = self.replicas.get(&wanted.domain_uid).is_some_and(|round| {
                round.contents.keys().eq(&wanted.volume_uids)
                    && wall_seconds < round.wall_seconds + i64::from(wanted.interval_seconds)
            });
            if wanted.is_source {
                self.replicas.remove(&wanted.domain_uid);
            } else if let Some(contents) = peer.serve(wanted).filter(|_| !is_current) {
                self.replicas.insert(wanted.domain_uid.clone(), Round { wall_seconds, contents });
            }
        }
    }

    /// A source sends a round only if both nodes agree on it.
    fn serve(&self, asked: &WantedReplica) -> Option<BTreeMap<String, Content>> {
        let agrees = |own: &WantedReplica| {
            own.is_source && own.epoch == asked.epoch && own.volume_uids == asked.volume_uids
        };
        if self.is_off
            || asked.peer_address != self.address
            || !self.desired.replicas.iter().any(agrees)
        {
            return None;
        }
        asked.volume_uids.iter().map(|uid| Some((uid.clone(), self.content(uid)?))).collect()
    }

    /// The uids of the volumes of which it should hold replicas.
    pub(in crate::model) fn replicated_volumes(&self) -> impl Iterator<Item = &String> {
        self.desired.replicas.iter().filter(|one| !one.is_source).flat_map(|one| &one.volume_uids)
    }

    pub(super) fn read_replica(&self, source: &ReplicaSource) -> Option<Content> {
        self.replicas.get(&source.domain_uid)?.contents.get(&source.volume_uid).cloned()
    }

    pub(super) fn report_replicas(&self) -> Vec<ObservedReplica> {
        let wanted = self.desired.replicas.iter().filter(|wanted| !wanted.is_source);
        let uids: BTreeSet<_> =
            wanted.map(|one| &one.domain_uid).chain(self.replicas.keys()).collect();
        let report = |uid: &String| {
            let round = self.replicas.get(uid).cloned().unwrap_or_default();
            ObservedReplica {
                domain_uid: uid.clone(),
                pool: POOL.into(),
                volume_uids: round.contents.into_keys().collect(),
                wall_seconds: round.wall_seconds,
                ..ObservedReplica::default()
            }
        };
        uids.into_iter().map(report).collect()
    }
}
