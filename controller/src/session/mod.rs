//! Sessions with the agents: each agent has one ordered stream to the leader.
//!
//! The agent reports everything that is on its node, the controller sends everything that should
//! be. Each message is complete, so a lost message, a restart or a new leader needs no recovery:
//! the next message has it all.
//!
//! - [`Hub`]: the rows and the agents' last reports, as this member knows them
//! - [`Sessions`]: the gRPC service
//! - `run`: one session, from the agent's Hello to its end
//! - `usage`: the batches of usage that agents hand over beside it
//! - `shutdown`: their word that a host shuts down

mod bells;
mod foreign;
mod hello;
mod hub;
mod run;
mod shutdown;
mod usage;

pub use bells::Listener;
pub use hub::{Hub, Picture};
pub use run::Sessions;
