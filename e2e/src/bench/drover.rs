//! Drover's side: `drover-vmm` processes, driven through their sockets as the agent does.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use drover_proto::v1::MigrationLimits;
use drover_proto::vmm::v1::{
    GetStatusRequest, HandOffRequest, PauseRequest, ResumeRequest, VmmStatus,
};
use drover_vmm_api::sockets;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::migration::{DOWNTIME, Moved, Mover};
use super::stage::{BIOS, Contender, Firmware, Stage, UEFI_CODE, UEFI_VARIABLES};
use crate::child::ChildProcess;
use crate::vmm::{CALL_TIMEOUT, VMM_USER, Vmm, connect, refused, runtime, within};
use crate::{Error, Result};

impl Vmm {
    /// Starts a VMM that boots its guest or, with `incoming`, waits for a migration.
    pub(super) async fn start(
        stage: &Stage,
        contender: Contender,
        end: usize,
        epoch: u64,
        incoming: bool,
    ) -> Result<Self> {
        let path = |kind: &str| file(stage, contender, end, kind);
        let (config, socket, state_dir) = (path("json"), path("sock"), path("state"));
        write_config(stage, contender, end, epoch, incoming, &config)?;
        // Remove the previous process's files.
        let _ = std::fs::remove_dir_all(&state_dir);
        let _ = std::fs::remove_file(&socket);
        let _ = std::fs::remove_file(path("receiver"));
        std::fs::create_dir_all(&state_dir).map_err(Error::io("cannot create", &state_dir))?;
        let mut command = command(stage, contender, end);
        if incoming {
            command.arg("--incoming");
        }
        Self::connect(ChildProcess::start(command, &path("log"))?, &socket).await
    }
}

fn file(stage: &Stage, contender: Contender, end: usize, kind: &str) -> PathBuf {
    stage.path(&format!("{}{end}.{kind}", contender.name()))
}

fn command(stage: &Stage, contender: Contender, end: usize) -> Command {
    let path = |kind: &str| file(stage, contender, end, kind);
    let mut command = Command::new(&stage.vmm);
    command.arg("run").arg("--config").arg(path("json")).arg("--state-dir").arg(path("state"));
    command.arg("--socket").arg(path("sock"));
    if contender == Contender::Upgraded {
        command.arg("--socket-receiver").arg(path("receiver"));
    }
    if stage.is_jailed {
        // The VMM keeps the host's network namespace, which the migration uses.
        command.args(["--jail-user", VMM_USER]);
    }
    command.stdout(Stdio::null());
    command
}

fn write_config(
    stage: &Stage,
    contender: Contender,
    end: usize,
    epoch: u64,
    incoming: bool,
    path: &PathBuf,
) -> Result<()> {
    let mut config = json!({
        "uid": "b0000000-0000-4000-8000-000000000001",
        "name": "domains/bench",
        "epoch": epoch,
        "vcpus": stage.guest.vcpus,
        "machine_version": drover_types::MachineVersion::LATEST.number(),
        "vhost_net": true,
        "memory_bytes": stage.guest.memory_mib << 20,
        "interfaces": [{ "mac": contender.mac(), "tap": contender.tap(end), "addresses": [contender.address()] }],
    });
    if stage.guest.has_e1000 {
        config["interfaces"][0]["model"] = "e1000".into();
    }
    let boot = match stage.guest.firmware {
        None => json!({
            "kernel": stage.kernel,
            "initramfs": stage.initramfs,
            "command_line": stage.command_line(contender),
            "xen": stage.has_xen(contender),
        }),
        Some(firmware) => {
            let uefi = json!({ "code": UEFI_CODE, "variables": UEFI_VARIABLES });
            let firmware = match firmware {
                Firmware::Bios => json!({ "bios": { "image": BIOS } }),
                Firmware::Uefi => json!({ "uefi": uefi }),
            };
            let medium = json!({ "path": contender.medium(), "read_only": true });
            json!({ "firmware": firmware, "disks": [medium] })
        }
    };
    if let (Some(config), Value::Object(mut boot)) = (config.as_object_mut(), boot) {
        config.append(&mut boot);
    }
    if let Some(disk) = stage.guest.disk(contender, end) {
        // A migration's destination gets a new, zeroed volume.
        config["disks"] =
            json!([{ "path": disk, "zeroed": incoming, "direct": stage.guest.is_direct }]);
        if stage.guest.is_sata {
            config["disks"][0]["bus"] = "sata".into();
        }
    }
    std::fs::write(path, config.to_string()).map_err(Error::io("cannot write", path))
}

/// A migratable guest running under Drover.
pub(super) struct Drover<'a> {
    stage: &'a Stage,
    contender: Contender,
    runtime: Runtime,
    end: usize,
    epoch: u64,
    vmm: Vmm,
}

