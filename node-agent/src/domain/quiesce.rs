//! Quiesces a guest while its disks are read: the guest agent freezes the filesystems, or else the
//! VMM is paused.
//!
//! ```text
//! hold:     guest agent responds ─► write mark ─► freeze ─► pause too, if writes must stop
//!           no response, or the freeze fails ─► write mark ─► pause
//! release:  resume ─► thaw ─► remove mark
//!             │        └ no response ─► release anyway; retry the thaw in the background
//!             └ fails ─► retry in the background, holding the domain's lock
//! ```
//!
//! **An unresponsive guest agent blocks nothing.** It may hang, respond late, or die between freeze
//! and thaw. The guest is then paused instead, and the data read counts as not quiesced. As soon as
//! the VMM resumes, the domain can be saved, stopped, migrated or quiesced again.
//!
//! **A possibly frozen guest is thawed when its agent responds again**, on whichever node it runs
//! by then. The guest agent executes commands in order, so once it reports that nothing is frozen,
//! no earlier freeze is pending. Each step is persisted (`Mark`) before it is taken, so that a
//! restarted node agent can undo it (`Quiescer::release_leftovers`). A migrated or restored guest
//! may have been frozen earlier, so it is always queried (`Quiescer::guest_arrived`).
//!
//! A VMM that was paused for another reason has no mark and stays paused.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::{MigrationProgress, MigrationRole};
use drover_proto::vmm::v1::{VmmState, VmmStatus};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedMutexGuard, broadcast};
use tokio::time::Instant;

use super::client::{self, VmmClient};
use super::disk_copy::DiskUser;
use super::guest_agent::{Failure, GuestAgent, failure};
use crate::desired::is_uid;
use crate::error::{Error, blocking};
use crate::host::process::try_lock;
use crate::state::records::{AgentDirs, DomainFiles, load_json, save_json};

/// Timeout for acquiring the domain's lock, and for a thaw in progress.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts to resume a VMM before the caller gets an error.
const RESUME_TRIES_MAX: u32 = 3;
/// Initial backoff of background resumes and thaws.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Time limit for querying a migrated or restored guest whose agent is not running. A crashed guest
/// agent is restarted within seconds.
const ARRIVAL_TIME_MAX: Duration = Duration::from_secs(600);
/// Capacity of the queue of refused locks. A lost entry is repeated, because the caller retries.
const REFUSALS_MAX: usize = 16;
/// Version of [`Mark`]'s JSON.
const MARK_VERSION: u32 = 1;

/// Quiesces the guests of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Quiescer {
    dirs: AgentDirs,
    /// Per-domain locks, required to freeze, start, save or migrate a domain.
    domains: Locks,
    /// Per-guest locks, required to freeze or thaw a guest.
    guests: Locks,
    /// Domains whose guests are being thawed in the background.
    thawing: Arc<Mutex<HashSet<String>>>,
    /// Announces each domain whose lock was refused.
    refusals: broadcast::Sender<String>,
}

/// One lock per domain, created on demand.
#[derive(Debug, Clone, Default)]
struct Locks(Arc<Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>>);

/// Exclusive permission to quiesce, start, save or migrate a domain.
pub(crate) type DomainLock = OwnedMutexGuard<()>;

/// A quiesced guest. If dropped without [`release`](Self::release), it is released in the
/// background.
#[derive(Debug)]
pub struct QuiesceGuard {
    quiescer: Quiescer,
    uid: String,
    domain_lock: Option<DomainLock>,
    guest_lock: Option<OwnedMutexGuard<()>>,
    /// The steps to undo.
    mark: Mark,
    /// The number of frozen filesystems.
    frozen: u64,
    /// The domain had no running VMM.
    at_rest: bool,
    /// When the pause was requested.
    paused: Option<Instant>,
}

/// The quiesce steps that may need undoing, stored in the domain's `held` file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    /// Its filesystems may be frozen.
    freeze: bool,
    /// Its VMM is paused.
    pause: bool,
    /// The guest was not frozen here, but may have been before it was migrated or saved.
    #[serde(default)]
    arrived: bool,
}

