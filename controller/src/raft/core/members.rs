//! Raft membership: the members, their addresses, and membership changes.
//!
//! A new member starts as a learner. It receives the log but does not vote, so it cannot block
//! commits. The leader promotes it once it has nearly caught up. Members change one at a time, and
//! a change that would leave no responsive quorum is rejected.

use std::collections::BTreeSet;

use drover_proto::raft::v1 as pb;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use raft::{ProgressState, StateRole};

use super::super::identity::member_key;
use super::{Core, ELECTION_TICKS, Output, Waiter};
use crate::store::{CommitError, MemberChange, MemberId, MemberStatus, Record as _, Role, Status};

/// A learner is promoted to voter once it lags by at most this many entries.
const LEARNER_LAG_MAX: u64 = 200;
/// Ticks that the leader waits for responses from the future voters. It sends a heartbeat each
/// tick.
const ANSWER_TICKS: u64 = 5;
/// Maximum number of members. More would slow down every write and are not needed.
pub const MEMBERS_MAX: usize = 7;

/// A requested membership change that has not been proposed yet.
pub(super) struct PendingChange<C> {
    change: MemberChange,
    /// The voters after the change.
    voters: BTreeSet<MemberId>,
    /// The tick at which the change was requested.
    tick: u64,
    waiter: C,
}

impl<C: Waiter, R: Waiter> Core<C, R> {
    /// This member's view of the group. `connected` returns whether a peer's stream is up.
    #[must_use]
    pub fn status(&self, connected: impl Fn(MemberId) -> bool) -> Status {
        let me = self.options.identity.member;
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let members = self.members().into_iter().map(|id| {
            let expects_contact = leads || raft.leader_id == id;
            MemberStatus {
                id,
                address: self.address(id).unwrap_or_default(),
                reachable: id == me
                    || connected(id) && (!expects_contact || self.is_responsive(id)),
                index: match id {
                    id if id == me => Some(self.applied.index),
                    id if leads => raft.prs().get(id).map(|progress| progress.matched),
                    _ => None,
                },
                role: match id {
                    id if id == raft.leader_id => Role::Leader,
                    id if id == me && leads => Role::Leader,
                    id if !self.conf_state.voters.contains(&id) && self.knows_group() => {
                        Role::Learner
                    }
                    id if id == me && raft.state != StateRole::Follower => Role::Candidate,
                    id if id == me || raft.leader_id != 0 => Role::Follower,
                    _ => Role::Unknown,
                },
                ..MemberStatus::default()
            }
        });
        Status {
            member: me,
            leader: Some(raft.leader_id).filter(|id| *id != 0),
            term: raft.term,
            revision: self.state.revision(),
            applied_index: self.applied.index,
            members: members.collect(),
        }
    }

    /// All voters and learners. Falls back to the `--member` flags until this member has the
    /// group's state.
    fn members(&self) -> BTreeSet<MemberId> {
        if !self.knows_group() {
            return self.options.members.keys().copied().collect();
        }
        let ConfState { voters, learners, voters_outgoing, .. } = &self.conf_state;
        voters.iter().chain(learners).chain(voters_outgoing).copied().collect()
    }

    /// Whether this member has the group's state, as a founder or from a snapshot.
    pub(super) fn knows_group(&self) -> bool {
        !self.conf_state.voters.is_empty()
    }

    /// A member's recorded address, or else the one from `--member`.
    pub(super) fn address(&self, id: MemberId) -> Option<String> {
        let configured = self.options.members.get(&id);
        if id == self.options.identity.member {
            return configured.cloned();
        }
        let row = self.state.row(pb::MemberRecord::TABLE.number(), &member_key(id));
        let record = row.and_then(|row| prost::Message::decode(&*row.value).ok());
        let reported = record.map(|record: pb::MemberRecord| record.address);
        reported.filter(|address| !address.is_empty()).or_else(|| configured.cloned())
    }

    /// Whether a member sent a message within the last two election timeouts.
    pub(super) fn is_responsive(&self, id: MemberId) -> bool {
        self.responded_after(id, self.ticks.saturating_sub(2 * ELECTION_TICKS as u64))
    }

    /// Whether a member sent a message after `tick`.
    pub(super) fn responded_after(&self, id: MemberId, tick: u64) -> bool {
        id == self.options.identity.member
            || self.last_contact.get(&id).is_some_and(|at| *at > tick)
    }

    /// Queues a membership change. The waiter is notified once it is applied.
    pub(super) fn change_members(
        &mut self,
        change: MemberChange,
        waiter: C,
    ) -> Result<(), (C, CommitError)> {
        if self.raw.raft.state != StateRole::Leader {
            return Err((waiter, self.not_leader()));
        }
        if self.asked.is_some() {
            return Err((waiter, CommitError::MembersChange));
        }
        match self.voters_after(change) {
            Ok(voters) => {
                self.asked = Some(PendingChange { change, voters, tick: self.ticks, waiter });
                Ok(())
            }
            Err(refusal) => Err((waiter, refusal)),
        }
    }

