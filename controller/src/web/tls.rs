//! The web port's certificate: the provider's own, or one of the cluster's authority.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::config::{WebConfig, WebTls};
use crate::machines::Machines;

/// Files are read again so often: whoever renews them does not restart the controller.
const FILES_INTERVAL: Duration = Duration::from_secs(60);
/// The authority's certificates last for a week.
const AUTHORITY_INTERVAL: Duration = Duration::from_secs(3 * 24 * 3600);

/// The newest certificate, now and later; None for a port without TLS.
///
/// # Errors
/// Why there is none to begin with. Later, the one before stays in use, and the log says why.
pub fn keep(
    config: &WebConfig,
    machines: &Machines,
) -> Result<Option<watch::Receiver<TlsAcceptor>>, String> {
    let (Some(source), machines) = (config.tls.clone(), machines.clone()) else { return Ok(None) };
    let (renewed, newest) = watch::channel(acceptor(&source, &machines)?);
    let interval =
        if matches!(source, WebTls::Files(_)) { FILES_INTERVAL } else { AUTHORITY_INTERVAL };
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(interval).await;
            match acceptor(&source, &machines) {
                Ok(acceptor) => drop(renewed.send_replace(acceptor)),
                Err(error) => {
                    tracing::warn!(error, "the web port keeps the certificate that it has")
                }
            }
        }
    });
    Ok(Some(newest))
}

fn acceptor(source: &WebTls, machines: &Machines) -> Result<TlsAcceptor, String> {
    let (chain, key) = match source {
        WebTls::Files(dir) => (read(&dir.join("tls.crt"))?, read(&dir.join("tls.key"))?),
        WebTls::Authority(names) => {
            let authority = machines.authority().ok_or("there is no authority: give --tls-dir")?;
            authority.certify_web(names).map_err(|error| format!("--web-name: {error}"))?
        }
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain
        .map_err(|error| format!("--web-tls-dir: tls.crt has no certificates in PEM: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|error| format!("--web-tls-dir: tls.key has no private key in PEM: {error}"))?;
    let mut config =
        ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| {
                format!("--web-tls-dir: tls.crt and tls.key cannot be used together: {error}")
            })?;
    // HTTP/2 for gRPC, which offers nothing else. An idle connection of HTTP/1.1 is closed in time.
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

fn read(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path)
        .map_err(|error| format!("--web-tls-dir: {}: {error}", path.display()))?;
    drover_types::decode_text(&bytes)
        .ok_or_else(|| format!("--web-tls-dir: {} is no text in PEM", path.display()))
}