impl Quiescer {
    /// Creates a quiescer for the domains in `dirs`.
    pub fn new(dirs: AgentDirs) -> Self {
        Self {
            dirs,
            domains: Locks::default(),
            guests: Locks::default(),
            thawing: Arc::default(),
            refusals: broadcast::Sender::new(REFUSALS_MAX),
        }
    }

    /// Finds out what has the domain's disks open. Waits for a start that is in progress.
    pub(crate) async fn disk_user(&self, domain_uid: &str) -> Result<DiskUser, Error> {
        let files = self.files(domain_uid)?;
        let _lock = self.domains.wait_for(domain_uid).await.map_err(|_| busy(domain_uid))?;
        Ok(DiskUser::of(connect_to_vmm(&files).await?, files.socket_receiver))
    }

    /// Returns when the domain's lock is next refused, as for a start while the domain is held.
    pub(crate) async fn until_refused(&self, domain_uid: &str) {
        let mut refusals = self.refusals.subscribe();
        while !refusals.recv().await.is_ok_and(|uid| uid == domain_uid) {}
    }

    /// Quiesces the guest: freezes its filesystems if the guest agent can, pauses the VMM
    /// otherwise, and does both if `must_stop_writes`. A domain without a VMM is already quiescent.
    ///
    /// # Errors
    /// The VMM is unresponsive or is migrating the guest away. The guest keeps running.
    pub async fn hold(
        &self,
        domain_uid: &str,
        must_stop_writes: bool,
    ) -> Result<QuiesceGuard, Error> {
        let files = self.files(domain_uid)?;
        let busy = |_| busy(domain_uid);
        let domain_lock = self.domains.wait_for(domain_uid).await.map_err(busy)?;
        let guest_lock = self.guests.wait_for(domain_uid).await.map_err(busy)?;
        let mut held = QuiesceGuard {
            quiescer: self.clone(),
            uid: domain_uid.to_owned(),
            domain_lock: Some(domain_lock),
            guest_lock: Some(guest_lock),
            mark: Mark::default(),
            frozen: 0,
            at_rest: false,
            paused: None,
        };
        let Some((mut vmm, status)) = connect_to_vmm(&files).await? else {
            held.at_rest = true;
            return Ok(held);
        };
        let left = Mark::read(&files).await?;
        match status.state() {
            VmmState::Running if is_leaving(&status) => {
                return Err(Error::Domain("the domain is being migrated away".into()));
            }
            VmmState::Running => {}
            // Paused by an earlier agent process that exited before resuming it.
            VmmState::Paused if left.pause => drop(vmm.resume().await?),
            // Paused by another party, which is responsible for resuming it.
            VmmState::Paused => return Ok(held),
            state => {
                return Err(Error::Domain(format!(
                    "the domain's VMM is {}: only a running guest can be quiesced",
                    state.as_str_name()
                )));
            }
        }
        held.mark = Mark { pause: false, ..left };
        match held.quiesce(&files, &mut vmm, must_stop_writes).await {
            Ok(()) => Ok(held),
            Err(error) => {
                if let Err(error) = held.undo().await {
                    tracing::warn!(
                        domain_uid,
                        %error,
                        "cannot resume the guest after a failed quiesce; retrying"
                    );
                }
                Err(error)
            }
        }
    }

    /// Schedules a background thaw for a guest that was just migrated here or restored, in case it
    /// was frozen.
    pub(crate) async fn guest_arrived(&self, domain_uid: &str) -> Result<(), Error> {
        let files = self.files(domain_uid)?;
        let mark = Mark::read(&files).await?;
        Mark { freeze: true, arrived: true, ..mark }.write(&files).await?;
        self.thaw_later(domain_uid.to_owned());
        Ok(())
    }

    /// Releases, in the background, guests that a previous agent process left quiesced.
    pub(crate) fn release_leftovers(&self, domain_uids: &[String]) {
        for uid in domain_uids {
            let Ok(files) = self.files(uid) else { continue };
            // Lock before the domain's task can.
            let Ok(lock) = self.try_lock(uid) else { continue };
            if files.held.exists() {
                tokio::spawn(self.clone().resume_later(uid.clone(), lock));
            }
        }
    }

