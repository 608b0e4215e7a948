//! Runs fio on one thin volume, comparing Drover with QEMU, and then a Xen guest with a virtio
//! guest.
//!
//! Both guests stay up with the volume attached, and one is paused while the other is measured. fio
//! uses the raw disk, so there is no filesystem to corrupt. Each round runs every workload on both,
//! in alternating order, after the host has flushed its dirty pages.
//!
//! Both VMMs use the host's page cache (QEMU: `cache=writeback`, `aio=io_uring`, or `cache=none`
//! with `--qemu-direct`). Reads hit that cache, so the result measures the VMM and not the emulated
//! disk below it. `--cold` drops the cache before each workload. With `--direct`, both bypass it.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::costs::Costs;
use super::migration::{self, Mover};
use super::stage::{Contender, Guest, Stage};
use super::stats::{self, Spread, heading, rounded};
use super::volume::{self, Volume};
use super::{guest, qemu};
use crate::client::{fetch_path, fetch_slow};
use crate::process::wait_for;
use crate::{Error, Result};

const VOLUME_BYTES: u64 = 1 << 30;
/// Includes space for fio and its libraries in the initramfs.
pub(super) const GUEST_MEMORY_MIB: u64 = 384;
const RUNTIME: &str = "2s";
const RAMP: &str = "500ms";
/// The number of requests whose costs are counted.
const COUNTED_REQUESTS: u32 = 400;
/// Far longer than fio needs, because a busy host can stall for a minute.
const FIO_TIMEOUT: Duration = Duration::from_secs(180);

/// Command-line options of this benchmark.
#[derive(Debug, Clone)]
pub(super) struct Options {
    pub(super) is_cold: bool,
    pub(super) is_zfs: bool,
    pub(super) is_sata: bool,
    pub(super) is_direct: bool,
    pub(super) is_qemu_direct: bool,
    /// The configuration under test and its baseline.
    pub(super) pair: [Contender; 2],
    /// The workloads to run. Empty selects all.
    pub(super) only: Vec<String>,
}

/// A fio workload.
#[derive(Debug, Clone, Copy)]
struct Workload {
    name: &'static str,
    /// fio arguments specific to this workload.
    arguments: &'static [&'static str],
    figure: Metric,
}

