//! The fw_cfg files that firmware reads: the memory map, the ACPI tables with their loader
//! commands, and the boot order.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use drover_types::MachineVersion;
use drover_vmm_api::config::{FirmwareConfig, video_rom};
use vm_memory::GuestAddress;

use super::fw_cfg::{RAMFB, RAMFB_BYTES};
use crate::acpi::{Hardware, RSDP_CHECKSUMS, TABLE_ALIGNMENT, TABLE_CHECKSUM, Tables};
use crate::memory::{LOW_RAM_END, PAGE_BYTES};
use crate::platform::ports;

/// Reserved area at the end of the RAM below 4 GiB, which holds the VM generation id. Its size
/// keeps the end of usable RAM aligned.
const RESERVED_BYTES: u64 = 64 << 10;
/// Pages that KVM needs for real mode on Intel CPUs: one for the identity map and three for the
/// TSS.
pub const IDENTITY_MAP_START: u64 = 0xfeff_c000;
/// Address of the task state segment.
pub const TASK_STATE_START: u64 = IDENTITY_MAP_START + PAGE_BYTES;
const KVM_BYTES: u64 = 4 * PAGE_BYTES;

/// The fw_cfg file names that QEMU uses.
const TABLES: &str = "etc/acpi/tables";
const RSDP: &str = "etc/acpi/rsdp";
/// The VGA option ROM that a BIOS needs for the [screen](crate::screen); UEFI has its own.
pub const VIDEO_ROM: &str = "vgaroms/vgabios-ramfb.bin";
/// The option ROM of the [VGA card](crate::vga), which SeaBIOS finds by the card's PCI ids.
const VGA_ROM: &str = "pci1234,1111.rom";
/// Maximum size of these ROMs in bytes. Debian's have up to 39 KiB.
const VIDEO_ROM_BYTES_MAX: u64 = 64 << 10;

/// The address of the VM generation id for the given memory size.
pub fn generation_start(memory_bytes: u64) -> GuestAddress {
    GuestAddress(memory_bytes.min(LOW_RAM_END) - RESERVED_BYTES)
}

/// The files, by name. `devices` are the paths of the boot devices, in the order in which they are
/// tried.
pub fn files(
    hardware: &Hardware,
    memory_bytes: u64,
    devices: &[String],
) -> Vec<(&'static str, Vec<u8>)> {
    let mut tables = Tables::new(hardware, 0);
    for table in &tables.summed {
        // The firmware computes the checksum over all bytes, including this one.
        tables.bytes[table.start + TABLE_CHECKSUM] = 0;
    }
    let loader = loader(&tables);
    for (at, _) in RSDP_CHECKSUMS {
        tables.rsdp[at] = 0;
    }
    // "HALT" stops the firmware from trying other devices.
    let paths = devices.iter().map(|path| format!("{path}\n"));
    let boot_order = paths.collect::<String>() + "HALT\0";
    vec![
        ("etc/e820", memory_map(memory_bytes, hardware.added_memory)),
        (TABLES, tables.bytes),
        (RSDP, tables.rsdp),
        ("etc/table-loader", loader),
        ("bootorder", boot_order.into_bytes()),
        // The BIOS mirrors its screen to the serial port, and does not retry a failed boot.
        ("etc/sercon-port", u64::from(ports::SERIAL).to_le_bytes().to_vec()),
        ("etc/boot-fail-wait", u64::MAX.to_le_bytes().to_vec()),
    ]
}

/// The files for the screen and its pointer. A BIOS needs a VGA option ROM, and shows nothing
/// without it.
pub fn screen_files(
    firmware: &FirmwareConfig,
    vga_bios_dir: Option<&Path>,
    machine: MachineVersion,
) -> Vec<(&'static str, Vec<u8>)> {
    let (mut files, rom) = match machine.has_pc_devices() {
        // SeaBIOS would wait 100 ms for a device in the empty USB port.
        true => (vec![("etc/usb-time-sigatt", vec![0; 8])], VGA_ROM),
        // The guest writes the framebuffer's configuration into this file.
        false => (vec![(RAMFB, vec![0; RAMFB_BYTES])], VIDEO_ROM),
    };
    if let FirmwareConfig::Bios { image } = firmware {
        let path = video_rom(image, vga_bios_dir, machine);
        let mut program = Vec::new();
        let read = File::open(&path)
            .and_then(|file| file.take(VIDEO_ROM_BYTES_MAX).read_to_end(&mut program));
        match read {
            Ok(_) => files.push((rom, program)),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot load the VGA BIOS: the domain has no screen");
            }
        }
    }
    files
}

