//! Relays the shutdown notice from `drover-agent shutdown` to the leader, and the responses back.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use drover_proto::agent::v1::SetShutdownRequest;
use drover_proto::agent::v1::shutdown_service_client::ShutdownServiceClient;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{ANSWER, DONE, NOTICE, POLL};
use crate::state::records::AgentDirs;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_secs(5);

/// When the notice was written; None without one.
type Stamp = Option<SystemTime>;

#[derive(Debug)]
pub(crate) struct ShutdownRelay {
    run_dir: PathBuf,
    /// The notice that a leader has finished handling. It is not resent after a leader change.
    settled: Mutex<Option<Stamp>>,
}

impl ShutdownRelay {
    pub(crate) fn new(dirs: &AgentDirs) -> Self {
        Self { run_dir: dirs.run.clone(), settled: Mutex::default() }
    }

    /// Runs for as long as a session lasts; `node` is `nodes/{id}`.
    pub(crate) async fn run(&self, node: &str, leader: Channel) -> ! {
        let (mut client, mut settled) =
            (ShutdownServiceClient::new(leader), self.settled.lock().await);
        let path = self.run_dir.join(NOTICE);
        loop {
            sleep(POLL).await;
            let stamp = path.metadata().and_then(|file| file.modified()).ok();
            if *settled == Some(stamp) {
                continue;
            }
            *settled = None;
            let notice = drover_storage::read(&path)
                .ok()
                .flatten()
                .and_then(|record| SetShutdownRequest::decode(&record.payload[..]).ok());
            let request =
                SetShutdownRequest { node: node.to_owned(), ..notice.unwrap_or_default() };
            let Ok(Ok(answer)) = timeout(CALL_TIMEOUT, client.set_shutdown(request)).await else {
                sleep(RETRY).await;
                continue;
            };
            let is_done = answer.get_ref().done;
            *settled = is_done.then_some(stamp);
            if stamp.is_some() {
                // If this write fails, the command times out and stops the guests itself.
                let _ = std::fs::write(self.run_dir.join(ANSWER), if is_done { DONE } else { "" });
            }
        }
    }
}
