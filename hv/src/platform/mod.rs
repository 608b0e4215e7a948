//! The base platform that devices build on: I/O port and interrupt assignments, interrupt lines,
//! power management and guest exits. It depends on neither KVM nor the machine.

mod exit;
pub mod hot_add;
pub mod ports;
pub mod power;
mod threaded;
pub mod ticker;
mod write;

pub use exit::GuestExit;
pub use threaded::{DrainTimeout, ThreadedDevice};
pub use write::{WriteOutcome, WriteProbe};

/// A level-triggered interrupt line.
pub trait LevelLine: Send + Sync {
    /// Raises or lowers the line.
    fn set(&self, active: bool);
}

/// A line for tests, which records its level.
#[cfg(test)]
#[derive(Clone, Default)]
pub(crate) struct TestLine(std::sync::Arc<parking_lot::Mutex<(bool, u32)>>);

#[cfg(test)]
impl TestLine {
    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().0
    }

    /// The number of rising edges since the last call.
    pub(crate) fn edges(&self) -> u32 {
        std::mem::take(&mut self.0.lock().1)
    }
}

#[cfg(test)]
impl LevelLine for TestLine {
    fn set(&self, active: bool) {
        let mut state = self.0.lock();
        *state = (active, state.1 + u32::from(active && !state.0));
    }
}
