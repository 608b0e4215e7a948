//! The legacy interface of a transitional function (virtio 1.2, 4.1.4.10), for drivers from before
//! virtio 1.0. OVMF uses it too.
//!
//! It is another view of the same state. Its notifications get ioeventfds only while a legacy driver
//! has started the device, so that other guests' migrations do not spend time on them.

use std::sync::atomic::Ordering;

use virtio_bindings::virtio_config::VIRTIO_F_ANY_LAYOUT;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use virtio_queue::QueueT;

use super::{VirtioPci, copy_out, set_ring};
use crate::pci::PciFunction;
use crate::state::Encoder;
use crate::virtio::core::{TransportState, status};
use crate::virtio::queue::NO_VECTOR;

/// Offsets of the registers. The vectors exist only while MSI-X is enabled, and the device's
/// configuration follows the last register.
mod register {
    pub(super) const DRIVER_FEATURES: u64 = 4;
    pub(super) const QUEUE_PAGE: u64 = 8;
    pub(super) const QUEUE_SELECT: u64 = 14;
    pub(super) const QUEUE_NOTIFY: u64 = 16;
    pub(super) const STATUS: u64 = 18;
    pub(super) const ISR: u64 = 19;
    pub(super) const CONFIG_VECTOR: u64 = 20;
    pub(super) const QUEUE_VECTOR: u64 = 22;
}
/// The unit of a queue's address, and the alignment of its used ring.
const PAGE_BYTES: u64 = 4096;

impl VirtioPci {
    fn legacy_features(&self) -> u32 {
        self.features as u32 | 1 << VIRTIO_F_ANY_LAYOUT
    }

    /// Whether a legacy driver can have accepted these features.
    pub(super) fn accepts_legacy(&self, features: u64) -> bool {
        self.is_transitional && features & !u64::from(self.legacy_features()) == 0
    }

    /// Registers or removes the ioeventfds, after a change of the status or of the BAR. The first
    /// notification after a reset must exit to the VMM, because it may start the device.
    pub(super) fn wire_legacy(&self, inner: &TransportState<'_>) {
        let is_used = inner.is_started() && self.accepts_legacy(inner.driver_features);
        let ports = is_used.then(|| self.ports()).flatten();
        let port = ports.map(|(start, _)| start + register::QUEUE_NOTIFY);
        self.notifications.wire_port(&self.core.kicks, port);
    }

    pub(super) fn read_legacy(&self, offset: u64, data: &mut [u8]) {
        if let (register::ISR, [isr]) = (offset, &mut *data) {
            *isr = self.core.interrupt.acknowledge();
            return;
        }
        let has_msix = self.has_msix(&self.config());
        let inner = self.core.lock();
        let queue = inner.queues().nth(usize::from(inner.queue_select));
        let mut out = Encoder::new();
        out.u32(self.legacy_features());
        out.u32(inner.driver_features as u32);
        out.u32(queue.map_or(0, |queue| (queue.state().desc_table / PAGE_BYTES) as u32));
        out.u16(queue.map_or(0, |queue| queue.size()));
        out.u16(inner.queue_select);
        out.u16(0);
        out.raw(&[inner.status & !status::STARTED_EARLY, 0]);
        if has_msix {
            out.u16(self.core.interrupt.config_vector.load(Ordering::SeqCst));
            out.u16(queue.map_or(NO_VECTOR, |queue| queue.vector));
        }
        out.raw(&inner.device().config());
        copy_out(&out.into_bytes(), offset, data);
    }

    pub(super) fn write_legacy(&self, offset: u64, data: &[u8]) {
        let has_msix = self.has_msix(&self.config());
        match (offset, data) {
            (register::DRIVER_FEATURES, &[a, b, c, d]) => {
                let mut inner = self.core.lock();
                if !inner.is_started() {
                    let features = u32::from_le_bytes([a, b, c, d]) & self.legacy_features();
                    inner.driver_features = features.into();
                }
            }
            (register::QUEUE_PAGE, &[a, b, c, d]) => {
                self.place_queue(&mut self.core.lock(), u32::from_le_bytes([a, b, c, d]));
            }
            (register::QUEUE_NOTIFY, &[low, high]) => {
                // Linux before 3.18 reads the partition table before it sets DRIVER_OK.
                self.add_legacy_status(&mut self.core.lock(), status::STARTED_EARLY);
                self.core.kick(u16::from_le_bytes([low, high]).into());
            }
            (register::STATUS, [0]) => self.reset(&mut self.core.lock()),
            (register::STATUS, &[bits]) => {
                let bits = bits & !(status::NEEDS_RESET | status::STARTED_EARLY);
                self.add_legacy_status(&mut self.core.lock(), bits);
            }
            // The common configuration has the same registers.
            (register::QUEUE_SELECT, _) if data.len() == 2 => self.write_common(0x16, data),
            (register::CONFIG_VECTOR, [_, _]) if has_msix => self.write_common(0x10, data),
            (register::QUEUE_VECTOR, [_, _]) if has_msix => self.write_common(0x1a, data),
            _ => {}
        }
    }

    fn add_legacy_status(&self, inner: &mut TransportState<'_>, bits: u8) {
        if inner.resetting || !self.accepts_legacy(inner.driver_features) {
            return;
        }
        if !inner.is_started() {
            // Old drivers accept features after they have set up the queues.
            let has_event_idx = inner.driver_features & 1 << VIRTIO_RING_F_EVENT_IDX != 0;
            inner.queues_mut().for_each(|it| it.registers().set_event_idx(has_event_idx));
        }
        self.add_status(inner, bits);
        self.wire_legacy(inner);
    }

    /// Enables the selected queue, whose rings follow each other from this page on. Page 0 disables
    /// the queue, which is only possible with a reset.
    fn place_queue(&self, inner: &mut TransportState<'_>, page: u32) {
        let select = usize::from(inner.queue_select);
        let Some(queue) = inner.queues_mut().nth(select) else { return };
        match (page, queue.ready()) {
            (0, true) => return self.reset(inner),
            (0, false) | (_, true) => return,
            _ => {}
        }
        let (table, size) = (u64::from(page) * PAGE_BYTES, u64::from(queue.size()));
        let available = table + 16 * size;
        let used = (available + 6 + 2 * size).next_multiple_of(PAGE_BYTES);
        for (offset, address) in [(0x20, table), (0x28, available), (0x30, used)] {
            set_ring(queue.registers(), offset, 8, address);
        }
        queue.registers().set_ready(true);
        if let Err(violation) = queue.check(&self.core.memory) {
            inner.needs_reset(&violation);
        }
    }
}

#[cfg(test)]
mod tests;
