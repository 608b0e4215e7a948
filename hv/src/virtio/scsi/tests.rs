//! Tests that replay drivers' commands, compare the disk with a model, and interrupt its work.

use std::time::{Duration, Instant};

use drover_vmm_api::config::{DiskLimits, DiskTopology};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::NamedTempFile;
use vm_memory::{Bytes, GuestAddress};

use super::commands::{Sense, op};
use super::control::TRANSFER_SECTORS_MAX;
use super::*;
use crate::memory::{self, GuestMemory};
use crate::pci::PciFunction;
use crate::platform::ThreadedDevice;
use crate::virtio::blk::Disk;
use crate::virtio::blk::tests::{Gate, contents, file, open};
use crate::virtio::fuzz;
use crate::virtio::tests::{
    BUFFERS, EVENT_IDX, INDIRECT, MEMORY_BYTES, NEXT, TestDriver, VERSION_1, WRITE, wait_until,
};

const SECTORS: usize = 512;
/// With HOTPLUG and CHANGE.
const LINUX_FEATURES: u64 = VERSION_1 | EVENT_IDX | 0b110;
const EVENT_QUEUE: usize = 1;
const REQUESTS: usize = FIRST_REQUEST_QUEUE;
const LUN_0: [u8; 4] = [1, 0, 0x40, 0];
/// Offsets in the guest memory of one request.
const SLOT_BYTES: u64 = 0x4_0000;
const TABLE: u64 = 0x1_0000;
const RESPONSE: u64 = 0x2_0000 - RESPONSE_BYTES;
const RESPONSE_BYTES: u64 = 108;
const OVERRUN: u8 = 1;
const BAD_TARGET: u8 = 3;
const RESET: u8 = 4;

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Data(Vec<u8>),
    Check(Sense),
    Response(u8),
}
const GOOD: Answer = Answer::Data(Vec::new());

struct Bench {
    driver: TestDriver,
    volume: Arc<Volume>,
    file: NamedTempFile,
    /// The length of the descriptors into which chains are cut.
    piece: u64,
}

fn description() -> Description {
    Description::new("drive-scsi0", DiskTopology::default()).with_qemu_names()
}

fn driver_of(disk: Disk) -> TestDriver {
    let memory = disk.memory.clone();
    TestDriver::with_memory(Box::new(Scsi::new(disk, description())), memory)
}

fn header(address: [u8; 4], cdb: &[u8]) -> Vec<u8> {
    let mut header = [&address[..], &[0; 15], cdb].concat();
    header.resize(51, 0);
    header
}

/// A command that names blocks, in the format of its operation code.
fn blocks(code: u8, flags: u8, first: u64, count: u32) -> Vec<u8> {
    let (first, count) = (first.to_be_bytes(), count.to_be_bytes());
    match code >> 5 {
        0 => [&[code], &first[5..], &count[3..]].concat(),
        1 | 2 => [&[code, flags], &first[4..], &[0], &count[2..]].concat(),
        5 => [&[code, flags], &first[4..], &count].concat(),
        _ => [&[code, flags], &first[..], &count].concat(),
    }
}

/// The CDB and the parameters of UNMAP.
fn unmap(ranges: &[(u64, u32)]) -> (Vec<u8>, Vec<u8>) {
    let bytes = 16 * ranges.len() as u16;
    let mut list = [bytes + 6, bytes, 0, 0].map(u16::to_be_bytes).concat();
    for (first, count) in ranges {
        list.extend([&first.to_be_bytes()[..], &count.to_be_bytes(), &[0; 4]].concat());
    }
    (blocks(op::UNMAP, 0, 0, list.len() as u32), list)
}

/// A task management function for LUN 0.
fn management(function: u8) -> Vec<u8> {
    [&[0, 0, 0, 0, function, 0, 0, 0][..], &LUN_0, &[0; 12]].concat()
}

impl Bench {
    fn new() -> Self {
        Self::with(false, |volume, memory| Disk::new(volume, 2, memory).unwrap())
    }

    fn with(read_only: bool, disk: impl FnOnce(Arc<Volume>, GuestMemory) -> Disk) -> Self {
        let file = file(SECTORS);
        let volume = open(&file, read_only);
        let mut driver = driver_of(disk(volume.clone(), memory::create(MEMORY_BYTES).unwrap()));
        assert_eq!(driver.start(LINUX_FEATURES), 15);
        Self { driver, volume, file, piece: u64::MAX }
    }

