//! A driver for virtio-blk and virtio-scsi that behaves like Linux's: it suppresses notifications and
//! interrupts, and sleeps until one arrives. It reads and writes the eventfds that KVM would.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use drover_hv::memory::{self, GuestMemory};
use drover_hv::pci::{MsiMessage, PciFunction, Wiring};
use drover_hv::virtio::blk::{Blk, Description, Disk, Volume};
use drover_hv::virtio::scsi::Scsi;
use drover_hv::virtio::{VirtioDevice, VirtioPci};
use parking_lot::Mutex;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
};
use virtio_bindings::virtio_ring::{
    VIRTIO_RING_F_EVENT_IDX, VRING_AVAIL_F_NO_INTERRUPT, VRING_DESC_F_NEXT, VRING_DESC_F_WRITE,
    VRING_USED_F_NO_NOTIFY,
};
use vm_memory::{ByteValued, Bytes, GuestAddress, GuestMemoryBackend};
use vmm_sys_util::eventfd::EventFd;

const SIZE: u64 = 256;
/// The memory of each queue, and the offsets in it. The descriptors come first.
const QUEUE_BYTES: u64 = 16 << 20;
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const HEADERS: u64 = 0x3000;
/// The space of each slot for its header, and the offset in it of the response.
const HEADER_BYTES: u64 = 192;
const RESPONSE: u64 = 64;
const DATA: u64 = 2 << 20;
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(30);

/// The device that a driver expects, and the features that it accepts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Kind {
    pub(crate) is_scsi: bool,
    /// Signals are suppressed with the rings' flags instead of EVENT_IDX.
    pub(crate) uses_flags: bool,
}

#[derive(Default)]
struct Eventfds {
    interrupts: Mutex<Vec<EventFd>>,
    kicks: Mutex<Vec<EventFd>>,
}

