//! The hypervisor's part of `make bench-native`. It runs the VMM's own code without KVM, with a thread
//! in place of the guest, takes one measurement, and prints it as JSON. `stalls` is a test on the same driver.

#![allow(clippy::unwrap_used, reason = "a failed measurement ends with a panic")]

mod budget;
mod disk;
mod driver;
mod guest;
mod migration;
mod stalls;
mod threads;

use std::time::{Duration, Instant};

use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

#[derive(Parser)]
enum Measurement {
    /// Migrate a guest to a second process.
    Migrate(migration::Options),
    /// Copy the same memory over TCP, without a protocol or a guest.
    Copy(migration::Options),
    /// Use and free as much memory as a destination needs.
    Warm(migration::Options),
    /// Send requests to a virtio disk.
    Disk(disk::Options),
    /// Time cached reads of a virtio disk, alone and beside four flushes.
    Flushes { file: std::path::PathBuf },
    /// Send requests to a virtio disk without io_uring.
    Threads(disk::Options),
    /// Search a virtio disk for lost notifications and interrupts.
    Stalls(stalls::Options),
}

fn main() {
    let result = match Measurement::parse() {
        Measurement::Migrate(options) if options.receive => migration::receive(&options),
        Measurement::Migrate(options) => migration::send(&options),
        Measurement::Copy(options) => migration::plain_copy(&options),
        Measurement::Warm(options) => {
            options.warm_free_pages();
            serde_json::json!({})
        }
        Measurement::Disk(options) => disk::throughput(&options),
        Measurement::Flushes { file } => disk::beside_flushes(&file),
        Measurement::Threads(options) => threads::throughput(&options),
        Measurement::Stalls(options) => stalls::search(&options),
    };
    println!("{result}");
}

/// Runs `work`, and also returns its seconds and the CPU seconds of the process.
fn timed<T>(work: impl FnOnce() -> T) -> (T, f64, f64) {
    let cpu = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let (used, began) = (cpu(), Instant::now());
    (work(), began.elapsed().as_secs_f64(), (cpu() - used).as_secs_f64())
}

/// The times that this process's threads have slept so far, and the peak of its own memory in MiB.
fn wake_ups_and_memory() -> (u64, u64) {
    // SAFETY: zeros are valid for the structure, which the call fills.
    let usage = unsafe {
        let mut usage = std::mem::zeroed::<libc::rusage>();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    (usage.ru_nvcsw as u64, usage.ru_maxrss as u64 >> 10)
}
