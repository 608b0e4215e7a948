//! The host's processes, CPUs and memory, and the firmware that it has for guests.

pub(crate) mod core_scheduling;
pub mod firmware;
pub mod heap;
pub mod huge_pages;
pub mod numa;
pub mod process;
pub mod smt;
