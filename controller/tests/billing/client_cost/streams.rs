//! Stalled calls through a follower. Consoles and screens pass the agent's real code, and end at a
//! stand-in for the VMM that sends as fast as it can and reads nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use drover_agent::console::Console;
use drover_agent::state::records::AgentDirs;
use drover_proto::v1::{ConsoleOutput, ReadSnapshotResponse};
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::*;

/// The most calls that a tenant may have in progress.
const CALLS_MAX: usize = 256;
const DOMAINS: usize = 4;
const CHUNK_BYTES: usize = 32 << 10;

/// The messages that all endless streams have produced.
type Progress = Arc<AtomicU64>;

/// `first`, and then `next` for ever.
fn endless(first: Option<Bytes>, next: Bytes, progress: &Progress) -> Body {
    let progress = progress.clone();
    let messages = stream::iter(first).chain(stream::repeat(next)).map(move |message| {
        progress.fetch_add(1, Ordering::Relaxed);
        Ok::<_, !>(Frame::data(message))
    });
    Body::new(StreamBody::new(messages))
}

/// An endless response, which keeps the request open without reading it.
fn flood(request: Request<Body>, message: Bytes, progress: &Progress) -> Response<Body> {
    Response::new(Body::new(endless(None, message, progress).map_frame(move |frame| {
        let _unread = &request;
        frame
    })))
}

struct Stage {
    cluster: Cluster,
    progress: Progress,
    /// Each endless stream adds a reference to `progress`.
    idle_references: usize,
    /// It does not end.
    operation: String,
    _dir: tempfile::TempDir,
}

impl Stage {
    async fn start() -> Self {
        let (dir, progress) = (tempfile::tempdir().unwrap(), Progress::default());
        let dirs = AgentDirs { state: dir.path().into(), run: dir.path().into() };
        let cluster =
            Cluster::start(3, |simulated| serve_agent(&simulated, &dirs, &progress)).await;
        let Cluster { admin, acme, bob, hosts, .. } = &cluster;
        let domains = (0..DOMAINS).map(|index| (acme, format!("acme--{index}")));
        for (who, id) in domains.chain([(bob, "bob--0".into()), (acme, "acme--moved".into())]) {
            let order = json!({"name": format!("domains/{id}"), "plan": "plans/small", "image": "images/debian"});
            who.run("POST domains:order", order).await;
            let uid = text(&who.get(&format!("domains/{id}")).await["uid"]);
            serve_vmm(&dirs.domain(&uid).socket, &progress);
        }
        acme.run(
            "POST snapshots",
            json!({"name": "snapshots/acme--s", "domain": "domains/acme--0"}),
        )
        .await;
        for index in 0..32 {
            acme.ok(
                "POST sshKeys",
                json!({"sshKey": {"publicKey": ssh_key(index), "displayName": "k"}}),
            )
            .await;
        }
        hosts.lock().unwrap().hold(true);
        let operation =
            text(&admin.ok("POST domains/acme--moved:migrate", json!({})).await["name"]);
        Self {
            cluster,
            idle_references: Arc::strong_count(&progress),
            progress,
            operation,
            _dir: dir,
        }
    }

    /// The first message of a public call, and the one that follows for ever.
    fn messages(&self, name: &str, index: usize) -> [Value; 2] {
        let (data, null) = ("A".repeat(CHUNK_BYTES), Value::Null);
        let image = format!("images/acme--{name}{index}").to_lowercase();
        match name {
            "AttachConsole" | "AttachScreen" => [
                json!({"name": format!("domains/acme--{}", index % DOMAINS)}),
                json!({"data": data}),
            ],
            "ImportImage" => {
                [json!({"spec": {"name": image, "fileBytes": 50 * GIB}}), json!({"data": data})]
            }
            "DownloadImage" => [json!({"name": image, "url": "https://example.com/b"}), null],
            "CreateImage" => [json!({"name": image, "snapshot": "snapshots/acme--s"}), null],
            "ReadSnapshot" => [json!({"spec": {"name": "snapshots/acme--s"}}), null],
            "WatchOperation" | "WaitOperation" => [json!({"name": self.operation}), null],
            // These are for staff. The last two are refused for lack of arguments.
            "WatchEvents" | "WatchChanges" | "Export" | "BackupCluster" | "PullImage" => {
                [json!({}), null]
            }
            "WriteVolume" => [json!({}), json!({})],
            "ListSshKeys" => [json!({}), null],
            _ => panic!("add the messages of {name} to this test"),
        }
    }