/// The metric to extract from fio's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Metric {
    /// IOPS in the given direction, `read` or `write`.
    Iops(&'static str),
    MibPerSecond(&'static str),
    /// The median fsync latency in µs.
    FsyncUs,
}

const WORKLOADS: [Workload; 7] = [
    Workload {
        name: "rand_read_4k_qd1",
        arguments: &["--rw=randread", "--bs=4k", "--iodepth=1", "--ioengine=io_uring"],
        figure: Metric::Iops("read"),
    },
    Workload {
        name: "rand_read_4k_qd32",
        arguments: &["--rw=randread", "--bs=4k", "--iodepth=32", "--ioengine=io_uring"],
        figure: Metric::Iops("read"),
    },
    Workload {
        name: "rand_write_4k_qd1",
        arguments: &["--rw=randwrite", "--bs=4k", "--iodepth=1", "--ioengine=io_uring"],
        figure: Metric::Iops("write"),
    },
    Workload {
        name: "rand_write_4k_qd32",
        arguments: &["--rw=randwrite", "--bs=4k", "--iodepth=32", "--ioengine=io_uring"],
        figure: Metric::Iops("write"),
    },
    Workload {
        name: "seq_read_1m",
        arguments: &["--rw=read", "--bs=1M", "--iodepth=4", "--ioengine=io_uring"],
        figure: Metric::MibPerSecond("read"),
    },
    Workload {
        name: "seq_write_1m",
        arguments: &["--rw=write", "--bs=1M", "--iodepth=4", "--ioengine=io_uring"],
        figure: Metric::MibPerSecond("write"),
    },
    Workload {
        name: "fsync_latency",
        arguments: &["--rw=randwrite", "--bs=4k", "--fsync=1", "--ioengine=psync"],
        figure: Metric::FsyncUs,
    },
];

/// A workload and its pairs of samples: ours and the baseline's.
struct Row {
    work: Workload,
    pairs: Vec<[f64; 2]>,
}

impl Row {
    /// The distributions of our samples, the baseline's, and their ratios.
    fn spreads(&self) -> [Spread; 3] {
        let of = |contender: usize| Spread::of(self.pairs.iter().map(|pair| pair[contender]));
        let ratios = self.pairs.iter().map(|[ours, peer]| self.work.ratio(*ours, *peer));
        [of(0), of(1), Spread::of(ratios)]
    }
}

/// The values of `--only`.
pub(super) fn work_names() -> [&'static str; WORKLOADS.len()] {
    WORKLOADS.map(|work| work.name)
}

impl Workload {
    /// The HTTP path that runs this workload in the guest, without a limit on its length.
    fn path(&self, stage: &Stage, contender: Contender, seed: u32) -> String {
        let mut path = format!("/fio?--name={}&--randseed={seed}", self.name);
        let disk = match (stage.has_xen(contender), stage.guest.is_sata) {
            (true, _) => "--filename=/dev/xvda",
            (_, true) => "--filename=/dev/sda",
            _ => "--filename=/dev/vda",
        };
        let always = [disk, "--direct=1", "--thread", "--norandommap", "--output-format=json"];
        for argument in self.arguments.iter().copied().chain(always) {
            path.push('&');
            path.push_str(argument);
        }
        path
    }

    /// The speedup over the baseline. Above 1 is better.
    fn ratio(&self, ours: f64, peer: f64) -> f64 {
        if self.figure == Metric::FsyncUs { peer / ours } else { ours / peer }
    }
}

impl Metric {
    fn unit(self) -> &'static str {
        match self {
            Self::Iops(_) => "iops",
            Self::MibPerSecond(_) => "mib_s",
            Self::FsyncUs => "us",
        }
    }

    /// Extracts the metric from fio's output.
    fn read(self, text: &str) -> Result<f64> {
        let wrong = |what: &str| Error::other(format!("fio's answer: {what}: {text}"));
        // Warnings may precede the JSON.
        let json = text.find('{').map_or("", |at| &text[at..]);
        let answer: Value = serde_json::from_str(json).map_err(|e| wrong(&e.to_string()))?;
        let job = &answer["jobs"][0];
        if job["error"] != 0 {
            return Err(wrong("an error"));
        }
        let figure = match self {
            Self::Iops(side) => &job[side]["iops"],
            Self::MibPerSecond(side) => &job[side]["bw_bytes"],
            Self::FsyncUs => &job["sync"]["lat_ns"]["percentile"]["50.000000"],
        };
        let figure = figure.as_f64().filter(|f| *f > 0.0).ok_or_else(|| wrong("no figure"))?;
        Ok(match self {
            Self::Iops(_) => figure,
            Self::MibPerSecond(_) => figure / f64::from(1 << 20),
            Self::FsyncUs => figure / 1000.0,
        })
    }
}

/// Each Drover VMM locks its volume, so the Xen guest needs a separate one.
fn volume_of(contender: Contender) -> &'static str {
    if contender == Contender::Xen { "bench-disk-xen" } else { "bench-disk" }
}

/// An idle guest that runs fio on request. `fio` is the archive that contains the program.
pub(super) fn guest(fio: &Path, options: &Options) -> Result<Guest> {
    if !fio.exists() {
        return Err(Error::other(format!("{}: not found, and needed", fio.display())));
    }
    Ok(Guest {
        memory_mib: GUEST_MEMORY_MIB,
        words: String::new(),
        more: Some(fio.to_owned()),
        volume: Some(match options.is_zfs {
            true => |_, _| volume::ZVOL.to_owned(),
            false => |contender, _| volume_of(contender).to_owned(),
        }),
        is_sata: options.is_sata,
        is_direct: options.is_direct,
        is_qemu_direct: options.is_qemu_direct,
        ..Guest::small()
    })
}

