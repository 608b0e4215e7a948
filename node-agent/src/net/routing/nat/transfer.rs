//! Moves an interface's outgoing connections with a live migration.
//!
//! The destination copies them periodically while the guest runs on the source, so older connections
//! continue without any agent. It copies them a last time when the guest's first frame appears. Until
//! then the interface is *held*: a packet of an unknown connection is dropped and later retransmitted,
//! where another port would have made its peer reset the connection.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_identity::{Dialer, ExpectedPeer, Machine, Peer, TlsMode, with_causes};
use drover_proto::agent::v1::nat_service_client::NatServiceClient;
use drover_proto::agent::v1::nat_service_server::NatService;
use drover_proto::agent::v1::{
    ListNatConnectionsRequest, ListNatConnectionsResponse, NatConnection, RoutePlace,
};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::mapping::Mapping;
use super::{TABLE, rules};
use crate::net::read_attribute;
use crate::net::tools::{elements, nft};

const COPY_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A tenth of TCP's shortest retransmission timeout.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(20);
/// For one call, and for all attempts at the last copy. It ends before the kernel ends the hold.
const TIMEOUT: Duration = Duration::from_secs(rules::HOLD_SECONDS - 5);

/// The permission of a migration's destination to read an interface's connections.
#[derive(Clone, Debug)]
pub(super) struct Export {
    request: ListNatConnectionsRequest,
    node: String,
    name: String,
}

impl Export {
    pub(super) fn of(mapping: &Mapping) -> Option<Self> {
        (mapping.place == RoutePlace::Leaving).then(|| Self {
            request: request_for(mapping),
            node: mapping.peer.clone(),
            name: mapping.name(),
        })
    }
}

fn request_for(mapping: &Mapping) -> ListNatConnectionsRequest {
    ListNatConnectionsRequest {
        domain_uid: mapping.domain_uid.clone(),
        interface: mapping.interface,
    }
}

/// Serves the connections of the interfaces that leave this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct NatExports(watch::Sender<Vec<Export>>);

impl NatExports {
    pub(super) fn set(&self, exports: Vec<Export>) {
        self.0.send_replace(exports);
    }
}

#[tonic::async_trait]
impl NatService for NatExports {
    async fn list_nat_connections(
        &self,
        request: Request<ListNatConnectionsRequest>,
    ) -> Result<Response<ListNatConnectionsResponse>, Status> {
        let is_allowed = |export: &&Export| {
            export.request == *request.get_ref()
                && match request.extensions().get::<Peer>().and_then(Peer::machine) {
                    Some(Machine::Node { node, .. }) => *node == export.node,
                    // The gate admits plaintext only in a cluster that does not require TLS.
                    other => other.is_none(),
                }
        };
        let name = self.0.borrow().iter().find(is_allowed).map(|export| export.name.clone());
        let name = name.ok_or_else(|| {
            Status::permission_denied("domain_uid: expected a domain that migrates to the caller")
        })?;
        let connections = list(&name).await.map_err(Status::unavailable)?;
        Ok(Response::new(ListNatConnectionsResponse { connections }))
    }
}

async fn list(name: &str) -> Result<Vec<NatConnection>, String> {
    let (all, closing) = (format!("out-{name}"), format!("closing-{name}"));
    let (all, closing) =
        tokio::try_join!(elements("map", TABLE, &all), elements("set", TABLE, &closing))?;
    let key = |element: &Value| <[u32; 4]>::deserialize(&element["elem"]["val"]["concat"]).ok();
    let closing: BTreeSet<_> = closing.iter().filter_map(key).collect();
    let parse = |pair: &Value| {
        let key @ [protocol, remote_address, remote_port, guest_port] = key(&pair[0])?;
        Some(NatConnection {
            protocol,
            remote_address,
            remote_port,
            guest_port,
            public_port: u32::deserialize(&pair[1]).ok()?,
            expires_seconds: u32::deserialize(&pair[0]["elem"]["expires"]).ok()?,
            closing: closing.contains(&key),
        })
    };
    Ok(all.iter().filter_map(parse).collect())
}

/// The task of one incoming migration, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct Transfer {
    epoch: u64,
    migrated: CancellationToken,
    task: JoinHandle<()>,
}

impl Transfer {
    pub(super) fn start(mapping: Mapping, dialer: Dialer) -> Self {
        let (epoch, migrated) = (mapping.epoch, CancellationToken::new());
        let arrival = arrival(mapping.tap.clone(), frames_of(&mapping.tap), migrated.clone());
        let importer = Importer { mapping, dialer, channel: None };
        let task = drover_telemetry::tasks::spawn("NAT transfer", Box::pin(importer.run(arrival)));
        Self { epoch, migrated, task }
    }

