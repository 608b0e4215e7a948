//! Stops a VMM (power button, Quit or SIGKILL), records its exit, and removes a domain's remaining
//! files and taps.

use std::time::Duration;

use drover_proto::agent::v1::MeterReading;
use drover_proto::v1::GuestSystem;
use tokio::task::JoinSet;
use tonic::Code;

use super::guest_agent::GuestAgent;
use super::vmm::{VmmLink, describe};
use super::{Domain, cgroup, files};
use crate::decide::{CRASH_FORGIVEN_AFTER, OnReboot, VmmHistory};
use crate::desired::DesiredDomain;
use crate::error::{Error, blocking};
use crate::state::records::{End, EndReason, Run};
use crate::{meter, net};

impl Domain {
    pub(super) async fn power_button(&mut self) -> Result<(), Error> {
        let system = self.desired.assigned().map(|assigned| assigned.spec.guest_system());
        if system == Some(GuestSystem::Windows) {
            GuestAgent::new(self.client()?).shut_down().await;
        }
        let status = self.client()?.power_button().await;
        // The grace period starts even if the call failed.
        self.history.button_ms = Some(self.now_ms());
        match status {
            Ok(status) => self.vmm.set_status(status),
            Err(error) => {
                tracing::warn!(uid = self.uid, %error, "cannot press the guest's power button");
            }
        }
        Ok(())
    }

    /// Configures whether the VMM exits when its guest reboots.
    pub(super) async fn set_on_reboot(&mut self, ends: bool) -> Result<(), Error> {
        self.history.on_reboot = match self.client()?.set_on_reboot(ends).await {
            Ok(status) => {
                self.vmm.set_status(status);
                OnReboot::Configured { ends }
            }
            Err(Error::Vmm { status, .. }) if status.code() == Code::Unimplemented => {
                OnReboot::Unsupported
            }
            Err(error) => return Err(error),
        };
        Ok(())
    }

    pub(super) async fn quit(&mut self) -> Result<(), Error> {
        self.history.quit_ms = Some(self.now_ms());
        if let Err(error) = self.client()?.quit().await {
            // The VMM may have exited before responding. Otherwise it is killed after a timeout.
            tracing::debug!(uid = self.uid, %error, "the VMM did not respond to Quit");
        }
        Ok(())
    }

    pub(super) fn kill(&mut self) -> Result<(), Error> {
        let why = match self.history.lease_expired {
            true => "the VMM's lease has expired and will not be extended",
            false => "the VMM did not exit in time",
        };
        tracing::warn!(uid = self.uid, pid = self.vmm.pid(), "{why}; killing it");
        self.vmm.kill()?;
        self.history.killed = true;
        Ok(())
    }

