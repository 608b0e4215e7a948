//! Loads a kernel into guest memory.
//!
//! A distribution's kernel is a bzImage: a real-mode stub, a decompressor, and the compressed ELF
//! file `vmlinux`. `image` finds these parts. There are three ways to start a kernel:
//!
//! - The host decompresses it, if it knows the format: so a damaged kernel is an error that names
//!   the file, not a guest that hangs. `elf` copies its segments from the stream to guest memory,
//!   `kaslr` gives it random addresses, and the guest starts at its 64-bit entry point
//!   (`linux`).
//! - Otherwise the guest starts at the 64-bit entry point of the decompressor, which does the same.
//!   So do Xen guests without a PVH entry: most are older than the randomization that `kaslr` does.
//! - A plain ELF file starts at its PVH entry point (`pvh`), which other systems have as well.
//!
//! The kernel comes from files that an operator named, or from a disk of the domain
//! ([`drover_boot_disk`]), which is read again at each boot. Each error names the field (`kernel`,
//! `initramfs` or `boot_disk`), the file, what is wrong, and what is accepted. All sizes are
//! bounded.

mod elf;
mod image;
mod kaslr;
mod linux;
mod pvh;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use drover_boot_disk::{Boot, BootDiskError, DiskFile, Formats, SizeLimits};
use drover_vmm_api::config::{BootDiskConfig, DomainConfig};
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion};
use zerocopy::IntoBytes;

use crate::memory::{self, GuestMemory, LOW_RAM_END, PAGE_BYTES};
use drover_types::{FieldError, KERNEL_FILE_BYTES_MAX};
use elf::ElfError;
use image::{KernelFile, Vmlinux};
use kaslr::Randomness;
use linux::BootParameters;

/// Maximum size of a decompressed kernel. Debian's cloud kernels are 60 MiB.
pub const KERNEL_IMAGE_BYTES_MAX: u64 = 512 << 20;
/// Lowest guest-physical address of a kernel. The boot structures lie below.
pub(crate) const KERNEL_START_MIN: u64 = 1 << 20;

/// Maximum size of an initrd on a disk, which the VMM buffers during boot. Debian's are 10 to 60
/// MiB.
pub const DISK_INITRD_BYTES_MAX: u64 = 512 << 20;
/// Timeout for reading the kernel and initrd from a disk. It is shorter than the reset timeout.
const DISK_TIMEOUT: Duration = Duration::from_secs(45);
/// Stack of the thread that reads the disk.
const DISK_STACK_BYTES: usize = 1 << 20;

/// The accepted kernels, for error messages.
const KERNEL_ACCEPTED: &str =
    "a bzImage of Linux 3.8 or later, or an ELF file with a PVH entry, for x86-64";
const XEN_KERNEL_ACCEPTED: &str = "a Linux kernel with CONFIG_XEN_PVHVM: install one from the guest's \
 distribution, or create the domain without platform XEN";
const PVM_KERNEL_ACCEPTED: &str = "a guest kernel of the same PVM version as the node's kernel";
/// The instructions by which a guest detects PVM: `invlpg 0xffffffffff4d5650; cpuid`.
const PVM_CPUID: [u8; 10] = [0x0f, 0x01, 0x3c, 0x25, 0x50, 0x56, 0x4d, 0xff, 0x0f, 0xa2];
/// The remedy for Xen guests on machine versions 1 to 3.
const XEN_UPGRADE: &str = "machine version 4: run `vpsctl cluster policy set machine-version=4`, \
 then stop and start the domain";
const INITRAMFS_ACCEPTED: &str = "a readable file that fits into memory next to the kernel";

