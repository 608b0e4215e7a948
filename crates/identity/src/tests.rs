//! Real handshakes on loopback, with certificates of every kind.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use drover_proto::raft::v1::ListOwnLinksRequest;
use drover_proto::raft::v1::link_service_client::LinkServiceClient;
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::access::{callers, check};
use crate::*;

const LONG: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A cluster's CA files.
struct Site {
    dir: tempfile::TempDir,
    root: (String, String),
    authority: Authority,
}

fn put(dir: &Path, roots: &str, (chain, key): &(String, String)) {
    std::fs::write(dir.join("tls.key"), key).unwrap();
    std::fs::write(dir.join("tls.crt"), chain).unwrap();
    std::fs::write(dir.join("ca.crt"), roots).unwrap();
}

impl Site {
    fn new(cluster: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = create_root(cluster).unwrap();
        put(dir.path(), &root.0, &create_intermediate(cluster, &root.0, &root.1).unwrap());
        let authority = Authority::load(dir.path()).unwrap();
        Self { dir, root, authority }
    }

    fn credentials(&self, identity: &Identity) -> Credentials {
        self.authority.own_credentials(identity).unwrap()
    }

    /// Issued at a different time.
    fn made_at(&self, identity: &Identity, now: Duration) -> Credentials {
        let key = rcgen::KeyPair::generate().unwrap();
        let leaf = self.authority.sign(identity, &key, now).unwrap();
        let chain = [leaf, self.authority.chain_pem.clone()].join("\n");
        Credentials::new(&chain, &key.serialize_pem(), &self.root.0).unwrap()
    }
}

fn fixed(credentials: Credentials) -> CredentialsWatch {
    watch::channel(Some(Arc::new(credentials))).1
}

fn dialer(credentials: Credentials) -> Dialer {
    Dialer::new(fixed(credentials), Links::default())
}

/// Serves only health checks. Any other call that passes the gate returns UNIMPLEMENTED.
async fn serve(credentials: CredentialsWatch, links: &Links) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_, health) = tonic_health::server::health_reporter();
    let server = Server::builder()
        .layer(Gate::new(links.clone()))
        .add_service(health)
        .serve_with_incoming(incoming(listener, credentials, links.clone()));
    tokio::spawn(server);
    address
}

fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect_timeout(LONG)
}

async fn is_healthy(channel: Channel) -> Result<(), Status> {
    let request = HealthCheckRequest::default();
    timeout(LONG, HealthClient::new(channel).check(request)).await.unwrap().map(drop)
}

/// Makes a call that is restricted to controllers.
async fn ask_links(channel: Channel) -> Status {
    let asked = LinkServiceClient::new(channel).list_own_links(ListOwnLinksRequest {}).await;
    asked.unwrap_err()
}