    /// Takes the domain's lock if it is free.
    pub(crate) fn try_lock(&self, domain_uid: &str) -> Result<DomainLock, Error> {
        self.domains.of(domain_uid).try_lock_owned().map_err(|_| {
            // Fails when nothing waits in `until_refused`.
            let _ = self.refusals.send(domain_uid.to_owned());
            busy(domain_uid)
        })
    }

    /// Retries resuming a paused VMM until it succeeds or exits. The domain's lock is held
    /// meanwhile, so that a paused guest is neither saved nor migrated.
    async fn resume_later(self, uid: String, lock: DomainLock) {
        let mut pause = RETRY_MIN;
        let left = loop {
            let resumed = {
                let _guest_lock = self.guests.of(&uid).lock_owned().await;
                self.resume(&uid).await
            };
            match resumed {
                Ok(left) => break left,
                Err(error) if pause == RETRY_MIN => {
                    tracing::warn!(
                        domain_uid = uid,
                        %error,
                        "cannot resume the guest after reading its disks; retrying"
                    );
                }
                Err(_) => {}
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        };
        drop(lock);
        if left.freeze {
            self.thaw_later(uid);
        }
    }

    /// Resumes the VMM if it is marked as paused. Returns the steps still to undo.
    async fn resume(&self, uid: &str) -> Result<Mark, Error> {
        let files = self.files(uid)?;
        let mark = Mark::read(&files).await?;
        let Some((mut vmm, status)) = connect_to_vmm(&files).await? else {
            Mark::default().write(&files).await?;
            return Ok(Mark::default());
        };
        if mark.pause && status.state() == VmmState::Paused {
            vmm.resume().await?;
        }
        let left = Mark { pause: false, ..mark };
        left.write(&files).await?;
        Ok(left)
    }

    /// Retries in the background until the guest agent confirms the thaw or the VMM exits.
    fn thaw_later(&self, uid: String) {
        let is_new = self.thawing().insert(uid.clone());
        if is_new {
            tokio::spawn(self.clone().thaw_until_answered(uid));
        }
    }

    async fn thaw_until_answered(self, uid: String) {
        let begun = Instant::now();
        let mut pause = RETRY_MIN;
        loop {
            let outcome = {
                let _guest_lock = self.guests.of(&uid).lock_owned().await;
                self.thaw_if_frozen(&uid, begun).await
            };
            if let Err(error) = outcome {
                tracing::debug!(domain_uid = uid, %error, "the guest may still be frozen");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
                continue;
            }
            self.thawing().remove(&uid);
            // A guard released just now saw this task still registered and started no new one, so
            // check the mark again.
            let left = match self.files(&uid) {
                Ok(files) => Mark::read(&files).await.unwrap_or_default(),
                Err(_) => return,
            };
            if !left.freeze || !self.thawing().insert(uid.clone()) {
                return;
            }
        }
    }

    /// Makes one thaw attempt. Returns an error if the guest may still be frozen.
    async fn thaw_if_frozen(&self, uid: &str, begun: Instant) -> Result<(), Error> {
        let files = self.files(uid)?;
        let mark = Mark::read(&files).await?;
        if !mark.freeze {
            return Ok(());
        }
        let Some((mut vmm, status)) = connect_to_vmm(&files).await? else {
            return Mark::default().write(&files).await;
        };
        if status.state() != VmmState::Running {
            // The guest may yet resume on this node.
            return Err(Error::Domain("the guest is not running".into()));
        }
        match thaw_leftover(&mut GuestAgent::new(vmm.clone())).await {
            Ok(0) => {}
            Ok(filesystems) => {
                tracing::warn!(
                    domain_uid = uid,
                    filesystems,
                    "thawed a guest that was left frozen"
                );
            }
            Err(error) => {
                let was_never_frozen = match failure(&error) {
                    // The domain has no guest agent port, or its agent cannot freeze. A VMM that no
                    // longer runs the guest also rejects the call, hence the state check.
                    Failure::Refused => vmm.status().await?.state() == VmmState::Running,
                    Failure::Absent => mark.arrived && begun.elapsed() >= ARRIVAL_TIME_MAX,
                    Failure::Unresponsive | Failure::Other => false,
                };
                if !was_never_frozen {
                    return Err(error);
                }
            }
        }
        Mark { freeze: false, arrived: false, ..mark }.write(&files).await
    }

    fn thawing(&self) -> MutexGuard<'_, HashSet<String>> {
        self.thawing.lock()
    }

