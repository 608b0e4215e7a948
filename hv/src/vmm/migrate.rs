//! Handles live migration requests, and runs the task threads that temporarily own the machine.

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use drover_copy::budget::Share;
use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedMigration};
use drover_proto::vmm::v1::{
    CancelMigrationRequest, PaceMigrationRequest, PrepareIncomingRequest, SetAllocationRequest,
    StartMigrationRequest,
};
use drover_vmm_api::sockets::connections;

use super::supervisor::{Supervisor, SupervisorEvent, VmPhase};
use super::{Reply, VmmError};
use crate::machine::Machine;
use crate::migratable::MigratableVm;
use crate::migration::{
    DestinationConfig, DestinationControl, DestinationOutcome, Extensions, Incoming, SourceConfig,
    SourceControl, SourceOutcome, policy, source,
};
use crate::saved::SaveOutcome;
use drover_types::{FieldError, SEALED_TOKEN};

/// Enough for a migration, as pages are sent from guest memory and state from the heap.
const STACK_BYTES: usize = 256 << 10;
/// Maximum length of an ID or token, in bytes.
const TEXT_BYTES_MAX: usize = 256;

/// An outgoing migration.
pub(super) struct SourceTask {
    pub(super) id: String,
    pub(super) control: SourceControl,
}

/// An incoming migration.
pub(super) struct DestinationTask {
    pub(super) id: String,
    pub(super) address: String,
    pub(super) control: DestinationControl,
}

/// The outcome of a migration or save, which returns the machine.
pub(super) enum TaskResult {
    Source { machine: Box<Machine>, to_epoch: u64, outcome: SourceOutcome },
    Destination { machine: Box<Machine>, epoch: u64, outcome: DestinationOutcome },
    Saving { machine: Box<Machine>, outcome: SaveOutcome },
}

impl Supervisor {
    pub(super) fn start_migration(
        &mut self,
        request: StartMigrationRequest,
    ) -> Result<(), VmmError> {
        let sockets = self.options.sockets.take(&request.migration_id);
        if matches!(&self.phase, VmPhase::Sending(task) if task.id == request.migration_id) {
            // Idempotent retry.
            return Ok(());
        }
        check_length("migration_id", &request.migration_id)?;
        check_token(&request.token, request.allow_unencrypted)?;
        check_length("address", &request.address)?;
        if request.to_epoch <= self.epoch {
            let accepted = format!("greater than {}", self.epoch);
            return Err(FieldError::new("to_epoch", request.to_epoch, accepted).into());
        }
        let (shape, disks) = match &mut self.phase {
            VmPhase::Active(machine) if !machine.is_paused() => {
                machine.set_sharing(&request.shared_disks);
                (machine.shape(), MigratableVm::disks(&**machine).to_vec())
            }
            _ => return Err(self.refuse("start a migration")),
        };
        let sockets: Vec<TcpStream> = sockets?.into_iter().map(TcpStream::from).collect();
        let (memory_bytes, disk_bytes) = (shape.memory_bytes, shape.disk_bytes());
        let limits = policy::limits(request.limits.as_ref(), memory_bytes, disk_bytes)?;
        let control = SourceControl::new();
        control.set_replicated_disks(request.replicated_disks);
        let worker = {
            let control = control.clone();
            let view = Arc::clone(&self.view);
            let id = request.migration_id.clone();
            let state_dir = self.options.state_dir.clone();
            let to_epoch = request.to_epoch;
            self.worker(move |mut machine| {
                let config = SourceConfig {
                    migration_id: id,
                    token: request.token,
                    address: request.address,
                    to_epoch,
                    limits,
                    connections: match u16::try_from(sockets.len()) {
                        Ok(made @ 1..) => made,
                        _ => connections(),
                    },
                    extensions: Extensions { compress: request.compress, ..Extensions::ALL },
                    uses_sendfile: true,
                    state_dir,
                    shape,
                };
                let mut observer = |observed: &ObservedMigration| view.set_migration(observed);
                let outcome = source::run(&mut *machine, &config, sockets, &control, &mut observer);
                TaskResult::Source { machine, to_epoch, outcome }
            })?
        };
        // Replace the statistics of any earlier migration.
        self.view.set_migration(&ObservedMigration {
            id: request.migration_id.clone(),
            role: MigrationRole::Source as i32,
            progress: MigrationProgress::Copying as i32,
            ..Default::default()
        });
        let task = SourceTask { id: request.migration_id, control };
        // A volume has only one tracker.
        self.interrupt_disk_copy("a migration has started");
        // The agent may read a volume's allocation as soon as this call has returned.
        for disk in disks.iter().filter(|disk| !disk.shared) {
            disk.volume.tracker().start(disk.volume.bytes());
        }
        self.start_task(&worker, VmPhase::Sending(task));
        Ok(())
    }

