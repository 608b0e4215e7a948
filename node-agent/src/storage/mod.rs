//! Reconciles the volumes and snapshots in the node's pools with the desired state, fetches the
//! images that volumes need, and reports the pools' contents.
//!
//! ```text
//!  node ──DesiredStorage──► StorageTask ◄── progress, results ── jobs (blocking calls, bounded)
//!  reports, domains ◄─View──── │                                  │
//!                            plan(): what to do next            Pool (drover_storage)
//!  ImportImage, ReadImage, ReadVolume ─── images, read_volume ────┘
//! ```
//!
//! - `plan`: the pure function with all rules; start reading there
//! - `validate`: the checks of the desired state that need no pool contents
//! - `task`: executes the plan on blocking threads
//! - `fetch_image`, `copy_volume`, `restore_volume`, `take_snapshot`: jobs of several pool calls
//! - `verify_image`, `pool_record`: detect damaged images, and pools that are not mounted
//! - `bases`: creates volumes from the earlier copies that migrations start from
//! - `space`, `import_limits`: the space that volumes cannot use, and each import's share
//! - `replica`: replicas between ZFS pools, which have a task of their own
//! - `mappings`: unmaps the RBD volumes that no VMM needs
//! - `read_locks`: the volumes that transfers have locked, for which a start waits
//! - `images`, `import`, `download`, `read_volume`, `pull_volume`, `write_volume`: calls from
//!   controllers and other agents
//!
//! The task never blocks. Each call of a pool runs on a thread of its own, and their number is
//! bounded for each pool, so that a pool that hangs delays no other.

mod bases;
mod copy_volume;
mod create_image;
mod download;
mod fetch_image;
mod flag;
mod guest_kernel;
mod images;
mod import;
mod import_limits;
mod import_stream;
mod mappings;
mod plan;
mod pool_record;
mod pull_volume;
mod read_locks;
mod read_volume;
mod replica;
mod restore_volume;
mod space;
mod take_snapshot;
mod task;
pub mod validate;
mod verify_image;
mod write_volume;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use drover_proto::agent::v1::{
    CopyCounters, ObservedBase, ObservedImage, ObservedPool, ObservedSnapshot, ObservedVolume,
};
use drover_proto::v1::{PoolState, VolumeState};
use drover_storage::pool::PoolUsage;
use drover_storage::pool::{ImageInfo, Pool};
use drover_storage::{PoolError, PoolSpec};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::bandwidth::Bandwidth;
use crate::decide::Disks;
use crate::desired::Disk;
use crate::error::Error;
pub use flag::PoolFlag;
pub use images::{ImageResponses, Images, ImportResponses};
use mappings::VolumeClaims;
pub use plan::{DesiredStorage, VolumeUser};
use pool_record::PoolRecord;
pub use pull_volume::PullResponses;
pub use read_volume::{VolumeResponses, Volumes};
pub use replica::ReplicaServer;
use replica::Replicas;
pub use task::{start, start_with};
pub use write_volume::WriteResponses;

/// The longest wait of a job for a pool that the agent has not opened yet.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(60);

/// A pool of this node.
#[derive(Debug)]
struct NodePool {
    id: String,
    overcommit: f64,
    spec: PoolSpec,
    /// Empty until the pool could be opened.
    opened: OnceLock<Arc<dyn Pool>>,
    /// This node's name.
    node: String,
    /// The recorded identity of the pool behind this id.
    record: PoolRecord,
    images: verify_image::ImageVerdicts,
    image_space: space::ImageSpace,
}

impl NodePool {
    fn is_shared(&self) -> bool {
        self.spec.is_shared()
    }

    /// Whether the pool is in Ceph. Unlike the pool's methods, this also works before it is open.
    fn is_rbd(&self) -> bool {
        matches!(self.spec, PoolSpec::Rbd(_))
    }

    /// The identity of a pool that several nodes share; empty for the node's own pool, and for a
    /// shared one that was never opened.
    fn shared_uid(&self) -> &str {
        if self.is_shared() { self.record.uid() } else { "" }
    }

    /// Fails if another pool has taken a local pool's place. That can happen between two scans, so
    /// data counts as missing or deleted only after this check. Blocks.
    fn verify_identity(&self) -> Result<(), Error> {
        self.record.verify_local(&self.spec)
    }

    fn pool(&self) -> Result<&Arc<dyn Pool>, Error> {
        self.opened.get().ok_or_else(|| {
            let reason = format!("pool {}: {} is not open yet", self.id, self.spec);
            Error::Domain(reason)
        })
    }
}

/// The node's pools, in the order of their flags.
type NodePools = Arc<Vec<Arc<NodePool>>>;