/// The access table covers every method. The methods allowed to nodes are listed explicitly, so
/// that an accidental addition fails this test.
#[test]
fn machines_may_call_only_the_methods_of_their_role() {
    let site = Site::new("lab");
    let machine = |identity| {
        let credentials = site.credentials(&identity);
        PeerIdentity::Machine(Verified {
            identity: credentials.identity,
            key: "k".into(),
            not_after: 0,
        })
    };
    let node = machine(Identity::node("lab", "host1", "u"));
    let controller = machine(Identity::controller("lab", 1));
    let refused = PeerIdentity::Refused(Arc::new(Problem::NoIdentity("x".into())));
    let set = prost_types::FileDescriptorSet::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut calls = Vec::new();
    for file in &set.file {
        for service in &file.service {
            let methods = service.method.iter();
            calls.extend(
                methods.map(|method| {
                    format!("/{}.{}/{}", file.package(), service.name(), method.name())
                }),
            );
        }
    }
    // The VMM API is served on a separate Unix socket.
    calls.retain(|call| !call.starts_with("/drover.vmm."));
    assert!(calls.len() > 60, "{calls:?}");
    for call in &calls {
        assert!(callers(call).is_some(), "{call} has no entry");
    }
    let policy = Policy::default();
    let may = |peer: &PeerIdentity, policy: &Policy| -> BTreeSet<&str> {
        let allowed = calls.iter().filter(|call| check(call, peer, policy).is_ok());
        allowed.map(|call| call.trim_start_matches("/drover.")).collect()
    };
    assert_eq!(
        may(&node, &policy),
        BTreeSet::from([
            "agent.v1.AgentService/PullVolume",
            "agent.v1.AgentService/ReadImage",
            "agent.v1.AgentService/ReadVolume",
            "agent.v1.EnrolmentService/Enrol",
            "agent.v1.EnrolmentService/Renew",
            "agent.v1.JoinService/GetJoinProgress",
            "agent.v1.JoinService/Join",
            "agent.v1.HistoryService/ExportHistory",
            "agent.v1.NatService/ListNatConnections",
            "agent.v1.MeterService/BookUsage",
            "agent.v1.MeterService/OfferHistory",
            "agent.v1.ReplicaService/CatchUp",
            "agent.v1.ReplicaService/SendSnapshot",
            "agent.v1.ReplicaService/StartRound",
            "agent.v1.SessionService/OpenSession",
            "agent.v1.ShutdownService/SetShutdown",
            "agent.v1.CheckService/Probe",
        ])
    );
    let all: BTreeSet<_> = calls.iter().map(|call| call.trim_start_matches("/drover.")).collect();
    let not_controllers: Vec<_> = all.difference(&may(&controller, &policy)).copied().collect();
    assert_eq!(
        not_controllers,
        [
            "agent.v1.MeterService/BookUsage",
            "agent.v1.MeterService/OfferHistory",
            "agent.v1.ReplicaService/CatchUp",
            "agent.v1.ReplicaService/SendSnapshot",
            "agent.v1.ReplicaService/StartRound",
            "agent.v1.SessionService/OpenSession",
            "agent.v1.ShutdownService/SetShutdown"
        ]
    );
    // Without a valid certificate, only the public API and joining are allowed.
    for peer in [&PeerIdentity::Anonymous, &refused] {
        let may = may(peer, &policy);
        let joins = |call: &&&str| {
            call.starts_with("agent.v1.EnrolmentService/")
                || call.starts_with("agent.v1.JoinService/")
        };
        assert_eq!(may.iter().filter(joins).count(), 4);
        assert!(may.iter().all(|call| call.starts_with("v1.") || joins(&call)), "{may:?}");
    }
    // Plaintext peers may call everything until TLS is required, and nothing afterwards.
    assert_eq!(may(&PeerIdentity::Plain, &policy).len(), calls.len() - 4);
    let closed = Policy { closed: true, ..Policy::default() };
    assert_eq!(may(&PeerIdentity::Plain, &closed), BTreeSet::new());
    let revoked = Policy { revoked_keys: BTreeSet::from(["k".into()]), ..Policy::default() };
    let joins = BTreeSet::from([
        "agent.v1.EnrolmentService/Enrol",
        "agent.v1.EnrolmentService/Renew",
        "agent.v1.JoinService/GetJoinProgress",
        "agent.v1.JoinService/Join",
    ]);
    assert_eq!(may(&node, &revoked), joins);
    assert!(check("/drover.new.v1.Service/Call", &controller, &policy).is_err());
}

