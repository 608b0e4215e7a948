//! `drover-controller create-secrets`: the Helm chart's job that creates a cluster's CA and admin token.
//!
//! A template cannot do this once: tools such as Argo CD render the chart without access to
//! Kubernetes, and would generate other Secrets each time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use drover_identity::with_causes;
use http_body_util::{BodyExt, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request, StatusCode};
use serde_json::{Value, json};

use crate::api::access::TOKEN_PREFIX;
use crate::api::http_client::{self, HttpClient};
use crate::workflows::{Ids, RandomIds};

/// Kubernetes repeats the job after a failure.
const CALL_WAIT: Duration = Duration::from_secs(20);
/// A Secret has at most 1 MiB, which Base64 enlarges.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

/// Creates the Kubernetes Secrets with a cluster's CA and admin token, unless they exist.
///
/// The Helm chart runs this in a job. It never changes the content of an existing Secret.
#[derive(Clone, Debug, Parser)]
#[command(name = "drover-controller create-secrets", bin_name = "drover-controller create-secrets")]
#[command(version = drover_telemetry::VERSION, max_term_width = 100)]
pub struct SecretsArgs {
    /// The cluster's id, for the name of its CA.
    #[arg(long, value_name = "ID")]
    cluster_id: String,

    /// The namespace of the Secrets.
    #[arg(long, value_name = "NAME")]
    namespace: String,

    /// The Secret for the CA.
    #[arg(long, value_name = "NAME")]
    authority: Option<String>,

    /// The Secret for the admin token.
    #[arg(long, value_name = "NAME")]
    admin_token: Option<String>,

    /// The directory with the service account's token and ca.crt.
    #[arg(long, value_name = "DIRECTORY")]
    service_account: PathBuf,

    /// The address of Kubernetes' API server.
    #[arg(long, env = "KUBERNETES_SERVICE_HOST", value_name = "HOST")]
    host: String,

    /// The API server's port.
    #[arg(long, env = "KUBERNETES_SERVICE_PORT", value_name = "PORT")]
    port: u16,
}

/// Why a Secret could not be created.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SecretsError(String);

fn failed(subject: impl std::fmt::Display, error: &dyn std::error::Error) -> SecretsError {
    SecretsError(format!("{subject}: {error}"))
}

/// Creates the missing Secrets, and returns a line for each Secret.
///
/// # Errors
/// The service account's files are unusable, or the API server is unreachable or refuses.
pub fn create(args: &SecretsArgs) -> Result<String, SecretsError> {
    let mut secrets = Vec::new();
    if let Some(name) = &args.authority {
        // No operator keeps a root key, so the root itself issues the machines' certificates.
        let (root, key) =
            drover_identity::create_root(&args.cluster_id).map_err(|error| failed(name, &error))?;
        secrets.push((name, json!({"ca.crt": root, "tls.crt": root, "tls.key": key})));
    }
    if let Some(name) = &args.admin_token {
        secrets.push((name, json!({"token": format!("{TOKEN_PREFIX}{}", RandomIds.token())})));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| failed("cannot start", &error))?.block_on(async {
        let (api, mut summary) = (Kubernetes::new(args)?, String::new());
        for (name, content) in secrets {
            let outcome = if api.ensure(name, content).await? { "created" } else { "kept" };
            summary.push_str(&format!("Secret {name}: {outcome}\n"));
        }
        Ok(summary)
    })
}

/// A client for the Secrets of one namespace.
struct Kubernetes {
    client: HttpClient,
    url: String,
    token: String,
}

impl Kubernetes {
    fn new(args: &SecretsArgs) -> Result<Self, SecretsError> {
        let read =
            |path: &Path| std::fs::read_to_string(path).map_err(|e| failed(path.display(), &e));
        let ca = args.service_account.join("ca.crt");
        let roots = drover_https::parse_roots(&read(&ca)?)
            .ok_or_else(|| SecretsError(format!("{}: expected a PEM certificate", ca.display())))?;
        let SecretsArgs { host, port, namespace, .. } = args;
        let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        Ok(Self {
            client: http_client::trusting(roots),
            url: format!("https://{host}:{port}/api/v1/namespaces/{namespace}/secrets"),
            token: read(&args.service_account.join("token"))?.trim().to_owned(),
        })
    }

    /// Returns whether the Secret is new.
    async fn ensure(&self, name: &str, content: Value) -> Result<bool, SecretsError> {
        // Chart 0.5.0 rendered the Secrets, so Argo CD would prune them now that they are absent.
        let metadata = json!({"name": name, "annotations": {
            "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        }});
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "Opaque",
            "metadata": metadata, "stringData": content,
        });
        let mut response = self.send(Method::POST, "", "application/json", &secret).await?;
        let is_new = response.0 != StatusCode::CONFLICT;
        if !is_new {
            let (path, patch) = (format!("/{name}"), json!({"metadata": metadata}));
            response =
                self.send(Method::PATCH, &path, "application/merge-patch+json", &patch).await?;
        }
        let (status, body) = response;
        if !status.is_success() {
            return Err(SecretsError(format!(
                "Secret {name}: Kubernetes responded with {status}: {}. Allow the job to create and \
                 patch it, or create your own Secrets and set tls.secretName and adminToken.secretName",
                body["message"].as_str().unwrap_or("no reason given")
            )));
        }
        Ok(is_new)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> Result<(StatusCode, Value), SecretsError> {
        let url = format!("{}{path}", self.url);
        let request = Request::builder()
            .method(method)
            .uri(&url)
            .header(AUTHORIZATION, format!("Bearer {}", self.token))
            .header(CONTENT_TYPE, content_type)
            .body(body.to_string().into())
            .map_err(|error| failed(&url, &error))?;
        let exchange = async {
            let response = self.client.request(request).await;
            let response = response
                .map_err(|error| SecretsError(format!("{url}: {}", with_causes(&error))))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| failed(&url, &*error))?.to_bytes();
            Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
        };
        tokio::time::timeout(CALL_WAIT, exchange).await.map_err(|error| failed(&url, &error))?
    }
}
