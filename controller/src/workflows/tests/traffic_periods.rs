//! Traffic periods, their thresholds, and the usage of single hours.

use std::collections::BTreeMap;

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::{
    Consumed, Contract, Plan, SuspensionCause, TrafficAction, TrafficPeriod, TrafficThreshold,
    UsageRecord,
};
use drover_types::DomainId;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::SimCluster;
use crate::model::{
    DomainRecord, LedgerPageRecord, LedgerRecord, MeterRecord, PlanRecord, TENANT_LABEL,
    TrafficHistoryRecord,
};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::{contract, hourly, pending_backups, periods, transfer};
use crate::workflows::{millis, timestamp};

/// The hour in which a day begins.
fn day(date: &str) -> i64 {
    format!("{date}T00:00:00Z").parse::<jiff::Timestamp>().unwrap().as_millisecond() / HOUR_MS
}

/// Goes to the middle of an hour, when the previous one can be closed.
fn go_to(sim: &mut SimCluster, hour: i64) {
    let wall_ms = hour * HOUR_MS + HOUR_MS / 2;
    // The ledger distrusts a wall clock that jumps alone.
    sim.now.clock_ms += (wall_ms - sim.now.wall_ms).max(0);
    sim.now.wall_ms = wall_ms;
}

fn record(sim: &SimCluster, id: &str) -> DomainRecord {
    let create_time = Some(timestamp(sim.now.wall_ms));
    DomainRecord { id: id.into(), uid: format!("uid-{id}"), create_time, ..Default::default() }
}

/// The domain `vm` on a plan that is throttled at 1000 bytes and suspended at 2000.
fn cluster(date: &str, traffic_reset_day: u32) -> SimCluster {
    let mut sim = SimCluster::new();
    go_to(&mut sim, day(date));
    sim.raise_version();
    let threshold = |percent, action: TrafficAction, bits_per_second| TrafficThreshold {
        percent,
        action: action.into(),
        bits_per_second,
    };
    let plan = Plan {
        name: "plans/small".into(),
        version: 1,
        traffic_bytes: 1000,
        thresholds: vec![
            threshold(100, TrafficAction::Slow, 64),
            threshold(200, TrafficAction::Suspend, 0),
        ],
        ..Plan::default()
    };
    let contract = Contract {
        plan: plan.name.clone(),
        plan_version: 1,
        traffic_reset_day,
        ..Contract::default()
    };
    let plan = PlanRecord { id: "small".into(), versions: vec![plan], ..PlanRecord::default() };
    let domain = DomainRecord { contract: Some(contract.into()), ..record(&sim, "vm") };
    sim.commit(&Txn::new().put(&plan).put(&domain));
    sim
}

fn edit(sim: &mut SimCluster, change: impl FnOnce(&mut DomainRecord)) {
    let mut domain = sim.domain("vm");
    change(&mut domain);
    sim.commit(&Txn::new().put(&domain));
}

fn set_reset_day(sim: &mut SimCluster, day: u32) {
    edit(sim, |domain| domain.contract.get_or_insert_default().traffic_reset_day = day);
}

fn entry(id: &str, hour: i64, net_in_bytes: u64, net_out_bytes: u64) -> UsageEntry {
    let consumed = Some(Consumed { net_in_bytes, net_out_bytes, ..Consumed::default() });
    UsageEntry { domain: format!("domains/{id}"), domain_uid: format!("uid-{id}"), hour, consumed }
}

fn book(sim: &mut SimCluster, entries: &[UsageEntry]) {
    let view = sim.view();
    sim.with(|cx| Ok((ledger::add(cx, &view, entries)?, ()))).unwrap();
}

fn send(sim: &mut SimCluster, hour: i64, bytes: u64) {
    book(sim, &[entry("vm", hour, 0, bytes)]);
}

/// Closes one page; false if none is due.
fn close_page(sim: &mut SimCluster) -> bool {
    let txn = ledger::close(&sim.context(&sim.world()), &sim.view());
    !txn.is_empty() && sim.commit(&txn)
}

/// Closes the previous hour, as if all earlier ones were closed.
fn close_last_hour(sim: &mut SimCluster) {
    let state = ledger::state(&sim.view(), sim.now);
    sim.commit(&Txn::new().put(&LedgerRecord { hour: ledger::hour_of(sim.now) - 1, ..state }));
    while close_page(sim) {}
}

fn list(sim: &SimCluster, tenant: Option<&str>) -> Vec<TrafficPeriod> {
    periods::list(&sim.world(), &sim.view(), &sim.domain("vm"), tenant, sim.now)
}

