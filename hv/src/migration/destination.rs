//! The destination of a live migration. [`DestinationMachine`] decides what happens next; this
//! module carries it out with the machine, the network and the disks.
//!
//! Pages and blocks arrive on all connections; `receivers` has the threads of the additional ones.
//! Every connection stores its data through the `inbox`, and `disks` writes the guest's disks.
//! `compare` finds the blocks that they have already.

mod compare;
mod disks;
#[cfg(test)]
mod fuzz;
mod inbox;
mod receivers;

use std::collections::VecDeque;
use std::io;
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedMigration};
use drover_vmm_api::sockets::CONNECT_TIMEOUT;

use super::destination_machine::{
    DestinationAction, DestinationEvent, DestinationMachine, DestinationState,
};
use super::link::{IncomingMessage, Link, decode_reason, protocol_error, wait_for};
use super::low_priority::LowPriorityGuard;
use super::wire::{self, CONNECTIONS_MAX, Extensions, Hello, MessageKind, TransferTotals};
use super::{DestinationControl, IDLE_TIMEOUT, LISTEN_TIMEOUT, MigrationError, Observer, pages};
use super::{comparison, encryption};
use crate::migratable::{MigratableVm, RestorePurpose, Shape};
use crate::state;
use compare::BaseReader;
use disks::DestinationDisks;
use inbox::{Buffers, Inbox};
use receivers::Receivers;

/// Maximum number of rejected connections from other peers before the migration fails.
const REJECTED_MAX: usize = 64;
/// The disks are synced this often within a round, which bounds the data in their own caches.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The parameters of a destination.
#[derive(Debug, Clone)]
pub struct DestinationConfig {
    /// The migration's id, unique in the cluster.
    pub migration_id: String,
    /// The token by which the source authenticates itself.
    pub token: String,
    /// The shape of the machine that waits for the guest.
    pub shape: Shape,
    /// Maximum number of connections. The source may offer fewer. See
    /// [`drover_vmm_api::sockets::connections`].
    pub connections: u16,
    /// The optional messages that it accepts.
    pub extensions: Extensions,
    /// The serial numbers of the disks whose content is a base for the copy.
    pub based_disks: Vec<String>,
}

/// The outcome of a migration on the destination.
#[derive(Debug)]
pub enum DestinationOutcome {
    /// The guest runs here.
    Running,
    /// The guest never ran here, and the machine cannot be used.
    Failed(MigrationError),
}

/// A destination that is listening for its source.
#[derive(Debug)]
pub struct Incoming {
    listener: TcpListener,
    address: String,
}

impl Incoming {
    /// Listens at host:port. For port 0 the system chooses one.
    ///
    /// # Errors
    /// When the address does not belong to this host, or the port is taken.
    pub fn bind(address: &str) -> io::Result<Self> {
        let addresses: Vec<_> = address.to_socket_addrs()?.collect();
        Self::on(TcpListener::bind(&addresses[..])?)
    }

    /// Uses an already listening socket.
    ///
    /// # Errors
    /// Fails if the socket cannot be made non-blocking or has no local address.
    pub fn on(listener: TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?.to_string();
        Ok(Self { listener, address })
    }

    /// The address on which it listens, host:port.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Receives a guest into this machine. Returns when it runs here, or never will.
    pub fn run(
        self,
        vm: &mut dyn MigratableVm,
        config: &DestinationConfig,
        control: &DestinationControl,
        observer: Observer<'_>,
    ) -> DestinationOutcome {
        let deadline = Instant::now() + LISTEN_TIMEOUT;
        let mut session = DestinationSession {
            incoming: self,
            vm,
            config,
            control,
            observer,
            deadline,
            rejected: 0,
            silent: VecDeque::new(),
            link: None,
            receivers: None,
            inbox: None,
            extensions: Extensions::default(),
            announced_rate: 0,
            image: Vec::new(),
            paused_at: None,
            times: PauseTimes::default(),
            priority: LowPriorityGuard::inactive(),
            error: None,
        };
        let outcome = session.run();
        control.pacing.forget_sockets();
        outcome
    }
}

