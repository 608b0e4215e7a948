//! The source of a live migration. [`SourceMachine`] decides what happens next; this module carries
//! it out with the machine, the network and the disks.
//!
//! The main migration thread (the *mover*) reads the data and sends part of it on the first
//! connection. `senders` has the threads of the additional connections, and `disks` tracks the
//! blocks that remain to be sent. `compare` and `compression` reduce the data, and `rate` paces it.

mod compare;
mod compression;
mod disks;
mod rate;
mod senders;

use std::collections::VecDeque;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedMigration};
use drover_proto::v1::{MigrationPhase, MigrationReport};
use drover_vmm_api::sockets::CONNECT_TIMEOUT;

use super::blocks::{BlockBatch, DiskPass};
use super::handover::{Handover, PreparedHandover, remove_handover};
use super::link::{IncomingMessage, Link, protocol_error};
use super::low_priority::LowPriorityGuard;
use super::pages::{self, Batches};
use super::policy::{self, CopyProgress, Decision, DiskDecision, StopReason};
use super::source_machine::{SourceAction, SourceEvent, SourceMachine, SourceState};
use super::wire::{self, CONNECTIONS_MAX, Extensions, Hello, Join, MessageKind, TransferTotals};
use super::{
    IDLE_TIMEOUT, MigrationError, MigrationLimits, Observer, READY_TIMEOUT, RUNNING_TIMEOUT,
    SourceControl,
};
use super::{encryption, keepalive};
use crate::memory::{DirtyPages, PAGE_BYTES};
use crate::migratable::{MigratableVm, Shape};
use crate::state;
use compare::Comparisons;
use compression::{Compression, LinkCompressor};
use disks::SourceDisks;
use rate::{Brakes, RateState};
use senders::{BufferPool, DataMessage, Senders};

/// Interval between reports in which only the counters change.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Longest sleep while the bandwidth limit delays the copy.
const PACE_MAX: Duration = Duration::from_millis(100);
/// The dirty log is cleared for this much memory at a time, just before it is sent. Each clearing
/// interrupts the vCPUs.
const CLEARED_BYTES: u64 = 16 << 20;
/// The source requests an acknowledgement after this many disk bytes. One may be outstanding, so
/// the destination lags by at most twice this amount. Without this bound, the acknowledgement at
/// the end of a round could time out: the destination's disk may be slower than the network, and a
/// short message can cover many zeros.
const ROUND_BYTES: u64 = 16 << 20;
/// After a round of at most this duration the pause is near, and the machine prepares for it.
const SHORT_ROUND: Duration = Duration::from_millis(500);
/// The longest silence of an agent that updates a replica. It may have restarted.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(30);
const NOT_CONNECTED: MigrationError = MigrationError::Internal("no connection to the destination");

/// The parameters of a source.
#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// The migration's id, unique in the cluster.
    pub migration_id: String,
    /// The token that the destination expects.
    pub token: String,
    /// The destination's address, host:port.
    pub address: String,
    /// The epoch under which the destination will run the domain.
    pub to_epoch: u64,
    /// The bounds of the migration.
    pub limits: MigrationLimits,
    /// Maximum number of connections. The destination may accept fewer. See
    /// [`drover_vmm_api::sockets::connections`].
    pub connections: u16,
    /// The optional messages that it offers.
    pub extensions: Extensions,
    /// Whether long runs of pages may be sent without a copy. Encryption rules that out anyway.
    pub uses_sendfile: bool,
    /// The directory for `handover.json`.
    pub state_dir: PathBuf,
    /// The shape of the machine.
    pub shape: Shape,
}

/// The outcome of a migration on the source.
#[derive(Debug)]
pub enum SourceOutcome {
    /// The destination runs the guest. The machine here stays paused permanently.
    Succeeded,
    /// The guest runs here as if nothing had happened.
    Failed(MigrationError),
    /// The guest should run here, but could not be resumed: the machine is lost. The destination
    /// does not run the guest either.
    Broken(MigrationError),
    /// The guest was handed over, and the destination has not confirmed that it runs. The machine
    /// here stays paused until the controller has decided ([`remove_handover`], then resume).
    HandedOver(MigrationError),
}

