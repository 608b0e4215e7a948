//! Mutual TLS with controller processes: node enrolment, renewal and revocation, and enabling TLS
//! on a running cluster.

#![allow(clippy::unwrap_used)]
#![allow(dead_code)] // the group's helpers are shared with other tests

mod group;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_identity::{
    Credentials, Dialer, ExpectedPeer, JoinToken, Links, SigningRequest, TlsMode, Trust,
    create_intermediate, create_root, new_key_pem,
};
use drover_proto::agent::v1::enrolment_service_client::EnrolmentServiceClient;
use drover_proto::agent::v1::join_service_client::JoinServiceClient;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, Certificate, ControllerMessage, EnrolRequest, Hello, JoinRequest, RenewRequest,
    agent_message, controller_message,
};
use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::identity_service_client::IdentityServiceClient;
use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::{
    CreateJoinTokenRequest, CreateTokenRequest, DeleteNodeRequest, Link, ListLinksRequest,
    ListNodesRequest, RequireTlsRequest, RevokeNodeRequest, RevokeTokenRequest, Role, Token,
};
use group::process::{Processes, Rpc, TRY_INTERVAL, hello};
use group::within;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

const CLUSTER: &str = "process-test";

/// Writes the controllers' CA files and returns the root.
fn authority(dir: &Path) -> String {
    let root = create_root(CLUSTER).unwrap();
    let (chain, key) = create_intermediate(CLUSTER, &root.0, &root.1).unwrap();
    std::fs::write(dir.join("ca.crt"), &root.0).unwrap();
    std::fs::write(dir.join("tls.crt"), chain).unwrap();
    std::fs::write(dir.join("tls.key"), key).unwrap();
    root.0
}

/// A node's credentials.
struct Node {
    name: String,
    key: String,
    certificate: Certificate,
}

struct Session {
    messages: Streaming<ControllerMessage>,
    _inputs: mpsc::Sender<AgentMessage>,
}

impl Session {
    /// The first message after Welcome.
    async fn second(&mut self) -> controller_message::Message {
        within(self.messages.message()).await.unwrap().unwrap();
        within(self.messages.message()).await.unwrap().unwrap().message.unwrap()
    }
}

fn admin(processes: &Processes, id: usize) -> IdentityServiceClient<Rpc> {
    IdentityServiceClient::new(processes.channel(id))
}

async fn count_nodes(processes: &Processes, id: usize) -> usize {
    let mut client = NodeServiceClient::new(processes.channel(id));
    within(async {
        loop {
            match client.list_nodes(ListNodesRequest::default()).await {
                Ok(answer) => return answer.into_inner().nodes.len(),
                Err(_) => sleep(TRY_INTERVAL).await,
            }
        }
    })
    .await
}

async fn token(processes: &Processes, node: &str) -> JoinToken {
    let mut client = admin(processes, 1);
    let request = CreateJoinTokenRequest { node: format!("nodes/{node}"), ..Default::default() };
    JoinToken::decode(&within(client.create_join_token(request)).await.unwrap().into_inner().token)
        .unwrap()
}

impl Node {
    async fn join(name: &str, token: &JoinToken) -> Result<Self, Status> {
        Self::join_with(name, token, new_key_pem().unwrap()).await
    }

    async fn join_with(name: &str, token: &JoinToken, key: String) -> Result<Self, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{}", token.controllers[0])).unwrap();
        let request = EnrolRequest {
            node: format!("nodes/{name}"),
            node_uid: hello(name).node_uid,
            secret: token.secret.clone(),
            signing_request: SigningRequest::create(&key).unwrap(),
        };
        let mut client = EnrolmentServiceClient::new(token.channel(&endpoint));
        let certificate = within(client.enrol(request)).await?.into_inner();
        Ok(Self { name: name.into(), key, certificate })
    }

    /// Renews without presenting a client certificate, as a node with an expired one does.
    async fn renew(&self, processes: &Processes) -> Result<Certificate, Status> {
        let signing_request = SigningRequest::create(&self.key).unwrap();
        let request = RenewRequest { node: format!("nodes/{}", self.name), signing_request };
        let mut client = EnrolmentServiceClient::new(processes.channel(2));
        within(client.renew(request)).await.map(tonic::Response::into_inner)
    }

    fn dialer(&self) -> Dialer {
        let Certificate { chain, roots } = &self.certificate;
        let credentials = Credentials::new(chain, &self.key, roots).unwrap();
        Dialer::new(watch::channel(Some(Arc::new(credentials))).1, Links::default())
    }

    /// Opens a session with the leader.
    async fn session(&self, processes: &Processes, hello: &Hello) -> Result<Session, Status> {
        within(async {
            for id in (1..=3).cycle() {
                let endpoint =
                    Endpoint::from_shared(format!("http://{}", processes.address(id))).unwrap();
                let connected = self
                    .dialer()
                    .connect(&endpoint, ExpectedPeer::AnyController, TlsMode::Tls)
                    .await;
                match open(connected.unwrap(), hello).await {
                    Err(status) if status.code() == Code::Unavailable => sleep(TRY_INTERVAL).await,
                    other => return other,
                }
            }
            unreachable!()
        })
        .await
    }
}

