//! Compares REST with gRPC for get, list and order calls, using a billing token.
//!
//! Each client has its own plaintext connection, except in `get_multiplexed`, where all share one
//! HTTP/2 connection. Clients discard responses without parsing them, because they share this
//! machine's cores with the controllers being measured.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use drover_proto::Method;
use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::{
    ChangePlanRequest, CreateTokenRequest, GetDomainRequest, ImageFormat, ImageVisibility,
    ImportImageRequest, ImportImageSpec, ListDomainsRequest, OrderDomainRequest, Role, Token,
    import_image_request,
};
use futures::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use prost::Message;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::calls::{NETWORK, failed};
use super::hetzner::{Customer, SERVERS};
use super::{Agents, Calls, FILL_CALLERS, Group, SETTLE_TIMEOUT, quantiles, web_ui};
use crate::bench::stats::{Spread, heading, row};
use crate::{Error, Result};

const ROUND: Duration = Duration::from_secs(2);
const TENANTS: usize = 1000;
/// The size of the cluster in which a tenant's calls are measured first.
const FEW_DOMAINS: usize = 1000;
const PAGE: u32 = 100;

/// Arguments of `drover-lab bench api`.
#[derive(Debug, Clone, Args)]
pub(in crate::bench) struct ApiArgs {
    /// Simulated agents.
    #[arg(long, default_value_t = 1000)]
    pub(super) nodes: usize,
    /// Domains that are there at the beginning.
    #[arg(long, default_value_t = 100_000)]
    pub(super) domains: usize,
    /// Operations that are made at the end, to see how much memory the leader needs to keep one.
    #[arg(long, default_value_t = 100_000)]
    operations: usize,
    /// Calls at the same time.
    #[arg(long, default_value_t = 64)]
    pub(super) callers: usize,
    /// Time only the web UI's pages and queries.
    #[arg(long)]
    web_ui_only: bool,
    /// Compare get, list and order with the controller in this folder instead.
    #[arg(long, value_name = "FOLDER", conflicts_with = "web_ui_only")]
    against: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Protocol {
    Grpc,
    Rest,
}

#[derive(Clone, Copy)]
pub(super) enum Work {
    Get,
    List,
    Order,
    /// Changes to the domain's current plan, which only creates an operation.
    ChangePlan,
    /// A GET of this path.
    Fetch(&'static str),
}

pub(in crate::bench) fn measure(args: &ApiArgs, runs: u32, warm_up: u32) -> Result<()> {
    if let Some(other) = &args.against {
        return super::versions::compare(args, other, [warm_up, runs]);
    }
    let runtime = Runtime::new().map_err(|e| Error::other(format!("no runtime: {e}")))?;
    let group = Group::start()?;
    let agents = Agents::start(&runtime, group.addresses(), args.nodes)?;
    let measured = runtime.block_on(async {
        let calls = Calls::new(group.addresses())?;
        calls.wait_ready(args.nodes, SETTLE_TIMEOUT).await?;
        let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
        let (all, leader) = (&group.web_addresses[..], &group.web_addresses[leader..=leader]);
        let billing = open_shop(&calls, &leader[0]).await?;
        let callers = |count, members, protocol| billing.spread(count, members, protocol);
        let ordered = || billing.ordered();
        let filling = callers(FILL_CALLERS, leader, Protocol::Grpc);
        let administrator = token(&calls, Role::Administrator).await?;
        let staff = Caller::new(&all[0], &administrator, Protocol::Rest);
        let customer = Customer::new(&staff, all, args.callers).await?;
        while ordered() < FEW_DOMAINS.min(args.domains).max(1) {
            filling[0].call(Work::Order, 0).await?;
        }
        agents.wait_running(ordered() + SERVERS, SETTLE_TIMEOUT).await?;
        let among_few = match args.web_ui_only {
            true => Value::Null,
            false => customer.measure(ordered(), runs, warm_up).await?,
        };
        while ordered() < args.domains {
            round(&filling, Work::Order).await?;
        }
        agents.wait_running(ordered() + SERVERS, SETTLE_TIMEOUT).await?;
        let memory = group.memory_mib(group.wait_leader(SETTLE_TIMEOUT).await?)?;
        println!("{} domains; the leader has {memory} MiB\n{}", ordered(), heading());
        let mut line =
            json!({ "bench": "api", "domains": ordered(), "leader_mib": memory, "runs": runs });
        line["query_ms"] =
            web_ui::queries(async |path| staff.send("GET", path, Vec::new()).await, runs).await?;
        line["page_ms"] = web_ui::pages(&all[0], &administrator, runs)?;
        if args.web_ui_only {
            return Ok(line);
        }
        line["hetzner"] = json!([among_few, customer.measure(ordered(), runs, warm_up).await?]);
        let both = [Protocol::Grpc, Protocol::Rest];
        let apart = |members| both.map(|protocol| callers(args.callers, members, protocol));
        let shared = callers(1, leader, Protocol::Grpc).remove(0);
        let together =
            both.map(|protocol| vec![Caller { protocol, ..shared.clone() }; args.callers]);
        for (name, work, [by_grpc, by_rest]) in [
            ("get_multiplexed", Work::Get, together),
            ("get_at_leader", Work::Get, apart(leader)),
            ("get", Work::Get, apart(all)),
            ("list", Work::List, apart(all)),
            ("order", Work::Order, apart(all)),
        ] {
            let mut rounds = Vec::new();
            for _ in 0..warm_up + runs {
                let grpc = round(&by_grpc, work).await?;
                agents.wait_running(ordered() + SERVERS, SETTLE_TIMEOUT).await?;
                let rest = round(&by_rest, work).await?;
                agents.wait_running(ordered() + SERVERS, SETTLE_TIMEOUT).await?;
                rounds.push([grpc.0, grpc.1, rest.0, rest.1, rest.0 / grpc.0]);
            }
            println!("{name}");
            for (at, key) in
                ["grpc_per_second", "grpc_p99_ms", "rest_per_second", "rest_p99_ms", "ratio"]
                    .iter()
                    .enumerate()
            {
                let spread =
                    Spread::of(rounds.iter().skip(warm_up as usize).map(|figures| figures[at]));
                println!("{}", row(&format!("  {key}"), &spread));
                line[name][key] = spread.json();
            }
        }
        if args.operations > 0 {
            let leader = group.wait_leader(SETTLE_TIMEOUT).await?;
            let bytes =
                bytes_of_an_operation(&filling, args.operations, || group.memory_mib(leader))
                    .await?;
            println!("an operation that is kept takes {bytes} bytes of the leader's memory");
            line["operation_bytes"] = bytes.into();
        }
        Ok::<_, Error>(line)
    });
    println!("{}", measured.map_err(|error| Error::other(format!("{error}\n{}", group.logs())))?);
    Ok(())
}

async fn token(calls: &Calls, role: Role) -> Result<String> {
    let token = Token {
        name: format!("tokens/bench{}", role as i32),
        role: role.into(),
        calls_per_second: 1_000_000,
        ..Token::default()
    };
    let request = CreateTokenRequest { token: Some(token), lifetime: None };
    Ok(AccessServiceClient::new(calls.to(0).remove(0))
        .create_token(request)
        .await
        .map_err(failed)?
        .into_inner()
        .secret)
}

/// Creates the network, plan, tenants and image that orders refer to. Returns the billing system's
/// client.
pub(super) async fn open_shop(calls: &Calls, leader: &str) -> Result<Caller> {
    let rest = Caller::new(leader, &token(calls, Role::Billing).await?, Protocol::Rest);
    calls.make_network().await?;
    let plan = json!({ "name": "plans/small", "vcpus": 1, "memoryBytes": 1_u64 << 30, "diskBytes": 10_u64 << 30, "network": NETWORK });
    rest.post("/v1/plans", json!({ "plan": plan })).await?;
    for number in 0..TENANTS {
        let tenant =
            json!({ "name": format!("tenants/t{number}"), "quota": { "domains": 1_000_000 } });
        rest.post("/v1/tenants", json!({ "tenant": tenant })).await?;
    }
    let spec = ImportImageSpec {
        name: "images/debian".into(),
        format: ImageFormat::Raw.into(),
        file_bytes: 1 << 30,
        visibility: ImageVisibility::Public.into(),
        ..ImportImageSpec::default()
    };
    let request = ImportImageRequest { message: Some(import_image_request::Message::Spec(spec)) };
    let answers = ImageServiceClient::new(calls.to(0).remove(0))
        .import_image(futures::stream::iter([request]))
        .await;
    answers.map_err(failed)?.into_inner().message().await.map_err(failed)?;
    Ok(rest)
}

/// Measures memory growth per operation. The first half of the operations is excluded, because it
/// fills the events, the audit log and the caches, which are bounded separately.
async fn bytes_of_an_operation(
    callers: &[Caller],
    count: usize,
    memory_mib: impl Fn() -> Result<u64>,
) -> Result<u64> {
    let mut halves = [(0, 0); 2];
    for (made, mib) in &mut halves {
        while *made < count.div_ceil(2) {
            *made += times(callers, Work::ChangePlan).await?.len();
        }
        *mib = memory_mib()?;
    }
    let [(_, before), (made, after)] = halves;
    Ok((after.saturating_sub(before) << 20) / made as u64)
}

/// Returns calls per second and the p99 latency in milliseconds.
pub(super) async fn round(callers: &[Caller], work: Work) -> Result<(f64, f64)> {
    let begun = Instant::now();
    let times = times(callers, work).await?;
    Ok((times.len() as f64 / begun.elapsed().as_secs_f64(), quantiles(times)(0.99)))
}

/// Keeps all clients busy for one round and returns each call's latency.
async fn times(callers: &[Caller], work: Work) -> Result<Vec<Duration>> {
    let begun = Instant::now();
    let tasks = callers.iter().cloned().map(|caller| {
        tokio::spawn(async move {
            let mut times = Vec::new();
            while begun.elapsed() < ROUND {
                let asked = Instant::now();
                caller.call(work, (asked - begun).subsec_nanos() as usize).await?;
                times.push(asked.elapsed());
            }
            Ok(times)
        })
    });
    let ended = try_join_all(tasks).await.map_err(|e| Error::other(e.to_string()))?;
    Ok(ended.into_iter().collect::<Result<Vec<_>>>()?.concat())
}

#[derive(Clone)]
pub(super) struct Caller {
    client: Client<HttpConnector, Full<Bytes>>,
    protocol: Protocol,
    origin: String,
    bearer: String,
    /// Counts the domains that were ordered with the token.
    ordered: Arc<AtomicUsize>,
}

impl Caller {
    pub(super) fn new(address: &str, token: &str, protocol: Protocol) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        let client =
            Client::builder(TokioExecutor::new()).http2_only(protocol == Protocol::Grpc).build(tcp);
        Self {
            client,
            protocol,
            origin: format!("http://{address}"),
            bearer: format!("Bearer {token}"),
            ordered: Arc::default(),
        }
    }

