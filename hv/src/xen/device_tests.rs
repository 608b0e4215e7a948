//! Tests of the disk and network rings, with a frontend modelled on Linux's and one that writes
//! arbitrary data.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use proptest::prelude::*;
use vm_memory::{Bytes, GuestMemoryBackend};

use super::devices::{Class, Removal, notes};
use super::*;
use crate::memory;
use crate::platform::ThreadedDevice;
use crate::test_fuzz;
use crate::virtio::blk::tests::{Gate, contents, file, open};
use crate::virtio::blk::{Blk, Volume};
use crate::virtio::tests::wait_until;
use crate::virtio::{DeviceHandle, Events, ForeignQueue, ForeignRing, Segment};

const MEMORY_BYTES: u64 = 1 << 20;
/// Addresses of the grant table's only frame and of the ring.
const TABLE: u64 = 0x1_0000;
const RING: u64 = 0x1_1000;
const RING_REFERENCE: u32 = 1;
/// Start of the data pages. Page n has the grant reference `FIRST_REFERENCE + n`.
const DATA: u64 = 0x2_0000;
const FIRST_REFERENCE: u32 = 16;

/// A guest's end of a ring.
struct Frontend {
    memory: GuestMemory,
    grants: Arc<GrantTable>,
    entry_bytes: u64,
    entries: u32,
    asked: u32,
    read: u32,
}

impl Frontend {
    fn new(entry_bytes: u64, entries: u32) -> Self {
        let memory =
            memory::Layout::new(MEMORY_BYTES).with_xen_pages(SHARED_PAGES).create().unwrap();
        let mut xen = Xen::new(1, "web", "");
        xen.grants.map(&memory, 0, TABLE).unwrap();
        let grants = Arc::<GrantTable>::default();
        xen.show_grants(&memory, &grants);
        let front = Self { memory, grants, entry_bytes, entries, asked: 0, read: 0 };
        front.grant(RING_REFERENCE, 1, RING);
        for page in 0..64 {
            front.grant(FIRST_REFERENCE + page, 1, DATA + u64::from(page) * PAGE_BYTES);
        }
        front
    }

    fn grant(&self, reference: u32, flags: u64, page: u64) {
        let entry = flags | (page / PAGE_BYTES) << 32;
        self.memory.write_obj(entry, GuestAddress(TABLE + u64::from(reference) * 8)).unwrap();
    }

    fn entry(&self, index: u32) -> GuestAddress {
        GuestAddress(RING + 64 + u64::from(index % self.entries) * self.entry_bytes)
    }

    /// Puts requests into the ring.
    fn ask(&mut self, requests: &[Vec<u8>]) {
        for request in requests {
            self.memory.write_slice(request, self.entry(self.asked)).unwrap();
            self.asked += 1;
        }
        self.memory.store(self.asked, GuestAddress(RING), Ordering::Release).unwrap();
    }

    /// Reads the first `bytes` bytes of each new response.
    fn answers(&mut self, bytes: usize) -> Vec<Vec<u8>> {
        let shown: u32 = self.memory.load(GuestAddress(RING + 8), Ordering::Acquire).unwrap();
        let new = self.read..shown;
        self.read = shown;
        // Like Linux, request an event for the next response.
        self.memory.store(shown + 1, GuestAddress(RING + 12), Ordering::Release).unwrap();
        new.map(|index| {
            let mut answer = vec![0; bytes];
            self.memory.read_slice(&mut answer, self.entry(index)).unwrap();
            answer
        })
        .collect()
    }
}

/// Builds a blkif request. Each entry of `pages` is (page, first sector, last sector).
fn block(id: u64, operation: u8, sector: u64, pages: &[(u32, u8, u8)]) -> Vec<u8> {
    let mut request = vec![0; 112];
    (request[0], request[1]) = (operation, pages.len() as u8);
    request[8..16].copy_from_slice(&id.to_le_bytes());
    request[16..24].copy_from_slice(&sector.to_le_bytes());
    request[24..24 + pages.len() * 8].copy_from_slice(&segments(pages));
    request
}