/// Migrates a machine to the destination and blocks until the migration ends. The outcome gives the
/// machine's resulting state.
///
/// `sockets` holds one connected socket per configured connection, in connection order. If it is
/// empty, this function connects by itself.
pub fn run(
    vm: &mut dyn MigratableVm,
    config: &SourceConfig,
    sockets: Vec<TcpStream>,
    control: &SourceControl,
    observer: Observer<'_>,
) -> SourceOutcome {
    let (disks, compression) = (SourceDisks::new(vm), Arc::default());
    let mut session = SourceSession {
        vm,
        disks,
        config,
        sockets: sockets.into(),
        control,
        observer,
        link: None,
        connections: 1,
        extensions: Extensions::default(),
        comparisons: None,
        compressor: LinkCompressor::new(&compression),
        compression,
        rate: RateState::new(),
        senders: None,
        held: None,
        buffers: BufferPool::default(),
        unacknowledged: 0,
        pending_round: None,
        report: MigrationReport {
            memory_bytes: config.shape.memory_bytes,
            disk_bytes_total: config.shape.disk_bytes(),
            phase: MigrationPhase::Copying as i32,
            ..Default::default()
        },
        reported: None,
        started: Instant::now(),
        totals: CopyTotals::default(),
        dirty: None,
        logging: false,
        pause: None,
        brakes: Brakes::default(),
        priority: LowPriorityGuard::inactive(),
        error: None,
        broken: false,
    };
    let outcome = session.run();
    control.pacing.forget_sockets();
    outcome
}

struct SourceSession<'a, 'o> {
    vm: &'a mut dyn MigratableVm,
    disks: SourceDisks,
    config: &'a SourceConfig,
    control: &'a SourceControl,
    observer: Observer<'o>,
    /// Established connections that are not in use yet.
    sockets: VecDeque<TcpStream>,
    /// The first connection: all control messages, and its share of the data.
    link: Option<Link>,
    /// How many connections the destination accepts.
    connections: u16,
    /// Those that both sides have.
    extensions: Extensions,
    /// Set if the destination answers COMPARE.
    comparisons: Option<Comparisons>,
    compression: Arc<Compression>,
    /// For the first connection.
    compressor: LinkCompressor,
    rate: RateState,
    /// The additional connections, if any.
    senders: Option<Senders>,
    /// A message that was not passed to a sender yet. The last one of a pass is sent by the mover.
    held: Option<DataMessage>,
    buffers: BufferPool,
    /// Disk bytes sent since the last acknowledgement request.
    unacknowledged: u64,
    /// The last ROUND, while its acknowledgement is outstanding.
    pending_round: Option<Vec<u8>>,
    report: MigrationReport,
    reported: Option<Instant>,
    started: Instant,
    totals: CopyTotals,
    /// The pages that the next pass sends; `None` before the first.
    dirty: Option<DirtyPages>,
    /// Dirty page logging is enabled.
    logging: bool,
    pause: Option<Pause>,
    brakes: Brakes,
    priority: LowPriorityGuard,
    error: Option<MigrationError>,
    /// The guest could not be resumed.
    broken: bool,
}

/// Totals of all rounds so far.
#[derive(Default)]
struct CopyTotals {
    /// Passes over disks and memory.
    passes: u32,
    /// Passes over memory.
    memory_passes: u32,
    sent: TransferTotals,
    /// The length of the messages before compression, by which rates and limits are measured.
    bytes: u64,
    remaining_before: Option<u64>,
    /// Bytes per second, measured over the last round.
    rate: u64,
    /// The fastest read of the dirty log, which the pause repeats.
    log_time: Option<Duration>,
}

/// State kept while the guest is paused.
struct Pause {
    start: Instant,
    /// When the last timed phase ended.
    lap: Instant,
    prepared: PreparedHandover,
    image: Vec<u8>,
    last: DirtyPages,
    /// Time for saving the state.
    save_us: u64,
    /// Bytes of the last pass.
    last_bytes: u64,
    /// Time for writing `handover.json`.
    handover_us: u64,
}

impl Pause {
    /// Microseconds since the previous call, so that the phases add up to the total downtime.
    fn lap_us(&mut self) -> u64 {
        let now = Instant::now();
        let lap = now - std::mem::replace(&mut self.lap, now);
        lap.as_micros() as u64
    }
}

/// The state machine, and the switch-over.
impl SourceSession<'_, '_> {
    fn run(&mut self) -> SourceOutcome {
        let mut machine = SourceMachine::new();
        let mut event = SourceEvent::Start;
        loop {
            let action = match machine.step(event) {
                Ok(action) => action,
                Err(illegal) => unreachable!("{illegal}"),
            };
            self.report(machine.state(), true);
            if action == SourceAction::Finish {
                return self.finish(machine.state());
            }
            event = match self.perform(action) {
                Ok(event) => event,
                Err(error) => {
                    self.record_error(error);
                    SourceEvent::Failed
                }
            };
        }
    }

