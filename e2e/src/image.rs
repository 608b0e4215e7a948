//! Builds the lab's images: the hosts' root disk, kernel and initramfs, a disk with Drover's
//! programs, and the guests' cloud image.
//!
//! The root disk and the cloud image take minutes, and are cached under a hash of their recipe. The
//! others are rebuilt for each lab.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::process::run;
use crate::{Error, Result, initramfs, paths};

/// Debian for the hosts, made by `e2e/image/build-root`.
#[derive(Debug, Clone)]
pub struct RootImage {
    dir: PathBuf,
}

impl RootImage {
    /// Returns the image for the current recipe, building it if it is not cached.
    pub fn ensure() -> Result<Self> {
        Ok(Self { dir: ensure("root")? })
    }

    /// The whole root filesystem, never written to.
    pub fn disk(&self) -> PathBuf {
        self.dir.join("root.ext4")
    }
    /// The stock kernel of hosts and guests.
    pub fn kernel(&self) -> PathBuf {
        self.dir.join("vmlinuz")
    }
    /// The SSH key for root on every host.
    pub fn ssh_key(&self) -> PathBuf {
        self.dir.join("ssh_key")
    }
    /// The `known_hosts` file with the hosts' public key.
    pub fn known_hosts(&self) -> PathBuf {
        self.dir.join("known_hosts")
    }
    pub(crate) fn modules(&self) -> PathBuf {
        self.dir.join("modules")
    }
}

/// A stock Debian 13 for domains with disks, made by `e2e/image/build-debian`.
#[derive(Debug, Clone)]
pub struct GuestImage {
    dir: PathBuf,
}

impl GuestImage {
    /// Returns the image for the current recipe, building it if it is not cached.
    pub fn ensure() -> Result<Self> {
        Ok(Self { dir: ensure("debian13")? })
    }

    /// The disk: sparse, never written to.
    pub fn raw(&self) -> PathBuf {
        self.dir.join("debian13.raw")
    }
    /// The same, as qcow2.
    pub fn qcow2(&self) -> PathBuf {
        self.dir.join("debian13.qcow2")
    }
}

/// An initramfs overlay with Debian's fio, iperf3 and busybox, built by `e2e/image/build-fio`.
pub fn ensure_fio() -> Result<PathBuf> {
    Ok(ensure("fio")?.join("fio.cpio"))
}

/// An initramfs overlay with a static busybox alone, built by `e2e/image/build-busybox`.
pub fn ensure_busybox() -> Result<PathBuf> {
    Ok(ensure("busybox")?.join("busybox.cpio"))
}

/// An archive with ZFS's modules and tools for the hosts, built by `e2e/image/build-zfs`.
pub fn ensure_zfs() -> Result<PathBuf> {
    Ok(ensure("zfs")?.join("zfs.tar"))
}

/// The directory with Bochs and the boot files of its host, built by `e2e/image/build-bochs`.
pub fn ensure_bochs() -> Result<PathBuf> {
    ensure("bochs")
}

/// An archive with NetworkManager and AppArmor's tools for a host, built by
/// `e2e/image/build-network-manager`.
pub fn ensure_network_manager() -> Result<PathBuf> {
    Ok(ensure("network-manager")?.join("files.tar"))
}

/// The packages of a kernel that is newer than the guest image's, as an archive, made by
/// `e2e/image/build-kernel`.
pub fn ensure_kernel() -> Result<PathBuf> {
    Ok(ensure("kernel")?.join("kernel.tar"))
}

/// The kernel `alpine`, `debian11`, `xen-hvm` or `generic` of `e2e/image/build-kernel`, and the
/// content of an initramfs with its modules and the guests' init.
pub fn ensure_guest_kernel(name: &str) -> Result<(PathBuf, Vec<u8>)> {
    let dir = ensure(&format!("kernel-{name}"))?;
    Ok((dir.join("vmlinuz"), initramfs::with_modules(&dir.join("modules"))?))
}

/// Builds a raw disk in `folder` that has this kernel on XFS in an LVM volume.
pub fn make_lvm_disk(
    kernel: &Path,
    initramfs: &[u8],
    command_line: &str,
    folder: &Path,
) -> Result<PathBuf> {
    let (archive, disk) = (folder.join("lvm-initramfs.img"), folder.join("lvm.raw"));
    fs::write(&archive, initramfs).map_err(Error::io("cannot write", &archive))?;
    let program = paths::source_dir()?.join("e2e/image/make-lvm-disk");
    run(Command::new(program).arg(kernel).arg(&archive).arg(command_line).arg(&disk))?;
    Ok(disk)
}

/// Builds an ISO in `folder` that boots this kernel under both BIOS and UEFI.
pub fn make_medium(
    kernel: &Path,
    initramfs: &Path,
    command_line: &str,
    folder: &Path,
) -> Result<PathBuf> {
    let (tree, medium) = (folder.join("medium"), folder.join("medium.iso"));
    let _ = fs::remove_dir_all(&tree);
    let grub = tree.join("boot/grub");
    fs::create_dir_all(&grub).map_err(Error::io("cannot create", &grub))?;
    copy(kernel, &tree.join("vmlinuz"))?;
    copy(initramfs, &tree.join("initramfs.img"))?;
    let menu = format!(
        "set timeout=0\nmenuentry guest {{\n  linux /vmlinuz {command_line}\n  initrd /initramfs.img\n}}\n"
    );
    let config = grub.join("grub.cfg");
    fs::write(&config, menu).map_err(Error::io("cannot write", &config))?;
    let program = paths::source_dir()?.join("e2e/image/make-medium");
    run(Command::new(program).arg(&tree).arg(&medium))?;
    Ok(medium)
}

