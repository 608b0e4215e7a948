//! Admits API calls.
//!
//! Every `drover.v1` call passes through `Gate` on the controller that executes it; a forwarded
//! request keeps its authorization header. The gate looks up the token by its hash and checks the
//! role against its declaration. Anonymous calls are allowed until the cluster requires authentication.
//! An unknown, expired or revoked token is always rejected, also in calls and streams in progress.

use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use drover_proto::Method;
use drover_proto::v1::Role;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::server::TcpConnectInfo;

use super::{audit, stream};
use crate::api::access::bearer::Bearer;
use crate::api::access::caller::{Caller, Identity};
use crate::api::access::rights::{Effect, Right, declaration, right};
use crate::api::access::{caller, redact_errors, refusals, sign_on, tenancy};
use crate::api::access::{command, ordering};
use crate::api::pipeline::follower_reads;
use crate::api::pipeline::service::Service;
use crate::model::{
    CLOCK_KEY, ClockRecord, ConsoleRecord, SECURITY_KEY, SecurityRecord, TokenRecord,
};
use crate::store::View;
use crate::workflows::Now;
use crate::workflows::tokens::{Validity, validity};

/// Interval for revalidating the token of a running call, which must end within a second of the
/// token's revocation.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The addresses that a request came through, the caller's first. Set by the controllers.
const CLIENT: &str = "drover-client";
const CLIENT_BYTES_MAX: usize = 120;

impl Service {
    /// Whether authentication is required, by the cluster's state or by `--require-tls`.
    pub(in crate::api) fn is_closed(&self) -> bool {
        let row = self.store.view().get::<SecurityRecord>(SECURITY_KEY);
        row.is_some_and(|row| row.value.closed) || self.mtls.links.policy_changes().borrow().closed
    }

    /// Authenticates a token.
    pub(in crate::api) fn identify(&self, bearer: &Bearer) -> Result<Identity, Status> {
        let hash = match bearer {
            Bearer::None => return Ok(Identity::Anonymous),
            Bearer::Malformed => return Err(refusals::malformed()),
            Bearer::Hash(hash) => hash,
        };
        // Hashes are compared, so the timing reveals nothing about the token.
        if self.admin_token.as_deref() == Some(hash) {
            return Ok(Identity::Configured);
        }
        let view = self.store.view();
        let Some(row) = view.get::<TokenRecord>(hash) else {
            let link = view.get::<ConsoleRecord>(hash).filter(|row| row.value.is_redeemed);
            let link = link.ok_or_else(refusals::unknown)?.value;
            let is_valid = sign_on::is_valid(&view, &link, self.hub.now());
            return if is_valid {
                Ok(Identity::Console(link))
            } else {
                Err(refusals::link_ended())
            };
        };
        match validity(&row.value, self.now_for(&view, &row.value)) {
            Validity::Valid => Ok(Identity::Token(Box::new(row.value))),
            Validity::Revoked => Err(refusals::revoked(&row.value)),
            Validity::Expired => Err(refusals::expired(&row.value)),
        }
    }

    /// Reads the clocks only if the token can expire.
    fn now_for(&self, view: &View, token: &TokenRecord) -> Now {
        if token.expire_clock_ms == 0 {
            return Now { clock_ms: 0, wall_ms: 0, mono_ms: 0 };
        }
        let stored = view.get::<ClockRecord>(CLOCK_KEY).map_or(0, |row| row.value.clock_ms);
        let now = self.hub.now();
        Now { clock_ms: now.clock_ms.max(stored), ..now }
    }

