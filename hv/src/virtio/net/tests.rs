//! Tests of the device with a socket pair in place of a tap.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use drover_vmm_api::lease::Lease;
use proptest::prelude::*;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use virtio_bindings::virtio_net::{
    VIRTIO_NET_F_CTRL_VQ, VIRTIO_NET_F_GUEST_ANNOUNCE, VIRTIO_NET_F_GUEST_CSUM,
    VIRTIO_NET_F_GUEST_USO4, VIRTIO_NET_F_GUEST_USO6, VIRTIO_NET_F_HOST_USO,
    VIRTIO_NET_F_MRG_RXBUF, VIRTIO_NET_F_STATUS,
};
use vm_memory::bitmap::Bitmap;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::*;
use crate::memory::{GuestMemory, PAGE_BYTES};
use crate::net::frame::HEADER_BYTES;
use crate::net::tap::Offloads;
use crate::net::tests::{MAC, SocketLink, SocketTap, udp_request};
use crate::net::{HostLink, NetCounters};
use crate::pci::PciFunction;
use crate::platform::ThreadedDevice;
use crate::test_lease;
use crate::virtio::tests::{
    BUFFERS, EVENT_IDX, MEMORY_BYTES, NEXT, TestDriver, VERSION_1, WRITE, wait_until,
};
use crate::virtio::{VirtioDevice, fuzz};

const MERGE: u64 = 1 << VIRTIO_NET_F_MRG_RXBUF;
const ANNOUNCE: u64 =
    1 << VIRTIO_NET_F_CTRL_VQ | 1 << VIRTIO_NET_F_GUEST_ANNOUNCE | 1 << VIRTIO_NET_F_STATUS;
const RX: usize = 0;
const TX: usize = 1;
const CTRL: usize = 2;

/// A device whose frames go through this socket.
pub(crate) fn socket_net(socket: UnixDatagram) -> Net {
    let link = HostLink::new(SocketTap::new(socket), Vec::new());
    Net::new(link, "52:54:00:00:00:01".parse().unwrap())
}

struct Bench {
    driver: TestDriver,
    network: SocketLink,
    counters: Arc<NetCounters>,
}

fn bench(features: u64) -> Bench {
    let mut bench = unstarted(crate::memory::create(MEMORY_BYTES).unwrap());
    assert_eq!(bench.driver.start(VERSION_1 | features), 15);
    bench
}

fn unstarted(memory: GuestMemory) -> Bench {
    unstarted_with(memory, Lease::default())
}

fn unstarted_with(memory: GuestMemory, lease: Lease) -> Bench {
    let (mut link, network) = SocketLink::pair();
    link.lease = lease;
    let counters = Arc::clone(&link.counters);
    let driver = TestDriver::with_memory(Box::new(Net::new(link, MAC)), memory);
    Bench { driver, network, counters }
}

/// A guest keeps its hardware on such a host, so the VMM has to see the frames that it sends.
#[test]
fn udp_segmentation_is_offered_and_served_on_a_tap_that_lacks_it() {
    const RECEIVE_USO: u64 =
        1 << VIRTIO_NET_F_GUEST_CSUM | 1 << VIRTIO_NET_F_GUEST_USO4 | 1 << VIRTIO_NET_F_GUEST_USO6;
    for (is_supported, frames) in [(true, 1), (false, 3)] {
        let (mut link, network) = SocketLink::pair();
        link.has_udp_segmentation = is_supported;
        let mut driver = TestDriver::new(Box::new(Net::new(link, MAC).with_queue_pairs(1)));
        let mut needs_vmm = |features| {
            assert_eq!(driver.start(VERSION_1 | features), 15);
            driver.device.with(|net: &mut Net, _| net.segments_udp()).unwrap()
        };
        assert!(!needs_vmm(RECEIVE_USO));
        assert_eq!(needs_vmm(RECEIVE_USO | 1 << VIRTIO_NET_F_HOST_USO), !is_supported);
        let expected = Offloads { checksum: true, uso: is_supported, ..Offloads::default() };
        assert_eq!(*network.tap.offloads.lock(), Some(expected));

        let request = udp_request(true, 3000, 1000).1;
        driver.memory.write_slice(&request, GuestAddress(BUFFERS)).unwrap();
        driver.descriptor(TX, 0, (BUFFERS, request.len() as u32, 0, 0));
        driver.offer(TX, 0);
        driver.kick(TX);
        driver.wait_used(TX);
        assert_eq!(std::iter::from_fn(|| network.take()).count(), frames);
    }
}

