//! Handlers of `drover.v1.IdentityService` and `drover.agent.v1.EnrolmentService`: enrolling and
//! revoking nodes, and switching the cluster to mandatory TLS.
//!
//! A node generates its own key and never changes it; the store records the key's hash. Renewal
//! issues another certificate for a known key, so it writes nothing and works even after the old
//! certificate has expired. Registering a new key requires a join token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use drover_identity::{
    Authority, Identity, JoinToken, Link as OpenLink, PeerIdentity, SigningRequest,
};
use drover_proto::agent::v1::enrolment_service_server::EnrolmentService;
use drover_proto::agent::v1::{Certificate, EnrolRequest, RenewRequest};
use drover_proto::raft::v1::link_service_client::LinkServiceClient;
use drover_proto::raft::v1::link_service_server::LinkService;
use drover_proto::raft::v1::{ListOwnLinksRequest, ListOwnLinksResponse};
use drover_proto::v1::identity_service_server::IdentityService;
use drover_proto::v1::{
    CreateJoinTokenRequest, EventSeverity, JoinToken as CreatedToken, Link, ListLinksRequest,
    ListLinksResponse, NodeState, RequireTlsRequest, RequireTlsResponse, RevokeNodeRequest,
    RevokeNodeResponse,
};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};

use crate::api::access::caller::{Identity as CallerIdentity, current, made_by};
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::{CLUSTER_KEY, NodeRecord, SECURITY_KEY, SecurityRecord, machines};
use crate::mtls::{self, EnrolmentRecord, MachineRecord, is_revoked};
use crate::store::{MemberStatus, Txn, View};
use crate::workflows::node::registry;
use crate::workflows::{Context, Refusal, millis, timestamp, tokens};
use drover_types::{NodeId, Reason, is_request_id};

/// Lifetime of a join token.
const TOKEN_TIME_MS: i64 = 3_600_000;
/// Maximum number of stored join tokens.
pub(super) const TOKENS_MAX: usize = 10_000;
/// Expired tokens are kept this long, so that errors can state the reason.
const TOKEN_KEPT_MS: i64 = 24 * 3_600_000;
/// Retention of revoked keys. It exceeds the lifetime of any certificate.
const REVOKED_KEPT_MS: i64 = 30 * 24 * 3_600_000;
/// Maximum number of expired rows that one call deletes from each table.
const SWEPT_MAX: usize = 100;
/// Retry interval for making a new cluster require TLS.
const REQUIRE_TLS_RETRY: Duration = Duration::from_secs(1);
/// Timeout for listing another controller's connections.
const LINKS_WAIT: Duration = Duration::from_secs(3);
/// Maximum number of plaintext peers named in an error.
const NAMED_MAX: usize = 20;

pub(super) fn precondition(subject: String, reason: Reason, message: impl Into<String>) -> Refusal {
    Refusal::precondition(subject, reason, message.into())
}

#[tonic::async_trait]
impl IdentityService for Service {
    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreatedToken>, Status> {
        if is_reusable(request.get_ref())? {
            return self.create_reusable_token(request.get_ref()).await.map(Response::new);
        }
        let node = validate::node("node", &request.get_ref().node)?;
        let roots = JoinToken::fingerprints(&self.authority()?.roots_pem)
            .map_err(|e| Status::internal(e.to_string()))?;
        let members = self.store.status().members;
        let token = JoinToken {
            cluster: self.cluster_id.clone(),
            node: node.as_str().to_owned(),
            controllers: members.into_iter().map(|member| member.address).collect(),
            roots,
            // 244 random bits.
            secret: crate::workflows::Ids::token(&crate::workflows::RandomIds),
        };
        let replace = request.get_ref().replace;
        // Allowed during recovery after a restore: an awaited node may need a token to connect.
        let (_, expire_ms) = self
            .decide_always(Instant::now() + CALL_WAIT, |cx, view| {
                create_token(cx, view, &token, replace)
            })
            .await?;
        Ok(Response::new(CreatedToken {
            token: token.encode(),
            node: node.name(),
            expire_time: Some(timestamp(expire_ms)),
        }))
    }

