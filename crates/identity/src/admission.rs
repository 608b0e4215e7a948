//! Connection limits for a listening port, so that no client can lock the others out.
//!
//! A port has one pool for connections that have presented a valid token and one for the rest. A
//! full pool still accepts new connections: it closes the least recently used one of the address
//! that holds the most. Each address thus keeps a fair share, while a reverse proxy may use the
//! whole pool as long as nobody else needs it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt};
use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::body::Body;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tower::{Layer, Service};

use crate::{Connection, Links, Peer, PeerIdentity};

/// Maximum pool sizes, further capped at an eighth and a quarter of the file descriptor limit.
/// Nodes and the store need the rest.
const ANONYMOUS_MAX: u64 = 1024;
const AUTHENTICATED_MAX: u64 = 4096;
/// Requests in flight on all anonymous connections together: one HTTP/2 connection can carry a
/// thousand.
const ANONYMOUS_REQUESTS_MAX: usize = 2048;
/// A connection is idle after this long without a request. Pings do not count.
const IDLE_TIME: Duration = Duration::from_secs(20);

/// The connection pools of one port. As a layer of a gRPC server, it passes each request its
/// [`Ticket`].
#[derive(Debug, Clone)]
pub struct Admission(Arc<Mutex<Pools>>);

#[derive(Debug, Default)]
struct Pools {
    anonymous_max: usize,
    authenticated_max: usize,
    last_id: u64,
    entries: HashMap<SocketAddr, Entry>,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    is_authenticated: bool,
    requests: usize,
    last_used: Instant,
    closed: CancellationToken,
}

impl Default for Admission {
    fn default() -> Self {
        Self::with_file_limit(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }
}

impl Admission {
    fn with_file_limit(files: u64) -> Self {
        Self(Arc::new(Mutex::new(Pools {
            anonymous_max: ANONYMOUS_MAX.min(files / 8) as usize,
            authenticated_max: AUTHENTICATED_MAX.min(files / 4) as usize,
            ..Pools::default()
        })))
    }

    /// Adds a new connection to the anonymous pool.
    pub fn admit<S>(&self, stream: S, address: SocketAddr) -> (AdmittedStream<S>, Ticket) {
        let (mut pools, closed) = (self.pools(), CancellationToken::new());
        pools.close(address);
        pools.make_space(false);
        pools.last_id += 1;
        let (id, last_used) = (pools.last_id, Instant::now());
        let ticket = Ticket { admission: self.clone(), address, id, closed: closed.clone() };
        let slot = Some((ticket.clone(), Box::pin(closed.clone().cancelled_owned())));
        pools
            .entries
            .insert(address, Entry { id, is_authenticated: false, requests: 0, last_used, closed });
        (AdmittedStream { stream, slot }, ticket)
    }

    /// Limits the connections from [`incoming`](crate::incoming). The cluster's machines are
    /// exempt, and so are plaintext connections while TLS is optional, as they may be machines.
    pub fn limit<I>(
        self,
        incoming: I,
        links: Links,
    ) -> impl Stream<Item = io::Result<AdmittedStream<Connection>>>
    where
        I: Stream<Item = io::Result<Connection>>,
    {
        incoming.map_ok(move |stream| {
            let (policy, address) = (links.policy(), stream.peer().address);
            let is_exempt = match &stream.peer().identity {
                PeerIdentity::Machine(verified) => !policy.is_revoked(verified),
                PeerIdentity::Plain => !policy.closed,
                PeerIdentity::Anonymous | PeerIdentity::Refused(_) => false,
            };
            self.admit_grpc(stream, (!is_exempt).then_some(address))
        })
    }

    /// Limits all connections of a plaintext gRPC port.
    pub fn limit_tcp(
        self,
        incoming: TcpIncoming,
    ) -> impl Stream<Item = io::Result<AdmittedStream<tokio::net::TcpStream>>> {
        incoming.map_ok(move |stream| {
            let address = stream.peer_addr().ok();
            self.admit_grpc(stream, address)
        })
    }

