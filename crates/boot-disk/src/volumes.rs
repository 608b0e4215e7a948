//! Mounts the filesystems of a disk: those on its partitions, then those on logical volumes.

use std::fmt;

use super::filesystem::{Content, Filesystem, FsError};
use super::lvm::{self, LogicalVolume, PhysicalVolume};
use super::partitions::{self, Partition, TableError};
use super::read::{ReadAt, Window};
use super::xfs::Log;
use super::{BootDiskError, Formats};

/// Maximum number of filesystems that are mounted, and of LVM's physical and logical volumes.
const VOLUMES_MAX: usize = 16;
/// Maximum number of XFS filesystems whose logs are replayed. Each can take 128 MiB of memory.
const XFS_LOGS_MAX: usize = 4;

/// A filesystem on the disk.
pub(crate) struct MountedVolume {
    /// The 1-based partition number, or `None` for the whole disk or a logical volume.
    pub(crate) number: Option<u32>,
    /// The partition or logical volume, for messages.
    place: String,
    pub(crate) filesystem: Filesystem,
}

impl fmt::Display for MountedVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.place, self.filesystem.kind())
    }
}

pub(crate) fn place(number: Option<u32>) -> String {
    number.map_or_else(|| "the disk".into(), |number| format!("partition {number}"))
}

/// The filesystems of a disk.
#[derive(Default)]
pub(crate) struct DiskFilesystems {
    pub(crate) volumes: Vec<MountedVolume>,
    pub(crate) table: Option<Vec<Partition>>,
    /// The recognized but unsupported formats, each with its place.
    unreadable: Vec<(&'static str, String)>,
    has_physical_volumes: bool,
    /// The first error from mounting a supported filesystem.
    pub(crate) first_error: Option<BootDiskError>,
}

/// Mounts every filesystem of a disk that can be read. Also returns the formats of the other
/// volumes, such as `Btrfs` or `swap`.
pub fn mount_all(disk: Box<dyn ReadAt>) -> (Vec<Filesystem>, Vec<&'static str>) {
    let Ok(found) = scan(&Window::whole(disk), Formats::Extended) else {
        return (Vec::new(), vec!["a damaged partition table"]);
    };
    let damaged = found.first_error.map(|_| "a damaged or unusual filesystem");
    let others = found.unreadable.into_iter().map(|(format, _)| format).chain(damaged);
    (found.volumes.into_iter().map(|volume| volume.filesystem).collect(), others.collect())
}

fn scan(disk: &Window, formats: Formats) -> Result<DiskFilesystems, BootDiskError> {
    let table = partitions::partitions(disk).map_err(|error| match error {
        TableError::Gpt => BootDiskError::Table(error.to_string()),
        TableError::Read(error) => BootDiskError::Read(error.to_string()),
    })?;
    let parts: Vec<(Option<u32>, Window)> = match &table {
        Some(partitions) => {
            partitions.iter().map(|p| (Some(p.number), disk.part(p.start, p.length))).collect()
        }
        None => vec![(None, disk.clone())],
    };
    let mut found = DiskFilesystems { table, ..DiskFilesystems::default() };
    let mut physical = Vec::new();
    for (number, window) in parts {
        match found.open(&window, formats) {
            Ok(Content::Lvm) if formats == Formats::Extended && physical.len() < VOLUMES_MAX => {
                match PhysicalVolume::open(&window) {
                    Ok(volume) => physical.push(volume),
                    Err(error) => found.add_error(place(number), &error),
                }
            }
            content => found.add(number, place(number), content),
        }
    }
    found.add_logical_volumes(&physical);
    found.has_physical_volumes = !physical.is_empty();
    Ok(found)
}

/// Mounts what it can, and fails if that is nothing.
pub(crate) fn mount(disk: &Window, formats: Formats) -> Result<DiskFilesystems, BootDiskError> {
    let found = scan(disk, formats)?;
    if !found.volumes.is_empty() {
        return Ok(found);
    }
    let supported = match formats {
        Formats::Basic => "ext4, vfat",
        Formats::Extended => "ext4, XFS, vfat",
    };
    let none = |found| BootDiskError::NoFilesystem { supported, found };
    Err(match found.first_error {
        Some(error) => error,
        None if !found.unreadable.is_empty() => none(found.unreadable_places().join(", ")),
        None if found.table.is_none() && !found.has_physical_volumes => BootDiskError::Empty,
        None => none("no known filesystem".into()),
    })
}

impl DiskFilesystems {
    /// Texts such as "Btrfs on partition 2".
    pub(crate) fn unreadable_places(&self) -> Vec<String> {
        self.unreadable.iter().map(|(format, place)| format!("{format} on {place}")).collect()
    }

    fn open(&self, window: &Window, formats: Formats) -> Result<Content, FsError> {
        if self.volumes.len() == VOLUMES_MAX {
            return Ok(Content::Unknown);
        }
        if formats == Formats::Basic {
            return Filesystem::open(window, None);
        }
        let xfs = self.volumes.iter().filter(|volume| volume.filesystem.kind() == "XFS");
        let log = if xfs.count() < XFS_LOGS_MAX { Log::Replay } else { Log::Ignore };
        let content = Filesystem::open(window, Some(log))?;
        // A volume that continues on another disk, or whose log was ignored, may be unreadable.
        // An error now only skips it, and another volume can still boot.
        if let Content::Readable(filesystem) = &content {
            filesystem.exists("/boot/grub")?;
        }
        Ok(content)
    }

    fn add(&mut self, number: Option<u32>, place: String, content: Result<Content, FsError>) {
        match content {
            Ok(Content::Readable(filesystem)) => {
                self.volumes.push(MountedVolume { number, place, filesystem });
            }
            Ok(Content::Lvm) => self.unreadable.push(("LVM", place)),
            Ok(Content::Unreadable(name)) => self.unreadable.push((name, place)),
            Ok(Content::Unknown) => {}
            Err(error) => self.add_error(place, &error),
        }
    }

    fn add_error(&mut self, place: String, error: &FsError) {
        let what = error.to_string();
        self.first_error.get_or_insert(BootDiskError::Filesystem { place, what });
    }

    fn add_logical_volumes(&mut self, physical: &[PhysicalVolume]) {
        let volumes = match lvm::logical_volumes(physical) {
            Ok(volumes) => volumes,
            Err(error) => return self.add_error(place(None), &error),
        };
        for LogicalVolume { name, window } in volumes.into_iter().take(VOLUMES_MAX) {
            let content = match window {
                Some(window) => self.open(&window, Formats::Extended),
                None => Ok(Content::Unreadable("thin, striped or RAID storage")),
            };
            self.add(None, format!("logical volume {name}"), content);
        }
    }
}
