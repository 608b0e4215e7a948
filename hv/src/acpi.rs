//! The ACPI tables, from which a guest learns its hardware: CPUs, interrupt controllers, buses, the
//! power button, and how to power off and reset.
//!
//! They describe the fixed hardware of the [`power`](crate::platform::power) device, the in-kernel
//! interrupt controllers, the PCI bus with its hot-plug slots, the serial port, pvpanic, and the VM
//! generation id if the domain has [one](crate::machine::generation). Interrupts of hot-plug and
//! generation id go to generic event devices (ACPI 6.5, 5.6.9), whose method `_EVT` notifies the
//! drivers.
//!
//! For a kernel that the VMM loads, [`write()`] places them in the reserved area below 1 MiB. The
//! tables then also declare legacy PC hardware absent (VGA, CMOS clock, 8042), so that guests do
//! not spend time probing for it. [Firmware](crate::firmware) places them itself, using
//! [`Tables::pointers`] and [`Tables::summed`].
//!
//! Field offsets are those of the ACPI specification 6.5: FADT 5.2.9, FACS 5.2.10, MADT 5.2.12.

mod hot_add;

use std::ops::Range;

use acpi_tables::aml::{
    Acquire, AddressSpace, AddressSpaceCacheable, And, Arg, Device, EISAName, Field,
    FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule, IO, If, Interrupt, Method,
    MethodCall, Mutex, Name, Notify, OpRegion, OpRegionSpace, Package, Path, Release,
    ResourceTemplate, Scope, Store,
};
use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use acpi_tables::{Aml, AmlSink, aml};
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use crate::memory::GuestMemory;
use crate::pci;
use crate::platform::ports;

/// Address of the RSDP; the other tables follow it. The area is reserved in the memory map.
const RSDP_START: GuestAddress = GuestAddress(0xe_0000);
/// Address of the VM generation id (16 bytes) when the VMM loads the kernel: a page of its own in
/// the reserved area.
pub const GENERATION_START: GuestAddress = GuestAddress(0xf_f000);
/// Exclusive end of the table area.
const TABLES_END: u64 = GENERATION_START.0;
/// Guest-physical address of the in-kernel I/O APIC.
const IOAPIC_START: u32 = 0xfec0_0000;
/// Guest-physical address of every CPU's local APIC.
const LOCAL_APIC_START: u32 = 0xfee0_0000;

const OEM_ID: [u8; 6] = *b"DROVER";
const OEM_TABLE_ID: [u8; 8] = *b"DROVERVM";
const OEM_REVISION: u32 = 1;
/// Length of the header of a system description table, bytes.
const HEADER_BYTES: u32 = 36;

/// The hardware that the tables describe.
#[derive(Debug, Clone, Copy)]
pub struct Hardware {
    /// The number of vCPUs.
    pub vcpus: u32,
    /// The most vCPUs that the guest can grow to; `None` if the machine has no hot-add.
    pub vcpus_max: Option<u32>,
    /// The start and length of the RAM that was added before this boot.
    pub added_memory: (u64, u64),
    /// Address of the VM generation id, if the domain has one.
    pub generation: Option<GuestAddress>,
    /// The address range available for PCI BARs.
    pub pci_windows: (u64, u64),
    /// Whether the machine has the legacy PC hardware that [firmware](crate::firmware) needs.
    pub is_pc: bool,
}

/// The tables and their relocation information.
#[derive(Debug)]
pub struct Tables {
    /// All tables but the RSDP. They must begin at a multiple of [`TABLE_ALIGNMENT`].
    pub bytes: Vec<u8>,
    /// The root pointer (RSDP), which guests scan for.
    pub rsdp: Vec<u8>,
    /// Offset and width of each table pointer in `bytes`.
    pub pointers: Vec<(usize, u8)>,
    /// Ranges of the tables in `bytes` that have a checksum (at offset 9).
    pub summed: Vec<Range<usize>>,
}

