//! The high precision event timer (Intel's "IA-PC HPET Specification" 1.0a): a 64-bit counter and
//! three comparators.
//!
//! The counter follows the guest's uptime, so it continues across a migration. The comparators
//! raise lines of the I/O APIC. The optional legacy replacement route is left out, as in bhyve, so
//! the interval timer and the real-time clock always keep their own lines.

use std::ops::Range;
use std::time::Duration;

use super::GuestClock;
use crate::platform::ports::HPET_LINES;
use crate::platform::{LevelLine, ticker::Timed};
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// The addresses of the registers.
pub const REGISTERS: Range<u64> = 0xfed0_0000..0xfed0_0400;
const TIMERS: usize = 3;
const TICK_NANOS: u64 = 10;
/// The lower half of the capabilities: Intel as the vendor, a 64-bit counter, the last timer's
/// number, and revision 1.
pub const BLOCK_ID: u32 = 0x8086 << 16 | 1 << 13 | (TIMERS as u32 - 1) << 8 | 1;
/// The longest sleep. A comparator may be centuries ahead.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// Offsets of the registers.
mod register {
    pub(super) const CAPABILITIES: u64 = 0x00;
    pub(super) const CONFIGURATION: u64 = 0x10;
    pub(super) const STATUS: u64 = 0x20;
    pub(super) const COUNTER: u64 = 0xf0;
    pub(super) const TIMERS: u64 = 0x100;
    pub(super) const TIMER_BYTES: u64 = 0x20;
    /// The offsets within a timer's registers.
    pub(super) const TIMER_CONFIGURATION: u64 = 0;
    pub(super) const COMPARATOR: u64 = 8;
}

/// Bits of a timer's configuration.
const LEVEL_TRIGGERED: u64 = 1 << 1;
const INTERRUPT_ENABLED: u64 = 1 << 2;
const PERIODIC: u64 = 1 << 3;
/// The next write of a periodic timer's comparator also sets its value, and not only its period.
const SET_VALUE: u64 = 1 << 6;
const BITS_32: u64 = 1 << 8;
const ROUTE_SHIFT: u32 = 9;
const ROUTE: u64 = 0x1f << ROUTE_SHIFT;
const WRITABLE: u64 = LEVEL_TRIGGERED | INTERRUPT_ENABLED | PERIODIC | SET_VALUE | BITS_32 | ROUTE;
/// Each timer can be periodic, has 64 bits, and can use each of the lines.
const TIMER_CAPABILITIES: u64 = 1 << 4 | 1 << 5 | 0xf << (32 + HPET_LINES[0]);

/// The emulated HPET.
pub struct Hpet {
    clock: GuestClock,
    lines: [Box<dyn LevelLine>; HPET_LINES.len()],
    /// The level to which each line was last set.
    levels: [bool; HPET_LINES.len()],
    is_enabled: bool,
    /// The counter when it was last brought up to date.
    counter: u64,
    /// The guest's uptime at that moment, in ticks.
    counted_at: u64,
    /// A bit for each level-triggered timer that has fired.
    status: u64,
    timers: [Timer; TIMERS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Timer {
    configuration: u64,
    comparator: u64,
    period: u64,
}

impl Timer {
    fn has(&self, bit: u64) -> bool {
        self.configuration & bit != 0
    }

    /// The bits that are compared.
    fn width(&self) -> u64 {
        if self.has(BITS_32) { u32::MAX.into() } else { u64::MAX }
    }

    /// The ticks after the next one until the counter matches.
    fn distance(&self, counter: u64) -> u64 {
        self.comparator.wrapping_sub(counter).wrapping_sub(1) & self.width()
    }

    /// The index of its line, if its interrupt is enabled.
    fn line(&self) -> Option<usize> {
        let route = (self.configuration & ROUTE) >> ROUTE_SHIFT;
        let index = HPET_LINES.iter().position(|line| u64::from(*line) == route);
        index.filter(|_| self.has(INTERRUPT_ENABLED))
    }
}

impl std::fmt::Debug for Hpet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hpet").field("timers", &self.timers).finish_non_exhaustive()
    }
}

impl Hpet {
    /// The device after power-on.
    pub fn new(clock: GuestClock, lines: [Box<dyn LevelLine>; HPET_LINES.len()]) -> Self {
        Self {
            clock,
            lines,
            levels: Default::default(),
            is_enabled: false,
            counter: 0,
            counted_at: 0,
            status: 0,
            timers: [Timer { configuration: 0, comparator: u64::MAX, period: 0 }; TIMERS],
        }
    }