impl Wiring for Eventfds {
    fn add_irqfd(&self, fd: &EventFd) -> io::Result<u32> {
        self.interrupts.lock().push(fd.try_clone()?);
        Ok(0)
    }
    fn remove_irqfd(&self, _: &EventFd, _: u32) -> io::Result<()> {
        Ok(())
    }
    fn stage_msi(&self, _: u32, _: MsiMessage) {}
    fn unstage_msi(&self, _: u32) {}
    fn commit_msi(&self) -> io::Result<()> {
        Ok(())
    }
    fn add_ioeventfd(&self, fd: &EventFd, _: u64) -> io::Result<()> {
        self.kicks.lock().push(fd.try_clone()?);
        Ok(())
    }
    fn remove_ioeventfd(&self, _: &EventFd, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn add_port_ioeventfd(&self, _: &EventFd, _: u64, _: u16) -> io::Result<()> {
        Ok(())
    }
    fn remove_port_ioeventfd(&self, _: &EventFd, _: u64, _: u16) -> io::Result<()> {
        Ok(())
    }
}

/// Creates a disk, and starts it through its registers (virtio 1.2, 4.1.4.3).
pub(crate) fn start(volume: Volume, count: u16, kind: Kind) -> (VirtioPci, Vec<Queue>) {
    let memory = memory::create(u64::from(count) * QUEUE_BYTES).unwrap();
    let disk = Disk::new(Arc::new(volume), count.into(), memory.clone()).unwrap();
    let (disk, features, first_queue): (Box<dyn VirtioDevice>, u32, u16) = if kind.is_scsi {
        (Box::new(Scsi::new(disk, Description::new("bench", <_>::default()))), 0, 2)
    } else {
        let features = 1 << VIRTIO_BLK_F_FLUSH | 1 << VIRTIO_BLK_F_MQ;
        (Box::new(Blk::with_disk(disk, "bench")), features, 0)
    };
    let eventfds = Arc::new(Eventfds::default());
    let device = VirtioPci::new(disk, 1, memory.clone(), eventfds.clone(), None).unwrap();
    let config = |at: usize| {
        let mut byte = [0];
        device.read_config(at, &mut byte);
        usize::from(byte[0])
    };
    let mut capabilities = std::iter::successors(Some(config(0x34)), |at| Some(config(at + 1)));
    let msix = capabilities.find(|at| config(*at) == 0x11).unwrap();
    device.write_config(4, &6u16.to_le_bytes());
    device.write_config(msix + 2, &0x8000u16.to_le_bytes());
    eventfds.kicks.lock().drain(..usize::from(first_queue));
    let features = features | u32::from(!kind.uses_flags) << VIRTIO_RING_F_EVENT_IDX;
    for (register, value) in [(12, features), (8, 1), (12, 1)] {
        device.write_window(register, &value.to_le_bytes());
    }
    device.write_window(0x14, &[11]);
    let queues = Vec::from_iter((0..count).map(|index| {
        let (base, vector) = (u64::from(index) * QUEUE_BYTES, 0x4000 + 16 * u64::from(index));
        device.write_window(0x16, &(first_queue + index).to_le_bytes());
        device.write_window(0x1a, &index.to_le_bytes());
        let rings = [(0x20, base), (0x28, base + AVAILABLE), (0x30, base + USED)];
        for (register, value) in rings.into_iter().chain([(vector, 0xfee0_0000), (vector + 8, 0)]) {
            device.write_window(register, &value.to_le_bytes());
        }
        device.write_window(0x1c, &1u16.to_le_bytes());
        let data = Vec::from_iter((DATA..QUEUE_BYTES).map(|at| (at % 251) as u8));
        memory.write_slice(&data, GuestAddress(base + DATA)).unwrap();
        let [kick, interrupt] =
            [&eventfds.kicks, &eventfds.interrupts].map(|all| all.lock().remove(0));
        Queue {
            memory: memory.clone(),
            kind,
            base,
            kick,
            interrupt,
            added: 0,
            announced: 0,
            seen: 0,
            signals: 0,
        }
    }));
    device.write_window(0x14, &[15]);
    (device, queues)
}

pub(crate) struct Queue {
    memory: GuestMemory,
    kind: Kind,
    base: u64,
    kick: EventFd,
    interrupt: EventFd,
    added: u16,
    /// The value of `added` at the last [`announce`](Self::announce).
    announced: u16,
    seen: u16,
    /// Notifications and interrupts so far, each of which can cost a real guest an exit.
    pub(crate) signals: u64,
}

impl Queue {
    /// Unlike `vm-memory`'s writes, a guest's do not mark the VMM's bitmap.
    fn write<T: ByteValued>(&self, offset: u64, value: T) {
        let pointer = self.memory.get_host_address(GuestAddress(self.base + offset)).unwrap();
        // SAFETY: all callers pass an aligned offset within the queue's memory.
        unsafe { pointer.cast::<T>().write_volatile(value) };
    }

    fn read(&self, offset: u64) -> u16 {
        self.memory.load(GuestAddress(self.base + offset), SeqCst).unwrap()
    }

    /// Writes the header of a virtio-scsi request with a CDB of 10 bytes.
    fn write_scsi_header(&self, header: u64, kind: u32, offset: u64, bytes: u64) {
        let mut fields = [0; 32];
        fields[0] = 1;
        fields[19] = match kind {
            VIRTIO_BLK_T_IN => 0x28,
            VIRTIO_BLK_T_OUT => 0x2a,
            _ => 0x35,
        };
        fields[21..25].copy_from_slice(&((offset / 512) as u32).to_be_bytes());
        fields[26..28].copy_from_slice(&((bytes / 512) as u16).to_be_bytes());
        self.write::<[u8; 32]>(header, fields);
    }

    /// The offset of the two bytes that are zero after a successful request.
    fn status(&self, slot: u64) -> u64 {
        HEADERS + HEADER_BYTES * slot + RESPONSE + if self.kind.is_scsi { 10 } else { 0 }
    }

    /// Submits a request of one of virtio-blk's kinds. Each one in flight needs its own `slot`.
    pub(crate) fn submit(&mut self, slot: u64, kind: u32, offset: u64, bytes: u64) {
        self.add(slot, kind, offset, bytes);
        self.announce();
    }