/// The alignment that the FACS requires, used for all tables.
pub const TABLE_ALIGNMENT: u64 = 64;
/// Offset of the 8-byte XSDT address in the RSDP.
pub const RSDP_XSDT: usize = 24;
/// Offset of the checksum in a table.
pub const TABLE_CHECKSUM: usize = 9;

impl Tables {
    /// Builds the tables for the load address `start`.
    pub fn new(hardware: &Hardware, start: u64) -> Self {
        let mut tables = Self { bytes: vec![], rsdp: vec![], pointers: vec![], summed: vec![] };
        let facs = start + tables.place(&facs()) as u64;
        let dsdt = tables.place_summed(&dsdt(hardware));
        let fadt = tables.place_summed(&fadt(facs, start + dsdt as u64, hardware.is_pc));
        tables.pointers.extend([(fadt + 36, 4), (fadt + 40, 4), (fadt + 140, 8)]);
        let madt = tables.place_summed(&madt(hardware));
        let mut xsdt = sdt(*b"XSDT", 1);
        for table in [fadt, madt] {
            xsdt.append_slice(&(start + table as u64).to_le_bytes());
        }
        let xsdt = tables.place_summed(&xsdt);
        let header = xsdt + HEADER_BYTES as usize;
        tables.pointers.extend([(header, 8), (header + 8, 8)]);
        Rsdp::new(OEM_ID, start + xsdt as u64).to_aml_bytes(&mut tables.rsdp);
        tables
    }

    /// Appends a table and returns its offset.
    fn place(&mut self, table: &[u8]) -> usize {
        let start = self.bytes.len().next_multiple_of(TABLE_ALIGNMENT as usize);
        self.bytes.resize(start, 0);
        self.bytes.extend(table);
        start
    }

    fn place_summed(&mut self, table: &Sdt) -> usize {
        let start = self.place(table.as_slice());
        self.summed.push(start..self.bytes.len());
        start
    }
}

/// Writes the tables into guest memory, and returns the RSDP's address.
///
/// # Errors
/// When memory ends below 1 MiB.
pub fn write(memory: &GuestMemory, hardware: &Hardware) -> Result<GuestAddress, GuestMemoryError> {
    let start = (RSDP_START.0 + Rsdp::len() as u64).next_multiple_of(TABLE_ALIGNMENT);
    let tables = Tables::new(hardware, start);
    assert!(start + tables.bytes.len() as u64 <= TABLES_END, "the ACPI tables outgrew their area");
    memory.write_slice(&tables.bytes, GuestAddress(start))?;
    memory.write_slice(&tables.rsdp, RSDP_START)?;
    Ok(RSDP_START)
}

fn sdt(signature: [u8; 4], revision: u8) -> Sdt {
    Sdt::new(signature, HEADER_BYTES, revision, OEM_ID, OEM_TABLE_ID, OEM_REVISION)
}

/// The firmware control structure. It has only a header, as the machine does not sleep.
fn facs() -> [u8; 64] {
    let mut table = [0; 64];
    table[..4].copy_from_slice(b"FACS");
    table[4] = 64;
    // Version.
    table[32] = 2;
    table
}

