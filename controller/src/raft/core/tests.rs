//! Cases that the simulator does not cover: joint configurations and rejected membership changes.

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
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(dir).unwrap());
    let members = BTreeMap::from([(1, "one:1".to_owned())]);
    let claim =
        Claim { cluster_id: "test".into(), member: 1, members: members.clone(), join: false };
    let identity = Identity::establish(engine.as_ref(), &claim, "disk").unwrap();
    let options = Options { identity, members, nonce: 1, seed: 1, limits: Limits::default() };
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
