//! Tests with a disk that loses unsynced writes in a power cut, and with damaged files.

use std::cell::{Cell, RefCell};

use drover_vmm_api::cpu::FeatureWord;
use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::memory::{self, GuestMemory, PAGE_BYTES};
use crate::migratable::DiskShape;
use crate::state::{MachineState, kind};

const PAGES: u64 = 640;
const SECTOR_BYTES: usize = 512;

/// A disk with a write cache. A power cut loses some of the sectors that were written since the
/// last sync.
struct Disk {
    /// The content, including unsynced writes.
    now: RefCell<Vec<u8>>,
    durable: RefCell<Vec<u8>>,
    /// How many further writes and syncs succeed.
    left: Cell<u64>,
    done: Cell<u64>,
}

impl Disk {
    fn new(bytes: Vec<u8>) -> Self {
        let (now, durable) = (RefCell::new(bytes.clone()), RefCell::new(bytes));
        Self { now, durable, left: Cell::new(u64::MAX), done: Cell::new(0) }
    }

    fn step(&self) -> io::Result<()> {
        let left = self.left.get().checked_sub(1).ok_or(io::ErrorKind::Other)?;
        self.left.set(left);
        self.done.set(self.done.get() + 1);
        Ok(())
    }

    /// The disk after a power cut.
    fn cut(&self, mut seed: u64) -> Self {
        let (now, mut left) = (self.now.borrow(), self.durable.borrow().clone());
        let sectors = left.chunks_mut(SECTOR_BYTES).zip(now.chunks(SECTOR_BYTES));
        for (left, now) in sectors.filter(|(left, now)| left != now) {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            if seed >> 63 == 1 {
                left.copy_from_slice(now);
            }
        }
        Self::new(left)
    }
}

