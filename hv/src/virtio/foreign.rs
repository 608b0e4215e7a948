//! Adapts rings of other protocols (Xen's, and AHCI's command list) so that a virtio device can serve them like virtqueues.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use vmm_sys_util::eventfd::EventFd;

use super::core::{TransportState, status};
use super::interrupt::Events;
use super::{DeviceHandle, Interrupt, Segment, VirtioDevice};
use crate::memory::GuestMemory;
use crate::state::{self, MachineState, StateError, StateSection};

/// Foreign rings present the requests of a modern driver.
const MODERN: u64 = 1 << virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;

/// A ring that presents its requests as virtio descriptor chains and translates the results into
/// its own responses. An error describes the guest's protocol violation and stops the device.
pub(crate) trait ForeignRing: Send + Debug {
    /// Pops the next request into `segments`. Returns an ID that is valid until the request is
    /// completed.
    fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, &'static str>;

    /// Puts back the last `count` popped, uncompleted requests.
    fn rewind(&mut self, count: u16);

    /// Completes a request with `len` bytes written. The guest sees the response after the next
    /// [`publish`](Self::publish).
    fn complete(&mut self, memory: &GuestMemory, head: u16, len: u32) -> Result<(), &'static str>;

    /// Publishes the responses. Returns whether the guest requested a notification.
    fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str>;

    /// Enables guest notifications. Returns true if requests are already pending.
    fn enable_kicks(&mut self, memory: &GuestMemory) -> Result<bool, &'static str>;
}

/// A foreign ring that replaces one of a device's virtqueues.
#[derive(Debug)]
pub(crate) struct ForeignQueue {
    /// The virtqueue.
    pub(crate) index: usize,
    pub(crate) ring: Box<dyn ForeignRing>,
    /// The event channel for its notifications.
    pub(crate) port: u16,
}

impl DeviceHandle {
    /// Creates a device that the guest accesses through foreign rings once it is
    /// [connected](Self::connect).
    pub(crate) fn with_events(
        device: Box<dyn VirtioDevice>,
        number: u32,
        memory: GuestMemory,
        events: Arc<dyn Events>,
    ) -> io::Result<Self> {
        Self::new(device, number, memory, Interrupt::by_events(events))
    }

    /// The notification eventfds, one per queue.
    pub(crate) fn kicks(&self) -> &[EventFd] {
        &self.core.kicks
    }

    /// The eventfd that notifies all queues, for a guest that shares one event channel between
    /// them.
    pub(crate) fn kick_all(&self) -> &EventFd {
        &self.core.kick_all
    }

    /// The device's offered features and its virtio configuration space.
    pub(crate) fn describe(&self) -> (u64, Vec<u8>) {
        let inner = self.core.lock();
        (inner.device().features(), inner.device().config())
    }

    /// Activates the device with the driver's rings and negotiated features.
    pub(crate) fn connect(&self, queues: Vec<ForeignQueue>, features: u64) {
        let mut inner = self.core.lock();
        inner.attach(queues, features);
        inner.activate(features | MODERN);
    }

    /// Disconnects the driver. Returns true if no request is in flight; otherwise
    /// [`Events::device_changed`] is called when the last one completes.
    pub(crate) fn disconnect(&self) -> bool {
        let mut inner = self.core.lock();
        if inner.status != 0 && !inner.resetting {
            inner.reset();
            self.core.wake();
        }
        inner.status == 0
    }

    /// Whether the device has stopped after a protocol violation by the guest.
    pub(crate) fn is_broken(&self) -> bool {
        let inner = self.core.lock();
        !inner.resetting && inner.status & status::NEEDS_RESET != 0
    }

    /// Saves the device's own state.
    pub(crate) fn save(&self, number: u32) -> StateSection {
        let inner = self.core.lock();
        let kind = inner.device().kind();
        state::section(kind.section, number, kind.section_version, |out| inner.device().save(out))
    }

    /// Restores the device's state. `connected` holds the queues and features if a driver was
    /// connected.
    pub(crate) fn restore(
        &self,
        number: u32,
        state: &MachineState,
        connected: Option<(Vec<ForeignQueue>, u64)>,
    ) -> Result<(), StateError> {
        let mut inner = self.core.lock();
        inner.reset();
        let features = connected.map(|(queues, features)| {
            inner.attach(queues, features);
            features | MODERN
        });
        inner.restore_device(state, number, features)
    }
}

impl TransportState<'_> {
    fn attach(&mut self, queues: Vec<ForeignQueue>, features: u64) {
        for queue in queues {
            if let Some(replaced) = self.queues_mut().nth(queue.index) {
                replaced.use_foreign(queue.ring, queue.port);
            }
        }
        self.driver_features = features;
        self.status = status::FEATURES_OK | status::DRIVER_OK;
    }
}