    /// Clients with the same token, each with its own connection to one of the members.
    pub(super) fn spread(&self, count: usize, members: &[String], protocol: Protocol) -> Vec<Self> {
        let another = |address: &String| Self {
            bearer: self.bearer.clone(),
            ordered: Arc::clone(&self.ordered),
            ..Self::new(address, "", protocol)
        };
        members.iter().cycle().take(count).map(another).collect()
    }

    pub(super) fn ordered(&self) -> usize {
        self.ordered.load(Ordering::Relaxed)
    }

    async fn call(&self, work: Work, random: usize) -> Result<()> {
        let number = match work {
            Work::Order => self.ordered.fetch_add(1, Ordering::Relaxed),
            _ => random % self.ordered(),
        };
        let name = format!("domains/customer-{number:06}");
        let order = |name| OrderDomainRequest {
            request_id: format!("00000000-0000-4000-8000-{number:012}"),
            tenant: format!("tenants/t{}", number % TENANTS),
            plan: "plans/small".into(),
            image: "images/debian".into(),
            external_id: number.to_string(),
            name,
            ..OrderDomainRequest::default()
        };
        match (self.protocol, work) {
            (Protocol::Grpc, Work::Get) => {
                self.grpc(Method::GetDomain, GetDomainRequest { name }).await
            }
            (Protocol::Grpc, Work::List) => {
                self.grpc(
                    Method::ListDomains,
                    ListDomainsRequest { page_size: PAGE, ..Default::default() },
                )
                .await
            }
            (Protocol::Grpc, Work::Order) => self.grpc(Method::OrderDomain, order(name)).await,
            (_, Work::Fetch(path)) => self.send("GET", path, Vec::new()).await,
            (_, Work::ChangePlan) => {
                let request =
                    ChangePlanRequest { name, plan: "plans/small".into(), ..Default::default() };
                self.grpc(Method::ChangePlan, request).await
            }
            (Protocol::Rest, Work::Get) => {
                self.send("GET", &format!("/v1/{name}"), Vec::new()).await
            }
            (Protocol::Rest, Work::List) => {
                self.send("GET", &format!("/v1/domains?pageSize={PAGE}"), Vec::new()).await
            }
            (Protocol::Rest, Work::Order) => {
                let OrderDomainRequest {
                    request_id, tenant, plan, image, external_id, name, ..
                } = order(name);
                let body = json!({
                    "requestId": request_id, "tenant": tenant, "plan": plan, "image": image,
                    "externalId": external_id, "name": name,
                });
                self.post("/v1/domains:order", body).await
            }
        }
    }