async fn open(channel: Channel, hello: &Hello) -> Result<Session, Status> {
    let (inputs, outgoing) = mpsc::channel(4);
    let message = Some(agent_message::Message::Hello(hello.clone()));
    inputs.send(AgentMessage { message }).await.unwrap();
    let opened =
        SessionServiceClient::new(channel).open_session(ReceiverStream::new(outgoing)).await;
    Ok(Session { messages: opened?.into_inner(), _inputs: inputs })
}

async fn links(processes: &Processes) -> Vec<Link> {
    let mut client = admin(processes, 1);
    within(client.list_links(ListLinksRequest {})).await.unwrap().into_inner().links
}

async fn require_tls(processes: &Processes) -> Result<(), Status> {
    let mut client = admin(processes, 2);
    within(client.require_tls(RequireTlsRequest {})).await.map(drop)
}

/// Enables TLS member by member, enrols the node, then requires TLS. The cluster works at each
/// step, and errors name the missing steps.
#[tokio::test(flavor = "multi_thread")]
async fn tls_is_enabled_on_a_running_cluster() {
    let files = tempfile::tempdir().unwrap();
    let root = authority(files.path());
    let flags = ["--tls-dir", files.path().to_str().unwrap()];
    let mut processes = Processes::new(3);
    for id in 1..=3 {
        processes.start(id);
    }
    processes.leader().await;
    processes.register("n-1").await;
    let refused = require_tls(&processes).await.unwrap_err();
    assert!(refused.message().contains("vpsctl cluster init"), "{refused}");

    for id in 1..=3 {
        assert!(processes.terminate(id).await.success());
        processes.start_with(id, &flags);
        processes.leader().await;
        processes.register(&format!("n-{}", id + 1)).await;
    }
    // A restart clears a member's list of plaintext callers. From here on this process uses TLS
    // too.
    processes.trust = Some(Trust::new(&root, None).unwrap());
    for id in 1..=3 {
        assert!(processes.terminate(id).await.success());
        processes.start_with(id, &flags);
        processes.leader().await;
    }
    within(async {
        let speaks = |links: &[Link], id| {
            let name = format!("controller {id}");
            links.iter().any(|link| link.peer == name)
                && links.iter().all(|l| l.peer != name || l.tls)
        };
        loop {
            let links = links(&processes).await;
            if (1..=3).all(|id| speaks(&links, id)) {
                return;
            }
            sleep(TRY_INTERVAL).await;
        }
    })
    .await;

    let endpoint = Endpoint::from_shared(format!("http://{}", processes.address(1))).unwrap();
    let without_token = drover_identity::channel(&endpoint, processes.trust.as_ref());
    let mut nobody = IdentityServiceClient::new(without_token);
    let refused = within(nobody.require_tls(RequireTlsRequest {})).await.unwrap_err();
    assert!(refused.message().contains("vpsctl token create"), "{refused}");
    let refused = require_tls(&processes).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused
            .message()
            .contains("node n-1: has no certificate: pass a token from `vpsctl node token n-1`"),
        "{refused}"
    );

    let mut nodes = Vec::new();
    for name in ["n-1", "n-2", "n-3", "n-4"] {
        nodes.push(Node::join(name, &token(&processes, name).await).await.unwrap());
    }
    let mut session = nodes[0].session(&processes, &hello("n-1")).await.unwrap();
    let controller_message::Message::Trust(trust) = session.second().await else {
        panic!("no trust")
    };
    assert_eq!((trust.closed, trust.roots.as_str()), (false, root.as_str()));
    require_tls(&processes).await.unwrap();
    // The session stays open and receives the new policy.
    loop {
        let message = within(session.messages.message()).await.unwrap().unwrap();
        if let Some(controller_message::Message::Trust(trust)) = message.message {
            assert!(trust.closed);
            break;
        }
    }
    let with_tls = processes.trust.take();
    within(async {
        loop {
            match processes.status(3).await {
                Err(status) if status.code() == Code::Unauthenticated => {
                    assert!(status.message().contains("vpsctl with --ca FILE"), "{status}");
                    return;
                }
                // Not yet applied there.
                _ => sleep(TRY_INTERVAL).await,
            }
        }
    })
    .await;
    processes.trust = with_tls;
    assert_eq!(count_nodes(&processes, 3).await, 4);
    // A restarted member still requires TLS, and does not run without it.
    processes.kill(1);
    processes.start(1);
    let (code, error) = processes.has_ended(1).await;
    assert!(code == Some(1) && error.contains("requires TLS, but --tls-dir is not set"), "{error}");
    processes.start_with(1, &flags);
    processes.leader().await;
    assert_eq!(count_nodes(&processes, 1).await, 4);
}