impl StateFile for Disk {
    fn bytes(&self) -> u64 {
        self.now.borrow().len() as u64
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let (start, now) = (offset as usize, self.now.borrow());
        buffer.copy_from_slice(&now[start..start + buffer.len()]);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.step()?;
        let start = offset as usize;
        self.now.borrow_mut()[start..start + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.step()?;
        self.durable.borrow_mut().clone_from(&self.now.borrow());
        Ok(())
    }
}

fn shape() -> Shape {
    Shape {
        uid: "the-domain".into(),
        vcpus: 2,
        memory_bytes: PAGES * PAGE_BYTES,
        interfaces: vec![[2; 6].into()],
        disks: vec![DiskShape { serial: "root".into(), bytes: 4096, ..Default::default() }],
        cpu_features: vec![FeatureWord { leaf: 7, subleaf: 0, register: 1, bits: 3 }],
        machine_version: drover_types::MachineVersion::FIRST,
        cpu_model: Default::default(),
        extra_slots: Vec::new(),
    }
}

/// Memory with single pages, short and long runs, written zeros, and holes.
fn guest(seed: u64) -> GuestMemory {
    let memory = memory::create(PAGES * PAGE_BYTES).unwrap();
    for page in 0..PAGES {
        if page > 300 || page % 7 < 3 {
            let value = if page % 11 == 0 { 0 } else { page ^ seed << 20 };
            memory.write_obj(value, GuestAddress(page * PAGE_BYTES + page % 512 * 8)).unwrap();
        }
    }
    memory
}

fn contents(memory: &GuestMemory) -> Vec<u8> {
    let mut bytes = vec![0; (PAGES * PAGE_BYTES) as usize];
    memory.read_slice(&mut bytes, GuestAddress(0)).unwrap();
    bytes
}

fn machine_state(seed: u64) -> MachineState {
    let vcpu = state::section(kind::VCPU, 0, 1, |out| (0..300).for_each(|n| out.u64(n ^ seed)));
    MachineState { sections: vec![state::section(kind::VM, 0, 1, |out| out.u64(seed)), vcpu] }
}

fn write_to(disk: &Disk, seed: u64) -> Result<(), SaveError> {
    write_memory_to(disk, seed, &guest(seed))
}

fn write_memory_to(disk: &Disk, seed: u64, memory: &GuestMemory) -> Result<(), SaveError> {
    let header = Header {
        stage: Stage::Writing,
        id: [seed as u8; 16],
        uid: shape().uid,
        memory_bytes: shape().memory_bytes,
        record_bytes: 0,
        pages: 0,
    };
    write::begin(disk, &header)?;
    let image = state::encode(&machine_state(seed)).unwrap();
    let content = PausedGuest { shape: &shape(), image: &image, memory };
    let whole = write::write(disk, &header, &content, &|| Ok(()))?;
    write::commit(disk, &whole)
}

/// Restores memory and state; `None` when they were restored before.
fn read_from(disk: &Disk) -> Result<Option<(Vec<u8>, MachineState)>, RestoreError> {
    let Some(header) = read::open(disk, &shape().uid)? else { return Ok(None) };
    let memory = memory::create(PAGES * PAGE_BYTES).unwrap();
    let state = read::read(disk, &header, &shape(), &memory, &|| Ok(()))?;
    Ok(Some((contents(&memory), state)))
}

fn written(seed: u64) -> (Vec<u8>, MachineState) {
    (contents(&guest(seed)), machine_state(seed))
}

const DISK_BYTES: usize = (PAGES * PAGE_BYTES) as usize + (64 << 10);

/// A disk with a complete state, followed by non-zero bytes.
fn complete_state() -> Vec<u8> {
    let disk = Disk::new(vec![0xee; DISK_BYTES]);
    write_to(&disk, 1).unwrap();
    disk.durable.into_inner()
}

/// The offset of each record, and the end of the last one.
fn records(disk: &[u8]) -> Vec<usize> {
    let header = Header::decode(disk).unwrap();
    let start = format::RECORDS_START as usize;
    let (mut at, end) = (start, start + header.record_bytes as usize);
    let mut places = vec![at];
    while at < end {
        let length = u32::from_le_bytes(disk[at + 4..at + 8].try_into().unwrap());
        at += format::RECORD_HEADER_BYTES + length as usize + format::CRC_BYTES;
        places.push(at);
    }
    assert_eq!(at, end);
    places
}

#[test]
fn a_state_is_restored_once() {
    let disk = Disk::new(complete_state());
    assert!(records(&disk.now.borrow()).len() > 4);
    assert!(read_from(&disk).unwrap() == Some(written(1)));
    let header = read::open(&disk, "the-domain").unwrap().unwrap();
    write::mark_restored(&disk, &header).unwrap();
    for seed in 0..8 {
        assert!(
            read_from(&disk.cut(seed)).unwrap().is_none(),
            "restored before, also after a power cut"
        );
    }
    // The file can be used again.
    write_to(&disk, 2).unwrap();
    assert!(read_from(&disk).unwrap() == Some(written(2)));
}

/// After a power cut or an error of the disk at any step, the file has the old state, the new one
/// or none, but never an incomplete or mixed one.
#[test]
fn an_incomplete_state_is_never_restored() {
    let steps = {
        let disk = Disk::new(complete_state());
        write_to(&disk, 2).unwrap();
        disk.done.get()
    };
    assert!(steps >= 7, "{steps}");
    let mut seen = [0, 0, 0];
    for left in 0..=steps {
        for seed in 0..12 {
            let disk = Disk::new(complete_state());
            disk.left.set(left);
            assert_eq!(write_to(&disk, 2).is_ok(), left == steps);
            let after = disk.cut(seed * steps + left);
            match read_from(&after) {
                Ok(found) if found == Some(written(1)) => {
                    assert!(left <= 1, "the old one after {left} of {steps} steps");
                    seen[0] += 1;
                }
                Ok(found) => {
                    assert!(found == Some(written(2)));
                    // All but the last sync, at least.
                    assert!(left >= steps - 1, "the new one after {left} of {steps} steps");
                    seen[1] += 1;
                }
                Err(RestoreError::Incomplete) => seen[2] += 1,
                Err(error) => panic!("after {left} of {steps} steps: {error}"),
            }
        }
    }
    assert!(seen.iter().all(|times| *times > 0), "{seen:?}");
}

/// If the commit fails but the initial header can be rewritten, no complete state remains.
#[test]
fn a_state_that_cannot_be_completed_is_withdrawn() {
    struct FailingDisk<'a>(&'a Disk, Cell<bool>);
    impl StateFile for FailingDisk<'_> {
        fn bytes(&self) -> u64 {
            self.0.bytes()
        }
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
            self.0.read_at(buffer, offset)
        }
        fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            self.0.write_at(bytes, offset)
        }
        fn sync(&self) -> io::Result<()> {
            if self.1.replace(false) { Err(io::ErrorKind::Other.into()) } else { self.0.sync() }
        }
    }
    let disk = Disk::new(complete_state());
    let header = read::open(&disk, "the-domain").unwrap().unwrap();
    let fails = FailingDisk(&disk, Cell::new(true));
    std::assert_matches!(write::commit(&fails, &header), Err(SaveError::Write { .. }));
    std::assert_matches!(read_from(&disk.cut(0)), Err(RestoreError::Incomplete));
}

/// The error for an undersized file reports a sufficient size.
#[test]
fn a_small_target_is_refused() {
    let needed = *records(&complete_state()).last().unwrap();
    for bytes in [0, 512, 4096, 4608, 1 << 20, needed / 512 * 512, needed - 1] {
        let disk = Disk::new(vec![0; bytes]);
        let error = write_to(&disk, 1).unwrap_err();
        let text = format!(
            "path: has only {bytes} bytes; accepted: 69730304, the maximum size of the saved state"
        );
        assert_eq!(error.to_string(), text);
        assert!(read_from(&disk).is_err());
    }
    write_to(&Disk::new(vec![0; needed]), 1).unwrap();
}