/// Builds the E820 memory map: address, length and type of each range.
fn memory_map(memory_bytes: u64, added: (u64, u64)) -> Vec<u8> {
    const RAM: u32 = 1;
    const RESERVED: u32 = 2;
    let low = memory_bytes.min(LOW_RAM_END);
    let reserved = generation_start(memory_bytes).0;
    let ranges = [
        (0, reserved, RAM),
        (reserved, low - reserved, RESERVED),
        (IDENTITY_MAP_START, KVM_BYTES, RESERVED),
        (1 << 32, memory_bytes - low, RAM),
        (added.0, added.1, RAM),
    ];
    let ranges = ranges.into_iter().filter(|(_, length, _)| *length > 0);
    ranges
        .flat_map(|(start, length, kind)| {
            [&start.to_le_bytes()[..], &length.to_le_bytes(), &kind.to_le_bytes()].concat()
        })
        .collect()
}

/// A checksum over a range of a file, stored at offset `at`.
struct Checksum {
    at: u32,
    start: u32,
    bytes: u32,
}

/// Builds the 128-byte table-loader commands that the firmware executes to install the tables. See
/// QEMU's `hw/acpi/bios-linker-loader.c`.
fn loader(tables: &Tables) -> Vec<u8> {
    let mut commands = Vec::new();
    // The tables can go anywhere. The RSDP must be below 1 MiB, where guests scan for it.
    commands.extend(allocate(TABLES, TABLE_ALIGNMENT as u32, 1));
    commands.extend(allocate(RSDP, 16, 2));
    for (at, bytes) in &tables.pointers {
        commands.extend(add_pointer(TABLES, *at as u32, *bytes));
    }
    for (at, bytes) in &tables.rsdp_pointers {
        commands.extend(add_pointer(RSDP, *at as u32, *bytes));
    }
    for table in &tables.summed {
        let (start, bytes) = (table.start as u32, table.len() as u32);
        let at = start + TABLE_CHECKSUM as u32;
        commands.extend(add_checksum(TABLES, &Checksum { at, start, bytes }));
    }
    for (at, bytes) in RSDP_CHECKSUMS {
        let checksum = Checksum { at: at as u32, start: 0, bytes: bytes as u32 };
        commands.extend(add_checksum(RSDP, &checksum));
    }
    commands
}

/// Loads a file into memory.
fn allocate(file: &str, alignment: u32, zone: u8) -> Vec<u8> {
    command(1, &[&name(file), &alignment.to_le_bytes(), &[zone]])
}

/// Relocates a pointer in a file by adding the tables' base address.
fn add_pointer(file: &str, at: u32, bytes: u8) -> Vec<u8> {
    command(2, &[&name(file), &name(TABLES), &at.to_le_bytes(), &[bytes]])
}

fn add_checksum(file: &str, sum: &Checksum) -> Vec<u8> {
    let numbers = [sum.at, sum.start, sum.bytes].map(u32::to_le_bytes).concat();
    command(3, &[&name(file), &numbers])
}

fn command(number: u32, parts: &[&[u8]]) -> Vec<u8> {
    const BYTES: usize = 128;
    let mut command = [&number.to_le_bytes()[..], &parts.concat()].concat();
    command.resize(BYTES, 0);
    command
}

