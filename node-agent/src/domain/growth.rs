//! Grows the partition and filesystem after an online disk resize. The QEMU guest agent runs the
//! same tools that cloud-init uses at boot, or PowerShell in a Windows guest.
//!
//! ```text
//!  GrowDisk ─► guest sees the size ─► growpart DISK N ─► resize2fs, xfs_growfs or btrfs
//! ```
//!
//! - Only a mounted filesystem on the resized disk is grown, and only the disk's last partition.
//!   Other layouts (LVM, encryption, trailing swap) are left to the guest's owner, and the reason
//!   is reported.
//! - Command arguments are built from parsed values. The only text taken from the guest is the
//!   mount point for btrfs, which is restricted to safe characters.
//! - The work runs in the background for at most [`GROWTH_TIME_MAX`]. Its result is reported in
//!   `ObservedDisk.growth`. It is not repeated after a restart of the node agent.

mod windows;

use std::time::Duration;

use drover_proto::v1::Platform;
use drover_types::XenDisk;
use drover_vmm_api::config::xen_disk_in_slot;
use serde::Deserialize;
use tokio::time::Instant;

use super::Domain;
use super::client::VmmClient;
use super::guest_agent::{
    Failure, Filesystem, FilesystemDisk, GuestAgent, Output, PciAddress, failure, printable,
};
use crate::decide::Growth;
use crate::error::Error;

/// Overall timeout: growing a large, busy filesystem takes minutes.
const GROWTH_TIME_MAX: Duration = Duration::from_secs(600);
/// Timeout for the guest kernel to detect the new disk size.
const SIZE_TIME_MAX: Duration = Duration::from_secs(10);
/// Polling interval for the disk size.
const SIZE_INTERVAL: Duration = Duration::from_millis(300);
/// growpart's exit code when a partition cannot grow.
const NO_CHANGE: i32 = 1;
/// MBR type codes of extended partitions.
const EXTENDED: [&str; 3] = ["5", "f", "85"];

/// A disk's serial number, its new size, and the success or failure message.
pub(super) type GrowthResult = (String, u64, Result<String, String>);

impl Domain {
    /// Starts growing the filesystem on a disk whose new size was just announced to the guest.
    pub(super) fn grow_filesystem(&mut self, vmm: VmmClient, serial: &str, disk_bytes: u64) {
        let growth = Growth { disk_bytes, outcome: None };
        self.history.growth.insert(serial.to_owned(), growth);
        let serial = serial.to_owned();
        let disk = self.guest_disk(&serial).unwrap_or_else(|| GuestDisk::Serial(serial.clone()));
        self.growing.spawn(async move {
            let outcome = grow(&mut GuestAgent::new(vmm), &disk, disk_bytes).await;
            (serial, disk_bytes, outcome)
        });
    }

    /// How the guest identifies a disk; `None` if the assignment does not say.
    fn guest_disk(&self, serial: &str) -> Option<GuestDisk> {
        let assigned = self.desired.assigned()?;
        let disk = assigned.disks.iter().find(|disk| disk.serial == serial)?;
        if assigned.spec.platform() == Platform::Xen {
            let without_slot = assigned.disks.iter().filter(|disk| disk.slot.is_none()).count();
            let by_slot = || Some(xen_disk_in_slot(disk.slot?, without_slot));
            return XenDisk::parse(&disk.xen_device).ok().or_else(by_slot).map(GuestDisk::Xen);
        }
        let serial = if disk.guest_serial.is_empty() { serial } else { &disk.guest_serial };
        Some(match disk.slot.filter(|_| !disk.bus.is_virtio()) {
            Some(slot) => GuestDisk::Controller { slot, serial: serial.to_owned() },
            None => GuestDisk::Serial(serial.to_owned()),
        })
    }

    /// Records the result, unless the disk has grown again or the VMM was replaced.
    pub(super) fn note_grown(&mut self, (serial, disk_bytes, outcome): GrowthResult) {
        match &outcome {
            Ok(grown) => {
                tracing::info!(uid = self.uid, serial, grown, "the guest has grown its filesystem");
            }
            Err(reason) => {
                tracing::info!(
                    uid = self.uid,
                    serial,
                    reason,
                    "the guest's filesystem did not grow"
                );
            }
        }
        let growth = self.history.growth.get_mut(&serial);
        if let Some(growth) = growth.filter(|growth| growth.disk_bytes == disk_bytes) {
            growth.outcome = Some(outcome);
        }
    }
}