struct DestinationSession<'a, 'o> {
    incoming: Incoming,
    vm: &'a mut dyn MigratableVm,
    config: &'a DestinationConfig,
    control: &'a DestinationControl,
    observer: Observer<'o>,
    deadline: Instant,
    rejected: usize,
    /// Accepted connections that have sent nothing yet. The source's agent opens them, and a busy
    /// host can take many seconds to pass them to its VMM.
    silent: VecDeque<TcpStream>,
    link: Option<Link>,
    /// The additional connections. Like `inbox`, set when WELCOME is sent.
    receivers: Option<Receivers>,
    inbox: Option<Arc<Inbox>>,
    /// Those that both sides have.
    extensions: Extensions,
    /// The value in the last RATE.
    announced_rate: u64,
    image: Vec<u8>,
    /// When PAUSED arrived.
    paused_at: Option<Instant>,
    times: PauseTimes,
    priority: LowPriorityGuard,
    error: Option<MigrationError>,
}

/// Durations of the destination's steps during the downtime.
#[derive(Debug, Default)]
struct PauseTimes {
    restore: Duration,
    sync: Duration,
    commit_wait: Duration,
    resume: Duration,
    announce: Duration,
}

/// Calls a function and measures how long it takes.
fn timed<T>(run: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let result = run();
    (result, start.elapsed())
}

impl DestinationSession<'_, '_> {
    fn run(&mut self) -> DestinationOutcome {
        let mut machine = DestinationMachine::new();
        let mut event = DestinationEvent::Start;
        loop {
            let action = match machine.step(event) {
                Ok(action) => action,
                Err(illegal) => unreachable!("{illegal}"),
            };
            if action == DestinationAction::Finish {
                self.report(machine.state());
                return self.finish(machine.state());
            }
            // Send READY to the source before reporting it, to keep the downtime short.
            if machine.state() != DestinationState::Ready {
                self.report(machine.state());
            }
            event = match self.perform(action) {
                Ok(event) => event,
                Err(error) => self.event_of(error),
            };
        }
    }

    fn perform(&mut self, action: DestinationAction) -> Result<DestinationEvent, MigrationError> {
        match action {
            DestinationAction::Listen => self.listen(),
            DestinationAction::Greet => self.greet(),
            DestinationAction::Join => self.join(),
            DestinationAction::Receive => self.receive(),
            DestinationAction::Restore => {
                let state = state::decode(&std::mem::take(&mut self.image))?;
                let paused_at = self.paused_at.unwrap_or_else(Instant::now);
                let purpose = RestorePurpose::LiveMigration { paused_at };
                let (restored, time) = timed(|| self.vm.restore_state(state, purpose));
                self.times.restore = time;
                restored?;
                Ok(DestinationEvent::Restored)
            }
            DestinationAction::SyncDisks => {
                let disks = &self.inbox()?.disks;
                let (synced, time) = timed(|| disks.sync());
                synced?;
                // Read-only disks were open a second time, for writing.
                disks.close();
                self.times.sync = time;
                Ok(DestinationEvent::Synced)
            }
            DestinationAction::AwaitCommit => {
                self.control.set_ready(true);
                let sent = self.link()?.send(MessageKind::Ready, &[]);
                self.report(DestinationState::Ready);
                sent?;
                let (event, time) = timed(|| self.await_commit());
                self.times.commit_wait = time;
                event
            }
            DestinationAction::AwaitController => self.await_controller(),
            DestinationAction::LockDisks => {
                self.control.set_ready(false);
                disks::lock_shared(self.vm)?;
                Ok(DestinationEvent::DisksLocked)
            }
            DestinationAction::Resume => {
                let (resumed, time) = timed(|| self.vm.resume());
                self.times.resume = time;
                resumed?;
                self.times.announce = timed(|| self.vm.announce()).1;
                if let Some(link) = &mut self.link
                    && let Err(error) = link.send(MessageKind::Running, &[])
                {
                    tracing::warn!(%error, "cannot notify the source that the guest is running here");
                }
                self.vm.boost_after_arrival();
                Ok(DestinationEvent::Resumed)
            }
            DestinationAction::Finish => unreachable!("`run` handles it"),
        }
    }

