//! Tracks the progress of a VMM that is saving or restoring its guest's memory.
//!
//! Either can take hours for a large guest or on a busy disk, so their deadlines depend on
//! progress. A VMM has no API until its restore is complete, so the agent reads the process's I/O
//! counters instead.

use drover_proto::vmm::v1::VmmState;
use drover_types::MIB;
use procfs::process::Process;

use super::Domain;
use crate::decide::{Transfer, Vmm};
use crate::desired::Power;

impl Domain {
    /// Updates `history.transfer`.
    pub(super) fn track_transfer(&mut self) {
        let run = self.record.as_ref().and_then(|record| record.run.as_ref());
        let is_transferring = match self.vmm.seen() {
            Vmm::Unresponsive { .. } => run.is_some_and(|run| run.restore.is_some() && !run.ran),
            Vmm::Live { state: VmmState::Paused, .. } => {
                self.desired.owner().is_some_and(|owner| owner.power == Power::Saved)
            }
            _ => false,
        };
        let mib = self.vmm.pid().filter(|_| is_transferring).and_then(transferred_mib);
        if mib != self.history.transfer.map(|transfer| transfer.mib) {
            self.history.transfer = mib.map(|mib| Transfer { mib, at_ms: self.now_ms() });
        }
    }
}

/// Counts whole MiB, so that API calls and log lines do not look like progress.
fn transferred_mib(pid: u32) -> Option<u64> {
    let io = Process::new(pid.cast_signed()).ok()?.io().ok()?;
    Some((io.rchar + io.wchar) / MIB)
}
