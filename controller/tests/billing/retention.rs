//! Runs three controllers and a simulated fleet past every retention limit, with an accelerated
//! clock. Their tables, memory and disk use must become level.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use drover_controller::model::{self, CLOCK_KEY, ClockRecord};
use drover_controller::store::{Record, View};
use futures::future::join_all;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The longest limits are those of addresses and statements: 180 days, and six whole months.
const FILLING_DAYS: u64 = 240;
/// Two such periods follow, and the second may not exceed the first. Each must contain a peak of
/// the disk use. RocksDB compacts the rows after 16 flushes: every 190 days with this workload.
const PERIOD_DAYS: u64 = 200;
const SAMPLE_DAYS: u64 = 10;
const CUSTOMERS_PER_DAY: u64 = 5;
/// This fills the audit log's 50,000 entries and the history of 100,000 revisions early.
const EDITS_PER_CUSTOMER: u64 = 260;
const GROWTH_PERCENT_MAX: u64 = 10;

static SKIPPED_DAYS: AtomicU64 = AtomicU64::new(0);

fn wall_clock() -> SystemTime {
    SystemTime::now() + DAY * SKIPPED_DAYS.load(Ordering::Relaxed) as u32
}

fn view(controllers: &Controllers, id: u64) -> View {
    View::from(controllers.store(id).applied().borrow().clone())
}

/// Advances the wall clock and the cluster's clock, but not the monotonic one that times leases.
async fn skip_a_day(controllers: &Controllers) {
    SKIPPED_DAYS.fetch_add(1, Ordering::Relaxed);
    let leader = controllers.leader().await;
    let stored = view(controllers, leader).get::<ClockRecord>(CLOCK_KEY).unwrap().value;
    let later = ClockRecord { clock_ms: stored.clock_ms + DAY.as_millis() as i64 };
    let (store, deadline) = (controllers.store(leader), Instant::now() + PATIENCE);
    store.commit(Txn::new().put(&later), deadline).await.unwrap();
}

async fn succeeds(who: &Rest, call: &str, body: Value) {
    let operation = who.run(call, body).await;
    assert_eq!(operation["state"], "OPERATION_STATE_SUCCEEDED", "{call}: {operation}");
}

/// No name is used twice, so that whatever outlives its object accumulates.
async fn arrive(admin: &Rest, id: String) {
    let (tenant, domain) = (format!("tenants/{id}"), format!("domains/{id}--web"));
    admin.ok("POST tenants", json!({"tenant": {"name": tenant, "ordering": true}})).await;
    let own = ordering::token(admin, &id, &id, true).await;
    let request_id = uuid::Uuid::new_v4().to_string();
    let ordered = order(json!({"name": domain, "tenant": tenant, "requestId": request_id}));
    succeeds(&own, "POST domains:order", ordered).await;
    own.ok(&format!("POST {domain}:createConsoleLink"), json!({})).await;
    let snapshot = json!({"name": format!("snapshots/{id}--first"), "domain": domain});
    succeeds(&own, "POST snapshots", snapshot).await;
    succeeds(admin, &format!("POST {domain}:migrate"), json!({})).await;
    for action in ["stop", "start", "restart"] {
        succeeds(&own, &format!("POST {domain}:{action}"), json!({})).await;
    }
    for number in 0..EDITS_PER_CUSTOMER {
        let edit =
            json!({"tenant": {"displayName": format!("{number}")}, "updateMask": "displayName"});
        admin.ok(&format!("PATCH {tenant}"), edit).await;
    }
}

async fn leave(admin: &Rest, id: String) {
    succeeds(admin, &format!("DELETE domains/{id}--web?force=true"), json!({})).await;
    admin.ok(&format!("DELETE tenants/{id}"), json!({})).await;
}

fn table_bytes<T: Record>(view: &View) -> (String, u64) {
    let bytes = view.all::<T>().map(|row| row.value.encoded_len() as u64).sum();
    (format!("{:?}", T::TABLE), bytes)
}

