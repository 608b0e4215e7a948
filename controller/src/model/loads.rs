//! Running totals of the resources allocated on each node and in each shared pool.

use std::collections::BTreeSet;

use drover_types::NodeId;
use rpds::RedBlackTreeMapSync;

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
}

/// The contribution of one domain or detached volume to the totals.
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

    pub(super) fn add(&mut self, share: &Share) {
        for node in &share.nodes {
            let mut load = self.nodes.get(node).cloned().unwrap_or_default();
            load.reserved = load.reserved.plus(share.needs);
            load.standby = load.standby.plus(share.standby);
            for volume in share.volumes.iter().filter(|volume| volume.bytes > 0) {
                *load.pools.entry(volume.pool.clone()).or_default() += volume.bytes;
            }
            load.owned += u32::from(share.owner.as_ref() == Some(node));
            load.migrations += u32::from(share.moves);
            load.interfaces += share.interfaces;
            self.nodes.insert_mut(node.clone(), load);
        }
        for volume in &share.volumes {
            for uid in &volume.uids {
                let stored = self.shared(uid);
                let bytes = stored.bytes + volume.bytes;
                self.shared
                    .insert_mut(uid.clone(), PoolAllocation { bytes, volumes: stored.volumes + 1 });
            }
        }
    }

    /// Reverses `add`.
    pub(super) fn take(&mut self, share: &Share) {
        for node in &share.nodes {
            let Some(load) = self.nodes.get_mut(node) else { continue };
            load.reserved = load.reserved.less(share.needs);
            load.standby = load.standby.less(share.standby);
            for volume in &share.volumes {
                if let Some(bytes) = load.pools.get_mut(&volume.pool) {
                    *bytes = bytes.saturating_sub(volume.bytes);
                }
            }
            load.pools.retain(|_, bytes| *bytes > 0);
            load.owned = load.owned.saturating_sub(u32::from(share.owner.as_ref() == Some(node)));
            load.migrations = load.migrations.saturating_sub(u32::from(share.moves));
            load.interfaces = load.interfaces.saturating_sub(share.interfaces);
            if *load == Load::default() {
                self.nodes.remove_mut(node);
            }
        }
        for volume in &share.volumes {
            for uid in &volume.uids {
                let stored = self.shared(uid);
                match stored.volumes {
                    0 | 1 => drop(self.shared.remove_mut(uid)),
                    volumes => {
                        let bytes = stored.bytes.saturating_sub(volume.bytes);
                        let less = PoolAllocation { bytes, volumes: volumes - 1 };
                        self.shared.insert_mut(uid.clone(), less);
                    }
                }
            }
        }
    }
}
