//! The supervisor: the thread that owns the machine and executes requests one after the other.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};

use drover_proto::vmm::v1::{SetGenerationRequest, VmmState};
use drover_vmm_api::config::{BootOrder, DirectBoot, FirmwareConfig, OnReboot, parse_generation};
use drover_vmm_api::exit::{self, ExitReason, ExitRecord, FinalUsage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::disks::NOTIFICATIONS_MAX;
use super::last_run::Recorder;
use super::migrate::{DestinationTask, SourceTask, TaskResult};
use super::save::SaveTask;
use super::{Answer, Options, Reply, Request, Vmm, VmmError, VmmView};
use crate::disk_copy::DiskCopy;
use crate::firmware;
use crate::machine::vcpu::{self, OnExit};
use crate::machine::{Machine, MachineError, StartMode};
use crate::migratable::MigratableVm;
use crate::migration::{DestinationOutcome, SourceOutcome, remove_handover};
use crate::platform::GuestExit;
use crate::screen::Peripherals;
use drover_types::{CpuCap, FieldError};

/// Capacity of the supervisor's event queue.
const EVENTS_MAX: usize = 32;
/// Enough to load a kernel, as its headers are on the heap.
const STACK_BYTES: usize = 256 << 10;

/// An event that the supervisor handles.
pub(super) enum SupervisorEvent {
    Request(Request, oneshot::Sender<Answer>),
    /// The guest may have ended, panicked, or ejected a disk: the supervisor checks.
    Guest,
    /// A migration or a save has ended and returns the machine.
    TaskEnded(TaskResult),
}

/// The machine's lifecycle phase, which determines the thread that owns it.
pub(super) enum VmPhase {
    /// This VMM runs the guest, or has paused it. The supervisor owns the machine.
    Active(Box<Machine>),
    /// The machine is empty and waits for a live migration.
    AwaitingMigration(Box<Machine>),
    /// A live migration sends the guest, and owns the machine.
    Sending(SourceTask),
    /// A live migration receives the guest, and owns the machine.
    Receiving(DestinationTask),
    /// The guest is written to a file by a task that owns the machine.
    Saving(SaveTask),
    /// The guest was handed over to the destination and is paused here permanently, unless the
    /// controller decides otherwise. `succeeded`: the destination has confirmed that it runs there.
    HandedOver { machine: Box<Machine>, to_epoch: u64, succeeded: bool },
    /// There is no machine, or an incoming migration has failed.
    Unusable,
}

impl VmPhase {
    /// For error messages: "not possible while …".
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Active(machine) if machine.is_paused() => "the guest is paused",
            Self::Active(_) => "the guest is running",
            Self::AwaitingMigration(_) => "the VMM is waiting for a migration",
            Self::Sending(_) => "the guest is migrating to another node",
            Self::Receiving(_) => "the guest is migrating to this node",
            Self::Saving(_) => "the guest is being saved",
            Self::HandedOver { succeeded: false, .. } => {
                "the guest is handed over to another node, which has not confirmed it"
            }
            Self::HandedOver { succeeded: true, .. } => "the guest is running on another node",
            Self::Unusable => "the incoming migration has failed",
        }
    }
}

pub(super) struct Supervisor {
    pub(super) options: Options,
    pub(super) view: Arc<VmmView>,
    pub(super) events: SyncSender<SupervisorEvent>,
    pub(super) phase: VmPhase,
    pub(super) epoch: u64,
    /// The guest's exit, until the supervisor handles it. The first vCPU to report one wins.
    exit: Arc<Mutex<Option<GuestExit>>>,
    /// Remaining repeats of the notification about unread hot-plug events.
    pub(super) notifications_left: u32,
    /// Calls of `Save`, which are answered when the exit record is on disk.
    pub(super) save_replies: Vec<oneshot::Sender<Answer>>,
    /// The latest disk copy of the current machine, which may have ended.
    pub(super) disk_copy: Option<Arc<DiskCopy>>,
}