/// A join token admits one node, once. A revoked node is disconnected within a second.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_renews_and_is_revoked() {
    let files = tempfile::tempdir().unwrap();
    let root = authority(files.path());
    let flags = ["--tls-dir", files.path().to_str().unwrap(), "--require-tls"];
    let mut processes = Processes::new(3);
    processes.trust = Some(Trust::new(&root, None).unwrap());
    for id in 1..=3 {
        processes.start_with(id, &flags);
    }
    processes.leader().await;

    let good = token(&processes, "n-1").await;
    let refused = Node::join("n-2", &good).await.err().unwrap();
    assert!(refused.message().contains("is for node n-1, and this is node n-2"), "{refused}");
    let guessed = JoinToken { secret: "guessed".into(), ..good.clone() };
    let refused = Node::join("n-1", &guessed).await.err().unwrap();
    assert!(refused.message().contains("is not known to this cluster"), "{refused}");
    let node = Node::join("n-1", &good).await.unwrap();
    // The same key is a retry after a lost response. A different key is another machine.
    Node::join_with("n-1", &good, node.key.clone()).await.unwrap();
    let refused = Node::join("n-1", &good).await.err().unwrap();
    assert!(refused.message().contains("was already used"), "{refused}");
    assert!(refused.message().contains("vpsctl node token n-1"), "{refused}");

    let mut session = node.session(&processes, &hello("n-1")).await.unwrap();
    session.second().await;
    let refused = node.session(&processes, &hello("n-2")).await.err().unwrap();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    node.renew(&processes).await.unwrap();
    let other = Node {
        key: new_key_pem().unwrap(),
        name: "n-1".into(),
        certificate: node.certificate.clone(),
    };
    let refused = other.renew(&processes).await.unwrap_err();
    assert!(refused.message().contains("has not joined with this key"), "{refused}");

    let mut client = admin(&processes, 3);
    let begun = Instant::now();
    client.revoke_node(RevokeNodeRequest { name: "nodes/n-1".into() }).await.unwrap();
    while let Ok(Some(_)) = within(session.messages.message()).await {}
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    // A follower applies the revocation slightly later, and resets any connection opened until then.
    let refused = within(async {
        loop {
            let status = node.session(&processes, &hello("n-1")).await.err().unwrap();
            if std::error::Error::source(&status).is_none() {
                break status;
            }
        }
    })
    .await;
    assert!(refused.message().contains("node n-1 was revoked"), "{refused}");
    let refused = node.renew(&processes).await.unwrap_err();
    assert!(refused.message().contains("was revoked"), "{refused}");

    // A new token admits the node with a new key. The old key stays revoked.
    let again = Node::join("n-1", &token(&processes, "n-1").await).await.unwrap();
    again.session(&processes, &hello("n-1")).await.unwrap();
    node.session(&processes, &hello("n-1")).await.err().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_node_and_a_revoked_tokens_join_tokens_admit_nobody() {
    let files = tempfile::tempdir().unwrap();
    let root = authority(files.path());
    let mut processes = Processes::new(3);
    processes.trust = Some(Trust::new(&root, None).unwrap());
    for id in 1..=3 {
        processes.start_with(id, &["--tls-dir", files.path().to_str().unwrap(), "--require-tls"]);
    }
    processes.leader().await;
    let mut nodes = Vec::new();
    for name in ["n-1", "n-2", "never-connected"] {
        nodes.push(Node::join(name, &token(&processes, name).await).await.unwrap());
    }
    nodes[0].session(&processes, &hello("n-1")).await.unwrap().second().await;
    let mut neighbour = nodes[1].session(&processes, &hello("n-2")).await.unwrap();
    let spare = token(&processes, "n-1").await;

    let mut client = NodeServiceClient::new(processes.channel(1));
    for node in [&nodes[0], &nodes[2]] {
        let request =
            DeleteNodeRequest { name: format!("nodes/{}", node.name), ..Default::default() };
        // The leader notices the end of the session a little later.
        within(async {
            while client.delete_node(request.clone()).await.is_err() {
                sleep(TRY_INTERVAL).await;
            }
        })
        .await;
        let refused = node.renew(&processes).await.unwrap_err();
        assert!(refused.message().contains("was revoked"), "{refused}");
    }
    // The other agents refuse both keys from now on.
    loop {
        let message = within(neighbour.messages.message()).await.unwrap().unwrap().message;
        if matches!(message, Some(controller_message::Message::Trust(it)) if it.revoked_keys.len() == 2)
        {
            break;
        }
    }
    nodes[0].session(&processes, &hello("n-1")).await.err().unwrap();
    Node::join("n-1", &spare).await.err().unwrap();
    let fresh = token(&processes, "n-1").await;
    Node::join_with("n-1", &fresh, nodes[0].key.clone()).await.err().unwrap();
    let again = Node::join("n-1", &fresh).await.unwrap();
    again.session(&processes, &hello("n-1")).await.unwrap();

    let mut access = AccessServiceClient::new(processes.channel(1));
    let name = "tokens/installer".to_owned();
    let token = Some(Token { name: name.clone(), role: Role::Operator.into(), ..Token::default() });
    let created = access.create_token(CreateTokenRequest { token, lifetime: None }).await.unwrap();
    let bearer = format!("Bearer {}", created.into_inner().secret);
    let endpoint = Endpoint::from_shared(format!("http://{}", processes.address(1))).unwrap();
    let channel = drover_identity::channel(&endpoint, processes.trust.as_ref());
    let issue = async |node: &str| {
        let mut request =
            tonic::Request::new(CreateJoinTokenRequest { node: node.into(), ..Default::default() });
        request.metadata_mut().insert("authorization", bearer.parse().unwrap());
        let issued = IdentityServiceClient::new(channel.clone()).create_join_token(request).await;
        JoinToken::decode(&issued.unwrap().into_inner().token).unwrap()
    };
    let (single, reusable) = (issue("nodes/n-3").await, issue("nodes/-").await);
    let reserved = JoinToken { secret: "s".repeat(32), ..reusable.clone() };
    let join = JoinRequest {
        secret: reusable.secret.clone(),
        node: "nodes/n-4".into(),
        node_secret: reserved.secret.clone(),
        ..JoinRequest::default()
    };
    let mut joining = JoinServiceClient::new(reusable.channel(&endpoint));
    joining.join(join.clone()).await.unwrap();
    let revoked = access.revoke_token(RevokeTokenRequest { name }).await.unwrap().into_inner();
    assert_eq!(revoked.also_revoked.unwrap().join_token_count, 3);
    joining.join(join).await.unwrap_err();
    for (name, token) in [("n-3", single), ("n-4", reserved)] {
        let refused = Node::join(name, &token).await.err().unwrap();
        assert!(refused.message().contains("or was revoked"), "{refused}");
    }
}

