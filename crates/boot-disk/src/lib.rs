//! Finds the kernel that a disk boots and reads it, as the disk's own boot loader would choose it:
//! from the partitions, filesystems and boot entries that the guest's installation wrote.
//!
//! ```text
//!  read        positional reads, with a limit on their number and bytes
//!    └ volumes   GPT, MBR, or a disk without partitions; LVM's linear logical volumes
//!        └ filesystem   ext4 (crate ext4-view), XFS (crate lamxfs) or FAT, read-only
//!            ├ bls          entries of the Boot Loader Specification (loader/entries)
//!            ├ grub, menu   grub.cfg: parsed, then run as far as it chooses a kernel
//!            ├ extlinux     extlinux.conf
//!            ├ grub_legacy  menu.lst
//!            ├ /vmlinuz     the symbolic links that Debian keeps
//!            └ root         rescue disks: the entry's root file system, found on this disk
//! ```
//!
//! **Invariant** (I6): whatever a guest wrote to its disk, it harms only its own start. Xen's
//! pygrub, which does the same work, was broken here several times. Therefore:
//! - the code is memory-safe, runs in the domain's own process or in `vpsctl`, opens only the disk
//!   and never writes;
//! - every count and size is bounded: partitions, entries, directories, symbolic links, files. For
//!   what such limits miss, the number of reads of one disk is bounded as well;
//! - the caller runs it on a thread of its own, so that a panic (a defect of ours or of a
//!   filesystem's crate) ends as an error of that start.
//!
//! Its tests damage real disk images at random. To let them run for longer:
//! `DROVER_FUZZ_RUNS=300000 cargo test -p drover-boot-disk`.
//!
//! Start reading at [`find`]. An import inspects a guest's files through [`mount_all`].
//!
//! Existing readers trust sizes that a guest controls. We therefore have our own FAT and LVM
//! readers, validate input before passing it to `ext4-view`, and give `lamxfs` a read budget.
//!
//! Only Xen and PVM guests boot directly from XFS or LVM. Others keep their boot path, and with it
//! their interface names.

mod bls;
mod ext4;
mod extlinux;
mod fat;
mod filesystem;
mod grub;
mod grub_legacy;
mod lvm;
mod menu;
mod partitions;
mod read;
mod root;
#[cfg(test)]
mod tests;
mod unix;
mod volumes;
mod xfs;

use std::fmt;

use drover_types::COMMAND_LINE_BYTES_MAX;
pub use filesystem::{Filesystem, FsError};
use read::Window;
pub use read::{DiskFile, ReadAt};
pub use volumes::mount_all;
use volumes::{DiskFilesystems, MountedVolume, mount, place};

/// Directories that may hold GRUB's configuration, in the order in which they are tried.
const GRUB_DIRECTORIES: [&str; 4] = ["/grub", "/grub2", "/boot/grub", "/boot/grub2"];
/// Where Red Hat's family keeps GRUB's configuration on the EFI system partition, up to version 8.
const GRUB_EFI_DIRECTORIES: [&str; 4] =
    ["/EFI/almalinux", "/EFI/centos", "/EFI/redhat", "/EFI/rocky"];
/// Directories with entries of the Boot Loader Specification, and the prefix that the paths in
/// such entries may lack.
const BLS_DIRECTORIES: [(&str, &str); 2] = [("/loader", ""), ("/boot/loader", "/boot")];
/// Kernel and initrd of distributions that keep a fixed name for the newest: Debian, Ubuntu, Arch.
const LINKS: [(&str, &str); 3] = [
    ("/vmlinuz", "/initrd.img"),
    ("/boot/vmlinuz", "/boot/initrd.img"),
    ("/boot/vmlinuz-linux", "/boot/initramfs-linux.img"),
];
/// Longest title of a boot entry in a message, characters.
const TITLE_CHARS_MAX: usize = 50;

/// The formats in which a kernel is looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Formats {
    /// ext4 and FAT on partitions. Virtio guests with other formats boot through firmware, and must
    /// keep doing so: their interfaces would get other names without it.
    Basic,
    /// Also XFS, LVM, `menu.lst`, and `grub.cfg` on the EFI system partition. For Xen and PVM
    /// guests, which have no firmware.
    Extended,
}

