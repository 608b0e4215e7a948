//! Node shutdown and return: only the shutdown's own changes are undone.

use drover_proto::agent::v1::ShutdownPolicy::{self, Migrate, Save, Stop, Unspecified as Up};

use super::*;
use crate::workflows::node::registry::set_cordon;
use crate::workflows::node::shutdown::{Next, next};
use crate::workflows::tests::harness::limits;

/// Takes all steps that can be taken now; true when none is left.
fn advance(sim: &mut SimCluster, policy: ShutdownPolicy) -> bool {
    loop {
        let world = sim.world();
        match next(&sim.context(&world), &NodeId::trusted("a"), policy, &limits(), 60_000).unwrap()
        {
            Next::Commit(txn) => sim.with(|_| Ok((txn, ()))).unwrap(),
            Next::Wait => return false,
            Next::Done => return true,
        }
    }
}

#[test]
fn only_domains_saved_by_the_shutdown_are_resumed() {
    for by_operator in [false, true] {
        let mut sim = running();
        if by_operator {
            save(&mut sim);
        }
        assert!(!advance(&mut sim, Save) && sim.node("a").cordoned);
        volumes(&mut sim, VolumeState::Ready);
        says(&mut sim, S::Stopped, ExitReason::Saved);
        assert!(advance(&mut sim, Save));
        sim.hello("a", "boot-2");
        assert!(advance(&mut sim, Up) && !sim.node("a").cordoned);
        assert_eq!(power(&sim), if by_operator { PowerState::Saved } else { PowerState::Running });
    }
}

#[test]
fn a_save_that_fails_is_not_tried_again() {
    let mut sim = running();
    assert!(!advance(&mut sim, Save));
    volumes(&mut sim, VolumeState::Failed);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert!(advance(&mut sim, Save));
    assert_eq!(power(&sim), PowerState::Running);
}

#[test]
fn an_operators_cordon_stays_whenever_it_was_set() {
    for (policy, cordon_at) in [Stop, Migrate]
        .into_iter()
        .flat_map(|policy| ["before", "meanwhile", "never"].map(|at| (policy, at)))
    {
        let mut sim = SimCluster::with_nodes(&["a", "b"]);
        let cordon = |sim: &mut SimCluster, now| {
            if now == cordon_at {
                sim.with(|cx| set_cordon(cx, &NodeId::trusted("a"), true)).unwrap();
            }
        };
        cordon(&mut sim, "before");
        assert_eq!(advance(&mut sim, policy), policy == Stop);
        for _ in 0..2 {
            sim.report("a", vec![]);
            sim.settle();
        }
        assert!(advance(&mut sim, policy) && sim.node("a").cordoned);
        cordon(&mut sim, "meanwhile");
        assert!(advance(&mut sim, Up));
        assert_eq!(
            (sim.node("a").cordoned, sim.node("a").shutdown),
            (cordon_at != "never", None),
            "{policy:?} {cordon_at}"
        );
    }
}
