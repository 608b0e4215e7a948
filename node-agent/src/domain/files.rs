//! Files exchanged between the agent and a VMM: configuration, log, exit and handover records.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use drover_atomic_file::AtomicFile;
use drover_proto::v1::{self, Firmware, GuestSystem, HyperVHint, Platform};
use drover_vmm_api::config::{
    BootDiskConfig, BootOrder, DirectBoot, DiskConfig, DiskLimits, DomainConfig, FirmwareConfig,
    InterfaceConfig, InterfaceModel, OnReboot, UefiConfig,
};
use serde::Deserialize;

use super::seeding;
use crate::decide::SEED_SERIAL;
use crate::desired::{Disk, DomainAssignment, Role, disk_name};
use crate::error::Error;
use crate::host::firmware::HostFirmware;
use crate::state::records::{DomainFiles, EndReason, Handover};

/// A VMM's log is rotated above the first size, and its tail of the second size is kept.
const LOG_BYTES_MAX: u64 = 1 << 20;
const LOG_BYTES_KEPT: u64 = 128 << 10;
/// Size limit for JSON files written by a VMM.
const JSON_BYTES_MAX: u64 = 64 << 10;

/// `exit.json`, in which the VMM records its exit reason.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct ExitFile {
    reason: String,
    #[serde(default)]
    pub(crate) detail: String,
    #[serde(default)]
    pub(crate) usage: Option<drover_vmm_api::exit::FinalUsage>,
    #[serde(default)]
    pub(crate) clock_offset_seconds: Option<i64>,
}

impl ExitFile {
    /// Reads the exit record; `None` if the process died without writing a valid one.
    pub(crate) fn read(files: &DomainFiles) -> Option<Self> {
        files.exits().iter().find_map(|path| read_json(path))
    }

    pub(crate) fn reason(&self) -> EndReason {
        match self.reason.as_str() {
            "shutdown" => EndReason::Shutdown,
            "reboot" => EndReason::Reboot,
            "crash" => EndReason::Crash,
            "killed" => EndReason::Killed,
            "saved" => EndReason::Saved,
            _ => EndReason::Error,
        }
    }
}

/// Reads `handover.json`; `None` if it does not exist. An unreadable file is an error, since it
/// must not be mistaken for "no handover".
pub(crate) fn read_handover(files: &DomainFiles) -> Result<Option<Handover>, Error> {
    for path in files.handovers() {
        match read_untrusted(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => return Err(Error::io("read", &path, err)),
            Ok(bytes) => match serde_json::from_slice(&bytes) {
                Ok(handover) => return Ok(Some(handover)),
                Err(err) => return Err(Error::Record { path, reason: err.to_string() }),
            },
        }
    }
    Ok(None)
}

/// Opens a file written by a VMM. A compromised VMM may have left a symlink to a host file, a FIFO
/// or an oversized file, so the caller must limit how much it reads.
pub(crate) fn open_untrusted(path: &Path) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a regular file"));
    }
    Ok(file)
}

/// Reads a JSON file written by a VMM.
fn read_untrusted(path: &Path) -> io::Result<Vec<u8>> {
    let file = open_untrusted(path)?;
    let mut bytes = Vec::new();
    file.take(JSON_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > JSON_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is too large"));
    }
    Ok(bytes)
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = match read_untrusted(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return None,
        Err(err) => {
            tracing::warn!(path = %path.display(), %err, "cannot read VMM file");
            return None;
        }
        Ok(bytes) => bytes,
    };
    match serde_json::from_slice(&bytes) {
        Ok(value) => Some(value),
        Err(err) => {
            tracing::warn!(path = %path.display(), %err, "cannot parse VMM file");
            None
        }
    }
}

/// The paths at which a domain's volumes can be opened.
#[derive(Debug)]
pub(crate) struct VolumePaths {
    /// Its disks, in their order.
    pub(crate) disks: Vec<PathBuf>,
    /// The saved state to restore from.
    pub(crate) memory: Option<PathBuf>,
    /// The kernel of a paravirtual guest.
    pub(crate) kernel: Option<PathBuf>,
    /// Pools that are shared with other nodes.
    pub(crate) shared_pools: BTreeSet<String>,
    /// Pools whose volumes must bypass the page cache.
    pub(crate) direct_pools: BTreeSet<String>,
    /// The volumes that are known to have been created blank.
    pub(crate) blank: BTreeSet<String>,
}

