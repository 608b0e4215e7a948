//! A small REST client.

use std::net::SocketAddr;

use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::time::timeout;

use crate::Result;
use crate::controller::WAIT_MAX;

/// The calls of one token.
pub(crate) struct Rest {
    pub(crate) token: String,
    address: SocketAddr,
    client: Client<HttpConnector, String>,
}

impl Rest {
    pub(crate) fn new(address: SocketAddr, token: String) -> Self {
        Self { token, address, client: Client::builder(TokioExecutor::new()).build_http() }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, String::new()).await
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> Result<Value> {
        self.call("POST", path, body.to_string()).await
    }

    /// Begins an operation, and returns it once it has succeeded.
    pub(crate) async fn run(&self, path: &str, body: Value) -> Result<Value> {
        let begun = self.post(path, body).await?;
        let ended = self.get(&format!("{}:wait", text(&begun["name"]))).await?;
        if ended["state"] != "OPERATION_STATE_SUCCEEDED" {
            return Err(format!("POST {path}: {ended}").into());
        }
        Ok(ended)
    }

    async fn call(&self, method: &str, path: &str, body: String) -> Result<Value> {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("http://{}/v1/{path}", self.address))
            .header("authorization", format!("Bearer {}", self.token))
            .body(body)?;
        let exchange = async {
            let response = self.client.request(request).await?;
            Result::Ok((response.status(), response.collect().await?.to_bytes()))
        };
        let answered = timeout(WAIT_MAX, exchange).await;
        let (status, body) = answered.map_err(|_| format!("{method} {path}: no answer"))??;
        if !status.is_success() {
            return Err(format!("{method} {path}: {}", String::from_utf8_lossy(&body)).into());
        }
        Ok(serde_json::from_slice(&body)?)
    }
}

/// The text of a JSON string, or else an empty one.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
