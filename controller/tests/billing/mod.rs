//! The billing API, tested through the web ports of real controllers.

mod abuse;
mod accounts;
mod addresses;
mod backups;
mod catalog;
mod client_cost;
mod clients;
mod expiry;
mod graphs;
mod hetzner;
mod images;
mod isolation_model;
mod killed_leader;
mod lifecycle;
mod limits;
mod locations;
mod migrations;
mod month;
mod nat;
mod networks;
mod oidc;
mod ordering;
mod ordering_ui;
mod random;
mod recreate;
mod rest;
mod retention;
mod revocation;
mod roles;
mod self_service;
mod stand_in_vmm;
mod standard_tools;
mod storage_products;
mod transfers;
mod webhooks;

use std::time::Duration;

use bytes::Bytes;
use drover_backup::MasterSecretKey;
use drover_controller::model::ImageRecord;
use drover_controller::store::Txn;
use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::{CreateTokenRequest, Role, Token};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::service::agent::{self, Agent, Shared};
use crate::service::{Controllers, PATIENCE, within};

const ID: &str = "11111111-2222-4333-8444-555555555555";
const MIB: u64 = 1 << 20;

/// A client of one web port, with one token.
#[derive(Clone)]
pub(crate) struct Rest {
    client: Client<HttpConnector, Full<Bytes>>,
    pub(crate) address: String,
    pub(crate) token: String,
}

impl Rest {
    /// Sends a request. `call` is a method and path, such as `GET domains`.
    async fn send(&self, call: &str, body: Vec<u8>) -> Response<Incoming> {
        let (method, path) = call.split_once(' ').unwrap();
        let mut request =
            Request::builder().method(method).uri(format!("http://{}/v1/{path}", self.address));
        if !self.token.is_empty() {
            request = request.header("authorization", format!("Bearer {}", self.token));
        }
        self.client.request(request.body(body.into()).unwrap()).await.unwrap()
    }

    /// Sends a request, and returns all response messages.
    async fn lines(&self, call: &str, body: Vec<u8>) -> Vec<Value> {
        let answer = self.send(call, body).await;
        let (code, text) = (answer.status(), answer.collect().await.unwrap().to_bytes());
        let lines: Vec<Value> =
            serde_json::Deserializer::from_slice(&text).into_iter().map(Result::unwrap).collect();
        assert_eq!(lines[0]["error"]["code"].as_u64().unwrap_or(200), u64::from(code.as_u16()));
        lines
    }

    pub(crate) async fn call(&self, call: &str, body: Value) -> Value {
        self.lines(call, body.to_string().into()).await.remove(0)
    }

    /// The last message of a streamed response, which may be an error despite the status 200.
    async fn last(&self, call: &str, body: Value) -> Value {
        let text =
            self.send(call, body.to_string().into()).await.collect().await.unwrap().to_bytes();
        serde_json::Deserializer::from_slice(&text).into_iter().last().unwrap().unwrap()
    }

    pub(crate) async fn ok(&self, call: &str, body: Value) -> Value {
        let answer = self.call(call, body).await;
        assert!(answer["error"].is_null(), "{call}: {answer}");
        answer
    }