fn segments(pages: &[(u32, u8, u8)]) -> Vec<u8> {
    let segment = |(page, first, last): &(u32, u8, u8)| {
        [&(FIRST_REFERENCE + page).to_le_bytes()[..], &[*first, *last, 0, 0]].concat()
    };
    pages.iter().flat_map(segment).collect()
}

/// Parses a blkif response into (ID, operation, status).
fn parse_response(answer: &[u8]) -> (u64, u8, i16) {
    (u64_at(answer, 0), answer[8], u16_at(answer, 10) as i16)
}

#[derive(Default)]
struct CountedEvents(AtomicU32);

impl Events for CountedEvents {
    fn send(&self, port: u16) {
        assert_eq!(port, 9);
        self.0.fetch_add(1, Ordering::SeqCst);
    }
    fn device_changed(&self) {}
}

/// The virtio-blk device serves a Xen ring: write and read-back with direct and indirect segments,
/// flush, discard and invalid requests.
#[test]
fn a_disk_serves_xens_ring() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    let volume = Arc::new(Volume::open(file.path(), false).unwrap());
    let mut front = Frontend::new(112, 32);
    let events = Arc::new(CountedEvents::default());
    let blk = Blk::new(volume, "", 1, front.memory.clone()).unwrap();
    let disk =
        DeviceHandle::with_events(Box::new(blk), 0, front.memory.clone(), events.clone()).unwrap();
    let grants = Arc::clone(&front.grants);
    let connect = || {
        let note = notes(Device::disk(0), 0);
        let ring = BlockRing::new(Arc::clone(&grants), RING_REFERENCE, note);
        let (offered, _) = disk.describe();
        disk.connect(vec![ForeignQueue { index: 0, ring: Box::new(ring), port: 9 }], offered);
    };
    connect();
    let wait = |front: &mut Frontend, requests: &[Vec<u8>]| {
        let before = events.0.load(Ordering::SeqCst);
        front.ask(requests);
        disk.kicks()[0].write(1).unwrap();
        // Wait for the event first: a frontend that has already read a response is not owed one.
        wait_until("an event", || events.0.load(Ordering::SeqCst) > before);
        let mut all = Vec::new();
        wait_until("all responses", || {
            all.extend(front.answers(12).iter().map(|answer| parse_response(answer)));
            all.len() >= requests.len()
        });
        all.sort_unstable();
        all
    };
    front.answers(0);

    let page = |number: u64| GuestAddress(DATA + number * PAGE_BYTES);
    let pattern: Vec<u8> = (0..3 * PAGE_BYTES).map(|at| (at / 7) as u8).collect();
    front.memory.write_slice(&pattern, page(0)).unwrap();
    // Sectors 2 to 7 of one page, then two whole ones.
    let pages = [(0, 2, 7), (1, 0, 7), (2, 0, 7)];
    assert_eq!(wait(&mut front, &[block(5, 1, 100, &pages)]), [(5, 1, 0)]);
    let mut written = vec![0; pattern.len() - 1024];
    std::os::unix::fs::FileExt::read_exact_at(file.as_file(), &mut written, 100 * 512).unwrap();
    assert_eq!(written, pattern[1024..]);

    // Page 20 is the indirect page that lists the read buffers.
    front.memory.write_slice(&segments(&[(8, 2, 7), (9, 0, 7), (10, 0, 7)]), page(20)).unwrap();
    let mut indirect = block(6, 6, 100, &[]);
    (indirect[1], indirect[2]) = (0, 3);
    indirect[28..32].copy_from_slice(&(FIRST_REFERENCE + 20).to_le_bytes());
    let mut discard = block(8, 5, 0, &[]);
    discard[24..32].copy_from_slice(&8u64.to_le_bytes());
    assert_eq!(
        wait(&mut front, &[indirect, block(7, 3, 0, &[]), discard]),
        [(6, 0, 0), (7, 3, 0), (8, 5, 0)]
    );
    let mut read = vec![0; written.len()];
    front.memory.read_slice(&mut read, GuestAddress(page(8).0 + 1024)).unwrap();
    assert_eq!(read, written);

    // Invalid requests: past the end, ungranted page, read-only grant, reversed sectors, unknown
    // operation.
    front.grant(FIRST_REFERENCE + 11, 0, DATA);
    front.grant(FIRST_REFERENCE + 12, 1 | 4, DATA);
    let wrong = [
        block(1, 0, 2047, &[(0, 0, 7)]),
        block(2, 0, 0, &[(11, 0, 7)]),
        block(3, 0, 0, &[(12, 0, 7)]),
        block(4, 0, 0, &[(0, 5, 4)]),
        block(5, 9, 0, &[]),
    ];
    assert_eq!(
        wait(&mut front, &wrong),
        [(1, 0, -1), (2, 0, -1), (3, 0, -1), (4, 0, -1), (5, 9, -2)]
    );

    // A new machine resumes after the last response.
    disk.pause().unwrap();
    assert!(disk.disconnect());
    connect();
    disk.resume();
    assert_eq!(wait(&mut front, &[block(9, 0, 0, &[(0, 0, 0)])]), [(9, 0, 0)]);
    assert!(!disk.is_broken());
    // More requests than entries: the device stops.
    front.asked += 33;
    front.ask(&[]);
    disk.kicks()[0].write(1).unwrap();
    wait_until("the device stops", || disk.is_broken());
    assert!(disk.disconnect());
}

