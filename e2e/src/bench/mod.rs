//! Benchmarks that compare Drover with another system in the same run.
//!
//! Absolute times on an emulated host are meaningless, so measurements are taken in pairs, and the
//! result is the distribution of their ratios (`stats`). The last line of output is JSON.
//!
//! ```text
//!   drover-lab bench migration            here: a lab host, programs pushed, output passed on
//!   └─ ssh ─ drover-lab bench --here …    there: the measurement itself
//!            ├─ drover-vmm   (gRPC on its socket)   [drover]
//!            └─ qemu-system  (QMP on its socket)    [qemu]
//! ```
//!
//! Start reading at `migration`, `migration_disk`, `disk` and `boot`. Every measured guest
//! is checked for reboots and lost data (`guest`).

mod boot;
mod costs;
mod disk;
mod drover;
mod guest;
mod import;
mod migration;
mod migration_disk;
mod native;
mod net;
mod qemu;
mod rounds;
mod scale;
mod stage;
mod stats;
mod upgrade;
mod volume;

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Map, Value};

use stage::{Contender, Guest, Stage};

use crate::image::{ensure_fio, ensure_guest_kernel};
use crate::lab::{Lab, LabOptions};
use crate::process::run;
use crate::{Error, Result, paths};

/// Directory of the programs on a lab host.
const REMOTE_LAB: &str = "/usr/local/bin/drover-lab";
const REMOTE_VMM: &str = "/usr/local/bin/drover-vmm";
const REMOTE_FIO: &str = "/usr/local/share/drover-fio.cpio";
const REMOTE_GENERIC_BOOT: &str = "/usr/local/share";
const HOST: &str = "host1";
/// Guests must stay off a host's first core. Whenever another core restores its FPU state, the
/// emulator rewrites the first core's SVM flags without a lock (`cpu_clear_ignne` in QEMU's
/// `target/i386/tcg/system/fpu_helper.c`), which hangs or corrupts a host that runs a guest there.
const GUEST_CORES: &str = "1,2";
const WITH_GUEST: &str = "Options of the benchmarks with a guest";
const RUNS_MAX: u32 = 1000;

/// Arguments of `drover-lab bench`.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    what: What,
    /// Number of measured pairs.
    #[arg(long, global = true, default_value_t = 10)]
    runs: u32,
    /// Number of unmeasured warm-up pairs.
    #[arg(long, global = true, default_value_t = 1)]
    warm_up: u32,
    /// Use the lab of that name if it is up, and leave it up.
    #[arg(long, global = true, help_heading = WITH_GUEST)]
    keep: bool,
    /// Measure on this machine, which must have KVM, in place of a lab host.
    #[arg(long, global = true, help_heading = WITH_GUEST)]
    here: bool,
    /// With --here: the VMM.
    #[arg(long, global = true, default_value = REMOTE_VMM, help_heading = WITH_GUEST)]
    vmm: PathBuf,
    /// With --here: the folder of the guest's vmlinuz and initramfs.img.
    #[arg(long, global = true, default_value = "/var/lib/drover/boot", help_heading = WITH_GUEST)]
    boot_dir: PathBuf,
    /// With --here: the archive that puts fio into a guest's initramfs.
    #[arg(long, global = true, default_value = REMOTE_FIO, help_heading = WITH_GUEST)]
    fio: PathBuf,
    /// Boot Debian's generic kernel instead of its cloud kernel, which has no e1000 driver.
    #[arg(long, global = true, conflicts_with = "here", help_heading = WITH_GUEST)]
    generic_kernel: bool,
    /// Start Drover's VMMs without their jail, to see what it costs.
    #[arg(long, global = true, help_heading = WITH_GUEST)]
    unjailed: bool,
    /// Run Drover's guest on the Xen platform. Does not apply to firmware boots.
    #[arg(long, global = true, help_heading = WITH_GUEST)]
    xen: bool,
    /// For `migration` and `disk`: run only this comparison.
    #[arg(long, global = true, conflicts_with = "xen", help_heading = WITH_GUEST)]
    compare: Option<Comparison>,
}

/// The two sides of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Comparison {
    /// Drover against QEMU.
    Qemu,
    /// A Xen guest against a virtio guest, both on Drover (`xen` in the JSON).
    Xen,
}

