//! Automatic restart and rebuilds. `chaos/failover.rs` tests their safety under random faults.

use drover_proto::agent::v1::{JobState, job::Work};
use drover_proto::v1::{
    ClusterPolicy, DomainSpec, DomainState, FailoverLimits, FailoverMode, FailoverPolicy,
    GroupRule, PlacementRules, VolumeState,
};
use drover_types::NodeId;

use super::harness::MIB;
use super::obedient::{Obedient, policy};
use super::overdue::{DAY_MS, YEAR_MS, doctor};
use crate::model::TENANT_LABEL;
use crate::store::Txn;
use crate::workflows::node::dead;
use crate::workflows::node::failover::health::FailoverHealth;
use crate::workflows::node::failover::lease::may_grant;
use crate::workflows::node::failover::rebuild::rebuild_node;
use crate::workflows::node::policy::set_policy;
use crate::workflows::node::registry::set_cordon;

fn opt_in(mode: FailoverMode, priority: u32) -> impl Fn(&mut DomainSpec) {
    move |spec| spec.failover = Some(FailoverPolicy { mode: mode.into(), priority })
}

fn cluster() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b", "c"]);
    cluster.domain("web", "a", "ceph", opt_in(FailoverMode::Restart, 0));
    cluster
}

fn at(cluster: &Obedient, id: &str) -> (String, DomainState) {
    let domain = cluster.sim.domain(id);
    (domain.node.clone(), domain.state())
}

fn health(cluster: &Obedient) -> FailoverHealth {
    FailoverHealth::of(&cluster.sim.context(&cluster.sim.world()))
}

fn set_limits(cluster: &mut Obedient, limits: FailoverLimits) {
    let policy = ClusterPolicy { failover: Some(limits), ..ClusterPolicy::default() };
    cluster.sim.with(|cx| Ok((set_policy(cx, &policy, "")?, ()))).unwrap();
}

#[test]
fn a_domain_restarts_after_the_wait_and_the_blocklist_and_no_other_does() {
    let mut cluster = cluster();
    cluster.domain("plain", "a", "ceph", |_| {});
    cluster.domain("local", "a", "ssd", opt_in(FailoverMode::Restart, 0));
    let generations = cluster.sim.desired("a").into_iter().map(|one| one.lease_generation != 0);
    assert_eq!(generations.collect::<Vec<_>>(), [false, false, true]);
    assert!(health(&cluster).unprotected[0].1.contains("pool ssd is local"));

    cluster.jobs = JobState::Failed;
    cluster.lose("a");
    assert!(!may_grant(&cluster.sim.world(), &NodeId::trusted("a")));
    cluster.wait(54_000);
    assert!(cluster.seen.is_empty() && cluster.sim.assignment("a", "web").is_some());
    cluster.wait(1000);
    cluster.wait(60_000);
    assert_eq!(
        (cluster.sim.domain("web").epoch, health(&cluster).waiting),
        (1, 1),
        "Ceph has not confirmed"
    );
    std::assert_matches!(&cluster.seen[0].work, Some(Work::Fence(job)) if job.nodes == ["a"]);

    cluster.jobs = JobState::Succeeded;
    cluster.wait(10_000);
    assert_eq!(at(&cluster, "web"), ("b".into(), DomainState::Running));
    assert_eq!(
        [at(&cluster, "plain"), at(&cluster, "local")],
        [(); 2].map(|()| ("a".into(), DomainState::Lost))
    );
    cluster.reconnect("a");
    assert_eq!((cluster.sim.desired("a").len(), cluster.sim.node("a").fence), (2, None));
}

#[test]
fn a_new_leader_waits_again_and_a_node_that_returns_keeps_its_guest() {
    let mut cluster = cluster();
    cluster.lose("a");
    cluster.wait(50_000);
    cluster.sim.another_leader(0);
    cluster.wait(0);
    cluster.wait(50_000);
    cluster.reconnect("a");
    cluster.wait(60_000);
    assert_eq!(
        (at(&cluster, "web"), cluster.sim.domain("web").epoch),
        (("a".into(), DomainState::Running), 1)
    );
    assert!(may_grant(&cluster.sim.world(), &NodeId::trusted("a")));
}

