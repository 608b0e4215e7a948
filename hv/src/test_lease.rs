//! Both sides of a lease, for tests.

use std::time::Duration;

use drover_vmm_api::lease::{Deadline, Lease, LeaseFile};

/// Long enough for a thread that ignored an expired lease to show that.
pub(crate) const OBSERVATION: Duration = Duration::from_millis(200);

/// A lease that has not been granted yet.
pub(crate) fn expired() -> (LeaseFile, Lease) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lease");
    (LeaseFile::create(&path, Deadline::PASSED).unwrap(), Lease::open(&path).unwrap())
}

/// A deadline that no test reaches.
pub(crate) fn distant() -> Deadline {
    Deadline::now().after(Duration::from_secs(3600))
}