/// Starts the supervisor's thread, and waits until the guest runs or the machine waits for a
/// migration.
pub(super) fn start(options: Options) -> Result<(Vmm, oneshot::Receiver<ExitRecord>), ExitRecord> {
    let view = Arc::new(VmmView::new(&options.config));
    let (events, receiver) = sync_channel(EVENTS_MAX);
    let vmm = Vmm { view: Arc::clone(&view), events: events.clone() };
    let (started, start) = sync_channel(1);
    let (end, ended) = oneshot::channel();
    // If a successor fails, the directory still belongs to the process that runs the guest.
    let state_dir = options.offer.is_none().then(|| options.state_dir.clone());
    let thread = std::thread::Builder::new().name("machine".into()).stack_size(STACK_BYTES);
    let spawned = thread.spawn(move || {
        let mut supervisor = match Supervisor::new(options, view, events) {
            Ok(supervisor) => {
                let _ = started.send(Ok(()));
                supervisor
            }
            Err(record) => {
                let _ = started.send(Err(record));
                return;
            }
        };
        let recorder = Recorder::start(&supervisor.options.state_dir, &supervisor.view.console);
        let record = supervisor.run(&receiver);
        // The screen of a guest that has migrated away is of no use.
        let is_here = matches!(supervisor.phase, VmPhase::Active(_));
        recorder.finish(supervisor.view.display().filter(|_| is_here));
        supervisor.record_exit(&record);
        supervisor.answer_save_calls();
        // Fails when the process is ending and no one waits for the record.
        let _ = end.send(record);
        // The process ends now. Joining the machine's threads before would only delay that.
        std::mem::forget(supervisor);
    });
    let answer = match spawned {
        Ok(_) => start.recv().unwrap_or_else(|_| {
            Err(ExitRecord::new(ExitReason::Error, "the supervisor's thread has panicked"))
        }),
        Err(error) => {
            let detail = format!("starting the supervisor's thread: {error}");
            Err(ExitRecord::new(ExitReason::Error, detail))
        }
    };
    match answer {
        Ok(()) => Ok((vmm, ended)),
        Err(record) => {
            state_dir.iter().for_each(|state_dir| write_record(&record, state_dir));
            Err(record)
        }
    }
}

fn write_record(record: &ExitRecord, state_dir: &std::path::Path) {
    if let Err(error) = record.write(state_dir) {
        tracing::error!(%error, ?record, "exit.json cannot be written");
    }
}

impl Supervisor {
    fn new(
        options: Options,
        view: Arc<VmmView>,
        events: SyncSender<SupervisorEvent>,
    ) -> Result<Self, ExitRecord> {
        let failed = |error: String| ExitRecord::new(ExitReason::Error, error);
        vcpu::install_kick_handler().map_err(|error| failed(error.to_string()))?;
        let cleared =
            if options.offer.is_some() { Ok(()) } else { exit::remove(&options.state_dir) };
        cleared.map_err(|error| {
            let directory = options.state_dir.display();
            failed(
                FieldError::new(
                    "state-dir",
                    format!("{directory}: {error}"),
                    "a writable directory",
                )
                .to_string(),
            )
        })?;
        let notify = events.clone();
        view.console.on_panic(move || {
            // When the queue is full, the supervisor checks after the next event anyway.
            let _ = notify.try_send(SupervisorEvent::Guest);
        });
        let epoch = options.config.epoch;
        let exit = Arc::default();
        let phase = VmPhase::Unusable;
        let mut supervisor = Self {
            options,
            view,
            events,
            phase,
            epoch,
            exit,
            notifications_left: 0,
            save_replies: vec![],
            disk_copy: None,
        };
        // Take it out of the configuration, so that a guest reboot does not restore again.
        let restore = supervisor.options.config.restore.take();
        if let Some(offer) = supervisor.options.offer.take() {
            supervisor.succeed(offer).map_err(|error| failed(error.to_string()))?;
            return Ok(supervisor);
        }
        let made = if let Some(path) = restore {
            match supervisor.options.incoming {
                true => {
                    Err(FieldError::new("restore", path.display(), "none with --incoming").into())
                }
                false => supervisor.restore(&path),
            }
        } else if supervisor.options.incoming {
            supervisor.machine(StartMode::Incoming).and_then(|machine| {
                machine.check_mitigations()?;
                supervisor.view.set_state(VmmState::Incoming, "");
                supervisor.phase = VmPhase::AwaitingMigration(machine);
                Ok(())
            })
        } else {
            supervisor.boot()
        };
        made.map_err(|error| failed(error.to_string()))?;
        Ok(supervisor)
    }