#[derive(Debug, Clone, Subcommand)]
enum What {
    /// Measure migration, virtio disks and the network rules on this machine's own cores, without a
    /// guest, against QEMU, fio and plain copies.
    Native(native::NativeArgs),
    /// Migrate a busy guest between two VMMs on one host, with and without a disk: total time,
    /// downtime and bytes sent.
    Migration {
        /// Use vhost-net for QEMU's network device.
        #[arg(long)]
        vhost: bool,
        /// Also ping the guest every 10 ms during the migration, and show the longest gap.
        #[arg(long)]
        probe: bool,
        /// Only one of the measurements.
        #[arg(long)]
        only: Option<Part>,
        /// QEMU's mirror sends a disk's zeros as bytes (no detect-zeroes).
        #[arg(long)]
        qemu_zeros: bool,
    },
    /// Run fio in a guest on a thin volume: IOPS, throughput and fsync latency.
    Disk {
        /// Use a zvol in a ZFS mirror, and compare only with QEMU.
        #[arg(long, conflicts_with = "compare")]
        zfs: bool,
        /// Attach the disk to an AHCI controller, and compare only with QEMU.
        #[arg(long, conflicts_with_all = ["compare", "xen"])]
        sata: bool,
        /// Empty the host's page cache before each measurement.
        #[arg(long)]
        cold: bool,
        /// Make both VMMs bypass the host's page cache.
        #[arg(long)]
        direct: bool,
        /// Make only QEMU bypass the host's page cache (cache=none).
        #[arg(long)]
        qemu_direct: bool,
        /// Run only this workload; repeatable.
        #[arg(long, value_name = "WORK", value_parser = disk::work_names())]
        only: Vec<String>,
    },
    /// Run iperf3 and ping between a guest and its host, with 1 and 2 vCPUs.
    Net {
        /// Compare the e1000 with QEMU's, instead of virtio-net.
        #[arg(long)]
        e1000: bool,
        /// Use only this number of vCPUs.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4))]
        vcpus: Option<u32>,
        /// Run only this workload; repeatable.
        #[arg(long, value_name = "WORK", value_parser = net::work_names())]
        only: Vec<String>,
    },
    /// Measure boot time and the VMM's memory overhead.
    Boot {
        /// Use only this boot method.
        #[arg(long)]
        only: Option<boot::Loader>,
    },
    /// Run three controllers with a thousand simulated agents on this machine: calls per second,
    /// the leader's memory and CPU use, and the time of a leader change.
    Scale(scale::ScaleArgs),
    /// Import a .qcow2.xz on this machine, against `xz -d` and `qemu-img convert`.
    Import {
        /// The amount of files on the disk.
        #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(16..=4096))]
        data_mib: u32,
    },
    /// Committed writes, three members each, against etcd.
    Store,
    /// Get, list and order by gRPC and by REST, on three controllers.
    Api(scale::api::ApiArgs),
}

/// The guests of the migration benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The one without a disk.
    Memory,
    /// The same, with encrypted connections.
    Encrypted,
    /// The one with a disk.
    Disk,
    /// Those that compare an in-place upgrade with a migration.
    Upgrade,
}

/// Runs a benchmark in the lab of that name, or on this machine.
///
/// # Errors
/// If a guest dies or loses data, or a step times out.
pub fn main(lab: &str, args: &BenchArgs) -> Result<ExitCode> {
    if !(1..=RUNS_MAX).contains(&args.runs) {
        return Err(Error::other(format!("--runs {}: 1 to {RUNS_MAX} are accepted", args.runs)));
    }
    println!("CPU: {}", crate::host::cpu_model());
    let measured = match args.what {
        // These benchmarks run no guests, so they need no lab host.
        What::Native(_) | What::Scale(_) | What::Store | What::Api(_) | What::Import { .. } => {
            measure(args)
        }
        _ if args.here => measure(args),
        _ => return in_lab(lab, args),
    };
    measured.map(|()| ExitCode::SUCCESS)
}