fn name(file: &str) -> [u8; 56] {
    std::array::from_fn(|at| file.as_bytes().get(at).copied().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pci;

    const HARDWARE: Hardware = Hardware {
        vcpus_max: None,
        added_memory: (0, 0),
        vcpus: 2,
        generation: None,
        pci_windows: (pci::WINDOWS.start, pci::WINDOWS.end),
        is_pc: true,
        version: MachineVersion::FIRST,
        named_slots: 0,
        interface_slots: 0,
        extra_slots: [None; 4],
        boot_bytes: 1 << 30,
        has_tpm: false,
    };

    fn number(bytes: &[u8], at: usize) -> usize {
        u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize
    }

    #[test]
    fn loader_commands_produce_valid_tables() {
        load_as_firmware(&HARDWARE);
        let rsdp = load_as_firmware(&Hardware { version: 7.into(), ..HARDWARE });
        assert_eq!(number(&rsdp, 16) >> 16, 0x1ffe, "the address of the RSDT");
    }

    /// Loads the files, executes the commands and checks the result. Returns the RSDP.
    fn load_as_firmware(hardware: &Hardware) -> Vec<u8> {
        const PLACES: [(&str, u64); 2] = [(TABLES, 0x1ffe_0000), (RSDP, 0xf_5000)];
        let files = files(hardware, 1 << 30, &[]);
        let file = |name: &str| files.iter().find(|(other, _)| *other == name).unwrap().1.clone();
        let mut placed = PLACES.map(|(name, _)| file(name));
        let index = |command: &[u8], at: usize| {
            let text = command[at..at + 56].split(|byte| *byte == 0).next().unwrap();
            PLACES.iter().position(|(name, _)| name.as_bytes() == text).unwrap()
        };
        for command in file("etc/table-loader").chunks(128) {
            let target = index(command, 4);
            match number(command, 0) {
                1 => {}
                2 => {
                    let (at, bytes) = (number(command, 116), usize::from(command[120]));
                    let place = PLACES[index(command, 60)].1;
                    let mut value = [0; 8];
                    value[..bytes].copy_from_slice(&placed[target][at..at + bytes]);
                    let value = (u64::from_le_bytes(value) + place).to_le_bytes();
                    placed[target][at..at + bytes].copy_from_slice(&value[..bytes]);
                }
                3 => {
                    let [at, start, bytes] = [60, 64, 68].map(|field| number(command, field));
                    let sum = |sum: u8, byte: &u8| sum.wrapping_add(*byte);
                    let sum = placed[target][start..start + bytes].iter().fold(0, sum);
                    placed[target][at] = sum.wrapping_neg();
                }
                other => panic!("command {other}"),
            }
        }
        let there = Tables::new(hardware, PLACES[0].1);
        assert!(placed == [there.bytes, there.rsdp.clone()]);
        there.rsdp
    }

    #[test]
    fn the_memory_map_has_all_ram_once() {
        let rows = |memory_bytes| -> Vec<(u64, u64, usize)> {
            let long =
                |row: &[u8], at: usize| u64::from_le_bytes(row[at..at + 8].try_into().unwrap());
            let map = memory_map(memory_bytes, (0, 0));
            map.chunks(20).map(|row| (long(row, 0), long(row, 8), number(row, 16))).collect()
        };
        let kvm = (0xfeff_c000, 0x4000, 2);
        assert_eq!(rows(1 << 30), [(0, 0x3fff_0000, 1), (0x3fff_0000, 0x1_0000, 2), kvm]);
        let four = [(0, 0xbfff_0000, 1), (0xbfff_0000, 0x1_0000, 2), kvm, (1 << 32, 1 << 30, 1)];
        assert_eq!(rows(4 << 30), four);
    }

    #[test]
    fn a_bios_needs_a_video_rom() {
        let folder = tempfile::tempdir().unwrap();
        let bios = FirmwareConfig::Bios { image: folder.path().join("bios-256k.bin") };
        assert_eq!(screen_files(&bios, None, MachineVersion::FIRST), [(RAMFB, vec![0; 28])]);
        std::fs::write(folder.path().join("vgabios-ramfb.bin"), b"draws").unwrap();
        assert_eq!(
            screen_files(&bios, None, MachineVersion::FIRST)[1],
            (VIDEO_ROM, b"draws".to_vec())
        );
        std::fs::write(folder.path().join("vgabios-stdvga.bin"), b"vga").unwrap();
        assert_eq!(screen_files(&bios, None, 4.into())[1], (VGA_ROM, b"vga".to_vec()));
        let elsewhere = FirmwareConfig::Bios { image: "/seabios/bios-256k.bin".into() };
        assert_eq!(screen_files(&elsewhere, Some(folder.path()), 4.into())[1].1, b"vga");
    }

    #[test]
    fn disks_are_tried_in_order() {
        let files = files(&HARDWARE, 1 << 30, &["/b".into(), "/a".into()]);
        let order = &files.iter().find(|(name, _)| *name == "bootorder").unwrap().1;
        let expected = "/b\n/a\nHALT\0";
        assert_eq!(std::str::from_utf8(order).unwrap(), expected);
    }
}
