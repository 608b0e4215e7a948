//! The kinds of sections. A number is never reused for another kind.

/// The kind of a section. The numbers are part of the format; the names are those of
/// [`StateSection::kind`](crate::state::StateSection::kind).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SectionKind {
    /// The number in the image.
    pub number: u16,
    /// The name in the program and in error messages.
    pub name: &'static str,
}

const fn kind(number: u16, name: &'static str) -> SectionKind {
    SectionKind { number, name }
}

/// The machine's number of vCPUs and size of memory.
pub const VM: SectionKind = kind(1, "vm");
/// One vCPU; the instance is its index.
pub const VCPU: SectionKind = kind(2, "vcpu");
/// An in-kernel interrupt controller.
pub const IRQCHIP: SectionKind = kind(3, "irqchip");
/// The in-kernel interval timer.
pub const PIT: SectionKind = kind(4, "pit");
/// The guest's clock.
pub const CLOCK: SectionKind = kind(5, "clock");
/// The serial port.
pub const SERIAL: SectionKind = kind(6, "serial");
/// The ACPI power-management block.
pub const ACPI: SectionKind = kind(7, "acpi");
/// The CMOS clock (firmware boot only).
pub const RTC: SectionKind = kind(8, "rtc");
/// The PCI bus: the configuration address register and the hot-plug registers.
pub const PCI: SectionKind = kind(16, "pci");
/// One PCI function's configuration space and MSI-X table; the instance is its slot.
pub const PCI_FUNCTION: SectionKind = kind(17, "pci-function");
/// The virtio transport of a function; the instance is its slot.
pub const VIRTIO: SectionKind = kind(19, "virtio");
/// A virtio network device's own state; the instance is its slot.
pub const VIRTIO_NET: SectionKind = kind(20, "virtio-net");
/// A virtio entropy device's own state; the instance is its slot.
pub const VIRTIO_RNG: SectionKind = kind(21, "virtio-rng");
/// A virtio block device's own state; the instance is its slot.
pub const VIRTIO_BLK: SectionKind = kind(22, "virtio-blk");

/// A virtio console device's own state; the instance is its slot.
pub const VIRTIO_CONSOLE: SectionKind = kind(23, "virtio-console");

/// The firmware configuration device (firmware boot only).
pub const FW_CFG: SectionKind = kind(24, "fw_cfg");

/// The UEFI variable flash: the command in progress.
pub const VARIABLE_FLASH: SectionKind = kind(25, "variable-flash");

/// The keyboard and its controller (firmware boot only). Absent if an older version started the
/// machine.
pub const KEYBOARD: SectionKind = kind(26, "keyboard");

/// Hypervisor state of a Xen guest: the addresses of its shared structures, and its event channels.
pub const XEN: SectionKind = kind(27, "xen");

/// The run state and timer of one Xen vCPU; the instance is its index.
pub const XEN_VCPU: SectionKind = kind(28, "xen-vcpu");

/// A virtio balloon's own state; the instance is its slot.
pub const VIRTIO_BALLOON: SectionKind = kind(29, "virtio-balloon");

/// The registers that announce added vCPUs and memory.
pub const HOT_ADD: SectionKind = kind(30, "hot-add");

/// The IDE controller with its CD drives.
pub const IDE: SectionKind = kind(31, "ide");

/// The registers of the VGA card. Its memory is a region of guest memory.
pub const VGA: SectionKind = kind(32, "vga");

/// The USB controller with its tablet.
pub const XHCI: SectionKind = kind(33, "xhci");

/// The high precision event timer.
pub const HPET: SectionKind = kind(34, "hpet");

/// The TPM: its registers, and the emulator's permanent and volatile state.
pub const TPM: SectionKind = kind(35, "tpm");

/// A virtio SCSI controller's own state; the instance is its slot.
pub const VIRTIO_SCSI: SectionKind = kind(36, "virtio-scsi");

/// An AHCI controller with its disk; the instance is its slot.
pub const AHCI: SectionKind = kind(37, "ahci");

/// An e1000; the instance is its slot.
pub const E1000: SectionKind = kind(38, "e1000");

/// All known kinds.
pub const ALL: [SectionKind; 30] = [
    VM,
    VCPU,
    IRQCHIP,
    PIT,
    CLOCK,
    SERIAL,
    ACPI,
    RTC,
    PCI,
    PCI_FUNCTION,
    VIRTIO,
    VIRTIO_NET,
    VIRTIO_RNG,
    VIRTIO_BLK,
    VIRTIO_CONSOLE,
    FW_CFG,
    VARIABLE_FLASH,
    KEYBOARD,
    XEN,
    XEN_VCPU,
    VIRTIO_BALLOON,
    HOT_ADD,
    IDE,
    VGA,
    XHCI,
    HPET,
    TPM,
    VIRTIO_SCSI,
    AHCI,
    E1000,
];

impl SectionKind {
    /// The kind with this number, if it is known.
    pub fn from_number(number: u16) -> Option<Self> {
        ALL.into_iter().find(|kind| kind.number == number)
    }

    /// The kind with this name, if it is known.
    pub fn from_name(name: &str) -> Option<Self> {
        ALL.into_iter().find(|kind| kind.name == name)
    }
}
