//! etcd, as it comes from Debian: three members on loopback, and the one call that is measured.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::process::{Process, start_detached};
use crate::{Error, Result, paths};

const MEMBERS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of `etcdserverpb.PutRequest` that the benchmark uses.
#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

/// An etcd cluster. Dropping it kills the members and removes their data.
pub(super) struct Etcd {
    dir: PathBuf,
    members: Vec<Process>,
    clients: Vec<String>,
}

impl Etcd {
    pub(super) fn start() -> Result<Self> {
        let program = paths::cache_dir().join("tools/etcd-server/usr/bin/etcd");
        if !program.exists() {
            let what = "is missing: scripts/tool etcd-server puts it there";
            return Err(Error::other(format!("{} {what}", program.display())));
        }
        let dir = paths::disk_dir(&format!("etcd-{}", std::process::id()));
        fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
        let free = |_| -> std::io::Result<String> {
            Ok(format!("http://{}", TcpListener::bind("127.0.0.1:0")?.local_addr()?))
        };
        let urls: std::io::Result<Vec<_>> = (0..2 * MEMBERS).map(free).collect();
        let urls = urls.map_err(|e| Error::other(format!("no free port: {e}")))?;
        let (peers, clients) = urls.split_at(MEMBERS);
        let names = peers.iter().enumerate().map(|(id, peer)| format!("m{id}={peer}"));
        let cluster = names.collect::<Vec<_>>().join(",");
        let mut etcd = Self { dir, members: Vec::new(), clients: clients.to_vec() };
        for (id, (peer, client)) in peers.iter().zip(clients).enumerate() {
            let mut command = Command::new(&program);
            command.args(["--name", &format!("m{id}"), "--initial-cluster", &cluster]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            command.arg("--data-dir").arg(etcd.dir.join(id.to_string()));
            command.args(["--logger", "zap", "--log-level", "error"]);
            let log = etcd.dir.join(format!("{id}.log"));
            etcd.members.push(start_detached(command, &log)?);
        }
        Ok(etcd)
    }

    /// Waits until a write commits, and returns one channel per member.
    pub(super) async fn connect(&self, limit: Duration) -> Result<Vec<Channel>> {
        let channel = |url: &String| {
            let endpoint = Endpoint::from_shared(url.clone());
            endpoint.map(|endpoint| endpoint.connect_lazy())
        };
        let channels: std::result::Result<Vec<_>, _> = self.clients.iter().map(channel).collect();
        let channels = channels.map_err(|e| Error::other(e.to_string()))?;
        let begun = Instant::now();
        while begun.elapsed() < limit {
            if let Ok(Ok(())) =
                timeout(ATTEMPT_TIMEOUT, put(channels[0].clone(), "ready", Vec::new())).await
            {
                return Ok(channels);
            }
            sleep(Duration::from_millis(100)).await;
        }
        Err(Error::Timeout { what: "etcd".into(), seconds: limit.as_secs() })
    }
}

/// Writes a key.
pub(super) async fn put(
    channel: Channel,
    key: &str,
    value: Vec<u8>,
) -> std::result::Result<(), Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let request = PutRequest { key: key.as_bytes().to_vec(), value };
    let codec = ProstCodec::<PutRequest, PutResponse>::default();
    client.unary(Request::new(request), path, codec).await.map(drop)
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for process in &self.members {
            // An unclean shutdown is harmless, because the data is removed.
            let _ = process.kill();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}
