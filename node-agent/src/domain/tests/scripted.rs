//! A mock VMM. It serves the API and writes the same files as the real one; the kernel command line
//! scripts the behaviour of its guest.

use std::path::{Path, PathBuf};
use std::process::exit;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedMigration};
use drover_proto::v1::{ConsoleInput, ConsoleOutput, ScreenInput, ScreenOutput};
use drover_proto::vmm::v1::vmm_service_server::{VmmService, VmmServiceServer};
use drover_proto::vmm::v1::*;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::lease::{self, Lease};
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream, WatchStream};
use tonic::{Request, Response, Status, Streaming};

use super::snapshots::Copier;

/// The VMM's command line comes in this variable.
pub(super) const ENV: &str = "DROVER_TEST_SCRIPTED_VMM";

const FROZEN: &str = r#"{"execute":"guest-fsfreeze-status"}"#;
const FREEZE: &str = r#"{"execute":"guest-fsfreeze-freeze"}"#;
const THAW: &str = r#"{"execute":"guest-fsfreeze-thaw"}"#;

/// How many filesystems the guest has.
const FILESYSTEMS: u32 = 2;
/// Disk sizes after and before a resize.
const GROWN_BYTES: u64 = 64 << 20;
const BYTES: u64 = 1 << 20;

const NAME: &str = r#"{"execute":"guest-get-host-name"}"#;
const SYSTEM: &str = r#"{"execute":"guest-get-osinfo"}"#;
const INTERFACES: &str = r#"{"execute":"guest-network-get-interfaces"}"#;
const INTERFACES_SAID: &str = r#"[{"name":"eth0","hardware-address":"52:54:00:00:00:01",
    "statistics":{},"ip-addresses":[{"ip-address":"10.78.0.11","prefix":24,
    "ip-address-type":"ipv4"}]},{"name":"tun0"}]"#;
const PARTITIONS: &str = r#"{"partitiontable":{"partitions":[
    {"node":"/dev/vda1","start":2048,"size":1,"type":"0FC63DAF"}]}}"#;
/// "secret" in base64.
const PASSWORD: &str = "c2VjcmV0";

/// Does nothing, unless it was started as a VMM.
#[test]
fn vmm() {
    let Ok(arguments) = std::env::var(ENV) else { return };
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let value = |flag| {
        let at = arguments.iter().position(|a| *a == flag).unwrap();
        PathBuf::from(arguments[at + 1])
    };
    let config = DomainConfig::load(&value("--config")).unwrap();
    let is_old = config.command_line == "old";
    if is_old && arguments.contains(&"--lease") {
        eprintln!("error: unexpected argument '--lease' found");
        exit(2);
    }
    let lease = std::env::var_os(lease::VARIABLE).filter(|_| !is_old);
    let _mapped = lease.map(|path| Lease::open(path.as_ref()).unwrap());
    let incoming = arguments.contains(&"--incoming");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(serve(config, value("--socket"), value("--state-dir"), incoming));
}

#[derive(Clone)]
struct Vmm {
    dir: PathBuf,
    /// The scripted guest behaviour.
    how: String,
    status: watch::Sender<VmmStatus>,
    known_epoch: Arc<Mutex<u64>>,
    frozen: Arc<Mutex<bool>>,
    /// Programs run in the guest, indexed by mock pid.
    programs: Arc<Mutex<Vec<String>>>,
    copier: Arc<Copier>,
}

fn end(dir: &Path, reason: &str, detail: &str) -> ! {
    let text = format!("{{\"reason\":\"{reason}\",\"detail\":\"{detail}\"}}");
    std::fs::write(dir.join("exit.json"), text).unwrap();
    exit(0)
}

