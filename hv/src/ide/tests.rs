//! Tests of the CD drives through their ports, as drivers and hostile guests use them.

use std::sync::atomic::AtomicU64;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use vm_memory::{Bytes, GuestAddress};

use super::drive::Sense;
use super::*;
use crate::memory;
use crate::test_fuzz::{self, FuzzedDevice, HOST, MEMORY, READ, WRITE};

const SECTORS: usize = 256;
const BUS_MASTER: u16 = 0xc000;
const TEST_UNIT_READY: [u8; 1] = [0];
const OPCODES: [u8; 18] = [
    0, 3, 0x12, 0x1b, 0x1e, 0x25, 0x28, 0x2b, 0x43, 0x46, 0x4a, 0x51, 0x5a, 0xa8, 0xad, 0xbb, 0xbd,
    0xbe,
];

/// Counts rising edges.
struct Line(Arc<AtomicU64>);

impl LevelLine for Line {
    fn set(&self, active: bool) {
        self.0.fetch_add(active.into(), Ordering::SeqCst);
    }
}

struct Guest {
    ide: Ide,
    memory: GuestMemory,
    edges: Arc<AtomicU64>,
    medium: Arc<Volume>,
    content: Vec<u8>,
}

fn controller(memory: &GuestMemory, edges: &Arc<AtomicU64>, medium: &Arc<Volume>) -> Ide {
    let ide = Ide::new(memory, [(); 2].map(|()| Box::new(Line(Arc::clone(edges))) as _));
    ide.change_medium(1, Some(Arc::clone(medium))).unwrap();
    ide
}

fn read_10(first: u32, count: u16) -> Vec<u8> {
    [&[0x28, 0][..], &first.to_be_bytes(), &[0], &count.to_be_bytes()].concat()
}

impl Guest {
    fn new() -> Self {
        let mut content = vec![0; SECTORS * 2048];
        StdRng::seed_from_u64(1).fill_bytes(&mut content);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &content).unwrap();
        let medium = Arc::new(Volume::open(file.path(), true).unwrap());
        Self { content, ..Self::with(medium) }
    }

    fn with(medium: Arc<Volume>) -> Self {
        let (memory, edges) = (memory::create(1 << 20).unwrap(), Arc::default());
        let ide = controller(&memory, &edges, &medium);
        ide.write_config(0x20, &u32::from(BUS_MASTER).to_le_bytes());
        ide.write_config(4, &[5]);
        Self { ide, memory, edges, medium, content: Vec::new() }
    }

    fn migrate(&mut self) {
        let state = self.save();
        self.restore(&state).unwrap();
    }

    fn get(&self, port: u16) -> u8 {
        let mut byte = [0];
        assert!(self.ide.read_port(port, &mut byte));
        byte[0]
    }

    fn set(&self, port: u16, value: u8) {
        assert!(self.ide.write_port(port, &[value]));
    }

    fn send(&self, command: &[u8], is_dma: bool, block_limit: u16) {
        let [low, high] = block_limit.to_le_bytes();
        for (port, value) in [(0x1f1, is_dma.into()), (0x1f4, low), (0x1f5, high), (0x1f7, 0xa0)] {
            self.set(port, value);
        }
        assert_eq!((self.get(0x1f7), self.get(0x1f2)), (0x58, 1));
        let mut packet = command.to_vec();
        packet.resize(12, 0);
        packet.chunks(2).for_each(|word| assert!(self.ide.write_port(0x1f0, word)));
    }

    /// Reads all PIO data blocks, and calls `between` after each access.
    fn receive(&mut self, mut between: impl FnMut(&mut Self)) -> Result<Vec<u8>, u8> {
        let mut data = Vec::new();
        while self.get(0x1f7) & 0x08 != 0 {
            let mut block = vec![0; u16::from_le_bytes([self.get(0x1f4), self.get(0x1f5)]).into()];
            for part in block.chunks_mut(1024) {
                self.ide.read_port(0x1f0, part);
                between(self);
            }
            data.extend(block);
        }
        assert_eq!(self.get(0x1f2), 3);
        if self.get(0x1f7) & 1 == 0 { Ok(data) } else { Err(self.get(0x1f1) >> 4) }
    }

    fn run(&mut self, command: &[u8]) -> Result<Vec<u8>, Sense> {
        self.send(command, false, 0xffff);
        self.receive(|_| ()).map_err(|key| {
            let sense = self.run(&[0x03, 0, 0, 0, 18]).unwrap();
            assert_eq!(sense[2], key);
            Sense([key, sense[12], sense[13]])
        })
    }

    fn media_event(&mut self) -> [u8; 2] {
        let reply = self.run(&[0x4a, 1, 0, 0, 0x10, 0, 0, 0, 8]).unwrap();
        [reply[4], reply[5]]
    }
}