#[test]
fn the_last_queue_controls_a_multi_queue_device_and_every_pair_transmits() {
    const MULTI_QUEUE: u64 = 1 << 22;
    let (link, network) = SocketLink::pair();
    let net = Net::new(link, MAC).with_queue_pairs(2);
    let memory = crate::memory::create(MEMORY_BYTES).unwrap();
    let mut driver = TestDriver::with_memory(Box::new(net), memory.clone());
    assert_eq!(driver.start(VERSION_1 | ANNOUNCE | MULTI_QUEUE), 15);
    let mut submit = |queue, bytes: &[u8]| {
        memory.write_slice(bytes, GuestAddress(BUFFERS + 1)).unwrap();
        driver.descriptor(queue, 0, (BUFFERS + 1, bytes.len() as u32, NEXT, 1));
        driver.descriptor(queue, 1, (BUFFERS, 1, WRITE, 0));
        driver.offer(queue, 0);
        driver.kick(queue);
        driver.wait_used(queue);
        memory.read_obj::<u8>(GuestAddress(BUFFERS)).unwrap()
    };
    assert_eq!([0, 3, 2].map(|pairs| submit(4, &[4, 0, pairs, 0])), [1, 1, 0]);
    submit(3, &frame(60, 1));
    assert_eq!(network.take().unwrap().len(), HEADER_BYTES + 60);
}

#[test]
fn an_mtu_is_offered_only_if_it_is_configured() {
    let offer = |mtu| {
        let net = Net::new(SocketLink::pair().0, MAC).with_mtu(mtu);
        (net.features() >> 3 & 1, net.config()[8..].to_vec())
    };
    assert_eq!([offer(None), offer(Some(1450))], [(0, vec![]), (1, vec![1, 0, 0xaa, 5])]);
}

/// A frame of `length` bytes after its virtio header.
fn frame(length: usize, seed: u8) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes.extend((0..length).map(|i| (i as u8).wrapping_mul(31).wrapping_add(seed)));
    bytes
}

impl Bench {
    /// Gives the guest's device this many receive buffers of this size.
    fn post(&mut self, count: u16, bytes: u32) {
        self.post_more(0..count, bytes);
    }

    /// Posts the receive buffers with the given descriptor indices.
    fn post_more(&mut self, numbers: Range<u16>, bytes: u32) {
        for index in numbers {
            let at = BUFFERS + u64::from(index) * 0x1000;
            self.driver.descriptor(RX, index, (at, bytes, WRITE, 0));
            self.driver.offer(RX, index);
        }
        self.driver.kick(RX);
    }

    /// Reassembles one frame from the used ring. Returns its bytes and its buffer count.
    fn received(&mut self) -> (Vec<u8>, u16) {
        let (mut bytes, mut wanted, mut buffers) = (Vec::new(), 1, 0);
        while buffers < wanted {
            let (head, length) = self.driver.wait_used(RX);
            let mut part = vec![0; length as usize];
            let at = BUFFERS + u64::from(head) * 0x1000;
            self.driver.memory.read_slice(&mut part, GuestAddress(at)).unwrap();
            if buffers == 0 {
                wanted = u16::from_le_bytes([part[10], part[11]]);
            }
            bytes.extend(part);
            buffers += 1;
        }
        (bytes, buffers)
    }

    /// Sends a frame to the guest, and waits until the device has taken it from the tap.
    fn send_and_wait(&self, frame: &[u8]) {
        self.network.wire.send(frame).unwrap();
        wait_until("an empty tap", || {
            recv(&self.network.tap.socket, &mut [0; 1], RecvFlags::PEEK)
                .is_err_and(|error| error == Errno::AGAIN)
        });
    }

    /// Whether the worker waits for frames from the tap.
    fn reads_tap(&self) -> bool {
        let read = self.driver.device.with(|net: &mut Net, _| net.wants_backend_event());
        read.unwrap()
    }

