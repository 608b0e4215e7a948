//! Finds a guest's newest Linux kernel, and the drivers that it has for a domain's devices.

use drover_proto::v1::{DiskBus, InterfaceModel};

use super::filesystem::Filesystem;
use super::{initramfs, version};
use crate::guest_import::description::Drivers;

/// The modules that Linux needs to find its disks, and their options in its configuration.
const DISK_DRIVERS: [(&str, &str); 5] = [
    ("virtio_pci", "CONFIG_VIRTIO_PCI"),
    ("virtio_blk", "CONFIG_VIRTIO_BLK"),
    ("virtio_scsi", "CONFIG_SCSI_VIRTIO"),
    ("ahci", "CONFIG_SATA_AHCI"),
    ("sd_mod", "CONFIG_BLK_DEV_SD"),
];
/// The options of the network drivers, which need not be in the initramfs.
pub(super) const CARD_DRIVERS: [(InterfaceModel, &str); 2] =
    [(InterfaceModel::Virtio, "CONFIG_VIRTIO_NET"), (InterfaceModel::E1000, "CONFIG_E1000")];
/// One with all drivers and their firmware has about 200 MiB.
const INITRAMFS_BYTES_MAX: u64 = 512 << 20;

/// The modules for a bus.
pub(super) fn modules(bus: DiskBus) -> &'static [&'static str] {
    match bus {
        DiskBus::Unspecified | DiskBus::Virtio => &["virtio_pci", "virtio_blk"],
        DiskBus::Scsi => &["virtio_pci", "virtio_scsi", "sd_mod"],
        DiskBus::Sata => &["ahci", "sd_mod"],
    }
}

#[derive(Debug)]
pub(super) struct Kernel {
    /// The release, such as `6.1.0-28-amd64`.
    pub(super) release: String,
    /// The [`DISK_DRIVERS`] that were found neither in the kernel nor in its initramfs.
    not_found: Vec<&'static str>,
    /// Both have been searched.
    is_searched: bool,
    /// The cards for which it has drivers. `None` without its configuration.
    pub(super) cards: Option<Vec<InterfaceModel>>,
}

impl Kernel {
    /// The newest kernel in a directory.
    pub(super) fn newest(filesystem: &Filesystem, folder: &str) -> Option<Self> {
        let names = filesystem.list(folder)?;
        let releases = names.iter().filter_map(|name| name.strip_prefix("vmlinuz-"));
        let release = releases.max_by_key(|release| version(release))?;
        // Alpine has `vmlinuz-virt` and `config-6.6.1-0-virt`.
        let config = names
            .iter()
            .find(|name| name.starts_with("config-") && name.ends_with(&format!("-{release}")));
        let config = config.and_then(|name| filesystem.text(&format!("{folder}/{name}")));
        let has = |setting: String| config.as_ref().is_some_and(|text| text.contains(&setting));
        let modular = DISK_DRIVERS.iter().filter(|(_, option)| !has(format!("{option}=y\n")));
        let mut not_found: Vec<_> = modular.map(|(module, _)| *module).collect();
        let cards = CARD_DRIVERS.iter().filter(|(_, option)| has(format!("{option}=")));
        let cards = config.is_some().then(|| cards.map(|(card, _)| *card).collect());
        let initramfs = [
            format!("initrd.img-{release}"),
            format!("initramfs-{release}.img"),
            format!("initramfs-{release}"),
            format!("initrd-{release}"),
        ];
        let initramfs = initramfs
            .iter()
            .find_map(|name| filesystem.file(&format!("{folder}/{name}"), INITRAMFS_BYTES_MAX));
        let is_searched = initramfs
            .is_some_and(|file| initramfs::find_modules(&file[..], &mut not_found).is_ok())
            && config.is_some();
        Some(Self { release: release.to_owned(), not_found, is_searched, cards })
    }

    /// The modules that it lacks to boot from this bus. `None` if that is unknown.
    pub(super) fn missing(&self, bus: DiskBus) -> Option<Vec<&'static str>> {
        let mut missing = modules(bus).to_vec();
        missing.retain(|module| self.not_found.contains(module));
        (missing.is_empty() || self.is_searched).then_some(missing)
    }

    /// Virtio 1.0 came with Linux 4.0, and Red Hat added it to the 3.10 of RHEL 7.
    pub(super) fn predates_virtio_1(&self) -> bool {
        let release = &self.release;
        (release.starts_with("2.") || release.starts_with("3."))
            && !(release.contains(".el7") && version(release).get(3) >= Some(&327))
    }

    /// The devices that it supports. Legacy virtio counts only if there is nothing else.
    pub(super) fn drivers(&self) -> Drivers {
        let mut buses = vec![DiskBus::Virtio, DiskBus::Scsi, DiskBus::Sata];
        buses.retain(|bus| self.missing(*bus).is_some_and(|missing| missing.is_empty()));
        let mut cards = self.cards.clone().unwrap_or_else(|| CARD_DRIVERS.map(|row| row.0).into());
        if self.predates_virtio_1() && buses.contains(&DiskBus::Sata) {
            buses = vec![DiskBus::Sata];
        }
        if self.predates_virtio_1() && cards.contains(&InterfaceModel::E1000) {
            cards = vec![InterfaceModel::E1000];
        }
        Drivers { buses, cards }
    }
}
