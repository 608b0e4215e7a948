//! The parts of a snapshot that are full copies, because their pool cannot share blocks.
//!
//! | the domain has | before it is held | while it is held |
//! | --- | --- | --- |
//! | no VMM | | the agent copies, until the domain must start |
//! | a VMM | the VMM copies until little is left | the VMM copies the rest |
//! | a VMM that cannot copy | the agent times a trial copy | the agent copies, if the trial was short |
//!
//! A copy has no time limit unless the guest is paused. It ends when it stalls, when its pool is
//! almost full, or when the controller no longer wants the snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::vmm::v1::DiskCopyStage;
use drover_storage::PoolError;
use tokio::time::{Instant, timeout};

use super::{Job, PAUSE_MAX, SnapshotError};
use crate::domain::disk_copy::{CopyingVmm, DiskUser, LiveCopy};
use crate::domain::quiesce::Quiescer;
use crate::error::{Error, blocking};

/// Shorter than the controller's limit, because this error is more specific.
const STALL_MAX: Duration = Duration::from_secs(300);
/// Interval for checking the free space. At 2 GB/s a copy writes 500 MB in this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter than [`PAUSE_MAX`], because the real copy may be slower than its trial.
const TRIAL_MAX: Duration = Duration::from_secs(8);

/// The data that remains to be copied while the domain is held.
pub(super) enum Remainder {
    /// Everything, if the domain still has no VMM.
    AllAtRest,
    /// Everything, which fits into a pause.
    All,
    /// The blocks that the guest has written most recently.
    LastRound(Box<LiveCopy>),
}

/// Copies as much as is possible while the guest runs.
pub(super) async fn begin(
    quiescer: &Quiescer,
    domain: &str,
    job: &Arc<Job>,
) -> Result<Remainder, SnapshotError> {
    if job.copies.is_empty() {
        return Ok(Remainder::All);
    }
    match quiescer.disk_user(domain).await? {
        DiskUser::Nobody => Ok(Remainder::AllAtRest),
        DiskUser::OldVmm => watched(job, trial(job, TRIAL_MAX)).await.map(|()| Remainder::All),
        DiskUser::Vmm(vmm) => watched(job, converge(*vmm, job)).await.map(Remainder::LastRound),
    }
}

impl Remainder {
    /// Completes the copies of a domain without a VMM. A start, such as the restart after a crash,
    /// interrupts them instead of waiting.
    pub(super) async fn copy_at_rest(
        self,
        quiescer: &Quiescer,
        domain: &str,
        job: &Arc<Job>,
    ) -> Result<(), SnapshotError> {
        match self {
            _ if job.copies.is_empty() => Ok(()),
            Self::LastRound(_) => Err(interrupted(&"the VMM has exited")),
            Self::All | Self::AllAtRest => tokio::select! {
                filled = watched(job, fill(job)) => filled,
                () = quiescer.until_refused(domain) => Err(interrupted(&"the domain is starting")),
            },
        }
    }

    /// Completes the copies of a paused guest.
    pub(super) async fn copy_in_pause(self, job: &Arc<Job>) -> Result<(), SnapshotError> {
        match self {
            Self::AllAtRest => Err(interrupted(&"the domain has started")),
            Self::All => watched(job, fill(job)).await,
            Self::LastRound(mut copy) => {
                copy.finish().await.map_err(|error| interrupted(&error))?;
                reach(&mut copy, DiskCopyStage::Complete, job).await
            }
        }
    }
}

impl Job {
    /// Sets the total of the progress, and checks that each pool has room for all of its copies.
    /// Blocks.
    pub(super) fn plan_copies(&self) -> Result<(), Error> {
        let pool_of = |index: &usize| &self.parts[*index].1.pool;
        for (index, copy) in &self.copies {
            let same = self.copies.iter().filter(|(other, _)| pool_of(other) == pool_of(index));
            copy.check_space(same.map(|(_, copy)| copy.data_bytes()).sum())?;
        }
        if !self.copies.is_empty() {
            let total: u64 = self.copies.iter().map(|(_, copy)| copy.data_bytes()).sum();
            self.progress.set(0, total.max(1));
        }
        Ok(())
    }

    fn set_copied(&self, bytes: u64) {
        self.progress.set(bytes, self.progress.total());
    }
}

pub(super) fn interrupted(reason: &impl ToString) -> SnapshotError {
    SnapshotError::Interrupted(reason.to_string())
}

/// Has the VMM copy until the rest fits into a short pause.
async fn converge(vmm: CopyingVmm, job: &Arc<Job>) -> Result<Box<LiveCopy>, SnapshotError> {
    let (receiver, shared) = (vmm.clone(), Arc::clone(job));
    let pass = move || {
        let files: Vec<_> = shared.copies.iter().flat_map(|(_, copy)| copy.descriptors()).collect();
        receiver.pass(&files)
    };
    blocking(pass).await.map_err(|error| interrupted(&error))?;
    let mut copy = Box::new(vmm.start().await.map_err(|error| interrupted(&error))?);
    reach(&mut copy, DiskCopyStage::Converged, job).await?;
    Ok(copy)
}

