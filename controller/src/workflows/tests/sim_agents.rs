//! Simulated nodes that follow the rules of drover-agent and drover-vmm:
//!
//! - An epoch below the recorded one is rejected.
//! - After a handover, the source resumes only under an epoch greater than the destination's.
//! - A destination without COMMIT runs only as `owner` under a greater epoch.
//! - Domains that are no longer listed, or are released, are stopped.
//! - A domain is not started while its previous VMM exists.
//! - An agent processes no updates during a save, and a saved state is used once.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Assignment, Desired, MigrationProgress as P, MigrationRole, ObservedDomain, ObservedMigration,
    ObservedSnapshot, ObservedState as S, ObservedVolume, SnapshotCopy,
};
use drover_proto::v1::{ExitReason, PowerState, SnapshotState, VolumeState};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum VmmState {
    Running,
    /// Paused and being saved. Reported as running until the agent observes the save.
    Saving {
        seen: bool,
    },
    Incoming,
    HandedOver,
}

#[derive(Clone, Debug)]
pub(super) struct Migration {
    pub(super) id: String,
    pub(super) role: MigrationRole,
    pub(super) progress: P,
    pub(super) to_epoch: u64,
}

/// A VMM process.
#[derive(Clone, Debug)]
pub(super) struct Vmm {
    pub(super) state: VmmState,
    pub(super) epoch: u64,
    pub(super) migration: Option<Migration>,
    /// Identifies the guest's current boot.
    pub(super) life: u64,
    /// The uid of the guest's own disk.
    pub(super) volume: String,
    /// The disk's write count when the guest last ran here.
    pub(super) knows: u64,
    opens: Vec<String>,
}

impl Vmm {
    /// Whether this VMM holds the active guest.
    pub(super) fn is_alive(&self) -> bool {
        matches!(self.state, VmmState::Running | VmmState::Saving { .. })
    }

    fn has_open(&self, uid: &str) -> bool {
        self.volume == uid || self.opens.iter().any(|open| open == uid)
    }
}

/// A guest's saved state.
#[derive(Clone, Debug)]
pub(super) struct Saved {
    life: u64,
    /// The disk's uid and write count at the time of the save.
    disk: (String, u64),
    used: bool,
}

/// The agent's persistent record of a domain.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    pub(super) name: String,
    pub(super) epoch: u64,
    start_generation: u64,
    /// The handover recorded by the last VMM.
    pub(super) handover: Option<(String, u64)>,
    begun: Option<String>,
    save_failed: bool,
    /// How the last VMM ended: exit, its epoch, the migration it waited for, whether it ran.
    pub(super) end: Option<(ExitReason, u64, Option<String>, bool)>,
}

#[derive(Default)]
pub(super) struct Host {
    pub(super) boot: u64,
    pub(super) up: bool,
    pub(super) records: BTreeMap<String, Record>,
    pub(super) vmms: BTreeMap<String, Vmm>,
    pub(super) level: Desired,
    /// The write count of each volume, by uid. An incoming volume starts at zero.
    pub(super) volumes: BTreeMap<String, u64>,
    /// The write count captured in each snapshot part.
    pub(super) parts: BTreeMap<String, u64>,
    sizes: BTreeMap<String, u64>,
    saved: BTreeMap<String, Saved>,
    /// Memory volumes whose saved state was consumed here.
    spent: BTreeSet<String>,
    /// Whether the pool is shared. If so, only assigned volumes are reported, and volumes opened by
    /// the peer's guests are locked.
    pub(super) is_shared: bool,
    pub(super) locked: BTreeSet<String>,
    /// A random value that determines the outcome of the next save.
    pub(super) luck: usize,
    /// Invariant violations.
    pub(super) wrong: Vec<String>,
    /// Memory volumes that were removed before their guests resumed.
    pub(super) lost: Vec<String>,
    /// Whether a desired state has arrived since the agent started. Until then it starts and stops
    /// nothing.
    told: bool,
    /// Whether the agent has inspected its domains since it started. Until then it only lists them.
    looked: bool,
    /// The highest Raft term seen.
    term: u64,
    lives: u64,
    /// The pinned cluster identity.
    pub(super) cluster_uid: String,
    /// Whether the next desired state is the first of its session.
    pub(super) is_new_session: bool,
    /// Domains that the controller has neither listed nor released.
    pub(super) unassigned: BTreeSet<String>,
    last_assignments: BTreeMap<String, Assignment>,
}

