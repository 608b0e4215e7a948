//! The amounts of statements over weeks and months.

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::{
    ChargeItem, Consumed, Contract, DomainSpec, NodeState, Plan, Price, PriceList, Statement,
    Tenant,
};
use drover_types::{Money, Month, NodeId, PlanId, TenantId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::SimCluster;
use crate::model::{ChargeRecord, DomainRecord, LedgerRecord, NodeRecord};
use crate::store::{Txn, View};
use crate::workflows::base::ownership;
use crate::workflows::billing::charges::{self, Clock, audit, price_list, statement};
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::{plan, tenant};
use crate::workflows::{Context, Refusal};

/// January 2027, which has 744 hours. February has 672.
const JANUARY: Month = Month(2027 * 12);
const FEBRUARY: Month = Month(JANUARY.0 + 1);
const GIB: u64 = 1 << 30;

/// A cluster, and how far its node's clock is ahead of the leader's.
struct Shop(SimCluster, i64);

/// Does what the leader's loop does.
pub(super) fn record(sim: &mut SimCluster) {
    for _ in 0..4 {
        let (world, view) = (sim.world(), sim.view());
        let cx = sim.context(&world);
        let accounts = charges::all_accounts(&world, &view).into_iter();
        let synced = accounts.fold(Txn::new(), |txn, key| charges::sync(&cx, &view, txn, &key));
        let txn = synced.and(Clock::read(&cx, &view).store(&cx, &view));
        if txn.is_empty() {
            return;
        }
        assert!(sim.commit(&txn));
    }
    panic!("the charges do not settle");
}

impl Shop {
    fn new(spending_limit: &str) -> Self {
        let mut sim = SimCluster::with_nodes(&["a"]);
        sim.raise_version();
        sim.now.wall_ms = JANUARY.span_ms().start;
        assert!(sim.commit(&Txn::new().put(&ledger::state(&sim.view(), sim.now))));
        let acme = Tenant {
            name: "tenants/acme".into(),
            spending_limit: spending_limit.into(),
            ..Tenant::default()
        };
        sim.with(|cx| tenant::create(cx, &TenantId::trusted("acme"), &acme)).unwrap();
        for (id, hourly, monthly) in [
            ("small", "0.01", "5"),
            ("large", "0.02", "10"),
            ("flat", "", "6.72"),
            ("open", "0.003", ""),
        ] {
            let price = Some(Price { hourly: hourly.into(), monthly: monthly.into() });
            let given = Plan {
                name: format!("plans/{id}"),
                price,
                traffic_bytes: if id == "large" { 744 } else { 10 } * GIB,
                ..Plan::default()
            };
            sim.with(|cx| plan::create(cx, &PlanId::trusted(id), &given)).unwrap();
        }
        let mut shop = Self(sim, 0);
        shop.wait_minutes(0);
        shop
    }

    fn read<T>(&self, read: impl FnOnce(&Context<'_>, &View, &str) -> T) -> T {
        let world = self.0.world();
        read(
            &self.0.context(&world),
            &self.0.view(),
            &charges::account_key(&world, "acme").unwrap(),
        )
    }

    /// Commits a change within the spending limit, and records the charges.
    fn change(&mut self, txn: &Txn) -> Result<(), Refusal> {
        self.read(|cx, view, _| statement::check_limit(cx, view, "acme", txn))?;
        assert!(self.0.commit(txn));
        record(&mut self.0);
        Ok(())
    }

    fn set_prices(&mut self, is_hourly: bool) {
        let prices = PriceList {
            traffic_per_gib: "0.10".into(),
            hourly_traffic_allowance: Some(is_hourly),
            ..PriceList::default()
        };
        self.change(&self.read(|cx, view, _| price_list::set(cx, view, &prices, "").unwrap()))
            .unwrap();
    }

    fn send(&mut self, id: &str, hours_ago: i64, bytes: u64) {
        let entry = UsageEntry {
            domain: format!("domains/{id}"),
            domain_uid: id.into(),
            hour: self.0.now.wall_ms / HOUR_MS - hours_ago,
            consumed: Some(Consumed { net_out_bytes: bytes, ..Consumed::default() }),
        };
        assert!(self.0.commit(&self.read(|cx, view, _| ledger::add(cx, view, &[entry]).unwrap())));
        record(&mut self.0);
    }

    /// Steps the leader's clock, and the node's with it or not.
    fn step_clock(&mut self, hours: i64, is_shared: bool) {
        self.0.now.wall_ms += hours * HOUR_MS;
        self.1 -= if is_shared { 0 } else { hours * HOUR_MS };
        self.wait_minutes(0);
    }

    fn findings(&self) -> String {
        let all = self.read(|cx, view, _| audit::findings(cx, view));
        all.into_iter().map(|finding| finding.message).collect()
    }

    fn set(&mut self, id: &str, plan: &str) -> Result<(), Refusal> {
        let contract = Contract {
            plan: format!("plans/{plan}"),
            plan_version: 1,
            ordered_by_tenant: true,
            ..Contract::default()
        };
        let spec = Some(DomainSpec {
            labels: [("tenant".into(), "acme".into())].into(),
            ..DomainSpec::default()
        });
        let (id, contract) = (id.to_owned(), Some(Box::new(contract)));
        self.change(&Txn::new().put(&DomainRecord {
            uid: id.clone(),
            id,
            spec,
            contract,
            ..DomainRecord::default()
        }))
    }

    fn delete(&mut self, id: &str) {
        let row = self.0.domain(id);
        let kept = self.read(|cx, _, _| ledger::deleted(cx, &row));
        self.change(&Txn::new().delete::<DomainRecord>(id).put(&kept)).unwrap();
    }

    fn place(&mut self, id: &str, node: &str) {
        let mut domain = self.0.domain(id);
        ownership::assign(&mut domain, &NodeId::trusted(node));
        self.change(&Txn::new().put(&domain)).unwrap();
    }

    fn set_node(&mut self, id: &str, state: NodeState) {
        let node = NodeRecord { id: id.into(), state: state.into(), ..self.0.node("a") };
        self.change(&Txn::new().put(&node)).unwrap();
    }

    fn wait_minutes(&mut self, minutes: i64) {
        self.0.pass_time(minutes.unsigned_abs() * 60_000);
        let seconds = (self.0.now.wall_ms + self.1) / 1000;
        self.0.observe("a", |seen| (seen.reported, seen.wall_seconds) = (true, seconds));
        record(&mut self.0);
    }

    fn statement(&self, month: Month) -> Statement {
        self.read(|cx, view, account| statement::of(cx, view, account, month))
    }
}

#[test]
fn an_account_is_listed_before_its_first_row_is_stored() {
    let mut shop = Shop::new("");
    shop.set("web", "small").unwrap();
    for id in ["acme-b", "able"] {
        let given = Tenant { name: format!("tenants/{id}"), ..Tenant::default() };
        shop.0.with(|cx| tenant::create(cx, &TenantId::trusted(id), &given)).unwrap();
    }
    shop.read(|cx, view, acme| {
        let tenants_after = |key: &str| {
            let accounts = charges::accounts_after(cx.world, view, key);
            Vec::from_iter(accounts.map(|key| key.split(' ').next().unwrap().to_owned()))
        };
        assert_eq!(tenants_after(""), ["able", "acme", "acme-b"]);
        assert_eq!(tenants_after(acme), ["acme-b"]);
    });
}

#[test]
fn started_hours_are_charged_up_to_the_cap_of_each_month() {
    let mut shop = Shop::new("");
    shop.set("web", "small").unwrap();
    assert_eq!(shop.statement(JANUARY).total, "0.01");
    shop.wait_minutes(61);
    let so_far = shop.statement(JANUARY);
    assert_eq!(
        (so_far.total, so_far.forecast, so_far.complete),
        ("0.02".into(), "5.00".into(), false)
    );
    shop.wait_minutes(745 * 60);
    let before = shop.statement(JANUARY);
    shop.delete("web");
    assert_eq!(shop.statement(JANUARY), before, "a complete month does not change");
    assert_eq!(
        (before.total.as_str(), before.lines[0].hours, before.complete),
        ("5.00", 744, true)
    );
    shop.wait_minutes(600);
    assert_eq!(shop.statement(FEBRUARY).total, "0.03");

    shop.wait_minutes(7 * 744 * 60);
    assert_eq!(shop.0.view().count::<ChargeRecord>(), 0);
}

/// `web` runs on node b for 10 hours, and the node has then been LOST for this many.
fn outage(hours: i64) -> Shop {
    let mut shop = Shop::new("");
    shop.set_node("b", NodeState::Ready);
    shop.set("web", "open").unwrap();
    shop.place("web", "b");
    shop.wait_minutes(10 * 60);
    shop.set_node("b", NodeState::Lost);
    shop.wait_minutes(hours * 60);
    shop
}

#[test]
fn an_outage_is_charged_only_if_the_node_returns_with_the_domain() {
    type End = fn(&mut Shop);
    let ends: [(End, u32); 4] = [
        (|shop| shop.set_node("b", NodeState::Ready), 10 + 20 + 5),
        (|shop| shop.set_node("b", NodeState::Dead), 10),
        (|shop| shop.place("web", "a"), 10 + 5),
        (|shop| shop.delete("web"), 10),
    ];
    for (end, hours) in ends {
        let mut shop = outage(20);
        end(&mut shop);
        shop.wait_minutes(5 * 60);
        assert_eq!(shop.statement(JANUARY).lines[0].hours, hours);
    }
}

#[test]
fn a_loss_in_a_complete_month_is_refunded_in_the_next() {
    let mut shop = outage(740);
    shop.wait_minutes(60);
    let january = shop.statement(JANUARY);
    assert_eq!((january.total.as_str(), january.complete), ("2.232", true));
    shop.set_node("b", NodeState::Dead);
    assert_eq!(shop.statement(JANUARY), january);
    assert_eq!(shop.statement(FEBRUARY).total, "-2.202");
}

#[test]
fn two_plans_in_one_month_share_the_higher_cap() {
    let mut shop = Shop::new("");
    shop.set("web", "small").unwrap();
    shop.wait_minutes(300 * 60);
    shop.set("web", "large").unwrap();
    shop.wait_minutes(444 * 60);
    let amounts = shop.statement(JANUARY).lines.into_iter().map(|line| (line.hours, line.amount));
    assert_eq!(Vec::from_iter(amounts), [(300, "3.00".into()), (444, "7.00".into())]);
}

#[test]
fn a_monthly_price_is_divided_by_the_hours_of_its_month() {
    let mut shop = Shop::new("");
    shop.set("web", "flat").unwrap();
    shop.wait_minutes((744 + 100) * 60);
    assert_eq!([JANUARY, FEBRUARY].map(|month| shop.statement(month).total), ["6.72", "1.00"]);
}

#[test]
fn the_limit_counts_what_was_spent_and_the_next_month() {
    let mut shop = Shop::new("10");
    shop.set("first", "large").unwrap();
    assert!(shop.set("second", "small").is_err());
    shop.wait_minutes(400 * 60);
    shop.delete("first");
    let refusal = shop.set("second", "small").unwrap_err().to_string();
    assert!(refusal.contains("11.44 this month"), "{refusal}");
    shop.wait_minutes(343 * 60);
    shop.set("second", "large").unwrap();
    assert_eq!(shop.statement(JANUARY).whole_month_cost, "10.00");
    let refusal = shop.set("third", "small").unwrap_err().to_string();
    assert!(refusal.contains("15.00 in a whole month"), "{refusal}");
}

#[test]
fn incoming_traffic_counts_only_in_a_plan_that_asks_for_it() {
    let (mut shop, id) = (Shop::new(""), PlanId::trusted("small"));
    assert!(plan::get(&shop.0.world(), &id, 0).unwrap().incoming_is_free);
    for (count_incoming, is_free) in
        [(None, true), (Some(true), false), (None, false), (Some(false), true)]
    {
        let given = Plan { name: id.name(), count_incoming, ..Plan::default() };
        let new = shop.0.with(|cx| plan::update(cx, &id, &given, false, "")).unwrap();
        assert_eq!((new.incoming_is_free, new.count_incoming), (is_free, None));
    }
}

#[test]
fn only_traffic_beyond_the_allowance_is_charged() {
    let mut shop = Shop::new("");
    shop.set_prices(false);
    shop.set("web", "small").unwrap();
    for (bytes, total) in [(9 * GIB, "0.01"), (3 * GIB, "0.21"), (GIB / 2, "0.26")] {
        shop.send("web", 0, bytes);
        assert_eq!(shop.statement(JANUARY).total, total);
    }
    shop.delete("web");
    shop.send("web", 0, GIB);
    assert_eq!(shop.statement(JANUARY).total, "0.36", "its last usage follows the deletion");
}

#[test]
fn an_hour_on_a_large_plan_earns_an_hour_of_its_allowance() {
    for (is_hourly, charged) in [(true, "89.013441"), (false, "")] {
        let mut shop = Shop::new("");
        shop.set_prices(is_hourly);
        shop.set("web", "large").unwrap();
        shop.send("web", 0, 100 * GIB);
        shop.wait_minutes(60);
        shop.set("web", "small").unwrap();
        let unrecorded =
            "charges differ from usage: domains/web (90 GiB above its allowance is not charged)";
        assert_eq!(shop.findings(), if is_hourly { "" } else { unrecorded });
        shop.wait_minutes(744 * 60);
        // 743 hours of 10 GiB and one of 744 GiB.
        let lines = shop.statement(JANUARY).lines.into_iter();
        let traffic = lines.filter(|line| line.item() == ChargeItem::Traffic);
        assert_eq!(traffic.map(|line| line.quantity).collect::<String>(), charged);
    }
}

#[test]
fn a_switch_to_the_whole_allowance_raises_no_bill() {
    let mut shop = Shop::new("");
    shop.set_prices(true);
    shop.set("web", "small").unwrap();
    shop.send("web", 0, 5 * GIB);
    shop.set_prices(false);
    shop.wait_minutes(745 * 60);
    assert_eq!(shop.statement(JANUARY).total, "5.00");
}

#[test]
fn late_traffic_is_a_dated_line_in_the_next_statement() {
    for is_hourly in [false, true] {
        let mut shop = Shop::new("");
        shop.set_prices(is_hourly);
        shop.set("web", "small").unwrap();
        shop.wait_minutes(750 * 60);
        let january = shop.statement(JANUARY);
        shop.send("web", 10, 15 * GIB);
        shop.send("web", 9, 2 * GIB);
        shop.wait_minutes(672 * 60);
        let february = shop.statement(FEBRUARY);
        shop.send("web", 672 + 10, GIB);
        assert_eq!([JANUARY, FEBRUARY].map(|month| shop.statement(month)), [january, february]);
        for (month, quantity, amount) in [(1, "7", "0.70"), (2, "1", "0.10")] {
            let late = shop.statement(Month(JANUARY.0 + month)).lines.pop().unwrap();
            assert_eq!(
                [late.corrected_month, late.quantity, late.amount],
                ["2027-01", quantity, amount]
            );
            assert_eq!(late.start_time.unwrap().to_string(), "2027-01-31T20:00:00Z");
        }
    }
}

#[test]
fn a_wrong_clock_leaves_no_trace_in_the_bill() {
    for (hours, is_shared) in [(960, false), (960, true), (3, true), (-960, false), (-3, true)] {
        let mut shop = Shop::new("");
        shop.set("old", "open").unwrap();
        shop.set("kept", "open").unwrap();
        shop.wait_minutes(30);
        shop.step_clock(hours, is_shared);
        assert!(!shop.statement(JANUARY).complete);
        shop.delete("old");
        shop.set("new", "open").unwrap();
        shop.wait_minutes(5 * 60);
        shop.step_clock(-hours, is_shared);
        shop.wait_minutes(95 * 60);
        let statement = shop.statement(JANUARY);
        let billed = Vec::from_iter(statement.lines.iter().map(|line| line.hours));
        assert_eq!((billed, statement.complete), (vec![101, 100, 1], false), "{hours} {is_shared}");
        assert_eq!(statement.lines[2].end_time.unwrap().to_string(), "2027-01-01T00:30:00Z");
        shop.wait_minutes(744 * 60);
        assert_eq!(shop.statement(FEBRUARY).lines.len(), 2, "nothing was charged in the future");
    }
}

#[test]
fn an_outage_is_charged_once_a_node_confirms_it() {
    let mut shop = Shop::new("");
    shop.set("web", "open").unwrap();
    shop.0.leader_since_ms = shop.0.now.mono_ms;
    shop.0.observe("a", |seen| seen.reported = false);
    shop.0.now.wall_ms += 800 * HOUR_MS;
    assert_eq!(shop.statement(JANUARY).total, "0.003");
    shop.wait_minutes(61);
    let january = shop.statement(JANUARY);
    assert_eq!((january.lines[0].hours, january.complete), (744, false));
    shop.wait_minutes(61);
    assert!(shop.statement(JANUARY).complete);
}

#[test]
fn the_rows_of_0_4_0_keep_their_complete_statements() {
    let mut shop = Shop::new("");
    shop.set("web", "small").unwrap();
    shop.set("gone", "open").unwrap();
    shop.wait_minutes(100 * 60);
    shop.delete("gone");
    shop.wait_minutes(700 * 60);
    let mut txn = Txn::new()
        .put(&LedgerRecord { charge_clock: None, ..ledger::state(&shop.0.view(), shop.0.now) });
    for row in shop.0.view().all::<ChargeRecord>() {
        let ChargeRecord { id, display_name, mut charges, .. } = row.value;
        charges.iter_mut().for_each(|charge| charge.dates.clear());
        txn = match charges.is_empty() {
            true => txn.delete::<ChargeRecord>(id),
            false => {
                txn.put(&ChargeRecord { id, display_name, charges, ..ChargeRecord::default() })
            }
        };
    }
    assert!(shop.0.commit(&txn));
    let before = shop.statement(JANUARY);
    assert_eq!((before.total.as_str(), before.complete), ("5.30", true));
    shop.delete("web");
    assert_eq!((shop.statement(JANUARY), shop.statement(FEBRUARY).total), (before, "0.56".into()));
}

#[test]
fn credits_are_negative_lines_and_bounded() {
    let mut shop = Shop::new("");
    shop.set("web", "small").unwrap();
    for count in 1..=101 {
        let (tenant, credit) = (TenantId::trusted("acme"), (Money::ONE, "outage"));
        let added = shop.read(|cx, view, _| charges::add_credit(cx, view, &tenant, credit));
        assert_eq!(added.is_ok_and(|(txn, _)| shop.0.commit(&txn)), count <= 100);
    }
    shop.wait_minutes(745 * 60);
    assert_eq!([JANUARY, FEBRUARY].map(|month| shop.statement(month).total), ["-95.00", "0.01"]);
}

#[test]
fn each_month_warns_once_before_and_once_at_the_limit() {
    let mut shop = Shop::new("6");
    shop.set_prices(false);
    shop.set("web", "small").unwrap();
    for _ in 0..3 {
        shop.send("web", 0, 10 * GIB);
    }
    shop.wait_minutes(745 * 60);
    let mut events = shop.0.events();
    events.retain(|reason| reason.starts_with("SPENDING"));
    assert_eq!(events, ["SPENDING_LIMIT_NEAR", "SPENDING_LIMIT_REACHED", "SPENDING_LIMIT_NEAR"]);
}

#[test]
fn doctor_names_a_price_that_a_zero_makes_free() {
    let mut shop = Shop::new("");
    let price = Some(Price { hourly: "0.00".into(), monthly: "5.00".into() });
    let given = Plan { name: "plans/gift".into(), price, ..Plan::default() };
    shop.0.with(|cx| plan::create(cx, &PlanId::trusted("gift"), &given)).unwrap();
    assert!(shop.findings().ends_with("is not zero: plans/gift"), "{}", shop.findings());
}

#[test]
fn random_lifetimes_add_up_over_months_and_wrong_clocks() {
    for seed in 0..10 {
        let (mut shop, mut random) = (Shop::new(""), StdRng::seed_from_u64(seed));
        let (mut alive, mut hours) = (Vec::<String>::new(), 0);
        for step in 0..40 {
            if alive.is_empty() || random.random() {
                alive.push(format!("web{step}"));
                shop.set(&alive[alive.len() - 1], "open").unwrap();
            } else {
                shop.delete(&alive.swap_remove(random.random_range(0..alive.len())));
            }
            let passed = random.random_range(1..50);
            let (error, is_shared) = (random.random_range(-2..3) * 500, random.random());
            shop.step_clock(error, is_shared);
            shop.wait_minutes(passed * 60);
            shop.step_clock(-error, is_shared);
            hours += passed as u128 * alive.len() as u128;
        }
        let totals = (0..3)
            .map(|later| shop.statement(Month(JANUARY.0 + later)).total.parse::<Money>().unwrap());
        assert_eq!(totals.sum::<Money>(), Money::ONE.times(3 * hours, 1000), "seed {seed}");
    }
}
