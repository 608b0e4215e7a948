//! A guest as its configuration describes it, in terms that are common to all platforms.

use std::path::PathBuf;

use drover_proto::v1::{DiskBus, DomainSpec, InterfaceModel, RestartPolicy};
use drover_types::{DomainId, XenDisk};
use uuid::Uuid;

use crate::disk_copy::Location;

/// The format of a configuration, and thus the platform that it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Format {
    Libvirt,
    Proxmox,
    Ovf,
    Xl,
    Xva,
}

impl Format {
    /// Whether the guest is a package of files. It may be a stranger's, and must be self-contained.
    pub(super) fn is_appliance(self) -> bool {
        matches!(self, Self::Ovf | Self::Xva)
    }
}

/// A guest on its source platform.
#[derive(Debug, Clone)]
pub(crate) struct Description {
    pub(crate) format: Format,
    pub(crate) name: Option<String>,
    /// The name or number by which the platform's tools address the guest.
    pub(crate) id: Option<String>,
    /// Tells appliances of the same name apart: `DIGEST:PATH`.
    pub(crate) fingerprint: Option<String>,
    pub(super) memory_mib: u64,
    /// A note on a second memory size in the configuration.
    pub(super) memory_note: Option<String>,
    pub(super) vcpus: u64,
    pub(super) disks: Vec<SourceDisk>,
    /// The CDs that are not known to be cloud-init drives.
    pub(super) media: Vec<Medium>,
    /// In the order in which the guest's kernel finds them, as far as that is known.
    pub(super) interfaces: Vec<SourceInterface>,
    pub(super) is_interface_order_known: bool,
    /// The settings that carry over as they are, such as restart policies.
    pub(super) spec: DomainSpec,
    pub(super) is_uefi: bool,
    /// The store of the UEFI variables.
    pub(super) variables: Option<Storage>,
    /// The state of the TPM, if the guest has one.
    pub(super) tpm: Option<Storage>,
    pub(super) smbios_uuid: Option<SmbiosUuid>,
    /// The devices for which the inspection has found drivers.
    pub(super) drivers: Drivers,
    /// The guest has run on Xen, and has its names for devices.
    pub(crate) is_from_xen: bool,
    /// A fully virtualized Xen guest.
    pub(super) is_hvm: bool,
    pub(super) is_windows: bool,
    /// Xen's setting for Hyper-V's interface, which Linux guests often have too.
    pub(super) has_viridian: bool,
    /// The hardware clock shows the host's local time.
    pub(super) has_local_clock: bool,
    /// The configuration makes the guest start with its host.
    pub(super) autostarts: bool,
    /// Settings that are ignored or changed.
    pub(super) notes: Vec<String>,
    /// Settings that prevent the import.
    pub(super) problems: Vec<String>,
    /// The parts of its firewall that `spec` lacks. They prevent the import, unless the firewall is
    /// skipped.
    pub(super) firewall_problems: Vec<String>,
}

/// The devices that a guest is known to support.
#[derive(Debug, Clone, Default)]
pub(super) struct Drivers {
    /// The buses from which it can boot.
    pub(super) buses: Vec<DiskBus>,
    pub(super) cards: Vec<InterfaceModel>,
}

/// The system UUID in the source's SMBIOS tables.
///
/// From SMBIOS 2.6, its first three fields are little endian (DSP0134, 7.2.1). Windows also reads older
/// tables in that way, but Linux reads those as big endian.
#[derive(Debug, Clone, Copy)]
pub(super) struct SmbiosUuid {
    pub(super) bytes: [u8; 16],
    pub(super) is_before_2_6: bool,
}

impl SmbiosUuid {
    /// The UUID as the guest has read it.
    pub(super) fn in_guest(self, is_windows: bool) -> Uuid {
        match self.is_before_2_6 && !is_windows {
            true => Uuid::from_bytes(self.bytes),
            false => Uuid::from_bytes_le(self.bytes),
        }
    }
}

/// The way in which a platform writes the UUID of its configuration into the SMBIOS tables.
#[derive(Debug, Clone, Copy)]
pub(super) struct SmbiosEncoding {
    pub(super) is_little_endian: bool,
    pub(super) is_before_2_6: bool,
}

impl SmbiosEncoding {
    pub(super) const QEMU: Self = Self { is_little_endian: true, is_before_2_6: false };
    pub(super) const XEN: Self = Self { is_little_endian: false, is_before_2_6: true };
}

/// A disk of the guest.
#[derive(Debug, Clone)]
pub(super) struct SourceDisk {
    /// Its name in the configuration and in flags: `vda`, `scsi0`, `xvda2`.
    pub(super) label: String,
    pub(super) bus: Bus,
    /// The serial number that the configuration states, or else that QEMU gives it.
    pub(super) serial: Option<String>,
    pub(super) storage: Storage,
    pub(super) read_only: bool,
    pub(super) is_first_in_boot_order: bool,
}

impl SourceDisk {
    /// A CD with the guest's cloud-init settings.
    pub(super) fn seed(label: String, storage: Storage) -> Self {
        Self {
            label,
            bus: Bus::Seed,
            serial: None,
            storage,
            read_only: true,
            is_first_in_boot_order: false,
        }
    }