    /// The index in the receive queue's used ring, as the driver reads it.
    fn used_index(&self) -> u16 {
        self.driver.memory.read_obj(GuestAddress(self.driver.rings(RX)[2] + 2)).unwrap()
    }

    fn dropped(&self) -> u64 {
        self.counters.dropped.load(Ordering::SeqCst)
    }

    fn command(&mut self, bytes: &[u8]) -> u8 {
        let (at, answer) = (BUFFERS + 0x10_0000, BUFFERS + 0x10_1000);
        self.driver.memory.write_slice(bytes, GuestAddress(at)).unwrap();
        self.driver.memory.write_obj(0xffu8, GuestAddress(answer)).unwrap();
        self.driver.descriptor(CTRL, 0, (at, bytes.len() as u32, NEXT, 1));
        self.driver.descriptor(CTRL, 1, (answer, 1, WRITE, 0));
        self.driver.offer(CTRL, 0);
        self.driver.kick(CTRL);
        self.driver.wait_used(CTRL);
        self.driver.memory.read_obj(GuestAddress(answer)).unwrap()
    }

    fn config(&self) -> [u8; 8] {
        let mut config = [0; 8];
        self.driver.device.read_window(0x2000, &mut config);
        config
    }
}

#[test]
fn frames_are_transmitted_unchanged() {
    let mut bench = bench(EVENT_IDX);
    let bytes = frame(1000, 7);
    bench.driver.memory.write_slice(&bytes, GuestAddress(BUFFERS)).unwrap();
    // Header and frame may be split into descriptors anywhere.
    bench.driver.descriptor(TX, 0, (BUFFERS, 5, NEXT, 1));
    bench.driver.descriptor(TX, 1, (BUFFERS + 5, 500, NEXT, 2));
    bench.driver.descriptor(TX, 2, (BUFFERS + 505, 507, 0, 0));
    bench.driver.offer(TX, 0);
    bench.driver.kick(TX);
    assert_eq!(bench.network.sent(), bytes);
    assert_eq!(bench.driver.wait_used(TX), (0, 0));
    assert_eq!(bench.counters.tx_bytes.load(Ordering::SeqCst), 1000);
}

#[test]
fn received_frames_span_mergeable_buffers() {
    let mut bench = bench(MERGE);
    bench.post(60, 1536);
    for (length, buffers) in [(60, 1), (1524, 1), (1525, 2), (64_000, 42)] {
        let sent = frame(length, length as u8);
        bench.network.wire.send(&sent).unwrap();
        let (received, count) = bench.received();
        assert_eq!(count, buffers, "{length}");
        assert_eq!(received[HEADER_BYTES..], sent[HEADER_BYTES..], "{length}");
        bench.post(60, 1536);
    }
    wait_until("an interrupt", || bench.driver.interrupts(RX) > 0);
}

#[test]
fn without_merging_each_frame_has_one_buffer_or_is_dropped() {
    let mut bench = bench(0);
    bench.post(4, 1600);
    bench.network.wire.send(&frame(3000, 1)).unwrap();
    bench.network.wire.send(&frame(100, 2)).unwrap();
    let (received, count) = bench.received();
    assert_eq!(
        (received, count),
        (
            {
                let mut expected = frame(100, 2);
                expected[10] = 1;
                expected
            },
            1
        )
    );
    assert_eq!(bench.dropped(), 1);
}

/// Frames wait in the tap while the guest has no buffers, and the worker sleeps.
#[test]
fn frames_wait_for_buffers() {
    let mut bench = bench(MERGE);
    bench.network.wire.send(&frame(80, 3)).unwrap();
    bench.post(50, 2048);
    assert_eq!(bench.received().0[HEADER_BYTES..], frame(80, 3)[HEADER_BYTES..]);
}

/// Linux drops a frame when it finds the first of its buffers used and the others not yet.
#[test]
fn the_buffers_of_a_frame_become_used_together() {
    const BUFFERS_USED: u16 = 43;
    let mut bench = bench(MERGE);
    for _ in 0..3000 {
        bench.post(BUFFERS_USED, 1536);
        let before = bench.used_index();
        bench.network.wire.send(&frame(65_000, 1)).unwrap();
        let mut used = 0;
        wait_until("a used buffer", || {
            // Spin, to catch a state that lasts less than a microsecond.
            (0..10_000).any(|_| {
                used = bench.used_index().wrapping_sub(before);
                used > 0
            })
        });
        assert_eq!(used, BUFFERS_USED);
        assert_eq!(bench.received().1, BUFFERS_USED);
    }
}