fn fadt(facs: u64, dsdt: u64, is_pc: bool) -> Sdt {
    const LENGTH: u32 = 276;
    /// No VGA to probe.
    const BOOT_ARCH: u16 = 1 << 2;
    const KEYBOARD_CONTROLLER: u16 = 1 << 1;
    const NO_CMOS_CLOCK: u16 = 1 << 5;
    /// WBINVD works, C1 works on all CPUs, no sleep button, a reset register. As bit 4 is 0, the
    /// power button is fixed hardware.
    const FLAGS: u32 = 1 | 1 << 2 | 1 << 5 | 1 << 10;
    /// A latency above ACPI's limit: C2 and C3 are not supported.
    const NO_C_STATE: u16 = 0xfff;

    let mut table = Sdt::new(*b"FACP", LENGTH, 6, OEM_ID, OEM_TABLE_ID, OEM_REVISION);
    table.write_u32(36, facs as u32);
    table.write_u32(40, dsdt as u32);
    // Preferred profile: enterprise server.
    table.write_u8(45, 4);
    table.write_u16(46, ports::SCI_LINE as u16);
    table.write_u32(56, ports::PM1_EVENT.into());
    table.write_u32(64, ports::PM1_CONTROL.into());
    table.write_u8(88, ports::PM1_EVENT_BYTES);
    table.write_u8(89, ports::PM1_CONTROL_BYTES);
    table.write_u16(96, NO_C_STATE);
    table.write_u16(98, NO_C_STATE + 1);
    table.write_u16(109, BOOT_ARCH | if is_pc { KEYBOARD_CONTROLLER } else { NO_CMOS_CLOCK });
    table.write_u32(112, FLAGS);
    table.write_bytes(116, &io_register(ports::RESET, 1));
    table.write_u8(128, ports::RESET_VALUE);
    // Minor version 5: ACPI 6.5.
    table.write_u8(131, 5);
    // Only the 32-bit FACS address is set (if both are, they must match). The DSDT gets both.
    table.write_u64(140, dsdt);
    table.write_bytes(148, &io_register(ports::PM1_EVENT, ports::PM1_EVENT_BYTES));
    table.write_bytes(172, &io_register(ports::PM1_CONTROL, ports::PM1_CONTROL_BYTES));
    if is_pc {
        table.write_u32(76, ports::PM_TIMER.into());
        table.write_u8(91, ports::PM_TIMER_BYTES);
        table.write_bytes(208, &io_register(ports::PM_TIMER, ports::PM_TIMER_BYTES));
    }
    table
}

/// A generic address structure for a register of this many bytes at a port.
fn io_register(port: u16, bytes: u8) -> [u8; 12] {
    let mut register = [0; 12];
    register[0] = 1;
    register[1] = bytes * 8;
    // Access size: bytes, words, double words.
    register[3] = match bytes {
        1 => 1,
        2 => 2,
        _ => 3,
    };
    register[4..6].copy_from_slice(&port.to_le_bytes());
    register
}

/// A local APIC's entry. An absent vCPU is marked as online capable.
fn local_apic(id: u32, is_present: bool) -> [u8; 8] {
    [0, 8, id as u8, id as u8, if is_present { 1 } else { 2 }, 0, 0, 0]
}

fn madt(hardware: &Hardware) -> Sdt {
    /// The machine also has PICs.
    const PCAT_COMPATIBLE: u32 = 1;
    /// An override's flags: active high, level triggered.
    const HIGH_LEVEL: u16 = 0b1101;
    /// The local APIC's non-maskable line.
    const LINT1: u8 = 1;

    let mut table = sdt(*b"APIC", 5);
    table.append_slice(&LOCAL_APIC_START.to_le_bytes());
    table.append_slice(&PCAT_COMPATIBLE.to_le_bytes());
    let vcpus = hardware.vcpus_max.unwrap_or(hardware.vcpus);
    for id in 0..vcpus {
        table.append_slice(&local_apic(id, id < hardware.vcpus));
    }
    // The I/O APIC takes the first ID after the CPUs, with GSI base 0.
    let mut ioapic = vec![1, 12, vcpus as u8, 0];
    ioapic.extend(IOAPIC_START.to_le_bytes());
    ioapic.extend(0u32.to_le_bytes());
    table.append_slice(&ioapic);
    // Interrupt source override: ISA IRQ 9 is the level-triggered SCI.
    let mut sci = vec![2, 10, 0, ports::SCI_LINE as u8];
    sci.extend(ports::SCI_LINE.to_le_bytes());
    sci.extend(HIGH_LEVEL.to_le_bytes());
    table.append_slice(&sci);
    // NMIs come in at LINT1 of every CPU.
    table.append_slice(&[4, 6, 0xff, 0, 0, LINT1]);
    table
}

