//! The connection to a domain's VMM: a pidfd for its process and a status stream from its API. The
//! agent re-establishes both after a restart. A VMM that is starting or hung has no API.

use std::future::pending;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use drover_proto::vmm::v1::{VmmState, VmmStatus};
use drover_vmm_api::config::DomainConfig;
use tonic::Streaming;
use tracing::Instrument;

use super::client::{self, VmmClient};
use super::launch::{self, LaunchMode};
use super::{Domain, NodeContext, files, lease};
use crate::decide::{Migration, Vmm};
use crate::error::{Error, blocking};
use crate::host::numa::{NumaNode, NumaPlacement};
use crate::host::process::{Process, lock_within, try_lock};
use crate::state::records::{DomainFiles, DomainRecord, Run};

/// How long a start waits for the domain's lock before it assumes that a VMM holds it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The known state of a domain's VMM, which may be absent.
#[derive(Debug)]
pub(super) struct VmmLink {
    seen: Vmm,
    process: Option<WatchedProcess>,
    api: Option<Api>,
    /// The exit status, if the process was a child of this agent.
    pub(super) exit_status: Option<ExitStatus>,
}

#[derive(Debug)]
struct WatchedProcess {
    process: Process,
    child: Option<Child>,
}

#[derive(Debug)]
struct Api {
    client: VmmClient,
    stream: Streaming<VmmStatus>,
    status: VmmStatus,
}

/// An event of a VMM.
#[derive(Debug)]
pub(super) enum VmmEvent {
    /// A status update was received.
    Status(Box<VmmStatus>),
    /// The API connection was lost.
    Lost,
    /// The process has exited.
    Ended,
}

impl VmmLink {
    pub(super) fn gone() -> Self {
        Self { seen: Vmm::Gone, process: None, api: None, exit_status: None }
    }

    /// The VMM's state as input to reconciliation.
    pub(super) fn seen(&self) -> &Vmm {
        &self.seen
    }

    pub(super) fn is_gone(&self) -> bool {
        self.seen == Vmm::Gone
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        matches!(self.seen, Vmm::Unresponsive { .. })
    }

    pub(super) fn has_exited(&self) -> bool {
        matches!(self.seen, Vmm::Live { state: VmmState::Exited, .. })
    }

    pub(super) fn status(&self) -> Option<&VmmStatus> {
        self.api.as_ref().map(|api| &api.status)
    }

    pub(super) fn client(&self) -> Option<VmmClient> {
        self.api.as_ref().map(|api| api.client.clone())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(|followed| followed.process.pid())
    }