    /// The name that the configuration gives it, which for Xen may differ from the label.
    pub(super) fn configured_name(&self) -> &str {
        match &self.bus {
            Bus::Xen(device, _) => device,
            _ => &self.label,
        }
    }
}

/// A CD or floppy disk in one of the guest's drives.
#[derive(Debug, Clone)]
pub(super) struct Medium {
    /// Its file or volume.
    pub(super) name: String,
    /// The disk that it becomes if it is a cloud-init drive.
    pub(super) disk: SourceDisk,
    /// Its volume label has been read.
    pub(super) is_examined: bool,
}

/// The way in which a disk is attached, which determines its name in the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Bus {
    Virtio,
    VirtioScsi,
    Sata,
    Ide,
    Nvme,
    /// Any other controller whose disks Linux names `sda` and so on, such as `lsilogic` or `usb`.
    Other(String),
    /// The device as it is configured, such as `hda`, and as the guest names it.
    Xen(String, XenDisk),
    /// A CD with the guest's cloud-init settings.
    Seed,
}

impl Bus {
    /// The same kind of controller in a domain, if there is one.
    pub(super) fn equivalent(&self) -> Option<DiskBus> {
        match self {
            Self::Virtio => Some(DiskBus::Virtio),
            Self::VirtioScsi => Some(DiskBus::Scsi),
            Self::Sata => Some(DiskBus::Sata),
            _ => None,
        }
    }
}

/// The serial number of an IDE or SATA disk in QEMU, which counts two places on each channel or port.
/// `place` begins at 0 with the chipset's controller.
pub(super) fn qemu_ata_serial(place: u64) -> String {
    format!("QM{:05}", place + 1)
}

/// The data of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Storage {
    pub(super) place: Place,
    /// QEMU's name of the format. `None` means that it is detected.
    pub(super) format: Option<String>,
    /// The files and directories in which backing files may lie.
    pub(super) backing: Vec<PathBuf>,
    /// The size in bytes that the configuration states, or 0. It may exceed the size of the data.
    pub(super) capacity: u64,
}

/// The location of a disk's data, as far as the configuration states it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    Known(Location),
    /// This command of the source platform prints the location.
    Lookup(Vec<String>),
    /// The data cannot be read, for this reason.
    Unreadable(String),
}

impl Storage {
    /// Data without backing files.
    pub(super) fn new(place: Place, format: Option<&str>) -> Self {
        Self { place, format: format.map(str::to_owned), backing: Vec::new(), capacity: 0 }
    }
}

/// A network interface of the guest.
#[derive(Debug, Clone, Default)]
pub(super) struct SourceInterface {
    pub(super) mac: Option<String>,
    pub(super) bridge: Option<String>,
    pub(super) vlan: Option<String>,
    /// Addresses, with or without a prefix length, and subnets.
    pub(super) addresses: Vec<String>,
    pub(super) pci: Option<PciAddress>,
    /// The emulated card.
    pub(super) model: Option<String>,
    /// The name in the guest's network configuration, if that is derived from a PCI address.
    pub(super) name: Option<String>,
    /// The setting that keeps it from sending and receiving, if it has one.
    pub(super) disconnected_by: Option<&'static str>,
}

impl SourceInterface {
    /// The card of a domain that has the same driver, if there is one.
    pub(super) fn equivalent(&self) -> Option<InterfaceModel> {
        match self.model.as_ref()?.to_lowercase().split('-').next()? {
            "virtio" => Some(InterfaceModel::Virtio),
            "e1000" | "82540em" | "82543gc" | "82545em" => Some(InterfaceModel::E1000),
            _ => None,
        }
    }

    /// The names that systemd may have given it, the most likely first. `None` if its place is unknown.
    pub(super) fn possible_names(&self) -> Option<Vec<String>> {
        let PciAddress { bus, slot, function } = self.pci?;
        let function = if function == 0 { String::new() } else { format!("f{function}") };
        let by_slot = (slot != 0).then(|| format!("ens{slot}{function}"));
        let mut names: Vec<String> =
            by_slot.into_iter().chain([format!("enp{bus}s{slot}{function}")]).collect();
        if bus != 0 {
            names.reverse();
        }
        names.sort_by_key(|name| Some(name) != self.name.as_ref());
        Some(names)
    }
}

/// The place of a device, from which systemd derives an interface's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PciAddress {
    pub(super) bus: u32,
    pub(super) slot: u32,
    pub(super) function: u32,
}

impl Description {
    /// A guest with one vCPU and nothing else.
    pub(super) fn new(format: Format) -> Self {
        Self {
            format,
            name: None,
            id: None,
            fingerprint: None,
            memory_mib: 0,
            memory_note: None,
            vcpus: 1,
            disks: Vec::new(),
            media: Vec::new(),
            interfaces: Vec::new(),
            is_interface_order_known: true,
            spec: DomainSpec::default(),
            is_uefi: false,
            variables: None,
            tpm: None,
            smbios_uuid: None,
            drivers: Drivers::default(),
            is_from_xen: matches!(format, Format::Xl | Format::Xva),
            is_hvm: false,
            is_windows: false,
            has_viridian: false,
            has_local_clock: false,
            autostarts: false,
            notes: Vec::new(),
            problems: Vec::new(),
            firewall_problems: Vec::new(),
        }
    }

