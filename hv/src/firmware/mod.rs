//! Full virtualization: what a machine needs beside its virtio devices so that a PC's firmware, BIOS or
//! UEFI, runs in it, unmodified, and starts the boot loader on the guest's disk.
//!
//! ```text
//!  reset ─► ROM ─► fw_cfg: memory map, ACPI tables, boot order ─► virtio disk ─► boot loader
//!             │
//!             └─► chipset (pci::chipset), CMOS clock, power management timer
//! ```
//!
//! The machine is a PC with Intel's 440FX, which both SeaBIOS 1.16 and OVMF (edk2 2022.11 and 2025.02)
//! know, as Debian's packages `seabios` and `ovmf` have them. What they ask of a machine was read in
//! their source.
//!
//! - [`boot_loader`] finds out which firmware a disk is made for.
//! - [`rom`] places the firmware's image in memory. It moves with the guest, as nodes may have
//!   different versions.
//! - [`flash`] keeps UEFI's variables, before the code.
//! - [`fw_cfg`] is QEMU's firmware configuration device. Through it the firmware reads what
//!   [`files`] made.
//! - [`cmos`] is the battery-backed clock and memory.
//! - [`keyboard`] is the keyboard with its controller. The [screen](crate::screen) is guest memory, of
//!   which the guest tells through [`fw_cfg`].
//! - [`ports`](PcPorts) routes the accesses to them.

mod boot_loader;
pub mod cmos;
pub mod files;
pub mod flash;
pub mod fw_cfg;
pub mod keyboard;
mod pc_ports;
pub mod rom;

pub(crate) use boot_loader::{boot_order, for_disk};
pub use flash::VariableFlash;
pub use pc_ports::PcPorts;
pub use rom::Rom;
