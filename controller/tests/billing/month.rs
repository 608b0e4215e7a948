//! Sends a month of synthetic usage through the agent's journal to three controllers with an
//! accelerated clock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use drover_agent::meter::Meter;
use drover_proto::agent::v1::MeterReading;
use drover_proto::v1::Consumed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOUR_US: u64 = 3_600_000_000;
/// 2027-01-01T00:00:00Z.
const FIRST_HOUR: u64 = 1_798_761_600 / 3600;
const HOURS: u64 = 31 * 24;
const NODES: [&str; 2] = ["nodes/a", "nodes/b"];

static NOW_US: AtomicU64 = AtomicU64::new(FIRST_HOUR * HOUR_US);

fn wall_clock() -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(NOW_US.load(Ordering::Relaxed))
}

/// Returns the simulated time, and advances it by a microsecond.
fn tick() -> u64 {
    NOW_US.fetch_add(1, Ordering::Relaxed)
}

/// A domain's VMM and total usage.
#[derive(Default)]
struct Guest {
    name: String,
    uid: String,
    host: usize,
    started_us: u64,
    counted: Consumed,
    used: Consumed,
}

impl Guest {
    fn is_read_by(&self, meter: &Meter) {
        meter.take(
            &self.name,
            &self.uid,
            MeterReading {
                started_us: self.started_us,
                total: Some(self.counted),
                read_us: tick(),
            },
        );
    }

    fn starts_on(&mut self, host: usize) {
        (self.host, self.started_us, self.counted) = (host, tick(), Consumed::default());
    }
}

/// A billing system's sums for each domain: bytes in, out and written, and hours provided.
#[derive(Default)]
struct Books {
    cursor: String,
    sums: BTreeMap<String, [u64; 4]>,
}