/// The directory built by `e2e/image/build-installer`. It holds Debian's `installer.iso` and the
/// `mirror` that the installer fetches over HTTP.
pub fn ensure_installer() -> Result<PathBuf> {
    ensure("installer")
}

/// The directory built by `e2e/image/build-graphical-installer`, with `graphical.iso` and the
/// `checksum` of its start.
pub fn ensure_graphical_installer() -> Result<PathBuf> {
    ensure("graphical-installer")
}

/// The disk `mach` or `ipxe` of `e2e/image/build-drivers`.
pub fn ensure_driver_disk(name: &str) -> Result<PathBuf> {
    Ok(ensure("drivers")?.join(format!("{name}.raw")))
}

/// The Debian image with another system's disk layout. See `e2e/image/make-disk` for the names.
pub fn ensure_layout(name: &str) -> Result<PathBuf> {
    Ok(ensure(&format!("layout-{name}"))?.join("disk.raw"))
}

/// Runs `e2e/image/ensure` to build an artifact if needed, and returns its cache directory.
fn ensure(name: &str) -> Result<PathBuf> {
    let program = paths::source_dir()?.join("e2e/image/ensure");
    let output = Command::new(&program)
        .arg(name)
        .stderr(Stdio::inherit())
        .output()
        .map_err(Error::io("cannot run", &program))?;
    if !output.status.success() {
        return Err(Error::other(format!("{} {name}: {}", program.display(), output.status)));
    }
    Ok(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end()))
}

/// Marks a folder of the cache as just used: [`keep_newest`] removes others first.
pub(crate) fn touch(dir: &Path) -> Result<()> {
    let now = std::time::SystemTime::now();
    let touched = fs::File::open(dir).and_then(|dir| dir.set_modified(now));
    touched.map_err(Error::io("cannot touch", dir))
}

/// Writes the initramfs of hosts and small guests into `dir`.
pub fn make_initramfs(image: &RootImage, dir: &Path) -> Result<PathBuf> {
    let bytes = initramfs::with_modules(&image.modules())?;
    let path = dir.join("initramfs.img");
    fs::write(&path, bytes).map_err(Error::io("cannot write", &path))?;
    Ok(path)
}

/// A disk with the programs under test, mounted by each host at `/opt/drover`: `bin/` (agent and VMM,
/// when they are built) and `boot/` (the guests' kernel and initramfs).
pub fn make_payload(image: &RootImage, initramfs: &Path, dir: &Path) -> Result<PathBuf> {
    let tree = dir.join("payload");
    let _ = fs::remove_dir_all(&tree);
    for folder in ["bin", "boot"] {
        fs::create_dir_all(tree.join(folder)).map_err(Error::io("cannot create", &tree))?;
    }
    copy(&image.kernel(), &tree.join("boot/vmlinuz"))?;
    copy(initramfs, &tree.join("boot/initramfs.img"))?;
    for name in ["drover-agent", "drover-vmm", "drover-test-guest"] {
        let program = paths::program(name);
        if program.exists() {
            let to = tree.join("bin").join(name);
            run(Command::new("strip").arg("--strip-debug").arg("-o").arg(to).arg(program))?;
        }
    }
    let disk = dir.join("payload.ext4");
    let _ = fs::remove_file(&disk);
    run(Command::new("mke2fs")
        .args(["-q", "-t", "ext4", "-O", "^has_journal", "-m", "0", "-d"])
        .arg(&tree)
        .arg(&disk)
        .arg("256M"))?;
    Ok(disk)
}

pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::copy(from, to).map(|_| ()).map_err(Error::io("cannot copy", from))
}

/// An FNV-1a hasher for cache keys.
pub(crate) struct Fnv(u64);

impl Default for Fnv {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Fnv {
    /// Hashes one input, prefixed by its length to keep inputs distinct.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        for byte in bytes.len().to_le_bytes().iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    pub(crate) fn value(&self) -> u64 {
        self.0
    }
}

/// Removes all but the `max` most recently used directories with this prefix.
pub(crate) fn keep_newest(folder: &Path, prefix: &str, max: usize) -> Result<()> {
    let entries = fs::read_dir(folder).map_err(Error::io("cannot list", folder))?;
    let mut all: Vec<_> = entries
        .flatten()
        .filter(|e| e.path().is_dir() && e.file_name().to_string_lossy().starts_with(prefix))
        .filter_map(|e| Some((e.metadata().ok()?.modified().ok()?, e.path())))
        .collect();
    all.sort();
    let surplus = all.len().saturating_sub(max);
    for (_, path) in all.into_iter().take(surplus) {
        fs::remove_dir_all(&path).map_err(Error::io("cannot remove", &path))?;
    }
    Ok(())
}

/// Acquires a file lock, which is held until the file is dropped.
pub(crate) fn lock(path: &Path) -> Result<fs::File> {
    let file = fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(Error::io("cannot open", path))?;
    file.lock().map_err(Error::io("cannot lock", path))?;
    Ok(file)
}
