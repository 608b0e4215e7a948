//! A controller's mutual TLS state: its certificate, the CA, its open connections, and the records
//! of enrolled and revoked nodes.
//!
//! Without `--tls-dir`, a controller has no certificate and uses plaintext. Enrolment is
//! implemented in `api/handlers/identity.rs`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_identity::{
    Authority, CredentialsWatch, Dialer, Error, ExpectedPeer, Identity, Links, Machine, Policy,
    TlsMode,
};
use drover_proto::agent::v1::Trust;
pub use drover_proto::store::v1::{EnrolmentRecord, MachineRecord};
use drover_types::HostPort;
use tokio::sync::watch;
use tokio::time::interval;
use tonic::transport::{Channel, Endpoint};

use crate::model::{SECURITY_KEY, SecurityRecord, machines};
use crate::store::{MemberId, Record, Store, Table, Versioned, View};

/// Interval for closing connections whose certificates have expired.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

impl Record for MachineRecord {
    const TABLE: Table = Table::Machines;
    fn key(&self) -> String {
        format!("{}/{}", self.node, self.key)
    }
}

impl Record for EnrolmentRecord {
    const TABLE: Table = Table::Enrolments;
    fn key(&self) -> String {
        self.hash.clone()
    }
}

/// Authenticates this controller and its peers. Cheap to clone.
#[derive(Clone)]
pub struct Mtls {
    /// The open connections and their policy.
    pub links: Links,
    /// Makes connections to other machines.
    pub dialer: Dialer,
    /// This controller's certificate and key.
    pub credentials: CredentialsWatch,
    /// The PEM chain that the web port serves, if the operator has supplied it.
    pub(crate) web_certificate: Arc<parking_lot::Mutex<Option<String>>>,
    authority: Option<watch::Receiver<Arc<Authority>>>,
    /// `--require-tls`
    closed: bool,
    /// `--allow-plaintext`
    pub allows_plain_tokens: bool,
}

impl Default for Mtls {
    /// Plaintext only, without a certificate.
    fn default() -> Self {
        Self::of(None, watch::channel(None).1, false)
    }
}

impl Mtls {
    /// Loads and watches the CA in `dir`. `closed` requires TLS regardless of the stored policy.
    ///
    /// # Errors
    /// The files do not form a valid CA.
    pub fn open(dir: &Path, cluster: &str, member: MemberId, closed: bool) -> Result<Self, Error> {
        let (authority, credentials) =
            Authority::keep(dir, &Identity::controller(cluster, member))?;
        Ok(Self::of(Some(authority), credentials, closed))
    }

    fn of(
        authority: Option<watch::Receiver<Arc<Authority>>>,
        credentials: CredentialsWatch,
        closed: bool,
    ) -> Self {
        let links = Links::default();
        links.set_policy(Policy { closed, ..Policy::default() });
        let dialer = Dialer::new(credentials.clone(), links.clone());
        let (web_certificate, allows_plain_tokens) = (Arc::default(), false);
        Self { links, dialer, credentials, web_certificate, authority, closed, allows_plain_tokens }
    }

    /// Whether a client's token may be forwarded to the controller at this address.
    pub(crate) fn may_send_token(&self, address: &str) -> bool {
        // In these two cases, a connection never falls back to plaintext.
        self.links.policy_changes().borrow().closed
            || self.links.uses_tls(address)
            || self.allows_plain_tokens
            || address.parse().is_ok_and(|address: HostPort| address.is_loopback())
    }

    /// The CA that signs certificates; `None` without `--tls-dir`.
    #[must_use]
    pub fn authority(&self) -> Option<Arc<Authority>> {
        self.authority.as_ref().map(|newest| newest.borrow().clone())
    }

    /// Time until the certificate in `--web-tls-dir` expires.
    pub(crate) fn web_expires_in(&self) -> Option<Duration> {
        drover_identity::expires_in(self.web_certificate.lock().as_deref()?)
    }

    /// Applies the stored policy to this member's connections until the store closes.
    pub async fn follow(self, store: Store) {
        let mut applied = store.applied();
        let mut expiry = interval(EXPIRY_INTERVAL);
        let mut seen = None;
        loop {
            let view = View::from(applied.borrow_and_update().clone());
            let row = view.get::<SecurityRecord>(SECURITY_KEY);
            // Every revocation updates this row, so other writes need no scan of the keys.
            let revision = row.as_ref().map_or(0, |row| row.mod_revision);
            if seen != Some(revision) {
                seen = Some(revision);
                let revoked = view.all::<MachineRecord>().filter(|row| is_revoked(&row.value));
                self.links.set_policy(Policy {
                    closed: self.closed || row.is_some_and(|row| row.value.closed),
                    revoked_keys: revoked.map(|row| row.value.key).collect(),
                });
            }
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                _ = expiry.tick() => self.links.end_expired(),
            }
        }
    }

    /// Resolves if the cluster requires TLS and this controller has no certificate. Its web port
    /// would accept tokens in plaintext.
    pub async fn until_tls_is_missing(self, store: Store) {
        let mut applied = store.applied();
        while self.authority.is_none() {
            let row =
                View::from(applied.borrow_and_update().clone()).get::<SecurityRecord>(SECURITY_KEY);
            if row.is_some_and(|row| row.value.closed) {
                return;
            }
            if applied.changed().await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }

    /// The trusted roots and the policy to send to agents; `None` without a CA.
    #[must_use]
    pub fn trust(&self) -> Option<Trust> {
        let Policy { closed, revoked_keys } = self.links.policy();
        let roots = self.authority()?.roots_pem.clone();
        Some(Trust { closed, revoked_keys: revoked_keys.into_iter().collect(), roots })
    }

    /// A channel to another controller, which connects with the first call.
    #[must_use]
    pub fn controller(&self, endpoint: &Endpoint) -> Channel {
        self.dialer.connect_lazy(endpoint, ExpectedPeer::AnyController, TlsMode::TlsFirst)
    }

    /// Connects to a node's agent. If the node is enrolled, uses TLS and verifies its identity.
    pub(crate) async fn agent(
        &self,
        view: &View,
        (node, uid): (&str, &str),
        endpoint: &Endpoint,
    ) -> Result<Channel, tonic::transport::Error> {
        let tls_mode = match self.authority.is_some() && machine(view, node).is_some() {
            true => TlsMode::Tls,
            false => TlsMode::Plain,
        };
        let machine = Machine::Node { node: node.to_owned(), uid: uid.to_owned() };
        self.dialer.connect(endpoint, ExpectedPeer::Machine(machine), tls_mode).await
    }
}

pub(crate) fn is_revoked(row: &MachineRecord) -> bool {
    row.revoke_time.is_some()
}

/// The record of a node's current key.
pub(crate) fn machine(view: &View, node: &str) -> Option<Versioned<MachineRecord>> {
    machines(view, node).into_iter().find(|row| !is_revoked(&row.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_tls_a_token_is_forwarded_on_loopback_or_on_request() {
        let allowing = Mtls { allows_plain_tokens: true, ..Mtls::default() };
        for address in ["127.0.0.2:7400", "[::1]:7400", "[::ffff:127.0.0.1]:7400", "LocalHost:7400"]
        {
            assert!(Mtls::default().may_send_token(address), "{address}");
        }
        for address in ["192.0.2.1:7400", "[::]:7400", "127.0.0.1.example:7400", "localhost.test:1"]
        {
            assert!(!Mtls::default().may_send_token(address), "{address}");
            assert!(allowing.may_send_token(address), "{address}");
        }
    }
}
