//! `drover.agent.v1.JoinService` and its reusable tokens: the server side of `vpsctl join`.
//!
//! A reusable token names no machine, expires within a day, and is stored only as a hash. A new node
//! exchanges it for an ordinary single-use token, with which its agent enrols. A new controller is
//! added as a learner and receives the files that all controllers share. The leader reads them from
//! its own disk, so the CA key never enters a replicated row.
//!
//! Those files cannot be revoked like a token. They are therefore handed out only with
//! `--allow-controller-join`, and only for a join token that was created with the configured admin
//! token. Each such request records an event.

mod decide;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use drover_identity::JoinToken;
use drover_proto::agent::v1::join_service_server::JoinService;
use drover_proto::agent::v1::{
    ControllerSecrets, GetJoinProgressRequest, JoinProgress, JoinRequest, JoinResponse,
};
use drover_proto::v1::{self, CreateJoinTokenRequest};
use drover_types::Reason;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::decide::{NewMachine, refuse};
use crate::api::access::caller::{Identity, current};
use crate::api::pipeline::service::{CALL_WAIT, SecretFiles, Service};
use crate::api::validate;
use crate::store::Txn;
use crate::workflows::{Ids, RandomIds, Refusal, timestamp};

const LIFETIME_DEFAULT: Duration = Duration::from_secs(3600);
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);

impl SecretFiles {
    async fn read(&self) -> Result<ControllerSecrets, Status> {
        async fn text(path: PathBuf) -> Result<String, Status> {
            let bytes = tokio::fs::read(&path).await.map_err(|error| {
                Status::internal(format!("the leader cannot read {}: {error}", path.display()))
            })?;
            Ok(drover_types::decode_lines(&bytes))
        }
        Ok(ControllerSecrets {
            roots: text(self.tls_dir.join("ca.crt")).await?,
            chain: text(self.tls_dir.join("tls.crt")).await?,
            key: text(self.tls_dir.join("tls.key")).await?,
            admin_token: text(self.admin_token_file.clone()).await?,
        })
    }
}

impl Service {
    pub(super) async fn create_reusable_token(
        &self,
        request: &CreateJoinTokenRequest,
    ) -> Result<v1::JoinToken, Status> {
        let lifetime = validate::duration(
            "lifetime",
            request.lifetime.as_ref(),
            LIFETIME_DEFAULT,
            LIFETIME_MAX,
        )?;
        let lifetime_ms = i64::try_from(lifetime.as_millis()).unwrap_or_default();
        if request.allow_controller {
            if !current().is_some_and(|caller| matches!(caller.identity, Identity::Configured)) {
                let message = "a join token for controllers requires the admin token from the controllers' \
                               configuration: run vpsctl join-command as root on a controller";
                return Err(refuse(Reason::JoinTokenRole, message).into());
            }
            self.shared_files()?;
        }
        let roots = JoinToken::fingerprints(&self.authority()?.roots_pem);
        let token = JoinToken {
            cluster: self.cluster_id.clone(),
            node: JoinToken::ANY_NODE.to_owned(),
            controllers: self
                .store
                .status()
                .members
                .into_iter()
                .map(|member| member.address)
                .collect(),
            roots: roots.map_err(|error| Status::internal(error.to_string()))?,
            secret: RandomIds.token(),
        };
        let (_, expire_ms) = self
            .decide_always(Instant::now() + CALL_WAIT, |cx, view| {
                let txn = decide::create_token(cx, view, request, &token.secret, lifetime_ms)?;
                Ok((txn, cx.now.wall_ms + lifetime_ms))
            })
            .await?;
        Ok(v1::JoinToken {
            token: token.encode(),
            node: request.node.clone(),
            expire_time: Some(timestamp(expire_ms)),
        })
    }

    fn shared_files(&self) -> Result<&SecretFiles, Refusal> {
        self.secret_files.as_ref().ok_or_else(|| {
            let message = format!(
                "controller {} does not allow controllers to join with a token: set \
                 DROVER_ALLOW_CONTROLLER_JOIN=true on all controllers, or use vpsctl cluster member add",
                self.member
            );
            refuse(Reason::ControllerJoinDisabled, message)
        })
    }
}

#[tonic::async_trait]
impl JoinService for Service {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let machine = NewMachine::parse(&request)?;
        let members = self.store.status().members;
        let (_, member_id) = self
            .decide_always(Instant::now() + CALL_WAIT, |cx, view| {
                let (txn, member_id) = decide::join(cx, view, &machine, &members)?;
                if member_id.is_some() {
                    self.shared_files()?;
                }
                Ok((if request.validate_only { Txn::new() } else { txn }, member_id))
            })
            .await?;
        let mut response = JoinResponse::default();
        if request.validate_only {
            return Ok(Response::new(response));
        }
        if let Some(id) = member_id {
            response.member_id = id;
            response.secrets = Some(self.shared_files()?.read().await?);
            self.add(id, &request.controller_address).await?;
        }
        let members = self.store.status().members.into_iter();
        response.members = members.map(|member| (member.id, member.address)).collect();
        Ok(Response::new(response))
    }

    async fn get_join_progress(
        &self,
        request: Request<GetJoinProgressRequest>,
    ) -> Result<Response<JoinProgress>, Status> {
        let request = request.into_inner();
        let node = validate::node("node", &request.node)?;
        let cluster = self.cluster_snapshot().await?;
        let cx = self.context(&cluster);
        decide::authorize(&cx, &cluster.view, &request.secret)?;
        let pending = decide::pending(&cx, &cluster.view, &node).unwrap_or_default();
        Ok(Response::new(JoinProgress { pending }))
    }
}