    async fn revoke_node(
        &self,
        request: Request<RevokeNodeRequest>,
    ) -> Result<Response<RevokeNodeResponse>, Status> {
        let node = validate::node("name", &request.get_ref().name)?;
        self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            Ok((revoke(cx, view, &node)?, ()))
        })
        .await?;
        Ok(Response::new(RevokeNodeResponse {}))
    }

    async fn list_links(
        &self,
        _request: Request<ListLinksRequest>,
    ) -> Result<Response<ListLinksResponse>, Status> {
        let links = self.all_links().await?;
        Ok(Response::new(ListLinksResponse { links, closed: self.mtls.links.policy().closed }))
    }

    async fn require_tls(
        &self,
        _request: Request<RequireTlsRequest>,
    ) -> Result<Response<RequireTlsResponse>, Status> {
        self.authority()?;
        // Only administrators may make this call, so any token here is an administrator's.
        if current().is_none_or(|caller| matches!(caller.identity, CallerIdentity::Anonymous)) {
            let message = "requiring authentication now would lock you out: create an \
                 administrator token (vpsctl token create NAME --role administrator) and log in \
                 with it (vpsctl login) first";
            return Err(precondition(CLUSTER_KEY.into(), Reason::NoToken, message).into());
        }
        let plain: Vec<_> = self.all_links().await?.into_iter().filter(|link| !link.tls).collect();
        if !plain.is_empty() {
            let named =
                plain.iter().take(NAMED_MAX).map(|link| format!("{}: {}", link.peer, link.detail));
            let mut named: Vec<_> = named.collect();
            if plain.len() > NAMED_MAX {
                named.push(format!("and {} more: vpsctl cluster status", plain.len() - NAMED_MAX));
            }
            let message = format!("some peers do not use TLS yet. {}", named.join("; "));
            return Err(precondition(CLUSTER_KEY.into(), Reason::PlainPeers, message).into());
        }
        self.close().await?;
        Ok(Response::new(RequireTlsResponse {}))
    }
}

impl Service {
    /// Records `--require-tls` in the replicated state once this member becomes the leader.
    pub async fn require_tls_from_start(self) {
        let mut lead = self.hub.lead();
        loop {
            if lead.borrow_and_update().is_some() {
                match self.close().await {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(%error, "cannot record the TLS requirement yet"),
                }
                sleep(REQUIRE_TLS_RETRY).await;
            } else if lead.changed().await.is_err() {
                return;
            }
        }
    }

    async fn close(&self) -> Result<(), Fault> {
        let decide = self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            let security = view.get::<SecurityRecord>(SECURITY_KEY);
            if security.as_ref().is_some_and(|row| row.value.closed) {
                return Ok((Txn::new(), ()));
            }
            let txn =
                change_security(Txn::new().term_is(cx.term), view, |stored| stored.closed = true);
            let message = "the cluster now requires TLS and authentication".to_owned();
            let event =
                cx.event(EventSeverity::Info, CLUSTER_KEY.into(), Reason::TlsRequired, message);
            Ok((txn.put(&event), ()))
        });
        decide.await.map(drop)
    }
}

#[tonic::async_trait]
impl EnrolmentService for Service {
    async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<Certificate>, Status> {
        let EnrolRequest { node, node_uid, secret, signing_request } = request.into_inner();
        let node = validate::node("node", &node)?;
        if !is_request_id(&node_uid) {
            return Err(
                invalid("node_uid", &node_uid, "a UUID that is stored on the node's disk").into()
            );
        }
        let signing = parse_signing_request(&signing_request)?;
        let authority = self.authority()?;
        self.check_members_use_tls()?;
        let machine = MachineRecord {
            node: node.as_str().to_owned(),
            key: signing.key_fingerprint.clone(),
            uid: node_uid,
            ..MachineRecord::default()
        };
        let hash = JoinToken::hash(&secret);
        self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            Ok((enrol(cx, view, &machine, &hash)?, ()))
        })
        .await?;
        self.certify(&authority, &machine, &signing)
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<Certificate>, Status> {
        let RenewRequest { node, signing_request } = request.into_inner();
        let node = validate::node("node", &node)?;
        let signing = parse_signing_request(&signing_request)?;
        let authority = self.authority()?;
        let view = self.read().await?;
        let key = format!("{node}/{}", signing.key_fingerprint);
        let again = format!("run `vpsctl node token {node}` and give the token to the agent");
        let machine = view.get::<MachineRecord>(&key).ok_or_else(|| {
            let message = format!("{} has not joined with this key: {again}", node.name());
            precondition(node.name(), Reason::NodeNotJoined, message)
        })?;
        if is_revoked(&machine.value) {
            let message = format!("{} was revoked. To rejoin, {again}", node.name());
            return Err(precondition(node.name(), Reason::NodeRevoked, message).into());
        }
        self.certify(&authority, &machine.value, &signing)
    }
}

