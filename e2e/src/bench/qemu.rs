//! Runs QEMU, with common settings, for comparison.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::migration::{DOWNTIME, Moved, Mover};
use super::stage::{BIOS, Contender, Firmware, Guest, Stage, UEFI_CODE, UEFI_VARIABLES};
use crate::child::ChildProcess;
use crate::process::run;
use crate::qmp::Qmp;
use crate::{Error, Result};

const PROGRAM: &str = "qemu-system-x86_64";
const WHO: Contender = Contender::Qemu;
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);
const MIGRATION_ADDRESS: &str = "tcp:127.0.0.1:47910";
const NBD_HOST: &str = "127.0.0.1";
const NBD_PORT: &str = "47911";
const DISK_NODE: &str = "disk0";
const MIRROR: &str = "mirror0";
/// Effectively unlimited migration bandwidth. QEMU's default is 128 MiB/s.
const BANDWIDTH_BYTES: u64 = 8 << 30;
/// The machine of the migration benchmark.
pub(super) const MACHINE: &str = "q35";
/// The machine of the boot benchmark. The option ROMs stay on: without them its firmware copies
/// a bzImage byte by byte, which takes several times as long.
pub(super) const MICROVM: &str = "microvm,pcie=on,pit=off,pic=off,rtc=off,isa-serial=on";

/// The machine type for firmware boots, and the only one that resembles Drover's.
pub(super) const PC: &str = "pc";

/// The first line of `--version`.
pub(super) fn version() -> Result<String> {
    let text = run(Command::new(PROGRAM).arg("--version"))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Builds a QEMU command line. `serial` is the value for `-serial`.
pub(super) fn command(
    stage: &Stage,
    machine: &str,
    end: usize,
    vhost: bool,
    serial: &str,
) -> Command {
    let mut command = Command::new(PROGRAM);
    let vhost = if vhost { "on" } else { "off" };
    let vcpus = stage.guest.vcpus;
    let queues =
        if vcpus > 1 { format!(",mq=on,vectors={}", 2 * vcpus + 2) } else { String::new() };
    let (card, tap) = match stage.guest.has_e1000 {
        true => ("e1000".to_owned(), String::new()),
        false => (format!("virtio-net-pci{queues}"), format!(",vhost={vhost},queues={vcpus}")),
    };
    command
        .args(["-machine", machine, "-enable-kvm", "-cpu", "host", "-smp", &vcpus.to_string()])
        .args(["-m", &format!("{}M", stage.guest.memory_mib)])
        .args(["-nodefaults", "-no-user-config", "-display", "none"])
        .args(["-serial", serial])
        .args([
            "-netdev",
            &format!("tap,id=net0,ifname={},script=no,downscript=no{tap}", WHO.tap(end)),
        ])
        .args(["-device", &format!("{card},netdev=net0,romfile=,mac={}", WHO.mac())])
        .args(["-device", "virtio-rng-pci"]);
    match stage.guest.firmware {
        Some(firmware) => add_firmware(&mut command, firmware),
        None => {
            command.arg("-kernel").arg(&stage.kernel).arg("-initrd").arg(&stage.initramfs);
            command.args(["-append", &stage.command_line(WHO)]);
        }
    }
    if let Some(disk) = stage.guest.disk(WHO, end) {
        add_disk(&mut command, &disk, &stage.guest);
    }
    if machine == MACHINE && !stage.guest.is_sata {
        // The guest would load its driver for the chipset's AHCI controller.
        command.args(["-machine", "sata=off"]);
    }
    command
}

/// Adds the same firmware, framebuffer and boot ISO that Drover uses.
fn add_firmware(command: &mut Command, firmware: Firmware) {
    match firmware {
        Firmware::Bios => command.args(["-bios", BIOS]),
        Firmware::Uefi => {
            let code = format!("if=pflash,format=raw,unit=0,readonly=on,file={UEFI_CODE}");
            // Changes are thrown away.
            let variables =
                format!("if=pflash,format=raw,unit=1,snapshot=on,file={UEFI_VARIABLES}");
            command.args(["-drive", &code, "-drive", &variables])
        }
    };
    let medium = format!("if=none,id=medium,format=raw,readonly=on,file={}", WHO.medium());
    let device = "virtio-blk-pci,drive=medium,bootindex=0";
    command.args(["-device", "ramfb", "-drive", &medium, "-device", device]);
}

/// Adds a raw disk with the usual performance settings: io_uring and, except for AHCI, which cannot
/// use one, a dedicated I/O thread. The cache mode is `none` or `writeback`.
fn add_disk(command: &mut Command, disk: &Path, guest: &Guest) {
    let cache = json!({ "direct": guest.is_qemu_direct, "no-flush": false });
    let file = json!({
        "node-name": "file0", "driver": "host_device", "filename": disk, "aio": "io_uring",
        "cache": cache, "discard": "unmap",
    });
    let disk = json!({
        "node-name": DISK_NODE, "driver": "raw", "file": "file0", "cache": cache, "discard": "unmap",
    });
    let kind = if guest.is_sata { "ide-hd,bus=ide.0" } else { "virtio-blk-pci,iothread=io0" };
    let device = format!("{kind},drive={DISK_NODE},write-cache=on");
    command
        .args(["-object", "iothread,id=io0"])
        .args(["-blockdev", &file.to_string()])
        .args(["-blockdev", &disk.to_string()])
        .args(["-device", &device]);
}

/// A migratable guest running under QEMU.
pub(super) struct Qemu<'a> {
    stage: &'a Stage,
    vhost: bool,
    end: usize,
    process: ChildProcess,
    qmp: Qmp,
}