/// Address of the GDT.
pub(crate) const GDT_START: GuestAddress = GuestAddress(0x500);
/// The GDT of all kernels. Its segments are flat; Linux requires the selectors 0x10 and 0x18.
pub(crate) const GDT: [u64; 5] = [
    0,
    // 0x08: code, 32 bits, execute and read.
    0x00cf_9b00_0000_ffff,
    // 0x10: code, 64 bits, execute and read.
    0x00af_9b00_0000_ffff,
    // 0x18: data, read and write.
    0x00cf_9300_0000_ffff,
    // 0x20: a busy 32-bit task state segment of 0x68 bytes at 0.
    0x0000_8b00_0000_0067,
];
/// Address of the command line, which has at most 2 KiB.
const COMMAND_LINE_START: GuestAddress = GuestAddress(0x7000);
/// Start of the reserved area, which holds the ACPI tables. PCs have their extended BIOS data here.
const LOW_RESERVED_START: u64 = 0x9_fc00;
const LOW_RESERVED_END: u64 = 0x10_0000;

/// A kernel in guest memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadedKernel {
    /// The entry point's guest-physical address.
    pub entry: GuestAddress,
    /// Determines the CPU state that the entry point expects.
    pub protocol: BootProtocol,
}

/// The protocol used to enter a kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootProtocol {
    /// In 64-bit mode.
    Linux {
        /// The address of `boot_params`, passed in RSI.
        parameters: GuestAddress,
        /// The address of the identity-mapped page tables.
        page_tables: GuestAddress,
    },
    /// In 32-bit mode without paging.
    Pvh {
        /// The address of `hvm_start_info`, passed in EBX.
        start_info: GuestAddress,
    },
}

/// The device model presented to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Platform {
    Virtio,
    /// Xen without its platform PCI device, which only kernels with `CONFIG_XEN_PVH` can use.
    XenPvh,
    Xen,
    /// Virtio on PVM, which only kernels with `CONFIG_PVM_GUEST` can use.
    Pvm,
}

impl Platform {
    fn of(config: &DomainConfig) -> Self {
        match config.xen {
            // A node with `--assume-paravirtual` has none of PVM's MSRs, and runs stock kernels.
            false if config.paravirtual().is_some_and(|pvm| pvm.msrs != 0) => Self::Pvm,
            false => Self::Virtio,
            true if config.machine().has_xen_platform_device() => Self::Xen,
            true => Self::XenPvh,
        }
    }
}

/// A kernel whose boot structures are not written yet.
struct KernelImage {
    entry: GuestAddress,
    /// The guest-physical end address (exclusive).
    end: u64,
    /// `None` for a PVH boot.
    parameters: Option<BootParameters>,
    /// Whether the kernel is known to have a PVH entry, which Linux gained in 4.11.
    has_pvh_entry: bool,
}

/// An entry in the guest's E820 memory map.
struct MemoryRange {
    start: u64,
    bytes: u64,
    kind: u32,
}

