//! The controller's process and its temporary data directory.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::{CreateTokenRequest, Role, Token};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::Result;

pub(crate) const CLUSTER_ID: &str = "sandbox";
/// The limit of each wait, which is enough for a busy machine.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(120);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A single controller. Dropping it kills the process and deletes its data.
pub(crate) struct Controller {
    pub(crate) api: SocketAddr,
    pub(crate) web: SocketAddr,
    /// The directory with `drover-controller` and `vpsctl`.
    pub(crate) programs: PathBuf,
    _data: TempDir,
    child: Child,
}

impl Controller {
    pub(crate) fn start(api_port: u16, web_port: u16) -> Result<Self> {
        let (api, web) = {
            let (api, web) = (bind("--api-port", api_port)?, bind("--web-port", web_port)?);
            (api.local_addr()?, web.local_addr()?)
        };
        // Cargo puts an example and its test at different depths below the programs.
        let own = std::env::current_exe()?;
        let programs = own.ancestors().find(|dir| dir.join(".cargo-lock").exists());
        let programs = programs.ok_or("cannot find cargo's target directory")?;
        let program = programs.join("drover-controller");
        let data = tempfile::Builder::new().prefix("drover-sandbox-").tempdir()?;
        let mut command = Command::new(&program);
        // The settings of a real cluster must not reach this one.
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"DROVER_")) {
            command.env_remove(name);
        }
        let child = command
            .args(["--id=1", "--hetzner-api", "--cluster-id", CLUSTER_ID])
            .args([
                format!("--member=1={api}"),
                format!("--listen={api}"),
                format!("--web-listen={web}"),
            ])
            .arg("--data-dir")
            .arg(data.path().join("controller"))
            .env("DROVER_LOG", std::env::var_os("DROVER_LOG").unwrap_or_else(|| "error".into()))
            .stdin(Stdio::null())
            .spawn()
            .map_err(|error| format!("{}: {error}; run make build", program.display()))?;
        Ok(Self { api, web, programs: programs.into(), _data: data, child })
    }

    pub(crate) async fn channel(&self) -> Result<Channel> {
        Ok(Endpoint::from_shared(format!("http://{}", self.api))?.connect().await?)
    }

    /// Waits until the controller leads, and returns the secret of a new token.
    pub(crate) async fn create_admin_token(&mut self) -> Result<String> {
        let (name, role) = ("tokens/admin".to_owned(), Role::Administrator.into());
        let token = Some(Token { name, role, calls_per_second: 10_000, ..Token::default() });
        let request = CreateTokenRequest { token, lifetime: None };
        let create = async {
            loop {
                if self.child.try_wait()?.is_some() {
                    return Err(self.exited().await.into());
                }
                if let Ok(channel) = self.channel().await {
                    match AccessServiceClient::new(channel).create_token(request.clone()).await {
                        Err(status) if status.code() == tonic::Code::Unavailable => {}
                        created => return Ok(created?.into_inner().secret),
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_MAX, Box::pin(create)).await.map_err(|_| "the controller does not answer")?
    }

    /// Waits for the end of the process, and describes it.
    pub(crate) async fn exited(&mut self) -> String {
        loop {
            match self.child.try_wait() {
                Ok(None) => sleep(POLL_INTERVAL).await,
                Ok(Some(status)) => return format!("the controller has ended with {status}"),
                Err(error) => return format!("cannot wait for the controller: {error}"),
            }
        }
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        // It may have ended already. Its directory is deleted after this.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn bind(flag: &str, port: u16) -> Result<TcpListener> {
    let hint = format!("choose another with: make sandbox ARGS=\"{flag} PORT\"");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    Ok(listener.map_err(|error| format!("cannot listen on port {port}: {error}; {hint}"))?)
}
