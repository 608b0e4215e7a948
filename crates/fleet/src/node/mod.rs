//! One simulated node, which follows the rules of drover-agent and drover-vmm:
//!
//! - An invalid assignment, or an epoch below the recorded one, is rejected.
//! - After a handover, the source resumes only under an epoch greater than the destination's.
//! - A destination without COMMIT runs only as `owner` under a greater epoch.
//! - Domains that are no longer listed, or are released, are stopped.
//! - A domain is not started while its previous VMM exists.
//! - An agent processes no updates during a save, and a saved state is used once.
//! - A volume is created only on request, and deleted only as garbage that nothing uses.
//!
//! A [`crate::Fleet`] moves data between nodes and runs each until it is idle. A test that needs
//! every interleaving calls [`Node::work`] and the steps of a migration itself.

pub(crate) mod bases;
mod desired;
mod domains;
mod load;
mod migration;
mod pool;
mod replicas;
mod report;
mod storage;

use std::collections::{BTreeMap, BTreeSet};

use drover_agent::desired::DesiredDomain;
use drover_proto::agent::v1::{Desired, Hello, JobState, ObservedJob, Welcome};
use drover_proto::v1::ExitReason;

use crate::NodeSpec;
pub use desired::DesiredState;
pub use domains::{Record, SaveOutcome, Vmm, VmmState};
pub use migration::Migration;
pub(crate) use migration::Progress;
pub use pool::{BLANK, Pool, Volume};
pub use replicas::Replica;
pub use storage::Source;

/// A host with its agent. Maps and sets are keyed by uid.
pub struct Node {
    /// Its description, except for the pools.
    pub spec: NodeSpec,
    /// Its pools, by id.
    pub pools: BTreeMap<String, Pool>,
    /// The number of times that it has booted.
    pub boot: u64,
    /// Whether the host has power.
    pub is_on: bool,
    /// Whether other nodes cannot reach it.
    pub is_cut_off: bool,
    /// Why it cannot start guests for now, such as a full system disk; empty while it is healthy.
    pub fault: String,
    /// The last desired state. An agent that restarts loses it.
    pub desired: DesiredState,
    /// The agent's persistent records of domains.
    pub records: BTreeMap<String, Record>,
    /// The VMM processes.
    pub vmms: BTreeMap<String, Vmm>,
    /// The replicas of other nodes' domains.
    pub replicas: BTreeMap<String, Replica>,
    /// The pinned cluster identity.
    pub cluster_uid: String,
    /// The state of each job that has no entry in `job_results`.
    pub job_state: JobState,
    /// The results of jobs that a test has run itself, by id.
    pub job_results: BTreeMap<String, ObservedJob>,
    /// The outcome of the next step of a save.
    pub save_outcome: SaveOutcome,
    /// Paths of kernels that do not exist on the host.
    pub missing_kernels: Vec<String>,
    /// Whether volumes and snapshots that the controller takes to exist appear, for a stored cluster
    /// whose nodes are gone.
    pub assumes_data: bool,
    /// The number of leases that it has received.
    pub leases: u32,
    /// Volumes in shared pools that guests on other nodes have open.
    pub locked: BTreeSet<String>,
    /// Descriptions of events that must never happen.
    pub violations: Vec<String>,
    /// Memory volumes that were removed before their guests resumed here.
    pub discarded_saves: Vec<String>,
    pub(crate) now_ms: u64,
    pub(crate) load: load::NodeLoad,
    /// Desired volumes and snapshot parts that do not exist.
    pub(crate) missing: BTreeMap<String, storage::Missing>,
    /// By the uid of the base's volume.
    base_updates: BTreeMap<String, bases::Update>,
    /// The names and uids of the domains whose guests have begun to run, until the fleet takes them.
    pub(crate) started: Vec<(String, String)>,
    /// The highest Raft term seen.
    term: u64,
    /// Why the real agent rejects each invalid assignment.
    invalid: BTreeMap<String, String>,
    /// Domains that the controller has neither listed nor released.
    unassigned: BTreeSet<String>,
    /// The objects to reconcile and to report next; `None` for all.
    unreconciled: Option<BTreeSet<String>>,
    unreported: Option<BTreeSet<String>>,
    /// Whether a desired state has arrived since the agent started. Until then it starts and stops
    /// nothing.
    has_desired: bool,
    /// Whether the agent has inspected its domains since it started. Until then it only lists them.
    pub(crate) has_inspected: bool,
    /// Whether the next desired state is the first of its session.
    is_new_session: bool,
    /// Whether a desired state without parts means that nothing has changed.
    receives_deltas: bool,
    guest_boots: u64,
}

