//! Who calls, and whether they may.
//!
//! Every call of `drover.v1` passes [`Gate`], on the controller that carries it out: the header with the token
//! travels with a forwarded request. The gate finds the token's row by its hash, and asks the table in [`rights`]
//! whether the role may call this method. While the cluster is not closed, calls without a token are served. A
//! token that is wrong, expired or revoked is refused always, and ends the calls and streams that are under way.
//!
//! - [`rights`]: the table of methods and roles
//! - [`privileged`]: values that only an administrator may set
//! - [`redact`]: the fields of a response that each role receives
//! - [`shares`]: how many streams a tenant may have open
//! - [`caller`]: who makes the call that is being served
//! - [`precheck`]: how much of a request's body is read
//! - [`rates`]: how often a token may call
//! - [`links`]: links that open one domain in the console, once
//! - [`audit`]: who did what
//! - [`tenancy`]: what a tenant sees
//! - [`tokens`]: the calls of `drover.v1.AccessService`

mod admin;
pub(super) mod audit;
mod audit_buffer;
pub(super) mod caller;
pub(super) mod links;
mod precheck;
pub(super) mod privileged;
mod rates;
pub(super) mod redact;
mod refusals;
pub mod rights;
mod shares;
mod stream;
pub(super) mod tenancy;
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
use tokio::time::{MissedTickBehavior, interval};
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
pub(super) use self::rates::Rates;
use self::rights::{Right, right};
pub(super) use self::shares::{Permit, Shares};
use super::service::Service;
use crate::model::{
    CLOCK_KEY, ClockRecord, ConsoleRecord, SECURITY_KEY, SecurityRecord, TokenRecord,
};
use crate::store::View;
use crate::workflows::tokens::{Validity, validity};

/// What every token begins with, so that people and scanners of secrets recognise one.
pub const TOKEN_PREFIX: &str = "drover_";
/// Longer headers are no token of ours.
const TOKEN_BYTES_MAX: usize = 256;
/// How often the token of a call that is under way is looked at again. It ends within a second of its token.
const LOOK_EVERY: Duration = Duration::from_millis(400);
/// The addresses that a request came through, the caller's first. Set by the controllers.
const CLIENT: &str = "drover-client";
const CLIENT_BYTES_MAX: usize = 120;