fn hours(period: &TrafficPeriod) -> std::ops::Range<i64> {
    millis(&period.start_time.unwrap()) / HOUR_MS..millis(&period.end_time.unwrap()) / HOUR_MS
}

/// Each period as `start end bytes`, oldest first.
fn shown(sim: &SimCluster) -> Vec<String> {
    let show = |period: &TrafficPeriod| {
        let [start, end] =
            [period.start_time, period.end_time].map(|time| time.unwrap().to_string());
        format!("{start:.10} {end:.10} {}", period.traffic_bytes)
    };
    list(sim, None).iter().rev().map(show).collect()
}

#[test]
fn a_shorter_month_resets_on_its_last_day() {
    for (reset_day, dates) in [
        (29, ["2027-01-29", "2027-02-28", "2027-03-29", "2027-04-29"]),
        (30, ["2028-01-30", "2028-02-29", "2028-03-30", "2028-04-30"]),
        (31, ["2027-01-31", "2027-02-28", "2027-03-31", "2027-04-30"]),
        (0, ["2027-11-01", "2027-12-01", "2028-01-01", "2028-02-01"]),
    ] {
        let (mut sim, mut expected) = (cluster(dates[0], reset_day), Vec::new());
        for pair in dates.windows(2) {
            for hour in [day(pair[0]), day(pair[1]) - 1] {
                go_to(&mut sim, hour);
                send(&mut sim, hour, 1);
            }
            expected.push(format!("{} {} 2", pair[0], pair[1]));
        }
        assert_eq!(shown(&sim), expected);
    }
}

#[test]
fn restrictions_last_until_the_domains_own_reset() {
    let mut sim = cluster("2027-01-15", 15);
    let state = |sim: &SimCluster| {
        let contract = sim.domain("vm").contract.unwrap();
        (contract.traffic_percent, contract.bits_per_second, contract.suspension.is_some())
    };
    send(&mut sim, day("2027-01-15"), 1500);
    go_to(&mut sim, day("2027-02-01"));
    close_last_hour(&mut sim);
    assert_eq!(state(&sim), (100, 64, false));
    send(&mut sim, day("2027-02-01"), 500);
    assert_eq!(state(&sim), (200, 64, true));
    assert_eq!(ledger::month_so_far(&sim.view(), &sim.domain("vm"), sim.now).net_out_bytes, 500);

    // A suspended domain reports no usage.
    go_to(&mut sim, day("2027-02-15"));
    close_last_hour(&mut sim);
    assert_eq!(state(&sim), (0, 0, false));
    send(&mut sim, day("2027-02-15") - 1, 5000);
    assert_eq!(state(&sim), (0, 0, false));
    assert_eq!(shown(&sim), ["2027-01-15 2027-02-15 7000", "2027-02-15 2027-03-15 0"]);
}

/// The causes of the suspensions, the effective one first.
fn causes(sim: &SimCluster) -> Vec<SuspensionCause> {
    let contract = sim.domain("vm").contract.unwrap();
    contract
        .suspension
        .iter()
        .chain(&contract.other_suspensions)
        .map(|stored| stored.cause())
        .collect()
}

#[test]
fn suspensions_are_imposed_and_lifted_in_any_order() {
    use SuspensionCause::{Abuse, Billing, Traffic};
    const ALL: [SuspensionCause; 3] = [Abuse, Billing, Traffic];
    let (mut random, id) = (StdRng::seed_from_u64(1), DomainId::trusted("vm"));
    let mut sim = cluster("2027-01-15", 0);
    let (mut stored, mut has_crossed) = ([false; 3], false);
    for step in 0..200 {
        let (hour, was_suspended) = (ledger::hour_of(sim.now), stored.contains(&true));
        let lifts =
            |sim: &SimCluster| sim.events().iter().filter(|is| *is == "DOMAIN_UNSUSPENDED").count();
        let lifts_before = lifts(&sim);
        match random.random_range(0..8) {
            0 => stored[0] = sim.with(|cx| contract::suspend_for_abuse(cx, &id, "spam")).is_ok(),
            1 => stored[1] = sim.with(|cx| contract::suspend(cx, &id, "overdue")).is_ok(),
            2 => {
                send(&mut sim, hour, 2000);
                (stored[2], has_crossed) = (stored[2] || !has_crossed, true);
            }
            3 => {
                go_to(&mut sim, hour + 31 * 24);
                close_last_hour(&mut sim);
                (stored[2], has_crossed) = (false, false);
            }
            4 => {
                sim.with(|cx| contract::unsuspend(cx, &id)).unwrap();
                stored = [stored[0], false, stored[2] && (stored[0] || stored[1])];
            }
            number => {
                sim.with(|cx| contract::lift(cx, &id, ALL[number - 5])).unwrap();
                stored[number - 5] = false;
            }
        }
        let expected = ALL.into_iter().zip(stored).filter_map(|(cause, is)| is.then_some(cause));
        assert_eq!(causes(&sim), Vec::from_iter(expected), "step {step}");
        let is_back = was_suspended && !stored.contains(&true);
        assert_eq!(lifts(&sim) - lifts_before, usize::from(is_back), "step {step}");
    }
}

