//! All ports and interrupt lines of the machine.

use drover_types::MachineVersion;

/// First port of the serial port, COM1.
pub const SERIAL: u16 = 0x3f8;
/// Number of I/O ports used by the serial port.
pub const SERIAL_PORTS: u16 = 8;
/// Interrupt line of the serial port.
pub const SERIAL_LINE: u32 = 4;

/// Keyboard interrupt line (firmware boot only).
pub const KEYBOARD_LINE: u32 = 1;

/// Interrupt lines of the primary and secondary IDE channel (firmware boot only).
pub const IDE_LINES: [u32; 2] = [14, 15];

/// Interrupt line for changes of the VM generation id.
pub const GENERATION_LINE: u32 = 5;

/// Interrupt line of PCI hot-plug.
pub fn hot_plug_line(version: MachineVersion) -> u32 {
    if version.has_pin_routes() { 6 } else { 10 }
}
/// First port of the PCI hot-plug registers.
pub const HOT_PLUG: u16 = 0x620;

/// Interrupt line for added vCPUs and memory.
pub fn hot_add_line(version: MachineVersion) -> u32 {
    if version.has_pin_routes() { 7 } else { 11 }
}
/// First port of the registers for added vCPUs and memory.
pub const HOT_ADD: u16 = 0x680;

/// pvpanic's port, the same as in QEMU.
pub const PANIC: u16 = 0x505;

/// PM1 status (2 bytes) and enable (2 bytes).
pub const PM1_EVENT: u16 = 0x600;
/// Size of the PM1 event block.
pub const PM1_EVENT_BYTES: u8 = 4;
/// PM1 control.
pub const PM1_CONTROL: u16 = 0x604;
/// Size of the PM1 control block.
pub const PM1_CONTROL_BYTES: u8 = 2;
/// The ACPI PM timer (firmware boot only).
pub const PM_TIMER: u16 = 0x608;
/// Size of the PM timer register.
pub const PM_TIMER_BYTES: u8 = 4;
/// The ACPI system control interrupt (SCI).
pub const SCI_LINE: u32 = 9;
/// The sleep type that turns the machine off (S5).
pub const SLEEP_TYPE_OFF: u16 = 5;
/// The S5 sleep type of Intel's PIIX4, which firmware writes without consulting the ACPI tables.
pub const SLEEP_TYPE_OFF_PIIX4: u16 = 0;

/// The reset control register. It overlaps PCI's configuration address register, which handles
/// 4-byte accesses.
pub const RESET: u16 = 0xcf9;
/// The value that resets the machine: full reset and the reset bit.
pub const RESET_VALUE: u8 = 0x06;
/// Any value with this bit resets the machine.
pub const RESET_BIT: u8 = 0x04;

/// The real-time clock's index register; its data register is the next port.
pub const RTC_INDEX: u16 = 0x70;

/// The real-time clock's interrupt line.
pub const RTC_LINE: u32 = 8;

/// The lines of the four PCI interrupt links in machine versions 5 and 6.
pub const PCI_LINES: [u32; 4] = [17, 18, 19, 16];
/// The lines to which SeaBIOS and OVMF route the links. They apply from machine version 7.
pub const FIRMWARE_PCI_LINES: [u32; 4] = [10, 10, 11, 11];
/// The same without firmware. Adjacent slots get different lines.
pub const DIRECT_PCI_LINES: [u32; 4] = [10, 11, 10, 11];
/// The lines to which the HPET's timers can be routed, the same as in Intel's chipsets.
pub const HPET_LINES: [u32; 4] = [20, 21, 22, 23];

/// The keyboard controller's data port.
pub const KEYBOARD_DATA: u16 = 0x60;
/// The keyboard controller's command port, another way to reset a PC.
pub const KEYBOARD_COMMAND: u16 = 0x64;
/// The keyboard controller's command that resets the machine.
pub const KEYBOARD_RESET: u8 = 0xfe;
