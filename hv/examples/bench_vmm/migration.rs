//! A migration between two processes over loopback, and a plain copy of the same memory.

use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use drover_hv::memory::{self, GuestMemory, LOW_RAM_END};
use drover_hv::migratable::{MigratableDisk, MigratableVm, Shape};
use drover_hv::migration::{
    DestinationConfig, DestinationControl, DestinationOutcome, Incoming, SourceConfig,
    SourceControl, SourceOutcome, policy, remove_handover, source,
};
use drover_hv::virtio::blk::Volume;
use drover_vmm_api::sockets::connections;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::guest::ThreadVm;
use crate::timed;

/// One huge page.
const BLOCK_BYTES: usize = 2 << 20;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Receives `handover.json`.
    dir: PathBuf,
    memory_mib: u64,
    /// The part of the memory that has random data.
    data_mib: u64,
    writes_per_second: u32,
    /// Also copy the file `source` in that directory to `destination`.
    #[arg(long)]
    disk: bool,
    /// Be the second process.
    #[arg(long)]
    pub(crate) receive: bool,
}

impl Options {
    fn machine(&self, disk: &str) -> (ThreadVm, Shape) {
        let disks = Vec::from_iter(self.disk.then(|| {
            let volume = Arc::new(Volume::open(&self.dir.join(disk), false).unwrap().uncached());
            MigratableDisk { volume, serial: "root".into(), shared: false, zeroed: self.receive }
        }));
        let shape = Shape {
            uid: "bench".into(),
            vcpus: 1,
            memory_bytes: self.memory_mib << 20,
            interfaces: Vec::new(),
            disks: disks.iter().map(MigratableDisk::shape).collect(),
            cpu_features: Vec::new(),
            machine_version: drover_types::MachineVersion::FIRST,
            cpu_model: Default::default(),
        };
        (ThreadVm::new(memory::create(shape.memory_bytes).unwrap(), disks), shape)
    }

    /// The blocks with data.
    fn blocks(&self, memory: &GuestMemory) -> Vec<GuestAddress> {
        let all =
            memory.iter().flat_map(|it| (it.start_addr().0..it.last_addr().0).step_by(BLOCK_BYTES));
        all.map(GuestAddress).take((self.data_mib << 20) as usize / BLOCK_BYTES).collect()
    }

    fn fill(&self, memory: &GuestMemory) {
        let (mut random, mut block) = (SmallRng::seed_from_u64(0), vec![0u8; BLOCK_BYTES]);
        for at in self.blocks(memory) {
            random.fill(&mut block[..]);
            memory.write_slice(&block, at).unwrap();
        }
    }

    /// A virtual machine may have returned its free pages to its own host. Their first use would then
    /// take longer than the copy, and depend on what ran before.
    pub(crate) fn warm_free_pages(&self) {
        self.fill(&memory::create(self.memory_mib << 20).unwrap());
    }

    /// Covers the memory, and the disk in the file of this name.
    fn checksum(&self, memory: &GuestMemory, disk: &str) -> u32 {
        let (mut sum, mut block) = (crc32fast::Hasher::new(), vec![0; BLOCK_BYTES]);
        for at in self.blocks(memory) {
            memory.read_slice(&mut block, at).unwrap();
            sum.update(&block);
        }
        if self.disk {
            let mut file = std::fs::File::open(self.dir.join(disk)).unwrap();
            while let count @ 1.. = file.read(&mut block).unwrap() {
                sum.update(&block[..count]);
            }
        }
        sum.finalize()
    }
}

/// Prints its address first, and reads its memory only when standard input has ended.
pub(crate) fn receive(options: &Options) -> Value {
    let (mut vm, shape) = options.machine("destination");
    let incoming = Incoming::bind("127.0.0.1:0").unwrap();
    let config = DestinationConfig {
        migration_id: "m".into(),
        token: "t".into(),
        shape,
        connections: connections(),
    };
    let control = DestinationControl::new(1).unwrap();
    println!("{}", incoming.address());
    let (outcome, _, cpu) = timed(|| incoming.run(&mut vm, &config, &control, &mut |_| {}));
    assert!(matches!(outcome, DestinationOutcome::Running), "{outcome:?}");
    std::io::read_to_string(std::io::stdin()).unwrap();
    json!({ "cpu_seconds": cpu, "checksum": options.checksum(vm.memory(), "destination") })
}

pub(crate) fn send(options: &Options) -> Value {
    let (mut vm, shape) = options.machine("source");
    options.fill(vm.memory());
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(std::env::args_os().skip(1)).arg("--receive");
    let mut receiver = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(receiver.stdout.take().unwrap()).lines().map(Result::unwrap);
    let config = SourceConfig {
        migration_id: "m".into(),
        token: "t".into(),
        address: lines.next().unwrap(),
        to_epoch: 1,
        limits: policy::limits(
            None,
            shape.memory_bytes,
            shape.disks.iter().map(|it| it.bytes).sum(),
        )
        .unwrap(),
        connections: connections(),
        state_dir: options.dir.clone(),
        shape,
    };
    options.warm_free_pages();
    vm.start((options.data_mib << 20).min(LOW_RAM_END), options.writes_per_second);
    let mut report = None;
    let (outcome, seconds, cpu) = timed(|| {
        source::run(&mut vm, &config, Vec::new(), &SourceControl::new(), &mut |seen| {
            report.clone_from(&seen.report)
        })
    });
    assert!(matches!(outcome, SourceOutcome::Succeeded), "{outcome:?}");
    drop(receiver.stdin.take());
    let (checksum, report) = (options.checksum(vm.memory(), "source"), report.unwrap());
    let received: Value = serde_json::from_str(&lines.next().unwrap()).unwrap();
    assert_eq!(received["checksum"], checksum, "the memories or the disks differ");
    receiver.wait().unwrap();
    remove_handover(&options.dir).unwrap();
    json!({
        "seconds": seconds, "cpu_seconds": cpu + received["cpu_seconds"].as_f64().unwrap(),
        "downtime_ms": report.pause_us as f64 / 1e3, "sent_mib": report.bytes_sent >> 20,
    })
}

/// Uses as many connections as a migration, and memory of the same kind.
pub(crate) fn plain_copy(options: &Options) -> Value {
    let [from, to] = &[(); 2].map(|()| memory::create(options.memory_mib << 20).unwrap());
    options.fill(from);
    options.warm_free_pages();
    let (blocks, listener) = (options.blocks(from), TcpListener::bind("127.0.0.1:0").unwrap());
    let ((), seconds, cpu) = timed(|| {
        std::thread::scope(|scope| {
            for part in blocks.chunks(blocks.len().div_ceil(connections().into())) {
                let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let mut receiver = listener.accept().unwrap().0;
                let slices = |memory| {
                    part.iter().map(move |at| {
                        GuestMemoryBackend::get_slice(memory, *at, BLOCK_BYTES).unwrap()
                    })
                };
                scope.spawn(move || {
                    slices(from).for_each(|it| {
                        it.write_all_volatile_to(0, &mut sender, BLOCK_BYTES).unwrap()
                    })
                });
                scope.spawn(move || {
                    slices(to).for_each(|it| {
                        it.read_exact_volatile_from(0, &mut receiver, BLOCK_BYTES).unwrap()
                    })
                });
            }
        });
    });
    json!({ "seconds": seconds, "cpu_seconds": cpu })
}
