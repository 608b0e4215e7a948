//! Decides which controller the agent obeys, and gives the leases their terms. None of this waits
//! for the node task, so that a session can begin and renew leases while that task is busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::agent::v1::{Desired, Hello, Welcome};
use parking_lot::Mutex;

use crate::error::{Error, blocking};
use crate::lease::Leases;
use crate::state::identity::StateDir;

/// Why a controller's message was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StateRejection {
    /// The controller is no longer the leader.
    #[error(
        "the controller's Raft term {term} is older than term {seen}, which this node has seen: \
         it is no longer the leader, or the cluster's data was lost or rolled back (see \
         drover-controller restore --help)"
    )]
    Term { term: u64, seen: u64 },
    /// Its controller belongs to another cluster of the same name.
    #[error("the controller belongs to cluster {offered}, this node to cluster {pinned}")]
    Cluster { offered: String, pinned: String },
    /// The term or the cluster's identity could not be stored.
    #[error("the state directory cannot be written: {0}")]
    Disk(String),
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Ending,
}

/// The node's place in its cluster. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    home: Arc<Mutex<StateDir>>,
    has_domains: Arc<AtomicBool>,
    leases: Leases,
}

impl Membership {
    pub(crate) fn new(home: StateDir, leases: Leases) -> Self {
        Self { home: Arc::new(home.into()), has_domains: Arc::default(), leases }
    }

    pub(crate) fn set_has_domains(&self, has_domains: bool) {
        self.has_domains.store(has_domains, Ordering::Relaxed);
    }

    /// Completes a session's first message.
    pub(crate) fn introduce(&self, hello: &Hello) -> Hello {
        let home = self.home.lock();
        let has_domains = home.term() > 0 && self.has_domains.load(Ordering::Relaxed);
        Hello { cluster_uid: home.cluster_uid().to_owned(), has_domains, ..hello.clone() }
    }

    /// Begins a session, unless its controller is outdated or belongs to another cluster.
    pub(crate) async fn accept_welcome(&self, welcome: &Welcome) -> Result<(), StateRejection> {
        self.check_term(welcome.term)?;
        let offered = welcome.cluster_uid.clone();
        let pinned = self.home.lock().cluster_uid().to_owned();
        // An older controller sends no identity. Accept it, so that upgrades can be rolled back.
        if !offered.is_empty() && offered != pinned {
            if !pinned.is_empty() && !welcome.replaces_uid {
                return Err(StateRejection::Cluster { offered, pinned });
            }
            self.store(move |home| home.pin_cluster(&offered)).await?;
        }
        self.leases.begin_session();
        Ok(())
    }

    /// Applies a desired state to the leases, unless its controller is outdated. It waits for the
    /// disk only in a new term.
    pub(crate) async fn accept_desired(&self, desired: &Desired) -> Result<(), StateRejection> {
        let term = desired.term;
        if self.check_term(term)? < term {
            self.store(move |home| home.raise_term(term)).await?;
        }
        self.leases.assign(&desired.domains);
        Ok(())
    }

    /// Returns the highest term seen so far.
    fn check_term(&self, term: u64) -> Result<u64, StateRejection> {
        let seen = self.home.lock().term();
        if term < seen { Err(StateRejection::Term { term, seen }) } else { Ok(seen) }
    }

    async fn store(
        &self,
        change: impl FnOnce(&mut StateDir) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), StateRejection> {
        let home = Arc::clone(&self.home);
        let stored = blocking(move || change(&mut home.lock())).await;
        stored.map_err(|error| StateRejection::Disk(error.to_string()))
    }
}
