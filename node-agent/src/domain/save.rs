//! Saves a guest: the VMM writes memory and device state to the memory volume and exits. This is
//! slow, so the domain's task keeps watching the VMM and reporting in the meantime.
//!
//! The request is idempotent, and an agent that restarts midway repeats it. The outcome is in the
//! VMM's exit record, or in its response if the guest keeps running.

use std::path::PathBuf;
use std::time::Duration;

use drover_proto::vmm::v1::VmmStatus;
use tokio::task::JoinHandle;
use tonic::Code;

use super::Domain;
use super::client::is_refusal;
use crate::decide::lacks_hardware;
use crate::desired::Role;
use crate::error::{Error, blocking};
use crate::observe::shorten;
use crate::state::records::SaveRecord;

/// Retry delay for a Save request whose outcome is unknown.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A VMM that is saving its guest.
#[derive(Debug)]
pub(super) struct Saving {
    order: SaveRecord,
    path: PathBuf,
    task: JoinHandle<Result<VmmStatus, Error>>,
}

/// Waits for the result of the save, or forever if none is in progress. Cancel-safe.
pub(super) async fn outcome(saving: &mut Option<Saving>) -> Result<VmmStatus, Error> {
    match saving {
        Some(saving) => match (&mut saving.task).await {
            Ok(result) => result,
            Err(_) => Err(Error::Ended("saving")),
        },
        None => std::future::pending().await,
    }
}

impl Domain {
    /// Starts saving the guest, without waiting for completion.
    pub(super) async fn save_guest(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let (Role::Owner(owner), Some(memory)) = (&assigned.role, assigned.memory) else {
            return Ok(());
        };
        // Held until the save ends, so that the disks are not read meanwhile.
        let lock = self.context.quiescer.try_lock(&self.uid)?;
        let mut client = self.client()?;
        let order = SaveRecord {
            memory: memory.volume.clone(),
            epoch: assigned.epoch,
            start_generation: owner.start_generation,
            error: String::new(),
        };
        // The state could not be restored into the larger machine.
        if self.vmm.status().is_some_and(|status| lacks_hardware(status, &assigned.spec)) {
            let reason = "added vCPUs, memory or interfaces have not reached the guest yet";
            return self.record_save_failure(order, reason.into()).await;
        }
        let (storage, uid) = (self.storage.clone(), self.uid.clone());
        let is_exclusive = !self.sees_volume(&memory.volume).await?;
        let opened = blocking(move || storage.activate(&uid, &memory, is_exclusive)).await;
        let path = match opened {
            Ok(path) => path,
            Err(error) => return self.record_save_failure(order, error.to_string()).await,
        };
        if let Err(error) = self.show_volume(&path).await {
            return self.record_save_failure(order, error.to_string()).await;
        }
        tracing::info!(
            uid = self.uid,
            path = %path.display(),
            "saving the guest"
        );
        let to = path.clone();
        let task = tokio::spawn(async move {
            let _lock = lock;
            client.save(&to).await
        });
        self.saving = Some(Saving { order, path, task });
        self.history.saving = true;
        Ok(())
    }

    pub(super) async fn note_saved(&mut self, result: Result<VmmStatus, Error>) {
        let Some(Saving { order, path, .. }) = self.saving.take() else { return };
        let error = match result {
            // The exit record will hold the outcome.
            Ok(status) => return self.vmm.set_status(status),
            Err(error) => error,
        };
        self.history.saving = false;
        self.history.save_again_ms = self.now_ms() + RETRY_DELAY.as_millis() as u64;
        if !is_final(&error) {
            tracing::info!(uid = self.uid, %error, "the outcome of the save is unknown; retrying");
            return;
        }
        // Node paths mean nothing to customers.
        let path = path.display().to_string();
        let text = error.to_string().replace(&path, "the memory volume");
        if let Err(error) = self.record_save_failure(order, text).await {
            tracing::warn!(uid = self.uid, %error, "cannot write the domain's record");
        }
    }

    /// Records a failed save. The guest keeps running, and the request is not retried.
    async fn record_save_failure(&mut self, order: SaveRecord, error: String) -> Result<(), Error> {
        tracing::warn!(uid = self.uid, error, "the guest could not be saved");
        let mut record = self.record.clone().unwrap_or_default();
        record.save = Some(SaveRecord { error: shorten(error), ..order });
        self.save(record).await
    }
}

/// Whether the error proves that the save failed and the guest is still running.
fn is_final(error: &Error) -> bool {
    match error {
        Error::Vmm { status, .. } if status.code() == Code::ResourceExhausted => true,
        error => is_refusal(error),
    }
}