#[tonic::async_trait]
impl LinkService for Service {
    async fn list_own_links(
        &self,
        _request: Request<ListOwnLinksRequest>,
    ) -> Result<Response<ListOwnLinksResponse>, Status> {
        Ok(Response::new(ListOwnLinksResponse { links: self.own_links() }))
    }
}

impl Service {
    pub(super) fn authority(&self) -> Result<Arc<Authority>, Refusal> {
        self.mtls.authority().ok_or_else(|| {
            let message = format!(
                "controller {} has no certificate authority (CA): create one with vpsctl cluster \
                 init, and start all controllers with --tls-dir",
                self.member
            );
            precondition(CLUSTER_KEY.into(), Reason::NoAuthority, message)
        })
    }

    fn certify(
        &self,
        authority: &Authority,
        machine: &MachineRecord,
        signing: &SigningRequest,
    ) -> Result<Response<Certificate>, Status> {
        let identity = Identity::node(&self.cluster_id, &machine.node, &machine.uid);
        let chain = authority.certify(&identity, signing, SystemTime::now());
        let chain = chain.map_err(|e| Status::internal(e.to_string()))?;
        Ok(Response::new(Certificate { chain, roots: authority.roots_pem.clone() }))
    }

    /// A node with a certificate uses only TLS, so it could not connect to a plaintext leader.
    fn check_members_use_tls(&self) -> Result<(), Refusal> {
        let members = self.store.status().members;
        let links = self.mtls.links.open_links();
        let plain = links.iter().find(|link| {
            let is_member =
                |member: &MemberStatus| link.expected == format!("controller {}", member.id);
            !link.incoming
                && link.peer.identity == PeerIdentity::Plain
                && members.iter().any(is_member)
        });
        match plain {
            None => Ok(()),
            Some(link) => {
                let message = format!(
                    "{} does not use TLS yet: start it with --tls-dir first, or nodes cannot \
                     connect when it becomes the leader",
                    link.expected
                );
                Err(precondition(CLUSTER_KEY.into(), Reason::PlainMember, message))
            }
        }
    }

    /// This controller's peers, and whether each uses TLS.
    fn own_links(&self) -> Vec<Link> {
        let mut links = BTreeMap::new();
        let mut add = |peer: String, tls: bool, detail: String| {
            let link = Link { peer: peer.clone(), controller: self.member, tls, detail };
            links.insert((peer, tls), link);
        };
        for OpenLink { peer, incoming, expected } in self.mtls.links.open_links() {
            match &peer.identity {
                PeerIdentity::Machine(verified) => {
                    add(verified.identity.machine.to_string(), true, String::new());
                }
                PeerIdentity::Anonymous => add(peer.address.ip().to_string(), true, String::new()),
                PeerIdentity::Refused(problem) => {
                    add(peer.address.ip().to_string(), true, problem.to_string());
                }
                PeerIdentity::Plain if !incoming => {
                    let detail = format!("connected without TLS at {}", peer.address);
                    add(expected, false, detail);
                }
                // Listed below, together with the services that it called.
                PeerIdentity::Plain => {}
            }
        }
        for caller in self.mtls.links.plain_callers() {
            // Ignore past calls by machines: their current state is checked directly.
            let is_public = |service: &&str| {
                !["drover.raft.", "drover.agent."].iter().any(|of| service.starts_with(of))
            };
            let services: Vec<_> =
                caller.services.iter().map(String::as_str).filter(is_public).collect();
            if services.is_empty() {
                continue;
            }
            let detail = format!(
                "called {} on controller {} without TLS {} s ago (listed for 5 minutes)",
                services.join(", "),
                self.member,
                caller.ago.as_secs()
            );
            add(caller.address.to_string(), false, detail);
        }
        links.into_values().collect()
    }

