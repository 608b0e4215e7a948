//! The guest's clocks, and how they continue when the guest moves to another host or is restored
//! from a file.
//!
//! # The clocks of a guest
//!
//! - **kvmclock** counts nanoseconds since KVM created the machine. A guest that resets itself gets
//!   a new machine, so kvmclock is also the time since the guest's last reset, on whichever hosts
//!   it ran ([`UptimeClock`]).
//! - The **TSC** counts cycles. Guests without kvmclock use it, and Linux compares the two.
//! - The **wall clock**. Linux reads the host's wall clock when it boots and when it wakes from its
//!   own suspend (`MSR_KVM_WALL_CLOCK`), and from then on adds the time that kvmclock counts. So a
//!   guest that booted on a host with a wrong clock stays wrong by the same amount, on every host,
//!   until its own time synchronisation (NTP) corrects it. A VMM cannot correct it later.
//!
//! kvmclock and TSC are part of the state. The VMM that restores the guest decides from which
//! moment on they count again, and never sets them back.
//!
//! # Live migration: measured on the destination's monotonic clock
//!
//! ```text
//! source                                      destination
//! stop vCPUs and devices
//!   ───────────────── PAUSED ──────────────►  paused_at = its monotonic clock
//! read kvmclock and TSC
//!   ───────────────── STATE ───────────────►  TSC      = saved + (now - paused_at) × rate
//!                       …
//!                                             resume the guest:
//!                                             kvmclock = saved + (now - paused_at)
//! ```
//!
//! The wall clocks of the two hosts are not compared, and may differ by hours. With each migration
//! the guest's clocks fall behind by the time that PAUSED takes to arrive: it has 12 bytes, and
//! nothing else is in transit on its connection, so this is half a round trip.
//!
//! VMMs of version 0.1.0 use the same protocol, but measure the downtime differently:
//!
//! - As a source, such a VMM reads kvmclock after it has saved all vCPUs. The guest's clocks get
//!   ahead by the time that this takes, some milliseconds.
//! - As a destination, such a VMM sets kvmclock forward by the difference of the hosts' wall clocks
//!   if that is between 0 and 10 s. To prevent this, the state contains no wall clock time. The
//!   guest's clocks fall behind by the pause.
//!
//! # Saved guests: the clocks stop
//!
//! A guest that is restored from a file resumes with kvmclock and TSC unchanged, however long it
//! was stopped, like CLOCK_MONOTONIC across a suspend. Advancing them would expire every timer in
//! the guest at once, and systemd would kill services for missing their watchdog deadline. It would
//! also add the skew between two hosts' wall clocks, which cannot be distinguished from elapsed
//! time. QEMU behaves the same way, as does Firecracker by default.
//!
//! The guest's wall clock is therefore behind by the time it was stopped. Unlike after its own
//! suspend, the guest is unaware of the gap, so the clock must be corrected by NTP or by the
//! `guest-set-time` command of the [guest agent](crate::guest_agent).

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvm_bindings::kvm_clock_data;
use kvm_ioctls::VmFd;

use super::vm_state::{check, mismatch};
use crate::migratable::{MigratableError, RestorePurpose};
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// Placeholder for the host's wall clock time, which older VMMs wrote for saved guests. They
/// advance the clocks by the time since then, unless it exceeds a year.
const NO_WALL_TIME: u64 = 0;

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn encode(kvmclock_ns: u64) -> StateSection {
    state::section(kind::CLOCK, 0, 1, |out| {
        out.u64(kvmclock_ns);
        out.u64(NO_WALL_TIME);
    })
}

fn decode(state: &MachineState) -> Result<u64, StateError> {
    let mut fields = state::fields(state::find(state, kind::CLOCK, 0)?, 1)?;
    let kvmclock_ns = fields.u64("kvmclock")?;
    fields.u64("wall clock")?;
    fields.finish("clock")?;
    Ok(kvmclock_ns)
}

/// Reads kvmclock into its section, and returns when it did. To be called as soon as the guest is
/// stopped.
pub(super) fn save(vm: &VmFd) -> Result<(StateSection, Instant), MigratableError> {
    let (clock, at) = timed(|| vm.get_clock());
    Ok((encode(check("reading kvmclock", clock)?.clock), at))
}

/// Reads a clock, and estimates when that happened. The first call is slow because its code is not
/// cached, and any call can be preempted, so the fastest of three counts.
pub(super) fn timed<T>(mut read: impl FnMut() -> T) -> (T, Instant) {
    let samples = [(); 3].map(|()| {
        let (began, value) = (Instant::now(), read());
        (began.elapsed(), began, value)
    });
    let [first, others @ ..] = samples;
    let (took, began, value) =
        others.into_iter().fold(first, |best, next| if next.0 < best.0 { next } else { best });
    (value, began + took / 2)
}

/// The TSC cycles in this time. Like the counter, the result wraps.
pub(super) fn cycles(time: Duration, khz: u32) -> u64 {
    (time.as_nanos() * u128::from(khz) / 1_000_000) as u64
}

/// The clocks of a restored guest that does not run yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoppedClock {
    kvmclock_ns: u64,
    /// The instant from which the clocks advance again.
    since: Instant,
}

impl StoppedClock {
    /// Decodes the clock from a state. Returns `None` for a rehearsal (trial restore), during which
    /// the guest keeps running.
    pub(super) fn restore(
        state: &MachineState,
        purpose: RestorePurpose,
    ) -> Result<Option<Self>, MigratableError> {
        let kvmclock_ns = decode(state).map_err(mismatch)?;
        let since = match purpose {
            RestorePurpose::Rehearsal => return Ok(None),
            RestorePurpose::LiveMigration { paused_at } => paused_at,
            RestorePurpose::File => Instant::now(),
        };
        Ok(Some(Self { kvmclock_ns, since }))
    }

