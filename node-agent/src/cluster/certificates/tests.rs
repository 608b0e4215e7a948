//! Tests of enrolment and renewal against a mock controller on loopback.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Mutex;
use std::time::SystemTime;

use drover_identity::{Authority, Gate, create_intermediate, create_root, incoming};
use drover_proto::agent::v1::enrolment_service_server::{EnrolmentService, EnrolmentServiceServer};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::*;

const LONG: Duration = Duration::from_secs(30);
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

/// Signs every request and records its key. Drops the first response.
struct Signer {
    authority: Authority,
    identity: drover_identity::Identity,
    keys: Arc<Mutex<Vec<String>>>,
}

impl Signer {
    fn sign(&self, request: &str) -> Result<Response<Certificate>, Status> {
        let request = SigningRequest::parse(request).unwrap();
        let mut keys = self.keys.lock().unwrap();
        keys.push(request.key_fingerprint.clone());
        if keys.len() == 1 {
            return Err(Status::unavailable("the answer is lost"));
        }
        let chain = self.authority.certify(&self.identity, &request, SystemTime::now()).unwrap();
        Ok(Response::new(Certificate { chain, roots: self.authority.roots_pem.clone() }))
    }
}

#[tonic::async_trait]
impl EnrolmentService for Signer {
    async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<Certificate>, Status> {
        self.sign(&request.get_ref().signing_request)
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<Certificate>, Status> {
        self.sign(&request.get_ref().signing_request)
    }
}

async fn has_certificate(certificates: &Certificates) -> Arc<Credentials> {
    let mut credentials = certificates.credentials.clone();
    let valid =
        credentials.wait_for(|current| current.as_ref().is_some_and(|h| !h.renews_in().is_zero()));
    timeout(LONG, valid).await.unwrap().unwrap().clone().unwrap()
}

/// The node reuses its key after a lost response, stores it readable only by root, and renews with
/// it after a month offline.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_and_renews_after_a_month() {
    let dir = tempfile::tempdir().unwrap();
    let root = create_root("c1").unwrap();
    let (chain, key) = create_intermediate("c1", &root.0, &root.1).unwrap();
    for (name, text) in [("ca.crt", &root.0), ("tls.crt", &chain), ("tls.key", &key)] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let authority = || Authority::load(dir.path()).unwrap();
    let node = drover_identity::Identity::node("c1", "host1", "u");
    let keys = Arc::new(Mutex::new(Vec::new()));
    let controller = drover_identity::Identity::controller("c1", 1);
    let own = watch::channel(Some(Arc::new(authority().own_credentials(&controller).unwrap()))).1;
    let signer = Signer { authority: authority(), identity: node.clone(), keys: keys.clone() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let links = Links::default();
    tokio::spawn(
        Server::builder()
            .layer(Gate::new(links.clone()))
            .add_service(EnrolmentServiceServer::new(signer))
            .serve_with_incoming(incoming(listener, own, links)),
    );

    let token = JoinToken {
        cluster: "c1".into(),
        node: "host1".into(),
        controllers: vec![address],
        roots: JoinToken::fingerprints(&root.0).unwrap(),
        secret: "s".into(),
    };
    let state = dir.path().join("state");
    fs::create_dir(&state).unwrap();
    let identity = Identity { node: "host1".into(), cluster_id: "c1".into(), uid: "u".into() };
    let open = |text: Option<String>| {
        Certificates::open(&state, &identity, TokenSource { file: None, text }, &[])
    };
    let certificates = open(Some(token.encode())).unwrap();
    assert_eq!(certificates.controllers.addresses(), token.controllers);
    certificates.first_attempt().await;
    assert_eq!(has_certificate(&certificates).await.identity, node);
    let path = state.join("certificate");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    drop(certificates);

    let kept = CertificateFile::read(&path).unwrap().unwrap();
    let request = SigningRequest::parse(&signing_request(&kept.key).unwrap()).unwrap();
    let old = authority().certify(&node, &request, SystemTime::now() - MONTH).unwrap();
    CertificateFile { chain: old, ..kept }.write(&path).unwrap();
    // The token was used, and is not tried again.
    let certificates = open(Some(token.encode())).unwrap();
    assert!(certificates.credentials.borrow().as_ref().unwrap().renews_in().is_zero());
    assert_eq!(certificates.controllers.addresses(), token.controllers);
    has_certificate(&certificates).await;
    // A certificate that a controller rejects is renewed early.
    let mut credentials = certificates.credentials.clone();
    credentials.mark_unchanged();
    certificates.was_refused();
    timeout(LONG, credentials.changed()).await.unwrap().unwrap();
    let keys = keys.lock().unwrap().clone();
    assert!(keys.len() == 4 && keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

/// A token for another node is rejected at startup. A token that was already used may be missing.
#[tokio::test]
async fn an_invalid_token_error_names_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity { node: "host1".into(), cluster_id: "c1".into(), uid: "u".into() };
    let token = |node: &str| {
        let token = JoinToken {
            cluster: "c1".into(),
            node: node.into(),
            controllers: Vec::new(),
            roots: Vec::new(),
            secret: String::new(),
        };
        Some(token.encode())
    };
    let missing = Some(dir.path().join("none"));
    for (source, expected) in [
        (TokenSource { file: missing, text: None }, "No such file"),
        (TokenSource { file: None, text: Some("x".into()) }, "does not begin with"),
        (
            TokenSource { file: None, text: token("host2") },
            "is for node host2 of cluster c1, but this",
        ),
    ] {
        let error = Certificates::open(dir.path(), &identity, source, &[]).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        let error = error.to_string();
        assert!(error.starts_with("--join-token-file: ") && error.contains(expected), "{error}");
    }
    let certificates =
        Certificates::open(dir.path(), &identity, TokenSource::default(), &[]).unwrap();
    assert!(certificates.credentials.borrow().is_none());
}
