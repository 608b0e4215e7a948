//! A follower's connection to the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tower::{Service, ServiceExt};
use tracing::debug;

use crate::api::errors::not_leading;
use crate::mtls::Mtls;
use crate::store::{Leadership, MemberId, Store};

/// An election takes about a second.
const LEADER_WAIT: Duration = Duration::from_secs(5);

const CONNECT_WAIT: Duration = Duration::from_secs(2);

const KEEPALIVE: Duration = Duration::from_secs(5);

/// Time for a deposed leader to finish its calls in progress.
const OLD_LEADER_WAIT: Duration = Duration::from_secs(1);

/// The header of a forwarded request: the id of the controller that forwarded it.
pub(super) const FORWARDED_BY: &str = "drover-forwarded-by";

/// Finds the leader and keeps a channel to it.
#[derive(Clone)]
pub(super) struct LeaderChannel {
    store: Store,
    member: MemberId,
    mtls: Mtls,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

impl LeaderChannel {
    pub(super) fn new(store: Store, member: MemberId, mtls: Mtls) -> Self {
        Self { store, member, mtls, channels: Arc::default() }
    }

    pub(super) fn term(&self) -> u64 {
        self.store.term()
    }

    /// The leader's channel; `None` when this controller leads.
    pub(super) async fn connect(&self, forwarded: bool) -> Result<Option<Channel>, Status> {
        if self.store.is_leader() {
            return Ok(None);
        }
        let mut leadership = self.store.leadership();
        let known = |current: &Leadership| {
            current.is_leader || current.leader.is_some_and(|leader| leader != self.member)
        };
        let current = match timeout(LEADER_WAIT, leadership.wait_for(known)).await {
            Ok(Ok(current)) => current.clone(),
            _ => {
                return Err(Status::unavailable(format!(
                    "the cluster has no leader; waited {} s for an election",
                    LEADER_WAIT.as_secs()
                )));
            }
        };
        if current.is_leader {
            return Ok(None);
        }
        let address = current.leader_address.as_deref();
        if forwarded {
            return Err(not_leading(address));
        }
        match address {
            Some(address) => self.channel(address).map(Some),
            None => Err(not_leading(None)),
        }
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Status::unavailable(format!("invalid leader address {address}: {e}")))?
            .connect_timeout(CONNECT_WAIT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true);
        let channel = self.mtls.controller(&endpoint);
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Resolves shortly after the current leader is replaced. A hung leader would otherwise be
    /// detected only by the keepalive timeout.
    pub(super) async fn leader_is_replaced(&self) {
        let mut leadership = self.store.leadership();
        let leader = leadership.borrow_and_update().leader;
        let replaced =
            leadership.wait_for(|current| current.leader.is_some() && current.leader != leader);
        if replaced.await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(OLD_LEADER_WAIT).await;
    }

    pub(super) async fn send(
        &self,
        channel: Channel,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        drover_telemetry::inject(&mut metadata);
        *request.headers_mut() = metadata.into_headers();
        request.headers_mut().insert(FORWARDED_BY, HeaderValue::from(self.member));
        let sent = match ServiceExt::<Request<Body>>::ready_oneshot(channel).await {
            Ok(mut channel) => {
                tokio::select! {
                    answer = channel.call(request) => answer,
                    () = self.leader_is_replaced() => {
                        let message = "the leader changed before responding: the request may have \
                             been applied";
                        return Status::unavailable(message).into_http();
                    }
                }
            }
            Err(error) => Err(error),
        };
        sent.unwrap_or_else(|error| {
            debug!(%error, "cannot forward a call to the leader");
            Status::unavailable(format!("the leader did not respond: {error}")).into_http()
        })
    }
}