#[test]
fn drivers_find_a_master_and_no_slave() {
    let guest = Guest::new();
    guest.set(0x1f2, 0x55);
    guest.set(0x3f6, 0x04);
    assert_eq!(guest.get(0x3f6), 0x80);
    guest.set(0x3f6, 0);
    assert_eq!([1, 2, 3, 4, 5, 7].map(|at| guest.get(0x1f0 + at)), [1, 1, 1, 0x14, 0xeb, 0]);
    guest.set(0x1f7, 0xec);
    assert_eq!((guest.get(0x1f7), guest.get(0x1f1)), (0x51, 4));
    guest.set(0x177, 0xa1);
    let mut data = [0; 512];
    guest.ide.read_port(0x170, &mut data);
    assert_eq!(
        (&data[..2], &data[20..24], &data[54..60]),
        (&[0xc0, 0x85][..], &b"DC 2"[..], &b"rDvore"[..])
    );
    assert_eq!((guest.get(0x177), guest.edges.load(Ordering::SeqCst)), (0x50, 2));
    guest.set(0x1f6, 0x10);
    guest.set(0x1f7, 0xa1);
    assert_eq!((guest.get(0x1f2), guest.get(0x1f7)), (0, 0));
}

#[test]
fn the_medium_is_one_data_track() {
    let mut guest = Guest::new();
    assert_eq!(guest.run(&[0x25]).unwrap(), [0, 0, 0, 255, 0, 0, 8, 0]);
    let tracks = [0, 18, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0, 0, 0x14, 0xaa, 0, 0, 0, 1, 0];
    assert_eq!(guest.run(&[0x43, 0, 0, 0, 0, 0, 0, 1, 0]).unwrap(), tracks);
    assert_eq!(guest.run(&[0x43, 2, 2, 0, 0, 0, 0, 1, 0]).unwrap().len(), 4 + 4 * 11);
    assert_eq!(guest.run(&[0x46, 0, 0, 0, 0, 0, 0, 0, 8]).unwrap()[7], 0x08);
    assert_eq!(guest.run(&[0x12, 0, 0, 0, 5]).unwrap(), [5, 0x80, 0, 0x21, 31]);
    assert_eq!(guest.run(&read_10(255, 2)), Err(Sense::OUT_OF_RANGE));
    assert_eq!(guest.run(&[0x2a]), Err(Sense::INVALID_COMMAND));
}

#[test]
fn pio_reads_survive_a_migration_at_any_point() {
    let mut random = StdRng::seed_from_u64(37);
    let mut guest = Guest::new();
    for limit in [0, 511, 2048, 5000, 0xffff].repeat(4) {
        let first = random.random_range(0..SECTORS / 2);
        let count = random.random_range(0..SECTORS / 2);
        guest.send(&read_10(first as u32, count as u16), false, limit);
        let data = guest.receive(|guest| {
            if random.random_bool(0.1) {
                guest.migrate();
            }
        });
        assert!(data.unwrap() == guest.content[first * 2048..][..count * 2048], "{limit}");
    }
}

#[test]
fn dma_scatters_the_data_and_raises_one_interrupt() {
    let mut guest = Guest::new();
    let table: [u32; 6] = [0x2_0000, 0, 0x1000, 0x800, 0x4_0000, 1 << 31];
    guest.memory.write_obj(table, GuestAddress(0x100)).unwrap();
    guest.ide.write_port(BUS_MASTER + 4, &0x100_u32.to_le_bytes());
    guest.send(&read_10(3, 65), true, 0);
    guest.migrate();
    guest.set(BUS_MASTER, 0x09);
    assert_eq!((guest.get(BUS_MASTER + 2), guest.get(0x1f7)), (0x04, 0x50));
    assert_eq!(guest.edges.load(Ordering::SeqCst), 1);
    let mut data = vec![0; 65 * 2048];
    for (at, range) in
        [(0x2_0000, 0..0x1_0000), (0x1000, 0x1_0000..0x1_0800), (0x4_0000, 0x1_0800..0x2_0800)]
    {
        guest.memory.read_slice(&mut data[range], GuestAddress(at)).unwrap();
    }
    assert!(data == guest.content[3 * 2048..][..data.len()]);
    guest.set(BUS_MASTER + 2, 0x04);
    assert_eq!(guest.get(BUS_MASTER + 2), 0);
}

#[test]
fn the_guest_learns_of_each_change_of_the_medium() {
    let mut guest = Guest::new();
    assert_eq!((guest.run(&TEST_UNIT_READY), guest.media_event()), (Ok(vec![]), [0, 2]));
    guest.run(&[0x1e, 0, 0, 0, 1]).unwrap();
    assert_eq!(guest.run(&[0x1b, 0, 0, 0, 2]), Err(Sense::REMOVAL_PREVENTED));
    guest.send(&read_10(0, 200), false, 0xffff);
    guest.ide.change_medium(1, None).unwrap();
    assert_eq!(guest.receive(|_| ()), Err(Sense::NO_MEDIUM.key()));
    assert_eq!((guest.run(&TEST_UNIT_READY), guest.media_event()), (Err(Sense::NO_MEDIUM), [3, 0]));
    guest.ide.change_medium(1, Some(Arc::clone(&guest.medium))).unwrap();
    guest.migrate();
    assert_eq!((guest.media_event(), guest.media_event()), ([2, 2], [0, 2]));
    assert_eq!(guest.run(&read_10(0, 1)), Err(Sense::MEDIUM_CHANGED));
    assert_eq!(guest.run(&read_10(0, 1)).unwrap(), guest.content[..2048]);
    guest.run(&[0x1b, 0, 0, 0, 2]).unwrap();
    assert_eq!((guest.run(&TEST_UNIT_READY), guest.media_event()), (Err(Sense::NO_MEDIUM), [3, 1]));
}