    fn perform(&mut self, action: SourceAction) -> Result<SourceEvent, MigrationError> {
        Ok(match action {
            SourceAction::Connect => {
                self.link = Some(self.connect()?);
                SourceEvent::Connected
            }
            SourceAction::Greet => {
                let hello = Hello {
                    migration_id: self.config.migration_id.clone(),
                    token: self.config.token.clone(),
                    to_epoch: self.config.to_epoch,
                    shape: self.config.shape.clone(),
                };
                let offered = self.config.connections.clamp(1, CONNECTIONS_MAX);
                self.link()?.send_with(MessageKind::Hello, &hello.encode(), offered)?;
                let welcome = self.link()?.expect_message(MessageKind::Welcome, IDLE_TIMEOUT)?;
                self.disks.set_zeroed(&welcome.payload).map_err(protocol_error)?;
                self.connections = welcome.argument.clamp(1, offered);
                SourceEvent::Welcomed
            }
            SourceAction::Join => {
                self.join()?;
                self.negotiate()?;
                self.priority = LowPriorityGuard::begin();
                SourceEvent::Joined
            }
            SourceAction::CopyDisks => self.copy_disks()?,
            SourceAction::CopyRound => self.copy_memory()?,
            SourceAction::Stop => self.pause_guest()?,
            SourceAction::SendLast => self.send_last()?,
            SourceAction::AwaitReady => {
                let start = self.pause()?.start;
                self.await_round_ack(READY_TIMEOUT.saturating_sub(start.elapsed()))?;
                self.receive(MessageKind::Ready, READY_TIMEOUT.saturating_sub(start.elapsed()))?;
                self.report.pause_state_us += self.pause()?.lap_us();
                SourceEvent::ReadyReceived
            }
            SourceAction::WriteHandover => self.write_handover()?,
            SourceAction::ReleaseDisks => {
                self.disks.close()?;
                SourceEvent::DisksReleased
            }
            SourceAction::Commit => {
                self.link()?.send(MessageKind::Commit, &[])?;
                self.link()?.expect(MessageKind::Running, RUNNING_TIMEOUT)?;
                self.report.pause_commit_us += self.pause()?.lap_us();
                SourceEvent::RunningReceived
            }
            SourceAction::Resume => {
                if let Err(error) = self.vm.resume() {
                    self.broken = true;
                    self.record_error(error.into());
                } else {
                    // The destination may have announced the guest's addresses at its port.
                    self.vm.announce();
                }
                SourceEvent::Resumed
            }
            SourceAction::LockDisks => {
                unreachable!("after the hand-over the supervisor has the machine")
            }
            SourceAction::Finish => unreachable!("`run` handles it"),
        })
    }

    /// Pauses the guest and saves its state.
    fn pause_guest(&mut self) -> Result<SourceEvent, MigrationError> {
        let handover = Handover {
            migration_id: self.config.migration_id.clone(),
            to_epoch: self.config.to_epoch,
        };
        let prepared =
            handover.prepare(&self.config.state_dir).map_err(MigrationError::Handover)?;
        self.vm.prepare_pause();
        let rest = self.dirty.take().unwrap_or_else(|| DirtyPages::none(self.vm.memory()));
        let start = Instant::now();
        let pause = self.pause.insert(Pause {
            start,
            lap: start,
            prepared,
            image: Vec::new(),
            last: rest,
            save_us: 0,
            last_bytes: 0,
            handover_us: 0,
        });
        self.vm.pause()?;
        self.vm.slow_down(0);
        self.report.pause_stop_us = pause.lap_us();
        // On PAUSED the destination starts receiving the guest's frames and timing the downtime, by
        // which it advances the guest's clocks. The state must therefore be saved immediately.
        self.link()?.send(MessageKind::Paused, &[])?;
        let image = state::encode(&self.vm.save_state()?)?;
        let saved_us = self.pause()?.lap_us();
        self.report.pause_state_us = saved_us;
        // No disk request is in flight any more, so that all written blocks are recorded.
        self.disks.collect_written();
        self.disks.sync_shared()?;
        // After the state was saved, which may have written memory.
        let written = self.vm.take_dirty()?;
        let pause = self.pause()?;
        pause.image = image;
        pause.save_us = saved_us;
        pause.last.merge(&written);
        Ok(SourceEvent::Stopped)
    }

    fn send_last(&mut self) -> Result<SourceEvent, MigrationError> {
        let none = DirtyPages::none(self.vm.memory());
        let last = std::mem::replace(&mut self.pause()?.last, none);
        let before = self.totals.bytes;
        self.send_disks(SourceState::Sending)?;
        self.send_pages(&last, false)?;
        self.flush()?;
        self.pause()?.last_bytes = self.totals.bytes - before;
        self.report.rounds = self.totals.memory_passes + 1;
        self.report.pause_memory_us = self.pause()?.lap_us();
        let mut payload = self.totals.sent.encode().to_vec();
        payload.append(&mut self.pause()?.image);
        self.link()?.send(MessageKind::State, &payload)?;
        self.totals.bytes += payload.len() as u64;
        Ok(SourceEvent::LastSent)
    }

