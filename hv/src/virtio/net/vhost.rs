//! vhost-net: kernel threads move frames between the guest's queues and the tap, without system
//! calls. The structures and requests are those of `linux/vhost_types.h` and `linux/vhost.h`.
//!
//! The `vhost` crate does not fit: it opens the device itself and ties it to one guest memory, while
//! a jailed VMM cannot open it, and replaces the memory at each reboot.
//!
//! During a migration the kernel logs the receive buffers that it writes. The VMM takes its queues
//! back for the last rounds, which keeps stopping vhost-net out of the downtime.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_net::VIRTIO_NET_F_MRG_RXBUF;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::bitmap::{WORD_BITS, set_bits};
use crate::log_limit::limited;
use crate::memory::{GuestMemory, PAGE_BYTES, mark_written};
use crate::net::{NetCounters, Tap, TapStatistics};
use crate::virtio::{GuestQueue, Turn};

const SET_FEATURES: libc::Ioctl = 0x4008_af00;
const SET_OWNER: libc::Ioctl = 0xaf01;
const SET_MEM_TABLE: libc::Ioctl = 0x4008_af03;
const SET_LOG_BASE: libc::Ioctl = 0x4008_af04;
const SET_VRING_NUM: libc::Ioctl = 0x4008_af10;
const SET_VRING_ADDR: libc::Ioctl = 0x4028_af11;
const SET_VRING_BASE: libc::Ioctl = 0x4008_af12;
const GET_VRING_BASE: libc::Ioctl = 0xc008_af12;
const SET_VRING_KICK: libc::Ioctl = 0x4008_af20;
const SET_VRING_CALL: libc::Ioctl = 0x4008_af21;
const NET_SET_BACKEND: libc::Ioctl = 0x4008_af30;
const NO_FILE: RawFd = -1;

/// The features that vhost-net implements. Offloads concern only the tap.
const FEATURES: u64 = 1 << VIRTIO_F_VERSION_1
    | 1 << VIRTIO_RING_F_EVENT_IDX
    | 1 << VIRTIO_RING_F_INDIRECT_DESC
    | 1 << VIRTIO_NET_F_MRG_RXBUF;
/// `VHOST_F_LOG_ALL`.
const LOG_ALL: u64 = 1 << 26;
/// The delay before each start. It keeps the setup out of a migration's downtime, and limits how
/// often a guest can trigger it.
const START_DELAY: Duration = Duration::from_millis(200);

/// An open `/dev/vhost-net`, which serves one receive and one transmit queue. Clones share it.
#[derive(Debug, Clone)]
pub struct VhostQueuePair(Arc<File>);

/// The vhost-net instances of one network device.
#[derive(Debug)]
pub struct Vhost {
    pairs: Vec<(VhostQueuePair, Tap)>,
    statistics: TapStatistics,
    phase: Phase,
    /// The kernel serves this many of the device's queues, from the first.
    started: usize,
    /// During a migration, one bit for each page of the guest's address space. The kernel sets them.
    log: Option<Box<[AtomicU64]>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Stopped,
    DelayedUntil(Instant),
    Due,
    Running,
    /// The VMM serves the queues until the guest reboots.
    Failed,
}

impl Vhost {
    /// Combines the instances with the tap queue that each one serves.
    pub fn new(pairs: Vec<(VhostQueuePair, Tap)>, statistics: TapStatistics) -> Self {
        Self { pairs, statistics, phase: Phase::Stopped, started: 0, log: None }
    }

    /// The queues that the kernel serves, one bit each.
    pub(super) fn queues(&self) -> u64 {
        (1 << self.started) - 1
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        if let Phase::DelayedUntil(due) = self.phase { Some(due) } else { None }
    }

    pub(super) fn handle_timer(&mut self, now: Instant) {
        if self.deadline().is_some_and(|due| due <= now) {
            self.phase = Phase::Due;
        }
    }