    /// The peers of all controllers, and the nodes without a certificate.
    async fn all_links(&self) -> Result<Vec<Link>, Status> {
        let view = self.read().await?;
        let members = self.store.status().members;
        let others = members.iter().filter(|member| member.id != self.member);
        let asked = others.map(|member| async move {
            let asked = timeout(LINKS_WAIT, self.links_of(member)).await;
            let failed = |reason: &str| {
                let detail = format!("cannot list its connections: {reason}");
                let peer = format!("controller {}", member.id);
                vec![Link { peer, controller: member.id, tls: false, detail }]
            };
            match asked {
                Ok(Ok(links)) => links,
                Ok(Err(status)) => failed(status.message()),
                Err(_) => failed("no response"),
            }
        });
        let mut links = self.own_links();
        links.extend(join_all(asked).await.into_iter().flatten());
        for row in view.all::<NodeRecord>() {
            let id = &row.value.id;
            if mtls::machine(&view, id).is_none() {
                let detail = format!(
                    "has no certificate: pass a token from `vpsctl node token {id}` to \
                         --join-token-file"
                );
                links.push(Link { peer: format!("node {id}"), controller: 0, tls: false, detail });
            }
        }
        Ok(links)
    }

    async fn links_of(&self, member: &MemberStatus) -> Result<Vec<Link>, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{}", member.address))
            .map_err(|e| Status::unavailable(format!("{}: {e}", member.address)))?;
        let mut client = LinkServiceClient::new(self.mtls.controller(&endpoint));
        Ok(client.list_own_links(ListOwnLinksRequest {}).await?.into_inner().links)
    }
}

fn parse_signing_request(pem: &str) -> Result<SigningRequest, Refusal> {
    SigningRequest::parse(pem)
        .map_err(|e| invalid("signing_request", &e.to_string(), "PKCS#10, in PEM"))
}

fn change_security(txn: Txn, view: &View, change: impl FnOnce(&mut SecurityRecord)) -> Txn {
    let row = view.get::<SecurityRecord>(SECURITY_KEY);
    let txn = match &row {
        Some(row) => txn.unchanged(row),
        None => txn.absent::<SecurityRecord>(SECURITY_KEY),
    };
    let mut security = row.map(|row| row.value).unwrap_or_default();
    change(&mut security);
    txn.put(&security)
}

/// Stores the token's hash and returns its wall-clock expiry time.
fn create_token(
    cx: &Context<'_>,
    view: &View,
    token: &JoinToken,
    replace: bool,
) -> Result<(Txn, i64), Fault> {
    if replace {
        check_replaceable(cx, &NodeId::trusted(&token.node))?;
    }
    let swept = sweep(cx, view, Txn::new());
    if view.count::<EnrolmentRecord>() >= TOKENS_MAX && swept.is_empty() {
        let message = format!(
            "the limit of {TOKENS_MAX} join tokens is reached: tokens are deleted one day \
                 after they expire"
        );
        return Err(precondition(CLUSTER_KEY.into(), Reason::JoinTokens, message).into());
    }
    let record = EnrolmentRecord {
        hash: JoinToken::hash(&token.secret),
        node: token.node.clone(),
        expire_clock_ms: cx.clock_ms() + TOKEN_TIME_MS,
        replace,
        ..EnrolmentRecord::default()
    };
    let txn = put_as_caller(view, swept.term_is(cx.term), record)?;
    Ok((txn, cx.now.wall_ms + TOKEN_TIME_MS))
}

/// Stores a join token as a descendant of the caller's API token.
pub(super) fn put_as_caller(
    view: &View,
    mut txn: Txn,
    mut record: EnrolmentRecord,
) -> Result<Txn, Refusal> {
    if let Some(maker) = tokens::maker(view, &made_by())? {
        tokens::identity(&maker.value).clone_into(&mut record.made_by);
        txn = txn.unchanged(&maker);
    }
    Ok(txn.put(&record))
}

