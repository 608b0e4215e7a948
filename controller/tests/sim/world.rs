//! The simulator's seeded event queue and its Raft members.

mod checks;
mod clients;
mod faults;
mod incidents;
mod operator;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::AddAssign;
use std::sync::Arc;

use drover_controller::raft::{
    Claim, Core, Identity, Input, Limits, Options, Output, SnapshotPieces, SnapshotReader, Waiter,
};
use drover_controller::store::{Record, State, Table, Versioned};
use raft::eraftpb::Message;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Settings;
use super::disk::SimDisk;
use super::linearizable::Action;
use super::network::Network;

const CLIENTS: usize = 5;
const KEYS: u64 = 4;
/// The client timeout.
const PATIENCE_MS: u64 = 3_000;

/// Small, so that compaction and snapshots happen all the time.
const LIMITS: Limits = Limits {
    log_entries_keep: 10,
    log_entries_max: 25,
    log_bytes_max: 1 << 20,
    history_revisions: 40,
    history_stride: 5,
    reads_waiting_max: 1000,
};

/// The rows that the clients write.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Register {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(uint64, tag = "2")]
    pub(crate) value: u64,
}

impl Record for Register {
    const TABLE: Table = Table::Events;
    fn key(&self) -> String {
        self.key.clone()
    }
}

/// The client's operation that waits for an answer.
pub(crate) struct Waits(usize);

impl Waiter for Waits {
    fn is_abandoned(&self) -> bool {
        false
    }
}

type SimCore = Core<Waits, Waits>;

enum Event {
    Tick { member: u64, life: u64 },
    Turn { member: u64, life: u64 },
    Deliver { from: u64, to: u64, connection: u64, message: Box<Message> },
    SnapshotArrives { from: u64, life: u64, to: u64, message: Box<Message>, state: Box<State> },
    Client { client: usize },
    Send { operation: usize },
    GiveUp { operation: usize },
    Fault,
    Restart { member: u64 },
    Operator,
}

struct Member {
    disk: Arc<SimDisk>,
    /// The storage id, which changes when the disk is replaced.
    storage: String,
    /// Whether the member has lost its disk and awaits replacement.
    away: bool,
    core: Option<SimCore>,
    /// The process incarnation, incremented on each start.
    life: u64,
    turn_due: bool,
    tick_ms: u64,
}

#[derive(Default)]
struct Client {
    /// The last value read for each key, for the next compare-and-swap.
    seen: BTreeMap<u64, Option<Versioned<Register>>>,
}

/// An operation in progress.
struct Live {
    key: u64,
    client: usize,
    start: u64,
    end: Option<u64>,
    action: Action,
    swap_from: Option<Versioned<Register>>,
    /// Sent to a member that may have proposed it.
    sent: bool,
    /// The outcome is unknown, or the operation had no effect.
    over: bool,
    never: bool,
}

/// Statistics of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Summary {
    pub(crate) acknowledged: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
    pub(crate) reads: u64,
    pub(crate) leaders: u64,
    pub(crate) crashes: u64,
    pub(crate) crashes_in_writes: u64,
    pub(crate) snapshots: u64,
    pub(crate) replaced: u64,
    pub(crate) applied: u64,
    pub(crate) events: u64,
    /// A digest of all events, in order.
    pub(crate) trace_hash: u64,
}

impl AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        self.acknowledged += other.acknowledged;
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.reads += other.reads;
        self.leaders += other.leaders;
        self.crashes += other.crashes;
        self.crashes_in_writes += other.crashes_in_writes;
        self.snapshots += other.snapshots;
        self.replaced += other.replaced;
        self.applied += other.applied;
        self.events += other.events;
        self.trace_hash ^= other.trace_hash;
    }
}

/// One run.
pub(crate) struct World {
    settings: Settings,
    rng: SmallRng,
    now: u64,
    calm: bool,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, Event>,
    sequence: u64,
    members: BTreeMap<u64, Member>,
    network: Network,
    clients: Vec<Client>,
    history: Vec<Live>,
    next_value: u64,
    /// The entry at each index, as the first member applied it.
    applied: BTreeMap<u64, (u64, u64)>,
    leaders: BTreeMap<u64, u64>,
    /// The member whose disk was lost, until it has a vote again.
    replacing: Option<u64>,
    summary: Summary,
}