    /// Only anonymous connections are closed when idle: tonic cannot shut one connection down
    /// gracefully.
    fn admit_grpc<S>(&self, stream: S, address: Option<SocketAddr>) -> AdmittedStream<S> {
        let Some(address) = address else { return AdmittedStream { stream, slot: None } };
        let (stream, ticket) = self.admit(stream, address);
        tokio::spawn(async move {
            ticket.idle().await;
            if ticket.update(|entry| !entry.is_authenticated) == Some(true) {
                ticket.close();
            }
        });
        stream
    }

    fn ticket(&self, address: SocketAddr) -> Option<Ticket> {
        let pools = self.pools();
        let Entry { id, closed, .. } = pools.entries.get(&address)?;
        Some(Ticket { admission: self.clone(), address, id: *id, closed: closed.clone() })
    }

    fn pools(&self) -> MutexGuard<'_, Pools> {
        self.0.lock()
    }
}

impl Pools {
    fn pool(&self, authenticated: bool) -> impl Iterator<Item = (&SocketAddr, &Entry)> {
        self.entries.iter().filter(move |(_, entry)| entry.is_authenticated == authenticated)
    }

    fn entry(&mut self, ticket: &Ticket) -> Option<&mut Entry> {
        self.entries.get_mut(&ticket.address).filter(|entry| entry.id == ticket.id)
    }

    fn make_space(&mut self, authenticated: bool) {
        let max = if authenticated { self.authenticated_max } else { self.anonymous_max };
        self.evict(authenticated, max, |_| 1);
    }

    /// If the pool's total weight has reached `max`, closes one connection of the heaviest source.
    fn evict(&mut self, authenticated: bool, max: usize, weight: fn(&Entry) -> usize) {
        if self.pool(authenticated).map(|(_, entry)| weight(entry)).sum::<usize>() < max {
            return;
        }
        let mut shares: HashMap<IpAddr, usize> = HashMap::new();
        for (address, entry) in self.pool(authenticated) {
            *shares.entry(source(address)).or_default() += weight(entry);
        }
        let victim = self.pool(authenticated).max_by_key(|(address, entry)| {
            (shares[&source(address)], weight(entry), Reverse((entry.last_used, entry.id)))
        });
        if let Some((&address, _)) = victim {
            tracing::debug!(%address, authenticated, "connection limit reached: closing a connection");
            self.close(address);
        }
    }

    fn close(&mut self, address: SocketAddr) {
        if let Some(entry) = self.entries.remove(&address) {
            entry.closed.cancel();
        }
    }
}

/// The address used for fair sharing. IPv6 is grouped by /64, since a client usually has a whole
/// prefix.
fn source(address: &SocketAddr) -> IpAddr {
    match address.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        ip => ip,
    }
}

/// A handle to one admitted connection.
#[derive(Debug, Clone)]
pub struct Ticket {
    admission: Admission,
    address: SocketAddr,
    id: u64,
    closed: CancellationToken,
}

impl Ticket {
    /// Moves the connection to the authenticated pool.
    pub fn authenticate(&self) {
        let mut pools = self.admission.pools();
        if pools.entry(self).is_some_and(|entry| !entry.is_authenticated) {
            pools.make_space(true);
            pools.entries.entry(self.address).and_modify(|entry| entry.is_authenticated = true);
        }
    }

    /// Counts a request as in flight until its response body is dropped.
    pub async fn track<E>(
        self,
        response: impl Future<Output = Result<Response<Body>, E>>,
    ) -> Result<Response<Body>, E> {
        let in_flight = InFlight::new(self);
        // Unlike `map_frame`, `map_err` keeps the body's size hint.
        let hold = move |error| {
            let _held = &in_flight;
            error
        };
        Ok(response.await?.map(|body| Body::new(body.map_err(hold))))
    }

