//! The amounts of statements over weeks and months.

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::{Consumed, Contract, DomainSpec, Plan, Price, PriceList, Statement, Tenant};
use drover_types::{Money, Month, PlanId, TenantId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::SimCluster;
use crate::model::{ChargeRecord, DomainRecord};
use crate::store::{Txn, View};
use crate::workflows::billing::charges::{self, price_list, statement};
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::{plan, tenant};
use crate::workflows::{Context, Refusal};

/// January 2027, which has 744 hours. February has 672.
const JANUARY: Month = Month(2027 * 12);
const FEBRUARY: Month = Month(JANUARY.0 + 1);
const GIB: u64 = 1 << 30;

struct Shop(SimCluster);

impl Shop {
    fn new(spending_limit: &str) -> Self {
        let mut sim = SimCluster::with_nodes(&["a"]);
        sim.raise_version();
        sim.now.wall_ms = JANUARY.span_ms().start;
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
                traffic_bytes: 10 * GIB,
                ..Plan::default()
            };
            sim.with(|cx| plan::create(cx, &PlanId::trusted(id), &given)).unwrap();
        }
        Self(sim)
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
        let synced = self.read(|cx, view, account| charges::sync(cx, view, Txn::new(), account));
        assert!(self.0.commit(&synced));
        assert!(
            self.read(|cx, view, account| charges::sync(cx, view, Txn::new(), account)).is_empty()
        );
        Ok(())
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
        self.change(&Txn::new().delete::<DomainRecord>(id)).unwrap();
    }

    fn wait_minutes(&mut self, minutes: i64) {
        self.0.now.wall_ms += minutes * 60_000;
    }

    fn statement(&self, month: Month) -> Statement {
        self.read(|cx, view, account| statement::of(cx, view, account, month))
    }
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

    shop.0.now.wall_ms = Month(FEBRUARY.0 + 7).span_ms().start;
    shop.change(&Txn::new()).unwrap();
    assert_eq!(shop.0.view().count::<ChargeRecord>(), 0);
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
    let refusal = shop.set("third", "small").unwrap_err().to_string();
    assert!(refusal.contains("15.00 in a whole month"), "{refusal}");
}

#[test]
fn only_traffic_beyond_the_allowance_is_charged() {
    let mut shop = Shop::new("");
    let prices = PriceList { traffic_per_gib: "0.10".into(), ..PriceList::default() };
    shop.change(&shop.read(|cx, view, _| price_list::set(cx, view, &prices, "").unwrap())).unwrap();
    shop.set("web", "small").unwrap();
    for (bytes, total) in [(9 * GIB, "0.01"), (3 * GIB, "0.21"), (GIB / 2, "0.26")] {
        let entry = UsageEntry {
            domain: "domains/web".into(),
            domain_uid: "web".into(),
            hour: shop.0.now.wall_ms / HOUR_MS,
            consumed: Some(Consumed { net_out_bytes: bytes, ..Consumed::default() }),
        };
        shop.change(&shop.read(|cx, view, _| ledger::add(cx, view, &[entry]).unwrap())).unwrap();
        assert_eq!(shop.statement(JANUARY).total, total);
    }
}

#[test]
fn random_lifetimes_add_up_over_months() {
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
            shop.wait_minutes(passed * 60);
            hours += passed as u128 * alive.len() as u128;
        }
        let totals = (0..3)
            .map(|later| shop.statement(Month(JANUARY.0 + later)).total.parse::<Money>().unwrap());
        assert_eq!(totals.sum::<Money>(), Money::ONE.times(3 * hours, 1000), "seed {seed}");
    }
}
