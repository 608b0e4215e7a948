//! Outgoing connections: uses TLS where the peer supports it, and verifies the peer's identity.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use drover_types::StablePhrase::OtherCluster;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use crate::certificate::{self, Verified};
use crate::connection::Stream;
use crate::credentials::{now, set_client_protocol, signatures};
use crate::{
    Connection, Credentials, CredentialsWatch, Links, Machine, Peer, PeerIdentity, Problem, Trust,
};

/// The identity that the peer must prove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedPeer {
    /// Any controller of the cluster.
    AnyController,
    /// Any node of the cluster.
    AnyNode,
    /// One specific machine.
    Machine(Machine),
}

impl fmt::Display for ExpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AnyController => f.write_str("a controller"),
            Self::AnyNode => f.write_str("a node"),
            Self::Machine(machine) => machine.fmt(f),
        }
    }
}

/// Whether a connection uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// TLS is required.
    Tls,
    /// Tries TLS first. Falls back to plaintext only if the peer has never used TLS and the cluster
    /// does not require it.
    TlsFirst,
    /// No TLS.
    Plain,
}

/// The basis for verifying a server's certificate.
#[derive(Debug, Clone)]
enum TrustAnchor {
    Trust(Trust),
    /// A root in the server's chain that has one of these fingerprints.
    Fingerprints(Vec<String>),
}

/// The peer has the wrong identity, or one side lacks a certificate. Retrying does not help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WrongPeer(String);

fn wrong_peer(reason: String) -> io::Error {
    io::Error::other(WrongPeer(reason))
}

/// Whether a connection failed because of a wrong identity or a missing certificate, which an
/// operator must fix.
#[must_use]
pub fn is_wrong_peer(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if inner.is_some_and(|inner| inner.is::<WrongPeer>()) {
            return true;
        }
        next = error.source();
    }
    false
}

/// Makes connections to machines of the cluster. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Dialer {
    credentials: CredentialsWatch,
    links: Links,
}

impl Dialer {
    /// Creates a dialer that uses the latest credentials for each connection.
    #[must_use]
    pub fn new(credentials: CredentialsWatch, links: Links) -> Self {
        Self { credentials, links }
    }

    /// A dialer without a certificate, which uses plaintext.
    #[must_use]
    pub fn plain() -> Self {
        Self::new(watch::channel(None).1, Links::default())
    }

