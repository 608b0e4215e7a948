//! The deterministic core of a Raft member, without threads or sockets. [`Core::step`] accepts
//! inputs, and [`Core::turn`] persists their effects and emits outputs.
//!
//! Followers learn of a commit with the next entry, or after 3 ms. Under load this halves Raft's
//! messages and the followers' writes.

mod divergence;
mod interface;
mod members;
mod offline;
mod retention;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use prost_raft::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType, Snapshot,
    SnapshotMetadata,
};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::identity::KEY_APPLIED;
use super::log::{Log, Position};
use super::logger::logger;
use super::reads::Reads;
use crate::store::{
    Batch, CommitError, Engine, Family, Leadership, MemberId, Outcome, ReadError, Revision, Row,
    RowKey, State, Txn, data_key,
};
pub use interface::{Fatal, Input, Limits, Options, Output, Waiter};
pub use members::MEMBERS_MAX;
pub(super) use offline::Stored;
pub use offline::read_offline;

/// Ticks between a leader's heartbeats.
const HEARTBEAT_TICKS: usize = 1;
/// Minimum election timeout in ticks. `randomize_election_timeout` adds up to half as much again.
const ELECTION_TICKS: usize = 10;
/// Covers two attempts at a leadership transfer, each of which ends after an election timeout.
const TRANSFER_TICKS: u64 = 15;
/// Entry bytes per message. The default, 0, sends entries one at a time.
const MESSAGE_BYTES_MAX: u64 = 512 << 10;
/// Maximum number of unacknowledged messages per peer.
const MESSAGES_INFLIGHT_MAX: usize = 64;
/// Bytes of uncommitted proposals above which new ones are rejected as busy.
const UNCOMMITTED_BYTES_MAX: u64 = 16 << 20;
/// Entry bytes applied per turn.
const APPLY_BYTES_MAX: u64 = 4 << 20;
/// Ticks for which an unused snapshot stays cached.
const SNAPSHOT_KEEP_TICKS: u64 = 600;

/// One member of the group.
pub struct Core<C, R> {
    options: Options,
    raw: RawNode<Log>,
    engine: Arc<dyn Engine>,
    state: State,
    applied: Position,
    conf_state: ConfState,
    compacted_revision: u64,
    /// Committed entries that have not been applied yet.
    committed: VecDeque<Entry>,
    /// Callers that wait for their entry to be committed, by its index, with the term of the
    /// proposal.
    proposals: BTreeMap<u64, (u64, C)>,
    reads: Reads<R>,
    /// The rows of snapshots received in this turn, by index. Snapshots with the same index are
    /// identical.
    incoming: BTreeMap<u64, State>,
    /// When a snapshot was offered last.
    offered_tick: u64,
    leadership: Leadership,
    rng: SmallRng,
    ticks: u64,
    last_contact: BTreeMap<MemberId, u64>,
    asked: Option<members::PendingChange<C>>,
    /// A checkpoint from the leader, compared once this member has applied the same index.
    checkpoint: Option<divergence::Checkpoint>,
    /// The tick until which a requested leadership transfer is retried.
    transfer_until: u64,
    /// The index of the snapshot of each follower that is still catching up from one.
    catching_up: BTreeMap<MemberId, u64>,
}

impl<C: Waiter, R: Waiter> Core<C, R> {
    /// Loads a member from its disk.
    ///
    /// # Errors
    /// The disk failed or its data is inconsistent.
    pub fn open(engine: Arc<dyn Engine>, options: Options) -> Result<Self, Fatal> {
        Self::start(Stored::load(engine.as_ref())?, engine, options)
    }

