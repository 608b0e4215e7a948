//! Contracts when hosts fail, the ledger's pages and bounds, tenants' limits, and a webhook's queue.

use drover_proto::Method;
use drover_proto::agent::v1::{JobState, ObservedDomain, ObservedState, UsageEntry};
use drover_proto::v1::{
    Consumed, DomainState, EventSeverity, OperationState, PowerState, Role, Webhook,
};
use drover_types::{BackupId, DomainId, SnapshotId, WebhookId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::{SimCluster, split};
use super::obedient::{Obedient, policy};
use crate::api::access::rights::{is_read, right};
use crate::model::{DeliveryRecord, DomainRecord, LedgerPageRecord, TENANT_LABEL, WebhookRecord};
use crate::store::{Txn, Versioned, View};
use crate::workflows::backup::create::{Requester, create_backup};
use crate::workflows::backup::restore;
use crate::workflows::base::context::Context;
use crate::workflows::billing::{contract, ledger, pending_backups};
use crate::workflows::domain::snapshot::create_snapshot;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::webhook;

const HOUR_MS: i64 = 3_600_000;

/// Commits a decision; false when there was nothing to write.
fn decide(sim: &mut SimCluster, decide: impl FnOnce(&Context<'_>, &View) -> Txn) -> bool {
    let txn = decide(&sim.context(&sim.world()), &sim.view());
    !txn.is_empty() && sim.commit(&txn)
}

#[test]
fn node_reboot_does_not_start_a_suspended_domain() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    let id = DomainId::trusted("vm");
    sim.observe("a", |seen| seen.connected = false);
    sim.pass_time(sim.settings.lease_ms + 1);
    sim.settle();
    sim.with(|cx| contract::suspend(cx, &id, "overdue")).unwrap();
    sim.settle();
    sim.hello("a", "another boot");
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.domain("vm").desired_power(), PowerState::Stopped);
    sim.with(|cx| contract::unsuspend(cx, &id)).unwrap();
    sim.settle();
    assert_eq!(sim.domain("vm").desired_power(), PowerState::Running);
}

#[test]
fn a_stop_after_a_short_suspension_is_final() {
    let (mut sim, id) = (SimCluster::with_nodes(&["a"]), DomainId::trusted("vm"));
    sim.running("vm", "a");
    sim.with(|cx| contract::suspend(cx, &id, "overdue")).unwrap();
    sim.settle();
    sim.with(|cx| contract::unsuspend(cx, &id)).unwrap();
    sim.settle();
    assert!(sim.domain("vm").resumes, "it is still shutting down");
    sim.with(|cx| stop_domain(cx, &id, 0).map(split)).unwrap();
    assert!(!sim.domain("vm").resumes);
}

#[test]
fn a_suspension_or_termination_cuts_the_grace_period_of_a_stop() {
    for terminates in [false, true] {
        let (mut sim, id) = (SimCluster::with_nodes(&["a"]), DomainId::trusted("vm"));
        sim.running("vm", "a");
        let stop = sim.with(|cx| stop_domain(cx, &id, 3_600_000).map(split)).unwrap();
        sim.with(|cx| {
            if terminates {
                contract::terminate(cx, &id, 0)
            } else {
                contract::suspend(cx, &id, "spam")
            }
        })
        .unwrap();
        sim.settle();
        assert_eq!(sim.domain("vm").grace_ms, 30_000);
        assert_eq!(sim.operation(&stop.id).deadline_clock_ms - sim.now.clock_ms, 90_000);
    }
}

