//! Measures boot time and the VMM's memory overhead.
//!
//! Boot time runs from starting the VMM until init's first line on the serial console. Both VMMs
//! get the same kernel, initramfs, command line and firmware.
//!
//! Memory overhead is the sum of `Private_Dirty` in `/proc/PID/smaps` once the guest serves HTTP,
//! excluding guest RAM (the mapping of exactly that size). Shared program text and kernel memory
//! are not counted.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Instant;

use clap::ValueEnum;
use serde_json::{Map, Value, json};

use super::stage::{Contender, Firmware, Guest, Stage, command_line};
use super::stats::{Spread, heading, rounded, row};
use super::{guest, qemu};
use crate::child::ChildProcess;
use crate::image::{RootImage, make_medium};
use crate::vmm::{self, Vmm};
use crate::{Error, Lab, Result, paths};

/// The prefix of init's console lines.
const INIT_PREFIX: &str = "drover-guest: ";
const CONSOLE_BYTES_MAX: usize = 1 << 20;
const BOOT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

/// The measurements of one boot.
struct Booted {
    time_ms: f64,
    memory_kib: f64,
    /// The guest's uptime at init's first line. The remaining boot time is attributed to the VMM.
    guest_uptime_ms: f64,
}

/// The boot method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Loader {
    /// Direct kernel boot.
    Vmm,
    /// BIOS, with GRUB on a boot disk.
    Bios,
    /// UEFI, with GRUB on a boot disk.
    Uefi,
}

impl Loader {
    /// The key of the results in the JSON summary. Direct boot results are at the top level.
    pub(super) fn name(self) -> Option<&'static str> {
        match self {
            Self::Vmm => None,
            Self::Bios => Some("bios"),
            Self::Uefi => Some("uefi"),
        }
    }
}

/// UEFI needs more memory than the small guest has.
const MEMORY_WITH_FIRMWARE_MIB: u64 = 256;

pub(super) fn guest(loader: Loader) -> Guest {
    let firmware = match loader {
        Loader::Vmm => return Guest::small(),
        Loader::Bios => Firmware::Bios,
        Loader::Uefi => Firmware::Uefi,
    };
    let memory_mib = MEMORY_WITH_FIRMWARE_MIB;
    Guest { firmware: Some(firmware), memory_mib, ..Guest::small() }
}

/// Copies each VMM's boot disk to the host.
pub(super) fn push_media(lab: &Lab, host: &str) -> Result<()> {
    let (kernel, disks) = (RootImage::ensure()?.kernel(), paths::disk_dir(lab.name()));
    for contender in [Contender::Drover, Contender::Qemu] {
        let words = command_line(contender, &Guest::small().words);
        let medium = make_medium(&kernel, &disks.join("initramfs.img"), &words, &disks)?;
        lab.ssh(host)?.push(&medium, &contender.medium())?;
    }
    Ok(())
}

/// Runs the benchmark, prints the results, and returns them for the JSON summary.
pub(super) fn measure(stage: &Stage, runs: u32, warm_up: u32) -> Result<Map<String, Value>> {
    let (machine, loads) = match stage.guest.firmware {
        None => (qemu::MICROVM, "the VMM loads its kernel"),
        Some(Firmware::Bios) => (qemu::PC, "SeaBIOS and GRUB load its kernel"),
        Some(Firmware::Uefi) => (qemu::PC, "OVMF and GRUB load its kernel"),
    };
    let memory_mib = stage.guest.memory_mib;
    println!("guest: {memory_mib} MiB, 1 vCPU, virtio-net and virtio-rng over PCI; {loads}");
    println!("qemu: {}, -machine {machine}", qemu::version()?);
    let mut pairs = Vec::new();
    for run in 1..=warm_up + runs {
        let pair = [boot_drover(stage)?, boot_qemu(stage, machine)?];
        let counted = run > warm_up;
        let label = if counted { format!("{}", run - warm_up) } else { "warm-up".to_owned() };
        for (contender, booted) in [Contender::Drover, Contender::Qemu].into_iter().zip(&pair) {
            println!(
                "{label:>7} {:<7} init after {:>8.1} ms ({:.0} ms before the guest's clock began)  \
                 memory {:>8.0} KiB",
                contender.name(),
                booted.time_ms,
                booted.time_ms - booted.guest_uptime_ms,
                booted.memory_kib
            );
        }
        if counted {
            pairs.push(pair);
        }
    }
    Ok(summary(&pairs))
}

fn boot_drover(stage: &Stage) -> Result<Booted> {
    let runtime = vmm::runtime()?;
    let start = Instant::now();
    let mut vmm = runtime.block_on(Vmm::start(stage, Contender::Drover, 0, 1, false))?;
    let mut printed = Console::default();
    let reading = async {
        let mut console = vmm.console().await?;
        while !printed.has_init_line() {
            let output = console
                .message()
                .await
                .map_err(|e| Error::other(format!("drover-vmm's console: {e}")))?
                .ok_or_else(|| Error::other(format!("the console ended: {printed}")))?;
            printed.append(&output.data)?;
        }
        Ok(start.elapsed())
    };
    let time = runtime.block_on(async { tokio::time::timeout(BOOT_TIMEOUT, reading).await });
    let time = time.map_err(|_| Error::other(format!("the guest does not boot: {printed}")))??;
    guest::page(Contender::Drover.address())?;
    let memory_kib = private_kib(vmm.process.pid(), stage)?;
    let guest_uptime_ms = printed.uptime_ms();
    runtime.block_on(vmm.quit())?;
    Ok(Booted { time_ms: time.as_secs_f64() * 1000.0, memory_kib, guest_uptime_ms })
}

