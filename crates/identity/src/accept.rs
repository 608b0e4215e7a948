//! Accepts TLS and plaintext connections on one port.
//!
//! The first byte distinguishes them. The accept loop never waits for a client: each handshake runs
//! in its own task, with a deadline. When too many handshakes are pending, the oldest is dropped.
//! Legitimate handshakes take milliseconds, so idle connections cannot delay them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

use crate::connection::Stream;
use crate::{Connection, Credentials, CredentialsWatch, Links, Peer, PeerIdentity, Problem};

/// Timeout from accepting a connection to completing the TLS handshake.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// Maximum number of pending handshakes.
const HANDSHAKES_MAX: usize = 512;
/// Maximum number of established connections queued for the server.
const READY_MAX: usize = 64;
/// Backoff after `accept` runs out of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The first byte of a TLS handshake. HTTP/2 begins with "PRI".
const TLS_HANDSHAKE: u8 = 0x16;

/// The connections accepted on `listener`, for `serve_with_incoming`. Dropping the stream closes
/// the listener. Without credentials, only plaintext connections succeed.
pub fn incoming(
    listener: TcpListener,
    credentials: CredentialsWatch,
    links: Links,
) -> ReceiverStream<io::Result<Connection>> {
    let (ready, accepted) = mpsc::channel(READY_MAX);
    drover_telemetry::tasks::spawn("listener", accept_all(listener, credentials, links, ready));
    ReceiverStream::new(accepted)
}

async fn accept_all(
    listener: TcpListener,
    credentials: CredentialsWatch,
    links: Links,
    ready: mpsc::Sender<io::Result<Connection>>,
) {
    let mut handshakes: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = ready.closed() => return,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if handshakes.len() >= HANDSHAKES_MAX {
            handshakes.retain(|handshake| !handshake.is_finished());
        }
        if handshakes.len() >= HANDSHAKES_MAX
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
        }
        let own = credentials.borrow().clone();
        let (links, ready) = (links.clone(), ready.clone());
        let handshake = tokio::spawn(async move {
            let connection = match timeout(HANDSHAKE_TIME, negotiate(stream, own, &links)).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(error)) => return tracing::debug!(%error, "handshake failed"),
                Err(_) => return tracing::debug!("handshake timed out"),
            };
            // Fails only when the server is shutting down.
            let _ = ready.send(Ok(connection)).await;
        });
        handshakes.push_back(handshake.abort_handle());
    }
}

async fn negotiate(
    stream: TcpStream,
    credentials: Option<Arc<Credentials>>,
    links: &Links,
) -> io::Result<Connection> {
    let address = stream.peer_addr()?;
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != TLS_HANDSHAKE {
        let peer = Peer { address, identity: PeerIdentity::Plain };
        let link = links.open(address, &peer.identity, None);
        return Ok(Connection::new(Stream::Plain(stream), peer, link));
    }
    let credentials = credentials.ok_or_else(|| {
        io::Error::other("the peer uses TLS, but this machine has no certificate")
    })?;
    let stream = TlsAcceptor::from(credentials.server.clone()).accept(stream).await?;
    let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let identity = identify(&credentials, shown);
    if let PeerIdentity::Refused(problem) = &identity {
        tracing::warn!(peer = %address, %problem, "peer certificate rejected");
    }
    let peer = Peer { address, identity };
    let link = links.open(address, &peer.identity, None);
    Ok(Connection::new(Stream::Tls(Box::new(stream.into())), peer, link))
}

fn identify(credentials: &Credentials, shown: &[CertificateDer<'_>]) -> PeerIdentity {
    match credentials.trust.check(shown) {
        Ok(verified) => PeerIdentity::Machine(verified),
        Err(Problem::Missing) => PeerIdentity::Anonymous,
        Err(problem) => PeerIdentity::Refused(Arc::new(problem)),
    }
}
