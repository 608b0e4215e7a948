//! The data that each release has written, which `e2e/tests/released.rs` records.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The number of releases.
const COUNT: u8 = 5;

/// Unpacks the data of each release below `dir`. Returns the minor versions with their directories.
///
/// # Panics
/// An archive is missing or damaged.
#[must_use]
pub fn unpack(dir: &Path) -> Vec<(u8, PathBuf)> {
    let unpack = |minor| {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let archive = source.join(format!("e2e/released/0.{minor}.0.tar.xz"));
        let mut tar = Command::new("tar");
        tar.args(["--one-top-level", "--no-same-owner", "--warning=no-timestamp", "-xf"]);
        let status = tar.arg(&archive).current_dir(dir).status();
        assert!(status.is_ok_and(|status| status.success()), "{}", archive.display());
        (minor, dir.join(format!("0.{minor}.0")))
    };
    (1..=COUNT).map(unpack).collect()
}