/// The reason for rejecting a certificate is returned in the response to the call.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_certificate_gets_a_reason() {
    let site = Site::new("lab");
    let links = Links::default();
    let server = serve(fixed(site.credentials(&Identity::controller("lab", 1))), &links).await;
    let two = Identity::controller("lab", 2);
    let now = credentials::now();
    let foreign = Site::new("lab");
    // The client must trust the server, or it would abort the handshake.
    let mut stranger = foreign.credentials(&two);
    stranger.trust = Trust::new(&site.root.0, Some("lab")).unwrap();
    let mut other_cluster = site.credentials(&Identity::controller("other", 2));
    other_cluster.trust = Trust::new(&site.root.0, Some("lab")).unwrap();
    for (credentials, expected) in [
        (site.made_at(&two, now - 30 * DAY), "the certificate of controller 2 expired on"),
        (site.made_at(&two, now + 365 * DAY), "synchronise the clocks"),
        (stranger, "was not issued by this cluster's CA"),
        (other_cluster, "belongs to cluster \"other\", but this is cluster \"lab\""),
    ] {
        let dialer = dialer(credentials);
        let connected =
            dialer.connect(&endpoint(server), ExpectedPeer::AnyController, TlsMode::Tls).await;
        let channel = connected.unwrap();
        is_healthy(channel.clone()).await.unwrap();
        let status = ask_links(channel).await;
        assert_eq!(status.code(), Code::Unauthenticated, "{status}");
        assert!(status.message().contains(expected), "{expected}: {status}");
    }
    let roots = Trust::new(&site.root.0, None).unwrap();
    let status = ask_links(client_channel(&endpoint(server), &roots)).await;
    assert!(status.message().contains("certificate of this cluster is required"), "{status}");
    // A valid certificate is accepted.
    let dialer = dialer(site.credentials(&two));
    let channel =
        dialer.connect(&endpoint(server), ExpectedPeer::AnyController, TlsMode::Tls).await;
    assert_eq!(ask_links(channel.unwrap()).await.code(), Code::Unimplemented);
}

/// A client sends nothing to an unexpected server, and its error names that server.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_connects_only_to_the_expected_peer() {
    let (site, foreign) = (Site::new("lab"), Site::new("lab"));
    let links = Links::default();
    let one = Identity::controller("lab", 1);
    let server = serve(fixed(site.credentials(&one)), &links).await;
    let node = dialer(site.credentials(&Identity::node("lab", "host1", "u")));
    let stranger = dialer(foreign.credentials(&Identity::node("lab", "host1", "u")));
    let two = ExpectedPeer::Machine(Machine::Controller { member: 2 });
    for (dialer, expect, expected) in [
        (&node, two, "is not controller 2: the peer is controller 1"),
        (&node, ExpectedPeer::AnyNode, "is not a node: the peer is controller 1"),
        (&stranger, ExpectedPeer::AnyController, "was not issued by this cluster's CA"),
    ] {
        let error = dialer.connect(&endpoint(server), expect, TlsMode::TlsFirst).await.unwrap_err();
        let error = with_causes(&error);
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let roots = Trust::new(&foreign.root.0, None).unwrap();
    let status = is_healthy(client_channel(&endpoint(server), &roots)).await.unwrap_err();
    let error = with_causes(&status);
    assert!(error.contains("is not a controller of the expected cluster"), "{error}");

    // A joining node has only the root's fingerprint.
    let token = |site: &Site| JoinToken {
        cluster: "lab".into(),
        node: "host2".into(),
        controllers: Vec::new(),
        roots: JoinToken::fingerprints(&site.root.0).unwrap(),
        secret: String::new(),
    };
    is_healthy(token(&site).channel(&endpoint(server))).await.unwrap();
    is_healthy(token(&foreign).channel(&endpoint(server))).await.unwrap_err();
}

/// Idle connections beyond the limit do not delay other clients.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_delay_others() {
    let site = Site::new("lab");
    let links = Links::default();
    let server = serve(fixed(site.credentials(&Identity::controller("lab", 1))), &links).await;
    let mut silent = Vec::new();
    for _ in 0..600 {
        silent.push(TcpStream::connect(server).await.unwrap());
    }
    let dialer = dialer(site.credentials(&Identity::controller("lab", 2)));
    let begun = Instant::now();
    for tls_mode in [TlsMode::Tls, TlsMode::Plain] {
        let channel =
            dialer.connect(&endpoint(server), ExpectedPeer::AnyController, tls_mode).await;
        is_healthy(channel.unwrap()).await.unwrap();
    }
    // The idle connections time out only after 5 s.
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    drop(silent);
}