async fn serve(config: DomainConfig, socket: PathBuf, dir: PathBuf, incoming: bool) {
    let state = if incoming { VmmState::Incoming } else { VmmState::Running };
    let disks = config.disks.iter().map(|disk| DiskStatus {
        serial: disk.serial.clone(),
        slot: disk.slot.map_or(0, u32::from),
        detaching: false,
    });
    let status = VmmStatus {
        domain_uid: config.uid.clone(),
        epoch: config.epoch,
        state: state.into(),
        pid: std::process::id(),
        disks: disks.collect(),
        clock_offset_seconds: config.clock_offset_seconds,
        can_copy_disks: config.command_line == "agent-copies",
        seals_migrations: config.command_line != "no-encryption",
        ..VmmStatus::default()
    };
    let vmm = Vmm {
        dir: dir.clone(),
        how: config.command_line.clone(),
        status: watch::Sender::new(status),
        known_epoch: Arc::new(Mutex::new(config.epoch)),
        frozen: Arc::new(Mutex::new(config.command_line == "agent-frozen")),
        programs: Arc::default(),
        copier: Arc::default(),
    };
    if vmm.status.borrow().can_copy_disks {
        vmm.copier.listen(&socket.with_file_name("vmm.sockets"));
    }
    if let Some(memory) = &config.restore {
        eprintln!("goes on from {}", memory.display());
    }
    let drives: Vec<_> = config.disks.iter().filter_map(|disk| disk.cd_drive).collect();
    eprintln!("boots {:?} {drives:?} {:?}", config.boot_order, config.clock_offset_seconds);
    match config.command_line.as_str() {
        "no-state" if config.restore.is_some() => {
            let memory = config.restore.unwrap();
            end(&dir, "error", &format!("restore: {}: is damaged", memory.display()))
        }
        "no-kernel" => end(&dir, "error", "boot.kernel: is no kernel"),
        "no-boot" => {
            let disk = config.boot_disk.unwrap().path;
            end(&dir, "error", &format!("boot_disk: {}: has no partitions", disk.display()))
        }
        "abort" => {
            eprintln!("last line of stderr");
            exit(3);
        }
        _ => {}
    }
    let listener = tokio::net::UnixListener::bind(socket).unwrap();
    let guest = vmm.clone();
    tokio::spawn(async move { guest.behave(&config.command_line).await });
    tonic::transport::Server::builder()
        .add_service(VmmServiceServer::new(vmm))
        .serve_with_incoming(UnixListenerStream::new(listener))
        .await
        .unwrap();
}

impl Vmm {
    /// Simulates the guest, starting once the agent watches the VMM's status.
    async fn behave(&self, how: &str) {
        while self.status.receiver_count() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let once = self.dir.with_file_name("crashed-once");
        match how {
            "crash" => end(&self.dir, "crash", "Kernel panic - not syncing"),
            "crash-once" if !once.exists() => {
                std::fs::write(once, "").unwrap();
                end(&self.dir, "crash", "Kernel panic - not syncing")
            }
            "sets-clock-and-crashes" if !once.exists() => {
                std::fs::write(once, "").unwrap();
                let record = r#"{"reason":"crash","detail":"","clock_offset_seconds":-90}"#;
                std::fs::write(self.dir.join("exit.json"), record).unwrap();
                exit(0)
            }
            "poweroff" => end(&self.dir, "shutdown", ""),
            _ => {}
        }
    }

