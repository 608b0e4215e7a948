//! Every live migration stage against every report: the next stage, and both nodes' desired state.
//! The cases follow the table in `migration/live.rs`.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Hello, MigrationProgress as P, MigrationRole, ObservedDomain, ObservedState as S,
};
use drover_proto::v1::{
    CpuFeatureWord, CpuFeatures, DomainState, ExitReason, Firmware, OperationState, Platform,
};
use drover_types::{DomainId, NodeId, Reason};

use super::harness::{Observe, SimCluster, ended, hello, split};
use crate::model::MigrationStage as Stage;
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::migration::{
    CANCEL_WAIT_MS, COMMIT_WAIT_MS, PREPARE_WAIT_MS, SETTLE_WAIT_MS,
};
use crate::workflows::node::{dead, registry};

const SOURCE: MigrationRole = MigrationRole::Source;
const DESTINATION: MigrationRole = MigrationRole::Destination;

/// A migration of `vm` from `a` (epoch 1) to `b` (epoch 2).
struct Case {
    sim: SimCluster,
    id: String,
}

impl Case {
    fn begun() -> Self {
        let mut sim = SimCluster::with_nodes(&["a", "b"]);
        sim.running("vm", "a");
        let id = sim.migrate("vm", "b").unwrap().id;
        sim.settle();
        Self { sim, id }
    }

    fn copying() -> Self {
        let mut case = Self::begun();
        case.destination(S::Incoming, P::Listening);
        assert_eq!(case.stage(), Some(Stage::Copying));
        case
    }

    fn cancelling() -> Self {
        let mut case = Self::copying();
        case.source(S::Running, P::Copying);
        let id = case.id.clone();
        case.sim.cancel(&id).unwrap();
        case.sim.settle();
        assert_eq!(case.stage(), Some(Stage::Cancelling));
        case
    }

    fn handed_over() -> Self {
        let mut case = Self::copying();
        case.destination(S::Incoming, P::Ready);
        case.source(S::HandedOver, P::HandedOver);
        assert_eq!(case.stage(), Some(Stage::HandedOver));
        case
    }

    fn granted() -> Self {
        let mut case = Self::handed_over();
        case.after(u64::try_from(COMMIT_WAIT_MS).unwrap());
        assert_eq!(case.stage(), Some(Stage::Granted));
        case
    }

    fn says(&mut self, node: &str, domain: ObservedDomain) {
        self.sim.report(node, vec![domain]);
        self.sim.settle();
    }

    fn source(&mut self, state: S, progress: P) {
        let domain = self.sim.observed("vm", 1, state).migrating(&self.id, SOURCE, progress);
        self.says("a", domain);
    }

    fn destination(&mut self, state: S, progress: P) {
        let domain = self.sim.observed("vm", 2, state).migrating(&self.id, DESTINATION, progress);
        self.says("b", domain);
    }

    /// Advances time, with heartbeats from both agents.
    fn after(&mut self, ms: u64) {
        self.sim.pass_time(ms);
        self.sim.beat("a");
        self.sim.beat("b");
        self.sim.settle();
    }

    /// Withholds one node's heartbeats until it is LOST.
    fn lose(&mut self, lost: &str) {
        let heard = if lost == "a" { "b" } else { "a" };
        for _ in 0..2 {
            self.sim.pass_time(10_000);
            self.sim.beat(heard);
            self.sim.settle();
        }
    }

    fn stage(&self) -> Option<Stage> {
        self.sim.domain("vm").migration.map(|m| m.stage())
    }

    fn outcome(&self) -> (OperationState, String) {
        ended(&self.sim.operation(&self.id))
    }

    /// The nodes assigned the owner role, with their epochs. Both appear only while neither can
    /// resume by itself.
    fn owners(&self) -> Vec<(&'static str, u64)> {
        ["a", "b"]
            .into_iter()
            .filter_map(|node| {
                let assignment = self.sim.assignment(node, "vm")?;
                matches!(assignment.role, Some(Role::Owner(_))).then_some((node, assignment.epoch))
            })
            .collect()
    }

    fn on(&self) -> (String, u64, DomainState) {
        let domain = self.sim.domain("vm");
        (domain.node.clone(), domain.epoch, domain.state())
    }

