//! The PC's battery-backed clock with its memory (Motorola's MC146818, "CMOS" or "RTC"): an index
//! register and a data register.
//!
//! The clock reports the node's time in the domain's time zone, plus any offset that the guest has
//! set. It is therefore still correct after a migration.
//!
//! From machine version 5 it raises periodic, alarm and update interrupts. Their flags are computed
//! from the time that has passed, so the clock costs nothing unless an interrupt is enabled. Ticks
//! that a guest misses are not repeated.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_types::TimeZone;

use crate::platform::ticker::Timed;
use crate::platform::{LevelLine, ports};
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// The index register.
pub const INDEX: u16 = ports::RTC_INDEX;
/// The register that the index selects.
pub const DATA: u16 = INDEX + 1;

const BYTES: usize = 128;
/// Limit of the offset that is kept for the next boot: a century.
const OFFSET_SECONDS_MAX: i64 = 100 * 365 * 24 * 3600;

/// Indices of the registers.
mod register {
    pub(super) const SECONDS: u8 = 0x00;
    pub(super) const MINUTES: u8 = 0x02;
    pub(super) const HOURS: u8 = 0x04;
    pub(super) const WEEKDAY: u8 = 0x06;
    pub(super) const DAY: u8 = 0x07;
    pub(super) const MONTH: u8 = 0x08;
    pub(super) const YEAR: u8 = 0x09;
    pub(super) const A: u8 = 0x0a;
    pub(super) const B: u8 = 0x0b;
    pub(super) const C: u8 = 0x0c;
    pub(super) const D: u8 = 0x0d;
    pub(super) const CENTURY: u8 = 0x32;
    /// The number of vCPUs minus one, which the BIOS reads.
    pub(super) const LAST_VCPU: u8 = 0x5f;
}
const TIME_REGISTERS: [u8; 8] = [
    register::SECONDS,
    register::MINUTES,
    register::HOURS,
    register::WEEKDAY,
    register::DAY,
    register::MONTH,
    register::YEAR,
    register::CENTURY,
];

/// Register A: update in progress (UIP). The time registers may be inconsistent.
const UPDATING: u8 = 0x80;
/// Duration of the update-in-progress flag before each second.
const UPDATE: Duration = Duration::from_millis(2);
/// Power-on value of register A: a 32,768 Hz time base.
const OSCILLATOR: u8 = 0x26;
/// Register B: SET (updates halted), binary instead of BCD, and 24-hour mode.
const SETTING: u8 = 0x80;
const BINARY: u8 = 0x04;
const HOURS_24: u8 = 0x02;
/// The interrupts, as enable bits of register B and as flags of register C.
const PERIODIC: u8 = 0x40;
const ALARM: u8 = 0x20;
const UPDATED: u8 = 0x10;
const INTERRUPTS: u8 = PERIODIC | ALARM | UPDATED;
/// Register C: an enabled interrupt's flag is set.
const REQUESTING: u8 = 0x80;
/// An alarm register from this value on matches any time.
const ANY_TIME: u8 = 0xc0;
const DAY_SECONDS: u64 = 24 * 3600;
const SECOND_NANOS: u128 = 1_000_000_000;
/// Register D: the battery is good.
const BATTERY: u8 = 0x80;
/// The PM bit of the hours register in 12-hour mode.
const AFTERNOON: u8 = 0x80;

/// The emulated MC146818.
pub struct Cmos {
    registers: Registers,
    zone: TimeZone,
    /// Absent before machine version 5.
    line: Option<Box<dyn LevelLine>>,
    /// Whether the line is raised.
    is_requesting: bool,
}

impl std::fmt::Debug for Cmos {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cmos").field("registers", &self.registers).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Registers {
    index: u8,
    bytes: [u8; BYTES],
    /// Seconds that the guest has set the clock forward.
    offset_s: i64,
    /// The time up to which register C has its flags.
    flagged_until: Option<Duration>,
}

impl Cmos {
    /// The device after power-on, in a machine with this many vCPUs.
    pub fn new(vcpus: u32, zone: TimeZone) -> Self {
        let mut bytes = [0; BYTES];
        bytes[usize::from(register::A)] = OSCILLATOR;
        bytes[usize::from(register::B)] = HOURS_24;
        bytes[usize::from(register::D)] = BATTERY;
        bytes[usize::from(register::LAST_VCPU)] = (vcpus - 1) as u8;
        let registers = Registers { index: 0, bytes, offset_s: 0, flagged_until: None };
        Self { registers, zone, line: None, is_requesting: false }
    }

