//! The environment that both VMMs share: a dedicated bridge, taps and the guest's files.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::volume;
use crate::process::run;
use crate::{Error, Result};

const BRIDGE: &str = "dbench0";
/// Disk-backed, like the agent's state. The handover is synced during the downtime, and tmpfs would
/// hide that cost.
const FOLDER: &str = "/var/tmp";
const GATEWAY: &str = "10.79.0.1/24";
/// Memory of the small guests.
pub(super) const GUEST_MEMORY_MIB: u64 = 128;
/// Memory that each guest dirties continuously.
pub(super) const GUEST_DIRTY_MIB: u64 = 2;

/// Configuration of the measured guest, identical for both VMMs.
pub(super) struct Guest {
    pub(super) memory_mib: u64,
    pub(super) vcpus: u32,
    /// Whether the interface is an e1000 instead of virtio-net with a queue pair for each vCPU.
    pub(super) has_e1000: bool,
    /// Extra kernel command-line arguments.
    pub(super) words: String,
    /// An archive that is unpacked over its initramfs.
    pub(super) more: Option<PathBuf>,
    /// Returns the name of the guest's volume at either end of a migration.
    pub(super) volume: Option<fn(Contender, usize) -> String>,
    /// Firmware for booting from an ISO, or `None` for direct kernel boot.
    pub(super) firmware: Option<Firmware>,
    /// Whether Drover bypasses the host's page cache.
    pub(super) is_direct: bool,
    /// Whether QEMU does.
    pub(super) is_qemu_direct: bool,
    /// Whether the disk is attached to an AHCI controller.
    pub(super) is_sata: bool,
    /// Whether migrations are encrypted, with AES-128-GCM and a pre-shared key.
    pub(super) is_encrypted: bool,
    /// QEMU's mirror sends zeros as bytes.
    pub(super) is_qemu_zero_blind: bool,
}

impl Guest {
    /// One process that keeps dirtying memory, no disk.
    pub(super) fn small() -> Self {
        let words = format!("drover.dirty_mib={GUEST_DIRTY_MIB}");
        Self {
            memory_mib: GUEST_MEMORY_MIB,
            words,
            more: None,
            volume: None,
            firmware: None,
            vcpus: 1,
            has_e1000: false,
            is_direct: true,
            is_qemu_direct: false,
            is_sata: false,
            is_encrypted: false,
            is_qemu_zero_blind: false,
        }
    }

    /// The path of the guest's disk, if it has one.
    pub(super) fn disk(&self, contender: Contender, end: usize) -> Option<PathBuf> {
        self.volume.map(|name| volume::path_of(&name(contender, end)))
    }
}

/// Debian's firmware builds, used by both VMMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Firmware {
    Bios,
    Uefi,
}

/// Debian's packages `seabios` and `ovmf` have these files.
pub(super) const BIOS: &str = "/usr/share/seabios/bios-256k.bin";
pub(super) const UEFI_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
pub(super) const UEFI_VARIABLES: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";

/// The benchmark's network and files, which are removed on drop.
pub(super) struct Stage {
    pub(super) vmm: PathBuf,
    pub(super) kernel: PathBuf,
    pub(super) initramfs: PathBuf,
    /// Sockets and logs.
    pub(super) dir: PathBuf,
    pub(super) guest: Guest,
    /// Drover's VMMs run in a jail, as agents start them.
    pub(super) is_jailed: bool,
    /// Whether Drover's guest runs on the Xen platform.
    pub(super) is_xen: bool,
}

/// The side of the comparison that a guest belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contender {
    Drover,
    Qemu,
    /// Drover with the Xen platform.
    Xen,
    /// Drover, upgraded in place instead of migrated.
    Upgraded,
}