    /// Authenticates the caller and authorises the call.
    pub(in crate::api) fn admit(
        &self,
        method: Method,
        bearer: &Bearer,
    ) -> Result<Identity, Status> {
        let identity = self.identify(bearer)?;
        let right = right(method);
        match identity.role() {
            Some(role) if right.includes(role) => {
                sign_on::restriction(&identity, method).map_or(Ok(identity), Err)
            }
            Some(Role::Tenant) if declaration(method).is_for_ordering => {
                match ordering::obstacle(&self.store.view(), &identity) {
                    Some(obstacle) => Err(refusals::cannot_order(&identity, method, obstacle)),
                    None => Ok(identity),
                }
            }
            Some(role) => Err(refusals::forbidden(&identity, role, method, right)),
            None if right == Right::Everyone => Ok(identity),
            // Requiring a token here prevents a lockout.
            None if method == Method::RequireTls => Err(refusals::closing()),
            None if !self.is_closed() => Ok(identity),
            None => Err(refusals::missing()),
        }
    }

    /// Whether a follower can admit the call by itself, and has counted it against the token's rate.
    /// Only the leader knows the cluster clock, and can store a refusal or a token's use.
    pub(in crate::api) fn admits_without_leader(
        &self,
        method: Method,
        headers: &HeaderMap,
    ) -> bool {
        self.admit(method, &Bearer::read(headers)).is_ok_and(|identity| {
            let needs_leader = match &identity {
                Identity::Anonymous | Identity::Configured => false,
                Identity::Token(token) => token.expire_clock_ms != 0 || audit::is_use_due(token),
                Identity::Console(_) => true,
            };
            !needs_leader && self.rate_limits.take(&identity, method).is_ok()
        })
    }

    /// Resolves once the caller is no longer authorised for the call.
    async fn until_refused(self: Arc<Self>, caller: Arc<Caller>, bearer: Bearer) -> Status {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(status) = self.admit(caller.method, &bearer) {
                return status;
            }
            if let Some(status) = tenancy::lost(&caller, &self.store.view()) {
                return status;
            }
        }
    }
}

/// Authenticates and authorises the calls of a service.
#[derive(Clone)]
pub(in crate::api) struct Gate<S> {
    inner: S,
    service: Arc<Service>,
}

impl<S> Gate<S> {
    pub(in crate::api) fn new(service: &Service, inner: S) -> Self {
        Self { inner, service: Arc::new(service.clone()) }
    }
}

pub(in crate::api) type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

impl<S> tower::Service<Request<Body>> for Gate<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(method) = Method::from_path(request.uri().path()) else {
            // The service has no such method either.
            return Box::pin(self.inner.call(request));
        };
        let bearer = Bearer::read(request.headers());
        // Strip the token so that no handler can leak it. `RemoveMember` needs it: a leader that
        // removes itself forwards the call to its successor.
        if method != Method::RemoveMember {
            request.headers_mut().remove(AUTHORIZATION);
        }
        let address = request.headers().get(CLIENT).and_then(|value| value.to_str().ok());
        let address = address.unwrap_or_default().to_owned();
        let command = command::read(request.headers());
        let admitted = self.service.admit(method, &bearer);
        let counted = admitted.and_then(|identity| match follower_reads::is_current_call() {
            true => Ok(identity),
            false => self.service.rate_limits.take(&identity, method).map(|()| identity),
        });
        let identity = match counted {
            Ok(identity) => identity,
            Err(status) => {
                let who = self.service.identify(&bearer).unwrap_or(Identity::Anonymous);
                let allowance =
                    command.and_then(|_| self.service.rate_limits.allowance(&who, method));
                self.service.audit_refusal(&Caller::new(method, who, address), &status);
                return Box::pin(std::future::ready(Ok(command::with_allowance(
                    status.into_http(),
                    allowance,
                ))));
            }
        };
        let permit = match self.service.stream_limits.call(&identity) {
            Ok(permit) => permit,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let allowance =
            command.as_ref().and_then(|_| self.service.rate_limits.allowance(&identity, method));
        let command = command.unwrap_or_default();
        let caller = Arc::new(Caller { command, ..Caller::new(method, identity, address) });
        let service = self.service.clone();
        if method.is_streamed() {
            // The response is not polled while the client does not read it, so the input needs a
            // check of its own.
            let refused = service.clone().until_refused(caller.clone(), bearer.clone());
            request = request.map(|body| stream::until(body, caller.clone(), refused));
        }
        let declared = declaration(method);
        let has_space = match declared.effect {
            Effect::Create => service.check_disk_space(),
            Effect::Read | Effect::Change => Ok(()),
        };
        let handled = has_space.map(|()| self.inner.call(request));
        let answer = caller::scope(caller.clone(), async {
            match handled {
                Ok(answer) => answer.await,
                Err(refusal) => Ok(Status::from(refusal).into_http()),
            }
        });
        Box::pin(async move {
            let refused = service.clone().until_refused(caller.clone(), bearer.clone());
            let answer = tokio::select! {
                biased;
                answer = answer => answer?,
                status = refused => return Ok(status.into_http()),
            };
            debug_assert!(
                answer.headers().contains_key(Status::GRPC_STATUS)
                    || caller.took_request_id.get().is_some() == declared.has_request_id,
                "the handler of {method:?} and its declaration disagree about request_id"
            );
            service.audit_answer(&caller, &answer);
            if let Some(status) = redact_errors::refusal(&caller, answer.headers()) {
                return Ok(status.into_http());
            }
            Ok(match method.is_streamed() {
                true => answer.map(|body| {
                    stream::until(body, caller.clone(), async move {
                        let _until_the_end = permit;
                        service.until_refused(caller, bearer).await
                    })
                }),
                false => command::with_allowance(answer, allowance),
            })
        })
    }
}