    /// Waits for the next event, or forever if there is no VMM. Cancel-safe.
    pub(super) async fn event(&mut self) -> VmmEvent {
        let Self { process, api, .. } = self;
        let ended = async {
            match process {
                Some(followed) => followed.process.ended().await,
                None => pending().await,
            }
        };
        let sent = async {
            match api {
                Some(api) => api.stream.message().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = ended => VmmEvent::Ended,
            message = sent => match message {
                Ok(Some(status)) => VmmEvent::Status(Box::new(status)),
                Ok(None) | Err(_) => VmmEvent::Lost,
            },
        }
    }

    pub(super) fn apply(&mut self, event: VmmEvent, now_ms: u64) {
        match event {
            VmmEvent::Status(status) => self.set_status(*status),
            VmmEvent::Lost => {
                self.api = None;
                let handed_to = self.seen.handed_to();
                self.seen = Vmm::Unresponsive { since_ms: now_ms, handed_to };
            }
            VmmEvent::Ended => {
                let child = self.process.take().and_then(|followed| followed.child);
                // The process has already exited, so this does not block.
                self.exit_status = child.and_then(|mut child| child.wait().ok());
                self.api = None;
                self.seen = Vmm::Gone;
            }
        }
    }

    /// Waits for the process to exit. Returns false after the timeout.
    pub(super) async fn wait_for_exit(&mut self, timeout: Duration) -> bool {
        let Some(watched) = &self.process else { return true };
        let has_exited = tokio::time::timeout(timeout, watched.process.ended()).await.is_ok();
        if has_exited {
            self.apply(VmmEvent::Ended, 0);
        }
        has_exited
    }

    /// Whether the process has exited in a way that may mean that a successor has its guest.
    pub(super) fn may_have_successor(&self) -> bool {
        self.is_gone() && self.exit_status.is_none_or(|status| status.success())
    }

    /// Keeps a child for its exit status. Returns it if it is not the watched process.
    pub(super) fn adopt(&mut self, child: Child) -> Result<(), Child> {
        match &mut self.process {
            Some(watched) if watched.process.pid() == child.id() => watched.child = Some(child),
            _ => return Err(child),
        }
        Ok(())
    }

    /// Stores a status unless a newer one is known.
    pub(super) fn set_status(&mut self, status: VmmStatus) {
        let Some(api) = &mut self.api else { return };
        if is_older(&status, &api.status) {
            return;
        }
        let migration = status.migration.as_ref().map(|migration| Migration {
            id: migration.id.clone(),
            role: migration.role(),
            progress: migration.progress(),
        });
        let handed_to = match status.state() {
            VmmState::HandedOver | VmmState::Exited => self.seen.handed_to(),
            _ => 0,
        };
        self.seen = Vmm::Live { state: status.state(), migration, handed_to };
        api.status = status;
    }

    pub(super) fn set_handed_to(&mut self, epoch: u64) {
        if let Vmm::Live { handed_to, .. } | Vmm::Unresponsive { handed_to, .. } = &mut self.seen {
            *handed_to = epoch;
        }
    }

    pub(super) fn kill(&self) -> Result<(), Error> {
        let Some(followed) = &self.process else {
            return Err(Error::Domain("the VMM's process has not been found yet".into()));
        };
        followed.process.kill().map_err(|source| Error::Process { action: "kill it", source })
    }
}

/// Call responses and stream messages can be reordered. Old VMMs always send sequence 0.
fn is_older(status: &VmmStatus, than: &VmmStatus) -> bool {
    status.sequence != 0 && status.sequence < than.sequence
}

/// Describes the exit status of a VMM that left no exit record.
pub(super) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("the VMM exited with status {code}"),
        (None, Some(libc::SIGSYS)) => {
            "the VMM was killed for a system call that its seccomp filter forbids: the guest may \
             have compromised it; see the node's kernel log for the call"
                .into()
        }
        (None, Some(signal)) => format!("the VMM was killed by signal {signal}"),
        (None, None) => "the VMM exited".into(),
    }
}

impl Domain {
    /// At the agent's start: reads the domain's record, and looks for its VMM.
    pub(super) async fn load(&mut self) {
        let files = self.files.clone();
        let load = move || {
            let handover = files::read_handover(&files).unwrap_or_default();
            Ok((DomainRecord::load(&files), handover))
        };
        match blocking(load).await {
            Ok((Ok(record), _)) => self.record = record,
            // Without a handover, the VMM's status and the controller's assignment replace the record.
            Ok((Err(error), None)) if error.is_damaged_record() => {
                tracing::error!(uid = self.uid, %error, "rebuilding the domain's record; check the system disk");
            }
            Ok((Err(error), handover)) => {
                tracing::error!(uid = self.uid, %error, "the domain's record cannot be used");
                let text = format!("{error}; remove this file, and restart drover-agent");
                self.record_damage = Some((text, handover));
            }
            Err(error) => self.record_damage = Some((error.to_string(), None)),
        }
        self.history.ended_ms = self.now_ms();
        let log = self.log_span();
        self.find_vmm().instrument(log.clone()).await;
        self.record_status().instrument(log.clone()).await;
        self.follow_lease().instrument(log).await;
        if let (Some(pid), Some(status)) = (self.vmm.pid(), self.vmm.status()) {
            self.numa = self.context.numa.find(pid, status.vcpus, status.memory_bytes);
        }
        // The VMM may have been started without core scheduling.
        if let Some(pid) = self.vmm.pid().filter(|_| self.context.smt.uses_core_scheduling())
            && let Err(error) = crate::host::core_scheduling::isolate_process(pid)
        {
            tracing::warn!(uid = self.uid, %error, "cannot apply core scheduling to the VMM");
        }
        self.publish();
    }

    pub(super) fn numa_node(&self) -> Option<NumaNode> {
        self.numa.as_ref().map(NumaPlacement::node)
    }

