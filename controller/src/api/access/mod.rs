//! Authentication and authorisation of API calls.
//!
//! Every `drover.v1` call passes through `Gate` on the controller that executes it; a forwarded
//! request keeps its authorization header. The gate looks up the token by its hash and checks the
//! role against [`rights`]. Anonymous calls are allowed until the cluster requires authentication.
//! An unknown, expired or revoked token is always rejected, also in calls and streams in progress.
//!
//! - [`rights`]: the roles that may call each method
//! - `privileged`: values that only administrators and operators may set
//! - `redact`, `redact_errors`: the response fields and errors that each role receives
//! - `stream_limits`: limits on a tenant's concurrent streams
//! - `caller`: the caller of the current request
//! - `precheck`: limits on request bodies before authentication
//! - `rate_limits`: call rates per token, and per address for the calls that need no token
//! - `sign_on`: one-time links to the web UI
//! - `audit`, `audit_search`: writing and reading the audit log
//! - `tenancy`: tenant isolation
//! - `tenant_images`: a tenant's own images
//! - `tenant_networks`: a tenant's own networks and floating addresses
//! - `tokens`: the handlers of `drover.v1.AccessService`

mod admin;
pub(super) mod audit;
mod audit_buffer;
mod audit_search;
pub(super) mod caller;
mod precheck;
pub(super) mod privileged;
mod rate_limits;
pub(super) mod redact;
mod redact_errors;
mod refusals;
pub mod rights;
pub(super) mod sign_on;
mod stream;
mod stream_limits;
pub(super) mod tenancy;
pub(super) mod tenant_images;
pub(super) mod tenant_networks;
mod tokens;

use std::convert::Infallible;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use drover_proto::Method;
use drover_proto::v1::Role;
use sha2::{Digest, Sha256};
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;

pub(super) use self::admin::admin_token;
pub use self::admin::take_admin_token;
use self::caller::{Caller, Identity};
pub use self::precheck::ANONYMOUS_BYTES_MAX;
pub(super) use self::precheck::Precheck;
pub(crate) use self::precheck::Transcoder;
pub(super) use self::rate_limits::{RateLimits, limited};
use self::rights::{Effect, Right, declaration, right};
pub(super) use self::stream_limits::{Permit, StreamLimits};
use super::follower_reads;
use super::service::Service;
use crate::model::{
    CLOCK_KEY, ClockRecord, ConsoleRecord, SECURITY_KEY, SecurityRecord, TokenRecord,
};
use crate::store::View;
use crate::workflows::tokens::{Validity, validity};

/// The prefix that makes tokens recognisable to people and secret scanners.
pub const TOKEN_PREFIX: &str = "drover_";
/// The maximum length of a token.
const TOKEN_BYTES_MAX: usize = 256;
/// Interval for revalidating the token of a running call, which must end within a second of the
/// token's revocation.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The addresses that a request came through, the caller's first. Set by the controllers.
const CLIENT: &str = "drover-client";
const CLIENT_BYTES_MAX: usize = 120;

/// SHA-256 of a token, in hexadecimal.
#[must_use]
pub fn hash(token: &str) -> String {
    let mut digits = [0; 64];
    // Cannot fail: the buffer has two digits for each byte.
    let _ = hex::encode_to_slice(Sha256::digest(token), &mut digits);
    String::from_utf8_lossy(&digits).into_owned()
}

/// The hash of the token that a call carries.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Bearer {
    None,
    Hash(String),
    /// The header is not a single well-formed bearer token.
    Malformed,
}

impl Bearer {
    fn read(headers: &HeaderMap) -> Self {
        let mut values = headers.get_all(AUTHORIZATION).iter();
        let Some(value) = values.next() else { return Self::None };
        let token = value.to_str().ok().and_then(|text| {
            let (scheme, token) = text.trim().split_once(char::is_whitespace)?;
            scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
        });
        match token {
            Some(token)
                if values.next().is_none()
                    && (1..=TOKEN_BYTES_MAX).contains(&token.len())
                    && token.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Self::Hash(hash(token))
            }
            _ => Self::Malformed,
        }
    }
}

