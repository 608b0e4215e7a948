//! Live migrations are encrypted or refused, unless encryption is off on both nodes.

use drover_proto::agent::v1::{ObservedDomain, ObservedState, Report};
use drover_proto::v1::{DrainPolicy, ExitReason, MoveState};
use drover_types::{NodeId, SEALED_TOKEN};

use super::harness::{Observe, SimCluster, limits, new_domain, split};
use crate::workflows::domain::create::create_domain;
use crate::workflows::node::dead;
use crate::workflows::node::drain::{begin_drain, planned_move, propose_drain};

/// Has kTLS, and has encryption off.
type Agent = (bool, bool);
const CAPABLE: Agent = (true, false);
const INCAPABLE: Agent = (false, false);

fn configure(sim: &mut SimCluster, node: &str, (has_kernel_tls, is_off): Agent) {
    let report =
        Report { has_kernel_tls, allows_unencrypted_migrations: is_off, ..Report::default() };
    sim.observe(node, |seen| seen.encryption = Some((&report).into()));
}

/// `vm` runs on `a`.
fn cluster(source: Agent, destination: Agent, vmm_encrypts: bool) -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let running = sim.observed("vm", 1, ObservedState::Running);
    let running = ObservedDomain { seals_migrations: vmm_encrypts, disks_known: true, ..running };
    sim.report("a", vec![running]);
    configure(&mut sim, "a", source);
    configure(&mut sim, "b", destination);
    sim
}

fn is_encrypted(sim: &SimCluster) -> bool {
    sim.domain("vm").migration.unwrap().token.starts_with(SEALED_TOKEN)
}

#[test]
fn a_migration_and_the_plan_of_a_drain_follow_the_same_rule() {
    for case in 0..32 {
        let [source_can, source_off, target_can, target_off, vmm_can] =
            [0, 1, 2, 3, 4].map(|bit| case >> bit & 1 == 1);
        let is_off = source_off && target_off;
        let is_allowed = is_off || source_can && target_can && vmm_can;
        let mut sim = cluster((source_can, source_off), (target_can, target_off), vmm_can);
        let (world, a) = (sim.world(), NodeId::trusted("a"));
        let plan = propose_drain(&sim.context(&world), &a, &limits()).unwrap();
        let line = planned_move(&plan.moves[0], &a);
        assert_eq!(line.state() == MoveState::Planned, is_allowed, "{case:05b}: {line:?}");
        match sim.migrate("vm", "b") {
            Ok(_) => assert!(is_allowed && is_encrypted(&sim) != is_off, "{case:05b}"),
            Err(refusal) => {
                assert!(!is_allowed && sim.domain("vm").migration.is_none(), "{case:05b}");
                for text in [refusal.to_string(), line.reason] {
                    assert!(text.contains("DROVER_MIGRATION_ENCRYPTION=off on both"), "{text}");
                }
            }
        }
    }
}

#[test]
fn an_agent_of_the_last_release_can_encrypt() {
    let mut sim = cluster(CAPABLE, INCAPABLE, true);
    let report = Report { seals_migrations: true, ..Report::default() };
    sim.observe("b", |seen| seen.encryption = Some((&report).into()));
    sim.migrate("vm", "b").unwrap();
    assert!(is_encrypted(&sim));
}

#[test]
fn a_drain_policy_does_not_hide_the_rule() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let mut new = new_domain("vm", Some("a"));
    new.spec.set_drain_policy(DrainPolicy::Stay);
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    sim.report("a", vec![sim.observed("vm", 1, ObservedState::Running)]);
    sim.settle();
    configure(&mut sim, "b", INCAPABLE);
    assert!(sim.migrate("vm", "b").unwrap_err().to_string().contains("cannot encrypt"));
}

#[test]
fn a_drain_waits_for_the_nodes_reports_and_avoids_a_node_without_ktls() {
    let mut sim = cluster(CAPABLE, INCAPABLE, true);
    sim.hello("c", "boot-1");
    sim.observe("c", |seen| seen.encryption = None);
    assert!(sim.migrate("vm", "c").unwrap_err().to_string().contains("has yet to report"));
    let a = NodeId::trusted("a");
    sim.with(|cx| begin_drain(cx, &a, &limits(), Some(3_600_000), false).map(split)).unwrap();
    sim.settle();
    assert!(sim.domain("vm").migration.is_none());
    sim.report("c", vec![]);
    sim.look_again();
    sim.settle();
    assert!(sim.domain("vm").migration.unwrap().to == "c" && is_encrypted(&sim));
}

#[test]
fn a_stopped_domain_needs_no_ktls() {
    let mut sim = cluster(INCAPABLE, INCAPABLE, false);
    let stopped = sim.observed("vm", 1, ObservedState::Stopped).because(ExitReason::Shutdown, "");
    sim.report("a", vec![stopped]);
    sim.settle();
    configure(&mut sim, "a", INCAPABLE);
    sim.migrate("vm", "b").unwrap();
    assert_eq!(sim.domain("vm").node, "b");
}

#[test]
fn a_restart_on_another_node_needs_no_ktls() {
    let mut sim = cluster(INCAPABLE, INCAPABLE, false);
    sim.observe("a", |seen| seen.connected = false);
    sim.pass_time(120_000);
    sim.beat("b");
    sim.settle();
    let a = NodeId::trusted("a");
    sim.with(|cx| Ok((dead::declare(cx, &a, true)?, ()))).unwrap();
    sim.settle();
    assert_eq!(sim.domain("vm").node, "b");
}
