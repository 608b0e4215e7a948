//! One client cannot delay the others, or exhaust a controller's memory (I6). The controllers are
//! processes, so that their memory can be measured.

mod reads;
mod streams;

use std::process::Stdio;
use std::sync::LazyLock;

use drover_fleet::PoolSpec;
use drover_fleet::node::Pool;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use tokio::process::{Child, Command};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use super::ordering::token;
use super::*;
use crate::service::{CLUSTER, address};

const GIB: u64 = 1 << 30;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap());

/// Controllers with two large nodes, and the tenants `acme` and `bob`, who can order.
struct Cluster {
    /// The addresses of each member's API port and web port.
    addresses: Vec<[String; 2]>,
    processes: Vec<(Child, Command)>,
    hosts: Shared,
    /// These call a follower, if there is one.
    admin: Rest,
    acme: Rest,
    bob: Rest,
    _parts: (Vec<Agent>, tempfile::TempDir),
}

impl Cluster {
    /// `front` receives the address of a simulated agent, and returns the one that its node reports.
    async fn start(count: usize, front: impl Fn(String) -> String) -> Self {
        let (dir, secret) = (tempfile::tempdir().unwrap(), format!("drover_{}", "a".repeat(43)));
        std::fs::write(dir.path().join("token"), &secret).unwrap();
        let addresses =
            Vec::from_iter((0..count).map(|_| [(); 2].map(|()| address::reserve().to_string())));
        // `make bench-api` names the release build.
        let program = std::env::var("DROVER_BENCH_CONTROLLER");
        let program = program.as_deref().unwrap_or(env!("CARGO_BIN_EXE_drover-controller"));
        let start = |(id, [grpc, web]): (u32, &[String; 2])| {
            let mut command = Command::new(program);
            command.args(["--hetzner-api", "--cluster-id", CLUSTER]);
            command.args([format!("--id={id}"), format!("--data-dir={id}")]);
            command.args(["--listen", grpc, "--web-listen", web]);
            command
                .args((1..).zip(&addresses).map(|(id, [grpc, _])| format!("--member={id}={grpc}")));
            command
                .env_clear()
                .envs([("DROVER_ADMIN_TOKEN_FILE", "token"), ("DROVER_LOG", "error")]);
            // Each thread builds one response at a time, so the peak depends on their number.
            command.env("TOKIO_WORKER_THREADS", "2").stdin(Stdio::null());
            (command.current_dir(&dir).kill_on_drop(true).spawn().unwrap(), command)
        };
        let processes = (1..).zip(&addresses).map(start).collect();
        for [_, web] in &addresses {
            listening(web).await;
        }
        let hosts = Shared::default();
        let agents = ["a", "b"].map(|id| {
            let hosts = hosts.lock().unwrap();
            hosts.add(id, String::new());
            let own = front(drover_fleet::serve(&hosts.fleet, id).unwrap());
            let mut fleet = hosts.fleet.lock();
            let node = fleet.node_mut(id);
            (node.spec.hello.address, node.spec.cores, node.spec.memory_bytes) =
                (own, 64, 256 * GIB);
            let capacity = node.spec.hello.capacity.get_or_insert_default();
            (capacity.vcpus, capacity.memory_bytes) = (256, 256 * GIB);
            node.pools.insert("ssd".into(), Pool::new(PoolSpec::new("ssd", 4096 * GIB)));
            drop(fleet);
            hosts.connect(id, addresses.iter().map(|[grpc, _]| grpc.clone()).collect())
        });
        let client = Client::builder(TokioExecutor::new()).build_http();
        let mut admin = Rest { client, address: addresses[0][1].clone(), token: secret };
        admin.until("pools", |answer| items(&answer["pools"]).len() == 2).await;
        let leader: usize = text(
            &admin.until("cluster", |status| status["leaderId"].is_string()).await["leaderId"],
        )
        .parse()
        .unwrap();
        admin.address.clone_from(&addresses[leader % count][1]);
        let image = admin
            .last(
                "POST images/debian:download",
                json!({"url": "https://example.com/a", "visibility": "IMAGE_VISIBILITY_PUBLIC"}),
            )
            .await;
        assert!(image["error"].is_null(), "{image}");
        admin
            .ok(
                "POST networks",
                json!({"network": {"name": "networks/lan", "subnet": "10.0.0.0/16"}}),
            )
            .await;
        let sold = json!({"orderable": true, "price": {"hourly": "0.01"}, "diskBytes": 2 * GIB, "snapshots": 64, "backups": 9});
        admin.ok("POST plans", plan(sold)).await;
        let prices = json!({"currency": "EUR", "volume": {"hourly": "0.001"}});
        admin.ok("PUT priceList", json!({"priceList": prices})).await;
        for id in ["acme", "bob"] {
            let tenant = json!({"name": format!("tenants/{id}"), "ordering": true});
            admin.ok("POST tenants", json!({"tenant": tenant})).await;
        }
        let (acme, bob) =
            (token(&admin, "acme", "acme", true).await, token(&admin, "bob", "bob", true).await);
        Self { addresses, processes, hosts, admin, acme, bob, _parts: (agents.into(), dir) }
    }

    /// The API port of the member that the clients call.
    fn endpoint(&self) -> Endpoint {
        let [grpc, _] = self.addresses.iter().find(|[_, web]| *web == self.admin.address).unwrap();
        Endpoint::from_shared(format!("http://{grpc}")).unwrap()
    }
}

async fn listening(address: &str) {
    within("a listener", async {
        while tokio::net::TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

fn methods() -> impl Iterator<Item = MethodDescriptor> {
    POOL.services().flat_map(|service| Vec::from_iter(service.methods()))
}

fn method(name: &str) -> MethodDescriptor {
    methods().find(|one| one.name() == name && one.full_name().starts_with("drover.v1.")).unwrap()
}

/// A request with gRPC's framing.
fn framed(method: &MethodDescriptor, request: &Value) -> Bytes {
    frame(&DynamicMessage::deserialize(method.input(), request).unwrap())
}

fn frame(message: &impl Message) -> Bytes {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()]
        .concat()
        .into()
}

/// Makes a gRPC call up to the response's headers.
async fn begin(
    channel: Channel,
    token: String,
    method: MethodDescriptor,
    body: Body,
) -> Result<Response<Body>, tonic::transport::Error> {
    let request =
        Request::post(format!("/{}/{}", method.parent_service().full_name(), method.name()))
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"));
    channel.oneshot(request.body(body).unwrap()).await
}

/// A distinct SSH key of about 4 KiB. 32 of them are the most that a domain takes.
fn ssh_key(index: u8) -> String {
    use base64::prelude::{BASE64_STANDARD, Engine};
    let key = [&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[index; 32]].concat();
    format!("ssh-ed25519 {} {}", BASE64_STANDARD.encode(key), "k".repeat(4000))
}