    /// Proposes the pending change once a quorum of the future voters has responded since it was
    /// requested. Counting a member that has just died could cost the quorum, and the change could
    /// then not be undone.
    pub(super) fn settle_change(&mut self, out: &mut dyn FnMut(Output<C, R>)) {
        let Some(PendingChange { change, voters, tick, waiter }) = self.asked.take() else {
            return;
        };
        let answered = voters.iter().filter(|id| self.responded_after(**id, tick)).count();
        let refusal = if self.raw.raft.state != StateRole::Leader {
            self.not_leader()
        } else if answered > voters.len() / 2 || matches!(change, MemberChange::AddLearner(_)) {
            // Revalidate: another change may have been proposed meanwhile.
            match self.voters_after(change).map(|_| self.propose_change(change)) {
                Ok(Some(index)) => {
                    self.proposals.insert(index, (self.raw.raft.term, waiter));
                    return;
                }
                Ok(None) => CommitError::Busy,
                Err(refusal) => refusal,
            }
        } else if self.ticks <= tick + ANSWER_TICKS {
            self.asked = Some(PendingChange { change, voters, tick, waiter });
            return;
        } else {
            CommitError::Members(format!(
                "the change would lose the quorum: only {answered} of the resulting voters \
                 {voters:?} respond. Start the unreachable members first"
            ))
        };
        out(Output::Committed { waiter, result: Err(refusal) });
    }

    /// Validates a change and returns the resulting voters.
    fn voters_after(&self, change: MemberChange) -> Result<BTreeSet<MemberId>, CommitError> {
        let refuse = |why| Err(CommitError::Members(why));
        let voters = self.conf_state.voters.iter().copied();
        // raft-rs would silently replace a second change with an empty entry.
        if self.raw.raft.has_pending_conf() || !self.conf_state.voters_outgoing.is_empty() {
            return Err(CommitError::MembersChange);
        }
        let (id, after) = match change {
            MemberChange::AddLearner(id) if self.members().contains(&id) => {
                return refuse(format!("member {id} already exists"));
            }
            MemberChange::AddLearner(_) if self.members().len() >= MEMBERS_MAX => {
                return refuse(format!(
                    "the cluster already has the maximum of {MEMBERS_MAX} members"
                ));
            }
            // A learner does not affect the quorum.
            MemberChange::AddLearner(_) => return Ok(voters.collect()),
            MemberChange::Promote(id) => (id, voters.chain([id]).collect()),
            MemberChange::Remove(id) if id == self.options.identity.member => {
                return refuse(format!("member {id} is the leader and cannot remove itself"));
            }
            MemberChange::Remove(id) => (id, voters.filter(|voter| *voter != id).collect()),
        };
        if !self.members().contains(&id) {
            return refuse(format!("there is no member {id}"));
        }
        Ok(after)
    }

    /// Returns the entry's index, or `None` if Raft dropped the proposal.
    fn propose_change(&mut self, change: MemberChange) -> Option<u64> {
        let (change_type, node_id) = match change {
            MemberChange::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
            MemberChange::Promote(id) => (ConfChangeType::AddNode, id),
            MemberChange::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        let single = ConfChangeSingle { change_type: change_type.into(), node_id };
        let change = ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() };
        let before = self.raw.raft.raft_log.last_index();
        self.raw.propose_conf_change(Vec::new(), change).ok()?;
        let index = self.raw.raft.raft_log.last_index();
        assert_eq!(index, before + 1, "one change is one entry");
        Some(index)
    }

    /// A member can be elected before it applies its own removal. raft-rs would let it lead, and drop
    /// all its proposals.
    pub(super) fn step_down_if_removed(&mut self) {
        let ConfState { voters, voters_outgoing, .. } = &self.conf_state;
        let (me, raft) = (self.options.identity.member, &mut self.raw.raft);
        if raft.state == StateRole::Leader
            && !voters.iter().chain(voters_outgoing).any(|id| *id == me)
        {
            tracing::info!("this member was removed: stepping down");
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// Promotes a learner that has nearly caught up.
    pub(super) fn promote(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || !self.leadership.is_leader {
            return;
        }
        let last = raft.raft_log.last_index();
        let is_near = |id: &&MemberId| {
            raft.prs().get(**id).is_some_and(|progress| {
                // After a snapshot it stays in `Probe` until the next write, which an idle cluster
                // does not make.
                progress.matched == last
                    || progress.state == ProgressState::Replicate
                        && progress.matched + LEARNER_LAG_MAX >= last
            }) && self.is_responsive(**id)
        };
        let Some(id) = self.conf_state.learners.iter().find(is_near).copied() else { return };
        let change = MemberChange::Promote(id);
        let Ok(voters) = self.voters_after(change) else { return };
        let answer = voters.iter().filter(|id| self.is_responsive(**id)).count();
        if answer > voters.len() / 2 && self.propose_change(change).is_some() {
            tracing::info!(member = id, "promoting a learner that has caught up");
        }
    }
}