impl World {
    pub(crate) fn new(settings: Settings) -> Self {
        let mut rng = SmallRng::seed_from_u64(settings.seed);
        let network = Network::new(&mut rng);
        let members = (1..=settings.members).map(|id| {
            let disk = Arc::new(SimDisk::lying(settings.disks_lie));
            let tick_ms = rng.random_range(95..105);
            let storage = format!("disk-{id}");
            (
                id,
                Member {
                    disk,
                    storage,
                    away: false,
                    core: None,
                    life: 0,
                    turn_due: false,
                    tick_ms,
                },
            )
        });
        let members = members.collect();
        let clients = (0..CLIENTS).map(|_| Client::default()).collect();
        Self {
            settings,
            rng,
            now: 0,
            calm: false,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            members,
            network,
            clients,
            history: Vec::new(),
            next_value: 0,
            applied: BTreeMap::new(),
            leaders: BTreeMap::new(),
            replacing: None,
            summary: Summary::default(),
        }
    }

    /// Runs the fault phase and the recovery phase, then checks the invariants.
    pub(crate) fn run(mut self) -> Result<Summary, String> {
        for id in 1..=self.settings.members {
            self.start(id)?;
        }
        for client in 0..CLIENTS {
            self.at(self.now + 1, Event::Client { client });
        }
        self.at(2_000, Event::Fault);
        self.at(3_000, Event::Operator);
        self.run_until(self.settings.faults_ms)?;
        self.end_faults()?;
        let calm = self.now;
        let acknowledged = self.summary.acknowledged;
        self.run_until(calm + self.settings.calm_ms)?;
        if self.summary.acknowledged < acknowledged + 10 {
            return Err(format!("the faults are over since {calm} ms, and nothing is written"));
        }
        self.settle()?;
        self.check_equal()?;
        self.check_history()?;
        Ok(self.summary)
    }

    fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(Reverse((at, sequence))) = self.queue.peek().copied() {
            if at > end {
                break;
            }
            self.queue.pop();
            self.now = at;
            let event = self.events.remove(&sequence).unwrap();
            self.summary.events += 1;
            self.happen(event)?;
        }
        self.now = end;
        Ok(())
    }

    /// Stops the clients and lets pending operations finish.
    fn settle(&mut self) -> Result<(), String> {
        self.clients.clear();
        self.run_until(self.now + 2 * PATIENCE_MS)
    }

    fn at(&mut self, time: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse((time, self.sequence)));
        self.events.insert(self.sequence, event);
    }

    fn trace(&mut self, what: impl FnOnce() -> String) {
        let text = what();
        for byte in text.bytes().chain(self.now.to_be_bytes()) {
            self.summary.trace_hash =
                (self.summary.trace_hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        if self.settings.trace {
            println!("{:>7} {text}", self.now);
        }
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick { member, life } => {
                if self.lives(member, life) {
                    self.input(member, Input::Tick)?;
                    let tick_ms = self.members[&member].tick_ms;
                    self.at(self.now + tick_ms, Event::Tick { member, life });
                }
            }
            Event::Turn { member, life } => {
                if self.lives(member, life) {
                    self.turn(member)?;
                }
            }
            Event::Deliver { from, to, connection, message } => {
                if self.network.arrives((from, to), connection) && self.know_each_other(from, to) {
                    self.input(to, Input::Message(*message))?;
                }
            }
            Event::SnapshotArrives { from, life, to, message, state } => {
                let arrived = self.members[&to].core.is_some()
                    && self.know_each_other(from, to)
                    && self.rng.random_bool(0.8);
                if arrived {
                    self.summary.snapshots += 1;
                    self.input(to, Input::Snapshot { message: *message, state })?;
                }
                if self.lives(from, life) {
                    self.input(from, Input::SnapshotSent { to, arrived })?;
                }
            }
            Event::Client { client } => self.client(client)?,
            Event::Send { operation } => self.send_operation(operation)?,
            Event::GiveUp { operation } => self.give_up(operation),
            Event::Fault => self.fault()?,
            Event::Operator => self.operate()?,
            Event::Restart { member } => {
                if self.members[&member].core.is_none() && !self.members[&member].away {
                    self.start(member)?;
                }
            }
        }
        Ok(())
    }

    // Members

    fn lives(&self, member: u64, life: u64) -> bool {
        let member = &self.members[&member];
        member.core.is_some() && member.life == life
    }

    fn start(&mut self, id: u64) -> Result<(), String> {
        self.start_as(id, false)
    }

    fn start_as(&mut self, id: u64, join: bool) -> Result<(), String> {
        let (nonce, seed) = (self.rng.random(), self.rng.random());
        let members: BTreeMap<u64, String> =
            (1..=self.settings.members).map(|id| (id, format!("member-{id}"))).collect();
        let claim = Claim { cluster_id: "sim".into(), member: id, members: members.clone(), join };
        let member = self.members.get_mut(&id).unwrap();
        let identity = Identity::establish(member.disk.as_ref(), &claim, &member.storage)
            .map_err(|e| format!("member {id}: {e}"))?;
        let options = Options { identity, members, nonce, seed, limits: LIMITS };
        let core = Core::open(member.disk.clone(), options)
            .map_err(|e| format!("member {id} does not start: {e}"))?;
        let (index, _) = core.applied();
        member.core = Some(core);
        member.away = false;
        member.life += 1;
        member.turn_due = false;
        let life = member.life;
        // Messages sent to the previous process are lost.
        for other in 1..=self.settings.members {
            self.network.reset((id, other));
            self.network.reset((other, id));
        }
        self.at(self.now + 1, Event::Tick { member: id, life });
        self.trace(|| format!("member {id} starts at index {index}"));
        Ok(())
    }

    fn crash(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        if member.core.take().is_none() {
            return;
        }
        let keep = self.rng.random_range(0..=member.disk.unsynced());
        member.disk.crash(keep);
        self.summary.crashes += 1;
        for other in 1..=self.settings.members {
            self.network.reset((other, id));
            // Its messages may still be in flight.
            if self.rng.random_bool(0.5) {
                self.network.reset((id, other));
            }
        }
        let back = self.now + self.rng.random_range(10..4_000);
        self.at(back, Event::Restart { member: id });
        self.trace(|| format!("member {id} dies"));
        // The caller receives no response.
    }

    fn input(&mut self, id: u64, input: Input<Waits, Waits>) -> Result<(), String> {
        let member = self.members.get_mut(&id).unwrap();
        let Some(core) = &mut member.core else { return Ok(()) };
        let mut outputs = Vec::new();
        core.step(input, &mut |output| outputs.push(output))
            .map_err(|e| format!("member {id}: {e}"))?;
        if !member.turn_due {
            // Inputs that arrive before then are processed in the same turn.
            member.turn_due = true;
            let life = member.life;
            let due = self.now + self.rng.random_range(0..3);
            self.at(due, Event::Turn { member: id, life });
        }
        self.outputs(id, outputs)
    }

    fn turn(&mut self, id: u64) -> Result<(), String> {
        let member = self.members.get_mut(&id).unwrap();
        member.turn_due = false;
        let Some(core) = &mut member.core else { return Ok(()) };
        let mut outputs = Vec::new();
        let result = core.turn(&mut |output| outputs.push(output));
        self.outputs(id, outputs)?;
        if let Err(error) = result {
            if !error.to_string().contains("simulated") {
                return Err(format!("member {id}: {error}"));
            }
            self.summary.crashes_in_writes += 1;
            self.crash(id);
        }
        Ok(())
    }

    fn outputs(&mut self, id: u64, outputs: Vec<Output<Waits, Waits>>) -> Result<(), String> {
        for output in outputs {
            match output {
                Output::Send(message) => self.send(id, message)?,
                Output::SendSnapshot { message, state } => {
                    self.send_snapshot(id, message, *state.ok_or("a snapshot without its rows")?);
                }
                Output::Applied { index, term, content_hash } => {
                    self.check_applied(id, index, (term, content_hash))?;
                }
                Output::Publish(_) => {}
                // The operator polls the group's status instead.
                Output::Committed { waiter: Waits(operator::WAITS), .. } => {}
                Output::Committed { waiter, result } => self.committed(waiter.0, result)?,
                Output::Read { waiter, result } => {
                    if result.is_ok() {
                        self.read(id, waiter.0);
                    }
                }
                Output::Leadership(now) => {
                    if now.leader == Some(id) {
                        self.check_leader(id, now.term)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, from: u64, message: Message) -> Result<(), String> {
        let to = message.to;
        let Some(ticket) = self.network.send(self.now, (from, to), &mut self.rng) else {
            // Notify the core only after the sending turn has ended.
            let member = self.members.get_mut(&from).unwrap();
            if let Some(core) = &mut member.core {
                core.step(Input::Unreachable(to), &mut |_| {})
                    .map_err(|e| format!("member {from}: {e}"))?;
            }
            return Ok(());
        };
        let connection = ticket.connection;
        for _ in 0..=usize::from(ticket.twice) {
            let message = Box::new(message.clone());
            self.at(ticket.at, Event::Deliver { from, to, connection, message });
        }
        Ok(())
    }

    fn send_snapshot(&mut self, from: u64, message: Message, state: State) {
        let (to, life) = (message.to, self.members[&from].life);
        let at = self.now + self.rng.random_range(1..300);
        // Round-trip the snapshot through its wire format.
        let mut reader = SnapshotReader::default();
        SnapshotPieces::new("sim", state).for_each(|piece| reader.add(&piece).unwrap());
        let (message, state) = (Box::new(message), Box::new(reader.finish().unwrap().1));
        self.at(at, Event::SnapshotArrives { from, life, to, message, state });
    }
}