impl Host {
    pub(super) fn booted() -> Self {
        Self { up: true, boot: 1, ..Self::default() }
    }

    pub(super) fn take(&mut self, term: u64, level: Desired) -> bool {
        if term < self.term {
            return false;
        }
        self.term = term;
        if std::mem::take(&mut self.is_new_session) {
            self.unassigned = self.records.keys().cloned().collect();
        }
        for assignment in &level.domains {
            self.unassigned.remove(&assignment.uid);
            self.last_assignments.insert(assignment.uid.clone(), assignment.clone());
        }
        self.level = level;
        self.told = true;
        true
    }

    /// Advances each domain one step towards its desired state.
    pub(super) fn work(&mut self) {
        if !self.told {
            return;
        }
        self.looked = true;
        let listed: Vec<String> =
            self.level.domains.iter().map(|a| &a.uid).chain(&self.unassigned).cloned().collect();
        self.vmms.retain(|uid, _| listed.contains(uid));
        self.records.retain(|uid, _| listed.contains(uid));
        self.work_on_volumes();
        for assignment in self.level.domains.clone() {
            self.work_on(&assignment);
        }
    }

    /// Creates missing desired volumes, and removes garbage that is neither desired nor open in a
    /// VMM.
    fn work_on_volumes(&mut self) {
        for wanted in &self.level.volumes {
            if wanted.create && wanted.copy_from.is_empty() {
                let part = wanted.snapshot.as_ref().map(|source| &source.snapshot_uid);
                let writes = part.map_or(Some(0), |uid| self.parts.get(uid).copied());
                if let Some(writes) = writes {
                    self.volumes.entry(wanted.uid.clone()).or_insert(writes);
                }
            }
            if self.volumes.contains_key(&wanted.uid) {
                self.sizes.insert(wanted.uid.clone(), wanted.size_bytes);
            }
        }
        for part in self.level.snapshots.iter().filter(|s| s.create).flat_map(|s| &s.parts) {
            if let Some(writes) = self.volumes.get(&part.volume_uid) {
                self.parts.entry(part.uid.clone()).or_insert(*writes);
            }
        }
        for garbage in &self.level.garbage {
            self.parts.remove(&garbage.snapshot_uid);
            let uid = &garbage.volume_uid;
            let listed = self.level.volumes.iter().any(|wanted| wanted.uid == *uid);
            let open = self.vmms.values().any(|vmm| vmm.has_open(uid));
            if !listed && !open && !self.locked.contains(uid) {
                self.volumes.remove(uid);
                match self.saved.remove(uid) {
                    Some(saved) if saved.used => drop(self.spent.insert(uid.clone())),
                    Some(_) => self.lost.push(uid.clone()),
                    None => {}
                }
            }
        }
    }

    /// The volumes to copy, each with its source agent.
    pub(super) fn copies(&self) -> Vec<(String, String)> {
        let open = self.level.volumes.iter().filter(|wanted| {
            self.told && !wanted.copy_from.is_empty() && !self.volumes.contains_key(&wanted.uid)
        });
        open.map(|wanted| (wanted.uid.clone(), wanted.copy_from.clone())).collect()
    }

    /// The snapshot parts to copy, each with its source.
    pub(super) fn part_copies(&self) -> Vec<(String, SnapshotCopy)> {
        let parts = self.level.snapshots.iter().flat_map(|wanted| &wanted.parts);
        let open = parts.filter(|part| self.told && !self.parts.contains_key(&part.uid));
        open.filter_map(|part| Some((part.uid.clone(), part.copy_from.clone()?))).collect()
    }

    /// Reads a volume for another agent. Returns `None` while the volume is open.
    pub(super) fn read(&self, uid: &str) -> Option<(u64, Option<Saved>)> {
        let open = self.vmms.values().any(|vmm| vmm.has_open(uid)) || self.locked.contains(uid);
        let writes = self.volumes.get(uid).copied().filter(|_| self.up && !open)?;
        Some((writes, self.saved.get(uid).cloned()))
    }

