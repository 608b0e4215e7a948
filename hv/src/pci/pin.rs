//! Interrupt pins (INTx). Each slot's pin A is wired to one of four links, and each link is routed to
//! a level-triggered line, which the ACPI tables declare.
//!
//! In machine versions 5 and 6, the links have fixed lines that only the I/O APIC gets. From version
//! 7 they have ISA lines, which the PICs get too; with firmware, the ISA bridge's registers select
//! them. A pin raises only one line, so a guest has no mode to choose and no interrupt arrives twice.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::platform::LevelLine;
use crate::platform::ports::PCI_LINES;

/// The number of links.
const LINKS: usize = 4;
/// The lines that a link can be routed to are below this one.
const LINES: u32 = 20;

/// The link of a slot's pin: 0 to 3 for PIRQA to PIRQD. SeaBIOS and OVMF assume that slot 1 has the
/// first.
pub fn pin_link(slot: u8) -> usize {
    (usize::from(slot) + LINKS - 1) % LINKS
}

/// The lines that the pins share.
#[derive(Clone)]
pub struct PinLines(Arc<Mutex<Router>>);

struct Router {
    /// By number.
    lines: Vec<Box<dyn LevelLine>>,
    routes: [Option<u32>; LINKS],
    /// For each link, a bit for every slot that raises it.
    slots: [u64; LINKS],
    /// A bit for every line that is raised.
    raised: u32,
}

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
    /// `line` gives the interrupt line with a number. The routes are those of machine version 5.
    pub fn new(line: impl Fn(u32) -> Box<dyn LevelLine>) -> Self {
        let (lines, routes) = ((0..LINES).map(line).collect(), PCI_LINES.map(Some));
        Self(Arc::new(Mutex::new(Router { lines, routes, slots: [0; LINKS], raised: 0 })))
    }

    /// The pin of a slot.
    pub fn pin(&self, slot: u8) -> Pin {
        Pin { lines: self.clone(), slot }
    }

    /// Sets the line of each link. A pending interrupt moves with its link.
    pub(super) fn route(&self, routes: [Option<u32>; LINKS]) {
        let mut router = self.0.lock();
        router.routes = routes;
        router.drive_lines();
    }
}

impl Router {
    /// Sets the lines whose level has changed, as each costs a system call.
    fn drive_lines(&mut self) {
        let links = self.routes.iter().zip(self.slots).filter(|(_, slots)| *slots != 0);
        let raised = links.filter_map(|(line, _)| *line).fold(0, |bits, line| bits | 1 << line);
        let changed = std::mem::replace(&mut self.raised, raised) ^ raised;
        for number in (0..self.lines.len()).filter(|number| changed & 1 << number != 0) {
            self.lines[number].set(raised & 1 << number != 0);
        }
    }
}

impl Pin {
    /// Sets the pin. `is_active` runs under the lines' lock, so the last of several concurrent
    /// updates sees the function's latest state.
    pub fn update(&self, is_active: impl FnOnce() -> bool) {
        let mut router = self.lines.0.lock();
        let slots = &mut router.slots[pin_link(self.slot)];
        *slots = *slots & !(1 << self.slot) | u64::from(is_active()) << self.slot;
        router.drive_lines();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::TestLine;

    #[test]
    fn a_shared_line_is_raised_while_any_of_its_pins_is() {
        let line = TestLine::default();
        let lines = PinLines::new(|number| match number {
            18 => Box::new(line.clone()),
            _ => Box::<TestLine>::default(),
        });
        let changes = [(3, true), (2, true), (18, true), (2, false), (18, false)];
        let levels = changes.map(|(slot, is_active)| {
            lines.pin(slot).update(|| is_active);
            line.is_active()
        });
        assert_eq!(levels, [false, true, true, true, false]);
    }
}