/// Runs the benchmark, prints the results, and returns the JSON summary.
pub(super) fn measure(stage: &Stage, runs: u32, warm_up: u32, options: &Options) -> Result<Value> {
    let mut volumes =
        if options.is_zfs { vec![volume::ZVOL] } else { options.pair.map(volume_of).to_vec() };
    volumes.dedup();
    // Together they fit into the host's page cache.
    let volume_bytes = VOLUME_BYTES / volumes.len() as u64;
    let kind = if options.is_zfs { "zvol" } else { "thin volume" };
    let cache = if options.is_qemu_direct { "none" } else { "writeback" };
    println!(
        "guest: {GUEST_MEMORY_MIB} MiB, 1 vCPU, a {kind} of {} MiB; \
         fio with O_DIRECT for {RUNTIME} after {RAMP}",
        volume_bytes >> 20
    );
    let path = if options.is_direct { "bypassing" } else { "through" };
    println!("drover: io_uring, {path} the host's page cache");
    if options.pair.contains(&Contender::Qemu) {
        println!(
            "qemu: {}, {}, io_uring, {}, cache={cache}",
            qemu::version()?,
            qemu::MACHINE,
            if options.is_sata { "AHCI" } else { "an iothread" }
        );
    }
    println!(
        "the host's page cache: {}",
        if options.is_cold { "emptied each time" } else { "warm" }
    );
    let make = |name| {
        let volume = Volume::make(name, volume_bytes)?;
        volume::fill(&volume.path(), volume_bytes).map(|()| volume)
    };
    let volumes = volumes.into_iter().map(make).collect::<Result<Vec<_>>>()?;
    let boot = |contender: Contender| {
        let mut mover = migration::boot(stage, contender, false)?;
        guest::page(contender.address())?;
        if options.is_sata {
            // Linux probes such a disk in the background.
            wait_for("the guest's AHCI disk", FIO_TIMEOUT, || {
                let disks = fetch_path(contender.address(), "/sh?cat%20/proc/partitions");
                Ok(disks.is_ok_and(|disks| disks.contains("sda")).then_some(()))
            })?;
        }
        mover.pause().map(|()| mover)
    };
    let (mut peer, mut ours) = (boot(options.pair[1])?, boot(options.pair[0])?);
    if !options.is_cold && !options.is_direct {
        // The kernel drops a volume's cache when it is closed. Without warming it again, the first
        // VMM would read from disk and the second from the cache.
        volumes.iter().try_for_each(|volume| volume::check(&volume.path(), volume_bytes))?;
    }

    let is_wanted = |name: &str| options.only.is_empty() || options.only.iter().any(|o| o == name);
    let mut rows: Vec<Row> = WORKLOADS
        .into_iter()
        .filter(|work| is_wanted(work.name))
        .map(|work| Row { work, pairs: Vec::new() })
        .collect();
    let result = rounds(stage, ours.as_mut(), peer.as_mut(), &mut rows, [warm_up, runs], options);
    rows.retain(|row| !row.pairs.is_empty());
    summary(&rows, options);
    result?;
    let mut line = line(&rows, options);
    for Row { work, .. } in &rows {
        for mover in [&mut ours, &mut peer] {
            let (name, costs) = (mover.contender().name(), costs(stage, mover.as_mut(), work)?);
            println!("{:<20} {name:<6} per request: {costs}", work.name);
            line[format!("{name}_{}_per_request", work.name)] = costs;
        }
    }
    Ok(line)
}

/// The costs per request. Those of starting fio are measured with a single request, and subtracted.
fn costs(stage: &Stage, mover: &mut dyn Mover, work: &Workload) -> Result<Value> {
    mover.resume()?;
    let (contender, pid) = (mover.contender(), mover.pid());
    let count = |requests: u32| {
        let path = format!("{}&--number_ios={requests}", work.path(stage, contender, 0));
        Costs::of(pid, || fio(stage, contender, &path)).map(|(costs, _)| costs)
    };
    let costs = count(COUNTED_REQUESTS + 1)?.less(count(1)?);
    mover.pause().map(|()| costs.per(COUNTED_REQUESTS.into()))
}

/// Runs the warm-up rounds, then the measured rounds.
fn rounds(
    stage: &Stage,
    ours: &mut dyn Mover,
    peer: &mut dyn Mover,
    rows: &mut [Row],
    [warm_up, runs]: [u32; 2],
    options: &Options,
) -> Result<()> {
    let [our_name, peer_name] = options.pair.map(Contender::name);
    for run in 1..=warm_up + runs {
        let counted = run > warm_up;
        let label = if counted { format!("{}", run - warm_up) } else { "warm-up".to_owned() };
        for Row { work, pairs } in rows.iter_mut() {
            let pair = if run % 2 == 0 {
                let first = run_workload(stage, ours, work, run, options)?;
                [first, run_workload(stage, peer, work, run, options)?]
            } else {
                let first = run_workload(stage, peer, work, run, options)?;
                [run_workload(stage, ours, work, run, options)?, first]
            };
            let [ours, peer] = pair;
            println!(
                "{label:>7} {:<20} {our_name} {ours:>9.1}  {peer_name} {peer:>9.1} {:<5}  ratio {:>6.3}",
                work.name,
                work.figure.unit(),
                work.ratio(ours, peer)
            );
            if counted {
                pairs.push(pair);
            }
        }
    }
    Ok(())
}