    fn files(&self, uid: &str) -> Result<DomainFiles, Error> {
        match is_uid(uid) {
            true => Ok(self.dirs.domain(uid)),
            false => Err(Error::Domain(format!("domain_uid: {uid:?}: expected a UUID"))),
        }
    }
}

impl Locks {
    fn of(&self, uid: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        // Drop locks without a holder or waiter.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(uid.to_owned()).or_default())
    }

    async fn wait_for(
        &self,
        uid: &str,
    ) -> Result<OwnedMutexGuard<()>, tokio::time::error::Elapsed> {
        tokio::time::timeout(LOCK_TIMEOUT, self.of(uid).lock_owned()).await
    }
}

fn busy(uid: &str) -> Error {
    Error::Busy(format!("domain {uid} is busy: its disks are being read, or it is starting"))
}

impl QuiesceGuard {
    /// Whether the domain has no VMM, so that holding it delays no guest.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.at_rest
    }

    /// Releases the guest. Returns true if its filesystems stayed frozen throughout, or no VMM ran.
    ///
    /// # Errors
    /// The VMM could not be resumed. Retries continue in the background.
    pub async fn release(mut self) -> Result<bool, Error> {
        match self.at_rest {
            true => Ok(true),
            false => self.undo().await,
        }
    }

    async fn quiesce(
        &mut self,
        files: &DomainFiles,
        vmm: &mut VmmClient,
        must_stop_writes: bool,
    ) -> Result<(), Error> {
        let mut agent = GuestAgent::new(vmm.clone());
        if let Err(error) = self.freeze(files, &mut agent).await {
            tracing::info!(
                domain_uid = self.uid,
                %error,
                "cannot freeze the guest's filesystems; pausing the VMM instead"
            );
        }
        if self.frozen == 0 || must_stop_writes {
            self.persist_mark(files, Mark { pause: true, ..self.mark }).await?;
            self.paused = Some(Instant::now());
            vmm.pause().await?;
        }
        Ok(())
    }

    /// Freezes the filesystems. The guest agent must first answer a status query, since an
    /// unresponsive one might execute the freeze much later.
    async fn freeze(&mut self, files: &DomainFiles, agent: &mut GuestAgent) -> Result<(), Error> {
        thaw_leftover(agent).await?;
        self.persist_mark(files, Mark { freeze: true, ..Mark::default() }).await?;
        match agent.freeze().await {
            Ok(filesystems) => {
                self.frozen = filesystems;
                self.mark.freeze = filesystems > 0;
                Ok(())
            }
            Err(error) => {
                // A slow guest agent executes this after the pending freeze.
                if thaw_leftover(agent).await.is_ok() {
                    self.mark.freeze = false;
                }
                Err(error)
            }
        }
    }

    /// Persists the next step before it is taken.
    async fn persist_mark(&mut self, files: &DomainFiles, mark: Mark) -> Result<(), Error> {
        self.mark = mark;
        mark.write(files).await
    }

    /// Returns whether the guest's filesystems have been frozen until now. A guest that may still
    /// be frozen is thawed in the background.
    async fn undo(&mut self) -> Result<bool, Error> {
        if self.mark == Mark::default() {
            return Ok(false);
        }
        let mut tries = 1;
        self.mark = loop {
            match self.quiescer.resume(&self.uid).await {
                Ok(left) => break left,
                Err(error) if tries >= RESUME_TRIES_MAX => return Err(error),
                Err(_) => tries += 1,
            }
            tokio::time::sleep(RETRY_MIN).await;
        };
        if let Some(paused) = self.paused.take() {
            let pause_ms = paused.elapsed().as_millis() as u64;
            tracing::info!(domain_uid = self.uid, pause_ms, "resumed the guest after a snapshot");
        }
        let files = self.quiescer.files(&self.uid)?;
        // A VMM that has ended meanwhile wrote nothing after the freeze.
        let mut quiesced = self.frozen > 0;
        if quiesced && let Some((vmm, _)) = connect_to_vmm(&files).await? {
            match GuestAgent::new(vmm).thaw().await {
                Ok(thawed) => {
                    // A process in the guest may have thawed some filesystems early.
                    quiesced = thawed >= self.frozen;
                    self.persist_mark(&files, Mark::default()).await?;
                }
                Err(error) => {
                    quiesced = false;
                    tracing::warn!(
                        domain_uid = self.uid,
                        %error,
                        "cannot thaw the guest's filesystems; retrying"
                    );
                }
            }
        }
        Ok(quiesced)
    }
}

