//! The SMBIOS tables, from which a guest reads its vendor, its size and a UUID. That is the
//! domain's uid, unless an imported guest keeps its own.
//!
//! The layouts are those of SMBIOS 2.8 (DMTF DSP0134), whose 32-bit entry point old guests also
//! find. [Firmware](crate::firmware) loads the tables from [`files`]; for a kernel that the VMM
//! loads, [`write()`] places them.
//!
//! Guests act on these values, so they must not change within a machine version:
//!
//! - cloud-init and systemd recognise no platform by the vendor's name. They still find the seed by
//!   its label, and the hypervisor by CPUID.
//! - The serial number differs from the UUID's text, because cloud-init assumes EC2 if the two are
//!   equal and begin with `ec2`.
//! - There are no slots or onboard devices (types 9 and 41), from which interface names are derived.

use std::ops::Range;

use drover_vmm_api::config::{DomainConfig, FirmwareConfig};
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use crate::memory::{GuestMemory, LOW_RAM_END, Layout};

/// Address of the entry point when the VMM loads the kernel: guests scan from here to 1 MiB.
pub const START: GuestAddress = GuestAddress(0xf_0000);
/// Address of the structures, which end long before the VM generation id.
const STRUCTURES_START: u32 = START.0 as u32 + 32;

const VENDOR: &str = "Drover";
const PRODUCT: &str = "Virtual Machine";
/// Linux enables workarounds for firmware that is dated before 2008.
const FIRMWARE_DATE: &str = "01/01/2026";

/// Structure types.
mod kind {
    pub(super) const FIRMWARE: u8 = 0;
    pub(super) const SYSTEM: u8 = 1;
    pub(super) const BASEBOARD: u8 = 2;
    pub(super) const CHASSIS: u8 = 3;
    pub(super) const PROCESSOR: u8 = 4;
    pub(super) const MEMORY_ARRAY: u8 = 16;
    pub(super) const MEMORY_DEVICE: u8 = 17;
    pub(super) const MEMORY_RANGE: u8 = 19;
    pub(super) const BOOT_STATUS: u8 = 32;
    pub(super) const END: u8 = 127;
}

/// Values that most enumerations share.
const OTHER: u8 = 1;
const UNKNOWN: u8 = 2;
/// The handle of cache or error information that is not provided.
const NO_CACHE: u16 = 0xffff;
const NO_ERRORS: u16 = 0xfffe;

/// The fw_cfg files. Firmware fills in the address and corrects the checksums.
pub fn files(config: &DomainConfig) -> Vec<(&'static str, Vec<u8>)> {
    let structures = structures(config);
    vec![
        ("etc/smbios/smbios-anchor", entry_point(&structures, 0)),
        ("etc/smbios/smbios-tables", structures.concat()),
    ]
}

/// Writes the tables into guest memory.
///
/// # Errors
/// When memory ends below 1 MiB.
pub fn write(memory: &GuestMemory, config: &DomainConfig) -> Result<(), GuestMemoryError> {
    let structures = structures(config);
    memory.write_slice(&entry_point(&structures, STRUCTURES_START), START)?;
    memory.write_slice(&structures.concat(), GuestAddress(STRUCTURES_START.into()))
}

/// The entry point (5.2.1) for structures at `address`.
fn entry_point(structures: &[Vec<u8>], address: u32) -> Vec<u8> {
    let lengths = structures.iter().map(|structure| structure.len() as u16);
    let mut entry = [
        &b"_SM_\0\x1f\x02\x08"[..],
        &lengths.clone().max().unwrap_or(0).to_le_bytes(),
        &[0; 6],
        b"_DMI_\0",
        &lengths.sum::<u16>().to_le_bytes(),
        &address.to_le_bytes(),
        &(structures.len() as u16).to_le_bytes(),
        &[0x28],
    ]
    .concat();
    for (checksum, first) in [(0x15, 0x10), (0x04, 0)] {
        entry[checksum] = entry[first..].iter().fold(0, |sum: u8, byte| sum.wrapping_sub(*byte));
    }
    entry
}

