//! The Raft thread, and the channels that connect it to the rest of the process and to peers.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use drover_identity::Dialer;
use drover_proto::raft::v1::GroupRecord;
use raft::eraftpb::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use super::core::{Core, Fatal, Input, Limits, Options, Output, Stored, Waiter};
use super::disk::Disk;
use super::identity::{Claim, GROUP_KEY, Identity, IdentityError};
use super::peers::{PeerRejection, Peers};
use super::service::{self, RaftServer};
use super::transport::Transport;
use crate::store::{
    CommitError, Engine, Leadership, MemberId, OpenError, Pulse, RaftChannels, ReadError, Request,
    Revision, RocksEngine, State, Status, Store, View,
};
use crate::version::ClusterVersion;

/// The Raft tick. Heartbeats are sent every tick, and the election timeout is 10 to 14 ticks.
pub const TICK: Duration = Duration::from_millis(100);
/// Delay before followers are notified of a commit, unless another entry notifies them first.
const ANNOUNCE_TIME: Duration = Duration::from_millis(3);
/// Maximum number of queued peer messages.
const INBOX_MAX: usize = 4096;
/// Maximum number of queued local requests.
const REQUESTS_MAX: usize = 4096;
/// Maximum number of inputs per queue that one turn processes with a single fsync.
const TURN_INPUTS_MAX: usize = 512;
/// Timeout for the leadership transfer at shutdown.
const TRANSFER_TIME: Duration = Duration::from_secs(3);

/// Timeout for the thread to stop after a failure.
const ABANDON_TIME: Duration = Duration::from_secs(2);

type CommitReply = oneshot::Sender<Result<Revision, CommitError>>;
type ReadReply = oneshot::Sender<Result<(), ReadError>>;

impl<T> Waiter for oneshot::Sender<T> {
    fn is_abandoned(&self) -> bool {
        self.is_closed()
    }
}

/// Inputs from the peers, and from tasks that this process runs beside the Raft thread.
pub(crate) enum Inbound {
    Message(Message),
    Snapshot { message: Message, state: Box<State> },
    SnapshotSent { to: MemberId, arrived: bool },
}

/// The startup options of a member.
#[derive(Clone, Debug)]
pub struct StartOptions {
    /// The identity claimed by the flags.
    pub claim: Claim,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Retention and queue limits.
    pub limits: Limits,
}

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Its data directory belongs to another member or cluster.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Its data is damaged.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The thread was not started.
    #[error("cannot start the Raft thread: {0}")]
    Thread(std::io::Error),
}

/// A fatal error of a running member. The process must exit.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Its disk has failed, or its data is damaged.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The other members rejected this member.
    #[error(transparent)]
    PeerRejection(#[from] PeerRejection),
    /// A broken invariant; the panic's own message is in the log.
    #[error("the Raft thread panicked")]
    Panicked,
}

/// A running member.
pub struct RunningMember {
    /// The handle to the store.
    pub store: Store,
    /// Its data directory's identity.
    pub identity: Identity,
    /// The Raft gRPC service, which the caller must serve at the member's address.
    pub server: RaftServer,
    refusals: mpsc::Receiver<PeerRejection>,
    /// Receives the thread's result; `None` once consumed.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
    stop: watch::Sender<bool>,
    registrar: JoinHandle<()>,
    /// Declared after `stop`, because dropping that is what stops the thread.
    _thread: ThreadExit,
}

/// When dropped, waits for the Raft thread to release the database. RocksDB aborts the process if
/// a thread is still using it while the process exits.
struct ThreadExit(std::sync::mpsc::Receiver<()>);

impl Drop for ThreadExit {
    fn drop(&mut self) {
        // Nothing is ever sent: the wait ends when the thread drops its sender.
        let _ = self.0.recv_timeout(ABANDON_TIME);
    }
}

/// Starts a member without waiting for a leader. Must be called on a tokio runtime.
///
/// # Errors
/// See [`StartError`].
pub fn start(options: StartOptions) -> Result<RunningMember, StartError> {
    start_with(options, Dialer::plain())
}

