//! Unmaps RBD volumes before the network stops. The kernel would otherwise wait for Ceph forever.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::POLL;
use crate::error::{Error, blocking};
use crate::host::process::Process;
use crate::state::records::AgentDirs;

const DEVICES: &str = "/sys/bus/rbd/devices";
/// The time for the agent, which also removes each mapping's record in Ceph.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(20);
const UNMAP_TIME_MAX: Duration = Duration::from_secs(20);

/// Waits for the agent to unmap the volumes of the stopped guests, and unmaps what it leaves.
pub(super) async fn unmap(dirs: &AgentDirs) -> Result<(), Error> {
    let deadline = Instant::now() + AGENT_WAIT_MAX;
    while Instant::now() < deadline {
        if !std::fs::read_dir(DEVICES).is_ok_and(|mut devices| devices.next().is_some()) {
            return Ok(());
        }
        sleep(POLL).await;
    }
    // The VMM of an interrupted migration may reopen its devices, whose numbers must stay its own.
    let has_vmm = |uid: &String| !matches!(Process::find(&dirs.domain(uid).lock), Ok(None));
    if dirs.domains()?.iter().any(has_vmm) {
        tracing::warn!("RBD volumes stay mapped, because a VMM is still running");
        return Ok(());
    }
    match timeout(UNMAP_TIME_MAX, blocking(|| Ok(drover_storage::rbd::unmap_all()?))).await {
        Ok(Ok(())) => tracing::info!("unmapped the remaining RBD volumes"),
        Ok(Err(error)) => tracing::warn!(%error, "cannot unmap all RBD volumes"),
        Err(_) => tracing::warn!("timed out unmapping RBD volumes"),
    }
    Ok(())
}