    /// The event for an error. After READY the loss of the connection does not end the migration,
    /// while an ABORT of the source or a cancellation does.
    fn event_of(&mut self, error: MigrationError) -> DestinationEvent {
        let event = match error {
            MigrationError::Aborted(_) | MigrationError::Cancelled => DestinationEvent::Aborted,
            MigrationError::Link { .. } => DestinationEvent::LinkLost,
            _ => DestinationEvent::Failed,
        };
        tracing::warn!(%error, "a step of the incoming migration failed");
        self.error = Some(error);
        event
    }

    fn listen(&mut self) -> Result<DestinationEvent, MigrationError> {
        let failed = MigrationError::link("waiting for the source");
        self.link = None;
        loop {
            if self.control.is_ended() {
                return Ok(self.cancelled());
            }
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || self.rejected + self.silent.len() > REJECTED_MAX {
                self.error = Some(failed(io::ErrorKind::TimedOut.into()));
                return Ok(DestinationEvent::Failed);
            }
            match self.incoming.listener.accept() {
                Ok((stream, peer)) => {
                    tracing::info!(%peer, "accepted a connection for the incoming migration");
                    self.silent.push_back(stream);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    self.error = Some(failed(error));
                    return Ok(DestinationEvent::Failed);
                }
            }
            let others = [self.incoming.listener.as_fd(), self.wake()];
            let fds = Vec::from_iter(self.silent.iter().map(AsFd::as_fd).chain(others));
            let first = match wait_for(&fds, Some(left)) {
                Ok(readable) => readable.into_iter().position(|is_readable| is_readable),
                Err(error) => {
                    self.error = Some(failed(error));
                    return Ok(DestinationEvent::Failed);
                }
            };
            if let Some(stream) = first.and_then(|index| self.silent.remove(index)) {
                self.link = Some(Link::new(stream)?);
                return Ok(DestinationEvent::Connected);
            }
        }
    }

    fn cancelled(&mut self) -> DestinationEvent {
        self.error = Some(MigrationError::Cancelled);
        DestinationEvent::Failed
    }

    fn greet(&mut self) -> Result<DestinationEvent, MigrationError> {
        let token = self.config.token.clone();
        if let Err(why) = encryption::as_destination(self.link()?, &token) {
            return Ok(self.reject(&why));
        }
        let message = match self.link()?.receive_first(MessageKind::Hello) {
            Ok(message) => message,
            Err(error) => return Ok(self.reject(&error.to_string())),
        };
        let hello = match Hello::decode(&message.payload) {
            Ok(hello) => hello,
            Err(error) => return Ok(self.reject(&error.to_string())),
        };
        let known = hello.migration_id == self.config.migration_id
            && wire::same_secret(&hello.token, &self.config.token);
        if !known {
            return Ok(self.reject("this migration is not expected here"));
        }
        let expected = self.control.epoch();
        let fits = match hello.to_epoch {
            epoch if epoch != expected => Err(format!("epoch: {epoch}; accepted: {expected}")),
            _ => self.config.shape.accepts(&hello.shape),
        };
        if let Err(why) = fits {
            return self.refuse(why);
        }
        // Memory must be zero, as zero pages are not sent. Does nothing in a new machine.
        pages::clear(self.vm.memory()).map_err(MigrationError::link("clearing memory"))?;
        let zeroed = match DestinationDisks::prepare(self.vm.disks(), &self.config.based_disks) {
            Ok((disks, zeroed)) => {
                self.inbox = Some(Arc::new(Inbox::new(self.vm.memory().clone(), disks)?));
                zeroed
            }
            Err(error) => return self.refuse(error.to_string()),
        };
        let DestinationConfig { migration_id, token, .. } = self.config;
        let allowed = message.argument.min(self.config.connections).clamp(1, CONNECTIONS_MAX);
        self.receivers = Some(Receivers::new(migration_id, token, allowed));
        self.control.pacing.add_socket(self.link()?.handle()?);
        self.link()?.send_with(MessageKind::Welcome, &wire::encode_welcome(&zeroed), allowed)?;
        Ok(DestinationEvent::Accepted)
    }