/// Loads the domain's kernel, initramfs and boot structures into zeroed memory. `rsdp` is the
/// address of the ACPI tables.
///
/// # Errors
/// When a file is missing, unreadable, of the wrong format, or does not fit into memory.
pub fn load(
    memory: &GuestMemory,
    config: &DomainConfig,
    rsdp: GuestAddress,
) -> Result<LoadedKernel, FieldError> {
    let platform = Platform::of(config);
    let (loaded, initramfs, command_line) = match kernel_location(config)? {
        KernelLocation::Files { kernel, initramfs } => {
            let length =
                initramfs.and_then(|path| path.metadata().ok()).map_or(0, |file| file.len());
            let randomness = randomness(memory, &config.command_line, length);
            let loaded = load_kernel_file(memory, kernel, platform, randomness)?;
            let initramfs =
                initramfs.map(|path| load_initramfs(memory, path, loaded.end)).transpose()?;
            (loaded, initramfs, config.command_line.clone())
        }
        KernelLocation::Disk(disk) => {
            let path = &disk.path;
            let boot = read_disk(disk, config)?;
            tracing::info!(disk = %path.display(), entry = boot.description, "booting from a disk");
            let wrong = |what: String| {
                let chosen = &boot.description;
                let value = format!("{}: its {what} ({chosen})", path.display());
                FieldError::new("boot_disk", value, KERNEL_ACCEPTED)
            };
            let wrong_kernel = |what: String| wrong(format!("kernel {what}"));
            let wrong_initrd = |what: String| wrong(format!("initrd {what}"));
            let initramfs = boot.initrd.as_deref().filter(|bytes| !bytes.is_empty());
            let length = initramfs.map_or(0, <[u8]>::len) as u64;
            let randomness = randomness(memory, &boot.command_line, length);
            let loaded = match &config.kernel {
                Some(kernel) => load_kernel_file(memory, kernel, platform, randomness)?,
                None => load_kernel(memory, &boot.kernel, platform, randomness, &wrong_kernel)?,
            };
            let initramfs = initramfs.map(|bytes| {
                let length = bytes.len() as u64;
                let start = initramfs_start(memory, length, loaded.end).map_err(wrong_initrd)?;
                memory
                    .write_slice(bytes, start)
                    .map_err(|error| wrong_initrd(error.to_string()))?;
                Ok((start, length))
            });
            (loaded, initramfs.transpose()?, boot.command_line)
        }
    };
    let command_line = if config.xen && loaded.has_pvh_entry {
        with_default(XEN_DEFAULT, command_line)
    } else if config.paravirtual().is_some() {
        with_default(PARAVIRTUAL_DEFAULT, command_line)
    } else {
        command_line
    };
    let entry = loaded.entry;
    let protocol =
        write_structures(memory, loaded, &command_line, initramfs, rsdp).map_err(|error| {
            FieldError::new("memory_bytes", error, "enough memory for the boot structures")
        })?;
    Ok(LoadedKernel { entry, protocol })
}

/// Linux splits a Xen disk's requests at 128 KiB by default. This raises the limit to 512 KiB; with
/// more, one busy disk could use up the grant table.
///
/// Not for old kernels: the parameter has this name since Linux 4.6, and CentOS 7 refuses to load a
/// module with an unknown parameter.
const XEN_DEFAULT: &str = "xen_blkfront.max_indirect_segments=128";
/// The guest reads its host's TSC, which jumps in a migration, so that must not be a clock source.
const PARAVIRTUAL_DEFAULT: &str = "tsc=unstable";

/// Adds a parameter if it fits. The guest's own setting comes later, and wins.
fn with_default(parameter: &str, command_line: String) -> String {
    let extended = format!("{parameter} {command_line}");
    if extended.len() <= drover_types::COMMAND_LINE_BYTES_MAX { extended } else { command_line }
}

/// Chooses the kernel's address randomisation, leaving space for an initramfs of the given size.
fn randomness(
    memory: &GuestMemory,
    command_line: &str,
    initramfs_bytes: u64,
) -> Option<Randomness> {
    let room_end = ram_end(memory).saturating_sub(initramfs_bytes) & !(PAGE_BYTES - 1);
    Randomness::new(command_line, room_end, Uuid::new_v4().as_u128())
}

/// End of the RAM for kernel and initramfs.
fn ram_end(memory: &GuestMemory) -> u64 {
    memory.iter().next().map_or(0, GuestMemoryRegion::len)
}

fn write_structures(
    memory: &GuestMemory,
    kernel: KernelImage,
    command_line: &str,
    initramfs: Option<(GuestAddress, u64)>,
    rsdp: GuestAddress,
) -> Result<BootProtocol, GuestMemoryError> {
    memory.write_slice(GDT.as_bytes(), GDT_START)?;
    memory.write_slice(command_line.as_bytes(), COMMAND_LINE_START)?;
    let end = GuestAddress(COMMAND_LINE_START.0 + command_line.len() as u64);
    memory.write_obj(0u8, end)?;
    let map = memory_map(memory);
    match kernel.parameters {
        Some(parameters) => parameters.write(memory, &map, initramfs, rsdp),
        None => pvh::write(memory, &map, initramfs, rsdp),
    }
}

