//! Obtains, stores and renews the node's mTLS certificate.
//!
//! A node enrols with a single-use join token. Its private key is generated here and never leaves
//! the state directory. The key is kept as long as the node belongs to the cluster, so a node that
//! was powered off for a month can still renew. Without a certificate the agent uses plaintext;
//! once it has one, it uses only TLS.
//!
//! Running domains never depend on enrolment or renewal (I4).

use std::fs::{self};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use drover_atomic_file::AtomicFile;
use drover_identity::{
    Credentials, CredentialsWatch, Dialer, JoinToken, Links, Policy, SigningRequest,
    client_channel, with_causes,
};
use drover_proto::agent::v1::enrolment_service_client::EnrolmentServiceClient;
use drover_proto::agent::v1::{Certificate, EnrolRequest, RenewRequest, Trust};
use drover_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, interval, sleep_until, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::cluster::controllers::Controllers;
use crate::cluster::grants::Grants;
use crate::error::Error;
use crate::state::identity::Identity;
use crate::state::state_entry::StateEntry;

const CONNECT_TIME: Duration = Duration::from_secs(3);
const CALL_TIME: Duration = Duration::from_secs(15);
/// Backoff between attempts to join or renew.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Minimum time between two renewals.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Maximum wait for the first certificate, so that a new node's session starts with TLS.
const FIRST_JOIN_TIME: Duration = Duration::from_secs(20);
/// Interval between checks for connections with expired certificates.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
const TRUST_MAX: usize = 4;

/// The node's certificate and connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Certificates {
    /// The agent's open connections and its admission policy.
    pub links: Links,
    /// Makes connections to other machines.
    pub dialer: Dialer,
    /// The node's credentials; `None` until it has joined with a token.
    pub credentials: CredentialsWatch,
    /// `host:port` of the controllers.
    pub(crate) controllers: Controllers,
    /// Permissions of other nodes to read this node's volumes.
    pub grants: Grants,
    trust: mpsc::Sender<Trust>,
    refused: Arc<Notify>,
    /// True once the first join attempt has finished, or if none is needed.
    tried: watch::Receiver<bool>,
}

/// The `certificate` file in the state directory. It contains the private key and has mode 0600.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CertificateFile {
    /// The private key, in PEM.
    key: String,
    /// The certificate and its intermediates, in PEM. Empty until the node has joined.
    chain: String,
    /// The trusted roots, in PEM.
    roots: String,
    /// SHA-256 of the join token secret for which the key was generated.
    token: String,
    controllers: Vec<String>,
    closed: bool,
    revoked_keys: Vec<String>,
}

impl CertificateFile {
    fn read(path: &Path) -> Result<Option<Self>, Error> {
        let json = match fs::read(path) {
            Ok(json) => json,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io("read", path, error)),
        };
        serde_json::from_slice(&json).map(Some).map_err(|error| Error::Record {
            path: path.to_owned(),
            reason: format!(
                "{error}; remove the file and join the node again with: vpsctl node token NAME"
            ),
        })
    }

    /// Replaces the file atomically and durably.
    fn write(&self, path: &Path) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::Record { path: path.to_owned(), reason: error.to_string() })?;
        AtomicFile::new(path).write(json).map_err(|error| Error::io("write", path, error))
    }

    fn credentials(&self) -> Result<Credentials, Error> {
        Credentials::new(&self.chain, &self.key, &self.roots).map_err(|error| {
            Error::Domain(format!("the node's certificate cannot be used: {error}"))
        })
    }

    fn policy(&self) -> Policy {
        let revoked_keys = self.revoked_keys.iter().cloned().collect();
        Policy { closed: self.closed, revoked_keys }
    }
}

/// The sources of a join token.
#[derive(Debug, Clone, Default)]
pub struct TokenSource {
    /// `--join-token-file`
    pub file: Option<PathBuf>,
    /// `DROVER_JOIN_TOKEN`
    pub text: Option<String>,
}