fn directory_bytes(path: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_bytes(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    std::fs::read_dir(path).into_iter().flatten().flatten().map(size).sum()
}

/// The bytes of each table that the workload writes to, and of a controller's memory and disk.
fn sample(controllers: &Controllers) -> BTreeMap<String, u64> {
    macro_rules! tables {
        ($view:expr, $($record:ident)*) => { [$(table_bytes::<model::$record>($view)),*] };
    }
    let mut sizes = BTreeMap::from(tables!(&view(controllers, 1),
        AddressRecord AuditRecord BookingRecord ChargeRecord ConsoleRecord DeletedDomainRecord
        DeliveryRecord DomainRecord EventRecord GarbageRecord LedgerPageRecord MeterRecord
        NetworkRecord NodeRecord OperationRecord RequestRecord SnapshotRecord TenantRecord
        TokenRecord TrafficHistoryRecord VolumeRecord));
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let kib: u64 = resident.trim_end_matches("kB").trim().parse().unwrap();
    let disks: u64 = (1..=3).map(|id| directory_bytes(controllers.data_dir(id))).sum();
    sizes.extend([("memory".into(), kib * 1024 / 3), ("disk".into(), disks / 3)]);
    sizes
}

#[test]
#[ignore = "takes minutes: make bench-retention"]
fn memory_and_disk_use_become_level() {
    // Memory depends on the page size and on the threads' lifetime, so both are the daemon's.
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    drover_telemetry::runtime::builder().build().unwrap().block_on(run_past_every_limit());
}

async fn run_past_every_limit() {
    let controllers = Controllers::with_wall_clock(3, wall_clock).await;
    let (admin, hosts, agents) = shop(&controllers).await;
    let admin = admin
        .with(
            json!({"name": "tokens/fast", "role": "ROLE_ADMINISTRATOR", "callsPerSecond": 10_000}),
        )
        .await;
    let sold =
        json!({"orderable": true, "snapshots": 1, "price": {"hourly": "0.01", "monthly": "5"}});
    admin.ok("PUT plans/small", plan(sold)).await;
    admin.ok("PUT priceList", json!({"priceList": {"currency": "EUR"}})).await;
    // Its deliveries fail, and must expire.
    let nobody = format!("http://{}/", crate::service::address::reserve());
    admin.ok("POST webhooks", json!({"webhook": {"name": "webhooks/down", "url": nobody}})).await;
    let fleet = hosts.lock().unwrap().fleet.clone();
    let ticker = tokio::spawn(async move {
        loop {
            let now = wall_clock().duration_since(UNIX_EPOCH).unwrap();
            fleet.lock().advance(now.as_millis() as u64);
            sleep(Duration::from_millis(10)).await;
        }
    });

    let customers =
        |day: u64| (0..CUSTOMERS_PER_DAY).map(move |number| format!("c{day:03}-{number}"));
    let mut peaks = [BTreeMap::<String, u64>::new(), BTreeMap::new()];
    for day in 1..=FILLING_DAYS + 2 * PERIOD_DAYS {
        join_all(customers(day).map(|id| arrive(&admin, id))).await;
        skip_a_day(&controllers).await;
        agents.iter().for_each(Agent::book_usage);
        join_all(customers(day).map(|id| leave(&admin, id))).await;
        let (sizes, revision) = (sample(&controllers), view(&controllers, 1).revision());
        if day % SAMPLE_DAYS == 0 {
            let (memory, disk) = (sizes["memory"] >> 20, sizes["disk"] >> 20);
            println!("day {day}: revision {revision}, {memory} MiB of memory, {disk} MiB on disk");
        }
        if let Some(since) = day.checked_sub(FILLING_DAYS + 1) {
            for (name, bytes) in sizes {
                let peak = peaks[(since / PERIOD_DAYS) as usize].entry(name).or_default();
                *peak = bytes.max(*peak);
            }
        }
    }
    ticker.abort();

    let mut growing = Vec::new();
    for ((name, first), second) in peaks[0].iter().zip(peaks[1].values()) {
        println!("{name:>20}: at most {first} bytes, then {second}");
        growing.extend((*second > first * (100 + GROWTH_PERCENT_MAX) / 100 + 4096).then_some(name));
    }
    assert_eq!(growing, [""; 0]);
    let last = view(&controllers, 1);
    assert!(last.revision() > 200_000, "the history of revisions was not filled twice");
    assert!(
        last.count::<model::AuditRecord>() >= 49_000 && last.count::<model::EventRecord>() >= 9_000
    );
    for name in ["Addresses", "Charges", "LedgerPages", "Operations"] {
        assert!(peaks[1][name] > 0, "the workload has left {name} empty");
    }
}