/// Like [`start`], but connects to peers through `dialer`.
///
/// # Errors
/// See [`StartError`].
pub fn start_with(options: StartOptions, dialer: Dialer) -> Result<RunningMember, StartError> {
    let storage_id = uuid::Uuid::new_v4().to_string();
    let (engine, stored) = RocksEngine::open_checked(&options.data_dir, |existing| {
        Identity::establish(existing, &options.claim, &storage_id)?;
        Ok::<_, StartError>(Stored::load(existing)?)
    })?;
    let engine: Arc<dyn Engine> = Arc::new(engine);
    let identity = Identity::establish(engine.as_ref(), &options.claim, &storage_id)?;
    let members = options.claim.members.clone();
    let core = Core::start(
        stored.map_or_else(|| Stored::load(engine.as_ref()), Ok)?,
        engine.clone(),
        Options {
            identity: identity.clone(),
            members: members.clone(),
            nonce: rand::random(),
            seed: rand::random(),
            limits: options.limits,
        },
    )?;

    let group = View::from(core.state().clone()).get::<GroupRecord>(GROUP_KEY);
    let cluster = ClusterVersion::from(group.map_or(0, |row| row.value.version));
    if cluster > ClusterVersion::LATEST {
        return Err(Fatal::Version { cluster, known: ClusterVersion::LATEST }.into());
    }
    let disk = Arc::new(Disk::new(options.data_dir));

    let (inbox, inbound) = mpsc::channel(INBOX_MAX);
    let (requests, requested) = mpsc::channel(REQUESTS_MAX);
    let (state, state_out) = watch::channel(core.state().clone());
    let (leadership, leadership_out) = watch::channel(Leadership::default());
    let (status, status_out) = watch::channel(core.status(|_| false));
    let (stop, stopping) = watch::channel(false);
    let (refuse, refusals) = mpsc::channel(1);

    let peers = Arc::new(Peers::new(identity.clone(), members, state_out.clone(), refuse));
    let pulse = Pulse::default();
    let store = Store::new(RaftChannels {
        pulse: pulse.clone(),
        engine,
        state: state_out,
        leadership: leadership_out,
        status: status_out,
        requests,
    });
    let mut transport = Transport::new(&peers, &inbox, dialer);
    transport.follow(&core.status(|_| false).members);
    let leadership = Arc::new(leadership);
    let watchdog =
        resign_when_stalled(Arc::downgrade(&leadership), status.subscribe(), pulse.clone());
    drover_telemetry::tasks::spawn("Raft watchdog", watchdog);
    let sink = OutputSink {
        transport,
        unreachable: Vec::new(),
        undelivered_snapshots: Vec::new(),
        state,
        leadership,
        status,
    };
    let node = Node { core, sink, inbound, requested, stopping, disk: disk.clone(), pulse };
    let (end, ended) = oneshot::channel();
    let (running, exit) = std::sync::mpsc::sync_channel(0);
    std::thread::Builder::new()
        .name("raft".to_owned())
        .spawn(move || {
            let result = std::panic::catch_unwind(AssertUnwindSafe(|| node.run()));
            drop(running);
            let result = match result {
                Ok(result) => result.map_err(Failure::from),
                Err(_) => Err(Failure::Panicked),
            };
            // The receiver is gone if the process is already exiting.
            let _ = end.send(result);
        })
        .map_err(StartError::Thread)?;
    let (registering, registered) = (peers.clone(), store.clone());
    let registrar = drover_telemetry::tasks::spawn("member registration", async move {
        registering.register(&registered).await
    });
    let server = service::server(peers, inbox, disk);
    Ok(RunningMember {
        store,
        identity,
        server,
        refusals,
        ended: Some(ended),
        stop,
        registrar,
        _thread: ThreadExit(exit),
    })
}

/// Withdraws the published leadership while the Raft thread is blocked. The other members have elected
/// a new leader by then, and agents must not keep their sessions here until their leases expire.
async fn resign_when_stalled(
    leadership: Weak<watch::Sender<Leadership>>,
    status: watch::Receiver<Status>,
    pulse: Pulse,
) {
    while let Some(leadership) = leadership.upgrade() {
        let has_others = status.borrow().members.len() > 1;
        if has_others && pulse.stall().is_some() && leadership.borrow().is_leader {
            tracing::error!("the Raft thread is blocked, probably by the disk: no longer leading");
            leadership.send_modify(|old| *old = Leadership { term: old.term, ..<_>::default() });
        }
        drop(leadership);
        tokio::time::sleep(5 * TICK).await;
    }
}

impl RunningMember {
    /// Resolves on a fatal error. Cancel-safe.
    pub async fn failed(&mut self) -> Failure {
        tokio::select! {
            Some(refused) = self.refusals.recv() => refused.into(),
            ended = ended(&mut self.ended) => match ended {
                Err(failure) => failure,
                // A clean exit requires `stop`, which consumes `self`.
                Ok(()) => Failure::Panicked,
            },
        }
    }

