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

mod extra_buses;
mod extra_tables;
mod hot_add;
mod pins;

use std::ops::{Range, RangeInclusive};

use acpi_tables::aml::{
    Acquire, AddressSpace, AddressSpaceCacheable, And, Arg, Device, EISAName, Field,
    FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule, IO, If, Interrupt, Method,
    MethodCall, Mutex, Name, Notify, OpRegion, OpRegionSpace, Package, Path, Release,
    ResourceTemplate, Scope, Store,
};
use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use acpi_tables::{Aml, AmlSink, aml};
use drover_types::MachineVersion;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use crate::memory::GuestMemory;
use crate::platform::ports;
use crate::{pci, smbios};

/// Address of the RSDP; the other tables follow it. The area is reserved in the memory map.
const RSDP_START: GuestAddress = GuestAddress(0xe_0000);
/// Address of the VM generation id (16 bytes) when the VMM loads the kernel: a page of its own in
/// the reserved area.
pub const GENERATION_START: GuestAddress = GuestAddress(0xf_f000);
/// Exclusive end of the table area.
const TABLES_END: u64 = smbios::START.0;
/// Guest-physical address of the in-kernel I/O APIC.
const IOAPIC_START: u32 = 0xfec0_0000;
/// Guest-physical address of every CPU's local APIC.
const LOCAL_APIC_START: u32 = 0xfee0_0000;

/// Path of the PC chipset's ISA bridge, function 00:01.0.
const ISA_BRIDGE: &str = "_SB_.PCI0.ISA_";

const OEM_ID: [u8; 6] = *b"DROVER";
const OEM_TABLE_ID: [u8; 8] = *b"DROVERVM";
const OEM_REVISION: u32 = 1;
/// Length of the header of a system description table, bytes.
const HEADER_BYTES: u32 = 36;
/// The value of a notification (ACPI 6.5, 5.6.6) that asks the guest to release a device.
const EJECT_REQUEST: u8 = 3;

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
    /// The version of the virtual hardware.
    pub version: MachineVersion,
    /// A bit for each slot that an interface is configured to use. Guests name the interface after
    /// its slot.
    pub named_slots: u32,
    /// A bit for each slot that has an interface.
    pub interface_slots: u32,
    /// The interfaces on extra buses.
    pub extra_slots: pci::ExtraSlots,
    /// The size of the RAM with which the guest was started.
    pub boot_bytes: u64,
    /// Whether the machine has a TPM.
    pub has_tpm: bool,
}

impl Hardware {
    /// Whether the PCI bus has the IDE controller and the VGA card, which use legacy addresses.
    fn has_pc_devices(&self) -> bool {
        self.is_pc && self.version.has_pc_devices()
    }

    /// Whether the machine has an HPET, and its real-time clock an interrupt.
    fn has_pc_timers(&self) -> bool {
        self.is_pc && self.version.has_pc_timers()
    }

    /// Whether absent vCPUs are "online capable", as of ACPI 6.3. memtest86+ tries to start those.
    /// Up to ACPI 6.2, any disabled vCPU may be added.
    fn marks_online_capable(&self) -> bool {
        !self.has_pc_timers()
    }

    /// The fixed slots whose interface the guest can be asked to release, one bit each.
    fn releasable_slots(&self) -> u32 {
        if self.version.has_legacy_virtio() { self.interface_slots } else { 0 }
    }

    /// The path of a device with fixed ports. Where the PCI bus decodes these ports, the device
    /// belongs to its ISA bridge.
    fn isa_path(&self, name: &str) -> Path {
        let parent = if self.has_pc_devices() { ISA_BRIDGE } else { "_SB_" };
        Path::new(&format!("{parent}.{name}"))
    }
}

/// The tables and their relocation information.
#[derive(Debug, Default)]
pub struct Tables {
    /// All tables but the RSDP. They must begin at a multiple of [`TABLE_ALIGNMENT`].
    pub bytes: Vec<u8>,
    /// The root pointer (RSDP), which guests scan for.
    pub rsdp: Vec<u8>,
    /// Offset and width of each table pointer in `bytes`.
    pub pointers: Vec<(usize, u8)>,
    /// The same for `rsdp`.
    pub rsdp_pointers: Vec<(usize, u8)>,
    /// Ranges of the tables in `bytes` that have a checksum (at offset 9).
    pub summed: Vec<Range<usize>>,
}

