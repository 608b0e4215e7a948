//! Measures the data paths on this machine's own cores, beside a peer and the physical limit.
//!
//! Drover's side is the production code in two example programs, `bench_vmm` of the hypervisor and
//! `bench_network` of the agent. Each run of a program is one sample. This module alternates between
//! the contenders, and reports the ratios.

mod disk;
mod gigabit;
mod link;
mod migration;
mod mixed_disk;
mod network;
mod qemu;
mod threads;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::stats::{Spread, heading, rounded, row};
use crate::process::run;
use crate::{Error, Result, paths};

/// The agent changes this from `never` to `advise`, and so does the benchmark while it runs.
const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// Arguments of `drover-lab bench native`.
#[derive(Debug, Clone, Args)]
pub(super) struct NativeArgs {
    /// Run only these parts, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Part>,
    /// Compare routed, nat and connect with the bench_network in this folder instead.
    #[arg(long, value_name = "FOLDER")]
    against: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Migrate 4 GiB of memory, against QEMU and a plain TCP copy.
    Memory,
    /// Migrate 400 MiB of data in a small and in the largest guest, and on the largest disk.
    Sparse,
    /// Migrate a 4 GiB disk, against QEMU's mirror and a local copy.
    Mirror,
    /// Migrate a guest with a mixed disk over 1 Gbit/s and back, against QEMU.
    Moves,
    /// Break such a migration at 80 %, and repeat it.
    Broken,
    /// Run a customer's TCP stream beside a migration.
    Share,
    /// Migrate a guest that writes like a database, against QEMU's auto-converge.
    Database,
    /// Send requests to a virtio disk, against fio, and to virtio-scsi, against virtio-blk.
    Disk,
    /// Read a virtio disk beside four slow flushes.
    Flushes,
    /// Send requests to a virtio disk without io_uring, against one with it.
    Threads,
    /// Send TCP through the routed rules, against the bridged ones.
    Routed,
    /// Send TCP through NAT, against the routed rules.
    Nat,
    /// Connect one more domain beside 1,000, against 10.
    Connect,
}

/// The figures of one run, by name.
type Sample = BTreeMap<String, f64>;
/// A name, and a way to take a sample.
type Contender<'a> = (&'a str, &'a dyn Fn() -> Result<Sample>);

/// One run of the benchmark. Dropping it undoes its changes to the machine.
struct Bench {
    dir: PathBuf,
    has_enabled_huge_pages: bool,
    warm_up: u32,
    runs: u32,
    line: Value,
}

pub(super) fn measure(args: &NativeArgs, [warm_up, runs]: [u32; 2]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::other("the native benchmarks need root, for namespaces and huge pages"));
    }
    let dir = paths::disk_dir("native");
    fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
    let has_enabled_huge_pages = fs::read_to_string(HUGE_PAGES)
        .is_ok_and(|it| it.contains("[never]"))
        && fs::write(HUGE_PAGES, "advise").is_ok();
    let line = json!({ "bench": "native", "runs": runs });
    let mut bench = Bench { dir, has_enabled_huge_pages, warm_up, runs, line };
    for part in Part::value_variants() {
        match part {
            _ if !args.only.is_empty() && !args.only.contains(part) => {}
            _ if let Some(other) = &args.against => network::against(&mut bench, *part, other)?,
            Part::Memory => migration::memory(&mut bench)?,
            Part::Sparse => migration::sparse(&mut bench)?,
            Part::Mirror => migration::mirror(&mut bench)?,
            Part::Moves => gigabit::moves(&mut bench)?,
            Part::Broken => gigabit::broken(&mut bench)?,
            Part::Share => gigabit::share(&mut bench)?,
            Part::Database => gigabit::database(&mut bench)?,
            Part::Disk => disk::throughput(&mut bench)?,
            Part::Flushes => disk::flushes(&mut bench)?,
            Part::Threads => threads::throughput(&mut bench)?,
            Part::Routed => network::routed(&mut bench)?,
            Part::Nat => network::nat(&mut bench)?,
            Part::Connect => network::connect(&mut bench)?,
        }
    }
    println!("{}", bench.line);
    Ok(())
}

