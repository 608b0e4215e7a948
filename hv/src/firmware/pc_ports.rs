//! The legacy PC devices that only machines with firmware have, and the routing of their I/O ports.

use std::io;
use std::time::Duration;

use drover_types::StablePhrase::NoBootableDisk;
use parking_lot::Mutex;

use super::cmos::{self, Cmos};
use super::fw_cfg::FwCfg;
use super::keyboard::{self, Keyboard};
use crate::memory::GuestMemory;
use crate::platform::ticker::Ticker;
use crate::platform::{GuestExit, LevelLine, ports};
use crate::state::{MachineState, StateError, StateSection};

/// The SeaBIOS debug port. SeaBIOS reads it to detect that logging is available.
const LOG: u16 = 0x402;
const LOG_PORT_MAGIC: u8 = 0xe9;
/// Maximum length of a firmware log line.
const LOG_LINE_BYTES_MAX: usize = 200;
/// The SeaBIOS log message after all disks have failed to boot.
const NOTHING_BOOTS: &[u8] = b"No bootable device.";
/// Default ports of the PIIX4 power management registers, which firmware uses during early boot.
const PIIX4_POWER: std::ops::Range<u16> = 0xb000..0xb010;
/// Frequency of the 24-bit power management timer.
const TIMER_HZ: u128 = 3_579_545;
const TIMER_MASK: u32 = 0xff_ffff;

/// Returns the guest's uptime.
pub type GuestClock = Box<dyn Fn() -> Duration + Send + Sync>;

/// The legacy PC port I/O devices.
pub struct PcPorts {
    /// The firmware configuration device.
    pub fw_cfg: FwCfg,
    /// The keyboard, which receives input from VNC viewers.
    pub keyboard: Keyboard,
    cmos: Ticker<Cmos>,
    clock: GuestClock,
    log_line: Mutex<Vec<u8>>,
}

impl std::fmt::Debug for PcPorts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PcPorts").finish_non_exhaustive()
    }
}

impl PcPorts {
    /// Creates the devices in their power-on state, paused. `keyboard` is the keyboard's interrupt
    /// line.
    ///
    /// # Errors
    /// When the system cannot create the clock's thread.
    pub fn new(
        memory: &GuestMemory,
        vcpus: u32,
        clock: GuestClock,
        cmos: Cmos,
        keyboard: Box<dyn LevelLine>,
    ) -> io::Result<Self> {
        Ok(Self {
            fw_cfg: FwCfg::new(memory.clone(), vcpus),
            keyboard: Keyboard::new(keyboard),
            cmos: Ticker::spawn("rtc", cmos)?,
            clock,
            log_line: Mutex::default(),
        })
    }

    /// How far the guest has set the hardware clock ahead.
    pub fn clock_offset_seconds(&self) -> i64 {
        self.cmos.with(|cmos| cmos.offset_seconds())
    }

    fn access_cmos(&self, access: impl FnOnce(&mut Cmos) -> bool) {
        if self.cmos.with(access) {
            self.cmos.reschedule();
        }
    }

    /// Maps a port alias to the port that the devices use.
    pub fn canonical(port: u16) -> u16 {
        if PIIX4_POWER.contains(&port) { port - PIIX4_POWER.start + ports::PM1_EVENT } else { port }
    }

    /// Handles a read; false when the port does not belong to these devices.
    pub fn read(&self, port: u16, data: &mut [u8]) -> bool {
        const TIMER_END: u16 = ports::PM_TIMER + ports::PM_TIMER_BYTES as u16;
        match port {
            _ if FwCfg::owns(port) => self.fw_cfg.read(port, data),
            cmos::INDEX | cmos::DATA => self.access_cmos(|cmos| cmos.read(port, data)),
            LOG => data.fill(LOG_PORT_MAGIC),
            ports::PM_TIMER..TIMER_END => {
                let ticks = (self.clock)().as_nanos() * TIMER_HZ / 1_000_000_000;
                let bytes = (ticks as u32 & TIMER_MASK).to_le_bytes();
                data.fill(0);
                let from = bytes.iter().skip(usize::from(port - ports::PM_TIMER));
                data.iter_mut().zip(from).for_each(|(to, from)| *to = *from);
            }
            keyboard::DATA | keyboard::STATUS => self.keyboard.read(port, data),
            _ => return false,
        }
        true
    }

