//! Starts, stops, saves and resumes guests, by the rules of epochs and handovers.

use drover_agent::desired::check_epoch;
use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{Assignment, MigrationProgress, MigrationRole, Owner};
use drover_proto::v1::{ExitReason, PowerState};

use super::load::GuestLoad;
use super::pool::SavedGuest;
use super::{DesiredState, Migration, Node};

/// The state of a VMM process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum VmmState {
    /// The guest runs.
    Running,
    /// Paused and being saved.
    Saving {
        /// Whether the agent has observed the save. Until then it reports the guest as running.
        is_observed: bool,
    },
    /// It waits for a migration's source.
    Incoming,
    /// It has given the guest to a migration's destination.
    HandedOver,
}

/// The outcome of a save's next step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SaveOutcome {
    /// A save that begins fails.
    Fails,
    /// A save in progress needs another step.
    Continues,
    /// A save in progress ends.
    Completes,
}

/// A VMM process.
#[derive(Clone, Debug)]
pub struct Vmm {
    /// Its state.
    pub state: VmmState,
    /// The epoch under which it was started or resumed.
    pub epoch: u64,
    /// Its last migration.
    pub migration: Option<Migration>,
    /// Identifies the guest's current boot, across migrations and saves.
    pub guest_boot: u64,
    /// The uid of the first disk that is not a rescue disk; empty without one.
    pub root_volume: String,
    /// That disk's write count when the guest last ran here.
    pub known_writes: u64,
    /// The uids of the attached volumes.
    pub(super) disks: Vec<String>,
    /// The memory volume during a save.
    pub(super) saves_to: Option<String>,
    pub(super) load: GuestLoad,
}

impl Vmm {
    /// Whether this VMM holds the active guest.
    pub fn is_alive(&self) -> bool {
        matches!(self.state, VmmState::Running | VmmState::Saving { .. })
    }

    pub(super) fn has_open(&self, uid: &str) -> bool {
        self.disks.iter().chain(&self.saves_to).any(|open| open == uid)
    }
}

/// The agent's persistent record of a domain.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub(crate) name: String,
    pub(super) epoch: u64,
    start_generation: u64,
    /// The migration and the destination's epoch, as the last VMM recorded them at its handover.
    pub(super) handover: Option<(String, u64)>,
    /// The last outgoing migration that was begun.
    pub(super) begun: Option<String>,
    pub(super) save_failed: bool,
    pub(super) end: Option<End>,
    /// The last assignment, once the desired state omits it.
    pub(super) assignment: Option<Box<Assignment>>,
}

/// How the last VMM ended.
#[derive(Clone, Debug, Default)]
pub(super) struct End {
    pub(super) reason: ExitReason,
    epoch: u64,
    /// The migration whose destination it was.
    pub(super) incoming: Option<String>,
    pub(super) has_run: bool,
    pub(super) is_temporary: bool,
    pub(super) detail: String,
}

impl Record {
    /// The destination's epoch at the last handover, or 0.
    fn handed_to(&self) -> u64 {
        self.handover.as_ref().map_or(0, |(_, epoch)| *epoch)
    }

    /// Whether the last handover still forbids running the guest under `epoch`.
    fn forbids(&self, epoch: u64) -> bool {
        self.handover.is_some() && epoch <= self.handed_to()
    }

    /// Whether the controller has assigned a later epoch since the last VMM ended.
    pub(super) fn is_reassigned(&self, end: &End) -> bool {
        self.epoch > self.handed_to().max(end.epoch)
    }

    /// Whether a new VMM must be started, if there is none.
    fn needs_start(&self, epoch: u64, generation: u64) -> bool {
        let again = self.end.as_ref().is_none_or(|end| {
            epoch > end.epoch
                || end.is_temporary
                || generation > self.start_generation
                || matches!(end.reason, ExitReason::Unspecified | ExitReason::Saved)
        });
        again && !self.forbids(epoch)
    }
}

impl Node {
    /// Why the agent rejects an assignment, if it does.
    pub(super) fn refusal(&self, assignment: &Assignment) -> Option<String> {
        let seen = self.records.get(&assignment.uid).map_or(0, |record| record.epoch);
        let stale = || check_epoch(assignment.epoch, seen).err();
        self.invalid.get(&assignment.uid).cloned().or_else(stale)
    }

