//! The steps of a live migration between two VMMs: copy the disks and then the memory, send the
//! device state, hand over, commit.

use std::sync::Arc;

use drover_proto::agent::v1::{AssignedDisk, MigrationProgress, MigrationRole, Outgoing};
use drover_proto::v1::MigrationReport;

use super::{Node, Vmm, VmmState, bases};
use crate::MigrationFault;

const PAGE_BYTES: u64 = 4096;
/// A typical downtime of a small guest.
const PAUSE_US: u64 = 4_200;

/// One VMM's part in a migration.
#[derive(Clone, Debug)]
pub struct Migration {
    /// The operation's uuid.
    pub id: String,
    /// The VMM's role.
    pub role: MigrationRole,
    /// The VMM's stage.
    pub progress: MigrationProgress,
    to_epoch: u64,
    pub(super) error: String,
    /// On the source, once it has connected.
    copy: Option<LiveCopy>,
}

/// How far a transfer is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) total_bytes: u64,
    pub(crate) done_bytes: u64,
    pub(crate) elapsed_us: u64,
    /// The failure that will end it.
    pub(crate) fault: Option<MigrationFault>,
}

impl Progress {
    pub(crate) fn new(total_bytes: u64, fault: Option<MigrationFault>) -> Self {
        Self { total_bytes, done_bytes: 0, elapsed_us: 0, fault }
    }

    /// The bytes until it completes or fails.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        let end = match self.fault {
            None | Some(MigrationFault::NoConvergence { .. }) => self.total_bytes,
            Some(_) => self.total_bytes / 2,
        };
        end.saturating_sub(self.done_bytes)
    }
}

#[derive(Clone, Debug)]
struct LiveCopy {
    progress: Progress,
    /// The uid of each copied volume on the destination, the bytes to send, and those in its base.
    disks: Vec<(String, u64, u64)>,
    /// The virtual size of those volumes.
    disk_bytes_total: u64,
    memory_bytes: u64,
    resident_bytes: u64,
    stop_reason: &'static str,
}

impl LiveCopy {
    fn reused_bytes(&self) -> u64 {
        self.disks.iter().map(|(.., reused)| reused).sum()
    }
}

impl Migration {
    pub(super) fn new(id: &str, role: MigrationRole, to_epoch: u64) -> Self {
        let progress = match role {
            MigrationRole::Destination => MigrationProgress::Listening,
            _ => MigrationProgress::Copying,
        };
        Self { id: id.into(), role, progress, to_epoch, error: String::new(), copy: None }
    }

    pub(super) fn report(&self, compressed_percent: u64) -> Option<MigrationReport> {
        let copy = self.copy.as_ref()?;
        let Progress { total_bytes, done_bytes, elapsed_us, .. } = copy.progress;
        let data_bytes = total_bytes - copy.resident_bytes;
        let disk_bytes_sent = done_bytes.min(data_bytes);
        let memory_sent = done_bytes - disk_bytes_sent;
        let disk_scanned = scale(copy.disk_bytes_total, disk_bytes_sent, data_bytes);
        let memory_scanned = scale(copy.memory_bytes, memory_sent, copy.resident_bytes);
        let is_handed_over =
            matches!(self.progress, MigrationProgress::HandedOver | MigrationProgress::Succeeded);
        let pause_us = if is_handed_over { PAUSE_US } else { 0 };
        let bytes_sent = scale(done_bytes, compressed_percent, 100);
        Some(MigrationReport {
            rounds: match copy.stop_reason {
                "ROUNDS" => 30,
                _ if is_handed_over => 3,
                _ => u32::from(disk_bytes_sent == data_bytes),
            },
            memory_bytes: copy.memory_bytes,
            bytes_sent,
            compression_saved_bytes: done_bytes - bytes_sent,
            disk_reused_bytes: scale(copy.reused_bytes(), disk_bytes_sent, data_bytes),
            zero_pages: memory_scanned.saturating_sub(memory_sent) / PAGE_BYTES,
            pages_sent: memory_sent.div_ceil(PAGE_BYTES),
            rate_bytes_per_second: if elapsed_us == 0 {
                0
            } else {
                scale(done_bytes, 1_000_000, elapsed_us)
            },
            total_us: elapsed_us + pause_us,
            pause_us,
            pause_memory_us: pause_us,
            remaining_bytes: copy.memory_bytes - memory_scanned,
            stop_reason: if is_handed_over { "CONVERGED" } else { copy.stop_reason }.into(),
            disk_bytes_total: copy.disk_bytes_total,
            disk_bytes_sent,
            disk_zero_bytes: disk_scanned.saturating_sub(disk_bytes_sent),
            disk_rounds: u32::from(!copy.disks.is_empty()),
            disk_remaining_bytes: copy.disk_bytes_total - disk_scanned,
            ..MigrationReport::default()
        })
    }
}

