//! Access control for machines: a table of the gRPC methods that each kind of peer may call.
//!
//! Client calls to the public API (`drover.v1`) pass this layer and are authorised by their token
//! after they are forwarded to the leader. A node certificate grants no access to the public API.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::{Links, Machine, Peer, PeerIdentity, Policy};

/// The peers that may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Controllers.
    Controllers,
    /// Nodes.
    Nodes,
    /// Controllers and nodes. The handler checks which data a node may read.
    Machines,
    /// API clients, and controllers that forward their calls.
    Clients,
    /// Any TLS peer. The request itself carries the credentials.
    Joining,
    /// Any peer. The response contains nothing confidential.
    Anybody,
}

/// Rules for a service or a single method. The first match applies.
const TABLE: &[(&str, Callers)] = &[
    ("drover.raft.v1.RaftService", Callers::Controllers),
    ("drover.raft.v1.LinkService", Callers::Controllers),
    ("drover.raft.v1.ReadService", Callers::Controllers),
    ("drover.agent.v1.SessionService", Callers::Nodes),
    ("drover.agent.v1.ReplicaService", Callers::Nodes),
    ("drover.agent.v1.MeterService", Callers::Nodes),
    ("drover.agent.v1.ShutdownService", Callers::Nodes),
    ("drover.agent.v1.CheckService/Probe", Callers::Machines),
    ("drover.agent.v1.CheckService", Callers::Controllers),
    ("drover.agent.v1.UpgradeService", Callers::Controllers),
    ("drover.agent.v1.EnrolmentService", Callers::Joining),
    ("drover.agent.v1.JoinService", Callers::Joining),
    ("drover.agent.v1.AgentService/PullVolume", Callers::Machines),
    ("drover.agent.v1.AgentService/ReadImage", Callers::Machines),
    ("drover.agent.v1.AgentService/ReadVolume", Callers::Machines),
    ("drover.agent.v1.AgentService", Callers::Controllers),
    ("drover.agent.v1.HistoryService/ExportHistory", Callers::Machines),
    ("drover.agent.v1.HistoryService", Callers::Controllers),
    ("drover.agent.v1.NatService", Callers::Machines),
    ("drover.v1.", Callers::Clients),
    ("grpc.health.v1.Health", Callers::Anybody),
    ("grpc.reflection.", Callers::Anybody),
];

/// The peers that may call `/package.Service/Method`. `None` if there is no rule, which denies all
/// machines.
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
/// The peer lacks permission, or its certificate is invalid.
pub fn check(path: &str, peer: &PeerIdentity, policy: &Policy) -> Result<(), Status> {
    let callers = callers(path);
    let open = matches!(callers, Some(Callers::Anybody));
    let verified = match peer {
        PeerIdentity::Plain if open => return Ok(()),
        PeerIdentity::Plain if callers == Some(Callers::Joining) => {
            return Err(Status::unauthenticated("this call requires TLS"));
        }
        PeerIdentity::Plain if policy.closed => {
            return Err(Status::unauthenticated(
                "this cluster requires TLS: run vpsctl with --ca FILE (the cluster's ca.crt), \
                 give agents a join token (vpsctl node token NAME), start controllers with \
                 --tls-dir, and send health checks to the --health-listen port",
            ));
        }
        PeerIdentity::Plain => return Ok(()),
        PeerIdentity::Anonymous | PeerIdentity::Refused(_) => {
            if matches!(callers, Some(Callers::Clients | Callers::Joining | Callers::Anybody)) {
                return Ok(());
            }
            let why = match peer {
                PeerIdentity::Refused(problem) => problem.to_string(),
                _ => "a node or controller certificate of this cluster is required".to_owned(),
            };
            return Err(Status::unauthenticated(format!("{}: {why}", method_name(path))));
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
            "{machine} was revoked. To rejoin, run `vpsctl node token {name}` and give the token \
             to its agent"
        )));
    }
    let is_controller = matches!(machine, Machine::Controller { .. });
    let may = match callers {
        None => false,
        Some(Callers::Controllers | Callers::Clients) => is_controller,
        Some(Callers::Nodes) => !is_controller,
        Some(Callers::Machines | Callers::Joining | Callers::Anybody) => true,
    };
    match may {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "{}: {machine} may not call this method",
            method_name(path)
        ))),
    }
}

fn method_name(path: &str) -> &str {
    path.trim_start_matches('/')
}

/// Authorises each call before it reaches a service. The innermost layer of a server whose
/// connections come from [`incoming`](crate::incoming).
#[derive(Debug, Clone)]
pub struct Gate {
    links: Links,
}

impl Gate {
    /// Enforces the policy of `links`.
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
            let service = method_name(path).split('/').next().unwrap_or_default();
            self.links.note_plain_call(peer.address.ip(), service);
        }
        check(path, &peer.identity, &self.links.policy())
    }
}

impl<S> Layer<S> for Gate {
    type Service = GateService<S>;

    fn layer(&self, inner: S) -> GateService<S> {
        GateService { inner, gate: self.clone() }
    }
}

/// The service that [`Gate`] makes.
#[derive(Debug, Clone)]
pub struct GateService<S> {
    inner: S,
    gate: Gate,
}

impl<S> Service<Request<Body>> for GateService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = Either<Ready<Result<Response<Body>, !>>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.gate.check(&request) {
            Ok(()) => Either::Right(self.inner.call(request)),
            Err(status) => Either::Left(ready(Ok(status.into_http()))),
        }
    }
}