    pub(super) fn keep_assignment(&mut self, assignment: Assignment) {
        if let Some(record) = self.records.get_mut(&assignment.uid) {
            record.assignment = Some(Box::new(assignment));
        }
    }

    pub(super) fn work_on_domain(&mut self, desired: &DesiredState, assignment: &Assignment) {
        if self.refusal(assignment).is_some() {
            return;
        }
        if !self.records.contains_key(&assignment.uid) {
            let record = Record { name: assignment.name.clone(), ..Record::default() };
            self.records.insert(assignment.uid.clone(), record);
        }
        match (&assignment.role, self.vmms.get(&assignment.uid).map(|vmm| vmm.state)) {
            (Some(Role::Owner(owner)), None) => self.own_without_vmm(desired, assignment, owner),
            (Some(Role::Owner(owner)), Some(VmmState::Running)) => {
                self.own_running(assignment, owner)
            }
            (Some(Role::Owner(_)), Some(VmmState::Saving { .. })) => self.continue_save(assignment),
            (Some(Role::Owner(owner)), Some(_)) => self.take_over(assignment, owner),
            (Some(Role::Incoming(incoming)), _) => self.prepare(assignment, &incoming.migration_id),
            (None, _) => {}
        }
    }

    fn has_volumes(&self, assignment: &Assignment) -> bool {
        let mut disks = assignment.disks.iter().chain(&assignment.memory);
        disks.all(|disk| self.has_volume(&disk.volume_uid))
    }

    /// Why the domain cannot start, however long the agent waits.
    fn start_error(&self, desired: &DesiredState, assignment: &Assignment) -> Option<String> {
        let is_lost = |uid: &String| {
            desired.volumes.get(uid).is_some_and(|wanted| !wanted.create) && !self.has_volume(uid)
        };
        if let Some(index) = assignment.disks.iter().position(|disk| is_lost(&disk.volume_uid)) {
            return Some(format!("disk {index}: its data is missing"));
        }
        let kernel = &assignment.spec.as_ref()?.boot.as_ref()?.kernel;
        self.missing_kernels.contains(kernel).then(|| format!("{kernel}: no such file"))
    }

    fn own_without_vmm(&mut self, desired: &DesiredState, assignment: &Assignment, owner: &Owner) {
        let (epoch, start_generation) = (assignment.epoch, owner.start_generation);
        let (record, runs) = (&self.records[&assignment.uid], owner.power() == PowerState::Running);
        if record.forbids(epoch) || runs && !record.needs_start(epoch, start_generation) {
            return;
        }
        let is_temporary = !self.fault.is_empty();
        let fault = is_temporary.then(|| self.fault.clone());
        let error = fault.or_else(|| self.start_error(desired, assignment)).filter(|_| runs);
        if runs && error.is_none() {
            if self.has_volumes(assignment) {
                let mut vmm = self.new_vmm(assignment, VmmState::Running, start_generation);
                vmm.guest_boot = self.boot_guest(assignment, &vmm.root_volume);
                self.vmms.insert(assignment.uid.clone(), vmm);
                self.started.push((assignment.name.clone(), assignment.uid.clone()));
            }
            return;
        }
        let Some(record) = self.records.get_mut(&assignment.uid) else { return };
        (record.epoch, record.start_generation) = (epoch, start_generation);
        if let Some(detail) = error {
            record.handover = None;
            record.end = Some(End {
                reason: ExitReason::Error,
                epoch,
                detail,
                is_temporary,
                ..End::default()
            });
        }
    }

    /// Resets the domain's record for a new VMM.
    fn new_vmm(&mut self, assignment: &Assignment, state: VmmState, start_generation: u64) -> Vmm {
        let (name, epoch) = (assignment.name.clone(), assignment.epoch);
        let record = Record { name, epoch, start_generation, ..Record::default() };
        self.records.insert(assignment.uid.clone(), record);
        let disks: Vec<_> = assignment.disks.iter().map(|disk| disk.volume_uid.clone()).collect();
        Vmm {
            state,
            epoch,
            migration: None,
            guest_boot: 0,
            root_volume: disks.get(usize::from(assignment.rescue)).cloned().unwrap_or_default(),
            known_writes: 0,
            disks,
            saves_to: None,
            load: GuestLoad::new(self.now_ms),
        }
    }

