//! The reconciliation task of one domain: it observes the domain, gets an action from
//! [`crate::decide`], executes it and repeats. Domains share only the [`NodeContext`], so a hung
//! domain blocks no other (I6).
//!
//! `Domain::run` is the loop, and `act` executes one action. `launch` starts the VMM process,
//! `vmm` finds and watches it, `handoff` replaces it, `client` calls its API, and `files` handles
//! the files exchanged with it. `jail` and
//! `cgroup` confine it, and `lease` limits how long it runs the guest.
//! [`quiesce`] freezes or pauses a guest while its disks are read, and `disk_copy` has its VMM
//! copy them.
//! `guest_agent` is the QEMU guest agent client, used by `quiesce`, by `growth` after a disk
//! resize, and by [`guest`] for API calls.

mod act;
mod allocation;
mod catch_up;
pub mod cgroup;
pub(crate) mod client;
mod cpu_credits;
mod data_path;
pub(crate) mod disk_copy;
mod disks;
mod files;
mod growth;
pub mod guest;
pub(crate) mod guest_agent;
mod handoff;
mod jail;
mod launch;
mod lease;
mod migrate;
mod mirrors;
pub mod quiesce;
mod save;
mod seeding;
mod start;
mod start_queue;
mod stop;
mod test_guest;
mod trace;
mod transfer;
mod vmm;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::{ObservedDomain, ObservedState, ObservedVolume};
use drover_proto::vmm::v1::{VmmState, VmmStatus};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

pub use self::start_queue::StartQueue;
use crate::decide::{
    Action, ClockOffset, Disks, Facts, LiveDisk, VmmHistory, adjust_hardware, decide, is_settled,
};
use crate::desired::{DesiredDomain, DomainAssignment, disk_name};
use crate::error::{Error, blocking};
use crate::history::{self, Histories, Reading};
use crate::host::firmware::HostFirmware;
use crate::host::numa::{NumaPlacement, NumaPlacer};
use crate::lease::Leases;
use crate::meter::{self, Meter};
use crate::observe::{differs, handed_over, observe, shorten};
use crate::shutdown;
use crate::state::records::{AgentDirs, DomainFiles, DomainRecord, Handover};
use crate::storage::StorageHandle;
use crate::upgrades::{UpgradeRequest, VmmUpgrades};
pub use data_path::DataPath;
pub(crate) use files::open_untrusted;
use growth::GrowthResult;
use quiesce::Quiescer;
use save::Saving;
pub(crate) use trace::log_span;
use vmm::VmmLink;

/// Reconciliation interval in the absence of events.
const TICK: Duration = Duration::from_secs(5);
/// Status polling interval. A VMM pushes state changes, but not uptime and traffic counters.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds the time for which a hung VMM blocks the domain's task.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Reconnection interval for an unresponsive VMM.
const RECONNECT: Duration = Duration::from_millis(100);
/// Initial and maximum backoff for retrying a failed action.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// More consecutive actions than this indicate a loop in the rules.
const ACTIONS_IN_A_ROW_MAX: u32 = 32;

/// State shared by all domain tasks of the node.
#[derive(Debug)]
pub struct NodeContext {
    /// The node's id, for messages.
    pub node: String,
    /// The state and runtime directories.
    pub dirs: AgentDirs,
    /// The drover-vmm binary.
    pub vmm: PathBuf,
    /// The firmware of guests.
    pub firmware: HostFirmware,
    /// The default bridge for interfaces.
    pub bridge: String,
    /// Keeps the taps of running domains in their bridges.
    pub taps: crate::net::TapMonitor,
    /// The node's storage pools.
    pub storage: StorageHandle,
    /// Freezes or pauses guests while their disks are read.
    pub quiescer: Quiescer,
    /// The leases of the domains' VMMs.
    pub leases: Leases,
    /// Meters the domains' usage.
    pub meter: Meter,
    /// Records the domains' resource use for graphs.
    pub histories: Histories,
    /// `ADDR:0`, where a destination's VMM listens.
    pub migration_listen: String,
    /// Live migrations must be encrypted.
    pub migration_encryption: bool,
    /// Keeps guests from sharing a vulnerable CPU core.
    pub smt: crate::host::smt::SmtGuard,
    /// How new VMMs access disks and networks.
    pub data_path: DataPath,
    /// Places new VMMs on NUMA nodes.
    pub numa: NumaPlacer,
    /// Passes requests for in-place upgrades to the domain tasks.
    pub upgrades: VmmUpgrades,
    /// The host's boot id.
    pub boot_id: String,
    /// Orders and paces the starts of VMMs.
    pub starts: StartQueue,
    /// The origin of the agent's monotonic timestamps.
    pub clock: Instant,
    /// Incremented when a change should be reported.
    pub changed: watch::Sender<u64>,
}

