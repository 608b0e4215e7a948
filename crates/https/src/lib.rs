//! TLS settings for clients of outside servers: S3, image mirrors, webhook receivers, identity
//! providers and trace collectors. Connections within the cluster use `drover-identity`.
//!
//! Each client has its own policy for timeouts, redirects and permitted addresses.

use std::io;

use hyper_rustls::ConfigBuilderExt;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
pub use rustls::{ClientConfig, RootCertStore};
use rustls::{ConfigBuilder, WantsVerifier};

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    // Named explicitly, in case another provider is linked in.
    ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// Trusts only these CAs. With none, the client can still use `http://` URLs.
#[must_use]
pub fn trusting(roots: RootCertStore) -> ClientConfig {
    builder().with_root_certificates(roots).with_no_client_auth()
}

/// Trusts the CAs of the operating system.
///
/// # Errors
/// It has none.
pub fn trusting_system() -> io::Result<ClientConfig> {
    Ok(builder().with_native_roots()?.with_no_client_auth())
}

/// The certificates in a PEM text; `None` if it has none, or a malformed one.
#[must_use]
pub fn parse_roots(pem: &str) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    // Some editors put a byte-order mark in front.
    for certificate in CertificateDer::pem_slice_iter(pem.trim_start_matches('\u{feff}').as_bytes())
    {
        roots.add(certificate.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}
