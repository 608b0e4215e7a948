//! Floating addresses.

mod moves;

pub(crate) use self::moves::steps;
