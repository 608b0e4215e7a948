//! Compares the network path between a guest and its host with QEMU's.
//!
//! Both VMMs use vhost-net and a queue pair per vCPU, or both an e1000, on the same bridge without
//! filter rules. One guest is paused while the other is measured, in alternating order.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use serde_json::{Map, Value};

use super::costs::{Costs, read_number};
use super::migration::{self, Mover};
use super::stage::{Contender, Guest, Stage};
use super::stats::{Spread, heading, row};
use super::{disk, guest, qemu};
use crate::process::run;
use crate::{Error, Result, tools};

const SECONDS: u32 = 2;
const PACKET_BYTES: f64 = 64.0;
/// The length of a full Ethernet frame.
const FRAME_BYTES: f64 = 1514.0;
/// A client that takes this many seconds has hung.
const CLIENT_TIMEOUT: &str = "120";

/// A workload. The flags are iperf3's.
#[derive(Clone, Copy)]
enum Workload {
    Throughput(&'static str),
    /// Packets that reach the receiving program.
    PacketRate(&'static str),
    /// Frames that reach the guest's driver. An overloaded guest drops most of them afterwards.
    DeliveryRate,
    RoundTrip,
}

const WORKLOADS: [(&str, Workload); 6] = [
    ("tcp_in_mbit_s", Workload::Throughput("")),
    ("tcp_out_mbit_s", Workload::Throughput("--reverse")),
    ("udp_in_packets_s", Workload::PacketRate("")),
    ("udp_in_frames_s", Workload::DeliveryRate),
    ("udp_out_packets_s", Workload::PacketRate("--reverse")),
    ("round_trip_ms", Workload::RoundTrip),
];

impl Workload {
    fn run(self, stage: &Stage, iperf: &[String], contender: Contender) -> Result<f64> {
        let (address, streams) = (contender.address(), stage.guest.vcpus);
        let received_bits = |flags: &str| received_bits(iperf, address, streams, flags);
        match self {
            Self::Throughput(flags) => Ok(received_bits(flags)? / 1e6),
            Self::PacketRate(flags) => {
                let flags = format!("--udp --bitrate 0 --length {PACKET_BYTES} {flags}");
                Ok(received_bits(&flags)? / 8.0 / PACKET_BYTES)
            }
            Self::DeliveryRate => {
                let before = frames(contender, "tx_packets")?;
                Self::PacketRate("").run(stage, iperf, contender)?;
                Ok((frames(contender, "tx_packets")? - before) / f64::from(SECONDS))
            }
            Self::RoundTrip => {
                let text = client(&[], &format!("ping -n -c 50 -i 0.02 {address}"))?;
                let times = text.split_whitespace().filter_map(|word| word.strip_prefix("time="));
                Ok(Spread::of(times.filter_map(|ms| ms.parse().ok())).p50)
            }
        }
    }

    /// The speedup over QEMU. Above 1 is better.
    fn ratio(self, [ours, peer]: [f64; 2]) -> f64 {
        if matches!(self, Self::RoundTrip) { peer / ours } else { ours / peer }
    }
}

fn client(program: &[String], flags: &str) -> Result<String> {
    run(Command::new("timeout").arg(CLIENT_TIMEOUT).args(program).args(flags.split_whitespace()))
}

/// Runs an iperf3 client, and returns the bits per second that reached the receiver.
pub(super) fn received_bits(
    iperf: &[String],
    address: Ipv4Addr,
    streams: u32,
    flags: &str,
) -> Result<f64> {
    let text =
        client(iperf, &format!("-c {address} -P {streams} --time {SECONDS} --json {flags}"))?;
    let report: Value = serde_json::from_str(&text).unwrap_or_default();
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.filter(|bits| *bits > 0.0).ok_or_else(|| Error::other(format!("iperf3: {text}")))
}

/// The values of `--only`.
pub(super) fn work_names() -> [&'static str; WORKLOADS.len()] {
    WORKLOADS.map(|(name, _)| name)
}

/// A counter of the guest's tap, where `tx_packets` are the frames read from it.
fn frames(contender: Contender, counter: &str) -> Result<f64> {
    read_number(&format!("/sys/class/net/{}/statistics/{counter}", contender.tap(0)))
}

/// The frames that the guest has sent and received since `before`. A tap counts an unsegmented frame
/// once, and only QEMU's e1000 segments before the tap. With an e1000, the count is therefore at
/// least that of the full frames which the bytes fill.
fn all_frames(stage: &Stage, contender: Contender, before: [f64; 4]) -> Result<f64> {
    let now = tap_counters(contender)?;
    let [received, sent, received_bytes, sent_bytes] = std::array::from_fn(|i| now[i] - before[i]);
    let filled = |bytes: f64| if stage.guest.has_e1000 { bytes / FRAME_BYTES } else { 0.0 };
    Ok(received.max(filled(received_bytes)).round() + sent.max(filled(sent_bytes)).round())
}

fn tap_counters(contender: Contender) -> Result<[f64; 4]> {
    let read = |counter| frames(contender, counter);
    Ok([read("tx_packets")?, read("rx_packets")?, read("tx_bytes")?, read("rx_bytes")?])
}

/// Runs the workload once more, and returns its costs per frame.
fn costs(
    stage: &Stage,
    mover: &mut dyn Mover,
    work: impl FnOnce() -> Result<f64>,
) -> Result<Value> {
    mover.resume()?;
    tools::wait_for_iperf(mover.contender().address())?;
    let before = tap_counters(mover.contender())?;
    let (costs, _) = Costs::of(mover.pid(), work)?;
    let frames = all_frames(stage, mover.contender(), before)?;
    mover.pause()?;
    println!("  {}, per frame of {frames}: {}", mover.contender().name(), costs.per(frames));
    Ok(costs.per(frames))
}

/// An idle guest with iperf3, which is in `archive`.
pub(super) fn guest(archive: &Path, vcpus: u32) -> Guest {
    let (memory_mib, more) = (disk::GUEST_MEMORY_MIB, Some(archive.to_owned()));
    Guest { memory_mib, vcpus, words: String::new(), more, ..Guest::small() }
}

fn boot(stage: &Stage, contender: Contender) -> Result<Box<dyn Mover + '_>> {
    let mut mover = migration::boot(stage, contender, true)?;
    guest::page(contender.address())?;
    tools::serve_iperf(contender.address())?;
    mover.pause().map(|()| mover)
}

/// Runs the benchmark, prints the results, and returns the ratios for the JSON summary.
pub(super) fn measure(
    stage: &Stage,
    archive: &Path,
    [warm_up, runs]: [u32; 2],
    only: &[String],
) -> Result<Map<String, Value>> {
    let card = if stage.guest.has_e1000 { "e1000" } else { "vhost on" };
    println!("vCPUs and streams: {}; qemu: {}, {card}", stage.guest.vcpus, qemu::version()?);
    let iperf = tools::unpack_iperf(archive, &stage.path("tools"))?;
    let mut movers = [boot(stage, Contender::Drover)?, boot(stage, Contender::Qemu)?];
    let mut line = Map::new();
    println!("{}", heading());
    let is_wanted = |name: &str| only.is_empty() || only.iter().any(|wanted| wanted == name);
    for (name, work) in WORKLOADS.into_iter().filter(|(name, _)| is_wanted(name)) {
        let mut pairs = Vec::new();
        for round in 0..warm_up + runs {
            let mut pair = [0.0; 2];
            for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                movers[side].resume()?;
                tools::wait_for_iperf(movers[side].contender().address())?;
                pair[side] = work.run(stage, &iperf, movers[side].contender())?;
                movers[side].pause()?;
            }
            pairs.extend((round >= warm_up).then_some(pair));
        }
        let ratio = Spread::of(pairs.iter().map(|pair| work.ratio(*pair)));
        println!("{name}");
        for (side, label) in ["  drover", "  qemu"].into_iter().enumerate() {
            println!("{}", row(label, &Spread::of(pairs.iter().map(|pair| pair[side]))));
        }
        println!("{}", row("  ratio, above 1: better", &ratio));
        line.insert(format!("{name}_ratio"), ratio.json());
        for mover in &mut movers {
            let contender = mover.contender();
            let costs = costs(stage, mover.as_mut(), || work.run(stage, &iperf, contender))?;
            line.insert(format!("{}_{name}_per_frame", contender.name()), costs);
        }
    }
    Ok(line)
}