impl Service {
    /// Whether authentication is required, by the cluster's state or by `--require-tls`.
    pub(super) fn is_closed(&self) -> bool {
        let row = self.store.view().get::<SecurityRecord>(SECURITY_KEY);
        row.is_some_and(|row| row.value.closed) || self.mtls.links.policy_changes().borrow().closed
    }

    /// Authenticates a token.
    fn identify(&self, bearer: &Bearer) -> Result<Identity, Status> {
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
            let is_valid = sign_on::is_valid(&view, &link, self.hub.now().clock_ms);
            return if is_valid {
                Ok(Identity::Console(link))
            } else {
                Err(refusals::link_ended())
            };
        };
        match validity(&row.value, self.clock_ms(&view, &row.value)) {
            Validity::Valid => Ok(Identity::Token(row.value)),
            Validity::Revoked => Err(refusals::revoked(&row.value)),
            Validity::Expired => Err(refusals::expired(&row.value)),
        }
    }

    /// Returns the cluster clock, or 0 if the token never expires.
    fn clock_ms(&self, view: &View, token: &TokenRecord) -> i64 {
        if token.expire_clock_ms == 0 {
            return 0;
        }
        let stored = view.get::<ClockRecord>(CLOCK_KEY).map_or(0, |row| row.value.clock_ms);
        self.hub.now().clock_ms.max(stored)
    }

    /// Authenticates the caller and authorises the call.
    fn admit(&self, method: Method, bearer: &Bearer) -> Result<Identity, Status> {
        let identity = self.identify(bearer)?;
        let right = right(method);
        match identity.role() {
            Some(role) if right.includes(role) => {
                sign_on::restriction(&identity, method).map_or(Ok(identity), Err)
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
    pub(super) fn admits_without_leader(&self, method: Method, headers: &HeaderMap) -> bool {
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
pub(super) struct Gate<S> {
    inner: S,
    service: Arc<Service>,
}

impl<S> Gate<S> {
    pub(super) fn new(service: &Service, inner: S) -> Self {
        Self { inner, service: Arc::new(service.clone()) }
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S> tower::Service<Request<Body>> for Gate<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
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
        let admitted = self.service.admit(method, &bearer);
        let counted = admitted.and_then(|identity| match follower_reads::is_current_call() {
            true => Ok(identity),
            false => self.service.rate_limits.take(&identity, method).map(|()| identity),
        });
        let identity = match counted {
            Ok(identity) => identity,
            Err(status) => {
                let who = self.service.identify(&bearer).unwrap_or(Identity::Anonymous);
                self.service.audit_refusal(&Caller::new(method, who, address), &status);
                return Box::pin(std::future::ready(Ok(status.into_http())));
            }
        };
        let permit = match self.service.stream_limits.call(&identity) {
            Ok(permit) => permit,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let caller = Arc::new(Caller::new(method, identity, address));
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
                false => answer,
            })
        })
    }
}

impl<S: NamedService> NamedService for Gate<S> {
    const NAME: &'static str = S::NAME;
}

/// Records the client's address in a request before it is forwarded.
#[derive(Clone)]
pub(super) struct Origin<S>(pub(super) S);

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

impl<S: NamedService> NamedService for Origin<S> {
    const NAME: &'static str = S::NAME;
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
pub(super) fn sees_cluster(service: &Service) -> bool {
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

    fn read(values: &[&[u8]]) -> Bearer {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_bytes(value).unwrap());
        }
        Bearer::read(&headers)
    }

    #[test]
    fn a_header_has_one_token_or_is_refused() {
        assert_eq!(read(&[]), Bearer::None);
        let token = Bearer::Hash(hash("drover_x"));
        for good in ["Bearer drover_x", "bearer  drover_x ", "BEARER\tdrover_x"] {
            assert_eq!(read(&[good.as_bytes()]), token, "{good}");
        }
        let long = format!("Bearer {}", "x".repeat(TOKEN_BYTES_MAX + 1));
        for bad in ["", "drover_x", "Basic eDp5", "Bearer", "Bearer a b", &long] {
            assert_eq!(read(&[bad.as_bytes()]), Bearer::Malformed, "{bad}");
        }
        assert_eq!(read(&[b"Bearer \xff\xfe"]), Bearer::Malformed);
        assert_eq!(read(&[b"Bearer a", b"Bearer b"]), Bearer::Malformed);
    }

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
