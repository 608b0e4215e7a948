//! Inspects a disk, decides whether it may be used, and creates the LVM thin pool on it.
//!
//! A disk that is in use is always rejected. One that holds data needs a confirmation that names
//! the device. The confirmation is not saved, because device names can change with a reboot.

use std::{
    fs::{self, File},
    io::{self, Seek, SeekFrom},
    os::unix::fs::{FileExt, FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use drover_types::format_size;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use serde::Deserialize;

use super::host::{at, run, run_json};
use crate::error::Error;

pub(super) const VOLUME_GROUP: &str = "drover";
pub(super) const THIN_POOL: &str = "thin";
/// The rest of the volume group is left for growing the pool's metadata.
const POOL_PERCENT: u64 = 90;
const DISK_BYTES_MIN: u64 = 1 << 30;
/// A thin pool's metadata addresses 15 TiB with chunks of 64 KiB (`docs/capacity.md`).
const BYTES_AT_64_KIB: u64 = 15 << 40;
/// Reading a whole disk takes hours, so data without a signature is detected by sampling.
const SAMPLES: u64 = 64;
const SAMPLE_BYTES: u64 = 1 << 20;

/// The result of inspecting a disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    path: String,
    bytes: u64,
    read_only: bool,
    partitions: Vec<String>,
    /// Descriptions of the data on it.
    pub(super) contents: Vec<String>,
    /// Why it counts as in use.
    usage: Option<String>,
    /// The volume group that it, or one of its partitions, belongs to.
    volume_group: Option<String>,
    /// Some disk of this machine belongs to [`VOLUME_GROUP`].
    group_exists: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DiskAction {
    Create,
    /// Requires confirmation.
    WipeAndCreate,
    /// An interrupted run has already created the volume group.
    Resume,
}

#[derive(Deserialize)]
struct DeviceList {
    blockdevices: Vec<Device>,
}

#[derive(Deserialize)]
struct Device {
    path: String,
    #[serde(rename = "type")]
    kind: String,
    ro: bool,
    mountpoint: Option<String>,
}

impl Disk {
    pub(super) async fn inspect(given: &Path) -> Result<Self, Error> {
        if device_number(given).is_none() {
            return Err(Error::Usage(format!(
                "{} is not a block device: lsblk lists this machine's disks",
                given.display()
            )));
        }
        let path = given.canonicalize().map_err(at(given))?.display().to_string();
        let columns = "--output=PATH,TYPE,RO,MOUNTPOINT";
        let list: DeviceList = run_json("lsblk", &["--json", "--list", columns, &path]).await?;
        let devices = list.blockdevices;
        let numbers: Vec<_> =
            devices.iter().filter_map(|device| device_number(&device.path)).collect();
        let partitions =
            devices.iter().filter(|device| device.kind == "part" && device.path != path);
        let mut disk = Self {
            read_only: devices.iter().any(|device| device.ro),
            partitions: partitions.map(|device| device.path.clone()).collect(),
            usage: usage(&path, &devices, &numbers),
            path,
            ..Self::default()
        };
        let volumes = run("pvs", &["--noheadings", "--options=pv_name,vg_name"]).await?;
        for (volume, group) in volumes.lines().filter_map(two_columns) {
            disk.group_exists |= group == VOLUME_GROUP;
            if device_number(volume).is_some_and(|number| numbers.contains(&number)) {
                disk.volume_group = Some(group.to_owned());
            }
        }
        let signatures = run("wipefs", &["--noheadings", "--output=TYPE", &disk.path]).await?;
        disk.contents.extend(signatures.lines().map(|kind| format!("{} signature", kind.trim())));
        disk.contents.dedup();
        disk.contents.extend(disk.partitions.iter().map(|path| format!("partition {path}")));
        let mut file = File::open(given).map_err(at(given))?;
        disk.bytes = file.seek(SeekFrom::End(0)).map_err(at(given))?;
        if disk.contents.is_empty() && has_data(&file, disk.bytes).map_err(at(given))? {
            disk.contents.push("unrecognized data".into());
        }
        Ok(disk)
    }

    /// `resumed`: an interrupted run chose this disk, and found no volume group at that time.
    pub(super) fn decide(&self, resumed: bool) -> Result<DiskAction, Error> {
        if resumed && self.volume_group.as_deref() == Some(VOLUME_GROUP) {
            return Ok(DiskAction::Resume);
        }
        let problem = if let Some(group) = &self.volume_group {
            format!(
                "is in use by the LVM volume group {group}. Choose another disk, or delete the group \
                 and all its volumes with: vgremove {group}"
            )
        } else if let Some(usage) = &self.usage {
            format!("is in use: {usage}. Choose another disk")
        } else if self.group_exists {
            format!(
                "cannot be used, because another disk already has a volume group named {VOLUME_GROUP}: \
                 rename that group with vgrename"
            )
        } else if self.read_only {
            "is read-only. Choose another disk".into()
        } else if self.bytes < DISK_BYTES_MIN {
            let (size, minimum) = (format_size(self.bytes), format_size(DISK_BYTES_MIN));
            format!("is too small: it has {size}, and a pool needs at least {minimum}")
        } else if self.contents.is_empty() {
            return Ok(DiskAction::Create);
        } else {
            return Ok(DiskAction::WipeAndCreate);
        };
        Err(Error::Conflict(format!("{} {problem}", self.path)))
    }

    /// As [`decide`](Self::decide), for the two halves of a ZFS mirror.
    pub(super) fn decide_mirror([a, b]: &[Self; 2]) -> Result<[DiskAction; 2], Error> {
        if a.path == b.path || a.partitions.contains(&b.path) || b.partitions.contains(&a.path) {
            return Err(Error::Usage(format!(
                "--zfs-mirror: {} and {} are the same disk: name two different disks",
                a.path, b.path
            )));
        }
        let decide = |disk: &Self| Self { group_exists: false, ..disk.clone() }.decide(false);
        Ok([decide(a)?, decide(b)?])
    }

    /// A name that stays the same after a reboot, if the disk has one.
    pub(super) fn stable_path(&self) -> String {
        let number = device_number(&self.path);
        // LVM's link disappears with the signature that it is named after.
        let links = entries("/dev/disk/by-id".into()).map(|link| link.display().to_string());
        let links =
            links.filter(|link| !link.contains("/lvm-pv-") && device_number(link) == number);
        links.min().unwrap_or_else(|| self.path.clone())
    }

    pub(super) async fn wipe(&self, action: DiskAction) -> Result<(), Error> {
        if action == DiskAction::WipeAndCreate {
            // Without --force, wipefs also rejects a device that was mounted since the inspection.
            for device in self.partitions.iter().chain([&self.path]) {
                run("wipefs", &["--all", device]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn create_pool(&self, action: DiskAction) -> Result<(), Error> {
        self.wipe(action).await?;
        if action != DiskAction::Resume {
            // The default metadata area holds only about 1,400 volumes.
            run("vgcreate", &["--metadatasize=32m", VOLUME_GROUP, &self.path]).await?;
        }
        let volumes =
            run("lvs", &["--noheadings", "--options=lv_name,segtype", VOLUME_GROUP]).await?;
        let pool = format!("{VOLUME_GROUP}/{THIN_POOL}");
        match volumes.lines().filter_map(two_columns).find(|(name, _)| *name == THIN_POOL) {
            Some((_, "thin-pool")) => {
                return run("lvchange", &["--activate=y", &pool]).await.map(drop);
            }
            // lvcreate starts with a linear volume of that name, which a power failure leaves behind.
            Some(_) => drop(run("lvremove", &["--yes", &pool]).await?),
            None => {}
        }
        let chunk = format!("--chunksize={}k", chunk_kib(self.bytes / 100 * POOL_PERCENT));
        let extents = format!("--extents={POOL_PERCENT}%FREE");
        let args =
            ["--yes", "--type=thin-pool", &chunk, &extents, "--name", THIN_POOL, VOLUME_GROUP];
        run("lvcreate", &args).await.map(drop)
    }
}

/// The smallest chunk size that can address the pool. Larger chunks make first writes slower.
fn chunk_kib(pool_bytes: u64) -> u64 {
    64 * pool_bytes.div_ceil(BYTES_AT_64_KIB).next_power_of_two()
}

fn two_columns(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split_whitespace();
    words.next().zip(words.next())
}

/// Identifies a block device under any of its names; `None` for other files.
pub(super) fn device_number(path: impl AsRef<Path>) -> Option<u64> {
    fs::metadata(path)
        .ok()
        .filter(|file| file.file_type().is_block_device())
        .map(|file| file.rdev())
}

/// Describes a current use of the disk or its partitions.
fn usage(path: &str, devices: &[Device], numbers: &[u64]) -> Option<String> {
    for device in devices {
        if let Some(mountpoint) = &device.mountpoint {
            return Some(format!("{} is mounted at {mountpoint}", device.path));
        }
    }
    let exclusive = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    if matches!(rustix::fs::open(path, exclusive, Mode::empty()), Err(Errno::BUSY)) {
        return Some(
            "it is held by a filesystem, a RAID array, the device mapper or a program".into(),
        );
    }
    // Loop devices and hypervisors do not open their disks exclusively.
    let is_disk = |path: &Path| {
        path.starts_with("/dev")
            && device_number(path).is_some_and(|number| numbers.contains(&number))
    };
    for device in entries("/sys/block".into()) {
        let backing = fs::read_to_string(device.join("loop/backing_file")).unwrap_or_default();
        if is_disk(Path::new(backing.trim())) {
            return Some(format!("it backs {}", device.file_name()?.display()));
        }
    }
    entries("/proc".into()).find_map(|process| {
        entries(process.join("fd")).find(|fd| fd.read_link().is_ok_and(|file| is_disk(&file)))?;
        // udev opens every disk briefly after a change.
        let name =
            fs::read_to_string(process.join("comm")).ok().filter(|name| !name.contains("udev"))?;
        Some(format!("process {} ({}) has it open", process.file_name()?.display(), name.trim()))
    })
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Looks for non-zero bytes in evenly spaced samples, including the start and the end.
fn has_data(file: &File, bytes: u64) -> io::Result<bool> {
    let length = SAMPLE_BYTES.min(bytes);
    let zeros = vec![0; length as usize];
    let mut sample = zeros.clone();
    for index in 0..SAMPLES {
        file.read_exact_at(&mut sample, (bytes - length) * index / (SAMPLES - 1))?;
        if sample != zeros {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty() -> Disk {
        Disk { path: "/dev/sdb".into(), bytes: 1 << 40, ..Disk::default() }
    }

    #[test]
    fn chunk_sizes_match_the_manual() {
        let sizes = [1, 15, 16, 30, 31, 60, 61].map(|tib| chunk_kib(tib << 40));
        assert_eq!(sizes, [64, 64, 128, 128, 256, 256, 512]);
    }

    #[test]
    fn data_needs_confirmation_even_in_a_resumed_run() {
        let dirty = Disk { contents: vec!["ext4 signature".into()], ..empty() };
        for resumed in [false, true] {
            assert_eq!(empty().decide(resumed).unwrap(), DiskAction::Create);
            assert_eq!(dirty.decide(resumed).unwrap(), DiskAction::WipeAndCreate);
        }
    }

    #[test]
    fn unusable_disks_are_rejected() {
        for (disk, expected) in [
            (Disk { usage: Some("mounted".into()), ..empty() }, "in use: mounted"),
            (Disk { volume_group: Some("vg0".into()), ..empty() }, "volume group vg0"),
            (Disk { group_exists: true, ..empty() }, "vgrename"),
            (Disk { read_only: true, ..empty() }, "read-only"),
            (Disk { bytes: 0, ..empty() }, "too small"),
        ] {
            for resumed in [false, true] {
                assert!(
                    disk.decide(resumed).unwrap_err().to_string().contains(expected),
                    "{disk:?}"
                );
            }
        }
    }

    #[test]
    fn a_mirror_needs_two_separate_unused_disks() {
        let first = Disk { partitions: vec!["/dev/sdb1".into()], group_exists: true, ..empty() };
        let with = |path: &str, usage| {
            Disk::decide_mirror(&[first.clone(), Disk { path: path.into(), usage, ..empty() }])
        };
        assert_eq!(with("/dev/sdc", None).unwrap(), [DiskAction::Create; 2]);
        assert!(with("/dev/sdb", None).is_err() && with("/dev/sdb1", None).is_err());
        assert!(with("/dev/sdc", Some("mounted".into())).is_err());
    }

    #[test]
    fn only_a_resumed_run_reuses_the_volume_group() {
        let disk = Disk { volume_group: Some(VOLUME_GROUP.into()), group_exists: true, ..empty() };
        assert_eq!(disk.decide(true).unwrap(), DiskAction::Resume);
        assert!(disk.decide(false).is_err());
    }

    #[test]
    fn samples_include_the_first_and_the_last_byte() {
        let bytes = DISK_BYTES_MIN + 512;
        for (offset, value) in [(0, 0), (0, 1), (bytes - 1, 1)] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(bytes).unwrap();
            file.write_all_at(&[value], offset).unwrap();
            assert_eq!(has_data(&file, bytes).unwrap(), value != 0);
        }
    }
}