impl Books {
    async fn export(&mut self, client: &Rest) {
        let pages =
            client.lines(&format!("GET usage:export?cursor={}", self.cursor), Vec::new()).await;
        for page in pages.iter().filter(|page| page["error"].is_null()) {
            self.cursor = text(&page["cursor"]);
            for record in items(&page["records"])
                .iter()
                .filter(|record| text(&record["hour"]).starts_with("2027-01"))
            {
                assert_eq!(record["tenant"], "tenants/acme");
                let sums = self.sums.entry(text(&record["domain"])).or_default();
                for (sum, key) in
                    sums.iter_mut().zip(["netInBytes", "netOutBytes", "diskWrittenBytes"])
                {
                    *sum += text(&record["consumed"][key]).parse().unwrap_or(0);
                }
                sums[3] += u64::from(record["provisioned"].is_object());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute"]
async fn a_month_adds_up_to_the_byte() {
    let mut random = StdRng::seed_from_u64(14);
    let mut controllers = Controllers::with_wall_clock(3, wall_clock).await;
    let (mut admin, _, _agents) = shop(&controllers).await;
    let dirs = NODES.map(|_| tempfile::tempdir().unwrap());
    let open = |host: usize| Meter::open(dirs[host].path(), tick());
    let mut meters = [open(0), open(1)];
    let limit = json!({"trafficBytes": 1_u64 << 40, "countIncoming": true, "thresholds": [{"percent": 100, "action": "TRAFFIC_ACTION_SUSPEND"}]});
    admin.ok("PUT plans/small", plan(limit)).await;
    let mut guests = Vec::new();
    for (number, name) in ["domains/a", "domains/a-b", "domains/a0", "domains/b", "domains/short"]
        .into_iter()
        .enumerate()
    {
        admin.run("POST domains:order", order(json!({"name": name}))).await;
        guests.push(Guest {
            name: name.into(),
            uid: text(&admin.get(name).await["uid"]),
            ..Guest::default()
        });
        guests[number].starts_on(number % 2);
        meters[number % 2].save().await.unwrap();
    }
    let mut applied = controllers.store(1).applied();
    let has_ledger = |state: &drover_controller::store::State| {
        drover_controller::store::View::from(state.clone())
            .count::<drover_controller::model::LedgerRecord>()
            == 1
    };
    drop(within("the ledger", applied.wait_for(has_ledger)).await);

    let (mut books, mut expected) = (Books::default(), BTreeMap::new());
    for hour in 0..HOURS {
        NOW_US.store((FIRST_HOUR + hour) * HOUR_US + HOUR_US / 2, Ordering::Relaxed);
        for guest in &mut guests {
            let [net_in_bytes, net_out_bytes, disk_written_bytes] =
                [(); 3].map(|()| random.random_range(0..1 << 31));
            let more =
                Consumed { net_in_bytes, net_out_bytes, disk_written_bytes, ..Consumed::default() };
            guest.counted += more;
            guest.used += more;
            guest.is_read_by(&meters[guest.host]);
            let Consumed { net_in_bytes, net_out_bytes, disk_written_bytes, .. } = guest.used;
            expected.insert(
                guest.name.clone(),
                [net_in_bytes, net_out_bytes, disk_written_bytes, hour + 1],
            );
        }
        let host = random.random_range(0..2);
        match random.random_range(0..12) {
            // The agent is killed before it persists this hour's usage or the last batch's
            // acknowledgement.
            0..=2 => {
                meters[host] = open(host);
                guests
                    .iter()
                    .filter(|guest| guest.host == host)
                    .for_each(|guest| guest.is_read_by(&meters[host]));
            }
            // The host loses power. Only usage since the last save is lost.
            3 => {
                meters[host].save().await.unwrap();
                for guest in guests.iter_mut().filter(|guest| guest.host == host) {
                    guest.counted.net_out_bytes += 1000;
                    guest.is_read_by(&meters[host]);
                    guest.starts_on(host);
                }
                meters[host] = open(host);
            }
            // A guest migrates.
            4 | 5 => {
                let guest = &mut guests[random.random_range(0..4)];
                meters[guest.host].save().await.unwrap();
                meters[guest.host].forget(&guest.uid);
                guest.starts_on(1 - guest.host);
            }
            _ => {}
        }
        let leader = controllers.leader().await;
        admin.address = controllers.web_address(leader);
        if hour == 330 {
            meters[guests.pop().unwrap().host].save().await.unwrap();
            admin.run("DELETE domains/short?force=true", json!({})).await;
        }
        if hour % 17 == 0 {
            books.export(&admin).await;
        }
        // The first host is cut off for three days.
        let channel = controllers.client(leader).channel();
        let hosts = usize::from((300..372).contains(&hour))..2;
        let booked = futures::future::join_all(
            hosts.map(|host| meters[host].book(NODES[host], channel.clone())),
        );
        if hour % 125 == 60 {
            let killed = async {
                sleep(Duration::from_millis(random.random_range(0..8))).await;
                controllers.replace_leader().await;
            };
            tokio::join!(booked, killed);
        } else {
            booked.await;
        }
    }
    for (meter, node) in meters.iter().zip(NODES) {
        meter.book(node, controllers.client(controllers.leader().await).channel()).await.unwrap();
    }
    let month = admin.get("domains/a-b/usage").await;
    assert_eq!(month["month"]["consumed"]["netOutBytes"], expected["domains/a-b"][1].to_string());
    assert_eq!(items(&month["records"]).len(), 24);
    assert_eq!(
        admin.becomes("domains/a", "STOPPED").await["contract"]["suspension"]["forTraffic"],
        true
    );

    NOW_US.store((FIRST_HOUR + HOURS) * HOUR_US + HOUR_US / 2, Ordering::Relaxed);
    admin.becomes("domains/a", "RUNNING").await;
    // On a busy machine, the ledger is hundreds of hours behind the accelerated clock.
    while let closed @ ..HOURS = books.sums["domains/a"][3] {
        within(&format!("closing hour {closed}"), async {
            while books.sums["domains/a"][3] == closed {
                sleep(Duration::from_millis(100)).await;
                books.export(&admin).await;
            }
        })
        .await;
    }
    assert_eq!(books.sums, expected);
}
