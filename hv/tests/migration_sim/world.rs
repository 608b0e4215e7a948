//! One simulated migration: both sides, the network, a disk, and the faults.

mod destination;
mod invariants;
mod network;

use drover_hv::migration::destination_machine::{
    DestinationAction as DA, DestinationEvent as DE, DestinationMachine, DestinationState as DS,
};
use drover_hv::migration::source_machine::{
    SourceAction as SA, SourceEvent as SE, SourceMachine, SourceState as SS,
};

use drover_hv::migration::wire::TransferTotals;

use super::SeededRng;
use super::disk::Disk;
use network::{Message, Network, Read};

/// How often each fault happens: once in this many steps, or never for 0.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    pub(crate) cut: usize,
    /// Cuts one of several connections.
    pub(crate) cut_one: usize,
    pub(crate) kill_source: usize,
    pub(crate) kill_destination: usize,
    pub(crate) cancel: usize,
    pub(crate) disk: usize,
    pub(crate) restore: usize,
    /// One fault at exactly this step.
    pub(crate) at: Option<(usize, Fault)>,
    /// Whether the disk is shared.
    pub(crate) shared: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Cut,
    CutOne,
    KillSource,
    KillDestination,
    Cancel,
}

pub(crate) struct Source {
    pub(crate) machine: SourceMachine,
    action: Option<SA>,
    /// The request of the current action was sent, and its reply is pending.
    asked: bool,
    /// Connections that have joined, the first included.
    joined: usize,
    /// Totals of all data that were sent.
    sent: TransferTotals,
    /// A ROUND was sent whose ROUND_ACK is pending.
    round: bool,
    /// All data of the pass were sent; and whether the ROUND at its end was sent.
    passed: bool,
    passed_asked: bool,
    runs: bool,
    rounds: usize,
}

pub(crate) struct Destination {
    pub(crate) machine: DestinationMachine,
    action: Option<DA>,
    joined: usize,
    /// Totals of all data that were received.
    received: TransferTotals,
    /// A ROUND or STATE that waits for data on other connections.
    pending: Option<Message>,
    ready_sent: bool,
    runs: bool,
}

pub(crate) struct World {
    chance: SeededRng,
    faults: Faults,
    pub(crate) steps: usize,
    pub(crate) source: Option<Source>,
    pub(crate) destination: Option<Destination>,
    disk: Disk,
    network: Network,
    /// handover.json is on the source's disk.
    handed_over: bool,
    commit_sent: bool,
    cancelled: bool,
    moved: bool,
    pub(crate) trace: Vec<String>,
}

impl World {
    pub(crate) fn new(seed: u64, faults: Faults) -> Self {
        let mut chance = SeededRng(seed);
        let network = Network::new(1 + chance.below(3));
        Self {
            chance,
            faults,
            steps: 0,
            source: Some(Source {
                machine: SourceMachine::new(),
                action: None,
                asked: false,
                joined: 1,
                sent: TransferTotals::default(),
                round: false,
                passed: false,
                passed_asked: false,
                runs: true,
                rounds: 0,
            }),
            destination: Some(Destination {
                machine: DestinationMachine::new(),
                action: None,
                joined: 1,
                received: TransferTotals::default(),
                pending: None,
                ready_sent: false,
                runs: false,
            }),
            disk: Disk::new(faults.shared),
            network,
            handed_over: false,
            commit_sent: false,
            cancelled: false,
            moved: false,
            trace: Vec::new(),
        }
    }

    fn note(&mut self, text: impl Into<String>) {
        self.trace.push(format!("{:3} {}", self.steps, text.into()));
    }

    /// Passes an event to the source's state machine, which panics if it is not legal.
    fn source_event(&mut self, event: SE) {
        self.note(format!("source {event:?}"));
        let Some(source) = &mut self.source else { return };
        let action = source.machine.step(event).unwrap_or_else(|error| panic!("{error}"));
        source.action = Some(action);
        source.asked = false;
        if action == SA::Finish {
            self.disk.stop_tracking();
        }
        if action == SA::Finish && source.machine.state() == SS::Failed {
            self.network.abort(true);
        }
    }