/// Controllers with no CA, a foreign CA or invalid CA files.
#[tokio::test(flavor = "multi_thread")]
async fn a_controller_with_another_ca_is_rejected() {
    let (files, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let root = authority(files.path());
    authority(foreign.path());
    let mut processes = Processes::new(3);
    processes.trust = Some(Trust::new(&root, None).unwrap());
    let flags = ["--tls-dir", files.path().to_str().unwrap(), "--require-tls"];
    for id in 1..=2 {
        processes.start_with(id, &flags);
    }
    processes.leader().await;
    processes.start_with(3, &["--tls-dir", foreign.path().to_str().unwrap()]);
    processes.shows(1, 3, |member| member.is_some_and(|member| !member.reachable)).await;
    processes.kill(3);
    processes.start(3);
    processes.shows(1, 3, |member| member.is_some_and(|member| !member.reachable)).await;
    processes.kill(3);
    std::fs::remove_file(foreign.path().join("tls.key")).unwrap();
    processes.start_with(3, &["--tls-dir", foreign.path().to_str().unwrap()]);
    let (code, line) = processes.has_ended(3).await;
    assert!(code == Some(1) && line.contains("--tls-dir") && line.contains("tls.key"), "{line}");
    // With the right files, the controller joins.
    processes.start_with(3, &["--tls-dir", files.path().to_str().unwrap()]);
    processes.shows(1, 3, |member| member.is_some_and(|member| member.reachable)).await;
}