impl<'a> Drover<'a> {
    /// Boots the guest.
    pub(super) fn boot(stage: &'a Stage, contender: Contender) -> Result<Self> {
        let runtime = runtime()?;
        let vmm = runtime.block_on(async {
            let mut vmm = Vmm::start(stage, contender, 0, 1, false).await?;
            // Report a VMM that exits at startup now, instead of timing out on its guest.
            vmm.wait_running().await?;
            Ok::<_, Error>(vmm)
        })?;
        Ok(Self { stage, contender, runtime, end: 0, epoch: 1, vmm })
    }

    /// Hands the guest to a new VMM process, and returns the downtime in milliseconds.
    pub(super) fn upgrade(&mut self) -> Result<f64> {
        let (stage, contender, end, id) = (self.stage, self.contender, self.end, "upgrade");
        let path = |kind: &str| file(stage, contender, end, kind);
        write_config(stage, contender, end, self.epoch, false, &path("json"))?;
        let receiver = path("receiver");
        let (old, new) = UnixStream::pair().map_err(Error::io("no socket for", &receiver))?;
        sockets::pass(&receiver, id, &[old.as_fd()]).map_err(Error::io("cannot use", &receiver))?;
        drop(old);
        let mut command = command(stage, contender, end);
        command.arg("--successor=1");
        let successor =
            ChildProcess::with_input(command, OwnedFd::from(new).into(), &path("next.log"))?;
        let call = self.vmm.client.hand_off(HandOffRequest { id: id.to_owned() });
        // The VMM responds only if it keeps the guest.
        match self.runtime.block_on(within("HandOff", CALL_TIMEOUT, call))? {
            Err(status) if status.code() == tonic::Code::Aborted => return Err(refused(status)),
            _ => std::mem::replace(&mut self.vmm.process, successor).wait_end()?,
        }
        let status = async {
            self.vmm.client = connect(&path("sock")).await?;
            self.vmm.client.get_status(GetStatusRequest {}).await.map_err(refused)
        };
        let status = self.runtime.block_on(within("the new VMM", CALL_TIMEOUT, status))??;
        Ok(status.get_ref().handoff_pause_us as f64 / 1000.0)
    }
}

impl Mover for Drover<'_> {
    fn contender(&self) -> Contender {
        self.contender
    }

    fn pid(&self) -> u32 {
        self.vmm.process.pid()
    }

    fn migrate(&mut self) -> Result<Moved> {
        let (end, epoch) = (1 - self.end, self.epoch + 1);
        let (new, moved) = self.runtime.block_on(migrate(
            self.stage,
            self.contender,
            &mut self.vmm,
            end,
            epoch,
        ))?;
        let mut old = std::mem::replace(&mut self.vmm, new);
        self.runtime.block_on(old.quit())?;
        (self.end, self.epoch) = (end, epoch);
        Ok(moved)
    }

    fn pause(&mut self) -> Result<()> {
        let call = self.vmm.client.pause(PauseRequest {});
        self.runtime.block_on(call).map(|_| ()).map_err(refused)
    }

    fn resume(&mut self) -> Result<()> {
        let call = self.vmm.client.resume(ResumeRequest {});
        self.runtime.block_on(call).map(|_| ()).map_err(refused)
    }
}

async fn migrate(
    stage: &Stage,
    contender: Contender,
    from: &mut Vmm,
    end: usize,
    epoch: u64,
) -> Result<(Vmm, Moved)> {
    let prefix = if stage.guest.is_encrypted { drover_types::SEALED_TOKEN } else { "" };
    let token = format!("{prefix}bench-{}-{epoch}", std::process::id());
    let mut to = Vmm::start(stage, contender, end, epoch, true).await?;
    let begin = Instant::now();
    let downtime = Some(prost_types::Duration { seconds: 0, nanos: DOWNTIME.as_nanos() as i32 });
    let limits = MigrationLimits { downtime, ..Default::default() };
    let status = from.migrate(&mut to, epoch, token, Some(limits)).await?;
    let wall_ms = begin.elapsed().as_secs_f64() * 1000.0;
    Ok((to, moved(&status, wall_ms)?))
}

fn moved(status: &VmmStatus, wall_ms: f64) -> Result<Moved> {
    let report = status
        .migration
        .as_ref()
        .and_then(|m| m.report.as_ref())
        .ok_or_else(|| Error::other("drover-vmm's status has no report"))?;
    let ms = |us: u64| us as f64 / 1000.0;
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let disk = if report.disk_bytes_total == 0 {
        String::new()
    } else {
        format!("; disk {} passes, {:.1} MiB", report.disk_rounds, mib(report.disk_bytes_sent))
    };
    Ok(Moved {
        wall_ms,
        total_ms: ms(report.total_us),
        pause_ms: ms(report.pause_us),
        detail: format!(
            "{} passes, {:.1} MiB at {:.0} MB/s; stop {:.1} memory {:.1} state {:.1} commit {:.1} ms{disk}",
            report.rounds,
            mib(report.bytes_sent),
            report.rate_bytes_per_second as f64 / 1e6,
            ms(report.pause_stop_us),
            ms(report.pause_memory_us),
            ms(report.pause_state_us),
            ms(report.pause_commit_us),
        ),
    })
}
