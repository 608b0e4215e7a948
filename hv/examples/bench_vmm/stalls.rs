//! Searches for a request that a virtio disk never completes, or never signals.
//!
//! Under steady load, the next notification or interrupt hides a lost one. So each short burst of
//! requests is awaited to its end, and only by interrupts.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_hv::platform::ThreadedDevice as _;
use drover_hv::virtio::VirtioPci;
use drover_hv::virtio::blk::Volume;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT};

use crate::driver::{self, Kind, Queue};

const FILE_BYTES: u64 = 64 << 20;
const DEPTH_MAX: u64 = 64;
/// The time after which the device is replaced by one with other settings.
const ROUND: Duration = Duration::from_secs(1);
/// Far longer than any request takes on a working disk.
const DEADLINE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A directory on the disk under test.
    directory: PathBuf,
    #[arg(long, default_value_t = 3600)]
    seconds: u64,
    /// The seed of the first round. It fixes the requests, but not their timing.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    seed: u64,
    kind: Kind,
    queues: u16,
    is_direct: bool,
    has_io_uring: bool,
}

#[derive(Default)]
struct Totals {
    bursts: u64,
    requests: u64,
    flushes: u64,
    slowest: Duration,
}

impl Totals {
    fn and(self, other: Self) -> Self {
        Self {
            bursts: self.bursts + other.bursts,
            requests: self.requests + other.requests,
            flushes: self.flushes + other.flushes,
            slowest: self.slowest.max(other.slowest),
        }
    }
}

/// Panics at the first request that misses its deadline.
pub(crate) fn search(options: &Options) -> Value {
    let mut file = tempfile::NamedTempFile::new_in(&options.directory).unwrap();
    file.write_all(&vec![1; FILE_BYTES as usize]).unwrap();
    let began = Instant::now();
    let seeds = (options.seed..).take_while(|_| began.elapsed().as_secs() < options.seconds);
    // A thread cannot lift its refusal of io_uring, so each round has its own.
    let play = |seed| {
        let round = Round::numbered(seed);
        std::thread::scope(|scope| scope.spawn(|| round.play(file.path())).join().unwrap())
    };
    let totals = seeds.map(play).fold(Totals::default(), Totals::and);
    json!({
        "bursts": totals.bursts,
        "requests": totals.requests,
        "flushes": totals.flushes,
        "slowest_ms": totals.slowest.as_millis(),
    })
}

impl Round {
    /// Any 32 consecutive seeds give all combinations.
    fn numbered(seed: u64) -> Self {
        let bit = |number: u32| seed >> number & 1 == 1;
        Self {
            seed,
            kind: Kind { uses_flags: bit(0), is_scsi: bit(1) },
            is_direct: !bit(2),
            has_io_uring: !bit(3),
            queues: 1 + u16::from(bit(4)),
        }
    }

    fn play(self, file: &Path) -> Totals {
        if !self.has_io_uring {
            crate::threads::refuse_io_uring();
        }
        let volume = Volume::open(file, false).unwrap();
        let volume = if self.is_direct { volume.uncached() } else { volume };
        let (device, queues) = driver::start(volume, self.queues, self.kind);
        let device = &device;
        std::thread::scope(|scope| {
            let jobs = queues.into_iter().zip(0..).map(|(queue, index)| {
                let random = SmallRng::seed_from_u64(2 * self.seed + index);
                let job = Job { round: self, device, queue, random, totals: Totals::default() };
                scope.spawn(|| job.run())
            });
            let totals = Vec::from_iter(jobs).into_iter().map(|job| job.join().unwrap());
            totals.fold(Totals::default(), Totals::and)
        })
    }
}

/// The driver of one queue.
struct Job<'a> {
    round: Round,
    device: &'a VirtioPci,
    queue: Queue,
    random: SmallRng,
    totals: Totals,
}

impl Job<'_> {
    fn run(mut self) -> Totals {
        let began = Instant::now();
        while began.elapsed() < ROUND {
            self.burst();
        }
        self.totals
    }

    fn burst(&mut self) {
        // The device moderates its signals from a depth of 4.
        let depth = self.one_of(&[1, 1, 2, 3, 4, 5, 8, 17, DEPTH_MAX]);
        let flush_share = self.one_of(&[0.0, 0.0, 0.05, 0.5]);
        let mut left = self.random.random_range(depth..=2 * depth);
        let (mut free, mut submitted) =
            (Vec::from_iter(0..depth), [Instant::now(); DEPTH_MAX as _]);
        while left > 0 || free.len() < depth as usize {
            while let Some(slot) = free.pop_if(|_| left > 0) {
                self.add(slot, flush_share);
                (submitted[slot as usize], left) = (Instant::now(), left - 1);
                if self.random.random_bool(0.5) {
                    self.queue.announce();
                    self.linger();
                }
            }
            self.queue.announce();
            // As a snapshot or a migration does.
            if self.round.queues == 1 && self.random.random_bool(0.002) {
                self.device.pause().unwrap();
                self.device.resume();
            }
            self.linger();
            let in_flight = depth as u16 - free.len() as u16;
            // Linux's drivers ask for the next completion, or for three quarters of them.
            let count = self.one_of(&[1, 1, (in_flight * 3 / 4).max(1), in_flight]);
            if !self.queue.wait(count, DEADLINE) {
                self.report(count);
            }
            self.queue.suppress_interrupts();
            while self.queue.completed() > 0 {
                let slot = self.queue.complete();
                let latency = submitted[slot as usize].elapsed();
                assert!(latency < DEADLINE, "{:?}: a request took {latency:?}", self.round);
                self.totals.slowest = self.totals.slowest.max(latency);
                free.push(slot);
            }
        }
        self.totals.bursts += 1;
    }

    fn add(&mut self, slot: u64, flush_share: f64) {
        self.totals.requests += 1;
        if self.random.random_bool(flush_share) {
            self.totals.flushes += 1;
            return self.queue.add(slot, VIRTIO_BLK_T_FLUSH, 0, 0);
        }
        let kind = self.one_of(&[VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_OUT]);
        let bytes = self.one_of(&[512, 4096, 4096, 4096, 4096, 128 << 10]);
        let offset = self.random.random_range(0..FILE_BYTES / bytes) * bytes;
        self.queue.add(slot, kind, offset, bytes);
    }

    /// Varies the timing around the worker's polling time and the device's timers.
    fn linger(&mut self) {
        let micros = self.one_of(&[0, 0, 0, 0, 5, 40, 40, 600]);
        let until =
            Instant::now() + Duration::from_nanos(self.random.random_range(0..=1000 * micros));
        while Instant::now() < until {
            std::hint::spin_loop();
        }
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    /// Finds out which side has missed a signal.
    fn report(&mut self, count: u16) -> ! {
        let cause = if self.queue.completed() >= count {
            "an interrupt was lost"
        } else {
            self.queue.notify();
            match self.queue.wait(count, DEADLINE) {
                true => "a request has waited for another notification",
                false => "a request is stuck in the backend",
            }
        };
        panic!("{:?}: {cause}", self.round);
    }
}