impl TokenSource {
    /// Reads the token, if any, and checks that it was issued for this node.
    fn read(&self, identity: &Identity) -> Result<Option<JoinToken>, Error> {
        const FLAG: &str = "--join-token-file";
        let wrong = |reason: String| Error::Flag { flag: FLAG, reason };
        let text = match (&self.file, &self.text) {
            (Some(path), _) => fs::read(path)
                .map(|bytes| drover_types::decode_lines(&bytes))
                .map_err(|error| wrong(format!("{}: {error}", path.display())))?,
            (None, Some(text)) => text.clone(),
            (None, None) => return Ok(None),
        };
        let token = JoinToken::decode(&text).map_err(|error| wrong(error.to_string()))?;
        if (&token.cluster, &token.node) != (&identity.cluster_id, &identity.node) {
            return Err(wrong(format!(
                "the token is for node {} of cluster {}, but this is node {} of cluster {}; \
                 create a token with: vpsctl node token {}",
                token.node, token.cluster, identity.node, identity.cluster_id, identity.node
            )));
        }
        Ok(Some(token))
    }
}

impl Certificates {
    /// No certificate: all connections use plaintext.
    #[must_use]
    pub fn none() -> Self {
        let (links, credentials) = (Links::default(), watch::channel(None).1);
        Self {
            dialer: Dialer::new(credentials.clone(), links.clone()),
            links,
            credentials,
            controllers: Controllers::default(),
            grants: Grants::default(),
            trust: mpsc::channel(1).0,
            refused: Arc::default(),
            tried: watch::channel(true).1,
        }
    }

    /// Loads the node's certificate from the state directory. A background task joins the cluster
    /// if there is an unused token, and renews the certificate.
    ///
    /// # Errors
    /// The file is corrupt, or the node has no certificate and the given token is not valid for
    /// this node.
    pub fn open(
        state_dir: &Path,
        identity: &Identity,
        source: TokenSource,
        controllers: &[String],
    ) -> Result<Self, Error> {
        let path = StateEntry::Certificate.path(state_dir);
        let kept = CertificateFile::read(&path)?.unwrap_or_default();
        let has_joined = !kept.chain.is_empty();
        let token = match source.read(identity) {
            Ok(token) => token,
            // The token has been used, so its file may have been deleted.
            Err(error) if has_joined => {
                tracing::debug!(%error, "ignoring the join token: the node already has a certificate");
                None
            }
            Err(error) => return Err(error),
        };
        let first = has_joined.then(|| kept.credentials()).transpose()?.map(Arc::new);
        let links = Links::default();
        links.set_policy(kept.policy());
        let token =
            token.filter(|token| kept.token != JoinToken::hash(&token.secret) || !has_joined);
        let mut known = controllers.to_vec();
        if known.is_empty() {
            known = token.as_ref().map_or(&kept.controllers, |token| &token.controllers).clone();
        }
        let known = Controllers::open(state_dir, known);
        let (made, credentials) = watch::channel(first);
        let (trust, trusted) = mpsc::channel(TRUST_MAX);
        let refused = Arc::<Notify>::default();
        let (tried_sink, tried) = watch::channel(token.is_none());
        let manager = CertificateManager {
            path,
            kept,
            identity: identity.clone(),
            token,
            controllers: known.clone(),
            links: links.clone(),
            made,
            refused: refused.clone(),
        };
        drover_telemetry::tasks::spawn("certificate renewal", manager.run(trusted, tried_sink));
        let dialer = Dialer::new(credentials.clone(), links.clone());
        Ok(Self {
            links,
            dialer,
            credentials,
            controllers: known,
            grants: Grants::default(),
            trust,
            refused,
            tried,
        })
    }

    /// Waits up to `FIRST_JOIN_TIME` for the first join attempt to finish.
    pub async fn first_attempt(&self) {
        let mut tried = self.tried.clone();
        let _ = timeout(FIRST_JOIN_TIME, tried.wait_for(|tried| *tried)).await;
    }

