//! A `drover-vmm` process without an agent, driven through its socket as the agent does.

use std::path::Path;
use std::time::Duration;

use drover_proto::agent::v1::MigrationProgress;
use drover_proto::v1::{ConsoleInput, ConsoleOutput, MigrationLimits};
use drover_proto::vmm::v1::vmm_service_client::VmmServiceClient;
use drover_proto::vmm::v1::{
    GetStatusRequest, PrepareIncomingRequest, QuitRequest, StartMigrationRequest, VmmState,
    VmmStatus,
};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::child::ChildProcess;
use crate::{Error, Result};

/// An unused user id, for the jail.
pub(crate) const VMM_USER: &str = "1900000001";
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);

/// One VMM process and its API.
pub struct Vmm {
    pub(crate) process: ChildProcess,
    pub(crate) client: VmmServiceClient<Channel>,
}

impl Vmm {
    /// Waits until a new process serves its socket.
    pub async fn connect(mut process: ChildProcess, socket: &Path) -> Result<Self> {
        let connecting = async {
            loop {
                process.still_runs()?;
                // Checking for the socket is much cheaper than a connection attempt.
                if socket.exists()
                    && let Ok(client) = connect(socket).await
                {
                    return Ok::<_, Error>(client);
                }
                sleep(CONNECT_INTERVAL).await;
            }
        };
        let client = within("drover-vmm's socket", CONNECT_TIMEOUT, connecting).await??;
        Ok(Self { process, client })
    }

    /// Waits until the VMM reports a running guest. A destination notifies its source first.
    pub async fn wait_running(&mut self) -> Result<()> {
        let mut watch = self.watch().await?;
        let running = async {
            while let Some(status) = watch.message().await.map_err(refused)? {
                if status.state() == VmmState::Running {
                    return Ok(());
                }
                if status.state() == VmmState::Exited {
                    let reason = status.state_reason;
                    return Err(Error::other(format!("drover-vmm has ended: {reason}")));
                }
            }
            Err(Error::other("drover-vmm exited before the guest started"))
        };
        within("drover-vmm to report a running guest", CALL_TIMEOUT, running).await?
    }

    async fn watch(&mut self) -> Result<Streaming<VmmStatus>> {
        Ok(self.client.watch_status(GetStatusRequest {}).await.map_err(refused)?.into_inner())
    }

    /// Migrates the guest over the loopback interface to a VMM that waits for it in this epoch.
    /// Returns the source's last status.
    pub async fn migrate(
        &mut self,
        to: &mut Self,
        epoch: u64,
        token: String,
        limits: Option<MigrationLimits>,
    ) -> Result<VmmStatus> {
        let id = format!("b0000000-0000-4000-8000-{epoch:012x}");
        let prepare = PrepareIncomingRequest {
            migration_id: id.clone(),
            token: token.clone(),
            listen_address: "127.0.0.1:0".to_owned(),
            epoch,
            allow_unencrypted: true,
            ..PrepareIncomingRequest::default()
        };
        let answer = within("PrepareIncoming", CALL_TIMEOUT, to.client.prepare_incoming(prepare));
        let address = answer.await?.map_err(refused)?.into_inner().listen_address;
        let start = StartMigrationRequest {
            migration_id: id.clone(),
            address,
            token,
            to_epoch: epoch,
            limits,
            allow_unencrypted: true,
            ..Default::default()
        };
        let watch = self.watch().await?;
        let answer = within("StartMigration", CALL_TIMEOUT, self.client.start_migration(start));
        answer.await?.map_err(refused)?;
        let status = within("the migration", MOVE_TIMEOUT, wait_moved(watch, &id)).await??;
        to.wait_running().await?;
        Ok(status)
    }

    /// Streams the console output from its beginning.
    pub async fn console(&mut self) -> Result<Streaming<ConsoleOutput>> {
        // Keep the input open, because closing it ends the output.
        let input = futures::StreamExt::chain(
            futures::stream::iter([ConsoleInput::default()]),
            futures::stream::pending(),
        );
        let answer = within("AttachConsole", CALL_TIMEOUT, self.client.attach_console(input));
        Ok(answer.await?.map_err(refused)?.into_inner())
    }

    /// Stops the VMM and waits for it to exit.
    pub async fn quit(&mut self) -> Result<()> {
        // The VMM may exit before it responds.
        let _ = within("Quit", CALL_TIMEOUT, self.client.quit(QuitRequest {})).await?;
        self.process.wait_end()
    }
}

/// Waits until the source reports the migration's result.
async fn wait_moved(mut watch: Streaming<VmmStatus>, id: &str) -> Result<VmmStatus> {
    while let Some(status) = watch.message().await.map_err(refused)? {
        // The status may still describe the migration that brought the guest here.
        let Some(migration) = status.migration.as_ref().filter(|m| m.id == id) else { continue };
        match migration.progress() {
            MigrationProgress::Succeeded => return Ok(status),
            MigrationProgress::Failed => {
                return Err(Error::other(format!("drover-vmm's migration: {}", migration.error)));
            }
            _ => {}
        }
    }
    Err(Error::other("drover-vmm ended while its guest was moved"))
}

pub(crate) async fn connect(socket: &Path) -> Result<VmmServiceClient<Channel>> {
    let uri = format!("unix://{}", socket.display());
    let endpoint = Endpoint::from_shared(uri).map_err(|e| Error::other(e.to_string()))?;
    let channel = endpoint.connect().await.map_err(|e| Error::other(e.to_string()))?;
    Ok(VmmServiceClient::new(channel))
}

pub(crate) async fn within<T>(
    what: &str,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Result<T> {
    timeout(limit, work)
        .await
        .map_err(|_| Error::Timeout { what: what.to_owned(), seconds: limit.as_secs() })
}

pub(crate) fn refused(status: tonic::Status) -> Error {
    Error::other(format!("drover-vmm: {}: {}", status.code(), status.message()))
}

/// A single-threaded runtime, to keep a benchmark's own overhead low.
pub(crate) fn runtime() -> Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Error::other(format!("cannot start a runtime: {e}")))
}