/// Follows the VMM's reports until its copy is in this stage.
async fn reach(copy: &mut LiveCopy, stage: DiskCopyStage, job: &Job) -> Result<(), SnapshotError> {
    loop {
        let report = copy.next().await;
        match report.stage() {
            DiskCopyStage::Interrupted => return Err(SnapshotError::Interrupted(report.reason)),
            DiskCopyStage::Failed => {
                let reason = format!("the VMM cannot copy the disks: {}", report.reason);
                return Err(Error::Domain(format!("{reason}; check the pool")).into());
            }
            reached if reached == stage => return Ok(()),
            _ => job.set_copied(report.copied_bytes),
        }
    }
}

/// Copies the volumes in this process.
async fn fill(job: &Arc<Job>) -> Result<(), SnapshotError> {
    let job = Arc::clone(job);
    let work = move || {
        let mut copied = 0;
        for (_, copy) in &job.copies {
            copy.fill(|bytes| {
                job.set_copied(copied);
                copied += bytes;
                !job.cancel.load(Ordering::Relaxed)
            })?;
        }
        Ok(())
    };
    Ok(blocking(work).await?)
}

/// Finds out, without pausing the guest, whether its disks can be copied within `limit`.
async fn trial(job: &Arc<Job>, limit: Duration) -> Result<(), SnapshotError> {
    let Ok(filled) = timeout(limit, fill(job)).await else {
        let node = job.parts.first().map_or("", |(pool, _)| &pool.node);
        return Err(SnapshotError::Failed(Error::Domain(format!(
            "the disks cannot be copied within {} s, and the guest's VMM is too old to copy them \
             without a pause: run vpsctl node upgrade-vmms {node}, or stop the domain",
            PAUSE_MAX.as_secs()
        ))));
    };
    filled?;
    let job = Arc::clone(job);
    Ok(blocking(move || Ok(job.copies.iter().try_for_each(|(_, copy)| copy.clear())?)).await?)
}

/// Runs a copy until it ends, is cancelled, stalls or has almost filled a pool.
async fn watched<T>(
    job: &Arc<Job>,
    work: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    tokio::select! {
        result = work => result,
        () = job.progress.cancelled.notified() => Err(Error::from(PoolError::Cancelled).into()),
        error = until_stalled(job) => Err(error.into()),
        error = until_full(job) => Err(error.into()),
    }
}

async fn until_stalled(job: &Job) -> Error {
    let (mut done, mut advanced) = (job.progress.done(), Instant::now());
    while advanced.elapsed() < STALL_MAX {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if job.progress.done() != done {
            (done, advanced) = (job.progress.done(), Instant::now());
        }
    }
    let seconds = STALL_MAX.as_secs();
    Error::Domain(format!("the copy of the disks has stalled for {seconds} s: check the pool"))
}

async fn until_full(job: &Arc<Job>) -> Error {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let job = Arc::clone(job);
        let check = move || Ok(job.copies.iter().try_for_each(|(_, copy)| copy.check_space(0))?);
        if let Err(error) = blocking(check).await {
            return error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::records::AgentDirs;

    const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";

    /// Runs a test in which no copy ends, because the only blocking thread is occupied.
    fn with_slow_copy(test: impl AsyncFnOnce(Arc<Job>) -> Result<(), SnapshotError>) -> String {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(1).build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let spec = drover_storage::PoolSpec::Dir { path: dir.path().into() };
        let pool = drover_storage::pool::open(&spec, "a").unwrap();
        let volume = pool.create_volume(UID.parse().unwrap(), 1 << 20).unwrap().id;
        let (copy, _draft) =
            drover_storage::VolumeCopy::new(&pool, volume, UID.parse().unwrap()).unwrap();
        let job = Job {
            parts: Vec::new(),
            sources: Vec::new(),
            copies: vec![(0, copy)],
            progress: Arc::default(),
            cancel: false.into(),
        };
        let (_release, released) = std::sync::mpsc::sync_channel::<()>(1);
        runtime.spawn_blocking(move || released.recv());
        runtime.block_on(test(Arc::new(job))).unwrap_err().to_string()
    }

    #[test]
    fn a_slow_trial_names_the_next_step() {
        let error = with_slow_copy(async |job| trial(&job, Duration::from_millis(10)).await);
        assert!(error.contains("run vpsctl node upgrade-vmms"), "{error}");
    }

    #[test]
    fn a_start_interrupts_the_copy_of_a_stopped_domain() {
        let error = with_slow_copy(async |job| {
            let quiescer = Quiescer::new(AgentDirs { state: "/none".into(), run: "/none".into() });
            let _held = quiescer.try_lock(UID).unwrap();
            let start = async {
                while quiescer.try_lock(UID).is_err() {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                copied = Remainder::AllAtRest.copy_at_rest(&quiescer, UID, &job) => copied,
                () = start => Ok(()),
            }
        });
        assert!(error.ends_with("interrupted: the domain is starting"), "{error}");
    }
}