/// `value * part / whole`. All of an empty whole is done.
pub(super) fn scale(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(part)).checked_div(whole.into());
    scaled.map_or(value, |scaled| scaled as u64)
}

impl Vmm {
    /// Whether it is the source of a migration that has neither failed nor been handed over.
    pub fn is_sending(&self) -> bool {
        self.migration.as_ref().is_some_and(|one| {
            one.role == MigrationRole::Source && one.progress == MigrationProgress::Copying
        })
    }
}

impl Node {
    fn migration(&mut self, uid: &str) -> Option<&mut Migration> {
        self.vmms.get_mut(uid)?.migration.as_mut()
    }

    /// The uids of the domains that the node is sending, with their instructions. A migration that
    /// the controller has withdrawn has no destination any more.
    pub(crate) fn outgoing(&self) -> Vec<(String, Outgoing)> {
        let sending = self.vmms.iter().filter(|(_, vmm)| vmm.is_sending());
        let outgoing = |uid: &String| self.desired.domains.get(uid)?.outgoing.clone();
        sending.map(|(uid, _)| (uid.clone(), outgoing(uid).unwrap_or_default())).collect()
    }

    /// Whether a VMM here is the destination of this migration.
    pub fn awaits(&self, uid: &str, migration: &str) -> bool {
        let current = self.vmms.get(uid).and_then(|vmm| vmm.migration.as_ref());
        current.is_some_and(|one| one.id == migration && one.role == MigrationRole::Destination)
    }

    pub(crate) fn live_progress(&self, uid: &str) -> Option<Progress> {
        Some(self.vmms.get(uid)?.migration.as_ref()?.copy.as_ref()?.progress)
    }

    /// The changed bytes that the migration has yet to find by comparing disks with their bases.
    pub(crate) fn bytes_to_find(&self, uid: &str) -> u64 {
        let copy = self.vmms.get(uid).and_then(|vmm| vmm.migration.as_ref()?.copy.as_ref());
        copy.map_or(0, |copy| {
            bases::changed_bytes(copy.reused_bytes()).saturating_sub(copy.progress.done_bytes)
        })
    }

    /// The uids here and on the destination of the volumes that both nodes do not share.
    fn copied_disks(&self, destination: &Self, uid: &str) -> Vec<(String, String)> {
        let (Some(from), Some(to)) = (self.vmms.get(uid), destination.vmms.get(uid)) else {
            return Vec::new();
        };
        let is_shared = |uid: &String| {
            let has = |pool: &&super::Pool| pool.contents.lock().volumes.by_uid.contains_key(uid);
            let pools = self.pools.values().find(has).zip(destination.pools.values().find(has));
            pools.is_some_and(|(one, other)| Arc::ptr_eq(&one.contents, &other.contents))
        };
        let pairs =
            from.disks.iter().zip(&to.disks).filter(|(from, to)| from != to || !is_shared(from));
        pairs.map(|(from, to)| (from.clone(), to.clone())).collect()
    }

    pub(crate) fn begin_copy(
        &mut self,
        destination: &Self,
        uid: &str,
        fault: Option<MigrationFault>,
    ) {
        let (mut disks, mut disk_bytes_total) = (Vec::new(), 0);
        for (from, to) in self.copied_disks(destination, uid) {
            let volume = self.volume(&from).unwrap_or_default();
            disk_bytes_total += volume.size_bytes;
            let base_bytes = destination.volume(&to).map_or(0, |copy| copy.base_bytes);
            let reused = bases::reused_bytes(base_bytes, volume.allocated_bytes);
            disks.push((to, volume.allocated_bytes - reused, reused));
        }
        let spec = self.desired.domains.get(uid).and_then(|one| one.spec.as_ref());
        let memory_bytes = spec.map_or(0, |spec| spec.memory_bytes);
        let resident_bytes =
            self.vmms.get(uid).map_or(0, |vmm| vmm.load.resident_bytes).max(PAGE_BYTES);
        let data_bytes: u64 = disks.iter().map(|(_, bytes, _)| bytes).sum();
        let progress = Progress::new(data_bytes + resident_bytes, fault);
        if let Some(migration) = self.migration(uid) {
            migration.copy = Some(LiveCopy {
                progress,
                disks,
                disk_bytes_total,
                memory_bytes,
                resident_bytes,
                stop_reason: "",
            });
        }
        self.mark_changed(uid);
    }