    /// Asserts that the operation has ended and `a` is still the sole owner.
    fn stayed(&self, state: OperationState, reason: &str) {
        assert_eq!(self.outcome(), (state, reason.to_owned()));
        assert_eq!(self.on(), ("a".into(), 1, DomainState::Running));
        assert_eq!(self.owners(), [("a", 1)]);
        assert!(self.sim.assignment("b", "vm").is_none(), "the destination is dropped");
        assert!(self.sim.domain("vm").operation.is_empty());
    }

    fn moved(&self, epoch: u64) {
        assert_eq!(self.outcome(), (OperationState::Succeeded, String::new()));
        assert_eq!(self.on(), ("b".into(), epoch, DomainState::Running));
        assert_eq!(self.owners(), [("b", epoch)]);
    }
}

#[test]
fn successful_migration() {
    let mut case = Case::begun();
    assert_eq!(case.stage(), Some(Stage::Preparing));
    let source = case.sim.assignment("a", "vm").unwrap();
    assert_eq!(source.outgoing, None, "the source hears of it once the destination listens");
    let incoming = case.sim.assignment("b", "vm").unwrap();
    assert_eq!(incoming.epoch, 2);
    std::assert_matches!(incoming.role, Some(Role::Incoming(_)));

    case.destination(S::Incoming, P::Listening);
    let outgoing = case.sim.assignment("a", "vm").unwrap().outgoing.unwrap();
    assert_eq!((outgoing.address.as_str(), outgoing.to_epoch), ("b:4000", 2));
    assert!(!outgoing.cancel && outgoing.token.starts_with("sealed-token-"));

    case.source(S::Running, P::Copying);
    case.destination(S::Incoming, P::Copying);
    case.destination(S::Incoming, P::Ready);
    assert_eq!(case.stage(), Some(Stage::Copying));
    case.source(S::HandedOver, P::HandedOver);
    assert_eq!(case.stage(), Some(Stage::HandedOver));
    case.destination(S::Running, P::Succeeded);
    assert_eq!(case.stage(), Some(Stage::Settling));
    assert_eq!(case.owners(), [("a", 1), ("b", 2)], "the source waits, handed over, for its word");
    case.source(S::HandedOver, P::Succeeded);
    case.moved(2);
    assert!(case.sim.assignment("a", "vm").is_none(), "the source's VMM is ended");
}

#[test]
fn destination_reports_running_before_the_source_reports() {
    let mut case = Case::copying();
    case.destination(S::Running, P::Succeeded);
    assert_eq!(case.stage(), Some(Stage::Settling));
    assert_eq!(case.on(), ("b".into(), 2, DomainState::Running));
    case.after(u64::try_from(SETTLE_WAIT_MS).unwrap());
    case.moved(2);
}

#[test]
fn preparation_failure_aborts_immediately() {
    let mut case = Case::begun();
    case.destination(S::Failed, P::Failed);
    case.stayed(OperationState::Failed, "DESTINATION_FAILED");

    let mut case = Case::begun();
    let id = case.id.clone();
    case.sim.cancel(&id).unwrap();
    case.sim.settle();
    case.stayed(OperationState::Cancelled, "CANCELLED");

    let mut case = Case::begun();
    case.lose("b");
    case.stayed(OperationState::Failed, "DESTINATION_LOST");

    let mut case = Case::begun();
    case.after(u64::try_from(PREPARE_WAIT_MS).unwrap() + 1);
    case.stayed(OperationState::Failed, "DESTINATION_FAILED");

    let mut case = Case::begun();
    case.lose("a");
    assert_eq!(case.outcome(), (OperationState::Failed, "SOURCE_LOST".into()));
    assert_eq!(case.on(), ("a".into(), 1, DomainState::Lost));
}

#[test]
fn destination_is_dropped_only_after_the_source_aborts() {
    for (make, progress) in
        [(Case::copying as fn() -> Case, P::Failed), (Case::cancelling as fn() -> Case, P::Failed)]
    {
        let mut case = make();
        assert!(case.sim.assignment("b", "vm").is_some(), "kept until the source has spoken");
        let cancelled = case.stage() == Some(Stage::Cancelling);
        case.source(S::Running, progress);
        match cancelled {
            true => case.stayed(OperationState::Cancelled, "CANCELLED"),
            false => case.stayed(OperationState::Failed, "MIGRATION_FAILED"),
        }
    }
}

