//! The calls to the controllers, authorized by a join token or by the admin token.

use std::time::Duration;

use drover_identity::JoinToken;
use drover_proto::{
    agent::v1::{
        GetJoinProgressRequest, JoinRequest, JoinResponse, join_service_client::JoinServiceClient,
    },
    v1::{
        self, ClusterStatus, CreateJoinTokenRequest, CreateNetworkRequest, GetStatusRequest,
        ListNetworksRequest, Network, cluster_service_client::ClusterServiceClient,
        identity_service_client::IdentityServiceClient,
        network_service_client::NetworkServiceClient,
    },
};
use drover_types::{ClusterId, NodeId};
use tonic::Status;

use super::{args::Role, routed};
use crate::{
    client::Cluster,
    commands::{Context, all_pages, call, identity::trust, network::require_modes, request_id},
    error::Error,
    login::{Credentials, Login},
};

pub(super) const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// A client that sends the token's secret only to controllers of the CA that the token pins.
pub(super) struct JoinClient {
    pub(super) token: JoinToken,
    cluster: Cluster,
}

impl JoinClient {
    pub(super) fn new(text: &str) -> Result<Self, Error> {
        let invalid = |problem: &str| {
            Error::Usage(format!(
                "the join token {problem}: run vpsctl join-command on a controller to get a new one"
            ))
        };
        // Terminals and mail programs wrap the long token.
        let token = JoinToken::decode(&text.split_whitespace().collect::<String>())
            .ok()
            .filter(|token| {
                !token.controllers.is_empty() && token.cluster.parse::<ClusterId>().is_ok()
            })
            .ok_or_else(|| invalid("is malformed or truncated"))?;
        if token.node != JoinToken::ANY_NODE {
            return Err(invalid("is from vpsctl node token, and only drover-agent accepts it"));
        }
        let cluster = Cluster::with_connector(
            &token.controllers,
            None,
            Credentials::new(None)?,
            |endpoint| token.channel(endpoint),
        )?;
        Ok(Self { token, cluster })
    }

    /// Checks the token, the node name and the controller address without changing the cluster.
    pub(super) async fn validate(&self, request: JoinRequest) -> Result<(), Error> {
        let request =
            JoinRequest { secret: self.token.secret.clone(), validate_only: true, ..request };
        call!(self, JoinServiceClient::join, request).map(drop).map_err(explain)
    }

    pub(super) async fn join(&self, request: JoinRequest) -> Result<JoinResponse, Error> {
        let request = JoinRequest { secret: self.token.secret.clone(), ..request };
        call!(self, call_again, JoinServiceClient::join, request).map_err(explain)
    }

    /// Why the node is not ready yet, if it is not.
    pub(super) async fn node_pending(&self, name: &str) -> Result<Option<String>, Error> {
        let request = GetJoinProgressRequest {
            secret: self.token.secret.clone(),
            node: NodeId::name_of(name),
        };
        let progress = call!(self, call_again, JoinServiceClient::get_join_progress, request)?;
        Ok(Some(progress.pending).filter(|reason| !reason.is_empty()))
    }
}

/// Replaces the usual hint about `--server` and `--ca`, which a join does not use.
fn explain(error: Error) -> Error {
    let Error::Unavailable { reason } = error else { return error };
    Status::unavailable(format!(
        "cannot connect to the controllers in the join token: {reason}. Check the network, the \
         firewall and this machine's clock"
    ))
    .into()
}

pub(super) fn connect(login: &Login) -> Result<Context, Error> {
    let credentials = Credentials::new(Some(&login.token))?;
    let cluster = Cluster::new(&login.servers, None, credentials, Some(&trust(&login.ca)?))?;
    Ok(Context { cluster, json: false })
}

pub(super) async fn status(admin: &Context) -> Result<ClusterStatus, Error> {
    call!(admin, call_again, ClusterServiceClient::get_status, GetStatusRequest {})
}

/// Why the controller is not a voting member yet, if it is not.
pub(super) async fn controller_pending(admin: &Context) -> Result<Option<String>, Error> {
    let status = status(admin).await?;
    let own = status.members.iter().find(|member| member.id == status.answered_by);
    let reason = if status.leader_id == 0 {
        "it has no leader; the controllers must be able to reach each other's API port"
    // Until it has received the cluster's state, a new member reports itself as a follower.
    // The applied index is sampled together with the role; `status.revision` may be a tick newer.
    } else if own.is_none_or(|member| member.applied_index == 0 || member.role == "learner") {
        "it has not caught up with the leader"
    } else {
        return Ok(None);
    };
    Ok(Some(reason.to_owned()))
}

/// Creates the routed network, unless an earlier run or another machine has.
pub(super) async fn ensure_network(admin: &Context, wanted: Network) -> Result<Network, Error> {
    require_modes(admin).await?;
    let request = ListNetworksRequest::default();
    let all = all_pages!(admin, NetworkServiceClient::list_networks, request, networks);
    if let Some(found) = all.into_iter().find(|found| routed::is_same(found, &wanted)) {
        return Ok(found);
    }
    eprintln!("creating the routed network");
    let request = CreateNetworkRequest {
        network: Some(wanted),
        request_id: request_id(),
        ..Default::default()
    };
    call!(admin, NetworkServiceClient::create_network, request).inspect_err(|_| {
        eprintln!(
            "This machine is set up, but the network was not created. Run this command again with \
             another --routed or --network-name, or use vpsctl network create."
        );
    })
}

pub(super) async fn create_token(
    context: &Context,
    role: Role,
    lifetime: Duration,
    revoke_others: bool,
) -> Result<v1::JoinToken, Error> {
    let request = CreateJoinTokenRequest {
        node: "nodes/-".into(),
        replace: false,
        allow_controller: role.has_controller(),
        lifetime: lifetime.try_into().ok(),
        revoke_others,
    };
    call!(context, IdentityServiceClient::create_join_token, request)
}