    fn gated() -> (Self, Gate) {
        let gate = Gate::default();
        (Self::with(false, |volume, memory| gate.disk(volume, 2, memory)), gate)
    }

    /// Submits a chain of these bytes and this much space, in an indirect table.
    fn put(&mut self, queue: usize, slot: u16, output: &[u8], space: u64) {
        let (base, memory) = (BUFFERS + u64::from(slot) * SLOT_BYTES, &self.driver.memory);
        memory.write_slice(output, GuestAddress(base)).unwrap();
        memory.write_slice(&[0xff; 16], GuestAddress(base + RESPONSE)).unwrap();
        let cut = |start: u64, bytes: u64, flags: u16| {
            let piece = self.piece;
            let offsets = (0..bytes).step_by(piece as usize);
            offsets.map(move |at| (start + at, piece.min(bytes - at), flags))
        };
        let chain = Vec::from_iter(cut(base, output.len() as u64, 0).chain(cut(
            base + RESPONSE,
            space,
            WRITE,
        )));
        for ((address, length, flags), index) in chain.iter().zip(0u64..) {
            let flags = flags | if index + 1 < chain.len() as u64 { NEXT } else { 0 };
            let descriptor = [*address, length | u64::from(flags) << 32 | (index + 1) << 48];
            memory.write_obj(descriptor, GuestAddress(base + TABLE + 16 * index)).unwrap();
        }
        self.driver.descriptor(queue, slot, (base + TABLE, 16 * chain.len() as u32, INDIRECT, 0));
        self.driver.offer(queue, slot);
        self.driver.kick(queue);
    }

    fn submit(&mut self, queue: usize, slot: u16, cdb: &[u8], data: &[u8], space: u64) {
        self.put(queue, slot, &[&header(LUN_0, cdb), data].concat(), RESPONSE_BYTES + space);
    }

    /// Waits for the queue's next chain, and returns the bytes that the device has written.
    fn written(&mut self, queue: usize) -> Vec<u8> {
        let (slot, length) = self.driver.wait_used(queue);
        let (mut bytes, base) = (vec![0; length as usize], BUFFERS + u64::from(slot) * SLOT_BYTES);
        self.driver.memory.read_slice(&mut bytes, GuestAddress(base + RESPONSE)).unwrap();
        bytes
    }

    /// The next answer, and its residual.
    fn answer(&mut self, queue: usize) -> (Answer, u32) {
        let bytes = self.written(queue);
        let answer = match (bytes[11], bytes[10], bytes[0]) {
            (0, 0, 0) => Answer::Data(bytes[108..].to_vec()),
            (0, 2, 18) => Answer::Check(Sense([bytes[14], bytes[24], bytes[25]])),
            (response @ 1.., 0, 0) => Answer::Response(response),
            other => panic!("response, status and length of the sense data: {other:?}"),
        };
        (answer, u32::from_le_bytes(bytes[4..8].try_into().unwrap()))
    }

    fn ask_at(&mut self, address: [u8; 4], cdb: &[u8], space: u64) -> Answer {
        self.put(REQUESTS, 0, &header(address, cdb), RESPONSE_BYTES + space);
        self.answer(REQUESTS).0
    }

    fn ask(&mut self, cdb: &[u8], data: &[u8], space: u64) -> Answer {
        self.submit(REQUESTS, 0, cdb, data, space);
        self.answer(REQUESTS).0
    }

    fn data(&mut self, cdb: &[u8], space: u64) -> Vec<u8> {
        match self.ask(cdb, &[], space) {
            Answer::Data(data) => data,
            other => panic!("{cdb:02x?}: {other:?}"),
        }
    }

    fn grow(&self, sectors: u64) {
        self.file.as_file().set_len(sectors * 512).unwrap();
        Scsi::grow(&self.driver.device).unwrap().unwrap();
    }