/// The frontend keeps its buffers until the backend reports that it has closed.
#[test]
fn a_disk_disconnects_only_after_a_stalled_read() {
    let (mut front, gate) = (Frontend::new(112, 32), Gate::default());
    let (volume, memory) = (open(&file(8), false), front.memory.clone());
    let blk = Blk::with_disk(gate.disk(Arc::clone(&volume), 1, memory.clone()), "");
    let events = Arc::new(CountedEvents::default());
    let disk = DeviceHandle::with_events(Box::new(blk), 0, memory, events).unwrap();
    let ring = BlockRing::new(Arc::clone(&front.grants), RING_REFERENCE, notes(Device::disk(0), 0));
    disk.connect(vec![ForeignQueue { index: 0, ring: Box::new(ring), port: 9 }], 0);
    front.ask(&[block(1, 0, 0, &[(0, 0, 7)])]);
    disk.kicks()[0].write(1).unwrap();
    wait_until("the read begins", || gate.held() == 1);
    assert!(!disk.disconnect());
    gate.execute_first(&volume);
    wait_until("the disconnection", || disk.disconnect());
    let mut read = vec![0; 4096];
    front.memory.read_slice(&mut read, GuestAddress(DATA)).unwrap();
    assert!(read == contents(8));
}

/// Builds one slot of a netif transmit request.
fn part(page: u32, offset: u16, flags: u16, id: u16, size: u16) -> Vec<u8> {
    let mut request = (FIRST_REFERENCE + page).to_le_bytes().to_vec();
    request.extend([offset, flags, id, size].iter().flat_map(|field| field.to_le_bytes()));
    request
}

fn bytes_of(memory: &GuestMemory, segments: &[Segment]) -> Vec<u8> {
    let read = |segment: &Segment| {
        let mut bytes = vec![0; segment.len as usize];
        memory.read_slice(&mut bytes, segment.addr).unwrap();
        bytes
    };
    segments.iter().flat_map(read).collect()
}

