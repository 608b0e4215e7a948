//! The host's end of a port: a bounded buffer of bytes in each direction.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use vmm_sys_util::eventfd::EventFd;

/// Backpressure threshold: the guest's queue is not read while this many bytes are unread. The last
/// buffer may exceed it.
pub(super) const UNREAD_BYTES_MAX: usize = 64 << 10;

/// No program in the guest has the port open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortClosed;

/// A port, shared by the device and the [`Connection`] that uses it.
#[derive(Debug)]
pub struct Port {
    state: Mutex<PortState>,
    /// Readable when the device has bytes to transfer.
    wake: EventFd,
    /// Notified when the guest has sent something or closed the port.
    changed: Notify,
}

#[derive(Debug, Default)]
struct PortState {
    /// A program in the guest has it open.
    open: bool,
    /// There is a [`Connection`].
    connected: bool,
    to_guest: VecDeque<u8>,
    from_guest: Vec<u8>,
}

impl Port {
    /// A port that no program in the guest has opened.
    ///
    /// # Errors
    /// When the system has no eventfds left.
    pub fn new() -> io::Result<Arc<Self>> {
        let wake = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
        Ok(Arc::new(Self { state: Mutex::default(), wake, changed: Notify::new() }))
    }

    fn state(&self) -> MutexGuard<'_, PortState> {
        self.state.lock()
    }

    fn wake_device(&self) {
        // Fails only when the counter is full, and then the device wakes anyway.
        let _ = self.wake.write(1);
    }

    /// Connects to the guest program that has the port open. The caller must ensure that only one
    /// connection exists, because a second would consume the first one's data.
    ///
    /// # Errors
    /// Fails if no program has the port open.
    pub fn connect(&self) -> Result<Connection<'_>, PortClosed> {
        let mut state = self.state();
        if !state.open {
            return Err(PortClosed);
        }
        state.connected = true;
        state.from_guest.clear();
        Ok(Connection { port: self })
    }

    pub(super) fn fd(&self) -> RawFd {
        self.wake.as_raw_fd()
    }

    /// Drains the eventfd.
    pub(super) fn clear_wake(&self) {
        let _ = self.wake.read();
    }

    pub(super) fn is_open(&self) -> bool {
        self.state().open
    }

    /// Called when the guest has opened or closed the port. Bytes that it sent before can still be
    /// read.
    pub(super) fn set_open(&self, open: bool) {
        let mut state = self.state();
        state.open = open;
        if !open {
            state.to_guest.clear();
        }
        self.changed.notify_one();
    }

    /// How many bytes wait for the guest.
    pub(super) fn unsent(&self) -> usize {
        self.state().to_guest.len()
    }

    /// Removes and returns the first bytes that wait for the guest, at most this many.
    pub(super) fn take(&self, bytes_max: usize) -> Vec<u8> {
        let mut state = self.state();
        let count = bytes_max.min(state.to_guest.len());
        state.to_guest.drain(..count).collect()
    }

    /// Whether the guest's next bytes can be taken now. Without a connection they are dropped, and
    /// the result is always true.
    pub(super) fn has_room(&self) -> bool {
        let state = self.state();
        !state.connected || state.from_guest.len() < UNREAD_BYTES_MAX
    }

    /// Whether there is a connection.
    pub(super) fn is_connected(&self) -> bool {
        self.state().connected
    }

    /// Stores bytes from the guest for the connection, if there is one.
    pub(super) fn push(&self, bytes: &[u8]) {
        let mut state = self.state();
        if state.connected {
            state.from_guest.extend_from_slice(bytes);
            self.changed.notify_one();
        }
    }
}

/// A connection to the program in the guest that has the port open. Bytes that are left in either
/// direction when it is dropped are lost.
#[derive(Debug)]
pub struct Connection<'a> {
    port: &'a Port,
}

impl Connection<'_> {
    /// Sends bytes to the guest. This does not wait until the guest has read earlier ones: the
    /// caller bounds what it sends.
    pub fn send(&self, bytes: &[u8]) {
        self.port.state().to_guest.extend(bytes);
        self.port.wake_device();
    }

    /// Waits for bytes from the guest and returns all that have arrived.
    ///
    /// # Errors
    /// When the guest has closed the port and all its bytes were read.
    pub async fn receive(&self) -> Result<Vec<u8>, PortClosed> {
        loop {
            let (received, open) = {
                let mut state = self.port.state();
                (std::mem::take(&mut state.from_guest), state.open)
            };
            if !received.is_empty() {
                // The device may have stopped taking buffers because the port was full.
                self.port.wake_device();
                return Ok(received);
            }
            if !open {
                return Err(PortClosed);
            }
            // A change since the state was read has left a permit: no wake-up is missed.
            self.port.changed.notified().await;
        }
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        let mut state = self.port.state();
        state.connected = false;
        state.from_guest = Vec::new();
        state.to_guest.clear();
        drop(state);
        self.port.wake_device();
    }
}
