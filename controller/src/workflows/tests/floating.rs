//! Floating addresses.