/// The observed contents of the node's pools.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// Every configured pool.
    pub pools: Vec<ObservedPool>,
    /// Every volume that exists or is wanted.
    pub volumes: Vec<ObservedVolume>,
    /// Every image that exists.
    pub images: Vec<ObservedImage>,
    /// Every part of a snapshot that exists or is wanted.
    pub snapshots: Vec<ObservedSnapshot>,
    /// Each pool's usage at its last scan, by pool id.
    pub usage: BTreeMap<String, PoolUsage>,
    /// The uids of the volumes that are to be deleted, which an open one cannot be.
    pub deleting: BTreeSet<String>,
    /// Every base that exists, or whose update is wanted.
    pub bases: Vec<ObservedBase>,
    /// The first content of the volumes that this process has just created, by uid.
    pub origins: BTreeMap<String, VolumeOrigin>,
}

/// A new volume's initial content, before a live migration fills it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeOrigin {
    /// Zeros.
    Blank,
    /// The content of its base or of an image.
    Base,
}

/// A handle to the storage task and the node's pools.
#[derive(Debug, Clone)]
pub struct StorageHandle {
    commands: mpsc::Sender<Command>,
    view: watch::Receiver<Arc<View>>,
    scanned: watch::Receiver<bool>,
    pools: NodePools,
    /// The image that paravirtual guests boot.
    kernel_digest: Arc<parking_lot::Mutex<Option<String>>>,
    pub(crate) replicas: Arc<Replicas>,
    /// The budget of all copies between nodes.
    pub bandwidth: Arc<Bandwidth>,
    /// The volumes that must stay mapped.
    pub(crate) claims: Arc<VolumeClaims>,
    read_locks: Arc<read_locks::ReadLocks>,
    /// The other nodes' addresses, which downloads with `public_url_only` must not reach.
    pub(crate) hosts: Arc<parking_lot::Mutex<BTreeSet<IpAddr>>>,
}

#[derive(Debug)]
enum Command {
    Desire { wanted: DesiredStorage, reply: oneshot::Sender<()> },
    Imported { pool: String, image: ImageInfo },
}

impl StorageHandle {
    /// Sets what the pools should hold. When this returns, [`view`](Self::view) includes it.
    pub(crate) async fn desire(&self, wanted: DesiredStorage) -> Result<(), Error> {
        self.claims.allow_sweeps();
        *self.kernel_digest.lock() = wanted.kernel.as_ref().map(|kernel| kernel.digest.clone());
        let (reply, answer) = oneshot::channel();
        let sent = self.commands.send(Command::Desire { wanted, reply }).await;
        sent.map_err(|_| Error::Ended("storage task"))?;
        answer.await.map_err(|_| Error::Ended("storage task"))
    }

    /// The current contents of the pools.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    /// Returns when the view has changed since [`disks`](Self::disks) was called on this handle.
    pub(crate) async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            // The storage task has ended, as the agent is stopping.
            std::future::pending::<()>().await;
        }
    }

    /// Whether a domain's disks are ready. `name` maps a position to its name in messages.
    pub(crate) fn disks(&mut self, disks: &[Disk], name: impl Fn(usize) -> String) -> Disks {
        disks_in(&self.view.borrow_and_update(), disks, name)
    }

    /// Claims and activates a domain's volume, and returns its path. With `is_exclusive`, no other
    /// node may be using it. Blocks.
    ///
    /// # Errors
    /// [`Error::Busy`] if a later attempt may succeed.
    pub(crate) fn activate(
        &self,
        domain: &str,
        disk: &Disk,
        is_exclusive: bool,
    ) -> Result<PathBuf, Error> {
        let found = self.required_pool(&disk.pool)?;
        let (pool, id) = (found.pool()?, disk.volume.parse()?);
        if is_exclusive && self.read_locks.contains(&disk.volume) {
            return Err(Error::Busy(format!("volume {} is still being copied", disk.volume)));
        }
        self.claims.add(domain, &disk.volume)?;
        match if is_exclusive { pool.activate_exclusive(id) } else { pool.activate(id) } {
            // Another node may be about to unmap it, or Ceph may be recovering from a node's loss.
            Err(error) if found.is_rbd() && !matches!(error, PoolError::NotFound { .. }) => {
                Err(Error::Busy(error.to_string()))
            }
            Err(error @ PoolError::Timeout { .. }) => Err(Error::Busy(error.to_string())),
            Err(error @ PoolError::NotFound { .. }) => {
                found.verify_identity().map_err(|why| Error::Unavailable(why.to_string()))?;
                Err(error.into())
            }
            path => Ok(path?),
        }
    }

    /// A pool, for a job that may have been assigned before the agent could open it. Fails if
    /// `shared_uid` is given and the pool has another.
    pub(crate) async fn opened_pool(
        &self,
        id: &str,
        shared_uid: Option<&str>,
    ) -> Result<Arc<dyn Pool>, Error> {
        let (found, mut view) = (self.required_pool(id)?, self.view.clone());
        let opened = view.wait_for(|_| found.opened.get().is_some());
        // After a timeout, `pool` gives the error.
        let _ = tokio::time::timeout(OPEN_WAIT_MAX, opened).await;
        let pool = found.pool()?;
        match shared_uid {
            Some(expected) if expected != found.shared_uid() => Err(Error::Domain(format!(
                "pool {id} on node {} is not the shared pool {expected}; check its --pool flag",
                found.node
            ))),
            _ => Ok(Arc::clone(pool)),
        }
    }

    /// Whether the pool's volumes must bypass the page cache. Cached pages of an RBD volume would
    /// be stale after a migration, or be written back after the node was fenced.
    pub(crate) fn needs_direct_io(&self, pool: &str) -> bool {
        self.pool(pool).is_some_and(|pool| pool.is_rbd())
    }

    fn required_pool(&self, id: &str) -> Result<&Arc<NodePool>, Error> {
        self.pool(id).ok_or_else(|| {
            let names = self.names();
            Error::Domain(format!("pool {id:?} is not on this node; available pools: {names}"))
        })
    }

    /// See [`drover_storage::Pool::allocated_ranges`]. Blocks.
    pub(crate) fn allocated_ranges(
        &self,
        pool: &str,
        volume: &str,
    ) -> Result<Option<Vec<std::ops::Range<u64>>>, Error> {
        let Some(found) = self.pool(pool) else { return Ok(None) };
        Ok(found.pool()?.allocated_ranges(volume.parse()?)?)
    }

    /// Whether the pool is shared with other nodes.
    pub(crate) fn is_shared(&self, pool: &str) -> bool {
        self.pool(pool).is_some_and(|pool| pool.is_shared())
    }

    fn pool(&self, id: &str) -> Option<&Arc<NodePool>> {
        self.pools.iter().find(|pool| pool.id == id)
    }

    fn names(&self) -> String {
        let names: Vec<_> = self.pools.iter().map(|pool| pool.id.as_str()).collect();
        if names.is_empty() { "none".into() } else { names.join(", ") }
    }
}

