//! Builds the guest's initramfs on the node: this program, the libraries that it has loaded, and
//! the virtio drivers of the running kernel.

use std::collections::BTreeSet;
use std::path::Path;

use crate::boot::{MODULE_DIR, initramfs_with};
use crate::cpio::Archive;
use crate::disk_speed::{BARE_FILE, Speed};
use crate::{Result, context, read_text};

const DRIVERS: [&str; 3] = ["virtio_pci", "virtio_blk", "virtio_net"];
/// The path of the dynamic linker, fixed by the x86-64 ABI.
const LINKER: &str = "/lib64/ld-linux-x86-64.so.2";

/// Writes the initramfs to a file. Overwrites a part of the guest's `volume` to measure its speed.
/// A guest with another kernel than the node's must have its drivers built in.
pub fn write(path: &Path, volume: Option<&Path>, with_drivers: bool) -> Result<()> {
    let mut archive = initramfs_with(&read("/proc/self/exe")?);
    let speed = volume.map_or_else(|| Err("it is in use or read-only".into()), Speed::measure);
    archive.executable(BARE_FILE, Speed::encode(speed).as_bytes());

    let maps = read_text("/proc/self/maps")?;
    let mapped = maps.lines().filter_map(|line| line.split_whitespace().nth(5));
    let libraries: BTreeSet<_> = mapped.filter(|path| path.contains(".so.")).collect();
    for library in libraries.into_iter().chain([LINKER]) {
        for (end, _) in library.match_indices('/').skip(1) {
            archive.folder(&library[1..end]);
        }
        archive.executable(&library[1..], &read(library)?);
    }
    if with_drivers {
        add_drivers(&mut archive)?;
    }
    std::fs::write(path, archive.finish()).map_err(context(path.display()))
}

fn add_drivers(archive: &mut Archive) -> Result<()> {
    let directory = format!("/lib/modules/{}", read_text("/proc/sys/kernel/osrelease")?);
    let dependencies = read_text(&format!("{directory}/modules.dep"))?;
    let built_in = read_text(&format!("{directory}/modules.builtin"))?;
    for (index, module) in load_order(&dependencies, &built_in)?.into_iter().enumerate() {
        let name = format!("{MODULE_DIR}/{index:02}-{}", file_name(module));
        archive.executable(&name, &read(&format!("{directory}/{module}"))?);
    }
    Ok(())
}

fn read(path: &str) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(context(path))
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The modules of the drivers, each after its dependencies. `modules.dep` lists all dependencies of
/// a module in the reverse of that order.
fn load_order<'a>(dependencies: &'a str, built_in: &str) -> Result<Vec<&'a str>> {
    let mut order = Vec::new();
    for driver in DRIVERS {
        let is_driver = |path: &str| file_name(path).split('.').next() == Some(driver);
        if built_in.lines().any(is_driver) {
            continue;
        }
        let mut entries = dependencies.lines().filter_map(|line| line.split_once(':'));
        let Some((module, needed)) = entries.find(|(module, _)| is_driver(module)) else {
            return Err(format!("the node's kernel has no {driver} driver"));
        };
        for path in needed.split_whitespace().rev().chain([module]) {
            if !order.contains(&path) {
                order.push(path);
            }
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_follow_their_dependencies() {
        let dependencies = "a/virtio_blk_other.ko:\na/virtio_blk.ko.xz: ring.ko\n\
                            b/virtio_net.ko.zst: net_failover.ko failover.ko ring.ko";
        assert_eq!(
            load_order(dependencies, "c/virtio_pci.ko").unwrap().join(" "),
            "ring.ko a/virtio_blk.ko.xz failover.ko net_failover.ko b/virtio_net.ko.zst"
        );
        assert!(load_order(dependencies, "").unwrap_err().contains("no virtio_pci driver"));
    }
}
