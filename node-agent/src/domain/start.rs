//! Starts a VMM to boot a guest, restore a saved one, or receive a migration.

use std::path::PathBuf;
use std::time::Duration;

use drover_vmm_api::config::{BootOrder, DomainConfig};
use tokio::time::Instant;

use super::files::VolumePaths;
use super::stop::remove_dir;
use super::vmm::VmmEvent;
use super::{Domain, files, jail, seeding};
use crate::decide::{VmmHistory, cd_generation, final_clock_offset, restores};
use crate::desired::{Disk, DomainAssignment, Role, disk_name};
use crate::error::{Error, blocking};
use crate::net;
use crate::state::records::{DomainRecord, End, EndReason, Run};
use crate::storage::VolumeOrigin;

/// Maximum time for which an unresponsive new VMM holds its slot in the start queue.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Polling interval for a starting VMM.
const FIRST_ANSWER_INTERVAL: Duration = Duration::from_millis(20);

impl Domain {
    /// Starts the VMM. A permanent failure is recorded like a VMM exit, so that it is not retried.
    pub(super) async fn start(&mut self) -> Result<(), Error> {
        let mut assigned = self.assigned()?;
        // After a crash or reboot, the controller may not have stored the latest offset yet.
        let left = self.record.as_ref().and_then(|last| final_clock_offset(last, assigned.epoch));
        assigned.clock_offset_seconds = left.unwrap_or(assigned.clock_offset_seconds);
        let incoming = match &assigned.role {
            Role::Incoming { migration_id, .. } => Some(migration_id.clone()),
            Role::Owner(_) => None,
        };
        let mut record = self.record_for(&assigned);
        record.crash_restarts = self.crash_restarts_after(&assigned);
        if incoming.is_none() {
            // Someone waits for a domain with an operation, and its deadline is running.
            let priority =
                if assigned.cause.operation.is_empty() { assigned.priority } else { u32::MAX };
            let mut changes = self.desired_source.clone();
            tokio::select! {
                biased;
                () = self.context.starts.boot(priority) => {}
                _ = changes.changed() => return Ok(()),
            }
        }
        // Open the disks before taking a start slot, so that a hung pool blocks no other domain.
        let opened = match self.open_disks(&assigned, true).await {
            Ok(opened) => opened,
            // The previous node has not unmapped a disk yet, or the pool does not respond.
            Err(error @ Error::Busy(_)) if incoming.is_none() => {
                return self.await_disks().await.and(Err(error));
            }
            Err(error) => {
                return self.record_start_failure(record, &assigned, incoming, &error).await;
            }
        };
        let context = self.context.clone();
        let _permit = context.starts.launch().await;
        // Keep the guest from writing to disks that are being read.
        let _lock = context.quiescer.try_lock(&self.uid)?;
        if self.desired_source.has_changed().unwrap_or(true) {
            // The desired state changed during the wait: decide again.
            return Ok(());
        }
        tracing::info!(
            uid = self.uid,
            epoch = assigned.epoch,
            incoming = incoming.is_some(),
            "starting the VMM"
        );
        let mut config = match self.prepare_start(&assigned, opened, incoming.is_none()).await {
            Ok(config) => config,
            Err(error) => {
                return self.record_start_failure(record, &assigned, incoming, &error).await;
            }
        };
        if let Some(generation) = cd_generation(self.record.as_ref(), &assigned) {
            record.cd_generation = Some(generation);
            if config.boot_order == BootOrder::Disks {
                config.boot_order = BootOrder::CdOnce;
            }
        }
        // Record the run and its epoch before the VMM can exist.
        record.end = None;
        record.run = Some(Run {
            epoch: assigned.epoch,
            incoming: incoming.clone(),
            boot_id: self.context.boot_id.clone(),
            pid: None,
            ran: false,
            restore: restores(self.record.as_ref(), &assigned).map(|memory| memory.volume.clone()),
        });
        self.save(record.clone()).await?;
        let applied_disks = Some(self.live_disks.clone());
        self.history = VmmHistory { applied_disks, ..VmmHistory::default() };
        if let Err(error) = self.spawn(config, incoming.is_some(), assigned.lease_generation).await
        {
            record.run = None;
            return self.record_start_failure(record, &assigned, incoming, &error).await;
        }
        self.await_first_answer().await;
        Ok(())
    }