    /// Makes a paused machine.
    pub(super) fn machine(&self, mode: StartMode) -> Result<Box<Machine>, MachineError> {
        let exit = Arc::clone(&self.exit);
        let events = self.events.clone();
        let on_exit: OnExit = Arc::new(move |reason| {
            exit.lock().get_or_insert(reason);
            // When the queue is full, the supervisor checks after the next event anyway.
            let _ = events.try_send(SupervisorEvent::Guest);
        });
        let console = Arc::clone(&self.view.console);
        let events = self.events.clone();
        // A full queue is harmless here too.
        let on_eject = Box::new(move || drop(events.try_send(SupervisorEvent::Guest)));
        let Options { config, devices, .. } = &self.options;
        let machine = Machine::new(config, devices, mode, console, on_exit, on_eject)?;
        self.view.set_machine(&machine, config);
        self.publish_disks();
        Ok(Box::new(machine))
    }

    /// Boots the domain in a new machine. If a bootable CD comes first, or no kernel can be loaded
    /// but a disk or CD is bootable, changes to firmware. It stays with that as long as a disk has a
    /// boot loader for it.
    fn boot(&mut self) -> Result<(), MachineError> {
        self.view.console.forget_panic();
        let config = &mut self.options.config;
        let lacks_loader = !firmware::has_loader(config);
        if let Some(DirectBoot { disk, command_line }) =
            config.direct_boot.take_if(|_| lacks_loader)
        {
            (config.boot_disk, config.command_line) = (Some(disk), command_line);
            self.view.set_firmware(config, "");
        }
        if let Some(chosen) = firmware::for_cd_first(&self.options.config) {
            self.change_to_firmware(chosen, "it was booted from a CD");
        }
        let machine = self.machine(StartMode::Boot)?;
        let error = match self.boot_machine(machine) {
            Err(MachineError::Field(error)) if error.field == "boot_disk" => error,
            other => return other,
        };
        let config = &self.options.config;
        let (Some(disk), Some(chosen)) = (&config.boot_disk, firmware::fallback(config)) else {
            return Err(error.into());
        };
        tracing::info!(%error, "falling back to firmware boot");
        let path = format!("{}: ", disk.path.display());
        self.view.forget_machine();
        self.change_to_firmware(chosen, error.value.strip_prefix(&path).unwrap_or(&error.value));
        let machine = self.machine(StartMode::Boot)?;
        self.boot_machine(machine)
    }

    fn change_to_firmware(&mut self, firmware: FirmwareConfig, reason: &str) {
        let config = &mut self.options.config;
        config.firmware = Some(firmware);
        let (disk, command_line) =
            (config.boot_disk.take(), std::mem::take(&mut config.command_line));
        let disk = disk.filter(|_| config.machine().has_pc_devices());
        config.direct_boot = disk.map(|disk| DirectBoot { disk, command_line });
        self.view.set_firmware(config, reason);
    }

    /// Boots the domain in this machine.
    pub(super) fn boot_machine(&mut self, mut machine: Box<Machine>) -> Result<(), MachineError> {
        machine.boot()?;
        // Decompressing the kernel was the peak of the VMM's heap usage.
        // SAFETY: returns free heap to the system, and does not touch memory that is in use.
        unsafe { libc::malloc_trim(0) };
        machine.resume().map_err(MachineError::Start)?;
        self.phase = VmPhase::Active(machine);
        self.view.set_state(VmmState::Running, "");
        Ok(())
    }