#[test]
fn failed_or_lost_destination_triggers_cancellation() {
    let mut case = Case::copying();
    case.source(S::Running, P::Copying);
    case.destination(S::Failed, P::Failed);
    assert_eq!(case.stage(), Some(Stage::Cancelling));
    assert!(case.sim.assignment("a", "vm").unwrap().outgoing.unwrap().cancel);
    case.source(S::Running, P::Failed);
    case.stayed(OperationState::Failed, "DESTINATION_FAILED");

    let mut case = Case::copying();
    case.source(S::Running, P::Copying);
    case.lose("b");
    assert_eq!(case.stage(), Some(Stage::Cancelling));
    case.source(S::Running, P::Failed);
    case.stayed(OperationState::Failed, "DESTINATION_LOST");
}

/// The source receives the cancellation without having received the start instruction.
#[test]
fn a_source_that_never_began_answers_a_cancel_by_running() {
    let mut case = Case::copying();
    let id = case.id.clone();
    case.sim.cancel(&id).unwrap();
    case.sim.settle();
    let plain = case.sim.observed("vm", 1, S::Running);
    // The source has not acknowledged the cancellation, and may still begin.
    let before = case.sim.state.revision() - 1;
    case.sim.report_knowing("a", before, vec![plain.clone()]);
    case.sim.settle();
    assert_eq!(case.stage(), Some(Stage::Cancelling));
    case.says("a", plain);
    case.stayed(OperationState::Cancelled, "CANCELLED");
}

/// I1: an agent reports epoch 0 before inspecting a domain, or if its record is damaged. Neither
/// case proves that the source keeps the guest.
#[test]
fn source_report_without_an_epoch_is_inconclusive() {
    for state in [S::Unspecified, S::Running, S::Stopped] {
        let mut case = Case::cancelling();
        let unseen = case.sim.observed("vm", 0, state);
        case.says("a", unseen);
        assert_eq!(case.stage(), Some(Stage::Cancelling), "{state:?}");
        assert!(case.sim.assignment("b", "vm").is_some(), "the destination may run it");
        case.source(S::HandedOver, P::HandedOver);
        assert_eq!(case.stage(), Some(Stage::HandedOver));
        case.destination(S::Running, P::Succeeded);
        case.source(S::HandedOver, P::Succeeded);
        case.moved(2);
    }
}

#[test]
fn late_cancellation_completes_the_migration() {
    let mut case = Case::cancelling();
    case.source(S::HandedOver, P::HandedOver);
    assert_eq!(case.stage(), Some(Stage::HandedOver));
    let id = case.id.clone();
    std::assert_matches!(
        case.sim.cancel(&id),
        Err(Refusal::Precondition { reason: Reason::PointOfNoReturn, .. })
    );
    case.destination(S::Running, P::Succeeded);
    case.source(S::HandedOver, P::Succeeded);
    case.moved(2);
}

#[test]
fn lost_commit_is_recovered_by_a_grant() {
    let mut case = Case::handed_over();
    case.after(u64::try_from(COMMIT_WAIT_MS).unwrap() - 1);
    assert_eq!(case.stage(), Some(Stage::HandedOver));
    case.after(1);
    assert_eq!(case.stage(), Some(Stage::Granted));
    assert_eq!(case.owners(), [("a", 1), ("b", 3)], "the source's epoch is the one it gave up");
    let running = case.sim.observed("vm", 3, S::Running);
    case.says("b", running);
    case.source(S::HandedOver, P::Succeeded);
    case.moved(3);
}

/// The other outcome of the race: COMMIT was only delayed.
#[test]
fn a_commit_that_arrives_after_the_grant_is_the_same_guest() {
    let mut case = Case::granted();
    case.destination(S::Running, P::Succeeded);
    case.source(S::HandedOver, P::Succeeded);
    case.moved(3);
}

#[test]
fn source_resumes_if_the_destination_exits_after_handover() {
    let mut case = Case::handed_over();
    case.destination(S::Failed, P::Failed);
    assert_eq!(case.outcome(), (OperationState::Failed, "DESTINATION_FAILED".into()));
    assert_eq!(case.owners(), [("a", 3)]);
    // The source's stale report is ignored. Only a report under the new epoch counts.
    case.source(S::HandedOver, P::HandedOver);
    assert_eq!(case.on(), ("a".into(), 3, DomainState::Starting));
    let resumed = case.sim.observed("vm", 3, S::Running);
    case.says("a", resumed);
    assert_eq!(case.on(), ("a".into(), 3, DomainState::Running));
}