fn memory_map(memory: &GuestMemory) -> Vec<MemoryRange> {
    const RAM: u32 = 1;
    const RESERVED: u32 = 2;
    let range = |start, end, kind| MemoryRange { start, bytes: end - start, kind };
    let mut map = vec![
        range(0, LOW_RESERVED_START, RAM),
        range(LOW_RESERVED_START, LOW_RESERVED_END, RESERVED),
    ];
    let ram = memory.iter().filter(|region| !memory::is_in_hole(region.start_addr().0));
    map.extend(ram.map(|region| {
        range(region.start_addr().0.max(LOW_RESERVED_END), region.last_addr().0 + 1, RAM)
    }));
    map
}

/// The source of the kernel.
enum KernelLocation<'a> {
    Files { kernel: &'a Path, initramfs: Option<&'a Path> },
    Disk(&'a BootDiskConfig),
}

fn kernel_location(config: &DomainConfig) -> Result<KernelLocation<'_>, FieldError> {
    match (&config.kernel, &config.boot_disk) {
        (_, Some(disk)) => Ok(KernelLocation::Disk(disk)),
        (Some(kernel), None) => {
            Ok(KernelLocation::Files { kernel, initramfs: config.initramfs.as_deref() })
        }
        (None, None) => Err(FieldError::new("kernel", "", KERNEL_ACCEPTED)),
    }
}

/// Reads the kernel that a disk boots. As this happens at each boot, a kernel that was upgraded in
/// the guest is found.
///
/// **Invariant (I6):** the disk's content is untrusted. It is read on a thread of its own, with a
/// time limit: a panic or an endless loop fails only this boot.
fn read_disk(disk: &BootDiskConfig, config: &DomainConfig) -> Result<Boot, FieldError> {
    let path = &disk.path;
    let platform = Platform::of(config);
    let lacks_firmware = matches!(platform, Platform::Xen | Platform::Pvm);
    let formats = if lacks_firmware { Formats::Extended } else { Formats::Basic };
    let wrong = |what: String| {
        let mut accepted = "a disk with a bootable Linux system".to_owned();
        if platform == Platform::XenPvh {
            accepted += &format!("; XFS, LVM and menu.lst need {XEN_UPGRADE}");
        }
        FieldError::new("boot_disk", format!("{}: {what}", path.display()), accepted)
    };
    let limits = SizeLimits {
        kernel_bytes_max: KERNEL_FILE_BYTES_MAX.min(config.memory_bytes),
        initrd_bytes_max: DISK_INITRD_BYTES_MAX.min(config.memory_bytes),
    };
    let (send, receive) = sync_channel(1);
    let (disk, command_line): (PathBuf, _) = (path.clone(), config.command_line.clone());
    let own_root = config.own_root();
    let thread = std::thread::Builder::new().name("boot-disk".into()).stack_size(DISK_STACK_BYTES);
    thread
        .spawn(move || {
            let boot = DiskFile::open(&disk)
                .map_err(|error| BootDiskError::Read(error.to_string()))
                .and_then(|disk| {
                    drover_boot_disk::find(
                        Box::new(disk),
                        formats,
                        limits,
                        &command_line,
                        own_root.as_deref(),
                    )
                });
            // Fails when the time limit has passed.
            let _ = send.send(boot);
        })
        .map_err(|error| wrong(format!("cannot start the reader thread: {error}")))?;
    match receive.recv_timeout(DISK_TIMEOUT) {
        Ok(boot) => boot.map_err(|error| wrong(error.to_string())),
        Err(RecvTimeoutError::Timeout) => {
            Err(wrong(format!("could not be read within {DISK_TIMEOUT:?}")))
        }
        Err(RecvTimeoutError::Disconnected) => {
            Err(wrong("its content is damaged: the reader panicked".into()))
        }
    }
}