impl Contender {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Drover => "drover",
            Self::Qemu => "qemu",
            Self::Xen => "xen",
            Self::Upgraded => "upgraded",
        }
    }
    /// The disk for firmware boots: the same kernel with this guest's command line.
    pub(super) fn medium(self) -> String {
        format!("/usr/local/share/drover-bench-{}.iso", self.name())
    }
    pub(super) fn address(self) -> Ipv4Addr {
        match self {
            Self::Drover => Ipv4Addr::new(10, 79, 0, 11),
            Self::Qemu => Ipv4Addr::new(10, 79, 0, 12),
            Self::Xen => Ipv4Addr::new(10, 79, 0, 13),
            Self::Upgraded => Ipv4Addr::new(10, 79, 0, 14),
        }
    }
    pub(super) fn mac(self) -> &'static str {
        match self {
            Self::Drover => "52:54:00:79:00:11",
            Self::Qemu => "52:54:00:79:00:12",
            Self::Xen => "52:54:00:79:00:13",
            Self::Upgraded => "52:54:00:79:00:14",
        }
    }
    /// The TAP device for one end (0 or 1) of a migration.
    pub(super) fn tap(self, end: usize) -> String {
        format!("db{}{end}", &self.name()[..1])
    }
}

impl Stage {
    /// Creates the working directory, bridge and TAP devices.
    pub(super) fn build(vmm: &Path, boot_dir: &Path, guest: Guest) -> Result<Self> {
        let (kernel, initramfs) = (boot_dir.join("vmlinuz"), boot_dir.join("initramfs.img"));
        for file in [vmm, &kernel, &initramfs, Path::new("/dev/kvm")] {
            if !file.exists() {
                return Err(Error::other(format!("{}: not found, and needed", file.display())));
            }
        }
        let dir = Path::new(FOLDER).join(format!("drover-bench-{}", std::process::id()));
        std::fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
        let mut stage = Self {
            vmm: vmm.to_owned(),
            kernel,
            initramfs,
            dir,
            guest,
            is_jailed: true,
            is_xen: false,
        };
        stage.add_to_initramfs()?;
        // Clean up after a killed run.
        remove_network();
        ip(&[
            "link",
            "add",
            BRIDGE,
            "type",
            "bridge",
            "forward_delay",
            "0",
            "stp_state",
            "0",
            "mcast_snooping",
            "0",
        ])?;
        ip(&["addr", "add", GATEWAY, "dev", BRIDGE])?;
        ip(&["link", "set", BRIDGE, "up"])?;
        for tap in taps() {
            let mut add = vec!["tuntap", "add", "dev", &tap, "mode", "tap"];
            add.extend((stage.guest.vcpus > 1 && !stage.guest.has_e1000).then_some("multi_queue"));
            ip(&add)?;
            ip(&["link", "set", &tap, "master", BRIDGE, "up"])?;
        }
        Ok(stage)
    }

    /// Appends the extra archive. The kernel unpacks concatenated archives in order.
    fn add_to_initramfs(&mut self) -> Result<()> {
        let Some(more) = &self.guest.more else { return Ok(()) };
        let read = |path: &Path| std::fs::read(path).map_err(Error::io("cannot read", path));
        let all = [read(&self.initramfs)?, read(more)?].concat();
        self.initramfs = self.path("initramfs.img");
        std::fs::write(&self.initramfs, all).map_err(Error::io("cannot write", &self.initramfs))
    }

    /// The kernel command line, the same for both.
    pub(super) fn command_line(&self, contender: Contender) -> String {
        command_line(contender, &self.guest.words)
    }

    /// Whether this guest has Xen's devices.
    pub(super) fn has_xen(&self, contender: Contender) -> bool {
        contender == Contender::Xen || contender == Contender::Drover && self.is_xen
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

/// The kernel command line for one side of the comparison.
pub(super) fn command_line(contender: Contender, words: &str) -> String {
    format!("console=ttyS0 quiet panic=-1 drover.ip={}/24 {words}", contender.address())
}

impl Drop for Stage {
    fn drop(&mut self) {
        remove_network();
        // Best-effort cleanup.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn taps() -> impl Iterator<Item = String> {
    [Contender::Drover, Contender::Qemu, Contender::Xen, Contender::Upgraded]
        .into_iter()
        .flat_map(|contender| [contender.tap(0), contender.tap(1)])
}

fn remove_network() {
    for link in taps().chain([BRIDGE.to_owned()]) {
        // The link usually does not exist.
        let _ = ip(&["link", "del", &link]);
    }
}

fn ip(arguments: &[&str]) -> Result<()> {
    run(Command::new("ip").args(arguments)).map(|_| ())
}