/// The largest files that are accepted.
#[derive(Debug, Clone, Copy)]
pub struct SizeLimits {
    /// Maximum kernel size.
    pub kernel_bytes_max: u64,
    /// Maximum combined size of all initrds.
    pub initrd_bytes_max: u64,
}

/// The boot entry selected from a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Boot {
    /// The kernel file.
    pub kernel: Vec<u8>,
    /// The initrd, if the entry has one; several are concatenated.
    pub initrd: Option<Vec<u8>>,
    /// The entry's command line, followed by the caller's.
    pub command_line: String,
    /// Partition, entry and path of the kernel, for log lines.
    pub description: String,
}

/// Why a disk cannot be booted. The messages are meant for the disk's owner.
#[derive(Debug, thiserror::Error)]
pub enum BootDiskError {
    /// The file or device cannot be read.
    #[error("the disk cannot be read: {0}")]
    Read(String),
    /// The disk has no partition table and no known filesystem.
    #[error("the disk has neither a partition table nor a filesystem")]
    Empty,
    /// The partition table is damaged.
    #[error("{0}")]
    Table(String),
    /// No partition has a supported filesystem.
    #[error("no partition has a supported filesystem ({supported}); found: {found}")]
    NoFilesystem {
        /// The filesystems that would have been read.
        supported: &'static str,
        /// The recognized formats.
        found: String,
    },
    /// The filesystems have no boot entry.
    #[error("no boot entry (loader/entries, grub.cfg, extlinux.conf, /vmlinuz) on {0}")]
    NoEntry(String),
    /// A boot entry names a file that does not exist.
    #[error("{place}: boot entry '{entry}' refers to {path}, which does not exist")]
    Missing {
        /// The partition.
        place: String,
        /// The file.
        path: String,
        /// The entry's title.
        entry: String,
    },
    /// A filesystem is damaged or has unknown features.
    #[error("{place}: {what}")]
    Filesystem {
        /// The partition.
        place: String,
        /// A description of the problem.
        what: String,
    },
    /// A file is unreadable or malformed.
    #[error("{place}: {path}: {what}")]
    File {
        /// The partition.
        place: String,
        /// The file.
        path: String,
        /// A description of the problem.
        what: String,
    },
    /// The entry's root file system must be on this disk, and is not.
    #[error("boot entry '{entry}' uses the root filesystem {root}, which is not on this disk")]
    Root {
        /// The entry's title.
        entry: String,
        /// The UUID or label that the entry names.
        root: String,
    },
    /// The command line is too long, or not one line of text.
    #[error("the command line of boot entry '{entry}' {what}")]
    CommandLine {
        /// The entry's title.
        entry: String,
        /// A description of the problem.
        what: String,
    },
}

/// The chosen boot entry. A file is an index into the volumes and a path.
struct Choice {
    source: String,
    entry: String,
    kernel: (usize, String),
    initrds: Vec<(usize, String)>,
    command_line: String,
}

/// Finds the kernel that the disk boots and reads it. `command_line` is appended to the entry's
/// own, because the kernel lets the last of two contradictory parameters win. `own_root` is for
/// rescue disks: the guest's name of this disk (`vda`). A root that the entry names by UUID or
/// label is then looked up on this disk alone and replaced by its device; see `root`.
///
/// # Errors
/// When the disk has no usable boot entry; the text says which part of it is missing or wrong.
pub fn find(
    disk: Box<dyn ReadAt>,
    formats: Formats,
    limits: SizeLimits,
    command_line: &str,
    own_root: Option<&str>,
) -> Result<Boot, BootDiskError> {
    let disk = Window::whole(disk);
    let found = mount(&disk, formats)?;
    let unreadable = found.unreadable_places();
    let DiskFilesystems { volumes, table, first_error, .. } = found;
    match choose(&volumes, formats) {
        Ok(Some(mut choice)) => {
            if let Some(device) = own_root {
                let (entry, line) = (&choice.entry, &choice.command_line);
                choice.command_line = root::replace(entry, line, &disk, table.as_deref(), device)?;
            }
            load(&volumes, &choice, limits, command_line)
        }
        // A damaged filesystem is the likeliest reason why no entry was found.
        Ok(None) => Err(first_error.unwrap_or_else(|| {
            let places: Vec<String> = volumes.iter().map(MountedVolume::to_string).collect();
            let ignored = match unreadable.is_empty() {
                true => String::new(),
                false => format!("; Drover cannot read {}", unreadable.join(", ")),
            };
            BootDiskError::NoEntry(places.join(", ") + &ignored)
        })),
        Err(error) => Err(error),
    }
}

