//! Keeps rewriting the blocks of a disk or memory file, so that a migration has writes to track.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::{Result, context};

const BLOCK_BYTES: usize = 64 << 10;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const LATENCY_SAMPLES: usize = 9;

/// Aligned for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

impl Block {
    /// The content of the write with this number. No two words of any writes are equal.
    fn of_write(number: usize) -> Self {
        let mut block = Self([0; BLOCK_BYTES]);
        for (index, word) in block.0.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let position = (number * BLOCK_BYTES + index + 1) as u64;
            *word = position.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        }
        block
    }
}

/// A file that is written as a ring: write `n` goes to block `n % count`.
struct Ring {
    file: File,
    count: usize,
    writes: usize,
    /// The first error of the background thread.
    failure: Result<()>,
}

impl Ring {
    fn fill(file: File, count: usize) -> Result<Self> {
        let mut ring = Self { file, count, writes: 0, failure: Ok(()) };
        (0..count).try_for_each(|_| ring.write())?;
        Ok(ring)
    }

    fn offset(&self, number: usize) -> u64 {
        (number % self.count * BLOCK_BYTES) as u64
    }

    fn write(&mut self) -> Result<()> {
        let (block, offset) = (Block::of_write(self.writes), self.offset(self.writes));
        self.file.write_all_at(&block.0, offset).map_err(context("writing"))?;
        self.writes += 1;
        Ok(())
    }

    fn verify(&self, number: usize) -> Result<()> {
        let (mut block, offset) = (Block([0; BLOCK_BYTES]), self.offset(number));
        self.file.read_exact_at(&mut block.0, offset).map_err(context("reading"))?;
        if block.0 != Block::of_write(number).0 {
            return Err(format!("the data at offset {offset} differs from what was written"));
        }
        Ok(())
    }

    /// Verifies the oldest block first, so that overwriting it hides no corruption. Returns the
    /// duration of the write and its flush.
    fn rewrite(&mut self) -> Result<Duration> {
        self.verify(self.writes - self.count)?;
        let start = Instant::now();
        self.write()?;
        self.file.sync_data().map_err(context("flushing"))?;
        Ok(start.elapsed())
    }
}

/// A ring and the thread that rewrites it.
#[derive(Clone)]
pub(crate) struct Workload(Arc<Mutex<Ring>>);

impl Workload {
    pub(crate) fn start(file: File, bytes: usize) -> Result<Self> {
        let workload = Self(Arc::new(Mutex::new(Ring::fill(file, bytes / BLOCK_BYTES)?)));
        let writer = workload.clone();
        std::thread::spawn(move || {
            while writer.ring().failure.is_ok() {
                std::thread::sleep(WRITE_INTERVAL);
                let mut ring = writer.ring();
                ring.failure = ring.rewrite().map(drop);
            }
        });
        Ok(workload)
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn check(&self) -> Result<String> {
        let ring = self.ring();
        ring.failure.clone()?;
        (ring.writes - ring.count..ring.writes).try_for_each(|number| ring.verify(number))?;
        Ok(format!("{} MiB intact after {} writes", (ring.count * BLOCK_BYTES) >> 20, ring.writes))
    }

    /// The median duration of a flushed write.
    pub(crate) fn write_latency(&self) -> Result<Duration> {
        let mut ring = self.ring();
        let mut times = (0..LATENCY_SAMPLES).map(|_| ring.rewrite()).collect::<Result<Vec<_>>>()?;
        times.sort();
        Ok(times[LATENCY_SAMPLES / 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_is_found_and_never_overwritten() {
        let ring = Ring::fill(tempfile::tempfile().unwrap(), 16).unwrap();
        let workload = Workload(Arc::new(Mutex::new(ring)));
        workload.write_latency().unwrap();
        assert_eq!(workload.check().unwrap(), "1 MiB intact after 25 writes");
        workload.ring().file.write_all_at(&Block::of_write(1).0[..512], 65536).unwrap();
        assert!(workload.check().unwrap_err().contains("offset 65536"));
        assert!(workload.write_latency().unwrap_err().contains("offset 65536"));
    }
}
