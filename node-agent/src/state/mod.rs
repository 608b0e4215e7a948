//! The files in the agent's state directory.

pub mod assignment_cache;
pub mod identity;
pub mod records;
pub(crate) mod reserve;
pub(crate) mod state_entry;
#[cfg(test)]
mod tests;