#[test]
fn the_loss_of_many_nodes_holds_until_an_operator_raises_the_limit() {
    let mut cluster = cluster();
    cluster.lose("a");
    cluster.lose("b");
    cluster.wait(3_600_000);
    assert_eq!((at(&cluster, "web").1, health(&cluster).held.len()), (DomainState::Lost, 1));
    assert_eq!(cluster.sim.events().iter().filter(|reason| *reason == "FAILOVER_HELD").count(), 1);
    set_limits(
        &mut cluster,
        FailoverLimits { lost_nodes_max: 2, paused: true, ..Default::default() },
    );
    cluster.wait(1000);
    assert_eq!(at(&cluster, "web").1, DomainState::Lost);
    set_limits(&mut cluster, FailoverLimits { lost_nodes_max: 2, ..Default::default() });
    cluster.wait(1000);
    assert_eq!(
        (at(&cluster, "web"), health(&cluster).held.len()),
        (("c".into(), DomainState::Running), 0)
    );
}

#[test]
fn scarce_capacity_goes_to_the_highest_priority_and_is_reported_beforehand() {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.domain("resident", "b", "ssd", |spec| spec.memory_bytes = 2048 * MIB);
    for (id, priority) in [("a-low", 1), ("z-high", 9)] {
        cluster.domain(id, "a", "ceph", |spec| {
            opt_in(FailoverMode::Restart, priority)(spec);
            spec.memory_bytes = 1536 * MIB;
        });
    }
    assert_eq!(health(&cluster).unplaceable, Some((NodeId::trusted("a"), 1)));
    cluster.lose("a");
    cluster.wait(55_000);
    assert_eq!(at(&cluster, "z-high"), ("b".into(), DomainState::Running));
    assert!(cluster.sim.domain("a-low").state_reason.contains("no node can take it"));
    cluster.reconnect("a");
    assert_eq!(
        (at(&cluster, "a-low").1, cluster.sim.domain("a-low").epoch),
        (DomainState::Running, 1)
    );
}

#[test]
fn a_taken_domain_that_fits_nowhere_else_returns_to_its_node() {
    let mut cluster = cluster();
    cluster.jobs = JobState::Running;
    cluster.lose("a");
    cluster.wait(55_000);
    assert!(cluster.sim.domain("web").failover.is_some());
    for node in ["a", "b", "c"].map(NodeId::trusted) {
        cluster.sim.with(|cx| set_cordon(cx, &node, true)).unwrap();
    }
    cluster.jobs = JobState::Succeeded;
    cluster.work();
    assert_eq!(at(&cluster, "web"), ("a".into(), DomainState::Lost));
    cluster.reconnect("a");
    assert_eq!(at(&cluster, "web"), ("a".into(), DomainState::Running));
}

#[test]
fn an_affinity_group_restarts_together_at_the_configured_rate() {
    let mut cluster = Obedient::new(&["a", "b", "c"]);
    set_limits(&mut cluster, FailoverLimits { starts_per_node: 1, ..Default::default() });
    let ids = ["one", "two", "three"];
    for id in ids {
        cluster.domain(id, "a", "ceph", |spec| {
            opt_in(FailoverMode::Restart, 0)(spec);
            let groups =
                vec![GroupRule { group: "shop".into(), together: true, ..Default::default() }];
            spec.placement = Some(PlacementRules { groups, ..Default::default() });
        });
    }
    cluster.lose("a");
    cluster.sim.pass_time(55_000);
    for _ in 0..10 {
        cluster.round();
        assert!(ids.iter().filter(|id| at(&cluster, id).1 == DomainState::Starting).count() <= 1);
    }
    assert_eq!(
        ids.map(|id| at(&cluster, id)),
        [(); 3].map(|()| ("b".into(), DomainState::Running))
    );
}