    /// Handles a read at this offset.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) {
        self.count();
        let value = self.value(offset & !7).to_le_bytes();
        data.fill(0);
        data.iter_mut().zip(&value[offset as usize % 8..]).for_each(|(to, from)| *to = *from);
    }

    fn value(&self, offset: u64) -> u64 {
        match (offset, timer_register(offset)) {
            // The upper half is the tick in femtoseconds.
            (register::CAPABILITIES, _) => (TICK_NANOS * 1_000_000) << 32 | u64::from(BLOCK_ID),
            (register::CONFIGURATION, _) => self.is_enabled.into(),
            (register::STATUS, _) => self.status,
            (register::COUNTER, _) => self.counter,
            (_, Some((index, register::TIMER_CONFIGURATION))) => {
                self.timers[index].configuration | TIMER_CAPABILITIES
            }
            (_, Some((index, register::COMPARATOR))) => self.timers[index].comparator,
            _ => 0,
        }
    }

    /// Handles a write at this offset. Only aligned accesses of 4 or 8 bytes have an effect.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let (written, mask) = match (offset % 8, data) {
            (at @ (0 | 4), &[a, b, c, d]) => {
                (u64::from(u32::from_le_bytes([a, b, c, d])) << (8 * at), 0xffff_ffff << (8 * at))
            }
            (0, &[a, b, c, d, e, f, g, h]) => (u64::from_le_bytes([a, b, c, d, e, f, g, h]), !0),
            _ => return,
        };
        let (offset, merged) = (offset & !7, |old: u64| old & !mask | written);
        self.count();
        match (offset, timer_register(offset)) {
            (register::CONFIGURATION, _) => {
                self.is_enabled = merged(self.is_enabled.into()) & 1 != 0;
            }
            (register::STATUS, _) => self.status &= !written,
            (register::COUNTER, _) => self.counter = merged(self.counter),
            (_, Some((index, register::TIMER_CONFIGURATION))) => {
                let timer = &mut self.timers[index];
                timer.configuration = merged(timer.configuration) & WRITABLE;
                timer.comparator &= timer.width();
                timer.period &= timer.width();
                if !timer.has(LEVEL_TRIGGERED) {
                    self.status &= !(1 << index);
                }
            }
            (_, Some((index, register::COMPARATOR))) => {
                let timer = &mut self.timers[index];
                if !timer.has(PERIODIC) || timer.has(SET_VALUE) {
                    timer.comparator = merged(timer.comparator) & timer.width();
                }
                timer.period = merged(timer.period) & timer.width();
                timer.configuration &= !SET_VALUE;
            }
            _ => {}
        }
        self.set_levels();
    }

    /// Advances the counter, and fires the timers that it has reached.
    fn count(&mut self) {
        let now = ((self.clock)().as_nanos() / u128::from(TICK_NANOS)) as u64;
        let passed = now.saturating_sub(std::mem::replace(&mut self.counted_at, now));
        if !self.is_enabled {
            return;
        }
        for (index, timer) in self.timers.iter_mut().enumerate() {
            let Some(late) = passed.checked_sub(timer.distance(self.counter).saturating_add(1))
            else {
                continue;
            };
            if timer.has(PERIODIC) && timer.period != 0 {
                // Periods that the guest has missed are skipped.
                let skipped = (late / timer.period + 1).wrapping_mul(timer.period);
                timer.comparator = timer.comparator.wrapping_add(skipped) & timer.width();
            }
            if timer.has(LEVEL_TRIGGERED) {
                self.status |= 1 << index;
            } else if let Some(line) = timer.line().filter(|line| !self.levels[*line]) {
                self.lines[line].set(true);
                self.lines[line].set(false);
            }
        }
        self.counter = self.counter.wrapping_add(passed);
        self.set_levels();
    }

    fn set_levels(&mut self) {
        for (line, level) in self.levels.iter_mut().enumerate() {
            let raises = |index: usize| {
                self.status & 1 << index != 0 && self.timers[index].line() == Some(line)
            };
            let is_active = self.is_enabled && (0..TIMERS).any(raises);
            if std::mem::replace(level, is_active) != is_active {
                self.lines[line].set(is_active);
            }
        }
    }

    /// Saves the state.
    pub fn save(&self) -> StateSection {
        state::section(kind::HPET, 0, 1, |out| {
            out.bool(self.is_enabled);
            let timers = self.timers.iter().flat_map(|t| [t.configuration, t.comparator, t.period]);
            let own = [self.counter, self.counted_at, self.status];
            own.into_iter().chain(timers).for_each(|value| out.u64(value));
        })
    }

    /// Restores a state. The next tick raises the lines that were raised.
    ///
    /// # Errors
    /// When the section is missing or malformed.
    pub fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::HPET, 0)?, 1)?;
        self.is_enabled = fields.bool("hpet enabled")?;
        let timers = self.timers.iter_mut();
        let timers = timers.flat_map(|t| [&mut t.configuration, &mut t.comparator, &mut t.period]);
        let own = [&mut self.counter, &mut self.counted_at, &mut self.status];
        for value in own.into_iter().chain(timers) {
            *value = fields.u64("hpet register")?;
        }
        fields.finish("hpet")
    }
}

