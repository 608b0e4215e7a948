//! Running totals of the resources allocated on each node and in each shared pool.

use std::collections::{BTreeMap, BTreeSet};

use drover_types::NodeId;
use rpds::RedBlackTreeMapSync;
use smol_str::SmolStr;

use crate::scheduler::{PoolNeeds, Resources};

/// The resources allocated on a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Load {
    /// vCPUs and memory of the node's domains, including incoming and outgoing migrations.
    pub reserved: Resources,
    /// vCPUs and memory of the domains whose replicas it holds. They are not reserved.
    pub standby: Resources,
    /// The sizes of all these domains' volumes and of detached volumes, by the pool's id.
    pub pools: PoolNeeds,
    /// The sizes of the snapshots, by the pool's id.
    pub snapshots: PoolNeeds,
    /// The number of domains that the node owns.
    pub owned: u32,
    /// The number of incoming and outgoing migrations.
    pub migrations: u32,
    /// The number of the domains' interfaces.
    pub interfaces: usize,
}

/// The space allocated in a shared pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolAllocation {
    /// Sum of its volumes' sizes.
    pub bytes: u64,
    /// The number of volumes.
    pub volumes: u32,
    /// Sum of its snapshots' sizes.
    pub snapshot_bytes: u64,
}

/// The contribution of one domain, detached volume or snapshot to the totals.
#[derive(Clone, Debug, Default)]
pub(super) struct Share {
    /// The nodes whose totals include this share.
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) owner: Option<NodeId>,
    pub(super) needs: Resources,
    pub(super) standby: Resources,
    pub(super) moves: bool,
    pub(super) interfaces: usize,
    pub(super) volumes: Vec<SharedVolume>,
    pub(super) snapshots: Vec<SharedVolume>,
}

/// A node's id and a pool's id, or an empty id and a shared pool's uid, with the size of one domain's
/// volumes there.
type Footprint = (SmolStr, SmolStr, u64);

impl Share {
    fn footprints(&self) -> impl Iterator<Item = Footprint> {
        let mut sizes = BTreeMap::<(&str, &str), u64>::new();
        for volume in &self.volumes {
            let local = self.nodes.iter().map(|node| (node.as_str(), volume.pool.as_str()));
            for place in local.chain(volume.uids.iter().map(|uid| ("", uid.as_str()))) {
                *sizes.entry(place).or_default() += volume.bytes;
            }
        }
        sizes.into_iter().map(|((node, pool), bytes)| (node.into(), pool.into(), bytes))
    }
}

#[derive(Clone, Debug)]
pub(super) struct SharedVolume {
    pub(super) pool: String,
    pub(super) bytes: u64,
    /// The uids of the shared pools that `pool` resolves to on those nodes.
    pub(super) uids: BTreeSet<String>,
}

/// The totals per node and per shared pool. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Loads {
    nodes: RedBlackTreeMapSync<NodeId, Load>,
    shared: RedBlackTreeMapSync<String, PoolAllocation>,
    /// The number of domains with each footprint.
    footprints: RedBlackTreeMapSync<Footprint, u32>,
}

impl Loads {
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&NodeId, &Load)> {
        self.nodes.iter()
    }

    pub(super) fn on(&self, node: &NodeId) -> Option<&Load> {
        self.nodes.get(node)
    }

    pub(super) fn shared(&self, uid: &str) -> PoolAllocation {
        self.shared.get(uid).copied().unwrap_or_default()
    }

    /// The size of the largest domain in a pool that has at most `bytes_max` there, apart from one of
    /// `except_bytes`. A shared pool is named by its uid, without a node.
    pub(super) fn largest(
        &self,
        (node, pool): (&str, &str),
        bytes_max: u64,
        except_bytes: u64,
    ) -> u64 {
        let key = |bytes| (SmolStr::new(node), SmolStr::new(pool), bytes);
        let mut sizes = self.footprints.range(key(0)..=key(bytes_max));
        let found = sizes.rfind(|((.., bytes), count)| *bytes != except_bytes || **count > 1);
        found.map_or(0, |((.., bytes), _)| *bytes)
    }

    fn change_shared(&mut self, volumes: &[SharedVolume], change: fn(&mut PoolAllocation, u64)) {
        for volume in volumes {
            for uid in &volume.uids {
                let mut allocation = self.shared(uid);
                change(&mut allocation, volume.bytes);
                match allocation == PoolAllocation::default() {
                    true => drop(self.shared.remove_mut(uid)),
                    false => self.shared.insert_mut(uid.clone(), allocation),
                }
            }
        }
    }

    pub(super) fn add(&mut self, share: &Share) {
        for node in &share.nodes {
            let mut load = self.nodes.get(node).cloned().unwrap_or_default();
            load.reserved = load.reserved.plus(share.needs);
            load.standby = load.standby.plus(share.standby);
            add_sizes(&mut load.pools, &share.volumes);
            add_sizes(&mut load.snapshots, &share.snapshots);
            load.owned += u32::from(share.owner.as_ref() == Some(node));
            load.migrations += u32::from(share.moves);
            load.interfaces += share.interfaces;
            self.nodes.insert_mut(node.clone(), load);
        }
        self.change_shared(&share.volumes, |pool, bytes| {
            (pool.bytes, pool.volumes) = (pool.bytes + bytes, pool.volumes + 1);
        });
        self.change_shared(&share.snapshots, |pool, bytes| pool.snapshot_bytes += bytes);
        for footprint in share.footprints() {
            let count = self.footprints.get(&footprint).map_or(1, |count| count + 1);
            self.footprints.insert_mut(footprint, count);
        }
    }

    /// Reverses `add`.
    pub(super) fn take(&mut self, share: &Share) {
        for node in &share.nodes {
            let Some(load) = self.nodes.get_mut(node) else { continue };
            load.reserved = load.reserved.less(share.needs);
            load.standby = load.standby.less(share.standby);
            take_sizes(&mut load.pools, &share.volumes);
            take_sizes(&mut load.snapshots, &share.snapshots);
            load.owned = load.owned.saturating_sub(u32::from(share.owner.as_ref() == Some(node)));
            load.migrations = load.migrations.saturating_sub(u32::from(share.moves));
            load.interfaces = load.interfaces.saturating_sub(share.interfaces);
            if *load == Load::default() {
                self.nodes.remove_mut(node);
            }
        }
        self.change_shared(&share.volumes, |pool, bytes| {
            pool.bytes = pool.bytes.saturating_sub(bytes);
            pool.volumes = pool.volumes.saturating_sub(1);
        });
        self.change_shared(&share.snapshots, |pool, bytes| {
            pool.snapshot_bytes = pool.snapshot_bytes.saturating_sub(bytes);
        });
        for footprint in share.footprints() {
            match self.footprints.get_mut(&footprint) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.footprints.remove_mut(&footprint)),
            }
        }
    }
}

fn add_sizes(totals: &mut PoolNeeds, volumes: &[SharedVolume]) {
    for volume in volumes.iter().filter(|volume| volume.bytes > 0) {
        *totals.entry(volume.pool.clone()).or_default() += volume.bytes;
    }
}

fn take_sizes(totals: &mut PoolNeeds, volumes: &[SharedVolume]) {
    for volume in volumes {
        if let Some(bytes) = totals.get_mut(&volume.pool) {
            *bytes = bytes.saturating_sub(volume.bytes);
        }
    }
    totals.retain(|_, bytes| *bytes > 0);
}
