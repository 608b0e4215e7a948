//! A migration between two processes over loopback or a link between two network namespaces,
//! and a plain copy of the same memory.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use drover_hv::memory::{self, GuestMemory, LOW_RAM_END};
use drover_hv::migratable::{MigratableDisk, MigratableVm, Shape};
use drover_hv::migration::{
    DestinationConfig, DestinationControl, DestinationOutcome, Extensions, Incoming, SourceConfig,
    SourceControl, SourceOutcome, policy, remove_handover, source,
};
use drover_hv::virtio::blk::Volume;
use drover_proto::v1::MigrationPhase;
use drover_vmm_api::sockets::connections;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::guest::ThreadVm;
use crate::{budget, timed, wake_ups_and_memory};

/// One huge page.
const BLOCK_BYTES: usize = 2 << 20;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Receives `handover.json`.
    dir: PathBuf,
    memory_mib: u64,
    /// The part of the memory that has random data.
    data_mib: u64,
    /// The guest's writes of 256 KiB of memory each second.
    memory_writes: u32,
    /// Also copy the file `source` in that directory to `destination`, under this many writes of
    /// 4 KiB each second.
    #[arg(long)]
    disk: Option<u32>,
    /// The file `destination` is a base, and not blank.
    #[arg(long)]
    based: bool,
    /// Take the data from the file `memory` in that directory.
    #[arg(long)]
    memory_file: bool,
    /// The part of the memory that the guest writes [default: that with data].
    #[arg(long)]
    written_mib: Option<u64>,
    /// Run the second process in this network namespace, where it has this address.
    #[arg(long, num_args = 2, value_names = ["NAMESPACE", "ADDRESS"])]
    peer: Vec<String>,
    #[arg(long, default_value_t = connections())]
    connections: u16,
    #[arg(long)]
    no_compression: bool,
    #[arg(long)]
    no_sendfile: bool,
    /// Kill the second process when this many MiB are sent.
    #[arg(long)]
    break_at_mib: Option<u64>,
    /// Be the second process.
    #[arg(long)]
    pub(crate) receive: bool,
}

