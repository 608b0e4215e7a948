//! Tests that replay drivers' accesses, compare the disk with a model, and interrupt its work.

use std::time::Instant;

use drover_vmm_api::config::{DiskLimits, DiskTopology};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tempfile::NamedTempFile;
use vm_memory::{Bytes, GuestAddress};

use super::drive::{NCQ_ERROR_LOG, code, feature};
use super::fis::{Registers, checksum, error};
use super::port::command::{OVERRIDE_BUSY, RECEIVE, RECEIVING, RUNNING, START};
use super::port::register::*;
use super::port::{interrupt, received};
use super::*;
use crate::memory::{self, GuestMemory};
use crate::pci::tests::TestWiring;
use crate::pci::{MsiMessage, PinLines};
use crate::platform::{TestLine, WriteOutcome};
use crate::test_fuzz::{self, FuzzedDevice};
use crate::virtio::blk::Volume;
use crate::virtio::blk::tests::{Gate, contents, file, open};
use crate::virtio::tests::wait_until;

const SECTORS: usize = 512;
const SLOT: u8 = 16;
/// The places of the driver's structures in memory. Each slot has a table and a buffer.
const LIST: u64 = 0x1000;
const FRAMES: u64 = 0x2000;
const TABLES: u64 = 0x1_0000;
const BUFFERS: u64 = 0x4_0000;
const BUFFER_BYTES: u64 = 0x2_0000;
const MEMORY_BYTES: u64 = 8 << 20;
const MSI_CAPABILITY: usize = 0x40;
const READY: u32 = 0x50;
const ABORTED: u32 = 0x0451;

type Frame = [u8; fis::BYTES];

struct Bench {
    ahci: Arc<Ahci>,
    memory: GuestMemory,
    volume: Arc<Volume>,
    line: TestLine,
    wiring: Arc<TestWiring>,
    /// The length of the regions into which data are cut.
    piece: u64,
}

fn frame(code: u8, features: u16, lba: u64, count: u16, device: u8) -> Frame {
    let [low, high] = features.to_le_bytes();
    let mut frame = Registers { lba, device, count }.frame([0x27, 0x80, code, low]);
    frame[11] = high;
    frame
}

fn simple(code: u8) -> Frame {
    frame(code, 0, 0, 0, 0)
}

fn sectors(code: u8, first: u64, count: u16) -> Frame {
    frame(code, 0, first, count, 0x40)
}

fn queued(code: u8, tag: u8, first: u64, count: u16) -> Frame {
    frame(code, count, first, u16::from(tag) << 3, 0x40)
}

fn buffer(slot: u8) -> GuestAddress {
    GuestAddress(BUFFERS + u64::from(slot) * BUFFER_BYTES)
}

fn word(data: &[u8], index: usize) -> u16 {
    u16::from_le_bytes([data[2 * index], data[2 * index + 1]])
}

impl Bench {
    fn new() -> (Self, NamedTempFile) {
        let file = file(SECTORS);
        (Self::on(open(&file, false), memory::create(MEMORY_BYTES).unwrap()), file)
    }

    fn on(volume: Arc<Volume>, memory: GuestMemory) -> Self {
        Self::with(Disk::new(volume, 1, memory).unwrap())
    }

    /// A started controller whose requests wait at a gate.
    fn gated() -> (Self, Gate) {
        let (gate, memory) = (Gate::default(), memory::create(MEMORY_BYTES).unwrap());
        let bench = Self::with(gate.disk(open(&file(SECTORS), false), 1, memory));
        bench.start();
        (bench, gate)
    }

    fn with(disk: Disk) -> Self {
        let (memory, volume) = (disk.memory.clone(), disk.volume.clone());
        let (line, wiring) = (TestLine::default(), Arc::new(TestWiring::default()));
        let pin = PinLines::new(|_| Box::new(line.clone())).pin(SLOT);
        let description = Description::new("QM00001", DiskTopology::default()).with_qemu_names();
        let ahci = Arc::new(Ahci::new(disk, description, SLOT, wiring.clone(), pin).unwrap());
        Self { ahci, memory, volume, line, wiring, piece: 4 << 20 }
    }

    fn host(&self, offset: u64) -> u32 {
        let mut data = [0; 4];
        self.ahci.read_window(offset, &mut data);
        u32::from_le_bytes(data)
    }

