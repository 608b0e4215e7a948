//! The task that owns the node's pools. It executes the [`plan`](super::plan) on blocking threads
//! and publishes the pools' contents.

mod scan;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use drover_backup::ErrorKind;
use drover_identity::Dialer;
use drover_proto::agent::v1::{CopyCounters, ObservedBase, ObservedPool, VolumeSource};
use drover_proto::v1::{PoolKind, PoolState};
use drover_storage::pool::{
    Contents, FillLevel, FillThresholds, ImageInfo, PoolSpec, PoolUsage, SnapshotId, SnapshotInfo,
    VolumeId, VolumeInfo,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::copy_volume::{RemoteDisk, copy_snapshot, copy_volume};
use super::fetch_image::fetch_image;
use super::plan::{
    DesiredStorage, EndedUpdate, Facts, ObjectId, PlannedSnapshot, PoolStatus, RunningWork,
    StorageObject, StorageWork, TRIES_MAX, WorkFailure, plan,
};
use super::pool_record::PoolRecord;
use super::restore_volume::restore_volume;
use super::take_snapshot::{SnapshotError, TakenSnapshot};
use super::{
    Command, NodePool, NodePools, PoolFlag, Replicas, StorageHandle, TransferProgress, View,
    VolumeOrigin, bases, by_id, local_first,
};
use crate::bandwidth::Bandwidth;
use crate::domain::quiesce::Quiescer;
use crate::error::{Error, blocking};
use scan::PoolScan;

/// Maximum number of concurrent jobs per pool, excluding scans and transfers. LVM serialises its
/// commands anyway.
const JOBS_PER_POOL_MAX: usize = 4;
/// Maximum number of concurrent transfers into a pool: two, so that a small one does not wait for a
/// large one.
const TRANSFERS_PER_POOL_MAX: usize = 2;
/// Maximum wait at startup for the first scan of all pools.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for publishing transfer progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const COMMANDS_MAX: usize = 16;

/// Opens the pools, removes drafts left by a crash, and starts the task. Returns its handle and its
/// `JoinHandle`, which completes only on failure.
///
/// On return, [`StorageHandle::view`] lists the pools' contents, unless a pool hangs. A pool that
/// cannot be opened is reported as FAILED and retried. `quiescer` freezes or pauses guests during
/// snapshots. `changed` is incremented when a change should be reported. `node` is this node's
/// name. `state_dir` holds the records of shared pools.
///
/// # Errors
/// A pool or pool id is given twice.
pub async fn start(
    flags: &[PoolFlag],
    node: &str,
    state_dir: &Path,
    quiescer: Quiescer,
    changed: watch::Sender<u64>,
) -> Result<(StorageHandle, tokio::task::JoinHandle<()>), Error> {
    let started = start_with(flags, node, state_dir, quiescer, changed, Dialer::plain())?;
    started.0.first_scan().await;
    Ok(started)
}

/// Like [`start`], but returns before the pools are scanned, and connects to other nodes' agents
/// through `dialer`.
///
/// # Errors
/// A pool or pool id is given twice.
pub fn start_with(
    flags: &[PoolFlag],
    node: &str,
    state_dir: &Path,
    quiescer: Quiescer,
    changed: watch::Sender<u64>,
    dialer: Dialer,
) -> Result<(StorageHandle, tokio::task::JoinHandle<()>), Error> {
    let pools: NodePools = Arc::new(pools(flags, node, state_dir)?);
    let (view_sink, view) = watch::channel(Arc::default());
    let (commands_sink, commands) = mpsc::channel(COMMANDS_MAX);
    let claims = Arc::default();
    for pool in pools.iter().filter(|pool| pool.is_rbd()) {
        let sweep = super::mappings::sweep(Arc::clone(pool), Arc::clone(&claims));
        drover_telemetry::tasks::spawn("RBD mappings", sweep);
    }
    for pool in pools.iter().filter(|pool| !pool.is_shared()) {
        drover_telemetry::tasks::spawn(
            "image scrub",
            super::verify_image::scrub(Arc::downgrade(pool)),
        );
    }
    let (scanned_sink, scanned) = watch::channel(pools.is_empty());
    let replicas = Replicas::start(&pools, dialer.clone(), changed.clone());
    let bandwidth = Arc::new(Bandwidth::default());
    drover_telemetry::tasks::spawn("bandwidth", Arc::clone(&bandwidth).run());
    let handle = StorageHandle {
        bandwidth: Arc::clone(&bandwidth),
        replicas: Arc::clone(&replicas),
        kernel_digest: Arc::default(),
        scanned,
        commands: commands_sink,
        view,
        pools: Arc::clone(&pools),
        claims,
        read_locks: Arc::default(),
        hosts: Arc::default(),
    };
    let unscanned = |pool: &Arc<NodePool>| {
        let shared_uid = pool.shared_uid().to_owned();
        (pool.id.clone(), PoolStatus { shared_uid, ..PoolStatus::default() })
    };
    let statuses = pools.iter().map(unscanned).collect();
    let scans = pools.iter().map(|pool| (pool.id.clone(), PoolScan::new())).collect();
    let task = StorageTask {
        pools: by_id(&pools),
        order: pools.iter().map(|pool| pool.id.clone()).collect(),
        wanted: None,
        statuses,
        scans,
        running: BTreeMap::new(),
        failures: BTreeMap::new(),
        failed_snapshots: BTreeMap::new(),
        quiesced: BTreeSet::new(),
        quiescer,
        dialer,
        replicas,
        bandwidth,
        ended_updates: BTreeMap::new(),
        copied: BTreeMap::new(),
        origins: BTreeMap::new(),
        jobs: JoinSet::new(),
        clock: Instant::now(),
        view: view_sink,
        changed,
        scanned: scanned_sink,
    };
    Ok((handle, drover_telemetry::tasks::spawn("storage", task.run(commands))))
}

impl StorageHandle {
    /// Waits until [`view`](Self::view) lists the pools' contents, unless a pool hangs.
    pub(crate) async fn first_scan(&self) {
        let mut scanned = self.scanned.clone();
        let first = async {
            drop(scanned.wait_for(|scanned| *scanned).await);
            self.replicas.first_scan().await;
        };
        if tokio::time::timeout(FIRST_SCAN_TIMEOUT, first).await.is_err() {
            tracing::warn!("not all storage pools could be scanned within 10 s");
        }
    }
}

fn pools(flags: &[PoolFlag], node: &str, state_dir: &Path) -> Result<Vec<Arc<NodePool>>, Error> {
    let mut pools: Vec<Arc<NodePool>> = Vec::with_capacity(flags.len());
    for flag in flags {
        let id = flag.id.clone();
        if pools.iter().any(|pool| pool.id == id) {
            let reason = format!("pool id {id} is given twice; use a unique id for each pool");
            return Err(Error::Flag { flag: "--pool", reason });
        }
        if pools.iter().any(|pool| pool.spec == flag.spec) {
            let reason =
                format!("{id}={}: this pool is given twice; list each pool once", flag.spec);
            return Err(Error::Flag { flag: "--pool", reason });
        }
        let (overcommit, spec) = (flag.overcommit, flag.spec.clone());
        let (opened, node) = (OnceLock::new(), node.to_owned());
        let (record, images) = (PoolRecord::read(state_dir, &id, &spec)?, <_>::default());
        let image_space = <_>::default();
        let pool = NodePool { id, overcommit, spec, opened, node, record, images, image_space };
        pools.push(Arc::new(pool));
    }
    Ok(pools)
}

/// The result of a job.
enum JobEnd {
    Work { object: StorageObject, result: Result<JobOutcome, Error> },
    Scan { pool: String, result: Result<(Contents, PoolUsage), String> },
    Snapshot { snapshot: PlannedSnapshot, result: Result<TakenSnapshot, SnapshotError> },
    CleanUp { pool: String, result: Result<(), Error> },
}

/// The state of an object after a successful job.
enum JobOutcome {
    Volume(VolumeInfo),
    /// A volume that reads as zeros.
    Blank(VolumeInfo),
    /// A volume that may have been its base before, or the reverse.
    Renamed(VolumeInfo),
    Image(ImageInfo),
    Snapshot(SnapshotInfo),
    Deleted,
}

struct StorageTask {
    pools: BTreeMap<String, Arc<NodePool>>,
    /// The pools' ids in the order of the flags.
    order: Vec<String>,
    /// `None` before the controller's first message.
    wanted: Option<DesiredStorage>,
    statuses: BTreeMap<String, PoolStatus>,
    scans: BTreeMap<String, PoolScan>,
    running: BTreeMap<StorageObject, RunningWork>,
    failures: BTreeMap<StorageObject, WorkFailure>,
    /// The errors of failed snapshots, by part.
    failed_snapshots: BTreeMap<SnapshotId, String>,
    /// Parts of snapshots that were taken while the guest's filesystems were frozen.
    quiesced: BTreeSet<SnapshotId>,
    quiescer: Quiescer,
    /// Connects to other nodes to copy images and volumes.
    dialer: Dialer,
    replicas: Arc<Replicas>,
    bandwidth: Arc<Bandwidth>,
    ended_updates: BTreeMap<VolumeId, EndedUpdate>,
    /// The statistics of finished copies. Like `origins`, kept while their volume is being created.
    copied: BTreeMap<VolumeId, CopyCounters>,
    origins: BTreeMap<String, VolumeOrigin>,
    jobs: JoinSet<JobEnd>,
    /// The task's start time, which is the origin of retry timestamps.
    clock: Instant,
    view: watch::Sender<Arc<View>>,
    changed: watch::Sender<u64>,
    /// Whether the first scan of every pool has finished or failed.
    scanned: watch::Sender<bool>,
}

impl StorageTask {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        loop {
            let wake = self.pass();
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Desire { wanted, reply }) => {
                        self.set_wanted(wanted);
                        self.pass();
                        // The caller may have stopped waiting.
                        let _ = reply.send(());
                    }
                    Some(Command::Imported { pool, image }) => {
                        let object = StorageObject { pool, id: ObjectId::Image(image.id) };
                        self.record_outcome(&object, JobOutcome::Image(image));
                    }
                    None => return,
                },
                Some(ended) = self.jobs.join_next() => match ended {
                    Ok(ended) => self.end_job(ended),
                    // `blocking` converts panics into errors, so this means that the runtime is
                    // shutting down.
                    Err(err) => tracing::error!(%err, "a job of the storage task failed"),
                },
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    fn set_wanted(&mut self, wanted: DesiredStorage) {
        let now_ms = self.now_ms();
        let before = self.wanted.replace(wanted).unwrap_or_default();
        let Some(wanted) = &self.wanted else { return };
        for (id, status) in &mut self.statuses {
            let is_shared = self.pools.get(id).is_some_and(|pool| pool.is_shared());
            if is_shared && wanted.names_more(&before, id) {
                // Another node may have created the newly listed object since the last scan.
                status.is_stale = true;
                if let Some(scan) = self.scans.get_mut(id) {
                    (scan.fresh_from, scan.due) = (Instant::now(), Instant::now());
                }
            }
        }
        // Retry failed work immediately if its parameters, such as source or size, have changed.
        for (object, failure) in &mut self.failures {
            if !wanted.asks_the_same(&before, &object.id.name()) {
                failure.retry_ms = failure.retry_ms.min(now_ms);
            }
        }
        self.failed_snapshots.retain(|id, _| wanted.wants_part(&id.to_string()));
        let created = wanted.volumes.iter().filter(|volume| volume.create);
        let created = BTreeSet::from_iter(created.map(|volume| &volume.uid));
        let is_updated = |id: &VolumeId| wanted.updates().any(|(base, ..)| base == *id);
        self.origins.retain(|uid, _| created.contains(uid));
        self.copied.retain(|id, _| created.contains(&id.to_string()) || is_updated(id));
        self.ended_updates.retain(|id, _| is_updated(id));
    }

    /// Begins all work that is due, and publishes the view. Returns when to call this again.
    fn pass(&mut self) -> Instant {
        let now = Instant::now();
        let mut wake = self.scan_due(now);
        if let Some(due) = self.clean_up_due(now) {
            wake = wake.min(due);
        }
        for (status, pool) in self.statuses.values_mut().zip(self.pools.values()) {
            status.damaged_images = pool.damaged_images();
        }
        let plan = plan(Facts {
            wanted: self.wanted.as_ref(),
            pools: &self.statuses,
            running: &self.running,
            failures: &self.failures,
            failed_snapshots: &self.failed_snapshots,
            quiesced: &self.quiesced,
            ended_updates: &self.ended_updates,
            copied: &self.copied,
            now_ms: self.now_ms(),
        });
        for (object, work) in plan.begin {
            self.begin(object, work);
        }
        for snapshot in plan.snapshots_to_take {
            self.begin_snapshot(snapshot);
        }
        for object in plan.cancel {
            if let Some(running) = self.running.get(&object) {
                running.progress.cancelled.notify_one();
            }
        }
        if let Some(at) = plan.wake_ms {
            wake = wake.min(self.clock + Duration::from_millis(at));
        }
        if self.running.values().any(|running| is_transfer(&running.work) || running.is_copy()) {
            wake = wake.min(now + PROGRESS_INTERVAL);
        }
        for (id, pool) in &self.pools {
            let inventory = self.statuses.get(id).and_then(|status| status.inventory.as_ref());
            let bytes = inventory.map_or(0, |inventory| inventory.image_bytes());
            pool.image_space.stored_bytes.store(bytes, Relaxed);
        }
        let pools = self.order.iter().map(|id| self.observed(id)).collect();
        let (volumes, images, snapshots) = (plan.volumes, plan.images, plan.snapshots);
        let usage = self
            .scans
            .iter()
            .filter_map(|(id, scan)| Some((id.clone(), scan.usage.clone()?)))
            .collect();
        let deleting = self.wanted.as_ref().map(DesiredStorage::deleting).unwrap_or_default();
        let (bases, origins) = (plan.bases, self.origins.clone());
        self.publish(View { pools, volumes, images, snapshots, usage, deleting, bases, origins });
        wake
    }

    fn publish(&mut self, view: View) {
        let mut is_worth_a_report = false;
        self.view.send_if_modified(|before| {
            if before.pools == view.pools
                && before.usage == view.usage
                && before.volumes == view.volumes
                && before.images == view.images
                && before.snapshots == view.snapshots
                && before.deleting == view.deleting
                && before.bases == view.bases
                && before.origins == view.origins
            {
                return false;
            }
            is_worth_a_report = differs(before, &view);
            *before = Arc::new(view);
            true
        });
        if is_worth_a_report {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    fn begin(&mut self, object: StorageObject, work: StorageWork) {
        let Some(pool) = self.pools.get(&object.pool).cloned() else { return };
        let counts = |(other, running): &(&StorageObject, &RunningWork)| {
            other.pool == object.pool
                && running.work != StorageWork::TakeSnapshot
                && is_transfer(&running.work) == is_transfer(&work)
        };
        let limit = if is_transfer(&work) { TRANSFERS_PER_POOL_MAX } else { JOBS_PER_POOL_MAX };
        if self.running.iter().filter(counts).count() >= limit {
            // The work is planned again when a running job finishes.
            return;
        }
        let _log = self.log_span(&object).entered();
        tracing::info!(pool = object.pool, object = %object.id, ?work, "storage work started");
        let snapshotted = match object.id {
            ObjectId::Snapshot(id) => self.volume_of_snapshot(&object.pool, id),
            _ => None,
        };
        let progress = Arc::new(TransferProgress::default());
        let running = RunningWork { work: work.clone(), progress: Arc::clone(&progress) };
        self.running.insert(object.clone(), running);
        // A pool that does not respond would delay the search for an image.
        let is_usable = |id: &String| self.statuses.get(id).is_some_and(|it| it.fault.is_none());
        let others =
            self.pools.values().filter(|other| other.id != pool.id && is_usable(&other.id));
        let others = local_first(others);
        let (dialer, replicas) = (self.dialer.clone(), Arc::clone(&self.replicas));
        let name = object.id.name();
        let mut wanted = self.wanted.iter().flat_map(|wanted| &wanted.volumes);
        let bandwidth_max = wanted.find(|it| it.uid == name).map_or(0, |it| it.bandwidth_max);
        let remote = {
            let (dialer, progress) = (dialer.clone(), Arc::clone(&progress));
            let bandwidth = Arc::clone(&self.bandwidth);
            move |address, source| RemoteDisk {
                address,
                source,
                dialer,
                progress,
                bandwidth,
                bandwidth_max,
            }
        };
        self.jobs.spawn(async move {
            let result = match (work, object.id) {
                (StorageWork::Fetch { sources, bytes }, ObjectId::Image(image)) => {
                    fetch_image(&pool, &others, image, bytes, &sources, &progress, &dialer)
                        .await
                        .map(JobOutcome::Image)
                }
                (StorageWork::Copy { address, source, bytes, image }, ObjectId::Volume(id)) => {
                    let outcome =
                        if id.is_base() { JobOutcome::Volume } else { JobOutcome::Renamed };
                    copy_volume(remote(address, source), pool, (id, bytes), image)
                        .await
                        .map(outcome)
                }
                (
                    StorageWork::CopySnapshot { address, source, volume, base, bytes },
                    ObjectId::Snapshot(id),
                ) => copy_snapshot(remote(address, source), pool, base, (volume, id), bytes)
                    .await
                    .map(JobOutcome::Snapshot),
                (StorageWork::Restore { backup, disk, bytes }, ObjectId::Volume(volume)) => {
                    restore_volume(&pool, volume, bytes, (&backup, &disk), &progress)
                        .await
                        .map(JobOutcome::Volume)
                }
                (StorageWork::FromReplica { source, address, bytes }, ObjectId::Volume(id)) => {
                    let from = (&source, !address.is_empty());
                    match replicas.create_volume(&pool.id, (id, bytes), from, &progress).await {
                        Ok(None) if address.is_empty() => {
                            let blank = StorageWork::Create { bytes };
                            blocking(move || call(&pool, ObjectId::Volume(id), blank)).await
                        }
                        Ok(None) => {
                            let same = VolumeSource { volume_uid: name, ..VolumeSource::default() };
                            let copied =
                                copy_volume(remote(address, same), pool, (id, bytes), None);
                            copied.await.map(JobOutcome::Renamed)
                        }
                        Ok(Some(volume)) => Ok(JobOutcome::Volume(volume)),
                        Err(error) => Err(error),
                    }
                }
                (work @ StorageWork::Delete, id @ ObjectId::Volume(volume)) => {
                    blocking(move || {
                        replicas.detach(&pool.id, volume)?;
                        call(&pool, id, work)
                    })
                    .await
                }
                (StorageWork::Delete, ObjectId::Snapshot(id)) => {
                    blocking(move || delete_snapshot(&pool, id, snapshotted)).await
                }
                (work, id) => blocking(move || call(&pool, id, work)).await,
            };
            JobEnd::Work { object, result }
        });
    }

    /// Adds the domain that waits for an object, and its operation, to log lines.
    fn log_span(&self, object: &StorageObject) -> tracing::Span {
        let user = self.wanted.as_ref().and_then(|wanted| wanted.user(&object.id.name()));
        user.map_or_else(tracing::Span::none, |user| {
            crate::domain::log_span(&user.domain, &user.operation)
        })
    }

    fn end_job(&mut self, ended: JobEnd) {
        match ended {
            JobEnd::Work { object, result } => {
                let _log = self.log_span(&object).entered();
                let running = self.running.remove(&object);
                let counters = running.as_ref().map(|running| running.progress.counters());
                let work = running.map(|running| running.work);
                match result {
                    Ok(outcome) => {
                        tracing::info!(
                            pool = object.pool,
                            object = %object.id,
                            work = work.as_ref().map(tracing::field::debug),
                            "storage work finished"
                        );
                        self.failures.remove(&object);
                        if let (ObjectId::Volume(id), Some(work)) = (object.id, &work) {
                            self.record_origin(id, work, &outcome, counters.unwrap_or_default());
                        }
                        self.record_outcome(&object, outcome);
                    }
                    Err(error) => self.record_failure(object, work, &error),
                }
            }
            JobEnd::Scan { pool, result } => self.end_scan(&pool, result),
            JobEnd::Snapshot { snapshot, result } => self.end_snapshot(snapshot, result),
            JobEnd::CleanUp { pool, result } => self.end_clean_up(&pool, result),
        }
        let is_known = |scan: &PoolScan| {
            let is_clean = scan.clean_up_due.is_none() && !scan.is_cleaning_up;
            scan.failed > 0 || (scan.usage.is_some() && is_clean)
        };
        if !*self.scanned.borrow() && self.scans.values().all(is_known) {
            self.pass();
            self.scanned.send_replace(true);
        }
    }

    /// Remembers how a volume or a base got its content.
    fn record_origin(
        &mut self,
        id: VolumeId,
        work: &StorageWork,
        outcome: &JobOutcome,
        counters: CopyCounters,
    ) {
        match (work, outcome) {
            (_, JobOutcome::Blank(_)) => {
                self.origins.insert(id.to_string(), VolumeOrigin::Blank);
            }
            (StorageWork::Receive { .. }, _) => {
                self.origins.insert(id.to_string(), VolumeOrigin::Base);
            }
            (StorageWork::Copy { .. }, _) => {
                self.copied.insert(id, counters);
                self.end_update(id, String::new());
            }
            _ => {}
        }
    }

    /// Records the end of a base's update, if one is wanted.
    fn end_update(&mut self, base: VolumeId, error: String) {
        let mut updates = self.wanted.iter().flat_map(DesiredStorage::updates);
        if let Some((.., update)) = updates.find(|(id, ..)| *id == base) {
            self.ended_updates.insert(base, EndedUpdate { id: update.id.clone(), error });
        }
    }

    fn record_failure(&mut self, object: StorageObject, work: Option<StorageWork>, error: &Error) {
        let before = self.failures.get(&object);
        let reason = error.to_string();
        if before.is_none_or(|before| before.reason != reason) {
            tracing::warn!(
                pool = object.pool,
                object = %object.id,
                work = work.as_ref().map(tracing::field::debug),
                reason,
                "storage work failed; retrying"
            );
        }
        let failure = match error {
            Error::Busy(_) => WorkFailure::not_yet(before, reason, self.now_ms()),
            Error::Backup(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Damaged | ErrorKind::NotFound | ErrorKind::WrongKey
                ) =>
            {
                WorkFailure::lasting(reason, self.now_ms())
            }
            // Each attempt would fill the pool to its limit again, while another node may have space.
            Error::InPool(drover_storage::PoolError::NoRoom { .. }) => {
                WorkFailure::lasting(reason, self.now_ms())
            }
            _ => WorkFailure::again(before, reason, self.now_ms()),
        };
        self.scan_soon(&object.pool);
        match (object.id, work) {
            (ObjectId::Volume(id), Some(StorageWork::Copy { .. }))
                if id.is_base() && failure.count >= TRIES_MAX =>
            {
                self.failures.remove(&object);
                self.end_update(id, failure.reason);
            }
            _ => drop(self.failures.insert(object, failure)),
        }
    }

    /// Applies a job's result to the pool's inventory, without waiting for the next scan.
    fn record_outcome(&mut self, object: &StorageObject, outcome: JobOutcome) {
        let former = match &outcome {
            JobOutcome::Renamed(info) if info.id.is_base() => Some([info.id.volume(), info.id]),
            JobOutcome::Renamed(info) => Some([info.id.base(), info.id]),
            _ => None,
        };
        if let Some(scan) = self.scans.get_mut(&object.pool) {
            let ids = former.into_iter().flatten().map(ObjectId::Volume).chain([object.id]);
            scan.changed_meanwhile.extend(ids.map(|id| StorageObject { id, ..object.clone() }));
        }
        let Some(status) = self.statuses.get_mut(&object.pool) else { return };
        let is_eviction = object.is_base() && matches!(outcome, JobOutcome::Deleted);
        let needs_scan = is_eviction && std::mem::take(&mut status.is_filling);
        if let Some(scan) = self.scans.get_mut(&object.pool).filter(|_| needs_scan) {
            scan.due = Instant::now();
        }
        let Some(inventory) = &mut status.inventory else { return };
        match (outcome, object.id) {
            (JobOutcome::Volume(info) | JobOutcome::Blank(info) | JobOutcome::Renamed(info), _) => {
                former.inspect(|[id, _]| drop(inventory.volumes.remove(id)));
                inventory.volumes.insert(info.id, info);
            }
            (JobOutcome::Image(info), _) => {
                inventory.images.insert(info.id, info);
            }
            (JobOutcome::Snapshot(info), _) => {
                inventory.snapshots.insert(info.id, info);
            }
            (JobOutcome::Deleted, ObjectId::Snapshot(id)) => {
                inventory.snapshots.remove(&id);
                self.quiesced.remove(&id);
            }
            (JobOutcome::Deleted, ObjectId::Volume(id)) => {
                inventory.volumes.remove(&id);
            }
            (JobOutcome::Deleted, ObjectId::Image(id)) => {
                inventory.images.remove(&id);
            }
        }
    }

    /// Forgets the failures of objects in a pool that neither exist nor are named by the
    /// controller.
    fn forget_failures(&mut self, pool: &str) {
        let wanted = self.wanted.as_ref();
        let inventory = self.statuses.get(pool).and_then(|status| status.inventory.as_ref());
        self.failures.retain(|object, _| {
            let exists = inventory.is_some_and(|inventory| match object.id {
                ObjectId::Volume(id) => inventory.volumes.contains_key(&id),
                ObjectId::Image(id) => inventory.images.contains_key(&id),
                ObjectId::Snapshot(id) => inventory.snapshots.contains_key(&id),
            });
            let is_named = wanted.is_some_and(|wanted| wanted.names(&object.id.name()));
            object.pool != pool || exists || is_named
        });
    }

    fn observed(&self, id: &str) -> ObservedPool {
        let usage = self.scans.get(id).and_then(|scan| scan.usage.as_ref());
        let fault = self.statuses.get(id).and_then(|status| status.fault.clone());
        let pool = self.pools.get(id);
        let kind = match pool.map(|pool| &pool.spec) {
            Some(PoolSpec::Lvm { .. }) => PoolKind::Lvm,
            Some(PoolSpec::Dir { .. } | PoolSpec::Shared { .. }) => PoolKind::Dir,
            Some(PoolSpec::Rbd(_)) => PoolKind::Rbd,
            Some(PoolSpec::Zfs { .. }) => PoolKind::Zfs,
            None => PoolKind::Unspecified,
        };
        let (state, state_reason) = state_of(usage, fault);
        let inventory = self.statuses.get(id).and_then(|status| status.inventory.as_ref());
        let others = self.statuses.iter().filter(|(other, _)| *other != id);
        let others = others.filter_map(|(_, status)| status.inventory.as_ref());
        let unavailable =
            inventory.zip(usage).map_or(0, |(own, usage)| own.unavailable_bytes(usage, others));
        let importing = pool.map_or(0, |pool| pool.image_space.importing_bytes.load(Relaxed));
        ObservedPool {
            unavailable_bytes: unavailable + importing,
            id: id.to_owned(),
            kind: kind.into(),
            state: state.into(),
            state_reason: crate::observe::shorten(state_reason),
            size_bytes: usage.map_or(0, |usage| usage.bytes),
            used_bytes: usage.map_or(0, |usage| usage.used_bytes),
            sector_bytes: usage.and_then(|usage| usage.sector_bytes).unwrap_or(0),
            can_fence: pool.is_some_and(|pool| pool.is_rbd()),
            encrypted: pool
                .and_then(|pool| pool.opened.get()?.as_zfs())
                .is_some_and(|zfs| zfs.is_encrypted()),
            overcommit: pool.map_or(1.0, |pool| pool.overcommit),
            shared_uid: pool.map_or_else(String::new, |pool| pool.shared_uid().to_owned()),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.clock.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The reported state of a pool, and the reason for it.
pub(super) fn state_of(usage: Option<&PoolUsage>, fault: Option<String>) -> (PoolState, String) {
    if let Some(fault) = fault {
        return (PoolState::Failed, fault);
    }
    let Some(usage) = usage else {
        return (PoolState::Unspecified, "not scanned yet".into());
    };
    if usage.fault.is_some() {
        return (PoolState::Failed, usage.to_string());
    }
    match usage.level(FillThresholds::default()) {
        FillLevel::Fine => (PoolState::Ready, usage.degraded.clone().unwrap_or_default()),
        FillLevel::Filling | FillLevel::Full => (PoolState::Filling, usage.to_string()),
    }
}

/// Runs a job that consists of a single pool call. Blocks.
fn call(own: &NodePool, id: ObjectId, work: StorageWork) -> Result<JobOutcome, Error> {
    let pool = own.pool()?;
    Ok(match (work, id) {
        (StorageWork::Create { bytes }, ObjectId::Volume(id)) => {
            // A volume that an earlier attempt has made from a base is returned as it is.
            let is_new = pool.volume(id)?.is_none();
            let info = pool.create_volume(id, bytes)?;
            if is_new { JobOutcome::Blank(info) } else { JobOutcome::Volume(info) }
        }
        (StorageWork::Receive { image, bytes }, ObjectId::Volume(id)) => match pool.volume(id)? {
            Some(info) => JobOutcome::Volume(info),
            None => match bases::promote(&**pool, id, image, bytes)? {
                Some(info) => JobOutcome::Renamed(info),
                None => JobOutcome::Blank(pool.create_volume(id, bytes)?),
            },
        },
        (StorageWork::KeepAsBase, ObjectId::Volume(id)) => {
            JobOutcome::Renamed(bases::keep(&**pool, id)?)
        }
        (StorageWork::Clone { image, bytes }, ObjectId::Volume(id)) => {
            own.verify_image(image)?;
            JobOutcome::Volume(pool.clone_image(id, image, bytes)?)
        }
        (StorageWork::CloneSnapshot { volume, snapshot, bytes }, ObjectId::Volume(id)) => {
            JobOutcome::Volume(pool.clone_snapshot(id, volume, snapshot, bytes)?)
        }
        (StorageWork::Grow { bytes }, ObjectId::Volume(id)) => {
            JobOutcome::Volume(pool.grow_volume(id, bytes)?)
        }
        (StorageWork::Delete, ObjectId::Volume(id)) => {
            pool.delete_volume(id)?;
            own.verify_identity()?;
            JobOutcome::Deleted
        }
        (StorageWork::Delete, ObjectId::Image(id)) => {
            pool.delete_image(id)?;
            own.verify_identity()?;
            own.forget_image(id);
            JobOutcome::Deleted
        }
        // plan() produces no other combination.
        (work, id) => return Err(Error::Domain(format!("{work:?} of {id} is not possible"))),
    })
}

/// Deletes a snapshot's part, which was taken of `volume`. Blocks.
fn delete_snapshot(
    pool: &NodePool,
    id: SnapshotId,
    volume: Option<VolumeId>,
) -> Result<JobOutcome, Error> {
    // `None` means that the part no longer exists.
    if let Some(volume) = volume {
        pool.pool()?.delete_snapshot(volume, id)?;
        pool.verify_identity()?;
    }
    Ok(JobOutcome::Deleted)
}

/// Whether the work copies data into the pool, and reports its progress.
fn is_transfer(work: &StorageWork) -> bool {
    if let StorageWork::FromReplica { address, .. } = work {
        return !address.is_empty();
    }
    matches!(
        work,
        StorageWork::Fetch { .. }
            | StorageWork::Copy { .. }
            | StorageWork::CopySnapshot { .. }
            | StorageWork::Restore { .. }
    )
}

/// Whether two views differ in more than their counters.
fn differs(a: &View, b: &View) -> bool {
    let pools = |view: &View| -> Vec<_> {
        let state = |pool: &ObservedPool| {
            let space = (pool.size_bytes, pool.unavailable_bytes);
            (pool.id.clone(), pool.state, space, pool.shared_uid.clone())
        };
        view.pools.iter().map(state).collect()
    };
    let volumes = |view: &View| -> Vec<_> {
        let volumes = view.volumes.iter();
        volumes.map(|v| (v.uid.clone(), v.state, v.state_reason.clone(), v.size_bytes)).collect()
    };
    let snapshots = |view: &View| -> Vec<_> {
        let snapshots = view.snapshots.iter();
        snapshots.map(|s| (s.uid.clone(), s.state, s.state_reason.clone(), s.quiesced)).collect()
    };
    let bases = |view: &View| -> Vec<_> {
        let state = |it: &ObservedBase| (it.volume_uid.clone(), it.ended_update.clone());
        view.bases.iter().map(state).collect()
    };
    a.images != b.images
        || bases(a) != bases(b)
        || pools(a) != pools(b)
        || volumes(a) != volumes(b)
        || snapshots(a) != snapshots(b)
}