/// Refuses to replace a node whose agent still runs: its domains would run twice (I1).
fn check_replaceable(cx: &Context<'_>, node: &NodeId) -> Result<(), Refusal> {
    let row = cx.world.nodes.get(node).ok_or_else(|| Refusal::NotFound { name: node.name() })?;
    // A new leader has no report of any node at first.
    let is_connected = cx
        .observed
        .nodes
        .get(node)
        .map_or_else(|| row.value.state() == NodeState::Ready, |report| report.connected);
    if is_connected {
        let message = format!(
            "the agent of {} is still connected: only a host that was reinstalled can be replaced",
            node.name()
        );
        return Err(precondition(node.name(), Reason::NodeConnected, message));
    }
    Ok(())
}

/// Deletes expired tokens and revoked keys after their retention time.
pub(super) fn sweep(cx: &Context<'_>, view: &View, mut txn: Txn) -> Txn {
    let is_old = |row: &EnrolmentRecord| cx.clock_ms() > row.expire_clock_ms + TOKEN_KEPT_MS;
    for row in view.all::<EnrolmentRecord>().filter(|row| is_old(&row.value)).take(SWEPT_MAX) {
        txn = txn.delete::<EnrolmentRecord>(&row.value.hash);
    }
    let is_old = |row: &MachineRecord| {
        let revoked = row.revoke_time.as_ref();
        revoked.is_some_and(|time| cx.now.wall_ms > millis(time) + REVOKED_KEPT_MS)
    };
    for row in view.all::<MachineRecord>().filter(|row| is_old(&row.value)).take(SWEPT_MAX) {
        txn = txn.delete::<MachineRecord>(crate::store::Record::key(&row.value));
    }
    txn
}

/// Registers a node's key in exchange for a join token.
fn enrol(
    cx: &Context<'_>,
    view: &View,
    machine: &MachineRecord,
    hash: &str,
) -> Result<Txn, Refusal> {
    let node = &machine.node;
    let name = NodeId::name_of(node);
    let refuse = |reason, message: &str| {
        let message = format!("the join token {message}; get a new one: vpsctl node token {node}");
        precondition(name.clone(), reason, message)
    };
    let token = view.get::<EnrolmentRecord>(hash);
    let token = token.ok_or_else(|| {
        refuse(Reason::JoinTokenUnknown, "is not known to this cluster, or was revoked")
    })?;
    if token.value.node != *node {
        let message = format!("is for node {}, and this is node {node}", token.value.node);
        return Err(refuse(Reason::JoinTokenOtherNode, &message));
    }
    let known = view.get::<MachineRecord>(&crate::store::Record::key(machine));
    if known.is_some_and(|row| is_revoked(&row.value)) {
        return Err(refuse(Reason::NodeRevoked, "was presented with a revoked key"));
    }
    if token.value.used_by == machine.key {
        // A retry after a lost response.
        return Ok(Txn::new());
    }
    if !token.value.used_by.is_empty() {
        return Err(refuse(Reason::JoinTokenUsed, "was already used"));
    }
    if cx.clock_ms() > token.value.expire_clock_ms {
        return Err(refuse(Reason::JoinTokenExpired, "has expired (it is valid for one hour)"));
    }
    let (id, mut txn) = (NodeId::trusted(node), Txn::new().term_is(cx.term));
    if let Some(stored) = cx.world.nodes.get(&id).filter(|stored| stored.value.uid != machine.uid) {
        if !token.value.replace {
            let message = format!(
                "{name} is registered with node_uid {}, this agent has {}. If the host was reinstalled, it gets \
                 its domains and disks back with a token from: vpsctl node token {node} --replace. If this is \
                 another machine, give it another name",
                stored.value.uid, machine.uid
            );
            return Err(precondition(name, Reason::NodeUidMismatch, message));
        }
        check_replaceable(cx, &id)?;
        let message = "a new installation has taken over the node's domains and volumes".into();
        let event = cx.event(EventSeverity::Warning, id.name(), Reason::NodeReplaced, message);
        let replaced = NodeRecord { uid: machine.uid.clone(), ..stored.value.clone() };
        txn = txn.unchanged(stored).put(&replaced).put(&event);
    }
    let now = Some(timestamp(cx.now.wall_ms));
    let used = EnrolmentRecord { used_by: machine.key.clone(), ..token.value.clone() };
    let joined = MachineRecord { join_time: now, ..machine.clone() };
    let event = cx.event(
        EventSeverity::Info,
        name,
        Reason::NodeJoined,
        "the node joined and received a certificate".into(),
    );
    // A node has one valid key. The previous one may be compromised.
    let txn = revoke_keys(cx, view, node, &machine.key, txn);
    let txn = txn.unchanged(&token).put(&used).put(&joined).put(&event);
    Ok(txn)
}