/// The alignment that the FACS requires, used for all tables.
pub const TABLE_ALIGNMENT: u64 = 64;
/// Offsets of the addresses of the RSDT and the XSDT in the RSDP.
const RSDP_RSDT: usize = 16;
const RSDP_XSDT: usize = 24;
/// The RSDP's ACPI 1.0 checksum and its extended checksum: the offset of each, and how many bytes
/// it covers.
pub const RSDP_CHECKSUMS: [(usize, usize); 2] = [(8, 20), (32, 36)];
/// Offset of the checksum in a table.
pub const TABLE_CHECKSUM: usize = 9;

impl Tables {
    /// Builds the tables for the load address `start`.
    pub fn new(hardware: &Hardware, start: u64) -> Self {
        let mut tables = Self::default();
        let facs = start + tables.place(&facs()) as u64;
        let dsdt = tables.place_summed(&dsdt(hardware));
        let fadt = tables.place_summed(&fadt(facs, start + dsdt as u64, hardware));
        tables.pointers.extend([(fadt + 36, 4), (fadt + 40, 4), (fadt + 140, 8)]);
        let madt = tables.place_summed(&madt(hardware));
        let mut listed = vec![fadt, madt];
        listed.extend(extra_tables::tables(hardware).map(|table| tables.place_summed(&table)));
        tables.rsdp = Rsdp::new(OEM_ID, 0).bytes();
        tables.place_root(*b"XSDT", (RSDP_XSDT, 8), start, &listed);
        if hardware.version.has_rsdt() {
            tables.place_root(*b"RSDT", (RSDP_RSDT, 4), start, &listed);
        }
        for (at, length) in RSDP_CHECKSUMS {
            let covered = tables.rsdp[..length].iter();
            tables.rsdp[at] = covered.fold(tables.rsdp[at], |sum, byte| sum.wrapping_sub(*byte));
        }
        tables
    }