    /// Moves the guest to a new device.
    fn migrate(&mut self) {
        self.driver.device.pause().unwrap();
        let mut moved =
            driver_of(Disk::new(self.volume.clone(), 2, self.driver.memory.clone()).unwrap());
        moved.device.pause().unwrap();
        moved.device.restore(1, &self.driver.state()).unwrap();
        (moved.next, moved.seen) = (self.driver.next.clone(), self.driver.seen.clone());
        self.driver = moved;
        self.driver.device.resume();
    }

    /// Lets one more request begin, and no other for hours.
    fn throttle(&mut self) {
        let limits = DiskLimits { bytes_per_second: 1, bytes_burst: 3600, ..Default::default() };
        self.volume.set_limits(limits, Instant::now());
    }
}

#[test]
fn seabios_finds_one_disk_among_its_256_targets_and_reads_it() {
    let mut bench = Bench::new();
    assert_eq!(bench.driver.start(VERSION_1), 15);
    let report = [op::REPORT_LUNS, 0, 0, 0, 0, 0, 0, 0, 0, 16];
    assert_eq!(bench.data(&report, 16), [&[0, 0, 0, 8][..], &[0; 12]].concat());
    for target in 1..=255 {
        assert_eq!(bench.ask_at([1, target, 0x40, 0], &report, 16), Answer::Response(BAD_TARGET));
    }
    let inquiry = bench.data(&[op::INQUIRY, 0, 0, 0, 36], 36);
    assert_eq!((&inquiry[..2], &inquiry[8..32]), (&[0, 0][..], &b"QEMU    QEMU HARDDISK   "[..]));
    assert_eq!(bench.ask(&[op::TEST_UNIT_READY], &[], 0), GOOD);
    assert_eq!(bench.data(&[op::READ_CAPACITY_10], 8), [0, 0, 1, 0xff, 0, 0, 2, 0]);
    // It asks QEMU's disks for a geometry, and does without one.
    let geometry = [op::MODE_SENSE_10, 8, 4, 0, 0, 0, 0, 0, 27];
    assert_eq!(bench.ask(&geometry, &[], 27), Answer::Check(Sense::INVALID_FIELD));
    assert!(bench.data(&blocks(op::READ_10, 0, 0, 1), 512) == contents(1));
}

#[test]
fn linux_finds_a_thin_disk_with_a_write_cache_and_qemus_name() {
    let mut bench = Bench::new();
    assert_eq!(bench.data(&[op::INQUIRY, 0, 0, 0, 36], 36)[2..8], [5, 0x12, 31, 0, 0, 2]);
    let mut page = |page| bench.data(&[op::INQUIRY, 1, page, 0, 255], 255)[4..].to_vec();
    assert_eq!(page(0), [0, 0x80, 0x83, 0xb0, 0xb1, 0xb2]);
    assert_eq!(page(0x80), b"drive-scsi0");
    assert_eq!(page(0x83), b"\x02\x00\x00\x0bdrive-scsi0");
    let limits = page(0xb0);
    let word = |at: usize| u32::from_be_bytes(limits[at - 4..at].try_into().unwrap());
    assert_eq!((limits.len(), [20, 24, 28, 40].map(word)), (60, [1 << 21, 16, 8, 1 << 15]));
    assert_eq!((page(0xb1)[1], page(0xb2)[1]), (1, 0xe0));
    let capacity = [&[op::SERVICE_ACTION_IN, 0x10][..], &[0; 11], &[32]].concat();
    assert_eq!(bench.data(&capacity, 32)[6..15], [1, 0xff, 0, 0, 2, 0, 0, 3, 0x80]);
    assert_eq!(bench.data(&[op::MODE_SENSE_6, 0, 0x3f, 0, 4], 4), [43, 0, 0x10, 8]);
    assert_eq!(bench.data(&[op::MODE_SENSE_6, 0, 8, 0, 32], 32)[12..15], [8, 18, 4]);
    // REPORT SUPPORTED OPERATION CODES.
    assert_eq!(bench.ask(&[0xa3, 0x0c], &[], 512), Answer::Check(Sense::INVALID_OPERATION));
    bench.submit(REQUESTS, 0, &[op::INQUIRY, 0, 0, 0, 96], &[], 100);
    assert_eq!(bench.answer(REQUESTS).1, 64, "the residual");
}