#[test]
fn a_long_copy_delays_neither_a_suspension_nor_its_end() {
    let id = DomainId::trusted("vm");
    for kind in ["snapshot", "backup", "restore", "extra disk"] {
        let mut cluster = Obedient::new(&["a"]);
        cluster.domain("vm", "a", "ssd", |_| {});
        let backup = BackupId::trusted(&cluster.back_up("vm").backup);
        let begin = |cx: &Context<'_>| match kind {
            "snapshot" => create_snapshot(cx, &SnapshotId::trusted("s"), &id),
            "backup" => create_backup(cx, &id, "", Requester::Tenant),
            "restore" => restore::restore_backup(cx, &backup, true, &[]),
            _ => restore::attach_backup(cx, &backup, 0),
        };
        let sim = &mut cluster.sim;
        let copy = sim.with(|cx| begin(cx).map(split)).unwrap();
        let assert_state = |sim: &mut SimCluster, observed: ObservedState, expected| {
            sim.settle();
            let DomainRecord { uid, epoch, .. } = sim.domain("vm");
            let seen = ObservedDomain { uid, epoch, state: observed.into(), ..<_>::default() };
            sim.report("a", vec![seen]);
            sim.settle();
            let domain = sim.domain("vm");
            assert_eq!((domain.desired_power(), &domain.operation), (expected, &copy.id), "{kind}");
        };
        sim.with(|cx| contract::suspend(cx, &id, "spam")).unwrap();
        assert_state(sim, ObservedState::Stopped, PowerState::Stopped);
        sim.with(|cx| contract::unsuspend(cx, &id)).unwrap();
        assert_state(sim, ObservedState::Running, PowerState::Running);
        // The deletion waits, so that a last backup is not lost.
        sim.with(|cx| contract::terminate(cx, &id, 0)).unwrap();
        assert_state(sim, ObservedState::Stopped, PowerState::Stopped);
        sim.with(|cx| contract::undo_termination(cx, &id)).unwrap();
        cluster.work();
        assert_eq!(cluster.sim.operation(&copy.id).state(), OperationState::Succeeded, "{kind}");
        assert_eq!(cluster.sim.domain("vm").state(), DomainState::Running, "{kind}");
    }
}

#[test]
fn each_domain_is_in_one_page_per_hour_and_old_pages_expire() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.raise_version();
    let mut random = StdRng::seed_from_u64(1);
    let mut uuid = || uuid::Uuid::from_u128(random.random()).to_string();
    let domain = |n| DomainRecord {
        id: format!("vps-{:.8}", uuid()),
        uid: uuid(),
        external_id: format!("{n}"),
        ..Default::default()
    };
    let domains: Vec<_> = (0..600).map(domain).collect();
    sim.commit(&domains.iter().fold(Txn::new(), Txn::put));
    assert!(decide(&mut sim, ledger::close));
    let hour = ledger::hour_of(sim.now);
    let entry = |domain: &DomainRecord| {
        let [cpu_ms, net_in_bytes, net_out_bytes, disk_written_bytes] =
            random.random::<[u32; 4]>().map(u64::from);
        let consumed = Some(Consumed {
            cpu_ms,
            net_in_bytes,
            net_out_bytes,
            disk_written_bytes,
            ..Consumed::default()
        });
        UsageEntry {
            domain: format!("domains/{}", domain.id),
            domain_uid: domain.uid.clone(),
            hour,
            consumed,
        }
    };
    let entries: Vec<_> = domains.iter().map(entry).collect();
    decide(&mut sim, |cx, view| ledger::add(cx, view, &entries).unwrap());

    // The leader's clock alone closes no hour.
    let seconds = sim.now.wall_ms / 1000;
    sim.observe("a", |seen| seen.wall_seconds = seconds);
    sim.now.wall_ms += 2 * HOUR_MS;
    assert!(!decide(&mut sim, ledger::close));
    sim.observe("a", |seen| seen.wall_seconds = seconds + 3600);
    // Even while an hour is being closed, each domain's usage is either open or in a page.
    while decide(&mut sim, ledger::close) {
        let (world, view) = (sim.world(), sim.view());
        for (domain, entry) in domains.iter().zip(&entries) {
            assert_eq!(
                ledger::last_hours(&world, &view, domain, 3, sim.now).unwrap()[0].consumed,
                entry.consumed
            );
        }
    }
    let counts: Vec<_> =
        sim.view().all().map(|page| ledger::read(&page.value).unwrap().len()).collect();
    assert_eq!(counts, [256, 256, 88]);
    // docs/billing.md says how many records are kept.
    let mut state = ledger::state(&sim.view(), sim.now);
    assert!((40..70).contains(&(state.bytes / 600)), "{}", state.bytes / 600);

    state.hour += 100 * 24;
    sim.commit(&Txn::new().put(&state));
    sim.now.wall_ms += 101 * 24 * HOUR_MS;
    sim.observe("a", |seen| seen.wall_seconds = 0);
    decide(&mut sim, ledger::close);
    assert_eq!(sim.view().count::<LedgerPageRecord>(), 1);
    assert!(!ledger::state(&sim.view(), sim.now).dropped.is_empty());
}