#[test]
fn rate_limits_delay_only_the_drives_own_ports() {
    let mut guest = Guest::new();
    let limits = DiskLimits { bytes_per_second: 2048, ..DiskLimits::default() };
    guest.ide.set_limits(1, limits).unwrap();
    guest.run(&read_10(0, 200)).unwrap();
    assert_eq!(guest.ide.delay(0x1f7).as_secs().div_ceil(100), 2);
    assert_eq!([0x177, 0x3f8].map(|port| guest.ide.delay(port)), [Duration::ZERO; 2]);
}

#[test]
fn a_hostile_guest_cannot_break_a_drive() {
    let mut random = StdRng::seed_from_u64(6);
    let mut guest = Guest::new();
    let ports: Vec<u16> = (0x1f0..0x1f8).chain([0x3f6]).chain(BUS_MASTER..BUS_MASTER + 8).collect();
    let sparse = |random: &mut StdRng| if random.random_bool(0.3) { random.random() } else { 0u8 };
    for _ in 0..30_000 {
        let port = ports[random.random_range(0..ports.len())];
        let length = [1, 1, 2, 4, 1024][random.random_range(0..5)];
        let mut data: Vec<u8> = (0..length).map(|_| sparse(&mut random)).collect();
        match random.random_range(0..20) {
            0..6 => assert!(guest.ide.read_port(port, &mut data)),
            6..14 => assert!(guest.ide.write_port(port, &data)),
            14 => guest.memory.write_slice(&data, GuestAddress(0)).unwrap(),
            15 => guest.migrate(),
            _ => {
                let mut packet = [(); 12].map(|()| sparse(&mut random));
                packet[0] = OPCODES[random.random_range(0..OPCODES.len())];
                guest.set(0x1f6, 0);
                guest.send(&packet, random.random(), random.random());
            }
        }
    }
    guest.ide.change_medium(1, Some(Arc::clone(&guest.medium))).unwrap();
    guest.set(0x3f6, 0x04);
    guest.set(0x3f6, 0);
    assert_eq!(guest.run(&TEST_UNIT_READY), Err(Sense::MEDIUM_CHANGED));
    assert!(guest.run(&read_10(0, SECTORS as u16)).unwrap() == guest.content);
}

impl FuzzedDevice for Guest {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn write(&mut self, port: u32, data: &[u8]) {
        if !data.is_empty() {
            self.ide.write_port(port as u16, data);
        }
    }

    fn read(&mut self, port: u32, data: &mut [u8]) {
        if !data.is_empty() {
            self.ide.read_port(port as u16, data);
        }
    }

    fn configure(&mut self, offset: usize, data: &[u8]) {
        self.ide.write_config(offset, data);
    }

    fn host(&mut self, inserts: u32, _: &[u8]) {
        self.ide.change_medium(1, (inserts % 2 == 1).then(|| Arc::clone(&self.medium))).unwrap();
    }

    fn save(&mut self) -> MachineState {
        MachineState { sections: self.ide.save(0) }
    }

    fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        self.ide = controller(&self.memory, &self.edges, &self.medium);
        self.ide.restore(0, state)
    }
}

#[test]
fn fuzz_ide() {
    let medium = Guest::new().medium;
    let seed = |opcode, is_dma: bool| {
        let mut packet = read_10(3, 2);
        packet.resize(12, 0);
        packet[0] = opcode;
        let table = [0x1000_u32, 0x800, 0x2000, 1 << 31].map(u32::to_le_bytes).concat();
        let mut script = drover_fuzz::Script::default().with(MEMORY, 0, &table);
        for (port, value) in [(0x1f1, is_dma.into()), (0x1f4, 0), (0x1f5, 8), (0x1f7, 0xa0)] {
            script = script.with(WRITE, port, &[value]);
        }
        let script = script.with(WRITE, 0x1f0, &packet).with(WRITE, BUS_MASTER.into(), &[9]);
        let script = script.with(READ, 0x1f0, &[0; 8]).with(READ, 0x1f7, &[0]);
        test_fuzz::finish(script.with(HOST, 1, &[]))
    };
    let seeds = OPCODES.map(|opcode| seed(opcode, false)).into_iter().chain([seed(0x28, true)]);
    drover_fuzz::run("ide", seeds, |input| test_fuzz::play(Guest::with(medium.clone()), input));
}