    fn set_host(&self, offset: u64, value: u32) {
        self.ahci.write_window(offset, &value.to_le_bytes());
    }

    fn get(&self, offset: u64) -> u32 {
        self.host(register::PORT + offset)
    }

    fn set(&self, offset: u64, value: u32) {
        self.set_host(register::PORT + offset, value);
    }

    fn config(&self, offset: usize) -> u32 {
        let mut data = [0; 4];
        self.ahci.read_config(offset, &mut data);
        u32::from_le_bytes(data)
    }

    fn bytes(&self, address: GuestAddress, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.memory.read_slice(&mut bytes, address).unwrap();
        bytes
    }

    fn received(&self, offset: u64) -> Vec<u8> {
        self.bytes(GuestAddress(FRAMES + offset), fis::BYTES)
    }

    /// Resets the controller, and starts its port.
    fn start(&self) {
        self.set_host(register::CONTROL, register::AHCI_ENABLE | register::RESET);
        assert_eq!(self.host(register::CONTROL), register::AHCI_ENABLE);
        self.set(COMMAND_LIST, LIST as u32);
        self.set(RECEIVED_FIS, FRAMES as u32);
        self.set(COMMAND, RECEIVE | START);
    }

    fn enable_interrupts(&self) {
        self.set(INTERRUPT_ENABLE, u32::MAX);
        self.set_host(register::CONTROL, register::INTERRUPT_ENABLE);
    }

    fn enable_msi(&self) {
        self.ahci.write_config(MSI_CAPABILITY + 4, &0xfee0_0000_u32.to_le_bytes());
        self.ahci.write_config(MSI_CAPABILITY + 12, &[0x41, 0]);
        self.ahci.write_config(MSI_CAPABILITY + 2, &[1, 0]);
    }

    /// The recovery from an error (section 6.2.2).
    fn restart(&self) {
        self.set(COMMAND, RECEIVE);
        wait_until("the port stops", || self.get(COMMAND) & RUNNING == 0);
        self.set(INTERRUPT_STATUS, u32::MAX);
        self.set(COMMAND, RECEIVE | START);
    }

    /// Writes a slot's header and table, with regions for this much of its buffer.
    fn prepare(&self, slot: u8, frame: Frame, bytes: u64) {
        let table = TABLES + u64::from(slot) * 0x1000;
        self.memory.write_slice(&frame, GuestAddress(table)).unwrap();
        for (offset, at) in (0..bytes).step_by(self.piece as usize).zip((0x80..).step_by(16)) {
            let region = [buffer(slot).0 + offset, (self.piece.min(bytes - offset) - 1) << 32];
            self.memory.write_obj(region, GuestAddress(table + at)).unwrap();
        }
        let header = [5 | bytes.div_ceil(self.piece) << 16, table];
        self.memory.write_obj(header, GuestAddress(LIST + 32 * u64::from(slot))).unwrap();
    }

    fn issue_queued(&self, code: u8, tag: u8, first: u64, count: u16) {
        self.prepare(tag, queued(code, tag, first, count), u64::from(count) * 512);
        self.set(ACTIVE, 1 << tag);
        self.set(ISSUED, 1 << tag);
    }

    fn has_failed(&self) -> bool {
        self.get(INTERRUPT_STATUS) & interrupt::TASK_FILE_ERROR != 0
    }

    /// Waits for the command in slot 0, and returns the task file.
    fn wait(&self) -> u32 {
        wait_until("the command's end", || self.get(ISSUED) & 1 == 0 || self.has_failed());
        self.get(TASK_FILE)
    }

    fn run(&self, frame: Frame, bytes: u64) -> u32 {
        self.prepare(0, frame, bytes);
        self.set(INTERRUPT_STATUS, u32::MAX);
        self.set(ISSUED, 1);
        self.wait()
    }

    fn data(&self, frame: Frame, bytes: usize) -> Vec<u8> {
        assert_eq!(self.run(frame, bytes as u64), READY);
        self.bytes(buffer(0), bytes)
    }

    fn identify(&self) -> Vec<u8> {
        self.data(simple(code::IDENTIFY_DEVICE), 512)
    }

    fn state(&self) -> MachineState {
        self.ahci.pause().unwrap();
        MachineState { sections: self.ahci.save(SLOT.into()) }
    }

