//! One domain on this node: a task that looks at the domain, asks [`crate::decide`] what to do, does
//! it, and looks again. Domains share only what is in [`NodeContext`], so that none waits for another
//! one that hangs (I6).
//!
//! [`Domain::run`] is the loop, and [`act`] carries out one action. [`vmm`] finds, follows and starts
//! the VMM's process, [`client`] calls its API, [`files`] are what the agent and a VMM leave for each
//! other. [`jail`] is the agent's part of the VMM's jail, and
//! [`cgroup`] limits what a VMM takes of the host. [`quiesce`] makes a guest stand still while others read its disks. The agent *inside* the
//! guest is called through [`guest_agent`]: by `quiesce`, by [`growth`] when a disk has grown, and by
//! [`guest`] for callers from outside.

mod act;
pub(crate) mod cgroup;
pub(crate) mod client;
mod disks;
mod files;
mod growth;
pub mod guest;
mod guest_agent;
mod jail;
mod migrate;
pub mod quiesce;
mod save;
mod seeding;
mod start;
mod stop;
mod trace;
mod vmm;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::{ObservedDomain, ObservedState, ObservedVolume};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

use crate::decide::{Action, Disks, Facts, LiveDisk, VmmHistory, decide};
use crate::error::{Error, blocking};
use crate::meter::{self, Meter};
use crate::observe::{differs, handed_over, observe, shorten};
use crate::records::{DomainFiles, DomainRecord, Handover, Places};
use crate::shutdown;
use crate::storage::StorageHandle;
use crate::wanted::{Assigned, Wanted};
pub(crate) use files::{has_bios, has_uefi};
use growth::Grown;
use quiesce::Quiescer;
use save::Saving;
pub(crate) use trace::log_span;
use vmm::VmmLink;

/// How many VMMs may be starting at once.
pub const STARTS_AT_ONCE_MAX: usize = 4;
/// Without any news, a domain is looked at this often.
const TICK: Duration = Duration::from_secs(5);
/// How often a VMM is asked for its status. It sends each change by itself, but not its guest's uptime
/// and traffic, which change all the time.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// A VMM that hangs holds the domain up for no longer than this.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// A VMM that does not answer is called again this often.
const RECONNECT: Duration = Duration::from_millis(100);
/// First and longest wait before an action that failed is tried again.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// So many actions in a row without a pause are a fault of the rules, not work.
const ACTIONS_IN_A_ROW_MAX: u32 = 32;

/// What the tasks of all domains of the node share.
#[derive(Debug)]
pub struct NodeContext {
    /// The node's id, for messages.
    pub node: String,
    /// Where the domains' files lie.
    pub places: Places,
    /// The drover-vmm binary.
    pub vmm: PathBuf,
    /// The bridge of interfaces that name none.
    pub bridge: String,
    /// Keeps the taps of running domains in their bridges.
    pub taps: crate::net::TapMonitor,
    /// The node's pools, and what is in them.
    pub storage: StorageHandle,
    /// Makes guests stand still while their disks are read.
    pub quiescer: Quiescer,
    /// Counts what domains use.
    pub meter: Meter,
    /// `ADDR:0`, where a destination's VMM listens.
    pub migration_listen: String,
    /// Live migrations may be encrypted.
    pub migration_encryption: bool,
    /// This boot of the host.
    pub boot_id: String,
    /// Bounds how many VMMs start at once.
    pub starts: Semaphore,
    /// The beginning of the monotonic clock.
    pub clock: Instant,
    /// Counts up when something worth a report has changed.
    pub changed: watch::Sender<u64>,
}

/// What the node's task sees of a domain's.
#[derive(Debug, Clone, Default)]
pub struct DomainView {
    /// The task has looked at the domain once.
    pub looked: bool,
    /// What to report, without the usage of the VMM's process.
    pub observed: Option<ObservedDomain>,
    /// The VMM's process.
    pub pid: Option<u32>,
    /// The disks and their sizes, as `observed` rests on them.
    pub disks: Vec<LiveDisk>,
}

/// The task of one domain.
pub(crate) struct Domain {
    context: Arc<NodeContext>,
    uid: String,
    files: DomainFiles,
    wanted_source: watch::Receiver<Wanted>,
    view: watch::Sender<DomainView>,

    wanted: Wanted,
    /// Whether the disks of `wanted` are there.
    disks: Disks,
    /// Whether the volume for the guest's memory is there.
    memory: Disks,
    live_disks: Vec<LiveDisk>,
    /// The volumes that the VMM's jail was last limited to.
    kept_volumes: Option<jail::Kept>,
    /// The process whose share of CPU time was set last, and that share.
    cpu_weight: Option<(u32, u32)>,
    saving: Option<Saving>,
    /// Filesystems that the guest is growing.
    growing: JoinSet<Grown>,
    storage: StorageHandle,
    record: Option<DomainRecord>,
    /// Why the record cannot be used, and the hand-over that is on disk beside it. Then nothing is
    /// ever started.
    record_damage: Option<(String, Option<Handover>)>,
    vmm: VmmLink,
    history: VmmHistory,
    /// The last action's error, and how often in a row it has come.
    failure: Option<(String, u32)>,
    refused: Option<String>,
    /// When the VMM that runs was first seen to answer, for the count of crashes.
    live_since: Option<Instant>,
    /// When the VMM's log is looked at next, however much news there is.
    log_due: Instant,
    status_due: Instant,
    traced: Option<trace::TracedMigration>,
}

