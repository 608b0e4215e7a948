//! Machine versions, which fix a domain's virtual hardware.
//!
//! A running guest must find the same hardware after a migration or a resume, whichever release
//! runs it. A change that a guest can see therefore needs a new version and a method here.

use std::fmt;

use crate::{BLOCK_DISKS_MAX, DISKS_MAX, Rejection};

/// A machine version. A newer node may report one above [`Self::LATEST`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineVersion(u32);

impl MachineVersion {
    /// The hardware of Drover 0.1.0 and 0.2.0, which recorded no version.
    pub const FIRST: Self = Self(1);
    /// The first version that [has a choice of devices](Self::has_device_choice).
    pub const DEVICE_CHOICE: Self = Self(7);
    /// The newest version that this program supports.
    pub const LATEST: Self = Self(8);

    /// The number that users see.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0
    }

    /// The value for rows and messages. The first version is 0, which omits the field, so that
    /// older releases can still read them.
    #[must_use]
    pub fn stored(self) -> u32 {
        if self == Self::FIRST { 0 } else { self.0 }
    }

    /// Checks that this program supports the version.
    ///
    /// # Errors
    /// The version is too new.
    pub fn supported(self) -> Result<Self, Rejection> {
        if self <= Self::LATEST {
            return Ok(self);
        }
        Err(Rejection::new(self.to_string(), format!("1 to {}", Self::LATEST)))
    }

    /// Whether the CPU has only known features, and its MSRs, address width and TSC frequency are
    /// compared between nodes.
    #[must_use]
    pub fn has_cpu_model(self) -> bool {
        self.0 >= 2
    }

    /// Whether an Intel CPU lacks AMD's flag `cmp_legacy`, and has RSBA if any of the guest's hosts
    /// is affected by Retbleed.
    #[must_use]
    pub fn corrects_intel_cpu(self) -> bool {
        self.0 >= 7
    }

    /// Whether an AMD CPU may report that TSA-Fill does not affect it.
    #[must_use]
    pub fn has_tsa_fill_no(self) -> bool {
        self.0 >= 8
    }

    /// Whether an Intel CPU keeps RFDS_CLEAR in a baseline with CPUs that RFDS does not affect.
    #[must_use]
    pub fn keeps_rfds_clear(self) -> bool {
        self.0 >= 8
    }

    /// Whether a guest also lacks the four performance counters that AMD's CPUID cannot hide.
    #[must_use]
    pub fn disables_performance_counters(self) -> bool {
        self.0 >= 8
    }

    /// Whether a vCPU's state includes the page directory pointers of 32-bit PAE paging.
    #[must_use]
    pub fn saves_pae_pointers(self) -> bool {
        self.0 >= 7
    }

    /// Whether a virtio interface reports its network's MTU to the driver.
    #[must_use]
    pub fn reports_mtu(self) -> bool {
        self.0 >= 2
    }

    /// Whether disks have 512-byte sectors, instead of those of the host's device.
    #[must_use]
    pub fn has_fixed_sector_size(self) -> bool {
        self.0 >= 2
    }

    /// Whether disks bypass the host's page cache, unless the node is configured otherwise.
    #[must_use]
    pub fn uses_direct_io(self) -> bool {
        self.0 >= 3
    }

    /// Whether a virtio interface has several queue pairs, large rings and UDP segmentation.
    #[must_use]
    pub fn has_multi_queue_network(self) -> bool {
        self.0 >= 3
    }

    /// Whether the virtio interfaces of a Windows guest have small receive queues. Its driver pins
    /// 64 KiB for each entry.
    #[must_use]
    pub fn has_small_windows_receive_queues(self) -> bool {
        self.0 >= 7
    }

    /// Whether the guest can return free pages to the host.
    #[must_use]
    pub fn has_balloon(self) -> bool {
        self.0 >= 3
    }

    /// Whether a running guest can get more vCPUs, memory and interfaces.
    #[must_use]
    pub fn has_hot_add(self) -> bool {
        self.0 >= 3
    }

    /// Whether a machine with firmware has two CD drives, a VGA card and a USB tablet, and keeps
    /// the offset of its hardware clock.
    #[must_use]
    pub fn has_pc_devices(self) -> bool {
        self.0 >= 4
    }

    /// Whether the guest gets SMBIOS tables, and an ACPI object for each processor.
    #[must_use]
    pub fn has_smbios(self) -> bool {
        self.0 >= 4
    }

    /// Whether a Windows guest is advised to use Hyper-V's calls for TLB flushes, IPIs and
    /// spinlocks.
    #[must_use]
    pub fn has_hyper_v_hints(self) -> bool {
        self.0 >= 4
    }

    /// Whether a Xen guest has the platform PCI device and its unplug ports.
    #[must_use]
    pub fn has_xen_platform_device(self) -> bool {
        self.0 >= 4
    }

    /// Whether the CPU has a name, and the guest may use asynchronous page faults.
    #[must_use]
    pub fn has_cpu_name(self) -> bool {
        self.0 >= 5
    }

    /// Whether a migration copies the UEFI variables' volume also if the guest runs without UEFI.
    #[must_use]
    pub fn keeps_idle_store(self) -> bool {
        self.0 >= 5
    }

    /// Whether timers and Hyper-V's recommendations leave APICv and AVIC usable.
    #[must_use]
    pub fn keeps_apic_virtualization(self) -> bool {
        self.0 >= 5
    }

    /// Whether a machine with firmware has an HPET, RTC interrupts and an SRAT, and can have a TPM.
    #[must_use]
    pub fn has_pc_timers(self) -> bool {
        self.0 >= 5
    }

    /// Whether virtio devices have an interrupt pin, disks and interfaces also serve legacy drivers,
    /// and the guest can be asked to release any interface.
    #[must_use]
    pub fn has_legacy_virtio(self) -> bool {
        self.0 >= 5
    }

    /// Whether the graphics card of a UEFI machine may have another PCI class than VGA.
    #[must_use]
    pub fn has_uefi_display(self) -> bool {
        self.0 >= 5
    }

    /// The most queues of a virtio disk. Further vCPUs share them.
    #[must_use]
    pub fn disk_queues_max(self) -> u32 {
        if self.0 >= 5 { 8 } else { 4 }
    }

    /// Whether virtio-blk offers Windows one range for each discard, instead of 16.
    #[must_use]
    pub fn limits_windows_discards(self) -> bool {
        self.0 >= 7
    }

    /// Whether disks report their pool's physical block size and discard granularity.
    #[must_use]
    pub fn reports_disk_topology(self) -> bool {
        self.0 >= 5
    }

    /// Whether a virtio machine has more than eight disks, and further hot-plug slots for them.
    #[must_use]
    pub fn has_many_disks(self) -> bool {
        self.0 >= 6
    }

    /// Whether a FreeBSD guest can write to its seed, which it only mounts for writing.
    #[must_use]
    pub fn has_writable_freebsd_seed(self) -> bool {
        self.0 >= 7
    }

    /// Whether a machine can have virtio-scsi and AHCI disks, an e1000, interfaces on further PCI
    /// buses, and its own SMBIOS UUID and disk serial numbers.
    #[must_use]
    pub fn has_device_choice(self) -> bool {
        self.0 >= 7
    }

    /// Whether PCI interrupt pins raise ISA lines, which the PICs also get, and the USB controller
    /// has a pin.
    #[must_use]
    pub fn has_pin_routes(self) -> bool {
        self.0 >= 7
    }

    /// Whether the ACPI tables include an RSDT, for systems that know only ACPI 1.0.
    #[must_use]
    pub fn has_rsdt(self) -> bool {
        self.0 >= 7
    }

    /// The most disks in a domain's spec.
    #[must_use]
    pub fn disks_max(self) -> usize {
        if self.has_many_disks() { DISKS_MAX } else { 7 }
    }

    /// The most block devices, including the seed and the rescue disk.
    #[must_use]
    pub fn block_disks_max(self) -> usize {
        if self.has_many_disks() { BLOCK_DISKS_MAX } else { 8 }
    }

    /// The first PCI slot that supports hot-plug. All later ones do too.
    #[must_use]
    pub fn first_hot_plug_slot(self) -> u8 {
        if self.has_many_disks() { 9 } else { 16 }
    }
}

impl Default for MachineVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl From<u32> for MachineVersion {
    fn from(stored: u32) -> Self {
        Self(stored.max(1))
    }
}

impl fmt::Display for MachineVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
