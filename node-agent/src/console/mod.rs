//! Serves serial consoles and VNC screens to the controllers.
//!
//! A running guest's streams are proxied to its VMM's socket. For a stopped domain the agent itself
//! serves the files that the VMM has left (`last_run`, `last_screen`), if the controller requests
//! that with [`LAST_RUN_KEY`]. Only the controller knows that the guest is not migrating.

pub(crate) mod boot_problem;
mod last_run;
mod last_screen;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use drover_identity::ConnectionGuard;
use drover_proto::LAST_RUN_KEY;
use drover_proto::v1::{ConsoleInput, ConsoleOutput, ScreenInput, ScreenOutput};
use drover_proto::vmm::v1::vmm_service_client::VmmServiceClient;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tokio_util::io::StreamReader;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::desired::is_uid;
use crate::domain::client::console_channel;
use crate::state::records::{AgentDirs, DomainFiles};
use last_run::LastRun;
pub(crate) use last_run::record_tenant;

/// Timeout for the first message, and for the VMM's response to it.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Output messages buffered for a slow reader. A full buffer blocks the VMM's stream, never the
/// guest.
const BUFFERED_MESSAGES_MAX: usize = 16;
/// Maximum number of open serial consoles and screens on the node.
const READERS_MAX: usize = 256;
/// The size of the messages with a stopped domain's serial log.
const LOG_CHUNK_BYTES: usize = 16 << 10;

type Vmm = VmmServiceClient<Channel>;

/// The response stream of AttachConsole.
pub type ConsoleResponses = ReceiverStream<Result<ConsoleOutput, Status>>;
/// The response stream of AttachScreen.
pub type ScreenResponses = ReceiverStream<Result<ScreenOutput, Status>>;

/// Serves the consoles and screens of the domains of this node.
#[derive(Debug, Clone)]
pub struct Console {
    dirs: AgentDirs,
    node: String,
    readers: Arc<Semaphore>,
}

impl Console {
    /// Creates the proxy for the domains in `dirs`. `node` is this node's id.
    pub fn new(dirs: AgentDirs, node: String) -> Self {
        Self { dirs, node, readers: Arc::new(Semaphore::new(READERS_MAX)) }
    }

    /// Implements AgentService.AttachConsole.
    pub async fn attach(
        &self,
        request: Request<impl Inputs<ConsoleInput>>,
    ) -> Result<ConsoleResponses, Status> {
        let call = self.accept(request, |first: &ConsoleInput| &first.name).await?;
        if let Ok((vmm, connection)) = console_channel(&call.files.socket).await {
            let attach = |input| async move { Vmm::new(vmm).attach_console(input).await };
            return call.pass_through(connection, attach).await;
        }
        let (_, log) = self.last_run(&call.files, &call.uid, call.tenant, LastRun::log).await?;
        let (to_caller, output) = mpsc::channel(1);
        tokio::spawn(async move {
            let _until_it_ends = call.reader;
            for chunk in log.chunks(LOG_CHUNK_BYTES) {
                let chunk = ConsoleOutput { data: Bytes::copy_from_slice(chunk), history: true };
                if to_caller.send(Ok(chunk)).await.is_err() {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(output))
    }

    /// Implements AgentService.AttachScreen.
    pub async fn attach_screen(
        &self,
        request: Request<impl Inputs<ScreenInput>>,
    ) -> Result<ScreenResponses, Status> {
        let call = self.accept(request, |first: &ScreenInput| &first.name).await?;
        if let Ok((vmm, connection)) = console_channel(&call.files.socket).await {
            let attach = |input| async move { Vmm::new(vmm).attach_screen(input).await };
            return call.pass_through(connection, attach).await;
        }
        let (run, screen) =
            self.last_run(&call.files, &call.uid, call.tenant, LastRun::screen).await?;
        let input = tokio_stream::once(Ok(call.first)).chain(call.input);
        let input = input.map(|input| input.map(|input| input.data).map_err(io::Error::other));
        let (to_caller, output) = mpsc::channel(1);
        tokio::spawn(async move {
            let _until_it_ends = call.reader;
            let served = tokio::select! {
                served = screen.serve(StreamReader::new(input), &to_caller, run.deleted()) => served,
                () = to_caller.closed() => Ok(()),
            };
            if let Err(status) = served {
                // Fails when the viewer has left.
                let _ = to_caller.send(Err(status)).await;
            }
        });
        Ok(ReceiverStream::new(output))
    }

    /// Reads the first message of a call, which names the domain.
    async fn accept<I, S: Inputs<I>>(
        &self,
        request: Request<S>,
        name: fn(&I) -> &str,
    ) -> Result<Call<I, S>, Status> {
        let reader = Arc::clone(&self.readers).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "node {} has reached its limit of {READERS_MAX} open serial consoles and screens; \
                 close one",
                self.node
            ))
        })?;
        let tenant = request.metadata().get_bin(LAST_RUN_KEY).and_then(|id| id.to_bytes().ok());
        let mut input = request.into_inner();
        let first = tokio::time::timeout(ATTACH_TIMEOUT, input.next())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message within 10 s"))?
            .ok_or_else(|| Status::invalid_argument("name: required in the first message"))??;
        let uid = name(&first).to_owned();
        if !is_uid(&uid) {
            return Err(Status::invalid_argument(format!("name: {uid:?}: expected a domain UUID")));
        }
        Ok(Call { files: self.dirs.domain(&uid), uid, tenant, first, input, reader })
    }

    /// Reads a part of the output of a domain that has no VMM.
    async fn last_run<T: Send + 'static>(
        &self,
        files: &DomainFiles,
        uid: &str,
        tenant: Option<Bytes>,
        read: fn(&LastRun) -> Option<T>,
    ) -> Result<(LastRun, T), Status> {
        let not_running = format!("name: domain {uid} is not running on node {}", self.node);
        let Some(tenant) = tenant else { return Err(Status::not_found(not_running)) };
        let files = files.clone();
        let output = tokio::task::spawn_blocking(move || {
            let run = LastRun::open(&files, &tenant)?;
            read(&run).map(|output| (run, output))
        });
        let output = tokio::time::timeout(ATTACH_TIMEOUT, output).await.map_err(|_| {
            Status::deadline_exceeded("the node's state directory is not responding")
        })?;
        let missing = || Status::not_found(format!("{not_running}, and has left no output there"));
        output.ok().flatten().ok_or_else(missing)
    }
}