impl Timed for Hpet {
    fn tick(&mut self) -> Option<Duration> {
        self.count();
        let waiting = self.timers.iter().enumerate().filter(|(index, timer)| {
            self.is_enabled && timer.line().is_some() && self.status & 1 << index == 0
        });
        let ticks = waiting.map(|(_, timer)| timer.distance(self.counter)).min()?;
        let nanos = ticks.saturating_add(1).saturating_mul(TICK_NANOS);
        Some(Duration::from_nanos(nanos).min(SLEEP_MAX))
    }
}

/// The timer that a register belongs to, and its offset there.
fn timer_register(offset: u64) -> Option<(usize, u64)> {
    let offset = offset.checked_sub(register::TIMERS)?;
    let index = (offset / register::TIMER_BYTES) as usize;
    (index < TIMERS).then_some((index, offset % register::TIMER_BYTES))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use proptest::prelude::*;

    use super::*;
    use crate::platform::TestLine;

    const ON_LINE_20: u64 = INTERRUPT_ENABLED | 20 << ROUTE_SHIFT;

    struct Bench {
        hpet: Hpet,
        ticks: Arc<AtomicU64>,
        line: TestLine,
    }

    impl Bench {
        fn new() -> Self {
            let (ticks, line) = (Arc::new(AtomicU64::new(5_000)), TestLine::default());
            let clock = Arc::clone(&ticks);
            let clock = move || Duration::from_nanos(clock.load(Ordering::SeqCst) * TICK_NANOS);
            let lines = [line.clone(), <_>::default(), <_>::default(), <_>::default()];
            Self {
                hpet: Hpet::new(Box::new(clock), lines.map(|it| Box::new(it) as _)),
                ticks,
                line,
            }
        }

        fn write(&mut self, writes: &[(u64, u64)]) {
            writes.iter().for_each(|(at, value)| self.hpet.write(*at, &value.to_le_bytes()));
        }

        fn read(&mut self, offset: u64) -> u32 {
            let mut data = [0; 4];
            self.hpet.read(offset, &mut data);
            u32::from_le_bytes(data)
        }

        /// Lets time pass, and returns the ticks until the next interrupt.
        fn wait(&mut self, ticks: u64) -> Option<u64> {
            self.ticks.fetch_add(ticks, Ordering::SeqCst);
            self.hpet.tick().map(|sleep| sleep.as_nanos() as u64 / TICK_NANOS)
        }
    }

    #[test]
    fn the_counter_runs_only_while_it_is_enabled() {
        let mut bench = Bench::new();
        assert_eq!([0, 4, 0x104].map(|at| bench.read(at)), [0x8086_2201, 10_000_000, 0xf0_0000]);
        bench.wait(70);
        bench.write(&[(0xf0, 0xffff_fff0), (0x10, 1)]);
        assert_eq!(bench.wait(0x20), None);
        bench.write(&[(0x10, 0)]);
        bench.wait(70);
        assert_eq!([0xf0, 0xf4].map(|at| bench.read(at)), [0x10, 1]);
    }

    /// The registers are written as Linux does, for a 32-bit timer that is about to wrap.
    #[test]
    fn a_periodic_timer_skips_missed_periods() {
        let mut bench = Bench::new();
        let mode = ON_LINE_20 | PERIODIC | SET_VALUE | BITS_32;
        bench.write(&[(0xf0, 0xffff_ffff), (0x100, mode), (0x108, 49), (0x108, 100), (0x10, 1)]);
        assert_eq!((bench.wait(49), bench.line.edges()), (Some(1), 0));
        assert_eq!((bench.wait(1), bench.line.edges()), (Some(100), 1));
        assert_eq!((bench.wait(1_030), bench.line.edges()), (Some(70), 1));
        assert_eq!((bench.read(0x108), bench.line.is_active()), (1_149, false));
    }

    #[test]
    fn a_level_triggered_timer_holds_its_line_across_a_migration() {
        let mut source = Bench::new();
        source.write(&[(0x120, ON_LINE_20 | LEVEL_TRIGGERED), (0x128, 100), (0x10, 1)]);
        assert_eq!((source.wait(100), source.line.is_active()), (None, true));

        let mut bench = Bench::new();
        bench.hpet.restore(&MachineState { sections: vec![source.hpet.save()] }).unwrap();
        bench.wait(150);
        assert_eq!((bench.read(0xf0), bench.read(0x20), bench.line.is_active()), (150, 2, true));
        bench.write(&[(0x20, 2)]);
        bench.wait(1_000);
        assert!(!bench.line.is_active(), "a one-shot timer fires once");
    }

    proptest! {
        #[test]
        fn arbitrary_accesses_do_not_panic(
            accesses in prop::collection::vec(
                (0u64..0x60, prop_oneof![any::<u64>(), 0u64..0x4000], 0usize..9, 0u64..1 << 34), 0..60,
            ),
        ) {
            let mut bench = Bench::new();
            for (word, value, length, ticks) in accesses {
                bench.hpet.write(word * 4, &value.to_le_bytes()[..length]);
                bench.hpet.read(word * 4 + value % 4, &mut [0; 8][..length]);
                prop_assert_ne!(bench.wait(ticks), Some(0));
            }
        }
    }
}
