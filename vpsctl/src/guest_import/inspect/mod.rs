//! Reads a guest's disks to predict whether it will boot with its new devices and find its network.
//!
//! [`examine`] collects [`Findings`] from the filesystems that [`drover_boot_disk`] can read. They
//! correct the guest's description (`amend`), and [`checks`] judges them. Other filesystems are
//! reported as not checked (`evidence`). A running guest's disks can be read as well, because the
//! files of interest rarely change.

mod addresses;
mod amend;
mod drivers;
mod evidence;
mod filesystem;
mod initramfs;
mod interfaces;
mod kernel;
mod macs;
mod network_files;
mod network_text;
mod verdict;
mod yaml;

use std::collections::BTreeSet;

use drover_types::{ImageFormat, InterfaceAddress, Partition};

use super::probe::{self, System};
use crate::disk_copy::Disk;
use evidence::Evidence;
pub(crate) use evidence::{Check, Outcome};
use filesystem::Filesystem;
use kernel::Kernel;
use network_files::Network;
pub(crate) use verdict::checks;

/// UEFI starts it if no variable names another.
const DEFAULT_LOADER: &str = "/EFI/BOOT/BOOTX64.EFI";
/// LVM ignores the disks that this file does not list. Red Hat's installers write it since version 9.
const LVM_DEVICES: &str = "/etc/lvm/devices/system.devices";
/// Boot loader configurations, relative to `/boot`. A final slash stands for a directory's files.
const BOOT_FILES: [&str; 7] = [
    "grub/grub.cfg",
    "grub2/grub.cfg",
    "grub2/grubenv",
    "grub/menu.lst",
    "extlinux.conf",
    "extlinux/extlinux.conf",
    "loader/entries/",
];
/// The subject of the check for truncated and corrupt disks.
pub(crate) const DISK_SIZE: &str = "disk size";
/// The limit on the files that are kept of each kind.
const FILES_MAX: usize = 128;
/// The size of the boot code in an MBR.
const BOOT_CODE_BYTES: usize = 440;
/// The type of an EFI system partition in an MBR and in a GPT.
const EFI_PARTITION_KINDS: [u64; 2] = [0xef, 0xc12a_7328];

/// The path and text of each file.
type Files = Vec<(String, String)>;

/// The findings from inspecting a guest's disks.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// `None` if no system was recognised.
    is_windows: Option<bool>,
    /// In the order of the plan.
    disks: Evidence<Vec<DiskFacts>>,
    /// The newest kernel.
    kernel: Evidence<Option<Kernel>>,
    /// The boot loader's configuration.
    boot_files: Evidence<Files>,
    fstab: Evidence<String>,
    network: Evidence<Network>,
    /// The text of [`LVM_DEVICES`], if there is one.
    lvm_devices: String,
    /// The static addresses on the cloud-init drives.
    seed_addresses: Vec<InterfaceAddress>,
    /// The errors of the disks whose files are damaged. The caller checks those of a stopped guest.
    pub(crate) damage: Vec<String>,
    /// The networks that the domain joins. The caller reads them from the cluster.
    pub(crate) target_networks: Vec<drover_proto::v1::Network>,
}

#[derive(Debug, Default)]
struct DiskFacts {
    bytes: u64,
    /// Whether its MBR has boot code. `None` if it could not be read.
    has_boot_code: Option<bool>,
    has_efi_partition: bool,
    /// Whether it has the [`DEFAULT_LOADER`]. `None` if no FAT filesystem could be read.
    has_default_loader: Option<bool>,
    /// The reason, if it is shorter than its partition table or filesystem requires.
    truncation: Option<String>,
    /// It has a kernel, or a partition that cannot be searched for one.
    may_have_system: bool,
    has_windows: bool,
    /// It has a partition of another system than Windows.
    has_unix: bool,
}

/// Reads the disks, beginning with the one that is booted. `seeds` are the indexes of the cloud-init
/// drives. It blocks.
pub(crate) fn examine(disks: Vec<Disk>, seeds: &[usize]) -> Findings {
    let mut search = Search::default();
    let (mut facts, mut seed_addresses) = (Vec::new(), Vec::new());
    for (index, mut disk) in disks.into_iter().enumerate() {
        if seeds.contains(&index) {
            seed_addresses.extend(addresses::on_seed(&mut disk));
            facts.push(DiskFacts::default());
        } else {
            facts.push(search.disk(disk));
        }
    }
    let has_linux = search.kernel.is_some() || search.root.is_some();
    let is_windows = match facts.first().map(|first| (first.has_windows, first.has_unix)) {
        Some((true, false)) => Some(true),
        Some((false, true)) => Some(false),
        _ => has_linux.then_some(false),
    };
    let is_unread = facts.first().is_none_or(|first| first.has_boot_code.is_none());
    let disks = Evidence::new(facts, is_unread.then(|| "the first disk cannot be read".to_owned()));
    let (no_kernel, no_root) =
        (Some(search.not_found("the kernel")), Some(search.not_found("/etc/fstab")));
    let no_network = Some(search.not_found("the root filesystem"));
    let (kernel, boot_files) = search.kernel.unwrap_or_else(|| {
        (Evidence::new(None, no_kernel.clone()), Evidence::new(Vec::new(), no_kernel))
    });
    let (fstab, network) = search.root.unwrap_or_else(|| {
        (Evidence::new(String::new(), no_root), Evidence::new(Network::default(), no_network))
    });
    Findings {
        is_windows,
        disks,
        kernel,
        boot_files,
        fstab,
        network,
        lvm_devices: search.lvm_devices,
        seed_addresses,
        damage: Vec::new(),
        target_networks: Vec::new(),
    }
}