    /// Delegates the first `pairs` queue pairs, [`START_DELAY`] after the first call.
    pub(super) fn start(
        &mut self,
        turn: &mut Turn<'_>,
        pairs: usize,
        features: u64,
        counters: &NetCounters,
    ) {
        if self.phase == Phase::Stopped {
            self.phase = Phase::DelayedUntil(turn.now + START_DELAY);
        }
        if self.phase != Phase::Due || !turn.queues[..2 * pairs].iter().all(GuestQueue::ready) {
            return;
        }
        self.phase = Phase::Running;
        let started = counters
            .follow(&self.statistics)
            .and_then(|()| (0..pairs).try_for_each(|pair| self.start_pair(turn, pair, features)));
        if let Err(error) = started {
            limited!(warn, %error, "cannot start vhost-net: the VMM transfers frames itself");
            self.stop(turn, counters);
            self.phase = Phase::Failed;
        }
    }

    fn start_pair(&mut self, turn: &Turn<'_>, pair: usize, features: u64) -> io::Result<()> {
        let (device, tap) = &self.pairs[pair];
        device.set_up(turn.memory)?;
        device.set_features(features, self.log.as_deref())?;
        for ring in 0..2 {
            let (queue, kick) = (&turn.queues[2 * pair + ring], &turn.kicks[2 * pair + ring]);
            let call = turn.interrupt.msix().and_then(|msix| msix.lend(queue.vector));
            device.place_ring(ring, queue, turn.memory)?;
            device.set(SET_VRING_CALL, ring, call.map_or(NO_FILE, AsRawFd::as_raw_fd))?;
            self.started += 1;
            if pair > 0 && ring == 0 {
                tap.set_attached(true)?;
            }
            device.set(SET_VRING_KICK, ring, kick.as_raw_fd())?;
            device.set(NET_SET_BACKEND, ring, tap.as_fd().as_raw_fd())?;
            // The driver may have added buffers while its notifications were suppressed.
            kick.write(1)?;
        }
        Ok(())
    }

    /// See [`log_kernel_writes`](crate::virtio::VirtioDevice::log_kernel_writes). After an error
    /// the caller must stop the queues.
    pub(super) fn log_writes(
        &mut self,
        memory: &GuestMemory,
        features: u64,
        is_on: bool,
    ) -> io::Result<()> {
        if is_on == self.log.is_some() {
            if self.started > 0 {
                self.collect_log(memory);
            }
            return Ok(());
        }
        if is_on {
            let words = 0..=memory.last_addr().0 / PAGE_BYTES / WORD_BITS;
            self.log = Some(words.map(|_| AtomicU64::new(0)).collect());
        }
        for (device, _) in &self.pairs[..self.started.div_ceil(2)] {
            device.set_features(features, self.log.as_deref().filter(|_| is_on))?;
        }
        // Only now has the kernel stopped writing to it.
        self.log.take_if(|_| !is_on);
        Ok(())
    }

    fn collect_log(&self, memory: &GuestMemory) {
        let words = (0..).zip(self.log.iter().flatten());
        for (index, word) in words.filter(|(_, word)| word.load(Ordering::SeqCst) != 0) {
            for page in set_bits(index, word.swap(0, Ordering::SeqCst)) {
                mark_written(memory, GuestAddress(page * PAGE_BYTES), 1);
            }
        }
    }

    /// Takes the queues back, at the positions that the kernel has reached.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>, counters: &NetCounters) {
        if self.phase != Phase::Running {
            return;
        }
        for index in (0..std::mem::take(&mut self.started)).rev() {
            let ((device, tap), ring) = (&self.pairs[index / 2], index % 2);
            if index > 0 && ring == 0 {
                // Before the ring stops, so that no frames pile up. Fails if the tap was deleted.
                let _ = tap.set_attached(false);
            }
            if let Err(error) = device.stop_ring(ring, &mut turn.queues[index], turn.memory) {
                limited!(error, %error, queue = index, "cannot stop a vhost-net queue");
            }
        }
        self.collect_log(turn.memory);
        turn.interrupt.msix().iter().for_each(|msix| msix.end_lending());
        counters.stop_following();
        self.phase = Phase::Stopped;
    }
}

