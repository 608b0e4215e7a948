//! Machine identity and access control.
//!
//! Controllers and nodes authenticate each other with mutual TLS (mTLS), using certificates from
//! the cluster's own certificate authority (CA). API clients authenticate with tokens, which this
//! crate does not handle. They use TLS only to verify the controllers.
//!
//! ```text
//!  root (the operator keeps its key)
//!   └─ intermediate of the controllers (files: ca.crt, tls.crt, tls.key)          [Authority]
//!       ├─ spiffe://CLUSTER/controller/2        made by each controller for itself, in memory
//!       └─ spiffe://CLUSTER/node/host1/UID      key made on the node, certificate by a controller
//! ```
//!
//! - [`Identity`] is the name in a certificate. [`Credentials`] holds a certificate, its key and
//!   the trusted roots.
//! - [`incoming`] accepts TLS and plaintext connections on one port. [`Dialer`] opens connections.
//! - [`Links`] tracks open connections. It closes those of revoked machines, and plaintext ones
//!   once the cluster requires TLS.
//! - [`access`] defines which machine may call which method.
//! - [`admission`] limits the connections of all other clients.
//! - [`JoinToken`] admits a new node, once.
//!
//! A server does not abort the handshake when it rejects a certificate. The connection remains
//! unauthenticated and its calls fail with the reason, so an operator reads "expired on …" instead
//! of "alert 45". A client sends nothing until it has verified the server.
//!
//! There are no certificate revocation lists: revocations are stored in the controllers' replicated
//! state, and certificates expire after a week. TLS session resumption is disabled, because a
//! resumed session would skip verification.

mod accept;
pub mod access;
pub mod admission;
mod authority;
mod certificate;
mod connection;
mod credentials;
mod dial;
mod error;
mod join;
mod key;
mod links;
mod name;
mod scoped;

#[cfg(test)]
mod tests;

pub use accept::incoming;
pub use access::Gate;
pub use authority::{
    Authority, LEAF_LIFE, create_intermediate, create_root, expires_in, new_key_pem,
};
pub use certificate::{Problem, SigningRequest, Verified, fingerprint};
pub use connection::{Connection, Peer, PeerIdentity};
pub use credentials::{Credentials, CredentialsWatch, Trust};
pub use dial::{Dialer, ExpectedPeer, TlsMode, channel, client_channel, is_wrong_peer};
pub use error::{Error, with_causes};
pub use join::JoinToken;
pub use links::{Link, Links, PlainCaller, Policy};
pub use name::{Identity, Machine};
pub use scoped::{ConnectionGuard, scoped};
