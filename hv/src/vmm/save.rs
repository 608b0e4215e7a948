//! Saving the guest to a file, and restoring it when the VMM starts.

use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use drover_proto::vmm::v1::{SaveRequest, VmmState};
use drover_vmm_api::exit::{ExitReason, ExitRecord};
use tokio::sync::oneshot;

use super::migrate::TaskResult;
use super::supervisor::{Supervisor, VmPhase};
use super::{Answer, Reply, VmmError};
use crate::machine::{Machine, MachineError, StartMode};
use crate::migratable::MigratableVm;
use crate::saved::{self, RestoreOutcome, SaveControl, SaveError, SaveOutcome};
use drover_types::FieldError;

/// A save that is in progress.
pub(super) struct SaveTask {
    pub(super) control: SaveControl,
    path: PathBuf,
    /// The callers waiting for the save to finish.
    replies: Vec<oneshot::Sender<Answer>>,
}

/// Maximum number of calls that wait for the same save: an agent repeats its call after a restart.
const REPLIES_MAX: usize = 8;
/// Timeout of one call. A longer save continues, and the agent repeats the call.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3600);

impl Supervisor {
    /// Starts a save. The call is answered when it has ended.
    pub(super) fn save(&mut self, request: SaveRequest, reply: oneshot::Sender<Answer>) {
        let path = PathBuf::from(request.path);
        if let VmPhase::Saving(task) = &mut self.phase
            && task.path == path
        {
            // Idempotent retry.
            task.replies.retain(|reply| !reply.is_closed());
            if task.replies.len() < REPLIES_MAX {
                return task.replies.push(reply);
            }
        }
        let (worker, control) = match self.prepare_save(&path) {
            Ok(prepared) => prepared,
            Err(error) => {
                // Fails when the caller has stopped waiting.
                let _ = reply.send(Err(error));
                return;
            }
        };
        self.view.set_state(VmmState::Paused, "the guest is being saved");
        self.start_task(&worker, VmPhase::Saving(SaveTask { control, path, replies: vec![reply] }));
    }

    fn prepare_save(
        &self,
        path: &Path,
    ) -> Result<(SyncSender<Box<Machine>>, SaveControl), VmmError> {
        if !path.is_absolute() {
            let accepted = "an absolute path of a file or block device";
            return Err(FieldError::new("path", path.display(), accepted).into());
        }
        let shape = match &self.phase {
            VmPhase::Active(machine) if !machine.is_paused() => machine.shape(),
            _ => return Err(self.refuse("save")),
        };
        let control = SaveControl::new();
        let worker = {
            let (control, path) = (control.clone(), path.to_owned());
            self.worker(move |mut machine| {
                let outcome = saved::save(&mut *machine, &shape, &path, &control);
                TaskResult::Saving { machine, outcome }
            })?
        };
        Ok((worker, control))
    }

    /// Takes the machine back from a save. Returns `Err` with the exit record if the VMM must exit.
    pub(super) fn handle_save_result(
        &mut self,
        machine: Box<Machine>,
        outcome: SaveOutcome,
    ) -> Result<(), ExitRecord> {
        let VmPhase::Saving(task) = std::mem::replace(&mut self.phase, VmPhase::Active(machine))
        else {
            unreachable!("only a save returns this result");
        };
        let SaveTask { path, replies, .. } = task;
        match outcome {
            SaveOutcome::Saved(saved) => {
                // Answered when the exit record is on disk.
                self.save_replies = replies;
                let bytes = saved.bytes;
                let detail = format!("the guest is saved: {bytes} bytes in {}", path.display());
                Err(ExitRecord::new(ExitReason::Saved, detail))
            }
            SaveOutcome::Failed(error) => {
                self.view.set_state(VmmState::Running, "");
                refuse(replies, error);
                Ok(())
            }
            SaveOutcome::Broken(error) => {
                let detail = format!("saving failed, and the guest could not be resumed: {error}");
                refuse(replies, error);
                Err(ExitRecord::new(ExitReason::Error, detail))
            }
        }
    }

    /// Restores the guest from a saved state, or boots it if it was restored from there before.
    pub(super) fn restore(&mut self, path: &Path) -> Result<(), MachineError> {
        let mut machine = self.machine(StartMode::Boot)?;
        machine.check_mitigations()?;
        let shape = machine.shape();
        let restored = saved::restore(&mut *machine, &shape, path)
            .map_err(|source| MachineError::Restore { path: path.to_owned(), source })?;
        if restored == RestoreOutcome::RestoredBefore {
            self.boot_machine(machine)?;
            let reason = format!(
                "booted instead of restored: the saved state in {} has already been used",
                path.display()
            );
            tracing::warn!("{reason}");
            self.view.set_state(VmmState::Running, reason);
            return Ok(());
        }
        if let Some(id) = self.options.config.generation()? {
            // Notifies the guest only if the id differs, as for a clone or an earlier state.
            machine.set_generation(id)?;
        }
        machine.resume().map_err(MachineError::Start)?;
        // The guest's MAC table entries may have expired, or it may be on another host.
        machine.announce();
        self.phase = VmPhase::Active(machine);
        self.view.set_state(VmmState::Running, "");
        Ok(())
    }

    /// Answers the calls that asked for the save.
    pub(super) fn answer_save_calls(&mut self) {
        for reply in self.save_replies.drain(..) {
            let _ = reply.send(Ok(Reply::Done));
        }
    }
}

/// Answers the calls of a failed save. Only the latest gets the error itself, for its status code;
/// earlier callers, which have likely stopped waiting, get its text.
fn refuse(replies: Vec<oneshot::Sender<Answer>>, error: SaveError) {
    let words = error.to_string();
    let mut error = Some(VmmError::from(error));
    for reply in replies.into_iter().rev() {
        let error = error.take().unwrap_or_else(|| VmmError::Failed(words.clone()));
        let _ = reply.send(Err(error));
    }
}
