//! Adapts rings of other protocols (Xen's) so that a virtio device can serve them like virtqueues.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use vmm_sys_util::eventfd::EventFd;

use super::core::{TransportState, status};
use super::interrupt::Events;
use super::{DeviceHandle, Interrupt, Segment, VirtioDevice};
use crate::memory::GuestMemory;
use crate::state::{self, MachineState, StateError, StateSection};

/// A ring that presents its requests as virtio descriptor chains and translates the results into
/// its own responses. An error describes the guest's protocol violation and stops the device.
pub(crate) trait ForeignRing: Send + Debug {
    /// Takes the next request: a number for it until it is completed, and its buffers into
    /// `segments`.
    fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, &'static str>;

    /// Puts the last `count` requests back that were taken and not completed.
    fn rewind(&mut self, count: u16);

    /// Answers a request, into whose buffers `len` bytes were written. The guest sees it after the
    /// next [`publish`](Self::publish).
    fn complete(&mut self, memory: &GuestMemory, head: u16, len: u32) -> Result<(), &'static str>;

    /// Publishes the responses. Returns whether the guest requested a notification.
    fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str>;

    /// Asks the guest to notify of the next request. Returns true when there are some already.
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
    /// Makes a device that a guest reaches by foreign rings, once it is [connected](Self::connect).
    pub(crate) fn with_events(
        device: Box<dyn VirtioDevice>,
        number: u32,
        memory: GuestMemory,
        events: Arc<dyn Events>,
    ) -> io::Result<Self> {
        Self::new(device, number, memory, Interrupt::by_events(events))
    }

    /// Signalled when the guest has put something into one of the queues.
    pub(crate) fn kicks(&self) -> &[EventFd] {
        &self.core.kicks
    }

    /// The eventfd that notifies all queues, for a guest that shares one event channel between
    /// them.
    pub(crate) fn kick_all(&self) -> &EventFd {
        &self.core.kick_all
    }

    /// The features that the device offers, and its configuration as virtio has it.
    pub(crate) fn describe(&self) -> (u64, Vec<u8>) {
        let inner = self.core.lock();
        (inner.device.features(), inner.device.config())
    }

    /// The guest's driver is ready, and uses these features.
    pub(crate) fn connect(&self, queues: Vec<ForeignQueue>, features: u64) {
        let mut inner = self.core.lock();
        inner.attach(queues, features);
        inner.device.activate(features);
        inner.check_all_queues = true;
        drop(inner);
        self.core.wake();
    }

    /// The guest's driver is gone. Returns whether no request of it is in flight any more;
    /// otherwise [`Events::device_changed`] is called when that is so.
    pub(crate) fn disconnect(&self) -> bool {
        let mut inner = self.core.lock();
        if inner.status != 0 && !inner.resetting {
            inner.reset(&self.core);
            self.core.wake();
        }
        inner.status == 0
    }

    /// Whether the guest has broken a protocol, and the device has stopped.
    pub(crate) fn is_broken(&self) -> bool {
        let inner = self.core.lock();
        !inner.resetting && inner.status & status::NEEDS_RESET != 0
    }

    /// Saves the device's own state.
    pub(crate) fn save(&self, number: u32) -> StateSection {
        let inner = self.core.lock();
        let kind = inner.device.kind();
        state::section(kind.section, number, kind.section_version, |out| inner.device.save(out))
    }

    /// Restores it. `connected` are the queues and features of a driver that was ready.
    pub(crate) fn restore(
        &self,
        number: u32,
        state: &MachineState,
        connected: Option<(Vec<ForeignQueue>, u64)>,
    ) -> Result<(), StateError> {
        let mut inner = self.core.lock();
        inner.reset(&self.core);
        let features = connected.map(|(queues, features)| {
            inner.attach(queues, features);
            features
        });
        let kind = inner.device.kind();
        let section = state::find(state, kind.section, number)?;
        let mut fields = state::fields(section, kind.section_version)?;
        inner.device.restore(section.version, &mut fields, features)?;
        inner.restored = true;
        fields.finish(kind.name)
    }
}

impl TransportState {
    fn attach(&mut self, queues: Vec<ForeignQueue>, features: u64) {
        for queue in queues {
            self.queues[queue.index].use_foreign(queue.ring, queue.port);
        }
        self.driver_features = features;
        self.status = status::FEATURES_OK | status::DRIVER_OK;
    }
}