    /// Like [`open`](Self::open), with the content that was read from this engine's disk.
    pub(super) fn start(
        Stored { applied, conf_state, state, log }: Stored,
        engine: Arc<dyn Engine>,
        options: Options,
    ) -> Result<Self, Fatal> {
        let config = Config {
            id: options.identity.member,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: applied.index,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: MESSAGES_INFLIGHT_MAX,
            // A partitioned leader steps down, and a rejoining member does not disrupt the current
            // leader.
            check_quorum: true,
            pre_vote: true,
            // Piggyback the commit index on the next append or heartbeat, which halves messages and
            // writes.
            skip_bcast_commit: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
            ..Config::default()
        };
        let mut core = Self {
            raw: RawNode::new(&config, log, &logger())?,
            state,
            applied: Position { index: applied.index, term: applied.term },
            conf_state,
            compacted_revision: applied.compacted_revision,
            committed: VecDeque::new(),
            proposals: BTreeMap::new(),
            reads: Reads::new(
                options.identity.member,
                options.nonce,
                options.limits.reads_waiting_max,
            ),
            incoming: BTreeMap::new(),
            offered_tick: 0,
            leadership: Leadership::default(),
            rng: SmallRng::seed_from_u64(options.seed),
            ticks: 0,
            last_contact: BTreeMap::new(),
            asked: None,
            checkpoint: None,
            transfer_until: 0,
            catching_up: BTreeMap::new(),
            engine,
            options,
        };
        core.randomize_election_timeout();
        Ok(core)
    }

    /// Processes one input. Rejections are emitted immediately, and all other results by the next
    /// [`Core::turn`].
    ///
    /// # Errors
    /// An unrecoverable error occurred.
    pub fn step(
        &mut self,
        input: Input<C, R>,
        out: &mut dyn FnMut(Output<C, R>),
    ) -> Result<(), Fatal> {
        match input {
            Input::Tick => self.tick(),
            Input::Message(message) => self.message(message)?,
            Input::Snapshot { message, state } => self.snapshot(message, *state)?,
            Input::Propose { command, waiter } => {
                if let Err((waiter, error)) = self.propose(command, waiter) {
                    out(Output::Committed { waiter, result: Err(error) });
                }
            }
            Input::Read { waiter } => {
                if let Err(waiter) = self.reads.push(waiter) {
                    out(Output::Read { waiter, result: Err(ReadError::Busy) });
                }
            }
            Input::Unreachable(peer) => self.raw.report_unreachable(peer),
            Input::SnapshotSent { to, arrived } => {
                let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.raw.report_snapshot(to, status);
            }
            Input::ChangeMembers { change, waiter } => {
                if let Err((waiter, error)) = self.change_members(change, waiter) {
                    out(Output::Committed { waiter, result: Err(error) });
                }
            }
            Input::TransferLeadership => {
                self.transfer_until = self.ticks + TRANSFER_TICKS;
                self.transfer_leadership();
            }
            // A follower forwards this to its leader.
            Input::RequestLeadership => self.raw.transfer_leader(self.options.identity.member),
        }
        self.randomize_election_timeout();
        Ok(())
    }

    /// Writes, applies, sends and responds, in the order documented in [`raft`](crate::raft).
    ///
    /// # Errors
    /// An unrecoverable error occurred; no further messages may be sent.
    pub fn turn(&mut self, out: &mut dyn FnMut(Output<C, R>)) -> Result<(), Fatal> {
        self.settle_change(out);
        while self.request_read_index() || self.raw.has_ready() || !self.committed.is_empty() {
            self.round(out)?;
        }
        self.incoming.clear();
        for waiter in self.reads.take_ready(self.applied.index) {
            out(Output::Read { waiter, result: Ok(()) });
        }
        self.publish_leadership(out)?;
        self.offer_snapshot();
        Ok(())
    }

    /// Sends the commit index to followers in the next turn, ahead of the next heartbeat.
    pub(super) fn announce_commit(&mut self) {
        self.raw.ping();
    }

    /// The state applied last.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Index and term of the entry applied last.
    #[must_use]
    pub fn applied(&self) -> (u64, u64) {
        (self.applied.index, self.applied.term)
    }

    /// First and last index of the log that is kept.
    #[must_use]
    pub fn log_range(&self) -> (u64, u64) {
        let log = self.raw.store();
        (log.last() + 1 - log.len() as u64, log.last())
    }

    /// The leadership that was announced last.
    #[must_use]
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    // Inputs

