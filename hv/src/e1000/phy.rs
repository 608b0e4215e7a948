//! The PHY, a Marvell 88E1011 behind the MDIC register. Its link partner supports every speed, and
//! the speed limits nothing.

use std::time::{Duration, Instant};

use crate::state::{Decoder, Encoder, StateError};

/// Drivers clear their interrupts after they have restarted the negotiation, and then wait for the
/// one that reports the link. They are known to work with this delay, which QEMU has too.
const NEGOTIATION_TIME: Duration = Duration::from_millis(500);

/// Fields of MDIC.
pub(super) mod mdic {
    pub(crate) const REGISTER_SHIFT: u32 = 16;
    pub(crate) const PHY_SHIFT: u32 = 21;
    pub(crate) const WRITE: u32 = 1 << 26;
    pub(crate) const READ: u32 = 1 << 27;
    pub(crate) const READY: u32 = 1 << 28;
    pub(crate) const INTERRUPT: u32 = 1 << 29;
    pub(crate) const ERROR: u32 = 1 << 30;
}
const PHY_ADDRESS: u32 = 1;

/// The registers of IEEE 802.3, clause 22, and from 16 Marvell's.
pub(super) const CONTROL: usize = 0;
pub(super) const STATUS: usize = 1;
pub(super) const ID_HIGH: usize = 2;
pub(super) const ID_LOW: usize = 3;
pub(super) const ADVERTISEMENT: usize = 4;
const PARTNER_ABILITY: usize = 5;
const EXPANSION: usize = 6;
pub(super) const GIGABIT_CONTROL: usize = 9;
const GIGABIT_STATUS: usize = 10;
const EXTENDED_STATUS: usize = 15;
const SPECIFIC_CONTROL: usize = 16;
const SPECIFIC_STATUS: usize = 17;
const EXTENDED_CONTROL: usize = 20;
const REGISTERS: usize = 32;

/// The registers that a driver cannot change.
const CONSTANTS: [(usize, u16); 6] = [
    (ID_HIGH, 0x0141),
    (ID_LOW, 0x0c20),
    // 10 and 100 Mbit/s in both duplex modes, acknowledged.
    (PARTNER_ABILITY, 0x41e1),
    // The partner can negotiate.
    (EXPANSION, 0x0001),
    // Both receivers work, and the partner has 1000 Mbit/s in both duplex modes.
    (GIGABIT_STATUS, 0x3c00),
    (EXTENDED_STATUS, 0x3000),
];
/// The other registers after a reset: all speeds are negotiated.
const DEFAULTS: [(usize, u16); 5] = [
    (CONTROL, control::NEGOTIATE | control::FULL_DUPLEX | control::SPEED_1000),
    (ADVERTISEMENT, 0x0de1),
    (GIGABIT_CONTROL, 0x0e00),
    (SPECIFIC_CONTROL, 0x0360),
    (EXTENDED_CONTROL, 0x0d60),
];

pub(super) mod control {
    pub(crate) const SPEED_1000: u16 = 1 << 6;
    pub(crate) const FULL_DUPLEX: u16 = 1 << 8;
    pub(crate) const RESTART: u16 = 1 << 9;
    pub(crate) const POWER_DOWN: u16 = 1 << 11;
    pub(crate) const NEGOTIATE: u16 = 1 << 12;
    pub(crate) const SPEED_100: u16 = 1 << 13;
    pub(crate) const RESET: u16 = 1 << 15;
}

pub(super) mod status {
    /// The speeds, negotiation and the extended registers.
    pub(crate) const ABILITIES: u16 = 0x7949;
    pub(crate) const LINK: u16 = 1 << 2;
    pub(crate) const NEGOTIATED: u16 = 1 << 5;
}
/// In the specific status: the link is up, and its speed and duplex mode are known.
const RESOLVED_LINK: u16 = 3 << 10;

/// A speed as the MAC and the PHY encode it.
#[derive(Clone, Copy)]
enum Speed {
    Mbit10,
    Mbit100,
    Mbit1000,
}

/// From the best: the register and the bit that advertise a speed, and whether it is full duplex.
const MODES: [(usize, u16, (Speed, bool)); 5] = [
    (GIGABIT_CONTROL, 1 << 9, (Speed::Mbit1000, true)),
    (GIGABIT_CONTROL, 1 << 8, (Speed::Mbit1000, false)),
    (ADVERTISEMENT, 1 << 8, (Speed::Mbit100, true)),
    (ADVERTISEMENT, 1 << 7, (Speed::Mbit100, false)),
    (ADVERTISEMENT, 1 << 6, (Speed::Mbit10, true)),
];

