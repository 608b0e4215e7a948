//! Loads the drivers of optional devices. They are compressed, and cost other guests no time.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use drover_guest::DRIVER_DIR;
use rustix::system::finit_module;

/// A flag of finit_module(2).
const MODULE_INIT_COMPRESSED_FILE: i32 = 4;

/// PCI vendor and device ids, and the modules for them in the order in which they are loaded.
const DRIVERS: [(&[&str], &[&str]); 5] = [
    (&["1af41004", "1af41048"], &["scsi_common", "scsi_mod", "sd_mod", "virtio_scsi"]),
    (&["80862922"], &["scsi_common", "scsi_mod", "sd_mod", "libata", "libahci", "ahci"]),
    (&["8086100e"], &["e1000"]),
    (&["1af41001", "1af41042"], &["virtio_blk"]),
    (&["1af41000", "1af41041"], &["failover", "net_failover", "virtio_net"]),
];

/// The modules for the devices in a listing of `/proc/bus/pci/devices`, or all without one.
fn modules_for(devices: Option<&str>) -> Vec<&'static str> {
    let has = |id: &&str| devices.is_none_or(|all| all.contains(&format!("\t{id}\t")));
    let mut modules = Vec::new();
    for module in DRIVERS.iter().filter(|(ids, _)| ids.iter().any(has)).flat_map(|it| it.1) {
        if !modules.contains(module) {
            modules.push(*module);
        }
    }
    modules
}

/// Loads the drivers of the devices that are present, or all of them for later hot-plug. An initramfs
/// need not have each.
pub(crate) fn load(loads_all: bool) {
    // A Xen guest may have no PCI bus.
    let devices = std::fs::read_to_string("/proc/bus/pci/devices").unwrap_or_default();
    for module in modules_for((!loads_all).then_some(&devices)) {
        let path = Path::new(DRIVER_DIR).join(format!("{module}.ko.xz"));
        let load = |file| Ok(finit_module(file, c"", MODULE_INIT_COMPRESSED_FILE)?);
        if let Err(error) = File::open(&path).and_then(load)
            && error.kind() != ErrorKind::NotFound
        {
            println!("drover-guest: module {}: {error}", path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_drivers_of_present_devices_are_loaded_and_each_once() {
        let devices = "0000\t1b360008\t0\t8086100e0\n0080\t80862922\t10\n0088\t1af41048\t11\n";
        let modules = modules_for(Some(devices)).join(" ");
        assert_eq!(modules, "scsi_common scsi_mod sd_mod virtio_scsi libata libahci ahci");
        assert!(modules_for(None).contains(&"e1000"));
    }
}