/// Revocation closes a certificate's streams, and requiring TLS closes plaintext streams, each
/// within a second.
#[tokio::test(flavor = "multi_thread")]
async fn open_streams_end_when_they_are_not_allowed_any_more() {
    let site = Site::new("lab");
    let links = Links::default();
    let server = serve(fixed(site.credentials(&Identity::controller("lab", 1))), &links).await;
    let dialer = dialer(site.credentials(&Identity::node("lab", "host1", "u")));
    let key = || {
        let open = links.open_links().into_iter().find_map(|link| match link.peer.identity {
            PeerIdentity::Machine(verified) => Some(verified.key),
            _ => None,
        });
        BTreeSet::from([open.unwrap()])
    };
    for tls_mode in [TlsMode::Tls, TlsMode::Plain] {
        let channel =
            dialer.connect(&endpoint(server), ExpectedPeer::AnyController, tls_mode).await.unwrap();
        let request = HealthCheckRequest::default();
        let mut stream = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
        assert!(stream.message().await.unwrap().is_some());
        let begun = Instant::now();
        links.set_policy(match tls_mode {
            TlsMode::Plain => Policy { closed: true, ..Policy::default() },
            _ => Policy { revoked_keys: key(), ..Policy::default() },
        });
        timeout(LONG, stream.message()).await.unwrap().unwrap_err();
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    }
    // Calls on a new connection fail with the reason.
    let channel =
        dialer.connect(&endpoint(server), ExpectedPeer::AnyController, TlsMode::Plain).await;
    let status = ask_links(channel.unwrap()).await;
    assert!(status.message().contains("cluster requires TLS"), "{status}");
    assert_eq!(links.plain_callers()[0].services.len(), 2);
}

/// A plaintext peer is accepted only if it has never used TLS and the cluster does not require it.
#[tokio::test(flavor = "multi_thread")]
async fn plaintext_fallback_is_limited_to_peers_without_tls() {
    let site = Site::new("lab");
    let dialer = dialer(site.credentials(&Identity::controller("lab", 2)));
    // A plain tonic server, as used by earlier releases.
    let listener =
        tonic::transport::server::TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let old = listener.local_addr().unwrap();
    let (_, health) = tonic_health::server::health_reporter();
    tokio::spawn(Server::builder().add_service(health).serve_with_incoming(listener));
    // This release without a certificate.
    let new = serve(watch::channel(None).1, &Links::default()).await;
    for server in [old, new] {
        let links = Links::default();
        let dialer = Dialer::new(dialer_credentials(&dialer), links.clone());
        let there = endpoint(server);
        let connect = |tls_mode| dialer.connect(&there, ExpectedPeer::AnyController, tls_mode);
        is_healthy(timeout(LONG, connect(TlsMode::TlsFirst)).await.unwrap().unwrap())
            .await
            .unwrap();
        let error = with_causes(&connect(TlsMode::Tls).await.unwrap_err());
        assert!(error.contains("does not use TLS"), "{error}");
        links.record_tls_use(&server.to_string());
        connect(TlsMode::TlsFirst).await.unwrap_err();
        links.set_policy(Policy { closed: true, ..Policy::default() });
        connect(TlsMode::Plain).await.unwrap_err();
    }
}

fn dialer_credentials(dialer: &Dialer) -> CredentialsWatch {
    dialer.credentials()
}