/// The virtio header gets the frame's checksum offsets and segmentation parameters.
#[test]
fn a_frame_is_sent_with_virtios_header() {
    let mut front = Frontend::new(12, 256);
    let note = notes(Device::interface(0), 1);
    let mut ring = SendRing::new(Arc::clone(&front.grants), RING_REFERENCE, note);
    // Ethernet with a VLAN, IPv4 with 24 bytes of header, TCP.
    let mut frame = vec![0; 3000];
    frame[12..14].copy_from_slice(&[0x81, 0]);
    frame[16..19].copy_from_slice(&[8, 0, 0x46]);
    frame[18 + 9] = 6;
    frame[2999] = 7;
    front.memory.write_slice(&frame[..1000], GuestAddress(DATA + 96)).unwrap();
    front.memory.write_slice(&frame[1000..], GuestAddress(DATA + PAGE_BYTES)).unwrap();
    let mut extra = vec![0; 12];
    extra[..5].copy_from_slice(&[1, 0, 0xb4, 5, 1]);
    front.ask(&[part(0, 96, 1 | 2 | 4 | 8, 40, 3000), extra, part(1, 0, 0, 41, 2000)]);
    let mut segments = Vec::new();
    assert_eq!(ring.pop(&front.memory, &mut segments), Ok(Some(0)));
    let sent = bytes_of(&front.memory, &segments);
    assert_eq!(sent[..12], [1, 1, 0, 0, 0xb4, 5, 42, 0, 16, 0, 0, 0]);
    assert!(sent[12..] == frame[..]);
    ring.complete(&front.memory, 0, 0).unwrap();
    assert_eq!(ring.publish(&front.memory), Ok(false), "the driver has asked for none");
    assert_eq!(front.answers(4), [[40, 0, 0, 0], [0, 0, 1, 0], [41, 0, 0, 0]]);
    assert_eq!(ring.enable_kicks(&front.memory), Ok(false));
    // A frame whose last fragment is missing.
    front.ask(&[part(0, 0, 4, 1, 100)]);
    assert!(ring.pop(&front.memory, &mut segments).is_err());
}

/// Covers a single-page frame, and multi-page frames with and without GSO.
#[test]
fn a_frame_is_received_in_xens_slots() {
    let mut front = Frontend::new(8, 256);
    let note = notes(Device::interface(0), 0);
    let mut ring = ReceiveRing::new(Arc::clone(&front.grants), RING_REFERENCE, note, true);
    let mut segments = Vec::new();
    let slot = |number: u32| {
        let id = 100 + number as u16;
        [&id.to_le_bytes()[..], &[0, 0], &(FIRST_REFERENCE + number).to_le_bytes()].concat()
    };
    front.ask(&(0..17).map(slot).collect::<Vec<_>>());
    assert_eq!(ring.pop(&front.memory, &mut segments), Ok(None), "the longest frame needs more");
    assert_eq!(ring.enable_kicks(&front.memory), Ok(false));
    front.ask(&(17..40).map(slot).collect::<Vec<_>>());
    let mut frame = |ring: &mut ReceiveRing, header: [u8; 12], length: usize| {
        assert_eq!(ring.pop(&front.memory, &mut segments), Ok(Some(0)));
        let data: Vec<u8> = (0..length).map(|at| (at / 11) as u8).collect();
        let mut left = &[&header[..], &data].concat()[..];
        for segment in &segments {
            let (now, later) = left.split_at(left.len().min(segment.len as usize));
            front.memory.write_slice(now, segment.addr).unwrap();
            left = later;
        }
        ring.complete(&front.memory, 0, 12 + length as u32).unwrap();
        ring.publish(&front.memory).unwrap();
        let first = front.read;
        let answers = front.answers(8);
        let mut received = Vec::new();
        let mut said = Vec::new();
        for (index, answer) in (first..).zip(&answers) {
            let [id, offset, flags, size] = [0, 2, 4, 6].map(|at| u16_at(answer, at));
            if index == first + 1 && said[0] & 8 != 0 {
                assert_eq!(answer[..5], [1, 0, 0xb4, 5, 2]);
                continue;
            }
            assert_eq!((u32::from(id), offset), (100 + index, 0));
            said.push(flags);
            let at = GuestAddress(DATA + u64::from(index) * PAGE_BYTES);
            received.extend(bytes_of(
                &front.memory,
                &[Segment { addr: at, len: size.into(), writable: false }],
            ));
        }
        assert!(received == data);
        said
    };
    assert_eq!(frame(&mut ring, [0; 12], 60), [0]);
    // A partial checksum, segments of 1460 bytes, IPv6.
    let cut = [1, 4, 0, 0, 0xb4, 5, 0, 0, 0, 0, 1, 0];
    assert_eq!(frame(&mut ring, cut, 10_000), [1 | 2 | 4 | 8, 4, 0]);
    assert_eq!(frame(&mut ring, [2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0], 9000), [1 | 4, 4, 0]);
}