/// The state that a domain task publishes to the node task.
#[derive(Debug, Clone, Default)]
pub struct DomainView {
    /// The task has completed its first observation.
    pub looked: bool,
    /// The domain's report, without the VMM process's resource usage.
    pub observed: Option<ObservedDomain>,
    /// The VMM's process.
    pub pid: Option<u32>,
    /// The disks and sizes from which `observed` was computed.
    pub disks: Vec<LiveDisk>,
}

/// The task of one domain.
pub(crate) struct Domain {
    context: Arc<NodeContext>,
    uid: String,
    files: DomainFiles,
    desired_source: watch::Receiver<DesiredDomain>,
    view: watch::Sender<DomainView>,

    desired: DesiredDomain,
    /// Readiness of the disks of `desired`.
    disks: Disks,
    /// Readiness of the memory volume.
    memory: Disks,
    live_disks: Vec<LiveDisk>,
    /// The volumes that the VMM's jail was last limited to.
    visible_volumes: Option<jail::VisibleVolumes>,
    /// The pid of the VMM that was last checked for lease support.
    lease_checked: Option<u32>,
    /// Set while a start waits for a lease.
    lease_extensions: Option<watch::Receiver<()>>,
    /// The pid and CPU weight last applied.
    cpu_weight: Option<(u32, u32)>,
    credits: cpu_credits::CreditTracker,
    numa: Option<NumaPlacement>,
    upgrade_requests: mpsc::Receiver<UpgradeRequest>,
    saving: Option<Saving>,
    /// Filesystems that the guest is growing.
    growing: JoinSet<GrowthResult>,
    storage: StorageHandle,
    record: Option<DomainRecord>,
    /// For a corrupt record: the error, and the handover found on disk. While set, the domain is
    /// never started.
    record_damage: Option<(String, Option<Handover>)>,
    vmm: VmmLink,
    history: VmmHistory,
    /// The last action's error and its number of consecutive occurrences.
    failure: Option<(String, u32)>,
    /// `failure` is that of a start, and its cause is on the host.
    is_start_blocked: bool,
    refused: Option<String>,
    /// When the current VMM first responded. Used to reset the crash count.
    live_since: Option<Instant>,
    /// When to check the size of the VMM's log next.
    log_due: Instant,
    status_due: Instant,
    traced: Option<trace::TracedMigration>,
    /// The migration that takes part in the node's bandwidth budget.
    paced: Option<Arc<crate::bandwidth::PacedCopy>>,
}