    /// Gives the clock an interrupt line.
    #[must_use]
    pub fn with_line(self, line: Option<Box<dyn LevelLine>>) -> Self {
        Self { line, ..self }
    }

    /// Sets the clock ahead by the [offset](Self::offset_seconds) of an earlier boot.
    #[must_use]
    pub fn with_offset(mut self, seconds: i64) -> Self {
        self.registers.offset_s = seconds.clamp(-OFFSET_SECONDS_MAX, OFFSET_SECONDS_MAX);
        self
    }

    /// How far the guest has set the clock ahead of the zone's time, up to a century either way.
    pub fn offset_seconds(&self) -> i64 {
        self.registers.offset_s.clamp(-OFFSET_SECONDS_MAX, OFFSET_SECONDS_MAX)
    }

    /// Handles a read of a port. Returns whether the next interrupt may be due at another time.
    pub fn read(&mut self, port: u16, data: &mut [u8]) -> bool {
        data.fill(0xff);
        let (DATA, Some(first)) = (port, data.first_mut()) else { return false };
        self.access(|registers, now| *first = registers.read(now))
    }

    /// Handles a write to a port. Returns whether the next interrupt may be due at another time.
    pub fn write(&mut self, port: u16, data: &[u8]) -> bool {
        let Some(&value) = data.first() else { return false };
        if port == INDEX {
            // Bit 7 is the NMI mask.
            self.registers.index = value & 0x7f;
            return false;
        }
        self.access(|registers, now| registers.write(value, now))
    }

    fn access(&mut self, access: impl FnOnce(&mut Registers, Duration)) -> bool {
        let now = self.now();
        if self.line.is_some() {
            self.registers.set_flags(now);
        }
        let before = self.registers.next_interrupt(now);
        access(&mut self.registers, now);
        // An interrupt whose flag this access has set and cleared needs no edge.
        self.set_line();
        self.line.is_some() && self.registers.next_interrupt(now) != before
    }

    fn set_line(&mut self) {
        let is_requesting = self.registers.is_requesting();
        if std::mem::replace(&mut self.is_requesting, is_requesting) != is_requesting {
            self.line.iter().for_each(|line| line.set(is_requesting));
        }
    }

    /// The Unix time plus the time zone's offset.
    fn now(&self) -> Duration {
        let utc = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let ahead = self.zone.ahead_s(utc.as_secs().cast_signed());
        let seconds = utc.as_secs().saturating_add_signed(ahead);
        Duration::new(seconds, utc.subsec_nanos())
    }

    /// Saves the state.
    pub fn save(&self) -> StateSection {
        let registers = &self.registers;
        state::section(kind::RTC, 0, if self.line.is_some() { 2 } else { 1 }, |out| {
            out.u8(registers.index);
            out.raw(&registers.bytes);
            out.u64(registers.offset_s.cast_unsigned());
            if self.line.is_some() {
                out.u64(registers.flagged_until.map_or(0, |time| time.as_nanos() as u64));
            }
        })
    }

    /// Restores a state.
    ///
    /// # Errors
    /// When the section is missing or malformed.
    pub fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        let section = state::find(state, kind::RTC, 0)?;
        let mut fields = state::fields(section, 2)?;
        let restored = Registers {
            index: fields.u8("rtc index")? & 0x7f,
            bytes: fields.array("rtc memory")?,
            offset_s: fields.u64("rtc offset")?.cast_signed(),
            flagged_until: match section.version {
                1 => None,
                _ => Some(fields.u64("rtc time")?).filter(|ns| *ns != 0).map(Duration::from_nanos),
            },
        };
        fields.finish("rtc")?;
        // The interrupt controllers have their own record of the line's level.
        self.is_requesting = restored.is_requesting();
        self.registers = restored;
        Ok(())
    }
}

impl Timed for Cmos {
    fn tick(&mut self) -> Option<Duration> {
        self.line.as_ref()?;
        let now = self.now();
        self.registers.set_flags(now);
        self.set_line();
        self.registers.next_interrupt(now)
    }
}

impl Registers {
    fn at(&mut self, index: u8) -> &mut u8 {
        &mut self.bytes[usize::from(index)]
    }

    fn is_requesting(&self) -> bool {
        let [enabled, flags] = [register::B, register::C].map(|at| self.bytes[usize::from(at)]);
        enabled & flags & INTERRUPTS != 0
    }

