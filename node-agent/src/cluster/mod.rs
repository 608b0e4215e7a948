//! The node's place in its cluster: its controllers, its certificate, and other nodes' access.

pub mod certificates;
pub(crate) mod controllers;
pub mod grants;
pub(crate) mod membership;