#[test]
fn a_traffic_suspension_of_an_earlier_release_survives_billings() {
    let (mut sim, id) = (cluster("2027-01-15", 0), DomainId::trusted("vm"));
    send(&mut sim, day("2027-01-15"), 2000);
    edit(&mut sim, |domain| {
        domain.contract.get_or_insert_default().suspension.get_or_insert_default().cause = 0;
    });
    assert!(
        !sim.with(|cx| contract::suspend(cx, &id, "overdue"))
            .unwrap()
            .suspension
            .unwrap()
            .for_traffic
    );
    assert!(sim.with(|cx| contract::unsuspend(cx, &id)).unwrap().suspension.unwrap().for_traffic);
    assert_eq!(sim.with(|cx| contract::unsuspend(cx, &id)).unwrap().suspension, None);
}

fn transfer_to(sim: &mut SimCluster, tenant: &str) {
    let (mut domain, view) = (sim.domain("vm"), sim.view());
    domain.spec.get_or_insert_default().labels.insert(TENANT_LABEL.into(), tenant.into());
    sim.with(|cx| Ok((transfer::close_usage(cx, &view, Txn::new().put(&domain)), ()))).unwrap();
}

/// The records of all closed hours.
fn closed(sim: &mut SimCluster) -> Vec<UsageRecord> {
    while close_page(sim) {}
    sim.view()
        .all::<LedgerPageRecord>()
        .flat_map(|page| ledger::read(&page.value).unwrap())
        .collect()
}

#[test]
fn a_buyer_starts_at_zero_and_the_seller_keeps_its_usage() {
    let mut sim = cluster("2027-01-15", 0);
    let first = day("2027-01-15");
    transfer_to(&mut sim, "acme");
    close_page(&mut sim);
    send(&mut sim, first, 1500);
    go_to(&mut sim, first + 1);
    send(&mut sim, first + 1, 700);
    let (view, domain) = (sim.view(), sim.domain("vm"));
    sim.with(|cx| Ok((pending_backups::begin(cx, &view, &domain, "download")?, ()))).unwrap();
    sim.with(|cx| contract::suspend(cx, &DomainId::trusted("vm"), "overdue")).unwrap();

    transfer_to(&mut sim, "bob");
    let month = |sim: &SimCluster| ledger::month_so_far(&sim.view(), &sim.domain("vm"), sim.now);
    let contract = sim.domain("vm").contract.unwrap();
    assert_eq!((contract.traffic_percent, contract.bits_per_second), (0, 0));
    assert_eq!((causes(&sim), month(&sim)), (vec![SuspensionCause::Billing], Consumed::default()));
    // The seller's hour is reported late, both before and after it is closed.
    send(&mut sim, first, 30);
    send(&mut sim, first + 1, 5);
    go_to(&mut sim, first + 2);
    closed(&mut sim);
    send(&mut sim, first, 4000);
    go_to(&mut sim, first + 30);
    let line = |record: &UsageRecord| {
        let Consumed { net_out_bytes, backups, .. } = record.consumed?;
        let (hour, start) =
            (millis(&record.hour?) / HOUR_MS - first, record.traffic_start_time?.to_string());
        let (tenant, is_provided) = (&record.tenant, record.provisioned.is_some());
        (net_out_bytes + backups > 0)
            .then(|| format!("{hour} {tenant} {net_out_bytes} {backups} {is_provided} {start:.13}"))
    };
    let expected = [
        "0 tenants/acme 1530 0 true 2027-01-15T00",
        "1 tenants/acme 700 0 false 2027-01-15T00",
        "1 tenants/bob 5 0 true 2027-01-15T01",
        "0 tenants/acme 4000 0 false 2027-01-15T00",
        "1 tenants/acme 0 1 false 2027-01-15T00",
    ];
    assert_eq!(Vec::from_iter(closed(&mut sim).iter().filter_map(line)), expected);
    assert_eq!((month(&sim).net_out_bytes, month(&sim).backups), (5, 0));
    assert_eq!(shown(&sim)[1..], ["2027-01-15 2027-01-15 6230", "2027-01-15 2027-02-01 5"]);
    assert_eq!(list(&sim, Some("bob")).len(), 1);

    go_to(&mut sim, day("2027-02-01"));
    close_last_hour(&mut sim);
    let meter = sim.view().all::<MeterRecord>().next().unwrap().value;
    assert_eq!((meter.previous_owners, meter.period), (vec![], None));
}