/// The destination may have run the guest before it died, so the source's memory is stale.
#[test]
fn guest_handed_over_to_a_dead_node_reboots() {
    let mut case = Case::handed_over();
    let before = case.sim.domain("vm").start_generation;
    case.lose("b");
    case.sim.observe("b", |seen| seen.connected = false);
    let dead = NodeId::trusted("b");
    case.sim.with(|cx| dead::declare(cx, &dead, true).map(|txn| (txn, ()))).unwrap();
    case.sim.settle();
    assert_eq!(case.outcome(), (OperationState::Failed, "DESTINATION_LOST".into()));
    let vm = case.sim.domain("vm");
    assert_eq!((vm.node.as_str(), vm.state()), ("a", DomainState::Starting));
    assert!(vm.epoch > 2 && vm.start_generation > before, "{vm:?}");
}

/// A node may start a granted domain at any moment, so a grant is never revoked.
#[test]
fn grant_is_never_revoked() {
    let mut case = Case::granted();
    case.destination(S::Failed, P::Failed);
    assert_eq!(case.outcome(), (OperationState::Failed, "DESTINATION_FAILED".into()));
    assert_eq!(case.owners(), [("b", 3)]);
}

#[test]
fn inconclusive_reports_prevent_a_grant() {
    let mut case = Case::handed_over();
    // The node may have received COMMIT since its last report.
    let incoming = case.sim.observed("vm", 2, S::Incoming);
    case.sim.report("b", vec![incoming.migrating(&case.id.clone(), DESTINATION, P::Copying)]);
    case.lose("b");
    assert_eq!(case.stage(), Some(Stage::HandedOver));
    assert_eq!(case.on().2, DomainState::Lost);
    assert_eq!(case.owners(), [("a", 1)]);
    // The operation times out, but the migration remains unresolved.
    for _ in 0..80 {
        case.sim.pass_time(10_000);
        case.sim.beat("a");
        case.sim.settle();
    }
    assert_eq!(case.outcome(), (OperationState::Failed, "DESTINATION_LOST".into()));
    assert_eq!(case.stage(), Some(Stage::HandedOver));
    // The agent reconnects and reports the outcome.
    case.sim.hello("b", "boot-1");
    let running = case.sim.observed("vm", 2, S::Running);
    case.says("b", running.migrating(&case.id.clone(), DESTINATION, P::Succeeded));
    case.after(u64::try_from(SETTLE_WAIT_MS).unwrap());
    assert_eq!(case.on(), ("b".into(), 2, DomainState::Running));
    assert_eq!(case.owners(), [("b", 2)]);
}

#[test]
fn a_source_lost_in_the_middle() {
    // The destination runs: COMMIT was the last thing that the source did.
    let mut case = Case::copying();
    case.destination(S::Incoming, P::Ready);
    case.lose("a");
    assert_eq!(case.on().2, DomainState::Lost);
    assert_eq!(case.owners(), [("a", 1)], "READY without COMMIT: the source may still run it");
    case.destination(S::Running, P::Succeeded);
    case.moved(2);

    // The destination has aborted, so the guest cannot run there.
    let mut case = Case::copying();
    case.lose("a");
    case.destination(S::Failed, P::Failed);
    assert_eq!(case.outcome(), (OperationState::Failed, "SOURCE_LOST".into()));
    assert_eq!(case.on(), ("a".into(), 1, DomainState::Lost));
    assert!(case.sim.assignment("b", "vm").is_none());
}

/// The host died right after the hand-over and came back: its record on disk decides.
#[test]
fn a_rebooted_source_that_had_handed_over_lets_the_destination_take_over() {
    let mut case = Case::copying();
    case.destination(S::Incoming, P::Ready);
    case.lose("a");
    case.sim.hello("a", "boot-2");
    case.source(S::HandedOver, P::HandedOver);
    case.after(u64::try_from(COMMIT_WAIT_MS).unwrap());
    assert_eq!(case.owners(), [("a", 1), ("b", 3)]);
    let running = case.sim.observed("vm", 3, S::Running);
    case.says("b", running);
    case.after(u64::try_from(SETTLE_WAIT_MS).unwrap());
    case.moved(3);
}