    /// Appends a table that lists those at the offsets `listed`. The RSDP's pointer to it has this
    /// offset and width, and its entries the same width.
    fn place_root(&mut self, name: [u8; 4], pointer: (usize, u8), start: u64, listed: &[usize]) {
        let (at, width) = (pointer.0, usize::from(pointer.1));
        let address = |offset: usize| (start + offset as u64).to_le_bytes();
        let mut root = sdt(name, 1);
        listed.iter().for_each(|table| root.append_slice(&address(*table)[..width]));
        let root = self.place_summed(&root);
        let entries = (root + HEADER_BYTES as usize..self.bytes.len()).step_by(width);
        self.pointers.extend(entries.map(|entry| (entry, pointer.1)));
        self.rsdp[at..at + width].copy_from_slice(&address(root)[..width]);
        self.rsdp_pointers.push(pointer);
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

fn fadt(facs: u64, dsdt: u64, hardware: &Hardware) -> Sdt {
    const LENGTH: u32 = 276;
    const KEYBOARD_CONTROLLER: u16 = 1 << 1;
    const NO_VGA: u16 = 1 << 2;
    const NO_CMOS_CLOCK: u16 = 1 << 5;
    /// WBINVD works, C1 works on all CPUs, no sleep button, a reset register. As bit 4 is 0, the
    /// power button is fixed hardware.
    const FLAGS: u32 = 1 | 1 << 2 | 1 << 5 | 1 << 10;
    const NO_RTC_WAKE_STATUS: u32 = 1 << 6;
    const CENTURY_REGISTER: u8 = 0x32;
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
    let legacy = if hardware.is_pc { KEYBOARD_CONTROLLER } else { NO_CMOS_CLOCK };
    table.write_u16(109, legacy | if hardware.has_pc_devices() { 0 } else { NO_VGA });
    table.write_u32(112, FLAGS);
    if hardware.has_pc_timers() {
        table.write_u8(108, CENTURY_REGISTER);
        table.write_u32(112, FLAGS | NO_RTC_WAKE_STATUS);
    }
    table.write_bytes(116, &io_register(ports::RESET, 1));
    table.write_u8(128, ports::RESET_VALUE);
    // The minor version of ACPI 6.
    table.write_u8(131, if hardware.marks_online_capable() { 5 } else { 2 });
    // Only the 32-bit FACS address is set (if both are, they must match). The DSDT gets both.
    table.write_u64(140, dsdt);
    table.write_bytes(148, &io_register(ports::PM1_EVENT, ports::PM1_EVENT_BYTES));
    table.write_bytes(172, &io_register(ports::PM1_CONTROL, ports::PM1_CONTROL_BYTES));
    if hardware.is_pc {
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

/// The flags of a local APIC.
const APIC_ENABLED: u8 = 1;
const APIC_ONLINE_CAPABLE: u8 = 2;

/// A local APIC's entry.
fn local_apic(id: u32, flags: u8) -> [u8; 8] {
    [0, 8, id as u8, id as u8, flags, 0, 0, 0]
}

fn madt(hardware: &Hardware) -> Sdt {
    /// The machine also has PICs.
    const PCAT_COMPATIBLE: u32 = 1;
    /// An override's flags: active high, level triggered.
    const HIGH_LEVEL: u16 = 0b1101;
    /// The local APIC's non-maskable line.
    const LINT1: u8 = 1;

    let (revision, absent) =
        if hardware.marks_online_capable() { (5, APIC_ONLINE_CAPABLE) } else { (4, 0) };
    let mut table = sdt(*b"APIC", revision);
    table.append_slice(&LOCAL_APIC_START.to_le_bytes());
    table.append_slice(&PCAT_COMPATIBLE.to_le_bytes());
    let vcpus = hardware.vcpus_max.unwrap_or(hardware.vcpus);
    for id in 0..vcpus {
        table
            .append_slice(&local_apic(id, if id < hardware.vcpus { APIC_ENABLED } else { absent }));
    }
    // The I/O APIC takes the first ID after the CPUs, with GSI base 0.
    let mut ioapic = vec![1, 12, vcpus as u8, 0];
    ioapic.extend(IOAPIC_START.to_le_bytes());
    ioapic.extend(0u32.to_le_bytes());
    table.append_slice(&ioapic);
    // Interrupt source overrides: the ISA lines of the SCI and of PCI pins are level triggered.
    for line in [ports::SCI_LINE].into_iter().chain(pins::isa_lines(hardware)) {
        let mut entry = vec![2, 10, 0, line as u8];
        entry.extend(line.to_le_bytes());
        entry.extend(HIGH_LEVEL.to_le_bytes());
        table.append_slice(&entry);
    }
    // NMIs come in at LINT1 of every CPU.
    table.append_slice(&[4, 6, 0xff, 0, 0, LINT1]);
    table
}

fn dsdt(hardware: &Hardware) -> Sdt {
    let serial = Device::new(
        hardware.isa_path("COM1"),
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
        hardware.isa_path("PEVT"),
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
    for part in [
        off,
        pins::links(hardware),
        pci_root(hardware),
        extra_buses::roots(hardware),
        serial,
        panic,
    ] {
        table.append_slice(&part);
    }
    let is_declared =
        |slot: &u8| (hardware.named_slots | hardware.releasable_slots()) & 1 << slot != 0;
    for slot in (0..hardware.version.first_hot_plug_slot()).filter(is_declared) {
        table.append_slice(&fixed_slot(slot, hardware.named_slots & 1 << slot != 0));
    }
    for part in hot_plug(hardware) {
        table.append_slice(&part);
    }
    if let Some(vcpus_max) = hardware.vcpus_max {
        table.append_slice(&hot_add::devices(vcpus_max, ports::hot_add_line(hardware.version)));
    } else if hardware.version.has_smbios() {
        (0..hardware.vcpus).for_each(|index| table.append_slice(&processor(index)));
    }
    if let Some(address) = hardware.generation {
        for part in generation_devices(address) {
            table.append_slice(&part);
        }
    }
    if hardware.is_pc {
        table.append_slice(&cmos_clock(hardware));
        table.append_slice(&keyboard(hardware));
    }
    table.append_slice(&extra_tables::devices(hardware));
    table
}

/// The PCI root bridge, with the addresses that it passes on to its bus.
fn pci_root(hardware: &Hardware) -> Vec<u8> {
    let [bars, io_bars] = extra_buses::first_bus_windows(hardware);
    let buses = AddressSpace::new_bus_number(0u16, 0u16);
    let config_bytes = (pci::CONFIG_PORT_END - pci::CONFIG_PORT_START) as u8;
    let config = IO::new(pci::CONFIG_PORT_START, pci::CONFIG_PORT_START, 1, config_bytes);
    let legacy_ports = AddressSpace::new_io(0, pci::CONFIG_PORT_START - 1, None);
    let vga = AddressSpace::new_memory(
        AddressSpaceCacheable::Cacheable,
        true,
        0xa_0000_u32,
        0xb_ffff,
        None,
    );
    let mut resources: Vec<&dyn Aml> = vec![&buses, &config, &bars];
    let mut isa_bridge = Vec::new();
    if hardware.has_pc_devices() || hardware.version.has_xen_platform_device() {
        resources.push(&io_bars);
    }
    if hardware.has_pc_devices() {
        resources.extend([&legacy_ports as &dyn Aml, &vga]);
        let address = Name::new("_ADR".into(), &(1u32 << 16));
        isa_bridge = Device::new(ISA_BRIDGE.into(), vec![&address]).bytes();
    }
    let slots = (1..pci::SLOTS).map(|slot| (slot, slot));
    let routes = if hardware.version.has_legacy_virtio() {
        pins::routes(hardware, slots)
    } else {
        Vec::new()
    };
    let root = Device::new(
        "_SB_.PCI0".into(),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0A03")),
            &Name::new("_UID".into(), &aml::ZERO),
            &Name::new("_BBN".into(), &aml::ZERO),
            &Name::new("_CRS".into(), &ResourceTemplate::new(resources)),
            &EncodedAml(routes),
        ],
    )
    .bytes();
    [root, isa_bridge].concat()
}

/// A root bridge's window for BARs in memory.
fn bar_memory(range: Range<u64>) -> Vec<u8> {
    let (first, last) = (range.start as u32, (range.end - 1) as u32);
    AddressSpace::new_memory(AddressSpaceCacheable::NotCacheable, true, first, last, None).bytes()
}

/// A root bridge's window for BARs of ports.
fn bar_ports(range: RangeInclusive<u16>) -> Vec<u8> {
    AddressSpace::new_io(*range.start(), *range.end(), None).bytes()
}

/// A processor of a machine without hot-add. Its `_UID` refers to the MADT.
fn processor(index: u32) -> Vec<u8> {
    let (id, uid) = (Name::new("_HID".into(), &"ACPI0007"), Name::new("_UID".into(), &index));
    Device::new(Path::new(&format!("_SB_.C{index:03}")), vec![&id, &uid]).bytes()
}

/// A slot whose device cannot be ejected. With a number or an eject method, Linux would name its
/// interface after the slot instead of the PCI path.
fn fixed_slot(slot: u8, is_numbered: bool) -> Vec<u8> {
    let number = Name::new("_SUN".into(), &slot);
    let address = Name::new("_ADR".into(), &(u32::from(slot) << 16));
    let parts: Vec<&dyn Aml> = if is_numbered { vec![&number, &address] } else { vec![&address] };
    Device::new(Path::new(&format!("_SB_.PCI0.S{slot:03}")), parts).bytes()
}

/// The hot-plug slots, and the methods that use the registers of [`pci::HotPlug`]: `PLOK` reads the
/// events and notifies the slots with `PTEL`, `_EJ0` ejects a slot's function. Interfaces in other
/// slots are notified too, if the guest can be asked to release them.
fn hot_plug(hardware: &Hardware) -> [Vec<u8>; 2] {
    /// The value of a notification (ACPI 6.5, 5.6.6) for a device check.
    const CHECK: u8 = 1;
    const NO_TIMEOUT: u16 = 0xffff;
    let (version, releasable) = (hardware.version, hardware.releasable_slots());
    let name = |slot: u8| format!("S{slot:03}");
    let (lock, unlock) = (Acquire::new("PHLK".into(), NO_TIMEOUT), Release::new("PHLK".into()));

    let slots: Vec<Vec<u8>> = pci::hot_plug_slots(version)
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
    let notify: Vec<Vec<u8>> = (0..pci::SLOTS)
        .filter(|slot| pci::hot_plug_slots(version).contains(slot) || releasable & 1 << slot != 0)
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
    let notify_down = MethodCall::new("PTEL".into(), vec![&down, &EJECT_REQUEST]);
    let notify_extra = extra_buses::notify_released(hardware);
    let read_events = Method::new(
        "PLOK".into(),
        0,
        true,
        vec![&lock, &notify_up, &notify_down, &notify_extra, &unlock],
    );
    let mut parts: Vec<&dyn Aml> = vec![&region, &registers, &mutex];
    parts.extend(slots.iter().map(|part| part as &dyn Aml));
    parts.extend([&notify as &dyn Aml, &read_events]);
    let scope = Scope::new("_SB_.PCI0".into(), parts).bytes();

    let read_events = MethodCall::new("\\_SB_.PCI0.PLOK".into(), vec![]);
    [scope, event_device("_SB_.GEDP", &aml::ONE, ports::hot_plug_line(version), &read_events)]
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

/// The CMOS clock.
fn cmos_clock(hardware: &Hardware) -> Vec<u8> {
    let registers = IO::new(ports::RTC_INDEX, ports::RTC_INDEX, 1, 2);
    let interrupt = edge_interrupt(ports::RTC_LINE);
    let mut resources: Vec<&dyn Aml> = vec![&registers];
    resources.extend(hardware.has_pc_timers().then_some(&interrupt as &dyn Aml));
    Device::new(
        hardware.isa_path("RTC_"),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0B00")),
            &Name::new("_CRS".into(), &ResourceTemplate::new(resources)),
        ],
    )
    .bytes()
}

/// The keyboard and its controller.
fn keyboard(hardware: &Hardware) -> Vec<u8> {
    Device::new(
        hardware.isa_path("KBD_"),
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
    use std::process::Command;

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
        version: MachineVersion::FIRST,
        named_slots: 0,
        interface_slots: 0,
        extra_slots: [None; 4],
        boot_bytes: 1 << 30,
        has_tpm: false,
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
            let hardware = Hardware { is_pc, ..HARDWARE };
            let table = dsdt(&hardware);
            let is_described = table.as_slice().windows(4).any(|window| window == id);
            (is_described, fadt(0, 0, &hardware).as_slice()[109] & 2 != 0)
        });
        assert_eq!(seen, [(false, false), (true, true)]);
    }

    /// The table's source without comments and spaces. ACPICA must also compile it without errors.
    fn disassembled(table: &Sdt) -> String {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("table.dat"), table.as_slice()).unwrap();
        // Error 6035 is about the spelling of QEMU's id for the generation device.
        for arguments in [&["-d", "table.dat"][..], &["-vw", "6035", "table.dsl"]] {
            let output = Command::new("iasl").args(arguments).current_dir(&folder).output();
            let output = output.expect("scripts/lint-tools installs iasl");
            assert!(output.status.success(), "{output:?}");
        }
        let source = std::fs::read_to_string(folder.path().join("table.dsl")).unwrap();
        assert!(!source.contains("External ("), "a path is undefined: {source}");
        source
            .lines()
            .flat_map(|line| line.split("//").next())
            .flat_map(str::split_whitespace)
            .collect()
    }

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn a_pc_of_version_4_declares_legacy_ranges() {
        let ranges = ["0x0000,0x0CF7,", "0x000A0000,0x000BFFFF,", "PCI0.ISA.KBD"];
        for (number, is_pc, expected) in [(3, true, false), (4, false, false), (4, true, true)] {
            let hardware = Hardware { is_pc, version: MachineVersion::from(number), ..HARDWARE };
            let source = disassembled(&dsdt(&hardware));
            assert_eq!(ranges.map(|range| source.contains(range)), [expected; 3], "{source}");
            assert_eq!(source.contains("0xC000,0xFFFF,"), number == 4);
            let has_vga = fadt(0, 0, &hardware).as_slice()[109] & 4 == 0;
            assert_eq!(has_vga, expected);
        }
    }

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn version_4_declares_each_processor_once() {
        for (number, vcpus_max, expected) in [(3, None, 0), (4, None, 8), (4, Some(64), 64)] {
            let version = MachineVersion::from(number);
            let hardware = Hardware { vcpus_max, version, ..HARDWARE };
            assert_eq!(disassembled(&dsdt(&hardware)).matches("\"ACPI0007\"").count(), expected);
            write(&memory::create(32 << 20).unwrap(), &hardware).unwrap();
        }
    }

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn the_slots_of_interfaces_are_numbered() {
        let source = disassembled(&dsdt(&Hardware { named_slots: 1 << 3 | 1 << 18, ..HARDWARE }));
        let count = |number: u8| source.matches(&format!("Name(_SUN,0x{number:02X})")).count();
        assert_eq!([2, 3, 18].map(count), [0, 1, 1]);
    }

    const LATEST_PC: Hardware = Hardware {
        vcpus_max: Some(32),
        added_memory: (6 << 30, 0),
        is_pc: true,
        version: MachineVersion::LATEST,
        interface_slots: 1 << 2 | 1 << 30,
        has_tpm: true,
        ..HARDWARE
    };

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn acpica_compiles_every_table_of_version_5() {
        let extra: Vec<_> = extra_tables::tables(&LATEST_PC).collect();
        let [hpet, srat, tpm] = [0, 1, 2].map(|index| disassembled(&extra[index]));
        assert!(hpet.contains("Address:00000000FED00000"), "{hpet}");
        assert_eq!(srat.matches("HotPluggable:1").count(), 1, "{srat}");
        assert!(srat.contains("BaseAddress:0000000180000000"), "{srat}");
        assert!(tpm.contains("ControlAddress:00000000FED40040"), "{tpm}");
        for table in [fadt(0x1000, 0x2000, &LATEST_PC), madt(&LATEST_PC)] {
            disassembled(&table);
        }
        let source = disassembled(&dsdt(&Hardware { version: 5.into(), ..LATEST_PC }));
        for part in ["PNP0103", "MSFT0101", "0x0002FFFF,Zero,Zero,0x12", "Notify(S002,"] {
            assert!(source.contains(part), "{part}: {source}");
        }
        assert!(!source.contains("Name(_SUN,0x02)"), "the interface would be renamed");
    }

    /// A guest with the interfaces `enp1s0`, `enp6s18` and `enp6s19`.
    const IMPORTED: Hardware = Hardware {
        extra_slots: [
            Some(pci::ExtraSlot { slot: 32, bus: 1, device: 0 }),
            None,
            Some(pci::ExtraSlot { slot: 34, bus: 6, device: 18 }),
            Some(pci::ExtraSlot { slot: 35, bus: 6, device: 19 }),
        ],
        ..LATEST_PC
    };

    /// The source from the definition of a device to that of the next one with a full path.
    fn definition<'a>(source: &'a str, name: &str) -> &'a str {
        let rest = source.split_once(&format!("Device(_SB.{name})")).unwrap().1;
        rest.split("Device(_SB.").next().unwrap()
    }

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn version_7_routes_pins_through_links() {
        for (is_pc, lines) in [(true, [10, 10, 11, 11]), (false, [10, 11, 10, 11])] {
            let hardware = Hardware { is_pc, ..LATEST_PC };
            let source = disassembled(&dsdt(&hardware));
            for (link, line) in ["LNKA", "LNKB", "LNKC", "LNKD"].into_iter().zip(lines) {
                let interrupt = format!("Level,ActiveHigh,Shared,,,){{0x{line:08X},}}");
                assert_eq!(definition(&source, link).matches(&interrupt).count(), 2, "{source}");
            }
            for route in ["0x0001FFFF,Zero,LNKA,Zero", "0x001FFFFF,Zero,LNKC,Zero"] {
                assert!(definition(&source, "PCI0").contains(route), "{source}");
            }
            assert!(definition(&source, "GEDP").contains("{0x00000006,}"), "{source}");
            assert!(definition(&source, "GEDA").contains("{0x00000007,}"), "{source}");
            let madt = disassembled(&madt(&hardware));
            assert_eq!(madt.matches("Polarity:1TriggerMode:3").count(), 3, "{madt}");
        }
    }

    #[test]
    #[ignore = "needs iasl: scripts/lint-tools"]
    fn extra_buses_have_windows_of_their_own_and_no_slot_numbers() {
        let source = disassembled(&dsdt(&IMPORTED));
        let expected = [
            ("PCI0", "0xE0000000,0xE1FFFFFF, 0xE2400000,0xFEAFFFFF, 0xC000,0xCFFF, 0xD200,0xFFFF,"),
            (
                "PB01",
                "_BBN,One 0x0001,0x0001, 0xE2000000,0xE20FFFFF, 0xD000,0xD07F, FFFF,Zero,LNKD",
            ),
            ("PB06", "_BBN,0x06 0xE2200000,0xE22FFFFF, 0xD180,0xD1FF, 0x0012FFFF,Zero,LNKB"),
            ("PB06", "0x0013FFFF,Zero,LNKC Device(S018){Name(_ADR,0x00120000)}"),
        ];
        for (name, parts) in expected {
            let root = definition(&source, name);
            assert!(parts.split(' ').all(|part| root.contains(part)), "{parts}: {root}");
            assert!(!root.contains("_SUN") && !root.contains("_EJ0"), "{root}");
        }
        assert!(source.contains("If((Local0&0x04)){Notify(\\_SB.PB06.S018,0x03)}"), "{source}");
    }

    /// A system of ACPI 1.0 reads only the first 20 bytes of the RSDP.
    #[test]
    fn the_rsdt_of_version_7_lists_the_same_tables() {
        let memory = memory::create(32 << 20).unwrap();
        let largest = Hardware { vcpus_max: Some(64), is_pc: false, ..IMPORTED };
        let mut root = [0; 36];
        memory.read_slice(&mut root, write(&memory, &largest).unwrap()).unwrap();
        assert_eq!((sum(&root[..20]), sum(&root)), (0, 0));
        let rsdt = table(&memory, long(&root, 16) & 0xffff_ffff);
        assert_eq!((&rsdt[..4], sum(&rsdt)), (&b"RSDT"[..], 0));
        let widened = rsdt[36..].chunks(4).flat_map(|address| [address, &[0; 4]].concat());
        assert_eq!(Vec::from_iter(widened), table(&memory, long(&root, 24))[36..]);
    }

    #[test]
    fn only_version_6_declares_the_slots_from_9_and_each_once() {
        // The opcode of a device is followed by a length of one or two bytes, and then its name.
        let count = |version: u32, name: &[u8]| {
            let table = dsdt(&Hardware { version: version.into(), ..LATEST_PC });
            let is_device = |bytes: &&[u8]| {
                bytes[..2] == [0x5b, 0x82] && (&bytes[3..7] == name || &bytes[4..] == name)
            };
            table.as_slice().windows(8).filter(is_device).count()
        };
        let slots = |version| [b"S008", b"S009", b"S016"].map(|name| count(version, name));
        assert_eq!([slots(5), slots(6)], [[0, 0, 1], [0, 1, 1]]);
    }

    /// Linux reserves 64 MiB for bounce buffers if there is an SRAT, and only CD drives need them.
    #[test]
    fn direct_boot_and_older_versions_have_no_further_tables() {
        let direct = Hardware { is_pc: false, has_tpm: false, ..LATEST_PC };
        for hardware in [direct, Hardware { is_pc: true, version: 4.into(), ..direct }] {
            assert_eq!(extra_tables::tables(&hardware).count(), 0);
        }
        let largest = Hardware { vcpus_max: Some(64), ..direct };
        write(&memory::create(32 << 20).unwrap(), &largest).unwrap();
    }

    /// Patching only the pointers and checksums, as firmware does, relocates the tables correctly.
    #[test]
    fn tables_can_be_moved() {
        let hardware = LATEST_PC;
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