/// Memory without zero pages, and with every second page zero, needs less than `ROOM_BYTES` more.
#[test]
fn reserved_overhead_is_sufficient() {
    for step in [1, 2] {
        let memory = guest(0);
        for page in (0..PAGES).step_by(step) {
            memory.write_obj(!page, GuestAddress(page * PAGE_BYTES)).unwrap();
        }
        let disk = Disk::new(vec![0; DISK_BYTES]);
        let mut header = read::open(&Disk::new(complete_state()), "the-domain").unwrap().unwrap();
        header.stage = Stage::Writing;
        let content = PausedGuest { shape: &shape(), image: &[], memory: &memory };
        let whole = write::write(&disk, &header, &content, &|| Ok(())).unwrap();
        // 32 bytes for each MiB, or 16 for each single page; then shape and end.
        let rest = whole.record_bytes - whole.pages * PAGE_BYTES;
        assert!(rest < 1024 + whole.pages * 16, "{rest} bytes for {} pages", whole.pages);
        assert!(rest < 1024 + PAGES * PAGE_BYTES - (whole.pages - 1) * PAGE_BYTES);
    }
}

#[test]
fn truncation_is_detected() {
    let disk = complete_state();
    let places = records(&disk);
    for place in &places {
        for cut in [place - 1, *place, place + 1, place + 8, place + 9] {
            if cut >= *places.last().unwrap() {
                continue;
            }
            // The rest of the file is missing, or zero.
            let error = read_from(&Disk::new(disk[..cut].to_vec())).unwrap_err();
            let text = error.to_string();
            assert!(text.contains("damaged") || text.contains("no saved state"), "{cut}: {text}");
            let mut zeros = disk.clone();
            zeros[cut..].fill(0);
            let error = read_from(&Disk::new(zeros)).unwrap_err().to_string();
            assert!(error.contains("damaged"), "{cut}: {error}");
        }
    }
}

/// Records of an earlier save, or in another order, are detected.
#[test]
fn records_belong_to_their_save_and_offset() {
    let (mut disk, other) = (complete_state(), Disk::new(vec![0; DISK_BYTES]));
    write_to(&other, 2).unwrap();
    let places = records(&disk);
    let last = places.len() - 2;
    let other = other.now.into_inner();
    assert_eq!(records(&other), places);
    disk[places[last]..places[last + 1]].copy_from_slice(&other[places[last]..places[last + 1]]);
    let error = read_from(&Disk::new(disk)).unwrap_err().to_string();
    assert!(error.contains("has the wrong checksum"), "{error}");
}

/// The error names the property that differs.
#[test]
fn a_mismatch_is_named() {
    let disk = Disk::new(complete_state());
    let header = read::open(&disk, "the-domain").unwrap().unwrap();
    let refused = |change: &dyn Fn(&mut Shape)| {
        let mut mine = shape();
        change(&mut mine);
        let memory = memory::create(mine.memory_bytes).unwrap();
        read::read(&disk, &header, &mine, &memory, &|| Ok(())).unwrap_err().to_string()
    };
    let begin = "the saved state is incompatible with this machine: ";
    for (change, text) in [
        (&(|s: &mut Shape| s.memory_bytes *= 2) as &dyn Fn(&mut Shape), "memory_bytes: 2621440; "),
        (&|s| s.vcpus = 1, "vcpus: 2; accepted: 1"),
        (&|s| s.interfaces.clear(), "interfaces: "),
        (&|s| s.disks.clear(), "disks: 1; accepted: 0"),
        (&|s| s.disks[0].bytes = 8192, "disks[0].bytes: 4096; accepted: 8192"),
        (&|s| s.cpu_features.clear(), "cpu: CPUID 0x7.0 ebx lacks bits 0x00000003"),
    ] {
        let error = refused(change);
        assert!(error.starts_with(&format!("{begin}{text}")), "{error}");
    }
    let foreign = read::open(&disk, "another").unwrap_err().to_string();
    let text = "the saved state belongs to another domain: uid: the-domain; accepted: another";
    assert_eq!(foreign, text);
    for bytes in [vec![0; DISK_BYTES], vec![0; 512]] {
        let error = read_from(&Disk::new(bytes)).unwrap_err().to_string();
        assert_eq!(error, "contains no saved state");
    }
    let mut newer = complete_state();
    newer[8] = 2;
    let error = read_from(&Disk::new(newer)).unwrap_err().to_string();
    assert_eq!(error, "the saved state has version 2; accepted: 1");
}

