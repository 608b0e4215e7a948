//! `UpgradeService`, and the detection of VMMs that run an older executable than the installed one.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use drover_proto::agent::v1::upgrade_service_server::UpgradeService;
use drover_proto::v1::{Finding, UpgradeVmmRequest, UpgradeVmmResponse};
use drover_types::DomainId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Request, Response, Status};

use crate::domain::DomainView;

/// Maximum number of domains named in a finding.
const NAMED_MAX: usize = 20;

/// A request to a domain's task, which answers through it.
pub(crate) type UpgradeRequest = oneshot::Sender<Result<UpgradeVmmResponse, Status>>;

/// The domain tasks that accept upgrade requests, by uid. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct VmmUpgrades(Arc<Mutex<BTreeMap<String, DomainTask>>>);

#[derive(Debug)]
struct DomainTask {
    requests: mpsc::Sender<UpgradeRequest>,
    view: watch::Receiver<DomainView>,
}

/// Whether the process runs the file that is now at this path. Installing replaces the inode.
pub(crate) fn is_current(pid: u32, installed: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(installed) == id(Path::new(&format!("/proc/{pid}/exe")))
}

impl VmmUpgrades {
    /// Registers a domain's task for as long as it keeps the receiver.
    pub(crate) fn register(
        &self,
        uid: &str,
        view: watch::Receiver<DomainView>,
    ) -> mpsc::Receiver<UpgradeRequest> {
        let (requests, receiver) = mpsc::channel(1);
        let mut tasks = self.0.lock();
        tasks.retain(|_, task| !task.requests.is_closed());
        tasks.insert(uid.to_owned(), DomainTask { requests, view });
        receiver
    }

    /// For `vpsctl doctor`: the domains that run an outdated VMM.
    pub(crate) fn finding(&self, installed: &Path, node: &str) -> Finding {
        let views: Vec<_> = self.0.lock().values().map(|task| task.view.borrow().clone()).collect();
        let outdated =
            views.iter().filter(|view| view.pid.is_some_and(|pid| !is_current(pid, installed)));
        let mut names: Vec<&str> = outdated
            .filter_map(|view| Some(DomainId::bare(&view.observed.as_ref()?.name)))
            .collect();
        if names.is_empty() {
            return Finding::new("vmms", "all running domains use the installed VMM");
        }
        names.sort_unstable();
        let mut list = names[..names.len().min(NAMED_MAX)].join(", ");
        if names.len() > NAMED_MAX {
            list = format!("{list} and {} more", names.len() - NAMED_MAX);
        }
        Finding::new("vmms", format!("these domains still use an earlier VMM: {list}"))
            .warn_if(true, &format!("run vpsctl node upgrade-vmms {node}, or drain the node if its VMMs are too old for that"))
    }
}

#[tonic::async_trait]
impl UpgradeService for VmmUpgrades {
    async fn upgrade_vmm(
        &self,
        request: Request<UpgradeVmmRequest>,
    ) -> Result<Response<UpgradeVmmResponse>, Status> {
        let absent = || Status::failed_precondition("the domain is not on this node");
        let (reply, answer) = oneshot::channel();
        let task = self.0.lock().get(&request.get_ref().name).map(|task| task.requests.clone());
        task.ok_or_else(absent)?.try_send(reply).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Status::aborted("an upgrade is already waiting"),
            mpsc::error::TrySendError::Closed(_) => absent(),
        })?;
        // The controller's deadline ends this wait.
        answer.await.map_err(|_| absent())?.map(Response::new)
    }
}
