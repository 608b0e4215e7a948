//! Rules for saving a guest to its memory volume and restoring it at the next start.
//!
//! Each save request has its own volume and is attempted once. A start restores from the assigned
//! volume until the guest has been observed running, which consumes the saved state.

use super::{Action, Disks, Facts, Migration, is_leaving, is_new_start};
use crate::desired::{Disk, DomainAssignment, Owner, Role};
use crate::state::records::{DomainRecord, SaveRecord};

/// Decides for a running guest that should be saved. The save is attempted once, when its volume is
/// ready. After a failure the guest keeps running until the desired state changes.
pub(super) fn decide_saving(
    facts: Facts<'_>,
    assigned: &DomainAssignment,
    owner: &Owner,
    migration: Option<&Migration>,
) -> Action {
    if is_new_start(facts, owner) {
        return Action::RecordAssignment;
    }
    let failed = facts.record.is_some_and(|record| save_failed(record, assigned).is_some());
    let may = assigned.memory.is_some() && *facts.memory == Disks::Ready;
    if failed || !may || facts.history.saving || migration.is_some_and(is_leaving) {
        return Action::Nothing;
    }
    let at = facts.history.save_again_ms;
    if facts.now_ms < at { Action::WaitUntil(at) } else { Action::Save }
}

/// The error of the assignment's save request, if it failed.
pub fn save_failed<'a>(record: &'a DomainRecord, assigned: &DomainAssignment) -> Option<&'a str> {
    let (Role::Owner(owner), Some(memory)) = (&assigned.role, &assigned.memory) else {
        return None;
    };
    let is_this = |save: &&SaveRecord| {
        save.memory == memory.volume
            && save.epoch == assigned.epoch
            && save.start_generation == owner.start_generation
    };
    record.save.as_ref().filter(is_this).map(|save| save.error.as_str())
}

/// The volume to restore the guest from: the assigned memory volume, unless its state was consumed
/// or the save failed. (A VMM given a consumed state would boot normally, but the volume may
/// already be deleted.)
pub fn restores<'a>(
    record: Option<&DomainRecord>,
    assigned: &'a DomainAssignment,
) -> Option<&'a Disk> {
    let Role::Owner(_) = &assigned.role else { return None };
    let used = record.and_then(|record| record.restored.as_ref());
    let unsaved = record.and_then(|record| record.save.as_ref()).map(|save| &save.memory);
    let holds = |volume| used != Some(volume) && unsaved != Some(volume);
    assigned.memory.as_ref().filter(|memory| holds(&memory.volume))
}
