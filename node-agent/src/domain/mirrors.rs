//! Finds software mirrors beneath a volume: md RAID 1 and 10, LVM's RAID, and DRBD.
//!
//! A mirror reads a direct write's buffer once for each copy, so the copies differ if the guest
//! changes the buffer in between. The page cache writes a page that has changed again.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// The beginning of a DRBD device's number.
const DRBD_MAJOR: &str = "147:";

/// Whether a volume, or the filesystem that holds it, is stored on a mirror.
pub(super) fn is_mirrored(volume: &Path, is_shared: bool) -> bool {
    let number = if is_shared { cluster_device(volume) } else { local_device(volume) };
    number.is_some_and(|number| has_mirror(&Path::new("/sys/dev/block").join(number)))
}

/// The number of the block device that is or holds a local volume, as `MAJOR:MINOR`.
fn local_device(volume: &Path) -> Option<String> {
    let metadata = volume.metadata().ok()?;
    let device =
        if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() };
    Some(format!("{}:{}", libc::major(device), libc::minor(device)))
}

/// The same for a volume on a cluster filesystem. The volume is not accessed, as that may hang.
fn cluster_device(volume: &Path) -> Option<String> {
    let mounts = procfs::process::Process::myself().ok()?.mountinfo().ok()?;
    let mut clustered = mounts.into_iter().filter(|it| matches!(&*it.fs_type, "gfs2" | "ocfs2"));
    clustered.find(|it| volume.starts_with(&it.mount_point)).map(|it| it.majmin)
}

/// Whether the block device with this directory in sysfs, or one beneath it, is a mirror.
fn has_mirror(device: &Path) -> bool {
    if device.join("partition").exists() {
        return has_mirror(&device.join(".."));
    }
    let read = |name: &str| fs::read_to_string(device.join(name)).unwrap_or_default();
    let lvm_name = read("dm/name");
    // A thin pool's metadata never comes from a guest's buffer.
    if lvm_name.trim().ends_with("_tmeta") {
        return false;
    }
    let mut beneath = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    // LVM's arrays have no `md` directory, and only the names of their parts show them.
    ["_rmeta_", "_mimage_"].into_iter().any(|part| lvm_name.contains(part))
        || matches!(read("md/level").trim(), "raid1" | "raid10")
        || read("dev").starts_with(DRBD_MAJOR)
        || beneath.any(|entry| has_mirror(&entry.path()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_are_found_beneath_partitions_and_logical_volumes() {
        let sysfs = tempfile::tempdir().unwrap();
        // A device, one of its attributes, the devices beneath it, and the expected result.
        let devices = [
            ("sda", ("dev", "8:0"), &[] as &[&str], false),
            ("sda/sda1", ("partition", "1"), &[], false),
            ("md0", ("md/level", "raid0"), &["sda/sda1"], false),
            ("md1", ("md/level", "raid1"), &["sda/sda1"], true),
            ("md1/md1p1", ("partition", "1"), &[], true),
            ("md2", ("md/level", "raid10"), &["sda"], true),
            ("drbd0", ("dev", "147:0"), &["sda"], true),
            ("dm-0", ("dm/name", "vg-pool_tmeta"), &["md1"], false),
            ("dm-1", ("dm/name", "vg-pool_tdata"), &["md0", "md1/md1p1"], true),
            ("dm-2", ("dm/name", "vg-pool-tpool"), &["dm-0", "dm-1"], true),
            ("dm-3", ("dm/name", "vg-volume"), &["dm-2"], true),
            ("dm-4", ("dm/name", "vg-striped-tpool"), &["dm-0", "md0"], false),
            ("dm-5", ("dm/name", "vg-data_rmeta_0"), &["sda"], true),
            ("dm-6", ("dm/name", "vg-data"), &["dm-5"], true),
        ];
        for (name, (attribute, value), beneath, expected) in devices {
            let device = sysfs.path().join(name);
            let (attribute, slaves) = (device.join(attribute), device.join("slaves"));
            fs::create_dir_all(&slaves).unwrap();
            fs::create_dir_all(attribute.parent().unwrap()).unwrap();
            fs::write(attribute, format!("{value}\n")).unwrap();
            for lower in beneath.iter().map(|lower| sysfs.path().join(lower)) {
                std::os::unix::fs::symlink(&lower, slaves.join(lower.file_name().unwrap()))
                    .unwrap();
            }
            assert_eq!(has_mirror(&device), expected, "{name}");
        }
    }
}