    /// Handles events until the VMM must exit, and returns the exit record.
    fn run(&mut self, events: &Receiver<SupervisorEvent>) -> ExitRecord {
        loop {
            let event = match self.next_notification_in() {
                None => events.recv().map_err(RecvTimeoutError::from),
                Some(wait) => events.recv_timeout(wait),
            };
            let event = match event {
                Ok(event) => event,
                Err(RecvTimeoutError::Timeout) => {
                    self.notify_again();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return ExitRecord::new(ExitReason::Error, "the API server has stopped");
                }
            };
            match event {
                SupervisorEvent::Request(Request::Quit(why), reply) => {
                    let record = self.quit(why);
                    // Fails when the caller has stopped waiting, as do the sends below.
                    let _ = reply.send(Ok(Reply::Done));
                    return record;
                }
                SupervisorEvent::Request(Request::Save(request), reply) => {
                    self.save(request, reply)
                }
                SupervisorEvent::Request(request, reply) => {
                    let answer = match self.execute(request) {
                        Ok(answer) => Ok(answer),
                        Err(RequestError::Refused(error)) => Err(error),
                        Err(RequestError::Fatal(record)) => {
                            let _ = reply.send(Err(VmmError::Failed(record.detail.clone())));
                            return record;
                        }
                    };
                    let _ = reply.send(answer);
                }
                SupervisorEvent::Guest => self.view.notify_watchers(),
                SupervisorEvent::TaskEnded(result) => {
                    if let Err(record) = self.handle_task_result(result) {
                        return record;
                    }
                    self.publish_disks();
                }
            }
            self.remove_ejected();
            if let Some(record) = self.handle_guest_exit() {
                return record;
            }
        }
    }

    fn execute(&mut self, request: Request) -> Result<Reply, RequestError> {
        match request {
            Request::Pause => self.pause()?,
            Request::Resume => self.resume()?,
            Request::PowerButton => self.power_button()?,
            Request::Reset => self.reset()?,
            Request::SetDiskLimits(request) => self.set_disk_limits(request)?,
            Request::AttachDisk(request) => self.attach_disk(request)?,
            Request::DetachDisk(request) => self.detach_disk(&request)?,
            Request::SetGeneration(request) => self.set_generation(&request)?,
            Request::RemoveInterface(index) => self.remove_interface(index)?,
            Request::SetCpuCredits(request) => match &self.phase {
                VmPhase::Active(machine) => machine.set_cpu_credits(&request),
                _ => return Err(self.refuse("set the CPU credits").into()),
            },
            Request::SetCpuCap(percent) => self.set_cpu_cap(percent)?,
            Request::HandOff(request) => return Err(self.hand_off(&request).into()),
            // Accepted in every phase, as it only matters at the next reboot.
            Request::SetOnReboot(on_reboot) => self.options.config.on_reboot = on_reboot,
            Request::GrowDisk(request) => return Ok(self.grow_disk(request)?),
            Request::PrepareIncoming(request) => {
                return Ok(Reply::Listening(self.prepare_incoming(request)?));
            }
            Request::StartMigration(request) => self.start_migration(request)?,
            Request::CancelMigration(request) => self.cancel_migration(&request)?,
            Request::SetAllocation(request) => self.set_allocation(request)?,
            Request::PaceMigration(request) => return Ok(self.pace_migration(&request)?),
            Request::CopyDisks(copy) => self.copy_disks(copy)?,
            Request::FinishDiskCopy(id) => self.finish_disk_copy(&id)?,
            Request::TakeOver(request) => self.take_over(request.epoch)?,
            Request::Quit(_) | Request::Save(_) => unreachable!("`run` handles these"),
        }
        Ok(Reply::Done)
    }

    /// Builds the error for a request that the current phase does not allow.
    pub(super) fn refuse(&self, request: &'static str) -> VmmError {
        VmmError::State { request, state: self.phase.name().to_owned() }
    }