fn measure(args: &BenchArgs) -> Result<()> {
    let stage = |guest| {
        let mut stage = Stage::build(&args.vmm, &args.boot_dir, guest)?;
        stage.is_jailed = !args.unjailed;
        stage.is_xen = args.xen;
        Ok::<_, Error>(stage)
    };
    let (runs, warm_up) = (args.runs, args.warm_up);
    let with_qemu = args.compare != Some(Comparison::Xen);
    let with_xen = args.compare != Some(Comparison::Qemu) && !args.xen;
    match &args.what {
        &What::Migration { vhost, probe, only, qemu_zeros } => {
            let mut line = Map::from_iter([("bench".to_owned(), "migration".into())]);
            let compare = |pair, is_encrypted| {
                let options = migration::Options { pair, vhost, probe };
                let stage = stage(Guest { is_encrypted, ..Guest::small() })?;
                migration::measure(&stage, runs, warm_up, options)
            };
            let runs_part = |part| only.is_none_or(|only| only == part);
            if with_qemu && runs_part(Part::Memory) {
                line.append(&mut compare([Contender::Drover, Contender::Qemu], false)?);
            }
            if with_qemu && runs_part(Part::Encrypted) {
                // A jailed VMM cannot load the first module. A normal host's udev loads the second,
                // without which the kernel's AES is several times slower.
                run(Command::new("modprobe").args(["--all", "tls", "aesni_intel"]))?;
                line.insert(
                    "encrypted".into(),
                    compare([Contender::Drover, Contender::Qemu], true)?.into(),
                );
            }
            if with_xen && runs_part(Part::Memory) {
                line.insert(
                    "xen".to_owned(),
                    compare([Contender::Xen, Contender::Drover], false)?.into(),
                );
            }
            if args.compare.is_none() && runs_part(Part::Upgrade) {
                line.insert("upgrade".to_owned(), upgrade::measure(stage, runs, warm_up)?.into());
            }
            if with_qemu && runs_part(Part::Disk) {
                let stage = stage(migration_disk::guest(qemu_zeros))?;
                line.append(&mut migration_disk::measure(&stage, runs, warm_up)?);
            }
            println!("{}", Value::from(line));
            Ok(())
        }
        What::Net { e1000, vcpus, only } => {
            let mut line = Map::from_iter([("bench".to_owned(), "net".into())]);
            for vcpus in vcpus.map_or(1..=2, |count| count..=count) {
                let stage = stage(Guest { has_e1000: *e1000, ..net::guest(&args.fio, vcpus) })?;
                let figures = net::measure(&stage, &args.fio, [warm_up, runs], only)?;
                line.insert(format!("vcpus_{vcpus}"), figures.into());
            }
            println!("{}", Value::from(line));
            Ok(())
        }
        What::Disk { zfs, sata, cold, direct, qemu_direct, only } => {
            let compare = |pair| {
                let options = disk::Options {
                    is_cold: *cold,
                    is_zfs: *zfs,
                    is_sata: *sata,
                    is_direct: *direct,
                    is_qemu_direct: *direct || *qemu_direct,
                    pair,
                    only: only.clone(),
                };
                disk::measure(&stage(disk::guest(&args.fio, &options)?)?, runs, warm_up, &options)
            };
            let mut line = match with_qemu {
                true => compare([Contender::Drover, Contender::Qemu])?,
                false => serde_json::json!({ "bench": "disk" }),
            };
            if with_xen && !zfs && !sata {
                line["xen"] = compare([Contender::Xen, Contender::Drover])?;
            }
            println!("{line}");
            Ok(())
        }
        What::Native(args) => native::measure(args, [warm_up, runs]),
        What::Scale(args) => scale::measure(args),
        What::Api(args) => scale::api::measure(args, runs, warm_up),
        What::Import { data_mib } => {
            println!("{}", Value::from(import::measure(*data_mib, [warm_up, runs])?));
            Ok(())
        }
        What::Store => scale::store::measure(runs, warm_up),
        What::Boot { only } => {
            let mut line = Map::from_iter([("bench".to_owned(), "boot".into())]);
            for loader in boot::Loader::value_variants() {
                if only.is_some_and(|only| only != *loader) {
                    continue;
                }
                let mut figures = boot::measure(&stage(boot::guest(*loader))?, runs, warm_up)?;
                match loader.name() {
                    None => line.append(&mut figures),
                    Some(name) => drop(line.insert(name.to_owned(), figures.into())),
                }
            }
            println!("{}", Value::from(line));
            Ok(())
        }
    }
}

/// The CPU time that a process has used, including that of its ended threads.
fn cpu_time(pid: u32) -> Result<Duration> {
    let stat = procfs::process::Process::new(pid.cast_signed()).and_then(|it| it.stat());
    let stat = stat.map_err(|error| Error::other(error.to_string()))?;
    Ok(Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()))
}

fn in_lab(name: &str, args: &BenchArgs) -> Result<ExitCode> {
    let vmm = paths::program("drover-vmm");
    if !vmm.exists() {
        return Err(Error::other(format!("{} is not built", vmm.display())));
    }
    let (lab, mine) = match Lab::open(name) {
        Ok(lab) if args.keep => (lab, false),
        _ => {
            // One core for the guest, one for the VMM's other threads, and the unused first one.
            let options =
                LabOptions { name: name.to_owned(), hosts: 1, vcpus: 3, ..Default::default() };
            (Lab::up(&options, |line| println!("{line}"))?, !args.keep)
        }
    };
    let result = on_host(&lab, args);
    if mine {
        lab.down()?;
    }
    result
}