/// SHA-256 of a token, in hexadecimal.
#[must_use]
pub fn hash(token: &str) -> String {
    let digits =
        Sha256::digest(token.as_bytes()).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// The hash of the token that a call carries.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Bearer {
    None,
    Hash(String),
    /// A header of another form.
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
    /// Whether calls without a token are refused: the cluster was closed, or this controller was started so.
    pub(super) fn is_closed(&self) -> bool {
        let row = self.store.view().get::<SecurityRecord>(SECURITY_KEY);
        row.is_some_and(|row| row.value.closed)
            || self.machines.links.policy_changes().borrow().closed
    }

    /// Who has this token.
    fn identify(&self, bearer: &Bearer) -> Result<Identity, Status> {
        let hash = match bearer {
            Bearer::None => return Ok(Identity::Nobody),
            Bearer::Malformed => return Err(refusals::malformed()),
            Bearer::Hash(hash) => hash,
        };
        // Of two hashes that differ, the time of this comparison tells nothing about a token.
        if self.admin_token.as_deref() == Some(hash) {
            return Ok(Identity::Configured);
        }
        let view = self.store.view();
        let Some(row) = view.get::<TokenRecord>(hash) else {
            let link = view.get::<ConsoleRecord>(hash).filter(|row| row.value.is_redeemed);
            let link = link.ok_or_else(refusals::unknown)?.value;
            let is_valid = links::is_valid(&view, &link, self.hub.now().clock_ms);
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

    /// The cluster's clock, where the token needs it.
    fn clock_ms(&self, view: &View, token: &TokenRecord) -> i64 {
        if token.expire_clock_ms == 0 {
            return 0;
        }
        let stored = view.get::<ClockRecord>(CLOCK_KEY).map_or(0, |row| row.value.clock_ms);
        self.hub.now().clock_ms.max(stored)
    }

    /// Who makes the call, if they may.
    fn admit(&self, method: Method, bearer: &Bearer) -> Result<Identity, Status> {
        let identity = self.identify(bearer)?;
        // Billing can redeem its own links, and must not download disks with them.
        if method == Method::ReadSnapshot && matches!(identity, Identity::Console(_)) {
            return Err(refusals::backup_from_link());
        }
        let right = right(method);
        match identity.role() {
            Some(role) if right.includes(role) => Ok(identity),
            Some(role) => Err(refusals::forbidden(&identity, role, method, right)),
            None if right == Right::Everyone => Ok(identity),
            // Whoever closes the cluster shows that somebody can still call it afterwards.
            None if method == Method::RequireTls => Err(refusals::closing()),
            None if !self.is_closed() => Ok(identity),
            None => Err(refusals::missing()),
        }
    }

    /// Returns when the caller may not make the call any more.
    async fn until_refused(self, caller: Arc<Caller>, bearer: Bearer) -> Status {
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first one comes at once.
        ticks.tick().await;
        loop {
            ticks.tick().await;
            if let Err(status) = self.admit(caller.method, &bearer) {
                return status;
            }
            if let Some(status) = tenancy::lost(&caller, &self.store.view()) {
                return status;
            }
        }
    }
}

/// A service whose calls are made by those alone who may.
#[derive(Clone)]
pub(super) struct Gate<S> {
    inner: S,
    service: Service,
}

impl<S> Gate<S> {
    pub(super) fn new(service: &Service, inner: S) -> Self {
        Self { inner, service: service.clone() }
    }
}

type Answer = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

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
    type Future = Answer;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(method) = Method::from_path(request.uri().path()) else {
            // The service has no such method either.
            return Box::pin(self.inner.call(request));
        };
        let bearer = Bearer::read(request.headers());
        // Nothing behind this gate needs the token, so that nothing can write it anywhere. But a leader that is
        // removed passes the call on to the next one.
        if method != Method::RemoveMember {
            request.headers_mut().remove(AUTHORIZATION);
        }
        let address = request.headers().get(CLIENT).and_then(|value| value.to_str().ok());
        let address = address.unwrap_or_default().to_owned();
        let admitted = self.service.admit(method, &bearer);
        let identity = match admitted
            .and_then(|identity| self.service.rates.take(&identity, method).map(|()| identity))
        {
            Ok(identity) => identity,
            Err(status) => {
                let who = self.service.identify(&bearer).unwrap_or(Identity::Nobody);
                self.service.audit_refusal(&Caller::new(method, who, address), &status);
                return Box::pin(std::future::ready(Ok(status.into_http())));
            }
        };
        let permit = match self.service.shares.call(&identity) {
            Ok(permit) => permit,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let caller = Arc::new(Caller::new(method, identity, address));
        let service = self.service.clone();
        if method.is_streamed() {
            // The response is not polled while the client does not read it, so the input needs a check of its own.
            let refused = service.clone().until_refused(caller.clone(), bearer.clone());
            request = request.map(|body| stream::until(body, caller.clone(), refused));
        }
        let answer = caller::scope(caller.clone(), self.inner.call(request));
        Box::pin(async move {
            let refused = service.clone().until_refused(caller.clone(), bearer.clone());
            let answer = tokio::select! {
                biased;
                answer = answer => answer?,
                status = refused => return Ok(status.into_http()),
            };
            service.audit_answer(&caller, &answer);
            if let Some(status) = tenancy::refusal(&caller, answer.headers()) {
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

/// Writes down where a request came from, before it may be forwarded.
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
        let said = request.headers().get(CLIENT).and_then(|value| value.to_str().ok());
        let address = came_through(said, peer.map(|peer| peer.ip().to_canonical()));
        // It is made of addresses alone.
        if let Ok(value) = HeaderValue::try_from(address) {
            request.headers_mut().insert(CLIENT, value);
        }
        self.0.call(request)
    }
}

impl<S: NamedService> NamedService for Origin<S> {
    const NAME: &'static str = S::NAME;
}

/// The address of a connection, behind those that the request says it came through: `10.0.0.9 via 10.0.0.2`.
/// What a caller says of itself is seen to be that.
fn came_through(said: Option<&str>, peer: Option<IpAddr>) -> String {
    let peer = peer.map(|ip| ip.to_string()).unwrap_or_default();
    let is_said = |said: &&str| {
        said.len() <= CLIENT_BYTES_MAX
            && said.split(" via ").all(|address| address.parse::<IpAddr>().is_ok())
    };
    match said.filter(is_said) {
        Some(said) => format!("{said} via {peer}"),
        None => peer,
    }
}

/// Whether the caller may see the cluster's nodes, members and figures.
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
    fn an_address_that_a_caller_says_is_seen_to_be_that() {
        let peer = Some("10.0.0.2".parse().unwrap());
        assert_eq!(came_through(None, peer), "10.0.0.2");
        assert_eq!(came_through(Some("10.0.0.9"), peer), "10.0.0.9 via 10.0.0.2");
        for odd in ["", "x", "10.0.0.9 via x", &"1.1.1.1 via ".repeat(40)] {
            assert_eq!(came_through(Some(odd), peer), "10.0.0.2", "{odd}");
        }
    }
}