/// Adds writes that revoke all of a node's keys except `kept`.
fn revoke_keys(cx: &Context<'_>, view: &View, node: &str, kept: &str, mut txn: Txn) -> Txn {
    let valid = machines(view, node).into_iter();
    let valid: Vec<_> =
        valid.filter(|row| !is_revoked(&row.value) && row.value.key != kept).collect();
    if valid.is_empty() {
        return txn;
    }
    for row in valid {
        let revoke_time = Some(timestamp(cx.now.wall_ms));
        txn = txn.unchanged(&row).put(&MachineRecord { revoke_time, ..row.value.clone() });
    }
    change_security(txn, view, |stored| stored.revocations += 1)
}

fn revoke(cx: &Context<'_>, view: &View, node: &NodeId) -> Result<Txn, Refusal> {
    if machines(view, node.as_str()).is_empty() {
        return match cx.world.nodes.get(node) {
            None => Err(Refusal::NotFound { name: node.name() }),
            Some(_) => {
                let message = format!("{} has no certificate to revoke", node.name());
                Err(precondition(node.name(), Reason::NodeNotJoined, message))
            }
        };
    }
    let txn = revoke_keys(cx, view, node.as_str(), "", Txn::new().term_is(cx.term));
    if txn.writes().is_empty() {
        return Ok(Txn::new());
    }
    let message = "the node's certificate was revoked; its domains keep running".to_owned();
    let event = cx.event(EventSeverity::Warning, node.name(), Reason::NodeRevoked, message);
    Ok(txn.put(&event))
}

/// Deletes a node with its credentials: its key, and the join tokens that were issued for its name.
/// A node that has a certificate but no row, because it has never connected, is deleted too.
pub(super) fn delete_node(
    cx: &Context<'_>,
    view: &View,
    node: &NodeId,
    etag: &str,
) -> Result<Txn, Refusal> {
    let has_only_a_key =
        !cx.world.nodes.contains_key(node) && mtls::machine(view, node.as_str()).is_some();
    let mut txn = match has_only_a_key && etag.is_empty() {
        true => revoke(cx, view, node)?,
        false => revoke_keys(cx, view, node.as_str(), "", registry::delete_node(cx, node, etag)?),
    };
    for row in view.all::<EnrolmentRecord>().filter(|row| row.value.node == node.as_str()) {
        txn = txn.delete::<EnrolmentRecord>(&row.value.hash);
    }
    Ok(txn)
}

