//! The HTTPS certificate of the web port: supplied by the operator, or issued by the cluster CA.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::config::{WebConfig, WebTls};
use crate::mtls::Mtls;

/// Reload interval, so that renewing the certificate needs no restart.
const FILES_INTERVAL: Duration = Duration::from_secs(60);

/// Loads the certificate and renews it in the background. Returns `None` if TLS is disabled.
///
/// # Errors
/// No certificate is available at startup. Later failures are logged, and the previous certificate
/// stays in use.
pub fn keep(
    config: &WebConfig,
    mtls: &Mtls,
) -> Result<Option<watch::Receiver<TlsAcceptor>>, String> {
    let (Some(source), mtls) = (config.tls.clone(), mtls.clone()) else { return Ok(None) };
    let (renewed, newest) = watch::channel(acceptor(&source, &mtls)?);
    let mut own = mtls.credentials.clone();
    drover_telemetry::tasks::spawn("HTTPS certificate", async move {
        loop {
            match &source {
                WebTls::Files(_) => tokio::time::sleep(FILES_INTERVAL).await,
                // The controller's own certificate has the same lifetime, CA and clock.
                WebTls::Authority(_) if own.changed().await.is_err() => return,
                WebTls::Authority(_) => {}
            }
            match acceptor(&source, &mtls) {
                Ok(acceptor) => drop(renewed.send_replace(acceptor)),
                Err(error) => {
                    tracing::warn!(
                        error,
                        "cannot reload the HTTPS certificate; keeping the previous one"
                    )
                }
            }
        }
    });
    Ok(Some(newest))
}

fn acceptor(source: &WebTls, mtls: &Mtls) -> Result<TlsAcceptor, String> {
    let (chain, key) = match source {
        WebTls::Files(dir) => (read(&dir.join("tls.crt"))?, read(&dir.join("tls.key"))?),
        WebTls::Authority(names) => {
            let authority = mtls.authority().ok_or("no CA is configured: set --tls-dir")?;
            authority.certify_web(names).map_err(|error| format!("--web-name: {error}"))?
        }
    };
    let supplied = matches!(source, WebTls::Files(_)).then(|| chain.clone());
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.map_err(|error| {
        format!("--web-tls-dir: tls.crt is not a valid PEM certificate: {error}")
    })?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| {
        format!("--web-tls-dir: tls.key is not a valid PEM private key: {error}")
    })?;
    let mut config = ServerConfig::builder_with_provider(drover_https::provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| {
            format!("--web-tls-dir: tls.crt and tls.key cannot be used together: {error}")
        })?;
    // Prefer HTTP/1.1, whose idle connections time out. gRPC clients offer only HTTP/2.
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    *mtls.web_certificate.lock() = supplied;
    Ok(Arc::new(config).into())
}

fn read(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path)
        .map_err(|error| format!("--web-tls-dir: {}: {error}", path.display()))?;
    drover_types::decode_text(&bytes)
        .ok_or_else(|| format!("--web-tls-dir: {} is not a PEM file", path.display()))
}