    /// Stores a completed volume copy.
    pub(super) fn copied(&mut self, uid: String, (writes, saved): (u64, Option<Saved>)) {
        self.saved.extend(saved.map(|saved| (uid.clone(), saved)));
        self.volumes.insert(uid, writes);
    }

    /// Whether this host has the volume's saved state, or has resumed from it.
    pub(super) fn has_saved(&self, uid: &str) -> bool {
        self.saved.contains_key(uid) || self.spent.contains(uid)
    }

    /// The volume of the domain's single non-rescue disk, or `None` until all its volumes exist.
    fn volume(&self, a: &Assignment) -> Option<String> {
        let all = a.disks.iter().chain(&a.memory);
        let here = all.map(|disk| &disk.volume_uid).all(|uid| self.volumes.contains_key(uid));
        let own = a.disks.last().filter(|_| here && a.disks.len() == 1 + usize::from(a.rescue))?;
        Some(own.volume_uid.clone())
    }

    /// Whether one of the domain's disks neither exists nor will be created.
    fn lacks_data(&self, a: &Assignment) -> bool {
        let expected = self.level.volumes.iter().filter(|wanted| !wanted.create);
        let mut missing = expected.filter(|wanted| !self.volumes.contains_key(&wanted.uid));
        missing.any(|wanted| a.disks.iter().any(|disk| disk.volume_uid == wanted.uid))
    }

    /// The boot identifier for a start: that of the saved state, or a new one.
    fn life(&mut self, a: &Assignment, own: &str) -> u64 {
        self.lives += 1;
        let current = a.memory.as_ref().and_then(|memory| self.saved.get_mut(&memory.volume_uid));
        let Some(saved) = current.filter(|saved| !saved.used) else {
            return self.boot * 1000 + self.lives;
        };
        saved.used = true;
        let disk = (own.to_owned(), self.volumes.get(own).copied().unwrap_or_default());
        if saved.disk != disk {
            self.wrong.push(format!("{} was saved with {:?}, has {disk:?}", a.name, saved.disk));
        }
        saved.life
    }

    fn work_on(&mut self, a: &Assignment) {
        let seen = self.records.get(&a.uid).map_or(0, |record| record.epoch);
        if a.epoch < seen {
            return;
        }
        match &a.role {
            Some(Role::Owner(owner)) => {
                self.own(a, owner.power(), owner.start_generation);
            }
            Some(Role::Incoming(incoming)) => self.come_in(a, &incoming.migration_id),
            None => {}
        }
    }

