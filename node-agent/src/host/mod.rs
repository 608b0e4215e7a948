//! The host's processes, CPUs and memory, and the firmware that it has for guests.

pub(crate) mod core_scheduling;
pub mod firmware;
pub mod heap;
pub mod huge_pages;
pub mod numa;
pub mod process;
pub mod smt;

use std::sync::LazyLock;

/// Probed once, so that `doctor` shows the result that decides about migrations. The first use blocks.
pub(crate) static HAS_KERNEL_TLS: LazyLock<bool> =
    LazyLock::new(drover_vmm_api::host::has_kernel_tls);
