//! The gRPC service `drover.vmm.v1.VmmService`, on the domain's unix socket.

use std::io;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use drover_proto::v1::{ConsoleInput, ConsoleOutput, ScreenInput, ScreenOutput};
use drover_proto::vmm::v1::vmm_service_server::VmmService;
use drover_proto::vmm::v1::{
    AttachDiskRequest, CancelMigrationRequest, CopyDisksRequest, DetachDiskRequest,
    DiskCopyProgress, FinishDiskCopyRequest, GetStatusRequest, GrowDiskRequest, GrowDiskResponse,
    GuestAgentCallRequest, GuestAgentCallResponse, HandOffRequest, PaceMigrationRequest,
    PaceMigrationResponse, PauseRequest, PowerButtonRequest, PrepareIncomingRequest,
    PrepareIncomingResponse, QuitRequest, QuitResponse, RemoveInterfaceRequest, ResetRequest,
    ResumeRequest, SaveRequest, SetAllocationRequest, SetCpuCapRequest, SetCpuCreditsRequest,
    SetDiskLimitsRequest, SetGenerationRequest, SetOnRebootRequest, StartMigrationRequest,
    TakeOverRequest, VmmState, VmmStatus,
};
use drover_vmm_api::config::OnReboot;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::{Response, Status, Streaming};

use crate::disk_copy::DiskCopy;
use crate::guest_agent::{TIMEOUT_MAX, TIMEOUT_MIN};
use crate::screen::{self, viewer, viewer::Viewer};
use crate::vmm::{Reply, Request, Vmm, VmmError};
use drover_types::FieldError;

/// Minimum interval between status updates that differ only in counters.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum size of a console output message.
const CONSOLE_CHUNK_BYTES: usize = 16 << 10;
/// Delay before console output is read, so that single bytes are collected into one message.
const CONSOLE_INTERVAL: Duration = Duration::from_millis(10);
/// Default timeout for guest agent calls.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Default timeout for the guest to eject a disk, and the allowed range.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
const DETACH_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(300);

/// The service.
#[derive(Debug, Clone)]
pub struct Server {
    vmm: Vmm,
}

impl Server {
    /// Serves this VMM.
    pub fn new(vmm: Vmm) -> Self {
        Self { vmm }
    }