#[test]
fn windows_addresses_the_disk_and_fits_its_largest_request_into_a_chain() {
    let mut bench = Bench::new();
    let mut config = [0; 36];
    bench.driver.device.read_window(0x2000, &mut config);
    assert_eq!((config[0], &config[28..]), (2, &[0, 0, 1, 0, 1, 0, 0, 0][..]));
    assert_eq!(config[8..12], TRANSFER_SECTORS_MAX.to_le_bytes());
    // A buffer for each page, one more for unaligned data, the header and the response.
    let (pages, piece) = (u64::from(TRANSFER_SECTORS_MAX / 8), 512);
    bench.piece = piece;
    let read = blocks(op::READ_10, 0, 0, pages as u32 + 1);
    let answer = bench.ask_at([1, 0, 0, 0], &read, (pages + 1) * piece);
    assert!(answer == Answer::Data(contents(pages as usize + 1)));
}

#[test]
fn a_chain_may_be_longer_than_its_queue() {
    let mut bench = Bench::new();
    // The header, the response and 127 sectors need 1,019 buffers of this size.
    bench.piece = 64;
    let data = vec![0x5a; 127 * 512];
    assert_eq!(bench.ask(&blocks(op::WRITE_10, 0, 0, 127), &data, 0), GOOD);
    assert!(bench.data(&blocks(op::READ_10, 0, 0, 127), 127 * 512) == data);
}

#[test]
fn invalid_commands_get_their_sense_data_and_change_nothing() {
    let mut bench = Bench::new();
    let (last, block) = (SECTORS as u64 - 1, vec![1; 512]);
    let check = Answer::Check;
    for ((cdb, data), expected) in [
        ((blocks(op::WRITE_10, 0, last, 2), vec![1; 1024]), check(Sense::OUT_OF_RANGE)),
        ((blocks(op::WRITE_16, 0, u64::MAX, 1), block.clone()), check(Sense::OUT_OF_RANGE)),
        ((blocks(op::WRITE_10, 0x20, 0, 1), block.clone()), check(Sense::INVALID_FIELD)),
        ((blocks(op::WRITE_10, 0, 0, 2), block.clone()), Answer::Response(OVERRUN)),
        ((blocks(op::WRITE_6, 0, 0, 0), block.clone()), Answer::Response(OVERRUN)),
        ((blocks(op::WRITE_SAME_16, 0, 0, 8), block), check(Sense::INVALID_PARAMETER)),
        ((blocks(op::WRITE_SAME_10, 0, 0, 0), vec![0; 512]), check(Sense::INVALID_FIELD)),
        ((blocks(op::VERIFY_10, 0, last, 2), vec![]), check(Sense::OUT_OF_RANGE)),
        (unmap(&[(0, 8), (last, 2)]), check(Sense::OUT_OF_RANGE)),
        (unmap(&[(0, 8); 17]), check(Sense::INVALID_PARAMETER)),
        ((blocks(op::UNMAP, 0, 0, 4), vec![0; 4]), check(Sense::PARAMETER_LENGTH)),
        ((vec![op::MODE_SENSE_6, 0, 0xc8], vec![]), check(Sense::SAVING_UNSUPPORTED)),
    ] {
        bench.submit(REQUESTS, 0, &cdb, &data, 0);
        assert_eq!(bench.answer(REQUESTS), (expected, data.len() as u32), "{cdb:02x?}");
    }
    assert_eq!(bench.ask_at([1, 0, 0, 1], &[op::INQUIRY, 0, 0, 0, 1], 1), Answer::Data(vec![0x7f]));
    assert_eq!(bench.ask_at([1, 0, 0, 1], &[op::TEST_UNIT_READY], 0), check(Sense::NO_SUCH_LUN));
    assert!(std::fs::read(bench.file.path()).unwrap() == contents(SECTORS));

    bench.put(REQUESTS, 0, &header(LUN_0, &[]), RESPONSE_BYTES - 1);
    wait_until("the device has stopped", || bench.driver.status() & 64 != 0);
}