fn dsdt(hardware: &Hardware) -> Sdt {
    let (windows_start, windows_end) = hardware.pci_windows;
    let pci = Device::new(
        "_SB_.PCI0".into(),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0A03")),
            &Name::new("_UID".into(), &aml::ZERO),
            &Name::new("_BBN".into(), &aml::ZERO),
            &Name::new(
                "_CRS".into(),
                &ResourceTemplate::new(vec![
                    &AddressSpace::new_bus_number(0u16, 0u16),
                    &IO::new(
                        pci::CONFIG_PORT_START,
                        pci::CONFIG_PORT_START,
                        1,
                        (pci::CONFIG_PORT_END - pci::CONFIG_PORT_START) as u8,
                    ),
                    &AddressSpace::new_memory(
                        AddressSpaceCacheable::NotCacheable,
                        true,
                        windows_start as u32,
                        (windows_end - 1) as u32,
                        None,
                    ),
                ]),
            ),
        ],
    )
    .bytes();
    let serial = Device::new(
        "_SB_.COM1".into(),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0501")),
            &Name::new("_UID".into(), &aml::ZERO),
            &Name::new(
                "_CRS".into(),
                &ResourceTemplate::new(vec![
                    &edge_interrupt(ports::SERIAL_LINE),
                    &IO::new(ports::SERIAL, ports::SERIAL, 1, ports::SERIAL_PORTS as u8),
                ]),
            ),
        ],
    )
    .bytes();
    // QEMU's id, by which Linux's pvpanic driver finds the device.
    let panic = Device::new(
        "_SB_.PEVT".into(),
        vec![
            &Name::new("_HID".into(), &"QEMU0001"),
            &Name::new("_STA".into(), &0xfu8),
            &Name::new(
                "_CRS".into(),
                &ResourceTemplate::new(vec![&IO::new(ports::PANIC, ports::PANIC, 1, 1)]),
            ),
        ],
    )
    .bytes();
    let sleep_type = ports::SLEEP_TYPE_OFF as u8;
    let off = Name::new(
        "_S5_".into(),
        &Package::new(vec![&sleep_type, &sleep_type, &aml::ZERO, &aml::ZERO]),
    )
    .bytes();

    let mut table = sdt(*b"DSDT", 2);
    for part in [off, pci, serial, panic] {
        table.append_slice(&part);
    }
    for part in hot_plug() {
        table.append_slice(&part);
    }
    if let Some(vcpus_max) = hardware.vcpus_max {
        table.append_slice(&hot_add::devices(vcpus_max));
    }
    if let Some(address) = hardware.generation {
        for part in generation_devices(address) {
            table.append_slice(&part);
        }
    }
    if hardware.is_pc {
        table.append_slice(&cmos_clock());
        table.append_slice(&keyboard());
    }
    table
}

