//! Tests of recording, storing and transferring histories.

use std::fs;

use drover_proto::v1::MetricsRange::{Day, Hour, Live, Month};
use drover_proto::v1::{Consumed, MetricsPoint};
use drover_proto::vmm::v1::VmmStatus;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// A midnight.
const START: u64 = 20_000 * DAY;

/// A node with a guest that has two vCPUs and a constant load.
struct Node {
    directory: tempfile::TempDir,
    histories: Histories,
    reading: Reading,
    tenant: &'static str,
    now: u64,
}

impl Node {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let histories = Histories::new(directory.path());
        histories.hold(UID);
        let reading = Reading::default();
        let mut node = Self { directory, histories, reading, tenant: "acme", now: START };
        node.start_vmm(1, 0);
        node
    }

    fn start_vmm(&mut self, pid: u32, counters: u64) {
        let status = VmmStatus {
            pid,
            memory_bytes: 1 << 30,
            memory_allocated_bytes: 1 << 28,
            disk_read_bytes: Some(counters),
            consumed: Some(Consumed::default().zip(Consumed::default(), |_, _| counters)),
            ..VmmStatus::default()
        };
        self.reading = Reading { status, interfaces: vec![[counters; 4]], started_from_cd: false };
        self.record();
    }

    fn record(&self) {
        let owner = Owner { domain: "domains/web".into(), tenant: self.tenant.into() };
        self.histories.record(UID, owner, self.reading.clone(), self.now);
    }

    /// Runs the guest at `load` percent, with a reading at the start of every `step` seconds.
    fn run(&mut self, seconds: u64, step: u64, load: u64) {
        for _ in 0..seconds / step {
            let used = self.reading.status.consumed.as_mut().unwrap();
            used.running_ms += step * 1000;
            used.vcpu_ms += step * 2000;
            used.cpu_ms += step * 20 * load;
            used.disk_written_bytes += step * 2000;
            *self.reading.status.disk_read_bytes.as_mut().unwrap() += step * 1000;
            for (counter, rate) in self.reading.interfaces[0].iter_mut().zip([300, 400, 5, 6]) {
                *counter += step * rate;
            }
            self.record();
            self.now += step;
        }
    }

    async fn metrics(&self, range: MetricsRange) -> Metrics {
        self.histories.metrics(UID.into(), self.tenant.into(), range, self.now - 1).await.unwrap()
    }

    async fn loads(&self, range: MetricsRange) -> Vec<f64> {
        self.metrics(range).await.points.iter().map(|point| point.cpu_percent).collect()
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("history").join(UID)
    }

    fn restart_agent(&mut self) {
        self.histories = Histories::new(self.directory.path());
        self.histories.hold(UID);
        self.record();
    }
}

fn point(seconds: u64, cpu_percent: f64) -> MetricsPoint {
    MetricsPoint {
        time: Some(prost_types::Timestamp { seconds: seconds as i64, nanos: 0 }),
        cpu_percent,
        memory_bytes: 1 << 28,
        disk_read_bytes_per_second: 1000,
        disk_write_bytes_per_second: 2000,
        net_in_bytes_per_second: 300,
        net_out_bytes_per_second: 400,
        net_in_packets_per_second: 5,
        net_out_packets_per_second: 6,
        cpu_credit_seconds: None,
    }
}

#[tokio::test]
async fn each_range_averages_the_saved_and_the_unsaved_readings() {
    let mut node = Node::new();
    node.run(90, 2, 10);
    node.histories.save().await.unwrap();
    node.run(30, 2, 50);
    assert_eq!(node.metrics(Day).await.points, [point(START, 10.0), point(START + 60, 30.0)]);
    assert_eq!(node.metrics(Month).await.points, [point(START, 20.0)]);
    let live = node.metrics(Live).await;
    assert_eq!((live.step.unwrap().seconds, live.points.len()), (5, 24));
    assert_eq!(live.points[23], point(START + 115, 50.0));
    assert_eq!(live.unmeasured_fields, [""; 0]);
}

