//! Chooses the firmware for a domain's disks and CDs, and the order in which it tries them.

use drover_vmm_api::config::{BootOrder, DiskBus, DiskConfig, DomainConfig, FirmwareConfig};

use super::boot_loader::{for_disk, has_bios_loader, has_uefi_loader};
use super::el_torito;

/// The CD drive that holds this disk's volume if the domain boots through firmware.
fn drive_of(config: &DomainConfig, disk: &DiskConfig) -> Option<u8> {
    disk.cd_drive.filter(|_| config.machine().has_pc_devices())
}

/// The firmware for the first disk with a boot loader.
fn for_disks(config: &DomainConfig) -> Option<FirmwareConfig> {
    let mut disks = config.disks.iter().filter(|disk| drive_of(config, disk).is_none());
    disks.find_map(|disk| for_disk(config.firmware.as_ref()?, &disk.path))
}

/// The firmware for the first bootable CD. If that boots either way, a system on the disks decides,
/// so that a rescue CD can repair its boot loader.
fn for_cds(config: &DomainConfig) -> Option<FirmwareConfig> {
    let known = config.firmware.as_ref()?;
    let bios = match known {
        FirmwareConfig::ByDisk { bios, .. } => {
            bios.clone().map(|image| FirmwareConfig::Bios { image })
        }
        other => Some(other.clone()),
    };
    let candidates = [for_disks(config), bios, known.uefi().cloned().map(FirmwareConfig::Uefi)];
    let mut media: Vec<_> =
        config.disks.iter().filter(|disk| drive_of(config, disk).is_some()).collect();
    media.sort_by_key(|disk| disk.cd_drive);
    media.into_iter().find_map(|medium| {
        let platforms = el_torito::platforms(&medium.path);
        let boots = |firmware: &&FirmwareConfig| {
            if firmware.uefi().is_some() { platforms.uefi } else { platforms.bios }
        };
        candidates.iter().flatten().find(boots).cloned()
    })
}

/// The firmware to use instead of direct boot, because a bootable CD comes first.
pub(crate) fn for_cd_first(config: &DomainConfig) -> Option<FirmwareConfig> {
    (config.boot_order != BootOrder::Disks && config.boot_disk.is_some())
        .then(|| for_cds(config))?
}

/// The firmware to use when direct boot has failed.
pub(crate) fn fallback(config: &DomainConfig) -> Option<FirmwareConfig> {
    // A firmware that was in use before shows on its screen that nothing boots.
    let is_chosen = |firmware: &FirmwareConfig| !matches!(firmware, FirmwareConfig::ByDisk { .. });
    let previous =
        config.firmware.clone().filter(|it| is_chosen(it) && config.machine().has_pc_devices());
    for_disks(config).or_else(|| for_cds(config)).or(previous)
}

/// Whether a disk has a boot loader for the firmware in use.
pub(crate) fn has_loader(config: &DomainConfig) -> bool {
    let has = match config.active_firmware() {
        Some(FirmwareConfig::Uefi(_)) => has_uefi_loader,
        _ => has_bios_loader,
    };
    config.disks.iter().any(|disk| disk.cd_drive.is_none() && has(&disk.path))
}

