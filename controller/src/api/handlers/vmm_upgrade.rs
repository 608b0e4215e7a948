//! Relays an in-place VMM upgrade to the domain's agent. It changes no row: the node, the epoch and
//! the hardware stay the same.

use std::time::Duration;

use drover_proto::agent::v1::upgrade_service_client::UpgradeServiceClient;
use drover_proto::v1::{DomainState, UpgradeVmmRequest, UpgradeVmmResponse};
use drover_types::DomainId;
use tonic::{Code, Response, Status};

use crate::api::pipeline::service::Service;
use crate::workflows::{require_idle_domain, wrong_state};

/// An upgrade that takes longer continues on the node.
const UPGRADE_WAIT: Duration = Duration::from_secs(30);

impl Service {
    pub(super) async fn relay_vmm_upgrade(
        &self,
        id: &DomainId,
    ) -> Result<Response<UpgradeVmmResponse>, Status> {
        let target = self.dry_run(|cx| {
            let domain = &require_idle_domain(cx, id)?.value;
            match domain.state() {
                DomainState::Running => Ok((domain.uid.clone(), domain.node.clone())),
                _ => Err(wrong_state(id, domain, "only a RUNNING domain has a VMM to upgrade")),
            }
        });
        let (name, node) = target.await?;
        let mut agent = UpgradeServiceClient::new(self.connect_agent(&node).await?);
        let answer =
            tokio::time::timeout(UPGRADE_WAIT, agent.upgrade_vmm(UpgradeVmmRequest { name }));
        match answer.await {
            Err(_) => Err(Status::deadline_exceeded(format!(
                "nodes/{node} has not finished within {UPGRADE_WAIT:?}: repeat the call for the result"
            ))),
            // An older agent denies all calls that it does not know.
            Ok(Err(status))
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                Err(Status::failed_precondition(format!("upgrade the agent on nodes/{node} first")))
            }
            Ok(answer) => answer.map(|response| Response::new(response.into_inner())),
        }
    }
}