    fn own(&mut self, a: &Assignment, power: PowerState, generation: u64) {
        let on = power == PowerState::Running;
        let volume = self.volume(a);
        let memory = a.memory.as_ref().map(|memory| memory.volume_uid.clone());
        let saving = |vmm: &&mut Vmm| matches!(vmm.state, VmmState::Saving { .. });
        if let Some(vmm) = self.vmms.get_mut(&a.uid).filter(saving) {
            if self.luck != 1 {
                return self.save(&a.uid);
            }
            vmm.state = VmmState::Saving { seen: true };
            vmm.epoch = vmm.epoch.max(a.epoch);
            return;
        }
        let life = match &volume {
            Some(own) if on && self.starts(a, generation) => self.life(a, own),
            _ => 0,
        };
        let starts = life != 0;
        let fails = on && self.lacks_data(a) && self.starts(a, generation);
        let record = self.records.entry(a.uid.clone()).or_default();
        record.name.clone_from(&a.name);
        let handed_to = record.handover.as_ref().map_or(0, |(_, epoch)| *epoch);
        let Some(vmm) = self.vmms.get_mut(&a.uid) else {
            if handed_to != 0 && a.epoch <= handed_to {
                return;
            }
            if starts {
                *record = Record {
                    name: a.name.clone(),
                    epoch: a.epoch,
                    start_generation: generation,
                    ..Record::default()
                };
                let vmm = Vmm {
                    state: VmmState::Running,
                    epoch: a.epoch,
                    migration: None,
                    life,
                    volume: volume.unwrap_or_default(),
                    knows: 0,
                    opens: a.disks.iter().map(|disk| disk.volume_uid.clone()).collect(),
                };
                self.vmms.insert(a.uid.clone(), vmm);
            } else if !on || fails {
                record.epoch = a.epoch;
                record.start_generation = generation;
                if fails {
                    record.handover = None;
                    record.end = Some((ExitReason::Error, a.epoch, None, false));
                }
            }
            return;
        };
        let later = a.epoch > vmm.epoch.max(handed_to);
        match vmm.state {
            VmmState::HandedOver if later => {
                (record.epoch, record.handover) = (a.epoch, None);
                if power == PowerState::Stopped || generation > record.start_generation {
                    record.end = Some((ExitReason::Killed, a.epoch, None, true));
                    self.vmms.remove(&a.uid);
                } else {
                    (vmm.state, vmm.epoch, vmm.migration) = (VmmState::Running, a.epoch, None);
                    let written = self.volumes.get(&vmm.volume).copied().unwrap_or_default();
                    if written != vmm.knows {
                        let text = format!("{} resumes from {} of {written}", a.name, vmm.knows);
                        self.wrong.push(text);
                    }
                }
            }
            VmmState::HandedOver => {}
            VmmState::Incoming if later => {
                let ready = vmm.migration.as_ref().is_some_and(|m| m.progress == P::Ready);
                record.epoch = a.epoch;
                if on && ready {
                    (vmm.state, vmm.epoch) = (VmmState::Running, a.epoch);
                    if let Some(m) = &mut vmm.migration {
                        m.progress = P::Succeeded;
                    }
                } else {
                    let of = vmm.migration.as_ref().map(|m| m.id.clone());
                    record.end = Some((ExitReason::Killed, vmm.epoch, of, false));
                    self.vmms.remove(&a.uid);
                }
            }
            VmmState::Incoming | VmmState::Saving { .. } => {}
            VmmState::Running => {
                vmm.epoch = vmm.epoch.max(a.epoch);
                record.epoch = record.epoch.max(a.epoch);
                record.start_generation = generation;
                if power == PowerState::Saved {
                    let memory = memory.filter(|uid| self.volumes.contains_key(uid));
                    match memory {
                        Some(_) if self.luck == 0 => record.save_failed = true,
                        Some(uid) if !record.save_failed => {
                            vmm.state = VmmState::Saving { seen: false };
                            vmm.opens.push(uid);
                        }
                        _ => {}
                    }
                    return;
                }
                record.save_failed = false;
                if !on {
                    record.end = Some((ExitReason::Killed, vmm.epoch, None, true));
                    self.vmms.remove(&a.uid);
                    return;
                }
                let Some(outgoing) = &a.outgoing else { return };
                let its = vmm.migration.as_mut().filter(|m| m.id == outgoing.migration_id);
                match (its, outgoing.cancel) {
                    (Some(m), true) => m.progress = P::Failed,
                    (None, false) if record.begun.as_ref() != Some(&outgoing.migration_id) => {
                        record.begun = Some(outgoing.migration_id.clone());
                        vmm.migration = Some(Migration {
                            id: outgoing.migration_id.clone(),
                            role: MigrationRole::Source,
                            progress: P::Copying,
                            to_epoch: outgoing.to_epoch,
                        });
                    }
                    _ => {}
                }
            }
        }
    }

    /// Whether a VMM must be started.
    fn starts(&self, a: &Assignment, generation: u64) -> bool {
        if self.vmms.contains_key(&a.uid) {
            return false;
        }
        let Some(record) = self.records.get(&a.uid) else { return true };
        let handed_to = record.handover.as_ref().map_or(0, |(_, epoch)| *epoch);
        let again = match &record.end {
            None => true,
            Some((exit, epoch, ..)) => {
                a.epoch > *epoch
                    || generation > record.start_generation
                    || matches!(exit, ExitReason::Unspecified | ExitReason::Saved)
            }
        };
        again && (handed_to == 0 || a.epoch > handed_to)
    }

    /// Moves the guest's state from its VMM to its memory volume.
    fn save(&mut self, uid: &str) {
        let Some(vmm) = self.vmms.get(uid) else { return };
        let writes = self.volumes.get(&vmm.volume).copied().unwrap_or_default();
        let disk = (vmm.volume.clone(), writes);
        let saved = Saved { life: vmm.life, disk, used: false };
        self.saved.insert(vmm.opens.last().cloned().unwrap_or_default(), saved);
        self.end(uid, ExitReason::Saved);
    }

