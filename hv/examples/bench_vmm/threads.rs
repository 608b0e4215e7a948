//! A virtio disk on a host that has io_uring switched off.

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde_json::Value;

use crate::disk;

/// Runs the workload without io_uring.
pub(crate) fn throughput(options: &disk::Options) -> Value {
    refuse_io_uring();
    disk::throughput(options)
}

/// Refuses io_uring to this thread and its children, as `kernel.io_uring_disabled` does.
pub(crate) fn refuse_io_uring() {
    let (calls, refuse) =
        ([(libc::SYS_io_uring_setup, vec![])], SeccompAction::Errno(libc::EPERM as u32));
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(calls.into(), SeccompAction::Allow, refuse, architecture);
    seccompiler::apply_filter(&BpfProgram::try_from(filter.unwrap()).unwrap()).unwrap();
    assert!(!drover_vmm_api::host::has_io_uring());
}