#[derive(Default)]
pub(super) struct Phy {
    registers: [u16; REGISTERS],
    /// The end of the negotiation, during which the link is down.
    pub(super) negotiating_until: Option<Instant>,
    /// The interface was removed. As for virtio, the agent repeats that after a restore.
    pub(super) is_disconnected: bool,
}

impl Phy {
    pub(super) fn reset(&mut self) {
        *self = Self { is_disconnected: self.is_disconnected, ..Self::default() };
        DEFAULTS.into_iter().for_each(|(register, value)| self.registers[register] = value);
    }

    fn has_control(&self, bit: u16) -> bool {
        self.registers[CONTROL] & bit != 0
    }

    pub(super) fn has_link(&self) -> bool {
        let is_off = self.is_disconnected || self.has_control(control::POWER_DOWN);
        !is_off && self.negotiating_until.is_none()
    }

    /// The speed, and whether the link is full duplex.
    fn mode(&self) -> (Speed, bool) {
        if self.has_control(control::NEGOTIATE) {
            let best = MODES.iter().find(|(register, bit, _)| self.registers[*register] & bit != 0);
            return best.map_or((Speed::Mbit10, false), |(_, _, mode)| *mode);
        }
        let forced = [control::SPEED_1000, control::SPEED_100].map(|bit| self.has_control(bit));
        let speed = match forced {
            [true, _] => Speed::Mbit1000,
            [false, true] => Speed::Mbit100,
            [false, false] => Speed::Mbit10,
        };
        (speed, self.has_control(control::FULL_DUPLEX))
    }

    /// The MAC's STATUS register: duplex mode, link, and the speed as set and as detected.
    pub(super) fn mac_status(&self) -> u32 {
        let (speed, is_full_duplex) = self.mode();
        let speed = speed as u32;
        u32::from(is_full_duplex) | u32::from(self.has_link()) << 1 | speed << 6 | speed << 8
    }

    /// Executes a write to MDIC, and returns that register's new value.
    pub(super) fn execute(&mut self, request: u32) -> u32 {
        let register = (request >> mdic::REGISTER_SHIFT) as usize % REGISTERS;
        let done = request & !mdic::ERROR | mdic::READY;
        if request >> mdic::PHY_SHIFT & 0x1f != PHY_ADDRESS {
            return done | mdic::ERROR;
        }
        if request & mdic::READ != 0 {
            return done & !0xffff | u32::from(self.read(register));
        }
        if request & mdic::WRITE != 0 {
            self.write(register, request as u16);
        }
        done
    }

    fn read(&self, register: usize) -> u16 {
        let with_link = |bits| if self.has_link() { bits } else { 0 };
        match register {
            STATUS if self.has_control(control::NEGOTIATE) => {
                status::ABILITIES | with_link(status::LINK | status::NEGOTIATED)
            }
            STATUS => status::ABILITIES | with_link(status::LINK),
            SPECIFIC_STATUS => {
                let (speed, is_full_duplex) = self.mode();
                (speed as u16) << 14 | u16::from(is_full_duplex) << 13 | with_link(RESOLVED_LINK)
            }
            _ => {
                let constant = CONSTANTS.iter().find(|(other, _)| *other == register);
                constant.map_or(self.registers[register], |(_, value)| *value)
            }
        }
    }

    fn write(&mut self, register: usize, value: u16) {
        self.registers[register] = value;
        if register == CONTROL {
            // A reset through this register only applies the settings.
            self.registers[CONTROL] &= !(control::RESET | control::RESTART);
            if !self.has_control(control::NEGOTIATE) {
                self.negotiating_until = None;
            } else if value & control::RESTART != 0 {
                self.negotiating_until = Some(Instant::now() + NEGOTIATION_TIME);
            }
        }
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        self.registers.iter().for_each(|value| out.u16(*value));
        out.bool(self.negotiating_until.is_some());
    }

    pub(super) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        for value in &mut self.registers {
            *value = fields.u16("e1000 phy register")?;
        }
        let is_negotiating = fields.bool("e1000 phy negotiating")?;
        self.negotiating_until = is_negotiating.then(|| Instant::now() + NEGOTIATION_TIME);
        Ok(())
    }
}