    async fn ask(&self, request: Request) -> Result<Response<VmmStatus>, Status> {
        self.vmm.request(request).await?;
        Ok(Response::new(self.vmm.view().status()))
    }
}

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl VmmService for Server {
    async fn get_status(
        &self,
        _: tonic::Request<GetStatusRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        Ok(Response::new(self.vmm.view().status()))
    }

    type WatchStatusStream = BoxStream<VmmStatus>;

    async fn watch_status(
        &self,
        _: tonic::Request<GetStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        Ok(Response::new(Box::pin(statuses(self.vmm.clone()))))
    }

    async fn save(
        &self,
        request: tonic::Request<SaveRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::Save(request.into_inner())).await
    }

    type CopyDisksStream = BoxStream<DiskCopyProgress>;

    async fn copy_disks(
        &self,
        request: tonic::Request<CopyDisksRequest>,
    ) -> Result<Response<Self::CopyDisksStream>, Status> {
        let copy = DiskCopy::new(request.into_inner().id);
        // Created first, so that a caller who leaves early cancels the copy too.
        let progress = copy.progress();
        self.vmm.request(Request::CopyDisks(copy)).await?;
        Ok(Response::new(Box::pin(progress.map(Ok))))
    }

    async fn finish_disk_copy(
        &self,
        request: tonic::Request<FinishDiskCopyRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::FinishDiskCopy(request.into_inner().id)).await
    }

    async fn pause(&self, _: tonic::Request<PauseRequest>) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::Pause).await
    }

    async fn resume(
        &self,
        _: tonic::Request<ResumeRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::Resume).await
    }

    async fn power_button(
        &self,
        _: tonic::Request<PowerButtonRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::PowerButton).await
    }

    async fn reset(&self, _: tonic::Request<ResetRequest>) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::Reset).await
    }

    async fn quit(&self, _: tonic::Request<QuitRequest>) -> Result<Response<QuitResponse>, Status> {
        self.vmm.request(Request::Quit("stopped by a Quit request".into())).await?;
        Ok(Response::new(QuitResponse {}))
    }

    async fn set_disk_limits(
        &self,
        request: tonic::Request<SetDiskLimitsRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::SetDiskLimits(request.into_inner())).await
    }

    async fn grow_disk(
        &self,
        request: tonic::Request<GrowDiskRequest>,
    ) -> Result<Response<GrowDiskResponse>, Status> {
        match self.vmm.request(Request::GrowDisk(request.into_inner())).await? {
            Reply::Grown { bytes_before, bytes } => {
                Ok(Response::new(GrowDiskResponse { bytes_before, bytes }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn attach_disk(
        &self,
        request: tonic::Request<AttachDiskRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::AttachDisk(request.into_inner())).await
    }

    async fn detach_disk(
        &self,
        request: tonic::Request<DetachDiskRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        let request = request.into_inner();
        let timeout = detach_timeout(request.timeout).map_err(VmmError::from)?;
        let serial = request.serial.clone();
        let view = self.vmm.view();
        if let (Some(disk), Some(agent)) = (view.xen_name(&serial), view.guest_agent()) {
            agent.check_unmounted(disk).await.map_err(Status::failed_precondition)?;
        }
        let mut status = self.vmm.view().watch();
        self.vmm.request(Request::DetachDisk(request)).await?;
        let gone = status.wait_for(|status| {
            status.state == VmmState::Exited as i32
                || status.disks.iter().all(|disk| disk.serial != serial)
        });
        match tokio::time::timeout(timeout, gone).await {
            Ok(_) => Ok(Response::new(self.vmm.view().status())),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "the guest has not ejected the disk {serial} within {timeout:?}: it is still \
                 attached"
            ))),
        }
    }

    async fn remove_interface(
        &self,
        request: tonic::Request<RemoveInterfaceRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::RemoveInterface(request.into_inner().index)).await
    }

    async fn set_cpu_cap(
        &self,
        request: tonic::Request<SetCpuCapRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::SetCpuCap(request.into_inner().percent)).await
    }

    async fn set_cpu_credits(
        &self,
        request: tonic::Request<SetCpuCreditsRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::SetCpuCredits(request.into_inner())).await
    }

    async fn hand_off(
        &self,
        request: tonic::Request<HandOffRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::HandOff(request.into_inner())).await
    }

    async fn set_generation(
        &self,
        request: tonic::Request<SetGenerationRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::SetGeneration(request.into_inner())).await
    }

    async fn set_on_reboot(
        &self,
        request: tonic::Request<SetOnRebootRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        let end = request.into_inner().end;
        let on_reboot = if end { OnReboot::Stop } else { OnReboot::Restart };
        self.ask(Request::SetOnReboot(on_reboot)).await
    }

    /// Bypasses the supervisor, because the call waits for the guest.
    async fn guest_agent_call(
        &self,
        request: tonic::Request<GuestAgentCallRequest>,
    ) -> Result<Response<GuestAgentCallResponse>, Status> {
        let GuestAgentCallRequest { command, timeout } = request.into_inner();
        let timeout = agent_timeout(timeout).map_err(VmmError::from)?;
        let refuse =
            |state: &str| VmmError::State { request: "guest agent call", state: state.to_owned() };
        let view = self.vmm.view();
        let state = view.status().state();
        if state != VmmState::Running {
            return Err(
                refuse(&format!("the guest is not running ({})", state.as_str_name())).into()
            );
        }
        let agent =
            view.guest_agent().ok_or_else(|| refuse("the domain has no guest agent port"))?;
        let result = agent.call(&command, timeout).await.map_err(VmmError::from)?;
        Ok(Response::new(GuestAgentCallResponse { result }))
    }

    type AttachConsoleStream = BoxStream<ConsoleOutput>;

    async fn attach_console(
        &self,
        request: tonic::Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::AttachConsoleStream>, Status> {
        let output = console(self.vmm.clone());
        let input = console_input(self.vmm.clone(), request.into_inner());
        // One stream drives both directions, so that both end when the caller disconnects.
        let both = stream::select(output.map(Some), input.map(|error| error.map(Err)));
        Ok(Response::new(Box::pin(both.filter_map(std::future::ready))))
    }

    type AttachScreenStream = ReceiverStream<Result<ScreenOutput, Status>>;

    async fn attach_screen(
        &self,
        request: tonic::Request<Streaming<ScreenInput>>,
    ) -> Result<Response<Self::AttachScreenStream>, Status> {
        let view = self.vmm.view();
        let status = view.status();
        if is_gone(&status) || status.state() == VmmState::Incoming {
            return Err(Status::unavailable("the guest is not running on this node"));
        }
        let place = view.screen.enter().ok_or_else(|| {
            let most = screen::VIEWERS_MAX;
            Status::resource_exhausted(format!(
                "the limit of {most} viewers is reached; disconnect one"
            ))
        })?;
        let (output, messages) = mpsc::channel(viewer::PIECES_MAX);
        let viewer = Viewer::new(&view.screen, Arc::clone(view) as _, output.clone());
        let mut status = view.watch();
        let from = request.into_inner().map(|input| input.map(|input| input.data));
        let from = StreamReader::new(from.map_err(io::Error::other));
        tokio::spawn(async move {
            let _until_it_ends = place;
            let gone = async { drop(status.wait_for(is_gone).await) };
            if let Err(error) = viewer.serve(from, gone).await {
                let _ = output.send(Err(Status::invalid_argument(error.to_string()))).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn prepare_incoming(
        &self,
        request: tonic::Request<PrepareIncomingRequest>,
    ) -> Result<Response<PrepareIncomingResponse>, Status> {
        match self.vmm.request(Request::PrepareIncoming(request.into_inner())).await? {
            Reply::Listening(listen_address) => {
                Ok(Response::new(PrepareIncomingResponse { listen_address }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn start_migration(
        &self,
        request: tonic::Request<StartMigrationRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::StartMigration(request.into_inner())).await
    }

    async fn set_allocation(
        &self,
        request: tonic::Request<SetAllocationRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::SetAllocation(request.into_inner())).await
    }

    async fn pace_migration(
        &self,
        request: tonic::Request<PaceMigrationRequest>,
    ) -> Result<Response<PaceMigrationResponse>, Status> {
        match self.vmm.request(Request::PaceMigration(request.into_inner())).await? {
            Reply::Paced { bytes, is_urgent } => Ok(Response::new(PaceMigrationResponse {
                transferred_bytes: bytes,
                needs_whole_budget: is_urgent,
            })),
            other => Err(Status::internal(format!("unexpected reply {other:?}"))),
        }
    }

    async fn cancel_migration(
        &self,
        request: tonic::Request<CancelMigrationRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::CancelMigration(request.into_inner())).await
    }

    async fn take_over(
        &self,
        request: tonic::Request<TakeOverRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        self.ask(Request::TakeOver(request.into_inner())).await
    }
}

fn agent_timeout(requested: Option<prost_types::Duration>) -> Result<Duration, FieldError> {
    let Some(requested) = requested else { return Ok(AGENT_TIMEOUT) };
    let accepted = || format!("{TIMEOUT_MIN:?} to {TIMEOUT_MAX:?}");
    match Duration::try_from(requested) {
        Ok(timeout) if (TIMEOUT_MIN..=TIMEOUT_MAX).contains(&timeout) => Ok(timeout),
        _ => Err(FieldError::new("timeout", requested, accepted())),
    }
}

fn detach_timeout(requested: Option<prost_types::Duration>) -> Result<Duration, FieldError> {
    let Some(requested) = requested else { return Ok(DETACH_TIMEOUT) };
    match Duration::try_from(requested) {
        Ok(timeout) if DETACH_TIMEOUTS.contains(&timeout) => Ok(timeout),
        _ => {
            let (least, most) = (DETACH_TIMEOUTS.start(), DETACH_TIMEOUTS.end());
            Err(FieldError::new("timeout", requested, format!("{least:?} to {most:?}")))
        }
    }
}

/// Whether the guest has exited or migrated to another VMM.
fn is_gone(status: &VmmStatus) -> bool {
    matches!(status.state(), VmmState::Exited | VmmState::HandedOver)
}

fn unexpected(reply: &Reply) -> Status {
    Status::internal(format!("the supervisor sent the reply to another request: {reply:?}"))
}

/// Streams the current status and every change until the VMM exits. Counter-only changes are sent
/// at most 5 times per second.
fn statuses(vmm: Vmm) -> impl Stream<Item = Result<VmmStatus, Status>> + Send {
    struct Watcher {
        vmm: Vmm,
        receiver: tokio::sync::watch::Receiver<VmmStatus>,
        last: Option<(VmmStatus, Instant)>,
    }
    let receiver = vmm.view().watch();
    stream::unfold(Watcher { vmm, receiver, last: None }, |mut watcher| async move {
        if let Some((last, sent)) = &watcher.last {
            if last.state == VmmState::Exited as i32 {
                return None;
            }
            watcher.receiver.changed().await.ok()?;
            if equal_except_counters(&watcher.receiver.borrow(), last) {
                // Only counters differ: wait for the interval, or for another change.
                tokio::select! {
                    () = tokio::time::sleep_until(*sent + STATUS_INTERVAL) => {}
                    other = watcher.receiver.wait_for(|now| !equal_except_counters(now, last)) => {
                        other.ok()?;
                    }
                }
            }
        }
        let now = watcher.receiver.borrow_and_update().clone();
        watcher.last = Some((now.clone(), Instant::now()));
        let status = watcher.vmm.view().fill(now);
        Some((Ok(status), watcher))
    })
}

/// Whether two statuses differ at most in counters of a migration.
fn equal_except_counters(one: &VmmStatus, other: &VmmStatus) -> bool {
    let progress = |status: &VmmStatus| {
        status.migration.as_ref().map(|m| (m.id.clone(), m.progress, m.error.clone()))
    };
    (one.state, &one.state_reason, one.epoch, one.reboot_count, &one.disks)
        == (other.state, &other.state_reason, other.epoch, other.reboot_count, &other.disks)
        && progress(one) == progress(other)
}

/// Streams the console history, then live output, until the VMM has exited and all output is sent.
fn console(vmm: Vmm) -> impl Stream<Item = Result<ConsoleOutput, Status>> + Send {
    struct ConsoleReader {
        vmm: Vmm,
        end: tokio::sync::watch::Receiver<u64>,
        status: tokio::sync::watch::Receiver<VmmStatus>,
        position: u64,
        /// Output before this position is history.
        history: u64,
    }
    let view = vmm.view();
    let (end, status) = (view.console.watch(), view.watch());
    let history = *end.borrow();
    let reader = ConsoleReader { vmm, end, status, position: 0, history };
    stream::unfold(reader, |mut reader| async move {
        loop {
            let exited = reader.status.borrow().state == VmmState::Exited as i32;
            reader.end.mark_unchanged();
            let is_history = reader.position < reader.history;
            let left = (reader.history.saturating_sub(reader.position)) as usize;
            let bytes_max =
                if is_history { left.min(CONSOLE_CHUNK_BYTES) } else { CONSOLE_CHUNK_BYTES };
            let new_output = reader.vmm.view().console.read(reader.position, bytes_max);
            if !new_output.bytes.is_empty() {
                // The oldest history may be gone by now, and newer output was read instead.
                let history = new_output.next <= reader.history;
                reader.position = new_output.next;
                let output = ConsoleOutput { data: Bytes::from(new_output.bytes), history };
                return Some((Ok(output), reader));
            }
            if exited {
                return None;
            }
            tokio::select! {
                changed = reader.end.changed() => changed.ok()?,
                exited = reader.status.wait_for(|s| s.state == VmmState::Exited as i32) => {
                    exited.ok()?;
                    continue;
                }
            }
            tokio::time::sleep(CONSOLE_INTERVAL).await;
        }
    })
}

/// Passes the user's input to the guest's console. Yields only the error that ends the call.
fn console_input(
    vmm: Vmm,
    input: Streaming<ConsoleInput>,
) -> impl Stream<Item = Option<Status>> + Send {
    input.map(move |message| match message {
        Ok(message) => {
            if message.data.is_empty() {
                return None;
            }
            match vmm.view().devices() {
                Some(devices) => {
                    let taken = devices.type_in(&message.data);
                    if taken < message.data.len() {
                        tracing::debug!(
                            taken,
                            "console input was dropped: the guest is not reading it"
                        );
                    }
                    None
                }
                None => Some(
                    VmmError::State {
                        request: "console input",
                        state: "there is no machine".into(),
                    }
                    .into(),
                ),
            }
        }
        Err(error) => Some(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agents_timeout_is_checked() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        assert_eq!(agent_timeout(None), Ok(AGENT_TIMEOUT));
        assert_eq!(agent_timeout(seconds(300)), Ok(TIMEOUT_MAX));
        for (refused, shown) in
            [(0, "0s"), (301, "301s"), (-1, "-1s"), (i64::MAX, "9223372036854775807s")]
        {
            let error = agent_timeout(seconds(refused)).unwrap_err().to_string();
            assert_eq!(error, format!("timeout: {shown}; accepted: 1ms to 300s"));
        }
    }

    #[test]
    fn an_agents_errors_have_status_codes() {
        use crate::guest_agent::AgentError;
        use tonic::Code;
        let waited = AGENT_TIMEOUT;
        let refused = AgentError::Refused { class: "A".into(), description: "b".into() };
        for (error, code) in [
            (AgentError::NoAnswer { waited }, Code::DeadlineExceeded),
            (AgentError::Busy { waited }, Code::Unavailable),
            (AgentError::Closed, Code::Unavailable),
            (AgentError::TooLarge { limit: 1 }, Code::ResourceExhausted),
            (AgentError::Malformed { reason: "x".into() }, Code::DataLoss),
            (refused, Code::FailedPrecondition),
        ] {
            assert_eq!(Status::from(VmmError::from(error)).code(), code);
        }
    }
}
