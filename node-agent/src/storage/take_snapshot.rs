//! Takes a point-in-time snapshot of all disks of a domain while the guest is frozen or paused. The
//! parts are published only when all of them exist. The guest resumes even after a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_storage::pool::{SnapshotDraft, SnapshotInfo, SnapshotSource};
use tokio::time::timeout;

use super::NodePool;
use super::plan::SnapshotPart;
use crate::domain::quiesce::Quiescer;
use crate::error::{Error, blocking};

/// Maximum time for which a guest stays frozen or paused. Freezing adds at most 10 s.
const DRAFTS_TIME_MAX: Duration = Duration::from_secs(10);

/// A snapshot that was taken.
#[derive(Debug)]
pub(super) struct TakenSnapshot {
    pub(super) parts: Vec<SnapshotInfo>,
    /// Whether the guest's filesystems were frozen, or the domain did not run.
    pub(super) quiesced: bool,
}

type Drafts = Vec<Box<dyn SnapshotDraft>>;

/// Takes the snapshots of all parts, or of none.
pub(super) async fn take_snapshot(
    quiescer: &Quiescer,
    domain: &str,
    parts: Vec<(Arc<NodePool>, SnapshotPart)>,
) -> Result<TakenSnapshot, Error> {
    let parts = Arc::new(parts);
    let mut must_stop_writes = false;
    for (pool, _) in parts.iter() {
        must_stop_writes |= !pool.pool()?.has_live_snapshots();
    }
    let to_prepare = Arc::clone(&parts);
    let sources = blocking(move || prepare(&to_prepare)).await?;

    let held = quiescer.hold(domain, must_stop_writes).await?;
    let cancel = Arc::new(AtomicBool::new(false));
    let (from, flag) = (Arc::clone(&parts), Arc::clone(&cancel));
    let mut drafting = tokio::spawn(blocking(move || draft(&from, &sources, &flag)));
    let in_time = timeout(DRAFTS_TIME_MAX, &mut drafting).await;
    cancel.store(true, Ordering::Relaxed);
    let released = held.release().await;
    let ended = || Error::Ended("snapshot");
    let drafts = match in_time {
        Ok(drafts) => drafts.map_err(|_| ended())??,
        Err(_) => {
            // The guest has resumed, so the drafts are inconsistent. Dropping them blocks.
            let late = drafting.await.map_err(|_| ended())?;
            let _ = blocking(move || {
                drop(late);
                Ok(())
            })
            .await;
            return Err(Error::Domain(format!(
                "the disk snapshots took longer than {} s, the limit for freezing or pausing a \
                 guest",
                DRAFTS_TIME_MAX.as_secs()
            )));
        }
    };
    blocking(move || {
        // If the release failed, it is unknown whether the guest stayed frozen.
        let quiesced = released?;
        Ok(TakenSnapshot { parts: publish(drafts, &parts)?, quiesced })
    })
    .await
}

/// Performs the steps that do not require a quiesced guest.
fn prepare(parts: &[(Arc<NodePool>, SnapshotPart)]) -> Result<Vec<SnapshotSource>, Error> {
    parts.iter().map(|(pool, part)| Ok(pool.pool()?.prepare_snapshot(part.volume)?)).collect()
}

fn draft(
    parts: &[(Arc<NodePool>, SnapshotPart)],
    sources: &[SnapshotSource],
    cancel: &AtomicBool,
) -> Result<Drafts, Error> {
    let drafts = parts.iter().zip(sources).map(|((pool, part), source)| {
        Ok(pool.pool()?.draft_snapshot(source, part.snapshot, cancel)?)
    });
    drafts.collect()
}

/// Publishes all drafts. After an error the published ones are deleted again. After a crash in
/// between, the next plan finds that some parts are missing and deletes the others.
fn publish(
    drafts: Drafts,
    parts: &[(Arc<NodePool>, SnapshotPart)],
) -> Result<Vec<SnapshotInfo>, Error> {
    let published: Result<Vec<_>, _> = drafts.into_iter().map(SnapshotDraft::publish).collect();
    if published.is_err() {
        for (pool, part) in parts {
            if let Err(error) = pool.pool()?.delete_snapshot(part.volume, part.snapshot) {
                tracing::warn!(
                    snapshot = %part.snapshot,
                    %error,
                    "cannot delete a part of a snapshot that has failed"
                );
            }
        }
    }
    Ok(published?)
}
