//! Writes a stream to a temporary file, for the formats that need random access.
//!
//! The file has no name, so it disappears with the process. It has holes in place of zeros.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

use drover_types::format_size;

use super::source::Input;
use super::{Import, with_overhead};
use crate::{PoolError, PoolSpec, Result, sparse};

/// Free space that must remain in the directory, unless its filesystem is small.
const RESERVED_BYTES_MAX: u64 = 2 << 30;
/// Free space is checked again after this many bytes.
const CHECK_INTERVAL_BYTES: u64 = 32 << 20;

impl Import<'_> {
    /// Stores a stream of at most `bytes_max`.
    pub(super) fn spool(&self, input: &mut Input<'_>, bytes_max: u64) -> Result<File> {
        let failed = |action| PoolError::io(action, &self.options.spool);
        let file = tempfile::tempfile_in(&self.options.spool)
            .map_err(failed("create a temporary file"))?;
        // The sandbox's user must be able to open it.
        file.set_permissions(Permissions::from_mode(0o644))
            .map_err(failed("create a temporary file"))?;
        let gate = self.options.gate.as_ref().filter(|_| self.is_beside_pool(&file));
        let (mut written, mut check_at) = (0, 0);
        let bytes = input.copy(bytes_max, |offset, piece| {
            for run in sparse::data_runs(piece) {
                if written >= check_at {
                    self.check_space(&file, written)?;
                    check_at = written + CHECK_INTERVAL_BYTES;
                }
                let bytes = run.len() as u64;
                gate.iter().try_for_each(|gate| gate.take_space(bytes))?;
                written += bytes;
                self.spooled_bytes.update(|spooled| spooled + bytes);
                let at = offset + run.start as u64;
                file.write_all_at(&piece[run], at).map_err(failed("write a temporary file"))?;
            }
            Ok(())
        })?;
        file.set_len(bytes).map_err(failed("write a temporary file"))?;
        Ok(file)
    }

    /// Whether the file takes its space from the pool.
    fn is_beside_pool(&self, file: &File) -> bool {
        let PoolSpec::Dir { path } = self.pool.spec() else { return false };
        fs::metadata(path).is_ok_and(|pool| file.metadata().is_ok_and(|it| it.dev() == pool.dev()))
    }

    /// Fails if the directory is nearly full, or the data cannot fit into the image.
    fn check_space(&self, file: &File, written: u64) -> Result<()> {
        let data_bytes_max = self.options.limits.data_bytes_max;
        if written > with_overhead(data_bytes_max) {
            let value = format!("more than {data_bytes_max} bytes");
            return Err(PoolError::invalid(
                "image data",
                value,
                "an image whose data is within that limit",
            ));
        }
        if written > with_overhead(self.free_bytes) {
            let free = format_size(self.free_bytes);
            return Err(self.no_room(format!("the image needs more than the free {free}")));
        }
        let dir = &self.options.spool;
        let stat = rustix::fs::fstatvfs(file)
            .map_err(|error| PoolError::io("check free space", dir)(error.into()))?;
        let for_others = if self.options.shares_spool { self.spooled_bytes.get() } else { 0 };
        let reserved = reserved_bytes(stat.f_blocks.saturating_mul(stat.f_frsize)) + for_others;
        if stat.f_bavail.saturating_mul(stat.f_frsize) < reserved + CHECK_INTERVAL_BYTES {
            return Err(PoolError::NoSpoolSpace {
                dir: dir.clone(),
                reserved: format_size(reserved),
            });
        }
        Ok(())
    }
}

/// The free space that must remain. The filesystem also holds the agent's records, and often a
/// controller's store. A controller refuses create requests at half of this value.
fn reserved_bytes(filesystem_bytes: u64) -> u64 {
    RESERVED_BYTES_MAX.min(filesystem_bytes / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_a_tenth_of_the_filesystem_and_at_most_2_gib() {
        let sizes = [640 << 20, 10 << 30, 20 << 30, 4 << 40];
        assert_eq!(sizes.map(reserved_bytes), [64 << 20, 1 << 30, 2 << 30, 2 << 30]);
    }
}
