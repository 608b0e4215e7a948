//! Hot-plug: disks that are attached and detached while the guest runs.

use std::time::Duration;

use drover_proto::v1::DiskLimits;
use drover_proto::vmm::v1::{DiskStatus, VmmState};

use super::{Action, Disks, Facts, Vmm, millis};

/// Retry interval for a detach request that the guest has not completed.
const DETACH_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Serial number of the cloud-init seed disk, which is not backed by a volume.
pub const SEED_SERIAL: &str = "cidata";

/// A disk of a running domain, with the settings that can change at run time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveDisk {
    /// Its volume's UUID.
    pub volume: String,
    /// The serial number, which identifies the disk in the VMM.
    pub serial: String,
    /// The dedicated PCI slot, if any. Required for hot-plug.
    pub slot: Option<u8>,
    /// Its I/O limits.
    pub limits: DiskLimits,
    /// Its volume's size; 0 when that is not known.
    pub size_bytes: u64,
}

/// The next attach or detach action; `None` if the VMM's disks match the assignment. Disks without
/// their own PCI slot cannot be hot-plugged.
pub fn plug(facts: Facts<'_>) -> Option<Action> {
    let Vmm::Live { state: VmmState::Running, .. } = facts.vmm else { return None };
    let is_wanted = |there: &&DiskStatus| {
        let is_it = |disk: &LiveDisk| {
            disk.serial == there.serial && disk.slot.map(u32::from) == Some(there.slot)
        };
        there.serial == SEED_SERIAL || facts.live_disks.iter().any(is_it)
    };
    let goes = facts.plugged.iter().find(|there| there.slot != 0 && !is_wanted(there));
    if let Some(there) = goes {
        let asked = facts.history.detach_ms.filter(|_| there.detaching);
        let again = asked.map_or(0, |asked| asked + millis(DETACH_RETRY_INTERVAL));
        return Some(match facts.now_ms < again {
            true => Action::WaitUntil(again),
            false => Action::DetachDisk(there.serial.clone()),
        });
    }
    let is_there =
        |disk: &LiveDisk| facts.plugged.iter().any(|d| d.serial == disk.serial && !d.detaching);
    let comes = facts.live_disks.iter().position(|disk| disk.slot.is_some() && !is_there(disk))?;
    // Wait until all volumes are ready; other disk updates wait too.
    Some(if *facts.disks == Disks::Ready { Action::AttachDisk(comes) } else { Action::Nothing })
}