impl VhostQueuePair {
    /// Opens a new instance.
    pub fn open() -> io::Result<Self> {
        Ok(Self(Arc::new(OpenOptions::new().read(true).write(true).open("/dev/vhost-net")?)))
    }

    fn set_up(&self, memory: &GuestMemory) -> io::Result<()> {
        // The first call starts the kernel's thread, which so inherits the jail and the cgroup.
        match self.ioctl(SET_OWNER, &mut [0]) {
            Err(error) if error.raw_os_error() != Some(libc::EBUSY) => return Err(error),
            _ => {}
        }
        // `struct vhost_memory`.
        let mut table = vec![memory.num_regions() as u64];
        for region in memory.iter() {
            table.extend([region.start_addr().0, region.len(), region.as_ptr() as u64, 0]);
        }
        self.ioctl(SET_MEM_TABLE, &mut table)
    }

    /// The kernel applies the features under each ring's lock, so no write is in progress then.
    fn set_features(&self, features: u64, log: Option<&[AtomicU64]>) -> io::Result<()> {
        if let Some(log) = log {
            self.ioctl(SET_LOG_BASE, &mut [log.as_ptr() as u64])?;
        }
        self.ioctl(SET_FEATURES, &mut [features & FEATURES | log.map_or(0, |_| LOG_ALL)])
    }

    fn place_ring(&self, ring: usize, queue: &GuestQueue, memory: &GuestMemory) -> io::Result<()> {
        let state = queue.state();
        let size = usize::from(state.size);
        // The kernel uses these addresses unchecked, so each area must lie within one region.
        let host = |start, bytes| -> io::Result<u64> {
            let slice = memory.get_slice(GuestAddress(start), bytes).map_err(io::Error::other)?;
            Ok(slice.ptr_guard().as_ptr() as u64)
        };
        // `struct vhost_vring_addr`, without flags or a log.
        let mut addresses = [
            ring as u64,
            host(state.desc_table, 16 * size)?,
            host(state.used_ring, 6 + 8 * size)?,
            host(state.avail_ring, 6 + 2 * size)?,
            0,
        ];
        self.set(SET_VRING_NUM, ring, state.size.into())?;
        self.set(SET_VRING_BASE, ring, state.next_avail.into())?;
        self.ioctl(SET_VRING_ADDR, &mut addresses)
    }

    fn stop_ring(
        &self,
        ring: usize,
        queue: &mut GuestQueue,
        memory: &GuestMemory,
    ) -> io::Result<()> {
        // Returns when the kernel's thread has left the ring.
        self.set(NET_SET_BACKEND, ring, NO_FILE)?;
        self.set(SET_VRING_KICK, ring, NO_FILE)?;
        let mut state = [ring as u64];
        self.ioctl(GET_VRING_BASE, &mut state)?;
        let registers = queue.registers();
        registers.set_next_avail((state[0] >> 32) as u16);
        // The kernel's log covers only the buffers.
        let used_bytes = 6 + 8 * usize::from(registers.size());
        mark_written(memory, GuestAddress(registers.used_ring()), used_bytes);
        let used = memory.read_obj(GuestAddress(registers.used_ring() + 2));
        registers.set_next_used(used.map_err(io::Error::other)?);
        Ok(())
    }

    /// A request with a ring's index and one value: `vhost_vring_state` or `vhost_vring_file`.
    fn set(&self, request: libc::Ioctl, ring: usize, value: i32) -> io::Result<()> {
        self.ioctl(request, &mut [ring as u64 | u64::from(value.cast_unsigned()) << 32])
    }

    fn ioctl(&self, request: libc::Ioctl, argument: &mut [u64]) -> io::Result<()> {
        // SAFETY: the callers pass the structure of each request. The guest memory and the log that
        // they name stay mapped while the kernel uses them: a device reclaims its queues before it ends.
        match unsafe { libc::ioctl(self.0.as_raw_fd(), request, argument.as_mut_ptr()) } {
            0.. => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