/// The OpenFirmware paths of the devices, in the order in which the firmware should try them.
/// `slots` has the PCI slot of each of the configuration's disks, or none for a CD.
pub(crate) fn boot_paths(config: &DomainConfig, slots: &[Option<u8>]) -> Vec<String> {
    let is_bios = matches!(config.firmware, Some(FirmwareConfig::Bios { .. }));
    let cd_first = config.boot_order != BootOrder::Disks;
    let (mut disks, mut without_loader, mut drives) = (Vec::new(), Vec::new(), Vec::new());
    for (disk, slot) in config.disks.iter().zip(slots) {
        if let Some(slot) = slot {
            let can_boot = !is_bios || has_bios_loader(&disk.path);
            let list = if can_boot { &mut disks } else { &mut without_loader };
            // OVMF recognises each kind of controller by the names in its path.
            list.push(match disk.bus {
                DiskBus::Virtio => format!("/pci@i0cf8/scsi@{slot:x}/disk@0,0"),
                DiskBus::Scsi => format!("/pci@i0cf8/scsi@{slot:x}/channel@0/disk@0,0"),
                DiskBus::Sata => format!("/pci@i0cf8/pci8086,2922@{slot:x}/drive@0/disk@0"),
            });
        } else if let Some(drive) = disk.cd_drive {
            drives.push(format!("/pci@i0cf8/ide@1,1/drive@{}/disk@0", drive - 1));
        }
    }
    drives.sort();
    let mut paths = if cd_first { [drives, disks] } else { [disks, drives] }.concat();
    // A BIOS would hang in an MBR without code. It sets up the disks after "HALT" for the boot
    // loader of a CD, but does not boot them.
    if !without_loader.is_empty() && config.machine().has_pc_devices() {
        paths.push("HALT".to_owned());
    }
    paths.extend(without_loader);
    paths
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;
    use tempfile::NamedTempFile;

    use super::*;

    fn config(disks: &[(&Path, Option<u8>)], order: &str) -> DomainConfig {
        let disks = disks.iter().map(|(path, drive)| json!({"path": path, "cd_drive": drive}));
        let config = json!({
            "uid": "u", "name": "domains/d", "epoch": 1, "vcpus": 1, "memory_bytes": 1,
            "machine_version": 4, "boot_order": order, "boot_disk": {"path": "/d"},
            "firmware": {"by_disk": {"bios": "/b", "uefi": {"code": "/c", "variables": "/v"}}},
            "disks": disks.collect::<Vec<_>>(),
        });
        serde_json::from_value(config).unwrap()
    }

    /// A disk whose MBR has this byte set.
    fn disk(at: usize, value: u8) -> NamedTempFile {
        let mut mbr = [0; 512];
        (mbr[at], mbr[510], mbr[511]) = (value, 0x55, 0xaa);
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), mbr).unwrap();
        file
    }

    #[test]
    fn a_cd_chooses_the_firmware_only_when_it_must() {
        let (blank, bios, uefi) = (disk(0, 0), disk(0, 1), disk(450, 0xef));
        let (for_bios, for_uefi, for_both) = (&[0][..], &[0xef][..], &[0, 0xef][..]);
        // Whether UEFI is chosen with the CD first, and as a fallback.
        let cases = [
            (&blank, for_both, Some(false), Some(false)),
            (&blank, for_uefi, Some(true), Some(true)),
            (&blank, &[], None, None),
            (&uefi, for_both, Some(true), Some(true)),
            (&uefi, for_bios, Some(false), Some(true)),
            (&bios, &[], None, Some(false)),
        ];
        let is_uefi = |firmware: Option<FirmwareConfig>| firmware.map(|it| it.uefi().is_some());
        for (disk, platforms, first, otherwise) in cases {
            let medium = el_torito::medium(platforms);
            let disks = [(disk.path(), None), (medium.path(), Some(2))];
            assert_eq!(is_uefi(for_cd_first(&config(&disks, "cd_once"))), first, "{platforms:?}");
            assert_eq!(is_uefi(fallback(&config(&disks, "disks"))), otherwise, "{platforms:?}");
            assert_eq!(for_cd_first(&config(&disks, "disks")), None);
        }
    }

    #[test]
    fn a_firmware_is_kept_only_for_a_disk_that_it_can_boot() {
        let (bios, uefi) = (disk(0, 1), disk(450, 0xef));
        let with_bios = |disks: &[(&Path, Option<u8>)]| DomainConfig {
            boot_disk: None,
            firmware: Some(FirmwareConfig::Bios { image: "/b".into() }),
            ..config(disks, "disks")
        };
        assert!(has_loader(&with_bios(&[(uefi.path(), None), (bios.path(), None)])));
        let config = with_bios(&[(uefi.path(), None), (bios.path(), Some(1))]);
        assert!(!has_loader(&config));
        assert_eq!(fallback(&config), config.firmware);
    }

    #[test]
    fn each_controller_has_the_path_that_firmware_expects() {
        let mut config = config(&[(Path::new("/a"), None), (Path::new("/b"), None)], "disks");
        (config.disks[0].bus, config.disks[1].bus) = (DiskBus::Scsi, DiskBus::Sata);
        assert_eq!(
            boot_paths(&config, &[Some(16), Some(17)]),
            ["/pci@i0cf8/scsi@10/channel@0/disk@0,0", "/pci@i0cf8/pci8086,2922@11/drive@0/disk@0"]
        );
    }

    #[test]
    fn a_bios_tries_only_disks_with_boot_code() {
        let (blank, system) = (disk(0, 0), disk(0, 1));
        let medium = Path::new("/m");
        let disks =
            [(blank.path(), None), (medium, Some(2)), (system.path(), None), (medium, Some(1))];
        let order = |order, is_bios: bool| {
            let mut config = config(&disks, order);
            if is_bios {
                config.firmware = Some(FirmwareConfig::Bios { image: "/b".into() });
            }
            boot_paths(&config, &[Some(16), None, Some(3), None])
                .join(" ")
                .replace("/pci@i0cf8/", "")
        };
        let drives = "ide@1,1/drive@0/disk@0 ide@1,1/drive@1/disk@0";
        assert_eq!(order("disks", true), format!("scsi@3/disk@0,0 {drives} HALT scsi@10/disk@0,0"));
        assert_eq!(order("cd", false), format!("{drives} scsi@10/disk@0,0 scsi@3/disk@0,0"));
    }
}