/// GRUB's configuration on one volume.
struct GrubConfig {
    directory: &'static str,
    script: Vec<grub::Node>,
}

/// The entry to boot, by the first rule that applies: entries of the Boot Loader Specification
/// (unless GRUB has a menu without them), GRUB's menu, EXTLINUX's default, GRUB Legacy's, a kernel
/// with a well-known name.
fn choose(volumes: &[MountedVolume], formats: Formats) -> Result<Option<Choice>, BootDiskError> {
    let mut configs = Vec::new();
    for volume in volumes {
        configs.push(grub_config(volume, formats)?);
    }
    let mut runs = Vec::new();
    for (home, config) in configs.iter().enumerate() {
        let Some(GrubConfig { directory, script }) = config else {
            runs.push(None);
            continue;
        };
        let run = menu::ScriptRun::start(volumes, home, directory, script);
        runs.push(Some((
            *directory,
            run.map_err(|what| script_error(&volumes[home], directory, what))?,
        )));
    }
    // A script on the EFI system partition sets the variables of the entries in /boot.
    let mut on_esp = runs.iter().flatten().filter(|(at, _)| GRUB_EFI_DIRECTORIES.contains(at));
    let on_esp = on_esp.find(|(_, run)| run.wants_bls);
    for (home, volume) in volumes.iter().enumerate() {
        let grub = runs[home].as_ref().or(on_esp).map(|(_, run)| run);
        // BLS entries that an existing GRUB menu does not include are left over from another
        // loader.
        if grub.is_none_or(|run| run.wants_bls || !run.has_menu())
            && let Some(choice) = choose_bls(home, volume, grub)?
        {
            return Ok(Some(choice));
        }
    }
    for (home, run) in runs.iter().enumerate() {
        let Some((directory, run)) = run else { continue };
        let chosen = run.choose().map_err(|what| script_error(&volumes[home], directory, what))?;
        if let Some((entry, linux)) = chosen {
            return Ok(Some(Choice {
                source: format!("{}, {directory}/grub.cfg", volumes[home]),
                entry,
                kernel: linux.kernel,
                initrds: linux.initrds,
                command_line: linux.arguments,
            }));
        }
    }
    let rules: &[Rule] = match formats {
        Formats::Basic => &[choose_extlinux, choose_link],
        Formats::Extended => &[choose_extlinux, choose_grub_legacy, choose_link],
    };
    for rule in rules {
        for (home, volume) in volumes.iter().enumerate() {
            if let Some(choice) = rule(home, volume)? {
                return Ok(Some(choice));
            }
        }
    }
    Ok(None)
}

/// Looks for a boot entry on one volume, which has the given index.
type Rule = fn(usize, &MountedVolume) -> Result<Option<Choice>, BootDiskError>;

fn script_error(volume: &MountedVolume, directory: &str, what: impl fmt::Display) -> BootDiskError {
    let path = format!("{directory}/grub.cfg");
    BootDiskError::File { place: volume.to_string(), path, what: what.to_string() }
}

fn file_error(volume: &MountedVolume, path: &str, error: &FsError) -> BootDiskError {
    let (place, path, what) = (volume.to_string(), path.to_owned(), error.to_string());
    BootDiskError::File { place, path, what }
}