#[test]
fn a_dead_nodes_disks_in_ceph_are_fenced_before_its_domains_start() {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.domain("plain", "a", "ceph", |_| {});
    cluster.jobs = JobState::Running;
    cluster.lose("a");
    cluster.sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted("a"), true)?, ()))).unwrap();
    cluster.work();
    assert_eq!((cluster.sim.domain("plain").epoch, cluster.sim.level("b").jobs.len()), (1, 1));
    cluster.jobs = JobState::Succeeded;
    cluster.work();
    assert_eq!(at(&cluster, "plain"), ("b".into(), DomainState::Running));
}

fn assert_rebuilt(cluster: &Obedient, id: &str, old_uid: &str) {
    assert_eq!(at(cluster, id), ("b".into(), DomainState::Running));
    let world = cluster.sim.world();
    let kept = &world.volume_by_uid(old_uid).unwrap().value;
    assert!(kept.node == "a" && kept.id.starts_with(&format!("{id}-0-old-")), "{kept:?}");
    assert!(world.garbage.values().all(|row| row.value.volume_uid != old_uid));
}

#[test]
fn by_policy_local_disks_return_from_the_newest_backup_and_the_old_ones_are_kept() {
    let mut cluster = Obedient::new(&["a", "b"]);
    for id in ["web", "new"] {
        cluster.domain(id, "a", "ssd", |spec| {
            opt_in(FailoverMode::Rebuild, 0)(spec);
            spec.backup = policy(0);
        });
    }
    cluster.back_up("web");
    let is_ready = |id| cluster.sim.domain(id).lease_confirmed;
    assert!(is_ready("web") && !is_ready("new"));
    assert!(health(&cluster).unprotected[0].1.contains("no backup"));
    let old = cluster.volume("web-0").uid;
    cluster.lose("a");
    cluster.wait(55_000);
    assert_rebuilt(&cluster, "web", &old);
    assert_eq!(at(&cluster, "new"), ("a".into(), DomainState::Lost), "it has no backup yet");
    cluster.reconnect("a");
    assert_rebuilt(&cluster, "web", &old);
}

#[test]
fn one_request_rebuilds_a_dead_nodes_domains() {
    let mut cluster = Obedient::new(&["a", "b"]);
    ["saved", "unsaved"].into_iter().for_each(|id| cluster.domain(id, "a", "ssd", |_| {}));
    cluster.back_up("saved");
    let (old, node) = (cluster.volume("saved-0").uid, NodeId::trusted("a"));
    cluster.lose("a");
    assert!(
        cluster
            .sim
            .with(|cx| rebuild_node(cx, &node))
            .unwrap_err()
            .to_string()
            .contains("declare-dead")
    );
    cluster.sim.with(|cx| Ok((dead::declare(cx, &node, true)?, ()))).unwrap();
    cluster.work();
    let listed = cluster.sim.with(|cx| rebuild_node(cx, &node)).unwrap();
    assert_eq!(listed.iter().map(|one| one.backup.is_empty()).collect::<Vec<_>>(), [false, true]);
    cluster.work();
    assert_rebuilt(&cluster, "saved", &old);
    assert_eq!(at(&cluster, "unsaved").1, DomainState::Failed);
}

#[test]
fn old_disks_stay_on_their_node_when_the_next_node_dies_too() {
    let mut cluster = Obedient::new(&["a", "b", "c"]);
    cluster.domain("web", "a", "ssd", |_| {});
    cluster.back_up("web");
    let old = cluster.volume("web-0").uid;
    for node in ["a", "b"] {
        assert_eq!(cluster.sim.domain("web").node, node);
        cluster.lose(node);
        cluster.sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted(node), true)?, ()))).unwrap();
        cluster.work();
    }
    assert!(cluster.sim.domain("web").state_reason.contains("its data is on nodes/a"));
    cluster.sim.with(|cx| rebuild_node(cx, &NodeId::trusted("a"))).unwrap();
    cluster.work();
    assert_eq!(at(&cluster, "web"), ("c".into(), DomainState::Running));
    assert_eq!(cluster.sim.world().volume_by_uid(&old).unwrap().value.node, "a");
}

