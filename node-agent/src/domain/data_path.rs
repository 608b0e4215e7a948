//! The node's choices for disk and network I/O. Guests cannot see them, so nodes may differ.

use std::path::Path;

use drover_proto::v1::Finding;
use drover_types::MachineVersion;
use drover_vmm_api::config::DomainConfig;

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
        }
        config
    }

    /// Btrfs can store a wrong checksum if the guest changes a page during a direct write. Shared
    /// volumes are not examined, because their server may hang.
    pub(super) fn is_direct(self, machine: MachineVersion, volume: &Path, is_shared: bool) -> bool {
        let is_on_btrfs =
            || rustix::fs::statfs(volume).is_ok_and(|fs| fs.f_type == libc::BTRFS_SUPER_MAGIC);
        self.direct_io && machine.uses_direct_io() && (is_shared || !is_on_btrfs())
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