    fn destination_event(&mut self, event: DE) {
        self.note(format!("destination {event:?}"));
        let Some(destination) = &mut self.destination else { return };
        let action = destination.machine.step(event).unwrap_or_else(|error| panic!("{error}"));
        destination.action = Some(action);
        if destination.machine.state() == DS::Failed {
            self.disk.open_at_destination = false;
            self.network.abort(false);
        }
    }

    /// Reads the source's first connection. With `all` (used until READY), losing any connection
    /// counts as losing this one.
    fn source_reads(&mut self, all: bool) -> Read {
        self.network.read(0, false, all, &mut self.chance)
    }

    /// The source sends a message on a connection.
    fn send(&mut self, connection: usize, message: Message) -> bool {
        self.network.send(connection, true, message, &mut self.chance)
    }

    /// The source sends data on a random connection.
    fn send_data(&mut self, message: Message) -> bool {
        if let Some(source) = &mut self.source {
            source.sent.add(message.counts());
        }
        let connection = self.chance.below(self.network.count());
        self.send(connection, message)
    }

    fn sent(&self) -> TransferTotals {
        self.source.as_ref().map_or_else(TransferTotals::default, |source| source.sent)
    }

    /// The destination sends a message.
    fn reply(&mut self, connection: usize, message: Message) -> bool {
        self.network.send(connection, false, message, &mut self.chance)
    }

    /// The source makes a step of its current action. Returns false when it can only wait.
    fn step_source(&mut self) -> bool {
        let Some(action) = self.source.as_ref().and_then(|source| source.action) else {
            if self.source.as_ref().is_some_and(|s| s.machine.state() == SS::Idle) {
                self.source_event(SE::Start);
                return true;
            }
            return false;
        };
        let can_be_cancelled = !matches!(
            action,
            SA::ReleaseDisks
                | SA::Commit
                | SA::LockDisks
                | SA::Resume
                | SA::Finish
                | SA::WriteHandover
        );
        if self.cancelled && can_be_cancelled {
            self.network.connected = false;
            self.source_event(SE::Failed);
            return true;
        }
        match action {
            SA::Connect => {
                let listening =
                    self.destination.as_ref().is_some_and(|d| d.machine.state() == DS::Listening);
                if self.network.up && listening {
                    self.network.connected = true;
                    self.source_event(SE::Connected);
                    self.destination_event(DE::Connected);
                } else if !self.network.up || self.destination.is_none() {
                    self.source_event(SE::Failed);
                } else {
                    return false;
                }
            }
            SA::Greet => return self.ask(0, Message::Hello, Message::Welcome),
            SA::Join => {
                let next = self.source.as_ref().map_or(0, |source| source.joined);
                if next < self.network.count() {
                    return self.ask(next, Message::Join, Message::Joined);
                }
                self.source_event(SE::Joined);
            }
            SA::CopyDisks => {
                if let Some(moved) = self.pass(false) {
                    return moved;
                }
                let another = self.chance.one_in(2);
                self.source_event(if another { SE::RoundDone } else { SE::DisksCopied });
            }
            SA::CopyRound => {
                if let Some(moved) = self.pass(true) {
                    return moved;
                }
                let enough = self.chance.one_in(3);
                let rounds = self.source.as_mut().map_or(0, |s| {
                    s.rounds += 1;
                    s.rounds
                });
                let event = match rounds {
                    _ if enough => SE::Converged,
                    // The copy does not converge.
                    9.. => SE::Failed,
                    _ => SE::RoundDone,
                };
                self.source_event(event);
            }
            SA::Stop => {
                if let Some(source) = &mut self.source {
                    source.runs = false;
                }
                self.disk.pause();
                let saved = !self.chance.one_in(self.faults.restore * 2);
                self.source_event(if saved { SE::Stopped } else { SE::Failed });
            }
            SA::SendLast => {
                let blocks = self.disk.read_last();
                let ok =
                    blocks.into_iter().all(|block| self.send_data(Message::Blocks(vec![block])))
                        && (self.chance.one_in(2) || self.ask_round())
                        && self.send_data(Message::Pages)
                        && self.send(0, Message::State(self.sent()));
                self.source_event(if ok { SE::LastSent } else { SE::Failed });
            }
            SA::AwaitReady => match self.source_reads(true) {
                Some(Some(Message::RoundAck)) => self.round_acknowledged(),
                Some(Some(Message::Ready)) => self.source_event(SE::ReadyReceived),
                Some(_) => self.source_event(SE::Failed),
                None if self.chance.one_in(40) => self.source_event(SE::Failed),
                None => return false,
            },
            SA::WriteHandover => self.write_handover(),
            SA::ReleaseDisks => {
                let failed = self.chance.one_in(self.faults.disk * 4);
                self.disk.open_at_source = failed;
                self.source_event(if failed { SE::Failed } else { SE::DisksReleased });
            }
            SA::Commit => return self.commit(),
            SA::LockDisks => {
                self.disk.open_at_source = true;
                self.source_event(SE::DisksLocked);
            }
            SA::Resume => {
                if let Some(source) = &mut self.source {
                    source.runs = true;
                }
                self.handed_over = false;
                self.source_event(SE::Resumed);
            }
            SA::Finish => return false,
        }
        true
    }

