//! Cases that the simulator does not cover: joint configurations, rejected membership changes, and
//! rare orders of events.

use std::sync::Arc;

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::*;
use crate::raft::{Claim, Identity};
use crate::store::{MemberChange, RocksEngine};

struct Nobody;

impl Waiter for Nobody {
    fn is_abandoned(&self) -> bool {
        false
    }
}

fn open(dir: &std::path::Path) -> Core<Nobody, Nobody> {
    open_member(dir, 1, 1)
}

fn open_member(dir: &std::path::Path, member: MemberId, count: u64) -> Core<Nobody, Nobody> {
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(dir).unwrap());
    let members = BTreeMap::from_iter((1..=count).map(|id| (id, format!("member{id}:1"))));
    let claim = Claim { cluster_id: "test".into(), member, members: members.clone(), join: false };
    let identity = Identity::establish(engine.as_ref(), &claim, "disk").unwrap();
    let limits = Limits { log_entries_keep: 5, log_entries_max: 10, ..Limits::default() };
    let options = Options { identity, members, nonce: member, seed: member, limits };
    Core::open(engine, options).unwrap()
}

fn lead(core: &mut Core<Nobody, Nobody>) {
    for _ in 0..100 {
        core.step(Input::Tick, &mut |_| {}).unwrap();
        core.turn(&mut |_| {}).unwrap();
    }
    assert!(core.leadership().is_leader);
}

/// The entry that leaves a joint configuration has no data. Skipping it as empty, as the raft-rs
/// example does, would leave the group in joint consensus forever.
#[test]
fn a_joint_change_ends() {
    let dir = tempfile::tempdir().unwrap();
    let mut core = open(dir.path());
    lead(&mut core);
    let add = ConfChangeSingle { change_type: ConfChangeType::AddLearnerNode.into(), node_id: 2 };
    let change = ConfChangeV2 {
        transition: ConfChangeTransition::Implicit.into(),
        changes: vec![add],
        ..ConfChangeV2::default()
    };
    core.raw.propose_conf_change(Vec::new(), change).unwrap();
    core.turn(&mut |_| {}).unwrap();
    let expected = ConfState { voters: vec![1], learners: vec![2], ..ConfState::default() };
    assert_eq!(core.conf_state, expected);

    // The applied configuration is durable and survives a restart.
    drop(core);
    let mut core = open(dir.path());
    assert_eq!(core.conf_state, expected);
    lead(&mut core);
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut core = open(dir.path());
    let ask = |core: &mut Core<Nobody, Nobody>, change| {
        let mut ends = Vec::new();
        let mut next = Input::ChangeMembers { change, waiter: Nobody };
        loop {
            let mut out = |output| {
                if let Output::Committed { result, .. } = output {
                    ends.push(result);
                }
            };
            core.step(next, &mut out).unwrap();
            core.turn(&mut out).unwrap();
            if let Some(end) = ends.pop() {
                return end;
            }
            next = Input::Tick;
        }
    };
    let refused = |result: Result<Revision, CommitError>, expected: &str| {
        let text = result.unwrap_err().to_string();
        assert!(text.contains(expected), "{expected}: {text}");
    };
    refused(ask(&mut core, MemberChange::AddLearner(2)), "is not the leader");
    lead(&mut core);
    refused(ask(&mut core, MemberChange::Remove(1)), "member 1 is the leader");
    refused(ask(&mut core, MemberChange::Remove(2)), "there is no member 2");
    ask(&mut core, MemberChange::AddLearner(2)).unwrap();
    refused(ask(&mut core, MemberChange::AddLearner(2)), "member 2 already exists");
    // The learner has never responded, so promoting it would lose the quorum.
    refused(ask(&mut core, MemberChange::Promote(2)), "only 1 of the resulting voters");
    for id in 3..=7 {
        ask(&mut core, MemberChange::AddLearner(id)).unwrap();
    }
    refused(ask(&mut core, MemberChange::AddLearner(8)), "maximum of 7 members");
    ask(&mut core, MemberChange::Remove(2)).unwrap();
    assert_eq!(core.status(|_| false).members.len(), 6);
}

/// Three members, of which the first leads. Messages arrive at once, and snapshots never.
struct Group {
    cores: Vec<Core<Nobody, Nobody>>,
    /// This member neither sends nor receives.
    cut_off: MemberId,
    snapshots: usize,
    _dir: tempfile::TempDir,
}

impl Group {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cores =
            (1..=3).map(|id| open_member(&dir.path().join(id.to_string()), id, 3)).collect();
        let mut group = Self { cores, cut_off: 0, snapshots: 0, _dir: dir };
        group.cores[0].raw.campaign().unwrap();
        group.tick(1);
        assert_eq!(group.leaders(), [1]);
        group
    }

    fn step(&mut self, id: MemberId, input: Input<Nobody, Nobody>) {
        let mut inputs = std::collections::VecDeque::from([(id, input)]);
        while let Some((id, input)) = inputs.pop_front() {
            let mut out = |output| match output {
                Output::Send(message) if ![id, message.to].contains(&self.cut_off) => {
                    inputs.push_back((message.to, Input::Message(message)));
                }
                Output::SendSnapshot { .. } => self.snapshots += 1,
                _ => {}
            };
            let core = &mut self.cores[id as usize - 1];
            core.step(input, &mut out).unwrap();
            core.turn(&mut out).unwrap();
        }
    }

    fn tick(&mut self, count: usize) {
        (0..count).flat_map(|_| 1..=3).for_each(|id| self.step(id, Input::Tick));
    }

    fn write(&mut self, count: usize) {
        for _ in 0..count {
            self.cores[0].raw.propose(Vec::new(), Vec::new()).unwrap();
            self.tick(1);
        }
    }

    fn leaders(&self) -> Vec<MemberId> {
        (1..)
            .zip(&self.cores)
            .filter(|(_, core)| core.leadership().is_leader)
            .map(|it| it.0)
            .collect()
    }
}

#[test]
fn a_leader_that_applies_its_own_removal_steps_down() {
    let mut group = Group::new();
    let removal = ConfChangeSingle { change_type: ConfChangeType::RemoveNode.into(), node_id: 1 };
    let change = ConfChangeV2 { changes: vec![removal], ..ConfChangeV2::default() };
    group.cores[0].raw.propose_conf_change(Vec::new(), change).unwrap();
    group.tick(6 * ELECTION_TICKS);
    assert!(matches!(group.leaders()[..], [2 | 3]), "{:?}", group.leaders());
}

#[test]
fn a_transfer_of_the_leadership_succeeds_right_after_a_quorum_check() {
    let mut group = Group::new();
    group.cores[0].raw.raft.mut_prs().quorum_recently_active(1);
    group.step(1, Input::TransferLeadership);
    assert!(matches!(group.leaders()[..], [2 | 3]), "{:?}", group.leaders());
}

#[test]
fn the_log_keeps_the_entries_after_a_snapshot_in_flight_up_to_a_limit() {
    let mut group = Group::new();
    group.cut_off = 3;
    group.write(30);
    group.cut_off = 0;
    group.tick(3);
    let kept = |group: &Group| group.cores[0].raw.store().len();
    assert!(group.snapshots == 1 && kept(&group) <= 11, "{}", group.snapshots);
    group.write(50);
    assert!(kept(&group) >= 50, "{}", kept(&group));
    group.write(150);
    assert!(kept(&group) < 100, "{}", kept(&group));
}