    /// Like [`submit`](Self::submit), without a notification.
    pub(crate) fn add(&mut self, slot: u64, kind: u32, offset: u64, bytes: u64) {
        let header = HEADERS + HEADER_BYTES * slot;
        self.write(self.status(slot), 0xff_u16);
        let access = if kind == VIRTIO_BLK_T_IN { VRING_DESC_F_WRITE } else { 0 };
        let data = (DATA + slot * bytes, bytes, access | VRING_DESC_F_NEXT);
        let response = |bytes, next| (header + RESPONSE, bytes, VRING_DESC_F_WRITE | next);
        let parts = if self.kind.is_scsi {
            self.write_scsi_header(header, kind, offset, bytes);
            let header = (header, 51, VRING_DESC_F_NEXT);
            match kind {
                VIRTIO_BLK_T_IN => {
                    [header, response(108, VRING_DESC_F_NEXT), (data.0, bytes, access)]
                }
                _ => [header, data, response(108, 0)],
            }
        } else {
            self.write(header, [kind.into(), offset / 512]);
            [(header, 16, VRING_DESC_F_NEXT), data, response(1, 0)]
        };
        for (index, (at, length, flags)) in
            (3 * slot..).zip(parts.into_iter().filter(|it| it.1 > 0))
        {
            self.write(
                16 * index,
                [self.base + at, length | u64::from(flags) << 32 | (index + 1) << 48],
            );
        }
        self.write(AVAILABLE + 4 + 2 * (u64::from(self.added) % SIZE), 3 * slot as u16);
        self.added = self.added.wrapping_add(1);
        self.write(AVAILABLE + 2, self.added);
    }

    /// Notifies the device of the added requests, if it has asked for that.
    pub(crate) fn announce(&mut self) {
        std::sync::atomic::fence(SeqCst);
        let new = self.added.wrapping_sub(std::mem::replace(&mut self.announced, self.added));
        let is_requested = match self.kind.uses_flags {
            true => u32::from(self.read(USED)) & VRING_USED_F_NO_NOTIFY == 0,
            false => self.added.wrapping_sub(self.read(USED + 4 + 8 * SIZE)).wrapping_sub(1) < new,
        };
        if is_requested {
            self.notify();
        }
    }

    /// Notifies the device in any case.
    pub(crate) fn notify(&mut self) {
        self.signals += 1;
        self.kick.write(1).unwrap();
    }

    /// The number of completions that have not been taken.
    pub(crate) fn completed(&self) -> u16 {
        self.read(USED + 2).wrapping_sub(self.seen)
    }

    /// Declines interrupts until the next [`wait`](Self::wait), and drops a pending one.
    pub(crate) fn suppress_interrupts(&mut self) {
        match self.kind.uses_flags {
            true => self.write(AVAILABLE, VRING_AVAIL_F_NO_INTERRUPT as u16),
            false => self.write(AVAILABLE + 4 + 2 * SIZE, self.seen.wrapping_sub(1)),
        }
        self.signals += self.interrupt.read().unwrap_or(0);
    }

    /// Sleeps until there are `count` completions. Returns false if an interrupt does not arrive in time.
    pub(crate) fn wait(&mut self, count: u16, timeout: Duration) -> bool {
        while self.completed() < count {
            match self.kind.uses_flags {
                true => self.write(AVAILABLE, 0_u16),
                false => self.write(AVAILABLE + 4 + 2 * SIZE, self.seen.wrapping_add(count - 1)),
            }
            std::sync::atomic::fence(SeqCst);
            if self.completed() < count {
                let mut poll = libc::pollfd {
                    fd: self.interrupt.as_raw_fd(),
                    events: libc::POLLIN,
                    revents: 0,
                };
                // SAFETY: one pollfd, borrowed mutably.
                if unsafe { libc::poll(&raw mut poll, 1, timeout.as_millis() as i32) } == 0 {
                    return false;
                }
                self.signals += self.interrupt.read().unwrap_or(0);
            }
        }
        true
    }

    /// Waits for a completion, and returns its slot.
    pub(crate) fn complete(&mut self) -> u64 {
        assert!(self.wait(1, INTERRUPT_TIMEOUT), "no interrupt");
        let slot = u64::from(self.read(USED + 4 + 8 * (u64::from(self.seen) % SIZE))) / 3;
        self.seen = self.seen.wrapping_add(1);
        assert_eq!(self.read(self.status(slot)), 0, "the request has failed");
        slot
    }
}
