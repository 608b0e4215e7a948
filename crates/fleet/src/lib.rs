//! Simulated nodes and guests, for tests, benchmarks and `make sandbox`. No guest runs.
//!
//! A [`Fleet`] is synchronous and receives the time as an argument, so a test can drive the real
//! workflows in virtual time:
//!
//! ```text
//! let mut fleet = Fleet::new(seed);
//! fleet.advance(now_ms);
//! fleet.add_node(NodeSpec::new("a", 32, 256 << 30).with_pool(PoolSpec::new("ssd", 4 << 40)));
//! fleet.set_workload("web", Workload { cpu_millicores: 300.into(), ..Workload::default() });
//! register(fleet.hello("a"));
//! loop {
//!     fleet.apply("a", desired);    // whenever the desired state has changed
//!     fleet.advance(now_ms);        // guests use resources, and copies make progress
//!     receive(fleet.report("a"));
//! }
//! ```
//!
//! - [`node`]: what one node does with its desired state, and what it reports; start reading there
//! - `transfers`: migrations and copies, which share the nodes' links
//! - [`Workload`]: a guest's use of resources over time
//! - [`Faults`]: failures that a test injects
//! - [`Session`], [`Agent`] and [`serve`]: a node's connections to and from real controllers
//! - `examples/sandbox`: the program behind `make sandbox`

mod agent;
mod dice;
mod faults;
mod fleet;
pub mod node;
mod service;
mod session;
mod spec;
mod transfers;
mod workload;

pub use agent::{Agent, AgentOptions, AgentStatus};
pub use dice::Dice;
pub use faults::{Faults, MigrationFault, Outcome};
pub use fleet::Fleet;
pub use node::Node;
pub use service::serve;
pub use session::{Session, SharedFleet};
pub use spec::{NodeSpec, PoolSpec};
pub use workload::{Load, Workload};

#[cfg(test)]
mod tests;