/// The calls of tenants that change something, after which the cluster holds no more than before.
/// Their operations and request ids are bounded by the history.
const HOLD_NOTHING: &[Method] = {
    use Method as M;
    &[
        M::StartDomain,
        M::StopDomain,
        M::RestartDomain,
        M::ReinstallDomain,
        M::EndRescue,
        M::SetGuestPassword,
        M::SetHostName,
        M::SetSystem,
        M::RemoveInterface,
        M::EjectMedium,
        M::EjectBackup,
        M::DeleteBackup,
        M::DeleteSnapshot,
        M::UpdateImage,
        M::DeleteImage,
        M::UpdateNetwork,
        M::DeleteNetwork,
        M::DeleteFloatingAddress,
        M::DeleteSshKey,
        M::RevokeToken,
        M::RotateToken,
        M::SignOut,
        M::RedeemConsoleLink,
        M::BeginSignIn,
        M::FinishSignIn,
    ]
};

#[test]
fn every_call_of_a_tenant_holds_nothing_or_has_a_documented_limit() {
    let manual = include_str!("../../../../docs/billing.md");
    let section = manual.split("\n#").find(|part| part.contains("# Limits of a tenant")).unwrap();
    let mut limited = Vec::new();
    for row in section.lines().filter(|line| line.starts_with('|')).skip(2) {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [_resource, calls, limit, recorded] = cells[..] else { panic!("{row}") };
        assert!(!limit.is_empty() && !recorded.is_empty(), "{row}");
        limited.extend(calls.split(", ").map(|call| call.trim_matches('`')));
    }
    for method in Method::ALL.iter().copied() {
        let may_hold = right(method).includes(Role::Tenant) && !is_read(method);
        let classes = [HOLD_NOTHING.contains(&method), limited.contains(&method.name())];
        assert_eq!(
            classes.into_iter().filter(|is| *is).count(),
            usize::from(may_hold),
            "{method:?}: a change that tenants may make belongs either in HOLD_NOTHING, or in the \
             table \"Limits of a tenant\" in docs/billing.md"
        );
        limited.retain(|name| *name != method.name());
    }
    assert_eq!(limited, [""; 0], "the manual names calls that do not exist");
}

#[test]
fn only_backups_that_succeed_are_counted() {
    let mut cluster = Obedient::new(&["a"]);
    cluster.domain("vm", "a", "ssd", |spec| {
        spec.backup = policy(0);
        spec.labels.insert(TENANT_LABEL.into(), "acme".into());
    });
    assert!(decide(&mut cluster.sim, ledger::close));
    let counted =
        |sim: &SimCluster| ledger::month_so_far(&sim.view(), &sim.domain("vm"), sim.now).backups;
    for (jobs, is_cancelled, expected) in [
        (JobState::Failed, false, 0),
        (JobState::Running, true, 0),
        (JobState::Succeeded, false, 1),
    ] {
        let (view, domain) = (cluster.sim.view(), cluster.sim.domain("vm"));
        let begun = cluster.sim.with(|cx| {
            let begun = create_backup(cx, &DomainId::trusted("vm"), "", Requester::Tenant)?;
            let usage = pending_backups::begin(cx, &view, &domain, &begun.operation.id)?;
            Ok((begun.txn.and(usage), begun.operation.id))
        });
        assert_eq!(counted(&cluster.sim), 1, "a backup in progress uses the limit");
        // Its hour is closed before its outcome is known.
        cluster.sim.now.wall_ms += 2 * HOUR_MS;
        while decide(&mut cluster.sim, ledger::close) {}
        if is_cancelled {
            cluster.sim.cancel(&begun.unwrap()).unwrap();
        }
        cluster.jobs = jobs;
        cluster.work();
        assert_eq!(counted(&cluster.sim), expected, "{jobs:?}");
    }
    cluster.sim.now.wall_ms += 2 * HOUR_MS;
    while decide(&mut cluster.sim, ledger::close) {}
    let view = cluster.sim.view();
    let records = Vec::from_iter(view.all().flat_map(|page| ledger::read(&page.value).unwrap()));
    assert_eq!(records.iter().map(|record| record.consumed.unwrap().backups).sum::<u64>(), 1);
    assert_eq!(records.last().unwrap().provisioned.as_ref().unwrap().kept_backups, 1);
}

