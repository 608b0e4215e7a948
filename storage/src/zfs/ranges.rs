//! Finds a zvol's allocated or changed ranges in the records of a send stream.
//!
//! ZFS has no other stable interface for this. The stream also carries the data, so finding the
//! ranges costs as much disk I/O as reading them. An incremental stream reports most holes
//! as freed, even if they never held data.

use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::process::{ChildStdout, Stdio};
use std::time::{Duration, Instant};

use drover_process::Process;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::cli::Dataset;
use super::draft::Draft;
use super::{ZfsPool, names};
use crate::{PoolError, Result, command, sparse};

/// After this time, or this many ranges (16 MiB), the caller reads the whole zvol instead.
const STREAM_TIME_MAX: Duration = Duration::from_secs(600);
const RANGES_MAX: usize = 1 << 20;

// From `dmu_replay_record_t` in OpenZFS's `zfs_ioctl.h`. Fields are in the sender's byte order.
const RECORD_BYTES: usize = 312;
const BEGIN: u32 = 0;
const OBJECT: u32 = 1;
const FREE_OBJECTS: u32 = 2;
const WRITE: u32 = 3;
const FREE: u32 = 4;
const END: u32 = 5;
/// The object with a zvol's content. Another one holds its size.
const DATA_OBJECT: u64 = 1;

type Ranges = Vec<Range<u64>>;

impl ZfsPool {
    /// The ranges of a zvol that may hold data. `None` if it is more than half full, because
    /// skipping its holes would save less than reading its data twice costs.
    pub(super) fn data_ranges(&self, zvol: &Dataset) -> Result<Option<Ranges>> {
        if zvol.referenced_bytes > zvol.bytes / 2 {
            return Ok(None);
        }
        self.sync(&zvol.name)?;
        match Draft::base(self, names::random_base(&zvol.name)) {
            // A full pool takes no snapshots, but must still be readable.
            Err(PoolError::NoRoom { .. }) => Ok(None),
            now => self.stream_ranges(None, &now?.name, zvol.bytes),
        }
    }

    /// The ranges below `bytes` in which the ZFS snapshot `to` may differ from `from`, or from
    /// zeros. `None` without a complete stream, for example if `from` is not an ancestor of `to`.
    pub(super) fn stream_ranges(
        &self,
        from: Option<&str>,
        to: &str,
        bytes: u64,
    ) -> Result<Option<Ranges>> {
        self.check_running()?;
        let mut send = command::new("zfs");
        send.args(["send", "--compressed"]).stderr(Stdio::null());
        if let Some(from) = from {
            send.args(["-i", &self.full(from)]);
        }
        let failed = |error| PoolError::io("run", "zfs".as_ref())(error);
        let mut process = Process::start(send.arg(self.full(to))).map_err(failed)?;
        let deadline = Instant::now() + STREAM_TIME_MAX;
        let ranges = process.take_stdout().and_then(|pipe| {
            parse(BufReader::with_capacity(64 << 10, TimedPipe { pipe, deadline }), from.is_some())
        });
        Ok(ranges.map(|ranges| sparse::normalize(ranges, bytes)))
    }
}

struct TimedPipe {
    pipe: ChildStdout,
    deadline: Instant,
}

impl Read for TimedPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let seconds = self.deadline.saturating_duration_since(Instant::now()).as_secs();
        let timeout = Timespec { tv_sec: seconds as i64, tv_nsec: 0 };
        if seconds == 0 || poll(&mut [PollFd::new(&self.pipe, PollFlags::IN)], Some(&timeout))? == 0
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.pipe.read(buffer)
    }
}

/// The ranges that a stream writes, and those that an incremental one frees. `None` if it is
/// truncated or has an unknown record.
pub(super) fn parse(mut stream: impl Read, is_incremental: bool) -> Option<Ranges> {
    let (mut ranges, mut record) = (Ranges::new(), [0; RECORD_BYTES]);
    while ranges.len() < RANGES_MAX {
        stream.read_exact(&mut record).ok()?;
        let u32_at = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| record[at + i]));
        let u64_at = |at: usize| u64::from_ne_bytes(std::array::from_fn(|i| record[at + i]));
        // An offset, and a length that is `u64::MAX` for the rest of the object.
        let range_at = |at: usize| u64_at(at)..u64_at(at).saturating_add(u64_at(at + 8));
        let (payload_bytes, range) = match u32_at(0) {
            BEGIN => (u32_at(4).into(), None),
            OBJECT => (u64::from(u32_at(28)).next_multiple_of(8), None),
            FREE_OBJECTS => (0, None),
            WRITE => {
                let is_compressed = record[50] != 0;
                (if is_compressed { u64_at(96) } else { u64_at(32) }, Some(range_at(24)))
            }
            FREE => (0, is_incremental.then(|| range_at(16))),
            END => return Some(ranges),
            _ => return None,
        };
        match (range.filter(|_| u64_at(8) == DATA_OBJECT), ranges.last_mut()) {
            (Some(range), Some(last)) if last.end == range.start => last.end = range.end,
            (range, _) => ranges.extend(range),
        }
        io::copy(&mut stream.by_ref().take(payload_bytes), &mut io::sink()).ok()?;
    }
    None
}