    /// Moves the guest to a new controller.
    fn move_to(&mut self, state: &MachineState) -> Result<(), StateError> {
        *self = Self { piece: self.piece, ..Self::on(self.volume.clone(), self.memory.clone()) };
        self.ahci.pause().unwrap();
        self.ahci.restore(SLOT.into(), state).map(|()| self.ahci.resume())
    }

    fn migrate(&mut self) {
        self.move_to(&self.state()).unwrap();
    }
}

#[test]
fn seabios_probes_for_a_cd_drive_first_and_then_reads_the_disk() {
    let (bench, _file) = Bench::new();
    assert_eq!([0, 8].map(|at| bench.config(at)), [0x2922_8086, 0x0106_0102]);
    bench.ahci.write_config(4, &[6, 0]);
    assert_eq!(bench.ahci.window(), Some((bench.config(0x24).into(), 0x1000)));
    bench.start();
    assert_eq!(bench.host(register::PORTS_IMPLEMENTED), 1);
    assert_eq!((bench.get(SATA_STATUS) & 7, bench.get(TASK_FILE) & 0x89), (3, 0));
    // IDENTIFY PACKET DEVICE. Older versions see its error only in the received frame.
    assert_eq!(bench.run(simple(0xa1), 512), ABORTED);
    assert_eq!(bench.get(INTERRUPT_STATUS), interrupt::TASK_FILE_ERROR | interrupt::REGISTERS);
    assert_eq!(bench.received(received::REGISTERS)[2..4], [0x51, error::ABORTED]);
    bench.restart();
    let identity = bench.identify();
    assert_ne!(bench.get(INTERRUPT_STATUS) & interrupt::PIO_SETUP, 0);
    assert_eq!(bench.received(received::PIO_SETUP)[2], 0x58);
    assert_eq!([83, 100, 88].map(|at| word(&identity, at)), [0x7400, SECTORS as u16, 0x203f]);
    // A command without data still has a region, of 4 GiB at address 0.
    bench.prepare(0, frame(code::SET_FEATURES, feature::SET_TRANSFER_MODE.into(), 0, 0x42, 0), 1);
    bench.memory.write_obj([0, u64::MAX << 32], GuestAddress(TABLES + 0x80)).unwrap();
    bench.set(ISSUED, 1);
    assert_eq!((bench.wait(), word(&bench.identify(), 88)), (READY, 0x043f));
    assert!(bench.data(sectors(code::READ_DMA, 0, 0), 256 * 512) == contents(256));
    assert!(!bench.line.is_active());
}

#[test]
fn ovmf_starts_and_stops_the_port_for_each_command_and_checks_the_byte_count() {
    let (bench, _file) = Bench::new();
    bench.start();
    bench.set(COMMAND, RECEIVE);
    bench.set(SATA_CONTROL, 0x300);
    assert_eq!((bench.get(SATA_STATUS) & 0xf, bench.get(SIGNATURE)), (3, 0x101));
    let commands =
        [(simple(code::IDENTIFY_DEVICE), 512), (frame(code::READ_DMA_EXT, 0, 1, 9, 0xe0), 4608)];
    for (frame, bytes) in commands {
        bench.set(COMMAND, RECEIVE | START);
        assert_eq!(bench.run(frame, bytes), READY);
        assert_eq!(bench.memory.read_obj::<u32>(GuestAddress(LIST + 4)).unwrap(), bytes as u32);
        bench.set(COMMAND, RECEIVE);
        assert_eq!(bench.get(COMMAND) & (RUNNING | RECEIVING), RECEIVING);
        bench.set(COMMAND, 0);
        assert_eq!(bench.get(COMMAND) & RECEIVING, 0);
    }
    assert!(bench.bytes(buffer(0), 4608) == contents(10)[512..]);
}

#[test]
fn grub_marks_every_command_as_queued_and_recovers_with_a_device_reset() {
    let (bench, _file) = Bench::new();
    bench.start();
    bench.set(ACTIVE, 1);
    assert_eq!(bench.run(sectors(code::READ_DMA, SECTORS as u64, 1), 512), 0x1051);
    assert_eq!(bench.get(ISSUED), 1, "it takes a cleared bit for success");
    bench.set(COMMAND, RECEIVE);
    bench.set(COMMAND, RECEIVE | OVERRIDE_BUSY);
    assert_eq!(bench.get(COMMAND) & OVERRIDE_BUSY, 0);
    bench.set(COMMAND, RECEIVE | START);
    bench.set(ACTIVE, 1);
    assert_eq!(bench.run(simple(code::DEVICE_RESET), 0), READY);
    assert!(bench.data(sectors(code::READ_DMA, 0, 1), 512) == contents(1));
}

