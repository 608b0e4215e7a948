//! Bases in the rows and in the agents' reports. `workflows/migration/bases.rs` explains them.

use drover_proto::agent::v1::ObservedBase;
use drover_proto::store::v1::Base;
use drover_proto::v1::BaseOrigin;
use drover_types::{DomainId, NodeId};
use rpds::RedBlackTreeSetSync;

use super::index::Index;
use super::{DomainRecord, Observed, VolumeRecord, World, tenant_of};
use crate::store::Versioned;

/// The entry that lets this node keep bases of the domain's disks.
pub(crate) fn base_on<'a>(domain: &'a DomainRecord, node: &str) -> Option<&'a Base> {
    domain.bases.iter().find(|base| base.node == node && base.tenant == tenant_of(domain))
}

/// The indexes of domains with bases. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct BaseIndex {
    by_node: Index<NodeId, DomainId>,
    by_expiry: RedBlackTreeSetSync<(i64, DomainId)>,
}

impl BaseIndex {
    pub(super) fn put(&mut self, domain: &DomainRecord) {
        for base in &domain.bases {
            self.by_node.put(base.node_id(), domain.id());
            self.by_expiry.insert_mut((base.expire_clock_ms, domain.id()));
        }
    }

    pub(super) fn remove(&mut self, id: &DomainId, domain: &DomainRecord) {
        for base in &domain.bases {
            self.by_node.remove(&base.node_id(), id);
            self.by_expiry.remove_mut(&(base.expire_clock_ms, id.clone()));
        }
    }
}

impl World {
    /// The domains of which the node may keep bases, sorted by id.
    pub(crate) fn bases_on(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = (&DomainId, &Versioned<DomainRecord>)> {
        self.bases.by_node.of(node).filter_map(|id| self.domains.get_key_value(id))
    }

    /// The domains with a base that has expired by this time.
    pub(crate) fn with_expired_base(&self, clock_ms: i64) -> impl Iterator<Item = &DomainId> {
        self.bases.by_expiry.iter().take_while(move |(due, _)| *due <= clock_ms).map(|(_, id)| id)
    }

    /// The domain's disks that can have a base on this node. A replica serves the same purpose.
    pub(crate) fn based_disks<'a>(
        &'a self,
        domain: &'a DomainRecord,
        node: &'a str,
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        self.local_data_disks(domain).filter(move |volume| {
            domain.replication.is_none() && self.shared_uid(node, &volume.pool).is_empty()
        })
    }

    /// The disks of which the node reports a base, each with the data in that base.
    pub(crate) fn base_data<'a>(
        &'a self,
        observed: &'a Observed,
        domain: &'a DomainRecord,
        base: &'a Base,
    ) -> impl Iterator<Item = (&'a VolumeRecord, u64)> {
        self.based_disks(domain, &base.node).filter_map(move |volume| {
            // An agent reports 1 if the pool cannot tell.
            match observed.base(&base.node, &volume.uid)?.allocated_bytes {
                0 => None,
                1 if base.origin() != BaseOrigin::Partial => {
                    Some((volume, observed.data_bytes(&domain.node, volume)))
                }
                bytes => Some((volume, bytes)),
            }
        })
    }
}

impl Observed {
    /// A node's latest report of a volume's base.
    pub(crate) fn base(&self, node: &str, volume_uid: &str) -> Option<&ObservedBase> {
        let bases = &self.nodes.get(&NodeId::trusted(node))?.bases;
        bases.get(bases.binary_search_by(|base| base.volume_uid.as_str().cmp(volume_uid)).ok()?)
    }
}

/// Whether an update of a base has ended or was withdrawn between two reports.
pub(super) fn have_updates_changed(before: &[ObservedBase], now: &[ObservedBase]) -> bool {
    fn ended(bases: &[ObservedBase]) -> impl Iterator<Item = (&String, &String)> {
        let ended = bases.iter().filter(|base| !base.ended_update.is_empty());
        ended.map(|base| (&base.volume_uid, &base.ended_update))
    }
    !ended(before).eq(ended(now))
}