    fn write_handover(&mut self) -> Result<SourceEvent, MigrationError> {
        if !self.control.close() {
            return Err(MigrationError::Cancelled);
        }
        let pause = self.pause()?;
        let Err(error) = pause.prepared.commit() else {
            let handover_us = pause.lap_us();
            pause.handover_us = handover_us;
            self.report.pause_commit_us = handover_us;
            return Ok(SourceEvent::HandoverWritten);
        };
        self.record_error(MigrationError::Handover(error));
        match remove_handover(&self.config.state_dir) {
            Ok(()) => Ok(SourceEvent::HandoverWithdrawn),
            Err(error) => {
                tracing::error!(
                    %error,
                    "handover.json may be on disk and cannot be removed: the guest stays paused"
                );
                Ok(SourceEvent::HandoverUnclear)
            }
        }
    }

    fn finish(&mut self, state: SourceState) -> SourceOutcome {
        self.disks.stop_tracking();
        match state {
            SourceState::Succeeded => {
                let report = &self.report;
                tracing::info!(
                    total_us = report.total_us,
                    pause_us = report.pause_us,
                    stop_us = report.pause_stop_us,
                    memory_us = report.pause_memory_us,
                    state_us = report.pause_state_us,
                    save_us = self.pause.as_ref().map_or(0, |pause| pause.save_us),
                    commit_us = report.pause_commit_us,
                    handover_us = self.pause.as_ref().map_or(0, |pause| pause.handover_us),
                    rounds = report.rounds,
                    last_bytes = self.pause.as_ref().map_or(0, |pause| pause.last_bytes),
                    "migration complete: the guest is running on the destination"
                );
                return SourceOutcome::Succeeded;
            }
            SourceState::HandedOver => return SourceOutcome::HandedOver(self.take_error()),
            _ => {}
        }
        self.vm.slow_down(0);
        // The guest runs here again, and is not delayed by what follows.
        if let Some(link) = &mut self.link {
            let reason = self.error.as_ref().map_or_else(String::new, ToString::to_string);
            // Fails when the connection is broken.
            let _ = link.send(MessageKind::Abort, &wire::encode_reason(&reason));
            link.close();
        }
        self.senders = None;
        if self.logging
            && let Err(error) = self.vm.stop_dirty_log()
        {
            tracing::warn!(
                %error,
                "cannot stop dirty page logging: guest performance is reduced"
            );
        }
        if self.pause.is_some()
            && let Err(error) = remove_handover(&self.config.state_dir)
        {
            tracing::warn!(%error, "handover.json.prepared cannot be removed");
        }
        let error = self.take_error();
        if self.broken { SourceOutcome::Broken(error) } else { SourceOutcome::Failed(error) }
    }

    fn link(&mut self) -> Result<&mut Link, MigrationError> {
        self.link.as_mut().ok_or(NOT_CONNECTED)
    }

    fn pause(&mut self) -> Result<&mut Pause, MigrationError> {
        self.pause.as_mut().ok_or(MigrationError::Internal("no pause in progress"))
    }

    /// Records the first error. For a broken connection the reason that the destination has sent is
    /// used, if there is one.
    fn record_error(&mut self, error: MigrationError) {
        let error = match error {
            MigrationError::Link { .. } if self.control.is_cancelled() => MigrationError::Cancelled,
            MigrationError::Link { .. } => {
                self.link.as_mut().and_then(Link::abort_reason).unwrap_or(error)
            }
            error => error,
        };
        tracing::warn!(%error, "the outgoing migration failed");
        self.error.get_or_insert(error);
    }

    fn take_error(&mut self) -> MigrationError {
        self.error.take().unwrap_or(MigrationError::Cancelled)
    }
}

/// Passes over disks and memory.
impl SourceSession<'_, '_> {
    /// One pass over the disks alone: over all allocated blocks, or over those written since the
    /// last pass.
    fn copy_disks(&mut self) -> Result<SourceEvent, MigrationError> {
        if !self.disks.has_local() {
            return Ok(SourceEvent::DisksCopied);
        }
        self.await_replica()?;
        let began = Instant::now();
        self.begin_round();
        self.send_disks(SourceState::CopyingDisks)?;
        self.end_pass(began)?;
        let remaining = self.disks.collect_written();
        let remaining_before = self.disks.remaining_before.replace(remaining);
        let progress = self.progress(remaining, remaining_before);
        self.report.remaining_bytes = remaining;
        self.report.disk_remaining_bytes = remaining;
        tracing::debug!(?progress, "finished a disk pre-copy round");
        match policy::decide_disks(&progress, &self.config.limits) {
            DiskDecision::Copy => Ok(SourceEvent::RoundDone),
            DiskDecision::Memory => Ok(SourceEvent::DisksCopied),
            DiskDecision::GiveUp(reason) => Err(self.give_up(reason, &progress)),
        }
    }