    fn pause(&mut self) -> Result<(), VmmError> {
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse("pause")) };
        machine.pause().map_err(|error| VmmError::Failed(error.to_string()))?;
        self.view.set_state(VmmState::Paused, "");
        Ok(())
    }

    fn resume(&mut self) -> Result<(), VmmError> {
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse("resume")) };
        machine.resume().map_err(|error| VmmError::Failed(error.to_string()))?;
        self.view.set_state(VmmState::Running, "");
        Ok(())
    }

    fn power_button(&mut self) -> Result<(), VmmError> {
        match &self.phase {
            VmPhase::Active(machine) => machine.devices().press_power_button(),
            _ => return Err(self.refuse("press the power button")),
        }
        Ok(())
    }

    fn remove_interface(&mut self, index: u32) -> Result<(), VmmError> {
        let count = self.options.config.interfaces.len();
        if index as usize >= count {
            return Err(drover_types::FieldError::new(
                "index",
                index,
                format!("less than {count}"),
            )
            .into());
        }
        let VmPhase::Active(machine) = &self.phase else {
            return Err(self.refuse("remove an interface"));
        };
        machine.remove_interface(index as usize);
        self.notifications_left = super::disks::NOTIFICATIONS_MAX;
        self.view.add_removed_interface(index);
        Ok(())
    }

    fn set_cpu_cap(&mut self, percent: u32) -> Result<(), VmmError> {
        CpuCap::try_from(percent).map_err(|rejection| rejection.at("percent"))?;
        let VmPhase::Active(machine) = &self.phase else {
            return Err(self.refuse("set the CPU cap"));
        };
        machine.set_cpu_cap(percent);
        // Keep the change across guest reboots.
        self.options.config.cpu_cap_percent = percent;
        self.view.set_cpu_cap(percent);
        Ok(())
    }

    fn set_generation(&mut self, request: &SetGenerationRequest) -> Result<(), VmmError> {
        const REQUEST: &str = "change the generation id";
        let id = parse_generation(&request.generation_id)?;
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse(REQUEST)) };
        let changed = machine.set_generation(id);
        if !changed.map_err(|error| VmmError::Failed(error.to_string()))? {
            let state = "the domain has none (generation_id in its configuration)".to_owned();
            return Err(VmmError::State { request: REQUEST, state });
        }
        // Keep the change across guest reboots.
        self.options.config.generation_id = Some(id.to_string());
        Ok(())
    }

    fn reset(&mut self) -> Result<(), RequestError> {
        if !matches!(self.phase, VmPhase::Active(_)) {
            return Err(self.refuse("reset").into());
        }
        self.restart().map_err(RequestError::Fatal)
    }

    /// Replaces the machine by a new one and boots it.
    fn restart(&mut self) -> Result<(), ExitRecord> {
        self.drop_detaching_disks();
        if self.options.config.boot_order == BootOrder::CdOnce {
            self.options.config.boot_order = BootOrder::Disks;
        }
        if let Some(offset) = self.view.status().clock_offset_seconds {
            self.options.config.clock_offset_seconds = Some(offset);
        }
        // The old machine is dropped first, as it holds taps, disks and memory.
        self.view.forget_machine();
        let failed = |error: &dyn std::fmt::Display| {
            ExitRecord::new(ExitReason::Error, format!("rebooting: {error}"))
        };
        if let VmPhase::Active(machine) = std::mem::replace(&mut self.phase, VmPhase::Unusable) {
            self.end_machine(*machine).map_err(|error| failed(&error))?;
        }
        self.exit.lock().take();
        self.view.count_reboot();
        self.boot().map_err(|error| failed(&error))
    }

    fn quit(&mut self, why: String) -> ExitRecord {
        match &self.phase {
            // Fails after the hand-over: then the destination runs the guest, or the controller
            // decides.
            VmPhase::Sending(task) => drop(task.control.cancel()),
            VmPhase::Receiving(task) => task.control.end(),
            // Fails when the state is complete: then a killed guest leaves a saved state.
            VmPhase::Saving(task) => drop(task.control.cancel()),
            _ => {}
        }
        ExitRecord::new(ExitReason::Killed, why)
    }

    fn take_over(&mut self, epoch: u64) -> Result<(), VmmError> {
        match &mut self.phase {
            // The guest already runs here: this is a retry, or a confirmation with a newer epoch.
            VmPhase::Active(_) => {
                if epoch < self.epoch {
                    let accepted = format!("{} or greater", self.epoch);
                    return Err(FieldError::new("epoch", epoch, accepted).into());
                }
                self.set_epoch(epoch);
                Ok(())
            }
            VmPhase::Receiving(task) => Ok(task.control.take_over(epoch)?),
            VmPhase::HandedOver { machine, to_epoch, succeeded: false } => {
                if epoch <= *to_epoch {
                    let accepted = format!("greater than {to_epoch}");
                    return Err(FieldError::new("epoch", epoch, accepted).into());
                }
                let failed = |error: String| VmmError::Failed(format!("taking over: {error}"));
                // Lock the disks first: the guest must not run without the locks.
                for disk in machine.disks() {
                    disk.volume.reopen().map_err(|error| failed(error.to_string()))?;
                }
                remove_handover(&self.options.state_dir).map_err(|e| failed(e.to_string()))?;
                machine.resume().map_err(|e| failed(e.to_string()))?;
                // The network may still be forwarding the guest's frames to the destination.
                machine.announce();
                if let Err(error) = machine.stop_dirty_log() {
                    tracing::warn!(
                        %error,
                        "cannot stop dirty page logging: guest performance is reduced"
                    );
                }
                if let VmPhase::HandedOver { machine, .. } =
                    std::mem::replace(&mut self.phase, VmPhase::Unusable)
                {
                    self.phase = VmPhase::Active(machine);
                }
                self.set_epoch(epoch);
                self.view.set_state(VmmState::Running, "");
                Ok(())
            }
            _ => Err(self.refuse("take over")),
        }
    }

    fn set_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.view.set_epoch(epoch);
    }

    /// Takes the machine back from a migration or save. Returns `Err` with the exit record if the
    /// VMM must exit.
    fn handle_task_result(&mut self, result: TaskResult) -> Result<(), ExitRecord> {
        self.notifications_left = NOTIFICATIONS_MAX;
        match result {
            TaskResult::Saving { machine, outcome } => {
                return self.handle_save_result(machine, outcome);
            }
            TaskResult::Source { machine, to_epoch, outcome } => match outcome {
                SourceOutcome::Failed(_) => {
                    self.phase = VmPhase::Active(machine);
                    self.view.set_state(VmmState::Running, "");
                }
                SourceOutcome::Succeeded => {
                    self.phase = VmPhase::HandedOver { machine, to_epoch, succeeded: true };
                    self.view
                        .set_state(VmmState::HandedOver, "the guest is running on the destination");
                }
                SourceOutcome::HandedOver(error) => {
                    self.phase = VmPhase::HandedOver { machine, to_epoch, succeeded: false };
                    let reason = format!(
                        "cannot determine whether the guest is running on the \
                         destination: {error}"
                    );
                    self.view.set_state(VmmState::HandedOver, reason);
                }
                SourceOutcome::Broken(error) => {
                    let reason = format!("the guest could not be resumed: {error}");
                    return Err(ExitRecord::new(ExitReason::Error, reason));
                }
            },
            TaskResult::Destination { machine, epoch, outcome } => match outcome {
                DestinationOutcome::Running => {
                    self.set_epoch(epoch);
                    self.phase = VmPhase::Active(machine);
                    self.view.set_state(VmmState::Running, "");
                }
                DestinationOutcome::Failed(error) => {
                    self.view.forget_machine();
                    self.phase = VmPhase::Unusable;
                    let reason = format!("the incoming migration has failed: {error}");
                    self.view.set_state(VmmState::Incoming, reason);
                }
            },
        }
        Ok(())
    }

    /// Handles a pending guest exit, if any. Returns the exit record if the VMM must exit.
    fn handle_guest_exit(&mut self) -> Option<ExitRecord> {
        match &self.phase {
            VmPhase::Active(_) => {}
            // Handled when the migration has returned the machine.
            VmPhase::Sending(task) => {
                if self.exit.lock().is_some() {
                    // Cannot be too late: after the pause the guest does not run.
                    let _ = task.control.cancel();
                }
                return None;
            }
            _ => return None,
        }
        let exit = self.exit.lock().take()?;
        let exit = with_panic(exit, self.view.console.panic());
        tracing::info!(?exit, "the guest exited");
        match self.exit_record_for(exit) {
            Some(record) => Some(record),
            None => self.restart().err(),
        }
    }

    /// The VMM's exit record for this guest exit, or `None` if the machine restarts.
    fn exit_record_for(&self, exit: GuestExit) -> Option<ExitRecord> {
        match (&exit, self.options.config.on_reboot) {
            (GuestExit::Reboot | GuestExit::SoftReset, OnReboot::Restart) => None,
            _ => Some(exit.into()),
        }
    }

    /// Writes the exit record and updates the status.
    fn record_exit(&mut self, record: &ExitRecord) {
        let status = self.view.status();
        let usage = status
            .consumed
            .map(|consumed| Box::new(FinalUsage { started_us: status.started_us, consumed }));
        let clock_offset_seconds = status.clock_offset_seconds;
        let record = ExitRecord { usage, clock_offset_seconds, ..record.clone() };
        write_record(&record, &self.options.state_dir);
        self.view.set_state(VmmState::Exited, record.detail);
    }
}

