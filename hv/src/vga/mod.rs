//! A VGA card with the Bochs extensions for linear framebuffers, which QEMU calls `std`. SeaBIOS
//! (`vgabios-stdvga.bin`), OVMF and Linux (`bochs`) have drivers for it. Other systems keep the
//! mode that the firmware has set.
//!
//! Drawing causes no VM exits, and all pixels migrate as guest memory:
//!
//! - Video memory is a region of guest memory at [`VIDEO_START`]. The guest sees it wherever BAR 0
//!   points.
//! - The legacy window at 0xA0000 is ordinary RAM. That suits text (0xB8000), its font (0xA0000) and
//!   the 256-colour mode. Banked modes copy the window when the bank changes. The four planes of
//!   the 16-colour modes fall together, so these modes appear in black and white.
//!
//! `registers` holds the I/O ports' state, and `render` turns it into a [`Frame`].

mod registers;
mod render;
#[cfg(test)]
mod tests;

use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress};

use crate::memory::{GuestMemory, VIDEO_BYTES, VIDEO_START};
use crate::pci::{self, Bar, ClassCode, ConfigSpace, Identity, PciFunction};
use crate::state::{self, MachineState, StateError, StateSection, kind};
use registers::{Registers, WINDOW_BYTES, WINDOW_START};
pub use render::Frame;

/// The PCI class of a VGA-compatible controller.
pub const VGA_CLASS: ClassCode = ClassCode(0x03, 0x00, 0x00);
/// The class of other display controllers. OVMF drives the card with either class.
pub const DISPLAY_CLASS: ClassCode = ClassCode(0x03, 0x80, 0x00);

/// Shows video memory to the guest at this address, or hides it.
pub type PlaceMemory = Box<dyn Fn(Option<u64>) + Send + Sync>;

/// The card.
pub struct Vga {
    memory: GuestMemory,
    config: Mutex<ConfigSpace>,
    registers: Mutex<Registers>,
    place: PlaceMemory,
}

impl std::fmt::Debug for Vga {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vga").finish_non_exhaustive()
    }
}

impl Vga {
    /// Creates the card in its power-on state. `memory` must have a region of video memory.
    pub fn new(memory: GuestMemory, class: ClassCode, place: PlaceMemory) -> Self {
        let identity = Identity {
            vendor: 0x1234,
            device: 0x1111,
            revision: 0,
            class,
            subsystem: pci::SUBSYSTEM,
        };
        let mut config = ConfigSpace::new(identity, None);
        config.add_bar(0, Bar::Memory { start: 0, bytes: VIDEO_BYTES as u32, prefetchable: true });
        config.allow_ports();
        Self { memory, config: Mutex::new(config), registers: Mutex::default(), place }
    }

    /// Handles a read; false when the port does not belong to the card.
    pub fn read_port(&self, port: u16, data: &mut [u8]) -> bool {
        Registers::owns(port) && {
            self.registers.lock().read(port, data);
            true
        }
    }

    /// Handles a write; false when the port does not belong to the card.
    pub fn write_port(&self, port: u16, data: &[u8]) -> bool {
        if !Registers::owns(port) {
            return false;
        }
        let mut registers = self.registers.lock();
        let old_bank = registers.bank();
        let clear_bytes = registers.write(port, data);
        let new_bank = registers.bank();
        let bank = |offset| VIDEO_START + offset;
        if let Some(offset) = old_bank.filter(|_| old_bank != new_bank) {
            self.copy_window(WINDOW_START, bank(offset));
        }
        for offset in (0..clear_bytes).step_by(WINDOW_BYTES) {
            let _ = self.memory.write_slice(&ZEROS, GuestAddress(bank(offset)));
        }
        if let Some(offset) = new_bank.filter(|_| old_bank != new_bank) {
            self.copy_window(bank(offset), WINDOW_START);
        }
        true
    }

    fn copy_window(&self, from: u64, to: u64) {
        let mut content = vec![0; WINDOW_BYTES];
        // Both ranges exist: a bank lies within video memory.
        let _ = self.memory.read_slice(&mut content, GuestAddress(from));
        let _ = self.memory.write_slice(&content, GuestAddress(to));
    }

    /// Draws the current picture. This may be called from any thread, at any time.
    pub fn render(&self, frame: &mut Frame) {
        let registers = self.registers.lock().clone();
        render::draw(&registers, &self.memory, frame);
    }

    fn place_memory(&self, config: &ConfigSpace) {
        (self.place)(config.bar(0).map(|(start, _)| start));
    }
}

static ZEROS: [u8; WINDOW_BYTES] = [0; WINDOW_BYTES];

/// It has no window, because KVM serves BAR 0 from a memory slot.
impl PciFunction for Vga {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.config.lock().read(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut config = self.config.lock();
        config.write(offset, data);
        self.place_memory(&config);
    }

    fn save(&self, id: u32) -> Vec<StateSection> {
        vec![state::section(kind::VGA, id, 1, |out| {
            self.config.lock().save(out);
            self.registers.lock().save(out);
        })]
    }

    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::VGA, id)?, 1)?;
        let mut config = self.config.lock();
        config.restore(&mut fields)?;
        self.registers.lock().restore(&mut fields)?;
        self.place_memory(&config);
        fields.finish("vga")
    }
}
