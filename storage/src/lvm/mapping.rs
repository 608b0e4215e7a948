//! Reads which chunks of a thin volume are allocated, and in which chunks two volumes differ.
//!
//! The kernel does not report this. `thin_delta` reads it from a snapshot of the pool's metadata:
//! compared with itself, a volume has the "same" content exactly in its allocated chunks.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::ops::Range;
use std::path::Path;

use parking_lot::{Mutex, MutexGuard};

use super::command::COMMAND_TIME_MAX;
use super::report::Lv;
use crate::command::run;
use crate::{PoolError, Result, sparse};

/// Some earlier versions of thin-provisioning-tools merge ranges incorrectly.
const TOOLS_VERSION_MIN: [u32; 2] = [1, 1];
const SECTOR_BYTES: u64 = 512;
/// Reading all of a smaller volume takes only seconds.
const VOLUME_BYTES_MIN: u64 = 4 << 30;

/// A thin pool's device-mapper devices.
#[derive(Debug)]
pub(super) struct PoolDevices {
    pool: String,
    metadata: String,
    /// A pool has only one metadata snapshot.
    snapshot_lock: Mutex<()>,
}

fn output(program: &str, args: &[&str]) -> Result<String> {
    run(program, args, COMMAND_TIME_MAX).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn unexpected(command: &str, detail: &str) -> PoolError {
    PoolError::Report { command: command.into(), detail: detail.trim().into() }
}

impl PoolDevices {
    pub(super) fn new(vg: &str, thin_pool: &str) -> Self {
        let name = [vg, thin_pool].map(|part| part.replace('-', "--")).join("-");
        Self {
            pool: format!("{name}-tpool"),
            metadata: format!("/dev/mapper/{name}_tmeta"),
            snapshot_lock: Mutex::default(),
        }
    }

    fn lock_snapshot(&self) -> Result<MutexGuard<'_, ()>> {
        self.snapshot_lock.try_lock_for(COMMAND_TIME_MAX).ok_or_else(|| PoolError::Timeout {
            what: format!("waiting for the metadata snapshot of {}", self.pool),
            seconds: COMMAND_TIME_MAX.as_secs(),
        })
    }

    fn message(&self, text: &str) -> Result<()> {
        output("dmsetup", &["message", &self.pool, "0", text]).map(drop)
    }

    /// The block of the metadata snapshot, if there is one.
    fn snapshot_root(&self) -> Result<Option<u64>> {
        let status = output("dmsetup", &["status", "--noflush", &self.pool])?;
        Ok(status.split_whitespace().nth(6).and_then(|root| root.parse().ok()))
    }

    /// Releases a snapshot left by a crash or an error, which would keep deleted data allocated.
    pub(super) fn release_stale_snapshot(&self) -> Result<()> {
        let _lock = self.lock_snapshot()?;
        self.snapshot_root()?.map_or(Ok(()), |_| self.message("release_metadata_snap"))
    }

    /// The allocated byte ranges of an active volume, in ascending order.
    pub(super) fn allocated_ranges(&self, volume: &Path) -> Result<Option<Vec<Range<u64>>>> {
        let mut file = File::open(volume).map_err(PoolError::io("open", volume))?;
        let bytes = file.seek(SeekFrom::End(0)).map_err(PoolError::io("measure", volume))?;
        if bytes < VOLUME_BYTES_MIN {
            return Ok(None);
        }
        // Writes that are still in the page cache have allocated nothing.
        file.sync_data().map_err(PoolError::io("sync", volume))?;
        drop(file);

        if !has_reliable_tools()? {
            return Err(unexpected("thin_delta --version", "1.1 or later is required"));
        }
        // A sixth word would be an external origin, which supplies the unallocated chunks.
        let table = output("dmsetup", &["table", &volume.to_string_lossy()])?;
        let ["0", _, "thin", _, id] = table.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(unexpected("dmsetup table", &table));
        };
        self.delta(id, id, Wanted::Allocated).map(Some)
    }

    /// The byte ranges in which `to` differs from `from`, or its allocated ranges without `from`.
    /// Neither may be written meanwhile. `None` if the tools cannot report them.
    pub(super) fn ranges(&self, from: Option<&Lv>, to: &Lv) -> Result<Option<Vec<Range<u64>>>> {
        let wanted = if from.is_some() { Wanted::Changed } else { Wanted::Allocated };
        let Some((left, right)) = from.unwrap_or(to).thin_id.zip(to.thin_id) else {
            return Ok(None);
        };
        if !has_reliable_tools().unwrap_or(false) {
            return Ok(None);
        }
        match self.delta(&left.to_string(), &right.to_string(), wanted) {
            Ok(ranges) => Ok(Some(sparse::normalize(ranges, to.bytes))),
            // The list of a very fragmented volume exceeds the limit for a command's output.
            Err(PoolError::Report { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn delta(&self, left: &str, right: &str, wanted: Wanted) -> Result<Vec<Range<u64>>> {
        self.release_stale_snapshot()?;
        let _lock = self.lock_snapshot()?;
        self.message("reserve_metadata_snap")?;
        let arguments = ["--metadata-snap", "--thin1", left, "--thin2", right, &self.metadata];
        let delta = output("thin_delta", &arguments);
        // This also fails if another program has released the snapshot while it was being read.
        self.message("release_metadata_snap")?;
        parse_delta(&delta?, wanted)
            .ok_or_else(|| unexpected("thin_delta", "its format is unknown"))
    }
}

fn has_reliable_tools() -> Result<bool> {
    let version = output("thin_delta", &["--version"])?;
    let numbers = version.split([' ', '.']).filter_map(|word| word.parse::<u32>().ok());
    Ok(numbers.ge(TOOLS_VERSION_MIN))
}

/// The ranges to take from a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// Of a volume that was compared with itself.
    Allocated,
    Changed,
}

/// Accepts only the expected elements, because an overlooked range would lose data.
fn parse_delta(xml: &str, wanted: Wanted) -> Option<Vec<Range<u64>>> {
    let number = |element: &str, attribute: &str| -> Option<u64> {
        element.split_once(&format!(" {attribute}=\""))?.1.split_once('"')?.0.parse().ok()
    };
    let elements: Vec<_> = xml.split('<').skip(1).map(str::trim).collect();
    let [superblock, diff, runs @ .., "/diff>", "/superblock>"] = &elements[..] else {
        return None;
    };
    let chunk_bytes = number(superblock, "data_block_size")?.checked_mul(SECTOR_BYTES)?;
    if chunk_bytes == 0 || !diff.starts_with("diff ") {
        return None;
    }
    let (mut ranges, mut end) = (Vec::new(), 0);
    for run in runs {
        let bytes = |name| number(run, name)?.checked_mul(chunk_bytes);
        let start = bytes("begin").filter(|start| *start >= end)?;
        end = start.checked_add(bytes("length")?)?;
        match (run.split_once(' ')?.0, wanted) {
            ("same", Wanted::Changed) => {}
            ("same", Wanted::Allocated)
            | ("different" | "left_only" | "right_only", Wanted::Changed) => {
                ranges.push(start..end)
            }
            _ => return None,
        }
    }
    Some(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELTA: &str = r#"<superblock uuid="" time="1" data_block_size="128" nr_data_blocks="99">
  <diff left="3" right="3">
    <same begin="0" length="2"/>
    <same begin="16" length="1"/>
  </diff>
</superblock>"#;

    #[test]
    fn chunks_that_only_one_side_has_count_as_changed() {
        assert_eq!(parse_delta(DELTA, Wanted::Changed).unwrap(), []);
        for kind in ["different", "left_only", "right_only"] {
            let changed = parse_delta(&DELTA.replacen("same", kind, 1), Wanted::Changed).unwrap();
            assert_eq!((changed.len(), &changed[0]), (1, &(0..2 << 16)), "{kind}");
        }
        assert_eq!(parse_delta(&DELTA.replace("same", "other"), Wanted::Changed), None);
    }

    #[test]
    fn only_complete_and_expected_output_is_accepted() {
        let parse_delta = |xml: &str| parse_delta(xml, Wanted::Allocated);
        assert_eq!(parse_delta(DELTA).unwrap(), [0..2 << 16, 16 << 16..17 << 16]);
        for end in 0..DELTA.len() {
            assert_eq!(parse_delta(&DELTA[..end]), None, "{end}");
        }
        for (from, to) in [("same", "left_only"), ("16", "1"), ("128", "0"), ("length", "len")] {
            assert_eq!(parse_delta(&DELTA.replace(from, to)), None, "{to}");
        }
    }
}