    /// Whether this machine has a certificate.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        self.credentials.borrow().is_some()
    }

    #[cfg(test)]
    pub(crate) fn credentials(&self) -> CredentialsWatch {
        self.credentials.clone()
    }

    /// Connects now.
    ///
    /// # Errors
    /// The peer is unreachable or has the wrong identity.
    pub async fn connect(
        &self,
        endpoint: &Endpoint,
        expect: ExpectedPeer,
        tls_mode: TlsMode,
    ) -> Result<Channel, tonic::transport::Error> {
        let dialer = self.clone();
        let connect = move |uri| dialer.clone().dial(uri, expect.clone(), tls_mode);
        endpoint.connect_with_connector(service_fn(connect)).await
    }

    /// Connects on first use, and reconnects when the connection is lost.
    #[must_use]
    pub fn connect_lazy(
        &self,
        endpoint: &Endpoint,
        expect: ExpectedPeer,
        tls_mode: TlsMode,
    ) -> Channel {
        let dialer = self.clone();
        let connect = move |uri| dialer.clone().dial(uri, expect.clone(), tls_mode);
        endpoint.connect_with_connector_lazy(service_fn(connect))
    }

    fn dial(
        self,
        uri: Uri,
        expect: ExpectedPeer,
        tls_mode: TlsMode,
    ) -> Pin<Box<dyn Future<Output = io::Result<TokioIo<Connection>>> + Send>> {
        Box::pin(async move { self.open(&uri, &expect, tls_mode).await.map(TokioIo::new) })
    }

    async fn open(
        &self,
        uri: &Uri,
        expect: &ExpectedPeer,
        tls_mode: TlsMode,
    ) -> io::Result<Connection> {
        let place = uri.authority().map(ToString::to_string).unwrap_or_default();
        let own = self.credentials.borrow().clone();
        let policy = self.links.policy();
        let stream = connect_tcp(uri).await?;
        let own = match (tls_mode, own) {
            (TlsMode::Plain, _) | (TlsMode::TlsFirst, None) => {
                return match policy.closed {
                    true => Err(wrong_peer(format!(
                        "cannot connect to {place}: the cluster requires TLS, but one side has no \
                         certificate"
                    ))),
                    false => self.plain_connection(stream, expect),
                };
            }
            (TlsMode::Tls, None) => {
                return Err(wrong_peer("this machine has no certificate yet".into()));
            }
            (_, Some(own)) => own,
        };
        let anchor = TrustAnchor::Trust(own.trust.clone());
        let verifier = Verifier::new(anchor, Some(expect.clone()));
        let address = stream.peer_addr()?;
        match handshake(stream, &verifier, Some(&own)).await {
            Ok((stream, checked)) => {
                self.links.record_tls_use(&place);
                if policy.is_revoked(&checked) {
                    let machine = checked.identity.machine;
                    return Err(wrong_peer(format!("{machine} at {place} was revoked")));
                }
                let identity = PeerIdentity::Machine(checked);
                let link = self.links.open(address, &identity, Some(expect));
                let peer = Peer { address, identity };
                Ok(Connection::new(stream, peer, link))
            }
            Err(HandshakeError::NoTls(_))
                if tls_mode == TlsMode::TlsFirst
                    && !policy.closed
                    && !self.links.uses_tls(&place) =>
            {
                self.plain_connection(connect_tcp(uri).await?, expect)
            }
            Err(HandshakeError::NoTls(error)) => Err(wrong_peer(format!(
                "{expect} at {place} does not use TLS ({error}): check that it is up to date and \
                 was started with --tls-dir or a join token"
            ))),
            Err(HandshakeError::Problem(problem)) => {
                Err(wrong_peer(format!("{place} is not {expect}: {problem}")))
            }
        }
    }

    fn plain_connection(&self, stream: TcpStream, expect: &ExpectedPeer) -> io::Result<Connection> {
        let address = stream.peer_addr()?;
        let peer = Peer { address, identity: PeerIdentity::Plain };
        let link = self.links.open(address, &peer.identity, Some(expect));
        Ok(Connection::new(Stream::Plain(stream), peer, link))
    }
}

async fn connect_tcp(uri: &Uri) -> io::Result<TcpStream> {
    let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
    let port = uri.port_u16().ok_or_else(|| io::Error::other("the address has no port"))?;
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A channel for API clients, which have no certificate but verify that the server is a controller.
/// It connects on first use.
#[must_use]
pub fn client_channel(endpoint: &Endpoint, roots: &Trust) -> Channel {
    anonymous(endpoint, TrustAnchor::Trust(roots.clone()))
}

/// A channel that uses TLS if `roots` is given and plaintext otherwise. It connects on first use.
#[must_use]
pub fn channel(endpoint: &Endpoint, roots: Option<&Trust>) -> Channel {
    match roots {
        Some(roots) => client_channel(endpoint, roots),
        None => endpoint.connect_lazy(),
    }
}

/// A channel for a joining node, which knows only the fingerprints of the root CAs.
pub(crate) fn joining_channel(endpoint: &Endpoint, fingerprints: &[String]) -> Channel {
    anonymous(endpoint, TrustAnchor::Fingerprints(fingerprints.to_vec()))
}

fn anonymous(endpoint: &Endpoint, anchor: TrustAnchor) -> Channel {
    let links = Links::default();
    endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| {
        let verifier = Verifier::new(anchor.clone(), Some(ExpectedPeer::AnyController));
        let links = links.clone();
        async move {
            let stream = connect_tcp(&uri).await?;
            let address = stream.peer_addr()?;
            let place = uri.authority().map(ToString::to_string).unwrap_or_default();
            match handshake(stream, &verifier, None).await {
                Ok((stream, checked)) => {
                    let identity = PeerIdentity::Machine(checked);
                    let link = links.open(address, &identity, Some(&ExpectedPeer::AnyController));
                    Ok(TokioIo::new(Connection::new(stream, Peer { address, identity }, link)))
                }
                Err(HandshakeError::NoTls(error)) => Err(wrong_peer(format!(
                    "{place} does not use TLS ({error}): start that controller with --tls-dir"
                ))),
                Err(HandshakeError::Problem(problem)) => Err(wrong_peer(format!(
                    "{place} {OtherCluster} the expected cluster: {problem}"
                ))),
            }
        }
    }))
}