    /// Makes calls whose responses nobody reads, until no data moves any more. With `sends`, their
    /// requests are endless, and otherwise they pause after the first message.
    async fn stall(&self, who: &Rest, name: &str, count: usize, sends: bool) -> JoinSet<()> {
        let (method, mut calls, mut channel) = (method(name), JoinSet::new(), None);
        let begun = Arc::new(AtomicU64::new(0));
        for index in 0..count {
            let [first, next] = self.messages(name, index);
            let first = framed(&method, &first);
            let body = match method.is_client_streaming() {
                true if sends && !next.is_null() => {
                    endless(Some(first), framed(&method, &next), &self.progress)
                }
                // A snapshot is sent only after the end of the request.
                true if !sends => {
                    let first = stream::iter([Ok::<_, !>(Frame::data(first))]);
                    Body::new(StreamBody::new(first.chain(stream::pending())))
                }
                _ => Body::new(Full::new(first)),
            };
            // Consoles have a connection each, as their viewers would.
            if index < 32 || index % 100 == 0 {
                let (endpoint, guard) = drover_identity::scoped(self.cluster.endpoint());
                channel = Some(endpoint.initial_stream_window_size(1024).connect_lazy());
                calls.spawn(async move {
                    let _until_the_end = guard;
                    std::future::pending().await
                });
            }
            let call = begin(channel.clone().unwrap(), who.token.clone(), method.clone(), body);
            let (progress, begun) = (self.progress.clone(), begun.clone());
            calls.spawn(async move {
                // Fails when the test closes the connection.
                let Ok(response) = call.await else { return };
                progress.fetch_add(1, Ordering::Relaxed);
                begun.fetch_add(
                    (!response.headers().contains_key("grpc-status")).into(),
                    Ordering::Relaxed,
                );
                std::future::pending::<()>().await;
                drop(response);
            });
        }
        let must_begin = sends && !matches!(name, "PullImage" | "WriteVolume" | "WaitOperation");
        within(&format!("the stall of {name}"), async {
            let mut seen = None;
            while seen.replace(self.progress.load(Ordering::Relaxed))
                != Some(self.progress.load(Ordering::Relaxed))
                || must_begin && begun.load(Ordering::Relaxed) == 0
            {
                sleep(Duration::from_millis(300)).await;
            }
        })
        .await;
        calls
    }