impl<'a> Qemu<'a> {
    /// Boots the guest.
    pub(super) fn boot(stage: &'a Stage, vhost: bool) -> Result<Self> {
        let (process, qmp) = start(stage, vhost, 0, false)?;
        Ok(Self { stage, vhost, end: 0, process, qmp })
    }
}

fn start(stage: &Stage, vhost: bool, end: usize, incoming: bool) -> Result<(ChildProcess, Qmp)> {
    let socket = stage.path(&format!("qemu{end}.qmp"));
    let serial = format!("file:{}", file(stage, end, "console").display());
    let mut command = command(stage, MACHINE, end, vhost, &serial);
    command.arg("-qmp").arg(format!("unix:{},server=on,wait=off", socket.display()));
    if incoming {
        command.args(["-incoming", "defer"]);
    }
    command.stdout(Stdio::null());
    let mut process = ChildProcess::start(command, &file(stage, end, "log"))?;
    let qmp = Qmp::connect(&socket, || process.still_runs())?;
    Ok((process, qmp))
}

/// Selects the same cipher and key exchange as Drover's for the next migration.
fn enable_tls(stage: &Stage, qmp: &mut Qmp, endpoint: &str) -> Result<()> {
    let (keys, key) = (stage.path("keys.psk"), format!("qemu:{}\n", "5a".repeat(32)));
    std::fs::write(&keys, key).map_err(Error::io("cannot write", &keys))?;
    let credentials = json!({
        "qom-type": "tls-creds-psk", "id": endpoint, "endpoint": endpoint, "dir": stage.dir,
        "priority": "NORMAL:-CIPHER-ALL:+AES-128-GCM:-GROUP-ALL:+GROUP-X25519",
    });
    qmp.execute("object-add", credentials)?;
    qmp.execute("migrate-set-parameters", json!({ "tls-creds": endpoint })).map(drop)
}

fn file(stage: &Stage, end: usize, kind: &str) -> PathBuf {
    stage.path(&format!("qemu{end}.{kind}"))
}

/// Migrates a local disk the way virtualization managers do. The destination exports an empty
/// volume over NBD, and the source mirrors to it before copying memory. Once the guest is paused,
/// ending the mirror job transfers the last writes.
impl Qemu<'_> {
    fn mirror_disk(&mut self, destination: &mut Qmp) -> Result<()> {
        let address = json!({ "type": "inet", "data": { "host": NBD_HOST, "port": NBD_PORT } });
        destination.execute("nbd-server-start", json!({ "addr": address }))?;
        let export = json!({
            "type": "nbd", "id": "export0", "node-name": DISK_NODE, "name": DISK_NODE,
            "writable": true,
        });
        destination.execute("block-export-add", export)?;
        // Send zeros as commands instead of data, so that the volume stays thin.
        let target = json!({
            "driver": "nbd", "node-name": MIRROR, "export": DISK_NODE, "discard": "unmap",
            "detect-zeroes": if self.stage.guest.is_qemu_zero_blind { "off" } else { "unmap" },
            "server": { "type": "inet", "host": NBD_HOST, "port": NBD_PORT },
        });
        self.qmp.execute("blockdev-add", target)?;
        let mirror = json!({
            "job-id": MIRROR, "device": DISK_NODE, "target": MIRROR, "sync": "full",
            "copy-mode": "background",
        });
        self.qmp.execute("blockdev-mirror", mirror)?;
        self.qmp.wait_event(MOVE_TIMEOUT, |event| match event["event"].as_str() {
            Some("BLOCK_JOB_READY") => Ok(Some(())),
            Some("BLOCK_JOB_COMPLETED" | "BLOCK_JOB_ERROR" | "BLOCK_JOB_CANCELLED") => {
                Err(Error::other(format!("QEMU's mirror: {event}")))
            }
            _ => Ok(None),
        })
    }

    /// Completes the mirror. The guest must be paused.
    fn finish_disk(&mut self, destination: &mut Qmp) -> Result<()> {
        // Cancelling a mirror job in the ready state leaves its target fully synchronized.
        self.qmp.execute("block-job-cancel", json!({ "device": MIRROR }))?;
        self.qmp.wait_event(MOVE_TIMEOUT, |event| match event["event"].as_str() {
            Some("BLOCK_JOB_COMPLETED") if event["data"]["error"].is_null() => Ok(Some(())),
            Some("BLOCK_JOB_COMPLETED" | "BLOCK_JOB_ERROR" | "BLOCK_JOB_CANCELLED") => {
                Err(Error::other(format!("QEMU's mirror: {event}")))
            }
            _ => Ok(None),
        })?;
        // The guest's device needs exclusive access to the volume.
        destination.execute("nbd-server-stop", Value::Null).map(|_| ())
    }

    fn wait_status(&mut self, wanted: &str) -> Result<()> {
        self.qmp.wait_event(MOVE_TIMEOUT, |event| match status(event) {
            Some(now) if now == wanted => Ok(Some(())),
            Some("failed" | "cancelled") => Err(Error::other(format!("QEMU's migration: {event}"))),
            _ => Ok(None),
        })
    }
}

