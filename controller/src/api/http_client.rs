//! The client for the web servers that administrators name: webhook receivers, image mirrors and the
//! identity provider.

use std::sync::LazyLock;

use bytes::Bytes;
use http_body_util::Full;
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

/// The value of `User-Agent`.
pub(super) const NAME: &str = concat!("drover-controller/", env!("CARGO_PKG_VERSION"));

pub(super) type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// Trusts the system's root CAs. Without any, `http://` URLs still work.
static TLS: LazyLock<Result<ClientConfig, rustls::Error>> = LazyLock::new(|| {
    let builder = tls_builder()?;
    let trusting = builder
        .clone()
        .with_native_roots()
        .unwrap_or_else(|_| builder.with_root_certificates(RootCertStore::empty()));
    Ok(trusting.with_no_client_auth())
});

fn tls_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, rustls::Error> {
    ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
}

pub(super) fn new() -> Result<HttpClient, rustls::Error> {
    Ok(with_tls(TLS.clone()?))
}

/// A client that trusts these CAs instead of the system's.
pub(super) fn trusting(roots: RootCertStore) -> Result<HttpClient, rustls::Error> {
    Ok(with_tls(tls_builder()?.with_root_certificates(roots).with_no_client_auth()))
}

/// The certificates in a PEM text; `None` if it has none, or a malformed one.
pub(super) fn roots(pem: &str) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}

fn with_tls(config: ClientConfig) -> HttpClient {
    let connector = HttpsConnectorBuilder::new().with_tls_config(config);
    Client::builder(TokioExecutor::new()).build(connector.https_or_http().enable_http1().build())
}