impl Options {
    fn machine(&self, disk: &str) -> (ThreadVm, Shape) {
        let disks = Vec::from_iter(self.disk.map(|_| {
            let volume = Arc::new(Volume::open(&self.dir.join(disk), false).unwrap().uncached());
            MigratableDisk {
                volume,
                serial: "root".into(),
                shared: false,
                zeroed: self.receive && !self.based,
            }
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
            extra_slots: Vec::new(),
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
        let mut file = self.memory_file.then(|| File::open(self.dir.join("memory")).unwrap());
        for at in self.blocks(memory) {
            match &mut file {
                Some(file) => file.read_exact(&mut block).unwrap(),
                None => random.fill(&mut block[..]),
            }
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
        if self.disk.is_some() {
            let (file, mut at) = (File::open(self.dir.join(disk)).unwrap(), 0);
            while let Ok(start) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
                let end = rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(start)).unwrap();
                let count = file
                    .read_at(&mut block[..BLOCK_BYTES.min((end - start) as usize)], start)
                    .unwrap();
                // Zeros count as holes.
                let pages = block[..count].chunks(4096).zip((start..).step_by(4096));
                for (page, offset) in pages.filter(|(page, _)| *page != [0; 4096]) {
                    sum.update(&offset.to_le_bytes());
                    sum.update(page);
                }
                at = start + count as u64;
            }
        }
        sum.finalize()
    }
}

/// Prints its address first, and reads its memory only when standard input has ended.
pub(crate) fn receive(options: &Options) -> Value {
    let (mut vm, shape) = options.machine("destination");
    let address = options.peer.get(1).map_or("127.0.0.1", String::as_str);
    let incoming = Incoming::bind(&format!("{address}:0")).unwrap();
    let config = DestinationConfig {
        migration_id: "m".into(),
        token: "t".into(),
        shape,
        connections: options.connections,
        extensions: Extensions::ALL,
        based_disks: Vec::from_iter(options.based.then(|| "root".into())),
    };
    let control = DestinationControl::new(1).unwrap();
    if !options.peer.is_empty() {
        budget::follow(control.pacing.clone(), "rx");
    }
    println!("{}", incoming.address());
    let (outcome, _, cpu) = timed(|| incoming.run(&mut vm, &config, &control, &mut |_| {}));
    std::assert_matches!(outcome, DestinationOutcome::Running);
    let (wake_ups, peak_mib) = wake_ups_and_memory();
    std::io::read_to_string(std::io::stdin()).unwrap();
    let checksum = options.checksum(vm.memory(), "destination");
    json!({ "cpu_seconds": cpu, "wake_ups": wake_ups, "peak_mib": peak_mib, "checksum": checksum })
}

pub(crate) fn send(options: &Options) -> Value {
    let (mut vm, shape) = options.machine("source");
    options.fill(vm.memory());
    let mut command = Command::new(if options.peer.is_empty() { "env" } else { "ip" });
    command.args(options.peer.iter().take(1).flat_map(|name| ["netns", "exec", name]));
    command
        .arg(std::env::current_exe().unwrap())
        .args(std::env::args_os().skip(1))
        .arg("--receive");
    let mut receiver = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(receiver.stdout.take().unwrap()).lines().map(Result::unwrap);
    let config = SourceConfig {
        migration_id: "m".into(),
        token: "t".into(),
        address: lines.next().unwrap(),
        to_epoch: 1,
        limits: policy::limits(None, shape.memory_bytes, shape.disk_bytes()).unwrap(),
        connections: options.connections,
        extensions: Extensions { compress: !options.no_compression, ..Extensions::ALL },
        uses_sendfile: !options.no_sendfile,
        state_dir: options.dir.clone(),
        shape,
    };
    options.warm_free_pages();
    let written_bytes = options.written_mib.unwrap_or(options.data_mib) << 20;
    vm.write_memory(written_bytes.min(LOW_RAM_END), options.memory_writes);
    options.disk.inspect(|writes| vm.write_disk(*writes));
    let (control, slept) = (SourceControl::new(), wake_ups_and_memory().0);
    if !options.peer.is_empty() {
        budget::follow(control.pacing.clone(), "tx");
    }
    // The last report, and the first after the disk's passes.
    let (mut report, mut after_disk) = (None, None);
    let (outcome, seconds, cpu) = timed(|| {
        source::run(&mut vm, &config, Vec::new(), &control, &mut |seen| {
            let Some(seen) = &seen.report else { return };
            if seen.phase() == MigrationPhase::Copying && seen.disk_rounds > 0 {
                after_disk.get_or_insert_with(|| seen.clone());
            }
            if options.break_at_mib.is_some_and(|mib| seen.bytes_sent >> 20 >= mib) {
                receiver.kill().unwrap();
            }
            report = Some(seen.clone());
        })
    });
    let (wake_ups, peak_mib) = wake_ups_and_memory();
    if options.break_at_mib.is_some() {
        std::assert_matches!(outcome, SourceOutcome::Failed(_));
        receiver.wait().unwrap();
        return json!({});
    }
    std::assert_matches!(outcome, SourceOutcome::Succeeded);
    drop(receiver.stdin.take());
    let (checksum, report) = (options.checksum(vm.memory(), "source"), report.unwrap());
    let received: Value = serde_json::from_str(&lines.next().unwrap()).unwrap();
    assert_eq!(received["checksum"], checksum, "the memories or the disks differ");
    receiver.wait().unwrap();
    remove_handover(&options.dir).unwrap();
    let theirs = |name: &str| received[name].as_f64().unwrap();
    let mut figures = json!({
        "seconds": seconds, "cpu_seconds": cpu + theirs("cpu_seconds"),
        "downtime_ms": report.pause_us as f64 / 1e3, "sent_mib": report.bytes_sent >> 20,
        "wake_ups": (wake_ups - slept) as f64 + theirs("wake_ups"),
    });
    if let Some(disk) = after_disk.filter(|_| options.disk.is_some()) {
        figures["disk_seconds"] = json!(disk.total_us as f64 / 1e6);
        figures["disk_sent_mib"] = json!(disk.bytes_sent as f64 / f64::from(1 << 20));
        figures["throttled_seconds"] =
            json!(report.throttled_us.max(report.writes_paced_us) as f64 / 1e6);
        figures["peak_mib"] = json!(theirs("peak_mib").max(peak_mib as f64));
    }
    figures
}

/// Uses as many connections as a migration, and memory of the same kind.
pub(crate) fn plain_copy(options: &Options) -> Value {
    let [from, to] = &[(); 2].map(|()| memory::create(options.memory_mib << 20).unwrap());
    options.fill(from);
    options.warm_free_pages();
    let (blocks, listener) = (options.blocks(from), TcpListener::bind("127.0.0.1:0").unwrap());
    let slept = wake_ups_and_memory().0;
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
    json!({ "seconds": seconds, "cpu_seconds": cpu, "wake_ups": wake_ups_and_memory().0 - slept })
}