impl Domain {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        uid: String,
        desired_source: watch::Receiver<DesiredDomain>,
        view: watch::Sender<DomainView>,
    ) -> Self {
        let files = context.dirs.domain(&uid);
        context.storage.claims.expect(&uid);
        Self {
            storage: context.storage.clone(),
            upgrade_requests: context.upgrades.register(&uid, view.subscribe()),
            numa: None,
            paced: None,
            context,
            uid,
            files,
            desired_source,
            view,
            desired: DesiredDomain::Unknown,
            disks: Disks::Ready,
            memory: Disks::Ready,
            live_disks: Vec::new(),
            visible_volumes: None,
            lease_checked: None,
            lease_extensions: None,
            cpu_weight: None,
            credits: cpu_credits::CreditTracker::default(),
            saving: None,
            growing: JoinSet::new(),
            record: None,
            record_damage: None,
            vmm: VmmLink::gone(),
            history: VmmHistory::default(),
            log_due: Instant::now() + TICK,
            status_due: Instant::now() + STATUS_INTERVAL,
            failure: None,
            is_start_blocked: false,
            refused: None,
            live_since: None,
            traced: None,
        }
    }

    /// Reconciles the domain until it is unassigned and removed. Returns its uid.
    pub(crate) async fn run(mut self) -> String {
        self.load().await;
        let mut in_a_row = 0;
        loop {
            let desired = self.desired_source.borrow_and_update().clone();
            let before = std::mem::replace(&mut self.desired, desired);
            self.refresh_disk_state();
            let log = self.log_span();
            self.follow_lease().instrument(log.clone()).await;
            self.hide_volumes().instrument(log.clone()).await;
            log.in_scope(|| self.share_cpu());
            self.note_exit();
            self.track_transfer();
            self.track_clock();
            self.share_bandwidth();
            let action = self.next_action();
            // The report of a new start must not repeat the failure of the one before.
            if self.is_start_blocked && self.desired != before {
                (self.failure, self.is_start_blocked) = (None, false);
            }
            if action == Action::Nothing {
                self.forget_disk_error();
                // The controller may have withdrawn the hardware that could not be added.
                if std::mem::take(&mut self.history.grow_again_ms) != 0 || self.is_start_blocked {
                    (self.failure, self.is_start_blocked) = (None, false);
                }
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
                    tracing::error!(parent: &log, uid = self.uid, ?action, "domain reconciliation is not converging");
                    wake = Some(Instant::now() + RETRY_MAX);
                }
                action => {
                    in_a_row += 1;
                    self.publish();
                    let (removes, starts) = (action == Action::Remove, action == Action::Start);
                    let span = self.action_span(&action, &log);
                    match self.act(action).instrument(span).instrument(log.clone()).await {
                        Ok(()) if removes => return self.uid,
                        Ok(()) => {
                            (self.failure, self.is_start_blocked) = (None, false);
                            continue;
                        }
                        Err(error) => {
                            self.is_start_blocked =
                                starts && matches!(error, Error::Unavailable(_));
                            wake = Some(log.in_scope(|| self.note_failure(&error)));
                        }
                    }
                }
            }
            self.publish();
            if !self.wait(wake).instrument(log).await {
                return self.uid;
            }
        }
    }

    fn refresh_disk_state(&mut self) {
        let disks = self.desired.assigned().map_or(&[][..], |assigned| &assigned.disks);
        let has_store = self.desired.assigned().is_some_and(DomainAssignment::vmm_takes_store);
        let rescue = self.desired.assigned().is_some_and(|assigned| assigned.rescue);
        self.disks = self.storage.disks(disks, |position| disk_name(position, rescue));
        // Subscribe first, so that no extension is missed.
        let extensions = self.context.leases.extensions();
        self.lease_extensions = self.awaits_lease().then_some(extensions);
        if self.lease_extensions.is_some() && self.disks == Disks::Ready {
            self.disks = Disks::Waiting("waiting for a lease from the controller".into());
        }
        let memory = self.desired.assigned().and_then(|assigned| assigned.memory.as_ref());
        self.memory = match memory {
            Some(memory) => {
                self.storage.disks(std::slice::from_ref(memory), |_| "the memory volume".into())
            }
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
                slot: disk.slot.filter(|_| has_store || !disk.uefi_variables),
                limits: disk.limits,
                size_bytes: volume.map_or(0, |volume| volume.size_bytes),
            }
        });
        self.live_disks = live.collect();
    }

    fn next_action(&self) -> Action {
        if let Some((damage, _)) = &self.record_damage {
            return match self.desired {
                DesiredDomain::Absent => decide(self.facts()),
                _ => Action::Refuse(damage.clone()),
            };
        }
        match decide(self.facts()) {
            Action::Start | Action::StartIncoming if shutdown::is_under_way(&self.context.dirs) => {
                Action::Refuse("the node is shutting down".into())
            }
            // The guest is already shutting down.
            Action::StartMigration | Action::Save
                if shutdown::is_under_way(&self.context.dirs)
                    && self.files.host_shutdown.exists() =>
            {
                Action::Nothing
            }
            Action::Nothing if is_settled(self.facts()) => {
                let both = self.vmm.status().zip(self.desired.assigned());
                match both.map(|(status, assigned)| adjust_hardware(status, &assigned.spec)) {
                    // A handoff would interrupt the guest agent's calls.
                    Some(Action::Grow) if !self.growing.is_empty() => Action::Nothing,
                    Some(Action::Grow) if self.now_ms() < self.history.grow_again_ms => {
                        Action::WaitUntil(self.history.grow_again_ms)
                    }
                    action => action.unwrap_or(Action::Nothing),
                }
            }
            action => action,
        }
    }

    /// Waits for an event or until `wake`. Returns false if the node task has dropped this task.
    async fn wait(&mut self, wake: Option<Instant>) -> bool {
        let tick = Instant::now() + if self.vmm.is_unresponsive() { RECONNECT } else { TICK };
        let until = wake.map_or(tick, |wake| wake.min(tick));
        let until = if self.vmm.status().is_some() { until.min(self.status_due) } else { until };
        self.bound_log().await;
        let has_disks = !self.live_disks.is_empty() || self.memory != Disks::Ready;
        tokio::select! {
            changed = self.desired_source.changed() => return changed.is_ok(),
            () = self.storage.changed(), if has_disks => {}
            Some(()) = async { self.lease_extensions.as_mut()?.changed().await.ok() } => {}
            event = self.vmm.event() => {
                let now_ms = self.now_ms();
                self.vmm.apply(event, now_ms);
                if self.vmm.may_have_successor() {
                    self.find_vmm().await;
                }
            }
            Some(reply) = self.upgrade_requests.recv() => {
                let outcome = self.upgrade_vmm().await;
                self.publish();
                // Fails when the caller has stopped waiting.
                let _ = reply.send(outcome);
            }
            saved = save::outcome(&mut self.saving) => self.note_saved(saved).await,
            Some(Ok(grown)) = self.growing.join_next() => self.note_grown(grown),
            () = tokio::time::sleep_until(until) => {
                if self.vmm.is_unresponsive() {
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
            self.record_history(&status);
            self.vmm.set_status(status);
            self.follow_cpu_credits().await;
        }
        self.status_due = Instant::now() + STATUS_INTERVAL;
    }

    /// Without an assignment the tenant is unknown, so nothing is recorded.
    fn record_history(&self, status: &VmmStatus) {
        let assigned = self.desired.assigned().filter(|_| status.state() == VmmState::Running);
        let Some(assigned) = assigned else { return };
        let cd_generation = self.record.as_ref().and_then(|record| record.cd_generation);
        let reading = Reading {
            status: status.clone(),
            interfaces: history::tap_counters(&self.uid, assigned.spec.interfaces.len()),
            started_from_cd: (self.desired.owner())
                .is_some_and(|owner| cd_generation == Some(owner.start_generation)),
        };
        let owner =
            history::Owner { domain: assigned.name.clone(), tenant: assigned.tenant.clone() };
        self.context.histories.record(&self.uid, owner, reading, history::now());
    }

    async fn bound_log(&mut self) {
        let now = Instant::now();
        if now < self.log_due {
            return;
        }
        self.log_due = now + TICK;
        let log = self.files.log.clone();
        if let Err(error) = blocking(move || files::bound_log(&log)).await {
            tracing::warn!(uid = self.uid, %error, "cannot rotate the VMM log");
        }
    }

    fn track_clock(&mut self) {
        // A VMM that awaits a migration does not have the guest's clock yet.
        let running = self.vmm.status().filter(|status| status.state() == VmmState::Running);
        let current = running.and_then(|status| status.clock_offset_seconds);
        self.history.clock_offset =
            ClockOffset::next(self.history.clock_offset, current, self.now_ms());
    }

    fn note_exit(&mut self) {
        if self.vmm.has_exited() && self.history.exited_ms.is_none() {
            self.history.exited_ms = Some(self.now_ms());
        }
    }

    /// Remembers an action's error, logs it if it is a new one, and returns when to try again.
    fn note_failure(&mut self, error: &Error) -> Instant {
        let text = error.to_string();
        let count = match &self.failure {
            Some((before, count)) if *before == text => count + 1,
            _ => {
                tracing::warn!(uid = self.uid, error = text, "domain action failed; retrying");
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
            desired: &self.desired,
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

    /// Publishes the domain's state to the node task, and triggers a report if it has changed.
    fn publish(&mut self) {
        self.trace_migration();
        let failure = self.failure.as_ref().map(|(text, _)| text.as_str());
        let mut observed =
            observe(self.facts(), self.vmm.status(), failure, self.refused.as_deref());
        if let Some(observed) =
            observed.as_mut().filter(|_| self.is_start_blocked && self.vmm.is_gone())
        {
            observed.set_state(ObservedState::Failed);
            observed.is_temporary_failure = true;
        }
        if let Some((damage, handover)) = &self.record_damage {
            observed = Some(self.observe_damaged(damage, handover.as_ref()));
        }
        if let (Some(observed), Some(status)) = (&mut observed, self.vmm.status()) {
            observed.usage = Some(crate::usage::of_status(status));
            self.context.meter.take(&observed.name, &self.uid, meter::reading(status));
        }
        if let (Some(observed), Some(assigned)) = (&mut observed, self.desired.assigned())
            && self.vmm.is_gone()
        {
            // The next VMM will enforce it. The node task reports the lease of a running one.
            observed.lease_generation = assigned.lease_generation;
        }
        if let Some(observed) = &mut observed {
            if let Some(migration) = &observed.migration {
                self.credits.follow_migration(&migration.id);
            }
            observed.cpu_credits_full_seconds =
                self.credits.report(self.vmm.status().map(VmmStatus::state));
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

    /// The report of a domain whose record is corrupt, based only on its other files.
    fn observe_damaged(&self, damage: &str, handover: Option<&Handover>) -> ObservedDomain {
        let (state, migration) = match handover {
            Some(handover) => (ObservedState::HandedOver, Some(handed_over(handover))),
            None if self.vmm.is_gone() => (ObservedState::Failed, None),
            None => (ObservedState::Running, None),
        };
        ObservedDomain {
            uid: self.uid.clone(),
            name: self.desired.assigned().map(|a| a.name.clone()).unwrap_or_default(),
            // The controller ignores a failure under an earlier epoch.
            epoch: self
                .desired
                .assigned()
                .filter(|_| state == ObservedState::Failed)
                .map_or(0, |a| a.epoch),
            state: state.into(),
            state_reason: shorten(damage.to_owned()),
            migration: migration.map(Box::new),
            ..ObservedDomain::default()
        }
    }

    /// Persists the record, then updates the copy in memory.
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