#[test]
fn gnu_mach_gets_its_interrupts_through_the_pin() {
    let (mut bench, _file) = Bench::new();
    bench.start();
    bench.enable_interrupts();
    bench.identify();
    wait_until("the interrupt", || bench.line.is_active());
    bench.migrate();
    assert!(bench.line.is_active() && bench.config(4) & 1 << 19 != 0);
    bench.ahci.write_config(4, &command::INTX_DISABLE.to_le_bytes());
    assert!(!bench.line.is_active());
    bench.ahci.write_config(4, &[6, 0]);
    assert_eq!((bench.line.is_active(), bench.host(register::INTERRUPT_STATUS)), (true, 1));
    bench.set(INTERRUPT_STATUS, bench.get(INTERRUPT_STATUS));
    assert_eq!((bench.line.is_active(), bench.host(register::INTERRUPT_STATUS)), (false, 0));
    bench.identify();
    wait_until("the next interrupt", || bench.line.is_active());
    bench.ahci.release();
    assert!(!bench.line.is_active());
}

#[test]
fn linux_resets_the_link_and_queues_commands_with_msi() {
    let (mut bench, _file) = Bench::new();
    bench.enable_msi();
    let message = MsiMessage { address: 0xfee0_0000, data: 0x41 };
    assert_eq!(bench.wiring.staged.lock().unwrap().last(), Some(&(0, message)));
    bench.start();
    bench.set(COMMAND, RECEIVE);
    bench.set(SATA_CONTROL, 0x301);
    assert_eq!((bench.get(SATA_STATUS), bench.get(TASK_FILE) & 0x80), (0, 0x80));
    bench.set(SATA_CONTROL, 0x300);
    assert_eq!((bench.get(SATA_STATUS), bench.get(TASK_FILE)), (0x113, 0x150));
    bench.set(COMMAND, RECEIVE | START);
    for (control, task_file) in [(0x04, 0x180), (0, 0x150)] {
        let mut reset = [0; fis::BYTES];
        (reset[0], reset[15]) = (0x27, control);
        assert_eq!(bench.run(reset, 0), task_file);
    }
    assert_eq!(bench.received(received::REGISTERS)[..5], [0x34, 0x40, 0x50, 1, 1]);

    let identity = bench.identify();
    let text =
        |words: std::ops::Range<usize>| words.flat_map(|at| word(&identity, at).to_be_bytes());
    let name = String::from_utf8(text(27..34).chain(text(10..14)).collect()).unwrap();
    assert_eq!((name.as_str(), checksum(&identity)), ("QEMU HARDDISK QM00001 ", 0));
    assert_eq!([75, 76, 106, 169].map(|at| word(&identity, at)), [31, 0x102, 0x6003, 1]);
    assert_eq!(word(&bench.data(sectors(code::READ_LOG_EXT, 0, 1), 512), 0x10), 1);

    bench.set(INTERRUPT_STATUS, u32::MAX);
    bench.enable_interrupts();
    bench.issue_queued(code::READ_QUEUED, 7, 0, 8);
    wait_until("a message", || bench.wiring.raised(0) == 1);
    assert_eq!([INTERRUPT_STATUS, ACTIVE].map(|at| bench.get(at)), [interrupt::DEVICE_BITS, 0]);
    assert_eq!(bench.received(received::DEVICE_BITS)[..5], [0xa1, 0x40, 0x50, 0, 0x80]);
    // An interrupt that is still pending is repeated after a migration and after an acknowledgement.
    bench.migrate();
    assert_eq!(bench.wiring.raised(0), 1);
    bench.set_host(register::INTERRUPT_STATUS, 1);
    assert_eq!(bench.wiring.raised(0), 1);
    bench.set(INTERRUPT_STATUS, interrupt::DEVICE_BITS);
    bench.set_host(register::INTERRUPT_STATUS, 1);
    assert_eq!((bench.wiring.raised(0), bench.line.edges()), (0, 0));
}