    /// The guest's name as a domain id, if it can be turned into one.
    pub(crate) fn domain_id(&self) -> Option<DomainId> {
        let known = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
        let id: String = self.name.as_ref()?.to_lowercase().chars().map(known).collect();
        DomainId::parse(id.trim_matches('-')).ok()
    }

    /// The MAC addresses that the configuration states, in lower case.
    pub(crate) fn macs(&self) -> Vec<String> {
        let macs = self.interfaces.iter().filter_map(|interface| interface.mac.as_ref());
        macs.map(|mac| mac.to_lowercase()).collect()
    }

    /// Whether both descriptions have the same disks and MAC addresses.
    pub(crate) fn has_same_devices(&self, other: &Self) -> bool {
        let places = |guest: &Self| -> Vec<Place> {
            guest.disks.iter().map(|disk| disk.storage.place.clone()).collect()
        };
        places(self) == places(other) && self.macs().iter().all(|mac| other.macs().contains(mac))
    }

    /// The data of all disks and media, of the UEFI variables and of the TPM.
    pub(super) fn storage_mut(&mut self) -> impl Iterator<Item = &mut Storage> {
        let disks =
            self.disks.iter_mut().chain(self.media.iter_mut().map(|medium| &mut medium.disk));
        disks.map(|disk| &mut disk.storage).chain(&mut self.variables).chain(&mut self.tpm)
    }

    pub(super) fn add_medium(&mut self, label: String, name: &str, storage: Storage) {
        let disk = SourceDisk::seed(label, storage);
        self.media.push(Medium { name: name.to_owned(), disk, is_examined: false });
    }

    /// Refuses an interface that carries tagged frames. `prefix` names it.
    pub(super) fn refuse_trunk(&mut self, prefix: &str) {
        self.problems.push(format!("{prefix}a VLAN trunk; accepted: at most one VLAN"));
    }

    /// Translates an action such as `on_reboot`, for which Xen and libvirt use the same words.
    fn policy(&mut self, name: &str, action: Option<&str>, usual: RestartPolicy) -> RestartPolicy {
        match action {
            None => usual,
            Some("restart") => RestartPolicy::Restart,
            Some("destroy") => RestartPolicy::Stop,
            Some(other) => {
                let instead = if usual == RestartPolicy::Restart { "restart" } else { "destroy" };
                self.notes.push(format!("{name}: {other} is not supported, using {instead}"));
                usual
            }
        }
    }

    /// Sets the actions after a reboot, a crash and a power-off, which `action` looks up by name.
    pub(super) fn set_policies(&mut self, mut action: impl FnMut(&str) -> Option<String>) {
        let policy =
            self.policy("on_reboot", action("on_reboot").as_deref(), RestartPolicy::Restart);
        self.spec.set_on_reboot(policy);
        let policy = self.policy("on_crash", action("on_crash").as_deref(), RestartPolicy::Stop);
        self.spec.set_on_crash(policy);
        if let Some(other) = action("on_poweroff").filter(|policy| policy != "destroy") {
            self.notes.push(format!(
                "on_poweroff: {other} is ignored: the domain stays stopped after a power-off"
            ));
        }
    }

    /// Names the settings that are not carried over. `prefix` is empty, or names their device.
    pub(super) fn ignore<'a>(&mut self, prefix: &str, settings: impl IntoIterator<Item = &'a str>) {
        let mut names = Vec::new();
        for name in settings {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        if !names.is_empty() {
            self.notes.push(format!("{prefix}ignored settings: {}", names.join(", ")));
        }
    }

    /// Records a TPM whose state cannot be imported.
    pub(super) fn ignore_tpm(&mut self, reason: &str) {
        self.tpm = Some(Storage::new(Place::Unreadable(reason.to_owned()), None));
    }

    /// Sets the SMBIOS UUID from 32 hexadecimal digits, which may have separators.
    pub(super) fn set_uuid(&mut self, text: &str, encoding: SmbiosEncoding) {
        let Ok(uuid) = Uuid::try_parse(&text.replace(['-', ' ', '{', '}'], "")) else {
            let text = drover_types::to_line(text);
            return self.notes.push(format!("the UUID \"{text}\" is invalid, and is not imported"));
        };
        let bytes = if encoding.is_little_endian { uuid.to_bytes_le() } else { uuid.into_bytes() };
        // Both values mean that the machine has no UUID.
        self.smbios_uuid = (!uuid.is_nil() && !uuid.is_max())
            .then_some(SmbiosUuid { bytes, is_before_2_6: encoding.is_before_2_6 });
    }

    /// Notes that the guest loses Secure Boot.
    pub(super) fn ignore_secure_boot(&mut self) {
        self.notes.push("Secure Boot is not supported: the guest boots without it".to_owned());
    }
}