#[test]
fn a_read_only_disk_is_write_protected() {
    let mut bench = Bench::with(true, |volume, memory| Disk::new(volume, 1, memory).unwrap());
    assert_eq!(bench.data(&[op::MODE_SENSE_6, 0, 0x3f, 0, 4], 4)[2], 0x90);
    let writes = [op::WRITE_10, op::WRITE_SAME_10].map(|it| (blocks(it, 0, 0, 1), vec![0; 512]));
    for (cdb, data) in writes.into_iter().chain([unmap(&[(0, 8)])]) {
        assert_eq!(bench.ask(&cdb, &data, 0), Answer::Check(Sense::WRITE_PROTECTED));
    }
}

#[test]
fn the_disk_behaves_like_its_model_across_migrations() {
    let (mut bench, mut model) = (Bench::new(), contents(SECTORS));
    let mut random = StdRng::seed_from_u64(1);
    for step in 0..400 {
        let count = random.random_range(1..=16u32);
        let first = random.random_range(0..=SECTORS as u64 - u64::from(count));
        let range = first as usize * 512..(first as usize + count as usize) * 512;
        let (queue, size) = (REQUESTS + random.random_range(0..2), random.random_range(0..4));
        let flags = if random.random() { 0x08 } else { 0 };
        bench.piece = random.random_range(40..3000);
        let mut expected = Vec::new();
        match random.random_range(0..6) {
            0 | 1 => {
                let code = [op::READ_6, op::READ_10, op::READ_12, op::READ_16][size];
                bench.submit(queue, 0, &blocks(code, flags, first, count), &[], range.len() as u64);
                expected = model[range].to_vec();
            }
            2 | 3 => {
                let code = [op::WRITE_6, op::WRITE_10, op::WRITE_12, op::WRITE_16][size];
                random.fill(&mut model[range.clone()]);
                bench.submit(queue, 0, &blocks(code, flags, first, count), &model[range], 0);
            }
            4 => {
                let code = [op::WRITE_SAME_10, op::WRITE_SAME_16][size % 2];
                bench.submit(queue, 0, &blocks(code, flags, first, count), &[0; 512], 0);
                model[range].fill(0);
            }
            _ => {
                let (cdb, list) = unmap(&[(first, count), (0, 0)]);
                bench.submit(queue, 0, &cdb, &list, 0);
                // A file's holes read as zeros.
                model[range].fill(0);
            }
        }
        if step % 40 == 0 {
            bench.migrate();
        }
        assert!(bench.answer(queue) == (Answer::Data(expected), 0), "step {step}");
    }
    assert_eq!(bench.ask(&[op::SYNCHRONIZE_CACHE_10], &[], 0), GOOD);
    assert!(std::fs::read(bench.file.path()).unwrap() == model);
}

#[test]
fn writes_are_tracked_and_fua_and_the_hosts_errors_are_passed_on() {
    let (mut bench, gate) = Bench::gated();

    bench.volume.tracker().start(bench.volume.bytes());
    for flags in [0, 0x08] {
        bench.submit(REQUESTS, 0, &blocks(op::WRITE_10, flags, 256, 1), &[0; 512], 0);
        wait_until("the write begins", || gate.held() == 1);
        assert_eq!(gate.has_durable_write(), flags != 0);
        gate.release(0, Err(std::io::Error::from_raw_os_error(libc::ENOSPC)));
        assert_eq!(bench.answer(REQUESTS), (Answer::Check(Sense::IO_ERROR), 512));
    }
    let written = bench.volume.tracker().take(bench.volume.bytes());
    assert_eq!(written.next_run(0).map(|run| run.0), Some(256 * 512));
    let (cdb, list) = unmap(&[(0, 8)]);
    bench.submit(REQUESTS, 0, &cdb, &list, 0);
    wait_until("the discard begins", || gate.held() == 1);
    gate.release(0, Err(std::io::Error::from_raw_os_error(libc::EOPNOTSUPP)));
    assert_eq!(bench.answer(REQUESTS), (GOOD, 0));
}