/// The hot-plug slots, and the methods that use the registers of [`pci::HotPlug`]: `PLOK` reads the
/// events and notifies the slots with `PTEL`, `_EJ0` ejects a slot's function.
fn hot_plug() -> [Vec<u8>; 2] {
    /// Values of a notification (ACPI 6.5, 5.6.6): device check, eject request.
    const CHECK: u8 = 1;
    const EJECT: u8 = 3;
    const NO_TIMEOUT: u16 = 0xffff;
    let name = |slot: u8| format!("S{slot:03}");
    let (lock, unlock) = (Acquire::new("PHLK".into(), NO_TIMEOUT), Release::new("PHLK".into()));

    let slots: Vec<Vec<u8>> = pci::HOT_PLUG_SLOTS
        .map(|slot| {
            let (bit, path) = (1u32 << slot, Path::new("PEJT"));
            Device::new(
                name(slot).as_str().into(),
                vec![
                    &Name::new("_SUN".into(), &slot),
                    &Name::new("_ADR".into(), &(u32::from(slot) << 16)),
                    &Method::new(
                        "_EJ0".into(),
                        1,
                        true,
                        vec![&lock, &Store::new(&path, &bit), &unlock],
                    ),
                ],
            )
            .bytes()
        })
        .collect();
    // Sends the notification in the second argument to the slots whose bits are set in the first.
    let notify: Vec<Vec<u8>> = pci::HOT_PLUG_SLOTS
        .map(|slot| {
            let (bit, path) = (1u32 << slot, Path::new(&name(slot)));
            let is_set = And::new(&aml::ZERO, &Arg(0), &bit);
            If::new(&is_set, vec![&Notify::new(&path, &Arg(1))]).bytes()
        })
        .collect();
    let notify: Vec<EncodedAml> = notify.into_iter().map(EncodedAml).collect();
    let slots: Vec<EncodedAml> = slots.into_iter().map(EncodedAml).collect();

    let region = OpRegion::new(
        "PHPR".into(),
        OpRegionSpace::SystemIO,
        &ports::HOT_PLUG,
        &pci::HOT_PLUG_REGISTER_BYTES,
    );
    let registers = Field::new(
        "PHPR".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        vec![
            FieldEntry::Named(*b"PCUP", 32),
            FieldEntry::Named(*b"PCDN", 32),
            FieldEntry::Named(*b"PEJT", 32),
        ],
    );
    let mutex = Mutex::new("PHLK".into(), 0);
    let notify = Method::new("PTEL".into(), 2, true, notify.iter().map(|part| part as _).collect());
    let (up, down) = (Path::new("PCUP"), Path::new("PCDN"));
    let notify_up = MethodCall::new("PTEL".into(), vec![&up, &CHECK]);
    let notify_down = MethodCall::new("PTEL".into(), vec![&down, &EJECT]);
    let read_events =
        Method::new("PLOK".into(), 0, true, vec![&lock, &notify_up, &notify_down, &unlock]);
    let mut parts: Vec<&dyn Aml> = vec![&region, &registers, &mutex];
    parts.extend(slots.iter().map(|part| part as &dyn Aml));
    parts.extend([&notify as &dyn Aml, &read_events]);
    let scope = Scope::new("_SB_.PCI0".into(), parts).bytes();

    let read_events = MethodCall::new("\\_SB_.PCI0.PLOK".into(), vec![]);
    [scope, event_device("_SB_.GEDP", &aml::ONE, ports::HOT_PLUG_LINE, &read_events)]
}

/// A generic event device (ACPI 6.5, 5.6.9): when the interrupt line is raised, its method `_EVT`
/// executes `action`.
fn event_device(name: &str, uid: &dyn Aml, line: u32, action: &dyn Aml) -> Vec<u8> {
    Device::new(
        name.into(),
        vec![
            &Name::new("_HID".into(), &"ACPI0013"),
            &Name::new("_UID".into(), uid),
            &Name::new("_CRS".into(), &ResourceTemplate::new(vec![&edge_interrupt(line)])),
            // The argument is the interrupt's number, of which the device has only one.
            &Method::new("_EVT".into(), 1, true, vec![action]),
        ],
    )
    .bytes()
}

/// An exclusive interrupt that is edge triggered and active high.
fn edge_interrupt(line: u32) -> Interrupt {
    Interrupt::new(true, true, false, false, line)
}

/// AML that is encoded already.
struct EncodedAml(Vec<u8>);

impl Aml for EncodedAml {
    fn to_aml_bytes(&self, sink: &mut dyn AmlSink) {
        self.0.iter().for_each(|byte| sink.byte(*byte));
    }
}

/// The CMOS clock, without an interrupt.
fn cmos_clock() -> Vec<u8> {
    Device::new(
        "_SB_.RTC_".into(),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0B00")),
            &Name::new(
                "_CRS".into(),
                &ResourceTemplate::new(vec![&IO::new(ports::RTC_INDEX, ports::RTC_INDEX, 1, 2)]),
            ),
        ],
    )
    .bytes()
}

