//! Times the test guest's disk: once on the node before the guest starts, and once in the guest.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::{Result, context, read_text};

/// The file in the initramfs with the node's result.
pub(crate) const BARE_FILE: &str = "bare-volume";
/// The part of the disk that is overwritten. The workload uses the part before it.
const START: u64 = 8 << 20;
const LENGTH: u64 = 8 << 20;
const WRITE_BYTES: usize = 1 << 20;
const READ_BYTES: usize = 4096;
const SAMPLES_MAX: u64 = 1000;
/// For each of the two measurements.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Median durations.
#[derive(Debug, PartialEq)]
pub(crate) struct Speed {
    /// Of one small read.
    read: Duration,
    /// Of writing and flushing `LENGTH` bytes.
    write: Duration,
}

impl Speed {
    /// Overwrites a part of the disk.
    pub(crate) fn measure(path: &Path) -> Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).custom_flags(libc::O_DIRECT);
        options.open(path).and_then(Self::of).map_err(context("direct I/O"))
    }

    fn of(mut disk: File) -> io::Result<Self> {
        if disk.seek(SeekFrom::End(0))? < START + LENGTH {
            return Err(io::Error::other("the disk is too small"));
        }
        // Direct I/O needs an aligned buffer, and a pool may compress uniform data.
        let noise = |index: usize| (index.wrapping_pow(2).wrapping_mul(0x9e37_79b9) >> 24) as u8;
        let mut buffer: Vec<u8> = (0..WRITE_BYTES + READ_BYTES).map(noise).collect();
        let skipped = buffer.as_ptr().align_offset(READ_BYTES);
        let buffer = &mut buffer[skipped..][..WRITE_BYTES];
        let write_all = |_| {
            let mut offsets = (START..START + LENGTH).step_by(WRITE_BYTES);
            offsets.try_for_each(|offset| disk.write_all_at(buffer, offset))?;
            disk.sync_data()
        };
        // The first pass allocates the blocks of a thin volume.
        write_all(0)?;
        let write = median(20, write_all)?;
        // A stride that defeats read-ahead.
        let offset = |sample: u64| START + sample * 797 * READ_BYTES as u64 % LENGTH;
        let read =
            median(SAMPLES_MAX, |at| disk.read_exact_at(&mut buffer[..READ_BYTES], offset(at)))?;
        Ok(Self { read, write })
    }

    /// The content of [`BARE_FILE`].
    pub(crate) fn encode(outcome: Result<Self>) -> String {
        outcome.map_or_else(
            |reason| reason,
            |speed| format!("{} {}", speed.read.as_nanos(), speed.write.as_nanos()),
        )
    }

    fn decode(text: &str) -> Result<Self> {
        let mut times = text.split(' ').map_while(|word| word.parse().ok());
        let (read, write) = times.next().zip(times.next()).ok_or(text)?;
        Ok(Self { read: Duration::from_nanos(read), write: Duration::from_nanos(write) })
    }

    fn compare(&self, bare: Result<Self>) -> String {
        let text = |speed: &Self| {
            let rate = (LENGTH >> 20) as f64 / speed.write.as_secs_f64();
            format!("{:.0?} per 4 KiB read, {rate:.0} MiB/s written", speed.read)
        };
        let bare = bare.map_or_else(|why| format!("not measured ({why})"), |bare| text(&bare));
        format!("{}; the bare volume: {bare}", text(self))
    }
}

/// Runs in the guest.
pub(crate) fn check(disk: &Path) -> Result<String> {
    let bare = read_text(&format!("/{BARE_FILE}")).and_then(|text| Speed::decode(&text));
    Ok(Speed::measure(disk)?.compare(bare))
}

fn median(samples: u64, mut step: impl FnMut(u64) -> io::Result<()>) -> io::Result<Duration> {
    let (mut times, begin) = (Vec::new(), Instant::now());
    for sample in (0..samples).take_while(|sample| *sample == 0 || begin.elapsed() < TIME_MAX) {
        let start = Instant::now();
        step(sample)?;
        times.push(start.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_part_of_a_large_enough_disk_is_written() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        assert!(Speed::of(disk.reopen().unwrap()).unwrap_err().to_string().contains("too small"));
        disk.as_file().set_len(START + LENGTH).unwrap();
        Speed::of(disk.reopen().unwrap()).unwrap();
        let content = std::fs::read(disk.path()).unwrap();
        assert_eq!(content.len() as u64, START + LENGTH);
        assert!(content[..START as usize] == vec![0; START as usize]);
    }

    #[test]
    fn the_nodes_result_or_its_error_is_reported() {
        let speed = |read, write| Speed {
            read: Duration::from_micros(read),
            write: Duration::from_millis(write),
        };
        let report = |bare| speed(120, 20).compare(Speed::decode(&Speed::encode(bare)));
        assert_eq!(
            report(Ok(speed(90, 16))),
            "120µs per 4 KiB read, 400 MiB/s written; the bare volume: 90µs per 4 KiB read, 500 \
             MiB/s written"
        );
        assert!(report(Err("no direct I/O".into())).ends_with("not measured (no direct I/O)"));
    }
}