    async fn grpc(&self, method: Method, request: impl Message) -> Result<()> {
        let length = (request.encoded_len() as u32).to_be_bytes();
        self.send("POST", method.path(), [&[0], &length[..], &request.encode_to_vec()].concat())
            .await
    }

    pub(super) async fn post(&self, path: &str, body: Value) -> Result<()> {
        self.send("POST", path, body.to_string().into_bytes()).await
    }

    pub(super) async fn send(&self, method: &str, path: &str, body: Vec<u8>) -> Result<()> {
        self.fetch(method, path, body).await.map(drop)
    }

    pub(super) async fn json(&self, method: &str, path: &str, body: Vec<u8>) -> Result<Value> {
        let body = self.fetch(method, path, body).await?.to_bytes();
        serde_json::from_slice(&body).map_err(|error| Error::other(format!("{path}: {error}")))
    }

    async fn fetch(
        &self,
        method: &str,
        path: &str,
        body: Vec<u8>,
    ) -> Result<http_body_util::Collected<Bytes>> {
        let broke = |error: &dyn std::fmt::Debug| Error::other(format!("{path}: {error:?}"));
        let request = http::Request::builder().method(method).uri(format!("{}{path}", self.origin));
        let request = request
            .header("authorization", &self.bearer)
            .body(body.into())
            .map_err(|e| broke(&e))?;
        let (head, body) = self.client.request(request).await.map_err(|e| broke(&e))?.into_parts();
        let body = body.collect().await.map_err(|e| broke(&e))?;
        let is_ok = match self.protocol {
            Protocol::Grpc => body
                .trailers()
                .and_then(|all| all.get("grpc-status"))
                .is_some_and(|code| code == "0"),
            Protocol::Rest => head.status.is_success(),
        };
        if is_ok { Ok(body) } else { Err(broke(&(head, body.to_bytes()))) }
    }
}
