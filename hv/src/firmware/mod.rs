//! Firmware boot: the devices, in addition to virtio, that unmodified BIOS or UEFI firmware needs
//! to start the boot loader on the guest's disk.
//!
//! ```text
//!  reset ─► ROM ─► fw_cfg: memory map, ACPI tables, boot order ─► virtio disk ─► boot loader
//!             │
//!             └─► chipset (pci::chipset), CMOS clock, power management timer
//! ```
//!
//! The machine is a PC with Intel's 440FX chipset, which SeaBIOS 1.16 and OVMF (edk2 2022.11 and
//! 2025.02) support as packaged by Debian (`seabios`, `ovmf`). The hardware requirements come from
//! their source code.
//!
//! - `boot_order` chooses the firmware and the order of devices. `boot_loader` and `el_torito`
//!   detect which firmware a disk or a CD needs.
//! - [`rom`] places the firmware's image in memory. It moves with the guest, as nodes may have
//!   different versions.
//! - [`flash`] holds the UEFI variables, below the code.
//! - [`fw_cfg`] is QEMU's firmware configuration device. Through it the firmware reads the
//!   [`files`].
//! - [`cmos`] is the battery-backed clock and memory, and [`hpet`] the high precision event timer.
//! - [`keyboard`] is the keyboard with its controller. Before machine version 4, the
//!   [screen](crate::screen) is a framebuffer in guest memory, which the guest configures through
//!   [`fw_cfg`]. From that version there are a [VGA card](crate::vga), [CD drives](crate::ide) and a
//!   [tablet](crate::usb).
//! - [`ports`](PcPorts) routes the accesses to them.
//!
//! Xen guests never use firmware, because SeaBIOS expects Xen's own loader when it sees Xen's
//! CPUID. A guest that has only ever booted through firmware, or has booted from a CD, keeps its
//! firmware: its network configuration may depend on PCI slots, which differ under direct boot.

mod boot_loader;
mod boot_order;
pub mod cmos;
mod el_torito;
pub mod files;
pub mod flash;
pub mod fw_cfg;
pub mod hpet;
pub mod keyboard;
mod pc_ports;
pub mod rom;

pub(crate) use boot_order::{boot_paths, fallback, for_cd_first, has_loader};
pub use flash::VariableFlash;
pub use pc_ports::{GuestClock, PcPorts};
pub use rom::Rom;