/// Readiness of a domain's disks. A failed disk takes precedence over the first pending one.
fn disks_in(view: &View, disks: &[Disk], name: impl Fn(usize) -> String) -> Disks {
    let mut waits = None;
    for (index, disk) in disks.iter().enumerate() {
        let found = view.volumes.iter().find(|v| v.uid == disk.volume && v.pool == disk.pool);
        let (state, reason) = match found {
            Some(volume) => (volume.state(), volume.state_reason.as_str()),
            None => (VolumeState::Unspecified, ""),
        };
        match state {
            VolumeState::Ready => {}
            VolumeState::Failed => {
                let pool = view.pools.iter().find(|pool| pool.id == disk.pool);
                let reason = format!("{}: {reason}", name(index));
                return match pool.is_some_and(|pool| pool.state() == PoolState::Failed) {
                    true => Disks::Unavailable(reason),
                    false => Disks::Failed(reason),
                };
            }
            VolumeState::Creating | VolumeState::Unspecified if waits.is_some() => {}
            VolumeState::Creating | VolumeState::Unspecified => {
                let colon = if reason.is_empty() { "" } else { ": " };
                waits = Some(format!("waiting for {}{colon}{reason}", name(index)));
            }
        }
    }
    waits.map_or(Disks::Ready, Disks::Waiting)
}

/// The progress of an image or volume transfer, shared with the storage task.
#[derive(Debug, Default)]
struct TransferProgress {
    done: AtomicU64,
    total: AtomicU64,
    /// The statistics of a copy from another agent.
    counters: parking_lot::Mutex<CopyCounters>,
    /// Notified when the transfer should be cancelled.
    cancelled: Notify,
}

impl TransferProgress {
    fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    fn counters(&self) -> CopyCounters {
        CopyCounters { done_bytes: self.done(), ..*self.counters.lock() }
    }

    /// Appends the percentage to `what` if the size is known, as in "copying the image, 40 %".
    fn describe(&self, what: &str) -> String {
        match (self.done(), self.total()) {
            (_, 0) => what.to_owned(),
            (done, total) => {
                let percent = u128::from(done) * 100 / u128::from(total);
                format!("{what}, {} %", percent.min(100))
            }
        }
    }
}

/// The order in which to search pools: shared ones last, because their servers may hang.
fn local_first<'a>(pools: impl Iterator<Item = &'a Arc<NodePool>>) -> Vec<Arc<NodePool>> {
    let mut pools: Vec<_> = pools.cloned().collect();
    pools.sort_by_key(|pool| pool.is_shared());
    pools
}

/// Finds pools by id.
fn by_id(pools: &NodePools) -> BTreeMap<String, Arc<NodePool>> {
    pools.iter().map(|pool| (pool.id.clone(), Arc::clone(pool))).collect()
}

#[cfg(test)]
mod tests;
