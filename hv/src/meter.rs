//! Resource usage counters of the guest, for billing.
//!
//! Reboots and hot-plug replace the machine and its devices, so the counters belong to the process.
//! They only increase. They start at zero after a migration, but continue after a handoff.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use drover_proto::v1::Consumed;
use parking_lot::Mutex;

/// Network bytes received by the guest.
pub(crate) static NET_IN: ByteCounter = ByteCounter(AtomicU64::new(0));
/// Network bytes sent by the guest.
pub(crate) static NET_OUT: ByteCounter = ByteCounter(AtomicU64::new(0));
/// Bytes written to disk by the guest.
pub(crate) static DISK_WRITTEN: ByteCounter = ByteCounter(AtomicU64::new(0));
/// Bytes read from disk by the guest. They are not billed, and start at zero after a handoff.
pub(crate) static DISK_READ: ByteCounter = ByteCounter(AtomicU64::new(0));

/// Total run time up to the last pause, and the time of the last resume.
static RUNNING: Mutex<(Duration, Option<Instant>)> = Mutex::new((Duration::ZERO, None));
static STARTED: LazyLock<Duration> = LazyLock::new(|| UNIX_EPOCH.elapsed().unwrap_or_default());

/// The final counters of the process that handed the guest to this one.
pub(crate) static INHERITED: OnceLock<Consumed> = OnceLock::new();

/// Aligned to a cache line, to avoid false sharing between threads.
#[repr(align(64))]
pub(crate) struct ByteCounter(AtomicU64);

impl ByteCounter {
    pub(crate) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Records that the guest has started or stopped running.
pub(crate) fn set_running(runs: bool) {
    let (before, since) = &mut *RUNNING.lock();
    *before += since.map_or(Duration::ZERO, |since| since.elapsed());
    *since = runs.then(Instant::now);
}

/// The time of the first read of the counters, in microseconds since the Unix epoch. It
/// distinguishes them from another process's counters.
pub(crate) fn started_us() -> u64 {
    STARTED.as_micros() as u64
}

/// The counters of a guest of this size.
pub(crate) fn read(vcpus: u32, memory_bytes: u64) -> Consumed {
    let (before, since) = *RUNNING.lock();
    let running_ms =
        (before + since.map_or(Duration::ZERO, |since| since.elapsed())).as_millis() as u64;
    let mut cpu = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one timespec, or nothing.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut cpu) };
    Consumed {
        running_ms,
        vcpu_ms: running_ms.saturating_mul(vcpus.into()),
        memory_mib_ms: running_ms.saturating_mul(memory_bytes >> 20),
        cpu_ms: (cpu.tv_sec * 1000 + cpu.tv_nsec / 1_000_000) as u64,
        disk_written_bytes: DISK_WRITTEN.get(),
        net_in_bytes: NET_IN.get(),
        net_out_bytes: NET_OUT.get(),
        ..Consumed::default()
    }
    .zip(INHERITED.get().copied().unwrap_or_default(), u64::saturating_add)
}