/// No connection fails while the intermediate CA and then the root are rotated. Mismatched files
/// are ignored.
#[tokio::test(flavor = "multi_thread")]
async fn the_ca_is_rotated_under_load() {
    let site = Site::new("lab");
    let one = Identity::controller("lab", 1);
    let two = Identity::controller("lab", 2);
    let dir = site.dir.path();
    let (_, own) = Authority::keep(dir, &one).unwrap();
    let (_, other) = Authority::keep(dir, &two).unwrap();
    let server = serve(own.clone(), &Links::default()).await;
    let dialer = Dialer::new(other.clone(), Links::default());
    let stop = Arc::new(AtomicBool::new(false));
    let calling = tokio::spawn({
        let stop = stop.clone();
        async move {
            let (there, mut calls) = (endpoint(server), 0);
            while !stop.load(Ordering::Relaxed) {
                let connect = dialer.connect(&there, ExpectedPeer::AnyController, TlsMode::Tls);
                let status = ask_links(connect.await.unwrap()).await;
                assert_eq!(status.code(), Code::Unimplemented, "{status}");
                calls += 1;
            }
            calls
        }
    });
    let replace = async |roots: &str, made: &(String, String)| {
        let mut changes = [own.clone(), other.clone()];
        changes.iter_mut().for_each(watch::Receiver::mark_unchanged);
        put(dir, roots, made);
        for changed in &mut changes {
            timeout(LONG, changed.changed()).await.unwrap().unwrap();
        }
    };
    let intermediate =
        |root: &(String, String)| create_intermediate("lab", &root.0, &root.1).unwrap();
    replace(&site.root.0, &intermediate(&site.root)).await;

    // A key that does not match the certificate is ignored.
    let before = own.borrow().clone().unwrap();
    std::fs::write(dir.join("tls.key"), &site.root.1).unwrap();
    sleep(Duration::from_secs(3)).await;
    assert!(Arc::ptr_eq(&before, own.borrow().as_ref().unwrap()));

    // Trust the new root, switch to it, then drop the old root.
    let root = create_root("lab").unwrap();
    let both = [site.root.0.as_str(), &root.0].join("\n");
    replace(&both, &intermediate(&site.root)).await;
    replace(&both, &intermediate(&root)).await;
    replace(&root.0, &intermediate(&root)).await;
    stop.store(true, Ordering::Relaxed);
    let calls = timeout(LONG, calling).await.unwrap().unwrap();
    assert!(calls > 10, "{calls}");
}

/// Each error names the invalid file and the expected content.
#[test]
fn invalid_ca_files_are_rejected() {
    let site = Site::new("lab");
    let dir = site.dir.path();
    let good = create_intermediate("lab", &site.root.0, &site.root.1).unwrap();
    let error = |roots: &str, chain: &str, key: &str| {
        put(dir, roots, &(chain.into(), key.into()));
        let authority = Authority::load(dir);
        let error = authority.and_then(|a| a.own_credentials(&Identity::controller("lab", 1)));
        error.unwrap_err().to_string()
    };
    let leaf = site.authority.sign(
        &Identity::controller("lab", 1),
        &rcgen::KeyPair::from_pem(&good.1).unwrap(),
        credentials::now(),
    );
    let foreign = create_root("lab").unwrap();
    let rsa = "-----BEGIN RSA PRIVATE KEY-----\nAAAA\n-----END RSA PRIVATE KEY-----\n";
    for (roots, chain, key, expected) in [
        ("", good.0.as_str(), good.1.as_str(), "ca.crt: no certificate"),
        (&site.root.0, "x", &good.1, "tls.crt: no certificate"),
        (&site.root.0, &good.0, rsa, "RSA keys in PKCS#1"),
        (&site.root.0, &good.0, &site.root.1, "does not match the certificate"),
        (&site.root.0, leaf.as_ref().unwrap(), &good.1, "isCA: true"),
        (&foreign.0, &good.0, &good.1, "does not chain to a root in ca.crt"),
    ] {
        let error = error(roots, chain, key);
        assert!(error.contains(expected), "{expected}: {error}");
    }
    std::fs::remove_file(dir.join("tls.key")).unwrap();
    let error = Authority::load(dir).unwrap_err().to_string();
    assert!(error.contains("tls.key: No such file"), "{error}");
}

#[test]
fn credentials_from_a_wrong_clock_are_outdated_once_it_is_corrected() {
    let (ca, identity) = (Site::new("lab"), Identity::node("lab", "a", "uid"));
    let (now, hour) = (crate::credentials::now(), Duration::from_secs(3600));
    let made = [now, now + 2 * hour, now - 40 * 24 * hour].map(|time| ca.made_at(&identity, time));
    assert_eq!(made.map(|credentials| credentials.is_outdated()), [false, true, true]);
}