#[test]
fn a_queued_error_is_reported_after_the_other_commands_and_is_in_the_log() {
    let (mut bench, gate) = Bench::gated();
    bench.issue_queued(code::WRITE_QUEUED, 3, 17, 1);
    bench.issue_queued(code::READ_QUEUED, 1, 0, 1);
    wait_until("both begin", || gate.held() == 2);
    assert_eq!((bench.get(ISSUED), gate.has_durable_write()), (0, false));
    gate.release(0, Err(std::io::Error::from_raw_os_error(libc::ENOSPC)));
    assert!(bench.ahci.pause_within(Duration::from_millis(10)).is_err() && !bench.has_failed());
    bench.issue_queued(code::READ_QUEUED, 2, 0, 1);
    gate.release_all();
    wait_until("the error", || bench.has_failed());
    bench.migrate();
    assert_eq!([ACTIVE, TASK_FILE].map(|at| bench.get(at)), [1 << 3 | 1 << 2, ABORTED]);
    bench.restart();
    let log = bench.data(sectors(code::READ_LOG_EXT, NCQ_ERROR_LOG, 1), 512);
    assert_eq!((&log[..5], checksum(&log)), (&[3, 0, 0x51, error::ABORTED, 17][..], 0));
}

/// FreeBSD and Windows issue several of them at once.
#[test]
fn commands_that_are_not_queued_run_in_order_and_stop_at_an_error() {
    let (bench, gate) = Bench::gated();
    let commands =
        [(5, sectors(code::WRITE_DMA_FUA_EXT, 0, 1)), (4, simple(0xff)), (0, simple(code::IDLE))];
    for (slot, frame) in commands {
        bench.prepare(slot, frame, 512);
        bench.set(ISSUED, 1 << slot);
    }
    wait_until("the write begins", || gate.held() == 1);
    assert_eq!((bench.get(ISSUED), gate.has_durable_write()), (0b11_0001, true));
    gate.release_all();
    wait_until("the error", || bench.has_failed());
    assert_eq!((bench.get(ISSUED), bench.get(COMMAND) >> 8 & 0x1f), (0b1_0001, 4));
}

#[test]
fn a_stopped_port_runs_until_the_host_has_ended_its_requests() {
    let stops: [fn(&Bench); 2] = [|bench| bench.set(COMMAND, RECEIVE), Bench::start];
    for stop in stops {
        let (bench, gate) = Bench::gated();
        bench.issue_queued(code::READ_QUEUED, 0, 0, 1);
        wait_until("the read begins", || gate.held() == 1);
        stop(&bench);
        assert_eq!((bench.get(COMMAND) & RUNNING, bench.get(TASK_FILE) & 0x80), (RUNNING, 0x80));
        // An impatient driver uses the slot again.
        bench.set(COMMAND, RECEIVE | START);
        bench.prepare(0, simple(code::IDLE), 0);
        bench.set(ISSUED, 1);
        gate.release_all();
        assert_eq!((bench.wait(), bench.get(INTERRUPT_STATUS)), (READY, interrupt::REGISTERS));
    }
}

#[test]
fn a_stop_holds_its_vcpu_until_stalled_requests_have_left_the_buffers() {
    for (offset, value) in [
        (register::PORT + COMMAND, RECEIVE),
        (register::PORT + SATA_CONTROL, 0x301),
        (register::CONTROL, register::RESET),
    ] {
        let ((bench, gate), bus) = (Bench::gated(), crate::pci::tests::bus(&[]));
        bus.add(SLOT, bench.ahci.clone());
        bench.ahci.write_config(4, &[6, 0]);
        let write = |offset: u64, value: u32| {
            bus.write_memory(crate::pci::window_start(SLOT) + offset, &value.to_le_bytes())
        };
        bench.memory.write_slice(&[0xaa; 512], buffer(1)).unwrap();
        bench.issue_queued(code::READ_QUEUED, 0, 0, 1);
        bench.issue_queued(code::WRITE_QUEUED, 1, 5, 1);
        wait_until("both begin", || gate.held() == 2);
        assert!(matches!(write(register::PORT + INTERRUPT_ENABLE, 0), WriteOutcome::Done));
        let WriteOutcome::Pending(has_ended) = write(offset, value) else {
            panic!("the write to {offset:#x} is not pending");
        };
        for _ in 0..2 {
            // A pause collects the requests that have ended, and then times out.
            assert!(bench.ahci.pause_within(Duration::from_millis(2)).is_err() && !has_ended());
            gate.execute_first(&bench.volume);
        }
        wait_until("the vCPU continues", has_ended);
        assert!(bench.bytes(buffer(0), 512) == contents(1));

        // The driver reuses the write's buffer, and recovers.
        bench.memory.write_slice(&[0x55; 512], buffer(1)).unwrap();
        bench.start();
        bench.issue_queued(code::READ_QUEUED, 0, 5, 1);
        wait_until("the read begins", || gate.held() == 1);
        gate.execute_first(&bench.volume);
        wait_until("the read ends", || bench.get(ACTIVE) == 0);
        assert!(bench.bytes(buffer(0), 512) == [0xaa; 512]);
        assert!(matches!(write(offset, value), WriteOutcome::Done), "an idle port stops at once");
    }
}