/// The name of a paravirtual guest's kernel in its domain's directory.
pub(super) const PARAVIRTUAL_KERNEL: &str = "paravirtual-kernel";

/// Builds the VMM's configuration. `seed` is the cloud-init disk, which is attached last.
pub(crate) fn domain_config(
    uid: &str,
    assigned: &DomainAssignment,
    taps: &[String],
    opened: &VolumePaths,
    seed: Option<&Path>,
    installed: &HostFirmware,
) -> Result<DomainConfig, Error> {
    let disks = &opened.disks;
    let spec = &assigned.spec;
    // Ignore the domain's boot settings in rescue mode: they may be the reason it fails to boot.
    let boot = spec.boot.clone().filter(|_| !assigned.rescue).unwrap_or_default();
    let interfaces = spec.interfaces.iter().zip(taps).map(|(interface, tap)| InterfaceConfig {
        mac: interface.mac.clone(),
        tap: tap.clone(),
        slot: u8::try_from(interface.slot).ok().filter(|_| !interface.has_default_slot()),
        mtu: u16::try_from(interface.mtu)
            .ok()
            .filter(|mtu| *mtu != 0 && assigned.machine_version.reports_mtu()),
        gap: interface.slot_gap,
        addresses: interface.addresses.clone(),
        unmetered: drover_types::ManagedBridge::is_private(&interface.bridge),
        model: match interface.model() {
            v1::InterfaceModel::Unspecified | v1::InterfaceModel::Virtio => InterfaceModel::Virtio,
            v1::InterfaceModel::E1000 => InterfaceModel::E1000,
        },
        pci_bus: u8::try_from(interface.pci_bus).unwrap_or_default(),
    });
    let is_incoming = matches!(assigned.role, Role::Incoming { .. });
    let is_shared = |disk: &Disk| opened.shared_pools.contains(&disk.pool) && !disk.copied;
    let volume = |(disk, path): (&Disk, &PathBuf)| DiskConfig {
        path: path.clone(),
        read_only: disk.read_only,
        serial: disk.serial.clone(),
        slot: disk.slot,
        xen_device: disk.xen_device.clone(),
        shared: is_shared(disk),
        zeroed: is_incoming && !is_shared(disk) && opened.blank.contains(&disk.volume),
        direct: opened.direct_pools.contains(&disk.pool),
        limits: DiskLimits {
            iops: disk.limits.requests_per_second,
            iops_burst: disk.limits.requests_burst,
            bytes_per_second: disk.limits.bytes_per_second,
            bytes_burst: disk.limits.bytes_burst,
        },
        cd_drive: disk.cd_drive,
        topology: None,
        bus: disk.bus.into(),
        guest_serial: Some(disk.guest_serial.clone()).filter(|serial| !serial.is_empty()),
    };
    let (variables, volumes): (Vec<_>, Vec<_>) =
        assigned.disks.iter().zip(disks).partition(|(disk, _)| disk.uefi_variables);
    let is_writable = seeding::is_writable(assigned);
    let seed = seed.map(|path| DiskConfig {
        path: path.to_owned(),
        read_only: !is_writable,
        serial: SEED_SERIAL.to_owned(),
        slot: assigned.seed_slot,
        xen_device: String::new(),
        shared: false,
        zeroed: false,
        direct: false,
        limits: if is_writable { seeding::WRITABLE_LIMITS } else { DiskLimits::default() },
        cd_drive: None,
        topology: None,
        bus: assigned.seed_bus.into(),
        guest_serial: None,
    });
    // If no kernel on the node is specified, load one from the first disk.
    let by_firmware = boot.firmware() != Firmware::Unspecified;
    let by_xen = spec.platform() == Platform::Xen;
    let boot_disk = match (boot.kernel.is_empty() && !by_firmware, volumes.first()) {
        (true, Some(&(_, path))) => {
            Some(BootDiskConfig { path: path.clone(), own_root: assigned.rescue })
        }
        (true, None) => {
            return Err(Error::Domain(
                "boot.kernel: not set, and the domain has no boot disk; attach a disk or specify \
                 the path of a kernel on the node"
                    .into(),
            ));
        }
        (false, _) => None,
    };
    let direct_boot =
        assigned.direct_command_line.clone().zip(volumes.first()).filter(|_| by_firmware);
    let direct_boot = direct_boot.map(|(command_line, &(_, path))| DirectBoot {
        disk: BootDiskConfig { path: path.clone(), own_root: false },
        command_line,
    });
    let boots_from_disk = boot_disk.is_some() || by_firmware;
    let store = variables.into_iter().next().map(volume);
    let idle_store = store.clone().filter(|_| assigned.machine_version.keeps_idle_store());
    let uefi = installed.uefi().map(|[code, variables]| UefiConfig { code, variables, store });
    let missing = |reason| {
        Error::Domain(format!("boot.firmware: missing on the node ({reason}); see vpsctl doctor"))
    };
    let firmware = match boot.firmware() {
        Firmware::Bios => Some(FirmwareConfig::Bios { image: installed.bios().map_err(missing)? }),
        Firmware::Uefi => Some(FirmwareConfig::Uefi(uefi.map_err(missing)?)),
        Firmware::Unspecified if opened.kernel.is_some() => None,
        // Fallback in case the first disk has no kernel that the VMM can load. A rescue disk always
        // has one.
        Firmware::Unspecified if boot_disk.is_some() && !assigned.rescue && !by_xen => {
            Some(FirmwareConfig::ByDisk { bios: installed.bios().ok(), uefi: uefi.ok() })
        }
        Firmware::Unspecified => None,
    };
    let (cpu_model, cpu) = match assigned.machine_version.has_cpu_model() {
        true => (assigned.cpu.clone(), None),
        false => (None, assigned.cpu.clone()),
    };
    let config = DomainConfig {
        uid: uid.to_owned(),
        name: assigned.name.clone(),
        epoch: assigned.epoch,
        vcpus: spec.vcpus,
        memory_bytes: spec.memory_bytes,
        boot_size: assigned.boot_size,
        cpu_cap_percent: spec.cpu_cap_percent,
        vhost_net: false,
        machine_version: assigned.machine_version.stored(),
        cpu_features: cpu.map(|cpu| cpu.words.into_iter().map(Into::into).collect()),
        cpu_model,
        cpu_name: assigned.cpu_name.clone(),
        tpm_id: (spec.tpm && boots_from_disk && !assigned.rescue).then(|| spec.tpm_id.clone()),
        idle_store,
        disabled_hyper_v_hints: spec.disabled_hyper_v_hints().filter_map(hyper_v_hint).collect(),
        kernel: match boot.kernel.as_str() {
            "" => opened.kernel.clone().filter(|_| !by_firmware),
            path => Some(path.into()),
        },
        initramfs: (!boot.initramfs.is_empty()).then(|| boot.initramfs.into()),
        boot_disk,
        vga_bios_dir: firmware.as_ref().and_then(|_| installed.vga_bios_dir()),
        firmware,
        direct_boot,
        command_line: boot.command_line,
        hyper_v: spec.guest_system() == GuestSystem::Windows,
        xen: by_xen,
        clock_zone: Some(spec.clock_zone.clone()).filter(|zone| !zone.is_empty()),
        interfaces: interfaces.collect(),
        disks: volumes.into_iter().map(volume).chain(seed).collect(),
        // A guest that boots from its own disk may run a guest agent.
        guest_agent: boots_from_disk,
        generation_id: assigned.generation_id.clone(),
        smbios_uuid: Some(spec.smbios_uuid.clone()).filter(|uuid| !uuid.is_empty()),
        restore: opened.memory.clone(),
        on_reboot: match assigned.ends_at_reboot() {
            true => OnReboot::Stop,
            false => OnReboot::Restart,
        },
        boot_order: if assigned.boots_cd_first() { BootOrder::Cd } else { BootOrder::Disks },
        clock_offset_seconds: Some(assigned.clock_offset_seconds)
            .filter(|seconds| *seconds != 0 && assigned.machine_version.has_pc_devices()),
    };
    config.validate().map_err(|err| Error::Domain(err.to_string()))?;
    Ok(config)
}