    fn kvmclock_at(self, now: Instant) -> u64 {
        self.kvmclock_ns.saturating_add(nanoseconds(now.saturating_duration_since(self.since)))
    }

    /// The TSC value at `now`, given its value when the guest stopped and its frequency.
    pub(super) fn tsc_at(self, now: Instant, saved: u64, khz: u32) -> u64 {
        saved.wrapping_add(cycles(now.saturating_duration_since(self.since), khz))
    }

    /// Sets kvmclock, right before the guest runs.
    pub(super) fn set_kvmclock(self, vm: &VmFd) -> Result<(), MigratableError> {
        let clock = self.kvmclock_at(Instant::now());
        check("setting kvmclock", vm.set_clock(&kvm_clock_data { clock, ..Default::default() }))
    }
}

/// Reports a guest's uptime, even while a migration holds the machine.
#[derive(Debug, Clone)]
pub struct UptimeClock(pub(super) Arc<VmFd>);

impl UptimeClock {
    /// The time since the guest's last reset, across hosts and excluding time spent saved. `None`
    /// if KVM's clock cannot be read.
    pub fn uptime(&self) -> Option<Duration> {
        self.0.get_clock().ok().map(|clock| Duration::from_nanos(clock.clock))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    const MILLISECOND: u64 = 1_000_000;
    const SECOND: u64 = 1_000 * MILLISECOND;
    const HOUR: u64 = 3_600 * SECOND;
    const TSC_KHZ: u32 = 2_500_000;

    /// The value to which an older VMM sets kvmclock. Up to commit ebf75c0 it measured each pause
    /// with the hosts' wall clocks, and later ones only that of saved guests.
    fn kvmclock_at_older_vmm(section: &StateSection, wall_ns: u64, passed_max: u64) -> u64 {
        let mut fields = state::fields(section, 1).unwrap();
        let (kvmclock, saved_at) = (fields.u64("").unwrap(), fields.u64("").unwrap());
        let passed = wall_ns.saturating_sub(saved_at);
        kvmclock + if passed > passed_max { 0 } else { passed }
    }

    fn state(section: StateSection) -> MachineState {
        MachineState { sections: vec![section] }
    }

    fn migrate(kvmclock: u64, paused_at: Instant) -> StoppedClock {
        let purpose = RestorePurpose::LiveMigration { paused_at };
        StoppedClock::restore(&state(encode(kvmclock)), purpose).unwrap().unwrap()
    }

    /// A guest migrates many times. Its clocks fall behind only by the latency of one message for
    /// each migration.
    #[test]
    fn clocks_continue_across_migrations() {
        const PAUSE: u64 = 80 * MILLISECOND;
        const LATENCY: u64 = MILLISECOND / 4;
        // The monotonic clocks of hosts differ.
        let start = Instant::now();
        let hosts = [0, 8 * SECOND, 5 * HOUR].map(|ns| start + Duration::from_nanos(ns));
        // The guest booted at the time 0, when its TSC was 0.
        let (mut time, mut kvmclock, mut tsc) = (SECOND, SECOND, u64::from(TSC_KHZ) * 1000);
        for (moves, destination) in (1..=20).zip(hosts.into_iter().cycle()) {
            let at = |ns| destination + Duration::from_nanos(ns);
            let clock = migrate(kvmclock, at(time + LATENCY));
            // The TSC is restored before the guest runs, and counts from then on.
            let (restored, resumed) = (time + PAUSE / 2, time + PAUSE);
            tsc = clock.tsc_at(at(restored), tsc, TSC_KHZ)
                + (resumed - restored) * u64::from(TSC_KHZ) / MILLISECOND;
            kvmclock = clock.kvmclock_at(at(resumed));
            assert_eq!(resumed - kvmclock, moves * LATENCY);
            let tsc_ns = u128::from(tsc) * u128::from(MILLISECOND) / u128::from(TSC_KHZ);
            assert!(tsc_ns.abs_diff(kvmclock.into()) <= moves.into(), "{tsc_ns} {kvmclock}");
            // The guest runs on the destination for an hour.
            time = resumed + HOUR;
            kvmclock += HOUR;
            tsc += HOUR / MILLISECOND * u64::from(TSC_KHZ);
        }
    }

    /// An older destination VMM does not add wall clock skew to a guest from this version.
    #[test]
    fn older_vmms_leave_the_clocks_as_they_were() {
        let now = 56 * 365 * 24 * HOUR;
        for passed_max in [10 * SECOND, 366 * 24 * HOUR] {
            assert_eq!(kvmclock_at_older_vmm(&encode(7), now, passed_max), 7);
        }
    }

    /// A saved guest's clocks resume where they stopped. The timestamp written by an older VMM,
    /// here an hour ago, is ignored.
    #[test]
    fn the_clocks_of_a_saved_guest_stand_still() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let older = state::section(kind::CLOCK, 0, 1, |out| {
            out.u64(7);
            out.u64(nanoseconds(now) - HOUR);
        });
        for section in [encode(7), older] {
            let clock =
                StoppedClock::restore(&state(section), RestorePurpose::File).unwrap().unwrap();
            let resumed = clock.since + Duration::from_millis(30);
            assert_eq!(clock.kvmclock_at(resumed), 30 * MILLISECOND + 7);
            assert_eq!(clock.tsc_at(resumed, 9, 1000), 30_000 + 9);
        }
    }

    #[test]
    fn a_rehearsal_sets_no_clock() {
        let clock = StoppedClock::restore(&state(encode(1)), RestorePurpose::Rehearsal).unwrap();
        assert!(clock.is_none());
    }
}