/// Identifies a disk inside its guest.
enum GuestDisk {
    /// A virtio disk, by its serial number.
    Serial(String),
    /// A SCSI or SATA disk. udev adds the model to its serial number, but it is alone on its controller.
    Controller { slot: u8, serial: String },
    /// Xen's disks have no serial numbers.
    Xen(XenDisk),
}

impl GuestDisk {
    /// Whether the guest's description is that of this disk. Never for a Xen disk.
    fn is(&self, disk: &FilesystemDisk) -> bool {
        match self {
            Self::Serial(serial) => disk.serial == *serial,
            Self::Controller { slot, serial } => {
                disk.serial == *serial
                    || disk.pci_controller == Some(PciAddress { bus: 0, slot: (*slot).into() })
            }
            Self::Xen(_) => false,
        }
    }

    /// Whether a filesystem is on this disk, directly or indirectly.
    fn holds(&self, filesystem: &Filesystem) -> bool {
        match self {
            Self::Serial(_) | Self::Controller { .. } => {
                filesystem.disk.iter().any(|disk| self.is(disk))
            }
            Self::Xen(name) => {
                let path = format!("/dev/{name}");
                let below = filesystem.disk.iter().filter_map(|disk| Device::parse(&disk.dev));
                below
                    .chain(Device::of(filesystem))
                    .any(|device| device.path() == path || device.disk() == path)
            }
        }
    }
}

/// Grows the filesystem and returns a message for the user.
async fn grow(
    guest: &mut GuestAgent,
    grown: &GuestDisk,
    disk_bytes: u64,
) -> Result<String, String> {
    let deadline = Instant::now() + GROWTH_TIME_MAX;
    let all = guest.filesystems().await.map_err(|error| user_message(&error))?;
    let success = |path| format!("{path} was grown to {}", drover_types::format_size(disk_bytes));
    if let Some(number) = windows::disk_number(&all, grown) {
        return windows::grow(guest, number, disk_bytes, deadline).await.map(success);
    }
    let mut mounted = mounted_on(&all, grown)?;
    // A Xen disk can be named like a partition without having a partition table.
    let is_partition = matches!(grown, GuestDisk::Xen(name) if name.partition().is_some());
    let disk = if is_partition { mounted[0].device.path() } else { mounted[0].device.disk() };
    await_size(guest, &disk, disk_bytes, deadline).await?;
    let before = if !is_partition
        && mounted.iter().any(|filesystem| filesystem.device.partition.is_some())
    {
        let table = run(guest, "sfdisk", &["--json", &disk], deadline).await?;
        let last = last_partition(&table.stdout, &disk)?;
        mounted.retain(|filesystem| filesystem.device.partition == Some(last));
        let Some(before) = mounted.pop() else {
            return Err(format!("the last partition, {disk}{last}, has no mounted filesystem"));
        };
        grow_partition(guest, &disk, last, deadline).await?;
        before
    } else {
        mounted.swap_remove(0)
    };
    let (program, arguments) = before.tool()?;
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    run(guest, program, &arguments, deadline).await?;
    let all = guest.filesystems().await.map_err(|error| user_message(&error))?;
    let after = mounted_on(&all, grown)?;
    let after = after.into_iter().find(|after| after.device == before.device);
    let mountpoint = printable(&before.mountpoint);
    if after.is_some_and(|after| after.total_bytes > before.total_bytes) {
        return Ok(success(mountpoint));
    }
    Err(format!("{program} did not change the size of {mountpoint}"))
}

/// A filesystem directly on a disk or a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MountedFilesystem {
    device: Device,
    kind: String,
    mountpoint: String,
    total_bytes: u64,
}

/// `/dev/vda`, `/dev/sda` or `/dev/xvda`, or a partition of it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Device {
    /// `vd`, `sd` or `xvd`.
    bus: &'static str,
    letters: String,
    partition: Option<u8>,
}

impl Device {
    /// The device that backs a filesystem; `None` for LVM, RAID and encryption.
    fn of(filesystem: &Filesystem) -> Option<Self> {
        Self::parse(&format!("/dev/{}", filesystem.name))
    }