fn hyper_v_hint(hint: HyperVHint) -> Option<drover_vmm_api::config::HyperVHint> {
    use drover_vmm_api::config::HyperVHint as Configured;
    match hint {
        HyperVHint::Unspecified => None,
        HyperVHint::TlbFlush => Some(Configured::TlbFlush),
        HyperVHint::Ipi => Some(Configured::Ipi),
        HyperVHint::Spinlocks => Some(Configured::Spinlocks),
    }
}

/// Replaces volume paths in a message by the disk names that users know.
///
/// `serials` lists the disks of the domain's specification. It takes precedence over the order in
/// the configuration, which omits the UEFI variable store.
pub(crate) fn name_disks(text: String, config: &Path, serials: &[String]) -> String {
    if !text.contains('/') {
        return text;
    }
    let Some(config) = read_json::<DomainConfig>(config) else { return text };
    let rescue = config.boot_disk.as_ref().is_some_and(|disk| disk.own_root);
    let mut disks: Vec<_> = config.disks.iter().enumerate().collect();
    // Longest first: one path may be a prefix of another.
    disks.sort_by_key(|(_, disk)| std::cmp::Reverse(disk.path.as_os_str().len()));
    let text = match &config.restore {
        Some(memory) => text.replace(&memory.display().to_string(), "the saved memory"),
        None => text,
    };
    let text = match config.kernel.as_ref().filter(|path| path.ends_with(PARAVIRTUAL_KERNEL)) {
        Some(kernel) => {
            text.replace(&kernel.display().to_string(), "the cluster's paravirtual-kernel")
        }
        None => text,
    };
    disks.into_iter().fold(text, |text, (index, disk)| {
        let name = match serials.iter().position(|serial| *serial == disk.serial) {
            Some(position) => disk_name(position, false),
            None if disk.serial == SEED_SERIAL => "the cloud-init disk".to_owned(),
            None => disk_name(index, rescue),
        };
        text.replace(&disk.path.display().to_string(), &name)
    })
}