    async fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), json!({})).await
    }

    /// Makes a call that begins an operation, and waits until that has succeeded.
    async fn run(&self, call: &str, body: Value) -> Value {
        self.get(&format!("{}:wait", text(&self.ok(call, body).await["name"]))).await
    }

    /// The response is the operation, which has an `error` of its own if it has already ended.
    async fn cancel(&self, operation: &str) {
        let answer = self.call(&format!("POST {operation}:cancel"), json!({})).await;
        assert_eq!(answer["cancelRequested"], true, "{answer}");
    }

    /// `expected` is the HTTP code, the reason and the message's beginning.
    async fn refuses(&self, call: &str, body: Value, expected: &str) {
        let found = refusal(&self.call(call, body).await);
        assert!(found.starts_with(expected), "{call}: {found}");
    }

    async fn until(&self, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        within(path, async {
            loop {
                let answer = self.call(&format!("GET {path}"), json!({})).await;
                if holds(&answer) {
                    return answer;
                }
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    async fn becomes(&self, path: &str, state: &str) -> Value {
        self.until(path, |domain| domain["state"] == format!("DOMAIN_STATE_{state}")).await
    }

    /// The same client without a token.
    fn anonymous(&self) -> Self {
        Self { token: String::new(), ..self.clone() }
    }

    /// The same client with a new token.
    pub(crate) async fn with(&self, token: Value) -> Self {
        Self {
            token: text(&self.ok("POST tokens", json!({"token": token})).await["secret"]),
            ..self.clone()
        }
    }
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn refusal(answer: &Value) -> String {
    let error = &answer["error"];
    let reason: String =
        items(&error["details"]).iter().map(|detail| text(&detail["reason"])).collect();
    format!("{} {reason} {}", error["code"], text(&error["message"]))
}

pub(crate) fn merged(mut base: Value, more: Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

pub(crate) fn plan(more: Value) -> Value {
    let small =
        json!({"name": "plans/small", "vcpus": 1, "memoryBytes": 32 * MIB, "diskBytes": 8 * MIB});
    json!({"plan": merged(merged(small, json!({"network": "networks/lan"})), more)})
}

pub(crate) fn order(more: Value) -> Value {
    merged(json!({"tenant": "tenants/acme", "plan": "plans/small", "image": "images/debian"}), more)
}

/// Sets up nodes `a` and `b` and the resources that [`order`] needs. Returns an administrator's
/// client.
pub(crate) async fn shop(controllers: &Controllers) -> (Rest, Shared, [Agent; 2]) {
    let hosts = Shared::default();
    hosts.lock().unwrap().has_pool = true;
    let agents = ["a", "b"].map(|node| agent::start(node, controllers.addresses(), &hosts));
    let leader = controllers.leader().await;
    let image = ImageRecord {
        id: "debian".into(),
        digest: "0".repeat(64),
        size_bytes: MIB,
        ..Default::default()
    };
    controllers
        .store(leader)
        .commit(Txn::new().put(&image), Instant::now() + PATIENCE)
        .await
        .unwrap();
    let token =
        Token { name: "tokens/root".into(), role: Role::Administrator.into(), ..Token::default() };
    let mut access = AccessServiceClient::new(controllers.client(leader).channel());
    let created = access
        .create_token(CreateTokenRequest { token: Some(token), lifetime: None })
        .await
        .unwrap();
    let client = Client::builder(TokioExecutor::new()).build_http();
    let admin = Rest {
        client,
        address: controllers.web_address(leader),
        token: created.into_inner().secret,
    };
    admin.until("pools", |answer| items(&answer["pools"]).len() == 2).await;
    admin
        .ok("POST networks", json!({"network": {"name": "networks/lan", "subnet": "10.0.0.0/24"}}))
        .await;
    admin.ok("POST plans", plan(json!({}))).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme"}})).await;
    (admin, hosts, agents)
}

/// Adds the target `nas`, in a directory that lasts as long as the result.
pub(crate) async fn backup_target(admin: &Rest) -> (tempfile::TempDir, MasterSecretKey) {
    let (directory, key) = (tempfile::tempdir().unwrap(), MasterSecretKey::generate());
    let target = json!({"name": "backupTargets/nas", "directory": directory.path(), "masterPublicKey": key.public().to_string()});
    admin.ok("POST backupTargets", json!({"target": target})).await;
    (directory, key)
}

/// A [`shop`] whose agents can add and remove interfaces and disks.
async fn shop_with_hot_add(controllers: &Controllers) -> (Rest, Shared, [Agent; 2]) {
    let (admin, hosts, agents) = shop(controllers).await;
    drop(agents);
    hosts.lock().unwrap().machine_version = 5;
    hosts.lock().unwrap().has_hot_plug = true;
    let agents = ["a", "b"].map(|node| agent::start(node, controllers.addresses(), &hosts));
    admin
        .until("nodes", |all| items(&all["nodes"]).iter().all(|node| node["machineVersion"] == 5))
        .await;
    admin.until("pools", |all| items(&all["pools"]).len() == 2).await;
    (admin, hosts, agents)
}