fn structures(config: &DomainConfig) -> Vec<Vec<u8>> {
    let uid = Uuid::parse_str(&config.uid).unwrap_or_default();
    let uuid = config.system_uuid().ok().flatten().unwrap_or(uid);
    let version = config.machine().to_string();
    let is_uefi = matches!(config.active_firmware(), Some(FirmwareConfig::Uefi(_)));
    let mut all = vec![
        firmware(&version, is_uefi),
        system(&version, uid, uuid),
        baseboard(),
        chassis(),
        processor(config.vcpus as u8, config.vcpus_max() as u8),
        memory_array(config.memory_bytes),
        memory_device(config.memory_bytes),
    ];
    all.extend(ram(config).zip(0..).map(|(range, index)| memory_range(index, &range)));
    // Six reserved bytes, and "no errors".
    all.push(Structure::new(kind::BOOT_STATUS).bytes(&[0; 7]));
    all.push(Structure::new(kind::END));
    all.into_iter().map(Structure::finish).collect()
}

fn ram(config: &DomainConfig) -> impl Iterator<Item = Range<u64>> {
    const HIGH: u64 = 1 << 32;
    let boot_bytes = config.size_at_boot().memory_bytes;
    let low = boot_bytes.min(LOW_RAM_END);
    let added = Layout::new(boot_bytes).grown_to(config.memory_bytes).added();
    [0..low, HIGH..HIGH + boot_bytes - low, added].into_iter().filter(|range| !range.is_empty())
}

fn firmware(version: &str, is_uefi: bool) -> Structure {
    const SEGMENT: u16 = 0xe800;
    const CHARACTERISTICS_NOT_SUPPORTED: u64 = 1 << 3;
    const ACPI: u8 = 1;
    const UEFI: u8 = 1 << 3;
    const VIRTUAL_MACHINE: u8 = 1 << 4;
    Structure::new(kind::FIRMWARE)
        .strings(&[VENDOR, version])
        .word(SEGMENT)
        .strings(&[FIRMWARE_DATE])
        // The smallest ROM size.
        .bytes(&[0])
        .bytes(&CHARACTERISTICS_NOT_SUPPORTED.to_le_bytes())
        .bytes(&[ACPI, VIRTUAL_MACHINE | if is_uefi { UEFI } else { 0 }])
        // No release numbers.
        .bytes(&[0xff; 4])
}

fn system(version: &str, serial: Uuid, uuid: Uuid) -> Structure {
    const WOKEN_BY_POWER_SWITCH: u8 = 6;
    Structure::new(kind::SYSTEM)
        .strings(&[VENDOR, PRODUCT, version, &serial.simple().to_string()])
        // From SMBIOS 2.6, the first three fields are little endian.
        .bytes(&uuid.to_bytes_le())
        .bytes(&[WOKEN_BY_POWER_SWITCH])
        // SKU and family.
        .strings(&["", ""])
}

fn baseboard() -> Structure {
    const HOSTING_BOARD: u8 = 1;
    const MOTHERBOARD: u8 = 0x0a;
    Structure::new(kind::BASEBOARD)
        .strings(&[VENDOR, PRODUCT, "", "", ""])
        .bytes(&[HOSTING_BOARD])
        .strings(&[""])
        .word(handle(kind::CHASSIS))
        .bytes(&[MOTHERBOARD, 0])
}

fn chassis() -> Structure {
    const SAFE: u8 = 3;
    Structure::new(kind::CHASSIS)
        .strings(&[VENDOR])
        .bytes(&[OTHER])
        .strings(&["", "", ""])
        // The states of boot, power supply, temperature and security.
        .bytes(&[SAFE, SAFE, SAFE, UNKNOWN])
        // No OEM value, height, power cords, elements or SKU.
        .bytes(&[0; 9])
}