    /// Simulates the guest agent's fsfreeze commands. A hung or dead agent recovers when the file
    /// `wakes` exists.
    fn fsfreeze(&self, command: &str) -> Result<String, Status> {
        let silent = || Status::deadline_exceeded("no agent in the guest answered within 3s");
        let gone = || Status::unavailable("the guest's agent does not run");
        let mut frozen = self.frozen.lock().unwrap();
        let wakes = self.dir.join("wakes").exists();
        match self.how.as_str() {
            "agent-hangs" if !wakes => return Err(silent()),
            "agent-hangs-later" if *frozen && !wakes => return Err(silent()),
            "agent-dies" if *frozen && !wakes => return Err(gone()),
            _ => {}
        }
        if command == FROZEN {
            return Ok(if *frozen { r#""frozen""# } else { r#""thawed""# }.into());
        }
        let count = if *frozen == (command == THAW) { FILESYSTEMS } else { 0 };
        *frozen = command == FREEZE;
        match self.how.as_str() {
            // The freeze takes effect although the call times out.
            "agent-slow" | "agent-hangs-later" if *frozen => Err(silent()),
            _ => Ok(count.to_string()),
        }
    }

    /// Simulates the guest agent after disk `root` was resized, with ext4 on its last partition.
    fn grow(&self, command: &str) -> Result<String, Status> {
        let command: serde_json::Value = serde_json::from_str(command).unwrap();
        let mut programs = self.programs.lock().unwrap();
        match command["execute"].as_str().unwrap() {
            "guest-get-fsinfo" => {
                let has_grown = programs.iter().any(|line| line == "resize2fs /dev/vda1");
                let bytes = if has_grown { GROWN_BYTES } else { BYTES };
                Ok(format!(
                    r#"[{{"name":"vda1","type":"ext4","mountpoint":"/","total-bytes":{bytes},
                       "disk":[{{"serial":"root","dev":"/dev/vda1"}}]}}]"#
                ))
            }
            "guest-exec" => {
                let words = command["arguments"]["arg"].as_array().unwrap();
                let words: Vec<_> = words.iter().map(|word| word.as_str().unwrap()).collect();
                eprintln!("guest runs {}", words.join(" "));
                programs.push(words.join(" "));
                Ok(format!(r#"{{"pid":{}}}"#, programs.len() - 1))
            }
            "guest-exec-status" => {
                use base64::Engine;
                let pid = command["arguments"]["pid"].as_u64().unwrap() as usize;
                let (code, says) = match programs[pid].split(' ').next().unwrap() {
                    "growpart" if self.how == "no-growpart" => (127, String::new()),
                    "blockdev" => (0, GROWN_BYTES.to_string()),
                    "sfdisk" => (0, PARTITIONS.to_owned()),
                    _ => (0, String::new()),
                };
                let says = base64::engine::general_purpose::STANDARD.encode(says);
                Ok(format!(r#"{{"exited":true,"exitcode":{code},"out-data":"{says}"}}"#))
            }
            other => panic!("{other}"),
        }
    }

    fn change(&self, change: impl FnOnce(&mut VmmStatus)) -> Response<VmmStatus> {
        self.status.send_modify(|status| {
            change(status);
            status.sequence += 1;
        });
        Response::new(self.status.borrow().clone())
    }

    fn set_migration(
        &self,
        id: String,
        role: MigrationRole,
        progress: MigrationProgress,
    ) -> Response<VmmStatus> {
        self.change(|status| {
            status.migration = Some(ObservedMigration {
                id,
                role: role.into(),
                progress: progress.into(),
                ..ObservedMigration::default()
            });
        })
    }
}

fn serial(disk: Option<Disk>) -> String {
    match disk.unwrap().which.unwrap() {
        disk::Which::Serial(serial) => serial,
        disk::Which::Index(index) => panic!("index {index}"),
    }
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl VmmService for Vmm {
    type WatchStatusStream =
        std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<VmmStatus, Status>> + Send>>;
    type CopyDisksStream = ReceiverStream<Result<DiskCopyProgress, Status>>;
    type AttachConsoleStream = ReceiverStream<Result<ConsoleOutput, Status>>;
    type AttachScreenStream = ReceiverStream<Result<ScreenOutput, Status>>;

    async fn get_status(&self, _: Request<GetStatusRequest>) -> Answer<VmmStatus> {
        // Uptime advances only when polled.
        Ok(self.change(|status| status.uptime_ms += 1000))
    }

    async fn watch_status(&self, _: Request<GetStatusRequest>) -> Answer<Self::WatchStatusStream> {
        let stream = WatchStream::new(self.status.subscribe()).map(Ok);
        Ok(Response::new(Box::pin(stream)))
    }

    async fn save(&self, request: Request<SaveRequest>) -> Answer<VmmStatus> {
        let path = request.into_inner().path;
        eprintln!("Save {path}");
        if self.how == "save-fails" {
            return Err(Status::resource_exhausted(format!("{path}: the state does not fit")));
        }
        self.change(|status| status.set_state(VmmState::Paused));
        if self.how == "save-slowly" {
            while !self.dir.join("saved").exists() {
                if self.status.borrow().state() == VmmState::Running {
                    return Err(Status::cancelled("the save was cancelled"));
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        end(&self.dir, "saved", "the guest is saved: 9 bytes in /dev/vg/memory")
    }

    async fn copy_disks(&self, _: Request<CopyDisksRequest>) -> Answer<Self::CopyDisksStream> {
        Ok(Response::new(self.copier.start(self.dir.clone())))
    }

    async fn finish_disk_copy(&self, _: Request<FinishDiskCopyRequest>) -> Answer<VmmStatus> {
        self.copier.finish();
        Ok(self.change(|_| {}))
    }

    async fn pause(&self, _: Request<PauseRequest>) -> Answer<VmmStatus> {
        eprintln!("Pause");
        Ok(self.change(|status| status.set_state(VmmState::Paused)))
    }

    async fn resume(&self, _: Request<ResumeRequest>) -> Answer<VmmStatus> {
        eprintln!("Resume");
        Ok(self.change(|status| status.set_state(VmmState::Running)))
    }

    async fn power_button(&self, _: Request<PowerButtonRequest>) -> Answer<VmmStatus> {
        eprintln!("PowerButton");
        end(&self.dir, "shutdown", "")
    }

    async fn reset(&self, _: Request<ResetRequest>) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn set_disk_limits(&self, request: Request<SetDiskLimitsRequest>) -> Answer<VmmStatus> {
        let SetDiskLimitsRequest { disk, limits } = request.into_inner();
        eprintln!("SetDiskLimits {} {}", serial(disk), limits.unwrap().iops);
        Ok(self.change(|_| {}))
    }

    async fn grow_disk(&self, request: Request<GrowDiskRequest>) -> Answer<GrowDiskResponse> {
        eprintln!("GrowDisk {}", serial(request.into_inner().disk));
        let (bytes_before, bytes) = match self.how.as_str() {
            "grows" | "no-growpart" => (BYTES, GROWN_BYTES),
            how if how.starts_with("windows") => (BYTES, GROWN_BYTES),
            _ => (BYTES, BYTES),
        };
        Ok(Response::new(GrowDiskResponse { bytes_before, bytes }))
    }

    async fn set_on_reboot(&self, request: Request<SetOnRebootRequest>) -> Answer<VmmStatus> {
        let end_then = request.into_inner().end;
        eprintln!("SetOnReboot {end_then}");
        if self.how == "old-vmm" {
            return Err(Status::unimplemented(""));
        }
        if end_then && self.how == "reboots" {
            end(&self.dir, "reboot", "");
        }
        Ok(self.change(|_| {}))
    }

    async fn attach_disk(&self, request: Request<AttachDiskRequest>) -> Answer<VmmStatus> {
        let AttachDiskRequest { serial, slot, bus, guest_serial, .. } = request.into_inner();
        match bus {
            0 => eprintln!("AttachDisk {serial} {slot}"),
            _ => eprintln!("AttachDisk {serial} {slot} on bus {bus} as {guest_serial}"),
        }
        let disk = DiskStatus { serial, slot, detaching: false };
        Ok(self.change(|status| {
            status.disks.retain(|there| there.serial != disk.serial);
            status.disks.push(disk);
        }))
    }

    async fn detach_disk(&self, request: Request<DetachDiskRequest>) -> Answer<VmmStatus> {
        let serial = request.into_inner().serial;
        eprintln!("DetachDisk {serial}");
        if self.how == "disks-mounted" {
            return Err(Status::failed_precondition("it is mounted"));
        }
        if self.how == "keeps-disks" {
            self.change(|status| {
                let asked = |disk: &&mut DiskStatus| disk.serial == serial;
                status.disks.iter_mut().filter(asked).for_each(|disk| disk.detaching = true);
            });
            return Err(Status::deadline_exceeded("the guest has not released it"));
        }
        Ok(self.change(|status| status.disks.retain(|disk| disk.serial != serial)))
    }

    async fn remove_interface(
        &self,
        _: Request<drover_proto::vmm::v1::RemoveInterfaceRequest>,
    ) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn set_cpu_cap(&self, _: Request<SetCpuCapRequest>) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn set_cpu_credits(
        &self,
        _: Request<drover_proto::vmm::v1::SetCpuCreditsRequest>,
    ) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn hand_off(&self, _: Request<HandOffRequest>) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn set_generation(&self, _: Request<SetGenerationRequest>) -> Answer<VmmStatus> {
        Err(Status::unimplemented(""))
    }

    async fn guest_agent_call(
        &self,
        request: Request<GuestAgentCallRequest>,
    ) -> Answer<GuestAgentCallResponse> {
        let GuestAgentCallRequest { command, timeout } = request.into_inner();
        eprintln!("guest's agent: {command}");
        if self.status.borrow().state() != VmmState::Running {
            return Err(Status::failed_precondition("the VMM does not run the guest"));
        }
        if self.how.starts_with("windows") {
            let result = super::windows::guest_agent(&self.how, &command)?;
            return Ok(Response::new(GuestAgentCallResponse { result }));
        }
        let can_freeze = self.how.starts_with("agent") && self.how != "agent-old";
        if can_freeze && command.contains("fsfreeze") {
            return self
                .fsfreeze(&command)
                .map(|result| Response::new(GuestAgentCallResponse { result }));
        }
        if ["grows", "no-growpart"].contains(&self.how.as_str()) && !command.contains("fsfreeze") {
            return self
                .grow(&command)
                .map(|result| Response::new(GuestAgentCallResponse { result }));
        }
        let result = match (self.how.as_str(), command.as_str()) {
            ("agent", NAME) => r#"{"host-name":"web\u0007-1"}"#,
            ("agent", SYSTEM) => {
                return Err(Status::failed_precondition("the guest's agent refused: not found"));
            }
            ("agent", INTERFACES) => INTERFACES_SAID,
            ("agent-old", _) => {
                return Err(Status::failed_precondition("the guest's agent refused: not found"));
            }
            ("agent", set) if set.contains(PASSWORD) => "{}",
            ("agent-slow" | "agent-hangs", set) if set.contains(PASSWORD) => {
                // The slow guest needs 20 s.
                if self.how == "agent-hangs" || timeout.unwrap_or_default().seconds < 20 {
                    return Err(Status::deadline_exceeded("the guest's agent is silent"));
                }
                "{}"
            }
            _ => return Err(Status::unavailable("the guest's agent does not run")),
        };
        Ok(Response::new(GuestAgentCallResponse { result: result.into() }))
    }

    async fn quit(&self, _: Request<QuitRequest>) -> Answer<QuitResponse> {
        end(&self.dir, "killed", "told to quit")
    }

    async fn attach_console(
        &self,
        _: Request<Streaming<ConsoleInput>>,
    ) -> Answer<Self::AttachConsoleStream> {
        Err(Status::unimplemented(""))
    }

    async fn attach_screen(
        &self,
        _: Request<Streaming<ScreenInput>>,
    ) -> Answer<Self::AttachScreenStream> {
        Err(Status::unimplemented(""))
    }

    async fn prepare_incoming(
        &self,
        request: Request<PrepareIncomingRequest>,
    ) -> Answer<PrepareIncomingResponse> {
        let id = request.into_inner().migration_id;
        let listen_address = "127.0.0.1:4242".to_owned();
        self.set_migration(id.clone(), MigrationRole::Destination, MigrationProgress::Listening);
        self.change(|status| {
            status.migration.as_mut().unwrap().listen_address.clone_from(&listen_address);
        });
        let vmm = self.clone();
        tokio::spawn(async move {
            while !vmm.dir.join("ready").exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            vmm.set_migration(id, MigrationRole::Destination, MigrationProgress::Ready);
        });
        Ok(Response::new(PrepareIncomingResponse { listen_address }))
    }

    async fn start_migration(&self, request: Request<StartMigrationRequest>) -> Answer<VmmStatus> {
        let request = request.into_inner();
        let id = request.migration_id;
        eprintln!("StartMigration {id}");
        eprintln!("allow_unencrypted={}", request.allow_unencrypted);
        match request.address.as_str() {
            "copy" => Ok(self.set_migration(id, MigrationRole::Source, MigrationProgress::Copying)),
            "hand-over" => {
                let text =
                    format!("{{\"migration_id\":\"{id}\",\"to_epoch\":{}}}", request.to_epoch);
                std::fs::write(self.dir.join("handover.json"), text).unwrap();
                *self.known_epoch.lock().unwrap() = request.to_epoch;
                self.set_migration(id, MigrationRole::Source, MigrationProgress::HandedOver);
                Ok(self.change(|status| status.set_state(VmmState::HandedOver)))
            }
            _ => Err(Status::invalid_argument("address: refused")),
        }
    }

    async fn pace_migration(
        &self,
        _: Request<drover_proto::vmm::v1::PaceMigrationRequest>,
    ) -> Answer<drover_proto::vmm::v1::PaceMigrationResponse> {
        Err(Status::unimplemented("its status does not offer pacing"))
    }

    async fn set_allocation(
        &self,
        _: Request<drover_proto::vmm::v1::SetAllocationRequest>,
    ) -> Answer<VmmStatus> {
        Err(Status::unimplemented("the tests use directory pools"))
    }

    async fn cancel_migration(
        &self,
        request: Request<CancelMigrationRequest>,
    ) -> Answer<VmmStatus> {
        let id = request.into_inner().migration_id;
        if id.is_empty() {
            return Ok(self.change(|status| status.set_state(VmmState::Running)));
        }
        Ok(self.set_migration(id, MigrationRole::Source, MigrationProgress::Failed))
    }

    async fn take_over(&self, request: Request<TakeOverRequest>) -> Answer<VmmStatus> {
        let epoch = request.into_inner().epoch;
        if epoch <= *self.known_epoch.lock().unwrap() {
            return Err(Status::failed_precondition("epoch: is not greater"));
        }
        let _ = std::fs::remove_file(self.dir.join("handover.json"));
        Ok(self.change(|status| {
            status.epoch = epoch;
            status.set_state(VmmState::Running);
        }))
    }
}