    /// Accepts the additional connections that WELCOME allowed.
    fn join(&mut self) -> Result<DestinationEvent, MigrationError> {
        let step = "waiting for the additional connections";
        let failed = MigrationError::link(step);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let inbox = Arc::clone(self.inbox()?);
        loop {
            if self.control.is_ended() {
                return Ok(self.cancelled());
            }
            inbox.failure.check()?;
            let receivers = self.receivers()?;
            if receivers.are_complete() {
                self.silent.clear();
                self.priority = LowPriorityGuard::begin();
                return Ok(DestinationEvent::Joined);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || self.rejected > REJECTED_MAX {
                return Err(failed(io::ErrorKind::TimedOut.into()));
            }
            let accept = || self.incoming.listener.accept().map(|(stream, _)| stream);
            match self.silent.pop_front().map_or_else(accept, Ok) {
                Ok(stream) => {
                    // Valid connections count too, so that the total is bounded.
                    self.rejected += 1;
                    stream
                        .try_clone()
                        .into_iter()
                        .for_each(|it| self.control.pacing.add_socket(it));
                    self.receivers()?.add(stream, &inbox)?;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(failed(error)),
            }
            let link = self.link.as_ref().map(|link| link.stream().as_fd());
            let Some(link) = link else { return Err(failed(io::ErrorKind::NotConnected.into())) };
            let listener = self.incoming.listener.as_fd();
            let fds = [listener, inbox.failure.fd(), self.wake(), link];
            let readable = wait_for(&fds, Some(left)).map_err(MigrationError::link(step))?;
            inbox.failure.clear_wake();
            // Before all connections are made, the source sends nothing here but ABORT.
            if readable[3] && !self.receivers()?.are_complete() {
                self.link()?.expect(MessageKind::Abort, IDLE_TIMEOUT)?;
                return Err(failed(io::ErrorKind::ConnectionAborted.into()));
            }
        }
    }

    /// Sends REFUSE to a source whose guest is incompatible with this machine.
    fn refuse(&mut self, why: String) -> Result<DestinationEvent, MigrationError> {
        self.link()?.send(MessageKind::Refuse, &wire::encode_reason(&why))?;
        self.error = Some(MigrationError::Refused(why));
        Ok(DestinationEvent::Failed)
    }

    /// Rejects a connection that is not from the source, and keeps listening.
    fn reject(&mut self, why: &str) -> DestinationEvent {
        self.rejected += 1;
        tracing::warn!(why, "rejected a connection that is not from the migration's source");
        if let Some(link) = &mut self.link {
            // Fails when the connection is broken.
            let _ = link.send(MessageKind::Refuse, &wire::encode_reason(why));
        }
        DestinationEvent::Rejected
    }

    /// Receives blocks and pages until the state arrives.
    fn receive(&mut self) -> Result<DestinationEvent, MigrationError> {
        let inbox = Arc::clone(self.inbox()?);
        let (mut synced_round, mut synced) = (0, Instant::now());
        let (mut buffers, mut base) = (Buffers::default(), BaseReader::default());
        loop {
            if self.control.is_ended() {
                return Ok(self.cancelled());
            }
            let message = self.next_message(&inbox)?;
            self.priority.end_in_time();
            self.follow_agent(&inbox)?;
            match message.kind {
                kind if kind.has_data() => {
                    inbox.receive_data(self.link()?, &message, &mut buffers)?
                }
                MessageKind::Compare => {
                    let request =
                        comparison::Request::decode(&message.payload).map_err(protocol_error)?;
                    let reply = base.compare(&inbox.disks, &request)?;
                    self.link()?.send(MessageKind::Compared, &reply.encode())?;
                }
                MessageKind::Round => {
                    let (round, sent) =
                        wire::decode_round(&message.payload).map_err(protocol_error)?;
                    self.wait_for_total(&inbox, sent, false)?;
                    if sent.pages > 0 {
                        inbox.end_first_pass();
                        self.priority.end();
                    }
                    // The number changes at the end of a round. The measured rate then includes the
                    // disks, and little is left to sync in the pause.
                    if round != synced_round || synced.elapsed() >= SYNC_INTERVAL {
                        inbox.disks.sync()?;
                        (synced_round, synced) = (round, Instant::now());
                    }
                    let accepted = self.config.extensions.common(message.argument);
                    if message.argument != 0 {
                        self.extensions = accepted;
                    }
                    let ack = wire::encode_round(round, sent);
                    self.link()?.send_with(MessageKind::RoundAck, &ack, accepted.bits())?;
                    self.follow_agent(&inbox)?;
                }
                MessageKind::Rehearsal => {
                    let state = state::decode(&message.payload)?;
                    self.vm.restore_state(state, RestorePurpose::Rehearsal)?;
                    self.link()?.send(MessageKind::Rehearsed, &[])?;
                }
                MessageKind::Paused => {
                    self.paused_at = Some(Instant::now());
                    self.priority.end();
                    self.vm.redirect_traffic();
                }
                MessageKind::State => {
                    let (sent, image) =
                        TransferTotals::decode(&message.payload).map_err(protocol_error)?;
                    self.wait_for_total(&inbox, sent, true)?;
                    self.image = image.to_vec();
                    return Ok(DestinationEvent::StateReceived);
                }
                MessageKind::Abort => {
                    return Err(MigrationError::Aborted(decode_reason(&message.payload)?));
                }
                kind => {
                    return Err(MigrationError::Protocol(format!(
                        "unexpected {kind:?} during pre-copy"
                    )));
                }
            }
        }
    }

    /// Applies the allocations that the agent has sent, and passes its rate on to the source.
    fn follow_agent(&mut self, inbox: &Inbox) -> Result<(), MigrationError> {
        for (index, disk) in self.vm.disks().iter().enumerate() {
            if let Some(ranges) = self.control.take_allocation(&disk.serial) {
                inbox.disks.set_inherited(index, ranges);
            }
        }
        let rate = self.control.pacing.share().bytes_per_second;
        if self.extensions.rate && self.paused_at.is_none() && rate != self.announced_rate {
            self.announced_rate = rate;
            self.link()?.send(MessageKind::Rate, &rate.to_le_bytes())?;
        }
        Ok(())
    }

    /// Receives the next message on the first connection. Fails as soon as an additional connection
    /// fails.
    fn next_message(&mut self, inbox: &Inbox) -> Result<IncomingMessage, MigrationError> {
        if self.receivers()?.are_none() {
            return self.link()?.receive(IDLE_TIMEOUT);
        }
        match self.link()?.wait_readable(&inbox.failure, IDLE_TIMEOUT) {
            Ok(()) => self.link()?.receive(IDLE_TIMEOUT),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Waits until all data sent by the source has arrived. With a single connection there is
    /// nothing to wait for, so missing data is an immediate error.
    fn wait_for_total(
        &mut self,
        inbox: &Inbox,
        sent: TransferTotals,
        last: bool,
    ) -> Result<(), MigrationError> {
        let alone = self.receivers()?.are_none();
        inbox.wait_for_total(sent, alone, last || alone).map_err(|error| self.explain(error))
    }

    /// Replaces a connection error with the reason from the source's ABORT, if one was sent.
    fn explain(&mut self, error: MigrationError) -> MigrationError {
        match error {
            MigrationError::Link { .. } => {
                self.link.as_mut().and_then(Link::abort_reason).unwrap_or(error)
            }
            error => error,
        }
    }

    /// After READY: waits for COMMIT, the loss of the connection, or the controller's decision.
    fn await_commit(&mut self) -> Result<DestinationEvent, MigrationError> {
        loop {
            if let Some(event) = self.controller_decision() {
                return Ok(event);
            }
            let wake = self.wake();
            let link = self.link.as_ref().map(|link| link.stream().as_fd());
            let Some(link) = link else { return Ok(DestinationEvent::LinkLost) };
            let readable = wait_for(&[link, wake], Some(IDLE_TIMEOUT))
                .map_err(MigrationError::link("waiting for COMMIT"))?;
            // A timeout is not an error here: TCP keepalive detects a lost source.
            if readable[0] {
                self.link()?.expect(MessageKind::Commit, IDLE_TIMEOUT)?;
                return Ok(DestinationEvent::CommitReceived);
            }
        }
    }

    fn await_controller(&mut self) -> Result<DestinationEvent, MigrationError> {
        self.link = None;
        loop {
            if let Some(event) = self.controller_decision() {
                return Ok(event);
            }
            if let Err(error) = wait_for(&[self.wake()], Some(IDLE_TIMEOUT)) {
                tracing::error!(
                    %error,
                    "waiting for the controller's decision failed: trying again"
                );
                std::thread::sleep(Duration::from_secs(1));
            }
        }
    }

    fn controller_decision(&self) -> Option<DestinationEvent> {
        // Drain the eventfd; the decision itself is read below.
        let _ = self.control.wake_fd().read();
        if self.control.taken_over() {
            Some(DestinationEvent::TakeOver)
        } else if self.control.is_ended() {
            Some(DestinationEvent::Aborted)
        } else {
            None
        }
    }

    fn finish(&mut self, state: DestinationState) -> DestinationOutcome {
        if state == DestinationState::Running {
            tracing::info!(times = ?self.times, "migration complete: the guest is running on this node");
            return DestinationOutcome::Running;
        }
        self.control.set_ready(false);
        let error = self.error.take().unwrap_or(MigrationError::Cancelled);
        if let Some(link) = &mut self.link {
            // Fails when the connection is broken.
            let _ = link.send(MessageKind::Abort, &wire::encode_reason(&error.to_string()));
            link.close();
        }
        self.receivers = None;
        DestinationOutcome::Failed(error)
    }

    fn link(&mut self) -> Result<&mut Link, MigrationError> {
        self.link.as_mut().ok_or(MigrationError::Internal("no connection to the source"))
    }

    fn inbox(&self) -> Result<&Arc<Inbox>, MigrationError> {
        self.inbox.as_ref().ok_or(MigrationError::Internal("data before WELCOME"))
    }

    fn receivers(&mut self) -> Result<&mut Receivers, MigrationError> {
        self.receivers.as_mut().ok_or(MigrationError::Internal("connections before WELCOME"))
    }

    fn wake(&self) -> BorrowedFd<'_> {
        // SAFETY: the control outlives `self`, and keeps its eventfd open as long as it lives.
        unsafe { BorrowedFd::borrow_raw(std::os::fd::AsRawFd::as_raw_fd(self.control.wake_fd())) }
    }

    fn report(&mut self, state: DestinationState) {
        let progress = match state {
            DestinationState::Idle | DestinationState::Listening | DestinationState::Greeting => {
                MigrationProgress::Listening
            }
            DestinationState::Receiving => MigrationProgress::Copying,
            DestinationState::Ready => MigrationProgress::Ready,
            // Not reported, because all except `Joining` are part of the downtime.
            DestinationState::Joining
            | DestinationState::Restoring
            | DestinationState::Syncing
            | DestinationState::Locking
            | DestinationState::Resuming => return,
            DestinationState::Running => MigrationProgress::Succeeded,
            DestinationState::Failed => MigrationProgress::Failed,
        };
        let error = match state {
            DestinationState::Failed => {
                self.error.as_ref().map_or_else(String::new, ToString::to_string)
            }
            _ => String::new(),
        };
        let observed = ObservedMigration {
            id: self.config.migration_id.clone(),
            role: MigrationRole::Destination as i32,
            progress: progress as i32,
            listen_address: self.incoming.address.clone(),
            report: None,
            error,
        };
        (self.observer)(&observed);
    }
}