/// One socket with one thread per core, as in CPUID.
fn processor(vcpus: u8, vcpus_max: u8) -> Structure {
    const CENTRAL_PROCESSOR: u8 = 3;
    /// QEMU's nominal value. The real one changes with the node, and Microsoft's validation
    /// rejects 0.
    const SPEED_MHZ: u16 = 2000;
    const POPULATED_AND_ENABLED: u8 = 0x41;
    const CAPABLE_OF_64_BITS: u16 = 1 << 2;
    Structure::new(kind::PROCESSOR)
        .strings(&["CPU 0"])
        .bytes(&[CENTRAL_PROCESSOR, OTHER])
        .strings(&[VENDOR])
        // No id, version, voltage or external clock.
        .bytes(&[0; 12])
        .word(SPEED_MHZ)
        .word(SPEED_MHZ)
        .bytes(&[POPULATED_AND_ENABLED, OTHER])
        .word(NO_CACHE)
        .word(NO_CACHE)
        .word(NO_CACHE)
        .strings(&["", "", ""])
        // Cores, enabled cores and threads.
        .bytes(&[vcpus_max, vcpus, vcpus_max])
        .word(CAPABLE_OF_64_BITS)
        .word(OTHER.into())
}

fn memory_array(bytes: u64) -> Structure {
    const SYSTEM_MEMORY: u8 = 3;
    Structure::new(kind::MEMORY_ARRAY)
        // Location, use and error correction.
        .bytes(&[OTHER, SYSTEM_MEMORY, UNKNOWN])
        .kibibytes(bytes)
        .word(NO_ERRORS)
        // One device, and no extended capacity.
        .word(1)
        .bytes(&[0; 8])
}

fn memory_device(bytes: u64) -> Structure {
    const UNKNOWN_WIDTH: u16 = 0xffff;
    /// From this size on, the extended field applies.
    const EXTENDED_MIB: u32 = 0x7fff;
    const DIMM: u8 = 9;
    const RAM: u8 = 7;
    const OTHER_DETAIL: u16 = 1 << 1;
    let mib = (bytes >> 20) as u32;
    Structure::new(kind::MEMORY_DEVICE)
        .word(handle(kind::MEMORY_ARRAY))
        .word(NO_ERRORS)
        .word(UNKNOWN_WIDTH)
        .word(UNKNOWN_WIDTH)
        .word(mib.min(EXTENDED_MIB) as u16)
        .bytes(&[DIMM, 0])
        .strings(&["DIMM 0", ""])
        .bytes(&[RAM])
        .word(OTHER_DETAIL)
        // Unknown speed.
        .word(0)
        .strings(&[VENDOR, "", "", ""])
        // Unknown rank.
        .bytes(&[0])
        .bytes(&(if mib < EXTENDED_MIB { 0 } else { mib }).to_le_bytes())
        // Unknown clock speed and voltages.
        .bytes(&[0; 8])
}

fn memory_range(index: u8, range: &Range<u64>) -> Structure {
    Structure::numbered(kind::MEMORY_RANGE, index)
        .kibibytes(range.start)
        .kibibytes(range.end - 1)
        .word(handle(kind::MEMORY_ARRAY))
        // One device per row, and no extended addresses.
        .bytes(&[1])
        .bytes(&[0; 16])
}

/// The handle of the first structure of a type.
fn handle(kind: u8) -> u16 {
    u16::from(kind) << 8
}

/// Builds a structure (6.1): its fields in order, followed by the strings that they refer to.
struct Structure {
    fields: Vec<u8>,
    strings: Vec<String>,
}

impl Structure {
    fn new(kind: u8) -> Self {
        Self::numbered(kind, 0)
    }

