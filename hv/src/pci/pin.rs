//! Interrupt pins (INTx). Each slot's pin A is wired to one of four level-triggered lines of the
//! I/O APIC, which the ACPI tables declare. The PICs do not get them.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::platform::LevelLine;
use crate::platform::ports::PCI_LINES;

/// The line of a slot's pin.
pub fn pin_line(slot: u8) -> u32 {
    PCI_LINES[usize::from(slot) % PCI_LINES.len()]
}

/// The lines that the pins share, each with a bit for every slot that raises it.
#[derive(Clone)]
pub struct PinLines(Arc<[SharedLine; PCI_LINES.len()]>);

type SharedLine = (Box<dyn LevelLine>, Mutex<u32>);

/// The pin of one slot.
#[derive(Debug)]
pub struct Pin {
    lines: PinLines,
    slot: u8,
}

impl std::fmt::Debug for PinLines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PinLines").finish_non_exhaustive()
    }
}

impl PinLines {
    /// `line` gives the interrupt line with a number.
    pub fn new(line: impl Fn(u32) -> Box<dyn LevelLine>) -> Self {
        Self(Arc::new(PCI_LINES.map(|number| (line(number), Mutex::new(0)))))
    }

    /// The pin of a slot.
    pub fn pin(&self, slot: u8) -> Pin {
        Pin { lines: self.clone(), slot }
    }
}

impl Pin {
    /// Sets the pin. `is_active` runs under the line's lock, so the last of several concurrent
    /// updates sees the function's latest state.
    pub fn update(&self, is_active: impl FnOnce() -> bool) {
        let (line, slots) = &self.lines.0[usize::from(self.slot) % PCI_LINES.len()];
        let mut slots = slots.lock();
        let was_raised = *slots != 0;
        *slots = *slots & !(1 << self.slot) | u32::from(is_active()) << self.slot;
        if was_raised != (*slots != 0) {
            line.set(!was_raised);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::TestLine;

    #[test]
    fn a_shared_line_is_raised_while_any_of_its_pins_is() {
        let line = TestLine::default();
        let lines = PinLines::new(|number| match number == pin_line(2) {
            true => Box::new(line.clone()),
            false => Box::<TestLine>::default(),
        });
        let changes = [(3, true), (2, true), (18, true), (2, false), (18, false)];
        let levels = changes.map(|(slot, is_active)| {
            lines.pin(slot).update(|| is_active);
            line.is_active()
        });
        assert_eq!(levels, [false, true, true, true, false]);
    }
}