    /// Before the first pass, waits while the agents update the destination's volumes from a
    /// replica. A timeout is an error, because a late update would race with this VMM's copy.
    fn await_replica(&mut self) -> Result<(), MigrationError> {
        if self.disks.replicated(&self.control.take_replicated_disks()).next().is_none() {
            return Ok(());
        }
        let (before, mut updated) = (self.totals.bytes, Instant::now());
        while updated.elapsed() < REPLICA_TIMEOUT {
            self.check_limits()?;
            if let Some(progress) = self.control.take_replica_progress() {
                updated = Instant::now();
                self.report.disk_bytes_sent = progress.sent_bytes;
                self.totals.bytes = before.saturating_add(progress.sent_bytes);
                self.report(SourceState::CopyingDisks, true);
                if progress.finished {
                    self.disks
                        .replicated(&progress.copied_disks)
                        .for_each(|it| it.is_copied = true);
                    return Ok(());
                }
            }
            keepalive::send_if_idle(self.link()?)?;
            self.control.wait(PACE_MAX);
        }
        Err(MigrationError::Replica)
    }

    /// One pass over memory, and over the blocks that were written meanwhile.
    fn copy_memory(&mut self) -> Result<SourceEvent, MigrationError> {
        let first = self.dirty.is_none();
        let pages = match self.dirty.take() {
            Some(pages) => pages,
            None => {
                self.logging = true;
                let present = self.with_keepalives(|vm, _| {
                    // Log before scanning for holes, so that no later write is missed.
                    vm.start_dirty_log()?;
                    Ok(DirtyPages::present(vm.memory()))
                })?;
                let all = self.config.shape.memory_bytes / PAGE_BYTES;
                self.report.zero_pages += all.saturating_sub(present.count());
                present
            }
        };
        let began = Instant::now();
        self.begin_round();
        self.send_disks(SourceState::Copying)?;
        self.report.remaining_bytes = pages.bytes();
        for part in pages.parts(CLEARED_BYTES) {
            if first {
                pages::read_ahead(self.vm.memory(), &part);
            }
            self.vm.clear_dirty(&part)?;
            self.send_pages(&part, first)?;
        }
        self.totals.memory_passes += 1;
        self.report.rounds = self.totals.memory_passes;
        self.end_pass(began)?;
        if began.elapsed() <= SHORT_ROUND {
            self.vm.prepare_pause();
        }
        if first {
            // From now on the copy races the guest's writes, and the measured rate must match the
            // rate during the downtime.
            self.priority.end();
            if let Some(senders) = &self.senders {
                senders.end_low_priority();
            }
            self.rehearse()?;
        }
        let (dirty, log_time) = self.with_keepalives(|vm, disks| {
            // Leaves little to sync in the pause. It comes first because the guest dirties more
            // memory during a slow sync.
            disks.sync_shared()?;
            let began = Instant::now();
            Ok((vm.take_dirty()?, began.elapsed()))
        })?;
        self.totals.log_time = Some(self.totals.log_time.unwrap_or(log_time).min(log_time));
        let disk_bytes = self.disks.collect_written();
        let remaining = dirty.bytes() + disk_bytes;
        let remaining_before = self.totals.remaining_before.replace(remaining);
        let progress = self.progress(remaining, remaining_before);
        self.report.remaining_bytes = remaining;
        self.report.disk_remaining_bytes = disk_bytes;
        self.dirty = Some(dirty);
        tracing::debug!(?progress, "finished a memory pre-copy round");
        match policy::decide(&progress, &self.config.limits) {
            Decision::Copy => {
                self.apply_brakes(&progress, disk_bytes);
                Ok(SourceEvent::RoundDone)
            }
            Decision::SwitchOver(reason) => {
                self.report.stop_reason = reason.name().to_owned();
                Ok(SourceEvent::Converged)
            }
            Decision::GiveUp(reason) => Err(self.give_up(reason, &progress)),
        }
    }

    fn progress(&self, remaining: u64, remaining_before: Option<u64>) -> CopyProgress {
        CopyProgress {
            rounds: self.totals.passes - self.rate.waiting_rounds,
            remaining,
            remaining_before,
            sent: self.totals.bytes,
            elapsed: self.started.elapsed(),
            rate: self.totals.rate,
            log_time: self.totals.log_time.unwrap_or_default(),
        }
    }

    /// The error of a copy that has reached a limit.
    fn give_up(&mut self, reason: StopReason, progress: &CopyProgress) -> MigrationError {
        self.report.stop_reason = reason.name().to_owned();
        let limits = &self.config.limits;
        let left = progress.remaining >> 10;
        let rate = progress.rate >> 10;
        let limit = match reason {
            StopReason::Rounds => format!("{} rounds (limits.rounds_max)", limits.rounds_max),
            StopReason::Bytes => format!("{} bytes (limits.bytes_max)", limits.bytes_max),
            StopReason::Time | StopReason::Converged => {
                format!("{:?} (limits.total_time)", limits.total_time)
            }
        };
        MigrationError::Limits(format!(
            "the migration did not converge within {limit}: the guest writes faster than \
             it is copied; {left} KiB remain at {rate} KiB/s, with a downtime target of \
             {:?}; raise the limit or the downtime target",
            limits.downtime
        ))
    }