enum HandshakeError {
    /// The peer does not use TLS, or aborted the handshake.
    NoTls(io::Error),
    /// The peer's identity could not be verified.
    Problem(String),
}

async fn handshake(
    stream: TcpStream,
    verifier: &Arc<Verifier>,
    own: Option<&Credentials>,
) -> Result<(Stream, Verified), HandshakeError> {
    let wrong = |error: rustls::Error| HandshakeError::Problem(error.to_string());
    let config = ClientConfig::builder_with_provider(drover_https::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(wrong)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());
    let mut config = match own {
        Some(own) => config.with_client_cert_resolver(own.key.clone()),
        None => config.with_no_client_auth(),
    };
    set_client_protocol(&mut config);
    // The name is unused: machine certificates have no DNS names.
    config.enable_sni = false;
    let name =
        ServerName::try_from("drover").map_err(|e| HandshakeError::Problem(e.to_string()))?;
    let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    match (connected, verifier.outcome()) {
        (Ok(stream), Some(Ok(checked))) => Ok((Stream::Tls(Box::new(stream.into())), checked)),
        (_, Some(Err(problem))) => Err(HandshakeError::Problem(problem)),
        (Ok(_), None) => Err(HandshakeError::Problem("the peer presented no certificate".into())),
        (Err(error), _) => Err(HandshakeError::NoTls(error)),
    }
}

/// Verifies the server's identity, and keeps the result for the error message.
#[derive(Debug)]
struct Verifier {
    anchor: TrustAnchor,
    expect: Option<ExpectedPeer>,
    outcome: Mutex<Option<Result<Verified, String>>>,
}

impl Verifier {
    fn new(anchor: TrustAnchor, expect: Option<ExpectedPeer>) -> Arc<Self> {
        Arc::new(Self { anchor, expect, outcome: Mutex::default() })
    }

    fn outcome(&self) -> Option<Result<Verified, String>> {
        self.outcome.lock().clone()
    }

    fn check(&self, chain: &[CertificateDer<'_>]) -> Result<Verified, String> {
        let checked = match &self.anchor {
            TrustAnchor::Trust(trust) => trust.check(chain),
            TrustAnchor::Fingerprints(known) => check_by_fingerprint(chain, known),
        }
        .map_err(|problem| problem.to_string())?;
        let machine = &checked.identity.machine;
        let is_expected = match &self.expect {
            None => true,
            Some(ExpectedPeer::AnyController) => matches!(machine, Machine::Controller { .. }),
            Some(ExpectedPeer::AnyNode) => matches!(machine, Machine::Node { .. }),
            Some(ExpectedPeer::Machine(meant)) => meant == machine,
        };
        match is_expected {
            true => Ok(checked),
            false => Err(format!("the peer is {machine}")),
        }
    }
}

fn check_by_fingerprint(
    chain: &[CertificateDer<'_>],
    known: &[String],
) -> Result<Verified, Problem> {
    let mut roots = RootCertStore::empty();
    let shown = chain.iter().filter(|shown| known.contains(&certificate::fingerprint(shown)));
    roots.add_parsable_certificates(shown.map(|root| root.clone().into_owned()));
    certificate::check(chain, &roots, None, now())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain: Vec<_> = std::iter::once(end_entity).chain(intermediates).cloned().collect();
        let outcome = self.check(&chain);
        let answer = match &outcome {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(problem) => Err(rustls::Error::General(problem.clone())),
        };
        *self.outcome.lock() = Some(outcome);
        answer
    }

    signatures!();
}