#[test]
fn growth_is_reported_once_by_an_event_and_by_a_unit_attention() {
    let mut bench = Bench::new();
    let event = [3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0x2a, 0x09, 0, 0];
    bench.grow(600);
    // Both wait through a migration, and the event for a buffer.
    bench.migrate();
    (1..3).for_each(|slot| bench.put(EVENT_QUEUE, slot, &[], 16));
    assert_eq!(bench.written(EVENT_QUEUE), event);
    bench.data(&[op::INQUIRY, 0, 0, 0, 36], 36);
    let read = blocks(op::READ_10, 0, 599, 1);
    assert_eq!(bench.ask(&read, &[], 512), Answer::Check(Sense::CAPACITY_CHANGED));
    assert_eq!((bench.data(&read, 512), bench.driver.used(EVENT_QUEUE)), (vec![0; 512], None));

    bench.grow(700);
    assert_eq!(bench.written(EVENT_QUEUE), event);
    let sense = [op::REQUEST_SENSE, 0, 0, 0, 18];
    assert_eq!(bench.data(&sense, 18), Sense::CAPACITY_CHANGED.data());
    assert_eq!(bench.data(&[op::READ_CAPACITY_10], 8)[..4], 699u32.to_be_bytes());
}

#[test]
fn a_reset_returns_waiting_requests_and_ends_after_those_in_flight() {
    let (mut bench, gate) = Bench::gated();
    let read = blocks(op::READ_10, 0, 0, 8);
    bench.throttle();
    bench.submit(REQUESTS, 1, &read, &[], 4096);
    wait_until("the first read begins", || gate.held() == 1);
    bench.submit(REQUESTS, 2, &read, &[], 4096);
    bench.put(CONTROL_QUEUE, 0, &management(5), 1);
    assert_eq!(bench.answer(REQUESTS), (Answer::Response(RESET), 4096));
    // Give a faulty reset time to end early.
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(bench.driver.used(CONTROL_QUEUE), None);
    gate.release_all();
    assert_eq!(bench.written(CONTROL_QUEUE), [0]);
    assert_eq!(bench.driver.used(REQUESTS), Some((1, 108 + 4096)));
    assert_eq!(bench.ask(&[op::TEST_UNIT_READY], &[], 0), GOOD);
    // ABORT TASK, and QUERY TASK, which is rejected.
    for (function, response) in [(0, 0), (6, 11)] {
        bench.put(CONTROL_QUEUE, 0, &management(function), 1);
        assert_eq!(bench.written(CONTROL_QUEUE), [response]);
    }
}

#[test]
fn a_request_that_waits_for_the_limits_migrates_and_runs_when_they_are_lifted() {
    let mut bench = Bench::new();
    let read = blocks(op::READ_10, 0, 0, 8);
    bench.throttle();
    bench.data(&read, 4096);
    bench.submit(REQUESTS + 1, 1, &read, &[], 4096);
    bench.migrate();
    assert_eq!(bench.ask(&[op::TEST_UNIT_READY], &[], 0), GOOD);
    assert_eq!(bench.driver.used(REQUESTS + 1), None);
    bench.volume.set_limits(DiskLimits::default(), Instant::now());
    bench.driver.device.check_queues();
    assert!(bench.answer(REQUESTS + 1) == (Answer::Data(contents(8)), 0));
}

#[test]
fn fuzz_virtio_scsi() {
    let file = file(SECTORS);
    let volume = open(&file, false);
    let make = |memory| -> (TestDriver, fuzz::Host) {
        (driver_of(Disk::new(volume.clone(), 1, memory).unwrap()), Box::new(|_| ()))
    };
    let seeds = [
        ((blocks(op::READ_10, 0, 3, 2), vec![]), 1024),
        ((blocks(op::WRITE_16, 8, 3, 1), vec![7; 512]), 0),
        ((blocks(op::WRITE_SAME_16, 8, 8, 16), vec![0; 512]), 0),
        (unmap(&[(8, 16)]), 0),
        ((vec![op::INQUIRY, 1, 0xb0, 0, 64], vec![]), 64),
        ((vec![op::MODE_SENSE_6, 0, 0x3f, 0, 64], vec![]), 64),
    ];
    let seeds = seeds.map(|((cdb, data), space)| {
        let request = (REQUESTS, [header(LUN_0, &cdb), data].concat(), 108 + space);
        let others = [(CONTROL_QUEUE, management(5), 1), (EVENT_QUEUE, vec![], 16)];
        fuzz::seed(&make, &[&[request], &others[..]].concat(), &[])
    });
    drover_fuzz::run("virtio_scsi", seeds, |input| {
        fuzz::play(&make, input);
        assert_eq!(file.as_file().metadata().unwrap().len(), SECTORS as u64 * 512);
    });
}