    /// Makes the destination restore a state while the guest still runs here, so that errors and
    /// one-time costs occur before the downtime.
    fn rehearse(&mut self) -> Result<(), MigrationError> {
        let Some(state) = self.vm.rehearsal_state()? else { return Ok(()) };
        let image = state::encode(&state)?;
        self.link()?.send(MessageKind::Rehearsal, &image)?;
        self.totals.bytes += image.len() as u64;
        self.receive(MessageKind::Rehearsed, IDLE_TIMEOUT)?;
        Ok(())
    }

    /// Sends the blocks of the next pass over the disks. `state` is for the report.
    fn send_disks(&mut self, state: SourceState) -> Result<(), MigrationError> {
        if !self.disks.has_local() {
            return Ok(());
        }
        let (first, disks, blocks) = self.disks.begin_pass();
        let mut blocks = blocks.into_iter();
        let passes: Vec<DiskPass<'_>> = disks
            .iter()
            .filter(|disk| !(first && disk.is_copied))
            .map(|disk| match blocks.next() {
                Some(blocks) => DiskPass::blocks(&disk.volume, disk.number, blocks),
                None => DiskPass::all(&disk.volume, disk.number, disk.zeroed).clearing_marks(),
            })
            .collect();
        let mut left: u64 = passes.iter().map(DiskPass::left).sum();
        if left > 0 || first {
            self.report.disk_rounds += 1;
        }
        for mut pass in passes {
            loop {
                self.check_limits()?;
                let disk = pass.disk() as usize;
                if let Some(ranges) = self.control.take_allocation(&self.vm.disks()[disk].serial) {
                    pass.set_allocation(ranges);
                }
                let (before, mut buffer) = (pass.left(), self.buffers.take());
                let next = pass.next(&mut buffer);
                let Some(batch) = next.map_err(MigrationError::disk(disk, "reading the volume"))?
                else {
                    self.buffers.put(Some(buffer));
                    break;
                };
                left = left.saturating_sub(before.saturating_sub(pass.left()));
                self.report.disk_remaining_bytes = left;
                self.report.disk_zero_bytes += batch.zero_bytes;
                self.compare_or_send(&pass, batch, buffer)?;
                self.send_compared(&mut pass, compare::WINDOW_MAX)?;
                if self.pause.is_none() {
                    self.report.remaining_bytes = left;
                    self.report(state, false);
                }
            }
            self.send_compared(&mut pass, 0)?;
        }
        Ok(())
    }

    /// Sends a batch that was read into this buffer.
    fn send_blocks(&mut self, batch: BlockBatch, buffer: Vec<u8>) -> Result<(), MigrationError> {
        if batch.extents.is_empty() {
            self.buffers.put(Some(buffer));
        } else {
            let disk_bytes = batch.disk_bytes();
            self.report.disk_bytes_sent += batch.data_bytes as u64;
            self.send_data(DataMessage::blocks(batch, buffer))?;
            self.count_disk_bytes(disk_bytes)?;
        }
        if self.pause.is_none() { self.pace() } else { Ok(()) }
    }

    /// Sends these pages. `first`: none was sent before, so that zero pages are left out.
    fn send_pages(&mut self, pages: &DirtyPages, first: bool) -> Result<(), MigrationError> {
        let mut remaining =
            if self.pause.is_some() { pages.bytes() } else { self.report.remaining_bytes };
        let memory = self.vm.memory().clone();
        for batch in Batches::new(&memory, pages.ranges(), first) {
            if self.control.is_cancelled() {
                return Err(MigrationError::Cancelled);
            }
            let handled = batch.zero_pages * PAGE_BYTES + batch.data_bytes as u64;
            self.report.zero_pages += batch.zero_pages;
            if !batch.runs.is_empty() {
                self.report.pages_sent += batch.data_bytes as u64 / PAGE_BYTES;
                let pages = batch.runs.iter().map(|run| u64::from(run.pages)).sum();
                self.totals.sent.add(TransferTotals { pages, disk_bytes: 0 });
                self.send_data(DataMessage::pages(batch))?;
            }
            remaining = remaining.saturating_sub(handled);
            self.report.remaining_bytes = remaining;
            if self.pause.is_none() {
                self.pace()?;
                self.report(SourceState::Copying, false);
            }
        }
        Ok(())
    }

    /// Fails if the migration was cancelled or has timed out. Called between the messages of a disk
    /// round, which may take hours.
    fn check_limits(&mut self) -> Result<(), MigrationError> {
        if self.control.is_cancelled() {
            return Err(MigrationError::Cancelled);
        }
        if self.pause.is_none() && self.started.elapsed() >= self.config.limits.total_time {
            let progress = self.progress(self.report.disk_remaining_bytes, None);
            return Err(self.give_up(StopReason::Time, &progress));
        }
        Ok(())
    }

