//! The host's processes, CPUs and memory.

pub(crate) mod core_scheduling;
pub mod huge_pages;
pub mod numa;
pub mod process;
