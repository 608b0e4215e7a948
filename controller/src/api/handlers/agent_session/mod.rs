//! Agent sessions: each agent keeps one ordered stream to the leader.
//!
//! The agent reports the node's actual state, and the controller sends its desired state. A session
//! starts with the full state and continues with deltas. After a broken stream, a restart or a
//! leader change, the next session resynchronises both sides.
//!
//! - [`Sessions`]: the gRPC service
//! - `register`: admits an agent
//! - `run`: the lifecycle of one session
//! - `cut_off`: moves the leadership to a member that the nodes can reach
//! - `leases`: confirms requests for the leases of guests with automatic restart
//! - `usage`: usage batches from agents
//! - `shutdown`: notifications that a node is shutting down

mod cut_off;
mod hello;
mod leases;
mod register;
mod run;
mod shutdown;
mod tunnels;
mod usage;

pub(in crate::api) use run::Sessions;