impl Mover for Qemu<'_> {
    fn contender(&self) -> Contender {
        WHO
    }

    fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn migrate(&mut self) -> Result<Moved> {
        let end = 1 - self.end;
        let (process, mut qmp) = start(self.stage, self.vhost, end, true)?;
        if self.stage.guest.is_encrypted {
            enable_tls(self.stage, &mut self.qmp, "client")?;
            enable_tls(self.stage, &mut qmp, "server")?;
        }
        let begin = Instant::now();
        let has_disk = self.stage.guest.disk(WHO, end).is_some();
        if has_disk {
            self.mirror_disk(&mut qmp)?;
        }
        for side in [&mut self.qmp, &mut qmp] {
            let events = json!({"capabilities": [
                {"capability": "events", "state": true},
                {"capability": "pause-before-switchover", "state": has_disk},
            ]});
            side.execute("migrate-set-capabilities", events)?;
        }
        qmp.execute("migrate-incoming", json!({ "uri": MIGRATION_ADDRESS }))?;
        let mut limits = json!({ "downtime-limit": DOWNTIME.as_millis() as u64 });
        if has_disk {
            limits["max-bandwidth"] = BANDWIDTH_BYTES.into();
        }
        self.qmp.execute("migrate-set-parameters", limits)?;
        self.qmp.execute("migrate", json!({ "uri": MIGRATION_ADDRESS }))?;
        if has_disk {
            self.wait_status("pre-switchover")?;
            self.finish_disk(&mut qmp)?;
            self.qmp.execute("migrate-continue", json!({ "state": "pre-switchover" }))?;
        }
        self.wait_status("completed")?;
        qmp.wait_event(MOVE_TIMEOUT, |event| Ok((event["event"] == "RESUME").then_some(())))?;
        let wall_ms = begin.elapsed().as_secs_f64() * 1000.0;
        let info = self.qmp.execute("query-migrate", Value::Null)?;
        let number = |value: &Value| value.as_f64().unwrap_or(f64::NAN);
        let moved = Moved {
            wall_ms,
            total_ms: number(&info["total-time"]),
            pause_ms: number(&info["downtime"]),
            detail: format!(
                "{} passes, {:.1} MiB at {:.0} MB/s, setup {} ms",
                info["ram"]["dirty-sync-count"],
                number(&info["ram"]["transferred"]) / f64::from(1 << 20),
                number(&info["ram"]["mbps"]) / 8.0,
                info["setup-time"]
            ),
        };
        // The source may exit before it responds.
        let _ = self.qmp.execute("quit", Value::Null);
        let mut old = std::mem::replace(&mut self.process, process);
        old.wait_end()?;
        (self.qmp, self.end) = (qmp, end);
        Ok(moved)
    }

    fn pause(&mut self) -> Result<()> {
        self.qmp.execute("stop", Value::Null).map(|_| ())
    }

    fn resume(&mut self) -> Result<()> {
        self.qmp.execute("cont", Value::Null).map(|_| ())
    }
}

/// The status in a MIGRATION event.
fn status(event: &Value) -> Option<&str> {
    (event["event"] == "MIGRATION").then(|| event["data"]["status"].as_str())?
}
