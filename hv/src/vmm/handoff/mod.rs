//! Hands a running guest to a new VMM process on the same host, to upgrade the VMM or to give the
//! guest more hardware. The successor inherits the open memory file, volumes, taps and API sockets,
//! so only the device state is copied. `docs/migration-format.md` specifies the messages.
//!
//! ```text
//! predecessor                                successor
//!   ── OFFER: descriptors, trial state ──►   builds its machine, restores the trial state
//!   ◄──────────────────────── PREPARED ──
//! pauses the guest
//!   ── STATE ────────────────────────────►   restores it
//!   ◄─────────────────────────── READY ──
//!   ── COMMIT ───────────────────────────►   resumes the guest
//!   ◄───────────────────────── RUNNING ──
//! exits
//! ```
//!
//! Before COMMIT, any failure or timeout resumes the guest in the predecessor. After COMMIT it does
//! so only on a FAILED message, because the guest may have changed the shared memory (I1).
//!
//! The agent starts the successor and connects the two, but they finish without it (I4). The
//! predecessor may be compromised, so the successor takes its configuration from the agent, and
//! enters its jail before it reads anything.
//!
//! Hardware is added by a handoff because a jailed VMM cannot open taps, and so that devices can
//! rely on a fixed memory map.

mod channel;
mod predecessor;
mod successor;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use crate::memory::GuestMemory;
pub use successor::Offer;

/// The version of the messages. A successor must accept those of all earlier releases.
const PROTOCOL: u32 = 1;

/// Any failure. It is only ever reported as text.
type HandoffError = Box<dyn std::error::Error + Send + Sync>;

/// The host's monotonic clock, which unlike an `Instant` can be sent to another process.
fn monotonic_time() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

/// The address and length of each region.
fn regions(memory: &GuestMemory) -> Vec<(u64, u64)> {
    memory.iter().map(|region| (region.start_addr().0, region.len())).collect()
}