/// A guest that negotiates its devices through XenStore.
struct Store(Xen, GuestMemory);

impl Store {
    fn write(&mut self, device: Device, values: &[(&str, u32)]) {
        let class = if device.class == Class::Disk { "vbd" } else { "vif" };
        for (name, value) in values {
            let path = format!("device/{class}/{}/{name}\0{value}", device.number);
            let header = [11, 1, 0, path.len() as u32].map(u32::to_le_bytes).concat();
            let store = self.0.store.as_mut().unwrap();
            store.receive(&[&header, path.as_bytes()].concat()).unwrap();
            let unread = store.unread().len();
            assert_eq!(store.unread()[..4], [11, 0, 0, 0], "{path}");
            store.has_read(unread);
        }
    }

    fn negotiate(&mut self, device: Device, is_done: bool) -> Vec<Step> {
        let mut steps = Vec::new();
        self.0.negotiate(device, &mut |step| {
            steps.push(step);
            is_done
        });
        steps
    }

    fn state(&self, device: Device) -> &str {
        let class = if device.class == Class::Disk { "vbd" } else { "vif" };
        let path = format!("/local/domain/0/backend/{class}/1/{}/state", device.number);
        self.0.store.as_ref().unwrap().value(&path).unwrap_or("gone")
    }
}

/// A driver connects, disconnects, reconnects without closing first, and releases its disk.
#[test]
fn disk_follows_the_xenbus_lifecycle() {
    let memory = memory::Layout::new(MEMORY_BYTES).with_xen_pages(SHARED_PAGES).create().unwrap();
    let mut guest = Store(Xen::new(2, "web", ""), memory);
    let disk = Device::disk(1);
    assert_eq!(disk.number, 51728);
    assert_eq!(Device::disk(16).number, 1 << 28 | 16 << 8, "xvdq");
    let partition = disk.named(drover_types::XenDisk::parse("xvda2").unwrap());
    assert_eq!((partition.number, notes(partition, 0)), (202 << 8 | 2, notes(disk, 0)));
    let places: std::collections::BTreeSet<_> =
        (0..24).map(|index| notes(Device::disk(index), 3)).collect();
    assert_eq!(places.len(), 24);
    assert!(notes(Device::disk(23), 3) < notes(Device::interface(0), 0));
    let offer = DiskOffer { sectors: 8, block_bytes: 512, rings: 2, is_read_only: false };
    guest.0.add_disk(disk, &offer);
    assert_eq!((guest.negotiate(disk, true), guest.state(disk)), (vec![], "2"));
    let port = guest.0.ports.open(Port::Unbound { remote: 0, vcpu: 1 }).unwrap();
    let other = guest.0.ports.open(Port::Ipi { vcpu: 0 }).unwrap();
    // A port that belongs to something else.
    guest.write(disk, &[("ring-ref", 8), ("event-channel", other), ("state", 3)]);
    assert_eq!((guest.negotiate(disk, true), guest.state(disk)), (vec![], "5"));
    guest.write(disk, &[("event-channel", port), ("state", 6)]);
    assert_eq!((guest.negotiate(disk, true), guest.state(disk)), (vec![Step::Disconnect], "6"));
    guest.write(disk, &[("state", 1)]);
    assert_eq!((guest.negotiate(disk, true), guest.state(disk)), (vec![Step::Disconnect], "2"));
    guest.write(disk, &[("state", 3)]);
    let connect = guest.negotiate(disk, true);
    let [Step::Connect(connection)] = &connect[..] else { panic!("{connect:?}") };
    assert_eq!(connection.rings, [GuestRing { reference: 8, port, vcpu: 1 }]);
    assert_eq!((guest.state(disk), guest.0.ports.get(port)), ("4", Some(Port::Device { vcpu: 1 })));
    // The same parameters can be read again, as after a migration.
    assert_eq!(guest.0.connection(disk).as_ref(), Ok(connection));
    // The reconnect must wait for in-flight requests.
    guest.write(disk, &[("state", 1)]);
    assert_eq!((guest.negotiate(disk, false), guest.state(disk)), (vec![Step::Disconnect], "4"));
    assert_eq!((guest.negotiate(disk, true), guest.state(disk)), (vec![Step::Disconnect], "2"));
    guest.write(disk, &[("state", 3)]);
    assert_eq!(guest.negotiate(disk, true).len(), 1);

    assert_eq!(guest.0.removal(disk), Removal::None);
    guest.0.request_removal(disk);
    assert_eq!((guest.state(disk), guest.0.removal(disk)), ("5", Removal::Requested));
    guest.write(disk, &[("state", 6)]);
    assert!(!guest.0.remove_closed(disk));
    guest.negotiate(disk, true);
    assert!(guest.0.remove_closed(disk));
    assert_eq!((guest.state(disk), guest.0.removal(disk)), ("gone", Removal::Done));
    assert!(guest.0.fits(&guest.1));
}