    /// Makes a step of a pass. `None` when the destination has confirmed all of it. The next pass
    /// may begin only then, because its data could overtake older ones on another connection.
    fn pass(&mut self, memory: bool) -> Option<bool> {
        let (passed, asked, round) =
            self.source.as_ref().map(|s| (s.passed, s.passed_asked, s.round))?;
        if !passed {
            let blocks = self.disk.read(1 + self.chance.below(3));
            let done = blocks.is_empty();
            let out = match done {
                false => {
                    let out = self.send_data(Message::Blocks(blocks));
                    // After a mid-pass ROUND, the source keeps sending without waiting for the
                    // reply.
                    out && (round || !self.chance.one_in(3) || self.ask_round())
                }
                true => !memory || self.send_data(Message::Pages),
            };
            if let Some(source) = &mut self.source {
                source.passed = done;
            }
            if !out {
                self.source_event(SE::Failed);
            }
            return Some(true);
        }
        if round {
            match self.source_reads(true) {
                Some(Some(Message::RoundAck)) => self.round_acknowledged(),
                Some(_) => self.source_event(SE::Failed),
                None => return Some(false),
            }
            return Some(true);
        }
        let source = self.source.as_mut()?;
        if asked {
            (source.passed, source.passed_asked) = (false, false);
            return None;
        }
        source.passed_asked = true;
        if !self.ask_round() {
            self.source_event(SE::Failed);
        }
        Some(true)
    }

    fn ask_round(&mut self) -> bool {
        if let Some(source) = &mut self.source {
            assert!(!source.round, "a second ROUND before the reply to the first");
            source.round = true;
        }
        self.send(0, Message::Round(self.sent()))
    }

    fn round_acknowledged(&mut self) {
        if let Some(source) = &mut self.source {
            assert!(std::mem::take(&mut source.round), "a ROUND_ACK without a ROUND");
        }
    }

    /// Sends the first message on a new connection and waits for the reply.
    fn ask(&mut self, connection: usize, request: Message, reply: Message) -> bool {
        let asked = self.source.as_ref().is_some_and(|source| source.asked);
        if !asked {
            if self.send(connection, request) {
                if let Some(source) = &mut self.source {
                    source.asked = true;
                }
            } else {
                self.source_event(SE::Failed);
            }
            return true;
        }
        match self.network.read(connection, false, false, &mut self.chance) {
            Some(Some(message)) if message == reply => {
                if connection == 0 {
                    self.source_event(SE::Welcomed);
                } else if let Some(source) = &mut self.source {
                    (source.joined, source.asked) = (connection + 1, false);
                }
            }
            Some(_) => self.source_event(SE::Failed),
            None => return false,
        }
        true
    }