    /// Waits until the connection has had no request for 20 s from now on, or is closed.
    pub async fn idle(&self) {
        let mut deadline = Instant::now() + IDLE_TIME;
        while self.closed.run_until_cancelled(sleep_until(deadline)).await.is_some() {
            let now = Instant::now();
            match self.update(|entry| if entry.requests == 0 { entry.last_used } else { now }) {
                Some(used) if used + IDLE_TIME > now => deadline = used + IDLE_TIME,
                _ => return,
            }
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.admission.pools().entry(self).map(change)
    }

    /// Closes the connection, which frees the responses that wait in it.
    pub fn close(&self) {
        let mut pools = self.admission.pools();
        if pools.entry(self).is_some() {
            pools.close(self.address);
        }
    }
}

struct InFlight(Ticket);

impl InFlight {
    fn new(ticket: Ticket) -> Self {
        let is_authenticated = ticket.update(|entry| {
            (entry.requests, entry.last_used) = (entry.requests + 1, Instant::now());
            entry.is_authenticated
        });
        if is_authenticated == Some(false) {
            ticket.admission.pools().evict(false, ANONYMOUS_REQUESTS_MAX, |entry| entry.requests);
        }
        Self(ticket)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.update(|entry| {
            (entry.requests, entry.last_used) = (entry.requests - 1, Instant::now())
        });
    }
}

/// A stream whose reads and writes fail once its pool has closed it.
#[derive(Debug)]
pub struct AdmittedStream<S> {
    stream: S,
    /// None for an exempt connection.
    slot: Option<(Ticket, Pin<Box<WaitForCancellationFutureOwned>>)>,
}

impl<S: Unpin> AdmittedStream<S> {
    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.slot.as_mut().is_some_and(|(_, closed)| closed.as_mut().poll(cx).is_ready()) {
            true => Err(io::ErrorKind::ConnectionAborted.into()),
            false => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S> Drop for AdmittedStream<S> {
    fn drop(&mut self) {
        if let Some((ticket, _)) = &self.slot {
            ticket.close();
        }
    }
}

impl<S: Connected> Connected for AdmittedStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AdmittedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AdmittedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write_vectored(cx, bufs)
    }

    /// With vectored writes, `h2` makes a system call for each response above 256 bytes, and
    /// another for its trailers. Without, it collects responses of up to 1 KiB in one buffer.
    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_shutdown(cx)
    }
}

impl<S> Layer<S> for Admission {
    type Service = AdmissionService<S>;

    fn layer(&self, inner: S) -> AdmissionService<S> {
        AdmissionService { inner, admission: self.clone() }
    }
}

/// The service that [`Admission`] makes.
#[derive(Debug, Clone)]
pub struct AdmissionService<S> {
    inner: S,
    admission: Admission,
}

impl<S> Service<Request<Body>> for AdmissionService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: 'static, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let extensions = request.extensions_mut();
        let address = extensions.get::<Peer>().map(|peer| peer.address);
        let address = address.or_else(|| extensions.get::<TcpConnectInfo>()?.remote_addr);
        let Some(ticket) = address.and_then(|address| self.admission.ticket(address)) else {
            return Box::pin(self.inner.call(request));
        };
        extensions.insert(ticket.clone());
        Box::pin(ticket.track(self.inner.call(request)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(connections: &[(AdmittedStream<()>, Ticket)]) -> usize {
        connections.iter().filter(|(_, ticket)| !ticket.closed.is_cancelled()).count()
    }

    #[test]
    fn a_full_pool_closes_connections_of_the_largest_source() {
        for (authenticated, size) in [(false, 8), (true, 16)] {
            let admission = Admission::with_file_limit(64);
            let connect = |address: String| {
                let connection = admission.admit((), address.parse().unwrap());
                if authenticated {
                    connection.1.authenticate();
                }
                connection
            };
            let quiet = [1, 2].map(|port| connect(format!("192.0.2.1:{port}")));
            let loud: Vec<_> = (1..100).map(|n| connect(format!("[2001:db8::{n}]:1"))).collect();
            assert_eq!((open(&quiet), open(&loud)), (2, size - 2));
            drop((quiet, loud));
            assert!(admission.pools().entries.is_empty());
        }
    }

    #[test]
    fn only_anonymous_requests_are_bounded() {
        let admission = Admission::with_file_limit(64);
        let all = [1, 2, 3].map(|port| admission.admit((), ([192, 0, 2, 1], port).into()));
        all[0].1.authenticate();
        let mut requests = Vec::new();
        for ((_, ticket), count) in all.iter().zip([3000, 10, 3000]) {
            requests.extend((0..count).map(|_| InFlight::new(ticket.clone())));
        }
        assert_eq!((open(&all[..2]), open(&all[2..])), (2, 0));
    }
}
