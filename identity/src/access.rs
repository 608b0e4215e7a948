//! Which machine may make which call: one table, and one place that looks at it.
//!
//! Calls of people (`drover.v1`) are let through here, whoever makes them: their tokens decide, behind the forwarding
//! to the leader. A node's certificate has no business there.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::{Links, Machine, Peer, PeerIdentity, Policy};

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Controllers.
    Controllers,
    /// Nodes.
    Nodes,
    /// Controllers and nodes. Which node may read what, the call itself looks at.
    Machines,
    /// People and programs, and controllers that pass their calls on.
    People,
    /// Anybody who speaks TLS: what the request holds decides.
    Joining,
    /// Anybody: nothing is told that others may not know.
    Anybody,
}

/// The table: a service, or one method of it. The first entry that fits counts.
const TABLE: &[(&str, Callers)] = &[
    ("drover.raft.v1.RaftService", Callers::Controllers),
    ("drover.raft.v1.LinkService", Callers::Controllers),
    ("drover.agent.v1.SessionService", Callers::Nodes),
    ("drover.agent.v1.MeterService", Callers::Nodes),
    ("drover.agent.v1.ShutdownService", Callers::Nodes),
    ("drover.agent.v1.CheckService/Probe", Callers::Machines),
    ("drover.agent.v1.CheckService", Callers::Controllers),
    ("drover.agent.v1.EnrolmentService", Callers::Joining),
    ("drover.agent.v1.AgentService/ReadImage", Callers::Machines),
    ("drover.agent.v1.AgentService/ReadVolume", Callers::Machines),
    ("drover.agent.v1.AgentService", Callers::Controllers),
    ("drover.v1.", Callers::People),
    ("grpc.health.v1.Health", Callers::Anybody),
    ("grpc.reflection.", Callers::Anybody),
];

/// Who may make the call with this path, `/package.Service/Method`. None: no entry, so no machine may.
#[must_use]
pub fn callers(path: &str) -> Option<Callers> {
    let path = path.strip_prefix('/')?;
    let fits = |entry: &&(&str, Callers)| {
        let rest = path.strip_prefix(entry.0);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || entry.0.ends_with('.'))
    };
    TABLE.iter().find(fits).map(|(_, callers)| *callers)
}

/// Whether the peer may make the call.
///
/// # Errors
/// Says who may, or what is wrong with the peer's certificate.
pub fn check(path: &str, peer: &PeerIdentity, policy: &Policy) -> Result<(), Status> {
    let callers = callers(path);
    let open = matches!(callers, Some(Callers::Anybody));
    let verified = match peer {
        PeerIdentity::Plain if open => return Ok(()),
        PeerIdentity::Plain if callers == Some(Callers::Joining) => {
            return Err(Status::unauthenticated("this call is only taken over TLS"));
        }
        PeerIdentity::Plain if policy.closed => {
            return Err(Status::unauthenticated(
                "this cluster takes no calls without TLS: give vpsctl --ca FILE (the cluster's ca.crt), an agent a \
                 join token (vpsctl node token NAME), a controller --tls-dir, a health check the port of \
                 --health-listen",
            ));
        }
        PeerIdentity::Plain => return Ok(()),
        PeerIdentity::Anonymous | PeerIdentity::Refused(_) => {
            if matches!(callers, Some(Callers::People | Callers::Joining | Callers::Anybody)) {
                return Ok(());
            }
            let why = match peer {
                PeerIdentity::Refused(problem) => problem.to_string(),
                _ => "it needs the certificate of a machine of this cluster".to_owned(),
            };
            return Err(Status::unauthenticated(format!("{}: {why}", shown(path))));
        }
        PeerIdentity::Machine(verified) => verified,
    };
    let machine = &verified.identity.machine;
    if policy.is_revoked(verified) && !open && callers != Some(Callers::Joining) {
        let name = match machine {
            Machine::Node { node, .. } => node.as_str(),
            Machine::Controller { .. } => "NAME",
        };
        return Err(Status::permission_denied(format!(
            "{machine} was revoked. To let it in again: vpsctl node token {name}, and give its agent the token"
        )));
    }
    let is_controller = matches!(machine, Machine::Controller { .. });
    let may = match callers {
        None => false,
        Some(Callers::Controllers | Callers::People) => is_controller,
        Some(Callers::Nodes) => !is_controller,
        Some(Callers::Machines | Callers::Joining | Callers::Anybody) => true,
    };
    match may {
        true => Ok(()),
        false => {
            Err(Status::permission_denied(format!("{}: {machine} may not call this", shown(path))))
        }
    }
}

fn shown(path: &str) -> &str {
    path.trim_start_matches('/')
}

/// Looks at each call before a service sees it. The innermost layer of a server whose connections are from
/// [`incoming`](crate::incoming).
#[derive(Debug, Clone)]
pub struct Gate {
    links: Links,
}

impl Gate {
    /// Goes by the policy that these links have.
    #[must_use]
    pub fn new(links: Links) -> Self {
        Self { links }
    }

    fn check<B>(&self, request: &Request<B>) -> Result<(), Status> {
        let path = request.uri().path();
        let Some(peer) = request.extensions().get::<Peer>() else {
            return Err(Status::internal("the connection has no peer"));
        };
        if peer.identity == PeerIdentity::Plain {
            let service = shown(path).split('/').next().unwrap_or_default();
            self.links.note_plain_call(peer.address.ip(), service);
        }
        check(path, &peer.identity, &self.links.policy())
    }
}

impl<S> Layer<S> for Gate {
    type Service = Gated<S>;

    fn layer(&self, inner: S) -> Gated<S> {
        Gated { inner, gate: self.clone() }
    }
}

/// The service that [`Gate`] makes.
#[derive(Debug, Clone)]
pub struct Gated<S> {
    inner: S,
    gate: Gate,
}

impl<S> Service<Request<Body>> for Gated<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<Ready<Result<Response<Body>, Infallible>>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.gate.check(&request) {
            Ok(()) => Either::Right(self.inner.call(request)),
            Err(status) => Either::Left(ready(Ok(status.into_http()))),
        }
    }
}