    fn write_handover(&mut self) {
        if self.cancelled {
            self.source_event(SE::Failed);
        } else if self.chance.one_in(self.faults.disk) {
            self.disk.check_handover();
            let unclear = self.chance.one_in(2);
            // Unclear: the source does not know whether the file exists.
            self.handed_over = unclear && self.chance.one_in(2);
            self.source_event(if unclear { SE::HandoverUnclear } else { SE::HandoverWithdrawn });
        } else {
            self.disk.check_handover();
            self.handed_over = true;
            self.source_event(SE::HandoverWritten);
        }
    }

    fn commit(&mut self) -> bool {
        let asked = self.source.as_ref().is_some_and(|source| source.asked);
        if !asked {
            assert!(self.handed_over, "COMMIT before the hand-over is on disk");
            assert!(!self.disk.open_at_source, "COMMIT with the disks open");
            self.commit_sent = true;
            if self.send(0, Message::Commit) {
                if let Some(source) = &mut self.source {
                    source.asked = true;
                }
            } else {
                self.source_event(SE::Failed);
            }
            return true;
        }
        match self.source_reads(false) {
            Some(Some(Message::Running)) => self.source_event(SE::RunningReceived),
            Some(_) => self.source_event(SE::Failed),
            None if self.chance.one_in(40) => self.source_event(SE::Failed),
            None => return false,
        }
        true
    }

    fn source_has_ended(&self) -> bool {
        self.source.as_ref().is_none_or(|source| source.action == Some(SA::Finish))
    }

    /// Injects faults before a step.
    fn inject_faults(&mut self) {
        let faults = self.faults;
        let now = |fault| faults.at == Some((self.steps, fault));
        let (cut, one, source, destination, cancel) = (
            now(Fault::Cut),
            now(Fault::CutOne),
            now(Fault::KillSource),
            now(Fault::KillDestination),
            now(Fault::Cancel),
        );
        if (cut || self.chance.one_in(faults.cut)) && self.network.up {
            self.note("the network is cut");
            self.network.cut(None, &mut self.chance);
        }
        if one || self.chance.one_in(faults.cut_one) {
            let connection = self.chance.below(self.network.count());
            self.note(format!("connection {connection} is cut"));
            self.network.cut(Some(connection), &mut self.chance);
        }
        if (source || self.chance.one_in(faults.kill_source)) && self.source.is_some() {
            self.note("the source is killed");
            self.end_source();
        }
        if (destination || self.chance.one_in(faults.kill_destination))
            && self.destination.is_some()
        {
            self.note("the destination is killed");
            self.destination = None;
            self.disk.open_at_destination = false;
            self.network.connected = false;
        }
        let committed = self.handed_over || self.commit_sent;
        if (cancel || self.chance.one_in(faults.cancel)) && !committed {
            self.note("cancelled");
            self.cancelled = true;
        }
    }

    /// Ends the source's process, which closes its disks and connections.
    fn end_source(&mut self) {
        self.source = None;
        self.disk.open_at_source = false;
        self.network.connected = false;
    }

    /// Runs until neither side makes progress.
    pub(crate) fn run(&mut self) {
        let mut idle = 0;
        while idle < 200 {
            self.steps += 1;
            assert!(self.steps < 5000, "the migration does not end");
            self.inject_faults();
            if self.source_runs() && self.chance.one_in(2) {
                self.disk.guest(&mut self.chance);
            }
            let source_first = self.chance.one_in(2);
            let moved = (source_first && self.step_source())
                || self.step_destination()
                || (!source_first && self.step_source());
            idle = if moved { 0 } else { idle + 1 };
            self.check();
        }
        self.check_end();
    }
}