    /// Handles a write. Returns `None` if the port does not belong to these devices. The inner
    /// value is set if the write terminates the guest.
    pub fn write(&self, port: u16, data: &[u8]) -> Option<Option<GuestExit>> {
        match port {
            _ if FwCfg::owns(port) => self.fw_cfg.write(port, data),
            cmos::INDEX | cmos::DATA => self.access_cmos(|cmos| cmos.write(port, data)),
            keyboard::DATA | keyboard::STATUS => {
                return Some(self.keyboard.write(port, data).err().map(|_| GuestExit::Reboot));
            }
            LOG => return Some(self.log(data)),
            _ => return None,
        }
        Some(None)
    }

    /// Logs complete lines, and terminates the guest if the firmware found nothing to boot.
    fn log(&self, data: &[u8]) -> Option<GuestExit> {
        let mut line = self.log_line.lock();
        for &byte in data {
            if byte == b'\n' {
                tracing::debug!(line = %String::from_utf8_lossy(&line), "firmware");
                let ends = line.starts_with(NOTHING_BOOTS);
                line.clear();
                if ends {
                    return Some(GuestExit::Crash(format!("the BIOS {NoBootableDisk}")));
                }
            } else if line.len() < LOG_LINE_BYTES_MAX {
                line.push(byte);
            }
        }
        None
    }

    /// Stops the clock's interrupts.
    pub fn pause(&self) {
        self.cmos.set_paused(true);
    }

    /// Resumes after a pause or a migration.
    pub fn resume(&self) {
        self.cmos.set_paused(false);
        self.keyboard.resume();
    }

    /// Saves the state. The PM timer has none, because it is derived from the guest's clock.
    pub fn save(&self) -> Vec<StateSection> {
        let sections = [
            Some(self.fw_cfg.save()),
            Some(self.cmos.with(|cmos| cmos.save())),
            self.keyboard.save(),
        ];
        sections.into_iter().flatten().collect()
    }

    /// Restores a state.
    ///
    /// # Errors
    /// When a section is missing or malformed.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        self.fw_cfg.restore(state)?;
        self.keyboard.restore(state)?;
        self.cmos.with(|cmos| cmos.restore(state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory;

    fn ports() -> PcPorts {
        let (memory, clock) = (memory::create(1 << 20).unwrap(), || Duration::from_millis(5_000));
        let cmos = Cmos::new(1, drover_types::TimeZone::utc());
        PcPorts::new(&memory, 1, Box::new(clock), cmos, Box::<crate::platform::TestLine>::default())
            .unwrap()
    }

    #[test]
    fn the_timer_counts_24_bits() {
        let mut ticks = [0; 4];
        assert!(ports().read(PcPorts::canonical(0xb008), &mut ticks));
        assert_eq!(u32::from_le_bytes(ticks), 5 * 3_579_545 % (1 << 24));
        assert!(!ports().read(0x600, &mut ticks) && !ports().read(0x3f8, &mut ticks));
    }

    #[test]
    fn a_domain_without_anything_to_boot_ends() {
        let ports = ports();
        let write = |text: &[u8]| text.iter().find_map(|byte| ports.write(LOG, &[*byte]).unwrap());
        assert_eq!(write(b"Booting from Hard Disk...\n"), None);
        assert_eq!(write(&[b'x'; 1000]), None);
        std::assert_matches!(write(b"\nNo bootable device.\n"), Some(GuestExit::Crash(_)));
    }
}