    /// Ends a round: waits until the destination has received it and synced its disks, then
    /// measures the rate. The next round must not start earlier, because its data could overtake
    /// older data on another connection.
    fn end_pass(&mut self, began: Instant) -> Result<(), MigrationError> {
        self.totals.passes += 1;
        self.request_round_ack()?;
        self.await_round_ack(IDLE_TIMEOUT)?;
        let sent = self.totals.bytes - self.rate.round_start;
        self.totals.rate = policy::rate_after(self.totals.rate, sent, began.elapsed());
        self.report.rate_bytes_per_second = self.totals.rate;
        Ok(())
    }
}

/// Messages over one connection or several.
impl SourceSession<'_, '_> {
    /// The next connection to the destination.
    fn connect(&mut self) -> Result<Link, MigrationError> {
        let mut link = match self.sockets.pop_front() {
            Some(socket) => Link::new(socket)?,
            None => {
                let wanted = || !self.control.is_cancelled();
                Link::connect(&self.config.address, CONNECT_TIMEOUT, wanted)?
            }
        };
        self.control.add_socket(link.handle()?);
        self.control.pacing.add_socket(link.handle()?);
        super::pacing::avoid_bbr(link.stream());
        encryption::as_source(&mut link, &self.config.token)?;
        link.uses_sendfile = self.config.uses_sendfile && !link.is_encrypted;
        Ok(link)
    }

    /// Opens the additional connections, each with its own thread.
    fn join(&mut self) -> Result<(), MigrationError> {
        if self.connections <= 1 {
            return Ok(());
        }
        let mut senders = Senders::new(self.vm.memory().clone(), Arc::clone(&self.compression))?;
        for index in 1..self.connections {
            let mut link = self.connect()?;
            let join = Join {
                migration_id: self.config.migration_id.clone(),
                token: self.config.token.clone(),
                index,
            };
            link.send(MessageKind::Join, &join.encode())?;
            link.expect(MessageKind::Joined, IDLE_TIMEOUT)?;
            senders.add(link)?;
        }
        self.senders = Some(senders);
        Ok(())
    }

    /// Agrees on the optional messages, with a ROUND that older destinations simply acknowledge.
    fn negotiate(&mut self) -> Result<(), MigrationError> {
        let offered = self.config.extensions;
        if offered == Extensions::default() {
            return Ok(());
        }
        let round = wire::encode_round(0, TransferTotals::default());
        self.link()?.send_with(MessageKind::Round, &round, offered.bits())?;
        let ack = self.next_message(IDLE_TIMEOUT)?.require(MessageKind::RoundAck)?;
        self.extensions = offered.common(ack.argument);
        self.compression.is_accepted.store(self.extensions.compress, Relaxed);
        self.comparisons = self.extensions.compare.then(Comparisons::new).transpose()?;
        Ok(())
    }

    /// Waits for a message on the first connection. Fails as soon as an additional connection
    /// fails.
    fn next_message(&mut self, time: Duration) -> Result<IncomingMessage, MigrationError> {
        let began = Instant::now();
        if let (Some(link), Some(senders)) = (&self.link, &self.senders) {
            link.wait_readable(senders.failure(), time)?;
        }
        self.link()?.receive(time.saturating_sub(began.elapsed()).max(PACE_MAX))
    }

    /// Handles the next message and returns its kind. It must be `expected`, or one of those that may
    /// arrive at any time.
    fn receive_notice(
        &mut self,
        expected: MessageKind,
        time: Duration,
    ) -> Result<MessageKind, MigrationError> {
        let message = self.next_message(time)?;
        let invalid = |what: &str| MigrationError::Protocol(what.into());
        let kind = message.kind;
        match (kind, &mut self.comparisons) {
            (MessageKind::Compared, Some(comparisons)) => {
                comparisons.add_reply(&message.payload)?
            }
            (MessageKind::Rate, _) => {
                let bytes = message.payload.try_into().map_err(|_| invalid("RATE is too short"))?;
                self.rate.destination = u64::from_le_bytes(bytes);
            }
            (MessageKind::RoundAck, _) => {
                if self.pending_round.take() != Some(message.payload) {
                    return Err(invalid("ROUND_ACK does not repeat the values of ROUND"));
                }
            }
            _ => drop(message.require(expected)?),
        }
        Ok(kind)
    }

    /// Waits at most `time` for a message of this kind.
    fn receive(&mut self, kind: MessageKind, time: Duration) -> Result<(), MigrationError> {
        let began = Instant::now();
        while self.receive_notice(kind, time.saturating_sub(began.elapsed()))? != kind {}
        Ok(())
    }

