//! Shuts down all remaining guests in parallel through their VMM sockets.

use std::time::Duration;

use drover_proto::agent::v1::MigrationProgress;
use drover_proto::vmm::v1::VmmState;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::lease::{Deadline, Lease};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::Instrument;

use super::POLL;
use crate::domain::client::{VmmClient, connect};
use crate::domain::guest_agent::GuestAgent;
use crate::domain::log_span;
use crate::error::{Error, blocking};
use crate::host::process::try_lock;
use crate::state::records::{AgentDirs, DomainFiles, DomainRecord};

/// The power button is pressed repeatedly, because a guest that is still booting ignores it.
const PRESS_INTERVAL: Duration = Duration::from_secs(15);
/// A guest cannot shut down without its lease. If the controllers stay unreachable for this long, as
/// when a power failure shuts them down too, the node does not wait for it.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) async fn shut_down(dirs: &AgentDirs, deadline: Instant) -> Result<(), Error> {
    // The unit raises the limit too, but the command may be run by hand.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let mut all = JoinSet::new();
    for uid in dirs.domains()? {
        let files = dirs.domain(&uid);
        let domain = DomainRecord::load(&files).ok().flatten().map_or(uid, |record| record.name);
        all.spawn(shut_down_guest(files, deadline).instrument(log_span(&domain, "")));
    }
    all.join_all().await;
    tracing::info!("no guests are left running on this node");
    Ok(())
}

async fn shut_down_guest(files: DomainFiles, deadline: Instant) {
    let is_windows = DomainConfig::load(&files.config).is_ok_and(|config| config.hyper_v);
    let why = tokio::select! {
        biased;
        () = power_off(&files, is_windows) => return,
        () = sleep_until(deadline) => "the guest did not shut down in time",
        () = lease_is_lost(&files) => "the guest is paused because its lease has expired",
    };
    tracing::warn!("{why}; forcing power-off");
    // The VMM may exit before responding. If it hangs, systemd kills it.
    if let Ok(mut vmm) = connect(&files.socket).await {
        let _ = vmm.quit().await;
    }
}

/// Returns when no guest runs. Errors may be temporary, such as a lack of file descriptors, so it
/// tries again for as long as a VMM holds the domain's lock.
async fn power_off(files: &DomainFiles, is_windows: bool) {
    let mut is_recorded = false;
    while files.lock.exists() && !matches!(try_lock(&files.lock), Ok(Some(_))) {
        if !is_recorded {
            let marker = files.host_shutdown.clone();
            match blocking(move || Ok(drover_storage::write(&marker, 1, &[])?)).await {
                Ok(()) => is_recorded = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot record the shutdown; the domain may not restart after the reboot")
                }
            }
        }
        if let Ok(mut vmm) = connect(&files.socket).await
            && press_until_off(&mut vmm, is_windows).await.is_ok()
        {
            return;
        }
        sleep(POLL).await;
    }
    if is_recorded {
        tracing::info!("guest stopped");
    }
}

/// Returns when the lease has been expired for [`LEASE_WAIT_MAX`].
async fn lease_is_lost(files: &DomainFiles) {
    // An older VMM has no lease file.
    let lease = Lease::open(&files.lease).unwrap_or_default();
    while Deadline::now().since(lease.deadline()) < LEASE_WAIT_MAX {
        sleep(POLL).await;
    }
}

/// Succeeds if the VMM has no guest of its own, and fails when the connection does.
async fn press_until_off(vmm: &mut VmmClient, is_windows: bool) -> Result<(), Error> {
    let mut press_due = Instant::now();
    loop {
        match vmm.status().await {
            Ok(status) if matches!(status.state(), VmmState::Incoming | VmmState::HandedOver) => {
                return Ok(());
            }
            Ok(status) => {
                // Cancel a migration first, or the guest would shut down on the destination. Failed
                // calls are retried.
                if let Some(leaving) =
                    status.migration.filter(|seen| seen.progress() == MigrationProgress::Copying)
                {
                    let _ = vmm.cancel_migration(leaving.id).await;
                } else if status.state == VmmState::Paused as i32 {
                    // A guest that is being saved cannot shut down. An older VMM continues its save.
                    let _ = vmm.cancel_migration(String::new()).await;
                } else if status.state == VmmState::Running as i32 && Instant::now() >= press_due {
                    if is_windows {
                        GuestAgent::new(vmm.clone()).shut_down().await;
                    }
                    if vmm.power_button().await.is_ok() {
                        press_due = Instant::now() + PRESS_INTERVAL;
                    }
                }
            }
            Err(Error::VmmTimeout { .. }) => {}
            Err(error) => return Err(error),
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use drover_vmm_api::lease::LeaseFile;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn the_wait_for_a_guest_ends_a_minute_after_its_lease_has_expired() {
        let dir = tempfile::tempdir().unwrap();
        let files = AgentDirs { state: dir.path().into(), run: dir.path().into() }.domain("web");
        std::fs::create_dir_all(&files.dir).unwrap();
        std::fs::create_dir_all(&files.run_dir).unwrap();
        // The held lock stands for a VMM whose guest never shuts down.
        let _lock = try_lock(&files.lock).unwrap().unwrap();
        let deadline = Instant::now() + Duration::from_secs(3600);
        for (expired_seconds, wait_ms, ends) in [(50, 100, false), (60, 5000, true)] {
            let uptime = Deadline::now().since(Deadline::PASSED);
            // The clock starts at boot, so it may not reach back far enough.
            let Some(expiry) = uptime.checked_sub(Duration::from_secs(expired_seconds)) else {
                return;
            };
            LeaseFile::create(&files.lease, Deadline::PASSED.after(expiry)).unwrap();
            let shutdown = Box::pin(shut_down_guest(files.clone(), deadline));
            let outcome = timeout(Duration::from_millis(wait_ms), shutdown).await;
            assert_eq!(outcome.is_ok(), ends, "expired {expired_seconds} s ago");
        }
    }
}
