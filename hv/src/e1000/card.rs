//! The card's state: register accesses, reset, interrupts and timers.

use std::time::{Duration, Instant};

use drover_types::MacAddress;

use super::eeprom::Eeprom;
use super::phy::{Phy, mdic};
use super::registers::{
    CTRL, CTRL_EXT, CTRL_EXT_EE_RST, EECD, EERD, END, ICR, ICS, IMC, IMS, ITR, MDIC, PBA, RCTL,
    Registers, STATISTICS, STATUS, TCTL, TDT, VET, cause, ctrl, rctl,
};
use super::transmit::Descriptor;
use crate::memory::GuestMemory;
use crate::net::HostLink;
use crate::net::tap::Offloads;
use crate::pci::{Pin, command};
use crate::state::{Decoder, Encoder, StateError};

/// The unit of ITR, the time from one interrupt to the next.
const ITR_UNIT: Duration = Duration::from_nanos(256);
/// An interrupt costs a driver about six VM exits, so they are at least 128 µs apart, as in QEMU.
/// That also stands in for the delay timers of the rings, which drivers set to less.
const ITR_MIN: u32 = 500;
/// An interrupt that only reports sent frames is not urgent. The next one waits this many times as long
/// as the driver took, which exceeds ITR only where VM exits are slow, as under nested virtualization.
const SENT_DELAY_FACTOR: u32 = 3;
const SENT_DELAY_MAX: Duration = Duration::from_millis(4);
/// 48 KiB of the packet buffer receive, and 16 KiB transmit.
const PBA_DEFAULT: u32 = 0x0010_0030;
const VET_DEFAULT: u32 = 0x8100;

pub(super) struct Card {
    pub(super) link: HostLink,
    pub(super) memory: GuestMemory,
    pub(super) registers: Registers,
    pub(super) phy: Phy,
    eeprom: Eeprom,
    /// The last context descriptor without and with segmentation. Drivers alternate between the two
    /// without loading them again.
    pub(super) contexts: [Descriptor; 2],
    /// The value of the address port.
    pub(super) selected_register: u32,
    /// The worker is to continue with the transmit ring.
    pub(super) has_backlog: bool,
    pub(super) is_paused: bool,
    mac: MacAddress,
    /// The PCI command register.
    command: u16,
    /// The state of the link when a change was last reported.
    had_link: bool,
    pin: Pin,
    is_pin_raised: bool,
    /// The pin is not raised again before this time.
    quiet_until: Instant,
    /// The same, if it would only report sent frames.
    sent_quiet_until: Instant,
    /// When such an interrupt was raised, until the driver unmasks interrupts again.
    sent_raised_at: Option<Instant>,
}

impl Card {
    pub(super) fn new(link: HostLink, mac: MacAddress, pin: Pin, memory: GuestMemory) -> Self {
        let mut card = Self {
            link,
            memory,
            registers: Registers::default(),
            phy: Phy::default(),
            eeprom: Eeprom::new(mac),
            contexts: Default::default(),
            selected_register: 0,
            has_backlog: false,
            is_paused: true,
            mac,
            command: 0,
            had_link: true,
            pin,
            is_pin_raised: false,
            quiet_until: Instant::now(),
            sent_quiet_until: Instant::now(),
            sent_raised_at: None,
        };
        card.registers[PBA] = PBA_DEFAULT;
        card.phy.reset();
        card.reset();
        card
    }

    /// Resets all but the PHY and PBA, which drivers set before.
    fn reset(&mut self) {
        let before = std::mem::take(&mut self.registers);
        self.registers[PBA] = before[PBA];
        self.registers[CTRL] = ctrl::FD | ctrl::SLU | ctrl::SPEED_1000;
        self.registers[VET] = VET_DEFAULT;
        self.registers.set_first_address(self.mac.bytes());
        self.eeprom.set_pins(0);
        self.contexts = Default::default();
    }

    pub(super) fn read(&mut self, offset: usize) -> u32 {
        match offset {
            STATUS => self.phy.mac_status(),
            EECD => self.eeprom.pins(),
            ICR => std::mem::take(&mut self.registers[ICR]),
            ICS => self.registers[ICR],
            END.. => 0,
            _ if STATISTICS.contains(&offset) => self.registers.take_counter(offset),
            _ => self.registers[offset],
        }
    }