    fn come_in(&mut self, a: &Assignment, migration: &str) {
        let volume = self.volume(a);
        let record = self.records.entry(a.uid.clone()).or_default();
        record.name.clone_from(&a.name);
        let handed_to = record.handover.as_ref().map_or(0, |(_, epoch)| *epoch);
        if let Some(vmm) = self.vmms.get(&a.uid) {
            let its = vmm.migration.as_ref().is_some_and(|m| m.id == migration);
            let leftover = match vmm.state {
                VmmState::HandedOver => a.epoch > handed_to.max(vmm.epoch),
                VmmState::Incoming => !its,
                VmmState::Running | VmmState::Saving { .. } => false,
            };
            if leftover {
                self.vmms.remove(&a.uid);
            }
            return;
        }
        let tried = record.end.as_ref().is_some_and(|(.., of, _)| of.as_deref() == Some(migration));
        if tried || (handed_to != 0 && a.epoch <= handed_to) {
            return;
        }
        let Some(volume) = volume else { return };
        *record = Record { name: a.name.clone(), epoch: a.epoch, ..Record::default() };
        let migration = Migration {
            id: migration.to_owned(),
            role: MigrationRole::Destination,
            progress: P::Listening,
            to_epoch: a.epoch,
        };
        let vmm = Vmm {
            state: VmmState::Incoming,
            epoch: a.epoch,
            migration: Some(migration),
            life: 0,
            volume,
            knows: 0,
            opens: a.disks.iter().map(|disk| disk.volume_uid.clone()).collect(),
        };
        self.vmms.insert(a.uid.clone(), vmm);
    }

    /// Removes a VMM process, keeping its persistent record.
    pub(super) fn end(&mut self, uid: &str, exit: ExitReason) {
        let Some(vmm) = self.vmms.remove(uid) else { return };
        let record = self.records.entry(uid.to_owned()).or_default();
        let of = vmm
            .migration
            .as_ref()
            .filter(|m| m.role == MigrationRole::Destination)
            .map(|m| m.id.clone());
        let ran = vmm.is_alive();
        record.end = Some((exit, vmm.epoch, of, ran));
    }

    pub(super) fn crash(&mut self) {
        for uid in self.vmms.keys().cloned().collect::<Vec<_>>() {
            // Unspecified stands for "the host went down": started again when still owned.
            self.end(&uid, ExitReason::Unspecified);
        }
        self.up = false;
    }

    /// Restarts the agent, which loses its desired state but keeps its files.
    pub(super) fn restart(&mut self) {
        self.level = Desired::default();
        self.told = false;
        self.looked = false;
    }

    /// Copies the shared pool's contents from `other`.
    pub(super) fn see_disks_of(&mut self, other: &Self) {
        self.volumes.clone_from(&other.volumes);
        self.parts.clone_from(&other.parts);
        self.sizes.clone_from(&other.sizes);
        self.saved.clone_from(&other.saved);
        self.spent.clone_from(&other.spent);
        let open = other.vmms.values().filter(|vmm| vmm.is_alive());
        let open = open.flat_map(|vmm| vmm.opens.iter().chain([&vmm.volume]));
        self.locked = open.cloned().collect();
    }

    fn speaks_of(&self, uid: &str) -> bool {
        let volumes = self.level.volumes.iter().map(|wanted| &wanted.uid);
        let parts = self.level.snapshots.iter().flat_map(|wanted| &wanted.parts);
        let garbage = self.level.garbage.iter().flat_map(|g| [&g.volume_uid, &g.snapshot_uid]);
        let mut told = volumes.chain(parts.map(|part| &part.uid)).chain(garbage);
        !self.is_shared || told.any(|named| named == uid)
    }

    pub(super) fn report_volumes(&self) -> Vec<ObservedVolume> {
        let said = |uid: &String| ObservedVolume {
            uid: uid.clone(),
            pool: "ssd".into(),
            state: VolumeState::Ready.into(),
            size_bytes: self.sizes.get(uid).copied().unwrap_or_default(),
            ..ObservedVolume::default()
        };
        self.volumes.keys().filter(|uid| self.speaks_of(uid)).map(said).collect()
    }