#[test]
fn writes_are_durable_while_the_write_cache_is_off() {
    let (bench, gate) = Bench::gated();
    let disable = frame(code::SET_FEATURES, feature::DISABLE_WRITE_CACHE.into(), 0, 0, 0);
    for (frame, is_write) in [(disable, false), (sectors(code::WRITE_DMA, 0, 1), true)] {
        bench.prepare(0, frame, 512);
        bench.set(ISSUED, 1);
        wait_until("the flush or the write begins", || gate.held() == 1);
        assert_eq!(gate.has_durable_write(), is_write);
        gate.release_all();
        assert_eq!(bench.wait(), READY);
    }
    assert_eq!(word(&bench.identify(), 85) & 1 << 5, 0);
}

#[test]
fn optional_and_obsolete_commands_succeed_as_in_qemu() {
    let (bench, file) = Bench::new();
    bench.start();
    let codes = [code::SECURITY_FREEZE_LOCK, code::SET_MULTIPLE_MODE, 0x10, 0x70, 0x91];
    let features = [0x05, 0x42, 0x67, 0x69, 0x85, 0x96, 0x9a, 0xc2];
    let features = features.map(|subcommand| frame(code::SET_FEATURES, subcommand, 0, 0, 0));
    for frame in codes.into_iter().chain(0x94..=0x99).map(simple).chain(features) {
        assert_eq!(bench.run(frame, 0), READY, "{frame:02x?}");
    }
    for code in [code::READ_NATIVE_MAX_ADDRESS, code::READ_NATIVE_MAX_ADDRESS_EXT] {
        assert_eq!(bench.run(sectors(code, 0, 0), 0), READY);
        assert_eq!(bench.received(received::REGISTERS)[4..8], [0xff, 0x01, 0, 0x40]);
    }
    assert_eq!(bench.run(simple(code::EXECUTE_DEVICE_DIAGNOSTIC), 0), 0x100 | READY);
    assert_eq!(bench.get(INTERRUPT_STATUS), interrupt::REGISTERS);
    assert!(std::fs::read(file.path()).unwrap() == contents(SECTORS));

    for (write, read) in [(0x31, 0x21), (0x3c, 0x21), (0xcb, 0xc9)] {
        bench.memory.write_slice(&[write; 512], buffer(0)).unwrap();
        bench.data(sectors(write, 3, 1), 512);
        bench.memory.write_slice(&[0; 512], buffer(0)).unwrap();
        assert!(bench.data(sectors(read, 3, 1), 512) == [write; 512]);
    }
}