/// Linux before 5.14 answers Closing with Closing while the disk is mounted.
#[test]
fn a_disk_that_the_guest_keeps_is_served_after_a_migration() {
    let memory = memory::Layout::new(MEMORY_BYTES).with_xen_pages(SHARED_PAGES).create().unwrap();
    let mut guest = Store(Xen::new(1, "web", ""), memory);
    let (disk, unused) = (Device::disk(1), Device::disk(2));
    let offer = DiskOffer { sectors: 8, block_bytes: 512, rings: 1, is_read_only: false };
    for device in [disk, unused] {
        guest.0.add_disk(device, &offer);
        let port = guest.0.ports.open(Port::Unbound { remote: 0, vcpu: 0 }).unwrap();
        guest.write(device, &[("ring-ref", 8), ("event-channel", port), ("state", 3)]);
    }
    guest.negotiate(disk, true);
    assert!(!guest.0.awaits_driver(disk) && guest.0.awaits_driver(unused));
    guest.0.request_removal(disk);
    guest.0.request_removal(unused);
    guest.write(disk, &[("state", 5)]);
    assert_eq!(guest.negotiate(disk, true), []);
    assert!(guest.0.cancel_removal(disk));

    guest.0 = tests::restored(&guest.0);
    assert!(guest.0.is_served(disk) && !guest.0.is_served(unused));
    assert_eq!(guest.0.removal(disk), Removal::None);
    guest.0.request_removal(disk);
    assert_eq!(guest.0.removal(disk), Removal::Requested);
    assert!(guest.0.cancel_removal(disk));

    guest.write(disk, &[("state", 6)]);
    assert!(!guest.0.is_served(disk));
    guest.negotiate(disk, true);
    assert!(guest.0.remove_closed(disk) && !guest.0.cancel_removal(disk));
}

