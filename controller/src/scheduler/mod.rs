//! The scheduler: pure functions that choose nodes for domains.
//!
//! They use no I/O, clock or randomness, so the same [`ClusterView`] gives the same result on every
//! member and in tests.
//!
//! - [`place()`] chooses a node for a new or migrating domain. It filters, then ranks, and records
//!   why nodes were rejected.
//! - [`plan_drain`] assigns all domains of a node before any moves, and gives a reason and a fix
//!   for each one that cannot move.
//! - [`plan_balance`] proposes the cheapest moves that relieve contended nodes.
//! - [`count_stock`] counts how many equal domains a set of nodes can still accept.
//!
//! Start with `view.rs`, which defines the inputs.

mod balance;
mod drain;
mod load;
mod place;
mod relief;
mod rules;
mod stock;
#[cfg(test)]
mod tests;
mod unit;
mod view;

pub use balance::{
    BalanceMove, BalanceOptions, BalanceProposal, LASTING_MAX, SOURCES_MAX, contended_nodes,
    plan_balance,
};
pub use drain::{
    DrainOptions, DrainProposal, PARALLEL_MOVES_MAX, ProposedMove, RATE_FLOOR_BYTES_PER_SECOND,
    parallel_moves, plan_drain,
};
pub(crate) use drain::{listed, live_move_time};
pub use load::{Bottleneck, CONTENDED_LEVEL, Demand, MeasuredLoad, NodeLoad};
pub use place::{Ceiling, Decision, NoRoom, OTHER_NODE, PlaceOptions, Rejection, Strategy, place};
pub(crate) use place::{NODES_NAMED_MAX, POOL_CLOSED_PERCENT, lacks, shortage};
pub use relief::plan_relief;
pub use rules::{Group, Rules};
pub use stock::{Limit, count_replicated_stock, count_stock};
pub use unit::{Member, Unit, member_options};
pub use view::{
    ClusterView, DomainView, LINK_BYTES_PER_SECOND, LOCATION_LABEL, Mobility, NodeView, Origin,
    PoolNeeds, PoolView, ReplicaSpace, Resources, SubnetAffinity,
};
pub(crate) use view::{snapshots_follow, vcpus};
