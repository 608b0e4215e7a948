//! Proxies serial consoles and VNC screens between a controller and the VMM's socket.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{ConsoleInput, ConsoleOutput, ScreenInput, ScreenOutput};
use drover_proto::vmm::v1::vmm_service_client::VmmServiceClient;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::desired::is_uid;
use crate::domain::client::channel;
use crate::records::AgentDirs;

/// Timeout for the first message, and for the VMM's response to it.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Output messages buffered for a slow reader. A full buffer blocks the VMM's stream, never the
/// guest.
const BUFFERED_MESSAGES_MAX: usize = 16;
/// Maximum number of open serial consoles and screens on the node.
const READERS_MAX: usize = 256;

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
    pub(crate) async fn attach(
        &self,
        input: Streaming<ConsoleInput>,
    ) -> Result<ConsoleResponses, Status> {
        let attach = async |mut vmm: Vmm, input| vmm.attach_console(input).await;
        self.pass_through(input, |first| &first.name, attach).await
    }

    /// Implements AgentService.AttachScreen.
    pub(crate) async fn attach_screen(
        &self,
        input: Streaming<ScreenInput>,
    ) -> Result<ScreenResponses, Status> {
        let attach = async |mut vmm: Vmm, input| vmm.attach_screen(input).await;
        self.pass_through(input, |first| &first.name, attach).await
    }

    /// Calls `attach` on the VMM named in the first message, and forwards both streams.
    async fn pass_through<I: Send + 'static, O: Send + 'static, F>(
        &self,
        mut input: Streaming<I>,
        name: fn(&I) -> &str,
        attach: impl FnOnce(Vmm, ReceiverStream<I>) -> F + Send,
    ) -> Result<ReceiverStream<Result<O, Status>>, Status>
    where
        F: Future<Output = Result<Response<Streaming<O>>, Status>> + Send,
    {
        let reader = Arc::clone(&self.readers).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "node {} has reached its limit of {READERS_MAX} open serial consoles and screens; \
                 close one",
                self.node
            ))
        })?;
        let first = tokio::time::timeout(ATTACH_TIMEOUT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message within 10 s"))??
            .ok_or_else(|| Status::invalid_argument("name: required in the first message"))?;
        let uid = name(&first).to_owned();
        if !is_uid(&uid) {
            return Err(Status::invalid_argument(format!("name: {uid:?}: expected a domain UUID")));
        }
        let socket = self.dirs.domain(&uid).socket;
        let vmm = channel(&socket).await.map_err(|_| {
            Status::not_found(format!("name: domain {uid} is not running on node {}", self.node))
        })?;
        let (to_vmm, input_pieces) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let _ = to_vmm.try_send(first);
        let attach = attach(Vmm::new(vmm), ReceiverStream::new(input_pieces));
        let mut output = tokio::time::timeout(ATTACH_TIMEOUT, attach)
            .await
            .map_err(|_| Status::deadline_exceeded("the VMM is not responding"))??
            .into_inner();
        let (to_caller, output_pieces) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let (output_runs, output_ended) = oneshot::channel::<()>();
        // Forward input until the caller closes its side; output continues after that.
        tokio::spawn(async move {
            while let Ok(Some(piece)) = input.message().await {
                if to_vmm.send(piece).await.is_err() {
                    return;
                }
            }
            // Keep the VMM's input open until the output ends: a caller that has closed its input
            // may still be reading.
            let _ = output_ended.await;
        });
        tokio::spawn(async move {
            let _until_it_ends = (reader, output_runs);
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