    fn writes(&self, volume: &str) -> u64 {
        self.volume(volume).map_or(0, |volume| volume.writes)
    }

    /// Resumes the saved guest or boots a new one, and returns its `guest_boot`.
    fn boot_guest(&mut self, assignment: &Assignment, root_volume: &str) -> u64 {
        self.guest_boots += 1;
        let mut resumed = None;
        if let Some(memory) = &assignment.memory {
            self.update_volume(&memory.volume_uid, |volume| {
                if let Some(saved) = volume.saved.as_mut().filter(|saved| !saved.is_used) {
                    saved.is_used = true;
                    resumed = Some(saved.clone());
                }
            });
        }
        let Some(saved) = resumed else { return self.boot * 1000 + self.guest_boots };
        let (name, disk) = (&assignment.name, (root_volume.to_owned(), self.writes(root_volume)));
        if saved.disk != disk {
            self.violations.push(format!("{name} was saved with {:?}, has {disk:?}", saved.disk));
        }
        saved.guest_boot
    }

    /// Resumes or ends the VMM of an interrupted migration, once the controller has decided.
    fn take_over(&mut self, assignment: &Assignment, owner: &Owner) {
        let (uid, epoch) = (&assignment.uid, assignment.epoch);
        let (Some(vmm), Some(record)) = (self.vmms.get_mut(uid), self.records.get_mut(uid)) else {
            return;
        };
        if epoch <= vmm.epoch.max(record.handed_to()) {
            return;
        }
        record.epoch = epoch;
        if vmm.state == VmmState::Incoming {
            let is_ready =
                vmm.migration.as_ref().is_some_and(|one| one.progress == MigrationProgress::Ready);
            if owner.power() != PowerState::Running || !is_ready {
                return self.end_vmm(uid, ExitReason::Killed);
            }
            vmm.epoch = epoch;
            return self.commit(uid);
        }
        record.handover = None;
        if owner.power() == PowerState::Stopped || owner.start_generation > record.start_generation
        {
            record.end =
                Some(End { reason: ExitReason::Killed, epoch, has_run: true, ..End::default() });
            self.vmms.remove(uid);
            return;
        }
        (vmm.state, vmm.epoch, vmm.migration) = (VmmState::Running, epoch, None);
        let (known, root_volume) = (vmm.known_writes, vmm.root_volume.clone());
        let written = self.writes(&root_volume);
        if written != known {
            self.violations.push(format!("{} resumes from {known} of {written}", assignment.name));
        }
        self.started.push((assignment.name.clone(), uid.clone()));
    }

    fn own_running(&mut self, assignment: &Assignment, owner: &Owner) {
        let uid = &assignment.uid;
        let existing = |uid: &&String| self.has_volume(uid);
        let memory =
            assignment.memory.as_ref().map(|one| &one.volume_uid).filter(existing).cloned();
        let disks = assignment.disks.iter().map(|disk| &disk.volume_uid);
        let plugs = self.spec.supports_hot_plug && !disks.clone().eq(&self.vmms[uid].disks);
        let disks = plugs.then(|| disks.filter(existing).cloned().collect());
        let (Some(vmm), Some(record)) = (self.vmms.get_mut(uid), self.records.get_mut(uid)) else {
            return;
        };
        vmm.epoch = vmm.epoch.max(assignment.epoch);
        record.epoch = record.epoch.max(assignment.epoch);
        record.start_generation = owner.start_generation;
        if owner.power() == PowerState::Saved {
            record.save_failed |= memory.is_some() && self.save_outcome == SaveOutcome::Fails;
            if memory.is_some() && !record.save_failed {
                (vmm.state, vmm.saves_to) = (VmmState::Saving { is_observed: false }, memory);
            }
            return;
        }
        record.save_failed = false;
        if owner.power() == PowerState::Stopped {
            // The guest obeys the power button at once.
            let has_grace = owner.grace_period.is_some_and(|grace| grace != Default::default());
            let reason = if has_grace { ExitReason::Shutdown } else { ExitReason::Killed };
            record.end = Some(End { reason, epoch: vmm.epoch, has_run: true, ..End::default() });
            self.vmms.remove(uid);
            return;
        }
        if let Some(disks) = disks {
            vmm.disks = disks;
        }
        let Some(outgoing) = &assignment.outgoing else { return };
        let id = &outgoing.migration_id;
        match (vmm.migration.as_ref().is_some_and(|one| one.id == *id), outgoing.cancel) {
            (true, true) if vmm.is_sending() => self.fail_migration(uid, "cancelled"),
            (false, false) if record.begun.as_ref() != Some(id) => {
                record.begun = Some(id.clone());
                vmm.migration = Some(Migration::new(id, MigrationRole::Source, outgoing.to_epoch));
            }
            _ => {}
        }
    }

