//! The registry of this process's open connections, and the policy that they must satisfy.
//!
//! [`Gate`](crate::Gate) authorises a call when it starts. Streams can last for weeks, so a change
//! of the [`Policy`] also closes the connections that it forbids.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::credentials::now;
use crate::{ExpectedPeer, Peer, PeerIdentity, Verified};

/// Maximum number of plaintext callers tracked.
const PLAIN_CALLERS_MAX: usize = 256;
/// Retention time of a plaintext caller's activity.
const PLAIN_CALLER_TIME: Duration = Duration::from_secs(300);
/// Maximum number of services tracked per plaintext caller.
const SERVICES_MAX: usize = 8;
/// Maximum number of addresses recorded as using TLS.
const TLS_ADDRESSES_MAX: usize = 1024;

/// The rules for accepting connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// TLS is required.
    pub closed: bool,
    /// Hex-encoded SHA-256 of each revoked key.
    pub revoked_keys: BTreeSet<String>,
}

impl Policy {
    pub(crate) fn is_revoked(&self, verified: &Verified) -> bool {
        self.revoked_keys.contains(&verified.key)
    }

    fn allows(&self, peer: &PeerIdentity) -> bool {
        match peer {
            PeerIdentity::Plain => !self.closed,
            PeerIdentity::Machine(verified) => !self.is_revoked(verified),
            PeerIdentity::Anonymous | PeerIdentity::Refused(_) => true,
        }
    }
}

/// One open connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The remote end.
    pub peer: Peer,
    /// Whether the peer opened the connection.
    pub incoming: bool,
    /// For an outgoing connection, the expected peer, such as `controller 2`.
    pub expected: String,
}

/// A client that recently called without TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainCaller {
    /// The client's address.
    pub address: IpAddr,
    /// The services called, such as `drover.v1.NodeService`.
    pub services: BTreeSet<String>,
    /// Time since the last call.
    pub ago: Duration,
}

/// All open connections of this process. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Links(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    policy: watch::Sender<Policy>,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    last: u64,
    open: BTreeMap<u64, LinkEntry>,
    plain: BTreeMap<IpAddr, PlainActivity>,
    /// Addresses that have used TLS. Connections to them never fall back to plaintext.
    uses_tls: BTreeSet<String>,
}

#[derive(Debug)]
struct LinkEntry {
    link: Link,
    end: Arc<CloseSignal>,
}

#[derive(Debug)]
struct PlainActivity {
    services: BTreeSet<String>,
    last: Instant,
}

#[derive(Debug, Default)]
struct CloseSignal {
    ended: AtomicBool,
    waker: AtomicWaker,
}

/// Registers a connection for as long as it lives.
#[derive(Debug)]
pub(crate) struct OpenLink {
    links: Links,
    id: u64,
    end: Arc<CloseSignal>,
}

impl Links {
    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.0.registry.lock()
    }

    /// The current policy.
    #[must_use]
    pub fn policy(&self) -> Policy {
        self.0.policy.borrow().clone()
    }

    /// Subscribes to policy changes.
    #[must_use]
    pub fn policy_changes(&self) -> watch::Receiver<Policy> {
        self.0.policy.subscribe()
    }

    /// Sets the policy and closes the connections that violate it.
    pub fn set_policy(&self, policy: Policy) {
        let changed = self.0.policy.send_if_modified(|current| {
            let changed = *current != policy;
            current.clone_from(&policy);
            changed
        });
        if changed {
            self.end_where(|open| !policy.allows(&open.link.peer.identity));
        }
    }

    /// Closes connections whose certificate has expired. The peer reconnects with its renewed one.
    pub fn end_expired(&self) {
        let now = now().as_secs();
        self.end_where(|open| match &open.link.peer.identity {
            PeerIdentity::Machine(verified) => verified.not_after < now,
            _ => false,
        });
    }

    fn end_where(&self, is_over: impl Fn(&LinkEntry) -> bool) {
        for open in self.registry().open.values().filter(|open| is_over(open)) {
            tracing::info!(
                peer = %open.link.peer.address,
                identity = %open.link.peer.identity,
                "closing a connection that is no longer authorised"
            );
            open.end.ended.store(true, Ordering::Release);
            open.end.waker.wake();
        }
    }

    /// The open connections.
    #[must_use]
    pub fn open_links(&self) -> Vec<Link> {
        self.registry().open.values().map(|open| open.link.clone()).collect()
    }

    /// The clients that called without TLS in the last five minutes.
    #[must_use]
    pub fn plain_callers(&self) -> Vec<PlainCaller> {
        let registry = self.registry();
        let recent =
            registry.plain.iter().filter(|(_, seen)| seen.last.elapsed() < PLAIN_CALLER_TIME);
        recent
            .map(|(address, seen)| PlainCaller {
                address: *address,
                services: seen.services.clone(),
                ago: seen.last.elapsed(),
            })
            .collect()
    }

    pub(crate) fn note_plain_call(&self, address: IpAddr, service: &str) {
        let mut registry = self.registry();
        if !registry.plain.contains_key(&address) && registry.plain.len() >= PLAIN_CALLERS_MAX {
            registry.plain.retain(|_, seen| seen.last.elapsed() < PLAIN_CALLER_TIME);
            if registry.plain.len() >= PLAIN_CALLERS_MAX {
                // The recorded callers already block `require-tls`.
                return;
            }
        }
        let new = || PlainActivity { services: BTreeSet::new(), last: Instant::now() };
        let seen = registry.plain.entry(address).or_insert_with(new);
        if seen.last.elapsed() >= PLAIN_CALLER_TIME {
            seen.services.clear();
        }
        seen.last = Instant::now();
        if !seen.services.contains(service) && seen.services.len() < SERVICES_MAX {
            seen.services.insert(service.to_owned());
        }
    }

    pub(crate) fn record_tls_use(&self, address: &str) {
        let mut registry = self.registry();
        if registry.uses_tls.len() < TLS_ADDRESSES_MAX && !registry.uses_tls.contains(address) {
            registry.uses_tls.insert(address.to_owned());
        }
    }

    /// Whether this address has used TLS, so that no connection to it falls back to plaintext.
    #[must_use]
    pub fn uses_tls(&self, address: &str) -> bool {
        self.registry().uses_tls.contains(address)
    }

    pub(crate) fn open(
        &self,
        address: SocketAddr,
        identity: &PeerIdentity,
        expected: Option<&ExpectedPeer>,
    ) -> OpenLink {
        let end = Arc::new(CloseSignal::default());
        let peer = Peer { address, identity: identity.clone() };
        let is_outgoing = expected.is_some();
        let mut registry = self.registry();
        registry.last += 1;
        let id = registry.last;
        let expected = expected.map(ToString::to_string);
        let link =
            Link { peer, incoming: expected.is_none(), expected: expected.unwrap_or_default() };
        registry.open.insert(id, LinkEntry { link, end: end.clone() });
        drop(registry);
        // The policy may have changed since the handshake. Incoming calls are rejected by the gate.
        if is_outgoing && !self.0.policy.borrow().allows(identity) {
            end.ended.store(true, Ordering::Release);
        }
        OpenLink { links: self.clone(), id, end }
    }
}

impl OpenLink {
    pub(crate) fn poll_ended(&self, cx: &Context<'_>) -> io::Result<()> {
        self.end.waker.register(cx.waker());
        self.check_ended()
    }

    pub(crate) fn check_ended(&self) -> io::Result<()> {
        match self.end.ended.load(Ordering::Acquire) {
            true => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the connection is no longer authorised",
            )),
            false => Ok(()),
        }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.links.registry().open.remove(&self.id);
    }
}