fn grub_config(
    volume: &MountedVolume,
    formats: Formats,
) -> Result<Option<GrubConfig>, BootDiskError> {
    let on_esp = GRUB_EFI_DIRECTORIES.into_iter().filter(|_| formats == Formats::Extended);
    for directory in GRUB_DIRECTORIES.into_iter().chain(on_esp) {
        let path = format!("{directory}/grub.cfg");
        let text = volume.filesystem.read_if_exists(&path, grub::CONFIG_BYTES_MAX);
        let Some(text) = text.map_err(|error| file_error(volume, &path, &error))? else { continue };
        let script = grub::parse(&String::from_utf8_lossy(&text))
            .map_err(|error| script_error(volume, directory, error))?;
        return Ok(Some(GrubConfig { directory, script }));
    }
    Ok(None)
}

/// The variables of GRUB's environment block on a volume; empty without such a block.
fn environment(volume: &MountedVolume) -> grub::Variables {
    let mut paths = GRUB_DIRECTORIES.map(|directory| format!("{directory}/grubenv")).into_iter();
    paths.find_map(|path| menu::environment(volume, &path)).unwrap_or_default()
}

fn choose_bls(
    home: usize,
    volume: &MountedVolume,
    grub: Option<&menu::ScriptRun<'_>>,
) -> Result<Option<Choice>, BootDiskError> {
    let mut variables = match grub {
        Some(run) => run.variables.clone(),
        None => environment(volume),
    };
    // The fallback of RHEL 8.0 and 8.1 for an environment block that is missing or was reset.
    if variables.get("kernelopts").is_empty() {
        variables.set("kernelopts", variables.get("default_kernelopts").to_owned());
    }
    for (loader, prefix) in BLS_DIRECTORIES {
        let directory = format!("{loader}/entries");
        let wrong = |path: &str, error: &FsError| file_error(volume, path, error);
        let names = volume.filesystem.list(&directory).map_err(|e| wrong(&directory, &e))?;
        let mut names: Vec<String> = names.into_iter().filter(|n| n.ends_with(".conf")).collect();
        // Sorted first, so that the same entries are read whatever the directory's order is.
        names.sort_unstable();
        names.truncate(bls::ENTRIES_MAX);
        let mut entries = Vec::new();
        for name in names {
            let path = format!("{directory}/{name}");
            let text = volume.filesystem.read_if_exists(&path, bls::ENTRY_BYTES_MAX);
            let Some(text) = text.map_err(|error| wrong(&path, &error))? else { continue };
            let text = String::from_utf8_lossy(&text);
            entries.extend(bls::BlsEntry::parse(&name, &text, &variables));
        }
        bls::sort(&mut entries);
        let loader_conf = volume
            .filesystem
            .read_if_exists(&format!("{loader}/loader.conf"), bls::ENTRY_BYTES_MAX)
            .ok()
            .flatten()
            .unwrap_or_default();
        let loader_conf = String::from_utf8_lossy(&loader_conf);
        let wanted = [variables.get("default"), variables.get("saved_entry")]
            .into_iter()
            .find(|wanted| !wanted.is_empty())
            .or_else(|| bls::loader_default(&loader_conf))
            .unwrap_or_default();
        let Some(entry) = bls::choose(&entries, wanted) else { continue };
        // Paths begin at the root of the filesystem. Some installations without a boot partition
        // write them relative to /boot nevertheless.
        let whole = |path: &String| {
            let exists = volume.filesystem.exists(path).unwrap_or(true);
            (home, if exists { path.clone() } else { format!("{prefix}{path}") })
        };
        return Ok(Some(Choice {
            source: format!("{volume}, {directory}/{}.conf", entry.id),
            entry: entry.name().to_owned(),
            kernel: whole(&entry.linux),
            initrds: entry.initrds.iter().take(bls::INITRDS_MAX).map(whole).collect(),
            command_line: entry.options.clone(),
        }));
    }
    Ok(None)
}

fn choose_extlinux(home: usize, volume: &MountedVolume) -> Result<Option<Choice>, BootDiskError> {
    for path in extlinux::PATHS {
        let text = volume.filesystem.read_if_exists(path, extlinux::CONFIG_BYTES_MAX);
        let Some(text) = text.map_err(|error| file_error(volume, path, &error))? else { continue };
        let label = extlinux::default_label(&String::from_utf8_lossy(&text), path);
        if let Some(label) = label {
            return Ok(Some(Choice {
                source: format!("{volume}, {path}"),
                entry: label.name,
                kernel: (home, label.kernel),
                initrds: label.initrds.into_iter().map(|path| (home, path)).collect(),
                command_line: label.command_line,
            }));
        }
    }
    Ok(None)
}

