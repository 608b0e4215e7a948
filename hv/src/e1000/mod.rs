//! Intel's 82540EM, the e1000: a network card for guests without virtio drivers.
//!
//! ```text
//!  vCPU ── registers ─► card ─► transmit ring ─► tap
//!                        ▲ └──► interrupt pin
//!  worker ◄── tap, timer ┘ ───► receive ring
//! ```
//!
//! The reference is Intel's *PCI/PCI-X Family of Gigabit Ethernet Controllers Software Developer's
//! Manual*. Each register access is a VM exit, so the design avoids further costs:
//!
//! - Frames are sent on the vCPU that writes the ring's tail, without waking a thread. Only their
//!   headers are copied, and the host's kernel computes checksums and segments TCP.
//! - The worker reads the tap without the card's lock, and raises one interrupt for a batch. While
//!   the guest has no receive buffers, frames wait in the tap and the worker sleeps.
//! - The timer is set only when an interrupt has to be delayed.
//!
//! The card does not verify received checksums, which it reports to the driver, and stores zeros in
//! place of a frame's CRC. It has no loopback mode, flow control, wake-up or management function.

mod card;
mod eeprom;
mod phy;
mod receive;
mod registers;
mod ring;
#[cfg(test)]
mod tests;
mod transmit;
mod worker;

use std::io;
use std::time::{Duration, Instant};

use drover_types::MacAddress;
use parking_lot::Mutex;

use crate::memory::GuestMemory;
use crate::net::HostLink;
use crate::net::tap::Offloads;
use crate::pci::{self, Bar, ClassCode, ConfigSpace, Identity, PciFunction, Pin};
use crate::platform::{DrainTimeout, ThreadedDevice};
use crate::state::{self, MachineState, StateError, StateSection, kind};
use card::Card;
use worker::Worker;

/// The same as in QEMU, so that Windows recognises the card of an imported guest.
const IDENTITY: Identity = Identity {
    vendor: 0x8086,
    device: 0x100e,
    revision: 3,
    class: ClassCode(0x02, 0x00, 0x00),
    subsystem: pci::SUBSYSTEM,
};
const WINDOW_BYTES: u32 = 0x2_0000;
const PORTS_BAR: usize = 1;
const PORT_BYTES: u16 = 0x40;
/// The ports: a register's offset, and its value.
const IOADDR: u64 = 0;
const IODATA: u64 = 4;

/// The card as a PCI function. Dropping it ends its worker.
pub struct E1000 {
    /// Apart from the card, because the bus reads it for the accesses to other functions too.
    config: Mutex<ConfigSpace>,
    worker: Worker,
}

impl std::fmt::Debug for E1000 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("E1000").finish_non_exhaustive()
    }
}

impl E1000 {
    /// Creates the card for `slot` in its power-on state, paused.
    ///
    /// # Errors
    /// Fails if no descriptors or threads are left.
    pub fn new(
        link: HostLink,
        mac: MacAddress,
        slot: u8,
        pin: Pin,
        memory: GuestMemory,
    ) -> io::Result<Self> {
        if !link.is_inherited {
            // A tap keeps the offloads of its previous user.
            link.configure(Offloads::default());
        }
        let window = (pci::window_start(slot) as u32, WINDOW_BYTES);
        let mut config = ConfigSpace::new(IDENTITY, Some(window));
        config.add_bar(PORTS_BAR, Bar::Ports { start: pci::ports_start(slot), bytes: PORT_BYTES });
        config.add_pin();
        let worker = Worker::spawn(format!("e1000-{slot}"), Card::new(link, mac, pin, memory))?;
        Ok(Self { config: Mutex::new(config), worker })
    }

    /// Takes the link down, because the interface was removed from the domain.
    pub fn disconnect(&self) {
        self.worker.with(|card| card.phy.is_disconnected = true);
    }
}

/// Fills `data` from the 32-bit registers at `offset`, each of which is read once.
fn read_bytes(offset: u64, data: &mut [u8], mut read: impl FnMut(u64) -> u32) {
    let mut word = [0; 4];
    for (at, byte) in (offset..).zip(data) {
        if at == offset || at.is_multiple_of(4) {
            word = read(at & !3).to_le_bytes();
        }
        *byte = word[at as usize % 4];
    }
}

/// The registers that a write sets. The card ignores writes to a part of one.
fn written_words(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, u32)> {
    let words = data.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
    (offset..).step_by(4).zip(words).filter(|(at, _)| at.is_multiple_of(4))
}

impl PciFunction for E1000 {
    fn window(&self) -> Option<(u64, u64)> {
        self.config.lock().window()
    }

    fn ports(&self) -> Option<(u64, u64)> {
        self.config.lock().bar(PORTS_BAR)
    }

    fn read_ports(&self, offset: u64, data: &mut [u8]) {
        self.worker.with(|card| {
            read_bytes(offset, data, |port| match port {
                IOADDR => card.selected_register,
                IODATA => card.read(card.selected_register as usize),
                _ => 0,
            });
        });
    }

    fn write_ports(&self, offset: u64, data: &[u8]) {
        self.worker.with(|card| {
            for (port, value) in written_words(offset, data) {
                match port {
                    IOADDR => card.selected_register = value,
                    IODATA => card.write(card.selected_register as usize, value),
                    _ => {}
                }
            }
        });
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.config.lock().read(offset, data);
        if self.worker.with(|card| card.has_interrupt()) {
            ConfigSpace::show_pending_pin(offset, data);
        }
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut config = self.config.lock();
        config.write(offset, data);
        self.worker.with(|card| card.set_command(config.command()));
    }

    fn read_window(&self, offset: u64, data: &mut [u8]) {
        self.worker.with(|card| read_bytes(offset, data, |at| card.read(at as usize)));
    }

    fn write_window(&self, offset: u64, data: &[u8]) {
        self.worker.with(|card| {
            written_words(offset, data).for_each(|(at, value)| card.write(at as usize, value));
        });
    }

    fn save(&self, id: u32) -> Vec<StateSection> {
        vec![state::section(kind::E1000, id, 1, |out| {
            self.config.lock().save(out);
            self.worker.with(|card| card.save(out));
        })]
    }

    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::E1000, id)?, 1)?;
        let mut config = self.config.lock();
        config.restore(&mut fields)?;
        self.worker.with(|card| {
            card.set_command(config.command());
            card.restore(&mut fields)
        })?;
        fields.finish("e1000")
    }
}

impl ThreadedDevice for E1000 {
    fn pause_within(&self, wait_max: Duration) -> Result<(), DrainTimeout> {
        let paused = self.worker.between_turns(wait_max, |card| card.is_paused = true);
        paused.ok_or(DrainTimeout { device: "e1000", in_flight: 1, waited: wait_max })
    }

    fn resume(&self) {
        self.worker.with(Card::resume);
    }

    fn redirect_traffic(&self) {
        self.worker.with(|card| card.link.redirect_traffic(card.current_mac()));
    }

    fn announce(&self) {
        self.worker.with(|card| card.link.start_announcing(Instant::now()));
    }
}