#[tokio::test]
async fn the_file_has_the_documented_size_and_the_rings_wrap() {
    let mut node = Node::new();
    for hour in 0..32 * 24 {
        node.run(HOUR, if hour < 30 * 24 { HOUR } else { 60 }, hour % 100);
        node.histories.save_one(UID).unwrap();
        assert_eq!(fs::metadata(node.path()).unwrap().len(), 122_816);
    }
    let hours: Vec<f64> = (24..32 * 24).map(|hour| f64::from(hour % 100)).collect();
    assert_eq!(node.loads(Month).await, hours);
    assert_eq!(node.loads(Day).await.len(), 1440);
    assert_eq!(node.loads(Hour).await, [67.0; 60]);
    assert!(include_str!("../../../docs/graphs.md").contains("122,816 bytes"));
}

#[tokio::test]
async fn new_counters_cause_no_spike() {
    let mut node = Node::new();
    for (pid, counters) in [(2, 1 << 50), (3, 0), (4, 1 << 40)] {
        node.run(20, 2, 10);
        node.start_vmm(pid, counters);
    }
    // An interface is added, with a tap that has already counted.
    node.reading.interfaces.push([1 << 40; 4]);
    node.run(60, 2, 10);
    assert_eq!(node.metrics(Day).await.points, [point(START, 10.0), point(START + 60, 10.0)]);
}

#[tokio::test]
async fn a_history_survives_a_restart_a_stop_and_clock_jumps() {
    let mut node = Node::new();
    node.run(60, 2, 10);
    node.histories.save().await.unwrap();
    node.restart_agent();
    node.now += 400 * DAY + 600;
    node.run(60, 2, 99);
    node.histories.save().await.unwrap();
    node.now = START + 2 * HOUR;
    node.run(60, 2, 30);
    node.now += HOUR;
    assert_eq!(node.metrics(Day).await.points, [point(START, 10.0), point(START + 2 * HOUR, 30.0)]);
    assert_eq!(node.loads(Live).await, [0.0; 0]);
}

#[tokio::test]
async fn damage_causes_only_gaps() {
    let mut node = Node::new();
    node.run(HOUR, 60, 10);
    node.histories.save().await.unwrap();
    let (intact, points) = (fs::read(node.path()).unwrap(), node.metrics(Day).await.points);
    let mut random = StdRng::seed_from_u64(38);
    for round in 0..60 {
        let mut damaged = intact.clone();
        for _ in 0..20 {
            damaged[random.random_range(round % 2 * 512..4000)] = random.random();
        }
        damaged.resize([0, 100, 2000, 200_000, intact.len()][round % 5], 0xff);
        fs::write(node.path(), damaged).unwrap();
        node.now = START + HOUR;
        assert!(node.metrics(Day).await.points.iter().all(|point| points.contains(point)));
        node.run(60, 60, 20);
        node.histories.save().await.unwrap();
        assert_eq!(node.loads(Day).await.last(), Some(&20.0));
        assert_eq!(fs::read(node.path()).unwrap().len(), intact.len());
    }
}

#[tokio::test]
async fn a_later_tenant_sees_nothing_of_the_earlier_one() {
    let mut node = Node::new();
    node.run(60, 2, 10);
    node.histories.save().await.unwrap();
    node.run(60, 2, 10);
    node.tenant = "other";
    for range in [Live, Hour, Day, Month] {
        assert_eq!(node.loads(range).await, [0.0; 0]);
    }
    assert_eq!(node.histories.symptoms(UID, "other", node.now), Symptoms::default());
    node.run(60, 2, 70);
    node.histories.save().await.unwrap();
    assert_eq!(node.loads(Month).await, [70.0]);
    node.tenant = "acme";
    assert_eq!(node.loads(Month).await, [0.0; 0]);
}

#[tokio::test]
async fn a_fetched_history_is_merged_if_it_has_the_same_tenant() {
    let (mut old, mut new) = (Node::new(), Node::new());
    old.run(90, 2, 10);
    old.histories.save().await.unwrap();
    new.now = old.now;
    new.run(30, 2, 50);
    new.histories.save().await.unwrap();
    for (tenant, loads) in [("other", &[50.0][..]), ("acme", &[10.0, 30.0])] {
        let content = Content::read(&old.path()).unwrap();
        new.histories.import(UID.into(), tenant.into(), content, new.now).await.unwrap();
        assert_eq!(new.loads(Day).await, loads);
    }
    assert_eq!(new.loads(Month).await, [20.0]);
}

