//! Replaces a running guest's VMM process, to upgrade it or to add hardware. The agent starts the
//! new process and connects it to the old one; `hv/src/vmm/handoff/mod.rs` describes the rest.
//!
//! Nothing is recorded beforehand. The new process inherits the domain's lock and sockets, so a
//! restarted agent finds whichever process has the guest.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::time::Duration;

use drover_proto::v1::{Boot, UpgradeVmmResponse};
use drover_proto::vmm::v1::VmmStatus;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::sockets;
use tonic::{Code, Status};

use super::launch::{self, LaunchMode};
use super::vmm::describe;
use super::{Domain, files, lease};
use crate::decide::{SEED_SERIAL, is_settled};
use crate::error::{Error, blocking};
use crate::net;
use crate::upgrades::is_current;

/// Timeout for the old process to exit, which includes unmapping all of the guest's memory.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

impl Domain {
    /// Moves the guest to the installed VMM, unless it already runs in that.
    pub(super) async fn upgrade_vmm(&mut self) -> Result<UpgradeVmmResponse, Status> {
        let (Some(pid), Some(status)) = (self.vmm.pid(), self.vmm.status()) else {
            return Err(Status::failed_precondition("its VMM is not running or not responding"));
        };
        if is_current(pid, &self.context.vmm) {
            return Ok(UpgradeVmmResponse::default());
        }
        if !status.can_hand_off {
            return Err(Status::failed_precondition(
                "its VMM is too old for an in-place upgrade: migrate the domain, or stop and \
                 start it",
            ));
        }
        if !is_settled(self.facts()) || !self.growing.is_empty() {
            return Err(Status::aborted("the domain is busy: retry when its operation has ended"));
        }
        let replaced = self.replace_vmm().await;
        replaced.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let downtime_us = self.vmm.status().map_or(0, |status| status.handoff_pause_us);
        Ok(UpgradeVmmResponse { upgraded: true, downtime_us })
    }

    /// Hands the guest to a new VMM process that has the hardware of the current assignment.
    pub(super) async fn replace_vmm(&mut self) -> Result<(), Error> {
        let mut client = self.client()?;
        let status = client.status().await?;
        let config = self.successor_config(&status).await?;
        let context = self.context.clone();
        // A snapshot may be about to pause the guest.
        let _lock = context.quiescer.try_lock(&self.uid)?;
        self.numa = self.numa.take().and_then(|placement| placement.resized(&config));
        let id = uuid::Uuid::new_v4().to_string();
        let mut child = self.start_successor(config, status.interface_count, id.clone()).await?;
        let child = match client.hand_off(id).await {
            Err(Error::Vmm { status, .. })
                if matches!(status.code(), Code::Aborted | Code::FailedPrecondition) =>
            {
                let exit = child.try_wait().ok().flatten().map(describe);
                // Only after this answer is it certain that the child does not run the guest.
                let _ = child.kill();
                reap(child);
                let reason = self.without_paths(status.message().to_owned()).await;
                let exit = exit.map(|exit| format!(" ({exit})")).unwrap_or_default();
                return Err(Error::Domain(format!(
                    "{reason}{exit}; the guest keeps running in its current VMM"
                )));
            }
            _ => child,
        };
        if self.vmm.wait_for_exit(EXIT_TIMEOUT).await {
            self.find_vmm().await;
            self.record_status().await;
        }
        self.vmm.adopt(child).map_err(|child| {
            reap(child);
            Error::Domain("the new VMM has not taken over: see vmm.log on the node".into())
        })?;
        tracing::info!(uid = self.uid, pid = self.vmm.pid(), "replaced the VMM process");
        Ok(())
    }

    /// The configuration of the machine in which the guest runs, plus any added hardware.
    async fn successor_config(&self, status: &VmmStatus) -> Result<DomainConfig, Error> {
        let mut assigned = self.assigned()?;
        assigned.memory = None;
        if status.firmware != 0 {
            let own = assigned.spec.boot.take().unwrap_or_default();
            assigned.spec.boot =
                Some(Boot { firmware: status.firmware, order: own.order, ..Boot::default() });
            if own.firmware == 0 && assigned.machine_version.has_pc_devices() {
                assigned.direct_command_line = Some(own.command_line);
            }
        }
        let opened = self.open_disks(&assigned, false).await?;
        let taps = net::tap_names(&self.uid, &assigned.spec.interfaces);
        let has_seed = status.disks.iter().any(|disk| disk.serial == SEED_SERIAL);
        let seed = has_seed.then_some(self.files.seed.as_path());
        let config = files::domain_config(
            &self.uid,
            &assigned,
            &taps,
            &opened,
            seed,
            &self.context.firmware,
        )?;
        Ok(self.context.data_path.apply(config))
    }

    /// Starts the new process, and passes the old one a socket to it under this id.
    async fn start_successor(
        &self,
        config: DomainConfig,
        interfaces: u32,
        id: String,
    ) -> Result<Child, Error> {
        let (context, files, spec) =
            (self.context.clone(), self.files.clone(), self.assigned()?.spec);
        let numa = self.numa_node();
        let pid = self.vmm.pid().ok_or(Error::Ended("VMM connection"))?;
        blocking(move || {
            if spec.interfaces.len() > interfaces as usize {
                let (bridge, multi_queue) = (&context.bridge, config.multi_queue_taps());
                net::ensure_taps(
                    &config.uid,
                    &spec.interfaces,
                    bridge,
                    &context.node,
                    &multi_queue,
                )?;
            }
            let failed = |source| Error::Process { action: "connect it to its successor", source };
            let (old, new) = UnixStream::pair().map_err(failed)?;
            sockets::pass(&files.socket_receiver, &id, &[old.as_fd()]).map_err(failed)?;
            let mode = LaunchMode::Successor { interfaces };
            let needs_lease = lease::pass_on(&files.lease, pid)?;
            launch::spawn(&context, &files, &config, mode, needs_lease, new.into(), numa)
        })
        .await
    }
}

/// Collects the exit status of a process whenever it exits.
fn reap(mut child: Child) {
    std::thread::spawn(move || child.wait());
}