/// The keyboard and its controller.
fn keyboard() -> Vec<u8> {
    Device::new(
        "_SB_.KBD_".into(),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0303")),
            &Name::new(
                "_CRS".into(),
                &ResourceTemplate::new(vec![
                    &IO::new(ports::KEYBOARD_DATA, ports::KEYBOARD_DATA, 1, 1),
                    &IO::new(ports::KEYBOARD_COMMAND, ports::KEYBOARD_COMMAND, 1, 1),
                    &edge_interrupt(ports::KEYBOARD_LINE),
                ]),
            ),
        ],
    )
    .bytes()
}

/// The device of the VM generation id, and the event device for its changes.
fn generation_devices(address: GuestAddress) -> [Vec<u8>; 2] {
    /// The notification's value: the generation id has changed.
    const CHANGED: u8 = 0x80;
    // Guests find the device by _CID, which the specification gives. _HID is QEMU's.
    let counter = Device::new(
        "_SB_.VGEN".into(),
        vec![
            &Name::new("_HID".into(), &"QEMUVGID"),
            &Name::new("_CID".into(), &"VM_Gen_Counter"),
            &Name::new("_DDN".into(), &"VM_Gen_Counter"),
            &Name::new("ADDR".into(), &Package::new(vec![&(address.0 as u32), &aml::ZERO])),
        ],
    )
    .bytes();
    let path: Path = "\\_SB_.VGEN".into();
    let notify = Notify::new(&path, &CHANGED);
    [counter, event_device("_SB_.GED_", &aml::ZERO, ports::GENERATION_LINE, &notify)]
}

trait AmlBytes: Aml {
    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.to_aml_bytes(&mut bytes);
        bytes
    }
}
impl<T: Aml> AmlBytes for T {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory;

    fn table(memory: &GuestMemory, start: u64) -> Vec<u8> {
        let length = memory.read_obj::<u32>(GuestAddress(start + 4)).unwrap();
        let mut table = vec![0; length as usize];
        memory.read_slice(&mut table, GuestAddress(start)).unwrap();
        table
    }

    fn sum(bytes: &[u8]) -> u8 {
        bytes.iter().fold(0, |sum, byte| sum.wrapping_add(*byte))
    }

    fn long(bytes: &[u8], at: usize) -> u64 {
        u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
    }

    const HARDWARE: Hardware = Hardware {
        vcpus_max: None,
        added_memory: (0, 0),
        vcpus: 8,
        generation: Some(GENERATION_START),
        pci_windows: (pci::MMIO_START, pci::MMIO_END),
        is_pc: false,
    };

    /// Every table can be reached from the RSDP and has a valid checksum, and each vCPU is in the
    /// MADT.
    #[test]
    fn tables_are_linked_and_have_checksums() {
        let memory = memory::create(32 << 20).unwrap();
        let rsdp = write(&memory, &HARDWARE).unwrap();
        let mut root = [0; 36];
        memory.read_slice(&mut root, rsdp).unwrap();
        assert_eq!(&root[..8], b"RSD PTR ");
        assert_eq!((sum(&root[..20]), sum(&root)), (0, 0));

        let xsdt = table(&memory, long(&root, 24));
        assert_eq!((&xsdt[..4], sum(&xsdt), xsdt.len()), (&b"XSDT"[..], 0, 36 + 16));
        let fadt = table(&memory, long(&xsdt, 36));
        assert_eq!((&fadt[..4], sum(&fadt), fadt.len()), (&b"FACP"[..], 0, 276));
        let dsdt = table(&memory, long(&fadt, 140));
        assert_eq!((&dsdt[..4], sum(&dsdt)), (&b"DSDT"[..], 0));
        let facs = u64::from(u32::from_le_bytes(fadt[36..40].try_into().unwrap()));
        assert_eq!((&table(&memory, facs)[..4], facs % 64), (&b"FACS"[..], 0));

        let madt = table(&memory, long(&xsdt, 44));
        assert_eq!((&madt[..4], sum(&madt)), (&b"APIC"[..], 0));
        let mut kinds = Vec::new();
        let mut rest = &madt[44..];
        while let [kind, length, ..] = rest {
            kinds.push(*kind);
            rest = &rest[usize::from(*length)..];
        }
        assert_eq!(kinds, [0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 4]);
    }

