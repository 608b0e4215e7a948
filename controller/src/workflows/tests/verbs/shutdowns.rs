//! A host shuts down and is back: what was done for that is undone, and nothing else.

use drover_proto::agent::v1::ShutdownPolicy::{self, Migrate, Save, Stop, Unspecified as Up};

use super::*;
use crate::workflows::nodes::set_cordon;
use crate::workflows::shutdown::{Next, next};
use crate::workflows::tests::lab::limits;

/// Takes all steps that can be taken now; true when none is left.
fn tell(lab: &mut Lab, policy: ShutdownPolicy) -> bool {
    loop {
        let world = lab.world();
        match next(&lab.context(&world), &NodeId::trusted("a"), policy, &limits(), 60_000).unwrap()
        {
            Next::Commit(txn) => assert!(lab.commit(&txn)),
            Next::Wait => return false,
            Next::Done => return true,
        }
    }
}

#[test]
fn only_domains_that_were_saved_for_it_go_on() {
    for by_operator in [false, true] {
        let mut lab = running();
        if by_operator {
            save(&mut lab);
        }
        assert!(!tell(&mut lab, Save) && lab.node("a").cordoned);
        volumes(&mut lab, VolumeState::Ready);
        says(&mut lab, S::Stopped, ExitReason::Saved);
        assert!(tell(&mut lab, Save));
        lab.hello("a", "boot-2");
        assert!(tell(&mut lab, Up) && !lab.node("a").cordoned);
        assert_eq!(power(&lab), if by_operator { PowerState::Saved } else { PowerState::Running });
    }
}

#[test]
fn a_save_that_fails_is_not_tried_again() {
    let mut lab = running();
    assert!(!tell(&mut lab, Save));
    volumes(&mut lab, VolumeState::Failed);
    says(&mut lab, S::Running, ExitReason::Unspecified);
    assert!(tell(&mut lab, Save));
    assert_eq!(power(&lab), PowerState::Running);
}

#[test]
fn an_operators_cordon_stays_whenever_it_was_set() {
    for (policy, cordon_at) in [Stop, Migrate]
        .into_iter()
        .flat_map(|policy| ["before", "meanwhile", "never"].map(|at| (policy, at)))
    {
        let mut lab = Lab::with_nodes(&["a", "b"]);
        let cordon = |lab: &mut Lab, now| {
            if now == cordon_at {
                lab.with(|cx| set_cordon(cx, &NodeId::trusted("a"), true)).unwrap();
            }
        };
        cordon(&mut lab, "before");
        assert_eq!(tell(&mut lab, policy), policy == Stop);
        for _ in 0..2 {
            lab.report("a", vec![]);
            lab.settle();
        }
        assert!(tell(&mut lab, policy) && lab.node("a").cordoned);
        cordon(&mut lab, "meanwhile");
        assert!(tell(&mut lab, Up));
        assert_eq!(
            (lab.node("a").cordoned, lab.node("a").shutdown),
            (cordon_at != "never", None),
            "{policy:?} {cordon_at}"
        );
    }
}