impl Node {
    /// A node that has booted, with empty pools.
    pub fn new(mut spec: NodeSpec) -> Self {
        let pools = spec.pools.drain(..).map(|pool| (pool.id.clone(), Pool::new(pool))).collect();
        Self {
            spec,
            pools,
            boot: 1,
            is_on: true,
            is_cut_off: false,
            fault: String::new(),
            desired: DesiredState::default(),
            records: BTreeMap::new(),
            vmms: BTreeMap::new(),
            replicas: BTreeMap::new(),
            cluster_uid: String::new(),
            job_state: JobState::Succeeded,
            job_results: BTreeMap::new(),
            save_outcome: SaveOutcome::Completes,
            missing_kernels: Vec::new(),
            locked: BTreeSet::new(),
            violations: Vec::new(),
            discarded_saves: Vec::new(),
            now_ms: 0,
            load: load::NodeLoad::default(),
            missing: BTreeMap::new(),
            base_updates: BTreeMap::new(),
            started: Vec::new(),
            term: 0,
            invalid: BTreeMap::new(),
            unassigned: BTreeSet::new(),
            unreconciled: None,
            unreported: None,
            has_desired: false,
            has_inspected: true,
            receives_deltas: false,
            leases: 0,
            assumes_data: false,
            is_new_session: false,
            guest_boots: 0,
        }
    }

    /// The first message of a session.
    pub fn hello(&self) -> Hello {
        Hello {
            boot_id: format!("boot-{}", self.boot),
            cluster_uid: self.cluster_uid.clone(),
            has_domains: !self.records.is_empty(),
            ..self.spec.hello.clone()
        }
    }

    /// Pins the cluster's identity. Domains that the session's first desired state omits are left
    /// untouched until they are released.
    pub fn begin_session(&mut self, welcome: &Welcome) {
        self.cluster_uid.clone_from(&welcome.cluster_uid);
        (self.is_new_session, self.receives_deltas) = (true, welcome.takes_changes);
    }

    /// Stores a desired state without acting on it. Returns false if an outdated leader sent it.
    pub fn receive(&mut self, desired: Desired) -> bool {
        if desired.term < self.term {
            return false;
        }
        self.term = desired.term;
        let is_first = std::mem::take(&mut self.is_new_session);
        if is_first {
            self.unassigned = self.records.keys().cloned().collect();
        }
        let is_complete = is_first || desired.parts.is_empty() && !self.receives_deltas;
        let changes = self.desired.merge(desired, is_complete);
        for uid in &changes.assignments {
            let assignment = self.desired.domains[uid].clone();
            let name = assignment.name.clone();
            self.invalid.remove(uid);
            if let DesiredDomain::Invalid(reason) = DesiredDomain::from_assignment(assignment) {
                self.violations.push(format!("{} rejects {name}: {reason}", self.spec.id));
                self.invalid.insert(uid.clone(), reason);
            }
        }
        self.unassigned.retain(|uid| !self.desired.domains.contains_key(uid));
        // The assignment of a domain that becomes unassigned is still reported.
        for assignment in changes.removed {
            self.keep_assignment(assignment);
        }
        if is_complete {
            self.mark_all_changed();
        }
        self.unreconciled.iter_mut().for_each(|uids| uids.extend(changes.uids.iter().cloned()));
        self.unreported.iter_mut().for_each(|uids| uids.extend(changes.uids.iter().cloned()));
        self.job_results.retain(|id, _| self.desired.jobs().any(|job| job.id == *id));
        self.has_desired = true;
        true
    }