/// Records the client's address in a request before it is forwarded.
#[derive(Clone)]
pub(in crate::api) struct Origin<S>(pub(in crate::api) S);

impl<S: tower::Service<Request<Body>>> tower::Service<Request<Body>> for Origin<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let extensions = request.extensions();
        let peer = match extensions.get::<drover_identity::Peer>() {
            Some(peer) => Some(peer.address),
            None => extensions.get::<TcpConnectInfo>().and_then(|info| info.remote_addr),
        };
        let claimed = request.headers().get(CLIENT).and_then(|value| value.to_str().ok());
        let address = address_chain(claimed, peer.map(|peer| peer.ip().to_canonical()));
        // Cannot fail: the text consists of IP addresses.
        if let Ok(value) = HeaderValue::try_from(address) {
            request.headers_mut().insert(CLIENT, value);
        }
        self.0.call(request)
    }
}

/// Appends the connection's address to those claimed by the request: `10.0.0.9 via 10.0.0.2`. A
/// caller can prepend addresses, but cannot hide its own.
fn address_chain(claimed: Option<&str>, peer: Option<IpAddr>) -> String {
    let peer = peer.map(|ip| ip.to_string()).unwrap_or_default();
    let is_valid = |claimed: &&str| {
        claimed.len() <= CLIENT_BYTES_MAX
            && claimed.split(" via ").all(|address| address.parse::<IpAddr>().is_ok())
    };
    match claimed.filter(is_valid) {
        Some(claimed) => format!("{claimed} via {peer}"),
        None => peer,
    }
}

/// Whether the caller may see the cluster's nodes, members and statistics.
pub(in crate::api) fn sees_cluster(service: &Service) -> bool {
    match caller::current().map(|caller| caller.identity.role()) {
        Some(Some(role)) => matches!(role, Role::Administrator | Role::Operator | Role::Support),
        // Without a token.
        Some(None) => !service.is_closed(),
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_cannot_hide_its_address() {
        let peer = Some("10.0.0.2".parse().unwrap());
        assert_eq!(address_chain(None, peer), "10.0.0.2");
        assert_eq!(address_chain(Some("10.0.0.9"), peer), "10.0.0.9 via 10.0.0.2");
        for odd in ["", "x", "10.0.0.9 via x", &"1.1.1.1 via ".repeat(40)] {
            assert_eq!(address_chain(Some(odd), peer), "10.0.0.2", "{odd}");
        }
    }
}