#[test]
fn each_record_names_its_traffic_period() {
    let mut sim = cluster("2027-01-15", 15);
    let reset = day("2027-02-15");
    go_to(&mut sim, reset - 1);
    close_page(&mut sim);
    send(&mut sim, reset - 1, 1);
    go_to(&mut sim, reset + 1);
    send(&mut sim, reset, 2);
    let period = |record: &UsageRecord| {
        let [start, end] = [record.traffic_start_time, record.traffic_reset_time]
            .map(|at| at.unwrap().to_string());
        format!("{start:.10} {end:.10}")
    };
    let expected = ["2027-01-15 2027-02-15", "2027-02-15 2027-03-15"];
    assert_eq!(Vec::from_iter(closed(&mut sim).iter().map(period)), expected);
}

#[test]
fn a_new_reset_day_shortens_the_next_period() {
    let mut sim = cluster("2027-01-10", 0);
    for (date, reset_day) in [
        ("2027-01-10", 20),
        ("2027-02-05", 20),
        ("2027-02-25", 0),
        ("2027-03-25", 0),
        ("2027-04-01", 0),
    ] {
        go_to(&mut sim, day(date));
        send(&mut sim, day(date), 1);
        set_reset_day(&mut sim, reset_day);
    }
    let expected = [
        "2027-01-01 2027-02-01 1",
        "2027-02-01 2027-02-20 1",
        "2027-02-20 2027-03-20 1",
        "2027-03-20 2027-04-01 1",
        "2027-04-01 2027-05-01 1",
    ];
    assert_eq!(shown(&sim), expected);
}

#[test]
fn calendar_months_need_no_new_field_of_the_meter_and_no_cluster_version() {
    let mut sim = SimCluster::new();
    go_to(&mut sim, day("2027-01-10"));
    sim.commit(&Txn::new().put(&record(&sim, "vm")));
    // This node's clock was not set.
    send(&mut sim, 0, 7);
    send(&mut sim, day("2027-01-10"), 1);
    send(&mut sim, 0, 7);
    go_to(&mut sim, day("2027-02-01"));
    close_last_hour(&mut sim);
    assert_eq!(shown(&sim), ["2027-01-01 2027-02-01 1", "2027-02-01 2027-03-01 0"]);
    assert!(sim.view().all::<MeterRecord>().all(|row| row.value.period.is_none()));
    assert_eq!(sim.world().version(), ClusterVersion::Initial);

    // Usage of the current period does not write the past ones.
    let revision = |sim: &SimCluster| {
        sim.view().all::<TrafficHistoryRecord>().next().map(|row| row.mod_revision)
    };
    let before = revision(&sim);
    send(&mut sim, day("2027-02-01"), 1);
    assert_eq!(revision(&sim), before);
    sim.commit(&Txn::new().delete::<DomainRecord>("vm").delete::<MeterRecord>("vm uid-vm"));
    close_last_hour(&mut sim);
    assert_eq!(revision(&sim), None);
}

#[test]
fn a_tenant_sees_only_its_own_past_periods() {
    let mut sim = cluster("2027-01-10", 0);
    for (date, tenant) in [("2027-01-10", "old"), ("2027-02-10", "new"), ("2027-03-10", "new")] {
        go_to(&mut sim, day(date));
        send(&mut sim, day(date), 1);
        edit(&mut sim, |domain| {
            domain.spec.get_or_insert_default().labels.insert(TENANT_LABEL.into(), tenant.into());
        });
    }
    assert_eq!((list(&sim, None).len(), list(&sim, Some("new")).len()), (3, 2));
}