    /// Sends more of the guest's disks and memory, which fills the destination's pools.
    pub(crate) fn copy_guest(
        &mut self,
        destination: &Self,
        uid: &str,
        bytes: u64,
        elapsed_us: u64,
    ) -> Option<Progress> {
        self.mark_changed(uid);
        let copy = self.migration(uid)?.copy.as_mut()?;
        copy.progress.done_bytes += bytes;
        copy.progress.elapsed_us += elapsed_us;
        let mut left = copy.progress.done_bytes;
        for (volume, data_bytes, reused) in &copy.disks {
            destination.update_volume(volume, |volume| {
                volume.allocated_bytes = reused + left.min(*data_bytes)
            });
            left = left.saturating_sub(*data_bytes);
        }
        Some(copy.progress)
    }

    /// Whether a local pool of the domain's disks has no free byte. A VMM ignores the thresholds.
    pub(crate) fn has_no_space_for(&self, uid: &str) -> bool {
        let is_exhausted = |disk: &AssignedDisk| {
            self.pools.get(&disk.pool).is_some_and(|pool| {
                (disk.copied || !pool.is_shared())
                    && self.pool_used_bytes(&disk.pool) == pool.spec.size_bytes
            })
        };
        self.desired.domains.get(uid).is_some_and(|one| one.disks.iter().any(is_exhausted))
    }

    /// Sets the stage of the domain's migration.
    pub fn set_progress(&mut self, uid: &str, progress: MigrationProgress) {
        if let Some(migration) = self.migration(uid) {
            migration.progress = progress;
        }
    }

    /// Fails a migration before its handover. The source keeps the guest. The destination is not
    /// notified, and keeps waiting.
    pub fn fail_migration(&mut self, uid: &str, error: &str) {
        if let Some(migration) = self.migration(uid) {
            (migration.progress, migration.error) = (MigrationProgress::Failed, error.into());
        }
    }

    /// Fails a migration that has reached a limit.
    pub(crate) fn give_up(&mut self, uid: &str, stop_reason: &'static str, limit: &str) {
        if let Some(copy) = self.migration(uid).and_then(|migration| migration.copy.as_mut()) {
            copy.stop_reason = stop_reason;
        }
        let error = format!(
            "the migration did not converge within {limit}: the guest writes faster than it is \
             copied; raise the limit or the downtime target"
        );
        self.fail_migration(uid, &error);
    }

    /// Sends the guest's state, which makes the destination READY.
    pub fn send_state(&self, destination: &mut Self, uid: &str) {
        if let (Some(from), Some(to)) = (self.vmms.get(uid), destination.vmms.get_mut(uid)) {
            (to.guest_boot, to.load.booted_ms) = (from.guest_boot, from.load.booted_ms);
        }
        destination.set_progress(uid, MigrationProgress::Ready);
    }

    /// The point of no return: the disks are identical, and the source records the handover.
    pub fn hand_over(&mut self, destination: &Self, uid: &str) {
        for (from, to) in self.copied_disks(destination, uid) {
            let Some(data) = self.volume(&from) else { continue };
            destination.update_volume(&to, |volume| {
                *volume =
                    super::Volume { size_bytes: volume.size_bytes, base_bytes: 0, ..data.clone() };
            });
        }
        let (Some(vmm), Some(record)) = (self.vmms.get_mut(uid), self.records.get_mut(uid)) else {
            return;
        };
        let Some(migration) = &mut vmm.migration else { return };
        (vmm.state, migration.progress) = (VmmState::HandedOver, MigrationProgress::HandedOver);
        record.handover = Some((migration.id.clone(), migration.to_epoch));
    }

    /// Resumes the guest on the destination, unless it is running already.
    pub fn commit(&mut self, uid: &str) {
        self.set_progress(uid, MigrationProgress::Succeeded);
        let (Some(vmm), Some(record)) = (self.vmms.get_mut(uid), self.records.get(uid)) else {
            return;
        };
        if vmm.state == VmmState::Incoming {
            vmm.state = VmmState::Running;
            self.started.push((record.name.clone(), uid.into()));
        }
    }
}