/// Whether a reusable token is requested. Rejects options of the other kind of token.
fn is_reusable(request: &CreateJoinTokenRequest) -> Result<bool, Refusal> {
    let reusable = request.node == "nodes/-";
    if reusable && request.replace {
        return Err(invalid("node", &request.node, "an existing node, when replace is set"));
    }
    if !reusable
        && (request.allow_controller || request.revoke_others || request.lifetime.is_some())
    {
        let accepted = "nodes/-, when allow_controller, lifetime or revoke_others is set";
        return Err(invalid("node", &request.node, accepted));
    }
    Ok(reusable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Observed, World};
    use crate::store::State;
    use crate::workflows::{Now, RandomIds, Settings};

    /// A minimal cluster: only the state and the clock.
    struct Cluster {
        state: State,
        clock_ms: i64,
    }

    impl Cluster {
        fn decide<T>(
            &mut self,
            decide: impl FnOnce(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
        ) -> Result<T, String> {
            let view = View::from(self.state.clone());
            let (world, observed) = (World::load(&view), Observed::default());
            let now = Now { wall_ms: self.clock_ms, clock_ms: self.clock_ms, ..Now::default() };
            let cx = Context {
                world: &world,
                observed: &observed,
                cached_view: None,
                now,
                term: 1,
                leader_since_ms: 0,
                settings: &Settings::default(),
                ids: &RandomIds,
            };
            let (txn, answer) = decide(&cx, &view).map_err(|fault| fault.to_string())?;
            let outcome = self.state.apply(1, &txn, |_, _| {});
            std::assert_matches!(outcome, crate::store::Outcome::Committed { .. });
            Ok(answer)
        }

        fn token(&mut self, secret: &str) {
            let token = JoinToken {
                cluster: "c".into(),
                node: "host1".into(),
                controllers: Vec::new(),
                roots: Vec::new(),
                secret: secret.into(),
            };
            self.decide(|cx, view| create_token(cx, view, &token, false)).unwrap();
        }

        fn enrol(&mut self, secret: &str, key: &str) -> Result<(), String> {
            let machine = MachineRecord {
                node: "host1".into(),
                key: key.into(),
                uid: "u".into(),
                ..MachineRecord::default()
            };
            let hash = JoinToken::hash(secret);
            self.decide(|cx, view| Ok((enrol(cx, view, &machine, &hash)?, ())))
        }
    }

    #[test]
    fn token_expires_after_an_hour_and_is_deleted_a_day_later() {
        let mut cluster = Cluster { state: State::default(), clock_ms: 1_000_000 };
        cluster.token("old");
        cluster.clock_ms += TOKEN_TIME_MS + 1;
        let refused = cluster.enrol("old", "k1").unwrap_err();
        assert!(refused.contains("has expired") && refused.contains("vpsctl node token host1"));
        cluster.token("new");
        cluster.enrol("new", "k1").unwrap();
        cluster.clock_ms += TOKEN_KEPT_MS;
        cluster.token("third");
        let refused = cluster.enrol("old", "k2").unwrap_err();
        assert!(refused.contains("is not known"), "{refused}");
        assert_eq!(View::from(cluster.state.clone()).count::<EnrolmentRecord>(), 2);
    }

    #[test]
    fn a_replacing_token_hands_a_node_to_a_new_installation() {
        let mut cluster = Cluster { state: State::default(), clock_ms: 1_000_000 };
        let token = JoinToken {
            cluster: "c".into(),
            node: "host1".into(),
            controllers: Vec::new(),
            roots: Vec::new(),
            secret: "replacing".into(),
        };
        for state in [NodeState::Ready, NodeState::Lost] {
            let node = NodeRecord {
                id: "host1".into(),
                uid: "old".into(),
                state: state.into(),
                ..NodeRecord::default()
            };
            cluster.state.apply(1, &Txn::new().put(&node), |_, _| {});
            let created = cluster.decide(|cx, view| create_token(cx, view, &token, true));
            assert_eq!(created.is_ok(), state == NodeState::Lost, "{created:?}");
        }
        cluster.token("ordinary");
        assert!(cluster.enrol("ordinary", "k1").unwrap_err().contains("host1 --replace"));
        cluster.enrol("replacing", "k1").unwrap();
        assert_eq!(View::from(cluster.state).get::<NodeRecord>("host1").unwrap().value.uid, "u");
    }

    /// Enrolling a new key revokes the previous one.
    #[test]
    fn rejoining_revokes_the_previous_key() {
        let mut cluster = Cluster { state: State::default(), clock_ms: 1_000_000 };
        for (secret, key) in [("a", "k1"), ("b", "k2")] {
            cluster.token(secret);
            cluster.enrol(secret, key).unwrap();
        }
        let view = View::from(cluster.state.clone());
        let rows = machines(&view, "host1");
        let revoked: Vec<_> = rows.iter().map(|row| is_revoked(&row.value)).collect();
        assert_eq!(revoked, [true, false]);
        assert_eq!(mtls::machine(&view, "host1").unwrap().value.key, "k2");
        assert_eq!(view.get::<SecurityRecord>(SECURITY_KEY).unwrap().value.revocations, 1);
        // Revoked keys are eventually deleted; the valid key stays.
        cluster.clock_ms += REVOKED_KEPT_MS + 1;
        cluster.token("c");
        assert_eq!(View::from(cluster.state.clone()).count::<MachineRecord>(), 1);
    }
}