#[test]
fn periods_add_up_to_the_booked_traffic() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        let reset_day = |random: &mut StdRng| [0, 1, 15, 28, 29, 30, 31][random.random_range(0..7)];
        let mut sim = cluster("2027-11-20", reset_day(&mut random));
        let (first, mut booked) = (ledger::hour_of(sim.now), Vec::new());
        let mut now = first;
        for _ in 0..120 {
            now += random.random_range(0..14) * 24 + random.random_range(0..3);
            go_to(&mut sim, now);
            match random.random_range(0..10) {
                0 => set_reset_day(&mut sim, reset_day(&mut random)),
                1 | 2 => close_last_hour(&mut sim),
                _ => {
                    let entry = |_| {
                        let delay_max = [1, 3, 2000][random.random_range(0..3)];
                        let hour = first.max(now - random.random_range(0..delay_max));
                        let [bytes_in, bytes_out] = random.random::<[u32; 2]>().map(u64::from);
                        booked.push((hour, bytes_in, bytes_out));
                        entry("vm", hour, bytes_in, bytes_out)
                    };
                    book(&mut sim, &[0, 1, 2].map(entry));
                }
            }
            let periods = list(&sim, None);
            assert!(periods.len() <= 13 && hours(&periods[0]).contains(&now), "seed {seed}");
            let is_ordered = |pair: &[TrafficPeriod]| hours(&pair[1]).end <= hours(&pair[0]).start;
            assert!(periods.windows(2).all(is_ordered), "seed {seed}");
            let sum = |range: std::ops::Range<i64>| {
                let inside = booked.iter().filter(|(hour, ..)| range.contains(hour));
                inside.fold((0, 0), |sum, used| (sum.0 + used.1, sum.1 + used.2))
            };
            for period in &periods {
                assert!((24..=31 * 24).contains(&hours(period).count()), "seed {seed}");
                assert_eq!(
                    (period.net_in_bytes, period.net_out_bytes),
                    sum(hours(period)),
                    "seed {seed}"
                );
            }
            let start = if periods.len() < 13 { first } else { hours(&periods[12]).start };
            let total: u64 = periods.iter().map(|period| period.traffic_bytes).sum();
            let (bytes_in, bytes_out) = sum(start..now + 1);
            assert_eq!(total, bytes_in + bytes_out, "seed {seed}");
        }
        let past = sim.view().all::<TrafficHistoryRecord>().next().unwrap().value;
        assert!(past.periods.len() == 12 && past.encoded_len() < 400, "{}", past.encoded_len());
    }
}

#[test]
fn an_hour_has_the_same_usage_while_it_is_open_closing_or_closed() {
    let (mut sim, mut random) = (SimCluster::new(), StdRng::seed_from_u64(1));
    let hour = day("2027-01-10");
    go_to(&mut sim, hour);
    let ids: Vec<String> = (0..300).map(|number| format!("vm{number}")).collect();
    sim.commit(&ids.iter().fold(Txn::new(), |txn, id| txn.put(&record(&sim, id))));
    close_page(&mut sim);
    let mut sent: BTreeMap<String, u64> = BTreeMap::new();
    for step in 0..10 {
        // Some of it arrives late, and the next hour has usage too.
        let mut entries = Vec::new();
        for id in &ids {
            if step == 0 || random.random_ratio(1, 20) {
                let bytes = random.random_range(1..1 << 30);
                *sent.entry(format!("domains/{id}")).or_default() += bytes;
                entries.push(entry(id, hour, 0, bytes));
                entries.extend((step > 1).then(|| entry(id, hour + 1, 0, 1 << 40)));
            }
        }
        book(&mut sim, &entries);
        let (world, view) = (sim.world(), sim.view());
        let mut expected = Vec::from_iter(sent.clone());
        expected.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let top = hourly::top_senders(&world, &view, hour, 10, sim.now).unwrap().into_iter();
        let top = top.map(|record| (record.domain, record.consumed.unwrap().net_out_bytes));
        assert_eq!(Vec::from_iter(top), expected[..10], "step {step}");
        for (name, bytes) in expected.iter().step_by(60) {
            let uid = name.replace("domains/", "uid-");
            let used = hourly::of_domain(&view, (name, &uid), hour, sim.now).unwrap();
            assert_eq!(used.unwrap().net_out_bytes, *bytes, "step {step}");
        }
        go_to(&mut sim, hour + 1 + step / 3);
        close_page(&mut sim);
    }

    assert!(!hourly::has_expired(&sim.view(), hour, sim.now));
    go_to(&mut sim, hour + 102 * 24);
    close_last_hour(&mut sim);
    assert!(hourly::has_expired(&sim.view(), hour, sim.now));
    assert_eq!(
        hourly::of_domain(&sim.view(), ("domains/vm1", "uid-vm1"), hour, sim.now).unwrap(),
        None
    );
}