    /// The frequency of the periodic interrupt, or 0.
    fn periodic_hz(&self) -> u128 {
        match self.bytes[usize::from(register::A)] & 0xf {
            0 => 0,
            rate @ (1 | 2) => 0x200 >> rate,
            rate => 0x1_0000 >> rate,
        }
    }

    /// Sets the flags of the events since the last call.
    fn set_flags(&mut self, now: Duration) {
        let Some(last) = self.flagged_until.replace(now).filter(|last| *last < now) else { return };
        let periods = |time: Duration| time.as_nanos() * self.periodic_hz() / SECOND_NANOS;
        let mut flags = if periods(now) > periods(last) { PERIODIC } else { 0 };
        if now.as_secs() > last.as_secs() && *self.at(register::B) & SETTING == 0 {
            let mut seconds = (last.as_secs() + 1..=now.as_secs()).take(DAY_SECONDS as usize);
            flags |= UPDATED | if seconds.any(|second| self.is_alarm(second)) { ALARM } else { 0 };
        }
        *self.at(register::C) |= flags;
    }

    /// Whether the alarm registers, each of which follows its time register, match this time.
    fn is_alarm(&mut self, unix_second: u64) -> bool {
        let time = unix_second.cast_signed().saturating_add(self.offset_s);
        let second = time.rem_euclid(DAY_SECONDS.cast_signed()) as i32;
        let shown = [
            (register::SECONDS, self.number(second % 60)),
            (register::MINUTES, self.number(second / 60 % 60)),
            (register::HOURS, self.hours(second / 3600)),
        ];
        shown.into_iter().all(|(index, value)| {
            let wanted = *self.at(index + 1);
            wanted >= ANY_TIME || wanted == value
        })
    }

    /// The time until an enabled flag may be set. None is needed until the guest has read the flags
    /// of the last interrupt.
    fn next_interrupt(&self, now: Duration) -> Option<Duration> {
        let enabled = self.bytes[usize::from(register::B)];
        let periodic = if enabled & PERIODIC != 0 { self.periodic_hz() } else { 0 };
        let hz = periodic.max(u128::from(enabled & (ALARM | UPDATED) != 0));
        if hz == 0 || self.is_requesting() {
            return None;
        }
        let past = u128::from(now.subsec_nanos());
        let due = ((past * hz / SECOND_NANOS + 1) * SECOND_NANOS).div_ceil(hz);
        Some(Duration::from_nanos((due - past) as u64))
    }

    fn read(&mut self, now: Duration) -> u8 {
        if self.index == register::C {
            let requesting = if self.is_requesting() { REQUESTING } else { 0 };
            return std::mem::take(self.at(register::C)) | requesting;
        }
        let setting = *self.at(register::B) & SETTING != 0;
        if TIME_REGISTERS.contains(&self.index) && !setting {
            self.latch_time(now);
        }
        let value = *self.at(self.index);
        let is_updating = now.subsec_nanos() >= (Duration::from_secs(1) - UPDATE).subsec_nanos();
        match self.index {
            register::A if is_updating && !setting => value | UPDATING,
            _ => value,
        }
    }

    fn write(&mut self, value: u8, now: Duration) {
        let setting = *self.at(register::B) & SETTING != 0;
        match self.index {
            register::A => *self.at(register::A) = value & !UPDATING,
            register::B => {
                if !setting {
                    // Freeze the time registers.
                    self.latch_time(now);
                }
                *self.at(register::B) = value;
                if setting && value & SETTING == 0 {
                    self.set_time_from_registers(now);
                }
            }
            register::C | register::D => {}
            index if TIME_REGISTERS.contains(&index) && !setting => {
                self.latch_time(now);
                *self.at(index) = value;
                self.set_time_from_registers(now);
            }
            index => *self.at(index) = value,
        }
    }

    /// Writes the time into the registers.
    fn latch_time(&mut self, now: Duration) {
        let seconds = (now.as_secs().cast_signed()).saturating_add(self.offset_s);
        // SAFETY: `tm` has only numbers and a pointer to a static name, for which zeros are valid;
        // both pointers are to live variables.
        let (time, known) = unsafe {
            let mut time: libc::tm = std::mem::zeroed();
            let known = !libc::gmtime_r(&raw const seconds, &raw mut time).is_null();
            (time, known)
        };
        if !known {
            return;
        }
        let year = time.tm_year + 1900;
        *self.at(register::HOURS) = self.hours(time.tm_hour);
        for (index, value) in [
            (register::SECONDS, time.tm_sec),
            (register::MINUTES, time.tm_min),
            (register::WEEKDAY, time.tm_wday + 1),
            (register::DAY, time.tm_mday),
            (register::MONTH, time.tm_mon + 1),
            (register::YEAR, year % 100),
            (register::CENTURY, year / 100),
        ] {
            *self.at(index) = self.number(value);
        }
    }