    /// The number of consecutive crash restarts, including this start if a crash caused it.
    pub(super) fn crash_restarts_after(&self, assigned: &DomainAssignment) -> u32 {
        let Some(record) = &self.record else { return 0 };
        // No recorded exit means that this start was waiting for its disks and is already counted.
        let Some(end) = &record.end else { return record.crash_restarts };
        let is_ordered = match &assigned.role {
            Role::Owner(owner) => record.start_generation != Some(owner.start_generation),
            Role::Incoming { .. } => true,
        };
        let crashed = matches!(end.reason, EndReason::Crash | EndReason::Killed | EndReason::Error);
        match crashed && !is_ordered && !end.ordered && assigned.epoch == end.epoch {
            true => record.crash_restarts + 1,
            false => 0,
        }
    }

    /// Activates the domain's volumes and returns their paths. `is_new` is false if a VMM on this
    /// node has them open.
    pub(super) async fn open_disks(
        &self,
        assigned: &DomainAssignment,
        is_new: bool,
    ) -> Result<VolumePaths, Error> {
        let (storage, disks) = (&self.storage, &assigned.disks);
        let is_incoming = matches!(assigned.role, Role::Incoming { .. });
        let kernel = self.paravirtual_kernel(assigned, is_new).await?;
        // The source of a migration still uses the volumes that are not copied.
        let is_exclusive = |disk: &Disk| is_new && (!is_incoming || disk.copied);
        let mut paths = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            paths.push(
                self.activate(&disk_name(index, assigned.rescue), disk, is_exclusive(disk)).await?,
            );
        }
        let memory = match restores(self.record.as_ref(), assigned) {
            Some(memory) => {
                Some(self.activate("the saved memory", memory, is_exclusive(memory)).await?)
            }
            None => None,
        };
        let origins = &storage.view().origins;
        let uids = disks.iter().map(|disk| disk.volume.clone());
        let pools =
            disks.iter().map(|disk| disk.pool.clone()).filter(|pool| storage.is_shared(pool));
        Ok(VolumePaths {
            kernel,
            blank: uids.filter(|uid| origins.get(uid) == Some(&VolumeOrigin::Blank)).collect(),
            direct_pools: pools.clone().filter(|pool| storage.needs_direct_io(pool)).collect(),
            shared_pools: pools.collect(),
            disks: paths,
            memory,
        })
    }

    async fn activate(
        &self,
        name: &str,
        disk: &Disk,
        is_exclusive: bool,
    ) -> Result<PathBuf, Error> {
        let _permit = self.context.starts.activate(&disk.pool).await;
        let (storage, uid, disk) = (self.storage.clone(), self.uid.clone(), disk.clone());
        blocking(move || storage.activate(&uid, &disk, is_exclusive)).await.map_err(|error| {
            match error {
                Error::Busy(_) => Error::Busy(format!("{name}: {error}")),
                _ if error.is_temporary() => Error::Unavailable(format!("{name}: {error}")),
                _ => Error::Domain(format!("{name}: {error}")),
            }
        })
    }

    /// The kernel file of a paravirtual guest. A guest that migrates here needs it for its next reboot.
    async fn paravirtual_kernel(
        &self,
        assigned: &DomainAssignment,
        is_new: bool,
    ) -> Result<Option<PathBuf>, Error> {
        if !assigned.cpu.as_ref().is_some_and(|cpu| cpu.is_paravirtual()) {
            return Ok(None);
        }
        let path = self.files.dir.join(files::PARAVIRTUAL_KERNEL);
        // The node had hardware virtualization when the domain was placed.
        if !assigned.spec.paravirtual {
            let why = "the node has become paravirtual: migrate the domain, or set --paravirtual";
            return Err(Error::Domain(why.into()));
        }
        if is_new {
            self.storage.write_kernel(path.clone()).await?;
        }
        Ok(Some(path))
    }

    /// Checks prerequisites, creates the taps and the seed, and returns the VMM's configuration.
    /// `boots` is false for an incoming migration, which needs no boot files on this node.
    async fn prepare_start(
        &self,
        assigned: &DomainAssignment,
        opened: VolumePaths,
        boots: bool,
    ) -> Result<DomainConfig, Error> {
        let context = self.context.clone();
        let files = self.files.clone();
        let uid = self.uid.clone();
        let mut assigned = assigned.clone();
        if boots {
            self.resolve_test_guest(&mut assigned, &opened).await?;
        }
        blocking(move || {
            let spec = &assigned.spec;
            // All checks come before the first change.
            context.smt.fault().map_or(Ok(()), |why| Err(Error::Unavailable(why)))?;
            let names = net::tap_names(&uid, &spec.interfaces);
            let seed = seeding::seed_bytes(&uid, &assigned)?;
            let seed_path = seed.as_ref().map(|_| files.seed.as_path());
            let config = files::domain_config(
                &uid,
                &assigned,
                &names,
                &opened,
                seed_path,
                &context.firmware,
            )?;
            if boots {
                files::check_boot_files(&config, &context.node)?;
            }
            let (bridge, multi_queue) = (&context.bridge, config.multi_queue_taps());
            net::ensure_taps(&uid, &spec.interfaces, bridge, &context.node, &multi_queue)?;
            // The previous VMM's results are in the record; do not mistake them for the next one's.
            remove_dir(&files.out)?;
            drover_storage::create_dir(&files.out)?;
            crate::console::record_tenant(&files, &assigned.tenant)?;
            for path in files.exits().iter().chain(&files.handovers()) {
                drover_storage::remove(path)?;
            }
            drover_storage::remove(&files.held)?;
            seeding::place(&files.seed, seed.as_deref())?;
            Ok(context.data_path.apply(config))
        })
        .await
    }

    async fn record_start_failure(
        &mut self,
        mut record: DomainRecord,
        assigned: &DomainAssignment,
        incoming: Option<String>,
        error: &Error,
    ) -> Result<(), Error> {
        let detail = self.without_paths(error.to_string()).await;
        if error.is_temporary() && incoming.is_none() {
            return self.await_disks().await.and(Err(Error::Unavailable(detail)));
        }
        tracing::warn!(uid = self.uid, error = detail, "cannot start the domain's VMM");
        // Any earlier handover is obsolete: the record's epoch is higher than its target epoch.
        record.end = Some(End {
            epoch: assigned.epoch,
            incoming,
            ran: false,
            reason: EndReason::Error,
            detail,
            ordered: false,
            handover: None,
            clock_offset_seconds: None,
        });
        self.history.ended_ms = self.now_ms();
        self.save(record).await
    }

    /// Replaces node paths in a VMM's message by disk numbers, which customers know.
    pub(super) async fn without_paths(&self, detail: String) -> String {
        let config = self.files.config.clone();
        let plain = detail.clone();
        let disks = self
            .desired
            .assigned()
            .into_iter()
            .flat_map(|assigned| assigned.disks.iter().skip(usize::from(assigned.rescue)));
        let serials: Vec<_> = disks.map(|disk| disk.serial.clone()).collect();
        blocking(move || Ok(files::name_disks(detail, &config, &serials))).await.unwrap_or(plain)
    }

    /// Waits up to `FIRST_ANSWER_TIMEOUT` for the new VMM to respond or exit.
    async fn await_first_answer(&mut self) {
        let until = Instant::now() + FIRST_ANSWER_TIMEOUT;
        while Instant::now() < until {
            if self.connect_to_vmm().await.is_ok() {
                self.record_status().await;
                if let Some(pid) = self.vmm.pid().filter(|_| jail::user(&self.uid).is_some()) {
                    jail::log_missing_protections(pid);
                }
                return;
            }
            tokio::select! {
                event = self.vmm.event() => {
                    let now_ms = self.now_ms();
                    let has_ended = matches!(event, VmmEvent::Ended);
                    self.vmm.apply(event, now_ms);
                    if has_ended {
                        return;
                    }
                }
                () = tokio::time::sleep(FIRST_ANSWER_INTERVAL) => {}
            }
        }
    }
}
