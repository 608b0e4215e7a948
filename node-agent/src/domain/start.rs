//! Starting a VMM, to boot the guest, to go on with a saved one, or to wait for one that migrates.

use std::time::Duration;

use drover_hv::config::DomainConfig;
use tokio::time::Instant;

use super::files::Opened;
use super::stop::remove_dir;
use super::vmm::VmmEvent;
use super::{Domain, files, jail, seeding};
use crate::decide::{VmmHistory, restores};
use crate::error::{Error, blocking};
use crate::net;
use crate::records::{DomainRecord, End, EndReason, Run};
use crate::wanted::{Assigned, Disk, Role};

/// A new VMM may take so long to answer on its socket before the next domain's start begins.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a VMM that is starting is called.
const FIRST_ANSWER_INTERVAL: Duration = Duration::from_millis(20);

impl Domain {
    /// Starts the VMM. What makes that impossible is written down as the end of a VMM that never was:
    /// the controller hears of it, and the agent does not try for ever.
    pub(super) async fn start(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let incoming = match &assigned.role {
            Role::Incoming { migration_id, .. } => Some(migration_id.clone()),
            Role::Owner(_) => None,
        };
        let mut record = self.record_for(&assigned);
        record.crash_restarts = self.crash_restarts_after(&assigned);
        // Before the queue: a pool that hangs keeps no other domain from its start.
        let opened = match self.open_disks(&assigned).await {
            Ok(opened) => opened,
            Err(error) => return self.could_not_start(record, &assigned, incoming, &error).await,
        };
        let context = self.context.clone();
        let Ok(_permit) = context.starts.acquire().await else {
            return Err(Error::Ended("start queue"));
        };
        // No guest begins to write to disks that are being read.
        let _lock = context.quiescer.try_lock(&self.uid)?;
        if self.wanted_source.has_changed().unwrap_or(true) {
            // The controller may want something else after the wait: decide again.
            return Ok(());
        }
        tracing::info!(
            uid = self.uid,
            epoch = assigned.epoch,
            incoming = incoming.is_some(),
            "starts the domain's VMM"
        );
        let config = match self.prepare_start(&assigned, opened, incoming.is_none()).await {
            Ok(config) => config,
            Err(error) => return self.could_not_start(record, &assigned, incoming, &error).await,
        };
        // From here on a VMM may exist: the record says so first, and knows its epoch.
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
        let told_disks = Some(self.live_disks.clone());
        self.history = VmmHistory { told_disks, ..VmmHistory::default() };
        if let Err(error) = self.spawn(config, incoming.is_some()).await {
            record.run = None;
            return self.could_not_start(record, &assigned, incoming, &error).await;
        }
        self.await_first_answer().await;
        Ok(())
    }

    /// How often in a row the domain was restarted after a crash, counting this start if a crash is
    /// its reason and not the operator.
    pub(super) fn crash_restarts_after(&self, assigned: &Assigned) -> u32 {
        let Some(record) = &self.record else { return 0 };
        // Without an end the domain has waited for its disks since, and this start was counted.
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

    /// Makes the domain's volumes ready to be opened, and answers where.
    async fn open_disks(&self, assigned: &Assigned) -> Result<Opened, Error> {
        let storage = self.storage.clone();
        let disks = assigned.disks.clone();
        let assigned_pools: Vec<String> = disks.iter().map(|disk| disk.pool.clone()).collect();
        let rescue = assigned.rescue;
        let memory = restores(self.record.as_ref(), assigned).cloned();
        blocking(move || {
            let activate = |name: &str, disk: &Disk| {
                storage
                    .activate(&disk.pool, &disk.volume)
                    .map_err(|err| Error::Domain(format!("{name}: {err}")))
            };
            let disks = disks.iter().enumerate().map(|(index, disk)| match (rescue, index) {
                (true, 0) => activate("the rescue disk", disk),
                (true, index) => activate(&format!("disk {index}"), disk),
                (false, index) => activate(&format!("disk {}", index + 1), disk),
            });
            let pools = assigned_pools.into_iter().filter(|pool| storage.is_shared(pool));
            Ok(Opened {
                shared_pools: pools.collect(),
                disks: disks.collect::<Result<_, _>>()?,
                memory: memory.map(|memory| activate("the saved memory", &memory)).transpose()?,
            })
        })
        .await
    }

    /// Checks what the domain needs, makes its taps and its seed, and answers the VMM's
    /// configuration. `boots`: the guest's kernel is read here, and not where it migrates from.
    async fn prepare_start(
        &self,
        assigned: &Assigned,
        opened: Opened,
        boots: bool,
    ) -> Result<DomainConfig, Error> {
        let context = self.context.clone();
        let files = self.files.clone();
        let uid = self.uid.clone();
        let assigned = assigned.clone();
        blocking(move || {
            let spec = &assigned.spec;
            // All checks come before the first change.
            let names: Vec<String> =
                (0..spec.interfaces.len()).map(|index| net::tap_name(&uid, index)).collect();
            let seed = seeding::seed_bytes(&uid, &assigned)?;
            let seed_path = seed.as_ref().map(|_| files.seed.as_path());
            let config = files::domain_config(&uid, &assigned, &names, &opened, seed_path)?;
            if boots {
                files::check_boot_files(&config, &context.node)?;
            }
            net::ensure_taps(&uid, &spec.interfaces, &context.bridge, &context.node)?;
            // What the last VMM has left here is in the record; the next one's must not be mixed up
            // with it.
            remove_dir(&files.out)?;
            drover_storage::create_dir(&files.out)?;
            for path in files.exits().iter().chain(&files.handovers()) {
                drover_storage::remove(path)?;
            }
            drover_storage::remove(&files.held)?;
            seeding::place(&files.seed, seed.as_deref())?;
            Ok(config)
        })
        .await
    }

    async fn could_not_start(
        &mut self,
        mut record: DomainRecord,
        assigned: &Assigned,
        incoming: Option<String>,
        error: &Error,
    ) -> Result<(), Error> {
        let detail = self.without_paths(error.to_string()).await;
        tracing::warn!(uid = self.uid, error = detail, "cannot start the domain's VMM");
        // An earlier hand-over is history: the record's epoch is greater than the one it went to.
        record.end = Some(End {
            epoch: assigned.epoch,
            incoming,
            ran: false,
            reason: EndReason::Error,
            detail,
            ordered: false,
            handover: None,
        });
        self.history.ended_ms = self.now_ms();
        self.save(record).await
    }

    /// A VMM speaks of paths on the node; a customer knows the first, the second … disk.
    pub(super) async fn without_paths(&self, detail: String) -> String {
        let config = self.files.config.clone();
        let plain = detail.clone();
        blocking(move || Ok(files::name_disks(detail, &config))).await.unwrap_or(plain)
    }

    /// Waits until the new VMM answers or ends, for a while.
    async fn await_first_answer(&mut self) {
        let until = Instant::now() + FIRST_ANSWER_TIMEOUT;
        while Instant::now() < until {
            if self.connect_to_vmm().await.is_ok() {
                self.record_status().await;
                if let Some(pid) = self.vmm.pid().filter(|_| jail::user(&self.uid).is_some()) {
                    jail::tell_missing_walls(pid);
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