    /// Triggers a renewal after a controller has rejected the certificate: the CA may have changed.
    pub fn was_refused(&self) {
        self.refused.notify_one();
    }

    /// Applies a trust update: root certificates, revoked keys and whether TLS is required.
    pub async fn take(&self, trust: Trust) {
        // The certificate manager runs until the process exits.
        let _ = self.trust.send(trust).await;
    }
}

/// The background task that joins, renews and writes the certificate file.
struct CertificateManager {
    path: PathBuf,
    kept: CertificateFile,
    identity: Identity,
    /// A join token that has not been used yet.
    token: Option<JoinToken>,
    controllers: Controllers,
    links: Links,
    made: watch::Sender<Option<Arc<Credentials>>>,
    refused: Arc<Notify>,
}

impl CertificateManager {
    async fn run(mut self, mut trusted: mpsc::Receiver<Trust>, tried: watch::Sender<bool>) {
        let mut expiry = interval(EXPIRY_INTERVAL);
        let mut pause = BACKOFF_MIN;
        let mut last_error = String::new();
        // Earliest time of the next attempt.
        let mut due = Instant::now();
        let mut is_outdated = false;
        let refused = self.refused.clone();
        loop {
            let renews_in = self.made.borrow().as_ref().map(|current| current.renews_in());
            let at = match (&self.token, renews_in) {
                (Some(_), _) => Some(due),
                (None, Some(_)) if is_outdated => Some(due),
                (None, Some(time)) => Some(due.max(Instant::now() + time)),
                (None, None) => None,
            };
            let is_due = async {
                match at {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                trust = trusted.recv() => match trust {
                    // New roots mean a CA rotation: the current certificate will soon be rejected.
                    Some(trust) => is_outdated |= self.trust(trust),
                    None => return,
                },
                () = refused.notified() => is_outdated = true,
                _ = expiry.tick() => self.links.end_expired(),
                () = is_due => {
                    let joins = self.token.is_some();
                    let ended = if joins { self.join().await } else { self.renew().await };
                    tried.send_replace(true);
                    match ended {
                        Ok(()) => {
                            pause = BACKOFF_MIN;
                            last_error.clear();
                            is_outdated = false;
                            // If the clock is ahead, the new certificate may already be due for
                            // renewal.
                            due = Instant::now() + RENEWAL_INTERVAL_MIN;
                            tracing::info!(joins, "obtained a new node certificate");
                        }
                        Err(error) => {
                            let reason = error.to_string();
                            if last_error != reason {
                                tracing::error!(reason, joins, "cannot obtain a node certificate; retrying");
                                last_error = reason;
                            }
                            due = Instant::now() + pause;
                            pause = (pause * 2).min(BACKOFF_MAX);
                        }
                    }
                }
            }
        }
    }

    /// Joins with the token. The key is stored first, so a retry after a lost response uses the
    /// same key and is accepted.
    async fn join(&mut self) -> Result<(), Error> {
        let Some(token) = self.token.clone() else { return Ok(()) };
        let hash = JoinToken::hash(&token.secret);
        let mut next = match self.kept.token == hash && self.kept.chain.is_empty() {
            true => self.kept.clone(),
            false => CertificateFile { token: hash, key: new_key()?, ..CertificateFile::default() },
        };
        next.controllers.clone_from(&token.controllers);
        if self.kept.chain.is_empty() {
            next.write(&self.path)?;
            self.kept = next.clone();
        }
        let request = EnrolRequest {
            node: NodeId::name_of(&self.identity.node),
            node_uid: self.identity.uid.clone(),
            secret: token.secret.clone(),
            signing_request: signing_request(&next.key)?,
        };
        let known = self.controllers.addresses();
        let more = token.controllers.iter().filter(|address| !known.contains(address));
        let controllers: Vec<_> = known.iter().chain(more).cloned().collect();
        let channel = |endpoint: &Endpoint| token.channel(endpoint);
        let certificate = request_certificate(&controllers, channel, &Call::Enrol(request)).await?;
        if !token.names_one_of(&certificate.roots) {
            return Err(Error::Domain(
                "the controller returned CA certificates that do not match the join token".into(),
            ));
        }
        next.chain = certificate.chain;
        next.roots = certificate.roots;
        self.keep(next)?;
        self.token = None;
        Ok(())
    }

    /// Renews the certificate for the same key. The old one is not presented, as it may have
    /// expired.
    async fn renew(&mut self) -> Result<(), Error> {
        let request = RenewRequest {
            node: NodeId::name_of(&self.identity.node),
            signing_request: signing_request(&self.kept.key)?,
        };
        let trust = self.made.borrow().as_ref().map(|current| current.trust.clone());
        let Some(trust) = trust else { return Ok(()) };
        let channel = |endpoint: &Endpoint| client_channel(endpoint, &trust);
        let certificate =
            request_certificate(&self.controllers.addresses(), channel, &Call::Renew(request))
                .await?;
        let Certificate { chain, roots } = certificate;
        self.keep(CertificateFile { chain, roots, ..self.kept.clone() })
    }

    /// Stores the new state durably, then applies it.
    fn keep(&mut self, next: CertificateFile) -> Result<(), Error> {
        let credentials = next.credentials()?;
        next.write(&self.path)?;
        self.links.set_policy(next.policy());
        self.kept = next;
        self.made.send_replace(Some(Arc::new(credentials)));
        Ok(())
    }

    /// Applies a trust update. Returns whether the trusted roots changed.
    fn trust(&mut self, trust: Trust) -> bool {
        let Trust { closed, revoked_keys, roots } = trust;
        let next = CertificateFile { closed, revoked_keys, roots, ..self.kept.clone() };
        if next == self.kept || next.chain.is_empty() {
            return false;
        }
        let has_other_roots = next.roots != self.kept.roots;
        if let Err(error) = self.keep(next) {
            tracing::error!(%error, "cannot store the trust update received from the controllers");
        }
        has_other_roots
    }
}

fn new_key() -> Result<String, Error> {
    drover_identity::new_key_pem().map_err(|error| Error::Domain(error.to_string()))
}

fn signing_request(key: &str) -> Result<String, Error> {
    SigningRequest::create(key).map_err(|error| Error::Domain(error.to_string()))
}

enum Call {
    Enrol(EnrolRequest),
    Renew(RenewRequest),
}

impl Call {
    async fn send(&self, channel: Channel) -> Result<tonic::Response<Certificate>, tonic::Status> {
        let mut client = EnrolmentServiceClient::new(channel);
        match self {
            Self::Enrol(request) => client.enrol(request.clone()).await,
            Self::Renew(request) => client.renew(request.clone()).await,
        }
    }
}

/// Tries each controller in turn.
async fn request_certificate(
    controllers: &[String],
    channel: impl Fn(&Endpoint) -> Channel,
    call: &Call,
) -> Result<Certificate, Error> {
    let mut reasons = Vec::new();
    for address in controllers {
        let endpoint = match Endpoint::from_shared(format!("http://{address}")) {
            Ok(endpoint) => endpoint.connect_timeout(CONNECT_TIME),
            Err(error) => {
                reasons.push(format!("{address}: {error}"));
                continue;
            }
        };
        match timeout(CALL_TIME, call.send(channel(&endpoint))).await {
            Ok(Ok(certificate)) => return Ok(certificate.into_inner()),
            // Continue even after a rejection: this controller may have lost its data, while the
            // next one still has the node's record.
            Ok(Err(status)) => {
                let source = std::error::Error::source(&status);
                let reason = source.map_or_else(|| status.message().to_owned(), with_causes);
                reasons.push(format!("{address}: {reason}"));
            }
            Err(_) => reasons.push(format!("{address}: timed out")),
        }
    }
    Err(Error::Domain(reasons.join("; ")))
}

#[cfg(test)]
mod tests;