    /// Records how the VMM ended.
    pub(super) async fn record_end(&mut self) -> Result<(), Error> {
        let Some(mut record) = self.record.clone() else { return Ok(()) };
        let Some(run) = record.run.take() else { return Ok(()) };
        let files = self.files.clone();
        let uid = self.uid.clone();
        let is_leaving = self.desired == DesiredDomain::Absent;
        let (exit, handover, last_line) = blocking(move || {
            let handover = match files::read_handover(&files) {
                Err(error) if !is_leaving => return Err(error),
                handover => handover.unwrap_or_default(),
            };
            cgroup::remove(&uid);
            Ok((
                files::ExitFile::read(&files),
                handover,
                files::last_log_line(&files.log).unwrap_or_default(),
            ))
        })
        .await?;
        if let Some(last) = exit.as_ref().and_then(|exit| exit.usage) {
            let reading = MeterReading {
                started_us: last.started_us,
                total: Some(last.consumed),
                read_us: meter::now_us(),
            };
            self.context.meter.take(&record.name, &self.uid, reading);
        }
        // The VMM's counters are not read again once its exit is recorded.
        if let Err(error) = self.context.meter.save().await {
            tracing::warn!(uid = self.uid, %error, "cannot persist the VMM's final usage");
        }
        let clock_offset_seconds = (exit.as_ref().and_then(|exit| exit.clock_offset_seconds))
            .or_else(|| self.history.clock_offset.map(|last| last.seconds));
        let (reason, detail) = self.classify_exit(&run, exit, last_line);
        let (reason, detail) = match reason {
            // The owner did not stop the domain, so it restarts after the host reboots.
            EndReason::Shutdown | EndReason::Killed if self.files.host_shutdown.exists() => (
                EndReason::HostRebooted,
                format!("stopped by the shutdown of node {}", self.context.node),
            ),
            _ => (reason, self.without_paths(detail).await),
        };
        let stop_sent = self.history.button_ms.is_some() || self.history.quit_ms.is_some();
        let ordered = stop_sent || self.desired.wants_end();
        let lived = self.live_since.map_or(Duration::ZERO, |since| since.elapsed());
        if lived >= CRASH_FORGIVEN_AFTER {
            record.crash_restarts = 0;
        }
        tracing::info!(
            uid = self.uid,
            ?reason,
            detail,
            handed_over = handover.is_some(),
            "VMM exited"
        );
        // These exit reasons imply that the guest ran, even if too briefly to be observed.
        let ran = run.ran
            || matches!(
                reason,
                EndReason::Shutdown | EndReason::Reboot | EndReason::Crash | EndReason::Saved
            );
        if ran && run.restore.is_some() {
            record.restored = run.restore;
        }
        record.end = Some(End {
            // A handover to an earlier epoch than this run's is obsolete.
            handover: handover.filter(|handover| handover.to_epoch > run.epoch),
            epoch: run.epoch,
            incoming: run.incoming,
            ran,
            reason,
            detail,
            ordered,
            clock_offset_seconds,
        });
        self.save(record).await?;
        self.history = VmmHistory { ended_ms: self.now_ms(), ..VmmHistory::default() };
        self.growing = JoinSet::new();
        self.live_since = None;
        self.numa = None;
        self.vmm = VmmLink::gone();
        Ok(())
    }

    fn classify_exit(
        &self,
        run: &Run,
        exit: Option<files::ExitFile>,
        last_line: String,
    ) -> (EndReason, String) {
        if let Some(exit) = exit {
            return match exit.reason() {
                // Drop the detail, which is a path on the node.
                EndReason::Saved => (EndReason::Saved, String::new()),
                reason @ (EndReason::Shutdown | EndReason::Reboot) => (reason, exit.detail),
                reason if exit.detail.is_empty() => (reason, last_line),
                reason => (reason, exit.detail),
            };
        }
        if run.boot_id != self.context.boot_id {
            return (EndReason::HostRebooted, format!("node {} rebooted", self.context.node));
        }
        if let Some(status) = self.vmm.exit_status {
            return match status.code() {
                Some(_) if last_line.is_empty() => (EndReason::Error, describe(status)),
                Some(_) => (EndReason::Error, last_line),
                None => (EndReason::Killed, describe(status)),
            };
        }
        if run.pid.is_none() {
            let detail = "the node agent exited while starting the VMM";
            return (EndReason::Interrupted, detail.into());
        }
        (EndReason::Killed, "the VMM was killed: it left no exit record".into())
    }

    /// Removes all that is left of the domain, the record last.
    pub(super) async fn remove(&mut self) -> Result<(), Error> {
        let files = self.files.clone();
        let uid = self.uid.clone();
        blocking(move || {
            net::remove_taps(&uid)?;
            cgroup::remove(&uid);
            remove_dir(&files.run_dir)?;
            if !files.dir.exists() {
                return Ok(());
            }
            let [exit, earlier_exit] = &files.exits();
            let [config, lock, log, seed] = [&files.config, &files.lock, &files.log, &files.seed];
            for path in [config, exit, earlier_exit, lock, log, seed] {
                drover_storage::remove(path)?;
            }
            // The handover and the record go last: they prevent an accidental restart.
            for path in files.handovers() {
                drover_storage::remove(&path)?;
            }
            drover_storage::remove(&files.record)?;
            remove_dir(&files.dir)
        })
        .await?;
        if self.record.is_some() {
            tracing::info!(uid = self.uid, "removed the domain's files");
        }
        self.context.meter.forget(&self.uid);
        self.record = None;
        self.record_damage = None;
        Ok(())
    }
}

pub(super) fn remove_dir(path: &std::path::Path) -> Result<(), Error> {
    match std::fs::remove_dir_all(path) {
        Err(err) if err.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::io("remove", path, err))
        }
        _ => Ok(()),
    }
}
