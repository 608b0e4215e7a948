//! The node's place in its cluster: its controllers and other machines, its certificate, and other nodes' access.

pub mod certificates;
pub(crate) mod controllers;
pub mod grants;
pub(crate) mod hosts;
pub(crate) mod membership;
