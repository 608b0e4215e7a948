//! A machine's certificate, private key and trusted root CAs.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio::sync::watch;

use crate::certificate::{self, Times, Verified};
use crate::{Error, Identity, Problem};

/// The current credentials; `None` while the machine has none and uses plaintext.
pub type CredentialsWatch = watch::Receiver<Option<Arc<Credentials>>>;

/// ALPN identifier of HTTP/2, which gRPC requires.
const PROTOCOL: &[u8] = b"h2";

/// Handshake signature verification, shared by the client and server verifiers.
macro_rules! signatures {
    () => {
        /// Only TLS 1.3 is supported.
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("TLS 1.2 is not supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &drover_https::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            drover_https::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use signatures;

pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Parses one or more PEM certificates.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match found {
        Ok(found) if found.is_empty() => Err("no certificate in PEM format found".into()),
        Ok(found) => Ok(found),
        Err(error) => Err(format!("invalid PEM certificate: {error}")),
    }
}

/// The trusted root CAs.
#[derive(Clone)]
pub struct Trust {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) cluster: Option<String>,
    /// The roots, in PEM.
    pub pem: String,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Trust {
    /// Trusts these PEM roots for machines of `cluster`, or of any cluster if it is `None`.
    ///
    /// # Errors
    /// `pem` contains no usable certificate.
    pub fn new(pem: &str, cluster: Option<&str>) -> Result<Self, Error> {
        let certificates = certificates(pem).map_err(Error::Material)?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(certificate).map_err(|e| Error::material("invalid root certificate", e))?;
        }
        Ok(Self {
            roots: Arc::new(roots),
            cluster: cluster.map(str::to_owned),
            pem: pem.to_owned(),
        })
    }

    pub(crate) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<Verified, Problem> {
        certificate::check(chain, &self.roots, self.cluster.as_deref(), now())
    }
}

/// The certificate and key with which a machine authenticates.
pub struct Credentials {
    /// The identity in the certificate.
    pub identity: Identity,
    /// The roots against which peers are verified.
    pub trust: Trust,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) key: Arc<SingleCertAndKey>,
    times: Times,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Loads a certificate chain, its key and the trusted roots from PEM. An expired certificate is
    /// accepted, so that a machine can renew it after a long outage.
    ///
    /// # Errors
    /// The key does not match the certificate, or the certificate has no machine identity.
    pub fn new(chain_pem: &str, key_pem: &str, roots_pem: &str) -> Result<Self, Error> {
        let chain = certificates(chain_pem).map_err(Error::Material)?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|e| Error::material("invalid private key", e))?;
        let no_machine = |problem: Problem| Error::Material(problem.to_string());
        let identity = certificate::identity(&chain[0]).map_err(no_machine)?;
        let times = certificate::times(&chain[0]).map_err(no_machine)?;
        let trust = Trust::new(roots_pem, Some(&identity.cluster))?;
        let key = CertifiedKey::from_der(chain, key, &drover_https::provider())
            .map_err(|e| Error::material("cannot use the certificate with this key", e))?;
        let key = Arc::new(SingleCertAndKey::from(key));
        let server = server_config(key.clone())?;
        Ok(Self { identity, trust, server, key, times })
    }

    /// How long the certificate is still valid.
    #[must_use]
    pub fn expires_in(&self) -> Duration {
        Duration::from_secs(self.times.not_after).saturating_sub(now())
    }

    /// Time until renewal is due, halfway through the validity period.
    #[must_use]
    pub fn renews_in(&self) -> Duration {
        let Times { not_before, not_after } = self.times;
        Duration::from_secs(not_before + not_after.saturating_sub(not_before) / 2)
            .saturating_sub(now())
    }

    /// Whether renewal is due, or the certificate was issued by a clock that has since been set back.
    pub(crate) fn is_outdated(&self) -> bool {
        self.renews_in().is_zero() || now().as_secs() < self.times.not_before
    }
}

fn server_config(key: Arc<SingleCertAndKey>) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(drover_https::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| Error::material("TLS", e))?
        .with_client_cert_verifier(Arc::new(AskForCertificate))
        .with_cert_resolver(key);
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub(crate) fn set_client_protocol(config: &mut rustls::ClientConfig) {
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
}

/// Accepts any certificate whose key the client holds. The chain is verified after the handshake,
/// so that the client can receive a readable error.
#[derive(Debug)]
struct AskForCertificate;

impl ClientCertVerifier for AskForCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