/// Checks the files that a domain boots from, before its VMM does, for a clear message.
pub(crate) fn check_boot_files(config: &DomainConfig, node: &str) -> Result<(), Error> {
    if let Some(kernel) = &config.kernel {
        check_boot_file("boot.kernel", kernel, node)?;
    }
    match &config.initramfs {
        Some(initramfs) => check_boot_file("boot.initramfs", initramfs, node),
        None => Ok(()),
    }
}

fn check_boot_file(field: &str, path: &Path, node: &str) -> Result<(), Error> {
    let say = |what: String| {
        Err(Error::Domain(format!("{field}: {}: {what} on node {node}", path.display())))
    };
    match fs::metadata(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => say("no such file".into()),
        Err(err) => say(format!("{err},")),
        Ok(meta) if !meta.is_file() => say("not a regular file".into()),
        Ok(meta) if meta.len() == 0 => say("empty file".into()),
        Ok(_) => match File::open(path) {
            Ok(_) => Ok(()),
            Err(err) => say(format!("{err},")),
        },
    }
}

/// Writes the configuration atomically.
pub(crate) fn write_config(path: &Path, config: &DomainConfig) -> Result<(), Error> {
    let json = serde_json::to_vec_pretty(config)
        .map_err(|err| Error::Record { path: path.to_owned(), reason: err.to_string() })?;
    AtomicFile::new(path).volatile().write(json).map_err(|err| Error::io("write", path, err))
}

/// Opens a VMM's log in append mode, so that it can be truncated while the VMM has it open.
pub(crate) fn open_log(path: &Path) -> Result<File, Error> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(|err| Error::io("open", path, err))
}