/// The request stream of a call.
pub trait Inputs<I>: Stream<Item = Result<I, Status>> + Unpin + Send + 'static {}
impl<I, S: Stream<Item = Result<I, Status>> + Unpin + Send + 'static> Inputs<I> for S {}

/// A call whose first message has arrived.
struct Call<I, S> {
    uid: String,
    files: DomainFiles,
    /// The domain's tenant, if the controller requests the output of the last run.
    tenant: Option<Bytes>,
    first: I,
    input: S,
    reader: OwnedSemaphorePermit,
}

impl<I: Send + 'static, S: Inputs<I>> Call<I, S> {
    /// Calls the VMM with `attach`, and forwards both streams.
    async fn pass_through<O: Send + 'static, F>(
        self,
        connection: ConnectionGuard,
        attach: impl FnOnce(ReceiverStream<I>) -> F + Send,
    ) -> Result<ReceiverStream<Result<O, Status>>, Status>
    where
        F: Future<Output = Result<Response<Streaming<O>>, Status>> + Send,
    {
        let Self { first, mut input, reader, .. } = self;
        let (to_vmm, input_pieces) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let _ = to_vmm.try_send(first);
        let attach = attach(ReceiverStream::new(input_pieces));
        let mut output = tokio::time::timeout(ATTACH_TIMEOUT, attach)
            .await
            .map_err(|_| Status::deadline_exceeded("the VMM is not responding"))??
            .into_inner();
        let (to_caller, output_pieces) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let (output_runs, output_ended) = oneshot::channel::<()>();
        // Forward input until the caller closes its side; output continues after that.
        tokio::spawn(async move {
            while let Some(Ok(piece)) = input.next().await {
                if to_vmm.send(piece).await.is_err() {
                    return;
                }
            }
            // Keep the VMM's input open until the output ends: a caller that has closed its input
            // may still be reading.
            let _ = output_ended.await;
        });
        tokio::spawn(async move {
            let _until_it_ends = (reader, output_runs, connection);
            loop {
                let piece = tokio::select! {
                    piece = output.message() => piece,
                    () = to_caller.closed() => return,
                };
                let piece = match piece {
                    Ok(Some(piece)) => Ok(piece),
                    Ok(None) => return,
                    Err(status) => Err(status),
                };
                let last = piece.is_err();
                if to_caller.send(piece).await.is_err() || last {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(output_pieces))
    }
}