    pub(super) fn is_for(&self, mapping: &Mapping) -> bool {
        self.epoch == mapping.epoch && !self.migrated.is_cancelled()
    }

    /// Makes the last copy, even if no frame of the guest was seen.
    pub(super) fn complete(&self) {
        self.migrated.cancel();
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The number of frames that a tap has received from its guest.
fn frames_of(tap: &str) -> u64 {
    read_attribute(tap, "statistics/rx_packets").parse().unwrap_or(0)
}

/// Waits until the guest runs on this node.
async fn arrival(tap: String, mut frames: u64, migrated: CancellationToken) {
    // The count falls if the tap is replaced.
    while std::mem::replace(&mut frames, frames_of(&tap)) >= frames && !migrated.is_cancelled() {
        sleep(ARRIVAL_INTERVAL).await;
    }
}

struct Importer {
    mapping: Mapping,
    dialer: Dialer,
    /// Kept open, so that the last copy needs no handshake.
    channel: Option<Channel>,
}

impl Importer {
    async fn run(mut self, arrival: impl Future<Output = ()>) {
        let (uid, tap) = (self.mapping.domain_uid.clone(), self.mapping.tap.clone());
        let early_copies = async {
            loop {
                // The source may not know of the migration yet.
                let Ok(script) = self.fetch().await else {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                };
                let _ = nft(&(script + &rules::hold(&tap))).await;
                sleep(COPY_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = arrival => {}
            () = early_copies => {}
        }
        let mut why = "timed out".to_owned();
        let last_copy = async {
            while let Err(error) = async { nft(&self.fetch().await?).await }.await {
                why = error;
                sleep(RETRY_INTERVAL).await;
            }
        };
        if timeout(TIMEOUT, last_copy).await.is_ok() {
            tracing::info!(uid, "took over the NAT connections");
        } else if nft(&rules::release(&tap)).await.is_ok() {
            tracing::warn!(uid, why, "cannot take over the NAT connections: some may be reset");
        }
    }

    /// Returns a script that installs the source's connections and ends the hold. It fails without a
    /// hold, so a late copy never replaces connections that were opened here.
    async fn fetch(&mut self) -> Result<String, String> {
        let connections = timeout(TIMEOUT, self.call()).await.map_err(|_| "timed out")??;
        let connections = acceptable(connections, &self.mapping);
        let (name, tap) = (self.mapping.name(), &self.mapping.tap);
        Ok(rules::release(tap) + &rules::set_connections(&name, &connections))
    }

    async fn call(&mut self) -> Result<Vec<NatConnection>, String> {
        let source = &self.mapping.source_agent;
        let channel = match self.channel.clone() {
            Some(channel) => channel,
            None => {
                let endpoint = Endpoint::from_shared(format!("http://{source}"))
                    .map_err(|_| "nat.source_agent_address: expected HOST:PORT")?;
                let channel =
                    self.dialer.connect(&endpoint, ExpectedPeer::AnyNode, TlsMode::TlsFirst);
                channel.await.map_err(|error| format!("{source}: {}", with_causes(&error)))?
            }
        };
        let mut client = NatServiceClient::new(self.channel.insert(channel).clone());
        let response = client.list_nat_connections(request_for(&self.mapping)).await;
        let response = response.map_err(|status| format!("{source}: {}", status.message()))?;
        Ok(response.into_inner().connections)
    }
}

/// The connections that fit the interface's range and maps. A list that was read while the guest ran
/// can have a port twice.
fn acceptable(mut connections: Vec<NatConnection>, mapping: &Mapping) -> Vec<NatConnection> {
    let (mut by_guest, mut by_public) = (BTreeSet::new(), BTreeSet::new());
    connections.retain_mut(|one| {
        one.expires_seconds = one.expires_seconds.clamp(1, rules::ESTABLISHED_SECONDS);
        let remote = (one.protocol, one.remote_address, one.remote_port);
        u8::try_from(one.protocol).is_ok()
            && u16::try_from(one.remote_port.max(one.guest_port)).is_ok()
            && mapping.ports.contains(&one.public_port)
            && by_guest.insert((remote, one.guest_port))
            && by_public.insert((remote, one.public_port))
    });
    connections.truncate(mapping.max_connections as usize);
    connections
}
