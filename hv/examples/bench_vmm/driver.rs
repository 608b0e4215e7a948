//! A virtio-blk driver that behaves like Linux's: it uses EVENT_IDX, and sleeps until an interrupt.
//! It reads and writes the eventfds that KVM would.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use drover_hv::memory::{self, GuestMemory};
use drover_hv::pci::{MsiMessage, PciFunction, Wiring};
use drover_hv::virtio::VirtioPci;
use drover_hv::virtio::blk::{Blk, Volume};
use parking_lot::Mutex;
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_T_IN};
use virtio_bindings::virtio_ring::{
    VIRTIO_RING_F_EVENT_IDX, VRING_DESC_F_NEXT, VRING_DESC_F_WRITE,
};
use vm_memory::{ByteValued, Bytes, GuestAddress, GuestMemoryBackend};
use vmm_sys_util::eventfd::EventFd;

const SIZE: u64 = 256;
/// The memory of each queue, and the offsets in it. The descriptors come first.
const QUEUE_BYTES: u64 = 16 << 20;
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const HEADERS: u64 = 0x3000;
const DATA: u64 = 2 << 20;
const INTERRUPT_TIMEOUT_MS: i32 = 30_000;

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
pub(crate) fn start(volume: Volume, count: u16) -> (VirtioPci, Vec<Queue>) {
    let memory = memory::create(u64::from(count) * QUEUE_BYTES).unwrap();
    let blk = Box::new(Blk::new(Arc::new(volume), "bench", count.into(), memory.clone()).unwrap());
    let eventfds = Arc::new(Eventfds::default());
    let device = VirtioPci::new(blk, 1, memory.clone(), eventfds.clone(), None).unwrap();
    let config = |at: usize| {
        let mut byte = [0];
        device.read_config(at, &mut byte);
        usize::from(byte[0])
    };
    let mut capabilities = std::iter::successors(Some(config(0x34)), |at| Some(config(at + 1)));
    let msix = capabilities.find(|at| config(*at) == 0x11).unwrap();
    device.write_config(4, &6u16.to_le_bytes());
    device.write_config(msix + 2, &0x8000u16.to_le_bytes());
    let features: u32 =
        1 << VIRTIO_RING_F_EVENT_IDX | 1 << VIRTIO_BLK_F_FLUSH | 1 << VIRTIO_BLK_F_MQ;
    for (register, value) in [(12, features), (8, 1), (12, 1)] {
        device.write_window(register, &value.to_le_bytes());
    }
    device.write_window(0x14, &[11]);
    let queues = Vec::from_iter((0..count).map(|index| {
        let (base, vector) = (u64::from(index) * QUEUE_BYTES, 0x4000 + 16 * u64::from(index));
        [0x16, 0x1a]
            .into_iter()
            .for_each(|register| device.write_window(register, &index.to_le_bytes()));
        let rings = [(0x20, base), (0x28, base + AVAILABLE), (0x30, base + USED)];
        for (register, value) in rings.into_iter().chain([(vector, 0xfee0_0000), (vector + 8, 0)]) {
            device.write_window(register, &value.to_le_bytes());
        }
        device.write_window(0x1c, &1u16.to_le_bytes());
        let data = Vec::from_iter((DATA..QUEUE_BYTES).map(|at| (at % 251) as u8));
        memory.write_slice(&data, GuestAddress(base + DATA)).unwrap();
        let [kick, interrupt] =
            [&eventfds.kicks, &eventfds.interrupts].map(|all| all.lock().remove(0));
        Queue { memory: memory.clone(), base, kick, interrupt, added: 0, seen: 0, signals: 0 }
    }));
    device.write_window(0x14, &[15]);
    (device, queues)
}

pub(crate) struct Queue {
    memory: GuestMemory,
    base: u64,
    kick: EventFd,
    interrupt: EventFd,
    added: u16,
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

    /// Submits a request. Each one in flight needs its own `slot`.
    pub(crate) fn submit(&mut self, slot: u64, kind: u32, offset: u64, bytes: u64) {
        let header = HEADERS + 64 * slot;
        self.write(header, [kind.into(), offset / 512, 0xff]);
        let access = if kind == VIRTIO_BLK_T_IN { VRING_DESC_F_WRITE } else { 0 };
        let data = (DATA + slot * bytes, bytes, access | VRING_DESC_F_NEXT);
        let parts = [(header, 16, VRING_DESC_F_NEXT), data, (header + 16, 1, VRING_DESC_F_WRITE)];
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
        std::sync::atomic::fence(SeqCst);
        if self.read(USED + 4 + 8 * SIZE).wrapping_add(1) == self.added {
            self.signals += 1;
            self.kick.write(1).unwrap();
        }
    }

    /// Waits for a completion, and returns its slot.
    pub(crate) fn complete(&mut self) -> u64 {
        while self.read(USED + 2) == self.seen {
            self.write(AVAILABLE + 4 + 2 * SIZE, self.seen);
            std::sync::atomic::fence(SeqCst);
            if self.read(USED + 2) == self.seen {
                let mut poll = libc::pollfd {
                    fd: self.interrupt.as_raw_fd(),
                    events: libc::POLLIN,
                    revents: 0,
                };
                // SAFETY: one pollfd, borrowed mutably.
                let ready = unsafe { libc::poll(&raw mut poll, 1, INTERRUPT_TIMEOUT_MS) };
                assert_ne!(ready, 0, "no interrupt");
                self.signals += self.interrupt.read().unwrap_or(0);
            }
        }
        let slot = u64::from(self.read(USED + 4 + 8 * (u64::from(self.seen) % SIZE))) / 3;
        self.seen = self.seen.wrapping_add(1);
        assert_eq!(self.read(HEADERS + 64 * slot + 16), 0, "the request has failed");
        slot
    }
}