    /// Sets the clock from the registers. Out-of-range values are normalised.
    fn set_time_from_registers(&mut self, now: Duration) {
        let hours = *self.at(register::HOURS);
        let hours = match *self.at(register::B) & HOURS_24 != 0 {
            true => self.value(hours),
            false => self.value(hours & !AFTERNOON) % 12 + i32::from(hours & AFTERNOON != 0) * 12,
        };
        let mut read = |index| {
            let byte = *self.at(index);
            self.value(byte)
        };
        let year = read(register::CENTURY) * 100 + read(register::YEAR);
        // SAFETY: as above; `timegm` normalises numbers that are out of range.
        let seconds = unsafe {
            let mut time: libc::tm = std::mem::zeroed();
            time.tm_sec = read(register::SECONDS);
            time.tm_min = read(register::MINUTES);
            time.tm_hour = hours;
            time.tm_mday = read(register::DAY);
            time.tm_mon = read(register::MONTH) - 1;
            time.tm_year = year - 1900;
            libc::timegm(&raw mut time)
        };
        self.offset_s = seconds.saturating_sub(now.as_secs().cast_signed());
    }

    /// Encodes an hour from 0 to 23 in the format that the guest selected.
    fn hours(&mut self, hour: i32) -> u8 {
        match *self.at(register::B) & HOURS_24 != 0 {
            true => self.number(hour),
            false => self.number((hour + 11) % 12 + 1) | if hour >= 12 { AFTERNOON } else { 0 },
        }
    }

    /// Encodes a number from 0 to 99 in the format that the guest selected (BCD or binary).
    fn number(&mut self, value: i32) -> u8 {
        let value = value as u8;
        if *self.at(register::B) & BINARY != 0 { value } else { ((value / 10) << 4) | (value % 10) }
    }