fn load_kernel_file(
    memory: &GuestMemory,
    path: &Path,
    platform: Platform,
    randomness: Option<Randomness>,
) -> Result<KernelImage, FieldError> {
    let wrong = |reason: String| {
        FieldError::new("kernel", format!("{}: {reason}", path.display()), KERNEL_ACCEPTED)
    };
    let (mut file, length) = open(path, KERNEL_FILE_BYTES_MAX).map_err(wrong)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|error| wrong(format!("cannot be read: {error}")))?;
    if bytes.len() as u64 != length {
        return Err(wrong("changed while it was read".into()));
    }
    load_kernel(memory, &bytes, platform, randomness, &wrong)
}

/// Loads a kernel file into guest memory. `wrong` makes an error from a reason.
fn load_kernel(
    memory: &GuestMemory,
    file: &[u8],
    platform: Platform,
    randomness: Option<Randomness>,
    wrong: &dyn Fn(String) -> FieldError,
) -> Result<KernelImage, FieldError> {
    // A PVM guest moves itself into the address range that the host gives it.
    let randomness = randomness.filter(|_| platform != Platform::Pvm);
    let loaded = match image::open(file, platform).map_err(|error| wrong(error.to_string()))? {
        KernelFile::Elf(vmlinux) => load_elf(memory, vmlinux, platform),
        KernelFile::BzImage { parameters, decompressor, vmlinux: Some(vmlinux) } => {
            load_linux(memory, vmlinux, decompressor, parameters, platform, randomness)
        }
        KernelFile::BzImage { parameters, decompressor, vmlinux: None } => {
            load_decompressor(memory, decompressor, parameters)
        }
    };
    let loaded = loaded.and_then(|kernel| match platform {
        Platform::Pvm => check_pvm(memory, kernel.end).map(|()| kernel),
        _ => Ok(kernel),
    });
    loaded.map_err(|error| match error {
        ElfError::NoPvm => {
            FieldError { accepted: PVM_KERNEL_ACCEPTED.into(), ..wrong(error.to_string()) }
        }
        ElfError::OutsideMemory { .. } => FieldError {
            field: "memory_bytes".into(),
            accepted: "enough memory for the kernel".into(),
            ..wrong(error.to_string())
        },
        ElfError::NoXen => {
            FieldError { accepted: XEN_KERNEL_ACCEPTED.into(), ..wrong(error.to_string()) }
        }
        ElfError::NoXenPvh => FieldError {
            accepted: format!("a kernel with CONFIG_XEN_PVH, or {XEN_UPGRADE}"),
            ..wrong(error.to_string())
        },
        ElfError::Read(source) => wrong(format!("is damaged: {source}")),
        other => wrong(format!("is not a bootable kernel: {other}")),
    })
}

/// Checks that the loaded kernel or decompressor looks for PVM. No other can run there.
fn check_pvm(memory: &GuestMemory, kernel_end: u64) -> Result<(), ElfError> {
    elf::change(memory, 0, kernel_end, |bytes| {
        memchr::memmem::find(bytes, &PVM_CPUID).map(drop).ok_or(ElfError::NoPvm)
    })
}

fn load_elf(
    memory: &GuestMemory,
    mut vmlinux: Vmlinux<'_>,
    platform: Platform,
) -> Result<KernelImage, ElfError> {
    let kernel = elf::load(&mut vmlinux, memory, |_| 0)?;
    kernel.check(platform)?;
    Ok(KernelImage {
        entry: kernel.pvh_entry()?,
        end: kernel.end,
        parameters: None,
        has_pvh_entry: true,
    })
}