    fn parse(path: &str) -> Option<Self> {
        let name = path.strip_prefix("/dev/")?;
        let (bus, name) =
            ["vd", "sd", "xvd"].into_iter().find_map(|bus| Some((bus, name.strip_prefix(bus)?)))?;
        let end = name.find(|c: char| !c.is_ascii_lowercase()).unwrap_or(name.len());
        let (letters, number) = name.split_at(end);
        let partition = match number {
            "" => None,
            number => Some(number.parse().ok().filter(|number| *number > 0)?),
        };
        (1..=2).contains(&end).then(|| Self { bus, letters: letters.to_owned(), partition })
    }

    fn disk(&self) -> String {
        format!("/dev/{}{}", self.bus, self.letters)
    }

    fn path(&self) -> String {
        let number = self.partition.map(|number| number.to_string()).unwrap_or_default();
        format!("{}{number}", self.disk())
    }
}

impl MountedFilesystem {
    /// The program that grows this kind of filesystem while it is mounted, and its arguments.
    fn tool(&self) -> Result<(&'static str, Vec<String>), String> {
        let device = self.device.path();
        match self.kind.as_str() {
            "ext2" | "ext3" | "ext4" => Ok(("resize2fs", vec![device])),
            "xfs" => Ok(("xfs_growfs", vec![device])),
            "btrfs" => {
                let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
                if !self.mountpoint.starts_with('/') || !self.mountpoint.chars().all(is_plain) {
                    return Err(format!(
                        "the mount point of {device} contains unsupported characters"
                    ));
                }
                let line = ["filesystem", "resize", "max", &self.mountpoint];
                Ok(("btrfs", line.map(str::to_owned).to_vec()))
            }
            kind => Err(format!("{device} has {}, which cannot be grown online", printable(kind))),
        }
    }
}

/// Lists the filesystems directly on the disk, each with its shortest mount point. Fails if there
/// are none.
fn mounted_on(all: &[Filesystem], disk: &GuestDisk) -> Result<Vec<MountedFilesystem>, String> {
    let (mut found, mut indirect) = (Vec::<MountedFilesystem>::new(), None);
    for filesystem in all.iter().filter(|filesystem| disk.holds(filesystem)) {
        let is_direct =
            |device: &Device| filesystem.disk.iter().all(|below| below.dev == device.path());
        let Some(device) = Device::of(filesystem).filter(is_direct) else {
            indirect = Some(printable(&filesystem.mountpoint));
            continue;
        };
        let mounted = MountedFilesystem {
            device,
            kind: filesystem.kind.clone(),
            mountpoint: filesystem.mountpoint.clone(),
            total_bytes: filesystem.total_bytes,
        };
        match found.iter_mut().find(|other| other.device == mounted.device) {
            Some(other) if other.mountpoint.len() > mounted.mountpoint.len() => *other = mounted,
            Some(_) => {}
            None => found.push(mounted),
        }
    }
    match indirect {
        _ if !found.is_empty() => Ok(found),
        Some(mountpoint) => Err(format!(
            "{mountpoint} is on LVM, RAID or an encrypted device and must be grown manually"
        )),
        None => Err("the disk has no mounted filesystem".into()),
    }
}