#[tokio::test]
async fn the_file_of_a_departed_domain_needs_a_token_and_expires() {
    let mut node = Node::new();
    let start = Instant::now();
    node.run(60, 2, 10);
    node.histories.save().await.unwrap();
    node.histories.scan(start).await.unwrap();
    node.histories.scan(start + 9 * transfer::KEEP_TIME).await.unwrap();
    node.histories.release(UID);
    node.histories.save().await.unwrap();
    node.histories.scan(start).await.unwrap();
    node.histories.scan(start + transfer::KEEP_TIME / 2).await.unwrap();
    assert!(node.path().exists());
    assert!(node.histories.export(UID.into(), String::new()).await.unwrap().is_none());
    node.histories.scan(start + transfer::KEEP_TIME).await.unwrap();
    assert!(!node.path().exists());
}

#[tokio::test]
async fn an_old_vmm_has_network_figures_and_names_the_others() {
    let mut node = Node::new();
    for (uptime_ms, counters) in [(1000, 0), (3000, 100)] {
        node.reading.status = VmmStatus { pid: 2, vcpus: 1, uptime_ms, ..VmmStatus::default() };
        node.reading.interfaces = vec![[counters; 4]];
        node.record();
    }
    node.now += 2;
    let metrics = node.metrics(Live).await;
    assert_eq!(metrics.points[0].net_out_bytes_per_second, 50);
    assert_eq!(metrics.unmeasured_fields.len(), 4);
}

#[test]
fn symptoms_count_only_recent_frames() {
    let mut node = Node::new();
    let drops = |node: &Node, foreign, over| {
        let total = DropCounters { foreign, over, ..DropCounters::default() };
        node.histories.record_drops(UID, total, node.now);
        let found = node.histories.symptoms(UID, "acme", node.now);
        (found.sent_frames, found.foreign_source_frames, found.over_limit_frames)
    };
    assert_eq!(drops(&node, 9000, 9000), (0, 0, 0));
    node.run(60, 2, 10);
    assert_eq!(drops(&node, 9020, 9001), (360, 20, 1));
    // The rules were replaced.
    assert_eq!(drops(&node, 3, 0), (360, 23, 1));
    node.now += 300;
    assert_eq!(drops(&node, 3, 0), (0, 0, 0));
}

#[test]
fn only_a_guest_that_booted_in_this_vmm_counts_as_silent() {
    for (running_ms, net_tx_bytes, handoff_pause_us, is_silent) in [
        (600_000, 0, 0, true),
        (600_000, 42, 0, false),
        (600_000, 0, 900, false),
        (200_000, 0, 0, false),
    ] {
        let consumed = Some(Consumed { running_ms, ..Consumed::default() });
        let status = VmmStatus {
            uptime_ms: 600_000,
            consumed,
            net_tx_bytes,
            handoff_pause_us,
            ..VmmStatus::default()
        };
        assert_eq!(Reading { status, ..Reading::default() }.is_silent(), is_silent);
    }
}

#[tokio::test]
async fn a_file_of_release_0_3_keeps_its_points_and_gains_credits() {
    let mut node = Node::new();
    node.run(60, 2, 50);
    node.histories.save().await.unwrap();
    fs::File::options().write(true).open(node.path()).unwrap().set_len(96_608).unwrap();
    for balance_ms in [10_000, 30_000] {
        let status = node.reading.status.cpu_credits.get_or_insert_default();
        (status.credits, status.balance_ms) = (Some(Default::default()), balance_ms);
        node.run(30, 2, 50);
        node.histories.save().await.unwrap();
    }
    let metrics = node.histories.metrics(UID.into(), "acme".into(), Day, node.now).await.unwrap();
    let points = metrics.points.iter().map(|point| (point.cpu_percent, point.cpu_credit_seconds));
    assert_eq!(Vec::from_iter(points), [(50.0, None), (50.0, Some(20))]);
}