    /// Ends the calls, and waits until no hop has any of their streams.
    async fn disconnect(&self, mut calls: JoinSet<()>) {
        calls.shutdown().await;
        within("the end of the streams", async {
            while Arc::strong_count(&self.progress) > self.idle_references {
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        self.cluster.acme.until("sshKeys", |answer| answer["error"].is_null()).await;
    }

    async fn write_as_bob(&self, text: &str) {
        let change = json!({"name": "domains/bob--0", "metadata": {"description": text}, "updateMask": "description"});
        self.cluster.bob.ok("POST resources:setMetadata", change).await;
    }

    async fn serves_bob(&self, beside: &str) {
        within(&format!("another tenant's calls beside {beside}"), async {
            self.write_as_bob(beside).await;
            let domain = self.cluster.bob.get("domains/bob--0").await;
            assert_eq!(domain["metadata"]["description"], beside);
            let method = method("AttachScreen");
            let body = Body::new(Full::new(framed(&method, &json!({"name": "domains/bob--0"}))));
            let channel = self.cluster.endpoint().connect_lazy();
            let mut screen =
                begin(channel, self.cluster.bob.token.clone(), method, body).await.unwrap();
            assert!(screen.frame().await.unwrap().unwrap().is_data());
        })
        .await;
    }
}

/// Serves consoles with the agent's code, stalls the transfers of tenants, and passes the other
/// calls on to a simulated agent.
fn serve_agent(simulated: &str, dirs: &AgentDirs, progress: &Progress) -> String {
    let simulated = Endpoint::from_shared(format!("http://{simulated}")).unwrap().connect_lazy();
    let (console, progress) = (Console::new(dirs.clone(), "node".into()), Arc::downgrade(progress));
    let marker = dirs.state.join("has-image");
    let agent = service_fn(move |request: Request<Body>| {
        let (simulated, console, progress, marker) =
            (simulated.clone(), console.clone(), progress.clone(), marker.clone());
        async move {
            let (console, progress) = (&console, progress.upgrade().unwrap());
            Ok::<_, !>(match request.uri().path().rsplit('/').next().unwrap() {
                "AttachConsole" => {
                    let attach = service_fn(async |call: tonic::Request<tonic::Streaming<_>>| {
                        console.attach(call).await.map(tonic::Response::new)
                    });
                    Grpc::new(ProstCodec::default()).streaming(attach, request).await
                }
                "AttachScreen" => {
                    let attach = service_fn(async |call: tonic::Request<tonic::Streaming<_>>| {
                        console.attach_screen(call).await.map(tonic::Response::new)
                    });
                    Grpc::new(ProstCodec::default()).streaming(attach, request).await
                }
                "ReadVolume" => {
                    let data = vec![1; 1 << 20].into();
                    flood(
                        request,
                        frame(&ReadSnapshotResponse { data, ..Default::default() }),
                        &progress,
                    )
                }
                // The first import is the provider's image.
                "ImportImage" | "CreateImage" if std::fs::File::create_new(&marker).is_err() => {
                    let (head, body) = request.into_parts();
                    let silent = stream::once(async move {
                        let _unread = (head, body);
                        sleep(Duration::from_secs(2)).await;
                        Err::<Frame<Bytes>, _>(tonic::Status::aborted("the import has stalled"))
                    });
                    Response::new(Body::new(StreamBody::new(silent)))
                }
                _ => simulated.oneshot(request).await.unwrap(),
            })
        }
    });
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
    let address = incoming.local_addr().unwrap().to_string();
    tokio::spawn(Server::builder().serve_with_incoming(agent, incoming));
    address
}

fn serve_vmm(socket: &std::path::Path, progress: &Progress) {
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let incoming = UnixListenerStream::new(tokio::net::UnixListener::bind(socket).unwrap());
    // A screen's message has the same encoding.
    let message = frame(&ConsoleOutput { data: vec![1; CHUNK_BYTES].into(), history: false });
    let progress = Arc::downgrade(progress);
    let vmm = service_fn(move |request| {
        std::future::ready(Ok::<_, !>(flood(
            request,
            message.clone(),
            &progress.upgrade().unwrap(),
        )))
    });
    tokio::spawn(Server::builder().serve_with_incoming(vmm, incoming));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn no_stalled_call_delays_another_tenant() {
    let stage = Stage::start().await;
    let Cluster { admin, acme, .. } = &stage.cluster;
    let permitted = acme.get("whoami").await["methods"].clone();
    for method in methods().filter(|one| one.is_client_streaming() || one.is_server_streaming()) {
        // Clients cannot make the calls of the other packages. They cause those of agents and VMMs.
        if method.parent_file().package_name() != "drover.v1" {
            continue;
        }
        let name = method.name();
        let (who, count) =
            if items(&permitted).contains(&name.into()) { (acme, CALLS_MAX) } else { (admin, 32) };
        for sends in
            [true, false].into_iter().take(if method.is_client_streaming() { 2 } else { 1 })
        {
            let calls = stage.stall(who, name, count, sends).await;
            stage.serves_bob(name).await;
            stage.disconnect(calls).await;
            // An import keeps the tenant's only permit until its agent has ended it.
            if name.ends_with("Image") && count == CALLS_MAX {
                sleep(Duration::from_secs(2)).await;
            }
        }
    }
    // Unread responses beyond a connection's window, and more waiting calls than it has streams.
    for (who, name, count) in [(acme, "ListSshKeys", 100), (admin, "WaitOperation", 1100)] {
        let _calls = stage.stall(who, name, count, true).await;
        stage.serves_bob(name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark, which make bench-api runs"]
async fn benchmark_a_write_beside_stalled_streams() {
    let stage = Stage::start().await;
    let p99_ms = async || {
        let mut times = Vec::new();
        for index in 0..500 {
            let begun = Instant::now();
            within("a write", stage.write_as_bob(&index.to_string())).await;
            times.push(begun.elapsed());
        }
        times.sort();
        times[times.len() * 99 / 100].as_secs_f64() * 1e3
    };
    let mut ratios = Vec::new();
    for _ in 0..10 {
        let alone = p99_ms().await;
        let calls = stage.stall(&stage.cluster.acme, "AttachScreen", 32, true).await;
        let beside = p99_ms().await;
        stage.disconnect(calls).await;
        println!("p99 of a write: {alone:.1} ms alone, {beside:.1} ms beside 32 stalled screens");
        ratios.push(beside / alone);
    }
    ratios.sort_by(f64::total_cmp);
    println!("ratio: {:.2} ({:.2} to {:.2})", (ratios[4] + ratios[5]) / 2.0, ratios[0], ratios[9]);
}
