//! The rule for a guest that stands still because its lease has expired.

use super::{Facts, Vmm, was_started_again};
use crate::desired::{DesiredDomain, Role};

/// Whether the domain may have run elsewhere since its lease expired here. The VMM's memory is then
/// older than the disks, so the guest must not run again, not even to shut down (I1).
pub(super) fn is_superseded(facts: Facts<'_>) -> bool {
    if !facts.history.lease_expired || *facts.vmm == Vmm::Gone {
        return false;
    }
    match facts.desired {
        DesiredDomain::Absent => true,
        DesiredDomain::Assigned(assigned) if assigned.epoch > facts.run_epoch() => {
            match &assigned.role {
                Role::Incoming { .. } => true,
                // A later epoch without a new start only resolves an interrupted migration.
                Role::Owner(owner) => was_started_again(facts, owner),
            }
        }
        _ => false,
    }
}