impl Drop for QuiesceGuard {
    fn drop(&mut self) {
        drop(self.guest_lock.take());
        let (Some(lock), true) = (self.domain_lock.take(), self.mark != Mark::default()) else {
            return;
        };
        // Without a runtime the node agent is exiting; its next process acts on the mark.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let uid = std::mem::take(&mut self.uid);
        if self.mark.pause {
            runtime.spawn(self.quiescer.clone().resume_later(uid, lock));
        } else {
            self.quiescer.thaw_later(uid);
        }
    }
}

impl Mark {
    /// Writes the mark durably. An empty mark removes the file.
    async fn write(self, files: &DomainFiles) -> Result<(), Error> {
        let path = files.held.clone();
        blocking(move || match self == Self::default() {
            true => Ok(drover_storage::remove(&path)?),
            false => save_json(&path, MARK_VERSION, &self),
        })
        .await
    }

    /// Reads the mark. An unreadable file counts as both frozen and paused.
    async fn read(files: &DomainFiles) -> Result<Self, Error> {
        let path = files.held.clone();
        let mark = blocking(move || Ok(load_json::<Self>(&path, MARK_VERSION))).await?;
        let everything = Self { freeze: true, pause: true, arrived: false };
        Ok(mark.map_or(everything, Option::unwrap_or_default))
    }
}

/// Thaws filesystems left frozen earlier and returns their number. Success guarantees that no
/// earlier freeze is still pending.
async fn thaw_leftover(agent: &mut GuestAgent) -> Result<u64, Error> {
    match agent.is_frozen().await? {
        true => agent.thaw().await,
        false => Ok(0),
    }
}

/// Connects to the domain's VMM and fetches its status; `None` if there is no VMM process.
async fn connect_to_vmm(files: &DomainFiles) -> Result<Option<(VmmClient, VmmStatus)>, Error> {
    let error = match client::connect(&files.socket).await {
        Ok(mut vmm) => match vmm.status().await {
            Ok(status) if status.state() != VmmState::Exited => return Ok(Some((vmm, status))),
            Ok(_) => Error::Domain("the domain's VMM is exiting".into()),
            Err(error) => error,
        },
        Err(error) => error,
    };
    let lock = files.lock.clone();
    let has_process = move || match lock.exists() {
        true => match try_lock(&lock) {
            Ok(free) => Ok(free.is_none()),
            Err(source) => Err(Error::io("lock", &lock, source)),
        },
        false => Ok(false),
    };
    if blocking(has_process).await? { Err(error) } else { Ok(None) }
}

fn is_leaving(status: &VmmStatus) -> bool {
    status.migration.as_ref().is_some_and(|migration| {
        let has_ended = matches!(
            migration.progress(),
            MigrationProgress::Failed | MigrationProgress::Succeeded
        );
        migration.role() == MigrationRole::Source && !has_ended
    })
}
