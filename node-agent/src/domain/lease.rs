//! Creates a VMM's lease file, and registers it with the node's [`Leases`](crate::lease::Leases).
//!
//! A VMM that enforces a lease maps the file before it creates its machine. An older one ignores
//! the file, so the process's memory map tells the two apart, even after an agent restart.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use drover_vmm_api::lease::{Deadline, LeaseFile};

use super::Domain;
use crate::desired::Owner;
use crate::error::{Error, blocking};

impl Domain {
    /// Whether a start must wait for a lease. A node that is being fenced could otherwise map the
    /// disks afresh, and so keep the domain's next node from starting it.
    pub(super) fn awaits_lease(&self) -> bool {
        let is_starting = self.vmm.is_gone() && self.desired.owner().is_none_or(Owner::runs);
        self.desired.assigned().is_some_and(|assigned| {
            is_starting
                && assigned.lease_generation != 0
                && !self.context.leases.is_granted(&self.uid, assigned.epoch)
        })
    }

    /// Keeps the node's leases informed of the VMM and its epoch.
    pub(super) async fn follow_lease(&mut self) {
        let leases = self.context.leases.clone();
        if self.vmm.is_gone() {
            self.lease_checked = None;
            leases.detach(&self.uid);
        } else if let Some(pid) = self.vmm.pid().filter(|pid| self.lease_checked != Some(*pid)) {
            let path = self.files.lease.clone();
            // A VMM that does not respond yet may be about to map the file.
            let is_final = self.vmm.status().is_some();
            match blocking(move || mapped_by(pid, &path)).await {
                Ok(Some(file)) => {
                    leases.attach(&self.uid, pid, file);
                    self.lease_checked = Some(pid);
                }
                Ok(None) if is_final => {
                    leases.detach(&self.uid);
                    self.lease_checked = Some(pid);
                }
                Ok(None) => {}
                Err(error) => tracing::warn!(uid = self.uid, %error, "cannot open the VMM's lease"),
            }
        }
        let run = self.record.as_ref().and_then(|record| record.run.as_ref());
        leases.set_epoch(&self.uid, run.map_or(0, |run| run.epoch));
        let is_expired = leases.status(&self.uid).is_some_and(|lease| lease.deadline.has_passed());
        self.history.lease_expired = is_expired;
    }
}

/// Creates the lease of a new guest. With a `generation`, it stands still until the first extension.
pub(super) fn create(path: &Path, generation: u64) -> Result<(), Error> {
    let deadline = if generation == 0 { Deadline::UNLIMITED } else { Deadline::PASSED };
    let file = LeaseFile::create(path, deadline).map_err(|err| Error::io("create", path, err))?;
    file.set_generation(generation);
    Ok(())
}

/// Prepares the lease for the successor of the VMM `pid`. Returns whether the successor must
/// enforce it, as that VMM does. The guest of an older VMM gets a lease that is not limited yet.
pub(super) fn pass_on(path: &Path, pid: u32) -> Result<bool, Error> {
    let is_enforced = mapped_by(pid, path)?.is_some();
    if !is_enforced {
        create(path, 0)?;
    }
    Ok(is_enforced)
}

/// Opens the lease file if this process has mapped it.
fn mapped_by(pid: u32, path: &Path) -> Result<Option<LeaseFile>, Error> {
    let inode = match fs::metadata(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        metadata => metadata.map_err(|err| Error::io("inspect", path, err))?.ino().to_string(),
    };
    let maps = fs::read(format!("/proc/{pid}/maps"))
        .map_err(|source| Error::Process { action: "read its memory map", source })?;
    // The jail changes the start of the path, and some filesystems show another device number.
    let is_lease = |line: &str| {
        let name = Path::new(line).file_name();
        line.split_whitespace().nth(4) == Some(&inode) && name == path.file_name()
    };
    let is_mapped = String::from_utf8_lossy(&maps).lines().any(is_lease);
    is_mapped.then(|| LeaseFile::open(path).map_err(|err| Error::io("open", path, err))).transpose()
}