    /// Stops the thread without transferring leadership. The data directory is closed once every
    /// clone of the store is dropped.
    pub async fn abandon(mut self) {
        self.stop.send_replace(true);
        if timeout(ABANDON_TIME, self.finish()).await.is_err() {
            tracing::warn!("the Raft thread did not stop in time");
        }
    }

    async fn finish(&mut self) -> Result<(), Failure> {
        let result = ended(&mut self.ended).await;
        self.registrar.abort();
        // The cancellation error is expected.
        let _ = (&mut self.registrar).await;
        result
    }

    /// Transfers leadership if possible, then stops the thread. Keep serving the Raft service until
    /// this returns.
    ///
    /// # Errors
    /// The thread had failed.
    pub async fn stop(mut self) -> Result<(), Failure> {
        let mut leadership = self.store.leadership();
        if leadership.borrow().is_leader && self.store.status().members.len() > 1 {
            self.store.transfer_leadership().await;
            let gone = leadership.wait_for(|now| !now.is_leader && now.leader.is_some());
            if timeout(TRANSFER_TIME, gone).await.is_err() {
                tracing::warn!("leadership transfer timed out");
            }
        }
        self.stop.send_replace(true);
        self.finish().await
    }
}

/// Waits for the thread's result. Later calls return `Ok`.
async fn ended(
    receiver: &mut Option<oneshot::Receiver<Result<(), Failure>>>,
) -> Result<(), Failure> {
    let Some(waiting) = receiver else { return Ok(()) };
    let result = waiting.await;
    *receiver = None;
    result.unwrap_or(Err(Failure::Panicked))
}

struct Node {
    core: Core<CommitReply, ReadReply>,
    sink: OutputSink,
    inbound: mpsc::Receiver<Inbound>,
    requested: mpsc::Receiver<Request>,
    stopping: watch::Receiver<bool>,
    disk: Arc<Disk>,
    pulse: Pulse,
}

impl Node {
    fn run(mut self) -> Result<(), Fatal> {
        // Use a dedicated runtime, because each turn blocks on disk I/O.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .map_err(|e| Fatal::Damaged(format!("cannot create the Raft thread's timer: {e}")))?;
        runtime.block_on(self.turns())
    }

    async fn turns(&mut self) -> Result<(), Fatal> {
        let mut ticks = interval(TICK);
        // Skip missed ticks, so that a local stall is not mistaken for unresponsive peers.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut inbound = Vec::with_capacity(TURN_INPUTS_MAX);
        let mut requested = Vec::with_capacity(TURN_INPUTS_MAX);
        let mut announce = None;
        loop {
            let applied = self.core.applied();
            let mut ticked = false;
            tokio::select! {
                biased;
                _ = self.stopping.wait_for(|stop| *stop) => return Ok(()),
                _ = ticks.tick() => ticked = true,
                _ = self.inbound.recv_many(&mut inbound, TURN_INPUTS_MAX) => {}
                _ = self.requested.recv_many(&mut requested, TURN_INPUTS_MAX) => {}
                () = sleep_until(announce.unwrap_or_else(Instant::now)), if announce.is_some() => {
                    announce = None;
                    self.core.announce_commit();
                }
            }
            // Batch other pending inputs into the same turn and fsync.
            fill(&mut self.inbound, &mut inbound);
            fill(&mut self.requested, &mut requested);
            let tick = ticked.then_some(Input::Tick);
            let inputs = tick
                .into_iter()
                .chain(inbound.drain(..).map(Input::from))
                .chain(requested.drain(..).map(Input::from));
            for input in inputs {
                self.core.step(input, &mut |output| self.sink.put(output))?;
            }
            self.core.turn(&mut |output| self.sink.put(output))?;
            self.report_losses()?;
            if self.core.leadership().is_leader && self.core.applied() != applied {
                announce = Some(Instant::now() + ANNOUNCE_TIME);
            }
            if ticked {
                self.pulse.beat();
                // After a stall, this member may still lead.
                if *self.sink.leadership.borrow() != *self.core.leadership() {
                    self.sink.leadership.send_replace(self.core.leadership().clone());
                }
                self.publish_status();
            }
        }
    }