/// Loads a kernel that the host decompresses.
fn load_linux(
    memory: &GuestMemory,
    mut vmlinux: Vmlinux<'_>,
    decompressor: &[u8],
    mut parameters: BootParameters,
    platform: Platform,
    randomness: Option<Randomness>,
) -> Result<KernelImage, ElfError> {
    let alignment = parameters.alignment();
    let movable = randomness.filter(|_| parameters.is_relocatable());
    let kernel = elf::load(&mut vmlinux, memory, |end| {
        movable.map_or(0, |randomness| randomness.physical_offset(end, alignment))
    })?;
    kernel.check(platform)?;
    let has_pvh_entry = kernel.has_pvh_entry();
    if platform == Platform::Xen && !has_pvh_entry {
        return load_decompressor(memory, decompressor, parameters);
    }
    if let Some(randomness) = randomness {
        let linked_end = kernel.end - kernel.physical_offset;
        let offset = randomness.virtual_offset(linked_end, alignment);
        if kaslr::relocate(memory, &kernel, offset)? {
            parameters.set_randomized();
        }
    }
    let entry = kernel.linux_entry()?;
    Ok(KernelImage { entry, end: kernel.end, parameters: Some(parameters), has_pvh_entry })
}

/// Loads a kernel that decompresses itself.
fn load_decompressor(
    memory: &GuestMemory,
    decompressor: &[u8],
    parameters: BootParameters,
) -> Result<KernelImage, ElfError> {
    let (start, end) = parameters.decompressor_range();
    let end = end.max(start.saturating_add(decompressor.len() as u64));
    elf::check_range(memory, start, end)?;
    elf::change(memory, start, decompressor.len() as u64, |target| {
        target.copy_from_slice(decompressor);
        Ok(())
    })?;
    let entry = BootParameters::decompressor_entry(start);
    Ok(KernelImage { entry, end, parameters: Some(parameters), has_pvh_entry: false })
}

/// Loads the initramfs to the highest address below 3 GiB where it fits. Returns its address and
/// its length in bytes.
fn load_initramfs(
    memory: &GuestMemory,
    path: &Path,
    kernel_end: u64,
) -> Result<(GuestAddress, u64), FieldError> {
    let wrong = |reason: String| {
        FieldError::new("initramfs", format!("{}: {reason}", path.display()), INITRAMFS_ACCEPTED)
    };
    let (mut file, length) = open(path, LOW_RAM_END).map_err(wrong)?;
    let start = initramfs_start(memory, length, kernel_end).map_err(wrong)?;
    let bytes = usize::try_from(length).map_err(|error| wrong(error.to_string()))?;
    memory
        .read_exact_volatile_from(start, &mut file, bytes)
        .map_err(|error| wrong(format!("cannot be read: {error}")))?;
    Ok((start, length))
}

/// The address for an initramfs of this many bytes, or why it does not fit.
fn initramfs_start(
    memory: &GuestMemory,
    length: u64,
    kernel_end: u64,
) -> Result<GuestAddress, String> {
    let ram_end = ram_end(memory);
    let start = ram_end.checked_sub(length).map(|start| start & !(PAGE_BYTES - 1));
    start.filter(|start| *start >= kernel_end).map(GuestAddress).ok_or_else(|| {
        let room = ram_end.saturating_sub(kernel_end);
        format!("has {length} bytes, but only {room} are free above the kernel")
    })
}

/// Opens a regular, non-empty file of at most this many bytes.
fn open(path: &Path, bytes_max: u64) -> Result<(File, u64), String> {
    // Non-blocking, as opening a FIFO would wait for its writer.
    let file =
        File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).map_err(|error| {
            match error.kind() {
                std::io::ErrorKind::NotFound => "does not exist".to_owned(),
                _ => format!("cannot be opened: {error}"),
            }
        })?;
    let metadata = file.metadata().map_err(|error| format!("cannot be read: {error}"))?;
    if !metadata.is_file() {
        return Err("is not a regular file".into());
    }
    match metadata.len() {
        0 => Err("is empty".into()),
        length if length > bytes_max => Err(format!("has {length} bytes, more than {bytes_max}")),
        length => Ok((file, length)),
    }
}