/// Truncates an oversized log and moves its tail to `vmm.log.1`.
pub(crate) fn bound_log(path: &Path) -> Result<(), Error> {
    let Ok(mut log) = OpenOptions::new().read(true).write(true).open(path) else { return Ok(()) };
    let length = log.metadata().map_or(0, |meta| meta.len());
    if length <= LOG_BYTES_MAX {
        return Ok(());
    }
    let mut cut = || -> io::Result<()> {
        let mut kept = Vec::new();
        log.seek(SeekFrom::Start(length - LOG_BYTES_KEPT))?;
        Read::by_ref(&mut log).take(LOG_BYTES_KEPT).read_to_end(&mut kept)?;
        drover_atomic_file::private::create(&path.with_extension("log.1"))?.write_all(&kept)?;
        log.set_len(0)
    };
    cut().map_err(|err| Error::io("rotate", path, err))
}

/// The last line of the log that is not empty: for a VMM that left no exit record.
pub(crate) fn last_log_line(path: &Path) -> Option<String> {
    let mut log = File::open(path).ok()?;
    let length = log.metadata().ok()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(4096))).ok()?;
    let mut tail = Vec::new();
    log.take(4096).read_to_end(&mut tail).ok()?;
    let text = String::from_utf8_lossy(&tail).into_owned();
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.to_owned())
}