#[test]
fn invalid_commands_fail_and_change_nothing() {
    let (bench, file) = Bench::new();
    bench.start();
    bench.memory.write_obj([8 << 48, 2 << 48 | 511u64], buffer(0)).unwrap();
    for (frame, bytes, task_file) in [
        (sectors(code::WRITE_DMA_EXT, SECTORS as u64 - 1, 2), 1024, 0x1051),
        (frame(code::WRITE_DMA, 0, 0, 1, 0x41), 512, 0x1051),
        (frame(code::DATA_SET_MANAGEMENT, 1, 0, 1, 0x40), 512, 0x1051),
        (sectors(code::WRITE_DMA_EXT, 0, 2), 1022, ABORTED),
        (frame(code::WRITE_SECTORS, 0, 1, 1, 0), 512, ABORTED),
        (queued(code::WRITE_QUEUED, 1, 0, 1), 512, ABORTED),
        ([0; fis::BYTES], 0, ABORTED),
    ] {
        bench.run(frame, bytes);
        wait_until("the error", || bench.has_failed());
        assert_eq!(bench.get(TASK_FILE), task_file, "{frame:02x?}");
        bench.restart();
    }
    bench.prepare(0, sectors(code::WRITE_DMA, 0, 1), 512);
    bench.memory.write_obj(u64::MAX - 1, GuestAddress(TABLES + 0x80)).unwrap();
    bench.set(ISSUED, 1);
    assert_eq!(bench.wait(), ABORTED);
    drop(bench);

    let bench = Bench::on(open(&file, true), memory::create(MEMORY_BYTES).unwrap());
    bench.start();
    assert_eq!(bench.run(sectors(code::WRITE_DMA, 0, 1), 512), ABORTED);
    assert!(std::fs::read(file.path()).unwrap() == contents(SECTORS));
}

#[test]
fn the_disk_behaves_like_its_model_across_migrations() {
    let ((mut bench, file), mut model) = (Bench::new(), contents(SECTORS));
    let mut random = StdRng::seed_from_u64(1);
    bench.start();
    for step in 0..60 {
        bench.piece = 2 * random.random_range(20..3000);
        // Queued commands, each in its own 16 sectors.
        let mut tags = Vec::from_iter(0..32u8);
        tags.shuffle(&mut random);
        let mut reads = Vec::new();
        for (&tag, area) in tags.iter().zip(0..random.random_range(1..=32)) {
            let (first, count) =
                (16 * area + random.random_range(0..8), random.random_range(1..=8));
            let range = first * 512..(first + count) * 512;
            let code = if random.random() { code::READ_QUEUED } else { code::WRITE_QUEUED };
            if code == code::READ_QUEUED {
                reads.push((tag, range));
            } else {
                random.fill(&mut model[range.clone()]);
                bench.memory.write_slice(&model[range], buffer(tag)).unwrap();
            }
            bench.issue_queued(code, tag, first as u64, count as u16);
        }
        if step % 6 == 0 {
            bench.migrate();
        }
        wait_until("the queue is empty", || bench.get(ACTIVE) == 0);
        for (tag, range) in reads {
            assert!(bench.bytes(buffer(tag), range.len()) == model[range], "step {step}");
        }

        let (first, count) = (random.random_range(0..SECTORS - 16), random.random_range(2..=16));
        let (range, kind) = (first * 512..(first + count) * 512, random.random_range(0..6));
        let (first, count) = (first as u64, count as u16);
        let [read, write] = [
            [code::READ_SECTORS, code::WRITE_SECTORS_EXT],
            [code::READ_SECTORS_EXT, code::WRITE_MULTIPLE],
            [code::READ_MULTIPLE, code::WRITE_MULTIPLE_EXT],
            [code::READ_MULTIPLE_EXT, code::WRITE_DMA],
            [code::READ_DMA, code::WRITE_DMA_EXT],
            [code::READ_DMA_EXT, code::WRITE_SECTORS],
        ][kind];
        if step % 3 == 0 {
            let ranges = [1 << 48 | first, u64::from(count - 1) << 48 | (first + 1)];
            bench.memory.write_slice(&[0; 512], buffer(0)).unwrap();
            bench.memory.write_obj(ranges, buffer(0)).unwrap();
            bench.data(frame(code::DATA_SET_MANAGEMENT, 1, 0, 1, 0x40), 512);
            // A file's holes read as zeros.
            model[range.clone()].fill(0);
        } else {
            random.fill(&mut model[range.clone()]);
            bench.memory.write_slice(&model[range.clone()], buffer(0)).unwrap();
            bench.data(sectors(write, first, count), range.len());
        }
        bench.memory.write_slice(&[1; 512], buffer(0)).unwrap();
        assert!(
            bench.data(sectors(read, first, count), range.len()) == model[range],
            "step {step}"
        );
    }
    assert_eq!(bench.run(simple(code::FLUSH_CACHE_EXT), 0), READY);
    assert!(std::fs::read(file.path()).unwrap() == model);
}