proptest! {
    /// I6: for any ring and grant table content, a device only gets buffers within guest memory.
    #[test]
    fn arbitrary_rings_stay_within_guest_memory(
        kind in 0..3_u8,
        indexes in prop::collection::vec(prop_oneof![0u32..300, any::<u32>()], 4),
        entries in prop::collection::vec(prop_oneof![Just(0u8), 0u8..20, any::<u8>()], 600),
        grants in prop::collection::vec((0u64..8, prop_oneof![0u64..300, any::<u64>()]), 32),
    ) {
        let front = Frontend::new(12, 256);
        for (reference, (flags, page)) in (2..).zip(grants) {
            front.grant(reference, flags, page.wrapping_mul(PAGE_BYTES));
        }
        let memory = &front.memory;
        let bytes: Vec<u8> = indexes.iter().flat_map(|index| index.to_le_bytes()).collect();
        memory.write_slice(&bytes, GuestAddress(RING)).unwrap();
        memory.write_slice(&entries, GuestAddress(RING + 64)).unwrap();
        serve_ring(&front, kind);
    }
}

/// Takes requests from the disk's ring (0), the transmit ring (1) or the receive ring, and answers them.
fn serve_ring(front: &Frontend, kind: u8) {
    let (memory, grants) = (&front.memory, Arc::clone(&front.grants));
    let mut ring: Box<dyn ForeignRing> = match kind {
        0 => Box::new(BlockRing::new(grants, RING_REFERENCE, notes(Device::disk(0), 0))),
        1 => Box::new(SendRing::new(grants, RING_REFERENCE, notes(Device::interface(0), 1))),
        _ => {
            Box::new(ReceiveRing::new(grants, RING_REFERENCE, notes(Device::interface(0), 0), true))
        }
    };
    let mut segments = Vec::new();
    for _ in 0..100 {
        let Ok(Some(head)) = ring.pop(memory, &mut segments) else { break };
        for segment in &segments {
            assert!(memory.get_slice(segment.addr, segment.len as usize).is_ok());
        }
        if ring.complete(memory, head, 5000).is_err() {
            break;
        }
    }
    let _ = ring.publish(memory);
    let _ = ring.enable_kicks(memory);
}

#[test]
fn fuzz_xen_rings() {
    const SERVE: u8 = 1;
    let seed = |kind: u8, entry_bytes, requests: &[Vec<u8>]| {
        let mut front = Frontend::new(entry_bytes, 256);
        let script = test_fuzz::record(&front.memory.clone(), MEMORY_BYTES, || {
            // The list of an indirect request, and the headers of a TCP segment.
            let list = segments(&[(8, 2, 7), (9, 0, 7)]);
            front.memory.write_slice(&list, GuestAddress(DATA + 20 * PAGE_BYTES)).unwrap();
            let headers = [&[0; 12][..], &[8, 0, 0x45], &[0; 8], &[6]].concat();
            front.memory.write_slice(&headers, GuestAddress(DATA)).unwrap();
            front.grant(FIRST_REFERENCE + 1, 1 | 4, DATA);
            front.ask(requests);
        });
        script.with(SERVE, kind.into(), &[]).0
    };
    let mut indirect = block(6, 6, 100, &[]);
    (indirect[1], indirect[2]) = (0, 2);
    indirect[28..32].copy_from_slice(&(FIRST_REFERENCE + 20).to_le_bytes());
    let write = block(5, 1, 100, &[(0, 2, 7), (1, 0, 7)]);
    let gso = vec![1, 0, 0xb4, 5, 1];
    let slot = |page: u32| [[0; 4], (FIRST_REFERENCE + 2 + page).to_le_bytes()].concat();
    let seeds = [
        seed(0, 112, &[write, indirect, block(7, 3, 0, &[]), block(8, 5, 0, &[])]),
        seed(1, 12, &[part(0, 0, 1 | 2 | 4 | 8, 40, 3000), gso, part(1, 0, 0, 41, 2000)]),
        seed(2, 8, &(0..40).map(slot).collect::<Vec<_>>()),
    ];
    drover_fuzz::run("xen_rings", seeds, |input| {
        let front = Frontend::new(12, 256);
        for action in drover_fuzz::actions(input) {
            match action.kind % 2 {
                SERVE => serve_ring(&front, action.address as u8 % 3),
                _ => test_fuzz::write_memory(&front.memory, action.address, action.data),
            }
        }
    });
}