/// A domain with the mode REBUILD and one backup.
fn protected() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.domain("web", "a", "ssd", |spec| {
        opt_in(FailoverMode::Rebuild, 0)(spec);
        spec.backup = policy(0);
    });
    cluster.back_up("web");
    cluster
}

#[test]
fn an_old_misdated_or_foreign_backup_is_never_used_automatically() {
    type Fault = fn(&mut Obedient);
    let faults: [(&str, Fault); 3] = [
        ("older than 48 hours", |cluster| cluster.sim.pass_time(3 * DAY_MS)),
        ("dated in the future", |cluster| cluster.sim.another_leader(-YEAR_MS)),
        ("another tenant", |cluster| {
            let mut domain = cluster.sim.domain("web");
            domain.spec.as_mut().unwrap().labels.insert(TENANT_LABEL.into(), "bob".into());
            assert!(cluster.sim.commit(&Txn::new().put(&domain)));
        }),
    ];
    for (reason, fault) in faults {
        for is_scanned in [true, false] {
            let mut cluster = protected();
            fault(&mut cluster);
            if is_scanned {
                cluster.wait(0);
                assert!(!cluster.sim.domain("web").lease_confirmed, "{reason}");
            }
            assert!(health(&cluster).unprotected[0].1.contains(reason));
            cluster.lose("a");
            cluster.wait(55_000);
            assert_eq!(at(&cluster, "web"), ("a".into(), DomainState::Lost));
            assert!(doctor(&mut cluster.sim, "failover").contains(reason));

            let (old, node) = (cluster.volume("web-0").uid, NodeId::trusted("a"));
            cluster.sim.with(|cx| Ok((dead::declare(cx, &node, true)?, ()))).unwrap();
            cluster.work();
            assert!(cluster.sim.domain("web").state_reason.contains(reason));
            // An operator may accept an old backup, but not the others.
            cluster.sim.with(|cx| rebuild_node(cx, &node)).unwrap();
            cluster.work();
            assert_eq!(cluster.volume("web-0").uid != old, reason.contains("older"));
        }
    }
}

#[test]
fn a_higher_age_limit_or_a_new_backup_protects_the_domain_again() {
    let mut cluster = protected();
    let is_ready = |cluster: &mut Obedient, days| {
        cluster.wait(days * DAY_MS);
        cluster.sim.domain("web").lease_confirmed
    };
    assert!(!is_ready(&mut cluster, 3));
    set_limits(&mut cluster, FailoverLimits { backup_age_hours: 100, ..Default::default() });
    assert!(is_ready(&mut cluster, 0) && !is_ready(&mut cluster, 2));
    cluster.back_up("web");
    assert!(is_ready(&mut cluster, 0));
}

#[test]
fn a_domain_whose_rebuild_has_failed_returns_to_its_node() {
    let mut cluster = protected();
    let old = cluster.volume("web-0").uid;
    cluster.copies = VolumeState::Failed;
    cluster.lose("a");
    cluster.wait(55_000);
    let failed = cluster.sim.domain("web");
    assert_eq!(at(&cluster, "web"), ("b".into(), DomainState::Failed));
    assert!(!failed.lease_confirmed && health(&cluster).unprotected.len() == 1);
    assert!(doctor(&mut cluster.sim, "failover").contains("no rebuild has succeeded"));

    let pools = std::mem::take(&mut cluster.fleet.node_mut("a").pools);
    cluster.reconnect("a");
    assert_eq!(at(&cluster, "web").0, "b", "the node does not report the disk");
    cluster.fleet.node_mut("a").pools = pools;
    cluster.wait(0);
    assert_eq!(at(&cluster, "web"), ("a".into(), DomainState::Running));
    assert!(cluster.volume("web-0").uid == old && cluster.sim.domain("web").lease_confirmed);
    assert_eq!(doctor(&mut cluster.sim, "failover"), "");
}
