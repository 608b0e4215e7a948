//! Who a machine is, and what it may call.
//!
//! Controllers and nodes prove who they are with certificates of the cluster's own authority, in both directions
//! of each connection. People and programs prove it with tokens, which are not of this crate: they use TLS to be
//! sure that they speak to their controllers.
//!
//! ```text
//!  root (the operator keeps its key)
//!   └─ intermediate of the controllers (files: ca.crt, tls.crt, tls.key)          [Authority]
//!       ├─ spiffe://CLUSTER/controller/2        made by each controller for itself, in memory
//!       └─ spiffe://CLUSTER/node/host1/UID      key made on the node, certificate by a controller
//! ```
//!
//! - [`Identity`] is the name in a certificate, [`Credentials`] a certificate with its key and the trusted roots.
//! - [`incoming`] accepts connections, with and without TLS on one port; [`Dialer`] makes them.
//! - [`Links`] knows all open connections, and ends those of a machine that is revoked, or that speaks plain when
//!   the cluster is closed.
//! - [`access`] says which machine may make which call.
//! - [`admission`] limits the connections of all other clients.
//! - [`JoinToken`] lets a new node in, once.
//!
//! A server ends no handshake because of a certificate that it does not accept: the connection has no identity
//! then, and each call is refused with the reason. So a person reads "expired on …", not "alert 45". The other way
//! round, a client sends nothing before it knows who the server is.
//!
//! There are no lists of revoked certificates (CRLs): the controllers' rows say who is revoked, and a certificate
//! lasts a week. Sessions are never resumed, as a resumed one would not be looked at again.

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

#[cfg(test)]
mod tests;

pub use accept::incoming;
pub use access::Gate;
pub use authority::{Authority, LEAF_LIFE, create_intermediate, create_root, new_key_pem};
pub use certificate::{Problem, SigningRequest, Verified, fingerprint};
pub use connection::{Connection, Peer, PeerIdentity};
pub use credentials::{Credentials, CredentialsWatch, Trust};
pub use dial::{Dialer, Expect, Speech, channel, client_channel, is_wrong_peer};
pub use error::{Error, with_causes};
pub use join::JoinToken;
pub use links::{Link, Links, PlainCaller, Policy};
pub use name::{Identity, Machine};
