//! The rows, the agents' reports, and the cluster as one indexed picture of both.
//!
//! - [`records`](NodeRecord): the rows, as the store keeps them
//! - [`World`]: all rows that decisions are made from, indexed, with sums such as promised memory;
//!   `follow` keeps it up with the store, `cluster_view` shows it as the scheduler sees it
//! - [`Observed`]: the agents' last reports, in the leader's memory only

mod addresses;
mod cluster_view;
mod cpu;
mod follow;
mod history;
mod index;
mod loads;
mod observed;
mod records;
mod said;
mod sales;
mod told;
mod world;

pub use addresses::{AddressIndex, AddressUser};
pub(crate) use cpu::names as cpu_feature_names;
pub use cpu::{cpu_lacks, cpu_missing};
pub use follow::Touched;
pub use history::{History, HistoryKey};
pub use loads::{Load, Promised};
pub use observed::{News, NodeObservation, Observed, Side};
pub use records::*;
pub use sales::{Amounts, Collection, Sales, disk_bytes};
pub use told::Told;
pub use world::{Rows, World};
