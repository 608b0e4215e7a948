//! The members of the group: who they are, where they are, and how that changes.
//!
//! A new member is a learner first: it gets everything and has no vote, so a slow or absent one holds nothing
//! up. The leader makes it a voter once it has nearly all. One member changes at a time. A change that would
//! leave the group without a majority that answers is refused.

use std::collections::BTreeSet;

use drover_proto::raft::v1 as pb;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use raft::{ProgressState, StateRole};

use super::super::identity::member_key;
use super::{Core, ELECTION_TICKS, Output, Waiter};
use crate::store::{CommitError, MemberChange, MemberId, MemberStatus, Record as _, Role, Status};

/// A learner becomes a voter when it lacks no more entries than this.
const LEARNER_LACKS_MAX: u64 = 200;
/// So long the leader waits for the answers of those who would vote after a change; it speaks to all at each tick.
const ANSWER_TICKS: u64 = 5;
/// More members make every write slower and no cluster of ours needs them.
pub const MEMBERS_MAX: usize = 7;

/// A change of the members that somebody waits for, and that is not proposed yet.
pub(super) struct Asked<C> {
    change: MemberChange,
    /// Who would vote then.
    voters: BTreeSet<MemberId>,
    /// When it was asked for.
    tick: u64,
    waiter: C,
}

impl<C: Waiter, R: Waiter> Core<C, R> {
    /// The group as this member knows it. `connected` says which peers' streams are up.
    #[must_use]
    pub fn status(&self, connected: impl Fn(MemberId) -> bool) -> Status {
        let me = self.options.identity.member;
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let members = self.members().into_iter().map(|id| {
            let speaks_to_me = leads || raft.leader_id == id;
            MemberStatus {
                id,
                address: self.address(id).unwrap_or_default(),
                reachable: id == me || connected(id) && (!speaks_to_me || self.hears(id)),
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

    /// Everyone, ascending. A member that has not got the group's state yet knows only its flags.
    fn members(&self) -> BTreeSet<MemberId> {
        if !self.knows_group() {
            return self.options.members.keys().copied().collect();
        }
        let ConfState { voters, learners, voters_outgoing, .. } = &self.conf_state;
        voters.iter().chain(learners).chain(voters_outgoing).copied().collect()
    }

    /// Whether it has got the group's state: it was there when the group began, or has had a snapshot.
    pub(super) fn knows_group(&self) -> bool {
        !self.conf_state.voters.is_empty()
    }

    /// Where a member is reached: as it says itself, or else as this member's flags say.
    pub(super) fn address(&self, id: MemberId) -> Option<String> {
        let told = self.options.members.get(&id);
        if id == self.options.identity.member {
            return told.cloned();
        }
        let row = self.state.row(pb::MemberRecord::TABLE.number(), &member_key(id));
        let record = row.and_then(|row| prost::Message::decode(row.value.clone()).ok());
        let said = record.map(|record: pb::MemberRecord| record.address);
        said.filter(|address| !address.is_empty()).or_else(|| told.cloned())
    }

    /// Whether a member was heard within two elections' time.
    fn hears(&self, id: MemberId) -> bool {
        self.heard_after(id, self.ticks.saturating_sub(2 * ELECTION_TICKS as u64))
    }

    /// Whether a member was heard after that tick.
    fn heard_after(&self, id: MemberId, tick: u64) -> bool {
        id == self.options.identity.member || self.heard.get(&id).is_some_and(|at| *at > tick)
    }

    /// Takes in a change of the members; its waiter is answered when it is applied.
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
                self.asked = Some(Asked { change, voters, tick: self.ticks, waiter });
                Ok(())
            }
            Err(refusal) => Err((waiter, refusal)),
        }
    }

    /// Proposes the change that was asked for once a majority of those who would vote then has answered since. A
    /// member that has died a moment ago must not count: nothing could be written after the change, nor could it
    /// be taken back.
    pub(super) fn settle_change(&mut self, out: &mut dyn FnMut(Output<C, R>)) {
        let Some(Asked { change, voters, tick, waiter }) = self.asked.take() else { return };
        let answered = voters.iter().filter(|id| self.heard_after(**id, tick)).count();
        let refusal = if self.raw.raft.state != StateRole::Leader {
            self.not_leader()
        } else if answered > voters.len() / 2 || matches!(change, MemberChange::AddLearner(_)) {
            // Another one may have come between.
            match self.voters_after(change).map(|_| self.propose_change(change)) {
                Ok(Some(index)) => {
                    self.proposals.insert(index, (self.raw.raft.term, waiter));
                    return;
                }
                Ok(None) => CommitError::Busy,
                Err(refusal) => refusal,
            }
        } else if self.ticks <= tick + ANSWER_TICKS {
            self.asked = Some(Asked { change, voters, tick, waiter });
            return;
        } else {
            CommitError::Members(format!(
                "of the members {voters:?}, which would vote then, only {answered} answer: nothing could be \
                 written any more. Bring others back first"
            ))
        };
        out(Output::Committed { waiter, result: Err(refusal) });
    }

    /// Who has a vote after a change; or why it cannot be.
    fn voters_after(&self, change: MemberChange) -> Result<BTreeSet<MemberId>, CommitError> {
        let refuse = |why| Err(CommitError::Members(why));
        let voters = self.conf_state.voters.iter().copied();
        // Raft would put an empty entry in the place of a second change, and say nothing.
        if self.raw.raft.has_pending_conf() || !self.conf_state.voters_outgoing.is_empty() {
            return Err(CommitError::MembersChange);
        }
        let (id, after) = match change {
            MemberChange::AddLearner(id) if self.members().contains(&id) => {
                return refuse(format!("member {id} is one already"));
            }
            MemberChange::AddLearner(_) if self.members().len() >= MEMBERS_MAX => {
                return refuse(format!("there are {MEMBERS_MAX} members: more are not accepted"));
            }
            // It has no vote: nobody waits for it.
            MemberChange::AddLearner(_) => return Ok(voters.collect()),
            MemberChange::Promote(id) => (id, voters.chain([id]).collect()),
            MemberChange::Remove(id) if id == self.options.identity.member => {
                return refuse(format!("member {id} leads: another one has to remove it"));
            }
            MemberChange::Remove(id) => (id, voters.filter(|voter| *voter != id).collect()),
        };
        if !self.members().contains(&id) {
            return refuse(format!("there is no member {id}"));
        }
        Ok(after)
    }

    /// The index of its entry; None when Raft takes nothing in now.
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

    /// Makes a learner a voter that has nearly everything.
    pub(super) fn promote(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || !self.leadership.is_leader {
            return;
        }
        let last = raft.raft_log.last_index();
        let is_near = |id: &&MemberId| {
            raft.prs().get(**id).is_some_and(|progress| {
                // After a snapshot it stays in `Probe` until the next write, which an idle cluster does not make.
                progress.matched == last
                    || progress.state == ProgressState::Replicate
                        && progress.matched + LEARNER_LACKS_MAX >= last
            }) && self.hears(**id)
        };
        let Some(id) = self.conf_state.learners.iter().find(is_near).copied() else { return };
        let change = MemberChange::Promote(id);
        let Ok(voters) = self.voters_after(change) else { return };
        let answer = voters.iter().filter(|id| self.hears(**id)).count();
        if answer > voters.len() / 2 && self.propose_change(change).is_some() {
            tracing::info!(member = id, "the new member has caught up and gets a vote");
        }
    }
}