    fn value(&mut self, byte: u8) -> i32 {
        let binary = *self.at(register::B) & BINARY != 0;
        i32::from(if binary { byte } else { (byte >> 4) * 10 + (byte & 0xf) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Friday, 2026-12-18 15:04:09 UTC.
    const FRIDAY: Duration = Duration::from_secs(1_797_606_249);

    fn clock() -> Registers {
        Cmos::new(4, TimeZone::utc()).registers
    }

    fn read(clock: &mut Registers, index: u8, now: Duration) -> u8 {
        clock.index = index;
        clock.read(now)
    }

    fn write(clock: &mut Registers, index: u8, value: u8, now: Duration) {
        clock.index = index;
        clock.write(value, now);
    }

    #[test]
    fn the_time_is_read_in_each_format() {
        let mut clock = clock();
        let shown = |clock: &mut Registers| TIME_REGISTERS.map(|at| read(clock, at, FRIDAY));
        assert_eq!(shown(&mut clock), [0x09, 0x04, 0x15, 6, 0x18, 0x12, 0x26, 0x20]);
        write(&mut clock, register::B, BINARY, FRIDAY);
        assert_eq!(shown(&mut clock), [9, 4, 3 | AFTERNOON, 6, 18, 12, 26, 20]);
        assert_eq!(read(&mut clock, 0x5f, FRIDAY), 3);
        assert_eq!(read(&mut clock, register::D, FRIDAY), BATTERY);
        let late = FRIDAY + Duration::from_millis(999);
        assert_eq!(read(&mut clock, register::A, FRIDAY), OSCILLATOR);
        assert_eq!(read(&mut clock, register::A, late), OSCILLATOR | UPDATING);
    }

    /// Linux writes all registers between setting and clearing the bit; some programs write one.
    #[test]
    fn a_guest_sets_the_time() {
        let mut clock = clock();
        write(&mut clock, register::B, SETTING | HOURS_24, FRIDAY);
        for (at, value) in [(register::YEAR, 0x27), (register::MONTH, 0x01), (register::DAY, 0x02)]
        {
            write(&mut clock, at, value, FRIDAY);
        }
        assert_eq!(read(&mut clock, register::YEAR, FRIDAY), 0x27);
        write(&mut clock, register::B, HOURS_24, FRIDAY);
        assert_eq!(clock.offset_s, 15 * 24 * 3600);
        write(&mut clock, register::MINUTES, 0x05, FRIDAY);
        assert_eq!(clock.offset_s, 15 * 24 * 3600 + 60);
        let later = FRIDAY + Duration::from_secs(3600);
        assert_eq!(read(&mut clock, register::HOURS, later), 0x16);
    }

    #[test]
    fn the_offset_is_carried_to_the_next_boot() {
        let cmos = |offset| Cmos::new(1, TimeZone::utc()).with_offset(offset);
        let mut first = cmos(0);
        write(&mut first.registers, register::HOURS, 0x07, FRIDAY);
        assert_eq!(first.offset_seconds(), -8 * 3600);
        let mut second = cmos(first.offset_seconds());
        assert_eq!(read(&mut second.registers, register::HOURS, FRIDAY), 0x07);

        write(&mut second.registers, register::CENTURY, 0x99, FRIDAY);
        assert_eq!(second.offset_seconds(), OFFSET_SECONDS_MAX);
        assert_eq!(read(&mut cmos(i64::MIN).registers, register::CENTURY, FRIDAY), 0x19);
    }

    #[test]
    fn arbitrary_writes_do_not_panic() {
        let mut clock = clock();
        for value in 0..=u8::MAX {
            for index in 0..0x80 {
                write(&mut clock, index, value ^ index, FRIDAY);
                read(&mut clock, index, FRIDAY);
                clock.set_flags(FRIDAY + Duration::from_millis(u64::from(index) * 100));
                clock.next_interrupt(FRIDAY);
            }
        }
    }

    #[test]
    fn each_interrupt_is_flagged_when_it_is_due() {
        let after = |ms| FRIDAY + Duration::from_millis(ms);
        let flags_at = |clock: &mut Registers, now| {
            clock.set_flags(now);
            read(clock, register::C, now)
        };
        let mut clock = clock();
        // 15:04:12, in any hour.
        for (index, value) in [(1, 0x12), (3, 0x04), (5, ANY_TIME), (register::A, 0x2f)] {
            write(&mut clock, index, value, FRIDAY);
        }
        assert_eq!((flags_at(&mut clock, FRIDAY), clock.next_interrupt(FRIDAY)), (0, None));
        write(&mut clock, register::B, HOURS_24 | PERIODIC, FRIDAY);
        assert_eq!(clock.next_interrupt(after(100)), Some(Duration::from_millis(400)));
        assert_eq!(flags_at(&mut clock, after(499)), 0);
        assert_eq!(flags_at(&mut clock, after(500)), REQUESTING | PERIODIC);

        write(&mut clock, register::B, HOURS_24 | ALARM, FRIDAY);
        assert_eq!(clock.next_interrupt(after(100)), Some(Duration::from_millis(900)));
        assert_eq!(flags_at(&mut clock, after(2_900)), PERIODIC | UPDATED);
        clock.set_flags(after(60_000));
        assert_eq!(clock.next_interrupt(after(60_000)), None, "until the guest has read the flags");
        assert_eq!(flags_at(&mut clock, after(60_000)), REQUESTING | INTERRUPTS);
        assert_eq!(flags_at(&mut clock, after(3_602_000)) & ALARM, 0);
        assert_eq!(flags_at(&mut clock, after(3_603_000)) & ALARM, ALARM);
    }

    /// The line stays raised until the guest reads the flags, even if it does so on another host.
    #[test]
    fn an_interrupt_is_acknowledged_after_a_migration() {
        let line = crate::platform::TestLine::default();
        let cmos = || Cmos::new(1, TimeZone::utc()).with_line(Some(Box::new(line.clone())));
        let mut source = cmos();
        source.write(INDEX, &[register::B]);
        assert!(source.write(DATA, &[HOURS_24 | PERIODIC]));
        crate::virtio::tests::wait_until("an interrupt", || source.tick().is_none());
        assert_eq!(line.edges(), 1);

        let (mut destination, mut flags) = (cmos(), [0]);
        destination.restore(&MachineState { sections: vec![source.save()] }).unwrap();
        destination.write(INDEX, &[register::C]);
        assert!(destination.read(DATA, &mut flags));
        assert_eq!((flags[0] & REQUESTING, line.is_active()), (REQUESTING, false));
    }

    #[test]
    fn the_state_is_migrated() {
        let mut source = Cmos::new(1, TimeZone::utc());
        source.write(INDEX, &[0x20]);
        source.write(DATA, &[7]);
        let mut destination = Cmos::new(1, TimeZone::utc());
        destination.restore(&MachineState { sections: vec![source.save()] }).unwrap();
        let mut value = [0];
        destination.read(DATA, &mut value);
        assert_eq!(value, [7]);
    }
}
