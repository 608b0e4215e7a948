//! A guest runs only on nodes whose vulnerabilities it mitigates. The rules for each CPU are tested
//! in `drover-vmm-api`.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{Hello, ObservedPool, ObservedState, ObservedVolume};
use drover_proto::v1::{
    ClusterPolicy, CpuFeatureWord, CpuFeatures, ExitReason, PoolState, VolumeState,
};
use drover_types::{DomainId, NodeId};

use super::harness::{Observe, SimCluster, hello, split};
use crate::model::DomainRecord;
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::node::{dead, policy, registry};

const ROME: u32 = 0x0083_0f10;
const MILAN: u32 = 0x00a0_0f11;
const GENOA: u32 = 0x00a1_0f11;
const TSA_FILL_NO: u32 = 1 << 7;

/// An AMD CPU with IBPB_BRTYPE and TSA_FILL_NO.
fn amd(signature: u32) -> CpuFeatures {
    let word = |register, bits| CpuFeatureWord { leaf: 0x8000_0021, subleaf: 0, register, bits };
    let words = vec![word(0, 1 << 28), word(2, TSA_FILL_NO)];
    CpuFeatures { vendor: "AuthenticAMD".into(), signature, words, ..Default::default() }
}

fn cluster(machine_version: u32) -> SimCluster {
    let nodes = [("rome", ROME), ("rome2", ROME), ("milan", MILAN), ("genoa", GENOA)];
    let mut sim = SimCluster::with_nodes(&nodes.map(|(name, _)| name));
    let policy = ClusterPolicy { machine_version, ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
    for (name, signature) in nodes {
        let (cpu, cpu_model) = (Some(amd(0)), Some(amd(signature)));
        let hello = Hello { machine_version: 8, cpu, cpu_model, ..hello(name, "boot-1") };
        let id = NodeId::trusted(name);
        sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    }
    sim
}

/// Stores the CPU that 0.5.0 gave to every guest of this cluster.
fn start_as_before(sim: &mut SimCluster, node: &str) {
    sim.running("vm", node);
    let domain = DomainRecord { cpu: Some(amd(ROME)), ..sim.domain("vm") };
    assert!(sim.commit(&Txn::new().put(&domain)));
    sim.settle();
}

fn signature(sim: &SimCluster) -> u32 {
    sim.domain("vm").cpu.unwrap().signature
}

#[track_caller]
fn assert_refused(sim: &mut SimCluster, node: &str, vulnerability: &str) {
    let refusal = sim.migrate("vm", node).unwrap_err().to_string();
    assert!(refusal.contains(&format!("is affected by {vulnerability},")), "{refusal}");
}

fn ends_at_reboot(sim: &SimCluster, node: &str) -> bool {
    matches!(sim.assignment(node, "vm").unwrap().role, Some(Role::Owner(it)) if it.end_at_reboot)
}

#[test]
fn guests_migrate_live_only_within_their_family() {
    for version in 1..=8 {
        for (from, peer, other, vulnerability) in
            [("rome", "rome2", "milan", "SRSO"), ("genoa", "milan", "rome", "Retbleed")]
        {
            let mut sim = cluster(version);
            sim.running("vm", from);
            assert!(!ends_at_reboot(&sim, from));
            assert_refused(&mut sim, other, vulnerability);
            sim.migrate("vm", peer).unwrap();
        }
    }
}

#[test]
fn a_stopped_domain_gets_the_cpu_of_its_new_family() {
    let mut sim = cluster(7);
    assert!(sim.events().contains(&"CPU_BASELINE_LOWERED".into()));
    sim.running("vm", "rome");
    let stopped = sim.observed("vm", 1, ObservedState::Stopped).because(ExitReason::Shutdown, "");
    sim.report("rome", vec![stopped]);
    sim.settle();
    sim.migrate("vm", "genoa").unwrap();
    sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
    assert_eq!(signature(&sim), MILAN);
}

/// That controller has also stored TSA_FILL_NO, which guests of version 7 do not see.
#[test]
fn a_guest_of_the_last_release_migrates_only_to_nodes_on_which_it_is_safe() {
    for from in ["rome", "milan"] {
        let mut sim = cluster(7);
        start_as_before(&mut sim, from);
        assert_refused(&mut sim, "genoa", "SRSO");
        sim.migrate("vm", "rome2").unwrap();
    }
}

#[test]
fn an_unprotected_guest_keeps_running_and_gets_another_cpu_when_it_reboots() {
    let mut sim = cluster(7);
    start_as_before(&mut sim, "milan");
    assert_eq!(sim.world().unmitigated_by(&sim.domain("vm")).as_deref(), Some("SRSO"));
    assert!(ends_at_reboot(&sim, "milan") && sim.domain("vm").epoch == 1);
    let rebooted = sim.observed("vm", 1, ObservedState::Stopped).because(ExitReason::Reboot, "");
    sim.report("milan", vec![rebooted]);
    sim.settle();
    assert_eq!((signature(&sim), sim.domain("vm").epoch), (MILAN, 2));
    assert!(!ends_at_reboot(&sim, "milan"));
}

#[test]
fn an_unprotected_guest_is_not_resumed() {
    let mut sim = cluster(7);
    start_as_before(&mut sim, "milan");
    let (size_bytes, state) = (1 << 40, PoolState::Ready.into());
    let pool =
        ObservedPool { id: "ssd".into(), size_bytes, overcommit: 1.0, state, ..Default::default() };
    sim.pools.insert("milan".into(), vec![pool]);
    sim.report("milan", vec![sim.observed("vm", 1, ObservedState::Running)]);
    sim.with(|cx| save_domain(cx, &DomainId::trusted("vm")).map(split)).unwrap();
    let volumes = sim.level("milan").volumes.into_iter().map(|wanted| ObservedVolume {
        uid: wanted.uid,
        pool: wanted.pool,
        size_bytes: wanted.size_bytes,
        state: VolumeState::Ready.into(),
        ..Default::default()
    });
    sim.volumes.insert("milan".into(), volumes.collect());
    let saved = sim.observed("vm", 1, ObservedState::Stopped).because(ExitReason::Saved, "");
    sim.report("milan", vec![saved]);
    sim.settle();
    let start = |sim: &mut SimCluster, discard| {
        sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), discard).map(split))
    };
    let refusal = start(&mut sim, false).unwrap_err().to_string();
    assert!(refusal.contains("SRSO") && refusal.contains("--discard-saved"), "{refusal}");
    assert_refused(&mut sim, "genoa", "SRSO");
    start(&mut sim, true).unwrap();
    assert_eq!(signature(&sim), MILAN);
}

#[test]
fn a_domain_that_restarts_on_another_family_gets_its_cpu() {
    let mut sim = cluster(7);
    sim.running("vm", "rome");
    sim.observe("rome", |seen| seen.connected = false);
    sim.pass_time(120_000);
    sim.beat("genoa");
    sim.settle();
    sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted("rome"), true)?, ()))).unwrap();
    sim.settle();
    assert_eq!(sim.domain("vm").node, "genoa");
    assert_eq!(signature(&sim), MILAN);
}

#[test]
fn only_version_8_has_tsa_fill_no_and_needs_a_new_cluster_version() {
    for (version, bits) in [(7, 0), (8, TSA_FILL_NO)] {
        let mut sim = cluster(version);
        sim.running("vm", "rome");
        assert_eq!(sim.domain("vm").cpu.unwrap().bits_at((0x8000_0021, 0, 2)), bits);
        assert_eq!(sim.world().version() == ClusterVersion::Tenancy, version == 8);
    }
}