    fn tick(&mut self) {
        self.ticks += 1;
        self.raw.tick();
        self.reads.tick();
        let sending = self.raw.raft.prs().iter().any(|(_, p)| p.state == ProgressState::Snapshot);
        if !sending && self.ticks - self.offered_tick > SNAPSHOT_KEEP_TICKS {
            self.raw.store().drop_snapshot();
        }
        self.promote();
        self.step_down_if_removed();
        self.transfer_leadership();
    }

    fn message(&mut self, message: Message) -> Result<(), Fatal> {
        let from = message.from;
        self.last_contact.insert(from, self.ticks);
        match message.msg_type() {
            // Drop forwarded proposals: callers propose directly on the leader.
            MessageType::MsgPropose => return Ok(()),
            // Snapshots arrive separately, together with their rows.
            MessageType::MsgSnapshot => return Ok(()),
            // A diverged member of an older release acknowledges entries that this leader never
            // had.
            MessageType::MsgAppendResponse
                if message.term == self.raw.raft.term
                    && message.index > self.raw.raft.raft_log.last_index() =>
            {
                return Ok(());
            }
            // A member without state knows neither the voters nor its votes from an earlier disk.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if !self.knows_group() => {
                return Ok(());
            }
            _ => {}
        }
        let acknowledges = message.msg_type() == MessageType::MsgAppendResponse;
        self.step_raft(message)?;
        if acknowledges && let Some(progress) = self.raw.raft.mut_prs().get_mut(from) {
            // raft-rs 0.7.0 (#555): a stale rejection can move `next_idx` below the matched index.
            // Ordered streams make that unlikely, and this makes it harmless.
            progress.next_idx = progress.next_idx.max(progress.matched + 1);
        }
        Ok(())
    }

    fn step_raft(&mut self, message: Message) -> Result<(), Fatal> {
        self.check_history(&message)?;
        match self.raw.step(message) {
            Err(error @ raft::Error::Store(_)) => Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, "Raft message ignored");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn snapshot(&mut self, message: Message, state: State) -> Result<(), Fatal> {
        self.last_contact.insert(message.from, self.ticks);
        let index = message.get_snapshot().get_metadata().index;
        // Raft does not install an outdated snapshot, so its rows are not needed.
        if index > self.applied.index {
            self.incoming.insert(index, state);
        }
        self.step_raft(message)
    }

    fn propose(&mut self, command: Vec<u8>, waiter: C) -> Result<(), (C, CommitError)> {
        if self.raw.raft.state != StateRole::Leader {
            return Err((waiter, self.not_leader()));
        }
        let before = self.raw.raft.raft_log.last_index();
        if self.raw.propose(Vec::new(), command).is_err() {
            // A leadership transfer is in progress, or too many bytes are uncommitted.
            return Err((waiter, CommitError::Busy));
        }
        let index = self.raw.raft.raft_log.last_index();
        assert_eq!(index, before + 1, "one proposal is one entry");
        self.proposals.insert(index, (self.raw.raft.term, waiter));
        Ok(())
    }

    fn not_leader(&self) -> CommitError {
        let leader = self.raw.raft.leader_id;
        let known = leader != self.options.identity.member;
        let leader_address = if known { self.address(leader) } else { None };
        CommitError::NotLeader { leader_address }
    }

    /// Begins the requested transfer, unless one is in progress or no voter responds.
    fn transfer_leadership(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            self.transfer_until = 0;
        }
        if self.ticks >= self.transfer_until || raft.lead_transferee.is_some() {
            return;
        }
        let me = self.options.identity.member;
        let voters = self.conf_state.voters.iter().copied();
        // `Progress::recent_active` would not do: each quorum check clears it.
        let furthest = voters.filter(|id| *id != me && self.is_responsive(*id)).max_by_key(|id| {
            let is_prompt = self.responded_after(*id, self.ticks.saturating_sub(3));
            (is_prompt, raft.prs().get(*id).map(|progress| progress.matched))
        });
        if let Some(id) = furthest {
            self.raw.transfer_leader(id);
        }
    }

    /// Sends a ReadIndex request for the waiting readers. Returns false if none was sent.
    fn request_read_index(&mut self) -> bool {
        let raft = &self.raw.raft;
        // raft-rs silently drops the request unless a leader has committed an entry in its term, so
        // readers wait here until then.
        let can_answer = match raft.state {
            StateRole::Leader => raft.commit_to_current_term(),
            _ => raft.leader_id != 0,
        };
        let question = if can_answer { self.reads.next_question() } else { None };
        let asked = question.is_some();
        if let Some(name) = question {
            self.raw.read_index(name);
        }
        asked
    }

    /// Replaces the election timeout that raft-rs draws from the thread RNG with one from our seed.
    /// Half of its range is enough to avoid split votes, and writes resume within 2 s.
    fn randomize_election_timeout(&mut self) {
        if self.raw.raft.election_elapsed == 0 {
            let ticks = self.rng.random_range(ELECTION_TICKS..ELECTION_TICKS * 3 / 2);
            self.raw.raft.set_randomized_election_timeout(ticks);
        }
    }

    // Ready processing

    fn round(&mut self, out: &mut dyn FnMut(Output<C, R>)) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        let mut results = RoundResults::default();
        let mut sync = false;
        let compactable = self.applied.index;

        let mut ready = self.raw.has_ready().then(|| self.raw.ready());
        if let Some(ready) = &mut ready {
            self.send(ready.take_messages(), out);
            if ready.ss().is_some() {
                self.reads.ask_again();
            }
            for answer in ready.take_read_states() {
                self.reads.answer(&answer.request_ctx, answer.index);
            }
            sync = ready.must_sync();
        }
        // Apply entries left over from the previous round before those of this round.
        self.apply(&mut batch, &mut results)?;
        if let Some(ready) = &mut ready {
            if !ready.snapshot().is_empty() {
                self.install(ready.snapshot(), &mut batch)?;
                results.applied.push((self.applied, self.state.content_hash()));
            }
            if let Some(hard_state) = ready.hs() {
                self.raw.mut_store().set_hard_state(hard_state.clone(), &mut batch);
            }
            self.raw.mut_store().append(ready.entries(), &mut batch);
            self.committed.extend(ready.take_committed_entries());
            self.apply(&mut batch, &mut results)?;
        }
        self.compact(compactable, &mut batch);
        // A member that forgot a membership change could wait forever for a removed voter.
        sync |= results.members_changed;
        if !batch.is_empty() {
            self.engine.write(batch, sync)?;
        }

        self.publish_results(results, out);
        if let Some(mut ready) = ready {
            self.send(ready.take_persisted_messages(), out);
            let mut light = self.raw.advance_append(ready);
            self.send(light.take_messages(), out);
            self.committed.extend(light.take_committed_entries());
        }
        self.raw.advance_apply_to(self.applied.index);
        Ok(())
    }

    fn send(&self, messages: Vec<Message>, out: &mut dyn FnMut(Output<C, R>)) {
        for mut message in messages {
            self.add_checkpoint(&mut message);
            if message.msg_type() != MessageType::MsgSnapshot {
                out(Output::Send(message));
                continue;
            }
            let index = message.get_snapshot().get_metadata().index;
            let state = self.raw.store().snapshot_state(index).map(Box::new);
            out(Output::SendSnapshot { message, state });
        }
    }

    /// Announces a round's results, now that they are on disk.
    fn publish_results(&self, results: RoundResults<C>, out: &mut dyn FnMut(Output<C, R>)) {
        if results.applied.is_empty() {
            return;
        }
        for (at, content_hash) in results.applied {
            out(Output::Applied { index: at.index, term: at.term, content_hash });
        }
        out(Output::Publish(self.state.clone()));
        for (waiter, result) in results.ended {
            out(Output::Committed { waiter, result });
        }
    }

    // Applying: from committed entries to rows, the same on every member

    /// Applies what is committed, in memory, and adds it to the batch.
    fn apply(&mut self, batch: &mut Batch, results: &mut RoundResults<C>) -> Result<(), Fatal> {
        if self.committed.is_empty() {
            return Ok(());
        }
        while let Some(entry) = self.committed.pop_front() {
            let outcome = self.apply_entry(&entry, batch)?;
            results.members_changed |= entry.entry_type() != EntryType::EntryNormal;
            self.applied = Position { index: entry.index, term: entry.term };
            self.compare_checkpoint()?;
            results.applied.push((self.applied, self.state.content_hash()));
            if let Some((term, waiter)) = self.proposals.remove(&entry.index) {
                // A different term at this index means that the proposal was overwritten.
                let result = if term == entry.term {
                    commit_result(outcome)
                } else {
                    Err(self.not_leader())
                };
                results.ended.push((waiter, result));
            }
        }
        self.forget_history(batch);
        self.put_applied(batch);
        // raft-rs refuses to start if the applied index exceeds the commit index, so write both
        // atomically.
        let hard_state = self.raw.raft.hard_state();
        debug_assert!(hard_state.commit >= self.applied.index);
        let mut known = self.raw.store().hard_state().clone();
        if known.commit < self.applied.index {
            known.commit = self.applied.index;
            self.raw.mut_store().set_hard_state(known, batch);
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry, batch: &mut Batch) -> Result<Outcome, Fatal> {
        // Match on the type first: the entry that leaves a joint configuration is empty but must be
        // applied.
        match entry.entry_type() {
            EntryType::EntryConfChange => {
                let change = ConfChange::decode(entry.data.as_slice()).map_err(codec)?;
                let conf_state = self.raw.apply_conf_change(&change)?;
                self.change_conf(conf_state);
            }
            EntryType::EntryConfChangeV2 => {
                let change = ConfChangeV2::decode(entry.data.as_slice()).map_err(codec)?;
                let conf_state = self.raw.apply_conf_change(&change)?;
                self.change_conf(conf_state);
            }
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => return self.apply_command(entry, batch),
        }
        Ok(Outcome::Committed { revision: self.state.revision() })
    }

    fn change_conf(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
        // A new member would reject a snapshot whose configuration does not include it.
        self.raw.store().drop_snapshot();
    }

    fn apply_command(&mut self, entry: &Entry, batch: &mut Batch) -> Result<Outcome, Fatal> {
        let txn = Txn::decode(Bytes::copy_from_slice(&entry.data))
            .map_err(|source| Fatal::Malformed { index: entry.index, source })?;
        let before = self.state.revision();
        let mut changes = Vec::new();
        let outcome = self.state.apply(entry.term, &txn, |key, row| {
            changes.push(change(key, row));
            match row {
                Some(row) => {
                    let row = pb::Row::from(row).encode_to_vec();
                    batch.put(Family::Data, data_key(key), row);
                }
                None => batch.delete(Family::Data, data_key(key)),
            }
        });
        if self.state.revision() != before {
            let set = pb::ChangeSet { changes }.encode_to_vec();
            batch.put(Family::Events, self.state.revision().to_be_bytes(), set);
        }
        Ok(outcome)
    }

    fn forget_history(&mut self, batch: &mut Batch) {
        let Limits { history_revisions, history_stride, .. } = self.options.limits;
        let keep_from = self.state.revision().saturating_sub(history_revisions);
        if keep_from >= self.compacted_revision + history_stride {
            let (from, to) = (0_u64.to_be_bytes(), (keep_from + 1).to_be_bytes());
            batch.delete_range(Family::Events, from, to);
            self.compacted_revision = keep_from;
        }
    }

    fn put_applied(&self, batch: &mut Batch) {
        let record = pb::Applied {
            index: self.applied.index,
            term: self.applied.term,
            revision: self.state.revision(),
            compacted_revision: self.compacted_revision,
            content_hash: self.state.content_hash(),
            conf_state: self.conf_state.encode_to_vec().into(),
        };
        batch.put(Family::State, KEY_APPLIED, record.encode_to_vec());
    }

    /// Replaces this member's state with a received snapshot.
    fn install(&mut self, snapshot: &Snapshot, batch: &mut Batch) -> Result<(), Fatal> {
        let metadata = snapshot.get_metadata();
        let Some(state) = self.incoming.remove(&metadata.index) else {
            return Err(Fatal::Damaged(format!("snapshot {} was not read", metadata.index)));
        };
        tracing::info!(index = metadata.index, revision = state.revision(), "snapshot installed");
        batch.clear(Family::Data);
        batch.clear(Family::Events);
        for (key, row) in state.rows_after(None) {
            batch.put(Family::Data, data_key(&key), pb::Row::from(&row).encode_to_vec());
        }
        self.compacted_revision = state.revision();
        self.state = state;
        self.applied = Position { index: metadata.index, term: metadata.term };
        self.conf_state = metadata.get_conf_state().clone();
        self.raw.mut_store().restart(self.applied, batch);
        self.put_applied(batch);
        // The outcome of proposals up to the snapshot index is unknown, so drop their waiters.
        self.proposals = self.proposals.split_off(&(metadata.index + 1));
        Ok(())
    }

    // Leadership and snapshots

    /// Announces a change of leadership.
    fn publish_leadership(&mut self, out: &mut dyn FnMut(Output<C, R>)) -> Result<(), Fatal> {
        let raft = &self.raw.raft;
        let leader = Some(raft.leader_id).filter(|id| *id != 0);
        let now = Leadership {
            leader,
            leader_address: leader.and_then(|id| self.address(id)),
            term: raft.term,
            // Once an entry of this term is applied, all entries of earlier terms are too.
            is_leader: raft.state == StateRole::Leader && self.applied.term == raft.term,
        };
        if now == self.leadership {
            return Ok(());
        }
        let begins = now.is_leader && !self.leadership.is_leader;
        self.leadership = now.clone();
        out(Output::Leadership(now));
        // The previous leader may have failed before leaving a joint configuration.
        if begins
            && !self.conf_state.voters_outgoing.is_empty()
            && self.conf_state.auto_leave
            && !self.raw.raft.has_pending_conf()
        {
            if let Err(error) = self.raw.propose_conf_change(Vec::new(), ConfChangeV2::default()) {
                tracing::warn!(%error, "cannot leave the joint configuration yet");
            }
            while self.raw.has_ready() || !self.committed.is_empty() {
                self.round(out)?;
            }
        }
        Ok(())
    }

    /// Prepares a snapshot of the applied state if raft-rs has requested one.
    fn offer_snapshot(&mut self) {
        if !self.raw.store().wants_snapshot() {
            return;
        }
        self.offered_tick = self.ticks;
        let metadata = SnapshotMetadata {
            conf_state: Some(self.conf_state.clone()),
            index: self.applied.index,
            term: self.applied.term,
        };
        let snapshot = Snapshot { data: Vec::new(), metadata: Some(metadata) };
        self.raw.store().offer_snapshot(snapshot, self.state.clone());
    }
}

/// Results of a round that may be announced only after its batch is on disk.
struct RoundResults<C> {
    applied: Vec<(Position, u64)>,
    ended: Vec<(C, Result<Revision, CommitError>)>,
    members_changed: bool,
}

impl<C> Default for RoundResults<C> {
    fn default() -> Self {
        Self { applied: Vec::new(), ended: Vec::new(), members_changed: false }
    }
}

fn commit_result(outcome: Outcome) -> Result<Revision, CommitError> {
    match outcome {
        Outcome::Committed { revision } => Ok(revision),
        Outcome::Rejected { guard, mod_revision } => {
            Err(CommitError::Guard { index: guard, mod_revision })
        }
    }
}

fn change(key: &RowKey, row: Option<&Row>) -> pb::Change {
    use pb::change::Action;
    let action = row.map_or(Action::Delete(true), |row| Action::Put(row.value.clone().into()));
    pb::Change { table: key.0.into(), key: key.1.to_string(), action: Some(action) }
}

fn codec(error: prost_raft::DecodeError) -> Fatal {
    Fatal::Damaged(format!("invalid configuration change: {error}"))
}