/// With event indices the driver asks for an interrupt after the first buffer that it has not seen.
/// That is not the last one of the frame.
#[test]
fn a_frame_over_several_buffers_raises_an_interrupt() {
    let mut bench = bench(MERGE | EVENT_IDX);
    bench.post(60, 1536);
    for length in [64_000, 3000] {
        // The field `used_event` follows the available ring.
        let (at, seen) = (bench.driver.rings(RX)[1] + 4 + 2 * 256, bench.used_index());
        bench.driver.memory.write_obj(seen, GuestAddress(at)).unwrap();
        bench.driver.interrupts(RX);
        bench.network.wire.send(&frame(length, 1)).unwrap();
        wait_until("an interrupt", || bench.driver.interrupts(RX) > 0);
        bench.received();
    }
}

/// A frame that finds too few buffers is not lost: the device keeps it until the guest has added
/// enough, also when it is paused meanwhile, and reads no other frame.
#[test]
fn a_frame_waits_until_its_buffers_suffice() {
    for features in [MERGE, MERGE | EVENT_IDX] {
        let mut bench = bench(features);
        bench.post(2, 1536);
        let (long, short) = (frame(4000, 5), frame(100, 6));
        bench.send_and_wait(&long);
        wait_until("a device that ignores the tap", || !bench.reads_tap());
        bench.network.wire.send(&short).unwrap();
        bench.driver.device.pause().unwrap();
        bench.driver.device.resume();
        bench.post_more(2..4, 1536);
        for (sent, buffers) in [(long, 3), (short, 1)] {
            let (received, count) = bench.received();
            assert_eq!((&received[HEADER_BYTES..], count), (&sent[HEADER_BYTES..], buffers));
        }
        assert_eq!(bench.dropped(), 0);
    }
}

/// A frame that exceeds even a full queue of buffers is dropped at once. If the driver could add
/// buffers but does not, the frame is dropped after a timeout.
#[test]
fn oversized_frame_does_not_block_later_frames() {
    let (long, short) = (frame(60_000, 5), frame(100, 6));
    for (buffers, bytes) in [(256, 200), (2, 1536)] {
        let mut bench = bench(MERGE);
        bench.post(buffers, bytes);
        bench.network.wire.send(&long).unwrap();
        bench.network.wire.send(&short).unwrap();
        assert_eq!(bench.received().0[HEADER_BYTES..], short[HEADER_BYTES..]);
        assert_eq!(bench.dropped(), 1);
    }
}

/// The offloads in the frame's header are those of the driver before the reset.
#[test]
fn a_waiting_frame_does_not_outlive_a_reset() {
    let mut bench = bench(MERGE);
    bench.post(1, 1536);
    bench.send_and_wait(&frame(4000, 5));
    assert_eq!(bench.driver.start(VERSION_1 | MERGE), 15);
    bench.network.wire.send(&frame(100, 6)).unwrap();
    bench.post(60, 1536);
    assert_eq!(bench.received().0[HEADER_BYTES..], frame(100, 6)[HEADER_BYTES..]);
    assert_eq!(bench.dropped(), 1);
}

/// The kernel writes guest memory without `vm-memory`. The device has to mark these pages dirty for
/// live migration.
#[test]
fn pages_with_received_frames_are_dirty() {
    let mut bench = bench(MERGE);
    bench.post(60, 2048);
    // The worker has read the buffers when this frame has arrived.
    bench.network.wire.send(&frame(60, 0)).unwrap();
    bench.received();
    let memory = bench.driver.memory.clone();
    let region = memory.iter().next().unwrap();
    std::ops::Deref::deref(region).bitmap().reset();
    bench.network.wire.send(&frame(5000, 4)).unwrap();
    bench.received();
    let dirty = |buffer: u64| {
        let offset = BUFFERS + buffer * 0x1000;
        std::ops::Deref::deref(region).bitmap().dirty_at(offset as usize)
    };
    let pages: Vec<bool> = (0..6).map(dirty).collect();
    assert_eq!(pages, [false, true, true, true, false, false]);
    assert_eq!(PAGE_BYTES, 0x1000);
}

