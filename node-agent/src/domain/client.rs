//! Client for the VMM's API on its Unix socket. Every call has a deadline.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_identity::{ConnectionGuard, scoped};
use drover_proto::v1::DiskLimits;
use drover_proto::vmm::v1 as pb;
use drover_proto::vmm::v1::vmm_service_client::VmmServiceClient;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::desired::Disk;
use crate::error::Error;

/// Timeout of an ordinary call.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of one Save call. A longer save continues, and the call is repeated.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Longer than all of the VMM's own deadlines during a handoff.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(70);
/// Wait for the guest to release a disk in one call; the request is repeated later.
const DETACH_WAIT: Duration = Duration::from_secs(1);
/// Timeout for connecting to the socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one VMM.
#[derive(Debug, Clone)]
pub(crate) struct VmmClient {
    inner: VmmServiceClient<Channel>,
}

/// Connects to a VMM's socket.
pub(crate) async fn connect(socket: &Path) -> Result<VmmClient, Error> {
    Ok(VmmClient { inner: VmmServiceClient::new(channel(socket, endpoint()).await?) })
}

/// A channel to a VMM's socket.
async fn channel(socket: &Path, endpoint: Endpoint) -> Result<Channel, Error> {
    let path: PathBuf = socket.to_owned();
    let connector = tower::service_fn(move |_: tonic::transport::Uri| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    endpoint.connect_with_connector(connector).await.map_err(|err| Error::Process {
        action: "connect to its socket",
        source: std::io::Error::other(err),
    })
}

/// A connection for one console or screen. The guard closes it.
pub(crate) async fn console_channel(socket: &Path) -> Result<(Channel, ConnectionGuard), Error> {
    let (endpoint, guard) = scoped(endpoint());
    Ok((channel(socket, endpoint).await?, guard))
}

/// The host name is a placeholder; the connector uses the socket path.
fn endpoint() -> Endpoint {
    Endpoint::from_static("http://vmm").connect_timeout(CONNECT_TIMEOUT)
}

impl VmmClient {
    pub(crate) async fn status(&mut self) -> Result<pb::VmmStatus, Error> {
        call("GetStatus", self.inner.get_status(pb::GetStatusRequest {})).await
    }

    /// Streams the current status and every later change.
    pub(crate) async fn watch(&mut self) -> Result<tonic::Streaming<pb::VmmStatus>, Error> {
        call("WatchStatus", self.inner.watch_status(pb::GetStatusRequest {})).await
    }

    pub(crate) async fn pause(&mut self) -> Result<pb::VmmStatus, Error> {
        call("Pause", self.inner.pause(pb::PauseRequest {})).await
    }

    pub(crate) async fn resume(&mut self) -> Result<pb::VmmStatus, Error> {
        call("Resume", self.inner.resume(pb::ResumeRequest {})).await
    }

    pub(crate) async fn set_disk_limits(
        &mut self,
        serial: &str,
        limits: DiskLimits,
    ) -> Result<(), Error> {
        let limits = Some(disk_limits(limits));
        let request = pb::SetDiskLimitsRequest { disk: disk(serial), limits };
        call("SetDiskLimits", self.inner.set_disk_limits(request)).await.map(drop)
    }

    /// Notifies the VMM and the guest that a volume has grown. Returns the old and new size.
    pub(crate) async fn grow_disk(&mut self, serial: &str) -> Result<(u64, u64), Error> {
        let request = pb::GrowDiskRequest { disk: disk(serial) };
        let grown = call("GrowDisk", self.inner.grow_disk(request)).await?;
        Ok((grown.bytes_before, grown.bytes))
    }

    /// Configures whether the VMM exits when its guest reboots.
    pub(crate) async fn set_on_reboot(&mut self, end: bool) -> Result<pb::VmmStatus, Error> {
        call("SetOnReboot", self.inner.set_on_reboot(pb::SetOnRebootRequest { end })).await
    }

    pub(crate) async fn set_cpu_cap(&mut self, percent: u32) -> Result<pb::VmmStatus, Error> {
        call("SetCpuCap", self.inner.set_cpu_cap(pb::SetCpuCapRequest { percent })).await
    }

    pub(crate) async fn set_cpu_credits(
        &mut self,
        request: pb::SetCpuCreditsRequest,
    ) -> Result<pb::VmmStatus, Error> {
        call("SetCpuCredits", self.inner.set_cpu_credits(request)).await
    }

    pub(crate) async fn remove_interface(&mut self, index: u32) -> Result<pb::VmmStatus, Error> {
        let request = pb::RemoveInterfaceRequest { index };
        call("RemoveInterface", self.inner.remove_interface(request)).await
    }

    /// Hands the guest to a new process. On success the VMM exits, which breaks the connection.
    pub(crate) async fn hand_off(&mut self, id: String) -> Result<pb::VmmStatus, Error> {
        call_for(HANDOFF_TIMEOUT, "HandOff", self.inner.hand_off(pb::HandOffRequest { id })).await
    }

    pub(crate) async fn attach_disk(
        &mut self,
        disk: &Disk,
        path: &Path,
        shared: bool,
        direct: bool,
        topology: Option<drover_vmm_api::config::DiskTopology>,
    ) -> Result<pb::VmmStatus, Error> {
        let request = pb::AttachDiskRequest {
            bus: disk.bus.into(),
            guest_serial: disk.guest_serial.clone(),
            path: path.display().to_string(),
            read_only: disk.read_only,
            serial: disk.serial.clone(),
            slot: disk.slot.map_or(0, u32::from),
            shared,
            direct,
            limits: Some(disk_limits(disk.limits)),
            uefi_variables: disk.uefi_variables,
            xen_device: disk.xen_device.clone(),
            cd_drive: disk.cd_drive.map_or(0, u32::from),
            physical_block_bytes: topology.map_or(0, |it| it.physical_block_bytes),
            discard_bytes: topology.map_or(0, |it| it.discard_bytes),
        };
        call("AttachDisk", self.inner.attach_disk(request)).await
    }

    /// Asks the guest to release a disk and waits briefly. The VMM's status shows the result.
    pub(crate) async fn detach_disk(&mut self, serial: &str) -> Result<(), Error> {
        let timeout = prost_types::Duration::try_from(DETACH_WAIT).ok();
        let request = pb::DetachDiskRequest { serial: serial.to_owned(), timeout };
        match call("DetachDisk", self.inner.detach_disk(request)).await {
            Err(Error::Vmm { status, .. }) if status.code() == tonic::Code::DeadlineExceeded => {
                Ok(())
            }
            other => other.map(drop),
        }
    }

    /// Calls the guest agent with one command, and returns its result as JSON. `timeout` is
    /// the guest's, and must be shorter than [`CALL_TIMEOUT`].
    pub(crate) async fn guest_agent_call(
        &mut self,
        command: String,
        timeout: Duration,
    ) -> Result<String, Error> {
        // Leave the VMM time to report the guest agent's timeout.
        let wait = CALL_TIMEOUT.max(timeout + Duration::from_secs(2));
        let timeout = prost_types::Duration::try_from(timeout).ok();
        let request = pb::GuestAgentCallRequest { command, timeout };
        let answer = call_for(wait, "GuestAgentCall", self.inner.guest_agent_call(request)).await?;
        Ok(answer.result)
    }

    /// Returns once the guest is saved and the VMM is exiting. A concurrent call waits for the same
    /// save.
    pub(crate) async fn save(&mut self, path: &Path) -> Result<pb::VmmStatus, Error> {
        let request = pb::SaveRequest { path: path.display().to_string() };
        call_for(SAVE_TIMEOUT, "Save", self.inner.save(request)).await
    }

    /// Starts copying the files that were passed under this id. Dropping the stream cancels that.
    pub(crate) async fn copy_disks(
        &mut self,
        id: String,
    ) -> Result<tonic::Streaming<pb::DiskCopyProgress>, Error> {
        call("CopyDisks", self.inner.copy_disks(pb::CopyDisksRequest { id })).await
    }

    pub(crate) async fn finish_disk_copy(&mut self, id: String) -> Result<(), Error> {
        let request = pb::FinishDiskCopyRequest { id };
        call("FinishDiskCopy", self.inner.finish_disk_copy(request)).await.map(drop)
    }

    pub(crate) async fn power_button(&mut self) -> Result<pb::VmmStatus, Error> {
        call("PowerButton", self.inner.power_button(pb::PowerButtonRequest {})).await
    }

    pub(crate) async fn quit(&mut self) -> Result<(), Error> {
        call("Quit", self.inner.quit(pb::QuitRequest {})).await.map(drop)
    }

    pub(crate) async fn prepare_incoming(
        &mut self,
        request: pb::PrepareIncomingRequest,
    ) -> Result<String, Error> {
        let response = call("PrepareIncoming", self.inner.prepare_incoming(request)).await?;
        Ok(response.listen_address)
    }

    pub(crate) async fn start_migration(
        &mut self,
        request: pb::StartMigrationRequest,
    ) -> Result<pb::VmmStatus, Error> {
        call("StartMigration", self.inner.start_migration(request)).await
    }

    pub(crate) async fn cancel_migration(
        &mut self,
        migration_id: String,
    ) -> Result<pb::VmmStatus, Error> {
        let request = pb::CancelMigrationRequest { migration_id };
        call("CancelMigration", self.inner.cancel_migration(request)).await
    }

    pub(crate) async fn pace_migration(
        &mut self,
        request: pb::PaceMigrationRequest,
    ) -> Result<pb::PaceMigrationResponse, Error> {
        call("PaceMigration", self.inner.pace_migration(request)).await
    }

    pub(crate) async fn set_allocation(
        &mut self,
        request: pb::SetAllocationRequest,
    ) -> Result<pb::VmmStatus, Error> {
        call("SetAllocation", self.inner.set_allocation(request)).await
    }

    pub(crate) async fn take_over(&mut self, epoch: u64) -> Result<pb::VmmStatus, Error> {
        call("TakeOver", self.inner.take_over(pb::TakeOverRequest { epoch })).await
    }
}

fn disk_limits(limits: DiskLimits) -> pb::DiskLimits {
    pb::DiskLimits {
        iops: limits.requests_per_second,
        iops_burst: limits.requests_burst,
        bytes_per_second: limits.bytes_per_second,
        bytes_burst: limits.bytes_burst,
    }
}

fn disk(serial: &str) -> Option<pb::Disk> {
    Some(pb::Disk { which: Some(pb::disk::Which::Serial(serial.to_owned())) })
}

async fn call<T>(
    call: &'static str,
    future: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    call_for(CALL_TIMEOUT, call, future).await
}

async fn call_for<T>(
    timeout: Duration,
    call: &'static str,
    future: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(timeout, future).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Error::Vmm { call, status: Box::new(status) }),
        Err(_) => Err(Error::VmmTimeout { call, seconds: timeout.as_secs() }),
    }
}

/// Whether the VMM has rejected a call permanently, so that a retry is pointless.
pub(crate) fn is_refusal(error: &Error) -> bool {
    use tonic::Code;
    match error {
        Error::Vmm { status, .. } => matches!(
            status.code(),
            Code::FailedPrecondition
                | Code::InvalidArgument
                | Code::NotFound
                | Code::AlreadyExists
                | Code::Unimplemented
                | Code::Internal
        ),
        _ => false,
    }
}
