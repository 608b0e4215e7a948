//! Code shared by live migrations in the VMM and disk copies in the agent. Both send only the
//! blocks that the destination lacks, compress them while the link is the limit, and share the
//! node's bandwidth with each other and with the guests.

pub mod budget;
pub mod compression;
pub mod digest;
mod io_priority;
mod pacer;

pub use io_priority::LowIoPriority;
pub use pacer::Pacer;