    /// The generation id's device names the id's address, and exists only if the domain has one.
    #[test]
    fn the_generation_device_is_optional() {
        let with = dsdt(&HARDWARE);
        let without = dsdt(&Hardware { generation: None, ..HARDWARE });
        let has = |table: &Sdt, bytes: &[u8]| {
            table.as_slice().windows(bytes.len()).any(|window| window == bytes)
        };
        assert!(has(&with, b"QEMUVGID\0") && has(&with, b"VM_Gen_Counter\0"));
        // Name ADDR, a package of two: a double word, zero.
        assert!(has(&with, b"\x08ADDR\x12\x08\x02\x0c\x00\xf0\x0f\x00\x00"));
        // The interrupt, edge triggered and active high, and Notify.
        assert!(has(&with, &[0x89, 6, 0, 0b11, 1, 5, 0, 0, 0]));
        assert!(has(&with, b"\x86\x5c\x2e_SB_VGEN\x0a\x80"));
        assert!(!has(&without, b"VM_Gen_Counter"));
        // The hot-plug event device exists in any case.
        assert!(has(&without, b"\x5c\x2f\x03_SB_PCI0PLOK"));
        // The generation id's page follows the tables in the reserved area.
        let memory = memory::create(32 << 20).unwrap();
        const { assert!(GENERATION_START.0 >= TABLES_END) };
        write(&memory, &HARDWARE).unwrap();
        let mut page = [0xff; 4096];
        memory.read_slice(&mut page, GENERATION_START).unwrap();
        assert_eq!(page, [0; 4096]);
    }

    #[test]
    fn only_a_machine_with_firmware_has_a_keyboard() {
        // PNP0303, and the 8042's flag.
        let id = [0x41, 0xd0, 3, 3];
        let seen = [false, true].map(|is_pc| {
            let table = dsdt(&Hardware { is_pc, ..HARDWARE });
            let is_described = table.as_slice().windows(4).any(|window| window == id);
            (is_described, fadt(0, 0, is_pc).as_slice()[109] & 2 != 0)
        });
        assert_eq!(seen, [(false, false), (true, true)]);
    }

    /// Patching only the pointers and checksums, as firmware does, relocates the tables correctly.
    #[test]
    fn tables_can_be_moved() {
        let hardware = Hardware { is_pc: true, ..HARDWARE };
        let (mut moved, there) = (Tables::new(&hardware, 0), Tables::new(&hardware, 0x7fe_0000));
        for (at, bytes) in &moved.pointers {
            let end = at + usize::from(*bytes);
            let mut address = [0; 8];
            address[..end - at].copy_from_slice(&moved.bytes[*at..end]);
            let address = u64::from_le_bytes(address) + 0x7fe_0000;
            moved.bytes[*at..end].copy_from_slice(&address.to_le_bytes()[..end - at]);
        }
        for table in &moved.summed {
            moved.bytes[table.start + TABLE_CHECKSUM] = 0;
            let sum = sum(&moved.bytes[table.clone()]);
            moved.bytes[table.start + TABLE_CHECKSUM] = sum.wrapping_neg();
        }
        assert!(moved.bytes == there.bytes);
        assert_eq!(long(&there.rsdp, RSDP_XSDT) - 0x7fe_0000, long(&moved.rsdp, RSDP_XSDT));
    }
}