impl Bench {
    /// Takes samples in rounds, each of which another contender begins, and prints all figures.
    fn alternate<const N: usize>(
        &self,
        title: &str,
        contenders: [Contender<'_>; N],
    ) -> Result<Vec<[Sample; N]>> {
        alternate(title, [self.warm_up, self.runs], contenders)
    }

    /// Like [`alternate`](Self::alternate), for slow samples: no warm-up, and half of the rounds.
    fn alternate_slow<const N: usize>(
        &self,
        title: &str,
        contenders: [Contender<'_>; N],
    ) -> Result<Vec<[Sample; N]>> {
        alternate(title, [0, self.runs.div_ceil(2)], contenders)
    }

    /// Prints a derived figure, and adds it to the JSON as `key` and `key_p50`.
    fn record(&mut self, key: &str, label: &str, values: impl IntoIterator<Item = f64>) {
        let spread = Spread::of(values);
        println!("{}", row(label, &spread));
        self.line[key] = spread.json();
        self.line[format!("{key}_p50")] = rounded(spread.p50).into();
    }

    /// Runs a program in the benchmark's directory, and returns its output.
    fn run(&self, program: impl AsRef<std::ffi::OsStr>, arguments: &str) -> Result<String> {
        run(Command::new("timeout")
            .args(["--foreground", "600"])
            .arg(program)
            .args(arguments.split_whitespace())
            .current_dir(&self.dir))
    }

    /// Takes a sample with one of the example programs.
    fn sample(&self, example: &str, arguments: &str) -> Result<Sample> {
        self.sample_in("env", example, arguments)
    }

    /// Like [`sample`](Self::sample), under a command such as `ip netns exec NAME`.
    fn sample_in(&self, wrapper: &str, example: &str, arguments: &str) -> Result<Sample> {
        self.sample_of(wrapper, &paths::example(example), arguments)
    }

    fn sample_of(&self, wrapper: &str, program: &Path, arguments: &str) -> Result<Sample> {
        let program = program
            .canonicalize()
            .map_err(Error::io("`make bench-native` has not built", program))?;
        let output = self.run("env", &format!("{wrapper} {} {arguments}", program.display()))?;
        serde_json::from_str(&output).map_err(|error| Error::other(format!("{output}: {error}")))
    }

    /// Writes a file of random data, which is not in the page cache afterwards.
    fn write_file(&self, name: &str, mib: u64) -> Result<()> {
        let flags = "bs=1M iflag=fullblock oflag=direct conv=fsync";
        self.run("dd", &format!("if=/dev/urandom of={name} count={mib} {flags}")).map(drop)
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
        if self.has_enabled_huge_pages {
            let _ = fs::write(HUGE_PAGES, "never");
        }
    }
}

fn alternate<const N: usize>(
    title: &str,
    [warm_up, runs]: [u32; 2],
    contenders: [Contender<'_>; N],
) -> Result<Vec<[Sample; N]>> {
    println!("\n{title}\n{}", heading());
    let mut rounds = Vec::new();
    for round in 0..(warm_up + runs) as usize {
        let mut samples = [const { Sample::new() }; N];
        for index in (round..round + N).map(|turn| turn % N) {
            samples[index] = contenders[index].1()?;
        }
        rounds.extend((round >= warm_up as usize).then_some(samples));
    }
    for (index, (name, _)) in contenders.iter().enumerate() {
        for figure in rounds[0][index].keys() {
            let spread = Spread::of(rounds.iter().map(|round| round[index][figure]));
            println!("{}", row(&format!("{name} {figure}"), &spread));
        }
    }
    Ok(rounds)
}

/// For each round, one contender's figure divided by another's.
fn ratios<const N: usize>(
    rounds: &[[Sample; N]],
    figure: &str,
    [one, other]: [usize; 2],
) -> Vec<f64> {
    rounds.iter().map(|round| round[one][figure] / round[other][figure]).collect()
}

fn sample<const N: usize>(figures: [(&str, f64); N]) -> Sample {
    figures.map(|(name, value)| (name.to_owned(), value)).into()
}

fn random_bytes(count: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    File::open("/dev/urandom")?.read_exact(&mut bytes).map(|()| bytes)
}