    /// Finds the VMM's process, unless already known, and connects to its API.
    pub(super) async fn find_vmm(&mut self) {
        if self.vmm.process.is_none() {
            let files = self.files.clone();
            let pid = self.record.as_ref().and_then(|record| record.run.as_ref()?.pid);
            match blocking(move || find_process(&files, pid)).await {
                Ok(ProcessLookup::NoProcess) => {
                    if !self.vmm.is_gone() {
                        self.vmm = VmmLink::gone();
                    }
                    return;
                }
                Ok(ProcessLookup::Process(process)) => {
                    self.vmm.process = Some(WatchedProcess { process, child: None });
                }
                Ok(ProcessLookup::Unknown) => {}
                Err(error) => {
                    tracing::warn!(uid = self.uid, %error, "cannot look up the VMM process");
                }
            }
            if !self.vmm.is_unresponsive() {
                self.vmm.seen = Vmm::Unresponsive { since_ms: self.now_ms(), handed_to: 0 };
            }
        }
        if self.connect_to_vmm().await.is_err() {
            self.read_handover().await;
        }
    }

    /// Reads the VMM's handover record.
    async fn read_handover(&mut self) {
        let files = self.files.clone();
        let run_epoch = self.record.as_ref().and_then(|r| r.run.as_ref()).map_or(0, |r| r.epoch);
        match blocking(move || files::read_handover(&files)).await {
            Ok(Some(handover)) if handover.to_epoch > run_epoch => {
                self.vmm.set_handed_to(handover.to_epoch);
            }
            Ok(_) => {}
            Err(error) => {
                // The target epoch is unknown, so prevent any assignment from resuming the guest.
                tracing::error!(uid = self.uid, %error, "cannot read the VMM's handover record");
                self.vmm.set_handed_to(u64::MAX);
            }
        }
    }

    /// Connects to the VMM's API.
    pub(super) async fn connect_to_vmm(&mut self) -> Result<(), Error> {
        let mut client = client::connect(&self.files.socket).await?;
        let status = client.status().await?;
        if status.domain_uid != self.uid {
            return Err(Error::Domain(format!(
                "the VMM on {} runs domain {}",
                self.files.socket.display(),
                status.domain_uid
            )));
        }
        let stream = client.watch().await?;
        self.vmm.api = Some(Api { client, stream, status: status.clone() });
        self.vmm.set_status(status);
        self.live_since.get_or_insert_with(tokio::time::Instant::now);
        Ok(())
    }

    /// Persists changes of the VMM's status: whether the guest runs, its epoch and its pid.
    pub(super) async fn record_status(&mut self) {
        let Some(status) = self.vmm.status() else { return };
        let (pid, epoch, state) = (self.vmm.pid(), status.epoch, status.state());
        let runs = matches!(state, VmmState::Running | VmmState::Paused);
        let known = self.record.clone();
        let mut record = known.clone().unwrap_or_else(|| DomainRecord {
            uid: self.uid.clone(),
            // Rebuild a lost record from the VMM's status.
            name: self.desired.assigned().map(|a| a.name.clone()).unwrap_or_default(),
            ..DomainRecord::default()
        });
        let run = record
            .run
            .get_or_insert_with(|| Run { boot_id: self.context.boot_id.clone(), ..Run::default() });
        run.pid = pid.or(run.pid);
        // The guest resumes after a migration or from a saved state.
        let arrives = runs && !run.ran && (run.incoming.is_some() || run.restore.is_some());
        // A source paused for switchover has run the guest; a paused destination has not.
        run.ran |= runs;
        let restored = run.restore.clone().filter(|_| run.ran);
        run.epoch = run.epoch.max(epoch);
        record.epoch = record.epoch.max(run.epoch);
        // The saved state that the guest was restored from is consumed.
        record.restored = restored.or(record.restored);
        if arrives && let Err(error) = self.context.quiescer.guest_arrived(&self.uid).await {
            tracing::warn!(uid = self.uid, %error, "cannot record that the guest may be frozen");
        }
        if known.as_ref() != Some(&record) {
            match self.save(record).await {
                Ok(()) => self.record_damage = None,
                Err(error) => {
                    tracing::warn!(uid = self.uid, %error, "cannot write the domain's record");
                }
            }
        }
        if state == VmmState::HandedOver {
            self.read_handover().await;
        }
    }

