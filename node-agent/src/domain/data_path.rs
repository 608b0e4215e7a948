//! The node's choices for disk and network I/O. Guests do not depend on them, so nodes may differ.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use drover_proto::v1::Finding;
use drover_types::MachineVersion;
use drover_vmm_api::config::{DiskTopology, DomainConfig};

use super::mirrors::is_mirrored;
use crate::decide::SEED_SERIAL;

/// The values of `--vhost-net` and `--direct-io`.
#[derive(Debug, Clone, Copy, Default)]
pub struct DataPath {
    /// The kernel serves virtio interfaces.
    pub vhost_net: bool,
    /// Disks bypass the page cache, if their machine version does so.
    pub direct_io: bool,
}

impl DataPath {
    pub(super) fn apply(self, mut config: DomainConfig) -> DomainConfig {
        config.vhost_net = self.vhost_net;
        let machine = config.machine();
        for disk in config.disks.iter_mut().filter(|disk| disk.serial != SEED_SERIAL) {
            disk.direct = disk.direct || self.is_direct(machine, &disk.path, disk.shared);
            disk.topology = topology(machine, &disk.path, disk.shared);
        }
        config
    }

    /// Btrfs and ZFS can store a wrong checksum if the guest changes a page during a direct write,
    /// and a mirror different copies. Shared volumes are not accessed, because their server may hang.
    pub(super) fn is_direct(self, machine: MachineVersion, volume: &Path, is_shared: bool) -> bool {
        const ZFS_SUPER_MAGIC: libc::c_long = 0x2fc1_2fc1;
        let has_checksums = || {
            let kind = rustix::fs::statfs(volume).map(|fs| fs.f_type);
            matches!(kind, Ok(libc::BTRFS_SUPER_MAGIC | ZFS_SUPER_MAGIC))
        };
        self.direct_io
            && machine.uses_direct_io()
            && (is_shared || !has_checksums())
            && !is_mirrored(volume, is_shared)
    }

    /// For `vpsctl doctor`: whether VMMs can use vhost-net.
    pub(crate) fn finding(self) -> Finding {
        match (self.vhost_net, Path::new("/dev/vhost-net").exists()) {
            (false, _) => Finding::new("vhost-net", "vhost-net is switched off"),
            (true, true) => Finding::new("vhost-net", "vhost-net is available"),
            (true, false) => Finding::new("vhost-net", "/dev/vhost-net is missing")
                .warn_if(true, "for faster guest networking, run modprobe vhost_net"),
        }
    }
}

/// The units of a volume's storage: those of a block device's queue, such as a thin pool's chunk, or
/// a local file's block. `None` leaves the defaults.
pub(super) fn topology(
    machine: MachineVersion,
    volume: &Path,
    is_shared: bool,
) -> Option<DiskTopology> {
    let may_hang = is_shared && !volume.starts_with("/dev");
    let metadata =
        (machine.reports_disk_topology() && !may_hang).then(|| volume.metadata())?.ok()?;
    if !metadata.file_type().is_block_device() {
        let discard_bytes = rustix::fs::statfs(volume).ok()?.f_bsize.try_into().ok()?;
        return Some(DiskTopology { discard_bytes, ..DiskTopology::default() });
    }
    let (major, minor) = (libc::major(metadata.rdev()), libc::minor(metadata.rdev()));
    let read = |name: &str| -> Option<u32> {
        let text = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/queue/{name}"));
        text.ok()?.trim().parse().ok()
    };
    let physical_block_bytes = read("physical_block_size")?;
    let discard_bytes = read("discard_granularity")?.max(physical_block_bytes);
    Some(DiskTopology { physical_block_bytes, discard_bytes })
}
