//! The base platform that devices build on: I/O port and interrupt assignments, interrupt lines,
//! power management and guest exits. It depends on neither KVM nor the machine.

mod exit;
pub mod hot_add;
pub mod ports;
pub mod power;

pub use exit::GuestExit;

/// A level-triggered interrupt line.
pub trait LevelLine: Send + Sync {
    /// Raises or lowers the line.
    fn set(&self, active: bool);
}