impl DiskFacts {
    fn of(head: &[u8]) -> Self {
        // A GPT disk has a signed MBR even without a BIOS boot loader.
        let has_boot_code = head.get(..512).map(|mbr| {
            mbr.ends_with(&[0x55, 0xaa]) && mbr[..BOOT_CODE_BYTES].iter().any(|byte| *byte != 0)
        });
        let has_efi_partition =
            Partition::list(head).iter().any(|found| EFI_PARTITION_KINDS.contains(&found.kind));
        Self { has_boot_code, has_efi_partition, ..Self::default() }
    }
}

/// The search for the first boot and root filesystems.
#[derive(Default)]
struct Search {
    /// The newest kernel, and its boot loader's configuration.
    kernel: Option<(Evidence<Option<Kernel>>, Evidence<Files>)>,
    /// `/etc/fstab` and the network configuration.
    root: Option<(Evidence<String>, Evidence<Network>)>,
    lvm_devices: String,
    /// The formats of the partitions that cannot be read.
    unreadable: BTreeSet<&'static str>,
    /// The reason why the system on the current disk may not be the one that boots.
    doubt: Option<String>,
}

impl Search {
    fn disk(&mut self, mut disk: Disk) -> DiskFacts {
        self.doubt = self
            .unreadable
            .first()
            .map(|format| format!("an earlier disk has {format}, which cannot be read"));
        let head = probe::head(probe::reader(&mut disk));
        let truncation =
            ImageFormat::Raw.check_length(&head, disk.size()).err().map(|wrong| wrong.value);
        let mut facts = DiskFacts { bytes: disk.size(), truncation, ..DiskFacts::of(&head) };
        for (_, system) in probe::volumes(probe::reader(&mut disk)) {
            facts.has_windows |= system == System::Windows;
            facts.has_unix |= system != System::Windows;
            // Only its partition type shows it.
            facts.may_have_system |= system == System::Unreadable("BSD") && self.skip("BSD");
        }
        facts.may_have_system |= facts.has_windows;
        let (filesystems, others) = Filesystem::mount_all(disk);
        for format in others.into_iter().filter(|format| !["swap", "NTFS"].contains(format)) {
            facts.may_have_system |= self.skip(format);
        }
        for filesystem in &filesystems {
            facts.may_have_system |= self.filesystem(filesystem);
        }
        let fat = filesystems.iter().filter(|filesystem| filesystem.is_fat());
        facts.has_default_loader = fat.map(|fat| fat.may_have(DEFAULT_LOADER)).max();
        facts
    }

    /// Records a partition that may have a kernel.
    fn skip(&mut self, format: &'static str) -> bool {
        self.unreadable.insert(format);
        true
    }

    /// Returns whether it has a kernel.
    fn filesystem(&mut self, filesystem: &Filesystem) -> bool {
        if self.root.is_none()
            && let Some(fstab) = filesystem.text("/etc/fstab")
        {
            // Any program can change the network, so an unreadable script leaves no further gap.
            let (scripts, _) = files(filesystem, "/etc", &network_files::SCRIPTS, |_| true);
            let (mut files, gap) =
                files(filesystem, "/etc", &network_files::PLACES, network_files::is_read);
            files.extend(scripts);
            let network = network_files::parse(&files).unless(gap).unless(self.doubt.clone());
            self.root = Some((Evidence::new(fstab, self.doubt.clone()), network));
            self.lvm_devices = filesystem.text(LVM_DEVICES).unwrap_or_default();
        }
        // `/boot` may be a filesystem of its own.
        let mut kernels = ["/boot", ""]
            .into_iter()
            .filter_map(|folder| Some((folder, Kernel::newest(filesystem, folder)?)));
        let Some((folder, kernel)) = kernels.next() else { return false };
        self.kernel.get_or_insert_with(|| {
            let (files, _) = files(filesystem, folder, &BOOT_FILES, |_| true);
            // One entry suffices: distributions link their other files to it, or to the EFI partition.
            let has_entry = files.iter().any(|(_, text)| verdict::root_device(text).is_some());
            let gap = (!has_entry).then(|| "no boot entry with root= was found".to_owned());
            let kernel = Evidence::new(Some(kernel), self.doubt.clone());
            (kernel, Evidence::new(files, gap).unless(self.doubt.clone()))
        });
        true
    }

    fn not_found(&self, what: &str) -> String {
        let formats: Vec<&str> = self.unreadable.iter().copied().collect();
        match formats.join(" and ").as_str() {
            "" => format!("{what} was not found"),
            formats => format!("{what} was not found, and {formats} cannot be read"),
        }
    }
}

/// The files at these places that `is_wanted` selects, and the reason if any of them is left out.
fn files(
    filesystem: &Filesystem,
    folder: &str,
    places: &[&str],
    is_wanted: fn(&str) -> bool,
) -> (Files, Option<String>) {
    let (mut paths, mut files, mut unread) = (Vec::new(), Vec::new(), None);
    for place in places {
        let path = format!("{folder}/{}", place.trim_end_matches('/'));
        if !filesystem.may_have(&path) {
            continue;
        }
        match place.ends_with('/').then(|| filesystem.list(&path)) {
            None => paths.push(path),
            Some(Some(names)) => paths.extend(names.iter().map(|name| format!("{path}/{name}"))),
            Some(None) => unread = Some(path),
        }
    }
    for path in paths.into_iter().filter(|path| is_wanted(path)) {
        match (files.len() < FILES_MAX).then(|| filesystem.text(&path)).flatten() {
            Some(text) => files.push((path, text)),
            None => unread = Some(path),
        }
    }
    (files, unread.map(|path| format!("{path} cannot be read")))
}

/// The numbers in a kernel's release, by which releases are ordered.
fn version(release: &str) -> Vec<u64> {
    release
        .split(|letter: char| !letter.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests;
