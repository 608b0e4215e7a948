//! Shuts down all remaining guests in parallel through their VMM sockets.

use std::time::Duration;

use drover_proto::agent::v1::MigrationProgress;
use drover_proto::vmm::v1::VmmState;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::lease::{Deadline, Lease};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::Instrument;

use super::POLL;
use crate::domain::client::{VmmClient, connect};
use crate::domain::guest_agent::GuestAgent;
use crate::domain::log_span;
use crate::error::Error;
use crate::state::records::{AgentDirs, DomainFiles, DomainRecord};

/// The power button is pressed repeatedly, because a guest that is still booting ignores it.
const PRESS_INTERVAL: Duration = Duration::from_secs(15);
/// A guest cannot shut down without its lease. If the controllers stay unreachable for this long, as
/// when a power failure shuts them down too, the node does not wait for it.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) async fn shut_down(dirs: &AgentDirs, deadline: Instant) -> Result<(), Error> {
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
    let Ok(mut vmm) = connect(&files.socket).await else { return };
    if let Err(error) = drover_storage::write(&files.host_shutdown, 1, &[]) {
        tracing::warn!(%error, "cannot record the shutdown; the domain will not restart after the reboot");
    }
    let is_windows = DomainConfig::load(&files.config).is_ok_and(|config| config.hyper_v);
    let why = tokio::select! {
        biased;
        () = press_until_off(&mut vmm, is_windows) => return tracing::info!("guest stopped"),
        () = sleep_until(deadline) => "the guest did not shut down in time",
        () = lease_is_lost(&files) => "the guest is paused because its lease has expired",
    };
    tracing::warn!("{why}; forcing power-off");
    // The VMM may exit before responding. If it hangs, systemd kills it.
    let _ = vmm.quit().await;
}

/// Returns when the lease has been expired for [`LEASE_WAIT_MAX`].
async fn lease_is_lost(files: &DomainFiles) {
    // An older VMM has no lease file.
    let lease = Lease::open(&files.lease).unwrap_or_default();
    while Deadline::now().since(lease.deadline()) < LEASE_WAIT_MAX {
        sleep(POLL).await;
    }
}

async fn press_until_off(vmm: &mut VmmClient, is_windows: bool) {
    let mut press_due = Instant::now();
    loop {
        match vmm.status().await {
            Ok(status) if matches!(status.state(), VmmState::Incoming | VmmState::HandedOver) => {
                return;
            }
            Ok(status) => {
                // Cancel a migration first, or the guest would shut down on the destination. Failed
                // calls are retried.
                if let Some(leaving) =
                    status.migration.filter(|seen| seen.progress() == MigrationProgress::Copying)
                {
                    let _ = vmm.cancel_migration(leaving.id).await;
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
            Err(_) => return,
        }
        sleep(POLL).await;
    }
}