    /// Reports undelivered messages to Raft.
    fn report_losses(&mut self) -> Result<(), Fatal> {
        let unreachable = std::mem::take(&mut self.sink.unreachable);
        let snapshots = std::mem::take(&mut self.sink.undelivered_snapshots);
        let inputs = unreachable
            .into_iter()
            .map(Input::Unreachable)
            .chain(snapshots.into_iter().map(|to| Input::SnapshotSent { to, arrived: false }));
        for input in inputs {
            self.core.step(input, &mut |output| self.sink.put(output))?;
        }
        Ok(())
    }

    fn publish_status(&mut self) {
        let mut status = self.core.status(|id| self.sink.transport.connected(id));
        self.sink.transport.follow(&status.members);
        for member in &mut status.members {
            match member.id == status.member {
                true => member.disk = self.disk.space(),
                false => self.sink.transport.describe(member),
            }
        }
        self.sink.status.send_if_modified(|old| {
            let changed = *old != status;
            *old = status;
            changed
        });
    }
}

fn fill<T>(from: &mut mpsc::Receiver<T>, into: &mut Vec<T>) {
    while into.len() < TURN_INPUTS_MAX
        && let Ok(item) = from.try_recv()
    {
        into.push(item);
    }
}

impl From<Inbound> for Input<CommitReply, ReadReply> {
    fn from(inbound: Inbound) -> Self {
        match inbound {
            Inbound::Message(message) => Input::Message(message),
            Inbound::SnapshotSent { to, arrived } => Input::SnapshotSent { to, arrived },
            Inbound::Snapshot { message, state } => Input::Snapshot { message, state },
        }
    }
}

impl From<Request> for Input<CommitReply, ReadReply> {
    fn from(request: Request) -> Self {
        match request {
            Request::Commit { command, reply } => Input::Propose { command, waiter: reply },
            Request::Barrier { reply } => Input::Read { waiter: reply },
            Request::ChangeMembers { change, reply } => {
                Input::ChangeMembers { change, waiter: reply }
            }
            Request::TransferLeadership => Input::TransferLeadership,
            Request::RequestLeadership => Input::RequestLeadership,
        }
    }
}

/// Sends the core's outputs to peers, callers and watchers.
struct OutputSink {
    transport: Transport,
    unreachable: Vec<MemberId>,
    undelivered_snapshots: Vec<MemberId>,
    state: watch::Sender<State>,
    leadership: Arc<watch::Sender<Leadership>>,
    status: watch::Sender<Status>,
}

impl OutputSink {
    fn put(&mut self, output: Output<CommitReply, ReadReply>) {
        match output {
            Output::Send(message) => {
                let to = message.to;
                if !self.transport.send(message) {
                    self.unreachable.push(to);
                }
            }
            Output::SendSnapshot { message, state } => {
                let to = message.to;
                if !state.is_some_and(|state| self.transport.send_snapshot(message, *state)) {
                    self.undelivered_snapshots.push(to);
                }
            }
            Output::Applied { .. } => {}
            Output::Publish(state) => {
                self.state.send_replace(state);
            }
            // A caller that no longer waits has dropped its receiver.
            Output::Committed { waiter, result } => drop(waiter.send(result)),
            Output::Read { waiter, result } => drop(waiter.send(result)),
            Output::Leadership(leadership) => {
                tracing::info!(
                    leader = leadership.leader,
                    term = leadership.term,
                    is_leader = leadership.is_leader,
                    "Raft leadership has changed"
                );
                self.leadership.send_replace(leadership);
            }
        }
    }
}

/// Starts a single-member group for tests, and waits until it is the leader.
///
/// # Errors
/// The member failed to start.
///
/// # Panics
/// Panics if the member does not become the leader within 30 s.
pub async fn start_alone(data_dir: PathBuf) -> Result<RunningMember, StartError> {
    let members = BTreeMap::from([(1, "127.0.0.1:1".to_owned())]);
    let claim = Claim { cluster_id: "alone".to_owned(), member: 1, members, join: false };
    let running = start(StartOptions { claim, data_dir, limits: Limits::default() })?;
    let mut leadership = running.store.leadership();
    let leads = leadership.wait_for(|now| now.is_leader);
    let deadline = Instant::now() + Duration::from_secs(30);
    match tokio::time::timeout_at(deadline, leads).await {
        Ok(Ok(_)) => {}
        other => panic!("a single member does not lead: {:?}", other.is_ok()),
    }
    Ok(running)
}