#[test]
fn offloads_follow_what_was_negotiated() {
    let bench = bench(1 << VIRTIO_NET_F_GUEST_CSUM);
    let expected = Offloads { checksum: true, ..Offloads::default() };
    assert_eq!(*bench.network.tap.offloads.lock(), Some(expected));
}

#[test]
fn the_guest_can_change_its_mac_address() {
    let mut bench = bench(ANNOUNCE);
    assert_eq!(bench.config()[..6], MAC.bytes());
    assert_eq!(bench.command(&[1, 1, 0x52, 0x54, 0, 9, 9, 9]), 0);
    assert_eq!(bench.config()[..6], [0x52, 0x54, 0, 9, 9, 9]);
    assert_eq!(bench.command(&[1, 1, 1, 0, 0, 9, 9, 9]), 1, "a multicast address");
    assert_eq!(bench.command(&[0, 0, 1]), 0, "promiscuous");
    assert_eq!(bench.command(&[77, 0, 1]), 1);
    assert_eq!(bench.config()[..6], [0x52, 0x54, 0, 9, 9, 9]);
}

/// After a migration the device announces the guest's addresses several times, and asks the guest
/// to announce itself until the guest acknowledges that.
#[test]
fn addresses_are_announced_after_a_migration() {
    let mut bench = bench(ANNOUNCE);
    bench.driver.device.announce();
    let mut kinds = BTreeSet::new();
    for _ in 0..6 {
        let frame = bench.network.sent();
        assert_eq!(frame[..HEADER_BYTES], [0; HEADER_BYTES]);
        assert_eq!(frame[HEADER_BYTES + 6..HEADER_BYTES + 12], MAC.bytes());
        kinds.insert([frame[HEADER_BYTES + 12], frame[HEADER_BYTES + 13]]);
    }
    assert_eq!(kinds, BTreeSet::from([[0x80, 0x35], [0x08, 0x06], [0x86, 0xdd]]));
    assert_eq!(bench.config()[6], 3);
    assert!(bench.driver.wiring.raised(0) > 0, "a configuration interrupt");
    assert_eq!(bench.command(&[3, 0]), 0);
    assert_eq!(bench.config()[6], 1);
}

#[test]
fn stale_frames_are_dropped_on_restore() {
    let mut bench = bench(ANNOUNCE | MERGE);
    bench.command(&[1, 1, 0x52, 0x54, 0, 9, 9, 9]);
    bench.driver.device.pause().unwrap();
    let state = bench.driver.state();

    let mut moved = unstarted(bench.driver.memory.clone());
    moved.driver.next = bench.driver.next.clone();
    moved.driver.seen = bench.driver.seen.clone();
    moved.driver.device.pause().unwrap();
    moved.network.wire.send(&frame(60, 1)).unwrap();
    moved.driver.device.restore(1, &state).unwrap();
    assert_eq!(moved.driver.state(), state);
    assert_eq!(moved.config()[..6], [0x52, 0x54, 0, 9, 9, 9]);
    moved.driver.device.resume();
    // The frame from before the restore was dropped; the next one is received.
    moved.network.wire.send(&frame(61, 2)).unwrap();
    moved.post(60, 2048);
    assert_eq!(moved.received().0.len(), HEADER_BYTES + 61);
}

/// During the pause of a migration: frames that reached the destination's tap before the traffic
/// was redirected are dropped, and those after that are kept for the guest.
#[test]
fn redirected_frames_wait_for_the_guest() {
    let bench = bench(ANNOUNCE | MERGE);
    bench.driver.device.pause().unwrap();
    let state = bench.driver.state();

    let mut moved = unstarted(bench.driver.memory.clone());
    moved.driver.next = bench.driver.next;
    moved.driver.seen = bench.driver.seen;
    moved.driver.device.pause().unwrap();
    moved.network.wire.send(&frame(60, 1)).unwrap();
    moved.driver.device.redirect_traffic();
    for _ in 0..3 {
        let announced = moved.network.sent();
        assert_eq!(announced[HEADER_BYTES + 6..HEADER_BYTES + 12], MAC.bytes());
    }
    moved.network.wire.send(&frame(61, 2)).unwrap();
    moved.driver.device.restore(1, &state).unwrap();
    moved.driver.device.resume();
    moved.driver.device.announce();
    moved.post(60, 2048);
    assert_eq!(moved.received().0.len(), HEADER_BYTES + 61);
}