fn boot_qemu(stage: &Stage, machine: &str) -> Result<Booted> {
    let mut command = qemu::command(stage, machine, 0, false, "stdio");
    command.stdout(Stdio::piped());
    let start = Instant::now();
    let mut process = ChildProcess::start(command, &stage.path("qemu.log"))?;
    let mut output = process.stdout()?;
    let mut printed = Console::default();
    let mut chunk = [0; 4096];
    while !printed.has_init_line() {
        let read = output.read(&mut chunk).map_err(Error::io("cannot read", "QEMU's output"))?;
        if read == 0 {
            process.still_runs()?;
            return Err(Error::other(format!("QEMU's console ended: {printed}")));
        }
        printed.append(&chunk[..read])?;
    }
    let time_ms = start.elapsed().as_secs_f64() * 1000.0;
    guest::page(Contender::Qemu.address())?;
    let memory_kib = private_kib(process.pid(), stage)?;
    Ok(Booted { time_ms, memory_kib, guest_uptime_ms: printed.uptime_ms() })
}

/// Serial console output received so far.
#[derive(Default)]
struct Console(Vec<u8>);

impl Console {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.0.extend_from_slice(bytes);
        if self.0.len() > CONSOLE_BYTES_MAX {
            return Err(Error::other("the guest's console says too much"));
        }
        Ok(())
    }

    /// Whether a complete line from init has arrived.
    fn has_init_line(&self) -> bool {
        let text = String::from_utf8_lossy(&self.0);
        text.find(INIT_PREFIX).is_some_and(|at| text[at..].contains('\n'))
    }

    fn uptime_ms(&self) -> f64 {
        let text = String::from_utf8_lossy(&self.0);
        let word = text.split_whitespace().find_map(|w| w.strip_prefix("uptime="));
        word.and_then(|w| w.parse::<f64>().ok()).map_or(f64::NAN, |seconds| seconds * 1000.0)
    }
}

impl std::fmt::Display for Console {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

/// A process's private memory, excluding guest RAM. See the module documentation.
fn private_kib(pid: u32, stage: &Stage) -> Result<f64> {
    let path = format!("/proc/{pid}/smaps");
    let text = std::fs::read_to_string(&path).map_err(Error::io("cannot read", &path))?;
    let (kib, guests) = private_dirty_kib(&text, stage.guest.memory_mib * 1024);
    if guests == 0 {
        return Err(Error::other(format!("{path}: no mapping has the size of the guest's memory")));
    }
    Ok(kib as f64)
}

/// KiB of private dirty memory outside of mappings of the guest's size, and how many of these
/// there are.
fn private_dirty_kib(smaps: &str, guest_kib: u64) -> (u64, usize) {
    let (mut sum, mut guests, mut is_guest) = (0, 0, false);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        let (key, value) = (words.next(), words.next().and_then(|v| v.parse::<u64>().ok()));
        match (key, value) {
            (Some("Size:"), Some(size)) => {
                is_guest = size == guest_kib;
                guests += usize::from(is_guest);
            }
            (Some("Private_Dirty:"), Some(dirty)) if !is_guest => sum += dirty,
            _ => {}
        }
    }
    (sum, guests)
}

fn summary(pairs: &[[Booted; 2]]) -> Map<String, Value> {
    let of = |contender: usize, what: fn(&Booted) -> f64| {
        Spread::of(pairs.iter().map(|p| what(&p[contender])))
    };
    let ratio =
        |what: fn(&Booted) -> f64| Spread::of(pairs.iter().map(|p| what(&p[0]) / what(&p[1])));
    let (time, memory) = (|b: &Booted| b.time_ms, |b: &Booted| b.memory_kib);
    println!("{}", heading());
    println!("{}", row("drover to init (ms)", &of(0, time)));
    println!("{}", row("qemu   to init (ms)", &of(1, time)));
    println!("{}", row("drover memory (KiB)", &of(0, memory)));
    println!("{}", row("qemu   memory (KiB)", &of(1, memory)));
    println!("{}", row("time, drover / qemu", &ratio(time)));
    println!("{}", row("memory, drover / qemu", &ratio(memory)));
    let figures = json!({
        "runs": pairs.len(),
        "time_ratio_p50": rounded(ratio(time).p50),
        "memory_ratio": rounded(ratio(memory).p50),
        "time_ratio": ratio(time).json(),
        "memory_ratio_spread": ratio(memory).json(),
        "drover_ms_p50": rounded(of(0, time).p50),
        "qemu_ms_p50": rounded(of(1, time).p50),
        "drover_memory_kib_p50": rounded(of(0, memory).p50),
        "qemu_memory_kib_p50": rounded(of(1, memory).p50),
    });
    figures.as_object().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The guest's memory is left out by its size, whichever process maps it; everything else counts.
    #[test]
    fn the_guests_memory_is_left_out() {
        let smaps = "1-2 r--p 0 fe:00 6 /usr/bin/x\nSize: 12 kB\nPrivate_Dirty: 3 kB\n\
                     2-3 rw-s 0 00:01 9 /memfd:ram\nSize: 131072 kB\nPrivate_Dirty: 6144 kB\n\
                     3-4 rw-p 0 00:00 0 [heap]\nSize: 40 kB\nPrivate_Dirty: 40 kB\n";
        assert_eq!(private_dirty_kib(smaps, 131_072), (43, 1));
    }

    /// A line may arrive in several chunks.
    #[test]
    fn init_is_detected_after_a_complete_line() {
        let mut console = Console::default();
        console.append(b"drover-guest: ready uptime=7.5").unwrap();
        assert!(!console.has_init_line());
        console.append(b"0 boot_id=x\r\n").unwrap();
        assert!(console.has_init_line());
        assert_eq!(console.uptime_ms(), 7500.0);
    }
}