    /// Starts the VMM's process. Its standard input is the domain's lock file, which identifies it.
    pub(super) async fn spawn(
        &mut self,
        config: DomainConfig,
        incoming: bool,
        lease_generation: u64,
    ) -> Result<(), Error> {
        let files = self.files.clone();
        let context = self.context.clone();
        let placement = context.numa.place(config.vcpus, config.memory_bytes);
        let numa = placement.as_ref().map(NumaPlacement::node);
        let followed = blocking(move || {
            if files.host_shutdown.exists() {
                drover_storage::remove(&files.host_shutdown)?;
            }
            spawn_vmm(&context, &files, &config, incoming, lease_generation, numa)
        })
        .await?;
        self.numa = placement;
        self.vmm = VmmLink {
            seen: Vmm::Unresponsive { since_ms: self.now_ms(), handed_to: 0 },
            process: Some(followed),
            api: None,
            exit_status: None,
        };
        self.live_since = None;
        Ok(())
    }
}

enum ProcessLookup {
    NoProcess,
    Process(Process),
    /// A process has the domain's lock, but cannot be found yet.
    Unknown,
}

/// Tries the recorded pid first: a search of all processes for each domain takes quadratic time.
fn find_process(files: &DomainFiles, recorded: Option<u32>) -> Result<ProcessLookup, Error> {
    if !files.lock.exists() {
        return Ok(ProcessLookup::NoProcess);
    }
    let current =
        try_lock(&files.lock).map_err(|err| Error::io("lock", &files.lock, err))?.is_none();
    if !current {
        return Ok(ProcessLookup::NoProcess);
    }
    let recorded = recorded.and_then(|pid| Process::follow(pid, &files.lock).ok()?);
    match recorded.map_or_else(|| Process::find(&files.lock), |process| Ok(Some(process))) {
        Ok(Some(process)) => Ok(ProcessLookup::Process(process)),
        Ok(None) => Ok(ProcessLookup::Unknown),
        Err(source) => Err(Error::Process { action: "find it", source }),
    }
}

fn spawn_vmm(
    context: &NodeContext,
    files: &DomainFiles,
    config: &DomainConfig,
    incoming: bool,
    lease_generation: u64,
    numa: Option<NumaNode>,
) -> Result<WatchedProcess, Error> {
    let fail = |action: &'static str| move |source| Error::Process { action, source };
    drover_storage::create_dir(&files.run_dir)?;
    drover_storage::create_dir(&files.out)?;
    let lock = lock_within(&files.lock, LOCK_TIMEOUT);
    let Some(lock) = lock.map_err(|err| Error::io("lock", &files.lock, err))? else {
        return Err(Error::Domain("a VMM for this domain is already running".into()));
    };
    // The lock was free, so these sockets are stale.
    for socket in [&files.socket, &files.socket_receiver] {
        match std::fs::remove_file(socket) {
            Err(err) if err.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::io("remove", socket, err));
            }
            _ => {}
        }
    }
    let mode = if incoming { LaunchMode::Incoming } else { LaunchMode::Boot };
    lease::create(&files.lease, lease_generation)?;
    let needs_lease = lease_generation != 0;
    let mut child = launch::spawn(context, files, config, mode, needs_lease, lock.into(), numa)?;
    match Process::follow(child.id(), &files.lock) {
        Ok(Some(process)) => Ok(WatchedProcess { process, child: Some(child) }),
        // The VMM exited immediately. Its pid cannot be reused until it is reaped.
        Ok(None) => {
            let status = child.wait().map_err(fail("wait for it"))?;
            Err(Error::Domain(files::exit_message(files, &describe(status))))
        }
        Err(source) => {
            let _ = child.kill();
            let _ = child.wait();
            Err(Error::Process { action: "watch it", source })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A delayed stream message must not overwrite the newer status from a call's response.
    #[test]
    fn stale_statuses_are_ignored() {
        let status = |sequence| VmmStatus { sequence, ..VmmStatus::default() };
        assert!(is_older(&status(4), &status(5)));
        for (new, last) in [(5, 5), (6, 5), (0, 5), (5, 0), (0, 0)] {
            assert!(!is_older(&status(new), &status(last)), "{new} after {last}");
        }
    }
}
