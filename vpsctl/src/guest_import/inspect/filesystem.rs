//! Reads the files of a guest's filesystems, with limits that suit its configuration.

use std::cell::RefCell;
use std::io;

use drover_boot_disk::ReadAt;

use crate::disk_copy::Disk;

/// A kernel's configuration has about 300 KiB.
const TEXT_BYTES_MAX: u64 = 512 << 10;

/// A mounted filesystem.
pub(super) struct Filesystem(drover_boot_disk::Filesystem);

struct SharedDisk(RefCell<Disk>);

impl ReadAt for SharedDisk {
    fn read_at(&self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        self.0.borrow_mut().read_at(offset, target)
    }

    fn size(&self) -> u64 {
        self.0.borrow().size()
    }
}

impl Filesystem {
    /// Mounts the filesystems of a disk. Also returns the formats of the volumes that cannot be read.
    pub(super) fn mount_all(disk: Disk) -> (Vec<Self>, Vec<&'static str>) {
        let (mounted, others) = drover_boot_disk::mount_all(Box::new(SharedDisk(disk.into())));
        (mounted.into_iter().map(Self).collect(), others)
    }

    pub(super) fn is_fat(&self) -> bool {
        self.0.kind() == "vfat"
    }

    /// Whether the path exists, cannot be read, or leads through a link to another filesystem.
    pub(super) fn may_have(&self, path: &str) -> bool {
        let (folder, name) = path.rsplit_once('/').unwrap_or_default();
        match (self.0.exists(path), self.0.exists(folder)) {
            (Ok(false), Ok(false)) => !folder.is_empty() && self.may_have(folder),
            (Ok(false), Ok(true)) => {
                self.0.list(folder).ok().is_none_or(|names| names.iter().any(|other| other == name))
            }
            _ => true,
        }
    }

    /// The printable names in a directory, sorted. `None` unless all of it can be read.
    pub(super) fn list(&self, folder: &str) -> Option<Vec<String>> {
        let mut names = self.0.exists(folder).ok()?.then(|| self.0.list(folder).ok())??;
        names.retain(|name| !name.starts_with('.') && !name.contains(char::is_control));
        names.sort();
        Some(names)
    }

    /// The content of a regular file, unless it is too large.
    pub(super) fn file(&self, path: &str, bytes_max: u64) -> Option<Vec<u8>> {
        self.0.read(path, bytes_max).ok()
    }

    /// A text file without comment lines and control characters. `None` unless all of it can be read.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        let bytes = self.file(path, TEXT_BYTES_MAX)?;
        let text = String::from_utf8_lossy(&bytes);
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        Some(lines.map(|line| line.replace(char::is_control, " ") + "\n").collect())
    }
}
