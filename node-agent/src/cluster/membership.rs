//! Decides which controller the agent obeys, and gives the leases their terms. None of this waits
//! for the node task, so that a session can begin and renew leases while that task is busy.
//!
//! A full, read-only or hung system disk must not cost the guests their leases either. The agent then
//! continues from memory, and reports a fault. That is safe, because it starts no guest under an epoch
//! that it could not store (I1).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use drover_proto::agent::v1::{Desired, Hello, SeenState, Welcome};
use drover_telemetry::tasks;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, blocking};
use crate::lease::Leases;
use crate::state::identity::{ClusterMemory, Seen, StateDir};
use crate::state::reserve;

const STORE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The most that the disk may delay a session.
const URGENT_WAIT: Duration = Duration::from_secs(2);
/// Saving many guests can delay a sync by tens of seconds.
const HUNG_AFTER: Duration = Duration::from_secs(60);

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
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Ending,
}

/// The node's place in its cluster. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    shared: Arc<Shared>,
    leases: Leases,
}

#[derive(Debug)]
struct Shared {
    /// Stays locked while a write hangs.
    home: Arc<tokio::sync::Mutex<StateDir>>,
    memory: Mutex<ClusterMemory>,
    has_domains: AtomicBool,
    has_changed: AtomicBool,
    fault: Mutex<String>,
}

impl Membership {
    pub(crate) fn new(home: StateDir, leases: Leases) -> Self {
        let shared = Arc::new(Shared {
            memory: home.cluster.clone().into(),
            home: Arc::new(home.into()),
            has_domains: false.into(),
            has_changed: false.into(),
            fault: Mutex::default(),
        });
        tasks::spawn("state directory", keep_stored(Arc::downgrade(&shared)));
        Self { shared, leases }
    }

    pub(crate) fn set_has_domains(&self, has_domains: bool) {
        self.shared.has_domains.store(has_domains, Ordering::Relaxed);
    }

    /// Why the state directory cannot be used; empty if it can.
    pub(crate) fn fault(&self) -> String {
        self.shared.fault.lock().clone()
    }

    /// Completes a session's first message.
    pub(crate) fn introduce(&self, hello: &Hello) -> Hello {
        let ClusterMemory { uid, seen: Seen { term, revision, group } } =
            self.shared.memory.lock().clone();
        let has_domains = term > 0 && self.shared.has_domains.load(Ordering::Relaxed);
        let seen = (revision > 0).then_some(SeenState { group, term, revision });
        Hello { cluster_uid: uid, has_domains, seen, ..hello.clone() }
    }

    /// Begins a session, unless its controller is outdated or belongs to another cluster.
    pub(crate) async fn accept_welcome(&self, welcome: &Welcome) -> Result<(), StateRejection> {
        self.update(|memory| {
            // The controller has confirmed with a quorum that it leads, and will send no stale state.
            if !welcome.rolled_back {
                check_term(memory, welcome.term)?;
            }
            let offered = &welcome.cluster_uid;
            // An older controller sends no identity. Accept it, so that upgrades can be rolled back.
            if !offered.is_empty() && *offered != memory.uid {
                if !memory.uid.is_empty() && !welcome.replaces_uid {
                    let (offered, pinned) = (offered.clone(), memory.uid.clone());
                    return Err(StateRejection::Cluster { offered, pinned });
                }
                memory.uid.clone_from(offered);
            }
            if welcome.rolled_back || welcome.group != memory.seen.group {
                let term = memory.seen.term.min(welcome.term);
                memory.seen = Seen { term, revision: 0, group: welcome.group.clone() };
            }
            Ok(())
        })
        .await?;
        self.leases.begin_session();
        Ok(())
    }

    /// Applies a desired state to the leases, unless its controller is outdated.
    pub(crate) async fn accept_desired(&self, desired: &Desired) -> Result<(), StateRejection> {
        self.update(|memory| {
            check_term(memory, desired.term)?;
            (memory.seen.term, memory.seen.revision) = (desired.term, desired.revision);
            Ok(())
        })
        .await?;
        self.leases.assign(&desired.domains);
        Ok(())
    }

    /// Changes the memory. It waits for the disk only in a new term or cluster, and not for long.
    async fn update(
        &self,
        change: impl FnOnce(&mut ClusterMemory) -> Result<(), StateRejection>,
    ) -> Result<(), StateRejection> {
        let is_urgent = {
            let mut memory = self.shared.memory.lock();
            let before = memory.clone();
            change(&mut memory)?;
            self.shared.has_changed.fetch_or(*memory != before, Ordering::Relaxed);
            (&memory.uid, memory.seen.term) != (&before.uid, before.seen.term)
        };
        if is_urgent {
            // The background task repeats the write, and reports a failure.
            let _ = timeout(URGENT_WAIT, self.shared.store()).await;
        }
        Ok(())
    }
}

fn check_term(memory: &ClusterMemory, term: u64) -> Result<(), StateRejection> {
    let seen = memory.seen.term;
    if term < seen { Err(StateRejection::Term { term, seen }) } else { Ok(()) }
}

impl Shared {
    /// Returns whether the disk has space.
    async fn store(&self) -> Result<bool, Error> {
        let mut home = Arc::clone(&self.home).lock_owned().await;
        let memory = self.memory.lock().clone();
        blocking(move || {
            let has_space = reserve::maintain(home.path());
            home.save(memory).map(|()| has_space)
        })
        .await
    }
}

/// Stores changes within a second, and tests the disk in between.
async fn keep_stored(shared: Weak<Shared>) {
    let mut due = Instant::now();
    loop {
        sleep(STORE_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        if !shared.has_changed.swap(false, Ordering::Relaxed) && Instant::now() < due {
            continue;
        }
        let fault = match timeout(HUNG_AFTER, shared.store()).await {
            Ok(Ok(true)) => String::new(),
            Ok(Ok(false)) => "its system disk is full: free space for its state directory".into(),
            Ok(Err(error)) => format!("its state directory cannot be written: {error}"),
            Err(_) => "its system disk does not respond: check dmesg".into(),
        };
        due = Instant::now() + PROBE_INTERVAL;
        if *shared.fault.lock() != fault && !fault.is_empty() {
            tracing::error!(fault, "the node gets no new domains");
        }
        *shared.fault.lock() = fault;
    }
}