/// Runs one workload in one guest.
fn run_workload(
    stage: &Stage,
    mover: &mut dyn Mover,
    work: &Workload,
    seed: u32,
    options: &Options,
) -> Result<f64> {
    rustix::fs::sync();
    if options.is_zfs {
        // Otherwise ZFS would write one contender's data during the other's turn.
        crate::process::run(std::process::Command::new("zpool").arg("sync"))?;
    }
    if options.is_cold {
        let path = "/proc/sys/vm/drop_caches";
        std::fs::write(path, "1").map_err(Error::io("cannot write", path))?;
    }
    mover.resume()?;
    let path = work.path(stage, mover.contender(), seed);
    let path = format!("{path}&--time_based&--runtime={RUNTIME}&--ramp_time={RAMP}");
    let text = fio(stage, mover.contender(), &path)?;
    mover.pause()?;
    work.figure.read(&text)
}

/// Runs fio in a guest. An error includes the evidence that is deleted with the stage.
fn fio(stage: &Stage, contender: Contender, path: &str) -> Result<String> {
    let (name, address) = (contender.name(), contender.address());
    fetch_slow(address, path, FIO_TIMEOUT).map_err(|error| {
        // Other guest threads serve this page, which distinguishes a hung guest from a hung disk.
        let page = match fetch_path(address, "/") {
            Ok(_) => "answers".to_owned(),
            Err(error) => format!("does not: {error}"),
        };
        let logs = ["log", "console", "state/console.log"]
            .map(|kind| std::fs::read(stage.path(&format!("{name}0.{kind}"))).unwrap_or_default())
            .concat();
        let logs = String::from_utf8_lossy(&logs);
        Error::other(format!("{name}: {error}; the guest's page {page}\n{logs}"))
    })
}

fn summary(rows: &[Row], options: &Options) {
    let [our_name, peer_name] = options.pair.map(Contender::name);
    println!("{}", heading());
    for row in rows {
        let [ours, peer, ratio] = row.spreads();
        println!("{} ({})", row.work.name, row.work.figure.unit());
        println!("{}", stats::row(&format!("  {our_name}"), &ours));
        println!("{}", stats::row(&format!("  {peer_name}"), &peer));
        println!("{}", stats::row("  ratio, above 1: better", &ratio));
    }
}

/// Builds the JSON summary.
fn line(rows: &[Row], options: &Options) -> Value {
    let [our_name, peer_name] = options.pair.map(Contender::name);
    let mut line = json!({
        "bench": "disk",
        "runs": rows.first().map_or(0, |row| row.pairs.len()),
        "zfs": options.is_zfs,
        "sata": options.is_sata,
        "cold": options.is_cold,
        "direct": options.is_direct,
        "qemu_cache": if options.is_qemu_direct { "none" } else { "writeback" },
    });
    for row in rows {
        let (name, unit) = (row.work.name, row.work.figure.unit());
        let [ours, peer, ratio] = row.spreads();
        line[format!("{name}_ratio")] = rounded(ratio.p50).into();
        line[format!("{name}_ratio_spread")] = ratio.json();
        line[format!("{our_name}_{name}_{unit}_p50")] = rounded(ours.p50).into();
        line[format!("{peer_name}_{name}_{unit}_p50")] = rounded(peer.p50).into();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: &str = r#"fio: a warning
        {"jobs":[{"error":0,"read":{"iops":1000.5,"bw_bytes":2097152},"write":{"iops":0.0},
        "sync":{"lat_ns":{"percentile":{"50.000000":1500}}}}]}"#;

    /// Metrics are parsed from fio 3.39 output. A missing metric is an error, not zero.
    #[test]
    fn metrics_are_parsed() {
        let read = |figure: Metric| figure.read(ANSWER).unwrap();
        assert_eq!(read(Metric::Iops("read")), 1000.5);
        assert_eq!(read(Metric::MibPerSecond("read")), 2.0);
        assert_eq!(read(Metric::FsyncUs), 1.5);
        Metric::Iops("write").read(ANSWER).unwrap_err();
        Metric::Iops("read").read("fio: cannot").unwrap_err();
        let failed = ANSWER.replace("\"error\":0", "\"error\":5");
        Metric::Iops("read").read(&failed).unwrap_err();
    }

    /// A ratio above 1 means better than QEMU, even for latencies.
    #[test]
    fn above_one_is_better() {
        for work in &WORKLOADS {
            let (good, bad) = if work.figure == Metric::FsyncUs { (1.0, 2.0) } else { (2.0, 1.0) };
            assert_eq!(work.ratio(good, bad), 2.0, "{}", work.name);
        }
    }
}