    pub(super) fn write(&mut self, offset: usize, value: u32) {
        match offset {
            CTRL => {
                self.registers[CTRL] = value;
                if value & ctrl::PHY_RST != 0 {
                    self.phy.reset();
                }
                if value & ctrl::RST != 0 {
                    self.reset();
                }
            }
            EECD => self.eeprom.set_pins(value),
            EERD => self.registers[EERD] = self.eeprom.read_word(value),
            CTRL_EXT => self.registers[CTRL_EXT] = value & !CTRL_EXT_EE_RST,
            MDIC => {
                self.registers[MDIC] = self.phy.execute(value);
                self.raise(if value & mdic::INTERRUPT != 0 { cause::MDAC } else { 0 });
            }
            ICR => self.registers[ICR] &= !value,
            ICS => self.raise(value & cause::ALL),
            IMS => {
                self.registers[IMS] |= value & cause::ALL;
                if let Some(taken) = self.sent_raised_at.take().map(|at| at.elapsed()) {
                    let delay = (taken * SENT_DELAY_FACTOR).min(SENT_DELAY_MAX);
                    self.sent_quiet_until = Instant::now() + delay;
                }
            }
            IMC => self.registers[IMS] &= !value,
            RCTL => {
                if value & !self.registers[RCTL] & rctl::EN != 0 && !self.is_paused {
                    // A real card would have missed them.
                    self.link.drop_stale_frames();
                }
                self.registers[RCTL] = value;
            }
            TCTL | TDT => {
                self.registers[offset] = value;
                self.transmit();
            }
            STATUS | END.. => {}
            _ if STATISTICS.contains(&offset) => {}
            _ => self.registers[offset] = value,
        }
    }

    pub(super) fn set_command(&mut self, value: u16) {
        self.has_backlog |= value & !self.command & command::BUS_MASTER != 0;
        self.command = value;
    }

    pub(super) fn may_access_memory(&self) -> bool {
        self.command & command::BUS_MASTER != 0 && !self.is_paused
    }

    /// The address that the driver has set, for announcements.
    pub(super) fn current_mac(&self) -> MacAddress {
        let first = self.registers.addresses().find(|address| address[0] & 1 == 0);
        first.map_or(self.mac, MacAddress::from_bytes)
    }

    pub(super) fn raise(&mut self, causes: u32) {
        self.registers[ICR] |= causes;
    }

    pub(super) fn has_interrupt(&self) -> bool {
        self.registers.has(ICR, self.registers[IMS])
    }

    fn wants_pin(&self) -> bool {
        self.has_interrupt() && self.command & command::INTX_DISABLE == 0
    }

    fn reports_only_sent(&self) -> bool {
        !self.registers.has(ICR, self.registers[IMS] & !(cause::TXDW | cause::TXQE))
    }

    /// The earliest time for the pending interrupt.
    fn interrupt_due(&self) -> Instant {
        match self.reports_only_sent() {
            true => self.quiet_until.max(self.sent_quiet_until),
            false => self.quiet_until,
        }
    }

    /// Reports a change of the link, and sets the pin. Follows every access to the card.
    pub(super) fn update_interrupt(&mut self) {
        if std::mem::replace(&mut self.had_link, self.phy.has_link()) != self.had_link {
            self.raise(cause::LSC);
        }
        if self.is_paused || self.wants_pin() == self.is_pin_raised {
            return;
        }
        if !self.is_pin_raised {
            let now = Instant::now();
            if now < self.interrupt_due() {
                return;
            }
            self.sent_raised_at = self.reports_only_sent().then_some(now);
            self.quiet_until = now + ITR_UNIT * (self.registers[ITR] & 0xffff).max(ITR_MIN);
        }
        self.is_pin_raised = !self.is_pin_raised;
        self.pin.update(|| self.is_pin_raised);
    }

    /// When the worker has to call [`work`](Self::work) and update the interrupt.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let interrupt = (self.wants_pin() && !self.is_pin_raised).then(|| self.interrupt_due());
        let due = [interrupt, self.phy.negotiating_until, self.link.announcement_due()];
        due.into_iter().flatten().min().filter(|_| !self.is_paused)
    }

    /// Does the work that no register access triggers.
    pub(super) fn work(&mut self, now: Instant) {
        self.phy.negotiating_until.take_if(|end| *end <= now);
        self.link.announce_if_due(self.current_mac(), now);
        if self.has_backlog {
            self.transmit();
        }
    }

    pub(super) fn resume(&mut self) {
        (self.is_paused, self.has_backlog) = (false, true);
        // A restored interrupt controller may already have the line raised.
        (self.quiet_until, self.sent_quiet_until) = (Instant::now(), Instant::now());
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        self.registers.save(out);
        out.u32(self.selected_register);
        self.contexts.iter().flat_map(|context| context.0).for_each(|word| out.u32(word));
        self.phy.save(out);
        self.eeprom.save(out);
    }

    pub(super) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        self.registers = Registers::restore(fields)?;
        self.selected_register = fields.u32("e1000 selected register")?;
        for word in self.contexts.iter_mut().flat_map(|context| &mut context.0) {
            *word = fields.u32("e1000 context")?;
        }
        self.phy.restore(fields)?;
        self.eeprom.restore(fields)?;
        self.had_link = self.phy.has_link();
        self.link.restore(Offloads::default());
        Ok(())
    }
}
