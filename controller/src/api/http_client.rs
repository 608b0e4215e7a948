//! The client for the web servers that administrators name: webhook receivers, image mirrors and the
//! identity provider.

use std::sync::LazyLock;

use bytes::Bytes;
use drover_https::{ClientConfig, RootCertStore};
use http_body_util::Full;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;

/// The value of `User-Agent`.
pub(super) const NAME: &str = concat!("drover-controller/", env!("CARGO_PKG_VERSION"));

pub(crate) type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// Trusts the system's root CAs. Without any, `http://` URLs still work.
static TLS: LazyLock<ClientConfig> = LazyLock::new(|| {
    drover_https::trusting_system()
        .unwrap_or_else(|_| drover_https::trusting(RootCertStore::empty()))
});

pub(super) fn new() -> HttpClient {
    with_tls(TLS.clone())
}

/// A client that trusts these CAs instead of the system's.
pub(crate) fn trusting(roots: RootCertStore) -> HttpClient {
    with_tls(drover_https::trusting(roots))
}

fn with_tls(config: ClientConfig) -> HttpClient {
    let connector = HttpsConnectorBuilder::new().with_tls_config(config);
    Client::builder(TokioExecutor::new()).build(connector.https_or_http().enable_http1().build())
}
