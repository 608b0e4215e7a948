//! A simulated operator who replaces a member after disk loss: removes it, clears its storage id,
//! adds it again and starts it with an empty disk.

use std::sync::Arc;

use drover_controller::raft::{Caller, Input, Standing, member_key};
use drover_controller::store::{MemberChange, Role, Txn, View};
use drover_proto::raft::v1::MemberRecord;
use rand::RngExt as _;

use super::{Event, Waits, World};
use crate::sim::disk::SimDisk;

/// The waiter id of the operator's calls.
pub(super) const WAITS: usize = usize::MAX;
/// The polling interval.
const POLL_INTERVAL_MS: u64 = 250;

impl World {
    /// Whether two members accept each other's streams. All of them are named in each one's flags.
    pub(super) fn know_each_other(&self, a: u64, b: u64) -> bool {
        let view = |id: u64| Some(View::from(self.members[&id].core.as_ref()?.state().clone()));
        let knows = |one: u64, other: u64| {
            let (Some(receiver), Some(own)) = (view(one), view(other)) else { return false };
            let standing =
                Caller::new(other, &self.members[&other].storage, &own).standing(&receiver);
            !matches!(standing, Standing::Removed | Standing::OtherStorage)
        };
        knows(a, b) && knows(b, a)
    }

    pub(super) fn operate(&mut self) -> Result<(), String> {
        match self.replacing {
            Some(id) => self.replace(id)?,
            None if !self.calm && self.settings.members > 1 && self.rng.random_bool(0.1) => {
                let id = self.rng.random_range(1..=self.settings.members);
                if !self.know_who_votes() {
                    self.look_again();
                    return Ok(());
                }
                self.lose_disk(id);
            }
            None => {}
        }
        self.look_again();
        Ok(())
    }

    pub(super) fn lose_disk(&mut self, id: u64) {
        self.crash(id);
        let member = self.members.get_mut(&id).unwrap();
        member.disk = Arc::new(SimDisk::lying(self.settings.disks_lie));
        member.storage = format!("disk-{id} of {}", self.now);
        member.away = true;
        self.replacing = Some(id);
        self.trace(|| format!("member {id} has lost its disk"));
    }

    fn look_again(&mut self) {
        let next = self.now + self.rng.random_range(1..2 * POLL_INTERVAL_MS);
        self.at(next, Event::Operator);
    }

    /// Whether all members are up and know the voters. Otherwise, after a disk loss, the survivors
    /// might not recognise that they form a quorum.
    fn know_who_votes(&self) -> bool {
        let voters = |member: &super::Member| {
            let members = member.core.as_ref()?.status(|_| false).members;
            Some(members.iter().map(|m| (m.id, m.role == Role::Learner)).collect::<Vec<_>>())
        };
        let mut known: Vec<_> = self.members.values().map(voters).collect();
        known.dedup();
        known.len() == 1 && known[0].is_some()
    }

    /// Takes the next replacement step once the leader reports the previous one as complete.
    fn replace(&mut self, id: u64) -> Result<(), String> {
        let leads = |(_, member): &(&u64, &super::Member)| {
            member.core.as_ref().is_some_and(|core| core.leadership().is_leader)
        };
        let Some((&leader, member)) = self.members.iter().find(leads) else { return Ok(()) };
        let Some(core) = &member.core else { return Ok(()) };
        let storage_id = self.members[&id].storage.clone();
        let row = View::from(core.state().clone()).get::<MemberRecord>(&member_key(id));
        let is_expected = row.is_some_and(|row| row.value.storage_id == storage_id);
        let role = core.status(|_| false).members.iter().find(|m| m.id == id).map(|m| m.role);
        let waiter = Waits(WAITS);
        let input = match role {
            Some(_) if !is_expected => {
                Input::ChangeMembers { change: MemberChange::Remove(id), waiter }
            }
            None if !is_expected => {
                let record = MemberRecord { id, storage_id, ..MemberRecord::default() };
                Input::Propose { command: Txn::new().put(&record).encode(), waiter }
            }
            None => Input::ChangeMembers { change: MemberChange::AddLearner(id), waiter },
            Some(_) if self.members[&id].away => return self.start_as(id, true),
            Some(Role::Learner) => return Ok(()),
            Some(_) => {
                self.replacing = None;
                self.summary.replaced += 1;
                self.trace(|| format!("member {id} has a vote again"));
                return Ok(());
            }
        };
        self.input(leader, input)
    }
}
