//! TLS settings for clients of outside servers: S3, image mirrors, webhook receivers, identity
//! providers and trace collectors. Connections within the cluster use `drover-identity`.
//!
//! Each client has its own policy for timeouts, redirects and permitted addresses.

use std::io;
use std::sync::{Arc, LazyLock};

use hyper_rustls::ConfigBuilderExt;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
pub use rustls::{ClientConfig, RootCertStore};
use rustls::{ConfigBuilder, WantsVerifier};

/// The cryptography of all TLS connections, also those within the cluster.
///
/// rustls deprecates `ring` because it has no post-quantum key exchange. The alternative, aws-lc,
/// would be a second and much larger C library beside it.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated)]
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| rustls::crypto::ring::default_provider().into());
    PROVIDER.clone()
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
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

/// Presents this PEM certificate chain to servers that ask for one.
///
/// # Errors
/// The chain or the key is malformed, or they do not belong together.
pub fn identify(config: &mut ClientConfig, chain: &str, key: &str) -> io::Result<()> {
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(pem_bytes(chain)).collect();
    let key = PrivateKeyDer::from_pem_slice(pem_bytes(key)).map_err(io::Error::other)?;
    let key =
        CertifiedKey::from_der(chain.map_err(io::Error::other)?, key, config.crypto_provider());
    config.client_auth_cert_resolver =
        Arc::new(SingleCertAndKey::from(key.map_err(io::Error::other)?));
    Ok(())
}

/// Some editors put a byte-order mark in front.
fn pem_bytes(text: &str) -> &[u8] {
    text.trim_start_matches('\u{feff}').as_bytes()
}

/// The certificates in a PEM text; `None` if it has none, or a malformed one.
#[must_use]
pub fn parse_roots(pem: &str) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem_bytes(pem)) {
        roots.add(certificate.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}
