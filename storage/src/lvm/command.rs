//! Runs LVM's commands.

use std::time::Duration;

use super::{CHECK, report};
use crate::Result;
use crate::command::run_explained;

/// A command may wait for others that hold the volume group's lock.
pub(super) const COMMAND_TIME_MAX: Duration = Duration::from_secs(120);
/// By default LVM archives the volume group's metadata before each change and keeps it for 30 days.
/// With a thousand volumes each archive is half a megabyte, and archives are useless for thin
/// volumes. LVM still backs up the latest metadata.
const NO_ARCHIVE: &str = "backup/archive=0";

/// Runs `lvm` with these arguments and returns its standard output.
pub(super) fn lvm(args: &[&str]) -> Result<Vec<u8>> {
    let config = format!("{NO_ARCHIVE} {CHECK}");
    // With JSON reports, LVM writes its errors into the report.
    run_explained("lvm", &[args, &["--config", &config]].concat(), COMMAND_TIME_MAX, report::errors)
}