/// The source's memory is lost, and the destination's copy may be stale, so the guest reboots on
/// the source.
#[test]
fn a_rebooted_source_that_had_not_handed_over_keeps_the_domain() {
    let mut case = Case::copying();
    case.destination(S::Incoming, P::Ready);
    case.sim.hello("a", "boot-2");
    let ended = case.sim.observed("vm", 1, S::Stopped);
    case.says("a", ended.because(ExitReason::Killed, "the host rebooted"));
    assert_eq!(case.outcome(), (OperationState::Failed, "MIGRATION_FAILED".into()));
    assert_eq!(case.owners(), [("a", 1)]);
}

#[test]
fn operation_times_out_even_if_the_source_is_unresponsive() {
    let mut case = Case::copying();
    case.source(S::Running, P::Copying);
    case.after(661_000);
    assert_eq!(case.stage(), Some(Stage::Cancelling));
    assert_eq!(case.outcome().0, OperationState::Running);
    case.after(u64::try_from(CANCEL_WAIT_MS).unwrap());
    assert_eq!(case.outcome(), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    assert_eq!(case.stage(), Some(Stage::Cancelling), "the question stays open");
    case.source(S::Running, P::Failed);
    assert_eq!(case.on(), ("a".into(), 1, DomainState::Running));
    assert!(case.sim.assignment("b", "vm").is_none());
}

/// A guest exit during pre-copy fails the migration.
#[test]
fn a_guest_that_ends_while_it_is_copied() {
    let mut case = Case::copying();
    let off = case.sim.observed("vm", 1, S::Stopped).because(ExitReason::Shutdown, "off");
    case.says("a", off.migrating(&case.id.clone(), SOURCE, P::Failed));
    assert_eq!(case.outcome(), (OperationState::Failed, "MIGRATION_FAILED".into()));
    assert_eq!(case.on(), ("a".into(), 1, DomainState::Stopped));
}

/// Reports of another migration of the same domain are ignored.
#[test]
fn reports_of_older_migrations_are_ignored() {
    let mut case = Case::copying();
    let stale = case.sim.observed("vm", 1, S::Running).migrating("older", SOURCE, P::Failed);
    case.says("a", stale);
    assert_eq!(case.stage(), Some(Stage::Copying));
    let stale = case.sim.observed("vm", 1, S::Failed).migrating("older", DESTINATION, P::Failed);
    case.says("b", stale);
    assert_eq!(case.stage(), Some(Stage::Copying));
}

#[test]
fn concurrent_and_same_node_migrations_are_rejected() {
    let mut case = Case::begun();
    let second = case.sim.migrate("vm", "b");
    let id = case.id.clone();
    let busy = Refusal::Busy { name: "domains/vm".into(), operation: id, cancellable: true };
    assert_eq!(second.unwrap_err(), busy);
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let refusal = sim.migrate("vm", "a").unwrap_err();
    assert!(
        matches!(refusal, Refusal::Precondition { reason: Reason::AlreadyThere, .. }),
        "{refusal}"
    );
    std::assert_matches!(sim.migrate("vm", "c"), Err(Refusal::NotFound { .. }));
}

/// A node registers with a CPU that has these features.
fn registers(sim: &mut SimCluster, node: &str, bits: u32) {
    let word = CpuFeatureWord { leaf: 7, subleaf: 0, register: 1, bits };
    let cpu =
        CpuFeatures { vendor: "GenuineIntel".into(), words: vec![word], ..Default::default() };
    let hello = Hello { cpu: Some(cpu), ..hello(node, "boot-1") };
    let id = NodeId::trusted(node);
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    sim.report(node, vec![]);
}

/// A guest started before an older node joined uses CPU features that the node lacks. It can
/// migrate there after a restart.
#[test]
fn destination_must_support_the_guest_cpu_features() {
    const AVX2: u32 = 1 << 5;
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    registers(&mut sim, "a", AVX2 | 1);
    registers(&mut sim, "b", AVX2 | 3);
    assert!(!sim.events().contains(&"CPU_BASELINE_LOWERED".to_owned()));
    sim.running("vm", "a");
    let shown = |sim: &SimCluster| sim.domain("vm").cpu.unwrap().words[0].bits;
    assert_eq!(shown(&sim), AVX2 | 1);
    registers(&mut sim, "c", 1);
    assert!(sim.events().contains(&"CPU_BASELINE_LOWERED".to_owned()));
    let Err(Refusal::NoRoom { no_room, .. }) = sim.migrate("vm", "c") else {
        panic!("node c has no AVX2");
    };
    assert!(no_room.to_string().contains("its CPU lacks avx2"), "{no_room}");

    let id = DomainId::trusted("vm");
    sim.with(|cx| stop_domain(cx, &id, 0).map(split)).unwrap();
    let mut stopped = sim.observed("vm", 1, S::Stopped);
    stopped.set_exit_reason(ExitReason::Shutdown);
    sim.report("a", vec![stopped]);
    sim.settle();
    sim.with(|cx| start_domain(cx, &id, false).map(split)).unwrap();
    let runs = sim.observed("vm", sim.domain("vm").epoch, S::Running);
    sim.report("a", vec![runs]);
    sim.settle();
    assert_eq!(shown(&sim), 1);
    assert_eq!(sim.assignment("a", "vm").unwrap().cpu.unwrap().words[0].bits, 1);
    sim.migrate("vm", "c").unwrap();
}

#[test]
fn a_guest_of_xen_needs_a_node_that_can_run_it() {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    sim.running("vm", "a");
    let mut row = sim.domain("vm");
    row.spec.get_or_insert_default().set_platform(Platform::Xen);
    sim.raise_version();
    assert!(sim.commit(&Txn::new().put(&row)));
    let Err(Refusal::NoRoom { no_room, .. }) = sim.migrate("vm", "c") else {
        panic!("node c has no Xen");
    };
    assert!(no_room.to_string().contains("CONFIG_KVM_XEN"), "{no_room}");
    sim.migrate("vm", "b").unwrap();
}

/// The firmware is detected from the disks, so it is known only once the guest runs.
#[test]
fn bios_guest_requires_firmware_on_the_destination() {
    let mut sim = SimCluster::with_nodes(&["a", "b", "c"]);
    sim.running("vm", "a");
    let mut domain = sim.observed("vm", 1, S::Running);
    domain.set_firmware(Firmware::Bios);
    domain.firmware_reason = "has btrfs".into();
    sim.report("a", vec![domain]);
    sim.settle();
    assert_eq!(sim.domain("vm").firmware_reason, "has btrfs");
    let Err(Refusal::NoRoom { no_room, .. }) = sim.migrate("vm", "c") else {
        panic!("node c has no BIOS");
    };
    assert!(no_room.to_string().contains("install the seabios package"), "{no_room}");
    sim.migrate("vm", "b").unwrap();
    sim.settle();
    let boot = |node| sim.assignment(node, "vm").unwrap().spec.unwrap().boot.unwrap();
    assert_eq!((boot("b").firmware(), boot("b").kernel.as_str()), (Firmware::Bios, ""));
    assert_eq!(
        (boot("a").firmware(), boot("a").kernel.as_str()),
        (Firmware::Unspecified, "/boot/vmlinuz")
    );
}

#[test]
fn the_destination_gets_the_last_cpu_credits_of_the_source() {
    let mut case = Case::copying();
    case.sim.raise_version();
    let mut domain = case.sim.domain("vm");
    let credits = drover_proto::v1::CpuCredits { baseline_percent: 20, budget_seconds: 60 };
    domain.spec.get_or_insert_default().cpu_credits = Some(credits);
    assert!(case.sim.commit(&Txn::new().put(&domain)));
    case.destination(S::Running, P::Succeeded);
    let source =
        case.sim.observed("vm", 1, S::HandedOver).migrating(&case.id, SOURCE, P::Succeeded);
    case.says("a", ObservedDomain { cpu_credits_full_seconds: 77, ..source });
    assert_eq!(case.stage(), None);
    assert_eq!(case.sim.assignment("b", "vm").unwrap().cpu_credits_full_seconds, 77);
    let refusal = case.sim.migrate("vm", "a").unwrap_err().to_string();
    assert!(refusal.contains("does not support CPU credits"), "{refusal}");
}
