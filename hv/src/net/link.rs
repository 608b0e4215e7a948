//! A card's connection to the host: sending under the lease, counting, and announcements.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use drover_types::MacAddress;
use drover_vmm_api::announce;
use drover_vmm_api::lease::Lease;

use super::frame::{ETHERNET_BYTES, FRAME_BYTES_MAX, HEADER_BYTES};
use super::tap::{Backend, Offloads, iovec};
use super::{NetCounters, udp_segmentation};
use crate::log_limit::limited;

/// Maximum number of stale frames that are dropped at once.
const DISCARD_FRAMES_MAX: usize = 4096;

/// The host's side of one interface.
pub struct HostLink {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) counters: Arc<NetCounters>,
    /// Checked again for each frame, because the process may be stopped between two frames.
    pub(crate) lease: Lease,
    /// The length of the header before each frame.
    pub(crate) header_bytes: usize,
    pub(crate) has_udp_segmentation: bool,
    /// The previous VMM process still serves the guest through this tap.
    pub(crate) is_inherited: bool,
    /// Reading the tap has failed. It is not read again.
    pub(crate) has_failed: bool,
    addresses: Vec<IpAddr>,
    /// When the announcements began, and their next round.
    announcement: Option<(Instant, usize)>,
    /// The network already sends the guest's frames to this tap, though the guest does not run here
    /// yet: they must not be dropped.
    traffic_redirected: bool,
}

impl std::fmt::Debug for HostLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostLink").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl HostLink {
    /// A link whose frames go through `backend`. `addresses` are announced after a migration.
    pub fn new(backend: Arc<dyn Backend>, addresses: Vec<IpAddr>) -> Self {
        Self {
            backend,
            counters: Arc::default(),
            lease: Lease::default(),
            header_bytes: HEADER_BYTES,
            has_udp_segmentation: true,
            is_inherited: false,
            has_failed: false,
            addresses,
            announcement: None,
            traffic_redirected: false,
        }
    }

    /// Sets the offloads that the card accepts in received frames.
    pub(crate) fn configure(&self, offloads: Offloads) {
        let offloads = Offloads { uso: offloads.uso && self.has_udp_segmentation, ..offloads };
        if let Err(error) = self.backend.configure(offloads, self.header_bytes) {
            limited!(warn, %error, ?offloads, "the tap device rejected the offload settings");
        }
    }

    /// Sends a frame with its header, and counts it. It is lost, as on any network, if the kernel
    /// refuses the header, the tap's queue is full, or the link is down.
    ///
    /// # Safety
    /// The buffers must be readable memory that lives during the call. The guest may change them
    /// meanwhile, as any process may with memory that it shares.
    pub(crate) unsafe fn send(&self, buffers: &[libc::iovec]) {
        let length: usize = buffers.iter().map(|buffer| buffer.iov_len).sum();
        let frame = length.saturating_sub(self.header_bytes);
        let is_sendable =
            (ETHERNET_BYTES..=FRAME_BYTES_MAX).contains(&frame) && !self.lease.is_expired();
        // SAFETY: the caller guarantees that the buffers are valid.
        if is_sendable && unsafe { self.write(buffers, length) } {
            self.counters.count_sent(frame as u64);
        } else {
            self.counters.count_dropped();
        }
    }

    /// # Safety
    /// As for [`send`](Self::send).
    unsafe fn write(&self, buffers: &[libc::iovec], length: usize) -> bool {
        // SAFETY: the caller guarantees that the buffers are valid.
        let start = |bytes| unsafe { copy_start(buffers, bytes) };
        if self.has_udp_segmentation || !udp_segmentation::is_requested(&start(HEADER_BYTES)) {
            // SAFETY: as above.
            return unsafe { self.backend.write(buffers) }.is_ok();
        }
        let datagrams = udp_segmentation::split(&start(length), self.header_bytes);
        // The frame counts as sent if any part of it is.
        let sent = datagrams.iter().flatten().filter(|it| self.backend.write_bytes(it).is_ok());
        sent.count() > 0
    }

    /// Stops reading the tap after an error.
    pub(crate) fn stop_reading(&mut self, error: &io::Error, mac: MacAddress) {
        limited!(error, %error, %mac, "reading the tap failed: the guest receives no more frames");
        self.has_failed = true;
    }

    /// Drops the frames that wait in the tap.
    pub(crate) fn drop_stale_frames(&self) {
        // A tap truncates longer frames.
        let mut buffer = [0; 64];
        for _ in 0..DISCARD_FRAMES_MAX {
            if self.backend.read_bytes(&mut buffer).is_err() {
                return;
            }
        }
    }

    /// Prepares the tap for a restored guest, unless the previous VMM process still uses it.
    pub(crate) fn restore(&self, offloads: Offloads) {
        if !self.is_inherited {
            self.configure(offloads);
            if !self.traffic_redirected {
                self.drop_stale_frames();
            }
        }
    }

    /// Announces the guest once, and keeps the frames that arrive from now on.
    pub(crate) fn redirect_traffic(&mut self, mac: MacAddress) {
        self.drop_stale_frames();
        self.traffic_redirected = true;
        self.send_announcement(mac);
    }

    /// Schedules the rounds of announcements. The card's worker sends the first at once, so that
    /// the caller need not wait for the tap.
    pub(crate) fn start_announcing(&mut self, now: Instant) {
        self.traffic_redirected = false;
        self.announcement = Some((now, 0));
    }

    pub(crate) fn stop_announcing(&mut self) {
        self.announcement = None;
    }

    /// When the next round of announcements is due.
    pub(crate) fn announcement_due(&self) -> Option<Instant> {
        let (start, round) = self.announcement?;
        Some(start + *announce::SCHEDULE.get(round)?)
    }

    /// Sends a round of announcements if one is due, and returns whether it was.
    pub(crate) fn announce_if_due(&mut self, mac: MacAddress, now: Instant) -> bool {
        let is_due = self.announcement_due().is_some_and(|due| due <= now);
        if is_due {
            self.announcement = self.announcement.map(|(start, round)| (start, round + 1));
            self.send_announcement(mac);
        }
        is_due
    }

    fn send_announcement(&self, mac: MacAddress) {
        let header = &[0; HEADER_BYTES][..self.header_bytes];
        for frame in announce::frames(mac, &self.addresses) {
            if self.lease.is_expired() {
                return;
            }
            // SAFETY: both buffers live during the call.
            if let Err(error) = unsafe { self.backend.write(&[iovec(header), iovec(&frame)]) } {
                tracing::warn!(%error, %mac, "cannot announce the guest's addresses");
            }
        }
    }
}

/// Copies at most `length` bytes from the start of the buffers.
///
/// # Safety
/// The buffers must be readable memory that lives during the call.
unsafe fn copy_start(buffers: &[libc::iovec], length: usize) -> Vec<u8> {
    let (mut bytes, mut copied) = (vec![0; length], 0);
    for buffer in buffers {
        // SAFETY: the caller guarantees that the buffer is valid, and it is only read.
        let slice =
            unsafe { vm_memory::VolatileSlice::new(buffer.iov_base.cast(), buffer.iov_len) };
        copied += slice.copy_to(&mut bytes[copied..]);
    }
    bytes.truncate(copied);
    bytes
}