/// A save is either cancelled or completes.
#[test]
fn a_save_is_cancelled_or_completes() {
    let control = SaveControl::new();
    assert!(control.close() && !control.cancel() && !control.is_cancelled());
    let control = SaveControl::new();
    assert!(control.cancel() && control.cancel() && !control.close() && control.is_cancelled());
}

proptest! {
    #[test]
    fn every_damaged_byte_is_detected(at in any::<prop::sample::Index>(), flip in 1u8..) {
        let mut disk = complete_state();
        let end = *records(&disk).last().unwrap();
        let at = at.index(end);
        disk[at] ^= flip;
        // Bytes between the header's sector and the first record are not used.
        let unused = (512..4096).contains(&at);
        prop_assert_eq!(read_from(&Disk::new(disk)).is_ok(), unused);
    }

    /// Arbitrary bytes as a header, and as the first record.
    #[test]
    fn arbitrary_headers_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let _ = Header::decode(&bytes);
        let mut disk = complete_state();
        let start = format::RECORDS_START as usize;
        disk[start..start + bytes.len()].copy_from_slice(&bytes);
        prop_assert!(bytes.is_empty() || read_from(&Disk::new(disk)).is_err());
    }
}

/// An input is the header's sector and the records. Their checksums are corrected, so that changes reach
/// the parsers.
#[test]
fn fuzz_saved_state() {
    const START: usize = format::RECORDS_START as usize;
    let restores = |input: &[u8]| {
        let Some((header, mut rest)) = input.split_at_checked(SECTOR_BYTES) else { return false };
        let mut file = header[..SECTOR_BYTES - format::CRC_BYTES].to_vec();
        file.extend(crc32fast::hash(&file).to_le_bytes());
        file.resize(START, 0);
        let id = Header::decode(&file).map(|header| header.id).unwrap_or_default();
        for number in 0.. {
            let Some((head, tail)) = rest.split_first_chunk::<8>() else { break };
            let length = u32::from_le_bytes(head[4..].try_into().unwrap()) as usize;
            let Some((payload, [_, _, _, _, next @ ..])) = tail.split_at_checked(length) else {
                break;
            };
            let crc = format::record_crc(&id, number, head, payload);
            file.extend([head, payload, &crc.to_le_bytes()].concat());
            rest = next;
        }
        file.extend(rest);
        let (disk, memory) = (Disk::new(file), memory::create(PAGES * PAGE_BYTES).unwrap());
        let Ok(Some(header)) = read::open(&disk, &shape().uid) else { return false };
        read::read(&disk, &header, &shape(), &memory, &|| Ok(())).is_ok()
    };
    let (disk, memory) =
        (Disk::new(vec![0; DISK_BYTES]), memory::create(PAGES * PAGE_BYTES).unwrap());
    memory.write_obj(1_u8, GuestAddress(3 * PAGE_BYTES)).unwrap();
    write_memory_to(&disk, 1, &memory).unwrap();
    let file = disk.durable.into_inner();
    let seed = [&file[..SECTOR_BYTES], &file[START..*records(&file).last().unwrap()]].concat();
    assert!(restores(&seed));
    drover_fuzz::run("saved_state", [seed], |input| {
        restores(input);
    });
}

/// Only a host with KVM can resume these guests, as `e2e/tests/released.rs` does.
#[test]
fn the_saved_guest_of_each_release_is_read_whole() {
    let dir = tempfile::tempdir().unwrap();
    for (minor, data) in drover_test_skip::released::unpack(dir.path()) {
        let volumes = std::fs::read_dir(data.join("host/srv/pool/volumes")).unwrap();
        let starts = volumes.map(|file| {
            // The guest's few pages are at the start of the volume.
            let (file, mut start) = (std::fs::File::open(file.unwrap().path()), Vec::new());
            io::Read::read_to_end(&mut io::Read::take(file.unwrap(), 1 << 20), &mut start).unwrap();
            start
        });
        let saved = starts.into_iter().find(|start| start.starts_with(b"DROVSAVE"));
        let saved = saved.unwrap_or_else(|| panic!("0.{minor}.0 has no saved guest"));
        let (start, uid) = (format::RECORDS_START as usize, Header::decode(&saved).unwrap().uid);
        let (record, rest) = saved[start..].split_at(format::RECORD_HEADER_BYTES);
        let shape = &rest[..u32::from_le_bytes(record[4..].try_into().unwrap()) as usize];
        let shape = Shape::decode(&mut state::Decoder::new(shape)).unwrap();
        let (disk, memory) = (Disk::new(saved), memory::create(shape.memory_bytes).unwrap());
        let header = read::open(&disk, &uid).unwrap().unwrap();
        let state = read::read(&disk, &header, &shape, &memory, &|| Ok(())).unwrap();
        assert!(state.sections.len() > 5 && header.pages > 0, "0.{minor}.0: {header:?}");
    }
}