impl Domain {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        uid: String,
        wanted_source: watch::Receiver<Wanted>,
        view: watch::Sender<DomainView>,
    ) -> Self {
        let files = context.places.domain(&uid);
        Self {
            storage: context.storage.clone(),
            context,
            uid,
            files,
            wanted_source,
            view,
            wanted: Wanted::Unknown,
            disks: Disks::Ready,
            memory: Disks::Ready,
            live_disks: Vec::new(),
            kept_volumes: None,
            cpu_weight: None,
            saving: None,
            growing: JoinSet::new(),
            record: None,
            record_damage: None,
            vmm: VmmLink::gone(),
            history: VmmHistory::default(),
            log_due: Instant::now() + TICK,
            status_due: Instant::now() + STATUS_INTERVAL,
            failure: None,
            refused: None,
            live_since: None,
            traced: None,
        }
    }

    /// Runs until nothing of the domain is left and nothing is wanted; answers its uid.
    pub(crate) async fn run(mut self) -> String {
        self.load().await;
        let mut in_a_row = 0;
        loop {
            self.wanted = self.wanted_source.borrow_and_update().clone();
            self.look_at_disks();
            let log = self.log_span();
            self.hide_volumes().instrument(log.clone()).await;
            log.in_scope(|| self.share_cpu());
            self.note_exit();
            let action = self.next_action();
            if action == Action::Nothing {
                self.forget_disk_error();
            }
            self.refused = match &action {
                Action::Refuse(reason) => Some(reason.clone()),
                _ => None,
            };
            let mut wake = None;
            match action {
                Action::Nothing | Action::Refuse(_) => in_a_row = 0,
                Action::WaitUntil(at) => {
                    in_a_row = 0;
                    wake = Some(self.context.clock + Duration::from_millis(at));
                }
                action if in_a_row >= ACTIONS_IN_A_ROW_MAX => {
                    in_a_row = 0;
                    tracing::error!(parent: &log, uid = self.uid, ?action, "the domain's actions lead nowhere");
                    wake = Some(Instant::now() + RETRY_MAX);
                }
                action => {
                    in_a_row += 1;
                    self.publish();
                    let removes = action == Action::Remove;
                    let span = self.action_span(&action, &log);
                    match self.act(action).instrument(span).instrument(log.clone()).await {
                        Ok(()) if removes => return self.uid,
                        Ok(()) => {
                            self.failure = None;
                            continue;
                        }
                        Err(error) => wake = Some(log.in_scope(|| self.note_failure(&error))),
                    }
                }
            }
            self.publish();
            if !self.wait(wake).instrument(log).await {
                return self.uid;
            }
        }
    }

    fn look_at_disks(&mut self) {
        let disks = self.wanted.assigned().map_or(&[][..], |assigned| &assigned.disks);
        let by_firmware = self.wanted.assigned().is_some_and(Assigned::may_boot_by_firmware);
        self.disks = self.storage.disks(disks);
        let memory = self.wanted.assigned().and_then(|assigned| assigned.memory.as_ref());
        self.memory = match memory {
            Some(memory) => save::memory_of(self.storage.disks(std::slice::from_ref(memory))),
            None => Disks::Ready,
        };
        let view = self.storage.view();
        let live = disks.iter().map(|disk| {
            let is_its =
                |volume: &&ObservedVolume| volume.uid == disk.volume && volume.pool == disk.pool;
            let volume = view.volumes.iter().find(is_its);
            LiveDisk {
                volume: disk.volume.clone(),
                serial: disk.serial.clone(),
                slot: disk.slot.filter(|_| by_firmware || !disk.uefi_variables),
                limits: disk.limits,
                size_bytes: volume.map_or(0, |volume| volume.size_bytes),
            }
        });
        self.live_disks = live.collect();
    }

    fn next_action(&self) -> Action {
        if let Some((damage, _)) = &self.record_damage {
            return match self.wanted {
                Wanted::Absent => decide(self.facts()),
                _ => Action::Refuse(damage.clone()),
            };
        }
        match decide(self.facts()) {
            Action::Start | Action::StartIncoming
                if shutdown::is_under_way(&self.context.places) =>
            {
                Action::Refuse("its host shuts down".into())
            }
            // The guest has been told to turn itself off.
            Action::StartMigration
                if shutdown::is_under_way(&self.context.places)
                    && self.files.host_shutdown.exists() =>
            {
                Action::Nothing
            }
            action => action,
        }
    }

    /// Waits for news or for `wake`; false when the node's task has dropped this one.
    async fn wait(&mut self, wake: Option<Instant>) -> bool {
        let tick = Instant::now() + if self.vmm.is_silent() { RECONNECT } else { TICK };
        let until = wake.map_or(tick, |wake| wake.min(tick));
        let until = if self.vmm.status().is_some() { until.min(self.status_due) } else { until };
        self.bound_log().await;
        let has_disks = !self.live_disks.is_empty() || self.memory != Disks::Ready;
        tokio::select! {
            changed = self.wanted_source.changed() => return changed.is_ok(),
            () = self.storage.changed(), if has_disks => {}
            event = self.vmm.event() => {
                let now_ms = self.now_ms();
                self.vmm.apply(event, now_ms);
            }
            saved = save::outcome(&mut self.saving) => self.note_saved(saved).await,
            Some(Ok(grown)) = self.growing.join_next() => self.note_grown(grown),
            () = tokio::time::sleep_until(until) => {
                if self.vmm.is_silent() {
                    self.find_vmm().await;
                }
            }
        }
        self.refresh_status().await;
        self.record_status().await;
        true
    }

    async fn refresh_status(&mut self) {
        if Instant::now() < self.status_due {
            return;
        }
        if let Some(mut client) = self.vmm.client()
            && let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, client.status()).await
        {
            self.vmm.set_status(status);
        }
        self.status_due = Instant::now() + STATUS_INTERVAL;
    }

    async fn bound_log(&mut self) {
        let now = Instant::now();
        if now < self.log_due {
            return;
        }
        self.log_due = now + TICK;
        let log = self.files.log.clone();
        if let Err(error) = blocking(move || files::bound_log(&log)).await {
            tracing::warn!(uid = self.uid, %error, "cannot shorten the VMM's log");
        }
    }

    fn note_exit(&mut self) {
        if self.vmm.has_exited() && self.history.exited_ms.is_none() {
            self.history.exited_ms = Some(self.now_ms());
        }
    }

    /// Remembers an action's error, logs it if it is a new one, and answers when to try again.
    fn note_failure(&mut self, error: &Error) -> Instant {
        let text = error.to_string();
        let count = match &self.failure {
            Some((before, count)) if *before == text => count + 1,
            _ => {
                tracing::warn!(
                    uid = self.uid,
                    error = text,
                    "an action on the domain failed; it is tried again"
                );
                1
            }
        };
        self.failure = Some((text, count));
        Instant::now() + RETRY_MIN.saturating_mul(1 << count.min(6)).min(RETRY_MAX)
    }

    fn facts(&self) -> Facts<'_> {
        Facts {
            record: self.record.as_ref(),
            vmm: self.vmm.seen(),
            wanted: &self.wanted,
            history: &self.history,
            disks: &self.disks,
            memory: &self.memory,
            live_disks: &self.live_disks,
            plugged: self.vmm.status().map_or(&[], |status| &status.disks),
            now_ms: self.now_ms(),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.context.clock.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn name(&self) -> &str {
        self.record.as_ref().map_or("", |record| &record.name)
    }

    /// Shows the node's task how the domain is, and wakes the session if that is worth a report.
    fn publish(&mut self) {
        self.trace_migration();
        let failure = self.failure.as_ref().map(|(text, _)| text.as_str());
        let mut observed =
            observe(self.facts(), self.vmm.status(), failure, self.refused.as_deref());
        if let Some((damage, handover)) = &self.record_damage {
            observed = Some(self.observe_damaged(damage, handover.as_ref()));
        }
        if let (Some(observed), Some(status)) = (&mut observed, self.vmm.status()) {
            observed.usage = Some(crate::usage::of_status(status));
            self.context.meter.take(&observed.name, &self.uid, meter::reading(status));
        }
        let mut has_news = false;
        self.view.send_modify(|view| {
            has_news = match (&view.observed, &observed) {
                (Some(before), Some(now)) => differs(before, now),
                (None, None) => !view.looked,
                _ => true,
            };
            let disks = self.live_disks.clone();
            *view = DomainView { looked: true, observed, pid: self.vmm.pid(), disks };
        });
        if has_news {
            self.context.changed.send_modify(|count| *count += 1);
        }
    }

    /// Without a usable record: what the files beside it say, and no more.
    fn observe_damaged(&self, damage: &str, handover: Option<&Handover>) -> ObservedDomain {
        let (state, migration) = match handover {
            Some(handover) => (ObservedState::HandedOver, Some(handed_over(handover))),
            None if self.vmm.is_gone() => (ObservedState::Failed, None),
            None => (ObservedState::Running, None),
        };
        ObservedDomain {
            uid: self.uid.clone(),
            name: self.wanted.assigned().map(|a| a.name.clone()).unwrap_or_default(),
            state: state.into(),
            state_reason: shorten(damage.to_owned()),
            migration: migration.map(Box::new),
            ..ObservedDomain::default()
        }
    }

    /// Writes the changed record durably, and only then takes it for true.
    async fn save(&mut self, record: DomainRecord) -> Result<(), Error> {
        let files = self.files.clone();
        let copy = record.clone();
        blocking(move || copy.save(&files)).await?;
        self.record = Some(record);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
