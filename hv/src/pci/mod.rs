//! PCI: one bus with a `chipset` and functions with at most one window of registers in memory each.
//!
//! A guest accesses configuration space through mechanism #1 (ports 0xcf8 to 0xcff) and a
//! function's registers through its BAR. [`PciBus`] routes both to the [`PciFunction`]. The VMM
//! assigns the BARs. Firmware reassigns them, and a guest may move them: Linux does so with those
//! of functions that are inserted while it runs ([`HotPlug`]).
//!
//! Interrupts are MSI-X ([`Msix`]): each vector is an eventfd, which KVM turns into a message. From
//! machine version 5, virtio functions also have a [`Pin`], for drivers that do not enable MSI-X.
//! All that needs KVM is behind the trait [`Wiring`], so that unit tests run without it.
//!
//! A hot-plug disk's slot is stored with the domain, so that it is the same on each host to which
//! the guest moves. Slots of removed disks stay empty.
//!
//! An imported guest's interface may appear on an extra root bus, so that it keeps its name. It has
//! a slot number from [`SLOTS`] on, which gives it BARs, a pin and state sections like any function.
//! Only the ACPI tables declare such a bus. Firmware does not scan it, and so leaves its BARs at
//! their power-on addresses, for which the tables can have fixed windows.

mod bus;
mod chipset;
mod config;
mod hot_plug;
mod kvm;
mod msi;
mod msix;
mod pin;
#[cfg(test)]
mod routing_tests;
#[cfg(test)]
pub(crate) mod tests;
mod wiring;

pub use bus::{PciBus, PciFunction, PciRestoreError};
pub use chipset::{Chipset, FunctionId, IDE, PlainFunction, SUBSYSTEM, USB, VGA};
pub use config::{Bar, ClassCode, ConfigSpace, Identity, command};
pub use drover_vmm_api::config::{ExtraSlot, ExtraSlots, HOT_PLUG_SLOTS, hot_plug_slots};
pub use hot_plug::{HotPlug, REGISTER_BYTES as HOT_PLUG_REGISTER_BYTES};
pub use kvm::KvmWiring;
pub(crate) use msi::Msi;
pub use msix::{MSIX_CAPABILITY_BYTES, Msix};
pub use pin::{Pin, PinLines, pin_link};
pub use wiring::{MsiMessage, Wiring};

/// Start of the range in which the VMM assigns BARs. For direct kernel boot, the ACPI tables
/// declare this range.
pub const MMIO_START: u64 = 0xe000_0000;
/// Exclusive end of the range in which the VMM assigns BARs.
pub const MMIO_END: u64 = 0xfeb0_0000;
/// The range in which firmware may assign BARs (SeaBIOS allocates downwards). It ends at the I/O
/// APIC. RAM in this range takes precedence over BARs.
pub const WINDOWS: std::ops::Range<u64> = 0x8000_0000..0xfec0_0000;
/// First port of configuration mechanism #1.
pub const CONFIG_PORT_START: u16 = 0xcf8;
/// Exclusive end of the ports of configuration mechanism #1.
pub const CONFIG_PORT_END: u16 = 0xd00;
/// Slots of the bus, the host bridge's included.
pub const SLOTS: u8 = 32;
/// The slot numbers of functions on extra buses. Firmware assigns no BARs at their power-on
/// addresses: it needs less than 4,096 ports from 0xc000, and memory only at the ends of [`WINDOWS`].
pub const EXTRA_SLOTS: std::ops::Range<u8> = SLOTS..SLOTS + drover_types::INTERFACES_MAX as u8;
/// A slot's bit in a bitmap of bus 0. An extra slot has none.
pub fn slot_bit(slot: u8) -> u32 {
    1u32.checked_shl(slot.into()).unwrap_or(0)
}
/// Size of each function's window, bytes.
pub const WINDOW_BYTES: u64 = 0x8000;
/// The number of ports of a function that has any.
pub const PORT_BYTES: u16 = 0x80;
/// Power-on address of a slot's ports.
pub const fn ports_start(slot: u8) -> u16 {
    0xc000 + slot as u16 * PORT_BYTES
}
/// Power-on address of a slot's BAR. BARs are 1 MiB apart to make dumps easy to read.
pub const fn window_start(slot: u8) -> u64 {
    MMIO_START + ((slot as u64) << 20)
}
