//! Short sequences of steps in which features meet. Each begins without its two domains.
//!
//! A story asserts nothing, and any of its calls may be refused: the invariants judge the outcome.
//! Its actions are also the single steps that a run mixes in, with other arguments.

mod accounts;
mod devices;
mod disks;
mod nat;
mod operations;
mod ordering;
mod protection;
mod replicas;

use super::Action;

/// A title and its actions.
pub(in crate::model) type Story = (&'static str, &'static [Action]);

pub(in crate::model) fn all() -> Vec<Story> {
    [
        disks::STORIES,
        accounts::STORIES,
        protection::STORIES,
        operations::STORIES,
        ordering::STORIES,
        nat::STORIES,
        replicas::STORIES,
        devices::STORIES,
    ]
    .concat()
}

pub(in crate::model) use protection::REPAIRS;