    pub(super) fn set_allocation(&self, request: SetAllocationRequest) -> Result<(), VmmError> {
        if !request.ranges.iter().flat_map(|range| [range.start, range.end]).is_sorted() {
            return Err(FieldError::new("ranges", "unordered", "ascending ranges").into());
        }
        let ranges = request.ranges.iter().map(|range| range.start..range.end).collect();
        match &self.phase {
            VmPhase::Sending(task) if task.id == request.migration_id => match request.replica {
                Some(progress) => task.control.set_replica_progress(progress),
                None => task.control.set_allocation(request.serial, ranges),
            },
            VmPhase::Receiving(task) if task.id == request.migration_id => {
                task.control.set_allocation(request.serial, ranges);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn pace_migration(&self, request: &PaceMigrationRequest) -> Result<Reply, VmmError> {
        let pacing = match &self.phase {
            VmPhase::Sending(task) if task.id == request.migration_id => &task.control.pacing,
            VmPhase::Receiving(task) if task.id == request.migration_id => &task.control.pacing,
            _ => return Err(self.refuse("pace this migration")),
        };
        let (bytes_per_second, is_partial) = (request.bytes_per_second, request.shares_budget);
        pacing.set_share(Share { bytes_per_second, is_partial });
        Ok(Reply::Paced { bytes: pacing.transferred_bytes(), is_urgent: pacing.is_urgent() })
    }

    pub(super) fn prepare_incoming(
        &mut self,
        request: PrepareIncomingRequest,
    ) -> Result<String, VmmError> {
        let passed = self.options.sockets.take(&request.migration_id);
        if let VmPhase::Receiving(task) = &self.phase
            && task.id == request.migration_id
        {
            // Idempotent retry.
            return Ok(task.address.clone());
        }
        check_length("migration_id", &request.migration_id)?;
        check_token(&request.token, request.allow_unencrypted)?;
        if request.epoch < self.epoch {
            let accepted = format!("{} or greater", self.epoch);
            return Err(FieldError::new("epoch", request.epoch, accepted).into());
        }
        let VmPhase::AwaitingMigration(machine) = &self.phase else {
            return Err(self.refuse("prepare for a migration"));
        };
        let incoming = match passed?.pop() {
            Some(socket) => Incoming::on(socket.into()),
            None => Incoming::bind(&request.listen_address),
        };
        let incoming = incoming.map_err(|error| {
            let value = format!("{}: {error}", request.listen_address);
            FieldError::new(
                "listen_address",
                value,
                "host:port of this node (port 0 selects a free port)",
            )
        })?;
        let address = incoming.address().to_owned();
        let failed = |error: std::io::Error| VmmError::Failed(error.to_string());
        let control = DestinationControl::new(request.epoch).map_err(failed)?;
        let config = DestinationConfig {
            migration_id: request.migration_id.clone(),
            token: request.token,
            shape: machine.shape(),
            connections: connections(),
            extensions: Extensions { compress: request.compress, ..Extensions::ALL },
            based_disks: request.based_disks,
        };
        let worker = {
            let control = control.clone();
            let view = Arc::clone(&self.view);
            self.worker(move |mut machine| {
                let mut observer = |observed: &ObservedMigration| view.set_migration(observed);
                let outcome = incoming.run(&mut *machine, &config, &control, &mut observer);
                TaskResult::Destination { machine, epoch: control.epoch(), outcome }
            })?
        };
        self.view.set_migration(&ObservedMigration {
            id: request.migration_id.clone(),
            role: MigrationRole::Destination as i32,
            progress: MigrationProgress::Listening as i32,
            listen_address: address.clone(),
            ..Default::default()
        });
        let task = DestinationTask { id: request.migration_id, address: address.clone(), control };
        self.start_task(&worker, VmPhase::Receiving(task));
        Ok(address)
    }

    pub(super) fn cancel_migration(
        &mut self,
        request: &CancelMigrationRequest,
    ) -> Result<(), VmmError> {
        match &self.phase {
            VmPhase::Sending(task) if task.id == request.migration_id => {
                Ok(task.control.cancel()?)
            }
            VmPhase::Saving(task) if request.migration_id.is_empty() => match task.control.cancel()
            {
                true => Ok(()),
                false => Err(self.refuse("cancel a save that is complete")),
            },
            VmPhase::Receiving(task) if task.id == request.migration_id => {
                task.control.end();
                Ok(())
            }
            _ => Err(self.no_migration(&request.migration_id)),
        }
    }

    /// The error for a migration that is not in progress.
    fn no_migration(&self, asked: &str) -> VmmError {
        let last = self.view.migration();
        let present = match &self.phase {
            VmPhase::Sending(SourceTask { id, .. })
            | VmPhase::Receiving(DestinationTask { id, .. }) => Some(id),
            _ => None,
        };
        match (present, last) {
            (None, Some(last)) if last.id == asked => {
                let progress = MigrationProgress::try_from(last.progress)
                    .map_or("over", |progress| progress.as_str_name());
                VmmError::State {
                    request: "cancel the migration",
                    state: format!("it is {progress}"),
                }
            }
            (present, _) => VmmError::NoMigration {
                asked: asked.to_owned(),
                accepted: present
                    .cloned()
                    .unwrap_or_else(|| "none, no migration is in progress".into()),
            },
        }
    }

    /// Starts a task's thread. It waits for the machine, executes `task` with it, and returns the
    /// result to the supervisor.
    pub(super) fn worker(
        &self,
        task: impl FnOnce(Box<Machine>) -> TaskResult + Send + 'static,
    ) -> Result<SyncSender<Box<Machine>>, VmmError> {
        let (sender, receiver) = sync_channel::<Box<Machine>>(1);
        let events = self.events.clone();
        std::thread::Builder::new()
            .name("mover".into())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let Ok(machine) = receiver.recv() else { return };
                let result = task(machine);
                // Fails only when the process is ending.
                let _ = events.send(SupervisorEvent::TaskEnded(result));
            })
            .map_err(|error| VmmError::Failed(format!("starting its thread: {error}")))?;
        Ok(sender)
    }

    /// Moves the machine to a task's thread, and enters the phase of that task.
    pub(super) fn start_task(&mut self, worker: &SyncSender<Box<Machine>>, phase: VmPhase) {
        match std::mem::replace(&mut self.phase, phase) {
            VmPhase::Active(machine) | VmPhase::AwaitingMigration(machine) => {
                // The channel has capacity 1, and the worker is waiting on it.
                if worker.send(machine).is_err() {
                    unreachable!("the thread receives the machine before it ends");
                }
            }
            _ => unreachable!("the caller has checked the phase"),
        }
    }
}

fn check_length(field: &str, value: &str) -> Result<(), FieldError> {
    if (1..=TEXT_BYTES_MAX).contains(&value.len()) {
        return Ok(());
    }
    Err(FieldError::new(field, value, format!("1 to {TEXT_BYTES_MAX} bytes of text")))
}

/// The token selects encryption, so one without it needs the caller's explicit consent.
fn check_token(token: &str, allows_unencrypted: bool) -> Result<(), FieldError> {
    check_length("token", token)?;
    if allows_unencrypted || token.starts_with(SEALED_TOKEN) {
        return Ok(());
    }
    let accepted = format!("one that begins with {SEALED_TOKEN}, or any with allow_unencrypted");
    Err(FieldError::new("token", "one without encryption", accepted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_without_encryption_needs_consent() {
        let refusal = check_token("secret", false).unwrap_err().to_string();
        assert!(refusal.contains("allow_unencrypted") && !refusal.contains("secret"), "{refusal}");
        assert!(check_token("secret", true).is_ok() && check_token("sealed-secret", false).is_ok());
    }
}