fn choose_grub_legacy(
    home: usize,
    volume: &MountedVolume,
) -> Result<Option<Choice>, BootDiskError> {
    for path in grub_legacy::PATHS {
        let text = volume.filesystem.read_if_exists(path, grub::CONFIG_BYTES_MAX);
        let Some(text) = text.map_err(|error| file_error(volume, path, &error))? else { continue };
        if let Some(entry) = grub_legacy::default_entry(&String::from_utf8_lossy(&text)) {
            return Ok(Some(Choice {
                source: format!("{volume}, {path}"),
                entry: entry.title,
                kernel: (home, entry.kernel),
                initrds: entry.initrds.into_iter().map(|path| (home, path)).collect(),
                command_line: entry.command_line,
            }));
        }
    }
    Ok(None)
}

fn choose_link(home: usize, volume: &MountedVolume) -> Result<Option<Choice>, BootDiskError> {
    for (kernel, initrd) in LINKS {
        let exists = |path: &str| {
            volume.filesystem.exists(path).map_err(|error| file_error(volume, path, &error))
        };
        if exists(kernel)? {
            let initrds =
                if exists(initrd)? { vec![(home, initrd.to_owned())] } else { Vec::new() };
            return Ok(Some(Choice {
                source: volume.to_string(),
                entry: kernel.to_owned(),
                kernel: (home, kernel.to_owned()),
                initrds,
                // Without a boot entry, assume that the filesystem with the links is the root.
                command_line: format!("root=UUID={} ro", volume.filesystem.uuid()),
            }));
        }
    }
    Ok(None)
}

fn load(
    volumes: &[MountedVolume],
    choice: &Choice,
    limits: SizeLimits,
    command_line: &str,
) -> Result<Boot, BootDiskError> {
    let entry = short(&choice.entry);
    let read = |(volume, path): &(usize, String), bytes_max: u64| {
        let volume = &volumes[*volume];
        volume.filesystem.read(path, bytes_max).map_err(|error| match error {
            FsError::NotFound => BootDiskError::Missing {
                place: volume.to_string(),
                path: path.clone(),
                entry: entry.clone(),
            },
            error => file_error(volume, path, &error),
        })
    };
    let command_line = [choice.command_line.trim(), command_line.trim()].join(" ");
    let command_line = command_line.trim().to_owned();
    let wrong = |what: String| BootDiskError::CommandLine { entry: entry.clone(), what };
    if command_line.len() > COMMAND_LINE_BYTES_MAX {
        let length = command_line.len();
        let what = format!(
            "is {length} bytes long including the domain's arguments; the limit is \
             {COMMAND_LINE_BYTES_MAX}"
        );
        return Err(wrong(what));
    }
    if command_line.contains(['\0', '\n', '\r']) {
        return Err(wrong("is not one line of text".into()));
    }
    let kernel = read(&choice.kernel, limits.kernel_bytes_max)?;
    let mut initrd = None;
    for part in &choice.initrds {
        let all: &mut Vec<u8> = initrd.get_or_insert_default();
        // The kernel expects each of several initrds at a multiple of four bytes.
        all.resize(all.len().next_multiple_of(4), 0);
        let bytes_left = limits.initrd_bytes_max.saturating_sub(all.len() as u64);
        let bytes = read(part, bytes_left)?;
        if all.is_empty() {
            *all = bytes;
        } else {
            all.extend(bytes);
        }
    }
    let (volume, path) = &choice.kernel;
    let description = format!("{}, entry '{entry}': {path} on {}", choice.source, volumes[*volume]);
    Ok(Boot { kernel, initrd, command_line, description })
}

/// Strips control characters from guest-controlled text and truncates it for a message.
fn short(text: &str) -> String {
    let text: String = text.chars().filter(|c| !c.is_control()).collect();
    match text.char_indices().nth(TITLE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