    /// Moves the guest's state from its VMM to its memory volume.
    fn continue_save(&mut self, assignment: &Assignment) {
        let Some(vmm) = self.vmms.get_mut(&assignment.uid) else { return };
        if self.save_outcome == SaveOutcome::Continues {
            vmm.state = VmmState::Saving { is_observed: true };
            vmm.epoch = vmm.epoch.max(assignment.epoch);
            return;
        }
        let vmm = &self.vmms[&assignment.uid];
        let disk = (vmm.root_volume.clone(), self.writes(&vmm.root_volume));
        let mut saved = Some(SavedGuest { guest_boot: vmm.guest_boot, disk, is_used: false });
        self.update_volume(vmm.saves_to.as_deref().unwrap_or_default(), |volume| {
            volume.saved = saved.take();
            volume.allocated_bytes = vmm.load.resident_bytes.min(volume.size_bytes);
        });
        self.end_vmm(&assignment.uid, ExitReason::Saved);
    }

    /// Starts the VMM of a migration's destination.
    fn prepare(&mut self, assignment: &Assignment, migration: &str) {
        let (uid, record) = (&assignment.uid, &self.records[&assignment.uid]);
        if let Some(vmm) = self.vmms.get(uid) {
            let is_leftover = match vmm.state {
                VmmState::HandedOver => assignment.epoch > record.handed_to().max(vmm.epoch),
                VmmState::Incoming => vmm.migration.as_ref().is_none_or(|one| one.id != migration),
                VmmState::Running | VmmState::Saving { .. } => false,
            };
            if is_leftover {
                self.vmms.remove(uid);
            }
            return;
        }
        let was_tried =
            record.end.as_ref().is_some_and(|end| end.incoming.as_deref() == Some(migration));
        if was_tried || record.forbids(assignment.epoch) || !self.has_volumes(assignment) {
            return;
        }
        let mut vmm = self.new_vmm(assignment, VmmState::Incoming, 0);
        vmm.migration =
            Some(Migration::new(migration, MigrationRole::Destination, assignment.epoch));
        self.vmms.insert(uid.clone(), vmm);
    }

    /// Removes a VMM process, and keeps its persistent record.
    pub fn end_vmm(&mut self, uid: &str, reason: ExitReason) {
        let (Some(vmm), Some(record)) = (self.vmms.remove(uid), self.records.get_mut(uid)) else {
            return;
        };
        let (epoch, has_run) = (vmm.epoch, vmm.is_alive());
        let incoming = vmm.migration.filter(|one| one.role == MigrationRole::Destination);
        let incoming = incoming.map(|one| one.id);
        record.end = Some(End {
            is_temporary: false,
            reason,
            epoch,
            incoming,
            has_run,
            detail: String::new(),
        });
    }

    /// Ends a VMM with an error.
    pub(crate) fn fail_vmm(&mut self, uid: &str, error: &str) {
        self.end_vmm(uid, ExitReason::Error);
        if let Some(end) = self.records.get_mut(uid).and_then(|record| record.end.as_mut()) {
            end.detail = error.into();
        }
    }
}