    fn numbered(kind: u8, index: u8) -> Self {
        Self { fields: vec![kind, 0], strings: Vec::new() }.word(handle(kind) | u16::from(index))
    }

    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.fields.extend(bytes);
        self
    }

    fn word(self, value: u16) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    /// A size or address in KiB. The largest domain's memory ends below this field's 2 TiB.
    fn kibibytes(self, bytes: u64) -> Self {
        self.bytes(&((bytes >> 10) as u32).to_le_bytes())
    }

    /// One field for each text. An empty text is "not specified".
    fn strings(mut self, texts: &[&str]) -> Self {
        for text in texts {
            if text.is_empty() {
                self.fields.push(0);
            } else {
                self.strings.push((*text).to_owned());
                self.fields.push(self.strings.len() as u8);
            }
        }
        self
    }

    fn finish(mut self) -> Vec<u8> {
        self.fields[1] = self.fields.len() as u8;
        [&self.fields, self.strings.join("\0").as_bytes(), &[0, 0]].concat()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::{Value, json};

    use super::*;
    use crate::{acpi, memory};

    const UID: &str = "ec2e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";

    fn config(mut fields: Value) -> DomainConfig {
        for (name, value) in [("uid", UID), ("name", "domains/web")] {
            fields[name] = value.into();
        }
        (fields["epoch"], fields["machine_version"]) = (1.into(), 4.into());
        serde_json::from_value(fields).unwrap()
    }

    fn assert_decoded(config: &DomainConfig, lines: &[&str]) {
        let structures = structures(config);
        let dump = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &dump,
            [entry_point(&structures, 32), vec![0], structures.concat()].concat(),
        )
        .unwrap();
        let output =
            Command::new("/usr/sbin/dmidecode").arg("--from-dump").arg(dump.path()).output();
        let output = output.expect("scripts/lint-tools installs dmidecode");
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{text}");
        assert!(!text.contains('<'), "a field is out of specification: {text}");
        for line in lines {
            assert!(text.lines().any(|shown| shown.trim() == *line), "{line} is not in {text}");
        }
    }

    #[test]
    #[ignore = "needs dmidecode: scripts/lint-tools"]
    fn dmidecode_shows_the_identity_and_size() {
        let config = config(json!({ "vcpus": 2, "memory_bytes": 512 << 20, "hyper_v": true }));
        let lines = [
            "SMBIOS 2.8 present.",
            "System is a virtual machine",
            "Manufacturer: Drover",
            &format!("UUID: {UID}"),
            "Serial Number: ec2e0f0e6c6f4d3b8f1e0c6f7a9b2d11",
            "Chassis Handle: 0x0300",
            "Core Count: 2",
            "Maximum Capacity: 512 MB",
            "Size: 512 MB",
            "Ending Address: 0x0001FFFFFFF",
            "Status: No errors detected",
            "End Of Table",
        ];
        assert_decoded(&config, &lines);
    }

    #[test]
    #[ignore = "needs dmidecode: scripts/lint-tools"]
    fn dmidecode_shows_large_and_added_memory() {
        let boot_size = json!({ "vcpus": 8, "memory_bytes": 500_u64 << 30 });
        let config =
            config(json!({ "vcpus": 9, "memory_bytes": 512_u64 << 30, "boot_size": boot_size }));
        let ranges = ["Range Size: 3 GB", "Range Size: 497 GB", "Range Size: 12 GB"];
        assert_decoded(&config, &[&["Core Enabled: 9", "Size: 512 GB"][..], &ranges].concat());
    }

    /// The bytes are those of the example in DSP0134, 7.2.1, and QEMU's for `-uuid`.
    #[test]
    fn an_imported_guest_keeps_its_uuid() {
        let config = DomainConfig {
            machine_version: 7,
            smbios_uuid: Some("00112233-4455-6677-8899-aabbccddeeff".into()),
            ..config(json!({ "vcpus": 1, "memory_bytes": 32 << 20 }))
        };
        let system = &structures(&config)[1];
        assert_eq!(system[8..24], 0x3322_1100_5544_7766_8899_aabb_ccdd_eeff_u128.to_be_bytes());
        assert!(String::from_utf8_lossy(system).contains(&UID.replace('-', "")), "the serial");
    }

    /// SeaBIOS and OVMF ignore tables whose files differ in size from what the entry point says.
    #[test]
    fn firmware_and_a_loaded_kernel_get_the_same_tables() {
        let config = config(json!({ "vcpus": 1, "memory_bytes": 32 << 20 }));
        let [(_, anchor), (_, tables)] = <[_; 2]>::try_from(files(&config)).unwrap();
        assert_eq!(anchor.len(), 31);
        assert_eq!(anchor[0x16..0x18], (tables.len() as u16).to_le_bytes());

        let memory = memory::create(32 << 20).unwrap();
        write(&memory, &config).unwrap();
        let address: u32 = memory.read_obj(GuestAddress(START.0 + 0x18)).unwrap();
        let mut written = vec![0; tables.len()];
        memory.read_slice(&mut written, GuestAddress(address.into())).unwrap();
        assert_eq!(written, tables);
        assert!(u64::from(address) + tables.len() as u64 <= acpi::GENERATION_START.0);
    }
}