    /// Lets the agent stop and remove a domain that it has reported as unassigned.
    pub fn release(&mut self, uid: &str) {
        self.unassigned.remove(uid);
    }

    /// Advances each domain, volume and snapshot one step towards its desired state.
    pub fn work(&mut self) {
        self.mark_all_changed();
        self.work_on_changes(1);
    }

    /// Like [`Self::work`], but skips unchanged domains and volumes.
    pub(crate) fn work_on_changes(&mut self, steps: usize) {
        if !self.has_desired || !self.is_on {
            return;
        }
        self.has_inspected = true;
        let (desired, only) = (std::mem::take(&mut self.desired), self.unreconciled.take());
        let only = only.as_ref();
        let is_unlisted =
            |uid: &&String| !desired.domains.contains_key(*uid) && !self.unassigned.contains(*uid);
        let unlisted = select(&self.records, only).map(|(uid, _)| uid).filter(is_unlisted);
        for uid in unlisted.cloned().collect::<Vec<_>>() {
            self.vmms.remove(&uid);
            self.records.remove(&uid);
            self.invalid.remove(&uid);
        }
        for _ in 0..steps {
            self.work_on_storage(&desired, only);
            for (_, assignment) in select(&desired.domains, only) {
                self.work_on_domain(&desired, assignment);
            }
        }
        self.remove_replicas(&desired);
        self.work_on_bases(&desired);
        (self.desired, self.unreconciled) = (desired, Some(BTreeSet::new()));
    }

    /// Makes the node reconcile and report everything.
    pub(crate) fn mark_all_changed(&mut self) {
        (self.unreconciled, self.unreported) = (None, None);
    }

    /// Includes an object in the next delta report.
    fn mark_changed(&mut self, uid: &str) {
        if let Some(uids) = &mut self.unreported {
            uids.insert(uid.into());
        }
    }

    /// Whether the node waits for data from, or an action of, another node.
    pub(crate) fn is_busy(&self) -> bool {
        self.missing.values().any(|missing| missing.source.is_some())
            || self.vmms.values().any(Vmm::is_sending)
            || self.desired.replicas().any(|wanted| !wanted.is_source)
            || self.open_update().is_some()
            || self.deletes_shared_data()
    }

    /// Whether the guest of the domain with this uid is active here.
    pub fn runs(&self, uid: &str) -> bool {
        self.vmms.get(uid).is_some_and(Vmm::is_alive)
    }

    /// Cuts the power. Records and disks survive.
    pub fn power_off(&mut self) {
        for uid in self.vmms.keys().cloned().collect::<Vec<_>>() {
            // Unspecified stands for "the host went down": started again when still owned.
            self.end_vmm(&uid, ExitReason::Unspecified);
        }
        self.is_on = false;
    }

    /// Boots the host.
    pub fn power_on(&mut self) {
        (self.is_on, self.boot) = (true, self.boot + 1);
        self.restart_agent();
    }

    /// Restarts the agent, which loses its desired state but keeps its files.
    pub fn restart_agent(&mut self) {
        for assignment in std::mem::take(&mut self.desired).domains.into_values() {
            self.keep_assignment(assignment);
        }
        self.missing.clear();
        self.base_updates.clear();
        self.job_results.clear();
        (self.has_desired, self.has_inspected) = (false, false);
    }
}

/// The entries of `all` with these keys, or all entries.
fn select<'a, T>(
    all: &'a BTreeMap<String, T>,
    only: Option<&'a BTreeSet<String>>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    let chosen = only.into_iter().flatten().filter_map(|uid| all.get_key_value(uid));
    chosen.chain(only.is_none().then_some(all).into_iter().flatten())
}
