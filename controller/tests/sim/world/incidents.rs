//! Incidents that random faults do not produce: disks that go back in time, and members that miss a
//! change of the membership. The seed decides the timing and the lengths of the histories.

use std::sync::Arc;

use drover_controller::raft::Input;
use drover_controller::store::Txn;
use rand::RngExt as _;

use super::{Event, Register, Waits, World, operator};
use crate::sim::Settings;

const SEEDS: u64 = 20;

impl World {
    /// A group with a leader, and without random faults or clients.
    fn quiet(seed: u64, members: u64) -> Self {
        let mut world = Self::new(Settings { members, ..Settings::of(seed) });
        world.end_faults().unwrap();
        world.at(1, Event::Operator);
        world.wait().unwrap();
        world
    }

    fn wait(&mut self) -> Result<(), String> {
        self.run_until(self.now + 10_000)
    }

    fn leader(&self) -> u64 {
        let leads = |id: &u64| {
            self.members[id].core.as_ref().is_some_and(|core| core.leadership().is_leader)
        };
        self.members
            .keys()
            .copied()
            .find(leads)
            .unwrap_or_else(|| panic!("seed {}: no leader", self.settings.seed))
    }

    fn stop(&mut self, id: u64) {
        self.crash(id);
        self.members.get_mut(&id).unwrap().away = true;
    }

    /// Commits a few writes: too few for a compaction.
    fn write_some(&mut self) {
        for _ in 0..self.rng.random_range(1..8) {
            let row = Register { key: "incident".into(), value: self.rng.random() };
            let (command, waiter) = (Txn::new().put(&row).encode(), Waits(operator::WAITS));
            self.input(self.leader(), Input::Propose { command, waiter }).unwrap();
        }
        self.run_until(self.now + 1_000).unwrap();
    }

    /// The member exits for this reason, and does not start again.
    fn expect_quarantine(&mut self, id: u64, reason: &str) {
        self.start(id).unwrap();
        let exit = self.wait().err().unwrap_or_default();
        assert!(
            exit.starts_with(&format!("member {id}: ")) && exit.contains(reason),
            "seed {}: {exit:?}",
            self.settings.seed
        );
        self.stop(id);
        assert!(self.start(id).unwrap_err().contains("cluster member replace"));
    }

    fn replace_disk(&mut self, id: u64) {
        self.lose_disk(id);
        self.wait().unwrap();
        assert_eq!(self.replacing, None, "seed {}", self.settings.seed);
    }
}

#[test]
fn a_rolled_back_follower_exits_and_can_be_replaced() {
    for seed in 0..SEEDS {
        let mut world = World::quiet(seed, 3);
        let follower = world.leader() % 3 + 1;
        let old = world.members[&follower].disk.snapshot();
        world.write_some();
        world.stop(follower);
        world.members.get_mut(&follower).unwrap().disk = Arc::new(old);
        world.expect_quarantine(follower, "has lost writes");
        world.replace_disk(follower);
        world.check_equal().unwrap();
    }
}

#[test]
fn the_member_with_the_lost_writes_reports_the_divergence() {
    for seed in 0..SEEDS {
        let mut world = World::quiet(seed, 3);
        let leader = world.leader();
        let (rolled_back, absent) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let old = world.members[&rolled_back].disk.snapshot();
        world.stop(absent);
        world.write_some();
        // The second round syncs the commit index of the first.
        world.write_some();
        world.stop(rolled_back);
        world.stop(leader);
        world.members.get_mut(&rolled_back).unwrap().disk = Arc::new(old);
        // Raft cannot prevent this second history.
        world.applied.clear();
        world.start(rolled_back).unwrap();
        world.start(absent).unwrap();
        world.wait().unwrap();
        world.write_some();
        world.expect_quarantine(leader, "has diverged");
        world.replace_disk(leader);
        world.check_equal().unwrap();
    }
}

/// A second cluster of the same name counts through the same terms and indexes.
#[test]
fn other_rows_under_the_same_terms_are_a_divergence() {
    let [mut world, mut twin] = [(); 2].map(|()| World::quiet(1, 3));
    let follower = world.leader() % 3 + 1;
    for (world, value) in [(&mut world, 1), (&mut twin, 2)] {
        let command = Txn::new().put(&Register { key: "twin".into(), value }).encode();
        world
            .input(world.leader(), Input::Propose { command, waiter: Waits(operator::WAITS) })
            .unwrap();
        world.wait().unwrap();
    }
    world.stop(follower);
    world.members.get_mut(&follower).unwrap().disk =
        Arc::new(twin.members[&follower].disk.snapshot());
    world.expect_quarantine(follower, "has diverged");
}

#[test]
fn members_that_missed_a_replacement_form_a_quorum_with_the_new_member() {
    for seed in 0..SEEDS {
        let mut world = World::quiet(seed, 5);
        // The first round makes member 5 record their disks.
        [1, 2].into_iter().for_each(|id| world.replace_disk(id));
        world.stop(5);
        [1, 2].into_iter().for_each(|id| world.replace_disk(id));
        [3, 4].into_iter().for_each(|id| world.stop(id));
        world.start(5).unwrap();
        world.wait().unwrap();
        world.write_some();
        let applied = |id| world.members[&id].core.as_ref().unwrap().applied();
        assert_eq!(applied(5), applied(world.leader()), "seed {seed}");
    }
}