/// The number of the disk's last partition in the output of `sfdisk --json`.
fn last_partition(table: &str, disk: &str) -> Result<u8, String> {
    #[derive(Deserialize)]
    struct Answer {
        partitiontable: Table,
    }
    #[derive(Deserialize)]
    struct Table {
        #[serde(default)]
        partitions: Vec<Partition>,
    }
    #[derive(Deserialize)]
    struct Partition {
        node: String,
        start: u64,
        r#type: String,
    }
    let strange = || format!("the partition table of {disk} cannot be read");
    let answer: Answer = serde_json::from_str(table).map_err(|_| strange())?;
    let partitions = answer.partitiontable.partitions;
    if partitions.iter().any(|partition| EXTENDED.contains(&&*partition.r#type)) {
        return Err(format!("{disk} has an extended partition and must be grown manually"));
    }
    let last = partitions.iter().max_by_key(|partition| partition.start).ok_or_else(strange)?;
    let device = Device::parse(&last.node).filter(|device| device.disk() == disk);
    device.and_then(|device| device.partition).ok_or_else(strange)
}

/// Waits until the guest's kernel knows the disk's new size.
async fn await_size(
    guest: &mut GuestAgent,
    disk: &str,
    bytes: u64,
    deadline: Instant,
) -> Result<(), String> {
    let until = deadline.min(Instant::now() + SIZE_TIME_MAX);
    loop {
        let output = run(guest, "blockdev", &["--getsize64", disk], deadline).await?;
        if output.stdout.trim().parse().is_ok_and(|seen: u64| seen >= bytes) {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(format!("the guest kernel has not detected the new size of {disk}"));
        }
        tokio::time::sleep(SIZE_INTERVAL).await;
    }
}

async fn grow_partition(
    guest: &mut GuestAgent,
    disk: &str,
    partition: u8,
    deadline: Instant,
) -> Result<(), String> {
    let number = partition.to_string();
    let output =
        guest.run("growpart", &[disk, &number], deadline).await.map_err(|e| user_message(&e))?;
    match output.exit_code {
        // NO_CHANGE: the partition was already grown, but its filesystem was not.
        Some(0 | NO_CHANGE) => Ok(()),
        _ => Err(failure_message("growpart", &output)),
    }
}

/// Runs a program that must succeed.
async fn run(
    guest: &mut GuestAgent,
    program: &'static str,
    arguments: &[&str],
    deadline: Instant,
) -> Result<Output, String> {
    let output = guest.run(program, arguments, deadline).await.map_err(|e| user_message(&e))?;
    match output.exit_code {
        Some(0) => Ok(output),
        _ => Err(failure_message(program, &output)),
    }
}

/// An error message with the last line of a failed program's output.
fn failure_message(program: &str, output: &Output) -> String {
    let lines = output.stderr.lines().chain(output.stdout.lines());
    let last = lines.map(str::trim).rfind(|line| !line.is_empty()).unwrap_or("no output");
    format!("{program} failed in the guest: {}", printable(last))
}

fn user_message(error: &Error) -> String {
    match (failure(error), error) {
        (Failure::Absent, _) => "qemu-guest-agent is not running in the guest".into(),
        (Failure::Unresponsive, _) => "the guest agent is not responding".into(),
        // The default of RHEL and its rebuilds.
        (_, Error::Vmm { status, .. }) if status.message().contains("has been disabled") => {
            "the guest agent is not allowed to run commands (guest-exec)".into()
        }
        (_, Error::Vmm { status, .. }) => printable(status.message()),
        _ => printable(&error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::guest_agent::FilesystemDisk;

    #[test]
    fn a_blocked_guest_exec_is_explained() {
        let status = tonic::Status::failed_precondition("Command guest-exec has been disabled");
        let error = Error::Vmm { call: "GuestAgentCall", status: Box::new(status) };
        assert!(user_message(&error).contains("not allowed to run commands"));
    }

    fn filesystem(name: &str, kind: &str, mountpoint: &str, disks: &[(&str, &str)]) -> Filesystem {
        let disk = |(serial, dev): &(&str, &str)| FilesystemDisk {
            serial: (*serial).into(),
            dev: (*dev).into(),
            pci_controller: None,
        };
        Filesystem {
            name: name.into(),
            kind: kind.into(),
            mountpoint: mountpoint.into(),
            total_bytes: 1,
            disk: disks.iter().map(disk).collect(),
        }
    }

    #[test]
    fn a_scsi_or_sata_disk_is_found_by_its_controller() {
        let said = r#"[{"name":"sda1","mountpoint":"/","type":"ext4","disk":[{"serial":"Disk_root",
            "pci-controller":{"bus":0,"slot":16,"domain":0,"function":0},"dev":"/dev/sda1"}]},
            {"name":"sdb","mountpoint":"/data","type":"xfs","disk":[{"serial":"Disk_data",
            "pci-controller":{"bus":0,"slot":17,"domain":0,"function":0},"dev":"/dev/sdb"}]}]"#;
        let all: Vec<Filesystem> = serde_json::from_str(said).unwrap();
        let found = mounted_on(&all, &GuestDisk::Controller { slot: 17, serial: "data".into() });
        assert_eq!(Vec::from_iter(found.unwrap().iter().map(|it| it.device.path())), ["/dev/sdb"]);
    }

    /// Only filesystems directly on the resized disk are candidates.
    #[test]
    fn other_disks_and_layers_are_left_alone() {
        let root = filesystem("vda1", "ext4", "/", &[("root", "/dev/vda1")]);
        let bound = filesystem("vda1", "ext4", "/srv", &[("root", "/dev/vda1")]);
        let boot = filesystem("vda15", "vfat", "/boot/efi", &[("root", "/dev/vda15")]);
        let data = filesystem("vdb", "xfs", "/data", &[("data", "/dev/vdb")]);
        let lvm = filesystem("dm-0", "ext4", "/var", &[("lvm", "/dev/vdc1")]);
        let all = [bound, root, boot, data, lvm];
        let paths = |serial: &str| {
            let found = mounted_on(&all, &GuestDisk::Serial(serial.into()))?;
            Ok(found.into_iter().map(|m| (m.device.path(), m.mountpoint)).collect::<Vec<_>>())
        };
        let pair = |device: &str, mountpoint: &str| (device.to_owned(), mountpoint.to_owned());
        let on_root = vec![pair("/dev/vda1", "/"), pair("/dev/vda15", "/boot/efi")];
        assert_eq!(paths("root"), Ok::<_, String>(on_root));
        assert_eq!(paths("data"), Ok(vec![pair("/dev/vdb", "/data")]));
        assert!(paths("lvm").unwrap_err().starts_with("/var is on LVM"));
        assert_eq!(paths("swap").unwrap_err(), "the disk has no mounted filesystem");
    }

    #[test]
    fn disks_of_xen_are_found_by_their_names() {
        let all = [("xvda1", "/boot"), ("xvda12", "/"), ("xvdb1", "/srv")]
            .map(|(name, at)| filesystem(name, "ext4", at, &[]));
        let found = |name| {
            let found = mounted_on(&all, &GuestDisk::Xen(XenDisk::parse(name).unwrap()))
                .unwrap_or_default();
            found.into_iter().map(|mounted| mounted.mountpoint).collect::<Vec<_>>()
        };
        assert_eq!(found("xvda1"), ["/boot"]);
        assert_eq!(found("xvdb"), ["/srv"]);
        assert!(found("xvdc").is_empty());
    }

    /// I6: commands receive only parsed values, whatever device names and mount points the guest
    /// reports.
    #[test]
    fn guest_input_cannot_inject_commands() {
        for strange in
            ["/dev/vda1; reboot", "/dev/vda0", "/dev/vda 1", "/dev/../vda", "/dev/vdA", "vda"]
        {
            assert_eq!(Device::parse(strange), None, "{strange}");
        }
        let on = |kind: &str, mountpoint: &str| MountedFilesystem {
            device: Device::parse("/dev/vdb2").unwrap(),
            kind: kind.into(),
            mountpoint: mountpoint.into(),
            total_bytes: 1,
        };
        assert_eq!(on("ext4", "/$(x)").tool(), Ok(("resize2fs", vec!["/dev/vdb2".into()])));
        assert_eq!(on("xfs", "--help").tool(), Ok(("xfs_growfs", vec!["/dev/vdb2".into()])));
        assert_eq!(on("btrfs", "/srv/a").tool().unwrap().1[3], "/srv/a");
        for strange in ["--help", "/a b", "/$(x)", "/ü"] {
            assert!(on("btrfs", strange).tool().is_err(), "{strange}");
        }
        assert!(on("vfat", "/boot/efi").tool().unwrap_err().contains("cannot be grown online"));
    }

    /// Output format of sfdisk 2.38 (Debian 12). The last partition on the disk may have any
    /// number.
    #[test]
    fn the_last_partition_is_found() {
        let table = |partitions: &str| {
            format!(r#"{{"partitiontable":{{"label":"gpt","partitions":[{partitions}]}}}}"#)
        };
        let partition = |node: &str, start: u64, kind: &str| {
            format!(r#"{{"node":"{node}","start":{start},"size":8,"type":"{kind}"}}"#)
        };
        let debian = [("/dev/vda1", 262144), ("/dev/vda14", 2048), ("/dev/vda15", 8192)];
        let debian = debian.map(|(node, start)| partition(node, start, "0FC6")).join(",");
        assert_eq!(last_partition(&table(&debian), "/dev/vda"), Ok(1));
        assert!(last_partition(&table(&debian), "/dev/vdb").is_err(), "another disk's");
        let logical = [partition("/dev/vda1", 1, "83"), partition("/dev/vda2", 9, "5")].join(",");
        assert!(last_partition(&table(&logical), "/dev/vda").unwrap_err().contains("extended"));
        for strange in ["", "{}", &table("")] {
            assert!(last_partition(strange, "/dev/vda").is_err(), "{strange}");
        }
    }
}