    /// Sends a message with data on whichever connection is free first.
    fn send_data(&mut self, message: DataMessage) -> Result<(), MigrationError> {
        self.totals.bytes += message.bytes();
        let Some(senders) = &self.senders else { return self.send_here(message) };
        // One message is held back, so that the mover sends the last one of a pass itself: no
        // thread has to be woken for it.
        let Some(earlier) = self.held.replace(message) else { return Ok(()) };
        match senders.offer(earlier, &mut self.buffers)? {
            None => Ok(()),
            Some(message) => self.send_here(message),
        }
    }

    /// Sends the message that was held back.
    fn flush(&mut self) -> Result<(), MigrationError> {
        match self.held.take() {
            Some(message) => self.send_here(message),
            None => Ok(()),
        }
    }

    fn send_here(&mut self, message: DataMessage) -> Result<(), MigrationError> {
        let memory = self.vm.memory().clone();
        message.send(self.link.as_mut().ok_or(NOT_CONNECTED)?, &memory, &mut self.compressor)?;
        self.buffers.put(message.into_buffer());
        Ok(())
    }

    /// Runs a step that sends nothing and may take longer than [`IDLE_TIMEOUT`].
    fn with_keepalives<T>(
        &mut self,
        step: impl FnOnce(&mut dyn MigratableVm, &SourceDisks) -> Result<T, MigrationError>,
    ) -> Result<T, MigrationError> {
        let link = self.link.as_mut().ok_or(NOT_CONNECTED)?;
        let deadline = self.started + self.config.limits.total_time;
        keepalive::during(link, deadline, || step(&mut *self.vm, &self.disks))
    }

    /// Counts sent disk bytes and periodically requests an acknowledgement.
    fn count_disk_bytes(&mut self, bytes: u64) -> Result<(), MigrationError> {
        self.totals.sent.add(TransferTotals { pages: 0, disk_bytes: bytes });
        self.unacknowledged += bytes;
        if self.unacknowledged >= ROUND_BYTES { self.request_round_ack() } else { Ok(()) }
    }

    /// Waits for any outstanding ROUND_ACK, then requests an acknowledgement of all data sent.
    fn request_round_ack(&mut self) -> Result<(), MigrationError> {
        self.flush()?;
        self.await_round_ack(IDLE_TIMEOUT)?;
        self.unacknowledged = 0;
        let round = wire::encode_round(self.totals.passes, self.totals.sent);
        self.link()?.send(MessageKind::Round, &round)?;
        self.pending_round = Some(round);
        Ok(())
    }

    /// Waits for the acknowledgement of the last ROUND, if it is outstanding.
    fn await_round_ack(&mut self, time: Duration) -> Result<(), MigrationError> {
        match self.pending_round {
            Some(_) => self.receive(MessageKind::RoundAck, time),
            None => Ok(()),
        }
    }
}

/// The report to the agent.
impl SourceSession<'_, '_> {
    /// Reports progress to the observer. Rate-limited unless `now` is set.
    fn report(&mut self, state: SourceState, now: bool) {
        if !now && self.reported.is_some_and(|last| last.elapsed() < REPORT_INTERVAL) {
            return;
        }
        // Reporting while the guest is paused would add to the downtime.
        let paused = [
            SourceState::Stopping,
            SourceState::Sending,
            SourceState::AwaitingReady,
            SourceState::HandingOver,
            SourceState::Releasing,
            SourceState::Committing,
            SourceState::Resuming,
        ];
        if paused.contains(&state) {
            return;
        }
        self.count_braking();
        self.report.bytes_sent = self.wire_bytes();
        let report = &mut self.report;
        report.compression_saved_bytes = self.totals.bytes - report.bytes_sent;
        report.total_us = self.started.elapsed().as_micros() as u64;
        report.pause_us = report.pause_stop_us
            + report.pause_memory_us
            + report.pause_state_us
            + report.pause_commit_us;
        let (progress, phase) = match state {
            SourceState::Succeeded => (MigrationProgress::Succeeded, MigrationPhase::Done),
            SourceState::HandedOver | SourceState::Relocking | SourceState::TakingOver => {
                (MigrationProgress::HandedOver, MigrationPhase::HandedOver)
            }
            SourceState::Failed | SourceState::Owner => {
                (MigrationProgress::Failed, MigrationPhase::Aborting)
            }
            SourceState::CopyingDisks if self.config.shape.disk_bytes() > 0 => {
                (MigrationProgress::Copying, MigrationPhase::CopyingDisks)
            }
            _ => (MigrationProgress::Copying, MigrationPhase::Copying),
        };
        report.phase = phase as i32;
        self.reported = Some(Instant::now());
        let observed = ObservedMigration {
            id: self.config.migration_id.clone(),
            role: MigrationRole::Source as i32,
            progress: progress as i32,
            report: Some(report.clone()),
            error: self.error.as_ref().map_or_else(String::new, ToString::to_string),
            ..Default::default()
        };
        (self.observer)(&observed);
    }
}