#[test]
fn a_command_that_waits_for_the_limits_migrates_and_does_not_delay_recovery() {
    let (mut bench, _file) = Bench::new();
    let limits = DiskLimits { bytes_per_second: 1, bytes_burst: 3600, ..Default::default() };
    bench.volume.set_limits(limits, Instant::now());
    bench.start();
    bench.data(sectors(code::READ_DMA, 0, 8), 4096);
    bench.issue_queued(code::READ_QUEUED, 1, 0, 8);
    std::thread::sleep(Duration::from_millis(20));
    bench.restart();
    bench.identify();
    bench.issue_queued(code::READ_QUEUED, 2, 0, 8);
    bench.migrate();
    assert_eq!(bench.get(ACTIVE), 1 << 2);
    bench.volume.set_limits(DiskLimits::default(), Instant::now());
    bench.ahci.handle().check_queues();
    wait_until("the read", || bench.get(ACTIVE) == 0);
    assert!(bench.bytes(buffer(2), 4096) == contents(8));
}

#[test]
fn the_guest_keeps_the_old_size_until_it_restarts() {
    let (mut bench, file) = Bench::new();
    let before = bench.state();
    file.as_file().set_len(600 * 512).unwrap();
    bench.volume.measure_again().unwrap();
    bench.migrate();
    bench.start();
    assert_eq!(word(&bench.identify(), 100), SECTORS as u16);
    let restarted = Bench::on(bench.volume.clone(), bench.memory.clone());
    restarted.start();
    assert_eq!(word(&restarted.identify(), 100), 600);
    let refusal = bench.move_to(&before).unwrap_err().to_string();
    assert_eq!(refusal, "state: blk sectors is 512; accepted: 600");
}

impl FuzzedDevice for Bench {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn write(&mut self, address: u32, data: &[u8]) {
        self.ahci.write_window((address % BAR_BYTES).into(), &data[..data.len().min(8)]);
    }

    fn read(&mut self, address: u32, data: &mut [u8]) {
        let length = data.len().min(8);
        self.ahci.read_window((address % BAR_BYTES).into(), &mut data[..length]);
    }

    fn configure(&mut self, offset: usize, data: &[u8]) {
        self.ahci.write_config(offset, data);
    }

    fn host(&mut self, _: u32, _: &[u8]) {
        crate::virtio::fuzz::serve(self.ahci.handle());
    }

    fn save(&mut self) -> MachineState {
        self.state()
    }

    fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        self.move_to(state)
    }
}

#[test]
fn fuzz_ahci() {
    let file = file(SECTORS);
    let volume = open(&file, false);
    let make = || {
        let bench = Bench::on(volume.clone(), memory::create(MEMORY_BYTES).unwrap());
        bench.start();
        bench.enable_interrupts();
        bench
    };
    let seeds = [
        simple(code::IDENTIFY_DEVICE),
        sectors(code::WRITE_DMA_EXT, 3, 1),
        sectors(code::READ_LOG_EXT, NCQ_ERROR_LOG, 1),
        frame(code::DATA_SET_MANAGEMENT, 1, 0, 1, 0x40),
        frame(code::SET_FEATURES, feature::DISABLE_WRITE_CACHE.into(), 0, 0, 0),
    ];
    let seeds = seeds.map(|frame| {
        let (bench, port) = (make(), |offset| (register::PORT + offset) as u32);
        let script = test_fuzz::record(&bench.memory, BUFFERS + 8, || {
            bench.prepare(0, frame, 512);
            bench.prepare(1, queued(code::READ_QUEUED, 1, 0, 2), 1024);
            bench.memory.write_obj(8u64 << 48, buffer(0)).unwrap();
        });
        let script = script
            .with(test_fuzz::WRITE, port(ACTIVE), &[2, 0, 0, 0])
            .with(test_fuzz::WRITE, port(ISSUED), &[3, 0, 0, 0])
            .with(test_fuzz::HOST, 0, &[])
            .with(test_fuzz::READ, port(TASK_FILE), &[0; 4])
            .with(test_fuzz::WRITE, port(SATA_CONTROL), &[1, 0, 0, 0]);
        test_fuzz::finish(script)
    });
    drover_fuzz::run("ahci", seeds, |input| {
        test_fuzz::play(make(), input);
        assert_eq!(file.as_file().metadata().unwrap().len(), SECTORS as u64 * 512);
    });
}