#[test]
fn deliveries_back_off_and_the_queue_is_bounded() {
    let (mut sim, id) = (SimCluster::new(), WebhookId::trusted("hook"));
    let row = |view: &View| -> Versioned<WebhookRecord> { webhook::known(view, &id).unwrap() };
    let counts = |sim: &SimCluster| {
        let Webhook { pending, failed, dropped, .. } = row(&sim.view()).value.webhook.unwrap();
        assert_eq!(sim.view().count::<DeliveryRecord>(), (pending + failed) as usize);
        (pending, failed, dropped)
    };
    // Emits events, and returns the number of transactions needed to queue them.
    let happen = |sim: &mut SimCluster, count| {
        let event = |cx: &Context<'_>| {
            cx.event(
                EventSeverity::Info,
                "cluster".into(),
                drover_types::Reason::BalanceStarted,
                String::new(),
            )
        };
        decide(sim, |cx, _| (0..count).fold(Txn::new(), |txn, _| txn.put(&event(cx))));
        (0..).take_while(|_| decide(sim, |cx, view| webhook::enqueue(cx, view, &row(view)))).count()
    };
    let view = sim.view();
    sim.with(|cx| webhook::create(cx, &view, &id, &Webhook::default(), b"key")).unwrap();
    happen(&mut sim, 1);
    let mut attempts = Vec::new();
    for second in (0..350_000).step_by(5) {
        sim.now.clock_ms += 5000;
        if let Some(due) =
            webhook::due(&sim.view(), &row(&sim.view()).value, sim.now.clock_ms).pop()
        {
            let failing = webhook::failing(&sim.view(), sim.now.clock_ms);
            assert_eq!(failing.len(), usize::from(attempts.len() >= 5));
            attempts.push(second);
            decide(&mut sim, |cx, view| {
                webhook::settle(cx, view, &row(view), &[(due.id, Err(Default::default()))])
            });
        }
    }
    assert_eq!(
        attempts,
        [0, 5, 35, 155, 755, 4355, 15_155, 36_755, 79_955, 166_355, 252_755, 339_155]
    );
    assert_eq!(counts(&sim), (0, 1, 0));
    decide(&mut sim, |cx, view| webhook::retry(cx, view, &row(view)));
    assert_eq!(counts(&sim), (1, 0, 0));

    // The events of a busy second are queued at once.
    assert_eq!(happen(&mut sim, 1000), 1);
    // One revision has more events than fit in a transaction.
    for _ in 0..2 {
        assert!(happen(&mut sim, webhook::DELIVERIES_MAX / 2 - 499) > 1);
    }
    assert_eq!(counts(&sim), (webhook::DELIVERIES_MAX, 0, 3));

    // A full queue evicts abandoned deliveries first.
    let given_up = webhook::due(&sim.view(), &row(&sim.view()).value, sim.now.clock_ms);
    let ends: Vec<_> =
        given_up.iter().take(2).map(|due| (due.id.clone(), Err(Default::default()))).collect();
    for mut due in given_up.into_iter().take(2) {
        due.delivery.get_or_insert_default().attempts = 11;
        sim.commit(&Txn::new().put(&due));
    }
    decide(&mut sim, |cx, view| webhook::settle(cx, view, &row(view), &ends));
    assert_eq!(counts(&sim), (webhook::DELIVERIES_MAX - 2, 2, 3));
    happen(&mut sim, 3);
    assert_eq!(counts(&sim), (webhook::DELIVERIES_MAX, 0, 6));
    sim.commit(&Txn::new().delete::<WebhookRecord>("hook"));
    while decide(&mut sim, |_, view| webhook::remove_orphans(view)) {}
    assert_eq!(sim.view().count::<DeliveryRecord>(), 0);
}