/// Corrects the exit reason after a panic on the console: a panicked kernel resets the machine,
/// which would look like a reboot.
fn with_panic(exit: GuestExit, panic: Option<String>) -> GuestExit {
    match (exit, panic) {
        (GuestExit::Reboot | GuestExit::Crash(_), Some(text)) => GuestExit::Crash(text),
        (exit, _) => exit,
    }
}

/// Why a request failed.
enum RequestError {
    /// Nothing has changed.
    Refused(VmmError),
    /// The machine is lost, and the VMM must end.
    Fatal(ExitRecord),
}

impl From<VmmError> for RequestError {
    fn from(error: VmmError) -> Self {
        Self::Refused(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reset after a panic is a crash, with the panic's text; a power-off never is.
    #[test]
    fn reset_after_a_panic_is_a_crash() {
        let text = || Some("Kernel panic - not syncing: x".to_owned());
        let crash = GuestExit::Crash("Kernel panic - not syncing: x".into());
        assert_eq!(with_panic(GuestExit::Reboot, text()), crash);
        assert_eq!(with_panic(GuestExit::Crash("triple fault".into()), text()), crash);
        assert_eq!(with_panic(GuestExit::Reboot, None), GuestExit::Reboot);
        assert_eq!(with_panic(GuestExit::Shutdown, text()), GuestExit::Shutdown);
    }

    /// `SetOnReboot` can switch the reboot action either way, and affects no other exit.
    #[test]
    fn reboot_uses_the_latest_on_reboot_setting() {
        let config = r#"{"uid":"u","name":"domains/a","epoch":1,"vcpus":1,
            "memory_bytes":134217728,"kernel":"/k"}"#;
        let config = serde_json::from_str(config).unwrap();
        let view = Arc::new(VmmView::new(&config));
        let (events, _receiver) = sync_channel(1);
        let mut supervisor = Supervisor {
            options: Options {
                config,
                state_dir: "/".into(),
                incoming: false,
                devices: Arc::new(crate::machine::HostDevices::unusable()),
                sockets: Arc::default(),
                listeners: Vec::new(),
                offer: None,
            },
            view,
            events,
            phase: VmPhase::Unusable,
            epoch: 1,
            exit: Arc::default(),
            notifications_left: 0,
            save_replies: vec![],
            disk_copy: None,
        };
        let reason =
            |supervisor: &Supervisor, exit| supervisor.exit_record_for(exit).map(|r| r.reason);
        assert_eq!(reason(&supervisor, GuestExit::Reboot), None);
        for (set, after) in [(OnReboot::Stop, Some(ExitReason::Reboot)), (OnReboot::Restart, None)]
        {
            assert!(supervisor.execute(Request::SetOnReboot(set)).is_ok());
            assert_eq!(reason(&supervisor, GuestExit::Reboot), after);
            assert_eq!(reason(&supervisor, GuestExit::Shutdown), Some(ExitReason::Shutdown));
        }
    }

    #[test]
    fn a_soft_reset_after_a_panic_is_a_reboot() {
        let exit = with_panic(GuestExit::SoftReset, Some("Kernel panic".into()));
        assert_eq!(ExitRecord::from(exit).reason, ExitReason::Reboot);
    }
}