fn on_host(lab: &Lab, args: &BenchArgs) -> Result<ExitCode> {
    let ssh = lab.ssh(HOST)?;
    for (name, to) in [("drover-lab", REMOTE_LAB), ("drover-vmm", REMOTE_VMM)] {
        let stripped = paths::run_dir(lab.name()).join(name);
        run(Command::new("strip")
            .arg("--strip-debug")
            .arg("-o")
            .arg(&stripped)
            .arg(paths::program(name)))?;
        ssh.push(&stripped, to)?;
    }
    if matches!(args.what, What::Disk { .. } | What::Net { .. }) {
        ssh.push(&ensure_fio()?, REMOTE_FIO)?;
    }
    if matches!(args.what, What::Disk { zfs: true, .. }) {
        crate::zfs::create(lab, &[HOST])?;
    }
    if matches!(args.what, What::Net { .. }) {
        ssh.push(&ensure_fio()?.with_extension("tar"), &REMOTE_FIO.replace(".cpio", ".tar"))?;
    }
    if matches!(args.what, What::Boot { only } if only != Some(boot::Loader::Vmm)) {
        boot::push_media(lab, HOST)?;
    }
    let mut words =
        ["taskset", "--cpu-list", GUEST_CORES, REMOTE_LAB, "bench"].map(String::from).to_vec();
    words.extend(args.words());
    words.push("--here".to_owned());
    if args.generic_kernel {
        let (kernel, content) = ensure_guest_kernel("generic")?;
        let initramfs = paths::run_dir(lab.name()).join("generic-initramfs.img");
        std::fs::write(&initramfs, content).map_err(Error::io("cannot write", &initramfs))?;
        ssh.push(&kernel, &format!("{REMOTE_GENERIC_BOOT}/vmlinuz"))?;
        ssh.push(&initramfs, &format!("{REMOTE_GENERIC_BOOT}/initramfs.img"))?;
        words.push(format!("--boot-dir={REMOTE_GENERIC_BOOT}"));
    }
    let status = ssh
        .command(&words)?
        .stdin(Stdio::null())
        .status()
        .map_err(|e| Error::other(format!("cannot run ssh: {e}")))?;
    // This status is ssh's own, and it may have printed nothing.
    if status.code() == Some(255) {
        let logs = paths::cache_dir().join("logs/bench");
        lab.save_logs(&logs)?;
        return Err(Error::other(format!("{HOST} has stopped responding: see {}", logs.display())));
    }
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl BenchArgs {
    /// Converts the options back to command-line arguments.
    fn words(&self) -> Vec<String> {
        let mut flags = Vec::new();
        let mut flag = |name: &str, is_set: bool| flags.extend(is_set.then(|| name.to_owned()));
        let mut words = Vec::new();
        match &self.what {
            &What::Migration { vhost, probe, only, qemu_zeros } => {
                words.push("migration".to_owned());
                flag("--vhost", vhost);
                flag("--probe", probe);
                flag("--only=memory", only == Some(Part::Memory));
                flag("--only=encrypted", only == Some(Part::Encrypted));
                flag("--only=disk", only == Some(Part::Disk));
                flag("--only=upgrade", only == Some(Part::Upgrade));
                flag("--qemu-zeros", qemu_zeros);
            }
            What::Net { e1000, vcpus, only } => {
                words.push("net".to_owned());
                flag("--e1000", *e1000);
                words.extend(vcpus.map(|count| format!("--vcpus={count}")));
                words.extend(only.iter().map(|work| format!("--only={work}")));
            }
            What::Disk { zfs, sata, cold, direct, qemu_direct, only } => {
                words.push("disk".to_owned());
                flag("--direct", *direct);
                flag("--zfs", *zfs);
                flag("--sata", *sata);
                flag("--cold", *cold);
                flag("--qemu-direct", *qemu_direct);
                only.iter().for_each(|work| flag(&format!("--only={work}"), true));
            }
            What::Native(_) | What::Scale(_) | What::Store | What::Api(_) | What::Import { .. } => {
            }
            What::Boot { only } => {
                words.push("boot".to_owned());
                let only = only.and_then(|only| only.to_possible_value());
                only.iter().for_each(|only| flag(&format!("--only={}", only.get_name()), true));
            }
        }
        words.append(&mut flags);
        words.extend(self.unjailed.then(|| "--unjailed".to_owned()));
        words.extend(self.xen.then(|| "--xen".to_owned()));
        let compare = self.compare.and_then(|compare| compare.to_possible_value());
        words.extend(compare.map(|compare| format!("--compare={}", compare.get_name())));
        words.push(format!("--runs={}", self.runs));
        words.push(format!("--warm-up={}", self.warm_up));
        words
    }
}