/// Explains why a VMM exited before the agent could monitor it, using its exit record, its log or
/// `otherwise`, in that order.
pub(crate) fn exit_message(files: &DomainFiles, otherwise: &str) -> String {
    let exit = ExitFile::read(files).map(|exit| exit.detail).filter(|d| !d.is_empty());
    exit.or_else(|| last_log_line(&files.log)).unwrap_or_else(|| otherwise.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_file_is_parsed_and_ignored_if_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let files = files_in(&dir);
        let [path, earlier] = files.exits();
        assert_eq!(ExitFile::read(&files), None);
        for (word, reason) in [
            ("shutdown", EndReason::Shutdown),
            ("reboot", EndReason::Reboot),
            ("crash", EndReason::Crash),
            ("killed", EndReason::Killed),
            ("saved", EndReason::Saved),
            ("error", EndReason::Error),
        ] {
            fs::write(&path, format!("{{\"reason\":\"{word}\",\"detail\":\"why\"}}")).unwrap();
            let exit = ExitFile::read(&files).unwrap();
            assert_eq!((exit.reason(), exit.detail.as_str()), (reason, "why"));
        }
        fs::write(&path, "{\"reason\":").unwrap();
        assert_eq!(ExitFile::read(&files), None);
        // The location used by older, unjailed VMMs.
        fs::write(earlier, "{\"reason\":\"saved\"}").unwrap();
        assert_eq!(ExitFile::read(&files).unwrap().reason(), EndReason::Saved);
    }

    /// Creates the VMM's output directory and returns the domain's paths.
    fn files_in(dir: &tempfile::TempDir) -> DomainFiles {
        let dirs =
            crate::state::records::AgentDirs { state: dir.path().into(), run: dir.path().into() };
        let files = dirs.domain("4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11");
        fs::create_dir_all(&files.out).unwrap();
        files
    }

    /// A compromised VMM cannot make the agent follow a symlink or block.
    #[test]
    fn files_from_a_compromised_vmm_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let files = files_in(&dir);
        let [path, _] = files.handovers();
        let secret = dir.path().join("secret");
        fs::write(&secret, "{\"migration_id\":\"m\",\"to_epoch\":4}").unwrap();
        std::os::unix::fs::symlink(&secret, &path).unwrap();
        assert!(read_handover(&files).unwrap_err().to_string().contains("handover.json"));
        fs::remove_file(&path).unwrap();
        let pipe = rustix::fs::Mode::from_raw_mode(0o600);
        rustix::fs::mknodat(rustix::fs::CWD, &path, rustix::fs::FileType::Fifo, pipe, 0).unwrap();
        assert!(read_handover(&files).unwrap_err().to_string().contains("not a regular file"));
        fs::remove_file(&path).unwrap();
        File::create(&path).unwrap().set_len(1 << 40).unwrap();
        assert!(read_handover(&files).unwrap_err().to_string().contains("too large"));
    }

    #[test]
    fn disk_paths_are_replaced_by_names() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.json");
        let say = |text: &str| name_disks(text.to_owned(), &path, &[]);
        assert_eq!(say("boot_disk: /dev/vg/a: is empty"), "boot_disk: /dev/vg/a: is empty");
        let json = r#"{"uid":"u","name":"domains/a","epoch":1,"vcpus":1,"memory_bytes":67108864,
            "boot_disk":{"path":"/dev/vg/a"},"disks":[{"path":"/dev/vg/a"},
            {"path":"/dev/vg/ab","serial":"ab"},{"path":"/state/seed.img","serial":"cidata"}]}"#;
        fs::write(&path, json).unwrap();
        assert_eq!(say("boot_disk: /dev/vg/a: is empty"), "boot_disk: disk 0: is empty");
        assert_eq!(say("/dev/vg/ab: is locked"), "disk 1: is locked");
        let serials = ["a", "uefi-variables", "ab"].map(str::to_owned);
        assert_eq!(name_disks("/dev/vg/ab".into(), &path, &serials), "disk 2");
        assert_eq!(say("/state/seed.img: is short"), "the cloud-init disk: is short");
        fs::write(
            &path,
            json.replace(r#""path":"/dev/vg/a"},"d"#, r#""path":"/dev/vg/a","own_root":true},"d"#),
        )
        .unwrap();
        assert_eq!(say("boot_disk: /dev/vg/a: is empty"), "boot_disk: the rescue disk: is empty");
        assert_eq!(say("/dev/vg/ab: is locked"), "disk 0: is locked");
    }

    /// An unreadable record must not be mistaken for "no handover".
    #[test]
    fn a_damaged_handover_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let files = files_in(&dir);
        let [path, earlier] = files.handovers();
        assert_eq!(read_handover(&files).unwrap(), None);
        fs::write(&path, "{\"migration_id\":\"m\",\"to_epoch\":4}").unwrap();
        assert_eq!(read_handover(&files).unwrap().unwrap().to_epoch, 4);
        fs::write(&path, "{\"migration_id\"").unwrap();
        assert!(read_handover(&files).is_err());
        // The location used by older, unjailed VMMs.
        fs::rename(&path, &earlier).unwrap();
        assert!(read_handover(&files).is_err());
    }

    #[test]
    fn boot_files_are_named_with_their_field_and_node() {
        let dir = tempfile::tempdir().unwrap();
        let check = |path: &Path| check_boot_file("boot.kernel", path, "host1");
        let missing = dir.path().join("vmlinuz");
        let text = check(&missing).unwrap_err().to_string();
        assert_eq!(text, format!("boot.kernel: {}: no such file on node host1", missing.display()));
        assert!(check(dir.path()).unwrap_err().to_string().contains("not a regular file"));
        fs::write(&missing, "").unwrap();
        assert!(check(&missing).unwrap_err().to_string().contains("empty"));
        fs::write(&missing, "x").unwrap();
        check(&missing).unwrap();
    }

    /// The log stays bounded while its writer has it open, and its tail is kept.
    #[test]
    fn a_log_is_rotated_while_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vmm.log");
        let mut writer = open_log(&path).unwrap();
        let line = format!("{}\n", "x".repeat(1023));
        for _ in 0..1025 {
            writer.write_all(line.as_bytes()).unwrap();
        }
        writer.write_all(b"the last words\n\n").unwrap();
        assert_eq!(last_log_line(&path).as_deref(), Some("the last words"));
        bound_log(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 0);
        let kept = fs::read_to_string(dir.path().join("vmm.log.1")).unwrap();
        assert_eq!(kept.len() as u64, LOG_BYTES_KEPT);
        assert!(kept.ends_with("the last words\n\n"));
        writer.write_all(b"goes on\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "goes on\n");
    }
}
