//! Failures of migrations and copies that a test injects.

use std::collections::{BTreeMap, VecDeque};

use crate::Dice;
use crate::workload::domain_id;

/// The cause of a migration's failure. A cold migration fails as a FAILED volume on the
/// destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationFault {
    /// The connection is reset midway. The source reports FAILED.
    Connection,
    /// The connection times out midway. The source reports FAILED.
    Timeout,
    /// The destination's VMM fails midway. Both nodes report FAILED.
    Destination,
    /// After one full copy, the source reports FAILED with the `stop_reason` ROUNDS. It does not
    /// affect cold migrations.
    NoConvergence {
        /// A migration with at least this `limits.downtime` succeeds.
        downtime_ms: u64,
    },
}

/// The outcome of all transfers of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// They take the time that their bytes need.
    #[default]
    Proceeds,
    /// They make no progress.
    Held,
    /// Live migrations stop halfway, and other transfers make no progress.
    Stalls,
    /// They fail.
    Fails,
}

/// The faults of a fleet. A change takes effect at the next [`crate::Fleet::advance`].
#[derive(Debug, Default)]
pub struct Faults {
    /// Live migrations, and the volume copies of cold ones.
    pub migrations: Outcome,
    /// Copies of snapshots to another node or pool.
    pub snapshot_copies: Outcome,
    /// Copies of snapshots into images.
    pub image_copies: Outcome,
    /// Volumes that are filled from a backup.
    pub restores: Outcome,
    /// Volumes that are filled from a replica.
    pub replica_restores: Outcome,
    /// If not empty, every round of a replica fails with this error.
    pub replica_error: String,
    next: BTreeMap<String, VecDeque<MigrationFault>>,
    probability: f64,
    causes: Vec<MigrationFault>,
}

impl Faults {
    /// Fails the domain's next migration. Each further call fails one more.
    pub fn fail_next_migration(&mut self, domain: &str, fault: MigrationFault) {
        self.next.entry(domain_id(domain).into()).or_default().push_back(fault);
    }

    /// Fails each migration with this probability, for one of these causes. The fleet's seed
    /// determines which.
    pub fn fail_migrations(&mut self, probability: f64, causes: &[MigrationFault]) {
        (self.probability, self.causes) = (probability, causes.into());
    }

    /// The fault of a migration that begins now.
    pub(crate) fn draw(&mut self, domain: &str, dice: &mut Dice) -> Option<MigrationFault> {
        let queued = self.next.get_mut(domain_id(domain)).and_then(VecDeque::pop_front);
        queued.or_else(|| {
            let fails = !self.causes.is_empty() && dice.fraction() < self.probability;
            fails.then(|| self.causes[dice.below(self.causes.len())])
        })
    }
}
