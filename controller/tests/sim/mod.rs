//! The simulator for `raft_sim.rs`: disk, network, clients and invariants.

pub(crate) mod disk;
pub(crate) mod engines;
pub(crate) mod linearizable;
pub(crate) mod network;
pub(crate) mod world;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// The seed for all random choices.
    pub(crate) seed: u64,
    pub(crate) members: u64,
    /// The disk acknowledges syncs without performing them.
    pub(crate) disks_lie: bool,
    /// Print what happens.
    pub(crate) trace: bool,
    /// Simulated time with faults, then without.
    pub(crate) faults_ms: u64,
    pub(crate) calm_ms: u64,
}

impl Settings {
    pub(crate) fn of(seed: u64) -> Self {
        Self {
            seed,
            members: 3,
            disks_lie: false,
            trace: false,
            faults_ms: 40_000,
            calm_ms: 30_000,
        }
    }
}
