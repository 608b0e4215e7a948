//! Migrations that also move disks into another pool.
//!
//! Both pools may be visible to both nodes, so each copy gets a new uid. The volumes' rows describe
//! the source until the migration ends; the destination sees them through [`on_node`].

use std::borrow::Cow;
use std::collections::BTreeMap;

use drover_types::{MachineVersion, NodeId, Reason, Rejection};

use crate::model::{AgentFeature, DomainRecord, Migration, VolumeRecord, is_at_rest, on_node};
use crate::scheduler::{ClusterView, PlaceOptions, PoolNeeds, Resources, lacks};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::storage::content::volume_at;

/// The pool that disks move into.
#[derive(Clone, Debug, Default)]
pub struct PoolChange {
    /// The pool's id on the destination. Empty changes nothing.
    pub pool: String,
    /// The indexes of the disks. Empty selects all, and any saved memory.
    pub disks: Vec<u32>,
}

impl PoolChange {
    /// The volumes that have to move.
    pub(super) fn volumes<'a>(
        &self,
        cx: &Context<'a>,
        domain: &'a DomainRecord,
    ) -> Result<Vec<&'a VolumeRecord>, Refusal> {
        if self.pool.is_empty() {
            return Ok(Vec::new());
        }
        let disks = domain.spec.as_ref().map_or(&[][..], |spec| &spec.disks);
        let chosen = self
            .disks
            .iter()
            .map(|index| volume_at(cx, disks, "disks", *index).map(|row| &row.value.id));
        let chosen: Vec<_> = chosen.collect::<Result<_, _>>()?;
        let all = cx.world.volumes_of(domain).map(|row| &row.value);
        let moved: Vec<_> = all
            .filter(|volume| {
                volume.pool != self.pool && (chosen.is_empty() || chosen.contains(&&volume.id))
            })
            .collect();
        if moved.is_empty() {
            return Err(Rejection::new(&self.pool, "a pool that the disks are not in yet")
                .at("pool")
                .into());
        }
        let reported = cx.observed.domain(&domain.node, &domain.uid);
        let is_able = is_at_rest(domain) || reported.is_some_and(|vmm| vmm.supports_pool_change);
        if !is_able || !cx.world.supports(&domain.node, AgentFeature::PoolChange) {
            let subject = domain.name();
            let message = format!(
                "{subject} cannot change its pool yet: upgrade the agent of nodes/{}, and then its VMMs",
                domain.node
            );
            return Err(Refusal::precondition(subject, Reason::AgentTooOld, message));
        }
        Ok(moved)
    }

    /// Requires space in the new pool instead of the old ones.
    pub(super) fn adjust(
        &self,
        cx: &Context<'_>,
        view: &ClusterView,
        (domain, moved): (&DomainRecord, &[&VolumeRecord]),
        options: &mut PlaceOptions,
    ) {
        if moved.is_empty() {
            return;
        }
        let (mut size, mut data) = (0, 0);
        for volume in moved {
            let bytes = cx.observed.data_bytes(&domain.node, volume);
            options.disks.entry(volume.pool.clone()).and_modify(|all| *all -= volume.size_bytes);
            options.data.entry(volume.pool.clone()).and_modify(|all| *all -= bytes);
            (size, data) = (size + volume.size_bytes, data + bytes);
        }
        options.disks.retain(|_, bytes| *bytes > 0);
        let [disks, data] = [size, data].map(|bytes| PoolNeeds::from([(self.pool.clone(), bytes)]));
        let in_new_pool = PlaceOptions { disks, data, ..PlaceOptions::default() };
        let sectors = |node: &NodeId, pool: &str| {
            Some(cx.observed.nodes.get(node)?.pools.get(pool)?.sector_bytes)
        };
        let sees_sectors = !MachineVersion::from(domain.machine_version).has_fixed_sector_size();
        let from = domain.node_id();
        for (id, node) in &view.nodes {
            let why = if !cx.world.supports(id.as_str(), AgentFeature::PoolChange) {
                Some(AgentFeature::PoolChange.missing())
            } else if let Some(why) = lacks(id, node, Resources::default(), &in_new_pool) {
                Some(why)
            } else {
                let differs = moved
                    .iter()
                    .any(|volume| sectors(&from, &volume.pool) != sectors(id, &self.pool));
                (sees_sectors && differs)
                    .then(|| format!("its pool {} has another sector size", self.pool))
            };
            if let Some(why) = why {
                options.excluded.entry(id.clone()).or_insert(why);
            }
        }
    }

    /// Records the change in a new migration.
    pub(super) fn record(
        &self,
        cx: &Context<'_>,
        moved: &[&VolumeRecord],
        migration: &mut Migration,
    ) {
        let new_uids: BTreeMap<_, _> =
            moved.iter().map(|volume| (volume.uid.clone(), cx.ids.uuid())).collect();
        migration.shared_volumes.retain(|uid| !new_uids.contains_key(uid));
        migration.new_uids = new_uids;
        migration.pool.clone_from(&self.pool);
    }
}

/// Makes the copies the domain's volumes, because the destination has become its owner for good.
pub(super) fn commit(update: &mut DomainUpdate<'_>, migration: &Migration) {
    for row in update.cx.world.volumes_of(&update.row.value) {
        let Cow::Owned(volume) = on_node(Some(migration), &row.value, &migration.to) else {
            continue;
        };
        let name = volume.name();
        let disks = update.domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
        disks
            .filter(|disk| disk.volume == name)
            .for_each(|disk| disk.pool.clone_from(&volume.pool));
        update.write(|txn| txn.unchanged(row).put(&volume));
    }
}
