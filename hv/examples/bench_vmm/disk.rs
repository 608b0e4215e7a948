//! Workloads for a virtio disk.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_hv::virtio::blk::Volume;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT};

use crate::driver::{self, Kind, Queue};
use crate::timed;

/// The names and meanings are fio's, except for `scsi`.
#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long)]
    filename: PathBuf,
    #[arg(long, value_parser = ["randread", "randwrite"])]
    rw: String,
    #[arg(long)]
    bs: u64,
    #[arg(long)]
    iodepth: u64,
    #[arg(long)]
    numjobs: u16,
    #[arg(long)]
    runtime: u64,
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=1))]
    fdatasync: u8,
    /// Use virtio-scsi instead of virtio-blk.
    #[arg(long)]
    scsi: bool,
}

/// Uses direct I/O, and a queue and a thread for each job.
pub(crate) fn throughput(options: &Options) -> Value {
    let volume = Volume::open(&options.filename, false).unwrap().uncached();
    let blocks = volume.bytes() / options.bs;
    let kind = Kind { is_scsi: options.scsi, ..Kind::default() };
    let (_device, mut queues) = driver::start(volume, options.numjobs, kind);
    let (count, seconds, cpu) = timed(|| {
        std::thread::scope(|scope| {
            let jobs =
                queues.iter_mut().map(|queue| scope.spawn(|| run_job(queue, options, blocks)));
            Vec::from_iter(jobs).into_iter().map(|job| job.join().unwrap()).sum::<u64>() as f64
        })
    });
    let signals = queues.iter().map(|queue| queue.signals).sum::<u64>() as f64;
    json!({ "iops": count / seconds, "cpu_us": 1e6 * cpu / count, "signals": signals / count })
}

/// Returns the number of reads or writes.
fn run_job(queue: &mut Queue, options: &Options, blocks: u64) -> u64 {
    let kind = if options.rw == "randread" { VIRTIO_BLK_T_IN } else { VIRTIO_BLK_T_OUT };
    // A repeated sequence would find its blocks in the disk's cache.
    let (mut random, began, mut count) =
        (SmallRng::seed_from_u64(rand::random()), Instant::now(), 0);
    while began.elapsed().as_secs() < options.runtime {
        let slot = if count < options.iodepth { count } else { queue.complete() };
        queue.submit(slot, kind, random.random_range(0..blocks) * options.bs, options.bs);
        if options.fdatasync == 1 {
            let slot = queue.complete();
            queue.submit(slot, VIRTIO_BLK_T_FLUSH, 0, 0);
        }
        count += 1;
    }
    (0..options.iodepth).for_each(|_| _ = queue.complete());
    count
}

/// The reads hit the page cache, so that only the device model can delay them. The flushes are slow
/// because they write other, dirty pages.
pub(crate) fn beside_flushes(path: &Path) -> Value {
    const FLUSHES: u64 = 4;
    const DIRTY_BYTES: usize = 32 << 20;
    let (_device, mut queues) =
        driver::start(Volume::open(path, false).unwrap(), 1, Kind::default());
    let (queue, file) = (&mut queues[0], OpenOptions::new().write(true).open(path).unwrap());
    // Times one read, and counts the flushes that end meanwhile.
    let read = |queue: &mut Queue, times: &mut Vec<Duration>| {
        let began = Instant::now();
        queue.submit(FLUSHES, VIRTIO_BLK_T_IN, 0, 4096);
        let ended =
            std::iter::repeat_with(|| queue.complete()).take_while(|slot| *slot != FLUSHES).count();
        times.push(began.elapsed());
        ended as u64
    };
    let (mut alone, mut beside, mut flushing) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=10 {
        (0..2000).for_each(|_| _ = read(queue, &mut alone));
        file.write_all_at(&vec![round; DIRTY_BYTES], DIRTY_BYTES as u64).unwrap();
        let began = Instant::now();
        (0..FLUSHES).for_each(|slot| queue.submit(slot, VIRTIO_BLK_T_FLUSH, 0, 0));
        let ended = std::iter::repeat_with(|| read(queue, &mut beside)).find(|ended| *ended > 0);
        flushing.push(began.elapsed());
        (ended.unwrap()..FLUSHES).for_each(|_| _ = queue.complete());
    }
    let [alone, beside, flush] =
        [(alone, 99), (beside, 99), (flushing, 50)].map(|(mut times, percent)| {
            times.sort();
            times[times.len() * percent / 100].as_secs_f64() * 1e6
        });
    json!({ "alone_p99_us": alone, "beside_p99_us": beside, "flush_ms": flush / 1e3 })
}