#[test]
fn frames_and_announcements_wait_for_the_lease() {
    let (file, lease) = test_lease::expired();
    let mut bench = unstarted_with(crate::memory::create(MEMORY_BYTES).unwrap(), lease);
    assert_eq!(bench.driver.start(VERSION_1), 15);
    let bytes = frame(60, 1);
    bench.driver.memory.write_slice(&bytes, GuestAddress(BUFFERS)).unwrap();
    bench.driver.descriptor(TX, 0, (BUFFERS, bytes.len() as u32, 0, 0));
    bench.driver.offer(TX, 0);
    bench.driver.kick(TX);
    bench.driver.device.pause().unwrap();
    bench.driver.device.redirect_traffic();
    bench.driver.device.resume();
    bench.driver.device.announce();
    std::thread::sleep(test_lease::OBSERVATION);
    assert_eq!(bench.network.wire.recv(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);

    file.set_deadline(test_lease::distant());
    let sent: Vec<_> = (0..4).map(|_| bench.network.sent()).collect();
    assert!(sent.iter().any(|sent| sent[HEADER_BYTES + 6..HEADER_BYTES + 12] == MAC.bytes()));
    wait_until("the guest's frame", || sent.contains(&bytes) || bench.network.sent() == bytes);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// No content of the queues makes the device panic or spin while frames arrive, and it works
    /// after a reset.
    #[test]
    fn a_hostile_guest_harms_only_its_own_device(
        descriptors in prop::collection::vec(
            (0u64..0x60_0000, 0u32..0x2_0000, 0u16..8, 0u16..12), 3 * 12),
        heads in prop::collection::vec(0u16..14, 3 * 8),
        merge in any::<bool>(),
    ) {
        let mut bench = bench(ANNOUNCE | if merge { MERGE } else { 0 });
        for (i, fields) in descriptors.into_iter().enumerate() {
            bench.driver.descriptor(i / 12, (i % 12) as u16, fields);
        }
        for (i, head) in heads.into_iter().enumerate() {
            bench.driver.offer(i / 8, head);
        }
        for length in [60, 1500, 60_000] {
            let _ = bench.network.wire.send(&frame(length, 1));
        }
        for queue in [RX, TX, CTRL] {
            bench.driver.kick(queue);
        }
        // The worker still runs: it handles a reset, and frames afterwards.
        prop_assert_eq!(bench.driver.start(VERSION_1 | MERGE), 15);
        while bench.network.wire.recv(&mut [0; 10]).is_ok() {}
        bench.post(60, 2048);
        let mark = frame(333, 9);
        let mut tries = 0;
        loop {
            let _ = bench.network.wire.send(&mark);
            let (received, _) = bench.received();
            if received[HEADER_BYTES..] == mark[HEADER_BYTES..] {
                break;
            }
            tries += 1;
            prop_assert!(tries < 10, "the device does not come back");
        }
    }
}

#[test]
fn fuzz_virtio_net() {
    let make = |memory| -> (TestDriver, fuzz::Host) {
        let Bench { driver, network, .. } = unstarted(memory);
        (driver, Box::new(move |frame| drop(network.wire.send(frame))))
    };
    // Acknowledge an announcement, set the MAC address, and set the offloads.
    let commands = [vec![3, 0], [&[1, 1][..], &MAC.bytes()].concat(), [[5, 0], [0; 2]].concat()];
    let seeds = commands.map(|command| {
        let requests =
            [(RX, vec![], 100), (RX, vec![], 2048), (TX, frame(60, 1), 0), (CTRL, command, 1)];
        fuzz::seed(&make, &requests, &frame(300, 2))
    });
    drover_fuzz::run("virtio_net", seeds, |input| fuzz::play(&make, input));
}
