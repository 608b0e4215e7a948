//! Executes one [`Action`]. Each action persists its intent first and is idempotent, so it can be
//! repeated after a crash at any point.
//!
//! The longer ones have files of their own: [`start`](super::start), [`stop`](super::stop),
//! [`migrate`](super::migrate), [`disks`](super::disks), [`save`](super::save).

use super::Domain;
use super::client::VmmClient;
use crate::decide::Action;
use crate::desired::{DomainAssignment, Role};
use crate::error::Error;
use crate::state::records::DomainRecord;

/// The delay after a failed hot-add. Each attempt starts a process, and may pause the guest.
const GROW_RETRY_MS: u64 = 30_000;

impl Domain {
    pub(super) async fn act(&mut self, action: Action) -> Result<(), Error> {
        tracing::debug!(uid = self.uid, ?action, "executing action");
        match action {
            Action::Nothing | Action::WaitUntil(_) | Action::Refuse(_) => Ok(()),
            Action::RecordAssignment => self.record_assignment().await,
            Action::AwaitDisks => self.await_disks().await,
            Action::RecordEnd => self.record_end().await,
            Action::Start | Action::StartIncoming => self.start().await,
            Action::PrepareIncoming => self.prepare_incoming().await,
            Action::StartMigration => self.start_migration().await,
            Action::CancelMigration => self.cancel_migration().await,
            Action::TakeOver => self.take_over().await,
            Action::UpdateDisks => self.update_disks().await,
            Action::AttachDisk(index) => self.attach_disk(index).await,
            Action::DetachDisk(serial) => self.detach_disk(&serial).await,
            Action::SetOnReboot(ends) => self.set_on_reboot(ends).await,
            Action::SetCpuCap(percent) => {
                let status = self.client()?.set_cpu_cap(percent).await;
                status.map(|status| self.vmm.set_status(status))
            }
            Action::RemoveInterface(index) => {
                let status = self.client()?.remove_interface(index).await;
                status.map(|status| self.vmm.set_status(status))
            }
            Action::Grow => {
                let grown = self.replace_vmm().await.map_err(|error| {
                    Error::Domain(format!("cannot add hardware, which needs a new VMM: {error}"))
                });
                grown.inspect_err(|_| self.history.grow_again_ms = self.now_ms() + GROW_RETRY_MS)
            }
            Action::Save => self.save_guest().await,
            Action::PowerButton => self.power_button().await,
            Action::Quit => self.quit().await,
            Action::Kill => self.kill(),
            Action::Remove => self.remove().await,
        }
    }

    /// The current assignment. [`decide`](crate::decide::decide) returns most actions only if one
    /// exists.
    pub(super) fn assigned(&self) -> Result<DomainAssignment, Error> {
        self.desired.assigned().cloned().ok_or(Error::Ended("assignment"))
    }

    pub(super) fn client(&self) -> Result<VmmClient, Error> {
        self.vmm.client().ok_or_else(|| Error::Domain("the VMM is not responding".into()))
    }

    /// The record updated for this assignment, to be persisted before acting on it.
    pub(super) fn record_for(&self, assigned: &DomainAssignment) -> DomainRecord {
        let mut record = self.record.clone().unwrap_or_default();
        record.uid.clone_from(&self.uid);
        record.name.clone_from(&assigned.name);
        record.epoch = record.epoch.max(assigned.epoch);
        if let Role::Owner(owner) = &assigned.role {
            record.start_generation = Some(owner.start_generation);
        }
        record
    }

    async fn record_assignment(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let record = self.record_for(&assigned);
        self.save(record).await
    }

    /// Records a start that waits for its disks. This clears the previous exit and any handover,
    /// which the assignment's higher epoch supersedes.
    pub(super) async fn await_disks(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let mut record = self.record_for(&assigned);
        record.crash_restarts = self.crash_restarts_after(&assigned);
        record.end = None;
        self.save(record).await
    }

    /// Fetches the VMM's status and persists any changes.
    pub(super) async fn refresh(&mut self, client: &mut VmmClient) -> Result<(), Error> {
        let status = client.status().await?;
        self.vmm.set_status(status);
        self.record_status().await;
        Ok(())
    }
}