    /// Reports existing snapshot parts, and desired ones that are missing.
    pub(super) fn report_snapshots(&self) -> Vec<ObservedSnapshot> {
        let said = |uid: &String, state: SnapshotState| ObservedSnapshot {
            uid: uid.clone(),
            pool: "ssd".into(),
            state: state.into(),
            ..ObservedSnapshot::default()
        };
        let kept = self.level.snapshots.iter().filter(|wanted| !wanted.create);
        let lost = kept.flat_map(|wanted| &wanted.parts);
        let lost =
            lost.filter(|part| !self.parts.contains_key(&part.uid) && part.copy_from.is_none());
        let there = self.parts.keys().filter(|uid| self.speaks_of(uid));
        let there = there.map(|uid| said(uid, SnapshotState::Ready));
        there.chain(lost.map(|part| said(&part.uid, SnapshotState::Failed))).collect()
    }

    pub(super) fn report(&self) -> Vec<ObservedDomain> {
        let named = |uid: &String| ObservedDomain { uid: uid.clone(), ..ObservedDomain::default() };
        let observe = |(uid, record): (&String, &Record)| match self.looked {
            true => self.observe(uid, record),
            false => named(uid),
        };
        self.records.iter().map(observe).collect()
    }

    fn observe(&self, uid: &str, record: &Record) -> ObservedDomain {
        let mut domain = ObservedDomain {
            uid: uid.to_owned(),
            name: record.name.clone(),
            epoch: record.epoch,
            ..ObservedDomain::default()
        };
        if self.unassigned.contains(uid) {
            domain.unassigned = true;
            domain.assignment = self.last_assignments.get(uid).cloned().map(Box::new);
        }
        let wanted = self.level.domains.iter().find(|a| a.uid == uid);
        let outgoing = wanted.and_then(|a| a.outgoing.as_ref());
        let told = |id: &str, role: MigrationRole, progress: P| {
            let listens = matches!(progress, P::Listening | P::Copying | P::Ready)
                && role == MigrationRole::Destination;
            Box::new(ObservedMigration {
                id: id.to_owned(),
                role: role.into(),
                progress: progress.into(),
                listen_address: if listens { "there:1".into() } else { String::new() },
                ..ObservedMigration::default()
            })
        };
        if let Some(vmm) = self.vmms.get(uid) {
            domain.epoch = vmm.epoch;
            domain.set_state(match vmm.state {
                VmmState::Running | VmmState::Saving { seen: false } => S::Running,
                VmmState::Saving { seen: true } => S::Paused,
                VmmState::Incoming => S::Incoming,
                VmmState::HandedOver => S::HandedOver,
            });
            domain.migration = vmm.migration.as_ref().map(|m| told(&m.id, m.role, m.progress));
            if record.save_failed {
                domain.save_error = "no space".into();
            }
        } else {
            let Some((exit, epoch, incoming, ran)) = &record.end else {
                domain.set_state(S::Stopped);
                return domain;
            };
            let handed_to = record.handover.as_ref().map_or(0, |(_, epoch)| *epoch);
            if let Some((id, _)) = &record.handover
                && record.epoch <= handed_to.max(*epoch)
            {
                domain.set_state(S::HandedOver);
                domain.migration = Some(told(id, MigrationRole::Source, P::HandedOver));
                return domain;
            }
            domain.set_state(match exit {
                ExitReason::Unspecified | ExitReason::Shutdown | ExitReason::Saved => S::Stopped,
                _ => S::Failed,
            });
            domain.set_exit_reason(*exit);
            if let Some(id) = incoming {
                let progress = if *ran { P::Succeeded } else { P::Failed };
                domain.migration = Some(told(id, MigrationRole::Destination, progress));
            }
        }
        // Like the real agent, report an assigned migration that no longer exists as failed.
        if let Some(outgoing) = outgoing
            && domain.migration.as_ref().is_none_or(|m| m.id != outgoing.migration_id)
        {
            let begun = record.begun.as_ref() == Some(&outgoing.migration_id);
            if begun || outgoing.cancel {
                domain.migration =
                    Some(told(&outgoing.migration_id, MigrationRole::Source, P::Failed));
            }
        }
        domain
    }
}
